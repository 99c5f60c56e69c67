//! Consensus replica: one federation member's consensus state machine, which runs from block to block.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fmt;
use std::mem::take;
use std::sync::Arc;

use bizra_domain::chain::{
    Block, BlockchainState, CLOCK_AHEAD_MS_MAX, ChainError, CommitCertificate, CommittedBlock,
    Equivocation, SignedVoteOrProposal, Transaction, TransactionPayload, VoteOrProposal, quorum,
};
use bizra_proof::identity::{NodeKey, PublicKey};

use crate::rounds::{VotingRounds, WalEntry, signed_messages_in_wal};
use crate::{ClockReading, ReplicaEffects, ReplicaMessage};

/// Interval for resending consensus messages that peers may have missed, in milliseconds.
const REBROADCAST_INTERVAL_MS: u64 = 500;
/// Maximum buffered messages per validator. A replica that is further behind fetches blocks instead.
const BUFFERED_MAX: usize = 16;
/// Refill rate of the quota on the data that one validator may add to the blockchain, in milliseconds per byte. This
/// allows 21 MB a day, with a burst of 8 MiB. The quota exists because blocks are never deleted.
const QUOTA_MS_PER_BYTE: i64 = 4;
const QUOTA_BURST_MS: i64 = (8 << 20) * QUOTA_MS_PER_BYTE;

/// Cooldown after an empty block, in milliseconds. During it, voting on a new block starts only if a transaction is
/// pending, so that a malicious validator cannot fill the blockchain with empty blocks.
const COOLDOWN_MS: u64 = 10_000;

/// One node's consensus state machine: follows the chain of blocks, and votes on the next one if the node is a
/// validator.
pub struct Replica {
    key: Arc<NodeKey>,
    chain: BlockchainState,
    now: ClockReading,
    /// Voting rounds for the next block; `None` while there is nothing to decide or the replica must not vote.
    rounds: Option<VotingRounds>,
    /// Write-ahead log recovered after a restart, held until voting on the next block resumes.
    wal: Vec<WalEntry>,
    /// Double-sign guard: the latest vote or proposal known to be signed with this replica's key.
    last_signed: Option<VoteOrProposal>,
    /// Block height up to which the replica does not vote, and the reason.
    abstention: Option<(u64, String)>,
    /// Validators whose status message has been received since this replica started.
    status_received: BTreeSet<PublicKey>,
    /// Latest vote or proposal seen from each validator.
    last_seen: BTreeMap<PublicKey, SignedVoteOrProposal>,
    equivocators: BTreeSet<PublicKey>,
    /// Validated transactions that wait for inclusion in a block, at most one per submitting validator.
    mempool: BTreeMap<PublicKey, Transaction>,
    /// Unprocessed messages by sender, each with whether its transactions passed this node's own checks.
    inbox: BTreeMap<PublicKey, VecDeque<(ReplicaMessage, bool)>>,
    rebroadcast_at_ms: u64,
    /// Rate limiter state (GCRA) for the bytes that each validator adds to the blockchain: the Unix time, in
    /// milliseconds, at which its quota is full again.
    quota_restored_ms: BTreeMap<PublicKey, i64>,
    cooldown_until_ms: u64,
    effects: ReplicaEffects,
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").field("height", &self.chain.height).finish_non_exhaustive()
    }
}

impl Replica {
    /// Creates a replica from the state persisted through earlier [`ReplicaEffects`].
    pub fn new(
        key: Arc<NodeKey>,
        chain: BlockchainState,
        wal: Vec<WalEntry>,
        last_signed_ballot: Option<VoteOrProposal>,
    ) -> Self {
        let mut replica = Self {
            key,
            chain,
            now: ClockReading::default(),
            rounds: None,
            last_signed: signed_messages_in_wal(&wal).last(),
            wal,
            abstention: None,
            status_received: BTreeSet::new(),
            last_seen: BTreeMap::new(),
            equivocators: BTreeSet::new(),
            mempool: BTreeMap::new(),
            inbox: BTreeMap::new(),
            rebroadcast_at_ms: 0,
            quota_restored_ms: BTreeMap::new(),
            cooldown_until_ms: 0,
            effects: ReplicaEffects::default(),
        };
        last_signed_ballot
            .into_iter()
            .for_each(|ballot| replica.abstain_if_signing_state_lost(ballot));
        // A crash may have come between writing the WAL and `last_signed`. Persist the latter now, because the WAL's
        // votes will be resent.
        replica.effects.last_signed =
            replica.last_signed.filter(|last| Some(*last) != last_signed_ballot);
        replica
    }

    /// Returns the committed chain state.
    pub fn chain(&self) -> &BlockchainState {
        &self.chain
    }

    /// Returns the reason why this validator does not vote on the next block, if it abstains.
    pub fn abstention_reason(&self) -> Option<&str> {
        let (height, reason) = self.abstention.as_ref()?;
        (*height > self.chain.height).then_some(reason)
    }

    /// Returns the operation that this node submitted for the next block. It is resubmitted until a block includes or
    /// invalidates it.
    pub fn own_pending_payload(&self) -> Option<&TransactionPayload> {
        Some(&self.mempool.get(self.key.public_key())?.operation)
    }

    /// Submits an operation for the next block, replacing any pending one.
    ///
    /// # Errors
    /// When the operation violates the chain's rules, or this node has exhausted its block space quota.
    pub fn submit(&mut self, operation: TransactionPayload) -> Result<(), ChainError> {
        let (chain, own_key) = (&self.chain, *self.key.public_key());
        chain.check_transaction_payload(&own_key, &operation)?;
        if !self.is_within_chain_growth_quota(&own_key) {
            return Err(ChainError::Rule(
                "this node has exhausted its block space quota; try again in a few minutes"
                    .to_owned(),
            ));
        }
        let transaction =
            Transaction::sign(chain.federation, chain.height + 1, operation, &self.key)?;
        self.mempool.insert(own_key, transaction.clone());
        self.effects.messages.push((None, ReplicaMessage::Transaction(Box::new(transaction))));
        Ok(())
    }

    /// Withdraws the pending operation. Validators that already received it may still include it in the next block.
    pub fn withdraw_own_transaction(&mut self) {
        self.mempool.remove(self.key.public_key());
    }

    /// Builds the status message for `member`. Send it at least once a second, so that neither side falls behind.
    pub fn status_message_for(&self, member: &PublicKey) -> ReplicaMessage {
        ReplicaMessage::Status {
            height: self.chain.height,
            receiver_last_signed: self.last_seen.get(member).copied(),
        }
    }

    /// Handles a consensus message from a member. `transactions_passed_local_checks` is whether this node approves of
    /// the message's [transactions](ReplicaMessage::transactions), which must also satisfy the chain's rules.
    pub fn handle_peer_message(
        &mut self,
        now: ClockReading,
        from: PublicKey,
        message: ReplicaMessage,
        transactions_passed_local_checks: bool,
    ) {
        let (height, is_validator) = (self.chain.height, self.chain.validator(&from).is_some());
        match message {
            ReplicaMessage::Status { height: peer_height, receiver_last_signed } => {
                if let Some(signed) = receiver_last_signed
                    && signed.ballot.validator == *self.key.public_key()
                    && self.is_newer_than_last_signed(&signed.ballot)
                    && signed.is_valid(self.chain.federation)
                {
                    self.abstain_if_signing_state_lost(signed.ballot);
                }
                self.status_received.extend(is_validator.then_some(from));
                if peer_height > height {
                    self.request_blocks(from);
                }
            }
            ReplicaMessage::Fetch(first_height) if first_height <= height => {
                self.effects.block_requests.push((from, first_height))
            }
            ReplicaMessage::Blocks(blocks) => {
                for block in blocks.into_iter().filter(|it| it.certificate.header.height > height) {
                    let Ok(block) = self.chain.verify_and_apply(block) else { break };
                    self.enter_next_height(block);
                }
                if self.chain.height > height {
                    self.request_blocks(from);
                }
            }
            ReplicaMessage::Evidence(evidence) => self.record_equivocation(*evidence),
            message if is_validator && message.height() > Some(height) => {
                if message
                    .transactions()
                    .iter()
                    .map(Transaction::estimated_chain_growth_bytes)
                    .sum::<usize>()
                    > 2 * self.chain.limits.block_bytes_max
                {
                    return;
                }
                let queue = self.inbox.entry(from).or_default();
                if queue.len() == BUFFERED_MAX {
                    queue.pop_front();
                }
                queue.push_back((message, transactions_passed_local_checks));
            }
            _ => {}
        }
        self.process_inbox(now);
    }

    /// Returns the next deadline for calling [`Replica::poll`], on the [`ClockReading::monotonic_ms`] clock.
    pub fn next_deadline_ms(&self) -> u64 {
        let timeouts = self.rounds.iter().flat_map(|rounds| rounds.handler.timeouts.values());
        timeouts.copied().fold(self.rebroadcast_at_ms, u64::min)
    }

    /// Fires due timers and returns the disk writes and outgoing messages accumulated since the last call.
    pub fn poll(&mut self, now: ClockReading) -> ReplicaEffects {
        self.process_inbox(now);
        let timeouts = self.rounds.iter().flat_map(|rounds| &rounds.handler.timeouts);
        if let Some((&(round, step), _)) =
            { timeouts }.find(|(_, deadline_ms)| **deadline_ms <= now.monotonic_ms)
        {
            self.with_voting_rounds(|rounds| {
                rounds.apply_wal_entry(WalEntry::Timeout(round, step))
            });
        }
        if self.rebroadcast_at_ms <= now.monotonic_ms {
            self.rebroadcast_at_ms = now.monotonic_ms + REBROADCAST_INTERVAL_MS;
            self.with_voting_rounds(VotingRounds::rebroadcast);
            let own_transaction = self.mempool.get(self.key.public_key()).cloned().map(Box::new);
            self.effects.messages.extend(
                own_transaction
                    .map(|own_transaction| (None, ReplicaMessage::Transaction(own_transaction))),
            );
        }
        self.process_inbox(now);
        take(&mut self.effects)
    }

    fn request_blocks(&mut self, from: PublicKey) {
        self.effects.messages.push((Some(from), ReplicaMessage::Fetch(self.chain.height + 1)));
    }

    fn is_within_chain_growth_quota(&self, author: &PublicKey) -> bool {
        self.quota_restored_ms
            .get(author)
            .is_none_or(|at_ms| at_ms.saturating_sub(self.now.wall_ms) <= QUOTA_BURST_MS)
    }

    fn is_newer_than_last_signed(&self, ballot: &VoteOrProposal) -> bool {
        self.last_signed.is_none_or(|last| last.height_round_step() < ballot.height_round_step())
    }

    /// Handles a vote or proposal signed with this replica's own key. If it is newer than the last one that the replica
    /// remembers, stored state was lost, so the replica abstains at that height to avoid signing a conflicting vote.
    fn abstain_if_signing_state_lost(&mut self, ballot: VoteOrProposal) {
        if self.is_newer_than_last_signed(&ballot) {
            (self.last_signed, self.effects.last_signed) = (Some(ballot), Some(ballot));
            self.abstain(
                ballot.height,
                "this validator's key has signed votes that are missing from its store".to_owned(),
            );
        }
    }

    fn abstain(&mut self, height: u64, reason: String) {
        if height > self.chain.height {
            (self.abstention, self.rounds) = (Some((height, reason)), None);
        }
    }

    /// Returns `true` if this node may vote on the next block. After a restart it must first hear from a quorum of
    /// validators (counting itself), who can report any of its earlier votes that its own disk has lost.
    fn may_vote(&self) -> bool {
        let count = self.chain.validators.len();
        count > 1
            && self.chain.validator(self.key.public_key()).is_some()
            && self.status_received.len() + 1 >= quorum(count)
            && self.abstention_reason().is_none()
    }

    /// Processes buffered messages for the next height, and for later heights as blocks are decided.
    fn process_inbox(&mut self, now: ClockReading) {
        self.now = now;
        while self.may_vote() {
            let next_height = Some(self.chain.height + 1);
            let is_in_cooldown = self.rounds.is_none()
                && self.mempool.is_empty()
                && now.monotonic_ms < self.cooldown_until_ms;
            let is_ready = |it: &ReplicaMessage| {
                it.height() == next_height
                    && (!is_in_cooldown || matches!(it, ReplicaMessage::Transaction(_)))
            };
            let next_message = self.inbox.values_mut().find_map(|queue| {
                queue.remove(queue.iter().position(|(message, _)| is_ready(message))?)
            });
            let has_peer_started_voting = next_message
                .as_ref()
                .is_some_and(|it| !matches!(it.0, ReplicaMessage::Transaction(_)));
            if self.rounds.is_none()
                && (has_peer_started_voting || !self.mempool.is_empty() || !self.wal.is_empty())
            {
                match VotingRounds::start_next_height(
                    Arc::clone(&self.key),
                    &self.chain,
                    take(&mut self.wal),
                    now.monotonic_ms,
                ) {
                    Ok(rounds) => self.rounds = Some(rounds),
                    Err(reason) => self.abstain(self.chain.height + 1, reason),
                }
            }
            let entry = match next_message {
                Some((message, is_acceptable)) => self.validate_message(message, is_acceptable),
                None => match self.build_block_if_proposer() {
                    None => return,
                    entry => entry,
                },
            };
            self.with_voting_rounds(|rounds| {
                entry.map_or(Ok(()), |entry| rounds.apply_wal_entry(entry))
            });
        }
    }

    /// Validates a message and returns the WAL entry to apply. Returns `None` for an invalid message, and for a
    /// transaction, which goes to the mempool instead.
    fn validate_message(
        &mut self,
        message: ReplicaMessage,
        transactions_passed_local_checks: bool,
    ) -> Option<WalEntry> {
        let is_acceptable = transactions_passed_local_checks
            && message
                .transactions()
                .iter()
                .all(|it| self.is_within_chain_growth_quota(&it.author));
        let is_in_mempool = |it: &Transaction| self.mempool.get(&it.author) == Some(it);
        match message {
            ReplicaMessage::Transaction(it) => {
                let is_new = it.author != *self.key.public_key() && !is_in_mempool(&it);
                if is_acceptable && is_new && self.chain.check_transaction(&it).is_ok() {
                    self.mempool.insert(it.author, *it);
                }
                None
            }
            ReplicaMessage::Proposal(signed, block) => {
                let (id, rounds) = (block.header.id().ok()?, self.rounds.as_mut()?);
                // Drop an invalid block: it is never decided, and may have been attached to an honest validator's
                // ballot.
                if !rounds.is_admissible_proposal(&signed, id)
                    || self.chain.check_block(&block, is_in_mempool).is_err()
                {
                    return None;
                }
                let timestamp_ms_max =
                    self.now.wall_ms.saturating_add(CLOCK_AHEAD_MS_MAX).max(self.chain.at_ms);
                // A prevote quorum (polka) overrides the local verdict: some validators are locked on the block and
                // would otherwise stay locked forever.
                let is_valid = is_acceptable && block.header.at_ms <= timestamp_ms_max
                    || rounds.has_prevote_quorum(
                        signed.ballot.valid_round.unwrap_or(signed.ballot.round),
                        id,
                    );
                Some(WalEntry::Proposal(signed, block, is_valid))
            }
            ReplicaMessage::Vote(vote) => Some(WalEntry::Vote(vote)),
            ReplicaMessage::Polka(votes) => Some(WalEntry::Polka(votes)),
            ReplicaMessage::Round(votes) => Some(WalEntry::Round(votes)),
            _ => None,
        }
    }

    /// Builds a block if this validator is the proposer. The block is empty if no transaction is acceptable.
    fn build_block_if_proposer(&self) -> Option<WalEntry> {
        let round = self.rounds.as_ref()?.handler.round_to_propose?;
        if round == 0 && self.mempool.is_empty() {
            return None;
        }
        let own_key = *self.key.public_key();
        // After a full proposer rotation without a decision, propose an empty block: others may reject what this
        // validator accepts.
        let is_stuck = round as usize >= self.chain.validators.len();
        let mut transactions: Vec<_> =
            self.mempool.values().filter(|_| !is_stuck).cloned().collect();
        loop {
            match self.chain.build_block(own_key, self.now.wall_ms, transactions.clone()) {
                Ok(block) => return Some(WalEntry::BuiltBlock(round, Box::new(block))),
                // Retry without one of the other validators' transactions. Its author can include it when it is the
                // proposer.
                Err(_) => {
                    transactions.remove(transactions.iter().position(|it| it.author != own_key)?)
                }
            };
        }
    }

    /// Runs `work` on the voting rounds for the next block, if started, and collects the resulting writes and messages.
    fn with_voting_rounds(&mut self, work: impl FnOnce(&mut VotingRounds) -> Result<(), String>) {
        let Some(rounds) = &mut self.rounds else { return };
        rounds.handler.now_ms = self.now.monotonic_ms;
        if let Err(reason) = work(rounds) {
            return self.abstain(self.chain.height + 1, reason);
        }
        let handler = &mut rounds.handler;
        if let Some(WalEntry::Signed(last)) = handler.wal.last() {
            (self.last_signed, self.effects.last_signed) = (Some(*last), Some(*last));
            self.effects.wal.append(&mut handler.wal);
        }
        self.effects.messages.extend(handler.messages.drain(..).map(|message| (None, message)));
        for signed in handler.verified.drain(..) {
            let last = self.last_seen.entry(signed.ballot.validator).or_insert(signed);
            *last = std::cmp::max_by_key(*last, signed, |it| it.ballot.height_round_step());
        }
        let evidence = take(&mut handler.evidence);
        let decided =
            handler.decision.take().map(|commit| (handler.blocks.remove(&commit.value_id), commit));
        evidence.into_iter().for_each(|evidence| self.record_equivocation(evidence));
        let Some((block, commit)) = decided else { return };
        let Some(block) = block else {
            return self.abstain(
                self.chain.height + 1,
                "this validator lacks the block that consensus decided on".to_owned(),
            );
        };
        self.chain.apply_block(commit.value_id, &block);
        let votes = commit.commit_signatures.iter();
        let votes = votes.map(|vote| (vote.address.0.to_hex(), vote.signature.to_hex())).collect();
        let (Block { header, transactions }, round) =
            (block, commit.round.as_u32().unwrap_or_default());
        self.enter_next_height(CommittedBlock {
            certificate: CommitCertificate { header, round, votes },
            transactions,
        });
    }

    /// Advances to the next height after `block` was applied to the chain.
    fn enter_next_height(&mut self, block: CommittedBlock) {
        self.rounds = None;
        let own_transaction = take(&mut self.mempool).remove(self.key.public_key());
        let at_ms = block.certificate.header.at_ms;
        for transaction in &block.transactions {
            let restored_ms = self.quota_restored_ms.entry(transaction.author).or_default();
            *restored_ms = at_ms.max(*restored_ms)
                + transaction.estimated_chain_growth_bytes() as i64 * QUOTA_MS_PER_BYTE;
        }
        self.cooldown_until_ms =
            if block.transactions.is_empty() { self.now.monotonic_ms + COOLDOWN_MS } else { 0 };
        // Resubmit immediately: this validator may propose next, and would otherwise build that block from a peer's
        // buffered transaction, again without its own.
        if let Some(own_transaction) =
            own_transaction.filter(|own_transaction| !block.transactions.contains(own_transaction))
        {
            // Ignore the error: the caller sees it when it submits the operation again.
            let _ = self.submit(own_transaction.operation);
        }
        self.wal.clear();
        self.effects.wal.clear();
        self.effects.blocks.push(block);
        self.inbox.retain(|from, queue| {
            queue.retain(|(message, _)| message.height() > Some(self.chain.height));
            self.chain.validator(from).is_some()
        });
    }

    fn record_equivocation(&mut self, evidence: Equivocation) {
        let equivocator = evidence.validator();
        let is_new = self.chain.validator(&equivocator).is_some()
            && !self.equivocators.contains(&equivocator);
        if is_new && evidence.is_valid(self.chain.federation) {
            self.equivocators.insert(equivocator);
            self.effects
                .messages
                .push((None, ReplicaMessage::Evidence(Box::new(evidence.clone()))));
            self.effects.evidence.push(evidence);
        }
    }
}
