//! Progress indicator for work of unknown length.

use std::io::{IsTerminal, Write, stderr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};

use crate::printable;

/// Time before the spinner appears, so that quick work shows nothing.
const DELAY: Duration = Duration::from_millis(700);
/// Interval between frames of the spinner.
const FRAME_INTERVAL: Duration = Duration::from_millis(120);
/// Interval between progress lines if standard error is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(15);

/// Whether a [`Spinner`] is active. Only one may draw at a time, since they would share a line of standard error.
static IS_ACTIVE: AtomicBool = AtomicBool::new(false);

/// Guard that shows a label and the elapsed time on standard error until it is dropped: a spinner on a terminal, a line
/// every 15 seconds elsewhere. Drop it before printing or prompting.
///
/// Only the outermost guard shows anything, so a command can give its own label to the requests that it makes. A thread
/// draws it, so it also moves during blocking work.
#[derive(Debug)]
#[must_use = "the spinner ends when it is dropped"]
pub struct Spinner {
    is_outermost: bool,
    draw_thread: Option<(SyncSender<String>, JoinHandle<()>)>,
}

impl Spinner {
    /// Starts showing `label`, such as `Compiling the agent`.
    pub fn start(label: &str) -> Self {
        let mut spinner = Self::hidden();
        if spinner.is_outermost {
            let label = printable::escape_line(label);
            // Closing it ends the thread.
            let (sender, labels) = sync_channel(1);
            let thread = std::thread::Builder::new().spawn(move || draw(label, &labels));
            spinner.draw_thread = thread.ok().map(|thread| (sender, thread));
        }
        spinner
    }

    /// Replaces the label, unless the last replacement has not been shown yet.
    pub fn set_label(&self, label: &str) {
        self.draw_thread.iter().for_each(|it| _ = it.0.try_send(printable::escape_line(label)));
    }

    /// Suppresses all spinners until the guard is dropped.
    pub fn hidden() -> Self {
        Self { is_outermost: !IS_ACTIVE.swap(true, Ordering::AcqRel), draw_thread: None }
    }

    /// Shows `label` while awaiting `work`.
    pub fn during<T>(label: &str, work: impl Future<Output = T>) -> impl Future<Output = T> {
        // Boxed, or the returned future would hold two copies of it.
        let work = Box::pin(work);
        async move {
            let _spinner = Self::start(label);
            work.await
        }
    }
}

impl Drop for Spinner {
    fn drop(&mut self) {
        if let Some((sender, thread)) = self.draw_thread.take() {
            drop(sender);
            let _ = thread.join();
        }
        if self.is_outermost {
            IS_ACTIVE.store(false, Ordering::Release);
        }
    }
}

fn draw(mut label: String, labels: &Receiver<String>) {
    let started_at = Instant::now();
    // Returns the label after `duration`; `None` once the guard is dropped.
    let mut label_after = |duration| {
        let due = Instant::now() + duration;
        loop {
            match labels.recv_timeout(due.saturating_duration_since(Instant::now())) {
                Ok(new) => label = new,
                Err(RecvTimeoutError::Timeout) => return Some(label.clone()),
                Err(RecvTimeoutError::Disconnected) => return None,
            }
        }
    };
    let is_dumb = std::env::var_os("TERM").is_none_or(|it| it == "dumb");
    if is_dumb || !stderr().is_terminal() {
        while let Some(label) = label_after(LINE_INTERVAL) {
            let _ = writeln!(stderr(), "{label} ({} s)", started_at.elapsed().as_secs());
        }
    } else if label_after(DELAY).is_some() {
        let bar = ProgressBar::new_spinner().with_elapsed(DELAY);
        if let Ok(style) = ProgressStyle::with_template("{spinner} {msg} ({elapsed})") {
            bar.set_style(style.tick_chars("|/-\\ "));
        }
        while let Some(label) = label_after(FRAME_INTERVAL) {
            bar.set_message(label);
            bar.tick();
        }
        bar.finish_and_clear();
    }
}
