//! Tests of the everyday commands: `serve`, `list`, `ps`, `show`, `stop`, `rm`, and `run` in a pseudo-terminal.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use sha2::{Digest, Sha256};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

use super::running::{json, run_chat, run_cli};
use super::top::Terminal;
use crate::live::programs::BIZRA;
use crate::live::{Process, SECOND};

/// Runs `bizra serve`, and returns the messages that it logs up to the one that contains `last`.
async fn serve(data_dir: &Path, args: &[&str], last: &str) -> (Child, Vec<String>) {
    let mut command = Command::new(BIZRA.as_str());
    command.arg("--data-dir").arg(data_dir).args(["serve", "--port", "0"]).args(args).env_clear();
    command.env("BIZRA_INFERENCE__OLLAMA__URL", "").env("BIZRA_HTTP__DRAIN_SECONDS", "0");
    let mut child = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(child.stderr.take().unwrap()).lines();
    let mut messages = Vec::<String>::new();
    while !messages.last().is_some_and(|it| it.contains(last)) {
        let line = tokio::time::timeout(60 * SECOND, lines.next_line()).await.unwrap().unwrap();
        let entry: Value = serde_json::from_str(&line.expect("ended early")).unwrap();
        messages.push(entry["fields"]["message"].as_str().unwrap().to_owned());
    }
    tokio::spawn(async move { while let Ok(Some(_)) = lines.next_line().await {} });
    (child, messages)
}

fn summary_value<'m>(messages: &'m [String], label: &str) -> &'m str {
    let found = messages.iter().find_map(|it| it.strip_prefix(label)?.strip_prefix(": "));
    found.unwrap_or_else(|| panic!("no {label} in {messages:#?}"))
}

async fn import_demo(data_dir: &Path, name: &str) {
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/models/bizra-demo.gguf");
    json(data_dir, &["models", "import", file, "--name", name]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_model_is_listed_loaded_stopped_and_removed() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let run_ok = async |args: &[&str]| {
        let (code, stdout, stderr) = run_cli(dir, args).await;
        assert_eq!(code, 0, "{args:?}: {stderr}");
        stdout
    };
    assert_eq!(run_ok(&["ls"]).await.lines().count(), 1, "the catalogue is not installed");
    assert!(run_ok(&["show", "smollm2-135m-instruct"]).await.contains("not installed; bizra pull"));
    import_demo(dir, "tiny").await;
    assert!(run_ok(&["list"]).await.contains("\ntiny "));

    let (mut node, messages) = serve(dir, &["--model", "tiny"], "Chat: ").await;
    assert_eq!(summary_value(&messages, "Model"), "tiny");
    assert!(!messages.iter().any(|it| it.contains("actor started")), "{messages:#?}");
    run_ok(&["run", "tiny:latest", ""]).await;
    let loaded = run_ok(&["ps"]).await;
    assert!(loaded.contains("\ntiny ") && loaded.contains("100% CPU"), "{loaded}");
    assert!(run_ok(&["show", "TINY"]).await.contains("sha256"));
    assert_eq!(run_ok(&["stop", "tiny"]).await, "tiny is unloaded.\n");
    assert!(!run_ok(&["ps"]).await.contains("tiny"));
    for command in ["stop", "show", "rm"] {
        let (code, _, stderr) = run_cli(dir, &[command, "absent"]).await;
        assert!(code == 1 && stderr.contains("absent"), "{command}: {stderr}");
    }
    assert_eq!(run_cli(dir, &["stop", ""]).await.0, 2, "an unset variable does not stop the node");
    let (code, _, stderr) = run_cli(dir, &["stop"]).await;
    assert!(code == 2 && stderr.contains("bizra stop --node"), "{stderr}");

    run_ok(&["run", "tiny", ""]).await;
    assert_eq!(run_ok(&["rm", "tiny:latest"]).await, "Deleted tiny.\n");
    assert_eq!(run_ok(&["stop", "--node"]).await, "The node has stopped.\n");
    assert_eq!(run_cli(dir, &["ps"]).await.0, 3);
    assert!(node.wait().await.unwrap().success());
    assert!(!run_ok(&["list"]).await.contains("tiny"));

    // This process holds the lock now, and must not be signalled.
    let _lock = bizra_store::lock::DirLock::acquire(dir).unwrap();
    assert!(run_cli(dir, &["stop", "--node"]).await.2.contains("another program"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lan_clients_need_tls_and_a_key_but_loopback_clients_do_not() {
    use rustls::pki_types::CertificateDer;
    use rustls::pki_types::pem::PemObject;

    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let (_node, messages) = serve(dir, &["--lan"], "keys invite").await;
    let pem = std::fs::read(summary_value(&messages, "Certificate")).unwrap();
    let digest = Sha256::digest(CertificateDer::from_pem_slice(&pem).unwrap());
    let fingerprint = summary_value(&messages, "SHA-256");
    assert_eq!(fingerprint.replace(':', ""), base16ct::upper::encode_string(&digest));

    let name = format!("{}.local", bizra_os::machine::hostname().split('.').next().unwrap());
    let client = reqwest::Client::builder().no_proxy().redirect(reqwest::redirect::Policy::none());
    let client = client.add_root_certificate(reqwest::Certificate::from_pem(&pem).unwrap());
    let client = client.resolve(&name, "127.0.0.1:0".parse().unwrap()).build().unwrap();
    let status = async |url: String, key: &str| {
        let request = client.get(url);
        let request = if key.is_empty() { request } else { request.bearer_auth(key.trim()) };
        request.send().await.unwrap().status().as_u16()
    };
    let local = summary_value(&messages, "OpenAI API");
    assert!(local.starts_with("http://127.0.0.1:"), "{local}");
    assert_eq!(status(format!("{local}/models"), "").await, 200);
    let by_name = local.replace("http://127.0.0.1", &format!("https://{name}"));
    let forwarded = client.get(format!("{by_name}/models")).header("x-forwarded-for", "192.0.2.7");
    assert_eq!(forwarded.send().await.unwrap().status().as_u16(), 401);
    // Before the first account, after which every caller needs a key.
    let remote = summary_value(&messages, "Network");
    if !remote.contains(".local") {
        assert_eq!(status(format!("{remote}/v1/models"), "").await, 401);
    }
    let key = run_cli(dir, &["keys", "create", "alice"]).await.1;
    assert_eq!(status(format!("{local}/models"), &key).await, 200);
    assert_eq!(status(format!("{by_name}/models"), &key).await, 200);
    let rebound = by_name.replace("https:", "http:");
    assert_eq!(status(format!("{rebound}/models"), &key).await, 403);

    // A connection to the machine's own network address does not come from loopback. Without a network there is none,
    // so the unit test `plain_http_is_served_only_to_loopback` checks the same rule with made-up peers.
    if !remote.contains(".local") {
        assert_eq!(status(format!("{remote}/v1/models"), &key).await, 200);
        let plain = remote.replace("https:", "http:");
        assert_eq!(status(format!("{plain}/v1/models"), &key).await, 400);
        assert_eq!(status(plain, "").await, 307);
    }

    json(dir, &["stop", "--node"]).await;
    let (_node, messages) = serve(dir, &["--lan"], "keys invite").await;
    assert_eq!(summary_value(&messages, "SHA-256"), fingerprint, "the certificate is kept");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn piped_input_and_a_prompt_are_one_request() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let _node = Process::start(dir).await;
    let (code, stdout, stderr) = run_chat(dir, &["Sum it up.", "--json"], "one\ntwo\n").await;
    assert_eq!(code, 0, "{stderr}");
    let response: Value = serde_json::from_str(&stdout).unwrap();
    let id = response["envelope"]["id"].as_str().unwrap();
    // The export succeeds only for the question whose hash was signed.
    json(dir, &["envelope", "export", id, "--prompt", "one\ntwo\n\nSum it up."]).await;
    assert_eq!(json(dir, &["envelope", "log"]).await["envelopes"].as_array().unwrap().len(), 1);
}

/// Types `keys` on an empty screen, and waits for `parts` and the next prompt.
async fn enter(terminal: &mut Terminal, keys: &str, parts: &[&str]) {
    terminal.press("\x0c");
    terminal.wait_until(|text| text.trim() == ">>>").await;
    terminal.press(keys);
    let is_done = |text: &str| text.trim_end().ends_with("\n>>>");
    terminal.wait_until(|text| is_done(text) && parts.iter().all(|it| text.contains(it))).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chat_has_line_editing_history_and_commands() {
    let temp_dir = tempfile::tempdir().unwrap();
    let dir = temp_dir.path();
    let node = Process::start(dir).await;
    let file = |name: &str| dir.join(name).display().to_string();
    let mut terminal = Terminal::run(&["run"], dir, 200, 100, &[]);
    terminal.wait_for_text(&["Chatting with bizra-demo", ">>>"]).await;
    enter(&mut terminal, "/system \"\"\"Be\rbrief.\"\"\"\r", &["Set the system"]).await;
    enter(&mut terminal, "forget this\r", &[]).await;
    enter(&mut terminal, "/cl\t\r", &["new conversation"]).await;
    // A paste, then two steps left to insert a letter.
    enter(&mut terminal, "\x1b[200~one\rtwo\rthee\x1b[201~\x1b[D\x1b[Dr\r", &[]).await;
    let proof = format!("/proof {}\r", file("proof.json"));
    enter(&mut terminal, &proof, &["signature     ok", "\nvalid"]).await;
    assert!(run_cli(dir, &["envelope", "verify", &file("proof.json")]).await.1.contains("| three"));
    enter(&mut terminal, "/model absent\r", &["not found"]).await;
    enter(&mut terminal, "/model bizra-demo\r", &["Continuing with bizra-demo"]).await;
    enter(&mut terminal, "/nonsense\r", &["unknown command"]).await;

    // While the node is frozen, progress shows, and Ctrl-C ends the wait but not the chat.
    let pid = Pid::from_raw(node.child.id().unwrap().try_into().unwrap()).unwrap();
    kill_process(pid, Signal::STOP).unwrap();
    terminal.press("unanswered\r");
    terminal.wait_for_text(&["Waiting for the model"]).await;
    terminal.press("\x03");
    terminal.wait_until(|text| text.trim_end().ends_with("\n>>>")).await;
    kill_process(pid, Signal::CONT).unwrap();

    enter(&mut terminal, &format!(" /save {}\r", file("chat.json")), &["Saved"]).await;
    let saved: Value = serde_json::from_slice(&std::fs::read(file("chat.json")).unwrap()).unwrap();
    let messages = saved["messages"].as_array().unwrap();
    let texts: Vec<_> = messages.iter().map(|it| it["content"].as_str().unwrap()).collect();
    assert!(matches!(texts[..], ["Be\nbrief.", "one\ntwo\nthree", _]), "{texts:?}");
    terminal.press("/bye\r");
    assert_eq!(terminal.wait_for_exit().await, 0);

    let mode = std::fs::metadata(file("chat-history")).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let mut terminal = Terminal::run(&["run"], dir, 200, 100, &[]);
    terminal.wait_for_text(&[">>>"]).await;
    terminal.press("\x1b[A\x1b[A");
    terminal.wait_for_text(&[">>> unanswered"]).await;
    terminal.press("\x15\x04");
    assert_eq!(terminal.wait_for_exit().await, 0);
}
