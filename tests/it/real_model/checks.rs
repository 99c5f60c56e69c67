//! Tests that the answers which llama.cpp samples from a public model pass `bizra envelope check`.

use std::fs;

use serde_json::{Value, json};

use super::continuation::TEMPLATE;
use super::{config_with_engine, newer_engine, post};
use crate::live;
use crate::tools;

/// Returns the GGUF file `model` with another chat template, padded to the old one's length so that nothing moves.
fn with_template(mut model: Vec<u8>, template: &str) -> Vec<u8> {
    let key = b"tokenizer.chat_template";
    // The key is followed by a type of 4 bytes and a length of 8.
    let start = model.windows(key.len()).position(|it| it == key).unwrap() + key.len() + 12;
    let length = u64::from_le_bytes(model[start - 8..start].try_into().unwrap()) as usize;
    let padded = format!("{template}{{#{}#}}", " ".repeat(length - template.len() - 4));
    model[start..start + length].copy_from_slice(padded.as_bytes());
    model
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sampled_answers_of_every_kind_are_checked() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name).display().to_string();
    let model = fs::read(tools::smollm2()).unwrap();
    std::os::unix::fs::symlink(tools::smollm2(), path("smol.gguf")).unwrap();
    fs::write(path("thinker.gguf"), with_template(model, TEMPLATE)).unwrap();
    let mut config = config_with_engine(dir.path(), newer_engine());
    config.inference.edge.model = Some(path("smol.gguf").into());
    config.inference.edge.models = vec![path("thinker.gguf").into()];
    let server = config.inference.edge.llama_server.clone().unwrap();
    fs::write(
        path("node.toml"),
        format!("[inference.edge]\nllama_server = {server:?}\nthreads = 1"),
    )
    .unwrap();
    let node = bizra_omega::node::start(config).await.unwrap();
    let url = format!("http://{}/v1/chat/completions", node.address());

    let schema = json!({ "type": "object", "properties": { "story": { "type": "string" } }, "required": ["story"] });
    let tools =
        json!([{ "type": "function", "function": { "name": "publish", "parameters": schema } }]);
    for (model, extra) in [
        ("smol", json!({})),
        ("smol", json!({ "temperature": 1.2, "top_k": 20, "repeat_penalty": 1.2 })),
        (
            "smol",
            json!({ "response_format": { "type": "json_schema", "json_schema": { "name": "a", "schema": schema } } }),
        ),
        ("smol", json!({ "tools": tools, "tool_choice": "required", "max_tokens": 200 })),
        ("thinker", json!({})),
    ] {
        let mut request = json!({
            "model": model, "max_tokens": 40, "seed": 7,
            "messages": [{ "role": "user", "content": "Write a story about a lighthouse." }],
        });
        request.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        let response = post(&url, &request).await;
        let reasoning = &response["choices"][0]["message"]["reasoning_content"];
        assert_eq!(reasoning.is_string(), model == "thinker", "{response}");
        assert_eq!(
            response["choices"][0]["message"]["tool_calls"].is_array(),
            extra.get("tools").is_some(),
            "{response}"
        );
        fs::write(path("request.json"), request.to_string()).unwrap();
        fs::write(path("response.json"), response.to_string()).unwrap();
        let args = [
            "--json",
            "envelope",
            "check",
            &path("response.json"),
            "--request",
            &path("request.json"),
            "--model",
            &path(&format!("{model}.gguf")),
        ];
        let (code, stdout, stderr) = live::bizra(dir.path(), None, &args).await;
        assert_eq!(code, 0, "{request}: {stdout}{stderr}{response}");
        let evidence = serde_json::from_str::<Value>(&stdout).unwrap()["evidence"].take();
        // A schema leaves the model few free tokens, which are weak evidence.
        let is_constrained = extra.get("response_format").or(extra.get("tools")).is_some();
        let ratio_max = if is_constrained { 3.0 } else { -3.0 };
        assert!(
            evidence["log_likelihood_ratio"].as_f64() < Some(ratio_max),
            "{request}: {evidence}"
        );
    }
    node.shutdown().await;
}
