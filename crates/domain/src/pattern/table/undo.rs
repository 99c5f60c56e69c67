//! Insertion, removal and replacement of rows in the pattern table, and the undo log that rolls them back.

use std::sync::Arc;

use super::{EmbeddingLocation, PatternTable};
use crate::pattern::index::RemovedIndexRow;
use crate::pattern::{Pattern, PatternError, PatternId};

/// Undo log entry: the inverse of one change to the pattern table.
#[derive(Debug)]
pub(super) enum PatternUndoOp {
    /// Undoes an insertion.
    Remove(PatternId),
    /// Undoes a removal.
    Add { pattern: Arc<Pattern>, unit_vector: Arc<[f32]> },
    /// Undoes an update by restoring the previous value.
    Restore(Arc<Pattern>),
}

impl PatternTable {
    /// Rolls back all changes since the last [`PatternTable::commit`].
    pub fn rollback(&mut self) {
        self.pending_writes.clear();
        self.eviction_cache.clear();
        while let Some(undo) = self.undo_log.pop() {
            match undo {
                PatternUndoOp::Remove(id) => {
                    // Cannot fail: the pattern was added after the last commit.
                    let _ = self.remove_row(id);
                }
                PatternUndoOp::Add { pattern, unit_vector } => {
                    let embedder = Arc::clone(&pattern.embedder);
                    // Cannot fail: the pattern was stored before, so there is an index for it.
                    if let Ok(index) = self.find_or_create_index(&embedder) {
                        let _ = self.insert_row(index, pattern, &unit_vector);
                    }
                }
                PatternUndoOp::Restore(pattern) => self.replace_pattern(pattern),
            }
        }
    }

    /// Inserts a new pattern into an index.
    pub(super) fn insert_row(
        &mut self,
        index: usize,
        pattern: Arc<Pattern>,
        unit_vector: &[f32],
    ) -> Result<(), PatternError> {
        let (id, bytes, source) = (pattern.id, pattern.quota_usage_bytes(), pattern.source.clone());
        let (proposed, expected) =
            (pattern.pending_proposal, self.state.indexes[index].1.dimension());
        let document = pattern.document.clone();
        let row = self.state.indexes[index].1.push(pattern, unit_vector);
        let row =
            row.ok_or(PatternError::DimensionMismatch { found: unit_vector.len(), expected })?;
        self.locations.insert(id, EmbeddingLocation { index, row });
        if let Some(document) = document {
            *self.state.account_chunks.entry(document.account.clone()).or_default() += 1;
            return Ok(());
        }
        if let Some(proposal) = proposed {
            self.pending_proposals.insert(id, proposal);
        }
        for usage in [&mut self.state.usage, self.usage_by_source.entry(source).or_default()] {
            usage.patterns += 1;
            usage.bytes += bytes;
        }
        self.state.source_count = self.usage_by_source.len();
        Ok(())
    }

    /// Removes a pattern from its index.
    pub(super) fn remove_row(&mut self, id: PatternId) -> Result<RemovedIndexRow, PatternError> {
        let EmbeddingLocation { index, row } =
            *self.locations.get(&id).ok_or(PatternError::NotFound(id))?;
        let removed = self.state.indexes[index].1.swap_remove(row);
        let removed = removed.ok_or(PatternError::NotFound(id))?;
        self.locations.remove(&id);
        self.pending_proposals.remove(&id);
        if let Some(moved) = &removed.moved {
            self.locations.insert(moved.id, EmbeddingLocation { index, row });
        }
        if let Some(document) = &removed.pattern.document {
            match self.state.account_chunks.get_mut(&document.account) {
                Some(chunks @ 2..) => *chunks -= 1,
                _ => _ = self.state.account_chunks.remove(&document.account),
            }
            return Ok(removed);
        }
        let (bytes, source) = (removed.pattern.quota_usage_bytes(), &removed.pattern.source);
        self.state.usage.patterns -= 1;
        self.state.usage.bytes -= bytes;
        if let Some(usage) = self.usage_by_source.get_mut(source) {
            usage.patterns -= 1;
            usage.bytes -= bytes;
            if usage.patterns == 0 {
                self.usage_by_source.remove(source);
            }
        }
        self.state.source_count = self.usage_by_source.len();
        Ok(removed)
    }

    /// Replaces the stored pattern that has the same id.
    pub(super) fn replace_pattern(&mut self, pattern: Arc<Pattern>) {
        let Some(EmbeddingLocation { index, row }) = self.locations.get(&pattern.id).copied()
        else {
            return;
        };
        match pattern.pending_proposal {
            Some(proposal) => self.pending_proposals.insert(pattern.id, proposal),
            None => self.pending_proposals.remove(&pattern.id),
        };
        self.state.indexes[index].1.replace(row, pattern);
    }
}
