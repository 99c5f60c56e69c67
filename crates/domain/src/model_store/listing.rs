//! API types of the model store: listings, verification results and errors.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::model_store::pulls::PullInfo;
use crate::model_store::{ModelInstallState, ModelName, Sha256};

/// A listed model: installed, being pulled, or in the catalogue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelListed)]
pub struct ListedModel {
    /// Model name.
    pub name: ModelName,
    /// Installation state.
    pub state: ModelInstallState,
    /// Total size of the model's files, in bytes; approximate until the model is downloaded from Hugging Face.
    pub bytes: u64,
    /// Bytes already on disk.
    pub bytes_on_disk: u64,
    /// Digest of the file or the first shard; unknown before a pull from the hub.
    #[schema(required)]
    pub sha256: Option<Sha256>,
    /// Digests of the safetensors files that the model was converted from.
    pub converted_from: Vec<Sha256>,
    /// Capabilities of a catalogue entry: `tools`, `vision`, `embedding`, `rerank` or `infill`.
    pub capabilities: Vec<String>,
    /// For a catalogue entry, whether the bizra-omega developers have run the model.
    #[schema(required)]
    pub tried: Option<bool>,
    /// Quantization of the weights.
    pub quantization: String,
    /// Parameter count, if the file has been inspected.
    #[schema(required)]
    pub parameters: Option<u64>,
    /// Native context length, in tokens.
    #[serde(rename = "context_length")]
    pub context: u32,
    /// Licence, if known.
    #[schema(required)]
    pub licence: Option<String>,
    /// Memory needed to run the model, in bytes, if it is in the catalogue.
    #[schema(required)]
    pub memory_bytes: Option<u64>,
    /// One-line description, if the model is in the catalogue.
    #[schema(required)]
    pub description: Option<String>,
    /// Source of the model's files, such as a Hugging Face repository or another application's cache.
    pub source: String,
}

/// Contents of the model store, and its recent pulls.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelListing)]
pub struct ModelStoreListing {
    /// Installed models sorted by name, then the catalogue models that are not installed.
    pub models: Vec<ListedModel>,
    /// Free disk space in bytes, if the system reports it.
    #[schema(required)]
    pub free_bytes: Option<u64>,
    /// The latest pulls, newest first.
    pub pulls: Vec<PullInfo>,
}

/// Result of a file's integrity check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelCondition)]
#[serde(tag = "condition", rename_all = "snake_case")]
pub enum FileIntegrityStatus {
    /// The content is unchanged since installation.
    Ok,
    /// The content has changed.
    Damaged {
        /// Description of the damage.
        reason: String,
    },
    /// The file does not exist.
    Missing,
}

/// Verification result of one model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelVerified)]
pub struct ModelIntegrityReport {
    /// Model name.
    pub name: ModelName,
    /// Expected SHA-256 of the file.
    pub sha256: Sha256,
    /// Result of the integrity check.
    #[serde(flatten)]
    pub condition: FileIntegrityStatus,
    /// Command that repairs the model; `null` if it is intact.
    pub repair: Option<String>,
}

/// Result of removing a model.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RemovedModel {
    /// Bytes freed on disk; 0 while another installed model uses the same file, or a running process keeps it open.
    pub bytes_freed: u64,
}

/// Error of a model store operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ModelStoreOperationError {
    /// There is no such model, or no such pull.
    #[error("{0}")]
    NotFound(String),
    /// The model is in use or being pulled, or its name is taken.
    #[error("{0}")]
    Conflict(String),
    /// The disk is too full.
    #[error("{0}")]
    DiskFull(String),
    /// The limit on pending model downloads (pulls) is reached.
    #[error(
        "too many model downloads: {waiting_max} pulls are already pending; retry when one has finished"
    )]
    TooManyPulls {
        /// Maximum number of pending pulls.
        waiting_max: usize,
    },
    /// The operation was cancelled.
    #[error("the model store operation was cancelled")]
    Cancelled,
    /// A Hugging Face Hub request or a model store operation failed.
    #[error("{0}")]
    Failed(String),
}
