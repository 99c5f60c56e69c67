//! Renders `bizra top`. Text from the node or a model is escaped here. States are always spelled out, so colour is
//! never the only signal.

use std::time::Duration;

use bizra_api::actors::ActorTreeEntry;
use bizra_api::ws::EventFrame;
use bizra_terminal::printable;
use jiff::Timestamp;
use ratatui::Frame;
use ratatui::layout::{Constraint, Layout, Position, Rect};
use ratatui::style::{Color, Modifier, Style};
use ratatui::text::{Line, Span, Text};
use ratatui::widgets::{Block, Clear, Row, Sparkline, Table, TableState};

use crate::top::app::{Dashboard, DashboardTab, Dialog};
use crate::top::chat::{ChatAnswerStatus, wrap_text};
use crate::top::input::LineInput;
use crate::top::requests::{LEGEND, format_engines};
use crate::{federation, requests, show};

const HELP: &str = "\
Everywhere
  Tab, Shift-Tab      next view, previous view
  1 to 6              go to view (unless typing)
  F1 or ?             this help
  F10, q or Ctrl-C    quit

Actors and requests
  Up Down k j         select
  Space Left Right    fold and unfold a group
  Enter               details
  / or F3             find by name; Esc clears the filter
  s or F6             sort
  F9 or Ctrl-K        inject a fault; F9 or x cancels a request

Chat
  Enter               send
  Esc or Ctrl-C       stop the answer
  Ctrl-O   Ctrl-N     next model, new conversation
  PgUp PgDn           scroll";

/// Kind of status that a text shows, which selects its colour from the terminal's palette.
#[derive(Clone, Copy)]
enum StatusColor {
    Good,
    Warn,
    Bad,
    Muted,
}

fn status_style(app: &Dashboard, status_color: StatusColor) -> Style {
    let colour = match status_color {
        StatusColor::Good => Color::Green,
        StatusColor::Warn => Color::Yellow,
        StatusColor::Bad => Color::Red,
        StatusColor::Muted => Color::DarkGray,
    };
    match (app.is_coloured, status_color) {
        (true, _) => Style::new().fg(colour),
        (false, StatusColor::Bad) => Style::new().add_modifier(Modifier::BOLD),
        (false, _) => Style::new(),
    }
}

const BOLD: Style = Style::new().add_modifier(Modifier::BOLD);
const REVERSED: Style = Style::new().add_modifier(Modifier::REVERSED);

pub(super) fn draw(frame: &mut Frame<'_>, app: &mut Dashboard) {
    let error_banner =
        app.connection_error.as_ref().map(|reason| format!("No response, retrying: {reason}"));
    let width = usize::from(frame.area().width);
    let error_banner = error_banner.map(|text| wrap_text(&text, width)).unwrap_or_default();
    let banner_height = u16::try_from(error_banner.len()).unwrap_or(u16::MAX).min(4);
    let [header, tabs, banner, body, footer] = Layout::vertical([
        Constraint::Length(1),
        Constraint::Length(1),
        Constraint::Length(banner_height),
        Constraint::Min(0),
        Constraint::Length(1),
    ])
    .areas(frame.area());
    draw_header(frame, header, app);
    let tabs_line = DashboardTab::ALL.iter().enumerate().flat_map(|(index, (tab, name))| {
        let style = if *tab == app.tab { BOLD.patch(REVERSED) } else { Style::new() };
        [Span::styled(format!(" {} {name} ", index + 1), style), Span::raw(" ")]
    });
    frame.render_widget(Line::from_iter(tabs_line), tabs);
    let error_banner = Text::from_iter(error_banner).style(status_style(app, StatusColor::Bad));
    frame.render_widget(error_banner, banner);
    match app.tab {
        DashboardTab::Node => draw_node_status(frame, body, app),
        DashboardTab::Actors => draw_actors(frame, body, app),
        DashboardTab::Chat => draw_chat(frame, body, app),
        DashboardTab::Machines => draw_peer_table(frame, body, app),
        DashboardTab::Log => draw_event_log(frame, body, app),
        DashboardTab::Requests => draw_requests(frame, body, app),
    }
    draw_footer(frame, footer, app);
    draw_dialog(frame, app);
}

fn draw_header(frame: &mut Frame<'_>, area: Rect, app: &Dashboard) {
    let version = app.health.as_ref().map_or("", |it| &it.version);
    let status = match (&app.connection_error, &app.health) {
        (Some(_), _) => "no response".to_owned(),
        (None, Some(it)) => {
            format!("{}, up {}", it.status, show::format_seconds(it.uptime_seconds))
        }
        (None, None) => "connecting".to_owned(),
    };
    let left = printable::escape_line(&format!(" bizra {version}  {status}"));
    let right = format!("{} ", printable::escape_line(&app.url));
    let padding = usize::from(area.width).saturating_sub(left.len() + right.len()).max(1);
    let line = format!("{left}{}{right}", " ".repeat(padding));
    frame.render_widget(Line::styled(line, REVERSED), area);
}

/// Draws the key hints for the current view, or the result of the last action.
fn draw_footer(frame: &mut Frame<'_>, area: Rect, app: &Dashboard) {
    if !app.notice.is_empty() {
        return frame.render_widget(Line::styled(printable::escape_line(&app.notice), BOLD), area);
    }
    if let (DashboardTab::Actors, Some(search)) = (app.tab, &app.search) {
        return draw_input(frame, area, "Find: ", search, false);
    }
    let keys: &[(&str, &str)] = match app.tab {
        DashboardTab::Node | DashboardTab::Machines => {
            &[("Tab", "next view"), ("?", "help"), ("q", "quit")]
        }
        DashboardTab::Actors => &[
            ("Enter", "details"),
            ("Space", "fold"),
            ("/", "find"),
            ("s", "sort"),
            ("F9", "fail"),
            ("?", "help"),
            ("q", "quit"),
        ],
        DashboardTab::Chat if app.chat.is_streaming() => &[("Esc", "stop"), ("PgUp", "scroll")],
        DashboardTab::Chat => &[
            ("Enter", "send"),
            ("^O", "model"),
            ("^N", "new"),
            ("PgUp", "scroll"),
            ("Tab", "next view"),
            ("F1", "help"),
        ],
        DashboardTab::Requests => {
            &[("Enter", "details"), ("x", "cancel"), ("?", "help"), ("q", "quit")]
        }
        DashboardTab::Log => &[("PgUp", "scroll"), ("End", "latest"), ("?", "help"), ("q", "quit")],
    };
    let spans = keys.iter().flat_map(|(key, action)| {
        [Span::styled(format!(" {key} "), REVERSED), Span::raw(format!(" {action}  "))]
    });
    frame.render_widget(Line::from_iter(spans), area);
}

fn draw_node_status(frame: &mut Frame<'_>, area: Rect, app: &Dashboard) {
    let Some(health) = &app.health else { return };
    let status_color = match health.status.as_str() {
        "healthy" => StatusColor::Good,
        "degraded" => StatusColor::Warn,
        _ => StatusColor::Bad,
    };
    // The status, then one line per reason.
    let reasons = show::format_health(health);
    let mut lines = Vec::new();
    for (index, reason) in reasons.lines().enumerate() {
        let (name, style) = if index == 0 {
            ("Health", status_style(app, status_color))
        } else {
            ("", Style::new())
        };
        let reason = Span::styled(reason.trim().to_owned(), style);
        lines.push(Line::from(vec![Span::raw(format!("{name:<10}")), reason]));
    }
    let (served, failed, rate) = (health.requests_served, health.requests_failed, app.request_rate);
    lines.push(Line::raw(format!("Requests  {served} served, {rate:.1} per second")));
    let failed_style = if failed > 0 { status_style(app, StatusColor::Bad) } else { Style::new() };
    let failed = Span::styled(format!("{failed} failed"), failed_style);
    lines.push(Line::from(vec![Span::raw(" ".repeat(10)), failed]));
    let latency = match app.latencies.front() {
        Some(Some(latency)) => format!("{:.1} ms", as_millis_f64(*latency)),
        _ => String::new(),
    };
    lines.push(Line::raw(format!("Latency   {latency}")));
    let height = u16::try_from(lines.len()).unwrap_or(u16::MAX);
    let [summary_area, _, tables] =
        Layout::vertical([Constraint::Length(height), Constraint::Length(1), Constraint::Min(0)])
            .areas(area);
    frame.render_widget(Text::from(lines), summary_area);
    // Sparkline of recent latencies, scaled to their maximum.
    let sparkline_area =
        Rect { x: 22, y: summary_area.bottom().saturating_sub(1), width: area.width, height: 1 };
    let latencies_us =
        app.latencies.iter().map(|latency| latency.map(|it| it.as_micros().max(1) as u64));
    let sparkline = Sparkline::default().data(latencies_us).absent_value_symbol("x");
    frame.render_widget(
        sparkline.absent_value_style(status_style(app, StatusColor::Bad)),
        sparkline_area.intersection(area),
    );
    let models =
        app.models.iter().map(|it| show::row![it.name, it.backend, show::model_state(it), it.note]);
    let models = show::format_rows(&["MODEL", "RUNS ON", "STATE", "NOTE"], models);
    let header = ["BACKEND", "RUNNING", "WAITING", "FIRST TOKEN MS", "P95 MS", "LAST ERROR"];
    let backends = app.backends.iter().map(|it| {
        show::row![it.name, it.in_flight, it.queued, it.ttft_ms_p50, it.ttft_ms_p95, it.last_error]
    });
    let text = format!("{models}\n{}", show::format_rows(&header, backends));
    frame.render_widget(bold_headers(&text), tables);
}

/// Styles table headers in bold: the first line, and each line after an empty one.
fn bold_headers(text: &str) -> Text<'static> {
    let mut is_header = true;
    let lines = text.lines().map(|line| {
        let style = if is_header { BOLD } else { Style::new() };
        is_header = line.is_empty();
        Line::styled(line.to_owned(), style)
    });
    lines.collect()
}

fn draw_actors(frame: &mut Frame<'_>, area: Rect, app: &mut Dashboard) {
    let rows = app.tree.rows();
    let index =
        rows.iter().position(|row| row.actor.name == app.selected_actor).unwrap_or_default();
    let details =
        rows.get(index).filter(|_| app.shows_details).map(|row| format_actor_details(row.actor));
    let details = details.unwrap_or_default();
    let height = u16::try_from(details.lines.len()).unwrap_or(u16::MAX).min(area.height / 2);
    let [table_area, details_area] =
        Layout::vertical([Constraint::Min(0), Constraint::Length(height)]).areas(area);
    let table_rows = rows.iter().map(|row| {
        let ActorTreeEntry { state, restarts, queue_depth, queue_depth_max, .. } = row.actor;
        let status_color = match state.as_str() {
            "running" => StatusColor::Good,
            "failed" | "stopped" => StatusColor::Bad,
            _ => StatusColor::Warn,
        };
        let fold_marker = match (row.actor.children.is_empty(), row.is_folded) {
            (true, _) => " ",
            (false, true) => "+",
            (false, false) => "-",
        };
        let mark = if row.actor.critical { " *" } else { "" };
        let name = printable::escape_line(&row.actor.name);
        Row::new([
            Line::raw(format!("{}{fold_marker} {name}{mark}", "  ".repeat(row.depth))),
            Line::styled(printable::escape_line(state), status_style(app, status_color)),
            Line::raw(row.actor.uptime_seconds.map(show::format_seconds).unwrap_or_default()),
            Line::raw(restarts.to_string()).right_aligned(),
            Line::raw(format!("{queue_depth}/{queue_depth_max}")).right_aligned(),
            Line::raw(format!("{:.1}", app.tree.messages_per_second(row.actor))).right_aligned(),
        ])
    });
    let headers = ["  ACTOR", "STATE", "UP", "RESTARTS", "QUEUE", "MESSAGES/S"];
    let headers = headers.iter().enumerate().map(|(index, name)| {
        let line = Line::raw(*name);
        if index < 3 { line } else { line.right_aligned() }
    });
    let widths = [
        Constraint::Min(22),
        Constraint::Length(10),
        Constraint::Length(6),
        Constraint::Length(8),
        Constraint::Length(10),
        Constraint::Length(10),
    ];
    let table = Table::new(table_rows, widths).header(Row::new(headers).style(BOLD));
    let mut state = std::mem::take(&mut app.table);
    state.select(Some(index));
    frame.render_stateful_widget(table.row_highlight_style(REVERSED), table_area, &mut state);
    frame.render_widget(details, details_area);
    let badge = match (app.tree.search.as_str(), app.tree.order.name()) {
        ("", "start") => String::new(),
        ("", order) => format!(" by {order} "),
        (search, _) => format!(" with {:?} ", printable::escape_line(search)),
    };
    // Placed in an unused part of the header row.
    let badge = Line::from(Span::styled(badge, REVERSED)).right_aligned();
    let [_, badge_area] = Layout::horizontal([Constraint::Length(10), Constraint::Length(20)])
        .areas(Rect { height: table_area.height.min(1), ..table_area });
    frame.render_widget(badge, badge_area);
    app.table = state;
}

/// Formats an actor's details: current message, waiting callers, failures and message statistics.
fn format_actor_details(actor: &ActorTreeEntry) -> Text<'static> {
    let current_message =
        actor.handling.as_deref().map_or("nothing".to_owned(), printable::escape_line);
    let name = printable::escape_line(&actor.name);
    let title =
        format!("{name}: started {} times, now handles {current_message}", actor.incarnation);
    let mut lines = vec![Line::raw(""), Line::styled(title, BOLD)];
    lines.extend(actor.pid.map(|pid| Line::raw(format!("  process {pid}"))));
    for (caller, calls) in &actor.callers {
        lines.push(Line::raw(format!(
            "  {} is waiting for a reply ({calls})",
            printable::escape_line(caller)
        )));
    }
    for failure in &actor.failures {
        let time = format_time(failure.at_ms);
        let reason = printable::escape_line(&format!("{}: {}", failure.class, failure.reason));
        lines.push(Line::raw(format!("  {time} UTC  {reason}")));
    }
    if actor.failures.is_empty() {
        lines.push(Line::raw("  no failures"));
    }
    let mut rows = vec![["  MESSAGE", "HANDLED", "MEAN MS"].map(str::to_owned).to_vec()];
    for kind in &actor.handled {
        #[expect(clippy::cast_precision_loss, reason = "a mean is rounded anyway")]
        let mean_ms = kind.seconds * 1000.0 / kind.count.max(1) as f64;
        rows.push(vec![
            format!("  {}", kind.kind),
            kind.count.to_string(),
            format!("{mean_ms:.3}"),
        ]);
    }
    if rows.len() > 1 {
        lines.extend(bold_headers(&show::format_table(&rows)).lines);
    }
    Text::from(lines)
}

fn draw_chat(frame: &mut Frame<'_>, area: Rect, app: &mut Dashboard) {
    let [history_area, model_area, input_area] =
        Layout::vertical([Constraint::Min(0), Constraint::Length(1), Constraint::Length(1)])
            .areas(area);
    let width = usize::from(history_area.width);
    let mut lines: Vec<Line<'_>> = Vec::new();
    for message in &app.chat.messages {
        if message.is_user {
            let text = wrap_text(&format!("> {}", message.text), width);
            lines.extend(text.into_iter().map(|line| Line::styled(line, BOLD)));
            continue;
        }
        if !message.text.is_empty() {
            lines.extend(wrap_text(&message.text, width).into_iter().map(Line::raw));
        }
        let (status_text, status_color) = match &message.status {
            ChatAnswerStatus::Pending if message.text.is_empty() => {
                (app.chat.wait.as_deref().unwrap_or("waiting for the model"), StatusColor::Muted)
            }
            ChatAnswerStatus::Pending => ("", StatusColor::Muted),
            ChatAnswerStatus::Complete(status_text, true) => {
                (status_text.as_str(), StatusColor::Good)
            }
            ChatAnswerStatus::Complete(status_text, false) => {
                (status_text.as_str(), StatusColor::Bad)
            }
            ChatAnswerStatus::Stopped => {
                ("stopped; an incomplete answer has no proof", StatusColor::Warn)
            }
            ChatAnswerStatus::Failed(reason) => (reason.as_str(), StatusColor::Bad),
        };
        let status_text = wrap_text(status_text, width).into_iter();
        lines.extend(status_text.map(|line| Line::styled(line, status_style(app, status_color))));
        lines.push(Line::raw(""));
    }
    if lines.is_empty() {
        lines.push(Line::raw(
            "Answers are signed. They may come from this node, a peer or a cloud provider.",
        ));
    }
    let visible = visible_lines(lines, usize::from(history_area.height), &mut app.chat_scroll);
    frame.render_widget(visible, history_area);
    let model_name = app.model.as_deref().unwrap_or("any model");
    let line = format!("{} (^O)", printable::escape_line(model_name));
    frame.render_widget(Line::styled(line, status_style(app, StatusColor::Muted)), model_area);
    draw_input(frame, input_area, "> ", &app.draft, false);
}

/// Returns the `height` lines to display at the scroll offset `lines_from_bottom`, and clamps that offset.
fn visible_lines<'a>(
    mut lines: Vec<Line<'a>>,
    height: usize,
    lines_from_bottom: &mut usize,
) -> Text<'a> {
    *lines_from_bottom = (*lines_from_bottom).min(lines.len().saturating_sub(height));
    lines.truncate(lines.len() - *lines_from_bottom);
    lines.drain(..lines.len().saturating_sub(height));
    Text::from(lines)
}

fn draw_requests(frame: &mut Frame<'_>, area: Rect, app: &Dashboard) {
    if app.requests.page.is_none() {
        return frame
            .render_widget("Requests are shown only with the node's token or an API key.", area);
    }
    let (engines, selected) = (format_engines(&app.models), app.requests.selected());
    let details = selected.filter(|_| app.requests.shows_details).map(|it| requests::explain(it.1));
    let details = details.map_or(vec![LEGEND.to_owned()], |it| wrap_text(&it, area.width.into()));
    let height =
        |lines: usize, max: u16| Constraint::Length(u16::try_from(lines).unwrap_or(max).min(max));
    let [engines_area, table_area, details_area] = Layout::vertical([
        height(engines.lines().count(), area.height / 4),
        Constraint::Min(0),
        height(details.len(), area.height.saturating_sub(6)),
    ])
    .areas(area);
    frame.render_widget(Text::raw(engines), engines_area);
    let table = app.requests.format_table();
    let mut rows = table.lines().map(|it| Row::new([it]));
    let header = rows.next().unwrap_or_default().style(BOLD);
    let table =
        Table::new(rows, [Constraint::Fill(1)]).header(header).row_highlight_style(REVERSED);
    let mut state = TableState::new().with_selected(selected.map(|it| it.0));
    // A header panics outside the screen.
    if table_area.height > 1 {
        frame.render_stateful_widget(table, table_area, &mut state);
    }
    frame.render_widget(Text::from_iter(details), details_area);
}

fn draw_peer_table(frame: &mut Frame<'_>, area: Rect, app: &Dashboard) {
    let text = match &app.peers {
        Some(list) if !list.peers.is_empty() => bold_headers(&federation::format_peer_table(list)),
        _ => Text::raw("This node has no peers. `bizra invite` lets another machine join."),
    };
    frame.render_widget(text, area);
}

fn draw_event_log(frame: &mut Frame<'_>, area: Rect, app: &mut Dashboard) {
    if app.events.is_empty() {
        return frame.render_widget("No events yet.", area);
    }
    let lines = app.events.iter().rev().map(|event| {
        let status_color = match event.data["what"].as_str() {
            Some("failed" | "refused" | "unreachable" | "bad_answer") => StatusColor::Bad,
            _ => return Line::raw(format_event(event)),
        };
        Line::styled(format_event(event), status_style(app, status_color))
    });
    let lines = lines.collect();
    frame.render_widget(visible_lines(lines, usize::from(area.height), &mut app.log_scroll), area);
}

/// Formats an event as one line: time, topic, kind and remaining fields.
fn format_event(event: &EventFrame) -> String {
    let data = event.data.as_object();
    let fields =
        data.into_iter().flatten().filter(|(key, value)| *key != "what" && !value.is_null());
    let fields: Vec<_> = fields
        .map(|(key, value)| match key.as_str() {
            "name" | "reason" | "id" => show::format_json_for_terminal(value),
            key => {
                format!(
                    "{} {}",
                    printable::escape_line(&key.replace('_', " ")),
                    show::format_json_for_terminal(value)
                )
            }
        })
        .collect();
    let (time, topic) = (format_time(event.at), printable::escape_line(&event.topic));
    let kind = show::format_json_for_terminal(&event.data["what"]);
    format!("{time} {topic:<10} {}: {}", kind.replace('_', " "), fields.join(", "))
}

fn draw_dialog(frame: &mut Frame<'_>, app: &Dashboard) {
    let Some(dialog) = &app.dialog else { return };
    let (title, text) = match dialog {
        Dialog::Help => (" Keys ", HELP.to_owned()),
        Dialog::ConfirmFault(actor) => {
            let actor = printable::escape_line(actor);
            let restarted_by =
                if actor.contains(':') { "the next request" } else { "its supervisor" };
            (
                " Make it fail? ",
                format!(
                    "{actor} fails, and {restarted_by} restarts it.\n\ny: confirm    any other key: cancel"
                ),
            )
        }
        Dialog::ConfirmCancel { account, .. } => {
            let account = printable::escape_line(account);
            (
                " Cancel it? ",
                format!(
                    "The request of {account} ends with an error.\n\ny: confirm    any other key: keep it"
                ),
            )
        }
        Dialog::Token { reason, .. } => {
            let hint = "Run `bizra token` on the node's machine to print it. Esc: skip.";
            (" API token required ", format!("{}\n{hint}\n\n", printable::escape_line(reason)))
        }
    };
    let area = frame.area();
    let width = area.width.min(64);
    let lines = wrap_text(&text, usize::from(width.saturating_sub(4)));
    let height = u16::try_from(lines.len() + 2).unwrap_or(u16::MAX).min(area.height);
    let dialog_area =
        Rect { x: (area.width - width) / 2, y: (area.height - height) / 2, width, height };
    let block = Block::bordered().title(Span::styled(title, BOLD));
    let inner = block.inner(dialog_area);
    frame.render_widget(Clear, dialog_area);
    frame.render_widget(block, dialog_area);
    let inner = Rect { x: inner.x + 1, width: inner.width.saturating_sub(2), ..inner };
    frame.render_widget(Text::from_iter(lines), inner);
    if let Dialog::Token { input, .. } = dialog {
        let input_area = Rect { y: inner.bottom().saturating_sub(1), height: 1, ..inner };
        draw_input(frame, input_area, "Token: ", input, true);
    }
}

/// Draws a text field and places the cursor in it.
fn draw_input(frame: &mut Frame<'_>, area: Rect, label: &str, input: &LineInput, is_secret: bool) {
    let width = usize::from(area.width).saturating_sub(label.len());
    let (mut text, column) = input.visible_text(width);
    if is_secret {
        text = "*".repeat(text.chars().count());
    }
    frame.render_widget(Line::raw(format!("{label}{text}")), area);
    let column = u16::try_from(label.len() + column).unwrap_or(u16::MAX);
    let x = area.x.saturating_add(column).min(area.right().saturating_sub(1));
    frame.set_cursor_position(Position { x, y: area.y });
}

/// Formats Unix milliseconds as `HH:MM:SS` in UTC.
fn format_time(at_ms: u64) -> String {
    let at = Timestamp::from_millisecond(at_ms.cast_signed()).unwrap_or_default();
    at.strftime("%H:%M:%S").to_string()
}

fn as_millis_f64(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1000.0
}

#[cfg(test)]
mod tests {
    use bizra_api::requests::RequestPage;
    use bizra_domain::request_record::{Phase, PhaseTimes, RequestRecord};
    use bizra_terminal::error::CliError;
    use ratatui::Terminal;
    use ratatui::backend::TestBackend;
    use ratatui::crossterm::event::{Event, KeyCode, KeyModifiers};
    use serde_json::{Value, from_value, json};

    use super::*;
    use crate::top::feed::{NodeUpdate, PolledResponse};

    /// Model name with a clear-screen escape sequence and a bidi override.
    const MODEL: &str = "smol\u{1b}[2J\u{202e}";

    fn app() -> Dashboard {
        let mut app = Dashboard::new(false);
        let actor = |name: &str, state: &str, children: Value| {
            json!({
                "name": name, "state": state, "incarnation": 2, "uptime_seconds": 90.0, "restarts": 1,
                "queue_depth": 3, "queue_depth_max": 256, "critical": name == "identity",
                "handled": [{ "kind": "Sign", "count": 4, "seconds": 0.002 }],
                "failures": [{ "class": "panic", "reason": "a\nb", "at_ms": 1_767_225_600_123_i64 }],
                "children": children, "callers": {}, "processes": [],
            })
        };
        let children = json!([actor("edge", "restarting", json!([]))]);
        let actors =
            [actor("identity", "running", json!([])), actor("inference", "running", children)];
        let health = json!({
            "status": "degraded", "version": "0.1.0", "uptime_seconds": 90.0, "requests_served": 1234,
            "requests_failed": 2, "inference_ready": true, "reason": "the disk is nearly full",
            "actors": { "edge": "restarting", "identity": "running" },
        });
        let model = json!({
            "name": MODEL, "backend": "edge", "available": true, "loaded": true, "tier": "Edge",
            "calls_tools": false, "reads_images": false, "decides": false, "capabilities": [], "last_seen": 0,
            "gpu_bytes": 6_000_000_000_u64,
            "engine": { "slots": 4, "running": 1, "kv_capacity_tokens": 8192, "kv_running_tokens": 2048,
                "kv_idle_tokens": 1024, "gpu_total_bytes": 24_000_000_000_u64 },
        });
        let backend = json!({
            "name": "edge", "in_flight": 1, "queued": 0, "ttft_ms_p50": 12.5, "kind": "edge",
            "tier": "Edge", "breaker": "closed", "parallel": 1,
        });
        let peer = json!({
            "name": "attic", "state": "alive", "rtt_ms": 1.5, "models": [MODEL], "role": "admin",
            "node_id": "", "address": "", "blocked": false, "relayed": false, "last_seen": 0,
            "bad_answers": 0, "checked_answers": 0, "mismatched_answers": 0,
        });
        let event = json!({ "topic": "actors", "seq": 1, "at": 1_767_225_600_123_i64,
            "data": { "name": "edge", "what": "failed", "incarnation": 1, "reason": "no\r more" } });
        let request = RequestRecord {
            account: "ann".to_owned(),
            model: Some(MODEL.to_owned()),
            phase: Phase::Prefill,
            waiting_for: Some("reading the prompt".to_owned()),
            times: PhaseTimes { queued_ms: 3000.0, prefill_ms: 1000.0, ..PhaseTimes::default() },
            ..RequestRecord::default()
        };
        app.requests.page = Some(RequestPage { running: vec![request], ..RequestPage::default() });
        app.apply_node_update(NodeUpdate::Connected("http://127.0.0.1:3001".to_owned()));
        app.apply_node_update(NodeUpdate::Event(from_value(event).unwrap()));
        for response in [
            PolledResponse::Health(from_value(health).unwrap()),
            PolledResponse::Actors(from_value(json!({ "actors": actors })).unwrap()),
            PolledResponse::Models(from_value(json!({ "models": [model] })).unwrap()),
            PolledResponse::Backends(from_value(json!({ "backends": [backend] })).unwrap()),
            PolledResponse::Peers(from_value(json!({ "peers": [peer] })).unwrap()),
        ] {
            app.apply_node_update(NodeUpdate::Polled(Ok(response), Duration::from_micros(2100)));
        }
        app.chat.submit(format!("What is {MODEL}?"), "auto");
        app
    }

    fn press(app: &mut Dashboard, code: KeyCode) {
        app.handle_terminal_event(Event::Key(ratatui::crossterm::event::KeyEvent::new(
            code,
            KeyModifiers::NONE,
        )));
    }

    fn screen(app: &mut Dashboard, width: u16, height: u16) -> String {
        let mut terminal = Terminal::new(TestBackend::new(width, height)).unwrap();
        terminal.draw(|frame| draw(frame, app)).unwrap();
        let cells = terminal.backend().buffer().content();
        let rows = cells.chunks(usize::from(width)).map(|row| {
            let row: String = row.iter().map(|cell| cell.symbol()).collect();
            format!("{}\n", row.trim_end())
        });
        rows.collect()
    }

    /// Compares with the committed screens, or writes them with `BIZRA_RENEW_SCREENS=1`.
    #[test]
    fn every_tab_matches_its_snapshot_at_two_sizes() {
        for (width, height) in [(80, 24), (120, 30)] {
            let mut snapshot = String::new();
            let mut app = app();
            for (tab, name) in DashboardTab::ALL {
                app.tab = tab;
                app.shows_details = true;
                let screen = screen(&mut app, width, height);
                snapshot.push_str(&format!("==== {name}\n{screen}"));
            }
            app.tab = DashboardTab::Actors;
            press(&mut app, KeyCode::F(9));
            snapshot.push_str(&format!("==== Question\n{}", screen(&mut app, width, height)));
            press(&mut app, KeyCode::Esc);
            press(&mut app, KeyCode::F(1));
            snapshot.push_str(&format!("==== Help\n{}", screen(&mut app, width, height)));
            assert!(snapshot.chars().all(|c| c == '\n' || !c.is_control()), "{snapshot}");
            let name = format!("tests/golden/top-{width}x{height}.txt");
            let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join(name);
            if std::env::var_os("BIZRA_RENEW_SCREENS").is_some() {
                std::fs::write(&path, &snapshot).unwrap();
            }
            assert_eq!(snapshot, std::fs::read_to_string(path).unwrap());
        }
    }

    #[test]
    fn extreme_terminal_sizes_do_not_panic() {
        let mut app = app();
        app.apply_node_update(NodeUpdate::Disconnected(CliError::Usage("gone".to_owned())));
        for (width, height) in [(1, 1), (3, 2), (10, 5), (500, 3), (2, 200)] {
            for (tab, _) in DashboardTab::ALL {
                app.tab = tab;
                screen(&mut app, width, height);
                press(&mut app, KeyCode::F(1));
                screen(&mut app, width, height);
                press(&mut app, KeyCode::Esc);
            }
        }
    }
}
