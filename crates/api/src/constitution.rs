//! The policy that the gates enforce: `/api/v1/constitution`.

use std::collections::BTreeMap;

use bizra_gates::constitution::document::{
    AutonomyRiskSettings, ConstitutionRule, Penalty, SettingsByGateProfile, TrustSettings,
};
use bizra_gates::constitution::{Constitution, ConstitutionVerdict, RuleCheck};
use bizra_gates::gate::moderation::ModerationSettings;
use bizra_gates::score::Score;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schema::DigestHex;

/// The active constitution: the policy that the gates enforce.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Constitution)]
pub struct ConstitutionResponse {
    /// Version as `MAJOR.MINOR.PATCH`, increased with every change.
    #[schema(pattern = "^[0-9]+\\.[0-9]+\\.[0-9]+$", example = "1.0.0")]
    pub version: String,
    /// Digest of the constitution, which each signed envelope records to identify the policy in force.
    #[schema(value_type = DigestHex)]
    pub digest: String,
    /// Minimum Ihsan (quality) score, 0 to 1, that content needs to pass.
    pub ihsan_threshold: Score,
    /// Ihsan (quality) score to aim for, 0 to 1.
    pub ihsan_target: Score,
    /// Minimum signal-to-noise score (substance versus filler), 0 to 1, that a text needs to pass.
    pub snr_threshold: Score,
    /// Maximum harm score to pass. Content with a higher score fails, regardless of its other scores.
    pub harm_ceiling: Score,
    /// Content moderation settings (the "meaning" gate): questions that a classifier model evaluates for each prompt
    /// and response. Absent if none are configured.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub meaning: Option<ModerationSettings>,
    /// Risk limits for actions that are taken without human approval.
    pub autonomy: AutonomyRiskSettings,
    /// Reputation that the sender of a message must have to be accepted.
    pub trust: TrustSettings,
    /// Policy rules, each of which is a comparison (such as a score against a threshold) that must hold.
    pub rules: Vec<ConstitutionRule>,
    /// Penalty for a violation, by rule id.
    pub penalties: BTreeMap<String, Penalty>,
    /// Enforcement settings of each gate profile (the set of gates for one kind of content), by profile name.
    pub profiles: SettingsByGateProfile,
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

/// Facts about some content (scores, signature, provenance) to check against the constitution's rules. An omitted score
/// counts as unknown.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = ConstitutionCheckRequest, examples(json!({
    "ihsan_score": 0.97,
    "snr_score": 0.9,
    "has_signature": true,
    "has_provenance": true,
})))]
pub struct ConstitutionCheckRequest {
    /// Ihsan (quality) score of the content, 0 to 1.
    #[schema(value_type = Option<Score>)]
    pub ihsan_score: Option<f64>,
    /// Signal-to-noise score of the content, 0 to 1.
    #[schema(value_type = Option<Score>)]
    pub snr_score: Option<f64>,
    /// Whether the content has a valid signature. Default: false.
    pub has_signature: Option<bool>,
    /// Whether the content states its provenance. Default: false.
    pub has_provenance: Option<bool>,
}

/// Result of checking a content's scores, signature and provenance against the constitution's rules.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ConstitutionChecked)]
pub struct ConstitutionCheckResponse {
    /// Whether the content complies with the constitution (the gate policy); true exactly if `verdict` is `compliant`.
    pub compliant: bool,
    /// Overall verdict of the rules. If the request omits a value that a rule needs, that rule is indeterminate, never
    /// compliant.
    pub verdict: ConstitutionVerdict,
    /// Result of each constitution rule that applies to the request.
    pub checks: Vec<RuleCheck>,
}
