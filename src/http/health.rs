//! Liveness, readiness and health check endpoints.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use bizra_api::actors::ActorState;
use bizra_api::health::{Health, ProbeResponse};
use bizra_domain::inference::route::find_model;
use bizra_gates::constitution::document::Enforcement;
use bizra_proof::json::JsonText;
use serde_json::Map;
use tokio::time::Instant;
use utoipa_axum::routes;

use crate::http::actors::visit_actors;
use crate::http::app::{AppState, MaySeeDiagnostics};
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::http::single_flight::SingleFlight;
use crate::messages::addr::{CallError, Deadline};
use crate::messages::supervisor::ActorInfo;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Open,
            RateLimitClass::Open,
            RouteTimeoutKind::Request,
            [
                routes!(health),
                routes!(health_alias),
                routes!(liveness_probe),
                routes!(readiness_probe),
            ],
        )
        .log_failures_only(),
    ]
}

/// Timeout for querying the actors. It is short so that an unhealthy node responds before the probe times out.
const ACTOR_QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum age of a cached health snapshot. Limits health checks to querying the actors ten times per second.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_millis(100);

/// Generic message that replaces the reason for a failed health check if a remote caller lacks the node's bearer token.
const REDACTED_REASON: &str = "the node is unavailable; send the node's token to see the reason";

/// Overall health, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HealthCondition {
    /// Everything works.
    Healthy,
    /// The node serves requests, but a component is down or restarting.
    Degraded,
    /// The node cannot serve requests.
    Unhealthy,
}

impl HealthCondition {
    fn from_actor_tree(tree: &[ActorInfo], is_inference_ready: bool) -> Self {
        let mut condition = if is_inference_ready { Self::Healthy } else { Self::Degraded };
        visit_actors(tree, &mut |actor| {
            let is_critical_failure = match actor.state {
                ActorState::Running => return,
                ActorState::Starting | ActorState::Restarting | ActorState::Overdue => false,
                ActorState::Waiting
                | ActorState::Stopping
                | ActorState::Failed
                | ActorState::Stopped => actor.is_critical,
            };
            condition =
                condition.max(if is_critical_failure { Self::Unhealthy } else { Self::Degraded });
        });
        condition
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// Point-in-time snapshot of the node's health.
#[derive(Debug)]
pub(super) struct HealthSnapshot {
    condition: HealthCondition,
    /// Explanation of a degraded or unhealthy state. `None` if the node is healthy, or if the only problem is that a
    /// non-critical actor or a backend is unavailable.
    reason: Option<String>,
    /// Reason why the node is not ready; `None` if it is ready.
    not_ready_reason: Option<String>,
    actors: JsonText,
    is_inference_ready: bool,
}

/// Cache of the latest health snapshot.
pub(super) type HealthCache = SingleFlight<HealthSnapshot>;

impl HealthSnapshot {
    /// Returns the cached snapshot, or takes a new one if it is stale. Concurrent callers share one snapshot, even if
    /// its queries to the actors timed out.
    async fn cached_or_capture(app: &AppState) -> Arc<(Instant, Self)> {
        app.health_cache().get_or_compute(SNAPSHOT_AGE_MAX, Self::capture(app)).await
    }

    async fn capture(app: &AppState) -> Self {
        // The snapshot is shared, so it must not depend on the deadline of the caller that triggers it.
        let deadline = Deadline::after(ACTOR_QUERY_TIMEOUT.min(app.limits.get().request_timeout));
        let cluster_error = async {
            let status = app.handles.cluster.as_ref()?.status(deadline).await;
            status.unwrap_or_else(|error| Err(error.into())).err().map(|it| it.to_string())
        };
        let (cluster_error, tree, inference) = tokio::join!(
            cluster_error,
            app.handles.supervisor.tree(deadline),
            InferenceHealth::capture(app, deadline)
        );
        let is_inference_ready = inference.is_ready;
        let is_fully_operational =
            is_inference_ready && inference.problem.is_none() && cluster_error.is_none();
        let (mut actors, mut overdue) = (BTreeMap::new(), None);
        let (mut condition, unhealthy_reason) = match &tree {
            Ok(tree) => {
                visit_actors(tree, &mut |actor| {
                    actors.insert(actor.name.to_string(), actor.state.as_str());
                    if let (ActorState::Overdue, Some(kind)) = (actor.state, actor.current_message)
                    {
                        overdue = Some(format!(
                            "actor {} is past its deadline for handling a {kind} message",
                            actor.name
                        ));
                    }
                });
                (
                    HealthCondition::from_actor_tree(tree, is_fully_operational),
                    "a critical actor is down",
                )
            }
            Err(_) => (HealthCondition::Unhealthy, "the supervisor is not responding"),
        };
        let unhealthy_reason =
            (condition == HealthCondition::Unhealthy).then(|| unhealthy_reason.to_owned());
        // Every answer must be sealed, which requires a writable store.
        let (mut not_ready_reason, mut store_warning) = (None, None);
        if let Some(store) = app.metrics.store_status() {
            condition = condition.max(match (&store.write_error, &store.degraded_reason) {
                (Some(_), _) if !store.is_writable => HealthCondition::Unhealthy,
                (None, None) => HealthCondition::Healthy,
                _ => HealthCondition::Degraded,
            });
            (not_ready_reason, store_warning) = (store.write_error, store.degraded_reason);
        }
        let grace =
            app.handles.accounts.lock_key_registry().check_grace_period(bizra_os::clock::now_ms());
        let not_ready_reason = unhealthy_reason
            .or(not_ready_reason)
            .or(grace
                .err()
                .map(|it| format!("{it}: {}", cluster_error.as_deref().unwrap_or("syncing"))))
            .or(inference.problem.clone().filter(|_| !is_inference_ready));
        let reason = not_ready_reason
            .clone()
            .or(cluster_error)
            .or(store_warning)
            .or(overdue)
            .or(inference.problem);
        Self {
            condition,
            reason,
            not_ready_reason,
            actors: JsonText::from_serializable(&actors),
            is_inference_ready,
        }
    }
}

/// Result of checking whether the node can currently answer a prompt with an automatically chosen model.
#[derive(Debug)]
pub(super) struct InferenceHealth {
    /// Whether a prompt that names no model would be answered now.
    pub(super) is_ready: bool,
    /// Reason why inference is not ready. If it is ready, an optional warning that the moderation model is unavailable.
    problem: Option<String>,
}

impl InferenceHealth {
    pub(super) async fn capture(app: &AppState, deadline: Deadline) -> Self {
        let inference = &app.handles.inference;
        let (ready, constitution) =
            tokio::join!(inference.ready(deadline), app.handles.gate_chain.constitution(deadline));
        match ready {
            // A router with a full mailbox is busy, not down. Taking the node out of service would add to the others'
            // load.
            Ok(Ok(())) | Err(CallError::Busy { .. }) => {}
            Ok(Err(reason)) => return Self { is_ready: false, problem: Some(reason) },
            Err(error) => return Self { is_ready: false, problem: Some(error.to_string()) },
        }
        if let Some(classifier_config) =
            constitution.as_ref().ok().and_then(|it| it.document().meaning.as_ref())
            && let Ok(models) = inference.models(deadline).await
            && find_model(
                models.iter().filter(|model| model.is_available),
                &classifier_config.model,
            )
            .is_none()
        {
            let problem = format!(
                "classifier model {}, which the meaning gate needs to check content, is not available; run `bizra models list`",
                classifier_config.model
            );
            return Self {
                is_ready: classifier_config.enforcement != Enforcement::Strict,
                problem: Some(problem),
            };
        }
        Self { is_ready: true, problem: None }
    }
}

/// Returns the node's health, at the path that clients of other model servers use.
#[utoipa::path(get, path = "/health", responses((status = 200, body = Health)))]
pub(super) async fn health_alias(
    app: State<AppState>,
    may_see_diagnostics: MaySeeDiagnostics,
) -> Result<Json<Health>, ApiError> {
    health(app, may_see_diagnostics).await
}

/// Returns the node's health.
///
/// The status is 200 while the node serves requests, even if it is degraded. It is 503 if a critical actor is down; the
/// error then also has the keys of this response.
#[utoipa::path(get, path = "/api/v1/health", responses((status = 200, body = Health)))]
pub(super) async fn health(
    State(app): State<AppState>,
    MaySeeDiagnostics(may_see_diagnostics): MaySeeDiagnostics,
) -> Result<Json<Health>, ApiError> {
    let cached = HealthSnapshot::cached_or_capture(&app).await;
    let snapshot = &cached.1;
    let health = Health {
        status: snapshot.condition.as_str().to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        uptime_seconds: app.started_at.elapsed().as_secs_f64(),
        requests_served: app.metrics.requests_served(),
        requests_failed: app.metrics.server_error_count(),
        actors: snapshot.actors.clone(),
        inference_ready: snapshot.is_inference_ready,
        reason: snapshot.reason.clone().filter(|_| may_see_diagnostics),
    };
    match snapshot.condition {
        HealthCondition::Healthy | HealthCondition::Degraded => Ok(Json(health)),
        HealthCondition::Unhealthy => Err(unhealthy_error(&health)),
    }
}

fn unhealthy_error(health: &Health) -> ApiError {
    let extra = match serde_json::to_value(health) {
        Ok(serde_json::Value::Object(fields)) => fields,
        _ => Map::new(),
    };
    let reason = health.reason.clone().unwrap_or_else(|| REDACTED_REASON.to_owned());
    ApiError::unavailable("UNHEALTHY", reason).with_extra_body_fields(extra)
}

/// Reports whether the process is alive (liveness probe).
#[utoipa::path(get, path = "/livez", responses((status = 200, body = ProbeResponse)))]
pub(super) async fn liveness_probe() -> Json<ProbeResponse> {
    Json(ProbeResponse { status: "alive".to_owned() })
}

/// Reports whether the node is ready for requests (readiness probe).
///
/// Returns 503 while the node is shutting down, has no backend that can answer a prompt, or cannot seal answers because
/// its disk is nearly full or not writable.
#[utoipa::path(get, path = "/readyz", responses((status = 200, body = ProbeResponse)))]
pub(super) async fn readiness_probe(
    State(app): State<AppState>,
    MaySeeDiagnostics(may_see_diagnostics): MaySeeDiagnostics,
) -> Result<Json<ProbeResponse>, ApiError> {
    let not_ready = |reason: String| Err(ApiError::unavailable("NOT_READY", reason));
    if app.readiness.is_draining() {
        return not_ready("the node is shutting down".to_owned());
    }
    match &HealthSnapshot::cached_or_capture(&app).await.1.not_ready_reason {
        None => Ok(Json(ProbeResponse { status: "ready".to_owned() })),
        Some(reason) if may_see_diagnostics => not_ready(reason.clone()),
        Some(_) => not_ready(REDACTED_REASON.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::addr::ActorName;

    fn actor(state: ActorState, is_critical: bool, children: Vec<ActorInfo>) -> ActorInfo {
        ActorInfo {
            name: ActorName::from("a"),
            state,
            incarnation: 1,
            uptime: None,
            restarts: 0,
            mailbox_len: 0,
            mailbox_capacity: 1,
            current_message: None,
            handler_totals: Vec::new(),
            is_critical,
            failures: Vec::new(),
            children,
            callers: BTreeMap::new(),
            processes: Vec::new(),
            pid: None,
        }
    }

    #[test]
    fn worst_actor_state_determines_health() {
        use ActorState::{Failed, Restarting, Running, Starting, Stopped, Stopping, Waiting};
        for state in [Failed, Stopped, Stopping, Waiting] {
            let critical_down = actor(state, true, vec![]);
            assert_eq!(
                HealthCondition::from_actor_tree(std::slice::from_ref(&critical_down), true),
                HealthCondition::Unhealthy
            );
            let parent = actor(Running, true, vec![actor(Running, false, vec![]), critical_down]);
            assert_eq!(
                HealthCondition::from_actor_tree(&[parent], true),
                HealthCondition::Unhealthy
            );
            let non_critical_down = [actor(state, false, vec![]), actor(Running, true, vec![])];
            assert_eq!(
                HealthCondition::from_actor_tree(&non_critical_down, true),
                HealthCondition::Degraded
            );
        }
        for state in [Starting, Restarting] {
            assert_eq!(
                HealthCondition::from_actor_tree(&[actor(state, true, vec![])], true),
                HealthCondition::Degraded
            );
        }
        let all_running = [actor(Running, true, vec![])];
        assert_eq!(HealthCondition::from_actor_tree(&all_running, true), HealthCondition::Healthy);
        assert_eq!(
            HealthCondition::from_actor_tree(&all_running, false),
            HealthCondition::Degraded
        );
        assert_eq!(
            HealthCondition::from_actor_tree(&[actor(Failed, true, vec![])], false),
            HealthCondition::Unhealthy
        );
    }
}
