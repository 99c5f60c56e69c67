//! OpenAPI schemas of proposals and their certificates, whose JSON is built by the domain crate. See also `shapes`.
#![expect(dead_code, reason = "schema-only types for JSON that is built elsewhere")]

use bizra_domain::gossip::FederationMode;
use bizra_gates::score::Score;
use utoipa::ToSchema;

use crate::http::openapi::forms::{
    DigestHex, EmbeddingNumber, NodeIdHex, ProposalIdText, ProposalStatusName, PublicKeyHex,
    SignatureHex, TimeText,
};
use crate::http::openapi::shapes::GateReceiptSchema;

/// Summary of a proposal (a pattern submitted for a consensus vote), as returned in lists.
#[derive(Debug, ToSchema)]
#[schema(as = ProposalHead)]
pub(in crate::http) struct ProposalSummarySchema {
    /// Proposal ID: the digest of its content.
    #[schema(value_type = ProposalIdText)]
    proposal_id: String,
    /// Status of the proposal.
    #[schema(value_type = ProposalStatusName)]
    status: String,
    /// Name of the pattern.
    pattern_id: String,
    /// Node that observed the pattern.
    #[schema(value_type = NodeIdHex)]
    source_node: String,
    /// Confidence of the source node in the pattern.
    #[schema(value_type = Score)]
    confidence: f64,
    /// Time of the proposal.
    #[schema(value_type = TimeText)]
    proposed_at: String,
    /// Time at which the proposal expires if still undecided.
    #[schema(value_type = TimeText)]
    expires_at: String,
    /// Whether one node decided the proposal alone (`solo`) or the federation did (`federated`).
    #[schema(value_type = FederationMode)]
    mode: String,
    /// Consensus height (sequence number) at which the proposal was committed; null if it was not.
    #[schema(required)]
    height: Option<u64>,
    /// Number of validator votes needed to commit the proposal.
    quorum_needed: usize,
    /// Number of validator votes that the proposal received.
    votes_received: usize,
    /// Code of the gate, or ID of the policy rule, that rejected the proposal; null unless rejected.
    #[schema(required)]
    code: Option<String>,
    /// Human-readable reason for the rejection.
    #[schema(required)]
    reason: Option<String>,
}

/// One page of the patterns proposed for a consensus vote, newest first.
#[derive(Debug, ToSchema)]
#[schema(examples(json!({ "proposals": [], "next": null })))]
pub(in crate::http) struct ProposalPage {
    /// Up to `limit` proposals.
    proposals: Vec<ProposalSummarySchema>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    #[schema(value_type = Option<ProposalIdText>, required)]
    next: Option<String>,
}

/// Pattern (a short text with an embedding) that was proposed for a consensus vote. The text of a rejected proposal is
/// not stored.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct ProposedPattern {
    /// Name of the pattern.
    pattern_id: String,
    /// Embedding vector of the pattern.
    #[schema(value_type = Vec<EmbeddingNumber>)]
    pattern_embedding: Vec<f64>,
    /// Node that observed the pattern.
    #[schema(value_type = NodeIdHex)]
    source_node: String,
    /// Confidence of the source node in the pattern.
    #[schema(value_type = Score)]
    confidence: f64,
    /// Text of the pattern; null if there is none or the proposal was rejected.
    #[schema(required)]
    content: Option<String>,
    /// Digest of the pattern's text; null if it has no text.
    #[schema(value_type = Option<DigestHex>, required)]
    content_hash: Option<String>,
}

/// Identity and signature of the proposing node.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct Proposer {
    /// Node ID of the proposer.
    #[schema(value_type = NodeIdHex)]
    node_id: String,
    /// Public key of the proposer.
    #[schema(value_type = PublicKeyHex)]
    public_key: String,
    /// Signature over the canonical form of the proposal, with the proposal domain tag.
    #[schema(value_type = SignatureHex)]
    signature: String,
}

/// One validator's signed vote to commit a proposal.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct Vote {
    /// Public key of the validator.
    #[schema(value_type = PublicKeyHex)]
    public_key: String,
    /// Signature over the domain separation tag for votes and the certificate's canonical JSON, without its votes.
    #[schema(value_type = SignatureHex)]
    signature: String,
}

/// Certificate that a proposal was committed: the validators' signed votes, verifiable offline by anyone who trusts the
/// validators.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct DecisionCertificate {
    /// Format identifier of the certificate.
    #[schema(pattern = "^bizra-decision-v1$", example = "bizra-decision-v1")]
    r#type: String,
    /// Decision mode: `solo` if one validator decided the proposal, otherwise `federated`.
    #[schema(pattern = "^(solo|federated)$", example = "solo")]
    mode: String,
    /// Consensus height (sequence number) at which the proposal was committed.
    #[schema(minimum = 1)]
    height: u64,
    /// ID of the decided proposal.
    #[schema(value_type = ProposalIdText)]
    proposal: String,
    /// Digest of the constitution that the proposal was checked against.
    #[schema(value_type = DigestHex)]
    constitution: String,
    /// Time at which the validators decided on the proposal.
    #[schema(value_type = TimeText)]
    decided_at: String,
    /// Public keys of the validators, sorted.
    #[schema(value_type = Vec<PublicKeyHex>)]
    validators: Vec<String>,
    /// Number of validator votes required to commit the proposal.
    #[schema(minimum = 1)]
    quorum: usize,
    /// Votes cast, sorted by public key.
    votes: Vec<Vote>,
}

/// Commit certificate of a federation block.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct BlockCertificate {
    /// Block header, which identifies the federation, validators and proposals. See `docs/consensus.md` for the format.
    #[schema(value_type = Object)]
    header: (),
    /// Consensus round in which the block was committed.
    round: u32,
    /// Map from validator public key to signature, both in hex.
    #[schema(value_type = Object)]
    votes: (),
}

/// Proof that a proposal was committed, issued by a standalone node or by a federation.
#[derive(Debug, ToSchema)]
#[serde(untagged)]
#[schema(as = AnyCertificate)]
pub(in crate::http) enum SoloOrFederatedCertificate {
    /// Certificate of a standalone node.
    Solo(DecisionCertificate),
    /// Certificate of a federation.
    Federated(BlockCertificate),
}

/// Full record of a pattern proposed for a consensus vote: content, proposer, gate results and certificate.
#[derive(Debug, ToSchema)]
pub(in crate::http) struct ProposalRecord {
    /// Id, status and vote counts of the proposal.
    #[serde(flatten)]
    head: ProposalSummarySchema,
    /// Proposed pattern.
    proposal: ProposedPattern,
    /// Proposing node and its signature.
    proposer: Proposer,
    /// Digest of the constitution that the proposal was checked against.
    #[schema(value_type = DigestHex)]
    constitution: String,
    /// Results of the gates (guardrail checks) that ran on the proposal.
    gates: GateReceiptSchema,
    /// Signed votes that prove that the proposal was committed; null unless committed.
    #[schema(required)]
    certificate: Option<SoloOrFederatedCertificate>,
}
