//! Child process of the built-in engine. The binary re-executes itself to inspect model files or serve a model, so a
//! malicious or corrupt file can crash only that process.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::ops::ControlFlow;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::thread;

use bizra_domain::embedding::{Embed, EmbedderId};
use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::check::ClaimedAnswer;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::tokenizer::TokenizerRequest;
use bizra_domain::inference::{BackendError, InferenceRequest};
use bizra_extract::{Format, extract_text};
use bizra_os::program::find_sibling_binary;
use jiff::Timestamp;
use rustix::process::{Resource, Rlimit, setrlimit};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq;

use crate::check::collect_model_check_evidence;
use crate::convert::convert_to_gguf;
use crate::demo::DEMO;
use crate::embedding::{BertEncoderModel, InProcessBertEmbedder};
use crate::files::ModelBytes;
use crate::generate::{GenerateLimits, bad_request_error, generate_in_slot};
use crate::inspect::{ModelHeaderInfo, inspect_model_at_path, read_control_tokens};
use crate::model::{EdgeModel, ModelSource};
use crate::slot::SlotCache;
use crate::{build_id, threads};

/// First command-line argument that starts this binary as an inference engine child process.
const ENGINE_ARGUMENT: &str = "built-in-engine";

/// Engine subcommand that reads the headers of model files.
const INSPECT: &str = "inspect";
const INSPECT_FOR_SERVER: &str = "inspect-for-llama-server";
const CONTROL_TOKENS: &str = "control-tokens";
const EMBEDDER_ID: &str = "embedder-id";
const SERVE: &str = "serve";
const SERVE_ENCODER: &str = "serve-encoder";
const CONVERT: &str = "convert";
const EXTRACT_TEXT: &str = "extract-text";

/// Memory limit of the child process that reads model file headers, in bytes. About ten times what the largest
/// vocabularies need.
const INSPECT_MEMORY_BYTES: u64 = 2 << 30;

/// Memory limit for converting a model to GGUF, in bytes: enough for the vocabulary and a few rows of a tensor.
const CONVERT_MEMORY_BYTES: u64 = 4 << 30;

/// Memory limit for extracting the text of one file, in bytes.
const EXTRACT_MEMORY_BYTES: u64 = 1 << 30;
/// CPU time limit for extracting the text of one file, in seconds.
const EXTRACT_CPU_SECONDS: u64 = 30;

/// CPU time limit of the child process that reads model file headers, in seconds.
const INSPECT_CPU_SECONDS: u64 = 60;

/// Maximum size of a request from the node to an engine process, in bytes. Larger than the node's limit for client
/// requests.
const REQUEST_BYTES_MAX: u64 = 64 << 20;

/// Environment variable with the secret that a client must send first on every connection to an engine, since other
/// local users can reach its port too.
pub const KEY_ENV_VAR: &str = "BIZRA_ENGINE_KEY";

/// Message that an engine sends once its model is loaded.
#[derive(Debug, Deserialize, Serialize)]
pub struct EngineReadyMessage {
    /// Loopback port on which the engine listens.
    pub port: u16,
    /// Build id of the engine, as recorded in signed answers (envelopes).
    pub build: String,
}

/// Action that an engine process takes for an [`EngineRequest`].
#[derive(Debug, Deserialize, Serialize)]
pub enum EngineTask<A> {
    /// Return the token ids of the prompt.
    Tokenize,
    /// Generate the answer.
    Generate {
        /// The slot whose prompt cache is used. A slot runs one request at a time.
        slot: usize,
        /// Whether what the slot holds may be reused; it is discarded otherwise.
        may_reuse_cache: bool,
    },
    /// Score whether the model generated this answer.
    Check(A),
}

/// Operation of an engine on the KV cache of a slot.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub enum SlotAction {
    /// Write it to the file of this name in the engine's state directory.
    Save(String),
    /// Replace it with the contents of the file of this name.
    Restore(String),
    /// Empty it.
    Erase,
}

/// Request to an engine process to act on a slot. The response is the number of tokens then in the slot.
#[derive(Debug, Deserialize, Serialize)]
pub struct SlotRequest {
    /// Index of the slot.
    pub slot: usize,
    /// The action to take.
    pub action: SlotAction,
    /// Directory of the saved states.
    pub state_dir: PathBuf,
}

/// Request to an engine process about a prompt.
#[derive(Debug, Deserialize, Serialize)]
pub struct EngineRequest<R, A> {
    /// The prompt and its sampling parameters.
    pub request: R,
    /// Context and prefill limits.
    pub limits: GenerateLimits,
    /// The action to take.
    pub task: EngineTask<A>,
    /// Request time in Unix milliseconds, for chat templates that print the date.
    pub now_ms: i64,
}

/// Command prefix for starting engines: the executable and its leading arguments.
static ENGINE_COMMAND: OnceLock<Vec<OsString>> = OnceLock::new();

/// Runs this process as an inference engine child process if `args` request it, and returns the exit code. Otherwise
/// records the current executable as the one to spawn for engines, and returns `None`. Binaries that host a node must
/// call this first.
pub fn run_as_engine_if_requested(args: impl IntoIterator<Item = OsString>) -> Option<u8> {
    let mut args = args.into_iter().skip(1);
    if args.next().as_deref() != Some(OsStr::new(ENGINE_ARGUMENT)) {
        // Use the `/proc` link, since an update may replace the file on disk.
        let executable = PathBuf::from(format!("/proc/{}/exe", std::process::id()));
        let executable =
            if executable.exists() { Some(executable) } else { std::env::current_exe().ok() };
        set_engine_command(executable.into_iter().map(OsString::from).collect());
        return None;
    }
    Some(match run_subcommand(args) {
        Ok(()) => 0,
        Err(error) => {
            let _ = writeln!(io::stderr(), "error: {error}");
            1
        }
    })
}

/// Sets the executable and leading arguments with which inference engine child processes are started. That command must
/// pass the remaining arguments to [`run_as_engine_if_requested`]. Only the first call has an effect.
pub fn set_engine_command(program: Vec<OsString>) {
    if !program.is_empty() {
        let _ = ENGINE_COMMAND.set(program);
    }
}

/// Builds the command that starts an engine with the subcommand `subcommand`.
fn engine_command(subcommand: &str) -> Result<Command, String> {
    // Binaries that embed a node, such as tests, may not have called `set_engine_command`.
    let argv = ENGINE_COMMAND
        .get()
        .cloned()
        .or_else(|| Some(vec![find_sibling_binary("bizra-api")?.into()]));
    let argv = argv.ok_or("the built-in engine needs the bizra-api executable in PATH")?;
    let mut command = Command::new(&argv[0]);
    command.arg0("bizra-api").args(&argv[1..]).arg(ENGINE_ARGUMENT).arg(subcommand);
    command.envs(threads::engine_thread_count_env_vars());
    // mimalloc would reserve 1 GiB up front, which counts against the memory limit.
    command.env("MIMALLOC_ARENA_RESERVE", "32MiB");
    Ok(command)
}

/// Builds the command that serves the model at `path`, or the demo model if `None`, within `memory_bytes` of memory.
/// `threads` defaults to this process's thread count.
pub fn build_serve_command(
    path: Option<&Path>,
    is_encoder: bool,
    memory_bytes: u64,
    threads: Option<usize>,
) -> Result<Command, String> {
    let mut command = engine_command(if is_encoder { SERVE_ENCODER } else { SERVE })?;
    command.arg(memory_bytes.to_string()).args(path);
    command.envs(
        threads
            .iter()
            .flat_map(|count| threads::THREAD_ENV_VARS.map(|name| (name, count.to_string()))),
    );
    if is_encoder {
        // Encoder threads take whole batches, and would contend for candle's single pool for additions.
        command.env(threads::THREAD_ENV_VARS[1], "1");
    }
    Ok(command)
}

/// Builds the command that converts the safetensors model in `model_dir` to the GGUF file `output`, with `name` as
/// `general.name`. `quantization` is one of [`QUANTIZATIONS`](crate::convert::QUANTIZATIONS). On failure, the last line
/// of its stderr is the error.
///
/// # Errors
/// If no engine executable is found.
pub fn build_convert_command(
    model_dir: &Path,
    output: &Path,
    quantization: &str,
    name: &str,
) -> Result<Command, String> {
    let mut command = engine_command(CONVERT)?;
    command.arg(model_dir).arg(output).args([quantization, name]);
    Ok(command)
}

/// Builds the command that reads a file in `format` from stdin, and writes the result of [`extract_text`] to stdout as JSON.
///
/// # Errors
/// If no engine executable is found.
pub fn extract_text_command(format: Format) -> Result<Command, String> {
    let mut command = engine_command(EXTRACT_TEXT)?;
    command.arg(serde_json::json!(format).to_string());
    Ok(command)
}

/// Reads the headers of the model files `paths` in a child process. If llama.cpp is available (`has_llama_server`), it
/// also accepts architecture variants that the built-in engine cannot run.
///
/// # Errors
/// Per file, the reason why no engine can run it.
#[must_use]
pub fn inspect_models_in_subprocess(
    paths: &[PathBuf],
    has_llama_server: bool,
) -> Vec<Result<ModelHeaderInfo, String>> {
    let subcommand = if has_llama_server { INSPECT_FOR_SERVER } else { INSPECT };
    inspect_files_in_subprocess(paths, || engine_command(subcommand))
}

/// Runs `command` on `paths` and collects one JSON result per file, restarting the process after a file that crashes
/// it.
fn inspect_files_in_subprocess<T: DeserializeOwned>(
    paths: &[PathBuf],
    command: impl Fn() -> Result<Command, String>,
) -> Vec<Result<T, String>> {
    let mut results = Vec::with_capacity(paths.len());
    while let Some(remaining) = paths.get(results.len()..).filter(|remaining| !remaining.is_empty())
    {
        let output = command().and_then(|mut command| {
            let output = command.args(remaining).stdin(Stdio::null()).output();
            output.map_err(|error| format!("failed to start the built-in engine: {error}"))
        });
        let output = match output {
            Ok(output) => output,
            Err(reason) => {
                results.push(Err(reason));
                continue;
            }
        };
        let lines = output.stdout.split(|byte| *byte == b'\n');
        results.extend(
            lines.map_while(|line| serde_json::from_slice(line).ok()).take(remaining.len()),
        );
        if results.len() < paths.len() {
            let stderr = String::from_utf8_lossy(&output.stderr);
            let last_line = stderr.lines().next_back().unwrap_or_default();
            results.push(Err(format!(
                "the engine crashed while reading the model file's header: {last_line} ({})",
                output.status
            )));
        }
    }
    results
}

/// Returns the texts of the control tokens of the model at `path`, read in a child process.
pub fn read_control_tokens_in_subprocess(path: &Path) -> Result<Vec<String>, String> {
    let result = inspect_files_in_subprocess(&[path.to_owned()], || engine_command(CONTROL_TOKENS))
        .into_iter()
        .next();
    result.unwrap_or_else(|| Ok(Vec::new()))
}

/// Loads and tests the embedding model in `model_dir` in a child process, and returns its id.
///
/// # Errors
/// The reason why the model cannot be used.
pub fn probe_embedder_id_in_subprocess(model_dir: &Path) -> Result<EmbedderId, String> {
    inspect_files_in_subprocess(&[model_dir.to_owned()], || engine_command(EMBEDDER_ID))
        .pop()
        .unwrap_or_else(|| Err(String::new()))
}

/// Runs a subcommand in the child process, under its resource limits.
fn run_subcommand(mut args: impl Iterator<Item = OsString>) -> io::Result<()> {
    let subcommand = args.next().unwrap_or_default();
    // Disable core dumps, which would be gigabytes.
    set_resource_limit(Resource::Core, 0)?;
    if subcommand == SERVE || subcommand == SERVE_ENCODER {
        let memory_bytes = args.next().and_then(|text| text.to_str()?.parse().ok());
        limit_memory(memory_bytes.unwrap_or(u64::MAX))?;
        return serve(args.next().map(PathBuf::from), subcommand == SERVE_ENCODER);
    }
    if subcommand == CONVERT {
        limit_memory(CONVERT_MEMORY_BYTES)?;
        let [model_dir, output, quantization, name] =
            std::array::from_fn(|_| args.next().unwrap_or_default());
        let (quantization, name) = (quantization.to_string_lossy(), name.to_string_lossy());
        return convert_to_gguf(model_dir.as_ref(), output.as_ref(), &quantization, &name)
            .map_err(io::Error::other);
    }
    if subcommand == EXTRACT_TEXT {
        limit_memory(EXTRACT_MEMORY_BYTES)?;
        set_resource_limit(Resource::Cpu, EXTRACT_CPU_SECONDS)?;
        let format = serde_json::from_slice(args.next().unwrap_or_default().as_encoded_bytes())?;
        let mut file = Vec::new();
        io::stdin().read_to_end(&mut file)?;
        return write_json_line(io::stdout(), &extract_text(format, &file));
    }
    if subcommand == EMBEDDER_ID {
        let embedder = InProcessBertEmbedder::load(args.next().unwrap_or_default().as_ref());
        let id = embedder.map(|it| it.id().clone()).map_err(|error| error.to_string());
        return write_json_line(io::stdout(), &id);
    }
    limit_memory(INSPECT_MEMORY_BYTES)?;
    set_resource_limit(Resource::Cpu, INSPECT_CPU_SECONDS)?;
    for path in args.map(PathBuf::from) {
        if subcommand == CONTROL_TOKENS {
            write_json_line(
                io::stdout(),
                &read_control_tokens(&path).map_err(|error| error.to_string()),
            )?;
        } else {
            let info = inspect_model_at_path(&path, subcommand == INSPECT_FOR_SERVER);
            write_json_line(io::stdout(), &info.map_err(|error| error.to_string()))?;
        }
    }
    Ok(())
}

/// Limits this process's data memory to `bytes`, on Linux only: other systems do not count `mmap` against
/// `RLIMIT_DATA`, and macOS rejects a limit below the size of the address space in use.
fn limit_memory(bytes: u64) -> io::Result<()> {
    if cfg!(target_os = "linux") { set_resource_limit(Resource::Data, bytes) } else { Ok(()) }
}

fn set_resource_limit(resource: Resource, limit: u64) -> io::Result<()> {
    let max = Some(limit).filter(|max| *max != u64::MAX);
    Ok(setrlimit(resource, Rlimit { current: max, maximum: max })?)
}

fn write_json_line(mut writer: impl Write, value: &impl Serialize) -> io::Result<()> {
    let mut line = serde_json::to_vec(value)?;
    line.push(b'\n');
    writer.write_all(&line)
}

/// Model that this engine process serves: a language model or an encoder. Cheap to clone.
#[derive(Clone)]
enum ServedModel {
    Decoder(EdgeModel),
    Encoder(Arc<BertEncoderModel>),
}

impl ServedModel {
    fn load(path: Option<PathBuf>, is_encoder: bool) -> Result<Self, String> {
        let Some(path) = path.as_ref().filter(|_| is_encoder) else {
            let model = EdgeModel::load(&path.map_or(DEMO, ModelSource::Path));
            return model.map(Self::Decoder).map_err(|error| error.to_string());
        };
        let encoder = match path.is_dir() {
            true => BertEncoderModel::from_dir(path),
            false => ModelBytes::open(path)
                .map_err(|error| error.to_string())
                .and_then(|it| BertEncoderModel::from_gguf(&it)),
        };
        encoder
            .map(|it| Self::Encoder(it.into()))
            .map_err(|error| format!("model {}: {error}", path.display()))
    }
}

/// Prompt caches of this engine process, by slot. The node limits the number of slots.
#[derive(Default)]
struct Slots(Mutex<BTreeMap<usize, Arc<Mutex<SlotCache>>>>);

impl Slots {
    fn get(&self, slot: usize) -> Arc<Mutex<SlotCache>> {
        Arc::clone(lock(&self.0).entry(slot).or_default())
    }

    fn act(&self, SlotRequest { slot, action, state_dir }: SlotRequest) -> io::Result<usize> {
        let slot = self.get(slot);
        let mut cache = lock(&slot);
        match action {
            SlotAction::Save(name) => cache.save(&state_dir.join(name))?,
            SlotAction::Restore(name) => *cache = SlotCache::restore(&state_dir.join(name))?,
            SlotAction::Erase => *cache = SlotCache::default(),
        }
        Ok(cache.token_count())
    }
}

/// A cache gains a batch only once that is complete, so a panic leaves it valid.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Loads a model, reports the listening port, and serves requests until the node closes stdin, which is a Unix socket.
fn serve(path: Option<PathBuf>, is_encoder: bool) -> io::Result<()> {
    let node_socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    let key = std::env::var(KEY_ENV_VAR).map_err(io::Error::other)?;
    let model = match ServedModel::load(path, is_encoder) {
        Ok(model) => model,
        Err(error) => return write_json_line(&node_socket, &Err::<EngineReadyMessage, _>(error)),
    };
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let ready = EngineReadyMessage {
        port: listener.local_addr()?.port(),
        build: build_id::engine_id().to_owned(),
    };
    write_json_line(&node_socket, &Ok::<_, String>(ready))?;
    thread::Builder::new().spawn(move || {
        let slots = Arc::new(Slots::default());
        for connection in listener.incoming().flatten() {
            let (model, slots, key) = (model.clone(), Arc::clone(&slots), key.clone());
            // An I/O error means that the node has disconnected, so there is no one to report it to.
            let handle_connection = move || _ = serve_connection(&model, &slots, &key, &connection);
            let _ = thread::Builder::new().spawn(handle_connection);
        }
    })?;
    // The node never writes to the socket, so this blocks until EOF.
    (&node_socket).read(&mut [0]).map(|_| ())
}

/// Authenticates a connection and serves its one request, which is cancelled if the node closes the connection.
fn serve_connection(
    model: &ServedModel,
    slots: &Slots,
    auth_secret: &str,
    connection: &TcpStream,
) -> io::Result<()> {
    connection.set_nodelay(true)?;
    let mut reader = BufReader::new(connection.try_clone()?);
    let mut client_secret = vec![0; auth_secret.len()];
    reader.read_exact(&mut client_secret)?;
    if !bool::from(client_secret.ct_eq(auth_secret.as_bytes())) {
        return Ok(());
    }
    let mut request_line = Vec::new();
    (&mut reader).take(REQUEST_BYTES_MAX).read_until(b'\n', &mut request_line)?;
    // Acknowledge before the prefill, which may be slow. An empty line is only a liveness probe.
    (&*connection).write_all(b"\n")?;
    if request_line == b"\n" {
        return Ok(());
    }
    if let Ok(request) = serde_json::from_slice::<TokenizerRequest>(&request_line) {
        let response = catch_panic(|| match model {
            ServedModel::Decoder(model) => model.run_tokenizer(&request).map_err(bad_request_error),
            ServedModel::Encoder(_) => {
                Err(bad_request_error("only models that generate text can tokenize"))
            }
        });
        return finish_response(connection, &response);
    }
    if let Ok(request) = serde_json::from_slice::<SlotRequest>(&request_line) {
        let tokens = slots.act(request).map_err(|error| ServerError::Failed(error.to_string()));
        return finish_response(connection, &tokens);
    }
    let engine_request: EngineRequest<InferenceRequest, ClaimedAnswer> =
        serde_json::from_slice(&request_line)?;
    let EngineRequest { request, limits, task, now_ms } = engine_request;
    let now = Timestamp::from_millisecond(now_ms).map_err(io::Error::other)?;
    let is_disconnected = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            let _ = reader.read(&mut [0]);
            is_disconnected.store(true, Ordering::Relaxed);
        });
        let should_stop = || is_disconnected.load(Ordering::Relaxed);
        let model = &match model {
            ServedModel::Decoder(model) => model.clone().with_chat_template_time(now),
            ServedModel::Encoder(encoder) => {
                let end = match &*request.task {
                    Task::EmbedOrRerank(input) => {
                        catch_panic(|| encoder.embed_or_rerank(input, &should_stop))
                    }
                    _ => Err(ServerError::Failed(
                        "this model is an encoder and cannot generate text".to_owned(),
                    )),
                };
                return finish_response(connection, &end.map(GenerationEvent::from));
            }
        };
        let (slot, may_reuse_cache) = match task {
            EngineTask::Generate { slot, may_reuse_cache } => (slots.get(slot), may_reuse_cache),
            EngineTask::Tokenize => {
                let structured = request.required_tool_call_to_structured_output();
                let prompt = structured.as_ref().unwrap_or(&request);
                let tokens =
                    catch_panic(|| model.tokenize_prompt(prompt).map_err(bad_request_error));
                return finish_response(connection, &tokens);
            }
            EngineTask::Check(answer) => {
                let check =
                    || collect_model_check_evidence(model, &request, &answer, limits, &should_stop);
                return finish_response(connection, &catch_panic(check));
            }
        };
        let mut cache = lock(&slot);
        if !may_reuse_cache {
            *cache = SlotCache::default();
        }
        let mut send_text = |text: &str| {
            let event: Result<_, ServerError> = Ok(GenerationEvent::Text(text.to_owned()));
            match write_json_line(connection, &event) {
                Ok(()) => ControlFlow::Continue(()),
                Err(_) => ControlFlow::Break(()),
            }
        };
        let mut has_prefix = request.prefix.is_some();
        let mut send_progress = |tokens, processed| {
            let prefix = std::mem::take(&mut has_prefix).then(|| {
                GenerationEvent::Prefix(model.count_resumed_answer_tokens(&request, tokens))
            });
            for event in prefix.into_iter().chain([GenerationEvent::Prompt { tokens, processed }]) {
                let _ = write_json_line(connection, &Ok::<_, ServerError>(event));
            }
        };
        let work = || {
            let (on_prefill, on_text) = (&mut send_progress, &mut send_text);
            generate_in_slot(model, &request, limits, &mut cache, on_prefill, on_text, &should_stop)
        };
        let end_event = catch_panic(work).map(|generated| {
            GenerationEvent::from(GenerationEndEvent {
                prompt_tokens: Some(generated.prompt_tokens),
                cached_tokens: generated.cached_tokens,
                completion_tokens: Some(generated.completion_tokens),
                tool_calls: generated.tool_calls,
                logprobs: generated.logprobs,
                stop_sequence: generated.stop_sequence,
                token_texts: generated.token_texts,
                ..GenerationEndEvent::new(generated.finish_reason)
            })
        });
        finish_response(connection, &end_event)
    })
}

/// Writes the final JSON line of a response and closes the connection, which ends the thread that watches for
/// cancellation.
fn finish_response(connection: &TcpStream, final_message: &impl Serialize) -> io::Result<()> {
    let written = write_json_line(connection, final_message);
    let _ = connection.shutdown(Shutdown::Both);
    written
}

/// Runs `work`, converting its errors and panics to `ServerError`.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, BackendError>) -> Result<T, ServerError> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(result) => result.map_err(|error| match error {
            BackendError::TooLong { tokens, context } => ServerError::TooLong { tokens, context },
            BackendError::Rejected { status, reason, .. } => {
                ServerError::Rejected { status, reason }
            }
            BackendError::Failed { reason, .. } => ServerError::Failed(reason),
            error => ServerError::Failed(error.to_string()),
        }),
        Err(_) => {
            Err(ServerError::Failed("the engine panicked while processing the request".to_owned()))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_crash_fails_only_the_file_that_caused_it() {
        let script =
            r#"for file; do [ $file = bad ] && kill -9 $$; echo "{\"Ok\":\"$file\"}"; done"#;
        let command = || {
            let mut command = Command::new("sh");
            command.args(["-c", script, "sh"]);
            Ok(command)
        };
        let results: Vec<Result<String, String>> =
            inspect_files_in_subprocess(&["a", "bad", "bad", "b"].map(PathBuf::from), command);
        assert_eq!((&results[0], &results[3]), (&Ok("a".to_owned()), &Ok("b".to_owned())));
        for bad in &results[1..3] {
            assert!(bad.as_ref().is_err_and(|reason| reason.contains("signal: 9")), "{bad:?}");
        }
        let absent =
            inspect_files_in_subprocess::<String>(&["a".into()], || Ok(Command::new("/absent")));
        assert!(absent[0].as_ref().is_err_and(|reason| reason.contains("failed to start")));
    }
}
