//! A client's request as it came, and the few edits that the node makes before it is forwarded.

mod history;
mod state;
#[cfg(test)]
pub(crate) mod tests;
mod untranslated;

use std::collections::HashSet;
use std::mem::take;
use std::sync::Arc;

use bizra_proof::digest::{Digest, domain_separated_digest, sha256_hex};
use bizra_proof::json::{to_canonical_bytes, to_compact_bytes};
use serde::Serializer as _;
use serde_json::{Map, Value, json};

pub use self::history::to_anthropic_tool_id;
pub use self::untranslated::{Untranslated, is_empty_value, visit_untranslated};
use crate::strings::{
    TextEditFn, TextPlace, edit_arguments, edit_json_strings, is_media_data_url, is_opaque,
};
use crate::{Api, type_of};

/// Fields that are never forwarded, because they would break the isolation of accounts or the metering.
pub const DENIED_FIELDS: [&str; 13] = [
    // They select or share a server's prompt cache.
    "id_slot",
    "slot_id",
    "cache_salt",
    "kv_transfer_params",
    // They generate more tokens than the limit, or than the usage reports.
    "n_predict",
    "max_new_tokens",
    "n_cmpl",
    "best_of",
    // They make a gateway such as LiteLLM send the request elsewhere.
    "api_base",
    "base_url",
    "api_key",
    "extra_body",
    "extra_headers",
];

/// Types of the content parts that hold an image.
const IMAGE_TYPES: [&str; 4] = ["image", "image_url", "input_image", "computer_screenshot"];

/// Types of the content parts that hold any other file.
const FILE_TYPES: [&str; 7] =
    ["file", "input_file", "document", "document_url", "input_audio", "audio_url", "video_url"];

/// A request in the JSON of its API.
#[derive(Clone, Debug, PartialEq)]
pub struct ClientRequest {
    api: Api,
    body: Map<String, Value>,
    sha256: String,
    omitted: Vec<String>,
    omitted_hosted_tools: Vec<String>,
    /// Value of the `anthropic-beta` header, without which some fields of the body are invalid.
    pub betas: Option<String>,
    /// Whether the request can be expressed in other APIs. If not, only a server with the same API can serve it.
    pub is_translatable: bool,
    /// The self-hosted OpenAI-compatible servers that get it as it came.
    pub self_hosted: SelfHostedForwarding,
    /// Names of the top-level fields that a self-hosted server does not get, since it serves other accounts too.
    pub denied_to_self_hosted: Vec<String>,
    /// Text of each attached file that could be read, under the [`attachment_digest`] of its part.
    pub attachments: Vec<(Digest, Arc<str>)>,
    unread_texts: Vec<String>,
    text_bytes: usize,
}

/// The self-hosted OpenAI-compatible servers that get a request as it came.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SelfHostedForwarding {
    /// None: it is no chat completion, or has parameters that the node does not let an engine see.
    Never,
    /// Those with `forward_requests`.
    IfConfigured,
    /// All, since translation would lose some of it.
    Always,
}

/// The values that the node sets in a forwarded request.
#[derive(Clone, Copy, Debug, Default)]
pub struct RequestEdits<'e> {
    /// Name of the model at the provider.
    pub model: &'e str,
    /// Limit on the output tokens; `None` adds none.
    pub max_tokens: Option<usize>,
    /// Whether an added limit is called `max_completion_tokens`, which OpenAI's newer chat models require.
    pub uses_max_completion_tokens: bool,
    /// Replacement for the seed of a request that has one. Each of several choices needs its own.
    pub seed: Option<u64>,
    /// Whether to request the usage of a streamed chat completion, which is otherwise not reported.
    pub includes_usage: bool,
    /// Names of the top-level fields to leave out.
    pub omitted: &'e [String],
    /// The account's part of the prompt cache of a self-hosted server.
    pub cache_salt: Option<&'e str>,
}

impl ClientRequest {
    /// Prepares `body`, a JSON object, for forwarding. Removes the node's own options, the denied fields, and those
    /// parts of the history that this node made and a provider would reject.
    pub fn new(api: Api, body: Value) -> Self {
        let Value::Object(body) = body else { return Self::new(api, json!({})) };
        let (body, sha256) = hash_body(body);
        let mut request = Self {
            api,
            body,
            sha256,
            omitted: Vec::new(),
            omitted_hosted_tools: Vec::new(),
            betas: None,
            is_translatable: true,
            self_hosted: SelfHostedForwarding::Never,
            denied_to_self_hosted: Vec::new(),
            attachments: Vec::new(),
            unread_texts: Vec::new(),
            text_bytes: 0,
        };
        request.body.shift_remove("bizra");
        request.omit_fields(&DENIED_FIELDS);
        request.remove_foreign_history();
        request
    }

    /// The request's API.
    pub const fn api(&self) -> Api {
        self.api
    }

    /// Returns a top-level field, or `null`.
    pub fn field(&self, name: &str) -> &Value {
        self.body.get(name).unwrap_or(&Value::Null)
    }

    /// SHA-256, in hex, of the canonical JSON (RFC 8785) of the body as it came, without `stream` and
    /// `stream_options`. A body that has no canonical form is hashed as compact JSON.
    pub fn sha256(&self) -> &str {
        &self.sha256
    }

    /// Names of the fields and types of the blocks that are not forwarded, once per occurrence.
    pub fn omitted(&self) -> &[String] {
        &self.omitted
    }

    fn omit_fields(&mut self, names: &[&str]) {
        for name in names {
            if self.body.shift_remove(*name).is_some_and(|it| !it.is_null()) {
                self.omitted.push((*name).to_owned());
            }
        }
    }

    /// Calls `edit` on every text, including the strings in unknown fields. Skips ids, tool names, encoded bytes, and
    /// the credentials with which a provider is to reach an MCP server.
    ///
    /// A signed `thinking` block that `edit` changes is removed, since its signature would be invalid.
    pub fn for_each_text_mut(
        &mut self,
        edit: &mut dyn FnMut(TextPlace, Option<&str>, &mut String),
    ) {
        let count_blocks = |request: &Self| -> usize {
            let messages = request.field("messages").as_array().into_iter().flatten();
            messages.filter_map(|it| it["content"].as_array()).map(Vec::len).sum()
        };
        let blocks = count_blocks(self);
        for (position, (name, mut value)) in take(&mut self.body).into_iter().enumerate() {
            let messages = match &mut value {
                Value::Array(items) if name == self.api.conversation_field() => {
                    items.as_mut_slice()
                }
                text @ Value::String(_) if name == self.api.conversation_field() => {
                    std::slice::from_mut(text)
                }
                _ => {
                    let mut field = Map::from_iter([(name, value)]);
                    edit_object("", &mut field, &mut |key, text| {
                        edit(TextPlace::Field(position), key, text)
                    });
                    self.body.extend(field);
                    continue;
                }
            };
            for (index, message) in messages.iter_mut().enumerate() {
                edit_value("", &name, message, &mut |key, text| {
                    edit(TextPlace::Message(index), key, text)
                });
            }
            self.body.insert(name, value);
        }
        if count_blocks(self) < blocks {
            self.repair_after_removing_thinking();
        }
    }

    /// Returns the role and the joined texts of each message, for a request that cannot be translated. Items without
    /// a role count as tool results.
    pub fn outline(&mut self) -> Vec<(String, String)> {
        let mut messages = Vec::new();
        for name in ["system", "instructions", self.api.conversation_field()] {
            let is_system = name != self.api.conversation_field();
            let units = match self.body.get_mut(name) {
                Some(Value::Array(items)) if !is_system => items.as_mut_slice(),
                Some(Value::Null) | None => continue,
                Some(value) => std::slice::from_mut(value),
            };
            for unit in units {
                let role = match unit["role"].as_str() {
                    _ if is_system => "system",
                    _ if unit.is_string() => "user",
                    role => role.unwrap_or("tool"),
                };
                let role = role.to_owned();
                messages.push((role, join_texts(name, unit, &HashSet::new(), &mut 0)));
            }
        }
        messages
    }

    /// Records the texts that the node has not seen yet, because they are not among `read_texts`.
    pub fn collect_unread_texts(&mut self, read_texts: &HashSet<&str>) {
        let mut texts: Vec<String> = self.attachments.iter().map(|it| it.1.to_string()).collect();
        let mut bytes = 0;
        for (name, value) in &mut self.body {
            match value {
                // One text per message, so that earlier messages are found in the cache of the gates.
                Value::Array(items) if name == self.api.conversation_field() => {
                    texts.extend(
                        items.iter_mut().map(|it| join_texts(name, it, read_texts, &mut bytes)),
                    );
                }
                value => texts.push(join_texts(name, value, read_texts, &mut bytes)),
            }
        }
        texts.retain(|it| !it.trim().is_empty());
        (self.unread_texts, self.text_bytes) = (texts, bytes);
    }

    /// Size in bytes of all texts that [`Self::collect_unread_texts`] has seen, read or not, without attached files.
    pub const fn text_bytes(&self) -> usize {
        self.text_bytes
    }

    /// The result of [`Self::collect_unread_texts`].
    pub fn unread_texts(&self) -> &[String] {
        &self.unread_texts
    }

    /// Replaces each attached file that must not be sent as bytes with text. Returns the number of files that are left
    /// out because their text is unknown.
    ///
    /// A file for whose text `needs_edit` is true becomes that text, which [`Self::for_each_text_mut`] then reaches.
    pub fn inline_attachments(&mut self, needs_edit: &dyn Fn(&str) -> bool) -> usize {
        let attachments = take(&mut self.attachments);
        let mut unreadable = 0;
        self.replace_parts(&mut |part| {
            // Images and sound are not scanned, in whichever kind of part they come.
            embedded_file(part).filter(|it| !is_media_data_url(it))?;
            let digest = attachment_digest(part)?;
            match attachments.iter().find(|it| it.0 == digest) {
                Some((_, text)) => needs_edit(text).then(|| format!("[Document]\n{text}")),
                None => {
                    unreadable += 1;
                    Some("[File left out: it could not be checked for secrets.]".to_owned())
                }
            }
        });
        unreadable
    }

    /// Replaces each image with the text `note`.
    pub fn replace_images(&mut self, note: &str) {
        self.replace_parts(&mut |part| {
            IMAGE_TYPES.contains(&type_of(part)).then(|| note.to_owned())
        });
    }

    /// Counts the images and the other files (documents, sound, video), whether embedded or linked.
    pub fn count_images_and_files(&self) -> (usize, usize) {
        let (mut images, mut files) = (0, 0);
        let mut stack: Vec<&Value> = [self.field("messages"), self.field("input")].into();
        while let Some(value) = stack.pop() {
            match value {
                _ if IMAGE_TYPES.contains(&type_of(value)) => images += 1,
                _ if FILE_TYPES.contains(&type_of(value)) => files += 1,
                Value::Array(items) => stack.extend(items),
                Value::Object(fields) => {
                    stack.extend(["content", "output"].iter().filter_map(|it| fields.get(*it)))
                }
                _ => {}
            }
        }
        (images, files)
    }

    /// Replaces each content part for which `to_text` returns a text.
    fn replace_parts(&mut self, to_text: &mut dyn FnMut(&Value) -> Option<String>) {
        let mut stack: Vec<&mut Value> = self.body.values_mut().collect();
        while let Some(value) = stack.pop() {
            if let Some(text) = to_text(value) {
                // Some places allow only a document, and citations count the documents.
                let mut part = match type_of(value) {
                    "document" => {
                        json!({ "type": "document", "source": { "type": "text", "media_type": "text/plain", "data": text } })
                    }
                    _ => text_part(self.api, text),
                };
                if let Some(breakpoint) = value.get("cache_control") {
                    part["cache_control"] = breakpoint.clone();
                }
                *value = part;
                continue;
            }
            match value {
                Value::Array(items) => stack.extend(items),
                Value::Object(fields) => {
                    let nested = fields.iter_mut().filter(|(key, it)| !is_free_form(key, it));
                    stack.extend(nested.map(|(_, it)| it));
                }
                _ => {}
            }
        }
    }

    /// Serializes the body with `edits`. Asks for one choice, since the node requests and signs each on its own.
    pub fn to_bytes(&self, edits: &RequestEdits<'_>) -> Vec<u8> {
        let mut edited: Vec<(&str, Value)> = vec![("model", edits.model.into())];
        if self.field("n").as_f64() > Some(1.0) {
            edited.push(("n", 1.into()));
        }
        if let Some(seed) = edits.seed.filter(|_| self.field("seed").is_u64()) {
            edited.push(("seed", seed.into()));
        }
        if let Some(limit) = edits.max_tokens {
            edited.extend(self.limit_edits(limit as u64, edits.uses_max_completion_tokens));
        }
        if edits.includes_usage && self.lacks_stream_usage() {
            let mut options = self.field("stream_options").as_object().cloned().unwrap_or_default();
            options.insert("include_usage".to_owned(), true.into());
            edited.push(("stream_options", options.into()));
        }
        edited.extend(edits.cache_salt.map(|it| ("cache_salt", it.into())));
        let edit_of = |name: &str| edited.iter().find(|it| it.0 == name).map(|it| &it.1);
        let kept = self.body.iter().filter(|it| !edits.omitted.contains(it.0));
        let kept = kept.map(|(name, it)| (name.as_str(), edit_of(name).unwrap_or(it)));
        let added = edited.iter().filter(|it| !self.body.contains_key(it.0));
        let mut bytes = Vec::new();
        // Cannot fail: the keys are strings.
        let _ = serde_json::Serializer::new(&mut bytes)
            .collect_map(kept.chain(added.map(|(name, it)| (*name, it))));
        bytes
    }

    /// Whether this is a streamed chat completion that does not ask for its usage.
    pub fn lacks_stream_usage(&self) -> bool {
        self.api == Api::Chat
            && *self.field("stream") == true
            && self.field("stream_options")["include_usage"] != true
    }

    /// Returns the fields to set so that at most `limit` tokens are generated.
    fn limit_edits(
        &self,
        limit: u64,
        uses_max_completion_tokens: bool,
    ) -> Vec<(&'static str, Value)> {
        let all = self.api.max_tokens_fields();
        let mut names: Vec<&str> =
            all.iter().copied().filter(|it| !self.field(it).is_null()).collect();
        if names.is_empty() {
            names.push(all[usize::from(uses_max_completion_tokens).min(all.len() - 1)]);
        }
        names.retain(|name| self.field(name).as_u64().is_none_or(|it| it > limit));
        let mut edits: Vec<_> = names.into_iter().map(|name| (name, limit.into())).collect();
        // Anthropic requires a thinking budget below the limit, and of at least 1,024 tokens.
        let mut thinking = self.field("thinking").clone();
        if !edits.is_empty() && thinking["budget_tokens"].as_u64() >= Some(limit) {
            thinking["budget_tokens"] = limit.saturating_sub(1).into();
            let management = self.context_management_without_thinking().filter(|_| limit <= 1024);
            edits.extend(management.map(|it| ("context_management", it)));
            edits.push((
                "thinking",
                if limit > 1024 { thinking } else { json!({ "type": "disabled" }) },
            ));
        }
        edits
    }
}

/// Returns the body and its hash; see [`ClientRequest::sha256`].
fn hash_body(mut body: Map<String, Value>) -> (Map<String, Value>, String) {
    let transport = ["stream", "stream_options"].map(|name| body.shift_remove_entry(name));
    let hashed = Value::Object(body);
    let sha256 =
        sha256_hex(&to_canonical_bytes(&hashed).unwrap_or_else(|_| to_compact_bytes(&hashed)));
    let Value::Object(mut body) = hashed else { return (Map::new(), sha256) };
    body.extend(transport.into_iter().flatten());
    (body, sha256)
}

/// Returns the base64 data or the data URL of a content part that embeds a file.
fn embedded_file(part: &Value) -> Option<&str> {
    let url = || part["file_url"].as_str().filter(|it| it.starts_with("data:"));
    match type_of(part) {
        "document" if part["source"]["type"] == "base64" => part["source"]["data"].as_str(),
        "input_file" => part["file_data"].as_str().or_else(url),
        "file" => part["file"]["file_data"].as_str(),
        // Gemini and LiteLLM take a PDF in place of an image.
        "image_url" | "input_image" => {
            let url = part["image_url"].get("url").unwrap_or(&part["image_url"]).as_str();
            url.filter(|it| it.starts_with("data:application/pdf") || it.starts_with("data:text/"))
        }
        _ => None,
    }
}

/// Returns the base64 data of a content part that embeds a file.
pub fn embedded_file_base64(part: &Value) -> Option<&str> {
    let data = embedded_file(part)?;
    Some(data.split_once(";base64,").map_or(data, |(_, encoded)| encoded))
}

/// Returns the digest that identifies the file in a content part, if it embeds one.
pub fn attachment_digest(part: &Value) -> Option<Digest> {
    embedded_file_base64(part).map(|it| domain_separated_digest(it.as_bytes()))
}

fn text_part(api: Api, text: String) -> Value {
    json!({ "type": if api == Api::Responses { "input_text" } else { "text" }, "text": text })
}

/// Whether the field `key` holds JSON that a user or a model chose, in which no name has a meaning for the API.
fn is_free_form(key: &str, value: &Value) -> bool {
    value.is_object()
        && ["input", "arguments", "parameters", "input_schema", "env", "schema", "metadata"]
            .contains(&key)
}

/// Joins the texts in `value`, the field `key` of its parent, except `excluded`. Adds the size of all to `bytes`.
fn join_texts(key: &str, value: &mut Value, excluded: &HashSet<&str>, bytes: &mut usize) -> String {
    let mut joined = String::new();
    edit_value("", key, value, &mut |_, text| {
        *bytes += text.len();
        if !text.is_empty() && !excluded.contains(text.as_str()) {
            joined.extend([if joined.is_empty() { "" } else { "\n" }, text.as_str()]);
        }
    });
    joined
}

/// Edits the texts of an object that is the field `own_key` of its parent.
fn edit_object(own_key: &str, fields: &mut Map<String, Value>, edit: &mut TextEditFn<'_>) {
    let parent = fields.get("type").and_then(Value::as_str).unwrap_or(own_key).to_owned();
    let is_mcp_server = own_key == "mcp_servers" || own_key == "tools" && parent == "mcp";
    let has_api_id = fields.contains_key("type")
        || ["input", "tool_calls", "audio", "conversation", "container", "prompt"]
            .contains(&own_key);
    let mut renamed = Vec::new();
    for (key, value) in fields.iter_mut() {
        if is_mcp_server && ["authorization", "authorization_token", "headers"].contains(&&**key) {
            continue;
        }
        match &**key {
            "arguments" | "input_examples" | "variables" => edit_arguments(value, edit),
            _ if is_free_form(key, value) => edit_arguments(value, edit),
            "id" if !has_api_id => edit_json_strings(Some(key), value, edit),
            _ => edit_value(&parent, key, value, edit),
        }
        // A key that is no plain name may be data.
        if !key.bytes().all(|it| it.is_ascii_lowercase() || it == b'_') {
            let mut new_key = key.clone();
            edit(None, &mut new_key);
            renamed.extend((new_key != *key).then(|| (key.clone(), new_key)));
        }
    }
    for (key, new_key) in renamed {
        let value = fields.shift_remove(&key).unwrap_or_default();
        fields.insert(new_key, value);
    }
}

fn edit_value(parent: &str, key: &str, value: &mut Value, edit: &mut TextEditFn<'_>) {
    match value {
        Value::String(text) if is_opaque(parent, key, text) => {}
        // These names say nothing about whether the text is secret.
        Value::String(text) if ["content", "text", "prompt_cache_key"].contains(&key) => {
            edit(None, text)
        }
        Value::String(_) => edit_json_strings(Some(key), value, edit),
        Value::Array(items) => items.retain_mut(|item| {
            let is_signed = type_of(item) == "thinking" && item["signature"].is_string();
            let signed = is_signed.then(|| item.clone());
            edit_value(parent, key, item, edit);
            signed.is_none_or(|it| it == *item)
        }),
        Value::Object(fields) => edit_object(key, fields, edit),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
