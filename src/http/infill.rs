//! `/infill`: llama.cpp-compatible fill-in-the-middle, used by its editor plugins.

use axum::Json;
use axum::response::{IntoResponse, Response};
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::body::{JsonObjectBody, deserialize_value, field_names};
use crate::http::error::ApiError;
use crate::http::error_format::ErrorFormat;
use crate::http::generation::{
    AnswerWithRequestChanges, GenerationRequestContext, ParsedGenerationRequest, ResponseEncoder,
    sse_event,
};
use crate::http::openai::completion_response::{BizraResponseMetadata, FinishedCompletion};
use crate::http::parameters::RequestParameters;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

/// Parameters that llama.cpp's editor plugins always send and that the node ignores. The response lists those that were
/// present.
const IGNORED_PARAMS: [&str; 3] = ["samplers", "n_indent", "t_max_predict_ms"];

/// Parameters of those plugins that do not affect the answer.
const PLUGIN_PARAMS: [&str; 4] = ["id_slot", "cache_prompt", "t_max_prompt_ms", "response_fields"];

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [routes!(infill)],
        )
        .allow_guests()
        .allow_api_keys(),
    ]
}

/// A fill-in-the-middle request. Also accepts the sampling parameters of `/v1/completions`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "input_prefix": "def add(a, b):\n    ", "input_suffix": "\n", "n_predict": 16 })))]
pub(in crate::http) struct InfillRequest {
    /// Text before the position at which the model inserts its completion.
    input_prefix: String,
    /// Text after the position at which the model inserts its completion.
    input_suffix: String,
    /// Text that follows `input_prefix` and that the completion continues, usually the current line.
    prompt: Option<String>,
    /// Excerpts of other files, placed before the prefix as extra context.
    input_extra: Option<Vec<InfillChunk>>,
    /// Maximum number of tokens to generate; 0 generates nothing.
    n_predict: Option<i32>,
    /// Name of a code model. If `auto` or omitted, the first model that supports fill-in-the-middle is used.
    #[schema(min_length = 1, max_length = 256)]
    model: Option<String>,
    /// Whether to send server-sent events.
    stream: Option<bool>,
}

/// Excerpt of another source file, given to the model as extra context for code completion.
#[derive(Debug, Deserialize, ToSchema)]
pub(in crate::http) struct InfillChunk {
    /// Path of the file.
    filename: Option<String>,
    /// Content of the file.
    text: String,
}

/// A fill-in-the-middle response, or the last event of a stream.
#[derive(Debug, Default, Serialize, ToSchema)]
pub(in crate::http) struct InfillResponse {
    /// Generated text; empty in the last event of a stream.
    content: String,
    /// Whether generation has finished.
    stop: bool,
    /// Stop reason: `eos`, `word` (stop sequence) or `limit`.
    stop_type: &'static str,
    /// The model that answered.
    model: String,
    /// Number of prompt tokens.
    tokens_evaluated: usize,
    /// Number of generated tokens.
    tokens_predicted: usize,
    /// Parameters of the request that were not applied.
    ignored: Vec<&'static str>,
    /// Vendor field with the signed envelope that proves the answer; `null` if nothing was generated.
    #[schema(required)]
    bizra: Option<BizraResponseMetadata>,
}

/// Fills in the text between a prefix and a suffix, for llama.cpp's clients.
#[utoipa::path(
    post,
    path = "/infill",
    request_body = InfillRequest,
    responses(
        (status = 200, content((InfillResponse = "application/json"), ("text/event-stream"))),
        (status = 403, description = "The gates rejected the prompt or the answer, or the host or origin is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn infill(
    generation: GenerationRequestContext,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Response, ApiError> {
    let parsed = parse_request(&body)?;
    let ignored = IGNORED_PARAMS.into_iter().filter(|name| !body[name].is_null()).collect();
    // The plugins send this to warm llama.cpp's prompt cache.
    if body["n_predict"] == 0 {
        return Ok(Json(InfillResponse {
            stop: true,
            stop_type: "limit",
            ignored,
            ..InfillResponse::default()
        })
        .into_response());
    }
    generation.generate_response(parsed, Box::new(InfillEncoder { ignored })).await
}

pub(super) fn parse_request(body: &Value) -> Result<ParsedGenerationRequest, ApiError> {
    let request: InfillRequest = deserialize_value(body)?;
    let generation_params = RequestParameters::from_request_body(
        body,
        &[field_names::<InfillRequest>(), &IGNORED_PARAMS, &PLUGIN_PARAMS],
    )?;
    let extra = request.input_extra.into_iter().flatten().map(|chunk| {
        format!(
            "--- {} ---\n{}\n--- end ---\n\n",
            chunk.filename.as_deref().unwrap_or("snippet"),
            chunk.text
        )
    });
    let prompt = extra.chain([request.input_prefix]).chain(request.prompt).collect();
    let raw = generation_params.apply_to(RawInferenceRequest {
        task: Task::Infill { prompt, suffix: request.input_suffix },
        ..RawInferenceRequest::default()
    })?;
    let raw = RawInferenceRequest {
        max_tokens: request.n_predict.map(i64::from).or(raw.max_tokens),
        ..raw
    };
    Ok(ParsedGenerationRequest::with_compat_api_defaults(raw, request.model, request.stream))
}

#[derive(Debug)]
struct InfillEncoder {
    ignored: Vec<&'static str>,
}

impl InfillEncoder {
    fn build_response(&self, finished: AnswerWithRequestChanges) -> InfillResponse {
        let hit_stop_sequence = finished.answer.generated.stop_sequence.is_some();
        let completion = FinishedCompletion::from(finished);
        InfillResponse {
            content: completion.text,
            stop: true,
            stop_type: if completion.finish_reason == "length" {
                "limit"
            } else if hit_stop_sequence {
                "word"
            } else {
                "eos"
            },
            model: completion.model,
            tokens_evaluated: completion.prompt_tokens,
            tokens_predicted: completion.completion_tokens,
            ignored: self.ignored.clone(),
            bizra: Some(completion.metadata),
        }
    }
}

impl ResponseEncoder for InfillEncoder {
    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        JsonText::from_serializable(&self.build_response(finished))
    }

    fn start(&mut self, _: EnvelopeId) -> String {
        String::new()
    }

    fn text_delta(&mut self, text: String) -> String {
        sse_event(None, &json!({ "content": text, "stop": false }))
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        sse_event(
            None,
            &json!(InfillResponse { content: String::new(), ..self.build_response(finished) }),
        )
    }

    fn encode_stream_error(&mut self, error: ApiError, request_id: &str) -> String {
        sse_event(None, &ErrorFormat::OpenAi.render(&error, request_id).1)
    }

    fn map_error(&self, error: ApiError) -> ApiError {
        match error.details() {
            Some("$.prompt") => error.with_details("$.input_prefix"),
            Some("$.suffix") => error.with_details("$.model"),
            _ => error,
        }
    }
}
