//! Tests of what a request and its answer keep when the backend has another API than the client, or is self-hosted.

use serde_json::{Value, json};

use crate::forwarding::{hello, provider_node, with};
use crate::openai::mock::{Chunk, Script, done, event, finish, text_chunk};
use crate::redaction::{mark_external, payload, secret_token, stream_request};
use crate::support::scripted::{
    CHAT, MESSAGES, OLLAMA, RESPONSES, ScriptedNode, body, delta, scripted_node, user,
};

/// The signed or encrypted bytes in a provider's reasoning.
const SIGNATURE: &str = "c2lnbmF0dXJl";

pub(crate) fn omitted(response: &Value) -> Vec<&str> {
    let substitutions = response["bizra"]["substitutions"].as_array().into_iter().flatten();
    substitutions.filter_map(|it| it["type"].as_str()).collect()
}

pub(crate) fn last_request(setup: &ScriptedNode) -> Value {
    setup.mock.requests.lock().unwrap().last().unwrap().0.clone()
}

#[tokio::test]
async fn a_self_hosted_server_gets_unknown_parameters_and_the_proof_covers_them() {
    let setup = scripted_node(false, |_| ()).await;
    let request = |mirostat: u8| {
        let kwargs = json!({ "persona": "a pirate", "enable_thinking": false });
        with(
            hello(CHAT),
            json!({ "mirostat": mirostat, "id_slot": 1, "chat_template_kwargs": kwargs, "user": "ann", "n_predict": 5 }),
        )
    };
    let (response, sent) = setup.round_trip(CHAT, &request(2)).await;
    assert_eq!((&sent["mirostat"], &sent["max_tokens"]), (&json!(2), &json!(5)), "{sent}");
    assert_eq!(sent["chat_template_kwargs"]["persona"], "a pirate");
    assert!(sent["id_slot"].is_null() && sent["n_predict"].is_null(), "{sent}");
    assert_eq!(omitted(&response), ["id_slot"]);
    let signed = payload(&setup, &response.to_string()).await;
    assert_eq!(signed["parameters"]["extra"], json!(["mirostat", "chat_template_kwargs"]));
    assert!(response["bizra"]["envelope"].to_string().contains("other_input"), "{response}");
    let path = format!(
        "/api/v1/pci/envelope/{}/bundle",
        response["bizra"]["envelope_id"].as_str().unwrap()
    );
    for (mirostat, expected) in [(2, 200), (1, 400)] {
        let (status, bundle) =
            setup.client.post(&path, &json!({ "request": request(mirostat) })).await;
        assert_eq!(status, expected, "{bundle}");
    }
    setup.node.shutdown().await;
}

#[tokio::test]
async fn an_unknown_parameter_that_is_not_sent_is_reported_and_not_signed() {
    let extra = json!({ "mirostat": 2 });
    for (is_external, path) in [(false, MESSAGES), (false, RESPONSES), (true, OLLAMA)] {
        let setup = scripted_node(false, |config| {
            if is_external {
                mark_external(config)
            }
        })
        .await;
        let fields = if path == OLLAMA { json!({ "options": extra }) } else { extra.clone() };
        let (response, sent) = setup.round_trip(path, &with(hello(path), fields)).await;
        assert!(sent["mirostat"].is_null(), "{sent}");
        assert_eq!(omitted(&response), ["mirostat"], "{response}");
        assert!(payload(&setup, &response.to_string()).await["parameters"]["extra"].is_null());
        setup.node.shutdown().await;
    }
}

/// Builds a request with one tool. With `state`, it continues after a call that came with that reasoning state.
fn tool_turn(path: &str, state: Option<&str>) -> Value {
    let schema = json!({ "type": "object" });
    let (tool, rest) = match path {
        CHAT => (
            json!({ "type": "function", "function": { "name": "f", "parameters": schema } }),
            json!([
                { "role": "assistant", "reasoning_details": [{ "type": "reasoning.encrypted", "data": state }],
                  "tool_calls": [{ "id": "c", "type": "function", "function": { "name": "f", "arguments": "{}" } }] },
                { "role": "tool", "tool_call_id": "c", "content": "done" },
            ]),
        ),
        RESPONSES => (
            json!({ "type": "function", "name": "f", "parameters": schema }),
            json!([
                { "type": "reasoning", "summary": [], "encrypted_content": state },
                { "type": "function_call", "call_id": "c", "name": "f", "arguments": "{}" },
                { "type": "function_call_output", "call_id": "c", "output": "done" },
            ]),
        ),
        _ => (
            json!({ "name": "f", "input_schema": schema }),
            json!([
                { "role": "assistant", "content": [
                    { "type": "redacted_thinking", "data": state }, { "type": "tool_use", "id": "c", "name": "f", "input": {} },
                ] },
                user(json!([{ "type": "tool_result", "tool_use_id": "c", "content": "done" }])),
            ]),
        ),
    };
    let rest = rest.as_array().unwrap().iter().filter(|_| state.is_some()).cloned();
    with(body(path, [user("Go.")].into_iter().chain(rest).collect()), json!({ "tools": [tool] }))
}

/// A provider's way of signing its reasoning.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Provider {
    OpenAi,
    Anthropic,
    Gemini,
    OpenRouter,
}

impl Provider {
    async fn start(self) -> ScriptedNode {
        let setup = provider_node(if self == Self::Anthropic { MESSAGES } else { CHAT }).await;
        setup
            .mock
            .has_responses_api
            .store(self == Self::OpenAi, std::sync::atomic::Ordering::Relaxed);
        setup
    }

    /// Builds an answer that reasons with the text `thought`, and calls the tool.
    fn answer(self, thought: &str) -> Vec<Chunk> {
        let mut call =
            json!({ "index": 0, "id": "c", "function": { "name": "f", "arguments": "{}" } });
        let events = match self {
            Self::OpenAi => {
                let summary = json!([{ "type": "summary_text", "text": thought }]);
                let reasoning = json!({ "type": "reasoning", "id": "rs_1", "summary": summary, "encrypted_content": SIGNATURE });
                let call = json!({ "type": "function_call", "call_id": "c", "name": "f", "arguments": "{}" });
                vec![
                    json!({ "type": "response.output_item.done", "item": reasoning }),
                    json!({ "type": "response.output_item.done", "item": call }),
                    json!({ "type": "response.completed", "response": { "output": [] } }),
                ]
            }
            Self::Anthropic => vec![
                json!({ "type": "message_start", "message": { "content": [] } }),
                json!({ "type": "content_block_start", "index": 0, "content_block": { "type": "thinking", "thinking": "" } }),
                json!({ "type": "content_block_delta", "index": 0, "delta": { "type": "thinking_delta", "thinking": thought } }),
                json!({ "type": "content_block_delta", "index": 0, "delta": { "type": "signature_delta", "signature": SIGNATURE } }),
                json!({ "type": "content_block_start", "index": 1, "content_block": { "type": "tool_use", "id": "c", "name": "f", "input": {} } }),
                json!({ "type": "message_delta", "delta": { "stop_reason": "tool_use" } }),
                json!({ "type": "message_stop" }),
            ],
            Self::Gemini | Self::OpenRouter => {
                let detail = |key: &str, value: &str| {
                    delta(
                        json!({ "reasoning_details": [{ "type": "reasoning.text", "index": 0, key: value }] }),
                    )
                };
                let mut chunks = vec![
                    detail("text", &thought[..1]),
                    detail("text", &thought[1..]),
                    detail("signature", SIGNATURE),
                ];
                if self == Self::Gemini {
                    chunks.clear();
                    call["extra_content"] = json!({ "google": { "thought_signature": SIGNATURE } });
                }
                chunks.extend([
                    delta(json!({ "tool_calls": [call] })),
                    finish("tool_calls"),
                    done(),
                ]);
                return chunks;
            }
        };
        events.iter().map(event).collect()
    }

    /// Sends the first turn in the API at `path`, and returns the state that the client gets.
    async fn first_turn(
        self,
        setup: &ScriptedNode,
        path: &str,
        is_streamed: bool,
        thought: &str,
    ) -> String {
        if self == Self::OpenAi && setup.mock.requests.lock().unwrap().is_empty() {
            setup.mock.script(refer_to_responses());
        }
        setup.mock.script(Script::Stream(self.answer(thought)));
        let response = match is_streamed {
            true => stream_request(setup, path, tool_turn(path, None)).await.1,
            false => setup.client.post(path, &tool_turn(path, None)).await.1.to_string(),
        };
        let state = &response[response.find("bizra1.").expect(&response)..];
        state[..state.find('"').unwrap()].to_owned()
    }
}

fn refer_to_responses() -> Script {
    rejection(
        "Function tools with reasoning_effort are not supported here. Please use /v1/responses instead.",
    )
}

pub(crate) fn rejection(message: &str) -> Script {
    Script::Answer(400, &[], json!({ "error": { "message": message } }).to_string())
}

#[tokio::test]
async fn reasoning_state_returns_to_its_provider_through_the_other_apis() {
    let thinking = json!({ "type": "thinking", "thinking": "Hm.", "signature": SIGNATURE });
    let summary = json!([{ "type": "summary_text", "text": "Hm." }]);
    let details =
        json!([{ "type": "reasoning.text", "index": 0, "text": "Hm.", "signature": SIGNATURE }]);
    for (provider, paths, pointer, expected) in [
        (
            Provider::OpenAi,
            &[MESSAGES][..],
            "/input/1",
            json!({ "type": "reasoning", "summary": summary, "encrypted_content": SIGNATURE }),
        ),
        (Provider::Anthropic, &[CHAT, RESPONSES], "/messages/1/content/0", thinking),
        (
            Provider::Gemini,
            &[MESSAGES, RESPONSES],
            "/messages/1/tool_calls/0/extra_content/google/thought_signature",
            json!(SIGNATURE),
        ),
        (Provider::OpenRouter, &[MESSAGES, RESPONSES], "/messages/1/reasoning_details", details),
    ] {
        let setup = provider.start().await;
        for (path, is_streamed) in paths.iter().flat_map(|it| [(it, false), (it, true)]) {
            let state = provider.first_turn(&setup, path, is_streamed, "Hm.").await;
            setup.mock.script(Script::Stream(provider.answer("Hm.")));
            let (status, response) = setup.client.post(path, &tool_turn(path, Some(&state))).await;
            assert_eq!(
                (status, omitted(&response)),
                (200, Vec::new()),
                "{provider:?} {path}: {response}"
            );
            let sent = last_request(&setup);
            assert_eq!(sent.pointer(pointer), Some(&expected), "{provider:?} {path}: {sent}");
        }
        setup.node.shutdown().await;
    }
}

#[tokio::test]
async fn reasoning_state_is_left_out_rather_than_fail_a_request_or_leak() {
    let (provider, secret) = (Provider::OpenRouter, secret_token(1));
    let setup = provider.start().await;
    let state = provider.first_turn(&setup, MESSAGES, false, "Hm.").await;
    let with_secret =
        provider.first_turn(&setup, MESSAGES, false, &format!("It is {secret}")).await;
    let other = Provider::Anthropic.start().await;
    let foreign = Provider::Anthropic.first_turn(&other, CHAT, false, "Hm.").await;
    for (state, is_rejected) in [(&state, true), (&foreign, false), (&with_secret, false)] {
        if is_rejected {
            setup.mock.script(rejection("Invalid signature."));
        }
        setup.script_ok_answer();
        let (status, response) =
            setup.client.post(MESSAGES, &tool_turn(MESSAGES, Some(state))).await;
        assert_eq!(status, 200, "{response}");
        assert_eq!(omitted(&response), ["reasoning_state"], "{response}");
        let sent = last_request(&setup).to_string();
        assert!(!sent.contains(SIGNATURE) && !sent.contains(&secret), "{sent}");
    }
    // Nor does a provider with the client's API get it.
    for (setup, path) in [(&setup, CHAT), (&other, MESSAGES)] {
        setup.mock.script(rejection("Not now."));
        setup.client.post(path, &tool_turn(path, Some(&state))).await;
        let sent = last_request(setup).to_string();
        assert!(sent.contains("done") && !sent.contains("bizra1."), "{sent}");
    }
    other.node.shutdown().await;
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_chat_goes_to_the_responses_api_with_its_reasoning_effort_if_the_provider_says_so() {
    for path in [CHAT, MESSAGES] {
        let setup = Provider::OpenAi.start().await;
        setup.mock.script(refer_to_responses());
        setup.mock.script(rejection("Unsupported parameter: 'temperature'."));
        setup.mock.script(Script::Stream(Provider::OpenAi.answer("Hm.")));
        let request =
            with(tool_turn(path, None), json!({ "reasoning_effort": "high", "temperature": 0.5 }));
        let (status, response) = setup.client.post(path, &request).await;
        assert_eq!((status, omitted(&response)), (200, vec!["temperature"]), "{response}");
        let sent = last_request(&setup);
        assert_eq!((&sent["reasoning"]["effort"], &sent["store"]), (&json!("high"), &json!(false)));
        assert_eq!(
            (&sent["input"], &sent["tools"][0]["name"]),
            (&json!([user("Go.")]), &json!("f"))
        );
        let signed = payload(&setup, &response.to_string()).await;
        assert_eq!(signed["tool_calls"][0]["name"], "f");
        assert!(signed["parameters"]["temperature"].is_null(), "{signed}");
        setup.node.shutdown().await;
    }
}

#[tokio::test]
async fn a_compacted_conversation_continues_from_its_summary() {
    const COMPACT: &str = "/v1/responses/compact";
    let rules = json!({ "role": "developer", "content": "Be brief." });
    let request = body(
        RESPONSES,
        json!([rules, user("I am Ann."), { "role": "assistant", "content": "Hello." }]),
    );
    let (local, provider) = (scripted_node(false, |_| ()).await, provider_node(RESPONSES).await);
    let (compaction, sent) = local.round_trip(COMPACT, &request).await;
    assert!(
        sent.to_string().contains("I am Ann.") && sent.to_string().contains("Summarize"),
        "{sent}"
    );
    assert_eq!(compaction["object"], "response.compaction");
    let mut input = compaction["output"].as_array().unwrap().clone();
    input.push(user("Who am I?"));
    for setup in [&local, &provider] {
        setup.script_ok_answer();
        setup.client.post(RESPONSES, &body(RESPONSES, json!(input))).await;
        let sent = last_request(setup).to_string();
        assert!(
            sent.contains("Be brief.") && sent.contains("so far:\\n\\nok") && !sent.contains("Ann"),
            "{sent}"
        );
    }
    let (status, _) = local.client.post(COMPACT, &json!({ "input": "Hello." })).await;
    assert_eq!(status, 400);
    local.mock.script(Script::Stream(vec![text_chunk("Ann is"), finish("length"), done()]));
    let (status, error) = local.client.post(COMPACT, &request).await;
    assert!(status == 400 && error.to_string().contains("no complete summary"), "{error}");
    local.node.shutdown().await;
    provider.node.shutdown().await;
}

#[tokio::test]
async fn an_api_key_can_set_samplers_but_not_name_things_at_the_server() {
    let setup = scripted_node(false, |_| ()).await;
    let (_, key) = setup.client.post("/api/v1/keys/ann", &json!({})).await;
    setup.script_ok_answer();
    let body = with(hello(CHAT), json!({ "top_a": 0.5, "x_route": "another model" }));
    let request = setup.request(CHAT).bearer_auth(key["secret"].as_str().unwrap());
    let response = request.body(body.to_string()).send().await.unwrap().text().await.unwrap();
    let sent = last_request(&setup);
    assert!(
        sent["top_a"] == 0.5 && sent["x_route"].is_null() && response.contains("x_route"),
        "{sent} {response}"
    );
    // The key's prompt cache stays its own in the server's other API too.
    setup.mock.has_responses_api.store(true, std::sync::atomic::Ordering::Relaxed);
    setup.mock.script(refer_to_responses());
    setup.mock.script(Script::Stream(Provider::OpenAi.answer("Hm.")));
    let request = setup.request(CHAT).bearer_auth(key["secret"].as_str().unwrap());
    request.body(tool_turn(CHAT, None).to_string()).send().await.unwrap();
    let translated = last_request(&setup);
    assert!(translated["input"].is_array() && sent["cache_salt"].is_string(), "{translated}");
    assert_eq!(translated["cache_salt"], sent["cache_salt"]);
    setup.node.shutdown().await;
}

#[tokio::test]
async fn an_error_that_one_request_provokes_changes_nothing_for_the_next() {
    let setup = provider_node(CHAT).await;
    setup.mock.script(rejection("Invalid text: v1/responses"));
    setup.mock.script(Script::Stream(Provider::OpenAi.answer("Hm.")));
    let request = with(tool_turn(MESSAGES, None), json!({ "system": "v1/responses" }));
    assert_eq!(setup.client.post(MESSAGES, &request).await.0, 200);
    let (_, sent) = setup.round_trip(MESSAGES, &tool_turn(MESSAGES, None)).await;
    assert!(sent["messages"].is_array(), "{sent}");
    setup.node.shutdown().await;

    let setup = scripted_node(false, |_| ()).await;
    let whole = json!({ "choices": [{ "message": { "content": "ok" }, "finish_reason": "stop" }] });
    setup.mock.script(rejection("x_flag does not work with streaming"));
    setup.mock.script(Script::Answer(200, &[], whole.to_string()));
    assert_eq!(setup.client.post(CHAT, &with(hello(CHAT), json!({ "x_flag": true }))).await.0, 200);
    assert_eq!(setup.round_trip(CHAT, &hello(CHAT)).await.1["stream"], true);
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_response_has_the_fields_that_open_responses_requires() {
    let setup = scripted_node(false, |_| ()).await;
    let options = json!({ "reasoning": { "effort": "low" }, "text": { "verbosity": "low" } });
    let (response, _) =
        setup.round_trip(RESPONSES, &with(tool_turn(RESPONSES, None), options)).await;
    for pointer in [
        "/tools/0/strict",
        "/tools/0/description",
        "/reasoning/summary",
        "/text/format/type",
        "/usage/input_tokens_details/cache_write_tokens",
    ] {
        assert!(response.pointer(pointer).is_some(), "{pointer}: {response}");
    }
    let reference = body(RESPONSES, json!([user("Hello."), { "id": "msg_1" }, user("Again.")]));
    assert_eq!(setup.client.post(RESPONSES, &reference).await.0, 400);
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_strict_tool_stays_strict_unless_the_server_rejects_its_schema() {
    let setup = scripted_node(false, |_| ()).await;
    let schema = json!({ "type": "object" });
    for (path, tool) in [
        (
            CHAT,
            json!({ "type": "function", "function": { "name": "f", "parameters": schema, "strict": true } }),
        ),
        (
            RESPONSES,
            json!({ "type": "function", "name": "f", "parameters": schema, "strict": true }),
        ),
        (MESSAGES, json!({ "name": "f", "input_schema": schema, "strict": true })),
    ] {
        let request = with(hello(path), json!({ "tools": [tool] }));
        let (response, sent) = setup.round_trip(path, &request).await;
        assert_eq!(sent["tools"][0]["function"]["strict"], true, "{sent}");
        assert!(omitted(&response).is_empty(), "{response}");
        setup.mock.script(rejection(if path == CHAT {
            "Extra inputs are not permitted"
        } else {
            "Invalid schema for function 'f'"
        }));
        let (response, _) = setup.round_trip(path, &request).await;
        assert!(last_request(&setup)["tools"][0]["function"]["strict"].is_null());
        assert_eq!(omitted(&response), ["strict"]);
    }
    setup.node.shutdown().await;
}

#[tokio::test]
async fn unknown_fields_of_an_ollama_request_are_reported() {
    let setup = scripted_node(false, |_| ()).await;
    let fields = json!({ "x_unknown": 1, "x_empty": [], "logprobs": false, "keep_alive": 5 });
    let (response, _) = setup.round_trip(OLLAMA, &with(hello(OLLAMA), fields)).await;
    assert_eq!(omitted(&response), ["x_unknown"], "{response}");
    setup.node.shutdown().await;
}
