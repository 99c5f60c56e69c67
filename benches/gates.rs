//! Time of a signature, relative to ed25519-dalek and to the gate chain, on 48-byte messages.

use std::hint::black_box;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bizra_gates::constitution::Constitution;
use bizra_gates::gate::{ContentType, GateContext, GateInput, run};
use bizra_gates::profile::GateProfile;
use bizra_gates::score::Score;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::identity::{NodeKey, SignaturePurpose};
use bytes::Bytes;
use ed25519_dalek::{Signer, SigningKey};

mod common;

const MESSAGE: &[u8; 48] = br#"{"text":"a claim about water","lang":"en","n":1}"#;
const SECRET: [u8; 32] = [7; 32];
const CALLS: u64 = 1000;

/// Returns a function that times the given number of calls of `operation`.
fn timed<T>(operation: impl Fn() -> T) -> impl Fn(u64) -> Duration {
    move |calls| {
        let started_at = Instant::now();
        for _ in 0..calls {
            black_box(operation());
        }
        started_at.elapsed()
    }
}

fn main() {
    let key = NodeKey::from_secret(&SECRET);
    let sign = || key.sign(SignaturePurpose::Message, black_box(MESSAGE));
    let signature = sign().signature;
    let verify =
        || key.public_key().verify(SignaturePurpose::Message, black_box(MESSAGE), &signature);

    let digest = domain_separated_digest(MESSAGE).to_hex();
    let dalek_key = SigningKey::from_bytes(&SECRET);
    let dalek_public_key = dalek_key.verifying_key();
    let dalek_sign = || dalek_key.sign(black_box(digest.as_bytes()));
    let dalek_signature = dalek_sign();
    let dalek_verify =
        || dalek_public_key.verify_strict(black_box(digest.as_bytes()), &dalek_signature);

    let constitution = Arc::new(Constitution::default());
    let context = GateContext::default();
    let input = GateInput {
        content_type: ContentType::Json,
        snr_claim: Score::try_from(0.9).ok(),
        ihsan_claim: Score::try_from(0.97).ok(),
        ..GateInput::from_plain_text(Bytes::from_static(MESSAGE))
    };
    let check = || run(&constitution, GateProfile::Check, black_box(&input).clone(), &context);

    common::print_header();
    common::compare("sign, to ed25519-dalek", CALLS, timed(sign), timed(dalek_sign));
    common::compare("verify, to ed25519-dalek", CALLS, timed(verify), timed(dalek_verify));
    common::compare("sign, to a gate check", CALLS, timed(sign), timed(check));
}
