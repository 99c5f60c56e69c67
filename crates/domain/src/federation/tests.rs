use bizra_proof::identity::{NodeKey, SignaturePurpose};
use proptest::prelude::*;

use super::*;
use crate::consensus::ProposalDecision;

pub(crate) const NOW_MS: i64 = 1_767_225_600_123;

pub(crate) fn draft() -> ProposalDraft {
    ProposalDraft {
        pattern_id: "pat_0123456789abcdef".into(),
        pattern_embedding: vec![0.25, -1.0, 1e-7, 0.1],
        source_node: "79b5562e8fe654f94078b112e8a98ba7".into(),
        confidence: 0.97,
        content: Some("Ask before you act: \u{6f22}.".into()),
    }
}

fn key() -> NodeKey {
    NodeKey::from_secret(&[7; 32])
}

fn constitution() -> Digest {
    domain_separated_digest(b"constitution")
}

/// The record of a proposal that passed the gates and was not decided.
pub(crate) fn expired_record(proposal: PatternProposal) -> RecordedProposal {
    let signed = key().sign(SignaturePurpose::Proposal, proposal.signing_bytes());
    let gate_input = proposal.to_gate_input_json().unwrap();
    RecordedProposal {
        proposer: signed.public_key,
        signature: signed.signature,
        proposed_at_ms: NOW_MS,
        constitution: constitution(),
        gate_receipt: json!({
            "passed": true,
            "constitution": constitution().to_hex(),
            "input_hash": domain_separated_digest(&gate_input).to_hex(),
        }),
        outcome: ProposalOutcome::Expired,
        proposal,
    }
}

/// Commits a record in solo mode.
pub(crate) fn commit_solo(record: RecordedProposal, height: u64) -> RecordedProposal {
    let (key, id) = (key(), record.id());
    let decision =
        ProposalDecision::new(height, id, constitution(), NOW_MS + 5, *key.public_key()).unwrap();
    let signed = key.sign(SignaturePurpose::Vote, &decision.signing_bytes().unwrap());
    let certificate = Box::new(decision.with_verified_signature(signed.signature).unwrap());
    RecordedProposal { outcome: ProposalOutcome::CommittedSolo(certificate), ..record }
}

pub(crate) fn committed_record(height: u64) -> RecordedProposal {
    commit_solo(expired_record(PatternProposal::new(draft()).unwrap()), height)
}

#[test]
fn proposal_id_is_canonical_and_stable() {
    let first = PatternProposal::new(draft()).unwrap();
    assert_eq!(PatternProposal::new(draft()).unwrap(), first);
    // 1.0 and 1, and 0.0 and -0.0, are the same number and give the same proposal.
    let zero = ProposalDraft { pattern_embedding: vec![0.0, 1.0], ..draft() };
    let negative = ProposalDraft { pattern_embedding: vec![-0.0, 1.0], ..draft() };
    assert_eq!(PatternProposal::new(zero), PatternProposal::new(negative));
    assert_eq!(ProposalId::from_text(&first.id().to_string()), Some(first.id()));
    // The id is part of the protocol: a change here breaks compatibility with every node.
    let expected = "prop_5bb7d6669d21a517fb2320c1c4c3e32f2c77f5d8892c0b11b72df19d11b17f26";
    assert_eq!(first.id().to_string(), expected);
    let text = String::from_utf8(first.signing_bytes().to_vec()).unwrap();
    assert!(
        text.starts_with("{\"confidence\":0.97,\"content_hash\":\"")
            && text.contains(PROPOSAL_TYPE)
    );
}

#[test]
fn proposal_id_covers_every_field() {
    let id = |draft: ProposalDraft| PatternProposal::new(draft).unwrap().id();
    let mut ids = vec![
        id(draft()),
        id(ProposalDraft { pattern_id: "pat_1".into(), ..draft() }),
        id(ProposalDraft { pattern_embedding: vec![0.25, -1.0, 1e-7], ..draft() }),
        id(ProposalDraft { pattern_embedding: vec![0.25, 1e-7, -1.0, 0.1], ..draft() }),
        id(ProposalDraft { source_node: "0".repeat(32), ..draft() }),
        id(ProposalDraft { confidence: 0.98, ..draft() }),
        id(ProposalDraft { content: None, ..draft() }),
        id(ProposalDraft { content: Some(String::new()), ..draft() }),
    ];
    let count = ids.len();
    ids.sort_unstable();
    ids.dedup();
    assert_eq!(ids.len(), count);
}

#[test]
fn validation_error_names_the_invalid_field() {
    let long = "x".repeat(CONTENT_BYTES_MAX + 1);
    let with_embedding =
        |count, value| ProposalDraft { pattern_embedding: vec![value; count], ..draft() };
    let long_decimal = 0.123_456_789_012_345_67;
    for (draft, field) in [
        (ProposalDraft { pattern_id: String::new(), ..draft() }, Some("pattern_id")),
        (ProposalDraft { pattern_id: "a b".into(), ..draft() }, Some("pattern_id")),
        (ProposalDraft { pattern_id: "\u{6f22}".into(), ..draft() }, Some("pattern_id")),
        (ProposalDraft { pattern_id: "x".repeat(129), ..draft() }, Some("pattern_id")),
        (with_embedding(0, 1.0), Some("pattern_embedding")),
        (with_embedding(DIMENSIONS_MAX + 1, 1.0), Some("pattern_embedding")),
        (with_embedding(3, f64::NAN), Some("pattern_embedding")),
        (with_embedding(3, f64::INFINITY), Some("pattern_embedding")),
        (with_embedding(3, -1.1e6), Some("pattern_embedding")),
        (ProposalDraft { source_node: String::new(), ..draft() }, Some("source_node")),
        (ProposalDraft { source_node: "79B5562E".repeat(4), ..draft() }, Some("source_node")),
        (ProposalDraft { source_node: "\u{e9}".repeat(16), ..draft() }, Some("source_node")),
        (ProposalDraft { confidence: f64::NAN, ..draft() }, Some("confidence")),
        (ProposalDraft { confidence: 1e9, ..draft() }, Some("confidence")),
        (ProposalDraft { confidence: -0.0, ..draft() }, Some("confidence")),
        (ProposalDraft { confidence: 0.949_999, ..draft() }, Some("confidence")),
        (ProposalDraft { content: Some(long), ..draft() }, Some("content")),
        (with_embedding(DIMENSIONS_MAX, long_decimal), None),
    ] {
        let error = PatternProposal::new(draft).unwrap_err();
        assert_eq!(error.field(), field, "{error}");
        assert!(!error.to_string().is_empty());
    }
    assert!(PatternProposal::new(with_embedding(DIMENSIONS_MAX, 0.5)).is_ok());
    assert!(PatternProposal::new(with_embedding(1, 0.0)).is_ok());
    assert!(PatternProposal::new(ProposalDraft { confidence: 0.95, ..draft() }).is_ok());
    for text in ["", "prop_", "prop_12", &format!("prop_{}", "A".repeat(64)), "\u{e9}"] {
        assert_eq!(ProposalId::from_text(text), None, "{text}");
    }
}

#[test]
fn record_round_trips_in_every_state() {
    let expired = |draft| expired_record(PatternProposal::new(draft).unwrap());
    let rejected =
        ProposalOutcome::Rejected { code: "RejectGateIhsan".into(), reason: "why".into() };
    let old = expired(draft());
    let full_confidence = expired(ProposalDraft {
        confidence: 1.0,
        pattern_embedding: vec![1.0, 0.0, 5e-324],
        ..draft()
    });
    for record in [
        old.clone(),
        committed_record(9),
        RecordedProposal {
            proposal: old.proposal.clone().without_content(),
            outcome: rejected,
            ..old.clone()
        },
        commit_solo(full_confidence, 1),
    ] {
        let bytes = record.to_bytes().unwrap();
        let parsed = RecordedProposal::from_json(&json::parse(&bytes).unwrap()).unwrap();
        assert_eq!((parsed.id(), parsed.status()), (record.id(), record.status()));
        assert_eq!(parsed, record);
    }
    // The format of earlier versions.
    let mut pending = old.to_json();
    pending["status"] = json!("pending");
    assert_eq!(RecordedProposal::from_json(&pending), Ok(old));
}

#[test]
fn tampered_record_fails_verification() {
    let record = committed_record(3).to_json();
    let verify = |value: &Value| -> Result<u64, String> {
        let record = RecordedProposal::from_json(value).map_err(|error| error.to_string())?;
        record.verify().map(|()| record.commit_height().unwrap()).map_err(|error| error.to_string())
    };
    assert_eq!(verify(&record), Ok(3));
    for (pointer, value) in [
        ("/proposal_id", json!(format!("prop_{}", "0".repeat(64)))),
        ("/status", json!("pending")),
        ("/status", json!("rejected")),
        ("/status", json!("done")),
        ("/height", json!(4)),
        ("/votes_received", json!(3)),
        ("/quorum_needed", json!(3)),
        ("/mode", json!("federated")),
        ("/pattern_id", json!("other")),
        ("/proposed_at", json!("2026-01-01T00:00:00")),
        ("/expires_at", json!("2027-01-01T00:00:00.000Z")),
        ("/proposal/pattern_id", json!("other")),
        ("/proposal/pattern_embedding/0", json!(0.5)),
        ("/proposal/source_node", json!("0".repeat(32))),
        ("/proposal/confidence", json!(0.99)),
        ("/proposal/content", json!("other")),
        ("/proposal/content", json!(1)),
        ("/proposal/content_hash", json!("0".repeat(64))),
        ("/proposer/public_key", json!(NodeKey::from_secret(&[8; 32]).public_key().to_hex())),
        ("/proposer/node_id", json!("0".repeat(32))),
        ("/proposer/signature", json!("0".repeat(128))),
        ("/constitution", json!("0".repeat(64))),
        ("/gates/passed", json!(false)),
        ("/gates/constitution", json!("0".repeat(64))),
        ("/gates/input_hash", json!("0".repeat(64))),
        ("/gates", json!(null)),
        ("/certificate", json!(null)),
        ("/certificate/height", json!(4)),
    ] {
        let mut changed = record.clone();
        let field = changed.pointer_mut(pointer).unwrap();
        assert_ne!(*field, value, "{pointer}");
        *field = value;
        assert!(verify(&changed).is_err(), "{pointer} {changed}");
    }
    // Another proposal's certificate is invalid for this one.
    let other = PatternProposal::new(ProposalDraft { confidence: 1.0, ..draft() }).unwrap();
    let other = commit_solo(expired_record(other), 3).to_json();
    let mut swapped = record.clone();
    swapped["certificate"] = other["certificate"].clone();
    assert_eq!(verify(&swapped), Err(ProposalRecordError::ProposalMismatch.to_string()));
    // Domain separation: a proposer's signature is not valid as a vote, nor the reverse.
    let mut swapped = record.clone();
    swapped["certificate"]["votes"][0]["signature"] = record["proposer"]["signature"].clone();
    assert!(verify(&swapped).is_err());
    for value in [json!(null), json!([]), json!({}), json!({ "proposal": {} })] {
        assert!(verify(&value).is_err(), "{value}");
    }
}

proptest! {
    #[test]
    fn proposal_id_survives_round_trip_and_redaction(
        embedding in proptest::collection::vec(-1e6..1e6_f64, 1..40),
        confidence in 0.95..=1.0_f64,
        content in proptest::option::of("\\PC{0,40}"),
    ) {
        let draft = ProposalDraft { pattern_embedding: embedding, confidence, content, ..draft() };
        let proposal = PatternProposal::new(draft).unwrap();
        // JSON round trip, as peers and the store read it.
        let bytes = json::to_canonical_bytes(&proposal.to_json()).unwrap();
        let parsed = PatternProposal::from_json(&json::parse(&bytes).unwrap()).unwrap();
        prop_assert_eq!(&parsed, &proposal);
        // Redacting the content does not change the id.
        let redacted = proposal.clone().without_content();
        let bytes = json::to_canonical_bytes(&redacted.to_json()).unwrap();
        let parsed = PatternProposal::from_json(&json::parse(&bytes).unwrap()).unwrap();
        prop_assert_eq!(parsed.id(), proposal.id());
        prop_assert_eq!(parsed.signing_bytes(), proposal.signing_bytes());
    }

    #[test]
    fn parsing_arbitrary_text_never_panics(text in "\\PC{0,60}") {
        let value = json!({ "proposal": { "pattern_id": text }, "status": text });
        prop_assert!(RecordedProposal::from_json(&value).is_err());
        ProposalId::from_text(&text);
    }
}
