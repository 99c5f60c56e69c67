//! What every actor is: the [`Actor`] trait, and the runner that runs one on ractor.
//!
//! The runner does for all actors what none should do by itself: it skips work nobody waits for,
//! carries the caller's deadline and span, measures, answers heartbeats, injects faults, and
//! waits for handed-on work when the actor stops. An actor is then its state and its answers.
//!
//! A panic in work that an actor handed on is a failure of that actor: it ends at its next message or
//! heartbeat, and its supervisor hears why. Work inside such work runs with [`run_blocking`] or
//! [`in_order`], which let a panic through.

use std::any::Any;
use std::error::Error;
use std::fmt;
use std::future::Future;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use prometheus_client::metrics::histogram::Histogram;
use ractor::{ActorCell, ActorProcessingErr, ActorRef};
use tokio::task::{JoinError, JoinSet};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use tracing::Instrument;

use crate::messages::addr::{ActorMessage, ActorName, Deadline, Delivery, Mail, Permit};
use crate::messages::supervisor::{ActorInfo, Fault, HandledMessages};
use crate::metrics::{AddrMeter, Metrics};
use crate::trace;

/// Why an actor cannot go on. Bad input is a reply, never a failure.
pub type Failure = Box<dyn Error + Send + Sync + 'static>;

/// Of so many messages one at most says how long it waited.
const STAMP_EVERY: u64 = 8;

/// Time that an actor with a full mailbox holds its thread before others are let in. The runtime's
/// own limit counts messages, and 128 of 50 microseconds are too many for whoever waits behind them.
const RUN_MAX: Duration = Duration::from_micros(500);

/// One kind of actor. A value of it holds what a fresh incarnation needs; what it loses with each
/// incarnation is its [`Actor::State`].
pub trait Actor: Send + Sync + Sized + 'static {
    /// What may be said to it.
    type Msg: ActorMessage;
    /// What it owns while it lives.
    type State: Send + 'static;
    /// Whether [`Actor::start`] neither waits nor computes. Its supervisor then starts it by itself
    /// and not in a task beside, which makes a restart quicker.
    const STARTS_AT_ONCE: bool = false;
    /// Whether the node is nothing without it: it ends when the actor cannot be kept alive.
    const IS_CRITICAL: bool = false;
    /// How many messages may wait for it: the time that callers should wait at most, divided by the time that
    /// one message takes (Little's law). The default is for messages of some milliseconds.
    const WAITING_MAX: usize = 64;

    /// Makes the state of a new incarnation. Short: the supervisor allows it a limited time.
    ///
    /// # Errors
    /// When the actor cannot start; the supervisor tries again under its restart rules.
    fn start(&self) -> impl Future<Output = Result<Self::State, Failure>> + Send;

    /// Handles one message. Waits for no network and computes for no more than half a millisecond:
    /// longer work goes to [`MessageContext::spawn`] or [`MessageContext::spawn_blocking`].
    ///
    /// # Errors
    /// Only when the state can no longer be trusted; the incarnation ends and a fresh one starts.
    fn handle(
        &self,
        message: Self::Msg,
        context: MessageContext,
        state: &mut Self::State,
    ) -> impl Future<Output = Result<(), Failure>> + Send;

    /// Looks whether the state is still sound, at every heartbeat: for actors whose work goes on
    /// outside their messages. Short.
    ///
    /// # Errors
    /// As [`Actor::handle`].
    fn check(&self, state: &mut Self::State) -> impl Future<Output = Result<(), Failure>> + Send {
        let _ = state;
        async { Ok(()) }
    }

    /// Puts things in order before a graceful end, when every message and all work that was handed
    /// on is done. `is_ordered` says whether its supervisor told it to end; otherwise it stopped by
    /// itself, and the next incarnation is on its way. Not called when the actor fails or is killed.
    fn stop(&self, state: &mut Self::State, is_ordered: bool) -> impl Future<Output = ()> + Send {
        let _ = (state, is_ordered);
        async {}
    }

    /// The processes that it keeps, if it is one that does.
    fn processes(&self) -> Option<Arc<dyn ChildProcesses>> {
        None
    }
}

/// Engines or agents that an actor keeps, and that outlive its incarnations. Its supervisor shows and kills them without
/// asking the actor, which may hang.
pub trait ChildProcesses: Send + Sync {
    /// How each stands.
    fn list(&self) -> Vec<ActorInfo>;

    /// Kills the one of this name, or all, as a crash would.
    fn kill(&self, name: Option<&str>);
}

/// What a handler gets with each message: its deadline, its place in the mailbox, and a way to run longer
/// work.
#[derive(Debug)]
pub struct MessageContext {
    actor: ActorName,
    deadline: Deadline,
    permit: Permit,
    heartbeat: Arc<Heartbeat>,
}

impl MessageContext {
    /// When nobody waits any more.
    pub fn deadline(&self) -> Deadline {
        self.deadline
    }

    /// Runs `work` beside the actor. It keeps the message's place in the queue until it ends, so
    /// that the address stays bounded, and a graceful stop waits for it. If it panics, the actor
    /// fails.
    pub fn spawn(self, work: impl Future<Output = ()> + Send + 'static) {
        self.spawn_boxed(Box::pin(work));
    }

    /// Not generic, or the code of a task would be compiled for each kind of message.
    fn spawn_boxed(self, work: BoxFuture<'static, ()>) {
        let span = tracing::Span::current();
        let Self { actor, permit, heartbeat, .. } = self;
        let work = actor.calling(work);
        let tasks = heartbeat.tasks.clone();
        tasks.spawn(
            async move {
                if let Err(panic) = AssertUnwindSafe(work).catch_unwind().await {
                    heartbeat.lose(&*panic);
                }
                drop(permit);
            }
            .instrument(span),
        );
    }

    /// Runs CPU-bound `work` on the blocking threads, otherwise as [`MessageContext::spawn`].
    pub fn spawn_blocking(self, work: impl FnOnce() + Send + 'static) {
        self.spawn_blocking_boxed(Box::new(work));
    }

    fn spawn_blocking_boxed(self, work: Box<dyn FnOnce() + Send>) {
        let span = tracing::Span::current();
        let Self { permit, heartbeat, .. } = self;
        let tasks = heartbeat.tasks.clone();
        tasks.spawn_blocking(move || {
            if let Err(panic) = catch_unwind(AssertUnwindSafe(|| span.in_scope(work))) {
                heartbeat.lose(&*panic);
            }
            drop(permit);
        });
    }

    /// Tells the heartbeat that this handler takes long on purpose, for at most `limit`.
    pub fn is_long(&self, limit: Duration) {
        self.heartbeat.allow(limit);
    }
}

/// Runs CPU-bound `work` on the blocking threads. A panic in it goes on here.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    joined(tokio::task::spawn_blocking(work).await).await
}

/// What parts of a batch came to, put together in the order of their numbers. A panic in one goes on
/// here. Dropped, it ends the tasks that can be ended.
pub async fn in_order<T: 'static>(mut parts: JoinSet<(usize, Vec<T>)>) -> Vec<T> {
    let mut done = Vec::with_capacity(parts.len());
    while let Some(part) = parts.join_next().await {
        done.push(joined(part).await);
    }
    done.sort_unstable_by_key(|(number, _)| *number);
    done.into_iter().flat_map(|(_, results)| results).collect()
}

/// What a task came to. A panic in it goes on here.
pub async fn joined<T>(ended: Result<T, JoinError>) -> T {
    match ended.map_err(JoinError::try_into_panic) {
        Ok(done) => done,
        Err(Ok(panic)) => resume_unwind(panic),
        // Only a runtime that ends does that to a task that somebody waits for.
        Err(Err(_cancelled)) => std::future::pending().await,
    }
}

/// Signs of life that an incarnation leaves for its supervisor, and the work it has handed on.
#[derive(Debug, Default)]
pub(crate) struct Heartbeat {
    /// Messages and probes handled.
    beats: AtomicU64,
    /// Whether a handler runs.
    is_busy: AtomicBool,
    /// The kind of message that it handles, as a place in `kinds` counted from 1; 0 if it is no message.
    kind: AtomicUsize,
    /// The kinds of messages that it has met, in that order.
    kinds: Mutex<Vec<Arc<KindMeter>>>,
    /// End of announced long work, in milliseconds of the runtime's clock since `start`.
    long_until_ms: AtomicU64,
    /// Whether the last failure was an `Err` and not a panic.
    returned_error: AtomicBool,
    /// Whether the supervisor told it to stop.
    was_ordered: AtomicBool,
    /// Work handed on. A graceful stop waits for it.
    tasks: TaskTracker,
    /// What the first panic in such work said.
    lost: OnceLock<String>,
    start: OnceLock<Instant>,
}

impl Heartbeat {
    /// Shows life.
    pub(crate) fn beat(&self) {
        self.beats.fetch_add(1, Ordering::Relaxed);
    }

    /// The handler that runs now, as the number of those before it.
    pub(crate) fn handler(&self) -> Option<u64> {
        self.is_busy.load(Ordering::Acquire).then(|| self.beats())
    }

    /// Counts the messages of a kind that it has not met before.
    fn meter(&self, kind: &'static str) -> Arc<KindMeter> {
        let meter =
            Arc::new(KindMeter { kind, count: AtomicU64::new(0), nanos: AtomicU64::new(0) });
        self.kinds.lock().unwrap_or_else(PoisonError::into_inner).push(meter.clone());
        meter
    }

    /// The kind of message that is being handled, and what was handled before, by kind.
    pub(crate) fn handled(&self) -> (Option<&'static str>, Vec<HandledMessages>) {
        let kinds = self.kinds.lock().unwrap_or_else(PoisonError::into_inner);
        let present = self.handler().and_then(|_| self.kind.load(Ordering::Relaxed).checked_sub(1));
        let present = present.and_then(|place| kinds.get(place)).map(|meter| meter.kind);
        (present, kinds.iter().map(|meter| meter.read()).collect())
    }

    /// Notes that work which was handed on panicked.
    fn lose(&self, panic: &(dyn Any + Send)) {
        let text = panic.downcast_ref::<&str>().copied();
        let text = text.or_else(|| panic.downcast_ref::<String>().map(String::as_str));
        let _ = self.lost.set(text.unwrap_or("a payload that is no text").to_owned());
    }

    fn now_ms(&self) -> u64 {
        let start = *self.start.get_or_init(Instant::now);
        u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    fn allow(&self, limit: Duration) {
        let limit_ms = u64::try_from(limit.as_millis()).unwrap_or(u64::MAX);
        self.long_until_ms.store(self.now_ms().saturating_add(limit_ms), Ordering::Relaxed);
    }

    /// Marks that the supervisor told it to stop.
    pub(crate) fn order_stop(&self) {
        self.was_ordered.store(true, Ordering::Release);
    }

    /// Marks that the incarnation ends by returning an error.
    pub(crate) fn fail(&self) {
        self.returned_error.store(true, Ordering::Relaxed);
    }

    /// Messages and probes handled so far.
    pub(crate) fn beats(&self) -> u64 {
        self.beats.load(Ordering::Relaxed)
    }

    /// Whether long work was announced and its limit has not passed.
    pub(crate) fn is_long(&self) -> bool {
        self.now_ms() < self.long_until_ms.load(Ordering::Relaxed)
    }

    /// Whether the incarnation ended by returning an error.
    pub(crate) fn returned_error(&self) -> bool {
        self.returned_error.load(Ordering::Relaxed)
    }
}

/// Counts the messages of one kind that an incarnation has handled. It alone writes here.
#[derive(Debug)]
struct KindMeter {
    kind: &'static str,
    count: AtomicU64,
    nanos: AtomicU64,
}

impl KindMeter {
    fn add(&self, elapsed: Duration) {
        let nanos = u64::try_from(elapsed.as_nanos()).unwrap_or(u64::MAX);
        self.count.store(self.count.load(Ordering::Relaxed) + 1, Ordering::Relaxed);
        let nanos = self.nanos.load(Ordering::Relaxed).saturating_add(nanos);
        self.nanos.store(nanos, Ordering::Relaxed);
    }

    fn read(&self) -> HandledMessages {
        let time = Duration::from_nanos(self.nanos.load(Ordering::Relaxed));
        HandledMessages { kind: self.kind, count: self.count.load(Ordering::Relaxed), time }
    }
}

/// Says that a handler runs, until it is dropped: also when the handler panics or is killed, since
/// work that it handed on keeps the heartbeat.
#[derive(Debug)]
struct Busy<'p>(&'p Heartbeat);

impl<'p> Busy<'p> {
    fn new(heartbeat: &'p Heartbeat) -> Self {
        heartbeat.kind.store(0, Ordering::Relaxed);
        heartbeat.is_busy.store(true, Ordering::Release);
        Self(heartbeat)
    }
}

impl Drop for Busy<'_> {
    fn drop(&mut self) {
        self.0.is_busy.store(false, Ordering::Release);
        self.0.beat();
    }
}

/// Registers an incarnation with its supervisor before it can raise an event.
pub(crate) type Announce = Box<dyn FnOnce(ActorCell) + Send>;

/// Runs an [`Actor`] as a ractor actor.
pub(crate) struct ActorRunner<A: Actor> {
    pub(crate) actor: A,
    pub(crate) name: ActorName,
    pub(crate) metrics: Metrics,
    pub(crate) meter: AddrMeter,
    pub(crate) heartbeat: Arc<Heartbeat>,
}

impl<A: Actor> fmt::Debug for ActorRunner<A> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ActorRunner").field("name", &self.name).finish_non_exhaustive()
    }
}

/// A kind of message, and where the time is noted that it takes.
#[derive(Debug)]
struct MessageKind {
    name: &'static str,
    seconds: Histogram,
    meter: Arc<KindMeter>,
}

/// The state of an [`ActorRunner`]: the actor's own, and what the runner keeps beside it.
#[derive(Debug)]
pub(crate) struct RunnerState<S> {
    inner: S,
    kinds: Vec<MessageKind>,
    wait_seconds: Histogram,
    /// Whether another message is to say when it was sent.
    is_stamp_due: bool,
    /// Time in handlers since others were let in.
    without_pause: Duration,
}

impl<A: Actor> ActorRunner<A> {
    async fn work(
        &self,
        work: Delivery<A::Msg>,
        state: &mut RunnerState<A::State>,
    ) -> Result<(), Failure> {
        let Delivery { message, permit, deadline, span, sent } = work;
        let started = Instant::now();
        if let Some(sent) = sent {
            state.wait_seconds.observe(started.duration_since(sent).as_secs_f64());
            state.is_stamp_due = true;
        }
        if state.is_stamp_due && self.heartbeat.beats().is_multiple_of(STAMP_EVERY) {
            state.is_stamp_due = false;
            permit.want_stamp();
        }
        if message.is_abandoned() || deadline.instant() <= started {
            self.meter.skipped.inc();
            return Ok(());
        }
        permit.take();
        let place = self.kind(message.kind(), &mut state.kinds);
        self.heartbeat.kind.store(place + 1, Ordering::Relaxed);
        let context = MessageContext {
            actor: self.name.clone(),
            deadline,
            permit,
            heartbeat: self.heartbeat.clone(),
        };
        let span = trace::message(span, self.name.as_str(), state.kinds[place].name);
        let handling =
            self.name.clone().calling(self.actor.handle(message, context, &mut state.inner));
        let outcome = handling.instrument(span).await;
        let elapsed = started.elapsed();
        state.kinds[place].seconds.observe(elapsed.as_secs_f64());
        state.kinds[place].meter.add(elapsed);
        state.without_pause += elapsed;
        if state.without_pause >= RUN_MAX {
            state.without_pause = Duration::ZERO;
            tokio::task::yield_now().await;
        }
        outcome
    }

    /// The place of one kind of message. Kinds are few, so a scan beats hashing two labels.
    fn kind(&self, kind: &'static str, known: &mut Vec<MessageKind>) -> usize {
        let place = known.iter().position(|it| std::ptr::eq(it.name, kind));
        place.unwrap_or_else(|| {
            let seconds = self.metrics.handle_seconds(self.name.as_str(), kind);
            known.push(MessageKind { name: kind, seconds, meter: self.heartbeat.meter(kind) });
            known.len() - 1
        })
    }

    fn fail(&self, fault: Fault, myself: &ActorRef<Mail<A::Msg>>) -> Result<(), Failure> {
        match fault {
            Fault::Panic => std::panic::panic_any("injected: panic".to_owned()),
            Fault::Error => return Err("injected: error".into()),
            Fault::Stop => myself.stop(Some("injected: stop".to_owned())),
            Fault::Kill => myself.kill(),
            // Handled by the caller, which can wait.
            Fault::Freeze => {}
        }
        Ok(())
    }
}

impl<A: Actor> ractor::Actor for ActorRunner<A> {
    type Msg = Mail<A::Msg>;
    type State = RunnerState<A::State>;
    type Arguments = Announce;

    async fn pre_start(
        &self,
        myself: ActorRef<Self::Msg>,
        announce: Self::Arguments,
    ) -> Result<Self::State, ActorProcessingErr> {
        announce(myself.get_cell());
        let inner = self.actor.start().await?;
        self.heartbeat.beat();
        Ok(RunnerState {
            inner,
            kinds: Vec::new(),
            wait_seconds: self.metrics.wait_seconds(self.name.as_str()),
            is_stamp_due: false,
            without_pause: Duration::ZERO,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<Self::Msg>,
        mail: Self::Msg,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(panic) = self.heartbeat.lost.get() {
            // The message was not taken up, so its caller says it to the next incarnation.
            return Err(format!("work that it handed on panicked: {panic}").into());
        }
        let busy = Busy::new(&self.heartbeat);
        let outcome = match mail {
            Mail::Work(work) => self.work(work, state).await,
            Mail::Probe => self.actor.check(&mut state.inner).await,
            Mail::Note(_) => Ok(()),
            Mail::Fault(Fault::Freeze) => std::future::pending().await,
            Mail::Fault(fault) => self.fail(fault, &myself),
        };
        drop(busy);
        if outcome.is_err() {
            self.heartbeat.fail();
        }
        outcome
    }

    async fn post_stop(
        &self,
        _: ActorRef<Self::Msg>,
        state: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        self.heartbeat.tasks.close();
        self.heartbeat.tasks.wait().await;
        let is_ordered = self.heartbeat.was_ordered.load(Ordering::Acquire);
        self.actor.stop(&mut state.inner, is_ordered).await;
        Ok(())
    }
}
