//! Mailbox items, and the permits that bound a mailbox.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::time::Instant;

use super::Deadline;
use crate::messages::supervisor::InjectableFault;

/// Item in an actor's mailbox.
#[derive(Debug)]
pub(crate) enum MailboxItem<M> {
    /// Request from a caller.
    Work(QueuedMessage<M>),
    /// Liveness probe from the supervisor.
    Probe,
    /// Injected fault.
    Fault(InjectableFault),
    /// Type-erased internal event that a supervisor sends to itself.
    Internal(Box<dyn Any + Send>),
}

/// Message queued in an actor's mailbox, with its capacity permit, deadline and tracing span.
#[derive(Debug)]
pub(crate) struct QueuedMessage<M> {
    pub(crate) message: M,
    pub(crate) permit: MailboxPermit,
    pub(crate) deadline: Deadline,
    pub(crate) span: tracing::Span,
    /// Time at which the message was sent, for the mailbox wait metric. Set on only some messages, to save clock reads.
    pub(crate) sent_at: Option<Instant>,
}

impl<M> QueuedMessage<M> {
    pub(super) fn new(message: M, permit: MailboxPermit, deadline: Deadline) -> Self {
        let sent_at = permit.0.limit.take_queue_time_sample_request().then(Instant::now);
        Self { message, permit, deadline, span: tracing::Span::current(), sent_at }
    }
}

/// Counts the messages in one mailbox and enforces its capacity.
#[derive(Debug)]
pub(super) struct MailboxLimiter {
    message_count: AtomicUsize,
    capacity: usize,
    /// Whether the next message should carry a send timestamp, to sample the time spent in the mailbox.
    wants_timestamp: AtomicBool,
}

impl MailboxLimiter {
    pub(super) fn new(capacity: usize) -> Self {
        let wants_timestamp = AtomicBool::new(true);
        Self { message_count: AtomicUsize::new(0), capacity, wants_timestamp }
    }

    pub(super) fn message_count(&self) -> usize {
        self.message_count.load(Ordering::Relaxed)
    }

    pub(super) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Acquires a permit, or returns `None` if the mailbox is full.
    pub(super) fn try_acquire(self: &Arc<Self>) -> Option<MailboxPermit> {
        // Read before writing, so that a flood of rejected calls does not contend for the cache line.
        if self.message_count.load(Ordering::Acquire) >= self.capacity {
            return None;
        }
        if self.message_count.fetch_add(1, Ordering::AcqRel) >= self.capacity {
            self.message_count.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        Some(MailboxPermit::new(self, true))
    }

    /// Asks for the next message to be timestamped, to sample the time spent in the mailbox.
    pub(super) fn sample_next_queue_time(&self) {
        self.wants_timestamp.store(true, Ordering::Relaxed);
    }

    fn take_queue_time_sample_request(&self) -> bool {
        // Read before writing: callers on several cores share the cache line.
        self.wants_timestamp.load(Ordering::Relaxed)
            && self.wants_timestamp.swap(false, Ordering::Relaxed)
    }
}

/// Slot in a bounded mailbox. Released when the last clone is dropped: after the work is done, or with the mailbox of a
/// dead actor.
#[derive(Clone, Debug)]
pub struct MailboxPermit(Arc<MailboxPermitState>);

#[derive(Debug)]
struct MailboxPermitState {
    limit: Arc<MailboxLimiter>,
    is_started: AtomicBool,
    /// Whether the message's spawned task was aborted by an actor exit. Such a message is not blamed for the exit.
    is_aborted: AtomicBool,
    call_state: OnceLock<Arc<dyn Any + Send + Sync>>,
    /// True while this permit occupies a mailbox slot; false after the slot was transferred to a resent message.
    occupies_slot: AtomicBool,
}

impl MailboxPermit {
    fn new(limit: &Arc<MailboxLimiter>, occupies_slot: bool) -> Self {
        Self(Arc::new(MailboxPermitState {
            limit: Arc::clone(limit),
            is_started: AtomicBool::new(false),
            is_aborted: AtomicBool::new(false),
            call_state: OnceLock::new(),
            occupies_slot: AtomicBool::new(occupies_slot),
        }))
    }

    /// Records that an actor has started to handle the message.
    pub(crate) fn mark_handler_started(&self) {
        self.0.is_started.store(true, Ordering::Release);
    }

    /// Asks for the next message to be timestamped, to sample the time spent in the mailbox.
    pub(crate) fn sample_next_queue_time(&self) {
        self.0.limit.sample_next_queue_time();
    }

    pub(super) fn has_handler_started(&self) -> bool {
        self.0.is_started.load(Ordering::Acquire)
    }

    /// Records that the background task for this message was aborted, so that the message is not blamed for the actor's
    /// exit.
    pub(crate) fn mark_aborted(&self) {
        self.0.is_aborted.store(true, Ordering::Release);
    }

    /// Whether the actor started to handle the message and its task was not aborted. If the actor then dies without
    /// replying, the crash counts toward the message's resend limit.
    pub(super) fn is_handler_started_and_not_aborted(&self) -> bool {
        self.has_handler_started() && !self.0.is_aborted.load(Ordering::Acquire)
    }

    /// Returns per-call state that survives actor restarts; see
    /// [`ActorMessageContext::request_state_kept_across_restarts`](crate::actor::ActorMessageContext::request_state_kept_across_restarts).
    pub(crate) fn request_state_kept_across_restarts<T: Default + Send + Sync + 'static>(
        &self,
    ) -> Arc<T> {
        let state = self.0.call_state.get_or_init(|| Arc::new(T::default()));
        debug_assert!(state.is::<T>(), "per-call state was requested with two different types");
        Arc::clone(state).downcast().unwrap_or_default()
    }

    /// Moves this mailbox slot to a new permit, so that a message resent after an actor restart is not rejected by a
    /// full mailbox.
    pub(super) fn into_retry_permit(self) -> Self {
        let occupies_slot = self.0.occupies_slot.swap(false, Ordering::AcqRel);
        let next = Self::new(&self.0.limit, occupies_slot);
        if let Some(state) = self.0.call_state.get() {
            next.0.call_state.get_or_init(|| Arc::clone(state));
        }
        next
    }
}

impl Drop for MailboxPermitState {
    fn drop(&mut self) {
        if *self.occupies_slot.get_mut() {
            self.limit.message_count.fetch_sub(1, Ordering::AcqRel);
        }
    }
}
