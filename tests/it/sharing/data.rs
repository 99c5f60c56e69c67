//! Tests of stored answers and keys: erasure, backups, and reporting of data loss.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use bizra_proof::envelope::EnvelopeId;
use bizra_store::Store;

use super::*;
use crate::live::Process;

/// Returns whether any file under `dir` contains these bytes.
pub(super) fn is_in_files(dir: &Path, bytes: &[u8]) -> bool {
    fs::read_dir(dir).unwrap().map(|it| it.unwrap().path()).any(|path| match fs::read(&path) {
        Ok(file) => file.windows(bytes.len()).any(|it| it == bytes),
        Err(_) => path.is_dir() && is_in_files(&path, bytes),
    })
}

/// Returns the stored bytes of the only envelope in `node.wal`. They are compressed, so a search for the text would
/// find nothing.
pub(super) fn stored_bytes(dir: &Path) -> Vec<u8> {
    let wal = fs::read(dir.join("node.wal")).unwrap();
    let end = 4 + u32::from_be_bytes(*wal.first_chunk().unwrap()) as usize;
    wal[end - 100..end - 50].to_vec()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erased_answer_is_in_no_file_and_the_log_stays_valid() {
    for by_key in [false, true] {
        let team = Team::start().await;
        let dir = team.dir.path();
        let alice_envelope = generate_envelope(&team.alice, "The password is swordfish").await;
        let stored = stored_bytes(dir);
        let bob_envelope = generate_envelope(&team.bob, "Hello").await;
        let proof = team.owner.get(&format!("{alice_envelope}/proof")).await;
        assert!(proof.0 == 200 && is_in_files(dir, &stored));

        let selector = if by_key {
            vec!["--key", "alice"]
        } else {
            vec![alice_envelope.rsplit('/').next().unwrap()]
        };
        let (code, stdout, stderr) =
            live::bizra(dir, None, &[vec!["--json", "envelope", "erase"], selector].concat()).await;
        assert_eq!(
            (code, serde_json::from_str(&stdout).ok()),
            (0, Some(json!({ "erased": 1 }))),
            "{stderr}"
        );
        assert!(!is_in_files(dir, &stored));
        let (status, head) = team.alice.get(&alice_envelope).await;
        assert_eq!((status, &head["envelope"]), (200, &Value::Null));
        assert_eq!(team.owner.get(&format!("{alice_envelope}/proof")).await, proof);
        assert_eq!(team.bob.get(&bob_envelope).await.1["envelope"]["payload"]["text"], "Hello");
        generate_envelope(&team.bob, "Again").await;
        assert_eq!(team.owner.get("/health").await.1["status"], "healthy");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_erasure_covers_all_choices_and_refuses_a_mistyped_key() {
    let team = Team::start().await;
    let body =
        json!({ "model": "small", "messages": [{ "role": "user", "content": "Hi" }], "n": 3 });
    let (_, answer) = team.alice.post("/../../v1/chat/completions", &body).await;
    let erase = async |body| team.owner.post("/pci/envelopes/erase", &body).await;
    assert_eq!(erase(json!({ "key": "alcie" })).await.0, 404);
    assert_eq!(erase(json!({ "ids": [answer["id"]] })).await.1["erased"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn answers_during_erasures_are_kept() {
    let Team { node, dir, upstream, owner, bob, .. } = Team::start().await;
    let is_done = AtomicBool::new(false);
    let generating = async {
        let mut paths = Vec::new();
        while !is_done.load(Ordering::Relaxed) {
            paths.push(generate_envelope(&bob, "Hello").await);
        }
        paths
    };
    let erasing = async {
        for _ in 0..10 {
            assert_eq!(owner.post("/pci/envelopes/erase", &json!({ "key": "alice" })).await.0, 200);
        }
        is_done.store(true, Ordering::Relaxed);
    };
    let (paths, ()) = tokio::join!(generating, erasing);
    node.shutdown().await;
    drop(node);
    let node = node::start(config(dir.path(), &upstream)).await.unwrap();
    let owner = Client::new(node.address(), dir.path());
    for path in paths {
        assert_eq!(owner.get(&path).await.1["envelope"]["payload"]["text"], "Hello");
    }
    assert_eq!(
        until_ready(&owner, true).await["status"],
        "healthy",
        "an erasure is not mistaken for a copied or lost store"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn pruned_answer_is_removed_from_disk() {
    let team =
        Team::start_with(Upstream::start("small").await, |it| it.store.log_bytes_max = 1 << 20)
            .await;
    let first = generate_envelope(&team.alice, "The password is swordfish").await;
    let stored = stored_bytes(team.dir.path());
    let mut random = crate::support::random::Random(1);
    while !team.alice.get(&first).await.1["envelope"].is_null() {
        let noise: Vec<u64> = (0..20_000).map(|_| random.below(10_000)).collect();
        assert_eq!(team.owner.create_envelope(json!(noise)).await.0, 200);
    }
    team.node.shutdown().await;
    assert!(!is_in_files(team.dir.path(), &stored));
}

#[tokio::test(flavor = "multi_thread")]
async fn answer_text_need_not_be_stored() {
    let team =
        Team::start_with(Upstream::start("small").await, |it| it.store.keep_answer_text = false)
            .await;
    let (_, answer) = generate(&team.alice, "Hello").await;
    assert_eq!(team.alice.post("/pci/envelope/verify", &answer).await.1["valid"], true);
    let id = answer["envelope"]["id"].as_str().unwrap();
    assert_eq!(team.alice.get(&format!("/pci/envelope/{id}/proof")).await.0, 200);
    let Team { node, dir, .. } = team;
    node.shutdown().await;
    drop(node);
    let (store, id) = (Store::open(dir.path(), 0).unwrap(), EnvelopeId::from_text(id).unwrap());
    assert!(
        store.find_envelope_summary(id).unwrap().is_some() && store.find_envelope(id) == Ok(None)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backup_is_encrypted_and_its_keys_are_suspended_until_confirmed() {
    let (team, other) = (Team::start().await, tempfile::tempdir().unwrap());
    let envelope = generate_envelope(&team.alice, "The password is swordfish").await;
    let stored = stored_bytes(team.dir.path());
    let write_file = |dir: &Path, name, text: &str| {
        bizra_os::private_file::write(dir, name, text.as_bytes()).unwrap();
        dir.join(name).display().to_string()
    };
    let toml = "[[inference.openai]]\nname = \"paid\"\nurl = \"http://127.0.0.1:9\"\napi_key = \"sk-upstream\"\n";
    write_file(team.dir.path(), "node.toml", toml);
    let (right, wrong) = (
        write_file(other.path(), "right", "correct horse"),
        write_file(other.path(), "wrong", "battery staple"),
    );
    let (backup, restored) = (other.path().join("backup"), other.path().join("restored"));
    let run = async |dir: &Path, command, passphrase: &str| {
        live::bizra(
            dir,
            None,
            &[command, backup.to_str().unwrap(), "--passphrase-file", passphrase],
        )
        .await
    };
    let (code, _, stderr) = run(team.dir.path(), "backup", &right).await;
    assert_eq!(code, 0, "{stderr}");
    assert!(!is_in_files(&backup, &stored) && !is_in_files(&backup, b"sk-upstream"));
    assert_eq!(team.owner.delete("/keys/bob").await.unwrap().0, 200);
    team.node.shutdown().await;

    let (code, _, stderr) = run(&restored, "restore", &wrong).await;
    assert!(code != 0 && stderr.contains("passphrase"), "{stderr}");
    let (code, _, stderr) = run(&restored, "restore", &right).await;
    assert!(code == 0 && stderr.contains("bizra keys confirm"), "{stderr}");
    assert_eq!(fs::read_to_string(restored.join("node.toml")).unwrap(), toml);
    let mut config = config(&restored, &team.upstream);
    config.node.passphrase_file = Some(right.into());
    let node = node::start(config).await.unwrap();
    let [alice, bob] =
        [&team.alice, &team.bob].map(|it| Client::with_token(node.address(), it.token()));
    assert_eq!(generate(&alice, "Hello").await.1["code"], "KEY_SUSPENDED");
    assert_eq!(live::bizra(&restored, None, &["keys", "confirm", "alice"]).await.0, 0);
    assert_eq!(
        alice.get(&envelope).await.1["envelope"]["payload"]["text"],
        "The password is swordfish"
    );
    assert_eq!(generate(&bob, "Hello").await.1["code"], "KEY_SUSPENDED");
}

#[tokio::test(flavor = "multi_thread")]
async fn key_revocation_is_durable_while_no_file_can_grow() {
    let dir = tempfile::tempdir().unwrap();
    let shell = ["/bin/sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh"];
    let mut process = Process::start_with_wrapper(&shell, dir.path(), &[], &[]).await;
    let secret = create_key(&process.client(), "alice", json!({})).await;
    // Neither the audit log nor the store can be written.
    crate::operations::set_file_size_limit(&process, Some(64));
    let (status, revoked) = process.client().delete("/keys/alice").await.unwrap();
    assert_eq!(status, 200, "{revoked}");
    assert_eq!(Client::with_token(&process.address, &secret).get("/key").await.0, 401);
    process.child.kill().await.unwrap();
    let process = Process::start(dir.path()).await;
    assert_eq!(Client::with_token(&process.address, &secret).get("/key").await.0, 401);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deleted_store_is_reported_until_the_loss_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let health = async || {
        let node = live::start(dir.path()).await;
        let owner = Client::new(node.address(), dir.path());
        assert_eq!(owner.create_envelope(json!(1)).await.0, 200);
        let health = until_ready(&owner, true).await;
        node.shutdown().await;
        health
    };
    assert_eq!(health().await["status"], "healthy");
    fs::remove_file(dir.path().join("node.redb")).unwrap();
    for _ in 0..2 {
        let health = health().await;
        assert!(
            health["status"] == "degraded"
                && health["reason"].as_str().unwrap().contains("node.redb was missing"),
            "{health}"
        );
    }
    assert_eq!(live::bizra(dir.path(), None, &["restore", "--accept"]).await.0, 0);
    assert_eq!(health().await["status"], "healthy");
}
