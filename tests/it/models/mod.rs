//! Tests of the model store, against a mock hub with scripted faults.

pub(crate) mod hub;
mod node;
mod process;
mod pull_errors;
mod pulls;
pub(crate) mod repository;
pub(crate) mod serving;
mod store;
