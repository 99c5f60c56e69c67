//! Tests of models from their publishers on the hub, in both engines and in a real Ollama.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::sync::Arc;

use bizra_config::ModelServerConfig;
use bizra_domain::engine_build::LlamaCppBuild;
use bizra_models::engine;
use candle_core::quantized::gguf_file;
use serde_json::{Value, json};
use tokio::process::{Child, Command};

use super::{LlamaCpp, config_with_engine};
use crate::engines::engine_pids;
use crate::live::programs::BIZRA;
use crate::live::{self, Client, SECOND};
use crate::models::repository::serve_release;
use crate::models::serving::{dot, fim_model, parse_vector, post_ok, start, until, write_model};
use crate::support::tiny_gguf::TinyGguf;
use crate::tools;

const SIMILAR: [&str; 2] = ["How do I refill my car?", "The automobile needs fuel."];

/// Pulls a model from the hub, and returns the path of its file. Weights that xtask has downloaded are reused.
async fn pull(dir: &Path, name: &str) -> String {
    // Inherit the environment, which may name a mirror.
    let output = Command::new(BIZRA.as_str())
        .args(["models", "pull", name, "--json"])
        .env("BIZRA_DATA_DIR", dir)
        .env("HF_HUB_CACHE", tools::path("hub"))
        .output()
        .await;
    let (code, stdout, stderr) = live::exit_and_output(output.unwrap());
    assert_eq!(code, 0, "{stdout}{stderr}");
    serde_json::from_str::<Value>(&stdout).unwrap()["path"].as_str().unwrap().to_owned()
}

fn quiet_command(program: impl AsRef<Path>) -> Command {
    let mut command = Command::new(program.as_ref());
    command.stdout(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    command
}

/// Returns the GGUF file with one metadata entry removed.
fn without_metadata_key(path: &str, key: &str) -> Vec<u8> {
    let mut bytes = fs::read(path).unwrap();
    let offset = bytes.windows(key.len()).position(|it| it == key.as_bytes()).unwrap();
    bytes[offset] = b'x';
    bytes
}

fn engine_of(answer: &Value) -> &str {
    answer["bizra"]["envelope"]["payload"]["engine"].as_str().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_converted_model_computes_what_transformers_does() {
    // transformers 5.17 in float32, at revision 12fd25f.
    const LOGPROBS: [f64; 6] = [-10.6386, -5.5258, -8.6533, -0.6339, -2.3865, -0.0481];
    const TEXT: &str = " orange, and yellow. These colors are the most common and";
    let dir = tempfile::tempdir().unwrap();
    pull(dir.path(), "hf.co/HuggingFaceTB/SmolLM2-135M-Instruct:F16").await;
    let (node, client) = start(config_with_engine(dir.path(), tools::llama_server())).await;
    let prompt = "The three primary colours are red,";
    let greedy = post_ok(
        &client,
        "/v1/completions",
        json!({ "prompt": prompt, "max_tokens": 12, "temperature": 0 }),
    )
    .await;
    assert!(engine_of(&greedy).starts_with("llama.cpp"));
    assert_eq!(greedy["choices"][0]["text"], TEXT);
    let echo = post_ok(
        &client,
        "/v1/completions",
        json!({ "prompt": prompt, "max_tokens": 0, "echo": true, "logprobs": 0 }),
    )
    .await;
    let logprobs = &echo["choices"][0]["logprobs"]["token_logprobs"].as_array().unwrap()[1..];
    assert!(
        logprobs.len() == 6
            && logprobs
                .iter()
                .zip(LOGPROBS)
                .all(|(actual, expected)| (actual.as_f64().unwrap() - expected).abs() < 0.02),
        "{logprobs:?}"
    );
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn encoders_match_their_references_in_both_engines() {
    let dir = tempfile::tempdir().unwrap();
    let embedder = pull(dir.path(), "all-minilm").await;
    let reranker = pull(dir.path(), "ms-marco-minilm").await;
    // Like the output of other converters, which only llama.cpp runs.
    write_model(
        dir.path(),
        "foreign.gguf",
        &without_metadata_key(&embedder, "tokenizer.huggingface.json"),
    );
    write_model(
        dir.path(),
        "foreign-reranker.gguf",
        &without_metadata_key(&reranker, "tokenizer.huggingface.json"),
    );
    let (node, client) = start(config_with_engine(dir.path(), tools::llama_server())).await;
    let long = "many words here ".repeat(100);
    for model in ["all-minilm", "foreign"] {
        let response =
            post_ok(&client, "/api/embed", json!({ "model": model, "input": SIMILAR })).await;
        assert!(
            (dot(&response["embeddings"][0], &response["embeddings"][1]) - 0.41).abs() < 0.01,
            "{model}"
        );
        assert_eq!(response["prompt_eval_count"], 17);
        let truncated =
            post_ok(&client, "/api/embed", json!({ "model": model, "input": [long, long] })).await;
        assert!(
            (500..=512).contains(&truncated["prompt_eval_count"].as_u64().unwrap())
                && truncated["bizra"]["truncated"] == true,
            "{model}"
        );
        assert_eq!(
            client
                .post("/api/embed", &json!({ "model": model, "input": long, "truncate": false }))
                .await
                .0,
            400
        );
    }
    // The example from the model card.
    let documents = [
        "Berlin is well known for its museums.",
        "Berlin had a population of 3,520,031 registered inhabitants in an area of 891.82 square kilometers.",
    ];
    let mut body = json!({ "model": "ms-marco-minilm", "query": "How many people live in Berlin?", "documents": documents });
    let ranked = post_ok(&client, "/v1/rerank", body.clone()).await;
    assert_eq!(ranked["results"].as_array().unwrap().len(), 2);
    for (result, (index, score)) in
        ranked["results"].as_array().unwrap().iter().zip([(1, 8.607), (0, -4.320)])
    {
        assert!(
            result["index"] == index
                && (result["relevance_score"].as_f64().unwrap() - score).abs() < 0.01,
            "{ranked}"
        );
    }
    body["model"] = "foreign-reranker".into();
    assert_eq!(post_ok(&client, "/v1/rerank", body).await["results"][0]["index"], 1);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn both_engines_read_the_same_prompt_from_shards_without_a_template() {
    let dir = tempfile::tempdir().unwrap();
    let base = dir.path().join("base.gguf");
    fs::write(&base, without_metadata_key(&tools::smollm2(), "tokenizer.chat_template")).unwrap();
    write_model(dir.path(), "coder.gguf", &fim_model());
    let mut split =
        quiet_command(Path::new(&tools::llama_server()).with_file_name("llama-gguf-split"));
    assert!(
        split
            .args(["--split-max-tensors", "100"])
            .arg(&base)
            .arg(dir.path().join("models/base"))
            .status()
            .await
            .unwrap()
            .success()
    );
    let mut results = Vec::new();
    for config in [live::config(dir.path()), config_with_engine(dir.path(), tools::llama_server())]
    {
        let (node, client) = start(config).await;
        let answer = post_ok(&client, "/v1/chat/completions", json!({ "messages": [{ "role": "user", "content": "one, two, three," }], "max_tokens": 2, "temperature": 0 })).await;
        let infill = post_ok(
            &client,
            "/infill",
            json!({ "input_prefix": "a", "input_suffix": "b", "n_predict": 1, "temperature": 0 }),
        )
        .await;
        results.push(
            [
                &answer["choices"][0]["message"]["content"],
                &answer["usage"]["prompt_tokens"],
                &answer["system_fingerprint"],
                &infill["tokens_evaluated"],
            ]
            .map(Value::clone),
        );
        node.shutdown().await;
    }
    assert_eq!((&results[0][0], &results[0][1]), (&json!(" four,"), &json!(6)));
    assert_eq!(results[0], results[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_start_of_a_stop_string_is_not_lost() {
    let (llama_cpp, dir) =
        (LlamaCpp::start(tools::llama_server()).await, tempfile::tempdir().unwrap());
    let mut config = config_with_engine(dir.path(), tools::llama_server());
    config.inference.edge.model = Some(llama_cpp.model.clone().into());
    config.inference.openai = vec![ModelServerConfig {
        name: "peer".into(),
        url: llama_cpp.url.clone(),
        ..Default::default()
    }];
    let (node, client) = start(config).await;
    for tier in ["edge", "local"] {
        for (stop, max_tokens, text, reason, tokens) in [
            (" five, six", 3, " four, five", "length", 3),
            ("ive, s", 50, " four, f", "stop", 5),
            (" four", 50, "", "stop", 1),
        ] {
            let body = json!({ "prompt": "one, two, three,", "stop": stop, "max_tokens": max_tokens, "temperature": 0, "bizra": { "tier": tier } });
            let answer = post_ok(&client, "/v1/completions", body).await;
            let (choice, usage) = (&answer["choices"][0], &answer["usage"]);
            assert_eq!(
                json!([
                    choice["text"],
                    choice["finish_reason"],
                    usage["prompt_tokens"],
                    usage["completion_tokens"]
                ]),
                json!([text, reason, 6, tokens]),
                "{tier}"
            );
        }
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_engine_is_used_without_a_restart() {
    let engine = tools::llama_server();
    let dir = tempfile::tempdir().unwrap();
    // A pre-tokenizer that llama.cpp knows and the built-in engine does not.
    write_model(
        dir.path(),
        "foreign.gguf",
        &TinyGguf::new("llama")
            .with("tokenizer.ggml.pre", gguf_file::Value::String("falcon".into()))
            .bytes(),
    );
    // Run as a child process, so that it has no PATH.
    let node = live::Process::start(dir.path()).await;
    let client = node.client().at_root();
    // Random weights may produce invalid UTF-8, for which llama.cpp returns 500.
    let grammar = r#"root ::= "a""#;
    let body = json!({ "model": "foreign", "prompt": "a", "max_tokens": 1, "grammar": grammar });
    let (status, error) = client.post("/v1/completions", &body).await;
    assert!(status == 503 && error.to_string().contains("run bizra engine install"), "{error}");
    let server = serve_release(&format!("exec {engine} \"$@\"")).await;
    let mut config = live::config(dir.path());
    config.inference.models.engine_releases = format!("{}/files/releases", server.url);
    engine::install_llama_cpp(&config, Some(LlamaCppBuild::Cpu), Arc::new(|_| {})).await.unwrap();
    assert!(engine_of(&post_ok(&client, "/v1/completions", body).await).starts_with("llama.cpp"));
    assert_eq!(client.get("/api/v1/inference/backends").await.1["backends"][0]["parallel"], 4);
    drop(node);
    until("the engine ends with its killed node", async || engine_pids(dir.path()).is_empty())
        .await;
}

/// Starts Ollama with its models in `dir`.
pub(super) async fn start_ollama(dir: &Path, models: &[(&str, &str)]) -> (Child, String) {
    let address =
        std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let command = || {
        let mut command = quiet_command(tools::path("ollama/bin/ollama"));
        command
            .env("OLLAMA_HOST", &address)
            .env("HOME", dir)
            .env("OLLAMA_MODELS", dir.join("ollama"));
        command
    };
    let server = command().arg("serve").spawn().unwrap();
    let ready = async {
        while !command().arg("list").status().await.unwrap().success() {
            tokio::time::sleep(SECOND / 10).await;
        }
    };
    tokio::time::timeout(60 * SECOND, ready).await.expect("Ollama becomes ready");
    for (name, file) in models {
        // Several threads spin while they wait for each other, and crawl beside other programs.
        fs::write(dir.join("Modelfile"), format!("FROM {file}\nPARAMETER num_thread 1")).unwrap();
        assert!(
            command().args(["create", name]).current_dir(dir).status().await.unwrap().success(),
            "{name}"
        );
    }
    (server, format!("http://{address}"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ollama_gets_the_context_that_a_prompt_needs_and_embeds() {
    let (ollama_dir, node_dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let embedder = pull(ollama_dir.path(), "all-minilm").await;
    let long = ollama_dir.path().join("long.gguf");
    fs::write(
        &long,
        TinyGguf { head_width: 32, heads: 1, kv_heads: 1, blocks: 1, ..TinyGguf::new("llama") }
            .with("llama.context_length", gguf_file::Value::U32(16_384))
            .bytes(),
    )
    .unwrap();
    let (_server, url) =
        start_ollama(ollama_dir.path(), &[("long", long.to_str().unwrap()), ("minilm", &embedder)])
            .await;
    let mut config = live::config(node_dir.path());
    config.inference.ollama.url.clone_from(&url);
    let (node, client) = start(config).await;
    let loaded_models = async || {
        Client::with_token(&url[7..], "").at_root().get("/api/ps").await.1["models"].clone()
    };

    // One token for each letter: seven times what the node estimates.
    let complete = async |tokens: usize| {
        let prompt = "z".repeat(tokens);
        let body = json!({ "model": "long", "prompt": prompt, "max_tokens": 1, "temperature": 0 });
        client.post("/v1/completions", &body).await
    };
    for (tokens, context) in [(4200, 8192), (10, 8192), (8300, 16_384)] {
        let (status, answer) = complete(tokens).await;
        assert_eq!(
            (status, answer["usage"]["prompt_tokens"].as_u64()),
            (200, Some(tokens as u64)),
            "{answer}"
        );
        assert_eq!(loaded_models().await[0]["context_length"], context);
    }
    assert_eq!(complete(17_000).await.1["error"]["code"], "context_length_exceeded");
    post_ok(&client, "/api/generate", json!({ "model": "long", "keep_alive": 0 })).await;

    let response = post_ok(&client, "/api/embed", json!({ "input": SIMILAR })).await;
    assert!(
        response["model"] == "minilm:latest"
            && parse_vector(&response["embeddings"][0]).len() == 384
    );
    assert!((dot(&response["embeddings"][0], &response["embeddings"][1]) - 0.41).abs() < 0.01);
    until("Ollama unloads it", async || !loaded_models().await.to_string().contains("long:latest"))
        .await;
    let mut body = json!({ "input": "many words here ".repeat(100) });
    assert_eq!(post_ok(&client, "/v1/embeddings", body.clone()).await["bizra"]["truncated"], true);
    body["truncate"] = false.into();
    assert_eq!(
        client.post("/v1/embeddings", &body).await.1["error"]["code"],
        "context_length_exceeded"
    );
    post_ok(&client, "/api/generate", json!({ "model": "minilm", "keep_alive": 0 })).await;
    node.shutdown().await;
}
