//! Wakes asyncio event loops. One thread per node briefly acquires the GIL for this, so that the node's runtime threads
//! never wait for it.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::types::PyList;

use crate::exit;

/// Maximum asyncio futures woken per GIL acquisition; a full batch takes a few hundred microseconds.
const BATCH_MAX: usize = 256;

/// Handle to the thread that wakes asyncio event loops when node calls complete. Its queue is bounded by the number of
/// in-flight calls.
#[derive(Clone)]
pub(super) struct EventLoopNotifier(Sender<NotifierCommand>);

enum NotifierCommand {
    Wake { event_loop: Py<PyAny>, future: Py<PyAny> },
    Quit,
}

/// Waker for an asyncio future that awaits a call result.
pub(super) struct AsyncioWaker {
    command: NotifierCommand,
    sender: Sender<NotifierCommand>,
}

impl AsyncioWaker {
    /// Schedules a wake-up of the waiting asyncio task. Does not block or need the GIL.
    pub(super) fn wake(self) {
        // Fails only after the node has stopped, and by then every waiter has been woken.
        let _ = self.sender.send(self.command);
    }
}

impl EventLoopNotifier {
    /// Spawns the notifier thread. `wake_callback` is called on each event loop with a list of its futures to wake.
    pub(super) fn start(wake_callback: Py<PyAny>) -> std::io::Result<(Self, JoinHandle<()>)> {
        let (sender, commands) = channel();
        let thread = std::thread::Builder::new().name("bizra-loops".to_owned());
        let thread = thread.spawn(move || run_notifier_thread(&commands, &wake_callback))?;
        Ok((Self(sender), thread))
    }

    pub(super) fn waker(&self, event_loop: Py<PyAny>, future: Py<PyAny>) -> AsyncioWaker {
        AsyncioWaker {
            command: NotifierCommand::Wake { event_loop, future },
            sender: self.0.clone(),
        }
    }

    /// Stops the notifier thread once it has processed all queued commands.
    pub(super) fn quit(&self) {
        let _ = self.0.send(NotifierCommand::Quit);
    }
}

fn run_notifier_thread(commands: &Receiver<NotifierCommand>, wake_callback: &Py<PyAny>) {
    let mut should_quit = false;
    while !should_quit {
        let Ok(first) = commands.recv() else { return };
        let mut batch = Vec::new();
        for command in std::iter::once(first).chain(commands.try_iter()) {
            match command {
                NotifierCommand::Wake { event_loop, future } => batch.push((event_loop, future)),
                NotifierCommand::Quit => should_quit = true,
            }
            if should_quit || batch.len() >= BATCH_MAX {
                break;
            }
        }
        if exit::is_interpreter_exiting() {
            return;
        }
        // `None` means that the interpreter is shutting down, and with it every event loop.
        let _ = Python::try_attach(|py| wake_futures(py, wake_callback, batch));
    }
}

/// Schedules `wake_callback` on each event loop with that loop's futures, preserving their order.
fn wake_futures(
    py: Python<'_>,
    wake_callback: &Py<PyAny>,
    mut loops_and_futures: Vec<(Py<PyAny>, Py<PyAny>)>,
) {
    while let Some((event_loop, _)) = loops_and_futures.first() {
        let event_loop = event_loop.clone_ref(py);
        let (same_loop, other_loops): (Vec<_>, Vec<_>) =
            loops_and_futures.into_iter().partition(|(other, _)| other.is(&event_loop));
        loops_and_futures = other_loops;
        let futures = PyList::new(py, same_loop.into_iter().map(|(_, future)| future));
        let result = futures.and_then(|futures| {
            event_loop.call_method1(
                py,
                "call_soon_threadsafe",
                (wake_callback.clone_ref(py), futures),
            )
        });
        match result {
            // A closed loop raises `RuntimeError` and has no waiters, so that error is ignored.
            Err(error) if !error.is_instance_of::<PyRuntimeError>(py) => {
                error.write_unraisable(py, Some(event_loop.bind(py)));
            }
            Ok(_) | Err(_) => {}
        }
    }
}
