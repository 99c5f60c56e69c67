//! State of a replica that must survive a restart while the shared database is down.

use bizra_domain::ledger::{Leases, LedgerEntry, RETENTION_DAYS, utc_days_since_epoch};
use bizra_os::clock;
use bizra_proof::bytes::to_hex;
use serde::{Deserialize, Serialize};

use super::{KeyValueTable, KeyValueWriteBatch, Store, StoreError, about, ledger};

const MEMBERSHIP: &str = "replica/membership";
const LEASES: &str = "replica/leases";
const INHERITED_USAGE: &str = "replica/inherited/";

/// Record that a node has joined a service as a replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceMembership {
    /// Id of the service.
    pub service: String,
    /// Id of the replica: that of its transparency log, in hex.
    pub replica: String,
    /// Id of the latest erasure that was applied to this store.
    pub last_erasure: u64,
}

impl Store {
    /// Returns the id and the budget leases with which this node starts as a replica. Blocks on disk I/O.
    ///
    /// A copy of a replica's store, such as a restored backup, becomes a new replica. The leases stay with the
    /// original, and the usage so far becomes [inherited](Store::inherited_usage).
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn prepare_replica(&self) -> Result<(String, Leases), StoreError> {
        let replica = to_hex(&self.read(about::read_transparency_log_id)?);
        if let Some(original) = self.service_membership()?.filter(|it| it.replica != replica) {
            let mut batch = KeyValueWriteBatch::default();
            let today = utc_days_since_epoch(clock::now_ms());
            for day in today.saturating_sub(RETENTION_DAYS + 1).max(1)..=today {
                let usage = self.usage_totals(day)?;
                if !usage.is_empty() {
                    let key = format!("{INHERITED_USAGE}{}/{day}", original.replica);
                    batch.put(KeyValueTable::Ledger, key, &(&original.replica, usage));
                    batch.remove_prefix(KeyValueTable::Ledger, ledger::day_key(day));
                }
            }
            batch.remove(KeyValueTable::Ledger, LEASES);
            batch.put(
                KeyValueTable::Ledger,
                MEMBERSHIP,
                &ServiceMembership { replica: replica.clone(), ..original },
            );
            self.write_rows(batch).await?;
        }
        Ok((replica, self.read_row(KeyValueTable::Ledger, LEASES)?.unwrap_or_default()))
    }

    /// Reads the usage totals of the replica that this store was copied from, which may not have uploaded them: one item per
    /// day, with that replica's id. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn inherited_usage(&self) -> Result<Vec<(String, Vec<LedgerEntry>)>, StoreError> {
        self.rows_with_prefix(KeyValueTable::Ledger, INHERITED_USAGE)
    }

    /// Deletes the [inherited usage](Store::inherited_usage) after its upload.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn delete_inherited_usage(&self) -> Result<(), StoreError> {
        let mut batch = KeyValueWriteBatch::default();
        batch.remove_prefix(KeyValueTable::Ledger, INHERITED_USAGE);
        self.write_rows(batch).await
    }

    /// Reads the record of the service that this node has joined, if any. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn service_membership(&self) -> Result<Option<ServiceMembership>, StoreError> {
        self.read_row(KeyValueTable::Ledger, MEMBERSHIP)
    }

    /// Stores the record of the service that this node has joined.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn save_service_membership(
        &self,
        membership: &ServiceMembership,
    ) -> Result<(), StoreError> {
        self.write_row(KeyValueTable::Ledger, MEMBERSHIP, membership).await
    }

    /// Replaces the stored budget leases.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn save_leases(&self, leases: &Leases) -> Result<(), StoreError> {
        self.write_row(KeyValueTable::Ledger, LEASES, leases).await
    }
}
