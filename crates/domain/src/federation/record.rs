//! Stored record of a proposal: proposer, gate receipt and outcome.

use bizra_gates::gate::GateCheckReceipt;
use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::envelope::{format_timestamp, parse_timestamp_ms};
use bizra_proof::identity::{PublicKey, Signature, SignaturePurpose};
use bizra_proof::json;
use bizra_proof::json::JsonError;
use serde_json::{Value, json};

use crate::chain::{ChainError, CommitCertificate, quorum};
use crate::consensus::{SignedDecisionError, SignedProposalDecision};
use crate::federation::{PatternProposal, ProposalId};
use crate::gossip::FederationMode;

/// Time to live of a proposal that consensus has not decided: one hour. A standalone node decides immediately.
const PROPOSAL_TTL_MS: i64 = 3_600_000;

/// Consensus result for a pattern proposed to the federation: accepted, rejected or expired.
#[derive(Clone, Debug, PartialEq)]
pub enum ProposalOutcome {
    /// Accepted by this node alone, which is in no federation.
    CommittedSolo(Box<SignedProposalDecision>),
    /// Accepted by the federation's validators; holds the commit certificate of the block that contains the proposal.
    CommittedFederated(Box<CommitCertificate>),
    /// The proposal was rejected by a content check (gate) or a validation rule.
    Rejected {
        /// The gate's reject code, or the id of the rule.
        code: String,
        /// Human-readable reason.
        reason: String,
    },
    /// Not decided before its expiry.
    Expired,
}

/// A stored pattern proposal with its proposer, gate verdicts and consensus outcome.
#[derive(Clone, Debug, PartialEq)]
pub struct RecordedProposal {
    /// The pattern proposal. Its text is omitted if the text was rejected.
    pub proposal: PatternProposal,
    /// Public key of the proposer.
    pub proposer: PublicKey,
    /// The proposer's signature over the proposal's canonical JSON.
    pub signature: Signature,
    /// Submission time, in Unix milliseconds.
    pub proposed_at_ms: i64,
    /// Digest of the constitution (gate configuration) that the proposal was checked against.
    pub constitution: Digest,
    /// Gate receipt: the verdicts of the guardrail checks on the proposal, as JSON.
    pub gate_receipt: Value,
    /// Outcome of the proposal.
    pub outcome: ProposalOutcome,
}

/// Parse or verification error of a proposal record.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposalRecordError {
    /// The record is malformed.
    #[error("invalid proposal record: {0}")]
    Malformed(String),
    /// The record's `proposal_id` is not the digest of its proposal.
    #[error("proposal_id is not the digest of the proposal")]
    IdMismatch,
    /// The proposer's signature is invalid.
    #[error("the proposer's signature on the proposal is invalid")]
    ProposerSignature,
    /// The gate verdicts in the record show a failure, or belong to a different input or constitution.
    #[error("the proposal has no gate receipt that shows it passed under this constitution")]
    GateReceipt,
    /// The record's commit certificate is for a different proposal.
    #[error("the commit certificate is for a different proposal than the record")]
    ProposalMismatch,
    /// The commit certificate names another constitution (gate configuration) than the record.
    #[error(
        "the commit certificate and the proposal record name different content policies (constitutions)"
    )]
    ConstitutionMismatch,
    /// The certificate of the consensus decision is invalid.
    #[error("invalid consensus decision certificate: {0}")]
    Certificate(#[from] SignedDecisionError),
    /// The block's commit certificate is invalid.
    #[error("invalid block: {0}")]
    Block(#[from] ChainError),
    /// The proposal was not committed.
    #[error("no consensus decision to verify: the proposal is {0}, not committed")]
    Undecided(&'static str),
}

/// Normalizes a gate receipt for storage by a round trip through canonical JSON, so that a new record equals the record
/// read back.
///
/// # Errors
/// Never fails in practice: every gate receipt has a canonical JSON form.
pub fn canonicalize_gate_receipt(receipt: &GateCheckReceipt) -> Result<Value, JsonError> {
    json::parse(&json::to_canonical_bytes(&receipt.to_json())?)
}

impl RecordedProposal {
    /// The proposal's id.
    pub fn id(&self) -> ProposalId {
        self.proposal.id()
    }

    /// Status: `committed`, `rejected` or `expired`.
    pub fn status(&self) -> &'static str {
        match self.outcome {
            ProposalOutcome::CommittedSolo(_) | ProposalOutcome::CommittedFederated(_) => {
                "committed"
            }
            ProposalOutcome::Rejected { .. } => "rejected",
            ProposalOutcome::Expired => "expired",
        }
    }

    /// `Federated` if a federation committed the proposal, otherwise `Solo`.
    pub fn federation_mode(&self) -> FederationMode {
        match self.outcome {
            ProposalOutcome::CommittedFederated(_) => FederationMode::Federated,
            _ => FederationMode::Solo,
        }
    }

    /// Consensus height (sequence number) at which the proposal was committed; `None` if it was not.
    pub fn commit_height(&self) -> Option<u64> {
        match &self.outcome {
            ProposalOutcome::CommittedSolo(certificate) => Some(certificate.height()),
            ProposalOutcome::CommittedFederated(certificate) => Some(certificate.header.height),
            _ => None,
        }
    }

    /// Public keys of the validators at the time the proposal was committed; empty if the proposal was not committed.
    pub fn validators(&self) -> &[PublicKey] {
        match &self.outcome {
            ProposalOutcome::CommittedSolo(certificate) => {
                std::slice::from_ref(certificate.validator())
            }
            ProposalOutcome::CommittedFederated(certificate) => &certificate.header.validators,
            _ => &[],
        }
    }

    /// Number of validator votes needed to commit the proposal.
    pub fn quorum_needed(&self) -> usize {
        quorum(self.validators().len())
    }

    /// Number of validator votes in the proposal's commit certificate.
    pub fn votes_received(&self) -> usize {
        match &self.outcome {
            ProposalOutcome::CommittedFederated(certificate) => certificate.votes.len(),
            _ => self.validators().len(),
        }
    }

    /// Summary as JSON, without the embedding, the pattern's text, the gate receipt and the commit certificate.
    pub fn summary_json(&self) -> Value {
        let proposal = self.proposal.to_json();
        let (code, reason) = match &self.outcome {
            ProposalOutcome::Rejected { code, reason } => (Some(code), Some(reason)),
            _ => (None, None),
        };
        json!({
            "proposal_id": self.id().to_string(),
            "status": self.status(),
            "pattern_id": proposal["pattern_id"],
            "source_node": proposal["source_node"],
            "confidence": proposal["confidence"],
            "proposed_at": format_timestamp(self.proposed_at_ms),
            "expires_at": format_timestamp(self.proposed_at_ms.saturating_add(PROPOSAL_TTL_MS)),
            "mode": self.federation_mode(),
            "height": self.commit_height(),
            "quorum_needed": self.quorum_needed(),
            "votes_received": self.votes_received(),
            "code": code,
            "reason": reason,
        })
    }

    /// The full record as JSON, as the HTTP API returns it and the store persists it.
    pub fn to_json(&self) -> Value {
        let mut record = self.summary_json();
        record["proposal"] = self.proposal.to_json();
        record["proposer"] = json!({
            "node_id": self.proposer.node_id().to_hex(),
            "public_key": self.proposer.to_hex(),
            "signature": self.signature.to_hex(),
        });
        record["constitution"] = json!(self.constitution.to_hex());
        record["gates"] = self.gate_receipt.clone();
        record["certificate"] = match &self.outcome {
            ProposalOutcome::CommittedSolo(certificate) => certificate.to_json(),
            ProposalOutcome::CommittedFederated(certificate) => json!(certificate),
            _ => Value::Null,
        };
        record
    }

    /// Serializes the full record as canonical JSON, for the store.
    ///
    /// # Errors
    /// None for records created by this node: all their parts have a canonical form.
    pub fn to_bytes(&self) -> Result<Vec<u8>, JsonError> {
        json::to_canonical_bytes(&self.to_json())
    }

    /// Parses the output of [`RecordedProposal::to_json`]. The result is untrusted until [`RecordedProposal::verify`]
    /// succeeds.
    ///
    /// # Errors
    /// [`ProposalRecordError`] if the record is malformed or its id does not match the proposal.
    pub fn from_json(value: &Value) -> Result<Self, ProposalRecordError> {
        let malformed = |reason: &str| ProposalRecordError::Malformed(reason.to_owned());
        let string_field = |value: &Value, name: &str| {
            let text = value.get(name).and_then(Value::as_str);
            text.map(str::to_owned).ok_or_else(|| malformed(&format!("{name} is missing")))
        };
        let proposal = value.get("proposal").ok_or_else(|| malformed("proposal is missing"))?;
        let proposal =
            PatternProposal::from_json(proposal).map_err(ProposalRecordError::Malformed)?;
        if ProposalId::from_text(&string_field(value, "proposal_id")?) != Some(proposal.id()) {
            return Err(ProposalRecordError::IdMismatch);
        }
        let proposer = value.get("proposer").unwrap_or(&Value::Null);
        let key = PublicKey::from_hex(&string_field(proposer, "public_key")?);
        let signature = Signature::from_hex(&string_field(proposer, "signature")?);
        let constitution = Digest::from_hex(&string_field(value, "constitution")?);
        let outcome = match string_field(value, "status")?.as_str() {
            // Earlier versions stored undecided proposals as "pending".
            "pending" | "expired" => ProposalOutcome::Expired,
            "rejected" => ProposalOutcome::Rejected {
                code: string_field(value, "code")?,
                reason: string_field(value, "reason")?,
            },
            "committed" if value["mode"] == FederationMode::Federated.as_str() => {
                let certificate = serde_json::from_value(value["certificate"].clone());
                ProposalOutcome::CommittedFederated(
                    certificate.map_err(|error| malformed(&error.to_string()))?,
                )
            }
            "committed" => {
                let certificate = value.get("certificate").unwrap_or(&Value::Null);
                ProposalOutcome::CommittedSolo(Box::new(SignedProposalDecision::from_json(
                    certificate,
                )?))
            }
            _ => return Err(malformed("unknown status")),
        };
        let record = Self {
            proposal,
            proposer: key.map_err(|error| malformed(&error.to_string()))?,
            signature: signature.map_err(|error| malformed(&error.to_string()))?,
            proposed_at_ms: parse_timestamp_ms(&string_field(value, "proposed_at")?)
                .ok_or_else(|| malformed("proposed_at is not a valid timestamp"))?,
            constitution: constitution.map_err(|error| malformed(&error.to_string()))?,
            gate_receipt: value.get("gates").cloned().unwrap_or(Value::Null),
            outcome,
        };
        // Derived fields must match the rest of the record. Compare canonical forms, in which 1 and 1.0 are equal.
        let reserialized = record.to_json();
        let is_same = |claimed, derived| {
            json::to_canonical_bytes(claimed).ok() == json::to_canonical_bytes(derived).ok()
        };
        let is_consistent = |name: &str| {
            value.get(name).is_none_or(|claimed| is_same(claimed, &reserialized[name]))
        };
        match DERIVED_FIELDS.iter().find(|name| !is_consistent(name)) {
            Some(name) => Err(malformed(&format!("{name} contradicts the rest of the record"))),
            None => Ok(record),
        }
    }

    /// Verifies the record offline: the proposer's signature, the gate receipt and the certificate.
    ///
    /// # Errors
    /// [`ProposalRecordError`] for the first failed check, or if the proposal was not committed.
    pub fn verify(&self) -> Result<(), ProposalRecordError> {
        self.verify_proposer_signature()?;
        let (covers_proposal, constitution, verification) = match &self.outcome {
            ProposalOutcome::CommittedSolo(it) => (
                it.proposal_id() == self.id(),
                it.constitution_digest(),
                it.verify().map_err(Into::into),
            ),
            ProposalOutcome::CommittedFederated(it) => (
                it.header.proposals.contains(&self.id().to_string()),
                it.header.constitution,
                it.verify().map(drop).map_err(Into::into),
            ),
            _ => return Err(ProposalRecordError::Undecided(self.status())),
        };
        self.verify_gate_receipt()?;
        if !covers_proposal {
            return Err(ProposalRecordError::ProposalMismatch);
        }
        if constitution != self.constitution {
            return Err(ProposalRecordError::ConstitutionMismatch);
        }
        verification
    }

    pub(crate) fn verify_proposer_signature(&self) -> Result<(), ProposalRecordError> {
        let verification = self.proposer.verify(
            SignaturePurpose::Proposal,
            self.proposal.signing_bytes(),
            &self.signature,
        );
        verification.map_err(|_| ProposalRecordError::ProposerSignature)
    }

    pub(crate) fn verify_gate_receipt(&self) -> Result<(), ProposalRecordError> {
        let gate_input = self
            .proposal
            .to_gate_input_json()
            .map_err(|error| ProposalRecordError::Malformed(error.to_string()))?;
        let is_valid = self.gate_receipt["passed"] == true
            && self.gate_receipt["constitution"] == self.constitution.to_hex()
            && self.gate_receipt["input_hash"] == domain_separated_digest(&gate_input).to_hex();
        if is_valid { Ok(()) } else { Err(ProposalRecordError::GateReceipt) }
    }
}

/// Keys of a proposal record's JSON whose values are computed from its other fields.
const DERIVED_FIELDS: [&str; 12] = [
    "pattern_id",
    "source_node",
    "confidence",
    "proposed_at",
    "expires_at",
    "mode",
    "height",
    "quorum_needed",
    "votes_received",
    "code",
    "reason",
    "proposer",
];
