//! Tests of the scheduler and the saved KV cache states, on both llama.cpp builds and the built-in engine.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use bizra_config::Config;
use bizra_fixtures::soak_size;
use bizra_omega::node::{self, Node};
use candle_core::quantized::GgmlDType;
use candle_core::quantized::gguf_file::Value as Metadata;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::{config_with_engine, newer_engine};
use crate::engines::{engine_pids, send_signal};
use crate::ledger::create_key;
use crate::live::{self, Client, SECOND};
use crate::support::tiny_gguf::TinyGguf;
use crate::tools;

const CONTEXT: u32 = 2048;

#[derive(Clone, Copy, Debug, PartialEq)]
enum Engine {
    OldLlamaCpp,
    NewLlamaCpp,
    BuiltIn,
}

const ENGINES: [Engine; 3] = [Engine::OldLlamaCpp, Engine::NewLlamaCpp, Engine::BuiltIn];

/// A node with one model, and the keys of three people.
struct Household {
    node: Option<Node>,
    dir: TempDir,
    config: Config,
    keys: Vec<String>,
}

impl Household {
    async fn start(engine: Engine, model: &[u8], configure: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = match engine {
            Engine::OldLlamaCpp => config_with_engine(dir.path(), tools::llama_server()),
            Engine::NewLlamaCpp => config_with_engine(dir.path(), newer_engine()),
            Engine::BuiltIn => live::config(dir.path()),
        };
        let path = dir.path().join("model.gguf");
        fs::write(&path, model).unwrap();
        config.inference.edge.model = Some(path);
        configure(&mut config);
        let node = Some(node::start(config.clone()).await.unwrap());
        let mut household = Self { node, dir, config, keys: Vec::new() };
        for name in ["ann", "bob", "cat"] {
            let key = create_key(&household.owner(), name, json!({})).await;
            household.keys.push(key);
        }
        household
    }

    fn owner(&self) -> Client {
        Client::new(self.node.as_ref().unwrap().address(), self.dir.path())
    }

    fn user(&self, user: usize) -> Client {
        Client::with_token(self.node.as_ref().unwrap().address(), &self.keys[user])
    }

    async fn stop(&mut self) {
        self.node.take().unwrap().shutdown().await;
    }

    async fn resume(&mut self) {
        self.node = Some(node::start(self.config.clone()).await.unwrap());
    }

    /// Completes `prompt` greedily with eight letters.
    async fn complete(&self, user: usize, prompt: &str) -> Completion {
        // Random weights would write invalid UTF-8. These are the tokens of the letters a to z.
        let letters: serde_json::Map<_, _> =
            (97..123).map(|id| (id.to_string(), json!(100))).collect();
        let body = json!({ "prompt": prompt, "max_tokens": 8, "temperature": 0, "logit_bias": letters, "logprobs": 1 });
        let (status, answer) = self.user(user).at_root().post("/v1/completions", &body).await;
        assert_eq!(status, 200, "{answer}");
        let (choice, usage) = (&answer["choices"][0], &answer["usage"]);
        let cached = usage["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0);
        Completion {
            text: choice["text"].as_str().unwrap().to_owned(),
            logprobs: serde_json::from_value(choice["logprobs"]["token_logprobs"].clone()).unwrap(),
            cached,
            computed: usage["prompt_tokens"].as_u64().unwrap() - cached,
        }
    }

    /// The files of the saved states with this extension.
    fn state_files(&self, extension: &str) -> Vec<PathBuf> {
        let files = fs::read_dir(self.dir.path().join("prompt-cache")).unwrap();
        let files = files.map(|it| it.unwrap().path());
        files.filter(|it| it.extension().is_some_and(|it| it == extension)).collect()
    }

    /// Waits until the metric whose line starts with `series` is at least 1.
    async fn until_counted(&self, series: &str) {
        let is_counted = async || {
            let metrics = self.owner().get("/metrics").await.1;
            let mut lines = metrics.as_str().unwrap().lines();
            lines.any(|it| {
                it.starts_with(&format!("bizra_prompt_cache_{series}")) && !it.ends_with(" 0")
            })
        };
        let counted = async {
            while !is_counted().await {
                tokio::time::sleep(SECOND / 50).await;
            }
        };
        tokio::time::timeout(30 * SECOND, counted).await.expect(series);
    }
}

#[derive(Debug)]
struct Completion {
    text: String,
    logprobs: Vec<f64>,
    cached: u64,
    computed: u64,
}

/// Text of `tokens` digits, which are one token each.
fn digits(seed: u64, tokens: usize) -> String {
    let mut bytes = vec![0; tokens];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut bytes);
    bytes.into_iter().map(|it| char::from(b'0' + it % 10)).collect()
}

fn plain_model() -> Vec<u8> {
    TinyGguf::new("llama").with("llama.context_length", Metadata::U32(CONTEXT)).bytes()
}

fn sliding_window_model() -> Vec<u8> {
    let model = TinyGguf { blocks: 6, ..TinyGguf::new("gemma3") };
    let model = model.with("gemma3.context_length", Metadata::U32(CONTEXT));
    model.with("gemma3.attention.sliding_window", Metadata::U32(32)).bytes()
}

fn hybrid_model() -> Vec<u8> {
    let kv_heads = Metadata::Array(vec![Metadata::U32(0), Metadata::U32(2)]);
    let model = TinyGguf::new("lfm2").with("lfm2.context_length", Metadata::U32(CONTEXT));
    let model = model.with("lfm2.attention.head_count_kv", kv_heads);
    model.with("lfm2.shortconv.l_cache", Metadata::U32(3)).bytes()
}

/// Most tokens that an engine computes again when a conversation grows. The built-in engine keeps whole batches.
fn slack(engine: Engine) -> u64 {
    if engine == Engine::BuiltIn { 257 } else { 0 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn conversations_outlast_each_other_an_unload_a_crash_and_a_restart() {
    for engine in ENGINES {
        let mut home = Household::start(engine, &plain_model(), |_| {}).await;
        // No two of them fit in the KV cache together. Ann's two have the same system prompt.
        let system = digits(0, 520);
        let mut conversations = [(0, 1), (1, 2), (0, 3), (2, 4)]
            .map(|(user, seed)| (user, format!("{system}{}", digits(seed, 600))));
        for (index, (user, prompt)) in conversations.iter().enumerate() {
            let cached = home.complete(*user, prompt).await.cached;
            assert!(
                if index == 2 { cached >= 512 } else { cached == 0 },
                "{engine:?} {index}: {cached}"
            );
        }
        for event in ["nothing", "nothing", "unload", "crash", "restart"] {
            match event {
                "unload" => {
                    let body = json!({ "model": "model", "keep_alive": 0 });
                    assert_eq!(home.owner().at_root().post("/api/generate", &body).await.0, 200);
                    assert_eq!(engine_pids(home.dir.path()), [0; 0]);
                }
                "crash" => send_signal(Signal::KILL, &engine_pids(home.dir.path())),
                "restart" => {
                    home.stop().await;
                    home.resume().await;
                }
                _ => {}
            }
            let mut restoring_ms = 0.0;
            for (user, prompt) in &mut conversations {
                *prompt += &digits(prompt.len() as u64, 20);
                let computed = home.complete(*user, prompt).await.computed;
                // A crash loses the turn that was only in a slot.
                let new = if event == "crash" { 40 } else { 20 };
                assert!(computed <= new + slack(engine), "{engine:?} after {event}: {computed}");
                let times = home.user(*user).get("/requests").await.1["ended"][0]["times"].take();
                restoring_ms += times["restoring_ms"].as_f64().unwrap();
            }
            // A restore that is over before its request's task runs again counts as time in the queue.
            assert!(restoring_ms > 0.0, "{engine:?} after {event}");
        }
        home.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_never_changes_an_answer() {
    let models = [
        ("plain", plain_model()),
        ("sliding window", sliding_window_model()),
        ("hybrid", hybrid_model()),
    ];
    for (engine, (kind, model)) in
        ENGINES.into_iter().flat_map(|it| models.iter().map(move |model| (it, model)))
    {
        if engine == Engine::BuiltIn && *kind != "plain" {
            continue;
        }
        let mut home = Household::start(engine, model, |it| it.inference.edge.parallel = 1).await;
        let can_restore = engine != Engine::OldLlamaCpp || *kind == "plain";
        for (seed, change) in (0..).zip(["extension", "regeneration", "new ending", "edit"]) {
            let first = digits(seed, 600);
            let answer = home.complete(0, &first).await.text;
            let next = match change {
                "extension" => format!("{first}{answer}{}", digits(9, 20)),
                "regeneration" => first,
                "new ending" => format!("{}{}", &first[..595], digits(9, 20)),
                _ => format!("{}{}", &first[..300], digits(9, 300)),
            };
            // Bob starts from nothing, and pushes Ann's conversation out of the only slot.
            let fresh = home.complete(1, &next).await;
            let restored = home.complete(0, &next).await;
            let case = format!("{engine:?}, {kind}, {change}: {fresh:?} {restored:?}");
            assert_eq!((fresh.cached, &fresh.text), (0, &restored.text), "{case}");
            // llama.cpp's sums depend on the batch, and the built-in engine's do not.
            let tolerance = if engine == Engine::BuiltIn { 0.0 } else { 0.01 };
            let mut pairs = fresh.logprobs.iter().zip(&restored.logprobs);
            assert!(pairs.len() == 8 && pairs.all(|(a, b)| (a - b).abs() <= tolerance), "{case}");
            if change != "edit" || *kind == "plain" {
                // The others can rewind only to a checkpoint.
                assert_eq!(restored.cached > 0, can_restore, "{case}");
            }
        }
        if !can_restore {
            home.until_counted("dropped_total").await;
        }
        home.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_missing_or_foreign_state_is_computed_again() {
    let mut home = Household::start(Engine::OldLlamaCpp, &plain_model(), |_| {}).await;
    let prompt = digits(0, 300);
    let expected = home.complete(0, &prompt).await.text;
    for fault in ["none", "flipped bit", "truncated", "deleted while running", "other weights"] {
        home.stop().await;
        let [file] = &home.state_files("kv")[..] else { panic!("{fault}: not one state") };
        let mut bytes = fs::read(file).unwrap();
        let middle = bytes.len() / 2;
        match fault {
            "flipped bit" => bytes[middle] ^= 0x40,
            "truncated" => bytes.truncate(middle),
            "other weights" => {
                let model = TinyGguf {
                    constant: Some(("blk.0.attn_k.weight", 0.1)),
                    ..TinyGguf::new("llama")
                };
                let model = model.with("llama.context_length", Metadata::U32(CONTEXT));
                fs::write(home.dir.path().join("model.gguf"), model.bytes()).unwrap();
            }
            _ => {}
        }
        fs::write(file, bytes).unwrap();
        home.resume().await;
        if fault == "deleted while running" {
            home.complete(1, "1").await;
            fs::remove_file(file).unwrap();
        }
        let answer = home.complete(0, &prompt).await;
        assert_eq!(answer.cached > 0, fault == "none", "{fault}");
        if !["none", "other weights"].contains(&fault) {
            assert_eq!(answer.text, expected, "{fault}");
            home.until_counted(r#"operations_total{operation="restore",outcome="failed"}"#).await;
        }
    }
    home.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_directory_may_be_deleted_at_any_time() {
    let mut home = Household::start(Engine::OldLlamaCpp, &plain_model(), |_| {}).await;
    let prompt = digits(0, 100);
    home.complete(0, &prompt).await;
    for _ in 0..2 {
        let unload = json!({ "model": "model", "keep_alive": 0 });
        assert_eq!(home.owner().at_root().post("/api/generate", &unload).await.0, 200);
        // The node may be creating it again at this moment.
        while fs::remove_dir_all(home.dir.path().join("prompt-cache")).is_err() {}
        assert_eq!(home.complete(0, &prompt).await.computed, 1);
    }
    home.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_fails_while_a_file_is_left() {
    let mut home = Household::start(Engine::BuiltIn, &plain_model(), |_| {}).await;
    home.complete(0, &digits(0, 300)).await;
    home.stop().await;
    // Not even root can unlink a directory.
    let file = home.state_files("kv").pop().unwrap();
    fs::remove_file(&file).unwrap();
    fs::create_dir(&file).unwrap();
    home.resume().await;
    for _ in 0..2 {
        assert_eq!(home.owner().delete("/accounts/ann").await.unwrap().0, 503);
    }
    fs::remove_dir(&file).unwrap();
    assert_eq!(home.owner().delete("/accounts/ann").await.unwrap().0, 200);
    assert_eq!(home.state_files("json").len(), 0);
    home.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn states_are_private_and_are_erased_with_their_account() {
    let mut home = Household::start(Engine::BuiltIn, &plain_model(), |_| {}).await;
    let prompt = digits(0, 300);
    for user in 0..3 {
        assert_eq!(home.complete(user, &prompt).await.cached, 0);
    }
    home.stop().await;
    let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
    let files = [home.state_files("kv"), home.state_files("json")].concat();
    assert_eq!(files.iter().map(|it| mode(it)).collect::<Vec<_>>(), [0o600; 6]);
    assert_eq!(mode(files[0].parent().unwrap()), 0o700);

    home.resume().await;
    home.until_counted(r#"bytes{storage="disk"}"#).await;
    home.until_counted("written_today_bytes").await;
    // Ann's conversation is now in a slot as well.
    assert!(home.complete(0, &prompt).await.cached > 0);
    assert_eq!(home.owner().delete("/accounts/ann").await.unwrap().0, 200);
    assert_eq!(home.state_files("kv").len(), 2);
    home.stop().await;
    assert_eq!(home.state_files("kv").len(), 2);

    home.resume().await;
    assert!(home.complete(1, &prompt).await.cached > 0);
    assert_eq!(home.owner().post("/pci/envelopes/erase", &json!({ "all": true })).await.0, 200);
    assert_eq!((home.state_files("kv").len(), home.complete(1, &prompt).await.cached), (0, 0));
    home.stop().await;

    // What is on disk goes, and memory still works.
    home.config.store.keep_answer_text = false;
    home.resume().await;
    for (user, is_cached) in [(1, false), (2, false), (1, true)] {
        assert_eq!(home.complete(user, &prompt).await.cached > 0, is_cached);
    }
    home.stop().await;
    assert_eq!(
        [home.state_files("kv"), home.state_files("json")].concat(),
        [""; 0].map(PathBuf::from)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_answer_is_paused_for_another_account_and_can_be_checked() {
    let demo = fs::read(concat!(env!("CARGO_MANIFEST_DIR"), "/models/bizra-demo.gguf")).unwrap();
    for engine in [Engine::NewLlamaCpp, Engine::BuiltIn] {
        let mut home = Household::start(engine, &demo, |it| it.inference.edge.parallel = 1).await;
        let path = |name: &str| home.dir.path().join(name).display().to_string();
        // The stop strings never match, but make the engine's text wait in the middle of many tokens.
        let question = json!({ "prompt": "Tell a story.", "max_tokens": 160, "stop": ["e#", "d#", "t#", "s#"] });
        for is_streamed in [false, true] {
            let interrupt_forever = async {
                loop {
                    let body = json!({ "prompt": "Once", "max_tokens": 1 });
                    assert_eq!(home.user(1).post("/inference/generate", &body).await.0, 200);
                }
            };
            let until_paused_twice = async {
                for seed in 0..100 {
                    let mut body = question.clone();
                    (body["seed"], body["stream"]) = (seed.into(), is_streamed.into());
                    let (status, answer) = home.user(0).post("/inference/generate", &body).await;
                    assert_eq!(status, 200, "{answer}");
                    let last_event = |events: &str| {
                        let mut data =
                            events.lines().rev().filter_map(|it| it.strip_prefix("data: "));
                        data.find_map(|it| serde_json::from_str::<Value>(it).ok()).unwrap()
                    };
                    let mut answer = answer.as_str().map_or(answer.clone(), last_event);
                    if answer["envelope"]["payload"]["parts"][2].is_object() {
                        return answer["envelope"].take();
                    }
                }
                panic!("no answer was paused twice")
            };
            let envelope = tokio::select! {
                envelope = until_paused_twice => envelope,
                () = interrupt_forever => unreachable!(),
            };
            let payload = &envelope["payload"];
            let parts = payload["parts"].as_array().unwrap().iter();
            let bytes: u64 = parts.map(|it| it["text_bytes"].as_u64().unwrap()).sum();
            assert_eq!(bytes, payload["text"].as_str().unwrap().len() as u64);

            let export = format!("/pci/envelope/{}/bundle", envelope["id"].as_str().unwrap());
            let request = json!({ "request": question });
            let (_, bundle) = home.owner().post(&export, &request).await;
            fs::write(path("answer.json"), bundle.to_string()).unwrap();
            let (answer, model) = (path("answer.json"), path("model.gguf"));
            let commands =
                if engine == Engine::BuiltIn { &["check", "replay"][..] } else { &["check"] };
            for command in commands {
                let args = ["--json", "envelope", command, &answer, "--model", &model];
                let (code, stdout, stderr) = live::bizra(home.dir.path(), None, &args).await;
                assert_eq!(code, 0, "{engine:?} {command}: {stdout}{stderr}{payload}");
            }
        }
        home.stop().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_a_gpu_the_context_window_is_what_fits_and_states_are_restored() {
    let Some(drivers) = soak_size(None, Some("lavapipe/share/vulkan/icd.d")).map(tools::path)
    else {
        return;
    };
    let model = TinyGguf::wide(GgmlDType::F16).with("llama.context_length", Metadata::U32(1 << 17));
    // Mesa's software device has all of main memory, so a margin of a terabyte stands for a full GPU.
    for (margin_mib, context) in [(0, 1 << 17), (1 << 20, 1 << 15)] {
        let mut home = Household::start(Engine::OldLlamaCpp, &model.bytes(), |config| {
            let (program, engine) = (config.node.data_dir.join("on-gpu"), tools::llama_server());
            let variables = format!("VK_DRIVER_FILES='{drivers}' GGML_VK_VISIBLE_DEVICES=0 LLAMA_ARG_FIT_TARGET={margin_mib}");
            fs::write(&program, format!("#!/bin/sh\n{variables} exec '{engine}' \"$@\"\n")).unwrap();
            fs::set_permissions(&program, fs::Permissions::from_mode(0o700)).unwrap();
            (config.inference.edge.llama_server, config.inference.edge.parallel) = (Some(program), 1);
        })
        .await;
        let prompt = digits(0, 100);
        // The device computes a single token otherwise than a batch, so compare with a hit in the slot.
        home.complete(0, &prompt).await;
        let first = home.complete(0, &prompt).await;
        home.complete(1, &prompt).await;
        let restored = home.complete(0, &prompt).await;
        assert_eq!((restored.computed, restored.text), (1, first.text));
        let loaded = home.owner().at_root().get("/api/ps").await.1["models"][0].take();
        assert!(loaded["context_length"] == context && loaded["size_vram"] != 0, "{loaded}");
        home.stop().await;
    }
}
