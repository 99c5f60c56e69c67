//! `GET /api/v1/status`: identity of the node and state of its subsystems.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use bizra_os::machine::available_disk_bytes;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::actors::{LastFailure, visit_actors};
use crate::http::app::{AppState, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::health::InferenceHealth;
use crate::http::openapi::forms::{ActorStateName, DigestHex, NodeIdHex, PublicKeyHex};
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![route_group(
        AccessClass::Read,
        RateLimitClass::Read,
        RouteTimeoutKind::Request,
        [routes!(status)],
    )]
}

/// Timeout for the status endpoint's queries to the node's subsystems. A value that arrives too late is reported as null.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Node status. Unavailable values are `null`.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Status)]
pub(super) struct NodeStatus {
    /// The node's version.
    #[schema(example = "0.1.0")]
    version: &'static str,
    /// Id of this node, derived from its active signing key.
    #[schema(value_type = Option<NodeIdHex>, required)]
    node_id: Option<String>,
    /// Public key of the active identity.
    #[schema(value_type = Option<PublicKeyHex>, required)]
    public_key: Option<String>,
    /// Whole seconds since the node started. Duplicates `uptime_seconds`, because clients use both field names.
    uptime_secs: u64,
    /// Seconds since the node started.
    #[schema(minimum = 0)]
    uptime_seconds: f64,
    /// Requests served since startup. Alias of `requests_served`.
    total_requests: u64,
    /// Requests served since startup.
    requests_served: u64,
    /// Whether a signing key is available.
    identity_initialized: bool,
    /// Whether inference requests can be served now.
    inference_ready: bool,
    /// Whether the node's peer-to-peer socket for the federation is open.
    federation_connected: bool,
    /// Version of the constitution (the gate policy file) in force.
    #[schema(required, example = "1.0.0")]
    constitution_version: Option<String>,
    /// Digest of the constitution (the gate policy file) in force.
    #[schema(value_type = Option<DigestHex>, required)]
    constitution_digest: Option<String>,
    /// Free space on the file system of the data directory, in bytes.
    #[schema(required)]
    data_dir_free_bytes: Option<u64>,
    /// Actor status by actor name.
    supervision: BTreeMap<String, SupervisedActorStatus>,
}

/// Status of one supervised actor.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Supervised)]
pub(super) struct SupervisedActorStatus {
    /// Lifecycle state.
    #[schema(value_type = ActorStateName)]
    state: &'static str,
    /// Number of restarts.
    restarts: u64,
    /// Messages waiting or being handled.
    queue_depth: usize,
    /// Most recent failure; null if the actor never failed.
    #[schema(required)]
    last_failure: Option<LastFailure>,
}

/// Returns the node status.
///
/// Includes the node's identity and the state of its subsystems. Values that are not available within one second are
/// null.
#[utoipa::path(get, path = "/api/v1/status", responses((status = 200, body = NodeStatus)))]
pub(super) async fn status(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<NodeStatus>, ApiError> {
    let deadline = deadline.capped_to_timeout(QUERY_TIMEOUT);
    let data_dir = app.data_dir.clone();
    // A hung file system must not block the runtime.
    let free = tokio::task::spawn_blocking(move || available_disk_bytes(&data_dir));
    let (active, constitution, tree, inference, view, free) = tokio::join!(
        app.handles.identity.active(deadline),
        app.handles.gate_chain.constitution(deadline),
        app.handles.supervisor.tree(deadline),
        InferenceHealth::capture(&app, deadline),
        app.handles.gossip.view(deadline),
        tokio::time::timeout_at(deadline.instant(), free),
    );
    let (active, constitution) = (active.ok(), constitution.ok());
    let mut supervision = BTreeMap::new();
    visit_actors(&tree.unwrap_or_default(), &mut |actor| {
        let supervised = SupervisedActorStatus {
            state: actor.state.as_str(),
            restarts: actor.restarts,
            queue_depth: actor.waiting,
            last_failure: actor.failures.first().cloned().map(LastFailure::from),
        };
        supervision.insert(actor.name.to_string(), supervised);
    });
    let uptime = app.started.elapsed();
    let served = app.metrics.requests_served();
    Ok(Json(NodeStatus {
        version: env!("CARGO_PKG_VERSION"),
        node_id: active.as_ref().map(|active| active.node_id.to_hex()),
        public_key: active.as_ref().map(|active| active.public_key.to_hex()),
        uptime_secs: uptime.as_secs(),
        uptime_seconds: uptime.as_secs_f64(),
        total_requests: served,
        requests_served: served,
        identity_initialized: active.is_some(),
        inference_ready: inference.is_ready,
        federation_connected: view.is_ok_and(|view| view.is_connected),
        constitution_version: constitution.as_ref().map(|it| it.version().to_owned()),
        constitution_digest: constitution.as_ref().map(|it| it.digest().to_string()),
        data_dir_free_bytes: free.ok().and_then(Result::ok).flatten(),
        supervision,
    }))
}
