//! Requests to the models actor, which brings models to this machine and keeps them.

use bizra_domain::model_store::ModelName;
use bizra_domain::model_store::listing::{ModelsError, RemovedModel, StoreListing, VerifiedModel};
use bizra_domain::model_store::pulls::PullInfo;

use crate::messages::requests::requests;

requests! {
    /// Requests to the models actor.
    ModelsMsg {
        /// Every model, the room on the disk and the latest pulls.
        list => List {} -> Result<StoreListing, ModelsError>;
        /// Begins to pull a model, unless that is going on, and does not wait for it. `from` names a member to copy it from.
        pull => Pull { name: ModelName, from: Option<String> } -> Result<PullInfo, ModelsError>;
        /// How a pull does.
        find => Find { id: String } -> Result<PullInfo, ModelsError>;
        /// Ends a pull. What came is kept, and a later pull goes on from there.
        cancel => Cancel { id: String } -> Result<PullInfo, ModelsError>;
        /// Hashes installed models again, or only `name`, until nobody waits any more.
        verify => Verify { name: Option<ModelName> } -> Result<Vec<VerifiedModel>, ModelsError>;
        /// Removes a name, and its file if no other name needs it; `is_forced` also while a process
        /// uses it.
        remove => Remove { name: ModelName, is_forced: bool } -> Result<RemovedModel, ModelsError>, once;
    }
}
