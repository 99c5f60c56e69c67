//! Signed envelopes and their offline verification: identities, canonical JSON (RFC 8785), the
//! transparency log (RFC 6962) and the audit chain. No clock, randomness or I/O.
//!
//! # Example
//!
//! Seal an envelope and verify it. A modified payload fails verification.
//!
//! ```
//! use bizra_proof::envelope::{EnvelopeDraft, EnvelopeId, VerifyOptions, verify};
//! use bizra_proof::identity::{SignaturePurpose, NodeKey};
//!
//! let (key, now_ms) = (NodeKey::from_secret(&[7; 32]), 1_767_225_600_000);
//! let draft = EnvelopeDraft {
//!     id: EnvelopeId([1; 16]), timestamp_ms: now_ms, ttl_s: 60, audience: None,
//!     provenance: Vec::new(), constitution: [0; 32].into(), gates: None,
//!     payload: serde_json::json!({ "text": "Paris" }),
//! };
//! let unsigned = draft.into_unsigned_envelope(key.public_key())?;
//! let signature = key.sign(SignaturePurpose::Envelope, unsigned.signing_bytes());
//! let sealed = unsigned.attach_signature(&signature)?;
//!
//! let options = VerifyOptions::default();
//! assert!(verify(&sealed.to_bytes(), now_ms, &options).is_valid());
//! let modified = sealed.json.as_str().replace("Paris", "Lyon");
//! assert!(!verify(modified.as_bytes(), now_ms, &options).is_valid());
//! # Ok::<(), bizra_proof::envelope::SealError>(())
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod answer;
pub mod attestation;
pub mod audit;
pub mod bundle;
pub mod bytes;
pub mod digest;
pub mod envelope;
pub mod id;
pub mod identity;
pub mod json;
pub mod question;
pub mod reject;
pub mod replay;
pub mod rotation;
pub mod tlog;
