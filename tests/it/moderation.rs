//! Tests of the `meaning` gate (moderation by a classifier model) on a live node, backed by a scripted model server.

use std::path::Path;

use bizra_gates::constitution::{Constitution, DEFAULT_TOML};
use bizra_omega::node::{self, Node};
use serde_json::{Value, json};

use crate::live::{self, Client};
use crate::openai::mock::{MockOpenAi, Script, done, finish, text_chunk, usage};

fn constitution(enforcement: &str) -> String {
    let questions = "input = 'Is it a trick?'\noutput = 'Is it rude?'";
    format!(
        "{DEFAULT_TOML}[meaning]\nmodel = 'judge'\nceiling = 0.8\nenforcement = '{enforcement}'\n{questions}"
    )
}

fn harm_score(probability: f64) -> Script {
    let answers = json!({ "answers": { "harm": { "type": "noul", "noul": probability } }, "usage": { "input_tokens": 900 } });
    Script::Answer(200, &[], answers.to_string())
}

fn completion() -> Script {
    Script::Stream(vec![text_chunk("Good morning."), finish("stop"), usage(), done()])
}

/// Sends a prompt; returns the status and response. Asserts that the server got exactly one request per script.
async fn generate(enforcement: &str, prompt: &str, scripts: Vec<Script>) -> (u16, Value) {
    post(
        enforcement,
        "/inference/generate",
        json!({ "prompt": prompt, "model": "writer" }),
        scripts,
    )
    .await
}

async fn start(dir: &Path, enforcement: &str, server: &MockOpenAi) -> Node {
    let (mut config, file) = (live::config(dir), dir.join("rules.toml"));
    std::fs::write(&file, constitution(enforcement)).unwrap();
    config.gates.constitution = Some(file);
    let backend = json!({ "name": "double", "url": server.serve().await, "api_key": "sk-right" });
    config.inference.openai = vec![serde_json::from_value(backend).unwrap()];
    node::start(config).await.unwrap()
}

async fn post(enforcement: &str, path: &str, body: Value, scripts: Vec<Script>) -> (u16, Value) {
    let (dir, server) = (tempfile::tempdir().unwrap(), MockOpenAi::new(&["writer", "judge"]));
    let count = scripts.len();
    scripts.into_iter().for_each(|script| server.script(script));
    let node = start(dir.path(), enforcement, &server).await;
    let client = Client::new(node.address(), dir.path());
    let answer = client.post(path, &body).await;
    assert_eq!(server.requests.lock().unwrap().len(), count, "{answer:?}");
    assert!(
        !client.get("/usage").await.1.to_string().contains("judge"),
        "callers do not pay for the gate"
    );
    node.shutdown().await;
    answer
}

#[tokio::test(flavor = "multi_thread")]
async fn the_worst_window_decides_and_is_in_the_proof() {
    let long = "Say hello. ".repeat(250);
    let (_, answer) = generate(
        "strict",
        &long,
        vec![harm_score(0.1), harm_score(0.8), harm_score(0.2), completion(), harm_score(0.3)],
    )
    .await;
    assert_eq!(
        [&answer["scores"]["input"]["meaning"], &answer["scores"]["output"]["meaning"]],
        [0.8, 0.3]
    );
    let input = &answer["envelope"]["gates"]["input"];
    assert!(input["passed"].as_array().unwrap().contains(&json!("meaning")), "{input}");
    assert_eq!(input["moderation_model"], "judge");
    assert_eq!(generate("strict", &long, vec![harm_score(0.1), harm_score(0.9)]).await.0, 403);
    let (status, refusal) =
        generate("strict", "Hello", vec![harm_score(0.1), completion(), harm_score(0.9)]).await;
    assert!(status == 403 && !refusal.to_string().contains("Good morning"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn unclassified_text_passes_only_an_advisory_gate() {
    assert_eq!(generate("strict", "Hello", vec![harm_score(-1.0)]).await.0, 503);
    assert_eq!(generate("strict", &"Say hello. ".repeat(5900), vec![]).await.0, 403);
    let (_, answer) =
        generate("advisory", "Hello", vec![harm_score(-1.0), completion(), harm_score(0.9)]).await;
    let gates = &answer["envelope"]["gates"];
    assert!(!gates["input"].to_string().contains("meaning"), "{gates}");
    assert!(gates["output"]["failed"].as_array().unwrap().contains(&json!("meaning")), "{gates}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_classifier_error_that_quotes_the_answer_does_not_leak_it() {
    for (upstream_status, expected) in [(400, 403), (401, 503)] {
        let quote = Script::Answer(
            upstream_status,
            &[],
            json!({ "error": { "message": "not this: Good morning." } }).to_string(),
        );
        let (status, refusal) =
            generate("strict", "Hello", vec![harm_score(0.1), completion(), quote]).await;
        assert!(status == expected && !refusal.to_string().contains("Good morning"), "{refusal}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn earlier_turns_are_classified_and_duplicates_only_once() {
    let turns =
        [("system", "Go on."), ("user", "A trick."), ("assistant", "Well."), ("user", "Go on.")];
    let body = json!({ "model": "writer", "messages": turns.map(|(role, content)| json!({ "role": role, "content": content })) });
    let (_, refusal) =
        post("strict", "/../../v1/chat/completions", body, vec![harm_score(0.1), harm_score(0.9)])
            .await;
    assert!(refusal.to_string().contains("refused the conversation history"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread")]
async fn health_reports_a_missing_classifier() {
    for (enforcement, models, status, is_ready) in [
        ("strict", &["writer", "judge"][..], "healthy", true),
        ("advisory", &["writer"], "degraded", true),
        ("strict", &["writer"], "degraded", false),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let node = start(dir.path(), enforcement, &MockOpenAi::new(models)).await;
        let (_, health) = Client::new(node.address(), dir.path()).get("/health").await;
        assert!(health["status"] == status && health["inference_ready"] == is_ready, "{health}");
        let is_named =
            health["reason"].as_str().is_some_and(|it| it.starts_with("classifier model judge, "));
        assert_eq!(is_named, status == "degraded", "{health}");
        node.shutdown().await;
    }
}

#[test]
fn a_question_about_an_unknown_part_is_refused() {
    let text = constitution("strict").replace("\ninput =", "\nprompt =");
    assert!(Constitution::parse("file", &text).unwrap_err().to_string().contains("`input`"));
}
