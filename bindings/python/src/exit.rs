//! Handles interpreter shutdown, during which daemon threads may still be inside a call.
//!
//! Python joins all other threads before it exits, so only daemon threads are left then. Their results will never
//! arrive, and acquiring the GIL would terminate them in the middle of Rust code. So they are parked until the process
//! ends, and nothing is printed about them.

use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use pyo3::prelude::*;

static IS_EXITING: AtomicBool = AtomicBool::new(false);

thread_local! {
    /// Whether this thread is the one that shuts the Python interpreter down.
    static IS_SHUTDOWN_THREAD: Cell<bool> = const { Cell::new(false) };
}

/// Number of threads that found the interpreter still running and are about to reacquire the GIL.
static THREADS_REACQUIRING_GIL: AtomicUsize = AtomicUsize::new(0);

/// Maximum time that Python's shutdown waits for threads to reacquire the GIL. Normally this takes under a millisecond;
/// the limit keeps a forked process from waiting forever for its parent's threads.
const GIL_REACQUIRE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether interpreter shutdown has begun.
pub(crate) fn is_interpreter_exiting() -> bool {
    IS_EXITING.load(Ordering::SeqCst)
}

/// Marks the start of interpreter shutdown on this thread. From now on [`run_without_gil`] parks every other thread.
pub(crate) fn begin_interpreter_exit(py: Python<'_>) {
    IS_SHUTDOWN_THREAD.set(true);
    IS_EXITING.store(true, Ordering::SeqCst);
    py.detach(|| {
        let deadline = Instant::now() + GIL_REACQUIRE_TIMEOUT;
        while THREADS_REACQUIRING_GIL.load(Ordering::SeqCst) > 0 && Instant::now() < deadline {
            thread::yield_now();
        }
    });
}

/// Runs `work` without the GIL. Never returns in a daemon thread once shutdown has begun.
pub(crate) fn run_without_gil<T: Send>(py: Python<'_>, work: impl FnOnce() -> T + Send) -> T {
    let result = py.detach(|| {
        let result = work();
        // Increment before the check, so that `begin_interpreter_exit` waits for every thread that saw no shutdown.
        THREADS_REACQUIRING_GIL.fetch_add(1, Ordering::SeqCst);
        if should_park_thread() {
            THREADS_REACQUIRING_GIL.fetch_sub(1, Ordering::SeqCst);
            loop {
                thread::park();
            }
        }
        result
    });
    THREADS_REACQUIRING_GIL.fetch_sub(1, Ordering::SeqCst);
    result
}

/// Blocks the calling daemon thread forever if the Python interpreter has begun to shut down; otherwise does nothing.
pub(crate) fn park_thread_if_interpreter_exiting(py: Python<'_>) {
    if should_park_thread() {
        run_without_gil(py, || ());
    }
}

fn should_park_thread() -> bool {
    is_interpreter_exiting() && !IS_SHUTDOWN_THREAD.get()
}
