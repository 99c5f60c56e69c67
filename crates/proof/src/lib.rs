//! Signed envelopes and their offline verification: identities, canonical JSON (RFC 8785), the
//! transparency log (RFC 6962) and the audit chain. No clock, randomness or I/O.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod attestation;
pub mod audit;
pub mod bytes;
pub mod digest;
pub mod envelope;
pub mod id;
pub mod identity;
pub mod json;
pub mod reject;
pub mod replay;
pub mod rotation;
pub mod tlog;
