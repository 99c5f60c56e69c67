//! Tests of a node process that is killed while learning patterns.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bizra_fixtures::soak_size;
use bizra_store::Store;
use serde_json::{Value, json};

use crate::live::{self, Client, Process, SECOND};
use crate::patterns::fixture::distinct_text;
use crate::support::random::Random;

/// Outcomes acknowledged to one writer before the node was killed.
#[derive(Default)]
struct AckedRequests {
    /// Content and counted feedback, by pattern id.
    stored: BTreeMap<String, (String, u64)>,
    deleted: Vec<String>,
    /// Patterns whose forget request got no response.
    unknown: Vec<String>,
}

async fn write(client: Client, writer: u64, done: Arc<AtomicU64>) -> AckedRequests {
    let mut acked = AckedRequests::default();
    let mut random = Random(writer + 1);
    let source = format!("writer{writer}");
    for number in writer << 32.. {
        let target_id = acked.stored.keys().nth(usize::try_from(random.below(4)).unwrap()).cloned();
        let is_acked = match (random.below(6), target_id) {
            (0, Some(id)) => {
                acked.stored.remove(&id);
                let response = client.delete(&format!("/patterns/{id}")).await;
                match response {
                    Some((status, answer)) => {
                        assert_eq!(status, 200, "{answer}");
                        acked.deleted.push(id);
                        true
                    }
                    None => {
                        acked.unknown.push(id);
                        false
                    }
                }
            }
            (1 | 2, Some(id)) => {
                let path = format!("/patterns/{id}/feedback");
                match client.post_if_alive(&path, &json!({ "positive": true })).await {
                    Some(answer) => {
                        let positive = answer["pattern"]["positive"].as_u64().unwrap();
                        acked.stored.get_mut(&id).unwrap().1 = positive;
                        true
                    }
                    None => false,
                }
            }
            _ => {
                let patterns: Vec<_> = (0..3)
                    .map(
                        |it| json!({ "content": distinct_text(3 * number + it), "source": source }),
                    )
                    .collect();
                match client
                    .post_if_alive("/patterns/batch", &json!({ "patterns": patterns }))
                    .await
                {
                    Some(answer) => {
                        let results = answer["results"].as_array().unwrap();
                        for (result, pattern) in results.iter().zip(&patterns) {
                            let id = result["id"].as_str().unwrap().to_owned();
                            let content = pattern["content"].as_str().unwrap().to_owned();
                            acked.stored.insert(id, (content, 0));
                        }
                        true
                    }
                    None => false,
                }
            }
        };
        if !is_acked {
            break;
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
    acked
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn learning_forgetting_and_feedback_survive_a_kill() {
    let dir = tempfile::tempdir().unwrap();
    let mut acked: Vec<AckedRequests> = Vec::new();
    for cycle in 0..soak_size(4_u64, 8) {
        let mut process = Process::start(dir.path()).await;
        let client = process.client();
        let done = Arc::new(AtomicU64::new(0));
        let writers: Vec<_> = (0..4)
            .map(|writer| tokio::spawn(write(client.clone(), 4 * cycle + writer, done.clone())))
            .collect();
        process.kill_under_load((&done, 12), 60 * SECOND, 100).await;
        for writer in writers {
            acked.push(writer.await.unwrap());
        }
        // Nothing half-written.
        let store = Store::open(dir.path(), 0).unwrap();
        assert!(store.load_patterns(|_, _| Ok(())).unwrap().is_consistent, "cycle {cycle}");
    }
    let process = Process::start(dir.path()).await;
    let client = process.client();
    let mut stored_count = 0;
    for acked in &acked {
        for (id, (content, positive)) in &acked.stored {
            let (status, found) = client.get(&format!("/patterns/{id}")).await;
            assert_eq!((status, &found["content"]), (200, &json!(content)), "{id}: {found}");
            assert!(found["positive"].as_u64().unwrap() >= *positive, "{found}");
            stored_count += 1;
        }
        for id in &acked.deleted {
            assert_eq!(client.get(&format!("/patterns/{id}")).await.0, 404, "{id} came back");
        }
        // The index matches the store.
        if let Some((id, (content, _))) = acked.stored.last_key_value() {
            let (_, recalled) = client.post("/patterns/recall", &json!({ "query": content })).await;
            assert_eq!(recalled["patterns"][0]["id"], json!(id), "{recalled}");
        }
    }
    assert!(stored_count > soak_size(20, 40), "{stored_count}");
    let (_, stats) = client.get("/patterns/stats").await;
    assert!(stats["patterns"].as_u64().unwrap() >= stored_count, "{stats}");
    let (_, status) = client.get("/federation/status").await;
    assert_eq!(status["pattern_count"], stats["patterns"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cli_learns_recalls_and_elevates_patterns() {
    let dir = tempfile::tempdir().unwrap();
    let process = Process::start(dir.path()).await;
    let url = format!("http://{}", process.address);
    let bizra = |args: &[&str]| {
        let args: Vec<String> = args.iter().map(|&arg| arg.to_owned()).collect();
        let (url, dir) = (url.clone(), dir.path().to_owned());
        async move {
            let args: Vec<&str> =
                [&["patterns"][..], &args.iter().map(String::as_str).collect::<Vec<_>>()].concat();
            let (code, stdout, stderr) = live::bizra(&dir, Some(&url), &args).await;
            (code, format!("{stdout}{stderr}"))
        }
    };
    let learn_args = ["learn", "Ask before you delete.", "--tag", "style", "--json"];
    let (code, text) = bizra(&learn_args).await;
    let learned: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, &learned["outcome"]), (0, &json!("new")), "{text}");
    let id = learned["id"].as_str().unwrap();
    let (code, text) = bizra(&["recall", "ask before you delete it", "--tag", "style"]).await;
    assert!(code == 0 && text.contains(id) && text.contains("Ask before"), "{text}");
    let (code, text) = bizra(&["list"]).await;
    assert!(code == 0 && text.contains(id), "{text}");
    let (code, text) = bizra(&["stats"]).await;
    assert!(code == 0 && text.contains("patterns_max"), "{text}");
    let (code, text) = bizra(&["pin", id]).await;
    assert!(code == 0 && text.contains("pinned"), "{text}");
    let (code, text) = bizra(&["pin", id, "--undo", "--json"]).await;
    assert!(code == 0 && text.contains("\"pinned\": false"), "{text}");
    let (code, text) = bizra(&["elevate", id]).await;
    assert!(code == 1 && text.contains("cannot be proposed yet"), "{text}");
    // Three keys of this node sign three feedbacks each; the feedback numbers are timestamps, so they increase.
    let client = process.client();
    let feedback_file = dir.path().join("feedback.json");
    for _ in 0..3 {
        for _ in 0..3 {
            let (code, text) = bizra(&["sign-feedback", id, "--positive"]).await;
            assert_eq!(code, 0, "{text}");
            std::fs::write(&feedback_file, text).unwrap();
            let feedback_args = ["feedback", id, "--signed", feedback_file.to_str().unwrap()];
            let (code, text) = bizra(&feedback_args).await;
            assert!(code == 0 && text.contains("counted") && text.contains("true"), "{text}");
        }
        client.post("/identity/generate", &json!({})).await;
    }
    let (code, text) = bizra(&["elevate", id]).await;
    assert!(code == 0 && text.contains("solo") && text.contains("committed"), "{text}");
    let (code, text) = bizra(&["get", id, "--json"]).await;
    let pattern: Value = serde_json::from_str(&text).unwrap();
    assert_eq!((code, &pattern["is_elevated"]), (0, &json!(true)));
    assert_eq!(
        (&pattern["elevation"]["mode"], &pattern["elevation"]["height"]),
        (&json!("solo"), &json!(1))
    );
    let (code, text) = bizra(&["recall", "ask before you delete it", "--elevated"]).await;
    assert!(code == 0 && text.contains(id), "{text}");
    assert_eq!(bizra(&["feedback", id, "--negative"]).await.0, 0);
    let (code, text) = bizra(&["forget", id]).await;
    assert!(code == 0 && text.contains("forgotten"), "{text}");
    let (code, text) = bizra(&["get", id]).await;
    assert!(code == 1 && text.contains("pattern not found"), "{text}");
    let (code, _) = bizra(&["get", "x"]).await;
    assert_eq!(code, 1);
}
