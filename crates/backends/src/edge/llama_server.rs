//! Runs llama.cpp's `llama-server` as a child process, one per model, and sends it requests over loopback HTTP.
//!
//! A corrupt file, an out-of-memory condition or a signal therefore kills one engine and not the node.
//!
//! The server renders the chat template and parses reasoning and tool calls from the output, since their format is
//! model-specific. It also parses control tokens in client-supplied text (as of autumn 2026, llama.cpp issue 28249), so
//! the node escapes them first.

mod check;
mod embed_rerank;

use std::io::Read;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use aho_corasick::{AhoCorasick, MatchKind};
use bizra_config::{EdgeConfig, EngineSelection, KvCacheType, SpeculativeDecoding};
use bizra_domain::engine_build::parse_llama_server_gpu_list;
use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::continuation::AnswerPrefix;
use bizra_domain::inference::conversation::{InferenceRequestKind, Role, join_message_texts};
use bizra_domain::inference::schema::rewrite_schema_for_llama_cpp;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_domain::inference::tools::{StructuredOutputFormat, rebase_schema_refs};
use bizra_domain::inference::{
    FinishReason, InferenceRequest, SamplingParams, estimate, seed_as_u32,
};
use bizra_engine::program::read_control_tokens_in_subprocess;
use bizra_gateway::{EngineSpec, Prompt};
use bizra_os::program::{find_executable, with_parent_death_signal};
use bizra_proof::bytes::to_hex;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
use serde_json::{Map, Value, json};
use tokio::sync::OnceCell;
use tokio::time::{Instant, sleep, timeout};

use crate::edge::process::{
    self, ABORT_TIMEOUT, ChildProcess, EngineProcess, LIVENESS_TIMEOUT, PreparedRequest,
    SlotAction, StartInSlot, interruption_of,
};
use crate::model_server::ServerStream;

use crate::openai::chat::{
    ResponsePostprocessOptions, TEMPLATE_KWARGS_FIELD, add_reasoning_prefill, request_body,
};
use crate::openai::{OpenAiServer, OpenAiStream};
use crate::upstream::{ConnectOptions, ServerTimeouts};

/// File name of llama.cpp's server executable.
pub const PROGRAM: &str = "llama-server";

/// Timeout for loading a model. Long enough to read 100 GB from a slow disk.
const LOAD_TIMEOUT: Duration = Duration::from_secs(900);

/// Timeout for running `llama-server` with `--version` or `--list-devices`.
const QUERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between polls of `llama-server` for its health or the state of its request slots.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Prefill batch size (`--batch-size`), in tokens. Kept small because `llama-server` checks for cancellation and runs other
/// requests only between batches; it would split a larger batch into steps of this size anyway.
const BATCH_TOKENS: usize = 512;

/// Prefill batch size for llama.cpp's own CPU kernels, which take seconds for a batch and are no faster with a larger one.
/// A BLAS library would lose 40 % of its speed.
const CPU_BATCH_TOKENS: usize = 128;

/// Timeout between two prefill progress events or generated tokens. Allows for one batch on a slow machine.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);

/// Estimated number of prompt tokens per image, used until `llama-server` reports the real count.
const IMAGE_TOKENS: usize = 1024;

/// Prefix of the `build_info` of a server that was built without llama.cpp's git history.
const UNKNOWN_BUILD_PREFIX: &str = "b0-";

/// Time allowed for `llama-server` to notice that a cancelled request's connection has closed. It polls once a second.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// Earliest build that is known to save the checkpoints of sliding-window and recurrent layers with a slot. Build 9222
/// does not, and answers wrongly after restoring such a model.
const CHECKPOINTS_BUILD_MIN: u32 = 11549;

/// Launch settings for `llama-server`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LlamaServerSettings {
    /// Path of the executable, or a name to look up in `PATH`.
    pub program: PathBuf,
    /// Context window in tokens (`--ctx-size`), shared by all requests; 0 uses the model's training context.
    pub context_tokens: usize,
    /// If set, llama.cpp chooses the context window instead: the largest that it measures to fit on the GPU, but at least
    /// this many tokens (`--fit-ctx`).
    pub fitted_context_min: Option<usize>,
    /// Path of the vision projector (`--mmproj`), if the model has one.
    pub projector: Option<PathBuf>,
    /// Number of slots, that is, of concurrent requests (`--parallel`).
    pub parallel: usize,
    /// Number of compute threads (`--threads`); 0 uses llama.cpp's default.
    pub threads: usize,
    /// Speculative decoding mode.
    pub speculation: SpeculativeDecoding,
    /// Whether to fall back to the built-in engine if the executable fails to start.
    pub falls_back_to_built_in: bool,
    /// Total memory of the GPUs in use, in bytes; 0 if there are none or they have not been listed yet.
    pub gpu_bytes: u64,
    /// Whether the executable is known to have neither a GPU nor a BLAS library.
    pub is_cpu_only: bool,
    /// Data type of the KV cache (`--cache-type-k`, `--cache-type-v`).
    pub kv_cache_type: KvCacheType,
    /// Extra command-line arguments.
    pub args: Vec<String>,
    /// Kind of request that the model is trained for, such as chat, embedding or rerank.
    pub request_kind: InferenceRequestKind,
    /// Whether the model's file has a chat template.
    pub has_template: bool,
    /// Whether sliding-window layers cache the whole context (`--swa-full`). This uses more memory, but avoids
    /// recomputing the shared prefix when a prompt extends the previous one.
    pub has_full_swa_cache: bool,
    /// Whether the model has only plain attention layers, which every build can restore.
    pub has_plain_attention: bool,
    /// Directory in which slots are saved (`--slot-save-path`); `None` if they are not.
    pub state_dir: Option<PathBuf>,
}

/// Default number of concurrent requests (slots) of `llama-server`. Concurrent requests are batched into the same forward pass.
const PARALLEL_DEFAULT: usize = 4;

impl LlamaServerSettings {
    /// Builds the settings from `config`. The executable is the configured one, else the one that `bizra engine
    /// install` put in `data_dir`, else the one in `PATH`. Returns `None` if the built-in engine is to be used.
    #[must_use]
    pub fn from_config(config: &EdgeConfig, data_dir: &Path) -> Option<Self> {
        let found = config
            .llama_server
            .clone()
            .or_else(|| installed_executable(data_dir))
            .or_else(find_llama_server_on_path);
        let program = match config.engine {
            EngineSelection::BuiltIn => None,
            EngineSelection::Auto => found,
            // If the executable is missing, loading each model reports it.
            EngineSelection::LlamaServer => Some(found.unwrap_or_else(|| PROGRAM.into())),
        }?;
        let parallel = if config.parallel == 0 { PARALLEL_DEFAULT } else { config.parallel };
        let falls_back_to_built_in = config.engine == EngineSelection::Auto;
        let EdgeConfig { threads, speculation, .. } = *config;
        Some(Self {
            program,
            parallel,
            threads,
            speculation,
            falls_back_to_built_in,
            ..Self::default()
        })
    }

    /// Returns these settings with the devices that the executable lists; `None` if it fails to. Blocking.
    #[must_use]
    pub fn with_probed_devices(&self) -> Option<Self> {
        let output = command_output(&self.program, "--list-devices").ok()?;
        let gpus = parse_llama_server_gpu_list(&output);
        let gpu_bytes = gpus.iter().filter_map(|gpu| gpu.memory).fold(0, u64::saturating_add);
        let is_cpu_only = gpus.is_empty() && !output.contains("BLAS:");
        Some(Self { gpu_bytes, is_cpu_only, ..self.clone() })
    }

    fn batch_tokens(&self) -> usize {
        // An image, a typed question and the tokens or drafts of all slots must each fit in one batch.
        let may_be_small = self.request_kind == InferenceRequestKind::Chat
            && self.projector.is_none()
            && self.speculation != SpeculativeDecoding::NgramMod
            && self.parallel <= CPU_BATCH_TOKENS / 4;
        if self.is_cpu_only && may_be_small { CPU_BATCH_TOKENS } else { BATCH_TOKENS }
    }

    /// Returns launch settings for verifying which model generated an answer. Keeps the executable and thread count,
    /// runs one request at a time, and drops performance tuning.
    pub(crate) fn for_provenance_check(self) -> Self {
        let Self { program, threads, .. } = self;
        Self { program, threads, parallel: 1, has_full_swa_cache: true, ..Self::default() }
    }

    /// Returns the key of the slots that a server of `build` saves with these settings; `None` if restoring them could
    /// change an answer.
    fn state_format(&self, build: &str) -> Option<String> {
        // Packagers build without the git history, which gives them the number 0 or 1.
        let words = build.split(|it: char| !it.is_ascii_alphanumeric());
        let mut numbers = words.map(|it| it.trim_start_matches('b')).filter(|it| it.len() == 5);
        let saves_checkpoints =
            numbers.any(|it| it.parse().is_ok_and(|it: u32| it >= CHECKPOINTS_BUILD_MIN));
        // With a full cache the server assumes that it can rewind, but the file has only the last window.
        let has_full_swa_cache = self.has_full_swa_cache
            || self.args.iter().any(|it| it.replace('_', "-") == "--swa-full");
        let is_safe = match self.projector {
            None if self.has_plain_attention => true,
            _ => saves_checkpoints && !has_full_swa_cache,
        };
        let Self { kv_cache_type, args, projector, speculation, .. } = self;
        (is_safe && self.state_dir.is_some())
            .then(|| format!("{build} {kv_cache_type:?} {speculation:?} {projector:?} {args:?}"))
    }
}

impl Default for LlamaServerSettings {
    fn default() -> Self {
        Self {
            program: PROGRAM.into(),
            context_tokens: 0,
            fitted_context_min: None,
            projector: None,
            parallel: PARALLEL_DEFAULT,
            threads: 0,
            speculation: SpeculativeDecoding::None,
            falls_back_to_built_in: false,
            gpu_bytes: 0,
            is_cpu_only: false,
            kv_cache_type: KvCacheType::default(),
            args: Vec::new(),
            request_kind: InferenceRequestKind::Chat,
            has_template: true,
            has_full_swa_cache: false,
            has_plain_attention: false,
            state_dir: None,
        }
    }
}

/// Error starting `llama-server`.
#[derive(Debug, thiserror::Error)]
pub enum LlamaServerError {
    /// The executable could not be started.
    #[error(
        "{program} cannot be started: {reason}; run bizra engine install, set its path in \
         inference.edge.llama_server, or set inference.edge.engine to built-in"
    )]
    Start {
        /// Path of the executable.
        program: String,
        /// Error from the operating system or the loader.
        reason: String,
    },
    /// The process exited before it was ready.
    #[error("{PROGRAM} failed to load this model: {0}")]
    Exited(String),
    /// The server did not become ready in time.
    #[error("{PROGRAM} did not load this model within {} s", LOAD_TIMEOUT.as_secs())]
    LoadTimeout,
    /// The model's GGUF header could not be read.
    #[error("{0}")]
    Header(String),
    /// A request to the server failed during startup.
    #[error("{PROGRAM}: {0}")]
    Failed(#[from] ServerError),
}

/// Looks up `llama-server` in `PATH`.
#[must_use]
pub fn find_llama_server_on_path() -> Option<PathBuf> {
    find_executable(Path::new(PROGRAM))
}

/// Returns the version that `program --version` prints, which also shows that it runs. Blocking.
///
/// # Errors
/// The executable's error output, or the reason why it failed to start.
pub fn query_version(program: &Path) -> Result<String, String> {
    let output = command_output(program, "--version")?;
    let version = output.lines().find_map(|line| line.strip_prefix("version: "));
    version
        .map(str::to_owned)
        .ok_or_else(|| "the output of llama-server --version has no version line".to_owned())
}

/// Name of the data directory's subdirectory in which the node installs llama.cpp.
pub const ENGINE_DIR_NAME: &str = "engine";

/// Returns the resolved path of the executable that was installed in `data_dir`. Each installation has a different path.
#[must_use]
pub fn installed_executable(data_dir: &Path) -> Option<PathBuf> {
    let program =
        bizra_os::program::find_executable(&data_dir.join(ENGINE_DIR_NAME).join(PROGRAM))?;
    std::fs::canonicalize(program).ok()
}

/// Runs `program` with one argument and returns its stdout and stderr, or the last line as the error if it fails.
/// Blocks for up to [`QUERY_TIMEOUT`].
pub fn command_output(program: &Path, argument: &str) -> Result<String, String> {
    let run = || {
        let (mut reader, writer) = std::io::pipe()?;
        let mut child = Command::new(program)
            .arg(argument)
            .stdin(Stdio::null())
            .stdout(writer.try_clone()?)
            .stderr(writer)
            .spawn()?;
        let (sender, receiver) = std::sync::mpsc::channel();
        std::thread::Builder::new().spawn(move || {
            let mut output = Vec::new();
            let _ = (&mut reader).take(1 << 20).read_to_end(&mut output);
            sender.send(output)
        })?;
        // A GPU driver can hang.
        let output = receiver.recv_timeout(QUERY_TIMEOUT).inspect_err(|_| _ = child.kill());
        std::io::Result::Ok((
            child.wait()?,
            String::from_utf8_lossy(&output.unwrap_or_default()).into_owned(),
        ))
    };
    match run().map_err(|error| error.to_string())? {
        (status, output) if status.success() => Ok(output),
        (status, output) => {
            Err(output.lines().next_back().map_or_else(|| status.to_string(), str::to_owned))
        }
    }
}

/// Handle to a running `llama-server` process with a loaded model. Dropping it kills the process.
#[derive(Debug)]
pub struct LlamaServer {
    client: OpenAiServer,
    process: ChildProcess,
    spec: EngineSpec,
    build: String,
    has_template: bool,
    /// Whether the chat template continues a partial answer, and whether it continues partial reasoning.
    can_prefill: OnceCell<[bool; 2]>,
    escaper: ControlTokenEscaper,
    /// Lock that runs embedding and rerank batches one at a time, since each can fill the whole context window.
    batch_lock: tokio::sync::Mutex<()>,
}

impl LlamaServer {
    /// Starts `llama-server` for the GGUF file `model` and waits until it is ready.
    ///
    /// # Errors
    /// See [`LlamaServerError`].
    pub async fn start(
        model: &Path,
        settings: &LlamaServerSettings,
    ) -> Result<Self, LlamaServerError> {
        match Self::try_start(model, settings).await {
            // Retry once: the port may have been taken or the process killed, which rarely happens twice.
            Err(LlamaServerError::Exited(reason)) => {
                let mut settings = settings.clone();
                // Measuring begins with the whole training context, at which llama.cpp aborts on some devices.
                if let Some(context_tokens) = settings.fitted_context_min.take() {
                    tracing::warn!(
                        reason,
                        context_tokens,
                        "llama.cpp exited while fitting the model; trying a fixed context"
                    );
                    settings.context_tokens = context_tokens;
                }
                Self::try_start(model, &settings).await
            }
            result => result,
        }
    }

    async fn try_start(
        model: &Path,
        settings: &LlamaServerSettings,
    ) -> Result<Self, LlamaServerError> {
        let start_error = |reason: &dyn std::fmt::Display| LlamaServerError::Start {
            program: settings.program.display().to_string(),
            reason: reason.to_string(),
        };
        // Resolve it here: setpriv would start successfully and only then fail to find the executable.
        let program = find_executable(&settings.program)
            .ok_or_else(|| start_error(&"executable not found"))?;
        let mut secret = [0; 16];
        getrandom::fill(&mut secret).map_err(|error| start_error(&error))?;
        let key = to_hex(&secret);
        // The port is free now. If another process binds it first, the server exits.
        let free_address =
            TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|it| it.local_addr());
        let port = free_address.map_err(|error| start_error(&error))?.port();

        let mut command = Command::new(&program);
        command.arg("--model").arg(model).args(["--host", "127.0.0.1", "--port"]);
        command.arg(port.to_string());
        match settings.fitted_context_min {
            // Any `--ctx-size`, even 0, would keep llama.cpp from choosing.
            Some(tokens) => command.env("LLAMA_ARG_FIT_CTX", tokens.to_string()),
            None => command.arg("--ctx-size").arg(settings.context_tokens.to_string()),
        };
        command.arg("--kv-unified").arg("--parallel").arg(settings.parallel.to_string());
        if let Some(dir) = &settings.state_dir {
            command.arg("--slot-save-path").arg(dir);
        }
        if let Some(projector) = &settings.projector {
            command.arg("--mmproj").arg(projector);
        }
        if settings.threads > 0 {
            command.arg("--threads").arg(settings.threads.to_string());
        }
        // Not as an argument, which every user of the machine could read.
        command.env("LLAMA_API_KEY", &key);
        // The server's own prompt cache in host memory knows no accounts, and empties slots behind the scheduler's back.
        command.env("LLAMA_ARG_CACHE_RAM", "0");
        command.env("LLAMA_ARG_BATCH", settings.batch_tokens().to_string());
        if settings.request_kind.is_embedding_or_rerank() {
            // Encoders are small, and on a full GPU each question would evict the chat model.
            command.env("LLAMA_ARG_DEVICE", "none");
            // An encoder must read an input in one batch.
            command.envs(
                ["LLAMA_ARG_BATCH", "LLAMA_ARG_UBATCH"]
                    .map(|name| (name, settings.context_tokens.to_string())),
            );
            command.arg(if settings.request_kind == InferenceRequestKind::Rerank {
                "--rerank"
            } else {
                "--embedding"
            });
        }
        if settings.kv_cache_type != KvCacheType::default() {
            let (name, _) = settings.kv_cache_type.name_and_block_bytes();
            command.args(["--cache-type-k", name, "--cache-type-v", name]);
        }
        match settings.has_full_swa_cache {
            true => command.env("LLAMA_ARG_SWA_FULL", "1"),
            false => command.env_remove("LLAMA_ARG_SWA_FULL"),
        };
        command.args(&settings.args);
        if settings.speculation == SpeculativeDecoding::NgramMod {
            // Older builds ignore an unknown variable, but exit on an unknown argument.
            command.env("LLAMA_ARG_SPEC_TYPE", "ngram-mod");
        }
        let command = with_parent_death_signal(command, "KILL");
        let process =
            ChildProcess::spawn(command, Stdio::null()).map_err(|error| start_error(&error))?;

        // Do not reuse connections: the server closes one after each stream, and under load it does so late enough to
        // lose a request that reuses it.
        let options = ConnectOptions {
            api_key: Some(key.into()),
            closes_connections: true,
            ..ConnectOptions::default()
        };
        let timeouts = ServerTimeouts {
            first_token: PROGRESS_TIMEOUT,
            between_tokens: PROGRESS_TIMEOUT,
            ..ServerTimeouts::default()
        };
        let client = OpenAiServer::new(&format!("http://127.0.0.1:{port}"), timeouts, &options)?
            .assume_llama_cpp()
            .with_fixed_sampler_chain();
        let path = model.to_owned();
        let control_tokens_task =
            tokio::task::spawn_blocking(move || read_control_tokens_in_subprocess(&path));
        let ready = async {
            while client.request_json("health", None).await.is_err() {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            exit_reason = process.wait_for_exit() => {
                return Err(match process.exec_succeeded() {
                    true => LlamaServerError::Exited(exit_reason),
                    false => start_error(&exit_reason),
                });
            }
            ready = timeout(LOAD_TIMEOUT, ready) => ready.map_err(|_| LlamaServerError::LoadTimeout)?,
        }
        let props = client.request_json("props", None).await?;
        let string_prop = |name: &str| props[name].as_str().unwrap_or_default();
        let control_tokens =
            control_tokens_task.await.unwrap_or_else(|panic| Err(panic.to_string()));
        let escaper = control_tokens
            .and_then(|texts| ControlTokenEscaper::new(texts.iter().map(String::as_str)));
        let mut build = string_prop("build_info").to_owned();
        if build.starts_with(UNKNOWN_BUILD_PREFIX) {
            let version = tokio::task::spawn_blocking(move || query_version(&program)).await;
            build = version.ok().and_then(Result::ok).unwrap_or(build);
        }
        let as_usize = |value: &Value| value.as_u64().and_then(|it| usize::try_from(it).ok());
        let context = as_usize(&props["default_generation_settings"]["n_ctx"])
            .unwrap_or(settings.context_tokens);
        let slots = as_usize(&props["total_slots"]).unwrap_or(settings.parallel);
        let state_format = settings.state_format(&build).map(Into::into);
        Ok(Self {
            client,
            process,
            spec: EngineSpec {
                slots,
                capacity: context,
                batch_tokens: settings.batch_tokens(),
                state_format,
                bytes_per_token: 0,
            },
            can_prefill: OnceCell::new(),
            build: format!("llama.cpp {build}"),
            has_template: settings.has_template,
            batch_lock: tokio::sync::Mutex::default(),
            escaper: escaper.map_err(LlamaServerError::Header)?,
        })
    }

    /// Awaits `work`, unless the server's health check times out first.
    async fn while_responsive<T>(
        &self,
        work: impl Future<Output = Result<T, ServerError>>,
    ) -> Result<T, ServerError> {
        tokio::select! {
            result = work => result,
            () = wait_until_unresponsive(&self.client) => Err(ServerError::ResponseTimeout(LIVENESS_TIMEOUT)),
        }
    }

    /// Returns a function that starts a request with `send`, and streams its answer after a prefix of `prefix_tokens`.
    fn starter<F>(
        self: &Arc<Self>,
        prefix_tokens: Option<usize>,
        send: impl FnOnce(Arc<Self>, usize, bool) -> F + Send + Sync + 'static,
    ) -> StartInSlot
    where
        F: Future<Output = Result<OpenAiStream, ServerError>> + Send + 'static,
    {
        let server = Arc::clone(self);
        Box::new(move |slot, may_reuse_cache| {
            Box::pin(async move {
                let sent = send(Arc::clone(&server), slot, may_reuse_cache);
                let events = server.while_responsive(sent).await?;
                let client = server.client.clone();
                let stream = LlamaServerStream { prefix_tokens, events, client };
                Ok(ServerStream::LlamaServer(Box::new(stream)))
            })
        })
    }

    async fn prepare_for_slot(
        self: &Arc<Self>,
        request: &InferenceRequest,
        now: Timestamp,
    ) -> Result<PreparedRequest, ServerError> {
        let complete = |end| OpenAiStream::Complete(vec![GenerationEvent::from(end)]);
        if let Task::Decision(questions) = &*request.task {
            let questions = self.escaper.escape(questions).unwrap_or_else(|| questions.clone());
            let send = async move |server: Arc<Self>, _, _| {
                server.client.query_decision_model("", &questions).await
            };
            return Ok(PreparedRequest::without_cache(self.starter(None, send)));
        }
        if let Task::EmbedOrRerank(task) = &*request.task {
            let task = task.clone();
            let send = async move |server: Arc<Self>, _, _| {
                server.embed_or_rerank(task).await.map(complete)
            };
            return Ok(PreparedRequest::without_cache(self.starter(None, send)));
        }
        let prefix_tokens = match &request.prefix {
            Some(prefix) => {
                self.count_tokens(&format!("{}{}", prefix.reasoning, prefix.text)).await?
            }
            None => 0,
        };
        if prefix_tokens > 0 && prefix_tokens >= request.max_tokens {
            // The server would generate one token even with a limit of zero.
            let send =
                async move |_, _, _| Ok(complete(GenerationEndEvent::new(FinishReason::Length)));
            return Ok(PreparedRequest::without_cache(self.starter(None, send)));
        }
        let (kind, mut body, mut postprocess) =
            self.prepare_request(request, prefix_tokens, now).await?;
        postprocess.has_extra_parameters = !request.extra.values().is_empty();
        let token_ids = self.tokenize(kind, &body, request.prefix.as_deref()).await?;
        let context = self.context_tokens();
        // Otherwise the request would block others while waiting for an empty cache, only to be rejected.
        if token_ids.len() >= context {
            return Err(ServerError::TooLong { tokens: token_ids.len(), context });
        }
        let text_tokens = match token_ids.len() {
            0 => estimate::estimate_prompt_tokens(request).max(1),
            tokens => tokens,
        };
        let images: usize = request.messages().map(|it| it.images.len()).sum();
        let [can_prefill, can_resume_reasoning] = match kind {
            InferenceRequestKind::Chat => {
                *self.can_prefill.get_or_init(|| self.probe_prefill()).await
            }
            _ => [true, false],
        };
        let prompt = Prompt {
            tokens: token_ids.into(),
            length: text_tokens + images * IMAGE_TOKENS,
            max_tokens: request.max_tokens - prefix_tokens,
            interruption: interruption_of(request, can_prefill),
        };
        let send = async move |server: Arc<Self>, slot: usize, may_reuse_cache: bool| {
            body.insert("id_slot".to_owned(), slot.into());
            body.insert("cache_prompt".to_owned(), may_reuse_cache.into());
            server.client.send_with_parameter_fallback("", kind, body, postprocess).await
        };
        Ok(PreparedRequest {
            prompt,
            can_resume_reasoning,
            start: self.starter(request.prefix.as_ref().map(|_| prefix_tokens), send),
        })
    }

    /// Tries whether the chat template continues a partial answer, and partial reasoning. An answer is paused only if it
    /// is known beforehand that it can be resumed.
    async fn probe_prefill(&self) -> [bool; 2] {
        let can_continue = async |text: &str, reasoning: &str| {
            let kind = InferenceRequestKind::Chat;
            let mut request = InferenceRequest::health_check_request(None, kind).ok()?;
            let prefix = request.prefix.get_or_insert_default();
            (prefix.text, prefix.reasoning) = (text.to_owned(), reasoning.to_owned());
            let (kind, body, _) = self.prepare_request(&request, 0, Timestamp::now()).await.ok()?;
            self.tokenize(kind, &body, request.prefix.as_deref()).await.ok()?.pop()
        };
        let (text, reasoning) =
            tokio::join!(can_continue("One, two", ""), can_continue("", "One, two"));
        [text.is_some(), reasoning.is_some()]
    }

    /// Returns the token ids of the prompt in `body`, without images. Empty if `llama-server` rejects the prompt, so
    /// that the generation request reports the error.
    async fn tokenize(
        &self,
        kind: InferenceRequestKind,
        body: &Map<String, Value>,
        prefix: Option<&AnswerPrefix>,
    ) -> Result<Vec<u32>, ServerError> {
        let tokens = async {
            let prompt = match kind {
                InferenceRequestKind::Chat => {
                    self.client.request_json("apply-template", Some(&json!(body))).await?["prompt"]
                        .take()
                }
                _ => json!(body.get("prompt")),
            };
            if let Some(prefix) = prefix {
                prefix.check_template_supports_prefill(
                    prompt.as_str().map(|it| it.replace(WORD_JOINER, "")).as_deref(),
                )?;
            }
            let tokenize_body = json!({ "content": prompt, "add_special": true });
            Ok(self.client.request_json("tokenize", Some(&tokenize_body)).await?["tokens"].take())
        };
        match tokens.await {
            Ok(tokens) => Ok(serde_json::from_value(tokens).unwrap_or_default()),
            Err(
                error @ (ServerError::Unreachable(_)
                | ServerError::ResponseTimeout(_)
                | ServerError::CannotContinue(_)),
            ) => Err(error),
            Err(_) => Ok(Vec::new()),
        }
    }

    /// Translates a chat or completion request for `llama-server`. Returns the request kind (which selects the
    /// endpoint), the JSON body, and the settings for post-processing the response.
    async fn prepare_request(
        &self,
        request: &InferenceRequest,
        answer_prefix_tokens: usize,
        now: Timestamp,
    ) -> Result<(InferenceRequestKind, Map<String, Value>, ResponsePostprocessOptions), ServerError>
    {
        let seed = request.sampling.seed.map(|seed| seed_as_u32(seed).into());
        let sampling = SamplingParams { seed, ..request.sampling.clone().with_engine_defaults() };
        let mut request = InferenceRequest { sampling, ..request.clone() };
        // With `tool_choice`, the model could generate text until the context is full before it calls the tool.
        let structured_request = request.required_tool_call_to_structured_output();
        let is_tool_call = structured_request.is_some();
        request = structured_request.unwrap_or(request);
        if request.kind() == InferenceRequestKind::Chat && !self.has_template {
            let text = join_message_texts(request.messages());
            request.task = Arc::new(Task::Completion(self.escaper.escape(&text).unwrap_or(text)));
        }
        if let Some(prefix) = &mut request.prefix
            && let Some(escaped) = self.escaper.escape(&prefix.text)
        {
            prefix.text = escaped;
        }
        let mut request = request.with_partial_answer_as_prefill(answer_prefix_tokens);
        if let Some(StructuredOutputFormat::JsonSchema(schema)) = request.format.as_deref_mut() {
            if schema.to_string().contains(r##""$ref":"#""##) {
                rebase_schema_refs(schema, "#/$defs/all");
                let defs = json!({ "all": schema.take() });
                *schema = json!({ "anyOf": [{ "$ref": "#/$defs/all" }], "$defs": defs });
            }
            rewrite_schema_for_llama_cpp(schema);
        }
        for tool in request.tools.iter_mut().flat_map(|tools| &mut Arc::make_mut(tools).tools) {
            rewrite_schema_for_llama_cpp(&mut tool.parameters);
        }
        let mut body = request_body("", &request, true);
        // Request an event per prefill batch, so that silence means a stall.
        body.insert("return_progress".to_owned(), true.into());
        let stop = self.client.take_stop_strings(&request, &mut body);
        if request.kind() == InferenceRequestKind::Completion {
            let postprocess = ResponsePostprocessOptions {
                is_tool_call,
                records_tokens: request.format.is_some(),
                stop,
                ..ResponsePostprocessOptions::default()
            };
            return Ok((InferenceRequestKind::Completion, body, postprocess));
        }
        // Pass the request's date, so that a replay renders the same prompt. Templates that read the clock themselves
        // get today's.
        let date = strtime::format("%d %b %Y", &now.to_zoned(TimeZone::UTC)).unwrap_or_default();
        if let Value::Object(arguments) = body.entry(TEMPLATE_KWARGS_FIELD).or_insert(json!({})) {
            arguments.entry("date_string").or_insert(date.into());
        }
        self.client.fit_messages_to_chat_template(&request, &mut body).await?;
        add_reasoning_prefill(&request, &mut body);
        for key in ["messages", "tools", TEMPLATE_KWARGS_FIELD] {
            body.get_mut(key).into_iter().for_each(|value| self.escaper.escape_json(value));
        }
        let prefill =
            (request.task.prompt_role() == Role::Assistant).then(|| request.task.prompt());
        let prefill =
            prefill.map(|text| self.escaper.escape(text).unwrap_or_else(|| text.to_owned()));
        Ok((
            InferenceRequestKind::Chat,
            body,
            ResponsePostprocessOptions {
                is_tool_call,
                records_tokens: request.format.is_some(),
                stop,
                prefill: prefill.unwrap_or_default(),
                ..ResponsePostprocessOptions::default()
            },
        ))
    }
}

impl EngineProcess for LlamaServer {
    fn process(&self) -> &ChildProcess {
        &self.process
    }

    fn build_id(&self) -> &str {
        &self.build
    }

    fn can_resume_from_prefix(&self, request: &InferenceRequest, _: &AnswerPrefix) -> bool {
        request.expects_plain_text_output()
            || self.has_template && request.is_resumable_by_prefill()
    }

    fn takes_extra_parameter(&self, _: &str) -> bool {
        true
    }

    fn run_tokenizer<'e>(
        &'e self,
        request: &'e TokenizerRequest,
    ) -> BoxFuture<'e, Result<TokenizerResponse, ServerError>> {
        Box::pin(self.client.run_tokenizer("", request))
    }

    fn context_tokens(&self) -> usize {
        self.spec.capacity
    }

    fn spec(&self) -> EngineSpec {
        self.spec.clone()
    }

    fn prepare(
        self: Arc<Self>,
        request: &InferenceRequest,
        now: Timestamp,
    ) -> BoxFuture<'_, Result<PreparedRequest, ServerError>> {
        Box::pin(async move {
            self.while_responsive(Box::pin(self.prepare_for_slot(request, now))).await
        })
    }

    fn act_on_slot(
        &self,
        slot: usize,
        action: SlotAction,
    ) -> BoxFuture<'_, Result<usize, ServerError>> {
        let (action, file_name) = match action {
            SlotAction::Save(name) => ("save", Some(name)),
            SlotAction::Restore(name) => ("restore", Some(name)),
            SlotAction::Erase => ("erase", None),
        };
        Box::pin(self.while_responsive(async move {
            let path = format!("slots/{slot}?action={action}");
            let body = json!({ "filename": file_name });
            let response = self.client.request_json(&path, Some(&body)).await?;
            Ok(response["n_saved"].as_u64().and_then(|it| it.try_into().ok()).unwrap_or(0))
        }))
    }

    fn wait_until_idle(&self, slot: usize) -> BoxFuture<'_, ()> {
        Box::pin(wait_until_idle(&self.client, &self.process, slot))
    }
}

/// Polls until `slot` has stopped processing, and kills the server if it does not answer.
async fn wait_until_idle(server: &OpenAiServer, process: &ChildProcess, slot: usize) {
    let idle = async {
        let mut deadline = None;
        // Unlike `health`, this endpoint is served by the inference thread.
        while let Ok(slots) = server.request_json("slots", None).await
            && slots[slot]["is_processing"] == true
            && Instant::now() < *deadline.get_or_insert(Instant::now() + CANCEL_TIMEOUT)
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    if timeout(ABORT_TIMEOUT, idle).await.is_err() {
        tracing::warn!("engine is stuck on a cancelled request; killing it");
        process.kill("stuck on a cancelled request");
    }
}

/// Streaming response from `llama-server`. Dropping it cancels the request.
#[derive(Debug)]
pub struct LlamaServerStream {
    /// Token count of the partial answer that this stream continues; emitted as the first event.
    prefix_tokens: Option<usize>,
    events: OpenAiStream,
    client: OpenAiServer,
}

impl LlamaServerStream {
    /// Returns the next event of the stream. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// As [`OpenAiStream::next`], and [`ServerError::Stalled`] if the server's health check times out.
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        if let Some(tokens) = self.prefix_tokens.take() {
            return Ok(GenerationEvent::Prefix(tokens));
        }
        tokio::select! {
            biased;
            event = self.events.next() => event,
            () = wait_until_unresponsive(&self.client) => Err(ServerError::Stalled(LIVENESS_TIMEOUT)),
        }
    }
}

/// Resolves when the server's health check times out.
async fn wait_until_unresponsive(server: &OpenAiServer) {
    process::wait_until_unresponsive(|| server.request_json("health", None)).await;
}

/// Matcher for the text of a model's control tokens, used to escape them in client input.
#[derive(Debug)]
struct ControlTokenEscaper(AhoCorasick);

/// Invisible character that is inserted into a control token's text, so that it is tokenized as plain text.
const WORD_JOINER: char = '\u{2060}';

impl ControlTokenEscaper {
    fn new<'t>(control_tokens: impl Iterator<Item = &'t str>) -> Result<Self, String> {
        // A single character cannot be escaped, and is not treated as a control token.
        let control_tokens = control_tokens.filter(|text| text.chars().nth(1).is_some());
        let finder =
            AhoCorasick::builder().match_kind(MatchKind::LeftmostLongest).build(control_tokens);
        Ok(Self(finder.map_err(|error| error.to_string())?))
    }

    /// Returns `text` with its control tokens escaped, or `None` if it contains none.
    fn escape(&self, text: &str) -> Option<String> {
        self.0.is_match(text).then(|| {
            let mut escaped = String::with_capacity(text.len() + WORD_JOINER.len_utf8());
            self.0.replace_all_with(text, &mut escaped, |_, token, escaped| {
                let mut chars = token.chars();
                escaped.extend(chars.next());
                escaped.push(WORD_JOINER);
                escaped.extend(chars);
                true
            });
            escaped
        })
    }

    /// Escapes control tokens in all strings and keys of `value`.
    fn escape_json(&self, value: &mut Value) {
        match value {
            Value::String(text) => {
                if let Some(escaped) = self.escape(text) {
                    *text = escaped;
                }
            }
            Value::Array(values) => values.iter_mut().for_each(|value| self.escape_json(value)),
            Value::Object(fields) => {
                // Property names in a schema are client input too.
                *fields = std::mem::take(fields)
                    .into_iter()
                    .map(|(name, mut value)| {
                        self.escape_json(&mut value);
                        (self.escape(&name).unwrap_or(name), value)
                    })
                    .collect();
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn spawn_failure_is_distinguished_from_model_load_failure() {
        let dir = tempfile::tempdir().unwrap();
        let program = dir.path().join(PROGRAM);
        let start = async |script: &str, mode: u32| {
            fs::write(&program, script).unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(mode)).unwrap();
            let settings =
                LlamaServerSettings { program: program.clone(), ..LlamaServerSettings::default() };
            LlamaServer::start(Path::new("absent.gguf"), &settings).await.unwrap_err()
        };
        for (script, mode) in [("#!/bin/sh\n", 0o644), ("#!/absent\n", 0o755)] {
            let error = start(script, mode).await;
            assert!(matches!(error, LlamaServerError::Start { .. }), "{script}: {error}");
        }
        // The first attempt is killed by a signal.
        let script =
            "#!/bin/sh\nmkdir $0.tried && kill -9 $$\necho 'error: no such file' >&2\nexit 1\n";
        let error = start(script, 0o755).await;
        assert!(
            matches!(&error, LlamaServerError::Exited(reason) if reason.contains("no such")),
            "{error}"
        );
    }

    #[test]
    fn control_tokens_in_client_text_are_escaped() {
        let escaper =
            ControlTokenEscaper::new(["<|im_end|>", "</s>", "x", "<|end|>"].into_iter()).unwrap();
        let mut texts =
            json!([{ "content": "a<|im_end|>b </s>x", "tool_calls": [{ "<|end|>": "<|end|>" }] }]);
        escaper.escape_json(&mut texts);
        let escaped = "a<\u{2060}|im_end|>b <\u{2060}/s>x";
        let expected = json!([{ "content": escaped, "tool_calls": [{ "<\u{2060}|end|>": "<\u{2060}|end|>" }] }]);
        assert_eq!(texts, expected);
    }

    /// Cancels a request to a mock server that replies with `response`, or never if it is `None`. Returns the process
    /// that stands in for the engine.
    async fn cancel_request_to_mock_server(response: Option<&'static str>) -> Arc<ChildProcess> {
        let mut command = Command::new("sleep");
        command.arg("600");
        let process = ChildProcess::spawn(command, Stdio::null()).unwrap();
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            let (mut connection, _) = listener.accept().await.unwrap();
            let _ = connection.read(&mut [0; 1024]).await;
            match response {
                Some(response) => connection.write_all(response.as_bytes()).await.unwrap(),
                None => std::future::pending().await,
            }
        });
        let server =
            OpenAiServer::new(&url, ServerTimeouts::default(), &ConnectOptions::default()).unwrap();
        let process = Arc::new(process);
        let watched = Arc::clone(&process);
        tokio::spawn(async move { wait_until_idle(&server, &watched, 0).await });
        process
    }

    #[test]
    fn only_the_cpu_kernels_get_small_batches() {
        let dir = tempfile::tempdir().unwrap();
        for (index, (devices, batch_tokens)) in [
            ("", CPU_BATCH_TOKENS),
            ("  BLAS: MKL (0 MiB, 0 MiB free)", BATCH_TOKENS),
            ("  CUDA0: NVIDIA GeForce RTX 4090 (24080 MiB, 23000 MiB free)", BATCH_TOKENS),
        ]
        .into_iter()
        .enumerate()
        {
            let program = dir.path().join(index.to_string());
            fs::write(&program, format!("#!/bin/sh\necho 'Available devices:\n{devices}'\n"))
                .unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
            let settings = LlamaServerSettings { program, ..LlamaServerSettings::default() };
            assert_eq!(
                settings.with_probed_devices().unwrap().batch_tokens(),
                batch_tokens,
                "{devices}"
            );
        }
    }

    #[test]
    fn slots_are_saved_only_where_a_restore_is_safe() {
        for (build, is_plain, args, is_safe) in [
            ("b9222-3c585b3", true, "", true),
            ("b9222-3c585b3", false, "", false),
            ("b1-1234567", false, "", false),
            ("b11549-3c585b3", false, "", true),
            ("12001 (3c585b3)", false, "", true),
            ("b11549-3c585b3", false, "--swa-full", false),
        ] {
            let settings = LlamaServerSettings {
                has_plain_attention: is_plain,
                args: vec![args.to_owned()],
                state_dir: Some(PathBuf::new()),
                ..LlamaServerSettings::default()
            };
            assert_eq!(settings.state_format(build).is_some(), is_safe, "{build} {args}");
        }
    }

    #[tokio::test]
    async fn a_server_that_ignores_cancellation_is_killed() {
        let stuck = cancel_request_to_mock_server(None).await;
        let responsive =
            cancel_request_to_mock_server(Some("HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\n[]"))
                .await;
        // Paused time auto-advances as soon as the runtime is idle, so let the I/O finish first.
        sleep(Duration::from_millis(500)).await;
        tokio::time::pause();
        sleep(Duration::from_secs(61)).await;
        tokio::time::resume();
        assert!(stuck.wait_for_exit().await.contains("signal: 9"));
        assert_eq!(responsive.exit_reason(), None);
    }
}
