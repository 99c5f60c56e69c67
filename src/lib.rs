//! A self-hosted AI node that answers prompts and signs a verifiable record of each answer.
//!
//! Every subsystem is a supervised actor. The domain logic is in [`proof`], [`gates`] and [`domain`], which do not
//! depend on actors. [`messages`] defines each actor's requests, and [`actors`] are thin shells between the two.
//!
//! [`node::start`] runs a node with its HTTP API; [`node::start_in_process`] runs one that is reachable only in-process.
//!
//! # Example
//!
//! Start an embedded node and sign a message with its identity. `examples/ask.rs` also generates an answer, which needs
//! an engine process: see [`engine_program::run_as_engine_if_requested`].
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use bizra_omega::{config::Config, messages::addr::Deadline, node, proof::identity::SignaturePurpose};
//!
//! let dir = tempfile::tempdir()?;
//! let mut config = Config::default();
//! config.node.data_dir = dir.path().join("node");
//! config.inference.ollama.url.clear(); // Do not probe for a local Ollama server.
//! let node = node::start_in_process(config).await?;
//!
//! let identity = &node.handles().identity;
//! let deadline = Deadline::after(std::time::Duration::from_secs(30));
//! let signed = identity.sign(deadline, SignaturePurpose::Message, vec!["hello".into()]).await??.remove(0);
//! assert_eq!(signed.node_id, identity.active(deadline).await?.node_id);
//! assert!(signed.public_key.verify_prehashed_or_raw_message(b"hello", &signed.signature).is_ok());
//! node.shutdown().await;
//! # Ok(()) }
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

// An embedding program needs these types to call a node, and should not need more dependencies for them.
pub use bizra_config as config;
pub use bizra_domain as domain;
pub use bizra_engine::program as engine_program;
pub use bizra_gates as gates;
pub use bizra_proof as proof;

/// Message types and addresses of the actors.
pub mod messages {
    pub mod accounts;
    pub mod addr;
    pub mod agents;
    pub mod audit;
    pub mod backend;
    pub mod cluster;
    pub mod config;
    pub mod consensus;
    pub mod envelope;
    pub mod event;
    pub mod gate_chain;
    pub mod gossip;
    pub mod handles;
    pub mod http;
    pub mod hunter;
    pub mod identity;
    pub mod inference_router;
    pub mod ledger;
    pub mod models;
    pub mod pattern_memory;
    pub(crate) mod personal_data;
    pub mod preferences;
    pub mod request_records;
    pub(crate) mod requests;
    pub mod secrets;
    pub mod store;
    pub mod supervisor;
}

/// Actor implementations: each receives a message, calls the domain logic and replies.
pub mod actors {
    pub mod agents;
    pub mod audit;
    pub mod backend;
    pub mod cluster;
    pub mod config;
    pub mod consensus;
    pub mod envelope;
    pub mod gate_chain;
    pub mod gossip;
    pub mod http;
    pub mod hunter;
    pub mod identity;
    pub mod inference_router;
    pub mod ledger;
    pub mod models;
    pub mod pattern_memory;
    pub mod preferences;
    pub mod request_records;
    pub mod secrets;
    pub mod store;
}

/// Small I/O adapters, each used by a single actor. Larger adapters are separate crates.
pub mod adapters {
    pub mod agent_io;
    pub mod constitution_file;
    pub mod extract;
    #[cfg(feature = "otlp")]
    pub mod otlp;
    pub mod sandbox;
    pub mod webhook;
}

/// HTTP layer: server, routes and handlers.
pub mod http {
    mod actors;
    mod agents;
    mod anthropic;
    pub mod app;
    mod audit;
    pub mod auth;
    mod backends;
    mod body;
    mod bundle;
    mod chain;
    mod config;
    mod connection_limit;
    mod constitution;
    mod conversations;
    mod decisions;
    mod docs;
    mod documents;
    mod envelope;
    mod envelope_search;
    pub mod error;
    mod error_format;
    mod federation;
    mod findings;
    mod forward;
    mod gates;
    mod generation;
    mod health;
    mod history;
    mod identity;
    pub mod in_process;
    mod inference;
    mod infill;
    mod ledger;
    pub mod limits;
    mod mcp;
    mod memory;
    mod metrics;
    mod models;
    mod ollama;
    mod openai;
    pub mod openapi;
    pub mod origin;
    mod pagination;
    mod parameters;
    mod patterns;
    mod personal_data;
    mod preferences;
    pub mod proxies;
    pub mod question;
    pub mod rate_limit;
    pub mod request_id;
    mod request_log;
    mod request_records;
    mod rerank;
    mod resumable;
    pub mod router;
    mod secrets;
    pub mod server;
    pub(crate) mod sign_in;
    mod single_flight;
    mod status;
    mod stream;
    mod tlog;
    pub mod tls;
    pub mod token;
    mod tokenizer;
    mod tool_loop;
    mod ui;
    mod ws;
}

pub mod actor;
pub mod gate_runner;
pub mod logging;
pub mod metrics;
pub mod node;
pub mod reloadable;
pub mod supervisor;
pub mod trace;
