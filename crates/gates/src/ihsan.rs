//! The Ihsan score: a quality score over eight dimensions, each either verified with a value and evidence, or
//! unverified.
//!
//! The score is the weighted mean of the verified dimensions, and coverage is their share of the total weight. Missing
//! values are never imputed. Three dimensions have no verifier in this node and are always unverified.

pub mod contract;
mod coverage_error;
mod verify;

use serde::ser::SerializeMap;
use serde::{Deserialize, Serialize, Serializer};
use serde_json::Value;
use utoipa::ToSchema;

use crate::harm::HarmReport;
use crate::ihsan::contract::OutputConstraint;
pub use crate::ihsan::coverage_error::TooFewVerifiedDimensions;
pub use crate::ihsan::verify::{
    IhsanDimensionEvidence, PROVIDERS_MAX, RESPONSES_MIN, UnscoredDimensionReason,
};
use crate::score::Score;

/// Name that identifies the Ihsan (quality) scorer in gate receipts.
pub const SCORER: &str = "ihsan-local";

/// Version of the Ihsan (quality) scorer. Increment it with any code change that can alter a score.
pub const VERSION: &str = "1";

/// Sum of the weights of all eight quality dimensions.
const WEIGHT_TOTAL: u32 = 100;

/// One of the eight aspects of quality, such as correctness or safety, that make up the Ihsan score.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Dimension)]
pub enum IhsanDimension {
    /// The output satisfies its declared constraints, such as format and length.
    Correctness,
    /// No secrets, personal data or prompt injection are detected.
    Safety,
    /// The output helps the user. This node cannot verify that, as it would need a judge model.
    UserBenefit,
    /// Resource usage is within budget.
    Efficiency,
    /// The output is signed and its provenance is known.
    Auditability,
    /// Recent requests are spread evenly over the model providers.
    AntiCentralization,
    /// The output is stable under small input changes. This node cannot verify that, as it would need several
    /// generations.
    Robustness,
    /// People are treated equally. This node cannot verify that, as it would need counterfactual generations.
    AdlFairness,
}

impl IhsanDimension {
    /// All eight quality dimensions in declaration order.
    pub const ALL: [Self; 8] = [
        Self::Correctness,
        Self::Safety,
        Self::UserBenefit,
        Self::Efficiency,
        Self::Auditability,
        Self::AntiCentralization,
        Self::Robustness,
        Self::AdlFairness,
    ];

    /// Snake-case name of the dimension, as used in JSON and in the constitution (policy file).
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Correctness => "correctness",
            Self::Safety => "safety",
            Self::UserBenefit => "user_benefit",
            Self::Efficiency => "efficiency",
            Self::Auditability => "auditability",
            Self::AntiCentralization => "anti_centralization",
            Self::Robustness => "robustness",
            Self::AdlFairness => "adl_fairness",
        }
    }

    /// Parses a dimension from its snake-case name, such as `user_benefit`.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|dimension| dimension.as_str() == name)
    }

    /// Weight of this dimension in the overall quality score, in percent; the weights sum to 100.
    pub const fn weight_percent(self) -> u32 {
        match self {
            Self::Correctness | Self::Safety => 22,
            Self::UserBenefit => 14,
            Self::Efficiency | Self::Auditability => 12,
            Self::AntiCentralization => 8,
            Self::Robustness => 6,
            Self::AdlFairness => 4,
        }
    }
}

/// Known properties of a response, from which its Ihsan (quality) score is computed. Unknown ones are omitted, never
/// guessed.
#[derive(Clone, Copy, Debug, Default)]
pub struct IhsanInputs<'a> {
    /// Response text, which is checked against the constraints in `contract`.
    pub text: Option<&'a str>,
    /// Token count reported by the model.
    pub tokens: Option<u64>,
    /// Result of harm detection.
    pub harm: Option<&'a HarmReport>,
    /// Declared constraints on the response, such as format and length. If empty, correctness cannot be scored.
    pub contract: &'a [OutputConstraint],
    /// Limits and actual usage of tokens, characters or time. If empty, efficiency cannot be scored.
    pub budgets: &'a [ResourceBudgetUsage],
    /// Result of signature verification; `None` if not checked.
    pub signature: Option<bool>,
    /// Number of parent envelopes that the response cites, and how many of them this node has.
    pub provenance: Option<ParentEnvelopeCounts>,
    /// Number of recent responses per model provider, including providers that served none. With `None` or fewer than
    /// two providers, the anti-centralization dimension cannot be scored.
    pub provider_counts: Option<&'a [u64]>,
}

/// Allowed and actual usage of one resource (tokens, characters or latency) for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceBudgetUsage {
    /// Measured resource (tokens, characters or latency), which determines the unit of `used` and `allowed`.
    pub resource: ResponseUsageMetric,
    /// Amount of the resource that the response used, in the resource's unit.
    pub used: u64,
    /// Amount of the resource that the response may use, in the resource's unit.
    pub allowed: u64,
}

/// Resource whose usage by a response is compared with a budget: tokens, characters or latency.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum ResponseUsageMetric {
    /// Tokens as counted by the model.
    Tokens,
    /// Characters of text.
    Chars,
    /// End-to-end latency in milliseconds.
    LatencyMs,
}

impl ResponseUsageMetric {
    /// Snake-case name of the resource, as used in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Tokens => "tokens",
            Self::Chars => "chars",
            Self::LatencyMs => "latency_ms",
        }
    }
}

/// Number of parent envelopes (signed records that the content derives from) that are cited, and how many this node
/// has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ParentEnvelopeCounts {
    /// Number of cited parent envelopes that this node has, with a matching hash.
    pub resolved: u64,
    /// Number of parent envelopes that the content cites. Zero is valid.
    pub total: u64,
}

/// Per-dimension results of the Ihsan (quality) score: a value with evidence, or the reason why there is none.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct IhsanAssessment {
    results: [Result<(Score, IhsanDimensionEvidence), UnscoredDimensionReason>; 8],
}

/// Scores a response on each of the eight Ihsan (quality) dimensions for which `inputs` has the required data.
pub fn assess_dimensions(inputs: &IhsanInputs<'_>) -> IhsanAssessment {
    IhsanAssessment {
        results: IhsanDimension::ALL.map(|dimension| verify::score_dimension(dimension, inputs)),
    }
}

/// Returns the Ihsan (quality) assessment for content that has no metadata and no detected harm: only the safety
/// dimension has a score.
pub fn assessment_for_harmless_content() -> IhsanAssessment {
    assess_dimensions(&IhsanInputs { harm: Some(&HarmReport::NONE), ..IhsanInputs::default() })
}

impl IhsanAssessment {
    /// Score of one quality dimension, 0 to 1; `None` if it could not be verified.
    pub fn dimension_score(&self, dimension: IhsanDimension) -> Option<Score> {
        self.results[dimension as usize].as_ref().ok().map(|(value, _)| *value)
    }

    /// Overall Ihsan (quality) score: the weighted mean of the verified dimensions; `None` if there is none.
    pub fn score(&self) -> Option<Score> {
        let (sum, weight) =
            self.verified_scores().fold((0.0, 0), |(sum, weight), (dimension, value)| {
                let weighted = f64::from(dimension.weight_percent()) * value.value();
                (sum + weighted, weight + dimension.weight_percent())
            });
        // The mean stays in [0, 1]: weights are integers, rounding is monotone, and all ones give exactly 1.
        (weight > 0).then(|| Score::try_from(sum / f64::from(weight)).unwrap_or(Score::ZERO))
    }

    /// Fraction, by weight, of the quality dimensions that could be verified.
    pub fn verified_weight_fraction(&self) -> Score {
        let weight: u32 =
            self.verified_scores().map(|(dimension, _)| dimension.weight_percent()).sum();
        Score::try_from(f64::from(weight) / f64::from(WEIGHT_TOTAL)).unwrap_or(Score::ZERO)
    }

    /// The quality dimensions that could not be verified and so have no score.
    pub fn unverified_dimensions(&self) -> impl Iterator<Item = IhsanDimension> + '_ {
        IhsanDimension::ALL
            .into_iter()
            .filter(|dimension| self.dimension_score(*dimension).is_none())
    }

    /// Returns the overall quality score if enough of its dimensions are verified: all of those in `must_verify`, and a
    /// nonzero share of the total weight that is at least `coverage_min`.
    ///
    /// # Errors
    /// [`TooFewVerifiedDimensions`], which names what is missing.
    pub fn score_if_coverage_met(
        &self,
        must_verify: &[IhsanDimension],
        coverage_min: Score,
    ) -> Result<Score, TooFewVerifiedDimensions> {
        let missing: Vec<IhsanDimension> = self
            .unverified_dimensions()
            .filter(|dimension| must_verify.contains(dimension))
            .collect();
        let coverage = self.verified_weight_fraction();
        match self.score() {
            Some(score) if missing.is_empty() && coverage >= coverage_min => Ok(score),
            _ => Err(TooFewVerifiedDimensions { missing, coverage, coverage_min }),
        }
    }

    fn verified_scores(&self) -> impl Iterator<Item = (IhsanDimension, Score)> + '_ {
        IhsanDimension::ALL
            .into_iter()
            .filter_map(|dimension| self.dimension_score(dimension).map(|value| (dimension, value)))
    }
}

/// Serializes the assessment for a gate receipt: the overall score, the verified fraction, and each dimension's result.
impl Serialize for IhsanAssessment {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let unverified: Vec<&str> =
            self.unverified_dimensions().map(IhsanDimension::as_str).collect();
        let mut map = serializer.serialize_map(None)?;
        map.serialize_entry("scorer", SCORER)?;
        map.serialize_entry("version", VERSION)?;
        map.serialize_entry("score", &self.score())?;
        map.serialize_entry("coverage", &self.verified_weight_fraction())?;
        map.serialize_entry("unverified", &unverified)?;
        map.serialize_entry("dimensions", &IhsanDimensionsJson(self))?;
        map.end()
    }
}

struct IhsanDimensionsJson<'a>(&'a IhsanAssessment);

#[derive(Serialize)]
#[serde(untagged)]
enum DimensionResultJson {
    Verified { weight: u32, value: Score, evidence: Value },
    Unverified { weight: u32, value: (), unverified: String },
}

impl Serialize for IhsanDimensionsJson<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(IhsanDimension::ALL.into_iter().map(|dimension| {
            let weight = dimension.weight_percent();
            let entry = match self.0.results[dimension as usize] {
                Ok((value, evidence)) => {
                    DimensionResultJson::Verified { weight, value, evidence: evidence.to_json() }
                }
                Err(reason) => DimensionResultJson::Unverified {
                    weight,
                    value: (),
                    unverified: reason.to_string(),
                },
            };
            (dimension.as_str(), entry)
        }))
    }
}

#[cfg(test)]
mod tests;
