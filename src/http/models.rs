//! Model store endpoints: list, pull, verify and remove models.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use bizra_api::models::{
    ModelPullRequest, ModelVerificationReport, ModelVerifyRequest, RemoveModelRequest,
    RemoveModelResponse,
};
use bizra_domain::model_store::ModelName;
use bizra_domain::model_store::listing::{FileIntegrityStatus, ModelStoreListing};
use bizra_domain::model_store::pulls::PullInfo;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::{JsonBody, OptionalBody};
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list), routes!(pull_status)],
        )
        .allow_guests(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(pull), routes!(cancel_pull), routes!(verify), routes!(remove)],
        ),
    ]
}

/// Lists the models on disk.
///
/// Includes installed models, catalogue entries and the most recent pulls.
#[utoipa::path(get, path = "/api/v1/models", responses((status = 200, body = ModelStoreListing)))]
pub(super) async fn list(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ModelStoreListing>, ApiError> {
    Ok(Json(app.handles.models.list(deadline).await??))
}

/// Pulls a model to this machine.
///
/// Responds once the pull has started, or if it is already running. Follow its progress at `/api/v1/models/pulls/{id}`
/// or on the WebSocket topic `models`. A partial download is resumed.
#[utoipa::path(
    post,
    path = "/api/v1/models/pull",
    request_body = ModelPullRequest,
    responses(
        (status = 200, body = PullInfo),
        (status = 404, description = "Model not found, or the member does not provide it."),
    ),
)]
pub(super) async fn pull(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<ModelPullRequest>,
) -> Result<Json<PullInfo>, ApiError> {
    let name = parse_model_name(&request.name)?;
    Ok(Json(app.handles.models.pull(deadline, name, request.from).await??))
}

/// Returns the status of a pull.
#[utoipa::path(
    get,
    path = "/api/v1/models/pulls/{id}",
    params(("id" = String, Path, description = "Id of the pull.", min_length = 1,
        example = "pull_19b7e2c1f7b_1")),
    responses(
        (status = 200, body = PullInfo),
        (status = 404, description = "Pull not found. Only recent pulls are retained."),
    ),
)]
pub(super) async fn pull_status(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<PullInfo>, ApiError> {
    let Path(id) = id?;
    Ok(Json(app.handles.models.find(deadline, id).await??))
}

/// Cancels a pull.
///
/// Downloaded data is kept, so a later pull resumes from it. A pull that has already finished is returned unchanged.
#[utoipa::path(
    post,
    path = "/api/v1/models/pulls/{id}/cancel",
    params(("id" = String, Path, description = "Id of the pull.", min_length = 1,
        example = "pull_19b7e2c1f7b_1")),
    responses(
        (status = 200, body = PullInfo),
        (status = 404, description = "Pull not found. Only recent pulls are retained."),
    ),
)]
pub(super) async fn cancel_pull(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<PullInfo>, ApiError> {
    let Path(id) = id?;
    Ok(Json(app.handles.models.cancel(deadline, id).await??))
}

/// Verifies the checksums of installed models.
///
/// Hashes the whole files within the request timeout. `bizra models verify` on the node's machine has no such limit.
#[utoipa::path(
    post,
    path = "/api/v1/models/verify",
    request_body = Option<ModelVerifyRequest>,
    responses(
        (status = 200, body = ModelVerificationReport),
        (status = 404, description = "Model not found."),
    ),
)]
pub(super) async fn verify(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    OptionalBody(request): OptionalBody<ModelVerifyRequest>,
) -> Result<Json<ModelVerificationReport>, ApiError> {
    let name = request.name.as_deref().map(parse_model_name).transpose()?;
    let models = app.handles.models.verify(deadline, name).await??;
    let ok = models.iter().all(|model| model.condition == FileIntegrityStatus::Ok);
    Ok(Json(ModelVerificationReport { ok, models }))
}

/// Removes a model, or its partial download, from this machine.
#[utoipa::path(
    post,
    path = "/api/v1/models/remove",
    request_body = RemoveModelRequest,
    responses(
        (status = 200, body = RemoveModelResponse),
        (status = 404, description = "Model not found on this machine."),
        (status = 409, description = "The model is in use or being pulled."),
    ),
)]
pub(super) async fn remove(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<RemoveModelRequest>,
) -> Result<Json<RemoveModelResponse>, ApiError> {
    let name = parse_model_name(&request.name)?;
    let is_forced = request.force;
    let removed = app.handles.models.remove(deadline, name.clone(), is_forced).await??;
    Ok(Json(RemoveModelResponse { name, removed: true, bytes_freed: removed.bytes_freed }))
}

/// Parses the name of a stored model.
///
/// # Errors
/// 400 if the name is invalid.
pub(super) fn parse_model_name(text: &str) -> Result<ModelName, ApiError> {
    ModelName::parse(text).map_err(|error| {
        ApiError::bad_request("INVALID_NAME", error.to_string()).with_details("$.name")
    })
}
