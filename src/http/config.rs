//! Endpoints that reload `node.toml` and manage the cloud providers in it.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use bizra_api::config::{ConfigReload, ProviderList, ProviderSettings, ProviderTest};
use hyper::StatusCode;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::config::ConfigChangeError;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list_providers)],
        ),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Act,
            [
                routes!(reload_config),
                routes!(put_provider, remove_provider),
                routes!(test_provider),
            ],
        ),
    ]
}

impl From<ConfigChangeError> for ApiError {
    fn from(error: ConfigChangeError) -> Self {
        let (status, code) = match error {
            ConfigChangeError::NoFile => (StatusCode::CONFLICT, "NO_CONFIG_FILE"),
            ConfigChangeError::InvalidFile(_) => (StatusCode::CONFLICT, "INVALID_CONFIG"),
            ConfigChangeError::InvalidProvider(_) => (StatusCode::BAD_REQUEST, "INVALID_PROVIDER"),
            ConfigChangeError::UnknownProvider(_) => (StatusCode::NOT_FOUND, "PROVIDER_UNKNOWN"),
            ConfigChangeError::TestFailed(_) => (StatusCode::CONFLICT, "PROVIDER_TEST_FAILED"),
        };
        Self::new(status, code, error.to_string())
    }
}

/// Reloads the configuration file.
///
/// Applies changes to backends, their keys, aliases, prices, budgets, model settings, limits, origins and redaction.
/// Running requests finish as they began.
#[utoipa::path(
    post,
    path = "/api/v1/config/reload",
    responses(
        (status = 200, body = ConfigReload),
        (status = 409, description = "The file is invalid, and nothing has changed; or the node has no file."),
    ),
)]
async fn reload_config(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ConfigReload>, ApiError> {
    Ok(Json(app.handles.config.reload(deadline).await??))
}

/// Lists the providers that are in effect, without their keys, and the presets.
#[utoipa::path(get, path = "/api/v1/providers", responses((status = 200, body = ProviderList)))]
async fn list_providers(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ProviderList>, ApiError> {
    Ok(Json(app.handles.config.providers(deadline).await?))
}

/// Adds a provider, or changes its key, models or budgets.
///
/// Tests it, saves it in the configuration file, and reloads that.
#[utoipa::path(
    post,
    path = "/api/v1/providers/{name}",
    params(("name" = String, Path, description = "Name of the provider.", min_length = 1, example = "anthropic")),
    request_body = ProviderSettings,
    responses(
        (status = 200, body = ProviderTest),
        (status = 409, description = "The provider failed the test, or the file is invalid."),
    ),
)]
async fn put_provider(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    name: Result<Path<String>, PathRejection>,
    JsonBody(settings): JsonBody<ProviderSettings>,
) -> Result<Json<ProviderTest>, ApiError> {
    Ok(Json(app.handles.config.put_provider(deadline, name?.0, Box::new(settings)).await??))
}

/// Removes a provider and its key.
///
/// Its running requests finish.
#[utoipa::path(
    delete,
    path = "/api/v1/providers/{name}",
    params(("name" = String, Path, description = "Name of the provider.", min_length = 1, example = "anthropic")),
    responses(
        (status = 200, body = ConfigReload),
        (status = 404, description = "Provider not found."),
        (status = 409, description = "The file is invalid, or the node has none."),
    ),
)]
async fn remove_provider(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    name: Result<Path<String>, PathRejection>,
) -> Result<Json<ConfigReload>, ApiError> {
    Ok(Json(app.handles.config.remove_provider(deadline, name?.0).await??))
}

/// Checks that a provider is reachable and accepts its key.
#[utoipa::path(
    post,
    path = "/api/v1/providers/{name}/test",
    params(("name" = String, Path, description = "Name of the provider.", min_length = 1, example = "anthropic")),
    responses(
        (status = 200, body = ProviderTest),
        (status = 404, description = "Provider not found."),
        (status = 409, description = "The provider failed the test."),
    ),
)]
async fn test_provider(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    name: Result<Path<String>, PathRejection>,
) -> Result<Json<ProviderTest>, ApiError> {
    Ok(Json(app.handles.config.test_provider(deadline, name?.0).await??))
}
