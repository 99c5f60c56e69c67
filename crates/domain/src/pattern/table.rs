//! State of pattern memory: learning, feedback and eviction.
//!
//! Changes are serialized. Each applies in memory immediately and emits rows to persist. [`PatternTable::commit`] commits
//! them once they are on disk, and [`PatternTable::rollback`] rolls all of them back if the write failed. Memory thus stays
//! consistent with the disk, and the second of two equal patterns in one batch sees the first.

mod documents;
mod eviction;
mod undo;

use std::collections::HashMap;
use std::sync::Arc;

use eviction::EvictionCandidates;
use undo::PatternUndoOp;

use crate::embedding::EmbedderId;
use crate::federation::ProposalId;
use crate::pattern::feedback::PatternFeedback;
use crate::pattern::index::VectorIndex;
use crate::pattern::record::{self, SIGNERS_MAX, SUBMISSIONS_MAX};
use crate::pattern::snapshot::{NearDuplicate, PatternCountAndSize, PatternTableSnapshot};
use crate::pattern::{
    Confidence, Pattern, PatternConsensusAcceptance, PatternEmbedding, PatternError, PatternId,
    PatternLimits, PatternSubmissionId, PatternSubmitterName, PerSignerFeedbackSummary,
    StorePatternInput,
};

/// Maximum number of distinct embedding models among the stored patterns: the node's current one, plus a few that it
/// used earlier or that clients use.
pub const EMBEDDERS_MAX: usize = 16;

/// Maximum number of proposed patterns that await a consensus decision.
pub const PENDING_PROPOSALS_MAX: usize = 64;

/// A change to a pattern that has yet to be written to the database.
#[derive(Clone, Debug, PartialEq)]
pub enum PendingPatternWrite {
    /// A new pattern, with its content and embedding.
    Add {
        /// Pattern metadata.
        pattern: Arc<Pattern>,
        /// Text of the pattern.
        content: Arc<str>,
        /// L2-normalized embedding.
        unit_vector: Arc<[f32]>,
    },
    /// A pattern that was changed.
    Update(Arc<Pattern>),
    /// A removed pattern; all its data is to be deleted.
    Remove(Arc<Pattern>),
}

/// Outcome of submitting a pattern: new, repeated, or confirmed by another source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternSubmitOutcome {
    /// A new pattern was created.
    New,
    /// The same client or agent has already submitted this pattern; nothing changed.
    Known,
    /// The same pattern was already submitted by another client or agent, so only its count of sources was increased.
    Merged,
}

impl PatternSubmitOutcome {
    /// Serialized name of the outcome.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Known => "known",
            Self::Merged => "merged",
        }
    }
}

/// Result of storing a pattern with [`PatternTable::insert_or_merge`], with its near-duplicates and the patterns
/// evicted for it.
#[derive(Clone, Debug, PartialEq)]
pub struct PatternInsertReport {
    /// The pattern as it is now stored.
    pub pattern: Arc<Pattern>,
    /// Whether the pattern is new, was repeated by the same submitter, or had been stored by another submitter.
    pub outcome: PatternSubmitOutcome,
    /// Stored patterns that are nearly identical to this one, most similar first.
    pub near_duplicates: Vec<NearDuplicate>,
    /// Patterns evicted to make space.
    pub evicted: Vec<PatternId>,
}

/// Location of a pattern's embedding: the vector index and the row within it.
#[derive(Clone, Copy, Debug)]
struct EmbeddingLocation {
    index: usize,
    row: usize,
}

/// In-memory table of the metadata and embeddings of all patterns (stored texts). The texts themselves stay on disk.
#[derive(Debug)]
pub struct PatternTable {
    state: PatternTableSnapshot,
    locations: HashMap<PatternId, EmbeddingLocation>,
    usage_by_source: HashMap<PatternSubmitterName, PatternCountAndSize>,
    /// Patterns that were proposed to the federation and await its vote, with their proposal ids.
    pending_proposals: HashMap<PatternId, ProposalId>,
    /// Sequence number of the most recently added pattern.
    last_sequence: u64,
    pending_writes: Vec<PendingPatternWrite>,
    undo_log: Vec<PatternUndoOp>,
    eviction_cache: Vec<EvictionCandidates>,
}

impl PatternTable {
    /// Creates an empty pattern table with these capacity limits.
    pub fn new(limits: PatternLimits) -> Self {
        Self {
            state: PatternTableSnapshot::empty(limits),
            locations: HashMap::new(),
            usage_by_source: HashMap::new(),
            pending_proposals: HashMap::new(),
            last_sequence: 0,
            pending_writes: Vec::new(),
            undo_log: Vec::new(),
            eviction_cache: Vec::new(),
        }
    }

    /// Loads a persisted pattern.
    ///
    /// # Errors
    /// [`PatternError`] if the vector has the wrong dimension, or there are too many embedders.
    pub fn load_persisted_pattern(
        &mut self,
        mut pattern: Pattern,
        unit_vector: &[f32],
    ) -> Result<(), PatternError> {
        let index = self.find_or_create_index(&pattern.embedder)?;
        // Intern the values that many patterns share.
        pattern.embedder = Arc::clone(&self.state.indexes[index].0);
        pattern.source = self.intern_submitter_name(&pattern.source);
        self.last_sequence = self.last_sequence.max(pattern.sequence);
        self.insert_row(index, Arc::new(pattern), unit_vector)
    }

    /// Snapshot of the current state, including changes not yet persisted.
    pub fn snapshot(&self) -> PatternTableSnapshot {
        self.state.clone()
    }

    /// Looks up a pattern by id.
    ///
    /// # Errors
    /// [`PatternError::NotFound`].
    pub fn pattern(&self, id: PatternId) -> Result<&Arc<Pattern>, PatternError> {
        let location = self.locations.get(&id).ok_or(PatternError::NotFound(id))?;
        self.state.indexes[location.index].1.pattern(location.row).ok_or(PatternError::NotFound(id))
    }

    /// Returns the L2-normalized embedding of a pattern.
    ///
    /// # Errors
    /// [`PatternError::NotFound`].
    pub fn unit_vector(&self, id: PatternId) -> Result<&[f32], PatternError> {
        let location = self.locations.get(&id).ok_or(PatternError::NotFound(id))?;
        self.state.indexes[location.index]
            .1
            .unit_vector(location.row)
            .ok_or(PatternError::NotFound(id))
    }

    /// Returns the patterns that were proposed to the federation and await its vote, with their proposal ids.
    pub fn pending_proposals(&self) -> Vec<(PatternId, ProposalId)> {
        self.pending_proposals.iter().map(|(id, proposal)| (*id, *proposal)).collect()
    }

    /// Stores a submitted pattern that has an embedding, evicting other patterns if necessary.
    ///
    /// # Errors
    /// [`PatternError`] if the pattern has no embedding, or a capacity limit cannot be met.
    pub fn insert_or_merge(
        &mut self,
        input: &StorePatternInput,
        now_ms: i64,
    ) -> Result<PatternInsertReport, PatternError> {
        let embedding = input.embedding.as_ref().ok_or(PatternError::TextOrEmbedding)?;
        let (id, submission_id) = input.pattern_and_submission_ids(embedding.embedder())?;
        let mut near_duplicates = self.state.find_near_duplicates(embedding, id);
        let (pattern, outcome, evicted) = match self.pattern(id) {
            Ok(existing) if existing.submissions.contains(&submission_id) => {
                (Arc::clone(existing), PatternSubmitOutcome::Known, Vec::new())
            }
            Ok(_) => (
                self.record_additional_submitter(id, submission_id, now_ms)?,
                PatternSubmitOutcome::Merged,
                Vec::new(),
            ),
            Err(_) => {
                let (pattern, evicted) =
                    self.insert_pattern(input, embedding, id, submission_id, now_ms)?;
                (pattern, PatternSubmitOutcome::New, evicted)
            }
        };
        near_duplicates.retain(|it| !evicted.contains(&it.id));
        Ok(PatternInsertReport { pattern, outcome, near_duplicates, evicted })
    }

    fn record_additional_submitter(
        &mut self,
        id: PatternId,
        submission_id: PatternSubmissionId,
        now_ms: i64,
    ) -> Result<Arc<Pattern>, PatternError> {
        self.update_pattern(id, |pattern| {
            pattern.record_use(now_ms, 1);
            pattern.submitter_count = pattern.submitter_count.saturating_add(1);
            if pattern.submissions.len() >= SUBMISSIONS_MAX {
                pattern.submissions.remove(0);
            }
            pattern.submissions.push(submission_id);
        })
    }

    fn insert_pattern(
        &mut self,
        input: &StorePatternInput,
        embedding: &PatternEmbedding,
        id: PatternId,
        submission_id: PatternSubmissionId,
        now_ms: i64,
    ) -> Result<(Arc<Pattern>, Vec<PatternId>), PatternError> {
        let index = self.find_or_create_index(embedding.embedder())?;
        let size =
            record::pattern_quota_usage_bytes(input.content.len(), embedding.unit_vector().len());
        let evicted = match input.document {
            Some(_) => Vec::new(),
            None => self.evict_until_fits(&input.source, size, now_ms)?,
        };
        let pattern = Arc::new(Pattern {
            id,
            sequence: self.last_sequence + 1,
            embedder: Arc::clone(&self.state.indexes[index].0),
            tags: input.tags.clone(),
            source: self.intern_submitter_name(&input.source),
            // `StorePatternInput::new` limits the length, so this cannot saturate.
            content_bytes: u32::try_from(input.content.len()).unwrap_or(u32::MAX),
            learned_at_ms: now_ms,
            used_at_ms: now_ms,
            uses: 0,
            submitter_count: 1,
            confidence: Confidence::NEUTRAL,
            positives: 0,
            negatives: 0,
            signers: Vec::new(),
            is_pinned: false,
            elevation: None,
            pending_proposal: None,
            submissions: vec![submission_id],
            document: input.document.clone(),
        });
        self.last_sequence += 1;
        self.insert_row(index, Arc::clone(&pattern), embedding.unit_vector())?;
        self.undo_log.push(PatternUndoOp::Remove(id));
        let (content, unit_vector) =
            (Arc::clone(&input.content), Arc::clone(embedding.unit_vector()));
        self.pending_writes.push(PendingPatternWrite::Add {
            pattern: Arc::clone(&pattern),
            content,
            unit_vector,
        });
        Ok((pattern, evicted))
    }

    /// Applies feedback to a pattern. Returns the pattern and whether the feedback counted: repeated signed feedback is
    /// ignored.
    ///
    /// # Errors
    /// [`PatternError`] if the pattern is unknown, the sequence number is not above the key's last one, or too many
    /// keys have given feedback.
    pub fn apply_feedback(
        &mut self,
        id: PatternId,
        feedback: &PatternFeedback,
        now_ms: i64,
    ) -> Result<(Arc<Pattern>, bool), PatternError> {
        let pattern = self.pattern(id)?;
        let is_positive = feedback.is_positive();
        let signer = feedback
            .signer_and_sequence_number()
            .map(|(key, sequence)| (key, sequence, is_positive));
        if let Some((key, sequence, _)) = signer {
            match pattern.signers.iter().find(|signer| signer.key == key) {
                Some(existing)
                    if sequence == existing.last_sequence
                        && is_positive == existing.is_last_positive =>
                {
                    return Ok((Arc::clone(pattern), false));
                }
                Some(existing) if sequence <= existing.last_sequence => {
                    return Err(PatternError::StaleFeedback { last: existing.last_sequence });
                }
                None if pattern.signers.len() >= SIGNERS_MAX => {
                    return Err(PatternError::TooManySigners { max: SIGNERS_MAX });
                }
                Some(_) | None => {}
            }
        }
        let updated = self.update_pattern(id, |pattern| {
            pattern.record_use(now_ms, 1);
            pattern.confidence = pattern.confidence.after_feedback(is_positive);
            let count = if is_positive { &mut pattern.positives } else { &mut pattern.negatives };
            *count = count.saturating_add(1);
            let Some((key, last_sequence, is_last_positive)) = signer else { return };
            let increment = u64::from(is_positive);
            match pattern.signers.iter_mut().find(|signer| signer.key == key) {
                Some(existing) => {
                    (existing.last_sequence, existing.is_last_positive) =
                        (last_sequence, is_last_positive);
                    existing.positives = existing.positives.saturating_add(increment);
                }
                None => {
                    pattern.signers.push(PerSignerFeedbackSummary {
                        key,
                        last_sequence,
                        is_last_positive,
                        positives: increment,
                    });
                }
            }
        })?;
        Ok((updated, true))
    }

    /// Records uses as `(pattern, count, time of last use)`. Removed patterns are skipped.
    pub fn record_uses(&mut self, uses: impl IntoIterator<Item = (PatternId, u64, i64)>) {
        for (id, count, at_ms) in uses {
            // Fails only for a removed pattern.
            let _ = self.update_pattern(id, |pattern| pattern.record_use(at_ms, count));
        }
    }

    /// Pins or unpins a pattern. Pinned patterns are never evicted.
    ///
    /// # Errors
    /// [`PatternError::NotFound`].
    pub fn set_pinned(
        &mut self,
        id: PatternId,
        is_pinned: bool,
    ) -> Result<Arc<Pattern>, PatternError> {
        self.update_pattern(id, |pattern| pattern.is_pinned = is_pinned)
    }

    /// Marks a pattern as proposed to consensus, which exempts it from eviction.
    ///
    /// # Errors
    /// [`PatternError`] if the pattern is unknown or not a candidate, or too many proposals are pending.
    pub fn mark_proposed(
        &mut self,
        id: PatternId,
        proposal: ProposalId,
        now_ms: i64,
    ) -> Result<Arc<Pattern>, PatternError> {
        let pattern = self.pattern(id)?;
        if pattern.pending_proposal == Some(proposal) || pattern.elevation.is_some() {
            return Ok(Arc::clone(pattern));
        }
        pattern.check_eligible_for_proposal(now_ms)?;
        if self.pending_proposals.len() >= PENDING_PROPOSALS_MAX
            && pattern.pending_proposal.is_none()
        {
            return Err(PatternError::TooManyProposals { max: PENDING_PROPOSALS_MAX });
        }
        self.update_pattern(id, |pattern| pattern.pending_proposal = Some(proposal))
    }

    /// Records the consensus decision on a proposed pattern; `acceptance` is `None` if it was not accepted.
    ///
    /// Does nothing if another proposal has superseded this one.
    ///
    /// # Errors
    /// [`PatternError::NotFound`].
    pub fn record_consensus_decision(
        &mut self,
        id: PatternId,
        proposal: ProposalId,
        acceptance: Option<PatternConsensusAcceptance>,
    ) -> Result<Arc<Pattern>, PatternError> {
        let pattern = self.pattern(id)?;
        if pattern.pending_proposal != Some(proposal) {
            return Ok(Arc::clone(pattern));
        }
        self.update_pattern(id, |pattern| {
            (pattern.pending_proposal, pattern.elevation) = (None, acceptance)
        })
    }

    /// Removes a pattern with all its data.
    ///
    /// # Errors
    /// [`PatternError::NotFound`].
    pub fn remove(&mut self, id: PatternId) -> Result<Arc<Pattern>, PatternError> {
        let removed = self.remove_row(id)?;
        let pattern = Arc::clone(&removed.pattern);
        self.undo_log.push(PatternUndoOp::Add {
            pattern: removed.pattern,
            unit_vector: removed.unit_vector,
        });
        self.pending_writes.push(PendingPatternWrite::Remove(Arc::clone(&pattern)));
        Ok(pattern)
    }

    /// Removes and returns the pending database writes, in order, with the table's revision number after those writes.
    pub fn take_pending_writes(&mut self) -> (Vec<PendingPatternWrite>, u64) {
        (std::mem::take(&mut self.pending_writes), self.state.revision + 1)
    }

    /// Commits: marks all changes as persisted at `revision` and clears the undo log.
    pub fn commit(&mut self, revision: u64) {
        self.state.revision = revision;
        self.undo_log.clear();
        self.eviction_cache.clear();
    }

    fn find_or_create_index(&mut self, embedder: &Arc<EmbedderId>) -> Result<usize, PatternError> {
        let indexes = &mut self.state.indexes;
        if let Some(slot) = indexes.iter().position(|(id, _)| **id == **embedder) {
            return Ok(slot);
        }
        // Reuse the slot of an empty index.
        if let Some(slot) = indexes.iter().position(|(_, index)| index.is_empty()) {
            indexes[slot] = (Arc::clone(embedder), VectorIndex::new(embedder.dimension));
            return Ok(slot);
        }
        if indexes.len() >= EMBEDDERS_MAX {
            return Err(PatternError::TooManyEmbedders { max: EMBEDDERS_MAX });
        }
        indexes.push((Arc::clone(embedder), VectorIndex::new(embedder.dimension)));
        Ok(indexes.len() - 1)
    }

    /// Interns a submitter's name, so that all patterns from that submitter share one copy of the string.
    fn intern_submitter_name(&self, source: &PatternSubmitterName) -> PatternSubmitterName {
        self.usage_by_source.get_key_value(source).map_or(source, |(existing, _)| existing).clone()
    }

    fn update_pattern(
        &mut self,
        id: PatternId,
        change: impl FnOnce(&mut Pattern),
    ) -> Result<Arc<Pattern>, PatternError> {
        let before = Arc::clone(self.pattern(id)?);
        let mut pattern = (*before).clone();
        change(&mut pattern);
        let pattern = Arc::new(pattern);
        self.replace_pattern(Arc::clone(&pattern));
        self.undo_log.push(PatternUndoOp::Restore(before));
        self.pending_writes.push(PendingPatternWrite::Update(Arc::clone(&pattern)));
        Ok(pattern)
    }
}

#[cfg(test)]
mod tests;
