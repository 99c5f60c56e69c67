use proptest::prelude::*;

use super::*;

const APIS: [Api; 3] = [Api::Chat, Api::Responses, Api::Messages];

fn sent(request: &ClientRequest, edits: RequestEdits<'_>) -> Value {
    serde_json::from_slice(&request.to_bytes(&RequestEdits { model: "m", ..edits })).unwrap()
}

fn redact(request: &mut ClientRequest) {
    request.for_each_text_mut(&mut |_, _, text| *text = text.replace("SECRET", "hidden"));
}

/// JSON in which the names that the APIs use meet values of any type.
pub(crate) fn confusing_json() -> impl Strategy<Value = Value> {
    let names = "type role content text input messages choices delta message index item response output usage \
        tool_calls function name arguments content_block call_id id thinking signature finish_reason tool_use user \
        assistant function_call text_delta content_block_start content_block_delta message_delta message_stop \
        response.output_text.delta response.output_item.done response.completed budget_tokens system";
    let name = || prop::sample::select(names.split_whitespace().collect::<Vec<_>>());
    let leaf = prop_oneof![
        Just(Value::Null),
        (0..3_u8).prop_map(Value::from),
        name().prop_map(Value::from)
    ];
    let object = move |inner: BoxedStrategy<Value>| {
        let field = (name().prop_map(str::to_owned), inner);
        prop::collection::vec(field, 0..12).prop_map(|it| Value::Object(it.into_iter().collect()))
    };
    let any = leaf.prop_recursive(4, 96, 8, move |inner| {
        prop_oneof![prop::collection::vec(inner.clone(), 0..3).prop_map(Value::from), object(inner)]
    });
    object(any.boxed())
}

proptest! {
    #[test]
    fn unknown_fields_are_forwarded_and_redacted_at_any_depth(
        keys in prop::collection::vec("x_[a-z]{1,6}|data|url|name|result", 1..5),
        is_in_message: bool,
        api in prop::sample::select(&APIS[..]),
    ) {
        let nest = |text: &str| {
            let unknown = keys.iter().fold(json!(text), |it, key| json!({ key: [it] }));
            let mut body = json!({ "model": "m", api.conversation_field(): [{ "role": "user", "content": "a" }] });
            let holder = if is_in_message { &mut body[api.conversation_field()][0] } else { &mut body };
            holder["x_unknown"] = unknown;
            body
        };
        let mut request = ClientRequest::new(api, nest("SECRET"));
        prop_assert_eq!(sent(&request, RequestEdits::default()), nest("SECRET"));
        request.collect_unread_texts(&HashSet::from(["a"]));
        prop_assert_eq!(request.unread_texts(), ["SECRET"]);
        redact(&mut request);
        prop_assert_eq!(sent(&request, RequestEdits::default()), nest("hidden"));
    }

    #[test]
    fn no_body_causes_a_panic(body in confusing_json(), api in prop::sample::select(&APIS[..])) {
        let mut request = ClientRequest::new(api, body);
        let _ = (request.restrict_to_api_key(), request.outline(), request.inline_attachments(&|_| true));
        request.append_to_system_prompt("a");
        request.prepend_to_user_messages(&[("text", "a".to_owned()), ("user", "b".to_owned())]);
        request.replace_images("a");
        redact(&mut request);
        sent(&request, RequestEdits { max_tokens: Some(1), includes_usage: true, ..RequestEdits::default() });
    }
}

#[test]
fn redaction_spares_encoded_bytes_but_not_a_tool_argument_of_the_same_name() {
    let body = |argument: &str, text: &str| {
        json!({ "model": "m", "messages": [{ "role": "assistant", "content": [
            { "type": "thinking", "thinking": "a", "signature": "SECRET" },
            { "type": "image", "source": { "type": "base64", "data": "SECRET" } },
            { "type": "document", "source": { "type": "text", "data": text } },
            { "type": "tool_use", "id": "SECRET", "name": "SECRET", "input": { "signature": argument, "id": argument } },
        ] }], "mcp_servers": [{ "authorization_token": "SECRET" }] })
    };
    let mut request = ClientRequest::new(Api::Messages, body("SECRET", "SECRET"));
    redact(&mut request);
    assert_eq!(sent(&request, RequestEdits::default()), body("hidden", "hidden"));
}

#[test]
fn redaction_spares_the_ids_and_encoded_bytes_of_input_items() {
    let items = json!([
        { "type": "reasoning", "id": "SECRET", "encrypted_content": "SECRET" },
        { "role": "user", "content": [{ "type": "input_image", "image_url": "data:image/png;base64,SECRET" }] },
    ]);
    let mut request = ClientRequest::new(Api::Responses, json!({ "input": items }));
    redact(&mut request);
    request.collect_unread_texts(&HashSet::new());
    assert_eq!((request.field("input"), request.unread_texts()), (&items, &[][..]));
}

#[test]
fn a_secret_hides_neither_in_a_repeated_key_nor_under_the_name_of_an_id() {
    for body in [
        json!({ "input": [{ "arguments": r#"{"a":"SECRET","a":1}"# }] }),
        json!({ "tools": [{ "input_examples": [{ "id": "SECRET" }] }] }),
        json!({ "prompt": { "variables": { "signature": "SECRET" } } }),
        json!({ "prompt_cache_key": "SECRET" }),
        json!({ "x_unknown": { "id": "SECRET" } }),
    ] {
        let mut request = ClientRequest::new(Api::Responses, body.clone());
        redact(&mut request);
        assert!(!sent(&request, RequestEdits::default()).to_string().contains("SECRET"), "{body}");
    }
}

#[test]
fn signed_thinking_with_a_secret_is_removed_and_not_edited() {
    let thinking = json!({ "type": "thinking", "thinking": "SECRET", "signature": "c2ln" });
    let assistant = |content: Value| json!({ "role": "assistant", "content": content });
    let call = json!({ "type": "tool_use", "id": "1" });
    let body = json!({
        "thinking": { "type": "enabled" },
        "context_management": { "edits": [{ "type": "clear_thinking_20251015" }] },
        "messages": [assistant(json!([thinking])), assistant(json!([thinking, call]))],
    });
    let mut request = ClientRequest::new(Api::Messages, body);
    redact(&mut request);
    let expected = json!({ "model": "m", "context_management": { "edits": [] }, "messages": [assistant(json!([call]))] });
    assert_eq!(sent(&request, RequestEdits::default()), expected);
}

#[test]
fn a_file_that_was_not_read_is_left_out_in_every_kind_of_part() {
    let url = "data:application/pdf;base64,UNREAD";
    for body in [
        json!({ "messages": [{ "content": [{ "type": "image_url", "image_url": { "url": url } }] }] }),
        json!({ "input": [{ "content": [{ "type": "input_file", "file_url": url }] }] }),
        json!({ "prompt": { "variables": { "a": { "type": "input_file", "file_data": url } } } }),
    ] {
        let mut request = ClientRequest::new(Api::Responses, body);
        assert_eq!(request.inline_attachments(&|_| false), 1);
        assert!(!sent(&request, RequestEdits::default()).to_string().contains("UNREAD"));
    }
}

#[test]
fn a_limit_is_lowered_under_the_name_that_the_client_used() {
    let limit = |tokens| RequestEdits { max_tokens: Some(tokens), ..RequestEdits::default() };
    let thinking = |budget: u32| json!({ "type": "enabled", "budget_tokens": budget });
    for (api, body, edits, expected) in [
        (Api::Chat, json!({}), RequestEdits::default(), json!({})),
        (Api::Chat, json!({}), limit(5), json!({ "max_tokens": 5 })),
        (
            Api::Chat,
            json!({ "max_completion_tokens": 9 }),
            limit(5),
            json!({ "max_completion_tokens": 5 }),
        ),
        (
            Api::Chat,
            json!({ "max_tokens": 2, "max_completion_tokens": -1 }),
            limit(5),
            json!({ "max_tokens": 2, "max_completion_tokens": 5 }),
        ),
        (Api::Responses, json!({}), limit(5), json!({ "max_output_tokens": 5 })),
        (
            Api::Messages,
            json!({ "max_tokens": 9000, "thinking": thinking(8000) }),
            limit(2000),
            json!({ "max_tokens": 2000, "thinking": thinking(1999) }),
        ),
    ] {
        let mut actual = sent(&ClientRequest::new(api, body), edits);
        actual.as_object_mut().unwrap().remove("model");
        assert_eq!(actual, expected);
    }
}

#[test]
fn what_the_node_made_for_a_local_model_is_not_sent_to_a_provider() {
    let envelope = "0".repeat(32);
    let call = |id: &str| json!({ "type": "tool_use", "id": id, "name": "f", "input": {} });
    let thinking =
        json!({ "type": "thinking", "thinking": "a", "signature": format!("msg_{envelope}") });
    let body = json!({ "thinking": { "type": "enabled" }, "id_slot": 1, "bizra": {}, "messages": [
        { "role": "assistant", "content": [thinking, call("f:0")] },
    ] });
    let request = ClientRequest::new(Api::Messages, body);
    let expected =
        json!({ "model": "m", "messages": [{ "role": "assistant", "content": [call("f_0")] }] });
    assert_eq!(sent(&request, RequestEdits::default()), expected);
    assert_eq!(request.omitted(), ["id_slot", "thinking", "thinking"]);

    let items = json!([
        { "type": "reasoning", "id": format!("rs_0_{envelope}") },
        { "role": "assistant", "id": format!("msg_1_{envelope}") },
        { "type": "reasoning", "id": "rs_1" },
    ]);
    let request = ClientRequest::new(Api::Responses, json!({ "input": items }));
    assert_eq!(*request.field("input"), json!([{ "role": "assistant" }, items[2]]));
}

#[test]
fn an_api_key_cannot_name_state_at_the_provider() {
    let part = |part: Value| json!({ "input": [{ "role": "user", "content": [part] }] });
    for body in [
        json!({ "previous_response_id": "resp_1" }),
        json!({ "conversation": { "id": "conv_1" } }),
        json!({ "input": [{ "type": "item_reference", "id": "msg_1" }] }),
        json!({ "input": [{ "id": "msg_1" }] }),
        json!({ "input": [{ "type": "code_execution_tool_result", "content": [{ "file_id": "file-1" }] }] }),
        json!({ "tools": [{ "type": "openrouter:advisor", "parameters": { "model": "expensive" } }] }),
        json!({ "input": [{ "type": "code_interpreter_call", "container_id": "cntr_1" }] }),
        json!({ "tools": [{ "type": "advisor", "model": "expensive" }] }),
        part(json!({ "type": "web_fetch_tool_result", "content": { "file_id": "file_1" } })),
        json!({ "tools": [{ "type": "file_search", "vector_store_ids": ["vs_1"] }] }),
        json!({ "tools": [{ "type": "code_interpreter", "container": "cntr_1" }] }),
        json!({ "messages": [{ "role": "assistant", "audio": { "id": "audio_1" } }] }),
        part(json!({ "type": "input_file", "file_id": "file-1" })),
        part(json!({ "type": "document", "source": { "type": "file", "file_id": "file_1" } })),
        part(
            json!({ "type": "tool_result", "content": [{ "type": "image", "source": { "file_id": "file_1" } }] }),
        ),
    ] {
        assert!(!ClientRequest::new(Api::Responses, body.clone()).restrict_to_api_key(), "{body}");
    }
    let encrypted = json!({ "type": "reasoning", "id": "rs_2", "encrypted_content": "gAAA" });
    let tool = json!({ "type": "function", "parameters": { "properties": { "file_id": "a" } } });
    let items = json!([{ "type": "reasoning", "id": "rs_1", "encrypted_content": "" }, encrypted, { "role": "assistant", "id": "msg_1" }]);
    let mut request = ClientRequest::new(
        Api::Responses,
        json!({ "input": items, "tools": [tool], "models": ["a"] }),
    );
    assert!(request.restrict_to_api_key());
    assert_eq!(
        *request.field("input"),
        json!([{ "type": "reasoning", "encrypted_content": "gAAA" }, { "role": "assistant" }])
    );
    assert_eq!(request.omitted(), ["models", "reasoning"]);
}

#[test]
fn retrieved_passages_go_into_the_message_that_they_were_retrieved_for() {
    let result = json!({ "type": "tool_result", "tool_use_id": "1" });
    let text = |text: &str| text_part(Api::Messages, text.to_owned());
    let messages = |first: &str, last: Value| {
        json!([
            { "role": "user", "content": first },
            { "role": "user", "content": [result] },
            { "role": "user", "content": last },
        ])
    };
    let body = json!({ "messages": messages("one", json!([result, text("two")])) });
    let mut request = ClientRequest::new(Api::Messages, body);
    // The second turn is an image of the tool, which has no user message in the body.
    request.prepend_to_user_messages(&[
        ("one", "1 ".into()),
        ("", String::new()),
        ("two", "2 ".into()),
    ]);
    assert_eq!(
        *request.field("messages"),
        messages("1 one", json!([result, text("2 "), text("two")]))
    );
}
