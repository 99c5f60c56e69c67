//! Client for OpenAI-compatible servers (vLLM, llama.cpp, LM Studio, LiteLLM): model listing, completions, embeddings
//! and rerank.
//!
//! No client library is used: only a handful of response fields are needed, and such libraries leave the hard part
//! (broken, stalled or malformed streams) to their callers.

pub mod chat;
pub mod chunk;
pub mod models;
mod responses;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::conversation::{ChatMessage, InferenceRequestKind, Role};
use bizra_domain::inference::role_order::{
    MOST_COMPATIBLE_INDEX, contains_all_messages, role_order_variants, roles_alternate,
};
use bizra_domain::inference::task::EmbedOrRerankInput;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_domain::inference::{FinishReason, InferenceRequest};
use bizra_proof::json::object_to_compact_bytes;
use bizra_protocol::Api;
use bizra_protocol::request::{ClientRequest, RequestEdits};
use reqwest::header::CONTENT_TYPE;
use reqwest::{Client, Response, Url};
use serde_json::{Map, Value, json};
use tokio::time::timeout;

use crate::decision::query_decision_model;
use crate::embed_batch::run_in_batches;
use crate::forward::{self, NON_STREAMING_TIMEOUT, ProviderStream};
use crate::openai::chat::{
    MAX_COMPLETION_TOKENS_FIELD, OpenAiEventStream, ResponsePostprocessOptions, StreamingOptions,
    endpoint_path, message_json, read_complete_response, remove_rejected_fields, request_body,
};
use crate::upstream;
use crate::upstream::{
    ConnectOptions, RESPONSE_BYTES_MAX, ServerModelInfo, ServerTimeouts, error_from_response,
    read_body_limited, root_cause_message,
};

/// The words with which OpenAI refers to the Responses API in an error.
pub(crate) const RESPONSES_PATH: &str = "v1/responses";

/// HTTP client for one OpenAI-compatible server.
#[derive(Clone, Debug)]
pub struct OpenAiServer {
    /// Base URL, ending with a slash.
    url: Url,
    client: Client,
    timeouts: ServerTimeouts,
    capabilities: Arc<DetectedCapabilities>,
    /// Whether to override llama.cpp's default samplers, so that sampling depends only on the request's parameters.
    pins_samplers: bool,
}

/// Features that the server was found to accept. Probed again after a restart of the node.
#[derive(Debug)]
struct DetectedCapabilities {
    supports_streaming: AtomicBool,
    supports_stream_usage: AtomicBool,
    /// Whether the server has rejected `max_tokens` in favour of `max_completion_tokens`.
    needs_max_completion_tokens: AtomicBool,
    /// Whether the server has the Responses API; unset until a request shows it.
    supports_responses: OnceLock<bool>,
    /// The listed models for which the server has referred to the Responses API.
    responses_models: Mutex<HashSet<String>>,
    /// Whether the server is llama.cpp.
    is_llama_cpp: AtomicBool,
    /// Cache of the message layout that the server accepts, by model name, as an index into
    /// [`role_order_variants`]. Needed for chat templates that require user and assistant messages
    /// to alternate.
    message_layouts: Mutex<HashMap<String, usize>>,
}

/// Response from an OpenAI-compatible server, streamed or already complete.
#[derive(Debug)]
pub enum OpenAiStream {
    /// Response that arrives as server-sent events.
    Streamed(Box<OpenAiEventStream>),
    /// Non-streaming response, with its events in reverse order so that they can be popped.
    Complete(Vec<GenerationEvent>),
    /// Response to a forwarded request, or from the Responses API.
    Provider(Box<ProviderStream>),
}

impl OpenAiStream {
    /// Returns the next event of the stream. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// As [`OpenAiEventStream::next`].
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        match self {
            Self::Streamed(stream) => stream.next().await,
            Self::Provider(stream) => stream.next().await,
            Self::Complete(events) => {
                let event = events.pop();
                event.ok_or_else(|| {
                    ServerError::InvalidResponse(
                        "cannot read another chunk: response stream already ended".to_owned(),
                    )
                })
            }
        }
    }
}

impl OpenAiServer {
    /// Creates a client for the server at `url` (`http` or `https`), appending `/v1` if it has no path. Does not
    /// connect yet.
    ///
    /// # Errors
    /// If `url` is invalid or the HTTP client cannot be built.
    pub fn new(
        url: &str,
        timeouts: ServerTimeouts,
        connect_options: &ConnectOptions,
    ) -> Result<Self, ServerError> {
        let invalid_url = |error: &dyn std::fmt::Display| {
            ServerError::Unreachable(format!("invalid URL {url:?}: {error}"))
        };
        let mut url: Url = url.parse().map_err(|error| invalid_url(&error))?;
        let path = match url.path().trim_end_matches('/') {
            "" => "/v1/".to_owned(),
            path => format!("{path}/"),
        };
        url.set_path(&path);
        let client = upstream::build_http_client(timeouts, connect_options)?;
        let capabilities = DetectedCapabilities {
            supports_streaming: AtomicBool::new(true),
            supports_stream_usage: AtomicBool::new(true),
            needs_max_completion_tokens: AtomicBool::new(false),
            supports_responses: OnceLock::new(),
            responses_models: Mutex::default(),
            is_llama_cpp: AtomicBool::new(false),
            message_layouts: Mutex::default(),
        };
        Ok(Self {
            url,
            client,
            timeouts,
            capabilities: Arc::new(capabilities),
            pins_samplers: false,
        })
    }

    /// Returns the server's base URL.
    pub fn url(&self) -> &Url {
        &self.url
    }

    /// Lists the server's models (`GET /v1/models`), and detects whether it is llama.cpp.
    ///
    /// # Errors
    /// If there is no response within [`ServerTimeouts::probe`], or the response is not a model list.
    pub async fn models(&self) -> Result<Vec<ServerModelInfo>, ServerError> {
        let time_limit = self.timeouts.probe;
        let request = async {
            let response = self.client.get(format!("{}models", self.url)).send().await;
            let response =
                response.map_err(|error| ServerError::Unreachable(root_cause_message(&error)))?;
            if !response.status().is_success() {
                return Err(error_from_response(response, "", time_limit).await);
            }
            let list = read_body_limited(response, RESPONSE_BYTES_MAX).await?;
            self.capabilities.is_llama_cpp.store(models::is_llama_cpp(&list), Ordering::Relaxed);
            models::parse_model_list(&list)
        };
        let result = timeout(time_limit, request).await;
        result.unwrap_or(Err(ServerError::ResponseTimeout(time_limit)))
    }

    /// Starts a chat, completion or infill request with `model`. A request that has an original is forwarded, unless
    /// the server lacks its API. A chat goes to the Responses API if the server says that the model needs it.
    ///
    /// # Errors
    /// If the server is unreachable, rejects the request, or does not respond within [`ServerTimeouts::first_token`].
    pub async fn generate(
        &self,
        model: &str,
        request: &InferenceRequest,
    ) -> Result<OpenAiStream, ServerError> {
        let known =
            || self.capabilities.responses_models.lock().unwrap_or_else(PoisonError::into_inner);
        // That API has none of the extra parameters that a self-hosted server would get.
        let is_chat = request.kind() == InferenceRequestKind::Chat
            && (request.is_outbound || request.extra.values().is_empty());
        // A chat completion of the client is always tried as it came, since translation loses some of it.
        if is_chat
            && request.original.is_none()
            && request.tools.is_some()
            && known().contains(model)
        {
            return Box::pin(self.translate_to_responses(model, request)).await;
        }
        let can_translate = is_chat
            && request
                .original
                .as_ref()
                .is_none_or(|it| it.api() == Api::Chat && it.is_translatable);
        match self.forward_or_translate(model, request).await {
            Err(error) if can_translate && needs_responses_api(&error) => {
                let stream = Box::pin(self.translate_to_responses(model, request)).await;
                // An error may only quote the request, which must not change how other people are served.
                if stream.is_ok() && request.original.is_none() && !mentions_responses_api(request)
                {
                    known().insert(model.to_owned());
                }
                stream
            }
            result => result,
        }
    }

    async fn translate_to_responses(
        &self,
        model: &str,
        request: &InferenceRequest,
    ) -> Result<OpenAiStream, ServerError> {
        let (mut body, mut omitted) = responses::request_body(model, request);
        body.extend(privacy_settings(request).into_iter().chain(cache_salt(request)));
        loop {
            let bytes = object_to_compact_bytes(&body);
            let response =
                self.post(Api::Responses.path(), bytes, self.timeouts.first_token).await?;
            if response.status().is_success() {
                let request = InferenceRequest { original: None, ..request.clone() };
                let mut stream =
                    ProviderStream::new(Api::Responses, response, &request, self.timeouts);
                stream.omitted_parameters = omitted;
                return Ok(OpenAiStream::Provider(Box::new(stream)));
            }
            let error = error_from_response(response, model, self.timeouts.probe).await;
            let ServerError::Rejected { status: 400, reason } = &error else { return Err(error) };
            // Models that reason have a fixed sampler.
            let mut names = ["temperature", "top_p"].into_iter();
            match names.find(|it| reason.contains(it) && body.remove(*it).is_some()) {
                Some(name) => omitted.push(name.to_owned()),
                None => return Err(error),
            }
        }
    }

    async fn forward_or_translate(
        &self,
        model: &str,
        request: &InferenceRequest,
    ) -> Result<OpenAiStream, ServerError> {
        let Some(original) = &request.original else {
            return self.translate(model, request).await;
        };
        let supports_responses = &self.capabilities.supports_responses;
        if original.api() == Api::Chat {
            return match self.forward(model, request, original).await {
                // History never fails a request. A chat template's error may have status 500.
                Err(ServerError::Rejected { status: 400 | 422, .. } | ServerError::Failed(_))
                    if !request.is_outbound && original.is_translatable =>
                {
                    self.translate(model, request).await
                }
                // llama.cpp's status for sound that its model cannot read. A retry would not help.
                Err(ServerError::Failed(reason))
                    if !request.is_outbound && reason.contains("not supported") =>
                {
                    Err(ServerError::Rejected { status: 400, reason })
                }
                result => result,
            };
        }
        if supports_responses.get() != Some(&false) {
            match self.forward(model, request, original).await {
                // OpenAI also responds with 404 if it does not know an id in the request.
                Err(ServerError::Rejected { status: 404 | 405, .. })
                    if supports_responses.get().is_none() && !upstream::was_request_invalid() => {}
                result => return result.inspect(|_| _ = supports_responses.set(true)),
            }
        }
        if !original.is_translatable {
            return Err(ServerError::Untranslatable);
        }
        self.translate(model, request).await.inspect(|_| _ = supports_responses.set(false))
    }

    /// Sends `original`, the client's form of `request`. Sends it again only if the server rejects a field that the node
    /// added for metering, and remembers that.
    async fn forward(
        &self,
        model: &str,
        request: &InferenceRequest,
        original: &ClientRequest,
    ) -> Result<OpenAiStream, ServerError> {
        let DetectedCapabilities { supports_stream_usage, needs_max_completion_tokens, .. } =
            &*self.capabilities;
        let api = original.api();
        let mut edits = RequestEdits {
            includes_usage: original.lacks_stream_usage()
                && supports_stream_usage.load(Ordering::Relaxed),
            uses_max_completion_tokens: needs_max_completion_tokens.load(Ordering::Relaxed),
            omitted: if request.is_outbound { &[] } else { &original.denied_to_self_hosted },
            cache_salt: request.cache_salt.as_deref().filter(|_| !request.is_outbound),
            ..forward::request_edits(model, request)
        };
        let adds_limit = edits.max_tokens.is_some()
            && api == Api::Chat
            && api.max_tokens_fields().iter().all(|it| original.field(it).is_null());
        loop {
            let time_limit = forward::response_timeout(request, self.timeouts);
            let response = self.post(api.path(), original.to_bytes(&edits), time_limit).await?;
            if response.status().is_success() {
                if original.lacks_stream_usage() {
                    supports_stream_usage.fetch_and(edits.includes_usage, Ordering::Relaxed);
                }
                needs_max_completion_tokens
                    .fetch_or(edits.uses_max_completion_tokens, Ordering::Relaxed);
                let mut stream = ProviderStream::new(api, response, request, self.timeouts);
                stream.reader.is_usage_unrequested = edits.includes_usage;
                stream.omitted_parameters.extend_from_slice(edits.omitted);
                stream
                    .omitted_parameters
                    .extend(edits.max_tokens.is_none().then(|| "max_tokens".to_owned()));
                return Ok(OpenAiStream::Provider(Box::new(stream)));
            }
            let error = error_from_response(response, model, self.timeouts.probe).await;
            let ServerError::Rejected { status: 400 | 422, reason } = &error else {
                return Err(error);
            };
            if edits.includes_usage && reason.contains("stream_options") {
                edits.includes_usage = false;
            } else if edits.cache_salt.is_some() && reason.contains("cache_salt") {
                edits.cache_salt = None;
            } else if adds_limit
                && !edits.uses_max_completion_tokens
                && reason.contains(MAX_COMPLETION_TOKENS_FIELD)
            {
                edits.uses_max_completion_tokens = true;
            } else {
                return Err(error);
            }
        }
    }

    /// Sends `request` in the Chat Completions or Completions API.
    async fn translate(
        &self,
        model: &str,
        request: &InferenceRequest,
    ) -> Result<OpenAiStream, ServerError> {
        let mut body = request_body(model, request, self.is_llama_cpp());
        let omitted_parameters =
            Vec::from_iter((!body.contains_key("max_tokens")).then(|| "max_tokens".to_owned()));
        body.extend(privacy_settings(request));
        if self.is_llama_cpp() {
            self.fit_messages_to_chat_template(request, &mut body).await?;
        }
        if let (Some(prefix), InferenceRequestKind::Chat) = (&request.prefix, request.kind()) {
            chat::add_reasoning_prefill(request, &mut body);
            let rendered = match self.request_json("apply-template", Some(&json!(body))).await {
                Err(ServerError::Rejected { .. } | ServerError::UnknownModel(_)) => Value::Null,
                rendered => rendered?,
            };
            prefix.check_template_supports_prefill(rendered["prompt"].as_str())?;
        }
        body.extend(cache_salt(request));
        let is_prefill = request.task.prompt_role() == Role::Assistant;
        let prefill = if is_prefill { request.task.prompt().to_owned() } else { String::new() };
        if request.kind() == InferenceRequestKind::Infill && self.is_llama_cpp() {
            return self.infill(body).await;
        }
        let stop = self.take_stop_strings(request, &mut body);
        let postprocess = ResponsePostprocessOptions {
            prefill,
            stop,
            omitted_parameters,
            has_extra_parameters: !request.extra.values().is_empty(),
            ..ResponsePostprocessOptions::default()
        };
        match non_alternating_messages(request).filter(|_| !self.is_llama_cpp()) {
            Some(turns) => {
                self.send_with_message_merge_fallback(model, turns, body, postprocess).await
            }
            None => {
                self.send_with_parameter_fallback(model, request.kind(), body, postprocess).await
            }
        }
    }

    /// Merges the messages in `body` if the model's chat template in llama.cpp would otherwise drop some of them.
    /// Applies only to conversations whose user and assistant roles do not alternate.
    pub(crate) async fn fit_messages_to_chat_template(
        &self,
        request: &InferenceRequest,
        body: &mut Map<String, Value>,
    ) -> Result<(), ServerError> {
        for turns in non_alternating_messages(request).into_iter().flat_map(role_order_variants) {
            let messages: Value = turns.iter().map(|it| message_json(it.into(), true)).collect();
            let template_request = json!({ "model": body.get("model"), "messages": messages, "tools": body.get("tools") });
            match self.request_json("apply-template", Some(&template_request)).await {
                Ok(rendered)
                    if contains_all_messages(
                        rendered["prompt"].as_str().unwrap_or_default(),
                        &turns,
                    ) =>
                {
                    body.insert("messages".to_owned(), messages);
                    break;
                }
                Err(error @ (ServerError::Unreachable(_) | ServerError::ResponseTimeout(_))) => {
                    return Err(error);
                }
                // The template drops or rejects a message. If no arrangement works, the messages stay unchanged.
                Ok(_) | Err(_) => {}
            }
        }
        Ok(())
    }

    /// Sends a chat request, and retries with merged messages if the server rejects the order of roles. Returns the
    /// first error if every attempt fails.
    ///
    /// Servers other than llama.cpp do not expose their chat template, and report a template error as 400 or 500.
    async fn send_with_message_merge_fallback(
        &self,
        model: &str,
        turns: Vec<ChatMessage>,
        mut body: Map<String, Value>,
        postprocess: ResponsePostprocessOptions,
    ) -> Result<OpenAiStream, ServerError> {
        let layout_cache =
            || self.capabilities.message_layouts.lock().unwrap_or_else(PoisonError::into_inner);
        let (first_index, layouts) =
            (layout_cache().get(model).copied().unwrap_or(0), role_order_variants(turns));
        let mut first_error = None;
        for (index, turns) in layouts.iter().enumerate().skip(first_index) {
            // After an error that is not from the chat template, such as out of memory, try only the most compatible layout.
            let should_skip = first_error.as_ref().is_some_and(|it| !is_template_error(it))
                && *turns != layouts[MOST_COMPATIBLE_INDEX];
            if should_skip || layouts[first_index..index].contains(turns) {
                continue;
            }
            body.insert(
                "messages".to_owned(),
                turns.iter().map(|it| message_json(it.into(), false)).collect(),
            );
            match self
                .send_with_parameter_fallback(
                    model,
                    InferenceRequestKind::Chat,
                    body.clone(),
                    postprocess.clone(),
                )
                .await
            {
                Err(
                    error @ (ServerError::Rejected { status: 400 | 422, .. }
                    | ServerError::Failed(_)),
                ) => {
                    first_error.get_or_insert(error);
                }
                result => {
                    if result.is_ok() && first_error.as_ref().is_some_and(is_template_error) {
                        layout_cache().insert(model.to_owned(), index);
                    }
                    return result;
                }
            }
        }
        Err(first_error.unwrap_or_else(|| {
            ServerError::Failed(
                "the model's chat template rejected this sequence of message roles".to_owned(),
            )
        }))
    }

    /// Whether the server was found to be llama.cpp.
    pub fn is_llama_cpp(&self) -> bool {
        self.capabilities.is_llama_cpp.load(Ordering::Relaxed)
    }

    /// Marks the server as llama.cpp, skipping detection.
    pub(crate) fn assume_llama_cpp(self) -> Self {
        self.capabilities.is_llama_cpp.store(true, Ordering::Relaxed);
        self
    }

    /// Makes sampling in llama.cpp depend only on the request's parameters. Otherwise llama.cpp takes further samplers
    /// from its command line and from the model file's `general.sampling` keys.
    #[must_use]
    pub fn with_fixed_sampler_chain(self) -> Self {
        Self { pins_samplers: true, ..self }
    }

    /// Removes the stop strings from `body` if the server is llama.cpp, and returns them so that the node detects them
    /// itself. This avoids a llama.cpp bug: it buffers text that might begin a stop string, and drops that text if
    /// generation ends at `max_tokens`.
    pub(crate) fn take_stop_strings(
        &self,
        request: &InferenceRequest,
        body: &mut Map<String, Value>,
    ) -> Vec<String> {
        if !self.is_llama_cpp() || body.remove("stop").is_none() {
            return Vec::new();
        }
        // The node may end the stream before the server's final usage event.
        body.insert("timings_per_token".to_owned(), true.into());
        request.stop.clone()
    }

    /// Sends a fill-in-the-middle request to llama.cpp's `/infill`, since its completions endpoint ignores `suffix`.
    async fn infill(&self, mut body: Map<String, Value>) -> Result<OpenAiStream, ServerError> {
        for (openai_key, infill_key) in [("prompt", "input_prefix"), ("suffix", "input_suffix")] {
            let text = body.remove(openai_key).unwrap_or_default();
            body.insert(infill_key.to_owned(), text);
        }
        let response = self.request_json("infill", Some(&body.into())).await?;
        let count =
            |key: &str| response[key].as_u64().and_then(|count| usize::try_from(count).ok());
        let reason = if response["stop_type"] == "limit" {
            FinishReason::Length
        } else {
            FinishReason::Stop
        };
        let end = GenerationEndEvent {
            prompt_tokens: count("tokens_evaluated"),
            completion_tokens: count("tokens_predicted"),
            ..GenerationEndEvent::new(reason)
        };
        let text = response["content"]
            .as_str()
            .filter(|it| !it.is_empty())
            .map(|it| GenerationEvent::Text(it.to_owned()));
        Ok(OpenAiStream::Complete([GenerationEvent::from(end)].into_iter().chain(text).collect()))
    }

    /// Computes the embeddings or rerank scores of a task. The server truncates or rejects overlong inputs.
    ///
    /// # Errors
    /// If the server is unreachable, rejects the request, or does not return one result per input.
    pub async fn embed_or_rerank(
        &self,
        model: &str,
        task: &EmbedOrRerankInput,
    ) -> Result<GenerationEndEvent, ServerError> {
        let mut url = self.url.clone();
        url.set_path(&format!("{}{}", self.url.path(), endpoint_path(task.request_kind())));
        run_in_batches(task, async |inputs| {
            let body = match &task.query {
                Some(query) => json!({
                    "model": model, "query": query, "documents": inputs, "top_n": inputs.len(),
                }),
                None => json!({ "model": model, "input": inputs, "encoding_format": "float" }),
            };
            let time_limit = self.timeouts.first_token;
            Ok((
                upstream::request_json(&self.client, url.clone(), Some(&body), model, time_limit)
                    .await?,
                false,
            ))
        })
        .await
    }

    /// Calls a JSON endpoint outside the OpenAI API, at `path` relative to the server's root: POST with a `body`, GET
    /// without.
    ///
    /// # Errors
    /// If the server is unreachable, rejects the request, or does not respond with JSON.
    pub async fn request_json(
        &self,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Value, ServerError> {
        let mut url = self.url.clone();
        let (path, query) = path.split_once('?').map_or((path, None), |it| (it.0, Some(it.1)));
        url.set_path(path);
        url.set_query(query.or(self.url.query()));
        upstream::request_json(&self.client, url, body, "", self.timeouts.first_token).await
    }

    /// Runs the tokenizer of `model`, with the endpoints of llama.cpp or vLLM.
    ///
    /// # Errors
    /// As [`Self::request_json`].
    pub async fn run_tokenizer(
        &self,
        model: &str,
        request: &TokenizerRequest,
    ) -> Result<TokenizerResponse, ServerError> {
        let (text_key, special_key, info_path) = match self.is_llama_cpp() {
            true => ("content", "add_special", "props"),
            false => ("prompt", "add_special_tokens", "tokenizer_info"),
        };
        let string = |it: &Value| it.as_str().filter(|it| !it.is_empty()).map(str::to_owned);
        let mut response = TokenizerResponse::default();
        match request {
            TokenizerRequest::Encode { text, adds_special } => {
                let body = json!({ "model": model, text_key: text, special_key: adds_special });
                let mut answer = self.request_json("tokenize", Some(&body)).await?;
                let tokens = answer.get_mut("tokens").map(Value::take).unwrap_or_default();
                response.tokens = serde_json::from_value(tokens)
                    .map_err(|error| ServerError::InvalidResponse(error.to_string()))?;
            }
            TokenizerRequest::Decode(tokens) => {
                let body = json!({ "model": model, "tokens": tokens });
                let answer = self.request_json("detokenize", Some(&body)).await.map_err(
                    |error| match error {
                        // llama.cpp reports an unknown id with status 500.
                        ServerError::Failed(reason) => {
                            let reason = format!(
                                "cannot decode these token ids; are they of this model? {reason}"
                            );
                            ServerError::Rejected { status: 400, reason }
                        }
                        error => error,
                    },
                )?;
                response.text = string(&answer[text_key]).unwrap_or_default();
            }
            TokenizerRequest::Describe => {
                let info = self.request_json(info_path, None).await?;
                [response.bos_token, response.eos_token, response.chat_template] =
                    ["bos_token", "eos_token", "chat_template"].map(|key| string(&info[key]));
            }
        }
        Ok(response)
    }

    /// Asks the classifier `model` for the probability of each possible answer to the questions in `questions_json`;
    /// see [`query_decision_model`].
    ///
    /// # Errors
    /// As [`query_decision_model`].
    pub(super) async fn query_decision_model(
        &self,
        model: &str,
        questions_json: &str,
    ) -> Result<OpenAiStream, ServerError> {
        query_decision_model(
            &self.client,
            &self.url,
            "systemone",
            model,
            questions_json,
            self.timeouts.first_token,
        )
        .await
    }

    /// Sends a prepared request body, retrying without optional parameters that the server rejects.
    ///
    /// # Errors
    /// As [`generate`](Self::generate).
    pub(super) async fn send_with_parameter_fallback(
        &self,
        model: &str,
        kind: InferenceRequestKind,
        mut body: Map<String, Value>,
        mut postprocess: ResponsePostprocessOptions,
    ) -> Result<OpenAiStream, ServerError> {
        let needs_max_completion_tokens = &self.capabilities.needs_max_completion_tokens;
        let mut signed_parameters = vec!["max_tokens", "temperature", "reasoning_effort"];
        signed_parameters.retain(|it| body.contains_key(*it));
        if kind == InferenceRequestKind::Chat && needs_max_completion_tokens.load(Ordering::Relaxed)
        {
            remove_rejected_fields(&mut body, MAX_COMPLETION_TOKENS_FIELD);
        }
        if self.pins_samplers && self.is_llama_cpp() {
            chat::set_fixed_sampler_chain(&mut body);
        }
        let mut streaming = self.supported_streaming_options();
        // Terminates: each retry drops or replaces a rejected parameter.
        loop {
            streaming.write_to_request_body(&mut body);
            let response = self.send(kind, &body, streaming).await?;
            if response.status().is_success() {
                // Persist only after success: an error that merely quotes a prompt must not affect other requests.
                // Nor may a parameter that a server accepts only without streaming.
                if !postprocess.has_extra_parameters {
                    self.capabilities
                        .supports_streaming
                        .fetch_and(streaming.stream, Ordering::Relaxed);
                    self.capabilities
                        .supports_stream_usage
                        .fetch_and(streaming.include_usage, Ordering::Relaxed);
                }
                let is_limit_renamed = body.contains_key(MAX_COMPLETION_TOKENS_FIELD);
                needs_max_completion_tokens.fetch_or(is_limit_renamed, Ordering::Relaxed);
                signed_parameters.retain(|it| {
                    !body.contains_key(*it) && (*it != "max_tokens" || !is_limit_renamed)
                });
                postprocess
                    .omitted_parameters
                    .extend(signed_parameters.into_iter().map(str::to_owned));
                // llama.cpp streams the tokens of a tool call.
                let timeouts = self
                    .timeouts
                    .extended_for_tool_calls(body.contains_key("tools") && !self.is_llama_cpp());
                return self.open_stream(response, streaming, timeouts, postprocess).await;
            }
            let error = error_from_response(response, model, self.timeouts.probe).await;
            let ServerError::Rejected { status: 400 | 422, reason } = &error else {
                return Err(error);
            };
            // That error names `reasoning_effort`, which is no reason to go without reasoning.
            if needs_responses_api(&error)
                || !remove_rejected_fields(&mut body, reason)
                    && !streaming.disable_rejected_option(reason)
            {
                return Err(error);
            }
        }
    }

    fn supported_streaming_options(&self) -> StreamingOptions {
        StreamingOptions {
            stream: self.capabilities.supports_streaming.load(Ordering::Relaxed),
            include_usage: self.capabilities.supports_stream_usage.load(Ordering::Relaxed),
        }
    }

    async fn send(
        &self,
        kind: InferenceRequestKind,
        body: &Map<String, Value>,
        streaming: StreamingOptions,
    ) -> Result<Response, ServerError> {
        let time_limit =
            if streaming.stream { self.timeouts.first_token } else { NON_STREAMING_TIMEOUT };
        self.post(endpoint_path(kind), object_to_compact_bytes(body), time_limit).await
    }

    async fn post(
        &self,
        path: &str,
        body: Vec<u8>,
        time_limit: Duration,
    ) -> Result<Response, ServerError> {
        let request =
            upstream::build_json_post(&self.client, format!("{}{path}", self.url), body).send();
        match timeout(time_limit, request).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(ServerError::Unreachable(root_cause_message(&error))),
            Err(_) => Err(ServerError::ResponseTimeout(time_limit)),
        }
    }

    async fn open_stream(
        &self,
        response: Response,
        streaming: StreamingOptions,
        timeouts: ServerTimeouts,
        postprocess: ResponsePostprocessOptions,
    ) -> Result<OpenAiStream, ServerError> {
        let content_type = response
            .headers()
            .get(CONTENT_TYPE)
            .and_then(|content_type| content_type.to_str().ok());
        let is_json =
            content_type.is_some_and(|content_type| content_type.starts_with("application/json"));
        if streaming.stream && !is_json {
            let stream = OpenAiEventStream::new(response, timeouts, postprocess);
            return Ok(OpenAiStream::Streamed(Box::new(stream)));
        }
        let events = read_complete_response(response, postprocess).await?.into_iter().rev();
        let is_empty = |event: &GenerationEvent| match event {
            GenerationEvent::Reasoning(text) | GenerationEvent::Text(text) => text.is_empty(),
            _ => false,
        };
        Ok(OpenAiStream::Complete(events.filter(|event| !is_empty(event)).collect()))
    }
}

/// Whether OpenAI refused a chat completion, and refers to the Responses API.
fn needs_responses_api(error: &ServerError) -> bool {
    matches!(error, ServerError::Rejected { reason, .. } if reason.contains(RESPONSES_PATH))
}

fn mentions_responses_api(request: &InferenceRequest) -> bool {
    Value::Object(request_body("", request, false)).to_string().contains(RESPONSES_PATH)
}

/// Returns the field by which a self-hosted vLLM or SGLang partitions its prefix cache.
fn cache_salt(request: &InferenceRequest) -> Option<(String, Value)> {
    let salt = request.cache_salt.as_deref().filter(|_| !request.is_outbound)?;
    Some(("cache_salt".to_owned(), salt.into()))
}

/// Returns OpenRouter's privacy settings, which hold in either API.
fn privacy_settings(request: &InferenceRequest) -> Option<(String, Value)> {
    let settings = request.original.as_ref()?.field("provider");
    (!settings.is_null()).then(|| ("provider".to_owned(), settings.clone()))
}

/// Returns the messages of a chat if their roles do not alternate, which a strict chat template may reject.
fn non_alternating_messages(request: &InferenceRequest) -> Option<Vec<ChatMessage>> {
    let is_non_alternating = request.kind() == InferenceRequestKind::Chat
        && !roles_alternate(request.messages().map(|it| it.role));
    is_non_alternating.then(|| request.messages().map(ChatMessage::from).collect())
}

/// Whether an error comes from the chat template rather than from a transient fault, judging by its text.
fn is_template_error(error: &ServerError) -> bool {
    let reason = error.to_string().to_lowercase();
    ["system", "role", "template", "alternat"].iter().any(|word| reason.contains(word))
}
