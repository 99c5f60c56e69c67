//! Benchmarks the calls of `bench.py` without Python. Prints one line per call: name and nanoseconds.

use std::hint::black_box;
use std::io::Write as _;
use std::time::{Duration, Instant};

use bizra_omega::gates::constitution::Constitution;
use bizra_omega::gates::gate::{ContentType, GateContext, GateInput, run};
use bizra_omega::gates::profile::GateProfile;
use bizra_omega::gates::score::Score;
use bizra_omega::proof::digest::domain_separated_digest;
use bizra_omega::proof::envelope::{EnvelopeDraft, EnvelopeId, VerifyOptions, verify};
use bizra_omega::proof::identity::{
    NodeKey, SignaturePurpose, SignatureVerificationInput, verify_encoded_signature,
};
use bizra_omega::proof::json::parse;

const SAMPLES: usize = 31;
const SAMPLE_DURATION: Duration = Duration::from_millis(20);
const PAYLOAD: &[u8] = br#"{"action":"transfer","amount":42,"note":"as agreed on Tuesday"}   "#;
const CONTENT: &[u8] = br#"{"action":"transfer","amount":42,"note":"agree"}"#;

fn main() -> std::io::Result<()> {
    let secret: [u8; 32] = std::array::from_fn(|index| u8::try_from(index + 1).unwrap_or(0));
    let key = NodeKey::from_secret(&secret);
    let message = [b'm'; 48];
    let signed = key.sign(SignaturePurpose::Message, &message);
    let unverified = SignatureVerificationInput {
        message: message.to_vec().into(),
        signature: signed.signature.to_hex(),
        public_key: signed.public_key.to_hex(),
    };
    let constitution = Constitution::default();
    let seal = || {
        let draft = EnvelopeDraft {
            id: EnvelopeId([7; 16]),
            timestamp_ms: 1_700_000_000_000,
            ttl_s: 3600,
            audience: None,
            provenance: Vec::new(),
            constitution: constitution.digest(),
            gates: None,
            payload: parse(PAYLOAD).unwrap_or_default(),
        };
        let unsigned = draft.into_unsigned_envelope(key.public_key()).ok()?;
        let signed = key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
        Some(unsigned.attach_signature(&signed).ok()?.to_bytes())
    };
    let sealed = seal().unwrap_or_default();
    let now_ms = 1_700_000_000_000;
    let verify_envelope =
        |bytes: &[u8]| verify(bytes, now_ms, &VerifyOptions::default()).is_valid();
    let (snr, ihsan) = (Score::try_from(0.9).ok(), Score::try_from(0.97).ok());
    let run_gates = || {
        let input = GateInput {
            content: CONTENT.to_vec().into(),
            content_type: ContentType::Json,
            snr_claim: snr,
            ihsan_claim: ihsan,
            metadata: None,
        };
        let context = GateContext::default();
        run(&constitution, GateProfile::Check, input, &context).passed()
    };
    assert!(verify_envelope(&sealed) && run_gates(), "the benchmarked calls must succeed");
    print_median_time("sign 48 B", || {
        key.sign(SignaturePurpose::Message, &message).signature.to_hex()
    })?;
    print_median_time("verify 48 B", || verify_encoded_signature(&unverified))?;
    for (size, name) in [(13, "13 B"), (1024, "1 KiB"), (1 << 20, "1 MiB")] {
        let data = vec![0; size];
        print_median_time(&format!("digest {name}"), || domain_separated_digest(&data).to_hex())?;
    }
    print_median_time("envelope create and verify", || {
        verify_envelope(&seal().unwrap_or_default())
    })?;
    print_median_time("envelope create", seal)?;
    print_median_time("envelope verify", || verify_envelope(&sealed))?;
    print_median_time("gate check 48 B", run_gates)
}

/// Prints the median time per call over all samples, in nanoseconds.
fn print_median_time<T>(name: &str, call: impl Fn() -> T) -> std::io::Result<()> {
    let mut times: Vec<Duration> = (0..SAMPLES).map(|_| measure_sample(&call)).collect();
    times.sort_unstable();
    writeln!(std::io::stdout().lock(), "{name} {}", times[SAMPLES / 2].as_nanos())
}

fn measure_sample<T>(call: impl Fn() -> T) -> Duration {
    let started_at = Instant::now();
    let mut iterations = 0;
    while started_at.elapsed() < SAMPLE_DURATION {
        for _ in 0..16 {
            black_box(call());
        }
        iterations += 16;
    }
    started_at.elapsed() / iterations
}
