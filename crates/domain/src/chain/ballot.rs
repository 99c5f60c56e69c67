//! What validators sign while they agree on a block (Buchman, Kwon, Milosevic: The latest gossip on BFT
//! consensus, 2018).

use bizra_proof::digest::Digest;
use bizra_proof::identity::{KeyUse, NodeKey, PublicKey, Signature};
use serde::{Deserialize, Serialize};

/// The steps of a round, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BallotStep {
    /// One validator shows a block.
    Propose,
    /// Each says whether it accepts the block.
    Prevote,
    /// Each says whether it saw a quorum accept it. A quorum of these decides.
    Precommit,
}

/// A proposal or a vote. An honest validator signs one for each height, round and step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Ballot {
    /// Number of the block, from 1.
    pub height: u64,
    /// Number of the attempt at it, from 0.
    pub round: u32,
    /// Which step of the round.
    pub step: BallotStep,
    /// Id of the block; `None` is a vote for no block.
    pub block: Option<Digest>,
    /// For a block that is proposed again: the round in which a quorum accepted it.
    pub valid_round: Option<u32>,
    /// Who says so.
    pub validator: PublicKey,
}

impl Ballot {
    /// Its place among all that a validator signs.
    pub fn position(&self) -> (u64, u32, BallotStep) {
        (self.height, self.round, self.step)
    }

    /// Signs it for one federation.
    pub fn sign(self, federation: Digest, key: &NodeKey) -> SignedBallot {
        let signed = key.sign(KeyUse::Ballot, self.statement(federation).as_bytes());
        SignedBallot { ballot: self, signature: signed.signature }
    }

    /// Such as `FEDERATION precommit 7 0 BLOCK`.
    fn statement(&self, federation: Digest) -> String {
        let step = ["propose", "prevote", "precommit"][self.step as usize];
        let block = self.block.map_or_else(|| "nil".to_owned(), |id| id.to_hex());
        let valid_round = self.valid_round.map(|round| format!(" {round}")).unwrap_or_default();
        format!("{federation} {step} {} {} {block}{valid_round}", self.height, self.round)
    }
}

/// A ballot with a signature, which need not hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignedBallot {
    /// What is said.
    pub ballot: Ballot,
    /// By its validator.
    pub signature: Signature,
}

impl SignedBallot {
    /// Whether its validator signed it for this federation.
    pub fn is_valid(&self, federation: Digest) -> bool {
        let statement = self.ballot.statement(federation);
        self.ballot.validator.verify(KeyUse::Ballot, statement.as_bytes(), &self.signature).is_ok()
    }
}

/// Evidence that a validator signed two ballots where it may sign one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Equivocation(pub SignedBallot, pub SignedBallot);

impl Equivocation {
    /// Who is accused.
    pub fn validator(&self) -> PublicKey {
        self.0.ballot.validator
    }

    /// Whether it proves that.
    pub fn is_valid(&self, federation: Digest) -> bool {
        let (first, second) = (&self.0.ballot, &self.1.ballot);
        (first.validator, first.position()) == (second.validator, second.position())
            && first != second
            && self.0.is_valid(federation)
            && self.1.is_valid(federation)
    }
}
