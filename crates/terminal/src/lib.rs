//! Terminal interaction that `bizra-api` and `bizra` share: the node's flags, passphrase prompts, model
//! downloads with a progress bar, and errors with their exit codes.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod args;
pub mod error;
pub mod fetch;
pub mod passphrase;
pub mod printable;
