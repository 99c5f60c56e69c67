//! Runs llama.cpp's `llama-server` as a child process, one per model, and sends it requests over loopback HTTP.
//!
//! A corrupt file, an out-of-memory condition or a signal therefore kills one engine and not the node.
//!
//! The server renders the chat template and parses reasoning and tool calls from the output, since their format is
//! model-specific. It also parses control tokens in client-supplied text (as of autumn 2026, llama.cpp issue 28249), so
//! the node escapes them first.

mod check;
mod embed_rerank;
mod sequence;

use std::io::Read;
use std::net::{Ipv4Addr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use aho_corasick::{AhoCorasick, MatchKind};
use bizra_config::{EdgeConfig, EngineSelection, KvCacheType, SpeculativeDecoding};
use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::continuation::AnswerPrefix;
use bizra_domain::inference::conversation::{InferenceRequestKind, Role, join_message_texts};
use bizra_domain::inference::kv_cache::{KvAllocationRequest, KvScheduler};
use bizra_domain::inference::schema::rewrite_schema_for_llama_cpp;
use bizra_domain::inference::task::EmbedOrRerankInput;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_domain::inference::tools::{StructuredOutputFormat, rebase_schema_refs};
use bizra_domain::inference::{
    FinishReason, InferenceRequest, SamplingParams, estimate, seed_as_u32,
};
use bizra_engine::program::read_control_tokens_in_subprocess;
use bizra_os::program::{find_executable, with_parent_death_signal};
use bizra_proof::bytes::to_hex;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use jiff::fmt::strtime;
use jiff::tz::TimeZone;
pub use sequence::LlamaServerStream;
use serde_json::{Map, Value, json};
use tokio::time::{sleep, timeout};

use crate::edge::llama_server::sequence::{InFlightLlamaRequest, SharedKvScheduler};
use crate::edge::process::{self, ChildProcess, EngineProcess, LIVENESS_TIMEOUT};
use crate::model_server::ServerStream;
use crate::models::engine::installed_executable;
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

/// Prefill batch size (`--batch-size`), in tokens. Kept small because `llama-server` checks for cancellation only
/// between batches; it would split a larger batch into steps of this size anyway.
const BATCH_TOKENS: &str = "512";

/// Timeout between two prefill progress events or generated tokens. Allows for one batch on a slow machine.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(300);

/// Estimated number of prompt tokens per image, used until `llama-server` reports the real count.
const IMAGE_TOKENS: usize = 1024;

/// Prefix of the `build_info` of a server that was built without llama.cpp's git history.
const UNKNOWN_BUILD_PREFIX: &str = "b0-";

/// Launch settings for `llama-server`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LlamaServerSettings {
    /// Path of the executable, or a name to look up in `PATH`.
    pub program: PathBuf,
    /// Context window in tokens (`--ctx-size`), shared by all requests; 0 uses the model's training context.
    pub context_tokens: usize,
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

    /// Returns launch settings for verifying which model generated an answer. Keeps the executable and thread count,
    /// runs one request at a time, and drops performance tuning.
    pub(crate) fn for_provenance_check(self) -> Self {
        let Self { program, threads, .. } = self;
        Self { program, threads, parallel: 1, has_full_swa_cache: true, ..Self::default() }
    }
}

impl Default for LlamaServerSettings {
    fn default() -> Self {
        Self {
            program: PROGRAM.into(),
            context_tokens: 0,
            projector: None,
            parallel: PARALLEL_DEFAULT,
            threads: 0,
            speculation: SpeculativeDecoding::None,
            falls_back_to_built_in: false,
            gpu_bytes: 0,
            kv_cache_type: KvCacheType::default(),
            args: Vec::new(),
            request_kind: InferenceRequestKind::Chat,
            has_template: true,
            has_full_swa_cache: false,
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

/// Runs `program` with one argument and returns its stdout and stderr, or the last line as the error if it fails.
/// Blocks for up to [`QUERY_TIMEOUT`].
pub(crate) fn command_output(program: &Path, argument: &str) -> Result<String, String> {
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
    scheduler: SharedKvScheduler,
    build: String,
    has_template: bool,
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
            Err(LlamaServerError::Exited(_)) => Self::try_start(model, settings).await,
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
        command.arg("--ctx-size").arg(settings.context_tokens.to_string()).arg("--kv-unified");
        command.arg("--parallel").arg(settings.parallel.to_string());
        if let Some(projector) = &settings.projector {
            command.arg("--mmproj").arg(projector);
        }
        if settings.threads > 0 {
            command.arg("--threads").arg(settings.threads.to_string());
        }
        // Not as an argument, which every user of the machine could read.
        command.env("LLAMA_API_KEY", &key);
        // Disable the host-memory prompt cache, which would use gigabytes that the node does not account for.
        command.env("LLAMA_ARG_CACHE_RAM", "0");
        command.env("LLAMA_ARG_BATCH", BATCH_TOKENS);
        if settings.request_kind.is_embedding_or_rerank() {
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
        if settings.has_full_swa_cache {
            command.env("LLAMA_ARG_SWA_FULL", "1");
        }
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
        Ok(Self {
            client,
            process,
            scheduler: SharedKvScheduler::new(KvScheduler::new(context, slots)),
            build: format!("llama.cpp {build}"),
            has_template: settings.has_template,
            batch_lock: tokio::sync::Mutex::default(),
            escaper: escaper.map_err(LlamaServerError::Header)?,
        })
    }

    /// Starts generating once a `llama-server` request slot and enough KV cache are available. `now` is the request's
    /// arrival time: some chat templates print the date, and earlier requests have priority. The stream may end with
    /// [`ServerError::Preempted`].
    ///
    /// # Errors
    /// [`ServerError::Rejected`] if the chat template rejects the conversation, [`ServerError::TooLong`] if the prompt
    /// fills the context window, and other errors if the process has exited or hangs.
    pub async fn generate(
        &self,
        request: &InferenceRequest,
        now: Timestamp,
    ) -> Result<LlamaServerStream, ServerError> {
        tokio::select! {
        result = self.send_request(request, now) => result,
        () = wait_until_unresponsive(&self.client) => Err(ServerError::ResponseTimeout(LIVENESS_TIMEOUT)),
        }
    }

    async fn send_request(
        &self,
        request: &InferenceRequest,
        now: Timestamp,
    ) -> Result<LlamaServerStream, ServerError> {
        let mut in_flight = InFlightLlamaRequest::new(&self.scheduler, &self.client, &self.process);
        if request.kind == InferenceRequestKind::Decision {
            let questions = self.escaper.escape(&request.prompt);
            let response =
                self.client.query_decision_model("", questions.as_ref().unwrap_or(&request.prompt));
            return in_flight.send_and_buffer_stream(response, 1).await;
        }
        if let Some(task) = EmbedOrRerankInput::from_request(request) {
            let response = async {
                Ok(OpenAiStream::Complete(vec![GenerationEvent::End(
                    self.embed_or_rerank(task).await?,
                )]))
            };
            return in_flight.send_and_buffer_stream(response, 1).await;
        }
        let prefix_tokens = match &request.prefix {
            Some(prefix) => {
                self.count_tokens(&format!("{}{}", prefix.reasoning, prefix.text)).await?
            }
            None => 0,
        };
        if prefix_tokens > 0 && prefix_tokens >= request.max_tokens {
            // The server would generate one token even with a limit of zero.
            let end = GenerationEvent::End(GenerationEndEvent::new(FinishReason::Length));
            return in_flight
                .send_and_buffer_stream(async { Ok(OpenAiStream::Complete(vec![end])) }, 1)
                .await;
        }
        let (kind, mut body, mut postprocess) =
            self.prepare_request(request, prefix_tokens, now).await?;
        postprocess.has_extra_parameters = !request.extra.values().is_empty();
        let token_ids = self.tokenize(kind, &body, request.prefix.as_deref()).await?;
        let context = self.scheduler.borrow().capacity();
        // Otherwise the request would block others while waiting for an empty cache, only to be rejected.
        if token_ids.len() >= context {
            return Err(ServerError::TooLong { tokens: token_ids.len(), context });
        }
        let text_tokens = if token_ids.is_empty() {
            estimate::estimate_prompt_tokens(request)
        } else {
            token_ids.len()
        };
        let images: usize = request.messages().map(|it| it.images.len()).sum();
        let assignment = in_flight.wait_for_slot(KvAllocationRequest {
            arrival: now.as_nanosecond(),
            cache_salt: request.cache_salt.clone(),
            token_ids,
            prompt_tokens: text_tokens + images * IMAGE_TOKENS,
            max_tokens: request.max_tokens - prefix_tokens,
            is_preemptible: !request.is_streamed
                || request.expects_plain_text_output()
                || postprocess.is_tool_call,
        });
        let assignment = assignment.await?;
        body.insert("id_slot".to_owned(), assignment.slot.into());
        body.insert("cache_prompt".to_owned(), assignment.may_reuse_cache.into());
        // There is at most one event per token and per prefill batch.
        let stream = in_flight
            .send_and_buffer_stream(
                self.client.send_with_parameter_fallback("", kind, body, postprocess),
                2 * context,
            )
            .await?;
        Ok(stream.with_answer_prefix_token_count(prefix_tokens))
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
        if request.kind == InferenceRequestKind::Chat && !self.has_template {
            let text = join_message_texts(request.messages());
            request.prompt = self.escaper.escape(&text).unwrap_or(text);
            request.kind = InferenceRequestKind::Completion;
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
        if request.kind == InferenceRequestKind::Completion {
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
        let prefill = Some(request.prompt).filter(|_| request.prompt_role == Role::Assistant);
        let prefill = prefill.map(|text| self.escaper.escape(&text).unwrap_or(text));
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

    fn start_generation<'e>(
        &'e self,
        request: &'e InferenceRequest,
        now: Timestamp,
    ) -> BoxFuture<'e, Result<ServerStream, ServerError>> {
        Box::pin(async move {
            let stream = self.generate(request, now).await?;
            Ok(ServerStream::LlamaServer(Box::new(stream)))
        })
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
    async fn cancel_request_to_mock_server(response: Option<&'static str>) -> ChildProcess {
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
        let in_flight = InFlightLlamaRequest::new(
            &SharedKvScheduler::new(KvScheduler::new(512, 1)),
            &server,
            &process,
        );
        // Polled once, and dropped while it runs.
        assert!(
            timeout(Duration::ZERO, in_flight.send_and_buffer_stream(std::future::pending(), 1))
                .await
                .is_err()
        );
        process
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
