//! Stress tests of the node process: many idle connections, and malformed requests.

use std::fs;
use std::time::Duration;

use bizra_fixtures::soak_size;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::live::*;

/// Timeout that only a failure reaches, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);

const HEALTH_REQUEST: &[u8] = b"GET /api/v1/health HTTP/1.1\r\nhost: localhost\r\n\r\n";

impl Process {
    fn id(&self) -> u32 {
        self.child.id().unwrap()
    }

    fn open_files(&self) -> usize {
        fs::read_dir(format!("/proc/{}/fd", self.id())).unwrap().count()
    }

    fn resident_kib(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
        line.split_whitespace().next().unwrap().parse().unwrap()
    }

    async fn until_open_files(&self, predicate: impl Fn(usize) -> bool) {
        let poll = async {
            while !predicate(self.open_files()) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let result = timeout(TIMEOUT, poll).await;
        assert!(result.is_ok(), "{} files are open", self.open_files());
    }
}

/// Caps `count` at the connections that the open-file limit allows, and prints a notice if it was reduced.
#[expect(clippy::print_stderr, reason = "whoever runs it should know what was not tested")]
fn cap_to_file_limit(count: usize) -> usize {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit { current: limit.maximum, maximum: limit.maximum };
    setrlimit(Resource::Nofile, raised).unwrap();
    let files_max = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let connections_max = usize::try_from(files_max).unwrap_or(usize::MAX).saturating_sub(200);
    if connections_max < count {
        eprintln!("only {connections_max} connections: this machine allows {files_max} open files");
    }
    connections_max.min(count)
}

async fn connect(address: &str) -> TcpStream {
    timeout(TIMEOUT, TcpStream::connect(address)).await.unwrap().unwrap()
}

/// Reads one response, up to the end of its JSON body.
async fn read_response(stream: &mut TcpStream) -> (u16, Value) {
    let reading = async {
        let mut response = Vec::new();
        loop {
            let text = String::from_utf8_lossy(&response);
            if let Some((head, body)) = text.split_once("\r\n\r\n")
                && let Ok(json) = serde_json::from_str(body)
            {
                return (head[9..12].parse().unwrap(), json);
            }
            assert_ne!(
                stream.read_buf(&mut response).await.unwrap(),
                0,
                "the connection closed mid-response"
            );
        }
    };
    timeout(TIMEOUT, reading).await.expect("the node answers")
}

async fn is_healthy(address: &str) -> bool {
    let mut stream = connect(address).await;
    stream.write_all(HEALTH_REQUEST).await.unwrap();
    read_response(&mut stream).await.0 == 200
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_node_stays_responsive_with_thousands_of_idle_connections() {
    let count = cap_to_file_limit(soak_size(2000, 10_000));
    let dir = tempfile::tempdir().unwrap();
    let connections_max = (count + 100).to_string();
    let mut process = Process::start_with(
        dir.path(),
        &[
            ("BIZRA_HTTP__CONNECTIONS_MAX", &connections_max),
            ("BIZRA_HTTP__HEADER_SECONDS", "600"),
            ("BIZRA_HTTP__IDLE_SECONDS", "600"),
        ],
    )
    .await;
    let address = process.address.clone();
    let (files_before, rss_before_kib) = (process.open_files(), process.resident_kib());
    let mut idle = Vec::with_capacity(count);
    for number in 0..count {
        let mut stream = connect(&address).await;
        // Every second connection serves a request first.
        if number % 2 == 0 {
            stream.write_all(HEALTH_REQUEST).await.unwrap();
            assert_eq!(read_response(&mut stream).await.0, 200);
        }
        idle.push(stream);
        if number % 1000 == 0 {
            assert!(is_healthy(&address).await);
        }
    }
    // Connections are accepted in order, so the node holds all earlier ones once it has answered this one.
    assert!(is_healthy(&address).await);
    assert!(process.open_files() >= count);
    let per_connection_kib = (process.resident_kib() - rss_before_kib) / count as u64;
    assert!(per_connection_kib < 32, "{per_connection_kib} KiB for each idle connection");
    for _ in 0..100 {
        assert!(is_healthy(&address).await);
    }
    let half = idle.split_off(count / 2);
    drop(idle);
    process.until_open_files(|open| open < files_before + count / 2 + 50).await;
    assert!(is_healthy(&address).await);

    // The remaining connections do not delay shutdown.
    process.terminate();
    let (code, last_line) = process.wait_for_exit().await;
    assert_eq!(code, Some(0), "{last_line}");
    drop(half);
}

/// Sends 1,000 requests, each malformed in one of many ways.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_thousand_bad_requests_leak_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let process = Process::start_with(dir.path(), &[("BIZRA_HTTP__HEADER_SECONDS", "1")]).await;
    let address = process.address.clone();
    assert!(is_healthy(&address).await);
    let files_before = process.open_files();
    // Warm up, so that one-time allocations such as buffers and threads are not counted.
    for number in 0..1000 {
        send_malformed_request(&address, number).await;
    }
    process.until_open_files(|open| open <= files_before + 2).await;
    let rss_before_kib = process.resident_kib();
    for number in 0..1000 {
        send_malformed_request(&address, number).await;
    }
    process.until_open_files(|open| open <= files_before + 2).await;
    assert!(is_healthy(&address).await);
    let growth_kib = process.resident_kib().saturating_sub(rss_before_kib);
    assert!(growth_kib < 8 * 1024, "{growth_kib} KiB more than after the first thousand");
    let (status, error) = process.client().post("/identity/sign", &json!({ "message": 1 })).await;
    assert_eq!((status, &error["code"]), (422, &Value::from("INVALID_FIELD")), "{error}");
    let (_, text) = process.client().get("/metrics").await;
    let text = text.as_str().unwrap();
    assert!(text.contains("bizra_http_requests_in_flight 1\n"), "{text}");
}

/// Sends a malformed request, then reads until the node closes or 500 ms pass: some requests correctly never get a
/// response.
async fn send_malformed_request(address: &str, number: usize) {
    let bytes = malformed_request(number);
    let mut stream = connect(address).await;
    // The node may close before it has read all of it.
    let _ = stream.write_all(&bytes).await;
    if number.is_multiple_of(3) {
        return;
    }
    let _ = stream.shutdown().await;
    let mut response = Vec::new();
    let _ = timeout(Duration::from_millis(500), stream.read_to_end(&mut response)).await;
    let response = String::from_utf8_lossy(&response);
    if response.starts_with("HTTP/1.1 ") && !response.starts_with("HTTP/1.1 101") {
        let status: u16 = response[9..12].parse().unwrap();
        let (_, body) = response.split_once("\r\n\r\n").unwrap();
        let is_head = bytes.starts_with(b"HEAD");
        let json: Value = serde_json::from_str(body).unwrap_or_default();
        // An invalid envelope is a verification result, not an HTTP error.
        let is_refused = if status == 200 {
            json["valid"] == false
        } else {
            (400..=503).contains(&status) && status != 500
        };
        assert!(is_refused && (is_head || json["code"].is_string()), "{number}: {response}");
    }
}

/// Returns the malformed request with this number.
fn malformed_request(number: usize) -> Vec<u8> {
    let seed = number as u64;
    let post = |path: &str, head: &str, body: &str| {
        format!(
            "POST /api/v1{path} HTTP/1.1\r\nhost: localhost\r\n{head}content-length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    let json = "content-type: application/json\r\n";
    let text = match number % 24 {
        0 => return random_bytes(seed, 300),
        1 => "GET / HTTP/1.1\r\n\r\n".into(),
        2 => "GET /api/v1/health HTTP/1.1\r\nhost: evil.example\r\n\r\n".into(),
        3 => {
            "GET /api/v1/health HTTP/1.1\r\nhost: localhost\r\norigin: http://evil.example\r\n\r\n"
                .into()
        }
        4 => format!("GET /{} HTTP/1.1\r\nhost: localhost\r\n\r\n", "a".repeat(20_000)),
        5 => format!("GET / HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "a".repeat(70_000)),
        6 => format!("GET /none/{number} HTTP/1.1\r\nhost: localhost\r\n\r\n"),
        7 => "DELETE /api/v1/health HTTP/1.1\r\nhost: localhost\r\n\r\n".into(),
        8 => post("/inference/generate", json, "{\"prompt\":"),
        9 => post("/inference/generate", json, "{\"prompt\":1}"),
        10 => post("/inference/generate", "content-type: text/plain\r\n", "{}"),
        11 => post("/pci/gates/check", json, &"[".repeat(100_000)),
        12 => post("/identity/sign", json, "{\"message\":\"no token\"}"),
        13 => post("/identity/sign", "authorization: Bearer wrong\r\n", "{}"),
        14 => post("/pci/gates/check", json, "{\"content\":\"a\",\"snr_score\":1e999}"),
        15 => post("/identity/verify", json, "{\"content\":\"a\"}"),
        16 => format!(
            "POST /api/v1/pci/gates/check HTTP/1.1\r\nhost: localhost\r\n{json}content-length: 99999999999\r\n\r\n"
        ),
        17 => format!(
            "POST /api/v1/pci/gates/check HTTP/1.1\r\nhost: localhost\r\n{json}transfer-encoding: chunked\r\n\r\nzz\r\n"
        ),
        18 => format!(
            "POST /api/v1/pci/gates/check HTTP/1.1\r\nhost: localhost\r\n{json}content-length: 500\r\n\r\n{{"
        ),
        19 => "GET /api/v1/ws HTTP/1.1\r\nhost: localhost\r\nupgrade: websocket\r\n\r\n".into(),
        20 => format!("{}\0\u{fffd}", websocket_upgrade_request()),
        21 => format!("{}{}", websocket_upgrade_request(), "\u{81}\u{7f}".repeat(200)),
        22 => "HEAD /none HTTP/1.1\r\nhost: localhost\r\n\r\n".into(),
        _ => post("/pci/envelope/verify", json, "{\"envelope\":{\"version\":\"\u{1f600}\"}}"),
    };
    // One request in ten is truncated.
    let mut bytes = text.into_bytes();
    if number % 2 == 1 && number.is_multiple_of(5) {
        let truncated_len = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) % bytes.len() as u64;
        bytes.truncate(usize::try_from(truncated_len).unwrap());
    }
    bytes
}

fn websocket_upgrade_request() -> String {
    "GET /api/v1/ws HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
     sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        .to_owned()
}

/// Returns pseudo-random bytes, deterministic for a seed.
fn random_bytes(seed: u64, count: usize) -> Vec<u8> {
    let mut state = seed | 1;
    let mut next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state.to_le_bytes()[0]
    };
    (0..count).map(|_| next()).collect()
}

/// Sends the exact request of `curl http://localhost:3001/api/v1/health`, whichever port the node uses.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_integration_guides_curl_command_works() {
    let dir = tempfile::tempdir().unwrap();
    let process = Process::start(dir.path()).await;
    let mut stream = connect(&process.address).await;
    let request = "GET /api/v1/health HTTP/1.1\r\nHost: localhost:3001\r\nUser-Agent: curl/8.14.1\r\n\
                   Accept: */*\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let (status, health) = read_response(&mut stream).await;
    assert_eq!(status, 200);
    for key in ["status", "version", "uptime_seconds", "requests_served", "actors"] {
        assert!(!health[key].is_null(), "{key}: {health}");
    }
}
