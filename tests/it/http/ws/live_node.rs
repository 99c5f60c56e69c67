//! Tests of WebSockets on a full node: real events, and socket lifetime across restarts and shutdown.

use bizra_domain::restart::GroupExitReason;
use bizra_omega::actors::http;
use bizra_omega::http::auth::AccessClass;
use bizra_omega::http::router::{Route, routes};
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::node::{self, Node};
use serde_json::{Value, json};
use tokio::time::timeout;

use crate::http::ws::{TIMEOUT, WsTestClient};
use crate::live::{Process, config};

struct LiveWsNode {
    node: Node,
    token: String,
    _data_dir: tempfile::TempDir,
}

async fn start_node() -> LiveWsNode {
    let data_dir = tempfile::tempdir().unwrap();
    let node = node::start(config(data_dir.path())).await.unwrap();
    let token = std::fs::read_to_string(data_dir.path().join("api-token")).unwrap();
    LiveWsNode { node, token: token.trim().to_owned(), _data_dir: data_dir }
}

impl LiveWsNode {
    async fn connect_as_owner(&self) -> WsTestClient {
        let mut socket = WsTestClient::with_token(self.node.address(), &self.token).await;
        assert_eq!(socket.recv_frame().await["type"], "welcome");
        socket
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_actor_publishes_events() {
    let fixture = start_node().await;
    let mut socket = fixture.connect_as_owner().await;
    socket.subscribe("actors").await;
    let mut last_seq = 0;
    for fault in ["error", "panic", "kill"] {
        let params = json!({ "name": "gate-chain", "kind": fault });
        socket
            .send_frame(json!({ "type": "call", "method": "actors.stop", "params": params }))
            .await;
        let is_gate_chain_event = |event: &Value| event["data"]["name"] == "gate-chain";
        let failed = socket.recv_event(is_gate_chain_event).await;
        assert_eq!(
            (&failed["topic"], &failed["data"]["what"]),
            (&json!("actors"), &json!("failed"))
        );
        assert!(failed["data"]["reason"].is_string(), "{failed}");
        let restarted = socket.recv_event(is_gate_chain_event).await;
        assert_eq!(restarted["data"]["what"], "restarted");
        for event in [failed, restarted] {
            let seq = event["seq"].as_u64().unwrap();
            assert!(seq > last_seq, "{event}");
            last_seq = seq;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generation_is_streamed_proven_and_published() {
    let fixture = start_node().await;
    let mut socket = fixture.connect_as_owner().await;
    let mut watcher = fixture.connect_as_owner().await;
    watcher.subscribe("inference").await;
    watcher.subscribe("envelopes").await;
    let generate = json!({
        "type": "generate", "id": "g", "prompt": "The", "max_tokens": 8, "tier": "edge",
    });
    socket.send_frame(generate).await;
    let mut text = String::new();
    let done = loop {
        let frame = socket.recv_frame().await;
        match frame["type"].as_str() {
            Some("token") => text += frame["text"].as_str().unwrap(),
            Some("done") => break frame,
            _ => panic!("{frame}"),
        }
    };
    assert_eq!(done["text"], text);
    let report = socket.call("pci.envelope.verify", done["envelope"].clone()).await.unwrap();
    assert_eq!(report["valid"], true, "{report}");
    let consume = "POST /pci/envelope/verify?consume=true";
    assert_eq!(socket.call(consume, done["envelope"].clone()).await.unwrap()["valid"], true);
    let again = socket.call(consume, done["envelope"].clone()).await.unwrap();
    assert_eq!(again["code"], "RejectReplay");

    let mut events = Vec::new();
    while events.len() < 6 {
        let frame = watcher.recv_frame().await;
        assert_eq!(frame["type"], "event");
        assert!(
            !frame.to_string().contains(&text),
            "events must not contain the answer text: {frame}"
        );
        events.push((frame["topic"].as_str().unwrap().to_owned(), frame["data"].clone()));
    }
    let events_for = |topic: &str| -> Vec<&Value> {
        events.iter().filter(|(it, _)| it == topic).map(|(_, data)| data).collect()
    };
    let inference = events_for("inference");
    assert_eq!(inference[0]["what"], "started");
    assert_eq!(inference[1]["what"], "finished");
    assert_eq!(inference[1]["request_id"], done["request_id"]);
    for key in ["tier", "model"] {
        assert_eq!(inference[1][key], done[key]);
    }
    assert_eq!(inference[1]["tokens"], done["completion_tokens"]);
    let id = &done["envelope"]["id"];
    let expected = [
        json!({ "what": "created", "id": id }),
        json!({ "what": "verified", "id": id, "consumed": false }),
        json!({ "what": "verified", "id": id, "consumed": true }),
        json!({ "what": "refused", "code": "RejectReplay" }),
    ];
    assert!(events_for("envelopes").into_iter().eq(&expected), "{events:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proposal_and_its_decision_are_published() {
    let fixture = start_node().await;
    let mut watcher = fixture.connect_as_owner().await;
    watcher.subscribe("consensus").await;
    watcher.subscribe("federation").await;
    let mut socket = fixture.connect_as_owner().await;
    let proposal = json!({
        "pattern_id": "pat_1", "pattern_embedding": [0.5], "source_node": "ab".repeat(16),
        "confidence": 0.97, "content": "Ask before you act.",
    });
    let proposed = socket.call("federation.propose", proposal).await.unwrap();
    let id = &proposed["proposal_id"];
    for expected in [
        json!({ "what": "proposal", "proposal_id": id, "pattern_id": "pat_1" }),
        json!({ "what": "decided", "proposal_id": id, "status": "committed", "height": 1 }),
    ] {
        let event = watcher.recv_frame().await;
        assert_eq!((&event["topic"], &event["data"]), (&json!("consensus"), &expected));
    }
    let record = socket.call("federation.proposals", json!({ "id": id })).await.unwrap();
    assert_eq!(record["certificate"]["height"], 1);
    let listed = socket.call("federation.proposals", Value::Null).await.unwrap();
    assert_eq!(listed["proposals"][0]["proposal_id"], *id);
    let params = json!({ "name": "gossip", "kind": "panic" });
    socket.call("actors.stop", params).await.unwrap();
    let event = watcher.recv_frame().await;
    assert_eq!(event["topic"], "federation");
    let expected = json!({ "what": "started", "mode": "solo", "connected": false, "peers": 0 });
    assert_eq!(event["data"], expected);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cancelling_stops_the_model() {
    let fixture = start_node().await;
    let mut socket = fixture.connect_as_owner().await;
    socket.subscribe("inference").await;
    let generate = json!({
        "type": "generate", "id": 1, "prompt": "The", "max_tokens": 500, "tier": "edge",
        "temperature": 0,
    });
    socket.send_frame(generate).await;
    assert_eq!(socket.recv_response().await["type"], "token");
    socket.send_frame(json!({ "type": "cancel", "id": 1 })).await;
    let is_end = |event: &Value| event["data"]["what"] == "failed";
    let ended = socket.recv_event(is_end).await;
    assert_eq!(ended["data"]["code"], "cancelled");
    // The only generation slot is free again, so the model has stopped.
    let generate = json!({ "prompt": "The", "max_tokens": 2, "tier": "edge" });
    assert_eq!(socket.call("inference.generate", generate).await.unwrap()["tier"], "Edge");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_is_a_method_and_keeps_its_access_class() {
    let fixture = start_node().await;
    let mut owner = fixture.connect_as_owner().await;
    let mut anonymous = WsTestClient::open(fixture.node.address(), &[]).await;
    anonymous.recv_frame().await;
    let is_callable = |route: &&Route| route.path.starts_with("/api/v1/") && route.name != "ws";
    let callable: Vec<_> = routes().iter().filter(is_callable).collect();
    assert!(callable.len() > 10);
    let params = |route: &Route| match route.path.split(['{', '}']).nth(1) {
        Some(path_param) => json!({ path_param: "none" }),
        None => json!({}),
    };
    // The guest goes first, because the owner's calls create an account.
    for &route in &callable {
        let result = anonymous.call(&route.name, params(route)).await;
        let is_unauthorized = result.is_err_and(|code| code == "UNAUTHORIZED");
        let is_allowed = route.class == AccessClass::Open || route.audience.guests;
        assert_eq!(is_unauthorized, !is_allowed, "{}", route.path);
    }
    // Skip rotation: it would invalidate the token that this test uses.
    for route in callable.into_iter().filter(|route| route.name != "token.rotate") {
        let result = owner.call(&route.name, params(route)).await;
        let unexpected_codes =
            ["UNKNOWN_METHOD", "METHOD_NOT_ALLOWED", "NOT_FOUND", "UNAUTHORIZED"];
        assert!(
            !result.as_ref().is_err_and(|code| unexpected_codes.contains(&code.as_str())),
            "{}: {result:?}",
            route.path
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sockets_outlive_the_actor_that_accepted_them() {
    let fixture = start_node().await;
    let mut socket = fixture.connect_as_owner().await;
    socket.subscribe("actors").await;
    for fault in InjectableFault::ALL {
        let params = json!({ "name": http::NAME, "kind": fault.as_str() });
        socket
            .send_frame(json!({ "type": "call", "method": "actors.stop", "params": params }))
            .await;
        let is_restarted = |event: &Value| {
            event["data"]["name"] == http::NAME && event["data"]["what"] == "restarted"
        };
        socket.recv_event(is_restarted).await;
    }
    socket.assert_open().await;
    fixture.connect_as_owner().await.assert_open().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shutdown_ends_calls_in_flight_and_notifies_the_client() {
    let fixture = start_node().await;
    let mut idle = fixture.connect_as_owner().await;
    let mut busy = fixture.connect_as_owner().await;
    let generate = json!({
        "type": "generate", "prompt": "The", "max_tokens": 200, "tier": "edge", "temperature": 0,
    });
    busy.send_frame(generate).await;
    assert_eq!(busy.recv_frame().await["type"], "token");
    let shutdown = tokio::spawn(async move { fixture.node.shutdown().await.outcome });
    idle.assert_closed(1001).await;
    while busy.recv_frame().await["type"] == "token" {}
    busy.assert_closed(1001).await;
    assert_eq!(shutdown.await.unwrap(), GroupExitReason::Shutdown);
}

/// Returns the resident memory of the process, in bytes.
#[cfg(target_os = "linux")]
fn resident_bytes(process: &Process) -> u64 {
    let path = format!("/proc/{}/status", process.child.id().unwrap());
    let status = std::fs::read_to_string(path).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().strip_suffix(" kB").unwrap().trim().parse::<u64>().unwrap() * 1024
}

#[cfg(target_os = "linux")]
#[expect(clippy::print_stdout, reason = "the figure is worth reading, too")]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_socket_takes_no_more_than_32_kib() {
    const WARMUP_SOCKETS: usize = 50;
    const SOCKETS: usize = 450;
    let dir = tempfile::tempdir().unwrap();
    let environment = [
        ("BIZRA_HTTP__CONNECTIONS_MAX", "2000"),
        ("BIZRA_WS__SOCKETS_MAX", "2000"),
        ("BIZRA_WS__SOCKETS_PER_CLIENT_MAX", "2000"),
    ];
    let process = Process::start_with(dir.path(), &environment).await;
    // A model loading in the background would be counted too.
    let client = process.client();
    let is_ready = async {
        while client.get("/health").await.1["inference_ready"] != true {
            tokio::time::sleep(std::time::Duration::from_millis(5)).await;
        }
    };
    timeout(TIMEOUT, is_ready).await.unwrap();
    let address = process.address.parse().unwrap();
    let mut sockets = Vec::new();
    let mut before = 0;
    for count in 0..WARMUP_SOCKETS + SOCKETS {
        if count == WARMUP_SOCKETS {
            // One-time allocations do not count as per-socket memory.
            before = resident_bytes(&process);
        }
        let mut socket = WsTestClient::open(address, &[]).await;
        assert_eq!(socket.recv_frame().await["type"], "welcome");
        socket.assert_open().await;
        sockets.push(socket);
    }
    let growth_bytes = resident_bytes(&process).saturating_sub(before);
    let bytes_per_socket = growth_bytes / SOCKETS as u64;
    println!("{bytes_per_socket} bytes for each of {SOCKETS} sockets");
    assert!(
        bytes_per_socket <= 32 * 1024,
        "{bytes_per_socket} bytes for each of {SOCKETS} sockets"
    );
}
