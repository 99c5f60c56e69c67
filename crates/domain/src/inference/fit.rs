//! Whether an answer is a model's own: what the model thinks of each of its tokens, when it reads them.

use serde::{Deserialize, Serialize};

/// Variance of a surprise by rounding alone.
const ROUNDING: f64 = 0.01;

/// What a model thinks of one token that it is said to have chosen.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct TokenFit {
    /// By how much its logit is below the least of those that the model could have chosen, which at temperature 0 is the
    /// first choice alone; 0 if it is one of them.
    pub gap: f64,
    /// Of a token that was drawn: minus the logarithm of its probability.
    pub surprise: f64,
    /// The mean of that over all tokens that could have been drawn.
    pub expected: f64,
    /// Its variance.
    pub variance: f64,
}

/// An answer as somebody shows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimedAnswer {
    /// Its text.
    pub text: String,
    /// Whether the model is said to have ended it, and not a limit or a stop string.
    pub is_ended: bool,
}

/// What a model thinks of a whole answer.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct AnswerFit {
    /// Tokens that were compared.
    pub tokens: usize,
    /// Those that the model could have chosen.
    pub possible: usize,
    /// The mean of [`TokenFit::gap`].
    pub mean_gap: f64,
    /// The largest.
    pub largest_gap: f64,
    /// Of an answer that was drawn: by how many standard deviations its tokens are less likely, or more if negative,
    /// than those of most answers.
    pub deviation: f64,
}

/// The largest [`AnswerFit::mean_gap`] and [`AnswerFit::largest_gap`] of an answer that is the model's own,
/// and the largest [`AnswerFit::deviation`] of one that was drawn. Measured, see `docs/models.md`.
pub const MEAN_GAP_MAX: f64 = 0.03;
/// See [`MEAN_GAP_MAX`].
pub const GAP_MAX: f64 = 1.0;
const DEVIATION_MAX: f64 = 4.0;

impl AnswerFit {
    /// Whether the answer is the model's own, if it was made at this temperature.
    pub fn is_own(&self, temperature: f64) -> bool {
        self.is_mostly_own(temperature) && self.largest_gap <= GAP_MAX
    }

    /// The same but for single tokens. A model now and then spells a word in other tokens than the reader of its text
    /// does, which looks like a changed word and is the likelier the longer an answer is.
    pub fn is_mostly_own(&self, temperature: f64) -> bool {
        self.mean_gap <= MEAN_GAP_MAX
            && (temperature <= 0.0 || self.deviation.abs() <= DEVIATION_MAX)
    }

    /// Takes the tokens together, of which there is at least one.
    pub fn of(tokens: &[TokenFit]) -> Self {
        let count = tokens.len().max(1) as f64;
        let sum = |of: fn(&TokenFit) -> f64| tokens.iter().map(of).sum::<f64>();
        // Rounding changes each a little.
        let spread = (sum(|token| token.variance) + count * ROUNDING).sqrt();
        Self {
            tokens: tokens.len(),
            possible: tokens.iter().filter(|token| token.gap <= 0.0).count(),
            mean_gap: sum(|token| token.gap) / count,
            largest_gap: tokens.iter().map(|token| token.gap).fold(0.0, f64::max),
            deviation: sum(|token| token.surprise - token.expected) / spread,
        }
    }
}
