//! `GET /api/v1/status`: identity of the node and state of its subsystems.

use std::collections::BTreeMap;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use bizra_api::actors::LastFailure;
use bizra_api::status::{NodeStatus, SupervisedActorStatus};
use bizra_os::machine::available_disk_bytes;
use utoipa_axum::routes;

use crate::http::actors::visit_actors;
use crate::http::app::{AppState, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::health::InferenceHealth;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(status)],
        )
        .allow_guests(),
    ]
}

/// Timeout for the status endpoint's queries to the node's subsystems. A value that arrives too late is reported as null.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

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
    let free_bytes = bizra_os::task::spawn_blocking(move || available_disk_bytes(&data_dir));
    let (identity, constitution, tree, inference, federation, free_bytes) = tokio::join!(
        app.handles.identity.active(deadline),
        app.handles.gate_chain.constitution(deadline),
        app.handles.supervisor.tree(deadline),
        InferenceHealth::capture(&app, deadline),
        app.handles.gossip.view(deadline),
        tokio::time::timeout_at(deadline.instant(), free_bytes),
    );
    let (identity, constitution) = (identity.ok(), constitution.ok());
    let mut supervision = BTreeMap::new();
    visit_actors(&tree.unwrap_or_default(), &mut |actor| {
        let supervised = SupervisedActorStatus {
            state: actor.state.as_str().to_owned(),
            restarts: actor.restarts,
            queue_depth: actor.mailbox_len,
            last_failure: actor.failures.first().cloned().map(LastFailure::from),
        };
        supervision.insert(actor.name.to_string(), supervised);
    });
    let uptime = app.started_at.elapsed();
    let requests_served = app.metrics.requests_served();
    Ok(Json(NodeStatus {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        node_id: identity.as_ref().map(|identity| identity.node_id.to_hex()),
        public_key: identity.as_ref().map(|identity| identity.public_key.to_hex()),
        uptime_secs: uptime.as_secs(),
        uptime_seconds: uptime.as_secs_f64(),
        total_requests: requests_served,
        requests_served,
        identity_initialized: identity.is_some(),
        inference_ready: inference.is_ready,
        federation_connected: federation.is_ok_and(|view| view.is_connected),
        constitution_version: constitution.as_ref().map(|it| it.version().to_owned()),
        constitution_digest: constitution.as_ref().map(|it| it.digest().to_string()),
        data_dir_free_bytes: free_bytes.ok().and_then(Result::ok).flatten(),
        supervision,
    }))
}
