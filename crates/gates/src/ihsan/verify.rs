//! Scoring functions for the dimensions of the Ihsan (quality) score: correctness, safety, efficiency and so on.

use serde_json::{Value, json};

use crate::ihsan::contract::{self, ConstraintOutcome};
use crate::ihsan::{IhsanDimension, IhsanInputs, ParentEnvelopeCounts, ResourceBudgetUsage};
use crate::score::Score;

/// Minimum number of recent responses needed to judge how evenly they are spread over providers. With 20, one response
/// changes a provider's share by 5 percentage points.
pub const RESPONSES_MIN: u64 = 20;

/// Maximum number of model providers whose shares of responses are compared; a node typically knows only a few.
pub const PROVIDERS_MAX: usize = 1024;

/// Maximum Gini coefficient at which responses count as evenly distributed over the model providers.
const GINI_MAX: f64 = 0.35;

/// Measurements from which the score of one Ihsan (quality) dimension was computed.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum IhsanDimensionEvidence {
    /// Basis of the correctness score: the result of checking the response against its declared constraints.
    Contract {
        /// Number of constraints that were declared for the response.
        clauses: usize,
        /// Number of constraints that the response satisfies.
        satisfied: usize,
        /// Index of the first constraint that the response violates.
        first_violated: Option<usize>,
    },
    /// Basis of the safety score: the harm score of the response.
    Harm(Score),
    /// Basis of the efficiency score: the resource budget that was exceeded the most, or the first budget if none was
    /// exceeded.
    Budget(ResourceBudgetUsage),
    /// Basis of the auditability score: the signature check and the cited parent envelopes.
    Audit {
        /// Whether the signature is valid.
        is_signed: bool,
        /// Number of parent envelopes that the response cites, and how many of them this node has.
        provenance: ParentEnvelopeCounts,
    },
    /// Basis of the anti-centralization score: the distribution of recent responses over model providers.
    Distribution {
        /// Gini coefficient (Gini 1912) of responses across providers; 0 is a uniform distribution.
        gini: f64,
        /// Number of model providers over which the recent responses are distributed.
        providers: usize,
        /// Number of recent responses from all model providers together.
        responses: u64,
    },
}

impl IhsanDimensionEvidence {
    pub(super) fn to_json(self) -> Value {
        match self {
            Self::Contract { clauses, satisfied, first_violated } => {
                json!({ "clauses": clauses, "kept": satisfied, "first_broken": first_violated })
            }
            Self::Harm(harm) => json!({ "harm": harm }),
            Self::Budget(ResourceBudgetUsage { resource, used, allowed }) => {
                // Serialized as strings, since they may exceed the exact range of a double.
                let (used, allowed) = (used.to_string(), allowed.to_string());
                json!({ "resource": resource.as_str(), "used": used, "allowed": allowed })
            }
            Self::Audit { is_signed, provenance } => json!({
                "signature": is_signed,
                "parents_resolved": provenance.resolved.to_string(),
                "parents": provenance.total.to_string(),
            }),
            Self::Distribution { gini, providers, responses } => json!({
                "gini": gini,
                "gini_max": GINI_MAX,
                "providers": providers,
                "work": responses.to_string(),
            }),
        }
    }
}

/// Reason why a dimension of the Ihsan (quality) score could not be computed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UnscoredDimensionReason {
    /// This node has no way to measure the dimension.
    #[error("this node has no way to measure this quality dimension")]
    NoVerifier,
    /// The named input that the dimension needs, such as `budgets`, was not supplied.
    #[error("cannot score this quality dimension: missing input: {0}")]
    MissingInput(&'static str),
    /// The output constraint at this index limits tokens, but the response's token count is unknown.
    #[error("cannot check the token limit in output constraint {0}: the token count is unknown")]
    NoTokenCount(usize),
    /// The input is inconsistent: more parent envelopes were found than the response cites.
    #[error(
        "invalid provenance counts: more source records (parent envelopes) are verified than the answer cites"
    )]
    InconsistentProvenance,
    /// There are too few model providers or responses to judge how evenly the responses are spread.
    #[error(
        "too little data to score load balance across model providers: {responses} responses from {providers} providers"
    )]
    InsufficientData {
        /// Number of model providers over which the recent responses are distributed.
        providers: usize,
        /// Number of recent responses from all model providers together.
        responses: u64,
    },
    /// The input lists more than [`PROVIDERS_MAX`] model providers.
    #[error("provider_counts has too many entries: the limit is {PROVIDERS_MAX} model providers")]
    TooManyProviders,
}

type DimensionScoreResult = Result<(Score, IhsanDimensionEvidence), UnscoredDimensionReason>;

pub(super) fn score_dimension(
    dimension: IhsanDimension,
    inputs: &IhsanInputs<'_>,
) -> DimensionScoreResult {
    match dimension {
        IhsanDimension::Correctness => score_correctness(inputs),
        IhsanDimension::Safety => score_safety(inputs),
        IhsanDimension::Efficiency => score_efficiency(inputs),
        IhsanDimension::Auditability => score_auditability(inputs),
        IhsanDimension::AntiCentralization => score_provider_load_balance(inputs),
        IhsanDimension::UserBenefit | IhsanDimension::Robustness | IhsanDimension::AdlFairness => {
            Err(UnscoredDimensionReason::NoVerifier)
        }
    }
}

/// Scores the correctness of a response: 1 if it satisfies all its declared constraints, such as format and length,
/// otherwise 0. There is no partial credit.
fn score_correctness(inputs: &IhsanInputs<'_>) -> DimensionScoreResult {
    if inputs.contract.is_empty() {
        return Err(UnscoredDimensionReason::MissingInput("contract"));
    }
    let text = inputs.text.ok_or(UnscoredDimensionReason::MissingInput("text"))?;
    let (mut satisfied, mut first_violated, mut first_unknown) = (0, None, None);
    let mut text = contract::ConstraintCheckInput::new(text, inputs.tokens);
    for (index, clause) in inputs.contract.iter().enumerate() {
        match clause.check(&mut text) {
            ConstraintOutcome::Satisfied => satisfied += 1,
            ConstraintOutcome::Violated => first_violated = first_violated.or(Some(index)),
            ConstraintOutcome::Unknown => first_unknown = first_unknown.or(Some(index)),
        }
    }
    let clauses = inputs.contract.len();
    match (first_violated, first_unknown) {
        (Some(_), _) => Ok((
            Score::ZERO,
            IhsanDimensionEvidence::Contract { clauses, satisfied, first_violated },
        )),
        (None, Some(index)) => Err(UnscoredDimensionReason::NoTokenCount(index)),
        (None, None) => Ok((
            Score::ONE,
            IhsanDimensionEvidence::Contract { clauses, satisfied, first_violated },
        )),
    }
}

fn score_safety(inputs: &IhsanInputs<'_>) -> DimensionScoreResult {
    let harm = inputs.harm.ok_or(UnscoredDimensionReason::MissingInput("harm"))?.overall_score();
    Ok((clamp_to_score(1.0 - harm.value()), IhsanDimensionEvidence::Harm(harm)))
}

/// Scores resource usage: 1 within budget and `allowed / used` beyond it. The lowest score over all budgets counts.
fn score_efficiency(inputs: &IhsanInputs<'_>) -> DimensionScoreResult {
    let values =
        inputs.budgets.iter().map(|budget| (capped_ratio(budget.allowed, budget.used), budget));
    let worst = values.min_by_key(|(value, _)| *value);
    let (value, budget) = worst.ok_or(UnscoredDimensionReason::MissingInput("budgets"))?;
    Ok((value, IhsanDimensionEvidence::Budget(*budget)))
}

/// Scores traceability: the fraction of cited parent envelopes that this node has, or 0 if the signature is invalid.
fn score_auditability(inputs: &IhsanInputs<'_>) -> DimensionScoreResult {
    let is_signed = inputs.signature.ok_or(UnscoredDimensionReason::MissingInput("signature"))?;
    let provenance =
        inputs.provenance.ok_or(UnscoredDimensionReason::MissingInput("provenance"))?;
    if provenance.resolved > provenance.total {
        return Err(UnscoredDimensionReason::InconsistentProvenance);
    }
    let resolved_fraction = capped_ratio(provenance.resolved, provenance.total);
    let value = if is_signed { resolved_fraction } else { Score::ZERO };
    Ok((value, IhsanDimensionEvidence::Audit { is_signed, provenance }))
}

/// Scores how evenly responses are spread over providers: 1 up to a Gini coefficient of `GINI_MAX`, falling linearly to
/// 0 when one provider serves them all.
fn score_provider_load_balance(inputs: &IhsanInputs<'_>) -> DimensionScoreResult {
    let counts = inputs.provider_counts.ok_or(UnscoredDimensionReason::MissingInput("work"))?;
    if counts.len() > PROVIDERS_MAX {
        return Err(UnscoredDimensionReason::TooManyProviders);
    }
    let total = counts.iter().fold(0u64, |sum, count| sum.saturating_add(*count));
    if counts.len() < 2 || total < RESPONSES_MIN {
        return Err(UnscoredDimensionReason::InsufficientData {
            providers: counts.len(),
            responses: total,
        });
    }
    let gini = gini_coefficient(counts);
    let evidence =
        IhsanDimensionEvidence::Distribution { gini, providers: counts.len(), responses: total };
    if gini <= GINI_MAX {
        return Ok((Score::ONE, evidence));
    }
    let providers = counts.len() as f64;
    let monopoly_gini = (providers - 1.0) / providers;
    Ok((clamp_to_score((monopoly_gini - gini) / (monopoly_gini - GINI_MAX)), evidence))
}

/// Gini coefficient by the sorted-rank formula, in integers until the final division. `responses_per_provider` must
/// have a nonzero sum.
fn gini_coefficient(responses_per_provider: &[u64]) -> f64 {
    let mut sorted = responses_per_provider.to_vec();
    sorted.sort_unstable();
    let count = sorted.len() as i128;
    let (mut sum, mut rank_weighted_sum) = (0i128, 0i128);
    for (rank, responses) in (1i128..).zip(&sorted) {
        sum += i128::from(*responses);
        rank_weighted_sum += (2 * rank - count - 1) * i128::from(*responses);
    }
    rank_weighted_sum as f64 / (count * sum) as f64
}

/// `part / whole`, capped at 1; 0 / 0 is 1.
fn capped_ratio(part: u64, whole: u64) -> Score {
    if part >= whole {
        return Score::ONE;
    }
    clamp_to_score(part as f64 / whole as f64)
}

/// Converts `value` to a score, clamping it to 0 to 1 to absorb rounding errors. NaN becomes 0.
fn clamp_to_score(value: f64) -> Score {
    // Adding zero makes a negative zero positive.
    Score::try_from(value.clamp(0.0, 1.0) + 0.0).unwrap_or(Score::ZERO)
}
