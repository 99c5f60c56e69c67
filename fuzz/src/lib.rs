//! Properties that must hold for any input, one function per fuzz target. `tests/it/parsers.rs` checks the same
//! properties on generated inputs in the normal test run.

use std::sync::LazyLock;

use bizra_gates::constitution::{Constitution, DEFAULT_TOML};
use bizra_gates::gate::{
    ContentMetadata, ContentType, FateProposedAction, GateContext, GateInput, run,
};
use bizra_gates::profile::GateProfile;
use bizra_proof::bytes::{from_hex, to_hex};
use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::envelope::verify::extract_envelope;
use bizra_proof::envelope::{EnvelopeId, GATES_BYTES_MAX, VerifyOptions, VerifyReport, verify};
use bizra_proof::id::NodeId;
use bizra_proof::identity::{NodeKey, Signature, SignaturePurpose};
use bizra_proof::json::{parse, to_canonical_bytes};
use bytes::Bytes;
use serde_json::{Map, Value, json};

/// Checks that only canonical hex is accepted, and that it round-trips.
pub fn hex(text: &str) {
    check_fixed_length_hex::<0>(text);
    check_fixed_length_hex::<1>(text);
    check_fixed_length_hex::<16>(text);
    check_fixed_length_hex::<32>(text);
    check_fixed_length_hex::<64>(text);
    assert_eq!(NodeId::from_hex(text).is_ok(), is_hex(text, 32));
    assert_eq!(Digest::from_hex(text).is_ok(), is_hex(text, 64));
    assert_eq!(Signature::from_hex(text).is_ok(), is_hex(text, 128));
    if let Some(id) = EnvelopeId::from_text(text) {
        assert_eq!(id.to_string(), text);
    }
}

fn check_fixed_length_hex<const N: usize>(text: &str) {
    match from_hex::<N>(text) {
        Ok(bytes) => assert_eq!(to_hex(&bytes), text),
        Err(_) => assert!(!is_hex(text, 2 * N)),
    }
}

fn is_hex(text: &str, digits: usize) -> bool {
    text.len() == digits && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

/// Checks that input accepted by the strict parser has the same value in an ordinary JSON parser, and that its
/// canonical form is accepted and unchanged by canonicalizing again.
pub fn json(bytes: &[u8]) {
    let Ok(value) = parse(bytes) else { return };
    let canonical = to_canonical_bytes(&value).expect("parsed JSON can be canonicalized");
    let reparsed = parse(&canonical).expect("canonical JSON parses");
    assert_eq!(
        to_canonical_bytes(&reparsed).expect("reparsed JSON can be canonicalized"),
        canonical
    );
    let serde_value: Value = serde_json::from_slice(bytes).expect("serde_json accepts the input");
    assert_eq!(to_canonical_bytes(&serde_value).expect("the same value"), canonical);
}

/// Checks that the constitution parser never panics, and that accepted text has a deterministic digest.
pub fn constitution(text: &str) {
    let Ok(constitution) = Constitution::parse("fuzz", text) else { return };
    let reparsed = Constitution::parse("again", text).expect("accepted before");
    assert_eq!(constitution.digest(), reparsed.digest());
}

/// Checks that the gates never panic, are deterministic, and always produce a verdict.
pub fn gates(content: &[u8]) {
    static SENDER: LazyLock<NodeKey> = LazyLock::new(|| NodeKey::from_secret(&[1; 32]));
    static CONSTITUTION: LazyLock<Constitution> =
        LazyLock::new(|| Constitution::parse("built in", DEFAULT_TOML).expect("it is valid"));
    let content = Bytes::copy_from_slice(content);
    for profile in GateProfile::ALL {
        for content_type in [ContentType::Text, ContentType::Json] {
            let metadata = ContentMetadata {
                sources: vec![String::from_utf8_lossy(&content).into_owned()],
                sender: Some(*SENDER.public_key()),
                action: Some(FateProposedAction::default()),
                ..ContentMetadata::default()
            };
            let input = GateInput {
                content_type,
                metadata: Some(Box::new(metadata)),
                ..GateInput::from_plain_text(content.clone())
            };
            let run_gates = |input| run(&CONSTITUTION, profile, input, &GateContext::default());
            let receipt = run_gates(input.clone());
            assert!(!receipt.verdicts().is_empty());
            assert_eq!(receipt.passed(), receipt.rejection_code().is_none());
            assert_eq!(receipt, run_gates(input));
            let receipt_bytes =
                to_canonical_bytes(&receipt.to_json()).expect("a receipt can be canonicalized");
            assert!(
                receipt_bytes.len() <= GATES_BYTES_MAX / 3,
                "three receipts must fit in an envelope"
            );
        }
    }
}

/// Verification time of envelopes, in Unix milliseconds; the seeds were created just before it.
pub const NOW_MS: i64 = 1_767_225_600_123;

/// Checks that verification never panics, and that a valid envelope stays valid when serialized differently. The input
/// is also re-signed with a known key, to reach the checks after the signature check.
pub fn envelope(bytes: &[u8]) {
    verify_and_check_report(bytes);
    let Ok(Value::Object(envelope)) = extract_envelope(bytes) else { return };
    let Some(signed) = sign(envelope) else { return };
    let report = verify_and_check_report(signed.to_string().as_bytes());
    if let Some(last) = report.checks.last() {
        assert!(last.passed || last.check != "signature", "{report:?}");
    }
    if report.is_valid() {
        let rewritten = to_canonical_bytes(&signed).expect("a valid envelope can be canonicalized");
        assert!(verify_and_check_report(&rewritten).is_valid());
    }
}

fn verify_and_check_report(bytes: &[u8]) -> VerifyReport {
    let report = verify(bytes, NOW_MS, &VerifyOptions::default());
    assert_eq!(report.is_valid(), report.checks.iter().all(|check| check.passed));
    assert_eq!(report.is_valid(), report.code.is_none());
    report
}

fn sign(mut envelope: Map<String, Value>) -> Option<Value> {
    static KEY: LazyLock<NodeKey> = LazyLock::new(|| NodeKey::from_secret(&[7; 32]));
    let public_key = KEY.public_key();
    envelope.insert("sender".into(), json!(public_key.node_id().to_hex()));
    envelope.insert("public_key".into(), json!(public_key.to_hex()));
    envelope.remove("signature");
    if let Some(payload) = envelope.get("payload") {
        let hash = domain_separated_digest(&to_canonical_bytes(payload).ok()?);
        envelope.insert("content_hash".into(), json!(hash.to_hex()));
    }
    let payload = envelope.remove("payload");
    let header = to_canonical_bytes(&Value::Object(envelope.clone())).ok()?;
    envelope.extend(payload.map(|payload| ("payload".to_owned(), payload)));
    let signed = KEY.sign(SignaturePurpose::Envelope, &header);
    envelope.insert("signature".into(), json!(signed.signature.to_hex()));
    Some(Value::Object(envelope))
}
