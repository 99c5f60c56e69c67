//! Requests and answers of the OpenAI and Anthropic APIs, kept as they came. No I/O.
//!
//! When a client and a provider use the same API, the node forwards their JSON, including the fields, blocks and
//! events that it does not know. This crate finds in that JSON what the node has to read or edit. See ADR 0033.
//!
//! ```
//! use bizra_protocol::Api;
//! use bizra_protocol::request::{ClientRequest, RequestEdits};
//! use serde_json::json;
//!
//! let body = json!({ "model": "fast", "messages": [], "provider": { "zdr": true } });
//! let request = ClientRequest::new(Api::Chat, body);
//! let sent = request.to_bytes(&RequestEdits { model: "gpt-5-mini", ..RequestEdits::default() });
//! assert_eq!(sent, br#"{"model":"gpt-5-mini","messages":[],"provider":{"zdr":true}}"#);
//! ```

pub mod answer;
pub mod error;
pub mod opaque;
pub mod request;
pub mod strings;
pub mod tool_calls;
pub mod usage;

/// An API in which requests can be forwarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Api {
    /// OpenAI's Chat Completions API.
    Chat,
    /// OpenAI's Responses API.
    Responses,
    /// Anthropic's Messages API.
    Messages,
}

impl Api {
    /// Path of the endpoint, relative to `/v1/`.
    pub const fn path(self) -> &'static str {
        match self {
            Self::Chat => "chat/completions",
            Self::Responses => "responses",
            Self::Messages => "messages",
        }
    }

    /// Name of the request field that holds the conversation.
    pub const fn conversation_field(self) -> &'static str {
        match self {
            Self::Chat | Self::Messages => "messages",
            Self::Responses => "input",
        }
    }

    /// Names of the request fields that limit the output tokens, the preferred one first.
    pub const fn max_tokens_fields(self) -> &'static [&'static str] {
        match self {
            Self::Chat => &["max_tokens", "max_completion_tokens"],
            Self::Responses => &["max_output_tokens"],
            Self::Messages => &["max_tokens"],
        }
    }
}

/// Returns the `type` of a JSON object, or an empty string.
fn type_of(value: &serde_json::Value) -> &str {
    value["type"].as_str().unwrap_or_default()
}
