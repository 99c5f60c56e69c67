//! Actor that turns a prompt into a sealed answer: input gates, backends in order, output gates, envelope.
//!
//! `bizra_domain::inference::eligibility` decides which backends may see a request, and `route` their order.

mod answer_envelope;
mod attempt;
mod billing;
mod egress;
mod events;
mod fallback;
mod model_lists;
mod moderation;
mod output;
mod peer;
mod plan;
mod pool;
mod record;
mod setup;

use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bizra_domain::gossip::roster::public_key_from_peer_id;
use bizra_domain::inference::affinity::ConversationPrefixHash;
use bizra_domain::inference::analysis::TextAnalysisCache;
use bizra_domain::inference::continuation::{AnswerSegment, ModelAndEngineId};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::egress::is_cloud_model;
use bizra_domain::inference::{
    AUTO_MODEL_NAME, AnswerChunk, BackendError, GenerationResult, InferenceError, InferenceRequest,
    ModelInfo, Tier, estimate, route,
};
use bizra_domain::ledger::{
    LOCAL_MACHINE, RequestTokenUpperBound, UsageCounters, member_account_name,
};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::{Phase, PhaseTimes};
use bizra_gates::gate::{GateCheckReceipt, GateInput};
use bizra_gates::profile::{Gate, GateProfile};
use bizra_p2p::link::PeerRoutingEntry;

use bizra_proof::envelope::{EnvelopeDraft, EnvelopeId, SealError};
use bizra_proof::question::Salt;
use bizra_proof::reject::RejectCode;
use bizra_store::{Store, StoreError};
use tokio::sync::{Mutex, mpsc};
use tracing::warn;

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::actors::inference_router::answer_envelope::{
    AnswerEnvelopeInputs, AnswerRoute, random_bytes,
};
use crate::actors::inference_router::attempt::BackendAttemptHistory;
use crate::actors::inference_router::events::GenerationEndEventGuard;
use crate::actors::inference_router::fallback::{ConversationModels, RequestRoute};
use crate::actors::inference_router::model_lists::BackendModelListCache;
use crate::actors::inference_router::output::AnswerForOutputGates;
use crate::actors::inference_router::peer::PeerInferenceTimeouts;
use crate::actors::inference_router::pool::BackendPool;
pub use crate::actors::inference_router::setup::{RoutingRules, RoutingSetup, ServerRules};
use crate::messages::accounts::{ClientAccounts, PendingUsageCharge, TokenBudgetHold};
use crate::messages::addr::{Addr, CallError, Deadline, run_unless_cancelled};
use crate::messages::backend::{BackendMsg, QueueLoad, QueueTimeSender};
use crate::messages::envelope::EnvelopeMsg;
use crate::messages::event::EventBus;
use crate::messages::gate_chain::{GateBatchResult, GateChainMsg};
use crate::messages::inference_router::{
    AdmittedChoice, GenerationProgress, InferenceMsg, SignedAnswer, TierRecommendation,
};
use crate::messages::request_records::{RequestTracker, TrackedRequest};
use crate::messages::secrets::SecretsMsg;
use crate::metrics::{GateMeter, InferenceMeter, Metrics};
use crate::reloadable::Reloadable;

/// Actor name in the supervision tree.
pub const NAME: &str = "inference-router";

/// Timeout for running the gates or signing an answer. Both normally take milliseconds, so this is much shorter than
/// the timeout for generation.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time reserved before the deadline to check, seal and deliver the answer. The reserve is a tenth of the
/// remaining time, capped at this value.
const DEADLINE_RESERVE_MAX: Duration = Duration::from_secs(5);

/// Delay after a router restart for requests that had not started streaming, so that interrupted streams are admitted
/// to the backends first.
const REQUEUE_DELAY: Duration = Duration::from_millis(5);

/// Backend that the router can send requests to, whose name is taken from `addr`. Several backends may serve one tier.
#[derive(Clone, Debug)]
pub struct Backend {
    /// Backend kind, such as `edge` or `ollama`.
    pub kind: &'static str,
    /// Tier of this backend: edge, local or pool. An external server is in the pool tier.
    pub tier: Tier,
    /// Maximum number of concurrent requests. Further requests queue in the router.
    pub parallel: usize,
    /// Whether federation members may use this backend.
    pub is_shared: bool,
    /// Address that requests are sent to.
    pub addr: BackendAddr,
}

impl Backend {
    /// Whether this backend is an Ollama that forwards requests for `model` to Ollama's cloud service.
    fn forwards_to_cloud(&self, model: &str) -> bool {
        self.kind == "ollama" && is_cloud_model(model)
    }

    /// Returns the tier in which this backend serves `model`.
    fn tier_of_model(&self, model: &str) -> Tier {
        if self.forwards_to_cloud(model) { Tier::Pool } else { self.tier }
    }

    /// Returns the tier in which this backend serves `request`.
    fn serving_tier(&self, request: &InferenceRequest) -> Tier {
        request.model.as_deref().map_or(self.tier, |model| self.tier_of_model(model))
    }

    /// Starts the record of the part of an answer that this backend generates, with the model and engine `producer`. An
    /// answer has several such parts after a mid-stream failover.
    fn new_answer_segment(&self, tier: Tier, producer: ModelAndEngineId) -> AnswerSegment {
        let node_id = match &self.addr {
            BackendAddr::Peer(slot) => {
                slot.current_peer().map(|it| it.public_key.node_id().to_hex())
            }
            BackendAddr::Actor(_) => None,
        };
        let backend = self.addr.name().to_owned();
        AnswerSegment { tier, backend, node_id, producer, text_bytes: 0, reasoning_bytes: 0 }
    }
}

/// Address of an inference backend: a local actor, or a slot that holds another federation member.
#[derive(Clone, Debug)]
pub enum BackendAddr {
    /// Backend actor on this node.
    Actor(Addr<BackendMsg>),
    /// Federation member that currently occupies this backend slot.
    Peer(PeerRoutingEntry),
}

impl From<Addr<BackendMsg>> for BackendAddr {
    fn from(addr: Addr<BackendMsg>) -> Self {
        Self::Actor(addr)
    }
}

impl BackendAddr {
    fn name(&self) -> &str {
        match self {
            Self::Actor(addr) => addr.name().as_str(),
            Self::Peer(slot) => slot.name(),
        }
    }

    /// Whether `name` refers to this backend. A federation member is named by its node id, since its position among the
    /// router's backends changes on restart.
    fn has_name(&self, name: &str) -> bool {
        match self {
            Self::Actor(addr) => addr.name().as_str() == name,
            Self::Peer(slot) => {
                is_node_id(name)
                    && slot
                        .current_peer()
                        .is_some_and(|it| it.public_key.node_id().to_hex().starts_with(name))
            }
        }
    }

    /// Whether this backend is a peer slot that no federation member currently occupies. Such a slot is neither tried
    /// nor listed.
    fn is_vacant_peer_slot(&self) -> bool {
        matches!(self, Self::Peer(slot) if slot.is_vacant())
    }

    /// Returns the name under which the usage ledger records the machine behind this backend.
    fn ledger_machine_name(&self) -> String {
        let Self::Peer(slot) = self else { return LOCAL_MACHINE.to_owned() };
        let key = slot.current_peer().and_then(|peer| public_key_from_peer_id(&peer.peer_id));
        key.map_or_else(|| slot.name().to_owned(), |key| member_account_name(key.node_id()))
    }

    /// Whether this backend is not another federation member, or is a member whose id is in `allowed_peer_ids`.
    fn is_local_or_allowed_peer(&self, allowed_peer_ids: &[String]) -> bool {
        let Self::Peer(slot) = self else { return true };
        let Some(peer) = slot.current_peer() else { return false };
        let node_id = peer.public_key.node_id().to_hex();
        allowed_peer_ids
            .iter()
            .any(|id| id == "*" || *id == peer.peer_id || id.eq_ignore_ascii_case(&node_id))
    }

    async fn models(&self, deadline: Deadline) -> Result<Option<Vec<ModelInfo>>, CallError> {
        match self {
            Self::Actor(addr) => addr.models(deadline).await,
            Self::Peer(slot) => Ok(Some(peer::peer_models(slot))),
        }
    }

    async fn generate(
        &self,
        deadline: Deadline,
        mut request: Box<InferenceRequest>,
        chunks: Option<mpsc::Sender<AnswerChunk>>,
        queue: Option<QueueTimeSender>,
        generation_deadline: Deadline,
        timeouts: PeerInferenceTimeouts,
    ) -> Result<Result<GenerationResult, BackendError>, CallError> {
        match self {
            Self::Actor(addr) => {
                addr.generate(deadline, request, chunks, queue, generation_deadline).await
            }
            Self::Peer(slot) => {
                Ok(peer::generate(slot, &mut request, chunks, generation_deadline, timeouts).await)
            }
        }
    }
}

/// Whether `name` is a node id or a prefix of one, at least as long as `bizra peers` prints.
fn is_node_id(name: &str) -> bool {
    (8..=32).contains(&name.len()) && name.bytes().all(|it| it.is_ascii_hexdigit())
}

/// Actor that routes inference requests to backends, and has their answers signed and stored.
#[derive(Clone, Debug)]
pub struct InferenceRouterActor {
    gates: Addr<GateChainMsg>,
    envelope: Addr<EnvelopeMsg>,
    setup: Reloadable<RoutingSetup>,
    metrics: Metrics,
    events: Option<EventBus>,
    /// Database that holds the envelope log. Inference requests are refused while it is not writable.
    store: Option<Arc<Store>>,
    accounts: ClientAccounts,
    /// Load of the first backend, if that queues requests itself.
    first_backend_load: Option<QueueLoad>,
    /// Without it, requests that need redaction are not sent to external backends.
    secrets: Option<Addr<SecretsMsg>>,
    conversation_models: Arc<ConversationModels>,
    tracker: RequestTracker,
}

/// State of the router actor, shared by its requests and rebuilt on a restart or a reload.
#[derive(Debug)]
pub struct RouterService {
    gates: Addr<GateChainMsg>,
    envelope: Addr<EnvelopeMsg>,
    pool: BackendPool,
    model_lists: BackendModelListCache,
    moderation_cache: moderation::ModerationScoreCache,
    analysis_cache: TextAnalysisCache,
    secrets: Option<Addr<SecretsMsg>>,
    meter: InferenceMeter,
    gate_meter: GateMeter,
    conversation_models: Arc<ConversationModels>,
    store: Option<Arc<Store>>,
    accounts: ClientAccounts,
}

/// Progress of one `generate` call. It survives restarts of the router, so that a retry skips the stages that have
/// already finished.
#[derive(Debug)]
struct GenerationJob {
    /// The router that runs the job. After a reload, only the earlier one has the backends of its plan.
    router: Arc<RouterService>,
    request_id: String,
    client: ClientIdentity,
    request: Box<InferenceRequest>,
    envelope_id: Option<EnvelopeId>,
    events: GenerationEndEventGuard,
    tracked: TrackedRequest,
    hold: Option<Arc<TokenBudgetHold>>,
    planned: Option<PlannedRequest>,
    history: BackendAttemptHistory,
    generated: Option<(Tier, GenerationResult)>,
    charge: Option<Box<PendingUsageCharge>>,
    approved: Option<GateApprovedAnswer>,
}

impl GenerationJob {
    /// Ends the job. That settles its budget before the caller can send another request.
    fn into_id_and_events(self) -> (String, GenerationEndEventGuard) {
        (self.request_id, self.events)
    }
}

/// Request that passed the input gates, with its route plan.
#[derive(Debug)]
struct PlannedRequest {
    started_at: Instant,
    timeout: Duration,
    input_receipts: Vec<(&'static str, GateCheckReceipt)>,
    conversation: ConversationPrefixHash,
    route: RequestRoute,
    /// Deadline for generation. It is earlier than the caller's, to leave time for checking and signing the answer.
    generation_deadline: Deadline,
}

/// Answer that passed the output gates, with its envelope ready to be signed. Kept so that signing can be retried
/// without storing or billing the answer twice.
#[derive(Debug)]
struct GateApprovedAnswer {
    output_receipts: Vec<(&'static str, GateCheckReceipt)>,
    draft: Box<EnvelopeDraft>,
}

impl InferenceRouterActor {
    /// Creates a router that follows `setup`. `gates` checks prompts and answers, `envelope` seals
    /// answers, and `events` receives inference events.
    pub fn new(
        gates: Addr<GateChainMsg>,
        envelope: Addr<EnvelopeMsg>,
        setup: Reloadable<RoutingSetup>,
        metrics: &Metrics,
        events: Option<EventBus>,
    ) -> Self {
        Self {
            gates,
            envelope,
            setup,
            metrics: metrics.clone(),
            events,
            store: None,
            accounts: ClientAccounts::default(),
            first_backend_load: None,
            secrets: None,
            conversation_models: Arc::default(),
            tracker: RequestTracker::default(),
        }
    }

    /// Leaves the queueing for the first backend to that backend, which publishes its `load`.
    #[must_use]
    pub fn with_first_backend_queue(self, load: QueueLoad) -> Self {
        Self { first_backend_load: Some(load), ..self }
    }

    /// Has `tracker` record each request.
    #[must_use]
    pub fn with_tracker(self, tracker: RequestTracker) -> Self {
        Self { tracker, ..self }
    }

    /// Has requests to external backends redacted by `secrets`.
    #[must_use]
    pub fn with_secrets(self, secrets: Addr<SecretsMsg>) -> Self {
        Self { secrets: Some(secrets), ..self }
    }

    /// Configures the router to enforce the budgets in `accounts`, and to reject requests while `store` cannot log
    /// answers.
    #[must_use]
    pub fn with_store_and_accounts(self, store: &Arc<Store>, accounts: &ClientAccounts) -> Self {
        Self { accounts: accounts.clone(), store: Some(Arc::clone(store)), ..self }
    }
}

impl Actor for InferenceRouterActor {
    type Msg = InferenceMsg;
    type State = Arc<RouterService>;
    /// Mailbox size, equal to the HTTP concurrency limit so that requests wait in the fair backend queues, not here.
    const MAILBOX_CAPACITY: usize = 256;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<Arc<RouterService>, ActorError> {
        let Self { gates, envelope, setup, metrics, events, store, accounts, .. } = self.clone();
        let pool = BackendPool::new(setup.get(), self.first_backend_load.clone(), &metrics, events);
        Ok(Arc::new(RouterService {
            gates,
            envelope,
            model_lists: BackendModelListCache::new(pool.clone()),
            pool,
            moderation_cache: Default::default(),
            analysis_cache: TextAnalysisCache::default(),
            secrets: self.secrets.clone(),
            conversation_models: Arc::clone(&self.conversation_models),
            meter: metrics.inference_meter(),
            gate_meter: metrics.gate_meter(&Gate::ALL.map(Gate::as_str)),
            store,
            accounts,
        }))
    }

    async fn handle(
        &self,
        message: InferenceMsg,
        context: ActorMessageContext,
        router: &mut Arc<RouterService>,
    ) -> Result<(), ActorError> {
        if !Arc::ptr_eq(router.pool.setup(), &self.setup.get()) {
            *router = self.start().await?;
        }
        let router = Arc::clone(router);
        let hold = match &message {
            InferenceMsg::GenerateChoice { choice, .. } => Some(Arc::clone(&choice.hold)),
            _ => None,
        };
        match message {
            InferenceMsg::Generate {
                request_id,
                client,
                mut request,
                progress,
                envelope_id,
                mut reply,
            }
            | InferenceMsg::GenerateChoice {
                request_id,
                client,
                mut request,
                progress,
                choice: AdmittedChoice { envelope_id, .. },
                mut reply,
            } => {
                let (deadline, events) = (context.deadline(), self.events.clone());
                let tracker = self.tracker.clone();
                let job_slot =
                    context.request_state_kept_across_restarts::<Mutex<Option<GenerationJob>>>();
                context.spawn(async move {
                    let mut job_slot = job_slot.lock().await;
                    if job_slot.as_ref().is_some_and(|job| !job.history.has_streamed()) {
                        tokio::time::sleep(REQUEUE_DELAY).await;
                    }
                    let job = job_slot.get_or_insert_with(|| GenerationJob {
                        router: Arc::clone(&router),
                        tracked: {
                            let requester =
                                tracker.requester(&router.accounts.lock_key_registry(), client);
                            tracker.track(
                                &request_id,
                                requester,
                                &mut request,
                                router.meter.clone(),
                            )
                        },
                        events: GenerationEndEventGuard::publish_start(events, &request_id),
                        request_id,
                        client,
                        request,
                        envelope_id,
                        hold,
                        planned: None,
                        history: BackendAttemptHistory::default(),
                        generated: None,
                        charge: None,
                        approved: None,
                    });
                    if Arc::ptr_eq(job.router.pool.setup(), router.pool.setup()) {
                        job.router = router;
                    }
                    let router = Arc::clone(&job.router);
                    let running = Arc::clone(&job.tracked.running);
                    let work = Box::pin(router.generate(job, progress.clone(), deadline));
                    let work = record::run_until_cancelled(&running, progress, work);
                    let work = router.accounts.run_until_revoked(client, work);
                    let work = tokio::time::timeout_at(deadline.instant(), work);
                    let outcome = run_unless_cancelled(&mut reply, work).await;
                    let outcome = outcome.map(|it| it.unwrap_or(Err(InferenceError::Timeout)));
                    let Some(mut job) = job_slot.take() else { return };
                    let mut outcome =
                        outcome.map(|it| it.map_err(|it| job.fall_back_after_repetition(it)));
                    job.record_outcome(outcome.as_mut());
                    let (request_id, events) = job.into_id_and_events();
                    let Some(outcome) = outcome else { return };
                    events.publish_outcome(&outcome);
                    let redact = |error| {
                        redact_error_for_client(error, &request_id, client, &router.accounts)
                    };
                    reply.send(outcome.map(Box::new).map_err(redact));
                });
            }
            InferenceMsg::AdmitChoices { client, mut request, choice_count, reply } => {
                let deadline = context.deadline();
                context.spawn_reply(reply, async move {
                    request.cache_salt = router.accounts.cache_salt(client);
                    let hold = router
                        .reserve_client_token_budget(&mut request, client, choice_count, deadline)
                        .await;
                    hold.map(|hold| (request, hold.split(choice_count))).map_err(|error| {
                        redact_error_for_client(error, "", client, &router.accounts)
                    })
                });
            }
            InferenceMsg::KeepAlive { client, model, keep_alive, reply } => {
                let deadline = context.deadline();
                context.spawn_reply(reply, async move {
                    let outcome =
                        router.load_or_unload_model(client, model, keep_alive, deadline).await;
                    outcome.map_err(|error| {
                        redact_error_for_client(error, "", client, &router.accounts)
                    })
                });
            }
            InferenceMsg::Tokenize { client, model, request, is_counted, reply } => {
                let deadline = context.deadline();
                context.spawn_reply(reply, async move {
                    let outcome =
                        router.run_tokenizer(client, model, request, is_counted, deadline).await;
                    outcome.map_err(|error| {
                        redact_error_for_client(error, "", client, &router.accounts)
                    })
                });
            }
            InferenceMsg::Models { reply } => {
                let deadline = context.deadline();
                context.spawn(async move {
                    let models = router.model_lists.refresh(deadline).await;
                    reply.send(router.with_fallback_chains(models.into_iter().flatten().collect()));
                });
            }
            InferenceMsg::UnlistedModel { name, reply } => reply.send(router.unlisted_model(name)),
            InferenceMsg::Ready { reply } => {
                // Use an earlier deadline, so that a backend that does not list its models is reported and not awaited.
                let deadline = context.deadline().earlier_by(context.deadline().remaining() / 4);
                context.spawn(async move { reply.send(router.check_ready(deadline).await) });
            }
            InferenceMsg::Backends { reply } => reply.send(router.pool.backend_statuses()),
            InferenceMsg::Recommend { prompt, max_tokens, is_latency_sensitive, reply } => {
                let deadline = context.deadline();
                context.spawn(async move {
                    let available = router.available_tiers(deadline).await;
                    let choice =
                        route::choose_tier(&prompt, max_tokens, is_latency_sensitive, &available);
                    reply.send(TierRecommendation {
                        tier: choice.tier,
                        complexity: choice.complexity.as_str(),
                        reasoning: choice.reasoning,
                        available,
                    });
                });
            }
        }
        Ok(())
    }
}

impl RouterService {
    async fn generate(
        &self,
        job: &mut GenerationJob,
        progress: Option<mpsc::Sender<GenerationProgress>>,
        deadline: Deadline,
    ) -> Result<SignedAnswer, InferenceError> {
        if let Some(reason) = &job.tracked.refusal {
            job.hold.iter().for_each(|it| it.mark_request_failed());
            return Err(InferenceError::Stopped(reason.clone()));
        }
        job.request.is_streamed = progress.is_some();
        if job.hold.is_none() {
            job.request.cache_salt = self.accounts.cache_salt(job.client);
        }
        let cache = self.analysis_cache.for_account(job.request.cache_salt.as_deref());
        let analysis = cache.analyze_request(&job.request);
        job.request.estimated_prompt_tokens = Some(analysis.prompt_tokens);
        job.tracked.running.with_record(|it| it.prompt_tokens = analysis.prompt_tokens);
        let hold = match job.hold.clone() {
            Some(hold) => hold,
            None => job
                .hold
                .insert(
                    self.reserve_client_token_budget(&mut job.request, job.client, 1, deadline)
                        .await?,
                )
                .clone(),
        };
        let answer =
            self.generate_signed_answer(job, analysis.gate_inputs, &hold, progress, deadline).await;
        let is_billable = match &answer {
            Ok(_) | Err(InferenceError::Cancelled) => true,
            Err(InferenceError::Format(_) | InferenceError::Refused { .. }) => {
                hold.has_billable_usage()
            }
            Err(_) => false,
        };
        if !is_billable {
            hold.mark_request_failed();
        }
        answer
    }

    /// Reserves tokens for `choice_count` answers from the client's budget, and applies its API key's limits to the
    /// request.
    async fn reserve_client_token_budget(
        &self,
        request: &mut InferenceRequest,
        client: ClientIdentity,
        choice_count: usize,
        deadline: Deadline,
    ) -> Result<Arc<TokenBudgetHold>, InferenceError> {
        // Any spelling of `auto` counts, or a wildcard alias or a provider's model of that name would attract it.
        request.is_default_model |=
            request.model.as_deref().is_none_or(|it| route::is_same_model(AUTO_MODEL_NAME, it));
        if request.model.is_none()
            && (request.kind().is_embedding_or_rerank()
                || request.kind() == InferenceRequestKind::Infill)
        {
            request.model = Some(
                self.default_model(request, client, deadline.capped_to_timeout(STEP_TIMEOUT))
                    .await?,
            );
        }
        // The key's allow-list may name the model by an alias.
        if let (Some(allowed), Some(requested)) =
            (self.accounts.allowed_models(client), &mut request.model)
            && !allowed.contains(requested)
        {
            let models =
                self.model_lists.refresh(deadline.capped_to_timeout(STEP_TIMEOUT)).await.concat();
            let resolve =
                |name: &str| self.resolve_model_name(&models, name, false).map(|model| &model.name);
            if let Some(allowed_name) = allowed
                .into_iter()
                .find(|it| resolve(it).is_some() && resolve(it) == resolve(requested))
            {
                *requested = allowed_name;
            }
        }
        let upper_bound = RequestTokenUpperBound {
            model: request.model.as_deref(),
            input_max: estimate::prompt_tokens_upper_bound(request).saturating_mul(choice_count),
            output_max: request.max_tokens.saturating_mul(choice_count),
            is_overdue: false,
        };
        let hold = self.accounts.reserve_token_budget(client, upper_bound).await?;
        // Like any request, this one may exceed the budget by one prompt, but not by one per choice.
        let further_prompts = estimate::estimate_prompt_tokens(request)
            .saturating_mul(choice_count.saturating_sub(1));
        if further_prompts as u64 > hold.reservation.budget_left {
            return Err(InferenceError::Rejected(format!(
                "the {} tokens that are left of today's budget do not cover the prompt of each of {choice_count} choices; lower n",
                hold.reservation.budget_left
            )));
        }
        request.never_external |= self.accounts.permissions(client).never_external;
        request.is_default_model |= request.model != hold.reservation.model;
        request.model.clone_from(&hold.reservation.model);
        // Rounded up, so that each choice gets a token even from the last of a budget.
        request.limit_max_tokens(hold.reservation.output_max.div_ceil(choice_count.max(1)));
        request.is_max_tokens_implicit &= !hold.reservation.is_budget_tight;
        if let Some(original) =
            request.original.as_mut().filter(|_| hold.reservation.is_budget_tight)
        {
            Arc::make_mut(original).omit_hosted_tools();
        }
        Ok(hold)
    }

    /// Whether `backend` gets `request` as the client sent it.
    fn forwards(&self, backend: &Backend, request: &InferenceRequest) -> bool {
        request.original.as_ref().zip(self.pool.server_rules(backend)).is_some_and(
            |(it, server)| {
                server.forwarded_apis.contains(&it.api())
                    || server
                        .self_hosted_forwarding_min
                        .is_some_and(|least| it.self_hosted >= least)
            },
        )
    }

    /// Runs the input gates and plans the route.
    async fn run_input_gates_and_plan_route(
        &self,
        request: &mut InferenceRequest,
        gate_inputs: Vec<(&'static str, GateInput)>,
        hold: &TokenBudgetHold,
        tracked: &mut TrackedRequest,
        deadline: Deadline,
    ) -> Result<PlannedRequest, InferenceError> {
        let (started_at, timeout) = (Instant::now(), deadline.remaining());
        if let Some(write_error) = self.store.as_ref().and_then(|store| store.current_write_error())
        {
            return Err(match &*write_error {
                StoreError::DiskFull { .. } => InferenceError::DiskFull(write_error.to_string()),
                _ => InferenceError::Unavailable(format!(
                    "cannot seal answers (sign and store them): {write_error}"
                )),
            });
        }

        let (mut input_receipts, has_moderation_gate) = self
            .run_gates(GateProfile::InferenceInput, gate_inputs, "", (request, hold), deadline)
            .await?;
        let (conversation, step_deadline) = (
            ConversationPrefixHash::from_request(request),
            deadline.capped_to_timeout(STEP_TIMEOUT),
        );
        let route =
            self.plan_request(request, hold.client, conversation, tracked, step_deadline).await?;
        let cache = self.analysis_cache.for_account(request.cache_salt.as_deref());
        if let Some(input) = cache.unread_texts_gate_input(request) {
            let inputs = vec![("other_input", input)];
            let check =
                self.run_gates(GateProfile::InferenceInput, inputs, "", (request, hold), deadline);
            input_receipts.append(&mut Box::pin(check).await?.0);
        }
        let generation_deadline = deadline.earlier_by(match has_moderation_gate {
            // The moderation model may have to read the whole answer.
            true => deadline.remaining() / 4,
            false => (deadline.remaining() / 10).min(DEADLINE_RESERVE_MAX),
        });
        Ok(PlannedRequest {
            started_at,
            timeout,
            input_receipts,
            conversation,
            route,
            generation_deadline,
        })
    }

    async fn generate_signed_answer(
        &self,
        job: &mut GenerationJob,
        gate_inputs: Vec<(&'static str, GateInput)>,
        hold: &Arc<TokenBudgetHold>,
        progress: Option<mpsc::Sender<GenerationProgress>>,
        deadline: Deadline,
    ) -> Result<SignedAnswer, InferenceError> {
        let GenerationJob { request_id, request, envelope_id, history, .. } = job;
        let step_deadline = || deadline.capped_to_timeout(STEP_TIMEOUT);
        let planned = match &mut job.planned {
            Some(planned) => planned,
            slot => {
                // A member sends its own salt.
                if !request.is_from_peer {
                    request.salt = Some(Salt(random_bytes()?));
                }
                // 31 bits, which every server accepts.
                let seed = u32::from_le_bytes(random_bytes()?) >> 1;
                history.default_seed = request.uses_random_sampling().then_some(seed.into());
                slot.insert(
                    self.run_input_gates_and_plan_route(
                        request,
                        gate_inputs,
                        hold,
                        &mut job.tracked,
                        deadline,
                    )
                    .await?,
                )
            }
        };
        let (tier, generated) = match &mut job.generated {
            Some(generated) => generated,
            slot => {
                let answer =
                    self.run_route(planned, request, hold, history, progress.clone(), deadline);
                let answer = answer.await?;
                request.observer.enter(Phase::Node);
                slot.insert(answer)
            }
        };
        let (tier, is_degraded) =
            (*tier, route::is_served_below_requested_tier(request.tier, *tier));
        let charge = match &mut job.charge {
            Some(charge) => charge,
            slot => {
                let GenerationResult {
                    prompt_tokens,
                    cached_tokens,
                    completion_tokens,
                    duration,
                    ..
                } = *generated;
                let usage = UsageCounters::for_request(
                    prompt_tokens,
                    cached_tokens.unwrap_or(0),
                    completion_tokens,
                    duration,
                );
                // A suffix without letters is the date of a snapshot, as in gpt-4o-2024-08-06.
                let is_other_model = |served: &&String| {
                    served
                        .strip_prefix(&generated.model)
                        .is_none_or(|suffix| suffix.contains(char::is_alphabetic))
                };
                if let Some(served) = generated.served_model.as_ref().filter(is_other_model) {
                    warn!(
                        actor = NAME,
                        request_id,
                        requested = generated.model,
                        served,
                        "model server used a different model than requested"
                    );
                }
                let charge = hold.create_usage_charge(&history.machine, &generated.model, usage);
                slot.insert(Box::new(charge.with_request_metadata(request)))
            }
        };
        charge.clone().charge_on_drop();
        if let Some(reason) = &history.unusable_call {
            return Err(InferenceError::Refused {
                code: RejectCode::RejectGateIhsan,
                reason: format!("{reason}. Do not retry this request; tell the model how to go on"),
                receipt: Box::new(serde_json::json!({ "passed": false })),
            });
        }
        if tier != Tier::Edge && request.cache_salt.is_some() {
            // A model server may share its cache between accounts, and a hit would confirm another user's prompt.
            generated.cached_tokens = None;
        }
        if let Some(effective_sampling) = generated.sampling.take() {
            request.sampling = *effective_sampling;
        }
        request.limit_max_tokens(history.affordable_tokens.unwrap_or(usize::MAX));
        generated.omit_uncarried(request);
        if generated.forwarded.is_none() {
            request.original = None;
        }
        // The gates must not hold the answer to a limit that the backend was not given.
        if generated.omitted_parameters.iter().any(|it| it == "stop") {
            request.stop.clear();
        }
        if generated.omitted_parameters.iter().any(|it| it == "max_tokens") {
            request.max_tokens = request.max_tokens.max(generated.completion_tokens);
        }
        // A provider's own answer is for the client to judge: it may be a refusal, or a pause for a hosted tool.
        if !generated.is_passed_through() {
            generated.drop_truncated_and_excess_tool_calls(request);
            // With a prefix, only the member that has the whole answer can validate its format.
            if request.prefix.is_none() {
                generated.check_output_constraints(request).map_err(InferenceError::Format)?;
            }
        }

        let approved = match &mut job.approved {
            Some(approved) => approved,
            slot => {
                let output = AnswerForOutputGates {
                    request,
                    generated,
                    timeout: planned.timeout,
                    elapsed: planned.started_at.elapsed(),
                    answers_per_backend: self
                        .pool
                        .record_answering_backend(planned.conversation, history.backend_index),
                };
                let refusal_hint = if request.is_streamed { DISCARD_ADVICE } else { "" };
                let gate_result = self
                    .run_gates(
                        GateProfile::InferenceOutput,
                        output.gate_inputs(),
                        refusal_hint,
                        (request, hold),
                        deadline,
                    )
                    .await;
                let inputs = AnswerEnvelopeInputs {
                    request_id,
                    id: *envelope_id,
                    request,
                    generated,
                    egress: &history.egress,
                };
                let (output_receipts, _) = match gate_result {
                    Err(InferenceError::Refused { code, mut reason, receipt }) => {
                        if let Some(id) = self
                            .create_refusal_envelope(
                                inputs.refusal_envelope_draft(&receipt),
                                charge,
                                step_deadline(),
                            )
                            .await
                        {
                            reason = format!("{reason}. The refusal is recorded in {id}");
                        }
                        return Err(InferenceError::Refused { code, reason, receipt });
                    }
                    result => result?,
                };

                let route = AnswerRoute {
                    tier,
                    is_degraded,
                    attempts: &history.attempts,
                    fallbacks: planned.route.fallbacks(),
                    segments: history.transcript.segments(),
                };
                let draft = Box::new(inputs.answer_envelope_draft(
                    &route,
                    planned.input_receipts.iter().chain(&output_receipts),
                )?);
                slot.insert(GateApprovedAnswer { draft, output_receipts })
            }
        };
        history.withhold_remaining_text();
        while let Some(progress) = &progress
            && let Ok(permit) = progress.reserve().await
            && let Some(chunk) = history.withheld.pop_front()
        {
            permit.send(GenerationProgress::Chunk(chunk));
        }
        let create = |reply| EnvelopeMsg::Create {
            draft: approved.draft.clone(),
            charge: Some(charge.clone()),
            reply,
        };
        let sealed = self.envelope.call(step_deadline(), create).await.map_err(map_call_error)?;
        let envelope = sealed.map_err(|error| match error {
            SealError::Invalid(reason) => InferenceError::Failed(reason),
            SealError::Unavailable(reason) => InferenceError::Unavailable(reason),
            SealError::Full(reason) => InferenceError::DiskFull(reason),
        })?;
        Ok(SignedAnswer {
            salt: request.salt,
            requested_tier: request.tier,
            tier,
            is_degraded,
            attempts: take(&mut history.attempts),
            fallbacks: planned.route.fallbacks(),
            // The record has these once it has ended.
            times: PhaseTimes::default(),
            tokens_per_second: None,
            cache_miss: None,
            omitted_images: history.omitted_images,
            hit_lowered_limit: request.is_max_tokens_lowered
                && generated.completion_tokens >= request.max_tokens,
            generated: job.generated.take().ok_or(InferenceError::Cancelled)?.1,
            elapsed: planned.started_at.elapsed(),
            envelope,
            receipts: planned
                .input_receipts
                .drain(..)
                .chain(approved.output_receipts.drain(..))
                .collect(),
            request_id: request_id.clone(),
        })
    }

    /// Signs a record that the gates refused an answer, and charges the client for it. The answer stays refused if
    /// signing fails.
    async fn create_refusal_envelope(
        &self,
        draft: Result<EnvelopeDraft, InferenceError>,
        usage_charge: &PendingUsageCharge,
        deadline: Deadline,
    ) -> Option<EnvelopeId> {
        let draft = Box::new(draft.ok()?);
        let create = |reply| EnvelopeMsg::Create {
            draft: draft.clone(),
            charge: Some(Box::new(usage_charge.clone())),
            reply,
        };
        Some(self.envelope.call(deadline, create).await.ok()?.ok()?.summary.id)
    }

    /// Appends to `reason` the models that could serve the request, if there are any.
    async fn append_model_suggestions(
        &self,
        request: &InferenceRequest,
        reason: String,
        client: ClientIdentity,
        deadline: Deadline,
    ) -> String {
        // For a forced tool call, being trained for tool calling is not sufficient.
        let has_optional_tools = request.tools.as_ref().is_some_and(|tools| !tools.must_call);
        let (has_images, is_decision) =
            (request.has_images(), request.kind() == InferenceRequestKind::Decision);
        if !has_optional_tools && !has_images && !is_decision {
            return reason;
        }
        let mut models = self.model_lists.refresh(deadline).await.concat();
        self.accounts.retain_allowed_models(client, &mut models);
        let capable = models.into_iter().filter(|it| {
            (!has_optional_tools || it.supports_tools)
                && (!has_images || it.supports_images)
                && (!is_decision || it.request_kinds.contains(&InferenceRequestKind::Decision))
        });
        let capable: Vec<_> = capable.map(|it| it.name).collect();
        if capable.is_empty() {
            reason
        } else {
            format!("{reason}. Available models that support it: {}", capable.join(", "))
        }
    }

    /// Runs the gates of `profile` on each named text in `contents`. Returns the verdicts by name, and whether a
    /// moderation model is configured. If a gate refuses, the error names the text and includes `refusal_hint`.
    async fn run_gates(
        &self,
        profile: GateProfile,
        contents: Vec<(&'static str, GateInput)>,
        refusal_hint: &str,
        caller: (&InferenceRequest, &TokenBudgetHold),
        deadline: Deadline,
    ) -> Result<(Vec<(&'static str, GateCheckReceipt)>, bool), InferenceError> {
        let (names, inputs): (Vec<_>, Vec<_>) = contents.into_iter().unzip();
        let result =
            self.gates.check(deadline.capped_to_timeout(STEP_TIMEOUT), profile, inputs).await;
        let GateBatchResult { constitution, receipts } = result.map_err(map_call_error)?;
        let moderation = constitution.document().meaning.as_ref();
        let mut receipts: Vec<_> = names.into_iter().zip(receipts).collect();
        if let Some(settings) = moderation
            && receipts.iter().all(|(_, receipt)| receipt.passed())
        {
            Box::pin(self.run_moderation_gate(
                settings,
                &mut receipts,
                refusal_hint,
                caller,
                deadline,
            ))
            .await?;
        }
        let Some((name, refusal)) = receipts.iter().find(|(_, receipt)| !receipt.passed()) else {
            return Ok((receipts, moderation.is_some()));
        };
        let content = match *name {
            "input" => "the prompt",
            "system" => "the system prompt",
            "suffix" => "the suffix",
            "prefix" => "the beginning of the answer",
            "history" => "the conversation history",
            "tools" => "the tool definitions",
            "calls" => "a tool call",
            "tool_results" => "a tool result",
            "other_input" => "a field of the request",
            "other_output" => "a field of the answer",
            "thoughts" => "the model's reasoning",
            _ => "the answer",
        };
        let reason = refusal.rejection_reason().unwrap_or_else(|| "no gate gave a verdict".into());
        Err(InferenceError::Refused {
            code: refusal.rejection_code().unwrap_or(RejectCode::RejectInternal),
            reason: format!(
                "the gates refused {content}: {reason}.{refusal_hint} {REFUSAL_ADVICE}"
            ),
            receipt: Box::new(refusal.to_json()),
        })
    }
}

/// Hint appended to the error message when a content check (gate) refuses a text.
const REFUSAL_ADVICE: &str =
    "Do not retry this request. Rephrase it, or change what the constitution allows";

/// Additional advice for a refused answer whose text was already streamed.
const DISCARD_ADVICE: &str = " Discard the text streamed so far: it is not signed.";

/// Removes internal addresses and file paths from an error unless the client is the node's owner. The full error is
/// logged.
fn redact_error_for_client(
    error: InferenceError,
    request_id: &str,
    client: ClientIdentity,
    accounts: &ClientAccounts,
) -> InferenceError {
    if !client.is_api_key_or_federation_peer() {
        return error;
    }
    let redacted =
        error.clone().without_internal_details(accounts.allowed_models(client).as_deref());
    if redacted != error {
        warn!(actor = NAME, request_id, %error, "request failed");
    }
    redacted
}

/// Maps a failed call to a local actor to the error that the caller sees.
fn map_call_error(error: CallError) -> InferenceError {
    match error {
        CallError::Busy { .. } => InferenceError::Busy { wait: attempt::BUSY_RETRY_AFTER },
        CallError::Timeout { .. } => InferenceError::Timeout,
        CallError::Down { .. } => InferenceError::Unavailable(error.to_string()),
    }
}
