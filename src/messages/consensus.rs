//! Requests to the consensus actor, which decides on proposals.

use bizra_domain::chain::{CommittedBlock, Equivocation, SignedGenesis};
use bizra_domain::consensus::ConsensusDecisionCounts;
use bizra_domain::federation::{
    PatternProposal, ProposalId, ProposalPageRequest, RecordedProposal,
};
use bizra_proof::digest::Digest;
use bizra_proof::id::NodeId;
use bizra_proof::identity::PublicKey;
use bizra_proof::reject::RejectCode;
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::requests::requests;

/// Error submitting or looking up a proposal.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// The gates (content checks) rejected the proposal; nothing was stored, so it can be resubmitted.
    #[error("{reason}")]
    Refused {
        /// Machine-readable code of the gate's rejection.
        code: RejectCode,
        /// Human-readable reason.
        reason: String,
    },
    /// The disk is full.
    #[error("{0}")]
    DiskFull(String),
    /// Consensus is disabled because the node's database is a copy or a restored backup: voting could contradict the
    /// original node's votes.
    #[error(
        "this node's database is a copy, so consensus is disabled; once the original node is retired, stop \
         the node and run: bizra restore --accept"
    )]
    Copied,
    /// The request conflicts with the current state of the federation.
    #[error("{0}")]
    Conflict(String),
    /// The request timed out before a decision. The proposal may still be decided.
    #[error("the federation has not decided on the proposal yet; it is safe to retry. {0}")]
    Undecided(String),
    /// The keystore, the gate-chain actor or the node's database is unavailable.
    #[error("consensus is temporarily unavailable: {0}")]
    Unavailable(String),
}

/// Consensus status of the federation: validators, block height, and pending motions (votes to change the validators or
/// the constitution).
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct ChainStatus {
    /// Human-readable summary of the status and the next steps.
    pub summary: String,
    /// Id of the genesis document, which names the first validators; null until the federation is founded.
    #[schema(required, value_type = Option<String>)]
    pub federation: Option<Digest>,
    /// The genesis document, which names the first validators, or the draft of it that this node has signed.
    #[schema(required, value_type = Option<Object>)]
    pub genesis: Option<SignedGenesis>,
    /// Other drafts of the genesis document that federation members have signed.
    #[schema(value_type = Vec<Object>)]
    pub drafts: Vec<SignedGenesis>,
    /// Digest of the constitution (gate policy) that the federation requires proposals to pass.
    #[schema(required, value_type = Option<String>)]
    pub constitution: Option<Digest>,
    /// Height (sequence number) of the latest committed consensus block.
    pub height: u64,
    /// Validators that vote on the next consensus block.
    pub validators: Vec<ValidatorStatus>,
    /// Number of votes needed for a decision.
    pub quorum: usize,
    /// Number of validators that may be faulty or offline.
    pub fault_tolerance: usize,
    /// Number of this node's operations, such as proposals, that are waiting to be included in a consensus block.
    pub pending: usize,
    /// Proposed changes to the validators or the constitution that do not have enough votes yet.
    pub motions: Vec<MotionStatus>,
    /// Number of entries in this node's transparency log that the other validators have cosigned.
    pub witnessed_entries: u64,
}

impl ChainStatus {
    /// Whether decisions are made by a federation rather than by this node alone.
    pub fn is_federated(&self) -> bool {
        self.validators.len() > 1
    }

    /// Whether this node is a validator of a federation.
    pub fn is_validator(&self) -> bool {
        self.is_federated() && self.validators.iter().any(|it| it.is_self)
    }
}

/// Status of a validator (a voting member).
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ValidatorStatus {
    /// Name of the validator's machine, chosen by that machine's owner.
    pub name: String,
    /// Node id, in hex.
    pub node_id: String,
    /// Public key with which the validator's votes are verified, in hex.
    #[schema(value_type = String)]
    pub key: PublicKey,
    /// The validator's public key in signed-note verifier format, for checking its cosignatures on transparency log
    /// checkpoints.
    pub witness_key: String,
    /// Whether this validator is this node.
    pub is_self: bool,
    /// Latest consensus block height that the validator reports; null while the validator is offline.
    #[schema(required)]
    pub height: Option<u64>,
    /// Evidence of equivocation: two conflicting votes signed for one step. Null if none was detected.
    #[schema(required, value_type = Option<Vec<Object>>)]
    pub evidence: Option<Equivocation>,
}

/// A pending motion: a proposed change to the validator set or the constitution that does not have enough votes yet.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MotionStatus {
    /// Description of the proposed change.
    pub motion: String,
    /// Validators that have voted for the change.
    pub backers: Vec<String>,
    /// Number of validator votes needed to adopt the change.
    pub needed: usize,
}

/// Change to the validator set or the constitution that the node's owner wants to vote for.
#[derive(Clone, Copy, Debug)]
pub enum GovernanceChange {
    /// Adds this member to the validator set.
    Admit(NodeId),
    /// Removes this member from the validator set.
    Expel(NodeId),
    /// Makes this node's constitution (gate policy) that of the whole federation.
    Constitution,
}

requests! {
    /// Requests to the consensus actor.
    ConsensusMsg {
        /// Runs the gates on a proposal and decides on it. Replies once the record is persisted, whether committed or
        /// rejected. Proposals are content-addressed, so resubmitting one returns its existing outcome.
        propose => Propose { proposal: Box<PatternProposal> } -> Result<RecordedProposal, ConsensusError>;
        /// Looks up a proposal.
        find => Find { id: ProposalId } -> Result<Option<RecordedProposal>, ConsensusError>;
        /// Lists the stored proposals, newest first.
        list => List { page: ProposalPageRequest } -> Result<Vec<RecordedProposal>, ConsensusError>;
        /// Returns the height of the last consensus decision and the number of accepted patterns.
        decisions => Decisions {} -> Result<ConsensusDecisionCounts, ConsensusError>;
        /// Returns the federation's consensus status: validators, block height and pending motions.
        status => Status {} -> Result<ChainStatus, ConsensusError>;
        /// Returns a page of committed consensus blocks, starting at height `first`.
        blocks => Blocks { first: u64 } -> Result<Vec<CommittedBlock>, ConsensusError>;
        /// Returns the latest transparency log checkpoint that the federation cosigned.
        witnessed => Witnessed {} -> Result<Option<String>, ConsensusError>;
        /// Starts to set up consensus: drafts and signs a genesis document that names the current federation members as
        /// the first validators. If the node has already signed a draft, it signs another only if `instead` is set.
        found => Found { name: String, threshold: Option<usize>, instead: bool }
            -> Result<ChainStatus, ConsensusError>;
        /// Signs another member's draft of the genesis document, which founds the federation's consensus.
        sign_draft => SignDraft { id: Digest, instead: bool } -> Result<ChainStatus, ConsensusError>;
        /// Votes for a change to the validator set or the constitution. Replies once a block records the vote.
        back => Back { motion: GovernanceChange } -> Result<ChainStatus, ConsensusError>;
        /// Leaves the validator set, if this node is in it, so that the other validators do not wait for its vote.
        resign => Resign {} -> Result<(), ConsensusError>;
    }
}
