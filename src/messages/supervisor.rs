//! Requests to a supervisor, and the status types that it returns.

use std::collections::BTreeMap;
use std::time::Duration;

pub use bizra_api::actors::ActorState;
/// Re-exported so that users of this module need not depend on the domain module.
pub use bizra_domain::fault::InjectableFault;

use crate::messages::addr::ActorName;
use crate::messages::requests::requests;

/// Maximum number of recent failures retained per actor.
pub const FAILURES_MAX: usize = 10;

/// A failure of an actor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActorFailure {
    /// Exit class: `panic`, `error`, `stop`, `kill`, `frozen` or `start`; `exit` for a child process.
    pub class: &'static str,
    /// Error or panic message.
    pub text: String,
    /// Time of the failure, in Unix milliseconds.
    pub at_ms: u64,
}

/// Number of messages of one kind that an actor has handled since its last start, and the time that they took.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandledMessageTotals {
    /// Name of the message type that these counts refer to.
    pub kind: &'static str,
    /// Number of messages handled.
    pub count: u64,
    /// Total handler time, excluding spawned work.
    pub time: Duration,
}

/// Status of one actor or child process in the supervision tree.
#[derive(Clone, Debug, PartialEq)]
pub struct ActorInfo {
    /// Actor name, unique within the node.
    pub name: ActorName,
    /// Lifecycle state.
    pub state: ActorState,
    /// Number of times that the actor has started.
    pub incarnation: u64,
    /// Time since the actor last started.
    pub uptime: Option<Duration>,
    /// Restarts since the node started.
    pub restarts: u64,
    /// Number of messages queued or being handled.
    pub mailbox_len: usize,
    /// Mailbox capacity.
    pub mailbox_capacity: usize,
    /// Type of the message that the actor is handling. If a background task is past its deadline, the type of that
    /// task's message is reported instead.
    pub current_message: Option<&'static str>,
    /// Handler statistics since the actor last started, by message kind.
    pub handler_totals: Vec<HandledMessageTotals>,
    /// Whether the node shuts down when this actor exhausts its restart budget.
    pub is_critical: bool,
    /// Recent failures, newest first; at most [`FAILURES_MAX`].
    pub failures: Vec<ActorFailure>,
    /// Actors below this one, if it is a supervisor.
    pub children: Vec<ActorInfo>,
    /// Number of pending calls to this actor, by calling actor.
    pub callers: BTreeMap<ActorName, usize>,
    /// Child processes (engines or agents), each named `ACTOR:NAME`. They do not affect the node's health.
    pub processes: Vec<ActorInfo>,
    /// OS process id, if this entry is a running child process.
    pub pid: Option<u32>,
}

/// Error injecting a fault.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InjectFaultError {
    /// There is no actor of that name.
    #[error("actor not found: {0}; `bizra actors` lists them")]
    Unknown(String),
    /// The actor or its supervisor is not running.
    #[error("actor {name} is not available; its state is {}", state.as_str())]
    NotRunning {
        /// Name of the actor.
        name: ActorName,
        /// Current state of the actor.
        state: ActorState,
    },
    /// The root supervisor cannot be frozen, because nothing monitors it.
    #[error("cannot inject a freeze into the root supervisor: nothing would detect it")]
    CannotFreezeRoot,
    /// Child processes can only be killed, not frozen.
    #[error(
        "fault injection can only kill an engine or agent process; to freeze an engine, send SIGSTOP to its process"
    )]
    CannotFreezeProcess,
}

requests! {
    /// Requests to a supervisor.
    SupervisorMsg {
        /// Returns the supervision tree: the children in start order, with their descendants.
        tree => Tree {} -> Vec<ActorInfo>;
        /// Injects a fault into the actor `name`, and replies once the fault is sent. If a supervisor fails, its descendants
        /// stop too.
        inject_fault => InjectFault { name: String, fault: InjectableFault } -> Result<(), InjectFaultError>, once;
    }
}
