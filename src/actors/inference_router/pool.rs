//! Admission queue, circuit breakers and latency statistics of each backend. Reset by a restart or a reload.
//!
//! A request waits in one queue. That of a model server or a member is here, and the node's own models have theirs in
//! their scheduler.
//!
//! The sans-I/O rules are in `bizra_domain::inference`; this module adds the clock, the lock and the waiters.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_domain::inference::admission::{AdmissionController, QueueTicket};
use bizra_domain::inference::affinity::{ConversationPrefixHash, SessionAffinity};
use bizra_domain::inference::breaker::{BreakerStatus, BreakerTransition, CircuitBreakerRegistry};
use bizra_domain::inference::fairness::RecentClientUsage;
use bizra_domain::inference::retry::RetryBudget;
use bizra_domain::inference::route::BackendLoad;
use bizra_domain::inference::ttft::TimeToFirstTokenWindow;
use bizra_domain::inference::work_share::RecentRequestsByBackend;
use bizra_domain::inference::{
    BackendError, BackendHealthSignal, GenerationResult, admission, breaker,
};
use bizra_domain::rate::ClientIdentity;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::actors::inference_router::{Backend, NAME, RoutingRules, RoutingSetup, ServerRules};
use crate::messages::accounts::TokenBudgetHold;
use crate::messages::addr::Deadline;
use crate::messages::backend::QueueLoad;
use crate::messages::event::{Event, EventBus, InferenceEvent};
use crate::messages::inference_router::{BackendInfo, LastBackendError};
use crate::metrics::{GenerationStats, InferenceMeter, Metrics, RoutingMeter};

/// Interval at which a queued request is sent its queue position.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);

/// Request queues, concurrency limits and circuit breakers of all backends, shared by all requests until the router
/// restarts. Cheap to clone. Guarded by a lock, which is faster than messaging an actor.
#[derive(Clone, Debug)]
pub(super) struct BackendPool(Arc<BackendPoolInner>);

#[derive(Debug)]
struct BackendPoolInner {
    setup: Arc<RoutingSetup>,
    inference_meter: InferenceMeter,
    meter: RoutingMeter,
    events: Option<EventBus>,
    /// Reference instant from which queues and circuit breakers measure time.
    epoch: Instant,
    state: Mutex<BackendPoolMutableState>,
}

/// Queues, circuit breakers and retry budget of all backends. Each operation leaves it consistent, so lock poisoning
/// can be ignored.
#[derive(Debug)]
struct BackendPoolMutableState {
    backends: Vec<BackendQueueState>,
    breakers: CircuitBreakerRegistry,
    retry_budget: RetryBudget,
    recent_requests: RecentRequestsByBackend,
    request_count: usize,
    affinity: SessionAffinity,
    client_usage: RecentClientUsage,
}

/// Admission queue and statistics of one backend.
#[derive(Debug)]
struct BackendQueueState {
    admission: AdmissionController,
    /// Wakeup channels of the queued requests, one for each ticket in `admission`.
    waiters: HashMap<QueueTicket, oneshot::Sender<QueueAdmissionResult>>,
    /// Load of a backend that queues requests itself. `admission` then only counts them.
    own_queue: Option<QueueLoad>,
    ttft_window: TimeToFirstTokenWindow,
    last_error: Option<(&'static str, Instant)>,
    /// Whether the backend is exported in the metrics.
    is_exported: bool,
}

impl BackendQueueState {
    /// Returns the concurrency limit, and the numbers of running and of queued requests.
    fn load(&self) -> (usize, usize, usize) {
        let admitted = self.admission.running_count();
        let Some(QueueLoad { parallel, queued }) = &self.own_queue else {
            return (self.admission.concurrency_limit(), admitted, self.admission.queued_count());
        };
        // The backend hears of a request a moment after the router, which must not send it a whole burst meanwhile.
        let queued = admitted.min(*queued.borrow());
        (*parallel.borrow(), admitted - queued, queued)
    }

    /// Running plus queued requests, divided by the concurrency limit. At 1 or more, a new request waits.
    fn load_factor(&self) -> f64 {
        let (parallel, running, queued) = self.load();
        (running + queued) as f64 / parallel.max(1) as f64
    }
}

/// Signal that wakes a queued request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum QueueAdmissionResult {
    /// The queued request may now be sent to the backend.
    Admitted,
    /// The request was dropped from the queue in favor of a client that has had less of its fair share.
    Evicted,
}

/// Circuit breaker to check before a backend call: that of a given model, or none.
#[derive(Clone, Copy, Debug)]
pub(super) enum CircuitBreakerSelector<'m> {
    /// Uses the circuit breaker of the named model; `None` selects that of the default model.
    Model(Option<&'m str>),
    /// Skips the circuit breaker. Used when resuming an interrupted stream, whose rapid retries must neither open a
    /// breaker nor be blocked by one.
    Bypass,
}

/// Reason why a backend did not admit a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AdmissionRejection {
    /// The backend's circuit breaker is open. Holds the time until it lets a request through again.
    BreakerOpen(Duration),
    /// Load shedding: the queue is full or too slow for the deadline. Holds the estimated wait, if known.
    Shed(Option<Duration>),
    /// The deadline passed while the request was queued.
    TimedOut,
}

impl BackendPool {
    pub(super) fn new(
        setup: Arc<RoutingSetup>,
        mut first_backend_load: Option<QueueLoad>,
        metrics: &Metrics,
        events: Option<EventBus>,
    ) -> Self {
        let RoutingSetup { backends, rules, .. } = &*setup;
        let backend_state = |backend: &Backend| {
            let own_queue = first_backend_load.take();
            let parallel = if own_queue.is_some() { usize::MAX } else { backend.parallel };
            let queued_max = rules.queued_max;
            BackendQueueState {
                admission: AdmissionController::new(admission::AdmissionLimits {
                    parallel,
                    queued_max,
                }),
                waiters: HashMap::new(),
                own_queue,
                ttft_window: TimeToFirstTokenWindow::default(),
                last_error: None,
                is_exported: false,
            }
        };
        let state = BackendPoolMutableState {
            backends: backends.iter().map(backend_state).collect(),
            breakers: CircuitBreakerRegistry::new(rules.breaker),
            retry_budget: RetryBudget::new(rules.retry_percent, rules.retry_reserve),
            recent_requests: RecentRequestsByBackend::new(backends.len()),
            request_count: 0,
            affinity: SessionAffinity::default(),
            client_usage: RecentClientUsage::default(),
        };
        let state = Mutex::new(state);
        let (inference_meter, meter) = (metrics.inference_meter(), metrics.routing_meter());
        let epoch = Instant::now();
        let inner = BackendPoolInner { setup, inference_meter, meter, events, epoch, state };
        let pool = Self(Arc::new(inner));
        for backend in pool.backends().iter().filter(|backend| !backend.addr.is_vacant_peer_slot())
        {
            pool.meter().init_backend_series(backend.addr.name());
        }
        pool.update_gauges();
        // Update the gauges on scrape, not on every request.
        let weak_pool = Arc::downgrade(&pool.0);
        metrics.set_backend_gauge_updater(move || {
            if let Some(inner) = weak_pool.upgrade() {
                Self(inner).update_gauges();
            }
        });
        pool
    }

    pub(super) fn backends(&self) -> &[Backend] {
        &self.0.setup.backends
    }

    pub(super) fn rules(&self) -> &RoutingRules {
        &self.0.setup.rules
    }

    pub(super) fn setup(&self) -> &Arc<RoutingSetup> {
        &self.0.setup
    }

    /// Returns the rules of `backend`, if it is a model server.
    pub(super) fn server_rules(&self, backend: &Backend) -> Option<&ServerRules> {
        self.rules().servers.get(backend.addr.name())
    }

    pub(super) fn meter(&self) -> &RoutingMeter {
        &self.0.meter
    }

    /// Counts an attempt on a backend by outcome, including attempts that were not admitted.
    pub(super) fn record_attempt(&self, backend_index: usize, outcome: &'static str) {
        self.0.inference_meter.record_attempt(self.name(backend_index), outcome);
    }

    pub(super) fn name(&self, backend_index: usize) -> &str {
        self.backends()[backend_index].addr.name()
    }

    /// Counts a new request, which increases the number of retries allowed, and returns the request's sequence number.
    pub(super) fn count_request_for_retry_budget(&self) -> usize {
        let mut state = self.state();
        state.retry_budget.deposit();
        state.request_count = state.request_count.wrapping_add(1);
        state.request_count
    }

    /// Returns the load of each backend in `indices`. `conversation` is set when a request continues a chat, to mark the backend
    /// that has the chat in its prompt cache.
    pub(super) fn backend_loads(
        &self,
        indices: &[usize],
        model: Option<&str>,
        conversation: Option<ConversationPrefixHash>,
    ) -> Vec<BackendLoad> {
        let (now, state) = (self.now(), self.state());
        let last_backend = conversation.and_then(|key| state.affinity.last_backend(key));
        let to_load = |(index, backend_state): (usize, &BackendQueueState)| BackendLoad {
            is_breaker_open: !state.breakers.would_allow(index, model, now),
            load: backend_state.load_factor(),
            time_to_first_token: backend_state.ttft_window.percentile(50),
            has_cached_prefix: last_backend == Some(index),
        };
        indices.iter().map(|it| (*it, &state.backends[*it])).map(to_load).collect()
    }

    pub(super) fn set_concurrency_limit(&self, index: usize, concurrency_limit: usize) {
        let mut state = self.state();
        let BackendPoolMutableState { backends, client_usage, .. } = &mut *state;
        let BackendQueueState { admission, waiters, .. } = &mut backends[index];
        admission.set_concurrency_limit(concurrency_limit);
        while let Some(next) = admission.admit_next(client_usage) {
            if let Some(waiter) = waiters.remove(&next) {
                // The receiver is alive: a cancelled request removes its waiter first.
                let _ = waiter.send(QueueAdmissionResult::Admitted);
            }
        }
    }

    /// Whether the circuit breaker of `model` on the backend would let a request through.
    pub(super) fn breaker_would_admit(&self, backend_index: usize, model: Option<&str>) -> bool {
        self.state().breakers.would_allow(backend_index, model, self.now())
    }

    /// Waits for a permit to call the backend at `backend_index`. While the request is queued, `report_queue_position`
    /// is called about once per second with the number of requests ahead of it.
    pub(super) async fn acquire_call_permit(
        &self,
        backend_index: usize,
        hold: &TokenBudgetHold,
        breaker: CircuitBreakerSelector<'_>,
        deadline: Deadline,
        report_queue_position: impl Fn(usize),
    ) -> Result<BackendCallPermit, AdmissionRejection> {
        let (arrived_at, client) = (Instant::now(), hold.client.without_key());
        let mut slot = self.try_acquire(backend_index, client, breaker, deadline)?;
        if let Some((ticket, wakeup)) = &mut slot.queued {
            let wait_for_admission = async {
                let mut ticks = tokio::time::interval(POSITION_INTERVAL);
                loop {
                    tokio::select! {
                        biased;
                        wakeup = &mut *wakeup => return wakeup,
                        _ = ticks.tick() => {
                            let ahead = self.state().backends[backend_index].admission.queued_ahead_of_ticket(*ticket);
                            ahead.into_iter().for_each(&report_queue_position);
                        }
                    }
                }
            };
            match tokio::time::timeout_at(deadline.instant(), wait_for_admission).await {
                Ok(Ok(QueueAdmissionResult::Admitted)) => slot.queued = None,
                Ok(Ok(QueueAdmissionResult::Evicted)) => {
                    slot.queued = None;
                    slot.holds_slot = false;
                    self.meter().record_load_shed(self.name(backend_index));
                    return Err(AdmissionRejection::Shed(
                        self.estimated_wait(backend_index, client),
                    ));
                }
                Ok(Err(_)) | Err(_) => return Err(AdmissionRejection::TimedOut),
            }
        }
        let queue_time = arrived_at.elapsed();
        slot.holder = Some((client, hold.reservation.priority, Instant::now()));
        let has_own_queue = self.state().backends[backend_index].own_queue.is_some();
        if !has_own_queue {
            self.meter().record_queue_time(self.name(backend_index), queue_time);
        }
        // The breaker may have opened meanwhile.
        let breaker_permit = match breaker {
            CircuitBreakerSelector::Bypass => None,
            CircuitBreakerSelector::Model(model) => {
                let (now, breakers) = (self.now(), &mut self.state().breakers);
                let breaker_permit = breakers.try_acquire(backend_index, model, now);
                Some(breaker_permit.ok_or_else(|| {
                    AdmissionRejection::BreakerOpen(breakers.remaining_open_time(
                        backend_index,
                        model,
                        now,
                    ))
                })?)
            }
        };
        Ok(BackendCallPermit {
            slot,
            breaker_permit,
            is_outcome_pending: true,
            started_at: Instant::now(),
            has_own_queue,
        })
    }

    /// Takes one of the backend's concurrency slots or a position in its queue, without waiting.
    fn try_acquire(
        &self,
        backend_index: usize,
        client: ClientIdentity,
        breaker: CircuitBreakerSelector<'_>,
        deadline: Deadline,
    ) -> Result<BackendSlotReservation, AdmissionRejection> {
        let now = self.now();
        let mut state = self.state();
        if let CircuitBreakerSelector::Model(model) = breaker
            && !state.breakers.would_allow(backend_index, model, now)
        {
            return Err(AdmissionRejection::BreakerOpen(state.breakers.remaining_open_time(
                backend_index,
                model,
                now,
            )));
        }
        let backend_state = &mut state.backends[backend_index];
        let wait = backend_state.admission.estimated_wait(client);
        let queued = match backend_state.admission.admit(client, deadline.remaining()) {
            admission::AdmissionOutcome::Admitted => None,
            admission::AdmissionOutcome::Shed => {
                self.meter().record_load_shed(self.name(backend_index));
                return Err(AdmissionRejection::Shed(wait));
            }
            admission::AdmissionOutcome::Queued { ticket, evicted } => {
                if let Some(evicted_waiter) =
                    evicted.and_then(|evicted_ticket| backend_state.waiters.remove(&evicted_ticket))
                {
                    // The receiver is alive: a cancelled request removes its waiter first.
                    let _ = evicted_waiter.send(QueueAdmissionResult::Evicted);
                }
                let (sender, wakeup) = oneshot::channel();
                backend_state.waiters.insert(ticket, sender);
                Some((ticket, wakeup))
            }
        };
        Ok(BackendSlotReservation {
            pool: self.clone(),
            index: backend_index,
            queued,
            holds_slot: true,
            duration: None,
            holder: None,
        })
    }

    /// Returns the estimated queueing time on the backend.
    fn estimated_wait(&self, backend_index: usize, client: ClientIdentity) -> Option<Duration> {
        self.state().backends[backend_index].admission.estimated_wait(client)
    }

    /// Takes one retry from the retry budget. Returns `false` if it is exhausted.
    pub(super) fn try_spend_retry(&self, backend_index: usize) -> bool {
        let is_allowed = self.state().retry_budget.try_withdraw();
        self.meter().record_retry(self.name(backend_index), is_allowed);
        is_allowed
    }

    /// Records which backend answered, and returns the number of recent answers per backend.
    pub(super) fn record_answering_backend(
        &self,
        conversation: ConversationPrefixHash,
        backend_index: usize,
    ) -> Vec<u64> {
        let mut state = self.state();
        state.affinity.record(conversation, backend_index);
        state.recent_requests.record_request(backend_index);
        let counts = self.backends().iter().zip(state.recent_requests.counts());
        // Skip vacant peer slots without recent answers: they could not have done any work.
        let counts =
            counts.filter(|(backend, count)| **count > 0 || !backend.addr.is_vacant_peer_slot());
        counts.map(|(_, count)| *count).collect()
    }

    /// Returns the status of each backend, for operators.
    pub(super) fn backend_statuses(&self) -> Vec<BackendInfo> {
        let now = self.now();
        let state = self.state();
        let to_backend_info =
            |(index, (backend, backend_state)): (usize, (&Backend, &BackendQueueState))| {
                let (concurrency_max, running, queued) = backend_state.load();
                BackendInfo {
                    name: backend.addr.name().to_string(),
                    kind: backend.kind,
                    tier: backend.tier,
                    is_shared: backend.is_shared,
                    breaker: state.breakers.status(index, now).as_str(),
                    concurrency_max,
                    running,
                    queued,
                    first_token_p50: backend_state.ttft_window.percentile(50),
                    first_token_p95: backend_state.ttft_window.percentile(95),
                    last_error: backend_state
                        .last_error
                        .map(|(class, at)| LastBackendError { class, age: at.elapsed() }),
                }
            };
        let backends = self.backends().iter().zip(&state.backends).enumerate();
        backends
            .filter(|(_, (backend, _))| !backend.addr.is_vacant_peer_slot())
            .map(to_backend_info)
            .collect()
    }

    /// Updates the load and circuit breaker gauges of all backends.
    fn update_gauges(&self) {
        let mut pool_state = self.state();
        let BackendPoolMutableState { backends, breakers, .. } = &mut *pool_state;
        let states = [BreakerStatus::Closed, BreakerStatus::HalfOpen, BreakerStatus::Open]
            .map(BreakerStatus::as_str);
        for (index, (backend, state)) in self.backends().iter().zip(backends).enumerate() {
            // Keep exporting vacated slots, or a departed member's last load would remain forever.
            state.is_exported |= !backend.addr.is_vacant_peer_slot();
            if state.is_exported {
                let name = backend.addr.name();
                let (_, running, queued) = state.load();
                self.meter().set_running_and_queued_counts(name, running, queued);
                self.meter().set_circuit_breaker_state(
                    name,
                    breakers.status(index, self.now()).as_str(),
                    states,
                );
            }
        }
    }

    fn publish_breaker_change(&self, backend_index: usize, change: BreakerTransition) {
        let backend = self.name(backend_index).to_owned();
        let event = match change {
            BreakerTransition::Opened(open_duration) => {
                let seconds = open_duration.as_secs();
                warn!(actor = NAME, backend, seconds, "backend is failing; circuit breaker opened");
                InferenceEvent::BreakerOpened { backend, seconds }
            }
            BreakerTransition::Closed => {
                info!(actor = NAME, backend, "backend recovered; circuit breaker closed");
                InferenceEvent::BreakerClosed { backend }
            }
        };
        if let Some(events) = &self.0.events {
            events.publish(Event::Inference(event));
        }
    }

    fn now(&self) -> Duration {
        self.0.epoch.elapsed()
    }

    fn state(&self) -> MutexGuard<'_, BackendPoolMutableState> {
        self.0.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// A request's concurrency slot or queue position on a backend. Dropping it passes the slot to the next waiter.
#[derive(Debug)]
struct BackendSlotReservation {
    pool: BackendPool,
    index: usize,
    /// Queue ticket and wakeup channel, while the request is queued.
    queued: Option<(QueueTicket, oneshot::Receiver<QueueAdmissionResult>)>,
    /// Whether the request holds one of the backend's concurrency slots, or will once it is woken.
    holds_slot: bool,
    /// Duration of the call, if it succeeded.
    duration: Option<Duration>,
    /// Client that holds the concurrency slot, its priority, and the time at which it got the slot.
    holder: Option<(ClientIdentity, u8, Instant)>,
}

impl Drop for BackendSlotReservation {
    fn drop(&mut self) {
        let mut state = self.pool.state();
        let BackendPoolMutableState { backends, client_usage, .. } = &mut *state;
        let backend_state = &mut backends[self.index];
        if let Some((client, priority, acquired_at)) = self.holder {
            let weight = backend_state.load().0.max(1) as f64 * f64::from(priority);
            client_usage.record_request_cost(
                client,
                self.index,
                acquired_at.elapsed().as_secs_f64() / weight,
            );
        }
        let holds_slot = match &mut self.queued {
            None => self.holds_slot,
            Some((ticket, wakeup)) => match backend_state.waiters.remove(ticket) {
                Some(_) => {
                    backend_state.admission.cancel(*ticket);
                    false
                }
                // Already woken, but the signal has not been received yet.
                None => wakeup.try_recv() == Ok(QueueAdmissionResult::Admitted),
            },
        };
        if holds_slot {
            let mut duration = self.duration;
            while let Some(next) = backend_state.admission.release(duration.take(), client_usage) {
                let waiter = backend_state.waiters.remove(&next);
                if waiter.is_some_and(|waiter| waiter.send(QueueAdmissionResult::Admitted).is_ok())
                {
                    break;
                }
            }
        }
    }
}

/// Permit for one backend call. Dropping it without calling `finish_call` records the call as cancelled.
#[derive(Debug)]
pub(super) struct BackendCallPermit {
    slot: BackendSlotReservation,
    breaker_permit: Option<breaker::BreakerRegistryCallPermit>,
    /// Whether the call's outcome is yet to be recorded.
    is_outcome_pending: bool,
    started_at: Instant,
    has_own_queue: bool,
}

impl BackendCallPermit {
    /// Whether the request has yet to wait in a queue of the backend.
    pub(super) fn has_own_queue(&self) -> bool {
        self.has_own_queue
    }

    /// Whether a failure of this call would open the breaker.
    pub(super) fn would_open_breaker(&self) -> bool {
        let pool = &self.slot.pool;
        self.breaker_permit.as_ref().is_some_and(|breaker_permit| {
            pool.state().breakers.would_open_on_failure(breaker_permit, pool.now())
        })
    }

    /// Records the outcome of the call and its effect on the circuit breaker.
    pub(super) fn finish_call(
        mut self,
        outcome: Result<&GenerationResult, &BackendError>,
        health_signal: BackendHealthSignal,
    ) {
        if let Ok(generated) = outcome {
            self.slot.duration = Some(self.started_at.elapsed());
            self.record_metrics(generated);
        }
        if self.has_own_queue && matches!(outcome, Err(BackendError::Busy { .. })) {
            self.slot.pool.meter().record_load_shed(self.slot.pool.name(self.slot.index));
        }
        self.record_outcome(health_signal, outcome.map_or_else(BackendError::label, |_| "ok"));
    }

    fn record_metrics(&self, generated: &GenerationResult) {
        let (pool, index) = (&self.slot.pool, self.slot.index);
        let (name, first_token) = (pool.name(index), generated.time_to_first_token);
        pool.state().backends[index].ttft_window.add_sample(first_token);
        let to_u64 = |tokens| u64::try_from(tokens).unwrap_or(u64::MAX);
        pool.0.inference_meter.record_generation(
            name,
            &GenerationStats {
                input_tokens: to_u64(generated.prompt_tokens),
                output_tokens: to_u64(generated.completion_tokens),
                time_to_first_token: first_token,
                duration: generated.duration,
            },
        );
    }

    fn record_outcome(&mut self, health_signal: BackendHealthSignal, outcome_label: &'static str) {
        let (pool, index) = (&self.slot.pool, self.slot.index);
        if std::mem::take(&mut self.is_outcome_pending) {
            pool.record_attempt(index, outcome_label);
        }
        let Some(breaker_permit) = self.breaker_permit.take() else { return };
        let mut state = pool.state();
        if health_signal == BackendHealthSignal::Unhealthy {
            state.backends[index].last_error = Some((outcome_label, Instant::now()));
        }
        let change = state.breakers.record(&breaker_permit, health_signal, pool.now());
        drop(state);
        if let Some(change) = change {
            pool.publish_breaker_change(index, change);
        }
    }
}

impl Drop for BackendCallPermit {
    fn drop(&mut self) {
        self.record_outcome(BackendHealthSignal::None, "cancelled");
    }
}
