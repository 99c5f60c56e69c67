//! Records that several tests need.

use serde_json::{Value, json};

use crate::domain::consensus::Decision;
use crate::domain::digest::{Digest, domain_separated_digest};
use crate::domain::envelope::{EnvelopeDraft, EnvelopeId, Parent, SealedEnvelope};
use crate::domain::federation::{Proposal, ProposalDraft, ProposalOutcome, RecordedProposal};
use crate::domain::identity::{KeyUse, NodeKey};

/// When the records were made.
pub(crate) const NOW_MS: i64 = 1_767_225_600_123;

fn key() -> NodeKey {
    NodeKey::from_secret(&[7; 32])
}

fn constitution() -> Digest {
    domain_separated_digest(b"constitution")
}

/// An envelope to be sealed around `payload`.
pub(crate) fn envelope(payload: Value) -> EnvelopeDraft {
    EnvelopeDraft {
        id: EnvelopeId([7; 16]),
        timestamp_ms: NOW_MS,
        ttl_s: 60,
        audience: None,
        provenance: vec![Parent { id: EnvelopeId([1; 16]), content_hash: [2; 32] }],
        constitution: constitution(),
        gates: Some(
            json!({ "profile": "check", "gates": [{ "gate": "Schema", "score": 0.97 }] }).into(),
        ),
        payload,
    }
}

/// The envelope, signed.
pub(crate) fn seal(draft: EnvelopeDraft) -> SealedEnvelope {
    let key = key();
    let unsigned = draft.prepare(key.public_key()).unwrap();
    let signed = key.sign(KeyUse::Envelope, unsigned.signing_bytes());
    unsigned.finish(&signed).unwrap()
}

/// A proposal to be made.
pub(crate) fn proposal() -> ProposalDraft {
    ProposalDraft {
        pattern_id: "pat_0123456789abcdef".into(),
        pattern_embedding: vec![0.25, -1.0, 1e-7, 0.1],
        source_node: "79b5562e8fe654f94078b112e8a98ba7".into(),
        confidence: 0.97,
        content: Some("Ask before you act.".into()),
    }
}

/// The record of a proposal that the gates passed and nobody decided.
pub(crate) fn expired(proposal: Proposal) -> RecordedProposal {
    let signed = key().sign(KeyUse::Proposal, proposal.statement());
    let judged = proposal.judged().unwrap();
    RecordedProposal {
        proposer: signed.public_key,
        signature: signed.signature,
        at_ms: NOW_MS,
        constitution: constitution(),
        gates: json!({
            "passed": true,
            "constitution": constitution().to_hex(),
            "input_hash": domain_separated_digest(&judged).to_hex(),
        }),
        outcome: ProposalOutcome::Expired,
        proposal,
    }
}

/// The same, decided by this node alone.
pub(crate) fn decided(record: RecordedProposal, height: u64) -> RecordedProposal {
    let (key, id) = (key(), record.id());
    let decision =
        Decision::new(height, id, constitution(), NOW_MS + 5, *key.public_key()).unwrap();
    let signed = key.sign(KeyUse::Vote, &decision.statement().unwrap());
    let certificate = Box::new(decision.certify(signed.signature).unwrap());
    RecordedProposal { outcome: ProposalOutcome::Committed(certificate), ..record }
}
