//! Domain logic of a node, apart from proofs and gates: routing, budgets, restart policy, membership and pattern
//! memory.
//!
//! Pure functions and state machines, without clock, randomness, I/O or actors.
//!
//! # Example
//!
//! Validate an inference request against a node's limits.
//!
//! ```
//! use bizra_domain::inference::request::{RawInferenceRequest, RequestError, RequestLimits};
//! use bizra_domain::inference::task::Task;
//!
//! let limits = RequestLimits { max_tokens_max: 1024, ..RequestLimits::default() };
//! let raw = RawInferenceRequest { task: Task::from_prompt("Hello"), max_tokens: Some(5000), ..RawInferenceRequest::default() };
//! assert_eq!(raw.validate(&limits)?.max_tokens, 1024);
//!
//! let empty = RawInferenceRequest::default().validate(&limits);
//! assert!(matches!(empty, Err(RequestError::PromptEmpty)));
//! # Ok::<(), RequestError>(())
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod chain;
pub mod consensus;
pub mod conversation;
pub mod embedding;
pub mod engine_build;
pub mod envelope_search;
pub mod fault;
pub mod federation;
pub mod gossip;
pub mod hardware;
pub mod inference;
pub mod ledger;
pub mod model_store;
pub mod name;
pub mod passphrase;
pub mod pattern;
pub mod personal_data;
pub mod preference;
pub mod rate;
pub mod replica;
pub mod request_record;
pub mod restart;
pub mod secrets;
pub mod sse;
pub mod text_stream;
pub mod traceparent;
