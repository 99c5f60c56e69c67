//! What the node has noticed about itself.

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use bizra_hunter::{Finding, Silenced, Symptom};
use bizra_os::clock;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::app::{App, RequestDeadline};
use crate::http::body::Body;
use crate::http::error::ApiError;
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};
use crate::messages::hunter::FindingList;

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        group(Class::Read, RateLimit::Read, TimeLimit::Request, [routes!(list), routes!(why)]),
        group(Class::Privileged, RateLimit::Privileged, TimeLimit::Request, [routes!(silence)]),
    ]
}

/// Lists what somebody should look at, with the evidence.
#[utoipa::path(get, path = "/api/v1/findings", responses((status = 200, body = FindingList)))]
async fn list(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<FindingList>, ApiError> {
    Ok(Json(app.handles.hunter.findings(deadline).await?))
}

/// The last failure.
#[derive(Debug, Serialize, ToSchema)]
#[schema(examples(json!({ "chain": [] })))]
struct Explanation {
    /// What happened at about the same time, likely causes first; empty if nothing has failed.
    chain: Vec<Symptom>,
}

/// Tells what happened around the last failure.
#[utoipa::path(get, path = "/api/v1/why", responses((status = 200, body = Explanation)))]
async fn why(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<Explanation>, ApiError> {
    Ok(Json(Explanation { chain: app.handles.hunter.why(deadline).await? }))
}

/// Why and for how long.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(examples(json!({ "reason": "the laptop is on holiday", "hours": 168 })))]
struct SilenceRequest {
    /// For whoever reads the finding later.
    #[schema(min_length = 1, max_length = 300)]
    reason: String,
    /// A day unless told otherwise; 0 ends a silence.
    #[schema(maximum = 65_535)]
    hours: Option<u16>,
}

/// Tells nobody of a finding for a while, also if it comes back.
#[utoipa::path(
    post,
    path = "/api/v1/findings/{id}/silence",
    params(("id" = u32, Path, description = "Number of the finding.", maximum = 2_147_483_647, example = 1)),
    request_body = SilenceRequest,
    responses((status = 200, body = Finding), (status = 404, description = "There is no such finding.")),
)]
async fn silence(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    id: Result<Path<u32>, PathRejection>,
    Body(SilenceRequest { reason, hours }): Body<SilenceRequest>,
) -> Result<Json<Finding>, ApiError> {
    if !(1..=300).contains(&reason.chars().count()) {
        return Err(ApiError::invalid("OUT_OF_RANGE", "reason has 1 to 300 characters")
            .with_details("$.reason"));
    }
    let until_ms = clock::shown_ms() + u64::from(hours.unwrap_or(24)) * 3_600_000;
    match app.handles.hunter.silence(deadline, id?.0, Silenced { reason, until_ms }).await? {
        Ok(Some(finding)) => Ok(Json(finding)),
        Ok(None) => Err(ApiError::new(
            StatusCode::NOT_FOUND,
            "FINDING_UNKNOWN",
            "there is no such finding; bizra findings lists them",
        )),
        Err(reason) => Err(ApiError::unavailable(
            "STORE_UNAVAILABLE",
            "it is silenced, but the disk did not take that; a restart would forget it",
        )
        .with_log_reason(reason)),
    }
}
