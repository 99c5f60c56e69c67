//! A sovereign AI node: it answers prompts and proves what it did.
//!
//! Every subsystem is a supervised actor. The rules are in [`domain`], which knows no actors; what
//! may be said to whom is in [`messages`]; [`actors`] are thin shells between the two.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

/// The rules: a crate of its own, so that a change elsewhere does not compile them again.
pub use bizra_domain as domain;

/// What may be said, and to whom.
pub mod messages {
    pub mod accounts;
    pub mod addr;
    pub mod agents;
    pub mod audit;
    pub mod backend;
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
    pub mod preferences;
    pub(crate) mod requests;
    pub mod supervisor;
}

/// Mailbox in, domain call, reply out.
pub mod actors {
    pub mod agents;
    pub mod audit;
    pub mod backend;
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
}

/// The outside world behind small functions.
pub mod adapters {
    pub mod audit;
    pub mod constitution_file;
    /// Language models of this machine.
    pub mod edge {
        pub mod built_in;
        pub mod catalogue;
        pub mod chat_template;
        pub mod check;
        mod constraint;
        pub mod demo;
        pub mod encoding;
        pub mod engine;
        pub mod engine_program;
        pub mod generate;
        pub mod gguf;
        mod gguf_reader;
        mod jinja;
        mod layout;
        pub mod llama_server;
        pub mod merge;
        pub mod metadata;
        pub mod model;
        pub mod network;
        pub mod pretokenizer;
        pub mod process;
        mod projection;
        pub mod sampler;
        pub mod session;
        pub mod spelling;
        pub mod threads;
        pub mod vocabulary;
        pub mod weights;
    }
    mod decision;
    pub mod embedding;
    pub mod keystore;
    pub mod lock;
    pub mod mcp;
    pub mod model_server;
    pub mod models;
    pub mod ollama;
    pub mod openai;
    #[cfg(feature = "otlp")]
    pub mod otlp;
    pub mod p2p;
    pub mod process;
    pub mod store;
    pub mod texts;
    pub mod upstream;
    pub mod webhook;
}

pub use adapters::edge::engine_program;

/// Requests and responses.
pub mod http {
    mod actors;
    mod agents;
    mod anthropic;
    pub mod app;
    mod audit;
    pub mod auth;
    mod backends;
    mod body;
    mod chain;
    mod constitution;
    mod decisions;
    mod docs;
    mod envelope;
    pub mod error;
    mod error_shape;
    mod federation;
    mod findings;
    mod gates;
    mod generation;
    mod health;
    mod identity;
    mod inference;
    mod ledger;
    pub mod limits;
    mod mcp;
    mod metrics;
    mod models;
    mod ollama;
    mod openai;
    pub mod openapi;
    pub mod origin;
    mod page;
    mod parameters;
    mod patterns;
    mod peers;
    mod preferences;
    pub mod proxies;
    pub mod rate;
    pub mod request_id;
    mod request_log;
    pub mod router;
    pub mod server;
    mod shared;
    mod status;
    mod stream;
    mod tlog;
    pub mod tls;
    pub mod token;
    mod tool_loop;
    mod ui;
    mod ws;
}

/// Commands of the `bizra` program.
pub mod cli {
    mod agent;
    pub mod args;
    mod audit;
    mod backup;
    pub mod bizra;
    mod chain;
    pub mod chaos;
    pub mod client;
    pub mod commands;
    mod compare;
    pub mod constitution;
    mod doctor;
    mod engine;
    pub mod envelope;
    pub mod error;
    mod federation;
    pub mod fetch;
    mod findings;
    mod generate;
    pub mod identity;
    mod launch;
    mod ledger;
    mod manual;
    mod models;
    pub mod passphrase;
    mod patterns;
    mod preferences;
    mod printable;
    mod replay;
    pub mod report;
    mod run;
    pub mod show;
    pub mod target;
    mod tlog;
    mod token;
    mod top;
    mod trust;
}

pub mod actor;
pub mod address_file;
pub mod clock;
pub mod config;
#[cfg(test)]
mod fixtures;
pub mod gate_runner;
pub mod logging;
pub mod machine;
pub mod metrics;
pub mod node;
pub mod open_files;
pub mod passphrase_file;
pub mod private_file;
pub(crate) mod program;
pub mod supervisor;
pub mod token_file;
pub mod trace;
