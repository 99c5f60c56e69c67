//! The question of an answer: everything that the model read, in one form for all APIs, and its salted hash.

use std::fmt;

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};
use utoipa::ToSchema;

use crate::answer::{AnswerPayload, SignedToolCall};
use crate::bytes::{self, HexError};
use crate::json;

/// Random salt for the hash of a question (model input), so that the envelope cannot be used to confirm a guessed
/// question. The text form is 32 hex digits. The caller gets it beside the envelope, never inside.
#[derive(Clone, Copy, PartialEq, Eq, ToSchema)]
#[schema(value_type = String, pattern = "^[0-9a-f]{32}$", examples("9f86d081884c7d659a2feaa0c55ad015"))]
pub struct Salt(pub [u8; 16]);

impl Salt {
    /// Reads 32 lower-case hex digits.
    ///
    /// # Errors
    /// [`HexError`] for anything else.
    pub fn from_hex(text: &str) -> Result<Self, HexError> {
        bytes::from_hex(text).map(Self)
    }

    /// 32 lower-case hex digits.
    pub fn to_hex(&self) -> String {
        bytes::to_hex(&self.0)
    }

    /// Returns the hex SHA-256 of the salt's hex digits followed by `text`.
    pub fn hash(&self, text: impl AsRef<[u8]>) -> String {
        bytes::to_hex(&Sha256::new().chain_update(self.to_hex()).chain_update(text).finalize())
    }
}

bytes::serde_as_hex!(Salt, Salt::from_hex);

/// Omits the salt's bytes, which must stay out of logs.
impl fmt::Debug for Salt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Salt")
    }
}

// Fields are declared in alphabetical order and hold no numbers, so that compact JSON is canonical JSON. Schemas are
// JSON texts for the same reason, and because the order of their properties changes the prompt.

/// Everything that a model read to generate one answer: messages, tools and output format. Empty fields are omitted
/// from its JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(examples(json!({ "messages": [{ "role": "user", "text": "What is gravity?" }] })))]
pub struct Question {
    /// Start of the answer, which another node had generated before this one continued it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answer_prefix: Option<QuestionMessage>,
    /// The parameters that the node does not know and passed on to the engine, as the text of a JSON object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub extra: Option<String>,
    /// Grammar that the answer had to match, in llama.cpp's notation (GBNF).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub grammar: Option<String>,
    /// The conversation, oldest first. A text completion has one user message.
    pub messages: Vec<QuestionMessage>,
    /// Whether one answer may contain several tool calls; `None` if the request did not specify it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub parallel_tool_calls: Option<bool>,
    /// For a request that was forwarded in its own API: the SHA-256, in hex, of its canonical JSON without `stream` and
    /// `stream_options`. It covers the fields that the node does not know.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub request_sha256: Option<String>,
    /// Whether a tool call was required.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub requires_tool_call: bool,
    /// JSON schema that the answer had to follow, as JSON text; empty for any JSON object.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub schema: Option<String>,
    /// Text after the gap, in a fill-in-the-middle request.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub suffix: Option<String>,
    /// Tools that the model could call.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tools: Vec<QuestionTool>,
}

/// One chat message of a model's input.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct QuestionMessage {
    /// Id of the tool call that this message is the result of.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub call_id: Option<String>,
    /// Tool calls of an assistant message.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub calls: Vec<SignedToolCall>,
    /// Domain-separated BLAKE3 digest of each attached image, in hex.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub images: Vec<String>,
    /// Reasoning of an assistant message.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub reasoning: String,
    /// `system`, `user`, `assistant` or `tool`.
    pub role: String,
    /// Message text.
    pub text: String,
}

impl QuestionMessage {
    /// Creates a message with only text.
    pub fn new(role: &str, text: impl Into<String>) -> Self {
        Self { role: role.to_owned(), text: text.into(), ..Self::default() }
    }
}

/// Definition of a tool that the model was allowed to call.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
pub struct QuestionTool {
    /// Description for the model.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<String>,
    /// Tool name.
    pub name: String,
    /// JSON schema of the arguments, as JSON text.
    pub parameters: String,
}

impl Question {
    /// Builds the model input for one user prompt and an optional system prompt. A blank system prompt is omitted,
    /// because the node also omits it when it handles a request.
    pub fn from_prompt(system: Option<String>, prompt: String) -> Self {
        let system = system.filter(|it| !it.trim().is_empty());
        let system = system.map(|it| QuestionMessage::new("system", it));
        let messages = system.into_iter().chain([QuestionMessage::new("user", prompt)]).collect();
        Self { messages, ..Self::default() }
    }

    /// Keeps only the extra parameters that the answer `payload` lists, since a backend may not have been given all.
    #[must_use]
    pub fn with_signed_extra(self, payload: &AnswerPayload) -> Self {
        let extra = self.extra.and_then(|it| serde_json::from_str::<Map<String, Value>>(&it).ok());
        let mut extra = extra.unwrap_or_default();
        extra.retain(|name, _| payload.parameters.extra.contains(name));
        Self { extra: (!extra.is_empty()).then(|| Value::Object(extra).to_string()), ..self }
    }

    /// Returns the `prompt_hash` of an answer to this question: `sha256:` and the SHA-256 of the salt's hex digits
    /// followed by the question's canonical JSON (RFC 8785).
    pub fn salted_hash(&self, salt: Salt) -> String {
        // Cannot fail: the fields are strings and booleans.
        let canonical = json::to_compact_bytes(&serde_json::to_value(self).unwrap_or_default());
        format!("sha256:{}", salt.hash(canonical))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::json::to_canonical_bytes;

    proptest! {
        #[test]
        fn the_hash_covers_the_canonical_json_of_every_field(text in any::<String>(), control in "[\\x00-\\x7f]{4}") {
            let text = text + &control;
            let some = || Some(text.clone());
            let message = QuestionMessage {
                call_id: some(),
                calls: vec![SignedToolCall { arguments: text.clone(), id: "a".into(), name: "b".into() }],
                images: vec![text.clone()],
                reasoning: text.clone(),
                ..QuestionMessage::new("user", &text)
            };
            let question = Question {
                extra: Some("{}".to_owned()),
                answer_prefix: Some(message.clone()),
                grammar: some(),
                messages: vec![message],
                parallel_tool_calls: Some(false),
                request_sha256: Some("ab".to_owned()),
            requires_tool_call: true,
                schema: some(),
                suffix: some(),
                tools: vec![QuestionTool { description: some(), name: "b".into(), parameters: text.clone() }],
            };
            let canonical = to_canonical_bytes(&serde_json::json!(question)).unwrap();
            let salt = Salt([7; 16]);
            let expected = salt.hash(std::str::from_utf8(&canonical).unwrap());
            prop_assert_eq!(question.salted_hash(salt), format!("sha256:{expected}"));
        }
    }
}
