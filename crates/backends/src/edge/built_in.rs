//! Client for the built-in engine, a child process that serves one model. The child's side is
//! [`engine_program`](bizra_engine::program).

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::answer::{GenerationEvent, ServerError};
use bizra_domain::inference::check::{ClaimedAnswer, ModelCheckEvidence};
use bizra_domain::inference::continuation::AnswerPrefix;
use bizra_domain::inference::extra::IGNORE_EOS;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::generate::GenerateLimits;
use bizra_engine::model::ModelSource;
use bizra_engine::program::{
    EngineReadyMessage, EngineRequest, EngineTask, KEY_ENV_VAR, SlotAction, SlotRequest,
    build_serve_command,
};
use bizra_engine::slot::cacheable_prefix;
use bizra_gateway::{EngineSpec, Prompt};
use bizra_proof::bytes::to_hex;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncBufReadExt, AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UnixStream};
use tokio::time::timeout;

use crate::edge::process::{
    ChildProcess, EngineProcess, KillHandle, LIVENESS_TIMEOUT, PreparedRequest, StartInSlot,
    interruption_of, wait_until_unresponsive,
};
use crate::model_server::ServerStream;

/// Timeout for the first token and between tokens. Long enough to process the longest prompt on a slow machine.
const TOKEN_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum length of a response line from the engine, in bytes. Fits the largest batch of embeddings.
const LINE_BYTES_MAX: u64 = 64 << 20;

/// Memory allowance for one request in addition to the weights, in bytes.
const REQUEST_MEMORY_BYTES: u64 = 4 << 30;

/// Error starting the built-in engine.
#[derive(Debug, thiserror::Error)]
pub enum BuiltInEngineStartError {
    /// The child process could not be spawned.
    #[error("failed to start the built-in engine: {0}")]
    Start(String),
    /// The engine reported that it cannot load the model.
    #[error("{0}")]
    Model(String),
    /// The engine process exited while loading the model.
    #[error("engine exited while loading model {model}: {exit_reason}")]
    Exited {
        /// Path or name of the model.
        model: String,
        /// Last error line and exit status of the process.
        exit_reason: String,
    },
}

/// Resource limits and mode of a built-in engine process.
#[derive(Clone, Debug)]
pub struct BuiltInEngineSettings {
    /// Memory limit of the process, in bytes.
    pub memory_bytes: u64,
    /// Limits per request on context length and prompt processing (prefill).
    pub limits: GenerateLimits,
    /// Number of compute threads; `None` uses the node's setting.
    pub threads: Option<usize>,
    /// Whether the model is an encoder (embedding or rerank model).
    pub is_encoder: bool,
    /// Number of requests that run at once.
    pub slots: usize,
    /// Directory in which slots are saved; `None` if they are not.
    pub state_dir: Option<PathBuf>,
}

/// Handle to a running built-in engine process with a loaded model. Dropping it kills the process.
#[derive(Debug)]
pub struct BuiltInEngine {
    process: ChildProcess,
    /// Socket connected to the child's stdin. The child exits when it is closed.
    _control_socket: BufReader<UnixStream>,
    ready: EngineReadyMessage,
    key: String,
    settings: BuiltInEngineSettings,
}

impl BuiltInEngine {
    /// Spawns an engine process and waits until it has loaded the model.
    ///
    /// # Errors
    /// See [`BuiltInEngineStartError`].
    pub async fn start(
        source: &ModelSource,
        settings: BuiltInEngineSettings,
    ) -> Result<Self, BuiltInEngineStartError> {
        let BuiltInEngineSettings { memory_bytes, threads, is_encoder, .. } = settings;
        let start_error = |error: io::Error| BuiltInEngineStartError::Start(error.to_string());
        let path = match source {
            ModelSource::Path(path) => Some(path.as_path()),
            ModelSource::Embedded { .. } => None,
        };
        let mut command = build_serve_command(path, is_encoder, memory_bytes, threads)
            .map_err(BuiltInEngineStartError::Start)?;

        let mut secret = [0; 16];
        getrandom::fill(&mut secret)
            .map_err(|error| BuiltInEngineStartError::Start(error.to_string()))?;
        let key = to_hex(&secret);
        command.env(KEY_ENV_VAR, &key);
        let (control_socket, child_socket) = UnixStream::pair().map_err(start_error)?;
        let child_socket = child_socket.into_std().map_err(start_error)?;
        child_socket.set_nonblocking(false).map_err(start_error)?;
        let process = ChildProcess::spawn(command, Stdio::from(OwnedFd::from(child_socket)))
            .map_err(start_error)?;
        let mut control_socket = BufReader::new(control_socket);
        let Ok(ready) =
            read_json_line::<Result<EngineReadyMessage, String>>(&mut control_socket).await
        else {
            let (model, exit_reason) = (source.display_name(), process.wait_for_exit().await);
            return Err(BuiltInEngineStartError::Exited { model, exit_reason });
        };
        let ready = ready.map_err(BuiltInEngineStartError::Model)?;
        Ok(Self { process, _control_socket: control_socket, ready, key, settings })
    }

    /// Starts an engine process for use without a running node, with default limits and memory for one request at a
    /// time.
    ///
    /// # Errors
    /// See [`BuiltInEngineStartError`].
    pub async fn start_standalone(source: &ModelSource) -> Result<Self, BuiltInEngineStartError> {
        let bytes = match source {
            ModelSource::Path(path) => FileSetFingerprint::for_model(path)
                .map_or(0, |fingerprint| fingerprint.total_bytes()),
            ModelSource::Embedded { bytes, .. } => bytes.len() as u64,
        };
        let memory_bytes = bytes.saturating_mul(2).saturating_add(REQUEST_MEMORY_BYTES);
        Self::start(
            source,
            BuiltInEngineSettings {
                memory_bytes,
                limits: GenerateLimits::default(),
                threads: None,
                is_encoder: false,
                slots: 1,
                state_dir: None,
            },
        )
        .await
    }

    /// Checks whether this model generated `answer` to `request`. `now` is the date that was passed to the chat
    /// template. See [`bizra_engine::check::collect_model_check_evidence`].
    ///
    /// # Errors
    /// If prompt and answer exceed the context window, the chat template rejects them, or the engine exits.
    pub async fn check_answer_provenance(
        &self,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        now: Timestamp,
    ) -> Result<ModelCheckEvidence, ServerError> {
        self.send_request(request, EngineTask::Check(answer), now).await?.receive_only().await
    }

    async fn send_request(
        &self,
        request: &InferenceRequest,
        task: EngineTask<&ClaimedAnswer>,
        now: Timestamp,
    ) -> Result<BuiltInEngineStream, ServerError> {
        let now_ms = now.as_millisecond();
        self.send(&EngineRequest { request, limits: self.settings.limits, task, now_ms }).await
    }

    async fn send(
        &self,
        request: &(impl Serialize + Sync),
    ) -> Result<BuiltInEngineStream, ServerError> {
        let unreachable_error = |error: io::Error| ServerError::Unreachable(error.to_string());
        let request_json = serde_json::to_string(request)
            .map_err(|error| ServerError::InvalidResponse(error.to_string()))?;
        let address = EngineAddress { port: self.ready.port, key: self.key.clone() };
        let connection = address.connect().await.map_err(unreachable_error)?;
        let mut stream = BuiltInEngineStream {
            connection: Some(connection),
            address: address.clone(),
            kill_handle: self.process.kill_handle(),
            has_first_token: false,
        };
        let send_and_await_ack = async {
            address
                .send(stream.connection.as_mut().ok_or(io::ErrorKind::NotConnected)?, &request_json)
                .await
        };
        match timeout(LIVENESS_TIMEOUT, send_and_await_ack).await {
            Ok(Ok(())) => Ok(stream),
            Ok(Err(error)) => Err(unreachable_error(error)),
            Err(_) => Err(ServerError::ResponseTimeout(LIVENESS_TIMEOUT)),
        }
    }
}

/// Loopback port of an engine and the shared secret that authenticates connections to it.
#[derive(Clone, Debug)]
struct EngineAddress {
    port: u16,
    key: String,
}

impl EngineAddress {
    async fn connect(&self) -> io::Result<BufReader<TcpStream>> {
        TcpStream::connect((Ipv4Addr::LOCALHOST, self.port)).await.map(BufReader::new)
    }

    /// Sends one JSON request line to the engine, prefixed with the shared secret, and waits for the acknowledgement.
    async fn send(&self, connection: &mut BufReader<TcpStream>, line: &str) -> io::Result<()> {
        connection.write_all(format!("{}{line}\n", self.key).as_bytes()).await?;
        connection.read_u8().await.map(drop)
    }
}

impl EngineProcess for BuiltInEngine {
    fn process(&self) -> &ChildProcess {
        &self.process
    }

    fn build_id(&self) -> &str {
        &self.ready.build
    }

    fn can_resume_from_prefix(&self, request: &InferenceRequest, prefix: &AnswerPrefix) -> bool {
        // This engine leaves reasoning inline in the text, so it cannot prefill separate reasoning.
        request.logprobs.is_none() && prefix.reasoning.is_empty()
    }

    fn takes_extra_parameter(&self, name: &str) -> bool {
        name == IGNORE_EOS
    }

    fn run_tokenizer<'e>(
        &'e self,
        request: &'e TokenizerRequest,
    ) -> BoxFuture<'e, Result<TokenizerResponse, ServerError>> {
        Box::pin(async move { self.send(request).await?.receive_only().await })
    }

    fn context_tokens(&self) -> usize {
        self.settings.limits.context_tokens_max
    }

    fn spec(&self) -> EngineSpec {
        let BuiltInEngineSettings { slots, limits, state_dir, .. } = &self.settings;
        let format = format!("{} {}", self.ready.build, limits.prefill_chunk_tokens);
        EngineSpec {
            slots: *slots,
            // Each slot has a whole context window.
            capacity: slots.saturating_mul(self.context_tokens()),
            batch_tokens: limits.prefill_chunk_tokens,
            state_format: state_dir.as_ref().map(|_| format.into()),
            bytes_per_token: 0,
        }
    }

    fn prepare(
        self: Arc<Self>,
        request: &InferenceRequest,
        now: Timestamp,
    ) -> BoxFuture<'_, Result<PreparedRequest, ServerError>> {
        let (engine, owned_request) = (Arc::clone(&self), request.clone());
        let start: StartInSlot = Box::new(move |slot, may_reuse_cache| {
            Box::pin(async move {
                let task = EngineTask::Generate { slot, may_reuse_cache };
                Ok(ServerStream::BuiltIn(engine.send_request(&owned_request, task, now).await?))
            })
        });
        Box::pin(async move {
            if self.settings.is_encoder {
                return Ok(PreparedRequest::without_cache(start));
            }
            let stream = self.send_request(request, EngineTask::Tokenize, now).await?;
            let tokens: Vec<u32> = stream.receive_only().await?;
            let context = self.context_tokens();
            if tokens.len() >= context {
                return Err(ServerError::TooLong { tokens: tokens.len(), context });
            }
            let prompt = Prompt {
                tokens: cacheable_prefix(&tokens, self.settings.limits.prefill_chunk_tokens).into(),
                length: tokens.len(),
                max_tokens: request.max_tokens.min(context - tokens.len()),
                interruption: interruption_of(request, true),
            };
            Ok(PreparedRequest { prompt, can_resume_reasoning: false, start })
        })
    }

    fn act_on_slot(
        &self,
        slot: usize,
        action: SlotAction,
    ) -> BoxFuture<'_, Result<usize, ServerError>> {
        let state_dir = self.settings.state_dir.clone().unwrap_or_default();
        let request = SlotRequest { slot, action, state_dir };
        Box::pin(async move { self.send(&request).await?.receive_only().await })
    }

    /// The engine itself makes the next user of a slot wait, and a dropped stream has its own watchdog.
    fn wait_until_idle(&self, _: usize) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }
}

/// Streaming response from the built-in engine. Dropping it cancels generation; an engine that does not stop is killed.
#[derive(Debug)]
pub struct BuiltInEngineStream {
    /// TCP connection to the engine process; `None` once the answer has ended.
    connection: Option<BufReader<TcpStream>>,
    address: EngineAddress,
    kill_handle: KillHandle,
    has_first_token: bool,
}

impl BuiltInEngineStream {
    /// Returns the next event of the stream. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// If the engine exits, rejects the request or times out.
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        let result = self.receive().await;
        if matches!(result, Ok(GenerationEvent::End(_)) | Err(_)) {
            self.connection = None;
        }
        result
    }

    /// Receives a response that is one line.
    async fn receive_only<T: DeserializeOwned>(mut self) -> Result<T, ServerError> {
        let response = self.receive().await;
        self.connection = None;
        response
    }

    async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, ServerError> {
        let stream_error = |reason: &str| ServerError::Disconnected(reason.to_owned());
        let connection = self
            .connection
            .as_mut()
            .ok_or_else(|| stream_error("response stream already ended"))?;
        let address = &self.address;
        let probe = || async { address.send(&mut address.connect().await?, "").await };
        let result = tokio::select! {
            biased;
            result = timeout(TOKEN_TIMEOUT, read_json_line(connection)) => result.map_err(|_| TOKEN_TIMEOUT),
            () = wait_until_unresponsive(probe) => Err(LIVENESS_TIMEOUT),
        };
        let result = match result {
            Ok(result) => result.unwrap_or_else(|error| Err(stream_error(&error.to_string()))),
            Err(elapsed) if self.has_first_token => Err(ServerError::Stalled(elapsed)),
            Err(elapsed) => Err(ServerError::ResponseTimeout(elapsed)),
        };
        self.has_first_token = true;
        result
    }
}

impl Drop for BuiltInEngineStream {
    fn drop(&mut self) {
        if let Some(mut connection) = self.connection.take() {
            self.kill_handle.clone().spawn_abort_watchdog(async move {
                // The engine sees the shutdown, and closes its end once it has stopped generating.
                let _ = connection.shutdown().await;
                let _ = tokio::io::copy(&mut connection, &mut tokio::io::sink()).await;
            });
        }
    }
}

/// Reads and deserializes one JSON line from the engine.
async fn read_json_line<T: DeserializeOwned>(
    reader: &mut BufReader<impl AsyncRead + Unpin>,
) -> io::Result<T> {
    let mut line = Vec::new();
    reader.take(LINE_BYTES_MAX).read_until(b'\n', &mut line).await?;
    if line.is_empty() {
        return Err(io::Error::new(io::ErrorKind::UnexpectedEof, "the engine exited"));
    }
    Ok(serde_json::from_slice(&line)?)
}
