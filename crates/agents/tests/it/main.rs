//! Tests of the agent registry's state machine, and of migration in a simulated network.

mod fixture;
mod migration;
mod registry;
