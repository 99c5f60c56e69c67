//! Tests of `bizra` against a running node: discovery, certificate trust and commands.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

use serde_json::Value;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::live::programs::BIZRA;
use crate::live::{Process, SECOND, exit_and_output};

const CA_CERT: &str = include_str!("../http/tls/ca.pem");
const NODE_CERT_AND_KEY: [&str; 2] =
    [include_str!("../http/tls/node.pem"), include_str!("../http/tls/node.key")];
const OTHER_CERT_AND_KEY: [&str; 2] =
    [include_str!("../http/tls/other.pem"), include_str!("../http/tls/other.key")];

/// Runs `bizra` on a data directory, with no node address configured.
pub(super) async fn run_cli(data_dir: &Path, args: &[&str]) -> (i32, String, String) {
    let mut command = Command::new(BIZRA.as_str());
    command
        .env_clear()
        .envs(crate::live::ONE_THREAD)
        .env("BIZRA_DATA_DIR", data_dir)
        .env("BIZRA_HTTP__PORT", "9")
        .args(args);
    command.env("OLLAMA_HOST", "http://127.0.0.1:9").stdin(std::process::Stdio::null());
    exit_and_output(command.output().await.unwrap())
}

pub(super) async fn json(data_dir: &Path, args: &[&str]) -> Value {
    let (code, stdout, stderr) = run_cli(data_dir, &[args, &["--json"]].concat()).await;
    assert_eq!(code, 0, "{args:?}: {stdout} {stderr}");
    serde_json::from_str(&stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_node_is_discovered_through_its_data_directory() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    assert_eq!(run_cli(dir, &["health"]).await.0, 3);
    let mut process = Process::start(dir).await;
    assert_eq!(run_cli(dir, &["health"]).await.0, 0);
    let https_url = format!("https://{}", process.address);
    let (_, _, stderr) = run_cli(dir, &["health", "--url", &https_url]).await;
    assert!(stderr.contains("use an http:// URL"), "{stderr}");
    // The token is read from the directory too.
    assert!(json(dir, &["identity", "sign", "x"]).await["signature"].is_string());
    assert_eq!(json(dir, &["token", "rotate"]).await["rotated"], true);
    assert!(json(dir, &["identity", "sign", "x"]).await["signature"].is_string());
    let token = json(dir, &["token"]).await;
    assert_eq!(run_cli(dir, &["token"]).await.1.trim(), token["token"].as_str().unwrap());

    let report = json(dir, &["doctor"]).await;
    let node =
        report["checks"].as_array().unwrap().iter().find(|it| it["check"] == "node").unwrap();
    let expected = format!("serves at http://{}", process.address);
    assert!(
        node["text"].as_str().unwrap().contains(&expected) && node["state"] != "fail",
        "{node}"
    );

    // After a kill the stale address is ignored, and the next node is discovered.
    process.child.kill().await.unwrap();
    assert!(dir.join("address").exists());
    let (code, _, stderr) = run_cli(dir, &["health"]).await;
    assert!(code == 3 && stderr.contains("start one with: bizra serve"), "{stderr}");
    let mut process = Process::start(dir).await;
    assert_eq!(run_cli(dir, &["health"]).await.0, 0);
    process.terminate();
    process.wait_for_exit().await;
    assert!(!dir.join("address").exists());
    assert_eq!(run_cli(dir, &["health"]).await.0, 3);
}

fn install_certificate(dir: &Path, [certificate, key]: [&str; 2]) {
    std::fs::write(dir.join("cert.pem"), certificate).unwrap();
    std::fs::write(dir.join("key.pem"), key).unwrap();
    let private = std::fs::Permissions::from_mode(0o600);
    std::fs::set_permissions(dir.join("key.pem"), private).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_certificate_is_pinned_in_the_directory_or_verified() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    install_certificate(dir, NODE_CERT_AND_KEY);
    let file = |name: &str| dir.join(name).to_str().unwrap().to_owned();
    std::fs::write(file("ca.pem"), CA_CERT).unwrap();
    std::fs::write(file("other.pem"), OTHER_CERT_AND_KEY[0]).unwrap();
    let (cert, key) = (file("cert.pem"), file("key.pem"));
    let tls = [("BIZRA_HTTP__TLS_CERT", cert.as_str()), ("BIZRA_HTTP__TLS_KEY", key.as_str())];
    let process = Process::start_with(dir, &tls).await;

    assert_eq!(run_cli(dir, &["health"]).await.0, 0);
    assert_eq!(json(dir, &["token", "rotate"]).await["rotated"], true);
    assert!(json(dir, &["identity", "sign", "x"]).await["signature"].is_string());

    let url = format!("https://{}", process.address);
    for (ca, code) in [
        (None, 1),
        (Some("other.pem"), 1),
        // Trusted through its CA, or through the certificate itself.
        (Some("ca.pem"), 0),
        (Some("cert.pem"), 0),
        (Some("key.pem"), 2),
        (Some("absent.pem"), 2),
    ] {
        let ca_file = ca.map(file);
        let mut args = vec!["status", "--url", &url];
        args.extend(ca_file.as_deref().into_iter().flat_map(|file| ["--ca", file]));
        let (exit_code, _, stderr) = run_cli(dir, &args).await;
        assert_eq!(exit_code, code, "{ca:?}: {stderr}");
        if code == 1 {
            assert!(stderr.contains("not trusted") && stderr.contains("--ca FILE"), "{stderr}");
        }
    }
    let plain = format!("http://{}", process.address);
    let (code, _, stderr) = run_cli(dir, &["status", "--url", &plain]).await;
    assert!(code == 3 && stderr.contains("https://"), "{stderr}");

    // A new certificate is trusted as soon as the node serves it.
    let before = std::fs::read_to_string(dir.join("address")).unwrap();
    install_certificate(dir, OTHER_CERT_AND_KEY);
    let pid = i32::try_from(process.child.id().unwrap()).unwrap();
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::HUP).unwrap();
    let renewed = async {
        while std::fs::read_to_string(dir.join("address")).unwrap() == before {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, renewed).await.unwrap();
    assert_eq!(run_cli(dir, &["health"]).await.0, 0);

    // Any certificate other than the pinned one is rejected.
    std::fs::write(dir.join("address"), before).unwrap();
    let (code, _, stderr) = run_cli(dir, &["health"]).await;
    assert!(code == 1 && stderr.contains("not trusted"), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_is_streamed_and_its_proof_is_saved() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let _process = Process::start(dir).await;
    let file = dir.join("answer.json");
    let path = file.to_str().unwrap();
    let generate_args = ["generate", "The function", "--max-tokens", "12", "--temperature", "0"];
    let (code, stdout, stderr) =
        run_cli(dir, &[&generate_args[..], &["--out", path]].concat()).await;
    assert_eq!(code, 0, "{stderr}");
    assert!(stderr.starts_with('[') && stderr.contains("12 tokens"), "{stderr}");
    let answer: Value = serde_json::from_slice(&std::fs::read(&file).unwrap()).unwrap();
    let text = answer["text"].as_str().unwrap();
    assert_eq!(stdout.trim_end_matches('\n'), text.trim_end_matches('\n'));
    let signer = answer["envelope"]["sender"].as_str().unwrap();
    let (code, stdout, _) = run_cli(dir, &["envelope", "verify", path]).await;
    assert!(code == 0 && stdout.contains(&format!("by node {signer}")), "{stdout}");
    let other = "00".repeat(16);
    for (signer_arg, expected) in [(signer, 0), (&other, 1), ("me", 2)] {
        let args = ["envelope", "verify", path, "--signer", signer_arg];
        assert_eq!(run_cli(dir, &args).await.0, expected, "{signer_arg}");
    }
    // An existing file is not overwritten, and no request is sent.
    let (code, stdout, stderr) =
        run_cli(dir, &[&generate_args[..], &["--out", path]].concat()).await;
    assert!(code == 2 && stdout.is_empty() && stderr.contains("already exists"), "{stderr}");

    // The same answer without streaming.
    let unstreamed = json(dir, &generate_args).await;
    assert_eq!(unstreamed["text"], answer["text"]);
    let word = text.split_whitespace().nth(1).unwrap();
    let stopped =
        json(dir, &[&generate_args[..], &["--stop", word, "--top-p", "0.9"]].concat()).await;
    assert!(!stopped["text"].as_str().unwrap().contains(word), "{stopped}");
    assert_eq!(stopped["finish_reason"], "stop");

    for (args, expected) in [
        (["--tier", "x"], "UNKNOWN_TIER"),
        (["--model", "x"], "MODEL"),
        (["--temperature", "9"], "OUT_OF_RANGE"),
    ] {
        let (code, stdout, stderr) = run_cli(dir, &[&["generate", "x"], &args[..]].concat()).await;
        assert_eq!((code, stdout.as_str()), (1, ""), "{stderr}");
        assert!(stderr.contains(expected), "{expected}: {stderr}");
        let args = [&["generate", "x", "--json"], &args[..]].concat();
        let (code, stdout, stderr) = run_cli(dir, &args).await;
        assert_eq!((code, stderr.as_str()), (1, ""));
        let body: Value = serde_json::from_str(&stdout).unwrap();
        assert!(body["code"].as_str().unwrap().contains(expected), "{body}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_command_has_json_of_a_stable_shape() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let _process = Process::start_with(dir, &[("BIZRA_CHAOS__ENABLED", "true")]).await;
    for (args, keys) in [
        (&["status"][..], &["version", "node_id"][..]),
        (&["health"], &["status", "actors"]),
        (&["token"], &["token"]),
        (&["actors"], &["actors"]),
        (&["models"], &["models"]),
        (&["constitution", "show"], &["version", "digest"]),
        (&["identity", "list"], &["identities"]),
        (&["identity", "generate", "--idle"], &["node_id", "public_key"]),
        (&["identity", "sign", "x"], &["signature"]),
        (&["envelope", "log"], &["envelopes"]),
        (&["audit", "show"], &["records"]),
        (&["audit", "verify"], &["valid", "records", "hash"]),
        (&["chaos", "--for", "100ms", "--actor", "gate-chain"], &["seed", "clean", "faults"]),
        (&["actors", "stop", "gate-chain"], &["actor", "kind"]),
        (&["doctor"], &["failed", "checks", "machine", "advice"]),
    ] {
        let answer = json(dir, args).await;
        for key in keys {
            assert!(answer.get(key).is_some(), "{args:?}: no {key} in {answer}");
        }
    }
    let (code, stdout, _) =
        run_cli(dir, &["gates", "check", "x", "--snr", "0.1", "--ihsan", "1", "--json"]).await;
    let report: Value = serde_json::from_str(&stdout).unwrap();
    assert!(code == 1 && report["results"].is_array(), "{report}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn preferences_are_learned_shown_and_applied() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let _process = Process::start(dir).await;
    let observe_args = ["preferences", "observe", "ann", "custom", "vim", "--key", "editor"];
    for number in 1..=6 {
        let formal = json(dir, &["preferences", "observe", "ann", "style", "formal"]).await;
        assert_eq!(formal["active"], number == 6, "{formal}");
        json(dir, &observe_args).await;
    }
    let (code, stdout, _) = run_cli(dir, &["preferences", "list", "ann"]).await;
    assert!(code == 0 && stdout.contains("formal") && stdout.contains("editor"), "{stdout}");
    let (_, stdout, _) = run_cli(dir, &["preferences", "list"]).await;
    assert!(stdout.lines().any(|line| line.starts_with("ann")), "{stdout}");
    let (_, stdout, _) =
        run_cli(dir, &["preferences", "apply", "ann", "--system", "Be kind."]).await;
    assert!(stdout.starts_with("Be kind.\n\n") && stdout.ends_with("\"vim\".\n"), "{stdout}");
    let generate = ["generate", "Once", "--preferences-of", "ann", "--max-tokens", "2"];
    let answer = json(dir, &generate).await;
    assert_eq!(answer["preferences"]["applied"].as_array().unwrap().len(), 2, "{answer}");

    let invalid_args = ["preferences", "observe", "ann", "style", "rude"];
    let (code, _, stderr) = run_cli(dir, &invalid_args).await;
    assert!(code == 1 && stderr.contains("one of academic, casual"), "{stderr}");
    let forget = ["preferences", "forget", "ann", "--type", "custom", "--key", "editor"];
    assert_eq!(json(dir, &forget).await["forgotten"], 1);
    assert_eq!(json(dir, &["preferences", "forget", "ann"]).await["forgotten"], 1);
    let (code, stdout, stderr) = run_cli(dir, &["preferences", "apply", "ann"]).await;
    assert!(code == 0 && stdout.is_empty() && stderr.contains("no active preferences"), "{stderr}");
}

/// Runs `bizra run` with `lines` as standard input.
pub(super) async fn run_chat(data_dir: &Path, args: &[&str], lines: &str) -> (i32, String, String) {
    let mut command = Command::new(BIZRA.as_str());
    command
        .env_clear()
        .envs(crate::live::ONE_THREAD)
        .env("BIZRA_DATA_DIR", data_dir)
        .arg("run")
        .args(args);
    command.env("OLLAMA_HOST", "http://127.0.0.1:9").stdin(std::process::Stdio::piped());
    command.stdout(std::process::Stdio::piped()).stderr(std::process::Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(lines.as_bytes()).await.unwrap();
    exit_and_output(child.wait_with_output().await.unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_started_for_a_chat_stops_however_the_chat_ends() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let mut command = Command::new(BIZRA.as_str());
    command
        .env_clear()
        .envs(crate::live::ONE_THREAD)
        .env("PATH", std::env::var_os("PATH").unwrap())
        .env("BIZRA_DATA_DIR", dir);
    command.env("OLLAMA_HOST", "http://127.0.0.1:9").arg("run");
    let mut child = command.stdin(std::process::Stdio::piped()).spawn().unwrap();
    let wait_for_health_code = async |code: i32| {
        let reached = async {
            while run_cli(dir, &["health"]).await.0 != code {
                tokio::time::sleep(SECOND / 20).await;
            }
        };
        tokio::time::timeout(60 * SECOND, reached).await.unwrap();
    };
    wait_for_health_code(0).await;
    child.kill().await.unwrap();
    wait_for_health_code(3).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn chat_works_without_a_running_node() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let (code, stdout, stderr) = run_chat(dir, &[], "Hello there.\n\nAnd again.\n").await;
    assert!(code == 0 && !stdout.trim().is_empty(), "{stdout} {stderr}");
    assert!(stderr.contains("Only the built-in demo model is available"), "{stderr}");
    assert_eq!(run_cli(dir, &["health"]).await.0, 3, "the node ended with the conversation");

    let mut process = Process::start(dir).await;
    let (code, stdout, stderr) =
        run_chat(dir, &["bizra-demo", "--system", "Be brief."], "Hello.\n").await;
    assert!(code == 0 && !stdout.trim().is_empty(), "{stderr}");
    let (code, _, stderr) = run_chat(dir, &["no-such-model"], "Hello.\n").await;
    assert!(code == 1 && stderr.contains("model not found: no-such-model"), "{stderr}");
    assert_eq!(run_cli(dir, &["health"]).await.0, 0, "an already running node keeps running");
    process.terminate();
    process.wait_for_exit().await;
}
