//! Tests of agents on a live node: lifecycle, capabilities, and crash recovery.

use std::ops::Deref;
use std::sync::LazyLock;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bizra_config::Config;
use bizra_omega::node::{self, Node};
use scripted_guest::scripted_guest_wat;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::live::programs::SANDBOX;
use crate::live::{self, Client, Process};

mod migration;
mod sandbox;
#[path = "../../crates/sandbox/tests/it/scripted_guest.rs"]
pub(crate) mod scripted_guest;
mod tools;

struct AgentNode {
    node: Node,
    client: Client,
    dir: TempDir,
}

impl Deref for AgentNode {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

async fn start_agent_node(configure: impl FnOnce(&mut Config)) -> AgentNode {
    LazyLock::force(&SANDBOX);
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    (config.gossip.host, config.gossip.port) = ([127, 0, 0, 1].into(), 0);
    configure(&mut config);
    let node = node::start(config).await.unwrap();
    AgentNode { client: Client::new(node.address(), dir.path()), node, dir }
}

fn with_model(config: &mut Config) {
    let models = config.node.data_dir.join("models");
    std::fs::create_dir(&models).unwrap();
    let model = concat!(env!("CARGO_MANIFEST_DIR"), "/models/bizra-demo.gguf");
    std::fs::copy(model, models.join("story.gguf")).unwrap();
}

async fn post(client: &Client, path: &str, body: Value) -> Value {
    let (status, response) = client.post(path, &body).await;
    assert_eq!(status, 200, "{path}: {response}");
    response
}

fn run_request(name: &str, interface: &str, grant: Value) -> Value {
    let (code, tool) = (
        STANDARD.encode(scripted_guest_wat(interface)),
        json!({ "name": "echo", "description": "Repeats." }),
    );
    json!({ "name": name, "code_b64": code, "grant": grant, "input": "k", "tools": [tool] })
}

/// Starts a scripted test agent (`scripted_guest`) and returns its id.
pub(crate) async fn run_agent(
    client: &Client,
    name: &str,
    interface: &str,
    grant: Value,
) -> String {
    LazyLock::force(&SANDBOX);
    post(client, "/agents/run", run_request(name, interface, grant)).await["id"]
        .as_str()
        .unwrap()
        .into()
}

/// Sends `text` to an agent; returns the reply, or the error code and message.
pub(crate) async fn send(client: &Client, agent: &str, text: &str) -> String {
    match client.post(&format!("/agents/{agent}/send"), &json!({ "text": text })).await {
        (200, response) => response["reply"].as_str().unwrap_or_default().to_owned(),
        (_, error) => format!("{} {}", error["code"], error["error"]),
    }
}

/// Waits until the agent's description contains `text`.
pub(crate) async fn wait_for_agent_text(client: &Client, agent: &str, text: &str) -> Value {
    let mut description = Value::Null;
    for _ in 0..3000 {
        description = client.get(&format!("/agents/{agent}/logs")).await.1;
        if description.to_string().contains(text) {
            return description;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{text} never appeared: {description:#}");
}

/// Fetches and verifies the envelope that records an agent's termination.
async fn exit_envelope(client: &Client, agent: &str) -> Value {
    let mut ending = wait_for_agent_text(client, agent, "agent-ending").await["exit_result"].take();
    let verdict =
        post(client, "/pci/envelope/verify", json!({ "envelope": ending["envelope"] })).await;
    assert_eq!(verdict["valid"], true, "{verdict}");
    ending["envelope"].take()
}

async fn crash(client: &Client, actor: &str) {
    post(client, &format!("/actors/{actor}/stop"), json!({ "kind": "kill" })).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_checkpoint_survives_a_trap_an_actor_crash_and_a_process_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = Process::start_with(dir.path(), &[("BIZRA_CHAOS__ENABLED", "true")]).await;
    let client = process.client();
    run_agent(&client, "one", "storage", json!({})).await;
    send(&client, "one", "sfirst").await;
    assert!(send(&client, "one", "xlost").await.contains("AGENT_FAILED"));
    crash(&client, "agents").await;
    wait_for_agent_text(&client, "one", "here").await;
    assert_eq!(send(&client, "one", "k").await, "first");
    send(&client, "one", "ssecond").await;
    process.child.kill().await.unwrap();

    let process = Process::start(dir.path()).await;
    let client = process.client();
    assert_eq!(send(&client, "one", "k").await, "second");
    send(&client, "one", "z").await;
    assert_eq!(
        exit_envelope(&client, "one").await["payload"]["is_done"],
        true,
        "its timer ends it"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn an_exhausted_quota_or_a_kill_terminates_only_that_agent() {
    let node = start_agent_node(|config| config.agents.parallel = 1).await;
    run_agent(&node, "poor", "storage", json!({ "fuel": 9_000_000 })).await;
    run_agent(&node, "brief", "storage", json!({ "seconds": 0 })).await;
    send(&node, "poor", "l").await;
    assert_eq!(
        exit_envelope(&node, "poor").await["payload"]["text"],
        "the agent exhausted a quota: fuel"
    );
    assert_eq!(
        exit_envelope(&node, "brief").await["payload"]["text"],
        "the agent exhausted a quota: seconds"
    );
    assert!(send(&node, "poor", "k").await.contains("AGENT_CONFLICT"));

    let mut endless = run_request("endless", "storage", json!({ "fuel": 1_u64 << 52 }));
    endless["input"] = "l".into();
    post(&node, "/agents/run", endless.clone()).await;
    assert_eq!(node.post("/agents/run", &endless).await.0, 409, "the name is taken");
    run_agent(&node, "poor", "storage", json!({})).await;
    post(&node, "/agents/endless/kill", json!({})).await;
    assert_eq!(send(&node, "poor", "{}").await, "{}", "the only slot is free again");

    let (status, error) = node.post("/agents/run", &run_request("nosy", "web", json!({}))).await;
    assert!(status == 400 && error.to_string().contains("`hosts`"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_reads_only_its_own_directory() {
    let dir = tempfile::tempdir().unwrap();
    let (notes, outside) = (dir.path().join("notes"), dir.path().join("outside"));
    std::fs::create_dir_all(notes.join("deep")).unwrap();
    for path in [&notes.join("deep/a.txt"), &notes.join(".env"), &outside] {
        std::fs::write(path, "text").unwrap();
    }
    std::os::unix::fs::symlink(dir.path(), notes.join("link")).unwrap();
    assert_eq!(bizra_omega::adapters::agent_io::list_files(&notes).unwrap(), ["deep/a.txt"]);
    let node =
        start_agent_node(|config| config.agents.folders = [("notes".into(), notes)].into()).await;
    run_agent(&node, "reader", "files", json!({ "folders": ["notes"] })).await;
    assert_eq!(send(&node, "reader", "cdeep/a.txt").await, "text");
    for path in ["../outside", outside.to_str().unwrap(), "link/outside", ".env", "deep", ""] {
        assert_eq!(
            send(&node, "reader", &format!("c{path}")).await,
            "no such file in the directory"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn agents_fetch_urls_store_patterns_and_exchange_messages() {
    let node = start_agent_node(|_| ()).await;
    let host = node.node.address().to_string();
    let name = format!("localhost:{}", node.node.address().port());
    run_agent(&node, "web", "web", json!({ "hosts": [host, name] })).await;
    let error = send(&node, "web", &format!("chttp://{name}/v1/models")).await;
    assert!(error.contains("private network"), "{error}");
    assert!(send(&node, "web", &format!("chttp://{host}/v1/models")).await.contains("\"list\""));
    assert!(send(&node, "web", &format!("chttp://{host}/v1//models")).await.contains("HTTP 308"));

    let id = run_agent(&node, "pupil", "patterns", json!({ "patterns": true })).await;
    assert_eq!(send(&node, "pupil", "cThe bakery opens at six.").await, "");
    assert!(node.get("/patterns").await.1.to_string().contains(&format!("agent:{id}")));

    run_agent(&node, "writer", "messages", json!({ "messages": true })).await;
    assert!(send(&node, "writer", "cshello").await.contains("not delivered"));
    run_agent(&node, "notes", "storage", json!({ "messages": true })).await;
    send(&node, "writer", "cshello").await;
    assert_eq!(send(&node, "notes", "k").await, "hello");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cli_creates_runs_and_kills_an_agent() {
    let node = start_agent_node(|_| ()).await;
    let bizra = async |args: &[&str]| {
        let (code, stdout, stderr) =
            live::bizra(node.dir.path(), None, &[&["agent"], args].concat()).await;
        (code, stdout + &stderr)
    };
    let sources = tempfile::tempdir().unwrap();
    let dir = |name| sources.path().join(name).display().to_string();
    for name in ["rust", "python", "summarise", "compare", "watch"] {
        assert_eq!(bizra(&["new", &dir(name), "--template", name]).await.0, 0);
        assert!(bizra(&["run", &dir(name)]).await.1.contains("build the agent first"), "{name}");
    }
    let dir = dir("python");
    assert_eq!(bizra(&["new", &dir]).await.0, 2, "nothing is overwritten");
    // Larger than the body limit of every other route.
    std::fs::write(
        format!("{dir}/agent.wasm"),
        scripted_guest_wat("storage") + &" ".repeat(1 << 20),
    )
    .unwrap();
    assert_eq!(bizra(&["run", &dir, "d42", "--wait"]).await, (0, "42\n".into()));
    let (_, id) = bizra(&["run", &dir, "cstarted"]).await;
    assert_eq!(bizra(&["send", "python", "{}"]).await, (0, "{}\n".into()));
    assert!(bizra(&["ps"]).await.1.contains(id.trim()));
    assert!(bizra(&["tools"]).await.1.contains("bizra__python__count-words"));
    assert_eq!(bizra(&["kill", "python"]).await.0, 0);
    assert_eq!(bizra(&["logs", id.trim()]).await.1, "started\nended: it was killed\n");
}

/// Waits until the actor tree has a row whose name starts with `name` and whose `field` equals `value`.
async fn wait_for_process_row(
    client: &Client,
    name: &str,
    field: &str,
    value: impl Into<Value>,
) -> Value {
    let (value, mut rows) = (value.into(), Vec::new());
    for _ in 0..3000 {
        let (_, tree) = client.get("/actors").await;
        let agents_actor =
            tree["actors"].as_array().unwrap().iter().find(|it| it["name"] == "agents");
        rows.clone_from(agents_actor.unwrap()["processes"].as_array().unwrap());
        if let Some(row) = rows
            .iter()
            .find(|it| it["name"].as_str().unwrap().starts_with(name) && it[field] == value)
        {
            return row.clone();
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    panic!("{name} never had {field} {value}: {rows:#?}");
}

/// Starts the agent `web`; returns a listener and the command that makes the agent fetch from it.
async fn start_fetch_agent(client: &Client) -> (tokio::net::TcpListener, String) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let host = listener.local_addr().unwrap();
    run_agent(client, "web", "web", json!({ "hosts": [host] })).await;
    (listener, format!("chttp://{host}/"))
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_appears_in_the_actor_tree_and_a_killed_turn_is_retried() {
    let node = start_agent_node(|_| ()).await;
    let (listener, command) = start_fetch_agent(&node).await;
    send(&node, "web", "xtrap").await;
    assert_eq!(
        wait_for_process_row(&node, "agents:web", "restarts", 1).await["failures"][0]["class"],
        "error"
    );
    let fault = async {
        let _unanswered = listener.accept().await.unwrap();
        wait_for_process_row(&node, "agents:web", "handling", "turn").await;
        crash(&node, "agents:web").await;
        axum::serve(listener, axum::Router::new().fallback(async || "the second try")).await
    };
    tokio::select! {
        reply = send(&node, "web", &command) => assert_eq!(reply, "the second try"),
        result = fault => panic!("{result:?}"),
    }
    wait_for_process_row(&node, "agents:web", "restarts", 2).await;
}
