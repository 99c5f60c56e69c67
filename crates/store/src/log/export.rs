//! Reads the envelope log in order, for a replica that copies it to the shared database.

use std::collections::BTreeMap;

use bizra_domain::replica::StoredEnvelope;
use bizra_proof::answer::ConversationChainLink;
use bizra_proof::envelope::{EnvelopeId, EnvelopeSummary};
use bizra_proof::question::Salt;
use bizra_proof::tlog::{Checkpoint, Hash, Tile};
use redb::{ReadTransaction, ReadableTable};
use serde::Deserialize;

use super::{
    ENVELOPES, OWNERS, SALTS, SUMMARIES, TIME_INDEX, TIMESTAMP_BYTES, appended_envelope_count,
    decode_envelope_row_json, envelope_row_timestamp_ms,
};
use crate::{Store, StoreError, missing_table_as_none, tree};

/// Maximum number of envelope log entries that are exported in one batch (segment).
const SEGMENT_ENTRIES_MAX: u64 = 2048;

/// Size in compressed bytes at which a batch (segment) of exported envelopes is full.
const SEGMENT_BYTES_MAX: usize = 2 << 20;

/// Maximum entries whose metadata an [`EnvelopeExportCache`] holds: about 25 MB.
const CACHED_MAX: u64 = 1 << 17;

/// Consecutive entries of the envelope log.
#[derive(Debug)]
pub struct LogSegment {
    /// The entries, oldest first.
    pub envelopes: Vec<StoredEnvelope>,
    /// Blocks of Merkle tree hashes (tiles) that changed when these entries were appended.
    pub tiles: Vec<(Tile, Vec<Hash>)>,
    /// Checkpoint of the log up to the end of the segment.
    pub checkpoint: Checkpoint,
    /// Whether the segment reaches the end of the log.
    pub is_last: bool,
}

/// Cache of the metadata of the envelopes to export next, by log index. The database does not sort metadata by log
/// index, so without the cache each exported batch would scan all pending envelopes again.
#[derive(Debug, Default)]
pub struct EnvelopeExportCache {
    summaries: BTreeMap<u64, EnvelopeSummary>,
    indexes: std::ops::Range<u64>,
}

impl EnvelopeExportCache {
    fn load(txn: &ReadTransaction, indexes: std::ops::Range<u64>) -> Result<Self, redb::Error> {
        let (table, mut summaries) = (txn.open_table(SUMMARIES)?, BTreeMap::new());
        // Timestamps are almost in log order, so the scan usually ends after the new entries.
        for row in txn.open_table(TIME_INDEX)?.iter()?.rev() {
            let id = *row?.0.value().1;
            if let Some(found) = table.get(&id)?.filter(|it| indexes.contains(&it.value().0)) {
                let (index, summary) = found.value();
                summaries.insert(index, EnvelopeSummary::from_bytes(EnvelopeId(id), summary));
            }
            if summaries.len() as u64 == indexes.end - indexes.start {
                break;
            }
        }
        Ok(Self { summaries, indexes })
    }
}

impl Store {
    /// Reads up to 2,048 log entries, or about 2 MiB, from index `start`. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Store::list_envelopes`].
    pub fn export_log_segment(
        &self,
        start: u64,
        cache: &mut EnvelopeExportCache,
    ) -> Result<LogSegment, StoreError> {
        self.read_after_wal_applied(|txn| {
            let (size, mut envelopes) = (appended_envelope_count(txn)?, Vec::new());
            let mut end = size;
            if start < size {
                if !cache.indexes.contains(&start) {
                    *cache = EnvelopeExportCache::load(txn, start..size.min(start + CACHED_MAX))?;
                }
                end = cache.indexes.end.min(start + SEGMENT_ENTRIES_MAX);
                let (rows, mut bytes) = (txn.open_table(ENVELOPES)?, 0);
                // Stores of earlier formats lack these two until their next write.
                let owners = missing_table_as_none(txn.open_table(OWNERS))?;
                let salts = missing_table_as_none(txn.open_table(SALTS))?;
                for (&index, &summary) in cache.summaries.range(start..end) {
                    if bytes >= SEGMENT_BYTES_MAX {
                        end = index;
                        break;
                    }
                    let row = rows.get(index)?.map(|it| it.value().to_vec());
                    let owner = owners.as_ref().map(|it| it.get(index)).transpose()?.flatten();
                    let salt = salts.as_ref().map(|it| it.get(index)).transpose()?.flatten();
                    bytes += row.as_ref().map_or(0, Vec::len);
                    envelopes.push(StoredEnvelope {
                        index,
                        summary,
                        stored_ms: row.as_deref().map_or(summary.at_ms, envelope_row_timestamp_ms),
                        // Only an answer has an owner. Any other payload is chosen by the caller.
                        conversation: owner.as_ref().and(row.as_deref()).and_then(conversation_id),
                        owner: owner.map(|it| it.value().to_owned()),
                        salt: salt.map(|it| Salt(*it.value())),
                        compressed: row.filter(|it| it.len() > TIMESTAMP_BYTES),
                    });
                }
            }
            let (tiles, checkpoint) =
                (tree::changed_tiles(txn, start, end)?, tree::checkpoint_at(txn, end)?);
            Ok(LogSegment { envelopes, tiles, checkpoint, is_last: end == size })
        })
    }

    /// Returns the id of the envelope with the earliest timestamp. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn oldest_envelope_id(&self) -> Result<Option<EnvelopeId>, StoreError> {
        self.read(|txn| {
            let Some(time_index) = missing_table_as_none(txn.open_table(TIME_INDEX))? else {
                return Ok(None);
            };
            Ok(time_index.first()?.map(|(key, _)| EnvelopeId(*key.value().1)))
        })
    }

    /// Whether free pages of the database file may still hold erased or pruned envelopes. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn may_hold_erased_data(&self) -> Result<bool, StoreError> {
        self.read(super::free_pages_may_hold_erased_data)
    }

    /// Returns the time before which envelopes have been pruned, in Unix milliseconds; `None` if none has been. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn pruned_until_ms(&self) -> Result<Option<i64>, StoreError> {
        self.read(|txn| {
            let Some(rows) = missing_table_as_none(txn.open_table(ENVELOPES))? else {
                return Ok(None);
            };
            let oldest = rows.first()?.filter(|(index, _)| index.value() > 0);
            Ok(oldest.map(|(_, row)| envelope_row_timestamp_ms(row.value())))
        })
    }
}

fn conversation_id(row: &[u8]) -> Option<String> {
    #[derive(Deserialize)]
    struct EnvelopeWithConversationLink {
        payload: PayloadWithConversationLink,
    }
    #[derive(Deserialize)]
    struct PayloadWithConversationLink {
        conversation: Option<ConversationChainLink>,
    }
    let json = String::from_utf8(decode_envelope_row_json(row).ok()??).ok()?;
    // Searching costs far less than parsing.
    if !json.contains("\"conversation\"") {
        return None;
    }
    let envelope: EnvelopeWithConversationLink = serde_json::from_str(&json).ok()?;
    Some(envelope.payload.conversation?.id)
}
