//! Endpoints for findings: the alerts raised by anomaly detection.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use bizra_api::findings::{FindingList, LastFailureTimeline, SilenceRequest};
use bizra_hunter::{AlertSilence, AnomalyAlert};
use bizra_os::clock;
use hyper::StatusCode;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::error::ApiError;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(list), routes!(explain_last_failure)],
        )
        .allow_guests(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(silence)],
        ),
    ]
}

/// Lists findings (anomaly alerts) with their evidence.
#[utoipa::path(get, path = "/api/v1/findings", responses((status = 200, body = FindingList)))]
async fn list(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<FindingList>, ApiError> {
    Ok(Json(app.handles.hunter.findings(deadline).await?))
}

/// Lists the events around the most recent failure.
#[utoipa::path(get, path = "/api/v1/why", responses((status = 200, body = LastFailureTimeline)))]
async fn explain_last_failure(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<LastFailureTimeline>, ApiError> {
    Ok(Json(LastFailureTimeline { timeline: app.handles.hunter.why(deadline).await? }))
}

/// Silences a finding (an anomaly alert) for a period, even if it recurs.
#[utoipa::path(
    post,
    path = "/api/v1/findings/{id}/silence",
    params(("id" = u32, Path, description = "Id of the finding.", maximum = 2_147_483_647, example = 1)),
    request_body = SilenceRequest,
    responses((status = 200, body = AnomalyAlert), (status = 404, description = "Finding not found.")),
)]
async fn silence(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<u32>, PathRejection>,
    JsonBody(SilenceRequest { reason, hours }): JsonBody<SilenceRequest>,
) -> Result<Json<AnomalyAlert>, ApiError> {
    if !(1..=300).contains(&reason.chars().count()) {
        return Err(ApiError::bad_request("OUT_OF_RANGE", "reason must be 1 to 300 characters")
            .with_details("$.reason"));
    }
    let until_ms = clock::now_unsigned_ms() + u64::from(hours.unwrap_or(24)) * 3_600_000;
    match app.handles.hunter.silence(deadline, id?.0, AlertSilence { reason, until_ms }).await? {
        Ok(Some(finding)) => Ok(Json(finding)),
        Ok(None) => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            "FINDING_UNKNOWN",
            "finding (anomaly alert) not found; run `bizra findings` to list the ids",
        )),
        Err(reason) => Err(ApiError::unavailable(
            "STORE_UNAVAILABLE",
            "the finding is silenced, but persisting that failed; the silence will not survive a restart",
        )
        .with_log_reason(reason)),
    }
}
