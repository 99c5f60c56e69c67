//! Requests to the consensus actor, which decides on proposals.

pub use bizra_api::chain::{ChainStatus, GovernanceMotionStatus, ValidatorStatus};
use bizra_domain::chain::CommittedBlock;
use bizra_domain::consensus::ConsensusStats;
use bizra_domain::federation::{
    PatternProposal, ProposalId, ProposalPageRequest, RecordedProposal,
};
use bizra_proof::digest::Digest;
use bizra_proof::id::NodeId;
use bizra_proof::reject::RejectCode;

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
        "this node's database is a copy or a restored backup, so consensus is disabled to prevent double voting; once the original node is retired, stop \
         the node and run: bizra restore --accept"
    )]
    DatabaseCopied,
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

/// Change to the validator set or the constitution that the node's owner wants to vote for.
#[derive(Clone, Copy, Debug)]
pub enum GovernanceChange {
    /// Adds this member to the validator set.
    AddValidator(NodeId),
    /// Removes this member from the validator set.
    RemoveValidator(NodeId),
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
        decisions => Decisions {} -> Result<ConsensusStats, ConsensusError>;
        /// Returns the federation's consensus status: validators, block height and pending motions.
        status => Status {} -> Result<ChainStatus, ConsensusError>;
        /// Returns a page of committed consensus blocks, starting at height `first`.
        blocks => Blocks { first: u64 } -> Result<Vec<CommittedBlock>, ConsensusError>;
        /// Returns the latest transparency log checkpoint that the federation cosigned.
        witnessed => Witnessed {} -> Result<Option<String>, ConsensusError>;
        /// Starts to set up consensus: drafts and signs a genesis document that names the current federation members as
        /// the first validators. If the node has already signed a draft, it signs another only if `replaces_draft` is
        /// set.
        found => Found { name: String, threshold: Option<usize>, replaces_draft: bool }
            -> Result<ChainStatus, ConsensusError>;
        /// Signs another member's draft of the genesis document, which founds the federation's consensus.
        sign_draft => SignDraft { id: Digest, replaces_draft: bool } -> Result<ChainStatus, ConsensusError>;
        /// Votes for a change to the validator set or the constitution. Replies once a block records the vote.
        back => Back { motion: GovernanceChange } -> Result<ChainStatus, ConsensusError>;
        /// Leaves the validator set, if this node is in it, so that the other validators do not wait for its vote.
        resign => Resign {} -> Result<(), ConsensusError>;
    }
}
