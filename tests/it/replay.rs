//! Tests of replaying a proven answer with the CLI, from its file alone.

use std::path::{Path, PathBuf};

use serde_json::{Value, json};

use crate::live::{Client, bizra, config};
use crate::support::tiny_gguf::TinyGguf;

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

    fn write_file(&self, name: &str, content: impl AsRef<[u8]>) -> PathBuf {
        let path = self.dir.path().join(name);
        std::fs::write(&path, content).unwrap();
        path
    }

    /// Replays the envelope in `answer`; returns the exit code and output.
    async fn replay(&self, answer: &Value, args: &[&str]) -> (i32, String) {
        let file = self.write_file("answer.json", answer.to_string());
        let full_args = [&["envelope", "replay", file.to_str().unwrap()], args].concat();
        let (code, stdout, stderr) = bizra(self.dir.path(), None, &full_args).await;
        (code, format!("{stdout}{stderr}"))
    }

    /// Returns an envelope validly signed by this node, with a modified payload.
    async fn forged(&self, change: impl FnOnce(&mut Value)) -> Value {
        let mut payload = self.answer["envelope"]["payload"].clone();
        change(&mut payload);
        let (status, created) = self.client.create_envelope(payload).await;
        assert_eq!(status, 200, "{created}");
        json!({ "envelope": created["envelope"], "salt": self.answer["salt"] })
    }
}

#[tokio::test]
async fn replay_reproduces_the_text() {
    let fixture = ReplayFixture::new(json!({ "system": "Be brief.", "stop": ["\n\n"] })).await;
    let args = ["--prompt", PROMPT, "--system", "Be brief."];
    let (code, output) = fixture.replay(&fixture.answer, &args).await;
    assert_eq!(code, 0, "{output}");
    assert!(output.ends_with("\nreproduced\n") && !output.contains("another build"), "{output}");

    let request = json!({ "prompt": PROMPT, "system": "Be brief.", "temperature": 0 });
    let request = fixture.write_file("request.json", request.to_string());
    let args = ["--request", request.to_str().unwrap(), "--json"];
    let (code, output) = fixture.replay(&fixture.answer, &args).await;
    let report: Value = serde_json::from_str(&output).unwrap();
    assert_eq!((code, &report["reproduced"]), (0, &json!(true)), "{output}");

    // This file is the model embedded in the binary.
    let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("models/bizra-demo.gguf");
    let args = ["--prompt", PROMPT, "--system", "Be brief.", "--model", model.to_str().unwrap()];
    assert_eq!(fixture.replay(&fixture.answer, &args).await.0, 0);
}

#[tokio::test]
async fn replay_reproduces_seeded_sampling() {
    let fixture = ReplayFixture::new(json!({ "temperature": 0.8, "seed": 5 })).await;
    let (code, output) = fixture.replay(&fixture.answer, &["--prompt", PROMPT]).await;
    assert_eq!(code, 0, "{output}");
    let fixture = ReplayFixture::new(json!({ "temperature": 0.8 })).await;
    let (code, output) = fixture.replay(&fixture.answer, &["--prompt", PROMPT]).await;
    assert_eq!(code, 0, "the node chose a seed: {output}");
}

#[tokio::test]
async fn every_mismatch_is_reported() {
    let fixture = ReplayFixture::new(json!({})).await;
    let correct_args = ["--prompt", PROMPT];
    let assert_failed = |check: &str, output: &str| {
        let line = output.lines().find(|line| line.contains("FAILED")).unwrap_or_default();
        assert!(line.starts_with(check) && output.ends_with("\nnot reproduced\n"), "{output}");
    };

    let mut tampered = fixture.answer.clone();
    tampered["envelope"]["payload"]["text"] = json!("something else");
    let (code, output) = fixture.replay(&tampered, &correct_args).await;
    assert_eq!(code, 1);
    assert_failed("envelope", &output);

    let (code, output) = fixture.replay(&fixture.answer, &["--prompt", "The function"]).await;
    assert_eq!(code, 1);
    assert_failed("question", &output);

    let other = fixture.write_file("other.gguf", TinyGguf::new("llama").bytes());
    let args = [correct_args[0], correct_args[1], "--model", other.to_str().unwrap()];
    let (code, output) = fixture.replay(&fixture.answer, &args).await;
    assert_eq!(code, 1);
    assert_failed("model", &output);
    assert!(output.matches("sha256:").count() == 2, "both are named: {output}");

    // Validly signed, but not what this engine computes.
    let forged = fixture.forged(|payload| payload["text"] = json!("something else")).await;
    let (code, output) = fixture.replay(&forged, &correct_args).await;
    assert_eq!(code, 1);
    assert_failed("text", &output);
    assert!(output.contains("differs at byte 0") && !output.contains("proves nothing"), "{output}");

    let from_server =
        |payload: &mut Value| (payload["tier"], payload["engine"]) = (json!("Local"), Value::Null);
    let (code, output) = fixture.replay(&fixture.forged(from_server).await, &correct_args).await;
    assert!(code == 4 && output.contains("cannot check: a model server"), "{output}");
}

#[tokio::test]
async fn a_different_build_is_reported() {
    let fixture = ReplayFixture::new(json!({})).await;
    let correct_args = ["--prompt", PROMPT];
    let same_text = fixture.forged(|payload| payload["engine"] = json!("bizra-omega 0.0.1")).await;
    let (code, output) = fixture.replay(&same_text, &correct_args).await;
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("another build: recorded bizra-omega 0.0.1"), "{output}");
    let other_text = fixture
        .forged(|payload| {
            payload["engine"] = json!("bizra-omega 0.0.1");
            payload["text"] = json!("something else");
        })
        .await;
    let (code, output) = fixture.replay(&other_text, &correct_args).await;
    assert_eq!(code, 1);
    assert!(output.contains("so this proves nothing"), "{output}");
}

#[tokio::test]
async fn an_answer_from_another_engine_needs_that_engine() {
    let fixture = ReplayFixture::new(json!({})).await;
    let other = fixture.forged(|payload| payload["engine"] = json!("llama.cpp b11549")).await;
    let (code, output) = fixture.replay(&other, &["--prompt", PROMPT]).await;
    assert_eq!(code, 4);
    assert!(output.contains("engine llama.cpp b11549") && output.contains("--model"), "{output}");
    assert!(!output.contains("\ntext"), "{output}");
}
