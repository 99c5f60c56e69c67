//! State and key bindings of `bizra top`.

use std::collections::VecDeque;
use std::time::Duration;

use bizra_api::actors::ActorTree;
use bizra_api::backends::BackendStatus;
use bizra_api::federation::PeerListResponse;
use bizra_api::health::Health;
use bizra_api::inference::DiscoveredModel;
use bizra_api::ws::EventFrame;
use bizra_domain::request_record::RequestState;
use bizra_terminal::error::CliError;
use ratatui::crossterm::event::{Event, KeyCode, KeyEvent, KeyEventKind, KeyModifiers};
use ratatui::widgets::TableState;
use serde_json::Value;
use tokio::time::Instant;

use crate::top::chat::{ChatSubmission, ChatTabState};
use crate::top::feed::{NodeUpdate, PolledResponse};
use crate::top::input::LineInput;
use crate::top::requests::RequestsView;
use crate::top::tree::ActorTreeView;

/// Maximum events kept for the log view; the oldest are dropped first.
const EVENTS_MAX: usize = 1000;

/// Maximum latency samples of health checks, enough for a few minutes.
const LATENCY_SAMPLES_MAX: usize = 200;

/// Lines scrolled by Page Up and Page Down.
const PAGE_LINES: usize = 10;

/// Tab of the dashboard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum DashboardTab {
    #[default]
    Node,
    Actors,
    Chat,
    Machines,
    Log,
    Requests,
}

impl DashboardTab {
    pub(super) const ALL: [(Self, &'static str); 6] = [
        (Self::Node, "Node"),
        (Self::Actors, "Actors"),
        (Self::Chat, "Chat"),
        (Self::Machines, "Machines"),
        (Self::Log, "Log"),
        (Self::Requests, "Requests"),
    ];

    fn advance_by(self, steps: usize) -> Self {
        Self::ALL[(self as usize + steps) % Self::ALL.len()].0
    }
}

/// Modal dialog of the dashboard: help, a confirmation or a token prompt.
#[derive(Debug)]
pub(super) enum Dialog {
    Help,
    /// Confirmation before injecting a fault into the named actor.
    ConfirmFault(String),
    /// Confirmation before cancelling a request.
    ConfirmCancel {
        id: String,
        account: String,
    },
    /// Prompt for the API token, shown after the authentication error `reason`. If `actor` is set, the user is then
    /// asked again to confirm injecting a fault into that actor.
    Token {
        input: LineInput,
        reason: String,
        actor: Option<String>,
    },
}

/// Side effect that a key press requests from the main loop.
#[derive(Debug)]
pub(super) enum UiAction {
    Quit,
    InjectFault(String),
    CancelRequest {
        id: String,
        account: String,
    },
    /// Use this API token for all further requests.
    UseToken(String),
    SendChat(ChatSubmission),
    StopAnswer,
}

#[derive(Debug, Default)]
pub(super) struct Dashboard {
    pub(super) tab: DashboardTab,
    pub(super) dialog: Option<Dialog>,
    /// Status message about the user's last action, shown until the next key press.
    pub(super) notice: String,
    /// Whether colours may be used.
    pub(super) is_coloured: bool,

    /// URL of the node; empty until it is found.
    pub(super) url: String,
    /// Connection error, while the node is unavailable.
    pub(super) connection_error: Option<String>,
    pub(super) health: Option<Health>,
    pub(super) models: Vec<DiscoveredModel>,
    pub(super) backends: Vec<BackendStatus>,
    pub(super) peers: Option<PeerListResponse>,
    /// Health check latencies, newest first; `None` for a failed check.
    pub(super) latencies: VecDeque<Option<Duration>>,
    /// Requests served per second between the last two health checks.
    pub(super) request_rate: f64,
    health_updated_at: Option<Instant>,

    pub(super) tree: ActorTreeView,
    tree_updated_at: Option<Instant>,
    pub(super) selected_actor: String,
    pub(super) table: TableState,
    pub(super) shows_details: bool,
    /// Text field for filtering actors by name; `None` unless it is being edited.
    pub(super) search: Option<LineInput>,

    pub(super) requests: RequestsView,

    pub(super) chat: ChatTabState,
    pub(super) draft: LineInput,
    pub(super) model: Option<String>,
    /// Scroll offset of the chat, in lines from the bottom.
    pub(super) chat_scroll: usize,
    /// Scroll offset of the event log view, in lines from the bottom.
    pub(super) log_scroll: usize,
    /// Node events, newest first.
    pub(super) events: VecDeque<EventFrame>,
}

impl Dashboard {
    pub(super) fn new(is_coloured: bool) -> Self {
        Self { is_coloured, ..Self::default() }
    }

    /// Applies an update from the node.
    pub(super) fn apply_node_update(&mut self, update: NodeUpdate) {
        match update {
            NodeUpdate::Connected(url) => self.url = url,
            NodeUpdate::Event(event) => {
                self.events.push_front(event);
                self.events.truncate(EVENTS_MAX);
                // Keep the view in place if the user has scrolled up.
                if self.log_scroll > 0 {
                    self.log_scroll += 1;
                }
            }
            NodeUpdate::Disconnected(error) => {
                if is_auth_error(&error) && self.dialog.is_none() && self.connection_error.is_none()
                {
                    self.open_api_token_dialog(&error, None);
                }
                self.connection_error = Some(error.to_text());
                self.record_latency(None);
            }
            NodeUpdate::Polled(response, latency) => {
                self.connection_error = None;
                match response {
                    Ok(PolledResponse::Health(health)) => self.update_health(health, latency),
                    Ok(PolledResponse::Actors(tree)) => self.update_actors(tree),
                    Ok(PolledResponse::Models(list)) => self.models = list.models,
                    Ok(PolledResponse::Backends(list)) => self.backends = list.backends,
                    Ok(PolledResponse::Peers(list)) => self.peers = Some(list),
                    Ok(PolledResponse::Requests(page)) => self.requests.page = Some(page),
                    Err(error) => self.notice = error.to_text(),
                }
            }
        }
    }

    fn update_health(&mut self, health: Health, latency: Duration) {
        let (now, served) = (Instant::now(), health.requests_served);
        let previous = self.health_updated_at.replace(now).zip(self.health.replace(health));
        if let Some((previous_at, previous)) = previous {
            // The counter resets when the node restarts.
            let delta = served.checked_sub(previous.requests_served).unwrap_or(served);
            self.request_rate =
                delta as f64 / now.duration_since(previous_at).as_secs_f64().max(0.001);
        }
        self.record_latency(Some(latency));
    }

    fn record_latency(&mut self, latency: Option<Duration>) {
        self.latencies.push_front(latency);
        self.latencies.truncate(LATENCY_SAMPLES_MAX);
    }

    fn update_actors(&mut self, ActorTree { actors }: ActorTree) {
        let now = Instant::now();
        let previous_at = self.tree_updated_at.replace(now);
        self.tree.replace_actors(actors, now.duration_since(previous_at.unwrap_or(now)));
    }

    /// Shows the result of a fault injection, or prompts for the API token if authentication failed.
    pub(super) fn show_fault_injection_outcome(
        &mut self,
        actor: String,
        outcome: Result<Value, CliError>,
    ) {
        match outcome {
            Ok(_) => self.notice = format!("injected a fault into {actor}"),
            Err(error) if is_auth_error(&error) => self.open_api_token_dialog(&error, Some(actor)),
            Err(error) => self.notice = error.to_text(),
        }
    }

    fn open_api_token_dialog(&mut self, error: &CliError, pending_fault_target: Option<String>) {
        let (input, reason) = (LineInput::default(), error.to_text());
        self.dialog = Some(Dialog::Token { input, reason, actor: pending_fault_target });
    }

    /// Handles a key press or paste. Other terminal events, such as a resize, only need a redraw.
    pub(super) fn handle_terminal_event(&mut self, event: Event) -> Option<UiAction> {
        match event {
            Event::Key(key) if key.kind != KeyEventKind::Release => self.handle_key(key),
            Event::Paste(text) => {
                if let Some(input) = self.focused_input() {
                    input.insert(&text);
                }
                None
            }
            _ => None,
        }
    }

    /// Returns the text field that has the focus, if any.
    fn focused_input(&mut self) -> Option<&mut LineInput> {
        match (&mut self.dialog, self.tab) {
            (Some(Dialog::Token { input, .. }), _) => Some(input),
            (Some(_), _) => None,
            (None, DashboardTab::Chat) => Some(&mut self.draft),
            (None, DashboardTab::Actors) => self.search.as_mut(),
            (None, _) => None,
        }
    }

    fn handle_key(&mut self, key: KeyEvent) -> Option<UiAction> {
        self.notice.clear();
        let is_ctrl_pressed = key.modifiers.contains(KeyModifiers::CONTROL);
        if is_ctrl_pressed && key.code == KeyCode::Char('c') {
            let is_streaming = self.tab == DashboardTab::Chat && self.chat.is_streaming();
            return Some(if is_streaming {
                self.cancel_streaming_answer()
            } else {
                UiAction::Quit
            });
        }
        if let Some(dialog) = self.dialog.take() {
            return self.handle_dialog_key(dialog, key);
        }
        match key.code {
            KeyCode::F(1) => self.dialog = Some(Dialog::Help),
            KeyCode::F(10) => return Some(UiAction::Quit),
            KeyCode::Tab => self.tab = self.tab.advance_by(1),
            KeyCode::BackTab => self.tab = self.tab.advance_by(DashboardTab::ALL.len() - 1),
            _ if self.tab == DashboardTab::Chat => {
                return self.handle_chat_key(key, is_ctrl_pressed);
            }
            _ if self.tab == DashboardTab::Actors && self.search.is_some() => {
                self.handle_search_key(key)
            }
            _ if self.tab == DashboardTab::Actors
                && self.handle_actors_key(key, is_ctrl_pressed) => {}
            KeyCode::Char('q') => return Some(UiAction::Quit),
            KeyCode::Char('?' | 'h') => self.dialog = Some(Dialog::Help),
            KeyCode::Char(digit @ '1'..='6') => {
                self.tab = DashboardTab::default().advance_by(digit as usize - '1' as usize);
            }
            code if self.tab == DashboardTab::Requests => self.handle_requests_key(code),
            code if self.tab == DashboardTab::Log => apply_scroll_key(&mut self.log_scroll, code),
            _ => {}
        }
        None
    }

    fn handle_dialog_key(&mut self, dialog: Dialog, key: KeyEvent) -> Option<UiAction> {
        match (dialog, key.code) {
            (Dialog::ConfirmFault(actor), KeyCode::Char('y' | 'Y')) => {
                return Some(UiAction::InjectFault(actor));
            }
            (Dialog::ConfirmCancel { id, account }, KeyCode::Char('y' | 'Y')) => {
                return Some(UiAction::CancelRequest { id, account });
            }
            // Any other key closes these.
            (Dialog::Help | Dialog::ConfirmFault(_) | Dialog::ConfirmCancel { .. }, _)
            | (_, KeyCode::Esc) => {}
            (Dialog::Token { input, actor, .. }, KeyCode::Enter) => {
                // Confirm the pending fault again, now with the token.
                self.dialog = actor.map(Dialog::ConfirmFault);
                return Some(UiAction::UseToken(input.text.trim().to_owned()));
            }
            (Dialog::Token { mut input, reason, actor }, _) => {
                input.handle_key(key);
                self.dialog = Some(Dialog::Token { input, reason, actor });
            }
        }
        None
    }

    fn handle_requests_key(&mut self, code: KeyCode) {
        match code {
            KeyCode::Up | KeyCode::Char('k') => self.requests.move_selection(-1),
            KeyCode::Down | KeyCode::Char('j') => self.requests.move_selection(1),
            KeyCode::Enter => self.requests.shows_details ^= true,
            KeyCode::Esc => self.requests.shows_details = false,
            KeyCode::F(9) | KeyCode::Char('x') => {
                let running =
                    self.requests.selected().filter(|it| it.1.state == RequestState::Running);
                self.dialog = running.map(|(_, it)| Dialog::ConfirmCancel {
                    id: it.id.clone(),
                    account: it.account.clone(),
                });
            }
            _ => {}
        }
    }

    fn handle_search_key(&mut self, key: KeyEvent) {
        let Some(mut input) = self.search.take() else { return };
        match key.code {
            // Keep the filter until it is cleared with Esc.
            KeyCode::Enter | KeyCode::Up | KeyCode::Down => return,
            KeyCode::Esc => input.text.clear(),
            _ => {
                input.handle_key(key);
                self.search = Some(input.clone());
            }
        }
        self.tree.search = input.text.to_lowercase();
    }

    /// Handles a key press in the actors view. Returns `false` if the key is not bound there.
    fn handle_actors_key(&mut self, key: KeyEvent, is_ctrl_pressed: bool) -> bool {
        let rows = self.tree.rows();
        let index =
            rows.iter().position(|row| row.actor.name == self.selected_actor).unwrap_or_default();
        let row = rows.get(index);
        let name = row.map(|row| row.actor.name.clone()).unwrap_or_default();
        let last = rows.len().saturating_sub(1);
        let new_index = match key.code {
            KeyCode::F(9) if row.is_some() => {
                self.dialog = Some(Dialog::ConfirmFault(name));
                return true;
            }
            KeyCode::Char('k') if is_ctrl_pressed && row.is_some() => {
                self.dialog = Some(Dialog::ConfirmFault(name));
                return true;
            }
            KeyCode::Up | KeyCode::Char('k') => index.saturating_sub(1),
            KeyCode::Down | KeyCode::Char('j') => index + 1,
            KeyCode::PageUp => index.saturating_sub(PAGE_LINES),
            KeyCode::PageDown => index + PAGE_LINES,
            KeyCode::Home | KeyCode::Char('g') => 0,
            KeyCode::End | KeyCode::Char('G') => last,
            KeyCode::Char(' ' | '+' | '-') | KeyCode::Left | KeyCode::Right => {
                let is_group = row.is_some_and(|row| !row.actor.children.is_empty());
                if is_group && !self.tree.folded.remove(&name) {
                    self.tree.folded.insert(name);
                }
                return true;
            }
            KeyCode::Enter => {
                self.shows_details = !self.shows_details;
                return true;
            }
            KeyCode::Esc => {
                self.shows_details = false;
                self.tree.search.clear();
                return true;
            }
            KeyCode::Char('/') | KeyCode::F(3 | 4) => {
                self.search = Some(LineInput::default());
                self.tree.search.clear();
                return true;
            }
            KeyCode::Char('s' | '>') | KeyCode::F(6) => {
                self.tree.order = self.tree.order.next();
                return true;
            }
            _ => return false,
        };
        if let Some(row) = rows.get(new_index.min(last)) {
            self.selected_actor = row.actor.name.clone();
        }
        true
    }

    fn handle_chat_key(&mut self, key: KeyEvent, is_ctrl_pressed: bool) -> Option<UiAction> {
        match key.code {
            KeyCode::Esc if self.chat.is_streaming() => {
                return Some(self.cancel_streaming_answer());
            }
            KeyCode::Esc => self.tab = DashboardTab::Node,
            KeyCode::Enter => {
                if self.draft.text.trim().is_empty() || self.chat.is_streaming() {
                    return None;
                }
                self.chat_scroll = 0;
                let text = std::mem::take(&mut self.draft).text;
                let model = self.model.as_deref().unwrap_or("auto");
                return Some(UiAction::SendChat(self.chat.submit(text, model)));
            }
            KeyCode::Char('o') if is_ctrl_pressed => self.model = self.next_selectable_model(),
            KeyCode::Char('n') if is_ctrl_pressed && !self.chat.is_streaming() => {
                self.chat.messages.clear();
            }
            KeyCode::PageUp | KeyCode::PageDown | KeyCode::Up | KeyCode::Down => {
                apply_scroll_key(&mut self.chat_scroll, key.code);
            }
            _ => self.draft.handle_key(key),
        }
        None
    }

    fn cancel_streaming_answer(&mut self) -> UiAction {
        self.chat.stop();
        UiAction::StopAnswer
    }

    /// Returns the next available model for the chat's model selector, or `None` (automatic selection) after the last
    /// one.
    fn next_selectable_model(&self) -> Option<String> {
        let mut names = self.models.iter().filter(|it| it.available).map(|it| it.name.clone());
        match &self.model {
            None => names.next(),
            Some(current) => names.skip_while(|name| name != current).nth(1),
        }
    }
}

/// Applies a navigation key to a scroll offset, measured in lines from the bottom.
fn apply_scroll_key(lines_from_bottom: &mut usize, code: KeyCode) {
    *lines_from_bottom = match code {
        KeyCode::Up | KeyCode::Char('k') => *lines_from_bottom + 1,
        KeyCode::Down | KeyCode::Char('j') => lines_from_bottom.saturating_sub(1),
        KeyCode::PageUp => *lines_from_bottom + PAGE_LINES,
        KeyCode::PageDown => lines_from_bottom.saturating_sub(PAGE_LINES),
        KeyCode::Home | KeyCode::Char('g') => usize::MAX / 2,
        KeyCode::End | KeyCode::Char('G') => 0,
        _ => *lines_from_bottom,
    };
}

fn is_auth_error(error: &CliError) -> bool {
    matches!(error, CliError::ErrorResponse { status: 401, .. } | CliError::Token(_))
}
