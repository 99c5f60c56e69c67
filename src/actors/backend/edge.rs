//! Backend actor for local models. Each model runs in its own process: llama.cpp's server if installed, otherwise the
//! built-in engine. Both are in `bizra_backends::edge`.

mod cache;
mod history;
mod settings;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bizra_backends::edge::catalogue::{EngineProcessPurpose, ModelScanner, ScannedModel};
use bizra_backends::edge::checker::AnswerChecker;
use bizra_backends::models::tuning::SpeculativeDecodingAllowlist;
use bizra_config::{EdgeConfig, EngineSelection};
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::check::{ClaimedAnswer, ModelCheckEvidence};
use bizra_domain::inference::continuation::{AnswerPrefix, ModelAndEngineId};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::tools::StructuredOutputFormat;
use bizra_domain::inference::{
    AnswerChunk, BackendError, GenerationResult, InferenceRequest, ModelInfo, ModelMemoryFootprint,
    Tier, TimeoutStage,
};
use bizra_engine::demo::DEMO_NOTE;
use bizra_engine::generate::GenerateLimits;
use bizra_engine::model::ModelSource;
use bizra_engine::peek::ModelHeaderInfo;
use bizra_os::{clock, machine};
use jiff::Timestamp;
use tokio::sync::{mpsc, watch};
use tracing::{debug, info, warn};

use crate::actor::{Actor, ActorError, ActorMessageContext, ChildProcesses};
use crate::actors::backend::edge::cache::{
    EdgeSettingsAndMetadataCache, LoadedModel, ModelCache, ModelLoadStatus,
};
use crate::actors::backend::edge::settings::{EdgeSettings, llama_cpp_settings_for_model};
use crate::actors::backend::partial::{HELD_TOKENS_MAX, PartialAnswer};
use crate::actors::backend::{
    AnswerInterruption, continuation_unsupported_error, run_generation_and_reply,
    send_started_chunk, unsupported_request_error,
};
use crate::messages::addr::Deadline;
use crate::messages::backend::BackendMsg;
use crate::messages::event::EventBus;

/// Actor name in the supervision tree.
pub const NAME: &str = "edge";

/// Backend actor for the models that the node runs itself. Engine processes are killed when the actor restarts, and
/// started again on demand.
#[derive(Clone, Debug)]
pub struct EdgeBackend {
    files: Arc<EdgeSettingsAndMetadataCache>,
    events: Option<EventBus>,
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
    /// Creates a backend for the models in `config`, those in `data_dir`, and the embedding model in the directory
    /// `encoder_dir`.
    pub fn from_config(
        config: &EdgeConfig,
        data_dir: Option<PathBuf>,
        encoder_dir: Option<PathBuf>,
        limits: GenerateLimits,
    ) -> Self {
        let ram_bytes = match config.memory_bytes {
            // Leave a quarter for per-request KV caches and the rest of the system.
            0 => machine::detect_resources()
                .memory_available()
                .map_or(MEMORY_BYTES_FALLBACK, |bytes| bytes / 4 * 3),
            bytes => bytes,
        };
        debug!(actor = NAME, memory_bytes = ram_bytes, "model memory budget");
        let named =
            config.model.iter().chain(&config.models).cloned().map(ModelSource::Path).collect();
        let catalogue =
            ModelScanner::new(named, data_dir.clone()).with_embedding_model_dir(encoder_dir);
        let tuning =
            data_dir.as_deref().map(SpeculativeDecodingAllowlist::read).unwrap_or_default();
        let settings = EdgeSettings { config: config.clone(), ram_bytes, limits, tuning };
        Self {
            files: Arc::new(EdgeSettingsAndMetadataCache::new(catalogue, data_dir, settings)),
            events: None,
        }
    }

    /// Creates a backend that runs the GGUF file at `path`, or the embedded model, on the built-in engine without a
    /// memory limit. At most `parallel` requests run concurrently; the rest are queued.
    pub fn new(path: Option<&Path>, parallel: usize, limits: GenerateLimits) -> Self {
        let config = EdgeConfig {
            model: path.map(Path::to_owned),
            engine: EngineSelection::BuiltIn,
            memory_bytes: u64::MAX,
            parallel,
            ..EdgeConfig::default()
        };
        Self::from_config(&config, None, None, limits)
    }

    /// Publishes engine failures and restarts to `events` as actor events.
    #[must_use]
    pub fn with_event_bus(self, events: &EventBus) -> Self {
        Self { events: Some(events.clone()), ..self }
    }

    /// Subscribes to the maximum number of concurrent requests, which grows if llama.cpp is installed at runtime.
    pub fn subscribe_concurrency_limit(&self) -> watch::Receiver<usize> {
        self.files.parallel.subscribe()
    }
}

impl ModelCache {
    async fn generate(
        self: Arc<Self>,
        mut request: InferenceRequest,
        chunks: Option<mpsc::Sender<AnswerChunk>>,
        deadline: Deadline,
    ) -> Result<GenerationResult, BackendError> {
        let began = Instant::now();
        // Reject unknown models before waiting for a free slot.
        let mut seen = self.find_model_or_default(request.model.as_deref()).await?;
        let (has_tools, has_images) = (request.tools.is_some(), request.has_images());
        let is_decision = request.form == InferenceRequestKind::Decision;
        let is_able = |seen: &ScannedModel| {
            (!has_tools || supports_tools(seen))
                && (!has_images || seen.projector.is_some())
                && seen.supports(request.form)
        };
        if request.model.is_none() && !is_able(&seen) {
            // No model was requested, so pick one that has the required capabilities.
            let listed = self.list().await.into_iter().map(|(other, _)| other);
            let mut able = listed.filter(|it| {
                (it.server.is_some() || !has_tools && it.stamp.is_some()) && is_able(it)
            });
            seen = able.next().unwrap_or(seen);
        }
        if !seen.supports(request.form) {
            return Err(unsupported_request_error(&seen.name, request.form));
        }
        if let (Some(suffix), Ok(Some([before, after, middle]))) =
            (request.suffix.take(), seen.header.as_ref().map(|it| &it.infill_tokens))
        {
            (request.prompt, request.form) = (
                format!("{before}{}{after}{suffix}{middle}", request.prompt),
                InferenceRequestKind::Completion,
            );
        }
        // No model defaults for peer requests: the peer verifies the answer against the parameters that it sent.
        let sampling = self
            .settings()
            .apply_sampling_defaults(&seen, &request.sampling)
            .filter(|_| !request.is_from_peer && !request.form.is_embedding_or_rerank());
        request.sampling = sampling.unwrap_or(request.sampling);
        if !request.form.is_embedding_or_rerank() && !is_decision {
            request.sampling = request.sampling.with_engine_defaults();
        }
        seen.role = self.select_engine_for_request(&seen, &request).await;
        check_capabilities(&request, &seen)?;
        // Encoders run in separate processes, and pattern memory must not wait behind a long generation.
        let places = if request.form.is_embedding_or_rerank() {
            &self.task_slots
        } else {
            &self.generation_slots
        };
        let place = places.acquire().await;
        let _place = place.map_err(|_| BackendError::Cancelled)?;
        send_started_chunk(&seen.name, &request, chunks.as_ref()).await?;
        let (mut suspicion, arrival) = (0, Timestamp::now());
        let mut partial = PartialAnswer::new(&request, chunks.as_ref(), began, HELD_TOKENS_MAX);
        let mut generated = loop {
            let lease = self.acquire(&seen, request.load.keep_alive).await?;
            let LoadedModel { engine, digest, converted_from } = &lease.model;
            let (model_digest, build) = (Some(digest.clone()), Some(engine.build_id().to_owned()));
            let producer =
                ModelAndEngineId { model: seen.name.clone(), model_digest, engine: build };
            let can_resume_from_prefix = |request: &InferenceRequest, prefix: &AnswerPrefix| {
                engine.can_resume_from_prefix(request, prefix)
            };
            let received = match partial
                .build_request_for_rest_of_answer(producer.clone(), can_resume_from_prefix)
            {
                Ok(next) => {
                    partial
                        .receive_and_forward_chunks(
                            engine.start_generation(&next, arrival),
                            &seen.name,
                            deadline,
                        )
                        .await
                }
                Err(broken) => Err(broken),
            };
            let error = match received {
                Ok(received) => {
                    lease.record_answer_duration(received.duration);
                    let ModelAndEngineId { model, model_digest, engine } = producer;
                    let generated =
                        received.into_generation_result(&request, model, model_digest, engine);
                    break GenerationResult { converted_from: converted_from.clone(), ..generated };
                }
                Err(AnswerInterruption::Cancelled) => return Err(BackendError::Cancelled),
                Err(AnswerInterruption::TimedOut) => {
                    let (backend, stage) = (NAME.to_owned(), TimeoutStage::Total);
                    return Err(BackendError::Timeout { backend, stage });
                }
                Err(AnswerInterruption::Server(ServerError::CannotContinue(_)))
                    if partial.try_fall_back_to_regeneration() =>
                {
                    continue;
                }
                Err(AnswerInterruption::Server(error)) => error,
            };
            if error == ServerError::Preempted {
                info!(actor = NAME, model = seen.name, "KV cache is full; preempting a request");
                if !partial.try_allow_resume_after_kv_cache_full() {
                    return Err(BackendError::Busy { backend: NAME.to_owned() });
                }
                continue;
            }
            if is_decision && matches!(error, ServerError::Rejected { status: 404, .. }) {
                let build = engine.build_id();
                let reason = format!(
                    "{build} does not support typed questions (decision requests); install a newer build"
                );
                return Err(BackendError::Unsupported { field: "questions", reason });
            }
            if let Some(error) = as_client_error(&error) {
                return Err(error);
            }
            if matches!(error, ServerError::Silent(_) | ServerError::Stalled(_)) {
                // A stuck engine would block the next request too.
                warn!(actor = NAME, model = seen.name, %error, "engine is stuck; restarting it");
                engine.process().kill(&error.to_string());
            }
            let is_cut_off = !matches!(
                error,
                ServerError::Refused(_)
                    | ServerError::TurnedAway { .. }
                    | ServerError::Unreadable(_)
            );
            let wait = if is_cut_off { EXIT_TIMEOUT } else { EXIT_TIMEOUT_SHORT };
            let Some(end) = engine.process().wait_for_exit_timeout(wait).await else {
                return Err(BackendError::Failed {
                    backend: NAME.into(),
                    reason: error.to_string(),
                });
            };
            // A request that crashes an engine usually does so before its first token; other requests are bystanders.
            suspicion += if partial.has_first_token() { 1 } else { 2 };
            // The router resumes an answer that was already partly streamed, here or on another backend.
            if suspicion >= CRASH_SCORE_MAX || partial.has_streamed() {
                let reason = format!("the engine of {} exited: {end}", seen.name);
                return Err(BackendError::Unavailable(reason));
            }
            partial.discard_generated_text();
        };
        generated.sampling = Some(Box::new(request.sampling.clone()));
        Ok(generated)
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
        let ScannedModel { source, header, server, .. } =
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
        let mut checker = AnswerChecker::new(source, header, server.as_deref().cloned());
        Box::pin(checker.check(request, answer, Timestamp::now())).await
    }

    fn model_info(&self, model: ScannedModel, load_status: ModelLoadStatus) -> ModelInfo {
        let is_demo = matches!(model.source, ModelSource::Embedded { .. });
        let has_server = model.server.is_some();
        let (calls_tools, reads_images) =
            (has_server && supports_tools(&model), model.projector.is_some());
        let (peek, settings) = (model.header.clone().ok(), self.settings());
        let mut forms =
            peek.as_ref().map(ModelHeaderInfo::supported_request_kinds).unwrap_or_default();
        forms.retain(|form| has_server || *form != InferenceRequestKind::Decision);
        let bytes =
            peek.as_ref().map_or(0, |peek| settings.loaded_model_memory_bytes(&model, peek));
        let left = if let ModelLoadStatus::Loaded(left) = load_status { left } else { None };
        let footprint = ModelMemoryFootprint {
            file_bytes: model.stamp.map_or(bytes, |stamp| stamp.total_bytes()),
            bytes,
            gpu_bytes: settings.memory_budget(&model).bytes_on_gpu(bytes),
            expires_ms: left.map(|left| clock::now_unsigned_ms() + left.as_millis() as u64),
        };
        let no_chat = peek.as_ref().and_then(|peek| peek.no_chat.clone());
        let context = peek.as_ref().map(|peek| settings.context_tokens(&model, peek));
        ModelInfo {
            backend_parallel: None,
            name: model.name,
            aliases: model.aliases,
            tier: Tier::Edge,
            backend: NAME.to_owned(),
            parameters: peek.as_ref().and_then(|peek| peek.parameters),
            quantization: peek.and_then(|peek| peek.quantization),
            context_length: context,
            is_available: !matches!(load_status, ModelLoadStatus::Unusable(_)),
            is_loaded: matches!(load_status, ModelLoadStatus::Loaded(_)),
            calls_tools,
            reads_images,
            forms,
            footprint,
            is_demo,
            last_seen_ms: clock::now_unsigned_ms(),
            note: match load_status {
                ModelLoadStatus::Unusable(reason) => Some(reason),
                ModelLoadStatus::Loading => Some("model is loading".into()),
                _ if is_demo => Some(DEMO_NOTE.to_owned()),
                _ => no_chat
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
    let may_call = request.tools.as_ref().is_some_and(|tools| !tools.must_call);
    let has_grammar = matches!(request.format.as_deref(), Some(StructuredOutputFormat::Grammar(_)));
    let has_server = llama_cpp_settings_for_model(scanned_model).is_some();

    let is_foreign = scanned_model.header.as_ref().is_ok_and(|peek| peek.needs_server.is_some());
    let (field, reason) = if request.form == InferenceRequestKind::Decision && !has_server {
        (
            "questions",
            "the built-in engine does not support typed questions; run bizra engine install",
        )
    } else if scanned_model.role == EngineProcessPurpose::BuiltIn && is_foreign {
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
    } else if may_call && !supports_tools(scanned_model) {
        (
            "tools",
            "the chat template does not support tools, so only forced tool calls work (tool_choice); \
                 choose a model trained for tool calling, such as Qwen 3, Llama 3.1 or gpt-oss",
        )
    } else if may_call && !has_server {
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
    scanned_model.header.as_ref().is_ok_and(|peek| peek.knows_tools)
}

/// Limit on retrying a request after engine crashes, in points. A crash before the request's first token counts 2,
/// since the request probably caused it; a later crash counts 1.
const CRASH_SCORE_MAX: u32 = 4;

/// Timeout for an engine to exit after it was killed or cut off its answer. It has to free gigabytes of memory,
/// possibly on a busy machine.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time to wait for an engine process to exit after it refused a request. Short, because a refusal rarely means a
/// crash.
const EXIT_TIMEOUT_SHORT: Duration = Duration::from_millis(200);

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

/// Model memory budget in bytes if the OS does not report available memory: enough for a small model.
const MEMORY_BYTES_FALLBACK: u64 = 2 << 30;

impl Actor for EdgeBackend {
    type Msg = BackendMsg;
    type State = EdgeBackendActorState;
    const STARTS_INLINE: bool = true;

    async fn start(&self) -> Result<EdgeBackendActorState, ActorError> {
        Ok(EdgeBackendActorState(ModelCache::open(Arc::clone(&self.files), self.events.clone())))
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
                let listed = cache.list().await.into_iter();
                Some(listed.map(|(seen, at)| cache.model_info(seen, at)).collect())
            }),
            BackendMsg::KeepAlive { model, keep_alive, reply } => {
                let work = Arc::clone(&cache).await_and_withhold_result_if_closed(async move {
                    cache
                        .load_with_keep_alive(
                            cache.find_model_or_default(Some(&model)).await?,
                            keep_alive,
                        )
                        .await
                });
                context.spawn_reply(reply, work);
            }
            BackendMsg::Check { request, answer, model, model_digest, reply } => {
                context.spawn_reply(reply, async move {
                    cache.spot_check_claimed_answer(&request, &answer, &model, &model_digest).await
                });
            }
            BackendMsg::Generate { request, pieces, until, reply } => {
                let work = Arc::clone(&cache).generate(*request, pieces.clone(), until);
                let (work, give_up) =
                    (cache.await_and_withhold_result_if_closed(Box::pin(work)), context.deadline());
                context.spawn(run_generation_and_reply(NAME, reply, pieces, give_up, work));
            }
        }
        Ok(())
    }
}
