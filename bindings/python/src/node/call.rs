//! In-flight call: runs on the node's runtime and is awaited by a Python thread or event loop.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pyo3::prelude::*;
use tokio::task::AbortHandle;

use super::event_loops::{AsyncioWaker, EventLoopNotifier};
use super::process::{self, CreatorProcessId};
use crate::error::{Error, Result};
use crate::{exit, guard};

/// Interval at which a blocked thread checks for signals: short enough for Ctrl-C to feel immediate, and cheap compared
/// with the call.
const SIGNAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Deferred conversion of a result to a Python object. Runs on the caller's thread with the GIL held.
pub(super) type DeferredPyConversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

/// Result of a node call that can be converted to a Python object.
pub(super) trait IntoPythonResult: Send + 'static {
    /// Converts the result to a Python object.
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>>;
}

/// Write-once cell for the result of a call.
pub(super) struct CallResultCell {
    state: Mutex<CallState>,
    state_changed: Condvar,
}

enum CallState {
    /// No result yet. Holds the asyncio future to wake, if any.
    Pending(Option<AsyncioWaker>),
    Done(Result<DeferredPyConversion>),
    Taken,
}

impl CallResultCell {
    fn new() -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new(CallState::Pending(None)),
            state_changed: Condvar::new(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, CallState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stores the call's first outcome and wakes the threads and futures that wait for it. Later outcomes are dropped.
    fn set_outcome(&self, outcome: Result<DeferredPyConversion>) {
        let mut state = self.lock();
        let CallState::Pending(waker) = &mut *state else {
            // The outcome may own values that must not be dropped under the lock.
            drop(state);
            return;
        };
        let waker = waker.take();
        *state = CallState::Done(outcome);
        drop(state);
        self.state_changed.notify_all();
        if let Some(waker) = waker {
            waker.wake();
        }
    }

    /// Blocks until the call has an outcome or `timeout` has elapsed.
    fn wait(&self, timeout: Duration) {
        let is_pending = |state: &mut CallState| matches!(state, CallState::Pending(_));
        drop(self.state_changed.wait_timeout_while(self.lock(), timeout, is_pending));
    }
}

/// Sender that delivers the result of an in-flight `Call` to Python. Dropping it without a result fails the call.
pub(super) struct CallResultSender(Option<Arc<CallResultCell>>);

impl CallResultSender {
    /// Completes the call with `outcome`.
    pub(super) fn complete<T: IntoPythonResult>(mut self, outcome: Result<T>) {
        if let Some(cell) = self.0.take() {
            cell.set_outcome(
                outcome
                    .map(|value| -> DeferredPyConversion { Box::new(|py| value.into_python(py)) }),
            );
        }
    }
}

impl Drop for CallResultSender {
    fn drop(&mut self) {
        if let Some(cell) = self.0.take() {
            cell.set_outcome(Err(match std::thread::panicking() {
                true => Error::internal("the task running the call panicked"),
                false => process::node_stopped_error(),
            }));
        }
    }
}

/// In-flight request from Python to the embedded node, like a future. Internal: `bizra.Node` waits for it.
///
/// Dropping or cancelling the call aborts its task.
#[pyclass(frozen, module = "bizra._native")]
pub(crate) struct Call {
    cell: Arc<CallResultCell>,
    task: Option<AbortHandle>,
    notifier: EventLoopNotifier,
    creator_pid: CreatorProcessId,
}

impl Call {
    /// Creates a pending call and the `CallResultSender` that completes it.
    pub(super) fn new(notifier: &EventLoopNotifier) -> (Self, CallResultSender) {
        let cell = CallResultCell::new();
        let sender = CallResultSender(Some(Arc::clone(&cell)));
        let creator_pid = CreatorProcessId::of_current_process();
        (Self { cell, task: None, notifier: notifier.clone(), creator_pid }, sender)
    }

    /// Attaches the task that runs the call, so that cancelling the call aborts it.
    pub(super) fn attach_task(&mut self, task: AbortHandle) {
        self.task = Some(task);
    }
}

#[pymethods]
impl Call {
    /// Blocks without the GIL until the call completes, then returns its result or raises its error.
    ///
    /// Checks for signals while waiting; a handler that raises (Ctrl-C) cancels the call.
    fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.creator_pid.check_not_forked()?;
        // A ready result is taken without releasing the GIL, so this also works during interpreter shutdown.
        while !self.done() {
            exit::run_without_gil(py, || self.cell.wait(SIGNAL_POLL_INTERVAL));
            py.check_signals().inspect_err(|_| self.cancel())?;
        }
        self.take(py)
    }

    /// Whether the call has completed.
    fn done(&self) -> bool {
        !matches!(*self.cell.lock(), CallState::Pending(_))
    }

    /// Registers an asyncio future to be woken on `event_loop` when the call completes. Returns False if the call has
    /// already completed.
    fn notify(&self, event_loop: Py<PyAny>, future: Py<PyAny>) -> PyResult<bool> {
        self.creator_pid.check_not_forked()?;
        match &mut *self.cell.lock() {
            CallState::Pending(waker) => {
                *waker = Some(self.notifier.waker(event_loop, future));
                Ok(true)
            }
            CallState::Done(_) | CallState::Taken => Ok(false),
        }
    }

    /// Takes the result of a completed call. May be called only once.
    fn take(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        let mut state = self.cell.lock();
        if matches!(*state, CallState::Pending(_)) {
            return Err(Error::internal("call result was taken before the call completed").into());
        }
        let previous = std::mem::replace(&mut *state, CallState::Taken);
        // The conversion may run arbitrary Python code, which may re-enter this method.
        drop(state);
        match previous {
            CallState::Done(Ok(convert)) => {
                guard::catch_panic(|| convert(py)).unwrap_or_else(|panic| {
                    Err(Error::internal(format!("internal panic: {panic}")).into())
                })
            }
            CallState::Done(Err(error)) => Err(error.into()),
            CallState::Pending(_) | CallState::Taken => Err(Error::internal(
                "the result of this call to the node was already taken; it can be read only once",
            )
            .into()),
        }
    }

    /// Aborts the task that runs the call.
    fn cancel(&self) {
        if let Some(task) = &self.task
            && self.creator_pid.is_current_process()
        {
            task.abort();
        }
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.cancel();
        if !self.creator_pid.is_current_process() {
            // After a fork, leak state shared with runtime threads, which do not exist in this process.
            std::mem::forget((Arc::clone(&self.cell), self.task.clone(), self.notifier.clone()));
        }
    }
}
