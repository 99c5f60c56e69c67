//! Restart policy of a supervisor, modelled on Erlang/OTP's `supervisor` with backoff and slow retry added.
//!
//! Every child is restarted whenever it exits (OTP's `permanent`), and its siblings keep running (`one_for_one`).
//!
//! [`RestartStateMachine`] uses no clock, randomness or actors: it takes events and returns actions, which the caller
//! executes and reports back as events. Each start of a child increments its generation; events for any other
//! generation than the current one are stale and ignored.

use std::time::Duration;

use policy::RestartBudget;
pub use policy::{
    ActorExitKind, Backoff, ChildRestartPolicy, QUICK_EXIT_UPTIME, RestartIntensity,
    SupervisorRestartPolicy,
};

mod policy;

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
    /// The child has ended for good, because it was removed or its supervision group is terminating.
    Done,
}

/// Input event of a [`RestartStateMachine`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SupervisionGroupEvent {
    /// Starts the children that have not started yet.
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
    /// Stops a child for good, while its siblings keep running. Ignored while the child is starting.
    Remove {
        /// Index of the child.
        child: usize,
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
        delay: Duration,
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
    policy: ChildRestartPolicy,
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
    awaits_first_start: bool,
    /// Whether the child is queued to be stopped in the ordered shutdown.
    must_stop: bool,
    /// Whether the child is not restarted when it exits.
    is_removed: bool,
}

impl ChildRestartState {
    fn new(policy: ChildRestartPolicy, generation: u64) -> Self {
        Self {
            policy,
            state: ChildState::Idle,
            generation,
            budget: RestartBudget::new(policy.intensity),
            quick_failures: 0,
            failed_starts: 0,
            on_probation: false,
            awaits_first_start: true,
            must_stop: false,
            is_removed: false,
        }
    }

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
    policy: SupervisorRestartPolicy,
    children: Vec<ChildRestartState>,
    budget: RestartBudget,
    phase: SupervisorPhase,
    has_reported_ready: bool,
}

impl RestartStateMachine {
    /// Creates the state machine for a group of child actors, none of which has started yet.
    ///
    /// Each item of `children` is a restart policy and the child's start counter (generation) under a previous
    /// supervisor, or 0 if there was none.
    pub fn new(
        policy: SupervisorRestartPolicy,
        children: impl IntoIterator<Item = (ChildRestartPolicy, u64)>,
    ) -> Self {
        let states = children
            .into_iter()
            .map(|(policy, generation)| ChildRestartState::new(policy, generation));
        Self {
            policy,
            children: states.collect(),
            budget: RestartBudget::new(policy.intensity),
            phase: SupervisorPhase::Up,
            has_reported_ready: false,
        }
    }

    /// Adds a child, which the next event starts, and returns its index: that of a removed child, or else the next.
    /// Returns `None` if the group is terminating.
    pub fn add_child(&mut self, policy: ChildRestartPolicy, generation: u64) -> Option<usize> {
        if self.is_stopping_or_stopped() {
            return None;
        }
        let entry = ChildRestartState::new(policy, generation);
        let free = self.children.iter().position(|it| it.state == ChildState::Done);
        match free {
            Some(child) => self.children[child] = entry,
            None => self.children.push(entry),
        }
        Some(free.unwrap_or(self.children.len() - 1))
    }

    /// Whether a child has been removed, even if it is still stopping.
    pub fn is_removed(&self, child: usize) -> bool {
        self.children.get(child).is_some_and(|entry| entry.is_removed)
    }

    /// Lifecycle state of a child; `None` for an unknown index.
    pub fn state(&self, child: usize) -> Option<ChildState> {
        self.children.get(child).map(|entry| entry.state)
    }

    /// Generation (start counter) of a child's current or last instance.
    pub fn generation(&self, child: usize) -> u64 {
        self.children.get(child).map_or(0, |entry| entry.generation)
    }

    /// Whether the group is shutting down or has terminated.
    pub fn is_stopping_or_stopped(&self) -> bool {
        self.phase != SupervisorPhase::Up
    }

    /// Handles one event and returns the actions that the supervisor must execute, in order.
    ///
    /// `now` is an offset from any fixed instant. `jitter_fraction` is a random number in [0, 1) for jitter.
    pub fn handle_event(
        &mut self,
        now: Duration,
        event: SupervisionGroupEvent,
        jitter_fraction: f64,
    ) -> Vec<SupervisorAction> {
        let mut actions = Vec::new();
        if self.phase == SupervisorPhase::Ended {
            return actions;
        }
        match event {
            SupervisionGroupEvent::Begin => {}
            SupervisionGroupEvent::Started { child, generation } => {
                self.on_child_started(now, child, generation)
            }
            SupervisionGroupEvent::Exited { child, generation } => {
                self.on_child_exited(now, child, generation, jitter_fraction, &mut actions);
            }
            SupervisionGroupEvent::Elapsed { child, generation } => {
                self.on_restart_delay_elapsed(child, generation)
            }
            SupervisionGroupEvent::Remove { child } => self.remove_child(child),
            SupervisionGroupEvent::Shutdown => self.begin_termination(GroupExitReason::Shutdown),
        }
        self.emit_pending_stops_and_starts(&mut actions);
        actions
    }

    fn remove_child(&mut self, child: usize) {
        // A start that is under way would report to the next child with this index.
        let entry = self.children.get_mut(child).filter(|it| it.state != ChildState::Starting);
        let Some(entry) = entry else { return };
        entry.is_removed = true;
        match entry.state {
            ChildState::Running { .. } => entry.must_stop = true,
            ChildState::Stopping => {}
            _ => entry.state = ChildState::Done,
        }
    }

    fn child_if_generation_matches(
        &mut self,
        child: usize,
        generation: u64,
    ) -> Option<&mut ChildRestartState> {
        self.children.get_mut(child).filter(|entry| entry.generation == generation)
    }

    fn on_child_started(&mut self, now: Duration, child: usize, generation: u64) {
        if let Some(entry) = self.child_if_generation_matches(child, generation)
            && entry.state == ChildState::Starting
        {
            entry.state = ChildState::Running { since: now };
            entry.awaits_first_start = false;
            entry.failed_starts = 0;
        }
    }

    fn on_restart_delay_elapsed(&mut self, child: usize, generation: u64) {
        if let Some(entry) = self.child_if_generation_matches(child, generation) {
            match entry.state {
                ChildState::BackingOff => entry.state = ChildState::Idle,
                ChildState::Failed => {
                    entry.state = ChildState::Idle;
                    entry.on_probation = true;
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
        let stable_uptime = self.policy.backoff.stable_uptime;
        let Some(entry) =
            self.child_if_generation_matches(child, generation).filter(|entry| entry.is_alive())
        else {
            return;
        };
        if is_ending || entry.is_removed {
            entry.state = ChildState::Done;
            entry.must_stop = false;
            return;
        }
        let uptime = match entry.state {
            ChildState::Running { since } => now.saturating_sub(since),
            _ => {
                entry.failed_starts = entry.failed_starts.saturating_add(1);
                Duration::ZERO
            }
        };
        if uptime < QUICK_EXIT_UPTIME {
            entry.quick_failures = entry.quick_failures.saturating_add(1);
        } else if uptime >= stable_uptime {
            entry.quick_failures = 0;
            entry.on_probation = false;
        }
        self.schedule_restart(now, child, uptime, jitter_fraction, actions);
    }

    fn schedule_restart(
        &mut self,
        now: Duration,
        child: usize,
        uptime: Duration,
        jitter_fraction: f64,
        actions: &mut Vec<SupervisorAction>,
    ) {
        let SupervisorRestartPolicy { backoff, retry_interval, .. } = self.policy;
        let entry = &mut self.children[child];
        let generation = entry.generation;
        // A hanging start outlasts the window and would never exhaust the budget, so count failed starts too.
        let is_within_start_limit = entry.failed_starts <= entry.policy.intensity.restarts_max;
        let is_within_budget =
            entry.budget.try_spend(now) && !entry.on_probation && is_within_start_limit;
        if !is_within_budget {
            if entry.policy.is_critical {
                entry.state = ChildState::Done;
                self.begin_termination(GroupExitReason::ChildBudget { child });
                return;
            }
            entry.state = ChildState::Failed;
            entry.awaits_first_start = false;
            actions.push(SupervisorAction::Wait { child, generation, delay: retry_interval });
            return;
        }
        if !self.budget.try_spend(now) {
            self.children[child].state = ChildState::Done;
            self.begin_termination(GroupExitReason::GroupBudget { child });
            return;
        }
        let entry = &mut self.children[child];
        let delay = if uptime < QUICK_EXIT_UPTIME {
            backoff.delay(entry.quick_failures, jitter_fraction)
        } else {
            Duration::ZERO
        };
        entry.state = if delay.is_zero() { ChildState::Idle } else { ChildState::BackingOff };
        if !delay.is_zero() {
            actions.push(SupervisorAction::Wait { child, generation, delay });
        }
    }

    fn begin_termination(&mut self, reason: GroupExitReason) {
        if self.phase != SupervisorPhase::Up {
            return;
        }
        self.phase = SupervisorPhase::Ending(reason);
        for entry in &mut self.children {
            if entry.is_alive() {
                entry.must_stop = true;
            } else {
                entry.state = ChildState::Done;
            }
        }
    }

    /// Emits the pending stop and start commands: children stop one at a time in reverse order, then start in order.
    fn emit_pending_stops_and_starts(&mut self, actions: &mut Vec<SupervisorAction>) {
        let is_stopping = self.children.iter().any(|entry| entry.state == ChildState::Stopping);
        let next_to_stop =
            self.children.iter().rposition(|entry| entry.must_stop && entry.is_alive());
        if let (false, Some(child)) = (is_stopping, next_to_stop) {
            let entry = &mut self.children[child];
            entry.state = ChildState::Stopping;
            entry.must_stop = false;
            actions.push(SupervisorAction::Stop { child, generation: entry.generation });
        }
        let is_stopping = is_stopping || next_to_stop.is_some();
        if let SupervisorPhase::Ending(reason) = self.phase {
            if !is_stopping {
                self.phase = SupervisorPhase::Ended;
                actions.push(SupervisorAction::Ended(reason));
            }
            return;
        }
        let mut may_start_in_order = !is_stopping;
        for (child, entry) in self.children.iter_mut().enumerate() {
            if entry.state == ChildState::Idle && (!entry.awaits_first_start || may_start_in_order)
            {
                entry.state = ChildState::Starting;
                entry.generation += 1;
                actions.push(SupervisorAction::Start { child, generation: entry.generation });
            }
            let is_running = matches!(entry.state, ChildState::Running { .. });
            let is_failed_or_done = matches!(entry.state, ChildState::Failed | ChildState::Done);
            may_start_in_order &= !entry.awaits_first_start || is_running || is_failed_or_done;
        }
        if may_start_in_order && !self.has_reported_ready {
            self.has_reported_ready = true;
            actions.push(SupervisorAction::Ready);
        }
    }
}

#[cfg(test)]
mod tests;
