//! Tests of anomaly detection on a live node. The detectors are tested in `crates/hunter`.

use axum::routing::post;
use axum::{Json, Router};
use bizra_omega::node;
use bizra_os::private_file;
use hyper::StatusCode;
use serde_json::{Value, json};

use crate::live::{self, Client, SECOND};

/// Runs `trigger` repeatedly until an alert for `signal` is open, and returns the alert.
pub(crate) async fn wait_for_alert(
    client: &Client,
    signal: &str,
    trigger: impl AsyncFn(),
) -> Value {
    let deadline = std::time::Instant::now() + 90 * SECOND;
    loop {
        trigger().await;
        let (_, list) = client.get("/findings").await;
        let is_open_alert = |it: &&Value| it["signal"] == signal && it["resolved_ms"].is_null();
        if let Some(alert) = list["findings"].as_array().unwrap().iter().find(is_open_alert) {
            return alert.clone();
        }
        assert!(std::time::Instant::now() < deadline, "no {signal} in {list:#}");
        tokio::time::sleep(SECOND / 10).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_crash_loop_is_detected_posted_explained_and_silenced() {
    let (webhook_tx, mut webhook_rx) = tokio::sync::mpsc::channel(64);
    let is_down = std::sync::Arc::new(std::sync::atomic::AtomicBool::new(true));
    let hook = move |Json(body): Json<Value>| async move {
        if is_down.swap(false, std::sync::atomic::Ordering::Relaxed) {
            return StatusCode::BAD_GATEWAY;
        }
        webhook_tx.send(body).await.unwrap();
        StatusCode::OK
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (dir, url) =
        (tempfile::tempdir().unwrap(), format!("http://{}/hook", listener.local_addr().unwrap()));
    tokio::spawn(axum::serve(listener, Router::new().route("/hook", post(hook))).into_future());
    private_file::write(dir.path(), "hook", url.as_bytes()).unwrap();
    let mut config = live::config(dir.path());
    (config.hunter.interval_ms, config.hunter.webhook_file) = (250, Some(dir.path().join("hook")));
    let node = node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let bizra = async |args: &[&str]| live::bizra(dir.path(), None, args).await.1;
    assert!(bizra(&["why"]).await.contains("No failure"));

    let trigger = async || {
        client.post("/actors/preferences/stop", &json!({})).await;
        assert_eq!(
            client.post("/inference/generate", &json!({ "prompt": "Hi", "tier": "pool" })).await.0,
            503
        );
    };
    wait_for_alert(&client, "errors", trigger).await;
    let alert = wait_for_alert(&client, "restarts", trigger).await;
    let summary = alert["summary"].as_str().unwrap();
    assert!(
        summary.starts_with("preferences keeps failing") && summary.contains("injected"),
        "{summary}"
    );
    let wait_for_webhook = async {
        while !webhook_rx.recv().await.unwrap()["text"].as_str().unwrap().contains(summary) {}
    };
    tokio::time::timeout(60 * SECOND, wait_for_webhook).await.unwrap();
    let why = bizra(&["why"]).await;
    assert!(why.find("preferences failed").unwrap() < why.find("HTTP 503").unwrap(), "{why}");

    bizra(&["findings", "silence", &alert["id"].to_string(), "we are testing"]).await;
    client.post("/actors/hunter/stop", &json!({ "kind": "kill" })).await;
    wait_for_alert(&client, "restarts", trigger).await;
    assert!(!bizra(&["findings"]).await.contains("preferences keeps"));
    assert!(bizra(&["findings", "--all"]).await.contains("we are testing"));
    let output =
        bizra(&["findings", "silence", &alert["id"].to_string(), "done", "--hours", "0"]).await;
    assert!(output.contains("no longer silenced"), "{output}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_is_detected_although_nothing_can_be_sealed() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    (config.hunter.interval_ms, config.store.free_bytes_min) = (100, 1 << 60);
    let node = node::start(config).await.unwrap();
    assert_eq!(
        wait_for_alert(&Client::new(node.address(), dir.path()), "disk_full", async || ()).await["severity"],
        "critical"
    );
}
