//! Translation of a chat request to OpenAI's Responses API, which its newer models need for tools with reasoning.

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::conversation::{ChatMessageRef, Role};
use bizra_domain::inference::tools::{StructuredOutputFormat, Tool};
use serde_json::{Map, Value, json};

/// The smallest `max_output_tokens` that OpenAI accepts.
const OUTPUT_TOKENS_MIN: usize = 16;

/// Fields that mean the same in both APIs.
const COPIED_FIELDS: [&str; 6] = [
    "service_tier",
    "prompt_cache_key",
    "prompt_cache_retention",
    "safety_identifier",
    "user",
    "metadata",
];

/// Builds the body of a streamed request. Also returns the names of the parameters that this API does not have.
pub(super) fn request_body(
    model: &str,
    request: &InferenceRequest,
) -> (Map<String, Value>, Vec<String>) {
    let (sampling, tools) = (&request.sampling, request.tools.as_deref());
    // The fields of a chat completion that this API has too, and the node's reading does not.
    let original = |name: &str| request.original.as_ref().map_or(&Value::Null, |it| it.field(name));
    let tool_json = |tool: &Tool| {
        // This API's default for `strict` is true, which would make every property required.
        json!({ "type": "function", "name": tool.name, "description": tool.description, "parameters": tool.parameters, "strict": tool.is_strict })
    };
    let format = match request.format.as_deref() {
        Some(StructuredOutputFormat::JsonSchema(schema)) => Some(
            json!({ "type": "json_schema", "name": "answer", "schema": schema, "strict": original("response_format")["json_schema"]["strict"] == true }),
        ),
        format => format.map(|_| json!({ "type": "json_object" })),
    };
    let text = [("format", json!(format)), ("verbosity", original("verbosity").clone())];
    let text = without_nulls(text);
    let limit =
        (!request.is_max_tokens_implicit).then_some(request.max_tokens.max(OUTPUT_TOKENS_MIN));
    let fields = [
        ("model", json!(model)),
        ("input", request.messages().flat_map(input_items).collect()),
        ("stream", json!(true)),
        // The client has the whole conversation, and gets the reasoning to send it back.
        ("store", json!(false)),
        ("include", json!(["reasoning.encrypted_content"])),
        ("max_output_tokens", json!(limit)),
        ("temperature", json!(sampling.temperature)),
        ("top_p", json!(sampling.top_p)),
        ("reasoning", json!(request.reasoning_effort.map(|it| json!({ "effort": it })))),
        ("text", json!(Some(text).filter(|it| !it.is_empty()))),
        ("tools", json!(tools.map(|it| it.tools.iter().map(tool_json).collect::<Value>()))),
        ("tool_choice", json!(tools.filter(|it| it.must_call).map(|_| "required"))),
        ("parallel_tool_calls", json!(tools.and_then(|it| it.is_parallel))),
    ];
    let others = [
        ("max_tokens", limit != Some(request.max_tokens)),
        ("seed", sampling.seed.is_some()),
        ("stop", !request.stop.is_empty()),
    ];
    let omitted = others.into_iter().filter(|it| it.1).map(|it| it.0);
    let omitted = omitted.chain(sampling.extra_parameters().map(|it| it.0)).map(str::to_owned);
    let copied = COPIED_FIELDS.map(|name| (name, original(name).clone()));
    (without_nulls(fields.into_iter().chain(copied)), omitted.collect())
}

fn without_nulls<'n>(fields: impl IntoIterator<Item = (&'n str, Value)>) -> Map<String, Value> {
    fields
        .into_iter()
        .filter(|it| !it.1.is_null())
        .map(|(name, it)| (name.to_owned(), it))
        .collect()
}

fn input_items(message: ChatMessageRef<'_>) -> Vec<Value> {
    if let Some(call_id) = message.call_id {
        return vec![
            json!({ "type": "function_call_output", "call_id": call_id, "output": message.text }),
        ];
    }
    let state = message.reasoning_state.into_iter();
    let mut items: Vec<Value> =
        state.flat_map(|it| it.items(|it| it == "reasoning")).cloned().collect();
    let content = match message.images {
        [] => json!(message.text),
        images => {
            let images =
                images.iter().map(|it| json!({ "type": "input_image", "image_url": it.to_url() }));
            images.chain([json!({ "type": "input_text", "text": message.text })]).collect()
        }
    };
    if message.role != Role::Assistant || !message.text.is_empty() {
        items.push(json!({ "role": message.role.as_str(), "content": content }));
    }
    items.extend(message.tool_calls.iter().map(|it| {
        json!({ "type": "function_call", "call_id": it.id, "name": it.name, "arguments": it.arguments_object().to_string() })
    }));
    items
}
