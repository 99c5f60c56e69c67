//! Request handling of a supervisor: describing the tree and injecting faults.

use std::sync::Arc;

use bizra_domain::restart::ChildState;
use tracing::{debug, info, warn};

use super::child::ChildCommand;
use super::{ChildSpec, Supervisor, SupervisorRef, SupervisorState};
use crate::actor::ChildProcesses;
use crate::messages::addr::{ActorMessage, Deadline, MailboxItem, QueuedMessage};
use crate::messages::event::{ActorEvent, ActorLifecycleChange, Event};
use crate::messages::supervisor::{
    ActorFailure, ActorInfo, ActorState, InjectFaultError, InjectableFault, SupervisorMsg,
};

/// Timeout for a nested supervisor to describe its children.
const TREE_TIMEOUT: std::time::Duration = std::time::Duration::from_millis(250);

/// Timeout for a nested supervisor to inject a fault.
const INJECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(1);

impl Supervisor {
    pub(super) fn handle_request(
        &self,
        request: QueuedMessage<SupervisorMsg>,
        myself: &SupervisorRef,
        state: &SupervisorState,
    ) {
        let QueuedMessage { message, permit, .. } = request;
        permit.mark_handler_started();
        if message.is_abandoned() {
            return;
        }
        // Forwarded requests hold their permits until they are answered.
        match message {
            SupervisorMsg::Tree { reply } => {
                let children: Vec<_> = self
                    .indices_in_start_order(state)
                    .into_iter()
                    .map(|child| (self.child_info(child, state), state.children[child].clone()))
                    .collect();
                bizra_os::task::spawn(async move {
                    let mut tree = Vec::with_capacity(children.len());
                    for (mut info, spec) in children {
                        if let Some((nested, _)) = spec.launcher.as_supervisor() {
                            let deadline = Deadline::after(TREE_TIMEOUT);
                            info.children = nested.tree(deadline).await.unwrap_or_default();
                        }
                        tree.push(info);
                    }
                    reply.send(tree);
                    drop(permit);
                });
            }
            SupervisorMsg::InjectFault { name, fault, reply } => {
                if self.exit.is_some() && name == self.name {
                    return reply.send(self.inject_root_fault(fault, myself));
                }
                // From the end, so that the fault hits a replacement and not the child that is draining.
                let children = self.indices_in_start_order(state).into_iter();
                let child = children.rev().find(|it| state.children[*it].contains_actor(&name));
                let Some(child) = child else {
                    return reply.send(Err(InjectFaultError::Unknown(name)));
                };
                let spec = &state.children[child];
                if let Some((nested, _)) = spec.launcher.as_supervisor()
                    && spec.name.as_str() != name
                {
                    let nested = nested.clone();
                    let group = self.child_info(child, state);
                    bizra_os::task::spawn(async move {
                        let result =
                            nested.inject_fault(Deadline::after(INJECT_TIMEOUT), name, fault).await;
                        let ActorInfo { name, state, .. } = group;
                        let not_running = Err(InjectFaultError::NotRunning { name, state });
                        reply.send(result.unwrap_or(not_running));
                        drop(permit);
                    });
                    return;
                }
                if spec.name.as_str() != name {
                    return reply.send(kill_process(child, name, fault, state));
                }
                reply.send(self.inject_fault(child, fault, state));
            }
        }
    }

    /// Returns the index of each child that has not been removed.
    fn indices_in_start_order(&self, state: &SupervisorState) -> Vec<usize> {
        let index = |spec: ChildSpec| state.children.iter().position(|it| it.is_same_child(&spec));
        self.children.specs().into_iter().filter_map(index).collect()
    }

    fn inject_root_fault(
        &self,
        fault: InjectableFault,
        myself: &SupervisorRef,
    ) -> Result<(), InjectFaultError> {
        if fault == InjectableFault::Freeze {
            return Err(InjectFaultError::CannotFreezeRoot);
        }
        warn!(
            fault = fault.as_str(),
            "fault injection: making the root supervisor fail, the node will exit"
        );
        // Cannot fail: the supervisor is sending to itself.
        let _ = myself.send_message(MailboxItem::Fault(fault));
        Ok(())
    }

    fn inject_fault(
        &self,
        child: usize,
        fault: InjectableFault,
        state: &SupervisorState,
    ) -> Result<(), InjectFaultError> {
        let name = state.children[child].name.clone();
        if let Some(running) = &state.running[child]
            && (running.handle.send_command)(ChildCommand::Fault(fault))
        {
            warn!(
                actor = name.as_str(),
                fault = fault.as_str(),
                "fault injection: making an actor fail"
            );
            return Ok(());
        }
        Err(InjectFaultError::NotRunning { name, state: self.child_info(child, state).state })
    }

    fn child_info(&self, child: usize, state: &SupervisorState) -> ActorInfo {
        let spec = &state.children[child];
        let (mailbox_len, mailbox_capacity) = spec.launcher.mailbox_len_and_capacity();
        let incarnation = spec.last_generation();
        let has_never_started = incarnation == 0;
        let running = state.running[child].as_ref();
        let overdue = running.and_then(|running| running.overdue_message_kind());
        let actor_state = match state.group.state(child) {
            Some(ChildState::Idle) if has_never_started => ActorState::Waiting,
            Some(ChildState::Idle | ChildState::BackingOff) | None => ActorState::Restarting,
            Some(ChildState::Starting) if incarnation > 1 => ActorState::Restarting,
            Some(ChildState::Starting) => ActorState::Starting,
            Some(ChildState::Running { .. }) if overdue.is_some() => ActorState::Overdue,
            Some(ChildState::Running { .. }) => ActorState::Running,
            Some(ChildState::Stopping) => ActorState::Stopping,
            Some(ChildState::Failed) => ActorState::Failed,
            Some(ChildState::Done) => ActorState::Stopped,
        };
        let (handling, handler_totals) =
            running.map(|running| running.handle.liveness.message_stats()).unwrap_or_default();
        ActorInfo {
            name: spec.name.clone(),
            state: actor_state,
            incarnation,
            uptime: running.map(|running| running.started_at.elapsed()),
            restarts: incarnation.saturating_sub(1),
            mailbox_len,
            mailbox_capacity,
            current_message: overdue.or(handling),
            handler_totals,
            is_critical: spec.restart_policy.is_critical,
            failures: state.failures[child].clone(),
            children: Vec::new(),
            callers: spec.launcher.pending_calls_by_caller(),
            processes: child_processes(child, state).map(|it| it.list()).unwrap_or_default(),
            pid: None,
        }
    }

    pub(super) fn publish_actor_event(
        &self,
        spec: &ChildSpec,
        generation: u64,
        change: ActorLifecycleChange,
    ) {
        let name = spec.name.clone();
        if change == ActorLifecycleChange::Restarted {
            info!(actor = name.as_str(), incarnation = generation, "actor restarted");
        } else {
            debug!(actor = name.as_str(), incarnation = generation, "actor {}", change.as_str());
        }
        let event = ActorEvent { actor: name, change, incarnation: generation, reason: None };
        self.settings.events.publish(Event::Actor(event));
    }

    pub(super) fn publish_failure(
        &self,
        spec: &ChildSpec,
        generation: u64,
        failure: &ActorFailure,
    ) {
        let name = spec.name.clone();
        let (change, reason) = (ActorLifecycleChange::Failed, Some(failure.text.clone()));
        let event = ActorEvent { actor: name, change, incarnation: generation, reason };
        self.settings.events.publish_at(failure.at_ms, Event::Actor(event));
    }
}

fn child_processes(child: usize, state: &SupervisorState) -> Option<Arc<dyn ChildProcesses>> {
    state.running[child].as_ref()?.handle.liveness.processes()
}

/// Kills an OS process that the actor `child` owns. Used for fault injection, where killing is the only action
/// available for a process.
fn kill_process(
    child: usize,
    name: String,
    fault: InjectableFault,
    state: &SupervisorState,
) -> Result<(), InjectFaultError> {
    let Some(processes) = child_processes(child, state) else {
        return Err(InjectFaultError::Unknown(name));
    };
    match processes.list().into_iter().find(|process| process.name.as_str() == name) {
        None => Err(InjectFaultError::Unknown(name)),
        Some(ActorInfo { name, state, .. }) if state != ActorState::Running => {
            Err(InjectFaultError::NotRunning { name, state })
        }
        Some(_) if fault == InjectableFault::Freeze => Err(InjectFaultError::CannotFreezeProcess),
        Some(_) => {
            processes.kill(&name);
            Ok(())
        }
    }
}
