//! `/tokenize`, `/detokenize` and `/tokenizer_info`, with the field names of both vLLM and llama.cpp.

use std::sync::Arc;

use axum::Json;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::routes;

use crate::http::body::JsonBody;
use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};
use crate::http::generation::GenerationRequestContext;
use crate::http::openai::models::AUTO;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

/// Maximum text to tokenize, in bytes: about a context of 256,000 tokens. The engine needs 100 times that in memory.
const TEXT_BYTES_MAX: usize = 1 << 20;

/// Maximum number of token ids in a request.
const TOKENS_MAX: usize = 1 << 18;

pub(super) fn routes() -> Vec<RouteGroup> {
    let routes = [routes!(tokenize), routes!(detokenize), routes!(describe)];
    // The model may have to be loaded.
    let timeout = RouteTimeoutKind::Generate;
    vec![
        route_group(AccessClass::Act, RateLimitClass::Act, timeout, routes)
            .allow_guests()
            .allow_api_keys(),
    ]
}

/// A text to tokenize.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "prompt": "The function returns" })))]
pub(in crate::http) struct TokenizeRequest {
    /// Name of the model. May be left out if the caller can use only one.
    model: Option<String>,
    /// The text, under vLLM's name. Control tokens in it are recognized.
    prompt: Option<String>,
    /// The text, under llama.cpp's name.
    content: Option<String>,
    /// Whether to add the BOS token if the model needs one. Default: true with `prompt`, false with `content`.
    add_special_tokens: Option<bool>,
    /// llama.cpp's name for `add_special_tokens`.
    add_special: Option<bool>,
    /// llama.cpp's request for the text of each token, which is not supported.
    with_pieces: Option<bool>,
    /// vLLM's name for `with_pieces`.
    return_token_strs: Option<bool>,
}

/// The tokens of a text.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct TokenizeResponse {
    /// Number of tokens.
    count: usize,
    /// Token ids.
    tokens: Vec<u32>,
}

/// Tokens to turn into text.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "tokens": [42, 43] })))]
pub(in crate::http) struct DetokenizeRequest {
    /// Name of the model. May be left out if the caller can use only one.
    model: Option<String>,
    /// Token ids.
    tokens: Vec<u32>,
}

/// The text of tokens, with control tokens spelled out.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct DetokenizeResponse {
    /// The text, under vLLM's name.
    prompt: String,
    /// The same text, under llama.cpp's name.
    content: String,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
pub(in crate::http) struct TokenizerQuery {
    /// Name of the model. May be left out if the caller can use only one.
    model: Option<String>,
}

/// The special tokens and the chat template of a model.
#[derive(Debug, Serialize, ToSchema)]
pub(in crate::http) struct TokenizerInfo {
    /// Text of the token that begins a sequence.
    bos_token: Option<String>,
    /// Text of the token that ends a sequence.
    eos_token: Option<String>,
    /// Source of the Jinja chat template.
    chat_template: Option<String>,
}

/// Splits a text into the tokens of a model.
///
/// Works for the node's own models, llama.cpp and vLLM. It costs no tokens of a budget.
#[utoipa::path(
    post,
    path = "/tokenize",
    request_body = TokenizeRequest,
    responses((status = 200, body = TokenizeResponse), (status = 404, description = "Model not found.")),
)]
pub(super) async fn tokenize(
    context: GenerationRequestContext,
    JsonBody(request): JsonBody<TokenizeRequest>,
) -> Result<Json<TokenizeResponse>, ApiError> {
    for (name, value) in
        [("with_pieces", request.with_pieces), ("return_token_strs", request.return_token_strs)]
    {
        if value == Some(true) {
            let error = "the text of each token is not offered; send its id to /detokenize";
            return Err(bad_request_at_json_path("UNSUPPORTED_PARAMETER", name, error));
        }
    }
    let adds_special =
        request.add_special_tokens.or(request.add_special).unwrap_or(request.prompt.is_some());
    let error = "prompt or content is required; /v1/messages/count_tokens estimates a chat";
    let text = request.prompt.or(request.content).ok_or_else(|| invalid_field("prompt", error))?;
    let tokens =
        run(&context, request.model, TokenizerRequest::Encode { text, adds_special }).await?.tokens;
    Ok(Json(TokenizeResponse { count: tokens.len(), tokens }))
}

/// Turns the tokens of a model into text.
#[utoipa::path(
    post,
    path = "/detokenize",
    request_body = DetokenizeRequest,
    responses((status = 200, body = DetokenizeResponse), (status = 404, description = "Model not found.")),
)]
pub(super) async fn detokenize(
    context: GenerationRequestContext,
    JsonBody(request): JsonBody<DetokenizeRequest>,
) -> Result<Json<DetokenizeResponse>, ApiError> {
    let text = run(&context, request.model, TokenizerRequest::Decode(request.tokens)).await?.text;
    Ok(Json(DetokenizeResponse { prompt: text.clone(), content: text }))
}

/// Describes the tokenizer of a model.
#[utoipa::path(
    get,
    path = "/tokenizer_info",
    params(TokenizerQuery),
    responses(
        (status = 200, body = TokenizerInfo),
        (status = 400, description = "The model has to be named, or does not offer its tokenizer."),
        (status = 404, description = "Model not found."),
    ),
)]
pub(super) async fn describe(
    context: GenerationRequestContext,
    query: Result<Query<TokenizerQuery>, QueryRejection>,
) -> Result<Json<TokenizerInfo>, ApiError> {
    let Query(query) = query?;
    let TokenizerResponse { bos_token, eos_token, chat_template, .. } =
        run(&context, query.model, TokenizerRequest::Describe).await?;
    Ok(Json(TokenizerInfo { bos_token, eos_token, chat_template }))
}

/// Replaces a `prompt` of token ids in `body` with its text, which the gates and the proof need.
///
/// # Errors
/// 400 if that text has other tokens: the log probabilities would then not match the client's positions.
pub(super) async fn decode_prompt(
    context: &GenerationRequestContext,
    body: &mut Value,
) -> Result<(), ApiError> {
    let ids = match body["prompt"].as_array().map(Vec::as_slice) {
        Some([only @ Value::Array(_)]) => only,
        Some([Value::Number(_), ..]) => &body["prompt"],
        _ => return Ok(()),
    };
    let tokens = Vec::<u32>::deserialize(ids)
        .map_err(|_| invalid_field("prompt", "token ids must be whole numbers from 0"))?;
    // The completion is what counts against the key's rate limit.
    let model = body["model"].as_str().map(str::to_owned);
    let run = |request| call_router(context, model.clone(), request, false);
    let text = run(TokenizerRequest::Decode(tokens.clone())).await?.text;
    // SentencePiece puts a space before the first word, and would do so again.
    for text in [text.clone(), text.replacen(' ', "", 1)] {
        let encode = TokenizerRequest::Encode { text: text.clone(), adds_special: false };
        if run(encode).await?.tokens == tokens {
            body["prompt"] = text.into();
            return Ok(());
        }
    }
    Err(invalid_field(
        "prompt",
        "the model's tokenizer splits the text of these token ids differently; get the ids from /tokenize (lm-eval: tokenizer_backend=remote)",
    ))
}

/// Runs a request to one of the tokenizer's endpoints.
async fn run(
    context: &GenerationRequestContext,
    model: Option<String>,
    request: TokenizerRequest,
) -> Result<TokenizerResponse, ApiError> {
    call_router(context, model, request, true).await
}

async fn call_router(
    context: &GenerationRequestContext,
    model: Option<String>,
    request: TokenizerRequest,
    is_counted: bool,
) -> Result<TokenizerResponse, ApiError> {
    let error = match &request {
        TokenizerRequest::Encode { text, .. } if text.len() > TEXT_BYTES_MAX => {
            format!("the text exceeds {TEXT_BYTES_MAX} bytes; split it")
        }
        TokenizerRequest::Decode(tokens) if tokens.len() > TOKENS_MAX => {
            format!("there are more than {TOKENS_MAX} token ids; split them")
        }
        _ => {
            let (router, model) = (&context.app.handles.inference, model.filter(|it| it != AUTO));
            return Ok(router
                .tokenize(context.deadline, context.client, model, Arc::new(request), is_counted)
                .await??);
        }
    };
    Err(ApiError::bad_request("PROMPT_TOO_LONG", error))
}
