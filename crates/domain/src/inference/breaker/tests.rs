//! Table-driven and model-based tests of the circuit breakers.

use proptest::prelude::*;

use super::*;

const POLICY: CircuitBreakerPolicy = CircuitBreakerPolicy {
    failure_rate_percent: 50,
    calls_min: 20,
    window: Duration::from_secs(30),
    consecutive_failures: 5,
    open_duration: Duration::from_secs(30),
    open_duration_max: Duration::from_secs(300),
};

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

fn call(
    breaker: &mut Breaker,
    signal: BackendHealthSignal,
    now: Duration,
) -> Option<BreakerTransition> {
    let permit = breaker.try_acquire(now).expect("the breaker should allow the call");
    breaker.record_call_outcome(permit, signal, now, &POLICY)
}

fn fail_in_a_row(breaker: &mut Breaker, now: Duration) -> Option<BreakerTransition> {
    (0..POLICY.consecutive_failures)
        .map(|_| call(breaker, BackendHealthSignal::Unhealthy, now))
        .last()
        .flatten()
}

#[test]
fn breaker_opens_on_the_fifth_consecutive_failure() {
    let mut breaker = Breaker::default();
    for _ in 0..4 {
        assert_eq!(call(&mut breaker, BackendHealthSignal::Unhealthy, secs(0)), None);
    }
    assert_eq!(call(&mut breaker, BackendHealthSignal::Healthy, secs(0)), None);
    for _ in 0..4 {
        assert_eq!(call(&mut breaker, BackendHealthSignal::Unhealthy, secs(1)), None);
    }
    assert_eq!(
        call(&mut breaker, BackendHealthSignal::Unhealthy, secs(1)),
        Some(BreakerTransition::Opened(secs(30)))
    );
    assert_eq!(breaker.status(secs(30)), BreakerStatus::Open);
    assert!(breaker.try_acquire(secs(30)).is_none());
    assert_eq!(breaker.status(secs(31)), BreakerStatus::HalfOpen);
}

#[test]
fn breaker_opens_when_half_of_twenty_calls_in_the_window_fail() {
    // One call in `success_every` succeeds, so there are never five consecutive failures.
    let opens_after = |success_every: usize, step: Duration| {
        let mut breaker = Breaker::default();
        let mut now = Duration::ZERO;
        (1..200).find(|n| {
            now += step;
            let signal = if n % success_every == 0 {
                BackendHealthSignal::Healthy
            } else {
                BackendHealthSignal::Unhealthy
            };
            call(&mut breaker, signal, now).is_some()
        })
    };
    assert_eq!(opens_after(2, Duration::from_millis(100)), Some(21), "half of twenty failed");
    assert_eq!(opens_after(3, Duration::from_millis(100)), Some(20), "two thirds of twenty");
    assert_eq!(opens_after(3, secs(2)), None, "there are never twenty in a window");
}

#[test]
fn neutral_outcomes_do_not_count() {
    let mut breaker = Breaker::default();
    for _ in 0..4 {
        assert_eq!(call(&mut breaker, BackendHealthSignal::Unhealthy, secs(0)), None);
    }
    for _ in 0..100 {
        assert_eq!(call(&mut breaker, BackendHealthSignal::None, secs(0)), None);
    }
    assert_eq!(breaker.status(secs(0)), BreakerStatus::Closed);
    // Neutral outcomes do not reset the count of consecutive failures either.
    assert!(call(&mut breaker, BackendHealthSignal::Unhealthy, secs(0)).is_some());
}

#[test]
fn exactly_one_probe_passes_and_its_outcome_decides() {
    let mut breaker = Breaker::default();
    fail_in_a_row(&mut breaker, secs(0));
    let probe = breaker.try_acquire(secs(30)).unwrap();
    for _ in 0..100 {
        assert!(breaker.try_acquire(secs(30)).is_none(), "a probe is in flight");
    }
    assert_eq!(breaker.status(secs(30)), BreakerStatus::HalfOpen);
    // The caller cancelled, so the probe was inconclusive and the next call probes again.
    assert_eq!(
        breaker.record_call_outcome(probe, BackendHealthSignal::None, secs(31), &POLICY),
        None
    );
    let probe = breaker.try_acquire(secs(31)).unwrap();
    assert!(breaker.try_acquire(secs(31)).is_none());
    assert_eq!(
        breaker.record_call_outcome(probe, BackendHealthSignal::Healthy, secs(32), &POLICY),
        Some(BreakerTransition::Closed)
    );
    assert_eq!(breaker.status(secs(32)), BreakerStatus::Closed);
    assert_eq!(
        fail_in_a_row(&mut breaker, secs(33)),
        Some(BreakerTransition::Opened(secs(30))),
        "closing resets the backoff"
    );
}

#[test]
fn the_open_time_doubles_up_to_its_limit() {
    let mut breaker = Breaker::default();
    let mut now = secs(0);
    let mut transitions = vec![fail_in_a_row(&mut breaker, now)];
    for open_seconds in [30, 60, 120, 240, 300, 300] {
        now += secs(open_seconds);
        transitions.push(call(&mut breaker, BackendHealthSignal::Unhealthy, now));
    }
    let expected =
        [30, 60, 120, 240, 300, 300, 300].map(|s| Some(BreakerTransition::Opened(secs(s))));
    assert_eq!(transitions, expected);
}

#[test]
fn calls_started_before_the_breaker_opened_are_ignored() {
    let mut breaker = Breaker::default();
    let early: Vec<_> = (0..9).map(|_| breaker.try_acquire(secs(0)).unwrap()).collect();
    let (first, rest) = early.split_at(5);
    for permit in first {
        breaker.record_call_outcome(*permit, BackendHealthSignal::Unhealthy, secs(1), &POLICY);
    }
    assert_eq!(breaker.status(secs(1)), BreakerStatus::Open);
    for permit in &rest[..2] {
        assert_eq!(
            breaker.record_call_outcome(*permit, BackendHealthSignal::Healthy, secs(2), &POLICY),
            None
        );
    }
    let probe = breaker.try_acquire(secs(31)).unwrap();
    assert_eq!(
        breaker.record_call_outcome(rest[2], BackendHealthSignal::Healthy, secs(32), &POLICY),
        None,
        "a stale permit does not count as the probe"
    );
    assert_eq!(breaker.status(secs(32)), BreakerStatus::HalfOpen);
    assert_eq!(
        breaker.record_call_outcome(probe, BackendHealthSignal::Unhealthy, secs(33), &POLICY),
        Some(BreakerTransition::Opened(secs(60)))
    );
}

#[test]
fn breakers_are_per_backend_and_model_and_bounded() {
    let mut breakers = CircuitBreakerRegistry::new(POLICY);
    let fail = |breakers: &mut CircuitBreakerRegistry, endpoint, model: Option<&str>| {
        for _ in 0..5 {
            let permit = breakers.try_acquire(endpoint, model, secs(0)).unwrap();
            breakers.record(&permit, BackendHealthSignal::Unhealthy, secs(0));
        }
    };
    fail(&mut breakers, 0, Some("a:latest"));
    for (endpoint, model, passes) in
        [(0, Some("a"), false), (0, Some("b"), true), (0, None, true), (1, Some("a"), true)]
    {
        assert_eq!(breakers.would_allow(endpoint, model, secs(1)), passes, "{endpoint} {model:?}");
    }
    assert_eq!(
        (breakers.status(0, secs(1)), breakers.status(1, secs(1))),
        (BreakerStatus::Open, BreakerStatus::Closed)
    );
    // Caller-chosen names cannot grow the map without bound, nor evict an open breaker.
    for number in 0..10 * BREAKERS_MAX {
        breakers.try_acquire(0, Some(&format!("m{number}")), secs(2)).unwrap();
    }
    assert_eq!(breakers.breaker_count(), BREAKERS_MAX);
    assert!(!breakers.would_allow(0, Some("a"), secs(3)));
    // When all are open, further models share their endpoint's breaker, which is one more.
    for number in 0..BREAKERS_MAX {
        fail(&mut breakers, 1, Some(&format!("n{number}")));
        if breakers.breaker_count() > BREAKERS_MAX {
            break;
        }
    }
    assert!(breakers.breaker_count() <= BREAKERS_MAX + 2);
}

/// One step of a randomized run.
#[derive(Clone, Debug)]
enum BreakerOp {
    Wait(u64),
    Acquire,
    /// Ends the in-flight call at this index with this outcome.
    Record(usize, BackendHealthSignal),
}

fn breaker_op() -> impl Strategy<Value = BreakerOp> {
    let signal = prop_oneof![
        3 => Just(BackendHealthSignal::Unhealthy), 2 => Just(BackendHealthSignal::Healthy), 1 => Just(BackendHealthSignal::None)
    ];
    prop_oneof![
        1 => (1..40_000_u64).prop_map(BreakerOp::Wait),
        6 => Just(BreakerOp::Acquire),
        6 => (0..8_usize, signal).prop_map(|(index, signal)| BreakerOp::Record(index, signal)),
    ]
}

/// Reference model: keeps every outcome, and every call knows whether it is a probe.
#[derive(Default)]
struct ReferenceBreaker {
    outcomes: Vec<(Duration, bool)>,
    open_until: Option<Duration>,
    has_probe: bool,
    open_count: u32,
    generation: u64,
}

impl ReferenceBreaker {
    /// Whether a call passes, and whether it is the probe.
    fn try_acquire(&mut self, now: Duration) -> Option<bool> {
        match self.open_until {
            None => Some(false),
            Some(until) if now < until || self.has_probe => None,
            Some(_) => {
                self.has_probe = true;
                self.generation += 1;
                Some(true)
            }
        }
    }

    fn record(
        &mut self,
        generation: u64,
        is_probe: bool,
        signal: BackendHealthSignal,
        now: Duration,
    ) {
        if generation != self.generation {
            return;
        }
        if is_probe {
            self.has_probe = false;
            self.generation += 1;
            match signal {
                BackendHealthSignal::None => self.open_until = Some(now),
                BackendHealthSignal::Healthy => {
                    *self = Self { generation: self.generation, ..Self::default() }
                }
                BackendHealthSignal::Unhealthy => self.open(now),
            }
            return;
        }
        if signal == BackendHealthSignal::None || self.open_until.is_some() {
            return;
        }
        self.outcomes.push((now, signal == BackendHealthSignal::Unhealthy));
        let consecutive_failures =
            self.outcomes.iter().rev().take_while(|(_, failed)| *failed).count();
        let window: Vec<_> = self
            .outcomes
            .iter()
            .filter(|(ended_at, _)| *ended_at >= now.saturating_sub(POLICY.window))
            .collect();
        let failed = window.iter().filter(|(_, failed)| *failed).count();
        if consecutive_failures >= 5
            || (consecutive_failures > 0 && window.len() >= 20 && failed * 2 >= window.len())
        {
            self.generation += 1;
            self.open(now);
        }
    }

    fn open(&mut self, now: Duration) {
        let seconds = (30_u64 << self.open_count.min(10)).min(300);
        self.open_count += 1;
        self.outcomes.clear();
        self.open_until = Some(now + secs(seconds));
    }
}

proptest! {
    #[test]
    fn breaker_matches_the_reference_model(ops in proptest::collection::vec(breaker_op(), 0..400)) {
        let mut breaker = Breaker::default();
        let mut model = ReferenceBreaker::default();
        let mut now = Duration::ZERO;
        let mut calls: Vec<(BreakerCallPermit, u64, bool)> = Vec::new();
        for op in ops {
            match op {
                BreakerOp::Wait(ms) => now += Duration::from_millis(ms),
                BreakerOp::Acquire => {
                    let (permit, is_probe) = (breaker.try_acquire(now), model.try_acquire(now));
                    prop_assert_eq!(permit.is_some(), is_probe.is_some());
                    if let Some((permit, is_probe)) = permit.zip(is_probe) {
                        calls.push((permit, model.generation, is_probe));
                    }
                }
                BreakerOp::Record(index, signal) if index < calls.len() => {
                    let (permit, generation, is_probe) = calls.swap_remove(index);
                    breaker.record_call_outcome(permit, signal, now, &POLICY);
                    model.record(generation, is_probe, signal, now);
                }
                BreakerOp::Record(..) => {}
            }
            let expected_status = match model.open_until {
                None => BreakerStatus::Closed,
                Some(until) if now < until => BreakerStatus::Open,
                Some(_) => BreakerStatus::HalfOpen,
            };
            prop_assert_eq!(breaker.status(now), expected_status);
            let probes = calls.iter().filter(|(_, generation, is_probe)| {
                *is_probe && *generation == model.generation
            });
            prop_assert!(probes.count() <= 1);
        }
    }
}
