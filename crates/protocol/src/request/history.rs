//! Edits of the conversation in a forwarded request.

use serde_json::{Value, json};

use super::{ClientRequest, text_part};
use crate::{Api, opaque, type_of};

impl ClientRequest {
    pub(super) fn messages_mut(&mut self) -> Option<&mut Vec<Value>> {
        self.body.get_mut(self.api.conversation_field())?.as_array_mut()
    }

    /// Removes what this node put into earlier answers of other backends, and a provider would reject: made-up
    /// signatures and ids. Otherwise a conversation could not move from a local model to a provider.
    pub(super) fn remove_foreign_history(&mut self) {
        let api = self.api;
        let Some(messages) = self.messages_mut() else { return };
        let mut omitted = Vec::new();
        match api {
            Api::Chat => messages.iter_mut().filter_map(Value::as_object_mut).for_each(|message| {
                if message.get("reasoning_details").is_some_and(|it| opaque::is_own(&it[0]["data"]))
                {
                    message.shift_remove("reasoning_details");
                    omitted.push("reasoning_details".to_owned());
                }
            }),
            Api::Responses => messages.retain_mut(|item| {
                if let Some(message) = opaque::expand_compaction(item) {
                    *item = message;
                }
                let is_own = item["id"].as_str().is_some_and(is_own_item_id)
                    || opaque::is_own(&item["encrypted_content"]);
                let is_own_reasoning = is_own && type_of(item) == "reasoning";
                omitted.extend(is_own_reasoning.then(|| "reasoning".to_owned()));
                if let Some(fields) = item.as_object_mut().filter(|_| is_own) {
                    fields.shift_remove("id");
                }
                !is_own_reasoning
            }),
            Api::Messages => messages.iter_mut().for_each(|message| {
                let Some(blocks) = message.get_mut("content").and_then(Value::as_array_mut) else {
                    return;
                };
                let count = blocks.len();
                blocks.retain(|it| !is_own_thinking(it));
                omitted.extend((blocks.len()..count).map(|_| "thinking".to_owned()));
                blocks.iter_mut().for_each(restrict_tool_id);
            }),
        }
        if api == Api::Messages && !omitted.is_empty() {
            self.repair_after_removing_thinking();
        }
        self.omitted.append(&mut omitted);
    }

    /// Keeps a request of the Messages API valid after `thinking` blocks were removed from its history.
    pub(super) fn repair_after_removing_thinking(&mut self) {
        let Some(messages) = self.messages_mut() else { return };
        messages.retain(|it| it["role"] != "assistant" || it["content"] != json!([]));
        if !current_turn_starts_with_thinking(messages)
            && self.field("thinking")["type"] != "adaptive"
        {
            self.omit_fields(&["thinking"]);
            if let Some(management) = self.context_management_without_thinking() {
                self.body.insert("context_management".to_owned(), management);
            }
        }
    }

    /// Returns `context_management` without the edits that Anthropic rejects when thinking is off.
    pub(super) fn context_management_without_thinking(&self) -> Option<Value> {
        let mut management = self.field("context_management").clone();
        let edits = management.get_mut("edits")?.as_array_mut()?;
        edits.retain(|it| !type_of(it).starts_with("clear_thinking"));
        Some(management)
    }

    /// Appends a paragraph to the system prompt.
    pub fn append_to_system_prompt(&mut self, text: &str) {
        let api = self.api;
        let is_system = |it: &&Value| it["role"] == "system" || it["role"] == "developer";
        let content = match api {
            Api::Messages => self.body.entry("system").or_insert(Value::Null),
            Api::Responses => self.body.entry("instructions").or_insert(Value::Null),
            Api::Chat => {
                let Some(messages) = self.messages_mut() else { return };
                let count = messages.iter().take_while(is_system).count();
                if count == 0 {
                    messages.insert(0, json!({ "role": "system" }));
                }
                &mut messages[count.saturating_sub(1)]["content"]
            }
        };
        match content {
            Value::Array(parts) => parts.push(text_part(api, text.to_owned())),
            Value::String(system) => system.extend(["\n\n", text]),
            _ => *content = text.into(),
        }
    }

    /// Inserts text at the start of user messages. `turns` has the text of every user message as the node read it, and
    /// what to insert there, which may be empty.
    pub fn prepend_to_user_messages(&mut self, turns: &[(&str, String)]) {
        let api = self.api;
        let mut contents: Vec<&mut Value> = match self.body.get_mut(api.conversation_field()) {
            Some(Value::Array(messages)) => messages
                .iter_mut()
                .filter(|it| it["role"] == "user")
                .filter_map(|it| it.get_mut("content"))
                .filter(|it| it.as_array().is_none_or(|it| !it.iter().all(is_tool_result)))
                .collect(),
            input => input.into_iter().collect(),
        };
        let Some(last) = contents.len().checked_sub(1) else { return };
        let mut next = 0;
        for (text, addition) in turns {
            // The node reads some content as additional user messages, so the positions may differ.
            let found = contents[next..].iter().position(|it| text.contains(first_text(it)));
            let position = found.map_or(last, |it| next + it);
            next = if found.is_some() { position + 1 } else { next };
            match &mut *contents[position] {
                _ if addition.is_empty() => {}
                Value::String(text) => text.insert_str(0, addition),
                Value::Array(parts) => {
                    // Anthropic requires tool results to come first.
                    let start = parts.iter().take_while(|it| is_tool_result(it)).count();
                    parts.insert(start, text_part(api, addition.clone()));
                }
                _ => {}
            }
        }
    }
}

fn is_tool_result(block: &Value) -> bool {
    type_of(block) == "tool_result"
}

fn first_text(content: &Value) -> &str {
    let in_parts = || content.as_array()?.iter().find_map(|it| it["text"].as_str());
    content.as_str().or_else(in_parts).unwrap_or_default()
}

/// Whether this node made the id of a Responses item: a prefix, the item's index and an envelope id.
fn is_own_item_id(id: &str) -> bool {
    matches!(
        id.split('_').collect::<Vec<_>>()[..],
        ["msg" | "rs" | "fc", index, envelope] if index.parse::<u32>().is_ok() && envelope.len() == 32
    )
}

/// Whether a block is reasoning that this node wrote, whose signature is the message id, or its own state.
fn is_own_thinking(block: &Value) -> bool {
    type_of(block) == "thinking"
        && block["signature"].as_str().is_some_and(|it| it.starts_with("msg_"))
        || type_of(block) == "redacted_thinking" && opaque::is_own(&block["data"])
}

/// Replaces the characters that other APIs allow in the id of a tool call, and Anthropic's does not.
pub fn to_anthropic_tool_id(id: &str) -> String {
    id.replace(|it: char| !it.is_ascii_alphanumeric() && it != '-', "_")
}

fn restrict_tool_id(block: &mut Value) {
    let key = match type_of(block) {
        "tool_use" => "id",
        "tool_result" => "tool_use_id",
        _ => return,
    };
    if let Some(Value::String(id)) = block.get_mut(key) {
        *id = to_anthropic_tool_id(id);
    }
}

/// Whether the assistant's unfinished turn, if any, began with thinking. If not, it cannot continue with thinking.
fn current_turn_starts_with_thinking(messages: &[Value]) -> bool {
    let is_user_input = |it: &Value| it["role"] == "user" && !is_tool_result(&it["content"][0]);
    let current_turn = messages.rsplit(is_user_input).next().unwrap_or_default();
    let first = current_turn.iter().find(|it| it["role"] == "assistant");
    first.is_none_or(|it| type_of(&it["content"][0]).ends_with("thinking"))
}
