//! Spot checks of members' answers: a suspicion score per member, and a time budget for checking.
//!
//! A single mismatch proves nothing, so evidence accumulates in a CUSUM test (Page, Biometrika 41, 1954). Each checked
//! answer adds its log-likelihood ratio to the score, which never falls below 0, and at `FLAG_THRESHOLD` the member is
//! flagged. Short answers thus add up, while an answer counts at most 4 against a member and 1 for it: flagging takes
//! at least four answers, and a member that cheats in over a fifth of them cannot hide behind the others.
//!
//! | answers that count 4 (the others count -1) | answers checked | probability of being flagged |
//! |---|---|---|
//! | 1 % (an honest member) | 10,000 | 0.02 % |
//! | 2 % (an honest member) | 10,000 | 0.4 % |
//! | 50 % (another model now and then) | 20 | 95 % |
//! | 80 % (another model) | 20 | 99.99 % |

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::inference::check::REFUSAL_LOG_RATIO;

/// Maximum increase of a peer's suspicion score from one spot-checked answer.
const EVIDENCE_MAX: f64 = 4.0;
/// Maximum decrease of a peer's suspicion score from one spot-checked answer.
const CREDIT_MAX: f64 = 1.0;
/// Suspicion score at which a peer is flagged as not running the model that it claims.
const FLAG_THRESHOLD: f64 = 16.0;

/// Number of answers from a new peer that are all verified before random spot checks begin. Every answer of a suspect
/// peer is verified too.
const FIRST_CHECKS: u64 = 10;

/// Fraction of a peer's answers that are spot-checked (verified with this node's copy of the model) after its first
/// [`FIRST_CHECKS`] answers.
const SAMPLE_RATE: f64 = 0.1;

/// Number of a peer's answers that are remembered after failing a spot check, so that a repeated answer counts once.
const COUNTED_MAX: usize = 16;

/// Maximum size of a bundle (a signed answer with its proofs) kept as evidence of a failed spot check, in bytes.
const EVIDENCE_BYTES_MAX: usize = 64 << 10;

/// Results of spot-checking whether one peer's answers come from the model that it claims.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PeerSpotCheckHistory {
    /// Number of the peer's answers that were spot-checked.
    pub checked: u64,
    /// Number of answers that the named model did not generate.
    pub mismatched: u64,
    suspicion: f64,
    /// Digests of the latest answers (with their prompts) that failed a spot check, used to recognize repeated reports.
    counted: Vec<String>,
    /// Bundle with the signed envelope of the member's last answer that failed a spot check, unless it exceeds 64 KiB.
    pub evidence: Option<String>,
}

impl PeerSpotCheckHistory {
    /// Whether the peer has failed too many spot checks, and so gets no more requests.
    pub fn is_flagged(&self) -> bool {
        self.suspicion >= FLAG_THRESHOLD
    }

    /// Explanation for operators, if the peer has failed too many spot checks.
    pub fn flag_reason(&self) -> Option<String> {
        let Self { checked, mismatched, .. } = self;
        self.is_flagged().then(|| {
            format!(
                "its answers do not come from the model that they name ({mismatched} of {checked} failed a check by \
                 themselves); run bizra forgive to use it again"
            )
        })
    }

    /// Reputation from 1 (no suspicion) to 0 (flagged).
    pub fn reputation(&self) -> f64 {
        1.0 - self.suspicion.min(FLAG_THRESHOLD) / FLAG_THRESHOLD
    }

    /// Whether to spot-check the peer's next answer. `random_fraction` is a random number from 0 to 1, which makes checks
    /// unpredictable.
    pub fn should_check_next(&self, random_fraction: f64) -> bool {
        let is_suspect = self.suspicion >= CREDIT_MAX && !self.is_flagged();
        is_suspect || self.checked < FIRST_CHECKS || random_fraction < SAMPLE_RATE
    }

    /// Records the log-likelihood ratio of a spot-checked answer, which is positive if the answer suggests that the peer
    /// did not run the claimed model.
    ///
    /// `digest` identifies the answer and its prompt, so that a repeated mismatch counts once. `bundle` proves who
    /// produced the answer.
    pub fn record_result(&mut self, log_likelihood_ratio: f64, digest: String, bundle: &str) {
        let is_against = log_likelihood_ratio > 0.0;
        if self.is_flagged() || (is_against && self.counted.contains(&digest)) {
            return;
        }
        self.checked += 1;
        self.mismatched += u64::from(log_likelihood_ratio >= REFUSAL_LOG_RATIO);
        self.suspicion =
            (self.suspicion + log_likelihood_ratio.clamp(-CREDIT_MAX, EVIDENCE_MAX)).max(0.0);
        if !is_against {
            return;
        }
        self.counted.push(digest);
        if self.counted.len() > COUNTED_MAX {
            self.counted.remove(0);
        }
        self.evidence = (1..=EVIDENCE_BYTES_MAX).contains(&bundle.len()).then(|| bundle.to_owned());
    }
}

/// Maximum time that spot checks may use in one burst, after a long idle period.
const BURST: Duration = Duration::from_secs(60);

/// Limits the time spent on spot-checking peers' answers to a long-run percentage, with bursts of up to a minute.
///
/// Times are offsets from any fixed instant.
#[derive(Clone, Copy, Debug)]
pub struct SpotCheckTimeBudget {
    percent: u32,
    /// Time at which the budget is fully replenished.
    full_at: Duration,
}

impl SpotCheckTimeBudget {
    /// Creates a budget that lets spot checks of peers' answers run for `percent` % of the time (at least 1 %).
    pub fn new(percent: u32) -> Self {
        Self { percent: percent.max(1), full_at: Duration::ZERO }
    }

    /// Returns the delay until the next spot check of a peer's answer may start.
    pub fn delay_until_next_check(&self, now: Duration) -> Duration {
        self.full_at.saturating_sub(now).saturating_sub(self.refill_time(BURST))
    }

    /// Charges the time budget for a spot check that ended at `now` and lasted `elapsed`.
    pub fn spend(&mut self, now: Duration, elapsed: Duration) {
        self.full_at = self.full_at.max(now).saturating_add(self.refill_time(elapsed));
    }

    fn refill_time(&self, elapsed: Duration) -> Duration {
        elapsed.saturating_mul(100) / self.percent
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Exact probability that a member is flagged within `answers` checks, each a mismatch with probability `rate`.
    fn found_out(rate: f64, answers: usize) -> f64 {
        let mut at = [0.0; FLAG_THRESHOLD as usize];
        at[0] = 1.0;
        let mut found = 0.0;
        for _ in 0..answers {
            let mut next = [0.0; FLAG_THRESHOLD as usize];
            for (suspicion, probability) in at.into_iter().enumerate() {
                next[suspicion.saturating_sub(1)] += probability * (1.0 - rate);
                match next.get_mut(suspicion + EVIDENCE_MAX as usize) {
                    Some(more) => *more += probability * rate,
                    None => found += probability * rate,
                }
            }
            at = next;
        }
        found
    }

    #[test]
    fn weak_evidence_adds_up_over_short_answers() {
        let mut record = PeerSpotCheckHistory::default();
        (0..11).for_each(|number| record.record_result(1.5, number.to_string(), "{}"));
        assert_eq!((record.mismatched, record.is_flagged()), (0, true));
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
        let mut record = PeerSpotCheckHistory::default();
        for _ in 0..100 {
            record.record_result(50.0, "the same".to_owned(), "{}");
        }
        assert_eq!((record.mismatched, record.is_flagged()), (1, false));
        assert_eq!(record.evidence.as_deref(), Some("{}"));
    }

    #[test]
    fn checks_take_their_share_of_the_time_in_the_long_run() {
        let (mut budget, took) = (SpotCheckTimeBudget::new(5), Duration::from_secs(1));
        let (mut now, mut spent) = (Duration::ZERO, Duration::ZERO);
        while now < Duration::from_secs(100_000) {
            now += budget.delay_until_next_check(now) + took;
            budget.spend(now, took);
            spent += took;
        }
        let share = (spent - BURST).as_secs_f64() / now.as_secs_f64();
        assert!((0.049..0.051).contains(&share), "{share}");
    }

    proptest! {
        #[test]
        fn flagging_needs_four_mismatches_and_catches_a_rate_of_one_in_four(
            answers in proptest::collection::vec(any::<bool>(), 0..200),
        ) {
            let mut record = PeerSpotCheckHistory::default();
            for (number, is_own) in answers.iter().enumerate() {
                record.record_result(if *is_own { -50.0 } else { 50.0 }, number.to_string(), "{}");
                prop_assert!(record.counted.len() <= COUNTED_MAX);
                prop_assert!((0.0..=1.0).contains(&record.reputation()));
                prop_assert!(!record.is_flagged() || record.mismatched >= 4);
                // One mismatch cancels four matches.
                let own = record.checked - record.mismatched;
                prop_assert!(record.is_flagged() || 4 * record.mismatched < 16 + own);
            }
        }
    }
}
