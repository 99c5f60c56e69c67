//! Endpoints for the supervision tree and fault injection.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::OptionalBody;
use crate::http::error::ApiError;
use crate::http::openapi::forms::{ActorStateName, EpochMs, FaultName};
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::supervisor::{ActorFailure, ActorInfo, HandledMessageTotals, InjectableFault};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list)],
        ),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(inject_fault)],
        ),
    ]
}

/// The supervision tree.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ActorTree)]
pub(super) struct ActorTree {
    /// Top-level actors (children of the root supervisor), in start order.
    actors: Vec<ActorTreeEntry>,
}

/// An actor in the supervision tree.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Actor, examples(json!({
    "name": "identity",
    "state": "running",
    "incarnation": 1,
    "uptime_seconds": 12.5,
    "restarts": 0,
    "queue_depth": 0,
    "queue_depth_max": 256,
    "handling": null,
    "handled": [{ "kind": "sign", "count": 3, "seconds": 0.0002 }],
    "critical": true,
    "last_failure": null,
    "failures": [],
    "children": [],
    "callers": { "envelope": 1 },
    "processes": [],
    "pid": null,
})))]
pub(super) struct ActorTreeEntry {
    /// Actor name.
    name: String,
    /// Lifecycle state.
    #[schema(value_type = ActorStateName)]
    state: &'static str,
    /// Number of times the actor has been started.
    incarnation: u64,
    /// Seconds since the actor last started; null if the actor is not running.
    #[schema(minimum = 0, required)]
    uptime_seconds: Option<f64>,
    /// Number of times the supervisor has restarted the actor.
    restarts: u64,
    /// Number of messages that are in the actor's mailbox or being handled.
    queue_depth: usize,
    /// Mailbox capacity, in messages.
    queue_depth_max: usize,
    /// Kind of the message being handled; null between messages. Long-running work runs outside the message loop and
    /// counts toward `queue_depth`.
    #[schema(required)]
    handling: Option<&'static str>,
    /// Message statistics since the last start, by message kind.
    handled: Vec<HandledMessageStats>,
    /// Whether the node exits if this actor cannot be kept running.
    critical: bool,
    /// Most recent failure; null if the actor has never failed.
    #[schema(required)]
    last_failure: Option<LastFailure>,
    /// Up to 10 recent failures, newest first.
    failures: Vec<LastFailure>,
    /// Supervised actors, in start order.
    #[schema(no_recursion)]
    children: Vec<ActorTreeEntry>,
    /// Number of pending calls to this actor, keyed by the name of the actor that made them.
    callers: BTreeMap<String, usize>,
    /// Child processes (inference engines, sandboxes) and WebAssembly agents that the actor owns, each named
    /// `ACTOR:NAME`. An engine that has exited is `stopped` until the next request for its model.
    #[schema(no_recursion)]
    processes: Vec<ActorTreeEntry>,
    /// OS process id, if this is a running engine or sandbox.
    #[schema(required)]
    pid: Option<u32>,
}

/// Count and handling time of one kind of actor message.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = HandledKind, examples(json!({ "kind": "sign", "count": 3, "seconds": 0.0002 })))]
pub(super) struct HandledMessageStats {
    /// Name of the message type.
    kind: &'static str,
    /// Number of messages handled.
    count: u64,
    /// Total handling time, in seconds.
    #[schema(minimum = 0)]
    seconds: f64,
}

impl From<HandledMessageTotals> for HandledMessageStats {
    fn from(handled: HandledMessageTotals) -> Self {
        let HandledMessageTotals { kind, count, time } = handled;
        Self { kind, count, seconds: time.as_secs_f64() }
    }
}

/// Class, reason and time of one failure of an actor.
#[derive(Debug, Serialize, ToSchema)]
#[schema(
    examples(json!({ "class": "panic", "reason": "injected", "at_ms": 1_767_225_600_123_u64 }))
)]
pub(super) struct LastFailure {
    /// Failure class, such as `panic` or `error`.
    class: &'static str,
    /// Human-readable reason for the failure.
    reason: String,
    /// Time of the failure, in Unix milliseconds.
    #[schema(value_type = EpochMs)]
    at_ms: u64,
}

impl From<ActorInfo> for ActorTreeEntry {
    fn from(info: ActorInfo) -> Self {
        Self {
            name: info.name.to_string(),
            state: info.state.as_str(),
            incarnation: info.incarnation,
            uptime_seconds: info.uptime.map(|uptime| uptime.as_secs_f64()),
            restarts: info.restarts,
            queue_depth: info.waiting,
            queue_depth_max: info.waiting_max,
            handling: info.handling,
            handled: info.handled.into_iter().map(HandledMessageStats::from).collect(),
            critical: info.is_critical,
            last_failure: info.failures.first().cloned().map(LastFailure::from),
            failures: info.failures.into_iter().map(LastFailure::from).collect(),
            children: info.children.into_iter().map(Self::from).collect(),
            callers: info
                .callers
                .into_iter()
                .map(|(name, calls)| (name.to_string(), calls))
                .collect(),
            processes: info.processes.into_iter().map(Self::from).collect(),
            pid: info.pid,
        }
    }
}

impl From<ActorFailure> for LastFailure {
    fn from(failure: ActorFailure) -> Self {
        Self { class: failure.class, reason: failure.text, at_ms: failure.at_ms }
    }
}

/// Calls `visit` with every actor of a tree, parents first.
pub(super) fn visit_actors<'a>(tree: &'a [ActorInfo], visit: &mut impl FnMut(&'a ActorInfo)) {
    for info in tree {
        visit(info);
        visit_actors(&info.children, visit);
    }
}

/// Returns the supervision tree.
///
/// Lists every actor with its state, restart count, queue depth and last failure.
#[utoipa::path(get, path = "/api/v1/actors", responses((status = 200, body = ActorTree)))]
pub(super) async fn list(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ActorTree>, ApiError> {
    let tree = app.handles.supervisor.tree(deadline).await?;
    Ok(Json(ActorTree { actors: tree.into_iter().map(ActorTreeEntry::from).collect() }))
}

/// The fault to inject into an actor.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[schema(as = StopRequest, examples(json!({ "kind": "error" })))]
pub(super) struct InjectFaultRequest {
    /// Fault kind. Default: `error`. Other kinds require fault injection to be enabled.
    #[serde(default)]
    #[schema(value_type = Option<FaultName>)]
    kind: Option<String>,
}

/// Acknowledgement of an injected fault, which takes effect asynchronously.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Stopped, examples(json!({ "actor": "identity", "kind": "error" })))]
pub(super) struct InjectFaultResponse {
    /// Name of the target actor.
    actor: String,
    /// Kind of fault that was injected.
    #[schema(value_type = FaultName)]
    kind: &'static str,
}

/// Injects a fault into an actor.
///
/// The supervisor restarts the actor. Kinds other than `error` return 403 unless fault injection is enabled in the
/// configuration (`chaos.enabled`). If the target is an inference engine, its process is killed; freezing an engine is
/// not supported.
#[utoipa::path(
    post,
    path = "/api/v1/actors/{name}/stop",
    params(("name" = String, Path, description = "Name of the actor, as in the supervision tree.",
        min_length = 1, example = "identity")),
    request_body = Option<InjectFaultRequest>,
    responses(
        (status = 200, body = InjectFaultResponse),
        (status = 404, description = "Actor not found."),
        (status = 409, description = "The actor is not running."),
    ),
)]
pub(super) async fn inject_fault(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    name: Result<Path<String>, PathRejection>,
    OptionalBody(request): OptionalBody<InjectFaultRequest>,
) -> Result<Json<InjectFaultResponse>, ApiError> {
    let Path(name) = name?;
    let fault = parse_fault(request.kind.as_deref(), app.may_inject_faults)?;
    if name == app.handles.supervisor.name().as_str() && !app.may_inject_faults {
        // Nothing restarts the root supervisor, so the node would exit.
        return Err(fault_injection_disabled_error());
    }
    app.handles.supervisor.inject_fault(deadline, name.clone(), fault).await??;
    tracing::warn!(actor = name, fault = fault.as_str(), "injected a fault into an actor");
    Ok(Json(InjectFaultResponse { actor: name, kind: fault.as_str() }))
}

fn parse_fault(kind: Option<&str>, may_inject_faults: bool) -> Result<InjectableFault, ApiError> {
    let fault =
        kind.map_or(Some(InjectableFault::Error), InjectableFault::from_name).ok_or_else(|| {
            let known = InjectableFault::ALL.map(InjectableFault::as_str).join(", ");
            ApiError::bad_request("UNKNOWN_FAULT", format!("kind must be one of: {known}"))
                .with_details("$.kind")
        })?;
    if fault == InjectableFault::Error || may_inject_faults {
        return Ok(fault);
    }
    Err(fault_injection_disabled_error())
}

fn fault_injection_disabled_error() -> ApiError {
    ApiError::new(
        StatusCode::FORBIDDEN,
        "CHAOS_DISABLED",
        "fault injection is disabled (chaos.enabled): only the fault kind `error` is allowed, and not for the \
         supervisor",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_an_error_unless_fault_injection_is_allowed() {
        assert_eq!(parse_fault(None, false).unwrap(), InjectableFault::Error);
        assert_eq!(parse_fault(Some("error"), false).unwrap(), InjectableFault::Error);
        for kind in ["panic", "stop", "kill", "freeze"] {
            assert_eq!(parse_fault(Some(kind), false).unwrap_err().code(), "CHAOS_DISABLED");
            assert_eq!(parse_fault(Some(kind), true).unwrap().as_str(), kind);
        }
        for kind in ["", "Panic", "explode", "\u{7206}"] {
            assert_eq!(parse_fault(Some(kind), true).unwrap_err().code(), "UNKNOWN_FAULT");
        }
    }
}
