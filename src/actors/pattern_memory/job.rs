//! Write jobs for pattern memory, and their replies once they are durable.

use std::sync::Arc;

use bizra_domain::federation::ProposalId;
use bizra_domain::pattern::document::{DocumentId, DocumentSummary};
use bizra_domain::pattern::feedback::PatternFeedback;
use bizra_domain::pattern::table::{PatternInsertReport, PatternSubmitOutcome, PatternTable};
use bizra_domain::pattern::{PatternConsensusAcceptance, PatternDraft, PatternError, PatternId};

use crate::messages::addr::Reply;
use crate::messages::event::{Event, EventBus, PatternEvent};
use crate::messages::pattern_memory::{PatternChangeResult, PatternMemoryError};
use crate::metrics::PatternMeter;

/// Queued write to pattern memory.
#[derive(Debug)]
pub(super) enum PatternWriteJob {
    /// Stores each text as a new pattern or merges it into a similar one. A failure of one text does not affect the
    /// others.
    Learn {
        lessons: Vec<PatternDraft>,
        reply: Reply<Result<PatternLearnResults, PatternMemoryError>>,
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
        chunks: Vec<PatternDraft>,
        chunks_max: usize,
        reply: Reply<Result<DocumentSummary, PatternMemoryError>>,
    },
    /// Deletes the named document of an account, or all of the account's documents if no name is given.
    ForgetDocuments {
        account: String,
        name: Option<String>,
        reply: Reply<Result<usize, PatternMemoryError>>,
    },
    /// Records how often searches returned each pattern, as (pattern id, hits, time of the last hit in Unix milliseconds).
    RecordUses(Vec<(PatternId, u64, i64)>),
}

/// Result of storing each text of a batch as a pattern.
type PatternLearnResults = Vec<Result<PatternInsertReport, PatternError>>;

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
    Learned(PatternLearnResults),
    Changed(Result<PatternChangeResult, PatternError>),
    DocumentStored(Result<DocumentSummary, PatternError>),
    ChunksForgotten(usize),
    Noted,
}

impl PatternWriteJob {
    /// Returns the number of texts that this write job is to store as patterns.
    pub(super) fn count_texts_to_insert(&self) -> usize {
        match self {
            Self::Learn { lessons, .. } | Self::ReplaceDocument { chunks: lessons, .. } => {
                lessons.len()
            }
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
            Self::Learn { lessons, .. } => {
                let learn = |lesson| table.insert_or_merge(lesson, now_ms);
                PatternJobOutcome::Learned(lessons.iter().map(learn).collect())
            }
            Self::ReplaceDocument { document, chunks, chunks_max, .. } => {
                PatternJobOutcome::DocumentStored(table.replace_document(
                    document,
                    chunks,
                    *chunks_max,
                    now_ms,
                ))
            }
            Self::ForgetDocuments { account, name, .. } => {
                PatternJobOutcome::ChunksForgotten(table.forget_documents(account, name.as_deref()))
            }
            // A chunk is private, even from a caller who knows its id.
            Self::Change { id, .. } if table.pattern(*id).is_ok_and(|it| it.document.is_some()) => {
                PatternJobOutcome::Changed(Err(PatternError::Unknown(*id)))
            }
            Self::Change { id, change, .. } => {
                let counted = |pattern| PatternChangeResult { pattern, is_counted: true };
                PatternJobOutcome::Changed(match change {
                    PatternChange::Feedback(opinion) => table
                        .apply_feedback(*id, opinion, now_ms)
                        .map(|(pattern, is_counted)| PatternChangeResult { pattern, is_counted }),
                    PatternChange::Pin(is_pinned) => table.set_pinned(*id, *is_pinned).map(counted),
                    PatternChange::Forget => table.forget(*id).map(counted),
                    PatternChange::Propose(proposal) => {
                        table.mark_proposed(*id, *proposal, now_ms).map(counted)
                    }
                    PatternChange::Decided { proposal, elevation } => {
                        let was_open = table
                            .pattern(*id)
                            .is_ok_and(|pattern| pattern.proposed == Some(*proposal));
                        let decided = table.record_consensus_decision(*id, *proposal, *elevation);
                        decided.map(|pattern| PatternChangeResult { pattern, is_counted: was_open })
                    }
                })
            }
            Self::RecordUses(uses) => {
                table.record_uses(uses.iter().copied());
                PatternJobOutcome::Noted
            }
        }
    }

    /// Publishes the outcome as events and replies to the job's sender. Called after the write has been saved to disk.
    pub(super) fn publish_and_reply(
        self,
        outcome: PatternJobOutcome,
        meter: &PatternMeter,
        events: &EventBus,
    ) {
        match (self, outcome) {
            (Self::Learn { reply, .. }, PatternJobOutcome::Learned(lessons)) => {
                lessons
                    .iter()
                    .for_each(|learned| publish_pattern_insert_outcome(learned, meter, events));
                reply.send(Ok(lessons));
            }
            (Self::Change { change, reply, .. }, PatternJobOutcome::Changed(changed)) => {
                publish_change_outcome(&change, &changed, meter, events);
                reply.send(changed.map_err(PatternMemoryError::from));
            }
            // Documents publish no events, which other users could subscribe to.
            (Self::ReplaceDocument { reply, .. }, PatternJobOutcome::DocumentStored(stored)) => {
                reply.send(stored.map_err(PatternMemoryError::from));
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
            Self::Learn { lessons, reply } => {
                lessons.iter().for_each(|_| meter.record_insert_outcome("failed"));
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
    learned: &Result<PatternInsertReport, PatternError>,
    meter: &PatternMeter,
    events: &EventBus,
) {
    let Ok(PatternInsertReport { pattern, learning, evicted, .. }) = learned else {
        return meter.record_insert_outcome("refused");
    };
    let publish = |event| events.publish(Event::Pattern(event));
    for id in evicted {
        meter.record_removal("evicted");
        publish(PatternEvent::Evicted { id: id.to_string() });
    }
    let id = pattern.id.to_string();
    meter.record_insert_outcome(learning.as_str());
    match learning {
        PatternSubmitOutcome::New => {
            publish(PatternEvent::Learned { id, source: pattern.source.as_str().to_owned() });
        }
        PatternSubmitOutcome::Merged => {
            publish(PatternEvent::Merged { id, evidence: pattern.evidence });
        }
        PatternSubmitOutcome::Known => {}
    }
}

fn publish_change_outcome(
    change: &PatternChange,
    changed: &Result<PatternChangeResult, PatternError>,
    meter: &PatternMeter,
    events: &EventBus,
) {
    let publish = |event| events.publish(Event::Pattern(event));
    match (change, changed) {
        (PatternChange::Feedback(_), Err(_)) => meter.record_feedback("refused"),
        (PatternChange::Feedback(_), Ok(PatternChangeResult { is_counted: false, .. })) => {
            meter.record_feedback("repeated")
        }
        (PatternChange::Feedback(opinion), Ok(PatternChangeResult { pattern, .. })) => {
            let positive = opinion.is_positive();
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
            Ok(PatternChangeResult { pattern, is_counted: true }),
        ) => {
            meter.record_pattern_endorsed();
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
