//! Requests common to all inference backends.

use bizra_domain::inference::check::{ClaimedAnswer, ModelCheckEvidence};
use bizra_domain::inference::{
    AnswerChunk, BackendError, GenerationResult, InferenceRequest, KeepAlive, ModelInfo,
};
use tokio::sync::mpsc;

use crate::messages::addr::Deadline;
use crate::messages::requests::requests;

requests! {
    /// Requests to an inference backend.
    BackendMsg {
        /// Generates text and streams the chunks to `pieces`. Stops early if `pieces` or the reply channel closes. At
        /// the soft deadline `until`, which precedes the call's deadline, returns the text generated so far.
        generate => Generate {
            request: Box<InferenceRequest>,
            pieces: Option<mpsc::Sender<AnswerChunk>>,
            until: Deadline,
        } -> Result<GenerationResult, BackendError>, once if pieces.is_some();
        /// Returns evidence on whether the model with `model_digest` generated `answer`, or the reason why this backend
        /// cannot check that. Looks for the model among those loaded before and those named `model`.
        check => Check {
            request: Box<InferenceRequest>,
            answer: Box<ClaimedAnswer>,
            model: String,
            model_digest: String,
        } -> Result<ModelCheckEvidence, String>;
        /// Loads a model and sets its idle timeout, or unloads it if the timeout is 0.
        keep_alive => KeepAlive { model: String, keep_alive: Option<KeepAlive> } -> Result<(), BackendError>;
        /// Lists the backend's known models; `None` if it is expected to have some but no model list has been received
        /// yet.
        models => Models {} -> Option<Vec<ModelInfo>>;
    }
}
