//! I/O driver that connects the sans-I/O replica to a clock, the store and the network. A failed write stops the driver
//! before anything is sent, and the restarted actor recovers from disk.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bizra_consensus::{ClockReading, Replica, ReplicaEffects, ReplicaMessage};
use bizra_domain::chain::{
    BlockchainState, CommittedBlock, Equivocation, SignedGenesis, TransactionPayload, Validator,
    VoteOrProposal, max_faulty_validators,
};
use bizra_gates::constitution::document::Penalty;
use bizra_gates::score::Score;
use bizra_os::private_file;
use bizra_p2p::membership::MembershipSnapshot;
use bizra_proof::digest::Digest;
use bizra_proof::identity::PublicKey;
use bizra_store::{KeyValueWriteBatch, PersistedConsensusState, Store};
use tokio::sync::{OwnedMutexGuard, mpsc, oneshot};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tracing::{info, warn};

use crate::actor::{ActorError, run_blocking};
use crate::actors::consensus::transport::{
    ChainMessage, ConsensusPeerStreams, InboundChainMessage,
};
use crate::actors::consensus::{ConsensusActor, NAME, ProposalObjection};
use crate::messages::consensus::{ChainStatus, ConsensusError};
use crate::messages::event::{ConsensusEvent, Event};

mod status;
mod witness;

/// Interval between status messages to each member.
const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum number of inbound messages processed per batched disk write.
const INBOUND_BATCH_MAX: usize = 32;
const LAST_VOTE_FILE_BYTES_MAX: usize = 4096;

/// Command from the consensus actor to its driver.
#[derive(Debug)]
pub(super) enum ConsensusDriverCommand {
    Status(oneshot::Sender<ChainStatus>),
    /// Adopts a genesis document (the federation's initial validator set) that this node has signed.
    AdoptGenesis(Box<SignedGenesis>, oneshot::Sender<Result<(), ConsensusError>>),
    /// Proposes an operation for inclusion in a block, for as long as the caller waits.
    Submit(Box<TransactionPayload>, SubmitReply),
}

/// Reply channel of a submission: `None` once a block contains the operation, or an objection if too many validators
/// reject it.
type SubmitReply = oneshot::Sender<Result<Option<ProposalObjection>, ConsensusError>>;

#[derive(Debug)]
struct PendingTransactionSubmission {
    operation: TransactionPayload,
    reply: SubmitReply,
    objectors: BTreeSet<PublicKey>,
}

pub(super) struct ConsensusDriver {
    actor: ConsensusActor,
    /// Lock guard shared by the driver's pending disk writes, so that after an actor restart the new driver waits for them.
    writer_lock: Arc<OwnedMutexGuard<()>>,
    started_at: Instant,
    /// Latest snapshot of the federation's members, with its handle to the peer-to-peer network removed.
    membership: Option<MembershipSnapshot>,
    streams: ConsensusPeerStreams,
    persisted: PersistedConsensusState,
    replica: Option<Replica>,
    wal_entries: usize,
    /// Operations waiting to be included in a block, bounded by the mailbox capacity. Only the first is proposed at a
    /// time.
    submissions: VecDeque<PendingTransactionSubmission>,
    /// Draft of the genesis document (initial validator set) that each member signed, until the federation is founded.
    drafts: BTreeMap<PublicKey, SignedGenesis>,
    /// Latest block height reported by each member, and when it was received.
    heights: BTreeMap<PublicKey, (u64, Instant)>,
    /// Members that are not on this node's chain: they follow another genesis document, or none.
    off_chain_members: BTreeSet<PublicKey>,
    witnessing: witness::CheckpointCosigningState,
}

impl ConsensusDriver {
    /// Runs the consensus driver's event loop. Returns only on a storage error.
    pub(super) async fn run(
        actor: ConsensusActor,
        mut command_receiver: mpsc::Receiver<ConsensusDriverCommand>,
    ) -> Result<(), ActorError> {
        let shared = actor.shared.clone();
        let writer_lock = Arc::new(Arc::clone(&shared.writer_lock).lock_owned().await);
        let mut membership_receiver = shared.membership.subscribe();
        if membership_receiver.borrow().is_some() {
            // Flush first, so that writes queued before an actor restart are read too.
            actor.store.flush().await?;
        }
        let persisted = actor.store.run_blocking(Store::consensus_state).await?;
        let mut driver = Self {
            actor,
            writer_lock,
            started_at: Instant::now(),
            membership: None,
            streams: ConsensusPeerStreams::default(),
            persisted,
            replica: None,
            wal_entries: 0,
            submissions: VecDeque::new(),
            drafts: BTreeMap::new(),
            heights: BTreeMap::new(),
            off_chain_members: BTreeSet::new(),
            witnessing: witness::CheckpointCosigningState::default(),
        };
        let (inbound_sender, mut inbound_receiver) = mpsc::channel(INBOUND_BATCH_MAX);
        let (mut heartbeat, mut inbound_batch) = (interval(HEARTBEAT_INTERVAL), Vec::new());
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        membership_receiver.mark_changed();
        loop {
            let wake_ms = driver.replica.as_ref().map(Replica::next_deadline_ms);
            let wake_at = driver.started_at + Duration::from_millis(wake_ms.unwrap_or_default());
            tokio::select! {
                biased;
                _ = membership_receiver.changed() => {
                    let Some(membership) = membership_receiver.borrow_and_update().clone() else { continue };
                    driver.streams.apply_membership_change(&driver.actor, &membership, &inbound_sender);
                    let mut membership = membership;
                    membership.network = None;
                    driver.on_membership_change(membership).await?;
                }
                _ = heartbeat.tick(), if driver.persisted.genesis.is_some() => driver.send_heartbeats().await?,
                Some(command) = command_receiver.recv() => driver.handle_command(command).await?,
                _ = inbound_receiver.recv_many(&mut inbound_batch, INBOUND_BATCH_MAX) => {
                    for message in inbound_batch.drain(..) {
                        driver.handle_peer_message(message).await?;
                    }
                }
                () = sleep_until(wake_at), if wake_ms.is_some() => {}
            }
            while driver.advance_consensus_and_propose_next().await? {}
        }
    }

    fn now(&self) -> ClockReading {
        let monotonic_ms = u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        ClockReading { wall_ms: (self.actor.now_ms)(), monotonic_ms }
    }

    fn federation_id(&self) -> Option<Digest> {
        Some(self.persisted.state.as_ref()?.federation)
    }

    fn own_public_key(&self) -> Option<PublicKey> {
        Some(*self.membership.as_ref()?.key.public_key())
    }

    fn send(&self, to: Option<PublicKey>, message: ChainMessage) {
        self.streams.send(to, &(self.federation_id(), message));
    }

    fn send_genesis(&self, to: Option<PublicKey>) {
        if let Some(genesis) = self.persisted.genesis.clone() {
            self.send(to, ChainMessage::Genesis(Box::new(genesis)));
        }
    }

    async fn persist_with_consensus_state(
        &self,
        mut batch: KeyValueWriteBatch,
    ) -> Result<(), ActorError> {
        batch.put_consensus_state(&self.persisted);
        Ok(self.actor.store.write_rows(batch).await?)
    }

    async fn on_membership_change(
        &mut self,
        membership: MembershipSnapshot,
    ) -> Result<(), ActorError> {
        if membership.epoch != self.persisted.term {
            // Keep the blocks and the last-vote file, in case the node rejoins that federation.
            self.persisted = PersistedConsensusState {
                term: membership.epoch,
                ..PersistedConsensusState::default()
            };
            (self.replica, self.witnessing) = (None, witness::CheckpointCosigningState::default());
            self.submissions.clear();
            let mut batch = KeyValueWriteBatch::default();
            batch.clear_consensus_wal();
            self.persist_with_consensus_state(batch).await?;
        }
        self.membership = Some(membership);
        let members = self.streams.members();
        self.drafts.retain(|member, _| members.contains(member));
        self.off_chain_members.retain(|member| members.contains(member));
        self.heights.retain(|member, _| members.contains(member));
        self.start_replica().await
    }

    async fn start_replica(&mut self) -> Result<(), ActorError> {
        let (Some(membership), Some(state), None) =
            (&self.membership, &self.persisted.state, &self.replica)
        else {
            return Ok(());
        };
        if self.actor.store.database_copy_detected_ms().is_some() {
            return Ok(());
        }
        let path = self.actor.shared.data_dir.join(last_vote_file_name(state.federation));
        let display_path = path.display().to_string();
        let corruption_error = |error| {
            format!(
                "{display_path} is damaged ({error}). It is safe to remove unless an older node.redb was also restored"
            )
        };
        let last_vote =
            match run_blocking(move || private_file::read(&path, LAST_VOTE_FILE_BYTES_MAX)).await {
                Err(error) if error.is_not_found() => None,
                result => Some(
                    serde_json::from_slice::<VoteOrProposal>(&result?).map_err(corruption_error)?,
                ),
            };
        let last_vote = last_vote.filter(|vote| vote.validator == *membership.key.public_key());
        let wal = self.actor.store.run_blocking(Store::consensus_wal).await?;
        self.wal_entries = wal.len();
        self.actor.meter.record_block_height(state.height);
        self.actor.shared.validators.store(state.validator_keys().into());
        self.replica =
            Some(Replica::new(Arc::clone(&membership.key), state.clone(), wal, last_vote));
        Ok(())
    }

    async fn send_heartbeats(&mut self) -> Result<(), ActorError> {
        let Some(replica) = &self.replica else {
            self.send_genesis(None);
            return Ok(());
        };
        for member in self.streams.members() {
            self.send(
                Some(member),
                ChainMessage::Replica(Box::new(replica.status_message_for(&member))),
            );
        }
        self.request_checkpoint_cosignatures().await
    }

    async fn handle_command(&mut self, command: ConsensusDriverCommand) -> Result<(), ActorError> {
        match command {
            ConsensusDriverCommand::Status(reply) => drop(reply.send(self.status())),
            ConsensusDriverCommand::Submit(_, reply) if self.replica.is_none() => {
                drop(reply.send(Err(ConsensusError::Conflict(self.status().summary))));
            }
            ConsensusDriverCommand::Submit(operation, reply) => self.submit(*operation, reply),
            ConsensusDriverCommand::AdoptGenesis(signed, reply)
                if self.persisted.state.is_some() && !self.matches_adopted_genesis(&signed) =>
            {
                let reason =
                    "this federation is already founded, and its genesis document cannot change";
                drop(reply.send(Err(ConsensusError::Conflict(reason.to_owned()))));
            }
            ConsensusDriverCommand::AdoptGenesis(signed, reply) => {
                self.adopt_genesis(&signed).await?;
                drop(reply.send(Ok(())));
            }
        }
        Ok(())
    }

    fn submit(&mut self, operation: TransactionPayload, reply: SubmitReply) {
        self.submissions.push_back(PendingTransactionSubmission {
            operation,
            reply,
            objectors: BTreeSet::new(),
        });
    }

    fn matches_adopted_genesis(&self, signed: &SignedGenesis) -> bool {
        self.persisted.genesis.as_ref().is_some_and(|adopted| adopted.genesis == signed.genesis)
    }

    /// Stores a genesis document (the initial validator set), or adds its signatures to the stored copy. Starts the
    /// federation's blockchain once enough validators have signed.
    async fn adopt_genesis(&mut self, signed: &SignedGenesis) -> Result<(), ActorError> {
        let unsigned_copy =
            || SignedGenesis { genesis: signed.genesis.clone(), signatures: BTreeMap::new() };
        let mut merged = self
            .persisted
            .genesis
            .clone()
            .filter(|_| self.matches_adopted_genesis(signed))
            .unwrap_or_else(unsigned_copy);
        merged.merge(signed);
        if self.persisted.genesis.as_ref() == Some(&merged) {
            return Ok(());
        }
        if let (None, Ok(state)) = (&self.persisted.state, BlockchainState::from_genesis(&merged)) {
            info!(actor = NAME, federation = %state.federation, "federation founded");
            self.persisted.state = Some(state);
            self.drafts.clear();
        }
        self.persisted.genesis = Some(merged);
        self.persist_with_consensus_state(KeyValueWriteBatch::default()).await?;
        self.send_genesis(None);
        self.start_replica().await
    }

    /// Whether `signed` is the genesis document (initial validator set) whose id was in this node's invitation.
    /// Counting its signatures instead would allow a Sybil attack, since one member can invite any number of others.
    fn is_genesis_named_in_invitation(&self, signed: &SignedGenesis) -> bool {
        self.membership
            .as_ref()
            .and_then(|membership| membership.invited_genesis_id)
            .is_some_and(|id| signed.verify() == Ok(id))
    }

    async fn handle_peer_message(
        &mut self,
        inbound: InboundChainMessage,
    ) -> Result<(), ActorError> {
        let InboundChainMessage { from, message: (peer_federation, message), gate_result } =
            inbound;
        if !self.streams.members().contains(&from) {
            return Ok(());
        }
        let (own_federation, now) = (self.federation_id(), self.now());
        if own_federation == peer_federation {
            self.off_chain_members.remove(&from);
        } else {
            self.off_chain_members.insert(from);
        }
        match message {
            ChainMessage::Genesis(signed) => {
                if self.matches_adopted_genesis(&signed)
                    || own_federation.is_none() && self.is_genesis_named_in_invitation(&signed)
                {
                    self.adopt_genesis(&signed).await?;
                } else if own_federation.is_none() && !signed.signers().is_empty() {
                    self.drafts.insert(from, *signed);
                }
            }
            ChainMessage::WantGenesis => self.send_genesis(Some(from)),
            _ if own_federation.is_none() => self.send(Some(from), ChainMessage::WantGenesis),
            _ if own_federation != peer_federation => {}
            ChainMessage::Replica(message) => {
                match (&*message, &gate_result) {
                    (ReplicaMessage::Status { height, .. }, _) => {
                        _ = self.heights.insert(from, (*height, Instant::now()))
                    }
                    (ReplicaMessage::Transaction(_), Err(Some(it))) => {
                        self.send(Some(from), ChainMessage::Objection(it.clone()))
                    }
                    _ => {}
                }
                if let Some(replica) = &mut self.replica {
                    replica.handle_peer_message(now, from, *message, gate_result.is_ok());
                }
            }
            ChainMessage::Objection(objection) => self.record_objection(from, objection),
            ChainMessage::WantCosignature(origin) => self.send_cosignature(from, &origin),
            ChainMessage::Cosignature(line) => self.add_cosignature(from, &line).await?,
        }
        Ok(())
    }

    /// Counts a validator's rejection of the proposed pattern, and fails the proposal once the remaining validators
    /// cannot form a quorum.
    fn record_objection(&mut self, from: PublicKey, objection: ProposalObjection) {
        let (Some(state), Some(first)) = (&self.persisted.state, self.submissions.front_mut())
        else {
            return;
        };
        let TransactionPayload::Pattern(pattern) = &first.operation else { return };
        let is_same_proposal =
            pattern.parse_proposal().is_ok_and(|it| Digest::from(it.id().0) == objection.proposal);
        first
            .objectors
            .extend(state.validator(&from).filter(|_| is_same_proposal).map(|it| it.key));
        if first.objectors.len() > max_faulty_validators(state.validators.len())
            && let Some(first) = self.submissions.pop_front()
        {
            drop(first.reply.send(Ok(Some(objection))));
        }
    }

    /// Advances the consensus state machine, performs the sends and writes that it requests, and proposes the first
    /// queued transaction. Returns `true` if the proposed transaction changed, in which case the caller must call
    /// again.
    async fn advance_consensus_and_propose_next(&mut self) -> Result<bool, ActorError> {
        let now = self.now();
        let Some(replica) = &mut self.replica else { return Ok(false) };
        let effects = replica.poll(now);
        if !effects.blocks.is_empty() {
            self.persisted.state = Some(replica.chain().clone());
            self.actor.shared.validators.store(replica.chain().validator_keys().into());
        }
        self.apply_effects(effects).await?;

        let Some(replica) = &mut self.replica else { return Ok(false) };
        self.submissions.retain(|it| !it.reply.is_closed());
        match self.submissions.front().map(|first| &first.operation) {
            next_operation if next_operation == replica.own_pending_payload() => {
                return Ok(false);
            }
            None => replica.withdraw_own_transaction(),
            Some(next_operation) => {
                if let Err(error) = replica.submit(next_operation.clone())
                    && let Some(first) = self.submissions.pop_front()
                {
                    drop(first.reply.send(Err(ConsensusError::Conflict(error.to_string()))));
                }
            }
        }
        Ok(true)
    }

    async fn apply_effects(&mut self, effects: ReplicaEffects) -> Result<(), ActorError> {
        let ReplicaEffects {
            blocks,
            wal,
            last_signed: last_vote,
            messages,
            block_requests,
            evidence,
        } = effects;
        let Some(federation) = self.federation_id() else { return Ok(()) };
        // Write records before blocks: after a crash in between, the block is received again along with its records.
        for record in blocks.iter().flat_map(CommittedBlock::proposal_records).collect::<Vec<_>>() {
            self.actor.persist(&record).await?;
        }
        let mut batch = KeyValueWriteBatch::default();
        if !blocks.is_empty() {
            blocks.iter().for_each(|block| batch.put_block(block));
            batch.put_consensus_state(&self.persisted);
            batch.clear_consensus_wal();
            self.wal_entries = 0;
        }
        if !wal.is_empty() {
            batch.append_consensus_wal(self.wal_entries, &wal);
            self.wal_entries += wal.len();
        }
        self.actor.store.write_rows(batch).await?;
        if let Some(last_vote) = last_vote {
            let (writer_lock, dir) =
                (Arc::clone(&self.writer_lock), self.actor.shared.data_dir.clone());
            let json = serde_json::to_vec(&last_vote)?;
            run_blocking(move || {
                let _writer_lock = writer_lock;
                private_file::write(&dir, &last_vote_file_name(federation), &json)
            })
            .await?;
        }
        for (to, message) in messages {
            self.send(to, ChainMessage::Replica(Box::new(message)));
        }
        // Send one page per member, however often it asked.
        for (to, first_height) in BTreeMap::from_iter(block_requests) {
            let page = self
                .actor
                .store
                .run_blocking(move |store| {
                    store.read_committed_block_page(federation, first_height)
                })
                .await?;
            self.send(Some(to), ChainMessage::Replica(Box::new(ReplicaMessage::Blocks(page))));
        }
        blocks.iter().for_each(|block| self.on_block_decided(block));
        for evidence in evidence {
            self.record_equivocation(evidence).await?;
        }
        Ok(())
    }

    fn on_block_decided(&mut self, CommittedBlock { certificate, transactions }: &CommittedBlock) {
        let (height, round, own_key) =
            (certificate.header.height, certificate.round, self.own_public_key());
        self.actor.meter.record_block_height(height);
        self.actor.events.publish(Event::Consensus(ConsensusEvent::Block { height, round }));
        let Some(own_transaction) = transactions.iter().find(|it| Some(it.author) == own_key)
        else {
            return;
        };
        for submission in std::mem::take(&mut self.submissions) {
            if submission.operation == own_transaction.operation {
                drop(submission.reply.send(Ok(None)));
            } else {
                self.submissions.push_back(submission);
            }
        }
    }

    /// Stores evidence of equivocation and zeroes the validator's reputation. Expelling it is left to the operators.
    async fn record_equivocation(&mut self, evidence: Equivocation) -> Result<(), ActorError> {
        let key = evidence.validator();
        if self.persisted.evidence.iter().any(|existing| existing.validator() == key) {
            return Ok(());
        }
        if let Some(Validator { identity, name, .. }) =
            self.actor.members_as_validators().into_iter().find(|it| it.key == key)
        {
            let ConsensusActor { store, gates, events, now_ms, .. } = &self.actor;
            warn!(
                actor = NAME,
                name,
                "validator equivocated: it signed two conflicting votes for the same consensus step"
            );
            let (full_penalty, trust_policy) =
                (Penalty::Trust { amount: Score::ONE }, gates.constitution().document().trust);
            store
                .penalize(*identity.as_bytes(), vec![full_penalty], trust_policy, now_ms())
                .await?;
            let node_id = identity.node_id().to_hex();
            events.publish(Event::Consensus(ConsensusEvent::Equivocated { node_id, name }));
        }
        self.persisted.evidence.push(evidence);
        self.persist_with_consensus_state(KeyValueWriteBatch::default()).await
    }
}

/// Returns the name of the file that records this validator's last vote, to prevent double signing. The file is outside the
/// database, so that restoring an older database does not roll it back.
fn last_vote_file_name(federation: Digest) -> String {
    format!("last-vote-{:.16}.json", federation.to_hex())
}
