//! Tests of the conversation histories that coding agents send on each API: any history is served, nothing is dropped
//! silently, and streams show progress.

use std::io::Write;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use flate2::write::GzEncoder;
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::live::{self, Client};
use crate::openai::mock::{Script, done, finish};
use crate::support::scripted::{
    CHAT, MESSAGES, OLLAMA, RESPONSES, body, delta, scripted_node, user,
};

const PNG: &str = "iVBORw0KGgo=";
const PDF: &[u8] = include_bytes!("../fixtures/heron.pdf");

/// Returns groups of messages that cover every item and part type in the SDKs openai 3.72, anthropic 2.23 and ollama
/// 0.6, plus one unknown type.
fn sdk_message_groups(path: &str) -> Vec<Vec<Value>> {
    let (url, pdf) = (format!("data:image/png;base64,{PNG}"), STANDARD.encode(PDF));
    let stub_items = |types: &str| {
        types.split_whitespace().map(|it| json!({ "type": it, "id": "x" })).collect::<Vec<_>>()
    };
    let assistant = |fields: Value| {
        let mut message = json!({ "role": "assistant" });
        message.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        message
    };
    let mut groups = Vec::new();
    let mut parts = stub_items("not_invented_yet");
    match path {
        MESSAGES => {
            parts.extend(stub_items(
                "text image document search_result redacted_thinking server_tool_use web_search_tool_result \
                 web_fetch_tool_result advisor_tool_result code_execution_tool_result bash_code_execution_tool_result \
                 text_editor_code_execution_tool_result tool_search_tool_result mcp_tool_use mcp_tool_result \
                 container_upload compaction tool_addition tool_removal mcp_tool_listing fallback tool_reference thinking",
            ));
            for source in [
                json!({ "type": "base64", "data": PNG }),
                json!({ "type": "base64", "data": pdf }),
                json!({ "type": "text", "data": "a" }),
                json!({ "type": "content", "content": [{ "type": "text", "text": "a" }] }),
                json!({ "type": "url", "url": "https://example.org/a" }),
                json!({ "type": "file", "file_id": "f" }),
            ] {
                parts.extend(
                    ["image", "document"].map(|it| json!({ "type": it, "source": source })),
                );
            }
            for part in &parts {
                let call = json!([{ "type": "tool_use", "id": "1", "name": "f", "input": {} }]);
                let result =
                    json!([{ "type": "tool_result", "tool_use_id": "1", "content": [part] }]);
                groups.push(vec![assistant(json!({ "content": call })), user(result)]);
            }
        }
        RESPONSES => {
            parts.extend(stub_items(
                "input_text output_text refusal input_image input_file input_audio",
            ));
            parts.extend([
                json!({ "type": "input_image", "image_url": url }),
                json!({ "type": "input_file", "file_data": pdf }),
            ]);
            let items = stub_items(
                "not_invented_yet file_search_call computer_call computer_call_output web_search_call tool_search_call \
                 tool_search_output additional_tools configuration_update reasoning reasoning_deadline current_time_reminder \
                 clock_call clock_call_output compaction image_generation_call code_interpreter_call local_shell_call \
                 local_shell_call_output shell_call shell_call_output apply_patch_call apply_patch_call_output mcp_list_tools \
                 mcp_approval_request mcp_approval_response mcp_call compaction_trigger program program_output \
                 video_metadata_call video_read_call video_metadata_call_output video_read_call_output",
            );
            groups.extend(items.into_iter().map(|it| vec![it]));
            for (part, kind) in
                parts.iter().zip(["function_call", "custom_tool_call"].iter().cycle())
            {
                let output =
                    json!({ "type": format!("{kind}_output"), "call_id": "1", "output": [part] });
                groups.push(vec![
                    json!({ "type": kind, "call_id": "1", "name": "f", "input": "a" }),
                    output,
                ]);
            }
        }
        CHAT => {
            parts.extend(stub_items("text refusal image_url input_audio file"));
            parts.extend([
                json!({ "type": "image_url", "image_url": { "url": url } }),
                json!({ "type": "file", "file": { "file_data": pdf } }),
            ]);
            let function = json!({ "name": "f", "arguments": "" });
            for (part, kind) in parts.iter().zip(["function", "custom"].iter().cycle()) {
                let calls = json!([{ "id": "1", "type": kind, (*kind): function }]);
                let result = json!({ "role": "tool", "tool_call_id": "1", "content": [part] });
                groups.push(vec![assistant(json!({ "tool_calls": calls })), result]);
            }
            let result = json!({ "role": "function", "name": "f", "content": null });
            groups.push(vec![assistant(json!({ "function_call": function })), result]);
            groups.push(vec![assistant(json!({ "audio": { "id": "a" } }))]);
        }
        _ => {
            let roles = ["system", "user", "assistant", "tool"];
            let messages = roles.iter().flat_map(|role| {
                [PNG, "AAAA"].map(|it| json!({ "role": role, "images": [it], "thinking": "a" }))
            });
            return messages.map(|it| vec![it]).collect();
        }
    }
    for role in ["user", "assistant", "system"] {
        groups.extend(parts.iter().map(|part| vec![json!({ "role": role, "content": [part] })]));
    }
    groups
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn histories_with_any_sdk_item_type_are_served() {
    let mut runner = TestRunner::default();
    for has_vision in [false, true] {
        let fixture = scripted_node(has_vision, |_| ()).await;
        for path in [CHAT, RESPONSES, MESSAGES, OLLAMA] {
            for _ in 0..3 {
                // Each round has every group, in another order.
                let shuffled = Just(sdk_message_groups(path))
                    .prop_shuffle()
                    .new_tree(&mut runner)
                    .unwrap()
                    .current();
                for groups in shuffled.chunks(12) {
                    let messages = groups.concat().into_iter().chain([user("Go on.")]);
                    let (_, upstream_request) =
                        fixture.round_trip(path, &body(path, messages.collect())).await;
                    assert!(
                        has_vision || !upstream_request.to_string().contains(PNG),
                        "{upstream_request}"
                    );
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_vision_tool_images_become_notes_and_new_user_images_are_rejected() {
    let image =
        json!([{ "type": "input_image", "image_url": format!("data:image/png;base64,{PNG}") }]);
    let call = |id: &str| json!({ "type": "function_call", "call_id": id, "name": "view", "arguments": "{}" });
    let output =
        |id: &str| json!({ "type": "function_call_output", "call_id": id, "output": image });
    let request =
        body(RESPONSES, json!([user("Look."), call("1"), call("2"), output("1"), output("2")]));

    let (response, upstream_request) =
        scripted_node(true, |_| ()).await.round_trip(RESPONSES, &request).await;
    let roles: Vec<_> =
        upstream_request["messages"].as_array().unwrap().iter().map(|it| &it["role"]).collect();
    assert_eq!(roles, ["user", "assistant", "tool", "tool", "user"]);
    assert_eq!(
        (
            upstream_request["messages"][4].to_string().matches(PNG).count(),
            response["bizra"].get("substitutions")
        ),
        (2, None)
    );

    let text_only = scripted_node(false, |_| ()).await;
    let (response, upstream_request) = text_only.round_trip(RESPONSES, &request).await;
    assert!(
        upstream_request["messages"][4]["content"].as_str().unwrap().contains("cannot read images")
    );
    assert_eq!(
        response["bizra"]["substitutions"],
        json!([{ "type": "image", "action": "note", "param": "messages", "count": 2 }])
    );
    assert_eq!(
        text_only.client.post(RESPONSES, &body(RESPONSES, json!([user(image)]))).await.0,
        400
    );
    text_only.script_ok_answer();
    let pasted =
        body(MESSAGES, json!([user(json!([{ "type": "image", "source": { "data": PNG } }]))]));
    let claude_code_request = text_only.request(MESSAGES).header("x-claude-code-session-id", "1");
    assert_eq!(claude_code_request.body(pasted.to_string()).send().await.unwrap().status(), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pdf_becomes_its_text_and_a_damaged_one_a_note() {
    let fixture = scripted_node(false, |_| ()).await;
    let document = |bytes: &[u8]| {
        user(
            json!([{ "type": "document", "source": { "type": "base64", "data": STANDARD.encode(bytes) } }]),
        )
    };
    let (response, upstream_request) = fixture
        .round_trip(MESSAGES, &body(MESSAGES, json!([document(&PDF[..20]), document(PDF)])))
        .await;
    assert!(
        upstream_request["messages"][0]["content"]
            .as_str()
            .unwrap()
            .starts_with("[document left out: the file is damaged"),
        "{upstream_request}"
    );
    assert_eq!(
        upstream_request["messages"][1]["content"],
        "[Document]\n[Page 1]\nHerons wade in shallow water."
    );
    let report = &response["bizra"]["substitutions"];
    assert_eq!(
        [&report[0]["action"], &report[0]["param"], &report[1]["action"]],
        ["note", "messages[0].content[0]", "text"]
    );
    assert_eq!(
        fixture.client.post(MESSAGES, &body(MESSAGES, json!([document(&PDF[..20])]))).await.0,
        400
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reasoning_reaches_the_model_and_can_be_turned_off_on_every_api() {
    let fixture = scripted_node(false, |_| ()).await;
    let item = json!({ "type": "reasoning", "summary": [], "content": [{ "type": "reasoning_text", "text": "hm" }] });
    let blocks = json!([{ "type": "thinking", "thinking": "hm", "signature": "" }, { "type": "text", "text": "So." }]);
    for (path, history, (switch, off)) in [
        (
            CHAT,
            json!([{ "role": "assistant", "content": "So.", "reasoning_content": "hm" }]),
            ("chat_template_kwargs", json!({ "enable_thinking": false })),
        ),
        (
            CHAT,
            json!([{ "role": "assistant", "content": "So.", "reasoning": "hm" }]),
            ("thinking", json!({ "type": "disabled" })),
        ),
        (
            RESPONSES,
            json!([item, { "role": "assistant", "content": "So." }]),
            ("reasoning", json!({ "effort": "none" })),
        ),
        (
            MESSAGES,
            json!([{ "role": "assistant", "content": blocks }]),
            ("thinking", json!({ "type": "disabled" })),
        ),
        (
            OLLAMA,
            json!([{ "role": "assistant", "content": "So.", "thinking": "hm" }]),
            ("think", json!(false)),
        ),
    ] {
        let mut request = body(
            path,
            [&[user("Why?")], history.as_array().unwrap().as_slice(), &[user("And?")]]
                .concat()
                .into(),
        );
        request[switch] = off;
        let (response, upstream_request) = fixture.round_trip(path, &request).await;
        assert_eq!(
            [
                &upstream_request["messages"][1]["reasoning_content"],
                &upstream_request["messages"][1]["content"]
            ],
            ["hm", "So."],
            "{path}"
        );
        assert_eq!(
            upstream_request["chat_template_kwargs"],
            json!({ "enable_thinking": false }),
            "{path}"
        );
        let signed = json!({ "messages": [
            { "role": "user", "text": "Why?" },
            { "role": "assistant", "text": "So.", "reasoning": "hm" },
            { "role": "user", "text": "And?" },
        ] });
        crate::live::assert_signs_question(&response["bizra"], &signed);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hosted_tool_is_reported_as_substituted_or_rejected_if_it_is_the_only_tool() {
    let fixture = scripted_node(false, |_| ()).await;
    for (path, search, client_tool) in [
        (
            MESSAGES,
            json!({ "type": "web_search_20250305", "name": "web_search" }),
            json!({ "name": "f", "input_schema": {} }),
        ),
        (RESPONSES, json!({ "type": "web_search" }), json!({ "type": "function", "name": "f" })),
    ] {
        let mut request = body(path, json!([user("Search.")]));
        request["tools"] = json!([search]);
        assert_eq!(fixture.client.post(path, &request).await.0, 400);
        request["tools"] = json!([search, client_tool]);
        assert_eq!(
            fixture.round_trip(path, &request).await.0["bizra"]["substitutions"][0]["type"],
            search["type"]
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strict_template_refuses_a_late_system_message_only_once() {
    let fixture = scripted_node(false, |_| ()).await;
    let request = body(CHAT, json!([user("a"), { "role": "system", "content": "b" }]));
    fixture.mock.script(Script::Answer(
        500,
        &[],
        json!({ "error": { "message": "the system message must come first" } }).to_string(),
    ));
    for requests in [2, 3] {
        assert_eq!(fixture.round_trip(CHAT, &request).await.1["messages"], json!([user("a\n\nb")]));
        assert_eq!(fixture.mock.requests.lock().unwrap().len(), requests);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_other_rejection_is_retried_once_in_the_strictest_order() {
    let fixture = scripted_node(false, |_| ()).await;
    let calls = json!([{ "id": "1", "function": { "name": "f" } }]);
    let (call, result) = (
        json!({ "role": "assistant", "tool_calls": calls }),
        json!({ "role": "tool", "tool_call_id": "1" }),
    );
    let request = body(
        CHAT,
        json!([user("a"), user("b"), call, result, { "role": "system", "content": "c" }]),
    );
    fixture.mock.script(Script::Answer(500, &[], String::new()));
    let (_, upstream_request) = fixture.round_trip(CHAT, &request).await;
    let roles: Vec<_> =
        upstream_request["messages"].as_array().unwrap().iter().map(|it| &it["role"]).collect();
    assert_eq!(roles, ["user", "assistant", "tool", "assistant", "user"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn references_to_a_long_tool_are_not_expanded_without_limit() {
    let fixture = scripted_node(false, |_| ()).await;
    let references = vec![json!({ "type": "tool_reference", "tool_name": "f" }); 100];
    let mut request = body(MESSAGES, json!([user(references)]));
    request["tools"] =
        json!([{ "name": "f", "description": "a".repeat(200_000), "input_schema": {} }]);
    let (_, error) = fixture.client.post(MESSAGES, &request).await;
    assert!(error.to_string().contains("tool references of the request are too large"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tool_calls_without_ids_are_not_merged_and_count_as_tokens() {
    let fixture = scripted_node(false, |_| ()).await;
    let call = |name: Option<&str>, arguments: &str| {
        delta(
            json!({ "tool_calls": [{ "index": 0, "function": { "name": name, "arguments": arguments } }] }),
        )
    };
    let chunks = [
        (Some("f"), "{\"a\":"),
        (Some("f"), "{}}"),
        (Some("f"), ""),
        (None, "{\"a\":2}"),
        (Some("g"), ""),
    ];
    let chunks = chunks.into_iter().map(|(name, arguments)| call(name, arguments));
    let reasoning =
        delta(json!({ "reasoning_content": "one two three four five six seven eight nine ten" }));
    fixture.mock.script(Script::Stream(
        [reasoning].into_iter().chain(chunks).chain([finish("tool_calls"), done()]).collect(),
    ));
    let (_, response) = fixture.client.post(CHAT, &body(CHAT, json!([user("a")]))).await;
    let calls = response["choices"][0]["message"]["tool_calls"].as_array().unwrap();
    let calls: Vec<_> =
        calls.iter().map(|it| [&it["function"]["name"], &it["function"]["arguments"]]).collect();
    assert_eq!(calls, [["f", "{\"a\":{}}"], ["f", "{\"a\":2}"], ["g", "{}"]]);
    assert!(response["usage"]["completion_tokens"].as_u64().unwrap() > 20, "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_shows_progress_while_the_model_sends_only_hidden_output() {
    let fixture = scripted_node(false, |_| ()).await;
    let (reasoning, call) = (
        json!({ "reasoning_content": "hm" }),
        json!({ "tool_calls": [{ "index": 0, "function": { "arguments": " " } }] }),
    );
    for (path, hidden, marker) in [
        (MESSAGES, &reasoning, "event: ping"),
        (RESPONSES, &reasoning, "event: response.reasoning_text.delta"),
        (RESPONSES, &call, "event: response.in_progress"),
        (OLLAMA, &call, "\"done\":false"),
    ] {
        let (upstream, chunks) = mpsc::channel(1);
        fixture.mock.script(Script::Live(chunks));
        let model = async {
            while upstream.send(delta(hidden.clone())).await.is_ok() {
                tokio::time::sleep(live::SECOND / 20).await;
            }
        };
        let client = async {
            let mut request = body(path, json!([user("a")]));
            request["stream"] = true.into();
            let (mut response, mut received) =
                (fixture.client.try_post(path, &request).await.unwrap(), String::new());
            while received.matches(marker).count() < 2 {
                received +=
                    str::from_utf8(&response.chunk().await.unwrap().expect(marker)).unwrap();
            }
        };
        tokio::join!(model, client);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_error_for_a_silent_server_names_its_setting() {
    let fixture =
        scripted_node(false, |config| config.inference.openai[0].between_tokens_ms = 100).await;
    let _stalled_answer = crate::openai::mock::script_endless_answer(&fixture.mock).await;
    let (status, response) = fixture.client.post(CHAT, &body(CHAT, json!([user("a")]))).await;
    assert!(status == 504 && response.to_string().contains("between_tokens_ms"), "{response}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aliases_resolve_and_the_billing_header_is_stripped() {
    let fixture = scripted_node(false, |config| {
        config.inference.aliases = [("claude-*".into(), "m".into())].into()
    })
    .await;
    let system = ["x-anthropic-billing-header: cch=1;", "Be brief."]
        .map(|it| json!({ "type": "text", "text": it }));
    let mut request =
        json!({ "model": "claude-opus-5", "system": system, "messages": [user("a")] });
    let (_, upstream_request) = fixture.round_trip(MESSAGES, &request).await;
    assert_eq!(
        [&upstream_request["model"], &upstream_request["messages"][0]["content"]],
        ["m", "Be brief."]
    );
    let (_, key) = fixture.client.post("/api/v1/keys/ann", &json!({ "models": ["m"] })).await;
    fixture.script_ok_answer();
    let ann = Client::with_token(fixture.node.address(), key["secret"].as_str().unwrap()).at_root();
    assert_eq!(ann.post(MESSAGES, &request).await.0, 200);
    request["model"] = "gpt-5".into();
    let (status, error) = fixture.client.post(MESSAGES, &request).await;
    assert!(
        status == 404 && error.to_string().contains("claude-* (alias of m). The owner can add"),
        "{error}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_bodies_share_a_budget_that_small_ones_do_not_need() {
    let fixture = scripted_node(false, |config| {
        (config.http.prompt_bytes_max, config.http.large_bodies_bytes_max) = (2 << 20, 4 << 20)
    })
    .await;
    let gzip = |text: String| {
        let mut encoder = GzEncoder::new(Vec::new(), Default::default());
        encoder.write_all(text.as_bytes()).unwrap();
        fixture
            .request(CHAT)
            .header("content-encoding", "gzip")
            .body(encoder.finish().unwrap())
            .send()
    };
    let body_of_size = |bytes: usize| {
        json!({ "messages": [user("a ".repeat(bytes / 2)), user("b")], "stream": true }).to_string()
    };
    assert_eq!(gzip(body_of_size(3 << 20)).await.unwrap().status(), 413);
    assert_eq!(gzip(format!("[{}0]", "0,".repeat(600_000))).await.unwrap().status(), 413);

    let upstream = crate::openai::mock::script_endless_answer(&fixture.mock).await;
    let mut open_response = gzip(body_of_size(1_100_000)).await.unwrap();
    while !String::from_utf8_lossy(&open_response.chunk().await.unwrap().unwrap()).contains("half")
    {
    }
    assert_eq!(gzip(body_of_size(1_100_000)).await.unwrap().status(), 503);
    fixture.round_trip(CHAT, &body(CHAT, json!([user("small")]))).await;
    for chunk in [finish("stop"), done()] {
        upstream.send(chunk).await.unwrap();
    }
    assert!(open_response.text().await.unwrap().ends_with("[DONE]\n\n"));
    fixture.script_ok_answer();
    assert_eq!(gzip(body_of_size(1_100_000)).await.unwrap().status(), 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apps_and_browser_extensions_can_be_allowed() {
    let origins = ["chrome-extension://*", "tauri://localhost", "app://obsidian.md"];
    let fixture =
        scripted_node(false, |config| config.http.origins = origins.map(String::from).into()).await;
    for (origin, status) in [
        ("chrome-extension://abc", 200),
        (origins[1], 200),
        (origins[2], 200),
        ("app://other", 403),
        ("https://abc", 403),
    ] {
        let request = fixture.request("/v1/messages/count_tokens").header("origin", origin);
        let response =
            request.body(body(MESSAGES, json!([user("a")])).to_string()).send().await.unwrap();
        assert_eq!(response.status(), status, "{origin}");
    }
}
