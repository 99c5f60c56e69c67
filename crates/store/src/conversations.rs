//! Saved conversations, keyed by owner (see [`bizra_domain::ledger::client_storage_id`]) and id. Summaries have their
//! own table, so that a list reads no messages.

use std::collections::{BTreeSet, HashSet};

use bizra_domain::conversation::{ConversationContent, ConversationError, ConversationSummary};
use bizra_domain::personal_data::selects_owner;
use bizra_proof::envelope::log::EnvelopesToErase;
use redb::{ReadTransaction, ReadableTable, Table, TableDefinition, WriteTransaction};
use serde::Serialize;

use super::copy::TableCopier;
use super::rows::parse_json_row;
use super::writer::{WriteOp, WriteOpResult};
use super::{Store, StoreError, missing_table_as_none};

type OwnerAndConversationId = (&'static str, &'static str);
type JsonBytes = &'static [u8];

const SUMMARIES: TableDefinition<'_, OwnerAndConversationId, JsonBytes> =
    TableDefinition::new("conversation_summaries");
const CONTENTS: TableDefinition<'_, OwnerAndConversationId, JsonBytes> =
    TableDefinition::new("conversation_contents");

/// Maximum number of expired conversations deleted per transaction, to keep the transaction short.
const PRUNED_MAX: usize = 1000;

/// Change of one conversation, queued for the writer thread.
#[derive(Debug)]
pub(super) struct ConversationWrite {
    owners: Vec<String>,
    id: String,
    /// New summary and content; `None` deletes the conversation.
    pub(super) revision: Option<(ConversationSummary, Vec<u8>)>,
}

impl From<StoreError> for ConversationError {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::DiskFull { .. } => Self::DiskFull(error.to_string()),
            _ => Self::Unavailable(error.to_string()),
        }
    }
}

/// Storage of saved chat conversations. `owners` lists the ids of the clients whose conversations the caller may
/// access. A new conversation is stored under the first id.
impl Store {
    /// Lists the conversations that match `search` (all if it is blank), most recently saved first. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`ConversationError::Disabled`] or [`ConversationError::Unavailable`]. The latter is also returned if
    /// `is_cancelled`, which is checked before each conversation, returns true.
    pub fn list_conversations(
        &self,
        owners: &[String],
        search: &str,
        is_cancelled: impl Fn() -> bool,
    ) -> Result<Vec<ConversationSummary>, ConversationError> {
        self.check_conversations_enabled()?;
        let summaries = self.read(|txn| {
            let mut matches = Vec::new();
            let Some(table) = missing_table_as_none(txn.open_table(SUMMARIES))? else {
                return Ok(Some(matches));
            };
            for owner in owners {
                for summary in read_summaries(&table, owner)? {
                    if is_cancelled() {
                        return Ok(None);
                    }
                    if search.trim().is_empty()
                        || read_content(txn, owner, &summary.id)?.matches(search)
                    {
                        matches.push(summary);
                    }
                }
            }
            matches.sort_by_key(|it| std::cmp::Reverse(it.updated_ms));
            Ok(Some(matches))
        })?;
        summaries
            .ok_or_else(|| ConversationError::Unavailable("the search was cancelled".to_owned()))
    }

    /// Lists the ids of the clients that have conversations. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn conversation_owners(&self) -> Result<BTreeSet<String>, StoreError> {
        self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(SUMMARIES))? else {
                return Ok(BTreeSet::new());
            };
            table.iter()?.map(|row| Ok(row?.0.value().0.to_owned())).collect()
        })
    }

    /// Lists the conversations of a ledger account or storage id (see [`selects_owner`]), even if no new ones may be
    /// saved. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn account_conversations(
        &self,
        account: &str,
    ) -> Result<Vec<ConversationSummary>, StoreError> {
        self.read(|txn| {
            let mut summaries = Vec::new();
            let Some(table) = missing_table_as_none(txn.open_table(SUMMARIES))? else {
                return Ok(summaries);
            };
            // `$` is the character after `#`, which separates an account from the rest of a storage id.
            let end = format!("{account}$");
            for row in table.range((account, "")..(end.as_str(), ""))? {
                let (key, json) = row?;
                let (owner, id) = key.value();
                if selects_owner(account, owner) {
                    summaries.push(parse_json_row(id, json.value())?);
                }
            }
            Ok(summaries)
        })
    }

    /// Returns the revision and content of a conversation. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`ConversationError::NotFound`] or [`ConversationError::Unavailable`].
    pub fn read_conversation(
        &self,
        owners: &[String],
        id: &str,
    ) -> Result<(u32, ConversationContent), ConversationError> {
        let found = self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(SUMMARIES))? else {
                return Ok(None);
            };
            let Some((owner, summary)) = find_summary(&table, owners, id)? else { return Ok(None) };
            Ok(Some((summary.revision, read_content(txn, owner, id)?)))
        });
        found?.ok_or(ConversationError::NotFound)
    }

    /// Saves a conversation if its stored revision number is `expected_revision` (optimistic locking). Pass 0 to create
    /// a conversation. Returns once the write is durable.
    ///
    /// # Errors
    /// [`ConversationError`]; nothing changes.
    pub async fn save_conversation(
        &self,
        owners: Vec<String>,
        id: String,
        expected_revision: u32,
        content: &ConversationContent,
        now_ms: i64,
    ) -> Result<ConversationSummary, ConversationError> {
        self.check_conversations_enabled()?;
        content.check_json_value_count_limit()?;
        let json = to_json(content);
        let summary = ConversationSummary {
            id: id.clone(),
            title: content.title.clone(),
            revision: expected_revision.checked_add(1).ok_or(ConversationError::Conflict)?,
            created_ms: now_ms,
            updated_ms: now_ms,
            size_bytes: json.len(),
        };
        self.write_conversation(ConversationWrite { owners, id, revision: Some((summary, json)) })
            .await
    }

    /// Deletes a conversation and returns its last summary, once the write is durable.
    ///
    /// # Errors
    /// [`ConversationError::NotFound`] or [`ConversationError::Unavailable`].
    pub async fn delete_conversation(
        &self,
        owners: Vec<String>,
        id: String,
    ) -> Result<ConversationSummary, ConversationError> {
        self.write_conversation(ConversationWrite { owners, id, revision: None }).await
    }

    async fn write_conversation(
        &self,
        change: ConversationWrite,
    ) -> Result<ConversationSummary, ConversationError> {
        match self.submit_write_and_wait(WriteOp::Conversation(Box::new(change))).await? {
            WriteOpResult::Conversation(outcome) => outcome,
            _ => Err(StoreError::Closed.into()),
        }
    }

    /// Checks that the node may store conversations.
    ///
    /// # Errors
    /// [`ConversationError::Disabled`].
    pub fn check_conversations_enabled(&self) -> Result<(), ConversationError> {
        if self.stores_envelope_bodies() { Ok(()) } else { Err(ConversationError::Disabled) }
    }
}

fn to_json(value: &impl Serialize) -> Vec<u8> {
    // Cannot fail: all maps have string keys.
    serde_json::to_vec(value).unwrap_or_default()
}

fn read_summaries(
    table: &impl ReadableTable<OwnerAndConversationId, JsonBytes>,
    owner: &str,
) -> Result<Vec<ConversationSummary>, redb::Error> {
    let rows = table.range((owner, "")..(owner, "\u{10ffff}"))?;
    rows.map(|row| parse_json_row(owner, row?.1.value())).collect()
}

fn find_summary<'o>(
    table: &impl ReadableTable<OwnerAndConversationId, JsonBytes>,
    owners: &'o [String],
    id: &str,
) -> Result<Option<(&'o String, ConversationSummary)>, redb::Error> {
    for owner in owners {
        if let Some(json) = table.get((owner.as_str(), id))? {
            return Ok(Some((owner, parse_json_row(id, json.value())?)));
        }
    }
    Ok(None)
}

fn read_content(
    txn: &ReadTransaction,
    owner: &str,
    id: &str,
) -> Result<ConversationContent, redb::Error> {
    let json = txn.open_table(CONTENTS)?.get((owner, id))?;
    parse_json_row(id, json.as_ref().map_or(&[], |it| it.value()))
}

/// Conversation tables, open for writing.
pub(super) struct ConversationTables<'t> {
    summaries: Table<'t, OwnerAndConversationId, JsonBytes>,
    contents: Table<'t, OwnerAndConversationId, JsonBytes>,
}

impl<'t> ConversationTables<'t> {
    pub(super) fn open(txn: &'t WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self { summaries: txn.open_table(SUMMARIES)?, contents: txn.open_table(CONTENTS)? })
    }

    /// Saves or deletes a conversation. The outer error is a database failure, the inner one a rejected change.
    pub(super) fn write(
        &mut self,
        ConversationWrite { owners, id, revision }: &ConversationWrite,
    ) -> Result<Result<ConversationSummary, ConversationError>, redb::Error> {
        let stored = find_summary(&self.summaries, owners, id)?;
        let Some(owner) = stored.as_ref().map(|it| it.0).or(owners.first()) else {
            return Ok(Err(ConversationError::NotFound));
        };
        let Some((summary, json)) = revision else {
            self.remove(owner, id)?;
            return Ok(stored.map(|it| it.1).ok_or(ConversationError::NotFound));
        };
        if let Err(error) = summary.check_can_save(&read_summaries(&self.summaries, owner)?) {
            return Ok(Err(error));
        }
        let created_ms = stored.as_ref().map_or(summary.created_ms, |it| it.1.created_ms);
        let summary = ConversationSummary { created_ms, ..summary.clone() };
        self.insert(owner, &summary, json)?;
        Ok(Ok(summary))
    }

    /// Removes erased answers from the saved conversations too. Erasing by envelope id removes only those answers;
    /// erasing by account, or everything, deletes the whole conversations that were begun by `until_ms`.
    pub(super) fn erase(
        &mut self,
        erasure: &EnvelopesToErase,
        until_ms: i64,
    ) -> Result<(), redb::Error> {
        let mut rows = Vec::new();
        for row in self.summaries.iter()? {
            let (key, json) = row?;
            let (owner, id) = key.value();
            rows.push((owner.to_owned(), parse_json_row::<ConversationSummary>(id, json.value())?));
        }
        match erasure {
            EnvelopesToErase::Ids(ids) => {
                let ids: HashSet<String> = ids.iter().map(ToString::to_string).collect();
                rows.into_iter().try_for_each(|(owner, it)| self.erase_answers(&owner, it, &ids))
            }
            EnvelopesToErase::Owner(account) => rows
                .iter()
                .filter(|(owner, it)| selects_owner(account, owner) && it.created_ms <= until_ms)
                .try_for_each(|(owner, it)| self.remove(owner, &it.id)),
            EnvelopesToErase::All => rows
                .iter()
                .filter(|(_, it)| it.created_ms <= until_ms)
                .try_for_each(|(owner, it)| self.remove(owner, &it.id)),
        }
    }

    /// Deletes conversations that were last saved before `since_ms` (Unix milliseconds), at most [`PRUNED_MAX`].
    /// Returns whether there were any.
    pub(super) fn prune(&mut self, since_ms: i64) -> Result<bool, redb::Error> {
        let mut expired = Vec::new();
        for row in self.summaries.iter()? {
            let (key, json) = row?;
            let (owner, id) = key.value();
            // An error here would make the store read-only every minute, so a damaged row is skipped.
            let summary = parse_json_row::<ConversationSummary>(id, json.value());
            if summary.is_ok_and(|it| it.updated_ms < since_ms) {
                expired.push((owner.to_owned(), id.to_owned()));
            }
            if expired.len() == PRUNED_MAX {
                break;
            }
        }
        expired.iter().try_for_each(|(owner, id)| self.remove(owner, id))?;
        Ok(!expired.is_empty())
    }

    fn erase_answers(
        &mut self,
        owner: &str,
        summary: ConversationSummary,
        envelope_ids: &HashSet<String>,
    ) -> Result<(), redb::Error> {
        let mut content: ConversationContent =
            match self.contents.get((owner, summary.id.as_str()))? {
                Some(json) => parse_json_row(&summary.id, json.value())?,
                None => return Ok(()),
            };
        if !content.clear_erased_answers(|id| envelope_ids.contains(id)) {
            return Ok(());
        }
        // Bump the revision, so that a client with the old one cannot restore the erased answer.
        let (json, revision) = (to_json(&content), summary.revision.saturating_add(1));
        let summary = ConversationSummary { revision, size_bytes: json.len(), ..summary };
        self.insert(owner, &summary, &json)
    }

    fn insert(
        &mut self,
        owner: &str,
        summary: &ConversationSummary,
        json: &[u8],
    ) -> Result<(), redb::Error> {
        self.summaries.insert((owner, summary.id.as_str()), to_json(summary).as_slice())?;
        self.contents.insert((owner, summary.id.as_str()), json)?;
        Ok(())
    }

    fn remove(&mut self, owner: &str, id: &str) -> Result<(), redb::Error> {
        self.summaries.remove((owner, id))?;
        self.contents.remove((owner, id))?;
        Ok(())
    }
}

pub(super) fn copy_conversation_tables(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(SUMMARIES)?;
    tables.copy(CONTENTS)
}
