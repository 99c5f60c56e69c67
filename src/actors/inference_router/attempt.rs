//! Failover and retry: tries each backend of a tier once, retries transient failures, then moves to the next tier.
//! Interrupted streams are continued. The policy is in `bizra_domain::inference`.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bizra_domain::inference::affinity::ConversationPrefixHash;
use bizra_domain::inference::continuation::{
    STALLS_MAX, StreamTranscript, missed_heartbeats_before_failover,
};
use bizra_domain::inference::fairness::FairQueueClient;
use bizra_domain::inference::route::RouteStep;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{
    AnswerChunk, BackendAttempt, BackendError, BackendHealthSignal, GenerationResult,
    InferenceError, InferenceRequest, Tier, TimeoutStage, estimate,
};
use bizra_domain::ledger::{UsageCounters, client_storage_id};
use bizra_domain::request_record::{Observer, Phase, RUNNING, RequestEvent, Wait};
use bizra_gates::leak_guard::CredentialLeakFilter;
use bizra_os::clock;
use bizra_proof::answer::EgressRecord;
use bizra_protocol::Api;
use bizra_protocol::answer::EventKind;
use futures_util::FutureExt;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tracing::{Instrument, Span, debug, info};

use crate::actors::inference_router::billing::ProviderBill;
use crate::actors::inference_router::output::is_harmless_credential;
use crate::actors::inference_router::peer::PeerInferenceTimeouts;
use crate::actors::inference_router::pool::{
    AdmissionRejection, BackendCallPermit, BackendPool, CircuitBreakerSelector,
};
use crate::actors::inference_router::{BackendAddr, NAME, RouterService, ServerRules};
use crate::messages::accounts::TokenBudgetHold;
use crate::messages::addr::{CallError, Deadline};
use crate::messages::inference_router::GenerationProgress;
use crate::metrics::InferenceMeter;
use crate::trace;

/// Retry delay suggested to the caller when all backends are busy and no estimate is available.
pub(super) const BUSY_RETRY_AFTER: Duration = Duration::from_secs(1);

/// Longest backoff before a retry while another model could answer instead.
const FALLBACK_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Maximum chunks buffered for a slow caller before the backend is backpressured.
const CHUNKS_MAX: usize = 32;

/// Maximum number of requests to external backends (such as cloud providers) that are recorded in one answer's
/// envelope. The most recent request is always included.
const EGRESS_RECORDS_MAX: usize = 32;

/// Bytes per token in the result of a hosted tool, most of which is encrypted text in base64.
const HOSTED_RESULT_BYTES_PER_TOKEN: usize = 6;

/// Maximum estimate for one such result, which may hold an image.
const HOSTED_RESULT_TOKENS_MAX: usize = 32_768;

/// Timeout for the test (canary) request that checks whether a failing backend is really broken before its circuit
/// breaker opens.
const CANARY_TIMEOUT: Duration = Duration::from_secs(30);

/// Initial backoff between searches for a backend that can continue an interrupted answer.
const CONTINUE_BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff between searches for a backend that can continue an interrupted answer.
const CONTINUE_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Record of the backend attempts for one inference request. It survives a restart of the router.
#[derive(Debug, Default)]
pub(super) struct BackendAttemptHistory {
    pub(super) attempts: Vec<BackendAttempt>,
    /// Number of images in the request that were not sent to the model, but replaced by a text placeholder.
    pub(super) omitted_images: usize,
    pub(super) transcript: StreamTranscript,
    /// The transcript's text as it was chunked, if it is structured output. Without stop strings, a chunk is a token.
    text_chunks: Vec<String>,
    /// Holds back generated text from the caller until it has been scanned for secrets.
    pub(super) leak_guard: CredentialLeakFilter,
    /// Chunks that wait for the gates, because the leak guard has found a credential. The size of a provider's response
    /// limits them.
    pub(super) withheld: VecDeque<AnswerChunk>,
    /// Whether an event of a provider has been streamed to the caller.
    has_sent_event: bool,
    /// Requests sent to external backends.
    pub(super) egress: Vec<EgressRecord>,
    /// Reason why the answer fails although it is complete: a tool call has a placeholder, and cannot be corrected.
    pub(super) unusable_call: Option<String>,
    /// Index of the backend that was tried last. After streaming has begun, a failover updates it only if the new
    /// backend continues the answer.
    pub(super) backend_index: usize,
    /// Usage ledger account of the machine that hosts the last backend tried.
    pub(super) machine: String,
    /// Sampling seed to use if the client gave none. The same for every attempt, so that the answer can be reproduced.
    pub(super) default_seed: Option<u64>,
    /// Start of the call that produced the first chunk, and the time to that chunk.
    first_chunk: Option<(Instant, Duration)>,
    /// Estimated number of tokens in the chunks so far.
    pub(super) output_tokens: usize,
    /// The `max_tokens` that the last backend got because a budget in money is nearly spent.
    pub(super) affordable_tokens: Option<usize>,
    /// Index of the backend that gets the caller's own API key. No other gets it, since it is meant for one provider.
    pub(super) key_recipient: Option<usize>,
}

impl BackendAttemptHistory {
    /// Whether text has been streamed to the caller, in which case no backend may start over.
    pub(super) fn has_streamed(&self) -> bool {
        !self.transcript.sent_prefix().is_empty() || self.has_sent_event
    }

    /// Moves the text that the leak guard holds back to the end of `withheld`.
    pub(super) fn withhold_remaining_text(&mut self) {
        let text = self.leak_guard.take_remaining_unscanned();
        self.withheld.extend((!text.is_empty()).then_some(AnswerChunk::Text(text)));
    }
}

/// Tries backends for one inference request, with failover and retries.
#[derive(Debug)]
pub(super) struct FailoverRunner<'r> {
    router: &'r RouterService,
    pool: &'r BackendPool,
    request: &'r InferenceRequest,
    hold: &'r Arc<TokenBudgetHold>,
    meter: &'r InferenceMeter,
    history: &'r mut BackendAttemptHistory,
    progress: Option<mpsc::Sender<GenerationProgress>>,
    /// Deadline for generation.
    generation_deadline: Deadline,
    /// Deadline of the caller.
    deadline: Deadline,
    /// Tier and error message of each failed attempt, for the final error.
    failures: Vec<(Tier, String)>,
    /// Backends that failed transiently and may be retried, with their errors.
    retryable: Vec<(usize, BackendError)>,
    /// Shortest retry delay suggested by any busy backend.
    retry_after: Option<Duration>,
    /// Shortest time until an open circuit breaker admits a request.
    breaker_open_for: Option<Duration>,
    /// Whether a backend reported that its model cannot be loaded.
    has_unusable_model: bool,
    /// Failure that ended a stream after its first chunk.
    interruption: Option<BackendError>,
    peer_timeouts: PeerInferenceTimeouts,
    /// Whether the request was to be routed to the `pool` tier (other machines), but that tier has no backend.
    is_pool_tier_missing: bool,
    /// Set if the prompt exceeded one model's context window; another may still fit it.
    context_overflow: Option<InferenceError>,
    /// Request field and reason from each backend that does not support the request.
    unsupported: Vec<(&'static str, String)>,
    /// Error of an answer that was interrupted before anything was streamed; another attempt may still succeed.
    disconnect_error: Option<InferenceError>,
    /// The last error that a provider reported.
    provider_error: Option<InferenceError>,
    /// Error for the last attempt that timed out.
    last_timeout_error: InferenceError,
    /// Reason why no money could be reserved for a provider.
    budget_error: Option<InferenceError>,
    /// Whether another model is tried if this one fails.
    pub(super) has_fallback: bool,
    /// Whether the request moves on to another model if no backend begins in time.
    has_wait_limit: bool,
    /// Whether a backend is known to work on the request. If it cannot show that, whether the request has left the queue.
    has_begun: Arc<AtomicBool>,
    /// Number of attempts before this run, for other models.
    earlier_attempts: usize,
}

impl<'r> FailoverRunner<'r> {
    pub(super) fn new(
        router: &'r RouterService,
        request: &'r InferenceRequest,
        hold: &'r Arc<TokenBudgetHold>,
        history: &'r mut BackendAttemptHistory,
        progress: Option<mpsc::Sender<GenerationProgress>>,
        generation_deadline: Deadline,
        deadline: Deadline,
    ) -> Self {
        Self {
            pool: &router.pool,
            router,
            request,
            hold,
            meter: &router.meter,
            budget_error: None,
            has_fallback: false,
            has_wait_limit: false,
            has_begun: Arc::default(),
            earlier_attempts: history.attempts.len(),
            history,
            progress,
            generation_deadline,
            deadline,
            failures: Vec::new(),
            retryable: Vec::new(),
            retry_after: None,
            breaker_open_for: None,
            has_unusable_model: false,
            interruption: None,
            peer_timeouts: PeerInferenceTimeouts {
                progress: router.pool.rules().member_timeout,
                heartbeats_missed_max: None,
            },
            is_pool_tier_missing: false,
            context_overflow: None,
            disconnect_error: None,
            provider_error: None,
            last_timeout_error: InferenceError::Timeout,
            unsupported: Vec::new(),
        }
    }

    /// Tries the backends in `steps` in order until one answers. Stops early on an error that failover cannot fix, such
    /// as an invalid request.
    pub(super) async fn run(
        &mut self,
        steps: &[RouteStep],
    ) -> Result<(Tier, GenerationResult), InferenceError> {
        let has_standby = self.progress.is_some()
            && self.request.is_resumable_by_prefill()
            && !self.pool.rules().continue_timeout.is_zero()
            && backend_indices(steps).count() > 1;
        self.peer_timeouts.heartbeats_missed_max = has_standby.then(|| {
            missed_heartbeats_before_failover(estimate::estimate_prompt_tokens(self.request))
        });
        if !self.history.has_streamed() {
            let outcome = self.run_tiers(steps).await;
            if self.interruption.is_none() {
                return outcome;
            }
        }
        let outcome = Box::pin(self.resume_interrupted_stream(steps)).await;
        if outcome.as_ref().is_err_and(|error| *error != InferenceError::Cancelled) {
            self.meter.record_stream_interruption("lost");
        }
        outcome
    }

    /// Like [`Self::run`], but returns `None` if no backend has begun to answer within `wait`.
    pub(super) async fn run_unless_slow(
        &mut self,
        steps: &[RouteStep],
        wait: Option<Duration>,
    ) -> Option<Result<(Tier, GenerationResult), InferenceError>> {
        let Some(wait) = wait.filter(|_| !self.history.has_streamed()) else {
            return Some(self.run(steps).await);
        };
        self.has_wait_limit = true;
        let has_begun = Arc::clone(&self.has_begun);
        let mut run = Box::pin(self.run(steps));
        match tokio::time::timeout(wait, &mut run).await {
            Ok(outcome) => Some(outcome),
            Err(_) if has_begun.load(Ordering::Relaxed) => Some(run.await),
            Err(_) => None,
        }
    }

    /// Returns the tier in which the backend at `backend_index` serves this request.
    fn tier(&self, backend_index: usize) -> Tier {
        self.pool.backends()[backend_index].serving_tier(self.request)
    }

    /// Returns the rules of the backend at `backend_index`, if it is a provider for this request.
    fn provider(&self, backend_index: usize) -> Option<&'r ServerRules> {
        let backend = &self.pool.backends()[backend_index];
        self.pool
            .server_rules(backend)
            .filter(|_| self.router.external_destination(backend, self.request).is_some())
    }

    fn can_resume_stream(&self) -> bool {
        !self.pool.rules().continue_timeout.is_zero()
            && self.history.transcript.can_resume_again()
            && !self.has_sent_stateful_events()
    }

    /// Whether the caller has received events whose blocks and ids no other response can continue.
    fn has_sent_stateful_events(&self) -> bool {
        self.history.has_sent_event
            && self.request.original.as_ref().is_some_and(|it| it.api() != Api::Chat)
    }

    /// Finds a backend to continue the interrupted stream.
    async fn resume_interrupted_stream(
        &mut self,
        steps: &[RouteStep],
    ) -> Result<(Tier, GenerationResult), InferenceError> {
        let restart_error = || BackendError::Unavailable(format!("{NAME} was restarted"));
        'interrupted: loop {
            let cause = self.interruption.take();
            let (is_backend_at_fault, cause) =
                (cause.is_some(), cause.unwrap_or_else(restart_error));
            let resume_deadline =
                self.generation_deadline.capped_to_timeout(self.pool.rules().continue_timeout);
            let (sent_tokens, mut delay, mut attempts_to_keep) =
                (self.history.transcript.sent_prefix().tokens, CONTINUE_BACKOFF_MIN, usize::MAX);
            let mut excluded = Vec::new();
            self.unsupported.clear();
            while cause.allows_stream_failover()
                && self.can_resume_stream()
                && !resume_deadline.is_expired()
            {
                let mut candidates =
                    self.backends_for_resuming_stream(steps, resume_deadline).await;
                candidates.retain(|index| !excluded.contains(index));
                if candidates.is_empty() {
                    break;
                }
                // A healthy backend has the prompt cached, so prefer it; one that failed may take long to fail again.
                candidates.sort_by_key(|index| {
                    (*index == self.history.backend_index) == is_backend_at_fault
                });
                // The envelope lists only the attempts of the first and the last search.
                self.history.attempts.truncate(attempts_to_keep);
                for index in candidates {
                    if let Some(answer) = self.try_backend(index).await? {
                        return Ok(answer);
                    }
                    if self.history.transcript.sent_prefix().tokens > sent_tokens {
                        continue 'interrupted;
                    }
                    let permanent_error =
                        self.interruption.take().filter(|it| !it.allows_stream_failover());
                    if let Some(permanent_error) = permanent_error {
                        excluded.push(index);
                        if let BackendError::Unsupported { field, reason } = permanent_error {
                            self.unsupported
                                .push((field, format!("{}: {reason}", self.pool.name(index))));
                        }
                    }
                }
                attempts_to_keep = attempts_to_keep.min(self.history.attempts.len());
                self.backoff(delay).await?;
                delay = (delay * 2).min(CONTINUE_BACKOFF_MAX);
            }
            return Err(self.interruption_error(cause));
        }
    }

    /// Returns the indices of the backends that may continue an interrupted stream: those in `steps`, plus federation
    /// members that have joined since. The latter are added only if `steps` already has a member, so that a local-only
    /// prompt never leaves this node.
    async fn backends_for_resuming_stream(
        &self,
        steps: &[RouteStep],
        deadline: Deadline,
    ) -> Vec<usize> {
        let is_member =
            |index: &usize| matches!(self.pool.backends()[*index].addr, BackendAddr::Peer(_));
        let mut candidates: Vec<usize> = backend_indices(steps).collect();
        if candidates.iter().any(is_member) {
            let (mut request, client) = (self.request.clone(), self.hold.client);
            let conversation = ConversationPrefixHash::from_request(&request);
            let plan =
                self.router.build_route_plan(&mut request, client, conversation, 0, deadline).await;
            let replanned = plan.iter().flat_map(|plan| backend_indices(&plan.steps));
            let new_members: Vec<_> =
                replanned.filter(|it| is_member(it) && !candidates.contains(it)).collect();
            candidates.extend(new_members);
        }
        candidates
            .retain(|index| self.history.transcript.can_resume_on_backend(self.pool.name(*index)));
        candidates
    }

    /// Returns the error for a stream that `cause` interrupted and that could not be continued.
    fn interruption_error(&self, cause: BackendError) -> InferenceError {
        let continue_timeout = self.pool.rules().continue_timeout;
        let reasons: Vec<&str> = self.unsupported.iter().map(|(_, reason)| &**reason).collect();
        let reason = if !reasons.is_empty() {
            reasons.join("; ")
        } else if self.has_sent_stateful_events() {
            "a provider's events cannot be continued".to_owned()
        } else if continue_timeout.is_zero() {
            "inference.retry.continue_seconds is 0".to_owned()
        } else if self.history.transcript.segments().is_empty() {
            "the original backend did not identify its model".to_owned()
        } else if self.can_resume_stream() {
            format!(
                "no backend with the same model took over within {} s",
                continue_timeout.as_secs()
            )
        } else {
            "too many interruptions".to_owned()
        };
        match cause {
            BackendError::Cancelled => InferenceError::Cancelled,
            BackendError::Timeout { stage, .. } => {
                self.timeout_error(self.history.backend_index, stage)
            }
            BackendError::Provider(error) => InferenceError::Provider(error),
            BackendError::PeerFailed(cause) => InferenceError::PeerFailed(cause),
            BackendError::PeerLeft(cause) => {
                InferenceError::PeerFailed(format!("{cause}; {reason}"))
            }
            BackendError::Unsupported { reason, .. } => {
                InferenceError::Interrupted { cause: reason.clone(), reason }
            }
            cause if cause.allows_stream_failover() => {
                InferenceError::Interrupted { reason, cause: cause.to_string() }
            }
            cause => InferenceError::Failed(format!("the answer was interrupted: {cause}")),
        }
    }

    /// Returns the error for a backend that timed out at `stage`, naming the setting that raises the timeout.
    fn timeout_error(&self, backend_index: usize, stage: TimeoutStage) -> InferenceError {
        let backend = &self.pool.backends()[backend_index];
        let setting = match (&backend.addr, stage) {
            (_, TimeoutStage::Total) => return InferenceError::Timeout,
            (BackendAddr::Peer(_), _) => "inference.pool.first_token_ms",
            _ if backend.tier == Tier::Edge => return InferenceError::Timeout,
            (_, TimeoutStage::FirstToken) => "its first_token_ms",
            (_, TimeoutStage::BetweenTokens) => "its between_tokens_ms",
        };
        let name = backend.addr.name();
        InferenceError::Stalled(format!(
            "{name} {stage}; if it is only slow, raise {setting} in node.toml"
        ))
    }

    async fn run_tiers(
        &mut self,
        steps: &[RouteStep],
    ) -> Result<(Tier, GenerationResult), InferenceError> {
        let pool = self.pool;
        let tier_of = |step: &RouteStep| match step {
            RouteStep::Try(index) => pool.backends()[*index].tier,
            RouteStep::Absent(tier) => *tier,
        };
        for group in steps.chunk_by(|a, b| tier_of(a) == tier_of(b)) {
            if let Some(answer) = self.run_tier(group).await? {
                return Ok(answer);
            }
        }
        Err(self.all_backends_failed_error())
    }

    /// Tries each backend of one tier once, then retries those that failed transiently.
    async fn run_tier(
        &mut self,
        tier_steps: &[RouteStep],
    ) -> Result<Option<(Tier, GenerationResult)>, InferenceError> {
        self.retryable.clear();
        for step in tier_steps {
            match step {
                RouteStep::Absent(tier) => self.record_tier_without_backend(*tier),
                RouteStep::Try(index) => {
                    let answer = self.try_backend(*index).await?;
                    if answer.is_some() {
                        return Ok(answer);
                    }
                }
            }
        }
        for retries in 0.. {
            let Some((index, delay)) = self.next_retry_backend_and_delay(retries) else { break };
            if !self.pool.try_spend_retry(index) {
                break;
            }
            self.backoff(delay).await?;
            self.retryable.retain(|(other, _)| *other != index);
            let answer = self.try_backend(index).await?;
            if answer.is_some() {
                return Ok(answer);
            }
        }
        Ok(None)
    }

    /// Selects the backend to retry next, with its backoff.
    fn next_retry_backend_and_delay(&self, retries_so_far: u32) -> Option<(usize, Duration)> {
        let (rules, remaining) = (self.pool.rules().retry, self.generation_deadline.remaining());
        let delays = self.retryable.iter().filter_map(|(index, error)| {
            Some((
                *index,
                rules.retry_delay(error, retries_so_far, clock::random_fraction(), remaining)?,
            ))
        });
        let delays =
            delays.filter(|(_, delay)| !self.has_fallback || *delay <= FALLBACK_BACKOFF_MAX);
        delays.min_by_key(|(_, delay)| *delay)
    }

    async fn backoff(&self, delay: Duration) -> Result<(), InferenceError> {
        self.request.observer.enter(Phase::Queued);
        tokio::select! {
            () = wait_until_disconnected(self.progress.as_ref()) => Err(InferenceError::Cancelled),
            () = tokio::time::sleep(delay) => Ok(()),
        }
    }

    /// Queues for the backend at `backend_index` and calls it. Returns `None` if the next backend should be tried.
    async fn try_backend(
        &mut self,
        backend_index: usize,
    ) -> Result<Option<(Tier, GenerationResult)>, InferenceError> {
        if self.generation_deadline.is_expired() {
            return Err(InferenceError::Timeout);
        }
        let (started_at, had_streamed) = (Instant::now(), self.history.has_streamed());
        let model = self.request.model.as_deref();
        let breaker = if had_streamed {
            CircuitBreakerSelector::Bypass
        } else {
            CircuitBreakerSelector::Model(model)
        };
        let (pool, progress) = (self.pool, self.progress.clone());
        let observer = &self.request.observer;
        let on_wait = |ahead| observer.report(RequestEvent::Waiting(Wait::Queue(ahead)));
        self.request.observer.enter(Phase::Queued);
        // Before the permit, so that a request that waits for money holds no slot.
        let mut bill = None;
        if let Some(server) = self.provider(backend_index).filter(|it| !it.catalog.forwards_key) {
            let reserved = tokio::select! {
                biased;
                () = wait_until_disconnected(progress.as_ref()) => return Err(InferenceError::Cancelled),
                reserved = Box::pin(ProviderBill::reserve(server, self.request, self.hold)) => reserved,
            };
            match reserved {
                Ok(reserved) => bill = Some(Box::new(reserved)),
                Err(error) => {
                    self.request.record_attempt(pool.name(backend_index), "denied", Some(&error));
                    self.budget_error = Some(error);
                    return Ok(None);
                }
            }
        }
        let admission = tokio::select! {
            biased;
            () = wait_until_disconnected(progress.as_ref()) => return Err(InferenceError::Cancelled),
            admission = pool.acquire_call_permit(backend_index, self.hold, breaker, self.generation_deadline, on_wait) => admission,
        };
        let permit = match admission {
            Ok(permit) => permit,
            Err(rejection) => {
                self.record_admission_rejection(backend_index, rejection, started_at.elapsed());
                return Ok(None);
            }
        };
        let outcome = tokio::select! {
            biased;
            () = wait_until_disconnected(progress.as_ref()) => return Err(InferenceError::Cancelled),
            outcome = self.call_backend(backend_index, permit, bill.as_deref_mut()) => outcome,
        };
        self.history.affordable_tokens = bill.as_ref().and_then(|it| it.affordable_tokens);
        if let Some(bill) = bill {
            Box::pin(bill.settle()).await;
        }
        match outcome {
            Ok(generated) => Ok(Some((self.tier(backend_index), generated))),
            Err(error) if self.history.has_streamed() => {
                // On the first interruption, return an error to stop `run_tiers`, which would make the next backend
                // start over.
                let outcome = if had_streamed {
                    Ok(None)
                } else {
                    Err(self.interruption_error(error.clone()))
                };
                self.interruption = Some(error);
                outcome
            }
            Err(error) => self.record_failure(backend_index, error).map(|()| None),
        }
    }

    /// Calls a backend, and retries while its actor or engine restarts. Keeps the concurrency permit meanwhile, so that
    /// the request does not queue twice. Dropping the future cancels the work.
    async fn call_backend(
        &mut self,
        backend_index: usize,
        permit: BackendCallPermit,
        mut bill: Option<&mut ProviderBill<'r>>,
    ) -> Result<GenerationResult, BackendError> {
        let (pool, request) = (self.pool, self.request);
        let backend = &pool.backends()[backend_index];
        // While the request was queued, the peer slot may have been reassigned to another member.
        if !backend.addr.is_vacant_peer_slot()
            && !self.router.is_still_eligible(backend, request, self.hold)
        {
            return Err(BackendError::Unavailable(
                "the selected member left while the request was queued".to_owned(),
            ));
        }
        let mut stalls = 0;
        let outcome = loop {
            let (started_at, sent_tokens) =
                (Instant::now(), self.history.transcript.sent_prefix().tokens);
            let span = trace::backend_attempt_span(backend.addr.name(), request);
            request.record_attempt(backend.addr.name(), RUNNING, None);
            let answer = self
                .call_backend_once(
                    backend_index,
                    permit.has_own_queue(),
                    bill.as_deref_mut(),
                    &span,
                )
                .await;
            let is_restarting = match &answer {
                Err(CallError::Down { .. }) => self.progress.is_some(),
                Ok(Err(BackendError::Unavailable(_))) => {
                    backend.tier == Tier::Edge && self.history.has_streamed()
                }
                _ => false,
            };
            let was_aborted = matches!(answer, Err(CallError::Down { .. }));
            let mut outcome = answer.unwrap_or_else(|error| Err(map_call_error(error)));
            // An actor that died may have sent the request, so the estimate stands.
            if let Some(bill) = bill.as_mut().filter(|_| !was_aborted) {
                bill.end_call(outcome.as_mut().map_err(|it| &*it));
            }
            let outcome_label = outcome.as_ref().map_or_else(BackendError::label, |_| "ok");
            self.log_attempt(backend_index, outcome_label, started_at.elapsed());
            request.record_attempt(
                backend.addr.name(),
                outcome_label,
                outcome.as_ref().err().map(|it| it as _),
            );
            trace::record_attempt(&span, outcome_label, outcome.as_ref().ok());
            stalls = if self.history.transcript.sent_prefix().tokens > sent_tokens {
                0
            } else {
                stalls + 1
            };
            // The client did not ask for the seed, so a server that rejects it must not fail the request.
            if matches!(&outcome, Err(BackendError::Rejected { reason, .. }) if reason.contains("seed"))
                && request.sampling.seed.is_none()
                && self.history.default_seed.take().is_some()
            {
                continue;
            }
            if let (Err(error), Some(bill)) = (&outcome, &mut bill)
                && bill.lower_rejected_limit(request, error)
            {
                continue;
            }
            if !is_restarting
                || stalls >= STALLS_MAX
                || self.history.has_streamed() && !self.can_resume_stream()
            {
                break outcome;
            }
            pool.record_attempt(backend_index, outcome_label);
        };
        let health_signal = match &outcome {
            Ok(_) => BackendHealthSignal::Healthy,
            // A member whose proof is invalid is at fault regardless of the request.
            Err(BackendError::PeerFailed(_) | BackendError::PeerLeft(_)) => {
                BackendHealthSignal::Unhealthy
            }
            Err(error)
                if error.circuit_breaker_signal() == BackendHealthSignal::Unhealthy
                    && permit.would_open_breaker() =>
            {
                Box::pin(self.probe_backend_with_test_prompt(backend_index)).await
            }
            Err(error) => error.circuit_breaker_signal(),
        };
        permit.finish_call(outcome.as_ref(), health_signal);
        outcome
    }

    /// Requests the answer, or the rest of it, from a backend and streams its text to the caller.
    async fn call_backend_once(
        &mut self,
        backend_index: usize,
        has_own_queue: bool,
        mut bill: Option<&mut ProviderBill<'r>>,
        span: &Span,
    ) -> Result<Result<GenerationResult, BackendError>, CallError> {
        let (tier, provider) = (self.tier(backend_index), self.provider(backend_index));
        let Self {
            router,
            pool,
            request,
            hold,
            meter,
            deadline,
            generation_deadline,
            peer_timeouts,
            has_wait_limit,
            ref progress,
            ref has_begun,
            ref mut history,
            ..
        } = *self;
        let (started_at, backend, is_continued) =
            (Instant::now(), &pool.backends()[backend_index], history.has_streamed());
        request.observer.enter(Phase::Node);
        let mut next_request = Box::new(history.transcript.continuation_request(request));
        next_request.original.take_if(|_| !router.forwards(backend, request));
        let takes_key = pool.server_rules(backend).is_some_and(|it| it.catalog.forwards_key);
        next_request.caller_key.take_if(|_| {
            !takes_key || *history.key_recipient.get_or_insert(backend_index) != backend_index
        });
        let is_forwarded = next_request.original.is_some();
        // A server streams a translated request to the node even if the client does not want that.
        let awaits_first_chunk =
            has_wait_limit && progress.is_none() && !is_forwarded && !has_own_queue;
        let (sender, mut chunks) = mpsc::channel(CHUNKS_MAX);
        let sender = (progress.is_some() || awaits_first_chunk).then_some(sender);
        let (mut next_request, mut outbound) = match Box::pin(router.redact_if_external(
            backend,
            next_request,
            request,
            hold,
            deadline,
        ))
        .await
        {
            Ok(redacted) => redacted,
            Err(error) => return Ok(Err(error)),
        };
        next_request.flow = Some(Box::new(FairQueueClient {
            client_id: client_storage_id(hold.client, &hold.reservation.account),
            priority: hold.reservation.priority,
        }));
        // Providers differ in whether they accept a seed, and none lets its answers be checked. A forwarded request
        // gets nothing that the client did not send.
        let omits_seed = is_forwarded
            || backend.kind == "anthropic"
            || outbound.is_some() && matches!(backend.addr, BackendAddr::Actor(_));
        next_request.sampling.seed =
            next_request.sampling.seed.or(history.default_seed.filter(|_| !omits_seed));
        let sampling = Box::new(next_request.sampling.clone());
        // Record before sending, so that a restart cannot lose the entry.
        if let Some(outbound) = &outbound {
            history.egress.truncate(EGRESS_RECORDS_MAX - 1);
            history.egress.push(outbound.egress.clone());
        }
        if let Some(bill) = &mut bill {
            bill.begin_call(&mut next_request);
        }
        request.observer.enter(if has_own_queue { Phase::Queued } else { Phase::Prefill });
        let (queue, queue_status) = has_own_queue.then(|| watch::channel(None)).unzip();
        let generate = |sender| {
            backend.addr.generate(
                deadline,
                next_request,
                sender,
                queue,
                generation_deadline,
                peer_timeouts,
            )
        };
        // Owns the sender, so that the chunk stream closes when the call ends.
        let answer = async {
            match &mut outbound {
                Some(outbound) => Box::pin(outbound.generate_and_unredact(sender, generate)).await,
                None => generate(sender).await,
            }
        };
        let machine = provider
            .map_or_else(|| backend.addr.ledger_machine_name(), |it| it.ledger_name.clone());
        if !is_continued {
            // Drop the empty segment left by a backend that failed before its first token.
            history.transcript = StreamTranscript::default();
            history.text_chunks.clear();
            (history.backend_index, history.machine) = (backend_index, machine.clone());
        }
        let prefix_tokens = estimate::estimate_partial_answer_tokens(request);
        let mut model = request.model.clone().unwrap_or_default();
        let mut input_tokens = match &*request.task {
            Task::EmbedOrRerank(input) => estimate::estimate_embed_or_rerank_tokens(
                input,
                self.router.model_lists.context_length(backend_index, &model).unwrap_or(usize::MAX),
            ),
            _ => estimate::estimate_prompt_tokens(request),
        };
        let forward_chunks = async {
            // Nothing is billed for a request that never leaves the queue.
            if let Some(mut status) = queue_status {
                let Some(waited) = status.wait_for(Option::is_some).await.ok().and_then(|it| *it)
                else {
                    return Ok(());
                };
                pool.meter().record_queue_time(backend.addr.name(), waited);
            }
            has_begun.fetch_or(progress.is_none() && !awaits_first_chunk, Ordering::Relaxed);
            let started_at = if has_own_queue { Instant::now() } else { started_at };
            // Bill as chunks arrive, or a client that disconnects before the last token would never pay.
            let usage = |history: &BackendAttemptHistory, input_tokens: usize| {
                UsageCounters::for_request(
                    input_tokens + prefix_tokens,
                    0,
                    history.output_tokens,
                    started_at.elapsed(),
                )
            };
            let update_charge =
                |history: &BackendAttemptHistory, model: &str, input_tokens: usize| {
                    hold.create_usage_charge(&history.machine, model, usage(history, input_tokens))
                        .charge_on_drop();
                };
            if !is_continued {
                update_charge(history, &model, input_tokens);
            }
            let is_known = |value: &str| is_harmless_credential(request, value);
            let (mut has_events, mut is_accepted) = (false, false);
            while awaits_first_chunk && let Some(chunk) = chunks.recv().await {
                has_begun.fetch_or(
                    is_accepted
                        || matches!(chunk, AnswerChunk::Text(_) | AnswerChunk::Reasoning(_)),
                    Ordering::Relaxed,
                );
                is_accepted |= matches!(chunk, AnswerChunk::Producer(_));
            }
            // The caller of this function detects a client disconnect.
            while let Some(chunk) = chunks.recv().await
                && let Some(progress) = progress
                && let Ok(mut send_permit) = reserve_chunk(progress, &request.observer).await
            {
                let ends_text = match &chunk {
                    AnswerChunk::Reasoning(_) => true,
                    AnswerChunk::Event(event) => event.kind == EventKind::Boundary,
                    _ => false,
                };
                if ends_text {
                    let buffered_text = history.leak_guard.flush(is_known);
                    if !buffered_text.is_empty() {
                        send_permit
                            .send(GenerationProgress::Chunk(AnswerChunk::Text(buffered_text)));
                        let Ok(next_permit) = progress.reserve().await else { break };
                        send_permit = next_permit;
                    }
                }
                // No await from here on: an abort must not fall between recording a chunk and sending it.
                match &chunk {
                    AnswerChunk::Started { model: name, prompt_tokens } => {
                        (model, input_tokens) = (name.clone(), *prompt_tokens);
                        update_charge(history, &model, input_tokens);
                    }
                    AnswerChunk::Producer(producer) => {
                        let name = backend.addr.name();
                        if !history.transcript.can_continue_with_model(name, producer) {
                            let reason =
                                "cannot confirm that the backend has the same model that began the interrupted answer".to_owned();
                            return Err(BackendError::Unsupported { field: "prefix", reason });
                        }
                        (history.backend_index, history.machine) = (backend_index, machine.clone());
                        if history
                            .transcript
                            .begin_segment(backend.new_answer_segment(tier, producer.clone()))
                        {
                            info!(actor = NAME, backend = name, "continuing an interrupted answer");
                            meter.record_stream_interruption("continued");
                        }
                        update_charge(history, &model, input_tokens);
                    }
                    AnswerChunk::Forwarding => {}
                    AnswerChunk::Event(event) => {
                        (has_events, history.has_sent_event) = (true, true);
                        history.leak_guard.inspect(&event.other_text, is_known);
                        // A hosted tool may have run, and cost money, before the first text. The provider counts its
                        // result as input only at the end, which a client that disconnects does not wait for.
                        if event.kind == EventKind::Boundary && !event.other_text.is_empty() {
                            input_tokens += (event.data.to_string().len()
                                / HOSTED_RESULT_BYTES_PER_TOKEN)
                                .min(HOSTED_RESULT_TOKENS_MAX);
                        }
                        hold.record_output_sent(usage(history, input_tokens));
                    }
                    AnswerChunk::Text(text) | AnswerChunk::Reasoning(text) => {
                        history.first_chunk.get_or_insert_with(|| {
                            // A member does not report its phases.
                            request.observer.enter(Phase::Decoding);
                            (started_at, started_at.elapsed())
                        });
                        history.output_tokens = (history.output_tokens
                            + estimate::estimate_answer_tokens(text, 1))
                        .min(request.max_tokens);
                        hold.record_output_sent(usage(history, input_tokens));
                    }
                }
                // A forwarded tool call has no chunks until its end.
                let has_output = matches!(
                    chunk,
                    AnswerChunk::Text(_) | AnswerChunk::Reasoning(_) | AnswerChunk::Event(_)
                );
                let was_accepted = is_accepted;
                is_accepted |= matches!(chunk, AnswerChunk::Producer(_));
                has_begun.fetch_or(
                    has_output || was_accepted || is_accepted && is_forwarded,
                    Ordering::Relaxed,
                );
                if let Some(bill) = &mut bill {
                    bill.record_chunk(&chunk, input_tokens);
                }
                history.transcript.push(&chunk);
                let outgoing = match chunk {
                    AnswerChunk::Text(text) => {
                        let released = history.leak_guard.push(&text, is_known);
                        history.text_chunks.extend(request.format.is_some().then_some(text));
                        (!released.is_empty()).then_some(AnswerChunk::Text(released))
                    }
                    // The provider's events hold it.
                    AnswerChunk::Reasoning(_) if has_events => None,
                    AnswerChunk::Event(_) if history.leak_guard.is_blocked() => {
                        history.withhold_remaining_text();
                        history.withheld.push_back(chunk);
                        None
                    }
                    // Only forwarded to a requesting peer, not to clients.
                    AnswerChunk::Producer(_) if !request.is_from_peer => None,
                    chunk => Some(chunk),
                };
                if let Some(chunk) = outgoing {
                    send_permit.send(GenerationProgress::Chunk(chunk));
                }
            }
            Ok(())
        };
        let mut answer =
            match tokio::try_join!(answer.instrument(span.clone()).map(Ok), forward_chunks) {
                Ok((answer, ())) => answer?,
                Err(error) => Err(error),
            };
        if let Ok(generated) = &mut answer {
            generated.sampling.get_or_insert(sampling);
        }
        if let Some((entry, outbound)) = history.egress.last_mut().zip(outbound) {
            (*entry, history.unusable_call) = (outbound.egress, outbound.unusable_call);
        }
        if let (true, Ok(generated), Some((first_call_at, time_to_first_token))) =
            (is_continued, &mut answer, history.first_chunk)
        {
            // The engine knows only the tokens of its own part.
            if !generated.token_texts.is_empty() && request.stop.is_empty() {
                generated.token_texts.clone_from(&history.text_chunks);
            }
            let sent = history.transcript.sent_prefix();
            (generated.text, generated.reasoning) = (sent.text.clone(), sent.reasoning.clone());
            (generated.time_to_first_token, generated.duration) =
                (time_to_first_token, first_call_at.elapsed());
        }
        Ok(answer)
    }

    /// Sends a test (canary) request to tell a broken backend from one that failed only on a particular prompt. This
    /// keeps one user's prompts from opening the circuit breaker for everyone.
    async fn probe_backend_with_test_prompt(&self, backend_index: usize) -> BackendHealthSignal {
        let Ok(request) =
            InferenceRequest::health_check_request(self.request.model.clone(), self.request.kind())
        else {
            return BackendHealthSignal::None;
        };
        // Not the caller's deadline, which the caller could make too short for any answer.
        let (addr, deadline) =
            (&self.pool.backends()[backend_index].addr, Deadline::after(CANARY_TIMEOUT));
        let answer = addr
            .generate(deadline, Box::new(request), None, None, deadline, self.peer_timeouts)
            .await;
        match answer.unwrap_or_else(|error| Err(map_call_error(error))) {
            Ok(_) => BackendHealthSignal::Healthy,
            Err(BackendError::Timeout { .. } | BackendError::Unavailable(_)) => {
                BackendHealthSignal::Unhealthy
            }
            Err(error) => error.circuit_breaker_signal(),
        }
    }

    /// Records that a requested tier has no backend.
    fn record_tier_without_backend(&mut self, tier: Tier) {
        self.is_pool_tier_missing |= tier == Tier::Pool;
        self.failures.push((tier, format!("{tier}: no backend of this node serves this tier")));
        let (backend, elapsed) = ("none".to_owned(), Duration::ZERO);
        self.history.attempts.push(BackendAttempt {
            tier,
            backend,
            outcome: "unavailable",
            elapsed,
        });
    }

    /// Records that a backend did not admit the request.
    fn record_admission_rejection(
        &mut self,
        backend_index: usize,
        rejection: AdmissionRejection,
        elapsed: Duration,
    ) {
        let name = self.pool.name(backend_index);
        let (outcome_label, reason) = match rejection {
            AdmissionRejection::BreakerOpen(_) => {
                ("open", "circuit breaker is open after repeated failures")
            }
            AdmissionRejection::Shed(_) => ("busy", "too busy to answer before the deadline"),
            AdmissionRejection::TimedOut => ("timeout", "timed out in the queue"),
        };
        self.request.record_attempt(name, outcome_label, Some(&reason));
        self.failures.push((self.tier(backend_index), format!("{name}: {reason}")));
        if let AdmissionRejection::Shed(wait) = rejection {
            self.keep_shortest_retry_after(wait.unwrap_or(BUSY_RETRY_AFTER));
        }
        if let AdmissionRejection::BreakerOpen(wait) = rejection {
            self.breaker_open_for =
                Some(self.breaker_open_for.map_or(wait, |shortest| shortest.min(wait)));
        }
        self.pool.record_attempt(backend_index, outcome_label);
        self.log_attempt(backend_index, outcome_label, elapsed);
    }

    fn log_attempt(&mut self, backend_index: usize, outcome: &'static str, elapsed: Duration) {
        let backend = self.pool.name(backend_index).to_owned();
        let elapsed_ms = u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX);
        debug!(actor = NAME, backend, outcome, elapsed_ms, "backend attempt finished");
        let tier = self.tier(backend_index);
        self.history.attempts.push(BackendAttempt { tier, backend, outcome, elapsed });
    }

    fn keep_shortest_retry_after(&mut self, delay: Duration) {
        self.retry_after = Some(self.retry_after.map_or(delay, |shortest| shortest.min(delay)));
    }

    /// Records a failed attempt. Returns an error if the next backend must not be tried.
    fn record_failure(
        &mut self,
        backend_index: usize,
        error: BackendError,
    ) -> Result<(), InferenceError> {
        let message = format!("{}: {error}", self.pool.name(backend_index));
        self.failures.push((self.tier(backend_index), message));
        if error.is_transient() {
            self.retryable.push((backend_index, error.clone()));
        }
        match error {
            BackendError::Unavailable(_) | BackendError::Unreachable(_) => Ok(()),
            BackendError::Timeout { stage, .. } => {
                self.last_timeout_error = self.timeout_error(backend_index, stage);
                Ok(())
            }
            BackendError::Unusable(_) => {
                self.has_unusable_model = true;
                Ok(())
            }
            BackendError::Unsupported { field, reason } => {
                self.unsupported.push((field, reason));
                Ok(())
            }
            BackendError::Busy { .. } => {
                self.keep_shortest_retry_after(BUSY_RETRY_AFTER);
                Ok(())
            }
            BackendError::RetryableStatus { status, retry_after, .. } => {
                if matches!(status, 429 | 503) {
                    self.keep_shortest_retry_after(retry_after.unwrap_or(BUSY_RETRY_AFTER));
                }
                Ok(())
            }
            BackendError::TooLong { tokens, context } => {
                let error = InferenceError::TooLong { tokens, context };
                self.context_overflow.get_or_insert(error);
                Ok(())
            }
            BackendError::PeerLeft(reason) | BackendError::PeerFailed(reason) => {
                self.disconnect_error.get_or_insert(InferenceError::PeerFailed(reason));
                Ok(())
            }
            BackendError::Disconnected { .. } => {
                self.disconnect_error.get_or_insert(InferenceError::Failed(error.to_string()));
                Ok(())
            }
            BackendError::UnknownModel { model, available } => {
                // The model was listed, or this backend would not have been tried, so it has been removed since.
                Err(InferenceError::UnknownModel { model, tier: self.request.tier, available })
            }
            BackendError::Cancelled => Err(InferenceError::Cancelled),
            BackendError::Provider(error) if error.is_caused_by_request() => {
                Err(InferenceError::Provider(error))
            }
            BackendError::Provider(error) => {
                self.provider_error = Some(InferenceError::Provider(error));
                Ok(())
            }
            // These are the caller's fault; 401 and 404 are the operator's.
            BackendError::Rejected { status: 400 | 413 | 422, reason, .. } => {
                Err(InferenceError::Rejected(reason))
            }
            BackendError::Rejected { .. } | BackendError::Failed { .. } => {
                Err(InferenceError::Failed(error.to_string()))
            }
        }
    }

    /// Returns the most relevant error once no backend is left to try.
    fn all_backends_failed_error(&self) -> InferenceError {
        if let Some(error) = self.context_overflow.as_ref().or(self.provider_error.as_ref()) {
            return error.clone();
        }
        let attempts = self.history.attempts.get(self.earlier_attempts..).unwrap_or_default();
        if let Some(error) = self.budget_error.as_ref().filter(|_| self.retry_after.is_none()) {
            return error.clone();
        }
        let outcomes = || attempts.iter().map(|attempt| attempt.outcome);
        if self.generation_deadline.is_expired() || outcomes().next_back() == Some("timeout") {
            return self.last_timeout_error.clone();
        }
        if let Some(error) = &self.disconnect_error {
            return error.clone();
        }
        if let Some(wait) = self.retry_after {
            return InferenceError::Busy { wait };
        }
        // An external fallback that was refused the request's secrets does not explain why the primary one failed.
        let has_failed = attempts.iter().any(|it| it.outcome != "unable" && it.backend != "none");
        // Prefer the image error, since the router can retry without images.
        let unsupported =
            self.unsupported.iter().filter(|(field, _)| *field != "external" || !has_failed);
        if let Some(&(field, _)) = unsupported.min_by_key(|(field, _)| *field != "images") {
            let reasons: Vec<&str> = self.unsupported.iter().map(|(_, reason)| &**reason).collect();
            return InferenceError::Unsupported { field, reason: reasons.join("; ") };
        }
        // If a tier was requested, omit the errors of its fallback tiers.
        let messages =
            self.failures.iter().filter(|(tier, _)| self.request.tier.is_none_or(|it| it == *tier));
        let messages: Vec<_> = messages.map(|(_, messages)| messages.as_str()).collect();
        if self.is_pool_tier_missing && outcomes().all(|outcome| outcome != "timeout") {
            return InferenceError::PoolUnavailable(messages.join("; "));
        }
        if messages.is_empty() {
            return InferenceError::Unavailable("this node has no backend".into());
        }
        if self.breaker_open_for.is_some() || self.has_unusable_model {
            return InferenceError::OutOfService {
                reason: messages.join("; "),
                retry_after: self.breaker_open_for,
            };
        }
        InferenceError::Unavailable(messages.join("; "))
    }
}

/// Waits until the caller has room for a chunk, and records that wait as the client's.
async fn reserve_chunk<'p>(
    progress: &'p mpsc::Sender<GenerationProgress>,
    observer: &Observer,
) -> Result<mpsc::Permit<'p, GenerationProgress>, mpsc::error::SendError<()>> {
    if progress.capacity() > 0 {
        return progress.reserve().await;
    }
    observer.enter(Phase::SlowClient);
    let permit = progress.reserve().await?;
    observer.enter(Phase::Decoding);
    Ok(permit)
}

/// Returns the indices of the backends that `steps` try.
fn backend_indices(steps: &[RouteStep]) -> impl Iterator<Item = usize> {
    steps.iter().filter_map(|step| match step {
        RouteStep::Try(index) => Some(*index),
        RouteStep::Absent(_) => None,
    })
}

/// Maps a failed call to a backend actor to a backend error, so that another attempt can follow.
fn map_call_error(error: CallError) -> BackendError {
    match error {
        CallError::Busy { actor, .. } => BackendError::Busy { backend: actor.to_string() },
        CallError::Timeout { actor } => {
            BackendError::Timeout { backend: actor.to_string(), stage: TimeoutStage::Total }
        }
        CallError::Down { .. } => BackendError::Unreachable(error.to_string()),
    }
}

/// Resolves when the stream's receiver is dropped; never resolves for a request without a stream.
async fn wait_until_disconnected(progress: Option<&mpsc::Sender<GenerationProgress>>) {
    match progress {
        Some(progress) => progress.closed().await,
        None => std::future::pending().await,
    }
}
