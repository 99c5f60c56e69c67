//! Runs the consensus rounds for one block height: feeds inputs to the Malachite BFT engine and handles its effects.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bizra_domain::chain::{
    Block, BlockchainState, Equivocation, RoundStep, SignedVoteOrProposal, VoteOrProposal, quorum,
};
use bizra_proof::digest::Digest;
use bizra_proof::identity::{NodeKey, PublicKey};
use malachite::r#gen::{CoResult, Gen};
use malachite::{
    ConsensusMsg, Effect, Input, LivenessMsg, LocallyProposedValue, ProposedValue, Resume,
    SignedConsensusMsg, State,
};
use malachite_types::{
    CertificateError, CommitCertificate, PolkaCertificate, RoundCertificate, RoundCertificateType,
    SignedVote, Timeout, TimeoutKind, Validity, ValueOrigin,
};
use serde::{Deserialize, Serialize};

use crate::ReplicaMessage;
use crate::context::{self, BftContext, MalachiteNewtype, from_malachite, to_malachite};

/// Time to wait for the proposal in round 0, in milliseconds. Each later round adds an eighth, so that slow machines
/// eventually keep up.
const PROPOSE_TIMEOUT_MS: u64 = 300;
/// Time to wait for the remaining votes after a split vote in round 0, in milliseconds. Also grows by an eighth per
/// round.
const VOTE_TIMEOUT_MS: u64 = 50;

/// Consensus write-ahead log entry: an event in the voting on one block. Replaying the entries in order yields the same
/// votes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WalEntry {
    /// Received proposal, its block, and whether it was judged valid.
    Proposal(SignedVoteOrProposal, Box<Block>, bool),
    /// Received prevote or precommit.
    Vote(SignedVoteOrProposal),
    /// Received quorum of prevotes for one block (a polka, in Tendermint's terms).
    Polka(Vec<SignedVoteOrProposal>),
    /// Received round certificate: votes that prove which round other validators have reached.
    Round(Vec<SignedVoteOrProposal>),
    /// Block that this validator built for a round.
    #[serde(rename = "made")]
    BuiltBlock(u32, Box<Block>),
    /// Expired timeout: the consensus round and its step.
    Timeout(u32, RoundStep),
    /// Vote or proposal that this validator signed. Crash recovery uses it to check that replaying the log produces the
    /// same vote or proposal.
    Signed(VoteOrProposal),
}

/// Tendermint voting rounds that decide the block at one height.
pub(crate) struct VotingRounds {
    state: State<BftContext>,
    pub(crate) handler: ConsensusEffectHandler,
}

/// Performs the side effects that the consensus library (Malachite) requests, such as signing votes and setting timers,
/// and holds the state that they need.
pub(crate) struct ConsensusEffectHandler {
    key: Arc<NodeKey>,
    federation: Digest,
    validators: Vec<PublicKey>,
    round: u32,
    pub(crate) now_ms: u64,
    /// Votes and proposals that this validator signed at this block height, in order.
    signed: Vec<VoteOrProposal>,
    /// First validly signed vote or proposal for each validator, round and step, kept to detect double signing.
    seen: BTreeMap<(PublicKey, u32, RoundStep), SignedVoteOrProposal>,
    /// Queue of votes and proposals whose signatures have been verified, for the replica to read.
    pub(crate) verified: Vec<SignedVoteOrProposal>,
    /// Proposed blocks that this validator judged valid, by block id.
    pub(crate) blocks: BTreeMap<Digest, Block>,
    /// Block proposals already passed to the consensus library: round, block id and validity.
    proposals: BTreeSet<(u32, Digest, bool)>,
    /// Deadline of each scheduled timeout on the monotonic clock, in milliseconds, by round and step.
    pub(crate) timeouts: BTreeMap<(u32, RoundStep), u64>,
    /// Round for which this validator must build a block.
    pub(crate) round_to_propose: Option<u32>,
    needs_wal_append: bool,
    /// Write-ahead log entries not yet persisted. They need to be durable only once a vote or proposal is signed.
    pub(crate) wal: Vec<WalEntry>,
    pub(crate) messages: Vec<ReplicaMessage>,
    pub(crate) evidence: Vec<Equivocation>,
    pub(crate) decision: Option<CommitCertificate<BftContext>>,
}

impl VotingRounds {
    /// Starts voting on the next block of `chain`, and replays the write-ahead log `wal`. After an error, here or from
    /// any other method, this validator must abstain at this height.
    pub(crate) fn start_next_height(
        key: Arc<NodeKey>,
        chain: &BlockchainState,
        wal: Vec<WalEntry>,
        now_ms: u64,
    ) -> Result<Self, String> {
        let validators = chain.validator_keys();
        let (state, start) =
            context::initial_state(*key.public_key(), &validators, chain.height + 1);
        let handler = ConsensusEffectHandler {
            key,
            federation: chain.federation,
            validators,
            round: 0,
            now_ms,
            signed: Vec::new(),
            seen: BTreeMap::new(),
            verified: Vec::new(),
            blocks: BTreeMap::new(),
            proposals: BTreeSet::new(),
            timeouts: BTreeMap::new(),
            round_to_propose: None,
            needs_wal_append: false,
            wal: Vec::new(),
            messages: Vec::new(),
            evidence: Vec::new(),
            decision: None,
        };
        let mut rounds = Self { state, handler };
        rounds.process_input(start)?;
        let recorded: Vec<_> = signed_messages_in_wal(&wal).collect();
        wal.into_iter().try_for_each(|entry| rounds.apply_wal_entry(entry))?;
        if rounds.handler.signed != recorded {
            return Err(
                "replaying this validator's write-ahead log yields different votes than it signed"
                    .to_owned(),
            );
        }
        rounds.handler.wal.clear();
        Ok(rounds)
    }

    /// Whether a proposal of block `block_id` is signed by the round's proposer, is not too many rounds ahead, and is
    /// within the consensus library's cap on proposals per round.
    pub(crate) fn is_admissible_proposal(
        &mut self,
        signed: &SignedVoteOrProposal,
        block_id: Digest,
    ) -> bool {
        let VoteOrProposal { height, round, step, block, validator, .. } = signed.ballot;
        (step, block) == (RoundStep::Propose, Some(block_id))
            && self.handler.is_round_within_lookahead_limit(round)
            && self.state.get_proposer(MalachiteNewtype(height), round.into()).0 == validator
            && !self.state.exceeds_per_round_cap(MalachiteNewtype(height), round.into(), &block_id)
            && self.handler.verify_vote_or_proposal(signed)
    }

    /// Whether a polka (a quorum of prevotes) is known for the block in this round.
    pub(crate) fn has_prevote_quorum(&self, round: u32, block_id: Digest) -> bool {
        self.state.polka_certificate(round.into(), &block_id).is_some()
    }

    /// Resends consensus messages that peers may have missed. Replaces the consensus library's own resend timer, which
    /// slows down with each round and can be cancelled.
    pub(crate) fn rebroadcast(&mut self) -> Result<(), String> {
        self.process_input(Input::TimeoutElapsed(Timeout::rebroadcast(self.state.round())))
    }

    pub(crate) fn apply_wal_entry(&mut self, entry: WalEntry) -> Result<(), String> {
        let signed_before = self.handler.signed.len();
        self.handler.needs_wal_append = false;
        let inputs = self.inputs_for_wal_entry(&entry).unwrap_or_default();
        inputs.into_iter().try_for_each(|input| self.process_input(input))?;
        let ConsensusEffectHandler { wal, signed, needs_wal_append, .. } = &mut self.handler;
        wal.extend(needs_wal_append.then_some(entry));
        wal.extend(signed[signed_before..].iter().copied().map(WalEntry::Signed));
        Ok(())
    }

    /// Converts a write-ahead log entry to inputs for the consensus library; `None` if it is malformed or redundant.
    fn inputs_for_wal_entry(&mut self, entry: &WalEntry) -> Option<Vec<Input<BftContext>>> {
        let (height, handler) = (self.state.height(), &mut self.handler);
        let validator_count = handler.validators.len();
        let check_same_round_votes = |votes: &[SignedVoteOrProposal]| {
            let first = votes.first()?.ballot;
            let is_vote = |SignedVoteOrProposal { ballot, .. }: &SignedVoteOrProposal| {
                (ballot.height, ballot.round, ballot.valid_round) == (height.0, first.round, None)
                    && ballot.step != RoundStep::Propose
            };
            let is_well_formed = votes.len() <= 2 * validator_count && votes.iter().all(is_vote);
            is_well_formed.then(|| (first, votes.iter().map(to_malachite).collect::<Vec<_>>()))
        };
        Some(match entry {
            WalEntry::Signed(_) => return None,
            WalEntry::Vote(vote) => vec![Input::Vote(check_same_round_votes(&[*vote])?.1.pop()?)],
            WalEntry::Polka(votes) => {
                let (VoteOrProposal { round, block, .. }, votes) = check_same_round_votes(votes)?;
                vec![Input::PolkaCertificate(PolkaCertificate::new(
                    height,
                    round.into(),
                    block?,
                    votes,
                ))]
            }
            WalEntry::Round(votes) => {
                let (VoteOrProposal { round, .. }, votes) = check_same_round_votes(votes)?;
                let has_precommit_quorum = votes.len() >= quorum(validator_count)
                    && votes.iter().all(|vote| vote.ballot.step == RoundStep::Precommit);
                let kind = if has_precommit_quorum {
                    RoundCertificateType::Precommit
                } else {
                    RoundCertificateType::Skip
                };
                vec![Input::RoundCertificate(RoundCertificate::new_from_votes(
                    height,
                    round.into(),
                    kind,
                    votes,
                ))]
            }
            WalEntry::Timeout(round, step) => {
                handler.timeouts.remove(&(*round, *step));
                let (_, kind) =
                    TIMEOUTS.into_iter().find(|(timeout_step, _)| timeout_step == step)?;
                vec![Input::TimeoutElapsed(Timeout::new((*round).into(), kind))]
            }
            WalEntry::BuiltBlock(round, block) => {
                handler.round_to_propose = None;
                let id = block.header.id().ok()?;
                handler.blocks.insert(id, (**block).clone());
                vec![Input::Propose(LocallyProposedValue::new(
                    height,
                    (*round).into(),
                    MalachiteNewtype(id),
                ))]
            }
            WalEntry::Proposal(signed, block, is_valid) => {
                let (ballot, id) = (signed.ballot, signed.ballot.block?);
                handler.proposals.insert((ballot.round, id, *is_valid)).then_some(())?;
                if *is_valid {
                    handler.blocks.insert(id, (**block).clone());
                }
                let value = ProposedValue {
                    height,
                    round: ballot.round.into(),
                    valid_round: ballot.valid_round.into(),
                    proposer: MalachiteNewtype(ballot.validator),
                    value: MalachiteNewtype(id),
                    validity: Validity::from_bool(*is_valid),
                };
                vec![
                    Input::ProposedValue(value, ValueOrigin::Consensus),
                    Input::Proposal(to_malachite(signed)),
                ]
            }
        })
    }

    /// Runs one input through the consensus library, like Malachite's `process!`, but stops at the first failed effect.
    fn process_input(&mut self, input: Input<BftContext>) -> Result<(), String> {
        let Self { state, handler } = self;
        let run = AssertUnwindSafe(|| {
            let mut coroutine = Gen::new(|co| malachite::handle(co, state, &(), input));
            let mut resume = Resume::Start;
            while handler.decision.is_none() {
                match coroutine.resume_with(resume) {
                    CoResult::Yielded(effect) => resume = handler.perform_effect(effect)?,
                    CoResult::Complete(result) => return result.map_err(|error| error.to_string()),
                }
            }
            Ok(())
        });
        // Abstain rather than crash: a restart would replay the log into the same assertion.
        catch_unwind(run).unwrap_or_else(|_| Err("the consensus library panicked".to_owned()))
    }
}

const TIMEOUTS: [(RoundStep, TimeoutKind); 3] = [
    (RoundStep::Propose, TimeoutKind::Propose),
    (RoundStep::Prevote, TimeoutKind::Prevote),
    (RoundStep::Precommit, TimeoutKind::Precommit),
];

fn round_and_step_of_timeout(timeout: Timeout) -> Option<(u32, RoundStep)> {
    let (step, _) = TIMEOUTS.into_iter().find(|(_, kind)| *kind == timeout.kind)?;
    Some((timeout.round.as_u32()?, step))
}

/// Returns the votes and proposals that this validator signed, as recorded in its write-ahead log.
pub(crate) fn signed_messages_in_wal(wal: &[WalEntry]) -> impl Iterator<Item = VoteOrProposal> {
    wal.iter().filter_map(|entry| match entry {
        WalEntry::Signed(ballot) => Some(*ballot),
        _ => None,
    })
}

impl ConsensusEffectHandler {
    fn perform_effect(&mut self, effect: Effect<BftContext>) -> Result<Resume<BftContext>, String> {
        let validator_count = self.validators.len();
        match effect {
            Effect::SignVote(unsigned, _) => {
                return self.sign(unsigned.ballot).map(Resume::SignedVote);
            }
            Effect::SignProposal(unsigned, _) => {
                return self.sign(unsigned.ballot).map(Resume::SignedProposal);
            }
            Effect::VerifySignature(signed, ..) => {
                let signed = signed.map(|(ConsensusMsg::Vote(it) | ConsensusMsg::Proposal(it))| it);
                return Ok(Resume::SignatureValidity(
                    self.verify_vote_or_proposal(&from_malachite(signed)),
                ));
            }
            Effect::VerifyPolkaCertificate(polka, ..) => {
                return Ok(
                    self.verify_certificate(polka.votes(&BftContext), quorum(validator_count))
                );
            }
            Effect::VerifyRoundCertificate(certificate, ..) => {
                let is_skip = certificate.cert_type == RoundCertificateType::Skip;
                let needed =
                    if is_skip { validator_count / 3 + 1 } else { quorum(validator_count) };
                return Ok(self.verify_certificate(certificate.votes(&BftContext), needed));
            }
            Effect::VerifyCommitCertificate(commit, ..) => {
                let votes = commit.commit_signatures.iter().map(|vote| {
                    let ballot = VoteOrProposal {
                        height: commit.height.0,
                        round: commit.round.as_u32().unwrap_or_default(),
                        step: RoundStep::Precommit,
                        block: Some(commit.value_id),
                        valid_round: None,
                        validator: vote.address.0,
                    };
                    to_malachite(&SignedVoteOrProposal { ballot, signature: vote.signature })
                });
                return Ok(self.verify_certificate(votes, quorum(validator_count)));
            }
            Effect::CancelAllTimeouts(_) => self.timeouts.clear(),
            Effect::CancelTimeout(timeout, _) => {
                self.timeouts.retain(|key, _| Some(*key) != round_and_step_of_timeout(timeout))
            }
            Effect::ScheduleTimeout(timeout, _) => {
                if let Some((round, step)) = round_and_step_of_timeout(timeout) {
                    let base_ms = if step == RoundStep::Propose {
                        PROPOSE_TIMEOUT_MS
                    } else {
                        VOTE_TIMEOUT_MS
                    };
                    let deadline_ms = self.now_ms + base_ms + base_ms / 8 * u64::from(round);
                    self.timeouts.entry((round, step)).or_insert(deadline_ms);
                }
            }
            Effect::StartRound(_, round, ..) => {
                (self.round, self.round_to_propose) = (round.as_u32().unwrap_or_default(), None)
            }
            Effect::GetValue(_, round, ..) => self.round_to_propose = round.as_u32(),
            Effect::WalAppend(..) => self.needs_wal_append = true,
            Effect::Decide(certificate, ..) => self.decision = Some(certificate),
            Effect::PublishConsensusMsg(SignedConsensusMsg::Proposal(signed), _) => {
                let block = signed.ballot.block.and_then(|id| self.blocks.get(&id));
                let block =
                    block.ok_or("this validator lacks the block that it must propose")?.clone();
                self.messages
                    .push(ReplicaMessage::Proposal(from_malachite(signed), Box::new(block)));
            }
            // Votes are sent when signed: Malachite may decide on its own last vote before publishing it.
            Effect::PublishConsensusMsg(SignedConsensusMsg::Vote(_), _) => {}
            Effect::RepublishVote(vote, _)
            | Effect::PublishLivenessMsg(LivenessMsg::Vote(vote), _) => {
                self.messages.push(ReplicaMessage::Vote(from_malachite(vote)));
            }
            Effect::PublishLivenessMsg(LivenessMsg::PolkaCertificate(polka), _) => {
                self.messages.push(ReplicaMessage::Polka(
                    polka.votes(&BftContext).map(from_malachite).collect(),
                ));
            }
            Effect::PublishLivenessMsg(LivenessMsg::SkipRoundCertificate(round), _)
            | Effect::RepublishRoundCertificate(round, _) => {
                self.messages.push(ReplicaMessage::Round(
                    round.votes(&BftContext).map(from_malachite).collect(),
                ));
            }
            // Each proposal carries its block.
            Effect::RestreamProposal(..) => {}
            other => {
                return Err(format!(
                    "the consensus library requested an unsupported operation: {other:?}"
                ));
            }
        }
        Ok(Resume::Continue)
    }

    fn sign(&mut self, ballot: VoteOrProposal) -> Result<SignedVote<BftContext>, String> {
        if self
            .signed
            .last()
            .is_some_and(|last| last.height_round_step() >= ballot.height_round_step())
        {
            return Err("this validator was about to double-sign a vote".to_owned());
        }
        let signed = ballot.sign(self.federation, &self.key);
        self.signed.push(ballot);
        self.seen.insert((ballot.validator, ballot.round, ballot.step), signed);
        if ballot.step != RoundStep::Propose {
            self.messages.push(ReplicaMessage::Vote(signed));
        }
        Ok(to_malachite(&signed))
    }

    /// Whether `round` is close enough to the current consensus round for its votes to be kept.
    fn is_round_within_lookahead_limit(&self, round: u32) -> bool {
        round <= self.round.saturating_add(malachite::MAX_FUTURE_ROUND_LOOKAHEAD)
    }

    /// Verifies the signature of a vote or proposal, and records evidence if its validator has also signed a
    /// conflicting one.
    fn verify_vote_or_proposal(&mut self, signed: &SignedVoteOrProposal) -> bool {
        let VoteOrProposal { validator, round, step, .. } = signed.ballot;
        let first = self.seen.get(&(validator, round, step)).copied();
        if first == Some(*signed) {
            return true;
        }
        if !self.validators.contains(&validator) || !signed.is_valid(self.federation) {
            return false;
        }
        self.verified.push(*signed);
        match first {
            Some(first) => self.evidence.push(Equivocation(first, *signed)),
            None if self.is_round_within_lookahead_limit(round) => {
                _ = self.seen.insert((validator, round, step), *signed)
            }
            None => {}
        }
        true
    }

    fn verify_certificate(
        &mut self,
        votes: impl Iterator<Item = SignedVote<BftContext>>,
        quorum: usize,
    ) -> Resume<BftContext> {
        let mut voters = BTreeSet::new();
        let are_valid = votes.map(from_malachite).all(|vote| {
            voters.insert(vote.ballot.validator) && self.verify_vote_or_proposal(&vote)
        });
        let has_quorum = are_valid && voters.len() >= quorum;
        Resume::CertificateValidity(
            has_quorum.then_some(()).ok_or(CertificateError::VerificationError(None)),
        )
    }
}
