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
mod internal_events;
mod root;
mod task_clock;
mod view;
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
    pub heartbeat: Duration,
    /// Heartbeat timeout after which a child actor counts as frozen. Extended automatically while the whole async
    /// runtime is lagging.
    pub frozen: Duration,
    /// Timeout for a child to start.
    pub start: Duration,
}

/// Settings of one supervisor, plus the node's shared metrics and event bus.
#[derive(Clone, Debug)]
pub struct SupervisorSettings {
    /// Limit on restarts per time window across all children, and the backoff between restarts.
    pub rules: SupervisorRestartPolicy,
    /// Heartbeat and start timeouts.
    pub watch: LivenessSettings,
    /// The node's metrics.
    pub metrics: Metrics,
    /// Event bus on which the supervisor publishes actor events.
    pub events: EventBus,
}

/// Supervisor actor: its settings and child specs.
struct Supervisor {
    name: String,
    settings: SupervisorSettings,
    children: Arc<[ChildSpec]>,
    heartbeat: Arc<ActorLiveness>,
    known: ChildCellRegistry,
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
    live: ChildHandle,
    since: Instant,
    /// Unanswered liveness probe: the clock tick at which it was sent, and the child's heartbeat count at that time.
    probe: Option<(u64, u64)>,
    overdue: Option<ActorTaskPastDeadline>,
}

/// Record of a child actor's background task that is still running after its deadline.
#[derive(Clone, Copy, Debug)]
struct ActorTaskPastDeadline {
    number: u64,
    /// Clock tick at which the task was first found past its deadline.
    since: u64,
    /// Whether a second heartbeat check also found the task overdue. This rules out a task that was just ending at its
    /// deadline.
    is_confirmed: bool,
}

impl RunningChild {
    /// Returns the kind of the message whose spawned task is past its deadline, if any.
    fn overdue_message_kind(&self) -> Option<&'static str> {
        let (_, work) = self.live.heartbeat.oldest_overdue_task()?;
        self.overdue.is_some_and(|it| it.is_confirmed).then_some(work.kind)
    }

    /// Checks at clock tick `now_tick` whether a task of this child is stuck past its deadline. If the child must be
    /// restarted for it, returns the kind of message that spawned the task.
    fn detect_stuck_task(&mut self, now_tick: u64) -> Option<&'static str> {
        let before = self.overdue.take();
        let (number, work) = self.live.heartbeat.oldest_overdue_task()?;
        let since = before.filter(|it| it.number == number).map(|it| it.since);
        let (is_confirmed, since) = (since.is_some(), since.unwrap_or(now_tick));
        self.overdue = Some(ActorTaskPastDeadline { number, since, is_confirmed });
        (!work.is_durable && now_tick - since >= OVERDUE_TICKS).then_some(work.kind)
    }
}

impl Drop for RunningChild {
    fn drop(&mut self) {
        // A handler that loops forever never drops the state that would otherwise do this.
        self.live.heartbeat.abort_spawned_tasks();
    }
}

#[derive(Debug)]
struct SupervisorState {
    clock: PeriodicTickCounter,
    _counts: AbortOnDropHandle<()>,
    group: RestartStateMachine,
    began: Instant,
    present: Vec<Option<RunningChild>>,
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
        let unit = clock::random_fraction();
        for effect in state.group.handle_child_event(state.began.elapsed(), event, unit) {
            match effect {
                SupervisorAction::Start { child, generation } => {
                    self.launch_child(child, generation, myself);
                }
                SupervisorAction::Stop { child, generation } => {
                    self.stop_child(child, generation, myself, state)
                }
                SupervisorAction::Wait { child, generation, pause } => {
                    let name = self.children[child].name.as_str();
                    let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
                    warn!(
                        actor = name,
                        pause_ms, "actor is down; backing off before the next restart"
                    );
                    self.settings.metrics.set_backoff(name, pause_ms);
                    send_to_self_after(
                        myself,
                        pause,
                        SupervisorInternalEvent::Elapsed { child, generation },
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

    fn launch_child(&self, child: usize, generation: u64, myself: &SupervisorRef) {
        let spec = &self.children[child];
        spec.mark_starting(generation);
        let known = self.known.clone();
        let announce: RegisterActorCellFn = Box::new({
            let known = known.clone();
            move |cell| {
                known.insert(child, generation, cell);
            }
        });
        let mut launching = spec.launch.launch(myself.get_cell(), generation, announce);
        let limit = self.settings.watch.start;
        let myself = myself.clone();
        let at_once = if spec.launch.starts_without_awaiting() {
            (&mut launching).now_or_never()
        } else {
            None
        };
        let finish = move |live: Result<ChildHandle, String>| {
            if live.is_err() {
                known.remove_by_child_and_generation(child, generation).inspect(ActorCell::kill);
            }
            send_to_self(&myself, SupervisorInternalEvent::Launched { child, generation, live });
        };
        if let Some(launched) = at_once {
            return finish(launched.map_err(|failure| root::error_message(&*failure)));
        }
        tokio::spawn(async move {
            finish(match tokio::time::timeout(limit, launching).await {
                Ok(launched) => launched.map_err(|failure| root::error_message(&*failure)),
                Err(_) => Err(format!("actor did not start within {} s", limit.as_secs_f32())),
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
            Ok(live) => {
                let is_current = state.group.generation(child) == generation;
                match state.group.state(child) {
                    Some(ChildState::Starting) if is_current => {}
                    // The child was asked to stop, has exited, or was abandoned in the meantime.
                    _ => {
                        live.cell.kill();
                        return Ok(());
                    }
                }
                watchdog::watch_actor(
                    &self.children[child].name,
                    &self.settings.metrics,
                    &live.heartbeat,
                    &state.clock,
                );
                let since = Instant::now();
                state.present[child] =
                    Some(RunningChild { generation, live, since, probe: None, overdue: None });
                self.settings
                    .metrics
                    .set_actor_start_count(self.children[child].name.as_str(), generation);
                let is_first = generation == 1;
                self.publish_actor_event(
                    child,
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
        let spec = &self.children[child];
        let is_ordered = match &state.present[child] {
            Some(present) => (present.live.control)(ChildCommand::Drain),
            None => false,
        };
        if !is_ordered {
            self.known.kill(child, generation);
        }
        let later = SupervisorInternalEvent::StopDue { child, generation, was_killed: !is_ordered };
        send_to_self_after(myself, if is_ordered { spec.stop_grace } else { KILL_GRACE }, later);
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
        let name = self.children[child].name.as_str();
        if was_killed {
            error!(actor = name, "actor did not exit after a kill, abandoning it");
            self.known.remove_by_child_and_generation(child, generation);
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
        self.known.kill(child, generation);
        send_to_self_after(
            myself,
            KILL_GRACE,
            SupervisorInternalEvent::StopDue { child, generation, was_killed: true },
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
        let spec = &self.children[child];
        if matches!(exit_kind, ActorExitKind::Killed | ActorExitKind::Normal) {
            spec.launch.mark_killed(generation);
        }
        spec.launch.detach_exited_actor_instance(generation, false);
        spec.mark_exited();
        state.present[child] = None;
        let was_expected = state.group.state(child) == Some(ChildState::Stopping);
        if was_expected {
            self.publish_actor_event(child, generation, ActorLifecycleChange::Stopped);
        } else {
            warn!(actor = spec.name.as_str(), generation, reason = %exit_message, class = exit_kind.as_str(),
                "actor ended");
            state.last_reason = format!("actor {} ended: {exit_message}", spec.name);
            let failure = ActorFailure {
                class: exit_kind.as_str(),
                text: exit_message,
                at_ms: clock::now_unsigned_ms(),
            };
            self.publish_failure(child, generation, &failure);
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
                spec.launch.detach_exited_actor_instance(generation, true);
            }
            // A group that ends may be started again by the supervisor above it.
            Some(ChildState::Done) if state.group.is_stopping_or_stopped() => {}
            Some(ChildState::Done) => spec.launch.detach_exited_actor_instance(generation, true),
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
                let spec = &self.children[child];
                let allowed = spec.rules.intensity;
                format!(
                    "{}; {} restarts within {} s are allowed",
                    state.last_reason,
                    allowed.restarts_max,
                    allowed.window.as_secs()
                )
            }
            GroupExitReason::GroupBudget { .. } => format!(
                "{}; {} restarts within {} s are allowed under {}",
                state.last_reason,
                self.settings.rules.intensity.restarts_max,
                self.settings.rules.intensity.window.as_secs(),
                self.name
            ),
        };
        if let Some(exit) = &self.exit {
            exit.send_replace(Some(RootSupervisorExit { outcome, reason }));
        } else if outcome != GroupExitReason::Shutdown {
            self.heartbeat.mark_exited_with_error();
            return Err(reason.into());
        }
        myself.stop(None);
        Ok(())
    }

    /// Marks all children as permanently down, so that callers fail fast. Only for the root: a nested group may be
    /// restarted by its parent.
    fn mark_children_down(&self) {
        for spec in self.children.iter() {
            spec.on_supervisor_exit(true);
        }
    }

    /// Returns the nominal tick interval of the clock that measures heartbeat timeouts.
    fn tick_interval(&self) -> Duration {
        self.settings.watch.frozen / FROZEN_TICKS
    }

    /// Probes every child, and replaces those that did not answer in time or whose work is stuck.
    fn check_child_liveness(
        &self,
        myself: &SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        let now = state.clock.ticks();
        let mut frozen = Vec::new();
        for (child, present) in state.present.iter_mut().enumerate() {
            let Some(present) = present else { continue };
            let mut reason = present
                .detect_stuck_task(now)
                .map(|kind| format!("{kind} is stuck past its deadline"));
            let RunningChild { generation, live, probe, .. } = present;
            let heartbeat = &live.heartbeat;
            let beats = heartbeat.heartbeat_count();
            match *probe {
                Some((sent, before)) if before == beats => {
                    if now - sent >= u64::from(FROZEN_TICKS) - 1
                        && !heartbeat.is_exempt_from_watchdog()
                    {
                        let frozen_ms = self.settings.watch.frozen.as_millis();
                        reason = Some(format!("no heartbeat response for {frozen_ms} ms"));
                    }
                }
                _ => *probe = (live.control)(ChildCommand::Probe).then_some((now, beats)),
            }
            frozen.extend(reason.map(|text| (child, *generation, text)));
            let (waiting, waiting_max) = self.children[child].launch.mailbox_len_and_capacity();
            let name = self.children[child].name.as_str();
            self.settings.metrics.set_mailbox_len(name, waiting, waiting_max);
        }
        for (child, generation, text) in frozen {
            self.settings.metrics.record_missed_heartbeat(self.children[child].name.as_str());
            self.known.remove_by_child_and_generation(child, generation).inspect(ActorCell::kill);
            self.on_child_exit(child, generation, ActorExitKind::Frozen, text, myself, state)?;
        }
        Ok(())
    }
}

impl Drop for Supervisor {
    fn drop(&mut self) {
        // Children must not outlive the supervisor. ractor spares draining children, and a stuck one would hold its
        // callers until their deadlines.
        self.known.kill_all();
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
        let children = self.children.iter().map(|spec| (spec.rules, spec.last_generation()));
        let (clock, counts) = PeriodicTickCounter::start(self.tick_interval());
        Ok(SupervisorState {
            clock,
            _counts: counts,
            group: RestartStateMachine::new(self.settings.rules, children),
            began: Instant::now(),
            present: self.children.iter().map(|_| None).collect(),
            failures: vec![Vec::new(); self.children.len()],
            last_reason: String::new(),
        })
    }

    async fn post_start(
        &self,
        myself: SupervisorRef,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        myself.send_interval(self.settings.watch.heartbeat, || {
            MailboxItem::Internal(Box::new(SupervisorInternalEvent::Heartbeat))
        });
        self.apply_child_event(restart::SupervisionGroupEvent::Begin, &myself, state)
    }

    async fn handle(
        &self,
        myself: SupervisorRef,
        mail: MailboxItem<SupervisorMsg>,
        state: &mut SupervisorState,
    ) -> Result<(), ActorProcessingErr> {
        self.heartbeat.record_heartbeat();
        let note = match mail {
            MailboxItem::Work(work) => {
                self.handle_request(work, &myself, state);
                return Ok(());
            }
            MailboxItem::Probe => return Ok(()),
            MailboxItem::Fault(fault) => return root::apply_injected_fault(fault, &myself).await,
            MailboxItem::Internal(note) => note.downcast::<SupervisorInternalEvent>(),
        };
        let Ok(note) = note else { return Ok(()) };
        match *note {
            SupervisorInternalEvent::Launched { child, generation, live } => {
                self.on_child_launch_result(child, generation, live, &myself, state)
            }
            SupervisorInternalEvent::Elapsed { child, generation } => self.apply_child_event(
                restart::SupervisionGroupEvent::Elapsed { child, generation },
                &myself,
                state,
            ),
            SupervisorInternalEvent::StopDue { child, generation, was_killed } => {
                self.on_stop_timeout(child, generation, was_killed, &myself, state)
            }
            SupervisorInternalEvent::Heartbeat => self.check_child_liveness(&myself, state),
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
        let Some((child, generation)) = self.known.remove_by_cell(&cell) else {
            return Ok(());
        };
        let (class, text) = match (failure, reason) {
            (Some(failure), _) => {
                let present = state.present[child].as_ref();
                let is_error = present.is_some_and(|p| p.live.heartbeat.has_exited_with_error());
                let class = if is_error { ActorExitKind::Error } else { ActorExitKind::Panic };
                (class, root::error_message(&*failure))
            }
            (None, Some(reason)) if reason == "killed" => (ActorExitKind::Killed, reason),
            (None, reason) => {
                (ActorExitKind::Normal, reason.unwrap_or_else(|| "stopped".to_owned()))
            }
        };
        self.on_child_exit(child, generation, class, text, &myself, state)
    }
}
