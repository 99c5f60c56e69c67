//! State that the node hands to a client in a field that clients send back unread. See ADR 0034.
//!
//! It is encoded, not encrypted or signed: it holds nothing that the client may not know, and what comes back is
//! checked like any other input.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::strings::{edit_json_strings, is_opaque, json_value_count_upper_bound};
use crate::type_of;

/// Start of all state from a node. Providers use plain base64, which has no dot.
const PREFIX: &str = "bizra1.";

/// Type of the item that holds the `extra_content` of the tool call at `index`, where Gemini puts its signature.
pub const TOOL_CALL_ITEM: &str = "tool_call";

/// Maximum number of JSON values in one state. The limit on those of a request body does not see into it.
const VALUES_MAX: usize = 1024;

/// Whether `data` was encoded by a node. A provider would reject it.
pub fn is_own(data: &Value) -> bool {
    data.as_str().is_some_and(|it| it.starts_with(PREFIX))
}

fn encode(state: &impl Serialize) -> String {
    // Cannot fail: the keys are strings.
    PREFIX.to_owned()
        + &BASE64_URL_SAFE_NO_PAD.encode(serde_json::to_vec(state).unwrap_or_default())
}

fn decode<T: DeserializeOwned>(data: &Value) -> Option<T> {
    let json = BASE64_URL_SAFE_NO_PAD.decode(data.as_str()?.strip_prefix(PREFIX)?).ok()?;
    let is_small = json_value_count_upper_bound(&json) <= VALUES_MAX;
    is_small.then(|| serde_json::from_slice(&json).ok())?
}

/// The signed or encrypted reasoning of one answer, which its provider wants back with the results of the tool calls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReasoningState {
    /// Identifies the server and the model that issued it. No other gets it.
    pub issuer: String,
    items: Vec<Value>,
}

impl ReasoningState {
    /// Wraps the provider's reasoning items, blocks or details. Returns `None` if there are none.
    pub fn new(issuer: String, items: Vec<Value>) -> Option<Self> {
        let items: Vec<Value> =
            items.iter().filter(|it| it.is_object()).map(known_fields).collect();
        (!items.is_empty()).then_some(Self { issuer, items })
    }

    /// Reads the result of [`Self::encode`]. Returns `None` for anything else.
    pub fn decode(data: &Value) -> Option<Self> {
        let Self { issuer, items } = decode(data)?;
        Self::new(issuer, items)
    }

    /// Returns the state as a string of URL-safe characters.
    pub fn encode(&self) -> String {
        encode(self)
    }

    /// Returns the items for whose `type` the predicate is true, in order.
    pub fn items(&self, has_type: impl Fn(&str) -> bool) -> impl Iterator<Item = &Value> {
        self.items.iter().filter(move |it| has_type(type_of(it)))
    }

    /// Returns the size of the items as JSON, in bytes.
    pub fn size(&self) -> usize {
        self.items.iter().map(|it| it.to_string().len()).sum()
    }

    /// Returns the readable strings, on one line each, for the gates and for redaction.
    pub fn text(&self) -> String {
        let mut lines = String::new();
        for mut item in self.items.iter().cloned() {
            let kind = type_of(&item).to_owned();
            edit_json_strings(None, &mut item, &mut |key, text| {
                if key.is_some_and(|key| key != "index" && !is_opaque(&kind, key, text)) {
                    lines.extend([text.as_str(), "\n"]);
                }
            });
        }
        lines
    }
}

/// Copies the fields that providers want back. A client can forge the state, so it has no free-form JSON, in which
/// text could hide from redaction, and no id of something that the provider stores.
fn known_fields(item: &Value) -> Value {
    let mut known = json!({});
    for key in [
        "type",
        "encrypted_content",
        "summary",
        "thinking",
        "signature",
        "data",
        "text",
        "format",
        "id",
    ] {
        // OpenRouter finds the tool call of a detail by its id.
        let is_kept = |text: &&str| {
            key != "id" || type_of(item).starts_with("reasoning.") && !text.starts_with("rs_")
        };
        if let Some(text) = item[key].as_str().filter(is_kept) {
            known[key] = text.into();
        }
    }
    if let Some(parts) = item["summary"].as_array() {
        let texts = parts.iter().filter_map(|it| it["text"].as_str());
        known["summary"] = texts.map(|it| json!({ "type": "summary_text", "text": it })).collect();
    }
    if let Some(index) = item["index"].as_u64() {
        known["index"] = index.into();
    }
    if let Some(signature) = item["extra_content"]["google"]["thought_signature"].as_str() {
        known["extra_content"] = json!({ "google": { "thought_signature": signature } });
    }
    known
}

/// Returns the `encrypted_content` of a compaction item that holds `summary`.
pub fn encode_summary(summary: &str) -> String {
    encode(&summary)
}

/// Returns the message that stands for `item`, if that is a compaction item of a node.
pub fn expand_compaction(item: &Value) -> Option<Value> {
    let summary: String =
        decode(&item["encrypted_content"]).filter(|_| type_of(item) == "compaction")?;
    let content = format!("Summary of the conversation so far:\n\n{summary}");
    Some(json!({ "type": "message", "role": "user", "content": content }))
}
