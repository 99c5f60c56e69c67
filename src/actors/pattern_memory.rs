//! Actor that stores learned patterns, recalls them by semantic similarity, and proposes well-rated ones to consensus
//! for approval (elevation).
//!
//! The rules are in `bizra_domain::pattern`. The [`PatternService`], which outlives this actor, keeps memory and store
//! consistent.
//!
//! Elevations are decided by the consensus actor, which starts earlier. A proposal is persisted before it is submitted,
//! so its decision is picked up even if either actor crashes meanwhile.

mod encoders;
mod job;
mod service;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::federation::{
    PatternProposal, ProposalDraft, ProposalId, ProposalOutcome, RecordedProposal,
};
use bizra_domain::pattern::document::DocumentId;
use bizra_domain::pattern::{
    BATCH_MAX, Pattern, PatternConsensusAcceptance, PatternError, PatternId, PatternWithContent,
};
use job::{PatternChange, PatternWriteJob};
use service::unavailable_error;
pub use service::{DocumentIndexingDependencies, PatternService, PatternServiceDeps};
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;
use tracing::{debug, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::messages::addr::{Addr, Deadline, Reply};
use crate::messages::consensus::ConsensusMsg;
use crate::messages::identity::IdentityMsg;
use crate::messages::pattern_memory::{
    PatternChangeResult, PatternEndorsementOutcome, PatternMemoryError, PatternMemoryMsg,
};

/// Actor name in the supervision tree.
pub const NAME: &str = "pattern-memory";

/// Interval at which the patterns' search hit counts are saved and pending consensus proposals are polled. A crash
/// loses at most the hits of one interval.
const MAINTENANCE_INTERVAL: Duration = Duration::from_secs(5);

/// Number of maintenance intervals between two searches for attachments whose conversation is gone.
const TICKS_PER_SWEEP: usize = 12;

/// Timeout for looking up a proposal's outcome in the consensus actor.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Time after which a submitted proposal counts as lost if the consensus actor has no record of it.
const PROPOSAL_LOST_AFTER: Duration = Duration::from_secs(60);

/// Actor that stores patterns (short texts with embeddings), recalls them by similarity, and proposes successful ones
/// to the validators for elevation (approval).
#[derive(Clone, Debug)]
pub struct PatternMemoryActor {
    /// In-memory pattern index, reloaded from the database each time the actor starts.
    pub service: Arc<PatternService>,
    /// Identity actor, which provides this node's id for proposals.
    pub identity: Addr<IdentityMsg>,
    /// Consensus actor, which decides whether a proposed pattern is elevated (approved).
    pub consensus: Addr<ConsensusMsg>,
    /// The wall clock, in milliseconds since the Unix epoch: [`bizra_os::clock::now_ms`] outside tests.
    pub now_ms: fn() -> i64,
}

impl Actor for PatternMemoryActor {
    type Msg = PatternMemoryMsg;
    /// Maximum number of queued messages. Large enough for every concurrent HTTP request to queue one search.
    const MAILBOX_CAPACITY: usize = 256;
    /// Background tasks for maintenance and reindexing, aborted when the actor stops or restarts.
    type State = [AbortOnDropHandle<()>; 2];

    async fn start(&self) -> Result<Self::State, ActorError> {
        self.service.reload_from_store().await?;
        let maintenance = bizra_os::task::spawn(self.clone().maintenance_loop());
        let reindexing = bizra_os::task::spawn(Arc::clone(&self.service).reindex_loop());
        Ok([maintenance, reindexing].map(AbortOnDropHandle::new))
    }

    async fn handle(
        &self,
        message: PatternMemoryMsg,
        context: ActorMessageContext,
        _: &mut Self::State,
    ) -> Result<(), ActorError> {
        let service = Arc::clone(&self.service);
        match message {
            PatternMemoryMsg::Learn { new_patterns, reply } if new_patterns.len() > BATCH_MAX => {
                let error = format!("a batch may have at most {BATCH_MAX} patterns");
                reply.send(Err(unavailable_error(error)));
            }
            PatternMemoryMsg::Learn { new_patterns, reply } => {
                context.spawn_uncancellable(async move {
                    match service.compute_missing_embeddings(new_patterns).await {
                        Ok(new_patterns) => {
                            service.submit(PatternWriteJob::Learn { new_patterns, reply }).await
                        }
                        Err(error) => reply.send(Err(error)),
                    }
                })
            }
            PatternMemoryMsg::Recall { query, reply } => {
                context.spawn_reply(reply, async move { service.search_patterns(*query).await })
            }
            PatternMemoryMsg::Find { id, reply } => context.spawn(async move {
                reply.send(service.find(id).await);
            }),
            PatternMemoryMsg::List { page, reply } => context.spawn(async move {
                reply.send(service.list(page).await);
            }),
            PatternMemoryMsg::Stats { reply } => {
                context.spawn_reply(reply, async move { service.stats().await })
            }
            PatternMemoryMsg::Count { reply } => reply.send(service.pattern_count()),
            PatternMemoryMsg::Feedback { id, feedback, reply } => {
                context.spawn_uncancellable(submit_pattern_change(
                    service,
                    id,
                    PatternChange::Feedback(Box::new(feedback)),
                    reply,
                ));
            }
            PatternMemoryMsg::Pin { id, is_pinned, reply } => {
                context.spawn_uncancellable(submit_pattern_change(
                    service,
                    id,
                    PatternChange::Pin(is_pinned),
                    reply,
                ));
            }
            PatternMemoryMsg::Forget { id, reply } => {
                context.spawn_uncancellable(submit_pattern_change(
                    service,
                    id,
                    PatternChange::Forget,
                    reply,
                ));
            }
            PatternMemoryMsg::Elevate { id, reply } => {
                let (actor, deadline) = (self.clone(), context.deadline());
                context.spawn_uncancellable(async move {
                    reply.send(actor.propose_for_validator_approval(id, deadline).await)
                });
            }
            PatternMemoryMsg::AddDocument { document, text, progress, reply } => context
                .spawn_reply(reply, async move {
                    service.add_document(document, text, &progress).await
                }),
            PatternMemoryMsg::ListDocuments { account, reply } => {
                context.spawn_reply(reply, async move { service.list_documents(account).await })
            }
            PatternMemoryMsg::ReadDocument { account, name, reply } => context
                .spawn_reply(reply, async move {
                    service.read_document(DocumentId { account, name }).await
                }),
            PatternMemoryMsg::ForgetDocuments { selection, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(service.delete_documents(selection).await)
                })
            }
            PatternMemoryMsg::ChangeShare { folder, reader, change, reply } => context
                .spawn_uncancellable(async move {
                    reply.send(service.change_share(folder, reader, change).await)
                }),
            PatternMemoryMsg::SearchSources { account, text, limit, reply } => {
                context.spawn_reply(reply, async move {
                    service.search_passages(account, &text, limit).await
                })
            }
            PatternMemoryMsg::ChooseSources { account, query, reply } => context
                .spawn_reply(reply, async move {
                    service.retrieve_prompt_context(account, &query).await
                }),
        }
        Ok(())
    }

    async fn stop(&self, _: &mut Self::State, _: bool) {
        self.service.flush_search_hit_counts().await;
    }
}

async fn submit_pattern_change(
    service: Arc<PatternService>,
    id: PatternId,
    change: PatternChange,
    reply: Reply<Result<PatternChangeResult, PatternMemoryError>>,
) {
    service.submit(PatternWriteJob::Change { id, change, reply }).await;
}

impl PatternMemoryActor {
    /// Proposes a pattern for elevation (approval by the validators), and records the decision if it arrives before the
    /// deadline.
    async fn propose_for_validator_approval(
        &self,
        id: PatternId,
        deadline: Deadline,
    ) -> Result<PatternEndorsementOutcome, PatternMemoryError> {
        let stored = self.service.find(id).await?.ok_or(PatternError::NotFound(id))?;
        if let Some(elevation) = stored.pattern.elevation {
            let record = self.find_proposal(elevation.proposal, deadline).await?.map(Box::new);
            return Ok(PatternEndorsementOutcome { pattern: stored.pattern, record });
        }
        stored.pattern.check_eligible_for_proposal((self.now_ms)())?;
        let proposal = self.build_proposal(stored, deadline).await?;
        self.apply_change(id, PatternChange::Propose(proposal.id())).await?;
        let boxed = Box::new(proposal);
        let record = self.consensus.propose(deadline, boxed).await.map_err(unavailable_error)??;
        let pattern = self.record_proposal_outcome(id, &record).await?;
        Ok(PatternEndorsementOutcome { pattern, record: Some(Box::new(record)) })
    }

    /// Builds the consensus proposal to elevate (approve) a pattern, from this node's current view of it.
    async fn build_proposal(
        &self,
        PatternWithContent { pattern, content }: PatternWithContent,
        deadline: Deadline,
    ) -> Result<PatternProposal, PatternMemoryError> {
        let identity = self.identity.active(deadline).await;
        let embedding = self.service.embedding(pattern.id).await?;
        Ok(PatternProposal::new(ProposalDraft {
            pattern_id: pattern.id.to_string(),
            pattern_embedding: embedding.into_iter().map(f32_to_f64_via_decimal).collect(),
            source_node: identity.map_err(unavailable_error)?.node_id.to_hex(),
            confidence: pattern.confidence_at((self.now_ms)()).value(),
            content: Some(content),
        })?)
    }

    /// Records the consensus outcome of a pattern's proposal. Only a verified decision marks the pattern as elevated
    /// (approved).
    async fn record_proposal_outcome(
        &self,
        id: PatternId,
        record: &RecordedProposal,
    ) -> Result<Arc<Pattern>, PatternMemoryError> {
        let elevation = match &record.outcome {
            ProposalOutcome::Rejected { .. } | ProposalOutcome::Expired => None,
            _ if record.proposal.pattern_id() != id.to_string() => None,
            ProposalOutcome::CommittedSolo(_) | ProposalOutcome::CommittedFederated(_) => {
                record.verify().map_err(unavailable_error)?;
                record.commit_height().map(|height| PatternConsensusAcceptance {
                    proposal: record.id(),
                    height,
                    validators: record.validators().len().try_into().unwrap_or_default(),
                    at_ms: (self.now_ms)(),
                })
            }
        };
        self.apply_change(id, PatternChange::Decided { proposal: record.id(), elevation }).await
    }

    async fn apply_change(
        &self,
        id: PatternId,
        change: PatternChange,
    ) -> Result<Arc<Pattern>, PatternMemoryError> {
        let (reply, result) = Reply::channel();
        self.service.submit(PatternWriteJob::Change { id, change, reply }).await;
        Ok(result.await.map_err(unavailable_error)??.pattern)
    }

    async fn find_proposal(
        &self,
        id: ProposalId,
        deadline: Deadline,
    ) -> Result<Option<RecordedProposal>, PatternMemoryError> {
        Ok(self.consensus.find(deadline, id).await.map_err(unavailable_error)??)
    }

    /// Periodically persists the patterns' search hit counts, deletes orphaned documents and polls pending consensus
    /// proposals. Never returns.
    async fn maintenance_loop(self) {
        let mut ticks = interval(MAINTENANCE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut missing_since = HashMap::new();
        let mut has_warned = false;
        for tick in (0..TICKS_PER_SWEEP).cycle() {
            ticks.tick().await;
            if tick == 0
                && let Err(error) = self.service.delete_orphaned_attachments().await
            {
                warn!(%error, "failed to delete the files of deleted conversations; will retry");
            }
            self.service.flush_search_hit_counts().await;
            self.service.delete_documents_of_removed_accounts().await;
            if let Err(error) = self.service.move_guest_documents_to_owner().await
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(%error, "failed to move the documents of keyless callers to the owner; will retry");
            }
            self.poll_proposals(&mut missing_since).await;
        }
    }

    /// Asks the consensus actor for the outcome of each pending pattern proposal. `missing_since` maps each proposal
    /// that the consensus actor has no record of to the time when that was first noticed.
    async fn poll_proposals(&self, missing_since: &mut HashMap<ProposalId, Instant>) {
        let pending = self.service.pending_proposals().await;
        missing_since.retain(|missing, _| pending.iter().any(|(_, proposal)| proposal == missing));
        for (id, proposal) in pending {
            let result = match self.find_proposal(proposal, Deadline::after(LOOKUP_TIMEOUT)).await {
                Ok(Some(record)) => self.record_proposal_outcome(id, &record).await.map(drop),
                // It may still be in flight; after a while it is considered lost.
                Ok(None) => {
                    let since = *missing_since.entry(proposal).or_insert_with(Instant::now);
                    if since.elapsed() < PROPOSAL_LOST_AFTER {
                        continue;
                    }
                    warn!(actor = NAME, pattern = %id, "a pattern proposed to the federation never reached a vote; giving up on the proposal");
                    let change = PatternChange::Decided { proposal, elevation: None };
                    self.apply_change(id, change).await.map(drop)
                }
                Err(error) => Err(error),
            };
            if let Err(error) = result {
                debug!(actor = NAME, pattern = %id, %error, "failed to fetch decision; will retry");
            }
        }
    }
}

/// Converts an `f32` to the `f64` with the same shortest decimal form, so that 0.1 is serialized as `0.1`, not as
/// `0.10000000149011612`.
fn f32_to_f64_via_decimal(number: f32) -> f64 {
    number.to_string().parse().unwrap_or(f64::from(number))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn f32_to_f64_keeps_shortest_decimal_form() {
        assert_eq!(f32_to_f64_via_decimal(0.1).to_string(), "0.1");
        for number in [0.0, -1.0, 0.577_350_26, 1e-20, f32::MIN_POSITIVE] {
            #[expect(clippy::cast_possible_truncation, reason = "that is what is tested")]
            let round_tripped = f32_to_f64_via_decimal(number) as f32;
            assert_eq!(round_tripped, number);
        }
    }
}
