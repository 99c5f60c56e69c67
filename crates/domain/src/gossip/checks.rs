//! What checked answers say of the member that gave them, and how much time checking may take.
//!
//! One answer condemns nobody: where a model finds two tokens nearly as likely, rounding decides. So suspicion adds
//! up. Each answer that is not the model's own adds `MISMATCH` to it, each that is takes 1 away, down to 0, and at
//! `FOUND_OUT` the member is found out (the CUSUM test; Page, Biometrika 41, 1954). It takes four such answers in a
//! row, or at least a fifth of them wrong for longer.
//!
//! | answers taken for another model's | checked | found out |
//! |---|---|---|
//! | 1 % (an honest member) | 10,000 | 0.02 % |
//! | 2 % (an honest member) | 10,000 | 0.4 % |
//! | 50 % (another model now and then) | 20 | 95 % |
//! | 80 % (another model) | 20 | 99.99 % |

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::inference::fit::AnswerFit;

const MISMATCH: u32 = 4;
const FOUND_OUT: u32 = 16;

/// Every answer of a member is checked until there were so many, and whenever there is a suspicion.
const FIRST_CHECKS: u64 = 10;

/// The share of the others that is checked.
const SHARE: f64 = 0.1;

/// An answer of fewer tokens says nothing: one near tie decides over it.
const TOKENS_MIN: usize = 8;

/// Answers that counted against a member and do not count again.
const COUNTED_MAX: usize = 16;

/// Longer proofs are not kept, in bytes.
const EVIDENCE_BYTES_MAX: usize = 64 << 10;

/// Whether an answer is the model's own, by all of it and not by one odd token; `None` if it is too short to tell.
pub fn judge(fit: &AnswerFit, temperature: f64) -> Option<bool> {
    (fit.tokens >= TOKENS_MIN).then(|| fit.is_mostly_own(temperature))
}

/// What was found of one member's answers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckRecord {
    /// Answers that were checked.
    pub checked: u64,
    /// Those that another model wrote, or another hand.
    pub mismatched: u64,
    suspicion: u32,
    /// Digests of the last ones with their questions.
    counted: Vec<String>,
    /// The envelope of the last one, unless it is long.
    pub evidence: Option<String>,
}

impl CheckRecord {
    /// Whether the member is not asked any more.
    pub fn is_found_out(&self) -> bool {
        self.suspicion >= FOUND_OUT
    }

    /// Why the member is not asked, if it is found out.
    pub fn distrust(&self) -> Option<String> {
        let Self { checked, mismatched, .. } = self;
        self.is_found_out().then(|| {
            format!(
                "{mismatched} of its {checked} checked answers are not of the model that they name; \
                 bizra forgive has it asked again"
            )
        })
    }

    /// From 1, no suspicion, to 0, found out.
    pub fn standing(&self) -> f64 {
        1.0 - f64::from(self.suspicion.min(FOUND_OUT)) / f64::from(FOUND_OUT)
    }

    /// Whether to check the next answer; `drawn` is random, from 0 to 1, so that nobody knows which ones are.
    pub fn wants_next(&self, drawn: f64) -> bool {
        let is_suspect = self.suspicion > 0 && !self.is_found_out();
        is_suspect || self.checked < FIRST_CHECKS || drawn < SHARE
    }

    /// Takes note of an answer. `digest` names it together with its question: the same one does not count against a
    /// member twice. `envelope` proves who gave it.
    pub fn add(&mut self, is_own: bool, digest: String, envelope: &str) {
        if self.is_found_out() || (!is_own && self.counted.contains(&digest)) {
            return;
        }
        self.checked += 1;
        if is_own {
            self.suspicion = self.suspicion.saturating_sub(1);
            return;
        }
        self.mismatched += 1;
        self.suspicion += MISMATCH;
        self.counted.push(digest);
        if self.counted.len() > COUNTED_MAX {
            self.counted.remove(0);
        }
        self.evidence =
            (1..=EVIDENCE_BYTES_MAX).contains(&envelope.len()).then(|| envelope.to_owned());
    }
}

/// Time that checks take at once when there were none for long.
const SAVED: Duration = Duration::from_secs(60);

/// Shares out time for checks: some percent of it in the long run, and up to a minute at once. Times are since any
/// fixed moment.
#[derive(Clone, Copy, Debug)]
pub struct CheckBudget {
    percent: u32,
    /// When all that was spent has come back.
    whole_at: Duration,
}

impl CheckBudget {
    /// So many percent of the time, at least 1.
    pub fn new(percent: u32) -> Self {
        Self { percent: percent.max(1), whole_at: Duration::ZERO }
    }

    /// How long it takes until the next check may begin.
    pub fn wait(&self, now: Duration) -> Duration {
        self.whole_at.saturating_sub(now).saturating_sub(self.cost(SAVED))
    }

    /// Takes note of a check that has just ended and took so long.
    pub fn spend(&mut self, now: Duration, took: Duration) {
        self.whole_at = self.whole_at.max(now).saturating_add(self.cost(took));
    }

    fn cost(&self, took: Duration) -> Duration {
        took.saturating_mul(100) / self.percent
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The exact probability that a member is found out within so many answers, each of which is taken for another
    /// model's with probability `rate`.
    fn found_out(rate: f64, answers: usize) -> f64 {
        let mut at = [0.0; FOUND_OUT as usize];
        at[0] = 1.0;
        let mut found = 0.0;
        for _ in 0..answers {
            let mut next = [0.0; FOUND_OUT as usize];
            for (suspicion, probability) in at.into_iter().enumerate() {
                next[suspicion.saturating_sub(1)] += probability * (1.0 - rate);
                match next.get_mut(suspicion + MISMATCH as usize) {
                    Some(more) => *more += probability * rate,
                    None => found += probability * rate,
                }
            }
            at = next;
        }
        found
    }

    #[test]
    fn one_odd_token_in_a_long_answer_is_not_held_against_a_member() {
        let odd = AnswerFit {
            tokens: 500,
            possible: 499,
            mean_gap: 0.02,
            largest_gap: 10.0,
            deviation: 0.0,
        };
        assert_eq!(judge(&odd, 0.0), Some(true));
        assert_eq!(judge(&AnswerFit { possible: 350, mean_gap: 0.2, ..odd }, 0.0), Some(false));
    }

    #[test]
    fn the_error_rates_are_as_documented() {
        assert!(found_out(0.01, 10_000) < 0.0002);
        assert!(found_out(0.02, 10_000) < 0.004);
        assert!(found_out(0.5, 20) > 0.945);
        assert!(found_out(0.8, 20) > 0.9999);
    }

    #[test]
    fn the_same_answer_counts_against_a_member_once() {
        let mut record = CheckRecord::default();
        for _ in 0..100 {
            record.add(false, "the same".to_owned(), "{}");
        }
        assert_eq!((record.mismatched, record.is_found_out()), (1, false));
        assert_eq!(record.evidence.as_deref(), Some("{}"));
    }

    #[test]
    fn checks_take_their_share_of_the_time_in_the_long_run() {
        let (mut budget, took) = (CheckBudget::new(5), Duration::from_secs(1));
        let (mut now, mut spent) = (Duration::ZERO, Duration::ZERO);
        while now < Duration::from_secs(100_000) {
            now += budget.wait(now) + took;
            budget.spend(now, took);
            spent += took;
        }
        let share = (spent - SAVED).as_secs_f64() / now.as_secs_f64();
        assert!((0.049..0.051).contains(&share), "{share}");
    }

    proptest! {
        #[test]
        fn nobody_is_found_out_by_less_than_four_answers_nor_escapes_by_one_in_four(
            answers in proptest::collection::vec(any::<bool>(), 0..200),
        ) {
            let mut record = CheckRecord::default();
            for (number, is_own) in answers.iter().enumerate() {
                record.add(*is_own, number.to_string(), "{}");
                prop_assert!(record.counted.len() <= COUNTED_MAX);
                prop_assert!((0.0..=1.0).contains(&record.standing()));
                prop_assert!(!record.is_found_out() || record.mismatched >= 4);
                // Each one that is not the model's own outweighs four that are.
                let own = record.checked - record.mismatched;
                prop_assert!(record.is_found_out() || 4 * record.mismatched < 16 + own);
            }
        }
    }
}
