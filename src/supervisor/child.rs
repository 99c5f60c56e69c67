//! Child specifications: how a supervisor starts, stops and restarts one child.

use std::collections::BTreeMap;
use std::fmt;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bizra_domain::restart::ChildRestartPolicy;
use ractor::ActorCell;

use super::ChildSet;
use crate::actor::{Actor, ActorError, ActorLiveness, ActorRunner, RegisterActorCellFn};
use crate::messages::addr::{ActorMessage, ActorName, Addr, MailboxItem};
use crate::messages::supervisor::{InjectableFault, SupervisorMsg};
use crate::metrics::Metrics;

type LaunchFuture = Pin<Box<dyn Future<Output = Result<ChildHandle, ActorError>> + Send>>;
type ChildCommandSender = Box<dyn Fn(ChildCommand) -> bool + Send + Sync>;

/// Command from a supervisor to a running child actor: drain, answer a liveness probe, or fail with an injected fault.
#[derive(Clone, Copy, Debug)]
pub(super) enum ChildCommand {
    /// Finish the queued messages, then stop.
    Drain,
    /// Respond to a liveness probe.
    Probe,
    /// Fail with an injected fault.
    Fault(InjectableFault),
}

/// Handle to a running child actor.
pub(super) struct ChildHandle {
    pub(super) cell: ActorCell,
    pub(super) liveness: Arc<ActorLiveness>,
    pub(super) send_command: ChildCommandSender,
}

impl fmt::Debug for ChildHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChildHandle").field("cell", &self.cell.get_id()).finish_non_exhaustive()
    }
}

/// Starts and restarts a child actor, and gives access to its address, which stays valid across restarts.
pub(super) trait ChildLauncher: Send + Sync {
    fn launch(
        &self,
        parent: ActorCell,
        generation: u64,
        register_cell: RegisterActorCellFn,
    ) -> LaunchFuture;
    /// Whether the future that starts the child is expected to complete on its first poll, so that no task need be spawned.
    fn starts_without_awaiting(&self) -> bool;
    fn mark_killed(&self, generation: u64);
    fn detach_exited_instance(&self, generation: u64, is_final_exit: bool);
    fn mailbox_len_and_capacity(&self) -> (usize, usize);
    fn pending_calls_by_caller(&self) -> BTreeMap<ActorName, usize>;
    /// Returns the address and child specs of this child, if it is a supervisor.
    fn as_supervisor(&self) -> Option<(&Addr<SupervisorMsg>, &ChildSet)>;
}

/// Start count and running state of a child actor, preserved when its supervisor restarts.
#[derive(Debug, Default)]
struct ChildGenerationTracker {
    /// Generation (start count) of the child's latest instance, so that the numbers only increase.
    generation: AtomicU64,
    /// Whether the child's latest instance is still running, as far as is known.
    is_up: AtomicBool,
}

/// Specification of a supervised child: its name, restart rules and launcher.
#[derive(Clone)]
pub struct ChildSpec {
    pub(super) name: ActorName,
    pub(super) restart_policy: ChildRestartPolicy,
    /// Time that the child actor gets to stop gracefully before it is killed.
    pub(super) stop_grace: Duration,
    /// Start count and running state of the child, preserved when the supervisor restarts.
    tracker: Arc<ChildGenerationTracker>,
    pub(super) launcher: Arc<dyn ChildLauncher>,
}

impl fmt::Debug for ChildSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChildSpec")
            .field("name", &self.name)
            .field("restart_policy", &self.restart_policy)
            .finish_non_exhaustive()
    }
}

impl ChildSpec {
    /// Creates the spec and address of an actor. `make_actor` is called once per start.
    pub fn for_actor<A: Actor>(
        name: &str,
        restart_policy: ChildRestartPolicy,
        stop_grace: Duration,
        mailbox_capacity: usize,
        metrics: &Metrics,
        make_actor: impl Fn() -> A + Send + Sync + 'static,
    ) -> (Self, Addr<A::Msg>) {
        let addr = Addr::new(name, mailbox_capacity, metrics.actor_call_meter(name));
        let launcher = ActorLauncher { addr: addr.clone(), metrics: metrics.clone(), make_actor };
        (Self::new(name, restart_policy, stop_grace, Arc::new(launcher)), addr)
    }

    pub(super) fn new(
        name: &str,
        restart_policy: ChildRestartPolicy,
        stop_grace: Duration,
        launcher: Arc<dyn ChildLauncher>,
    ) -> Self {
        Self { name: name.into(), restart_policy, stop_grace, tracker: Arc::default(), launcher }
    }

    /// Returns the child's name.
    pub fn name(&self) -> &ActorName {
        &self.name
    }

    /// Whether `other` is a clone of this spec. A child and its replacement have the same name.
    pub(super) fn is_same_child(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.tracker, &other.tracker)
    }

    pub(super) fn last_generation(&self) -> u64 {
        self.tracker.generation.load(Ordering::Acquire)
    }

    /// Records that a new instance of the child actor is about to start.
    pub(super) fn mark_starting(&self, generation: u64) {
        self.tracker.generation.fetch_max(generation, Ordering::AcqRel);
        self.tracker.is_up.store(true, Ordering::Release);
    }

    /// Records that the child actor has exited.
    pub(super) fn mark_exited(&self) {
        self.tracker.is_up.store(false, Ordering::Release);
    }

    /// Marks this child actor as down because its supervisor exited; `is_permanent` means that no restart follows. A
    /// child that was still running is recorded as killed, so that no message is blamed for its exit.
    pub(super) fn on_supervisor_exit(&self, is_permanent: bool) {
        let generation = self.last_generation();
        if self.tracker.is_up.swap(false, Ordering::AcqRel) {
            self.launcher.mark_killed(generation);
        }
        self.launcher.detach_exited_instance(generation, is_permanent);
    }

    /// Whether `name` is this child, one of its processes, or a descendant.
    pub(super) fn contains_actor(&self, name: &str) -> bool {
        name.split(':').next() == Some(self.name.as_str())
            || self.launcher.as_supervisor().is_some_and(|(_, children)| {
                children.specs().iter().any(|c| c.contains_actor(name))
            })
    }
}

struct ActorLauncher<M: ActorMessage, F> {
    addr: Addr<M>,
    metrics: Metrics,
    make_actor: F,
}

impl<A, F> ChildLauncher for ActorLauncher<A::Msg, F>
where
    A: Actor,
    F: Fn() -> A + Send + Sync + 'static,
{
    fn launch(
        &self,
        parent: ActorCell,
        generation: u64,
        register_cell: RegisterActorCellFn,
    ) -> LaunchFuture {
        let addr = self.addr.clone();
        let liveness = Arc::new(ActorLiveness::default());
        let runner = ActorRunner {
            actor: (self.make_actor)(),
            name: addr.name().clone(),
            metrics: self.metrics.clone(),
            meter: self.metrics.actor_call_meter(addr.name().as_str()),
            liveness: liveness.clone(),
        };
        Box::pin(async move {
            let spawn_future = <ActorRunner<A> as ractor::Actor>::spawn_linked(
                None,
                runner,
                register_cell,
                parent,
            );
            let (actor, _) = spawn_future.await?;
            addr.bind(generation, actor.clone());
            let cell = actor.get_cell();
            let command_liveness = liveness.clone();
            let send_command = move |command| match command {
                ChildCommand::Drain => {
                    command_liveness.request_stop();
                    actor.drain().is_ok()
                }
                ChildCommand::Probe => actor.send_message(MailboxItem::Probe).is_ok(),
                ChildCommand::Fault(InjectableFault::Kill) => {
                    actor.kill();
                    true
                }
                ChildCommand::Fault(fault) => actor.send_message(MailboxItem::Fault(fault)).is_ok(),
            };
            Ok(ChildHandle { cell, liveness, send_command: Box::new(send_command) })
        })
    }

    fn starts_without_awaiting(&self) -> bool {
        A::STARTS_INLINE
    }

    fn mark_killed(&self, generation: u64) {
        self.addr.mark_killed(generation);
    }

    fn detach_exited_instance(&self, generation: u64, is_final_exit: bool) {
        self.addr.detach_exited_instance(generation, is_final_exit);
    }

    fn mailbox_len_and_capacity(&self) -> (usize, usize) {
        (self.addr.mailbox_len(), self.addr.mailbox_capacity())
    }

    fn pending_calls_by_caller(&self) -> BTreeMap<ActorName, usize> {
        self.addr.pending_calls_by_caller()
    }

    fn as_supervisor(&self) -> Option<(&Addr<SupervisorMsg>, &ChildSet)> {
        None
    }
}
