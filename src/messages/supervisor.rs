//! What a supervisor can be asked.

use std::collections::BTreeMap;
use std::time::Duration;

/// A part of what may be said, known also to those that may not name this module.
pub use bizra_domain::fault::Fault;

use crate::messages::addr::ActorName;
use crate::messages::requests::requests;

/// Where a supervised actor stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ActorState {
    /// Not started yet.
    Waiting,
    /// Between the decision to start it and its first message.
    Starting,
    /// Serving.
    Running,
    /// Running, with work that is past its deadline. Restarted within seconds, unless that is a durable write.
    Overdue,
    /// Told to stop, still finishing.
    Stopping,
    /// Down, and started again after a pause.
    Restarting,
    /// Its restart budget is spent; tried again slowly.
    Failed,
    /// Ended as it should.
    Stopped,
}

impl ActorState {
    /// Its name on the wire and in logs.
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

/// Failures that are remembered of each actor.
pub const FAILURES_MAX: usize = 10;

/// A failure of an actor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ActorFailure {
    /// How it ended: `panic`, `error`, `stop`, `kill`, `frozen` or `start`; a process by `exit`.
    pub class: &'static str,
    /// What it said.
    pub text: String,
    /// When, as milliseconds since the Unix epoch.
    pub at_ms: u64,
}

/// What an incarnation did with the messages of one kind.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HandledMessages {
    /// The kind.
    pub kind: &'static str,
    /// How many it has handled.
    pub count: u64,
    /// Time that they took in all, without work that it handed on.
    pub time: Duration,
}

/// One node of the supervision tree.
#[derive(Clone, Debug, PartialEq)]
pub struct ActorInfo {
    /// Unique within the node.
    pub name: ActorName,
    /// Where it stands.
    pub state: ActorState,
    /// How many times it has been started; 1 for the first incarnation.
    pub incarnation: u64,
    /// Time since the present incarnation started.
    pub uptime: Option<Duration>,
    /// Restarts since the node started.
    pub restarts: u64,
    /// Messages waiting or being handled.
    pub waiting: usize,
    /// The most that may wait.
    pub waiting_max: usize,
    /// The kind of message that is overdue, otherwise the one that it handles at this moment.
    pub handling: Option<&'static str>,
    /// What the present incarnation has handled, by kind.
    pub handled: Vec<HandledMessages>,
    /// Whether the node ends when this actor cannot be kept alive.
    pub is_critical: bool,
    /// Why it failed, the last time first; at most [`FAILURES_MAX`].
    pub failures: Vec<ActorFailure>,
    /// Actors below this one, if it is a supervisor.
    pub children: Vec<ActorInfo>,
    /// The actors that wait for its answer, and with how many calls each.
    pub callers: BTreeMap<ActorName, usize>,
    /// The engines or agents that it keeps, each named `ACTOR:NAME`. Their state is no part of the node's health.
    pub processes: Vec<ActorInfo>,
    /// The system's number, if this is such a process and runs.
    pub pid: Option<u32>,
}

/// Why a fault was not injected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InjectFaultError {
    /// There is no actor of that name.
    #[error("no actor is called {0}; `bizra actors` lists them")]
    Unknown(String),
    /// The actor, or the supervisor above it, is not there to fail.
    #[error("actor {name} does not answer; it is {}", state.as_str())]
    NotRunning {
        /// Its name.
        name: ActorName,
        /// Where it stands.
        state: ActorState,
    },
    /// Nobody watches the root.
    #[error("the root supervisor cannot be frozen: nobody above it would notice")]
    Unnoticed,
    /// A process fails only by its end.
    #[error(
        "engines and agents can only be killed; to freeze an engine, send SIGSTOP to its process"
    )]
    OnlyKilled,
}

requests! {
    /// Requests to a supervisor.
    SupervisorMsg {
        /// Its children in start order, with all below them.
        tree => Tree {} -> Vec<ActorInfo>;
        /// Makes the actor `name` fail; answers when the fault is on its way. A supervisor fails with
        /// all below it.
        inject_fault => InjectFault { name: String, fault: Fault } -> Result<(), InjectFaultError>, once;
    }
}
