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
        let (backoff_base, backoff_max) = (Duration::from_millis(100), Duration::from_secs(5));
        Self { retries_max: 2, backoff_base, backoff_max }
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
        let backoff = self.backoff_base.saturating_mul(2_u32.saturating_pow(retries_so_far));
        // Full jitter, so that callers that failed together do not retry together.
        let jitter = backoff.min(self.backoff_max).mul_f64(random_fraction.clamp(0.0, 1.0));
        let server_delay = match error {
            BackendError::RetryableStatus { retry_after, .. } => retry_after.unwrap_or_default(),
            BackendError::Provider(error) => error.retry_after.unwrap_or_default(),
            _ => Duration::ZERO,
        };
        let exceeds_max = server_delay > self.backoff_max;
        let delay = server_delay.saturating_add(jitter);
        (!exceeds_max && delay < time_to_deadline).then_some(delay)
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
        let balance_max = u64::from(saved_retries_max) * RETRY_COST;
        Self { percent: retries_per_100_requests.into(), balance: balance_max, balance_max }
    }

    /// Adds the fraction of a retry that each request earns to the retry budget.
    pub fn deposit(&mut self) {
        self.balance = self.balance.saturating_add(self.percent).min(self.balance_max);
    }

    /// Withdraws one retry. Returns false if the budget is exhausted.
    pub fn try_withdraw(&mut self) -> bool {
        let remaining = self.balance.checked_sub(RETRY_COST);
        self.balance = remaining.unwrap_or(self.balance);
        remaining.is_some()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::inference::TimeoutStage;

    const LONG_TIMEOUT: Duration = Duration::from_secs(120);

    fn unavailable_error(retry_after_s: Option<u64>) -> BackendError {
        let retry_after = retry_after_s.map(Duration::from_secs);
        BackendError::RetryableStatus { backend: "b".into(), status: 503, retry_after }
    }

    #[test]
    fn only_transient_errors_are_retried() {
        let policy = RetryPolicy::default();
        let timeout = |stage| BackendError::Timeout { backend: "b".into(), stage };
        for (error, is_retried) in [
            (BackendError::Unreachable("refused".into()), true),
            (unavailable_error(None), true),
            (timeout(TimeoutStage::FirstToken), false),
            (timeout(TimeoutStage::BetweenTokens), false),
            (timeout(TimeoutStage::Total), false),
            (BackendError::Unavailable("no model".into()), false),
            (BackendError::Busy { backend: "b".into() }, false),
            (BackendError::Failed { backend: "b".into(), reason: "no".into() }, false),
            (BackendError::Cancelled, false),
        ] {
            assert_eq!(
                policy.retry_delay(&error, 0, 0.5, LONG_TIMEOUT).is_some(),
                is_retried,
                "{error}"
            );
        }
    }

    #[test]
    fn backoff_doubles_with_jitter_up_to_the_retry_limit() {
        let policy = RetryPolicy { retries_max: 9, ..RetryPolicy::default() };
        let delay_ms = |retries, jitter| {
            policy
                .retry_delay(&unavailable_error(None), retries, jitter, LONG_TIMEOUT)
                .map(|delay| delay.as_millis())
        };
        assert_eq!(
            (delay_ms(0, 0.0), delay_ms(0, 0.5), delay_ms(1, 0.5), delay_ms(2, 0.5)),
            (Some(0), Some(50), Some(100), Some(200))
        );
        assert_eq!((delay_ms(8, 0.999), delay_ms(9, 0.0)), (Some(4995), None));
    }

    #[test]
    fn retry_after_is_honoured_within_the_deadline() {
        let policy = RetryPolicy::default();
        let s = Duration::from_secs;
        for (retry_after_s, remaining, expected) in [
            (Some(2), LONG_TIMEOUT, Some(s(2))),
            (Some(2), s(2), None),
            (Some(5), LONG_TIMEOUT, Some(s(5))),
            (Some(6), LONG_TIMEOUT, None),
            (Some(u64::MAX), Duration::MAX, None),
            (None, Duration::ZERO, None),
        ] {
            assert_eq!(
                policy.retry_delay(&unavailable_error(retry_after_s), 0, 0.0, remaining),
                expected,
                "{retry_after_s:?}"
            );
        }
        let delay = policy.retry_delay(&unavailable_error(Some(2)), 0, 0.5, LONG_TIMEOUT).unwrap();
        assert_eq!(delay, s(2) + Duration::from_millis(50), "jitter is added to Retry-After");
    }

    #[test]
    fn zero_budget_allows_no_retries() {
        for mut budget in [RetryBudget::new(0, 0), RetryBudget::new(100, 0)] {
            budget.deposit();
            assert!(!budget.try_withdraw());
        }
    }

    proptest! {
        /// No window of requests has more retries than its percentage plus the reserve.
        #[test]
        fn retries_stay_within_the_budget(
            retry_attempts in proptest::collection::vec(0..4_u32, 1..500),
            percent in 0..50_u32,
            reserve in 0..20_u32,
        ) {
            let mut budget = RetryBudget::new(percent, reserve);
            let spent: Vec<u32> = retry_attempts
                .iter()
                .map(|attempts| {
                    budget.deposit();
                    (0..*attempts).map(|_| u32::from(budget.try_withdraw())).sum()
                })
                .collect();
            for from in 0..spent.len() {
                let mut retries = 0;
                for (requests, calls) in spent[from..].iter().enumerate() {
                    retries += calls;
                    let allowed = reserve * 100 + percent * u32::try_from(requests + 1).unwrap();
                    prop_assert!(retries * 100 <= allowed);
                }
            }
        }

        #[test]
        fn retry_delay_never_reaches_the_deadline(
            retries in 0..5_u32,
            jitter in 0.0..1.0_f64,
            remaining_ms in 0..10_000_u64,
            retry_after_s in proptest::option::of(0..10_u64),
        ) {
            let remaining = Duration::from_millis(remaining_ms);
            let delay = RetryPolicy::default().retry_delay(&unavailable_error(retry_after_s), retries, jitter, remaining);
            prop_assert!(delay.is_none_or(|delay| delay < remaining));
        }
    }
}
