//! Persisted sender reputations.

use bizra_gates::constitution::document::{Penalty, TrustSettings};
use bizra_gates::score::Score;
use bizra_gates::trust::{Reputation, ReputationTable, SENDERS_MAX, SenderKey};
use redb::{ReadableTable, ReadableTableMetadata, TableDefinition, WriteTransaction};

use super::copy::TableCopier;
use super::{Store, StoreError, WriteOp, missing_table_as_none};

/// Stored reputation of a sender: trust score as `f64` bits, time of that score, and end of the cooldown.
type ReputationRow = (u64, i64, i64);

/// Public key to trust score (`f64` bits), time of that score, and end of the cooldown. Times are Unix milliseconds.
const REPUTATIONS: TableDefinition<'_, &SenderKey, ReputationRow> =
    TableDefinition::new("standings");

/// Reputation penalties for one sender of rule-violating content, queued for the writer thread.
#[derive(Debug)]
pub(super) struct ReputationPenaltyBatch {
    sender: SenderKey,
    penalties: Vec<Penalty>,
    settings: TrustSettings,
    now_ms: i64,
}

impl Store {
    /// Reads a sender's reputation; an unknown sender has the maximum trust score. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`], also if its entry holds no score.
    pub fn reputation(&self, sender: &SenderKey) -> Result<Reputation, StoreError> {
        let row = self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(REPUTATIONS))? else {
                return Ok(None);
            };
            Ok(table.get(sender)?.map(|row| row.value()))
        })?;
        let damaged =
            || StoreError::Read("a sender's stored reputation record is damaged".to_owned());
        row.map_or(Ok(Reputation::FULL), |row| decode_row(row).ok_or_else(damaged))
    }

    /// Lowers a sender's reputation by `penalties`; concurrent calls are serialized. Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn penalize(
        &self,
        sender: SenderKey,
        penalties: Vec<Penalty>,
        settings: TrustSettings,
        now_ms: i64,
    ) -> Result<(), StoreError> {
        let affects_reputation =
            |penalty: &Penalty| !matches!(penalty, Penalty::Reject | Penalty::None);
        if !penalties.iter().any(affects_reputation) {
            return Ok(());
        }
        let batch = ReputationPenaltyBatch { sender, penalties, settings, now_ms };
        self.submit_write_and_wait(WriteOp::Penalize(batch)).await.map(|_| ())
    }

    /// Resets a sender to full reputation. Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn reset_reputation(&self, sender: SenderKey) -> Result<(), StoreError> {
        self.submit_write_and_wait(WriteOp::ResetReputation(sender)).await.map(|_| ())
    }
}

/// Deletes a sender's reputation entry within a transaction.
pub(super) fn delete_reputation(
    txn: &WriteTransaction,
    sender: &SenderKey,
) -> Result<(), redb::Error> {
    txn.open_table(REPUTATIONS)?.remove(sender)?;
    Ok(())
}

fn decode_row((trust, at_ms, cooldown_until_ms): ReputationRow) -> Option<Reputation> {
    let trust = Score::try_from(f64::from_bits(trust)).ok()?;
    Some(Reputation { trust, at_ms, cooldown_until_ms })
}

/// Lowers a sender's stored reputation by a batch of penalties, within a transaction.
pub(super) fn apply_penalties(
    txn: &WriteTransaction,
    batch: &ReputationPenaltyBatch,
) -> Result<(), redb::Error> {
    let ReputationPenaltyBatch { sender, penalties, settings, now_ms } = batch;
    let mut table = txn.open_table(REPUTATIONS)?;
    let current = table.get(sender)?.and_then(|row| decode_row(row.value()));
    // Other entries matter only when a new sender meets a full table and one must be evicted.
    let mut entries: Vec<_> = current.map(|current| (*sender, current)).into_iter().collect();
    if current.is_none() && table.len()? >= SENDERS_MAX as u64 {
        for entry in table.iter()? {
            let (key, row) = entry?;
            entries.push((*key.value(), decode_row(row.value()).unwrap_or(Reputation::FULL)));
        }
    }
    let change = ReputationTable::restore(entries).penalize(sender, penalties, settings, *now_ms);
    let Some(change) = change else { return Ok(()) };
    for sender in &change.evicted {
        table.remove(sender)?;
    }
    let Reputation { trust, at_ms, cooldown_until_ms } = change.reputation;
    table.insert(&change.sender, (trust.value().to_bits(), at_ms, cooldown_until_ms))?;
    Ok(())
}

pub(super) fn copy_reputation_table(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(REPUTATIONS)
}
