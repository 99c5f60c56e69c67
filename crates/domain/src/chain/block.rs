//! Blocks, transactions and commit certificates. A block has no status field: only its certificate proves the commit.

use std::collections::BTreeMap;

use bizra_proof::digest::Digest;
use bizra_proof::envelope::format_timestamp;
use bizra_proof::identity::{NodeKey, PublicKey, Signature, SignaturePurpose};
use bizra_proof::json;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{
    ChainError, RoundStep, SignedVoteOrProposal, Validator, VoteOrProposal, quorum, rule_violation,
    sha256, to_canonical_json,
};
use crate::federation::{PatternProposal, ProposalOutcome, RecordedProposal};
use crate::gossip::roster::MEMBERS_MAX;

/// Maximum size of a transaction in bytes; large enough for any pattern proposal together with its content check
/// results.
pub(super) const TRANSACTION_BYTES_MAX: usize = 96 << 10;
/// Maximum size, in bytes, of the content check results (gate receipt) attached to a pattern proposal. The receipt's
/// own content is not checked, so the limit keeps it from carrying much arbitrary data.
const RECEIPT_BYTES_MAX: usize = 8 << 10;
/// Maximum JSON nesting depth of a transaction, with headroom for the documents that embed it.
const DEPTH_MAX: usize = 16;

/// A proposed change to the validator set or the constitution. The operators of more than half of the validators must
/// vote for it, so that nobody gains votes just by inviting their own machines (a Sybil attack).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(clippy::large_enum_variant, reason = "a federation has a handful at a time")]
pub enum GovernanceMotion {
    /// Adds a member to the validator set.
    Admit(Validator),
    /// Removes the validator with this key.
    Expel(PublicKey),
    /// Switches the federation to the constitution (gate configuration) with this digest.
    Constitution(Digest),
}

/// A pattern proposal as it is stored in a block, with its proposer's signature and gate verdicts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignedPatternProposal {
    proposal: Value,
    proposer: PublicKey,
    signature: Signature,
    at_ms: i64,
    gates: Value,
}

impl From<&RecordedProposal> for SignedPatternProposal {
    fn from(record: &RecordedProposal) -> Self {
        let RecordedProposal { proposer, signature, proposed_at_ms, .. } = *record;
        let (proposal, gates) = (record.proposal.to_json(), record.gate_receipt.clone());
        Self { proposal, proposer, signature, at_ms: proposed_at_ms, gates }
    }
}

impl SignedPatternProposal {
    /// Parses and validates the pattern proposal, without verifying its signature.
    ///
    /// # Errors
    /// When the proposal is invalid, or carries data that gates would not inspect.
    pub fn parse_proposal(&self) -> Result<PatternProposal, ChainError> {
        let proposal = PatternProposal::from_json(&self.proposal).map_err(rule_violation)?;
        let has_field = |name: &str| !self.proposal[name].is_null();
        let is_fully_inspectable = to_canonical_json(&self.gates)?.len() <= RECEIPT_BYTES_MAX
            && has_field("content") == has_field("content_hash")
            && to_canonical_json(&proposal.to_json())? == to_canonical_json(&self.proposal)?;
        if is_fully_inspectable {
            Ok(proposal)
        } else {
            Err(rule_violation("the proposal contains data that the gates do not inspect"))
        }
    }

    /// Verifies the proposer's signature and content check results (gate receipt), and converts the proposal to a
    /// record. The record's outcome is `Expired` until the caller sets it.
    ///
    /// # Errors
    /// When the proposer's signature is invalid, or the gate receipt does not show a pass under `constitution`.
    pub fn to_verified_record(&self, constitution: Digest) -> Result<RecordedProposal, ChainError> {
        format_timestamp(self.at_ms).ok_or(ChainError::Malformed)?;
        let record = RecordedProposal {
            proposal: self.parse_proposal()?,
            proposer: self.proposer,
            signature: self.signature,
            proposed_at_ms: self.at_ms,
            constitution,
            gate_receipt: self.gates.clone(),
            outcome: ProposalOutcome::Expired,
        };
        record
            .verify_proposer_signature()
            .and_then(|()| record.verify_gate_receipt())
            .map_err(rule_violation)?;
        Ok(record)
    }
}

/// Payload of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TransactionPayload {
    /// Proposes a pattern (a learned text) for adoption by the whole federation.
    Pattern(SignedPatternProposal),
    /// Votes for a governance motion on behalf of the owner of the submitting node.
    Motion(GovernanceMotion),
    /// Records the latest signed root (checkpoint) of the submitting validator's transparency log in the blockchain, so
    /// that the log cannot be rewritten unnoticed.
    Checkpoint {
        /// Signed transparency log checkpoint, as signed-note text.
        note: String,
        /// Public key that signed the checkpoint.
        key: PublicKey,
        /// Consistency proof from the last checkpoint in the chain (RFC 6962, section 2.1.2).
        consistency: Vec<Digest>,
    },
}

/// A chain operation, signed by a validator for inclusion at one block height.
///
/// The signature is valid only at that height, which prevents replay attacks. If the block does not include the
/// transaction, its author signs it again for the next height.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Transaction {
    /// Height of the block that may include the transaction.
    pub height: u64,
    /// The submitting validator.
    pub author: PublicKey,
    /// The requested operation.
    pub operation: TransactionPayload,
    /// Signature over the canonical form of `[federation, height, operation]`.
    pub signature: Signature,
}

impl Transaction {
    /// Creates a transaction by signing `operation` for the block at `height` in this federation's chain.
    ///
    /// # Errors
    /// [`ChainError::Malformed`].
    pub fn sign(
        federation_id: Digest,
        height: u64,
        operation: TransactionPayload,
        key: &NodeKey,
    ) -> Result<Self, ChainError> {
        let signed = key.sign(
            SignaturePurpose::Transaction,
            &transaction_signing_bytes(federation_id, height, &operation)?,
        );
        Ok(Self { height, author: signed.public_key, operation, signature: signed.signature })
    }

    pub(super) fn verify(&self, federation_id: Digest) -> Result<(), ChainError> {
        let statement = transaction_signing_bytes(federation_id, self.height, &self.operation)?;
        let result = self.author.verify(SignaturePurpose::Transaction, &statement, &self.signature);
        result.map_err(|_| ChainError::Signature)
    }

    /// Estimated growth of the chain in bytes: the operation plus 2 KiB for a block's header and votes.
    pub fn estimated_chain_growth_bytes(&self) -> usize {
        2048 + serde_json::to_vec(&self.operation).map_or(0, |json| json.len())
    }

    /// The proposed pattern, if this is a pattern transaction.
    pub fn pattern_proposal(&self) -> Option<&SignedPatternProposal> {
        match &self.operation {
            TransactionPayload::Pattern(proposal) => Some(proposal),
            _ => None,
        }
    }
}

fn transaction_signing_bytes(
    federation_id: Digest,
    height: u64,
    operation: &TransactionPayload,
) -> Result<Vec<u8>, ChainError> {
    let bytes = to_canonical_json(&(federation_id, height, operation))?;
    let is_within_limits = bytes.len() <= TRANSACTION_BYTES_MAX
        && json::parse_with_max_depth(&bytes, DEPTH_MAX).is_ok();
    if is_within_limits { Ok(bytes) } else { Err(ChainError::Malformed) }
}

/// Block header, whose hash is the block id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlockHeader {
    /// Federation id: the hash of its genesis document.
    pub federation: Digest,
    /// Block height, from 1.
    pub height: u64,
    /// Id of the previous block, or of the genesis document.
    pub parent: Digest,
    /// Timestamp in Unix milliseconds; never earlier than the parent's.
    pub at_ms: i64,
    /// The validator that built the block.
    #[serde(rename = "maker")]
    pub proposer: PublicKey,
    /// Validator set that votes on the block.
    pub validators: Vec<PublicKey>,
    /// Digest of the constitution (gate configuration) that the block's patterns were checked against.
    pub constitution: Digest,
    /// SHA-256 of the block's transactions as canonical JSON.
    pub body: Digest,
    /// Ids of the block's pattern proposals, so that their commit can be proven without the block body.
    pub proposals: Vec<String>,
}

impl BlockHeader {
    /// Block id: the SHA-256 of the header's canonical form.
    ///
    /// # Errors
    /// [`ChainError::Malformed`].
    pub fn id(&self) -> Result<Digest, ChainError> {
        Ok(sha256(&to_canonical_json(self)?))
    }
}

/// A block: the value that validators vote on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Block {
    /// Header, which determines the block id.
    pub header: BlockHeader,
    /// Transactions, sorted by author; at most one per validator.
    pub transactions: Vec<Transaction>,
}

/// Proof that a block was committed: its header and the precommit signatures of a quorum of validators.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommitCertificate {
    /// Header of the committed block.
    pub header: BlockHeader,
    /// Consensus round in which the block was committed.
    pub round: u32,
    /// Precommit signatures by validator key, both in hex.
    pub votes: BTreeMap<String, String>,
}

impl CommitCertificate {
    /// Verifies that a quorum of the header's validators, and at least two, precommitted.
    ///
    /// Returns the certificate with the valid votes only. Other votes are ignored, and do not invalidate the
    /// certificate.
    ///
    /// # Errors
    /// [`ChainError::NoQuorum`], or [`ChainError::Malformed`].
    pub fn verify(&self) -> Result<Self, ChainError> {
        let Self { header, round, .. } = self.clone();
        let (height, block, step) = (header.height, Some(header.id()?), RoundStep::Precommit);
        let valid_vote_of = |&validator: &PublicKey| {
            let (key, signature_hex) = self.votes.get_key_value(&validator.to_hex())?;
            let ballot =
                VoteOrProposal { height, round, step, block, valid_round: None, validator };
            let signed = SignedVoteOrProposal {
                ballot,
                signature: Signature::from_hex(signature_hex).ok()?,
            };
            signed.is_valid(header.federation).then(|| (key.clone(), signature_hex.clone()))
        };
        let votes: BTreeMap<_, _> =
            header.validators.iter().take(MEMBERS_MAX).filter_map(valid_vote_of).collect();
        let (found, needed) = (votes.len(), quorum(header.validators.len()).max(2));
        if found < needed {
            return Err(ChainError::NoQuorum { found, needed });
        }
        Ok(Self { header, round, votes })
    }
}

/// A committed block with its certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct CommittedBlock {
    /// Block header with the validators' precommit votes, which prove that the block was committed.
    pub certificate: CommitCertificate,
    /// Block body.
    pub transactions: Vec<Transaction>,
}

impl CommittedBlock {
    /// Iterates over the pattern proposals that this block commits, as proposal records.
    pub fn proposal_records(&self) -> impl Iterator<Item = RecordedProposal> {
        self.transactions.iter().filter_map(|transaction| {
            let record = transaction
                .pattern_proposal()?
                .to_verified_record(self.certificate.header.constitution)
                .ok()?;
            let outcome = ProposalOutcome::CommittedFederated(Box::new(self.certificate.clone()));
            Some(RecordedProposal { outcome, ..record })
        })
    }
}
