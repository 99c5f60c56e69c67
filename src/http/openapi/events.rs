//! OpenAPI schemas of stream events. The contract test validates the streams of a live node against them.
//!
//! OpenAPI 3.1 cannot describe individual stream events. The document uses `x-itemSchema`, which mirrors `itemSchema`
//! of OpenAPI 3.2.

use serde_json::{Value, json};

/// Returns the JSON Schema of one server-sent event (`token`, `done` or `error`) of `/api/v1/inference/generate`.
pub(in crate::http) fn generation_event_schema() -> Value {
    named_event_schema([("token", "Token"), ("done", "Generated"), ("error", "ApiError")])
}

/// Returns the JSON Schema of one server-sent event (`progress`, `done` or `error`) of a document upload.
pub(in crate::http) fn document_event_schema() -> Value {
    named_event_schema([
        ("progress", "DocumentProgressEvent"),
        ("done", "DocumentResponse"),
        ("error", "ApiError"),
    ])
}

/// Returns the schema of an event that is one of `events`, given as (event name, name of its data's schema).
fn named_event_schema(events: [(&str, &str); 3]) -> Value {
    let events = events.map(|(name, schema)| {
        let mut event = sse_event_schema(schema);
        event["required"] = json!(["event", "data"]);
        event["properties"]["event"] = json!({ "const": name });
        event
    });
    json!({ "oneOf": events })
}

/// Returns the JSON Schema of one server-sent event of an OpenAI stream: a chunk, an error or `[DONE]`. `chunk` is the
/// name of the chunk's schema.
pub(in crate::http) fn openai_chunk_event_schema(chunk: &str) -> Value {
    let end = json!({ "required": ["data"], "properties": { "data": { "const": "[DONE]" } } });
    json!({ "oneOf": [sse_event_schema(chunk), sse_event_schema("OpenAiError"), end] })
}

/// Returns the schema of an event whose `data` is JSON of the named schema.
fn sse_event_schema(schema: &str) -> Value {
    json!({
        "required": ["data"],
        "properties": { "data": {
            "type": "string",
            "contentMediaType": "application/json",
            "contentSchema": { "$ref": format!("#/components/schemas/{schema}") },
        } },
    })
}
