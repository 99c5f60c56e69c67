//! Guardrails ("gates") for prompts, completions, peer messages and proposals: detection of secrets and prompt
//! injection (harm), signal-to-noise (SNR) and quality (Ihsan) scores, and a policy check for actions (FATE).
//!
//! [`gate::run()`] evaluates the gates of a [`profile`] under a [`constitution`] and returns a receipt.
//! No clock, randomness or I/O.
//!
//! # Example
//!
//! Check completions against the built-in constitution, which rejects one that leaks a private key.
//!
//! ```
//! use bizra_gates::constitution::Constitution;
//! use bizra_gates::gate::{self, GateContext, GateInput};
//! use bizra_gates::profile::{Gate, GateProfile};
//!
//! let (constitution, context) = (Constitution::default(), GateContext::default());
//! let check = |text: &'static str| {
//!     gate::run(&constitution, GateProfile::InferenceOutput, GateInput::from_plain_text(text), &context)
//! };
//! assert!(check("The capital of France is Paris.").passed());
//!
//! let receipt = check(
//!     "-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp\n\
//!      -----END PRIVATE KEY-----\n",
//! );
//! assert!(!receipt.passed());
//! assert_eq!(receipt.verdicts().last().map(|verdict| verdict.gate), Some(Gate::Harm));
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod constitution;
pub mod fate;
pub mod gate;
pub mod harm;
pub mod ihsan;
pub mod leak_guard;
pub mod profile;
pub mod redaction;
pub mod score;
pub mod snr;
pub mod trust;
