//! Tests that providers get requests in the client's own API, and that gates, redaction, metering and proofs cover them.
//! `tests/providers` replays real traffic.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};

use crate::openai::mock::{Chunk, Script, done, event, finish, text_chunk};
use crate::redaction::{mark_external, payload, placeholders, secret_token, stream_request};
use crate::support::scripted::{
    CHAT, MESSAGES, OLLAMA, RESPONSES, ScriptedNode, body, scripted_node, user,
};

const APIS: [&str; 3] = [CHAT, RESPONSES, MESSAGES];

/// Starts a node whose model is at a provider with the API at `path`.
pub(crate) async fn provider_node(path: &str) -> ScriptedNode {
    let setup = scripted_node(true, |config| {
        mark_external(config);
        if path == MESSAGES {
            config.inference.anthropic = std::mem::take(&mut config.inference.openai);
        }
    })
    .await;
    setup.mock.has_responses_api.store(true, std::sync::atomic::Ordering::Relaxed);
    setup
}

pub(crate) fn hello(path: &str) -> Value {
    body(path, json!([user("Hello.")]))
}

pub(crate) fn with(mut body: Value, fields: Value) -> Value {
    body.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
    body
}

/// Builds the events of an answer with `text`, one character at a time, then an event of an unknown kind with the
/// string `unknown`, and then a call of each tool with the argument `text`.
fn answer_events(path: &str, text: &str, unknown: &str, tools: &[&str]) -> Vec<Chunk> {
    let arguments = json!({ "content": text }).to_string();
    let mut events = Vec::new();
    match path {
        CHAT => {
            events.extend(
                text.chars().map(|it| json!({ "choices": [{ "delta": { "content": it } }] })),
            );
            events.push(json!({ "choices": [{ "delta": { "x_unknown": unknown } }] }));
            for (index, name) in tools.iter().enumerate() {
                let function = json!({ "name": name, "arguments": arguments });
                let calls = json!([{ "index": index, "id": name, "function": function }]);
                events.push(json!({ "choices": [{ "delta": { "tool_calls": calls } }] }));
            }
            events.push(json!({ "choices": [{ "delta": {}, "finish_reason": "stop" }] }));
        }
        RESPONSES => {
            events.push(json!({ "type": "response.created", "response": { "id": "resp_1" } }));
            events.extend(
                text.chars().map(|it| json!({ "type": "response.output_text.delta", "delta": it })),
            );
            events.push(json!({ "type": "response.output_text.done", "text": text }));
            events.push(json!({ "type": "response.x_unknown", "note": unknown }));
            events.extend(tools.iter().map(|name| {
                let item = json!({ "type": "function_call", "call_id": name, "name": name, "arguments": arguments });
                json!({ "type": "response.output_item.done", "item": item })
            }));
            events.push(json!({ "type": "response.completed", "response": { "id": "resp_1", "output": [] } }));
        }
        _ => {
            let start = |index: usize, block: Value| json!({ "type": "content_block_start", "index": index, "content_block": block });
            events.push(json!({ "type": "message_start", "message": { "content": [] } }));
            events.push(start(0, json!({ "type": "text", "text": "" })));
            events.extend(text.chars().map(|it| {
                json!({ "type": "content_block_delta", "index": 0, "delta": { "type": "text_delta", "text": it } })
            }));
            events.push(start(1, json!({ "type": "x_unknown", "note": unknown })));
            events.extend(tools.iter().zip(2..).map(|(name, index)| {
                start(index, json!({ "type": "tool_use", "id": name, "name": name, "input": { "content": text } }))
            }));
            events.extend([
                json!({ "type": "message_delta", "delta": {} }),
                json!({ "type": "message_stop" }),
            ]);
        }
    }
    events.iter().map(event).collect()
}

fn script_answer(setup: &ScriptedNode, path: &str) {
    setup.mock.script(Script::Stream(answer_events(path, "ok", "", &[])));
}

#[tokio::test]
async fn a_secret_in_an_unknown_field_is_redacted_and_restored_only_where_allowed() {
    for path in APIS {
        let (setup, secret) = (provider_node(path).await, secret_token(1));
        setup.mock.script(Script::Reply(Box::new(move |request| {
            answer_events(
                path,
                &format!("<{}>", placeholders(request)[0]),
                "kept",
                &["Write", "Bash"],
            )
        })));
        let request = with(hello(path), json!({ "x_unknown": [{ "note": secret }] }));
        let (text, stream) = stream_request(&setup, path, request).await;
        let sent = setup.mock.request_at(0);
        assert_eq!(sent["x_unknown"][0]["note"], placeholders(&sent)[0]);
        assert_eq!(text, format!("<{secret}>"), "{stream}");
        let (write, bash) = stream
            [stream.find("Write").unwrap()..stream.find("\"bizra\"").unwrap()]
            .split_once("bizra_blocked_call")
            .unwrap();
        assert!(
            write.contains(&secret)
                && !bash.contains(&secret)
                && !stream.contains("BZR_")
                && stream.contains("kept"),
            "{stream}"
        );
        assert_eq!(payload(&setup, &stream).await["egress"][0]["unrestored_calls"], 1);
        setup.node.shutdown().await;
    }
}

#[tokio::test]
async fn a_new_credential_reaches_the_client_in_no_event() {
    for path in APIS {
        let (setup, secret) = (provider_node(path).await, secret_token(1));
        for (text, unknown) in [(&*format!("It is {secret}"), ""), ("Here:", &*secret)] {
            setup.mock.script(Script::Stream(answer_events(path, text, unknown, &["Write"])));
            let (received, stream) = stream_request(&setup, path, hello(path)).await;
            assert!(
                received.len() <= "It is sk_live".len() && !stream.contains(&secret),
                "{stream}"
            );
            assert!(stream.contains("the gates refused") && !stream.contains("Write"), "{stream}");
        }
        setup.node.shutdown().await;
    }
}

#[tokio::test]
async fn the_gates_check_an_unknown_field_of_the_request() {
    let setup = provider_node(CHAT).await;
    script_answer(&setup, CHAT);
    let (_, response) =
        setup.client.post(CHAT, &with(hello(CHAT), json!({ "x_unknown": "Hello again." }))).await;
    assert!(response["bizra"]["envelope"].to_string().contains("other_input"), "{response}");
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_file_is_sent_as_it_came_only_if_it_is_known_to_hold_no_secret() {
    let setup = provider_node(CHAT).await;
    let secret = secret_token(1);
    let file =
        |bytes: &[u8]| json!({ "type": "file", "file": { "file_data": STANDARD.encode(bytes) } });
    let files =
        [file(b"harmless"), file(secret.as_bytes()), file(&[&[0xff], secret.as_bytes()].concat())];
    let (_, sent) = setup.round_trip(CHAT, &body(CHAT, json!([user(json!(files))]))).await;
    let parts = &sent["messages"][0]["content"];
    assert_eq!(parts[0], files[0]);
    assert!(parts[1]["text"].as_str().unwrap().contains("BZR_SECRET_"), "{parts}");
    assert!(parts[2]["text"].as_str().unwrap().contains("could not be checked"), "{parts}");
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_provider_gets_a_limit_only_from_the_client_or_a_budget() {
    let setup = provider_node(CHAT).await;
    for (name, budget, expected) in [
        ("rich", 10_000_000, Value::Null),
        ("poor", 100_000, json!(32_768)),
        ("poorest", 900, json!(900)),
    ] {
        let (_, key) = setup
            .client
            .post(&format!("/api/v1/keys/{name}"), &json!({ "tokens_per_day": budget }))
            .await;
        for path in [CHAT, OLLAMA] {
            script_answer(&setup, CHAT);
            let request = setup.request(path).bearer_auth(key["secret"].as_str().unwrap());
            let response =
                request.body(hello(path).to_string()).send().await.unwrap().text().await.unwrap();
            let sent = setup.mock.requests.lock().unwrap().pop().expect(&response).0;
            assert!(sent.get("cache_salt").is_none(), "{sent}");
            assert_eq!(
                payload(&setup, &response).await["parameters"]["max_tokens"],
                sent["max_tokens"]
            );
            assert!(
                sent["max_tokens"] == expected || name == "poorest" && path == OLLAMA,
                "{sent}"
            );
        }
    }
    setup.node.shutdown().await;
}

#[tokio::test]
async fn hosted_tools_are_left_out_when_they_could_exceed_a_budget() {
    for (path, tool) in [(RESPONSES, "web_search"), (MESSAGES, "web_fetch_20250910")] {
        let setup = provider_node(path).await;
        for (name, budget, is_sent) in [("rich", 10_000_000, true), ("poor", 2_000, false)] {
            let (_, key) = setup
                .client
                .post(&format!("/api/v1/keys/{name}"), &json!({ "tokens_per_day": budget }))
                .await;
            script_answer(&setup, path);
            let body = with(hello(path), json!({ "stream": true, "tools": [{ "type": tool }] }));
            let request = setup.request(path).bearer_auth(key["secret"].as_str().unwrap());
            let stream = request.body(body.to_string()).send().await.unwrap().text().await.unwrap();
            let sent = setup.mock.requests.lock().unwrap().pop().expect(&stream).0;
            assert_eq!(
                (sent.get("tools").is_some(), !stream.contains(tool)),
                (is_sent, is_sent),
                "{stream}"
            );
        }
        setup.node.shutdown().await;
    }
}

#[tokio::test]
async fn a_providers_error_keeps_its_status_cause_and_delay_in_every_api() {
    let setup = provider_node(CHAT).await;
    for path in [CHAT, RESPONSES, MESSAGES, OLLAMA] {
        for (status, code, headers) in [
            (401, "invalid_api_key", &[][..]),
            (402, "no_credit", &[]),
            (429, "insufficient_quota", &[]),
            (429, "rate_limit_exceeded", &[("retry-after", "40")]),
        ] {
            let error = json!({ "error": { "message": "The cause, for sk-right.", "code": code } });
            setup.mock.script(Script::Answer(status, headers, error.to_string()));
            let request = with(hello(path), json!({ "stream": path == CHAT }));
            let response = setup.request(path).body(request.to_string()).send().await.unwrap();
            let delay =
                response.headers().get("retry-after").map(|it| it.to_str().unwrap().to_owned());
            assert_eq!(
                (response.status().as_u16(), delay.as_deref()),
                (status, headers.first().map(|it| it.1))
            );
            let text = response.text().await.unwrap();
            assert!(text.contains("The cause") && !text.contains("sk-right"), "{text}");
            assert_eq!(text.contains(code), [CHAT, RESPONSES].contains(&path), "{text}");
        }
    }
    assert_eq!(setup.mock.requests.lock().unwrap().len(), 16, "none is sent twice");
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_refusal_is_an_answer_in_every_api() {
    let setup = provider_node(MESSAGES).await;
    for (path, pointer, expected) in [
        (MESSAGES, "/stop_reason", "refusal"),
        (CHAT, "/choices/0/finish_reason", "content_filter"),
        (RESPONSES, "/incomplete_details/reason", "content_filter"),
    ] {
        setup.mock.script(Script::Answer(
            200,
            &[],
            json!({ "content": [], "stop_reason": "refusal" }).to_string(),
        ));
        let (_, response) = setup.client.post(path, &hello(path)).await;
        assert_eq!(response.pointer(pointer), Some(&json!(expected)), "{response}");
    }
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_parameter_that_the_server_rejected_is_reported_and_not_signed() {
    let setup = scripted_node(false, |_| {}).await;
    setup.mock.script(Script::Answer(
        400,
        &[],
        json!({ "error": "unknown field reasoning_effort" }).to_string(),
    ));
    let (response, _) =
        setup.round_trip(CHAT, &with(hello(CHAT), json!({ "reasoning_effort": "high" }))).await;
    assert_eq!(response["bizra"]["substitutions"][0]["type"], "reasoning_effort");
    assert!(
        response["bizra"]["envelope"]["payload"]["parameters"].get("reasoning_effort").is_none()
    );
    setup.node.shutdown().await;
}

#[tokio::test]
async fn the_proof_covers_unknown_fields_and_requests_that_cannot_be_translated() {
    let setup = provider_node(CHAT).await;
    for field in ["x_unknown", "web_search_options"] {
        let request = |value: u8| with(hello(CHAT), json!({ field: { "a": value } }));
        let (response, sent) = setup.round_trip(CHAT, &request(1)).await;
        assert_eq!(sent, request(1));
        let path = format!(
            "/api/v1/pci/envelope/{}/bundle",
            response["bizra"]["envelope_id"].as_str().unwrap()
        );
        for (value, expected) in [(1, 200), (2, 400)] {
            let (status, bundle) =
                setup.client.post(&path, &json!({ "request": request(value) })).await;
            assert_eq!(status, expected, "{bundle}");
        }
    }
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_request_that_cannot_be_translated_gets_its_reason_from_any_other_backend() {
    let setup = scripted_node(false, |config| {
        let mut provider = config.inference.openai[0].clone();
        (provider.name, provider.external) = ("provider".into(), Some(true));
        config.inference.openai.push(provider);
    })
    .await;
    // The local server has the model too, so the provider may not see the request.
    let (status, error) =
        setup.client.post(CHAT, &with(hello(CHAT), json!({ "web_search_options": {} }))).await;
    assert_eq!((status, &error["error"]["param"]), (400, &json!("web_search_options")), "{error}");
    assert!(setup.mock.requests.lock().unwrap().is_empty());
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_provider_without_the_responses_api_gets_a_chat_with_the_privacy_settings() {
    let setup = scripted_node(false, mark_external).await;
    let (_, sent) = setup
        .round_trip(RESPONSES, &with(hello(RESPONSES), json!({ "provider": { "zdr": true } })))
        .await;
    assert_eq!(
        (&sent["messages"], &sent["provider"]["zdr"]),
        (&json!([user("Hello.")]), &json!(true))
    );
    let (status, error) = setup
        .client
        .post(RESPONSES, &with(hello(RESPONSES), json!({ "previous_response_id": "a" })))
        .await;
    assert!(status == 400 && error.to_string().contains("store: false"), "{error}");
    setup.node.shutdown().await;
}

#[tokio::test]
async fn only_the_owner_reaches_state_that_the_provider_stores() {
    let setup = provider_node(RESPONSES).await;
    let (_, key) = setup.client.post("/api/v1/keys/ann", &json!({})).await;
    script_answer(&setup, RESPONSES);
    for fields in [
        json!({ "previous_response_id": "resp_1" }),
        json!({ "input": [{ "type": "item_reference", "id": "msg_1" }, user("a")] }),
    ] {
        let request = setup.request(RESPONSES).bearer_auth(key["secret"].as_str().unwrap());
        let response =
            request.body(with(hello(RESPONSES), fields).to_string()).send().await.unwrap();
        assert_eq!(response.status(), 400);
        assert!(response.text().await.unwrap().contains("store: false"));
    }
    let request = with(hello(RESPONSES), json!({ "previous_response_id": "resp_1" }));
    assert_eq!(setup.client.post(RESPONSES, &request).await.0, 200);
    assert_eq!(setup.mock.request_at(0), request);
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_failure_is_retried_until_content_was_sent_and_a_chat_is_continued() {
    let setup = provider_node(MESSAGES).await;
    let mut overloaded = answer_events(MESSAGES, "", "", &[]);
    overloaded
        .splice(1.., [event(&json!({ "type": "error", "error": { "type": "overloaded_error" } }))]);
    setup.mock.script(Script::Stream(overloaded));
    script_answer(&setup, MESSAGES);
    let (text, stream) = stream_request(&setup, MESSAGES, hello(MESSAGES)).await;
    assert_eq!((&*text, stream.matches("event: message_start").count()), ("ok", 1), "{stream}");

    let mut cut_off = answer_events(MESSAGES, "ok", "", &[]);
    cut_off.truncate(3);
    setup.mock.script(Script::Stream(cut_off));
    let (_, stream) =
        stream_request(&setup, MESSAGES, with(hello(MESSAGES), json!({ "temperature": 0 }))).await;
    assert!(stream.contains("event: error") && stream.contains("cannot be continued"), "{stream}");
    setup.node.shutdown().await;

    let setup = provider_node(CHAT).await;
    setup.mock.script(Script::Stream(vec![text_chunk("one ")]));
    setup.mock.script(Script::Stream(vec![text_chunk("one two"), finish("stop"), done()]));
    let request = with(hello(CHAT), json!({ "temperature": 0, "provider": { "zdr": true } }));
    let (text, stream) = stream_request(&setup, CHAT, request).await;
    assert!(text == "one two" && stream.ends_with("[DONE]\n\n"), "{stream}");
    assert_eq!(setup.mock.request_at(1), setup.mock.request_at(0));
    setup.node.shutdown().await;
}
