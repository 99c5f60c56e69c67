//! Restart policy of a supervisor, modelled on Erlang/OTP's `supervisor` with backoff and slow retry added.
//!
//! Every child is restarted whenever it exits (OTP's `permanent`), and its siblings keep running (`one_for_one`).
//!
//! [`RestartStateMachine`] is a state machine without clock, randomness or actors: it takes events and returns effects, which the
//! caller executes and reports on. Each incarnation of a child has a generation; events for any other generation than
//! the current one are stale and ignored.

use std::time::Duration;

use rules::RestartBudget;
pub use rules::{
    ActorExitKind, Backoff, ChildRestartPolicy, QUICK_EXIT_UPTIME, RestartIntensity,
    SupervisorRestartPolicy,
};

mod rules;

/// Lifecycle state of a supervised child actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChildState {
    /// The child is not running, and is waiting for the supervisor to start it.
    Idle,
    /// The child is starting and is not running yet.
    Starting,
    /// The child has started and is running.
    Running {
        /// Time at which the child finished starting.
        since: Duration,
    },
    /// The child was asked to stop and has not exited yet.
    Stopping,
    /// Backing off before a restart.
    BackingOff,
    /// The child restarted too often, and is now retried only at a long fixed interval.
    Failed,
    /// The child has ended for good, because its supervision group is terminating.
    Done,
}

/// Input event of a [`RestartStateMachine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisionGroupEvent {
    /// Starts the supervisor's group of child actors.
    Begin,
    /// A child started successfully.
    Started {
        /// Index of the child.
        child: usize,
        /// Generation (start counter) of the child instance that started.
        generation: u64,
    },
    /// A child exited, or failed to start.
    Exited {
        /// Index of the child.
        child: usize,
        /// Generation (start counter) of the child instance that exited.
        generation: u64,
    },
    /// The delay requested by [`SupervisorAction::Wait`] has elapsed.
    Elapsed {
        /// Index of the child.
        child: usize,
        /// Generation (start counter) of the child instance that exited before the delay.
        generation: u64,
    },
    /// Shuts down the supervisor's group of child actors.
    Shutdown,
}

/// An action that the restart state machine asks the supervisor to execute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisorAction {
    /// Start a child; report [`SupervisionGroupEvent::Started`] or [`SupervisionGroupEvent::Exited`].
    Start {
        /// Index of the child.
        child: usize,
        /// Generation (start counter) of the new child instance.
        generation: u64,
    },
    /// Stop a child, by force when it takes too long; report [`SupervisionGroupEvent::Exited`].
    Stop {
        /// Index of the child.
        child: usize,
        /// Generation (start counter) of the child instance to stop.
        generation: u64,
    },
    /// Report [`SupervisionGroupEvent::Elapsed`] after a delay.
    Wait {
        /// Index of the child.
        child: usize,
        /// Generation (start counter) of the child instance that exited.
        generation: u64,
        /// Time to wait before reporting [`SupervisionGroupEvent::Elapsed`].
        pause: Duration,
    },
    /// Every child has started, or has failed so often that it is only retried periodically. Emitted once per group.
    Ready,
    /// Every child of the supervision group has exited. This is always the last action.
    Ended(GroupExitReason),
}

/// Reason why a supervisor's group of child actors terminated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GroupExitReason {
    /// A shutdown was requested.
    Shutdown,
    /// A critical child exhausted its restart budget.
    ChildBudget {
        /// Index of the critical child that exhausted its restart budget.
        child: usize,
    },
    /// The group's restart budget was exhausted.
    GroupBudget {
        /// Index of the child whose failure exhausted the group's restart budget.
        child: usize,
    },
}

#[derive(Clone, Debug)]
struct ChildRestartState {
    rules: ChildRestartPolicy,
    state: ChildState,
    generation: u64,
    budget: RestartBudget,
    /// Number of consecutive times that the child failed within [`QUICK_EXIT_UPTIME`] of starting.
    quick_failures: u32,
    /// Consecutive failed starts.
    failed_starts: u32,
    /// Whether the child was restarted from [`ChildState::Failed`] and has not yet run stably. One more failure returns
    /// it to that state.
    on_probation: bool,
    /// Whether the child is waiting for its first start, which happens only after all children before it have started.
    in_order: bool,
    /// Whether the child is queued to be stopped in the ordered shutdown.
    must_stop: bool,
}

impl ChildRestartState {
    fn is_alive(&self) -> bool {
        matches!(
            self.state,
            ChildState::Starting | ChildState::Running { .. } | ChildState::Stopping
        )
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SupervisorPhase {
    Up,
    Ending(GroupExitReason),
    Ended,
}

/// Restart state machine for the children of one supervisor.
#[derive(Clone, Debug)]
pub struct RestartStateMachine {
    rules: SupervisorRestartPolicy,
    slots: Vec<ChildRestartState>,
    budget: RestartBudget,
    phase: SupervisorPhase,
    was_ready: bool,
}

impl RestartStateMachine {
    /// Creates the state machine for a group of child actors, none of which has started yet.
    ///
    /// Each item of `children` is a restart policy and the child's start counter (generation) under a previous
    /// supervisor, or 0 if there was none.
    pub fn new(
        rules: SupervisorRestartPolicy,
        children: impl IntoIterator<Item = (ChildRestartPolicy, u64)>,
    ) -> Self {
        let slots = children.into_iter().map(|(rules, generation)| ChildRestartState {
            rules,
            state: ChildState::Idle,
            generation,
            budget: RestartBudget::new(rules.intensity),
            quick_failures: 0,
            failed_starts: 0,
            on_probation: false,
            in_order: true,
            must_stop: false,
        });
        Self {
            rules,
            slots: slots.collect(),
            budget: RestartBudget::new(rules.intensity),
            phase: SupervisorPhase::Up,
            was_ready: false,
        }
    }

    /// Lifecycle state of a child; `None` for an unknown index.
    pub fn state(&self, child: usize) -> Option<ChildState> {
        self.slots.get(child).map(|slot| slot.state)
    }

    /// Generation (start counter) of a child's current or last instance.
    pub fn generation(&self, child: usize) -> u64 {
        self.slots.get(child).map_or(0, |slot| slot.generation)
    }

    /// Whether the group is shutting down or has terminated.
    pub fn is_stopping_or_stopped(&self) -> bool {
        self.phase != SupervisorPhase::Up
    }

    /// Handles one event and returns the actions that the supervisor must execute, in order.
    ///
    /// `now` is an offset from any fixed instant. `jitter_fraction` is a random number in [0, 1) for jitter.
    pub fn handle_child_event(
        &mut self,
        now: Duration,
        event: SupervisionGroupEvent,
        jitter_fraction: f64,
    ) -> Vec<SupervisorAction> {
        let mut effects = Vec::new();
        if self.phase == SupervisorPhase::Ended {
            return effects;
        }
        match event {
            SupervisionGroupEvent::Begin => {}
            SupervisionGroupEvent::Started { child, generation } => {
                self.on_child_started(now, child, generation)
            }
            SupervisionGroupEvent::Exited { child, generation } => {
                self.on_child_exited(now, child, generation, jitter_fraction, &mut effects);
            }
            SupervisionGroupEvent::Elapsed { child, generation } => {
                self.on_restart_delay_elapsed(child, generation)
            }
            SupervisionGroupEvent::Shutdown => self.begin_termination(GroupExitReason::Shutdown),
        }
        self.emit_pending_stops_and_starts(&mut effects);
        effects
    }

    fn child_if_generation_matches(
        &mut self,
        child: usize,
        generation: u64,
    ) -> Option<&mut ChildRestartState> {
        self.slots.get_mut(child).filter(|slot| slot.generation == generation)
    }

    fn on_child_started(&mut self, now: Duration, child: usize, generation: u64) {
        if let Some(slot) = self.child_if_generation_matches(child, generation)
            && slot.state == ChildState::Starting
        {
            slot.state = ChildState::Running { since: now };
            slot.in_order = false;
            slot.failed_starts = 0;
        }
    }

    fn on_restart_delay_elapsed(&mut self, child: usize, generation: u64) {
        if let Some(slot) = self.child_if_generation_matches(child, generation) {
            match slot.state {
                ChildState::BackingOff => slot.state = ChildState::Idle,
                ChildState::Failed => {
                    slot.state = ChildState::Idle;
                    slot.on_probation = true;
                }
                _ => {}
            }
        }
    }

    fn on_child_exited(
        &mut self,
        now: Duration,
        child: usize,
        generation: u64,
        jitter_fraction: f64,
        actions: &mut Vec<SupervisorAction>,
    ) {
        let is_ending = self.is_stopping_or_stopped();
        let stable = self.rules.backoff.stable;
        let Some(slot) =
            self.child_if_generation_matches(child, generation).filter(|slot| slot.is_alive())
        else {
            return;
        };
        if is_ending {
            slot.state = ChildState::Done;
            slot.must_stop = false;
            return;
        }
        let age = match slot.state {
            ChildState::Running { since } => now.saturating_sub(since),
            _ => {
                slot.failed_starts = slot.failed_starts.saturating_add(1);
                Duration::ZERO
            }
        };
        if age < QUICK_EXIT_UPTIME {
            slot.quick_failures = slot.quick_failures.saturating_add(1);
        } else if age >= stable {
            slot.quick_failures = 0;
            slot.on_probation = false;
        }
        self.schedule_restart(now, child, age, jitter_fraction, actions);
    }

    fn schedule_restart(
        &mut self,
        now: Duration,
        child: usize,
        uptime: Duration,
        jitter_fraction: f64,
        actions: &mut Vec<SupervisorAction>,
    ) {
        let SupervisorRestartPolicy { backoff, retry, .. } = self.rules;
        let slot = &mut self.slots[child];
        let generation = slot.generation;
        // A hanging start outlasts the window and would never exhaust the budget, so count failed starts too.
        let comes_up = slot.failed_starts <= slot.rules.intensity.restarts_max;
        let is_within_budget = slot.budget.try_spend(now) && !slot.on_probation && comes_up;
        if !is_within_budget {
            if slot.rules.is_critical {
                slot.state = ChildState::Done;
                self.begin_termination(GroupExitReason::ChildBudget { child });
                return;
            }
            slot.state = ChildState::Failed;
            slot.in_order = false;
            actions.push(SupervisorAction::Wait { child, generation, pause: retry });
            return;
        }
        if !self.budget.try_spend(now) {
            self.slots[child].state = ChildState::Done;
            self.begin_termination(GroupExitReason::GroupBudget { child });
            return;
        }
        let slot = &mut self.slots[child];
        let pause = if uptime < QUICK_EXIT_UPTIME {
            backoff.delay(slot.quick_failures, jitter_fraction)
        } else {
            Duration::ZERO
        };
        slot.state = if pause.is_zero() { ChildState::Idle } else { ChildState::BackingOff };
        if !pause.is_zero() {
            actions.push(SupervisorAction::Wait { child, generation, pause });
        }
    }

    fn begin_termination(&mut self, outcome: GroupExitReason) {
        if self.phase != SupervisorPhase::Up {
            return;
        }
        self.phase = SupervisorPhase::Ending(outcome);
        for slot in &mut self.slots {
            if slot.is_alive() {
                slot.must_stop = true;
            } else {
                slot.state = ChildState::Done;
            }
        }
    }

    /// Emits the pending stop and start commands: children stop one at a time in reverse order, then start in order.
    fn emit_pending_stops_and_starts(&mut self, actions: &mut Vec<SupervisorAction>) {
        let is_stopping = self.slots.iter().any(|slot| slot.state == ChildState::Stopping);
        let next = self.slots.iter().rposition(|slot| slot.must_stop && slot.is_alive());
        if let (false, Some(child)) = (is_stopping, next) {
            let slot = &mut self.slots[child];
            slot.state = ChildState::Stopping;
            slot.must_stop = false;
            actions.push(SupervisorAction::Stop { child, generation: slot.generation });
        }
        let is_stopping = is_stopping || next.is_some();
        if let SupervisorPhase::Ending(outcome) = self.phase {
            if !is_stopping {
                self.phase = SupervisorPhase::Ended;
                actions.push(SupervisorAction::Ended(outcome));
            }
            return;
        }
        let mut may_start_in_order = !is_stopping;
        for (child, slot) in self.slots.iter_mut().enumerate() {
            if slot.state == ChildState::Idle && (!slot.in_order || may_start_in_order) {
                slot.state = ChildState::Starting;
                slot.generation += 1;
                actions.push(SupervisorAction::Start { child, generation: slot.generation });
            }
            let is_up = matches!(slot.state, ChildState::Running { .. });
            let is_out = matches!(slot.state, ChildState::Failed | ChildState::Done);
            may_start_in_order &= !slot.in_order || is_up || is_out;
        }
        if may_start_in_order && !self.was_ready {
            self.was_ready = true;
            actions.push(SupervisorAction::Ready);
        }
    }
}

#[cfg(test)]
mod tests;
