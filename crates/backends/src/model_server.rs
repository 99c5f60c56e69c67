//! Common interface to Ollama, OpenAI-compatible and Anthropic-compatible model servers.

use bizra_domain::inference::answer::{GenerationEvent, ServerError};
use bizra_domain::inference::continuation::AnswerPrefix;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{InferenceRequest, KeepAlive};
use tokio::sync::mpsc;

use crate::edge::built_in::BuiltInEngineStream;
use crate::edge::llama_server::LlamaServerStream;
use crate::forward::ProviderStream;
use crate::upstream::{ConnectOptions, ServerModelInfo, ServerTimeouts};
use crate::{anthropic, ollama, openai};

pub mod balancer;
pub mod catalog;
pub mod configured;

/// API that a model server implements.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ServerKind {
    /// Ollama's native API.
    Ollama,
    /// OpenAI-compatible API.
    OpenAi,
    /// Anthropic's Messages API.
    Anthropic,
}

impl ServerKind {
    /// Returns the API's lowercase identifier, such as `ollama`. It prefixes the name of the actor that manages such a
    /// server.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Ollama => "ollama",
            Self::OpenAi => "openai",
            Self::Anthropic => "anthropic",
        }
    }

    /// Returns the human-readable name for use in messages.
    pub const fn display_name(self) -> &'static str {
        match self {
            Self::Ollama => "Ollama",
            Self::OpenAi => "the OpenAI server",
            Self::Anthropic => "the Anthropic server",
        }
    }
}

/// Client for one model server, of any supported API.
#[derive(Clone, Debug)]
pub enum ModelServer {
    /// Client for Ollama's native API.
    Ollama(ollama::OllamaServer),
    /// Client for an OpenAI-compatible API.
    OpenAi(openai::OpenAiServer),
    /// Client for Anthropic's Messages API.
    Anthropic(anthropic::AnthropicServer),
}

/// Streaming response from a model server or one of the node's own engines. Dropping it closes the connection, which
/// cancels generation.
#[derive(Debug)]
pub enum ServerStream {
    /// Stream from an Ollama server.
    Ollama(Box<ollama::chat::OllamaStream>),
    /// Stream from an OpenAI-compatible server.
    OpenAi(openai::OpenAiStream),
    /// Stream from an Anthropic server.
    Anthropic(Box<ProviderStream>),
    /// Stream from a `llama-server` process that this node manages.
    LlamaServer(Box<LlamaServerStream>),
    /// Stream from the built-in engine.
    BuiltIn(BuiltInEngineStream),
    /// Events that a task has read from one of the node's own engines.
    Scheduled(mpsc::Receiver<Result<GenerationEvent, ServerError>>),
}

impl ServerStream {
    /// Returns the next event of the stream. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// If the connection breaks, the server reports an error or times out, or the stream ends without a finish marker.
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        match self {
            Self::Ollama(stream) => stream.next().await,
            Self::OpenAi(stream) => stream.next().await,
            Self::Anthropic(stream) => stream.next().await,
            Self::LlamaServer(stream) => stream.next().await,
            Self::BuiltIn(stream) => stream.next().await,
            Self::Scheduled(events) => events.recv().await.unwrap_or_else(|| {
                Err(ServerError::InvalidResponse("response stream already ended".to_owned()))
            }),
        }
    }
}

impl ModelServer {
    /// Creates a client for the server of the given `kind` at `url`. Does not connect yet.
    ///
    /// # Errors
    /// If `url` is invalid or the HTTP client cannot be built.
    pub fn new(
        kind: ServerKind,
        url: &str,
        timeouts: ServerTimeouts,
        connect_options: &ConnectOptions,
    ) -> Result<Self, ServerError> {
        Ok(match kind {
            ServerKind::Ollama => {
                Self::Ollama(ollama::OllamaServer::new(url, timeouts, connect_options)?)
            }
            ServerKind::OpenAi => {
                Self::OpenAi(openai::OpenAiServer::new(url, timeouts, connect_options)?)
            }
            ServerKind::Anthropic => {
                Self::Anthropic(anthropic::AnthropicServer::new(url, timeouts, connect_options)?)
            }
        })
    }

    /// Returns the API that the server implements.
    pub fn kind(&self) -> ServerKind {
        match self {
            Self::Ollama(_) => ServerKind::Ollama,
            Self::OpenAi(_) => ServerKind::OpenAi,
            Self::Anthropic(_) => ServerKind::Anthropic,
        }
    }

    /// Returns the server's base URL.
    pub fn url(&self) -> &str {
        match self {
            Self::Ollama(server) => server.url().as_str(),
            Self::OpenAi(server) => server.url().as_str(),
            Self::Anthropic(server) => server.url().as_str(),
        }
    }

    /// Lists the server's models. `cached_models` is the previous listing, whose details are reused for unchanged
    /// Ollama models.
    ///
    /// # Errors
    /// If there is no response within [`ServerTimeouts::probe`], or the response is not a model list.
    pub async fn models(
        &self,
        cached_models: &[ServerModelInfo],
    ) -> Result<Vec<ServerModelInfo>, ServerError> {
        match self {
            Self::Ollama(server) => server.models(cached_models).await,
            Self::OpenAi(server) => server.models().await,
            Self::Anthropic(server) => server.models().await,
        }
    }

    /// Loads `model` into the server's memory or unloads it; see [`ollama::OllamaServer::load_with_keep_alive`].
    /// Returns `false` if this kind of server does not support that.
    ///
    /// # Errors
    /// If the server is unreachable or rejects the request.
    pub async fn set_model_keep_alive_if_supported(
        &self,
        model: &ServerModelInfo,
        keep_alive: Option<KeepAlive>,
    ) -> Result<bool, ServerError> {
        match self {
            Self::Ollama(server) => {
                server.load_with_keep_alive(model, keep_alive).await.map(|()| true)
            }
            Self::OpenAi(_) | Self::Anthropic(_) => Ok(false),
        }
    }

    /// Whether the server can resume an interrupted answer to `request` from its already generated part, `prefix`. Many
    /// servers cannot, and start a new answer instead.
    pub fn can_resume_from_prefix(
        &self,
        request: &InferenceRequest,
        prefix: &AnswerPrefix,
    ) -> bool {
        let supports_chat_prefill = match self {
            // Ollama's templates close the reasoning block of the last message.
            Self::Ollama(_) => !prefix.text.trim().is_empty(),
            Self::OpenAi(server) => server.is_llama_cpp(),
            // Anthropic's newer models reject a prefill.
            Self::Anthropic(_) => false,
        };
        request.expects_plain_text_output()
            && request.original.is_none()
            && (request.kind() != InferenceRequestKind::Chat || supports_chat_prefill)
    }

    /// Sends `request` to `model` and returns the response stream.
    ///
    /// # Errors
    /// If the server is unreachable, rejects the request, or does not respond within [`ServerTimeouts::first_token`].
    pub async fn generate(
        &self,
        model: &str,
        request: &InferenceRequest,
    ) -> Result<ServerStream, ServerError> {
        if let Task::EmbedOrRerank(task) = &*request.task {
            let end = match self {
                Self::Ollama(server) => server.embed(model, task, request.load).await?,
                Self::OpenAi(server) => server.embed_or_rerank(model, task).await?,
                Self::Anthropic(_) => {
                    return Err(ServerError::Failed(
                        "the Messages API does not support embeddings or rerank".to_owned(),
                    ));
                }
            };
            return Ok(ServerStream::OpenAi(openai::OpenAiStream::Complete(vec![
                GenerationEvent::from(end),
            ])));
        }
        let prefilled = request.prefix.as_ref().map(|prefix| {
            let mut resumed = request.clone().with_partial_answer_as_prefill(prefix.tokens);
            if self.kind() == ServerKind::Ollama && !prefix.reasoning.is_empty() {
                // Otherwise Ollama's parser would treat the rest of the text as reasoning.
                resumed.reasoning_effort = Some("none");
            }
            resumed
        });
        let request = prefilled.as_ref().unwrap_or(request);
        let is_decision = request.kind() == InferenceRequestKind::Decision;
        Ok(match self {
            Self::Ollama(server) if is_decision => ServerStream::OpenAi(
                server.query_decision_model(model, request.task.prompt()).await?,
            ),
            Self::OpenAi(server) if is_decision => ServerStream::OpenAi(
                server.query_decision_model(model, request.task.prompt()).await?,
            ),
            Self::Ollama(server) => {
                ServerStream::Ollama(Box::new(server.chat(model, request).await?))
            }
            Self::OpenAi(server) => ServerStream::OpenAi(server.generate(model, request).await?),
            Self::Anthropic(server) => {
                ServerStream::Anthropic(Box::new(server.generate(model, request).await?))
            }
        })
    }
}
