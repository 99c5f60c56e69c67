//! Tests of the node process: random kills, and graceful shutdown under load.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bizra_fixtures::soak_size;
use serde_json::{Value, json};

use crate::live;
use crate::live::programs::BIZRA;
use crate::live::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut sealed: Vec<Value> = Vec::new();
    let mut consumed: Vec<Value> = Vec::new();
    let mut keys = std::collections::BTreeSet::new();
    for cycle in 0..soak_size(7_u64, 20) {
        let mut process = Process::start(dir.path()).await;
        let client = process.client();
        let (_, status) = client.get("/status").await;
        keys.insert(status["public_key"].as_str().unwrap().to_owned());

        // An envelope consumed before the kill is rejected as a replay after it.
        for envelope in consumed.iter().rev().take(3) {
            let (_, replayed) = client.post("/pci/envelope/verify?consume=true", envelope).await;
            assert_eq!(replayed["code"], "RejectReplay", "{replayed}");
        }
        let done = Arc::new(AtomicU64::new(0));
        let writers: Vec<_> = (0..4)
            .map(|writer| {
                let (client, done) = (client.clone(), done.clone());
                tokio::spawn(async move {
                    let (mut sealed, mut consumed) = (Vec::new(), Vec::new());
                    for number in 0.. {
                        let payload = json!({ "cycle": cycle, "writer": writer, "n": number });
                        let body = json!({ "payload": payload });
                        let Some(mut created) =
                            client.post_if_alive("/pci/envelope/create", &body).await
                        else {
                            break;
                        };
                        let envelope = created["envelope"].take();
                        sealed.push(envelope.clone());
                        let path = "/pci/envelope/verify?consume=true";
                        let Some(verified) = client.post_if_alive(path, &envelope).await else {
                            break;
                        };
                        assert_eq!(verified["valid"], true, "{verified}");
                        consumed.push(envelope);
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    (sealed, consumed)
                })
            })
            .collect();
        process.kill_under_load((&done, 3), 30 * SECOND, 150).await;
        for writer in writers {
            let (newly_sealed, newly_consumed) = writer.await.unwrap();
            sealed.extend(newly_sealed);
            consumed.extend(newly_consumed);
        }
    }
    assert!(consumed.len() > 20, "only {} envelopes were consumed", consumed.len());
    assert_eq!(keys.len(), 1, "the key changed: {keys:?}");

    let mut process = Process::start(dir.path()).await;
    let client = process.client();
    for envelope in &consumed {
        let (_, replayed) = client.post("/pci/envelope/verify?consume=true", envelope).await;
        assert_eq!(replayed["code"], "RejectReplay", "{replayed}");
    }
    process.child.kill().await.unwrap();
    let store = bizra_store::Store::open(dir.path(), 0);
    let store = store.unwrap();
    for envelope in &sealed {
        let id = envelope["id"].as_str().unwrap().strip_prefix("pci_").unwrap();
        let id = bizra_proof::bytes::from_hex(id).unwrap();
        let id = bizra_proof::envelope::EnvelopeId(id);
        assert!(store.find_envelope(id).unwrap().is_some(), "{envelope} was lost");
    }
}

fn proposal(name: &str) -> Value {
    json!({
        "pattern_id": name, "pattern_embedding": [0.5, -0.25], "source_node": "ab".repeat(16),
        "confidence": 0.97, "content": "Ask before you act.",
    })
}

/// Returns every record that the node stores.
async fn records(client: &Client) -> Vec<Value> {
    let mut records = Vec::new();
    let mut query = String::new();
    loop {
        let (_, page) = client.get(&format!("/federation/proposals?limit=100{query}")).await;
        for summary in page["proposals"].as_array().unwrap() {
            let id = summary["proposal_id"].as_str().unwrap();
            let (status, record) = client.get(&format!("/federation/proposals/{id}")).await;
            assert_eq!(status, 200, "{record}");
            records.push(record);
        }
        let Some(next) = page["next"].as_str() else { return records };
        query = format!("&after={next}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decisions_survive_a_kill_and_heights_have_no_gap() {
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged: Vec<Value> = Vec::new();
    for cycle in 0..8_u64 {
        let mut process = Process::start(dir.path()).await;
        let client = process.client();
        let done = Arc::new(AtomicU64::new(0));
        let proposers: Vec<_> = (0..4)
            .map(|proposer| {
                let (client, done) = (client.clone(), done.clone());
                tokio::spawn(async move {
                    let mut acknowledged = Vec::new();
                    for number in 0..25 {
                        let proposal = proposal(&format!("pat_{cycle}-{proposer}-{number}"));
                        let Some(decision) =
                            client.post_if_alive("/federation/propose", &proposal).await
                        else {
                            break;
                        };
                        acknowledged.push(decision);
                        done.fetch_add(1, Ordering::Relaxed);
                    }
                    acknowledged
                })
            })
            .collect();
        process.kill_under_load((&done, 3), 30 * SECOND, 60).await;
        for proposer in proposers {
            acknowledged.extend(proposer.await.unwrap());
        }
    }
    let process = Process::start(dir.path()).await;
    let client = process.client();
    let (_, status) = client.get("/federation/status").await;
    let records = records(&client).await;
    let mut heights = std::collections::BTreeSet::new();
    for record in &records {
        let parsed = bizra_domain::federation::RecordedProposal::from_json(record).unwrap();
        parsed.verify().unwrap();
        assert!(heights.insert(parsed.commit_height().unwrap()), "{record}");
    }
    assert!(heights.iter().copied().eq(1..=status["consensus_height"].as_u64().unwrap()));
    for decision in &acknowledged {
        let has_same_id = |record: &&Value| record["proposal_id"] == decision["proposal_id"];
        let record =
            records.iter().find(has_same_id).unwrap_or_else(|| panic!("{decision} was lost"));
        assert_eq!(record["height"], decision["height"], "{decision} was decided twice");
    }
    assert!(acknowledged.len() >= 24, "{}", acknowledged.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_proposes_and_verifies_decisions() {
    let dir = tempfile::tempdir().unwrap();
    let process = Process::start(dir.path()).await;
    let url = format!("http://{}", process.address);
    let bizra = |args: &[&str]| {
        let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
        let (url, dir) = (url.clone(), dir.path().to_owned());
        async move {
            let args: Vec<&str> = args.iter().map(String::as_str).collect();
            let (code, stdout, stderr) = live::bizra(&dir, Some(&url), &args).await;
            (code, format!("{stdout}{stderr}"))
        }
    };
    let file = dir.path().join("pattern.json");
    std::fs::write(&file, proposal("pat_1").to_string()).unwrap();
    let (code, text) = bizra(&["federation", "status"]).await;
    assert!(code == 0 && text.contains("solo") && text.contains("connected"), "{text}");
    let (code, text) = bizra(&["federation", "peers"]).await;
    assert!(code == 0 && text.lines().count() == 1, "{text}");
    let propose = ["federation", "propose", file.to_str().unwrap()];
    let (code, text) = bizra(&[&propose[..], &["--json"]].concat()).await;
    let proposed: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, &proposed["height"]), (0, &json!(1)));
    let id = proposed["proposal_id"].as_str().unwrap();
    let (code, text) = bizra(&["federation", "proposals"]).await;
    assert!(code == 0 && text.contains("committed") && text.contains(id), "{text}");
    let (code, text) = bizra(&["federation", "proposal", id, "--verify"]).await;
    assert!(code == 0 && text.contains("valid") && text.contains("true"), "{text}");
    // Verify from a file without a node: intact, then with one letter of the content changed.
    let (code, record) = bizra(&["federation", "proposal", id, "--json"]).await;
    assert_eq!(code, 0);
    let record_file = dir.path().join("record.json");
    for (text, expected) in [(record.clone(), 0), (record.replace("Ask", "Act"), 1)] {
        std::fs::write(&record_file, text).unwrap();
        let (code, text) = bizra(&["federation", "verify", record_file.to_str().unwrap()]).await;
        assert_eq!(code, expected, "{text}");
    }
    std::fs::write(&file, proposal("AKIAQX7C5WTRB3DKM2LF").to_string()).unwrap();
    let (code, text) = bizra(&propose).await;
    assert!(code == 1 && text.contains("harm"), "{text}");
    std::fs::write(&file, "{").unwrap();
    assert_eq!(bizra(&propose).await.0, 2);
    assert_eq!(bizra(&["federation", "proposal", "x"]).await.0, 1);
}

/// The replay window holds at most 10,000 unexpired envelopes per sender.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sender_with_a_full_window_is_refused_and_others_are_not() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = Process::start(dir.path()).await;
    let (_, status) = process.client().get("/status").await;
    process.child.kill().await.unwrap();
    let key = |hex: &Value| bizra_proof::bytes::from_hex(hex.as_str().unwrap()).unwrap();
    let public_key: [u8; 32] = key(&status["public_key"]);
    // A child that the node was just starting shares its lock on the file until it runs its own program.
    let open = async {
        loop {
            match bizra_store::Store::open(dir.path(), 0) {
                Err(error) if error.to_string().contains("already open") => {
                    tokio::time::sleep(Duration::from_millis(10)).await
                }
                store => break store.unwrap(),
            }
        }
    };
    let store =
        std::sync::Arc::new(tokio::time::timeout(Duration::from_secs(30), open).await.unwrap());
    let mut tasks = tokio::task::JoinSet::new();
    for number in 0..10_000_u32 {
        let mut id = [0; 16];
        id[..4].copy_from_slice(&number.to_be_bytes());
        let id = bizra_proof::envelope::EnvelopeId(id);
        let nonce = bizra_proof::replay::Nonce { public_key, id };
        let store = std::sync::Arc::clone(&store);
        tasks.spawn(async move { store.record_nonce(nonce, [0; 32], i64::MAX, 0).await.unwrap() });
        while tasks.len() > 500 {
            tasks.join_next().await.unwrap().unwrap();
        }
    }
    tasks.join_all().await;
    drop(store);

    let process = Process::start(dir.path()).await;
    let client = process.client();
    let (_, mut created) = client.create_envelope(json!(1)).await;
    let path = "/pci/envelope/verify?consume=true";
    let (_, rejected) = client.post(path, &created["envelope"].take()).await;
    assert_eq!(rejected["code"], "RejectQuota", "{rejected}");
    // Another key of the same keystore is another sender.
    client.post("/identity/generate", &json!({})).await;
    let (_, mut created) = client.create_envelope(json!(1)).await;
    let (_, verified) = client.post(path, &created["envelope"].take()).await;
    assert_eq!(verified["valid"], true, "{verified}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn low_disk_space_blocks_new_envelopes_and_the_node_stays_up() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = Process::start(dir.path()).await;
    let (_, mut created) = process.client().create_envelope(json!(1)).await;
    let envelope = created["envelope"].take();
    process.child.kill().await.unwrap();
    let environment = [("BIZRA_STORE__FREE_BYTES_MIN", "1125899906842624")];
    let process = Process::start_with(dir.path(), &environment).await;
    let client = process.client();
    let (status, error) = client.create_envelope(json!(2)).await;
    assert_eq!((status, &error["code"]), (507, &json!("DISK_FULL")), "{error}");
    assert_eq!(error["details"], "RejectQuota");
    // Small, bounded writes still work, and so do reads.
    let (_, verified) = client.post("/pci/envelope/verify?consume=true", &envelope).await;
    assert_eq!(verified["valid"], true, "{verified}");
    let (status, found) =
        client.get(&format!("/pci/envelope/{}", envelope["id"].as_str().unwrap())).await;
    assert_eq!((status, &found["envelope"]), (200, &envelope));
    assert_eq!(client.get("/health").await.0, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_command_line_finds_and_lists_envelopes() {
    let dir = tempfile::tempdir().unwrap();
    let process = Process::start(dir.path()).await;
    let url = format!("http://{}", process.address);
    let bizra = |args: &[&str]| {
        let mut command = tokio::process::Command::new(BIZRA.as_str());
        command.args(["--url", &url, "--data-dir"]).arg(dir.path()).args(args).env_clear();
        async move {
            let output = command.output().await.unwrap();
            let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
            (output.status.code().unwrap(), text)
        }
    };
    let mut ids = Vec::new();
    for n in 0..3 {
        let (_, created) = process.client().create_envelope(json!(n)).await;
        ids.push(created["id"].as_str().unwrap().to_owned());
    }
    let (code, found) = bizra(&["envelope", "find", &ids[1]]).await;
    assert!(code == 0 && found.contains("issued") && found.contains(&ids[1]), "{found}");
    let (code, unknown) = bizra(&["envelope", "find", &format!("pci_{}", "0".repeat(32))]).await;
    assert!(code == 1 && unknown.contains("envelope not found for this caller"), "{unknown}");
    let (code, page) = bizra(&["envelope", "log", "--limit", "2"]).await;
    let after = page.lines().last().unwrap().strip_prefix("for more: --after ").unwrap();
    assert!(code == 0 && ids.iter().filter(|id| page.contains(*id)).count() == 2, "{page}");
    let (code, rest) = bizra(&["envelope", "log", "--after", after]).await;
    assert!(code == 0 && ids.iter().all(|id| page.contains(id) != rest.contains(id)), "{rest}");
    let (code, none) = bizra(&["envelope", "log", "--since", "9999-01-01T00:00:00Z"]).await;
    assert!(code == 0 && none.lines().count() == 1, "{none}");
    assert_eq!(bizra(&["envelope", "log", "--since", "yesterday"]).await.0, 1);
    assert_eq!(bizra(&["envelope", "log", "--limit", "none"]).await.0, 2);
}

async fn until_ready(client: &Client) {
    let is_ready = async {
        while client.get("/health").await.1["inference_ready"] != true {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, is_ready).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_under_load_fails_no_request_in_flight() {
    let dir = tempfile::tempdir().unwrap();
    let mut process = Process::start(dir.path()).await;
    let client = process.client();
    let prompt = json!({ "prompt": "The", "max_tokens": 40, "tier": "edge" });
    let requests: Vec<_> = (0..6)
        .map(|_| {
            let (client, prompt) = (client.clone(), prompt.clone());
            tokio::spawn(async move { client.post("/inference/generate", &prompt).await })
        })
        .collect();
    // Once the first response arrives the others are in flight, since they were sent before it.
    let mut requests = requests.into_iter();
    let first = requests.next().unwrap().await.unwrap();
    assert_eq!(first.0, 200, "{}", first.1);
    process.terminate();
    for request in requests {
        let (status, answer) = request.await.unwrap();
        assert_eq!(status, 200, "{answer}");
    }
    assert_eq!(process.wait_for_exit().await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn systemd_is_notified_of_ready_watchdog_and_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("notify");
    let socket = tokio::net::UnixDatagram::bind(&path).unwrap();
    let recv_notification = async || {
        let mut text = vec![0; 100];
        let length = tokio::time::timeout(30 * SECOND, socket.recv(&mut text)).await.unwrap();
        text.truncate(length.unwrap());
        String::from_utf8(text).unwrap()
    };
    let environment = [("NOTIFY_SOCKET", path.to_str().unwrap()), ("WATCHDOG_USEC", "200000")];
    let mut process = Process::start_with(dir.path(), &environment).await;
    assert_eq!(recv_notification().await, "READY=1\n");
    for _ in 0..3 {
        assert_eq!(recv_notification().await, "WATCHDOG=1\n");
    }
    process.terminate();
    while recv_notification().await != "STOPPING=1\n" {}
    assert_eq!(process.wait_for_exit().await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_node_on_one_directory_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let _process = Process::start(dir.path()).await;
    let second = tokio::process::Command::new(env!("CARGO_BIN_EXE_bizra-api"))
        .args(["--port", "0", "--log-format", "text", "--data-dir"])
        .arg(dir.path())
        .env_clear()
        .output();
    let second = tokio::time::timeout(30 * SECOND, second).await.unwrap().unwrap();
    assert_eq!(second.status.code(), Some(1));
    let stderr = String::from_utf8_lossy(&second.stderr).into_owned();
    assert!(stderr.contains(dir.path().to_str().unwrap()), "{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_identity_actor_keeps_failing_exits_with_the_reason() {
    let dir = tempfile::tempdir().unwrap();
    let mut process =
        Process::start_with(dir.path(), &[("BIZRA_SUPERVISOR__MAX_RESTARTS", "2")]).await;
    let client = process.client();
    until_ready(&client).await;
    // Loading the model writes log lines of its own.
    client.post("/inference/generate", &json!({ "prompt": "The", "max_tokens": 1 })).await;
    let mut faults = 0;
    while let Ok(answer) = client.try_post("/actors/identity/stop", &json!({})).await {
        // Fails while the actor is restarting.
        faults += u32::from(answer.status() == 200);
        assert!(faults <= 3, "the budget of two restarts is not enforced");
    }
    let (code, last_error) = process.wait_for_exit().await;
    assert_eq!(code, Some(1));
    let entry: Value = serde_json::from_str(&last_error).unwrap();
    assert_eq!(entry["level"], "ERROR", "{last_error}");
    let reason = entry["fields"]["reason"].as_str().unwrap();
    assert!(reason.contains("actor identity ended: injected test fault"), "{reason}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_outlast_the_grace_period_get_an_error_response() {
    let dir = tempfile::tempdir().unwrap();
    let environment =
        [("BIZRA_SUPERVISOR__SHUTDOWN_SECONDS", "4"), ("BIZRA_SUPERVISOR__STOP_SECONDS", "1")];
    let mut process = Process::start_with(dir.path(), &environment).await;
    let client = process.client();
    let prompt = json!({ "prompt": "The", "max_tokens": 500, "tier": "edge", "temperature": 0 });
    let requests: Vec<_> = (0..40)
        .map(|_| {
            let (client, prompt) = (client.clone(), prompt.clone());
            tokio::spawn(async move { client.post("/inference/generate", &prompt).await })
        })
        .collect();
    // Each request takes a large fraction of a second, and they run one at a time.
    let is_waiting = async {
        let mut waiting = 0;
        while waiting < 30 {
            let (_, status) = client.get("/status").await;
            waiting = status["supervision"]["inference-router"]["queue_depth"].as_u64().unwrap();
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, is_waiting).await.unwrap();
    process.terminate();
    let mut rejected = 0;
    for request in requests {
        let (status, answer) = request.await.unwrap();
        if status != 200 {
            assert_eq!((status, &answer["code"]), (503, &json!("SHUTTING_DOWN")), "{answer}");
            rejected += 1;
        }
    }
    assert!(rejected > 0, "no request outlasted the grace period");
    assert_eq!(process.wait_for_exit().await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_exits_and_keeps_acknowledged_writes_when_the_root_supervisor_dies() {
    let dir = tempfile::tempdir().unwrap();
    for fault in ["panic", "kill"] {
        let environment = [("BIZRA_CHAOS__ENABLED", "true")];
        let mut process = Process::start_with(dir.path(), &environment).await;
        let client = process.client();
        until_ready(&client).await;
        let (status, mut created) = client.create_envelope(json!({ "fault": fault })).await;
        assert_eq!(status, 200, "{created}");
        let envelope = created["envelope"].take();
        let fault_body = json!({ "kind": fault });
        // The response may or may not arrive before the node exits.
        let _ = client.try_post("/actors/supervisor/stop", &fault_body).await;
        let (code, last_error) = process.wait_for_exit().await;
        assert_eq!(code, Some(1), "{last_error}");
        assert!(last_error.contains("the root supervisor died"), "{last_error}");

        let mut process = Process::start(dir.path()).await;
        let client = process.client();
        let path = "/pci/envelope/verify?consume=true";
        let (_, verified) = client.post(path, &envelope).await;
        assert_eq!(verified["valid"], true, "{verified}");
        let fault_body = json!({ "kind": "error" });
        let (status, error) = client.post("/actors/supervisor/stop", &fault_body).await;
        assert_eq!((status, &error["code"]), (403, &json!("CHAOS_DISABLED")), "{error}");
        process.terminate();
        assert_eq!(process.wait_for_exit().await.0, Some(0));
    }
}

#[tokio::test]
async fn a_signal_during_the_start_stops_the_actors_cleanly() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_bizra-api"));
    command.args(["--port", "0", "--log-format", "json", "--data-dir"]).arg(dir.path());
    command.env_clear().env("BIZRA_INFERENCE__OLLAMA__URL", "http://127.0.0.1:9");
    command.env("BIZRA_HTTP__DRAIN_SECONDS", "0");
    let node = command.stderr(std::process::Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    // The token is written after the signal handlers are installed, and before the actors start.
    crate::support::until(|| dir.path().join("api-token").exists()).await;
    let pid = node.id().unwrap().try_into().unwrap();
    crate::engines::send_signal(rustix::process::Signal::TERM, &[pid]);
    let (code, _, log) = crate::live::exit_and_output(node.wait_with_output().await.unwrap());
    assert!(code == 0 && log.contains(r#""message":"stopped""#), "{code}: {log}");
}
