//! Requests to the gate-chain actor, which checks content against the constitution.

use std::sync::Arc;

use bizra_gates::constitution::{Constitution, ConstitutionError};
use bizra_gates::gate::{GateCheckReceipt, GateInput};
use bizra_gates::profile::GateProfile;

use crate::messages::requests::requests;

/// Error reloading the constitution. The previous one stays active.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConstitutionReloadError {
    /// The constitution is built in, so there is no file to reload.
    #[error("cannot reload the built-in constitution; set gates.constitution to a file")]
    BuiltIn,
    /// The constitution's file cannot be read.
    #[error("{0}")]
    File(String),
    /// The new constitution is invalid, or differs from the active one without having a higher version.
    #[error(transparent)]
    Document(#[from] ConstitutionError),
}

/// Result of a batch of gate checks.
#[derive(Debug)]
pub struct GateBatchResult {
    /// The constitution that was applied.
    pub constitution: Arc<Constitution>,
    /// One gate receipt (the verdicts of all gates) per input, in input order.
    pub receipts: Vec<GateCheckReceipt>,
}

/// Maximum inputs per batch.
pub const BATCH_MAX: usize = 1024;

requests! {
    /// Requests to the gate-chain actor.
    GateChainMsg {
        /// Evaluates at most [`BATCH_MAX`] inputs with the gates of `profile`, without penalizing any sender for violations.
        check => Check { profile: GateProfile, inputs: Vec<GateInput> } -> GateBatchResult;
        /// Runs the gates on input from a known sender, and penalizes the sender for violations as the constitution
        /// prescribes. Penalties are persisted before the reply.
        admit => Admit { profile: GateProfile, input: Box<GateInput> } -> GateCheckReceipt, once;
        /// Returns the active constitution.
        constitution => Constitution {} -> Arc<Constitution>;
        /// Reloads the constitution from its file, applies it to later evaluations, and returns it.
        reload => Reload {} -> Result<Arc<Constitution>, ConstitutionReloadError>;
    }
}
