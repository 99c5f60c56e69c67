//! Tests of the supervised identity and envelope actors' guarantees, including across restarts.

mod log;

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use bizra_gates::constitution::Constitution;
use bizra_omega::actors::envelope::EnvelopeActor;
use bizra_omega::actors::identity::IdentityActor;
use bizra_omega::gate_runner::GateRunner;
use bizra_omega::messages::addr::{Addr, Reply};
use bizra_omega::messages::envelope::EnvelopeMsg;
use bizra_omega::messages::identity::{BATCH_MAX, IdentityMsg};
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use bizra_proof::bytes::from_hex;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::envelope::{
    EnvelopeDraft, EnvelopeId, EnvelopeSummary, ParentEnvelopeRef, SealError, SealedEnvelope,
    VerifyReport,
};
use bizra_proof::id::NodeId;
use bizra_proof::identity::{
    IdentityError, IdentityInfo, SignaturePurpose, SignatureVerificationInput, VerifyError,
    verify_encoded_signature,
};
use bizra_proof::reject::RejectCode;
use bizra_proof::replay::ReplayWindowLimits;
use bizra_store::Store;
use bizra_store::keystore::Keystore;
use bytes::Bytes;
use serde_json::{Value, json};

use crate::support::*;

/// Time on the envelope actor's clock when a draft is created, in Unix milliseconds.
const NOW_MS: i64 = 1_767_225_600_123;

fn fixed_clock() -> i64 {
    NOW_MS
}

struct ProofFixture {
    root: RootSupervisor,
    identity: Addr<IdentityMsg>,
    envelope: Addr<EnvelopeMsg>,
    store: Arc<Store>,
    _dir: tempfile::TempDir,
}

async fn proof_fixture() -> ProofFixture {
    proof_fixture_with(fixed_clock, ReplayWindowLimits::default()).await
}

async fn proof_fixture_with(now_ms: fn() -> i64, limits: ReplayWindowLimits) -> ProofFixture {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), 0).unwrap();
    proof_fixture_with_store(now_ms, limits, store, dir).await
}

async fn proof_fixture_with_store(
    now_ms: fn() -> i64,
    limits: ReplayWindowLimits,
    store: Store,
    dir: tempfile::TempDir,
) -> ProofFixture {
    let settings = settings();
    let metrics = &settings.metrics;
    let keystore = Arc::new(Keystore::new(dir.path()));
    let make_actor = move || IdentityActor { keystore: Arc::clone(&keystore) };
    let (identity_child, identity) =
        ChildSpec::for_actor("identity", permanent(), SECOND, 256, metrics, make_actor);
    let store = Arc::new(store);
    let gate_actor = gate_chain_actor(&GateRunner::new(Constitution::default(), metrics), &store);
    let make_actor = move || gate_actor.clone();
    let (gates_child, gates) =
        ChildSpec::for_actor("gate-chain", permanent(), SECOND, 256, metrics, make_actor);
    let (signer, gates_addr, shared_store) = (identity.clone(), gates.clone(), Arc::clone(&store));
    let (events, meter) = (settings.events.clone(), metrics.envelope_meter());
    let make_actor = move || {
        let (identity, gates, store) =
            (signer.clone(), gates_addr.clone(), Arc::clone(&shared_store));
        let (events, meter) = (events.clone(), meter.clone());
        EnvelopeActor { identity, gates, store, database: None, limits, now_ms, events, meter }
    };
    let (envelope_child, envelope) =
        ChildSpec::for_actor("envelope", permanent(), SECOND, 256, metrics, make_actor);
    let root = root(&settings, vec![identity_child, gates_child, envelope_child]).await;
    ProofFixture { root, identity, envelope, store, _dir: dir }
}

impl ProofFixture {
    async fn call_identity<T: Send>(
        &self,
        make_message: impl Fn(Reply<T>) -> IdentityMsg + Send,
    ) -> T {
        self.identity.call(test_deadline(), make_message).await.unwrap()
    }

    async fn call_envelope<T: Send>(
        &self,
        make_message: impl Fn(Reply<T>) -> EnvelopeMsg + Send,
    ) -> T {
        self.envelope.call(test_deadline(), make_message).await.unwrap()
    }

    async fn active(&self) -> IdentityInfo {
        self.call_identity(|reply| IdentityMsg::Active { reply }).await
    }

    async fn generate(&self, activate: bool) -> IdentityInfo {
        let make_message = |reply| IdentityMsg::Generate { label: None, activate, reply };
        self.call_identity(make_message).await.unwrap()
    }

    async fn create(&self, draft: &EnvelopeDraft) -> Result<SealedEnvelope, SealError> {
        self.call_envelope(|reply| EnvelopeMsg::Create {
            draft: Box::new(draft.clone()),
            charge: None,
            reply,
        })
        .await
    }

    async fn verify(&self, json: &Value) -> VerifyReport {
        let bytes = Bytes::from(json.to_string());
        self.call_envelope(|reply| EnvelopeMsg::Verify {
            bytes: bytes.clone(),
            requires_fresh: true,
            reply,
        })
        .await
    }

    async fn consume(&self, json: &Value) -> VerifyReport {
        let bytes = Bytes::from(json.to_string());
        self.call_envelope(|reply| EnvelopeMsg::Consume { bytes: bytes.clone(), reply }).await
    }
}

fn draft(id: u8, payload: Value) -> EnvelopeDraft {
    EnvelopeDraft {
        id: EnvelopeId([id; 16]),
        timestamp_ms: NOW_MS,
        ttl_s: 60,
        audience: None,
        provenance: Vec::new(),
        constitution: domain_separated_digest(b"constitution"),
        gates: None,
        payload,
    }
}

#[tokio::test]
async fn the_same_key_signs_after_every_restart() {
    let fixture = proof_fixture().await;
    let before = fixture.active().await;
    for fault in [
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Kill,
    ] {
        inject_fault(&fixture.root, "identity", fault).await;
        assert_eq!(fixture.active().await, before, "{fault:?}");
    }
}

#[tokio::test]
async fn a_batch_is_signed_in_order_and_each_signature_verifies() {
    let fixture = proof_fixture().await;
    for count in [0, 1, 8, 9, 100] {
        let messages: Vec<Bytes> = (0..count).map(|i: u32| Bytes::from(i.to_string())).collect();
        let make_message = |reply| IdentityMsg::Sign {
            key_use: SignaturePurpose::Message,
            messages: messages.clone(),
            reply,
        };
        let signed = fixture.call_identity(make_message).await.unwrap();
        let mut claims: Vec<SignatureVerificationInput> = messages
            .iter()
            .zip(&signed)
            .map(|(message, signed)| SignatureVerificationInput {
                message: message.clone(),
                signature: signed.signature.to_hex(),
                public_key: signed.public_key.to_hex(),
            })
            .collect();
        for claim in claims.iter_mut().step_by(3) {
            claim.message = Bytes::from_static(b"another");
        }
        let make_message = |reply| IdentityMsg::Verify { claims: claims.clone(), reply };
        let verified = fixture.call_identity(make_message).await;
        assert_eq!(verified, claims.iter().map(verify_encoded_signature).collect::<Vec<_>>());
        assert_eq!(
            verified.iter().filter(|result| result.is_err()).count(),
            claims.len().div_ceil(3)
        );
    }
}

#[tokio::test]
async fn a_batch_over_the_limit_is_refused() {
    let fixture = proof_fixture().await;
    let messages = vec![Bytes::new(); BATCH_MAX + 1];
    let make_message = |reply| {
        let messages = messages.clone();
        IdentityMsg::Sign { key_use: SignaturePurpose::Message, messages, reply }
    };
    assert_eq!(
        fixture.call_identity(make_message).await,
        Err(IdentityError::Batch { max: BATCH_MAX })
    );
    let claim = SignatureVerificationInput {
        message: Bytes::new(),
        signature: String::new(),
        public_key: String::new(),
    };
    let claims = vec![claim; BATCH_MAX + 1];
    let verified =
        fixture.call_identity(|reply| IdentityMsg::Verify { claims: claims.clone(), reply }).await;
    assert_eq!(verified, vec![Err(VerifyError::Batch); BATCH_MAX + 1]);
}

#[tokio::test]
async fn an_identity_that_is_activated_signs_from_then_on() {
    let fixture = proof_fixture().await;
    let first = fixture.active().await;
    let inactive = fixture.generate(false).await;
    assert_eq!(fixture.active().await, first);
    let sealed = fixture.create(&draft(1, json!(1))).await.unwrap();
    assert_eq!(sealed.to_value()["sender"], json!(first.node_id.to_hex()));
    let second = fixture.generate(true).await;
    // The envelope actor assumes the first key, and learns the new one from the signature.
    let sealed = fixture.create(&draft(2, json!(1))).await.unwrap();
    assert_eq!(sealed.to_value()["sender"], json!(second.node_id.to_hex()));
    assert!(fixture.verify(&sealed.to_value()).await.is_valid());
    inject_fault(&fixture.root, "identity", InjectableFault::Kill).await;
    let listed = fixture.call_identity(|reply| IdentityMsg::List { reply }).await;
    assert_eq!(listed[0], second);
    let ids: Vec<NodeId> = listed.iter().map(|info| info.node_id).collect();
    assert!(ids.contains(&first.node_id) && ids.contains(&inactive.node_id), "{ids:?}");
}

#[tokio::test]
async fn a_key_generated_during_a_crash_is_on_disk_or_unacknowledged() {
    let fixture = proof_fixture().await;
    let mut acknowledged = Vec::new();
    for _ in 0..8 {
        let (generated, ()) = tokio::join!(
            fixture.identity.generate(test_deadline(), None, true),
            inject_fault(&fixture.root, "identity", InjectableFault::Kill)
        );
        acknowledged.extend(generated.ok().map(|generated| generated.unwrap().node_id));
        fixture.active().await;
    }
    let listed = fixture.call_identity(|reply| IdentityMsg::List { reply }).await;
    for id in acknowledged {
        assert!(listed.iter().any(|info| info.node_id == id), "{id}");
    }
    assert!(listed[0].is_active && listed[1..].iter().all(|info| !info.is_active));
}

#[tokio::test]
async fn envelope_is_sealed_once_logged_and_found_after_a_restart() {
    let fixture = proof_fixture().await;
    let draft = draft(1, json!({ "text": "hi", "score": 2.0 }));
    let sealed = fixture.create(&draft).await.unwrap();
    assert!(fixture.verify(&sealed.to_value()).await.is_valid());
    let constitution = domain_separated_digest(b"constitution");
    assert_eq!(sealed.to_value()["constitution"], json!(constitution.to_hex()));
    inject_fault(&fixture.root, "envelope", InjectableFault::Kill).await;
    // A repeated request returns the same envelope, even under another key.
    fixture.generate(true).await;
    let again = fixture.create(&draft).await.unwrap();
    assert_eq!(again.to_value()["signature"], sealed.to_value()["signature"]);
    let id = sealed.summary.id;
    let found =
        fixture.call_envelope(|reply| EnvelopeMsg::Find { id, reply }).await.unwrap().unwrap();
    assert_eq!(found.summary, sealed.summary);
    let found = found.envelope.unwrap();
    assert_eq!(found.to_value()["signature"], sealed.to_value()["signature"]);
    assert!(fixture.verify(&found.to_value()).await.is_valid());
    let other = EnvelopeDraft { payload: json!("other"), ..draft };
    assert!(matches!(fixture.create(&other).await, Err(SealError::Invalid(_))));
    let id = EnvelopeId([9; 16]);
    assert_eq!(fixture.call_envelope(|reply| EnvelopeMsg::Find { id, reply }).await, Ok(None));
}

#[tokio::test]
async fn a_large_envelope_is_made_and_checked_like_a_small_one() {
    let fixture = proof_fixture().await;
    let sealed = fixture.create(&draft(1, json!({ "text": "x".repeat(900_000) }))).await.unwrap();
    assert!(fixture.verify(&sealed.to_value()).await.is_valid());
    let too_large = draft(2, json!("x".repeat(1 << 20)));
    assert!(matches!(fixture.create(&too_large).await, Err(SealError::Invalid(_))));
}

#[tokio::test]
async fn an_envelope_is_consumed_once_also_over_restarts() {
    let fixture = proof_fixture().await;
    let sealed = fixture.create(&draft(1, json!(1))).await.unwrap();
    let first = fixture.consume(&sealed.to_value()).await;
    assert!(first.is_valid(), "{first:?}");
    for fault in [InjectableFault::Panic, InjectableFault::Kill, InjectableFault::Stop] {
        assert_eq!(fixture.consume(&sealed.to_value()).await.code, Some(RejectCode::RejectReplay));
        inject_fault(&fixture.root, "envelope", fault).await;
    }
    assert_eq!(fixture.consume(&sealed.to_value()).await.code, Some(RejectCode::RejectReplay));
    // Verifying does not consume.
    assert!(fixture.verify(&sealed.to_value()).await.is_valid());
}

#[tokio::test]
async fn exactly_one_concurrent_caller_consumes_an_envelope() {
    let fixture = proof_fixture().await;
    let sealed = fixture.create(&draft(1, json!(1))).await.unwrap();
    let attempts: Vec<_> = (0..50)
        .map(|_| {
            let (envelope, bytes) =
                (fixture.envelope.clone(), Bytes::from(sealed.json.to_string()));
            tokio::spawn(async move { envelope.consume(test_deadline(), bytes).await.unwrap() })
        })
        .collect();
    let mut accepted = 0;
    for attempt in attempts {
        let report = attempt.await.unwrap();
        assert!(report.is_valid() || report.code == Some(RejectCode::RejectReplay));
        accepted += usize::from(report.is_valid());
    }
    assert_eq!(accepted, 1);
}

#[tokio::test]
async fn an_invalid_envelope_does_not_enter_the_replay_window() {
    let fixture = proof_fixture().await;
    let sealed = fixture.create(&draft(1, json!(1))).await.unwrap();
    let mut forged = sealed.to_value();
    forged["signature"] = json!("00".repeat(64));
    assert_eq!(fixture.consume(&forged).await.code, Some(RejectCode::RejectSignature));
    assert!(fixture.consume(&sealed.to_value()).await.is_valid());
}

#[tokio::test]
async fn only_the_addressee_consumes() {
    let fixture = proof_fixture().await;
    let own_id = fixture.active().await.node_id;
    let other = NodeId::from_hex(&"00".repeat(16)).unwrap();
    let for_self = EnvelopeDraft { audience: Some(own_id), ..draft(1, json!(1)) };
    let for_other = EnvelopeDraft { audience: Some(other), ..draft(2, json!(1)) };
    let for_self = fixture.create(&for_self).await.unwrap();
    let for_other = fixture.create(&for_other).await.unwrap();
    // The envelope is still addressed to this node after an identity change.
    fixture.generate(true).await;
    assert!(fixture.consume(&for_self.to_value()).await.is_valid());
    assert_eq!(fixture.consume(&for_other.to_value()).await.code, Some(RejectCode::RejectAudience));
    assert!(fixture.verify(&for_other.to_value()).await.is_valid());
}

#[tokio::test]
async fn a_full_window_refuses_and_can_be_tried_again() {
    static CLOCK: AtomicI64 = AtomicI64::new(NOW_MS);
    let limits = ReplayWindowLimits { nonces_max: 10, per_sender_max: 1 };
    let fixture = proof_fixture_with(|| CLOCK.load(Ordering::SeqCst), limits).await;
    let long = EnvelopeDraft { ttl_s: 3600, ..draft(2, json!(1)) };
    let first = fixture.create(&draft(1, json!(1))).await.unwrap();
    let second = fixture.create(&long).await.unwrap();
    assert!(fixture.consume(&first.to_value()).await.is_valid());
    let full = fixture.consume(&second.to_value()).await;
    assert_eq!(full.code, Some(RejectCode::RejectQuota));
    // Expiry of the first envelope frees a slot, and setting the clock back does not revive it.
    CLOCK.store(NOW_MS + 91_000, Ordering::SeqCst);
    assert!(fixture.consume(&second.to_value()).await.is_valid());
    inject_fault(&fixture.root, "envelope", InjectableFault::Kill).await;
    CLOCK.store(NOW_MS, Ordering::SeqCst);
    assert_eq!(fixture.consume(&first.to_value()).await.code, Some(RejectCode::RejectExpired));
}

#[tokio::test]
async fn parents_are_looked_up_in_the_log() {
    let fixture = proof_fixture().await;
    let parent = fixture.create(&draft(1, json!("parent"))).await.unwrap();
    let known =
        ParentEnvelopeRef { id: parent.summary.id, content_hash: parent.summary.content_hash };
    let foreign = ParentEnvelopeRef { id: EnvelopeId([8; 16]), content_hash: [0; 32] };
    let wrong_hash = ParentEnvelopeRef { content_hash: [0; 32], ..known.clone() };
    let child = |id, provenance| EnvelopeDraft { provenance, ..draft(id, json!("child")) };
    let detail = |report: &VerifyReport| report.checks.last().unwrap().detail.clone().unwrap();

    let sealed = fixture.create(&child(2, vec![known.clone()])).await.unwrap();
    let report = fixture.verify(&sealed.to_value()).await;
    assert_eq!((report.is_valid(), detail(&report)), (true, "resolved: 1 of 1 parents".into()));

    let sealed = fixture.create(&child(3, vec![known, foreign])).await.unwrap();
    let report = fixture.consume(&sealed.to_value()).await;
    assert_eq!((report.is_valid(), detail(&report)), (true, "unresolved: 1 of 2 parents".into()));

    let sealed = fixture.create(&child(4, vec![wrong_hash])).await.unwrap();
    assert_eq!(fixture.verify(&sealed.to_value()).await.code, Some(RejectCode::RejectHashMismatch));
}

#[tokio::test]
async fn nothing_is_acknowledged_when_the_store_cannot_write() {
    let fixture = proof_fixture().await;
    let sealed = fixture.create(&draft(1, json!(1))).await.unwrap();
    fixture.store.stop_writing();
    let result = fixture.create(&draft(2, json!(1))).await;
    assert!(matches!(result, Err(SealError::Unavailable(_))), "{result:?}");
    assert_eq!(fixture.consume(&sealed.to_value()).await.code, Some(RejectCode::RejectInternal));
    assert!(fixture.verify(&sealed.to_value()).await.is_valid());
}

#[tokio::test]
async fn low_disk_space_blocks_sealing_but_not_consuming() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), u64::MAX).unwrap();
    let fixture =
        proof_fixture_with_store(fixed_clock, ReplayWindowLimits::default(), store, dir).await;
    let result = fixture.create(&draft(1, json!(1))).await;
    assert!(matches!(result, Err(SealError::Full(_))), "{result:?}");
    let key = bizra_proof::identity::NodeKey::from_secret(&[9; 32]);
    let unsigned = draft(1, json!(1)).into_unsigned_envelope(key.public_key()).unwrap();
    let signed = key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
    let sealed = unsigned.attach_signature(&signed).unwrap();
    assert!(fixture.consume(&sealed.to_value()).await.is_valid());
}

#[tokio::test]
async fn harmful_message_is_rejected_and_its_sender_is_penalized_once() {
    let fixture = proof_fixture().await;
    let leak = json!({ "note": "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp\n\
                                -----END PRIVATE KEY-----\n" });
    let bad = fixture.create(&draft(1, leak.clone())).await.unwrap();
    assert!(
        fixture.verify(&bad.to_value()).await.is_valid(),
        "verification does not run the content gates"
    );
    let report = fixture.consume(&bad.to_value()).await;
    assert_eq!(report.code, Some(RejectCode::RejectGateIhsan), "{report:?}");
    assert!(!report.error.unwrap().contains("MC4CAQ"));
    // Replays of the message do not penalize its sender again.
    for _ in 0..9 {
        assert_eq!(fixture.consume(&bad.to_value()).await.code, Some(RejectCode::RejectReplay));
    }
    let good = fixture.create(&draft(2, json!({ "x": 0.9396554707778659 }))).await.unwrap();
    assert!(fixture.consume(&good.to_value()).await.is_valid());
    // Each harmful message costs 0.25 reputation, and the minimum is 0.25.
    for id in 3..6 {
        let bad = fixture.create(&draft(id, leak.clone())).await.unwrap();
        let code = fixture.consume(&bad.to_value()).await.code;
        assert_eq!(code, Some(RejectCode::RejectGateIhsan), "{id}");
    }
    let good = fixture.create(&draft(6, json!("hello"))).await.unwrap();
    let report = fixture.consume(&good.to_value()).await;
    assert_eq!(report.code, Some(RejectCode::RejectGateRate), "{report:?}");
    assert_eq!(report.checks.last().unwrap().check, "gates");
}
