//! The model store: `/api/v1/models`.

use bizra_domain::model_store::ModelName;
use bizra_domain::model_store::listing::ModelIntegrityReport;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The model to pull.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelPullRequest, examples(json!({ "name": "smollm2-135m-instruct" })))]
pub struct ModelPullRequest {
    /// Model to download: `hf.co/OWNER/REPO[:QUANT]`, or a name from the node's model catalogue.
    #[schema(value_type = ModelName)]
    pub name: String,
    /// Name or node id of a federation member to copy the model from, instead of Hugging Face.
    pub from: Option<String>,
}

/// The models to verify.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelVerifyRequest, examples(json!({ "name": "smollm2-135m-instruct" })))]
pub struct ModelVerifyRequest {
    /// Name of the model to verify. Default: all installed models.
    #[serde(default)]
    #[schema(value_type = Option<ModelName>)]
    pub name: Option<String>,
}

/// Results of a model verification.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelsFound, examples(json!({
    "ok": true,
    "models": [{
        "name": "smollm2-135m-instruct",
        "sha256": "74a4da8c9fdbcd15bd1f6d01d621410d31c6fc00986f5eb687824e7b93d7a9db",
        "condition": "ok",
    }],
})))]
pub struct ModelVerificationReport {
    /// Whether no model is damaged or missing.
    pub ok: bool,
    /// Result for each verified model.
    pub models: Vec<ModelIntegrityReport>,
}

/// The model to remove.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelRemoveRequest,
    examples(json!({ "name": "smollm2-135m-instruct", "force": false })))]
pub struct RemoveModelRequest {
    /// Model name.
    #[schema(value_type = ModelName)]
    pub name: String,
    /// Whether to remove the model even while a process is using it. Default: false.
    #[serde(default)]
    pub force: bool,
}

/// Result of removing a model.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ModelRemoved, examples(json!({
    "name": "smollm2-135m-instruct",
    "removed": true,
    "bytes_freed": 491_400_032,
})))]
pub struct RemoveModelResponse {
    /// Name of the removed model.
    pub name: ModelName,
    /// Confirms that the model was removed; always true.
    pub removed: bool,
    /// Disk space freed, in bytes; 0 while another name or a process still references the file.
    pub bytes_freed: u64,
}
