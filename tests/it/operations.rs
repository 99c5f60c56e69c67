//! Tests of operational scenarios: full disks, lost keys, backup and restore, containers and proxies.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use bizra_fixtures::soak_size;
use rustix::process::{Pid, Resource, Rlimit, prlimit};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::live::*;
use crate::support::random::Random;

const CONSUME: &str = "/pci/envelope/verify?consume=true";

/// Waits until readiness equals `is_ready`. Returns the status and body of `/health` and the body of `/readyz`.
async fn until_ready(client: &Client, is_ready: bool) -> Value {
    let reached = async {
        loop {
            let (_, ready) = client.get("/../../readyz").await;
            if (ready["status"] == "ready") == is_ready {
                // Afterwards, or it could come from the cached snapshot before the change.
                let (status, health) = client.get("/health").await;
                return json!({ "status": status, "health": health, "ready": ready });
            }
            tokio::time::sleep(SECOND / 20).await;
        }
    };
    tokio::time::timeout(60 * SECOND, reached).await.unwrap()
}

async fn generate(client: &Client) -> (u16, Value) {
    client.post("/inference/generate", &json!({ "prompt": "Once", "max_tokens": 2 })).await
}

/// Sets the maximum file size that the running process may write.
pub(crate) fn set_file_size_limit(process: &Process, bytes: Option<u64>) {
    let pid = Pid::from_raw(i32::try_from(process.child.id().unwrap()).unwrap());
    prlimit(pid, Resource::Fsize, Rlimit { current: bytes, maximum: None }).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_not_ready_while_writes_fail_and_then_recovers() {
    let dir = tempfile::tempdir().unwrap();
    // Ignore SIGXFSZ, so that exceeding the file size limit is an error and does not kill the process.
    let shell = ["/bin/sh", "-c", "trap '' XFSZ; exec \"$@\"", "sh"];
    let mut process = Process::start_with_wrapper(&shell, dir.path(), &[], &[]).await;
    let client = process.client();
    until_ready(&client, true).await;
    let (status, first) = generate(&client).await;
    assert_eq!(status, 200, "{first}");
    // Enough for the audit log, but too little for either store file, even after compression.
    set_file_size_limit(&process, Some(16 << 10));
    let mut random = Random(1);
    let noise: Vec<u64> = (0..20_000).map(|_| random.below(10_000)).collect();
    let (status, error) = client.create_envelope(json!(noise)).await;
    assert_eq!((status, &error["code"]), (503, &json!("ENVELOPE_UNAVAILABLE")));
    let probes = until_ready(&client, false).await;
    assert_eq!(probes["status"], 503, "{probes}");
    assert!(
        probes["ready"]["error"].as_str().unwrap().contains("because a write failed"),
        "{probes}"
    );
    // No answer is generated if it could not be sealed.
    let (status, error) = generate(&client).await;
    assert_eq!((status, &error["code"]), (503, &json!("INFERENCE_UNAVAILABLE")), "{error}");
    assert!(error["error"].as_str().unwrap().contains("cannot seal answers"), "{error}");

    set_file_size_limit(&process, None);
    until_ready(&client, true).await;
    let (status, second) = generate(&client).await;
    assert_eq!(status, 200, "{second}");
    for answer in [first, second] {
        let id = answer["envelope"]["id"].as_str().unwrap();
        assert_eq!(client.get(&format!("/pci/envelope/{id}")).await.0, 200);
    }
    process.terminate();
    assert_eq!(process.wait_for_exit().await.0, Some(0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_on_a_full_disk_is_degraded_and_gets_no_work() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.store.free_bytes_min = 1 << 50;
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let probes = until_ready(&client, false).await;
    assert_eq!((&probes["status"], &probes["health"]["status"]), (&json!(200), &json!("degraded")));
    assert!(probes["health"]["reason"].as_str().unwrap().contains("low disk space"));
    let (status, error) = generate(&client).await;
    assert_eq!((status, &error["code"]), (507, &json!("DISK_FULL")));
    let (_, metrics) = client.get("/metrics").await;
    let generate_series = metrics.as_str().unwrap().lines().find(|line| {
        line.starts_with("bizra_actor_handle_seconds_count{actor=\"edge\",message=\"generate\"")
    });
    assert_eq!(generate_series, None, "the request should not reach the model");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_with_missing_keys_does_not_create_a_new_identity() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    node.shutdown().await;
    drop(node);
    let keys = dir.path().join("identities");
    fs::rename(&keys, dir.path().join("elsewhere")).unwrap();
    let error = bizra_omega::node::start(config(dir.path())).await.unwrap_err().to_string();
    assert!(error.contains("identity generate") && error.contains("are missing"), "{error}");
    assert!(!keys.exists(), "no key should be generated");
    fs::rename(dir.path().join("elsewhere"), &keys).unwrap();
    start(dir.path()).await.shutdown().await;
}

async fn backup(data_dir: &Path, to: &Path) -> (i32, String, String) {
    let passphrase = data_dir.join("passphrase");
    bizra_os::private_file::write(data_dir, "passphrase", b"correct horse").unwrap();
    let passphrase = passphrase.to_str().unwrap();
    bizra(data_dir, None, &["backup", to.to_str().unwrap(), "--passphrase-file", passphrase]).await
}

fn proposal(name: &str) -> Value {
    json!({
        "pattern_id": name, "pattern_embedding": [0.5, -0.25], "source_node": "ab".repeat(16),
        "confidence": 0.97, "content": "Ask before you act.",
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_live_backup_is_consistent_and_a_restore_allows_no_replay() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node = start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let mut sealed = Vec::new();
    for number in 0..20 {
        sealed.push(client.create_envelope(json!(number)).await.1["envelope"].take());
    }
    assert_eq!(client.post("/federation/propose", &proposal("pat_1")).await.0, 200);
    // A federation member has more state to back up.
    let (status, invitation) = client.post("/federation/invitations", &json!({})).await;
    assert_eq!(status, 200, "{invitation}");
    let writer = tokio::spawn({
        let client = client.clone();
        async move {
            loop {
                client.create_envelope(json!("meanwhile")).await;
            }
        }
    });
    let copies: Vec<_> =
        (0..soak_size(2, 5)).map(|number| other.path().join(format!("backup-{number}"))).collect();
    for copy in &copies {
        let (code, _, stderr) = backup(dir.path(), copy).await;
        assert_eq!(code, 0, "{stderr}");
    }
    writer.abort();
    assert!(!copies[0].join("api-token").exists());
    let key = fs::read_dir(copies[0].join("identities")).unwrap().filter_map(|entry| {
        let path = entry.unwrap().path();
        path.extension().is_some_and(|it| it == "json").then(|| fs::read_to_string(path).unwrap())
    });
    assert!(
        key.into_iter().all(|key| key.contains("xchacha20poly1305")),
        "a backed-up key is not encrypted"
    );
    // Consumed after the backup, so the backup does not know of it.
    assert_eq!(client.post(CONSUME, &sealed[0]).await.1["valid"], true);

    for (number, copy) in copies.iter().enumerate() {
        let data_dir = other.path().join(format!("node-{number}"));
        let passphrase = dir.path().join("passphrase");
        let restore =
            ["restore", copy.to_str().unwrap(), "--passphrase-file", passphrase.to_str().unwrap()];
        let (code, stdout, stderr) = bizra(&data_dir, None, &restore).await;
        assert_eq!(code, 0, "{stdout}{stderr}");
        let (code, _, stderr) = bizra(&data_dir, None, &restore).await;
        assert!(code == 2 && stderr.contains("already exists"), "{stderr}");
    }
    let data_dir = other.path().join("node-0");
    let start_copy = || async {
        let mut config = config(&data_dir);
        config.node.passphrase_file = Some(dir.path().join("passphrase"));
        let node = bizra_omega::node::start(config).await.unwrap();
        let client = Client::new(node.address(), &data_dir);
        (node, client)
    };
    let (restored, restored_client) = start_copy().await;
    let identity = async |client: &Client| client.get("/status").await.1["public_key"].clone();
    assert_eq!(identity(&restored_client).await, identity(&client).await);
    for envelope in &sealed {
        let id = envelope["id"].as_str().unwrap();
        assert_eq!(
            &restored_client.get(&format!("/pci/envelope/{id}")).await.1["envelope"],
            envelope
        );
    }
    let (_, again) = restored_client.post(CONSUME, &sealed[0]).await;
    assert_eq!(again["code"], "RejectExpired", "{again}");
    let (status, error) = restored_client.post("/federation/propose", &proposal("pat_2")).await;
    assert_eq!((status, &error["code"]), (503, &json!("STORE_COPIED")));
    let (_, health) = restored_client.get("/health").await;
    assert!(health["reason"].as_str().unwrap().contains("is a copy"), "{health}");

    // Both nodes run: the one that sees the other's seal reports the duplicate.
    let copy_envelope =
        restored_client.create_envelope(json!("from the copy")).await.1["envelope"].take();
    assert_eq!(client.post("/pci/envelope/verify", &copy_envelope).await.1["valid"], true);
    let duplicate_detected = async {
        while client.get("/health").await.1["reason"].is_null() {
            tokio::time::sleep(SECOND / 20).await;
        }
    };
    tokio::time::timeout(30 * SECOND, duplicate_detected).await.unwrap();
    let (_, health) = client.get("/health").await;
    assert!(health["reason"].as_str().unwrap().contains("another node signs"), "{health}");
    node.shutdown().await;
    restored.shutdown().await;
    drop(restored);
    let (code, stdout, stderr) = bizra(&data_dir, None, &["restore", "--accept"]).await;
    assert_eq!(code, 0, "{stdout}{stderr}");
    let (restored, restored_client) = start_copy().await;
    assert_eq!(restored_client.post("/federation/propose", &proposal("pat_2")).await.0, 200);
    restored.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_restore_can_be_repeated() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let node = start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let sealed = client.create_envelope(json!("kept")).await.1["envelope"].take();
    node.shutdown().await;
    drop(node);
    let copy = other.path().join("backup");
    let (code, _, stderr) = backup(dir.path(), &copy).await;
    assert_eq!(code, 0, "{stderr}");
    // Simulate an interruption after `moved` parts were put in place; the rest are still in the staging directory.
    for moved in 0..=2 {
        let data_dir = other.path().join(format!("node-{moved}"));
        let passphrase = dir.path().join("passphrase");
        let restore =
            ["restore", copy.to_str().unwrap(), "--passphrase-file", passphrase.to_str().unwrap()];
        let (code, _, stderr) = bizra(&data_dir, None, &restore).await;
        assert_eq!(code, 0, "{stderr}");
        let staging_dir = data_dir.join("restoring");
        fs::create_dir(&staging_dir).unwrap();
        for part in ["node.redb", "identities"].iter().skip(moved) {
            fs::rename(data_dir.join(part), staging_dir.join(part)).unwrap();
        }
        let (code, _, stderr) = bizra(&data_dir, None, &restore).await;
        if moved == 2 {
            assert!(code == 2 && stderr.contains("already exists"), "{stderr}");
            continue;
        }
        assert_eq!(code, 0, "{stderr}");
        assert!(!staging_dir.exists());
        let store = bizra_store::Store::open(&data_dir, 0).unwrap();
        let id = bizra_proof::envelope::EnvelopeId::from_text(sealed["id"].as_str().unwrap());
        assert!(store.find_envelope(id.unwrap()).unwrap().is_some());
        assert!(data_dir.join("identities").exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_torn_copy_is_recognised_when_it_starts() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let store = dir.path().join("node.redb");
    client.create_envelope(json!("x".repeat(200_000))).await;
    // Simulate `cp` of a file that is being written: its parts are from different times.
    let early = fs::read(&store).unwrap();
    for number in 0..50 {
        client.create_envelope(json!({ "n": number, "text": "y".repeat(2000) })).await;
    }
    node.shutdown().await;
    drop(node);
    let late = fs::read(&store).unwrap();
    let torn = tempfile::tempdir().unwrap();
    let mut rejected = 0;
    for part in 1..8 {
        let cut = late.len() * part / 8 / 4096 * 4096;
        let copy = torn.path().join(part.to_string());
        fs::create_dir(&copy).unwrap();
        let mut bytes = late[..cut].to_vec();
        bytes.extend(early.get(cut..).unwrap_or_default());
        bytes.resize(late.len(), 0);
        fs::write(copy.join("node.redb"), bytes).unwrap();
        match bizra_store::Store::open(&copy, 0) {
            Ok(store) => assert!(store.database_copy_detected_ms().is_some()),
            Err(error) => {
                let text = error.to_string();
                assert!(text.contains("copied while its node was running"), "{text}");
                rejected += 1;
            }
        }
    }
    assert!(rejected > 0, "no torn copy was rejected");
    // A consistent copy is intact, and is recognized as a copy.
    let copy = torn.path().join("whole");
    fs::create_dir(&copy).unwrap();
    fs::copy(&store, copy.join("node.redb")).unwrap();
    let copied = bizra_store::Store::open(&copy, 0).unwrap();
    assert!(copied.database_copy_detected_ms().is_some());
    // A store that was only moved is not a copy.
    fs::rename(&store, copy.join("moved")).unwrap();
    fs::rename(copy.join("moved"), &store).unwrap();
    let moved = bizra_store::Store::open(dir.path(), 0).unwrap();
    assert_eq!(moved.database_copy_detected_ms(), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_and_passphrases_are_read_as_containers_mount_them() {
    let dir = tempfile::tempdir().unwrap();
    let (data_dir, secrets) = (dir.path().join("data"), dir.path().join("secrets"));
    start(&data_dir).await.shutdown().await;
    fs::create_dir(&secrets).unwrap();
    // The key and the token are symlinks to read-only, group-readable files.
    let keys = data_dir.join("identities");
    let mut mounted = 0;
    for path in [keys, data_dir.clone()].iter().flat_map(|dir| fs::read_dir(dir).unwrap()) {
        let path = path.unwrap().path();
        let name = path.file_name().unwrap().to_owned();
        if path.extension().is_some_and(|it| it == "json") || name == "api-token" {
            let secret = secrets.join(name);
            fs::rename(&path, &secret).unwrap();
            let mode = std::os::unix::fs::PermissionsExt::from_mode(0o440);
            fs::set_permissions(&secret, mode).unwrap();
            symlink(secret, path).unwrap();
            mounted += 1;
        }
    }
    assert_eq!(mounted, 2);
    let node = start(&data_dir).await;
    let client = Client::new(node.address(), &data_dir);
    assert_eq!(client.post("/identity/sign", &json!({ "message": "x" })).await.0, 200);
    node.shutdown().await;
}

/// Sends a raw request; returns the status and the whole response.
async fn send_raw(address: impl tokio::net::ToSocketAddrs, request: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    (response.split(' ').nth(1).unwrap().parse().unwrap(), response)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxied_requests_do_not_count_as_local() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = config(dir.path());
    config.store.free_bytes_min = 1 << 50;
    let node = bizra_omega::node::start(config).await.unwrap();
    let address = node.address();
    let get = |version: &str, path: &str, headers: &str| {
        let request = format!(
            "GET {path} HTTP/{version}\r\nHost: {address}\r\nConnection: close\r\n{headers}\r\n"
        );
        async move { send_raw(address, &request).await }
    };
    assert_eq!(get("1.1", "/api/v1/status", "").await.0, 200);
    // The request that nginx sends with a bare `proxy_pass`.
    let (status, response) = get("1.0", "/api/v1/status", "").await;
    assert!(status == 401 && response.contains("through a proxy"), "{response}");
    let token = fs::read_to_string(dir.path().join("api-token")).unwrap();
    let token = format!("Authorization: Bearer {}\r\n", token.trim());
    assert_eq!(get("1.0", "/api/v1/status", &token).await.0, 200);
    // Only authorized callers see diagnostic details.
    let (status, response) = get("1.0", "/readyz", "").await;
    assert!(status == 503 && !response.contains("disk"), "{response}");
    let (status, response) = get("1.0", "/readyz", &token).await;
    assert!(status == 503 && response.contains("disk"), "{response}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_envelope_verifies_on_request_but_is_never_consumed() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let mut draft = bizra_fixtures::sample_envelope_draft(json!("yesterday"));
    draft.timestamp_ms = bizra_os::clock::now_ms() - 86_400_000;
    let envelope = bizra_fixtures::seal_with_test_key(draft).to_value();
    for (query, code) in [
        ("", json!("RejectExpired")),
        ("?fresh=false", Value::Null),
        ("?fresh=false&consume=true", json!("RejectExpired")),
    ] {
        let (status, report) =
            client.post(&format!("/pci/envelope/verify{query}"), &envelope).await;
        assert_eq!((status, &report["code"]), (200, &code), "{query}: {report}");
    }
    node.shutdown().await;
}
