//! Backend status endpoint.

use axum::Json;
use axum::extract::State;
use bizra_api::backends::{BackendStatus, BackendStatusList};
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::messages::inference_router::BackendInfo;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list)],
        )
        .allow_guests(),
    ]
}

impl From<BackendInfo> for BackendStatus {
    fn from(info: BackendInfo) -> Self {
        let to_ms = |time: std::time::Duration| (time.as_secs_f64() * 1e6).round() / 1e3;
        Self {
            name: info.name,
            kind: info.kind.to_owned(),
            tier: info.tier.as_str().to_owned(),
            breaker: info.breaker.to_owned(),
            parallel: info.concurrency_max,
            in_flight: info.running,
            queued: info.queued,
            ttft_ms_p50: info.first_token_p50.map(to_ms),
            ttft_ms_p95: info.first_token_p95.map(to_ms),
            last_error: info.last_error.map(|error| error.class.to_owned()),
            last_error_seconds_ago: info.last_error.map(|error| error.age.as_secs()),
        }
    }
}

/// Returns the status of the inference backends.
///
/// Includes circuit breaker state, load, latency and the most recent error.
#[utoipa::path(
    get,
    path = "/api/v1/inference/backends",
    responses((status = 200, body = BackendStatusList)),
)]
pub(super) async fn list(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<BackendStatusList>, ApiError> {
    let backends = app.handles.inference.backends(deadline).await?;
    Ok(Json(BackendStatusList {
        backends: backends.into_iter().map(BackendStatus::from).collect(),
    }))
}
