//! State of a replica that must survive a restart while the shared database is down.

use bizra_domain::ledger::{
    LeasedTokensByDayAndAccount, LedgerEntry, RETENTION_DAYS, utc_days_since_epoch,
};
use bizra_os::clock;
use bizra_proof::bytes::to_hex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{KeyValueTable, KeyValueWriteBatch, Store, StoreError, ledger, metadata};

const MEMBERSHIP_KEY: &str = "replica/membership";
const LEASES_KEY: &str = "replica/leases";
const INHERITED_USAGE_PREFIX: &str = "replica/inherited/";
const UNCONFIRMED_PREFIX: &str = "replica/unconfirmed/";
const ERASURES_PREFIX: &str = "replica/erasures/";

/// Size of the erasures before the latest that a replica remembers, as JSON.
const ERASURES_BYTES_MAX: usize = 1 << 20;

/// Record that this node is a replica in a cluster: a group of nodes that share one PostgreSQL database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaClusterMembership {
    /// Id of the cluster that the node has joined.
    pub cluster: String,
    /// Id of this replica, in hex. It equals the id of the node's transparency log.
    pub replica: String,
    /// Id of the latest cluster-wide request to erase envelopes that this node has carried out.
    pub last_erasure: u64,
}

/// Something that a replica remembers of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaRecord {
    /// The hashes of the owner's tokens, and their version.
    Tokens,
    /// The version of the one token that earlier releases had.
    TokenVersion,
    /// Id of the replica that this store was first copied from, until the next import.
    CopiedFrom,
    /// The revision of the accounts in the store.
    Revision,
    /// The time of a recent sync, in Unix milliseconds.
    SyncedMs,
    /// Whether the node's own documents have been uploaded, so that the store now holds only copies.
    HasUploadedDocuments,
}

impl ReplicaRecord {
    fn key(self, cluster: &str) -> String {
        let name = match self {
            Self::Tokens => "tokens",
            Self::TokenVersion => "token-version",
            Self::CopiedFrom => "copied-from",
            Self::Revision => "revision",
            Self::SyncedMs => "synced-ms",
            Self::HasUploadedDocuments => "has-uploaded-documents",
        };
        format!("replica/{name}/{cluster}")
    }
}

impl KeyValueWriteBatch {
    /// Writes `record` for the cluster with this id.
    pub fn put_replica_record(
        &mut self,
        cluster: &str,
        record: ReplicaRecord,
        value: &impl Serialize,
    ) {
        self.put(KeyValueTable::Ledger, record.key(cluster), value);
    }

    /// Records whether the database has yet to learn of a revocation in the account `name`.
    pub fn set_unconfirmed_revocation(&mut self, name: &str, is_unconfirmed: bool) {
        let key = format!("{UNCONFIRMED_PREFIX}{name}");
        match is_unconfirmed {
            true => self.put(KeyValueTable::Ledger, key, &name),
            false => self.remove(KeyValueTable::Ledger, key),
        }
    }
}

impl Store {
    /// Returns this node's replica id in its cluster, and its stored leases (the shares of API key budgets that it may
    /// spend). Called at startup. Blocks on disk I/O.
    ///
    /// A copy of a replica's store, such as a restored backup, becomes a new replica. The leases stay with the
    /// original, and the usage so far becomes [inherited](Store::inherited_usage).
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn init_cluster_replica(
        &self,
    ) -> Result<(String, LeasedTokensByDayAndAccount), StoreError> {
        let replica = to_hex(&self.read(metadata::read_transparency_log_id)?);
        if let Some(original) = self.cluster_membership()?.filter(|it| it.replica != replica) {
            let mut batch = KeyValueWriteBatch::default();
            let today = utc_days_since_epoch(clock::now_ms());
            for day in today.saturating_sub(RETENTION_DAYS + 1).max(1)..=today {
                let usage = self.usage_totals(day)?;
                if !usage.is_empty() {
                    let key = format!("{INHERITED_USAGE_PREFIX}{}/{day}", original.replica);
                    batch.put(KeyValueTable::Ledger, key, &(&original.replica, usage));
                    batch.remove_prefix(KeyValueTable::Ledger, ledger::daily_usage_key_prefix(day));
                }
            }
            batch.remove(KeyValueTable::Ledger, LEASES_KEY);
            if self
                .replica_record::<Option<String>>(&original.cluster, ReplicaRecord::CopiedFrom)?
                .is_none()
            {
                batch.put_replica_record(
                    &original.cluster,
                    ReplicaRecord::CopiedFrom,
                    &original.replica,
                );
            }
            batch.put(
                KeyValueTable::Ledger,
                MEMBERSHIP_KEY,
                &ReplicaClusterMembership { replica: replica.clone(), ..original },
            );
            self.write_rows(batch).await?;
        }
        Ok((replica, self.read_row(KeyValueTable::Ledger, LEASES_KEY)?.unwrap_or_default()))
    }

    /// Reads the usage totals of the replica that this store was copied from, which may not have uploaded them: one item per
    /// day, with that replica's id. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn inherited_usage(&self) -> Result<Vec<(String, Vec<LedgerEntry>)>, StoreError> {
        self.rows_with_prefix(KeyValueTable::Ledger, INHERITED_USAGE_PREFIX)
    }

    /// Deletes the [inherited usage](Store::inherited_usage) after its upload.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn delete_inherited_usage(&self) -> Result<(), StoreError> {
        let mut batch = KeyValueWriteBatch::default();
        batch.remove_prefix(KeyValueTable::Ledger, INHERITED_USAGE_PREFIX);
        self.write_rows(batch).await
    }

    /// Reads the record of the cluster that this node has joined, if any. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn cluster_membership(&self) -> Result<Option<ReplicaClusterMembership>, StoreError> {
        self.read_row(KeyValueTable::Ledger, MEMBERSHIP_KEY)
    }

    /// Records which cluster of replicas this node has joined.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn save_cluster_membership(
        &self,
        membership: &ReplicaClusterMembership,
    ) -> Result<(), StoreError> {
        self.write_row(KeyValueTable::Ledger, MEMBERSHIP_KEY, membership).await
    }

    /// Reads `record` for the cluster with this id, or returns its default. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn replica_record<T: DeserializeOwned + Default>(
        &self,
        cluster: &str,
        record: ReplicaRecord,
    ) -> Result<T, StoreError> {
        Ok(self.read_row(KeyValueTable::Ledger, &record.key(cluster))?.unwrap_or_default())
    }

    /// Records that the documents in the store are the node's own again, because it runs without `cluster`.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn adopt_document_copies(&self, cluster: &str) -> Result<(), StoreError> {
        let mut batch = KeyValueWriteBatch::default();
        batch.put_replica_record(cluster, ReplicaRecord::HasUploadedDocuments, &false);
        batch.put_replica_record(cluster, ReplicaRecord::CopiedFrom, &None::<String>);
        self.write_rows(batch).await
    }

    /// Lists the accounts with an [unconfirmed revocation](KeyValueWriteBatch::set_unconfirmed_revocation). Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn unconfirmed_revocations(&self) -> Result<Vec<String>, StoreError> {
        self.rows_with_prefix(KeyValueTable::Ledger, UNCONFIRMED_PREFIX)
    }

    /// Reads the latest erasures of `cluster` that this node has carried out, oldest first. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn applied_erasures<T: DeserializeOwned>(
        &self,
        cluster: &str,
    ) -> Result<Vec<T>, StoreError> {
        Ok(self
            .read_row(KeyValueTable::Ledger, &format!("{ERASURES_PREFIX}{cluster}"))?
            .unwrap_or_default())
    }

    /// Replaces the [applied erasures](Store::applied_erasures) with the last of `erasures` and 1 MiB of those before it.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn save_applied_erasures(
        &self,
        cluster: &str,
        erasures: &[impl Serialize],
    ) -> Result<(), StoreError> {
        let mut bytes = 0;
        let has_room = |erasure: &_| {
            bytes += serde_json::to_vec(erasure).map_or(0, |it| it.len());
            bytes <= ERASURES_BYTES_MAX
        };
        let earlier = erasures.iter().rev().skip(1).take_while(has_room).count();
        let last = &erasures[erasures.len().saturating_sub(earlier + 1)..];
        self.write_row(KeyValueTable::Ledger, &format!("{ERASURES_PREFIX}{cluster}"), &last).await
    }

    /// Replaces the stored leases: the shares of API key budgets that this replica may spend.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn save_budget_leases(
        &self,
        leases: &LeasedTokensByDayAndAccount,
    ) -> Result<(), StoreError> {
        self.write_row(KeyValueTable::Ledger, LEASES_KEY, leases).await
    }
}
