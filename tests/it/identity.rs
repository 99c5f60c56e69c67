//! Tests of the supervised identity actor: batches, rotation, and key export and import, including during kills.

use std::path::PathBuf;
use std::sync::Arc;

use bizra_domain::passphrase::Passphrase;
use bizra_omega::actors::identity::IdentityActor;
use bizra_omega::messages::addr::{ActorMessage, Addr, CallError, Deadline, Reply};
use bizra_omega::messages::identity::IdentityMsg;
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use bizra_proof::id::NodeId;
use bizra_proof::identity::{
    IdentityError, IdentityInfo, NodeKey, SignaturePurpose, SignatureVerificationInput,
    VerifyError, verify_encoded_signature,
};
use bizra_proof::rotation::KeyRotation;
use bizra_store::keystore::Keystore;
use bytes::Bytes;
use curve25519_dalek::constants::EIGHT_TORSION;
use curve25519_dalek::edwards::CompressedEdwardsY;
use proptest::prelude::*;
use zeroize::Zeroizing;

use crate::support::*;

const AT_MS: i64 = 1_767_225_600_123;

struct IdentityFixture {
    root: RootSupervisor,
    identity: Addr<IdentityMsg>,
    dir: tempfile::TempDir,
}

async fn start_fixture() -> IdentityFixture {
    let dir = tempfile::tempdir().unwrap();
    let keystore = Arc::new(Keystore::new(dir.path()));
    start_with_keystore(dir, keystore).await
}

async fn start_with_keystore(dir: tempfile::TempDir, keystore: Arc<Keystore>) -> IdentityFixture {
    let settings = settings();
    let make_actor = move || IdentityActor { keystore: Arc::clone(&keystore) };
    let (child, identity) =
        ChildSpec::for_actor("identity", permanent(), SECOND, 256, &settings.metrics, make_actor);
    IdentityFixture { root: root(&settings, vec![child]).await, identity, dir }
}

fn deadline() -> Deadline {
    Deadline::after(60 * SECOND)
}

fn passphrase(text: &str) -> Passphrase {
    Passphrase::new(Zeroizing::new(text.to_owned())).unwrap()
}

impl IdentityFixture {
    async fn call<T: Send>(&self, make_message: impl Fn(Reply<T>) -> IdentityMsg + Send) -> T {
        self.identity.call(deadline(), make_message).await.unwrap()
    }

    async fn list(&self) -> Vec<IdentityInfo> {
        self.call(|reply| IdentityMsg::List { reply }).await
    }

    async fn activate(&self, id: NodeId) -> Result<IdentityInfo, IdentityError> {
        self.call(|reply| IdentityMsg::Activate { id, reply }).await
    }

    async fn export(&self, id: NodeId, phrase: &str) -> Result<Bytes, IdentityError> {
        let make_message =
            |reply| IdentityMsg::Export { id, passphrase: passphrase(phrase), reply };
        self.call(make_message).await
    }

    async fn import(
        &self,
        export: &Bytes,
        phrase: &str,
    ) -> Result<Result<IdentityInfo, IdentityError>, CallError> {
        self.identity.import(deadline(), export.clone(), passphrase(phrase), None).await
    }

    async fn signer(&self) -> NodeId {
        let messages = vec![Bytes::from_static(b"who")];
        let make_message = |reply| {
            let messages = messages.clone();
            IdentityMsg::Sign { key_use: SignaturePurpose::Message, messages, reply }
        };
        self.call(make_message).await.unwrap()[0].node_id
    }

    /// Reads the identities from disk, bypassing the actor.
    fn on_disk(&self) -> Vec<IdentityInfo> {
        let all = Keystore::new(self.dir.path()).load_or_generate().unwrap();
        all.iter().map(|identity| identity.info.clone()).collect()
    }

    fn files(&self) -> Vec<PathBuf> {
        let files = std::fs::read_dir(self.dir.path().join("identities")).unwrap();
        files.map(|entry| entry.unwrap().path()).collect()
    }
}

/// Returns one signature of every kind that verification must distinguish.
fn signature_cases() -> Vec<SignatureVerificationInput> {
    let [honest, other] = [1, 9].map(|byte| NodeKey::from_secret(&[byte; 32]));
    let sign = |key: &NodeKey, message: &'static [u8]| {
        let signed = key.sign(SignaturePurpose::Message, message);
        SignatureVerificationInput {
            message: Bytes::from_static(message),
            signature: signed.signature.to_hex(),
            public_key: signed.public_key.to_hex(),
        }
    };
    let good = sign(&honest, b"a");
    let with_key = |public_key: String| SignatureVerificationInput { public_key, ..good.clone() };
    let with_signature =
        |signature: String| SignatureVerificationInput { signature, ..good.clone() };
    let hex = |bytes: &[u8]| base16ct::lower::encode_string(bytes);
    let point = CompressedEdwardsY(*honest.public_key().as_bytes()).decompress().unwrap();
    let with_torsion = |index: usize| with_key(hex(&(point + EIGHT_TORSION[index]).compress().0));
    // S + group order: the equation holds, but the encoding is not canonical.
    let order = base16ct::lower::decode_vec(
        "edd3f55c1a631258d69cf7a2def9de1400000000000000000000000000000010",
    );
    let mut malleated = honest.sign(SignaturePurpose::Message, b"a").signature.0;
    let mut carry = 0;
    for (byte, add) in malleated[32..].iter_mut().zip(order.unwrap()) {
        carry += u16::from(*byte) + u16::from(add);
        *byte = carry as u8;
        carry >>= 8;
    }
    vec![
        good.clone(),
        sign(&other, b"b"),
        SignatureVerificationInput { message: Bytes::from_static(b"tampered"), ..good.clone() },
        with_key(other.public_key().to_hex()),
        with_torsion(1),
        with_torsion(4),
        with_key(hex(&EIGHT_TORSION[3].compress().0)),
        with_key(format!("01{}", "00".repeat(31))),
        // Not canonical: y + p.
        with_key("eeffffffffffffffffffffffffffffffffffffffffffffffffffffffffffff7f".to_owned()),
        with_key(good.public_key.to_uppercase()),
        with_key(String::new()),
        with_key("\u{e9}".repeat(32)),
        with_signature(hex(&malleated)),
        with_signature("00".repeat(64)),
        with_signature(good.signature.to_uppercase()),
        with_signature(good.signature[1..].to_owned()),
        with_signature("\u{6f22}".to_owned()),
    ]
}

#[test]
fn a_batch_matches_single_calls() {
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let fixture = runtime.block_on(start_fixture());
    let cases = signature_cases();
    let single_results: Vec<_> = cases.iter().map(verify_encoded_signature).collect();
    assert_eq!(single_results.iter().filter(|verified| verified.is_ok()).count(), 2);
    for error in [
        VerifyError::WeakKey,
        VerifyError::MalformedKey,
        VerifyError::MalformedSignature,
        VerifyError::Mismatch,
    ] {
        assert!(single_results.contains(&Err(error)), "no case fails with {error}");
    }
    let picks = prop::collection::vec(any::<prop::sample::Index>(), 0..60);
    proptest!(ProptestConfig::with_cases(100), |(picks in picks)| {
        let picks: Vec<usize> = picks.iter().map(|pick| pick.index(cases.len())).collect();
        let batch: Vec<SignatureVerificationInput> = picks.iter().map(|pick| cases[*pick].clone()).collect();
        let make_message = |reply| IdentityMsg::Verify { claims: batch.clone(), reply };
        let verified = runtime.block_on(fixture.call(make_message));
        let expected: Vec<_> = picks.iter().map(|pick| single_results[*pick]).collect();
        prop_assert_eq!(verified, expected);
    });
    // Each claim alone gives the same result through the actor as in direct verification.
    for (claim, expected) in cases.iter().zip(single_results) {
        let make_message = |reply| IdentityMsg::Verify { claims: vec![claim.clone()], reply };
        assert_eq!(runtime.block_on(fixture.call(make_message)), vec![expected]);
    }
}

#[tokio::test]
async fn an_activated_identity_keeps_signing_after_a_restart() {
    let fixture = start_fixture().await;
    let first = fixture.list().await[0].node_id;
    let make_message = |reply| IdentityMsg::Generate { label: None, activate: false, reply };
    let spare = fixture.call(make_message).await.unwrap();
    assert_eq!(fixture.signer().await, first);
    assert_eq!(fixture.activate(spare.node_id).await.unwrap().node_id, spare.node_id);
    assert_eq!(fixture.signer().await, spare.node_id);
    inject_fault(&fixture.root, "identity", InjectableFault::Kill).await;
    assert_eq!(fixture.signer().await, spare.node_id);
    let unknown = NodeId::from_hex(&"00".repeat(16)).unwrap();
    let result = fixture.activate(unknown).await;
    assert_eq!(result, Err(IdentityError::Unknown("00".repeat(16))));
}

#[tokio::test]
async fn an_encrypted_keystore_is_reloaded_without_prompting_again() {
    let dir = tempfile::tempdir().unwrap();
    let keystore = Arc::new(Keystore::new(dir.path()));
    keystore.load_or_generate().unwrap();
    keystore.encrypt(&passphrase("correct horse")).unwrap();
    let keystore = Arc::new(Keystore::new(dir.path()));
    keystore.unlock(&passphrase("correct horse")).unwrap();
    let fixture = start_with_keystore(dir, keystore).await;
    let first = fixture.signer().await;
    for fault in [InjectableFault::Kill, InjectableFault::Panic] {
        inject_fault(&fixture.root, "identity", fault).await;
        assert_eq!(fixture.signer().await, first);
    }
    let make_message = |reply| IdentityMsg::Rotate { label: None, at_ms: AT_MS, reply };
    let rotated = fixture.call(make_message).await.unwrap();
    inject_fault(&fixture.root, "identity", InjectableFault::Kill).await;
    assert_eq!(fixture.signer().await, rotated.new.node_id);
    assert!(
        Keystore::new(fixture.dir.path()).load_or_generate().unwrap_err().is_passphrase_error()
    );
}

#[tokio::test]
async fn a_kill_during_rotation_leaves_the_old_or_the_new_state() {
    let fixture = start_fixture().await;
    let mut rotations = 0;
    for round in 0..12 {
        let before = fixture.list().await;
        let fault = [
            InjectableFault::Kill,
            InjectableFault::Panic,
            InjectableFault::Error,
            InjectableFault::Stop,
        ][round as usize % 4];
        let (rotated, ()) = tokio::join!(
            fixture.identity.rotate(deadline(), None, AT_MS + round),
            inject_fault(&fixture.root, "identity", fault)
        );
        // Spawned work continues after the kill; wait until it has finished.
        let after = list_when_idle(&fixture).await;
        assert_eq!(after, fixture.on_disk(), "the actor and the disk agree");
        assert!(fixture.files().iter().all(|path| path.extension() != Some("pending".as_ref())));
        let old = before[0].clone();
        if let Ok(rotated) = rotated {
            let rotated = rotated.unwrap();
            assert_eq!(after[0], rotated.new, "an acknowledged rotation must persist");
        }
        if after[0].node_id == old.node_id {
            assert_eq!(after, before, "an aborted rotation must change nothing");
        } else {
            rotations += 1;
            assert_eq!(after.len(), before.len() + 1);
            let found = after.iter().find(|it| it.node_id == old.node_id).unwrap();
            let record = found.rotation.clone().unwrap();
            assert_eq!(record.new_key(), &after[0].public_key);
            assert!(KeyRotation::parse(&record.to_bytes().unwrap()).is_ok());
            assert_eq!(fixture.signer().await, after[0].node_id);
            let result = fixture.activate(old.node_id).await;
            let new = after[0].node_id;
            assert_eq!(result, Err(IdentityError::Retired { old: old.node_id, new }));
        }
    }
    assert!(rotations > 0, "no rotation completed");
}

/// Lists the identities once all spawned work has finished, by sending a request that is handled after that work.
async fn list_when_idle(fixture: &IdentityFixture) -> Vec<IdentityInfo> {
    until(|| fixture.identity.mailbox_len() == 0).await;
    fixture.list().await
}

#[tokio::test]
async fn a_kill_during_import_leaves_the_whole_identity_or_none() {
    let source = start_fixture().await;
    let exported = source.list().await[0].clone();
    let export = source.export(exported.node_id, "correct horse").await.unwrap();
    for fault in [InjectableFault::Kill, InjectableFault::Panic, InjectableFault::Stop] {
        let target = start_fixture().await;
        let before = target.list().await;
        let (imported, ()) = tokio::join!(
            target.import(&export, "correct horse"),
            inject_fault(&target.root, "identity", fault)
        );
        let after = list_when_idle(&target).await;
        assert_eq!(after, target.on_disk());
        let found = after.iter().find(|it| it.node_id == exported.node_id);
        if let Ok(imported) = imported {
            assert_eq!(found, Some(&imported.unwrap()), "an acknowledged import must persist");
        }
        match found {
            Some(found) => assert_eq!((found.is_active, after.len()), (false, before.len() + 1)),
            None => assert_eq!(after, before),
        }
        assert_eq!(target.signer().await, before[0].node_id);
    }
}

#[tokio::test]
async fn a_key_is_exported_encrypted_and_imported_with_its_passphrase() {
    let (source, target) = (start_fixture().await, start_fixture().await);
    let key = source.list().await[0].clone();
    let export = source.export(key.node_id, "correct horse").await.unwrap();
    for path in source.files().iter().filter(|path| path.extension() == Some("json".as_ref())) {
        let text = std::fs::read_to_string(path).unwrap();
        let file: serde_json::Value = serde_json::from_str(&text).unwrap();
        let secret = file["secret"].as_str().unwrap();
        assert!(!String::from_utf8_lossy(&export).contains(secret));
    }
    let result = target.import(&export, "battery staple").await.unwrap();
    assert_eq!(result, Err(IdentityError::Passphrase));
    let result = target.import(&export.slice(1..), "correct horse").await.unwrap();
    assert!(matches!(result, Err(IdentityError::Export(_))), "{result:?}");
    let imported = target.import(&export, "correct horse").await.unwrap().unwrap();
    assert_eq!((imported.public_key, imported.is_active), (key.public_key, false));
    let again = target.import(&export, "correct horse").await.unwrap();
    assert_eq!(again, Err(IdentityError::Exists(key.node_id)));
    target.activate(key.node_id).await.unwrap();
    assert_eq!(target.signer().await, source.signer().await);
    let unknown = NodeId::from_hex(&"00".repeat(16)).unwrap();
    let result = target.export(unknown, "correct horse").await;
    assert!(matches!(result, Err(IdentityError::Unknown(_))), "{result:?}");
}

#[test]
fn key_creating_messages_are_not_idempotent() {
    let (id, export) = (NodeId::from_public_key(&[0; 32]), Bytes::new());
    let make_passphrase = || passphrase("correct horse");
    let cases = [
        (IdentityMsg::Activate { id, reply: Reply::channel().0 }, true),
        (
            IdentityMsg::Export { id, passphrase: make_passphrase(), reply: Reply::channel().0 },
            true,
        ),
        (IdentityMsg::List { reply: Reply::channel().0 }, true),
        (IdentityMsg::Rotate { label: None, at_ms: 0, reply: Reply::channel().0 }, false),
        (
            IdentityMsg::Import {
                export,
                passphrase: make_passphrase(),
                label: None,
                reply: Reply::channel().0,
            },
            false,
        ),
        (IdentityMsg::Generate { label: None, activate: true, reply: Reply::channel().0 }, false),
    ];
    for (message, is_idempotent) in cases {
        assert_eq!(message.is_idempotent(), is_idempotent, "{}", message.kind());
        assert!(message.is_abandoned());
        assert!(!format!("{message:?}").contains("horse"));
    }
}
