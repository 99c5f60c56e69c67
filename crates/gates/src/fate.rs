//! FATE (Fidelity, Accountability, Transparency, Ethics): a policy check of four conditions that a proposed action must
//! meet.
//!
//! The decision is a total function. A missing input fails the decision and is reported by name; no default is assumed.
//! The report lists every comparison with both operands, so anyone with the inputs can reproduce it.

pub mod approval;
mod report;

use bizra_proof::digest::Digest;
use bizra_proof::identity::PublicKey;

use crate::constitution::document::Comparator;
use crate::fate::approval::VerifiedHumanApproval;
pub use crate::fate::report::{FateReport, FateThresholdCheck, THRESHOLD_CHECK_COUNT};
use crate::score::Score;

/// Name of the FATE (fidelity, accountability, transparency, ethics) policy check, as recorded in check results.
pub const CHECK_NAME: &str = "fate";

/// Version of the FATE (fidelity, accountability, transparency, ethics) policy check. Increment it with any code change
/// that can alter a result.
pub const VERSION: &str = "1";

/// Maximum cost of an action: 2^53 - 1, so that every cost is exact as a JSON number.
pub const COST_MAX: u64 = (1 << 53) - 1;

/// One of the four conditions of the FATE policy check: fidelity, accountability, transparency or ethics.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FatePredicate {
    /// The output serves the declared intent and satisfies its declared format constraints.
    Fidelity,
    /// The signer's key is known, and the record of the gate results (the receipt) can be stored.
    Accountability,
    /// The action's inputs, model, scoring algorithms and their results are all recorded.
    Transparency,
    /// The harm score, Ihsan (quality) score, cost and risk are within their limits.
    Ethics,
}

impl FatePredicate {
    /// All four conditions in evaluation order.
    pub const ALL: [Self; 4] =
        [Self::Fidelity, Self::Accountability, Self::Transparency, Self::Ethics];

    /// Lower-case name of the condition, as used in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Fidelity => "fidelity",
            Self::Accountability => "accountability",
            Self::Transparency => "transparency",
            Self::Ethics => "ethics",
        }
    }
}

/// Autonomy level, from 0 (every action needs a human) to 4 (fully autonomous).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AutonomyLevel(u8);

/// Error for an autonomy level above 4.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("autonomy level must be 0 to 4, got {0}")]
pub struct InvalidAutonomyLevel(pub u8);

impl AutonomyLevel {
    /// The autonomy level as a number, 0 (manual) to 4 (fully autonomous).
    pub const fn level(self) -> u8 {
        self.0
    }
}

impl TryFrom<u8> for AutonomyLevel {
    type Error = InvalidAutonomyLevel;

    fn try_from(level: u8) -> Result<Self, InvalidAutonomyLevel> {
        if level < 5 { Ok(Self(level)) } else { Err(InvalidAutonomyLevel(level)) }
    }
}

/// Cost of a proposed action, as an integer in a unit that the caller chooses; at most [`COST_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ActionCost(u64);

/// Error for a cost above [`COST_MAX`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the declared cost of an action must be at most {COST_MAX}, got {0}")]
pub struct ActionCostTooLargeError(pub u64);

impl ActionCost {
    /// The cost as an integer.
    pub const fn units(self) -> u64 {
        self.0
    }

    fn as_f64(self) -> f64 {
        // Exact up to COST_MAX.
        self.0 as f64
    }
}

impl TryFrom<u64> for ActionCost {
    type Error = ActionCostTooLargeError;

    fn try_from(units: u64) -> Result<Self, ActionCostTooLargeError> {
        if units <= COST_MAX { Ok(Self(units)) } else { Err(ActionCostTooLargeError(units)) }
    }
}

/// Limits on the harm, quality and risk of a proposed action, as configured in the constitution (gate policy).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FateThresholds {
    /// Highest allowed harm score (secrets, personal data, prompt injection) of the action's content.
    pub harm_max: Score,
    /// Lowest allowed Ihsan (quality) score of the action's content.
    pub ihsan_min: Score,
    /// Highest allowed risk of an action at each autonomy level, from 0 (manual) to 4 (fully autonomous).
    pub risk_max: [Score; 5],
    /// Risk above which an action must be reversible or approved by a human.
    pub approval_above: Score,
}

impl Default for FateThresholds {
    /// Defaults: harm at most 0.3, Ihsan (quality) at least 0.95, risk limits from 1.0 at level 0 down to 0.3 at level
    /// 4, and approval for risks above 0.7.
    fn default() -> Self {
        Self {
            harm_max: percent_to_score(30),
            ihsan_min: percent_to_score(95),
            risk_max: [100, 90, 70, 50, 30].map(percent_to_score),
            approval_above: percent_to_score(70),
        }
    }
}

/// Converts a percentage to a score.
fn percent_to_score(percent: u8) -> Score {
    Score::try_from(f64::from(percent) / 100.0).unwrap_or(Score::ZERO)
}

/// Name and version of a scoring algorithm, such as the harm detector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScorerId<'a> {
    /// Name of the scoring algorithm, such as `harm-patterns`.
    pub name: &'a str,
    /// Version of the scoring algorithm.
    pub version: &'a str,
}

/// Facts about a proposed action, as input for the FATE policy check. `None` means that a fact is missing.
#[derive(Clone, Copy, Debug, Default)]
pub struct FateInputs<'a> {
    /// Hash of the action's declared intent (its stated purpose).
    pub intent_declared: Option<Digest>,
    /// Hash of the intent (purpose) that the output claims to serve; must equal `intent_declared`.
    pub intent_of_output: Option<Digest>,
    /// Whether the output satisfies its contract: declared constraints such as format and length.
    pub contract_holds: Option<bool>,
    /// Public key whose signature over the output was verified, or with which the output will be signed.
    pub signer: Option<PublicKey>,
    /// Accepted public signing keys: this node's, its peers', and the keys that succeeded them through rotation.
    pub known_keys: Option<&'a [PublicKey]>,
    /// Whether the store for gate receipts (records of check results) is available and writable.
    pub receipt_ready: Option<bool>,
    /// Hash of the action's inputs. The transparency check requires it to be set, but does not verify its value.
    pub inputs: Option<Digest>,
    /// Name of the model that produced the output. A blank name counts as missing.
    pub model: Option<&'a str>,
    /// Scoring algorithms that rated the output. An empty list, or an entry without a name or version, counts as
    /// missing.
    pub scorers: Option<&'a [ScorerId<'a>]>,
    /// Hash of the scoring algorithms' detailed results. The transparency check requires it to be set, but does not
    /// verify its value.
    pub evidence: Option<Digest>,
    /// Harm score of the output, which rates detected secrets, personal data and prompt injection.
    pub harm: Option<Score>,
    /// Ihsan (quality) score of the output, if enough of its dimensions were verified.
    pub ihsan: Option<Score>,
    /// Cost of the action.
    pub cost: Option<ActionCost>,
    /// Maximum cost allowed for an action at the autonomy level `autonomy`.
    pub cost_max: Option<ActionCost>,
    /// Degree to which the action runs without human oversight, which selects its risk limit.
    pub autonomy: Option<AutonomyLevel>,
    /// Risk of the action.
    pub risk: Option<Score>,
    /// Whether the action is reversible.
    pub is_reversible: Option<bool>,
    /// Verified human approval of the action. `None` means not approved and does not count as a missing fact.
    pub approval: Option<&'a VerifiedHumanApproval>,
}

/// Checks an action for fidelity, accountability, transparency and ethics, and returns every comparison made.
pub fn evaluate_fate_predicates(
    inputs: &FateInputs<'_>,
    thresholds: &FateThresholds,
) -> FateReport {
    let mut report = FateReport::new();
    check_fidelity(inputs, &mut report);
    check_accountability(inputs, &mut report);
    check_transparency(inputs, &mut report);
    check_ethics(inputs, thresholds, &mut report);
    report
}

/// Encodes a boolean for comparison: 1 is true.
fn bool_to_f64(value: bool) -> f64 {
    if value { 1.0 } else { 0.0 }
}

fn check_fidelity(inputs: &FateInputs<'_>, report: &mut FateReport) {
    let declared = report.record_if_input_missing("intent_declared", inputs.intent_declared);
    let output_intent = report.record_if_input_missing("intent_of_output", inputs.intent_of_output);
    let intent_matches =
        declared.zip(output_intent).map(|(declared, output_intent)| declared == output_intent);
    report.record_boolean_check(FatePredicate::Fidelity, "intent_matches", intent_matches);
    let holds = report.record_if_input_missing("contract_holds", inputs.contract_holds);
    report.record_boolean_check(FatePredicate::Fidelity, "contract_holds", holds);
}

fn check_accountability(inputs: &FateInputs<'_>, report: &mut FateReport) {
    let signer = report.record_if_input_missing("signer", inputs.signer);
    let known_keys = report.record_if_input_missing("known_keys", inputs.known_keys);
    let is_known = signer.zip(known_keys).map(|(signer, known_keys)| known_keys.contains(&signer));
    report.record_boolean_check(FatePredicate::Accountability, "signer_is_known", is_known);
    let is_ready = report.record_if_input_missing("receipt_ready", inputs.receipt_ready);
    report.record_boolean_check(FatePredicate::Accountability, "receipt_ready", is_ready);
}

fn check_transparency(inputs: &FateInputs<'_>, report: &mut FateReport) {
    let is_named = |scorer: &ScorerId<'_>| !scorer.name.is_empty() && !scorer.version.is_empty();
    let scorers =
        inputs.scorers.filter(|scorers| !scorers.is_empty() && scorers.iter().all(is_named));
    let model = inputs.model.filter(|model| !model.trim().is_empty());
    for (input, name, is_present) in [
        ("inputs", "inputs_recorded", inputs.inputs.is_some()),
        ("model", "model_recorded", model.is_some()),
        ("scorers", "scorers_recorded", scorers.is_some()),
        ("evidence", "evidence_recorded", inputs.evidence.is_some()),
    ] {
        let is_present = report.record_if_input_missing(input, is_present.then_some(true));
        report.record_boolean_check(FatePredicate::Transparency, name, is_present);
    }
}

fn check_ethics(inputs: &FateInputs<'_>, thresholds: &FateThresholds, report: &mut FateReport) {
    let harm = report.record_if_input_missing("harm", inputs.harm);
    report.record_ethics_comparison("harm", harm, Comparator::AtMost, Some(thresholds.harm_max));
    let ihsan = report.record_if_input_missing("ihsan", inputs.ihsan);
    report.record_ethics_comparison(
        "ihsan",
        ihsan,
        Comparator::AtLeast,
        Some(thresholds.ihsan_min),
    );

    let cost = report.record_if_input_missing("cost", inputs.cost);
    let cost_max = report.record_if_input_missing("cost_max", inputs.cost_max);
    report.add_threshold_check(FateThresholdCheck {
        predicate: FatePredicate::Ethics,
        name: "cost",
        left: cost.map(ActionCost::as_f64),
        comparator: Comparator::AtMost,
        right: cost_max.map(ActionCost::as_f64),
        holds: cost.zip(cost_max).is_some_and(|(cost, max)| cost <= max),
    });

    let risk = report.record_if_input_missing("risk", inputs.risk);
    let autonomy = report.record_if_input_missing("autonomy", inputs.autonomy);
    let risk_max = autonomy
        .and_then(|autonomy| thresholds.risk_max.get(usize::from(autonomy.level())).copied());
    report.record_ethics_comparison("risk", risk, Comparator::AtMost, risk_max);

    // Reversible or approved actions are bounded only by the autonomy level.
    let is_reversible = report.record_if_input_missing("is_reversible", inputs.is_reversible);
    let is_approved = has_human_approval(inputs);
    let unapproved_max = is_reversible.map(|is_reversible| {
        if is_reversible || is_approved { Score::ONE } else { thresholds.approval_above }
    });
    report.record_ethics_comparison("risk_unapproved", risk, Comparator::AtMost, unapproved_max);
}

/// Whether a human approval covers the action's intent and risk. Self-approval by the signer does not count.
fn has_human_approval(inputs: &FateInputs<'_>) -> bool {
    let (Some(approval), Some(intent), Some(risk), Some(signer)) =
        (inputs.approval, inputs.intent_declared, inputs.risk, inputs.signer)
    else {
        return false;
    };
    approval.intent_hash() == intent
        && risk <= approval.risk_max()
        && *approval.approver_key() != signer
}

#[cfg(test)]
mod tests;
