//! Streamed chat completions from `/v1/chat/completions`, for `bizra run` and `bizra top`.

use bizra_terminal::error::CliError;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{LOAD_TIMEOUT, NodeClient, NodeSseStream, SseItem};

/// Maximum tokens in a chat answer, since a small model may repeat itself endlessly.
const CHAT_TOKENS_MAX: u32 = 4096;

/// Error code for a conversation that exceeds the context window.
pub(crate) const CONTEXT_LENGTH_EXCEEDED: &str = "context_length_exceeded";

/// Message of a conversation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct ChatRequestMessage {
    /// `system`, `user` or `assistant`.
    pub role: &'static str,
    pub content: String,
}

impl ChatRequestMessage {
    pub(crate) fn new(role: &'static str, content: &str) -> Self {
        Self { role, content: content.to_owned() }
    }
}

/// Removes the oldest user message and its answer. Returns `false` if only the last user message is left.
pub(crate) fn drop_oldest_message_pair(messages: &mut Vec<ChatRequestMessage>) -> bool {
    let first = messages.iter().position(|message| message.role != "system");
    let Some(first) = first.filter(|first| first + 2 < messages.len()) else { return false };
    messages.drain(first..first + 2);
    true
}

/// Stream of the chunks of one answer.
#[derive(Debug)]
pub(crate) struct ChatCompletionStream(NodeSseStream);

/// Next part of a streamed answer.
#[derive(Debug, Default)]
pub(crate) struct ChatChunk {
    /// Reason why the request is waiting, such as its position in the queue.
    pub wait: Option<String>,
    pub text: String,
    pub reasoning: String,
    /// Whether the answer ends here because of the token limit.
    pub is_truncated: bool,
    /// Routing details and the signed envelope. Only the last chunk has them.
    pub proof: Option<Map<String, Value>>,
}

/// Event of the stream, or body of an error response, in OpenAI's format.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OpenAiEvent {
    choices: Vec<OpenAiChoice>,
    bizra: Option<Map<String, Value>>,
    error: Option<OpenAiError>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct OpenAiChoice {
    delta: ReceivedChatDelta,
    finish_reason: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
struct ReceivedChatDelta {
    content: Option<String>,
    reasoning_content: Option<String>,
}

#[derive(Debug, Deserialize)]
struct OpenAiError {
    message: String,
    code: Option<String>,
}

impl OpenAiError {
    fn into_node_api_error_json(self) -> Value {
        json!({ "error": self.message, "code": self.code })
    }
}

impl NodeClient {
    /// Returns the request body that [`chat`](Self::chat) sends.
    pub(crate) fn chat_request(model: &str, messages: &[ChatRequestMessage]) -> Value {
        json!({ "model": model, "messages": messages, "stream": true, "max_tokens": CHAT_TOKENS_MAX })
    }

    /// Streams a completion of `messages`. Dropping the stream cancels the request on the node.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(crate) async fn chat(
        &self,
        model: &str,
        messages: &[ChatRequestMessage],
    ) -> Result<ChatCompletionStream, CliError> {
        let (url, body) =
            (self.root_url("v1/chat/completions"), Self::chat_request(model, messages));
        match self.open_event_stream(url, &body, LOAD_TIMEOUT).await {
            Err(CliError::ErrorResponse { status, body }) => {
                let error = OpenAiEvent::deserialize(&body).ok().and_then(|it| it.error);
                Err(CliError::ErrorResponse {
                    status,
                    body: error.map_or(body, OpenAiError::into_node_api_error_json),
                })
            }
            events => events.map(ChatCompletionStream),
        }
    }
}

impl ChatCompletionStream {
    /// Returns the next chunk. The last chunk is the one whose `proof` field holds the answer's signed envelope.
    ///
    /// # Errors
    /// Fails if the stream times out, reports an error, or ends without a proof.
    pub(crate) async fn next(&mut self) -> Result<ChatChunk, CliError> {
        let event = match self.0.next_event_or_comment().await? {
            Some(SseItem::Comment(wait)) => {
                return Ok(ChatChunk { wait: Some(wait), ..ChatChunk::default() });
            }
            // The final `[DONE]` is not JSON.
            Some(SseItem::Event(event)) => serde_json::from_str(&event.data).ok(),
            None => None,
        };
        let Some(OpenAiEvent { choices, bizra, error }) = event else {
            return Err(NodeSseStream::ended_early_error());
        };
        if let Some(error) = error {
            return Err(CliError::StreamInterrupted { body: error.into_node_api_error_json() });
        }
        let OpenAiChoice { delta, finish_reason } = choices.into_iter().next().unwrap_or_default();
        Ok(ChatChunk {
            wait: None,
            text: delta.content.unwrap_or_default(),
            reasoning: delta.reasoning_content.unwrap_or_default(),
            is_truncated: finish_reason.as_deref() == Some("length"),
            proof: bizra,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_pair_is_dropped_but_system_and_last_user_message_are_kept() {
        let message = ChatRequestMessage::new;
        let (system, last) = (message("system", "s"), message("user", "last"));
        let mut messages = vec![system.clone(), message("user", "a"), message("assistant", "b")];
        messages.push(last.clone());
        assert!(drop_oldest_message_pair(&mut messages));
        assert_eq!(messages, [system, last]);
        assert!(!drop_oldest_message_pair(&mut messages));
    }
}
