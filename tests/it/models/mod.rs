//! Models on disk, against a hub that misbehaves on command.

mod hub;
mod node;
mod process;
mod pulls;
mod refusals;
pub(crate) mod repository;
pub(crate) mod serving;
mod store;
