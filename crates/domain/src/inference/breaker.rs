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
    pub failed_percent: u32,
    /// Minimum number of calls in the window for the failure rate to apply.
    pub calls_min: usize,
    /// Length of the sliding window.
    pub window: Duration,
    /// Consecutive failures at which the breaker opens, regardless of `calls_min`.
    pub consecutive_failures: u32,
    /// Time for which the circuit breaker first stays open. Doubles with every failed trial call in the half-open
    /// state.
    pub open: Duration,
    /// Maximum time that the circuit breaker stays open.
    pub open_max: Duration,
}

impl Default for CircuitBreakerPolicy {
    /// Returns the defaults: the breaker opens after five consecutive failures, or when half of at least 20 calls in 30
    /// seconds fail.
    ///
    /// A healthy backend is unlikely to reach either threshold. The breaker first stays open for 30 seconds, enough for
    /// a backend to restart, and for up to five minutes after repeated failures.
    fn default() -> Self {
        Self {
            failed_percent: 50,
            calls_min: 20,
            window: Duration::from_secs(30),
            consecutive_failures: 5,
            open: Duration::from_secs(30),
            open_max: Duration::from_secs(300),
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
    era: u64,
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
    era: u64,
    /// Number of times that the circuit breaker has opened since it was last closed.
    openings: u32,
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
            self.era += 1;
        }
        Some(BreakerCallPermit { era: self.era })
    }

    /// Records the outcome of the call that held `permit`, and returns the resulting transition, if any.
    pub fn record_call_outcome(
        &mut self,
        permit: BreakerCallPermit,
        health_signal: BackendHealthSignal,
        now: Duration,
        rules: &CircuitBreakerPolicy,
    ) -> Option<BreakerTransition> {
        if permit.era != self.era {
            return None;
        }
        match (self.state, health_signal) {
            // The probe was inconclusive; the next call probes again.
            (BreakerInternalState::Probing, BackendHealthSignal::None) => {
                self.state = BreakerInternalState::Open { until: now };
                self.era += 1;
                None
            }
            (BreakerInternalState::Probing, BackendHealthSignal::Healthy) => {
                *self = Self { era: self.era + 1, last_used: now, ..Self::default() };
                Some(BreakerTransition::Closed)
            }
            (BreakerInternalState::Probing, BackendHealthSignal::Unhealthy) => {
                Some(self.open(now, rules))
            }
            (
                BreakerInternalState::Closed,
                BackendHealthSignal::Healthy | BackendHealthSignal::Unhealthy,
            ) => {
                self.push_outcome(health_signal == BackendHealthSignal::Unhealthy, now, rules);
                self.should_open(rules).then(|| self.open(now, rules))
            }
            (BreakerInternalState::Closed, BackendHealthSignal::None)
            | (BreakerInternalState::Open { .. }, _) => None,
        }
    }

    fn push_outcome(&mut self, failed: bool, now: Duration, rules: &CircuitBreakerPolicy) {
        self.consecutive_failures =
            if failed { self.consecutive_failures.saturating_add(1) } else { 0 };
        let since = now.saturating_sub(rules.window);
        while self.outcomes.front().is_some_and(|(at, _)| *at < since) {
            self.outcomes.pop_front();
        }
        if self.outcomes.len() == OUTCOMES_MAX {
            self.outcomes.pop_front();
        }
        self.outcomes.push_back((now, failed));
    }

    fn should_open(&self, rules: &CircuitBreakerPolicy) -> bool {
        let calls = self.outcomes.len();
        let failed = self.outcomes.iter().filter(|(_, failed)| *failed).count();
        let percent = usize::try_from(rules.failed_percent).unwrap_or(usize::MAX);
        let is_half = calls >= rules.calls_min && failed * 100 >= calls.saturating_mul(percent);
        // A successful call never opens the breaker.
        self.consecutive_failures > 0
            && (is_half || self.consecutive_failures >= rules.consecutive_failures)
    }

    fn open(&mut self, now: Duration, rules: &CircuitBreakerPolicy) -> BreakerTransition {
        let doubled = 2_u32.saturating_pow(self.openings);
        let pause = rules.open.saturating_mul(doubled).min(rules.open_max);
        let state = BreakerInternalState::Open { until: now.saturating_add(pause) };
        let (era, openings) = (self.era + 1, self.openings.saturating_add(1));
        *self = Self { state, era, openings, last_used: now, ..Self::default() };
        BreakerTransition::Opened(pause)
    }
}

/// Map key of a circuit breaker: the index of the backend (endpoint), and the model name if the request named one.
type BackendIndexAndModelName = (usize, Option<String>);

/// All circuit breakers of a node: at most [`BREAKERS_MAX`], plus one per backend.
///
/// Once the limit is reached, further models of a backend share one breaker.
#[derive(Debug)]
pub struct CircuitBreakerRegistry {
    rules: CircuitBreakerPolicy,
    breakers: HashMap<BackendIndexAndModelName, Breaker>,
}

/// Permit from a circuit breaker for one call. The caller hands it back to record the call's outcome.
#[derive(Debug)]
pub struct BreakerRegistryCallPermit {
    key: BackendIndexAndModelName,
    pass: BreakerCallPermit,
}

impl CircuitBreakerRegistry {
    /// Creates an empty registry. Each circuit breaker is created on first use, in the closed state.
    pub fn new(rules: CircuitBreakerPolicy) -> Self {
        Self { rules, breakers: HashMap::new() }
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
        Some(BreakerRegistryCallPermit { pass: breaker.try_acquire(now)?, key })
    }

    /// Records the outcome of a call, and returns the resulting transition, if any.
    pub fn record(
        &mut self,
        permit: &BreakerRegistryCallPermit,
        health_signal: BackendHealthSignal,
        now: Duration,
    ) -> Option<BreakerTransition> {
        self.breakers.get_mut(&permit.key)?.record_call_outcome(
            permit.pass,
            health_signal,
            now,
            &self.rules,
        )
    }

    /// Whether a failure of this call would open its breaker.
    pub fn would_open_on_failure(&self, permit: &BreakerRegistryCallPermit, now: Duration) -> bool {
        let breaker = self.breakers.get(&permit.key).cloned();
        breaker
            .and_then(|mut it| {
                it.record_call_outcome(
                    permit.pass,
                    BackendHealthSignal::Unhealthy,
                    now,
                    &self.rules,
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
        let of_it = self.breakers.iter().filter(|((at, _), _)| *at == backend_index);
        of_it.map(|(_, breaker)| breaker.status(now)).max().unwrap_or(BreakerStatus::Closed)
    }

    /// Number of breakers.
    pub fn breaker_count(&self) -> usize {
        self.breakers.len()
    }

    /// Builds the key under which the circuit breaker for this backend and model is stored.
    fn breaker_key(&self, backend_index: usize, model: Option<&str>) -> BackendIndexAndModelName {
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
