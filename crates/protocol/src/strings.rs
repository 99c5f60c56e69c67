//! Editing of the strings in JSON, and the rule for which of them are text.

use serde_json::Value;

/// Callback that edits one string in place. If the string is a value in a JSON object, the first argument is its field
/// name.
pub type TextEditFn<'e> = dyn FnMut(Option<&str>, &mut String) + 'e;

/// Part of a request that a text is in. Messages sort last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TextPlace {
    /// The top-level field with this position, such as the system prompt or the tools.
    Field(usize),
    /// The message with this index.
    Message(usize),
}

/// Edits the strings in a JSON text, or the whole text if it is not JSON. Unchanged JSON keeps its formatting.
pub fn edit_strings_in_serialized_json(text: &mut String, edit: &mut TextEditFn<'_>) {
    let Ok(before) = serde_json::from_str::<Value>(text) else { return edit(None, text) };
    let mut after = before.clone();
    edit_json_strings(None, &mut after, edit);
    let edited = after.to_string();
    // Of two fields with one name, only the last was parsed and edited.
    let has_repeated_keys = json_value_count_upper_bound(text.as_bytes())
        != json_value_count_upper_bound(edited.as_bytes());
    if after != before || has_repeated_keys {
        *text = edited;
    }
}

/// Returns an upper bound on the number of values in a JSON text, by counting commas and opening brackets outside
/// strings.
pub fn json_value_count_upper_bound(json: &[u8]) -> usize {
    let (mut count, mut in_string, mut bytes) = (1, false, json.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => in_string = !in_string,
            b',' | b'[' | b'{' if !in_string => count += 1,
            _ => {}
        }
    }
    count
}

/// Edits every string, key and number of free-form JSON, which is the field `key` of its parent. An edited number
/// becomes a string.
pub fn edit_json_strings(key: Option<&str>, value: &mut Value, edit: &mut TextEditFn<'_>) {
    match value {
        Value::String(text) => edit(key, text),
        Value::Number(number) => {
            let mut text = number.to_string();
            edit(key, &mut text);
            if text != number.to_string() {
                *value = text.into();
            }
        }
        Value::Array(values) => values.iter_mut().for_each(|it| edit_json_strings(key, it, edit)),
        Value::Object(fields) => {
            let edited = std::mem::take(fields).into_iter().map(|(mut key, mut value)| {
                edit_json_strings(Some(&key), &mut value, edit);
                edit(None, &mut key);
                (key, value)
            });
            *fields = edited.collect();
        }
        Value::Null | Value::Bool(_) => {}
    }
}

/// Edits the arguments of a tool call, which are JSON text, free-form text or an object.
pub fn edit_arguments(arguments: &mut Value, edit: &mut TextEditFn<'_>) {
    match arguments {
        Value::String(text) => edit_strings_in_serialized_json(text, edit),
        object => edit_json_strings(None, object, edit),
    }
}

/// Whether `text`, the field `key` of an object, is an identifier or encoded bytes. `parent` is the object's `type`,
/// or else its own field name.
///
/// Such strings look random, so a scan for secrets would flag some of them, and an edit would make them invalid.
/// Everything else is text, including the strings in unknown fields.
pub(crate) fn is_opaque(parent: &str, key: &str, text: &str) -> bool {
    let is_token =
        || text.bytes().all(|it| it.is_ascii_alphanumeric() || b"+/=_-.:\r\n".contains(&it));
    match key {
        "type" | "role" | "status" | "object" | "model" | "media_type" | "obfuscation"
        | "finish_reason" | "stop_reason" | "system_fingerprint" => is_token(),
        "id"
        | "call_id"
        | "tool_call_id"
        | "tool_use_id"
        | "item_id"
        | "file_id"
        | "container_id"
        | "previous_response_id"
        | "approval_request_id" => is_token(),
        // Tool names must match between definitions, calls and answers.
        "name" => {
            ["function", "custom", "tools", "tool", "namespace"].contains(&parent)
                || parent.ends_with("_call")
                || parent.ends_with("tool_use")
        }
        "signature" | "thought_signature" | "partial_image_b64" => is_token(),
        "data" => ["base64", "redacted_thinking", "reasoning.encrypted", "input_audio", "audio"]
            .contains(&parent),
        "result" => parent == "image_generation_call",
        "file_data" => ["file", "input_file"].contains(&parent),
        "url" | "image_url" => is_media_data_url(text),
        _ => key.starts_with("encrypted_") && is_token(),
    }
}

pub(crate) fn is_media_data_url(url: &str) -> bool {
    ["data:image/", "data:audio/", "data:video/"].iter().any(|it| url.starts_with(it))
        && url.split_once(',').is_some_and(|(head, _)| head.ends_with(";base64"))
}
