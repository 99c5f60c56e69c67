//! Client for Ollama's native API: model listing, chat, text completion and embeddings.
//!
//! Models are listed and described through ollama-rs, but response streams are parsed here: ollama-rs 0.3 drops a chunk
//! that ends inside a UTF-8 character, prints parse errors to stderr, and ignores errors that the server reports
//! in-stream.
//!
//! [`openai`](crate::openai) could use Ollama's `/v1` API, but that silently truncates an overlong prompt (it does not
//! accept `truncate`), applies the chat template to raw completions, ignores `top_k`, `min_p` and `repeat_penalty`, and
//! lists only model names.

pub mod chat;
mod context;

pub mod frames;
mod ndjson;
pub mod pull;

use std::sync::Arc;

use bizra_domain::inference::answer::{GenerationEndEvent, ServerError};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::memory::CONTEXT_MAX;
use bizra_domain::inference::task::EmbedOrRerankInput;
use bizra_domain::inference::{
    InferenceRequest, KeepAlive, ModelLoadOptions, ModelMemoryFootprint, estimate,
};
use ollama_rs::Ollama;
use ollama_rs::error::OllamaError;
use ollama_rs::models::LocalModel;
use reqwest::{Client, Response, Url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::json;

use crate::decision::query_decision_model;
use crate::embed_batch::run_in_batches;
use crate::ollama::chat::{OllamaStream, THINK_FIELD, endpoint_path, request_body};
use crate::ollama::context::{ModelContextSizes, is_context_overflow};
use crate::ollama::frames::OllamaStreamError;
use crate::openai::OpenAiStream;
use crate::upstream;
use crate::upstream::{
    ConnectOptions, MODELS_MAX, RESPONSE_BYTES_MAX, ServerModelInfo, ServerTimeouts,
    enabled_request_kinds, error_from_response, is_valid_model_name, read_body_limited,
    root_cause_message, sanitize_message,
};

impl From<OllamaStreamError> for ServerError {
    fn from(error: OllamaStreamError) -> Self {
        match error {
            OllamaStreamError::Reported(message) => Self::Failed(sanitize_message(&message)),
            other => Self::InvalidResponse(other.to_string()),
        }
    }
}

/// HTTP client for one Ollama server.
#[derive(Clone, Debug)]
pub struct OllamaServer {
    url: Url,
    client: Client,
    ollama: Ollama,
    timeouts: ServerTimeouts,
    contexts: Arc<ModelContextSizes>,
}

impl OllamaServer {
    /// Creates a client for the server at `url`. Does not connect yet.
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
        url.set_path(&format!("{}/", url.path().trim_end_matches('/')));
        let client = upstream::build_http_client(timeouts, connect_options)?;
        let ollama = Ollama::builder().url(url.clone()).reqwest_client(client.clone()).build();
        Ok(Self { url, client, ollama, timeouts, contexts: Arc::default() })
    }

    /// Returns the server's base URL.
    pub fn url(&self) -> &Url {
        &self.url
    }

    /// Lists the server's models, requesting details only for those that are not in `cached_models` or have changed.
    ///
    /// # Errors
    /// If there is no response within [`ServerTimeouts::probe`], or the response is not an Ollama model list.
    pub async fn models(
        &self,
        cached_models: &[ServerModelInfo],
    ) -> Result<Vec<ServerModelInfo>, ServerError> {
        let listed = self.with_probe_timeout(self.ollama.list_local_models()).await?;
        let mut tags: Option<Vec<OllamaListedModel>> = None;
        let loaded = self.loaded_models().await;
        let with_load_state = |model: ServerModelInfo| {
            let running = loaded.iter().find(|tag| tag.name == model.name);
            self.contexts.record_reported_sizes(
                &model.name,
                model.context_length,
                running.and_then(|it| it.context_length),
            );
            let expiry =
                running.and_then(|it| it.expires_at.as_ref()?.parse::<jiff::Timestamp>().ok());
            let footprint = ModelMemoryFootprint {
                bytes: running.map_or(0, |it| it.size),
                gpu_bytes: running.map_or(0, |it| it.size_vram),
                expires_ms: expiry.and_then(|it| it.as_millisecond().try_into().ok()),
                ..model.footprint
            };
            ServerModelInfo { is_loaded: running.is_some(), footprint, ..model }
        };
        let mut models = Vec::with_capacity(listed.len().min(MODELS_MAX));
        let listed = listed.into_iter().filter(|model| is_valid_model_name(&model.name));
        for model in listed.take(MODELS_MAX) {
            let is_unchanged = |cached: &&ServerModelInfo| {
                cached.name == model.name && cached.modified_at == model.modified_at
            };
            if let Some(cached) = cached_models.iter().find(is_unchanged) {
                models.push(with_load_state(cached.clone()));
                continue;
            }
            if tags.is_none() {
                tags = Some(self.get::<OllamaModelListResponse>("tags").await?.models);
            }
            let tag = tags.iter().flatten().find(|tag| tag.name == model.name);
            models.push(with_load_state(self.describe_model(model, tag).await?));
        }
        Ok(models)
    }

    /// Lists the models in the server's memory (`GET /api/ps`). Empty on failure: servers before 0.1.33 lack the
    /// endpoint, which does not mean that they are down.
    async fn loaded_models(&self) -> Vec<OllamaListedModel> {
        self.get::<OllamaModelListResponse>("ps").await.map(|tags| tags.models).unwrap_or_default()
    }

    async fn describe_model(
        &self,
        model: LocalModel,
        listed_model: Option<&OllamaListedModel>,
    ) -> Result<ServerModelInfo, ServerError> {
        let show = self.with_probe_timeout(self.ollama.show_model_info(model.name.clone())).await;
        // A model that was removed since, or that the server cannot describe, is still listed.
        let show = match show {
            Ok(show) => Some(show),
            Err(
                ServerError::Failed(_)
                | ServerError::Rejected { .. }
                | ServerError::UnknownModel(_)
                | ServerError::InvalidResponse(_),
            ) => None,
            Err(error) => return Err(error),
        };
        let metadata_u64 = |suffix: &str| {
            let metadata = &show.as_ref()?.model_info;
            metadata.iter().find(|(key, _)| key.ends_with(suffix))?.1.as_u64()
        };
        let capabilities = show.as_ref().map(|show| show.capabilities.as_slice());
        let has_capability = |capability: &str| {
            capabilities.is_some_and(|names| names.iter().any(|name| name == capability))
        };
        let may_support = |capability: &str| {
            capabilities.is_none_or(<[_]>::is_empty) || has_capability(capability)
        };
        Ok(ServerModelInfo {
            digest: listed_model
                .and_then(|it| it.digest.clone())
                .filter(|digest| is_digest(digest)),
            parameters: metadata_u64("general.parameter_count"),
            quantization: listed_model
                .and_then(|it| it.details.quantization_level.clone())
                .filter(|level| !level.is_empty() && level.len() <= 32),
            context_length: metadata_u64(".context_length")
                .and_then(|tokens| tokens.try_into().ok()),
            request_kinds: enabled_request_kinds(&[
                (InferenceRequestKind::Chat, may_support("completion")),
                (InferenceRequestKind::Infill, has_capability("insert")),
                (InferenceRequestKind::Embedding, has_capability("embedding")),
                (InferenceRequestKind::Decision, has_capability("decision")),
            ]),
            supports_tools: may_support("tools"),
            supports_images: may_support("vision"),
            footprint: ModelMemoryFootprint {
                file_bytes: model.size,
                ..ModelMemoryFootprint::default()
            },
            is_loaded: false,
            name: model.name,
            modified_at: model.modified_at,
        })
    }

    /// Sends `GET /api/{endpoint}`, for data that ollama-rs does not expose: digests, quantization types and loaded models.
    async fn get<T: DeserializeOwned>(&self, endpoint: &str) -> Result<T, ServerError> {
        let request = async {
            let response = self.client.get(format!("{}api/{endpoint}", self.url)).send().await?;
            Ok(match response.status().is_success() {
                true => read_body_limited(response, RESPONSE_BYTES_MAX).await,
                false => Err(error_from_response(response, "", self.timeouts.probe).await),
            })
        };
        let bytes = self.with_probe_timeout(request).await??;
        serde_json::from_slice(&bytes)
            .map_err(|error| ServerError::InvalidResponse(error.to_string()))
    }

    /// Starts a streaming chat or completion with `model`, enlarging Ollama's context window (`num_ctx`) as needed.
    ///
    /// # Errors
    /// If the server is unreachable, rejects the request, or does not respond within [`ServerTimeouts::first_token`].
    pub async fn chat(
        &self,
        model: &str,
        request: &InferenceRequest,
    ) -> Result<OllamaStream, ServerError> {
        let mut body = request_body(model, request);
        let prompt_tokens = estimate::estimate_prompt_tokens(request);
        // All clients share the context size, so grow it only for a prompt that needs it.
        let requested_tokens = request.load.context_tokens.unwrap_or(0).min(CONTEXT_MAX);
        let mut required_tokens =
            ModelContextSizes::required_tokens(prompt_tokens, request.max_tokens)
                .max(requested_tokens);
        loop {
            if self.contexts.should_query_loaded_context_size(model, required_tokens) {
                let running = self.loaded_models().await.into_iter().find(|tag| tag.name == model);
                self.contexts.record_reported_sizes(
                    model,
                    None,
                    running.and_then(|it| it.context_length),
                );
            }
            let num_ctx = self.contexts.choose_num_ctx(model, required_tokens);
            if let Some(tokens) = num_ctx {
                body["options"]["num_ctx"] = tokens.into();
            }
            if let (Some(prefix), InferenceRequestKind::Chat) = (&request.prefix, request.kind()) {
                // Check that the chat template leaves the last message open for the prefill; the one that Ollama picks
                // for an imported model does not. An Ollama version without `_debug_render_only` generates one token
                // instead.
                let mut probe = body.clone();
                (probe["_debug_render_only"], probe["stream"]) = (true.into(), false.into());
                probe["options"]["num_predict"] = 1.into();
                let rendered = self.post_json("chat", &probe, model).await?;
                prefix.check_template_supports_prefill(
                    rendered["_debug_info"]["rendered_template"].as_str(),
                )?;
            }
            let response = self.post(endpoint_path(request.kind()), &body).await?;
            if response.status().is_success() {
                return Ok(OllamaStream::new(
                    response,
                    self.timeouts.extended_for_tool_calls(request.tools.is_some()),
                    request.max_tokens,
                ));
            }
            let error = error_from_response(response, model, self.timeouts.probe).await;
            if is_context_overflow(&error) {
                required_tokens =
                    self.contexts.larger_context_for_retry(model, num_ctx, prompt_tokens)?;
                continue;
            }
            // Retry without `think` if the model does not support reasoning.
            let is_think_rejected = matches!(&error, ServerError::Rejected { reason, .. }
                if reason.contains(THINK_FIELD));
            let removed_think = body.as_object_mut().and_then(|body| body.remove(THINK_FIELD));
            if !is_think_rejected || removed_think.is_none() {
                return Err(error);
            }
        }
    }

    /// Computes the embeddings of the task's inputs (`POST /api/embed`).
    ///
    /// # Errors
    /// If the server is unreachable or rejects the request, or an input is too long and truncation is disabled.
    pub async fn embed(
        &self,
        model: &str,
        task: &EmbedOrRerankInput,
        load_options: ModelLoadOptions,
    ) -> Result<GenerationEndEvent, ServerError> {
        let keep_alive = load_options.keep_alive.map(KeepAlive::seconds);
        let embed = async |inputs: &[String], truncate: bool| {
            let mut body = json!({ "model": model, "input": inputs, "keep_alive": keep_alive });
            body["truncate"] = truncate.into();
            self.post_json("embed", &body, model).await
        };
        // Ollama does not report truncation, so try without it first.
        run_in_batches(task, async |inputs| match embed(inputs, false).await {
            Err(error) if is_context_overflow(&error) && task.truncate => {
                Ok((embed(inputs, true).await?, true))
            }
            Err(error) if is_context_overflow(&error) => {
                let running = self.loaded_models().await.into_iter().find(|tag| tag.name == model);
                let context = running.and_then(|it| it.context_length).unwrap_or_default();
                let longest = inputs
                    .iter()
                    .map(|it| estimate::estimate_answer_tokens(it, 0))
                    .max()
                    .unwrap_or_default();
                Err(ServerError::TooLong { tokens: longest.max(context + 1), context })
            }
            response => Ok((response?, false)),
        })
        .await
    }

    /// Loads `model` and sets how long it stays in memory; a duration of 0 unloads it.
    ///
    /// # Errors
    /// If the server is unreachable or rejects the request.
    pub async fn load_with_keep_alive(
        &self,
        model: &ServerModelInfo,
        keep_alive: Option<KeepAlive>,
    ) -> Result<(), ServerError> {
        let mut body = json!({ "model": model.name, "stream": false, "keep_alive": keep_alive.map(KeepAlive::seconds) });
        if let Some(tokens) = self.contexts.choose_num_ctx(&model.name, 0) {
            body["options"] = json!({ "num_ctx": tokens });
        }
        let is_embedder = model.supports(InferenceRequestKind::Embedding)
            && keep_alive != Some(KeepAlive::For(0));
        self.post_json(if is_embedder { "embed" } else { "generate" }, &body, &model.name)
            .await
            .map(drop)
    }

    async fn post_json(
        &self,
        endpoint: &str,
        body: &serde_json::Value,
        model: &str,
    ) -> Result<serde_json::Value, ServerError> {
        let mut url = self.url.clone();
        url.set_path(&format!("{}api/{endpoint}", self.url.path()));
        upstream::request_json(&self.client, url, Some(body), model, self.timeouts.first_token)
            .await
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
            "v1/systemone",
            model,
            questions_json,
            self.timeouts.first_token,
        )
        .await
    }

    async fn post(
        &self,
        endpoint: &str,
        body: &serde_json::Value,
    ) -> Result<Response, ServerError> {
        let timeout = self.timeouts.first_token;
        let request = crate::upstream::build_json_post(
            &self.client,
            format!("{}api/{endpoint}", self.url),
            bizra_proof::json::to_compact_bytes(body),
        );
        match tokio::time::timeout(timeout, request.send()).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(ServerError::Unreachable(root_cause_message(&error))),
            Err(_) => Err(ServerError::ResponseTimeout(timeout)),
        }
    }

    async fn with_probe_timeout<T>(
        &self,
        call: impl Future<Output = Result<T, OllamaError>>,
    ) -> Result<T, ServerError> {
        match tokio::time::timeout(self.timeouts.probe, call).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(OllamaError::ReqwestError(error))) => {
                Err(ServerError::Unreachable(root_cause_message(&error)))
            }
            Ok(Err(OllamaError::JsonError(error))) => {
                Err(ServerError::InvalidResponse(error.to_string()))
            }
            Ok(Err(error)) => Err(ServerError::Failed(sanitize_message(&error.to_string()))),
            Err(_) => Err(ServerError::ResponseTimeout(self.timeouts.probe)),
        }
    }
}

/// Response of Ollama's model list endpoints, `/api/tags` and `/api/ps`.
#[derive(Debug, Deserialize)]
struct OllamaModelListResponse {
    models: Vec<OllamaListedModel>,
}

/// One model in Ollama's list of installed or loaded models.
#[derive(Debug, Deserialize)]
struct OllamaListedModel {
    name: String,
    digest: Option<String>,
    #[serde(default)]
    details: OllamaListedModelDetails,
    /// Memory that the model uses, in bytes. This and the following fields are set only for a loaded model.
    #[serde(default)]
    size: u64,
    #[serde(default)]
    size_vram: u64,
    context_length: Option<usize>,
    expires_at: Option<String>,
}

#[derive(Debug, Default, Deserialize)]
struct OllamaListedModelDetails {
    quantization_level: Option<String>,
}

fn is_digest(text: &str) -> bool {
    (1..=128).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_alphanumeric() || b == b':')
}
