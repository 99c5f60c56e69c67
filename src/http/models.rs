//! Models on disk: what is here, what can be brought, and bringing it.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use bizra_domain::model_store::ModelName;
use bizra_domain::model_store::listing::{FileCondition, StoreListing, VerifiedModel};
use bizra_domain::model_store::pulls::PullInfo;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::app::{App, RequestDeadline};
use crate::http::body::{Body, OptionalBody};
use crate::http::error::ApiError;
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        group(Class::Read, RateLimit::Read, TimeLimit::Request, [routes!(list), routes!(find)]),
        group(
            Class::Privileged,
            RateLimit::Privileged,
            TimeLimit::Request,
            [routes!(pull), routes!(cancel), routes!(verify), routes!(remove)],
        ),
    ]
}

/// Lists the models on disk.
///
/// Those that are installed and those of the catalogue, with the latest pulls.
#[utoipa::path(get, path = "/api/v1/models", responses((status = 200, body = StoreListing)))]
pub(super) async fn list(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<StoreListing>, ApiError> {
    Ok(Json(app.handles.models.list(deadline).await??))
}

/// The model to bring.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = ModelPullRequest, examples(json!({ "name": "smollm2-135m-instruct" })))]
pub(super) struct PullRequest {
    /// `hf.co/OWNER/REPO[:QUANT]`, or a name in the list of models.
    #[schema(value_type = ModelName)]
    name: String,
    /// Name or node id of a member to copy it from, instead of asking the hub.
    from: Option<String>,
}

/// Pulls a model to this machine.
///
/// Answers when it has begun, or is going on already. The pull's own path and the topic `models` of
/// the WebSocket tell how it goes on. What an earlier pull left is gone on with.
#[utoipa::path(
    post,
    path = "/api/v1/models/pull",
    request_body = PullRequest,
    responses(
        (status = 200, body = PullInfo),
        (status = 404, description = "There is no such name, or the member does not provide the model."),
    ),
)]
pub(super) async fn pull(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    Body(request): Body<PullRequest>,
) -> Result<Json<PullInfo>, ApiError> {
    let name = read_name(&request.name)?;
    Ok(Json(app.handles.models.pull(deadline, name, request.from).await??))
}

/// Shows how a pull stands.
#[utoipa::path(
    get,
    path = "/api/v1/models/pulls/{id}",
    params(("id" = String, Path, description = "Id of the pull.", min_length = 1,
        example = "pull_19b7e2c1f7b_1")),
    responses(
        (status = 200, body = PullInfo),
        (status = 404, description = "No such pull is known; the latest are."),
    ),
)]
pub(super) async fn find(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<PullInfo>, ApiError> {
    let Path(id) = id?;
    Ok(Json(app.handles.models.find(deadline, id).await??))
}

/// Ends a pull.
///
/// What came is kept, and a later pull goes on from there. One that has ended already is shown.
#[utoipa::path(
    post,
    path = "/api/v1/models/pulls/{id}/cancel",
    params(("id" = String, Path, description = "Id of the pull.", min_length = 1,
        example = "pull_19b7e2c1f7b_1")),
    responses(
        (status = 200, body = PullInfo),
        (status = 404, description = "No such pull is known; the latest are."),
    ),
)]
pub(super) async fn cancel(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<PullInfo>, ApiError> {
    let Path(id) = id?;
    Ok(Json(app.handles.models.cancel(deadline, id).await??))
}

/// What to look at.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[schema(as = ModelVerifyRequest, examples(json!({ "name": "smollm2-135m-instruct" })))]
pub(super) struct ModelVerifyRequest {
    /// Only this one; every installed model unless it is given.
    #[serde(default)]
    #[schema(value_type = Option<ModelName>)]
    name: Option<String>,
}

/// How each was found.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ModelsFound, examples(json!({
    "ok": true,
    "models": [{
        "name": "smollm2-135m-instruct",
        "sha256": "74a4da8c9fdbcd15bd1f6d01d621410d31c6fc00986f5eb687824e7b93d7a9db",
        "condition": "ok",
    }],
})))]
pub(super) struct ModelsVerified {
    /// Whether none is damaged or missing.
    ok: bool,
    /// Those that were looked at.
    models: Vec<VerifiedModel>,
}

/// Hashes installed models again.
///
/// Reads every byte of them within the time of a request; `bizra models verify` on the machine itself
/// has no such limit.
#[utoipa::path(
    post,
    path = "/api/v1/models/verify",
    request_body = Option<ModelVerifyRequest>,
    responses(
        (status = 200, body = ModelsVerified),
        (status = 404, description = "There is no such model."),
    ),
)]
pub(super) async fn verify(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    OptionalBody(request): OptionalBody<ModelVerifyRequest>,
) -> Result<Json<ModelsVerified>, ApiError> {
    let name = request.name.as_deref().map(read_name).transpose()?;
    let models = app.handles.models.verify(deadline, name).await??;
    let ok = models.iter().all(|found| found.condition == FileCondition::Ok);
    Ok(Json(ModelsVerified { ok, models }))
}

/// The model to remove.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = ModelRemoveRequest,
    examples(json!({ "name": "smollm2-135m-instruct", "force": false })))]
pub(super) struct RemoveRequest {
    /// Its name.
    #[schema(value_type = ModelName)]
    name: String,
    /// Whether to remove it also while a process uses it; no unless told otherwise.
    #[serde(default)]
    force: bool,
}

/// It is gone.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ModelRemoved, examples(json!({
    "name": "smollm2-135m-instruct",
    "removed": true,
    "bytes_freed": 491_400_032,
})))]
pub(super) struct Gone {
    /// What it was called.
    name: ModelName,
    /// That it was removed.
    removed: bool,
    /// Bytes that the disk has more now; none while another name or a process keeps the file.
    bytes_freed: u64,
}

/// Removes a model from this machine, or what a pull of it left.
#[utoipa::path(
    post,
    path = "/api/v1/models/remove",
    request_body = RemoveRequest,
    responses(
        (status = 200, body = Gone),
        (status = 404, description = "Nothing of such a model is here."),
        (status = 409, description = "It is in use, or on its way."),
    ),
)]
pub(super) async fn remove(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    Body(request): Body<RemoveRequest>,
) -> Result<Json<Gone>, ApiError> {
    let name = read_name(&request.name)?;
    let is_forced = request.force;
    let removed = app.handles.models.remove(deadline, name.clone(), is_forced).await??;
    Ok(Json(Gone { name, removed: true, bytes_freed: removed.bytes_freed }))
}

/// The name of a model on disk.
///
/// # Errors
/// 400 for what is none.
pub(super) fn read_name(text: &str) -> Result<ModelName, ApiError> {
    ModelName::parse(text).map_err(|error| {
        ApiError::invalid("INVALID_NAME", error.to_string()).with_details("$.name")
    })
}
