//! Text search in the stored envelopes: the query, the matching rule and the preview of a match.
//!
//! There is no search index, because it would be a second copy of the answers that erasure would have to find.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::ledger::account_from_client_storage_id;

/// Maximum length of the search text, in characters.
pub const QUERY_CHARS_MAX: usize = 200;

/// Maximum length of a preview, in characters, without its ellipses.
const PREVIEW_CHARS_MAX: usize = 200;

/// Number of characters that a search result's preview shows before the matched word.
const CONTEXT_CHARS: usize = 30;

/// The envelopes that a search may read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SearchScope {
    /// All envelopes.
    All,
    /// Answers for one account, such as `key:alice`, including those for revoked keys of the same name.
    Account(String),
    /// Answers for one client, named by its [`client_storage_id`](crate::ledger::client_storage_id).
    Client(String),
}

impl SearchScope {
    /// Whether the scope includes an envelope that is stored for the client `owner`.
    pub fn includes(&self, owner: Option<&str>) -> bool {
        match self {
            Self::All => true,
            Self::Account(account) => owner.map(account_from_client_storage_id) == Some(account),
            Self::Client(client) => owner == Some(client),
        }
    }
}

/// Query for one page of envelopes, newest first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EnvelopeSearch {
    /// The envelopes to search.
    pub scope: SearchScope,
    /// Search words, case-insensitive. Each word must occur in the envelope's text or model name, be a prefix of its
    /// id, or name its account. An empty string matches every envelope.
    pub text: String,
    /// Pagination cursor: only envelopes with a lower index in the transparency log are returned.
    pub before: u64,
    /// Maximum number of matches.
    pub limit: usize,
}

/// An entry of the envelope log that matches a search.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EnvelopeMatch {
    /// Index of the envelope in the node's transparency log or, in a cluster, in the archive that all replicas share.
    pub index: u64,
    /// Start of the envelope's retention period, in Unix milliseconds. It can be earlier than the actual time of
    /// storage if the node had been offline for days.
    pub stored_ms: i64,
    /// Account that requested the answer: `owner` for the token, `anonymous` for a local client without credentials,
    /// `key:NAME`, `agent:NAME` or `member:` followed by a member. Null if the envelope is not an answer.
    #[schema(required)]
    pub account: Option<String>,
    /// Summary of the envelope; null if it was erased or not stored (`store.keep_answer_text`).
    #[schema(required)]
    pub envelope: Option<EnvelopePreview>,
}

/// Summary of a stored envelope. The prompt is not included, because a node stores only its hash.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct EnvelopePreview {
    /// Envelope id.
    pub id: String,
    /// Time at which the envelope was signed (RFC 3339).
    pub at: String,
    /// Kind of content: `chat`, another kind of request such as `embedding`, `refusal`, or `payload` if the envelope is
    /// not an answer.
    pub kind: String,
    /// Model that answered; null if the envelope is not an answer.
    #[schema(required)]
    pub model: Option<String>,
    /// Excerpt of up to 200 characters from the answer's text and tool calls, or from the payload's JSON if it is not
    /// an answer. It starts shortly before the first search word, and an ellipsis marks omitted text.
    pub preview: String,
}

impl EnvelopeSearch {
    /// Whether the search has no words, and so matches every envelope in its scope, even an erased one.
    pub fn matches_everything(&self) -> bool {
        self.text.trim().is_empty()
    }

    /// Returns the summary of a signed envelope that `account` requested, or `None` if it does not match the search
    /// text.
    pub fn preview_if_matching(
        &self,
        envelope: &Value,
        account: Option<&str>,
    ) -> Option<EnvelopePreview> {
        let (id, payload) = (envelope["id"].as_str().unwrap_or_default(), &envelope["payload"]);
        let field = |name: &str| payload[name].as_str();
        let (kind, model, text) = match field("type") {
            Some(bizra_proof::answer::INFERENCE) => {
                (field("form").unwrap_or("chat"), field("model"), answer_text(payload))
            }
            Some(kind @ bizra_proof::answer::REFUSAL) => (kind, field("model"), String::new()),
            _ => ("payload", None, payload.to_string()),
        };
        let mut first_match = None;
        if !self.matches_everything() {
            let (text, model) = (fold_case(&text), fold_case(model.unwrap_or_default()));
            let (id, account) = (fold_case(id), fold_case(account.unwrap_or_default()));
            let is_account = |word| account == word || account.strip_prefix("KEY:") == Some(word);
            for word in fold_case(&self.text).split_whitespace() {
                match text.find(word) {
                    Some(offset) => {
                        first_match = first_match.or(Some(text[..offset].chars().count()))
                    }
                    // Only the start of an id, since any short number occurs somewhere in many ids.
                    None if model.contains(word) || id.starts_with(word) || is_account(word) => {}
                    None => return None,
                }
            }
        }
        Some(EnvelopePreview {
            id: id.to_owned(),
            at: envelope["timestamp"].as_str().unwrap_or_default().to_owned(),
            kind: kind.to_owned(),
            model: model.map(str::to_owned),
            preview: excerpt(&text, first_match.unwrap_or(0).saturating_sub(CONTEXT_CHARS)),
        })
    }
}

/// Joins the text of an answer and its tool calls, each as `name(arguments)`.
fn answer_text(payload: &Value) -> String {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let calls = payload["tool_calls"].as_array().into_iter().flatten();
    calls.fold(text(&payload["text"]), |joined, call| {
        format!("{joined} {}({})", text(&call["name"]), text(&call["arguments"]))
    })
}

/// Converts `text` to upper case for case-insensitive search. Each character maps to exactly one character, so
/// character positions are preserved. Lower case would not work, because Greek has two lower-case sigmas.
fn fold_case(text: &str) -> String {
    if text.is_ascii() {
        return text.to_ascii_uppercase();
    }
    text.chars().map(|it| it.to_uppercase().next().unwrap_or(it)).collect()
}

/// Returns a part of `text` from the character `start` on, as one line.
fn excerpt(text: &str, start: usize) -> String {
    let mut rest = text.chars().skip(start);
    let part: String = rest.by_ref().take(PREVIEW_CHARS_MAX).collect();
    let ellipsis = |is_truncated| if is_truncated { "\u{2026}" } else { "" };
    let line = part.split_whitespace().collect::<Vec<_>>().join(" ");
    format!("{}{line}{}", ellipsis(start > 0), ellipsis(rest.next().is_some()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn preview(text: &str, payload: &Value) -> Option<String> {
        let search =
            EnvelopeSearch { scope: SearchScope::All, text: text.into(), before: 1, limit: 1 };
        let envelope = json!({ "id": "pci_12ab", "payload": payload });
        search.preview_if_matching(&envelope, Some("key:alice")).map(|it| it.preview)
    }

    fn answer(text: &str) -> Value {
        json!({ "type": "inference", "model": "qwen3", "text": text, "prompt_hash": "sha256:feed" })
    }

    #[test]
    fn every_word_must_match_the_text_model_id_or_account() {
        let answer = answer("Gravity\n\nattracts mass");
        for text in ["", " ", "MASS gravity", "qwen attract", "pci_12", "Alice mass", "key:alice"] {
            assert_eq!(preview(text, &answer).unwrap(), "Gravity attracts mass", "{text}");
        }
        for text in ["gravity repels", "12", "feed", "inference", "key", "ice"] {
            assert_eq!(preview(text, &answer), None, "{text}");
        }
    }

    #[test]
    fn the_preview_shows_the_match_in_any_script() {
        // Dotless i is shorter in upper case, and the word ends in a final sigma.
        let (filler, word) = ("\u{131}".repeat(500), "\u{3c6}\u{3c9}\u{3c2}");
        let found = preview("\u{3a6}\u{3a9}\u{3a3}", &answer(&format!("{filler}{word}{filler}")));
        let (before, after) = ("\u{131}".repeat(30), "\u{131}".repeat(167));
        assert_eq!(found.unwrap(), format!("\u{2026}{before}{word}{after}\u{2026}"));
    }

    #[test]
    fn tool_calls_and_other_payloads_are_searched() {
        let calls = json!([{ "name": "add", "arguments": "{\"a\":1}" }]);
        let payload = json!({ "type": "inference", "tool_calls": calls });
        assert_eq!(preview("add", &payload).unwrap(), "add({\"a\":1})");
        assert_eq!(preview("42", &json!([42])).unwrap(), "[42]");
    }
}
