//! Record of the comparisons made by the FATE policy check, from which anyone can reproduce its decision.

use serde_json::{Map, Value, json};

use crate::constitution::document::Comparator;
use crate::fate::{CHECK_NAME, FatePredicate, VERSION, bool_to_f64};
use crate::score::Score;

/// Number of comparisons in one FATE policy check. All are evaluated, without short-circuiting.
pub const THRESHOLD_CHECK_COUNT: usize = 13;

/// One comparison of a value with its limit in the FATE policy check, such as `risk <= 0.7`. An operand is `None` if
/// its input is missing, and the comparison then fails.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct FateThresholdCheck {
    /// Condition (fidelity, accountability, transparency or ethics) that this comparison is part of.
    pub predicate: FatePredicate,
    /// Name of the compared quantity.
    pub name: &'static str,
    /// Actual value that is compared with the limit. Booleans are encoded as 1 (true) or 0 (false).
    pub left: Option<f64>,
    /// Operator in `left <operator> right`.
    pub comparator: Comparator,
    /// Limit that the actual value is compared with.
    pub right: Option<f64>,
    /// Whether the value satisfies the limit.
    pub holds: bool,
}

/// Result of the FATE policy check of an action: every comparison that was made, and the inputs that were missing.
#[derive(Clone, Debug, PartialEq)]
pub struct FateReport {
    checks: Vec<FateThresholdCheck>,
    missing: Vec<&'static str>,
}

impl FateReport {
    pub(super) fn new() -> Self {
        Self { checks: Vec::with_capacity(THRESHOLD_CHECK_COUNT), missing: Vec::new() }
    }

    /// Passes `value` through, recording `input` as missing if it is `None`.
    pub(super) fn record_if_input_missing<T>(
        &mut self,
        input: &'static str,
        value: Option<T>,
    ) -> Option<T> {
        if value.is_none() {
            self.missing.push(input);
        }
        value
    }

    pub(super) fn add_threshold_check(&mut self, check: FateThresholdCheck) {
        self.checks.push(check);
    }

    /// Records a boolean check named `name`, which passes only if `condition` is `Some(true)`.
    pub(super) fn record_boolean_check(
        &mut self,
        predicate: FatePredicate,
        name: &'static str,
        condition: Option<bool>,
    ) {
        self.add_threshold_check(FateThresholdCheck {
            predicate,
            name,
            left: condition.map(bool_to_f64),
            comparator: Comparator::AtLeast,
            right: Some(1.0),
            holds: condition == Some(true),
        });
    }

    /// Records the comparison of a score with its limit, as part of the ethics condition.
    pub(super) fn record_ethics_comparison(
        &mut self,
        name: &'static str,
        left: Option<Score>,
        comparator: Comparator,
        right: Option<Score>,
    ) {
        self.add_threshold_check(FateThresholdCheck {
            predicate: FatePredicate::Ethics,
            name,
            left: left.map(Score::value),
            comparator,
            right: right.map(Score::value),
            holds: left.zip(right).is_some_and(|(left, right)| comparator.holds(left, right)),
        });
    }

    /// Whether all comparisons hold and no input is missing. False if the report has no comparisons.
    pub fn passed(&self) -> bool {
        !self.checks.is_empty()
            && self.missing.is_empty()
            && self.checks.iter().all(|check| check.holds)
    }

    /// Whether all comparisons for one of the four FATE conditions, such as fidelity, succeeded.
    pub fn predicate_holds(&self, predicate: FatePredicate) -> bool {
        let mut checks = self.checks.iter().filter(|check| check.predicate == predicate).peekable();
        checks.peek().is_some() && checks.all(|check| check.holds)
    }

    /// All comparisons of values with their limits, in evaluation order.
    pub fn threshold_checks(&self) -> &[FateThresholdCheck] {
        &self.checks
    }

    /// Names of the missing inputs, in order.
    pub fn missing_inputs(&self) -> &[&'static str] {
        &self.missing
    }

    /// Failure reason: the missing inputs, or else the first failed comparison. `None` if the FATE check passed.
    pub fn failure_reason(&self) -> Option<String> {
        if self.passed() {
            return None;
        }
        if !self.missing.is_empty() {
            return Some(format!("missing FATE inputs: {}", self.missing.join(", ")));
        }
        let failed = self.checks.iter().find(|check| !check.holds);
        Some(
            failed
                .map_or_else(|| "no FATE check was evaluated".to_owned(), |check| check.to_text()),
        )
    }

    /// Serializes the comparisons and their results as JSON, for the signed gate receipt.
    pub fn to_json(&self) -> Value {
        let predicates: Map<String, Value> = FatePredicate::ALL
            .into_iter()
            .map(|predicate| {
                (predicate.as_str().to_owned(), self.predicate_holds(predicate).into())
            })
            .collect();
        let checks: Vec<Value> = self.checks.iter().map(|check| check.to_json()).collect();
        json!({
            "decider": CHECK_NAME,
            "version": VERSION,
            "holds": self.passed(),
            "predicates": predicates,
            "inequalities": checks,
            "missing": self.missing,
        })
    }
}

impl FateThresholdCheck {
    fn to_text(self) -> String {
        let side = |side: Option<f64>| side.map_or("nothing".to_owned(), |side| side.to_string());
        let (left, right) = (side(self.left), side(self.right));
        let (predicate, comparator) = (self.predicate.as_str(), self.comparator.as_str());
        format!("{predicate}: {} is {left}, not {comparator} {right}", self.name)
    }

    fn to_json(self) -> Value {
        json!({
            "predicate": self.predicate.as_str(),
            "name": self.name,
            "left": self.left,
            "comparator": self.comparator.as_str(),
            "right": self.right,
            "holds": self.holds,
        })
    }
}
