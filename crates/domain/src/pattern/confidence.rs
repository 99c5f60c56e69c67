//! Confidence score of a stored pattern, 0 to 1, which feedback raises or lowers.
//!
//! Confidence starts at 0.5, rises with positive feedback, falls with negative feedback, and decays towards 0.5 while
//! the pattern is unused. It is fixed-point, in millionths, so that nine steps of 0.05 from 0.5 give exactly 0.95.

use bizra_gates::score::Score;

/// Fixed-point scale: 1.0 in millionths.
const ONE: u32 = 1_000_000;

/// Confidence score of a pattern, 0 to 1, stored in millionths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Confidence(u32);

/// A day in milliseconds.
const DAY_MS: i64 = 86_400_000;

/// Half-life, in days, with which an unused pattern's confidence decays towards 0.5.
const HALF_LIFE_DAYS: f64 = 30.0;

impl Confidence {
    /// Initial confidence, 0.5, towards which unused patterns decay.
    pub const NEUTRAL: Self = Self(ONE / 2);

    /// Minimum confidence for proposing a pattern to the federation: 0.95.
    pub const ELEVATION_MIN: Self = Self(950_000);

    /// Confidence gained per positive feedback on a pattern, in millionths.
    const POSITIVE_STEP: u32 = 50_000;

    /// Confidence lost per negative feedback on a pattern, in millionths.
    const NEGATIVE_STEP: u32 = 30_000;

    /// Converts from millionths, saturating at 1.
    pub fn from_millionths(millionths: u32) -> Self {
        Self(millionths.min(ONE))
    }

    /// The confidence in millionths, 0 to 1,000,000.
    pub fn millionths(self) -> u32 {
        self.0
    }

    /// Returns the confidence as a number from 0 to 1.
    pub fn value(self) -> f64 {
        f64::from(self.0) / f64::from(ONE)
    }

    /// Converts the confidence to the 0-to-1 `Score` type that proposals use.
    pub fn score(self) -> Score {
        // Between 0 and 1 by construction.
        Score::try_from(self.value()).unwrap_or(Score::ONE)
    }

    /// Confidence after `unused_ms` without use: the distance from 0.5 halves every 30 days.
    ///
    /// Only whole days count, so a pattern in daily use does not decay.
    #[must_use]
    pub fn decayed(self, unused_ms: i64) -> Self {
        let days = unused_ms.max(0) / DAY_MS;
        if days == 0 {
            return self;
        }
        #[expect(clippy::cast_precision_loss, reason = "day counts are far below 2^53")]
        let decay_factor = libm::exp2(-(days as f64) / HALF_LIFE_DAYS);
        let neutral = f64::from(Self::NEUTRAL.0);
        let decayed = neutral + (f64::from(self.0) - neutral) * decay_factor;
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "between 0 and a million"
        )]
        Self::from_millionths(libm::round(decayed) as u32)
    }

    /// Confidence after one feedback: 0.05 more or 0.03 less, clamped to 0 to 1.
    #[must_use]
    pub fn after_feedback(self, is_positive: bool) -> Self {
        if is_positive {
            Self::from_millionths(self.0 + Self::POSITIVE_STEP)
        } else {
            Self(self.0.saturating_sub(Self::NEGATIVE_STEP))
        }
    }
}

/// Eviction score from confidence, recency and frequency of use. The lowest is evicted first.
pub fn retention_score(confidence: Confidence, unused_ms: i64, uses: u64) -> f64 {
    #[expect(clippy::cast_precision_loss, reason = "the score is only a heuristic")]
    let (days, uses) = (unused_ms.max(0) as f64 / DAY_MS as f64, uses as f64);
    let recency = libm::exp2(-days / HALF_LIFE_DAYS);
    confidence.value() * recency * (1.0 + libm::log2(1.0 + uses))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn elevation_needs_nine_positive_ratings() {
        let after_upvotes =
            |count| (0..count).fold(Confidence::NEUTRAL, |it, _| it.after_feedback(true));
        assert!(after_upvotes(8) < Confidence::ELEVATION_MIN);
        assert_eq!(after_upvotes(9), Confidence::ELEVATION_MIN);
        assert_eq!(after_upvotes(9).score(), crate::federation::proposal_confidence_min());
        assert_eq!(after_upvotes(100).value(), 1.0);
        assert_eq!(Confidence::NEUTRAL.after_feedback(false).value(), 0.47);
        let lowest = (0..100).fold(Confidence::NEUTRAL, |it, _| it.after_feedback(false));
        assert_eq!(lowest.value(), 0.0);
    }

    #[test]
    fn decay_has_a_half_life_of_thirty_days() {
        let high = Confidence::from_millionths(900_000);
        assert_eq!(high.decayed(30 * DAY_MS).value(), 0.7);
        assert_eq!(high.decayed(60 * DAY_MS).value(), 0.6);
        assert_eq!(Confidence(0).decayed(30 * DAY_MS).value(), 0.25);
        assert_eq!(high.decayed(DAY_MS - 1), high, "no decay within the first day");
        assert_eq!(high.decayed(i64::MIN), high, "the clock went back");
        assert_eq!(high.decayed(i64::MAX), Confidence::NEUTRAL);
    }

    #[test]
    fn retention_score_rises_with_confidence_recency_and_use() {
        let high = Confidence::from_millionths(900_000);
        assert!(retention_score(high, 0, 1) > retention_score(Confidence::NEUTRAL, 0, 1));
        assert!(retention_score(high, 0, 1) > retention_score(high, DAY_MS, 1));
        assert!(retention_score(high, 0, 2) > retention_score(high, 0, 1));
        assert!(retention_score(high, i64::MAX, u64::MAX).is_finite());
    }

    proptest! {
        #[test]
        fn confidence_stays_in_range_and_decay_never_crosses_neutral(
            millionths: u32, unused_ms: i64, is_positive: bool,
        ) {
            let before = Confidence::from_millionths(millionths);
            let after = before.decayed(unused_ms);
            let (min, max) =
                (before.min(Confidence::NEUTRAL), before.max(Confidence::NEUTRAL));
            prop_assert!((min..=max).contains(&after));
            prop_assert!((0.0..=1.0).contains(&after.after_feedback(is_positive).value()));
        }
    }
}
