//! Tests of the inference router over scripted backends, and of the edge backend through its actor address.

pub(crate) mod double;
mod edge;
mod failover;
pub(crate) mod fixture;
mod order;
mod queue;
