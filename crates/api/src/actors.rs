//! Supervision tree and fault injection: `/api/v1/actors`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schema::{ActorStateName, EpochMs, FaultName};

/// The supervision tree.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ActorTree)]
pub struct ActorTree {
    /// Top-level actors (children of the root supervisor), in start order.
    pub actors: Vec<ActorTreeEntry>,
}

/// An actor in the supervision tree.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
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
pub struct ActorTreeEntry {
    /// Actor name.
    pub name: String,
    /// Lifecycle state.
    #[schema(value_type = ActorStateName)]
    pub state: String,
    /// Number of times the actor has been started.
    pub incarnation: u64,
    /// Seconds since the actor last started; null if the actor is not running.
    #[schema(minimum = 0, required)]
    pub uptime_seconds: Option<f64>,
    /// Number of times the supervisor has restarted the actor.
    pub restarts: u64,
    /// Number of messages that are in the actor's mailbox or being handled.
    pub queue_depth: usize,
    /// Mailbox capacity, in messages.
    pub queue_depth_max: usize,
    /// Kind of the message being handled; null between messages. Long-running work runs outside the message loop and
    /// counts toward `queue_depth`.
    #[schema(required)]
    pub handling: Option<String>,
    /// Message statistics since the last start, by message kind.
    pub handled: Vec<HandledMessageStats>,
    /// Whether the node exits if this actor cannot be kept running.
    pub critical: bool,
    /// Most recent failure; null if the actor has never failed.
    #[schema(required)]
    pub last_failure: Option<LastFailure>,
    /// Up to 10 recent failures, newest first.
    pub failures: Vec<LastFailure>,
    /// Supervised actors, in start order.
    #[schema(no_recursion)]
    pub children: Vec<ActorTreeEntry>,
    /// Number of pending calls to this actor, keyed by the name of the actor that made them.
    pub callers: BTreeMap<String, usize>,
    /// Child processes (inference engines, sandboxes) and WebAssembly agents that the actor owns, each named
    /// `ACTOR:NAME`. An engine that has exited is `stopped` until the next request for its model.
    #[schema(no_recursion)]
    pub processes: Vec<ActorTreeEntry>,
    /// OS process id, if this is a running engine or sandbox.
    #[schema(required)]
    pub pid: Option<u32>,
}

/// Count and handling time of one kind of actor message.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = HandledKind, examples(json!({ "kind": "sign", "count": 3, "seconds": 0.0002 })))]
pub struct HandledMessageStats {
    /// Name of the message type.
    pub kind: String,
    /// Number of messages handled.
    pub count: u64,
    /// Total handling time, in seconds.
    #[schema(minimum = 0)]
    pub seconds: f64,
}

/// Class, reason and time of one failure of an actor.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(
    examples(json!({ "class": "panic", "reason": "injected", "at_ms": 1_767_225_600_123_u64 }))
)]
pub struct LastFailure {
    /// Failure class, such as `panic` or `error`.
    pub class: String,
    /// Human-readable reason for the failure.
    pub reason: String,
    /// Time of the failure, in Unix milliseconds.
    #[schema(value_type = EpochMs)]
    pub at_ms: u64,
}

/// The fault to inject into an actor.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = StopRequest, examples(json!({ "kind": "error" })))]
pub struct InjectFaultRequest {
    /// Kind of fault to inject. Default: `error`. Other kinds require the setting `chaos.enabled`.
    #[serde(default)]
    #[schema(value_type = Option<FaultName>)]
    pub kind: Option<String>,
}

/// Acknowledgement of an injected fault, which takes effect asynchronously.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Stopped, examples(json!({ "actor": "identity", "kind": "error" })))]
pub struct InjectFaultResponse {
    /// Name of the target actor.
    pub actor: String,
    /// Kind of fault that was injected.
    #[schema(value_type = FaultName)]
    pub kind: String,
}

/// Lifecycle state of a supervised actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActorState {
    /// Not started yet.
    Waiting,
    /// Being started; not handling messages yet.
    Starting,
    /// Started and handling messages.
    Running,
    /// The actor is running, but has work that is past its deadline. It is restarted within seconds, unless it is
    /// waiting for a write to disk.
    Overdue,
    /// Asked to stop, and still finishing its work.
    Stopping,
    /// Down, and waiting to be restarted after a backoff.
    Restarting,
    /// The actor has exceeded its restart limit. Further restarts are attempted only at a long, fixed interval.
    Failed,
    /// Stopped normally.
    Stopped,
}

impl ActorState {
    /// Returns the name used on the wire and in logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Waiting => "waiting",
            Self::Starting => "starting",
            Self::Running => "running",
            Self::Overdue => "overdue",
            Self::Stopping => "stopping",
            Self::Restarting => "restarting",
            Self::Failed => "failed",
            Self::Stopped => "stopped",
        }
    }
}
