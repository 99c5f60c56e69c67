//! Client for Anthropic's Messages API (<https://docs.claude.com/en/api/messages>), as served by Anthropic, llama.cpp
//! or a gateway.

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::conversation::{ChatMessageRef, InferenceRequestKind, Role};
use bizra_domain::inference::tools::{StructuredOutputFormat, Tool};
use bizra_proof::json::to_compact_bytes;
use bizra_protocol::Api;
use bizra_protocol::request::{RequestEdits, to_anthropic_tool_id};
use reqwest::header::HeaderValue;
use reqwest::{Client, RequestBuilder, Response, Url};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::forward::{self, ProviderStream};
use crate::openai::models;
use crate::upstream::{
    self, ConnectOptions, RESPONSE_BYTES_MAX, ServerModelInfo, ServerTimeouts, error_from_response,
    read_body_limited, root_cause_message,
};

const API_VERSION: &str = "2023-06-01";

/// HTTP client for one server that implements Anthropic's Messages API.
#[derive(Clone, Debug)]
pub struct AnthropicServer {
    /// Base URL, ending with `/v1/`.
    url: Url,
    client: Client,
    timeouts: ServerTimeouts,
    api_key: Option<HeaderValue>,
}

impl AnthropicServer {
    /// Creates a client for the server at `url`, with or without `/v1`. Does not connect yet.
    ///
    /// # Errors
    /// If `url` is invalid or the HTTP client cannot be built.
    pub fn new(
        url: &str,
        timeouts: ServerTimeouts,
        options: &ConnectOptions,
    ) -> Result<Self, ServerError> {
        let root = url.trim_end_matches('/').trim_end_matches("/v1");
        let url = format!("{root}/v1/")
            .parse()
            .map_err(|error| ServerError::Unreachable(format!("invalid URL {url:?}: {error}")))?;
        let mut api_key =
            options.api_key.as_deref().and_then(|key| HeaderValue::from_str(key).ok());
        api_key.iter_mut().for_each(|key| key.set_sensitive(true));
        let client = upstream::build_http_client(
            timeouts,
            &ConnectOptions { api_key: None, ..options.clone() },
        )?;
        Ok(Self { url, client, timeouts, api_key })
    }

    /// Returns the server's base URL, ending with `/v1/`.
    pub fn url(&self) -> &Url {
        &self.url
    }

    /// Lists the server's models (`GET /v1/models`).
    ///
    /// # Errors
    /// If there is no response within [`ServerTimeouts::probe`], or the response is not a model list.
    pub async fn models(&self) -> Result<Vec<ServerModelInfo>, ServerError> {
        let list = async {
            let response = self
                .send_authenticated(self.client.get(format!("{}models?limit=1000", self.url)), "")
                .await?;
            models::parse_model_list(&read_body_limited(response, RESPONSE_BYTES_MAX).await?)
        };
        timeout(self.timeouts.probe, list)
            .await
            .unwrap_or(Err(ServerError::ResponseTimeout(self.timeouts.probe)))
    }

    /// Starts a chat completion with `model` (`POST /v1/messages`). A request that has an original is forwarded.
    ///
    /// # Errors
    /// If the server is unreachable, rejects the request, or does not respond within [`ServerTimeouts::first_token`].
    pub async fn generate(
        &self,
        model: &str,
        request: &InferenceRequest,
    ) -> Result<ProviderStream, ServerError> {
        let body = match &request.original {
            // This API requires a limit.
            Some(original) => original.to_bytes(&RequestEdits {
                max_tokens: Some(request.max_tokens),
                ..forward::request_edits(model, request)
            }),
            None => to_compact_bytes(&request_body(model, request)),
        };
        let mut post =
            upstream::build_json_post(&self.client, format!("{}messages", self.url), body);
        if let Some(betas) = request.original.as_ref().and_then(|it| it.betas.as_ref()) {
            post = post.header("anthropic-beta", betas);
        }
        let time_limit = forward::response_timeout(request, self.timeouts);
        let response = timeout(time_limit, self.send_authenticated(post, model)).await;
        let response = response.unwrap_or(Err(ServerError::ResponseTimeout(time_limit)))?;
        let mut stream = ProviderStream::new(Api::Messages, response, request, self.timeouts);
        // A self-hosted server shares its cache between accounts, and a hit would confirm another user's prompt.

        if request.original.is_none() {
            stream.omitted_parameters.extend(omitted_sampling_parameters(request));
        }
        Ok(stream)
    }

    async fn send_authenticated(
        &self,
        mut request: RequestBuilder,
        model: &str,
    ) -> Result<Response, ServerError> {
        if let Some(key) = &self.api_key {
            request = request.header("x-api-key", key);
        }
        let response = request.header("anthropic-version", API_VERSION).send().await;
        let response =
            response.map_err(|error| ServerError::Unreachable(root_cause_message(&error)))?;
        if response.status().is_success() {
            return Ok(response);
        }
        let error = error_from_response(response, model, self.timeouts.probe).await;
        Err(parse_prompt_too_long(&error).unwrap_or(error))
    }
}

/// Returns the names of the sampling parameters that the Messages API cannot express. They only tune an answer, so a
/// request that was written for a local model is served without them.
fn omitted_sampling_parameters(request: &InferenceRequest) -> impl Iterator<Item = String> {
    let sampling = &request.sampling;
    let is_set = |value: Option<f64>, neutral: f64| value.is_some_and(|it| it != neutral);
    let parameters = [
        ("seed", sampling.seed.is_some()),
        ("temperature", sampling.temperature.is_some_and(|it| it > 1.0)),
        ("min_p", is_set(sampling.min_p, 0.0)),
        ("repeat_penalty", is_set(sampling.repeat_penalty, 1.0)),
        ("frequency_penalty", is_set(sampling.frequency_penalty, 0.0)),
        ("presence_penalty", is_set(sampling.presence_penalty, 0.0)),
    ];
    parameters.into_iter().filter(|it| it.1).map(|it| it.0.to_owned())
}

/// Returns the name of the first request parameter without which the Messages API would give another kind of answer.
pub fn unsupported_parameter(request: &InferenceRequest) -> Option<&'static str> {
    let parameters = [
        ("model", request.kind() != InferenceRequestKind::Chat),
        ("logprobs", request.logprobs.is_some()),
        (
            "response_format",
            !matches!(
                request.format.as_deref(),
                None | Some(StructuredOutputFormat::JsonSchema(_))
            ),
        ),
        ("logit_bias", !request.sampling.logit_bias.is_empty()),
    ];
    parameters.into_iter().find_map(|(name, is_used)| is_used.then_some(name))
}

/// Parses Anthropic's context overflow error, `prompt is too long: N tokens > M maximum`.
fn parse_prompt_too_long(error: &ServerError) -> Option<ServerError> {
    let ServerError::Rejected { reason, .. } = error else { return None };
    let mut numbers =
        reason.strip_prefix("prompt is too long")?.split(' ').filter_map(|it| it.parse().ok());
    Some(ServerError::TooLong { tokens: numbers.next()?, context: numbers.next()? })
}

fn request_body(model: &str, request: &InferenceRequest) -> Value {
    let sampling = &request.sampling;
    let system = request.task.system().map(|text| json!([{ "type": "text", "text": text }]));
    let tools = request.tools.as_deref().map(|it| {
        let tool_json = |it: &Tool| {
            let description = it.description.as_deref().unwrap_or_default();
            without_nulls(json!({ "name": it.name, "description": description, "input_schema": it.parameters, "strict": it.is_strict.then_some(true) }))
        };
        it.tools.iter().map(tool_json).collect::<Vec<_>>()
    });
    let messages = messages_json(request);
    let tool_choice = request.tools.as_deref().map(|it| {
        json!({ "type": if it.must_call { "any" } else { "auto" }, "disable_parallel_tool_use": it.is_parallel == Some(false) })
    });
    let (thinking, effort) = match request.reasoning_effort {
        Some("none") => (json!({ "type": "disabled" }), Value::Null),
        effort => (Value::Null, json!(effort.map(|it| if it == "minimal" { "low" } else { it }))),
    };
    let schema = match request.format.as_deref() {
        Some(StructuredOutputFormat::JsonSchema(schema)) => {
            json!({ "type": "json_schema", "schema": schema })
        }
        _ => Value::Null,
    };
    let output = without_nulls(json!({ "effort": effort, "format": schema }));
    without_nulls(json!({
        "model": model, "max_tokens": request.max_tokens, "stream": true,
        "system": system, "messages": messages, "tools": tools, "tool_choice": tool_choice,
        "temperature": sampling.temperature.filter(|it| *it <= 1.0), "top_p": sampling.top_p, "top_k": sampling.top_k.filter(|it| *it > 0),
        "stop_sequences": Some(&request.stop).filter(|it| !it.is_empty()),
        "thinking": thinking, "output_config": Some(output).filter(|it| *it != json!({})),
    }))
}

fn without_nulls(mut object: Value) -> Value {
    object
        .as_object_mut()
        .into_iter()
        .for_each(|fields| fields.retain(|_, value| !value.is_null()));
    object
}

/// Builds the `messages` array with alternating roles. Tool results and non-leading system messages get the user role.
fn messages_json(request: &InferenceRequest) -> Vec<Value> {
    let mut merged = Vec::<(&str, Vec<Value>)>::new();
    for message in request.messages().skip(usize::from(request.task.system().is_some())) {
        let mut blocks = content_blocks(&message);
        let role = if message.role == Role::Assistant { "assistant" } else { "user" };
        match merged.last_mut() {
            Some((last_role, content)) if *last_role == role => content.append(&mut blocks),
            _ if blocks.is_empty() => {}
            _ => merged.push((role, blocks)),
        }
    }
    merged.into_iter().map(|(role, content)| json!({ "role": role, "content": content })).collect()
}

fn content_blocks(message: &ChatMessageRef<'_>) -> Vec<Value> {
    let id = to_anthropic_tool_id;
    if let Some(call_id) = message.call_id {
        return vec![
            json!({ "type": "tool_result", "tool_use_id": id(call_id), "content": message.text }),
        ];
    }
    let images = message.images.iter().map(|it| {
        let source =
            json!({ "type": "base64", "media_type": it.media_type(), "data": it.to_base64() });
        json!({ "type": "image", "source": source })
    });
    let text = Some(message.text)
        .filter(|it| !it.trim().is_empty())
        .map(|it| json!({ "type": "text", "text": it }));
    let tool_calls = message.tool_calls.iter().map(|it| json!({ "type": "tool_use", "id": id(&it.id), "name": it.name, "input": it.arguments_object() }));
    let thinking = message
        .reasoning_state
        .into_iter()
        .flat_map(|it| it.items(|it| ["thinking", "redacted_thinking"].contains(&it)));
    thinking.cloned().chain(images).chain(text).chain(tool_calls).collect()
}
