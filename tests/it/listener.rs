//! Tests of a running node's listener: token rotation, shutdown, and misbehaving clients.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::Command;

use crate::live::programs::BIZRA;
use crate::live::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rotated_token_applies_immediately_and_the_old_one_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    // Without a running node, only the file is changed.
    let unreachable_env = [("BIZRA_HTTP__PORT", "9")];
    let rotate_offline = || async {
        let mut command = Command::new(BIZRA.as_str());
        command.env_clear().env("BIZRA_DATA_DIR", dir.path()).envs(unreachable_env);
        exit_and_output(command.args(["token", "rotate"]).output().await.unwrap())
    };
    let read_token = || std::fs::read_to_string(dir.path().join("api-token")).unwrap();
    assert_eq!(rotate_offline().await.0, 0);
    let first = read_token();
    assert_eq!(rotate_offline().await.0, 0);
    assert_ne!(read_token(), first);

    // If the process that holds the directory is unreachable, its token is not replaced.
    let lock = bizra_store::lock::DirLock::acquire(dir.path()).unwrap();
    let (code, _, stderr) = rotate_offline().await;
    assert!(code == 1 && stderr.contains("is in use by"), "{stderr}");
    drop(lock);

    let node = start(dir.path()).await;
    let old = Client::new(node.address(), dir.path());
    let sign = json!({ "message": "x" });
    assert_eq!(old.post("/identity/sign", &sign).await.0, 200);
    let url = format!("http://{}", node.address());
    let (code, stdout, stderr) = bizra(dir.path(), Some(&url), &["token", "rotate"]).await;
    assert_eq!(code, 0, "{stderr}");
    assert!(!stdout.contains(read_token().trim()), "rotation must not print the token");
    assert_eq!(old.post("/identity/sign", &sign).await.0, 401);
    let new = Client::new(node.address(), dir.path());
    assert_eq!(new.post("/identity/sign", &sign).await.0, 200);
    let mode = std::os::unix::fs::PermissionsExt::mode(
        &std::fs::metadata(dir.path().join("api-token")).unwrap().permissions(),
    );
    assert_eq!(mode & 0o777, 0o600);
    // Concurrent rotations: the last token on disk is the valid one.
    let rotations: Vec<_> = (0..8)
        .map(|_| {
            let new = new.clone();
            tokio::spawn(async move { new.post("/token/rotate", &json!({})).await.0 })
        })
        .collect();
    for rotation in rotations {
        assert!(matches!(rotation.await.unwrap(), 200 | 401));
    }
    assert_eq!(Client::new(node.address(), dir.path()).post("/identity/sign", &sign).await.0, 200);
    assert_eq!(new.post("/identity/sign", &sign).await.0, 401);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn where_loopback_is_trusted_rotating_still_needs_the_token() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.auth.mode = bizra_config::AuthMode::TrustLoopback;
    let node = bizra_omega::node::start(config).await.unwrap();
    let unauthenticated = Client::with_token(node.address(), "wrong");
    assert_eq!(unauthenticated.post("/identity/sign", &json!({ "message": "x" })).await.0, 200);
    assert_eq!(unauthenticated.post("/token/rotate", &json!({})).await.0, 401);
    node.shutdown().await;
}

/// Sends one request over a new connection; `None` if the connection is refused.
async fn http_get(address: &str, path: &str) -> Option<(u16, String)> {
    let mut stream = TcpStream::connect(address).await.ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = Vec::new();
    while !response.ends_with(b"}") {
        if stream.read_buf(&mut response).await.ok()? == 0 {
            return None;
        }
    }
    let response = String::from_utf8(response).unwrap();
    Some((response.split(' ').nth(1)?.parse().ok()?, response))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_node_reports_it_before_it_stops_accepting() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = Process::start_with(dir.path(), &[("BIZRA_HTTP__DRAIN_SECONDS", "2")]).await;
    let address = process.address.clone();
    let ready = async {
        while http_get(&address, "/readyz").await.is_none_or(|(status, _)| status != 200) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, ready).await.unwrap();
    let terminated_at = std::time::Instant::now();
    process.terminate();
    let (mut not_ready, mut served) = (0, 0);
    let poll_until_closed = async {
        loop {
            match http_get(&address, "/readyz").await {
                None => break,
                Some((503, response)) => {
                    assert!(response.contains("connection: close"), "{response}");
                    not_ready += 1;
                    // Requests that still arrive are served.
                    served +=
                        u32::from(http_get(&address, "/livez").await.is_some_and(|it| it.0 == 200));
                }
                // The signal may not have arrived yet.
                Some((status, response)) => assert!(status == 200 && not_ready == 0, "{response}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, poll_until_closed).await.unwrap();
    assert!(not_ready > 3 && served > 3, "{not_ready} not ready, {served} served");
    assert!(
        terminated_at.elapsed() >= SECOND,
        "it stopped accepting after {:?}",
        terminated_at.elapsed()
    );
    assert_eq!(process.wait_for_exit().await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_plaintext_needs_an_explicit_opt_in() {
    let dir = tempfile::tempdir().unwrap();
    let run = |extra_args: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_bizra-api"));
        command.env_clear().args(["--port", "0", "--host", "0.0.0.0", "--data-dir"]);
        command.arg(dir.path()).args(extra_args);
        command
    };
    let (code, _, stderr) = exit_and_output(run(&[]).output().await.unwrap());
    assert_eq!(code, 2, "{stderr}");
    for part in ["flag --host", "http.host", "--tls-cert", "--tls-key", "--insecure"] {
        assert!(stderr.contains(part), "{part}: {stderr}");
    }
    assert!(!dir.path().join("api-token").exists(), "no token should be created");
    let (code, _, stderr) =
        exit_and_output(run(&["--tls-cert", "/nonexistent"]).output().await.unwrap());
    assert!(code == 2 && stderr.contains("--tls-key"), "{stderr}");

    let mut process = Process::start_with(
        dir.path(),
        &[("BIZRA_HTTP__HOST", "0.0.0.0"), ("BIZRA_HTTP__INSECURE", "true")],
    )
    .await;
    let port = process.address.rsplit_once(':').unwrap().1.to_owned();
    assert!(http_get(&format!("127.0.0.1:{port}"), "/livez").await.is_some());
    process.terminate();
    assert_eq!(process.wait_for_exit().await.0, Some(0));

    // An incomplete TLS configuration is an error, whatever its source.
    let mut command = run(&["--insecure"]);
    let output = command.env("BIZRA_HTTP__TLS_KEY", "/key.pem").output().await.unwrap();
    let (code, _, stderr) = exit_and_output(output);
    assert_eq!(code, 2, "{stderr}");
    assert!(stderr.contains("BIZRA_HTTP__TLS_KEY") && stderr.contains("tls_cert"), "{stderr}");
}

/// Returns the number of open files of the process and its resident memory in kilobytes.
fn resource_usage(pid: u32) -> (usize, u64) {
    let files = std::fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).unwrap();
    (files, line.split_whitespace().nth(1).unwrap().parse().unwrap())
}

/// Sends one malformed request and reads any response to the end.
async fn send_malformed_request(address: &str, number: usize) {
    let deep = format!("{}{}", "[".repeat(5000), "]".repeat(5000));
    let post = |path: &str, content_type: &str, body: &str| {
        format!(
            "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\
             content-type: {content_type}\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        )
    };
    let check_path = "/api/v1/pci/gates/check";
    let bytes: Vec<u8> = match number % 20 {
        0 => b"nonsense\r\n\r\n".to_vec(),
        1 => b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc".to_vec(),
        2 => format!("GET /{} HTTP/1.1\r\nHost: a\r\n\r\n", "a".repeat(70_000)).into_bytes(),
        3 => {
            format!("GET / HTTP/1.1\r\nHost: a\r\nx: {}\r\n\r\n", "a".repeat(200_000)).into_bytes()
        }
        4 => format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", "x: y\r\n".repeat(500)).into_bytes(),
        5 => b"GET /livez HTTP/1.1\r\nHost: evil.example\r\nConnection: close\r\n\r\n".to_vec(),
        6 => b"GET /livez HTTP/1.1\r\nConnection: close\r\n\r\n".to_vec(),
        7 => post(check_path, "application/json", &deep).into_bytes(),
        8 => post(check_path, "text/plain", "hello").into_bytes(),
        9 => post(check_path, "application/json", "{\"a\":1,\"a\":2}").into_bytes(),
        10 => post(check_path, "application/json", &"x".repeat(2_200_000)).into_bytes(),
        11 => b"POST /api/v1/pci/gates/check HTTP/1.1\r\nHost: localhost\r\n\
                content-type: application/json\r\ncontent-length: 99999999\r\n\r\n{"
            .to_vec(),
        12 => b"POST /api/v1/pci/gates/check HTTP/1.1\r\nHost: localhost\r\n\
                content-type: application/json\r\ntransfer-encoding: chunked\r\n\r\nzz\r\n"
            .to_vec(),
        13 => b"DELETE /api/v1/health HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
            .to_vec(),
        14 => b"GET /%ff%00 HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".to_vec(),
        15 => post("/api/v1/identity/sign", "application/json", "{}").into_bytes(),
        16 => post("/api/v1/identity/sign", "application/json", "{\"message\":\"x\"}")
            .replace("Connection", "Authorization: Bearer wrong\r\nConnection")
            .into_bytes(),
        17 => {
            b"GET /livez HTTP/1.1\r\nHost: localhost\r\nOrigin: null\r\nConnection: close\r\n\r\n"
                .to_vec()
        }
        // Disconnect in the middle of the headers, and of a body.
        18 => b"GET /livez HT".to_vec(),
        _ => b"POST /api/v1/pci/gates/check HTTP/1.1\r\nHost: localhost\r\n\
               content-type: application/json\r\ncontent-length: 100\r\n\r\n{\"content\""
            .to_vec(),
    };
    let mut stream = TcpStream::connect(address).await.unwrap();
    let _ = stream.write_all(&bytes).await;
    if matches!(number % 20, 1 | 18 | 19) {
        return;
    }
    let mut response = Vec::new();
    let _ = tokio::time::timeout(30 * SECOND, stream.read_to_end(&mut response)).await.unwrap();
    if !response.is_empty() {
        assert!(response.starts_with(b"HTTP/1.1 4"), "{number}: {}", response.escape_ascii());
        let text = String::from_utf8_lossy(&response);
        let body = text.split_once("\r\n\r\n").unwrap().1;
        // The HTTP library rejects non-HTTP input itself, without a body.
        if body.is_empty() {
            return;
        }
        let json: Value = serde_json::from_str(body).unwrap_or_else(|_| panic!("{number}: {text}"));
        assert!(json["code"].is_string() && json["request_id"].is_string(), "{json}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_thousand_bad_requests_the_node_answers_and_leaks_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = Process::start(dir.path()).await;
    let (pid, address) = (process.child.id().unwrap(), process.address.clone());
    let flood = |count: usize| {
        let address = address.clone();
        async move {
            let mut tasks = tokio::task::JoinSet::new();
            for number in 0..count {
                if tasks.len() == 16 {
                    tasks.join_next().await.unwrap().unwrap();
                }
                let address = address.clone();
                tasks.spawn(async move { send_malformed_request(&address, number).await });
            }
            tasks.join_all().await;
        }
    };
    let usage_when_idle = || async {
        let settle = async {
            loop {
                let client = process.client();
                let (status, text) = client.get("/metrics").await;
                assert_eq!(status, 200);
                let text = text.as_str().unwrap().to_owned();
                // The connection of this request is still open.
                if text.lines().any(|line| line == "bizra_http_connections 1") {
                    break;
                }
                drop(client);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(60 * SECOND, settle).await.unwrap();
        resource_usage(pid)
    };
    // Warm up, so that one-time allocations such as arenas and buffers are not counted.
    flood(400).await;
    let (files_before, memory_before) = usage_when_idle().await;
    flood(1000).await;
    let (files, memory) = usage_when_idle().await;
    assert!(files <= files_before + 2, "{files_before} files, then {files}");
    // After three times as many requests, allow only a few megabytes of noise.
    assert!(memory <= memory_before + 24 * 1024, "{memory_before} kB, then {memory} kB");
    let (status, health) = process.client().get("/health").await;
    assert_eq!(status, 200, "{health}");
    process.terminate();
    assert_eq!(process.wait_for_exit().await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connections_at_the_limit_do_not_block_new_clients() {
    let dir = tempfile::tempdir().unwrap();
    let environment = [("BIZRA_HTTP__CONNECTIONS_MAX", "300"), ("BIZRA_HTTP__HEADER_SECONDS", "1")];
    let mut process = Process::start_with(dir.path(), &environment).await;
    let mut held = Vec::new();
    // More connections than the limit: the rest wait in the listen backlog.
    for _ in 0..400 {
        held.push(TcpStream::connect(&process.address).await.unwrap());
    }
    let result = tokio::time::timeout(20 * SECOND, http_get(&process.address, "/livez")).await;
    assert_eq!(result.unwrap().unwrap().0, 200, "idle connections should time out after a second");
    drop(held);
    process.terminate();
    assert_eq!(process.wait_for_exit().await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_certificate_reload_on_sighup_is_logged_and_not_fatal() {
    let dir = tempfile::tempdir().unwrap();
    let (certificate, key) = (dir.path().join("cert.pem"), dir.path().join("key.pem"));
    std::fs::write(&certificate, include_str!("http/tls/node.pem")).unwrap();
    std::fs::write(&key, include_str!("http/tls/node.key")).unwrap();
    let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
    std::fs::set_permissions(&key, private).unwrap();
    let environment = [
        ("BIZRA_HTTP__HOST", "0.0.0.0"),
        ("BIZRA_HTTP__TLS_CERT", certificate.to_str().unwrap()),
        ("BIZRA_HTTP__TLS_KEY", key.to_str().unwrap()),
    ];
    let mut process = Process::start_with(dir.path(), &environment).await;
    let port = process.address.rsplit_once(':').unwrap().1.to_owned();
    // A plaintext request gets nothing that a client could mistake for a response.
    assert!(http_get(&format!("127.0.0.1:{port}"), "/livez").await.is_none());
    // A broken certificate is logged, and the node keeps running.
    std::fs::write(&certificate, "nothing").unwrap();
    let id = i32::try_from(process.child.id().unwrap()).unwrap();
    let pid = rustix::process::Pid::from_raw(id).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::HUP).unwrap();
    let wait_for_log = async {
        while !process.log_contains("failed to reload the TLS certificate, keeping the old one") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, wait_for_log).await.unwrap();
    process.terminate();
    assert_eq!(process.wait_for_exit().await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sighup_reloads_a_starting_or_running_node_and_never_ends_it() {
    use rustix::process::{Pid, Signal, kill_process};

    let cases: [(&str, &[&str]); 2] =
        [(env!("CARGO_BIN_EXE_bizra-api"), &[]), (BIZRA.as_str(), &["serve", "--lan"])];
    for (program, args) in cases {
        let dir = tempfile::tempdir().unwrap();
        // A FIFO holds the node at the very start, where it reads its configuration.
        let fifo = dir.path().join("node.toml");
        assert!(Command::new("mkfifo").arg(&fifo).status().await.unwrap().success());
        let mut command = Command::new(program);
        command.args(args).args(["--port", "0"]).env_clear().env("BIZRA_DATA_DIR", dir.path());
        // With several cores, the node re-executes itself to apply this.
        command.env("BIZRA_INFERENCE__EDGE__THREADS", "1").env("BIZRA_HTTP__DRAIN_SECONDS", "0");
        command.stdin(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().unwrap();
        let pid = Pid::from_raw(child.id().unwrap().try_into().unwrap()).unwrap();
        let mut log = BufReader::new(child.stderr.take().unwrap()).lines();
        let scenario = async {
            let writer = tokio::fs::OpenOptions::new().write(true).open(&fifo).await.unwrap();
            kill_process(pid, Signal::HUP).unwrap();
            std::fs::remove_file(&fifo).unwrap();
            drop(writer);
            for next_signal in [Signal::HUP, Signal::TERM] {
                let mut text = String::new();
                while !text.contains("reload finished") {
                    let line = log.next_line().await.unwrap();
                    text += &line.unwrap_or_else(|| panic!("{args:?}: the node ended: {text}"));
                }
                assert_eq!(text.contains("reloaded the TLS certificate"), args.contains(&"--lan"));
                kill_process(pid, next_signal).unwrap();
            }
            child.wait().await.unwrap()
        };
        assert_eq!(tokio::time::timeout(60 * SECOND, scenario).await.unwrap().code(), Some(0));
    }
}
