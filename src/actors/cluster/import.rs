//! Moves the accounts' data from a node's own store into the database, when it joins or is upgraded.
//!
//! Each step is idempotent, and deletes the local data only afterwards. Documents stay, as copies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bizra_cluster::documents::{DocumentHead, encode_document, share_item};
use bizra_cluster::items::{
    Collection, Item, ItemChanges, ItemKind, LOST_SECRETS_ITEM, NewItem, SECRETS_KEY_ITEM,
    WRITE_ATTEMPTS_MAX,
};
use bizra_cluster::{Database, DatabaseError};
use bizra_domain::pattern::document::{FolderShare, new_chunk};
use bizra_domain::pattern::{Pattern, PatternEmbedding};
use bizra_domain::preference::{
    PAGE_MAX, PreferenceProfile, PreferenceSubjectPagination, PreferencesToDelete,
};
use bizra_domain::secrets::{SecretRow, SecretSource, row_prefix};
use bizra_gates::redaction::Redactor;
use bizra_proof::bytes::to_hex;
use bizra_store::{KeyValueTable, KeyValueWriteBatch, ReplicaRecord, Store};
use tracing::{info, warn};

use super::ClusterActor;
use crate::messages::cluster::ClusterError;

/// Whether the store has data that belongs in the database of `cluster`.
pub(super) fn is_needed(store: &Store, cluster: &str) -> Result<bool, bizra_store::StoreError> {
    let has_rows = |table| store.rows_from(table, "", 1).map(|it| !it.is_empty());
    Ok(!store.replica_record::<bool>(cluster, ReplicaRecord::HasUploadedDocuments)?
        || !store.conversation_owners()?.is_empty()
        || store.preference_subject_count()? > 0
        || has_rows(KeyValueTable::Secrets)?
        || has_rows(KeyValueTable::FolderShares)?)
}

/// The settings of one import.
struct Import<'a> {
    store: &'a Arc<Store>,
    replica: &'a str,
    /// `None` if the data is only deleted.
    database: Option<&'a Database>,
    /// Erasures from before a node has joined do not cover its data. Those that a member has missed do.
    is_new_member: bool,
}

pub(super) async fn run(
    actor: &ClusterActor,
    cluster: &str,
    redactor: &Redactor,
    is_new_member: bool,
) -> Result<(), ClusterError> {
    let (ClusterActor { store, database, replica, .. }, id) = (actor, cluster.to_owned());
    let read = move |store: &Store| {
        let has_uploaded: bool = store.replica_record(&id, ReplicaRecord::HasUploadedDocuments)?;
        let original: Option<String> = store.replica_record(&id, ReplicaRecord::CopiedFrom)?;
        Ok((has_uploaded, original.filter(|_| !has_uploaded)))
    };
    let (has_uploaded, original) = store.run_blocking(read).await?;
    let origin = original.as_ref().unwrap_or(replica);
    let is_outdated = original.is_some() && database.mark_import(origin, false).await?;
    if is_outdated {
        warn!(
            "this data directory is a copy of a replica whose data is in PostgreSQL already, so its own is discarded"
        );
    }
    let import =
        Import { store, replica, database: (!is_outdated).then_some(database), is_new_member };
    import.conversations().await?;
    import.preferences().await?;
    if let Some(database) = import.database {
        if !has_uploaded {
            import.documents(database).await?;
        }
        import.shares(database).await?;
        import.secrets(database, redactor).await?;
        database.mark_import(origin, true).await?;
    }
    let mut batch = KeyValueWriteBatch::default();
    batch.remove_prefix(KeyValueTable::FolderShares, "");
    batch.remove_prefix(KeyValueTable::Secrets, "");
    batch.put_replica_record(cluster, ReplicaRecord::HasUploadedDocuments, &true);
    batch.put_replica_record(cluster, ReplicaRecord::CopiedFrom, &None::<String>);
    Ok(store.write_rows(batch).await?)
}

/// Writes the changes that `plan` returns for a collection, if any.
async fn update<'b>(
    database: &Database,
    kind: ItemKind,
    owner: &str,
    plan: impl Fn(&Collection) -> Option<ItemChanges<'b>>,
) -> Result<(), DatabaseError> {
    for _ in 0..WRITE_ATTEMPTS_MAX {
        let collection = database.list_items(kind, owner, 0).await?;
        let Some(changes) = plan(&collection) else { return Ok(()) };
        if database.write_items(kind, owner, collection.version, changes).await?.is_some() {
            return Ok(());
        }
    }
    Err(DatabaseError::contention())
}

impl Import<'_> {
    /// Returns the time from which erasures cover an item that was created at `created_ms`; `None` is now.
    fn erasable_ms(&self, created_ms: i64) -> Option<i64> {
        (!self.is_new_member).then_some(created_ms)
    }

    async fn conversations(&self) -> Result<(), ClusterError> {
        let store = self.store;
        for owner in store.run_blocking(Store::conversation_owners).await? {
            let account = owner.clone();
            let summaries =
                store.run_blocking(move |it| it.account_conversations(&account)).await?;
            info!(
                account = owner,
                conversations = summaries.len(),
                "moving conversations to PostgreSQL"
            );
            for summary in summaries {
                if let Some(database) = self.database {
                    let (owners, id) = ([owner.clone()], summary.id.clone());
                    let read = store
                        .run_blocking(move |it| Ok(it.read_conversation(&owners, &id)))
                        .await?;
                    let (content, erasable_ms) =
                        (read.map_err(ClusterError::new)?.1, self.erasable_ms(summary.created_ms));
                    database
                        .import_conversation(&owner, &summary, content, self.replica, erasable_ms)
                        .await?;
                }
                store
                    .delete_conversation(vec![owner.clone()], summary.id)
                    .await
                    .map_err(ClusterError::new)?;
            }
        }
        Ok(())
    }

    async fn preferences(&self) -> Result<(), ClusterError> {
        loop {
            let read = |it: &Store| {
                it.preference_subjects(&PreferenceSubjectPagination {
                    limit: PAGE_MAX,
                    after: None,
                })
            };
            let profiles = self.store.run_blocking(read).await?;
            if profiles.is_empty() {
                return Ok(());
            }
            for (subject, profile) in profiles {
                let fill = |stored: &mut PreferenceProfile| {
                    if stored.is_empty() {
                        stored.clone_from(&profile);
                    }
                    Ok::<_, DatabaseError>(())
                };
                if let Some(database) = self.database {
                    database.update_preferences(&subject, self.erasable_ms(0), fill).await??;
                }
                self.store.forget_preferences(subject, PreferencesToDelete::All).await?;
            }
        }
    }

    async fn documents(&self, database: &Database) -> Result<(), ClusterError> {
        let read = |store: &Store| {
            let mut documents = BTreeMap::<_, Vec<(Pattern, PatternEmbedding)>>::new();
            store.load_patterns(|pattern, vector| {
                let Some(document) = pattern.document.clone() else { return Ok(()) };
                let embedding = PatternEmbedding::from_f32(&pattern.embedder, vector)
                    .map_err(|it| it.to_string())?;
                documents.entry(document).or_default().push((pattern, embedding));
                Ok(())
            })?;
            Ok(documents)
        };
        let documents = self.store.run_blocking(read).await?;
        if !documents.is_empty() {
            info!(documents = documents.len(), "copying documents to PostgreSQL");
        }
        for (document, mut chunks) in documents {
            chunks.sort_by_key(|it| it.0.sequence);
            let added_at_ms = chunks[0].0.learned_at_ms;
            let ids = Vec::from_iter(chunks.iter().map(|it| it.0.id));
            let texts = self.store.run_blocking(move |it| it.pattern_texts(&ids)).await?;
            let to_chunk = |((pattern, embedding), text): ((Pattern, _), Option<String>)| {
                Some(new_chunk(&text?, pattern.tags, embedding))
            };
            let chunks: Result<Vec<_>, _> =
                chunks.into_iter().zip(texts).filter_map(to_chunk).collect();
            let (chunks, body) = encode_document(&chunks.map_err(ClusterError::new)?)?;
            let plan = |collection: &Collection| {
                // As with two uploads under one name, the later one stays.
                let stored = collection.items.iter().find(|it| it.key == document.name);
                let stored = stored.and_then(|it| it.parse_head::<DocumentHead>().ok());
                stored.is_none_or(|it| it.added_at_ms < added_at_ms).then(|| {
                    let item = NewItem::new(&document.name, &DocumentHead { chunks, added_at_ms });
                    let puts = vec![NewItem { created_ms: self.erasable_ms(added_at_ms), ..item }];
                    ItemChanges { puts, body: Some(&body), deletes: Vec::new() }
                })
            };
            update(database, ItemKind::Documents, &document.account, plan).await?;
        }
        Ok(())
    }

    async fn shares(&self, database: &Database) -> Result<(), ClusterError> {
        let read = |it: &Store| it.rows_with_prefix::<FolderShare>(KeyValueTable::FolderShares, "");
        for share in self.store.run_blocking(read).await? {
            let plan = |collection: &Collection| {
                let puts = vec![NewItem { created_ms: self.erasable_ms(0), ..share_item(&share) }];
                let is_new = collection.items.iter().all(|it| it.key != puts[0].key);
                is_new.then(|| ItemChanges { puts, ..ItemChanges::default() })
            };
            update(database, ItemKind::Shares, &share.folder.account, plan).await?;
        }
        Ok(())
    }

    /// Fingerprints that were made with different keys cannot be merged, so an account keeps one node's and is told of the rest.
    async fn secrets(&self, database: &Database, redactor: &Redactor) -> Result<(), ClusterError> {
        let (infix, key) =
            (row_prefix("", redactor), NewItem::new(SECRETS_KEY_ITEM, &to_hex(&redactor.key())));
        let mut accounts = BTreeMap::<_, Vec<_>>::new();
        for (key, json) in self
            .store
            .run_blocking(|it| it.rows_from(KeyValueTable::Secrets, "", usize::MAX))
            .await?
        {
            if let Some((owner, key)) = key.split_once(&infix) {
                let head = String::from_utf8_lossy(&json).into_owned();
                accounts.entry(owner.to_owned()).or_default().push((key.to_owned(), head));
            }
        }
        for (owner, rows) in accounts {
            let ours = parse_sources(rows.iter().map(|it| &it.1));
            let plan = |collection: &Collection| {
                if collection.items.iter().any(|it| it.key == key.key && it.head == key.head) {
                    return None;
                }
                let theirs = parse_sources(collection.items.iter().map(|it| &it.head));
                let rank = |sources: &[SecretSource]| {
                    sources.iter().map(|it| (!it.id.name.is_empty(), it.updated_ms)).max()
                };
                let replaces = collection.items.is_empty() || rank(&ours) > rank(&theirs);
                let earlier = collection.items.iter().filter(|it| it.key == LOST_SECRETS_ITEM);
                let mut lost: BTreeSet<String> =
                    earlier.flat_map(Item::parse_head::<Vec<_>>).flatten().collect();
                lost.extend(
                    if replaces { &theirs } else { &ours }.iter().map(|it| it.id.name.clone()),
                );
                let mut changes = ItemChanges::default();
                if !lost.is_empty() {
                    warn!(
                        account = owner,
                        "replicas knew different secrets, and only those of one are kept; see: bizra secrets"
                    );
                    changes.puts.push(NewItem::new(LOST_SECRETS_ITEM, &lost));
                }
                if replaces {
                    let rows = rows.iter().cloned().chain([(key.key.clone(), key.head.clone())]);
                    changes.puts.extend(rows.map(|(key, head)| NewItem {
                        key,
                        head,
                        created_ms: self.erasable_ms(0),
                        ..NewItem::default()
                    }));
                    changes.deletes.extend(collection.items.iter().map(|it| it.key.clone()));
                }
                Some(changes)
            };
            update(database, ItemKind::Secrets, &owner, plan).await?;
        }
        Ok(())
    }
}

fn parse_sources<'a>(rows: impl Iterator<Item = &'a String>) -> Vec<SecretSource> {
    let source = |json: &String| match serde_json::from_str(json) {
        Ok(SecretRow::Source(source)) => Some(source),
        _ => None,
    };
    rows.filter_map(source).collect()
}
