//! Parser for the server-sent events of a streaming Messages API response.

use bizra_domain::inference::FinishReason;
use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::tools::ToolCall;
use bizra_domain::sse::SseParser;
use reqwest::Response;
use serde_json::{Map, Value};
use tokio::time::timeout;

use crate::upstream::{
    ServerTimeouts, TEXT_BYTES_MAX, classify_server_error, extract_error_message,
    root_cause_message,
};

/// Streaming response from an Anthropic server. Dropping it closes the connection, which cancels generation.
#[derive(Debug)]
pub struct AnthropicStream {
    response: Response,
    parser: SseParser,
    timeouts: ServerTimeouts,
    has_first_token: bool,
    /// Bytes of text, reasoning and tool calls received so far.
    received_bytes: usize,
    /// The `thinking` block that is being received.
    reasoning: Option<Value>,
    /// Tool calls received so far, each with the index of its content block.
    tool_calls: Vec<(Value, ToolCall)>,
    usage: Map<String, Value>,
    /// The `delta` object of the last `message_delta` event, which holds the stop reason.
    stop_delta: Value,
    /// Model name in the `message_start` event.
    model: Option<String>,
}

impl AnthropicStream {
    pub(super) fn new(response: Response, timeouts: ServerTimeouts) -> Self {
        let (parser, tool_calls) = (SseParser::new(TEXT_BYTES_MAX), Vec::new());
        Self {
            response,
            parser,
            timeouts,
            has_first_token: false,
            received_bytes: 0,
            reasoning: None,
            tool_calls,
            usage: Map::new(),
            stop_delta: Value::Null,
            model: None,
        }
    }

    /// Returns the next event of the stream. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// If the connection breaks, the server reports an error, or the next token times out.
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        let token_timeout = if self.has_first_token {
            self.timeouts.between_tokens
        } else {
            self.timeouts.first_token
        };
        match timeout(token_timeout, self.read_next_event()).await {
            Ok(result) => result,
            Err(_) if self.has_first_token => Err(ServerError::Stalled(token_timeout)),
            Err(_) => Err(ServerError::ResponseTimeout(token_timeout)),
        }
    }

    async fn read_next_event(&mut self) -> Result<GenerationEvent, ServerError> {
        let parse_error =
            |error: &dyn std::fmt::Display| ServerError::InvalidResponse(error.to_string());
        loop {
            while let Some(event) = self.parser.next_event().map_err(|error| parse_error(&error))? {
                if let Some(generation_event) = self.handle_event(
                    serde_json::from_str(&event.data).map_err(|error| parse_error(&error))?,
                )? {
                    return Ok(generation_event);
                }
            }
            let chunk = self
                .response
                .chunk()
                .await
                .map_err(|error| ServerError::Disconnected(root_cause_message(&error)))?;
            let chunk = chunk.ok_or_else(|| {
                ServerError::Disconnected("stream ended without its final event".to_owned())
            })?;
            self.parser.push(&chunk).map_err(|error| parse_error(&error))?;
        }
    }

    fn handle_event(&mut self, event: Value) -> Result<Option<GenerationEvent>, ServerError> {
        let string_or_empty = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (block, delta, index) = (&event["content_block"], &event["delta"], &event["index"]);
        let usage = event["message"].get("usage").unwrap_or(&event["usage"]);
        for key in [
            "input_tokens",
            "cache_read_input_tokens",
            "cache_creation_input_tokens",
            "output_tokens",
        ] {
            self.usage.extend(
                usage.get(key).filter(|it| it.is_u64()).map(|it| (key.to_owned(), it.clone())),
            );
        }
        self.model = event["message"]["model"].as_str().map(str::to_owned).or(self.model.take());
        let kind = block["type"].as_str().or(delta["type"].as_str()).or(event["type"].as_str());
        let text = ["text", "thinking", "signature", "partial_json"]
            .iter()
            .find_map(|key| delta.get(key))
            .map(string_or_empty)
            .unwrap_or_default();
        self.received_bytes +=
            text.len() + if block.is_null() { 0 } else { block.to_string().len() };
        if self.received_bytes > TEXT_BYTES_MAX {
            return Err(ServerError::InvalidResponse(format!(
                "answer exceeds {TEXT_BYTES_MAX} bytes"
            )));
        }
        self.has_first_token |= !text.is_empty();
        let mut append_reasoning = |key: &str| {
            if let Some(Value::String(accumulated)) = self.reasoning.as_mut().map(|it| &mut it[key])
            {
                accumulated.push_str(&text);
            }
        };
        Ok(match kind.unwrap_or_default() {
            "thinking_delta" => {
                append_reasoning("thinking");
                (!text.is_empty()).then_some(GenerationEvent::Reasoning(text))
            }
            "signature_delta" => {
                append_reasoning("signature");
                None
            }
            "text_delta" => (!text.is_empty()).then_some(GenerationEvent::Text(text)),
            "thinking" => {
                self.reasoning = Some(
                    serde_json::json!({ "type": "thinking", "thinking": "", "signature": string_or_empty(&block["signature"]) }),
                );
                None
            }
            "redacted_thinking" => Some(GenerationEvent::ReasoningBlock(block.clone())),
            "content_block_stop" => self
                .reasoning
                .take()
                .filter(|it| it["signature"] != "")
                .map(GenerationEvent::ReasoningBlock),
            "tool_use" => {
                let (id, name) = (string_or_empty(&block["id"]), string_or_empty(&block["name"]));
                self.tool_calls
                    .push((index.clone(), ToolCall { id, name, arguments: String::new() }));
                Some(GenerationEvent::ToolCallToken)
            }
            "input_json_delta" => {
                self.tool_calls
                    .iter_mut()
                    .filter(|it| it.0 == *index)
                    .for_each(|it| it.1.arguments.push_str(&text));
                Some(GenerationEvent::ToolCallToken)
            }
            "message_delta" => {
                self.stop_delta = delta.clone();
                None
            }
            "message_stop" => Some(GenerationEvent::End(self.build_end_event()?)),
            _ if event["error"]["type"] == "overloaded_error" => {
                return Err(ServerError::TemporarilyUnavailable { status: 503, retry_after: None });
            }
            _ => {
                return extract_error_message(&event)
                    .map_or(Ok(None), |reason| Err(classify_server_error(&reason)));
            }
        })
    }

    fn build_end_event(&mut self) -> Result<GenerationEndEvent, ServerError> {
        let finish_reason = match self.stop_delta["stop_reason"].as_str() {
            Some("max_tokens" | "model_context_window_exceeded") => FinishReason::Length,
            Some("refusal") => {
                return Err(ServerError::Failed(
                    "the provider's safety classifier stopped the answer".to_owned(),
                ));
            }
            _ => FinishReason::Stop,
        };
        let count = |key: &str| usize::try_from(self.usage.get(key)?.as_u64()?).ok();
        let cached_tokens = count("cache_read_input_tokens");
        let cache_tokens = cached_tokens
            .unwrap_or(0)
            .saturating_add(count("cache_creation_input_tokens").unwrap_or(0));
        let end = GenerationEndEvent {
            prompt_tokens: count("input_tokens").map(|it| it.saturating_add(cache_tokens)),
            cached_tokens,
            completion_tokens: count("output_tokens"),
            model: self.model.clone(),
            stop_sequence: self.stop_delta["stop_sequence"].as_str().map(str::to_owned),
            ..GenerationEndEvent::new(finish_reason)
        };
        Ok(end.with_tool_calls(self.tool_calls.drain(..).map(|(_, call)| call).collect()))
    }
}
