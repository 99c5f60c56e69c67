//! Saved conversations of the web UI: their content, limits and search.
//!
//! A client saves a conversation as a whole. Each save names the revision that it replaces, so that two browsers cannot
//! overwrite each other's messages unnoticed.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;
use utoipa::openapi::Ref;

/// Maximum number of conversations per account.
pub const CONVERSATIONS_MAX: usize = 1000;
/// Maximum size of one conversation as JSON, images included.
pub const CONVERSATION_BYTES_MAX: usize = 8 << 20;
/// Maximum number of messages plus JSON metadata values in one conversation. Bounds memory use, since even a tiny value
/// takes about 100 bytes once parsed.
pub const CONVERSATION_VALUES_MAX: usize = 100_000;
/// Maximum total size of an account's conversations as JSON.
pub const ACCOUNT_BYTES_MAX: usize = 128 << 20;
/// Maximum length of a title, in characters.
pub const TITLE_CHARS_MAX: usize = 200;

/// Content of a saved conversation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "title": "Gravity", "messages": [{ "role": "user", "text": "What is gravity?" }] })))]
pub struct ConversationContent {
    /// Title in the list of conversations.
    #[schema(max_length = 200)]
    pub title: String,
    /// Messages in the order of their creation, including those that an edit replaced.
    pub messages: Vec<SavedMessage>,
    /// Client-defined data that the node stores without interpreting it, such as the system prompt and sampling
    /// settings.
    #[serde(default)]
    #[schema(schema_with = metadata_schema)]
    pub metadata: Value,
}

/// A message of a saved conversation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "role": "user", "text": "What is gravity?" })))]
pub struct SavedMessage {
    /// Author, such as `user` or `assistant`.
    pub role: String,
    /// Text of the message. Conversation search matches against it.
    pub text: String,
    /// Id of the answer's envelope. Erasing that envelope empties `text` and `metadata`.
    #[serde(default)]
    pub envelope_id: Option<String>,
    /// Index of the message that this one follows. Messages with the same parent are alternative branches, such as
    /// edits or regenerated answers.
    #[serde(default)]
    #[schema(maximum = 4_294_967_295_u32)]
    pub parent: Option<u32>,
    /// Client-defined data that the node stores without interpreting it, such as images, reasoning, tool calls and the
    /// proof.
    #[serde(default)]
    #[schema(schema_with = metadata_schema)]
    pub metadata: Value,
}

fn metadata_schema() -> Ref {
    let mut schema = Ref::from_schema_name("AnyJson");
    schema.description = "Client state, which the node stores without interpreting it.".to_owned();
    schema
}

/// Entry in the list of an account's conversations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "id": "5f0c9a1e", "title": "Gravity", "revision": 2, "updated_ms": 1_767_225_600_123_u64, "size_bytes": 2048 })))]
pub struct ConversationSummary {
    /// Id that the client chose.
    pub id: String,
    /// Title of the conversation.
    pub title: String,
    /// Revision number of the conversation: 1 at the first save, and incremented by each change.
    pub revision: u32,
    /// Time of the first save, in Unix milliseconds; 0 if an earlier version of the node made it.
    #[serde(default)]
    pub created_ms: i64,
    /// Time of the last save, in Unix milliseconds.
    pub updated_ms: i64,
    /// Size of the content as JSON.
    pub size_bytes: usize,
}

/// Reason why a conversation was not read, saved or deleted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConversationError {
    /// The account has no conversation with this id.
    #[error("conversation not found; it was deleted, or belongs to another account")]
    NotFound,
    /// Write conflict: the revision being saved does not directly follow the stored one.
    #[error(
        "the conversation was changed or deleted elsewhere; load it again, or save it under a new id"
    )]
    Conflict,
    /// The title exceeds [`TITLE_CHARS_MAX`].
    #[error("the title must have at most {TITLE_CHARS_MAX} characters")]
    TitleTooLong,
    /// The content exceeds [`CONVERSATION_BYTES_MAX`] or [`CONVERSATION_VALUES_MAX`].
    #[error("the conversation has more than {} MiB or {CONVERSATION_VALUES_MAX} JSON values; start a new one", CONVERSATION_BYTES_MAX >> 20)]
    TooLarge,
    /// The account has reached [`CONVERSATIONS_MAX`] or [`ACCOUNT_BYTES_MAX`].
    #[error(
        "an account can keep {CONVERSATIONS_MAX} conversations with {} MiB in total; delete some",
        ACCOUNT_BYTES_MAX >> 20
    )]
    AccountFull,
    /// The node is configured to store no text.
    #[error("this node does not store conversations (store.keep_answer_text = false)")]
    Disabled,
    /// The disk is too full to store more.
    #[error("{0}")]
    DiskFull(String),
    /// The database could not be read or written.
    #[error("{0}")]
    Unavailable(String),
}

impl ConversationSummary {
    /// Checks that this revision of a conversation may be saved, given the account's already stored conversations.
    ///
    /// # Errors
    /// [`ConversationError::Conflict`] unless it directly follows the stored revision, or the limit that it exceeds.
    pub fn check_can_save(&self, account_conversations: &[Self]) -> Result<(), ConversationError> {
        let previous = account_conversations.iter().find(|it| it.id == self.id);
        let others = || account_conversations.iter().filter(|it| it.id != self.id);
        if previous.map_or(0, |it| it.revision).checked_add(1) != Some(self.revision) {
            Err(ConversationError::Conflict)
        } else if self.title.chars().count() > TITLE_CHARS_MAX {
            Err(ConversationError::TitleTooLong)
        } else if self.size_bytes > CONVERSATION_BYTES_MAX {
            Err(ConversationError::TooLarge)
        } else if others().count() >= CONVERSATIONS_MAX
            || others().map(|it| it.size_bytes).sum::<usize>() + self.size_bytes > ACCOUNT_BYTES_MAX
        {
            Err(ConversationError::AccountFull)
        } else {
            Ok(())
        }
    }
}

/// Counts `value` and all values nested in it.
fn count_values(value: &Value) -> usize {
    let nested: usize = match value {
        Value::Array(items) => items.iter().map(count_values).sum(),
        Value::Object(fields) => fields.values().map(count_values).sum(),
        _ => 0,
    };
    nested + 1
}

impl ConversationContent {
    /// Checks the limit on the number of messages and JSON values, which bounds the memory needed to load the
    /// conversation.
    ///
    /// # Errors
    /// [`ConversationError::TooLarge`] above [`CONVERSATION_VALUES_MAX`].
    pub fn check_json_value_count_limit(&self) -> Result<(), ConversationError> {
        let metadata = self.messages.iter().map(|it| &it.metadata).chain([&self.metadata]);
        let count: usize = metadata.map(count_values).sum();
        if count > CONVERSATION_VALUES_MAX { Err(ConversationError::TooLarge) } else { Ok(()) }
    }

    /// Whether every word of `query` occurs in the title or in a message, ignoring case.
    pub fn matches(&self, query: &str) -> bool {
        let text = self.searched_text();
        query.to_lowercase().split_whitespace().all(|word| text.contains(word))
    }

    /// Returns the messages and the title in lower case, separated by line feeds.
    pub fn searched_text(&self) -> String {
        let texts = self.messages.iter().map(|it| &it.text).chain([&self.title]);
        Vec::from_iter(texts.map(|text| text.to_lowercase())).join("\n")
    }

    /// Clears each saved answer whose signed envelope was erased, as reported by `is_envelope_erased`. Returns whether
    /// any answer was cleared.
    pub fn clear_erased_answers(&mut self, is_envelope_erased: impl Fn(&str) -> bool) -> bool {
        let mut is_changed = false;
        for message in &mut self.messages {
            if message.envelope_id.as_deref().is_some_and(&is_envelope_erased) {
                (message.text, message.metadata) = (String::new(), Value::Null);
                is_changed = true;
            }
        }
        is_changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn summary(id: usize, revision: u32, size_bytes: usize) -> ConversationSummary {
        let (id, title) = (id.to_string(), String::new());
        ConversationSummary { id, title, revision, created_ms: 0, updated_ms: 0, size_bytes }
    }

    #[test]
    fn a_full_account_can_change_its_conversations_but_not_add_one() {
        let by_size = (ACCOUNT_BYTES_MAX / CONVERSATION_BYTES_MAX, CONVERSATION_BYTES_MAX);
        for (count, size_bytes) in [(CONVERSATIONS_MAX, 1), by_size] {
            let stored: Vec<_> = (0..count).map(|id| summary(id, 1, size_bytes)).collect();
            assert_eq!(summary(0, 2, size_bytes).check_can_save(&stored), Ok(()));
            let added = summary(count, 1, 1);
            assert_eq!(added.check_can_save(&stored), Err(ConversationError::AccountFull));
            assert_eq!(added.check_can_save(&stored[1..]), Ok(()));
        }
    }
}
