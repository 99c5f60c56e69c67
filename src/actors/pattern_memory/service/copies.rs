//! Documents on a replica. The database has them, and the replica searches copies in its own store.
//!
//! Each use of an account's documents first asks the database for their version, so a copy is never stale. Chunks come with
//! their embeddings, so a document is embedded once.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use bizra_cluster::documents::{DocumentHead, decode_document, encode_document};
use bizra_cluster::items::{ItemChanges, ItemKind, NewItem, WRITE_ATTEMPTS_MAX};
use bizra_cluster::{Database, DatabaseError};
use bizra_domain::pattern::StorePatternInput;
use bizra_domain::pattern::document::{DocumentId, DocumentSelection, DocumentSummary};
use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};

use super::{PatternService, lock_ignoring_poison};
use crate::actor::run_blocking;
use crate::actors::pattern_memory::job::PatternWriteJob;
use crate::messages::pattern_memory::PatternMemoryError;

const KIND: ItemKind = ItemKind::Documents;

/// Versions of an account's collection that its copies match; 0 for none.
#[derive(Debug, Default)]
pub(super) struct CopyState {
    /// Every document has a copy, and there is no other.
    complete: u64,
    /// There is no other.
    pruned: u64,
}

impl From<DatabaseError> for PatternMemoryError {
    fn from(error: DatabaseError) -> Self {
        Self::Unavailable(format!("PostgreSQL: {error}"))
    }
}

impl PatternService {
    pub(super) fn database(&self) -> Option<&Database> {
        self.deps.documents.database.as_ref()
    }

    async fn lock_copies(&self, owner: &str) -> OwnedMutexGuard<CopyState> {
        let state: Arc<AsyncMutex<_>> =
            Arc::clone(lock_ignoring_poison(&self.copies).entry(owner.to_owned()).or_default());
        state.lock_owned().await
    }

    /// Brings the copies of `owner`'s documents up to date. Does nothing on a single node.
    pub(super) async fn refresh_copies(
        self: &Arc<Self>,
        owner: &str,
    ) -> Result<(), PatternMemoryError> {
        let Some(database) = self.database() else { return Ok(()) };
        self.fetch_changes(database, owner, &mut *self.lock_copies(owner).await).await
    }

    async fn fetch_changes(
        self: &Arc<Self>,
        database: &Database,
        owner: &str,
        state: &mut CopyState,
    ) -> Result<(), PatternMemoryError> {
        let (version, missing) = self.drop_stale_copies(database, owner, state.complete).await?;
        for name in missing {
            // A change after the listing has a later version, and so is seen next time.
            let Some((_, item, body)) = database.read_item(KIND, owner, &name).await? else {
                continue;
            };
            let DocumentHead { added_at_ms, .. } = item.parse_head()?;
            let chunks = run_blocking(move || decode_document(&body)).await?;
            let document = Arc::new(DocumentId { account: owner.to_owned(), name });
            self.store_document(document, chunks, usize::MAX, added_at_ms, None).await?;
        }
        *state = CopyState { complete: version, pruned: version };
        Ok(())
    }

    /// Deletes the copies of documents that were deleted or replaced after the version `since`. Returns the current version, and
    /// the names of the documents without a copy.
    async fn drop_stale_copies(
        self: &Arc<Self>,
        database: &Database,
        owner: &str,
        since: u64,
    ) -> Result<(u64, Vec<String>), PatternMemoryError> {
        let collection = database.list_items(KIND, owner, since).await?;
        let has_copies = self.snapshot.load().account_chunks.contains_key(owner);
        if collection.items.is_empty()
            && !(collection.is_complete && (has_copies || collection.version > 0))
        {
            return Ok((collection.version, Vec::new()));
        }
        // Waits for the write of a cancelled call, which goes on without the lock.
        self.submit(PatternWriteJob::RecordUses(Vec::new())).await;
        let (snapshot, account) = (self.snapshot.load_full(), owner.to_owned());
        let copies = run_blocking(move || snapshot.documents(&account)).await;
        let mut copies =
            HashMap::<_, _>::from_iter(copies.into_iter().map(|it| (it.name, it.added_at_ms)));
        let (mut stale, mut missing) = (Vec::new(), Vec::new());
        for item in collection.items {
            let copied_ms = copies.remove(&item.key);
            if copied_ms != Some(item.parse_head::<DocumentHead>()?.added_at_ms) {
                stale.extend(copied_ms.map(|_| item.key.clone()));
                missing.push(item.key);
            }
        }
        stale.extend(copies.into_keys().filter(|_| collection.is_complete));
        let stale = BTreeSet::from_iter(
            stale.into_iter().map(|name| DocumentId { account: owner.to_owned(), name }),
        );
        if !stale.is_empty() {
            self.delete_stored_documents(DocumentSelection::Many(stale)).await?;
        }
        Ok((collection.version, missing))
    }

    /// Deletes all copies of documents that the database no longer has, without waiting for their account's next request.
    pub(super) async fn prune_copies(
        self: &Arc<Self>,
        database: &Database,
    ) -> Result<(), PatternMemoryError> {
        let snapshot = self.snapshot.load_full();
        lock_ignoring_poison(&self.copies).retain(|owner, it| {
            Arc::strong_count(it) > 1 || snapshot.account_chunks.contains_key(owner)
        });
        let owners = Vec::from_iter(snapshot.account_chunks.keys().cloned());
        if owners.is_empty() {
            return Ok(());
        }
        let versions = database.list_versions(KIND, &owners).await?;
        for owner in owners {
            let mut state = self.lock_copies(&owner).await;
            if versions.get(&owner) != Some(&state.pruned) {
                state.complete = 0;
                state.pruned = self.drop_stale_copies(database, &owner, 0).await?.0;
            }
        }
        Ok(())
    }

    /// Stores a document in the database, and a copy of it.
    pub(super) async fn upload_document(
        self: &Arc<Self>,
        database: &Database,
        document: Arc<DocumentId>,
        chunks: Vec<StorePatternInput>,
    ) -> Result<DocumentSummary, PatternMemoryError> {
        let (encoded, chunks) = run_blocking(move || (encode_document(&chunks), chunks)).await;
        let ((count, body), owner) = (encoded?, &document.account);
        let mut state = self.lock_copies(owner).await;
        for _ in 0..WRITE_ATTEMPTS_MAX {
            self.fetch_changes(database, owner, &mut state).await?;
            let (snapshot, id, chunks_max) = (
                self.snapshot.load_full(),
                Arc::clone(&document),
                self.deps.documents.account_chunks_max,
            );
            let check = move || {
                let earlier = snapshot.document_chunks(std::slice::from_ref(&id)).concat();
                snapshot
                    .check_document_quota(&id, count, chunks_max)
                    .map(|_| earlier.first().map_or(0, |it| it.learned_at_ms))
            };
            let added_at_ms = (self.deps.now_ms)().max(run_blocking(check).await? + 1);
            let puts =
                vec![NewItem::new(&document.name, &DocumentHead { chunks: count, added_at_ms })];
            let changes = ItemChanges { puts, body: Some(&body), deletes: Vec::new() };
            if database.write_items(KIND, owner, state.complete, changes).await?.is_some() {
                return self.store_document(document, chunks, usize::MAX, added_at_ms, None).await;
            }
        }
        Err(DatabaseError::contention().into())
    }

    /// Deletes a document or a folder from the database, and returns the number of its chunks. Any other selection is that of an
    /// erasure, which the database has applied already.
    pub(super) async fn delete_shared_documents(
        self: &Arc<Self>,
        database: &Database,
        selection: DocumentSelection,
    ) -> Result<usize, PatternMemoryError> {
        let (DocumentSelection::One(target) | DocumentSelection::Folder(target)) = &selection
        else {
            return self.prune_copies(database).await.map(|()| 0);
        };
        let owner = &target.account;
        let mut state = self.lock_copies(owner).await;
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let mut collection = database.list_items(KIND, owner, 0).await?;
            collection.items.retain(|it| {
                selection.contains(&DocumentId { account: owner.clone(), name: it.key.clone() })
            });
            if collection.items.is_empty() {
                return Ok(0);
            }
            // Or a later document of that name would be shared.
            if matches!(selection, DocumentSelection::One(_)) {
                self.end_shares(owner, |it| it.folder == *target).await?;
            }
            let chunks = collection
                .items
                .iter()
                .map(|it| it.parse_head().map(|it: DocumentHead| it.chunks))
                .sum::<Result<usize, _>>()?;
            let changes = ItemChanges {
                deletes: collection.items.into_iter().map(|it| it.key).collect(),
                ..ItemChanges::default()
            };
            if database.write_items(KIND, owner, collection.version, changes).await?.is_some() {
                *state = CopyState::default();
                return self.delete_stored_documents(selection).await.map(|_| chunks);
            }
        }
        Err(DatabaseError::contention().into())
    }
}
