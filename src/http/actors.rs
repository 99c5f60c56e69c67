//! The supervision tree, and faults injected into it.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::app::{App, RequestDeadline};
use crate::http::body::OptionalBody;
use crate::http::error::ApiError;
use crate::http::openapi::forms::{ActorStateName, EpochMs, FaultName};
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};
use crate::messages::supervisor::{ActorFailure, ActorInfo, Fault, HandledMessages};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        group(Class::Read, RateLimit::Read, TimeLimit::Request, [routes!(list)]),
        group(Class::Privileged, RateLimit::Privileged, TimeLimit::Request, [routes!(stop)]),
    ]
}

/// The supervision tree.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ActorTree)]
pub(super) struct ActorTree {
    /// The root's children in start order.
    actors: Vec<ActorNode>,
}

/// One actor.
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
pub(super) struct ActorNode {
    /// Its name.
    name: String,
    /// Where it stands.
    #[schema(value_type = ActorStateName)]
    state: &'static str,
    /// How many times it has been started.
    incarnation: u64,
    /// Seconds since this incarnation started; null when it does not run.
    #[schema(minimum = 0, required)]
    uptime_seconds: Option<f64>,
    /// How many times it was started again.
    restarts: u64,
    /// Messages waiting or being handled.
    queue_depth: usize,
    /// The most of them there may be.
    queue_depth_max: usize,
    /// The kind of message that it handles at this moment; null between messages. Long work goes on beside the
    /// actor, and counts in its queue.
    #[schema(required)]
    handling: Option<&'static str>,
    /// What it has handled since it last started, by kind of message.
    handled: Vec<HandledKind>,
    /// Whether the node ends when this actor cannot be kept alive.
    critical: bool,
    /// Why it last failed; null if it never did.
    #[schema(required)]
    last_failure: Option<LastFailure>,
    /// Its latest failures, the last one first; 10 at most.
    failures: Vec<LastFailure>,
    /// Those that it supervises, in start order.
    #[schema(no_recursion)]
    children: Vec<ActorNode>,
    /// The actors that wait for its answer at this moment, and with how many calls each.
    callers: BTreeMap<String, usize>,
    /// Its engines, agents or sandboxes, each named `ACTOR:NAME`. An engine that has ended is `stopped` until the next request
    /// for its model.
    #[schema(no_recursion)]
    processes: Vec<ActorNode>,
    /// The number of its process, if this is an engine or a sandbox that runs.
    #[schema(required)]
    pid: Option<u32>,
}

/// Messages of one kind that an actor has handled.
#[derive(Debug, Serialize, ToSchema)]
#[schema(examples(json!({ "kind": "sign", "count": 3, "seconds": 0.0002 })))]
pub(super) struct HandledKind {
    /// The kind.
    kind: &'static str,
    /// How many.
    count: u64,
    /// Time that the actor took for them, in all.
    #[schema(minimum = 0)]
    seconds: f64,
}

impl From<HandledMessages> for HandledKind {
    fn from(handled: HandledMessages) -> Self {
        let HandledMessages { kind, count, time } = handled;
        Self { kind, count, seconds: time.as_secs_f64() }
    }
}

/// Why an actor failed.
#[derive(Debug, Serialize, ToSchema)]
#[schema(
    examples(json!({ "class": "panic", "reason": "injected", "at_ms": 1_767_225_600_123_u64 }))
)]
pub(super) struct LastFailure {
    /// How it ended.
    class: &'static str,
    /// The same in words.
    reason: String,
    /// When.
    #[schema(value_type = EpochMs)]
    at_ms: u64,
}

impl From<ActorInfo> for ActorNode {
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
            handled: info.handled.into_iter().map(HandledKind::from).collect(),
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
pub(super) fn walk<'a>(tree: &'a [ActorInfo], visit: &mut impl FnMut(&'a ActorInfo)) {
    for info in tree {
        visit(info);
        walk(&info.children, visit);
    }
}

/// Shows the supervision tree.
///
/// Every actor with its state, restarts, queue and last failure.
#[utoipa::path(get, path = "/api/v1/actors", responses((status = 200, body = ActorTree)))]
pub(super) async fn list(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ActorTree>, ApiError> {
    let tree = app.handles.supervisor.tree(deadline).await?;
    Ok(Json(ActorTree { actors: tree.into_iter().map(ActorNode::from).collect() }))
}

/// How an actor is to fail.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[schema(examples(json!({ "kind": "error" })))]
pub(super) struct StopRequest {
    /// `error` unless told otherwise; the others only where fault injection is allowed.
    #[serde(default)]
    #[schema(value_type = Option<FaultName>)]
    kind: Option<String>,
}

/// The fault is on its way.
#[derive(Debug, Serialize, ToSchema)]
#[schema(examples(json!({ "actor": "identity", "kind": "error" })))]
pub(super) struct Stopped {
    /// The actor that fails.
    actor: String,
    /// How.
    #[schema(value_type = FaultName)]
    kind: &'static str,
}

/// Makes an actor fail.
///
/// Its supervisor starts it again. Every kind but `error` is refused with 403 unless fault injection
/// is enabled in the configuration (`chaos.enabled`). An engine's process is killed, and cannot be frozen.
#[utoipa::path(
    post,
    path = "/api/v1/actors/{name}/stop",
    params(("name" = String, Path, description = "Name of the actor, as in the supervision tree.",
        min_length = 1, example = "identity")),
    request_body = Option<StopRequest>,
    responses(
        (status = 200, body = Stopped),
        (status = 404, description = "There is no such actor."),
        (status = 409, description = "The actor does not run."),
    ),
)]
pub(super) async fn stop(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    name: Result<Path<String>, PathRejection>,
    OptionalBody(request): OptionalBody<StopRequest>,
) -> Result<Json<Stopped>, ApiError> {
    let Path(name) = name?;
    let fault = fault(request.kind.as_deref(), app.may_inject_faults)?;
    if name == app.handles.supervisor.name().as_str() && !app.may_inject_faults {
        // Nobody starts it again: the node ends.
        return Err(fault_injection_disabled());
    }
    app.handles.supervisor.inject_fault(deadline, name.clone(), fault).await??;
    tracing::warn!(actor = name, fault = fault.as_str(), "an actor was made to fail");
    Ok(Json(Stopped { actor: name, kind: fault.as_str() }))
}

fn fault(kind: Option<&str>, may_inject_faults: bool) -> Result<Fault, ApiError> {
    let fault = kind.map_or(Some(Fault::Error), Fault::from_name).ok_or_else(|| {
        let known = Fault::ALL.map(Fault::as_str).join(", ");
        ApiError::invalid("UNKNOWN_FAULT", format!("kind must be one of: {known}"))
            .with_details("$.kind")
    })?;
    if fault == Fault::Error || may_inject_faults {
        return Ok(fault);
    }
    Err(fault_injection_disabled())
}

fn fault_injection_disabled() -> ApiError {
    ApiError::new(
        StatusCode::FORBIDDEN,
        "CHAOS_DISABLED",
        "only kind error is allowed, and not of the supervisor, unless fault injection is enabled in the \
         configuration",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fault_is_an_error_unless_fault_injection_is_allowed() {
        assert_eq!(fault(None, false).unwrap(), Fault::Error);
        assert_eq!(fault(Some("error"), false).unwrap(), Fault::Error);
        for kind in ["panic", "stop", "kill", "freeze"] {
            assert_eq!(fault(Some(kind), false).unwrap_err().code(), "CHAOS_DISABLED");
            assert_eq!(fault(Some(kind), true).unwrap().as_str(), kind);
        }
        for kind in ["", "Panic", "explode", "\u{7206}"] {
            assert_eq!(fault(Some(kind), true).unwrap_err().code(), "UNKNOWN_FAULT");
        }
    }
}
