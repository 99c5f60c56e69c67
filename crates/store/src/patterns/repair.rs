//! Repair of inconsistent pattern tables. Transactions are atomic, so only a buggy version or another program can make
//! them inconsistent.

use std::collections::{BTreeMap, BTreeSet};

use bizra_domain::pattern::{Pattern, PatternId};
use redb::ReadableTable;

use super::{PatternTables, REVISION_KEY, decode_pattern};

/// Numbers of rows removed or rebuilt by a repair of the pattern tables.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PatternRepairCounts {
    /// Number of patterns removed because some of their rows were missing.
    pub removed: u64,
    /// Number of rows removed because their pattern no longer exists.
    pub orphaned: u64,
    /// Number of missing entries of the insertion order index that were rebuilt.
    pub reindexed: u64,
}

impl PatternTables<'_> {
    /// Removes incomplete patterns and orphaned rows, rebuilds the order index, and increments the revision if anything
    /// changed. Undecodable rows are kept: a later version may have written them.
    pub(crate) fn repair(&mut self) -> Result<PatternRepairCounts, redb::Error> {
        let mut counts = PatternRepairCounts::default();
        let complete = self.retain_complete_patterns(&mut counts)?;
        self.remove_orphans(&complete, &mut counts)?;
        for pattern in complete.values() {
            if self.order.insert(pattern.sequence, &pattern.id.0)?.is_none() {
                counts.reindexed += 1;
            }
        }
        if counts != PatternRepairCounts::default() {
            let stored_revision =
                self.state.get(REVISION_KEY)?.map_or(0, |revision| revision.value());
            self.state.insert(REVISION_KEY, stored_revision + 1)?;
        }
        Ok(counts)
    }

    /// Removes incomplete patterns and returns the complete ones.
    fn retain_complete_patterns(
        &mut self,
        repair_counts: &mut PatternRepairCounts,
    ) -> Result<BTreeMap<PatternId, Pattern>, redb::Error> {
        let (mut complete, mut incomplete) = (BTreeMap::new(), Vec::new());
        for entry in self.patterns.iter()? {
            let (key, metadata) = entry?;
            let id = PatternId(*key.value());
            let Ok(pattern) = decode_pattern(metadata.value()) else { continue };
            let bytes = self.vectors.get(&id.0)?.map(|vector| vector.value().len());
            let has_vector = bytes == Some(4 * pattern.embedder.dimension);
            if has_vector && pattern.id == id && self.texts.get(&id.0)?.is_some() {
                complete.insert(id, pattern);
            } else {
                incomplete.push((id, pattern));
            }
        }
        for (id, pattern) in incomplete {
            self.remove(id, pattern.sequence)?;
            repair_counts.removed += 1;
        }
        Ok(complete)
    }

    fn remove_orphans(
        &mut self,
        complete_patterns: &BTreeMap<PatternId, Pattern>,
        repair_counts: &mut PatternRepairCounts,
    ) -> Result<(), redb::Error> {
        let mut stored_ids = BTreeSet::new();
        for entry in self.patterns.iter()? {
            stored_ids.insert(*entry?.0.value());
        }
        for ids in [table_keys(&self.vectors)?, table_keys(&self.texts)?] {
            for id in ids.iter().filter(|id| !stored_ids.contains(*id)) {
                self.vectors.remove(id)?;
                self.texts.remove(id)?;
                repair_counts.orphaned += 1;
            }
        }
        let is_valid_entry = |id: &[u8; 16], seq| match complete_patterns.get(&PatternId(*id)) {
            Some(pattern) => pattern.sequence == seq,
            None => stored_ids.contains(id),
        };
        let mut orphaned_seqs = Vec::new();
        for entry in self.order.iter()? {
            let (seq, id) = entry?;
            if !is_valid_entry(id.value(), seq.value()) {
                orphaned_seqs.push(seq.value());
            }
        }
        for seq in orphaned_seqs {
            self.order.remove(seq)?;
            repair_counts.orphaned += 1;
        }
        Ok(())
    }
}

fn table_keys<V: redb::Value>(
    table: &redb::Table<'_, &'static [u8; 16], V>,
) -> Result<Vec<[u8; 16]>, redb::Error> {
    let mut keys = Vec::new();
    for entry in table.iter()? {
        keys.push(*entry?.0.value());
    }
    Ok(keys)
}
