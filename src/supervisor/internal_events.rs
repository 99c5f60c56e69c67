//! Events that a supervisor sends to itself, immediately or after a delay, so that its mailbox serializes them.

use std::time::Duration;

use ractor::ActorRef;

use super::child::ChildHandle;
use crate::messages::addr::MailboxItem;
use crate::messages::supervisor::SupervisorMsg;

/// A supervisor's reference to itself.
pub(super) type SupervisorRef = ActorRef<MailboxItem<SupervisorMsg>>;

/// Event that a supervisor sends to itself.
#[derive(Debug)]
pub(super) enum SupervisorInternalEvent {
    Launched { child: usize, generation: u64, result: Result<ChildHandle, String> },
    BackoffElapsed { child: usize, generation: u64 },
    StopTimeout { child: usize, generation: u64, was_killed: bool },
    Heartbeat,
    ChildrenChanged,
    Shutdown,
}

pub(super) fn send_to_self(myself: &SupervisorRef, event: SupervisorInternalEvent) {
    // Fails only when the supervisor has ended, and then there is nothing left to do.
    let _ = myself.send_message(MailboxItem::Internal(Box::new(event)));
}

pub(super) fn send_to_self_after(
    myself: &SupervisorRef,
    delay: Duration,
    event: SupervisorInternalEvent,
) {
    let myself = myself.clone();
    bizra_os::task::spawn(async move {
        tokio::time::sleep(delay).await;
        send_to_self(&myself, event);
    });
}
