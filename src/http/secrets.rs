//! Endpoints for the caller's private files, whose values are kept from external backends.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use bizra_api::secrets::{ForgetSecretsRequest, RegisterSecretsRequest, SecretList};
use bizra_domain::rate::ClientIdentity;
use hyper::StatusCode;
use utoipa_axum::routes;

use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::auth::require_storage_id;
use crate::http::body::JsonBody;
use crate::http::error::{ApiError, invalid_field, store_error};
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::secrets::{SecretsError, SecretsOwner};

/// Maximum number of files and variables in one request.
const SOURCES_PER_REQUEST_MAX: usize = 256;

pub(super) fn routes() -> Vec<RouteGroup> {
    let paths = [routes!(list_secrets, register_secrets), routes!(forget_secrets)];
    vec![
        route_group(AccessClass::Act, RateLimitClass::Act, RouteTimeoutKind::Act, paths)
            .allow_api_keys(),
    ]
}

impl From<SecretsError> for ApiError {
    fn from(error: SecretsError) -> Self {
        match error {
            SecretsError::DiskFull(error) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "DISK_FULL", error)
            }
            SecretsError::Unavailable(error) => store_error(error),
            error => Self::new(StatusCode::NOT_FOUND, "SECRET_UNKNOWN", error.to_string()),
        }
    }
}

fn owner_of(app: &AppState, client: ClientIdentity) -> Result<SecretsOwner, ApiError> {
    require_storage_id(app, client).map(SecretsOwner)
}

/// Lists the caller's private files and variables.
#[utoipa::path(get, path = "/api/v1/secrets", responses((status = 200, body = SecretList)))]
async fn list_secrets(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
) -> Result<Json<SecretList>, ApiError> {
    Ok(Json(app.handles.secrets.list(deadline, owner_of(&app, client)?).await??))
}

/// Registers private files and variables, or their new contents.
///
/// Their values and distinctive lines are then redacted from the caller's requests to external backends. The node
/// stores keyed fingerprints, and no content. A source that exceeds a limit is listed in `rejected`.
#[utoipa::path(
    post,
    path = "/api/v1/secrets",
    request_body = RegisterSecretsRequest,
    responses(
        (status = 200, body = SecretList),
        (status = 507, description = "Insufficient disk space (`DISK_FULL`)."),
    ),
)]
async fn register_secrets(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    JsonBody(request): JsonBody<RegisterSecretsRequest>,
) -> Result<Json<SecretList>, ApiError> {
    if request.sources.len() > SOURCES_PER_REQUEST_MAX {
        return Err(invalid_field(
            "$.sources",
            format!("has more than {SOURCES_PER_REQUEST_MAX} items"),
        ));
    }
    Ok(Json(
        app.handles
            .secrets
            .register(deadline, owner_of(&app, client)?, Arc::new(request))
            .await??,
    ))
}

/// Forgets private files and variables, or the secrets that rules have found.
///
/// Conversations that contain those values send them from then on, unless a rule finds them.
#[utoipa::path(
    post,
    path = "/api/v1/secrets/forget",
    request_body = ForgetSecretsRequest,
    responses(
        (status = 200, body = SecretList),
        (status = 404, description = "A name is not registered; nothing was forgotten."),
    ),
)]
async fn forget_secrets(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    JsonBody(selection): JsonBody<ForgetSecretsRequest>,
) -> Result<Json<SecretList>, ApiError> {
    Ok(Json(app.handles.secrets.forget(deadline, owner_of(&app, client)?, selection).await??))
}
