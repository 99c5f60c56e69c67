//! Process-wide state: fork detection and the registry of nodes.

use std::sync::atomic::{AtomicU32, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, TryLockError, Weak};
use std::time::{Duration, Instant};

use pyo3::prelude::*;

use super::lifecycle::SharedNodeState;
use crate::error::{Error, Result};
use crate::exit;

/// PID of the process that started the first node; 0 before that.
static FIRST_NODE_PID: AtomicU32 = AtomicU32::new(0);

/// Number of nodes that are starting.
static STARTING_NODE_COUNT: AtomicUsize = AtomicUsize::new(0);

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
        let Self(creator_pid) = self;
        let current_pid = std::process::id();
        let message = format!(
            "this node was started by process {creator_pid} and cannot be used in process {current_pid}, which \
             was forked from it; {FORK_HINT}"
        );
        Err(used_after_fork_error(message, creator_pid, current_pid))
    }
}

const FORK_HINT: &str = "use the \"spawn\" start method, or fork before starting the first node";

fn used_after_fork_error(message: String, creator_pid: u32, current_pid: u32) -> Error {
    let details = serde_json::json!({ "started_by": creator_pid, "process": current_pid });
    Error::unavailable(message).with_code("FORKED").with_details(details)
}

/// Guard held while a node starts. Interpreter shutdown waits until the guard is dropped and then stops the node.
pub(super) struct NodeStartupGuard(());

impl Drop for NodeStartupGuard {
    fn drop(&mut self) {
        STARTING_NODE_COUNT.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Records that a node is starting, so that Python's shutdown waits for it.
///
/// # Errors
/// `NODE_STOPPED` during interpreter shutdown. `FORKED` in a process forked from one with a node: the runtime's
/// libraries have process-wide state, which the parent's threads may have left inconsistent.
pub(super) fn register_starting_node() -> Result<NodeStartupGuard> {
    // Increment before the check, so that shutdown waits for every thread that did not see it begin.
    STARTING_NODE_COUNT.fetch_add(1, Ordering::SeqCst);
    let guard = NodeStartupGuard(());
    if exit::is_interpreter_exiting() {
        return Err(node_stopped_error());
    }
    let current_pid = std::process::id();
    match FIRST_NODE_PID.compare_exchange(0, current_pid, Ordering::AcqRel, Ordering::Acquire) {
        Err(creator_pid) if creator_pid != current_pid => {
            let message = format!(
                "cannot start a node in process {current_pid}, which was forked from process {creator_pid} \
                 after it had started one; {FORK_HINT}"
            );
            Err(used_after_fork_error(message, creator_pid, current_pid))
        }
        Ok(_) | Err(_) => Ok(guard),
    }
}

/// Returns the `NODE_STOPPED` error for calls to a stopped node.
pub(super) fn node_stopped_error() -> Error {
    Error::unavailable("the node was stopped").with_code("NODE_STOPPED")
}

fn lock_node_registry() -> Option<MutexGuard<'static, Vec<Weak<SharedNodeState>>>> {
    let deadline = Instant::now() + NODES_LOCK_TIMEOUT;
    loop {
        match NODES.try_lock() {
            Ok(nodes) => return Some(nodes),
            Err(TryLockError::Poisoned(poisoned)) => return Some(poisoned.into_inner()),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => std::thread::yield_now(),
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
    let timeout = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    exit::begin_interpreter_exit(py);
    exit::run_without_gil(py, || {
        let deadline = Instant::now() + timeout;
        let is_creator_process = FIRST_NODE_PID.load(Ordering::Acquire) == std::process::id();
        while is_creator_process
            && STARTING_NODE_COUNT.load(Ordering::SeqCst) > 0
            && Instant::now() < deadline
        {
            std::thread::sleep(Duration::from_millis(1));
        }
        let all_nodes = lock_node_registry()
            .map(|nodes| nodes.iter().filter_map(Weak::upgrade).collect::<Vec<_>>());
        // Skip nodes inherited from a parent process through fork.
        let own_nodes: Vec<_> =
            all_nodes.into_iter().flatten().filter(|node| node.is_in_creator_process()).collect();
        for node in &own_nodes {
            node.stop();
        }
        for node in &own_nodes {
            node.wait_until_terminated(deadline);
        }
    });
}
