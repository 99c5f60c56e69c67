//! What travels to an actor: messages, and the places they hold on the way.

use std::any::Any;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use tokio::time::Instant;

use super::Deadline;
use crate::messages::supervisor::Fault;

/// What lies in an actor's mailbox.
#[derive(Debug)]
pub(crate) enum Mail<M> {
    /// Something said by a caller.
    Work(Delivery<M>),
    /// The supervisor asks for a sign of life.
    Probe,
    /// Injected: fail in this way.
    Fault(Fault),
    /// A note of a supervisor to itself, of a type only it knows.
    Note(Box<dyn Any + Send>),
}

/// A message on its way, with what it needs on the way.
#[derive(Debug)]
pub(crate) struct Delivery<M> {
    pub(crate) message: M,
    pub(crate) permit: Permit,
    pub(crate) deadline: Deadline,
    pub(crate) span: tracing::Span,
    /// When it was sent, of some messages: reading the clock for each would cost more than the
    /// figure is worth.
    pub(crate) sent: Option<Instant>,
}

impl<M> Delivery<M> {
    pub(super) fn new(message: M, permit: Permit, deadline: Deadline) -> Self {
        let sent = permit.0.limit.stamps().then(Instant::now);
        Self { message, permit, deadline, span: tracing::Span::current(), sent }
    }
}

/// Counts the messages behind one address, and lets no more in than may wait.
#[derive(Debug)]
pub(super) struct MailboxLimit {
    waiting: AtomicUsize,
    waiting_max: usize,
    /// Whether the next message is to say when it was sent.
    wants_stamp: AtomicBool,
}

impl MailboxLimit {
    pub(super) fn new(waiting_max: usize) -> Self {
        let wants_stamp = AtomicBool::new(true);
        Self { waiting: AtomicUsize::new(0), waiting_max, wants_stamp }
    }

    pub(super) fn waiting(&self) -> usize {
        self.waiting.load(Ordering::Relaxed)
    }

    pub(super) fn waiting_max(&self) -> usize {
        self.waiting_max
    }

    /// A place, unless all are taken.
    pub(super) fn enter(self: &Arc<Self>) -> Option<Permit> {
        // Looked at before it is written: a flood must not fight over the line with the work.
        if self.waiting.load(Ordering::Acquire) >= self.waiting_max {
            return None;
        }
        if self.waiting.fetch_add(1, Ordering::AcqRel) >= self.waiting_max {
            self.waiting.fetch_sub(1, Ordering::AcqRel);
            return None;
        }
        Some(Permit::new(self, true))
    }

    /// Asks one more message to say when it was sent.
    pub(super) fn want_stamp(&self) {
        self.wants_stamp.store(true, Ordering::Relaxed);
    }

    fn stamps(&self) -> bool {
        // Read before it is written: callers on several cores share the line.
        self.wants_stamp.load(Ordering::Relaxed) && self.wants_stamp.swap(false, Ordering::Relaxed)
    }
}

/// A place among those that may wait behind an address. It is free again when the last clone is
/// dropped: after the work, or with the mailbox of a dead actor.
#[derive(Clone, Debug)]
pub struct Permit(Arc<PermitState>);

#[derive(Debug)]
struct PermitState {
    limit: Arc<MailboxLimit>,
    is_taken: AtomicBool,
    /// Whether its work was aborted with the incarnation, and so did not cause the end.
    is_aborted: AtomicBool,
    call_state: OnceLock<Arc<dyn Any + Send + Sync>>,
    /// Whether the limit counts it; not when a successor took the place over.
    is_counted: AtomicBool,
}

impl Permit {
    fn new(limit: &Arc<MailboxLimit>, is_counted: bool) -> Self {
        Self(Arc::new(PermitState {
            limit: Arc::clone(limit),
            is_taken: AtomicBool::new(false),
            is_aborted: AtomicBool::new(false),
            call_state: OnceLock::new(),
            is_counted: AtomicBool::new(is_counted),
        }))
    }

    /// Marks that an actor has begun with the message.
    pub(crate) fn take(&self) {
        self.0.is_taken.store(true, Ordering::Release);
    }

    /// Asks one more message to say when it was sent.
    pub(crate) fn want_stamp(&self) {
        self.0.limit.want_stamp();
    }

    pub(super) fn is_taken(&self) -> bool {
        self.0.is_taken.load(Ordering::Acquire)
    }

    /// Marks that its work is aborted.
    pub(crate) fn abort(&self) {
        self.0.is_aborted.store(true, Ordering::Release);
    }

    /// Whether the message may have ended the incarnation that took it.
    pub(super) fn is_suspect(&self) -> bool {
        self.is_taken() && !self.0.is_aborted.load(Ordering::Acquire)
    }

    /// See [`MessageContext::call_state`](crate::actor::MessageContext::call_state).
    pub(crate) fn call_state<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        let state = self.0.call_state.get_or_init(|| Arc::new(T::default()));
        debug_assert!(state.is::<T>(), "one call has one type of state");
        Arc::clone(state).downcast().unwrap_or_default()
    }

    /// The same place for saying the message again: whoever was let in once is not refused because
    /// an actor died.
    pub(super) fn renew(self) -> Self {
        let is_counted = self.0.is_counted.swap(false, Ordering::AcqRel);
        let next = Self::new(&self.0.limit, is_counted);
        if let Some(state) = self.0.call_state.get() {
            next.0.call_state.get_or_init(|| Arc::clone(state));
        }
        next
    }
}

impl Drop for PermitState {
    fn drop(&mut self) {
        if *self.is_counted.get_mut() {
            self.limit.waiting.fetch_sub(1, Ordering::AcqRel);
        }
    }
}
