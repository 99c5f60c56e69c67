//! Tests of the OpenAI backend against a mock server with scripted faults.

pub(crate) mod mock;
mod tls;

use std::time::{Duration, Instant};

use axum::body::Bytes;
use bizra_backends::model_server::{ModelServer, ServerKind};
use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
use bizra_config::{ModelServerApiKey, ModelServerConfig};
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::conversation::ChatMessage;
use bizra_domain::inference::image::Image;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{AnswerChunk, BackendError, FinishReason, Tier, TimeoutStage};
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::supervisor::InjectableFault;
use mock::{
    Chunk, MockOpenAi, NAME, Script, backend, connect_options, done, finish, line, reset,
    script_endless_answer, start, text_chunk, usage,
};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{mpsc, oneshot};

use crate::live;
use crate::support::remote::{call_generate, call_generate_until, models, next_text, raw_request};
use crate::support::{SECOND, inject_fault, until};

#[tokio::test]
async fn an_answer_is_streamed_with_the_servers_own_usage() {
    let mock = MockOpenAi::new(&["m"]);
    // A character is split across two chunks, and lines end in CRLF.
    let smile = "na\u{ef}ve \u{1f600}";
    let bytes = Bytes::from(
        String::from_utf8(text_chunk(smile).unwrap().to_vec()).unwrap().replace('\n', "\r\n"),
    );
    let split_at = bytes.len() - 9;
    mock.script(Script::Stream(vec![
        line(": ping\n\n"),
        Ok(bytes.slice(..split_at)),
        Ok(bytes.slice(split_at..)),
        text_chunk(" end"),
        finish("length"),
        usage(),
        done(),
    ]));
    let (_root, addr) = start(&mock).await;

    let (sender, mut receiver) = mpsc::channel(8);
    let generated = call_generate(&addr, raw_request(), Some(sender)).await.unwrap();
    assert_eq!(generated.text, format!("{smile} end"));
    assert_eq!(generated.model, "m");
    assert_eq!((generated.prompt_tokens, generated.completion_tokens), (11, 5));
    assert!(!generated.is_estimated);
    assert_eq!(generated.finish_reason, FinishReason::Length);
    assert!(generated.time_to_first_token <= generated.duration);
    let mut streamed = String::new();
    while let Some(delta) = next_text(&mut receiver).await {
        streamed.push_str(&delta);
    }
    assert_eq!(streamed, generated.text);
}

#[tokio::test]
async fn all_request_parameters_and_the_api_key_are_forwarded() {
    let mock = MockOpenAi::new(&["m"]);
    mock.script(Script::Stream(vec![text_chunk("a"), finish("stop"), done()]));
    let (_root, addr) = start(&mock).await;
    let raw = RawInferenceRequest {
        task: Task::from_system_and_prompt(Some("be brief".into()), "why?"),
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
        ..raw_request()
    };
    call_generate(&addr, raw, None).await.unwrap();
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
    assert_eq!(mock.request_at(0), expected);
    assert_eq!(mock.requests.lock().unwrap()[0].1["authorization"], "Bearer sk-right");
}

#[tokio::test]
async fn optional_parameters_that_a_server_rejects_are_dropped() {
    let mock = MockOpenAi::new(&["m"]);
    let script_rejection = |message: &str| {
        let response_body = json!({ "error": { "message": message, "code": 400 } });
        mock.script(Script::Answer(400, &[], response_body.to_string()));
    };
    script_rejection(
        "max_tokens is too large: 4096. This model's maximum context length is 512 tokens.",
    );
    script_rejection("Unrecognized request argument supplied: reasoning_effort");
    script_rejection("Extra inputs are not permitted: continue_final_message");
    mock.script(Script::Stream(vec![text_chunk("a"), finish("length"), done()]));
    script_rejection("Unrecognized request argument supplied: top_k");
    let (_root, addr) = start(&mock).await;
    let prefill_request = RawInferenceRequest {
        max_tokens: Some(32_000),
        reasoning_effort: Some("high".into()),
        task: Task::Chat(vec![ChatMessage::user("why?"), ChatMessage::assistant("why?")]),
        ..raw_request()
    };
    let generated = call_generate(&addr, prefill_request, None).await.unwrap();
    assert_eq!(generated.finish_reason, FinishReason::Length);
    let first = mock.request_at(0);
    assert_eq!(
        (&first["max_tokens"], &first["reasoning_effort"]),
        (&json!(32_000), &json!("high"))
    );
    assert_eq!(first["continue_final_message"], true);
    let last = mock.request_at(3);
    let dropped =
        ["max_tokens", "reasoning_effort", "continue_final_message", "add_generation_prompt"];
    assert!(dropped.iter().all(|key| last.get(key).is_none()), "{last}");
    let error =
        call_generate(&addr, RawInferenceRequest { top_k: Some(40), ..raw_request() }, None)
            .await
            .unwrap_err();
    assert!(
        matches!(error, BackendError::Rejected { .. }),
        "top_k affects the answer and must not be dropped: {error}"
    );
}

#[tokio::test]
async fn images_are_sent_and_reasoning_and_the_stop_string_come_back() {
    let mock = MockOpenAi::new(&["m"]);
    let reasoning = r#"data: {"choices":[{"delta":{"reasoning_content":"hm"}}]}"#;
    let end = r#"data: {"choices":[{"delta":{},"finish_reason":"stop","stop_reason":"!"}]}"#;
    let (reasoning, end) = (line(leak(reasoning)), line(leak(end)));
    mock.script(Script::Stream(vec![reasoning, text_chunk("a cat"), end, done()]));
    let (_root, addr) = start(&mock).await;
    let url = "data:image/png;base64,iVBORw0KGgo=";
    let image_request = RawInferenceRequest {
        task: Task::Chat(vec![
            ChatMessage::user("why?").with_images(vec![Image::parse(url).unwrap()]),
        ]),
        ..raw_request()
    };
    let (sender, mut receiver) = mpsc::channel(8);
    let generated = call_generate(&addr, image_request.clone(), Some(sender)).await.unwrap();
    assert_eq!((&*generated.reasoning, &*generated.text), ("hm", "a cat"));
    assert_eq!(generated.stop_sequence.as_deref(), Some("!"));
    assert!(
        matches!(receiver.recv().await, Some(AnswerChunk::Started { model, .. }) if model == "m")
    );
    assert!(matches!(receiver.recv().await, Some(AnswerChunk::Producer(it)) if it.model == "m"));
    assert_eq!(receiver.recv().await, Some(AnswerChunk::Reasoning("hm".into())));
    let content = json!([
        { "type": "image_url", "image_url": { "url": url } }, { "type": "text", "text": "why?" },
    ]);
    assert_eq!(mock.request_at(0)["messages"][0]["content"], content);

    // If a server lacks the capability or ignores the request, another backend may take it.
    let response_body =
        json!({ "error": { "message": "image input is not supported", "code": 500 } });
    mock.script(Script::Answer(500, &[], response_body.to_string()));
    let error = call_generate(&addr, image_request, None).await.unwrap_err();
    assert!(matches!(&error, BackendError::Unsupported { field: "images", .. }), "{error}");
    mock.script(Script::Stream(vec![text_chunk("a"), finish("stop"), done()]));
    let logprobs_request = RawInferenceRequest { top_logprobs: Some(0), ..raw_request() };
    let error = call_generate(&addr, logprobs_request.clone(), None).await.unwrap_err();
    assert!(matches!(error, BackendError::Unsupported { field: "logprobs", .. }), "{error}");
    let task = Task::Completion("why?".into());
    let prompt_logprobs_request =
        RawInferenceRequest { has_prompt_logprobs: true, task, ..logprobs_request };
    let error = call_generate(&addr, prompt_logprobs_request, None).await.unwrap_err();
    assert!(matches!(error, BackendError::Unsupported { field: "echo", .. }), "{error}");
}

#[tokio::test]
async fn typed_questions_need_a_decision_model() {
    let mock = MockOpenAi::new(&["chat", "decider"]);
    let architecture = json!({ "output_modalities": ["decisions"] });
    mock.models.lock().unwrap()["data"][1]["architecture"] = architecture;
    let (_root, addr) = start(&mock).await;
    let prompt = r#"{"state":"s","questions":{"b":{"type":"noul"},"a":{"type":"noul"}}}"#;
    let request = RawInferenceRequest {
        task: Task::Decision(prompt.into()),
        ..RawInferenceRequest::default()
    };
    // The response format of llama.cpp.
    let answers =
        r#"{"b":{"type":"noul","noul":0.015719061522990387},"a":{"type":"noul","noul":1.0}}"#;
    let response_body = format!(
        r#"{{"model":"x","answers":{answers},"usage":{{"input_tokens":168,"output_tokens":0}}}}"#
    );
    mock.script(Script::Answer(200, &[], response_body));
    let generated = call_generate(&addr, request.clone(), None).await.unwrap();
    assert_eq!((&*generated.text, &*generated.model), (answers, "decider"));
    assert_eq!((generated.prompt_tokens, generated.completion_tokens), (168, 0));
    let sent = mock.request_at(0).to_string();
    assert!(sent.starts_with(prompt.trim_end_matches('}')), "{sent}");

    let unsupported_body =
        r#"{"error":{"code":501,"message":"This model is not a decision model"}}"#;
    for (status, response_body) in [(501, unsupported_body), (404, r#"{"detail":"Not Found"}"#)] {
        mock.script(Script::Answer(status, &[], response_body.into()));
        let named = RawInferenceRequest { model: Some("chat".into()), ..request.clone() };
        let error = call_generate(&addr, named, None).await.unwrap_err();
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
    let mock = MockOpenAi::new(&["b", "a"]);
    let (_root, addr) = start(&mock).await;
    let listed = models(&addr).await;
    let names: Vec<_> = listed.iter().map(|model| model.name.as_str()).collect();
    assert_eq!(names, ["b", "a"]);
    assert_eq!((listed[0].tier, listed[0].backend.as_str()), (Tier::Pool, NAME));
    assert_eq!((listed[0].context_length, listed[0].parameters), (Some(4096), None));
    assert!(listed[0].is_available && !listed[0].is_loaded && listed[0].last_seen_ms > 0);

    mock.set_models(&["c"]);
    let found = async {
        while models(&addr).await[0].name != "c" {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, found).await.unwrap();
    let error = call_generate(
        &addr,
        RawInferenceRequest { model: Some("a".into()), ..raw_request() },
        None,
    )
    .await;
    let available = vec!["c".to_owned()];
    assert_eq!(error, Err(BackendError::UnknownModel { model: "a".into(), available }));
}

#[tokio::test]
async fn a_wrong_key_is_reported_without_leaking_it() {
    let mock = MockOpenAi::new(&["m"]);
    let options = ConnectOptions { api_key: Some("sk-wrong".into()), ..ConnectOptions::default() };
    let (_root, addr) = backend(&mock.serve().await, ServerTimeouts::default(), &options).await;
    let Err(BackendError::Unavailable(reason)) = call_generate(&addr, raw_request(), None).await
    else {
        panic!("expected Unavailable for a wrong API key")
    };
    assert!(reason.contains("Incorrect API key") && !reason.contains("sk-wrong"), "{reason}");
}

#[tokio::test]
async fn an_unreachable_server_is_reported_with_its_address_and_the_fix() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let (_root, addr) = backend(&url, ServerTimeouts::default(), &connect_options()).await;
    assert_eq!(models(&addr).await, []);
    let Err(BackendError::Unavailable(reason)) = call_generate(&addr, raw_request(), None).await
    else {
        panic!("expected Unavailable for an unreachable server")
    };
    assert!(reason.contains(&url) && reason.contains("inference.openai[0].url"), "{reason}");
}

#[tokio::test]
async fn server_errors_are_classified_and_redirects_are_not_followed() {
    let cases = [
        (503, &[("retry-after", "7")][..], "", "retryable 503 Some(7s)"),
        (429, &[], "{\"error\":{\"message\":\"rate limit\"}}", "retryable 429 None"),
        (404, &[], "{\"error\":{\"message\":\"The model does not exist\"}}", "unknown"),
        (404, &[], "{\"detail\":\"Not Found\"}", "rejected 404: Not Found"),
        (500, &[], "{\"error\":{\"message\":\"out of\\nmemory\"}}", "failed: out of memory"),
        (400, &[], "<html>", "rejected 400: status 400"),
        (307, &[("location", "http://127.0.0.1:9/")], "", "failed: status 307"),
        (502, &[], "", "retryable 502 None"),
    ];
    let mock = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&mock).await;
    for (status, headers, body, expected) in cases {
        mock.script(Script::Answer(status, headers, body.into()));
        let actual = match call_generate(&addr, raw_request(), None).await {
            Err(BackendError::RetryableStatus { status, retry_after, .. }) => {
                format!("retryable {status} {retry_after:?}")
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
        assert_eq!(actual, expected, "{status}");
    }
}

#[tokio::test]
async fn a_broken_stream_is_an_error() {
    let mock = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&mock).await;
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
        mock.script(Script::Stream(chunks));
        let Err(BackendError::Failed { reason, .. } | BackendError::Disconnected { reason, .. }) =
            call_generate(&addr, raw_request(), None).await
        else {
            panic!("{expected}")
        };
        assert!(reason.contains(expected), "{expected}: {reason}");
    }
    for chunks in [vec![reset()], vec![line(": ping\n\n"), reset()], vec![]] {
        mock.script(Script::Stream(chunks));
        let error = call_generate(&addr, raw_request(), None).await;
        assert!(matches!(error, Err(BackendError::Unreachable(_))), "another backend may be tried");
    }
    let upstream = script_endless_answer(&mock).await;
    let (sender, mut receiver) = mpsc::channel(4);
    let task = tokio::spawn(async move { call_generate(&addr, raw_request(), Some(sender)).await });
    assert_eq!(next_text(&mut receiver).await.as_deref(), Some("half"));
    upstream.send(reset()).await.unwrap();
    let error = task.await.unwrap();
    assert!(
        matches!(error, Err(BackendError::Disconnected { .. })),
        "a reset after the first token is a disconnect"
    );
}

#[tokio::test]
async fn an_answer_with_a_finish_reason_is_complete_without_the_last_event() {
    let mock = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&mock).await;
    for (chunks, is_estimated) in [
        (vec![text_chunk("whole"), finish("stop")], true),
        (vec![text_chunk("whole"), finish("stop"), usage()], false),
        (vec![text_chunk("whole"), finish("stop"), done()], true),
    ] {
        mock.script(Script::Stream(chunks));
        let generated = call_generate(&addr, raw_request(), None).await.unwrap();
        assert_eq!(generated.text, "whole");
        assert_eq!(generated.finish_reason, FinishReason::Stop);
        assert_eq!(generated.is_estimated, is_estimated);
        assert!(generated.prompt_tokens > 0 && generated.completion_tokens > 0);
    }
    let upstream = script_endless_answer(&mock).await;
    let (sender, mut receiver) = mpsc::channel(4);
    let task = tokio::spawn(async move { call_generate(&addr, raw_request(), Some(sender)).await });
    assert_eq!(next_text(&mut receiver).await.as_deref(), Some("half"));
    upstream.send(finish("stop")).await.unwrap();
    upstream.send(text_chunk(" or whole")).await.unwrap();
    assert_eq!(
        next_text(&mut receiver).await.as_deref(),
        Some(" or whole"),
        "the finish reason must be read before the reset"
    );
    upstream.send(reset()).await.unwrap();
    assert_eq!(task.await.unwrap().unwrap().text, "half or whole");
}

#[tokio::test]
async fn a_non_streaming_server_is_supported() {
    let completion = json!({
        "choices": [{ "message": { "content": "hello" }, "finish_reason": "stop" }],
        "usage": { "prompt_tokens": 11, "completion_tokens": 5 },
    });
    let json = &[("content-type", "application/json")][..];
    let rejection =
        |reason: &str| Script::Answer(400, json, json!({ "error": reason }).to_string());

    // A server that never streams, whatever the request says.
    let mock = MockOpenAi::new(&["m"]);
    mock.script(Script::Answer(200, json, completion.to_string()));
    let (_root, addr) = start(&mock).await;
    let (sender, mut receiver) = mpsc::channel(8);
    let generated = call_generate(&addr, raw_request(), Some(sender)).await.unwrap();
    assert_eq!((generated.text.as_str(), generated.completion_tokens), ("hello", 5));
    assert_eq!(next_text(&mut receiver).await.as_deref(), Some("hello"));
    assert_eq!(next_text(&mut receiver).await, None);

    // A server that rejects first `stream_options` and then streaming; both rejections are remembered.
    mock.script(rejection("unknown field stream_options"));
    mock.script(rejection("stream is not supported"));
    mock.script(Script::Answer(200, json, completion.to_string()));
    assert_eq!(call_generate(&addr, raw_request(), None).await.unwrap().text, "hello");
    mock.script(Script::Answer(200, json, completion.to_string()));
    assert_eq!(call_generate(&addr, raw_request(), None).await.unwrap().text, "hello");
    let streams: Vec<_> = (1..5).map(|index| mock.request_at(index)["stream"].clone()).collect();
    assert_eq!(streams, [true, true, false, false]);
    assert!(mock.request_at(2).get("stream_options").is_none());

    mock.script(Script::Answer(200, json, "{\"choices\":[]}".into()));
    assert!(matches!(
        call_generate(&addr, raw_request(), None).await,
        Err(BackendError::Failed { .. })
    ));
}

#[tokio::test]
async fn other_rejections_are_not_retried() {
    let mock = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&mock).await;
    mock.script(Script::Answer(400, &[], json!({ "error": "upstream failed" }).to_string()));
    assert!(matches!(
        call_generate(&addr, raw_request(), None).await,
        Err(BackendError::Rejected { .. })
    ));
    assert_eq!(mock.requests.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn a_stalled_server_times_out_even_if_it_sends_comments() {
    let mock = MockOpenAi::new(&["m"]);
    let timeouts = ServerTimeouts {
        first_token: Duration::from_millis(200),
        between_tokens: Duration::from_millis(200),
        ..ServerTimeouts::default()
    };
    let (_root, addr) = backend(&mock.serve().await, timeouts, &connect_options()).await;
    mock.script(Script::Hang);
    assert!(matches!(
        call_generate(&addr, raw_request(), None).await,
        Err(BackendError::Timeout { .. })
    ));
    for first in [text_chunk("half"), line(": ping\n\n")] {
        let (sender, chunks) = mpsc::channel(4);
        sender.send(first).await.unwrap();
        mock.script(Script::Live(chunks));
        let pings = tokio::spawn(async move {
            while sender.send(line(": ping\n\n")).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        });
        assert!(matches!(
            call_generate(&addr, raw_request(), None).await,
            Err(BackendError::Timeout { .. })
        ));
        tokio::time::timeout(SECOND, pings).await.expect("the connection is closed").unwrap();
    }
}

#[tokio::test]
async fn a_deadline_returns_the_partial_answer() {
    let mock = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&mock).await;
    let upstream = script_endless_answer(&mock).await;
    let short_deadline = || Deadline::after(Duration::from_millis(300));
    let generated =
        call_generate_until(&addr, raw_request(), None, short_deadline()).await.unwrap();
    assert_eq!((generated.text.as_str(), generated.completion_tokens), ("half", 1));
    assert_eq!((generated.finish_reason, generated.is_estimated), (FinishReason::Timeout, true));
    tokio::time::timeout(SECOND, upstream.closed()).await.expect("the connection is closed");

    let (_upstream, chunks) = mpsc::channel(4);
    mock.script(Script::Live(chunks));
    let timeout_error = BackendError::Timeout { backend: NAME.into(), stage: TimeoutStage::Total };
    assert_eq!(
        call_generate_until(&addr, raw_request(), None, short_deadline()).await,
        Err(timeout_error)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_caller_gets_the_partial_answer_before_its_timeout() {
    let mock = MockOpenAi::new(&["m"]);
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    config.http.generate_seconds = 3;
    config.inference.openai = vec![ModelServerConfig {
        name: "double".into(),
        url: mock.serve().await,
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
    for (path, body, text_pointer, reason_pointer, envelope_pointer, expected_reason) in [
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
        let _upstream = script_endless_answer(&mock).await;
        let started_at = Instant::now();
        let answer = post(path, body.clone()).await;
        assert!(started_at.elapsed() < 3 * SECOND, "the response must precede the client timeout");
        let answer: Value = serde_json::from_str(&answer.text().await.unwrap()).unwrap();
        assert_eq!(answer.pointer(text_pointer), Some(&json!("half")), "{answer}");
        assert_eq!(answer.pointer(reason_pointer), Some(&json!(expected_reason)));
        let envelope = answer.pointer(envelope_pointer).unwrap();
        assert_eq!(envelope["payload"]["finish_reason"], "timeout");
        let verified = post("/api/v1/pci/envelope/verify", answer).await.text().await.unwrap();
        assert!(verified.contains("\"valid\":true"), "{verified}");

        mock.script(Script::Hang);
        let answer = post(path, body.clone()).await;
        assert_eq!(answer.status().as_u16(), 504);
        assert_eq!(answer.headers()["x-should-retry"], "false");
    }
    // A streaming client has no overall timeout, so only the node's own limit ends the answer.
    let _upstream = script_endless_answer(&mock).await;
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
    let mut connections = Vec::new();
    let connect = || tokio::time::timeout(SECOND / 2, TcpStream::connect(address));
    while let Ok(connected) = connect().await {
        connections.push(connected.unwrap());
        assert!(connections.len() < 64, "the listen backlog did not fill up");
    }
    let timeouts = ServerTimeouts {
        connect: Duration::from_millis(100),
        probe: 60 * SECOND,
        ..ServerTimeouts::default()
    };
    let url = format!("http://{address}/v1");
    let server =
        ModelServer::new(ServerKind::OpenAi, &url, timeouts, &ConnectOptions::default()).unwrap();
    let timed = tokio::time::timeout(30 * SECOND, server.models(&[])).await;
    let result = timed.expect("the connect timeout should fire before the probe timeout");
    assert!(matches!(result, Err(ServerError::Unreachable(_))), "{result:?}");
}

#[tokio::test]
async fn a_caller_disconnect_closes_the_upstream_request() {
    let mock = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&mock).await;

    let upstream = script_endless_answer(&mock).await;
    let (sender, mut receiver) = mpsc::channel(4);
    let task = tokio::spawn({
        let addr = addr.clone();
        async move { call_generate(&addr, raw_request(), Some(sender)).await }
    });
    assert_eq!(next_text(&mut receiver).await.as_deref(), Some("half"));
    task.abort();
    tokio::time::timeout(SECOND, upstream.closed()).await.expect("the connection is closed");

    let upstream = script_endless_answer(&mock).await;
    let (sender, mut receiver) = mpsc::channel(4);
    let (result_tx, result_rx) = oneshot::channel();
    tokio::spawn(async move {
        let _ = result_tx.send(call_generate(&addr, raw_request(), Some(sender)).await);
    });
    assert_eq!(next_text(&mut receiver).await.as_deref(), Some("half"));
    drop(receiver);
    tokio::time::timeout(SECOND, upstream.closed()).await.expect("the connection is closed");
    assert_eq!(result_rx.await.unwrap(), Err(BackendError::Cancelled));
}

#[tokio::test]
async fn a_slow_reader_applies_backpressure_to_the_server() {
    let mock = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&mock).await;
    let (upstream, chunks) = mpsc::channel(1);
    mock.script(Script::Live(chunks));
    let (sender, mut receiver) = mpsc::channel(2);
    let task = tokio::spawn(async move { call_generate(&addr, raw_request(), Some(sender)).await });
    // Send more than all intermediate buffers hold, 200 bytes of text at a time.
    let text = "x".repeat(200);
    let writer = tokio::spawn(async move {
        let mut count = 0;
        while tokio::time::timeout(SECOND, upstream.send(text_chunk(&text)))
            .await
            .is_ok_and(|r| r.is_ok())
        {
            count += 1;
            assert!(count < 200_000, "no backpressure");
        }
    });
    writer.await.unwrap();
    assert_eq!(next_text(&mut receiver).await.map(|delta| delta.len()), Some(200));
    drop(receiver);
    assert_eq!(task.await.unwrap(), Err(BackendError::Cancelled));
}

#[tokio::test]
async fn concurrent_requests_respect_the_servers_limit() {
    let mock = MockOpenAi::new(&["m"]);
    let (_root, addr) = start(&mock).await;
    let upstreams = [script_endless_answer(&mock).await, script_endless_answer(&mock).await];
    mock.script(Script::Stream(vec![text_chunk("third"), finish("stop"), done()]));
    let tasks: Vec<_> = (0..2)
        .map(|_| {
            let addr = addr.clone();
            tokio::spawn(async move { call_generate(&addr, raw_request(), None).await })
        })
        .collect();
    until(|| mock.requests.lock().unwrap().len() == 2).await;
    let third = tokio::spawn({
        let addr = addr.clone();
        async move { call_generate(&addr, raw_request(), None).await }
    });
    // The next message in the mailbox is answered, so the request has arrived and is queued.
    assert_eq!(models(&addr).await.len(), 1);
    assert_eq!(mock.requests.lock().unwrap().len(), 2);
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
    let mock = MockOpenAi::new(&["m"]);
    let (root, addr) = start(&mock).await;
    let upstream = script_endless_answer(&mock).await;
    let task = tokio::spawn(async move { call_generate(&addr, raw_request(), None).await });
    until(|| !mock.requests.lock().unwrap().is_empty()).await;
    mock.script(Script::Stream(vec![text_chunk("whole"), finish("stop"), done()]));
    inject_fault(&root, NAME, InjectableFault::Panic).await;
    tokio::time::timeout(20 * SECOND, upstream.closed()).await.expect("the first one is aborted");
    assert_eq!(task.await.unwrap().unwrap().text, "whole");
}
