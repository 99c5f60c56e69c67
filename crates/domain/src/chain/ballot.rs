//! Signed consensus messages of Tendermint (Buchman, Kwon, Milosevic: The latest gossip on BFT consensus, 2018).

use bizra_proof::digest::Digest;
use bizra_proof::identity::{NodeKey, PublicKey, Signature, SignaturePurpose};
use serde::{Deserialize, Serialize};

/// Steps of a consensus round, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RoundStep {
    /// The proposer broadcasts a block.
    Propose,
    /// Each validator votes on whether it accepts the block.
    Prevote,
    /// Each validator votes on whether it saw a quorum of prevotes. A quorum of precommits commits the block.
    Precommit,
}

/// A Tendermint block proposal or vote, called a *ballot* for short. An honest validator signs at most one for each
/// height, round and step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VoteOrProposal {
    /// Block height, from 1.
    pub height: u64,
    /// Round within the height, from 0.
    pub round: u32,
    /// Step within the round.
    pub step: RoundStep,
    /// Block id; `None` is a nil vote.
    pub block: Option<Digest>,
    /// For a re-proposed block: the round in which a quorum prevoted for it.
    pub valid_round: Option<u32>,
    /// Public key of the signer.
    pub validator: PublicKey,
}

impl VoteOrProposal {
    /// Height, round and step, which order the ballots of one validator.
    pub fn height_round_step(&self) -> (u64, u32, RoundStep) {
        (self.height, self.round, self.step)
    }

    /// Signs this vote or proposal. The signature covers `federation_id`, so it is invalid in any other federation.
    pub fn sign(self, federation_id: Digest, key: &NodeKey) -> SignedVoteOrProposal {
        let signed = key
            .sign(SignaturePurpose::ConsensusMessage, self.signing_text(federation_id).as_bytes());
        SignedVoteOrProposal { ballot: self, signature: signed.signature }
    }

    /// Returns the text that a validator signs for this vote or proposal, such as `FEDERATION precommit 7 0 BLOCK`.
    fn signing_text(&self, federation_id: Digest) -> String {
        let step = ["propose", "prevote", "precommit"][self.step as usize];
        let block = self.block.map_or_else(|| "nil".to_owned(), |id| id.to_hex());
        let valid_round = self.valid_round.map(|round| format!(" {round}")).unwrap_or_default();
        format!("{federation_id} {step} {} {} {block}{valid_round}", self.height, self.round)
    }
}

/// A consensus proposal or vote with its validator's signature, which is not verified yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignedVoteOrProposal {
    /// The proposal or vote.
    pub ballot: VoteOrProposal,
    /// Signature by the ballot's validator.
    pub signature: Signature,
}

impl SignedVoteOrProposal {
    /// Whether the validator's signature is valid for this federation.
    pub fn is_valid(&self, federation_id: Digest) -> bool {
        let statement = self.ballot.signing_text(federation_id);
        self.ballot
            .validator
            .verify(SignaturePurpose::ConsensusMessage, statement.as_bytes(), &self.signature)
            .is_ok()
    }
}

/// Evidence of double signing: two different ballots of one validator for the same height, round and step.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Equivocation(pub SignedVoteOrProposal, pub SignedVoteOrProposal);

impl Equivocation {
    /// Public key of the validator that signed both ballots.
    pub fn validator(&self) -> PublicKey {
        self.0.ballot.validator
    }

    /// Whether the ballots conflict and both signatures are valid.
    pub fn is_valid(&self, federation_id: Digest) -> bool {
        let (first, second) = (&self.0.ballot, &self.1.ballot);
        (first.validator, first.height_round_step())
            == (second.validator, second.height_round_step())
            && first != second
            && self.0.is_valid(federation_id)
            && self.1.is_valid(federation_id)
    }
}
