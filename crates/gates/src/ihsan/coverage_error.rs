//! Error for an Ihsan (quality) score that rests on too few verified dimensions.

use std::fmt;

use crate::ihsan::IhsanDimension;
use crate::score::Score;

/// Error returned when too few dimensions of the Ihsan (quality) score could be verified for it to be used.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TooFewVerifiedDimensions {
    /// Required dimensions that are unverified; may be empty.
    pub missing: Vec<IhsanDimension>,
    /// Fraction, by weight, of the quality dimensions that were verified.
    pub coverage: Score,
    /// Minimum fraction, by weight, of the quality dimensions that must be verified.
    pub coverage_min: Score,
}

impl fmt::Display for TooFewVerifiedDimensions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.missing.is_empty() {
            let names: Vec<&str> = self.missing.iter().map(|missing| missing.as_str()).collect();
            return write!(f, "required dimensions not verified: {}", names.join(", "));
        }
        if self.coverage == Score::ZERO {
            return f.write_str("no quality dimension is verified");
        }
        let (coverage, coverage_min) = (self.coverage.value(), self.coverage_min.value());
        write!(f, "verified dimensions have weight {coverage}; {coverage_min} is required")
    }
}

impl std::error::Error for TooFewVerifiedDimensions {}
