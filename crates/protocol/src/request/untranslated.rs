//! The parts of a chat completion, below its top level, that translation cannot carry.

use serde_json::Value;

use crate::type_of;

/// Fields of a message that translation reads, or that say nothing to a model: a client has copied them from an answer.
const MESSAGE_FIELDS: &[&str] = &[
    "role",
    "content",
    "refusal",
    "reasoning_content",
    "reasoning",
    "reasoning_details",
    "tool_calls",
    "tool_call_id",
    "function_call",
    "audio",
    "images",
    "annotations",
    "id",
    "parsed",
    "provider_specific_fields",
];

/// Types of content parts that translation reads, with their fields.
const PART_FIELDS: [(&str, &[&str]); 6] = [
    ("text", &["type", "text"]),
    ("input_text", &["type", "text"]),
    ("output_text", &["type", "text", "annotations"]),
    ("refusal", &["type", "refusal"]),
    ("image_url", &["type", "image_url"]),
    ("file", &["type", "file"]),
];

/// A part of a request that is lost in translation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Untranslated<'b> {
    /// A field that the node does not know.
    Field {
        /// Name of the field.
        name: &'b str,
        /// JSON path of the object that has it, such as `messages[2].content[0]`.
        parent: String,
    },
    /// A content part of another type than text, image or file, such as sound or video.
    Part,
}

/// Calls `visit` on everything in the messages and tools of the chat completion `body` that is lost in translation.
///
/// Empty values do not count. Nor does `cache_control`, since the servers that get translated requests cache by themselves.
pub fn visit_untranslated<'b>(body: &'b Value, visit: &mut dyn FnMut(Untranslated<'b>)) {
    let items = |list: &'b Value| list.as_array().into_iter().flatten().enumerate();
    for (index, message) in items(&body["messages"]) {
        // The name of a tool result only repeats that of its call.
        let is_result = message["role"] == "tool" || message["role"] == "function";
        let is_known = |name: &str| MESSAGE_FIELDS.contains(&name) || is_result && name == "name";
        visit_fields(message, is_known, || format!("messages[{index}]"), visit);
        for (position, part) in items(&message["content"]) {
            let path = || format!("messages[{index}].content[{position}]");
            match PART_FIELDS.iter().find(|it| it.0 == type_of(part)) {
                Some((_, known)) => visit_fields(part, |it| known.contains(&it), path, visit),
                None => visit(Untranslated::Part),
            }
            let is_known = |it: &str| ["url", "detail"].contains(&it);
            visit_fields(&part["image_url"], is_known, || path() + ".image_url", visit);
        }
        for (position, call) in items(&message["tool_calls"]) {
            let path = || format!("messages[{index}].tool_calls[{position}]");
            let is_known = |it: &str| ["id", "type", "index", "function", "custom"].contains(&it);
            visit_fields(call, is_known, path, visit);
            let is_known = |it: &str| ["name", "arguments", "parsed_arguments"].contains(&it);
            visit_fields(&call["function"], is_known, || path() + ".function", visit);
        }
    }
    for (index, tool) in items(&body["tools"]) {
        let path = || format!("tools[{index}]");
        visit_fields(tool, |it| ["type", "function"].contains(&it), path, visit);
        let is_known = |it: &str| ["name", "description", "parameters", "strict"].contains(&it);
        visit_fields(&tool["function"], is_known, || path() + ".function", visit);
    }
}

fn visit_fields<'b>(
    object: &'b Value,
    is_known: impl Fn(&str) -> bool,
    path: impl Fn() -> String,
    visit: &mut dyn FnMut(Untranslated<'b>),
) {
    for (name, value) in object.as_object().into_iter().flatten() {
        if !is_known(name) && name != "cache_control" && !is_empty_value(value) {
            visit(Untranslated::Field { name, parent: path() });
        }
    }
}

/// Whether a field is `null`, or an empty string or list, so that nothing is lost with it.
pub fn is_empty_value(value: &Value) -> bool {
    value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty)
}
