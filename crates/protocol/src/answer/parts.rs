//! The one visitor through which gates and redaction see an answer, in any API.

use serde_json::{Map, Value};

use crate::strings::is_opaque;

/// A piece of content in a response or an event.
#[derive(Debug)]
pub enum Part<'v> {
    /// Text of the answer.
    Text(&'v mut String),
    /// Reasoning, which must not be edited: it may be signed.
    Reasoning(&'v str),
    /// A call of a tool that the client runs.
    ToolCall {
        /// Id of the call; may be empty.
        id: &'v str,
        /// Tool name, preceded by its namespace and `__` if it has one.
        name: &'v mut String,
        /// Whether the API defines the tool, so that a change of `name` has no effect.
        is_built_in: bool,
        /// JSON text, free-form text or an object.
        arguments: &'v mut Value,
    },
    /// Any other text, such as a citation, the result of a hosted tool, or a string in an unknown field.
    Other(&'v str),
}

/// Fields in which a response of the Responses API repeats the request.
const ECHOED_FIELDS: [&str; 9] = [
    "instructions",
    "tools",
    "tool_choice",
    "text",
    "reasoning",
    "metadata",
    "prompt",
    "user",
    "safety_identifier",
];

/// Fields that repeat the text or the reasoning in another form.
const REPEATING_FIELDS: [&str; 2] = ["logprobs", "reasoning_details"];

/// Calls `visit` on every part of `value`, a response or an event, in order.
pub fn visit_parts(value: &mut Value, visit: &mut dyn FnMut(Part<'_>)) {
    if let Value::Object(fields) = value {
        visit_object("", fields, Scope::Answer, visit);
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Answer,
    Reasoning,
    /// The call or the result of a tool that the provider runs.
    HostedTool,
}

fn visit_object(
    own_key: &str,
    fields: &mut Map<String, Value>,
    scope: Scope,
    visit: &mut dyn FnMut(Part<'_>),
) {
    let string = |key: &str| fields.get(key).and_then(Value::as_str).unwrap_or_default().to_owned();
    let kind = string("type");
    let is_response = own_key == "response" || own_key.is_empty() && string("object") == "response";
    let scope = match &*kind {
        _ if scope != Scope::Answer => scope,
        "thinking" | "thinking_delta" | "redacted_thinking" | "signature_delta" => Scope::Reasoning,
        _ if kind.trim_start_matches("response.").starts_with("reasoning") => Scope::Reasoning,
        _ if visit_tool_call(own_key, &kind, fields, visit) => return,
        _ if ["_call", "_result", "_tool_use", "_output"].iter().any(|it| kind.ends_with(it)) => {
            Scope::HostedTool
        }
        _ => Scope::Answer,
    };
    let parent = if kind.is_empty() { own_key } else { &kind };
    for (key, value) in fields {
        let is_repeated =
            REPEATING_FIELDS.contains(&&**key) || is_response && ECHOED_FIELDS.contains(&&**key);
        if !is_repeated {
            visit_value(parent, key, value, scope, visit);
        }
    }
}

fn visit_value(
    parent: &str,
    key: &str,
    value: &mut Value,
    scope: Scope,
    visit: &mut dyn FnMut(Part<'_>),
) {
    match value {
        Value::Array(items) => {
            items.iter_mut().for_each(|it| visit_value(parent, key, it, scope, visit));
        }
        Value::Object(fields) => visit_object(key, fields, scope, visit),
        Value::String(text) if text.is_empty() => {}
        Value::String(text) => match (scope, parent, key) {
            (Scope::Answer, "text" | "text_delta" | "output_text", "text")
            | (Scope::Answer, "response.output_text.done", "text")
            | (Scope::Answer, "response.output_text.delta", "delta")
            | (Scope::Answer, "message" | "delta", "content") => visit(Part::Text(text)),
            (Scope::Answer, "message" | "delta", "reasoning" | "reasoning_content")
            | (Scope::Reasoning, _, "thinking" | "text" | "delta") => visit(Part::Reasoning(text)),
            _ if is_opaque(parent, key, text) => {}
            _ => visit(Part::Other(text)),
        },
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}

/// Visits the object if it is a call of a tool that the client runs, and returns whether it is.
///
/// The type of the call decides which fields are its name and its arguments, as it does for the client. Otherwise a
/// provider could show the node a tool that may get secrets, and the client another.
fn visit_tool_call(
    own_key: &str,
    kind: &str,
    fields: &mut Map<String, Value>,
    visit: &mut dyn FnMut(Part<'_>),
) -> bool {
    let string = |key: &str| fields.get(key).and_then(Value::as_str).map(str::to_owned);
    // Only the client's tools need a `call_id` in the Responses API, since only their results arrive later.
    let call_id = string("call_id").filter(|_| kind.ends_with("_call"));
    let (nested_key, arguments_key) = match (own_key, kind) {
        ("tool_calls", "custom") => (Some("custom"), "input"),
        ("tool_calls", _) => (Some("function"), "arguments"),
        ("function_call", _) => (None, "arguments"),
        (_, "tool_use") => (None, "input"),
        _ if call_id.is_none() => return false,
        (_, "function_call") => (None, "arguments"),
        (_, "custom_tool_call") => (None, "input"),
        _ => {
            let mut keys = ["operation", "action", "actions", "input"].into_iter();
            (
                None,
                keys.find(|it| fields.get(*it).is_some_and(|it| !it.is_null()))
                    .unwrap_or("arguments"),
            )
        }
    };
    let name = match (nested_key, kind) {
        (Some(key), _) => fields.get(key).and_then(|it| it["name"].as_str()).map(str::to_owned),
        _ if call_id.is_none() => string("name"),
        (_, "function_call" | "custom_tool_call") => match string("namespace") {
            Some(namespace) => string("name").map(|name| format!("{namespace}__{name}")),
            None => string("name"),
        },
        // A built-in tool, such as `apply_patch_call`.
        _ => Some(kind.trim_end_matches("_call").to_owned()),
    };
    let is_built_in = call_id.is_some() && !["function_call", "custom_tool_call"].contains(&kind);
    let id = call_id.or_else(|| string("id")).unwrap_or_default();
    let name = name.unwrap_or_default();
    let mut visit_others = |parent: &str, fields: &mut Map<String, Value>, except: &str| {
        for (key, value) in fields.iter_mut().filter(|(key, _)| *key != except) {
            visit_value(parent, key, value, Scope::HostedTool, visit);
        }
    };
    let call = match nested_key {
        Some(key) => {
            visit_others(own_key, fields, key);
            fields.get_mut(key).and_then(Value::as_object_mut)
        }
        None => Some(fields),
    };
    let Some(call) = call else { return false };
    visit_others("function", call, arguments_key);
    let mut none = Value::Null;
    let arguments = call.get_mut(arguments_key).unwrap_or(&mut none);
    let mut new_name = name.clone();
    visit(Part::ToolCall { id: &id, name: &mut new_name, is_built_in, arguments });
    if new_name != name && !is_built_in {
        call.shift_remove("namespace");
        call.insert("name".to_owned(), new_name.into());
    }
    true
}
