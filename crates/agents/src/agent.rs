//! Agent state between turns: everything that is persisted, and transferred on migration.

use std::collections::{BTreeMap, VecDeque};

use bizra_proof::envelope::{VerifyOptions, verify};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::permit::{AgentPermit, AgentUsage};

/// Maximum size in bytes of an agent's launch input, message, reply or result.
pub const TEXT_BYTES_MAX: usize = 64 << 10;

/// Maximum number of lines in an agent's log; the oldest are dropped.
const LOG_LINES_MAX: usize = 64;
/// Maximum length of a log line, in bytes.
const LINE_BYTES_MAX: usize = 512;

/// Event delivered to a sandboxed agent, which is invoked once per event. Mirrors `event` in `wit/agent.wit`. The
/// serialized form is stored on disk and sent to other nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentEvent {
    /// The first event that an agent receives, with the input text given at launch.
    Start(String),
    /// A message from a person or another agent.
    Message(InboxMessage),
    /// A language model calls one of the tools that the agent offers.
    Call(AgentToolCall),
    /// The agent has migrated to the node that it requested with [`AgentNextAction::Go`].
    Arrived(String),
    /// A failed migration to another node, with the reason.
    TripFailed(String),
    /// Expiry of the timer set by [`AgentNextAction::Sleep`].
    Timer,
}

/// A message to an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InboxMessage {
    /// Id of the sending agent; empty for a person.
    pub sender: String,
    /// Message text, at most [`TEXT_BYTES_MAX`] bytes.
    pub text: String,
}

/// A call of one of the agent's tools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentToolCall {
    /// Tool name.
    pub name: String,
    /// Tool arguments, as the text of a JSON object.
    pub arguments: String,
}

/// Action that an agent returns after handling an event. Mirrors `next` in `wit/agent.wit`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AgentNextAction {
    /// Waits for the next event.
    Wait,
    /// Sends this reply to the sender of the current event, then waits for the next event.
    Reply(String),
    /// Sets the agent's timer to this many seconds, then waits for the next event.
    Sleep(u32),
    /// Migrates to another node, given by name or node id; `home` means the node that launched the agent.
    Go(String),
    /// Ends the agent with this result.
    Done(String),
}

/// Error of an agent operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    /// The agent's code, its permit, or a text sent to it is invalid.
    #[error("{0}")]
    Invalid(String),
    /// No agent or tool has this name.
    #[error("agent or tool not found on this node; see: bizra agent ps")]
    Unknown,
    /// The operation conflicts with the current state, or a limit is reached.
    #[error("{0}")]
    Conflict(String),
    /// The disk is full.
    #[error("{0}")]
    DiskFull(String),
    /// The sandbox process died while it compiled or ran the code.
    #[error("the sandbox crashed while compiling or running the agent's code ({0})")]
    Crashed(String),
    /// The `bizra-sandbox` binary is missing, outdated or broken. The message includes the install command.
    #[error("{0}")]
    NoSandbox(String),
    /// A subsystem or another node failed; a retry may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// Persistent state of a sandboxed WebAssembly agent, without its code.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Agent {
    /// Signed permit with the agent's id and capabilities.
    pub permit: AgentPermit,
    /// Resources that the agent has used so far: compute (fuel), model tokens, I/O bytes and migrations between nodes.
    pub usage: AgentUsage,
    /// Sequence number of the agent's latest attempt to migrate to another node.
    #[serde(rename = "hop")]
    pub migration_seq: u32,
    /// Key-value storage that the agent keeps between invocations.
    pub storage: BTreeMap<String, String>,
    /// Next scheduled event for the agent (its start, a timer or a migration's outcome), with its due time in Unix
    /// milliseconds.
    pub pending: Option<(u64, AgentEvent)>,
    /// Queued messages and tool calls, each with a correlation id if its sender awaits a reply.
    pub inbox: VecDeque<(Option<u64>, AgentEvent)>,
    /// Log written by the agent and the nodes that hosted it.
    pub log: AgentLog,
    /// References (id and content hash) to the signed envelopes of the latest model answers that the agent received.
    pub proofs: Vec<(String, String)>,
    /// Final outcome; `None` until the agent ends.
    #[serde(rename = "ending")]
    pub exit_result: Option<AgentExitResult>,
}

impl Agent {
    /// Creates an agent whose first event is [`AgentEvent::Start`] with `input`.
    pub fn new(permit: AgentPermit, input: String) -> Self {
        Self {
            permit,
            usage: AgentUsage::default(),
            migration_seq: 0,
            storage: BTreeMap::new(),
            pending: Some((0, AgentEvent::Start(input))),
            inbox: VecDeque::new(),
            log: AgentLog::default(),
            proofs: Vec::new(),
            exit_result: None,
        }
    }
}

/// Size of an agent's key-value storage in bytes, as counted against the `storage_bytes` quota.
pub fn storage_bytes(storage: &BTreeMap<String, String>) -> u64 {
    storage.iter().map(|(key, value)| storage_entry_bytes(key, value)).sum()
}

/// Size in bytes of one entry in an agent's key-value storage: key and value plus 32, so that empty entries use quota
/// too.
pub fn storage_entry_bytes(key: &str, value: &str) -> u64 {
    (key.len() + value.len() + 32) as u64
}

/// Final outcome of an agent: its result, or the reason for its termination.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct AgentExitResult {
    /// True if the agent finished and returned a result; false if it was terminated.
    pub is_done: bool,
    /// The agent's result, or the reason why the agent was terminated.
    pub text: String,
    /// The agent's outcome as an envelope, signed by the node where the agent ended; null until it is signed.
    #[schema(value_type = Option<Object>)]
    pub envelope: Option<Value>,
}

impl AgentExitResult {
    /// Builds the JSON payload that is signed as the agent's final outcome.
    pub fn envelope_payload(&self, permit: &AgentPermit) -> Value {
        json!({ "type": "agent-ending", "permit": permit, "is_done": self.is_done, "text": self.text })
    }

    /// Whether the envelope is valid, signed with `public_key` and carries exactly this outcome.
    ///
    /// The envelope's age is not checked, because delivery to the node that launched the agent can take long.
    pub fn has_valid_envelope(&self, permit: &AgentPermit, public_key: &str) -> bool {
        let ignore_age = VerifyOptions { future_ms_max: i64::MAX / 2, ..VerifyOptions::default() };
        self.envelope.as_ref().is_some_and(|envelope| {
            envelope["public_key"] == public_key
                && envelope["payload"] == self.envelope_payload(permit)
                && verify(envelope.to_string().as_bytes(), 0, &ignore_age).is_valid()
        })
    }
}

/// Bounded log of an agent, oldest line first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentLog(pub VecDeque<String>);

impl AgentLog {
    pub(crate) fn is_within_limits(&self) -> bool {
        self.0.len() <= LOG_LINES_MAX && self.0.iter().all(|line| line.len() <= LINE_BYTES_MAX)
    }

    /// Appends a line, truncated to 512 bytes. Only the last 64 lines are kept.
    pub fn push(&mut self, line: &str) {
        self.0.drain(..(self.0.len() + 1).saturating_sub(LOG_LINES_MAX));
        self.0.push_back(truncate_log_line(line));
    }
}

/// Truncates a text to the length of a log line, 512 bytes.
pub fn truncate_log_line(text: &str) -> String {
    text[..text.floor_char_boundary(LINE_BYTES_MAX)].to_owned()
}

impl AgentEvent {
    /// Size of the event's text, in bytes.
    pub(crate) fn text_bytes(&self) -> usize {
        match self {
            Self::Start(text) | Self::Arrived(text) | Self::TripFailed(text) => text.len(),
            Self::Message(message) => message.text.len(),
            Self::Call(call) => call.arguments.len(),
            Self::Timer => 0,
        }
    }
}
