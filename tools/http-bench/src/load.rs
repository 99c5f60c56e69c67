//! Load generation with wrk: many connections, each sending requests back to back.

use std::io;
use std::net::SocketAddr;
use std::process::Command;
use std::time::Duration;

use serde::Deserialize;

/// A request that is sent repeatedly.
#[derive(Clone, Debug)]
pub(crate) struct Request {
    pub(crate) method: &'static str,
    pub(crate) path: String,
    pub(crate) token: Option<String>,
    pub(crate) body: Option<String>,
}

impl Request {
    pub(crate) fn get(path: &str) -> Self {
        Self { method: "GET", path: path.to_owned(), token: None, body: None }
    }

    pub(crate) fn post(path: &str, body: &serde_json::Value) -> Self {
        let body = Some(body.to_string());
        Self { method: "POST", path: path.to_owned(), token: None, body }
    }

    pub(crate) fn with_token(mut self, token: &str) -> Self {
        self.token = Some(token.to_owned());
        self
    }

    /// Returns the Lua script for wrk. Lua's long brackets can hold any text except their own terminator.
    fn script(&self) -> String {
        let mut script = format!("wrk.method = \"{}\"\n", self.method);
        if let Some(body) = &self.body {
            script += &format!("wrk.body = [==[{body}]==]\n");
            script += "wrk.headers[\"content-type\"] = \"application/json\"\n";
        }
        if let Some(token) = &self.token {
            script += &format!("wrk.headers[\"authorization\"] = \"Bearer {token}\"\n");
        }
        script + REPORT_SCRIPT
    }
}

/// Lua code that prints wrk's report; times are in microseconds.
const REPORT_SCRIPT: &str = r#"
done = function(summary, latency, requests)
  local e = summary.errors
  io.write(string.format('\n{"requests":%d,"micros":%d,"p50":%d,"p99":%d,"unanswered":%d,"refused":%d}\n',
    summary.requests, summary.duration, latency:percentile(50), latency:percentile(99),
    e.connect + e.read + e.write + e.timeout, e.status))
end
"#;

#[derive(Deserialize)]
struct WrkReport {
    requests: u64,
    micros: u64,
    p50: u64,
    p99: u64,
    unanswered: u64,
    refused: u64,
}

/// Result of one load run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadStats {
    /// Responses per second.
    pub(crate) rate: f64,
    pub(crate) p50_ms: f64,
    pub(crate) p99_ms: f64,
}

/// Checks that wrk can be run.
pub(crate) fn check_wrk_installed() -> io::Result<()> {
    let output = Command::new("wrk").arg("--version").output();
    output.map(drop).map_err(|error| {
        let hint = "install it (Debian: apt install wrk)";
        io::Error::new(
            error.kind(),
            format!("failed to start the load generator wrk: {error}; {hint}"),
        )
    })
}

/// Runs a load test in which every response must have status 200.
pub(crate) fn run(
    server: SocketAddr,
    request: &Request,
    connections: usize,
    duration: Duration,
) -> io::Result<LoadStats> {
    run_wrk(server, request, connections, duration, true)
}

/// Runs a load test that accepts any status.
pub(crate) fn run_any_status(
    server: SocketAddr,
    request: &Request,
    connections: usize,
    duration: Duration,
) -> io::Result<LoadStats> {
    run_wrk(server, request, connections, duration, false)
}

fn run_wrk(
    server: SocketAddr,
    request: &Request,
    connections: usize,
    duration: Duration,
    must_succeed: bool,
) -> io::Result<LoadStats> {
    let dir = tempfile::tempdir()?;
    let script = dir.path().join("request.lua");
    std::fs::write(&script, request.script())?;
    let output = Command::new("wrk")
        .args(["--threads", if connections > 1 { "2" } else { "1" }])
        .args(["--connections", &connections.to_string()])
        .args(["--duration", &format!("{}s", duration.as_secs())])
        .arg("--script")
        .arg(&script)
        .arg(format!("http://{server}{}", request.path))
        .output()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    let line = stdout.lines().rfind(|line| line.starts_with('{'));
    let wrk_error = || {
        let stderr = String::from_utf8_lossy(&output.stderr);
        io::Error::other(format!("wrk on {}: {}{stdout}", request.path, stderr.trim()))
    };
    let report: WrkReport =
        line.and_then(|it| serde_json::from_str(it).ok()).ok_or_else(wrk_error)?;
    if report.requests == 0 || report.unanswered > 0 || (must_succeed && report.refused > 0) {
        let WrkReport { requests, unanswered, refused, .. } = report;
        return Err(io::Error::other(format!(
            "{}: of {requests} requests {unanswered} were not answered, {refused} not with 200",
            request.path
        )));
    }
    Ok(LoadStats {
        rate: report.requests as f64 / (report.micros as f64 / 1e6),
        p50_ms: report.p50 as f64 / 1e3,
        p99_ms: report.p99 as f64 / 1e3,
    })
}
