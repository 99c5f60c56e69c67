//! Endpoints to read and reload the constitution (the policy file that the gates enforce), and to check scores against
//! its rules.

use axum::Json;
use axum::extract::State;
use bizra_api::constitution::{
    ConstitutionCheckRequest, ConstitutionCheckResponse, ConstitutionResponse,
};
use bizra_gates::constitution::{ConstitutionRuleInputs, ConstitutionVerdict};
use bizra_gates::score::Score;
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
            [routes!(get_constitution), routes!(check_rule_compliance)],
        )
        .allow_guests(),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(reload_constitution)],
        ),
    ]
}

/// Returns the active constitution: the policy that the gates enforce.
///
/// Includes its thresholds, rules, penalties and profiles.
#[utoipa::path(get, path = "/api/v1/constitution", responses((status = 200, body = ConstitutionResponse)))]
pub(super) async fn get_constitution(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ConstitutionResponse>, ApiError> {
    let constitution = app.handles.gate_chain.constitution(deadline).await?;
    Ok(Json(ConstitutionResponse::from(&*constitution)))
}

/// Reloads the constitution file.
///
/// A changed file takes effect if it is valid and has a higher version. Returns the constitution that is active
/// afterwards.
#[utoipa::path(
    post,
    path = "/api/v1/constitution/reload",
    responses(
        (status = 200, body = ConstitutionResponse),
        (status = 409, description = "The constitution is the built-in one, or its file cannot be \
                                      read or is not valid; the previous one stays active."),
    ),
)]
pub(super) async fn reload_constitution(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<ConstitutionResponse>, ApiError> {
    let constitution = app.handles.gate_chain.reload(deadline).await??;
    Ok(Json(ConstitutionResponse::from(&*constitution)))
}

/// Checks a content's scores, signature and provenance against the constitution's rules.
///
/// If the request omits a value that a rule needs, that rule is reported as indeterminate instead of compliant.
#[utoipa::path(
    post,
    path = "/api/v1/constitution/check",
    request_body = ConstitutionCheckRequest,
    responses((status = 200, body = ConstitutionCheckResponse)),
)]
pub(super) async fn check_rule_compliance(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    JsonBody(request): JsonBody<ConstitutionCheckRequest>,
) -> Result<Json<ConstitutionCheckResponse>, ApiError> {
    let inputs = ConstitutionRuleInputs {
        ihsan: parse_score("ihsan_score", request.ihsan_score)?,
        snr: parse_score("snr_score", request.snr_score)?,
        has_signature: request.has_signature.unwrap_or(false),
        has_provenance: request.has_provenance.unwrap_or(false),
    };
    let compliance = app.handles.gate_chain.constitution(deadline).await?.check_rules(&inputs);
    Ok(Json(ConstitutionCheckResponse {
        compliant: compliance.verdict == ConstitutionVerdict::Compliant,
        verdict: compliance.verdict,
        checks: compliance.checks,
    }))
}

/// Validates the optional score in the request field `field_name`.
///
/// # Errors
/// 400 if the number is not a valid score.
pub(super) fn parse_score(field_name: &str, value: Option<f64>) -> Result<Option<Score>, ApiError> {
    value.map(Score::try_from).transpose().map_err(|error| {
        ApiError::bad_request("INVALID_SCORE", error.to_string())
            .with_details(format!("$.{field_name}"))
    })
}
