//! End-to-end tests of `bizra top` in a pseudo-terminal.

use std::fmt::Write as _;
use std::fs::File;
use std::io::{Read, Write};
use std::num::NonZeroU16;
use std::path::Path;
use std::process::{Child, Command};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bizra_omega::node;
use rustix::process::{Pid, Signal, kill_process};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};
use serde_json::json;
use vt100::{Color, Parser, Screen};

use crate::live::programs::BIZRA;
use crate::live::{Client, Process, SECOND, open_pty};
use crate::real_model::config_with_engine;

/// A running `bizra` and its emulated screen.
pub(super) struct Terminal {
    child: Child,
    pty_master: File,
    pty_slave: File,
    parser: Arc<Mutex<Parser>>,
    reader: JoinHandle<()>,
}

impl Terminal {
    fn run_top(data_dir: &Path, columns: u16, rows: u16, environment: &[(&str, &str)]) -> Self {
        Self::run(&["top"], data_dir, columns, rows, environment)
    }

    pub(super) fn run(
        args: &[&str],
        data_dir: &Path,
        columns: u16,
        rows: u16,
        environment: &[(&str, &str)],
    ) -> Self {
        let (pty_master, open_slave) = open_pty();
        let pty_slave = open_slave();
        let size = Winsize { ws_row: rows, ws_col: columns, ws_xpixel: 0, ws_ypixel: 0 };
        tcsetwinsize(&pty_slave, size).unwrap();
        // Start a new session, so that its controlling terminal is this one and not the test runner's.
        let mut command = Command::new("setsid");
        command.args(["--ctty", BIZRA.as_str()]).args(args).env_clear();
        command.env("BIZRA_DATA_DIR", data_dir).env("TERM", "xterm-256color");
        command.env("PATH", std::env::var_os("PATH").unwrap()).envs(environment.iter().copied());
        command.stdin(open_slave()).stdout(open_slave()).stderr(open_slave());
        let child = command.spawn().unwrap();
        let size = |length| NonZeroU16::new(length).unwrap();
        let parser = Arc::new(Mutex::new(Parser::new(size(rows), size(columns), 0)));
        let (mut source, reader_parser) = (pty_master.try_clone().unwrap(), parser.clone());
        let reader = std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(count @ 1..) = source.read(&mut bytes) {
                reader_parser.lock().unwrap().process(&bytes[..count]);
            }
        });
        Self { child, pty_master, pty_slave, parser, reader }
    }

    fn text(&self) -> String {
        self.parser.lock().unwrap().screen().contents()
    }

    /// Waits until the screen contains all of `parts`.
    pub(super) async fn wait_for_text(&self, parts: &[&str]) {
        self.wait_until(|text| parts.iter().all(|part| text.contains(part))).await;
    }

    /// Waits until the screen's text satisfies `is_expected`.
    pub(super) async fn wait_until(&self, is_expected: impl Fn(&str) -> bool) {
        let started_at = Instant::now();
        while !is_expected(&self.text()) {
            assert!(started_at.elapsed() < 90 * SECOND, "the screen still shows:\n{}", self.text());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(super) fn press(&mut self, keys: &str) {
        self.pty_master.write_all(keys.as_bytes()).unwrap();
    }

    /// Waits for the process to exit, asserts that the terminal was restored, and returns the exit code.
    pub(super) async fn wait_for_exit(mut self) -> i32 {
        let exit_task = tokio::task::spawn_blocking(move || (self.child.wait().unwrap(), self));
        let (status, this) = tokio::time::timeout(60 * SECOND, exit_task).await.unwrap().unwrap();
        let modes = tcgetattr(&this.pty_slave).unwrap().local_modes;
        assert!(modes.contains(LocalModes::ICANON | LocalModes::ECHO), "{modes:?}");
        drop(this.pty_slave);
        this.reader.join().unwrap();
        let parser = this.parser.lock().unwrap();
        let screen = parser.screen();
        assert!(!screen.alternate_screen() && !screen.hide_cursor() && !screen.bracketed_paste());
        status.code().unwrap()
    }
}

/// Iterates over all cells of a screen.
fn cells(screen: &Screen) -> impl Iterator<Item = &vt100::Cell> {
    let (rows, columns) = screen.size();
    (0..rows.get())
        .flat_map(move |row| (0..columns.get()).filter_map(move |column| screen.cell(row, column)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_injects_a_fault_and_shows_a_signed_answer() {
    let temp_dir = tempfile::tempdir().unwrap();
    let _process = Process::start(temp_dir.path()).await;
    let mut top = Terminal::run_top(temp_dir.path(), 80, 24, &[]);
    top.wait_for_text(&["healthy, up", "Requests", "bizra-demo", "edge"]).await;
    top.press("2");
    top.wait_for_text(&["MESSAGES/S", "identity *", "- inference"]).await;
    top.press(" \x1b[B\r");
    top.wait_for_text(&["identity: started 1 times", "no failures"]).await;
    top.press("\x0b");
    top.wait_for_text(&["Make it fail?", "identity fails"]).await;
    top.press("y");
    top.wait_for_text(&["identity: started 2 times", "error: injected test fault"]).await;
    top.press("/edge");
    top.wait_for_text(&["Find: edge", "- inference"]).await;
    assert!(!top.text().contains("gate-chain"));
    top.press("\x1b");
    top.wait_for_text(&["gate-chain"]).await;
    top.press("\tThe function\r");
    top.wait_for_text(&["> The function"]).await;
    top.wait_for_text(&["proof pci_", " valid, "]).await;
    top.press("\t");
    top.wait_for_text(&["This node has no peers"]).await;
    top.press("5");
    top.wait_for_text(&["identity, ", "injected test fault", "envelopes"]).await;
    top.press("q");
    assert_eq!(top.wait_for_exit().await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_dashboard_reconnects_after_the_node_restarts() {
    let temp_dir = tempfile::tempdir().unwrap();
    let mut top = Terminal::run_top(temp_dir.path(), 120, 36, &[("NO_COLOR", "1")]);
    top.wait_for_text(&["No response, retrying", "no node runs on"]).await;
    let mut process = Process::start(temp_dir.path()).await;
    top.wait_for_text(&["healthy, up"]).await;
    process.child.kill().await.unwrap();
    top.wait_for_text(&["No response, retrying"]).await;
    let _process = Process::start(temp_dir.path()).await;
    top.wait_for_text(&["healthy, up"]).await;
    let is_plain = |cell: &vt100::Cell| cell.fgcolor() == Color::Default;
    assert!(cells(top.parser.lock().unwrap().screen()).all(is_plain));
    top.press("\x03");
    assert_eq!(top.wait_for_exit().await, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_terminal_is_restored_after_a_signal() {
    let temp_dir = tempfile::tempdir().unwrap();
    for signal in [Signal::TERM, Signal::HUP, Signal::INT] {
        let top = Terminal::run_top(temp_dir.path(), 80, 24, &[]);
        top.wait_for_text(&["No response"]).await;
        let id = Pid::from_raw(i32::try_from(top.child.id()).unwrap()).unwrap();
        kill_process(id, signal).unwrap();
        assert_eq!(top.wait_for_exit().await, 130, "{signal:?}");
    }
}

#[test]
fn without_a_terminal_alternatives_are_suggested() {
    let home = tempfile::tempdir().unwrap();
    let (code, stdout, stderr) = super::bizra(home.path(), &["top"]);
    assert!(code == 2 && stdout.is_empty() && stderr.contains("needs a terminal"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "cargo xtask screenshots runs it, which writes to docs/images"]
async fn the_readme_shows_the_dashboard_as_it_is() {
    const MODEL: &str = "smollm2-135m-instruct";
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let node = node::start(config_with_engine(dir, crate::tools::llama_server())).await.unwrap();
    let client = Client::new(node.address(), dir);
    assert_eq!(client.post("/models/pull", &json!({ "name": MODEL })).await.0, 200);
    let mut top = Terminal::run_top(dir, 100, 26, &[]);
    top.wait_for_text(&[MODEL]).await;
    top.press("2jjj");
    for actor in ["gate-chain", "envelope"] {
        assert_eq!(client.post(&format!("/actors/{actor}/stop"), &json!({})).await.0, 200);
    }
    top.press("\r");
    top.wait_for_text(&["envelope: started 2 times", "injected"]).await;
    let image = svg(top.parser.lock().unwrap().screen());
    std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/images/top.svg"), image).unwrap();
    top.press("q");
    assert_eq!(top.wait_for_exit().await, 0);
    node.shutdown().await;
}

/// Width and height of a character cell in the SVG, in pixels.
const CELL_SIZE: (usize, usize) = (9, 19);
const MARGIN: usize = 14;

/// Renders a screen as an SVG that suits both light and dark pages.
fn svg(screen: &Screen) -> String {
    let (rows, columns) = screen.size();
    let (width, height) = (usize::from(columns.get()), usize::from(rows.get()));
    let mut elements = String::new();
    for row in 0..rows.get() {
        let mut column = 0;
        while column < columns.get() {
            let class = |column| {
                let cell = screen.cell(row, column).unwrap();
                let colour = match cell.fgcolor() {
                    Color::Idx(1 | 9) => "bad",
                    Color::Idx(2 | 10) => "good",
                    Color::Idx(3 | 11) => "warn",
                    Color::Idx(_) | Color::Rgb(..) => "quiet",
                    Color::Default => "text",
                };
                let weight = if cell.bold() { " bold" } else { "" };
                let inverse = if cell.inverse() { " inverse" } else { "" };
                format!("{colour}{weight}{inverse}")
            };
            let (start, style) = (column, class(column));
            let mut text = String::new();
            while column < columns.get() && class(column) == style {
                let contents = screen.cell(row, column).unwrap().contents();
                text.push_str(if contents.is_empty() { " " } else { contents });
                column += 1;
            }
            let (x, y) = (
                MARGIN + usize::from(start) * CELL_SIZE.0,
                MARGIN + usize::from(row) * CELL_SIZE.1,
            );
            let length = usize::from(column - start) * CELL_SIZE.0;
            if style.ends_with("inverse") {
                let height = CELL_SIZE.1;
                let _ = writeln!(
                    elements,
                    "<rect x='{x}' y='{y}' width='{length}' height='{height}'/>"
                );
            }
            if !text.trim().is_empty() {
                let text = text.replace('&', "&amp;").replace('<', "&lt;");
                let y = y + 14;
                let _ = writeln!(
                    elements,
                    "<text x='{x}' y='{y}' textLength='{length}' class='{style}'>{text}</text>"
                );
            }
        }
    }
    let (width, height) = (width * CELL_SIZE.0 + 2 * MARGIN, height * CELL_SIZE.1 + 2 * MARGIN);
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}'>\n<style>{STYLE}</style>\n\
         <rect class='ground' width='{width}' height='{height}' rx='10'/>\n{elements}</svg>\n"
    )
}

const STYLE: &str = "
svg { --ground: #fbfaf7; --text: #1f1d1a; --quiet: #67625a; --good: #0f7a50; --warn: #8a5a00; --bad: #b8352a }
@media (prefers-color-scheme: dark) {
  svg { --ground: #171614; --text: #ece8e1; --quiet: #aaa49a; --good: #5cc79a; --warn: #e9b44c; --bad: #f08d82 }
}
text { font: 15px ui-monospace, 'DejaVu Sans Mono', Menlo, Consolas, monospace; white-space: pre; fill: var(--text) }
rect { fill: var(--text) }
.ground, text.inverse { fill: var(--ground) }
.good { fill: var(--good) } .warn { fill: var(--warn) } .bad { fill: var(--bad) } .quiet { fill: var(--quiet) }
.bold { font-weight: bold }
";
