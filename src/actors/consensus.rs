//! Actor that accepts or rejects patterns proposed to the federation.
//!
//! Once a federation has a genesis document, its validators agree on blocks: the driver runs a `bizra-consensus`
//! replica under the rules of `bizra_domain::chain`. Otherwise the node is the only validator: it runs the gates on a
//! proposal, signs the decision (`bizra_domain::consensus`), and persists both atomically.
//!
//! Acknowledged decisions are durable, so a restart loses nothing. Undecided proposals are not stored and can be
//! resubmitted.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bizra_domain::chain::{Transaction, TransactionPayload};
use bizra_domain::consensus::{ProposalDecision, SignedProposalDecision};
use bizra_domain::federation::{
    PAGE_MAX, PatternProposal, ProposalId, ProposalOutcome, ProposalRetentionLimits,
    RecordedProposal, record,
};
use bizra_domain::gossip::FederationMode;
use bizra_domain::gossip::roster::MEMBERS_MAX;
use bizra_gates::constitution::Constitution;
use bizra_gates::gate::{
    ContentMetadata, ContentType, FateProposedAction, GateCheckReceipt, GateContext, GateInput,
};
use bizra_gates::profile::GateProfile;
use bizra_gates::trust::Reputation;
use bizra_p2p::membership::MembershipWatchSender;
use bizra_proof::digest::Digest;
use bizra_proof::identity::{PublicKey, SignaturePurpose, SignatureWithSigner};
use bizra_proof::reject::RejectCode;
use bizra_store::{SaveProposalOutcome, Store, StoreError};
use bytes::Bytes;
use driver::{ConsensusDriver, ConsensusDriverCommand};
use serde::{Deserialize, Serialize};
use tokio::sync::{Mutex, mpsc, oneshot, watch};
use tokio::time::timeout_at;
use tokio_util::task::AbortOnDropHandle;
use tracing::debug;

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::gate_runner::GateRunner;
use crate::messages::addr::{Addr, Deadline};
use crate::messages::consensus::{ChainStatus, ConsensusError, ConsensusMsg};
use crate::messages::event::{ConsensusEvent, Event, EventBus};
use crate::messages::identity::IdentityMsg;
use crate::metrics::FederationMeter;

mod driver;
mod governance;
mod transport;

/// Actor name in the supervision tree.
pub const NAME: &str = "consensus";

/// Time reserved before the deadline to tell the caller why no decision was reached.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);

/// Consensus state that survives actor restarts: the channel to the task that runs the BFT protocol, and a lock that
/// keeps an old and a new task from both signing votes.
#[derive(Clone, Debug)]
pub struct ConsensusSharedState {
    membership: MembershipWatchSender,
    data_dir: PathBuf,
    witness_interval: Duration,
    /// Command channel to the current consensus driver task.
    commands: watch::Sender<mpsc::Sender<ConsensusDriverCommand>>,
    writer_lock: Arc<Mutex<()>>,
    /// Public keys of the validators, as last seen by the consensus driver.
    validators: Arc<ArcSwap<Vec<PublicKey>>>,
}

impl ConsensusSharedState {
    /// Creates the shared state. The double-signing guard file is stored in `data_dir`. `witness_interval` is the
    /// minimum interval between transparency log checkpoints submitted for witnessing.
    pub fn new(
        membership: MembershipWatchSender,
        data_dir: PathBuf,
        witness_interval: Duration,
    ) -> Self {
        // Closed, until the first driver starts.
        let commands = watch::Sender::new(mpsc::channel(1).0);
        Self {
            membership,
            data_dir,
            witness_interval,
            commands,
            validators: Arc::default(),
            writer_lock: Arc::default(),
        }
    }
}

/// Notice from a validator that its content checks (gates) rejected a pattern (stored text) proposed for a vote.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct ProposalObjection {
    proposal: Digest,
    reason: String,
}

/// State of the consensus actor, rebuilt on restart.
#[derive(Debug)]
pub struct ConsensusActorState {
    /// Sequence number of the last decision on a proposal that this node made without a federation. Locked while the
    /// next decision is made, since the store accepts only consecutive numbers.
    last_height: Arc<Mutex<u64>>,
    driver: AbortOnDropHandle<Result<(), ActorError>>,
}

/// Actor that decides proposals, alone or by BFT consensus in a federation.
#[derive(Clone, Debug)]
pub struct ConsensusActor {
    /// Consensus state that survives actor restarts.
    pub shared: ConsensusSharedState,
    /// Signs proposals and decisions.
    pub identity: Addr<IdentityMsg>,
    /// Runs the gates on proposals.
    pub gates: GateRunner,
    /// Persists proposals and their outcomes.
    pub store: Arc<Store>,
    /// Retention limits for stored proposals.
    pub retention: ProposalRetentionLimits,
    /// The wall clock, in milliseconds since the Unix epoch: [`bizra_os::clock::now_ms`] outside tests.
    pub now_ms: fn() -> i64,
    /// Event bus for proposal and decision events.
    pub events: EventBus,
    /// Proposal and chain height metrics.
    pub meter: FederationMeter,
}

impl Actor for ConsensusActor {
    type Msg = ConsensusMsg;
    type State = ConsensusActorState;

    async fn start(&self) -> Result<Self::State, ActorError> {
        let height = self.store.run_blocking(Store::consensus_decision_counts).await?.height;
        self.meter.record_block_height(height);
        let (commands, receiver) = mpsc::channel(Self::MAILBOX_CAPACITY);
        self.shared.commands.send_replace(commands);
        let driver = bizra_os::task::spawn(ConsensusDriver::run(self.clone(), receiver));
        Ok(ConsensusActorState {
            last_height: Arc::new(Mutex::new(height)),
            driver: AbortOnDropHandle::new(driver),
        })
    }

    async fn check_health(&self, state: &mut Self::State) -> Result<(), ActorError> {
        if state.driver.is_finished() {
            (&mut state.driver).await??;
        }
        Ok(())
    }

    async fn handle(
        &self,
        message: ConsensusMsg,
        context: ActorMessageContext,
        state: &mut Self::State,
    ) -> Result<(), ActorError> {
        let (consensus, deadline) = (self.clone(), context.deadline());
        match message {
            ConsensusMsg::Propose { proposal, reply } => {
                let last_height = Arc::clone(&state.last_height);
                context.spawn_uncancellable(async move {
                    // Continues if the caller disconnects, so that a started proposal is always decided.
                    let record = consensus.propose(*proposal, &last_height, deadline).await;
                    if record.is_err() {
                        consensus.meter.record_proposal("failed");
                    }
                    reply.send(record);
                });
            }
            ConsensusMsg::Find { id, reply } => context.spawn(async move {
                reply.send(consensus.find_proposal(id).await);
            }),
            ConsensusMsg::List { mut page, reply } => context.spawn(async move {
                page.limit = page.limit.min(PAGE_MAX);
                let result =
                    consensus.store.run_blocking(move |store| store.proposals(&page)).await;
                reply.send(result.map_err(map_store_error));
            }),
            ConsensusMsg::Status { reply } => context.spawn(async move {
                reply.send(consensus.status(deadline).await);
            }),
            ConsensusMsg::Found {
                name,
                threshold,
                replaces_draft: may_sign_another_draft,
                reply,
            } => context.spawn_uncancellable(async move {
                reply.send(
                    consensus
                        .propose_genesis(name, threshold, may_sign_another_draft, deadline)
                        .await,
                );
            }),
            ConsensusMsg::SignDraft { id, replaces_draft: may_sign_another_draft, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(
                        consensus.sign_genesis_draft(id, may_sign_another_draft, deadline).await,
                    );
                })
            }
            ConsensusMsg::Back { motion, reply } => context.spawn_uncancellable(async move {
                reply.send(consensus.vote_for_motion(motion, deadline).await);
            }),
            ConsensusMsg::Resign { reply } => context.spawn_uncancellable(async move {
                reply.send(consensus.resign_as_validator(deadline).await);
            }),
            ConsensusMsg::Blocks { first: first_height, reply } => {
                context.spawn_blocking(reply, move || {
                    let store = consensus.store;
                    let page = store.consensus_state().and_then(|persisted| {
                        persisted.state.map_or(Ok(Vec::new()), |it| {
                            store.read_committed_block_page(it.federation, first_height)
                        })
                    });
                    page.map_err(map_store_error)
                })
            }
            ConsensusMsg::Witnessed { reply } => context.spawn_blocking(reply, move || {
                consensus
                    .store
                    .consensus_state()
                    .map(|persisted| persisted.witnessed)
                    .map_err(map_store_error)
            }),
            ConsensusMsg::Decisions { reply } => context.spawn(async move {
                reply.send(
                    consensus
                        .store
                        .run_blocking(Store::consensus_decision_counts)
                        .await
                        .map_err(map_store_error),
                );
            }),
        }
        Ok(())
    }
}

impl ConsensusActor {
    async fn propose(
        &self,
        proposal: PatternProposal,
        last_decision_height: &Mutex<u64>,
        deadline: Deadline,
    ) -> Result<RecordedProposal, ConsensusError> {
        let status = self.status(deadline).await?;
        // A proposal that this node committed alone is still new to a federation.
        let is_settled = |it: &RecordedProposal| {
            !status.is_federated()
                || it.federation_mode() == FederationMode::Federated
                || it.commit_height().is_none()
        };
        if let Some(existing) = self.find_proposal(proposal.id()).await?.filter(is_settled) {
            self.meter.record_proposal("repeated");
            return Ok(existing);
        }
        if self.store.database_copy_detected_ms().is_some() {
            // The original store may have decided differently at the next height, or may still do so.
            return Err(ConsensusError::DatabaseCopied);
        }
        let signed =
            self.sign(SignaturePurpose::Proposal, proposal.signing_bytes(), deadline).await?;
        let proposed_at_ms = (self.now_ms)();
        let (receipt, constitution) =
            self.run_gates(&proposal, signed.public_key, proposed_at_ms).await?;
        let rejection = gate_or_quorum_rejection(&receipt, &constitution)?;
        if let Some(code) = receipt.rejection_code()
            && proposal.pattern_id_fails_harm_scan()
        {
            // Not stored: the name would appear in listings of rejected proposals.
            let reason = receipt.rejection_reason().unwrap_or_default();
            return Err(ConsensusError::Refused { code, reason });
        }
        let build_record = |proposal, outcome| {
            Ok(RecordedProposal {
                proposal,
                proposer: signed.public_key,
                signature: signed.signature,
                proposed_at_ms,
                constitution: constitution.digest(),
                gate_receipt: record::canonicalize_gate_receipt(&receipt)
                    .map_err(unavailable_error)?,
                outcome,
            })
        };
        if let Some(outcome) = rejection {
            // Store only the hash of rejected content, which may be harmful or sensitive.
            let record = build_record(proposal.without_content(), outcome)?;
            return match self.persist(&record).await? {
                SaveProposalOutcome::Existing(existing) => Ok(*existing),
                SaveProposalOutcome::New | SaveProposalOutcome::Conflict(_) => Ok(record),
            };
        }
        if status.is_federated() {
            return Box::pin(self.propose_to_validators(
                build_record(proposal, ProposalOutcome::Expired)?,
                status,
                deadline,
            ))
            .await;
        }
        let lock_result = timeout_at(deadline.instant(), last_decision_height.lock()).await;
        let mut last_decision_height = lock_result
            .map_err(|_| unavailable_error("timed out waiting for earlier proposals"))?;
        // The loop terminates, because signing fails once the deadline has passed.
        loop {
            let (height, id, digest) =
                (*last_decision_height + 1, proposal.id(), constitution.digest());
            let build_decision = |key| {
                ProposalDecision::new(height, id, digest, proposed_at_ms, key)
                    .map_err(unavailable_error)
            };
            let certificate =
                self.sign_proposal_decision(build_decision, signed.public_key, deadline).await?;
            let record = build_record(
                proposal.clone(),
                ProposalOutcome::CommittedSolo(Box::new(certificate)),
            )?;
            match self.persist(&record).await? {
                SaveProposalOutcome::New => {
                    *last_decision_height = height;
                    return Ok(record);
                }
                SaveProposalOutcome::Existing(existing) => return Ok(*existing),
                SaveProposalOutcome::Conflict(stored_height) => {
                    *last_decision_height = stored_height
                }
            }
        }
    }

    async fn propose_to_validators(
        &self,
        record: RecordedProposal,
        status: ChainStatus,
        deadline: Deadline,
    ) -> Result<RecordedProposal, ConsensusError> {
        if !status.is_validator() || status.constitution != Some(record.constitution) {
            return Err(ConsensusError::Conflict(status.summary));
        }
        let (votes, count) = (status.quorum, status.validators.len());
        if let Some(rule) = self.gates.constitution().first_violated_quorum_rule(votes, count) {
            return Err(ConsensusError::Conflict(format!(
                "the quorum is {votes} votes of {count}, but rule {} of the constitution requires more",
                rule.id
            )));
        }
        if let Some(ProposalObjection { reason, .. }) = self
            .submit_transaction_and_wait(TransactionPayload::Pattern((&record).into()), deadline)
            .await?
        {
            // Not stored: the validators may accept it later.
            self.meter.record_proposal("rejected");
            let reason = format!(
                "too many validators rejected the proposal; one gave this reason: {reason:.300}"
            );
            let outcome =
                ProposalOutcome::Rejected { code: "RejectByValidators".to_owned(), reason };
            return Ok(RecordedProposal { outcome, ..record });
        }
        self.find_proposal(record.id())
            .await?
            .ok_or_else(|| unavailable_error("the proposal record is no longer stored"))
    }

    /// Sends a command to the consensus driver task. If that task stops, retries with the one that the restarted actor
    /// spawns.
    async fn call_driver<T>(
        &self,
        deadline: Deadline,
        make_command: impl Fn(oneshot::Sender<T>) -> ConsensusDriverCommand,
    ) -> Result<T, ConsensusError> {
        let call = async {
            let mut drivers = self.shared.commands.subscribe();
            loop {
                let (reply, receiver) = oneshot::channel();
                let driver = drivers.borrow_and_update().clone();
                if driver.send(make_command(reply)).await.is_err() {
                    let _ = drivers.changed().await;
                }
                if let Ok(response) = receiver.await {
                    return response;
                }
            }
        };
        timeout_at(deadline.instant(), call)
            .await
            .map_err(|_| unavailable_error("the consensus driver is not responding"))
    }

    async fn status(&self, deadline: Deadline) -> Result<ChainStatus, ConsensusError> {
        self.call_driver(deadline, ConsensusDriverCommand::Status).await
    }

    /// Submits an operation and waits until it is committed in a block (`None`) or too many validators object (`Some`).
    async fn submit_transaction_and_wait(
        &self,
        operation: TransactionPayload,
        deadline: Deadline,
    ) -> Result<Option<ProposalObjection>, ConsensusError> {
        let submit = |reply| ConsensusDriverCommand::Submit(Box::new(operation.clone()), reply);
        match self.call_driver(deadline.earlier_by(DEADLINE_MARGIN), submit).await {
            Ok(outcome) => outcome,
            Err(_) => Err(ConsensusError::Undecided(self.status(deadline).await?.summary)),
        }
    }

    /// Runs this node's content checks (gates) on the patterns that `transactions` propose. Fails immediately if
    /// `sender` is not a consensus validator.
    async fn check_transactions(
        &self,
        sender: PublicKey,
        transactions: &[Transaction],
    ) -> Result<(), Option<ProposalObjection>> {
        for (author, pattern) in
            transactions.iter().filter_map(|it| Some((it.author, it.pattern_proposal()?)))
        {
            if transactions.len() > MEMBERS_MAX || !self.shared.validators.load().contains(&sender)
            {
                return Err(None);
            }
            let proposal = pattern.parse_proposal().map_err(|_| None)?;
            let gate_result = self.run_gates(&proposal, author, (self.now_ms)()).await;
            let rejection = gate_result.and_then(|(receipt, constitution)| {
                gate_or_quorum_rejection(&receipt, &constitution)
            });
            if let Some(ProposalOutcome::Rejected { reason, .. }) = rejection.map_err(|_| None)? {
                return Err(Some(ProposalObjection { proposal: proposal.id().0.into(), reason }));
            }
        }
        Ok(())
    }

    /// Runs the gates on a proposal, with `proposer` as its sender.
    async fn run_gates(
        &self,
        proposal: &PatternProposal,
        proposer: PublicKey,
        now_ms: i64,
    ) -> Result<(GateCheckReceipt, Arc<Constitution>), ConsensusError> {
        let action = FateProposedAction {
            signer: Some(proposer),
            known_keys: Some(vec![proposer]),
            receipt_ready: Some(self.store.current_write_error().is_none()),
            inputs: Some(Digest::from(proposal.id().0)),
            ..FateProposedAction::default()
        };
        let metadata = ContentMetadata {
            sender: Some(proposer),
            action: Some(action),
            ..ContentMetadata::default()
        };
        let input = GateInput {
            content_type: ContentType::Json,
            metadata: Some(Box::new(metadata)),
            ..GateInput::from_plain_text(proposal.to_gate_input_json().map_err(unavailable_error)?)
        };
        let context = GateContext { now_ms, reputation: Reputation::FULL };
        let evaluator = self.gates.evaluator(GateProfile::Proposal, context);
        let receipt = evaluator.check_one(input).await;
        Ok((receipt, Arc::clone(evaluator.constitution())))
    }

    /// Builds a proposal decision with `build_decision_for_key` and signs it with the node's active key. If the active
    /// key is no longer `key`, the decision is rebuilt for the new one.
    async fn sign_proposal_decision(
        &self,
        build_decision_for_key: impl Fn(PublicKey) -> Result<ProposalDecision, ConsensusError>,
        mut key: PublicKey,
        deadline: Deadline,
    ) -> Result<SignedProposalDecision, ConsensusError> {
        loop {
            let decision = build_decision_for_key(key)?;
            let statement = decision.signing_bytes().map_err(unavailable_error)?;
            let signed = self.sign(SignaturePurpose::Vote, &statement, deadline).await?;
            if signed.public_key == key {
                return decision
                    .with_verified_signature(signed.signature)
                    .map_err(unavailable_error);
            }
            key = signed.public_key;
        }
    }

    async fn sign(
        &self,
        purpose: SignaturePurpose,
        message: &[u8],
        deadline: Deadline,
    ) -> Result<SignatureWithSigner, ConsensusError> {
        let messages = vec![Bytes::copy_from_slice(message)];
        let signed =
            self.identity.sign(deadline, purpose, messages).await.map_err(unavailable_error)?;
        let signed = signed.map_err(unavailable_error)?.into_iter().next();
        signed.ok_or_else(|| unavailable_error("identity actor returned no signature"))
    }

    async fn find_proposal(
        &self,
        id: ProposalId,
    ) -> Result<Option<RecordedProposal>, ConsensusError> {
        self.store.run_blocking(move |store| store.find_proposal(id)).await.map_err(map_store_error)
    }

    /// Persists a proposal record and, once it is durable, publishes its outcome.
    async fn persist(
        &self,
        record: &RecordedProposal,
    ) -> Result<SaveProposalOutcome, ConsensusError> {
        let outcome =
            self.store.save_proposal(record, self.retention).await.map_err(map_store_error)?;
        if outcome != SaveProposalOutcome::New {
            return Ok(outcome);
        }
        let (status, height, proposal_id) =
            (record.status(), record.commit_height(), record.id().to_string());
        self.meter.record_proposal(status);
        debug!(actor = NAME, proposal = proposal_id, status, height, "proposal decided");
        if let Some(height) = height {
            self.meter.record_block_height(height);
            let pattern_id = record.proposal.pattern_id().to_owned();
            let proposal_id = proposal_id.clone();
            let proposed = ConsensusEvent::Proposal { proposal_id, pattern_id };
            self.events.publish(Event::Consensus(proposed));
        }
        let decided = ConsensusEvent::Decided { proposal_id, status, height };
        self.events.publish(Event::Consensus(decided));
        Ok(outcome)
    }
}

/// Returns the rejection to record if a proposal failed the content checks in `receipt` or a quorum rule of the
/// constitution (policy file); `None` if it passed. A temporary failure is returned as an error instead, so that the
/// proposal can be retried.
fn gate_or_quorum_rejection(
    receipt: &GateCheckReceipt,
    constitution: &Constitution,
) -> Result<Option<ProposalOutcome>, ConsensusError> {
    let reason = receipt.rejection_reason().unwrap_or_default();
    match receipt.rejection_code() {
        None if receipt.passed() => Ok(constitution.first_violated_quorum_rule(1, 1).map(|rule| {
            let reason = format!(
                "{}: this quorum rule requires more approval than this node's own vote provides",
                rule.name
            );
            ProposalOutcome::Rejected { code: rule.id.clone(), reason }
        })),
        None | Some(RejectCode::RejectQuota | RejectCode::RejectTimeout) => {
            Err(unavailable_error(format!("the gates did not complete: {reason}")))
        }
        Some(RejectCode::RejectInternal) => Err(unavailable_error(reason)),
        Some(code) if code.is_retryable() => Err(ConsensusError::Refused { code, reason }),
        Some(code) => {
            Ok(Some(ProposalOutcome::Rejected { code: code.as_str().to_owned(), reason }))
        }
    }
}

fn map_store_error(error: StoreError) -> ConsensusError {
    match error {
        StoreError::DiskFull { .. } => ConsensusError::DiskFull(error.to_string()),
        error => unavailable_error(error),
    }
}

fn unavailable_error(error: impl std::fmt::Display) -> ConsensusError {
    ConsensusError::Unavailable(error.to_string())
}
