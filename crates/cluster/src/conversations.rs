//! Saved conversations, with the methods and errors of the embedded store's.

use std::cmp::Reverse;

use bizra_domain::conversation::{ConversationContent, ConversationError, ConversationSummary};
use serde::{Deserialize, Serialize};

use crate::items::{Item, ItemChanges, ItemKind, ItemQuery, NewItem, WRITE_ATTEMPTS_MAX};
use crate::protocol::replace_nul;
use crate::{Database, DatabaseError};

const KIND: ItemKind = ItemKind::Conversations;

#[derive(Serialize, Deserialize)]
struct Head {
    title: String,
    revision: u32,
    size_bytes: usize,
    /// `None` for that of the item.
    created_ms: Option<i64>,
}

impl From<DatabaseError> for ConversationError {
    fn from(error: DatabaseError) -> Self {
        Self::Unavailable(format!("PostgreSQL: {error}"))
    }
}

fn to_summary(item: &Item) -> Result<ConversationSummary, DatabaseError> {
    let Head { title, revision, size_bytes, created_ms } = item.parse_head()?;
    let (created_ms, updated_ms) = (created_ms.unwrap_or(item.created_ms), item.updated_ms);
    Ok(ConversationSummary {
        id: item.key.clone(),
        title,
        revision,
        created_ms,
        updated_ms,
        size_bytes,
    })
}

/// A conversation in the form in which it is written.
struct EncodedConversation {
    title: String,
    json: Vec<u8>,
    search: String,
    envelopes: Vec<String>,
}

impl EncodedConversation {
    /// Runs on a blocking thread, since a conversation can have 8 MiB.
    async fn new(content: ConversationContent) -> Result<Self, DatabaseError> {
        let encode = move || {
            let answers =
                content.messages.iter().filter(|it| !it.text.is_empty() || !it.metadata.is_null());
            Ok(Self {
                json: serde_json::to_vec(&content)?,
                search: replace_nul(&content.searched_text()),
                envelopes: answers
                    .filter_map(|it| it.envelope_id.as_deref())
                    .map(replace_nul)
                    .collect(),
                title: content.title,
            })
        };
        tokio::task::spawn_blocking(encode)
            .await
            .map_err(|error| DatabaseError(error.to_string()))?
    }

    /// A time of `None` is now.
    fn to_changes(
        &self,
        id: &str,
        revision: u32,
        created_ms: Option<i64>,
        updated_ms: Option<i64>,
    ) -> ItemChanges<'_> {
        let head =
            Head { title: self.title.clone(), revision, size_bytes: self.json.len(), created_ms };
        let (search, tags) = (Some(self.search.clone()), self.envelopes.clone());
        let item = NewItem { search, tags, updated_ms, ..NewItem::new(id, &head) };
        ItemChanges { puts: vec![item], body: Some(&self.json), deletes: Vec::new() }
    }
}

/// `owners` lists the ids of the clients whose conversations the caller may access. A new one is stored under the first.
impl Database {
    /// Lists the conversations that contain every word of `search`, most recently saved first. An owner can also be a ledger
    /// account.
    pub async fn list_conversations(
        &self,
        owners: &[String],
        search: &str,
    ) -> Result<Vec<ConversationSummary>, ConversationError> {
        let mut summaries = Vec::new();
        for owner in owners {
            let query = ItemQuery { account: Some(owner), words: search, ..ItemQuery::default() };
            for item in self.find_items(KIND, query).await? {
                summaries.push(to_summary(&item)?);
            }
        }
        summaries.sort_by_key(|it| Reverse(it.updated_ms));
        Ok(summaries)
    }

    /// Returns the revision and content of a conversation.
    pub async fn read_conversation(
        &self,
        owners: &[String],
        id: &str,
    ) -> Result<(u32, ConversationContent), ConversationError> {
        for owner in owners {
            if let Some((_, summary, content)) = self.read_owned_conversation(owner, id).await? {
                return Ok((summary.revision, content));
            }
        }
        Err(ConversationError::NotFound)
    }

    async fn read_owned_conversation(
        &self,
        owner: &str,
        id: &str,
    ) -> Result<Option<(u64, ConversationSummary, ConversationContent)>, DatabaseError> {
        let Some((version, item, json)) = self.read_item(KIND, owner, id).await? else {
            return Ok(None);
        };
        let content = tokio::task::spawn_blocking(move || serde_json::from_slice(&json)).await;
        Ok(Some((
            version,
            to_summary(&item)?,
            content.map_err(|error| DatabaseError(error.to_string()))??,
        )))
    }

    /// Returns the first of `owners` that has the conversation `id`, or else the first, with its version and conversations.
    async fn find_collection<'o>(
        &self,
        owners: &'o [String],
        id: &str,
    ) -> Result<(&'o str, u64, Vec<ConversationSummary>), ConversationError> {
        let mut first = None;
        for owner in owners {
            let collection = self.list_items(KIND, owner, 0).await?;
            let summaries =
                collection.items.iter().map(to_summary).collect::<Result<Vec<_>, _>>()?;
            if summaries.iter().any(|it| it.id == id) {
                return Ok((owner, collection.version, summaries));
            }
            first.get_or_insert((owner.as_str(), collection.version, summaries));
        }
        first.ok_or(ConversationError::NotFound)
    }

    /// Saves a conversation if its stored revision is `expected_revision`, which is 0 for a new one.
    pub async fn save_conversation(
        &self,
        owners: &[String],
        id: &str,
        expected_revision: u32,
        content: ConversationContent,
    ) -> Result<ConversationSummary, ConversationError> {
        content.check_json_value_count_limit()?;
        let _writer =
            self.lock_collection(KIND, owners.first().ok_or(ConversationError::NotFound)?).await?;
        let encoded = EncodedConversation::new(content).await?;
        let summary = ConversationSummary {
            id: id.to_owned(),
            title: encoded.title.clone(),
            revision: expected_revision.checked_add(1).ok_or(ConversationError::Conflict)?,
            created_ms: 0,
            updated_ms: 0,
            size_bytes: encoded.json.len(),
        };
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let (owner, version, stored) = self.find_collection(owners, id).await?;
            summary.check_can_save(&stored)?;
            let created_ms = stored.iter().find(|it| it.id == id).map(|it| it.created_ms);
            let changes = encoded.to_changes(id, summary.revision, created_ms, None);
            if let Some(version) = self.write_items(KIND, owner, version, changes).await? {
                let updated_ms = (version / 1000).cast_signed();
                let created_ms = created_ms.unwrap_or(updated_ms);
                return Ok(ConversationSummary { created_ms, updated_ms, ..summary });
            }
        }
        Err(DatabaseError::contention().into())
    }

    /// Deletes a conversation, and returns its last summary.
    pub async fn delete_conversation(
        &self,
        owners: &[String],
        id: &str,
    ) -> Result<ConversationSummary, ConversationError> {
        let _writer =
            self.lock_collection(KIND, owners.first().ok_or(ConversationError::NotFound)?).await?;
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let (owner, version, stored) = self.find_collection(owners, id).await?;
            let summary =
                stored.into_iter().find(|it| it.id == id).ok_or(ConversationError::NotFound)?;
            let changes = ItemChanges { deletes: vec![id.to_owned()], ..ItemChanges::default() };
            if self.write_items(KIND, owner, version, changes).await?.is_some() {
                return Ok(summary);
            }
        }
        Err(DatabaseError::contention().into())
    }

    /// Adds a conversation from a node's own store. If a different one has its id, it gets an id that ends in `suffix`.
    /// Erasures cover it from `erasable_ms`, or from now. Idempotent.
    pub async fn import_conversation(
        &self,
        owner: &str,
        summary: &ConversationSummary,
        content: ConversationContent,
        suffix: &str,
        erasable_ms: Option<i64>,
    ) -> Result<(), DatabaseError> {
        let (encoded, mut id) = (EncodedConversation::new(content).await?, summary.id.clone());
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let versions = self.list_versions(KIND, &[owner.to_owned()]).await?;
            match self.read_item(KIND, owner, &id).await? {
                Some((.., json)) if json == encoded.json || id != summary.id => return Ok(()),
                Some(_) => id = format!("{id:.55}-{suffix:.8}"),
                None => {
                    let mut changes = encoded.to_changes(
                        &id,
                        summary.revision,
                        Some(summary.created_ms),
                        Some(summary.updated_ms),
                    );
                    changes.puts.iter_mut().for_each(|it| it.created_ms = erasable_ms);
                    let version = versions.get(owner).copied().unwrap_or(0);
                    if self.write_items(KIND, owner, version, changes).await?.is_some() {
                        return Ok(());
                    }
                }
            }
        }
        Err(DatabaseError::contention())
    }

    /// Empties the answers with these envelope ids in all conversations.
    pub(crate) async fn clear_erased_answers(
        &self,
        envelopes: &[String],
    ) -> Result<(), DatabaseError> {
        if envelopes.is_empty() {
            return Ok(());
        }
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let items = self
                .find_items(KIND, ItemQuery { tags: envelopes, ..ItemQuery::default() })
                .await?;
            if items.is_empty() {
                return Ok(());
            }
            for Item { owner, key, .. } in items {
                let Some((version, summary, mut content)) =
                    self.read_owned_conversation(&owner, &key).await?
                else {
                    continue;
                };
                let before = content.clone();
                content.clear_erased_answers(|id| envelopes.iter().any(|it| it == id));
                // Another replica was first.
                if content == before {
                    continue;
                }
                let encoded = EncodedConversation::new(content).await?;
                // A new revision, so that a client with the old one cannot restore the answer.
                let (created_ms, updated_ms) = (Some(summary.created_ms), Some(summary.updated_ms));
                self.write_items(
                    KIND,
                    &owner,
                    version,
                    encoded.to_changes(
                        &key,
                        summary.revision.saturating_add(1),
                        created_ms,
                        updated_ms,
                    ),
                )
                .await?;
            }
        }
        Err(DatabaseError::contention())
    }
}
