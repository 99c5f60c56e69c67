//! Folders of documents that accounts share with each other.

use std::sync::Arc;

use bizra_cluster::DatabaseError;
use bizra_cluster::documents::share_item;
use bizra_cluster::items::{Item, ItemChanges, ItemKind, ItemQuery, WRITE_ATTEMPTS_MAX};
use bizra_domain::pattern::document::{DocumentId, FolderShare, MemoryAccessScope, SHARES_MAX};
use bizra_domain::pattern::snapshot::RecallFilter;
use bizra_store::{KeyValueTable, KeyValueWriteBatch, Store, StoreError};

use super::{PatternService, map_store_error};
use crate::messages::pattern_memory::{PatternMemoryError, ShareChange};

const TABLE: KeyValueTable = KeyValueTable::FolderShares;

/// Shares to store, and shares to end.
#[derive(Default)]
struct ShareChanges {
    stored: Vec<FolderShare>,
    ended: Vec<FolderShare>,
}

fn parse_shares(items: &[Item]) -> Result<Vec<FolderShare>, DatabaseError> {
    items.iter().map(Item::parse_head).collect()
}

impl PatternService {
    pub(super) async fn load_shares(&self) -> Result<(), StoreError> {
        let _writer = self.shares_writer.lock().await;
        self.reload_shares().await
    }

    /// The caller must hold `shares_writer`.
    async fn reload_shares(&self) -> Result<(), StoreError> {
        let read = |store: &Store| store.rows_with_prefix(TABLE, "");
        self.shares.store(Arc::new(self.deps.store.run_blocking(read).await?));
        Ok(())
    }

    /// Returns the shares that `account` gives or gets, by owner.
    pub(super) async fn shares_of(
        &self,
        account: &str,
    ) -> Result<Vec<FolderShare>, PatternMemoryError> {
        let Some(database) = self.database() else {
            return Ok(self
                .shares
                .load()
                .iter()
                .filter(|it| it.involves(account))
                .cloned()
                .collect());
        };
        let query = ItemQuery { tags: &[account.to_owned()], ..ItemQuery::default() };
        Ok(parse_shares(&database.find_items(ItemKind::Shares, query).await?)?)
    }

    /// Returns the filter for all that `account` may read. A replica also brings its copies of that up to date.
    pub(super) async fn readable_by(
        self: &Arc<Self>,
        account: MemoryAccessScope,
    ) -> Result<RecallFilter, PatternMemoryError> {
        let shares = self.shares_of(&account.id).await?.into_iter();
        let shared_folders = Vec::from_iter(
            shares.filter(|it| it.is_accepted && it.reader == account.id).map(|it| it.folder),
        );
        self.refresh_copies(&account.id).await?;
        for folders in shared_folders.chunk_by(|a, b| a.account == b.account) {
            self.refresh_copies(&folders[0].account).await?;
        }
        Ok(RecallFilter { account: Some(account), shared_folders, ..RecallFilter::default() })
    }

    /// Durably applies the changes that `plan` returns, and returns them. It gets at least the shares that `owner` gives.
    async fn update_shares(
        &self,
        owner: &str,
        plan: impl Fn(&[FolderShare]) -> Result<ShareChanges, PatternMemoryError>,
    ) -> Result<ShareChanges, PatternMemoryError> {
        let Some(database) = self.database() else {
            let _writer = self.shares_writer.lock().await;
            let (changes, mut batch) =
                (plan(&self.shares.load_full())?, KeyValueWriteBatch::default());
            changes.stored.iter().for_each(|it| batch.put(TABLE, it.row_key(), it));
            changes.ended.iter().for_each(|it| batch.remove(TABLE, it.row_key()));
            self.deps.store.write_rows(batch).await.map_err(map_store_error)?;
            return self.reload_shares().await.map(|()| changes).map_err(map_store_error);
        };
        for _ in 0..WRITE_ATTEMPTS_MAX {
            let collection = database.list_items(ItemKind::Shares, owner, 0).await?;
            let changes = plan(&parse_shares(&collection.items)?)?;
            let puts = changes.stored.iter().map(share_item).collect();
            let items = ItemChanges {
                puts,
                body: None,
                deletes: changes.ended.iter().map(FolderShare::row_key).collect(),
            };
            if database
                .write_items(ItemKind::Shares, owner, collection.version, items)
                .await?
                .is_some()
            {
                return Ok(changes);
            }
        }
        Err(DatabaseError::contention().into())
    }

    /// Applies `change` durably, and returns the share.
    pub(crate) async fn change_share(
        self: &Arc<Self>,
        folder: DocumentId,
        reader: String,
        change: ShareChange,
    ) -> Result<FolderShare, PatternMemoryError> {
        if change == ShareChange::Offer {
            self.refresh_copies(&folder.account).await?;
        }
        let plan = |shares: &[FolderShare]| {
            let existing = shares.iter().find(|it| it.folder == folder && it.reader == reader);
            let mut share = match (existing, change) {
                (Some(share), _) => share.clone(),
                (None, ShareChange::Accept | ShareChange::End) => {
                    return Err(PatternMemoryError::UnknownShare);
                }
                (None, ShareChange::Offer) => {
                    let snapshot = self.snapshot.load();
                    let mut documents =
                        snapshot.patterns_and_chunks().filter_map(|it| it.document.as_ref());
                    if folder.attachment_name().is_some() || !documents.any(|it| it.is_in(&folder))
                    {
                        return Err(PatternMemoryError::UnknownDocument(folder.name.clone()));
                    }
                    if shares.iter().filter(|it| it.folder.account == folder.account).count()
                        >= SHARES_MAX
                    {
                        return Err(PatternMemoryError::SharesFull);
                    }
                    FolderShare {
                        folder: folder.clone(),
                        reader: reader.clone(),
                        is_accepted: false,
                    }
                }
            };
            share.is_accepted |= change == ShareChange::Accept;
            Ok(match change {
                ShareChange::End => ShareChanges { ended: vec![share], ..ShareChanges::default() },
                ShareChange::Offer | ShareChange::Accept => {
                    ShareChanges { stored: vec![share], ..ShareChanges::default() }
                }
            })
        };
        let ShareChanges { mut stored, mut ended } =
            self.update_shares(&folder.account, plan).await?;
        stored.pop().or(ended.pop()).ok_or(PatternMemoryError::UnknownShare)
    }

    /// Ends the shares that are `is_ended`. On a replica, only those that `owner` gives.
    pub(super) async fn end_shares(
        &self,
        owner: &str,
        is_ended: impl Fn(&FolderShare) -> bool,
    ) -> Result<(), PatternMemoryError> {
        let plan = |shares: &[FolderShare]| {
            Ok(ShareChanges {
                ended: shares.iter().filter(|it| is_ended(it)).cloned().collect(),
                ..ShareChanges::default()
            })
        };
        self.update_shares(owner, plan).await.map(drop)
    }
}
