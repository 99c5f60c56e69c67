//! The constitution: the TOML policy file with the thresholds and rules that the gates (content checks) enforce.

pub mod document;

use std::sync::LazyLock;

use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::json;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::constitution::document::{
    Comparator, ConstitutionDocument, ConstitutionRule, ConstitutionRuleMetric, Enforcement,
    GateProfileSettings, Penalty, RuleTarget,
};
use crate::ihsan;
use crate::profile::{Gate, GateProfile};
use crate::score::Score;

/// Built-in constitution (gate policy) in TOML, used when the operator supplies none.
pub const DEFAULT_TOML: &str = include_str!("../../../config/constitution.toml");

/// Maximum size of a constitution file in bytes. A typical one has a few kilobytes.
pub const DOCUMENT_BYTES_MAX: usize = 64 * 1024;

/// A validated, immutable constitution: the thresholds and rules that the gates (content checks) enforce.
#[derive(Clone, Debug, PartialEq)]
pub struct Constitution {
    document: ConstitutionDocument,
    digest: Digest,
    /// Enforcement mode of every gate, indexed by profile and gate.
    enforcements: [[Enforcement; Gate::ALL.len()]; GateProfile::ALL.len()],
    /// Precomputed Ihsan (quality) score, per gate profile, for content that has no metadata and no detected harm.
    safety_only_scores: [Option<Score>; GateProfile::ALL.len()],
}

/// Error from loading a constitution.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConstitutionError {
    /// The document exceeds the size limit.
    #[error(
        "{origin}: the constitution is too large: {bytes} bytes, at most {DOCUMENT_BYTES_MAX} are allowed"
    )]
    TooLong {
        /// Source of the document, such as a file name.
        origin: String,
        /// Document size in bytes.
        bytes: usize,
    },
    /// Invalid TOML, or a missing, unknown or mistyped key.
    #[error("{origin}: {reason}")]
    Parse {
        /// Source of the document, such as a file name.
        origin: String,
        /// Parser message with line and column.
        reason: String,
    },
    /// A value fails validation.
    #[error("{origin}: {key}: {reason}")]
    Value {
        /// Source of the document, such as a file name.
        origin: String,
        /// Path of the invalid TOML key, such as `rules[0].id`.
        key: String,
        /// Explanation of why the value is invalid.
        reason: String,
    },
}

impl Constitution {
    /// Parses and validates a TOML document. `origin` (a file name) appears in errors.
    ///
    /// # Errors
    /// [`ConstitutionError`] with the location and reason if the document is invalid.
    pub fn parse(origin: &str, text: &str) -> Result<Self, ConstitutionError> {
        if text.len() > DOCUMENT_BYTES_MAX {
            return Err(ConstitutionError::TooLong { origin: origin.into(), bytes: text.len() });
        }
        let parse_error =
            |reason: String| ConstitutionError::Parse { origin: origin.into(), reason };
        let document: ConstitutionDocument = toml::from_str(text)
            .map_err(|error| parse_error(error.to_string().trim_end().to_owned()))?;
        document.validate().map_err(|(key, reason)| ConstitutionError::Value {
            origin: origin.into(),
            key,
            reason,
        })?;
        // Neither step can fail for this type: it has only string keys and finite numbers.
        let value =
            serde_json::to_value(&document).map_err(|error| parse_error(error.to_string()))?;
        let canonical =
            json::to_canonical_bytes(&value).map_err(|error| parse_error(error.to_string()))?;
        let enforcements = GateProfile::ALL.map(|profile| {
            let gates = &document.profiles.settings(profile).gates;
            Gate::ALL.map(|gate| gates.get(&gate).copied().unwrap_or(Enforcement::Strict))
        });
        let safety_only_scores = GateProfile::ALL.map(|profile| {
            let settings = document.profiles.settings(profile);
            ihsan::assessment_for_harmless_content()
                .score_if_coverage_met(&settings.must_verify, settings.coverage_min)
                .ok()
        });
        let digest = domain_separated_digest(&canonical);
        Ok(Self { digest, document, enforcements, safety_only_scores })
    }

    /// The constitution's settings as parsed from TOML.
    pub fn document(&self) -> &ConstitutionDocument {
        &self.document
    }

    /// Hash that identifies this constitution in envelopes: domain-separated BLAKE3 of its canonical JSON (RFC 8785).
    pub fn digest(&self) -> Digest {
        self.digest
    }

    /// Document version, such as `1.0.0`.
    pub fn version(&self) -> &str {
        &self.document.version
    }

    /// Minimum Ihsan (quality) score that content needs to pass the Ihsan gate.
    pub fn ihsan_threshold(&self) -> Score {
        self.document.ihsan.threshold
    }

    /// Minimum signal-to-noise score that content needs to pass the SNR gate.
    pub fn snr_threshold(&self) -> Score {
        self.document.snr.threshold
    }

    /// Highest harm score (secrets, personal data, prompt injection) that passes the harm gate.
    pub fn harm_score_max(&self) -> Score {
        self.document.harm.ceiling
    }

    /// The constitution's threshold rules, in file order.
    pub fn rules(&self) -> &[ConstitutionRule] {
        &self.document.rules
    }

    /// Enforcement modes and Ihsan (quality score) requirements of the gate set `profile`.
    pub fn profile_settings(&self, profile: GateProfile) -> &GateProfileSettings {
        self.document.profiles.settings(profile)
    }

    /// Enforcement mode of `gate` in `profile`. Strict for a gate that is not in the profile.
    pub fn enforcement(&self, profile: GateProfile, gate: Gate) -> Enforcement {
        self.enforcements[profile as usize][gate as usize]
    }

    /// Returns the precomputed Ihsan (quality) score for content that has no metadata and no detected harm, so that
    /// only its safety can be rated. `None` if `profile` does not accept a score based on safety alone.
    pub fn safety_only_ihsan_score(&self, profile: GateProfile) -> Option<Score> {
        self.safety_only_scores[profile as usize]
    }

    /// Returns the penalties, such as a loss of trust, for a sender whose content fails the check `gate` in the gate
    /// set `profile`. Only rules with strict enforcement impose penalties.
    pub fn penalties(&self, profile: GateProfile, gate: Gate) -> impl Iterator<Item = Penalty> {
        let target_and_metric = rule_target(profile).zip(rule_metric_for_gate(gate));
        self.rules()
            .iter()
            .filter(move |rule| target_and_metric == Some((rule.target, rule.metric)))
            .filter(|rule| rule.enforcement == Enforcement::Strict)
            .map(|rule| rule.penalty)
    }

    /// Returns the first enforced (strict) rule on the minimum share of votes that `votes` out of `validators` does not
    /// satisfy; `None` if there are enough votes.
    pub fn first_violated_quorum_rule(
        &self,
        votes: usize,
        validators: usize,
    ) -> Option<&ConstitutionRule> {
        // Counts are a few hundred at most, so they are exact as doubles.
        #[expect(clippy::cast_precision_loss, reason = "vote counts are small")]
        let share = votes as f64 / validators.max(1) as f64;
        let share = Score::try_from(share.min(1.0)).unwrap_or(Score::ZERO);
        self.rules().iter().find(|rule| {
            rule.target == RuleTarget::Proposal
                && rule.metric == ConstitutionRuleMetric::Quorum
                && rule.enforcement == Enforcement::Strict
                && !rule.comparator.holds(share, rule.threshold)
        })
    }

    /// Checks that this constitution may replace `previous`: it has a higher version or is identical.
    ///
    /// # Errors
    /// [`ConstitutionError::Value`] with both versions.
    pub fn check_upgrade_from(
        &self,
        previous: &Self,
        file_name: &str,
    ) -> Result<(), ConstitutionError> {
        if self.digest == previous.digest || self.version_numbers() > previous.version_numbers() {
            return Ok(());
        }
        let (new, old) = (self.version(), previous.version());
        Err(ConstitutionError::Value {
            origin: file_name.into(),
            key: "version".into(),
            reason: format!("is {new}, but must be higher than {old} because the document changed"),
        })
    }

    fn version_numbers(&self) -> Vec<u16> {
        self.version().split('.').filter_map(|number| number.parse().ok()).collect()
    }

    /// Evaluates the rules that target model output or envelopes, using the scores and flags in `inputs`.
    ///
    /// If a rule's input is missing, the overall verdict cannot be `Compliant`. Rules about consensus proposals are not
    /// evaluated here, but when votes are counted.
    pub fn check_rules(&self, inputs: &ConstitutionRuleInputs) -> ComplianceReport {
        let mut checks = Vec::with_capacity(self.document.rules.len());
        let mut verdict = ConstitutionVerdict::Compliant;
        for rule in &self.document.rules {
            if !matches!(rule.target, RuleTarget::Output | RuleTarget::Envelope) {
                continue;
            }
            let value = match rule.metric {
                ConstitutionRuleMetric::Ihsan => inputs.ihsan,
                ConstitutionRuleMetric::Snr => inputs.snr,
                ConstitutionRuleMetric::Signature => Some(bool_to_score(inputs.has_signature)),
                ConstitutionRuleMetric::Provenance => Some(bool_to_score(inputs.has_provenance)),
                ConstitutionRuleMetric::Harm | ConstitutionRuleMetric::Quorum => None,
            };
            let passed = value.map(|value| rule.comparator.holds(value, rule.threshold));
            verdict = match passed {
                Some(false) if rule.enforcement == Enforcement::Strict => {
                    ConstitutionVerdict::Violation
                }
                None if verdict == ConstitutionVerdict::Compliant => {
                    ConstitutionVerdict::Indeterminate
                }
                _ => verdict,
            };
            checks.push(RuleCheck {
                rule: rule.id.clone(),
                passed,
                value,
                threshold: rule.threshold,
                comparator: rule.comparator,
                enforcement: rule.enforcement,
            });
        }
        // Compliance requires at least one evaluated rule.
        if checks.is_empty() {
            verdict = ConstitutionVerdict::Indeterminate;
        }
        ComplianceReport { verdict, checks }
    }
}

/// The built-in constitution; a test checks that it is valid.
impl Default for Constitution {
    fn default() -> Self {
        static DEFAULT: LazyLock<Constitution> = LazyLock::new(|| {
            #[expect(clippy::expect_used, reason = "the text is compiled in and tested")]
            Constitution::parse("the default constitution", DEFAULT_TOML).expect("is valid")
        });
        DEFAULT.clone()
    }
}

/// Returns the `target` value of the policy rules that apply to content checked under `profile`. Returns `None` for ad
/// hoc API checks, which have no sender to penalize.
fn rule_target(profile: GateProfile) -> Option<RuleTarget> {
    match profile {
        GateProfile::Check => None,
        GateProfile::PeerMessage => Some(RuleTarget::Message),
        GateProfile::InferenceInput => Some(RuleTarget::Input),
        GateProfile::InferenceOutput => Some(RuleTarget::Output),
        GateProfile::Proposal => Some(RuleTarget::Proposal),
    }
}

/// Returns the `metric` value by which policy rules refer to the result of the check `gate`; `None` if rules cannot
/// refer to it.
fn rule_metric_for_gate(gate: Gate) -> Option<ConstitutionRuleMetric> {
    match gate {
        Gate::Harm => Some(ConstitutionRuleMetric::Harm),
        Gate::Ihsan => Some(ConstitutionRuleMetric::Ihsan),
        Gate::Snr => Some(ConstitutionRuleMetric::Snr),
        Gate::Signature => Some(ConstitutionRuleMetric::Signature),
        Gate::Schema | Gate::Rate | Gate::Fate | Gate::Meaning => None,
    }
}

fn bool_to_score(condition: bool) -> Score {
    if condition { Score::ONE } else { Score::ZERO }
}

/// Scores and properties of a piece of content, which the constitution's rules compare with their thresholds.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct ConstitutionRuleInputs {
    /// Ihsan (quality) score of the content, if known.
    pub ihsan: Option<Score>,
    /// The signal-to-noise score, if there is one.
    pub snr: Option<Score>,
    /// Whether the content is signed.
    pub has_signature: bool,
    /// Whether the content declares its provenance: the envelopes that it derives from.
    pub has_provenance: bool,
}

/// Overall result of checking content against the constitution's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Verdict)]
pub enum ConstitutionVerdict {
    /// All strict rules pass and no input is missing.
    Compliant,
    /// A strict rule is violated.
    Violation,
    /// No strict rule is violated, but an input is missing or no rule applies.
    Indeterminate,
}

impl ConstitutionVerdict {
    /// Lower-case name of the verdict, as used in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Compliant => "compliant",
            Self::Violation => "violation",
            Self::Indeterminate => "indeterminate",
        }
    }
}

/// Result of checking content against one constitution rule.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct RuleCheck {
    /// The rule's id.
    pub rule: String,
    /// Whether the rule passed; `None` if its input is missing.
    #[schema(required)]
    pub passed: Option<bool>,
    /// Value of the rule's metric that was compared with the threshold; null if it is unknown.
    #[schema(required)]
    pub value: Option<Score>,
    /// The rule's threshold.
    pub threshold: Score,
    /// Operator with which the value is compared to the threshold.
    pub comparator: Comparator,
    /// Effect of violating the rule: reject, warn or only count.
    pub enforcement: Enforcement,
}

/// Result of checking content against the constitution's rules: the overall verdict and each rule's outcome.
#[derive(Clone, Debug, PartialEq)]
pub struct ComplianceReport {
    /// Whether the content complies with the rules as a whole.
    pub verdict: ConstitutionVerdict,
    /// Per-rule results.
    pub checks: Vec<RuleCheck>,
}

#[cfg(test)]
mod tests;
