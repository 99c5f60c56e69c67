//! Validates a live node against its own OpenAPI document with all of schemathesis's checks.

use std::process::Stdio;

use bizra_fixtures::soak_size;

use crate::live::Process;
use crate::{live, python};

/// Settings that keep a generation to milliseconds; they apply to both the document and the node. The schemathesis
/// hooks depend on the first.
const SETTINGS: [(&str, &str); 8] = [
    ("BIZRA_INFERENCE__PROMPT_CHARS_MAX", "64"),
    ("BIZRA_INFERENCE__MAX_TOKENS_MAX", "4"),
    ("BIZRA_INFERENCE__MAX_TOKENS_DEFAULT", "4"),
    // Never download a real model during a test.
    ("BIZRA_INFERENCE__MODELS__OFFLINE", "true"),
    // Creating an invitation opens a port; bind it to loopback.
    ("BIZRA_GOSSIP__HOST", "127.0.0.1"),
    ("BIZRA_GOSSIP__PORT", "0"),
    // The test injects faults constantly.
    ("BIZRA_SUPERVISOR__MAX_RESTARTS", "1000000"),
    ("BIZRA_SUPERVISOR__GROUP_MAX_RESTARTS", "1000000"),
];

#[tokio::test]
async fn the_node_conforms_to_its_openapi_document() {
    let python = python::interpreter();
    let dir = tempfile::tempdir().unwrap();
    let node = Process::start_with(dir.path(), &SETTINGS).await;
    let token = std::fs::read_to_string(dir.path().join("api-token")).unwrap();
    let output = tokio::process::Command::new(python)
        .args(["-m", "schemathesis.cli", "--config-file"])
        .arg(python::script("schemathesis.toml"))
        .args(["run", "--no-color", &format!("http://{}/openapi.json", node.address)])
        .args(soak_size(&["--phases=examples,fuzzing", "--max-examples=1"][..], &[]))
        .env("BIZRA_TOKEN", token.trim())
        .env("BIZRA_HOOKS", python::script("contract_hooks.py"))
        .current_dir(dir.path())
        .stdin(Stdio::null())
        .kill_on_drop(true)
        .output()
        .await
        .unwrap();
    let (code, stdout, stderr) = live::exit_and_output(output);
    assert_eq!(code, 0, "{stdout}\n{stderr}\nthe node's last line: {}", node.last_line());
}

#[tokio::test]
async fn streams_conform_to_the_openapi_document() {
    let python = python::interpreter();
    let dir = tempfile::tempdir().unwrap();
    let node = Process::start(dir.path()).await;
    let script = python::script("check_streams.py");
    let base = format!("http://{}", node.address);
    let output = tokio::process::Command::new(python).arg(script).arg(base).output();
    let (code, stdout, stderr) = live::exit_and_output(output.await.unwrap());
    assert_eq!(code, 0, "{stdout}{stderr}");
}

#[tokio::test]
async fn the_document_is_valid_openapi_with_valid_examples() {
    let python = python::interpreter();
    let document = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/openapi.json");
    let script = python::script("check_openapi.py");
    let output = tokio::process::Command::new(python).arg(script).arg(document).output();
    let (code, stdout, stderr) = live::exit_and_output(output.await.unwrap());
    assert_eq!(code, 0, "{stdout}{stderr}");
}
