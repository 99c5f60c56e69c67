//! `/v1/responses`: the OpenAI Responses API, used by newer OpenAI clients and Codex.
//!
//! The node stores no conversations. Each request carries the full history, which is the default of those clients.

use axum::Json;
use axum::response::Response;
use bizra_api::agents::OpenAiFunction;
use bizra_api::schema::AnyJson;
use bizra_domain::inference::conversation::{ChatMessage, Role};
use bizra_domain::inference::logprobs::TokenLogprobs;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::tools::{StructuredOutputFormat, Tool, ToolCall};
use bizra_domain::inference::{
    FinishReason, GenerationResult, TEMPERATURE_DEFAULT, TOP_P_DEFAULT, estimate,
};
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::json::JsonText;
use bizra_protocol::Api;
use bizra_protocol::opaque::{self, ReasoningState};
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use crate::http::body::{JsonObjectBody, deserialize_value, field_names};
use crate::http::documents::ExtractedPdfTexts;
use crate::http::error::{ApiError, bad_request_at_json_path, invalid_field};
use crate::http::error_format;
use crate::http::forward::ForwardableRequest;
use crate::http::generation::{
    AnswerWithRequestChanges, GenerationRequestContext, ParsedGenerationRequest, ResponseEncoder,
    sse_event,
};
use crate::http::history::{
    ChatHistoryBuilder, MessageContentOrigin, SubstitutionAction, content_part_type, take_string,
    trailing_user_message_index,
};
use crate::http::openai::completion_response::{FinishedCompletion, now_unix_s};
use crate::http::openai::logprobs::logprob_entries;
use crate::http::openai::models::AUTO;
use crate::http::openai::tools::{
    CUSTOM_INPUT, apply_tool_choice, namespaced_tool_name, parse_tool_call,
};
use crate::http::parameters::RequestParameters;
use crate::messages::inference_router::SignedAnswer;

/// Responses API request. OpenAI-only features that would affect the output cause an error that names the parameter.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiResponsesRequest, examples(json!({ "input": "The function returns" })))]
pub(in crate::http) struct ResponsesRequest {
    /// Input to the model: a string, or a list of messages, tool calls and tool results.
    #[schema(value_type = AnyJson)]
    input: Value,
    /// System prompt, placed before the input.
    instructions: Option<String>,
    /// Model ID from `/v1/models`. If `auto` or absent, the node chooses.
    #[schema(min_length = 1, max_length = 256)]
    model: Option<String>,
    /// Maximum tokens to generate. Default: as many as fit.
    #[schema(minimum = 1)]
    max_output_tokens: Option<i64>,
    /// Tools that the model may call. OpenAI-hosted tools are omitted, or rejected if there are no other tools.
    #[schema(value_type = Option<Vec<AnyJson>>)]
    tools: Option<Vec<Value>>,
    /// `auto`, `none`, `required`, or an object that names one tool or a set of allowed tools.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    tool_choice: Value,
    /// Whether one answer may call several tools.
    parallel_tool_calls: Option<bool>,
    /// Structured output options.
    text: Option<StructuredOutputOptions>,
    /// Settings for reasoning models, such as the reasoning effort.
    reasoning: Option<ReasoningOptions>,
    /// Whether to stream the response as server-sent events.
    stream: Option<bool>,
    /// Unsupported: the node stores no conversations.
    previous_response_id: Option<String>,
    /// Unsupported: the node stores no conversations.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    conversation: Value,
    /// Must not be true: background responses are unsupported.
    background: Option<bool>,
    /// Reference to a prompt template stored at OpenAI. Not supported.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    prompt: Value,
    /// Additional output to include. `message.output_text.logprobs` returns token log probabilities.
    include: Option<Vec<String>>,
    /// Number of most likely tokens to return per position. A value above 0 also enables log probabilities.
    #[schema(minimum = 0, maximum = 20)]
    top_logprobs: Option<i64>,
}

/// Structured output options.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiTextOptions)]
pub(in crate::http) struct StructuredOutputOptions {
    /// Output format: `{"type": "text"}`, `json_object`, or `json_schema` with the schema in `schema`.
    #[serde(default)]
    #[schema(value_type = Option<AnyJson>)]
    format: Value,
}

/// Options that control how much a reasoning model thinks before it answers.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = OpenAiReasoningOptions)]
pub(in crate::http) struct ReasoningOptions {
    /// Reasoning effort, from `none` to `max`.
    effort: Option<String>,
}

/// Responses API response object.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiResponse)]
#[expect(dead_code, reason = "schema-only type for the JSON that `ResponsesEncoder` builds")]
pub(in crate::http) struct ResponseObject {
    /// `resp_` followed by the 32 hex digits of the envelope ID. `/api/v1/pci/envelope/{id}` accepts it to look up the
    /// proof.
    id: String,
    /// Always `response`.
    object: String,
    /// Creation time, in Unix seconds.
    created_at: u64,
    /// `completed`, or `incomplete` if a length limit was reached.
    status: String,
    /// Model that generated the answer.
    model: String,
    /// Output items: reasoning, message and tool calls, each if present.
    #[schema(value_type = Vec<AnyJson>)]
    output: Vec<Value>,
    /// Token usage.
    #[schema(value_type = AnyJson)]
    usage: Value,
    /// Routing details and the signed envelope.
    #[schema(value_type = AnyJson)]
    bizra: Value,
}

/// Creates a response (OpenAI Responses API).
///
/// The response has a signed proof in `bizra`. The API is stateless: each request carries the full conversation. With
/// `"stream": true`, it sends OpenAI's events, from `response.created` to `response.completed`.
///
/// An external provider that has this API gets the request as it is, and its answer is returned as it came. The node's
/// owner can then also use state that the provider stores.
#[utoipa::path(
    post,
    path = "/v1/responses",
    request_body = ResponsesRequest,
    responses(
        (status = 200, content((ResponseObject = "application/json"), ("text/event-stream"))),
        (status = 403, description = "The gates rejected the messages or the answer \
                                      (`CONSTITUTION_VIOLATION`), or the host or origin is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(in crate::http) async fn create(
    generation: GenerationRequestContext,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Response, ApiError> {
    let documents = ExtractedPdfTexts::extract_from_request(&body, &generation).await;
    let (parsed, tool_definitions) = match parse_request_and_tools(&body, &documents) {
        Ok((parsed, tools)) => (Ok(parsed), tools),
        Err(error) => (Err(error), Vec::new()),
    };
    let encoder = Box::new(ResponsesEncoder::new(&body, tool_definitions));
    let request =
        ForwardableRequest { api: Api::Responses, body, betas: None, documents, parsed, encoder };
    request.generate_response(generation).await
}

/// Estimated token count of a request.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiInputTokenCount)]
pub(in crate::http) struct InputTokenCount {
    /// Always `response.input_tokens`.
    object: &'static str,
    /// Number of input tokens, including the instructions and tools.
    input_tokens: usize,
}

/// Estimates the input tokens of a response (OpenAI Responses API).
///
/// The estimate is based on length; no model is invoked, and no provider is asked.
#[utoipa::path(
    post,
    path = "/v1/responses/input_tokens",
    request_body = ResponsesRequest,
    responses((status = 200, body = InputTokenCount)),
)]
pub(in crate::http) async fn count_input_tokens(
    generation: GenerationRequestContext,
    JsonObjectBody(body): JsonObjectBody,
) -> Result<Json<InputTokenCount>, ApiError> {
    let documents = ExtractedPdfTexts::extract_from_request(&body, &generation).await;
    let request =
        parse_request(&body, &documents)?.raw.validate(&generation.app.limits.get().prompts);
    let request = request.map_err(|error| rewrite_error_field_path(error.into()))?;
    let input_tokens = estimate::estimate_prompt_tokens(&request);
    Ok(Json(InputTokenCount { object: "response.input_tokens", input_tokens }))
}

/// The last message of a conversation that is compacted.
const COMPACTION_PROMPT: &str = "Summarize our conversation so that you can continue it from the summary alone. Keep the \
    goals, decisions, constraints, names, paths, numbers and open tasks. Reply with the summary only.";

/// A compacted conversation.
#[derive(Debug, ToSchema)]
#[schema(as = OpenAiCompaction)]
#[expect(dead_code, reason = "schema-only type for the JSON that `ResponsesEncoder` builds")]
pub(in crate::http) struct CompactionObject {
    /// `resp_` followed by the 32 hex digits of the ID of the summary's envelope.
    id: String,
    /// Always `response.compaction`.
    object: String,
    /// Creation time, in Unix seconds.
    created_at: u64,
    /// The items with which to start the `input` of the next request: the system and developer messages, and one of the
    /// type `compaction`.
    #[schema(value_type = Vec<AnyJson>)]
    output: Vec<Value>,
    /// Token usage.
    #[schema(value_type = AnyJson)]
    usage: Value,
    /// Routing details and the signed envelope.
    #[schema(value_type = AnyJson)]
    bizra: Value,
}

/// Compacts a conversation (OpenAI Responses API).
///
/// `model` is required, and writes a summary. The `encrypted_content` of the compaction item holds that summary encoded,
/// not encrypted, so that the conversation can continue with any model of any node.
#[utoipa::path(
    post,
    path = "/v1/responses/compact",
    request_body = ResponsesRequest,
    responses(
        (status = 200, body = CompactionObject),
        (status = 403, description = "The gates rejected the messages or the summary \
                                      (`CONSTITUTION_VIOLATION`), or the host or origin is not allowed."),
        (status = 404, description = "Model not found."),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
pub(in crate::http) async fn compact(
    generation: GenerationRequestContext,
    JsonObjectBody(mut body): JsonObjectBody,
) -> Result<Response, ApiError> {
    if body["model"].is_null() {
        return Err(invalid_field("model", "name the model that is to write the summary"));
    }
    let user_message = |text: Value| json!({ "role": "user", "content": text });
    let mut input = match body["input"].take() {
        Value::Array(items) => items,
        text @ Value::String(_) => vec![user_message(text)],
        _ => return Err(invalid_field("input", "input must be a string or a list of items")),
    };
    let compacted_input = Some(input.clone());
    input.push(user_message(COMPACTION_PROMPT.into()));
    (body["input"], body["tool_choice"]) = (input.into(), "none".into());
    (body["stream"], body["text"]) = (Value::Null, Value::Null);
    let documents = ExtractedPdfTexts::extract_from_request(&body, &generation).await;
    let encoder = ResponsesEncoder { compacted_input, ..ResponsesEncoder::new(&body, Vec::new()) };
    generation.generate_response(parse_request(&body, &documents)?, Box::new(encoder)).await
}

/// Parses a request body without serving it.
pub(in crate::http) fn parse_request(
    body: &Value,
    documents: &ExtractedPdfTexts,
) -> Result<ParsedGenerationRequest, ApiError> {
    Ok(parse_request_and_tools(body, documents)?.0)
}

fn parse_request_and_tools(
    body: &Value,
    documents: &ExtractedPdfTexts,
) -> Result<(ParsedGenerationRequest, Vec<NamespacedToolDefinition>), ApiError> {
    let parameters =
        RequestParameters::from_request_body(body, &[field_names::<ResponsesRequest>()])?
            .without_extra();
    deserialize_value::<ResponsesRequest>(body)?.into_request(parameters, documents)
}

impl ResponsesRequest {
    fn into_request(
        self,
        parameters: RequestParameters,
        documents: &ExtractedPdfTexts,
    ) -> Result<(ParsedGenerationRequest, Vec<NamespacedToolDefinition>), ApiError> {
        let stateless_message =
            "the node stores no conversations; send the full history as input, with store: false";
        let unsupported = [
            ("previous_response_id", self.previous_response_id.is_some(), stateless_message),
            ("conversation", !self.conversation.is_null(), stateless_message),
            (
                "prompt",
                !self.prompt.is_null(),
                "stored prompts are not supported; send the prompt as input",
            ),
            ("background", self.background == Some(true), "background responses are not supported"),
        ];
        if let Some((name, _, error)) = unsupported.into_iter().find(|(_, is_set, _)| *is_set) {
            return Err(bad_request_at_json_path("UNSUPPORTED_PARAMETER", name, error));
        }
        let (tool_definitions, hosted_tools) =
            parse_tool_definitions(self.tools.as_deref().unwrap_or_default())?;
        let mut history = ChatHistoryBuilder::new(documents, &[]);
        if let Some(instructions) = self.instructions {
            history.push(ChatMessage::system(instructions));
        }
        match self.input {
            Value::String(text) => history.push(ChatMessage::user(text)),
            Value::Array(items) => {
                // Items without a role are tool calls, reasoning or settings.
                let roles = items.iter().map(|item| match item["type"].as_str() {
                    Some(kind) if kind.contains("_call") || kind.ends_with("_output") => "tool",
                    _ => item["role"].as_str().unwrap_or("system"),
                });
                let (new_input_index, count) = (trailing_user_message_index(roles), items.len());
                for (index, item) in items.into_iter().enumerate() {
                    append_input_item_to_history(
                        &mut history,
                        item,
                        &format!("input[{index}]"),
                        new_input_index == Some(index) || count == 1,
                        index + 1 == count,
                    )?;
                }
            }
            _ => return Err(invalid_field("input", "input must be a string or a list of items")),
        }
        let (raw, mut substitutions) =
            history.finish().map_err(|error| rewrite_error_field_path(error.into()))?;
        substitutions.record_omitted_hosted_tools(&hosted_tools, !tool_definitions.is_empty())?;
        let raw = parameters.apply_to(raw)?;
        let format = match self.text {
            Some(text) => parse_structured_output_format(text.format)?,
            None => None,
        };
        let includes_logprobs =
            self.include.iter().flatten().any(|field| field.ends_with(".logprobs"));
        let raw = RawInferenceRequest {
            top_logprobs: self
                .top_logprobs
                .or(Some(0))
                .filter(|top| includes_logprobs || *top != 0),
            tools: tool_definitions.iter().map(|definition| definition.tool.clone()).collect(),
            parallel_tool_calls: self.parallel_tool_calls,
            format: raw.format.or(format),
            max_tokens: self.max_output_tokens.or(raw.max_tokens),
            reasoning_effort: raw.reasoning_effort.or(self.reasoning.and_then(|it| it.effort)),
            ..raw
        };
        let raw = apply_tool_choice(&self.tool_choice, raw)?;
        Ok((
            ParsedGenerationRequest {
                substitutions,
                ..ParsedGenerationRequest::with_compat_api_defaults(raw, self.model, self.stream)
            },
            tool_definitions,
        ))
    }
}

/// Appends an input item to the conversation history.
fn append_input_item_to_history(
    history: &mut ChatHistoryBuilder<'_>,
    mut item: Value,
    json_path: &str,
    is_new_input: bool,
    is_last_item: bool,
) -> Result<(), ApiError> {
    item = opaque::expand_compaction(&item).unwrap_or(item);
    match item["type"].as_str() {
        _ if !item.is_object() => {
            return Err(invalid_field(json_path, "input item must be an object"));
        }
        Some("message") | None if item.get("role").is_some() => {
            let role = match item["role"].as_str() {
                Some("system" | "developer") => Role::System,
                Some("user") => Role::User,
                Some("assistant") => Role::Assistant,
                _ => {
                    let error = "role must be system, developer, user or assistant";
                    return Err(invalid_field(format!("{json_path}.role"), error));
                }
            };
            let origin = if is_new_input {
                MessageContentOrigin::NewInput
            } else {
                MessageContentOrigin::Earlier(role)
            };
            let turn = history
                .parse_content(item["content"].take(), &format!("{json_path}.content"), origin)?
                .into_chat_message(role);
            if role == Role::Assistant {
                history.append_to_assistant_turn(turn)
            } else {
                history.push(turn)
            }
        }
        Some("function_call" | "custom_tool_call") => {
            let (id, namespace) =
                (take_string(&mut item, "call_id", json_path)?, item["namespace"].take());
            let mut call = parse_tool_call(id, item, json_path)?;
            call.name = namespaced_tool_name(namespace.as_str(), &call.name);
            history
                .append_to_assistant_turn(ChatMessage::assistant("").with_tool_calls(vec![call]));
        }
        Some("function_call_output" | "custom_tool_call_output") if item["call_id"].is_string() => {
            let output = history.parse_content(
                item["output"].take(),
                &format!("{json_path}.output"),
                MessageContentOrigin::Earlier(Role::Tool),
            )?;
            history.push_tool_result(take_string(&mut item, "call_id", json_path)?, output);
        }
        // Answering without the item would silently lose a part of the conversation.
        kind if kind.map_or(item["id"].is_string(), |it| it == "item_reference") => {
            let error =
                "the node stores no items; send the item itself, as clients do with store: false";
            return Err(invalid_field(format!("{json_path}.type"), error));
        }
        Some("reasoning")
            if let state @ Some(_) = ReasoningState::decode(&item["encrypted_content"]) =>
        {
            history
                .append_to_assistant_turn(ChatMessage::assistant("").with_reasoning_state(state));
        }
        Some(kind @ "reasoning") => {
            let join_texts = |key: &str| {
                let parts = item[key].as_array().into_iter().flatten();
                parts.filter_map(|it| it["text"].as_str()).collect::<Vec<_>>().join("\n\n")
            };
            match [join_texts("content"), join_texts("summary")]
                .into_iter()
                .find(|it| !it.is_empty())
            {
                Some(text) => history
                    .append_to_assistant_turn(ChatMessage::assistant("").with_reasoning(text)),
                // Encrypted reasoning, which only the provider that generated it can decrypt.
                None => history.substitutions.record_substitution(
                    kind,
                    SubstitutionAction::Omitted,
                    json_path,
                    1,
                ),
            }
        }
        _ => {
            let text = match history.extract_fallback_text(&item, json_path) {
                Err(error) if !is_new_input => history.substitute_placeholder_text(
                    &content_part_type(&item),
                    json_path,
                    &error,
                ),
                text => text?,
            };
            // The last item becomes a user message: appended to an assistant message, it would act as a prefill.
            if is_last_item {
                history.push(ChatMessage::user(text))
            } else {
                history.append_to_last_message(text)
            }
        }
    }
    Ok(())
}

/// A tool of a Responses API request: the definition that the model sees, and the original name and namespace under
/// which its calls are returned to the client.
#[derive(Clone, Debug)]
struct NamespacedToolDefinition {
    tool: Tool,
    /// Namespace of the tool. Tool names are unique only within a namespace.
    namespace: Option<String>,
    name: String,
    /// Whether this is a custom tool, which takes free-form text instead of JSON arguments.
    is_custom: bool,
}

/// A request's tools in two lists: those that the client executes, and the (JSON path, type) of those that only
/// OpenAI's servers can execute, such as web search.
type ClientAndHostedTools = (Vec<NamespacedToolDefinition>, Vec<(String, String)>);

fn parse_tool_definitions(tools: &[Value]) -> Result<ClientAndHostedTools, ApiError> {
    let (mut definitions, mut hosted_tools) = (Vec::new(), Vec::new());
    for (index, tool) in tools.iter().enumerate() {
        let json_path = format!("tools[{index}]");
        let (namespace, members) =
            match tool["tools"].as_array().filter(|_| tool["type"] == "namespace") {
                Some(members) => (tool["name"].as_str(), members.as_slice()),
                None => (None, std::slice::from_ref(tool)),
            };
        for member in members {
            match parse_tool_definition(member, namespace, &json_path)? {
                Some(tool) => definitions.push(tool),
                None => hosted_tools.push((json_path.clone(), content_part_type(member))),
            }
        }
    }
    Ok((definitions, hosted_tools))
}

/// Parses one tool definition. Returns `None` for an OpenAI-hosted tool that can be omitted, such as web search.
fn parse_tool_definition(
    tool: &Value,
    namespace: Option<&str>,
    json_path: &str,
) -> Result<Option<NamespacedToolDefinition>, ApiError> {
    let mut definition: Tool = match tool["type"].as_str() {
        Some("function") => deserialize_value::<OpenAiFunction>(tool)?.into(),
        Some("custom") => {
            let description = tool["description"].as_str().unwrap_or_default();
            // The grammar is only described to the model, not enforced.
            let description = match tool["format"]["definition"].as_str() {
                Some(grammar) => {
                    format!("{description}\n\nThe input keeps to this grammar:\n{grammar}")
                }
                None => description.to_owned(),
            };
            Tool {
                name: tool["name"].as_str().unwrap_or_default().to_owned(),
                description: Some(description),
                parameters: json!({
                    "type": "object",
                    "properties": { CUSTOM_INPUT: { "type": "string" } },
                    "required": [CUSTOM_INPUT],
                }),
                is_strict: false,
            }
        }
        Some(
            "shell"
            | "local_shell"
            | "apply_patch"
            | "computer"
            | "computer_use_preview"
            | "mcp"
            | "file_search"
            | "code_interpreter",
        ) => {
            let error = "unsupported built-in tool; define it as a function tool instead";
            return Err(invalid_field(format!("{json_path}.type"), error));
        }
        Some(_) => return Ok(None),
        None => {
            return Err(invalid_field(
                format!("{json_path}.type"),
                "missing tool type, such as function",
            ));
        }
    };
    let name = definition.name.clone();
    definition.name = namespaced_tool_name(namespace, &name);
    let (namespace, is_custom) = (namespace.map(str::to_owned), tool["type"] == "custom");
    Ok(Some(NamespacedToolDefinition { tool: definition, namespace, name, is_custom }))
}

fn parse_structured_output_format(
    mut format: Value,
) -> Result<Option<StructuredOutputFormat>, ApiError> {
    match format["type"].as_str() {
        None if format.is_null() => Ok(None),
        Some("text") => Ok(None),
        Some("json_object") => Ok(Some(StructuredOutputFormat::JsonObject)),
        Some("json_schema") => {
            Ok(Some(StructuredOutputFormat::JsonSchema(format["schema"].take())))
        }
        _ => {
            let error = "format type must be text, json_object or json_schema";
            Err(invalid_field("text.format.type", error))
        }
    }
}

/// Rewrites the error's field path to the field names of the Responses API.
fn rewrite_error_field_path(error: ApiError) -> ApiError {
    let json_path = match (error.details(), error.code()) {
        (Some("$.prompt" | "$.system" | "$.history" | "$.images"), _) => "$.input",
        (Some("$.max_tokens"), _) => "$.max_output_tokens",
        (Some("$.response_format"), _) => "$.text.format",
        (Some("$.reasoning_effort"), _) => "$.reasoning.effort",
        (Some("$.logprobs"), _) => "$.include",
        (None, "UNKNOWN_MODEL") => "$.model",
        _ => return error,
    };
    error.with_details(json_path)
}

/// Encodes an answer as Responses API events or as a single response object.
#[derive(Debug)]
struct ResponsesEncoder {
    id: String,
    /// Request fields that the response object echoes.
    echoed_fields: Map<String, Value>,
    /// The tools that may be called.
    tool_definitions: Vec<NamespacedToolDefinition>,
    created_s: u64,
    sequence_number: u64,
    /// Reasoning and message items so far. The last one is still being streamed.
    items: Vec<(OutputTextItemKind, String)>,
    /// If the answer is the summary of a conversation, the items of that conversation.
    compacted_input: Option<Vec<Value>>,
}

/// Kind of Responses API output item whose text is streamed: reasoning or a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum OutputTextItemKind {
    Reasoning,
    Message,
}

impl OutputTextItemKind {
    /// Returns the Responses API content part type (`reasoning_text` or `output_text`), which is also used in stream
    /// event names.
    const fn part_type(self) -> &'static str {
        match self {
            Self::Reasoning => "reasoning_text",
            Self::Message => "output_text",
        }
    }

    fn content_part_json(self, text: &str, logprobs: &[TokenLogprobs]) -> Value {
        let mut part = json!({ "type": self.part_type(), "text": text });
        if self == Self::Message {
            (part["annotations"], part["logprobs"]) = (json!([]), logprob_entries(logprobs).into());
        }
        part
    }
}

/// Fills in the fields that a request may leave out of its options, and a response may not.
fn with_required_fields(mut fields: Map<String, Value>) -> Map<String, Value> {
    let fill = |object: &mut Value, kind: Option<&str>, defaults: Value| {
        let is_kind = kind.is_none_or(|it| object["type"] == it);
        if let (Value::Object(object), Value::Object(defaults), true) = (object, defaults, is_kind)
        {
            for (key, default) in defaults {
                let field = object.entry(key).or_insert(Value::Null);
                *field = Some(field.take()).filter(|it| !it.is_null()).unwrap_or(default);
            }
        }
    };
    for tool in fields["tools"].as_array_mut().into_iter().flatten() {
        fill(
            tool,
            Some("function"),
            json!({ "description": null, "parameters": null, "strict": null }),
        );
    }
    fill(&mut fields["reasoning"], None, json!({ "effort": null, "summary": null }));
    fill(&mut fields["tool_choice"], Some("allowed_tools"), json!({ "mode": "auto" }));
    fill(&mut fields["text"], None, json!({ "format": { "type": "text" } }));
    if let Some(format) = fields["text"].get_mut("format") {
        fill(
            format,
            Some("json_schema"),
            json!({ "name": "answer", "description": null, "strict": false }),
        );
    }
    fields
}

impl ResponsesEncoder {
    fn new(body: &Value, tool_definitions: Vec<NamespacedToolDefinition>) -> Self {
        let field_or = |key: &str, default: Value| match &body[key] {
            Value::Null => (key.to_owned(), default),
            value => (key.to_owned(), value.clone()),
        };
        let echoed_fields = [
            field_or("model", AUTO.into()),
            field_or("instructions", Value::Null),
            field_or("max_output_tokens", Value::Null),
            field_or("metadata", json!({})),
            field_or("parallel_tool_calls", true.into()),
            field_or("reasoning", json!({ "effort": null, "summary": null })),
            field_or("temperature", TEMPERATURE_DEFAULT.into()),
            field_or("text", json!({ "format": { "type": "text" } })),
            field_or("tool_choice", "auto".into()),
            field_or("tools", json!([])),
            field_or("top_p", TOP_P_DEFAULT.into()),
            field_or("top_logprobs", 0.into()),
            field_or("frequency_penalty", 0.into()),
            field_or("presence_penalty", 0.into()),
            field_or("max_tool_calls", Value::Null),
            field_or("prompt_cache_key", Value::Null),
            field_or("safety_identifier", Value::Null),
        ];
        Self {
            id: String::new(),
            echoed_fields: with_required_fields(echoed_fields.into_iter().collect()),
            tool_definitions,
            created_s: now_unix_s(),
            sequence_number: 0,
            items: Vec::new(),
            compacted_input: None,
        }
    }

    fn response_json(&self, status: &str, output: Vec<Value>) -> Value {
        let mut object = json!({
            "id": format!("resp_{}", self.id),
            "object": "response",
            "created_at": self.created_s,
            "completed_at": (status == "completed").then(now_unix_s),
            "status": status,
            "background": false,
            "service_tier": "default",
            "error": null,
            "incomplete_details": null,
            "output": output,
            "previous_response_id": null,
            "store": false,
            "truncation": "disabled",
            "usage": null,
        });
        for (key, value) in &self.echoed_fields {
            object[key] = value.clone();
        }
        object
    }

    /// Builds the final response object with all output items.
    fn final_response_json(&self, completion: FinishedCompletion) -> Value {
        let incomplete_reason = match completion.finish_reason {
            "length" => Some("max_output_tokens"),
            reason @ "content_filter" => Some(reason),
            _ => None,
        };
        let status = if incomplete_reason.is_none() { "completed" } else { "incomplete" };
        let texts = self.items.iter().enumerate().map(|(index, (kind, text))| {
            let status = if index + 1 == self.items.len() { status } else { "completed" };
            self.text_output_item_json(
                index,
                status,
                &[kind.content_part_json(text, &completion.logprobs)],
            )
        });
        let calls = completion.tool_calls.into_iter().enumerate();
        let calls = calls.map(|(index, call)| self.tool_call_item(index, call));
        let state = completion.reasoning_state.map(|state| {
            json!({ "type": "reasoning", "id": format!("rs_{}_{}", self.items.len(), self.id), "summary": [], "encrypted_content": state })
        });
        let output = texts.chain(state).chain(calls).collect();
        let mut object = self.response_json(status, output);
        if let Some(reason) = incomplete_reason {
            object["incomplete_details"] = json!({ "reason": reason });
        }
        object["model"] = completion.model.into();
        let (input, output) = (completion.prompt_tokens, completion.completion_tokens);
        object["usage"] = json!({
            "input_tokens": input,
            "input_tokens_details": { "cached_tokens": completion.cached_tokens.unwrap_or(0), "cache_write_tokens": 0 },
            "output_tokens": output,
            "output_tokens_details": { "reasoning_tokens": estimate::estimate_answer_tokens(&completion.reasoning, 0).min(output) },
            "total_tokens": input.saturating_add(output),
        });
        object["bizra"] = json!(completion.metadata);
        object
    }

    /// Returns the system and developer messages of `input`, and an item with the `summary` of the rest.
    fn compacted_items(&self, mut input: Vec<Value>, summary: &str) -> Vec<Value> {
        input.retain(|it| it["role"] == "system" || it["role"] == "developer");
        for (index, message) in input.iter_mut().enumerate() {
            let content = match message["content"].take() {
                text @ Value::String(_) => json!([{ "type": "input_text", "text": text }]),
                parts => parts,
            };
            *message = json!({ "type": "message", "id": format!("msg_{index}_{}", self.id), "status": "completed", "role": message["role"], "content": content });
        }
        let summary = opaque::encode_summary(summary);
        input.push(json!({ "type": "compaction", "id": format!("cmp_{}", self.id), "encrypted_content": summary }));
        input
    }

    fn output_item_id(&self, index: usize) -> String {
        let prefix = if self.items[index].0 == OutputTextItemKind::Message { "msg" } else { "rs" };
        format!("{prefix}_{index}_{}", self.id)
    }

    fn text_output_item_json(&self, index: usize, status: &str, content: &[Value]) -> Value {
        let mut item = match self.items[index].0 {
            OutputTextItemKind::Message => json!({ "type": "message", "role": "assistant" }),
            OutputTextItemKind::Reasoning => json!({ "type": "reasoning", "summary": [] }),
        };
        (item["id"], item["status"], item["content"]) =
            (self.output_item_id(index).into(), status.into(), content.into());
        item
    }

    fn tool_call_item(&self, index: usize, call: ToolCall) -> Value {
        let definition =
            self.tool_definitions.iter().find(|definition| definition.tool.name == call.name);
        let mut item = json!({
            "id": format!("fc_{index}_{}", self.id),
            "status": "completed",
            "call_id": call.id,
            "name": definition.map_or(&call.name, |definition| &definition.name),
        });
        if let Some(namespace) = definition.and_then(|definition| definition.namespace.as_ref()) {
            item["namespace"] = namespace.as_str().into();
        }
        if definition.is_some_and(|definition| definition.is_custom) {
            item["type"] = "custom_tool_call".into();
            let arguments = call.arguments_object();
            item[CUSTOM_INPUT] = arguments[CUSTOM_INPUT].as_str().unwrap_or(&call.arguments).into();
        } else {
            item["type"] = "function_call".into();
            item["arguments"] = call.arguments.into();
        }
        item
    }

    fn encode_event(&mut self, name: &str, mut data: Value) -> String {
        data["type"] = name.into();
        data["sequence_number"] = self.sequence_number.into();
        self.sequence_number += 1;
        sse_event(Some(name), &data)
    }

    /// Emits the `added`, `delta` and `done` events of a complete tool call item.
    fn tool_call_events(&mut self, index: usize, item: &Value) -> String {
        let is_custom = item["type"] == "custom_tool_call";
        let (key, kind) = match is_custom {
            true => (CUSTOM_INPUT, "response.custom_tool_call_input"),
            false => ("arguments", "response.function_call_arguments"),
        };
        let mut pending_item = item.clone();
        (pending_item["status"], pending_item[key]) = ("in_progress".into(), "".into());
        let item_location = json!({ "output_index": index, "item_id": item["id"] });
        let event_data = |key: &str, value: &Value| {
            let mut data = item_location.clone();
            data[key] = value.clone();
            data
        };
        let added = json!({ "output_index": index, "item": pending_item });
        self.encode_event("response.output_item.added", added)
            + &self.encode_event(&format!("{kind}.delta"), event_data("delta", &item[key]))
            + &self.encode_event(&format!("{kind}.done"), event_data(key, &item[key]))
            + &self.encode_event(
                "response.output_item.done",
                json!({ "output_index": index, "item": item }),
            )
    }

    /// Emits an event for the content part of the item at `index`.
    fn encode_content_part_event(&mut self, name: &str, index: usize, mut data: Value) -> String {
        (data["output_index"], data["content_index"], data["item_id"]) =
            (index.into(), 0.into(), self.output_item_id(index).into());
        self.encode_event(&format!("response.{name}"), data)
    }

    /// Emits a text delta, first starting a new item unless the open one is of this `kind`.
    fn encode_delta(&mut self, kind: OutputTextItemKind, text: String) -> String {
        let mut events = String::new();
        if self.items.last().is_none_or(|(open_kind, _)| *open_kind != kind) {
            let index = self.items.len();
            if let Some((open_kind, text)) = self.items.last() {
                let item = self.text_output_item_json(
                    index - 1,
                    "completed",
                    &[open_kind.content_part_json(text, &[])],
                );
                events += &self.encode_item_done_events(index - 1, &item);
            }
            self.items.push((kind, String::new()));
            let added = json!({ "output_index": index, "item": self.text_output_item_json(index, "in_progress", &[]) });
            events += &self.encode_event("response.output_item.added", added);
            events += &self.encode_content_part_event(
                "content_part.added",
                index,
                json!({ "part": kind.content_part_json("", &[]) }),
            );
        }
        let index = self.items.len() - 1;
        self.items[index].1.push_str(&text);
        let event = ResponsesTextDeltaEvent {
            r#type: ["response.", kind.part_type(), ".delta"].concat(),
            delta: text,
            logprobs: [],
            output_index: index,
            content_index: 0,
            item_id: self.output_item_id(index),
            sequence_number: self.sequence_number,
        };
        self.sequence_number += 1;
        events + &sse_event(Some(&event.r#type), &event)
    }

    /// Emits the `done` events of the reasoning or message `item` at `index`.
    fn encode_item_done_events(&mut self, index: usize, item: &Value) -> String {
        let (part, name) =
            (&item["content"][0], format!("{}.done", self.items[index].0.part_type()));
        let logprobs = part.get("logprobs").cloned().unwrap_or(json!([]));
        self.encode_content_part_event(
            &name,
            index,
            json!({ "text": part["text"], "logprobs": logprobs }),
        ) + &self.encode_content_part_event("content_part.done", index, json!({ "part": part }))
            + &self.encode_event(
                "response.output_item.done",
                json!({ "output_index": index, "item": item }),
            )
    }
}

/// Event with newly generated text or reasoning.
#[derive(Debug, Serialize)]
struct ResponsesTextDeltaEvent {
    r#type: String,
    delta: String,
    logprobs: [(); 0],
    output_index: usize,
    content_index: usize,
    item_id: String,
    sequence_number: u64,
}

impl ResponseEncoder for ResponsesEncoder {
    /// The client would replace its conversation with a summary that is cut off.
    fn check(&self, answer: &SignedAnswer) -> Result<(), ApiError> {
        let GenerationResult { text, finish_reason, .. } = &answer.generated;
        if self.compacted_input.is_none()
            || *finish_reason == FinishReason::Stop && !text.trim().is_empty()
        {
            return Ok(());
        }
        let reason = finish_reason.as_str();
        Err(invalid_field(
            "input",
            format!(
                "the model wrote no complete summary (finish reason: {reason}); raise max_output_tokens, or compact a shorter part"
            ),
        ))
    }

    fn encode(&mut self, finished: AnswerWithRequestChanges) -> JsonText {
        self.id = finished.answer.envelope.summary.id.to_hex();
        let completion = FinishedCompletion::from(finished);
        let texts = [
            (OutputTextItemKind::Reasoning, completion.reasoning.clone()),
            (OutputTextItemKind::Message, completion.text.clone()),
        ];
        self.items = texts.into_iter().filter(|(_, text)| !text.is_empty()).collect();
        let Some(input) = self.compacted_input.take() else {
            return self.final_response_json(completion).into();
        };
        let output = self.compacted_items(input, &completion.text);
        let response = self.final_response_json(completion);
        let mut compaction = json!({ "object": "response.compaction", "output": output });
        for key in ["id", "created_at", "usage", "bizra"] {
            compaction[key] = response[key].clone();
        }
        compaction.into()
    }

    fn start(&mut self, id: EnvelopeId) -> String {
        self.id = id.to_hex();
        let response = json!({ "response": self.response_json("in_progress", Vec::new()) });
        self.encode_event("response.created", response.clone())
            + &self.encode_event("response.in_progress", response)
    }

    fn reasoning_delta(&mut self, reasoning: String) -> String {
        self.encode_delta(OutputTextItemKind::Reasoning, reasoning)
    }

    fn text_delta(&mut self, text: String) -> String {
        self.encode_delta(OutputTextItemKind::Message, text)
    }

    /// Emits `response.in_progress`, because Codex does not count SSE comments as activity.
    fn encode_keep_alive(&mut self, _comment: &str) -> String {
        // OpenAI's JavaScript SDK replaces its state with this object, so include the items so far.
        let items = self.items.iter().enumerate().map(|(index, (kind, text))| {
            let status = if index + 1 == self.items.len() { "in_progress" } else { "completed" };
            self.text_output_item_json(index, status, &[kind.content_part_json(text, &[])])
        });
        let mut response = self.response_json("in_progress", items.collect());
        // Omitted because a coding agent's tools and instructions are tens of kilobytes.
        (response["tools"], response["instructions"]) = (json!([]), Value::Null);
        self.encode_event("response.in_progress", json!({ "response": response }))
    }

    fn finish(&mut self, finished: AnswerWithRequestChanges) -> String {
        let response = self.final_response_json(FinishedCompletion::from(finished));
        let mut events = String::new();
        for (index, item) in response["output"].as_array().into_iter().flatten().enumerate() {
            if item["encrypted_content"].is_string() {
                for name in ["response.output_item.added", "response.output_item.done"] {
                    events +=
                        &self.encode_event(name, json!({ "output_index": index, "item": item }));
                }
            } else if index >= self.items.len() {
                events += &self.tool_call_events(index, item);
            } else if index + 1 == self.items.len() {
                events += &self.encode_item_done_events(index, item);
            }
        }
        let name = match response["status"].as_str() {
            Some("incomplete") => "response.incomplete",
            _ => "response.completed",
        };
        events + &self.encode_event(name, json!({ "response": response }))
    }

    fn encode_stream_error(&mut self, error: ApiError, request_id: &str) -> String {
        let mut response = self.response_json("failed", Vec::new());
        response["error"] = to_stream_error_json(&error, request_id);
        self.encode_event("response.failed", json!({ "response": response }))
    }

    fn map_error(&self, error: ApiError) -> ApiError {
        rewrite_error_field_path(error)
    }
}

/// Returns the field `error` of a response that failed while it was streamed.
pub(in crate::http) fn to_stream_error_json(error: &ApiError, request_id: &str) -> Value {
    let mut json = error_format::to_openai_json(error)["error"].take();
    json["request_id"] = request_id.into();
    if matches!(error.code(), "REFUSED_BY_GATES" | "STOPPED") {
        // With any other code, Codex retries the request five times.
        json["code"] = "invalid_prompt".into();
    } else if json["code"] == error.code() {
        // Strict clients accept only OpenAI's codes here.
        let is_limit = error.status() == StatusCode::TOO_MANY_REQUESTS;
        json["code"] = if is_limit { "rate_limit_exceeded" } else { "server_error" }.into();
    }
    json
}

#[cfg(test)]
mod tests {
    use bizra_domain::inference::tools::ToolChoice;

    use super::*;

    fn parse(body: Value) -> Result<RawInferenceRequest, String> {
        let parameters =
            RequestParameters::from_request_body(&body, &[field_names::<ResponsesRequest>()]);
        let error_path = |error: ApiError| error.details().unwrap_or_default().to_owned();
        let request: ResponsesRequest = deserialize_value(&body).map_err(error_path)?;
        request
            .into_request(parameters.map_err(error_path)?, &ExtractedPdfTexts::default())
            .map(|(parsed, _)| parsed.raw)
            .map_err(error_path)
    }

    #[test]
    fn input_items_with_tool_calls_are_parsed_into_history() {
        let raw = parse(json!({
            "instructions": "Be brief.",
            "input": [
                { "role": "user", "content": [{ "type": "input_text", "text": "Add." }] },
                { "type": "reasoning", "summary": [], "encrypted_content": "x" },
                { "type": "message", "role": "assistant",
                  "content": [{ "type": "output_text", "text": "I add." }] },
                { "type": "function_call", "call_id": "1", "name": "add", "arguments": "{}" },
                { "type": "function_call", "call_id": "2", "name": "add", "arguments": "{}" },
                { "type": "function_call_output", "call_id": "1", "output": "3" },
                { "type": "function_call_output", "call_id": "2",
                  "output": [{ "type": "input_text", "text": "4" }] },
            ],
            "tools": [
                { "type": "function", "name": "add", "parameters": { "type": "object" } },
                { "type": "web_search" },
                { "type": "custom", "name": "patch" },
                { "type": "namespace", "name": "files", "tools": [{ "type": "function", "name": "add" }] },
            ],
            "tool_choice": "required",
            "max_output_tokens": 5,
            "text": { "format": { "type": "json_object" } },
        }))
        .unwrap();
        assert_eq!(raw.task.system(), Some("Be brief."));
        let messages: Vec<_> = raw
            .task
            .history()
            .iter()
            .map(|it| (it.role(), it.text(), it.tool_calls().len()))
            .collect();
        assert_eq!(
            messages,
            [(Role::User, "Add.", 0), (Role::Assistant, "I add.", 2), (Role::Tool, "3", 0)]
        );
        assert_eq!(
            (raw.task.prompt(), raw.task.messages().last().unwrap().call_id),
            ("4", Some("2"))
        );
        let tools: Vec<_> = raw.tools.iter().map(|tool| tool.name.as_str()).collect();
        assert_eq!(
            (tools, raw.tool_choice),
            (vec!["add", "patch", "files__add"], ToolChoice::Required)
        );
        assert_eq!(
            (raw.max_tokens, raw.format),
            (Some(5), Some(StructuredOutputFormat::JsonObject))
        );
    }

    #[test]
    fn tool_calls_use_the_clients_name_and_namespace() {
        let tools = json!([
            { "type": "custom", "name": "patch" },
            { "type": "namespace", "name": "files", "tools": [{ "type": "function", "name": "add" }] },
        ]);
        let definitions = parse_tool_definitions(tools.as_array().unwrap()).unwrap().0;
        let encoder = ResponsesEncoder::new(&json!({}), definitions);
        let call = |name: &str, arguments: &str| {
            let (id, name) = ("1".to_owned(), name.to_owned());
            encoder.tool_call_item(0, ToolCall { id, name, arguments: arguments.to_owned() })
        };
        let patch = call("patch", r#"{"input":"a"}"#);
        assert_eq!((&patch["type"], &patch["input"]), (&json!("custom_tool_call"), &json!("a")));
        let add = call("files__add", "{}");
        assert_eq!((&add["namespace"], &add["name"]), (&json!("files"), &json!("add")));
    }

    #[test]
    fn unsupported_input_is_rejected_with_its_path() {
        for (body, json_path) in [
            (json!({ "input": [] }), "$.input"),
            (json!({ "input": 1 }), "$.input"),
            (json!({ "input": ["a"] }), "$.input[0]"),
            (json!({ "input": "a", "previous_response_id": "resp_1" }), "$.previous_response_id"),
            (json!({ "input": "a", "conversation": "c" }), "$.conversation"),
            (json!({ "input": "a", "background": true }), "$.background"),
            (json!({ "input": "a", "prompt": { "id": "p" } }), "$.prompt"),
            (json!({ "input": [{ "type": "item_reference", "id": "x" }] }), "$.input[0].type"),
            (
                json!({ "input": [{ "role": "user", "content": [{ "type": "input_image" }] }] }),
                "$.input[0].content[0].image_url",
            ),
            (json!({ "input": "a", "text": { "format": { "type": "x" } } }), "$.text.format.type"),
            (json!({ "input": "a", "n": 3 }), "$.n"),
        ] {
            assert_eq!(parse(body.clone()).unwrap_err(), json_path, "{body}");
        }
    }
}
