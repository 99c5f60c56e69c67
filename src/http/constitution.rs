//! What the gates enforce, and what it says of given facts.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use bizra_gates::constitution::document::{
    AutonomyTerms, ConstitutionRule, Penalty, Profiles, TrustTerms,
};
use bizra_gates::constitution::{Constitution, ConstitutionCheck, RuleCheck, RulesVerdict};
use bizra_gates::gate::meaning::MeaningTerms;
use bizra_gates::score::Score;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use utoipa_axum::routes;

use crate::http::app::{App, RequestDeadline};
use crate::http::body::Body;
use crate::http::error::ApiError;
use crate::http::openapi::forms::DigestHex;
use crate::http::router::{Class, RateLimit, RouteGroup, TimeLimit, group};

pub(super) fn routes() -> Vec<RouteGroup> {
    vec![
        group(Class::Read, RateLimit::Read, TimeLimit::Request, [routes!(show), routes!(check)]),
        group(Class::Privileged, RateLimit::Privileged, TimeLimit::Request, [routes!(reload)]),
    ]
}

/// What is enforced.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Constitution)]
pub(super) struct Shown {
    /// Three numbers with dots, raised with every change.
    #[schema(pattern = "^[0-9]+\\.[0-9]+\\.[0-9]+$", example = "1.0.0")]
    version: String,
    /// What proofs name it by.
    #[schema(value_type = DigestHex)]
    digest: String,
    /// The least Ihsan score that passes.
    ihsan_threshold: Score,
    /// The Ihsan score to strive for.
    ihsan_target: Score,
    /// The least signal-to-noise score that passes.
    snr_threshold: Score,
    /// The most harm that passes. More is a veto, whatever the other scores.
    harm_ceiling: Score,
    /// What a decision model is asked about prompts and answers; absent if nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    meaning: Option<MeaningTerms>,
    /// What may be done without a person.
    autonomy: AutonomyTerms,
    /// What is asked of the standing of a sender.
    trust: TrustTerms,
    /// What is compared with what.
    rules: Vec<ConstitutionRule>,
    /// What a breach costs, by the rule's id.
    penalties: BTreeMap<String, Penalty>,
    /// How gates are enforced, by the profile's name.
    profiles: Profiles,
}

impl From<&Constitution> for Shown {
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

/// Shows what is enforced.
///
/// The constitution in force: thresholds, rules, penalties and profiles.
#[utoipa::path(get, path = "/api/v1/constitution", responses((status = 200, body = Shown)))]
pub(super) async fn show(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<Shown>, ApiError> {
    let constitution = app.handles.gate_chain.constitution(deadline).await?;
    Ok(Json(Shown::from(&*constitution)))
}

/// Reads the constitution's file again.
///
/// A changed file comes into force if it is valid and its version is higher. Answers with what is in
/// force afterwards.
#[utoipa::path(
    post,
    path = "/api/v1/constitution/reload",
    responses(
        (status = 200, body = Shown),
        (status = 409, description = "The constitution is the built-in one, or its file cannot be \
                                      read or is not valid; the former one stays in force."),
    ),
)]
pub(super) async fn reload(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
) -> Result<Json<Shown>, ApiError> {
    let constitution = app.handles.gate_chain.reload(deadline).await??;
    Ok(Json(Shown::from(&*constitution)))
}

/// Facts to judge. What is not given is not known.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = ConstitutionCheckRequest, examples(json!({
    "ihsan_score": 0.97,
    "snr_score": 0.9,
    "has_signature": true,
    "has_provenance": true,
})))]
pub(super) struct ConstitutionCheckRequest {
    /// The Ihsan score.
    #[schema(value_type = Option<Score>)]
    ihsan_score: Option<f64>,
    /// The signal-to-noise score.
    #[schema(value_type = Option<Score>)]
    snr_score: Option<f64>,
    /// Whether there is a valid signature; no unless told otherwise.
    has_signature: Option<bool>,
    /// Whether its origin is stated; no unless told otherwise.
    has_provenance: Option<bool>,
}

/// What the rules say.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ConstitutionChecked)]
pub(super) struct ConstitutionChecked {
    /// Whether the verdict is `compliant`.
    compliant: bool,
    /// Missing facts are indeterminate, never compliant.
    verdict: RulesVerdict,
    /// What each rule says that these facts concern.
    checks: Vec<RuleCheck>,
}

/// Judges given facts by the rules.
///
/// Missing facts are indeterminate, never compliant.
#[utoipa::path(
    post,
    path = "/api/v1/constitution/check",
    request_body = ConstitutionCheckRequest,
    responses((status = 200, body = ConstitutionChecked)),
)]
pub(super) async fn check(
    State(app): State<App>,
    RequestDeadline(deadline): RequestDeadline,
    Body(request): Body<ConstitutionCheckRequest>,
) -> Result<Json<ConstitutionChecked>, ApiError> {
    let facts = ConstitutionCheck {
        ihsan: score("ihsan_score", request.ihsan_score)?,
        snr: score("snr_score", request.snr_score)?,
        has_signature: request.has_signature.unwrap_or(false),
        has_provenance: request.has_provenance.unwrap_or(false),
    };
    let compliance = app.handles.gate_chain.constitution(deadline).await?.check(&facts);
    Ok(Json(ConstitutionChecked {
        compliant: compliance.verdict == RulesVerdict::Compliant,
        verdict: compliance.verdict,
        checks: compliance.checks,
    }))
}

/// A score as it came, if it came.
///
/// # Errors
/// 400 for a number that is no score.
pub(super) fn score(name: &str, given: Option<f64>) -> Result<Option<Score>, ApiError> {
    given.map(Score::try_from).transpose().map_err(|error| {
        ApiError::invalid("INVALID_SCORE", error.to_string()).with_details(format!("$.{name}"))
    })
}
