//! Starts and stops a node on this machine: `bizra serve`, `bizra stop --node`, and the temporary node of `bizra run`.

use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bizra_os::program::{block_sighup, find_sibling_binary, with_parent_death_signal};
use bizra_store::lock::{LockHolder, read_lock_holder};
use bizra_terminal::error::CliError;
use bizra_terminal::spinner::Spinner;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::commands::CommandOutputStreams;
use crate::parse::subcommand_position;
use crate::target::{NodeConnectionOptions, running_node_address};

const SERVER_BINARY: &str = "bizra-api";

/// Timeout for node startup, which does not include loading the model.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Extra time to wait for a node to exit, in addition to its shutdown timeout `supervisor.shutdown_seconds`.
const STOP_MARGIN: Duration = Duration::from_secs(10);

/// Interval for polling whether the node has started or stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn find_server_binary() -> Result<PathBuf, CliError> {
    find_sibling_binary(SERVER_BINARY).ok_or_else(|| {
        CliError::Usage(format!(
            "{SERVER_BINARY} not found next to bizra or in PATH; cargo build --release builds both"
        ))
    })
}

/// Runs `bizra serve`: replaces this process with the server, and passes on all options. Returns only on failure.
pub(super) fn exec_server() -> Result<u8, CliError> {
    // The server unblocks it once it can reload.
    block_sighup();
    let mut args: Vec<_> = std::env::args_os().collect();
    if let Some(index) = subcommand_position(&args) {
        args.remove(index);
    }
    Err(Command::new(find_server_binary()?).args(args.iter().skip(1)).exec().into())
}

/// Shuts down the node that runs on the data directory, as SIGTERM does, and waits until it has exited.
///
/// # Errors
/// Fails if no node is running there, this user may not stop it, or it does not stop in time.
pub(super) async fn stop_node(
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if target.url.is_some() {
        let text = "a node can be stopped only on its own machine, without --url";
        return Err(CliError::Usage(text.to_owned()));
    }
    let config = target.config()?;
    let data_dir = config.node.data_dir;
    let LockHolder::Process(Some(id)) = read_lock_holder(&data_dir)? else {
        return Err(CliError::NotRunning(data_dir));
    };
    // If the node runs in a container, its process id refers to an unrelated process in this PID namespace.
    let is_server = bizra_os::process::name_of(id).is_some_and(|name| name == SERVER_BINARY);
    let Some(pid) = i32::try_from(id).ok().and_then(Pid::from_raw).filter(|_| is_server) else {
        return Err(CliError::Usage(format!(
            "{} is in use by a container or another program; stop that container or program instead",
            data_dir.display()
        )));
    };
    kill_process(pid, Signal::TERM)
        .map_err(|error| CliError::Usage(format!("cannot stop process {id}: {error}")))?;
    let spinner = Spinner::start("Waiting for the node to finish its requests");
    let deadline =
        Instant::now() + Duration::from_secs(config.supervisor.shutdown_seconds) + STOP_MARGIN;
    while read_lock_holder(&data_dir)? == LockHolder::Process(Some(id)) {
        if Instant::now() > deadline {
            let text = format!("the node has not stopped; to force it, run: kill -KILL {id}");
            return Err(std::io::Error::other(text).into());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    drop(spinner);
    output.print(&json!({ "stopped": true, "pid": id }), |_| "The node has stopped.\n".to_owned())
}

/// Child node process that is stopped on drop.
pub(super) struct ChildNodeProcess(Child);

impl ChildNodeProcess {
    /// Starts a node on a free port with the default model file `model`, and waits until it listens.
    pub(super) async fn start(data_dir: &Path, model: Option<PathBuf>) -> Result<Self, CliError> {
        let program = find_server_binary()?;
        let mut command = Command::new(&program);
        command.arg("--data-dir").arg(data_dir).args(["--port", "0", "--log-format", "text"]);
        if let Some(model) = model {
            command.arg("--model").arg(model);
        }
        // Request errors are printed in the chat, so the node need not log them.
        command.env("BIZRA_LOG__FILTER", "error,bizra_omega::http=off");
        // The node serves only this command.
        command.env("BIZRA_HTTP__LAN", "false").env("BIZRA_HTTP__DRAIN_SECONDS", "0");
        // The node gets SIGTERM when this thread exits. It is the main thread, so that covers any exit of the process.
        let mut command = with_parent_death_signal(command, "TERM");
        // Use a separate process group, so that Ctrl-C stops an answer and not the node.
        command.stdin(Stdio::null()).process_group(0);
        let child = command.spawn().map_err(|error| {
            CliError::Usage(format!("failed to start {}: {error}", program.display()))
        })?;
        let (mut node, started_at) = (Self(child), Instant::now());
        let _spinner = Spinner::start("Starting a node");
        while started_at.elapsed() < START_TIMEOUT {
            if let Some(status) = node.0.try_wait()? {
                return Err(CliError::Usage(format!("the node exited during startup: {status}")));
            }
            if matches!(running_node_address(data_dir), Ok(Some(_))) {
                return Ok(node);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Err(CliError::Usage(format!("the node did not start within {} s", START_TIMEOUT.as_secs())))
    }
}

impl Drop for ChildNodeProcess {
    fn drop(&mut self) {
        // Shut down gracefully and wait, so that the next node finds the data directory unlocked.
        if matches!(self.0.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        }
        let _ = self.0.wait();
    }
}
