//! What is told of a store: its models, how they were found, and why something was not done.

use serde::Serialize;
use utoipa::ToSchema;

use crate::model_store::pulls::PullInfo;
use crate::model_store::{ModelName, Presence, Sha256};

/// A model of the list: installed, on its way, or in the catalogue.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ModelListed)]
pub struct ListedModel {
    /// What it is called.
    pub name: ModelName,
    /// How far it is.
    #[serde(rename = "state")]
    pub presence: Presence,
    /// Size of all files; approximate before a pull from the hub.
    pub bytes: u64,
    /// Bytes of it that are here.
    pub bytes_here: u64,
    /// Digest of the file or the first shard; unknown before a pull from the hub.
    #[schema(required)]
    pub sha256: Option<Sha256>,
    /// Digests of the safetensors files that it was converted from.
    pub converted_from: Vec<Sha256>,
    /// Of a catalogue entry: `tools`, `vision`, `embedding`, `rerank` or `infill`.
    pub capabilities: Vec<String>,
    /// Of a catalogue entry: whether this project has run it.
    #[schema(required)]
    pub tried: Option<bool>,
    /// The number format of its weights.
    pub quantization: String,
    /// Number of its weights, if it was looked into.
    #[schema(required)]
    pub parameters: Option<u64>,
    /// Tokens of context that it was made for.
    #[serde(rename = "context_length")]
    pub context: u32,
    /// Its licence, if it is known.
    #[schema(required)]
    pub licence: Option<String>,
    /// Bytes of memory to run it, if it is in the catalogue.
    #[schema(required)]
    pub memory_bytes: Option<u64>,
    /// In one line, if it is in the catalogue.
    #[schema(required)]
    pub description: Option<String>,
    /// Where it is from.
    pub source: String,
}

/// A store and what is going on in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ModelListing)]
pub struct StoreListing {
    /// Installed models by name, then those of the catalogue that are not.
    pub models: Vec<ListedModel>,
    /// Bytes that are free on the disk, if the system tells.
    #[schema(required)]
    pub free_bytes: Option<u64>,
    /// The latest pulls, newest first.
    pub pulls: Vec<PullInfo>,
}

/// How a file was found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ModelCondition)]
#[serde(tag = "condition", rename_all = "snake_case")]
pub enum FileCondition {
    /// Its bytes are those it was installed with.
    Ok,
    /// They are not.
    Damaged {
        /// What is wrong.
        reason: String,
    },
    /// There is no file.
    Missing,
}

/// A model that was looked at.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[schema(as = ModelVerified)]
pub struct VerifiedModel {
    /// What it is called.
    pub name: ModelName,
    /// What its file is to hash to.
    pub sha256: Sha256,
    /// How it was found.
    #[serde(flatten)]
    pub condition: FileCondition,
    /// The command that repairs it; `null` if it is sound.
    pub repair: Option<String>,
}

/// What the removal of a model came to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RemovedModel {
    /// Bytes that the disk has more now. None while another name points to the file, or a process
    /// that uses it keeps it until it ends.
    pub bytes_freed: u64,
}

/// Why something was not done with a model.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ModelsError {
    /// There is no such model, or no such pull.
    #[error("{0}")]
    Unknown(String),
    /// It is in use or on its way, or its name is taken.
    #[error("{0}")]
    Conflict(String),
    /// The disk is too full.
    #[error("{0}")]
    NoRoom(String),
    /// There are too many pulls.
    #[error("{waiting_max} pulls wait already; try again when one has ended")]
    Full {
        /// The most that may wait.
        waiting_max: usize,
    },
    /// The work was told to end.
    #[error("it was told to end")]
    Cancelled,
    /// The hub or the store failed.
    #[error("{0}")]
    Failed(String),
}
