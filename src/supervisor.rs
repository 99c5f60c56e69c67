//! Generic OTP-style supervisor. The restart policy is in `bizra_domain::restart`; this module executes its effects on
//! ractor, which reports exits but restarts nothing by itself.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::restart;
use bizra_domain::restart::{
    ActorExitKind, ChildState, GroupExitReason, RestartStateMachine, SupervisorAction,
    SupervisorRestartPolicy,
};
use bizra_os::clock;
pub use child::ChildSpec;
use child::{ChildCommand, ChildHandle};
use child_cells::ChildCellRegistry;
pub use child_set::{ChildGuard, ChildSet};
use futures_util::FutureExt;
use internal_events::{SupervisorInternalEvent, SupervisorRef, send_to_self, send_to_self_after};
use ractor::{ActorCell, ActorProcessingErr, SupervisionEvent};
pub use root::{RootSupervisor, RootSupervisorExit, nested_supervisor_spec};
use task_clock::PeriodicTickCounter;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::{error, warn};

use crate::actor::{ActorLiveness, RegisterActorCellFn};
use crate::messages::addr::MailboxItem;
use crate::messages::event::{ActorLifecycleChange, EventBus};
use crate::messages::supervisor::{ActorFailure, FAILURES_MAX, SupervisorMsg};
use crate::metrics::Metrics;

mod child;
mod child_cells;
mod child_set;
mod internal_events;
mod requests;
mod root;
mod task_clock;
mod watchdog;

/// Time to wait for a killed actor to exit before abandoning it: a CPU-bound handler cannot be interrupted.
const KILL_GRACE: Duration = Duration::from_secs(1);

/// Number of clock ticks into which the heartbeat timeout is divided. A child actor that does not answer a liveness
/// probe within that timeout counts as frozen.
///
/// The check allows one tick less, because the probe is sent partway through a tick.
const FROZEN_TICKS: u32 = 10;

/// Number of clock ticks that an actor's background task may run past its deadline before the actor is restarted.
/// Generous (twice the heartbeat timeout), because callers can set arbitrarily short deadlines.
const OVERDUE_TICKS: u64 = 2 * FROZEN_TICKS as u64;

/// Heartbeat interval and timeouts with which a supervisor monitors its children.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LivenessSettings {
    /// Time between heartbeats.
    pub heartbeat_interval: Duration,
    /// Heartbeat timeout after which a child actor counts as frozen. Extended automatically while the whole async
    /// runtime is lagging.
    pub heartbeat_timeout: Duration,
    /// Timeout for a child to start.
    pub start_timeout: Duration,
}

/// Settings of one supervisor, plus the node's shared metrics and event bus.
#[derive(Clone, Debug)]
pub struct SupervisorSettings {
    /// Limit on restarts per time window across all children, and the backoff between restarts.
    pub restart_policy: SupervisorRestartPolicy,
    /// Heartbeat and start timeouts.
    pub liveness: LivenessSettings,
    /// The node's metrics.
    pub metrics: Metrics,
    /// Event bus on which the supervisor publishes actor events.
    pub events: EventBus,
}

/// Supervisor actor: its settings and child specs.
struct Supervisor {
    name: String,
    settings: SupervisorSettings,
    children: ChildSet,
    liveness: Arc<ActorLiveness>,
    child_cells: ChildCellRegistry,
    /// Signalled when all children have started.
    ready: Arc<watch::Sender<bool>>,
    /// Channel on which the supervisor publishes why it exited. Set only for the root supervisor.
    exit: Option<Arc<watch::Sender<Option<RootSupervisorExit>>>>,
}

impl fmt::Debug for Supervisor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Supervisor").field("name", &self.name).finish_non_exhaustive()
    }
}

/// Supervisor's record of a running child actor.
#[derive(Debug)]
struct RunningChild {
    generation: u64,
    handle: ChildHandle,
    started_at: Instant,
    /// Unanswered liveness probe: the clock tick at which it was sent, and the child's heartbeat count at that time.
    probe: Option<(u64, u64)>,
    overdue: Option<ChildTaskPastDeadline>,
}

/// Record of a child actor's background task that is still running after its deadline.
#[derive(Clone, Copy, Debug)]
struct ChildTaskPastDeadline {
    task_id: u64,
    /// Clock tick at which the task was first found past its deadline.
    since_tick: u64,
    /// Whether a second heartbeat check also found the task overdue. This rules out a task that was just ending at its
    /// deadline.
    is_confirmed: bool,
}

impl RunningChild {
    /// Returns the kind of the message whose spawned task is past its deadline, if any.
    fn overdue_message_kind(&self) -> Option<&'static str> {
        let (_, task) = self.handle.liveness.oldest_overdue_task()?;
        self.overdue.is_some_and(|it| it.is_confirmed).then_some(task.kind)
    }

    /// Checks at clock tick `now_tick` whether a task of this child is stuck past its deadline. If the child must be
    /// restarted for it, returns the kind of message that spawned the task.
    fn detect_stuck_task(&mut self, now_tick: u64) -> Option<&'static str> {
        let previous = self.overdue.take();
        let (task_id, task) = self.handle.liveness.oldest_overdue_task()?;
        let since_tick = previous.filter(|it| it.task_id == task_id).map(|it| it.since_tick);
        let (is_confirmed, since_tick) = (since_tick.is_some(), since_tick.unwrap_or(now_tick));
        self.overdue = Some(ChildTaskPastDeadline { task_id, since_tick, is_confirmed });
        (!task.is_uncancellable && now_tick - since_tick >= OVERDUE_TICKS).then_some(task.kind)
    }
}

impl Drop for RunningChild {
    fn drop(&mut self) {
        // Dropping the actor's state normally aborts its tasks, but a handler that loops forever prevents that drop.
        self.handle.liveness.abort_spawned_tasks();
    }
}

#[derive(Debug)]
struct SupervisorState {
    clock: PeriodicTickCounter,
    _clock_task: AbortOnDropHandle<()>,
    _child_set_task: AbortOnDropHandle<()>,
    group: RestartStateMachine,
    /// The children by their index in `group`. A removed one stays until its index is reused.
    children: Vec<ChildSpec>,
    started_at: Instant,
    running: Vec<Option<RunningChild>>,
    /// Recent failures per child, newest first.
    failures: Vec<Vec<ActorFailure>>,
    /// Message of the last unexpected child exit, used in the supervisor's own exit reason.
    last_reason: String,
}

impl Supervisor {
    fn apply_child_event(
        &self,
        event: restart::SupervisionGroupEvent,
        myself: &SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        let jitter = clock::random_fraction();
        for effect in state.group.handle_event(state.started_at.elapsed(), event, jitter) {
            match effect {
                SupervisorAction::Start { child, generation } => {
                    self.launch_child(child, generation, myself, state);
                }
                SupervisorAction::Stop { child, generation } => {
                    self.stop_child(child, generation, myself, state)
                }
                SupervisorAction::Wait { child, generation, delay } => {
                    let name = state.children[child].name.as_str();
                    let pause_ms = u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
                    warn!(
                        actor = name,
                        pause_ms, "actor is down; backing off before the next restart"
                    );
                    self.settings.metrics.set_backoff(name, pause_ms);
                    send_to_self_after(
                        myself,
                        delay,
                        SupervisorInternalEvent::BackoffElapsed { child, generation },
                    );
                }
                SupervisorAction::Ready => {
                    self.ready.send_replace(true);
                }
                SupervisorAction::Ended(outcome) => {
                    return self.on_supervision_group_exit(outcome, myself, state);
                }
            }
        }
        Ok(())
    }

    fn launch_child(
        &self,
        child: usize,
        generation: u64,
        myself: &SupervisorRef,
        state: &SupervisorState,
    ) {
        let spec = &state.children[child];
        spec.mark_starting(generation);
        let child_cells = self.child_cells.clone();
        let register_cell: RegisterActorCellFn = Box::new({
            let child_cells = child_cells.clone();
            move |cell| {
                child_cells.insert(child, generation, cell);
            }
        });
        let mut launch_future = spec.launcher.launch(myself.get_cell(), generation, register_cell);
        let start_timeout = self.settings.liveness.start_timeout;
        let myself = myself.clone();
        let immediate_result = if spec.launcher.starts_without_awaiting() {
            (&mut launch_future).now_or_never()
        } else {
            None
        };
        let finish = move |result: Result<ChildHandle, String>| {
            if result.is_err() {
                child_cells
                    .remove_by_child_and_generation(child, generation)
                    .inspect(ActorCell::kill);
            }
            send_to_self(&myself, SupervisorInternalEvent::Launched { child, generation, result });
        };
        if let Some(result) = immediate_result {
            return finish(result.map_err(|failure| root::error_message(&*failure)));
        }
        bizra_os::task::spawn(async move {
            finish(match tokio::time::timeout(start_timeout, launch_future).await {
                Ok(result) => result.map_err(|failure| root::error_message(&*failure)),
                Err(_) => {
                    Err(format!("actor did not start within {} s", start_timeout.as_secs_f32()))
                }
            });
        });
    }

    fn on_child_launch_result(
        &self,
        child: usize,
        generation: u64,
        launch_result: Result<ChildHandle, String>,
        myself: &SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        match launch_result {
            Ok(handle) => {
                let is_current = state.group.generation(child) == generation;
                match state.group.state(child) {
                    Some(ChildState::Starting) if is_current => {}
                    // The child was asked to stop, has exited, or was abandoned in the meantime.
                    _ => {
                        handle.cell.kill();
                        return Ok(());
                    }
                }
                watchdog::watch_actor(
                    &state.children[child].name,
                    &self.settings.metrics,
                    &handle.liveness,
                    &state.clock,
                );
                let started_at = Instant::now();
                state.running[child] = Some(RunningChild {
                    generation,
                    handle,
                    started_at,
                    probe: None,
                    overdue: None,
                });
                self.settings
                    .metrics
                    .set_actor_start_count(state.children[child].name.as_str(), generation);
                let is_first = generation == 1;
                self.publish_actor_event(
                    &state.children[child],
                    generation,
                    if is_first {
                        ActorLifecycleChange::Started
                    } else {
                        ActorLifecycleChange::Restarted
                    },
                );
                self.apply_child_event(
                    restart::SupervisionGroupEvent::Started { child, generation },
                    myself,
                    state,
                )
            }
            Err(text) => self.on_child_exit(
                child,
                generation,
                ActorExitKind::StartFailed,
                text,
                myself,
                state,
            ),
        }
    }

    fn stop_child(
        &self,
        child: usize,
        generation: u64,
        myself: &SupervisorRef,
        state: &SupervisorState,
    ) {
        let spec = &state.children[child];
        let is_draining = match &state.running[child] {
            Some(running) => (running.handle.send_command)(ChildCommand::Drain),
            None => false,
        };
        if !is_draining {
            self.child_cells.kill(child, generation);
        }
        let timeout_event =
            SupervisorInternalEvent::StopTimeout { child, generation, was_killed: !is_draining };
        send_to_self_after(
            myself,
            if is_draining { spec.stop_grace } else { KILL_GRACE },
            timeout_event,
        );
    }

    fn on_stop_timeout(
        &self,
        child: usize,
        generation: u64,
        was_killed: bool,
        myself: &SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        let is_current = state.group.generation(child) == generation;
        if !is_current || state.group.state(child) != Some(ChildState::Stopping) {
            return Ok(());
        }
        let name = state.children[child].name.as_str();
        if was_killed {
            error!(actor = name, "actor did not exit after a kill, abandoning it");
            self.child_cells.remove_by_child_and_generation(child, generation);
            let text = "did not exit after a kill".to_owned();
            return self.on_child_exit(
                child,
                generation,
                ActorExitKind::Killed,
                text,
                myself,
                state,
            );
        }
        warn!(actor = name, "actor did not stop in time, killing it");
        self.child_cells.kill(child, generation);
        send_to_self_after(
            myself,
            KILL_GRACE,
            SupervisorInternalEvent::StopTimeout { child, generation, was_killed: true },
        );
        Ok(())
    }

    fn on_child_exit(
        &self,
        child: usize,
        generation: u64,
        exit_kind: ActorExitKind,
        exit_message: String,
        myself: &SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        if state.group.generation(child) != generation {
            return Ok(());
        }
        let spec = &state.children[child].clone();
        if matches!(exit_kind, ActorExitKind::Killed | ActorExitKind::Normal) {
            spec.launcher.mark_killed(generation);
        }
        spec.launcher.detach_exited_instance(generation, false);
        spec.mark_exited();
        state.running[child] = None;
        let was_expected = state.group.state(child) == Some(ChildState::Stopping);
        if was_expected {
            self.publish_actor_event(spec, generation, ActorLifecycleChange::Stopped);
        } else {
            warn!(actor = spec.name.as_str(), generation, reason = %exit_message, class = exit_kind.as_str(),
                "actor ended");
            state.last_reason = format!("actor {} ended: {exit_message}", spec.name);
            let failure = ActorFailure {
                class: exit_kind.as_str(),
                text: exit_message,
                at_ms: clock::now_unsigned_ms(),
            };
            self.publish_failure(spec, generation, &failure);
            state.failures[child].truncate(FAILURES_MAX - 1);
            state.failures[child].insert(0, failure);
        }
        self.apply_child_event(
            restart::SupervisionGroupEvent::Exited { child, generation },
            myself,
            state,
        )?;
        match state.group.state(child) {
            Some(ChildState::Failed) => {
                error!(
                    actor = spec.name.as_str(),
                    "actor failed too often: restart budget exhausted, retrying at a slow interval"
                );
                spec.launcher.detach_exited_instance(generation, true);
            }
            // A group that ends may be started again by the supervisor above it.
            Some(ChildState::Done) if state.group.is_stopping_or_stopped() => {}
            Some(ChildState::Done) => spec.launcher.detach_exited_instance(generation, true),
            _ if !was_expected => {
                self.settings.metrics.record_restart(spec.name.as_str(), exit_kind.as_str())
            }
            _ => {}
        }
        Ok(())
    }

    fn on_supervision_group_exit(
        &self,
        outcome: GroupExitReason,
        myself: &SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        if self.exit.is_some() {
            self.mark_children_down();
        }
        let reason = match outcome {
            GroupExitReason::Shutdown => "shutdown".to_owned(),
            GroupExitReason::ChildBudget { child } => {
                let spec = &state.children[child];
                let intensity = spec.restart_policy.intensity;
                format!(
                    "{}; restart limit exceeded ({} in {} s)",
                    state.last_reason,
                    intensity.restarts_max,
                    intensity.window.as_secs()
                )
            }
            GroupExitReason::GroupBudget { .. } => format!(
                "{}; restart limit exceeded ({} in {} s) for supervisor {}",
                state.last_reason,
                self.settings.restart_policy.intensity.restarts_max,
                self.settings.restart_policy.intensity.window.as_secs(),
                self.name
            ),
        };
        if let Some(exit) = &self.exit {
            exit.send_replace(Some(RootSupervisorExit { outcome, reason }));
        } else if outcome != GroupExitReason::Shutdown {
            self.liveness.mark_exited_with_error();
            return Err(reason.into());
        }
        myself.stop(None);
        Ok(())
    }

    /// Marks all children as permanently down, so that callers fail fast. Only for the root: a nested group may be
    /// restarted by its parent.
    fn mark_children_down(&self) {
        for spec in self.children.specs() {
            spec.on_supervisor_exit(true);
        }
    }

    /// Starts the children that are new in the set, and stops those that have left it.
    fn match_child_set(
        &self,
        myself: &SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        let wanted = self.children.specs();
        for child in 0..state.children.len() {
            if !state.group.is_removed(child)
                && !wanted.iter().any(|it| it.is_same_child(&state.children[child]))
            {
                self.apply_child_event(
                    restart::SupervisionGroupEvent::Remove { child },
                    myself,
                    state,
                )?;
            }
        }
        for spec in wanted {
            if state.children.iter().any(|it| it.is_same_child(&spec)) {
                continue;
            }
            match state.group.add_child(spec.restart_policy, spec.last_generation()) {
                Some(child) if child < state.children.len() => {
                    state.children[child] = spec;
                    state.failures[child].clear();
                }
                Some(_) => {
                    state.children.push(spec);
                    state.running.push(None);
                    state.failures.push(Vec::new());
                }
                None => {}
            }
        }
        self.apply_child_event(restart::SupervisionGroupEvent::Begin, myself, state)
    }

    /// Returns the nominal tick interval of the clock that measures heartbeat timeouts.
    fn tick_interval(&self) -> Duration {
        self.settings.liveness.heartbeat_timeout / FROZEN_TICKS
    }

    /// Probes every child, and replaces those that did not answer in time or whose work is stuck.
    fn check_child_liveness(
        &self,
        myself: &SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        let now_tick = state.clock.ticks();
        let mut frozen = Vec::new();
        for (child, running) in state.running.iter_mut().enumerate() {
            let Some(running) = running else { continue };
            let mut reason = running
                .detect_stuck_task(now_tick)
                .map(|kind| format!("the handler for {kind} is stuck past its deadline"));
            let RunningChild { generation, handle, probe, .. } = running;
            let liveness = &handle.liveness;
            let heartbeat_count = liveness.heartbeat_count();
            match *probe {
                Some((sent_tick, previous_count)) if previous_count == heartbeat_count => {
                    if now_tick - sent_tick >= u64::from(FROZEN_TICKS) - 1
                        && !liveness.is_exempt_from_watchdog()
                    {
                        let timeout_ms = self.settings.liveness.heartbeat_timeout.as_millis();
                        reason = Some(format!("no heartbeat response for {timeout_ms} ms"));
                    }
                }
                _ => {
                    *probe = (handle.send_command)(ChildCommand::Probe)
                        .then_some((now_tick, heartbeat_count))
                }
            }
            frozen.extend(reason.map(|text| (child, *generation, text)));
            let (mailbox_len, mailbox_capacity) =
                state.children[child].launcher.mailbox_len_and_capacity();
            let name = state.children[child].name.as_str();
            self.settings.metrics.set_mailbox_len(name, mailbox_len, mailbox_capacity);
        }
        for (child, generation, text) in frozen {
            self.settings.metrics.record_missed_heartbeat(state.children[child].name.as_str());
            self.child_cells
                .remove_by_child_and_generation(child, generation)
                .inspect(ActorCell::kill);
            self.on_child_exit(child, generation, ActorExitKind::Frozen, text, myself, state)?;
        }
        Ok(())
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // Children must not outlive the supervisor. ractor spares draining children, and a stuck one would hold its
        // callers until their deadlines.
        self.child_cells.kill_all();
        // The root's children are never restarted; for a nested group, the parent decides.
        if self.exit.is_some() {
            self.mark_children_down();
        }
    }
}

impl ractor::Actor for Supervisor {
    type Msg = MailboxItem<SupervisorMsg>;
    type State = SupervisorState;
    type Arguments = RegisterActorCellFn;

    async fn pre_start(
        &self,
        myself: SupervisorRef,
        register_cell: RegisterActorCellFn,
    ) -> Result<SupervisorState, ActorProcessingErr> {
        register_cell(myself.get_cell());
        let (clock, clock_task) = PeriodicTickCounter::start(self.tick_interval());
        let mut changes = self.children.subscribe();
        let child_set_task = bizra_os::task::spawn(async move {
            while changes.changed().await.is_ok() {
                send_to_self(&myself, SupervisorInternalEvent::ChildrenChanged);
            }
        });
        Ok(SupervisorState {
            clock,
            _clock_task: clock_task,
            _child_set_task: AbortOnDropHandle::new(child_set_task),
            group: RestartStateMachine::new(self.settings.restart_policy, []),
            children: Vec::new(),
            started_at: Instant::now(),
            running: Vec::new(),
            failures: Vec::new(),
            last_reason: String::new(),
        })
    }

    async fn post_start(
        &self,
        myself: SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        myself.send_interval(self.settings.liveness.heartbeat_interval, || {
            MailboxItem::Internal(Box::new(SupervisorInternalEvent::Heartbeat))
        });
        self.match_child_set(&myself, state)
    }

    async fn handle(
        &self,
        myself: SupervisorRef,
        item: MailboxItem<SupervisorMsg>,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        self.liveness.record_heartbeat();
        let event = match item {
            MailboxItem::Work(request) => {
                self.handle_request(request, &myself, state);
                return Ok(());
            }
            MailboxItem::Probe => return Ok(()),
            MailboxItem::Fault(fault) => return root::apply_injected_fault(fault, &myself).await,
            MailboxItem::Internal(event) => event.downcast::<SupervisorInternalEvent>(),
        };
        let Ok(event) = event else { return Ok(()) };
        match *event {
            SupervisorInternalEvent::Launched { child, generation, result } => {
                self.on_child_launch_result(child, generation, result, &myself, state)
            }
            SupervisorInternalEvent::BackoffElapsed { child, generation } => self
                .apply_child_event(
                    restart::SupervisionGroupEvent::Elapsed { child, generation },
                    &myself,
                    state,
                ),
            SupervisorInternalEvent::StopTimeout { child, generation, was_killed } => {
                self.on_stop_timeout(child, generation, was_killed, &myself, state)
            }
            SupervisorInternalEvent::Heartbeat => {
                self.check_child_liveness(&myself, state)?;
                // A child that was starting could not be removed.
                self.match_child_set(&myself, state)
            }
            SupervisorInternalEvent::ChildrenChanged => self.match_child_set(&myself, state),
            SupervisorInternalEvent::Shutdown => {
                self.apply_child_event(restart::SupervisionGroupEvent::Shutdown, &myself, state)
            }
        }
    }

    async fn handle_supervisor_evt(
        &self,
        myself: SupervisorRef,
        event: SupervisionEvent,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        let (cell, failure, reason) = match event {
            SupervisionEvent::ActorFailed(cell, failure) => (cell, Some(failure), None),
            SupervisionEvent::ActorTerminated(cell, _, reason) => (cell, None, reason),
            _ => return Ok(()),
        };
        let Some((child, generation)) = self.child_cells.remove_by_cell(&cell) else {
            return Ok(());
        };
        let (exit_kind, text) = match (failure, reason) {
            (Some(failure), _) => {
                let running = state.running[child].as_ref();
                let is_error = running.is_some_and(|p| p.handle.liveness.has_exited_with_error());
                let exit_kind = if is_error { ActorExitKind::Error } else { ActorExitKind::Panic };
                (exit_kind, root::error_message(&*failure))
            }
            (None, Some(reason)) if reason == "killed" => (ActorExitKind::Killed, reason),
            (None, reason) => {
                (ActorExitKind::Normal, reason.unwrap_or_else(|| "stopped".to_owned()))
            }
        };
        self.on_child_exit(child, generation, exit_kind, text, &myself, state)
    }
}
