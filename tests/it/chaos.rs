//! Chaos test: a live node under mixed load, with every kind of fault injected into its actors at random times. The
//! seed is printed; set `BIZRA_CHAOS_SEED` to reproduce a run.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bizra_fixtures::soak_size;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::supervisor::{ActorInfo, ActorState, InjectableFault};
use bizra_omega::node::Node;
use serde_json::{Value, json};

use crate::live::*;
use crate::support::random::Random;

fn seed() -> u64 {
    let from_env = std::env::var("BIZRA_CHAOS_SEED").ok().and_then(|seed| seed.parse().ok());
    from_env.unwrap_or_else(|| getrandom::u64().unwrap()) | 1
}

/// Stop flag and request counter shared by the load tasks.
#[derive(Debug, Default)]
struct LoadControl {
    stop: AtomicBool,
    requests: AtomicU64,
}

impl LoadControl {
    /// Counts one request; returns false once the load should stop.
    fn count_and_continue(&self) -> bool {
        self.requests.fetch_add(1, Ordering::Relaxed);
        !self.stop.load(Ordering::Relaxed)
    }
}

async fn sign_loop(client: Client, control: Arc<LoadControl>) {
    let mut number = 0_u64;
    while control.count_and_continue() {
        number += 1;
        let message = format!("message {number}");
        let (status, signed) = client.post("/identity/sign", &json!({ "message": message })).await;
        assert_eq!(status, 200, "{signed}");
        let verify_body = json!({
            "message": message,
            "signature": signed["signature"],
            "public_key": signed["public_key"],
        });
        let (status, verified) = client.post("/identity/verify", &verify_body).await;
        assert_eq!((status, &verified["valid"]), (200, &Value::Bool(true)), "{verified}");
    }
}

/// Returns the envelopes that were acknowledged.
async fn seal_loop(client: Client, control: Arc<LoadControl>) -> Vec<Value> {
    let mut acknowledged = Vec::new();
    while control.count_and_continue() {
        let (status, mut sealed) =
            client.create_envelope(json!({ "number": acknowledged.len() })).await;
        assert_eq!(status, 200, "{sealed}");
        let envelope = sealed["envelope"].take();
        let (status, verified) = client.post("/pci/envelope/verify", &envelope).await;
        assert_eq!((status, &verified["valid"]), (200, &Value::Bool(true)), "{verified}");
        acknowledged.push(envelope);
    }
    acknowledged
}

/// Number of distinct proposals, below the retention limit; after that the same ones are proposed again.
const PROPOSALS_MAX: usize = 400;

/// Submits proposals; returns the first response to each acknowledged one.
async fn propose_loop(client: Client, control: Arc<LoadControl>) -> Vec<Value> {
    let mut acknowledged: Vec<Value> = Vec::new();
    for number in (0..PROPOSALS_MAX).cycle() {
        if !control.count_and_continue() {
            break;
        }
        let proposal = json!({
            "pattern_id": format!("pat_{number}"), "pattern_embedding": [0.5],
            "source_node": "ab".repeat(16), "confidence": 0.97,
        });
        let (status, response) = client.post("/federation/propose", &proposal).await;
        assert_eq!(status, 200, "{response}");
        assert_eq!(response["status"], "committed", "{response}");
        match acknowledged.get(number) {
            None => acknowledged.push(response),
            Some(first) => assert_eq!(*first, response),
        }
    }
    acknowledged
}

async fn generate_loop(client: Client, control: Arc<LoadControl>) {
    while control.count_and_continue() {
        let prompt = json!({ "prompt": "The", "max_tokens": 3, "tier": "edge", "temperature": 0 });
        let (status, answer) = client.post("/inference/generate", &prompt).await;
        assert_eq!(status, 200, "{answer}");
        let (status, verified) = client.post("/pci/envelope/verify", &answer["envelope"]).await;
        assert_eq!((status, &verified["valid"]), (200, &Value::Bool(true)), "{verified}");
    }
}

async fn read_loop(client: Client, control: Arc<LoadControl>) {
    while control.count_and_continue() {
        let (status, health) = client.get("/health").await;
        assert!(status == 200 || health["status"] == "unhealthy", "{health}");
        let check = json!({ "content": "text", "snr_score": 0.92, "ihsan_score": 0.97 });
        let (status, gates) = client.post("/pci/gates/check", &check).await;
        assert_eq!((status, &gates["passed"]), (200, &Value::Bool(true)), "{gates}");
    }
}

async fn all_actors(node: &Node) -> Vec<ActorInfo> {
    let tree = node.handles().supervisor.tree(Deadline::after(5 * SECOND)).await.unwrap();
    tree.iter().flat_map(|info| std::iter::once(info).chain(&info.children)).cloned().collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_under_load_survives_every_way_its_actors_can_fail() {
    let seed = seed();
    // Print the seed even if the test passes.
    std::io::Write::write_all(
        &mut std::io::stderr(),
        format!("BIZRA_CHAOS_SEED={seed}\n").as_bytes(),
    )
    .unwrap();
    let mut random = Random(seed);
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    assert_eq!(client.get("/health").await.0, 200);
    let tasks_before = tokio::runtime::Handle::current().metrics().num_alive_tasks();

    let control = Arc::new(LoadControl::default());
    let sign_task = tokio::spawn(sign_loop(client.clone(), control.clone()));
    let seal_task = tokio::spawn(seal_loop(client.clone(), control.clone()));
    let generate_task = tokio::spawn(generate_loop(client.clone(), control.clone()));
    let read_task = tokio::spawn(read_loop(client.clone(), control.clone()));
    let propose_task = tokio::spawn(propose_loop(client.clone(), control.clone()));

    let names: Vec<_> = all_actors(&node).await.into_iter().map(|info| info.name).collect();
    assert!(names.len() >= 10, "{names:?}");
    let mut faults = 0_u64;
    for _ in 0..soak_size(1, 4) {
        for name in &names {
            for fault in InjectableFault::ALL {
                tokio::time::sleep(Duration::from_millis(random.below(40))).await;
                let deadline = Deadline::after(5 * SECOND);
                // Fails while the actor is between two incarnations.
                if matches!(
                    node.handles()
                        .supervisor
                        .inject_fault(deadline, name.as_str().to_owned(), fault)
                        .await,
                    Ok(Ok(()))
                ) {
                    faults += 1;
                }
            }
        }
    }
    let all_running = async {
        loop {
            let tree = all_actors(&node).await;
            if tree.len() >= 10 && tree.iter().all(|info| info.state == ActorState::Running) {
                break tree;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let tree = tokio::time::timeout(60 * SECOND, all_running).await.unwrap();
    control.stop.store(true, Ordering::Relaxed);
    sign_task.await.unwrap();
    generate_task.await.unwrap();
    read_task.await.unwrap();
    let acknowledged = seal_task.await.unwrap();
    let proposals = propose_task.await.unwrap();

    assert!(faults >= 40, "only {faults} faults were injected");
    for info in &tree {
        assert!(info.restarts > 0, "{} was never restarted", info.name);
    }
    let requests = control.requests.load(Ordering::Relaxed);
    assert!(requests > 50 && !acknowledged.is_empty(), "{requests} requests");

    // Every acknowledged write exists exactly once: its nonce can be consumed only once.
    for envelope in &acknowledged {
        let (_, first) = client.post("/pci/envelope/verify?consume=true", envelope).await;
        assert_eq!(first["valid"], true, "{first}");
        let (_, replay) = client.post("/pci/envelope/verify?consume=true", envelope).await;
        assert_eq!(replay["code"], "RejectReplay", "{replay}");
    }
    // Every proposal that was acknowledged is decided, once, and heights have no gap.
    let mut heights = std::collections::BTreeSet::new();
    for proposal in &proposals {
        let path = format!("/federation/proposals/{}", proposal["proposal_id"].as_str().unwrap());
        let (_, record) = client.get(&path).await;
        assert_eq!(record["status"], "committed", "{record}");
        assert_eq!(record["height"], proposal["height"], "{record}");
        assert!(heights.insert(record["height"].as_u64().unwrap()), "{record}");
    }
    assert!(!heights.is_empty() && heights.iter().copied().eq(1..=heights.len() as u64));
    drop(client);
    let tasks_drained = async {
        let metrics = tokio::runtime::Handle::current().metrics();
        while metrics.num_alive_tasks() > tasks_before + 4 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let drain_result = tokio::time::timeout(60 * SECOND, tasks_drained).await;
    let tasks = tokio::runtime::Handle::current().metrics().num_alive_tasks();
    assert!(drain_result.is_ok(), "{tasks} tasks live, {tasks_before} before");
    node.shutdown().await;
}
