//! Ollama-compatible API under `/api`. Ollama clients use it by setting `OLLAMA_HOST` to the node's address.
//!
//! Model digests are hashes of the model names, not of the weights.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use bizra_api::agents::OpenAiFunction;
use bizra_api::parameters::BizraRequestExtensions;
use bizra_api::schema::AnyJson;
use bizra_domain::inference::conversation::{ChatMessage, Role};
use bizra_domain::inference::image::Image;
use bizra_domain::inference::request::{RawInferenceRequest, RequestError, validate_logprobs};
use bizra_domain::inference::route::find_model;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::tools::{StructuredOutputFormat, Tool, ToolCall};
use bizra_domain::inference::{KeepAlive, ModelInfo, ModelLoadOptions};
use bizra_domain::model_store::PullStage;
use bizra_domain::model_store::pulls::{PullInfo, PullState};
use bizra_os::clock;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::envelope::{EnvelopeId, format_timestamp};
use bizra_proof::json::JsonText;
use bizra_protocol::request::is_empty_value;
use futures_util::StreamExt;
use hyper::header::{CONTENT_TYPE, USER_AGENT};
use hyper::{HeaderMap, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::body::{JsonBody, JsonObjectBody, deserialize_value};
use crate::http::documents::ExtractedPdfTexts;
use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};
use crate::http::error_format::ErrorFormat;
use crate::http::generation::{
    AnswerWithRequestChanges, GenerationRequestContext, ParsedGenerationRequest, ResponseEncoder,
    json_with_prefix_and_suffix,
};
use crate::http::history::{
    ChatHistoryBuilder, MessageContentOrigin, ParsedMessageContent, SubstitutionAction,
    UnreadableContentSubstitutions, trailing_user_message_index,
};
use crate::http::models::parse_model_name;
use crate::http::openai::completion_response::FinishedCompletion;
use crate::http::openai::embeddings::{EmbedOrRerankMetadata, EmbeddingOptions, parse_inputs};
use crate::http::openai::logprobs::{ChatLogprobOptions, logprob_entries as listed_logprobs};
use crate::http::openai::models::AUTO;
use crate::http::parameters::RequestParameters;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::addr::Deadline;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(version), routes!(tags), routes!(list_loaded_models), routes!(show)],
        )
        .allow_guests()
        .allow_api_keys(),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [routes!(chat), routes!(generate), routes!(embed_texts), routes!(embed_text)],
        )
        .allow_guests()
        .allow_api_keys(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Generate,
            [routes!(pull), routes!(delete)],
        ),
    ]
}

/// Turns a 401 for the `ollama` CLI into a 403 with advice. The CLI sends no token and hides the body of a 401.
pub(super) fn rewrite_401_for_ollama_cli(
    error: ApiError,
    class: AccessClass,
    headers: &HeaderMap,
) -> ApiError {
    let is_cli = headers.get(USER_AGENT).is_some_and(|it| it.as_bytes().starts_with(b"ollama/"));
    if !is_cli || error.status() != StatusCode::UNAUTHORIZED {
        return error;
    }
    let advice = match class {
        AccessClass::Privileged => {
            "this operation needs the node's token, which the ollama CLI cannot send. Use the bizra CLI: bizra models pull, bizra models rm"
        }
        _ => {
            "this node needs an API key, which the ollama CLI cannot send. The node's owner can map this machine's address to an account: bizra keys create NAME:ollama --networks ADDRESS"
        }
    };
    ApiError::forbidden("UNAUTHORIZED", advice)
}

/// Ollama version that this API emulates. Clients reject servers that report an old version.
const VERSION: &str = "0.35.0";

/// Model, sampling and output options shared by chat and generate requests.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaOptions)]
pub(in crate::http) struct OllamaCommonRequestFields {
    /// Model name, or `auto` to let the node choose.
    model: Option<String>,
    /// Sampling options such as `temperature`, `num_predict`, `seed` and `stop`. Of the runtime options, only `num_ctx`
    /// is passed on, to Ollama backends; the node chooses the others.
    #[schema(value_type = Option<AnyJson>)]
    options: Option<Map<String, Value>>,
    /// Structured output format: `json` or a JSON schema.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    format: Value,
    /// Reasoning setting: a boolean, or an effort level (`low`, `medium` or `high`).
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    think: Value,
    /// Whether to stream the response as newline-delimited JSON. Default: true.
    stream: Option<bool>,
    /// Time to keep the model loaded: seconds, or a duration such as `10m`. 0 unloads it; a negative value keeps it
    /// loaded indefinitely.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    keep_alive: Value,
    /// Options specific to this server, which are not part of Ollama's API.
    bizra: Option<BizraRequestExtensions>,
    /// Log probability options. Results are returned in the final line.
    #[serde(flatten)]
    logprobs: ChatLogprobOptions,
    /// Other fields are left out and reported.
    #[serde(flatten)]
    #[schema(ignore)]
    unknown: Map<String, Value>,
}

/// Ollama chat request.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaChatRequest, examples(json!({
    "model": "auto", "messages": [{ "role": "user", "content": "The function returns" }],
    "stream": false,
})))]
pub(in crate::http) struct ChatRequest {
    /// Conversation messages, oldest first.
    #[serde(default)]
    messages: Vec<OllamaMessage>,
    /// Tools that the model may call, in OpenAI's format.
    #[serde(default)]
    #[schema(value_type = Option<Vec<AnyJson>>)]
    tools: Option<Vec<OllamaTool>>,
    /// Generation options.
    #[serde(flatten)]
    options: OllamaCommonRequestFields,
}

/// Definition of a tool that the model may call, in Ollama's format.
#[derive(Debug, Deserialize, ToSchema)]
pub(in crate::http) struct OllamaTool {
    /// Function name, description and parameters.
    function: OpenAiFunction,
}

/// Message of a conversation, in Ollama's format.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaMessage, examples(json!({ "role": "user", "content": "The function returns" })))]
pub(in crate::http) struct OllamaMessage {
    /// Role of the message author.
    #[schema(pattern = "^(system|user|assistant|tool)$")]
    role: String,
    /// Message text.
    content: Option<String>,
    /// Reasoning of an assistant message.
    thinking: Option<String>,
    /// Tool calls of an assistant message.
    #[schema(value_type = Option<Vec<AnyJson>>)]
    tool_calls: Option<Vec<OllamaMessageToolCall>>,
    /// ID of the tool call that this tool result belongs to.
    tool_call_id: Option<String>,
    /// Name of the tool that produced this result. Without it and `tool_call_id`, the result is matched to the first
    /// pending call.
    tool_name: Option<String>,
    /// Base64-encoded images of a user or tool message.
    images: Option<Vec<String>>,
}

/// Tool call of an assistant message, in Ollama's format.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaCall)]
pub(in crate::http) struct OllamaMessageToolCall {
    /// Optional ID of the call.
    id: Option<String>,
    /// Function name and arguments.
    function: OllamaFunctionCall,
}

/// Function name and arguments of a tool call.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaCalled)]
pub(in crate::http) struct OllamaFunctionCall {
    /// Tool name.
    name: String,
    /// Arguments as a JSON object.
    #[serde(default)]
    #[schema(value_type = AnyJson)]
    arguments: Value,
}

/// Ollama generate request.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaGenerateRequest, examples(json!({
    "model": "auto", "prompt": "The function returns", "stream": false,
})))]
pub(in crate::http) struct GenerateRequest {
    /// Prompt text.
    prompt: Option<String>,
    /// System prompt.
    system: Option<String>,
    /// Whether to use the prompt verbatim, without the model's chat template.
    raw: Option<bool>,
    /// Base64-encoded images.
    images: Option<Vec<String>>,
    /// Text after the completion, for fill-in-the-middle models.
    suffix: Option<String>,
    /// Generation options.
    #[serde(flatten)]
    options: OllamaCommonRequestFields,
}

/// Ollama chat or generate response, or the final line of a stream.
#[derive(Debug, ToSchema)]
#[schema(as = OllamaAnswer)]
#[expect(dead_code, reason = "schema-only type for the JSON that `OllamaEncoder` builds")]
pub(in crate::http) struct OllamaCompletionResponse {
    /// Model that generated the answer.
    model: String,
    /// Creation time (RFC 3339).
    created_at: String,
    /// Assistant message with text and tool calls (`/api/chat` only).
    #[schema(value_type = Option<AnyJson>)]
    message: Option<Value>,
    /// Generated text (`/api/generate` only).
    response: Option<String>,
    /// Whether this is the final line.
    done: bool,
    /// Finish reason: `stop` or `length`.
    done_reason: Option<String>,
    /// Number of prompt tokens.
    prompt_eval_count: Option<usize>,
    /// Number of generated tokens.
    eval_count: Option<usize>,
    /// Routing details and the signed envelope.
    #[schema(value_type = Option<AnyJson>)]
    bizra: Option<Value>,
}

/// Creates a chat completion (Ollama API).
#[utoipa::path(
    post,
    path = "/api/chat",
    request_body = ChatRequest,
    responses(
        (status = 200, content((OllamaCompletionResponse = "application/json"), ("application/x-ndjson"))),
        (status = 403, description = "The gates rejected the messages or the answer, or the host or origin \
                                      is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space."),
    ),
)]
pub(super) async fn chat(
    generation: GenerationRequestContext,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Response, ApiError> {
    let request: ChatRequest = parse_request(body)?;
    if request.messages.is_empty() {
        // Ollama clients load or unload a model by sending no messages.
        return request.options.load_or_unload_model(&generation, false).await;
    }
    let (parsed, encoder) = convert_chat_request(request)?;
    generation.generate_response(parsed, Box::new(encoder)).await
}

/// Parses the body of a chat or generate request without serving it.
pub(super) fn parse_chat_or_generate_request(
    body: Value,
) -> Result<ParsedGenerationRequest, ApiError> {
    let converted = match body.get("messages") {
        Some(_) => convert_chat_request(parse_request(body)?),
        None => convert_generate_request(parse_request(body)?),
    };
    Ok(converted?.0)
}

fn convert_chat_request(
    request: ChatRequest,
) -> Result<(ParsedGenerationRequest, OllamaEncoder), ApiError> {
    let (documents, new_input) = (
        ExtractedPdfTexts::default(),
        trailing_user_message_index(request.messages.iter().map(|it| it.role.as_str())),
    );
    // Tool results without a call ID are matched to pending calls in order.
    let (mut history, mut pending_calls) =
        (ChatHistoryBuilder::new(&documents, &[]), VecDeque::new());
    for (index, message) in request.messages.into_iter().enumerate() {
        message.append_to_history(
            &mut history,
            &mut pending_calls,
            &format!("messages[{index}]"),
            new_input == Some(index),
        )?;
    }
    let (raw, substitutions) =
        history.finish().map_err(|error| rewrite_error_field_path(error.into(), false))?;
    let tools = request.tools.into_iter().flatten().map(|tool| Tool::from(tool.function));
    let raw = RawInferenceRequest { tools: tools.collect(), ..raw };
    request.options.into_request_and_encoder(raw, substitutions, false)
}

/// Generates a completion for a prompt (Ollama API).
#[utoipa::path(
    post,
    path = "/api/generate",
    request_body = GenerateRequest,
    responses(
        (status = 200, content((OllamaCompletionResponse = "application/json"), ("application/x-ndjson"))),
        (status = 403, description = "The gates rejected the prompt or the answer, or the host or origin is \
                                      not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space."),
    ),
)]
pub(super) async fn generate(
    generation: GenerationRequestContext,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Response, ApiError> {
    let request: GenerateRequest = parse_request(body)?;
    // Ollama's own client sends every field, also empty ones.
    if [&request.prompt, &request.system, &request.suffix]
        .into_iter()
        .flatten()
        .all(String::is_empty)
    {
        return request.options.load_or_unload_model(&generation, true).await;
    }
    let (parsed, encoder) = convert_generate_request(request)?;
    generation.generate_response(parsed, Box::new(encoder)).await
}

fn convert_generate_request(
    request: GenerateRequest,
) -> Result<(ParsedGenerationRequest, OllamaEncoder), ApiError> {
    let suffix = request.suffix.filter(|suffix| !suffix.is_empty());
    let (prompt, system) =
        (request.prompt.unwrap_or_default(), request.system.filter(|it| !it.is_empty()));
    let images = request.images.iter().flatten().enumerate();
    let images = images.map(|(index, data)| {
        Image::parse(data)
            .map_err(|error| invalid_field(format!("images[{index}]"), error.to_string()))
    });
    let images: Vec<_> = images.collect::<Result<_, _>>()?;
    let task = if suffix.is_none() && request.raw != Some(true) {
        let messages = system.map(ChatMessage::system).into_iter();
        Task::Chat(messages.chain([ChatMessage::user(prompt).with_images(images)]).collect())
    } else if system.is_some_and(|it| !it.trim().is_empty()) {
        return Err(RequestError::ChatOnly("system").into());
    } else if !images.is_empty() {
        return Err(RequestError::ChatOnly("images").into());
    } else if let Some(suffix) = suffix {
        Task::Infill { prompt, suffix }
    } else {
        Task::Completion(prompt)
    };
    let raw = RawInferenceRequest { task, ..RawInferenceRequest::default() };
    request.options.into_request_and_encoder(raw, UnreadableContentSubstitutions::default(), true)
}

/// The options with which Ollama loads a model. The node chooses these itself.
const RUNNER_OPTIONS: [&str; 8] = [
    "num_ctx",
    "num_batch",
    "num_keep",
    "num_gpu",
    "main_gpu",
    "num_thread",
    "use_mmap",
    "use_mlock",
];

/// Parses a request, rejecting the parameters that ask for a response that the node cannot return.
fn parse_request<T: DeserializeOwned>(body: Value) -> Result<T, ApiError> {
    let ollama_fields =
        ["tools", "format", "options", "think", "logprobs", "top_logprobs", "images", "suffix"];
    RequestParameters::from_request_body(&body, &[&ollama_fields])?;
    for name in ["grammar", "response_format"] {
        if !body[name].is_null() {
            let error = "unsupported parameter; use format or options.grammar instead";
            return Err(bad_request_at_json_path("UNSUPPORTED_PARAMETER", name, error));
        }
    }
    for name in ["context", "template"] {
        if body[name].as_str() != Some("") && !body[name].is_null() {
            let error = "the `context` and `template` parameters are not supported: the node stores no conversations and always uses the model's template; send messages to /api/chat";
            return Err(bad_request_at_json_path("UNSUPPORTED_PARAMETER", name, error));
        }
    }
    deserialize_value(&body)
}

impl OllamaMessage {
    /// Appends the message to `history`. `pending_calls` holds the tool calls that have no result yet.
    fn append_to_history(
        self,
        history: &mut ChatHistoryBuilder<'_>,
        pending_calls: &mut VecDeque<ToolCall>,
        json_path: &str,
        is_message_to_answer: bool,
    ) -> Result<(), ApiError> {
        let invalid_role = || {
            invalid_field(
                format!("{json_path}.role"),
                "role must be system, user, assistant or tool",
            )
        };
        let role = Role::from_name(&self.role).ok_or_else(invalid_role)?;
        let source = if is_message_to_answer {
            MessageContentOrigin::NewInput
        } else {
            MessageContentOrigin::Earlier(role)
        };
        let mut content = ParsedMessageContent::from_text(self.content.unwrap_or_default());
        for (index, data) in self.images.iter().flatten().enumerate() {
            let path = format!("{json_path}.images[{index}]");
            match history.decode_image(data, &path, source) {
                Err(error) if !is_message_to_answer => {
                    content.push(history.substitute_placeholder_text("image", &path, &error))
                }
                image => content.images.push(image?),
            }
        }
        match role {
            Role::System | Role::User => history.push(content.into_chat_message(role)),
            Role::Assistant => {
                let calls = self.tool_calls.into_iter().flatten().enumerate();
                let to_tool_call = |(index, call): (usize, OllamaMessageToolCall)| ToolCall {
                    id: call.id.unwrap_or_else(|| format!("{json_path}.tool_calls[{index}]")),
                    name: call.function.name,
                    arguments: call.function.arguments.to_string(),
                };
                let turn = content
                    .into_chat_message(role)
                    .with_tool_calls(calls.map(to_tool_call).collect());
                pending_calls.extend(turn.tool_calls().iter().cloned());
                history.push(turn.with_reasoning(self.thinking.unwrap_or_default()));
            }
            Role::Tool => {
                let matches_result = |call: &ToolCall| match (&self.tool_call_id, &self.tool_name) {
                    (Some(id), _) => call.id == *id,
                    (None, Some(name)) => call.name == *name,
                    (None, None) => true,
                };
                let matched_call = pending_calls
                    .iter()
                    .position(matches_result)
                    .and_then(|index| pending_calls.remove(index));
                match self.tool_call_id.or(matched_call.map(|call| call.id)) {
                    Some(id) => history.push_tool_result(id, content),
                    // The client has truncated the matching call from its history.
                    None => {
                        content.prepend("[Tool result]\n");
                        history.push(content.into_chat_message(Role::User));
                    }
                }
            }
        }
        Ok(())
    }
}

impl OllamaCommonRequestFields {
    /// Handles a request without a prompt, which in Ollama's API loads the model, or unloads it if `keep_alive` is 0.
    async fn load_or_unload_model(
        self,
        generation: &GenerationRequestContext,
        is_generate_endpoint: bool,
    ) -> Result<Response, ApiError> {
        let raw = self.logprobs.apply_to(RawInferenceRequest::default())?;
        validate_logprobs(raw.top_logprobs, false)?;
        let keep_alive = parse_keep_alive(&self.keep_alive)?;
        let model = apply_model_keep_alive(generation, self.model, keep_alive).await?;
        let reason = if keep_alive == Some(KeepAlive::For(0)) { "unload" } else { "load" };
        let mut line =
            OllamaEncoder { is_generate_endpoint, model }.response_line(String::new(), Vec::new());
        (line["done"], line["done_reason"]) = (true.into(), reason.into());
        Ok(Json(line).into_response())
    }

    fn into_request_and_encoder(
        self,
        raw: RawInferenceRequest,
        mut substitutions: UnreadableContentSubstitutions,
        is_generate_endpoint: bool,
    ) -> Result<(ParsedGenerationRequest, OllamaEncoder), ApiError> {
        // Ollama's own client sends every field, also empty ones.
        for (name, _) in self.unknown.iter().filter(|(_, it)| !is_empty_value(it)) {
            substitutions.record_substitution(name, SubstitutionAction::Omitted, name, 1);
        }
        let mut options = self.options.unwrap_or_default();
        let context_tokens =
            options.get("num_ctx").and_then(|tokens| usize::try_from(tokens.as_u64()?).ok());
        let raw = RawInferenceRequest {
            load: ModelLoadOptions {
                keep_alive: parse_keep_alive(&self.keep_alive)?,
                context_tokens,
            },
            memory: self.bizra.as_ref().and_then(|bizra| bizra.memory),
            retrieval: self.bizra.map(|bizra| bizra.retrieval()).unwrap_or_default(),
            ..raw
        };
        if let Some(tokens) = options.remove("num_predict") {
            options.insert("max_tokens".to_owned(), tokens);
        }
        options.insert("think".to_owned(), self.think);
        let options = RequestParameters::from_request_body(
            &Value::Object(options),
            &[&["think"], &RUNNER_OPTIONS],
        );
        let raw = self.logprobs.apply_to(raw)?;
        let raw = options
            .and_then(|it| it.apply_to(raw))
            .map_err(|error| rewrite_error_field_path(error, is_generate_endpoint))?;
        let format = match self.format {
            Value::Null => None,
            Value::String(text) if text.is_empty() => None,
            Value::String(text) if text == "json" => Some(StructuredOutputFormat::JsonObject),
            schema => Some(StructuredOutputFormat::JsonSchema(schema)),
        };
        let model = self.model.clone().unwrap_or_else(|| AUTO.to_owned());
        let raw = RawInferenceRequest { format: format.or(raw.format), ..raw };
        let request = ParsedGenerationRequest::with_compat_api_defaults(
            raw,
            self.model,
            self.stream.or(Some(true)),
        );
        Ok((
            ParsedGenerationRequest { substitutions, ..request },
            OllamaEncoder { is_generate_endpoint, model },
        ))
    }
}

/// Parses `keep_alive`: a number of seconds or a Go-style duration string.
fn parse_keep_alive(value: &Value) -> Result<Option<KeepAlive>, ApiError> {
    let parse_seconds = |text: &str| {
        text.parse().ok().or_else(|| Some(text.parse::<jiff::SignedDuration>().ok()?.as_secs_f64()))
    };
    match value.as_f64().or_else(|| value.as_str().and_then(parse_seconds)) {
        Some(seconds) if seconds.is_finite() => Ok(Some(KeepAlive::from_seconds(seconds))),
        _ if value.is_null() => Ok(None),
        _ => Err(invalid_field(
            "keep_alive",
            "keep_alive must be a number of seconds, or a duration such as 10m",
        )),
    }
}

/// Loads or unloads a model, and returns its name as it appears in the model list.
async fn apply_model_keep_alive(
    generation: &GenerationRequestContext,
    model: Option<String>,
    keep_alive: Option<KeepAlive>,
) -> Result<String, ApiError> {
    let GenerationRequestContext { app, deadline, client, .. } = generation;
    Ok(app
        .handles
        .inference
        .keep_alive(*deadline, *client, model.filter(|name| name != AUTO), keep_alive)
        .await??)
}

/// Rewrites the error's field path to the field names of the Ollama API.
fn rewrite_error_field_path(error: ApiError, is_generate_endpoint: bool) -> ApiError {
    let Some(field) = error.details().and_then(|path| path.strip_prefix("$.")) else {
        return error;
    };
    let path = match field {
        "prompt" | "history" | "images" if !is_generate_endpoint => "messages".to_owned(),
        "response_format" => "format".to_owned(),
        "reasoning_effort" => "think".to_owned(),
        "max_tokens" => "options.num_predict".to_owned(),
        "prompt" | "history" | "images" | "system" | "suffix" | "tools" | "model" | "logprobs"
        | "top_logprobs" => return error,
        // All other parameters are nested under `options`.
        option => format!("options.{option}"),
    };
    error.with_details(format!("$.{path}"))
}

/// Encodes an answer as Ollama's newline-delimited JSON.
#[derive(Debug)]
struct OllamaEncoder {
    /// Whether the request is for `/api/generate` rather than `/api/chat`.
    is_generate_endpoint: bool,
    model: String,
}

impl OllamaEncoder {
    fn response_line(&self, text: String, tool_calls: Vec<Value>) -> Value {
        let mut line = json!({
            "model": self.model, "created_at": format_timestamp(clock::now_ms()), "done": false,
        });
        if self.is_generate_endpoint {
            line["response"] = text.into();
            return line;
        }
        line["message"] = json!({ "role": "assistant", "content": text });
        if !tool_calls.is_empty() {
            line["message"]["tool_calls"] = tool_calls.into();
        }
        line
    }

    /// Returns the field of `line` that holds the reasoning.
    fn reasoning_field_mut<'l>(&self, line: &'l mut Value) -> &'l mut Value {
        if self.is_generate_endpoint {
            &mut line["thinking"]
        } else {
            &mut line["message"]["thinking"]
        }
    }

    /// Builds the final line, including the text and reasoning unless they were already streamed.
    fn final_response_line(
        &mut self,
        finished: AnswerWithRequestChanges,
        was_text_streamed: bool,
    ) -> Value {
        let times = finished.answer.times;
        let nanos = |time_ms: f64| (time_ms * 1e6).round() as u64;
        let completion = FinishedCompletion::from(finished);
        self.model = completion.model;
        let call_to_json = |call: ToolCall| {
            let function = json!({ "name": call.name, "arguments": call.arguments_object() });
            json!({ "id": call.id, "function": function })
        };
        let calls = completion.tool_calls.into_iter().map(call_to_json).collect();
        let mut line = self
            .response_line(if was_text_streamed { String::new() } else { completion.text }, calls);
        let final_fields = json!({
            "done": true,
            "done_reason": if completion.finish_reason == "length" { "length" } else { "stop" },
            "total_duration": nanos(times.total_ms()),
            "load_duration": nanos(times.loading_ms),
            "prompt_eval_count": completion.prompt_tokens,
            "prompt_eval_duration": nanos(times.prefill_ms),
            "eval_count": completion.completion_tokens,
            "eval_duration": nanos(times.generating_ms()),
            "bizra": completion.metadata,
        });
        for (key, value) in final_fields.as_object().into_iter().flatten() {
            line[key] = value.clone();
        }
        if !(was_text_streamed || completion.reasoning.is_empty()) {
            *self.reasoning_field_mut(&mut line) = completion.reasoning.into();
        }
        if !completion.logprobs.is_empty() {
            line["logprobs"] = listed_logprobs(&completion.logprobs).into();
        }
        line
    }
}

/// Content type of Ollama's streams.
const NDJSON: &str = "application/x-ndjson";

impl ResponseEncoder for OllamaEncoder {
    fn content_type(&self) -> &'static str {
        NDJSON
    }

    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        self.final_response_line(finished, false).into()
    }

    fn start(&mut self, _: EnvelopeId) -> String {
        String::new()
    }

    fn record_model_and_prompt_tokens(&mut self, model: String, _prompt_tokens: usize) {
        self.model = model;
    }

    fn reasoning_delta(&mut self, reasoning: String) -> String {
        let mut line = self.response_line(String::new(), Vec::new());
        *self.reasoning_field_mut(&mut line) = reasoning.into();
        format!("{line}\n")
    }

    fn text_delta(&mut self, text: String) -> String {
        #[derive(Serialize)]
        struct TextDeltaJsonLine<'l> {
            model: &'l str,
            created_at: Option<String>,
            done: bool,
            #[serde(flatten)]
            text: GenerateOrChatText,
        }
        #[derive(Serialize)]
        #[serde(rename_all = "lowercase")]
        enum GenerateOrChatText {
            Response(String),
            Message { role: &'static str, content: String },
        }
        let text = match self.is_generate_endpoint {
            true => GenerateOrChatText::Response(text),
            false => GenerateOrChatText::Message { role: "assistant", content: text },
        };
        let created_at = format_timestamp(clock::now_ms());
        json_with_prefix_and_suffix(
            &[],
            &TextDeltaJsonLine { model: &self.model, created_at, done: false, text },
            "\n",
        )
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        format!("{}\n", self.final_response_line(finished, true))
    }

    fn encode_stream_error(&mut self, error: ApiError, request_id: &str) -> String {
        format!("{}\n", ErrorFormat::Ollama.render(&error, request_id).1)
    }

    fn map_error(&self, error: ApiError) -> ApiError {
        rewrite_error_field_path(error, self.is_generate_endpoint)
    }

    /// Returns a line with empty text, as Ollama itself sends, because its clients parse every line as JSON.
    fn encode_keep_alive(&mut self, _comment: &str) -> String {
        self.text_delta(String::new())
    }
}

/// Ollama version response.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OllamaVersion)]
pub(in crate::http) struct OllamaVersion {
    /// Emulated Ollama version.
    version: &'static str,
}

/// Returns the Ollama version that this node emulates.
#[utoipa::path(get, path = "/api/version", responses((status = 200, body = OllamaVersion)))]
pub(super) async fn version() -> Json<OllamaVersion> {
    Json(OllamaVersion { version: VERSION })
}

/// Ollama model list.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OllamaModels)]
pub(in crate::http) struct OllamaModels {
    /// Models with their name, last-seen time and details.
    #[schema(value_type = Vec<AnyJson>)]
    models: Vec<Value>,
}

/// Lists available models (Ollama API).
#[utoipa::path(get, path = "/api/tags", responses((status = 200, body = OllamaModels)))]
pub(super) async fn tags(
    IdentifiedClient(client): IdentifiedClient,
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<OllamaModels>, ApiError> {
    let models = app.allowed_models(client, deadline).await?;
    let with_auto = model_info_for_auto_routing(&models).into_iter().chain(models);
    Ok(Json(OllamaModels {
        models: with_auto.map(|model| ollama_model_list_entry(&model)).collect(),
    }))
}

/// Lists loaded models (Ollama API).
#[utoipa::path(get, path = "/api/ps", responses((status = 200, body = OllamaModels)))]
pub(super) async fn list_loaded_models(
    IdentifiedClient(client): IdentifiedClient,
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<OllamaModels>, ApiError> {
    let models = app.allowed_models(client, deadline).await?;
    let loaded = models.iter().filter(|model| model.is_loaded);
    Ok(Json(OllamaModels { models: loaded.map(loaded_model_list_entry).collect() }))
}

/// Returns the `auto` pseudo-model, with the properties of the first model that is not an encoder (such as an embedding model).
fn model_info_for_auto_routing(models: &[ModelInfo]) -> Option<ModelInfo> {
    Some(ModelInfo { name: AUTO.to_owned(), ..models.iter().find(|it| !it.is_encoder())?.clone() })
}

fn ollama_model_list_entry(model: &ModelInfo) -> Value {
    json!({
        "name": model.name,
        "model": model.name,
        "modified_at": format_timestamp(i64::try_from(model.last_seen_ms).unwrap_or(i64::MAX)),
        "size": model.footprint.file_bytes,
        // The `ollama` CLI shows a prefix of the digest as the model ID.
        "digest": domain_separated_digest(model.name.as_bytes()).to_hex(),
        "details": model_details_json(model),
        "context_length": model.context_length,
    })
}

fn loaded_model_list_entry(model: &ModelInfo) -> Value {
    // The `ollama` CLI prints "Forever" for more than twenty years.
    const FOREVER_MS: i64 = 100 * 365 * 86_400_000;
    let expires_ms = model.footprint.expires_ms.and_then(|ms| i64::try_from(ms).ok());
    let mut entry = ollama_model_list_entry(model);
    entry["size"] = model.footprint.bytes.into();
    entry["size_vram"] = model.footprint.gpu_bytes.into();
    entry["expires_at"] =
        json!(format_timestamp(expires_ms.unwrap_or_else(|| clock::now_ms() + FOREVER_MS)));
    entry
}

fn model_details_json(model: &ModelInfo) -> Value {
    json!({
        "format": "gguf",
        "family": "",
        "parameter_size": model.parameters.map(format_parameter_count).unwrap_or_default(),
        "quantization_level": model.quantization.as_deref().unwrap_or_default(),
    })
}

/// Formats a parameter count, such as 135000000 as `135M`.
fn format_parameter_count(parameters: u64) -> String {
    match parameters {
        0..1_000_000_000 => format!("{}M", parameters / 1_000_000),
        _ => format!("{}.{}B", parameters / 1_000_000_000, parameters / 100_000_000 % 10),
    }
}

/// Request that names a model to show or delete.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaShowRequest, examples(json!({ "model": "bizra-demo" })))]
pub(in crate::http) struct OllamaShowOrDeleteRequest {
    /// Model name.
    model: Option<String>,
    /// Alias of `model`, used by older clients.
    name: Option<String>,
}

/// Model details and capabilities.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OllamaModel)]
pub(in crate::http) struct OllamaShowResponse {
    /// File format, parameter size and quantization.
    #[schema(value_type = AnyJson)]
    details: Value,
    /// Parameter count and context length.
    #[schema(value_type = AnyJson)]
    model_info: Value,
    /// Any of `completion`, `tools`, `vision`, `insert`, `embedding`, `rerank` and `decision`.
    capabilities: Vec<&'static str>,
}

/// Returns the details of a model (Ollama API).
#[utoipa::path(
    post,
    path = "/api/show",
    request_body = OllamaShowOrDeleteRequest,
    responses((status = 200, body = OllamaShowResponse), (status = 404, description = "Model not found.")),
)]
pub(super) async fn show(
    IdentifiedClient(client): IdentifiedClient,
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<OllamaShowOrDeleteRequest>,
) -> Result<Json<OllamaShowResponse>, ApiError> {
    let mut models = app.allowed_models(client, deadline).await?;
    models.extend(model_info_for_auto_routing(&models));
    let requested_name =
        [request.model, request.name].into_iter().flatten().find(|it| !it.is_empty());
    let model = requested_name.and_then(|name| find_model(&models, &name)).ok_or_else(|| {
        let error = "model not found; GET /api/tags lists the available models";
        ApiError::new(StatusCode::NOT_FOUND, "UNKNOWN_MODEL", error)
    })?;
    Ok(Json(OllamaShowResponse {
        details: model_details_json(model),
        model_info: json!({
            "general.architecture": "bizra",
            "general.parameter_count": model.parameters,
            "bizra.context_length": model.context_length,
        }),
        capabilities: model.capabilities(),
    }))
}

/// Request to pull a model.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaPullRequest, examples(json!({ "model": "smollm2-135m-instruct" })))]
pub(in crate::http) struct OllamaPullRequest {
    /// `hf.co/OWNER/REPO[:QUANT]`, or a name in `bizra models list`.
    model: Option<String>,
    /// Alias of `model`, used by older clients.
    name: Option<String>,
    /// Whether to stream progress as newline-delimited JSON. Default: true.
    stream: Option<bool>,
}

/// Progress of a pull.
#[derive(Debug, ToSchema)]
#[schema(as = OllamaPull)]
#[expect(dead_code, reason = "schema-only type for the output of `pull_status_line`")]
pub(in crate::http) struct OllamaPullProgress {
    /// Current stage of the model download; `success` when finished.
    status: String,
    /// Identifier of the download.
    digest: Option<String>,
    /// Total size of the download, in bytes.
    total: Option<u64>,
    /// Bytes downloaded so far.
    completed: Option<u64>,
}

/// Interval between polls of a pull's progress.
const PULL_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Pulls a model to this machine (Ollama API).
///
/// The pull continues if the client disconnects. Requires the node's token, which Ollama's Python client sends from
/// `OLLAMA_API_KEY`.
#[utoipa::path(
    post,
    path = "/api/pull",
    request_body = OllamaPullRequest,
    responses(
        (status = 200, content((OllamaPullProgress = "application/json"), ("application/x-ndjson"))),
        (status = 404, description = "Unknown model name."),
        (status = 409, description = "The pull failed. A stream reports the error in its last line instead."),
    ),
)]
pub(super) async fn pull(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<OllamaPullRequest>,
) -> Result<Response, ApiError> {
    let requested_name =
        [request.model, request.name].into_iter().flatten().find(|it| !it.is_empty());
    let requested_name = requested_name.unwrap_or_default();
    let name = parse_model_name(&requested_name)?;
    let initial_info = app.handles.models.pull(deadline, name, None).await??;
    let id = initial_info.id.clone();
    // Stream state: the current progress (`None` once finished) and the last progress sent.
    let updates =
        futures_util::stream::unfold((Some(initial_info), None), move |(next, last_sent)| {
            let (app, id) = (app.clone(), id.clone());
            async move {
                let mut info: PullInfo = next?;
                while last_sent.as_ref() == Some(&info) {
                    tokio::time::sleep(PULL_POLL_INTERVAL).await;
                    let poll_deadline = Deadline::after(app.limits.get().request_timeout);
                    match app.handles.models.find(poll_deadline, id.clone()).await {
                        Ok(Ok(latest)) => info = latest,
                        // Only recent pulls are tracked, so a slow reader can miss the end of its own.
                        Ok(Err(error)) => {
                            return Some((json!({ "error": error.to_string() }), (None, None)));
                        }
                        // The pull continues while the actor is unavailable, so keep polling.
                        Err(_) => {}
                    }
                }
                let is_finished = info.ended_ms.is_some();
                Some((pull_status_line(&info), ((!is_finished).then(|| info.clone()), Some(info))))
            }
        });
    if request.stream == Some(false) {
        let last = updates.fold(Value::Null, |_, line| std::future::ready(line)).await;
        return match last["error"].as_str() {
            Some(error) => {
                Err(ApiError::new(StatusCode::CONFLICT, "PULL_FAILED", error.to_owned()))
            }
            None => Ok(Json(last).into_response()),
        };
    }
    let lines = updates.map(|line| Ok::<_, Infallible>(format!("{line}\n")));
    let body = axum::body::Body::from_stream(lines);
    Ok(([(CONTENT_TYPE, NDJSON)], body).into_response())
}

/// Deletes a model from this machine (Ollama API).
#[utoipa::path(
    delete,
    path = "/api/delete",
    request_body = OllamaShowOrDeleteRequest,
    responses(
        (status = 200, body = Object),
        (status = 404, description = "Model not found."),
        (status = 409, description = "The model is in use or being pulled."),
    ),
)]
pub(super) async fn delete(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<OllamaShowOrDeleteRequest>,
) -> Result<Json<Value>, ApiError> {
    let requested_name = [request.model, request.name]
        .into_iter()
        .flatten()
        .find(|it| !it.is_empty())
        .unwrap_or_default();
    let name = parse_model_name(requested_name.strip_suffix(":latest").unwrap_or(&requested_name))?;
    app.handles.models.remove(deadline, name, false).await??;
    Ok(Json(json!({})))
}

/// Converts pull progress to an Ollama status line.
fn pull_status_line(info: &PullInfo) -> Value {
    match (info.state, info.stage) {
        (PullState::Done, _) => json!({ "status": "success" }),
        (PullState::Cancelled, _) => json!({ "error": "the pull was cancelled" }),
        (PullState::Failed, _) => json!({ "error": info.reason }),
        (PullState::Running, Some(PullStage::Downloading | PullStage::Pausing)) => json!({
            "status": format!("pulling {}", info.name),
            // The `ollama` CLI shows one progress bar per digest.
            "digest": format!("sha256:{}", domain_separated_digest(info.name.as_str().as_bytes())),
            "total": info.total,
            "completed": info.bytes,
        }),
        (PullState::Running, Some(PullStage::Checking | PullStage::Verifying)) => {
            json!({ "status": "verifying sha256 digest" })
        }
        (PullState::Running, Some(PullStage::Converting)) => {
            json!({ "status": "converting model" })
        }
        (PullState::Running | PullState::Queued, _) => json!({ "status": "pulling manifest" }),
    }
}

/// Texts to embed.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OllamaEmbedRequest, examples(json!({ "input": "ask before you act" })))]
pub(in crate::http) struct EmbedRequest {
    /// One text or several; `/api/embeddings` calls it `prompt`. Without any, the model is only loaded or unloaded.
    #[serde(default, alias = "prompt")]
    #[schema(value_type = Option<AnyJson>)]
    input: Value,
    /// Time to keep the model loaded, as in `/api/chat`.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    keep_alive: Value,
    /// Model, dimensions and truncation.
    #[serde(flatten)]
    options: EmbeddingOptions,
}

/// Ollama embedding response, with one embedding per input, in order.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = OllamaEmbeddings)]
pub(in crate::http) struct OllamaEmbeddings {
    /// Model that computed the embeddings.
    model: String,
    /// L2-normalized vectors.
    embeddings: Vec<Vec<f32>>,
    /// Number of input tokens.
    prompt_eval_count: usize,
    /// Vendor field with the model digest and the id of the signed envelope; `null` if there was no input.
    #[schema(required)]
    bizra: Option<EmbedOrRerankMetadata>,
}

/// The embedding of one text.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OllamaEmbedding)]
pub(in crate::http) struct OllamaEmbedding {
    /// The L2-normalized vector; empty if there was no prompt.
    embedding: Vec<f32>,
}

impl EmbedRequest {
    async fn embed(
        self,
        generation: &GenerationRequestContext,
        field_path: &str,
    ) -> Result<OllamaEmbeddings, ApiError> {
        let keep_alive = parse_keep_alive(&self.keep_alive)?;
        let is_empty = self.input.is_null() || self.input == "" || self.input == json!([]);
        if is_empty && self.options.model.as_ref().is_some_and(|name| name != AUTO) {
            let model = apply_model_keep_alive(generation, self.options.model, keep_alive).await?;
            return Ok(OllamaEmbeddings { model, ..OllamaEmbeddings::default() });
        }
        let answer = self
            .options
            .embed(
                generation,
                parse_inputs(self.input, field_path)?,
                field_path,
                ModelLoadOptions { keep_alive, context_tokens: None },
            )
            .await?;
        let (bizra, generated) = (Some((&*answer).into()), answer.generated);
        let embeddings = generated.vectors.into_iter().map(|vector| vector.0).collect();
        Ok(OllamaEmbeddings {
            model: generated.model,
            embeddings,
            prompt_eval_count: generated.prompt_tokens,
            bizra,
        })
    }
}

/// Computes embeddings (Ollama API).
#[utoipa::path(
    post,
    path = "/api/embed",
    request_body = EmbedRequest,
    responses(
        (status = 200, body = OllamaEmbeddings),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space."),
    ),
)]
pub(super) async fn embed_texts(
    generation: GenerationRequestContext,
    JsonBody(request): JsonBody<EmbedRequest>,
) -> Result<Json<OllamaEmbeddings>, ApiError> {
    request.embed(&generation, "input").await.map(Json)
}

/// Computes one embedding (legacy Ollama API).
#[utoipa::path(
    post,
    path = "/api/embeddings",
    request_body = EmbedRequest,
    responses(
        (status = 200, body = OllamaEmbedding),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space."),
    ),
)]
pub(super) async fn embed_text(
    generation: GenerationRequestContext,
    JsonBody(request): JsonBody<EmbedRequest>,
) -> Result<Json<OllamaEmbedding>, ApiError> {
    if request.input.is_array() {
        return Err(invalid_field(
            "prompt",
            "prompt must be a single string; use /api/embed for multiple inputs",
        ));
    }
    let embedding =
        request.embed(&generation, "prompt").await?.embeddings.pop().unwrap_or_default();
    Ok(Json(OllamaEmbedding { embedding }))
}
