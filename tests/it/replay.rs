//! Tests of replaying a proven answer with the CLI, from its file alone.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::live::{Client, bizra, config};
use crate::support::tiny_gguf::Tiny;

const PROMPT: &str = "The function returns";

/// A node, a temporary directory, and the node's answer to [`PROMPT`].
struct ReplayFixture {
    dir: tempfile::TempDir,
    client: Client,
    _node: bizra_omega::node::Node,
    answer: Value,
}

impl ReplayFixture {
    async fn new(parameters: Value) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path());
        let node = bizra_omega::node::start(config).await.unwrap();
        let client = Client::new(node.address(), dir.path());
        let mut body = json!({ "prompt": PROMPT, "max_tokens": 24, "temperature": 0 });
        for (key, value) in parameters.as_object().unwrap() {
            body[key] = value.clone();
        }
        let (status, answer) = client.post("/inference/generate", &body).await;
        assert_eq!(status, 200, "{answer}");
        Self { dir, client, _node: node, answer }
    }

    fn file(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    }

    /// Replays the envelope in `answer`; returns the exit code and output.
    async fn replay(&self, answer: &Value, args: &[&str]) -> (i32, String) {
        let file = self.file("answer.json", answer.to_string());
        let all = [&["envelope", "replay", file.to_str().unwrap()], args].concat();
        let (code, out, errors) = bizra(self.dir.path(), None, &all).await;
        (code, format!("{out}{errors}"))
    }

    /// Returns an envelope validly signed by this node, with a modified payload.
    async fn forged(&self, change: impl FnOnce(&mut Value)) -> Value {
        let mut payload = self.answer["envelope"]["payload"].clone();
        change(&mut payload);
        let (status, made) = self.client.envelope(payload).await;
        assert_eq!(status, 200, "{made}");
        json!({ "envelope": made["envelope"], "salt": self.answer["salt"] })
    }
}

#[tokio::test]
async fn replay_reproduces_the_text() {
    let scene = ReplayFixture::new(json!({ "system": "Be brief.", "stop": ["\n\n"] })).await;
    let args = ["--prompt", PROMPT, "--system", "Be brief."];
    let (code, said) = scene.replay(&scene.answer, &args).await;
    assert_eq!(code, 0, "{said}");
    assert!(said.ends_with("\nreproduced\n") && !said.contains("another build"), "{said}");

    let request = json!({ "prompt": PROMPT, "system": "Be brief.", "temperature": 0 });
    let request = scene.file("request.json", request.to_string());
    let args = ["--request", request.to_str().unwrap(), "--json"];
    let (code, said) = scene.replay(&scene.answer, &args).await;
    let report: Value = serde_json::from_str(&said).unwrap();
    assert_eq!((code, &report["reproduced"]), (0, &json!(true)), "{said}");

    // This file is the model embedded in the binary.
    let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("models/bizra-demo.gguf");
    let args = ["--prompt", PROMPT, "--system", "Be brief.", "--model", model.to_str().unwrap()];
    assert_eq!(scene.replay(&scene.answer, &args).await.0, 0);
}

#[tokio::test]
async fn replay_reproduces_seeded_sampling() {
    let scene = ReplayFixture::new(json!({ "temperature": 0.8, "seed": 5 })).await;
    let (code, said) = scene.replay(&scene.answer, &["--prompt", PROMPT]).await;
    assert_eq!(code, 0, "{said}");
    let scene = ReplayFixture::new(json!({ "temperature": 0.8 })).await;
    let (code, said) = scene.replay(&scene.answer, &["--prompt", PROMPT]).await;
    assert_eq!(code, 0, "the node chose a seed: {said}");
}

#[tokio::test]
async fn every_mismatch_is_reported() {
    let scene = ReplayFixture::new(json!({})).await;
    let right = ["--prompt", PROMPT];
    let failed = |check: &str, said: &str| {
        let line = said.lines().find(|line| line.contains("FAILED")).unwrap_or_default();
        assert!(line.starts_with(check) && said.ends_with("\nnot reproduced\n"), "{said}");
    };

    let mut tampered = scene.answer.clone();
    tampered["envelope"]["payload"]["text"] = json!("something else");
    let (code, said) = scene.replay(&tampered, &right).await;
    assert_eq!(code, 1);
    failed("envelope", &said);

    let (code, said) = scene.replay(&scene.answer, &["--prompt", "The function"]).await;
    assert_eq!(code, 1);
    failed("question", &said);

    let other = scene.file("other.gguf", Tiny::new("llama").bytes());
    let args = [right[0], right[1], "--model", other.to_str().unwrap()];
    let (code, said) = scene.replay(&scene.answer, &args).await;
    assert_eq!(code, 1);
    failed("model", &said);
    assert!(said.matches("sha256:").count() == 2, "both are named: {said}");

    // Validly signed, but not what this engine computes.
    let lie = scene.forged(|payload| payload["text"] = json!("something else")).await;
    let (code, said) = scene.replay(&lie, &right).await;
    assert_eq!(code, 1);
    failed("text", &said);
    assert!(said.contains("differs at byte 0") && !said.contains("proves nothing"), "{said}");

    let from_server =
        |payload: &mut Value| (payload["tier"], payload["engine"]) = (json!("Local"), Value::Null);
    let (code, said) = scene.replay(&scene.forged(from_server).await, &right).await;
    assert!(code == 4 && said.contains("cannot check: a model server"), "{said}");
}

#[tokio::test]
async fn a_different_build_is_reported() {
    let scene = ReplayFixture::new(json!({})).await;
    let right = ["--prompt", PROMPT];
    let same_text = scene.forged(|payload| payload["engine"] = json!("bizra-omega 0.0.1")).await;
    let (code, said) = scene.replay(&same_text, &right).await;
    assert_eq!(code, 0, "{said}");
    assert!(said.contains("another build: recorded bizra-omega 0.0.1"), "{said}");
    let other_text = scene
        .forged(|payload| {
            payload["engine"] = json!("bizra-omega 0.0.1");
            payload["text"] = json!("something else");
        })
        .await;
    let (code, said) = scene.replay(&other_text, &right).await;
    assert_eq!(code, 1);
    assert!(said.contains("so this proves nothing"), "{said}");
}

#[tokio::test]
async fn an_answer_from_another_engine_needs_that_engine() {
    let scene = ReplayFixture::new(json!({})).await;
    let other = scene.forged(|payload| payload["engine"] = json!("llama.cpp b11549")).await;
    let (code, said) = scene.replay(&other, &["--prompt", PROMPT]).await;
    assert_eq!(code, 4);
    assert!(said.contains("engine llama.cpp b11549") && said.contains("--model"), "{said}");
    assert!(!said.contains("\ntext"), "{said}");
}
