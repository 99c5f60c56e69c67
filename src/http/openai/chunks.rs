//! Encoder for OpenAI completion responses, streaming and non-streaming.
//!
//! Chunk order: role; reasoning and text; tool calls; finish reason with all log probabilities (if requested) and the
//! proof in `bizra`; usage (if requested); `[DONE]`. Chunks name the requested model until a backend accepts the
//! request.

use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use serde::Serialize;
use serde_json::{Value, json};

use crate::http::error::ApiError;
use crate::http::error_shape;
use crate::http::generation::{AnswerWithRequestChanges, ResponseEncoder, sse_event};
use crate::http::openai::logprobs::{chat_logprobs, text_completion_logprobs};
use crate::http::openai::parameters::OpenAiParameters;
use crate::http::openai::rewrite_error_path_for_openai;
use crate::http::openai::shape::{
    BizraResponseMetadata, CompletionEndpoint, CompletionResponseFields, OpenAiUsage,
    build_response, now_unix_s,
};
use crate::http::openai::tools::OpenAiToolCall;

/// Sentinel event that ends the stream.
const DONE: &str = "data: [DONE]\n\n";

#[derive(Serialize)]
struct FinalChunkWithMetadata {
    #[serde(flatten)]
    chunk: Value,
    bizra: BizraResponseMetadata,
}

/// Encodes an answer as OpenAI completion chunks or as a single response.
#[derive(Debug)]
pub(in crate::http) struct OpenAiCompletionEncoder {
    endpoint: CompletionEndpoint,
    id: String,
    created_s: u64,
    model: String,
    has_usage: bool,
    /// Echoed prompt that precedes the completion; empty unless `echo` is set.
    prompt: String,
}

impl OpenAiCompletionEncoder {
    /// Creates an encoder for a request with these parameters.
    pub(super) fn new(endpoint: CompletionEndpoint, parameters: &OpenAiParameters) -> Self {
        let (model, has_usage) = (parameters.model().to_owned(), parameters.wants_usage_chunk());
        let (id, prompt) = (String::new(), String::new());
        Self { endpoint, id, created_s: now_unix_s(), model, has_usage, prompt }
    }

    /// Makes the completion start with `prompt` (OpenAI's `echo`).
    pub(super) fn with_echo(self, prompt: String) -> Self {
        Self { prompt, ..self }
    }

    /// Builds a chunk's `choices` array, from `delta` for chat and from `text` for text completions.
    fn choices_json(&self, delta: Value, text: &str, finish_reason: Option<&str>) -> Value {
        let new = match self.endpoint {
            CompletionEndpoint::Chat => ("delta", delta),
            CompletionEndpoint::Completion => ("text", text.into()),
        };
        let mut choice = json!({ "index": 0, "logprobs": null, "finish_reason": finish_reason });
        choice[new.0] = new.1;
        json!([choice])
    }

    fn chunk_json(&self, choices: Value) -> Value {
        let mut chunk = json!({
            "id": self.id,
            "object": match self.endpoint {
                CompletionEndpoint::Chat => "chat.completion.chunk",
                CompletionEndpoint::Completion => "text_completion",
            },
            "created": self.created_s,
            "model": self.model,
            "system_fingerprint": null,
            "choices": choices,
        });
        // With `include_usage`, every chunk before the usage chunk has `usage: null`.
        if self.has_usage {
            chunk["usage"] = Value::Null;
        }
        chunk
    }
}

impl ResponseEncoder for OpenAiCompletionEncoder {
    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        let mut parts = CompletionResponseFields::from(finished);
        parts.text.insert_str(0, &self.prompt);
        JsonText::from_serializable(&build_response(self.endpoint, parts))
    }

    fn start(&mut self, id: EnvelopeId) -> String {
        self.id = self.endpoint.completion_id(id);
        match self.endpoint {
            CompletionEndpoint::Chat => {
                let delta = json!({ "role": "assistant", "content": "" });
                sse_event(None, &self.chunk_json(self.choices_json(delta, "", None)))
            }
            // Text completions have no role chunk.
            CompletionEndpoint::Completion if self.prompt.is_empty() => String::new(),
            CompletionEndpoint::Completion => sse_event(
                None,
                &self.chunk_json(self.choices_json(Value::Null, &self.prompt, None)),
            ),
        }
    }

    fn record_model_and_prompt_tokens(&mut self, model: String, _: usize) {
        self.model = model;
    }

    fn reasoning_delta(&mut self, thought: String) -> String {
        match self.endpoint {
            // Field name used by DeepSeek, llama.cpp and vLLM.
            CompletionEndpoint::Chat => {
                let delta = json!({ "reasoning_content": thought });
                sse_event(None, &self.chunk_json(self.choices_json(delta, "", None)))
            }
            CompletionEndpoint::Completion => String::new(),
        }
    }

    fn text_delta(&mut self, text: String) -> String {
        sse_event(
            None,
            &self.chunk_json(self.choices_json(json!({ "content": text }), &text, None)),
        )
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        let parts = CompletionResponseFields::from(finished);
        let usage = json!(OpenAiUsage::from(&parts));
        self.model = parts.model;
        let mut events = String::new();
        for (index, call) in parts.calls.into_iter().enumerate() {
            let mut call = json!(OpenAiToolCall::from(call));
            call["index"] = index.into();
            let choice = self.choices_json(json!({ "tool_calls": [call] }), "", None);
            events.push_str(&sse_event(None, &self.chunk_json(choice)));
        }
        let mut last = self.chunk_json(self.choices_json(json!({}), "", Some(parts.finish_reason)));
        last["choices"][0]["logprobs"] = match self.endpoint {
            CompletionEndpoint::Chat => chat_logprobs(&parts.logprobs),
            CompletionEndpoint::Completion => text_completion_logprobs(&parts.logprobs),
        };
        last["system_fingerprint"] = parts.fingerprint.clone().into();
        events.push_str(&sse_event(
            None,
            &JsonText::from_serializable(&FinalChunkWithMetadata {
                chunk: last,
                bizra: parts.proof,
            }),
        ));
        if self.has_usage {
            let mut end = self.chunk_json(json!([]));
            end["system_fingerprint"] = parts.fingerprint.into();
            end["usage"] = usage;
            events.push_str(&sse_event(None, &end));
        }
        events + DONE
    }

    fn encode_stream_error(&mut self, error: ApiError) -> String {
        sse_event(None, &error_shape::to_openai_json(&error))
    }

    fn map_error(&self, error: ApiError) -> ApiError {
        rewrite_error_path_for_openai(error, self.endpoint)
    }
}
