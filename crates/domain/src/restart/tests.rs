//! Randomized tests of the restart policy over groups, failures and event orders.

use super::*;

fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Seeded xorshift64* generator, for reproducible event orders.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        (self.0.wrapping_mul(0x2545_F491_4F6C_DD1D) >> 33) as usize % bound
    }

    fn choose<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())]
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum SimulatedChildState {
    Dead,
    Starting,
    Running,
    Stopping,
}

/// Simulated supervisor, which executes the state machine's actions in any feasible order.
struct SupervisorSim {
    machine: RestartStateMachine,
    children: Vec<ChildRestartPolicy>,
    now: Duration,
    instances: Vec<(SimulatedChildState, u64)>,
    timers: Vec<(Duration, usize, u64)>,
    starts: Vec<(Duration, usize)>,
    ready_count: usize,
    exit_reason: Option<GroupExitReason>,
    jitter: f64,
}

impl SupervisorSim {
    fn new(policy: SupervisorRestartPolicy, children: Vec<ChildRestartPolicy>) -> Self {
        let machine = RestartStateMachine::new(policy, children.iter().map(|child| (*child, 0)));
        let instances = vec![(SimulatedChildState::Dead, 0); children.len()];
        let mut sim = Self {
            machine,
            children,
            now: Duration::ZERO,
            instances,
            timers: Vec::new(),
            starts: Vec::new(),
            ready_count: 0,
            exit_reason: None,
            jitter: 0.5,
        };
        sim.send(SupervisionGroupEvent::Begin);
        sim
    }

    fn send(&mut self, event: SupervisionGroupEvent) {
        for action in self.machine.handle_event(self.now, event, self.jitter) {
            assert_eq!(self.exit_reason, None, "{action:?} after the end");
            match action {
                SupervisorAction::Start { child, generation } => {
                    let (state, previous_generation) = self.instances[child];
                    assert_eq!(state, SimulatedChildState::Dead, "two incarnations of {child}");
                    assert_eq!(generation, previous_generation + 1, "generations of {child}");
                    assert!(
                        !self.machine.is_stopping_or_stopped(),
                        "started {child} during shutdown"
                    );
                    self.instances[child] = (SimulatedChildState::Starting, generation);
                    self.starts.push((self.now, child));
                }
                SupervisorAction::Stop { child, generation } => {
                    let (state, current_generation) = self.instances[child];
                    assert!(
                        matches!(
                            state,
                            SimulatedChildState::Starting | SimulatedChildState::Running
                        ),
                        "stop of dead {child}"
                    );
                    assert_eq!(
                        generation, current_generation,
                        "stop of another incarnation of {child}"
                    );
                    let stopping = self
                        .instances
                        .iter()
                        .any(|(state, _)| *state == SimulatedChildState::Stopping);
                    assert!(!stopping, "two stops at once");
                    self.instances[child].0 = SimulatedChildState::Stopping;
                }
                SupervisorAction::Wait { child, generation, delay } => {
                    self.timers.push((self.now + delay, child, generation));
                }
                SupervisorAction::Ready => self.ready_count += 1,
                SupervisorAction::Ended(outcome) => {
                    assert!(
                        self.instances.iter().all(|(state, _)| *state == SimulatedChildState::Dead)
                    );
                    self.exit_reason = Some(outcome);
                }
            }
        }
    }

    /// Makes a running or starting child exit.
    fn fail(&mut self, child: usize) {
        let generation = self.instances[child].1;
        self.instances[child].0 = SimulatedChildState::Dead;
        self.send(SupervisionGroupEvent::Exited { child, generation });
    }

    /// Completes one pending operation; false if there is none.
    fn advance(&mut self, rng: &mut Random, may_fail_starts: bool) -> bool {
        let pending: Vec<_> = (0..self.instances.len())
            .filter(|child| {
                matches!(
                    self.instances[*child].0,
                    SimulatedChildState::Starting | SimulatedChildState::Stopping
                )
            })
            .collect();
        if pending.is_empty() {
            self.timers.sort();
            if self.timers.is_empty() {
                return false;
            }
            let (deadline, child, generation) = self.timers.remove(0);
            self.now = self.now.max(deadline);
            self.send(SupervisionGroupEvent::Elapsed { child, generation });
            return true;
        }
        let child = rng.choose(&pending);
        let (state, generation) = self.instances[child];
        self.now += Duration::from_millis(rng.below(20) as u64);
        if state == SimulatedChildState::Stopping || (may_fail_starts && rng.below(4) == 0) {
            self.fail(child);
        } else {
            self.instances[child].0 = SimulatedChildState::Running;
            self.send(SupervisionGroupEvent::Started { child, generation });
        }
        true
    }

    /// Runs to quiescence without further failures.
    fn run_until_idle(&mut self, rng: &mut Random) {
        for _ in 0..10_000 {
            if self.exit_reason.is_some() || !self.advance(rng, false) {
                return;
            }
        }
        panic!("the simulation did not become idle");
    }

    fn generations(&self) -> Vec<u64> {
        self.instances.iter().map(|(_, generation)| *generation).collect()
    }
}

fn lenient_policy() -> SupervisorRestartPolicy {
    SupervisorRestartPolicy {
        intensity: RestartIntensity { restarts_max: 1_000_000, window: seconds(60) },
        backoff: Backoff {
            initial_delay: Duration::from_millis(10),
            delay_max: seconds(10),
            stable_uptime: seconds(30),
        },
        retry_interval: seconds(30),
    }
}

fn child_policy() -> ChildRestartPolicy {
    let intensity = RestartIntensity { restarts_max: 1_000_000, window: seconds(10) };
    ChildRestartPolicy { is_critical: false, intensity }
}

#[test]
fn a_failure_restarts_the_failed_child_alone() {
    let mut rng = Random(42);
    for _ in 0..300 {
        let count = 1 + rng.below(6);
        let mut sim = SupervisorSim::new(lenient_policy(), vec![child_policy(); count]);
        sim.run_until_idle(&mut rng);
        let first: Vec<_> = sim.starts.iter().map(|(_, child)| *child).collect();
        assert!(first.is_sorted(), "started in the order {first:?}");
        assert_eq!(sim.ready_count, 1);
        let failed = rng.below(count);
        sim.now += seconds(60);
        sim.fail(failed);
        sim.run_until_idle(&mut rng);
        let expected: Vec<_> = (0..count).map(|it| 1 + u64::from(it == failed)).collect();
        assert_eq!(sim.generations(), expected);
    }
}

#[test]
fn invariants_hold_for_random_groups() {
    for seed in 1..=2_000 {
        let mut rng = Random(u64::wrapping_mul(seed, 0x9E37_79B9_7F4A_7C15));
        let restarts_max = 1 + rng.below(30) as u32;
        let mut policy = lenient_policy();
        policy.intensity = RestartIntensity { restarts_max, window: seconds(10) };
        let count = 1 + rng.below(7);
        let children: Vec<_> = (0..count)
            .map(|_| ChildRestartPolicy {
                is_critical: rng.below(4) == 0,
                intensity: RestartIntensity {
                    restarts_max: 1 + rng.below(6) as u32,
                    window: seconds(10),
                },
            })
            .collect();
        let mut sim = SupervisorSim::new(policy, children);
        for _ in 0..rng.below(200) {
            if sim.exit_reason.is_some() {
                break;
            }
            sim.jitter = rng.below(100) as f64 / 100.0;
            match rng.below(10) {
                0..6 => {
                    sim.advance(&mut rng, true);
                }
                6 => sim.now += Duration::from_millis(rng.below(5_000) as u64),
                _ => {
                    let child = rng.below(count);
                    if sim.instances[child].0 != SimulatedChildState::Dead {
                        sim.fail(child);
                    }
                }
            }
            // Events for stale generations are ignored.
            let (_, generation) = sim.instances[rng.below(count)];
            if generation > 0 {
                let stale = generation - 1;
                let child = rng.below(count);
                if sim.instances[child].1 != stale {
                    sim.send(SupervisionGroupEvent::Exited { child, generation: stale });
                    sim.send(SupervisionGroupEvent::Started { child, generation: stale });
                }
            }
        }
        sim.run_until_idle(&mut rng);
        assert_idle_invariants(&sim, seed);
        sim.send(SupervisionGroupEvent::Shutdown);
        sim.run_until_idle(&mut rng);
        assert!(sim.exit_reason.is_some(), "seed {seed}: did not end");
    }
}

fn assert_idle_invariants(sim: &SupervisorSim, seed: u64) {
    if sim.exit_reason.is_some() {
        return;
    }
    assert_eq!(sim.ready_count, 1, "seed {seed}: ready once");
    for (index, policy) in sim.children.iter().enumerate() {
        let state = sim.machine.state(index);
        let is_running = matches!(state, Some(ChildState::Running { .. }));
        assert!(is_running, "seed {seed}: child {index} {policy:?} is {state:?}");
    }
    for (index, policy) in sim.children.iter().enumerate() {
        let starts: Vec<_> =
            sim.starts.iter().filter(|(_, child)| *child == index).map(|(at, _)| *at).collect();
        for first in &starts {
            let window = *first..*first + policy.intensity.window;
            let starts_in_window = starts.iter().filter(|at| window.contains(*at)).count();
            // Beside the restarts: the first start, and one slow retry.
            let starts_max = policy.intensity.restarts_max as usize + 2;
            assert!(
                starts_in_window <= starts_max,
                "seed {seed}: child {index} started {starts_in_window} times"
            );
        }
    }
}

#[test]
fn budget_limits_restarts_per_sliding_window() {
    let mut budget = RestartBudget::new(RestartIntensity { restarts_max: 3, window: seconds(10) });
    for now in [0, 1, 2] {
        assert!(budget.try_spend(seconds(now)));
    }
    assert!(!budget.try_spend(Duration::from_millis(9_999)));
    assert!(budget.try_spend(seconds(10)), "the first has left the window");
    assert!(!budget.try_spend(Duration::from_millis(10_500)));
    assert!(budget.try_spend(seconds(11)));
}

#[test]
fn slow_start_failures_exhaust_the_budget() {
    let intensity = RestartIntensity { restarts_max: 3, window: seconds(10) };
    let critical = ChildRestartPolicy { is_critical: true, intensity };
    let mut rng = Random(11);
    let mut sim = SupervisorSim::new(lenient_policy(), vec![critical]);
    for start in 1..=4 {
        assert_eq!((sim.starts.len(), sim.exit_reason), (start, None));
        // The start times out after half a minute, which is three times the window.
        sim.now += seconds(30);
        sim.fail(0);
        while sim.instances[0].0 == SimulatedChildState::Dead && sim.advance(&mut rng, false) {}
    }
    assert_eq!(sim.exit_reason, Some(GroupExitReason::ChildBudget { child: 0 }));

    // A successful start in between resets the count.
    let mut sim = SupervisorSim::new(lenient_policy(), vec![critical]);
    for _ in 0..4 {
        for _ in 0..3 {
            sim.now += seconds(30);
            sim.fail(0);
            while sim.instances[0].0 == SimulatedChildState::Dead && sim.advance(&mut rng, false) {}
        }
        let generation = sim.instances[0].1;
        sim.instances[0].0 = SimulatedChildState::Running;
        sim.send(SupervisionGroupEvent::Started { child: 0, generation });
        sim.now += seconds(60);
        sim.fail(0);
    }
    assert_eq!(sim.exit_reason, None);
}

#[test]
fn backoff_starts_at_the_second_failure_and_doubles() {
    let backoff = lenient_policy().backoff;
    assert_eq!(backoff.delay(0, 0.5), Duration::ZERO);
    assert_eq!(backoff.delay(1, 0.5), Duration::ZERO);
    assert_eq!(backoff.delay(2, 0.5), Duration::from_millis(10));
    assert_eq!(backoff.delay(3, 0.5), Duration::from_millis(20));
    assert_eq!(backoff.delay(12, 0.5), seconds(10));
    assert_eq!(backoff.delay(u32::MAX, 0.5), seconds(10));
    assert_eq!(backoff.delay(2, 0.0), Duration::from_millis(8));
    assert!(backoff.delay(2, 1.0) <= Duration::from_millis(12));
}

#[test]
fn stable_uptime_resets_the_backoff() {
    let mut rng = Random(7);
    let mut sim = SupervisorSim::new(lenient_policy(), vec![child_policy()]);
    sim.run_until_idle(&mut rng);
    let fail_quickly = |sim: &mut SupervisorSim| {
        sim.now += Duration::from_millis(1);
        sim.fail(0);
        sim.timers.len()
    };
    assert_eq!(fail_quickly(&mut sim), 0, "no backoff after a first failure");
    sim.run_until_idle(&mut rng);
    assert_eq!(fail_quickly(&mut sim), 1, "backoff after a second quick failure");
    sim.run_until_idle(&mut rng);
    sim.now += seconds(5);
    sim.fail(0);
    assert_eq!(sim.timers.len(), 0, "a late failure is not a quick one");
    sim.run_until_idle(&mut rng);
    sim.now += seconds(31);
    sim.fail(0);
    sim.run_until_idle(&mut rng);
    assert_eq!(fail_quickly(&mut sim), 0, "failures are reset after stable uptime");
}
