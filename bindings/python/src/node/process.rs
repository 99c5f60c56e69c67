//! Process-wide state: fork detection and the registry of nodes.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError, Weak};
use std::time::{Duration, Instant};

use pyo3::prelude::*;

use super::running::SharedNodeState;
use crate::error::{Error, Result};
use crate::exit;

/// PID of the process that started the first node; 0 before that.
static STARTED_IN: AtomicU32 = AtomicU32::new(0);

/// Number of nodes that are starting.
static STARTING: AtomicUsize = AtomicUsize::new(0);

/// All nodes of this process, including those that are stopping.
static NODES: Mutex<Vec<Weak<SharedNodeState>>> = Mutex::new(Vec::new());

/// Timeout for locking `NODES`. The lock is held for less than a microsecond, except in a forked child, where a thread
/// that no longer exists can hold it forever.
const NODES_LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// PID of the process that created an object, for detecting forks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CreatorProcessId(u32);

impl CreatorProcessId {
    pub(super) fn of_current_process() -> Self {
        Self(std::process::id())
    }

    pub(super) fn is_current_process(self) -> bool {
        self == Self::of_current_process()
    }

    /// Checks that the current process is the one that started the node, and not a fork of it.
    ///
    /// # Errors
    /// `FORKED` in any other process, where the node's threads do not exist.
    pub(super) fn check_not_forked(self) -> Result<()> {
        if self.is_current_process() {
            return Ok(());
        }
        let Self(made_in) = self;
        let here = std::process::id();
        let message = format!(
            "this node was started by process {made_in} and cannot be used in process {here}, which \
             was forked from it; {REMEDY}"
        );
        Err(used_after_fork_error(message, made_in, here))
    }
}

const REMEDY: &str = "use the \"spawn\" start method, or fork before starting the first node";

fn used_after_fork_error(message: String, creator_pid: u32, current_pid: u32) -> Error {
    let details = serde_json::json!({ "started_by": creator_pid, "process": current_pid });
    Error::unavailable(message).with_code("FORKED").with_details(details)
}

/// Guard held while a node starts. Interpreter shutdown waits until the guard is dropped and then stops the node.
pub(super) struct NodeStartupGuard(());

impl Drop for NodeStartupGuard {
    fn drop(&mut self) {
        STARTING.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Records that a node is starting, so that Python's shutdown waits for it.
///
/// # Errors
/// `NODE_STOPPED` during interpreter shutdown. `FORKED` in a process forked from one with a node: the runtime's
/// libraries have process-wide state, which the parent's threads may have left inconsistent.
pub(super) fn register_starting_node() -> Result<NodeStartupGuard> {
    // Increment before the check, so that shutdown waits for every thread that did not see it begin.
    STARTING.fetch_add(1, Ordering::SeqCst);
    let start = NodeStartupGuard(());
    if exit::is_interpreter_exiting() {
        return Err(node_stopped_error());
    }
    let here = std::process::id();
    match STARTED_IN.compare_exchange(0, here, Ordering::AcqRel, Ordering::Acquire) {
        Err(first) if first != here => {
            let message = format!(
                "cannot start a node in process {here}, which was forked from process {first} \
                 after it had started one; {REMEDY}"
            );
            Err(used_after_fork_error(message, first, here))
        }
        Ok(_) | Err(_) => Ok(start),
    }
}

/// Returns the `NODE_STOPPED` error for calls to a stopped node.
pub(super) fn node_stopped_error() -> Error {
    Error::unavailable("the node was stopped").with_code("NODE_STOPPED")
}

fn lock_node_registry() -> Option<MutexGuard<'static, Vec<Weak<SharedNodeState>>>> {
    let until = Instant::now() + NODES_LOCK_TIMEOUT;
    loop {
        match NODES.try_lock() {
            Ok(nodes) => return Some(nodes),
            Err(TryLockError::Poisoned(poisoned)) => return Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) if Instant::now() < until => std::thread::yield_now(),
            Err(TryLockError::WouldBlock) => return None,
        }
    }
}

/// Registers a node to be stopped at interpreter shutdown.
pub(super) fn register_node(node: &Arc<SharedNodeState>) {
    if let Some(mut nodes) = lock_node_registry() {
        nodes.retain(|node| node.strong_count() > 0);
        nodes.push(Arc::downgrade(node));
    }
}

/// Stops every node of this process and waits up to `seconds`. Called at interpreter shutdown; no node can be used
/// afterwards, and daemon threads that try are parked.
#[pyfunction]
pub(super) fn stop_all(py: Python<'_>, seconds: f64) {
    let wait = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    exit::begin_interpreter_exit(py);
    exit::run_without_gil(py, || {
        let until = Instant::now() + wait;
        let is_ours = STARTED_IN.load(Ordering::Acquire) == std::process::id();
        while is_ours && STARTING.load(Ordering::SeqCst) > 0 && Instant::now() < until {
            std::thread::sleep(Duration::from_millis(1));
        }
        let all = lock_node_registry()
            .map(|nodes| nodes.iter().filter_map(Weak::upgrade).collect::<Vec<_>>());
        // Skip nodes inherited from a parent process through fork.
        let ours: Vec<_> = all
            .into_iter()
            .flatten()
            .filter(|node| node.is_in_process_that_started_node())
            .collect();
        for node in &ours {
            node.stop();
        }
        for node in &ours {
            node.wait_until_terminated(until);
        }
    });
}
