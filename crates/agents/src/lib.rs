//! Agents: small programs that run beside a model under a permit, and travel between nodes.
//!
//! [`permit`] says what an agent may do, [`turn`] describes one run of it, and [`place`] is the state machine
//! of all agents at one node. Guest code runs in the program `bizra-sandbox`, which speaks [`protocol`].
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod agent;
pub mod permit;
pub mod place;
pub mod protocol;
pub mod turn;

/// The interface between an agent and its place, in WIT.
pub const WIT: &str = include_str!("../wit/agent.wit");
