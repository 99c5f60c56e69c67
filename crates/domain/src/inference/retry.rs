//! Retry policy for a backend: exponential backoff with jitter, and a retry budget.
//!
//! Only transient errors are retried ([`BackendError::is_transient`]), only before the caller has received any of the
//! answer, and only within a budget, so that retries cannot keep an overloaded server down. Time and randomness are
//! passed as arguments.

use std::time::Duration;

use crate::inference::BackendError;

/// Retry limit and backoff parameters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryPolicy {
    /// Maximum number of retries per request and tier.
    pub retries_max: u32,
    /// Upper bound of the first backoff, which doubles with each retry.
    pub backoff_base: Duration,
    /// Maximum backoff. A server that requests a longer delay is not retried.
    pub backoff_max: Duration,
}

impl Default for RetryPolicy {
    /// Defaults: two retries, with a backoff from 100 ms up to 5 s.
    ///
    /// Two retries show whether a failure is transient, and 100 ms lets a server recover. Failing over to another
    /// backend is better than waiting more than 5 s.
    fn default() -> Self {
        let (pause, pause_max) = (Duration::from_millis(100), Duration::from_secs(5));
        Self { retries_max: 2, backoff_base: pause, backoff_max: pause_max }
    }
}

impl RetryPolicy {
    /// Computes the delay before retrying the same backend after `error`; `None` if it must not be retried.
    ///
    /// `retries_so_far` is the number of retries so far, `random_fraction` a random number in [0, 1), and
    /// `time_to_deadline` the time until the caller's deadline.
    pub fn retry_delay(
        &self,
        error: &BackendError,
        retries_so_far: u32,
        random_fraction: f64,
        time_to_deadline: Duration,
    ) -> Option<Duration> {
        if !error.is_transient() || retries_so_far >= self.retries_max {
            return None;
        }
        let doubled = self.backoff_base.saturating_mul(2_u32.saturating_pow(retries_so_far));
        // Full jitter, so that callers that failed together do not retry together.
        let jitter = doubled.min(self.backoff_max).mul_f64(random_fraction.clamp(0.0, 1.0));
        let asked = match error {
            BackendError::RetryableStatus { retry_after, .. } => retry_after.unwrap_or_default(),
            _ => Duration::ZERO,
        };
        let is_over = asked > self.backoff_max;
        let pause = asked.saturating_add(jitter);
        (!is_over && pause < time_to_deadline).then_some(pause)
    }
}

/// Retry budget: a percentage of the requests, plus a reserve for times of low traffic.
#[derive(Clone, Debug)]
pub struct RetryBudget {
    percent: u64,
    /// Balance, in hundredths of a retry.
    balance: u64,
    balance_max: u64,
}

/// Cost of one retry to the retry budget, whose balance is in hundredths of a retry.
const RETRY_COST: u64 = 100;

impl RetryBudget {
    /// Creates a full retry budget. It refills at the rate `retries_per_100_requests`, and holds at most
    /// `saved_retries_max` unused retries.
    pub fn new(retries_per_100_requests: u32, saved_retries_max: u32) -> Self {
        let held_max = u64::from(saved_retries_max) * RETRY_COST;
        Self { percent: retries_per_100_requests.into(), balance: held_max, balance_max: held_max }
    }

    /// Adds the fraction of a retry that each request earns to the retry budget.
    pub fn deposit(&mut self) {
        self.balance = self.balance.saturating_add(self.percent).min(self.balance_max);
    }

    /// Withdraws one retry. Returns false if the budget is exhausted.
    pub fn try_withdraw(&mut self) -> bool {
        let left = self.balance.checked_sub(RETRY_COST);
        self.balance = left.unwrap_or(self.balance);
        left.is_some()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::inference::TimeoutStage;

    const LONG: Duration = Duration::from_secs(120);

    fn away(retry_after_s: Option<u64>) -> BackendError {
        let retry_after = retry_after_s.map(Duration::from_secs);
        BackendError::RetryableStatus { backend: "b".into(), status: 503, retry_after }
    }

    #[test]
    fn only_transient_errors_are_retried() {
        let rules = RetryPolicy::default();
        let late = |stage| BackendError::Timeout { backend: "b".into(), stage };
        for (error, is_asked) in [
            (BackendError::Unreachable("refused".into()), true),
            (away(None), true),
            (late(TimeoutStage::FirstToken), false),
            (late(TimeoutStage::BetweenTokens), false),
            (late(TimeoutStage::Total), false),
            (BackendError::Unavailable("no model".into()), false),
            (BackendError::Busy { backend: "b".into() }, false),
            (BackendError::Failed { backend: "b".into(), reason: "no".into() }, false),
            (BackendError::Cancelled, false),
        ] {
            assert_eq!(rules.retry_delay(&error, 0, 0.5, LONG).is_some(), is_asked, "{error}");
        }
    }

    #[test]
    fn backoff_doubles_with_jitter_up_to_the_retry_limit() {
        let rules = RetryPolicy { retries_max: 9, ..RetryPolicy::default() };
        let ms = |repeats, chance| {
            rules.retry_delay(&away(None), repeats, chance, LONG).map(|pause| pause.as_millis())
        };
        assert_eq!(
            (ms(0, 0.0), ms(0, 0.5), ms(1, 0.5), ms(2, 0.5)),
            (Some(0), Some(50), Some(100), Some(200))
        );
        assert_eq!((ms(8, 0.999), ms(9, 0.0)), (Some(4995), None));
    }

    #[test]
    fn retry_after_is_honoured_within_the_deadline() {
        let rules = RetryPolicy::default();
        let s = Duration::from_secs;
        for (asks, remaining, expected) in [
            (Some(2), LONG, Some(s(2))),
            (Some(2), s(2), None),
            (Some(5), LONG, Some(s(5))),
            (Some(6), LONG, None),
            (Some(u64::MAX), Duration::MAX, None),
            (None, Duration::ZERO, None),
        ] {
            assert_eq!(rules.retry_delay(&away(asks), 0, 0.0, remaining), expected, "{asks:?}");
        }
        let pause = rules.retry_delay(&away(Some(2)), 0, 0.5, LONG).unwrap();
        assert_eq!(pause, s(2) + Duration::from_millis(50), "never before it asked for");
    }

    #[test]
    fn a_budget_of_nothing_allows_nothing() {
        for mut budget in [RetryBudget::new(0, 0), RetryBudget::new(100, 0)] {
            budget.deposit();
            assert!(!budget.try_withdraw());
        }
    }

    proptest! {
        /// No window of requests has more retries than its percentage plus the reserve.
        #[test]
        fn extra_calls_stay_within_their_share(
            wants in proptest::collection::vec(0..4_u32, 1..500),
            percent in 0..50_u32,
            reserve in 0..20_u32,
        ) {
            let mut budget = RetryBudget::new(percent, reserve);
            let spent: Vec<u32> = wants
                .iter()
                .map(|wanted| {
                    budget.deposit();
                    (0..*wanted).map(|_| u32::from(budget.try_withdraw())).sum()
                })
                .collect();
            for from in 0..spent.len() {
                let mut extra = 0;
                for (requests, calls) in spent[from..].iter().enumerate() {
                    extra += calls;
                    let allowed = reserve * 100 + percent * u32::try_from(requests + 1).unwrap();
                    prop_assert!(extra * 100 <= allowed);
                }
            }
        }

        #[test]
        fn no_pause_reaches_the_deadline(
            repeats in 0..5_u32,
            chance in 0.0..1.0_f64,
            remaining_ms in 0..10_000_u64,
            asks in proptest::option::of(0..10_u64),
        ) {
            let remaining = Duration::from_millis(remaining_ms);
            let pause = RetryPolicy::default().retry_delay(&away(asks), repeats, chance, remaining);
            prop_assert!(pause.is_none_or(|pause| pause < remaining));
        }
    }
}
