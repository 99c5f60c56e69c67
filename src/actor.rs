//! The [`Actor`] trait, and the runner that executes an actor on ractor.
//!
//! The runner handles the concerns common to all actors: it skips abandoned requests, propagates the caller's deadline
//! and span, records metrics, answers heartbeats and injects faults. An actor implements only its state and its message
//! handler.
//!
//! Spawned work belongs to the incarnation (one run of an actor, from start to exit). It is aborted with the
//! incarnation unless it is a durable write, and the supervisor detects when it is overdue. A panic in it fails the
//! actor at its next message or heartbeat; [`run_blocking`] and [`join_in_order`] propagate panics to it.

use std::any::Any;
use std::collections::BTreeMap;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prometheus_client::metrics::histogram::Histogram;
use ractor::{ActorCell, ActorProcessingErr, ActorRef};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::messages::addr::{
    ActorMessage, ActorName, Deadline, MailboxItem, MailboxPermit, QueuedMessage, Reply,
    run_unless_cancelled,
};
use crate::messages::supervisor::{ActorInfo, HandledMessageTotals, InjectableFault};
use crate::metrics::{ActorCallMeter, Metrics};
use crate::trace;

/// Fatal error that ends the current run (incarnation) of an actor. Invalid input gets an error reply instead.
pub type ActorError = Box<dyn Error + Send + Sync + 'static>;

/// Sampling rate for measuring how long messages wait in a mailbox: at most one in this many is timestamped.
const TIMESTAMP_EVERY: u64 = 8;

/// Time that an actor may spend handling messages before it yields to other Tokio tasks. Tokio itself forces a yield
/// only every 128 messages, which can take several milliseconds.
const YIELD_AFTER: Duration = Duration::from_micros(500);

/// A supervised actor. The implementing type holds the dependencies needed to start an incarnation (one run of the
/// actor, until it restarts); [`Actor::State`] holds the data that a restart discards.
pub trait Actor: Send + Sync + Sized + 'static {
    /// Message type that the actor accepts.
    type Msg: ActorMessage;
    /// Mutable state of the actor, discarded when it restarts.
    type State: Send + 'static;
    /// Whether [`Actor::start`] completes without waiting or heavy computation. The supervisor then runs it inline
    /// instead of in a separate task, which speeds up restarts.
    const STARTS_INLINE: bool = false;
    /// Whether the node shuts down when this actor exhausts its restart budget.
    const IS_CRITICAL: bool = false;
    /// Maximum number of pending messages. Choose it as the longest acceptable wait divided by the time to handle one
    /// message (Little's law). The default suits messages that take a few milliseconds.
    const MAILBOX_CAPACITY: usize = 64;

    /// Creates the actor's state at each start or restart. Must finish within the supervisor's start timeout.
    ///
    /// # Errors
    /// When the actor cannot start; the supervisor retries under its restart rules.
    fn start(&self) -> impl Future<Output = Result<Self::State, ActorError>> + Send;

    /// Handles one message. Must not wait for the network or compute for more than half a millisecond: pass longer work
    /// to [`ActorMessageContext::spawn`] or [`ActorMessageContext::spawn_blocking`].
    ///
    /// # Errors
    /// Only when the state can no longer be trusted; the actor is then restarted.
    fn handle(
        &self,
        message: Self::Msg,
        context: ActorMessageContext,
        state: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorError>> + Send;

    /// Checks the health of the state on every heartbeat, for actors with background work. Must return quickly.
    ///
    /// # Errors
    /// As [`Actor::handle`].
    fn check_health(
        &self,
        state: &mut Self::State,
    ) -> impl Future<Output = Result<(), ActorError>> + Send {
        let _ = state;
        async { Ok(()) }
    }

    /// Cleans up before a graceful exit. Not called when the actor fails or is killed.
    ///
    /// If `is_supervisor_requested`, the supervisor requested the stop, and all messages and spawned work have
    /// finished. Otherwise the actor stopped itself, its work is aborted, and the next incarnation is about to start.
    fn stop(
        &self,
        state: &mut Self::State,
        is_supervisor_requested: bool,
    ) -> impl Future<Output = ()> + Send {
        let _ = (state, is_supervisor_requested);
        async {}
    }

    /// Returns the child processes that the running actor owns. The state must keep the returned value alive.
    fn child_processes(state: &Self::State) -> Option<Arc<dyn ChildProcesses>> {
        let _ = state;
        None
    }
}

/// Child processes (engines or agents) of a running actor. The supervisor lists and kills them without going through
/// the actor, which may be hung.
pub trait ChildProcesses: Send + Sync {
    /// Returns the status of each process.
    fn list(&self) -> Vec<ActorInfo>;

    /// Kills the named process, as a crash would.
    fn kill(&self, name: &str);
}

/// Context passed to an actor's message handler: the caller's deadline, the message's share of the mailbox capacity,
/// and methods to spawn longer work.
#[derive(Debug)]
pub struct ActorMessageContext {
    actor: ActorName,
    kind: &'static str,
    deadline: Deadline,
    permit: MailboxPermit,
    liveness: Arc<ActorLiveness>,
}

impl ActorMessageContext {
    /// Returns the caller's deadline.
    pub fn deadline(&self) -> Deadline {
        self.deadline
    }

    /// Returns storage for the current request that survives a restart of the actor, so that the retried request can
    /// resume where it stopped. Starts as `T::default()`; every attempt must use the same `T`.
    pub fn request_state_kept_across_restarts<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        self.permit.request_state_kept_across_restarts()
    }

    /// Spawns `work` as a background task of the actor's current run (incarnation). The message counts against the
    /// mailbox capacity until the task ends, and a graceful stop waits for the task.
    ///
    /// The task is aborted when the incarnation ends; an idempotent message is then resent to the next one. If it
    /// panics or runs well past the deadline, the actor is restarted, so use [`ActorMessageContext::spawn_reply`] for
    /// work that waits on something outside the node.
    pub fn spawn(self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(work), false);
    }

    /// Like [`ActorMessageContext::spawn`], but replies with the output of `work`, and drops `work` if the caller
    /// cancels first.
    pub fn spawn_reply<T: Send + 'static>(
        self,
        mut reply: Reply<T>,
        work: impl Future<Output = T> + Send + 'static,
    ) {
        let work = Box::pin(work);
        self.spawn(async move {
            if let Some(output) = run_unless_cancelled(&mut reply, work).await {
                reply.send(output);
            }
        });
    }

    /// Like [`ActorMessageContext::spawn`], for a write that must not be interrupted: it runs to completion and replies
    /// even if the actor stops or restarts. Missing the deadline is reported, but does not restart the actor.
    pub fn spawn_uncancellable(self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(work), true);
    }

    /// Runs `work` on a blocking thread and replies with its result. A thread cannot be aborted, so if the actor
    /// restarts, the thread runs on, but the caller stops waiting for it and its mailbox capacity is freed.
    pub fn spawn_blocking<T: Send + 'static>(
        self,
        reply: Reply<T>,
        work: impl FnOnce() -> T + Send + 'static,
    ) {
        self.spawn(async move { reply.send(run_blocking(work).await) });
    }

    /// Spawns `work` as a tracked task of the actor. Not generic, to avoid monomorphizing the task for every message
    /// type.
    fn spawn_boxed(self, work: BoxFuture<'static, ()>, is_uncancellable: bool) {
        let Self { actor, kind, deadline, permit, liveness } = self;
        let task_guard = liveness.track_spawned_task(HandlerSpawnedTask {
            kind,
            is_uncancellable,
            deadline: deadline.instant(),
        });
        let tasks = liveness.tasks.clone();
        let task = async move {
            let mut work =
                std::pin::pin!(AssertUnwindSafe(actor.run_as_caller(work)).catch_unwind());
            tokio::select! {
                biased;
                () = liveness.ended.cancelled() => {
                    if is_uncancellable {
                        drop((permit, task_guard));
                        // The panic hook logs a panic, and no actor is left to fail.
                        let _ = work.await;
                        return;
                    }
                    // Mark this before `work` drops the reply channel, which wakes the caller.
                    permit.mark_aborted();
                }
                result = &mut work => result.unwrap_or_else(|panic| liveness.record_panic(&*panic)),
            }
            drop((permit, task_guard));
        };
        tasks.spawn(task.in_current_span());
    }

    /// Tells the supervisor that this handler may run for up to `duration` without being considered frozen.
    pub fn extend_watchdog_deadline(&self, duration: Duration) {
        self.liveness.extend_watchdog_deadline(duration);
    }
}

/// Runs CPU-bound `work` on the blocking thread pool, and propagates its panic.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let span = tracing::Span::current();
    output_or_panic(bizra_os::task::spawn_blocking(move || span.in_scope(work)).await).await
}

/// Joins the tasks of a batch and concatenates their results by index. Propagates panics. Dropping the future aborts
/// the tasks that can be aborted.
pub async fn join_in_order<T: 'static>(mut indexed_tasks: JoinSet<(usize, Vec<T>)>) -> Vec<T> {
    let mut parts = Vec::with_capacity(indexed_tasks.len());
    while let Some(part) = indexed_tasks.join_next().await {
        parts.push(output_or_panic(part).await);
    }
    parts.sort_unstable_by_key(|(index, _)| *index);
    parts.into_iter().flat_map(|(_, results)| results).collect()
}

/// Returns the output of a joined task, or resumes its panic.
pub async fn output_or_panic<T>(join_result: Result<T, JoinError>) -> T {
    match join_result.map_err(JoinError::try_into_panic) {
        Ok(output) => output,
        Err(Ok(panic)) => resume_unwind(panic),
        // An awaited task is cancelled only when the runtime shuts down.
        Err(Err(_cancelled)) => std::future::pending().await,
    }
}

/// Liveness signals and spawned tasks of one run of an actor, shared with its supervisor.
#[derive(Debug, Default)]
pub(crate) struct ActorLiveness {
    /// Number of messages and liveness probes that the actor has handled.
    heartbeats: AtomicU64,
    /// Whether a handler is running.
    is_busy: AtomicBool,
    /// Kind of the current message, as a 1-based index into `kinds`; 0 if there is none.
    current_kind: AtomicUsize,
    /// Message kinds seen so far, in order of first appearance.
    kinds: Mutex<Vec<Arc<MessageKindCounters>>>,
    /// Time until which a slow handler does not count as frozen, in milliseconds of the runtime's clock since `epoch`.
    watchdog_exempt_until_ms: AtomicU64,
    /// Whether the last failure was an `Err` and not a panic.
    returned_error: AtomicBool,
    /// Whether the supervisor requested the stop.
    is_stop_requested: AtomicBool,
    /// Spawned tasks. A graceful stop waits for them.
    tasks: TaskTracker,
    /// Last sequence number assigned to a spawned task, and the unfinished tasks by that number. Bounded by the mailbox
    /// capacity.
    unfinished_tasks: Mutex<(u64, BTreeMap<u64, HandlerSpawnedTask>)>,
    /// Token that is cancelled when this run of the actor ends.
    ended: CancellationToken,
    /// Child processes of the actor. Weak, so that leftover tasks do not keep them alive.
    processes: OnceLock<Weak<dyn ChildProcesses>>,
    /// Message of the first panic in spawned work.
    panic_message: OnceLock<String>,
    epoch: OnceLock<Instant>,
}

/// Unfinished background task that an actor's message handler spawned.
#[derive(Clone, Copy, Debug)]
pub(crate) struct HandlerSpawnedTask {
    /// Kind of the message that spawned it.
    pub(crate) kind: &'static str,
    pub(crate) is_uncancellable: bool,
    pub(crate) deadline: Instant,
}

/// Guard that unregisters a spawned task from the actor's `ActorLiveness` when dropped.
#[derive(Debug)]
struct HandlerSpawnedTaskGuard(Arc<ActorLiveness>, u64);

impl Drop for HandlerSpawnedTaskGuard {
    fn drop(&mut self) {
        self.0.lock_spawned_tasks().1.remove(&self.1);
    }
}

impl ActorLiveness {
    fn lock_spawned_tasks(&self) -> MutexGuard<'_, (u64, BTreeMap<u64, HandlerSpawnedTask>)> {
        self.unfinished_tasks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn track_spawned_task(self: &Arc<Self>, task: HandlerSpawnedTask) -> HandlerSpawnedTaskGuard {
        let (last_seq, tasks) = &mut *self.lock_spawned_tasks();
        *last_seq += 1;
        tasks.insert(*last_seq, task);
        HandlerSpawnedTaskGuard(Arc::clone(self), *last_seq)
    }

    /// Returns the oldest spawned task that is past its deadline, with its sequence number. An uncancellable write is
    /// returned only if no other task is overdue.
    pub(crate) fn oldest_overdue_task(&self) -> Option<(u64, HandlerSpawnedTask)> {
        let (now, tasks) = (Instant::now(), self.lock_spawned_tasks());
        let overdue = tasks.1.iter().filter(|(_, task)| task.deadline < now);
        overdue.map(|(seq, task)| (*seq, *task)).min_by_key(|(_, task)| task.is_uncancellable)
    }

    /// Aborts the background tasks that this run of the actor spawned.
    pub(crate) fn abort_spawned_tasks(&self) {
        self.ended.cancel();
    }

    /// Returns the actor's child processes, as long as its state is alive.
    pub(crate) fn processes(&self) -> Option<Arc<dyn ChildProcesses>> {
        self.processes.get()?.upgrade()
    }

    /// Records a sign of liveness.
    pub(crate) fn record_heartbeat(&self) {
        self.heartbeats.fetch_add(1, Ordering::Relaxed);
    }

    /// Returns a number that identifies the message being handled, or `None` if the actor is idle. The watchdog
    /// compares it over time to detect a stuck handler.
    pub(crate) fn current_message_number(&self) -> Option<u64> {
        self.is_busy.load(Ordering::Acquire).then(|| self.heartbeat_count())
    }

    /// Registers and returns the counters for a new message kind.
    fn register_message_kind(&self, kind: &'static str) -> Arc<MessageKindCounters> {
        let counters = Arc::new(MessageKindCounters {
            kind,
            count: AtomicU64::new(0),
            nanos: AtomicU64::new(0),
        });
        self.kinds.lock().unwrap_or_else(PoisonError::into_inner).push(counters.clone());
        counters
    }

    /// Returns the kind of the current message, and the totals per kind.
    pub(crate) fn message_stats(&self) -> (Option<&'static str>, Vec<HandledMessageTotals>) {
        let kinds = self.kinds.lock().unwrap_or_else(PoisonError::into_inner);
        let current_kind = self
            .current_message_number()
            .and_then(|_| self.current_kind.load(Ordering::Relaxed).checked_sub(1));
        let current_kind =
            current_kind.and_then(|kind_index| kinds.get(kind_index)).map(|counters| counters.kind);
        (current_kind, kinds.iter().map(|counters| counters.snapshot()).collect())
    }

    /// Records a panic in spawned work.
    fn record_panic(&self, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<&str>().copied();
        let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        let _ = self.panic_message.set(text.unwrap_or("non-string panic payload").to_owned());
    }

    fn now_ms(&self) -> u64 {
        let epoch = *self.epoch.get_or_init(Instant::now);
        u64::try_from(epoch.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn extend_watchdog_deadline(&self, duration: Duration) {
        let limit_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        self.watchdog_exempt_until_ms
            .store(self.now_ms().saturating_add(limit_ms), Ordering::Relaxed);
    }

    /// Records that the supervisor requested a stop.
    pub(crate) fn request_stop(&self) {
        self.is_stop_requested.store(true, Ordering::Release);
    }

    /// Records that the actor is exiting because it returned an error.
    pub(crate) fn mark_exited_with_error(&self) {
        self.returned_error.store(true, Ordering::Relaxed);
    }

    /// Returns the number of messages and probes handled so far.
    pub(crate) fn heartbeat_count(&self) -> u64 {
        self.heartbeats.load(Ordering::Relaxed)
    }

    /// Whether the running handler is within a period that it announced as long-running, which exempts it from freeze
    /// detection.
    pub(crate) fn is_exempt_from_watchdog(&self) -> bool {
        self.now_ms() < self.watchdog_exempt_until_ms.load(Ordering::Relaxed)
    }

    /// Whether the actor exited by returning an error, as opposed to panicking.
    pub(crate) fn has_exited_with_error(&self) -> bool {
        self.returned_error.load(Ordering::Relaxed)
    }
}

/// Count and total handler time of one message kind. Only the running actor writes to it.
#[derive(Debug)]
struct MessageKindCounters {
    kind: &'static str,
    count: AtomicU64,
    nanos: AtomicU64,
}

impl MessageKindCounters {
    fn record_handled(&self, elapsed: Duration) {
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.count.store(self.count.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        let nanos = self.nanos.load(Ordering::Relaxed).saturating_add(nanos);
        self.nanos.store(nanos, Ordering::Relaxed);
    }

    fn snapshot(&self) -> HandledMessageTotals {
        let time = Duration::from_nanos(self.nanos.load(Ordering::Relaxed));
        HandledMessageTotals { kind: self.kind, count: self.count.load(Ordering::Relaxed), time }
    }
}

/// Guard that marks the actor as busy with a message, and clears the mark on drop, even if the handler panics or is
/// killed.
#[derive(Debug)]
struct HandlerRunningGuard<'p>(&'p ActorLiveness);

impl<'p> HandlerRunningGuard<'p> {
    fn new(liveness: &'p ActorLiveness) -> Self {
        liveness.current_kind.store(0, Ordering::Relaxed);
        liveness.is_busy.store(true, Ordering::Release);
        Self(liveness)
    }
}

impl Drop for HandlerRunningGuard<'_> {
    fn drop(&mut self) {
        self.0.is_busy.store(false, Ordering::Release);
        self.0.record_heartbeat();
    }
}

/// Callback that hands a new actor's handle (ractor's `ActorCell`) to its supervisor, before the actor can report a
/// start or failure.
pub(crate) type RegisterActorCellFn = Box<dyn FnOnce(ActorCell) + Send>;

/// Runs an [`Actor`] as a ractor actor.
pub(crate) struct ActorRunner<A: Actor> {
    pub(crate) actor: A,
    pub(crate) name: ActorName,
    pub(crate) metrics: Metrics,
    pub(crate) meter: ActorCallMeter,
    pub(crate) liveness: Arc<ActorLiveness>,
}

impl<A: Actor> fmt::Debug for ActorRunner<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActorRunner").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A message kind with its handler time metrics.
#[derive(Debug)]
struct MessageKindMetrics {
    name: &'static str,
    handler_seconds: Histogram,
    counters: Arc<MessageKindCounters>,
}

/// State of an [`ActorRunner`]: the actor's own state plus the runner's bookkeeping.
#[derive(Debug)]
pub(crate) struct ActorRunnerState<S> {
    /// Aborts the spawned work on drop. Declared first, so that no work observes `inner` being dropped.
    _abort_guard: DropGuard,
    inner: S,
    kinds: Vec<MessageKindMetrics>,
    wait_seconds: Histogram,
    /// Whether a new message should be timestamped, to sample the time spent in the mailbox.
    is_timestamp_due: bool,
    /// Handler time since the last yield.
    since_yield: Duration,
}

impl<A: Actor> ActorRunner<A> {
    async fn handle_queued_message(
        &self,
        queued: QueuedMessage<A::Msg>,
        state: &mut ActorRunnerState<A::State>,
    ) -> Result<(), ActorError> {
        let QueuedMessage { message, permit, deadline, span, sent_at } = queued;
        let started_at = Instant::now();
        if let Some(sent_at) = sent_at {
            state.wait_seconds.observe(started_at.duration_since(sent_at).as_secs_f64());
            state.is_timestamp_due = true;
        }
        if state.is_timestamp_due && self.liveness.heartbeat_count().is_multiple_of(TIMESTAMP_EVERY)
        {
            state.is_timestamp_due = false;
            permit.sample_next_queue_time();
        }
        if message.is_abandoned() || deadline.instant() <= started_at {
            self.meter.skipped.inc();
            return Ok(());
        }
        permit.mark_handler_started();
        let kind_index = self.message_kind_index(message.kind(), &mut state.kinds);
        self.liveness.current_kind.store(kind_index + 1, Ordering::Relaxed);
        let context = ActorMessageContext {
            actor: self.name.clone(),
            kind: state.kinds[kind_index].name,
            deadline,
            permit,
            liveness: self.liveness.clone(),
        };
        let span = trace::message_span(span, self.name.as_str(), state.kinds[kind_index].name);
        let handling =
            self.name.clone().run_as_caller(self.actor.handle(message, context, &mut state.inner));
        let outcome = handling.instrument(span).await;
        let elapsed = started_at.elapsed();
        state.kinds[kind_index].handler_seconds.observe(elapsed.as_secs_f64());
        state.kinds[kind_index].counters.record_handled(elapsed);
        state.since_yield += elapsed;
        if state.since_yield >= YIELD_AFTER {
            state.since_yield = Duration::ZERO;
            tokio::task::yield_now().await;
        }
        outcome
    }

    /// Returns the index of a message kind, adding it if new. Kinds are few, so a scan beats hashing two labels.
    fn message_kind_index(
        &self,
        kind: &'static str,
        kind_metrics: &mut Vec<MessageKindMetrics>,
    ) -> usize {
        let kind_index = kind_metrics.iter().position(|it| std::ptr::eq(it.name, kind));
        kind_index.unwrap_or_else(|| {
            let handler_seconds = self.metrics.handler_seconds_histogram(self.name.as_str(), kind);
            kind_metrics.push(MessageKindMetrics {
                name: kind,
                handler_seconds,
                counters: self.liveness.register_message_kind(kind),
            });
            kind_metrics.len() - 1
        })
    }

    fn apply_injected_fault(
        &self,
        fault: InjectableFault,
        myself: &ActorRef<MailboxItem<A::Msg>>,
    ) -> Result<(), ActorError> {
        match fault {
            InjectableFault::Panic => std::panic::panic_any("injected test panic".to_owned()),
            InjectableFault::Error => return Err("injected test fault".into()),
            InjectableFault::Stop => myself.stop(Some("injected test stop".to_owned())),
            InjectableFault::Kill => myself.kill(),
            // Handled in `handle`, which can await.
            InjectableFault::Freeze => {}
        }
        Ok(())
    }
}

impl<A: Actor> ractor::Actor for ActorRunner<A> {
    type Msg = MailboxItem<A::Msg>;
    type State = ActorRunnerState<A::State>;
    type Arguments = RegisterActorCellFn;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        register_with_supervisor: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        register_with_supervisor(myself.get_cell());
        let inner = self.actor.start().await?;
        if let Some(processes) = A::child_processes(&inner) {
            let _ = self.liveness.processes.set(Arc::downgrade(&processes));
        }
        self.liveness.record_heartbeat();
        Ok(ActorRunnerState {
            _abort_guard: self.liveness.ended.clone().drop_guard(),
            inner,
            kinds: Vec::new(),
            wait_seconds: self.metrics.mailbox_wait_histogram(self.name.as_str()),
            is_timestamp_due: false,
            since_yield: Duration::ZERO,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        item: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(panic) = self.liveness.panic_message.get() {
            // The message was not started, so its caller resends it to the next incarnation.
            return Err(format!("spawned task panicked: {panic}").into());
        }
        let busy_guard = HandlerRunningGuard::new(&self.liveness);
        let outcome = match item {
            MailboxItem::Work(queued) => self.handle_queued_message(queued, state).await,
            MailboxItem::Probe => self.actor.check_health(&mut state.inner).await,
            MailboxItem::Internal(_) => Ok(()),
            MailboxItem::Fault(InjectableFault::Freeze) => std::future::pending().await,
            MailboxItem::Fault(fault) => self.apply_injected_fault(fault, &myself),
        };
        drop(busy_guard);
        if outcome.is_err() {
            self.liveness.mark_exited_with_error();
        }
        outcome
    }

    async fn post_stop(
        &self,
        _: ActorRef<Self::Msg>,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let is_supervisor_requested = self.liveness.is_stop_requested.load(Ordering::Acquire);
        if is_supervisor_requested {
            self.liveness.tasks.close();
            self.liveness.tasks.wait().await;
        }
        // Callers wait for the next incarnation, so long-running work must not delay it.
        self.liveness.abort_spawned_tasks();
        self.actor.stop(&mut state.inner, is_supervisor_requested).await;
        Ok(())
    }
}
