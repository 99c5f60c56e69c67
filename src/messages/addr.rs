//! Actor addresses: bounded request/response calls that survive restarts.
//!
//! An [`Addr`] outlives the actor behind it. The current incarnation receives the message; while there is none, callers
//! wait for the next one until their deadline. Every mailbox is bounded, every call has a deadline, and every failure
//! is a [`CallError`]. ractor's own mailboxes are unbounded and its references die with their actor, so nothing outside
//! this module and `crate::actor` touches them.

use std::collections::BTreeMap;
use std::fmt;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex, PoisonError};
use std::task::Poll;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use binding::{ActorInstanceTracker, AddrBindingState, KilledActorInstanceSet};
use callers::PendingCallCounts;
use futures_util::future::BoxFuture;
use mailbox::MailboxLimiter;
pub use mailbox::MailboxPermit;
pub(crate) use mailbox::{MailboxItem, QueuedMessage};
use ractor::{ActorRef, ActorStatus};
use tokio::sync::{oneshot, watch};
use tokio::time::Instant;

use crate::metrics::ActorCallMeter;

mod binding;
mod callers;
mod mailbox;

/// Number of times that one message may crash an actor before it is no longer resent. Exits that the message did not
/// cause, such as an external kill, do not count.
const CRASHES_MAX: usize = 3;

/// Backoff before resending to an actor that dropped a message but still looks alive.
const RESEND_BACKOFF: Duration = Duration::from_millis(2);

/// Message type of an actor.
pub trait ActorMessage: Send + 'static {
    /// Returns the variant's name, used as the `message` label in metrics and logs.
    fn kind(&self) -> &'static str;

    /// Whether handling the message twice has the same effect as handling it once. Only such messages are resent when the
    /// actor dies while handling them.
    fn is_idempotent(&self) -> bool;

    /// Whether the caller no longer waits for the reply, so that the message can be skipped.
    fn is_abandoned(&self) -> bool;
}

/// Instant at which a call times out. It is propagated from the incoming request through every actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Deadline(Instant);

impl Deadline {
    /// Returns the deadline `timeout` from now.
    pub fn after(timeout: Duration) -> Self {
        Self(Instant::now() + timeout)
    }

    /// Returns the time left, or zero if the deadline has passed.
    pub fn remaining(self) -> Duration {
        self.0.saturating_duration_since(Instant::now())
    }

    /// Whether the deadline has passed.
    pub fn is_expired(self) -> bool {
        self.0 <= Instant::now()
    }

    /// Returns the earlier of this deadline and `timeout` from now.
    pub fn capped_to_timeout(self, timeout: Duration) -> Self {
        if timeout < self.remaining() { Self::after(timeout) } else { self }
    }

    /// Returns this deadline moved earlier by `margin`.
    #[must_use]
    pub fn earlier_by(self, margin: Duration) -> Self {
        Self(self.0.checked_sub(margin).unwrap_or(self.0))
    }

    /// Returns the deadline as a Tokio `Instant`.
    pub fn instant(self) -> Instant {
        self.0
    }
}

/// Failure to get a reply from an actor. Application errors are part of the reply instead.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CallError {
    /// The mailbox is full.
    #[error("actor {actor} is busy: its mailbox is full ({capacity} messages)")]
    Busy {
        /// Name of the actor.
        actor: ActorName,
        /// Mailbox capacity.
        capacity: usize,
    },
    /// The deadline passed before the reply arrived.
    #[error("actor {actor} timed out")]
    Timeout {
        /// Name of the actor.
        actor: ActorName,
    },
    /// The actor died while handling the message, or will not be restarted.
    #[error("actor {actor} is down")]
    Down {
        /// Name of the actor.
        actor: ActorName,
    },
}

/// An actor's name, unique within its node; cheap to clone.
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ActorName(Arc<str>);

impl ActorName {
    /// Returns the name as a string slice.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl From<&str> for ActorName {
    fn from(name: &str) -> Self {
        Self(name.into())
    }
}

impl fmt::Display for ActorName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for ActorName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// One-shot reply channel of a call. Dropping it without a reply tells the caller that the work was lost.
#[derive(Debug)]
pub struct Reply<T>(oneshot::Sender<T>);

impl<T> Reply<T> {
    /// Creates a reply channel and its receiver, for work that is handed over directly instead of through an actor's mailbox.
    pub fn channel() -> (Self, oneshot::Receiver<T>) {
        let (sender, receiver) = oneshot::channel();
        (Self(sender), receiver)
    }

    /// Sends the reply. It is discarded if the caller has cancelled.
    pub fn send(self, value: T) {
        let _ = self.0.send(value);
    }

    /// Whether the caller has cancelled.
    pub fn is_closed(&self) -> bool {
        self.0.is_closed()
    }

    /// Waits until the caller cancels.
    pub async fn closed(&mut self) {
        self.0.closed().await;
    }
}

/// One run of an actor, from start to exit: its generation (start count) and ractor reference.
#[derive(Debug)]
struct ActorInstance<M: ActorMessage> {
    generation: u64,
    actor: ActorRef<MailboxItem<M>>,
}

/// State shared by all clones of an address; survives actor restarts.
#[derive(Debug)]
struct Mailbox<M: ActorMessage> {
    name: ActorName,
    limit: Arc<MailboxLimiter>,
    /// Currently running actor instance, readable without a lock. Written only under the lock of `binding`.
    current_instance: ArcSwapOption<ActorInstance<M>>,
    binding: watch::Sender<ActorInstanceTracker>,
    killed: Mutex<KilledActorInstanceSet>,
    callers: PendingCallCounts,
    meter: ActorCallMeter,
}

/// Address of an actor that accepts messages of type `M`. Cloneable, bounded, and valid across restarts.
#[derive(Debug)]
pub struct Addr<M: ActorMessage> {
    mailbox: Arc<Mailbox<M>>,
}

impl<M: ActorMessage> Clone for Addr<M> {
    fn clone(&self) -> Self {
        Self { mailbox: self.mailbox.clone() }
    }
}

/// Outcome of sending a message.
enum SendOutcome<T> {
    /// The actor instance with this generation number accepted the message.
    Delivered(u64, oneshot::Receiver<T>),
    /// The actor instance with this generation number no longer accepts messages.
    Refused(u64),
    /// No actor instance is running at the address.
    Unbound,
}

impl<M: ActorMessage> Addr<M> {
    /// Creates an address with no running actor yet. Its mailbox holds at most `mailbox_capacity` messages, including
    /// those being handled.
    pub fn new(name: &str, mailbox_capacity: usize, meter: ActorCallMeter) -> Self {
        let (binding, _) = watch::channel(ActorInstanceTracker::default());
        Self {
            mailbox: Arc::new(Mailbox {
                name: name.into(),
                limit: Arc::new(MailboxLimiter::new(mailbox_capacity)),
                current_instance: ArcSwapOption::empty(),
                binding,
                killed: Mutex::default(),
                callers: PendingCallCounts::default(),
                meter,
            }),
        }
    }

    /// Returns the actor's name.
    pub fn name(&self) -> &ActorName {
        &self.mailbox.name
    }

    /// Returns the number of messages that are queued or being handled.
    pub fn mailbox_len(&self) -> usize {
        self.mailbox.limit.message_count()
    }

    /// Returns the mailbox capacity.
    pub fn mailbox_capacity(&self) -> usize {
        self.mailbox.limit.capacity()
    }

    /// Returns the number of pending calls per calling actor.
    pub fn pending_calls_by_caller(&self) -> BTreeMap<ActorName, usize> {
        self.mailbox.callers.snapshot()
    }

    /// Sends a request and waits for the reply until `deadline`.
    ///
    /// `make_message` builds the message from the reply channel, and is called again to resend it after an actor restart.
    /// That happens if the actor died before it started on the message or, for an idempotent message, while handling it. A
    /// resent message keeps its mailbox permit.
    ///
    /// # Errors
    /// [`CallError::Busy`] immediately if the mailbox is full. [`CallError::Timeout`] at the deadline. [`CallError::Down`]
    /// if the actor died while handling a non-idempotent message, died repeatedly on this message, or will not be
    /// restarted.
    pub async fn call<T, F>(&self, deadline: Deadline, make_message: F) -> Result<T, CallError>
    where
        T: Send,
        F: Fn(Reply<T>) -> M + Send,
    {
        self.call_with_resend(deadline, &make_message)
            .await
            .map_err(|error| self.record_error_metric(error))
    }

    async fn call_with_resend<T, F>(
        &self,
        deadline: Deadline,
        build_message: &F,
    ) -> Result<T, CallError>
    where
        F: Fn(Reply<T>) -> M,
    {
        let mut permit =
            self.mailbox.limit.try_acquire().ok_or_else(|| self.mailbox_full_error())?;
        let mut crashed_generations = Vec::new();
        loop {
            let generation = match self.send(&permit, deadline, build_message) {
                (SendOutcome::Delivered(generation, receiver), is_idempotent) => {
                    if let Some(reply) = self.wait_for_reply(deadline, receiver).await? {
                        return Ok(reply);
                    }
                    if permit.has_handler_started() && !is_idempotent {
                        return Err(self.actor_down_error());
                    }
                    if permit.is_handler_started_and_not_aborted() {
                        crashed_generations.push(generation);
                    }
                    generation
                }
                (SendOutcome::Refused(generation), _) => generation,
                (SendOutcome::Unbound, _) => {
                    self.wait_for_start(deadline).await??;
                    continue;
                }
            };
            self.mailbox.meter.retries.inc();
            permit = permit.into_retry_permit();
            self.wait_for_next_start(deadline, generation).await?;
            if crashed_generations.len() >= CRASHES_MAX {
                let killed = self.mailbox.killed.lock().unwrap_or_else(PoisonError::into_inner);
                crashed_generations.retain(|generation| !killed.contains(*generation));
            }
            if crashed_generations.len() >= CRASHES_MAX {
                return Err(self.actor_down_error());
            }
        }
    }

    /// Sends the message to the running actor instance. Also returns whether the message is idempotent.
    fn send<T, F>(
        &self,
        permit: &MailboxPermit,
        deadline: Deadline,
        build_message: &F,
    ) -> (SendOutcome<T>, bool)
    where
        F: Fn(Reply<T>) -> M,
    {
        let instance = self.mailbox.current_instance.load();
        let Some(instance) = &*instance else { return (SendOutcome::Unbound, true) };
        let (reply, receiver) = Reply::channel();
        let message = build_message(reply);
        let is_idempotent = message.is_idempotent();
        let queued = QueuedMessage::new(message, permit.clone(), deadline);
        let outcome = match instance.actor.send_message(MailboxItem::Work(queued)) {
            Ok(()) => SendOutcome::Delivered(instance.generation, receiver),
            Err(_) => SendOutcome::Refused(instance.generation),
        };
        (outcome, is_idempotent)
    }

    /// Waits for the reply; `None` if the reply channel was dropped.
    async fn wait_for_reply<T>(
        &self,
        deadline: Deadline,
        mut receiver: oneshot::Receiver<T>,
    ) -> Result<Option<T>, CallError> {
        // Most replies are ready once the actor has been polled on this thread, so yield once first. Only calls that
        // are still pending then pay for a timer.
        let mut has_yielded = false;
        let fast_path = poll_fn(|context| match Pin::new(&mut receiver).poll(context) {
            Poll::Ready(reply) => Poll::Ready(Some(reply.ok())),
            Poll::Pending if has_yielded => Poll::Ready(None),
            Poll::Pending => {
                has_yielded = true;
                context.waker().wake_by_ref();
                Poll::Pending
            }
        });
        match fast_path.await {
            Some(reply) => Ok(reply),
            None => self.with_deadline(deadline, receiver).await.map(Result::ok),
        }
    }

    async fn with_deadline<O>(
        &self,
        deadline: Deadline,
        work: impl Future<Output = O>,
    ) -> Result<O, CallError> {
        let _pending_call = self.mailbox.callers.track_pending_call();
        let result = tokio::time::timeout_at(deadline.0, work).await;
        result.map_err(|_| CallError::Timeout { actor: self.mailbox.name.clone() })
    }

    // These two are boxed, or each kind of call would carry, and compile, waits that are rare.
    fn wait_for_start(
        &self,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Result<(), CallError>, CallError>> {
        Box::pin(self.with_deadline(deadline, self.wait_until_actor_running()))
    }

    fn wait_for_next_start(
        &self,
        deadline: Deadline,
        generation: u64,
    ) -> BoxFuture<'_, Result<(), CallError>> {
        Box::pin(self.with_deadline(deadline, self.wait_for_restart(generation)))
    }

    /// Waits until an actor instance is running at this address.
    async fn wait_until_actor_running(&self) -> Result<(), CallError> {
        let mut binding = self.mailbox.binding.subscribe();
        // The mailbox holds the sender, so the channel cannot close while we wait.
        let result = binding.wait_for(|tracker| tracker.state != AddrBindingState::Unbound).await;
        match result.map(|tracker| tracker.state) {
            Ok(AddrBindingState::Live(_)) => Ok(()),
            _ => Err(self.actor_down_error()),
        }
    }

    /// Waits until a restart replaces the actor instance `generation`. Returns after a short backoff if that instance
    /// is still running, since it may have dropped the message without exiting.
    async fn wait_for_restart(&self, generation: u64) {
        let mut binding = self.mailbox.binding.subscribe();
        loop {
            let changed = binding.wait_for(|tracker| match tracker.state {
                AddrBindingState::Live(running_generation) => running_generation != generation,
                AddrBindingState::Unbound => false,
                AddrBindingState::Gone => true,
            });
            let has_changed = tokio::time::timeout(RESEND_BACKOFF, changed).await.is_ok();
            // If it is stopping, keep waiting: its supervisor will rebind or close the address.
            if has_changed || !self.is_instance_stopping(generation) {
                return;
            }
        }
    }

    fn is_instance_stopping(&self, generation: u64) -> bool {
        let instance = self.mailbox.current_instance.load();
        let matching = instance.as_ref().filter(|instance| instance.generation == generation);
        matching.is_none_or(|instance| instance.actor.get_status() >= ActorStatus::Draining)
    }

    fn mailbox_full_error(&self) -> CallError {
        let (actor, capacity) = (self.mailbox.name.clone(), self.mailbox_capacity());
        CallError::Busy { actor, capacity }
    }

    fn actor_down_error(&self) -> CallError {
        CallError::Down { actor: self.mailbox.name.clone() }
    }

    fn record_error_metric(&self, error: CallError) -> CallError {
        self.mailbox.meter.record_failure(&error);
        error
    }

    /// Routes this address's messages to the newly started `actor`, whose start count is `generation`. Does nothing if
    /// that actor instance has already exited.
    pub(crate) fn bind(&self, generation: u64, actor: ActorRef<MailboxItem<M>>) {
        self.mailbox.binding.send_if_modified(|tracker| {
            let is_bound = tracker.bind(generation);
            if is_bound {
                self.mailbox
                    .current_instance
                    .store(Some(Arc::new(ActorInstance { generation, actor })));
                // The previous incarnation may have died with the timestamped message.
                self.mailbox.limit.sample_next_queue_time();
            }
            is_bound
        });
    }

    /// Records that the actor instance with start count `generation` was killed from outside, so that the exit is not
    /// blamed on the message that it was handling. Call before [`Addr::detach_exited_instance`].
    pub(crate) fn mark_killed(&self, generation: u64) {
        self.mailbox.killed.lock().unwrap_or_else(PoisonError::into_inner).add(generation);
    }

    /// Detaches the exited actor instance `generation` from this address. Callers wait for the restart, or fail
    /// immediately if `is_final_exit`.
    pub(crate) fn detach_exited_instance(&self, generation: u64, is_final_exit: bool) {
        self.mailbox.binding.send_if_modified(|tracker| {
            let has_changed = tracker.record_exit(generation, is_final_exit);
            if has_changed {
                self.mailbox.current_instance.store(None);
            }
            has_changed
        });
    }
}

/// Runs `work` to completion, or returns `None` if the caller of `reply` cancels first.
pub async fn run_unless_cancelled<T, W: Future>(
    reply: &mut Reply<T>,
    work: W,
) -> Option<W::Output> {
    tokio::select! {
        biased;
        () = reply.closed() => None,
        output = work => Some(output),
    }
}
