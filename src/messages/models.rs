//! Requests to the models actor, which pulls models and manages the model store.

use bizra_domain::model_store::ModelName;
use bizra_domain::model_store::listing::{
    ModelIntegrityReport, ModelStoreListing, ModelStoreOperationError, RemovedModel,
};
use bizra_domain::model_store::pulls::PullInfo;

use crate::messages::requests::requests;

requests! {
    /// Requests to the models actor.
    ModelsMsg {
        /// Lists the models, the free disk space and the recent pulls.
        list => List {} -> Result<ModelStoreListing, ModelStoreOperationError>;
        /// Starts to download a model in the background, unless it is already being downloaded. `from` names a federation
        /// member to copy the model from.
        pull => Pull { name: ModelName, from: Option<String> } -> Result<PullInfo, ModelStoreOperationError>;
        /// Returns the status of a pull.
        find => Find { id: String } -> Result<PullInfo, ModelStoreOperationError>;
        /// Cancels a pull. Partial downloads are retained, and a later pull resumes them.
        cancel => Cancel { id: String } -> Result<PullInfo, ModelStoreOperationError>;
        /// Rehashes all installed models, or only `name`. Stops if the caller cancels.
        verify => Verify { name: Option<ModelName> } -> Result<Vec<ModelIntegrityReport>, ModelStoreOperationError>;
        /// Removes a model name, and its file if no other name refers to it. `is_forced` removes it even while a
        /// process uses it.
        remove => Remove { name: ModelName, is_forced: bool } -> Result<RemovedModel, ModelStoreOperationError>, once;
    }
}
