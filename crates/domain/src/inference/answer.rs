//! Stream events and errors that all backends share: model servers, llama.cpp and the built-in engine.

use std::time::Duration;

use bizra_protocol::answer::Event;
use bizra_protocol::usage::UsageDetails;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::inference::logprobs::TokenLogprobs;
use crate::inference::task::EncoderOutputVector;
use crate::inference::tools::ToolCall;
use crate::inference::{FinishReason, ForwardedAnswer};

/// Failure of a model server or an engine. Callers put the server's name before the message, as in "ollama cannot be
/// reached".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum ServerError {
    /// The connection to the server failed, or closed before the answer began.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// Temporary refusal: status 429, 502, 503 or 504.
    #[error("is temporarily unavailable (HTTP {status})")]
    TemporarilyUnavailable {
        /// HTTP status code.
        status: u16,
        /// The `Retry-After` header, if it is in seconds.
        retry_after: Option<Duration>,
    },
    /// The model is not on this server.
    #[error("has no model {0}")]
    UnknownModel(String),
    /// Timeout while waiting for a response or for the first token of an answer.
    #[error("sent no response for {} s", .0.as_secs())]
    ResponseTimeout(Duration),
    /// The server timed out between two tokens.
    #[error("stalled for {} s in the middle of the answer", .0.as_secs())]
    Stalled(Duration),
    /// The prompt exceeds the model's context window.
    #[error("has a context window of {context} tokens, but the prompt has {tokens}")]
    TooLong {
        /// Prompt tokens, plus the requested completion tokens if the server counts those too.
        tokens: usize,
        /// Context length, in tokens.
        context: usize,
    },
    /// Generation was preempted because the KV cache is full. The request can be resumed later.
    #[error("ran out of KV cache")]
    Preempted,
    /// The node's scheduler stopped the request for another. It is resumed when it has its turn again.
    #[error("paused the request")]
    Paused,
    /// This server cannot resume an interrupted answer; holds the reason.
    #[error("{0}")]
    CannotContinue(String),
    /// The server lacks the API of a request that cannot be translated.
    #[error("lacks the API of the request")]
    Untranslatable,
    /// The server rejected the request as invalid.
    #[error("rejected the request: {reason}")]
    Rejected {
        /// HTTP status code (4xx).
        status: u16,
        /// Error message that the model server returned.
        reason: String,
    },
    /// A server error, with its message.
    #[error("returned an error: {0}")]
    Failed(String),
    /// The connection ended in the middle of the answer.
    #[error("disconnected in the middle of the answer: {0}")]
    Disconnected(String),
    /// A malformed response.
    #[error("sent an invalid response: {0}")]
    InvalidResponse(String),
}

/// An event in the response stream of a model server or an engine.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum GenerationEvent {
    /// Progress of the prefill, before any token is generated.
    Prompt {
        /// Number of prompt tokens.
        tokens: usize,
        /// Number of them that are in the KV cache. In the first event, those that were reused.
        processed: usize,
    },
    /// Number of tokens in the partial answer that the request resumes. The prompt token count includes them.
    Prefix(usize),
    /// A chunk of reasoning; never empty.
    Reasoning(String),
    /// A chunk of text; never empty.
    Text(String),
    /// A token of a tool call was generated. The complete call is delivered in the `End` event.
    ToolCallToken,
    /// A token of text was generated, which may begin a stop string. It is part of the next chunk otherwise.
    WithheldToken,
    /// End of the answer. Boxed, since every token moves a value of this type through several layers.
    End(Box<GenerationEndEvent>),
    /// An event of a provider, for a client with the same API.
    #[serde(skip)]
    Forwarded(Box<Event>),
}

/// Final event of an answer, with the usage that the server reported.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GenerationEndEvent {
    /// Number of prompt tokens, if reported.
    pub prompt_tokens: Option<usize>,
    /// Number of prompt tokens served from the prompt cache, if reported.
    pub cached_tokens: Option<usize>,
    /// Number of generated tokens, if reported.
    pub completion_tokens: Option<usize>,
    /// The parts of those counts that a provider prices separately.
    #[serde(skip)]
    pub usage_details: UsageDetails,
    /// Reason for the end of generation.
    pub finish_reason: FinishReason,
    /// Tool calls; their ids may be empty.
    pub tool_calls: Vec<ToolCall>,
    /// Log probabilities of the text, if requested.
    pub logprobs: Vec<TokenLogprobs>,
    /// The stop sequence that ended the answer, if reported.
    pub stop_sequence: Option<String>,
    /// Embeddings or rerank scores, one per input; empty for text generation.
    pub vectors: Vec<EncoderOutputVector>,
    /// Text of each generated token, if one of the node's own engines generated output constrained by a JSON schema.
    pub token_texts: Vec<String>,
    /// Model name in a server's response.
    pub model: Option<String>,
    /// The rest of an answer to a forwarded request.
    #[serde(skip)]
    pub forwarded: Option<Box<ForwardedAnswer>>,
    /// Names of the parameters that were left out of the request.
    #[serde(skip)]
    pub omitted_parameters: Vec<String>,
    /// The signed or encrypted reasoning of a translated answer, in the provider's form.
    #[serde(skip)]
    pub reasoning_items: Vec<Value>,
}

impl From<GenerationEndEvent> for GenerationEvent {
    fn from(end: GenerationEndEvent) -> Self {
        Self::End(Box::new(end))
    }
}

impl GenerationEndEvent {
    /// Creates a final event with only the finish reason.
    pub fn new(finish_reason: FinishReason) -> Self {
        Self {
            prompt_tokens: None,
            cached_tokens: None,
            completion_tokens: None,
            usage_details: UsageDetails::default(),
            finish_reason,
            tool_calls: Vec::new(),
            logprobs: Vec::new(),
            stop_sequence: None,
            vectors: Vec::new(),
            token_texts: Vec::new(),
            model: None,
            forwarded: None,
            omitted_parameters: Vec::new(),
            reasoning_items: Vec::new(),
        }
    }

    /// Creates the final event of an embedding or rerank request. [`FinishReason::Length`] reports that an input was
    /// truncated.
    pub fn from_vectors(
        vectors: Vec<EncoderOutputVector>,
        prompt_tokens: Option<usize>,
        is_truncated: bool,
    ) -> Self {
        let reason = if is_truncated { FinishReason::Length } else { FinishReason::Stop };
        Self { vectors, prompt_tokens, completion_tokens: Some(0), ..Self::new(reason) }
    }

    /// Sets the tool calls. If the answer was cut short, calls whose arguments are not valid JSON are dropped.
    #[must_use]
    pub fn with_tool_calls(mut self, mut calls: Vec<ToolCall>) -> Self {
        if matches!(self.finish_reason, FinishReason::Length | FinishReason::ContentFilter) {
            calls.retain(|call| serde_json::from_str::<Value>(&call.arguments).is_ok());
        } else if !calls.is_empty() {
            // Some servers report `stop` after tool calls.
            self.finish_reason = FinishReason::ToolCalls;
        }
        for call in calls.iter_mut().filter(|call| call.arguments.trim().is_empty()) {
            "{}".clone_into(&mut call.arguments);
        }
        self.tool_calls = calls;
        self
    }
}
