//! Endpoints for the supervision tree and fault injection.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use bizra_api::actors::{
    ActorTree, ActorTreeEntry, HandledMessageStats, InjectFaultRequest, InjectFaultResponse,
    LastFailure,
};
use hyper::StatusCode;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::OptionalBody;
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::supervisor::{ActorFailure, ActorInfo, HandledMessageTotals, InjectableFault};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list)],
        )
        .allow_guests(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(inject_fault)],
        ),
    ]
}

impl From<HandledMessageTotals> for HandledMessageStats {
    fn from(handled: HandledMessageTotals) -> Self {
        let HandledMessageTotals { kind, count, time } = handled;
        Self { kind: kind.to_owned(), count, seconds: time.as_secs_f64() }
    }
}

impl From<ActorInfo> for ActorTreeEntry {
    fn from(info: ActorInfo) -> Self {
        Self {
            name: info.name.to_string(),
            state: info.state.as_str().to_owned(),
            incarnation: info.incarnation,
            uptime_seconds: info.uptime.map(|uptime| uptime.as_secs_f64()),
            restarts: info.restarts,
            queue_depth: info.mailbox_len,
            queue_depth_max: info.mailbox_capacity,
            handling: info.current_message.map(str::to_owned),
            handled: info.handler_totals.into_iter().map(HandledMessageStats::from).collect(),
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
        Self { class: failure.class.to_owned(), reason: failure.text, at_ms: failure.at_ms }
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
    Ok(Json(InjectFaultResponse { actor: name, kind: fault.as_str().to_owned() }))
}

fn parse_fault(kind: Option<&str>, may_inject_faults: bool) -> Result<InjectableFault, ApiError> {
    let fault =
        kind.map_or(Some(InjectableFault::Error), InjectableFault::from_name).ok_or_else(|| {
            let valid_kinds = InjectableFault::ALL.map(InjectableFault::as_str).join(", ");
            ApiError::bad_request("UNKNOWN_FAULT", format!("kind must be one of: {valid_kinds}"))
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
    fn only_error_fault_is_allowed_unless_chaos_is_enabled() {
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
