//! OpenAPI schemas of the error bodies of the compatible APIs, which are built as untyped JSON. The contract test
//! validates the responses of a live node against them.
#![expect(dead_code, reason = "schema-only types for JSON that is built elsewhere")]

use bizra_api::schema::{AnyJson, RequestIdText};
use utoipa::ToSchema;

/// OpenAI-format error response, used under `/v1`.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct OpenAiError {
    /// Error details.
    error: OpenAiErrorBody,
    /// Id of the request, as in the header x-request-id and in the node's log.
    #[schema(value_type = RequestIdText)]
    request_id: String,
}

/// Details of an OpenAI-format error.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({
    "message": "n must be 1 to 8",
    "type": "invalid_request_error",
    "param": "n",
    "code": "OUT_OF_RANGE",
})))]
pub(in crate::http) struct OpenAiErrorBody {
    /// Human-readable error message.
    message: String,
    /// Error category.
    #[schema(pattern = "^[a-z_]+_error$")]
    r#type: String,
    /// Offending parameter.
    #[schema(required)]
    param: Option<String>,
    /// Machine-readable code: OpenAI's where one exists, otherwise the node's own.
    #[schema(pattern = "^[A-Za-z][A-Za-z0-9_]*$")]
    code: String,
    /// Results of the gates (guardrail checks); present only if they rejected the request or answer.
    #[schema(value_type = AnyJson, required = false)]
    bizra: serde_json::Value,
}

/// Anthropic-format error response, used under `/v1/messages`.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct AnthropicError {
    /// Always `error`.
    r#type: String,
    /// Error details.
    error: AnthropicErrorBody,
    /// Id of the request, as in the header x-request-id and in the node's log.
    #[schema(value_type = RequestIdText)]
    request_id: String,
}

/// Details of an Anthropic-format error.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "type": "invalid_request_error", "message": "max_tokens: the output token limit must be at least 1, or -1 for no limit" })))]
pub(in crate::http) struct AnthropicErrorBody {
    /// Error category.
    #[schema(pattern = "^[a-z_]+$")]
    r#type: String,
    /// Human-readable error message, prefixed with the path of the offending field.
    message: String,
}

/// Ollama-format error response.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "error": "options.num_predict: the output token limit must be at least 1, or -1 for no limit", "request_id": "req-1" })))]
pub(in crate::http) struct OllamaError {
    /// Human-readable error message, prefixed with the path of the offending field.
    error: String,
    /// Id of the request, as in the header x-request-id and in the node's log.
    #[schema(value_type = RequestIdText)]
    request_id: String,
}
