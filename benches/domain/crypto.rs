//! Benchmarks signatures and digests of a 48-byte message.

use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use bizra_omega::messages::addr::{Addr, Deadline};
use bizra_omega::messages::identity::IdentityMsg;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::identity::{
    NodeKey, SignaturePurpose, SignatureVerificationInput, verify_encoded_signature,
};
use bytes::Bytes;
use ed25519_dalek::{Signer, SigningKey};
use tokio::runtime::Runtime;

use super::{BATCH_SIZE, BATCHED, BenchVariant, DIRECT, Operation};

pub(super) const SIGN: &str = "sign";
pub(super) const SIGN_BASELINE: &str = "ed25519-dalek, sign";
pub(super) const VERIFY: &str = "verify strictly";
pub(super) const VERIFY_BASELINE: &str = "ed25519-dalek, verify_strict";
pub(super) const DIGEST: &str = "digest to hex";
pub(super) const DIGEST_BASELINE: &str = "blake3";

const MESSAGE: &[u8; 48] = b"a message of exactly forty-eight bytes, as it is";
const SECRET: [u8; 32] = [7; 32];

fn call_deadline() -> Deadline {
    Deadline::after(Duration::from_secs(30))
}

async fn sign(identity: Addr<IdentityMsg>, items: usize) {
    let messages = vec![Bytes::from_static(MESSAGE); items];
    let make_message = |reply| {
        let messages = messages.clone();
        IdentityMsg::Sign { key_use: SignaturePurpose::Message, messages, reply }
    };
    let signed = identity.call(call_deadline(), make_message).await;
    assert!(signed.is_ok_and(|signed| signed.is_ok_and(|signed| signed.len() == items)));
}

async fn verify(identity: Addr<IdentityMsg>, signatures: Arc<Vec<SignatureVerificationInput>>) {
    let verified = identity.verify(call_deadline(), signatures.to_vec()).await;
    assert!(verified.is_ok_and(|verified| verified.iter().all(Result::is_ok)));
}

fn signing(runtime: &'static Runtime, identity: &Addr<IdentityMsg>) -> Operation {
    let text = domain_separated_digest(MESSAGE).to_hex();
    let dalek_key = SigningKey::from_bytes(&SECRET);
    let key = Arc::new(NodeKey::from_secret(&SECRET));
    let call_directly = move || key.sign(SignaturePurpose::Message, black_box(MESSAGE));
    let actor_variant = |name, (callers, items): (u64, usize)| {
        let identity = identity.clone();
        BenchVariant::concurrent(name, runtime, (callers, items as u64), move || {
            sign(identity.clone(), items)
        })
    };
    Operation {
        name: SIGN,
        variants: vec![
            BenchVariant::direct(SIGN_BASELINE, move || dalek_key.sign(black_box(text.as_bytes()))),
            BenchVariant::direct(DIRECT, call_directly.clone()),
            actor_variant("actor, one by one", (1, 1)),
            actor_variant(BATCHED, (1, BATCH_SIZE)),
            BenchVariant::two_threads("domain, two threads", call_directly),
            actor_variant("actor, batches of 64, two callers", (2, BATCH_SIZE)),
        ],
    }
}

fn verifying(runtime: &'static Runtime, identity: &Addr<IdentityMsg>) -> Operation {
    let text = domain_separated_digest(MESSAGE).to_hex();
    let dalek_key = SigningKey::from_bytes(&SECRET);
    let dalek_signature = dalek_key.sign(text.as_bytes());
    let dalek_key = dalek_key.verifying_key();
    let key = NodeKey::from_secret(&SECRET);
    let signed = key.sign(SignaturePurpose::Message, MESSAGE);
    let public_key = *key.public_key();
    let signature = signed.signature;
    let call_directly =
        move || public_key.verify(SignaturePurpose::Message, black_box(MESSAGE), &signature);
    let unverified = SignatureVerificationInput {
        message: Bytes::from_static(MESSAGE),
        signature: signature.to_hex(),
        public_key: public_key.to_hex(),
    };
    let actor_variant = |name, (callers, items): (u64, usize)| {
        let (identity, signatures) = (identity.clone(), Arc::new(vec![unverified.clone(); items]));
        let call = move || verify(identity.clone(), Arc::clone(&signatures));
        BenchVariant::concurrent(name, runtime, (callers, items as u64), call)
    };
    Operation {
        name: VERIFY,
        variants: vec![
            BenchVariant::direct(VERIFY_BASELINE, move || {
                dalek_key.verify_strict(black_box(text.as_bytes()), &dalek_signature)
            }),
            BenchVariant::direct(DIRECT, call_directly),
            actor_variant("actor, one by one", (1, 1)),
            actor_variant(BATCHED, (1, BATCH_SIZE)),
            BenchVariant::two_threads("domain, two threads", call_directly),
            actor_variant("actor, batches of 64, two callers", (2, BATCH_SIZE)),
            BenchVariant::direct("domain, from hex, key known", move || {
                verify_encoded_signature(black_box(&unverified))
            }),
        ],
    }
}

fn digesting() -> Operation {
    let call_directly = || domain_separated_digest(black_box(MESSAGE)).to_hex();
    let baseline = || blake3::hash(black_box(MESSAGE)).to_hex().to_string();
    Operation {
        name: DIGEST,
        variants: vec![
            BenchVariant::direct(DIGEST_BASELINE, baseline),
            BenchVariant::direct(DIRECT, call_directly),
            BenchVariant::two_threads("domain, two threads", call_directly),
        ],
    }
}

pub(super) fn operations(
    runtime: &'static Runtime,
    identity: &Addr<IdentityMsg>,
) -> Vec<Operation> {
    vec![signing(runtime, identity), verifying(runtime, identity), digesting()]
}
