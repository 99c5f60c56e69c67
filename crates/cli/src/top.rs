//! `bizra top`: live terminal dashboard for a node. Uses only the node's public API.

use std::io::{IsTerminal, stdin, stdout};
use std::panic::resume_unwind;

use app::{Dashboard, UiAction};
use bizra_terminal::error::{CliError, EXIT_INTERRUPTED};
use futures_util::FutureExt;
use ratatui::DefaultTerminal;
use ratatui::crossterm::event::{self, DisableBracketedPaste, EnableBracketedPaste, Event};
use ratatui::crossterm::execute;
use serde_json::{Value, json};
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};

use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;

mod app;
mod chat;
mod feed;
mod input;
mod requests;
mod tree;
mod view;

/// Capacity of the channels for updates and terminal events. Senders wait when a channel is full.
const CHANNEL_CAPACITY: usize = 256;

/// Runs the dashboard until the user quits, and returns the exit code.
///
/// # Errors
/// Fails if there is no terminal, or the node's URL or configuration is invalid.
pub(super) async fn run_dashboard(
    target: &NodeConnectionOptions,
    output: &CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if output.is_json || !stdin().is_terminal() || !stdout().is_terminal() {
        let error = "the dashboard (bizra top) needs a terminal; for non-interactive output, use bizra status, actors, models or peers";
        return Err(CliError::Usage(error.to_owned()));
    }
    // A node that is down may still come up, but a usage error is permanent.
    if let Err(error) = target.client()
        && error.exit_code() == 2
    {
        return Err(error);
    }
    let mut signals = [SignalKind::terminate(), SignalKind::hangup(), SignalKind::interrupt()]
        .map(signal)
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    let mut screen = TerminalGuard::open()?;
    let mut terminal_events = spawn_terminal_event_reader();
    let mut tasks = BackgroundTasks::new(target.clone());
    let is_coloured = std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let mut app = Dashboard::new(is_coloured);
    let [terminate, hangup, interrupt] = &mut signals[..] else { return Ok(EXIT_INTERRUPTED) };
    loop {
        screen.0.draw(|frame| view::draw(frame, &mut app))?;
        let action = tokio::select! {
            _ = terminate.recv() => return Ok(EXIT_INTERRUPTED),
            _ = hangup.recv() => return Ok(EXIT_INTERRUPTED),
            _ = interrupt.recv() => return Ok(EXIT_INTERRUPTED),
            event = terminal_events.recv() => match event {
                Some(event) => app.handle_terminal_event(event),
                // The terminal is gone.
                None => return Ok(EXIT_INTERRUPTED),
            },
            () = tasks.apply_updates(&mut app) => None,
        };
        match action {
            Some(UiAction::Quit) => return Ok(0),
            Some(action) => tasks.execute_ui_action(action),
            None => {}
        }
    }
}

/// Guard that restores the terminal on drop. After a panic, ratatui's hook has already restored it, so that the panic
/// message stays visible.
struct TerminalGuard(DefaultTerminal);

impl TerminalGuard {
    fn open() -> Result<Self, CliError> {
        let screen = Self(ratatui::try_init()?);
        execute!(stdout(), EnableBracketedPaste)?;
        Ok(screen)
    }
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        let _ = execute!(stdout(), DisableBracketedPaste);
        let _ = self.0.show_cursor();
        if !std::thread::panicking() {
            let _ = ratatui::try_restore();
        }
    }
}

/// Spawns a thread that forwards terminal events until the terminal closes. The blocking read cannot be cancelled, so
/// the thread is never joined.
fn spawn_terminal_event_reader() -> mpsc::Receiver<Event> {
    let (sender, receiver) = mpsc::channel(CHANNEL_CAPACITY);
    std::thread::spawn(move || {
        while let Ok(event) = event::read() {
            if sender.blocking_send(event).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Background tasks of the dashboard, with the channels on which they report.
struct BackgroundTasks {
    target: NodeConnectionOptions,
    /// A task may end with a notice for the user.
    tasks: JoinSet<Option<String>>,
    feed_task: AbortHandle,
    chat_task: Option<AbortHandle>,
    updates: mpsc::Receiver<feed::NodeUpdate>,
    chat_events: (mpsc::Sender<chat::ChatStreamEvent>, mpsc::Receiver<chat::ChatStreamEvent>),
    fault_outcomes: (mpsc::Sender<FaultInjectionOutcome>, mpsc::Receiver<FaultInjectionOutcome>),
}

/// Actor name and the result of injecting a fault into it.
type FaultInjectionOutcome = (String, Result<Value, CliError>);

impl BackgroundTasks {
    fn new(target: NodeConnectionOptions) -> Self {
        let mut tasks = JoinSet::new();
        let (sender, updates) = mpsc::channel(CHANNEL_CAPACITY);
        let feed_task =
            tasks.spawn(feed::stream_node_updates(target.clone(), sender).map(|()| None));
        let (chat_events, fault_outcomes) =
            (mpsc::channel(CHANNEL_CAPACITY), mpsc::channel(CHANNEL_CAPACITY));
        Self { target, tasks, feed_task, chat_task: None, updates, chat_events, fault_outcomes }
    }

    /// Waits for an update from the node, then applies all pending ones to the dashboard, since a model may generate
    /// faster than the screen redraws.
    async fn apply_updates(&mut self, app: &mut Dashboard) {
        tokio::select! {
            Some(update) = self.updates.recv() => app.apply_node_update(update),
            Some(event) = self.chat_events.1.recv() => app.chat.apply_stream_event(event),
            Some((actor, outcome)) = self.fault_outcomes.1.recv() => app.show_fault_injection_outcome(actor, outcome),
            Some(result) = self.tasks.join_next() => match result {
                Ok(notice) => app.notice = notice.unwrap_or_else(|| std::mem::take(&mut app.notice)),
                Err(error) => _ = error.try_into_panic().map(resume_unwind),
            }
        }
        while let Ok(update) = self.updates.try_recv() {
            app.apply_node_update(update);
        }
        while let Ok(event) = self.chat_events.1.try_recv() {
            app.chat.apply_stream_event(event);
        }
    }

    fn execute_ui_action(&mut self, action: UiAction) {
        match action {
            UiAction::Quit => {}
            UiAction::StopAnswer => {
                // Closing the connection cancels generation on the node.
                if let Some(task) = self.chat_task.take() {
                    task.abort();
                }
            }
            UiAction::UseToken(token) => {
                self.target.token = Some(token);
                self.feed_task.abort();
                let (sender, updates) = mpsc::channel(CHANNEL_CAPACITY);
                self.updates = updates;
                self.feed_task = self
                    .tasks
                    .spawn(feed::stream_node_updates(self.target.clone(), sender).map(|()| None));
            }
            UiAction::SendChat(submission) => {
                let (target, chat_events) = (self.target.clone(), self.chat_events.0.clone());
                let task =
                    async move { chat::stream_chat_answer(&target, submission, chat_events).await };
                self.chat_task = Some(self.tasks.spawn(task.map(|()| None)));
            }
            UiAction::InjectFault(actor) => {
                let (target, fault_outcomes) = (self.target.clone(), self.fault_outcomes.0.clone());
                self.tasks.spawn(async move {
                    let outcome = match target.client() {
                        Ok(client) => client.post(&["actors", &actor, "stop"], &json!({})).await,
                        Err(error) => Err(error),
                    };
                    let _ = fault_outcomes.send((actor, outcome)).await;
                    None
                });
            }
            UiAction::CancelRequest { id, account } => {
                let target = self.target.clone();
                let cancel = async move {
                    target
                        .client()?
                        .post_with_query(&["requests", &id, "cancel"], &[("account", account)])
                        .await
                };
                self.tasks.spawn(cancel.map(|it| {
                    Some(it.map_or_else(
                        |error| error.to_text(),
                        |_| "cancelled the request".to_owned(),
                    ))
                }));
            }
        }
    }
}
