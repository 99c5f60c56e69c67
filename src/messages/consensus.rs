//! What the consensus actor can be asked. It decides on proposals.

use bizra_domain::chain::{DecidedBlock, Equivocation, SignedGenesis};
use bizra_domain::consensus::Decisions;
use bizra_domain::federation::{Proposal, ProposalId, ProposalRange, RecordedProposal};
use bizra_proof::digest::Digest;
use bizra_proof::id::NodeId;
use bizra_proof::identity::PublicKey;
use bizra_proof::reject::RejectCode;
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::requests::requests;

/// Why a proposal was not taken, or nothing could be told of it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConsensusError {
    /// The gates refused it for now: nothing was kept.
    #[error("{reason}")]
    Refused {
        /// The gate's code.
        code: RejectCode,
        /// In words.
        reason: String,
    },
    /// The disk has no room.
    #[error("{0}")]
    DiskFull(String),
    /// The store is a copy: the original may have decided otherwise, and may do so still.
    #[error(
        "the store of this node is a copy, so it decides on nothing; once the original runs no more, stop \
         the node and run: bizra restore --accept"
    )]
    Copied,
    /// As the federation stands, this cannot be asked of it.
    #[error("{0}")]
    Conflict(String),
    /// The time is over. It may still be decided.
    #[error("the federation has not decided yet; it is safe to ask again. {0}")]
    Undecided(String),
    /// The keys, the gates or the store did not do their part.
    #[error("proposals cannot be dealt with at present: {0}")]
    Unavailable(String),
}

/// Who decides, and how far they are.
#[derive(Clone, Debug, Default, Serialize, ToSchema)]
pub struct ChainStatus {
    /// How it stands and what to do, in sentences.
    pub summary: String,
    /// Id of the genesis document; null until the federation is founded.
    #[schema(required, value_type = Option<String>)]
    pub federation: Option<Digest>,
    /// That document, or the draft that this node has signed.
    #[schema(required, value_type = Option<Object>)]
    pub genesis: Option<SignedGenesis>,
    /// Other drafts that members have signed.
    #[schema(value_type = Vec<Object>)]
    pub drafts: Vec<SignedGenesis>,
    /// Digest of the constitution that patterns must have passed.
    #[schema(required, value_type = Option<String>)]
    pub constitution: Option<Digest>,
    /// Number of the last block.
    pub height: u64,
    /// Who votes on the next one.
    pub validators: Vec<ValidatorStatus>,
    /// How many votes decide.
    pub quorum: usize,
    /// How many validators may lie or be away.
    pub fault_tolerance: usize,
    /// Operations of this node that wait for a block.
    pub pending: usize,
    /// Motions that too few back so far.
    pub motions: Vec<MotionStatus>,
    /// Entries of this node's transparency log that the others have cosigned.
    pub witnessed_entries: u64,
}

impl ChainStatus {
    /// Whether a federation decides, and not this node alone.
    pub fn is_federated(&self) -> bool {
        self.validators.len() > 1
    }

    /// Whether this node is one of its validators.
    pub fn has_vote(&self) -> bool {
        self.is_federated() && self.validators.iter().any(|it| it.is_self)
    }
}

/// A member that votes.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct ValidatorStatus {
    /// What its owner calls the machine.
    pub name: String,
    /// Its node id, in hex.
    pub node_id: String,
    /// The key of its votes, in hex.
    #[schema(value_type = String)]
    pub key: PublicKey,
    /// The same as tools for signed notes take it, which check its cosignatures.
    pub witness_key: String,
    /// Whether it is this node.
    pub is_self: bool,
    /// Its last block, as it says; null while it is away.
    #[schema(required)]
    pub height: Option<u64>,
    /// Two ballots that it signed for one step; null if it was never found out.
    #[schema(required, value_type = Option<Vec<Object>>)]
    pub evidence: Option<Equivocation>,
}

/// A motion that is not carried yet.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MotionStatus {
    /// What is to change.
    pub motion: String,
    /// Who is for it.
    pub backers: Vec<String>,
    /// How many carry it.
    pub needed: usize,
}

/// A motion as the owner of a node names it.
#[derive(Clone, Copy, Debug)]
pub enum MotionRequest {
    /// This member gets a vote.
    Admit(NodeId),
    /// This validator loses its vote.
    Expel(NodeId),
    /// The constitution of this node becomes the federation's.
    Constitution,
}

requests! {
    /// Requests to the consensus actor.
    ConsensusMsg {
        /// Judges a proposal and decides on it. Answers when the record is on disk, committed or
        /// rejected. A proposal is named by its content, so proposing it again answers what became of
        /// it.
        propose => Propose { proposal: Box<Proposal> } -> Result<RecordedProposal, ConsensusError>;
        /// Looks up a proposal.
        find => Find { id: ProposalId } -> Result<Option<RecordedProposal>, ConsensusError>;
        /// Lists the proposals that are kept, newest first.
        list => List { page: ProposalRange } -> Result<Vec<RecordedProposal>, ConsensusError>;
        /// How far the decisions are.
        decisions => Decisions {} -> Result<Decisions, ConsensusError>;
        /// How the chain of the federation stands.
        status => Status {} -> Result<ChainStatus, ConsensusError>;
        /// A page of blocks from the height `first` on.
        blocks => Blocks { first: u64 } -> Result<Vec<DecidedBlock>, ConsensusError>;
        /// The last checkpoint of the transparency log that the federation cosigned.
        witnessed => Witnessed {} -> Result<Option<String>, ConsensusError>;
        /// Drafts and signs a genesis document, whose founders are the present members. After one draft it signs
        /// another only if told to do so `instead`.
        found => Found { name: String, threshold: Option<usize>, instead: bool }
            -> Result<ChainStatus, ConsensusError>;
        /// Signs the draft of another member.
        sign_draft => SignDraft { id: Digest, instead: bool } -> Result<ChainStatus, ConsensusError>;
        /// Backs a motion. Answers when a block says so.
        back => Back { motion: MotionRequest } -> Result<ChainStatus, ConsensusError>;
        /// Gives up its vote, if it has one, so that the others do not wait for it.
        resign => Resign {} -> Result<(), ConsensusError>;
    }
}
