//! Tests of engine isolation: each engine is a separate process, so a bad model file causes an error for that model
//! only.

use std::fs;
use std::path::Path;

use bizra_config::EngineSelection;
use bizra_engine::model::ModelSource;
use bizra_models::scanner::ModelScanner;
use candle_core::quantized::gguf_file::Value;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::live::{self, Client, ONE_THREAD, Process, SECOND, config};
use crate::python;
use crate::support::random::Random;
use crate::support::tiny_gguf::{TinyGguf, tokens};

/// Writes a model into the node's model directory.
fn install_model(data_dir: &Path, name: &str, bytes: &[u8]) {
    let models_dir = data_dir.join("models");
    fs::create_dir_all(&models_dir).unwrap();
    fs::write(models_dir.join(format!("{name}.gguf")), bytes).unwrap();
}

/// Returns the pids of the processes started for files under `dir`.
pub(crate) fn engine_pids(dir: &Path) -> Vec<i32> {
    let pid = |entry: fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    let is_engine = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(dir.to_str().unwrap())
    };
    let pids = fs::read_dir("/proc").unwrap().flatten().filter_map(pid);
    pids.filter(is_engine).collect()
}

pub(crate) fn send_signal(signal: Signal, pids: &[i32]) {
    for pid in pids {
        // The process may already have exited.
        let _ = kill_process(Pid::from_raw(*pid).unwrap(), signal);
    }
}

async fn generate(client: &Client, model: &str, max_tokens: usize) -> (u16, serde_json::Value) {
    let body = json!({
        "prompt": "the rain", "model": model, "max_tokens": max_tokens, "temperature": 0,
    });
    client.post("/inference/generate", &body).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hostile_file_is_an_error_for_that_model_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let named_model =
        |name: &str| TinyGguf::new("llama").with("general.name", Value::String(name.into()));
    let exponential_template = "{% set n = namespace(s=messages[0].content) %}{% for i in range(99) %}\
                   {% set n.s = n.s ~ n.s %}{% endfor %}{{ n.s }}";
    install_model(
        dir.path(),
        "template",
        &named_model("template")
            .with("tokenizer.chat_template", Value::String(exponential_template.into()))
            .bytes(),
    );
    for (name, key) in [
        ("context", "llama.context_length"),
        ("width", "llama.embedding_length"),
        ("blocks", "llama.block_count"),
        ("heads", "llama.attention.head_count_kv"),
        ("rope", "llama.rope.dimension_count"),
    ] {
        install_model(
            dir.path(),
            name,
            &named_model(name).with(key, Value::U32(u32::MAX - 7)).bytes(),
        );
    }
    install_model(dir.path(), "good", &named_model("good").bytes());
    let node = live::start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let (status, first) = generate(&client, "good", 8).await;
    assert_eq!(status, 200, "{first}");
    let count_unrestarted_actors = async || {
        let (_, status) = client.get("/status").await;
        status["supervision"].to_string().matches("\"restarts\":0").count()
    };
    let before = count_unrestarted_actors().await;

    let (status, error) = generate(&client, "template", 8).await;
    assert_eq!(status, 400, "{error}");
    assert!(error.to_string().contains("template"), "{error}");
    for name in ["context", "width", "blocks", "heads", "rope"] {
        // Some of these models load without using the invalid value.
        let (status, answer) = generate(&client, name, 8).await;
        assert!([200, 404, 503].contains(&status), "{name}: {answer}");
    }
    let (status, repeated) = generate(&client, "good", 8).await;
    assert_eq!((status, &repeated["text"]), (200, &first["text"]));
    assert_eq!(count_unrestarted_actors().await, before, "no actor restarted");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_or_replaced_model_frees_its_memory() {
    let dir = tempfile::tempdir().unwrap();
    let named_model =
        |name: &str| TinyGguf::new("llama").with("general.name", Value::String(name.into()));
    for name in ["stays", "goes", "changes"] {
        install_model(dir.path(), name, &named_model(name).bytes());
    }
    let node = live::start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    for name in ["stays", "goes", "changes"] {
        assert_eq!(generate(&client, name, 8).await.0, 200, "{name}");
    }
    assert_eq!(engine_pids(dir.path()).len(), 3);
    let models_dir = dir.path().join("models");
    fs::remove_file(models_dir.join("goes.gguf")).unwrap();
    install_model(dir.path(), "new", &named_model("changes").with("more", Value::U32(1)).bytes());
    fs::rename(models_dir.join("new.gguf"), models_dir.join("changes.gguf")).unwrap();
    let engines_exited = async {
        while engine_pids(dir.path()).len() != 1 {
            client.get("/inference/models").await;
            tokio::time::sleep(SECOND / 20).await;
        }
    };
    tokio::time::timeout(20 * SECOND, engines_exited).await.expect("two engines end");
    for name in ["stays", "changes"] {
        assert_eq!(generate(&client, name, 8).await.0, 200, "{name}");
    }
    node.shutdown().await;
}

#[test]
fn a_thousand_corrupt_headers_each_get_a_response() {
    let dir = tempfile::tempdir().unwrap();
    let original = TinyGguf::new("llama").bytes();
    // The weights follow the header.
    let header_len = original.len() - tokens().len() * 32 * 4;
    let mut random = Random(0x0b12_2a01);
    let write_corrupt_model = |number: u64, random: &mut Random| {
        let mut bytes = original.clone();
        for _ in 0..=number % 4 {
            let offset = random.below(header_len.min(8192) as u64) as usize;
            bytes[offset] = random.below(256) as u8;
        }
        let path = dir.path().join(format!("{number}.gguf"));
        fs::write(&path, bytes).unwrap();
        ModelSource::Path(path)
    };
    let sources: Vec<_> =
        (0..1000).map(|number| write_corrupt_model(number, &mut random)).collect();
    let scanned = ModelScanner::new(sources, None).scan(None);
    assert_eq!(scanned.len(), 1000);
    let rejected_count = scanned.iter().filter(|model| model.header.is_err()).count();
    assert!(rejected_count > 100, "{rejected_count}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_built_in_engine_is_replaced_when_it_is_killed_or_stuck() {
    let dir = tempfile::tempdir().unwrap();
    let deep_model = TinyGguf { blocks: 24, ..TinyGguf::new("llama") };
    install_model(
        dir.path(),
        "model",
        &deep_model.with("general.name", Value::String("model".into())).bytes(),
    );
    let mut config = config(dir.path());
    config.inference.edge.parallel = 4;
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let (status, expected) = generate(&client, "model", 100).await;
    assert_eq!(status, 200, "{expected}");

    // Killed with eight requests in flight: each gets the same text.
    let requests = futures_util::future::join_all((0..8).map(|_| generate(&client, "model", 100)));
    let kill_engine = async {
        tokio::time::sleep(SECOND / 20).await;
        let pids = engine_pids(dir.path());
        assert_eq!(pids.len(), 1, "one process for the model");
        send_signal(Signal::KILL, &pids);
    };
    let (answers, ()) = tokio::join!(requests, kill_engine);
    for (status, answer) in answers {
        assert_eq!((status, &answer["text"]), (200, &expected["text"]), "{answer}");
    }
    // Killed while idle, then frozen.
    for signal in [Signal::KILL, Signal::STOP] {
        send_signal(signal, &engine_pids(dir.path()));
        let (status, answer) = generate(&client, "model", 100).await;
        assert_eq!((status, &answer["text"]), (200, &expected["text"]), "{answer}");
    }
    node.shutdown().await;
    drop(node);
    let engines_exited = async {
        while !engine_pids(dir.path()).is_empty() {
            tokio::time::sleep(SECOND / 20).await;
        }
    };
    tokio::time::timeout(10 * SECOND, engines_exited).await.expect("no engine outlives its node");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_is_lost_with_a_connection_that_llama_cpp_closes_late() {
    let dir = tempfile::tempdir().unwrap();
    let model = TinyGguf::new("llama").with("general.name", Value::String("model".into()));
    install_model(dir.path(), "model", &model.bytes());
    let mut config = config(dir.path());
    config.inference.edge.engine = EngineSelection::LlamaServer;
    config.inference.edge.llama_server = Some(python::script("late_closer.py"));
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    for _ in 0..5 {
        let (status, answer) = generate(&client, "model", 8).await;
        assert_eq!((status, &answer["text"]), (200, &json!("It falls.")), "{answer}");
    }
    node.shutdown().await;
}

/// The other tests use one thread.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_threads_compute_the_same_answer_as_one() {
    let mut texts = Vec::new();
    for count in ["1", "2"] {
        let dir = tempfile::tempdir().unwrap();
        let variables = ONE_THREAD.map(|(name, _)| (name, count));
        let node = Process::start_with(dir.path(), &variables).await;
        let (status, mut answer) = generate(&node.client(), "bizra-demo", 4).await;
        assert_eq!(status, 200, "{answer}");
        texts.push(answer["text"].take());
    }
    assert_eq!(texts[0], texts[1]);
}

/// Waits until `predicate` is true of the edge actor; returns its entry and the router's from the actor tree.
async fn wait_for_edge_actor(
    client: &Client,
    predicate: impl Fn(&serde_json::Value) -> bool,
) -> [serde_json::Value; 2] {
    let find_actor = |actors: &serde_json::Value, name: &str| {
        actors.as_array().unwrap().iter().find(|it| it["name"] == name).cloned().unwrap_or_default()
    };
    let poll = async {
        loop {
            let group = find_actor(&client.get("/actors").await.1["actors"], "inference");
            let found =
                ["edge", "inference-router"].map(|name| find_actor(&group["children"], name));
            if predicate(&found[0]) {
                return found;
            }
            tokio::time::sleep(SECOND / 50).await;
        }
    };
    tokio::time::timeout(60 * SECOND, poll)
        .await
        .expect("the edge actor reaches the expected state")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tree_shows_an_engine_with_its_callers_and_last_failure() {
    let dir = tempfile::tempdir().unwrap();
    let node = live::start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let [edge, _] = wait_for_edge_actor(&client, |edge| edge["processes"][0]["pid"].is_u64()).await;
    let (name, pid) = (&edge["processes"][0]["name"], &edge["processes"][0]["pid"]);
    let name = name.as_str().unwrap();
    let stop = async |name: &str| client.post(&format!("/actors/{name}/stop"), &json!({})).await.0;

    // A frozen engine keeps its callers waiting for ten seconds before the node replaces it.
    send_signal(Signal::STOP, &[pid.as_i64().unwrap() as i32]);
    let kill_engine = async {
        let has_pending_request = |edge: &serde_json::Value| {
            edge["callers"]["inference-router"] == 1 && edge["processes"][0]["callers"]["edge"] == 1
        };
        wait_for_edge_actor(&client, has_pending_request).await;
        // The tree is not an atomic snapshot, so use the next one.
        let [_, router] = wait_for_edge_actor(&client, has_pending_request).await;
        assert_eq!(router["callers"], json!({ "http": 1 }));
        assert_eq!(stop(name).await, 200);
    };
    let ((status, answer), ()) =
        tokio::join!(generate(&client, &name["edge:".len()..], 2), kill_engine);
    assert_eq!(status, 200, "{answer}");
    let [edge, router] =
        wait_for_edge_actor(&client, |edge| edge["processes"][0]["restarts"] == 1).await;
    let engine = &edge["processes"][0];
    assert_eq!((&edge["restarts"], &router["callers"]), (&json!(0), &json!({})));
    assert!(engine["failures"][0]["reason"].as_str().unwrap().starts_with("injected"), "{engine}");
    assert_eq!(engine["handled"][0]["count"], 1);
    assert_ne!(&engine["pid"], pid);

    assert_eq!(stop(name).await, 200);
    wait_for_edge_actor(&client, |edge| edge["processes"][0]["state"] == "stopped").await;
    assert_eq!(client.get("/health").await.1["status"], "healthy");
    assert_eq!(stop(name).await, 409);
    for unknown in ["edge:other", "edge:", "identity:x", "inference:edge"] {
        assert_eq!(stop(unknown).await, 404, "{unknown}");
    }
    node.shutdown().await;
}
