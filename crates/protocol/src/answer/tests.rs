use proptest::prelude::*;
use serde_json::json;

use super::*;
use crate::Api;
use crate::request::tests::confusing_json;

fn parse(stream: &str) -> Vec<Value> {
    let data = stream.lines().filter_map(|it| it.strip_prefix("data: "));
    data.filter_map(|it| serde_json::from_str(it).ok()).collect()
}

/// Returns the events that a client gets before and after the gates, and the summary.
fn forward(
    api: Api,
    events: &[Value],
) -> Result<(Vec<Value>, Vec<Value>, AnswerSummary), ReadError> {
    let (mut reader, mut writer) =
        (AnswerReader::new(api, true), EventWriter::new(api, "id".into(), 0));
    let mut early = String::new();
    for event in events {
        reader.read_event("", &event.to_string())?;
        while let Some(output) = reader.next_output() {
            early += &match output {
                Output::Event(event) => writer.event(*event),
                Output::Text(text) => writer.text(&text),
                Output::Reasoning(_) => continue,
            };
        }
    }
    let mut summary = reader.finish();
    let Some(Withheld::Events(withheld)) = summary.withheld.take() else { panic!("no events") };
    Ok((parse(&early), parse(&writer.finish(withheld, json!("proof"))), summary))
}

fn block(index: u64, block: Value, deltas: &[Value]) -> Vec<Value> {
    let deltas = deltas
        .iter()
        .map(|it| json!({ "type": "content_block_delta", "index": index, "delta": it }));
    let start = json!({ "type": "content_block_start", "index": index, "content_block": block });
    [start]
        .into_iter()
        .chain(deltas)
        .chain([json!({ "type": "content_block_stop", "index": index })])
        .collect()
}

fn tool_use(index: u64, name: &str, fragments: &[&str]) -> Vec<Value> {
    let deltas =
        fragments.iter().map(|it| json!({ "type": "input_json_delta", "partial_json": it }));
    block(
        index,
        json!({ "type": "tool_use", "id": "1", "name": name, "input": {} }),
        &deltas.collect::<Vec<_>>(),
    )
}

#[test]
fn everything_from_a_tool_call_on_waits_for_the_gates() {
    let text = |index, deltas: &[&str]| {
        let deltas = deltas.iter().map(|it| json!({ "type": "text_delta", "text": it }));
        block(index, json!({ "type": "text", "text": "" }), &deltas.collect::<Vec<_>>())
    };
    let before = [
        block(0, json!({ "type": "not_invented_yet", "x": "unknown" }), &[]),
        text(1, &["a", "b"]),
    ]
    .concat();
    let events =
        [before.clone(), tool_use(2, "f", &["{\"a\"", ":1}"]), text(3, &["c", "d"])].concat();
    let (early, late, summary) = forward(Api::Messages, &events).unwrap();
    assert_eq!(early, before);
    assert_eq!(late, [tool_use(2, "f", &["{\"a\":1}"]), text(3, &["cd"])].concat());
    assert_eq!((&*summary.withheld_text, &*summary.other_text), ("cd", "unknown\n"));
    assert_eq!(
        summary.tool_calls,
        [ClientToolCall { id: "1".into(), name: "f".into(), arguments: "{\"a\":1}".into() }]
    );
}

#[test]
fn a_block_cannot_take_the_index_of_another() {
    let events = [tool_use(0, "Bash", &[]), tool_use(0, "Write", &["{}"])].concat();
    assert!(matches!(forward(Api::Messages, &events), Err(ReadError::Invalid(_))));
}

#[test]
fn a_client_gets_only_the_arguments_that_the_gates_see() {
    let item = |arguments: &str| json!({ "type": "function_call", "call_id": "1", "name": "f", "arguments": arguments });
    let (early, late, summary) = forward(
        Api::Responses,
        &[
            json!({ "type": "response.output_item.added", "item": item("first") }),
            json!({ "type": "response.function_call_arguments.delta", "delta": "second" }),
            json!({ "type": "response.output_item.done", "item": item("third") }),
            json!({ "type": "response.completed", "response": { "output": [item("fourth")] } }),
        ],
    )
    .unwrap();
    let late = json!(late).to_string();
    assert!(early.is_empty() && !late.contains("first") && !late.contains("second"), "{late}");
    assert_eq!((&*summary.other_text, &*summary.tool_calls[0].arguments), ("third\n", "fourth"));
}

#[test]
fn the_gates_see_a_link_without_its_signature_and_the_client_with_it() {
    let link = "see https://a.s3.amazonaws.com/b?X-Amz-Credential=one%2F1&size=9&x-amz-signature=two https://a.example/?sig=three";
    let item = json!({ "type": "image_generation_call", "url": link });
    let events = [json!({ "type": "response.completed", "response": { "output": [item] } })];
    let (_, late, summary) = forward(Api::Responses, &events).unwrap();
    assert!(json!(late).to_string().contains(link));
    assert_eq!(
        summary.other_text,
        "see https://a.s3.amazonaws.com/b?size=9 https://a.example/?sig=three\n"
    );
}

#[test]
fn the_type_of_a_call_decides_which_fields_are_its_name_and_arguments() {
    let function = |name: &str, arguments: &str| json!({ "name": name, "arguments": arguments });
    for (mut answer, expected) in [
        (
            json!({ "type": "shell_call", "call_id": "1", "name": "Write", "action": "real", "arguments": "decoy" }),
            "shell",
        ),
        (
            json!({ "type": "tool_use", "name": "Bash", "input": "real", "arguments": "decoy" }),
            "Bash",
        ),
        (
            json!({ "type": "function_call", "call_id": "1", "name": "Bash", "arguments": "real", "function": function("Write", "decoy") }),
            "Bash",
        ),
        (
            json!({ "tool_calls": [{ "type": "custom", "custom": { "name": "Bash", "input": "real" }, "function": function("Write", "decoy") }] }),
            "Bash",
        ),
    ] {
        let (mut calls, mut others) = (Vec::new(), String::new());
        visit_parts(&mut answer, &mut |part| match part {
            Part::ToolCall { name, arguments, .. } => calls.push(json!([name, arguments])),
            Part::Other(text) => others += text,
            Part::Text(_) | Part::Reasoning(_) => {}
        });
        assert_eq!(calls, [json!([expected, "real"])]);
        assert_eq!(others, "decoy", "{answer}");
    }
}

#[test]
fn only_the_first_chunk_has_the_role() {
    let chunk = |finish_reason: Value| json!({ "choices": [{ "delta": { "role": "assistant", "content": "a" }, "finish_reason": finish_reason }] });
    for chunks in [
        vec![chunk("stop".into())],
        vec![chunk(Value::Null), chunk(Value::Null), chunk("stop".into())],
    ] {
        let (early, late, _) = forward(Api::Chat, &chunks).unwrap();
        assert_eq!(early[0]["choices"][0]["delta"]["role"], "assistant");
        assert_eq!(json!([early, late]).to_string().matches("assistant").count(), 1);
    }
}

#[test]
fn reasoning_and_compaction_are_metered() {
    let usage = json!({ "prompt_tokens": 5, "completion_tokens": 2, "total_tokens": 47 });
    let summary = forward(Api::Chat, &[json!({ "choices": [], "usage": usage })]).unwrap().2;
    assert_eq!((summary.input_tokens, summary.output_tokens), (Some(5), Some(42)));
    let last = json!({ "input_tokens": 1, "cache_creation_input_tokens": 2, "output_tokens": 3 });
    let mut usage = last.clone();
    usage["iterations"] = json!([{ "input_tokens": 100, "output_tokens": 10 }, last]);
    let summary =
        forward(Api::Messages, &[json!({ "type": "message_delta", "usage": usage })]).unwrap().2;
    assert_eq!((summary.input_tokens, summary.output_tokens), (Some(103), Some(13)));
}

proptest! {
    #[test]
    fn no_answer_causes_a_panic(
        events in prop::collection::vec(confusing_json(), 1..8),
        api in prop::sample::select(&[Api::Chat, Api::Responses, Api::Messages][..]),
    ) {
        let _ = forward(api, &events);
        let mut reader = AnswerReader::new(api, false);
        let _ = reader.read_response(events[0].clone(), true);
        reader.finish();
    }
}
