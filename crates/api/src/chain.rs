//! Genesis, validators and blocks of a federation: `/api/v1/federation/chain` and related paths.

use bizra_domain::chain::{CommittedBlock, Equivocation, SignedGenesis};
use bizra_proof::digest::Digest;
use bizra_proof::id::NodeId;
use bizra_proof::identity::PublicKey;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schema::{DigestHex, NodeIdHex};

/// One page of the blocks that the federation's consensus has committed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "blocks": [] })))]
pub struct BlockPage {
    /// Blocks with their votes, oldest first; empty after the last page. See `docs/consensus.md` for the format.
    #[schema(value_type = Vec<Object>)]
    pub blocks: Vec<CommittedBlock>,
}

/// Request to draft a genesis document, which founds a federation's consensus and names its first validators.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = FoundRequest, examples(json!({ "name": "home" })))]
pub struct DraftGenesisRequest {
    /// Human-readable name of the federation.
    #[schema(min_length = 1, max_length = 64)]
    pub name: String,
    /// Number of members that must sign the genesis document; must be more than half. Default: more than two thirds.
    #[schema(minimum = 2, maximum = 16)]
    pub threshold: Option<usize>,
    /// Whether to sign even if this node has already signed a different draft of the genesis document.
    #[serde(default)]
    pub instead: bool,
}

/// Request to sign a draft of the genesis document, which names a federation's first validators.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = DraftRequest, examples(json!({ "id": "79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664" })))]
pub struct SignGenesisRequest {
    /// Id of the draft: the SHA-256 of the genesis document's canonical JSON.
    #[schema(value_type = DigestHex)]
    pub id: Digest,
    /// Whether to sign even if this node has already signed a different draft of the genesis document.
    #[serde(default)]
    pub instead: bool,
}

/// Request body that names the node to add to or remove from the validator set.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = MotionSubject, examples(json!({ "node_id": "2152f8d19b791d24453242e15f2eab6c" })))]
pub struct ValidatorSetChangeRequest {
    /// Id of the node that the validators vote on.
    #[schema(value_type = NodeIdHex)]
    pub node_id: NodeId,
}

/// Consensus status of the federation: validators, block height, and pending motions (votes to change the validators or
/// the constitution).
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct ChainStatus {
    /// Human-readable summary of the consensus status, with advice on what the node's owner should do next.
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
    /// Number of validator votes needed to commit a consensus block.
    pub quorum: usize,
    /// Number of validators that may be faulty or offline.
    pub fault_tolerance: usize,
    /// Number of this node's operations, such as proposals, that are waiting to be included in a consensus block.
    pub pending: usize,
    /// Proposed changes to the validators or the constitution that do not have enough votes yet.
    pub motions: Vec<GovernanceMotionStatus>,
    /// Number of entries in this node's transparency log that the other validators have cosigned.
    pub witnessed_entries: u64,
}

impl ChainStatus {
    /// Whether consensus decisions are made by a federation rather than by this node alone.
    pub fn is_federated(&self) -> bool {
        self.validators.len() > 1
    }

    /// Whether this node is a validator of a federation.
    pub fn is_validator(&self) -> bool {
        self.is_federated() && self.validators.iter().any(|it| it.is_self)
    }
}

/// Status of a validator (a voting member).
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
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
    /// Evidence of equivocation: two conflicting votes that this validator signed in the same step of a consensus
    /// round. Null if none was detected.
    #[schema(required, value_type = Option<Vec<Object>>)]
    pub evidence: Option<Equivocation>,
}

/// A pending motion: a proposed change to the validator set or the constitution that does not have enough votes yet.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = MotionStatus)]
pub struct GovernanceMotionStatus {
    /// Description of the proposed change.
    pub motion: String,
    /// Validators that have voted for the change.
    pub backers: Vec<String>,
    /// Number of validator votes needed to adopt the change.
    pub needed: usize,
}
