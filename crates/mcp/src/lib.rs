//! Client and server of the Model Context Protocol (<https://modelcontextprotocol.io>), for tools only.
//!
//! rmcp is generic, so its code is compiled by whichever crate uses it. The entry points here return boxed futures, which
//! keeps that code out of the optimized root package. See ADR 0035.
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod client;
pub mod server;
