//! Anthropic-compatible Messages API (`/v1/messages`), used by Anthropic's SDKs and Claude Code.

use axum::Json;
use axum::response::Response;
use bizra_api::schema::AnyJson;
use bizra_domain::inference::conversation::{ChatMessage, Role};
use bizra_domain::inference::estimate;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::tools::{StructuredOutputFormat, Tool, ToolCall, ToolChoice};
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use bizra_protocol::Api;
use bizra_protocol::opaque::ReasoningState;
use hyper::HeaderMap;
use hyper::header::HeaderName;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::body::{JsonObjectBody, deserialize_value, field_names};
use crate::http::documents::ExtractedPdfTexts;
use crate::http::error::{ApiError, invalid_field};
use crate::http::error_format::ErrorFormat;
use crate::http::forward::ForwardableRequest;
use crate::http::generation::{
    AnswerWithRequestChanges, GenerationRequestContext, ParsedGenerationRequest, ResponseEncoder,
    sse_event,
};
use crate::http::history::{
    ChatHistoryBuilder, MessageContentOrigin, ParsedMessageContent, SubstitutionAction,
    take_string, trailing_user_message_index,
};
use crate::http::openai::completion_response::FinishedCompletion;
use crate::http::openai::models::AUTO;
use crate::http::parameters::RequestParameters;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Generate,
            [routes!(create)],
        )
        .allow_guests()
        .allow_api_keys(),
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Act,
            [routes!(count_tokens)],
        )
        .allow_guests()
        .allow_api_keys(),
    ]
}

/// A Messages API request. Unknown parameters are left out of a translated request, and reported.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = AnthropicMessagesRequest, examples(json!({
    "messages": [{ "role": "user", "content": "The function returns" }], "max_tokens": 16,
})))]
pub(in crate::http) struct MessagesRequest {
    /// Conversation, oldest first: text, tool calls and tool results.
    #[schema(min_items = 1)]
    messages: Vec<AnthropicMessage>,
    /// System prompt: a string or a list of text blocks.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    system: Value,
    /// Model id from `/v1/models`. If `auto` or omitted, the node chooses.
    #[schema(min_length = 1, max_length = 256)]
    model: Option<String>,
    /// Tools that the model may call. Tools that only Anthropic's servers can run, such as web search, are omitted, or
    /// rejected if there is no other tool.
    tools: Option<Vec<AnthropicTool>>,
    /// Tool use policy: `{"type": "auto"}`, `any`, `none`, or `tool` with a `name`.
    tool_choice: Option<AnthropicToolChoice>,
    /// Sequences that stop generation.
    stop_sequences: Option<Vec<String>>,
    /// Reasoning mode. `{"type": "enabled"}` or `adaptive` returns the model's reasoning; `disabled` turns reasoning
    /// off.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    #[expect(
        dead_code,
        reason = "for the schema; the encoder and the shared parameters read it from the body"
    )]
    thinking: Value,
    /// Reasoning effort (`effort`) and structured output format (`format`).
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    output_config: Value,
    /// Structured output format; the older name of `output_config.format`.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    output_format: Value,
    /// Whether to stream the answer as server-sent events.
    stream: Option<bool>,
}

/// A message in the conversation.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = AnthropicMessage, examples(json!({ "role": "user", "content": "The function returns" })))]
pub(in crate::http) struct AnthropicMessage {
    /// Author of the message.
    #[schema(pattern = "^(user|assistant|system)$")]
    role: String,
    /// A string, or a list of blocks: text, images, documents, reasoning, tool calls and tool results. Unsupported
    /// blocks in earlier messages are replaced with a placeholder text.
    #[schema(value_type = AnyJson)]
    content: Value,
}

/// A tool definition.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = AnthropicTool, examples(json!({ "name": "add", "input_schema": { "type": "object" } })))]
pub(in crate::http) struct AnthropicTool {
    /// Tool name.
    #[schema(min_length = 1, max_length = 128)]
    name: Option<String>,
    /// Description of the tool, for the model.
    description: Option<String>,
    /// JSON Schema of the tool's input. A tool without one is treated as an Anthropic server tool.
    #[schema(value_type = Option<AnyJson>)]
    input_schema: Option<Value>,
    /// Type of an Anthropic-defined tool, which has no schema.
    r#type: Option<String>,
    /// Whether a server that can is to constrain the input to the schema.
    strict: Option<bool>,
}

/// Policy that controls whether the model must call a tool.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = AnthropicToolChoice, examples(json!({ "type": "auto" })))]
pub(in crate::http) struct AnthropicToolChoice {
    /// Tool choice mode.
    #[schema(pattern = "^(auto|any|tool|none)$")]
    r#type: String,
    /// Name of the tool to call, if `type` is `tool`.
    name: Option<String>,
    /// Whether to limit an answer to one tool call.
    disable_parallel_tool_use: Option<bool>,
}

/// A Messages API response.
#[derive(Debug, ToSchema)]
#[schema(as = AnthropicMessageObject)]
#[expect(dead_code, reason = "schema-only type for the JSON that `AnthropicEncoder` builds")]
pub(in crate::http) struct MessageObject {
    /// `msg_` followed by the 32 hex digits of the envelope id. `/api/v1/pci/envelope/{id}` accepts it.
    id: String,
    /// Always `message`.
    r#type: String,
    /// Always `assistant`.
    role: String,
    /// The model that answered.
    model: String,
    /// Content blocks: reasoning if requested, text if any, and tool calls.
    #[schema(value_type = Vec<AnyJson>)]
    content: Vec<Value>,
    /// Stop reason: `end_turn`, `max_tokens`, `tool_use`, or `stop_sequence` if the backend reports it.
    stop_reason: String,
    /// The stop sequence that matched, if any.
    stop_sequence: Option<String>,
    /// Token usage, as counted by the model.
    #[schema(value_type = AnyJson)]
    usage: Value,
    /// Vendor field with routing details, timings and the signed envelope that proves the answer.
    #[schema(value_type = AnyJson)]
    bizra: Value,
}

/// Creates a message (Anthropic-compatible).
///
/// The response has a signed proof in `bizra`. With `"stream": true` it is a stream of Anthropic events, from
/// `message_start` to `message_stop`. Each tool call is sent complete, after the text, once it has passed the gates.
///
/// A backend with this API gets the request as it is, and its answer is returned as it came.
#[utoipa::path(
    post,
    path = "/v1/messages",
    request_body = MessagesRequest,
    responses(
        (status = 200, content((MessageObject = "application/json"), ("text/event-stream"))),
        (status = 403, description = "The gates rejected the prompt or the answer, or the host or origin \
                                      is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space."),
    ),
)]
pub(super) async fn create(
    generation: GenerationRequestContext,
    headers: HeaderMap,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Response, ApiError> {
    let documents = ExtractedPdfTexts::extract_from_request(&body, &generation).await;
    let parsed = parse_request(&body, &headers, &documents);
    let encoder = Box::new(AnthropicEncoder {
        model: body["model"].as_str().unwrap_or(AUTO).to_owned(),
        include_reasoning: ["enabled", "adaptive"].iter().any(|it| body["thinking"]["type"] == *it),
        ..AnthropicEncoder::default()
    });
    let betas: Vec<_> =
        headers.get_all("anthropic-beta").iter().filter_map(|it| it.to_str().ok()).collect();
    let betas = Some(betas.join(",")).filter(|it| !it.is_empty());
    let request =
        ForwardableRequest { api: Api::Messages, body, betas, documents, parsed, encoder };
    request.generate_response(generation).await
}

/// Estimated token count of a request.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = AnthropicTokenCount)]
pub(in crate::http) struct TokenCount {
    /// Number of input tokens, including the system prompt and tools.
    input_tokens: usize,
}

/// Estimates the token count of a conversation.
///
/// The estimate is based on length; no model is invoked.
#[utoipa::path(
    post,
    path = "/v1/messages/count_tokens",
    request_body = MessagesRequest,
    responses((status = 200, body = TokenCount)),
)]
pub(super) async fn count_tokens(
    generation: GenerationRequestContext,
    headers: HeaderMap,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Json<TokenCount>, ApiError> {
    let documents = ExtractedPdfTexts::extract_from_request(&body, &generation).await;
    let request = parse_request(&body, &headers, &documents)?
        .raw
        .validate(&generation.app.limits.get().prompts);
    let request = request.map_err(|error| to_anthropic_error_path(error.into()))?;
    Ok(Json(TokenCount { input_tokens: estimate::estimate_prompt_tokens(&request) }))
}

/// Prefixes of the `type` of Anthropic's built-in tools that the client executes, such as `bash_`. Requests give no
/// input schema for them, because Anthropic's models already know it.
const CLIENT_TOOL_PREFIXES: [&str; 4] = ["bash_", "text_editor_", "computer_", "memory_"];

/// Request header by which Claude Code is recognized.
pub(super) const X_CLAUDE_CODE_SESSION_ID: HeaderName =
    HeaderName::from_static("x-claude-code-session-id");

/// Prefix of the billing line that Claude Code puts at the start of its system prompt. The line changes with each
/// request, so passing it to the model would prevent prompt cache hits.
const BILLING_HEADER: &str = "x-anthropic-billing-header:";

/// Parses a request body.
pub(super) fn parse_request(
    body: &Value,
    headers: &HeaderMap,
    documents: &ExtractedPdfTexts,
) -> Result<ParsedGenerationRequest, ApiError> {
    let generation_params =
        RequestParameters::from_request_body(body, &[field_names::<MessagesRequest>()])?
            .without_extra();
    let request: MessagesRequest = deserialize_value(body)?;
    let (mut tools, mut server_tools) = (Vec::new(), Vec::new());
    for (index, tool) in request.tools.into_iter().flatten().enumerate() {
        let AnthropicTool { name, description, input_schema, r#type, strict } = tool;
        let is_client_tool =
            |kind: &String| CLIENT_TOOL_PREFIXES.iter().any(|prefix| kind.starts_with(prefix));
        match input_schema {
            Some(parameters) => {
                tools.push(Tool {
                    name: name.unwrap_or_default(),
                    description,
                    parameters,
                    is_strict: strict == Some(true),
                });
            }
            None if r#type.as_ref().is_some_and(is_client_tool) => {
                let error = "Anthropic-defined tools are not supported; describe the tool with an input_schema";
                return Err(invalid_field(format!("tools[{index}].type"), error));
            }
            None => server_tools.push((format!("tools[{index}]"), r#type.unwrap_or_default())),
        }
    }
    let mut history = ChatHistoryBuilder::new(documents, &tools);
    if !request.system.is_null() {
        let system = history
            .parse_content(request.system, "system", MessageContentOrigin::Earlier(Role::System))?
            .into_chat_message(Role::System);
        let without_billing_line = system
            .text()
            .strip_prefix(BILLING_HEADER)
            .map(|it| it.split_once('\n').unwrap_or_default().1);
        history.push(without_billing_line.map(ChatMessage::system).unwrap_or(system));
    }
    // Claude Code appends the next input to a rejected message, so that message would be rejected forever.
    let new_input = trailing_user_message_index(request.messages.iter().map(|it| it.role.as_str()))
        .filter(|_| !headers.contains_key(X_CLAUDE_CODE_SESSION_ID));
    for (index, message) in request.messages.into_iter().enumerate() {
        add_message(
            &mut history,
            message,
            &format!("messages[{index}]"),
            new_input == Some(index),
        )?;
    }
    let (raw, mut substitutions) =
        history.finish().map_err(|error| to_anthropic_error_path(error.into()))?;
    substitutions.record_omitted_hosted_tools(&server_tools, !tools.is_empty())?;
    let raw = generation_params.apply_to(raw)?;
    let choice = request.tool_choice.as_ref();
    let tool_choice = match choice.map(|choice| (choice.r#type.as_str(), &choice.name)) {
        None | Some(("auto", _)) => ToolChoice::Auto,
        Some(("any", _)) => ToolChoice::Required,
        Some(("tool", Some(name))) => ToolChoice::Named(name.clone()),
        Some(("none", _)) => {
            tools.clear();
            ToolChoice::Auto
        }
        Some(_) => {
            return Err(invalid_field(
                "tool_choice",
                "type must be auto, any, none, or tool with a name",
            ));
        }
    };
    let output = request.output_config;
    let legacy_format = Some(request.output_format).filter(|format| !format.is_null());
    let mut format = legacy_format.unwrap_or_else(|| output["format"].clone());
    let format = match format["type"].as_str() {
        Some("json_schema") => Some(StructuredOutputFormat::JsonSchema(format["schema"].take())),
        None if format.is_null() => None,
        _ => {
            let error = "format type must be json_schema";
            return Err(invalid_field("output_config.format.type", error));
        }
    };
    let raw = RawInferenceRequest {
        tools,
        tool_choice,
        parallel_tool_calls: choice.and_then(|it| it.disable_parallel_tool_use).map(|it| !it),
        format: raw.format.or(format),
        stop: request.stop_sequences.unwrap_or(raw.stop),
        ..raw
    };
    let parsed =
        ParsedGenerationRequest::with_compat_api_defaults(raw, request.model, request.stream);
    Ok(ParsedGenerationRequest { substitutions, ..parsed })
}

/// Appends a message to the conversation. Each tool result becomes a separate message.
fn add_message(
    history: &mut ChatHistoryBuilder<'_>,
    message: AnthropicMessage,
    json_path: &str,
    is_message_to_answer: bool,
) -> Result<(), ApiError> {
    let role = Role::from_name(&message.role).filter(|role| *role != Role::Tool);
    let role = role.ok_or_else(|| {
        invalid_field(format!("{json_path}.role"), "role must be user, assistant or system")
    })?;
    let source = if is_message_to_answer {
        MessageContentOrigin::NewInput
    } else {
        MessageContentOrigin::Earlier(role)
    };
    let Value::Array(blocks) = message.content else {
        let content =
            history.parse_content(message.content, &format!("{json_path}.content"), source)?;
        history.push(content.into_chat_message(role));
        return Ok(());
    };
    let (mut content, mut calls, mut reasoning, mut has_results) =
        (ParsedMessageContent::default(), Vec::new(), Vec::new(), false);
    let mut state = None;
    for (index, mut block) in blocks.into_iter().enumerate() {
        let path = format!("{json_path}.content[{index}]");
        match (block["type"].as_str(), role) {
            (Some("tool_use"), Role::Assistant) => calls.push(ToolCall {
                id: take_string(&mut block, "id", &path)?,
                name: take_string(&mut block, "name", &path)?,
                arguments: block["input"].to_string(),
            }),
            (Some("thinking"), Role::Assistant) => {
                reasoning.extend(take_string(&mut block, "thinking", &path))
            }
            (Some("redacted_thinking"), Role::Assistant)
                if let Some(own) = ReasoningState::decode(&block["data"]) =>
            {
                state = Some(own);
            }
            (Some(kind @ "redacted_thinking"), _) => history.substitutions.record_substitution(
                kind,
                SubstitutionAction::Omitted,
                &path,
                1,
            ),
            (Some("tool_result"), Role::User) => {
                let source = MessageContentOrigin::Earlier(Role::Tool);
                let mut result = history.parse_content(
                    block["content"].take(),
                    &format!("{path}.content"),
                    source,
                )?;
                // Other APIs have no `is_error` flag, so mark the error in the text.
                if block["is_error"] == true {
                    result.prepend("Error: ");
                }
                history.push_tool_result(take_string(&mut block, "tool_use_id", &path)?, result);
                has_results = true;
            }
            _ => history.append_part_or_placeholder(&mut content, block, &path, source)?,
        }
    }
    if !(has_results && content.is_empty()) {
        history.push(
            content
                .into_chat_message(role)
                .with_tool_calls(calls)
                .with_reasoning(reasoning.join("\n\n"))
                .with_reasoning_state(state),
        );
    }
    Ok(())
}

/// Rewrites the JSON path of an error to the field names of the Messages API.
fn to_anthropic_error_path(error: ApiError) -> ApiError {
    let path = match (error.details(), error.code()) {
        (Some("$.prompt" | "$.history" | "$.images"), _) => "$.messages",
        (Some("$.stop"), _) => "$.stop_sequences",
        (Some("$.response_format"), _) => "$.output_config.format",
        (Some("$.reasoning_effort"), _) => "$.output_config.effort",
        (None, "UNKNOWN_MODEL") => "$.model",
        _ => return error,
    };
    error.with_details(path)
}

/// Encodes an answer as a Messages API response or event stream.
#[derive(Debug, Default)]
struct AnthropicEncoder {
    id: String,
    model: String,
    prompt_tokens: usize,
    /// Whether reasoning is included in the response.
    include_reasoning: bool,
    /// Type of the content block that is currently being streamed, if any.
    open_block_type: Option<&'static str>,
    /// Number of content blocks closed so far, which is also the index of the open one.
    block_index: usize,
}

impl AnthropicEncoder {
    fn message_json(&self, content: Vec<Value>, usage: Value) -> Value {
        json!({
            "id": self.id, "type": "message", "role": "assistant", "model": self.model,
            "content": content, "stop_reason": null, "stop_sequence": null, "usage": usage,
        })
    }

    fn encode_event(&self, name: &str, mut data: Value) -> String {
        data["type"] = name.into();
        sse_event(Some(name), &data)
    }

    /// Emits a delta for a block of type `kind`. If no such block is open, first starts one with the content `initial_block`.
    fn encode_delta(
        &mut self,
        kind: &'static str,
        initial_block: impl FnOnce() -> Value,
        delta: BlockDelta,
    ) -> String {
        #[derive(Serialize)]
        #[serde(tag = "type", rename = "content_block_delta")]
        struct BlockDeltaEvent {
            index: usize,
            delta: BlockDelta,
        }
        let mut events = String::new();
        if self.open_block_type != Some(kind) {
            events += &self.close_block();
            self.open_block_type = Some(kind);
            let start_event =
                json!({ "index": self.block_index, "content_block": initial_block() });
            events += &self.encode_event("content_block_start", start_event);
        }
        events
            + &sse_event(
                Some("content_block_delta"),
                &BlockDeltaEvent { index: self.block_index, delta },
            )
    }

    /// Closes the open content block, if any.
    fn close_block(&mut self) -> String {
        let Some(kind) = self.open_block_type.take() else { return String::new() };
        let stop_event = json!({ "index": self.block_index });
        let mut events = String::new();
        if kind == THINKING {
            let signature = json!({ "type": "signature_delta", "signature": self.id });
            let signature_event = json!({ "index": self.block_index, "delta": signature });
            events += &self.encode_event("content_block_delta", signature_event);
        }
        self.block_index += 1;
        events + &self.encode_event("content_block_stop", stop_event)
    }
}

/// Increment of a streamed content block.
#[derive(Debug, Serialize)]
#[serde(tag = "type")]
enum BlockDelta {
    #[serde(rename = "text_delta")]
    Text { text: String },
    #[serde(rename = "thinking_delta")]
    Thinking { thinking: String },
    #[serde(rename = "input_json_delta")]
    InputJson { partial_json: String },
}

/// Anthropic content block type for reasoning.
///
/// Anthropic's format requires a `signature` in such a block. The node uses the message id, with
/// which a client can look up the answer's signed envelope.
const THINKING: &str = "thinking";

/// Wraps the reasoning state of another API's provider in a block that clients send back unread.
fn state_block(state: String) -> Value {
    json!({ "type": "redacted_thinking", "data": state })
}

/// Maps the finish reason to Anthropic's `stop_reason`.
fn stop_reason(completion: &FinishedCompletion) -> &'static str {
    match (completion.finish_reason, &completion.stop_sequence) {
        ("length", _) => "max_tokens",
        ("tool_calls", _) => "tool_use",
        ("content_filter", _) => "refusal",
        (_, Some(_)) => "stop_sequence",
        _ => "end_turn",
    }
}

/// Builds Anthropic's `usage` object, where `input_tokens` excludes cached tokens.
fn token_usage_json(completion: &FinishedCompletion) -> Value {
    let cached = completion.cached_tokens.unwrap_or(0);
    json!({
        "input_tokens": completion.prompt_tokens.saturating_sub(cached),
        "cache_read_input_tokens": cached,
        "cache_creation_input_tokens": 0,
        "output_tokens": completion.completion_tokens,
    })
}

impl ResponseEncoder for AnthropicEncoder {
    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        self.id = format!("msg_{}", finished.answer.envelope.summary.id.to_hex());
        let completion = FinishedCompletion::from(finished);
        let (usage, stop) = (token_usage_json(&completion), stop_reason(&completion));
        self.model = completion.model;
        let reasoning =
            Some(completion.reasoning).filter(|it| self.include_reasoning && !it.is_empty());
        let reasoning =
            reasoning.map(|it| json!({ "type": THINKING, "thinking": it, "signature": self.id }));
        let text = Some(completion.text).filter(|text| !text.is_empty());
        let text = text.map(|text| json!({ "type": "text", "text": text }));
        let calls = completion.tool_calls.into_iter().map(|call| {
            let input = call.arguments_object();
            json!({ "type": "tool_use", "id": call.id, "name": call.name, "input": input })
        });
        let state = completion.reasoning_state.map(state_block);
        let content = reasoning.into_iter().chain(text).chain(state).chain(calls).collect();
        let mut message = self.message_json(content, usage);
        message["stop_reason"] = stop.into();
        message["stop_sequence"] = completion.stop_sequence.into();
        message["bizra"] = json!(completion.metadata);
        message.into()
    }

    fn start(&mut self, id: EnvelopeId) -> String {
        self.id = format!("msg_{}", id.to_hex());
        let usage = json!({ "input_tokens": self.prompt_tokens, "output_tokens": 0 });
        let message = self.message_json(Vec::new(), usage);
        self.encode_event("message_start", json!({ "message": message }))
    }

    fn record_model_and_prompt_tokens(&mut self, model: String, prompt_tokens: usize) {
        (self.model, self.prompt_tokens) = (model, prompt_tokens);
    }

    fn reasoning_delta(&mut self, reasoning: String) -> String {
        if !self.include_reasoning {
            return String::new();
        }
        let initial_block = || json!({ "type": THINKING, "thinking": "", "signature": "" });
        self.encode_delta(THINKING, initial_block, BlockDelta::Thinking { thinking: reasoning })
    }

    fn text_delta(&mut self, text: String) -> String {
        self.encode_delta(
            "text",
            || json!({ "type": "text", "text": "" }),
            BlockDelta::Text { text },
        )
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        let completion = FinishedCompletion::from(finished);
        let (usage, stop) = (token_usage_json(&completion), stop_reason(&completion));
        let mut events = self.close_block();
        if let Some(block) = completion.reasoning_state.map(state_block) {
            self.open_block_type = Some("redacted_thinking");
            let start = json!({ "index": self.block_index, "content_block": block });
            events += &(self.encode_event("content_block_start", start) + &self.close_block());
        }
        for call in completion.tool_calls {
            let initial_block =
                || json!({ "type": "tool_use", "id": call.id, "name": call.name, "input": {} });
            let delta = BlockDelta::InputJson { partial_json: call.arguments_object().to_string() };
            events += &(self.encode_delta("tool_use", initial_block, delta) + &self.close_block());
        }
        let delta = json!({ "stop_reason": stop, "stop_sequence": completion.stop_sequence });
        let message_delta = json!({ "delta": delta, "usage": usage, "bizra": completion.metadata });
        events
            + &self.encode_event("message_delta", message_delta)
            + &self.encode_event("message_stop", json!({}))
    }

    fn encode_stream_error(&mut self, error: ApiError, request_id: &str) -> String {
        let (_, error) = ErrorFormat::Anthropic.render(&error, request_id);
        sse_event(Some("error"), &error)
    }

    /// Sends a `ping` event, because Anthropic's clients do not count SSE comments as activity.
    fn encode_keep_alive(&mut self, _comment: &str) -> String {
        self.encode_event("ping", json!({}))
    }

    fn map_error(&self, error: ApiError) -> ApiError {
        to_anthropic_error_path(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_body(body: Value) -> Result<RawInferenceRequest, String> {
        parse_request(&body, &HeaderMap::new(), &ExtractedPdfTexts::default())
            .map(|it| it.raw)
            .map_err(|it| it.details().unwrap_or_default().to_owned())
    }

    #[test]
    fn parses_conversation_with_tool_call_blocks() {
        let raw = parse_body(json!({
            "system": [{ "type": "text", "text": "Be brief.", "cache_control": { "type": "ephemeral" } }],
            "messages": [
                { "role": "user", "content": "Add." },
                { "role": "assistant", "content": [
                    { "type": "thinking", "thinking": "hm", "signature": "x" },
                    { "type": "text", "text": "I add." },
                    { "type": "tool_use", "id": "1", "name": "add", "input": { "a": 1 } },
                ] },
                { "role": "user", "content": [
                    { "type": "tool_result", "tool_use_id": "1",
                      "content": [{ "type": "text", "text": "3" }] },
                    { "type": "text", "text": "And now?" },
                ] },
            ],
            "tools": [
                { "name": "add", "input_schema": { "type": "object" } },
                { "type": "web_search_20250305", "name": "web_search" },
            ],
            "tool_choice": { "type": "tool", "name": "add", "disable_parallel_tool_use": true },
            "max_tokens": 5,
            "stop_sequences": ["x"],
            "thinking": { "type": "disabled" },
        }))
        .unwrap();
        assert_eq!(raw.task.system(), Some("Be brief."));
        let history: Vec<_> = raw
            .task
            .history()
            .iter()
            .map(|it| (it.role(), it.text(), it.tool_calls().len()))
            .collect();
        assert_eq!(
            history,
            [(Role::User, "Add.", 0), (Role::Assistant, "I add.", 1), (Role::Tool, "3", 0)]
        );
        assert_eq!((raw.task.prompt(), raw.task.prompt_role()), ("And now?", Role::User));
        assert_eq!((raw.tools.len(), raw.tool_choice), (1, ToolChoice::Named("add".into())));
        assert_eq!((raw.parallel_tool_calls, raw.max_tokens), (Some(false), Some(5)));
        assert_eq!((raw.stop, raw.reasoning_effort), (vec!["x".into()], Some("none".into())));
    }

    #[test]
    fn images_of_users_and_tools_go_into_user_messages() {
        let source = json!({ "type": "base64", "media_type": "image/png", "data": "iVBORw0KGgo=" });
        let image = json!({ "type": "image", "source": source });
        let call = json!([{ "type": "tool_use", "id": "1", "name": "look", "input": {} }]);
        let result = json!([{ "type": "tool_result", "tool_use_id": "1", "content": [image] }]);
        let raw = parse_body(json!({ "messages": [
            { "role": "user", "content": [image, { "type": "text", "text": "Look." }] },
            { "role": "assistant", "content": call },
            { "role": "user", "content": result },
        ] }))
        .unwrap();
        assert_eq!(
            (raw.task.history()[0].text(), raw.task.history()[0].images().len()),
            ("Look.", 1)
        );
        assert_eq!(
            (raw.task.history()[2].role(), raw.task.history()[2].text()),
            (Role::Tool, "[Image: see the next message.]")
        );
        assert_eq!(
            (raw.task.prompt_role(), raw.task.messages().last().unwrap().images.len()),
            (Role::User, 1)
        );
    }

    #[test]
    fn lone_tool_result_becomes_the_prompt() {
        let call = json!([{ "type": "tool_use", "id": "1", "name": "add", "input": {} }]);
        let result = json!([{ "type": "tool_result", "tool_use_id": "1", "content": "3" }]);
        let raw = parse_body(json!({ "messages": [
            { "role": "user", "content": "Add." },
            { "role": "assistant", "content": call },
            { "role": "user", "content": result },
        ] }))
        .unwrap();
        assert_eq!((raw.task.prompt(), raw.task.prompt_role()), ("3", Role::Tool));
    }

    #[test]
    fn an_invalid_conversation_is_rejected_with_its_path() {
        let body_with_content =
            |content: Value| json!({ "messages": [{ "role": "user", "content": content }] });
        for (body, path) in [
            (json!({ "messages": [] }), "$.messages"),
            (json!({ "messages": [{ "role": "tool", "content": "a" }] }), "$.messages[0].role"),
            (body_with_content(json!(1)), "$.messages[0].content"),
            (body_with_content(json!([{ "type": "image" }])), "$.messages[0].content[0].source"),
            (body_with_content(json!([{ "type": "document" }])), "$.messages[0].content[0]"),
            (
                body_with_content(json!([{ "type": "container_upload" }])),
                "$.messages[0].content[0].type",
            ),
            (body_with_content(json!([{ "type": "text" }])), "$.messages[0].content[0].text"),
            (
                json!({ "messages": [{ "role": "user", "content": "a" }],
                        "tool_choice": { "type": "tool" } }),
                "$.tool_choice",
            ),
        ] {
            assert_eq!(parse_body(body.clone()).unwrap_err(), path, "{body}");
        }
    }
}
