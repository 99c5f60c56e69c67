//! Endpoints to read and reload the constitution (the policy file that the gates enforce), and to check scores against
//! its rules.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use bizra_gates::constitution::document::{
    AutonomyRiskSettings, ConstitutionRule, Penalty, SettingsByGateProfile, TrustSettings,
};
use bizra_gates::constitution::{
    Constitution, ConstitutionRuleInputs, ConstitutionVerdict, RuleCheck,
};
use bizra_gates::gate::meaning::ModerationSettings;
use bizra_gates::score::Score;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::app::{AppState, RequestDeadline};
use crate::http::body::JsonBody;
use crate::http::error::ApiError;
use crate::http::openapi::forms::DigestHex;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Read,
            RateLimitClass::Read,
            RouteTimeoutKind::Request,
            [routes!(get_constitution), routes!(check_rule_compliance)],
        ),
        route_group(
            AccessClass::Privileged,
            RateLimitClass::Privileged,
            RouteTimeoutKind::Request,
            [routes!(reload_constitution)],
        ),
    ]
}

/// The active constitution: the policy that the gates enforce.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Constitution)]
pub(super) struct ConstitutionResponse {
    /// Version as `MAJOR.MINOR.PATCH`, increased with every change.
    #[schema(pattern = "^[0-9]+\\.[0-9]+\\.[0-9]+$", example = "1.0.0")]
    version: String,
    /// Digest of the constitution, which each signed envelope records to identify the policy in force.
    #[schema(value_type = DigestHex)]
    digest: String,
    /// Minimum Ihsan (quality) score, 0 to 1, that content needs to pass.
    ihsan_threshold: Score,
    /// Ihsan (quality) score to aim for, 0 to 1.
    ihsan_target: Score,
    /// Minimum signal-to-noise score to pass.
    snr_threshold: Score,
    /// Maximum harm score to pass. Content with a higher score fails, regardless of its other scores.
    harm_ceiling: Score,
    /// Settings of the meaning gate, which has a classifier model answer questions about each prompt and answer; absent
    /// if there are no questions.
    #[serde(skip_serializing_if = "Option::is_none")]
    meaning: Option<ModerationSettings>,
    /// Risk limits for actions that are taken without human approval.
    autonomy: AutonomyRiskSettings,
    /// Reputation that the sender of a message must have to be accepted.
    trust: TrustSettings,
    /// Policy rules, each of which is a comparison (such as a score against a threshold) that must hold.
    rules: Vec<ConstitutionRule>,
    /// Penalty for a violation, by rule id.
    penalties: BTreeMap<String, Penalty>,
    /// Enforcement settings of each gate profile (the set of gates for one kind of content), by profile name.
    profiles: SettingsByGateProfile,
}

impl From<&Constitution> for ConstitutionResponse {
    fn from(constitution: &Constitution) -> Self {
        let document = constitution.document();
        let penalty = |rule: &ConstitutionRule| (rule.id.clone(), rule.penalty);
        Self {
            version: document.version.clone(),
            digest: constitution.digest().to_string(),
            ihsan_threshold: document.ihsan.threshold,
            ihsan_target: document.ihsan.target,
            snr_threshold: document.snr.threshold,
            harm_ceiling: document.harm.ceiling,
            meaning: document.meaning.clone(),
            autonomy: document.autonomy,
            trust: document.trust,
            rules: document.rules.clone(),
            penalties: document.rules.iter().map(penalty).collect(),
            profiles: document.profiles.clone(),
        }
    }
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

/// Facts about some content (scores, signature, provenance) to check against the constitution's rules. An omitted score
/// counts as unknown.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = ConstitutionCheckRequest, examples(json!({
    "ihsan_score": 0.97,
    "snr_score": 0.9,
    "has_signature": true,
    "has_provenance": true,
})))]
pub(super) struct ConstitutionCheckRequest {
    /// Ihsan (quality) score of the content, 0 to 1.
    #[schema(value_type = Option<Score>)]
    ihsan_score: Option<f64>,
    /// Signal-to-noise score of the content, 0 to 1.
    #[schema(value_type = Option<Score>)]
    snr_score: Option<f64>,
    /// Whether the content has a valid signature. Default: false.
    has_signature: Option<bool>,
    /// Whether the content states its provenance. Default: false.
    has_provenance: Option<bool>,
}

/// Result of checking a content's scores, signature and provenance against the constitution's rules.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ConstitutionChecked)]
pub(super) struct ConstitutionCheckResponse {
    /// Whether the content complies with the constitution (the gate policy); true exactly if `verdict` is `compliant`.
    compliant: bool,
    /// Overall verdict of the rules. If the request omits a value that a rule needs, that rule is indeterminate, never
    /// compliant.
    verdict: ConstitutionVerdict,
    /// Result of each constitution rule that applies to the request.
    checks: Vec<RuleCheck>,
}

/// Checks a content's scores, signature and provenance against the constitution's rules.
///
/// A rule whose input is missing is indeterminate, never compliant.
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
    let facts = ConstitutionRuleInputs {
        ihsan: parse_score("ihsan_score", request.ihsan_score)?,
        snr: parse_score("snr_score", request.snr_score)?,
        has_signature: request.has_signature.unwrap_or(false),
        has_provenance: request.has_provenance.unwrap_or(false),
    };
    let compliance = app.handles.gate_chain.constitution(deadline).await?.check_rules(&facts);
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
