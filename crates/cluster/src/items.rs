//! The accounts' data, as collections of items with optimistic locking.
//!
//! The database knows nothing of their rules. A replica reads a collection, applies the rule that a single node applies to its
//! store, and writes the result unless the collection has changed meanwhile.

use std::collections::HashMap;
use std::time::Duration;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::operations::BULK_TIMEOUT;
use crate::protocol::replace_nul;
use crate::{Database, DatabaseError};

/// Maximum attempts at a write that other replicas' writes keep overtaking.
pub const WRITE_ATTEMPTS_MAX: usize = 64;

/// Key of the item among an account's secrets that holds the key of its fingerprints, in hex.
pub const SECRETS_KEY_ITEM: &str = "key";

/// Key of the item among an account's secrets that names the sources whose fingerprints an import or a failover could not keep.
pub const LOST_SECRETS_ITEM: &str = "lost";

/// Timeout for a body, which can be a document with 100 MB of embeddings.
const BODY_TIMEOUT: Duration = Duration::from_secs(60);

/// Content of a collection. Its owner is a storage id, except for preferences.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ItemKind {
    /// Saved conversations by id, tagged with their envelopes.
    Conversations,
    /// Documents by name.
    Documents,
    /// The shares that the owner gives, tagged with both accounts.
    Shares,
    /// The one profile of a preference subject.
    Preferences,
    /// Fingerprints of secrets, and their key.
    Secrets,
}

/// An item without its body.
#[derive(Clone, Debug, Deserialize)]
pub struct Item {
    /// Owner of its collection.
    pub owner: String,
    /// Key within the collection.
    pub key: String,
    /// Time of the first write, in Unix milliseconds.
    pub created_ms: i64,
    /// Time of the last write, in Unix milliseconds.
    pub updated_ms: i64,
    /// The small part that is listed, as JSON.
    pub head: String,
}

impl Item {
    /// Parses the head.
    ///
    /// # Errors
    /// If it is no `T`.
    pub fn parse_head<T: DeserializeOwned>(&self) -> Result<T, DatabaseError> {
        Ok(serde_json::from_str(&self.head)?)
    }
}

/// A collection, or its changes.
#[derive(Debug, Deserialize)]
pub struct Collection {
    /// Version to base a write on; 0 if it was never written.
    pub version: u64,
    /// Whether `items` has all, and not only those that were written since the given version.
    pub is_complete: bool,
    /// By key.
    pub items: Vec<Item>,
}

/// An item to add or replace.
#[derive(Debug, Default, Serialize)]
pub struct NewItem {
    /// Key within the collection, without NUL.
    pub key: String,
    /// The small part that is listed, as JSON.
    pub head: String,
    /// Lower-case text for [`ItemQuery::words`], without NUL.
    pub search: Option<String>,
    /// Values for [`ItemQuery::tags`], without NUL.
    pub tags: Vec<String>,
    /// Time from which erasures cover a new item, in Unix milliseconds; `None` is now.
    pub created_ms: Option<i64>,
    /// Time of this write; `None` is now.
    pub updated_ms: Option<i64>,
}

impl NewItem {
    /// Creates an item without search text and tags. Maps in `head` must have string keys.
    pub fn new(key: impl Into<String>, head: &impl Serialize) -> Self {
        Self {
            key: key.into(),
            head: serde_json::to_string(head).unwrap_or_default(),
            ..Self::default()
        }
    }
}

/// Atomic change of one collection.
#[derive(Debug, Default)]
pub struct ItemChanges<'a> {
    /// Items to write, each key once.
    pub puts: Vec<NewItem>,
    /// Body of those items.
    pub body: Option<&'a [u8]>,
    /// Keys to delete. Then every replica needs the complete list again.
    pub deletes: Vec<String>,
}

/// Conditions on items of any owner. The default selects all.
#[derive(Debug, Default)]
pub struct ItemQuery<'a> {
    /// Ledger account or storage id of the owner.
    pub account: Option<&'a str>,
    /// Only owners after this one.
    pub after: Option<&'a str>,
    /// Any of these tags, unless empty.
    pub tags: &'a [String],
    /// All words of this text, ignoring case.
    pub words: &'a str,
    /// Maximum number of items.
    pub limit: Option<usize>,
}

/// The deletion of an item, which a replica remembers in case the database loses it.
#[derive(Clone, Debug, Serialize)]
pub struct Deletion {
    kind: ItemKind,
    owner: String,
    key: String,
    /// Version of the collection without the item.
    version: u64,
}

/// The registration or removal of a source of secrets, which a replica remembers in case the database loses it.
#[derive(Clone, Debug, Serialize)]
pub struct SecretsWrite {
    /// Owner of the collection.
    pub owner: String,
    /// Key of the item.
    pub key: String,
    /// Head of the item.
    pub head: String,
    /// Head of the [`SECRETS_KEY_ITEM`], without which the fingerprints match nothing.
    pub secrets_key: String,
    /// Version of the collection with the item.
    pub version: u64,
}

impl DatabaseError {
    /// Returns the error for a write that was overtaken [`WRITE_ATTEMPTS_MAX`] times.
    pub fn contention() -> Self {
        Self("other requests keep changing the same data".to_owned())
    }
}

impl Database {
    /// Lists the items that were written after the version `since`, or all if that is 0 or some were deleted.
    pub async fn list_items(
        &self,
        kind: ItemKind,
        owner: &str,
        since: u64,
    ) -> Result<Collection, DatabaseError> {
        self.call(
            "list_items",
            &json!({ "kind": kind, "owner": owner, "since": since }),
            BULK_TIMEOUT,
        )
        .await
    }

    /// Lists the items that match `query`, by owner and key.
    pub async fn find_items(
        &self,
        kind: ItemKind,
        query: ItemQuery<'_>,
    ) -> Result<Vec<Item>, DatabaseError> {
        let ItemQuery { account, after, tags, words, limit } = query;
        let words = replace_nul(&words.to_lowercase());
        let words = Vec::from_iter(words.split_whitespace());
        let request = json!({ "kind": kind, "account": account, "after": after, "tags": tags, "words": words, "limit": limit });
        self.call("find_items", &request, BULK_TIMEOUT).await
    }

    /// Counts the items of all owners.
    pub async fn count_items(&self, kind: ItemKind) -> Result<u64, DatabaseError> {
        self.call("count_items", &kind, BULK_TIMEOUT).await
    }

    /// Returns the version of each of these owners' collections that was ever written.
    pub async fn list_versions(
        &self,
        kind: ItemKind,
        owners: &[String],
    ) -> Result<HashMap<String, u64>, DatabaseError> {
        self.call("list_versions", &json!({ "kind": kind, "owners": owners }), BULK_TIMEOUT).await
    }

    /// Returns the version of an item's collection, the item and its body.
    pub async fn read_item(
        &self,
        kind: ItemKind,
        owner: &str,
        key: &str,
    ) -> Result<Option<(u64, Item, Vec<u8>)>, DatabaseError> {
        let request = json!({ "kind": kind, "owner": owner, "key": key });
        let (found, body): (Option<_>, _) =
            self.call_with_bytes("read_item", &request, None, BODY_TIMEOUT).await?;
        Ok(found.map(|(version, item)| (version, item, body)))
    }

    /// Applies `changes` if the collection still has `version`, and returns its new one.
    pub async fn write_items(
        &self,
        kind: ItemKind,
        owner: &str,
        version: u64,
        ItemChanges { puts, body, deletes }: ItemChanges<'_>,
    ) -> Result<Option<u64>, DatabaseError> {
        let request = json!({ "kind": kind, "owner": owner, "version": version, "puts": puts, "deletes": deletes });
        let (written, _): (Option<u64>, _) =
            self.call_with_bytes("write_items", &request, body, BODY_TIMEOUT).await?;
        if let Some(version) = written {
            self.remember_deletions(deletes.into_iter().map(|key| Deletion {
                kind,
                owner: owner.to_owned(),
                key,
                version,
            }));
        }
        Ok(written)
    }
}
