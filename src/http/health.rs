//! Whether the node lives, is ready, and is well.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use bizra_domain::inference::route::find_model;
use bizra_gates::constitution::document::Enforcement;
use bizra_proof::json::JsonText;
use serde::Serialize;
use serde_json::{Map, json};
use tokio::time::Instant;
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::actors::walk;
use crate::http::app::{App, MayKnow};
use crate::http::error::ApiError;
use crate::http::openapi::forms::ActorStateName;
use crate::http::openapi::shapes::Signal;
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};
use crate::http::shared::Shared;
use crate::messages::addr::{CallError, Deadline};
use crate::messages::supervisor::{ActorInfo, ActorState};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        group(
            Class::Open,
            RateLimit::Open,
            TimeLimit::Request,
            [routes!(health), routes!(root), routes!(live), routes!(ready)],
        )
        .unlogged(),
    ]
}

/// The longest wait for the actors: a probe gives up soon, and a node that is not well has to answer before.
const ANSWER_WAIT: Duration = Duration::from_secs(1);

/// Age up to which what was seen of the node is told again. Shorter than a heartbeat, so that it hides
/// nothing the supervisor knows for long; long enough that however many ask, the actors are asked
/// ten times a second.
const SIGHT_AGE_MAX: Duration = Duration::from_millis(100);

/// What a caller from elsewhere without the token is told instead of the reason.
const UNTOLD: &str = "the node cannot serve at present; its token opens the reason";

/// How the node is.
#[derive(Debug, Serialize, ToSchema)]
#[schema(examples(json!({
    "status": "healthy",
    "version": "0.1.0",
    "uptime_seconds": 12.5,
    "requests_served": 3,
    "requests_failed": 0,
    "actors": { "identity": "running" },
    "inference_ready": true,
    "reason": null,
})))]
pub(super) struct Health {
    /// `healthy`, or `degraded` when something does not work; `unhealthy` comes with 503.
    #[schema(pattern = "^(healthy|degraded|unhealthy)$")]
    status: &'static str,
    /// The node's version.
    version: &'static str,
    /// Seconds since the node started.
    #[schema(minimum = 0)]
    uptime_seconds: f64,
    /// Requests answered since then.
    requests_served: u64,
    /// Those of them that the node failed to do: answered with 500 or more.
    requests_failed: u64,
    /// State of every actor, by its name. At most 100 ms old, like `status` and `inference_ready`.
    #[schema(value_type = BTreeMap<String, ActorStateName>)]
    actors: JsonText,
    /// Whether a prompt would be answered now.
    inference_ready: bool,
    /// Why it is not healthy, where more is to be said than which actor or backend is missing; otherwise
    /// null, as for callers from elsewhere without the token.
    #[schema(required)]
    reason: Option<String>,
}

/// How the node is, the worst last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum HealthCondition {
    /// Everything works.
    Healthy,
    /// It serves, but something it should do does not work or is just coming back.
    Degraded,
    /// It cannot serve.
    Unhealthy,
}

impl HealthCondition {
    fn of(tree: &[ActorInfo], is_inference_ready: bool) -> Self {
        let mut condition = if is_inference_ready { Self::Healthy } else { Self::Degraded };
        walk(tree, &mut |actor| {
            let is_lost = match actor.state {
                ActorState::Running => return,
                ActorState::Starting | ActorState::Restarting | ActorState::Overdue => false,
                ActorState::Waiting
                | ActorState::Stopping
                | ActorState::Failed
                | ActorState::Stopped => actor.is_critical,
            };
            condition = condition.max(if is_lost { Self::Unhealthy } else { Self::Degraded });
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

/// What was seen of the node at one instant.
#[derive(Debug)]
pub(super) struct HealthSnapshot {
    condition: HealthCondition,
    /// Why it is not healthy, if there is more to say than which actor or backend is missing.
    reason: Option<String>,
    /// Why no work should be sent here.
    refusal: Option<String>,
    actors: JsonText,
    is_inference_ready: bool,
}

/// What was last seen.
pub(super) type HealthCache = Shared<HealthSnapshot>;

impl HealthSnapshot {
    /// What somebody saw just now, or what is seen now. That nobody answered is seen as well, and told to all
    /// who waited.
    async fn recent(app: &App) -> Arc<(Instant, Self)> {
        app.health_cache().get(SIGHT_AGE_MAX, Self::now(app)).await
    }

    async fn now(app: &App) -> Self {
        // Not the deadline of whoever happens to look: what is seen is told to others.
        let deadline = Deadline::after(ANSWER_WAIT.min(app.limits.request_timeout));
        let (tree, inference) =
            tokio::join!(app.handles.supervisor.tree(deadline), InferenceHealth::of(app, deadline));
        let is_inference_ready = inference.is_ready;
        let is_whole = is_inference_ready && inference.remark.is_none();
        let (mut actors, mut overdue) = (BTreeMap::new(), None);
        let (mut condition, lost) = match &tree {
            Ok(tree) => {
                walk(tree, &mut |actor| {
                    actors.insert(actor.name.to_string(), actor.state.as_str());
                    if let (ActorState::Overdue, Some(kind)) = (actor.state, actor.handling) {
                        overdue =
                            Some(format!("{kind} of actor {} is past its deadline", actor.name));
                    }
                });
                (HealthCondition::of(tree, is_whole), "an actor is lost")
            }
            Err(_) => (HealthCondition::Unhealthy, "the supervisor does not answer"),
        };
        let lost = (condition == HealthCondition::Unhealthy).then(|| lost.to_owned());
        // Nothing can be answered that cannot be sealed.
        let (mut refusal, mut remark) = (None, None);
        if let Some(store) = app.metrics.store() {
            condition = condition.max(match (&store.refusal, &store.remark) {
                (Some(_), _) if !store.is_writable => HealthCondition::Unhealthy,
                (None, None) => HealthCondition::Healthy,
                _ => HealthCondition::Degraded,
            });
            (refusal, remark) = (store.refusal, store.remark);
        }
        let refusal = lost.or(refusal).or(inference.remark.clone().filter(|_| !is_inference_ready));
        let reason = refusal.clone().or(remark).or(overdue).or(inference.remark);
        Self { condition, reason, refusal, actors: JsonText::of(&actors), is_inference_ready }
    }
}

/// The fate of a prompt that names no model.
#[derive(Debug)]
pub(super) struct InferenceHealth {
    /// Whether it would be answered now.
    pub(super) is_ready: bool,
    /// The reason if not, or a problem with the model of an advisory meaning gate.
    remark: Option<String>,
}

impl InferenceHealth {
    pub(super) async fn of(app: &App, deadline: Deadline) -> Self {
        let inference = &app.handles.inference;
        let (ready, constitution) =
            tokio::join!(inference.ready(deadline), app.handles.gate_chain.constitution(deadline));
        match ready {
            // A router with a full mailbox is at work. Taking the node out of service would add to the others' load.
            Ok(Ok(())) | Err(CallError::Busy { .. }) => {}
            Ok(Err(reason)) => return Self { is_ready: false, remark: Some(reason) },
            Err(error) => return Self { is_ready: false, remark: Some(error.to_string()) },
        }
        if let Some(terms) =
            constitution.as_ref().ok().and_then(|it| it.document().meaning.as_ref())
            && let Ok(models) = inference.models(deadline).await
            && find_model(models.iter().filter(|model| model.is_available), &terms.model).is_none()
        {
            let remark = format!(
                "{}, the model of the constitution's meaning gate, is not available; see bizra models",
                terms.model
            );
            return Self {
                is_ready: terms.enforcement != Enforcement::Strict,
                remark: Some(remark),
            };
        }
        Self { is_ready: true, remark: None }
    }
}

/// Tells how the node is, where programs made for other model servers look.
#[utoipa::path(get, path = "/health", responses((status = 200, body = Health)))]
pub(super) async fn root(app: State<App>, caller: MayKnow) -> Result<Json<Health>, ApiError> {
    health(app, caller).await
}

/// Tells how the node is.
///
/// 200 while the node serves, also when it is degraded. 503 when a critical actor is lost; the error
/// then has the keys of this answer as well.
#[utoipa::path(get, path = "/api/v1/health", responses((status = 200, body = Health)))]
pub(super) async fn health(
    State(app): State<App>,
    MayKnow(may_know): MayKnow,
) -> Result<Json<Health>, ApiError> {
    let seen = HealthSnapshot::recent(&app).await;
    let sight = &seen.1;
    let health = Health {
        status: sight.condition.as_str(),
        version: env!("CARGO_PKG_VERSION"),
        uptime_seconds: app.started.elapsed().as_secs_f64(),
        requests_served: app.metrics.requests_served(),
        requests_failed: app.metrics.requests_failed(),
        actors: sight.actors.clone(),
        inference_ready: sight.is_inference_ready,
        reason: sight.reason.clone().filter(|_| may_know),
    };
    match sight.condition {
        HealthCondition::Healthy | HealthCondition::Degraded => Ok(Json(health)),
        HealthCondition::Unhealthy => Err(unhealthy(&health)),
    }
}

fn unhealthy(health: &Health) -> ApiError {
    let extra = match serde_json::to_value(health) {
        Ok(serde_json::Value::Object(keys)) => keys,
        _ => Map::new(),
    };
    let reason = health.reason.clone().unwrap_or_else(|| UNTOLD.to_owned());
    ApiError::unavailable("UNHEALTHY", reason).extra(extra)
}

/// Tells that the process answers.
#[utoipa::path(get, path = "/livez", responses((status = 200, body = Signal)))]
pub(super) async fn live() -> Json<serde_json::Value> {
    Json(json!({ "status": "alive" }))
}

/// Tells whether to send work here.
///
/// 503 while the node is on its way down, has no backend that would answer a prompt, or cannot seal what it would
/// answer: its disk is nearly full, or takes no writes.
#[utoipa::path(get, path = "/readyz", responses((status = 200, body = Signal)))]
pub(super) async fn ready(
    State(app): State<App>,
    MayKnow(may_know): MayKnow,
) -> Result<Json<serde_json::Value>, ApiError> {
    let refused = |reason: String| Err(ApiError::unavailable("NOT_READY", reason));
    if app.readiness.is_draining() {
        return refused("the node is on its way down".to_owned());
    }
    match &HealthSnapshot::recent(&app).await.1.refusal {
        None => Ok(Json(json!({ "status": "ready" }))),
        Some(reason) if may_know => refused(reason.clone()),
        Some(_) => refused(UNTOLD.to_owned()),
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
            waiting: 0,
            waiting_max: 1,
            handling: None,
            handled: Vec::new(),
            is_critical,
            failures: Vec::new(),
            children,
            callers: BTreeMap::new(),
            processes: Vec::new(),
            pid: None,
        }
    }

    #[test]
    fn the_worst_actor_decides_over_health() {
        use ActorState::{Failed, Restarting, Running, Starting, Stopped, Stopping, Waiting};
        for state in [Failed, Stopped, Stopping, Waiting] {
            let lost = actor(state, true, vec![]);
            assert_eq!(
                HealthCondition::of(std::slice::from_ref(&lost), true),
                HealthCondition::Unhealthy
            );
            let below = actor(Running, true, vec![actor(Running, false, vec![]), lost]);
            assert_eq!(HealthCondition::of(&[below], true), HealthCondition::Unhealthy);
            let lesser = [actor(state, false, vec![]), actor(Running, true, vec![])];
            assert_eq!(HealthCondition::of(&lesser, true), HealthCondition::Degraded);
        }
        for state in [Starting, Restarting] {
            assert_eq!(
                HealthCondition::of(&[actor(state, true, vec![])], true),
                HealthCondition::Degraded
            );
        }
        let well = [actor(Running, true, vec![])];
        assert_eq!(HealthCondition::of(&well, true), HealthCondition::Healthy);
        assert_eq!(HealthCondition::of(&well, false), HealthCondition::Degraded);
        assert_eq!(
            HealthCondition::of(&[actor(Failed, true, vec![])], false),
            HealthCondition::Unhealthy
        );
    }
}
