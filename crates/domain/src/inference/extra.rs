//! Request parameters that the node does not know, such as the samplers of llama.cpp and vLLM. See ADR 0034.

use bizra_protocol::request::DENIED_FIELDS;
use bizra_protocol::strings::edit_json_strings;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::inference::schema::exceeds_schema_size_limit;

/// The one extra parameter that the built-in engine applies: generate until `max_tokens`.
pub const IGNORE_EOS: &str = "ignore_eos";

/// Maximum number of extra parameters that are sent. Role-playing clients have about 60.
const PARAMETERS_MAX: usize = 128;

/// Maximum length of a name, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// Starts of the names that a self-hosted server never gets, besides [`DENIED_FIELDS`].
const DENIED_PREFIXES: [&str; 22] = [
    // The node decides about the cache, the queue and the form of the response.
    "cache",
    "n_cache",
    "priority",
    "n_probs",
    "return_progress",
    "timings_",
    "response_fields",
    // They generate more than is reported.
    "use_beam_search",
    "num_retries",
    "max_output_tokens",
    // The model would read something else than is signed, or no model would answer.
    "prompt",
    "input_",
    "truncat",
    "chat_template",
    "mock_",
    "lora",
    // The server would run code or patterns of the client, or connect elsewhere.
    "logits_processor",
    "custom_",
    "grammar_",
    "bootstrap_",
    "aws_",
    "litellm_",
];

/// The parameters besides numbers and booleans that an API key may set. Text can name another model, another
/// destination or state on the server, and no deny list knows all such names of all servers.
const TEXT_PARAMETERS: [&str; 12] = [
    "chat_template_kwargs",
    "samplers",
    "dry_sequence_breakers",
    "stop_token_ids",
    "allowed_token_ids",
    "bad_words",
    "structured_outputs",
    "guided_json",
    "guided_regex",
    "guided_choice",
    "guided_grammar",
    "regex",
];

/// The general-purpose samplers of llama.cpp.
const SAMPLERS: [&str; 10] = [
    "penalties",
    "dry",
    "top_n_sigma",
    "top_k",
    "typ_p",
    "top_p",
    "min_p",
    "xtc",
    "temperature",
    "adaptive_p",
];

/// Variables of a chat template that the server sets. With them, a client could replace the conversation.
const TEMPLATE_VARIABLES: [&str; 8] = [
    "messages",
    "tools",
    "documents",
    "chat_template",
    "tokenize",
    "bos_token",
    "eos_token",
    "add_generation_prompt",
];

/// Maximum of a count of tokens: a long context.
const TOKENS_MAX: f64 = (1 << 18) as f64;

/// Whether a parameter may be sent. One engine serves everybody, so that includes values that would stall or crash it.
fn is_allowed(name: &str, value: &Value) -> bool {
    let is_list = |count_max, is_item: &dyn Fn(&str) -> bool| {
        value.as_array().is_some_and(|it| {
            it.len() <= count_max && it.iter().all(|it| it.as_str().is_some_and(is_item))
        })
    };
    match name {
        "chat_template_kwargs" => value.as_object().is_some_and(|it| {
            it.iter().all(|(name, it)| {
                !it.is_array() && !it.is_object() && !TEMPLATE_VARIABLES.contains(&&**name)
            })
        }),
        "mirostat" => value.as_u64().is_some_and(|it| it <= 2),
        IGNORE_EOS => value.is_boolean(),
        "samplers" => is_list(SAMPLERS.len(), &|it| SAMPLERS.contains(&it)),
        "dry_sequence_breakers" => is_list(32, &|it| it.len() <= NAME_BYTES_MAX),
        "repeat_last_n" | "dry_penalty_last_n" | "dry_allowed_length" | "min_keep" | "n_keep"
        | "n_discard" => value.as_f64().is_some_and(|it| it.abs() <= TOKENS_MAX),
        _ => {
            name.len() <= NAME_BYTES_MAX
                && name.bytes().all(|it| matches!(it, b'a'..=b'z' | b'0'..=b'9' | b'_' | b'.'))
                && !exceeds_schema_size_limit(value)
        }
    }
}

fn is_denied(name: &str) -> bool {
    DENIED_FIELDS.contains(&name)
        || name != "chat_template_kwargs" && DENIED_PREFIXES.iter().any(|it| name.starts_with(it))
}

/// Starts of the names with which servers constrain the output.
const CONSTRAINT_PREFIXES: [&str; 4] = ["guided_", "structur", "regex", "ebnf"];

/// The top-level fields of a request that the node does not read. A backend that can take them gets them unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExtraParameters {
    values: Map<String, Value>,
    /// Names of those that are not sent.
    #[serde(skip)]
    omitted: Vec<String>,
}

impl FromIterator<(String, Value)> for ExtraParameters {
    /// Omits the fields that are denied, have no plain name or a harmful value, or are beyond the first 128.
    fn from_iter<I: IntoIterator<Item = (String, Value)>>(fields: I) -> Self {
        let mut extra = Self::default();
        for (name, value) in fields {
            if extra.values.len() < PARAMETERS_MAX && !is_denied(&name) && is_allowed(&name, &value)
            {
                extra.values.insert(name, value);
            } else {
                extra.omitted.push(name);
            }
        }
        extra
    }
}

impl ExtraParameters {
    /// The parameters to send, in the client's order.
    pub const fn values(&self) -> &Map<String, Value> {
        &self.values
    }

    /// Names of the parameters that are not sent.
    pub fn omitted(&self) -> &[String] {
        &self.omitted
    }

    /// Omits the parameters for whose name `is_kept` is false.
    pub fn retain(&mut self, is_kept: impl Fn(&str) -> bool) {
        self.omitted.extend(self.values.keys().filter(|it| !is_kept(it)).cloned());
        self.values.retain(|name, _| is_kept(name));
    }

    /// Removes and returns the names of the parameters that are not sent.
    pub fn take_omitted(&mut self) -> Vec<String> {
        std::mem::take(&mut self.omitted)
    }

    /// Omits what only the node's owner may set: text and structures, other than those of samplers and constraints.
    pub fn restrict_to_api_key(&mut self) {
        let values = self.values.clone();
        self.retain(|name| {
            values[name].is_number() || values[name].is_boolean() || TEXT_PARAMETERS.contains(&name)
        });
    }

    /// Returns the parameters as JSON text, or `None` if there are none.
    pub fn to_json(&self) -> Option<String> {
        (!self.values.is_empty()).then(|| Value::Object(self.values.clone()).to_string())
    }

    /// Returns the strings, keys and numbers in the values, on one line each.
    pub fn text(&self) -> String {
        let mut lines = String::new();
        for mut value in self.values.values().filter(|it| !it.is_number()).cloned() {
            edit_json_strings(None, &mut value, &mut |_, text| lines.extend([text.as_str(), "\n"]));
        }
        lines
    }

    /// Whether one of them is a grammar or a schema, which a server would apply from its start after a prefill.
    pub fn constrains_output(&self) -> bool {
        self.values.keys().any(|name| CONSTRAINT_PREFIXES.iter().any(|it| name.starts_with(it)))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_harmless_parameters_are_sent() {
        for (name, value, is_sent_for_owner, is_sent_for_key) in [
            ("mirostat", json!(2), true, true),
            ("x_future_sampler", json!(0.5), true, true),
            ("samplers", json!(["dry", "temperature"]), true, true),
            ("chat_template_kwargs", json!({ "persona": "a" }), true, true),
            ("x_future_route", json!("other-model"), true, false),
            ("id_slot", json!(0), false, false),
            ("mock_anything", json!(true), false, false),
            ("a name", json!(1), false, false),
            ("mirostat", json!("two"), false, false),
            ("samplers", json!(["unknown"]), false, false),
            ("repeat_last_n", json!(TOKENS_MAX + 1.0), false, false),
            ("dry_sequence_breakers", json!(vec!["a"; 33]), false, false),
            ("chat_template_kwargs", json!({ "bos_token": "a" }), false, false),
            ("chat_template_kwargs", json!({ "nested": [] }), false, false),
        ] {
            let mut extra = ExtraParameters::from_iter([(name.to_owned(), value.clone())]);
            assert_eq!(extra.omitted().is_empty(), is_sent_for_owner, "{name}: {value}");
            extra.restrict_to_api_key();
            assert_eq!(extra.values().len() == 1, is_sent_for_key, "{name}: {value}");
            assert_eq!(extra.values().len() + extra.omitted().len(), 1);
        }
    }
}
