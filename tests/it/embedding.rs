//! Tests of all-MiniLM-L6-v2: compared in-process with a reference implementation, and served by a node.

use std::path::{Path, PathBuf};

use bizra_domain::embedding::Embed;
use bizra_engine::embedding::InProcessBertEmbedder;
use bizra_omega::node::{self, StartError};
use serde_json::{Value, json};

use crate::{live, tools};

/// Texts with their reference vectors; the file describes how they were generated.
const GOLDEN: &str = include_str!("golden/minilm.json");

fn minilm() -> PathBuf {
    tools::path("hub/all-MiniLM-L6-v2").into()
}

fn cosine(a: &[f32], b: &[f32]) -> f32 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

#[test]
fn vectors_match_the_reference_implementation() {
    let model_dir = minilm();
    let embedder = InProcessBertEmbedder::load(&model_dir).unwrap();
    assert_eq!((embedder.id().version, embedder.id().dimension), (1, 384));
    let golden: Value = serde_json::from_str(GOLDEN).unwrap();
    let mut compared = 0;
    for case in golden["cases"].as_array().unwrap() {
        let text = case["text"].as_str().unwrap();
        let expected: Vec<f32> = serde_json::from_value(case["vector"].clone()).unwrap();
        let vector = embedder.embed(text).unwrap();
        let similarity = cosine(&vector, &expected);
        assert!(similarity > 0.9999, "{similarity}: {text}");
        let error_max =
            vector.iter().zip(&expected).map(|(a, b)| (a - b).abs()).fold(0.0, f32::max);
        assert!(error_max < 1e-4, "{error_max}: {text}");
        compared += 1;
    }
    assert!(compared >= 10);
}

#[test]
fn similarities_match_the_models_documentation() {
    let model_dir = minilm();
    let embedder = InProcessBertEmbedder::load(&model_dir).unwrap();
    let embed = |text: &str| embedder.embed(text).unwrap();
    // Sentence Transformers, Quickstart: all-MiniLM-L6-v2.
    let weather = embed("The weather is lovely today.");
    let sunny = embed("It's so sunny outside!");
    let stadium = embed("He drove to the stadium.");
    for (a, b, published) in
        [(&weather, &sunny, 0.6660), (&weather, &stadium, 0.1046), (&sunny, &stadium, 0.1411)]
    {
        let similarity = cosine(a, b);
        assert!(
            (similarity - published).abs() < 2e-4,
            "{similarity}, and {published} is published"
        );
    }
    // Synonyms, which the model-free embedder cannot match.
    let (car, automobile) = (embed("buy a car"), embed("purchase an automobile"));
    assert!(cosine(&car, &automobile) > 0.7 && cosine(&car, &stadium) < 0.4);
}

async fn embeddings(address: impl std::fmt::Display, body: Value) -> (u16, Value) {
    let http = reqwest::Client::builder().no_proxy().build().unwrap();
    let request = http.post(format!("http://{address}/v1/embeddings"));
    let request = request.header("content-type", "application/json").body(body.to_string());
    let response = request.send().await.unwrap();
    (response.status().as_u16(), serde_json::from_str(&response.text().await.unwrap()).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_the_configured_embedding_model() {
    let model_dir = minilm();
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    let name = &*InProcessBertEmbedder::load(&model_dir).unwrap().id().name.clone();
    config.embedding.model = Some(model_dir);
    let node = node::start(config).await.unwrap();
    let golden: Value = serde_json::from_str(GOLDEN).unwrap();
    let case = &golden["cases"][0];
    let (status, response) = embeddings(node.address(), json!({ "input": case["text"] })).await;
    assert_eq!(status, 200, "{response}");
    let vector: Vec<f32> =
        serde_json::from_value(response["data"][0]["embedding"].clone()).unwrap();
    let expected: Vec<f32> = serde_json::from_value(case["vector"].clone()).unwrap();
    assert!(cosine(&vector, &expected) > 0.9999);
    assert_eq!(response["model"], "all-MiniLM-L6-v2");
    for (model, status) in
        [(name, 200), ("all-MiniLM-L6-v2", 200), ("auto", 200), ("bizra-ngram", 404)]
    {
        let body = json!({ "input": "a", "model": model });
        assert_eq!(embeddings(node.address(), body).await.0, status, "{model}");
    }
    node.shutdown().await;
}

#[tokio::test]
async fn a_missing_embedding_model_fails_startup() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    config.embedding.model = Some(dir.path().join("nothing"));
    let error = node::start(config).await.unwrap_err();
    assert!(matches!(error, StartError::Embedding(_)), "{error}");
    assert_eq!(error.config_key().as_deref(), Some("embedding.model"));
    let text = error.to_string();
    assert!(text.contains("embedding.model: ") && text.contains("config.json: No such"), "{text}");
    // The failed start leaves nothing that blocks the next one.
    let node = live::start(dir.path()).await;
    assert!(Path::new(dir.path()).join("node.redb").exists());
    node.shutdown().await;
}
