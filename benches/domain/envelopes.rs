//! Benchmarks creating and verifying an envelope with a 66-byte payload, no parents and no gates.

use std::hint::black_box;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bizra_omega::messages::addr::{Addr, Deadline};
use bizra_omega::messages::envelope::EnvelopeMsg;
use bizra_os::clock::now_ms;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::envelope::{EnvelopeDraft, EnvelopeId, SealedEnvelope, VerifyOptions, verify};
use bizra_proof::identity::{NodeKey, SignaturePurpose};
use bytes::Bytes;
use ed25519_dalek::{Signer, SigningKey};
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::{BenchVariant, DIRECT, Operation};

pub(super) const CREATE: &str = "envelope create";
pub(super) const CREATE_AND_VERIFY: &str = "envelope create and verify strictly";

const SECRET: [u8; 32] = [7; 32];

fn payload() -> Value {
    json!({ "action": "infer", "prompt": "what is water?", "tokens": 128, "ok": true })
}

fn draft(id: u64) -> EnvelopeDraft {
    let mut bytes = [0; 16];
    bytes[..8].copy_from_slice(&id.to_le_bytes());
    EnvelopeDraft {
        id: EnvelopeId(bytes),
        timestamp_ms: 1_767_225_600_123,
        ttl_s: 3600,
        audience: None,
        provenance: Vec::new(),
        constitution: domain_separated_digest(b"constitution"),
        gates: None,
        payload: payload(),
    }
}

fn create(key: &NodeKey, draft: EnvelopeDraft) -> SealedEnvelope {
    let unsigned = draft.into_unsigned_envelope(key.public_key()).expect("the draft is valid");
    let signed = key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
    unsigned.attach_signature(&signed).expect("the key matches the header")
}

fn assert_valid(bytes: &[u8], now_ms: i64) {
    let report = verify(black_box(bytes), now_ms, &VerifyOptions::default());
    assert!(report.is_valid(), "{report:?}");
}

/// The bytes that an envelope's signature covers.
fn signed_bytes() -> Vec<u8> {
    let unsigned = draft(0).into_unsigned_envelope(NodeKey::from_secret(&SECRET).public_key());
    [b"bizra-pci-env-v2:", unsigned.expect("the draft is valid").signing_bytes()].concat()
}

pub(super) fn operations(
    runtime: &'static Runtime,
    envelope: &Addr<EnvelopeMsg>,
) -> Vec<Operation> {
    let key = Arc::new(NodeKey::from_secret(&SECRET));
    let dalek_key = Arc::new(SigningKey::from_bytes(&SECRET));
    let bytes: Arc<[u8]> = signed_bytes().into();

    let (signer, signed) = (Arc::clone(&dalek_key), Arc::clone(&bytes));
    let sign = move || signer.sign(black_box(&signed));
    let signature = dalek_key.sign(&bytes);
    let (public_key, signed) = (dalek_key.verifying_key(), Arc::clone(&bytes));
    let verify_strict = move || public_key.verify_strict(black_box(&signed), &signature);

    let node_key = Arc::clone(&key);
    let template = draft(1);
    let create_envelope = move || create(&node_key, template.clone());
    let now = draft(0).timestamp_ms;
    let create_and_verify = {
        let create_envelope = create_envelope.clone();
        move || assert_valid(&create_envelope().to_bytes(), now)
    };

    // The actor logs every envelope, so each needs a unique id.
    let ids = Arc::new(AtomicU64::new(1));
    let actor_creates = |name, callers| {
        let (envelope, ids) = (envelope.clone(), Arc::clone(&ids));
        BenchVariant::concurrent(name, runtime, (callers, 1), move || {
            let (envelope, ids) = (envelope.clone(), Arc::clone(&ids));
            async move {
                let draft = Box::new(draft(ids.fetch_add(1, Ordering::Relaxed)));
                let result = envelope.create(call_deadline(), draft, None).await;
                assert!(result.is_ok_and(|result| result.is_ok()));
            }
        })
    };
    // Verified against the node's real clock.
    let fresh = create(&key, EnvelopeDraft { timestamp_ms: now_ms(), ..draft(0) }).to_bytes();
    let fresh_at_ms = now_ms();
    let fresh = Bytes::from(fresh);
    let actor_verifies = |name, callers| {
        let (envelope, fresh) = (envelope.clone(), fresh.clone());
        BenchVariant::concurrent(name, runtime, (callers, 1), move || {
            let (envelope, bytes) = (envelope.clone(), fresh.clone());
            async move {
                let report = envelope.verify(call_deadline(), bytes, true).await;
                assert!(report.is_ok_and(|report| report.is_valid()));
            }
        })
    };
    let envelope_bytes = fresh.clone();
    let verify_envelope = move || assert_valid(&envelope_bytes, fresh_at_ms);
    let (baseline_sign, baseline_verify) = (sign.clone(), verify_strict.clone());
    vec![
        Operation {
            name: CREATE,
            variants: vec![
                BenchVariant::direct("ed25519-dalek, sign its header", sign),
                BenchVariant::direct(DIRECT, create_envelope.clone()),
                BenchVariant::two_threads("domain, two threads", create_envelope),
                actor_creates("actor, one by one, on disk", 1),
                actor_creates("actor, 64 callers, on disk", 64),
            ],
        },
        Operation {
            name: "envelope verify strictly",
            variants: vec![
                BenchVariant::direct("ed25519-dalek, verify_strict its header", verify_strict),
                BenchVariant::direct(DIRECT, verify_envelope.clone()),
                BenchVariant::two_threads("domain, two threads", verify_envelope),
                actor_verifies("actor, one by one", 1),
                actor_verifies("actor, 64 callers", 64),
            ],
        },
        Operation {
            name: CREATE_AND_VERIFY,
            variants: vec![
                BenchVariant::direct("ed25519-dalek, sign and verify_strict", move || {
                    (baseline_sign(), baseline_verify())
                }),
                BenchVariant::direct(DIRECT, create_and_verify.clone()),
                BenchVariant::two_threads("domain, two threads", create_and_verify),
            ],
        },
    ]
}

fn call_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(30))
}
