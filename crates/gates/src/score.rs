//! Scores from 0 to 1, and the rule for combining a measured score with one that the caller reports.

use std::cmp::Ordering;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A finite number in [0, 1] that is not negative zero.
///
/// Validated on construction by [`Score::try_from`], so users need not check it again.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(try_from = "f64", into = "f64")]
#[schema(
    description = "A score, 0 to 1, without unit.",
    value_type = f64,
    minimum = 0,
    maximum = 1,
    example = 0.97
)]
pub struct Score(f64);

/// Error from converting a number to a score.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
pub enum ScoreError {
    /// NaN or an infinity.
    #[error("a score must be a finite number")]
    NotFinite,
    /// Below 0 (negative zero included, which has no canonical JSON form) or above 1.
    #[error("a score must be between 0 and 1, got {0}")]
    OutOfRange(f64),
}

impl Score {
    /// The lowest score.
    pub const ZERO: Self = Self(0.0);
    /// The highest score.
    pub const ONE: Self = Self(1.0);

    /// The score as a float from 0 to 1.
    pub const fn value(self) -> f64 {
        self.0
    }
}

impl TryFrom<f64> for Score {
    type Error = ScoreError;

    fn try_from(value: f64) -> Result<Self, ScoreError> {
        if !value.is_finite() {
            return Err(ScoreError::NotFinite);
        }
        if value.is_sign_negative() || value > 1.0 {
            return Err(ScoreError::OutOfRange(value));
        }
        Ok(Self(value))
    }
}

impl From<Score> for f64 {
    fn from(score: Score) -> Self {
        score.0
    }
}

/// NaN and negative zero are excluded by construction, so equality is total.
impl Eq for Score {}

impl Ord for Score {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.total_cmp(&other.0)
    }
}

impl PartialOrd for Score {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Origin of a gate's score, such as measured by this node or reported by the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = ScoreSource)]
pub enum ScoreSource {
    /// Computed by this node.
    Measured,
    /// Computed and signed by a trusted third party.
    Attested,
    /// Reported by the caller and not verified.
    Claimed,
    /// No score is available.
    Unavailable,
}

impl ScoreSource {
    /// Lower-case name of the source, as used in JSON.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Measured => "measured",
            Self::Attested => "attested",
            Self::Claimed => "claimed",
            Self::Unavailable => "unavailable",
        }
    }
}

/// Score for a content check (gate), together with its origin: measured by this node or reported by the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScoreWithSource {
    /// Score to compare with the threshold; `None` exactly when the source is [`ScoreSource::Unavailable`].
    pub score: Option<Score>,
    /// Whether the score was measured by this node, reported by the caller or unavailable.
    pub source: ScoreSource,
}

/// Combines a score measured by this node with one claimed by the caller.
///
/// With both, the lower wins, so a claim never raises a measurement. With neither, the score is unavailable.
pub fn min_of_measured_and_claimed(
    measured: Option<Score>,
    claimed: Option<Score>,
) -> ScoreWithSource {
    let (score, source) = match (measured, claimed) {
        (Some(measured), Some(claimed)) if claimed < measured => (claimed, ScoreSource::Claimed),
        (Some(measured), _) => (measured, ScoreSource::Measured),
        (None, Some(claimed)) => (claimed, ScoreSource::Claimed),
        (None, None) => return ScoreWithSource { score: None, source: ScoreSource::Unavailable },
    };
    ScoreWithSource { score: Some(score), source }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn numbers_outside_zero_to_one_are_refused() {
        for value in [f64::NAN, f64::INFINITY, f64::NEG_INFINITY] {
            assert_eq!(Score::try_from(value), Err(ScoreError::NotFinite));
        }
        for value in [-0.0, -f64::MIN_POSITIVE, -1.0, 1.0 + f64::EPSILON, 100.0, f64::MAX] {
            assert_eq!(Score::try_from(value), Err(ScoreError::OutOfRange(value)), "{value:?}");
        }
    }

    #[test]
    fn zero_and_one_are_valid_scores() {
        assert_eq!(Score::try_from(0.0), Ok(Score::ZERO));
        assert_eq!(Score::try_from(1.0), Ok(Score::ONE));
        assert!(Score::try_from(1.0 - f64::EPSILON).is_ok());
        assert!(Score::try_from(f64::MIN_POSITIVE).is_ok());
    }

    #[test]
    fn deserialization_rejects_invalid_scores() {
        assert_eq!(serde_json::from_str::<Score>("0.95").unwrap().value(), 0.95);
        for text in ["1.0000000000000002", "-0.0", "-1", "1e400", "\"0.9\"", "null"] {
            assert!(serde_json::from_str::<Score>(text).is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn any_double_is_a_score_exactly_when_it_lies_in_the_range(bits: u64) {
            let value = f64::from_bits(bits);
            let is_within = (0.0..=1.0).contains(&value) && !value.is_sign_negative();
            prop_assert_eq!(Score::try_from(value).is_ok(), is_within);
        }

        #[test]
        fn a_claim_never_raises_a_measurement(measured in 0.0..=1.0f64, claimed in 0.0..=1.0f64) {
            let measured = Score::try_from(measured).unwrap();
            let claimed = Score::try_from(claimed).unwrap();
            let measured_only = min_of_measured_and_claimed(Some(measured), None).score.unwrap();
            let combined = min_of_measured_and_claimed(Some(measured), Some(claimed)).score.unwrap();
            prop_assert!(combined <= measured_only);
            prop_assert_eq!(combined, measured.min(claimed));
        }
    }

    #[test]
    fn without_measurement_and_claim_there_is_no_score() {
        assert_eq!(
            min_of_measured_and_claimed(None, None),
            ScoreWithSource { score: None, source: ScoreSource::Unavailable }
        );
        assert_eq!(
            min_of_measured_and_claimed(None, Some(Score::ONE)).source,
            ScoreSource::Claimed
        );
        assert_eq!(
            min_of_measured_and_claimed(Some(Score::ZERO), Some(Score::ONE)).source,
            ScoreSource::Measured
        );
    }
}
