//! Test fixtures: a live node and an HTTP client for it.
#![allow(dead_code, reason = "each test file uses its part")]

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bizra_config::{Config, EngineSelection, LogFormat};
use bizra_omega::node::{self, Node};
use serde_json::{Value, json};

use self::programs::BIZRA;

pub(crate) mod programs;

pub(crate) const SECOND: Duration = Duration::from_secs(1);

/// Environment that gives the built-in engine one thread, as `cargo xtask test` does for the test process. Several
/// threads spin while they wait for each other, which is wasted when other tests use the cores too.
pub(crate) const ONE_THREAD: [(&str, &str); 2] =
    [("RAYON_NUM_THREADS", "1"), ("CANDLE_NUM_THREADS", "1")];

/// Returns a test configuration: its own directory, any free port, short supervision intervals, and restart budgets
/// that injected faults do not exhaust.
pub(crate) fn config(data_dir: &Path) -> Config {
    let mut config = Config::default();
    config.node.data_dir = data_dir.to_owned();
    config.http.port = 0;
    config.http.drain_seconds = 0;
    config.log.format = LogFormat::Text;
    config.chaos.enabled = true;
    // The hunter's polling would add to the messages that tests count.
    config.hunter.interval_ms = 3_600_000;
    config.supervisor.max_restarts = 1_000_000;
    config.supervisor.group_max_restarts = 1_000_000;
    config.supervisor.backoff_max_ms = 50;
    config.supervisor.heartbeat_ms = 100;
    config.supervisor.heartbeat_deadline_ms = 400;
    // Use the built-in engine even if llama.cpp is installed.
    config.inference.edge.engine = EngineSelection::BuiltIn;
    // llama.cpp's threads spin too; see `ONE_THREAD`.
    config.inference.edge.threads = 1;
    // Nothing listens on this port, so the tier is absent even if Ollama runs on this machine.
    config.inference.ollama.url = "http://127.0.0.1:9".to_owned();
    config
}

/// Starts a node in this process.
pub(crate) async fn start(data_dir: &Path) -> Node {
    node::start(config(data_dir)).await.unwrap()
}

/// HTTP client with the node's token.
#[derive(Clone, Debug)]
pub(crate) struct Client {
    base: String,
    token: String,
    http: reqwest::Client,
}

impl Client {
    pub(crate) fn new(address: impl std::fmt::Display, data_dir: &Path) -> Self {
        let token = std::fs::read_to_string(data_dir.join("api-token")).unwrap();
        Self::with_token(address, token.trim())
    }

    pub(crate) fn with_token(address: impl std::fmt::Display, token: &str) -> Self {
        let http = reqwest::Client::builder().no_proxy().timeout(60 * SECOND).build().unwrap();
        Self { base: format!("http://{address}/api/v1"), token: token.to_owned(), http }
    }

    /// Returns this client with paths relative to the root, as for the OpenAI and Ollama APIs.
    pub(crate) fn at_root(&self) -> Self {
        Self { base: self.base.trim_end_matches("/api/v1").to_owned(), ..self.clone() }
    }

    pub(crate) fn token(&self) -> &str {
        &self.token
    }

    pub(crate) async fn get(&self, path: &str) -> (u16, Value) {
        let request = self.http.get(format!("{}{path}", self.base)).bearer_auth(&self.token);
        read_response(request.send().await.unwrap()).await
    }

    pub(crate) async fn post(&self, path: &str, body: &Value) -> (u16, Value) {
        read_response(self.try_post(path, body).await.unwrap()).await
    }

    /// Posts a request and returns the response body, or `None` if the node died. Panics unless the status is 200.
    pub(crate) async fn post_if_alive(&self, path: &str, body: &Value) -> Option<Value> {
        let response = self.try_post(path, body).await.ok()?;
        let status = response.status().as_u16();
        let text = response.text().await;
        assert_eq!(status, 200, "{path}: {text:?}");
        serde_json::from_str(&text.ok()?).ok()
    }

    pub(crate) async fn try_post(
        &self,
        path: &str,
        body: &Value,
    ) -> reqwest::Result<reqwest::Response> {
        self.http
            .post(format!("{}{path}", self.base))
            .bearer_auth(&self.token)
            .header("content-type", "application/json")
            .body(body.to_string())
            .send()
            .await
    }

    /// Sends a DELETE request; `None` if there was no response.
    pub(crate) async fn delete(&self, path: &str) -> Option<(u16, Value)> {
        let request = self.http.delete(format!("{}{path}", self.base)).bearer_auth(&self.token);
        let response = request.send().await.ok()?;
        let status = response.status().as_u16();
        Some((status, serde_json::from_str(&response.text().await.ok()?).ok()?))
    }

    /// Creates a signed envelope around `payload`.
    pub(crate) async fn create_envelope(&self, payload: Value) -> (u16, Value) {
        self.post("/pci/envelope/create", &json!({ "payload": payload })).await
    }
}

async fn read_response(response: reqwest::Response) -> (u16, Value) {
    let status = response.status().as_u16();
    let text = response.text().await.unwrap();
    let value = serde_json::from_str(&text).unwrap_or_else(|_| Value::String(text));
    (status, value)
}

/// Opens a pseudo-terminal; returns the master and a function that opens the slave.
pub(crate) fn open_pty() -> (std::fs::File, impl Fn() -> std::fs::File) {
    use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
    let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).unwrap();
    grantpt(&master).unwrap();
    unlockpt(&master).unwrap();
    let name = ptsname(&master, Vec::new()).unwrap().into_string().unwrap();
    let open_slave = move || std::fs::File::options().read(true).write(true).open(&name).unwrap();
    (master.into(), open_slave)
}

/// Runs a command in a pseudo-terminal and types one line of `text` after each prompt that ends with `prompt_suffix`.
/// Returns the exit code and the terminal output.
pub(crate) fn run_interactive(
    mut command: std::process::Command,
    prompt_suffix: &str,
    text: &str,
) -> (i32, String) {
    use std::io::{Read, Write};

    let (mut terminal, open_slave) = open_pty();
    let slave = open_slave();
    command.stdin(open_slave()).stdout(open_slave()).stderr(open_slave());
    let mut child = command.spawn().unwrap();
    drop(command);
    let mut output = Vec::new();
    for line in text.split_inclusive('\n') {
        // Type only after the prompt: the terminal would echo earlier input.
        let prompt_start = output.len();
        while !output[prompt_start..].ends_with(prompt_suffix.as_bytes()) {
            let mut byte = [0];
            if child.try_wait().unwrap().is_some() {
                break;
            }
            terminal.read_exact(&mut byte).unwrap();
            output.push(byte[0]);
        }
        terminal.write_all(line.as_bytes()).unwrap();
    }
    let code = child.wait().unwrap().code().unwrap();
    drop(slave);
    // The other end is closed, so reading the rest ends with an error.
    let _ = terminal.read_to_end(&mut output);
    (code, String::from_utf8(output).unwrap())
}

/// The node binary, running as a child process.
#[derive(Debug)]
pub(crate) struct Process {
    pub(crate) child: tokio::process::Child,
    pub(crate) address: String,
    data_dir: PathBuf,
    /// Log lines since the node started listening.
    log: Arc<Mutex<Vec<String>>>,
}

impl Process {
    pub(crate) async fn start(data_dir: &Path) -> Self {
        Self::start_with(data_dir, &[]).await
    }

    /// Starts the node with these environment variables and waits until it listens.
    pub(crate) async fn start_with(data_dir: &Path, environment: &[(&str, &str)]) -> Self {
        Self::start_with_args(data_dir, &[], environment).await
    }

    /// Like `start_with`, with extra arguments.
    pub(crate) async fn start_with_args(
        data_dir: &Path,
        args: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        Self::start_with_wrapper(&[], data_dir, args, environment).await
    }

    /// Like `start_with_args`, through a wrapper command that gets the node's command line as its last arguments.
    pub(crate) async fn start_with_wrapper(
        wrapper: &[&str],
        data_dir: &Path,
        args: &[&str],
        environment: &[(&str, &str)],
    ) -> Self {
        use tokio::io::{AsyncBufReadExt, BufReader};
        let command = [wrapper, &[env!("CARGO_BIN_EXE_bizra-api")]].concat();
        let mut child = tokio::process::Command::new(command[0])
            .args(&command[1..])
            .args(["--port", "0", "--log-format", "json", "--data-dir"])
            .arg(data_dir)
            .args(args)
            .env_clear()
            .envs(ONE_THREAD)
            .env("BIZRA_INFERENCE__OLLAMA__URL", "http://127.0.0.1:9")
            .env("BIZRA_HTTP__DRAIN_SECONDS", "0")
            .envs(environment.iter().copied())
            .stderr(std::process::Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
        let mut startup_log = Vec::new();
        let address = loop {
            let line = tokio::time::timeout(60 * SECOND, lines.next_line()).await.unwrap();
            let Some(line) = line.unwrap() else { panic!("ended early: {startup_log:#?}") };
            let entry: Value = serde_json::from_str(&line).unwrap_or_default();
            if let Some(address) = entry["fields"]["address"].as_str() {
                break address.to_owned();
            }
            startup_log.push(line);
        };
        // Drain the log, so that the node never blocks on writing it.
        let log = Arc::new(Mutex::new(Vec::new()));
        let log_sink = log.clone();
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                log_sink.lock().unwrap().push(line);
            }
        });
        Self { child, address, data_dir: data_dir.to_owned(), log }
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(&self.address, &self.data_dir)
    }

    /// Returns the latest log line.
    pub(crate) fn last_line(&self) -> String {
        self.log.lock().unwrap().last().cloned().unwrap_or_default()
    }

    /// Returns whether any log line contains `text`.
    pub(crate) fn log_contains(&self, text: &str) -> bool {
        self.log.lock().unwrap().iter().any(|line| line.contains(text))
    }

    /// Waits for the process to exit; returns its exit code and the last logged error.
    pub(crate) async fn wait_for_exit(&mut self) -> (Option<i32>, String) {
        let status = tokio::time::timeout(30 * SECOND, self.child.wait()).await.unwrap().unwrap();
        // The pipe outlives the process: wait until the reader reaches EOF.
        while Arc::strong_count(&self.log) > 1 {
            tokio::task::yield_now().await;
        }
        // A model that is still loading may log something after the exit reason.
        let log = self.log.lock().unwrap();
        let error = log.iter().rfind(|line| line.contains("\"level\":\"ERROR\""));
        (status.code(), error.cloned().unwrap_or_default())
    }

    /// Kills the node mid-work, however slow the machine is: waits until `done` reaches `done_min`, then for a random
    /// delay below `jitter_ms`.
    pub(crate) async fn kill_under_load(
        &mut self,
        (done, done_min): (&AtomicU64, u64),
        timeout: Duration,
        jitter_ms: u32,
    ) {
        let wait_for_progress = async {
            while done.load(Ordering::Relaxed) < done_min {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        tokio::time::timeout(timeout, wait_for_progress).await.unwrap();
        let delay_ms = getrandom::u32().unwrap() % jitter_ms;
        tokio::time::sleep(Duration::from_millis(u64::from(delay_ms))).await;
        self.child.kill().await.unwrap();
    }

    /// Requests a graceful shutdown, as an operator would.
    pub(crate) fn terminate(&self) {
        let id = i32::try_from(self.child.id().unwrap()).unwrap();
        let pid = rustix::process::Pid::from_raw(id).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    }
}

/// Runs `bizra` against this node.
pub(crate) async fn bizra(
    data_dir: &Path,
    url: Option<&str>,
    args: &[&str],
) -> (i32, String, String) {
    let mut command = tokio::process::Command::new(BIZRA.as_str());
    command.env_clear().envs(ONE_THREAD).env("BIZRA_DATA_DIR", data_dir).args(args);
    if let Some(url) = url {
        command.args(["--url", url]);
    }
    exit_and_output(command.output().await.unwrap())
}

pub(crate) fn exit_and_output(output: std::process::Output) -> (i32, String, String) {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).unwrap();
    (output.status.code().unwrap(), text(output.stdout), text(output.stderr))
}

/// Asserts that the envelope in `proof` signs the hash of `question` with the salt beside it.
#[track_caller]
pub(crate) fn assert_signs_question(proof: &Value, question: &Value) {
    let salt = bizra_proof::question::Salt::from_hex(proof["salt"].as_str().unwrap()).unwrap();
    let canonical =
        String::from_utf8(bizra_proof::json::to_canonical_bytes(question).unwrap()).unwrap();
    let expected = format!("sha256:{}", salt.hash(&canonical));
    assert_eq!(proof["envelope"]["payload"]["prompt_hash"], expected, "{question}");
}
