//! Circuit breakers, one per endpoint and model.
//!
//! A breaker is closed while its backend works. It opens when too many calls fail, so that callers fail fast. After the
//! open period it is half-open: a single probe call tests the backend. Times are offsets from any fixed instant.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use crate::inference::BackendHealthSignal;

/// Maximum number of outcomes in a breaker's sliding window; the oldest are dropped first.
const OUTCOMES_MAX: usize = 256;

/// Maximum number of circuit breakers per node. Each covers one backend and model, and a node uses few of either.
pub const BREAKERS_MAX: usize = 256;

/// Circuit breaker settings: the failure thresholds at which it opens, and how long it stays open.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CircuitBreakerPolicy {
    /// Failure rate within the window, in percent, at which the breaker opens.
    pub failure_rate_percent: u32,
    /// Minimum number of calls in the window for the failure rate to apply.
    pub calls_min: usize,
    /// Length of the sliding window.
    pub window: Duration,
    /// Consecutive failures at which the breaker opens, regardless of `calls_min`.
    pub consecutive_failures: u32,
    /// Time for which the circuit breaker first stays open. Doubles with every failed trial call in the half-open
    /// state.
    pub open_duration: Duration,
    /// Maximum time that the circuit breaker stays open.
    pub open_duration_max: Duration,
}

impl Default for CircuitBreakerPolicy {
    /// Returns the defaults: the breaker opens after five consecutive failures, or when half of at least 20 calls in 30
    /// seconds fail.
    ///
    /// A healthy backend is unlikely to reach either threshold. The breaker first stays open for 30 seconds, enough for
    /// a backend to restart, and for up to five minutes after repeated failures.
    fn default() -> Self {
        Self {
            failure_rate_percent: 50,
            calls_min: 20,
            window: Duration::from_secs(30),
            consecutive_failures: 5,
            open_duration: Duration::from_secs(30),
            open_duration_max: Duration::from_secs(300),
        }
    }
}

/// State of a circuit breaker, ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum BreakerStatus {
    /// Calls are allowed.
    Closed,
    /// One probe call is allowed, or is in flight.
    HalfOpen,
    /// Calls are rejected.
    Open,
}

impl BreakerStatus {
    /// Serialized name of the breaker state.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "closed",
            Self::HalfOpen => "half_open",
            Self::Open => "open",
        }
    }
}

/// State transition of a breaker, caused by the outcome of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BreakerTransition {
    /// The breaker opened for this period.
    Opened(Duration),
    /// The probe succeeded and the breaker closed.
    Closed,
}

/// Permit for one call through a [`Breaker`], to be returned with the call's outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BreakerCallPermit {
    /// Number of state changes that the circuit breaker had made when the call started. Used to ignore the call's
    /// outcome if the state has changed since.
    generation: u64,
}

/// Circuit breaker: opens after too many failed backend calls, and then rejects calls for a while.
#[derive(Clone, Debug, Default)]
pub struct Breaker {
    state: BreakerInternalState,
    /// End time of each call and whether it failed, oldest first.
    outcomes: VecDeque<(Duration, bool)>,
    consecutive_failures: u32,
    /// Number of state transitions of this breaker, used to ignore the outcomes of calls that started in an earlier
    /// state.
    generation: u64,
    /// Number of times that the circuit breaker has opened since it was last closed.
    open_count: u32,
    last_used: Duration,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BreakerInternalState {
    #[default]
    Closed,
    Open {
        until: Duration,
    },
    /// Half-open: a trial request is in flight to test whether the backend has recovered.
    Probing,
}

impl Breaker {
    /// State at `now`.
    pub fn status(&self, now: Duration) -> BreakerStatus {
        match self.state {
            BreakerInternalState::Closed => BreakerStatus::Closed,
            BreakerInternalState::Open { until } if now < until => BreakerStatus::Open,
            BreakerInternalState::Open { .. } | BreakerInternalState::Probing => {
                BreakerStatus::HalfOpen
            }
        }
    }

    /// Whether a call would be allowed.
    pub fn would_allow(&self, now: Duration) -> bool {
        self.status(now) != BreakerStatus::Open && self.state != BreakerInternalState::Probing
    }

    /// Acquires a permit for one backend call; `None` if the circuit breaker rejects it. A half-open breaker grants a
    /// single permit, for a trial call.
    pub fn try_acquire(&mut self, now: Duration) -> Option<BreakerCallPermit> {
        if !self.would_allow(now) {
            return None;
        }
        if self.state != BreakerInternalState::Closed {
            self.state = BreakerInternalState::Probing;
            // Invalidate earlier permits, so that their outcomes are not mistaken for the probe's.
            self.generation += 1;
        }
        Some(BreakerCallPermit { generation: self.generation })
    }

    /// Records the outcome of the call that held `permit`, and returns the resulting transition, if any.
    pub fn record_call_outcome(
        &mut self,
        permit: BreakerCallPermit,
        health_signal: BackendHealthSignal,
        now: Duration,
        policy: &CircuitBreakerPolicy,
    ) -> Option<BreakerTransition> {
        if permit.generation != self.generation {
            return None;
        }
        match (self.state, health_signal) {
            // The probe was inconclusive; the next call probes again.
            (BreakerInternalState::Probing, BackendHealthSignal::None) => {
                self.state = BreakerInternalState::Open { until: now };
                self.generation += 1;
                None
            }
            (BreakerInternalState::Probing, BackendHealthSignal::Healthy) => {
                *self = Self { generation: self.generation + 1, last_used: now, ..Self::default() };
                Some(BreakerTransition::Closed)
            }
            (BreakerInternalState::Probing, BackendHealthSignal::Unhealthy) => {
                Some(self.open(now, policy))
            }
            (
                BreakerInternalState::Closed,
                BackendHealthSignal::Healthy | BackendHealthSignal::Unhealthy,
            ) => {
                self.push_outcome(health_signal == BackendHealthSignal::Unhealthy, now, policy);
                self.should_open(policy).then(|| self.open(now, policy))
            }
            (BreakerInternalState::Closed, BackendHealthSignal::None)
            | (BreakerInternalState::Open { .. }, _) => None,
        }
    }

    fn push_outcome(&mut self, failed: bool, now: Duration, policy: &CircuitBreakerPolicy) {
        self.consecutive_failures =
            if failed { self.consecutive_failures.saturating_add(1) } else { 0 };
        let window_start = now.saturating_sub(policy.window);
        while self.outcomes.front().is_some_and(|(ended_at, _)| *ended_at < window_start) {
            self.outcomes.pop_front();
        }
        if self.outcomes.len() == OUTCOMES_MAX {
            self.outcomes.pop_front();
        }
        self.outcomes.push_back((now, failed));
    }

    fn should_open(&self, policy: &CircuitBreakerPolicy) -> bool {
        let calls = self.outcomes.len();
        let failed = self.outcomes.iter().filter(|(_, failed)| *failed).count();
        let percent = usize::try_from(policy.failure_rate_percent).unwrap_or(usize::MAX);
        let reaches_failure_rate =
            calls >= policy.calls_min && failed * 100 >= calls.saturating_mul(percent);
        // A successful call never opens the breaker.
        self.consecutive_failures > 0
            && (reaches_failure_rate || self.consecutive_failures >= policy.consecutive_failures)
    }

    fn open(&mut self, now: Duration, policy: &CircuitBreakerPolicy) -> BreakerTransition {
        let backoff_factor = 2_u32.saturating_pow(self.open_count);
        let open_duration =
            policy.open_duration.saturating_mul(backoff_factor).min(policy.open_duration_max);
        let state = BreakerInternalState::Open { until: now.saturating_add(open_duration) };
        let (generation, open_count) = (self.generation + 1, self.open_count.saturating_add(1));
        *self = Self { state, generation, open_count, last_used: now, ..Self::default() };
        BreakerTransition::Opened(open_duration)
    }
}

/// Map key of a circuit breaker: the index of the backend (endpoint), and the model name if the request named one.
type BreakerKey = (usize, Option<String>);

/// All circuit breakers of a node: at most [`BREAKERS_MAX`], plus one per backend.
///
/// Once the limit is reached, further models of a backend share one breaker.
#[derive(Debug)]
pub struct CircuitBreakerRegistry {
    policy: CircuitBreakerPolicy,
    breakers: HashMap<BreakerKey, Breaker>,
}

/// Permit from a circuit breaker for one call. The caller hands it back to record the call's outcome.
#[derive(Debug)]
pub struct BreakerRegistryCallPermit {
    key: BreakerKey,
    inner: BreakerCallPermit,
}

impl CircuitBreakerRegistry {
    /// Creates an empty registry. Each circuit breaker is created on first use, in the closed state.
    pub fn new(policy: CircuitBreakerPolicy) -> Self {
        Self { policy, breakers: HashMap::new() }
    }

    /// Whether a call for `model` on the backend at `backend_index` would be allowed.
    pub fn would_allow(&self, backend_index: usize, model: Option<&str>, now: Duration) -> bool {
        let breaker = self.breakers.get(&self.breaker_key(backend_index, model));
        breaker.is_none_or(|breaker| breaker.would_allow(now))
    }

    /// Acquires a permit for one call for `model` on the backend at `backend_index`; `None` if its breaker rejects the
    /// call.
    pub fn try_acquire(
        &mut self,
        backend_index: usize,
        model: Option<&str>,
        now: Duration,
    ) -> Option<BreakerRegistryCallPermit> {
        let mut key = self.breaker_key(backend_index, model);
        if !self.breakers.contains_key(&key) && self.breakers.len() >= BREAKERS_MAX {
            self.evict_lru_closed_breaker();
            if self.breakers.len() >= BREAKERS_MAX {
                key.1 = None;
            }
        }
        let breaker = self.breakers.entry(key.clone()).or_default();
        breaker.last_used = now;
        Some(BreakerRegistryCallPermit { inner: breaker.try_acquire(now)?, key })
    }

    /// Records the outcome of a call, and returns the resulting transition, if any.
    pub fn record(
        &mut self,
        permit: &BreakerRegistryCallPermit,
        health_signal: BackendHealthSignal,
        now: Duration,
    ) -> Option<BreakerTransition> {
        self.breakers.get_mut(&permit.key)?.record_call_outcome(
            permit.inner,
            health_signal,
            now,
            &self.policy,
        )
    }

    /// Whether a failure of this call would open its breaker.
    pub fn would_open_on_failure(&self, permit: &BreakerRegistryCallPermit, now: Duration) -> bool {
        let breaker = self.breakers.get(&permit.key).cloned();
        breaker
            .and_then(|mut it| {
                it.record_call_outcome(
                    permit.inner,
                    BackendHealthSignal::Unhealthy,
                    now,
                    &self.policy,
                )
            })
            .is_some()
    }

    /// Time until the breaker of `model` on the backend at `backend_index` allows a trial call; zero unless it is open.
    pub fn remaining_open_time(
        &self,
        backend_index: usize,
        model: Option<&str>,
        now: Duration,
    ) -> Duration {
        match self.breakers.get(&self.breaker_key(backend_index, model)).map(|it| it.state) {
            Some(BreakerInternalState::Open { until }) => until.saturating_sub(now),
            _ => Duration::ZERO,
        }
    }

    /// Worst state among the circuit breakers of the backend at `backend_index`.
    pub fn status(&self, backend_index: usize, now: Duration) -> BreakerStatus {
        let backend_breakers =
            self.breakers.iter().filter(|((index, _), _)| *index == backend_index);
        backend_breakers
            .map(|(_, breaker)| breaker.status(now))
            .max()
            .unwrap_or(BreakerStatus::Closed)
    }

    /// Number of breakers.
    pub fn breaker_count(&self) -> usize {
        self.breakers.len()
    }

    /// Builds the key under which the circuit breaker for this backend and model is stored.
    fn breaker_key(&self, backend_index: usize, model: Option<&str>) -> BreakerKey {
        // Ollama lists a model without tag as `:latest`.
        let model = model.map(|name| name.strip_suffix(":latest").unwrap_or(name).to_owned());
        (backend_index, model)
    }

    /// Evicts the least recently used closed breaker, if there is one.
    fn evict_lru_closed_breaker(&mut self) {
        let closed = self
            .breakers
            .iter()
            .filter(|(_, breaker)| breaker.state == BreakerInternalState::Closed);
        let oldest =
            closed.min_by_key(|(_, breaker)| breaker.last_used).map(|(key, _)| key.clone());
        if let Some(key) = oldest {
            self.breakers.remove(&key);
        }
    }
}

#[cfg(test)]
mod tests;
