//! Tests of a live node's local models: embeddings, rerank, fill-in-the-middle, idle unloading, settings, shards and
//! corruption.

use std::fs;
use std::path::Path;

use bizra_config::{Config, EngineSelection, ModelSettings};
use bizra_models::ModelStore;
use bizra_omega::node::{self, Node};
use bizra_proof::digest::sha256_hex;
use candle_core::quantized::gguf_file;
use serde_json::{Value, json};

use crate::engines::engine_pids;
use crate::live::{self, Client, SECOND};
use crate::models::hub::{MODEL, name};
use crate::support::tiny_bert::{self, CONTEXT, WIDTH};
use crate::support::tiny_gguf::{TinyGguf, split, tokens};
use crate::{ledger, python};

/// Starts a node; returns it with an owner's client for paths from the root.
pub(crate) async fn start(config: Config) -> (Node, Client) {
    let dir = config.node.data_dir.clone();
    let node = node::start(config).await.unwrap();
    let client = Client::new(node.address(), &dir).at_root();
    (node, client)
}

pub(crate) async fn post_ok(client: &Client, path: &str, body: Value) -> Value {
    let (status, answer) = client.post(path, &body).await;
    assert_eq!(status, 200, "{path} {body}: {answer}");
    answer
}

pub(crate) fn write_model(dir: &Path, name: &str, bytes: &[u8]) {
    fs::create_dir_all(dir.join("models")).unwrap();
    fs::write(dir.join("models").join(name), bytes).unwrap();
}

pub(crate) fn parse_vector(vector: &Value) -> Vec<f64> {
    serde_json::from_value(vector.clone()).unwrap()
}

pub(crate) fn dot(a: &Value, b: &Value) -> f64 {
    parse_vector(a).iter().zip(parse_vector(b)).map(|(a, b)| a * b).sum()
}

async fn loaded_models(client: &Client) -> Vec<Value> {
    let (_, listed) = client.get("/api/ps").await;
    listed["models"].as_array().unwrap().iter().map(|it| it["name"].clone()).collect()
}

pub(crate) async fn until(description: &str, is_done: impl AsyncFn() -> bool) {
    let poll = async {
        while !is_done().await {
            tokio::time::sleep(SECOND / 50).await;
        }
    };
    tokio::time::timeout(60 * SECOND, poll).await.expect(description);
}

#[tokio::test(flavor = "multi_thread")]
async fn embeddings_need_a_model_and_never_hide_truncation() {
    let dir = tempfile::tempdir().unwrap();
    let (node, client) = start(live::config(dir.path())).await;
    let (status, error) = client.post("/v1/embeddings", &json!({ "input": "a" })).await;
    assert!(status == 400 && error.to_string().contains("bizra models pull all-minilm"), "{error}");

    tiny_bert::install(dir.path(), "encoder");
    let inputs: Vec<String> = (1..=40).map(|count| "ab ".repeat(count % 20 + 1)).collect();
    let all = post_ok(&client, "/api/embed", json!({ "input": inputs })).await;
    assert_eq!(
        all["prompt_eval_count"],
        inputs.iter().map(|it| it.len() / 3 * 2 + 2).sum::<usize>()
    );
    for index in [0, 17, 39] {
        let one = post_ok(
            &client,
            "/api/embeddings",
            json!({ "model": "encoder", "prompt": inputs[index] }),
        )
        .await;
        assert!(
            dot(&one["embedding"], &all["embeddings"][index]) > 0.999_999,
            "a batch changes nothing"
        );
        assert!(dot(&one["embedding"], &all["embeddings"][(index + 5) % 40]) < 0.9999);
    }
    post_ok(&client, "/api/embed", json!({ "input": ["a", ""] })).await;
    let short =
        post_ok(&client, "/v1/embeddings", json!({ "input": inputs[0], "dimensions": 4 })).await;
    let short = &short["data"][0]["embedding"];
    assert!(parse_vector(short).len() == 4 && (dot(short, short) - 1.0).abs() < 1e-5, "{short}");
    assert_eq!(
        client.post("/v1/embeddings", &json!({ "input": "a", "dimensions": WIDTH + 1 })).await.0,
        400
    );

    let long = "a ".repeat(CONTEXT - 1);
    for path in ["/v1/embeddings", "/api/embed"] {
        assert_eq!(
            post_ok(&client, path, json!({ "input": &long[2..], "truncate": false })).await["bizra"]
                ["truncated"],
            false
        );
        let (status, error) =
            client.post(path, &json!({ "input": ["a", long], "truncate": false })).await;
        assert!(status == 400 && error.to_string().contains("49 tokens"), "{error}");
    }
    let truncated = post_ok(&client, "/v1/embeddings", json!({ "input": long.repeat(1000) })).await;
    assert_eq!(
        (&truncated["usage"]["prompt_tokens"], &truncated["bizra"]["truncated"]),
        (&json!(CONTEXT), &json!(true))
    );

    // An encoder is never the default for prompts, and a chat model never embeds.
    assert_eq!(
        post_ok(&client, "/v1/completions", json!({ "prompt": "a", "max_tokens": 1 })).await["model"],
        "bizra-demo"
    );
    for (path, model) in [
        ("/v1/embeddings", "bizra-demo"),
        ("/v1/completions", "encoder"),
        ("/v1/rerank", "encoder"),
    ] {
        let body = match path {
            "/v1/rerank" => json!({ "model": model, "query": "a", "documents": ["b"] }),
            _ => json!({ "model": model, "input": "a", "prompt": "a" }),
        };
        assert_eq!(client.post(path, &body).await.1["error"]["code"], "MODEL_UNABLE", "{path}");
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn documents_are_ranked_best_first() {
    let dir = tempfile::tempdir().unwrap();
    tiny_bert::install(dir.path(), "reranker");
    let (node, client) = start(live::config(dir.path())).await;
    let documents = ["one", "two words", "and a third"];
    let all = post_ok(&client, "/v1/rerank", json!({ "query": "q", "documents": documents })).await;
    let scores: Vec<f64> = all["results"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["relevance_score"].as_f64().unwrap())
        .collect();
    assert!(scores.len() == 3 && scores.is_sorted_by(|a, b| a > b), "{all}");
    let reversed: Vec<_> = documents.iter().rev().map(|text| json!({ "text": text })).collect();
    let best = post_ok(
        &client,
        "/v2/rerank",
        json!({ "query": "q", "documents": reversed, "top_n": 1, "return_documents": true }),
    )
    .await;
    let index = all["results"][0]["index"].as_u64().unwrap() as usize;
    assert_eq!(best["results"].as_array().unwrap().len(), 1);
    assert_eq!(
        (&best["results"][0]["index"], &best["results"][0]["document"]["text"]),
        (&json!(2 - index), &json!(documents[index]))
    );
    let repeated = json!({ "query": "q ".repeat(50_000), "documents": vec!["a"; 50] });
    let (status, error) = client.post("/v1/rerank", &repeated).await;
    assert!(status == 400 && error.to_string().contains("times the number of inputs"), "{error}");
    node.shutdown().await;
}

/// Returns a model whose three control tokens are the fill-in-the-middle tokens.
pub(crate) fn fim_model() -> Vec<u8> {
    let id = |from_end: usize| gguf_file::Value::U32((tokens().len() - from_end) as u32);
    TinyGguf::new("llama")
        .with("general.name", gguf_file::Value::String("coder".into()))
        .with("tokenizer.ggml.fim_pre_token_id", id(3))
        .with("tokenizer.ggml.fim_suf_token_id", id(2))
        .with("tokenizer.ggml.fim_mid_token_id", id(1))
        .bytes()
}

#[tokio::test(flavor = "multi_thread")]
async fn fill_in_the_middle_works_at_every_endpoint() {
    let dir = tempfile::tempdir().unwrap();
    write_model(dir.path(), "coder.gguf", &fim_model());
    let (node, client) = start(live::config(dir.path())).await;
    let complete = async |prompt: &str, suffix: &str| {
        post_ok(
            &client,
            "/v1/completions",
            json!({ "prompt": prompt, "suffix": suffix, "max_tokens": 6, "temperature": 0 }),
        )
        .await
    };
    let (filled, manual) = (
        complete("x = ", "; y").await,
        complete("<|endoftext|>x = <|im_start|>; y<|im_end|>", "").await,
    );
    let text = &manual["choices"][0]["text"];
    assert_eq!((&filled["choices"][0]["text"], &filled["usage"]), (text, &manual["usage"]));
    let question = json!({ "messages": [{ "role": "user", "text": "x = " }], "suffix": "; y" });
    live::assert_signs_question(&filled["bizra"], &question);
    let plugin = json!({ "input_prefix": "x", "prompt": " = ", "input_suffix": "; y", "n_predict": 6, "temperature": 0, "n_indent": 4 });
    let plugin = post_ok(&client, "/infill", plugin).await;
    assert_eq!((&plugin["content"], &plugin["ignored"]), (text, &json!(["n_indent"])));
    let mut ollama = json!({ "prompt": "x = ", "suffix": "; y", "stream": false, "options": { "num_predict": 6, "temperature": 0 } });
    assert_eq!(&post_ok(&client, "/api/generate", ollama.clone()).await["response"], text);
    ollama["model"] = "bizra-demo".into();
    let (status, error) = client.post("/api/generate", &ollama).await;
    assert!(status == 400 && error.to_string().contains("fill in the middle"), "{error}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn idle_models_are_unloaded_and_keep_alive_is_obeyed() {
    let dir = tempfile::tempdir().unwrap();
    write_model(dir.path(), "story.gguf", MODEL);
    tiny_bert::install(dir.path(), "encoder");
    let mut config = live::config(dir.path());
    config.inference.edge.idle_seconds = 1;
    let (node, client) = start(config).await;
    // As Ollama's own client sends it.
    let keep_alive = async |time: Value| {
        post_ok(
            &client,
            "/api/generate",
            json!({ "model": "story", "prompt": "", "system": "", "keep_alive": time }),
        )
        .await
    };
    let load_response = keep_alive(json!(-1)).await;
    assert_eq!(load_response["done_reason"], "load");
    post_ok(&client, "/v1/embeddings", json!({ "input": "a" })).await;
    until("the encoder is unloaded", async || engine_pids(dir.path()).len() == 1).await;
    assert_eq!(loaded_models(&client).await, [load_response["model"].clone()]);

    keep_alive(json!("1h30m")).await;
    let expiry: jiff::Timestamp =
        client.get("/api/ps").await.1["models"][0]["expires_at"].as_str().unwrap().parse().unwrap();
    assert!(
        (85..=90).contains(&expiry.duration_since(jiff::Timestamp::now()).as_mins()),
        "{expiry}"
    );
    assert_eq!(keep_alive(json!(0)).await["done_reason"], "unload");
    assert!(loaded_models(&client).await.is_empty());
    let generate_and_unload = json!({ "model": "story", "prompt": "a", "stream": false, "keep_alive": "0s", "options": { "num_predict": 2 } });
    post_ok(&client, "/api/generate", generate_and_unload).await;
    until("no engine is left", async || engine_pids(dir.path()).is_empty()).await;
    let owner = Client::new(node.address(), dir.path());
    let key = ledger::create_key(&owner, "k", json!({ "requests_per_minute": 1 })).await;
    let keyed = Client::with_token(node.address(), &key).at_root();
    for status in [200, 429] {
        let unload = json!({ "model": "story", "keep_alive": 0 });
        assert_eq!(keyed.post("/api/generate", &unload).await.0, status);
    }
    assert_eq!(client.get("/readyz").await.0, 200);
    for (body, status) in [
        (json!({ "model": "absent" }), 404),
        (json!({ "model": "story", "keep_alive": "soon" }), 400),
    ] {
        assert_eq!(client.post("/api/generate", &body).await.0, status, "{body}");
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_apply_to_their_model_and_appear_in_the_proof() {
    let dir = tempfile::tempdir().unwrap();
    write_model(dir.path(), "story.gguf", MODEL);
    let mut config = live::config(dir.path());
    config.inference.edge.model_settings = vec![ModelSettings {
        name: "Story".into(),
        context: Some(256),
        temperature: Some(0.0),
        ..Default::default()
    }];
    let (node, client) = start(config).await;
    let complete = async |model: &str, temperature: Value| {
        let answer = post_ok(&client, "/v1/completions", json!({ "model": model, "prompt": "Once", "max_tokens": 24, "temperature": temperature })).await;
        answer["bizra"]["envelope"]["payload"].clone()
    };
    let (default, greedy) =
        (complete("story", Value::Null).await, complete("story", json!(0)).await);
    assert_eq!(
        (&default["text"], default["parameters"]["temperature"].as_f64()),
        (&greedy["text"], Some(0.0))
    );
    assert_eq!(complete("story", json!(1.5)).await["parameters"]["temperature"], 1.5);
    let (_, error) = client
        .post("/v1/completions", &json!({ "model": "story", "prompt": "a b ".repeat(200) }))
        .await;
    assert!(error.to_string().contains("the context holds 256"), "{error}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_digest_covers_every_shard_and_only_a_model_is_the_default() {
    let dir = tempfile::tempdir().unwrap();
    let [first, mut second] = split(&TinyGguf::new("llama").bytes());
    write_model(dir.path(), "m-00001-of-00002.gguf", &first);
    write_model(dir.path(), "m-00002-of-00002.gguf", &second);
    // All of these are newer.
    write_model(dir.path(), "lone-00001-of-00002.gguf", &first);
    write_model(dir.path(), "renamed.gguf", &first);
    write_model(dir.path(), "vision.gguf", &TinyGguf::new("clip").bytes());
    let assert_digest = async |second: &[u8]| {
        let (node, client) = start(live::config(dir.path())).await;
        let answer =
            post_ok(&client, "/v1/completions", json!({ "prompt": "a", "max_tokens": 1 })).await;
        assert_eq!(
            answer["system_fingerprint"],
            format!(
                "sha256:{}",
                sha256_hex(format!("{}\n{}\n", sha256_hex(&first), sha256_hex(second)).as_bytes())
            )
        );
        let listed = client.get("/api/v1/inference/models").await.1;
        let usable =
            listed["models"].as_array().unwrap().iter().filter(|it| it["available"] == true);
        assert_eq!(
            (usable.count(), listed["models"].as_array().unwrap().len()),
            (2, 5),
            "{listed}"
        );
        node.shutdown().await;
    };
    assert_digest(&second).await;
    let index = second.len() - 100;
    second[index] ^= 1;
    write_model(dir.path(), "m-00002-of-00002.gguf", &second);
    assert_digest(&second).await;

    let other = tempfile::tempdir().unwrap();
    let import = |file: &str| {
        ModelStore::new(other.path(), 0).import(
            &dir.path().join("models").join(file),
            None,
            &Default::default(),
            false,
            1,
            &|_| {},
        )
    };
    let installed = import("m-00001-of-00002.gguf").unwrap();
    assert_eq!(
        (installed.name.as_str(), installed.bytes),
        ("m", (first.len() + second.len()) as u64)
    );
    assert!(
        import("m-00002-of-00002.gguf")
            .unwrap_err()
            .to_string()
            .contains("specify the first shard")
    );
    assert!(
        import("lone-00001-of-00002.gguf")
            .unwrap_err()
            .to_string()
            .contains("lone-00002-of-00002.gguf is missing")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_model_is_rejected_without_an_explicit_verify() {
    let (dir, mut damaged) = (tempfile::tempdir().unwrap(), MODEL.to_vec());
    let file = dir.path().join("story.gguf");
    fs::write(&file, MODEL).unwrap();
    let import = || {
        ModelStore::new(dir.path(), 0)
            .import(&file, Some(name("story")), &Default::default(), false, 1, &|_| {})
            .unwrap()
    };
    damaged[MODEL.len() / 2] ^= 1;
    let body = json!({ "prompt": "a", "max_tokens": 1 });
    // Before its first load, and after it.
    for _ in 0..2 {
        fs::write(import().path, &damaged).unwrap();
        let (node, client) = start(live::config(dir.path())).await;
        let (status, error) = client.post("/v1/completions", &body).await;
        assert!(
            status == 503 && error.to_string().contains("bizra models import FILE --name story"),
            "{error}"
        );
        import();
        assert_eq!(post_ok(&client, "/v1/completions", body.clone()).await["model"], "story");
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn auto_skips_a_slower_llama_cpp_where_both_engines_can_answer() {
    let dir = tempfile::tempdir().unwrap();
    write_model(dir.path(), "story.gguf", MODEL);
    let mut config = live::config(dir.path());
    config.inference.edge.llama_server = Some(python::script("slow_server.py"));
    let short = json!({ "prompt": "Once", "max_tokens": 1 });
    let with_grammar = json!({ "prompt": "Once", "max_tokens": 1, "grammar": "root ::= \"a\"" });
    for (engine, requests) in [
        // Once a request has needed llama.cpp, the model stays there.
        (
            EngineSelection::Auto,
            &[(&short, "bizra-omega"), (&with_grammar, "llama.cpp"), (&short, "llama.cpp")][..],
        ),
        (EngineSelection::LlamaServer, &[(&short, "llama.cpp")]),
    ] {
        config.inference.edge.engine = engine;
        let (node, client) = start(config.clone()).await;
        for (body, expected) in requests {
            let answer = post_ok(&client, "/v1/completions", (*body).clone()).await;
            let engine = &answer["bizra"]["envelope"]["payload"]["engine"];
            assert!(engine.as_str().unwrap().starts_with(expected), "{answer}");
            assert_eq!(crate::engines::engine_pids(&dir.path().join("models")).len(), 1);
        }
        node.shutdown().await;
    }
}
