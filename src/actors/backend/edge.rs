//! Backend actor for local models. Each model runs in its own process: llama.cpp's server if installed, otherwise the
//! built-in engine. Both are in `bizra_backends::edge`.

mod cache;
mod history;
mod operations;
mod settings;

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use bizra_backends::edge::checker::ModelProvenanceChecker;
use bizra_backends::edge::scanner::{EngineProcessPurpose, ScannedModel};
use bizra_backends::edge::scheduler::{Ticket, exit_reason_after};
use bizra_config::Config;
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::check::{ClaimedAnswer, ModelCheckEvidence};
use bizra_domain::inference::continuation::{AnswerPrefix, ModelAndEngineId};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::tokenizer::{TokenizerRequest, TokenizerResponse};
use bizra_domain::inference::tools::StructuredOutputFormat;
use bizra_domain::inference::{
    AnswerChunk, BackendError, EngineUsage, GenerationResult, InferenceRequest, ModelInfo,
    ModelMemoryFootprint, Tier, TimeoutStage,
};
use bizra_domain::request_record::{Observer, Phase, RequestEvent, Wait};
use bizra_engine::demo::DEMO_NOTE;
use bizra_engine::generate::GenerateLimits;
use bizra_engine::inspect::ModelHeaderInfo;
use bizra_engine::model::ModelSource;
use bizra_models::scanner::ModelScanner;
use bizra_models::tuning::SpeculativeDecodingAllowlist;
use bizra_os::program::was_killed_from_outside;
use bizra_os::{clock, machine};
use jiff::Timestamp;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout_at};
use tracing::{debug, info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext, ChildProcesses};
use crate::actors::backend::edge::cache::{
    EdgeSharedState, LoadedModel, ModelCache, ModelLease, ModelLoadStatus, OWNER,
};
use crate::actors::backend::edge::settings::{EdgeSettings, llama_cpp_settings_for_model};
use crate::actors::backend::partial::{BUFFERED_TOKENS_MAX, PartialAnswer};
use crate::actors::backend::{
    AnswerInterruption, continuation_unsupported_error, run_generation_and_reply,
    send_started_chunk, unsupported_request_error,
};
use crate::messages::addr::Deadline;
use crate::messages::backend::{BackendMsg, ConversationsToErase, QueueLoad, QueueTimeSender};
use crate::messages::event::EventBus;
use crate::metrics::{Metrics, PromptCacheMeter};

/// Actor name in the supervision tree.
pub const NAME: &str = "edge";

/// Backend actor for the models that the node runs itself. Engine processes are killed when the actor restarts, and
/// started again on demand.
#[derive(Clone, Debug)]
pub struct EdgeBackend {
    shared: Arc<EdgeSharedState>,
    events: Option<EventBus>,
    meter: PromptCacheMeter,
}

/// State of the backend that runs this node's own models, rebuilt on restart. Dropping it kills the engine processes.
#[derive(Debug)]
pub struct EdgeBackendActorState(Arc<ModelCache>);

impl Drop for EdgeBackendActorState {
    fn drop(&mut self) {
        self.0.kill_engines_and_tasks();
    }
}

impl EdgeBackend {
    /// Creates a backend for the models in `config`, those in its data directory, and the embedding model in the directory
    /// `encoder_dir`.
    pub fn from_config(
        config: &Config,
        encoder_dir: Option<PathBuf>,
        limits: GenerateLimits,
    ) -> Self {
        let (data_dir, store) = (config.node.data_dir.clone(), config.store.clone());
        let (queued_max, config) = (config.inference.queue.waiting_max, &config.inference.edge);
        let available_bytes =
            machine::detect_resources().memory_available().unwrap_or(MEMORY_BYTES_FALLBACK);
        let ram_bytes = match config.memory_bytes {
            // Leave a quarter for per-request KV caches and the rest of the system.
            0 => available_bytes / 4 * 3,
            bytes => bytes,
        };
        debug!(actor = NAME, memory_bytes = ram_bytes, "model memory budget");
        let configured_sources =
            config.model.iter().chain(&config.models).cloned().map(ModelSource::Path).collect();
        let scanner = ModelScanner::new(configured_sources, Some(data_dir.clone()))
            .with_embedding_model_dir(encoder_dir);
        let speculation_allowlist = SpeculativeDecodingAllowlist::read(&data_dir);
        let settings = EdgeSettings {
            config: config.clone(),
            ram_bytes,
            available_bytes,
            store,
            queued_max,
            limits,
            speculation_allowlist,
        };
        let shared = Arc::new(EdgeSharedState::new(scanner, data_dir, settings));
        Self { shared, events: None, meter: PromptCacheMeter::default() }
    }

    /// Publishes engine failures and restarts to `events` as actor events, and the prompt cache's use to `metrics`.
    #[must_use]
    pub fn with_observers(self, events: &EventBus, metrics: &Metrics) -> Self {
        Self { events: Some(events.clone()), meter: metrics.prompt_cache_meter(), ..self }
    }

    /// Applies the per-model settings of `config`. A model whose engine they concern is loaded anew once its running
    /// requests have finished.
    pub fn set_model_settings(&self, config: &bizra_config::EdgeConfig) {
        self.shared.config.set(config.clone());
    }

    /// Subscribes to the load of the backend's queue.
    pub fn subscribe_to_load(&self) -> QueueLoad {
        QueueLoad {
            parallel: self.shared.parallel.subscribe(),
            queued: self.shared.queued.subscribe(),
        }
    }
}

/// Reports a request's position whenever it waits, also after a pause. Never returns.
async fn report_positions(ticket: &Ticket, observer: &Observer) -> std::convert::Infallible {
    sleep(FIRST_POSITION_DELAY).await;
    loop {
        if let Some(ahead) = ticket.position() {
            observer.report(RequestEvent::Waiting(Wait::Queue(ahead)));
        }
        sleep(POSITION_INTERVAL).await;
    }
}

/// Tells the router and the client when a request first runs.
struct QueueReporter<'r> {
    queue: Option<QueueTimeSender>,
    chunks: Option<&'r mpsc::Sender<AnswerChunk>>,
    submitted_at: Instant,
    /// Time until the request first ran.
    waited: OnceLock<Duration>,
}

impl QueueReporter<'_> {
    /// Reports that the request runs, unless it has run before. If the client is gone, the call is cancelled anyway.
    async fn report_start(&self, model: &str, request: &InferenceRequest) {
        let waited = self.submitted_at.elapsed();
        if self.waited.set(waited).is_ok() {
            self.queue.iter().for_each(|it| _ = it.send_replace(Some(waited)));
            let _ = send_started_chunk(model, request, self.chunks).await;
        }
    }
}

impl ModelCache {
    async fn generate(
        self: Arc<Self>,
        mut request: InferenceRequest,
        chunks: Option<mpsc::Sender<AnswerChunk>>,
        queue: Option<QueueTimeSender>,
        deadline: Deadline,
    ) -> Result<GenerationResult, BackendError> {
        // Reject unknown models before waiting for a free slot.
        let mut scanned = self.find_model_or_default(request.model.as_deref()).await?;
        let (has_tools, has_images) = (request.tools.is_some(), request.has_images());
        let is_decision = request.kind() == InferenceRequestKind::Decision;
        let is_capable = |scanned: &ScannedModel| {
            (!has_tools || supports_tools(scanned))
                && (!has_images || scanned.projector.is_some())
                && scanned.supports(request.kind())
        };
        if request.model.is_none() && !is_capable(&scanned) {
            // No model was requested, so pick one that has the required capabilities.
            let models = self.list().await.into_iter().map(|(other, _)| other);
            let mut capable = models.filter(|it| {
                (it.llama_settings.is_some() || !has_tools && it.fingerprint.is_some())
                    && is_capable(it)
            });
            scanned = capable.next().unwrap_or(scanned);
        }
        if !scanned.supports(request.kind()) {
            return Err(unsupported_request_error(&scanned.name, request.kind()));
        }
        if let (Task::Infill { prompt, suffix }, Ok(Some([fim_prefix, fim_suffix, fim_middle]))) =
            (&*request.task, scanned.header.as_ref().map(|it| &it.infill_tokens))
        {
            let text = format!("{fim_prefix}{prompt}{fim_suffix}{suffix}{fim_middle}");
            request.task = Arc::new(Task::Completion(text));
        }
        // No model defaults for peer requests: the peer verifies the answer against the parameters that it sent.
        let sampling = self
            .settings()
            .apply_sampling_defaults(&scanned, &request.sampling)
            .filter(|_| !request.is_from_peer && !request.kind().is_embedding_or_rerank());
        request.sampling = sampling.unwrap_or(request.sampling);
        if !request.kind().is_embedding_or_rerank() && !is_decision {
            request.sampling = request.sampling.with_engine_defaults();
        }
        scanned.purpose = self.select_engine(&scanned, Some(&request)).await;
        check_capabilities(&request, &scanned)?;
        let lease = self.lease(&scanned, Some(&request))?;
        let (chunks, submitted_at) = (chunks.as_ref(), Instant::now());
        let reporter = QueueReporter { queue, chunks, submitted_at, waited: OnceLock::new() };
        let mut generated = tokio::select! {
            biased;
            generated = self.run_to_end(&request, &scanned, &lease, &reporter, deadline) => generated?,
            never = report_positions(&lease.ticket, &request.observer) => match never {},
        };
        let waited = reporter.waited.get().copied().unwrap_or_default();
        generated.duration = generated.duration.saturating_sub(waited);
        generated.time_to_first_token = generated.time_to_first_token.saturating_sub(waited);
        generated.sampling = Some(Box::new(request.sampling.clone()));
        lease.record_answer_duration(generated.duration);
        Ok(generated)
    }

    /// Runs a request whenever it has its turn, until its answer is complete. Restarts an engine that exits.
    async fn run_to_end(
        self: &Arc<Self>,
        request: &InferenceRequest,
        scanned: &ScannedModel,
        lease: &ModelLease,
        reporter: &QueueReporter<'_>,
        deadline: Deadline,
    ) -> Result<GenerationResult, BackendError> {
        let (mut crash_score, arrived_at) = (0, Timestamp::now());
        let mut partial = PartialAnswer::new(
            request,
            reporter.chunks,
            reporter.submitted_at,
            BUFFERED_TOKENS_MAX,
        );
        let timed_out =
            || BackendError::Timeout { backend: NAME.to_owned(), stage: TimeoutStage::Total };
        let mut last_model: Option<LoadedModel> = None;
        loop {
            let acquired = self.acquire(lease, scanned, request.load.keep_alive, &request.observer);
            let model = match timeout_at(deadline.instant(), acquired).await {
                Ok(model) => model?,
                // The next step sees the deadline too, and returns the text so far.
                Err(_) => last_model.clone().ok_or_else(timed_out)?,
            };
            if last_model.replace(model.clone()).is_some_and(|it| it.digest != model.digest) {
                let reason = format!("the file of {} was replaced during the answer", scanned.name);
                return Err(BackendError::Unavailable(reason));
            }
            let LoadedModel { engine, digest, converted_from } = model;
            let process = &engine.process;
            let (model_digest, build) = (Some(digest), Some(process.build_id().to_owned()));
            let producer =
                ModelAndEngineId { model: scanned.name.clone(), model_digest, engine: build };
            let can_resume_from_prefix = |request: &InferenceRequest, prefix: &AnswerPrefix| {
                process.can_resume_from_prefix(request, prefix)
            };
            let received = match partial
                .build_continuation_request(producer.clone(), can_resume_from_prefix)
            {
                Ok(next_request) => {
                    let answer = async {
                        let prepared =
                            Arc::clone(process).prepare(&next_request, arrived_at).await?;
                        let start = lease
                            .ticket
                            .wait_for_slot(&engine, &prepared, &request.observer)
                            .await?;
                        request.observer.enter(Phase::Prefill);
                        reporter.report_start(&scanned.name, request).await;
                        lease.ticket.run(&engine, prepared, start).await
                    };
                    partial.receive_and_forward_chunks(answer, &scanned.name, deadline).await
                }
                Err(interruption) => Err(interruption),
            };
            let error = match received {
                Ok(received) => {
                    let ModelAndEngineId { model, model_digest, engine } = producer;
                    let generated =
                        received.into_generation_result(request, model, model_digest, engine);
                    let names = request.extra.values().keys();
                    let carried_parameters =
                        names.filter(|it| process.takes_extra_parameter(it)).cloned().collect();
                    return Ok(GenerationResult {
                        converted_from,
                        carried_parameters,
                        ..generated
                    });
                }
                Err(AnswerInterruption::Cancelled) => return Err(BackendError::Cancelled),
                Err(AnswerInterruption::TimedOut) => return Err(timed_out()),
                Err(AnswerInterruption::Server(ServerError::Paused)) => {
                    debug!(actor = NAME, model = scanned.name, "request paused");
                    continue;
                }
                Err(AnswerInterruption::Server(ServerError::CannotContinue(_)))
                    if partial.try_fall_back_to_regeneration() =>
                {
                    continue;
                }
                Err(AnswerInterruption::Server(error)) => error,
            };
            if error == ServerError::Preempted {
                info!(actor = NAME, model = scanned.name, "the engine ran out of KV cache");
                if !partial.try_consume_preemption_retry() {
                    return Err(BackendError::Busy { backend: NAME.to_owned() });
                }
                continue;
            }
            if request.kind() == InferenceRequestKind::Decision
                && matches!(error, ServerError::Rejected { status: 404, .. })
            {
                let build = process.build_id();
                let reason = format!(
                    "{build} does not support typed questions (decision requests); install a newer build"
                );
                return Err(BackendError::Unsupported { field: "questions", reason });
            }
            if let Some(error) = as_client_error(&error) {
                return Err(error);
            }
            if matches!(error, ServerError::ResponseTimeout(_) | ServerError::Stalled(_)) {
                warn!(actor = NAME, model = scanned.name, %error, "engine is stuck; restarting it");
            }
            let Some(exit_reason) = exit_reason_after(&**process, &error).await else {
                return Err(BackendError::Failed {
                    backend: NAME.into(),
                    reason: error.to_string(),
                });
            };
            // A request that crashes an engine usually does so before its first token, so such a crash counts double.
            let is_suspect = !partial.has_first_token() && !was_killed_from_outside(&exit_reason);
            crash_score += if is_suspect { 2 } else { 1 };
            // The router resumes an answer that was already partly streamed, here or on another backend.
            if crash_score >= CRASH_SCORE_MAX || partial.has_streamed() {
                let reason = format!("the engine of {} exited: {exit_reason}", scanned.name);
                return Err(BackendError::Unavailable(reason));
            }
            request.record_attempt(
                NAME,
                "crashed",
                Some(&format_args!("the engine exited: {exit_reason}")),
            );
            partial.discard_generated_text();
        }
    }

    async fn run_tokenizer(
        self: Arc<Self>,
        model: &str,
        request: &TokenizerRequest,
    ) -> Result<TokenizerResponse, BackendError> {
        let mut scanned = self.find_model_or_default(Some(model)).await?;
        scanned.purpose = self.select_engine(&scanned, None).await;
        let lease = self.lease(&scanned, None)?;
        let engine = self.acquire(&lease, &scanned, None, &Observer::default()).await?.engine;
        engine.process.run_tokenizer(request).await.map_err(|error| {
            as_client_error(&error).unwrap_or_else(|| BackendError::Unavailable(error.to_string()))
        })
    }

    /// Tests whether another member's answer came from the model with digest `model_digest`, by running that model in a
    /// temporary engine process.
    async fn spot_check_claimed_answer(
        self: &Arc<Self>,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        model: &str,
        model_digest: &str,
    ) -> Result<ModelCheckEvidence, String> {
        let found = self.find_by_digest(model, model_digest).await;
        let ScannedModel { source, header, llama_settings, .. } =
            found.ok_or("this node does not have the model")?;
        let header = header?;
        if machine::detect_resources()
            .memory_available()
            .is_some_and(|free| free / 2 < header.weights_bytes)
        {
            return Err(
                "not enough free memory to load the model for verifying a peer's answer".to_owned()
            );
        }
        let mut checker =
            ModelProvenanceChecker::new(source, header, llama_settings.as_deref().cloned());
        Box::pin(checker.check(request, answer, Timestamp::now())).await
    }

    fn model_info(&self, model: ScannedModel, load_status: ModelLoadStatus) -> ModelInfo {
        let is_demo = matches!(model.source, ModelSource::Embedded { .. });
        let has_server = model.llama_settings.is_some();
        let (supports_tools, supports_images) =
            (has_server && supports_tools(&model), model.projector.is_some());
        let (header, settings) = (model.header.clone().ok(), self.settings());
        let mut request_kinds =
            header.as_ref().map(ModelHeaderInfo::supported_request_kinds).unwrap_or_default();
        request_kinds.retain(|kind| has_server || *kind != InferenceRequestKind::Decision);
        let bytes =
            header.as_ref().map_or(0, |header| settings.loaded_model_memory_bytes(&model, header));
        let (expires_in, context, usage) = match load_status {
            ModelLoadStatus::Loaded { expires_in, context_tokens, usage } => {
                (expires_in, context_tokens, usage)
            }
            _ => (None, None, None),
        };
        let footprint = ModelMemoryFootprint {
            engine: usage.map(|it| EngineUsage {
                slots: it.slots,
                running: it.running,
                kv_capacity_tokens: it.capacity,
                kv_running_tokens: it.running_tokens,
                kv_idle_tokens: it.idle_tokens,
                gpu_total_bytes: settings.memory_budget(&model).gpu_bytes,
            }),
            file_bytes: model.fingerprint.map_or(bytes, |stamp| stamp.total_bytes()),
            bytes,
            gpu_bytes: settings.memory_budget(&model).bytes_on_gpu(bytes),
            expires_ms: expires_in
                .map(|expires_in| clock::now_unsigned_ms() + expires_in.as_millis() as u64),
        };
        let no_chat_reason = header.as_ref().and_then(|header| header.no_chat_reason.clone());
        let context = context.or(header.as_ref().map(|it| settings.context_tokens(&model, it)));
        ModelInfo {
            backend_parallel: None,
            name: model.name,
            aliases: model.aliases,
            tier: Tier::Edge,
            backend: NAME.to_owned(),
            parameters: header.as_ref().and_then(|header| header.parameters),
            quantization: header.and_then(|header| header.quantization),
            context_length: context,
            is_available: !matches!(load_status, ModelLoadStatus::Unusable(_)),
            is_loaded: matches!(load_status, ModelLoadStatus::Loaded { .. }),
            supports_tools,
            supports_images,
            request_kinds,
            footprint,
            is_external: false,
            is_demo,
            last_seen_ms: clock::now_unsigned_ms(),
            note: match load_status {
                ModelLoadStatus::Unusable(reason) => Some(reason),
                ModelLoadStatus::Loading => Some("model is loading".into()),
                _ if is_demo => Some(DEMO_NOTE.to_owned()),
                _ => no_chat_reason
                    .map(|reason| format!("supports text completion only, not chat: {reason}")),
            },
        }
    }
}

/// Checks that the model and its engine support everything that the request needs.
fn check_capabilities(
    request: &InferenceRequest,
    scanned_model: &ScannedModel,
) -> Result<(), BackendError> {
    let has_optional_tools = request.tools.as_ref().is_some_and(|tools| !tools.must_call);
    let has_grammar = matches!(request.format.as_deref(), Some(StructuredOutputFormat::Grammar(_)));
    let has_server = llama_cpp_settings_for_model(scanned_model).is_some();

    let needs_llama_cpp =
        scanned_model.header.as_ref().is_ok_and(|header| header.needs_server.is_some());
    let (field, reason) = if request.kind() == InferenceRequestKind::Decision && !has_server {
        (
            "questions",
            "the built-in engine does not support typed questions; run bizra engine install",
        )
    } else if scanned_model.purpose == EngineProcessPurpose::BuiltIn && needs_llama_cpp {
        (
            "echo",
            "this model requires llama.cpp, which does not return prompt logprobs (echo); choose a model of \
                 the architecture llama, qwen2 or qwen3",
        )
    } else if request.has_images() && !(has_server && scanned_model.projector.is_some()) {
        (
            "images",
            "image input requires llama.cpp and the model's projector, an mmproj*.gguf file \
                 next to the model",
        )
    } else if has_grammar && !has_server {
        (
            "grammar",
            "the built-in engine does not support grammars, only JSON schemas; run bizra engine install",
        )
    } else if has_optional_tools && !supports_tools(scanned_model) {
        (
            "tools",
            "the chat template does not support tools, so only forced tool calls work (tool_choice); \
                 choose a model trained for tool calling, such as Qwen 3, Llama 3.1 or gpt-oss",
        )
    } else if has_optional_tools && !has_server {
        (
            "tools",
            "the built-in engine supports only forced tool calls (tool_choice); run bizra engine install",
        )
    } else {
        return Ok(());
    };
    Err(BackendError::Unsupported { field, reason: format!("{}: {reason}", scanned_model.name) })
}

/// Whether the model's chat template supports tool calling.
fn supports_tools(scanned_model: &ScannedModel) -> bool {
    scanned_model.header.as_ref().is_ok_and(|header| header.supports_tools)
}

/// Limit on retrying a request after engine crashes, in points. A crash before the request's first token counts 2,
/// since the request probably caused it; a later crash, or a kill from outside, counts 1.
const CRASH_SCORE_MAX: u32 = 4;

/// Time after which a waiting request is first told its position. Most requests have their turn before that.
const FIRST_POSITION_DELAY: Duration = Duration::from_millis(100);

/// Interval at which a waiting request is told its position.
const POSITION_INTERVAL: Duration = Duration::from_secs(1);

/// Maps errors caused by the request itself, which would occur on any engine. Returns `None` for other errors.
fn as_client_error(error: &ServerError) -> Option<BackendError> {
    match error {
        ServerError::TooLong { tokens, context } => {
            Some(BackendError::TooLong { tokens: *tokens, context: *context })
        }
        ServerError::Rejected { status, reason } => {
            let (status, reason) = (*status, reason.clone());
            Some(BackendError::Rejected { backend: NAME.to_owned(), status, reason })
        }
        ServerError::CannotContinue(_) => Some(continuation_unsupported_error(error)),
        _ => None,
    }
}

/// Available memory in bytes if the OS does not report it: enough for a small model.
const MEMORY_BYTES_FALLBACK: u64 = 3 << 30;

impl Actor for EdgeBackend {
    type Msg = BackendMsg;
    type State = EdgeBackendActorState;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<EdgeBackendActorState, ActorError> {
        let Self { shared, events, meter } = self.clone();
        Ok(EdgeBackendActorState(ModelCache::open(shared, events, meter)))
    }

    async fn stop(&self, state: &mut EdgeBackendActorState, is_supervisor_requested: bool) {
        if is_supervisor_requested {
            state.0.save_conversations().await;
        }
    }

    fn child_processes(state: &EdgeBackendActorState) -> Option<Arc<dyn ChildProcesses>> {
        Some(state.0.clone())
    }

    async fn handle(
        &self,
        message: BackendMsg,
        context: ActorMessageContext,
        EdgeBackendActorState(cache): &mut EdgeBackendActorState,
    ) -> Result<(), ActorError> {
        let cache = Arc::clone(cache);
        match message {
            BackendMsg::Models { reply } => context.spawn_reply(reply, async move {
                let models = cache.list().await.into_iter();
                Some(models.map(|(scanned, status)| cache.model_info(scanned, status)).collect())
            }),
            BackendMsg::KeepAlive { model, keep_alive, reply } => {
                let work = Arc::clone(&cache).run_then_hang_if_closed(async move {
                    cache
                        .load_with_keep_alive(
                            cache.find_model_or_default(Some(&model)).await?,
                            keep_alive,
                        )
                        .await
                });
                context.spawn_reply(reply, work);
            }
            BackendMsg::Tokenize { model, request, reply } => {
                let work = Arc::clone(&cache).run_then_hang_if_closed(Box::pin(async move {
                    cache.run_tokenizer(&model, &request).await
                }));
                context.spawn_reply(reply, work);
            }
            BackendMsg::Check { request, answer, model, model_digest, reply } => {
                context.spawn_reply(reply, async move {
                    cache.spot_check_claimed_answer(&request, &answer, &model, &model_digest).await
                });
            }
            BackendMsg::ErasePromptCache { selection, reply } => {
                context.spawn_reply(reply, async move {
                    let account = match &selection {
                        ConversationsToErase::Account(salt) => {
                            Some(salt.as_deref().unwrap_or(OWNER))
                        }
                        ConversationsToErase::All => None,
                    };
                    cache.erase_conversations(account).await
                });
            }
            BackendMsg::Generate { request, chunks, queue, soft_deadline: deadline, reply } => {
                let work = Arc::clone(&cache).generate(*request, chunks.clone(), queue, deadline);
                let (work, reply_deadline) =
                    (cache.run_then_hang_if_closed(Box::pin(work)), context.deadline());
                context.spawn(run_generation_and_reply(NAME, reply, chunks, reply_deadline, work));
            }
        }
        Ok(())
    }
}
