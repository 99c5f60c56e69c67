//! Tests of engine isolation: each engine is a separate process, so a bad model file causes an error for that model
//! only.

use std::fs;
use std::path::Path;

use bizra_backends::edge::catalogue::ModelScanner;
use bizra_config::EngineSelection;
use bizra_engine::model::ModelSource;
use candle_core::quantized::gguf_file::Value;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::live::{self, Client, SECOND, config};
use crate::python;
use crate::support::random::Random;
use crate::support::tiny_gguf::{Tiny, tokens};

/// Writes a model into the node's model directory.
fn put(data_dir: &Path, name: &str, bytes: &[u8]) {
    let folder = data_dir.join("models");
    fs::create_dir_all(&folder).unwrap();
    fs::write(folder.join(format!("{name}.gguf")), bytes).unwrap();
}

/// Returns the pids of the processes started for files under `dir`.
pub(crate) fn engines(dir: &Path) -> Vec<i32> {
    let pid = |entry: fs::DirEntry| entry.file_name().to_str()?.parse().ok();
    let is_engine = |pid: &i32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        String::from_utf8_lossy(&line).contains(dir.to_str().unwrap())
    };
    let all = fs::read_dir("/proc").unwrap().flatten().filter_map(pid);
    all.filter(is_engine).collect()
}

pub(crate) fn send(signal: Signal, pids: &[i32]) {
    for pid in pids {
        // The process may already have exited.
        let _ = kill_process(Pid::from_raw(*pid).unwrap(), signal);
    }
}

async fn ask(client: &Client, model: &str, max_tokens: usize) -> (u16, serde_json::Value) {
    let body = json!({
        "prompt": "the rain", "model": model, "max_tokens": max_tokens, "temperature": 0,
    });
    client.post("/inference/generate", &body).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hostile_file_is_an_error_for_that_model_and_nothing_else() {
    let dir = tempfile::tempdir().unwrap();
    let named = |name: &str| Tiny::new("llama").with("general.name", Value::String(name.into()));
    let endless = "{% set n = namespace(s=messages[0].content) %}{% for i in range(99) %}\
                   {% set n.s = n.s ~ n.s %}{% endfor %}{{ n.s }}";
    put(
        dir.path(),
        "template",
        &named("template").with("tokenizer.chat_template", Value::String(endless.into())).bytes(),
    );
    for (name, key) in [
        ("context", "llama.context_length"),
        ("width", "llama.embedding_length"),
        ("blocks", "llama.block_count"),
        ("heads", "llama.attention.head_count_kv"),
        ("rope", "llama.rope.dimension_count"),
    ] {
        put(dir.path(), name, &named(name).with(key, Value::U32(u32::MAX - 7)).bytes());
    }
    put(dir.path(), "good", &named("good").bytes());
    let node = live::start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let (status, first) = ask(&client, "good", 8).await;
    assert_eq!(status, 200, "{first}");
    let incarnations = async || {
        let (_, status) = client.get("/status").await;
        status["supervision"].to_string().matches("\"restarts\":0").count()
    };
    let before = incarnations().await;

    let (status, refused) = ask(&client, "template", 8).await;
    assert_eq!(status, 400, "{refused}");
    assert!(refused.to_string().contains("template"), "{refused}");
    for name in ["context", "width", "blocks", "heads", "rope"] {
        // Some of these models load without using the invalid value.
        let (status, answer) = ask(&client, name, 8).await;
        assert!([200, 404, 503].contains(&status), "{name}: {answer}");
    }
    let (status, again) = ask(&client, "good", 8).await;
    assert_eq!((status, &again["text"]), (200, &first["text"]));
    assert_eq!(incarnations().await, before, "no actor noticed");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_or_replaced_model_frees_its_memory() {
    let dir = tempfile::tempdir().unwrap();
    let named = |name: &str| Tiny::new("llama").with("general.name", Value::String(name.into()));
    for name in ["stays", "goes", "changes"] {
        put(dir.path(), name, &named(name).bytes());
    }
    let node = live::start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    for name in ["stays", "goes", "changes"] {
        assert_eq!(ask(&client, name, 8).await.0, 200, "{name}");
    }
    assert_eq!(engines(dir.path()).len(), 3);
    let folder = dir.path().join("models");
    fs::remove_file(folder.join("goes.gguf")).unwrap();
    put(dir.path(), "new", &named("changes").with("more", Value::U32(1)).bytes());
    fs::rename(folder.join("new.gguf"), folder.join("changes.gguf")).unwrap();
    let gone = async {
        while engines(dir.path()).len() != 1 {
            client.get("/inference/models").await;
            tokio::time::sleep(SECOND / 20).await;
        }
    };
    tokio::time::timeout(20 * SECOND, gone).await.expect("two engines end");
    for name in ["stays", "changes"] {
        assert_eq!(ask(&client, name, 8).await.0, 200, "{name}");
    }
    node.shutdown().await;
}

#[test]
fn a_thousand_corrupt_headers_each_get_a_response() {
    let dir = tempfile::tempdir().unwrap();
    let whole = Tiny::new("llama").bytes();
    // The weights follow the header.
    let header = whole.len() - tokens().len() * 32 * 4;
    let mut random = Random(0x0b12_2a01);
    let damaged = |number: u64, random: &mut Random| {
        let mut bytes = whole.clone();
        for _ in 0..=number % 4 {
            let at = random.below(header.min(8192) as u64) as usize;
            bytes[at] = random.below(256) as u8;
        }
        let path = dir.path().join(format!("{number}.gguf"));
        fs::write(&path, bytes).unwrap();
        ModelSource::Path(path)
    };
    let sources: Vec<_> = (0..1000).map(|number| damaged(number, &mut random)).collect();
    let seen = ModelScanner::new(sources, None).scan(None);
    assert_eq!(seen.len(), 1000);
    let refused = seen.iter().filter(|model| model.header.is_err()).count();
    assert!(refused > 100, "{refused}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_built_in_engine_is_replaced_when_it_is_killed_or_stuck() {
    let dir = tempfile::tempdir().unwrap();
    let long = Tiny { blocks: 24, ..Tiny::new("llama") };
    put(dir.path(), "model", &long.with("general.name", Value::String("model".into())).bytes());
    let mut config = config(dir.path());
    config.inference.edge.parallel = 4;
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let (status, expected) = ask(&client, "model", 100).await;
    assert_eq!(status, 200, "{expected}");

    // Killed with eight requests in flight: each gets the same text.
    let asked = futures_util::future::join_all((0..8).map(|_| ask(&client, "model", 100)));
    let killed = async {
        tokio::time::sleep(SECOND / 20).await;
        let pids = engines(dir.path());
        assert_eq!(pids.len(), 1, "one process for the model");
        send(Signal::KILL, &pids);
    };
    let (answers, ()) = tokio::join!(asked, killed);
    for (status, answer) in answers {
        assert_eq!((status, &answer["text"]), (200, &expected["text"]), "{answer}");
    }
    // Killed while idle, then frozen.
    for signal in [Signal::KILL, Signal::STOP] {
        send(signal, &engines(dir.path()));
        let (status, answer) = ask(&client, "model", 100).await;
        assert_eq!((status, &answer["text"]), (200, &expected["text"]), "{answer}");
    }
    node.shutdown().await;
    drop(node);
    let gone = async {
        while !engines(dir.path()).is_empty() {
            tokio::time::sleep(SECOND / 20).await;
        }
    };
    tokio::time::timeout(10 * SECOND, gone).await.expect("no engine outlives its node");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_is_lost_with_a_connection_that_llama_cpp_closes_late() {
    if tokio::task::spawn_blocking(python::interpreter).await.unwrap().is_none() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let model = Tiny::new("llama").with("general.name", Value::String("model".into()));
    put(dir.path(), "model", &model.bytes());
    let mut config = config(dir.path());
    config.inference.edge.engine = EngineSelection::LlamaServer;
    config.inference.edge.llama_server = Some(python::script("late_closer.py"));
    let node = bizra_omega::node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    for _ in 0..5 {
        let (status, answer) = ask(&client, "model", 8).await;
        assert_eq!((status, &answer["text"]), (200, &json!("It falls.")), "{answer}");
    }
    node.shutdown().await;
}

/// Waits until `holds` is true of the edge actor; returns its entry and the router's from the actor tree.
async fn inference_when(
    client: &Client,
    holds: impl Fn(&serde_json::Value) -> bool,
) -> [serde_json::Value; 2] {
    let named = |all: &serde_json::Value, name: &str| {
        all.as_array().unwrap().iter().find(|it| it["name"] == name).cloned().unwrap_or_default()
    };
    let seen = async {
        loop {
            let group = named(&client.get("/actors").await.1["actors"], "inference");
            let found = ["edge", "inference-router"].map(|name| named(&group["children"], name));
            if holds(&found[0]) {
                return found;
            }
            tokio::time::sleep(SECOND / 50).await;
        }
    };
    tokio::time::timeout(60 * SECOND, seen).await.expect("the tree shows it")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tree_shows_an_engine_with_its_callers_and_last_failure() {
    let dir = tempfile::tempdir().unwrap();
    let node = live::start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let [edge, _] = inference_when(&client, |edge| edge["processes"][0]["pid"].is_u64()).await;
    let (name, pid) = (&edge["processes"][0]["name"], &edge["processes"][0]["pid"]);
    let name = name.as_str().unwrap();
    let stop = async |name: &str| client.post(&format!("/actors/{name}/stop"), &json!({})).await.0;

    // A frozen engine keeps its callers waiting for ten seconds before the node replaces it.
    send(Signal::STOP, &[pid.as_i64().unwrap() as i32]);
    let killed = async {
        let is_asked = |edge: &serde_json::Value| {
            edge["callers"]["inference-router"] == 1 && edge["processes"][0]["callers"]["edge"] == 1
        };
        inference_when(&client, is_asked).await;
        // The tree is not an atomic snapshot, so use the next one.
        let [_, router] = inference_when(&client, is_asked).await;
        assert_eq!(router["callers"], json!({ "http": 1 }));
        assert_eq!(stop(name).await, 200);
    };
    let ((status, answer), ()) = tokio::join!(ask(&client, &name["edge:".len()..], 2), killed);
    assert_eq!(status, 200, "{answer}");
    let [edge, router] =
        inference_when(&client, |edge| edge["processes"][0]["restarts"] == 1).await;
    let engine = &edge["processes"][0];
    assert_eq!((&edge["restarts"], &router["callers"]), (&json!(0), &json!({})));
    assert!(engine["failures"][0]["reason"].as_str().unwrap().starts_with("injected"), "{engine}");
    assert_eq!(engine["handled"][0]["count"], 1);
    assert_ne!(&engine["pid"], pid);

    assert_eq!(stop(name).await, 200);
    inference_when(&client, |edge| edge["processes"][0]["state"] == "stopped").await;
    assert_eq!(client.get("/health").await.1["status"], "healthy");
    assert_eq!(stop(name).await, 409);
    for unknown in ["edge:other", "edge:", "identity:x", "inference:edge"] {
        assert_eq!(stop(unknown).await, 404, "{unknown}");
    }
    node.shutdown().await;
}
