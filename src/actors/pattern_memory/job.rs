//! Write jobs for pattern memory, and their replies once they are durable.

use std::sync::Arc;

use bizra_domain::federation::ProposalId;
use bizra_domain::pattern::document::{DocumentId, DocumentSelection, DocumentSummary};
use bizra_domain::pattern::feedback::PatternFeedback;
use bizra_domain::pattern::table::{PatternInsertReport, PatternSubmitOutcome, PatternTable};
use bizra_domain::pattern::{
    Pattern, PatternConsensusAcceptance, PatternError, PatternId, StorePatternInput,
};

use crate::messages::addr::Reply;
use crate::messages::event::{Event, EventBus, PatternEvent};
use crate::messages::pattern_memory::{
    PatternChangeResult, PatternInsertResults, PatternMemoryError,
};
use crate::metrics::PatternMeter;

/// Queued write to pattern memory.
#[derive(Debug)]
pub(super) enum PatternWriteJob {
    /// Stores each text as a new pattern or merges it into a similar one. A failure of one text does not affect the
    /// others.
    Learn {
        new_patterns: Vec<StorePatternInput>,
        reply: Reply<Result<PatternInsertResults, PatternMemoryError>>,
    },
    /// Changes one pattern.
    Change {
        id: PatternId,
        change: PatternChange,
        reply: Reply<Result<PatternChangeResult, PatternMemoryError>>,
    },
    /// Stores or replaces a document's text chunks and their embeddings. Fails if the owning account would then have
    /// more than `chunks_max` chunks.
    ReplaceDocument {
        document: Arc<DocumentId>,
        chunks: Vec<StorePatternInput>,
        chunks_max: usize,
        /// For reindexing: a chunk of the version that `chunks` were made from. The job fails if that was deleted or replaced
        /// meanwhile.
        original: Option<Arc<Pattern>>,
        /// Date of the document, in Unix milliseconds.
        added_at_ms: i64,
        reply: Reply<Result<DocumentSummary, PatternMemoryError>>,
    },
    /// Deletes the selected documents.
    ForgetDocuments {
        selection: DocumentSelection,
        reply: Reply<Result<usize, PatternMemoryError>>,
    },
    /// Records how often searches returned each pattern, as (pattern id, hits, time of the last hit in Unix milliseconds).
    RecordUses(Vec<(PatternId, u64, i64)>),
}

/// Update to one stored pattern: feedback, pinning, deletion, a proposal, or its consensus result.
#[derive(Clone, Debug)]
pub(super) enum PatternChange {
    Feedback(Box<PatternFeedback>),
    Pin(bool),
    Forget,
    Propose(ProposalId),
    Decided { proposal: ProposalId, elevation: Option<PatternConsensusAcceptance> },
}

/// Result of a write to pattern memory that has been applied in memory but not yet persisted.
#[derive(Debug)]
pub(super) enum PatternJobOutcome {
    Learned(PatternInsertResults),
    Changed(Result<PatternChangeResult, PatternError>),
    DocumentStored(Result<DocumentSummary, PatternError>),
    ChunksForgotten(usize),
    UsesRecorded,
}

impl PatternWriteJob {
    /// Returns the number of texts that this write job is to store as patterns.
    pub(super) fn count_texts_to_insert(&self) -> usize {
        match self {
            Self::Learn { new_patterns, .. }
            | Self::ReplaceDocument { chunks: new_patterns, .. } => new_patterns.len(),
            Self::Change { .. } | Self::ForgetDocuments { .. } | Self::RecordUses(_) => 0,
        }
    }

    /// Whether this write job can increase the size of the database.
    pub(super) fn can_grow_database(&self) -> bool {
        matches!(self, Self::Learn { .. } | Self::ReplaceDocument { .. })
    }

    /// Applies the job to the in-memory pattern table.
    pub(super) fn apply(&self, table: &mut PatternTable, now_ms: i64) -> PatternJobOutcome {
        match self {
            Self::Learn { new_patterns, .. } => {
                let learn = |draft| table.insert_or_merge(draft, now_ms);
                PatternJobOutcome::Learned(new_patterns.iter().map(learn).collect())
            }
            Self::ReplaceDocument { original: Some(original), .. }
                if !table.pattern(original.id).is_ok_and(|it| it == original) =>
            {
                PatternJobOutcome::DocumentStored(Err(PatternError::NotFound(original.id)))
            }
            Self::ReplaceDocument { document, chunks, chunks_max, added_at_ms, .. } => {
                PatternJobOutcome::DocumentStored(table.replace_document(
                    document,
                    chunks,
                    *chunks_max,
                    *added_at_ms,
                ))
            }
            Self::ForgetDocuments { selection, .. } => {
                PatternJobOutcome::ChunksForgotten(table.remove_documents(selection))
            }
            // A document chunk is private, even from a caller who knows its id.
            Self::Change { id, .. } if table.pattern(*id).is_ok_and(|it| it.document.is_some()) => {
                PatternJobOutcome::Changed(Err(PatternError::NotFound(*id)))
            }
            Self::Change { id, change, .. } => {
                let to_counted_result =
                    |pattern| PatternChangeResult { pattern, has_changed: true };
                PatternJobOutcome::Changed(match change {
                    PatternChange::Feedback(feedback) => table
                        .apply_feedback(*id, feedback, now_ms)
                        .map(|(pattern, has_changed)| PatternChangeResult { pattern, has_changed }),
                    PatternChange::Pin(is_pinned) => {
                        table.set_pinned(*id, *is_pinned).map(to_counted_result)
                    }
                    PatternChange::Forget => table.remove(*id).map(to_counted_result),
                    PatternChange::Propose(proposal) => {
                        table.mark_proposed(*id, *proposal, now_ms).map(to_counted_result)
                    }
                    PatternChange::Decided { proposal, elevation } => {
                        let was_pending = table
                            .pattern(*id)
                            .is_ok_and(|pattern| pattern.pending_proposal == Some(*proposal));
                        let result = table.record_consensus_decision(*id, *proposal, *elevation);
                        result.map(|pattern| PatternChangeResult {
                            pattern,
                            has_changed: was_pending,
                        })
                    }
                })
            }
            Self::RecordUses(uses) => {
                table.record_uses(uses.iter().copied());
                PatternJobOutcome::UsesRecorded
            }
        }
    }

    /// Publishes the outcome as events and replies to the job's sender. Called after the write has been saved to disk.
    pub(super) fn report_outcome(
        self,
        outcome: PatternJobOutcome,
        meter: &PatternMeter,
        events: &EventBus,
    ) {
        match (self, outcome) {
            (Self::Learn { reply, .. }, PatternJobOutcome::Learned(results)) => {
                results
                    .iter()
                    .for_each(|result| publish_pattern_insert_outcome(result, meter, events));
                reply.send(Ok(results));
            }
            (Self::Change { change, reply, .. }, PatternJobOutcome::Changed(result)) => {
                publish_change_outcome(&change, &result, meter, events);
                reply.send(result.map_err(PatternMemoryError::from));
            }
            // Documents publish no events, because other users could subscribe to them.
            (Self::ReplaceDocument { reply, .. }, PatternJobOutcome::DocumentStored(result)) => {
                reply.send(result.map_err(PatternMemoryError::from));
            }
            (Self::ForgetDocuments { reply, .. }, PatternJobOutcome::ChunksForgotten(chunks)) => {
                reply.send(Ok(chunks))
            }
            _ => {}
        }
    }

    /// Replies with `error` and counts the failure.
    pub(super) fn reply_with_error(self, error: PatternMemoryError, meter: &PatternMeter) {
        match self {
            Self::Learn { new_patterns, reply } => {
                new_patterns.iter().for_each(|_| meter.record_insert_outcome("failed"));
                reply.send(Err(error));
            }
            Self::Change { change, reply, .. } => {
                if matches!(change, PatternChange::Feedback(_)) {
                    meter.record_feedback("failed");
                }
                reply.send(Err(error));
            }
            Self::ReplaceDocument { reply, .. } => reply.send(Err(error)),
            Self::ForgetDocuments { reply, .. } => reply.send(Err(error)),
            // Recall counts are estimates, so losing some is acceptable.
            Self::RecordUses(_) => {}
        }
    }
}

fn publish_pattern_insert_outcome(
    result: &Result<PatternInsertReport, PatternError>,
    meter: &PatternMeter,
    events: &EventBus,
) {
    let Ok(PatternInsertReport { pattern, outcome, evicted, .. }) = result else {
        return meter.record_insert_outcome("refused");
    };
    let publish = |event| events.publish(Event::Pattern(event));
    for id in evicted {
        meter.record_removal("evicted");
        publish(PatternEvent::Evicted { id: id.to_string() });
    }
    let id = pattern.id.to_string();
    meter.record_insert_outcome(outcome.as_str());
    match outcome {
        PatternSubmitOutcome::New => {
            publish(PatternEvent::Learned { id, source: pattern.source.as_str().to_owned() });
        }
        PatternSubmitOutcome::Merged => {
            publish(PatternEvent::Merged { id, evidence: pattern.submitter_count });
        }
        PatternSubmitOutcome::Known => {}
    }
}

fn publish_change_outcome(
    change: &PatternChange,
    result: &Result<PatternChangeResult, PatternError>,
    meter: &PatternMeter,
    events: &EventBus,
) {
    let publish = |event| events.publish(Event::Pattern(event));
    match (change, result) {
        (PatternChange::Feedback(_), Err(_)) => meter.record_feedback("refused"),
        (PatternChange::Feedback(_), Ok(PatternChangeResult { has_changed: false, .. })) => {
            meter.record_feedback("repeated")
        }
        (PatternChange::Feedback(feedback), Ok(PatternChangeResult { pattern, .. })) => {
            let positive = feedback.is_positive();
            meter.record_feedback(if positive { "positive" } else { "negative" });
            let (id, confidence) = (pattern.id.to_string(), pattern.confidence.score());
            publish(PatternEvent::Feedback { id, positive, confidence });
        }
        (PatternChange::Forget, Ok(PatternChangeResult { pattern, .. })) => {
            meter.record_removal("forgotten");
            publish(PatternEvent::Forgotten { id: pattern.id.to_string() });
        }
        (
            PatternChange::Decided { elevation: Some(elevation), .. },
            Ok(PatternChangeResult { pattern, has_changed: true }),
        ) => {
            meter.record_pattern_elevated();
            publish(PatternEvent::Elevated {
                id: pattern.id.to_string(),
                proposal_id: elevation.proposal.to_string(),
                height: elevation.height,
                mode: elevation.consensus_mode(),
            });
        }
        (
            PatternChange::Pin(_)
            | PatternChange::Forget
            | PatternChange::Propose(_)
            | PatternChange::Decided { .. },
            _,
        ) => {}
    }
}

/// Applies all jobs to the in-memory pattern table, in order.
pub(super) fn apply_jobs_to_table(
    jobs: &[(u64, PatternWriteJob)],
    table: &mut PatternTable,
    now_ms: i64,
) -> Vec<PatternJobOutcome> {
    jobs.iter().map(|(_, job)| job.apply(table, now_ms)).collect()
}

#[cfg(test)]
mod tests {
    use bizra_domain::pattern::document::no_embedder;
    use bizra_domain::pattern::{
        PatternEmbedding, PatternLimits, PatternSubmitterName, PatternTags,
    };

    use super::*;

    #[test]
    fn reindexing_brings_back_no_document_that_was_deleted_or_replaced_meanwhile() {
        let document = Arc::new(DocumentId { account: "owner".into(), name: "a".into() });
        let (source, embedding) = (
            PatternSubmitterName::new("test").unwrap(),
            PatternEmbedding::new(no_embedder(), &[1.0]),
        );
        let chunk = StorePatternInput::new("Text.", PatternTags::default(), source, embedding.ok())
            .unwrap();
        let mut table = PatternTable::new(PatternLimits::default());
        let store = |table: &mut PatternTable, original| {
            let (document, chunks) = (Arc::clone(&document), vec![chunk.clone()]);
            let job = PatternWriteJob::ReplaceDocument {
                added_at_ms: 0,
                document,
                chunks,
                chunks_max: 9,
                original,
                reply: Reply::channel().0,
            };
            let is_stored = matches!(job.apply(table, 0), PatternJobOutcome::DocumentStored(Ok(_)));
            table.snapshot().patterns_and_chunks().next().cloned().filter(|_| is_stored)
        };
        let (replaced, current) = (store(&mut table, None), store(&mut table, None));
        assert_eq!(store(&mut table, replaced), None);
        let deleted = store(&mut table, current);
        assert_eq!(table.remove_documents(&DocumentSelection::Account("owner".into())), 1);
        assert!(deleted.is_some() && store(&mut table, deleted).is_none());
    }
}
