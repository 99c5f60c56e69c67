//! Client of `bizra-sandbox`, which runs each WebAssembly component in its own child process. See
//! [`bizra_agents::protocol`].

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bizra_agents::agent::AgentError;
use bizra_agents::protocol::{
    CompileResult, EXIT_USAGE, SandboxChannel, SandboxToHostMessage, VERSION, decode, encode,
    send_channel_socket,
};
use bizra_agents::turn::{AgentHost, AgentInvocationInput, AgentInvocationOutcome, CODE_BYTES_MAX};
use bizra_os::{clock, program};
use bytes::Bytes;
use rustix::io::Errno;
use tokio::io::{AsyncReadExt, Interest};
use tokio::net::UnixStream;
use tokio::process::{Child, Command};
use tokio::sync::{Mutex, Notify, SetOnce};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;
use tracing::warn;

const PROGRAM: &str = "bizra-sandbox";
const INSTALL_HINT: &str = "in the source directory, run: cargo build --release --workspace --bin bizra-sandbox (or: cargo install --locked --path crates/sandbox)";

const PING_INTERVAL: Duration = Duration::from_secs(1);

/// Grace period for a sandbox process to answer a ping, or to respond after an agent's time limit has expired. After
/// it, the process is considered hung.
const HANG_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for compiling a WebAssembly component. About 40 times what a large one (with a Python interpreter) needs.
const COMPILE_TIMEOUT: Duration = Duration::from_secs(600);

/// Maximum bytes of a sandbox process's standard error that are included in its reported exit reason.
const STDERR_BYTES_MAX: u64 = 300;

/// Path and modification time of a file, for detecting that it changed.
type PathAndModifiedTime = (PathBuf, SystemTime);

/// Locates the `bizra-sandbox` binary and checks that its protocol version matches.
#[derive(Debug)]
pub struct SandboxBinaryLocator {
    configured_path: Option<PathBuf>,
    /// Binary that was last test-run, and the error message if it did not work.
    last_probe: Mutex<Option<(PathAndModifiedTime, Option<String>)>>,
}

impl SandboxBinaryLocator {
    /// Creates a locator. Without a configured path it searches next to this executable, then in the `PATH`.
    pub fn new(configured_path: Option<PathBuf>) -> Self {
        Self { configured_path, last_probe: Mutex::default() }
    }

    /// Returns the path of a working `bizra-sandbox` binary. Searches on every call, so installing it needs no restart.
    ///
    /// # Errors
    /// [`AgentError::NoSandbox`] with the install command if it is missing, outdated or broken;
    /// [`AgentError::Unavailable`] if no process can be started at present.
    pub async fn path(&self) -> Result<PathBuf, AgentError> {
        let no_sandbox_error = |problem: &str| {
            AgentError::NoSandbox(format!(
                "agents require the {PROGRAM} binary, which {problem}; {INSTALL_HINT}"
            ))
        };
        let configured_path = self.configured_path.clone();
        let file = bizra_os::task::spawn_blocking(move || {
            let path = match configured_path {
                Some(path) => program::find_executable(&path)
                    .ok_or("was not found at the path in agents.sandbox"),
                None => program::find_sibling_binary(PROGRAM)
                    .ok_or("was not found next to bizra-api or in the PATH"),
            };
            let path = path.map_err(no_sandbox_error)?;
            let modified = path.metadata().and_then(|it| it.modified()).map_err(spawn_error)?;
            Ok::<_, AgentError>((path, modified))
        });
        let file = file.await.map_err(|error| spawn_error(error.into()))??;
        let path = file.0.clone();
        let mut last_probe = self.last_probe.lock().await;
        let problem = match &*last_probe {
            Some((probed_file, problem)) if *probed_file == file => problem,
            _ => {
                &last_probe
                    .insert((file, probe_sandbox_binary(&path).await.map_err(spawn_error)?))
                    .1
            }
        };
        problem.as_deref().map_or(Ok(path), |problem| Err(no_sandbox_error(problem)))
    }
}

/// Test-runs the sandbox binary without a control socket, and returns an error message if it does not work. A working
/// one exits at once with success.
async fn probe_sandbox_binary(program: &Path) -> io::Result<Option<String>> {
    let mut command = sandbox_command(program);
    let status =
        match timeout(HANG_TIMEOUT, command.stdin(Stdio::null()).stderr(Stdio::null()).status())
            .await?
        {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
                return Ok(Some("is not executable on this system".to_owned()));
            }
            status => status?,
        };
    Ok(match status.code() {
        Some(0) => None,
        Some(code) if code == i32::from(EXIT_USAGE) => {
            Some("does not match this node's version".to_owned())
        }
        _ => Some(format!("failed to start ({status})")),
    })
}

fn sandbox_command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.args(["serve", VERSION]).stdout(Stdio::null()).kill_on_drop(true);
    // The node's environment may hold API keys. A separate process group keeps Ctrl-C in the terminal from killing the
    // sandbox while the node shuts down gracefully.
    command.env_clear().process_group(0);
    command
}

fn spawn_error(error: io::Error) -> AgentError {
    AgentError::Unavailable(format!("cannot start {PROGRAM}: {error}"))
}

/// Reason and time of a sandbox process's exit.
#[derive(Debug)]
pub struct SandboxExit {
    code: Option<i32>,
    /// Exit status or signal, with the beginning of standard error.
    pub reason: String,
    /// Time of the exit, in Unix milliseconds.
    pub at_ms: u64,
}

/// A sandbox process. Dropping it kills the process.
#[derive(Debug)]
pub struct Sandbox {
    pid: Option<u32>,
    shared: Arc<SandboxInner>,
    _monitor: AbortOnDropHandle<()>,
}

#[derive(Debug)]
struct SandboxInner {
    control: UnixStream,
    kill: Notify,
    exit: SetOnce<SandboxExit>,
}

impl Sandbox {
    /// Starts a sandbox process and compiles `wasm_component` in it. Returns the sandbox and the names of the
    /// interfaces that the component imports.
    ///
    /// # Errors
    /// [`AgentError::Invalid`] if the component is rejected or takes over ten minutes; otherwise as [`Sandbox::run`].
    pub async fn start(
        program: &Path,
        wasm_component: Bytes,
    ) -> Result<(Self, Vec<String>), AgentError> {
        if wasm_component.len() > CODE_BYTES_MAX {
            return Err(AgentError::Invalid(format!(
                "the WebAssembly component exceeds {CODE_BYTES_MAX} bytes"
            )));
        }
        let sandbox = Self::spawn(program).map_err(spawn_error)?;
        let compile = async |mut channel: SandboxChannel| {
            channel.send(wasm_component).await?;
            decode::<CompileResult>(&channel.receive().await?)
        };
        let imports =
            sandbox.request_with_timeout(COMPILE_TIMEOUT, AgentError::Invalid, compile).await?;
        Ok((sandbox, imports.map_err(AgentError::Invalid)?))
    }

    fn spawn(program: &Path) -> io::Result<Self> {
        let (control, child_socket) = std::os::unix::net::UnixStream::pair()?;
        control.set_nonblocking(true)?;
        let control = UnixStream::from_std(control)?;
        let child = sandbox_command(program)
            .stdin(OwnedFd::from(child_socket))
            .stderr(Stdio::piped())
            .spawn()?;
        let shared = Arc::new(SandboxInner { control, kill: Notify::new(), exit: SetOnce::new() });
        let pid = child.id();
        let monitor = bizra_os::task::spawn(monitor_process(child, Arc::clone(&shared)));
        Ok(Self { pid, shared, _monitor: AbortOnDropHandle::new(monitor) })
    }

    /// Runs one invocation (turn) of the WebAssembly agent and serves its host calls. Dropping the future stops the
    /// guest.
    ///
    /// # Errors
    /// [`AgentError::Crashed`] if the process was killed by a signal or froze, and [`AgentError::Unavailable`]
    /// if it or the node ran out of threads or descriptors.
    pub async fn run(
        &self,
        invocation: &AgentInvocationInput,
        host: &dyn AgentHost,
    ) -> Result<AgentInvocationOutcome, AgentError> {
        let run = async |mut channel: SandboxChannel| {
            channel.send(encode(invocation)?).await?;
            let mut frame = channel.receive().await?;
            loop {
                let call = match decode(&frame)? {
                    SandboxToHostMessage::Done(outcome) => return Ok(outcome),
                    SandboxToHostMessage::Call(call) => call,
                };
                frame = tokio::select! {
                    reply = call.dispatch(host) => {
                        // Fails if the turn has just timed out; its outcome can still be read.
                        let _ = channel.send(reply?).await;
                        channel.receive().await?
                    }
                    frame = channel.receive() => frame?,
                };
            }
        };
        // The sandbox enforces the timeout itself, so lateness means that it or the whole machine stalled.
        self.request_with_timeout(
            invocation.timeout.saturating_add(HANG_TIMEOUT),
            AgentError::Crashed,
            run,
        )
        .await
    }

    /// Runs the request/response exchange `run_exchange` on a new channel to the sandbox process. Kills the process if the
    /// exchange fails or exceeds `time_limit`.
    async fn request_with_timeout<T>(
        &self,
        time_limit: Duration,
        timeout_error: fn(String) -> AgentError,
        run_exchange: impl AsyncFnOnce(SandboxChannel) -> io::Result<T>,
    ) -> Result<T, AgentError> {
        let (channel, child_socket) = std::os::unix::net::UnixStream::pair()
            .and_then(|(parent_socket, child_socket)| {
                Ok((SandboxChannel::new(parent_socket)?, child_socket))
            })
            .map_err(|error| AgentError::Unavailable(error.to_string()))?;
        let control = &self.shared.control;
        let exchange = async {
            control
                .async_io(Interest::WRITABLE, || {
                    send_channel_socket(control.as_fd(), &child_socket)
                })
                .await?;
            // Otherwise the channel would stay open when the process dies.
            drop(child_socket);
            run_exchange(channel).await
        };
        let timed_out = match timeout(time_limit, exchange).await {
            Ok(Ok(result)) => return Ok(result),
            failure => failure.is_err(),
        };
        self.kill();
        let SandboxExit { code, reason, .. } = self.shared.exit.wait().await;
        Err(match code {
            _ if timed_out => timeout_error(format!("the sandbox took more than {time_limit:?}")),
            // A guest cannot cause a normal exit of the process.
            Some(_) => AgentError::Unavailable(format!("the sandbox exited ({reason})")),
            None => AgentError::Crashed(reason.clone()),
        })
    }

    /// Process id.
    pub fn pid(&self) -> Option<u32> {
        self.pid
    }

    /// Returns the reason and time of the process's exit, or `None` while it runs.
    pub fn exit_info(&self) -> Option<&SandboxExit> {
        self.shared.exit.get()
    }

    /// Kills the process with `SIGKILL`, without waiting.
    pub fn kill(&self) {
        self.shared.kill.notify_one();
    }
}

/// Waits until the process exits, freezes or is to be killed, and reaps it.
async fn monitor_process(mut child: Child, sandbox: Arc<SandboxInner>) {
    let pid = child.id();
    let is_frozen = tokio::select! {
        _ = child.wait() => false,
        () = sandbox.kill.notified() => false,
        Ok(()) = wait_until_unresponsive(&sandbox.control) => true,
    };
    let is_killed_by_us = matches!(child.try_wait(), Ok(None));
    let _ = child.start_kill();
    let status = child.wait().await;
    let mut stderr = Vec::new();
    if let Some(pipe) = child.stderr.take() {
        // A wrapper script may have left a process behind that holds the pipe.
        let _ = timeout(PING_INTERVAL, pipe.take(STDERR_BYTES_MAX).read_to_end(&mut stderr)).await;
    }
    let code = status.as_ref().ok().and_then(std::process::ExitStatus::code);
    let status = match status {
        _ if is_frozen => format!("no response to a ping for {HANG_TIMEOUT:?}"),
        Ok(status) => program::describe_exit(status, is_killed_by_us),
        Err(error) => error.to_string(),
    };
    let reason = format!("{status} {}", String::from_utf8_lossy(&stderr)).trim().to_owned();
    warn!(pid, reason, "sandbox process exited; the agent's next invocation starts a new one");
    let _ = sandbox.exit.set(SandboxExit { code, reason, at_ms: clock::now_unsigned_ms() });
}

/// Pings the sandbox process, and returns when it fails to answer. Returns an error if the control socket closes.
async fn wait_until_unresponsive(control_socket: &UnixStream) -> io::Result<()> {
    loop {
        sleep(PING_INTERVAL).await;
        let ping = async {
            control_socket
                .async_io(Interest::WRITABLE, || Ok(rustix::io::write(control_socket, &[0])?))
                .await?;
            control_socket
                .async_io(Interest::READABLE, || Ok(rustix::io::read(control_socket, &mut [0])?))
                .await
        };
        let Ok(bytes_read) = timeout(HANG_TIMEOUT, ping).await else { return Ok(()) };
        if bytes_read? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
