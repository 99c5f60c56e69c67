//! Frames of the WebSocket API. Each is an object with a `type`, and with the client's `id` if it belongs to a command.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::inference::{GeneratedAnswer, InferenceGenerateRequest, TextDeltaEvent};

/// A message with its correlation id.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Frame<M> {
    /// A [`ClientMessage`] or a [`ServerMessage`].
    #[serde(flatten)]
    pub message: M,
    /// String or integer that the client chooses and the node echoes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<Value>,
}

/// Command from a client.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ClientMessage {
    /// Requests a [`ServerMessage::Pong`].
    Ping,
    /// Requests a [`ServerMessage::Status`].
    Status,
    /// Subscribes to the events of a topic.
    Subscribe {
        /// Topic name, as listed in the welcome frame.
        topic: String,
    },
    /// Unsubscribes from the events of a topic.
    Unsubscribe {
        /// Topic name.
        topic: String,
    },
    /// Calls an HTTP endpoint.
    Call {
        /// Verb and path, such as `POST /inference/tier`, or a dotted name, such as `inference.tier`.
        method: String,
        /// Request body and path parameters.
        params: Option<Value>,
    },
    /// Starts a streamed generation.
    Generate(Box<InferenceGenerateRequest>),
    /// Cancels the running call or generation that has the same `id` as this message.
    Cancel,
}

/// Response or event from the node.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ServerMessage {
    /// First frame of every connection.
    Welcome {
        /// The node's version.
        version: String,
        /// Node id in hex; null if the lookup timed out.
        node_id: Option<String>,
        /// Topics on which the node publishes events.
        topics: Vec<String>,
    },
    /// Response to a ping.
    Pong {
        /// The node's time, in Unix milliseconds.
        timestamp: u64,
    },
    /// Response to a status request.
    Status {
        /// Whole seconds since the node started.
        uptime_secs: u64,
        /// Seconds since the node started.
        uptime_seconds: f64,
        /// Requests served since the node started.
        requests: u64,
    },
    /// Confirmation of a subscription.
    Subscribed {
        /// Topic name.
        topic: String,
    },
    /// Confirmation that a subscription ended.
    Unsubscribed {
        /// Topic name.
        topic: String,
    },
    /// Event on a subscribed topic.
    Event(EventFrame),
    /// Notice that events were dropped because the client read too slowly.
    Lagged {
        /// Topic name.
        topic: String,
        /// Number of dropped events.
        missed: u64,
    },
    /// Response to a successful call.
    Result {
        /// Response body of the endpoint.
        data: Value,
    },
    /// Chunk of generated text in a streamed answer.
    Token(TextDeltaEvent),
    /// Last frame of a successful generation.
    Done(Box<GeneratedAnswer>),
    /// Confirmation that a call or generation was cancelled.
    Cancelled,
    /// Failure of a command.
    Error {
        /// Stable, machine-readable error code.
        code: String,
        /// Human-readable error message.
        message: String,
        /// JSON path of the offending field, or other details.
        details: Option<String>,
        /// HTTP status; absent for an error within a stream.
        #[serde(skip_serializing_if = "Option::is_none")]
        status: Option<u16>,
        /// Id of the HTTP request that the node made for this WebSocket command; absent if it made none.
        #[serde(skip_serializing_if = "Option::is_none")]
        request_id: Option<String>,
        /// Seconds to wait before a retry.
        #[serde(skip_serializing_if = "Option::is_none")]
        retry_after: Option<u64>,
    },
    /// Frame of a type that was added in a later version.
    #[serde(other)]
    Unknown,
}

/// Event on a subscribed topic.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct EventFrame {
    /// Topic name.
    pub topic: String,
    /// Sequence number of the event within its topic. Starts at 1 when the node starts, and has no gaps.
    pub seq: u64,
    /// Time of the event, in Unix milliseconds.
    pub at: u64,
    /// Payload, which deserializes into the topic's type in [`crate::events`].
    pub data: Value,
}
