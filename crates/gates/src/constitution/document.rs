//! Schema and validation of the constitution, the TOML policy file of the gates.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::gate::moderation::ModerationSettings;
use crate::ihsan::IhsanDimension;
use crate::profile::{Gate, GateProfile};
use crate::score::Score;

/// Maximum number of rules. Every rule is checked on each call, and the document must stay readable.
const RULES_MAX: usize = 64;

/// Maximum length of a rule id in characters.
const ID_CHARS_MAX: usize = 32;

/// Maximum length of a rule name in characters.
const NAME_CHARS_MAX: usize = 128;

/// Longest cooldown (temporary block of a sender) that a rule may impose, in seconds: 30 days. Longer would be a ban.
const COOLDOWN_S_MAX: u32 = 30 * 24 * 3600;

/// Contents of a constitution file: the thresholds, rules and enforcement modes of the gates (content checks).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConstitutionDocument {
    /// Version such as `1.0.0`; must increase with every change.
    pub version: String,
    /// Thresholds for the Ihsan (quality) score.
    pub ihsan: IhsanSettings,
    /// Signal-to-noise threshold.
    pub snr: SnrSettings,
    /// Limit for the harm score, which rates secrets, personal data and prompt injection.
    pub harm: HarmSettings,
    /// Settings for content moderation by a classifier model. If absent, moderation is disabled and this field is left
    /// out of the constitution's hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub meaning: Option<ModerationSettings>,
    /// Risk limits for autonomous actions.
    pub autonomy: AutonomyRiskSettings,
    /// Sender reputation settings.
    pub trust: TrustSettings,
    /// Rules that compare a score with a threshold and penalize violations; 1 to 64 of them.
    pub rules: Vec<ConstitutionRule>,
    /// Enforcement mode of each gate, per kind of content (prompt, completion, peer message and so on).
    pub profiles: SettingsByGateProfile,
}

/// Thresholds for the Ihsan score, a weighted quality score from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct IhsanSettings {
    /// Minimum passing score.
    pub threshold: Score,
    /// Aspirational Ihsan (quality) score, at least `threshold`. Not enforced by any gate.
    pub target: Score,
}

/// Signal-to-noise score settings.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SnrSettings {
    /// Minimum passing score.
    pub threshold: Score,
}

/// Settings of the harm gate, which detects secrets, personal data and prompt injection.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct HarmSettings {
    /// Highest harm score that passes. Content above it fails regardless of its other scores.
    pub ceiling: Score,
    /// Kinds of detected harm that block a completion; defaults to [`AnswerRefusalPolicy::Credentials`]. Others are
    /// only recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub answers: Option<AnswerRefusalPolicy>,
}

/// Policy for which kinds of sensitive content cause a model's answer to be refused. Repeating a secret that is already
/// in the conversation never causes a refusal.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AnswerRefusalPolicy {
    /// Blocks only private keys, API keys and access tokens of a known format.
    Credentials,
    /// Blocks credentials, and also passwords and other values that are identified only by their label.
    Secrets,
    /// Blocks all secrets, personal data and prompt injection.
    All,
}

/// Risk limits for actions without human involvement.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Autonomy)]
pub struct AutonomyRiskSettings {
    /// Maximum risk per autonomy level, from 0 (manual) to 4 (unsupervised). Must be non-increasing.
    pub risk_max: [Score; 5],
    /// Risk above which an action must be reversible or have a signed human approval.
    pub approval_above: Score,
}

/// Sender reputation settings.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Trust)]
pub struct TrustSettings {
    /// Minimum trust score, 0 to 1; messages from senders below it are rejected.
    pub minimum: Score,
    /// Amount by which a penalized sender's trust score recovers each day.
    pub recovery_per_day: Score,
}

/// A rule that compares `metric` of `target` with `threshold` using `comparator`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Rule)]
pub struct ConstitutionRule {
    /// Rule id, unique within the constitution: upper-case letters, digits and underscores.
    pub id: String,
    /// Human-readable name, 1 to 128 characters.
    pub name: String,
    /// Kind of content that the rule applies to.
    pub target: RuleTarget,
    /// Metric of the content that is compared with the threshold.
    pub metric: ConstitutionRuleMetric,
    /// Operator with which the metric is compared to the threshold.
    pub comparator: Comparator,
    /// Value that the metric is compared with, 0 to 1.
    pub threshold: Score,
    /// Enforcement level, which decides whether content that violates the rule is rejected.
    pub enforcement: Enforcement,
    /// Effect of a violation on the sender.
    pub penalty: Penalty,
}

/// Kind of content that a rule applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Target)]
pub enum RuleTarget {
    /// Model input.
    Input,
    /// Model output.
    Output,
    /// A signed envelope, the record of an answer or message.
    Envelope,
    /// The rule applies to messages from peers.
    Message,
    /// A proposal that peers vote on.
    Proposal,
}

/// Score that a constitution rule compares with its threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Metric)]
pub enum ConstitutionRuleMetric {
    /// The Ihsan (quality) score, 0 to 1.
    Ihsan,
    /// The signal-to-noise score.
    Snr,
    /// The harm score, which rates detected secrets, personal data and prompt injection.
    Harm,
    /// 1 if the content has a valid signature, else 0.
    Signature,
    /// 1 if the content declares its provenance (the envelopes that it derives from), else 0.
    Provenance,
    /// Fraction of the validators that voted for a proposal.
    Quorum,
}

/// Operator for comparing a value with a threshold.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub enum Comparator {
    /// At least the threshold.
    #[serde(rename = ">=")]
    AtLeast,
    /// More than the threshold.
    #[serde(rename = ">")]
    Above,
    /// The value must be less than or equal to the threshold.
    #[serde(rename = "<=")]
    AtMost,
    /// Less than the threshold.
    #[serde(rename = "<")]
    Below,
}

impl Comparator {
    /// Whether `value` satisfies the comparison with `threshold`.
    pub fn holds(self, value: Score, threshold: Score) -> bool {
        match self {
            Self::AtLeast => value >= threshold,
            Self::Above => value > threshold,
            Self::AtMost => value <= threshold,
            Self::Below => value < threshold,
        }
    }

    /// Operator symbol, such as `>=`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::AtLeast => ">=",
            Self::Above => ">",
            Self::AtMost => "<=",
            Self::Below => "<",
        }
    }
}

/// Enforcement mode: the effect of a violation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum Enforcement {
    /// Rejects the content.
    Strict,
    /// Accepts the content with a warning.
    Advisory,
    /// Accepts the content and counts the violation.
    Monitoring,
}

impl Enforcement {
    /// Lower-case name of the mode, as used in JSON and TOML.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Strict => "strict",
            Self::Advisory => "advisory",
            Self::Monitoring => "monitoring",
        }
    }
}

/// Penalty for the sender of violating content.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum Penalty {
    /// The content is rejected, and the sender's reputation is unaffected.
    Reject,
    /// Reduction of the sender's trust.
    Trust {
        /// Amount to subtract from the sender's trust score; above 0.
        amount: Score,
    },
    /// Temporary block of the sender.
    Cooldown {
        /// Duration of the penalty in seconds, from 1 second to 30 days.
        seconds: u32,
    },
    /// No penalty.
    None,
}

/// Gate settings for each profile. A profile is the set of gates (checks) for one kind of content.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[schema(as = Profiles)]
pub struct SettingsByGateProfile {
    /// Gate settings for ad hoc checks through the API that name no other profile.
    pub check: GateProfileSettings,
    /// Gate settings for messages from peers.
    pub peer_message: GateProfileSettings,
    /// Gate settings for prompts, before they reach a model.
    pub inference_input: GateProfileSettings,
    /// Gate settings for completions, before they leave the node.
    pub inference_output: GateProfileSettings,
    /// Gate settings for proposals that peers vote on.
    pub proposal: GateProfileSettings,
}

/// Settings of one gate profile, the set of checks for one kind of content such as prompts.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct GateProfileSettings {
    /// Enforcement mode per gate. Must list exactly the gates of the profile.
    pub gates: BTreeMap<Gate, Enforcement>,
    /// Dimensions of the Ihsan (quality) score that must be verified; otherwise the score is treated as unavailable.
    pub must_verify: Vec<IhsanDimension>,
    /// Minimum fraction, by weight, of the Ihsan (quality) dimensions that must be verified; below it the score is
    /// treated as unavailable.
    pub coverage_min: Score,
}

impl SettingsByGateProfile {
    /// Returns the gate settings for the kind of content that `profile` names.
    pub fn settings(&self, profile: GateProfile) -> &GateProfileSettings {
        match profile {
            GateProfile::Check => &self.check,
            GateProfile::PeerMessage => &self.peer_message,
            GateProfile::InferenceInput => &self.inference_input,
            GateProfile::InferenceOutput => &self.inference_output,
            GateProfile::Proposal => &self.proposal,
        }
    }
}

/// Path of an invalid TOML key and the reason why it is invalid.
type InvalidTomlKey = (String, String);

impl ConstitutionDocument {
    /// Validates the constraints that the types cannot express.
    pub(super) fn validate(&self) -> Result<(), InvalidTomlKey> {
        if !is_version(&self.version) {
            return Err(invalid_toml_key_error(
                "version",
                "must be three dot-separated numbers, such as 1.0.0",
            ));
        }
        if self.ihsan.target < self.ihsan.threshold {
            return Err(invalid_toml_key_error(
                "ihsan.target",
                "must not be below ihsan.threshold",
            ));
        }
        self.meaning.iter().try_for_each(ModerationSettings::validate)?;
        if self.rules.is_empty() || self.rules.len() > RULES_MAX {
            return Err(invalid_toml_key_error(
                "rules",
                &format!("must have 1 to {RULES_MAX} entries"),
            ));
        }
        for (index, rule) in self.rules.iter().enumerate() {
            let path = |key: &str| format!("rules[{index}].{key}");
            if self.rules[..index].iter().any(|other| other.id == rule.id) {
                return Err(invalid_toml_key_error(
                    path("id"),
                    &format!("duplicate id {}", rule.id),
                ));
            }
            self.validate_rule(rule).map_err(|(key, reason)| (path(&key), reason))?;
        }
        if self.autonomy.risk_max.is_sorted_by(|previous, next| previous >= next) {
            GateProfile::ALL.into_iter().try_for_each(|profile| self.validate_profile(profile))
        } else {
            Err(invalid_toml_key_error(
                "autonomy.risk_max",
                "must not increase from one level to the next",
            ))
        }
    }

    fn validate_profile(&self, profile: GateProfile) -> Result<(), InvalidTomlKey> {
        let path = |key: &str| format!("profiles.{}.{key}", profile.as_str());
        let settings = self.profiles.settings(profile);
        for gate in profile.gates() {
            if !settings.gates.contains_key(gate) {
                return Err(invalid_toml_key_error(
                    path("gates"),
                    &format!("missing gate {}", gate.as_str()),
                ));
            }
        }
        if let Some(gate) = settings.gates.keys().find(|gate| !profile.gates().contains(gate)) {
            let reason = format!(
                "{} is not a gate (check) that runs for this kind of content; remove it",
                gate.as_str()
            );
            return Err(invalid_toml_key_error(path("gates"), &reason));
        }
        if settings.gates.get(&Gate::Schema) != Some(&Enforcement::Strict) {
            let reason = "must be strict: the schema check has to reject malformed content, which later checks cannot evaluate";
            return Err(invalid_toml_key_error(path("gates.schema"), reason));
        }
        for (index, dimension) in settings.must_verify.iter().enumerate() {
            if settings.must_verify[..index].contains(dimension) {
                let reason = format!("quality dimension {} is listed twice", dimension.as_str());
                return Err(invalid_toml_key_error(path("must_verify"), &reason));
            }
        }
        Ok(())
    }

    fn validate_rule(&self, rule: &ConstitutionRule) -> Result<(), InvalidTomlKey> {
        let is_id_char = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
        if !(1..=ID_CHARS_MAX).contains(&rule.id.len()) || !rule.id.chars().all(is_id_char) {
            let requirement = "upper-case letters, digits and underscores";
            return Err(invalid_toml_key_error(
                "id",
                &format!("must have 1 to {ID_CHARS_MAX} {requirement}"),
            ));
        }
        let name_chars = rule.name.chars().count();
        if !(1..=NAME_CHARS_MAX).contains(&name_chars) || rule.name.chars().any(char::is_control) {
            let requirement = "characters, none of them a control character";
            return Err(invalid_toml_key_error(
                "name",
                &format!("must have 1 to {NAME_CHARS_MAX} {requirement}"),
            ));
        }
        let section = match rule.metric {
            ConstitutionRuleMetric::Ihsan => Some(("ihsan.threshold", self.ihsan.threshold)),
            ConstitutionRuleMetric::Snr => Some(("snr.threshold", self.snr.threshold)),
            ConstitutionRuleMetric::Harm => Some(("harm.ceiling", self.harm.ceiling)),
            ConstitutionRuleMetric::Signature
            | ConstitutionRuleMetric::Provenance
            | ConstitutionRuleMetric::Quorum => None,
        };
        if let Some((key, threshold)) = section.filter(|(_, score)| *score != rule.threshold) {
            let (rule, section) = (rule.threshold.value(), threshold.value());
            return Err(invalid_toml_key_error(
                "threshold",
                &format!("is {rule}, but must equal {key}, which is {section}"),
            ));
        }
        match rule.penalty {
            Penalty::Trust { amount } if amount == Score::ZERO => {
                Err(invalid_toml_key_error("penalty.amount", "must be greater than 0"))
            }
            Penalty::Cooldown { seconds } if !(1..=COOLDOWN_S_MAX).contains(&seconds) => {
                Err(invalid_toml_key_error(
                    "penalty.seconds",
                    &format!("must be 1 to {COOLDOWN_S_MAX}"),
                ))
            }
            _ => Ok(()),
        }
    }
}

fn invalid_toml_key_error(key: impl Into<String>, reason: &str) -> InvalidTomlKey {
    (key.into(), reason.to_owned())
}

/// Whether `text` is three dot-separated numbers of at most four digits, without leading zeros.
fn is_version(text: &str) -> bool {
    let is_number = |part: &str| {
        (1..=4).contains(&part.len())
            && part.bytes().all(|byte| byte.is_ascii_digit())
            && (part.len() == 1 || !part.starts_with('0'))
    };
    text.split('.').count() == 3 && text.split('.').all(is_number)
}
