//! An agent between two turns: all that is stored of it, and all that travels.

use std::collections::{BTreeMap, VecDeque};

use bizra_proof::envelope::{Options, verify};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::permit::{Permit, Usage};

/// Bytes of an input, a message, a reply or a result.
pub const TEXT_BYTES_MAX: usize = 64 << 10;

/// Lines of a log, of which the oldest go, and bytes of a line.
const LOG_LINES_MAX: usize = 64;
const LINE_BYTES_MAX: usize = 512;

/// Input of a turn. Mirrors `event` in `wit/agent.wit`; the serde form is stored and sent to members.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    /// The first event, with the launch input.
    Start(String),
    /// A message from a person or another agent.
    Message(Letter),
    /// A tool call from a model.
    Call(ToolCall),
    /// Arrival at the destination named in [`Next::Go`].
    Arrived(String),
    /// A failed trip, with the reason.
    TripFailed(String),
    /// Expiry of the timer set by [`Next::Sleep`].
    Timer,
}

/// A message to an agent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Letter {
    /// Id of the sending agent; empty for a person.
    pub sender: String,
    /// At most [`TEXT_BYTES_MAX`] bytes.
    pub text: String,
}

/// A call of one of the agent's tools.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ToolCall {
    /// Tool name.
    pub name: String,
    /// A JSON object.
    pub arguments: String,
}

/// Return value of a turn. Mirrors `next` in `wit/agent.wit`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Next {
    /// Waits for the next event.
    Wait,
    /// Answers the sender of the event, then waits.
    Reply(String),
    /// Sets the timer, in seconds, then waits.
    Sleep(u32),
    /// Travels to a member, by name or node id, or to `home`.
    Go(String),
    /// Ends the agent with this result.
    Done(String),
}

/// Why something was not done for an agent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    /// The code, the permit or a text cannot be used.
    #[error("{0}")]
    Invalid(String),
    /// Nothing has this name.
    #[error("there is no such agent or tool here; see: bizra agent ps")]
    Unknown,
    /// It does not go with how things stand, or a limit is reached.
    #[error("{0}")]
    Conflict(String),
    /// The disk has no room.
    #[error("{0}")]
    DiskFull(String),
    /// The sandbox process died while it compiled or ran the code.
    #[error("the sandbox crashed on this code ({0})")]
    Crashed(String),
    /// The program `bizra-sandbox` is missing, outdated or broken. The text has the install command.
    #[error("{0}")]
    NoSandbox(String),
    /// A part of the node, or another node, did not do its part; it may later.
    #[error("{0}")]
    Unavailable(String),
}

/// An agent without its code.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Agent {
    /// Who it is and what it may do.
    pub permit: Permit,
    /// What it has used of that.
    pub usage: Usage,
    /// Counts the attempts to hand it over. No two have the same number.
    pub hop: u32,
    /// Its checkpoint.
    pub storage: BTreeMap<String, String>,
    /// Its own next event, and when that is due in milliseconds since the Unix epoch.
    pub pending: Option<(u64, Event)>,
    /// Messages and calls, each with the number under which its sender waits, if one does.
    pub inbox: VecDeque<(Option<u64>, Event)>,
    /// What it and its places have noted.
    pub log: AgentLog,
    /// Id and content hash of the envelopes of the last answers that models gave it.
    pub proofs: Vec<(String, String)>,
    /// How it ended, if it has.
    pub ending: Option<Ending>,
}

impl Agent {
    /// An agent that is about to start with `input`.
    pub fn new(permit: Permit, input: String) -> Self {
        Self {
            permit,
            usage: Usage::default(),
            hop: 0,
            storage: BTreeMap::new(),
            pending: Some((0, Event::Start(input))),
            inbox: VecDeque::new(),
            log: AgentLog::default(),
            proofs: Vec::new(),
            ending: None,
        }
    }
}

/// Bytes of a checkpoint that count against `storage_bytes`.
pub fn storage_bytes(storage: &BTreeMap<String, String>) -> u64 {
    storage.iter().map(|(key, value)| entry_bytes(key, value)).sum()
}

/// An entry costs more than its texts, so that empty ones are not free.
pub fn entry_bytes(key: &str, value: &str) -> u64 {
    (key.len() + value.len() + 32) as u64
}

/// The result of an agent, or its obituary.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = AgentEnding)]
pub struct Ending {
    /// Whether the agent ended by itself, with a result.
    pub is_done: bool,
    /// The result, or else why it was ended.
    pub text: String,
    /// The same, sealed by the node where it ended; null for a moment.
    #[schema(value_type = Option<Object>)]
    pub envelope: Option<Value>,
}

impl Ending {
    /// What its envelope says.
    pub fn payload(&self, permit: &Permit) -> Value {
        json!({ "type": "agent-ending", "permit": permit, "is_done": self.is_done, "text": self.text })
    }

    /// Whether its envelope is signed with `public_key` and says just that. It may be of any age: the way home can be long.
    pub fn is_sealed(&self, permit: &Permit, public_key: &str) -> bool {
        let any_time = Options { future_ms_max: i64::MAX / 2, ..Options::default() };
        self.envelope.as_ref().is_some_and(|envelope| {
            envelope["public_key"] == public_key
                && envelope["payload"] == self.payload(permit)
                && verify(envelope.to_string().as_bytes(), 0, &any_time).is_valid()
        })
    }
}

/// The last lines about an agent, the oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentLog(pub VecDeque<String>);

impl AgentLog {
    pub(crate) fn is_within_limits(&self) -> bool {
        self.0.len() <= LOG_LINES_MAX && self.0.iter().all(|line| line.len() <= LINE_BYTES_MAX)
    }

    /// Adds a line, shortened if need be.
    pub fn push(&mut self, line: &str) {
        self.0.drain(..(self.0.len() + 1).saturating_sub(LOG_LINES_MAX));
        self.0.push_back(clip(line));
    }
}

/// Truncates a text to the length of a log line, 512 bytes.
pub fn clip(text: &str) -> String {
    text[..text.floor_char_boundary(LINE_BYTES_MAX)].to_owned()
}

impl Event {
    /// Bytes of its text.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Start(text) | Self::Arrived(text) | Self::TripFailed(text) => text.len(),
            Self::Message(letter) => letter.text.len(),
            Self::Call(call) => call.arguments.len(),
            Self::Timer => 0,
        }
    }
}
