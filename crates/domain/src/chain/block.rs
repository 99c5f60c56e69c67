//! Blocks, what is in them, and the votes that decide them. A block says nothing of its own fate: that it was
//! decided follows from the votes beside it.

use std::collections::BTreeMap;

use bizra_proof::digest::Digest;
use bizra_proof::envelope::timestamp_text;
use bizra_proof::identity::{KeyUse, NodeKey, PublicKey, Signature};
use bizra_proof::json;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    Ballot, BallotStep, ChainError, SignedBallot, Validator, canonical, quorum, rule, sha256,
};
use crate::federation::{Proposal, ProposalOutcome, RecordedProposal};
use crate::gossip::roster::MEMBERS_MAX;

/// Bytes of a transaction: the largest proposal with its receipt.
pub(super) const TRANSACTION_BYTES_MAX: usize = 96 << 10;
/// Bytes of the receipt of a pattern, which gates do not read.
const RECEIPT_BYTES_MAX: usize = 8 << 10;
/// Nesting in a transaction, which leaves room for the documents that carry it.
const DEPTH_MAX: usize = 16;

/// A change of the federation itself. It takes the owners of more than half of the validators, so that nobody
/// wins votes by inviting machines of their own.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "a federation has a handful at a time")]
pub enum Motion {
    /// A member gets a vote.
    Admit(Validator),
    /// The validator with this key loses its vote.
    Expel(PublicKey),
    /// Patterns must pass the constitution with this digest.
    Constitution(Digest),
}

/// A pattern as its proposer judged and signed it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PatternOffer {
    proposal: Value,
    proposer: PublicKey,
    signature: Signature,
    at_ms: i64,
    gates: Value,
}

impl From<&RecordedProposal> for PatternOffer {
    fn from(record: &RecordedProposal) -> Self {
        let RecordedProposal { proposer, signature, at_ms, .. } = *record;
        let (proposal, gates) = (record.proposal.to_json(), record.gates.clone());
        Self { proposal, proposer, signature, at_ms, gates }
    }
}

impl PatternOffer {
    /// What is proposed.
    ///
    /// # Errors
    /// When it is no proposal, or has anything that gates would not see.
    pub fn proposal(&self) -> Result<Proposal, ChainError> {
        let proposal = Proposal::from_json(&self.proposal).map_err(rule)?;
        let has = |name: &str| !self.proposal[name].is_null();
        let is_whole = canonical(&self.gates)?.len() <= RECEIPT_BYTES_MAX
            && has("content") == has("content_hash")
            && canonical(&proposal.to_json())? == canonical(&self.proposal)?;
        if is_whole { Ok(proposal) } else { Err(rule("the proposal hides something from gates")) }
    }

    /// Its record, undecided.
    ///
    /// # Errors
    /// When its proposer did not sign it, or did not judge it by this constitution.
    pub fn record(&self, constitution: Digest) -> Result<RecordedProposal, ChainError> {
        timestamp_text(self.at_ms).ok_or(ChainError::Form)?;
        let record = RecordedProposal {
            proposal: self.proposal()?,
            proposer: self.proposer,
            signature: self.signature,
            at_ms: self.at_ms,
            constitution,
            gates: self.gates.clone(),
            outcome: ProposalOutcome::Expired,
        };
        record.check_proposer().and_then(|()| record.check_gates()).map_err(rule)?;
        Ok(record)
    }
}

/// What a validator asks the federation for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum Operation {
    /// To elevate a pattern.
    Pattern(PatternOffer),
    /// To count its owner among the backers of a motion.
    Motion(Motion),
    /// To witness the entries that its transparency log has gained.
    Checkpoint {
        /// The signed checkpoint.
        note: String,
        /// Who signed it.
        key: PublicKey,
        /// Proves that it continues the last checkpoint in the chain (RFC 6962, section 2.1.2).
        consistency: Vec<Digest>,
    },
}

/// An operation for one block. If that block does not hold it, its author signs it again for the next; so none
/// can be replayed, and nobody has to remember old ones.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// Number of that block.
    pub height: u64,
    /// The validator that asks.
    pub author: PublicKey,
    /// What for.
    pub operation: Operation,
    /// Over the canonical form of `[federation, height, operation]`.
    pub signature: Signature,
}

impl Transaction {
    /// Signs an operation.
    ///
    /// # Errors
    /// [`ChainError::Form`].
    pub fn sign(
        federation: Digest,
        height: u64,
        operation: Operation,
        key: &NodeKey,
    ) -> Result<Self, ChainError> {
        let signed = key.sign(KeyUse::Transaction, &statement(federation, height, &operation)?);
        Ok(Self { height, author: signed.public_key, operation, signature: signed.signature })
    }

    pub(super) fn verify(&self, federation: Digest) -> Result<(), ChainError> {
        let statement = statement(federation, self.height, &self.operation)?;
        let verified = self.author.verify(KeyUse::Transaction, &statement, &self.signature);
        verified.map_err(|_| ChainError::Signature)
    }

    /// About what it adds to a chain, with the header and the votes of a block.
    pub fn bytes(&self) -> usize {
        2048 + serde_json::to_vec(&self.operation).map_or(0, |json| json.len())
    }

    /// The pattern that it proposes, if it does.
    pub fn pattern(&self) -> Option<&PatternOffer> {
        match &self.operation {
            Operation::Pattern(offer) => Some(offer),
            _ => None,
        }
    }
}

fn statement(
    federation: Digest,
    height: u64,
    operation: &Operation,
) -> Result<Vec<u8>, ChainError> {
    let bytes = canonical(&(federation, height, operation))?;
    let fits =
        bytes.len() <= TRANSACTION_BYTES_MAX && json::parse_nested(&bytes, DEPTH_MAX).is_ok();
    if fits { Ok(bytes) } else { Err(ChainError::Form) }
}

/// What the id of a block is made of.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlockHeader {
    /// Id of the genesis document.
    pub federation: Digest,
    /// Its number, from 1.
    pub height: u64,
    /// Id of the block before, or of the genesis document.
    pub parent: Digest,
    /// When it was made, in milliseconds since the Unix epoch; never before its parent.
    pub at_ms: i64,
    /// The validator that made it.
    pub maker: PublicKey,
    /// Who votes on it.
    pub validators: Vec<PublicKey>,
    /// Digest of the constitution that its patterns passed.
    pub constitution: Digest,
    /// SHA-256 of its transactions in their canonical form.
    pub body: Digest,
    /// Ids of the proposals among them, so that a decision is proven without the body.
    pub proposals: Vec<String>,
}

impl BlockHeader {
    /// The SHA-256 of its canonical form.
    ///
    /// # Errors
    /// [`ChainError::Form`].
    pub fn id(&self) -> Result<Digest, ChainError> {
        Ok(sha256(&canonical(self)?))
    }
}

/// What validators vote on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Block {
    /// Names it.
    pub header: BlockHeader,
    /// At most one of each validator.
    pub transactions: Vec<Transaction>,
}

/// The votes that decided a block.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitCertificate {
    /// Of the block.
    pub header: BlockHeader,
    /// In which round.
    pub round: u32,
    /// Signatures of precommits by the keys of their validators, both in hex.
    pub votes: BTreeMap<String, String>,
}

impl CommitCertificate {
    /// Checks that a quorum of the validators that the header names voted, and not its maker alone. Returns it
    /// with those votes only: whatever somebody added counts neither for a block nor against it.
    ///
    /// # Errors
    /// [`ChainError::Votes`], or [`ChainError::Form`].
    pub fn verify(&self) -> Result<Self, ChainError> {
        let Self { header, round, .. } = self.clone();
        let (height, block, step) = (header.height, Some(header.id()?), BallotStep::Precommit);
        let vote = |&validator: &PublicKey| {
            let (key, vote) = self.votes.get_key_value(&validator.to_hex())?;
            let ballot = Ballot { height, round, step, block, valid_round: None, validator };
            let signed = SignedBallot { ballot, signature: Signature::from_hex(vote).ok()? };
            signed.is_valid(header.federation).then(|| (key.clone(), vote.clone()))
        };
        let votes: BTreeMap<_, _> =
            header.validators.iter().take(MEMBERS_MAX).filter_map(vote).collect();
        let (found, needed) = (votes.len(), quorum(header.validators.len()).max(2));
        if found < needed {
            return Err(ChainError::Votes { found, needed });
        }
        Ok(Self { header, round, votes })
    }
}

/// A block with its votes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct DecidedBlock {
    /// Its header and the votes.
    pub certificate: CommitCertificate,
    /// Its body.
    pub transactions: Vec<Transaction>,
}

impl DecidedBlock {
    /// The records of the patterns that it elevates.
    pub fn records(&self) -> impl Iterator<Item = RecordedProposal> {
        self.transactions.iter().filter_map(|transaction| {
            let record =
                transaction.pattern()?.record(self.certificate.header.constitution).ok()?;
            let outcome = ProposalOutcome::Agreed(Box::new(self.certificate.clone()));
            Some(RecordedProposal { outcome, ..record })
        })
    }
}
