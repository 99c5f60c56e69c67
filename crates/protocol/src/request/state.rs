//! References to state that a provider stores. All accounts of a node share one account at the provider, so whoever
//! knows an id could read what another person stored.

use serde_json::{Value, json};

use super::{ClientRequest, is_free_form};
use crate::{Api, type_of};

/// Top-level fields that name stored state.
const STATE_FIELDS: [&str; 5] =
    ["previous_response_id", "conversation", "prompt", "container", "cached_content"];

/// Fields with which a gateway such as OpenRouter chooses other models than the one that the key was checked for.
const ROUTING_FIELDS: [&str; 3] = ["models", "fallbacks", "preset"];

/// Starts of the types of the tools that a provider runs, and whose results it bills as input.
const HOSTED_TOOL_PREFIXES: [&str; 7] =
    ["web_", "code_", "file_search", "image_generation", "mcp", "x_search", "openrouter:"];

/// Top-level fields that turn such tools on.
const HOSTED_TOOL_FIELDS: [&str; 4] =
    ["mcp_servers", "web_search_options", "plugins", "search_parameters"];

fn is_hosted_tool(tool: &Value) -> bool {
    HOSTED_TOOL_PREFIXES.iter().any(|prefix| type_of(tool).starts_with(prefix))
}

impl ClientRequest {
    /// Whether the request offers tools that the provider runs.
    pub fn has_hosted_tools(&self) -> bool {
        HOSTED_TOOL_FIELDS.iter().any(|it| self.body.contains_key(*it))
            || self.field("tools").as_array().is_some_and(|it| it.iter().any(is_hosted_tool))
    }

    /// Removes the tools that the provider runs, since no limit bounds the input tokens that they add.
    pub fn omit_hosted_tools(&mut self) {
        let omitted = &mut self.omitted_hosted_tools;
        for name in HOSTED_TOOL_FIELDS {
            omitted.extend(self.body.shift_remove(name).map(|_| name.to_owned()));
        }
        let Some(tools) = self.body.get_mut("tools").and_then(Value::as_array_mut) else { return };
        omitted.extend(
            tools.extract_if(.., |it| is_hosted_tool(it)).map(|it| type_of(&it).to_owned()),
        );
        if omitted.is_empty() {
            return;
        }
        let names: Vec<Value> =
            tools.iter().map(|it| it.get("function").unwrap_or(it)["name"].clone()).collect();
        let choice = self.field("tool_choice");
        let chosen = &choice.get("function").unwrap_or(choice)["name"];
        let is_mode = choice.is_string() || ["auto", "any", "none"].contains(&type_of(choice));
        if !is_mode && !names.contains(chosen) {
            self.body.shift_remove("tool_choice");
        }
        if names.is_empty() {
            self.body.retain(|name, _| {
                !["tools", "tool_choice", "parallel_tool_calls"].contains(&&**name)
            });
        }
    }

    /// The types and fields that [`Self::omit_hosted_tools`] has removed.
    pub fn omitted_hosted_tools(&self) -> &[String] {
        &self.omitted_hosted_tools
    }

    /// Restricts the request to what an API key may forward. Returns `false` if it depends on state at the provider
    /// or on a second model, and must therefore be translated.
    #[must_use]
    pub fn restrict_to_api_key(&mut self) -> bool {
        let refers_to_state = STATE_FIELDS.iter().any(|it| !self.field(it).is_null())
            || self.body.iter().any(|(key, value)| refers_to_state(key, value));
        let mut tools = self.field("tools").as_array().into_iter().flatten();
        if refers_to_state || tools.any(may_run_another_model) {
            return false;
        }
        self.omit_fields(&ROUTING_FIELDS);
        let mut omitted = Vec::new();
        let is_responses = self.api == Api::Responses;
        if let Some(items) = self.messages_mut().filter(|_| is_responses) {
            // OpenAI fills in an item from its store if it knows the id.
            items.retain_mut(|item| {
                let Some(fields) = item.as_object_mut().filter(|it| it.contains_key("id")) else {
                    return true;
                };
                fields.shift_remove("id");
                let is_complete = ["role", "call_id", "encrypted_content", "content", "action"]
                    .iter()
                    .any(|it| item[it] != "" && item[it] != json!([]) && !item[it].is_null())
                    && item["container_id"].is_null();
                omitted.extend((!is_complete).then(|| type_of(item).to_owned()));
                is_complete
            });
        }
        self.omitted.append(&mut omitted);
        true
    }
}

/// Whether a hosted tool may run another model than the one that the key was checked for.
fn may_run_another_model(tool: &Value) -> bool {
    let openrouter_tool = type_of(tool).strip_prefix("openrouter:");
    !tool["model"].is_null()
        || openrouter_tool.is_some_and(|it| !["web_search", "web_fetch", "datetime"].contains(&it))
}

/// Whether `value`, the field `key` of its parent, makes the provider read stored state.
fn refers_to_state(key: &str, value: &Value) -> bool {
    match value {
        Value::Array(items) if ["vector_store_ids", "file_ids"].contains(&key) => !items.is_empty(),
        Value::Array(items) => items.iter().any(|it| refers_to_state(key, it)),
        Value::String(_) => ["file_id", "container", "container_id", "skill_id"].contains(&key),
        // The type of an item reference is optional.
        Value::Object(fields) if key == "input" && fields.len() == 1 && value["id"].is_string() => {
            true
        }
        Value::Object(_) if key == "audio" => value["id"].is_string(),
        Value::Object(fields) => match type_of(value) {
            "item_reference" => true,
            // Earlier answers mention the files that they made or cited, which reads nothing.
            kind if key == "annotations"
                || key == "content" && kind.ends_with("code_execution_tool_result") =>
            {
                false
            }
            // They are left out, since they are incomplete without their id.
            "code_interpreter_call" | "file_search_call"
                if key == "input" && value["id"].is_string() =>
            {
                false
            }
            _ => fields.iter().any(|(key, it)| !is_free_form(key, it) && refers_to_state(key, it)),
        },
        _ => false,
    }
}
