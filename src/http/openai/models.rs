//! The models of this node as OpenAI's and Anthropic's clients list them: at one path, so that each
//! model has the fields of both.

use std::collections::HashSet;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use bizra_domain::inference::ModelInfo;
use bizra_domain::inference::route::{find_model, is_same_model};
use bizra_proof::envelope::timestamp_text;
use hyper::StatusCode;
use serde::Serialize;
use utoipa::ToSchema;

use crate::http::app::{App, RequestClient, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::inference;
use crate::messages::addr::Deadline;

/// The name for "choose yourself": it leads the list, so that clients which let people pick a model
/// offer it.
pub(in crate::http) const AUTO: &str = "auto";

/// Characters of an unknown name that an error repeats.
const NAME_ECHO_CHARS_MAX: usize = 64;

/// What the node can be asked for.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiModels)]
pub(in crate::http) struct OpenAiModels {
    /// Always `list`.
    #[schema(example = "list")]
    object: &'static str,
    /// `auto`, then every model that was seen.
    data: Vec<OpenAiModel>,
    /// For Anthropic's clients: this is the whole list.
    has_more: bool,
}

/// A model, or the choice of one.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OpenAiModel, examples(json!({
    "id": "auto", "object": "model", "created": 0, "owned_by": "bizra", "type": "model",
    "display_name": "auto", "created_at": "1970-01-01T00:00:00.000Z", "bizra": null,
})))]
pub(in crate::http) struct OpenAiModel {
    /// Its name.
    id: String,
    /// Always `model`.
    object: &'static str,
    /// When it was last seen, in seconds since the Unix epoch; nobody knows when it was made. 0 of
    /// `auto`.
    created: u64,
    /// The backend that runs it.
    owned_by: String,
    /// `object` for Anthropic's clients.
    r#type: &'static str,
    /// `id` for them.
    display_name: String,
    /// `created` for them.
    #[schema(required)]
    created_at: Option<String>,
    /// What else is known of it; `null` of `auto`.
    #[schema(required)]
    bizra: Option<inference::SeenModel>,
}

impl OpenAiModel {
    fn auto() -> Self {
        Self::new(AUTO, 0, "bizra")
    }

    fn new(id: &str, seen_ms: u64, owner: &str) -> Self {
        Self {
            id: id.into(),
            object: "model",
            created: seen_ms / 1000,
            owned_by: owner.into(),
            r#type: "model",
            display_name: id.into(),
            created_at: timestamp_text(i64::try_from(seen_ms).unwrap_or(i64::MAX)),
            bizra: None,
        }
    }
}

impl From<ModelInfo> for OpenAiModel {
    fn from(model: ModelInfo) -> Self {
        let new = Self::new(&model.name, model.last_seen_ms, &model.backend);
        Self { bizra: Some(model.into()), ..new }
    }
}

/// Lists the models for OpenAI's and Anthropic's clients.
#[utoipa::path(get, path = "/v1/models", responses((status = 200, body = OpenAiModels)))]
pub(in crate::http) async fn list(
    RequestClient(client): RequestClient,
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<OpenAiModels>, ApiError> {
    let mut models = seen(&app, deadline).await?;
    models.retain(|model| app.handles.accounts.allows(client, model));
    Ok(Json(OpenAiModels { object: "list", data: listing(models), has_more: false }))
}

/// Tells of one model for OpenAI's and Anthropic's clients.
#[utoipa::path(
    get,
    path = "/v1/models/{id}",
    params(("id" = String, Path, description = "Its name, with `/` as `%2F`.", min_length = 1,
        example = "auto")),
    responses(
        (status = 200, body = OpenAiModel),
        (status = 404, description = "There is no such model."),
    ),
)]
pub(in crate::http) async fn find(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<OpenAiModel>, ApiError> {
    let Path(id) = id?;
    let models = seen(&app, deadline).await?;
    let listed = find_model(&models, &id).map_or(&id, |model| &model.name).clone();
    let found = listing(models).into_iter().find(|model| is_same_model(&model.id, &listed));
    found.map(Json).ok_or_else(|| {
        let name: String = id.chars().take(NAME_ECHO_CHARS_MAX).collect();
        let error = format!("no model {name:?}; GET /v1/models lists what there is");
        ApiError::new(StatusCode::NOT_FOUND, "UNKNOWN_MODEL", error).with_details("$.model")
    })
}

async fn seen(app: &App, deadline: Deadline) -> Result<Vec<ModelInfo>, ApiError> {
    Ok(app.handles.inference.models(deadline).await?)
}

/// `auto`, then every model that was seen. Of two with one name the lower tier's is
/// listed: it is the one that `auto` and the name alone would try first.
fn listing(models: Vec<ModelInfo>) -> Vec<OpenAiModel> {
    let mut names = HashSet::from([AUTO.to_owned()]);
    let models = models.into_iter().filter(|model| names.insert(model.name.clone()));
    [OpenAiModel::auto()].into_iter().chain(models.map(OpenAiModel::from)).collect()
}
