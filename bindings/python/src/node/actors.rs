//! Supervision tree inspection and fault injection.

use bizra_omega::domain::fault::InjectableFault;
use bizra_omega::messages::handles::ActorHandles;
use bizra_omega::messages::supervisor::ActorInfo;
use serde_json::{Value, json};

use super::answers::JsonCallOutput;
use super::call::Call;
use super::failure::invalid_argument;
use super::running::{RunningNodeHandle, deadline_from_timeout};
use crate::error::{Error, Result};

/// Returns the supervision tree as JSON.
pub(super) fn supervision_tree(running: &RunningNodeHandle, timeout: Option<f64>) -> Result<Call> {
    let until = deadline_from_timeout(timeout, running.settings.call_timeout)?;
    let ActorHandles { supervisor, .. } = running.handles.clone();
    running.spawn_with_permit(&running.limiters.supervisor, until, async move {
        let tree = supervisor.tree(until).await?;
        Ok(JsonCallOutput(tree.iter().map(actor_json).collect()))
    })
}

/// Injects a fault of the given `kind` into the actor `name`.
pub(super) fn inject_fault(
    running: &RunningNodeHandle,
    name: String,
    kind: &str,
    timeout: Option<f64>,
) -> Result<Call> {
    let fault = InjectableFault::from_name(kind).ok_or_else(|| {
        let known = InjectableFault::ALL.map(InjectableFault::as_str).join(", ");
        invalid_argument("kind", "UNKNOWN_FAULT", format!("kind must be one of: {known}"))
    })?;
    if fault != InjectableFault::Error && !running.settings.may_inject_faults {
        let message =
            format!("injecting the fault {kind} requires chaos.enabled in the configuration");
        return Err(invalid_argument("kind", "CHAOS_DISABLED", message));
    }
    let until = deadline_from_timeout(timeout, running.settings.call_timeout)?;
    let ActorHandles { supervisor, .. } = running.handles.clone();
    running.spawn_with_permit(&running.limiters.supervisor, until, async move {
        supervisor.inject_fault(until, name, fault).await?.map_err(Error::from)
    })
}

fn actor_json(info: &ActorInfo) -> Value {
    let failure = info.failures.first().map(
        |failure| json!({ "class": failure.class, "reason": failure.text, "at_ms": failure.at_ms }),
    );
    json!({
        "name": info.name.as_str(),
        "state": info.state.as_str(),
        "incarnation": info.incarnation,
        "uptime_seconds": info.uptime.map(|uptime| uptime.as_secs_f64()),
        "restarts": info.restarts,
        "queue_depth": info.waiting,
        "queue_depth_max": info.waiting_max,
        "critical": info.is_critical,
        "last_failure": failure,
        "children": info.children.iter().map(actor_json).collect::<Value>(),
    })
}
