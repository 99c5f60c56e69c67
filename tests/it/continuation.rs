//! Tests that a stream continues when its engine, its backend, the router or a peer fails mid-answer.

use std::fs;
use std::path::Path;

use bizra_config::{Config, ModelServerApiKey, ModelServerConfig};
use bizra_domain::sse::SseParser;
use bizra_omega::node::{self, Node};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::engines::{engines, send};
use crate::live::{self, Client, SECOND};
use crate::openai::double::{
    Chunk, MockOpenAi, Script, done, event, finish, reset, text_chunk, usage,
};

/// Text with two-, three- and four-byte characters, which small vocabularies tokenize byte by byte.
const CONSTANT: &str = "Gr\u{fc}\u{df}e aus \u{6771}\u{4eac} \u{1f600}, and one line after another, until the river meets the sea.";

/// A streamed chat as its client sees it.
pub(crate) struct Stream {
    response: reqwest::Response,
    events: SseParser,
    pub(crate) text: String,
    pub(crate) thoughts: String,
    /// The chunk with the envelope or the error.
    last: Option<Value>,
}

impl Stream {
    pub(crate) async fn open(client: &Client, more: &Value) -> Self {
        let mut body = json!({
            "model": "auto", "messages": [{ "role": "user", "content": "Tell a story." }], "stream": true,
        });
        body.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        let response = client.at_root().try_post("/v1/chat/completions", &body).await.unwrap();
        let (events, text, thoughts) = (SseParser::new(1 << 20), String::new(), String::new());
        Self { response, events, text, thoughts, last: None }
    }

    /// Reads until text and reasoning total `bytes` bytes, or until the stream ends.
    pub(crate) async fn read(&mut self, bytes: usize) {
        while self.text.len() + self.thoughts.len() < bytes && self.last.is_none() {
            let Some(event) = self.events.next_event().unwrap() else {
                let chunk = self.response.chunk().await.unwrap().expect("an envelope or an error");
                self.events.push(&chunk).unwrap();
                continue;
            };
            let chunk: Value = serde_json::from_str(&event.data).unwrap();
            let delta = &chunk["choices"][0]["delta"];
            self.text.push_str(delta["content"].as_str().unwrap_or_default());
            self.thoughts.push_str(delta["reasoning_content"].as_str().unwrap_or_default());
            if chunk.get("error").is_some() || chunk["bizra"].get("envelope").is_some() {
                self.last = Some(chunk);
            }
        }
    }

    /// Reads to the end and returns the envelope, which must contain the streamed text, or the error message.
    pub(crate) async fn end(&mut self) -> Result<Value, String> {
        self.read(usize::MAX).await;
        let last = self.last.as_ref().unwrap();
        if let Some(message) = last["error"]["message"].as_str() {
            return Err(message.to_owned());
        }
        let envelope = last["bizra"]["envelope"].clone();
        assert_eq!(envelope["payload"]["text"], self.text);
        Ok(envelope)
    }
}

/// Returns a request whose schema forces a known text from any model.
pub(crate) fn constant() -> Value {
    let schema = json!({ "name": "constant", "schema": { "const": CONSTANT } });
    json!({ "response_format": { "type": "json_schema", "json_schema": schema }, "max_tokens": 200 })
}

/// Streams `body` and injects a fault after `bytes` bytes, retrying until the fault lands before the answer ends.
/// Returns the envelope.
pub(crate) async fn interrupted(
    client: &Client,
    body: &Value,
    bytes: usize,
    fault: impl AsyncFn(),
) -> Value {
    for _ in 0..20 {
        let mut stream = Stream::open(client, body).await;
        stream.read(bytes).await;
        fault().await;
        let envelope = stream.end().await.unwrap();
        if body.get("response_format").is_some() {
            assert_eq!(serde_json::from_str::<Value>(&stream.text).unwrap(), CONSTANT);
        }
        if let Some(parts) = envelope["payload"]["parts"].as_array() {
            let sum =
                |key| parts.iter().map(|it| it[key].as_u64().unwrap() as usize).sum::<usize>();
            assert_eq!(
                (sum("text_bytes"), sum("thoughts_bytes")),
                (stream.text.len(), stream.thoughts.len())
            );
            return envelope;
        }
    }
    panic!("each answer ended before its fault");
}

pub(crate) async fn kill(client: &Client, actor: &str) {
    let (status, body) =
        client.post(&format!("/actors/{actor}/stop"), &json!({ "kind": "kill" })).await;
    assert!(status < 300, "{body}");
}

/// Starts a node with a copy of the demo model as its default.
async fn with_engine(dir: &Path) -> (Node, Client) {
    fs::create_dir(dir.join("models")).unwrap();
    fs::copy(
        concat!(env!("CARGO_MANIFEST_DIR"), "/models/bizra-demo.gguf"),
        dir.join("models/story.gguf"),
    )
    .unwrap();
    let node = live::start(dir).await;
    let client = Client::new(node.address(), dir);
    (node, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn structured_output_survives_its_engine_and_its_actors() {
    let dir = tempfile::tempdir().unwrap();
    let (node, client) = with_engine(dir.path()).await;
    for bytes in [1, 4, 13, 16, 20] {
        interrupted(&client, &constant(), bytes, async || send(Signal::KILL, &engines(dir.path())))
            .await;
        for actor in ["edge", "inference-router", "inference"] {
            interrupted(&client, &constant(), bytes, async || kill(&client, actor).await).await;
        }
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_engine_is_replaced_and_the_whole_answer_can_be_checked() {
    let dir = tempfile::tempdir().unwrap();
    let (node, client) = with_engine(dir.path()).await;
    let body = json!({ "temperature": 0, "max_tokens": 120 });
    let whole = Stream::open(&client, &body).await.end().await.unwrap();
    let freeze = async || send(Signal::STOP, &engines(dir.path()));
    let envelope = interrupted(&client, &body, 10, freeze).await;
    for key in ["prompt_tokens", "completion_tokens"] {
        assert_eq!(envelope["payload"][key], whole["payload"][key], "{key}");
    }
    let (file, model) = (dir.path().join("answer.json"), dir.path().join("models/story.gguf"));
    let request = json!({ "request": { "prompt": "Tell a story." } });
    let (_, bundle) = client
        .post(&format!("/pci/envelope/{}/bundle", envelope["id"].as_str().unwrap()), &request)
        .await;
    fs::write(&file, bundle.to_string()).unwrap();
    for command in ["check", "replay"] {
        let (file, model) = (file.to_str().unwrap(), model.to_str().unwrap());
        let args = ["envelope", command, file, "--model", model];
        let (code, out, errors) = live::bizra(dir.path(), None, &args).await;
        assert_eq!(code, 0, "{out}{errors}");
    }
    node.shutdown().await;
}

/// A node backed only by a scripted model server, with an open stream that has delivered `first`.
struct Scripted {
    _node: Node,
    _dir: TempDir,
    client: Client,
    double: MockOpenAi,
    upstream: mpsc::Sender<Chunk>,
    stream: Stream,
}

async fn scripted(
    owner: &str,
    body: Value,
    first: [&str; 2],
    change: impl FnOnce(&mut Config),
) -> Scripted {
    let (dir, double) = (tempfile::tempdir().unwrap(), MockOpenAi::new(&["m"]));
    double.models.lock().unwrap()["data"][0]["owned_by"] = owner.into();
    let mut config = live::config(dir.path());
    config.inference.openai = vec![ModelServerConfig {
        name: "double".into(),
        url: double.serve().await,
        api_key: ModelServerApiKey::new("sk-right"),
        ..ModelServerConfig::default()
    }];
    change(&mut config);
    let node = node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let (upstream, chunks) = mpsc::channel(4);
    let delta = json!({ "reasoning_content": first[0], "content": first[1] });
    upstream.send(event(&json!({ "choices": [{ "delta": delta }] }))).await.unwrap();
    double.script(Script::Live(chunks));
    let mut stream = Stream::open(&client, &body).await;
    stream.read(first.concat().len()).await;
    Scripted { _node: node, _dir: dir, client, double, upstream, stream }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_model_server_continues_from_what_was_sent_and_the_caller_pays_once() {
    for actor in [None, Some("inference-router"), Some("openai-double")] {
        let mut it =
            scripted("llamacpp", json!({ "max_tokens": 9 }), ["hm", "One,\n"], |_| ()).await;
        // Reject as if the model were reloading, more often than the circuit breaker or the interruption limit allows.
        let refusals = if actor.is_none() { 5 } else { 0 };
        (0..refusals).for_each(|_| it.double.script(Script::Answer(503, &[], String::new())));
        it.double.script(Script::Stream(vec![
            text_chunk("\ntwo"),
            finish("stop"),
            usage(),
            done(),
        ]));
        match actor {
            Some(actor) => kill(&it.client, actor).await,
            None => it.upstream.send(reset()).await.unwrap(),
        }
        let payload = it.stream.end().await.unwrap()["payload"].take();
        assert_eq!((&*it.stream.thoughts, &*it.stream.text), ("hm", "One,\ntwo"), "{actor:?}");
        tokio::time::timeout(20 * SECOND, it.upstream.closed())
            .await
            .expect("the old request ends");
        let (asked, prefill) = (
            it.double.request_at(1),
            json!({ "role": "assistant", "content": "One,", "reasoning_content": "hm" }),
        );
        assert_eq!((&asked["messages"][1], &asked["max_tokens"]), (&prefill, &json!(7)));
        assert_eq!(payload["parts"][1]["backend"], "openai-double");
        assert_eq!(
            (&payload["parts"][0]["text_bytes"], &payload["parts"][1]["text_bytes"]),
            (&json!(5), &json!(3))
        );
        let (_, books) = it.client.get("/usage").await;
        let charged =
            ["requests", "input_tokens", "output_tokens"].map(|key| books["usage"][0][key].clone());
        assert_eq!(
            (charged, books["usage"].as_array().unwrap().len()),
            ([1, 9, 7].map(Value::from), 1),
            "{actor:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_prefill_must_repeat_the_streamed_text() {
    for (temperature, again, outcome) in [
        (0, "One, two", Ok("One, two")),
        (0, "Two, one", Err("the regenerated text differs from what was already sent")),
        // The node chose a seed, which it sends again.
        (1, "One, two", Ok("One, two")),
    ] {
        let mut it =
            scripted("other", json!({ "temperature": temperature }), ["", "One,"], |_| ()).await;
        it.double.script(Script::Stream(vec![text_chunk(again), finish("stop"), done()]));
        it.upstream.send(reset()).await.unwrap();
        match (it.stream.end().await, outcome) {
            (Ok(envelope), Ok(text)) => {
                assert_eq!(it.stream.text, text);
                let seeds = [0, 1].map(|index| it.double.request_at(index)["seed"].take());
                assert!(
                    seeds[0] == seeds[1] && seeds[0].is_u64() == (temperature > 0),
                    "{seeds:?}"
                );
                assert_eq!(envelope["payload"]["completion_tokens"], 3, "estimated from all of it");
            }
            (Err(error), Err(reason)) => {
                assert!(error.contains(reason) && it.stream.text == "One,", "{error}")
            }
            (ended, _) => panic!("{again}: {ended:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_continuation_the_same_fault_ends_the_stream() {
    let off = |config: &mut Config| config.inference.retry.continue_seconds = 0;
    let mut it = scripted("llamacpp", json!({}), ["", "One,"], off).await;
    kill(&it.client, "inference-router").await;
    let error = it.stream.end().await.unwrap_err();
    assert!(error.contains("inference.retry.continue_seconds is 0"), "{error}");
}
