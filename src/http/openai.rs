//! OpenAI-compatible API under `/v1`, with the same gates, routing and sealing as the native API.
//!
//! Unknown parameters go to the engine if it can take them, and are otherwise reported. The proof is in the vendor field
//! `bizra`. Some clients drop that field, so the completion ID also contains the hex digits of the envelope ID.

use axum::response::Response;
use bizra_protocol::Api;
use bizra_protocol::request::{Untranslated, visit_untranslated};
use serde_json::Value;
use utoipa_axum::routes;

use crate::http::body::{JsonObjectBody, deserialize_value, field_names};
use crate::http::documents::ExtractedPdfTexts;
use crate::http::error::ApiError;
use crate::http::forward::ForwardableRequest;
use crate::http::generation::{GenerationRequestContext, ParsedGenerationRequest};
use crate::http::history::SubstitutionAction;
use crate::http::openai::chunks::OpenAiCompletionEncoder;
use crate::http::openai::completion_response::{
    ChatCompletion, CompletionEndpoint, TextCompletion,
};
use crate::http::openai::logprobs::{ChatLogprobOptions, CompletionLogprobOptions};
use crate::http::openai::parameters::OpenAiParameters;
use crate::http::openai::prompt::{
    ChatCompletionRequest, ChatRequestMessages, CompletionRequest, TextCompletionPrompt,
};
use crate::http::openai::tools::OpenAiToolOptions;
use crate::http::openapi::events;
use crate::http::parameters::RequestParameters;
use crate::http::resumable::StreamName;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::http::tokenizer;

pub(super) use parameters::CHOICES_MAX;

pub(super) mod chunks;
pub(super) mod completion_response;
pub(super) mod embeddings;
pub(super) mod logprobs;
pub(super) mod models;
pub(super) mod parameters;
pub(super) mod prompt;
pub(super) mod responses;
pub(super) mod tools;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(models::list), routes!(models::find)],
        )
        .allow_guests()
        .allow_api_keys(),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [
                routes!(chat),
                routes!(completions),
                routes!(responses::create),
                routes!(responses::compact),
                routes!(embeddings::create),
            ],
        )
        .allow_guests()
        .allow_api_keys(),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Act,
            [routes!(responses::count_input_tokens)],
        )
        .allow_guests()
        .allow_api_keys(),
    ]
}

/// Creates a chat completion (OpenAI API).
///
/// The response has a signed proof in `bizra`. llama.cpp and self-hosted OpenAI-compatible servers also get
/// the parameters that the node does not know, such as `mirostat` or `guided_regex`; `bizra.substitutions` lists those
/// that were not sent. An external OpenAI-compatible provider
/// gets the request as it is, with every parameter, and its answer is returned as it came. So does a self-hosted server
/// with `forward_requests`, or if the owner's request has messages or tools that translation cannot carry.
///
/// With `"stream": true`, the response is server-sent events: chunks, then `[DONE]`. The chunk with a `finish_reason`
/// carries the proof and the log probabilities, and tool calls come directly before it.
#[utoipa::path(
    post,
    path = "/v1/chat/completions",
    request_body = ChatCompletionRequest,
    responses(
        (status = 200, content(
            (ChatCompletion = "application/json"),
            (
                "text/event-stream",
                extensions(("x-itemSchema" = json!(events::openai_chunk_event_schema("ChatCompletionChunk")))),
            ),
        )),
        (status = 403, description = "The gates rejected the messages or the answer \
                                      (`CONSTITUTION_VIOLATION`), or the host or origin is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn chat(
    generation: GenerationRequestContext,
    stream: StreamName,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Response, ApiError> {
    stream.respond(body["stream"] == true, complete_chat(generation, body)).await
}

async fn complete_chat(
    generation: GenerationRequestContext,
    body: Value,
) -> Result<Response, ApiError> {
    let documents = ExtractedPdfTexts::extract_from_request(&body, &generation).await;
    let parsed = parse_chat_request(&body, &documents);
    let endpoint = CompletionEndpoint::Chat;
    // If the parameters are invalid, so is the request.
    let parameters = OpenAiParameters::from_request_body(&body, endpoint).unwrap_or_default();
    let encoder = Box::new(OpenAiCompletionEncoder::new(endpoint, &parameters));
    let request =
        ForwardableRequest { api: Api::Chat, body, betas: None, documents, parsed, encoder };
    request.generate_response(generation).await
}

/// Returns the top-level fields of a chat completion, besides the parameters that all endpoints have.
pub(super) fn chat_fields() -> [&'static [&'static str]; 4] {
    [
        field_names::<OpenAiParameters>(),
        field_names::<ChatRequestMessages>(),
        field_names::<OpenAiToolOptions>(),
        field_names::<ChatLogprobOptions>(),
    ]
}

pub(super) fn parse_chat_request(
    body: &Value,
    documents: &ExtractedPdfTexts,
) -> Result<ParsedGenerationRequest, ApiError> {
    let generation_params = RequestParameters::from_request_body(body, &chat_fields())?;
    let parameters = OpenAiParameters::from_request_body(body, CompletionEndpoint::Chat)?;
    let (raw, mut substitutions) =
        ChatRequestMessages::from_request_body(body)?.into_raw_request(documents)?;
    visit_untranslated(body, &mut |lost| {
        // A part has become a note, which is reported already.
        if let Untranslated::Field { name, parent } = lost {
            substitutions.record_substitution(name, SubstitutionAction::Omitted, &parent, 1);
        }
    });
    let raw = deserialize_value::<OpenAiToolOptions>(body)?.apply_to_request(raw)?;
    let raw = deserialize_value::<ChatLogprobOptions>(body)?.apply_to(raw)?;
    Ok(ParsedGenerationRequest {
        substitutions,
        ..parameters.into_request(generation_params.apply_to(raw)?)
    })
}

/// Creates a text completion (OpenAI API).
///
/// The prompt is used verbatim, without the model's chat template. It may also be a list of token ids. Otherwise behaves like chat completions.
#[utoipa::path(
    post,
    path = "/v1/completions",
    request_body = CompletionRequest,
    responses(
        (status = 200, content(
            (TextCompletion = "application/json"),
            (
                "text/event-stream",
                extensions(("x-itemSchema" = json!(events::openai_chunk_event_schema("TextCompletionChunk")))),
            ),
        )),
        (status = 403, description = "The gates rejected the prompt or the answer \
                                      (`CONSTITUTION_VIOLATION`), or the host or origin is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(super) async fn completions(
    generation: GenerationRequestContext,
    JsonObjectBody(mut body): JsonObjectBody,
) -> Result<Response, ApiError> {
    Box::pin(tokenizer::decode_prompt(&generation, &mut body)).await?;
    let (parsed, encoder) = parse_completion_request(body)?;
    generation.generate_response(parsed, Box::new(encoder)).await
}

pub(super) fn parse_completion_request(
    body: Value,
) -> Result<(ParsedGenerationRequest, OpenAiCompletionEncoder), ApiError> {
    let own_fields = [
        field_names::<OpenAiParameters>(),
        field_names::<TextCompletionPrompt>(),
        field_names::<CompletionLogprobOptions>(),
    ];
    let generation_params = RequestParameters::from_request_body(&body, &own_fields)?;
    let parameters = OpenAiParameters::from_request_body(&body, CompletionEndpoint::Completion)?;
    let raw = generation_params
        .apply_to(TextCompletionPrompt::from_request_body(&body)?.into_raw_request()?)?;
    let logprobs = CompletionLogprobOptions::from_request_body(body)?;
    let raw = logprobs.apply_to(raw);
    let mut encoder = OpenAiCompletionEncoder::new(CompletionEndpoint::Completion, &parameters);
    if logprobs.has_echo() {
        encoder = encoder.with_echo(raw.task.prompt().to_owned());
    }
    Ok((parameters.into_request(raw), encoder))
}

/// Rewrites the error's field path to the field names of the OpenAI API.
fn rewrite_error_path_for_openai(error: ApiError, endpoint: CompletionEndpoint) -> ApiError {
    let path = match (error.details(), error.code()) {
        (Some("$.prompt" | "$.system" | "$.history" | "$.images"), _) => {
            endpoint.prompt_json_path()
        }
        (Some("$.tier"), _) => "$.bizra.tier",
        (Some("$.top_logprobs"), _) if endpoint == CompletionEndpoint::Completion => "$.logprobs",
        (None, "UNKNOWN_MODEL") => "$.model",
        _ => return error,
    };
    error.with_details(path)
}
