//! Tests that a restart frees stuck work and replaces an actor's in-memory state.

use std::fs;
use std::process::Command;
use std::sync::Arc;

use bizra_domain::ledger::{Account, ApiKeyLimits, KeyChange, KeyName};
use bizra_domain::pattern::PatternId;
use bizra_domain::pattern::table::PendingPatternWrite;
use bizra_gates::constitution::DEFAULT_TOML;
use bizra_omega::actors::ledger::LedgerActor;
use bizra_omega::actors::store::StoreActor;
use bizra_omega::messages::accounts::ClientAccounts;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::node;
use bizra_omega::supervisor::ChildSpec;
use bizra_proof::digest::domain_separated_digest;
use bizra_store::keystore::Keystore;
use bizra_store::{KeyValueTable, KeyValueWriteBatch, PatternWriteBatch, Store};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::engines::{engine_pids, send_signal};
use crate::live::{self, Client, SECOND};
use crate::support::{self, inject_fault, permanent, settings, test_deadline, tiny_bert};

/// Polls `path` until its body satisfies `predicate`, and returns that body.
async fn until(client: &Client, path: &str, predicate: impl Fn(&Value) -> bool) -> Value {
    let found = async {
        loop {
            let (_, body) = client.get(path).await;
            if predicate(&body) {
                return body;
            }
            tokio::time::sleep(SECOND / 100).await;
        }
    };
    tokio::time::timeout(60 * SECOND, found).await.expect(path)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn work_that_hangs_is_reported_and_freed_by_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (mut config, file) = (live::config(dir.path()), dir.path().join("site.toml"));
    fs::write(&file, DEFAULT_TOML).unwrap();
    config.gates.constitution = Some(file.clone());
    config.supervisor.heartbeat_deadline_ms = 2000;
    let node = node::start(config).await.unwrap();
    let (client, gates) = (Client::new(node.address(), dir.path()), &node.handles().gate_chain);
    fs::remove_file(&file).unwrap();
    assert!(Command::new("mkfifo").arg(&file).status().unwrap().success());
    // Reads block until this is closed, at the end of the test.
    let _pipe = fs::File::options().read(true).write(true).open(&file).unwrap();

    let reload = || gates.reload(Deadline::after(SECOND / 2));
    let reloads = tokio::join!(reload(), reload(), reload());
    assert!(matches!(reloads, (Err(_), Err(_), Err(_))), "{reloads:?}");
    let health = until(&client, "/health", |it| it["actors"]["gate-chain"] == "overdue").await;
    assert_eq!(health["status"], "degraded");
    assert_eq!(
        health["reason"],
        "actor gate-chain is past its deadline for handling a reload message"
    );
    until(&client, "/health", |it| it["status"] == "healthy").await;
    assert_eq!(gates.mailbox_len(), 0);
    let tree = client.get("/actors").await.1.to_string();
    assert!(tree.contains("reload is stuck past its deadline"), "{tree}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_wait_while_the_store_has_no_writer_and_its_actor_starts_one() {
    let dir = tempfile::tempdir().unwrap();
    let (store, settings) = (Arc::new(Store::open(dir.path(), 0).unwrap()), settings());
    let actor = StoreActor { store: Arc::clone(&store), database: None };
    let make_actor = move || actor.clone();
    let (spec, _) =
        ChildSpec::for_actor("store", permanent(), SECOND, 1, &settings.metrics, make_actor);
    let root = support::root(&settings, vec![spec]).await;
    // Replace the actor's writer thread with one that exits.
    drop(store.restart_writer().unwrap());
    tokio::time::timeout(20 * SECOND, store.flush()).await.unwrap().unwrap();
    let failures = support::info(&root, "store").await.failures;
    assert_eq!(failures[0].text, "store writer thread exited");
}

#[tokio::test]
async fn a_restart_of_the_ledger_reads_the_keys_again() {
    let dir = tempfile::tempdir().unwrap();
    let (store, settings) = (Arc::new(Store::open(dir.path(), 0).unwrap()), settings());
    let (accounts, metrics) = (ClientAccounts::default(), &settings.metrics);
    let actor = LedgerActor {
        accounts: accounts.clone(),
        store: Arc::clone(&store),
        membership: Default::default(),
        cluster: None,
        write_lock: Arc::default(),
    };
    let (spec, ledger) =
        ChildSpec::for_actor("ledger", permanent(), SECOND, 8, metrics, move || actor.clone());
    let root = support::root(&settings, vec![spec]).await;
    let (name, change) = (KeyName::parse("ann").unwrap(), KeyChange::Create(Box::default()));
    let owner = std::net::IpAddr::from([127, 0, 0, 1]).into();
    ledger.change_key(test_deadline(), owner, name, change).await.unwrap().unwrap();
    let (digest, limits) = (domain_separated_digest(b"secret"), ApiKeyLimits::default());
    store.write_account(&Account::new("ann", digest, limits)).await.unwrap();
    accounts.authenticate(b"secret").unwrap_err();
    inject_fault(&root, "ledger", InjectableFault::Error).await;
    assert_eq!(
        ledger.keys(test_deadline(), String::new(), 9).await.unwrap().unwrap().keys.len(),
        1
    );
    accounts.authenticate(b"secret").unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_of_edge_replaces_a_frozen_engine_of_pattern_memory() {
    let dir = tempfile::tempdir().unwrap();
    let (mut config, model_dir) = (live::config(dir.path()), dir.path().join("encoder"));
    fs::create_dir(&model_dir).unwrap();
    for (name, bytes) in tiny_bert::files(false) {
        let path = model_dir.join(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, bytes).unwrap();
    }
    config.embedding.model = Some(model_dir.clone());
    let node = node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    // An empty memory is searched without the model.
    assert_eq!(client.post("/patterns", &json!({ "content": "the sun" })).await.0, 200);
    let recall = async || {
        let (status, body) = client.post("/patterns/recall", &json!({ "query": "the rain" })).await;
        assert_eq!(status, 200, "{body}");
        engine_pids(&model_dir)
    };
    let first = recall().await;
    assert_eq!(first.len(), 1, "the model is in a process of its own");
    send_signal(Signal::STOP, &first);
    client.post("/actors/edge/stop", &json!({ "kind": "error" })).await;
    until(&client, "/actors", |_| !engine_pids(&model_dir).contains(&first[0])).await;
    assert_eq!(recall().await.len(), 1);
    node.shutdown().await;
}

/// Simulates corrupted state by changing the disk without the actor's knowledge, so that memory and disk differ.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restart_replaces_state_that_differs_from_the_disk() {
    let dir = tempfile::tempdir().unwrap();
    let node = live::start(dir.path()).await;
    let (client, store) = (Client::new(node.address(), dir.path()), node.store());
    let post = async |path: &str, body: Value| {
        let (status, answer) = client.post(path, &body).await;
        assert_eq!(status, 200, "{path}: {answer}");
        answer
    };

    let keystore = Keystore::new(dir.path());
    keystore.load_or_generate().unwrap();
    keystore.generate_identity(Some("on-disk".into()), false).unwrap();

    post("/federation/name", json!({ "name": "on-disk" })).await;
    let membership = store.federation_state().unwrap().unwrap();
    post("/federation/invitations", json!({})).await;
    store.save_federation_state(membership).await.unwrap();

    let id = post("/patterns", json!({ "content": "in-memory" })).await["id"].take();
    let pattern = store
        .find_pattern(PatternId::from_text(id.as_str().unwrap()).unwrap())
        .unwrap()
        .unwrap()
        .pattern;
    let revision = store.pattern_revision().unwrap() + 1;
    let removal =
        PatternWriteBatch::new(&[PendingPatternWrite::Remove(pattern)], revision).unwrap();
    store.write_patterns(removal).await.unwrap();

    let agent = crate::agents::run_agent(&client, "in-memory", "storage", json!({})).await;
    // Once the agent has replied its turns are over, so it writes nothing more.
    crate::agents::send(&client, &agent, "k").await;
    let finding = json!({
        "id": 1, "group": 1, "signal": "clock", "subject": "", "severity": "notice", "summary": "on-disk",
        "innocent": "", "remedy": "", "link": "", "rule": "", "evidence": [], "since_ms": 1, "resolved_ms": 2,
        "is_closed": true, "silenced": null,
    });
    let mut rows = KeyValueWriteBatch::default();
    rows.remove_prefix(KeyValueTable::Agents, "");
    rows.put(KeyValueTable::Findings, "findings", &[finding]);
    store.write_rows(rows).await.unwrap();

    for (actor, path, text, is_on_disk) in [
        ("identity", "/identity", "on-disk", true),
        ("gossip", "/federation/status", "solo", true),
        ("hunter", "/findings", "on-disk", true),
        ("pattern-memory", "/patterns/stats", "\"patterns\":0", true),
        ("agents", "/agents", "in-memory", false),
    ] {
        let matches_disk = |body: &Value| body.to_string().contains(text) == is_on_disk;
        let (_, before) = client.get(path).await;
        assert!(!matches_disk(&before), "{actor}: {before}");
        post(&format!("/actors/{actor}/stop"), json!({ "kind": "error" })).await;
        until(&client, path, matches_disk).await;
    }
    node.shutdown().await;
}
