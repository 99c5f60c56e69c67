//! Tests of the OpenAI-compatible API, over an inference actor that is scripted by the prompt.

mod errors;

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_domain::inference::SamplingParams;
use bizra_domain::inference::conversation::{InferenceRequestKind, Role};
use bizra_domain::inference::tools::StructuredOutputFormat;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::server::PeerAddr;
use futures_util::StreamExt;
use serde_json::{Value, json};
use tower::ServiceExt;

use crate::http::fixture::{LOCAL, REMOTE, TestApp, TestResponse, handles, test_app_with_handles};
use crate::http::stream::{ScriptedApp, envelope, start_scripted_app};
use crate::support::{SECOND, until};

const CHAT: &str = "/v1/chat/completions";
const COMPLETIONS: &str = "/v1/completions";

/// Returns a request with a prompt that the scripted actor recognizes.
fn chat_request(prompt: &str) -> Value {
    json!({ "model": "auto", "messages": [{ "role": "user", "content": prompt }] })
}

/// Returns `body` merged with the keys of `extra`.
fn merge(mut body: Value, extra: Value) -> Value {
    for (key, value) in extra.as_object().unwrap() {
        body[key] = value.clone();
    }
    body
}

async fn post(app: &TestApp, path: &str, body: &Value) -> TestResponse {
    app.post(path, body.to_string()).await
}

/// Returns the payloads of all SSE `data:` lines, in order.
async fn sse_data(app: &TestApp, path: &str, body: &Value) -> Vec<String> {
    let mut request = app.request(Method::POST, path).body(Body::from(body.to_string())).unwrap();
    request.extensions_mut().insert(PeerAddr(LOCAL.parse().unwrap()));
    let response = app.router.clone().oneshot(request).await.unwrap();
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()[header::CONTENT_TYPE], "text/event-stream");
    let mut stream = response.into_body().into_data_stream();
    let mut text = Vec::new();
    while let Some(chunk) = stream.next().await {
        text.extend(chunk.unwrap());
    }
    let text = String::from_utf8(text).unwrap();
    assert!(text.ends_with("\n\n"), "{text:?}");
    let line = |line: &str| line.strip_prefix("data: ").unwrap().to_owned();
    text.split_terminator("\n\n").map(line).collect()
}

/// Returns the chunks of a stream that must end normally.
async fn chunks(app: &TestApp, path: &str, body: &Value) -> Vec<Value> {
    let mut lines = sse_data(app, path, body).await;
    assert_eq!(lines.pop().as_deref(), Some("[DONE]"));
    lines.iter().map(|line| serde_json::from_str(line).unwrap()).collect()
}

/// Removes the fields that vary between runs.
fn without_timestamp(mut answer: Value) -> Value {
    let created = answer["created"].take().as_u64().unwrap();
    assert!(created > 1_700_000_000, "seconds since the epoch");
    answer
}

fn bizra_extension() -> Value {
    json!({
        "tier": "Edge",
        "requested_tier": "Local",
        "degraded": true,
        "duration_ms": 3.0,
        "ttft_ms": 1.0,
        "times": bizra_domain::request_record::PhaseTimes::default(),
        "tokens_per_second": 2000.0,
        "salt": "02".repeat(16),
        "envelope_id": format!("pci_{}", "01".repeat(16)),
        "envelope": envelope(),
    })
}

const USAGE: &str = "{\"prompt_tokens\":1,\"completion_tokens\":3,\"total_tokens\":4}";

fn usage() -> Value {
    serde_json::from_str(USAGE).unwrap()
}

async fn post_non_streaming(app: &TestApp, path: &str, body: &Value) -> TestResponse {
    let request = app.request(Method::POST, path).header("x-request-id", "mine");
    let answer = app.send(request.body(Body::from(body.to_string())).unwrap(), LOCAL).await;
    assert_eq!(answer.status, 200, "{}", answer.json);
    assert_eq!(answer.headers["x-bizra-envelope"], format!("pci_{}", "01".repeat(16)));
    assert_eq!(answer.headers["x-request-id"], "mine");
    answer
}

#[tokio::test]
async fn a_completion_has_openais_shape_and_a_proof() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let text = "one \u{6f22}\n\ndata: three";
    let expected = json!({
        "id": format!("chatcmpl-{}", "01".repeat(16)), "object": "chat.completion", "created": null, "model": "scripted",
        "system_fingerprint": "blake3:00",
        "choices": [{
            "index": 0,
            "message": { "role": "assistant", "content": text, "refusal": null },
            "logprobs": null,
            "finish_reason": "stop",
        }],
        "usage": usage(),
        "bizra": bizra_extension(),
    });
    let answer = post_non_streaming(app, CHAT, &chat_request("count")).await;
    assert_eq!(without_timestamp(answer.json), expected);
    let expected = json!({
        "id": format!("cmpl-{}", "01".repeat(16)), "object": "text_completion", "created": null, "model": "scripted",
        "system_fingerprint": "blake3:00",
        "choices": [{ "index": 0, "text": text, "logprobs": null, "finish_reason": "stop" }],
        "usage": usage(),
        "bizra": bizra_extension(),
    });
    let answer =
        post_non_streaming(app, COMPLETIONS, &json!({ "model": "auto", "prompt": "count" })).await;
    assert_eq!(without_timestamp(answer.json), expected);
}

#[tokio::test]
async fn a_stream_sends_role_then_text_then_finish_reason_with_the_proof() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let body = merge(chat_request("count"), json!({ "stream": true, "model": null }));
    let chunks = chunks(app, CHAT, &body).await;
    let deltas: Vec<&Value> = chunks.iter().map(|it| &it["choices"][0]["delta"]).collect();
    let texts = ["one ", "\u{6f22}\n\n", "data: three"];
    assert_eq!(*deltas[0], json!({ "role": "assistant", "content": "" }));
    let expected: Vec<Value> = texts.iter().map(|text| json!({ "content": text })).collect();
    assert_eq!(deltas[1..4], expected.iter().collect::<Vec<_>>());
    assert_eq!(*deltas[4], json!({}));
    let (last, before) = chunks.split_last().unwrap();
    for chunk in before {
        assert_eq!(chunk["object"], "chat.completion.chunk");
        assert_eq!((&chunk["model"], &chunk["id"]), (&json!("auto"), &last["id"]));
        assert!(chunk.get("bizra").is_none() && chunk.get("usage").is_none());
        assert!(chunk["choices"][0]["finish_reason"].is_null());
    }
    assert_eq!(last["model"], "scripted", "the last chunk should name the model");
    assert_eq!(last["choices"][0]["finish_reason"], "stop");
    assert_eq!(last["bizra"]["envelope"], bizra_extension()["envelope"]);
    assert_eq!(last["bizra"]["envelope_id"], bizra_extension()["envelope_id"]);
}

#[tokio::test]
async fn a_stream_reports_usage_with_include_usage() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let extra = json!({ "stream": true, "stream_options": { "include_usage": true } });
    let completion_request = json!({ "model": "auto", "prompt": "count" });
    for (path, body) in [(CHAT, chat_request("count")), (COMPLETIONS, completion_request)] {
        let chunks = chunks(app, path, &merge(body, extra.clone())).await;
        let (last, before) = chunks.split_last().unwrap();
        assert!(before.iter().all(|chunk| chunk["usage"].is_null()), "{chunks:?}");
        assert_eq!((&last["usage"], &last["choices"]), (&usage(), &json!([])));
        assert_eq!(before.last().unwrap()["bizra"]["tier"], "Edge");
        if path == COMPLETIONS {
            let text: String =
                before.iter().map(|it| it["choices"][0]["text"].as_str().unwrap()).collect();
            assert_eq!(text, "one \u{6f22}\n\ndata: three");
            assert!(chunks.iter().all(|chunk| chunk["object"] == "text_completion"));
        }
    }
}

#[tokio::test]
async fn an_answer_without_text_is_streamed_as_well() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let chunks =
        chunks(app, CHAT, &merge(chat_request("nothing"), json!({ "stream": true }))).await;
    assert_eq!(chunks[0]["choices"][0]["delta"]["role"], "assistant");
    assert_eq!(chunks[1]["choices"][0]["finish_reason"], "stop");
    assert_eq!(chunks.len(), 2);
}

#[tokio::test]
async fn a_mid_stream_failure_is_reported_without_internal_details() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let lines =
        sse_data(app, CHAT, &merge(chat_request("fail later"), json!({ "stream": true }))).await;
    let last: Value = serde_json::from_str(lines.last().unwrap()).unwrap();
    let expected = json!({ "error": {
        "message": "the model failed while generating",
        "type": "server_error",
        "param": null,
        "code": "INFERENCE_FAILED",
    } });
    assert_eq!((&last["error"], last["request_id"].is_string()), (&expected["error"], true));
    assert_eq!(lines.len(), 3, "expected the role, one token and the error");
}

#[tokio::test]
async fn generation_stops_within_a_second_of_client_disconnect() {
    let ScriptedApp { app, cancelled, requests, .. } =
        &start_scripted_app(HttpLimits::default()).await;
    let body = merge(chat_request("hang"), json!({ "stream": true })).to_string();
    let mut request = app.request(Method::POST, CHAT).body(Body::from(body)).unwrap();
    request.extensions_mut().insert(PeerAddr(LOCAL.parse().unwrap()));
    let response = app.router.clone().oneshot(request).await.unwrap();
    let mut stream = response.into_body().into_data_stream();
    assert!(stream.next().await.is_some());
    drop(stream);
    tokio::time::timeout(SECOND, cancelled.notified()).await.expect("generation should stop");

    // The same for a non-streaming request.
    let wait_for_start = until(|| requests.lock().unwrap().len() == 2);
    tokio::select! {
        _ = app.post(CHAT, chat_request("hang").to_string()) => panic!("the request should not complete"),
        () = wait_for_start => {}
    }
    tokio::time::timeout(SECOND, cancelled.notified()).await.expect("generation should stop");
}

#[tokio::test]
async fn request_parameters_reach_the_node_unchanged() {
    let ScriptedApp { app, requests, .. } = &start_scripted_app(HttpLimits::default()).await;
    let body = json!({
        "model": "scripted",
        "messages": [
            { "role": "developer", "content": "be brief" },
            { "role": "user", "content": [{ "type": "text", "text": "what?" }] },
            { "role": "assistant", "content": "that.", "refusal": null, "annotations": [] },
            { "role": "system", "content": "be kind" },
            { "role": "user", "content": "count", "name": "ann" },
        ],
        "max_completion_tokens": 7, "temperature": 0, "top_p": 0.5, "seed": 3, "stop": ["a", "b"],
        "top_k": 40, "min_p": 0.05, "repetition_penalty": 1.1, "reasoning_effort": "low",
        "n": 1, "user": "ann", "store": false, "metadata": {}, "bizra": { "tier": "local" },
        "tools": [], "tool_choice": "auto", "response_format": { "type": "text" },
        "logprobs": false, "logit_bias": { "7": -100 }, "presence_penalty": 0.5, "frequency_penalty": -0.5,
        "parallel_tool_calls": true, "service_tier": "auto", "more": { "a": [1] },
    });
    assert_eq!(post(app, CHAT, &body).await.status, 200);
    let body = json!({
        "prompt": ["count"], "max_tokens": 100_000, "stop": ["", "a"], "echo": false, "seed": -1,
    });
    assert_eq!(post(app, COMPLETIONS, &body).await.status, 200);
    let requests = requests.lock().unwrap();
    let messages: Vec<_> = requests[0].messages().map(|it| (it.role, it.text)).collect();
    let expected = [
        (Role::System, "be brief"),
        (Role::User, "what?"),
        (Role::Assistant, "that."),
        (Role::System, "be kind"),
        (Role::User, "count"),
    ];
    assert_eq!(messages, expected);
    let request = &requests[0];
    assert_eq!((request.max_tokens, &*request.stop), (7, &["a", "b"].map(String::from)[..]));
    let sampling = SamplingParams {
        temperature: Some(0.0),
        top_p: Some(0.5),
        seed: Some(3),
        top_k: Some(40),
        min_p: Some(0.05),
        repeat_penalty: Some(1.1),
        frequency_penalty: Some(-0.5),
        presence_penalty: Some(0.5),
        logit_bias: [(7, -100.0)].into(),
    };
    assert_eq!((&request.sampling, request.reasoning_effort), (&sampling, Some("low")));
    assert_eq!(
        (request.model.as_deref(), request.kind()),
        (Some("scripted"), InferenceRequestKind::Chat)
    );
    assert_eq!(request.tier, Some("local".parse().unwrap()));
    assert_eq!(
        (requests[1].kind(), requests[1].task.prompt(), requests[1].max_tokens),
        (InferenceRequestKind::Completion, "count", 32_768)
    );
    assert_eq!(
        (&requests[1].model, requests[1].stop.as_slice()),
        (&None, ["a".to_owned()].as_slice())
    );
}

#[tokio::test]
async fn every_api_accepts_the_same_parameters() {
    let ScriptedApp { app, requests, .. } = &start_scripted_app(HttpLimits::default()).await;
    let messages = json!([{ "role": "user", "content": "count" }]);
    let params = json!({ "stop": ["a"], "max_tokens": 7, "bizra": { "tier": "local" } });
    let response_format =
        json!({ "response_format": { "type": "json_object", "schema": { "type": "object" } } });
    for (path, body) in [
        (CHAT, json!({ "messages": messages })),
        ("/v1/responses", json!({ "input": "count" })),
        ("/v1/messages", json!({ "messages": messages })),
    ] {
        assert_eq!(
            post(app, path, &merge(body.clone(), params.clone())).await.status,
            200,
            "{path}"
        );
        let request = requests.lock().unwrap().pop().unwrap();
        assert_eq!((request.max_tokens, &*request.stop), (7, &["a".to_owned()][..]), "{path}");
        assert_eq!(request.tier, Some("local".parse().unwrap()), "{path}");
        // The answer does not match the schema, which is a separate error.
        post(app, path, &merge(body, response_format.clone())).await;
        let request = requests.lock().unwrap().pop().unwrap();
        let schema = StructuredOutputFormat::JsonSchema(json!({ "type": "object" }));
        assert_eq!(request.format.as_deref(), Some(&schema), "{path}");
    }
}

#[tokio::test]
async fn models_are_listed_and_found_by_their_names() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let get = async |path: &str| {
        app.send(app.request(Method::GET, path).body(Body::empty()).unwrap(), LOCAL).await
    };
    let list = get("/v1/models").await;
    let auto = json!({
        "id": "auto", "object": "model", "created": 0, "owned_by": "bizra", "type": "model",
        "display_name": "auto", "created_at": "1970-01-01T00:00:00.000Z", "bizra": null,

    });
    assert_eq!((list.status, &list.json["object"]), (200, &json!("list")));
    assert_eq!(list.json["data"][0], auto);
    let scripted = &list.json["data"][1];
    assert_eq!((&scripted["id"], &scripted["object"]), (&json!("hub/s:latest"), &json!("model")));
    assert_eq!((&scripted["created"], &scripted["owned_by"]), (&json!(1), &json!("edge")));
    assert_eq!(scripted["bizra"]["tier"], "Edge");
    assert_eq!(list.json["data"].as_array().unwrap().len(), 2, "one name is listed once");
    assert_eq!(get("/v1/models/auto").await.json, auto);
    for path in ["/v1/models/hub%2Fs:latest", "/v1/models/hub%2Fs"] {
        let found = get(path).await;
        assert_eq!((found.status, &found.json), (200, scripted), "{path}");
    }
}

#[tokio::test]
async fn the_api_key_is_ignored_locally_and_is_the_token_remotely() {
    let settings = crate::support::settings();
    for (mode, peer, key, is_authorized) in [
        (AuthMode::Local, LOCAL, "sk-anything", true),
        (AuthMode::Local, REMOTE, "sk-anything", false),
        (AuthMode::Local, REMOTE, "token", true),
        (AuthMode::Token, LOCAL, "sk-anything", false),
        (AuthMode::Token, LOCAL, "token", true),
    ] {
        let limits =
            HttpLimits { generate_timeout: Duration::from_millis(50), ..HttpLimits::default() };
        let limits = HttpLimits { request_timeout: Duration::from_millis(50), ..limits };
        let app = test_app_with_handles(
            handles(&settings.metrics),
            settings.metrics.clone(),
            mode,
            limits,
        );
        for (method, path) in [(Method::POST, CHAT), (Method::GET, "/v1/models")] {
            let mut request = app.request(method, path).body(chat_request("a").to_string().into());
            if key != "token" {
                let headers = request.as_mut().unwrap().headers_mut();
                headers.insert(header::AUTHORIZATION, format!("Bearer {key}").parse().unwrap());
            }
            let answer = app.send(request.unwrap(), peer).await;
            let case = format!("{mode:?} {peer} {key}: {}", answer.json);
            assert_eq!(answer.status, if is_authorized { 504 } else { 401 }, "{case}");
            let code = if is_authorized { "TIMEOUT" } else { "invalid_api_key" };
            assert_eq!(answer.json["error"]["code"], code, "{case}");
        }
    }
}
