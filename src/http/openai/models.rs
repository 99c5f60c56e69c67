//! `/v1/models` for OpenAI and Anthropic clients. Both APIs use this path, so each model has the fields of both.

use std::collections::HashSet;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use bizra_api::inference::DiscoveredModel;
use bizra_domain::inference::ModelInfo;
use bizra_domain::inference::route::{find_model, is_same_model};
use bizra_proof::envelope::format_timestamp;
use hyper::StatusCode;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::error::ApiError;

/// Pseudo-model name that lets the node choose. It is listed first, so that clients offer it in their model pickers.
pub(in crate::http) const AUTO: &str = bizra_domain::inference::AUTO_MODEL_NAME;

/// Maximum characters of an unknown model name echoed in an error.
const NAME_ECHO_CHARS_MAX: usize = 64;

/// List of available models.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiModels)]
pub(in crate::http) struct OpenAiModels {
    /// Always `list`.
    #[schema(example = "list")]
    object: &'static str,
    /// `auto`, followed by all discovered models.
    data: Vec<OpenAiModel>,
    /// Always false (Anthropic API): the list is not paginated.
    has_more: bool,
}

/// A model, or the `auto` pseudo-model.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiModel, examples(json!({
    "id": "auto", "object": "model", "created": 0, "owned_by": "bizra", "type": "model",
    "display_name": "auto", "created_at": "1970-01-01T00:00:00.000Z", "bizra": null,
})))]
pub(in crate::http) struct OpenAiModel {
    /// Model name.
    id: String,
    /// Always `model`.
    object: &'static str,
    /// Time the model was last seen, in Unix seconds, since its creation time is unknown. 0 for `auto`.
    created: u64,
    /// Backend that serves the model.
    owned_by: String,
    /// Same as `object` (Anthropic API).
    r#type: &'static str,
    /// Same as `id` (Anthropic API).
    display_name: String,
    /// Same time as `created`, in RFC 3339 format, for clients of the Anthropic API.
    #[schema(required)]
    created_at: Option<String>,
    /// Additional model details; `null` for `auto`.
    #[schema(required)]
    bizra: Option<DiscoveredModel>,
}

impl OpenAiModel {
    fn auto_routing_model() -> Self {
        Self::new(AUTO, 0, "bizra")
    }

    fn new(id: &str, created_ms: u64, owner: &str) -> Self {
        Self {
            id: id.into(),
            object: "model",
            created: created_ms / 1000,
            owned_by: owner.into(),
            r#type: "model",
            display_name: id.into(),
            created_at: format_timestamp(i64::try_from(created_ms).unwrap_or(i64::MAX)),
            bizra: None,
        }
    }
}

impl From<ModelInfo> for OpenAiModel {
    fn from(model: ModelInfo) -> Self {
        let base = Self::new(&model.name, model.last_seen_ms, &model.backend);
        Self { bizra: Some(model.into()), ..base }
    }
}

/// Lists available models (OpenAI and Anthropic APIs).
#[utoipa::path(get, path = "/v1/models", responses((status = 200, body = OpenAiModels)))]
pub(in crate::http) async fn list(
    IdentifiedClient(client): IdentifiedClient,
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<OpenAiModels>, ApiError> {
    let models = app.allowed_models(client, deadline).await?;
    Ok(Json(OpenAiModels { object: "list", data: build_model_list(models), has_more: false }))
}

/// Returns one model (OpenAI and Anthropic APIs).
#[utoipa::path(
    get,
    path = "/v1/models/{id}",
    params(("id" = String, Path, description = "Model name, with `/` encoded as `%2F`.", min_length = 1,
        example = "auto")),
    responses(
        (status = 200, body = OpenAiModel),
        (status = 404, description = "Model not found."),
    ),
)]
pub(in crate::http) async fn find(
    IdentifiedClient(client): IdentifiedClient,
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<OpenAiModel>, ApiError> {
    let Path(id) = id?;
    let models = app.allowed_models(client, deadline).await?;
    let canonical_name = find_model(&models, &id).map_or(&id, |model| &model.name).clone();
    let mut found = build_model_list(models)
        .into_iter()
        .find(|model| is_same_model(&model.id, &canonical_name));
    if found.is_none()
        && app.handles.accounts.allowed_models(client).is_none_or(|it| it.contains(&id))
    {
        found = app.handles.inference.unlisted_model(deadline, id.clone()).await?.map(Into::into);
    }
    found.map(Json).ok_or_else(|| {
        let name: String = id.chars().take(NAME_ECHO_CHARS_MAX).collect();
        let error = format!("model not found: {name:?}; GET /v1/models lists the available models");
        ApiError::new(StatusCode::NOT_FOUND, "UNKNOWN_MODEL", error).with_details("$.model")
    })
}

/// Returns `auto`, followed by `models`. If several backends serve the same model name, only the one that the router
/// tries first is listed (tier order: `edge`, `local`, `pool`).
fn build_model_list(models: Vec<ModelInfo>) -> Vec<OpenAiModel> {
    let mut names = HashSet::from([AUTO.to_owned()]);
    let models = models.into_iter().filter(|model| names.insert(model.name.clone()));
    [OpenAiModel::auto_routing_model()].into_iter().chain(models.map(OpenAiModel::from)).collect()
}
