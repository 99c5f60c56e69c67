//! Requests to an inference backend, whatever runs behind it.

use bizra_domain::inference::fit::{AnswerFit, ClaimedAnswer};
use bizra_domain::inference::{
    AnswerPiece, BackendError, Generated, InferenceRequest, KeepAlive, ModelInfo,
};
use tokio::sync::mpsc;

use crate::messages::addr::Deadline;
use crate::messages::requests::requests;

requests! {
    /// Requests to an inference backend.
    BackendMsg {
        /// Generates text. `pieces` takes it as it comes; the work ends early when that or the reply port
        /// closes. At `until` the text so far is the answer; the message's own deadline is later.
        generate => Generate {
            request: Box<InferenceRequest>,
            pieces: Option<mpsc::Sender<AnswerPiece>>,
            until: Deadline,
        } -> Result<Generated, BackendError>, once if pieces.is_some();
        /// Has the model of this digest read an answer, and say how well it fits; `None` if it is not here. It is
        /// looked for among those that were loaded and those of this name.
        check => Check {
            request: Box<InferenceRequest>,
            answer: ClaimedAnswer,
            model: String,
            model_digest: String,
        } -> Result<Option<AnswerFit>, BackendError>;
        /// Loads a model and sets the time for which it stays when idle, or unloads it for a time of 0.
        keep_alive => KeepAlive { model: String, keep_alive: Option<KeepAlive> } -> Result<(), BackendError>;
        /// The models that were seen; `None` if it should have some and has never listed them.
models => Models {} -> Option<Vec<ModelInfo>>;
    }
}
