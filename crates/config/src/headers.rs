//! Extra request headers of a model server: the `headers` table.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize, Serializer};
use toml::Value;
use zeroize::Zeroizing;

use crate::API_KEY_BYTES_MAX;

const FAIRNESS_ID_PLACEHOLDER: &str = "{fairness_id}";
const PRIORITY_PLACEHOLDER: &str = "{priority}";

/// Maximum headers per server. Common servers accept 100 in all.
const HEADERS_MAX: usize = 32;
/// Maximum length of a header name, in bytes.
const NAME_BYTES_MAX: usize = 128;

/// Headers that control the connection or the format of messages, which the node's clients depend on.
const RESERVED_HEADERS: &[&str] = &[
    "accept-encoding",
    "anthropic-version",
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "expect",
    "host",
    "te",
    "transfer-encoding",
    "upgrade",
];

/// Valid HTTP headers by lowercase name, whose values may contain `{fairness_id}` and `{priority}`.
///
/// Values may be credentials, so they never appear in errors, `Debug` output or the serialized form.
#[derive(Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(try_from = "Value")]
pub struct ModelServerHeaders(BTreeMap<String, Zeroizing<String>>);

impl ModelServerHeaders {
    /// Returns the header names, in lowercase.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Whether no header is configured.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns each name with its value in plain text, with the placeholders replaced.
    pub fn render(&self, fairness_id: &str, priority: u8) -> Vec<(&str, String)> {
        self.0
            .iter()
            .map(|(name, value)| (name.as_str(), expand_placeholders(value, fairness_id, priority)))
            .collect()
    }
}

fn expand_placeholders(template: &str, fairness_id: &str, priority: u8) -> String {
    template
        .replace(PRIORITY_PLACEHOLDER, &priority.to_string())
        .replace(FAIRNESS_ID_PLACEHOLDER, fairness_id)
}

impl TryFrom<Value> for ModelServerHeaders {
    type Error = String;

    fn try_from(table: Value) -> Result<Self, String> {
        let Value::Table(table) = table else {
            return Err("must be a table, such as { x-tenant = \"{fairness_id}\" }".to_owned());
        };
        if table.len() > HEADERS_MAX {
            return Err(format!("has more than {HEADERS_MAX} headers"));
        }
        let mut headers = BTreeMap::new();
        for (name, value) in table {
            let name = name.to_ascii_lowercase();
            let is_token =
                name.bytes().all(|it| it.is_ascii_alphanumeric() || b"-_.".contains(&it));
            if !is_token || !(1..=NAME_BYTES_MAX).contains(&name.len()) {
                // Do not quote the name in the error: it may be a whole header line, including a secret value.
                return Err(format!(
                    "a header name must be 1 to {NAME_BYTES_MAX} characters from: letters, digits, - _ ."
                ));
            }
            if RESERVED_HEADERS.contains(&name.as_str()) {
                return Err(format!("{name} is reserved for the node; remove it"));
            }
            let text = value.as_str().unwrap_or_default();
            let is_printable = text.bytes().all(|it| it == b' ' || it.is_ascii_graphic());
            if !is_printable || !(1..=API_KEY_BYTES_MAX).contains(&text.len()) {
                return Err(format!(
                    "{name} must be a string of 1 to {API_KEY_BYTES_MAX} printable ASCII characters"
                ));
            }
            // Other braces are literal, since some gateways take JSON in a header.
            if expand_placeholders(text, "id", 1)
                .split('{')
                .skip(1)
                .any(|it| it.starts_with(char::is_alphanumeric))
            {
                return Err(format!(
                    "{name} has an unknown placeholder; use {FAIRNESS_ID_PLACEHOLDER} or {PRIORITY_PLACEHOLDER}"
                ));
            }
            if headers.insert(name.clone(), Zeroizing::new(text.to_owned())).is_some() {
                return Err(format!("{name} is set twice"));
            }
        }
        Ok(Self(headers))
    }
}

impl Serialize for ModelServerHeaders {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.names().map(|name| (name, "")))
    }
}

impl fmt::Debug for ModelServerHeaders {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.names()).finish()
    }
}
