//! Root and nested supervisors.

use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bizra_domain::restart::{ChildRestartPolicy, GroupExitReason};
use ractor::{ActorCell, ActorProcessingErr};
use tokio::sync::watch;

use super::child::{ChildCommand, ChildHandle, ChildLauncher};
use super::child_cells::ChildCellRegistry;
use super::{
    ChildSet, ChildSpec, Supervisor, SupervisorInternalEvent, SupervisorRef, SupervisorSettings,
    send_to_self,
};
use crate::actor::{ActorError, ActorLiveness, RegisterActorCellFn};
use crate::messages::addr::{ActorName, Addr, MailboxItem};
use crate::messages::supervisor::{InjectableFault, SupervisorMsg};
use crate::metrics::Metrics;

/// Mailbox capacity of a supervisor. Its internal events do not count.
const MAILBOX_CAPACITY: usize = 64;

/// Exit reason of a root supervisor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RootSupervisorExit {
    /// Kind of exit: shutdown or an exhausted restart budget.
    pub outcome: GroupExitReason,
    /// Human-readable reason.
    pub reason: String,
}

/// A running root supervisor.
#[derive(Debug)]
pub struct RootSupervisor {
    addr: Addr<SupervisorMsg>,
    actor_ref: SupervisorRef,
    exit: watch::Receiver<Option<RootSupervisorExit>>,
}

impl RootSupervisor {
    /// Creates the root supervisor's address before it starts, so that it can be passed to its children.
    pub fn create_addr(metrics: &Metrics) -> Addr<SupervisorMsg> {
        Addr::new("supervisor", MAILBOX_CAPACITY, metrics.actor_call_meter("supervisor"))
    }

    /// Starts the child actors in order. Returns once each has started or has failed its attempt to start.
    ///
    /// # Errors
    /// When the supervisor itself does not start or ends before its children are up.
    pub async fn start(
        addr: Addr<SupervisorMsg>,
        settings: SupervisorSettings,
        children: Vec<ChildSpec>,
    ) -> Result<Self, ActorError> {
        let (ready, mut ready_rx) = watch::channel(false);
        let (exit, exit_rx) = watch::channel(None);
        let supervisor = Supervisor {
            name: "supervisor".to_owned(),
            settings,
            children: children.into(),
            liveness: Arc::default(),
            child_cells: ChildCellRegistry::default(),
            ready: Arc::new(ready),
            exit: Some(Arc::new(exit)),
        };
        let register_cell: RegisterActorCellFn = Box::new(|_| {});
        let (actor_ref, _) =
            <Supervisor as ractor::Actor>::spawn(None, supervisor, register_cell).await?;
        addr.bind(1, actor_ref.clone());
        let root = Self { addr, actor_ref, exit: exit_rx };
        // The channel closes if the supervisor exits before it is ready.
        if ready_rx.wait_for(|ready| *ready).await.is_err() {
            return Err(root.wait_for_exit().await.reason.into());
        }
        Ok(root)
    }

    /// Returns the supervisor's address.
    pub fn addr(&self) -> &Addr<SupervisorMsg> {
        &self.addr
    }

    /// Waits until the supervisor exits, and returns the reason.
    pub async fn wait_for_exit(&self) -> RootSupervisorExit {
        let mut exit = self.exit.clone();
        let result = exit.wait_for(Option::is_some).await;
        match result.as_deref() {
            Ok(Some(exit)) => exit.clone(),
            _ => RootSupervisorExit {
                outcome: GroupExitReason::GroupBudget { child: 0 },
                reason: "the root supervisor died".to_owned(),
            },
        }
    }

    /// Stops the children in reverse order. Kills whatever still runs after `grace`.
    pub async fn shutdown(&self, grace: Duration) -> RootSupervisorExit {
        send_to_self(&self.actor_ref, SupervisorInternalEvent::Shutdown);
        match tokio::time::timeout(grace, self.wait_for_exit()).await {
            Ok(exit) => exit,
            Err(_) => {
                self.actor_ref.kill();
                RootSupervisorExit {
                    outcome: GroupExitReason::Shutdown,
                    reason: format!("shutdown took longer than {} s", grace.as_secs_f32()),
                }
            }
        }
    }
}

/// Creates the child spec of a nested supervisor, for a subsystem with its own restart rules. It stops its children in
/// reverse order. When its restart budget is exhausted, it fails and escalates to its parent.
pub fn nested_supervisor_spec(
    name: &str,
    restart_policy: ChildRestartPolicy,
    stop_grace: Duration,
    settings: SupervisorSettings,
    children: impl Into<ChildSet>,
) -> ChildSpec {
    let addr = Addr::new(name, MAILBOX_CAPACITY, settings.metrics.actor_call_meter(name));
    let launcher = NestedSupervisorLauncher { addr, settings, children: children.into() };
    ChildSpec::new(name, restart_policy, stop_grace, Arc::new(launcher))
}

struct NestedSupervisorLauncher {
    addr: Addr<SupervisorMsg>,
    settings: SupervisorSettings,
    children: ChildSet,
}

impl ChildLauncher for NestedSupervisorLauncher {
    fn launch(
        &self,
        parent: ActorCell,
        generation: u64,
        register_cell: RegisterActorCellFn,
    ) -> std::pin::Pin<Box<dyn Future<Output = Result<ChildHandle, ActorError>> + Send>> {
        let (ready, mut ready_rx) = watch::channel(false);
        let addr = self.addr.clone();
        let liveness = Arc::new(ActorLiveness::default());
        let supervisor = Supervisor {
            name: addr.name().as_str().to_owned(),
            settings: self.settings.clone(),
            children: self.children.clone(),
            liveness: liveness.clone(),
            child_cells: ChildCellRegistry::default(),
            ready: Arc::new(ready),
            exit: None,
        };
        Box::pin(async move {
            let spawn_future = <Supervisor as ractor::Actor>::spawn_linked(
                None,
                supervisor,
                register_cell,
                parent,
            );
            let (myself, _) = spawn_future.await?;
            // The channel closes when the supervisor dies while its children start.
            ready_rx.wait_for(|ready| *ready).await?;
            addr.bind(generation, myself.clone());
            let cell = myself.get_cell();
            let send_command = move |command| match command {
                ChildCommand::Drain => {
                    let shutdown = SupervisorInternalEvent::Shutdown;
                    myself.send_message(MailboxItem::Internal(Box::new(shutdown))).is_ok()
                }
                ChildCommand::Probe => myself.send_message(MailboxItem::Probe).is_ok(),
                ChildCommand::Fault(InjectableFault::Kill) => {
                    myself.kill();
                    true
                }
                ChildCommand::Fault(fault) => {
                    myself.send_message(MailboxItem::Fault(fault)).is_ok()
                }
            };
            Ok(ChildHandle { cell, liveness, send_command: Box::new(send_command) })
        })
    }

    fn starts_without_awaiting(&self) -> bool {
        false
    }

    fn mark_killed(&self, generation: u64) {
        self.addr.mark_killed(generation);
    }

    fn detach_exited_instance(&self, generation: u64, is_final_exit: bool) {
        self.addr.detach_exited_instance(generation, is_final_exit);
        for spec in self.children.specs() {
            spec.on_supervisor_exit(is_final_exit);
        }
    }

    fn mailbox_len_and_capacity(&self) -> (usize, usize) {
        (self.addr.mailbox_len(), self.addr.mailbox_capacity())
    }

    fn pending_calls_by_caller(&self) -> BTreeMap<ActorName, usize> {
        self.addr.pending_calls_by_caller()
    }

    fn as_supervisor(&self) -> Option<(&Addr<SupervisorMsg>, &ChildSet)> {
        Some((&self.addr, &self.children))
    }
}

/// Applies an injected fault to a supervisor.
pub(super) async fn apply_injected_fault(
    fault: InjectableFault,
    myself: &SupervisorRef,
) -> Result<(), ActorProcessingErr> {
    match fault {
        InjectableFault::Panic => std::panic::panic_any("injected test panic".to_owned()),
        InjectableFault::Error => Err("injected test fault".into()),
        InjectableFault::Freeze => std::future::pending().await,
        InjectableFault::Stop => {
            myself.stop(Some("injected test stop".to_owned()));
            Ok(())
        }
        InjectableFault::Kill => {
            myself.kill();
            Ok(())
        }
    }
}

/// Returns the message of a failure without ractor's wrapping.
pub(super) fn error_message(failure: &(dyn Error + Send + Sync + 'static)) -> String {
    match failure.downcast_ref::<ractor::SpawnErr>() {
        Some(ractor::SpawnErr::StartupFailed(inner)) => inner.to_string(),
        _ => failure.to_string(),
    }
}
