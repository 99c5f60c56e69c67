//! Tests of a running node's audit log of privileged calls, including tampering.

use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};

use crate::live::*;

/// Returns the node's last 1,000 audit records.
async fn records(data_dir: &Path) -> Vec<Value> {
    let (code, stdout, stderr) =
        bizra(data_dir, None, &["audit", "show", "--limit", "1000", "--json"]).await;
    assert_eq!(code, 0, "{stderr}");
    let output: Value = serde_json::from_str(&stdout).unwrap();
    output["records"].as_array().unwrap().clone()
}

/// Waits until the log has `count` records. On a slow disk, a response can precede the record of its outcome.
async fn wait_for_records(data_dir: &Path, count: usize) {
    let read = || std::fs::read_to_string(data_dir.join("audit.log")).unwrap();
    let written = async {
        while read().matches('\n').count() < count {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, written).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exactly_the_privileged_calls_are_audited() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let secret = "a prompt that nobody else should read";
    for (path, body, status) in [
        ("/identity/sign", json!({ "message": secret }), 200),
        ("/identity/sign", json!({}), 422),
        ("/pci/envelope/create", json!({ "payload": secret }), 200),
        ("/actors/nobody/stop", json!({}), 404),
        ("/pci/gates/check", json!({ "content": secret }), 200),
        ("/identity/generate", json!({ "label": "other" }), 200),
    ] {
        assert_eq!(client.post(path, &body).await.0, status, "{path}");
    }
    let (_, envelope) = client.create_envelope(json!(1)).await;
    assert_eq!(client.post("/pci/envelope/verify", &envelope).await.0, 200);
    assert_eq!(client.post("/pci/envelope/verify?consume=true", &envelope).await.0, 200);
    // Not authenticated, so not recorded.
    let unauthorized = Client::with_token(node.address(), "wrong");
    assert_eq!(unauthorized.post("/identity/sign", &json!({ "message": "x" })).await.0, 401);

    wait_for_records(dir.path(), 14).await;
    let records = records(dir.path()).await;
    let calls = records.iter().filter(|it| it["event"] == "call").map(|call| {
        let is_outcome =
            |it: &&Value| it["event"] == "outcome" && it["request_id"] == call["request_id"];
        let outcome = records.iter().find(is_outcome).unwrap();
        (call["route"].as_str().unwrap(), outcome["outcome"].as_str().unwrap())
    });
    assert_eq!(
        calls.collect::<Vec<_>>(),
        [
            ("/api/v1/identity/sign", "200"),
            ("/api/v1/identity/sign", "422 INVALID_FIELD"),
            ("/api/v1/pci/envelope/create", "200"),
            ("/api/v1/actors/nobody/stop", "404 ACTOR_UNKNOWN"),
            ("/api/v1/identity/generate", "200"),
            ("/api/v1/pci/envelope/create", "200"),
            ("/api/v1/pci/envelope/verify", "200"),
        ]
    );
    for record in &records {
        assert_eq!((&record["method"], &record["peer"]), (&json!("POST"), &json!("loopback")));
        assert_eq!(record["address"], "127.0.0.1");
        assert_eq!(record["caller"], "owner");
        assert_eq!(record["request_id"].as_str().unwrap().len(), 32);
    }
    let text = std::fs::read_to_string(dir.path().join("audit.log")).unwrap();
    let token = std::fs::read_to_string(dir.path().join("api-token")).unwrap();
    for sensitive in [secret, token.trim()] {
        assert!(!text.contains(sensitive), "{sensitive} is in the audit log");
    }
    let (code, stdout, _) = bizra(dir.path(), None, &["audit", "verify"]).await;
    assert!(code == 0 && stdout.starts_with("valid: records 1 to 14"), "{stdout}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_call_that_cannot_be_audited_is_not_executed() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let sign = json!({ "message": "x" });
    assert_eq!(client.post("/identity/sign", &sign).await.0, 200);
    wait_for_records(dir.path(), 2).await;
    let log = dir.path().join("audit.log");
    let backup = std::fs::read(&log).unwrap();
    std::fs::remove_file(&log).unwrap();
    let (_, before) = client.get("/status").await;
    for (path, body) in [
        ("/identity/sign", sign.clone()),
        ("/identity/generate", json!({})),
        ("/pci/envelope/create", json!({ "payload": 1 })),
        ("/actors/identity/stop", json!({})),
        ("/token/rotate", json!({})),
    ] {
        let (status, response) = client.post(path, &body).await;
        assert_eq!((status, &response["code"]), (503, &json!("AUDIT_UNAVAILABLE")), "{path}");
        assert!(
            !response.to_string().contains("audit.log"),
            "the error leaks a file path: {response}"
        );
    }
    // The call had no effect, and the rest of the node still works.
    let (status, after) = client.get("/status").await;
    assert_eq!((status, &after["public_key"]), (200, &before["public_key"]));
    assert_eq!(after["supervision"]["identity"]["restarts"], 0);
    assert_eq!(client.post("/pci/gates/check", &json!({ "content": "x" })).await.0, 200);
    let (code, stdout, _) = bizra(dir.path(), None, &["audit", "verify"]).await;
    assert!(code != 0, "{stdout}");

    std::fs::write(&log, backup).unwrap();
    let recovery = async {
        while client.post("/identity/sign", &sign).await.0 != 200 {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, recovery).await.unwrap();
    assert_eq!(bizra(dir.path(), None, &["audit", "verify"]).await.0, 0);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_audit_log_survives_actor_and_process_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let mut acknowledged = Vec::new();
    for _ in 0..6 {
        let mut process =
            Process::start_with(dir.path(), &[("BIZRA_CHAOS__ENABLED", "true")]).await;
        let client = process.client();
        let signers: Vec<_> = (0..4)
            .map(|_| {
                let client = client.clone();
                tokio::spawn(async move {
                    let mut ids = Vec::new();
                    while let Ok(response) =
                        client.try_post("/identity/sign", &json!({ "message": "x" })).await
                    {
                        if response.status() == 200 {
                            ids.push(
                                response.headers()["x-request-id"].to_str().unwrap().to_owned(),
                            );
                        }
                    }
                    ids
                })
            })
            .collect();
        for kind in ["panic", "kill"] {
            let _ = client.try_post("/actors/audit/stop", &json!({ "kind": kind })).await;
        }
        tokio::time::sleep(Duration::from_millis(u64::from(getrandom::u32().unwrap() % 150))).await;
        process.child.kill().await.unwrap();
        for signer in signers {
            acknowledged.extend(signer.await.unwrap());
        }
        let (code, stdout, stderr) = bizra(dir.path(), None, &["audit", "verify"]).await;
        assert_eq!(code, 0, "{stdout}{stderr}");
    }
    assert!(acknowledged.len() > 20, "only {} were signed", acknowledged.len());
    let text = std::fs::read_to_string(dir.path().join("audit.log")).unwrap();
    for id in acknowledged {
        assert!(text.contains(&id), "{id} was signed but is not in the audit log");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tampered_record_is_detected_and_located() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    for _ in 0..3 {
        client.post("/identity/sign", &json!({ "message": "x" })).await;
    }
    wait_for_records(dir.path(), 6).await;
    node.shutdown().await;
    drop(node);
    let path = dir.path().join("audit.log");
    let original = std::fs::read_to_string(&path).unwrap();
    let lines: Vec<&str> = original.lines().collect();
    let join_lines =
        |lines: &[&str]| lines.iter().map(|line| format!("{line}\n")).collect::<String>();
    let without_line = |index: usize| {
        let mut rest = lines.clone();
        rest.remove(index);
        join_lines(&rest)
    };
    let swapped = join_lines(&[lines[0], lines[2], lines[1], lines[3], lines[4], lines[5]]);
    for (text, expected) in [
        (original.replacen("127.0.0.1", "127.0.0.2", 1), "audit.log:1: the record was modified"),
        (without_line(0), "audit.log:1: expected record 1, found record 2"),
        (without_line(2), "audit.log:3: expected record 3, found record 4"),
        (without_line(5), "audit.log:6: log is truncated: expected records up to 6"),
        (swapped, "audit.log:2: expected record 2, found record 3"),
        (original[..original.len() - 20].to_owned(), "audit.log:6: log is truncated"),
        (original.replacen('{', "{ ", 1), "audit.log:1: not a valid audit record"),
        (String::new(), "audit.log:1: log is truncated"),
    ] {
        std::fs::write(&path, &text).unwrap();
        let (code, stdout, _) = bizra(dir.path(), None, &["audit", "verify"]).await;
        assert_eq!(code, 1, "{expected}: {stdout}");
        assert!(stdout.contains(expected), "{expected}: {stdout}");
        let (_, stdout, _) = bizra(dir.path(), None, &["audit", "verify", "--json"]).await;
        let report: Value = serde_json::from_str(&stdout).unwrap();
        assert_eq!(report["valid"], false, "{report}");
        // The node also refuses to start on the tampered log.
        let error = bizra_omega::node::start(config(dir.path())).await.unwrap_err();
        assert!(error.to_string().contains("audit.log"), "{error}");
    }
    std::fs::write(&path, &original).unwrap();
    assert_eq!(bizra(dir.path(), None, &["audit", "verify"]).await.0, 0);
    let copy = dir.path().join("copy.log");
    std::fs::write(&copy, join_lines(&lines[2..])).unwrap();
    let (code, stdout, _) =
        bizra(dir.path(), None, &["audit", "verify", copy.to_str().unwrap()]).await;
    assert!(
        code == 0 && stdout.contains("records 3 to 6") && stdout.contains("not checked"),
        "{stdout}"
    );
    std::fs::remove_file(dir.path().join("audit.head")).unwrap();
    let (code, stdout, _) = bizra(dir.path(), None, &["audit", "verify"]).await;
    assert!(code == 1 && stdout.contains("audit.head"), "{stdout}");
}
