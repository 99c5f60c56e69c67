//! OpenAPI schemas of stream events. The contract test validates the streams of a live node against them.
//!
//! OpenAPI 3.1 cannot describe individual stream events. The document uses `x-itemSchema`, which mirrors `itemSchema`
//! of OpenAPI 3.2.
#![expect(dead_code, reason = "schema-only types for JSON that is built elsewhere")]

use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::http::openai::shape::{BizraResponseMetadata, CompletionCommonFields, OpenAiUsage};
use crate::http::openai::tools::OpenAiToolCall;
use crate::http::openapi::forms::{AnyJson, FinishReasonName};

/// Chunk of streamed text.
#[derive(Debug, ToSchema)]
#[schema(as = Token, examples(json!({ "text": " the number" })))]
pub(in crate::http) struct TextDeltaEvent {
    /// Newly generated text.
    #[schema(min_length = 1)]
    text: String,
}

/// Chunk of a streamed chat completion.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct ChatCompletionChunk {
    /// Fields common to all chunks. `model` is the requested model until the serving model is known.
    #[serde(flatten)]
    head: CompletionCommonFields,
    /// The choice's delta; empty in the usage chunk.
    #[schema(max_items = 1)]
    choices: Vec<ChatChunkChoice>,
    /// Token usage. With `stream_options.include_usage`, set in the last chunk and null in earlier ones; otherwise
    /// absent.
    usage: Option<OpenAiUsage>,
    /// Routing details and the signed envelope; only in the chunk with a `finish_reason`.
    bizra: Option<BizraResponseMetadata>,
}

/// Choice of a chat completion chunk.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiChatChunkChoice)]
pub(in crate::http) struct ChatChunkChoice {
    /// Index of the choice; always 0.
    index: u32,
    /// New content of the message.
    delta: OpenAiDelta,
    /// Log probabilities of all tokens, in the chunk with a `finish_reason`; null unless requested.
    #[schema(value_type = Option<AnyJson>, required)]
    logprobs: Option<()>,
    /// Reason why generation stopped; null until then.
    #[schema(value_type = Option<FinishReasonName>, required)]
    finish_reason: Option<&'static str>,
}

/// New content of the assistant message; empty in the chunk with a `finish_reason`.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiDelta, examples(json!({ "content": " the number" })))]
pub(in crate::http) struct OpenAiDelta {
    /// `assistant`, in the first chunk only.
    role: Option<String>,
    /// Newly generated text.
    content: Option<String>,
    /// Newly generated reasoning.
    reasoning_content: Option<String>,
    /// One complete tool call.
    tool_calls: Option<Vec<OpenAiToolCallDelta>>,
}

/// Tool call in a stream.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiCallDelta)]
pub(in crate::http) struct OpenAiToolCallDelta {
    /// Zero-based index among the answer's tool calls.
    index: usize,
    /// Id, function name and arguments of the tool call.
    #[serde(flatten)]
    call: OpenAiToolCall,
}

/// Chunk of a streamed text completion.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct TextCompletionChunk {
    /// Fields common to all chunks. `model` is the requested model until the serving model is known.
    #[serde(flatten)]
    head: CompletionCommonFields,
    /// The choice's new text; empty in the usage chunk.
    #[schema(max_items = 1)]
    choices: Vec<TextChunkChoice>,
    /// Token usage. With `stream_options.include_usage`, set in the last chunk and null in earlier ones; otherwise
    /// absent.
    usage: Option<OpenAiUsage>,
    /// Routing details and the signed envelope; only in the chunk with a `finish_reason`.
    bizra: Option<BizraResponseMetadata>,
}

/// Choice of a text completion chunk.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiTextChunkChoice)]
pub(in crate::http) struct TextChunkChoice {
    /// Index of the choice; always 0.
    index: u32,
    /// Newly generated text.
    #[schema(example = " the number")]
    text: String,
    /// Log probabilities of all tokens, in the chunk with a `finish_reason`; null unless requested.
    #[schema(value_type = Option<AnyJson>, required)]
    logprobs: Option<()>,
    /// Reason why generation stopped; null until then.
    #[schema(value_type = Option<FinishReasonName>, required)]
    finish_reason: Option<&'static str>,
}

/// Returns the JSON Schema of one server-sent event (`token`, `done` or `error`) of `/api/v1/inference/generate`.
pub(in crate::http) fn generation_event_schema() -> Value {
    let events = [("token", "Token"), ("done", "Generated"), ("error", "ApiError")];
    let events = events.map(|(name, schema)| {
        let mut event = sse_event_schema(schema);
        event["required"] = json!(["event", "data"]);
        event["properties"]["event"] = json!({ "const": name });
        event
    });
    json!({ "oneOf": events })
}

/// Returns the JSON Schema of one server-sent event of an OpenAI stream: a chunk, an error or `[DONE]`. `chunk` is the
/// name of the chunk's schema.
pub(in crate::http) fn openai_chunk_event_schema(chunk: &str) -> Value {
    let end = json!({ "required": ["data"], "properties": { "data": { "const": "[DONE]" } } });
    json!({ "oneOf": [sse_event_schema(chunk), sse_event_schema("OpenAiError"), end] })
}

/// Returns the schema of an event whose `data` is JSON of the named schema.
fn sse_event_schema(schema: &str) -> Value {
    json!({
        "required": ["data"],
        "properties": { "data": {
            "type": "string",
            "contentMediaType": "application/json",
            "contentSchema": { "$ref": format!("#/components/schemas/{schema}") },
        } },
    })
}
