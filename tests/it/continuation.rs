//! Tests that a stream continues when its engine, its backend, the router or a peer fails mid-answer.

use std::fs;
use std::path::Path;

use bizra_config::{Config, ModelServerApiKey, ModelServerConfig};
use bizra_domain::sse::SseParser;
use bizra_fixtures::soak_size;
use bizra_omega::node::{self, Node};
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::engines::{engine_pids, send_signal};
use crate::live::{self, Client, SECOND};
use crate::openai::mock::{
    Chunk, MockOpenAi, Script, done, event, finish, reset, text_chunk, usage,
};

/// Text with two-, three- and four-byte characters, which small vocabularies tokenize byte by byte.
const FORCED_TEXT: &str = "Gr\u{fc}\u{df}e aus \u{6771}\u{4eac} \u{1f600}, and one line after another, until the river meets the sea.";

/// A streamed chat as its client sees it.
pub(crate) struct Stream {
    response: reqwest::Response,
    events: SseParser,
    pub(crate) text: String,
    pub(crate) reasoning: String,
    /// The chunk with the envelope or the error.
    final_chunk: Option<Value>,
}

impl Stream {
    pub(crate) async fn open(client: &Client, overrides: &Value) -> Self {
        let mut body = json!({
            "model": "auto", "messages": [{ "role": "user", "content": "Tell a story." }], "stream": true,
        });
        body.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
        let response = client.at_root().try_post("/v1/chat/completions", &body).await.unwrap();
        let (events, text, reasoning) = (SseParser::new(1 << 20), String::new(), String::new());
        Self { response, events, text, reasoning, final_chunk: None }
    }

    /// Reads until text and reasoning total `bytes` bytes, or until the stream ends.
    pub(crate) async fn read(&mut self, bytes: usize) {
        while self.text.len() + self.reasoning.len() < bytes && self.final_chunk.is_none() {
            let Some(event) = self.events.next_event().unwrap() else {
                let chunk = self.response.chunk().await.unwrap().expect("an envelope or an error");
                self.events.push(&chunk).unwrap();
                continue;
            };
            let chunk: Value = serde_json::from_str(&event.data).unwrap();
            let delta = &chunk["choices"][0]["delta"];
            self.text.push_str(delta["content"].as_str().unwrap_or_default());
            self.reasoning.push_str(delta["reasoning_content"].as_str().unwrap_or_default());
            if chunk.get("error").is_some() || chunk["bizra"].get("envelope").is_some() {
                self.final_chunk = Some(chunk);
            }
        }
    }

    /// Reads to the end and returns the envelope, which must contain the streamed text, or the error message.
    pub(crate) async fn end(&mut self) -> Result<Value, String> {
        self.read(usize::MAX).await;
        let last = self.final_chunk.as_ref().unwrap();
        if let Some(message) = last["error"]["message"].as_str() {
            return Err(message.to_owned());
        }
        let envelope = last["bizra"]["envelope"].clone();
        assert_eq!(envelope["payload"]["text"], self.text);
        Ok(envelope)
    }
}

/// Returns a request whose schema forces a known text from any model.
pub(crate) fn forced_text_request() -> Value {
    let schema = json!({ "name": "constant", "schema": { "const": FORCED_TEXT } });
    json!({ "response_format": { "type": "json_schema", "json_schema": schema }, "max_tokens": 200 })
}

/// Streams `body` and injects a fault after `bytes` bytes, retrying until the fault lands before the answer ends.
/// Returns the envelope.
pub(crate) async fn stream_with_fault(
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
        if body.get("response_format") == forced_text_request().get("response_format") {
            assert_eq!(serde_json::from_str::<Value>(&stream.text).unwrap(), FORCED_TEXT);
        }
        if let Some(parts) = envelope["payload"]["parts"].as_array() {
            let sum =
                |key| parts.iter().map(|it| it[key].as_u64().unwrap() as usize).sum::<usize>();
            assert_eq!(
                (sum("text_bytes"), sum("thoughts_bytes")),
                (stream.text.len(), stream.reasoning.len())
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
async fn start_node_with_engine(dir: &Path) -> (Node, Client) {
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
    let (node, client) = start_node_with_engine(dir.path()).await;
    for &bytes in soak_size(&[4, 16][..], &[1, 4, 13, 16, 20]) {
        stream_with_fault(&client, &forced_text_request(), bytes, async || {
            send_signal(Signal::KILL, &engine_pids(dir.path()))
        })
        .await;
        for actor in ["edge", "inference-router", "inference"] {
            stream_with_fault(&client, &forced_text_request(), bytes, async || {
                kill(&client, actor).await
            })
            .await;
        }
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn continued_structured_output_can_be_checked() {
    let dir = tempfile::tempdir().unwrap();
    let (node, client) = start_node_with_engine(dir.path()).await;
    let schema =
        json!({ "type": "array", "items": { "type": "string" }, "minItems": 2, "maxItems": 2 });
    let format = json!({ "type": "json_schema", "json_schema": { "name": "a", "schema": schema } });
    let body = json!({ "response_format": format, "seed": 1, "max_tokens": 100 });
    let crash = async || send_signal(Signal::KILL, &engine_pids(dir.path()));
    let envelope = stream_with_fault(&client, &body, 10, crash).await;
    assert_accepted(&client, dir.path(), &envelope, &body, &["check"]).await;
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn structured_output_with_contractions_can_be_checked() {
    let dir = tempfile::tempdir().unwrap();
    let (node, client) = start_node_with_engine(dir.path()).await;
    let schema =
        json!({ "type": "array", "items": { "type": "string" }, "minItems": 2, "maxItems": 2 });
    let format = json!({ "type": "json_schema", "json_schema": { "name": "a", "schema": schema } });
    let mut has_contraction = false;
    for seed in 5..=14 {
        let body = json!({ "response_format": format, "seed": seed, "max_tokens": 100 });
        let mut stream = Stream::open(&client, &body).await;
        let envelope = stream.end().await.unwrap();
        if stream.text.contains("'s ") {
            has_contraction = true;
            assert_accepted(&client, dir.path(), &envelope, &body, &["check"]).await;
        }
    }
    assert!(has_contraction);
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_engine_is_replaced_and_the_whole_answer_can_be_checked() {
    let dir = tempfile::tempdir().unwrap();
    let (node, client) = start_node_with_engine(dir.path()).await;
    let body = json!({ "temperature": 0, "max_tokens": 120 });
    let uninterrupted = Stream::open(&client, &body).await.end().await.unwrap();
    let freeze = async || send_signal(Signal::STOP, &engine_pids(dir.path()));
    let envelope = stream_with_fault(&client, &body, 10, freeze).await;
    for key in ["prompt_tokens", "completion_tokens"] {
        assert_eq!(envelope["payload"][key], uninterrupted["payload"][key], "{key}");
    }
    assert_accepted(&client, dir.path(), &envelope, &json!({}), &["check", "replay"]).await;
    node.shutdown().await;
}

/// Asserts that `bizra envelope` accepts the answer of a [`Stream`] with these `overrides`, with each of `commands`.
async fn assert_accepted(
    client: &Client,
    dir: &Path,
    envelope: &Value,
    overrides: &Value,
    commands: &[&str],
) {
    let (file, model) = (dir.join("answer.json"), dir.join("models/story.gguf"));
    let mut request = json!({ "prompt": "Tell a story." });
    request.as_object_mut().unwrap().extend(overrides.as_object().unwrap().clone());
    let export = format!("/pci/envelope/{}/bundle", envelope["id"].as_str().unwrap());
    let (_, bundle) = client.post(&export, &json!({ "request": request })).await;
    fs::write(&file, bundle.to_string()).unwrap();
    for command in commands {
        let (file, model) = (file.to_str().unwrap(), model.to_str().unwrap());
        let (code, stdout, stderr) =
            live::bizra(dir, None, &["envelope", command, file, "--model", model]).await;
        assert_eq!(code, 0, "{stdout}{stderr}{bundle}");
    }
}

/// A node backed only by a scripted model server, with an open stream that has delivered `first`.
struct MockStreamFixture {
    _node: Node,
    _dir: TempDir,
    client: Client,
    mock: MockOpenAi,
    upstream: mpsc::Sender<Chunk>,
    stream: Stream,
}

async fn start_mock_stream(
    owner: &str,
    body: Value,
    first: [&str; 2],
    configure: impl FnOnce(&mut Config),
) -> MockStreamFixture {
    let (dir, mock) = (tempfile::tempdir().unwrap(), MockOpenAi::new(&["m"]));
    mock.models.lock().unwrap()["data"][0]["owned_by"] = owner.into();
    let mut config = live::config(dir.path());
    config.inference.openai = vec![ModelServerConfig {
        name: "double".into(),
        url: mock.serve().await,
        api_key: ModelServerApiKey::new("sk-right"),
        ..ModelServerConfig::default()
    }];
    configure(&mut config);
    let node = node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let (upstream, chunks) = mpsc::channel(4);
    let delta = json!({ "reasoning_content": first[0], "content": first[1] });
    upstream.send(event(&json!({ "choices": [{ "delta": delta }] }))).await.unwrap();
    mock.script(Script::Live(chunks));
    let mut stream = Stream::open(&client, &body).await;
    stream.read(first.concat().len()).await;
    MockStreamFixture { _node: node, _dir: dir, client, mock, upstream, stream }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_model_server_continues_from_a_prefill_and_usage_is_charged_once() {
    for actor in [None, Some("inference-router"), Some("openai-double")] {
        let mut fixture =
            start_mock_stream("llamacpp", json!({ "max_tokens": 9 }), ["hm", "One,\n"], |_| ())
                .await;
        // Reject as if the model were reloading, more often than the circuit breaker or the interruption limit allows.
        let refusals = if actor.is_none() { 5 } else { 0 };
        (0..refusals).for_each(|_| fixture.mock.script(Script::Answer(503, &[], String::new())));
        fixture.mock.script(Script::Stream(vec![
            text_chunk("\ntwo"),
            finish("stop"),
            usage(),
            done(),
        ]));
        match actor {
            Some(actor) => kill(&fixture.client, actor).await,
            None => fixture.upstream.send(reset()).await.unwrap(),
        }
        let payload = fixture.stream.end().await.unwrap()["payload"].take();
        assert_eq!(
            (&*fixture.stream.reasoning, &*fixture.stream.text),
            ("hm", "One,\ntwo"),
            "{actor:?}"
        );
        tokio::time::timeout(20 * SECOND, fixture.upstream.closed())
            .await
            .expect("the old request ends");
        let (upstream_request, prefill) = (
            fixture.mock.request_at(1),
            json!({ "role": "assistant", "content": "One,", "reasoning_content": "hm" }),
        );
        assert_eq!(
            (&upstream_request["messages"][1], &upstream_request["max_tokens"]),
            (&prefill, &json!(7))
        );
        assert_eq!(payload["parts"][1]["backend"], "openai-double");
        assert_eq!(
            (&payload["parts"][0]["text_bytes"], &payload["parts"][1]["text_bytes"]),
            (&json!(5), &json!(3))
        );
        let (_, usage_report) = fixture.client.get("/usage").await;
        let charged = ["requests", "input_tokens", "output_tokens"]
            .map(|key| usage_report["usage"][0][key].clone());
        assert_eq!(
            (charged, usage_report["usage"].as_array().unwrap().len()),
            ([1, 9, 7].map(Value::from), 1),
            "{actor:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_server_without_prefill_must_repeat_the_streamed_text() {
    for (temperature, regenerated, outcome) in [
        (0, "One, two", Ok("One, two")),
        (0, "Two, one", Err("the regenerated text differs from what was already sent")),
        // The node chose a seed, which it sends again.
        (1, "One, two", Ok("One, two")),
    ] {
        let mut fixture =
            start_mock_stream("other", json!({ "temperature": temperature }), ["", "One,"], |_| ())
                .await;
        fixture.mock.script(Script::Stream(vec![text_chunk(regenerated), finish("stop"), done()]));
        fixture.upstream.send(reset()).await.unwrap();
        match (fixture.stream.end().await, outcome) {
            (Ok(envelope), Ok(text)) => {
                assert_eq!(fixture.stream.text, text);
                let seeds = [0, 1].map(|index| fixture.mock.request_at(index)["seed"].take());
                assert!(
                    seeds[0] == seeds[1] && seeds[0].is_u64() == (temperature > 0),
                    "{seeds:?}"
                );
                assert_eq!(
                    envelope["payload"]["completion_tokens"], 3,
                    "estimated from the whole text"
                );
            }
            (Err(error), Err(reason)) => {
                assert!(error.contains(reason) && fixture.stream.text == "One,", "{error}")
            }
            (result, _) => panic!("{regenerated}: {result:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_continuation_the_same_fault_ends_the_stream() {
    let disable_continuation = |config: &mut Config| config.inference.retry.continue_seconds = 0;
    let mut fixture =
        start_mock_stream("llamacpp", json!({}), ["", "One,"], disable_continuation).await;
    kill(&fixture.client, "inference-router").await;
    let error = fixture.stream.end().await.unwrap_err();
    assert!(error.contains("inference.retry.continue_seconds is 0"), "{error}");
}
