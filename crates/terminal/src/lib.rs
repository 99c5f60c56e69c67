//! Terminal interaction that `bizra-api` and `bizra` share: the node's flags, passphrase prompts, model
//! downloads with a progress bar, and errors with their exit codes.
//!
//! # Example
//!
//! Parse the node's command line into configuration overrides.
//!
//! ```
//! use bizra_terminal::args::NodeArgs;
//! use clap::Parser;
//!
//! let args = NodeArgs::try_parse_from(["bizra-api", "--port", "8080", "--config", "node.toml"])?;
//! let (config_file, flags) = args.into_parts();
//! assert_eq!(config_file, Some("node.toml".into()));
//! assert_eq!(flags.port, Some(8080));
//! # Ok::<(), clap::Error>(())
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod args;
pub mod download;
pub mod error;
pub mod passphrase;
pub mod printable;
pub mod spinner;
