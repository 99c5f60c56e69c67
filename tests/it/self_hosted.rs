//! Tests of when a self-hosted OpenAI-compatible server gets a chat completion as it came.

use serde_json::{Value, json};

use crate::forwarding::{hello, with};
use crate::openai::mock::Script;
use crate::support::scripted::{CHAT, ScriptedNode, body, scripted_node, user};
use crate::translation::{last_request, omitted, rejection};

/// Scripts an answer with a field that the node does not know, and with llama.cpp's reports of a cache hit.
fn script_answer(setup: &ScriptedNode) {
    let message = json!({ "role": "assistant", "content": "ok" });
    let answer = json!({
        "choices": [{ "index": 0, "message": message, "finish_reason": "stop", "x_tokens": [1] }],
        "usage": { "prompt_tokens": 9, "completion_tokens": 1, "prompt_tokens_details": { "cached_tokens": 8 }, "x_cache_hits": 8 },
        "timings": { "cache_n": 8 },
    });
    setup.mock.script(Script::Answer(
        200,
        &[("content-type", "application/json")],
        answer.to_string(),
    ));
}

async fn post_with_key(setup: &ScriptedNode, body: &Value) -> Value {
    let (_, key) = setup.client.post("/api/v1/keys/ann", &json!({})).await;
    let request = setup.request(CHAT).bearer_auth(key["secret"].as_str().unwrap());
    let response = request.body(body.to_string()).send().await.unwrap();
    serde_json::from_str(&response.text().await.unwrap()).unwrap()
}

fn named(name: &str) -> Value {
    json!({ "role": "user", "content": "Hello.", "name": name })
}

#[tokio::test]
async fn an_unknown_field_of_any_object_reaches_the_server_and_its_answer_the_client() {
    let setup = scripted_node(false, |_| ()).await;
    let call =
        json!({ "id": "c", "type": "function", "function": { "name": "f", "arguments": "{}" } });
    let messages = json!([
        user(json!([{ "type": "text", "text": "Hello." }])),
        { "role": "assistant", "tool_calls": [call] },
        { "role": "tool", "tool_call_id": "c", "content": "3" },
    ]);
    let tools = json!({ "tools": [{ "type": "function", "function": { "name": "f" } }] });
    let plain = with(body(CHAT, messages), tools);
    let sound =
        json!({ "type": "input_audio", "input_audio": { "data": "AAAA", "format": "wav" } });
    let mut requests = vec![body(CHAT, json!([user(json!([sound]))]))];
    for pointer in [
        "/messages/0",
        "/messages/0/content/0",
        "/messages/1/tool_calls/0",
        "/messages/1/tool_calls/0/function",
        "/messages/2",
        "/tools/0",
        "/tools/0/function",
    ] {
        let mut request = plain.clone();
        request.pointer_mut(pointer).unwrap()["x_unknown"] = json!({ "a": 1 });
        requests.push(request);
    }
    for request in requests {
        script_answer(&setup);
        let (status, response) = setup.client.post(CHAT, &request).await;
        assert_eq!(status, 200, "{request}: {response}");
        assert_eq!(last_request(&setup), request);
        assert_eq!(
            (&response["choices"][0]["x_tokens"], &response["timings"]["cache_n"]),
            (&json!([1]), &json!(8))
        );
        let id = response["bizra"]["envelope_id"].as_str().unwrap();
        let path = format!("/api/v1/pci/envelope/{id}/bundle");
        for (request, expected) in [(&request, 200), (&plain, 400)] {
            let (status, bundle) = setup.client.post(&path, &json!({ "request": request })).await;
            assert_eq!(status, expected, "{bundle}");
        }
    }
    // Only a translated request gets a seed, by which its answer can be checked.
    assert!(setup.round_trip(CHAT, &plain).await.1["seed"].is_u64());
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_request_that_needs_repair_or_is_rejected_is_translated_and_its_loss_reported() {
    let setup = scripted_node(false, |_| ()).await;
    let (response, sent) =
        setup.round_trip(CHAT, &body(CHAT, json!([named("ann"), named("bob")]))).await;
    assert!(sent["messages"][0]["name"].is_null(), "{sent}");
    assert_eq!(omitted(&response), ["name"]);
    let request = with(body(CHAT, json!([named("ann")])), json!({ "repetition_penalty": 2 }));
    let (response, sent) = setup.round_trip(CHAT, &request).await;
    assert_eq!((&sent["repeat_penalty"], omitted(&response)), (&json!(2.0), vec!["name"]));
    setup.mock.script(rejection("unknown field name"));
    let (response, _) = setup.round_trip(CHAT, &body(CHAT, json!([named("ann")]))).await;
    assert_eq!(last_request(&setup)["messages"], json!([user("Hello.")]));
    assert_eq!(omitted(&response), ["name"]);
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_request_with_an_api_key_is_not_forwarded_by_default() {
    let setup = scripted_node(false, |_| ()).await;
    script_answer(&setup);
    let response = post_with_key(&setup, &body(CHAT, json!([named("ann")]))).await;
    assert_eq!(last_request(&setup)["messages"], json!([user("Hello.")]));
    assert_eq!(omitted(&response), ["name"]);
    setup.node.shutdown().await;
}

#[tokio::test]
async fn forward_requests_keeps_the_accounts_of_a_server_apart() {
    let setup = scripted_node(false, |it| it.inference.openai[0].forward_requests = true).await;
    script_answer(&setup);
    let fields = json!({ "top_a": 0.5, "lora": [1], "x_route": "other", "cache_salt": "bob", "messages": [named("ann")] });
    let response = post_with_key(&setup, &with(hello(CHAT), fields)).await;
    let mut sent = last_request(&setup);
    let salt = sent.as_object_mut().unwrap().shift_remove("cache_salt").unwrap();
    assert!(salt.is_string() && salt != "bob");
    assert_eq!(sent, with(hello(CHAT), json!({ "top_a": 0.5, "messages": [named("ann")] })));
    assert_eq!(omitted(&response), ["cache_salt", "lora", "x_route"]);
    assert_eq!(response["choices"][0]["x_tokens"], json!([1]));
    assert!(response["timings"].is_null(), "{response}");
    assert_eq!(response["usage"], json!({ "prompt_tokens": 9, "completion_tokens": 1 }));
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_parameter_that_the_node_rejects_never_reaches_the_server() {
    for forwards_all in [false, true] {
        let setup =
            scripted_node(false, |it| it.inference.openai[0].forward_requests = forwards_all).await;
        for message in [named("ann"), user(json!([{ "type": "input_audio", "input_audio": {} }]))] {
            for fields in [
                json!({ "temperature": 1e30 }),
                json!({ "logprobs": true, "top_logprobs": 40_000 }),
                json!({ "prompt_logprobs": 1 }),
                json!({ "grammar": "root ::= \"a\"" }),
                json!({ "json_schema": { "type": 7 } }),
            ] {
                let (status, error) =
                    setup.client.post(CHAT, &with(body(CHAT, json!([message])), fields)).await;
                assert_eq!(status, 400, "{error}");
            }
        }
        assert!(setup.mock.requests.lock().unwrap().is_empty());
        setup.node.shutdown().await;
    }
}

#[tokio::test]
async fn sound_that_the_model_cannot_read_is_the_clients_error() {
    let setup = scripted_node(false, |_| ()).await;
    setup.mock.script(Script::Answer(
        500,
        &[],
        json!({ "error": { "message": "audio input is not supported" } }).to_string(),
    ));
    let sound = user(json!([{ "type": "input_audio", "input_audio": {} }]));
    let (status, error) = setup.client.post(CHAT, &body(CHAT, json!([sound]))).await;
    assert!(status == 400 && error.to_string().contains("audio input"), "{status} {error}");
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_parameter_that_another_overrides_does_not_reach_the_server_unchecked() {
    let setup = scripted_node(false, |it| it.inference.openai[0].forward_requests = true).await;
    let unchecked = json!({ "type": "unchecked" });
    let tool = json!({ "type": "function", "function": { "name": "", "parameters": unchecked } });
    for fields in [
        json!({ "json_schema": unchecked, "response_format": { "type": "text" } }),
        json!({ "response_format": { "type": "text", "schema": unchecked } }),
        json!({ "tools": [tool], "tool_choice": "none" }),
        json!({ "functions": [tool["function"]], "function_call": "none" }),
    ] {
        let (_, sent) = setup.round_trip(CHAT, &with(hello(CHAT), fields)).await;
        assert!(!sent.to_string().contains("unchecked"), "{sent}");
    }
    setup.node.shutdown().await;
}
