//! Membership, peers and proposals: `/api/v1/federation`.

use std::collections::BTreeMap;

use bizra_domain::federation::{CONTENT_BYTES_MAX, PATTERN_ID_CHARS_MAX, proposal_confidence_min};
use bizra_domain::gossip::roster::MemberRole;
use bizra_domain::gossip::{FederationMode, NearbyNode, Peer};
use bizra_gates::score::Score;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::gates::GateReceipt;
use crate::schema::{
    DigestHex, EmbeddingNumber, NodeIdHex, ProposalIdText, ProposalStatusName, PublicKeyHex,
    SignatureHex, TimeText,
};

/// Membership and consensus status of this node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = FederationStatus)]
pub struct FederationStatus {
    /// Whether the peer-to-peer socket is bound and listening.
    pub connected: bool,
    /// Whether the node is standalone (`solo`) or part of a federation (`federated`).
    pub mode: FederationMode,
    /// Id of this node, derived from its active signing key.
    #[schema(value_type = NodeIdHex)]
    pub node_id: String,
    /// Name of this machine as other members see it; null for a standalone node that was never renamed.
    #[schema(required)]
    pub name: Option<String>,
    /// The node's libp2p peer id; null if it has none.
    #[schema(required)]
    pub peer_id: Option<String>,
    /// The node's role; null if it is not in a federation.
    #[schema(required)]
    pub role: Option<MemberRole>,
    /// Addresses on which the node listens for peers.
    pub listen_addrs: Vec<String>,
    /// Configured peer-to-peer port; open only if `connected`.
    pub gossip_port: u16,
    /// Number of known peers. Same as `peer_count`; clients read both names.
    pub peers: usize,
    /// Number of known peers.
    pub peer_count: usize,
    /// The known peers.
    pub peer_list: Vec<Peer>,
    /// Nodes discovered on the local network, whether members or not.
    pub nearby: Vec<NearbyNode>,
    /// Gossip rounds since the node started.
    pub gossip_round: u64,
    /// Peer messages rejected since the node started.
    pub refused_messages: u64,
    /// Height of the latest consensus decision; 0 before the first.
    pub consensus_height: u64,
    /// Number of patterns (short texts with embeddings) stored on the node.
    pub pattern_count: u64,
    /// Number of stored patterns that the validators have accepted by a consensus vote.
    pub decided_count: u64,
    /// Number of proposed patterns that still await the validators' vote.
    pub pending_count: usize,
    /// Number of validators.
    pub validators: usize,
    /// Number of Byzantine validators that can be tolerated.
    pub fault_tolerance: usize,
    /// Number of validator votes needed for a consensus decision.
    pub quorum: usize,
}

/// A list of peers.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Peers, examples(json!({ "peers": [] })))]
pub struct PeerListResponse {
    /// The known peers.
    pub peers: Vec<Peer>,
}

/// Parameters of a new invitation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "seconds": 900, "uses": 1 })))]
pub struct InviteRequest {
    /// Validity period in seconds. Default: 15 minutes; at most a week.
    #[schema(minimum = 1, maximum = 604_800, default = 900)]
    pub seconds: Option<u32>,
    /// Number of nodes that may join with the invitation. Default: 1.
    #[schema(minimum = 1, maximum = 15, default = 1)]
    pub uses: Option<u32>,
    /// Role of the invited nodes. Default: `member`.
    pub role: Option<MemberRole>,
}

/// A newly created invitation, with which other nodes can join this federation.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = InvitationMade)]
pub struct InviteResponse {
    /// Invitation string to pass to `bizra join` on the other machine. Anyone who has it can join.
    pub invitation: String,
    /// Expiry time, as an RFC 3339 timestamp.
    pub expires_at: Option<String>,
    /// Number of nodes that may join with the invitation.
    pub uses: u32,
}

/// A request to join a federation.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "invitation": "bizra1_eyJwIjoi" })))]
pub struct JoinRequest {
    /// Invitation string printed by the inviting node.
    #[schema(max_length = 8192)]
    pub invitation: String,
}

/// Display name of this machine in the federation.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "name": "office-gpu" })))]
pub struct MachineName {
    /// Name shown to other federation members in place of the host name.
    #[schema(min_length = 1, max_length = 64)]
    pub name: String,
}

/// Request to propose a pattern (a short text with an embedding) for a consensus vote of the validators.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({
    "pattern_id": "pat_1",
    "pattern_embedding": [0.25, -1.0],
    "source_node": "2152f8d19b791d24453242e15f2eab6c",
    "confidence": 0.97,
    "content": "Ask before you act.",
})))]
pub struct ProposeRequest {
    /// Id of the proposed pattern.
    #[schema(
        min_length = 1,
        pattern = "^[A-Za-z0-9._:-]+$",
        extensions(("maxLength" = json!(PATTERN_ID_CHARS_MAX)))
    )]
    pub pattern_id: String,
    /// Embedding vector of the pattern.
    #[schema(value_type = Vec<EmbeddingNumber>, min_items = 1)]
    pub pattern_embedding: Vec<f64>,
    /// Id of the node that the proposed pattern comes from.
    #[schema(value_type = NodeIdHex)]
    pub source_node: String,
    /// Confidence of the source node in the pattern. A value below the minimum is rejected with 403
    /// (`CONFIDENCE_TOO_LOW`).
    #[schema(maximum = 1, extensions(("minimum" = json!(proposal_confidence_min()))))]
    pub confidence: f64,
    /// Pattern text. The length limit applies to UTF-8 bytes, not characters.
    #[schema(extensions(("maxLength" = json!(CONTENT_BYTES_MAX))))]
    pub content: Option<String>,
}

/// Outcome of proposing a pattern for a consensus vote: status and vote counts.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Proposed, examples(json!({
    "proposal_id": "prop_79b5562e8fe654f94078b112e8a98ba7901f853ae695bed7e0e3910bad049664",
    "status": "committed",
    "mode": "solo",
    "quorum_needed": 1,
    "votes_received": 1,
    "height": 1,
})))]
pub struct ProposeResponse {
    /// Proposal id: the digest of the proposal's content.
    #[schema(value_type = ProposalIdText)]
    pub proposal_id: String,
    /// Outcome of the proposal: `committed`, `rejected` or `expired`.
    #[schema(value_type = ProposalStatusName)]
    pub status: String,
    /// Whether this node decided the proposal alone (`solo`) or with its federation (`federated`).
    pub mode: FederationMode,
    /// Number of validator votes needed to commit the proposal.
    pub quorum_needed: usize,
    /// Number of validator votes that the proposal received.
    pub votes_received: usize,
    /// Consensus height (sequence number) at which the proposal was committed; null if it was not.
    #[schema(required)]
    pub height: Option<u64>,
}

/// Summary of a proposal (a pattern submitted for a consensus vote), as returned in lists.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ProposalHead)]
pub struct ProposalSummary {
    /// Proposal ID: the digest of its content.
    #[schema(value_type = ProposalIdText)]
    pub proposal_id: String,
    /// Status of the proposal.
    #[schema(value_type = ProposalStatusName)]
    pub status: String,
    /// Name of the pattern.
    pub pattern_id: String,
    /// Node that the proposed pattern (a short text with an embedding) comes from.
    #[schema(value_type = NodeIdHex)]
    pub source_node: String,
    /// Confidence of the source node in the pattern.
    #[schema(value_type = Score)]
    pub confidence: f64,
    /// Time of the proposal.
    #[schema(value_type = TimeText)]
    pub proposed_at: Option<String>,
    /// Time at which the proposal expires if still undecided.
    #[schema(value_type = TimeText)]
    pub expires_at: Option<String>,
    /// Whether one node decided the proposal alone (`solo`) or the federation did (`federated`).
    #[schema(value_type = FederationMode)]
    pub mode: String,
    /// Consensus height (sequence number) at which the proposal was committed; null if it was not.
    #[schema(required)]
    pub height: Option<u64>,
    /// Number of validator votes needed to commit the proposal.
    pub quorum_needed: usize,
    /// Number of validator votes that the proposal received.
    pub votes_received: usize,
    /// Code of the gate, or ID of the policy rule, that rejected the proposal; null unless rejected.
    #[schema(required)]
    pub code: Option<String>,
    /// Human-readable reason for the rejection.
    #[schema(required)]
    pub reason: Option<String>,
}

/// One page of the patterns proposed for a consensus vote, newest first.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "proposals": [], "next": null })))]
pub struct ProposalPage {
    /// Up to `limit` proposals.
    pub proposals: Vec<ProposalSummary>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    #[schema(value_type = Option<ProposalIdText>, required)]
    pub next: Option<String>,
}

/// Pattern (a short text with an embedding) that was proposed for a consensus vote. The text of a rejected proposal is
/// not stored.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProposedPattern {
    /// Name of the pattern.
    pub pattern_id: String,
    /// Embedding vector of the pattern.
    #[schema(value_type = Vec<EmbeddingNumber>)]
    pub pattern_embedding: Vec<f64>,
    /// Node that the proposed pattern (a short text with an embedding) comes from.
    #[schema(value_type = NodeIdHex)]
    pub source_node: String,
    /// Confidence of the source node in the pattern.
    #[schema(value_type = Score)]
    pub confidence: f64,
    /// Text of the pattern; null if there is none or the proposal was rejected.
    #[schema(required)]
    pub content: Option<String>,
    /// Digest of the pattern's text; null if it has no text.
    #[schema(value_type = Option<DigestHex>, required)]
    pub content_hash: Option<String>,
}

/// Identity and signature of the proposing node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Proposer {
    /// Node ID of the proposer.
    #[schema(value_type = NodeIdHex)]
    pub node_id: String,
    /// Public key of the proposer.
    #[schema(value_type = PublicKeyHex)]
    pub public_key: String,
    /// The proposer's signature over a domain separation prefix and the proposal's canonical JSON.
    #[schema(value_type = SignatureHex)]
    pub signature: String,
}

/// One validator's signed vote to commit a proposal.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Vote {
    /// Public key of the validator.
    #[schema(value_type = PublicKeyHex)]
    pub public_key: String,
    /// The validator's signature over a domain separation prefix and the canonical JSON of the commit certificate,
    /// excluding its `votes` field.
    #[schema(value_type = SignatureHex)]
    pub signature: String,
}

/// Certificate that a proposal was committed: the validators' signed votes, verifiable offline by anyone who trusts the
/// validators.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DecisionCertificate {
    /// Format identifier of the certificate.
    #[schema(pattern = "^bizra-decision-v1$", example = "bizra-decision-v1")]
    pub r#type: String,
    /// Decision mode: `solo` if one validator decided the proposal, otherwise `federated`.
    #[schema(pattern = "^(solo|federated)$", example = "solo")]
    pub mode: String,
    /// Consensus height (sequence number) at which the proposal was committed.
    #[schema(minimum = 1)]
    pub height: u64,
    /// ID of the decided proposal.
    #[schema(value_type = ProposalIdText)]
    pub proposal: String,
    /// Digest of the constitution that the proposal was checked against.
    #[schema(value_type = DigestHex)]
    pub constitution: String,
    /// Time at which the validators decided on the proposal.
    #[schema(value_type = TimeText)]
    pub decided_at: String,
    /// Public keys of the validators, sorted.
    #[schema(value_type = Vec<PublicKeyHex>)]
    pub validators: Vec<String>,
    /// Number of validator votes required to commit the proposal.
    #[schema(minimum = 1)]
    pub quorum: usize,
    /// Votes cast, sorted by public key.
    pub votes: Vec<Vote>,
}

/// Commit certificate of a federation block.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct BlockCertificate {
    /// Block header, which identifies the federation, validators and proposals. See `docs/consensus.md` for the format.
    #[schema(value_type = Object)]
    pub header: serde_json::Value,
    /// Consensus round in which the block was committed.
    pub round: u32,
    /// Map from validator public key to signature, both in hex.
    #[schema(value_type = Object)]
    pub votes: BTreeMap<String, String>,
}

/// Proof that a proposal was committed, issued by a standalone node or by a federation.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[serde(untagged)]
#[schema(as = AnyCertificate)]
pub enum ProposalCommitCertificate {
    /// Commit certificate signed by a node that decided the proposal alone.
    Solo(DecisionCertificate),
    /// Commit certificate of the consensus block that contains the proposal, signed by a federation's validators.
    Federated(BlockCertificate),
}

/// Full record of a pattern proposed for a consensus vote: content, proposer, gate results and certificate.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProposalRecord {
    /// Id, status and vote counts of the proposal.
    #[serde(flatten)]
    pub summary: ProposalSummary,
    /// Proposed pattern.
    pub proposal: ProposedPattern,
    /// Proposing node and its signature.
    pub proposer: Proposer,
    /// Digest of the constitution that the proposal was checked against.
    #[schema(value_type = DigestHex)]
    pub constitution: String,
    /// Results of the gates (guardrail checks) that ran on the proposal.
    #[schema(value_type = GateReceipt)]
    pub gates: serde_json::Value,
    /// Signed votes that prove that the proposal was committed; null unless committed.
    #[schema(value_type = Option<ProposalCommitCertificate>, required)]
    pub certificate: Option<serde_json::Value>,
}
