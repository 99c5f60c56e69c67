//! The tokenizer endpoints and unknown parameters, with a public model in both engines.

use bizra_config::EngineSelection;
use serde_json::{Value, json};

use super::{config_with_engine, newer_engine};
use crate::live::{self, Client};
use crate::tools;

const TEXT: &str = "<|im_start|>user\nWhat is 12 + 3?<|im_end|>\n<|im_start|>assistant\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_engines_tokenize_alike_and_apply_the_parameters_that_they_have() {
    let mut results = Vec::new();
    for engine in [EngineSelection::BuiltIn, EngineSelection::LlamaServer] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config_with_engine(dir.path(), newer_engine());
        config.inference.edge.engine = engine;
        config.inference.edge.model = Some(tools::smollm2().into());
        let node = bizra_omega::node::start(config).await.unwrap();
        let client = Client::new(node.address(), dir.path()).at_root();
        let post = async |path: &str, body: Value| {
            let (status, response) = client.post(path, &body).await;
            assert_eq!(status, 200, "{engine:?} {path} {body}: {response}");
            response
        };

        let tokens = post("/tokenize", json!({ "prompt": TEXT })).await["tokens"].take();
        assert_eq!(post("/detokenize", json!({ "tokens": tokens })).await["prompt"], TEXT);
        assert_eq!(client.post("/detokenize", &json!({ "tokens": [4_000_000] })).await.0, 400);
        let (_, info) = client.get("/tokenizer_info").await;
        assert_eq!(info["eos_token"], "<|im_end|>", "{info}");

        let complete = async |prompt: Value, ignore_eos: bool| {
            let request = json!({ "prompt": prompt, "temperature": 0, "max_tokens": 6, "logit_bias": { "2": 100 }, "ignore_eos": ignore_eos });
            post("/v1/completions", request).await["usage"].take()
        };
        let usage = complete(json!([tokens]), false).await;
        assert_eq!(usage["prompt_tokens"], tokens.as_array().unwrap().len());
        assert_eq!(usage["completion_tokens"], 1, "the bias forces the end");
        assert_eq!(complete(json!(TEXT), true).await["completion_tokens"], 6);
        // The tokenizer would join these two.
        let letters = [
            post("/tokenize", json!({ "prompt": "a" })).await,
            post("/tokenize", json!({ "prompt": "n" })).await,
        ];
        let letters = letters.map(|it| it["tokens"][0].clone());
        assert_eq!(client.post("/v1/completions", &json!({ "prompt": letters })).await.0, 400);

        // DRY forbids the repetition that the prompt invites.
        let request = json!({ "prompt": "one two one two one two one two one", "temperature": 0, "max_tokens": 1, "dry_multiplier": 100 });
        let response = post("/v1/completions", request.clone()).await;
        let is_omitted = response["bizra"]["substitutions"][0]["type"] == "dry_multiplier";
        let is_built_in = engine == EngineSelection::BuiltIn;
        assert_eq!(
            (response["choices"][0]["text"] == " two", is_omitted),
            (is_built_in, is_built_in),
            "{response}"
        );
        if !is_built_in {
            let files =
                [("request.json", &request), ("response.json", &response)].map(|(name, json)| {
                    std::fs::write(dir.path().join(name), json.to_string()).unwrap();
                    dir.path().join(name).display().to_string()
                });
            let args = [
                "envelope",
                "check",
                &files[1],
                "--request",
                &files[0],
                "--model",
                &tools::smollm2(),
            ];
            let (_, stdout, stderr) = live::bizra(dir.path(), None, &args).await;
            let output = stdout + &stderr;
            assert!(
                output.contains("cannot check") && output.contains("dry_multiplier"),
                "{output}"
            );
        }
        results.push(tokens);
        node.shutdown().await;
    }
    assert_eq!(results[0], results[1]);
}
