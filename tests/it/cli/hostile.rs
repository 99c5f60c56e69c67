//! Tests of the CLI against a hostile server: responses must not inject terminal escape sequences, and the server must
//! not receive data that is not meant for it.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::mpsc;

use bizra_api::constitution::ConstitutionResponse;
use bizra_gates::constitution::Constitution;
use serde_json::{Value, json};

use crate::cli::{decode_output, write_token};
use crate::live::programs::BIZRA;

/// Starts a server that answers every request with `status` and a body, and reports each request head.
fn start_fixed_response_server(
    status: &'static str,
    content_type: &'static str,
    body: String,
) -> (u16, mpsc::Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (heads, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let mut stream = stream.unwrap();
            let head = read_request(&mut stream);
            let response = format!(
                "HTTP/1.1 {status}\r\ncontent-type: {content_type}\r\ncontent-length: {}\r\n\
                 connection: close\r\n\r\n{body}",
                body.len()
            );
            let _ = stream.write_all(response.as_bytes());
            if heads.send(head).is_err() {
                break;
            }
        }
    });
    (port, receiver)
}

/// Reads a request and returns its head in lower case.
fn read_request(stream: &mut TcpStream) -> String {
    let mut head = Vec::new();
    let mut byte = [0];
    while !head.ends_with(b"\r\n\r\n") && stream.read(&mut byte).unwrap_or(0) > 0 {
        head.push(byte[0]);
    }
    let head = String::from_utf8_lossy(&head).to_ascii_lowercase();
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
    let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    let _ = stream.read_exact(&mut body);
    head
}

fn run(port: u16, args: &[&str]) -> (i32, String, String) {
    let mut command = Command::new(BIZRA.as_str());
    command.env_clear().env("HOME", "/nonexistent").args(args).stdin(Stdio::null());
    command.args(["--url", &format!("http://127.0.0.1:{port}")]);
    decode_output(command.output().unwrap())
}

fn is_terminal_safe(text: &str) -> bool {
    text.chars().all(|c| {
        c == '\n'
            || (!c.is_control() && !matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}'))
    })
}

/// Terminal escapes (set title, clear screen, bell, carriage return) in 7-bit and 8-bit form, and bidi overrides.
const EVIL: &str = "x\u{1b}]0;t\u{7}\u{1b}[2J\u{9b}2J\r\u{8}\u{7f}\u{202e}\u{2066}y";

/// [`EVIL`] as the CLI prints it. Output that lacks it did not come from a formatter.
const ESCAPED: &str = "x\\u{1b}]0;t";

#[test]
fn responses_cannot_inject_terminal_escapes() {
    let health = json!({
        "status": EVIL, "actors": { EVIL: EVIL }, "reason": EVIL, "version": EVIL,
        "uptime_seconds": 1, "requests_served": 0, "requests_failed": 0, "inference_ready": true,
    });
    let actors = json!({ "actors": [{
        "name": EVIL, "state": EVIL, "incarnation": 1, "restarts": 0, "critical": false,
        "last_failure": { "class": EVIL, "reason": EVIL, "at_ms": 1 }, "queue_depth": 0,
        "queue_depth_max": 1, "handled": [], "failures": [], "children": [], "callers": {},
        "processes": [],
    }] });
    let models = json!({ "model": EVIL, "models": [{
        "name": "m", "note": EVIL, "tier": EVIL, "backend": EVIL, "available": true, "loaded": true,
        "calls_tools": true, "reads_images": true, "decides": true, "capabilities": [], "last_seen": 0,
    }] });
    let verified = json!({ "ok": true, "models": [
        { "name": "a", "sha256": "0".repeat(64), "condition": "damaged", "reason": EVIL, "repair": EVIL },
        { "name": "b", "sha256": "0".repeat(64), "condition": "missing", "repair": EVIL },
    ] });
    let mut constitution = ConstitutionResponse::from(&Constitution::default());
    (constitution.version, constitution.rules[0].id) = (EVIL.to_owned(), EVIL.to_owned());
    let identities = json!({
        "identities": [{ "node_id": EVIL, "label": EVIL, "public_key": EVIL, "active": true }],
    });
    let envelopes = json!({ "next": EVIL, "envelopes": [
        { "id": EVIL, "at": EVIL, "sender": EVIL, "content_hash": EVIL, "constitution": EVIL },
    ] });
    let gates = json!({
        "results": [], "passed": false, "all_passed": false, "reason": EVIL, "code": EVIL,
        "warnings": [], "profile": "check", "constitution_digest": EVIL,
    });
    let generic_body = json!({ EVIL: EVIL, "rotation": { EVIL: EVIL } });
    for (command, body) in [
        ("status", &generic_body),
        ("health", &health),
        ("actors", &actors),
        ("models", &models),
        ("list", &models),
        ("ps", &models),
        ("show m", &models),
        ("stop m", &models),
        ("models verify", &verified),
        ("constitution show", &json!(constitution)),
        ("gates check x", &gates),
        ("identity list", &identities),
        ("identity sign x", &generic_body),
        ("identity rotate", &generic_body),
        ("envelope log", &envelopes),
        ("envelope find x", &generic_body),
    ] {
        let (port, _heads) =
            start_fixed_response_server("200 OK", "application/json", body.to_string());
        let args: Vec<_> = command.split(' ').collect();
        let (_, stdout, stderr) = run(port, &args);
        assert!(
            stdout.contains(ESCAPED) && is_terminal_safe(&stdout),
            "{command}: {stdout:?} {stderr:?}"
        );
        let (_, stdout, stderr) = run(port, &[&args[..], &["--json"]].concat());
        assert!(
            stdout.contains("x\\u001b]0;t") && is_terminal_safe(&stdout),
            "{command}: {stdout:?} {stderr:?}"
        );
        serde_json::from_str::<Value>(&stdout).unwrap();
    }
}

#[test]
fn errors_cannot_inject_terminal_escapes() {
    let error = json!({ "error": EVIL, "code": EVIL, "details": EVIL });
    // The second is reported as a response of another shape, which the message quotes.
    for (status, body) in
        [("400 Bad", error), ("200 OK", json!({ "actors": EVIL, "models": EVIL }))]
    {
        let (port, _heads) =
            start_fixed_response_server(status, "application/json", body.to_string());
        for args in [&["actors"][..], &["run", "m", "x"], &["chaos", "--for", "50ms"]] {
            let (code, _, stderr) = run(port, args);
            assert!(
                code == 1 && stderr.contains("]0;t") && is_terminal_safe(&stderr),
                "{args:?}: {stderr:?}"
            );
        }
    }
}

#[test]
fn json_output_preserves_unknown_fields() {
    let key = json!({
        "name": "alice", "limits": { "added_later": 1 }, "expired": false, "suspended": false,
        "tokens_today": 0, "tokens_reserved": 0,
    });
    let body = json!({
        "keys": [key], "usage": [{ "account": "key:alice", "added_later": 1 }], "balanced": true,
        "findings": [{ "signal": "added_later" }], "id": "1", "state": "done", "stage": "added_later",
        "exit_result": { "envelope": {} },
    });
    let (port, _heads) =
        start_fixed_response_server("200 OK", "application/json", body.to_string());
    let agent = tempfile::tempdir().unwrap();
    std::fs::write(agent.path().join("agent.toml"), "name = 'a'\ncode = 'agent.toml'").unwrap();
    for args in [
        &["keys", "show", "alice"][..],
        &["keys", "change", "alice", "--priority", "2"],
        &["usage"],
        &["findings"],
        &["pull", "m"],
        &["agent", "run", agent.path().to_str().unwrap(), "--wait"],
    ] {
        let (code, stdout, _) = run(port, &[args, &["--json"]].concat());
        assert!(code == 0 && stdout.contains("added_later"), "{args:?}: {stdout}");
    }
    assert!(run(port, &["keys"]).1.contains("alice"), "the table omits unknown limits");
}

#[test]
fn streamed_text_is_sanitized_and_a_stream_without_proof_fails() {
    let event = |name: &str, data: Value| format!("event: {name}\ndata: {data}\n\n");
    let token = event("token", json!({ "text": format!("{EVIL}\n") }));
    let done = json!({
        "text": EVIL, "model": EVIL, "tier": EVIL, "finish_reason": EVIL, "request_id": "",
        "degraded": false, "attempts": [], "prompt_tokens": 1, "completion_tokens": 1, "envelope": {},
        "tokens_estimated": false, "duration_ms": 1, "queue_ms": 0, "ttft_ms": 1, "tokens_per_second": 1,
    });
    let error = json!({ "error": EVIL, "code": EVIL });
    for (last_event, code, expected) in [
        (event("done", done), 0, "tokens"),
        (event("error", error), 1, "was interrupted: x"),
        (String::new(), 1, "ended before the signed envelope"),
        ("event: done\ndata: {\n\n".to_owned(), 1, "not valid JSON"),
    ] {
        let (port, _heads) = start_fixed_response_server(
            "200 OK",
            "text/event-stream",
            format!("{token}{last_event}"),
        );
        let (exit_code, stdout, stderr) = run(port, &["generate", "x"]);
        assert_eq!(exit_code, code, "{stderr}");
        assert!(is_terminal_safe(&stdout) && is_terminal_safe(&stderr), "{stdout:?} {stderr:?}");
        assert!(
            stdout.starts_with("x\\u{1b}") && stderr.contains(expected),
            "{stdout:?} {stderr:?}"
        );
    }
}

#[test]
fn prompt_and_token_are_not_sent_to_an_unknown_listener() {
    let dir = tempfile::tempdir().unwrap();
    write_token(dir.path(), &"A".repeat(43), 0o600);
    let run_cli = |port: u16, args: &[&str]| {
        let mut command = Command::new(BIZRA.as_str());
        command.env_clear().env("BIZRA_DATA_DIR", dir.path());
        command.env("BIZRA_HTTP__PORT", port.to_string()).args(args);
        decode_output(command.output().unwrap())
    };
    let (port, heads) = start_fixed_response_server("200 OK", "application/json", "{}".to_owned());
    let (code, _, stderr) = run_cli(port, &["generate", "a secret"]);
    assert!(code == 3 && stderr.contains("no node runs on"), "{stderr}");
    // Nor to a stale address left by a killed node, whose lock is free.
    let address = format!("127.0.0.1:{port}").parse().unwrap();
    let address_file = bizra_store::address_file::AddressFileGuard::new(dir.path(), address);
    address_file.write_url_and_fingerprint(None);
    assert_eq!(run_cli(port, &["status"]).0, 3);
    assert!(heads.try_recv().is_err(), "no request was sent");
    // They are sent to the node that holds the directory lock, and to an explicitly named one.
    let lock = bizra_store::lock::DirLock::acquire(dir.path()).unwrap();
    run_cli(9, &["status"]);
    assert!(heads.recv().unwrap().contains("authorization: bearer aaa"));
    drop(lock);
    run_cli(9, &["status", "--url", &format!("http://127.0.0.1:{port}")]);
    assert!(heads.recv().unwrap().contains("authorization: bearer aaa"));
}

/// Starts a fake node that streams one word and then stalls. The receiver signals when the client disconnects.
fn start_stalling_server() -> (u16, mpsc::Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = listener.local_addr().unwrap().port();
    let (disconnected, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        read_request(&mut stream);
        let head = "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\n";
        let event = "event: token\ndata: {\"text\":\"once\"}\n\n";
        stream.write_all(format!("{head}{event}").as_bytes()).unwrap();
        // Ends with EOF or a connection reset.
        let _ = stream.read_to_end(&mut Vec::new());
        disconnected.send(()).unwrap();
    });
    (port, receiver)
}

#[test]
fn an_interrupt_disconnects_and_exits_with_130() {
    let (port, disconnected) = start_stalling_server();
    let mut child = Command::new(BIZRA.as_str())
        .env_clear()
        .env("HOME", Path::new("/nonexistent"))
        .args(["generate", "x", "--url", &format!("http://127.0.0.1:{port}")])
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    // The word is printed before the answer is complete.
    let mut word = [0; 4];
    child.stdout.as_mut().unwrap().read_exact(&mut word).unwrap();
    assert_eq!(&word, b"once");
    let pid = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process(pid, rustix::process::Signal::INT).unwrap();
    let (code, stdout, stderr) = decode_output(child.wait_with_output().unwrap());
    assert_eq!((code, stdout.as_str()), (130, "\n"), "{stderr}");
    assert!(stderr.contains("interrupted"), "{stderr}");
    disconnected.recv_timeout(std::time::Duration::from_secs(20)).unwrap();
}
