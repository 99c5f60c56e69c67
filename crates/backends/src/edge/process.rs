//! Engine child processes. Each loaded model has one, which is monitored, replaced when it exits, and killed to free
//! memory. A failed allocation or a crash in an engine fails a request and not the node.

use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::thread;
use std::time::Duration;

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::answer::{GenerationEvent, ServerError};
use bizra_domain::inference::continuation::AnswerPrefix;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
pub use bizra_engine::program::SlotAction;
use bizra_gateway::{EngineSpec, Interruption, Prompt};
use bizra_os::program::describe_exit;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::model_server::ServerStream;

/// Time within which an engine process must answer a liveness probe, however busy it is.
pub(super) const LIVENESS_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between liveness probes while an engine sends no output.
const LIVENESS_INTERVAL: Duration = Duration::from_millis(500);

/// Time that an engine gets to abort a cancelled request. Long enough to finish processing the current batch of prompt
/// tokens.
pub(super) const ABORT_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum characters of an engine's last error line that are included in its exit reason.
const REASON_CHARS_MAX: usize = 300;

/// Inference engine that serves one model in a child process.
pub trait EngineProcess: std::fmt::Debug + Send + Sync {
    /// Returns the handle of the child process.
    fn process(&self) -> &ChildProcess;

    /// Returns the engine's name and build version, as recorded in signed answers (envelopes).
    fn build_id(&self) -> &str;

    /// Whether the engine can resume an interrupted answer to `request` from its already generated part, `prefix`.
    fn can_resume_from_prefix(&self, request: &InferenceRequest, prefix: &AnswerPrefix) -> bool;

    /// Whether the engine is given the [extra parameter](InferenceRequest::extra) `name`.
    fn takes_extra_parameter(&self, name: &str) -> bool;

    /// Runs the model's tokenizer. Fails with [`ServerError::Rejected`] for an unknown token id.
    fn run_tokenizer<'e>(
        &'e self,
        request: &'e TokenizerRequest,
    ) -> BoxFuture<'e, Result<TokenizerResponse, ServerError>>;

    /// Returns the context window of one request, in tokens.
    fn context_tokens(&self) -> usize;

    /// Returns the engine's slots and KV cache. Its `state_format` has yet to be combined with the model's digest, and its
    /// `bytes_per_token` is 0.
    fn spec(&self) -> EngineSpec;

    /// Renders and tokenizes a request; `now` is passed to the chat template as the current date. Fails with
    /// [`ServerError::Rejected`] if the chat template rejects the conversation, with [`ServerError::TooLong`] if the
    /// prompt fills the context window, and with other errors if the process has exited or hangs.
    fn prepare(
        self: Arc<Self>,
        request: &InferenceRequest,
        now: Timestamp,
    ) -> BoxFuture<'_, Result<PreparedRequest, ServerError>>;

    /// Saves, restores or erases an idle slot, and returns the number of tokens that were saved.
    fn act_on_slot(
        &self,
        slot: usize,
        action: SlotAction,
    ) -> BoxFuture<'_, Result<usize, ServerError>>;

    /// Waits until `slot` can be used again after its stream was dropped. Kills an engine that does not get there.
    fn wait_until_idle(&self, slot: usize) -> BoxFuture<'_, ()>;
}

/// Function that starts a request in the slot with the given index. The flag says whether it may reuse what the slot holds.
pub type StartInSlot = Box<
    dyn FnOnce(usize, bool) -> BoxFuture<'static, Result<ServerStream, ServerError>> + Send + Sync,
>;

/// A request that an engine can start as soon as it has a slot.
pub struct PreparedRequest {
    /// The request as the scheduler sees it. Its length is 0 if the request needs no KV cache.
    pub prompt: Prompt,
    /// Whether the answer can be resumed in the middle of its reasoning.
    pub can_resume_reasoning: bool,
    /// Starts the request.
    pub start: StartInSlot,
}

impl std::fmt::Debug for PreparedRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The token ids are the client's text.
        f.debug_struct("PreparedRequest")
            .field("length", &self.prompt.length)
            .finish_non_exhaustive()
    }
}

impl PreparedRequest {
    /// Creates a request that needs a slot but no KV cache, such as one for embeddings.
    pub(super) fn without_cache(start: StartInSlot) -> Self {
        let prompt = Prompt::new(Vec::new(), 0, Interruption::Never);
        Self { prompt, can_resume_reasoning: false, start }
    }
}

/// Returns what stopping `request` does to its answer, in an engine that `can_prefill` plain text.
pub(super) fn interruption_of(request: &InferenceRequest, can_prefill: bool) -> Interruption {
    // Nothing of a forced tool call is streamed before its end.
    let is_forced_call = request.tools.as_ref().is_some_and(|it| it.must_call);
    match request.expects_plain_text_output() {
        true if can_prefill && !is_forced_call => Interruption::Resume,
        false if request.is_streamed && !is_forced_call => Interruption::Never,
        _ => Interruption::Restart,
    }
}

/// Generates an answer in the first slot of an engine that serves nobody else, and collects its whole text. `now` is passed
/// to the chat template as the current date.
///
/// # Errors
/// As [`EngineProcess::prepare`], and if the stream is interrupted.
pub async fn generate_text(
    engine: Arc<dyn EngineProcess>,
    request: &InferenceRequest,
    now: Timestamp,
) -> Result<String, ServerError> {
    let mut stream = (Arc::clone(&engine).prepare(request, now).await?.start)(0, true).await?;
    let mut text = String::new();
    loop {
        match stream.next().await? {
            GenerationEvent::Text(chunk) => text.push_str(&chunk),
            GenerationEvent::End(_) => return Ok(text),
            _ => {}
        }
    }
}

/// Repeats the liveness check `probe`, and resolves once a check takes longer than [`LIVENESS_TIMEOUT`]. This tells a
/// hung engine from one that is silent because it is processing a long prompt.
pub(super) async fn wait_until_unresponsive<F: Future>(probe: impl Fn() -> F) {
    loop {
        sleep(LIVENESS_INTERVAL).await;
        if timeout(LIVENESS_TIMEOUT, Box::pin(probe())).await.is_err() {
            return;
        }
    }
}

/// Handle to an engine's child process, which is killed on drop.
#[derive(Debug)]
pub struct ChildProcess {
    kill_handle: KillHandle,
    /// Exit reason; `None` while the process runs.
    exit_reason: watch::Receiver<Option<String>>,
}

/// Cloneable handle that kills a child process and records the reason.
#[derive(Clone, Debug)]
pub(super) struct KillHandle(Arc<Mutex<Child>>, Arc<OnceLock<String>>);

impl ChildProcess {
    /// Spawns `command`, discarding its stdout and capturing its stderr.
    pub(super) fn spawn(mut command: Command, stdin: Stdio) -> io::Result<Self> {
        // Use a separate process group: Ctrl-C must reach only the node, which kills its engines after shutdown.
        command.process_group(0);
        command.stdin(stdin).stdout(Stdio::null()).stderr(Stdio::piped());
        let (spawn_tx, spawn_rx) = mpsc::sync_channel(1);
        let (exit_tx, exit_rx) = watch::channel(None);
        // The parent-death signal fires when the spawning thread exits, so this thread lives as long as the child.
        thread::Builder::new().name("engine".to_owned()).spawn(move || {
            let spawned = command.spawn();
            // This closes the parent's copy of the child's stdin.
            drop(command);
            match spawned {
                Ok(mut child) => {
                    let stderr = child.stderr.take();
                    let kill_handle = KillHandle(Arc::new(Mutex::new(child)), Arc::default());
                    let _ = spawn_tx.send(Ok(kill_handle.clone()));
                    exit_tx.send_replace(Some(drain_stderr_and_reap_child(&kill_handle, stderr)));
                }
                Err(error) => _ = spawn_tx.send(Err(error)),
            }
        })?;
        let kill_handle = spawn_rx.recv().map_err(io::Error::other)??;
        Ok(Self { kill_handle, exit_reason: exit_rx })
    }

    /// Whether the engine binary was actually executed. False after exit code 126 or 127, with which `setpriv`, shells
    /// and the dynamic loader report that they could not run it.
    pub(super) fn exec_succeeded(&self) -> bool {
        let status = lock(&self.kill_handle.0).try_wait().ok().flatten();
        !matches!(status.and_then(|status| status.code()), Some(126 | 127))
    }

    /// Kills the process and records `reason`, so that the exit is not mistaken for an OOM kill.
    pub fn kill(&self, reason: &str) {
        self.kill_handle.kill(reason);
    }

    pub(super) fn kill_handle(&self) -> KillHandle {
        self.kill_handle.clone()
    }

    /// Returns the exit reason, or `None` if the process is still running.
    #[must_use]
    pub fn exit_reason(&self) -> Option<String> {
        self.exit_reason.borrow().clone()
    }

    /// Waits up to `max_wait` for the process to exit, and returns the exit reason.
    pub async fn wait_for_exit_timeout(&self, max_wait: Duration) -> Option<String> {
        timeout(max_wait, self.wait_for_exit()).await.ok()
    }

    /// Waits for the process to exit, and returns the exit reason. The future does not keep the process alive.
    pub fn wait_for_exit(&self) -> impl Future<Output = String> + use<> {
        let mut exit_rx = self.exit_reason.clone();
        async move {
            let reason =
                exit_rx.wait_for(Option::is_some).await.ok().and_then(|value| value.clone());
            reason.unwrap_or_else(|| "exit status unknown".to_owned())
        }
    }

    /// Returns the process id.
    #[must_use]
    pub fn id(&self) -> u32 {
        lock(&self.kill_handle.0).id()
    }
}

impl Drop for ChildProcess {
    fn drop(&mut self) {
        self.kill("no longer needed");
    }
}

impl KillHandle {
    fn kill(&self, reason: &str) {
        self.1.get_or_init(|| reason.to_owned());
        // An error means that it has already exited.
        let _ = lock(&self.0).kill();
    }

    /// Kills the engine if it does not abort a cancelled request in time, since it would block the next request. `aborted`
    /// resolves once the request has been aborted.
    pub(super) fn spawn_abort_watchdog(self, aborted: impl Future<Output = ()> + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else { return self.kill("no longer needed") };
        runtime.spawn(async move {
            if timeout(ABORT_TIMEOUT, aborted).await.is_err() {
                tracing::warn!("engine is stuck on a cancelled request; killing it");
                self.kill("stuck on a cancelled request");
            }
        });
    }
}

/// Reads the child's stderr until it exits, reaps it, and returns the exit reason.
fn drain_stderr_and_reap_child(
    KillHandle(child, reason): &KillHandle,
    stderr: Option<ChildStderr>,
) -> String {
    let mut last_error_line = String::new();
    if let Some(stderr) = stderr {
        let mut lines = BufReader::new(stderr);
        let mut line = Vec::new();
        // Bounded, so that an unterminated line cannot exhaust memory.
        while let Ok(1..) = lines.by_ref().take(4096).read_until(b'\n', &mut line) {
            let text = String::from_utf8_lossy(&line);
            let lower = text.to_lowercase();
            if ["error", "failed"].iter().any(|word| lower.contains(word)) {
                last_error_line = text.trim().chars().filter(|c| !c.is_control()).collect();
            }
            line.clear();
        }
    }
    // Wait without holding the lock, which `kill` needs.
    let id = i32::try_from(lock(child).id()).ok().and_then(Pid::from_raw);
    if let Some(id) = id {
        let _ = waitid(WaitId::Pid(id), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
    }
    let status = lock(child).wait();
    let status = status.map_or_else(
        |error| error.to_string(),
        |status| describe_exit(status, reason.get().is_some()),
    );
    let summary: String =
        reason.get().unwrap_or(&last_error_line).chars().take(REASON_CHARS_MAX).collect();
    if summary.is_empty() { status } else { format!("{summary} ({status})") }
}

fn lock(child: &Mutex<Child>) -> MutexGuard<'_, Child> {
    child.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spawn_script(script: &str) -> io::Result<ChildProcess> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        ChildProcess::spawn(command, Stdio::null())
    }

    #[tokio::test]
    async fn exit_reason_includes_error_line_and_status() {
        let process = spawn_script("echo 'error: no such layer' >&2; exit 3").unwrap();
        let reason = process.wait_for_exit().await;
        assert!(reason.contains("no such layer") && reason.contains('3'), "{reason}");
        let killed = spawn_script("kill -9 $$").unwrap().wait_for_exit().await;
        assert!(killed.contains("signal: 9") && killed.contains("memory runs out"), "{killed}");
    }

    #[tokio::test]
    async fn a_process_that_is_dropped_is_killed() {
        let process = spawn_script("exec sleep 600").unwrap();
        let mut exit_rx = process.exit_reason.clone();
        drop(process);
        let exit_reason = timeout(Duration::from_secs(10), exit_rx.wait_for(Option::is_some)).await;
        let reason = exit_reason.unwrap().unwrap().clone().unwrap();
        assert!(reason.contains("signal: 9") && !reason.contains("memory"), "{reason}");
    }
}
