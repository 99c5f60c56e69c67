//! Tests of the inference router over scripted backends, and of the edge backend through its actor address.

mod edge;
mod failover;
pub(crate) mod fixture;
pub(crate) mod mock;
mod order;
mod provider;
mod queue;
