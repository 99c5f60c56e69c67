//! A provider's answer as it came: read for the gates and the ledger, and written to the client.

mod parts;
mod reader;
#[cfg(test)]
mod tests;
mod writer;

use serde_json::Value;

pub use self::parts::{Part, visit_parts};
pub use self::reader::{AnswerReader, ReadError, arguments_text};
pub use self::writer::EventWriter;
use crate::tool_calls::ClientToolCall;
use crate::usage::UsageDetails;

/// A server-sent event of a provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Event name; may be empty.
    pub name: String,
    /// The event's JSON.
    pub data: Value,
    /// Relation of the event to the answer's text.
    pub kind: EventKind,
    /// The event's strings that are neither text, reasoning nor tool calls, on one line each.
    pub other_text: String,
}

/// Relation of an [`Event`] to the answer's text. The node holds back the last word of that text while it may be the
/// start of a secret or a placeholder, so the text travels apart from the events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// Announces the answer, and has no content.
    Opening,
    /// A text delta without its text, which follows as [`Output::Text`].
    TextDelta,
    /// Must come after all earlier text, such as the end of a block.
    Boundary,
    /// May overtake text that is held back.
    Other,
}

/// Content that an [`AnswerReader`] found in an event or a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// An event that can be sent at once.
    Event(Box<Event>),
    /// The next chunk of text; never empty.
    Text(String),
    /// The next chunk of reasoning; never empty. The events hold it too.
    Reasoning(String),
}

/// The part of a provider's answer that is sent only after the gates have passed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Withheld {
    /// The whole response to a request that is not streamed.
    Response(Value),
    /// The events from the first tool call on, or else the final events. Each tool call is complete in one event.
    Events(Vec<Event>),
}

impl Withheld {
    /// Returns the object that gets the proof: the response, or what the last event of a stream has of it.
    pub fn proof_holder(&self) -> Option<&Value> {
        match self {
            Self::Response(response) => Some(response),
            Self::Events(events) => {
                let data = &events.iter().rfind(|it| writer::is_end(it))?.data;
                Some(data.get("response").unwrap_or(data))
            }
        }
    }

    /// Calls `visit` on every part of the withheld answer.
    pub fn visit_parts(&mut self, visit: &mut dyn FnMut(Part<'_>)) {
        match self {
            Self::Response(response) => visit_parts(response, visit),
            Self::Events(events) => {
                events.iter_mut().for_each(|it| visit_parts(&mut it.data, visit))
            }
        }
    }
}

/// Reason why a provider stopped generating.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum StopReason {
    /// The model ended its turn, paused it, or waits for tool results.
    #[default]
    End,
    /// The token limit or the context window was reached.
    Length,
    /// The provider's safety filter stopped the answer.
    ContentFilter,
}

/// Facts about a complete answer, besides its text and reasoning.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnswerSummary {
    /// Name of the model, according to the provider.
    pub model: Option<String>,
    /// Reason why generation ended.
    pub stop_reason: StopReason,
    /// The stop sequence that ended the text, if reported.
    pub stop_sequence: Option<String>,
    /// Input tokens, including those read from or written to the prompt cache.
    pub input_tokens: Option<u64>,
    /// Input tokens read from the prompt cache.
    pub cached_tokens: Option<u64>,
    /// Output tokens, including reasoning.
    pub output_tokens: Option<u64>,
    /// The parts of the usage that have a price of their own.
    pub usage_details: UsageDetails,
    /// Calls of tools that the client runs, in order.
    pub tool_calls: Vec<ClientToolCall>,
    /// The signed or encrypted reasoning, in the provider's form. Empty if the answer is kept for the client.
    pub reasoning_items: Vec<Value>,
    /// End of the text, which is in the withheld events and was not returned as [`Output::Text`].
    pub withheld_text: String,
    /// All strings that are neither text, reasoning nor tool calls, such as the results of hosted tools.
    pub other_text: String,
    /// The rest of the answer for the client; `None` if the reader was not asked to keep it.
    pub withheld: Option<Withheld>,
}
