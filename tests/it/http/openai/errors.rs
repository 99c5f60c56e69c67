//! Tests that every error under `/v1` has the format that OpenAI clients expect.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::rate_limit::RequestRateLimits;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::{CHAT, COMPLETIONS, chat_request, merge, post};
use crate::http::fixture::{LOCAL, REMOTE, TestResponse, test_app_with};
use crate::http::stream::{ScriptedApp, start_scripted_app};

/// Asserts the error format; returns the status, param and code.
#[track_caller]
fn parse_error(answer: &TestResponse) -> (u16, &str, &str) {
    let json = &answer.json;
    let error = json["error"].as_object().unwrap_or_else(|| panic!("no error: {json}"));
    assert!(json.as_object().unwrap().len() == 2 && json["request_id"].is_string(), "{json}");
    let keys: Vec<&str> = error.keys().map(String::as_str).filter(|key| *key != "bizra").collect();
    assert_eq!(keys.len(), 4, "{json}");
    assert!(error["message"].as_str().is_some_and(|message| !message.is_empty()), "{json}");
    let kind = match answer.status {
        401 => "authentication_error",
        403 => "permission_error",
        429 => "rate_limit_error",
        400..500 => "invalid_request_error",
        _ => "server_error",
    };
    assert_eq!(error["type"], kind, "{json}");
    assert!(answer.headers.contains_key("x-request-id"));
    assert_eq!(answer.headers[header::CONTENT_TYPE], "application/json");
    let may_retry = matches!(answer.status, 429 | 503);
    assert_eq!(answer.headers.contains_key(header::RETRY_AFTER), may_retry, "{json}");
    assert!(error["param"].is_null() || error["param"].as_str().is_some_and(|it| !it.is_empty()));
    let param = error["param"].as_str().unwrap_or_default();
    (answer.status, param, error["code"].as_str().unwrap())
}

#[tokio::test]
async fn an_invalid_request_is_rejected_with_its_parameter() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let user = |content: Value| json!([{ "role": "user", "content": content }]);
    let image = json!([{ "type": "image_url", "image_url": { "url": "data:," } }]);
    let cases = [
        (json!({ "messages": null }), "messages", "INVALID_FIELD"),
        (json!({ "messages": [] }), "messages", "INVALID_FIELD"),
        (json!({ "messages": user(json!(" ")) }), "messages", "EMPTY_PROMPT"),
        (
            json!({ "messages": user(json!("a".repeat((8 << 20) + 1))) }),
            "messages",
            "context_length_exceeded",
        ),
        (
            json!({ "messages": vec![json!({ "role": "user", "content": "a" }); 8194] }),
            "messages",
            "context_length_exceeded",
        ),
        (json!({ "messages": user(image) }), "messages[0].content[0].image_url", "INVALID_FIELD"),
        (
            json!({ "messages": [{ "role": "tool", "content": "a" }] }),
            "messages[0].tool_call_id",
            "INVALID_FIELD",
        ),
        (json!({ "messages": [{ "role": 1 }] }), "messages[0].role", "INVALID_FIELD"),
        (json!({ "model": 1 }), "model", "INVALID_FIELD"),
        (json!({ "model": "" }), "model", "OUT_OF_RANGE"),
        (json!({ "model": "gpt-5" }), "model", "model_not_found"),
        (json!({ "max_tokens": 0 }), "max_tokens", "OUT_OF_RANGE"),
        (json!({ "max_tokens": "7" }), "max_tokens", "INVALID_FIELD"),
        (json!({ "max_tokens": 1, "max_completion_tokens": 2 }), "max_tokens", "OUT_OF_RANGE"),
        (json!({ "temperature": 2.1 }), "temperature", "OUT_OF_RANGE"),
        (json!({ "top_p": 1.1 }), "top_p", "OUT_OF_RANGE"),
        (json!({ "presence_penalty": -2.1 }), "presence_penalty", "OUT_OF_RANGE"),
        (json!({ "repetition_penalty": 0 }), "repeat_penalty", "OUT_OF_RANGE"),
        (json!({ "seed": -2 }), "seed", "OUT_OF_RANGE"),
        (json!({ "n": 9 }), "n", "OUT_OF_RANGE"),
        (json!({ "n": 2, "stream": true }), "n", "unsupported_parameter"),
        (json!({ "logit_bias": { "7": 101 } }), "logit_bias", "OUT_OF_RANGE"),
        (json!({ "logit_bias": { "a": 1 } }), "logit_bias", "INVALID_FIELD"),
        (json!({ "logprobs": true, "top_logprobs": 21 }), "top_logprobs", "OUT_OF_RANGE"),
        (json!({ "top_logprobs": 2 }), "top_logprobs", "INVALID_FIELD"),
        (json!({ "reasoning_effort": "much" }), "reasoning_effort", "OUT_OF_RANGE"),
        (json!({ "stop": 1 }), "stop", "INVALID_FIELD"),
        (json!({ "stop": ["a", 1] }), "stop", "INVALID_FIELD"),
        (json!({ "stream": "yes" }), "stream", "INVALID_FIELD"),
        (
            json!({ "stream": true, "stream_options": { "include_usage": 1 } }),
            "stream_options.include_usage",
            "INVALID_FIELD",
        ),
        (json!({ "bizra": { "tier": "cloud" } }), "bizra.tier", "UNKNOWN_TIER"),
    ];
    for (extra, param, code) in cases {
        let status = if code == "model_not_found" { 404 } else { 400 };
        let answer = post(app, CHAT, &merge(chat_request("count"), extra.clone())).await;
        assert_eq!(parse_error(&answer), (status, param, code), "{:.200}", extra.to_string());
    }
    let text = json!({ "prompt": "count" });
    let cases = [
        (json!({ "prompt": null }), "prompt", "INVALID_FIELD"),
        (json!({ "prompt": ["a", "b"] }), "prompt", "INVALID_FIELD"),
        (json!({ "prompt": [1, 2] }), "prompt", "INVALID_FIELD"),
        (json!({ "prompt": "" }), "prompt", "EMPTY_PROMPT"),
        (json!({ "logprobs": 21 }), "logprobs", "OUT_OF_RANGE"),
        (json!({ "logprobs": 1, "max_tokens": 0 }), "max_tokens", "OUT_OF_RANGE"),
    ];
    for (extra, param, code) in cases {
        let answer = post(app, COMPLETIONS, &merge(text.clone(), extra.clone())).await;
        assert_eq!(parse_error(&answer), (400, param, code), "{extra}");
    }
    let without_messages = post(app, CHAT, &json!({ "model": "auto" })).await;
    assert_eq!(parse_error(&without_messages), (400, "messages", "INVALID_FIELD"));
}

#[tokio::test]
async fn every_api_reports_an_invalid_field_by_its_own_field_name() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let chat = |prompt: &str| json!({ "messages": [{ "role": "user", "content": prompt }] });
    let schema = |schema: Value| json!({ "type": "json_schema", "schema": schema });
    let questions =
        |state: &str| json!({ "state": state, "questions": { "q": { "type": "noul" } } });
    let cases = [
        (CHAT, chat("too long"), "messages"),
        (CHAT, chat("unable"), "grammar"),
        (CHAT, merge(chat("a"), json!({ "reasoning_effort": "much" })), "reasoning_effort"),
        ("/v1/responses", json!({ "input": "too long" }), "input"),
        ("/v1/responses", json!({ "input": "unable" }), "grammar"),
        ("/v1/responses", json!({ "input": "a", "max_output_tokens": 0 }), "max_output_tokens"),
        (
            "/v1/responses",
            json!({ "input": "a", "reasoning": { "effort": "much" } }),
            "reasoning.effort",
        ),
        (
            "/v1/responses",
            json!({ "input": "a", "text": { "format": schema(json!(7)) } }),
            "text.format",
        ),
        ("/v1/messages", chat("too long"), "messages"),
        ("/v1/messages", chat("unable"), "grammar"),
        ("/v1/messages", merge(chat("a"), json!({ "max_tokens": 0 })), "max_tokens"),
        (
            "/v1/messages",
            merge(chat("a"), json!({ "output_config": { "effort": "much" } })),
            "output_config.effort",
        ),
        (
            "/v1/messages",
            merge(chat("a"), json!({ "output_config": { "format": schema(json!(7)) } })),
            "output_config.format",
        ),
        (
            "/v1/messages",
            merge(chat("a"), json!({ "output_config": { "format": { "type": "json_object" } } })),
            "output_config.format.type",
        ),
        ("/api/chat", chat("too long"), "messages"),
        ("/api/chat", chat("unable"), "options.grammar"),
        ("/api/chat", merge(chat("a"), json!({ "format": 7 })), "format"),
        ("/api/chat", merge(chat("a"), json!({ "think": "much" })), "think"),
        (
            "/api/chat",
            merge(chat("a"), json!({ "options": { "num_predict": 0 } })),
            "options.num_predict",
        ),
        (
            "/api/chat",
            merge(chat("a"), json!({ "options": { "temperature": "a" } })),
            "options.temperature",
        ),
        ("/api/chat", merge(chat("a"), json!({ "options": { "echo": true } })), "options.echo"),
        ("/api/chat", merge(chat("a"), json!({ "grammar": "root ::= \"a\"" })), "grammar"),
        ("/api/generate", json!({ "prompt": "too long" }), "prompt"),
        ("/v1/systemone", questions(&"a".repeat((8 << 20) + 1)), "state"),
        ("/v1/systemone", merge(questions("a"), json!({ "model": "gpt-5" })), "model"),
    ];
    for (path, body, field) in cases {
        let body =
            if path.starts_with("/api") { merge(body, json!({ "stream": false })) } else { body };
        let answer = post(app, path, &body).await;
        let error = &answer.json["error"];
        let names_field = match error["param"].as_str() {
            Some(param) => param == field,
            // In formats without a `param` field, the message starts with the field name.
            None => {
                let message = error["message"].as_str().or(error.as_str()).unwrap_or_default();
                message
                    .trim_start_matches("prompt is too long: ")
                    .starts_with(&format!("{field}: "))
            }
        };
        assert!(names_field, "{path} {field}: {}", answer.json);
    }
}

#[tokio::test]
async fn typed_questions_are_forwarded_unchanged_and_answered_with_a_proof() {
    let ScriptedApp { app, requests, .. } = &start_scripted_app(HttpLimits::default()).await;
    let question = json!({ "type": "choice", "criteria": { "b": null, "a": null } });
    let body = json!({ "state": "s", "questions": { "q": question }, "model": "auto" });
    let answer = post(app, "/v1/systemone", &body).await;
    assert_eq!(answer.status, 200, "{}", answer.json);
    assert_eq!(answer.json["answers"]["q"]["noul"], 0.5);
    assert_eq!(answer.json["usage"]["input_tokens"], 1);
    assert!(answer.json["bizra"]["envelope"].is_object());
    let request = requests.lock().unwrap().pop().unwrap();
    let prompt =
        r#"{"state":"s","questions":{"q":{"type":"choice","criteria":{"b":null,"a":null}}}}"#;
    assert_eq!(
        (request.task.prompt(), request.kind(), request.model),
        (prompt, InferenceRequestKind::Decision, None)
    );
}

/// Covers, on every API, values that clients send as defaults and values that ask for another kind of response.
#[tokio::test]
async fn an_unsupported_parameter_is_ignored_if_harmless_and_otherwise_rejected() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let tools = json!([{ "type": "function", "function": { "name": "f" } }]);
    let cases = [
        ("functions", json!([]), json!([{ "name": "f" }])),
        ("modalities", json!(["text"]), json!(["text", "audio"])),
        ("prompt_logprobs", json!(null), json!(2)),
        ("return_token_ids", json!(false), json!(true)),
        ("options", json!({}), json!({ "num_ctx": 4096 })),
    ];
    let native_path = "/api/v1/inference/generate";
    let requests = [(CHAT, chat_request("count")), (COMPLETIONS, json!({ "prompt": "count" }))];
    for (name, harmless, unsupported_value) in cases {
        for (path, body) in &requests {
            let answer = post(app, path, &merge(body.clone(), json!({ name: harmless }))).await;
            assert_eq!(answer.status, 200, "{path} {name}: {}", answer.json);
            let answer =
                post(app, path, &merge(body.clone(), json!({ name: unsupported_value }))).await;
            assert_eq!(parse_error(&answer), (400, name, "unsupported_parameter"), "{path}");
        }
        let answer =
            post(app, native_path, &json!({ "prompt": "count", name: unsupported_value })).await;
        answer.assert_error(400, "UNSUPPORTED_PARAMETER");
    }
    for (name, unsupported_value) in [("tools", tools.clone()), ("tool_choice", json!("required"))]
    {
        let text = merge(json!({ "prompt": "count" }), json!({ name: unsupported_value }));
        assert_eq!(
            parse_error(&post(app, COMPLETIONS, &text).await),
            (400, name, "unsupported_parameter")
        );
    }
    for harmless in [
        json!({ "tools": tools, "tool_choice": "none" }),
        json!({ "stream_options": { "include_usage": true } }),
        json!({ "repeat_last_n": 256 }),
        json!({ "user": "ann", "store": true, "service_tier": "auto", "prompt_cache_key": "a" }),
    ] {
        let answer = post(app, CHAT, &merge(chat_request("count"), harmless)).await;
        assert_eq!(answer.status, 200, "{}", answer.json);
    }
}

#[tokio::test]
async fn inference_errors_have_the_same_shape() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let stream = |body: Value| merge(body, json!({ "stream": true }));
    let unavailable = (503, "", "INFERENCE_UNAVAILABLE");
    for (body, expected) in [
        (chat_request("fail"), unavailable),
        (stream(chat_request("fail")), unavailable),
        (chat_request("fail later"), (500, "", "INFERENCE_FAILED")),
        (chat_request("too long"), (400, "messages", "context_length_exceeded")),
    ] {
        assert_eq!(parse_error(&post(app, CHAT, &body).await), expected, "{body}");
    }
    for body in [chat_request("refuse"), stream(chat_request("refuse"))] {
        let answer = post(app, CHAT, &body).await;
        assert_eq!(parse_error(&answer), (403, "", "CONSTITUTION_VIOLATION"));
        let bizra = json!({ "code": "RejectGateIhsan", "receipt": { "passed": false } });
        assert_eq!(answer.json["error"]["bizra"], bizra);
    }
}

#[tokio::test]
async fn framework_rejections_have_the_same_shape() {
    let ScriptedApp { app, .. } = &start_scripted_app(HttpLimits::default()).await;
    let large = "a".repeat(33 << 20);
    let body = |text: &str| Body::from(text.to_owned());
    for (method, path, content_type, text, expected) in [
        (Method::GET, "/v1", "", "", (404, "", "unknown_url")),
        (Method::GET, "/v1/none", "", "", (404, "", "unknown_url")),
        (Method::GET, CHAT, "", "", (405, "", "METHOD_NOT_ALLOWED")),
        (Method::DELETE, "/v1/models/a", "", "", (405, "", "METHOD_NOT_ALLOWED")),
        (Method::GET, "/v1/models/%ff", "", "", (400, "", "INVALID_PATH")),
        (Method::GET, "/v1/models/none", "", "", (404, "model", "model_not_found")),
        (Method::POST, CHAT, "text/plain", "{}", (415, "", "UNSUPPORTED_MEDIA_TYPE")),
        (Method::POST, CHAT, "", "{", (400, "", "INVALID_JSON")),
        (Method::POST, CHAT, "", "{\"n\":1,\"n\":1}", (400, "", "INVALID_JSON")),
        (Method::POST, CHAT, "", "[]", (400, "", "INVALID_FIELD")),
        (Method::POST, CHAT, "", "", (400, "", "INVALID_JSON")),
        (Method::POST, COMPLETIONS, "", &large, (413, "", "BODY_TOO_LARGE")),
    ] {
        let mut request = app.request(method.clone(), path).body(body(text)).unwrap();
        if !content_type.is_empty() {
            request.headers_mut().insert(header::CONTENT_TYPE, content_type.parse().unwrap());
        }
        let answer = app.send(request, LOCAL).await;
        assert_eq!(parse_error(&answer), expected, "{method} {path} {text:.20}");
        assert_eq!(answer.headers.contains_key(header::ALLOW), expected.0 == 405);
    }
    let foreign =
        app.request(Method::GET, "/v1/models").header(header::ORIGIN, "https://evil.example");
    let answer = app.send(foreign.body(Body::empty()).unwrap(), LOCAL).await;
    assert_eq!(parse_error(&answer), (403, "", "ORIGIN_FORBIDDEN"));
}

#[tokio::test(start_paused = true)]
async fn rate_limit_timeout_and_auth_errors_have_the_same_shape() {
    let rates =
        RequestRateLimits { act: 1, read: 1, burst_seconds: 1, ..RequestRateLimits::default() };
    let app = test_app_with(AuthMode::Local, HttpLimits { rates, ..HttpLimits::default() });
    for (method, path) in [(Method::POST, CHAT), (Method::GET, "/v1/models")] {
        let send = async || {
            let mut request = app.request(method.clone(), path).body(Body::from("{}")).unwrap();
            request.headers_mut().remove(header::AUTHORIZATION);
            app.send(request, REMOTE).await
        };
        assert_eq!(parse_error(&send().await), (401, "", "invalid_api_key"));
        assert_eq!(parse_error(&send().await), (429, "", "rate_limit_exceeded"));
    }
    let no_capacity = HttpLimits { requests_max: 0, ..HttpLimits::default() };
    let answer = post(&test_app_with(AuthMode::Local, no_capacity), CHAT, &chat_request("a")).await;
    assert_eq!(parse_error(&answer), (503, "", "OVERLOADED"));
    let short_timeout =
        HttpLimits { generate_timeout: Duration::from_millis(20), ..HttpLimits::default() };
    let answer =
        post(&test_app_with(AuthMode::Local, short_timeout), CHAT, &chat_request("a")).await;
    assert_eq!(parse_error(&answer), (504, "", "TIMEOUT"));
}

fn json_value() -> impl Strategy<Value = Value> {
    let leaf = prop_oneof![
        Just(Value::Null),
        any::<bool>().prop_map(Value::from),
        (-9i64..9).prop_map(Value::from),
        (-3.0..3.0f64).prop_map(Value::from),
        "[a-z\u{e9}\u{1f600} ]{0,8}".prop_map(Value::from),
        prop_oneof!["user", "system", "assistant", "text", "auto", "none"].prop_map(Value::from),
    ];
    let key = prop_oneof!["role", "content", "type", "text", "tier", "include_usage", "[a-z]{0,4}"];
    leaf.prop_recursive(4, 24, 4, move |inner| {
        prop_oneof![
            proptest::collection::vec(inner.clone(), 0..4).prop_map(Value::from),
            proptest::collection::btree_map(key.clone(), inner, 0..4)
                .prop_map(|map| Value::Object(map.into_iter().collect())),
        ]
    })
}

fn request_strategy() -> impl Strategy<Value = Value> {
    const KEYS: [&str; 20] = [
        "model",
        "messages",
        "prompt",
        "max_tokens",
        "max_completion_tokens",
        "temperature",
        "top_p",
        "seed",
        "stop",
        "n",
        "stream",
        "stream_options",
        "bizra",
        "tools",
        "logprobs",
        "echo",
        "response_format",
        "logit_bias",
        "presence_penalty",
        "user",
    ];
    let message = (prop_oneof!["user", "system", "assistant", "tool"], json_value())
        .prop_map(|(role, content)| json!({ "role": role, "content": content }));
    let messages = proptest::collection::vec(message, 0..4).prop_map(Value::from);
    let value = prop_oneof![3 => json_value(), 1 => messages];
    let keys = proptest::sample::select(KEYS.to_vec()).prop_map(str::to_owned);
    proptest::collection::btree_map(keys, value, 0..6)
        .prop_map(|map| Value::Object(map.into_iter().collect()))
}

#[test]
fn no_input_causes_an_internal_error() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let running = runtime.block_on(start_scripted_app(HttpLimits::default()));
    proptest!(|(body in prop_oneof![3 => request_strategy(), 1 => json_value()])| {
        for path in [CHAT, COMPLETIONS] {
            let answer = runtime.block_on(post(&running.app, path, &body));
            prop_assert!(matches!(answer.status, 200 | 400 | 404), "{}: {body}", answer.status);
            if answer.status != 200 {
                parse_error(&answer);
            }
        }
    });
}
