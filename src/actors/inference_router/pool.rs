//! Queues, circuit breakers and timings of the backends, as one incarnation of the router knows them.
//!
//! The rules are in `bizra_domain::inference`; here they meet the clock, the lock and those who wait.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_domain::inference::admission::{Admission, QueueTicket};
use bizra_domain::inference::affinity::{Affinity, ConversationKey};
use bizra_domain::inference::breaker::{BreakerChange, BreakerStatus, Breakers};
use bizra_domain::inference::fairness::FairShares;
use bizra_domain::inference::first_tokens::FirstTokenTimes;
use bizra_domain::inference::retry::RetryBudget;
use bizra_domain::inference::route::BackendLoad;
use bizra_domain::inference::share::RecentWork;
use bizra_domain::inference::{BackendError, Blame, Generated, admission, breaker};
use bizra_domain::rate::ClientAddr;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::actors::inference_router::{Backend, NAME, RoutingRules};
use crate::messages::accounts::TokenHold;
use crate::messages::addr::Deadline;
use crate::messages::event::{Event, Events, InferenceEvent};
use crate::messages::inference_router::{BackendInfo, LastError};
use crate::metrics::{AnswerFigures, InferenceMeter, Metrics, RoutingMeter};

/// How often a request that waits is told its place in the queue.
const PLACE_EVERY: Duration = Duration::from_secs(1);

/// Shared by the requests of one incarnation; cheap to clone. A lock avoids the task switch of a message.
#[derive(Clone, Debug)]
pub(super) struct BackendPool(Arc<PoolInner>);

#[derive(Debug)]
struct PoolInner {
    backends: Arc<[Backend]>,
    rules: RoutingRules,
    answers: InferenceMeter,
    meter: RoutingMeter,
    events: Option<Events>,
    /// What the pure rules count time from.
    born: Instant,
    known: Mutex<PoolState>,
}

/// Nothing in here is left half changed by a panic: each call on it is whole.
#[derive(Debug)]
struct PoolState {
    backends: Vec<BackendState>,
    breakers: Breakers,
    retries: RetryBudget,
    work: RecentWork,
    requests: usize,
    affinity: Affinity,
    shares: FairShares,
}

/// The way to one backend.
#[derive(Debug)]
struct BackendState {
    admission: Admission,
    /// Who waits at the door; there are as many as the door counts.
    waiters: HashMap<QueueTicket, oneshot::Sender<Called>>,
    first_tokens: FirstTokenTimes,
    last_error: Option<(&'static str, Instant)>,
    /// Whether the metrics have it.
    is_shown: bool,
}

/// What somebody who waits hears.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Called {
    /// It may begin.
    In,
    /// Its place went to a client with less.
    Off,
}

/// The circuit breaker that guards a call.
#[derive(Clone, Copy, Debug)]
pub(super) enum BreakerUse<'m> {
    /// That of the named model, or of the default.
    Of(Option<&'m str>),
    /// None: an interrupted stream polls for a few seconds, and must neither open a breaker nor wait for one.
    Bypass,
}

/// Why a backend is not asked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NotAdmitted {
    /// Its breaker lets no call pass for this long.
    Open(Duration),
    /// Waiting is useless or there is no room; how long it would take, if that is known.
    Shed(Option<Duration>),
    /// The deadline passed at the door.
    Late,
}

impl BackendPool {
    pub(super) fn new(
        backends: Arc<[Backend]>,
        rules: RoutingRules,
        metrics: &Metrics,
        events: Option<Events>,
    ) -> Self {
        let backend_state = |backend: &Backend| {
            let (parallel, waiting_max) = (backend.parallel, rules.waiting_max);
            BackendState {
                admission: Admission::new(admission::AdmissionRules { parallel, waiting_max }),
                waiters: HashMap::new(),
                first_tokens: FirstTokenTimes::default(),
                last_error: None,
                is_shown: false,
            }
        };
        let known = PoolState {
            backends: backends.iter().map(backend_state).collect(),
            breakers: Breakers::new(rules.breaker),
            retries: RetryBudget::new(rules.retry_percent, rules.retry_reserve),
            work: RecentWork::new(backends.len()),
            requests: 0,
            affinity: Affinity::default(),
            shares: FairShares::default(),
        };
        let known = Mutex::new(known);
        let (answers, meter) = (metrics.inference(), metrics.routing());
        let born = Instant::now();
        let inner = PoolInner { backends, rules, answers, meter, events, born, known };
        let pool = Self(Arc::new(inner));
        for backend in pool.backends().iter().filter(|backend| !backend.addr.is_vacant()) {
            pool.meter().begin(backend.addr.name());
        }
        pool.show();
        // When they are read, and not by each request.
        let shown = Arc::downgrade(&pool.0);
        metrics.watch_backends(move || {
            if let Some(inner) = shown.upgrade() {
                Self(inner).show();
            }
        });
        pool
    }

    pub(super) fn backends(&self) -> &[Backend] {
        &self.0.backends
    }

    pub(super) fn rules(&self) -> &RoutingRules {
        &self.0.rules
    }

    pub(super) fn meter(&self) -> &RoutingMeter {
        &self.0.meter
    }

    /// Counts a call of a backend, or one that was not made.
    pub(super) fn tried(&self, index: usize, word: &'static str) {
        self.0.answers.tried(self.name(index), word);
    }

    pub(super) fn name(&self, index: usize) -> &str {
        self.0.backends[index].addr.name()
    }

    /// Notes a request, which earns a share of a retry, and returns its number.
    pub(super) fn begin(&self) -> usize {
        let mut known = self.known();
        known.retries.earn();
        known.requests = known.requests.wrapping_add(1);
        known.requests
    }

    /// The load of each backend. `conversation` is that of a later turn.
    pub(super) fn loads(
        &self,
        model: Option<&str>,
        conversation: Option<ConversationKey>,
    ) -> Vec<BackendLoad> {
        let (now, known) = (self.now(), self.known());
        let last = conversation.and_then(|key| known.affinity.last(key));
        let standing = |(index, backend_state): (usize, &BackendState)| BackendLoad {
            is_shut: !known.breakers.would_pass(index, model, now),
            load: backend_state.admission.load(),
            first_token: backend_state.first_tokens.percentile(50),
            has_cached_prefix: last == Some(index),
        };
        known.backends.iter().enumerate().map(standing).collect()
    }

    pub(super) fn set_parallel(&self, index: usize, parallel: usize) {
        self.known().backends[index].admission.set_parallel(parallel);
    }

    /// Whether the breaker of `model` at the backend would let a request through.
    pub(super) fn would_pass(&self, index: usize, model: Option<&str>) -> bool {
        self.known().breakers.would_pass(index, model, self.now())
    }

    /// The right to ask the backend at `index`, after having waited for it. While the request waits,
    /// `on_wait` learns about once a second how many are served before it.
    pub(super) async fn admit(
        &self,
        index: usize,
        hold: &TokenHold,
        breaker: BreakerUse<'_>,
        deadline: Deadline,
        on_wait: impl Fn(usize),
    ) -> Result<CallPermit, NotAdmitted> {
        let (came, client) = (Instant::now(), hold.client);
        let mut place = self.try_acquire(index, client, breaker, deadline)?;
        if let Some((ticket, called)) = &mut place.waits {
            let turn = async {
                let mut ticks = tokio::time::interval(PLACE_EVERY);
                loop {
                    tokio::select! {
                        biased;
                        called = &mut *called => return called,
                        _ = ticks.tick() => {
                            let ahead = self.known().backends[index].admission.ahead_of(*ticket);
                            ahead.into_iter().for_each(&on_wait);
                        }
                    }
                }
            };
            match tokio::time::timeout_at(deadline.instant(), turn).await {
                Ok(Ok(Called::In)) => place.waits = None,
                Ok(Ok(Called::Off)) => {
                    place.waits = None;
                    place.is_in = false;
                    self.meter().shed(self.name(index));
                    return Err(NotAdmitted::Shed(self.wait(index, client)));
                }
                Ok(Err(_)) | Err(_) => return Err(NotAdmitted::Late),
            }
        }
        let waited = came.elapsed();
        place.holder = Some((client, hold.reservation.priority, Instant::now()));
        self.meter().waited(self.name(index), waited);
        // The breaker may have opened meanwhile.
        let pass = match breaker {
            BreakerUse::Bypass => None,
            BreakerUse::Of(model) => {
                let (now, breakers) = (self.now(), &mut self.known().breakers);
                let pass = breakers.enter(index, model, now);
                Some(pass.ok_or_else(|| NotAdmitted::Open(breakers.open_for(index, model, now)))?)
            }
        };
        Ok(CallPermit { place, pass, is_open: true, began: Instant::now(), waited })
    }

    /// A place at the door of the backend, inside or in the queue.
    fn try_acquire(
        &self,
        index: usize,
        client: ClientAddr,
        breaker: BreakerUse<'_>,
        deadline: Deadline,
    ) -> Result<BackendPermit, NotAdmitted> {
        let now = self.now();
        let mut known = self.known();
        if let BreakerUse::Of(model) = breaker
            && !known.breakers.would_pass(index, model, now)
        {
            return Err(NotAdmitted::Open(known.breakers.open_for(index, model, now)));
        }
        let backend_state = &mut known.backends[index];
        let wait = backend_state.admission.wait(client);
        let waits = match backend_state.admission.enter(client, deadline.remaining()) {
            admission::AdmissionOutcome::Begins => None,
            admission::AdmissionOutcome::Shed => {
                self.meter().shed(self.name(index));
                return Err(NotAdmitted::Shed(wait));
            }
            admission::AdmissionOutcome::Waits { ticket, instead_of } => {
                if let Some(other) =
                    instead_of.and_then(|other| backend_state.waiters.remove(&other))
                {
                    // It listens: who stops listening takes its waiter away first.
                    let _ = other.send(Called::Off);
                }
                let (sender, called) = oneshot::channel();
                backend_state.waiters.insert(ticket, sender);
                Some((ticket, called))
            }
        };
        Ok(BackendPermit {
            pool: self.clone(),
            index,
            waits,
            is_in: true,
            took: None,
            holder: None,
        })
    }

    /// How long a request would wait for the backend.
    fn wait(&self, index: usize, client: ClientAddr) -> Option<Duration> {
        self.known().backends[index].admission.wait(client)
    }

    /// Takes a repeat from the budget.
    pub(super) fn may_repeat(&self, index: usize) -> bool {
        let may = self.known().retries.spend();
        self.meter().retried(self.name(index), may);
        may
    }

    /// Notes who answered; tells how many of the recent answers each backend gave.
    pub(super) fn note(&self, conversation: ConversationKey, index: usize) -> Vec<u64> {
        let mut known = self.known();
        known.affinity.note(conversation, index);
        known.work.note(index);
        let work = self.backends().iter().zip(known.work.counts());
        // A place that nobody has or had is nobody who could have worked.
        let work = work.filter(|(backend, count)| **count > 0 || !backend.addr.is_vacant());
        work.map(|(_, count)| *count).collect()
    }

    /// How each backend does, for whoever looks after the node.
    pub(super) fn infos(&self) -> Vec<BackendInfo> {
        let now = self.now();
        let known = self.known();
        let info =
            |(index, (backend, backend_state)): (usize, (&Backend, &BackendState))| BackendInfo {
                name: backend.addr.name().to_string(),
                kind: backend.kind,
                tier: backend.tier,
                is_shared: backend.is_shared,
                breaker: known.breakers.status(index, now).as_str(),
                parallel: backend_state.admission.parallel(),
                running: backend_state.admission.running(),
                queued: backend_state.admission.waiting(),
                first_token_p50: backend_state.first_tokens.percentile(50),
                first_token_p95: backend_state.first_tokens.percentile(95),
                last_error: backend_state
                    .last_error
                    .map(|(class, at)| LastError { class, age: at.elapsed() }),
            };
        let all = self.backends().iter().zip(&known.backends).enumerate();
        all.filter(|(_, (backend, _))| !backend.addr.is_vacant()).map(info).collect()
    }

    /// Shows in the metrics how the backends stand.
    fn show(&self) {
        let mut known = self.known();
        let PoolState { backends, breakers, .. } = &mut *known;
        let states = [BreakerStatus::Closed, BreakerStatus::HalfOpen, BreakerStatus::Open]
            .map(BreakerStatus::as_str);
        for (index, (backend, state)) in self.backends().iter().zip(backends).enumerate() {
            // Or the last load of a member that left would stay for ever.
            state.is_shown |= !backend.addr.is_vacant();
            if state.is_shown {
                let name = backend.addr.name();
                self.meter().set_load(name, state.admission.running(), state.admission.waiting());
                self.meter().set_breaker(name, breakers.status(index, self.now()).as_str(), states);
            }
        }
    }

    fn publish(&self, index: usize, change: BreakerChange) {
        let backend = self.name(index).to_owned();
        let event = match change {
            BreakerChange::Opened(pause) => {
                let seconds = pause.as_secs();
                warn!(actor = NAME, backend, seconds, "a backend fails and is left alone");
                InferenceEvent::BreakerOpened { backend, seconds }
            }
            BreakerChange::Closed => {
                info!(actor = NAME, backend, "a backend works again");
                InferenceEvent::BreakerClosed { backend }
            }
        };
        if let Some(events) = &self.0.events {
            events.publish(Event::Inference(event));
        }
    }

    fn now(&self) -> Duration {
        self.0.born.elapsed()
    }

    fn known(&self) -> MutexGuard<'_, PoolState> {
        self.0.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A place at a backend's door. Dropped, it is free for the next.
#[derive(Debug)]
struct BackendPermit {
    pool: BackendPool,
    index: usize,
    /// Its ticket and where it is called, while it waits.
    waits: Option<(QueueTicket, oneshot::Receiver<Called>)>,
    /// Whether it is inside, or will be when it is called.
    is_in: bool,
    /// How long its answer took, if it was answered.
    took: Option<Duration>,
    /// Who has it, with which priority, and since when it is inside.
    holder: Option<(ClientAddr, u8, Instant)>,
}

impl Drop for BackendPermit {
    fn drop(&mut self) {
        let mut known = self.pool.known();
        let PoolState { backends, shares, .. } = &mut *known;
        let backend_state = &mut backends[self.index];
        if let Some((client, priority, since)) = self.holder {
            let weight =
                self.pool.backends()[self.index].parallel.max(1) as f64 * f64::from(priority);
            shares.note(client, self.index, since.elapsed().as_secs_f64() / weight);
        }
        let is_inside = match &mut self.waits {
            None => self.is_in,
            Some((ticket, called)) => match backend_state.waiters.remove(ticket) {
                Some(_) => {
                    backend_state.admission.give_up(*ticket);
                    false
                }
                // It was called and does not know yet.
                None => called.try_recv() == Ok(Called::In),
            },
        };
        if is_inside {
            let mut took = self.took;
            while let Some(next) = backend_state.admission.leave(took.take(), shares) {
                let waiter = backend_state.waiters.remove(&next);
                if waiter.is_some_and(|waiter| waiter.send(Called::In).is_ok()) {
                    break;
                }
            }
        }
    }
}

/// The right to make one call of a backend. Dropped without an end, the call was cancelled.
#[derive(Debug)]
pub(super) struct CallPermit {
    place: BackendPermit,
    pass: Option<breaker::BreakerPass>,
    /// Whether its outcome is yet to be recorded.
    is_open: bool,
    began: Instant,
    waited: Duration,
}

impl CallPermit {
    /// How long it was waited for.
    pub(super) fn waited(&self) -> Duration {
        self.waited
    }

    /// Whether a failure of this call would open the breaker.
    pub(super) fn would_open(&self) -> bool {
        let pool = &self.place.pool;
        self.pass.as_ref().is_some_and(|pass| pool.known().breakers.would_open(pass, pool.now()))
    }

    /// Records the outcome of the call, and what it says about the backend.
    pub(super) fn end(mut self, outcome: Result<&Generated, &BackendError>, blame: Blame) {
        if let Ok(generated) = outcome {
            self.place.took = Some(self.began.elapsed());
            self.measure(generated);
        }
        self.close(blame, outcome.map_or_else(BackendError::word, |_| "ok"));
    }

    fn measure(&self, generated: &Generated) {
        let (pool, index) = (&self.place.pool, self.place.index);
        let (name, first_token) = (pool.name(index), generated.time_to_first_token);
        pool.known().backends[index].first_tokens.add(first_token);
        let count = |tokens| u64::try_from(tokens).unwrap_or(u64::MAX);
        pool.0.answers.generated(
            name,
            &AnswerFigures {
                input_tokens: count(generated.prompt_tokens),
                output_tokens: count(generated.completion_tokens),
                time_to_first_token: first_token,
                duration: generated.duration,
            },
        );
    }

    fn close(&mut self, blame: Blame, word: &'static str) {
        let (pool, index) = (&self.place.pool, self.place.index);
        if std::mem::take(&mut self.is_open) {
            pool.tried(index, word);
        }
        let Some(pass) = self.pass.take() else { return };
        let mut known = pool.known();
        if blame == Blame::Fails {
            known.backends[index].last_error = Some((word, Instant::now()));
        }
        let change = known.breakers.leave(&pass, blame, pool.now());
        drop(known);
        if let Some(change) = change {
            pool.publish(index, change);
        }
    }
}

impl Drop for CallPermit {
    fn drop(&mut self) {
        self.close(Blame::None, "cancelled");
    }
}
