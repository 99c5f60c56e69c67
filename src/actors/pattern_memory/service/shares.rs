//! Folders of documents that accounts share with each other.

use std::sync::Arc;

use bizra_domain::pattern::document::{DocumentId, FolderShare, MemoryAccessScope, SHARES_MAX};
use bizra_domain::pattern::snapshot::RecallFilter;
use bizra_store::{KeyValueTable, KeyValueWriteBatch, Store, StoreError};

use super::{PatternService, map_store_error};
use crate::messages::pattern_memory::{PatternMemoryError, ShareChange};

const TABLE: KeyValueTable = KeyValueTable::FolderShares;

/// Returns the key of a share's row. No part can contain a line feed.
fn row_key(FolderShare { folder, reader, .. }: &FolderShare) -> String {
    format!("{}\n{}\n{reader}", folder.account, folder.name)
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

    /// The caller must hold `shares_writer`.
    async fn write_shares(&self, batch: KeyValueWriteBatch) -> Result<(), PatternMemoryError> {
        self.deps.store.write_rows(batch).await.map_err(map_store_error)?;
        self.reload_shares().await.map_err(map_store_error)
    }

    /// Returns the filter for all that `account` may read.
    pub(super) fn readable_by(&self, account: MemoryAccessScope) -> RecallFilter {
        let shares = self.shares.load();
        let accepted = shares.iter().filter(|it| it.is_accepted && it.reader == account.id);
        let shared_folders = accepted.map(|it| it.folder.clone()).collect();
        RecallFilter { account: Some(account), shared_folders, ..RecallFilter::default() }
    }

    /// Applies `change` durably, and returns the share.
    pub(crate) async fn change_share(
        &self,
        folder: DocumentId,
        reader: String,
        change: ShareChange,
    ) -> Result<FolderShare, PatternMemoryError> {
        let _writer = self.shares_writer.lock().await;
        let shares = self.shares.load_full();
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
                if folder.attachment_name().is_some() || !documents.any(|it| it.is_in(&folder)) {
                    return Err(PatternMemoryError::UnknownDocument(folder.name));
                }
                if shares.iter().filter(|it| it.folder.account == folder.account).count()
                    >= SHARES_MAX
                {
                    return Err(PatternMemoryError::SharesFull);
                }
                FolderShare { folder, reader, is_accepted: false }
            }
        };
        share.is_accepted |= change == ShareChange::Accept;
        let mut batch = KeyValueWriteBatch::default();
        match change {
            ShareChange::End => batch.remove(TABLE, row_key(&share)),
            ShareChange::Offer | ShareChange::Accept => batch.put(TABLE, row_key(&share), &share),
        }
        self.write_shares(batch).await?;
        Ok(share)
    }

    /// Ends the shares that are `is_ended`.
    pub(super) async fn end_shares(
        &self,
        is_ended: impl Fn(&FolderShare) -> bool,
    ) -> Result<(), PatternMemoryError> {
        let _writer = self.shares_writer.lock().await;
        let mut batch = KeyValueWriteBatch::default();
        for share in self.shares.load().iter().filter(|it| is_ended(it)) {
            batch.remove(TABLE, row_key(share));
        }
        self.write_shares(batch).await
    }
}
