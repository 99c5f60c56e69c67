//! Tests of the OpenAI backend against a mock server with scripted faults.

pub(crate) mod double;
mod tls;

use std::time::{Duration, Instant};

use axum::body::Bytes;
use bizra_backends::model_server::{ModelServer, ServerKind};
use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
use bizra_config::{ModelServerApiKey, ModelServerConfig};
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::conversation::{ChatMessage, InferenceRequestKind, Role};
use bizra_domain::inference::image::Image;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::{AnswerChunk, BackendError, FinishReason, Tier, TimeoutStage};
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::supervisor::InjectableFault;
use double::{
    Chunk, MockOpenAi, NAME, Script, access, backend, done, endless, finish, line, reset, start,
    text_chunk, usage,
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};

use crate::live;
use crate::support::remote::{ask, ask_until, models, next_text, raw};
use crate::support::{SECOND, inject_fault, until};

#[tokio::test]
async fn an_answer_is_streamed_with_the_servers_own_usage() {
    let double = MockOpenAi::new(&["m"]);
    // A character is split across two chunks, and lines end in CRLF.
    let smile = "na\u{ef}ve \u{1f600}";
    let bytes = Bytes::from(
        String::from_utf8(text_chunk(smile).unwrap().to_vec()).unwrap().replace('\n', "\r\n"),
    );
    let cut = bytes.len() - 9;
    double.script(Script::Stream(vec![
        line(": ping\n\n"),
        Ok(bytes.slice(..cut)),
        Ok(bytes.slice(cut..)),
        text_chunk(" end"),
        finish("length"),
        usage(),
        done(),
    ]));
    let (_root, addr) = start(&double).await;

    let (sender, mut pieces) = mpsc::channel(8);
    let generated = ask(&addr, raw(), Some(sender)).await.unwrap();
    assert_eq!(generated.text, format!("{smile} end"));
    assert_eq!(generated.model, "m");
    assert_eq!((generated.prompt_tokens, generated.completion_tokens), (11, 5));
    assert!(!generated.is_estimated);
    assert_eq!(generated.finish_reason, FinishReason::Length);
    assert!(generated.time_to_first_token <= generated.duration);
    let mut shown = String::new();
    while let Some(piece) = next_text(&mut pieces).await {
        shown.push_str(&piece);
    }
    assert_eq!(shown, generated.text);
}

#[tokio::test]
async fn the_request_reaches_the_server_whole_and_with_the_key() {
    let double = MockOpenAi::new(&["m"]);
    double.script(Script::Stream(vec![text_chunk("a"), finish("stop"), done()]));
    let (_root, addr) = start(&double).await;
    let raw = RawInferenceRequest {
        system: Some("be brief".into()),
        max_tokens: Some(7),
        temperature: Some(0.5),
        top_p: Some(0.25),
        top_k: Some(40),
        repeat_penalty: Some(1.5),
        presence_penalty: Some(0.5),
        reasoning_effort: Some("low".into()),
        seed: Some((1 << 53) - 1),
        stop: vec!["\n".into()],
        model: Some("m".into()),
        ..raw()
    };
    ask(&addr, raw, None).await.unwrap();
    let expected = json!({
        "model": "m", "max_tokens": 7, "temperature": 0.5, "top_p": 0.25, "top_k": 40,
        "repeat_penalty": 1.5, "repetition_penalty": 1.5, "presence_penalty": 0.5,
        "reasoning_effort": "low",
        "seed": 9_007_199_254_740_991_u64, "stop": ["\n"],
        "stream": true, "stream_options": { "include_usage": true },
        "messages": [
            { "role": "system", "content": "be brief" },
            { "role": "user", "content": "why?" },
        ],
    });
    assert_eq!(double.request_at(0), expected);
    assert_eq!(double.asked.lock().unwrap()[0].1["authorization"], "Bearer sk-right");
}

#[tokio::test]
async fn optional_parameters_that_a_server_rejects_are_dropped() {
    let double = MockOpenAi::new(&["m"]);
    let refuse = |said: &str| {
        let said = json!({ "error": { "message": said, "code": 400 } });
        double.script(Script::Answer(400, &[], said.to_string()));
    };
    refuse("max_tokens is too large: 4096. This model's maximum context length is 512 tokens.");
    refuse("Unrecognized request argument supplied: reasoning_effort");
    refuse("Extra inputs are not permitted: continue_final_message");
    double.script(Script::Stream(vec![text_chunk("a"), finish("length"), done()]));
    refuse("Unrecognized request argument supplied: top_k");
    let (_root, addr) = start(&double).await;
    let begun = RawInferenceRequest {
        max_tokens: Some(32_000),
        reasoning_effort: Some("high".into()),
        prompt_role: Role::Assistant,
        history: vec![ChatMessage::user("why?")],
        ..raw()
    };
    let generated = ask(&addr, begun, None).await.unwrap();
    assert_eq!(generated.finish_reason, FinishReason::Length);
    let first = double.request_at(0);
    assert_eq!(
        (&first["max_tokens"], &first["reasoning_effort"]),
        (&json!(32_000), &json!("high"))
    );
    assert_eq!(first["continue_final_message"], true);
    let last = double.request_at(3);
    let left_out =
        ["max_tokens", "reasoning_effort", "continue_final_message", "add_generation_prompt"];
    assert!(left_out.iter().all(|key| last.get(key).is_none()), "{last}");
    let error =
        ask(&addr, RawInferenceRequest { top_k: Some(40), ..raw() }, None).await.unwrap_err();
    assert!(matches!(error, BackendError::Rejected { .. }), "it would change the answer: {error}");
}

#[tokio::test]
async fn images_are_sent_and_reasoning_and_the_stop_string_come_back() {
    let double = MockOpenAi::new(&["m"]);
    let thought = r#"data: {"choices":[{"delta":{"reasoning_content":"hm"}}]}"#;
    let end = r#"data: {"choices":[{"delta":{},"finish_reason":"stop","stop_reason":"!"}]}"#;
    let (thought, end) = (line(leak(thought)), line(leak(end)));
    double.script(Script::Stream(vec![thought, text_chunk("a cat"), end, done()]));
    let (_root, addr) = start(&double).await;
    let url = "data:image/png;base64,iVBORw0KGgo=";
    let shown = RawInferenceRequest { images: vec![Image::parse(url).unwrap()], ..raw() };
    let (sender, mut pieces) = mpsc::channel(8);
    let generated = ask(&addr, shown.clone(), Some(sender)).await.unwrap();
    assert_eq!((&*generated.reasoning, &*generated.text), ("hm", "a cat"));
    assert_eq!(generated.stop_sequence.as_deref(), Some("!"));
    assert!(
        matches!(pieces.recv().await, Some(AnswerChunk::Started { model, .. }) if model == "m")
    );
    assert!(matches!(pieces.recv().await, Some(AnswerChunk::Producer(it)) if it.model == "m"));
    assert_eq!(pieces.recv().await, Some(AnswerChunk::Reasoning("hm".into())));
    let content = json!([
        { "type": "image_url", "image_url": { "url": url } }, { "type": "text", "text": "why?" },
    ]);
    assert_eq!(double.request_at(0)["messages"][0]["content"], content);

    // If a server lacks the capability or ignores the request, another backend may take it.
    let said = json!({ "error": { "message": "image input is not supported", "code": 500 } });
    double.script(Script::Answer(500, &[], said.to_string()));
    let error = ask(&addr, shown, None).await.unwrap_err();
    assert!(matches!(&error, BackendError::Unsupported { field: "images", .. }), "{error}");
    double.script(Script::Stream(vec![text_chunk("a"), finish("stop"), done()]));
    let likely = RawInferenceRequest { top_logprobs: Some(0), ..raw() };
    let error = ask(&addr, likely.clone(), None).await.unwrap_err();
    assert!(matches!(error, BackendError::Unsupported { field: "logprobs", .. }), "{error}");
    let form = InferenceRequestKind::Completion;
    let of_prompt = RawInferenceRequest { has_prompt_logprobs: true, form, ..likely };
    let error = ask(&addr, of_prompt, None).await.unwrap_err();
    assert!(matches!(error, BackendError::Unsupported { field: "echo", .. }), "{error}");
}

#[tokio::test]
async fn typed_questions_need_a_decision_model() {
    let double = MockOpenAi::new(&["chat", "decider"]);
    let decides = json!({ "output_modalities": ["decisions"] });
    double.models.lock().unwrap()["data"][1]["architecture"] = decides;
    let (_root, addr) = start(&double).await;
    let prompt = r#"{"state":"s","questions":{"b":{"type":"noul"},"a":{"type":"noul"}}}"#;
    let asked = RawInferenceRequest {
        prompt: prompt.into(),
        form: InferenceRequestKind::Decision,
        ..RawInferenceRequest::default()
    };
    // The response format of llama.cpp.
    let answers =
        r#"{"b":{"type":"noul","noul":0.015719061522990387},"a":{"type":"noul","noul":1.0}}"#;
    let said = format!(
        r#"{{"model":"x","answers":{answers},"usage":{{"input_tokens":168,"output_tokens":0}}}}"#
    );
    double.script(Script::Answer(200, &[], said));
    let generated = ask(&addr, asked.clone(), None).await.unwrap();
    assert_eq!((&*generated.text, &*generated.model), (answers, "decider"));
    assert_eq!((generated.prompt_tokens, generated.completion_tokens), (168, 0));
    let sent = double.request_at(0).to_string();
    assert!(sent.starts_with(prompt.trim_end_matches('}')), "{sent}");

    let none = r#"{"error":{"code":501,"message":"This model is not a decision model"}}"#;
    for (status, said) in [(501, none), (404, r#"{"detail":"Not Found"}"#)] {
        double.script(Script::Answer(status, &[], said.into()));
        let named = RawInferenceRequest { model: Some("chat".into()), ..asked.clone() };
        let error = ask(&addr, named, None).await.unwrap_err();
        assert!(matches!(&error, BackendError::Unsupported { field: "questions", .. }), "{error}");
        assert!(error.to_string().contains("use a decision model"), "{error}");
    }
}

/// Leaks an event's text to get a `'static` string.
fn leak(event: &str) -> &'static str {
    Box::leak(format!("{event}\n\n").into_boxed_str())
}

#[tokio::test]
async fn models_come_from_the_server_and_are_refreshed() {
    let double = MockOpenAi::new(&["b", "a"]);
    let (_root, addr) = start(&double).await;
    let seen = models(&addr).await;
    let names: Vec<_> = seen.iter().map(|model| model.name.as_str()).collect();
    assert_eq!(names, ["b", "a"]);
    assert_eq!((seen[0].tier, seen[0].backend.as_str()), (Tier::Pool, NAME));
    assert_eq!((seen[0].context_length, seen[0].parameters), (Some(4096), None));
    assert!(seen[0].is_available && !seen[0].is_loaded && seen[0].last_seen_ms > 0);

    double.offer(&["c"]);
    let found = async {
        while models(&addr).await[0].name != "c" {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, found).await.unwrap();
    let error = ask(&addr, RawInferenceRequest { model: Some("a".into()), ..raw() }, None).await;
    let available = vec!["c".to_owned()];
    assert_eq!(error, Err(BackendError::UnknownModel { model: "a".into(), available }));
}

#[tokio::test]
async fn a_wrong_key_is_reported_without_leaking_it() {
    let double = MockOpenAi::new(&["m"]);
    let access = ConnectOptions { api_key: Some("sk-wrong".into()), ..ConnectOptions::default() };
    let (_root, addr) = backend(&double.serve().await, ServerTimeouts::default(), &access).await;
    let Err(BackendError::Unavailable(reason)) = ask(&addr, raw(), None).await else {
        panic!("the key is wrong")
    };
    assert!(reason.contains("Incorrect API key") && !reason.contains("sk-wrong"), "{reason}");
}

#[tokio::test]
async fn an_unreachable_server_is_reported_with_its_address_and_the_fix() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let (_root, addr) = backend(&url, ServerTimeouts::default(), &access()).await;
    assert_eq!(models(&addr).await, []);
    let Err(BackendError::Unavailable(reason)) = ask(&addr, raw(), None).await else {
        panic!("nobody is there")
    };
    assert!(reason.contains(&url) && reason.contains("inference.openai[0].url"), "{reason}");
}

#[tokio::test]
async fn server_errors_are_classified_and_redirects_are_not_followed() {
    let cases = [
        (503, &[("retry-after", "7")][..], "", "turned away 503 Some(7s)"),
        (429, &[], "{\"error\":{\"message\":\"rate limit\"}}", "turned away 429 None"),
        (404, &[], "{\"error\":{\"message\":\"The model does not exist\"}}", "unknown"),
        (404, &[], "{\"detail\":\"Not Found\"}", "rejected 404: Not Found"),
        (500, &[], "{\"error\":{\"message\":\"out of\\nmemory\"}}", "failed: out of memory"),
        (400, &[], "<html>", "rejected 400: status 400"),
        (307, &[("location", "http://127.0.0.1:9/")], "", "failed: status 307"),
        (502, &[], "", "turned away 502 None"),
    ];
    let double = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&double).await;
    for (status, headers, body, expected) in cases {
        double.script(Script::Answer(status, headers, body.into()));
        let said = match ask(&addr, raw(), None).await {
            Err(BackendError::RetryableStatus { status, retry_after, .. }) => {
                format!("turned away {status} {retry_after:?}")
            }
            Err(BackendError::UnknownModel { .. }) => "unknown".to_owned(),
            Err(BackendError::Rejected { status, reason, .. }) => {
                format!("rejected {status}: {reason}")
            }
            Err(BackendError::Failed { reason, .. }) => {
                reason.replace("the server returned an error", "failed")
            }
            other => panic!("{status}: {other:?}"),
        };
        assert_eq!(said, expected, "{status}");
    }
}

#[tokio::test]
async fn a_broken_stream_never_gives_a_text() {
    let double = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&double).await;
    let huge: &'static str = Box::leak(format!("data: {}", "x".repeat(300_000)).into_boxed_str());
    let cases: [(Vec<Chunk>, &str); 7] = [
        (vec![text_chunk("half"), done()], "without a finish reason"),
        (
            vec![text_chunk("half"), line("data: {\"error\":\"out of memory\"}\n\n")],
            "out of memory",
        ),
        (vec![text_chunk("half"), line("event: error\ndata: out of memory\n\n")], "out of memory"),
        (vec![text_chunk("half")], "without its final event"),
        (vec![text_chunk("half"), line("data: gibberish\n\n")], "invalid completion chunk"),
        (vec![text_chunk("half"), line("data: {\"choices\":[{\"del")], "invalid completion chunk"),
        (vec![text_chunk("half"), line(huge)], "a server-sent event exceeds"),
    ];
    for (chunks, expected) in cases {
        double.script(Script::Stream(chunks));
        let Err(BackendError::Failed { reason, .. } | BackendError::Disconnected { reason, .. }) =
            ask(&addr, raw(), None).await
        else {
            panic!("{expected}")
        };
        assert!(reason.contains(expected), "{expected}: {reason}");
    }
    for chunks in [vec![reset()], vec![line(": ping\n\n"), reset()], vec![]] {
        double.script(Script::Stream(chunks));
        let error = ask(&addr, raw(), None).await;
        assert!(matches!(error, Err(BackendError::Unreachable(_))), "another may be tried");
    }
    let upstream = endless(&double).await;
    let (sender, mut pieces) = mpsc::channel(4);
    let task = tokio::spawn(async move { ask(&addr, raw(), Some(sender)).await });
    assert_eq!(next_text(&mut pieces).await.as_deref(), Some("half"));
    upstream.send(reset()).await.unwrap();
    let error = task.await.unwrap();
    assert!(matches!(error, Err(BackendError::Disconnected { .. })), "the text has begun");
}

#[tokio::test]
async fn an_answer_with_a_finish_reason_is_complete_without_the_last_event() {
    let double = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&double).await;
    for (chunks, is_estimated) in [
        (vec![text_chunk("whole"), finish("stop")], true),
        (vec![text_chunk("whole"), finish("stop"), usage()], false),
        (vec![text_chunk("whole"), finish("stop"), done()], true),
    ] {
        double.script(Script::Stream(chunks));
        let generated = ask(&addr, raw(), None).await.unwrap();
        assert_eq!(generated.text, "whole");
        assert_eq!(generated.finish_reason, FinishReason::Stop);
        assert_eq!(generated.is_estimated, is_estimated);
        assert!(generated.prompt_tokens > 0 && generated.completion_tokens > 0);
    }
    let upstream = endless(&double).await;
    let (sender, mut pieces) = mpsc::channel(4);
    let task = tokio::spawn(async move { ask(&addr, raw(), Some(sender)).await });
    assert_eq!(next_text(&mut pieces).await.as_deref(), Some("half"));
    upstream.send(finish("stop")).await.unwrap();
    upstream.send(text_chunk(" or whole")).await.unwrap();
    assert_eq!(
        next_text(&mut pieces).await.as_deref(),
        Some(" or whole"),
        "so the end was read before"
    );
    upstream.send(reset()).await.unwrap();
    assert_eq!(task.await.unwrap().unwrap().text, "half or whole");
}

#[tokio::test]
async fn a_server_that_cannot_stream_answers_whole() {
    let whole = json!({
        "choices": [{ "message": { "content": "hello" }, "finish_reason": "stop" }],
        "usage": { "prompt_tokens": 11, "completion_tokens": 5 },
    });
    let json = &[("content-type", "application/json")][..];
    let refuse = |reason: &str| Script::Answer(400, json, json!({ "error": reason }).to_string());

    // A server that never streams, whatever the request says.
    let double = MockOpenAi::new(&["m"]);
    double.script(Script::Answer(200, json, whole.to_string()));
    let (_root, addr) = start(&double).await;
    let (sender, mut pieces) = mpsc::channel(8);
    let generated = ask(&addr, raw(), Some(sender)).await.unwrap();
    assert_eq!((generated.text.as_str(), generated.completion_tokens), ("hello", 5));
    assert_eq!(next_text(&mut pieces).await.as_deref(), Some("hello"));
    assert_eq!(next_text(&mut pieces).await, None);

    // A server that rejects first `stream_options` and then streaming; both rejections are remembered.
    double.script(refuse("unknown field stream_options"));
    double.script(refuse("stream is not supported"));
    double.script(Script::Answer(200, json, whole.to_string()));
    assert_eq!(ask(&addr, raw(), None).await.unwrap().text, "hello");
    double.script(Script::Answer(200, json, whole.to_string()));
    assert_eq!(ask(&addr, raw(), None).await.unwrap().text, "hello");
    let streams: Vec<_> = (1..5).map(|index| double.request_at(index)["stream"].clone()).collect();
    assert_eq!(streams, [true, true, false, false]);
    assert!(double.request_at(2).get("stream_options").is_none());

    double.script(Script::Answer(200, json, "{\"choices\":[]}".into()));
    assert!(matches!(ask(&addr, raw(), None).await, Err(BackendError::Failed { .. })));
}

#[tokio::test]
async fn other_rejections_are_not_retried() {
    let double = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&double).await;
    double.script(Script::Answer(400, &[], json!({ "error": "upstream failed" }).to_string()));
    assert!(matches!(ask(&addr, raw(), None).await, Err(BackendError::Rejected { .. })));
    assert_eq!(double.asked.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn a_stalled_server_times_out_even_if_it_sends_comments() {
    let double = MockOpenAi::new(&["m"]);
    let waits = ServerTimeouts {
        first_token: Duration::from_millis(200),
        between_tokens: Duration::from_millis(200),
        ..ServerTimeouts::default()
    };
    let (_root, addr) = backend(&double.serve().await, waits, &access()).await;
    double.script(Script::Hang);
    assert!(matches!(ask(&addr, raw(), None).await, Err(BackendError::Timeout { .. })));
    for first in [text_chunk("half"), line(": ping\n\n")] {
        let (sender, chunks) = mpsc::channel(4);
        sender.send(first).await.unwrap();
        double.script(Script::Live(chunks));
        let pings = tokio::spawn(async move {
            while sender.send(line(": ping\n\n")).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        assert!(matches!(ask(&addr, raw(), None).await, Err(BackendError::Timeout { .. })));
        tokio::time::timeout(SECOND, pings).await.expect("the connection is closed").unwrap();
    }
}

#[tokio::test]
async fn when_time_runs_out_the_text_so_far_is_the_answer() {
    let double = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&double).await;
    let upstream = endless(&double).await;
    let short = || Deadline::after(Duration::from_millis(300));
    let generated = ask_until(&addr, raw(), None, short()).await.unwrap();
    assert_eq!((generated.text.as_str(), generated.completion_tokens), ("half", 1));
    assert_eq!((generated.finish_reason, generated.is_estimated), (FinishReason::Timeout, true));
    tokio::time::timeout(SECOND, upstream.closed()).await.expect("the connection is closed");

    let (_upstream, chunks) = mpsc::channel(4);
    double.script(Script::Live(chunks));
    let late = BackendError::Timeout { backend: NAME.into(), stage: TimeoutStage::Total };
    assert_eq!(ask_until(&addr, raw(), None, short()).await, Err(late));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_gets_the_partial_answer_before_its_timeout() {
    let double = MockOpenAi::new(&["m"]);
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    config.http.generate_seconds = 3;
    config.inference.openai = vec![ModelServerConfig {
        name: "double".into(),
        url: double.serve().await,
        api_key: ModelServerApiKey::new("sk-right"),
        ..ModelServerConfig::default()
    }];
    let node = bizra_omega::node::start(config).await.unwrap();
    let http = reqwest::Client::builder().no_proxy().timeout(60 * SECOND).build().unwrap();
    let post = async |path: &str, body: Value| {
        http.post(format!("http://{}{path}", node.address()))
            .header("content-type", "application/json")
            .header("x-stainless-read-timeout", "3.0")
            .body(body.to_string())
            .send()
            .await
            .unwrap()
    };
    let prompt = json!({ "model": "m", "prompt": "why?" });
    let chat = json!({ "model": "m", "messages": [{ "role": "user", "content": "why?" }] });
    for (path, body, text, reason, proof, word) in [
        ("/api/v1/inference/generate", &prompt, "/text", "/finish_reason", "/envelope", "timeout"),
        (
            "/v1/chat/completions",
            &chat,
            "/choices/0/message/content",
            "/choices/0/finish_reason",
            "/bizra/envelope",
            "length",
        ),
    ] {
        let _upstream = endless(&double).await;
        let began = Instant::now();
        let answer = post(path, body.clone()).await;
        assert!(began.elapsed() < 3 * SECOND, "the caller leaves then");
        let answer: Value = serde_json::from_str(&answer.text().await.unwrap()).unwrap();
        assert_eq!(answer.pointer(text), Some(&json!("half")), "{answer}");
        assert_eq!(answer.pointer(reason), Some(&json!(word)));
        let proven = answer.pointer(proof).unwrap();
        assert_eq!(proven["payload"]["finish_reason"], "timeout");
        let verified = post("/api/v1/pci/envelope/verify", answer).await.text().await.unwrap();
        assert!(verified.contains("\"valid\":true"), "{verified}");

        double.script(Script::Hang);
        let answer = post(path, body.clone()).await;
        assert_eq!(answer.status().as_u16(), 504);
        assert_eq!(answer.headers()["x-should-retry"], "false");
    }
    // A streaming client has no overall timeout, so only the node's own limit ends the answer.
    let _upstream = endless(&double).await;
    let body = json!({ "model": "m", "prompt": "why?", "stream": true });
    let stream = post("/api/v1/inference/generate", body).await.text().await.unwrap();
    assert!(stream.contains("event: done") && stream.contains("\"finish_reason\":\"timeout\""));
}

#[tokio::test]
async fn a_hanging_connect_times_out() {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let listener = socket.listen(1).unwrap();
    let address = listener.local_addr().unwrap();
    // Fill the listen backlog, so that further connection attempts hang.
    let mut kept = Vec::new();
    let connect = || tokio::time::timeout(SECOND / 2, TcpStream::connect(address));
    while let Ok(connected) = connect().await {
        kept.push(connected.unwrap());
        assert!(kept.len() < 64, "its queue is never full");
    }
    let waits = ServerTimeouts {
        connect: Duration::from_millis(100),
        probe: 60 * SECOND,
        ..ServerTimeouts::default()
    };
    let url = format!("http://{address}/v1");
    let server =
        ModelServer::new(ServerKind::OpenAi, &url, waits, &ConnectOptions::default()).unwrap();
    let asked = tokio::time::timeout(30 * SECOND, server.models(&[])).await;
    let refused = asked.expect("it is given up long before the probe is");
    assert!(matches!(refused, Err(ServerError::Unreachable(_))), "{refused:?}");
}

#[tokio::test]
async fn a_caller_disconnect_closes_the_upstream_request() {
    let double = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&double).await;

    let upstream = endless(&double).await;
    let (sender, mut pieces) = mpsc::channel(4);
    let task = tokio::spawn({
        let addr = addr.clone();
        async move { ask(&addr, raw(), Some(sender)).await }
    });
    assert_eq!(next_text(&mut pieces).await.as_deref(), Some("half"));
    task.abort();
    tokio::time::timeout(SECOND, upstream.closed()).await.expect("the connection is closed");

    let upstream = endless(&double).await;
    let (sender, mut pieces) = mpsc::channel(4);
    let (ended, end) = oneshot::channel();
    tokio::spawn(async move {
        let _ = ended.send(ask(&addr, raw(), Some(sender)).await);
    });
    assert_eq!(next_text(&mut pieces).await.as_deref(), Some("half"));
    drop(pieces);
    tokio::time::timeout(SECOND, upstream.closed()).await.expect("the connection is closed");
    assert_eq!(end.await.unwrap(), Err(BackendError::Cancelled));
}

#[tokio::test]
async fn a_slow_reader_slows_the_server_down() {
    let double = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&double).await;
    let (upstream, chunks) = mpsc::channel(1);
    double.script(Script::Live(chunks));
    let (sender, mut pieces) = mpsc::channel(2);
    let task = tokio::spawn(async move { ask(&addr, raw(), Some(sender)).await });
    // More than all intermediate buffers hold, one KiB at a time.
    let text = "x".repeat(200);
    let wrote = tokio::spawn(async move {
        let mut count = 0;
        while tokio::time::timeout(SECOND, upstream.send(text_chunk(&text)))
            .await
            .is_ok_and(|r| r.is_ok())
        {
            count += 1;
            assert!(count < 200_000, "nothing held the server back");
        }
    });
    wrote.await.unwrap();
    assert_eq!(next_text(&mut pieces).await.map(|piece| piece.len()), Some(200));
    drop(pieces);
    assert_eq!(task.await.unwrap(), Err(BackendError::Cancelled));
}

#[tokio::test]
async fn concurrent_requests_respect_the_servers_limit() {
    let double = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&double).await;
    let upstreams = [endless(&double).await, endless(&double).await];
    double.script(Script::Stream(vec![text_chunk("third"), finish("stop"), done()]));
    let tasks: Vec<_> = (0..2)
        .map(|_| {
            let addr = addr.clone();
            tokio::spawn(async move { ask(&addr, raw(), None).await })
        })
        .collect();
    until(|| double.asked.lock().unwrap().len() == 2).await;
    let third = tokio::spawn({
        let addr = addr.clone();
        async move { ask(&addr, raw(), None).await }
    });
    // The next message in the mailbox is answered, so the request has arrived and is queued.
    assert_eq!(models(&addr).await.len(), 1);
    assert_eq!(double.asked.lock().unwrap().len(), 2);
    upstreams[0].send(finish("stop")).await.unwrap();
    upstreams[0].send(done()).await.unwrap();
    assert_eq!(third.await.unwrap().unwrap().text, "third");
    upstreams[1].send(finish("stop")).await.unwrap();
    upstreams[1].send(done()).await.unwrap();
    for task in tasks {
        assert_eq!(task.await.unwrap().unwrap().text, "half");
    }
}

#[tokio::test]
async fn a_request_is_retried_on_the_next_incarnation() {
    let double = MockOpenAi::new(&["m"]);
    let (root, addr) = start(&double).await;
    let upstream = endless(&double).await;
    let task = tokio::spawn(async move { ask(&addr, raw(), None).await });
    until(|| !double.asked.lock().unwrap().is_empty()).await;
    double.script(Script::Stream(vec![text_chunk("whole"), finish("stop"), done()]));
    inject_fault(&root, NAME, InjectableFault::Panic).await;
    tokio::time::timeout(20 * SECOND, upstream.closed()).await.expect("the first one is aborted");
    assert_eq!(task.await.unwrap().unwrap().text, "whole");
}
