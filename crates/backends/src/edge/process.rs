//! Engines are processes: one for each loaded model, watched, replaced when it ends, and ended to give
//! memory back. A failed allocation or a crash in one ends an answer and not the node.

use std::io::{self, BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Child, ChildStderr, Command, Stdio};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, mpsc};
use std::thread;
use std::time::Duration;

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::answer::{AnswerPart, ServerError};
use bizra_domain::inference::continuation::Prefix;
use futures_util::future::BoxFuture;
use jiff::Timestamp;
use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::model_server::ServerAnswer;

/// The longest that an engine may take to say that it lives, however much it computes.
pub(super) const LIFE_WAIT: Duration = Duration::from_secs(10);

/// An engine that is silent for so long is asked whether it lives.
const LIFE_PAUSE: Duration = Duration::from_millis(500);

/// The longest that an engine may take to leave work that nobody waits for: a batch of the prompt.
const LEAVE_WAIT: Duration = Duration::from_secs(60);

/// Characters of an engine's last words that an error repeats.
const REASON_CHARS_MAX: usize = 300;

/// A model in a process of its own.
pub trait EngineProcess: std::fmt::Debug + Send + Sync {
    /// The process.
    fn process(&self) -> &Process;

    /// The program and its build, for proofs.
    fn build(&self) -> &str;

    /// Whether it can continue the answer to `request` from `prefix` without generating that again.
    fn can_prefill(&self, request: &InferenceRequest, prefix: &Prefix) -> bool;

    /// Begins to answer as of `now`, which some chat templates tell. Fails with [`ServerError::Rejected`] when the chat template refuses the
    /// conversation, with [`ServerError::TooLong`] when the prompt leaves no room, and otherwise when the
    /// process is gone or stuck.
    fn begin<'e>(
        &'e self,
        request: &'e InferenceRequest,
        now: Timestamp,
    ) -> BoxFuture<'e, Result<ServerAnswer, ServerError>>;
}

/// The text that an engine answers as of `now`, as a whole.
///
/// # Errors
/// As [`EngineProcess::begin`], and when the answer breaks off.
pub async fn answer_text(
    engine: &dyn EngineProcess,
    request: &InferenceRequest,
    now: Timestamp,
) -> Result<String, ServerError> {
    let mut answer = engine.begin(request, now).await?;
    let mut text = String::new();
    loop {
        match answer.next().await? {
            AnswerPart::Text(piece) => text.push_str(&piece),
            AnswerPart::End(_) => return Ok(text),
            _ => {}
        }
    }
}

/// Resolves when an engine does not answer `probe` in [`LIFE_WAIT`]. Silence alone may be a long prompt, also of
/// another request.
pub(super) async fn frozen<F: Future>(probe: impl Fn() -> F) {
    loop {
        sleep(LIFE_PAUSE).await;
        if timeout(LIFE_WAIT, Box::pin(probe())).await.is_err() {
            return;
        }
    }
}

/// A process that is killed when this is dropped.
#[derive(Debug)]
pub struct Process {
    killer: Killer,
    /// Why it ended, once it has.
    end: watch::Receiver<Option<String>>,
}

/// Ends a process that others hold, and remembers why.
#[derive(Clone, Debug)]
pub(super) struct Killer(Arc<Mutex<Child>>, Arc<OnceLock<String>>);

impl Process {
    /// Starts it, with nothing to write to but errors.
    pub(super) fn start(mut command: Command, stdin: Stdio) -> io::Result<Self> {
        // An interrupt from the terminal is for the node, which ends its engines when it has stopped.
        command.process_group(0);
        command.stdin(stdin).stdout(Stdio::null()).stderr(Stdio::piped());
        let (started, outcome) = mpsc::sync_channel(1);
        let (end, ended) = watch::channel(None);
        // The kernel may kill a process when the thread that started it ends, so this one lives as long.
        thread::Builder::new().name("engine".to_owned()).spawn(move || {
            let spawned = command.spawn();
            // With it goes this side's copy of the standard input.
            drop(command);
            match spawned {
                Ok(mut child) => {
                    let errors = child.stderr.take();
                    let killer = Killer(Arc::new(Mutex::new(child)), Arc::default());
                    let _ = started.send(Ok(killer.clone()));
                    end.send_replace(Some(attend(&killer, errors)));
                }
                Err(error) => _ = started.send(Err(error)),
            }
        })?;
        let killer = outcome.recv().map_err(io::Error::other)??;
        Ok(Self { killer, end: ended })
    }

    /// Whether the program itself has run: setpriv, a shell and the loader of libraries end with one of
    /// these where it cannot.
    pub(super) fn has_started(&self) -> bool {
        let status = lock(&self.killer.0).try_wait().ok().flatten();
        !matches!(status.and_then(|status| status.code()), Some(126 | 127))
    }

    /// Ends it. The `reason` tells this end from one for lack of memory, which has the same signal.
    pub fn kill(&self, reason: &str) {
        self.killer.kill(reason);
    }

    pub(super) fn killer(&self) -> Killer {
        self.killer.clone()
    }

    /// Why it has ended, if it has.
    #[must_use]
    pub fn end(&self) -> Option<String> {
        self.end.borrow().clone()
    }

    /// Why it has ended, or ends within this time.
    pub async fn ended_within(&self, wait: Duration) -> Option<String> {
        timeout(wait, self.ended()).await.ok()
    }

    /// Waits for its end, and answers why. Waiting does not keep it alive.
    pub fn ended(&self) -> impl Future<Output = String> + use<> {
        let mut end = self.end.clone();
        async move {
            let reason = end.wait_for(Option::is_some).await.ok().and_then(|end| end.clone());
            reason.unwrap_or_else(|| "nobody saw it end".to_owned())
        }
    }

    /// The system's number for it.
    #[must_use]
    pub fn id(&self) -> u32 {
        lock(&self.killer.0).id()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill("no longer needed");
    }
}

impl Killer {
    fn kill(&self, reason: &str) {
        self.1.get_or_init(|| reason.to_owned());
        // If it is gone already, that is what was wanted.
        let _ = lock(&self.0).kill();
    }

    /// Ends the process unless it has soon `left` the work that it was told to leave: whatever keeps it busy
    /// would keep the next one waiting.
    pub(super) fn kill_unless(self, left: impl Future<Output = ()> + Send + 'static) {
        let Ok(runtime) = Handle::try_current() else { return self.kill("no longer needed") };
        runtime.spawn(async move {
            if timeout(LEAVE_WAIT, left).await.is_err() {
                tracing::warn!("an engine is stuck with what nobody waits for, and is replaced");
                self.kill("stuck with what nobody waits for");
            }
        });
    }
}

/// Reads what a process says until it ends, and answers why it did.
fn attend(Killer(child, reason): &Killer, errors: Option<ChildStderr>) -> String {
    let mut last = String::new();
    if let Some(errors) = errors {
        let mut lines = BufReader::new(errors);
        let mut line = Vec::new();
        // Bounded, so that a line without end takes no memory.
        while let Ok(1..) = lines.by_ref().take(4096).read_until(b'\n', &mut line) {
            let text = String::from_utf8_lossy(&line);
            let lower = text.to_lowercase();
            if ["error", "failed"].iter().any(|word| lower.contains(word)) {
                last = text.trim().chars().filter(|c| !c.is_control()).collect();
            }
            line.clear();
        }
    }
    // Not under the lock, which whoever kills it needs.
    let id = i32::try_from(lock(child).id()).ok().and_then(Pid::from_raw);
    if let Some(id) = id {
        let _ = waitid(WaitId::Pid(id), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
    }
    let status = lock(child).wait();
    let status = status.map_or_else(|error| error.to_string(), |status| status.to_string());
    let last: String = reason.get().unwrap_or(&last).chars().take(REASON_CHARS_MAX).collect();
    if last.is_empty() { status } else { format!("{last} ({status})") }
}

fn lock(child: &Mutex<Child>) -> MutexGuard<'_, Child> {
    child.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn start(script: &str) -> io::Result<Process> {
        let mut command = Command::new("sh");
        command.args(["-c", script]);
        Process::start(command, Stdio::null())
    }

    #[tokio::test]
    async fn a_process_that_ends_says_why() {
        let process = start("echo 'error: no such layer' >&2; exit 3").unwrap();
        let reason = process.ended().await;
        assert!(reason.contains("no such layer") && reason.contains('3'), "{reason}");
        let killed = start("kill -9 $$").unwrap().ended().await;
        assert!(killed.contains("signal: 9"), "{killed}");
    }

    #[tokio::test]
    async fn a_process_that_is_dropped_is_killed() {
        let process = start("exec sleep 600").unwrap();
        let mut end = process.end.clone();
        drop(process);
        let end = timeout(Duration::from_secs(10), end.wait_for(Option::is_some)).await;
        assert!(end.unwrap().unwrap().as_ref().unwrap().contains("signal: 9"));
    }
}
