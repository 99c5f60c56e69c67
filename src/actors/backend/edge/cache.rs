//! Model cache of the edge backend: discovers model files, and loads and unloads models as the scheduler decides.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_backends::edge::built_in::BuiltInEngine;
use bizra_backends::edge::digests::ModelDigests;
use bizra_backends::edge::llama_server::{LlamaServer, LlamaServerError, LlamaServerSettings};
use bizra_backends::edge::process::EngineProcess;
use bizra_backends::edge::scanner::{EngineProcessPurpose, ScannedModel};
use bizra_backends::edge::scheduler::{ScheduledEngine, SharedScheduler, SharedStateStore, Ticket};
use bizra_config::SpeculativeDecoding;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::memory::AGENT_CONTEXT_MIN;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::inference::tools::StructuredOutputFormat;
use bizra_domain::inference::{BackendError, InferenceRequest, KeepAlive, estimate};
use bizra_domain::request_record::{Observer, Phase};
use bizra_engine::demo::{DEMO_MODEL_NAME, DEMO_NOTE};
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::model::ModelSource;
use bizra_gateway::{
    EngineSpec, ExceedsBudget, ModelId, ModelSpec, Scheduler, SlotUsage, Submission,
};
use bizra_models::scanner::ModelScanner;
use bizra_models::tuning::{EngineBreakEvenTable, measure_prefill_and_decode_times};
use bizra_models::{ModelFileLock, ModelStore, lock_model_file};
use tokio::sync::{Notify, SetOnce, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::actor::{ChildProcesses, run_blocking};
use crate::actors::backend::edge::NAME;
use crate::actors::backend::edge::history::EngineProcessHistory;
use crate::actors::backend::edge::settings::{
    EdgeSettings, default_keep_alive, model_settings, unmatched_model_settings_names,
};
use crate::messages::event::EventBus;
use crate::messages::supervisor::ActorInfo;
use crate::metrics::PromptCacheMeter;
use crate::reloadable::Reloadable;
use bizra_config::{EdgeConfig, ModelSettings};

/// Maximum age of the cached list of model files. A change of the model directory or a request for an unknown model
/// triggers an earlier rescan.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum interval between rescans triggered by unknown model names.
const SCAN_INTERVAL_MIN: Duration = Duration::from_millis(200);

/// Backoff before a failed model load is retried: memory may be free by then.
const LOAD_BACKOFF: Duration = Duration::from_secs(10);

/// Backoff before a failed llama.cpp GPU probe is retried.
const PROBE_BACKOFF: Duration = Duration::from_secs(60);

/// Timeout for benchmarking one engine, including its startup.
const BENCHMARK_TIMEOUT: Duration = Duration::from_secs(120);

/// Delay after a restart before the default model is reloaded, so that interrupted requests load their models first.
const RELOAD_DELAY: Duration = Duration::from_secs(1);

/// Time for an unloaded engine to exit and free its memory, before the next model is loaded regardless.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(10);

/// The scheduler's name for the node's owner, who has no cache salt.
pub(super) const OWNER: &str = "owner";

/// Settings and cached metadata (file headers, hashes, GPU probes) of the models that the node runs itself. Kept across
/// actor restarts, since recomputing it is slow; only cached errors are cleared.
#[derive(Debug)]
pub(super) struct EdgeSharedState {
    scanner: ModelScanner,
    pub(super) data_dir: PathBuf,
    settings: EdgeSettings,
    /// Source of the per-model settings.
    pub(super) config: Reloadable<EdgeConfig>,
    /// Launch settings and probed GPUs of the most recently found `llama-server`. The lock is held during the GPU
    /// probe.
    gpu_probe: Mutex<Option<CachedLlamaGpuProbe>>,
    /// Maximum number of concurrent requests per model. Grows when llama.cpp is installed.
    pub(super) parallel: watch::Sender<usize>,
    /// Number of waiting requests.
    pub(super) queued: watch::Sender<usize>,
    /// Saved KV cache states. Each incarnation opens the store anew, after the last write of the one before.
    pub(super) states: SharedStateStore,
    digests: ModelDigests,
    break_even_lengths: Mutex<EngineBreakEvenTable>,
    was_opened: AtomicBool,
}

impl EdgeSharedState {
    /// Creates the shared state for the models that `scanner` finds. `data_dir` holds benchmark results and the
    /// installed llama.cpp.
    pub(super) fn new(scanner: ModelScanner, data_dir: PathBuf, settings: EdgeSettings) -> Self {
        let server = LlamaServerSettings::from_config(&settings.config, &data_dir);
        Self {
            scanner,
            gpu_probe: Mutex::default(),
            parallel: watch::Sender::new(settings.concurrency_limit(server.as_ref())),
            queued: watch::Sender::new(0),
            states: SharedStateStore::default(),
            digests: ModelDigests::read(data_dir.clone()),
            break_even_lengths: Mutex::new(EngineBreakEvenTable::read(&data_dir)),
            was_opened: AtomicBool::new(false),
            data_dir,
            config: settings.config.clone().into(),
            settings,
        }
    }
}

/// Cache of the available and loaded models, rebuilt each time the actor starts.
#[derive(Debug)]
pub(super) struct ModelCache {
    pub(super) shared: Arc<EdgeSharedState>,
    /// Lock order: `state` first.
    pub(super) scheduler: SharedScheduler,
    /// Set once the saved states are indexed.
    pub(super) states_indexed: SetOnce<()>,
    pub(super) meter: PromptCacheMeter,
    /// Cancelled when the owning actor instance stops.
    shutdown: CancellationToken,
    /// Held while a model's engines are benchmarked.
    benchmark_lock: tokio::sync::Mutex<()>,
    state: Mutex<ModelCacheState>,
    events: Option<EventBus>,
    /// Notified when a model's use or load ends, or its keep-alive changes.
    expiry_changed: Notify,
}

#[derive(Debug)]
struct CachedLlamaGpuProbe {
    configured: LlamaServerSettings,
    with_gpus: Arc<LlamaServerSettings>,
    /// Time of the next GPU probe, if the last one failed.
    retry_at: Option<Instant>,
}

#[derive(Debug)]
struct ModelCacheState {
    scanned: Arc<[ScannedModel]>,
    scanned_at: Option<Instant>,
    /// Configuration from which the scanned models have their settings.
    scanned_config: Option<Arc<EdgeConfig>>,
    /// Fingerprint (inode, size, modification time) of the model directory at the last scan.
    dir_fingerprint: Option<FileSetFingerprint>,
    loads: BTreeMap<LoadedModelKey, watch::Sender<ModelLoadState>>,
    /// History of each loaded or failed model, across engine restarts.
    histories: BTreeMap<LoadedModelKey, EngineProcessHistory>,
    /// Prevents the files of loaded models from being removed from the model store.
    file_locks: BTreeMap<LoadedModelKey, ModelFileLock>,
    /// Time and reason of each model's last failed load. Cleared by a successful load.
    load_failures: BTreeMap<LoadedModelKey, (Instant, String)>,
    /// For each loaded model, the time of its last use and how long it may stay loaded after that.
    keep_alives: BTreeMap<LoadedModelKey, (Instant, KeepAlive)>,
}

/// Key of a loaded model in the cache: its name, the version of its file, and the purpose of its engine process.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct LoadedModelKey {
    name: String,
    fingerprint: Option<FileSetFingerprint>,
    purpose: EngineProcessPurpose,
    /// Path of the llama.cpp binary at load time.
    program: Option<PathBuf>,
    /// Hash of the per-model settings that an engine gets when it starts.
    settings: u64,
}

/// Load progress of a model.
#[derive(Clone, Debug)]
enum ModelLoadState {
    Loading,
    Ready(LoadedModel),
    Failed(String),
}

/// Model that is ready to serve requests. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct LoadedModel {
    /// Engine process that runs the model.
    pub(super) engine: ScheduledEngine,
    /// Hash of the model, which identifies it in signed answers.
    pub(super) digest: String,
    /// Hex SHA-256 of each safetensors file that the model was converted from.
    pub(super) converted_from: Vec<String>,
}

/// Result of a successful model load.
struct ModelLoadOutput {
    engine: Arc<dyn EngineProcess>,
    digest: String,
    converted_from: Vec<String>,
    /// Lock that prevents the model's file from being removed from the model store.
    file_lock: Option<ModelFileLock>,
}

/// Status of a model, as reported in model listings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ModelLoadStatus {
    /// Not loaded.
    OnDisk,
    /// Being loaded into memory.
    Loading,
    /// In memory.
    Loaded {
        /// The remaining keep-alive; `None` means indefinitely.
        expires_in: Option<Duration>,
        /// The context window in tokens, if llama.cpp runs it. The built-in engine hands longer requests over.
        context_tokens: Option<usize>,
        /// Use of its slots and its KV cache.
        usage: Option<SlotUsage>,
    },
    /// Cannot be loaded, with the reason.
    Unusable(String),
}

/// A request's claim on a model, which is not unloaded for being idle until the lease is dropped.
#[derive(Debug)]
pub(super) struct ModelLease {
    pub(super) ticket: Ticket,
    // Dropped after the ticket, so that the model is idle by then.
    guard: ModelUseGuard,
}

impl ModelLease {
    /// Records a completed answer and its duration in the engine's history.
    pub(super) fn record_answer_duration(&self, duration: Duration) {
        if let Some(history) = self.guard.cache.state().histories.get(&self.guard.key) {
            history.record_answer_duration(duration);
        }
    }
}

impl Drop for ModelLease {
    fn drop(&mut self) {
        let ModelUseGuard { cache, key } = &self.guard;
        if let Some((last_used, _)) = cache.state().keep_alives.get_mut(key) {
            *last_used = Instant::now();
        }
    }
}

/// Guard that has the keep-alives looked at on drop.
#[derive(Debug)]
struct ModelUseGuard {
    cache: Arc<ModelCache>,
    key: LoadedModelKey,
}

impl Drop for ModelUseGuard {
    fn drop(&mut self) {
        self.cache.expiry_changed.notify_waiters();
    }
}

impl ModelCache {
    /// Creates an empty cache, which preloads the default model and unloads idle models until it is closed.
    pub(super) fn open(
        shared: Arc<EdgeSharedState>,
        events: Option<EventBus>,
        meter: PromptCacheMeter,
    ) -> Arc<Self> {
        shared.scanner.evict_failed_header_reads();
        let state = ModelCacheState {
            scanned: Arc::from([]),
            scanned_at: None,
            scanned_config: None,
            dir_fingerprint: None,
            loads: BTreeMap::new(),
            histories: BTreeMap::new(),
            file_locks: BTreeMap::new(),
            load_failures: BTreeMap::new(),
            keep_alives: BTreeMap::new(),
        };
        let scheduler = Scheduler::new(shared.settings.scheduler_limits());
        let cache = Arc::new(Self {
            scheduler: SharedScheduler::new(scheduler, shared.queued.clone()),
            shared,
            states_indexed: SetOnce::new(),
            meter,
            shutdown: CancellationToken::new(),
            benchmark_lock: tokio::sync::Mutex::default(),
            state: Mutex::new(state),
            events,
            expiry_changed: Notify::new(),
        });
        cache.spawn(Arc::clone(&cache).run_operations());
        cache.spawn(Arc::clone(&cache).preload());
        cache.spawn(Arc::clone(&cache).keep_alive_expiry_loop());
        cache
    }

    /// Kills the engines and cancels the cache's background tasks.
    pub(super) fn kill_engines_and_tasks(&self) {
        self.shutdown.cancel();
        // Kill now, not when the last lease is dropped: the restarted actor needs the engines' memory.
        let mut state = self.state();
        state.histories.clear();
        for load in std::mem::take(&mut state.loads).into_values() {
            if let ModelLoadState::Ready(model) = &*load.borrow() {
                model.engine.process.process().kill("edge actor stopped");
            }
        }
    }

    /// Spawns `work` as a task that is cancelled when the model cache is closed.
    fn spawn<T: Send + 'static>(
        &self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<Option<T>> {
        bizra_os::task::spawn(self.shutdown.clone().run_until_cancelled_owned(work))
    }

    /// Awaits `work`, but never returns if the cache was closed meanwhile. This hides errors caused by the shutdown, so
    /// that the restarted actor can answer the caller instead.
    pub(super) async fn run_then_hang_if_closed<T>(
        self: Arc<Self>,
        work: impl Future<Output = T>,
    ) -> T {
        let outcome = work.await;
        if self.shutdown.is_cancelled() {
            return std::future::pending().await;
        }
        outcome
    }

    pub(super) fn settings(&self) -> &EdgeSettings {
        &self.shared.settings
    }

    /// Locates the llama.cpp executable and, on first use or after a change, probes its GPUs. Blocks during the probe.
    fn find_llama_server(&self) -> Option<Arc<LlamaServerSettings>> {
        let configured =
            LlamaServerSettings::from_config(&self.settings().config, &self.shared.data_dir)?;
        let mut cached_probe = lock(&self.shared.gpu_probe);
        cached_probe.take_if(|it| {
            it.configured != configured || it.retry_at.is_some_and(|at| at < Instant::now())
        });
        let probe = cached_probe.get_or_insert_with(|| {
            let probed = configured.with_probed_devices();
            let gpu_bytes = probed.as_ref().map_or(0, |it| it.gpu_bytes);
            info!(actor = NAME, program = %configured.program.display(), gpu_bytes, "llama.cpp found");
            self.shared.parallel.send_if_modified(|parallel| {
                let before = std::mem::replace(parallel, configured.parallel.max(*parallel));
                before != *parallel
            });
            CachedLlamaGpuProbe {
                configured: configured.clone(),
                retry_at: probed.is_none().then(|| Instant::now() + PROBE_BACKOFF),
                with_gpus: Arc::new(probed.unwrap_or(configured)),
            }
        });
        Some(Arc::clone(&probe.with_gpus))
    }

    fn state(&self) -> MutexGuard<'_, ModelCacheState> {
        lock(&self.state)
    }

    /// Loads the default model unless an engine is already running.
    async fn preload(self: Arc<Self>) {
        if self.shared.was_opened.swap(true, Ordering::Relaxed) {
            sleep(RELOAD_DELAY).await;
        }
        self.rescan_models_if_stale(SCAN_INTERVAL).await;
        match self.find_model_or_default(None).await {
            // A request came first. Loading the default now could evict the model that it asked for.
            Ok(_) if self.has_running_or_starting_engine() || self.is_generating() => {}
            // `load` logs its own failures.
            Ok(model) => _ = self.load_with_keep_alive(model, None).await,
            Err(error) => {
                warn!(actor = NAME, %error, "no default model found to preload; continuing without one")
            }
        }
    }

    /// Whether any engine is running or starting.
    fn has_running_or_starting_engine(&self) -> bool {
        self.state().loads.values().any(|load| match &*load.borrow() {
            ModelLoadState::Loading => true,
            ModelLoadState::Ready(model) => model.engine.process.process().exit_reason().is_none(),
            ModelLoadState::Failed(_) => false,
        })
    }

    /// Unloads models as their keep-alive expires. Never returns.
    async fn keep_alive_expiry_loop(self: Arc<Self>) {
        loop {
            let mut changed = std::pin::pin!(self.expiry_changed.notified());
            changed.as_mut().enable();
            match self.unload_expired() {
                Some(next) => _ = timeout_at(next, changed).await,
                None => changed.await,
            }
        }
    }

    /// Begins to unload the models whose keep-alive has expired, whose file is gone or that failed to load, and returns the
    /// next expiry.
    fn unload_expired(&self) -> Option<Instant> {
        let (state, now) = (self.state(), Instant::now());
        let expiries: BTreeMap<ModelId, Option<Instant>> = (state.keep_alives.keys())
            .filter(|key| state.has_file(key))
            .map(|key| (key.id(), self.idle_unload_time(&state, key)))
            .collect();
        let is_expired = |id| expiries.get(&id).is_none_or(|at| at.is_some_and(|at| at <= now));
        self.scheduler.update(|it| it.unload_idle(is_expired));
        expiries.into_values().flatten().filter(|at| *at > now).min()
    }

    /// Returns when an idle model will be unloaded, or `None` if it is in use, loading or kept indefinitely.
    fn idle_unload_time(&self, state: &ModelCacheState, key: &LoadedModelKey) -> Option<Instant> {
        let load = state.loads.get(key);
        let is_loading = load.is_some_and(|it| matches!(*it.borrow(), ModelLoadState::Loading));
        let is_idle = !is_loading && self.scheduler.read(|it| it.request_count(key.id())) == 0;
        match state.keep_alives.get(key)? {
            (last_used, KeepAlive::For(ms)) if is_idle => {
                Some(*last_used + Duration::from_millis(*ms))
            }
            _ => None,
        }
    }

    /// Stops a model's engine, and waits until its memory is free.
    pub(super) async fn unload(&self, model: ModelId) {
        let (key, load, _file_lock) = {
            let mut state = self.state();
            let Some(key) = state.loads.keys().find(|it| it.id() == model).cloned() else { return };
            state.keep_alives.remove(&key);
            state.histories.remove(&key);
            let load = state.loads.remove(&key).map(|it| it.borrow().clone());
            let file_lock = state.file_locks.remove(&key);
            (key, load, file_lock)
        };
        if let Some(ModelLoadState::Ready(model)) = load {
            let process = model.engine.process.process();
            process.kill("no longer needed");
            process.wait_for_exit_timeout(UNLOAD_TIMEOUT).await;
        }
        info!(actor = NAME, model = key.name, "model unloaded");
    }

    /// Loads a model and sets its keep-alive. A keep-alive of 0 instead unloads it as soon as no request uses it.
    ///
    /// # Errors
    /// If the model cannot be loaded.
    pub(super) async fn load_with_keep_alive(
        self: &Arc<Self>,
        mut model: ScannedModel,
        keep_alive: Option<KeepAlive>,
    ) -> Result<(), BackendError> {
        if keep_alive == Some(KeepAlive::For(0)) {
            let ids = self.set_keep_alive(&model, KeepAlive::For(0));
            // So that its file can be removed next.
            let is_done =
                |it: &Scheduler| (!ids.iter().any(|id| it.is_unloading(*id))).then_some(());
            self.scheduler.wait_for(is_done).await;
            return Ok(());
        }
        model.purpose = self.select_engine(&model, None).await;
        self.acquire(&self.lease(&model, None)?, &model, keep_alive, &Observer::default())
            .await
            .map(drop)
    }

    /// Sets the keep-alive (idle time before unloading) of a model, and returns the scheduler's ids for it.
    fn set_keep_alive(&self, model: &ScannedModel, keep_alive: KeepAlive) -> Vec<ModelId> {
        let (name, mut ids) = (model.source.display_name(), Vec::new());
        for (key, (_, current)) in
            self.state().keep_alives.iter_mut().filter(|it| it.0.name == name)
        {
            *current = keep_alive;
            self.scheduler.update(|it| it.set_pinned(key.id(), keep_alive == KeepAlive::Forever));
            ids.push(key.id());
        }
        self.unload_expired();
        self.expiry_changed.notify_waiters();
        ids
    }

    /// Lists all models with their status, the default first.
    pub(super) async fn list(self: &Arc<Self>) -> Vec<(ScannedModel, ModelLoadStatus)> {
        let models = self.rescan_models_if_stale(SCAN_INTERVAL).await;
        let state = self.state();
        let load_status = |key: LoadedModelKey| match &*state.loads.get(&key)?.borrow() {
            ModelLoadState::Ready(it)
                if it.engine.process.process().exit_reason().is_some()
                    || self.scheduler.read(|it| it.is_unloading(key.id())) =>
            {
                Some(ModelLoadStatus::OnDisk)
            }
            ModelLoadState::Ready(it) => {
                let expires_in = match state.keep_alives.get(&key)? {
                    (_, KeepAlive::Forever) => None,
                    (_, KeepAlive::For(ms)) => Some(
                        self.idle_unload_time(&state, &key)
                            .map_or(Duration::from_millis(*ms), |at| at - Instant::now()),
                    ),
                };
                let is_llama_cpp =
                    key.program.is_some() && key.purpose != EngineProcessPurpose::BuiltIn;
                let context_tokens = is_llama_cpp.then(|| it.engine.process.context_tokens());
                let usage = self.scheduler.read(|it| it.slot_usage(key.id()));
                Some(ModelLoadStatus::Loaded { expires_in, context_tokens, usage })
            }
            ModelLoadState::Loading => Some(ModelLoadStatus::Loading),
            ModelLoadState::Failed(reason) => Some(ModelLoadStatus::Unusable(reason.clone())),
        };
        let model_status = |model: &ScannedModel| {
            let key = LoadedModelKey::for_model(model);
            let purposes = [
                EngineProcessPurpose::Main,
                EngineProcessPurpose::BuiltIn,
                EngineProcessPurpose::Logprobs,
            ];
            match (
                &model.header,
                purposes
                    .into_iter()
                    .find_map(|purpose| load_status(LoadedModelKey { purpose, ..key.clone() })),
                state.load_failures.get(&key),
            ) {
                (Ok(_), Some(status), _) => status,
                (Err(reason), ..) | (_, _, Some((_, reason))) => {
                    ModelLoadStatus::Unusable(reason.clone())
                }
                (Ok(_), None, None) => {
                    match self.model_spec(model).check_fits(self.settings().ram_bytes) {
                        Ok(()) => ModelLoadStatus::OnDisk,
                        Err(error) => {
                            ModelLoadStatus::Unusable(model_exceeds_memory_message(model, &error))
                        }
                    }
                }
            }
        };
        models.iter().map(|model| (model.clone(), model_status(model))).collect()
    }

    /// Finds the model with this name or alias, or the default model for `None`.
    ///
    /// # Errors
    /// If there is no such model or its file is unusable.
    pub(super) async fn find_model_or_default(
        self: &Arc<Self>,
        requested_name: Option<&str>,
    ) -> Result<ScannedModel, BackendError> {
        let pick = |models: &[ScannedModel]| {
            let Some(name) = requested_name else { return models.first().cloned() };
            // The router's list may be slightly stale, and the model may now be listed under another of its names.
            let by_alias = || {
                models.iter().find(|it| it.aliases.iter().any(|alias| is_same_model(alias, name)))
            };
            models.iter().find(|it| it.name == name).or_else(by_alias).cloned()
        };
        let mut models = self.rescan_models_if_stale(SCAN_INTERVAL).await;
        // The model may have been added since the last scan.
        if pick(&models).is_none_or(|model| model.header.is_err()) {
            models = self.rescan_models_if_stale(SCAN_INTERVAL_MIN).await;
        }
        let Some(found) = pick(&models) else {
            let model = requested_name.unwrap_or_default().to_owned();
            let available = models.iter().filter(|model| model.header.is_ok());
            let available = available.map(|model| model.name.clone()).collect();
            return Err(BackendError::UnknownModel { model, available });
        };
        match &found.header {
            Ok(_) => Ok(found),
            Err(reason) => Err(BackendError::Unusable(reason.clone())),
        }
    }

    /// Finds the chat model with digest `digest`. Files with no cached digest are hashed only if they match `name`.
    pub(super) async fn find_by_digest(
        self: &Arc<Self>,
        name: &str,
        digest: &str,
    ) -> Option<ScannedModel> {
        let scanned = self.rescan_models_if_stale(SCAN_INTERVAL).await;
        for model in scanned.iter().filter(|it| it.supports(InferenceRequestKind::Chat)) {
            let has_name = model.name == name || model.aliases.iter().any(|alias| alias == name);
            let (source, shared) = (model.source.clone(), Arc::clone(&self.shared));
            let found = bizra_os::task::spawn_blocking(move || match has_name {
                true => shared.digests.get_or_compute(&source).ok(),
                false => shared.digests.get(&source),
            });
            if found.await.ok().flatten().is_some_and(|it| it.digest == digest) {
                return Some(model.clone());
            }
        }
        None
    }

    fn model_spec(&self, model: &ScannedModel) -> ModelSpec {
        let key = LoadedModelKey::for_model(model);
        let (ram_bytes, gpu_permille) = self.settings().ram_bytes_and_gpu_permille(model);
        ModelSpec {
            id: key.id(),
            file: hash((&key.name, key.fingerprint)),
            ram_bytes,
            gpu_permille,
        }
    }

    /// Submits `request` to the scheduler. Without one, the lease is for short work of the node itself.
    ///
    /// # Errors
    /// If the model exceeds the memory budget, or has just failed to load.
    pub(super) fn lease(
        self: &Arc<Self>,
        model: &ScannedModel,
        request: Option<&InferenceRequest>,
    ) -> Result<ModelLease, BackendError> {
        let key = LoadedModelKey::for_model(model);
        self.state().check_load_backoff(&key)?;
        let submission = Submission {
            account: request.and_then(|it| it.cache_salt.as_deref()).unwrap_or(OWNER).into(),
            weight: request.and_then(|it| it.flow.as_ref()).map_or(1, |it| it.priority),
            model: self.model_spec(model),
            is_generation: request.is_some_and(|it| !it.kind().is_embedding_or_rerank()),
            // The people behind another node cannot have anything erased here.
            may_persist: request.is_some_and(|it| !it.is_from_peer),
        };
        let ticket = self.scheduler.submit(submission).map_err(|error| {
            let reason = model_exceeds_memory_message(model, &error);
            let failure = (Instant::now(), reason.clone());
            if self.state().load_failures.insert(key.clone(), failure).is_none() {
                warn!(actor = NAME, reason, "model is too large for the memory budget");
            }
            BackendError::Unusable(reason)
        })?;
        Ok(ModelLease { ticket, guard: ModelUseGuard { cache: Arc::clone(self), key } })
    }

    /// Waits until the model of `lease` has its memory, and loads it if needed. As in Ollama, `keep_alive` applies until
    /// the model is unloaded or another request sets it.
    ///
    /// # Errors
    /// If the queue is full, or the model cannot be loaded.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        lease: &ModelLease,
        model: &ScannedModel,
        keep_alive: Option<KeepAlive>,
        observer: &Observer,
    ) -> Result<LoadedModel, BackendError> {
        observer.enter(Phase::Queued);
        let busy = |_| BackendError::Busy { backend: NAME.to_owned() };
        lease.ticket.wait_for_memory().await.map_err(busy)?;
        let mut load = self.start_load_if_needed(&lease.guard.key, model)?;
        if let Some(keep_alive) = keep_alive {
            self.set_keep_alive(model, keep_alive);
        }
        if matches!(*load.borrow(), ModelLoadState::Loading) {
            observer.enter(Phase::Loading);
        }
        let load_state = load.wait_for(|load| !matches!(load, ModelLoadState::Loading)).await;
        match load_state.as_deref() {
            Ok(ModelLoadState::Ready(model)) => {
                observer.enter(Phase::Queued);
                Ok(model.clone())
            }
            Ok(ModelLoadState::Failed(reason)) => Err(BackendError::Unusable(reason.clone())),
            _ => Err(BackendError::Unavailable(format!(
                "loading of model {} was interrupted",
                model.name
            ))),
        }
    }

    /// Starts loading a model that has its memory, unless its engine is running or starting.
    fn start_load_if_needed(
        self: &Arc<Self>,
        key: &LoadedModelKey,
        model: &ScannedModel,
    ) -> Result<watch::Receiver<ModelLoadState>, BackendError> {
        let mut state = self.state();
        state.check_load_backoff(key)?;
        let has_exited = |load: &watch::Sender<ModelLoadState>| matches!(&*load.borrow(), ModelLoadState::Ready(it) if it.engine.process.process().exit_reason().is_some());
        if let Some(load) = state.loads.get(key).filter(|it| !has_exited(it)) {
            return Ok(load.subscribe());
        }
        let (load, receiver) = watch::channel(ModelLoadState::Loading);
        state.loads.insert(key.clone(), load);
        let default = (Instant::now(), default_keep_alive(model));
        let (_, keep_alive) = *state.keep_alives.entry(key.clone()).or_insert(default);
        let history = state.histories.entry(key.clone());
        history
            .or_insert_with(|| EngineProcessHistory::new(model, self.events.clone()))
            .record_starting();
        self.scheduler.update(|it| {
            it.set_pinned(key.id(), keep_alive == KeepAlive::Forever);
            it.set_loading(key.id(), true);
        });
        self.spawn(Arc::clone(self).load(key.clone(), model.clone()));
        Ok(receiver)
    }

    /// Selects the engine for `request`, or for loading the model without one. A model runs in one engine at a time, and
    /// stays there until it is unloaded or a request needs another.
    pub(super) async fn select_engine(
        self: &Arc<Self>,
        model: &ScannedModel,
        request: Option<&InferenceRequest>,
    ) -> EngineProcessPurpose {
        use EngineProcessPurpose::{BuiltIn, Logprobs, Main};
        let settings = self.settings();
        let logprobs = request.and_then(|it| it.logprobs);
        if logprobs.is_some_and(|it| it.has_prompt) && model.llama_settings.is_some() {
            return BuiltIn;
        }
        let is_in_use = |purpose| {
            let key = LoadedModelKey { purpose, ..LoadedModelKey::for_model(model) };
            self.scheduler.read(|it| it.is_staying(key.id()))
        };
        let speculates = settings.speculative_decoding_mode(model) != SpeculativeDecoding::None;
        if is_in_use(Logprobs) || logprobs.is_some() && speculates {
            return Logprobs;
        }
        let prompt_tokens = request.map_or(0, estimate::estimate_prompt_tokens);
        let needs_server = request.is_some_and(|it| {
            it.tools.is_some()
                || it.has_images()
                || matches!(it.format.as_deref(), Some(StructuredOutputFormat::Grammar(_)))
                || !settings
                    .fits_built_in_engine_context_window(model, prompt_tokens + it.max_tokens)
        });
        // The benchmark loads each engine in turn, which is no choice yet.
        let is_chosen = self.benchmark_lock.try_lock().is_ok() && is_in_use(Main);
        if needs_server || is_chosen {
            return Main;
        }
        if prompt_tokens < self.break_even_prompt_tokens(model).await { BuiltIn } else { Main }
    }

    /// Returns the prompt length in tokens below which the built-in engine is faster than llama.cpp, or 0 if the
    /// built-in engine cannot be used or is not yet measured. The first call for a model on an idle node benchmarks
    /// both engines.
    async fn break_even_prompt_tokens(self: &Arc<Self>, model: &ScannedModel) -> usize {
        if !self.settings().can_use_either_engine(model) {
            return 0;
        }
        let cached = lock(&self.shared.break_even_lengths).get(model);
        if cached.is_some() || self.is_generating() {
            return cached.unwrap_or(0);
        }
        // Spawned, so that a cancelled caller does not force the next one to restart the benchmark.
        self.spawn(Arc::clone(self).benchmark_engines(model.clone()))
            .await
            .ok()
            .flatten()
            .unwrap_or(0)
    }

    fn is_generating(&self) -> bool {
        self.scheduler.read(Scheduler::is_generating)
    }

    /// Benchmarks the built-in engine against llama.cpp, and returns the prompt length in tokens below which the
    /// built-in engine is faster. Leaves llama.cpp loaded only if it is the faster.
    async fn benchmark_engines(self: Arc<Self>, scanned_model: ScannedModel) -> usize {
        let _benchmark_guard = self.benchmark_lock.lock().await;
        if let Some(tokens) = lock(&self.shared.break_even_lengths).get(&scanned_model) {
            return tokens;
        }
        let built_in_model =
            ScannedModel { purpose: EngineProcessPurpose::BuiltIn, ..scanned_model.clone() };
        let benchmark = async |model: &ScannedModel| {
            let measurement = async {
                let lease = self.lease(model, None).ok()?;
                let engine =
                    self.acquire(&lease, model, None, &Default::default()).await.ok()?.engine;
                let (ticket, now) = (&lease.ticket, jiff::Timestamp::now());
                let start = |request| async move {
                    let prepared = Arc::clone(&engine.process).prepare(&request, now).await?;
                    let start =
                        ticket.wait_for_slot(&engine, &prepared, &Observer::default()).await?;
                    ticket.run(&engine, prepared, start).await
                };
                measure_prefill_and_decode_times(start).await.ok()
            };
            (timeout(BENCHMARK_TIMEOUT, measurement).await.ok().flatten(), self.is_generating())
        };
        let (built_in, was_busy) = benchmark(&built_in_model).await;
        let (llama_cpp, is_busy) = benchmark(&scanned_model).await;
        let measured = built_in
            .zip(llama_cpp)
            .map(|(built_in, llama_cpp)| built_in.break_even_prompt_tokens(llama_cpp));
        let tokens = measured.unwrap_or(0);
        info!(
            actor = NAME,
            model = scanned_model.name,
            ?built_in,
            ?llama_cpp,
            tokens,
            "engines benchmarked"
        );
        lock(&self.shared.break_even_lengths).insert(&scanned_model, tokens);
        let llama_cpp_id = LoadedModelKey::for_model(&scanned_model).id();
        self.scheduler.update(|it| it.unload_idle(|id| tokens > 0 && id == llama_cpp_id));
        // A failed benchmark, or one disturbed by other requests, is not persisted.
        let is_reliable = measured.is_some() && !was_busy && !is_busy;
        if is_reliable
            && let Err(error) =
                EngineBreakEvenTable::store(&self.shared.data_dir, &scanned_model, tokens)
        {
            warn!(actor = NAME, %error, "failed to store engine benchmark results");
        }
        tokens
    }

    /// Starts a model's engine while hashing its file and verifying the digest against the model store.
    async fn start_and_verify_model(
        &self,
        scanned_model: &ScannedModel,
    ) -> Result<ModelLoadOutput, String> {
        let (source, store) =
            (scanned_model.source.clone(), ModelStore::new(&self.shared.data_dir, 0));
        let format_error = |reason: &dyn std::fmt::Display| {
            format!("model {}: {reason}", scanned_model.source.display_name())
        };
        let shared = Arc::clone(&self.shared);
        let digest_task = run_blocking(move || {
            let computed = shared
                .digests
                .get_or_compute(&source)
                .map_err(|error| format!("model {}: {error}", source.display_name()))?;
            let ModelSource::Path(path) = &source else { return Ok((computed, Vec::new(), None)) };
            let converted_from = store.verify_installed_model_unchanged(path, &computed.digest)?;
            Ok::<_, String>((computed, converted_from, lock_model_file(path).ok()))
        });
        let (engine, digest_result) = tokio::join!(self.start_engine(scanned_model), digest_task);
        // Report a digest error first: a corrupt file explains any engine error.
        let ((digest, converted_from, file_lock), engine) = (digest_result?, engine?);
        // The digest identifies the loaded weights only if the file did not change in between.
        if let ModelSource::Path(path) = &scanned_model.source
            && FileSetFingerprint::for_model(path).ok() != digest.fingerprint
        {
            return Err(format_error(&"file changed while it was being read"));
        }
        Ok(ModelLoadOutput { engine, digest: digest.digest, converted_from, file_lock })
    }

    async fn start_engine(
        &self,
        scanned_model: &ScannedModel,
    ) -> Result<Arc<dyn EngineProcess>, String> {
        let header = scanned_model.header.as_ref().map_err(Clone::clone)?;
        let state_dir = self.state_dir().await;
        if let (Some(settings), ModelSource::Path(path)) = (
            self.settings().llama_server_settings(scanned_model, header, state_dir.clone()),
            &scanned_model.source,
        ) {
            match LlamaServer::start(path, &settings).await {
                Err(error @ LlamaServerError::Start { .. })
                    if settings.falls_back_to_built_in && header.needs_server.is_none() =>
                {
                    warn!(actor = NAME, model = scanned_model.name, %error, "failed to start llama.cpp; using the built-in engine");
                }
                Err(error) => return Err(format!("model {}: {error}", path.display())),
                Ok(server) => {
                    warn_of_limits(scanned_model, &settings, &server);
                    return Ok(Arc::new(server));
                }
            }
        }
        let startup = BuiltInEngine::start(
            &scanned_model.source,
            self.settings().built_in_engine_settings(scanned_model, header, state_dir),
        );
        Ok(Arc::new(startup.await.map_err(|error| error.to_string())?))
    }

    async fn load(self: Arc<Self>, key: LoadedModelKey, scanned_model: ScannedModel) {
        let started_at = Instant::now();
        let loaded = self.start_and_verify_model(&scanned_model).await;
        let mut state = self.state();
        match loaded {
            Ok(ModelLoadOutput { engine, digest, converted_from, file_lock }) => {
                info!(
                    model = scanned_model.name,
                    engine = engine.build_id(),
                    digest,
                    elapsed_ms =
                        u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
                    context_tokens = engine.context_tokens(),
                    resident_bytes = self.scheduler.read(Scheduler::resident_bytes),
                    "model loaded"
                );
                if scanned_model.name == DEMO_MODEL_NAME && key.fingerprint.is_none() {
                    info!("the model is {DEMO_NOTE}");
                }
                if let Some(history) = state.histories.get(&key) {
                    history.record_running(engine.process());
                }
                state.load_failures.remove(&key);
                let spec = self.engine_spec(&scanned_model, &*engine, &digest);
                // The entry is missing if the cache was closed meanwhile.
                if let Some(load) = state.loads.get(&key)
                    && let Some(engine) = self.scheduler.attach(key.id(), spec, engine)
                {
                    load.send_replace(ModelLoadState::Ready(LoadedModel {
                        engine,
                        digest,
                        converted_from,
                    }));
                    state.file_locks.extend(file_lock.map(|file_lock| (key.clone(), file_lock)));
                    state
                        .keep_alives
                        .entry(key.clone())
                        .and_modify(|(last_used, _)| *last_used = Instant::now());
                }
            }
            Err(reason) => {
                warn!(actor = NAME, model = scanned_model.name, reason, "failed to load model");
                state.keep_alives.remove(&key);
                if let Some(history) = state.histories.get(&key) {
                    history.record_start_failure(&reason);
                }
                if let Some(load) = state.loads.remove(&key) {
                    load.send_replace(ModelLoadState::Failed(reason.clone()));
                }
                state.load_failures.insert(key.clone(), (Instant::now(), reason));
            }
        }
        self.scheduler.update(|it| it.set_loading(key.id(), false));
        drop(state);
        self.expiry_changed.notify_waiters();
    }

    /// Describes a model's engine to the scheduler.
    fn engine_spec(
        &self,
        model: &ScannedModel,
        engine: &dyn EngineProcess,
        digest: &str,
    ) -> EngineSpec {
        let (spec, header) = (engine.spec(), model.header.as_ref());
        EngineSpec {
            // An engine accepts the state of any model of the same shape, and then answers wrongly.
            state_format: spec.state_format.map(|it| format!("{digest} {it}").into()),
            bytes_per_token: header.map_or(0, |it| self.settings().kv_bytes_per_token(model, it)),
            ..spec
        }
    }

    /// Returns the available models, rescanning if the last scan is older than `max_age` or the directory changed.
    async fn rescan_models_if_stale(self: &Arc<Self>, max_age: Duration) -> Arc<[ScannedModel]> {
        let config = self.shared.config.get();
        let is_same_config =
            |state: &ModelCacheState| state.scanned_config.as_ref() == Some(&config);
        let cached_fingerprint = {
            let state = self.state();
            let is_recent =
                state.scanned_at.is_some_and(|at| at.elapsed() < max_age) && is_same_config(&state);
            is_recent.then_some(state.dir_fingerprint)
        };
        let cache = Arc::clone(self);
        // Every pull, import or removal changes the directory fingerprint, so it is visible immediately.
        let scan_task = bizra_os::task::spawn_blocking(move || {
            let dir_fingerprint = cache.shared.scanner.directories_fingerprint();
            (cached_fingerprint != Some(dir_fingerprint)).then(|| {
                (dir_fingerprint, cache.shared.scanner.scan(cache.find_llama_server().as_ref()))
            })
        });
        let scan_result = scan_task.await;
        let mut state = self.state();
        let Ok(Some((dir_fingerprint, mut models))) = scan_result else {
            return Arc::clone(&state.scanned);
        };
        for model in &mut models {
            model.overrides = Arc::new(model_settings(&config, model));
        }
        if !is_same_config(&state) {
            for name in unmatched_model_settings_names(&config, &models) {
                warn!(actor = NAME, name, "inference.edge.model_settings names an unknown model");
            }
        }
        let models: Arc<[ScannedModel]> = models.into();
        let previous = std::mem::replace(&mut state.scanned, Arc::clone(&models));
        state.scanned_at = Some(Instant::now());
        state.scanned_config = Some(config);
        state.dir_fingerprint = dir_fingerprint;
        state.forget_models_without_files();
        drop(state);
        for model in models.iter() {
            let keep_alive = default_keep_alive(model);
            if previous
                .iter()
                .any(|it| it.name == model.name && default_keep_alive(it) != keep_alive)
            {
                self.set_keep_alive(model, keep_alive);
            }
        }
        self.expiry_changed.notify_waiters();
        models
    }
}

/// Logs what a user should know about how llama.cpp runs a chat model.
fn warn_of_limits(model: &ScannedModel, settings: &LlamaServerSettings, server: &LlamaServer) {
    if settings.state_dir.is_some() && server.spec().state_format.is_none() {
        warn!(
            actor = NAME,
            model = model.name,
            "this llama.cpp cannot safely restore this model's KV cache, so evicted conversations are read \
             again; run bizra engine install for a newer build, and do not pass --swa-full"
        );
    }
    let (context_tokens, trained) =
        (server.context_tokens(), model.header.as_ref().map_or(0, |it| it.context_length));
    if settings.fitted_context_min.is_some() && context_tokens < trained.min(AGENT_CONTEXT_MIN) {
        warn!(
            actor = NAME,
            model = model.name,
            context_tokens,
            "the GPU has room for less context than a coding agent needs; in inference.edge.model_settings, \
             kv_cache_type = \"q8_0\" about doubles it, and a larger context moves layers to the slower CPU"
        );
    }
}

impl ChildProcesses for ModelCache {
    fn list(&self) -> Vec<ActorInfo> {
        let state = self.state();
        let histories = state.histories.iter();
        histories
            .map(|(key, it)| {
                it.to_actor_info(
                    self.scheduler.read(|it| it.request_count(key.id())),
                    *self.shared.parallel.borrow(),
                )
            })
            .collect()
    }

    fn kill(&self, name: &str) {
        let state = self.state();
        for (key, load) in &state.loads {
            let engine_name = state.histories.get(key).map(|history| history.name().as_str());
            if engine_name == Some(name)
                && let ModelLoadState::Ready(model) = &*load.borrow()
            {
                model.engine.process.process().kill("injected");
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Formats the error for a model that exceeds the memory budget.
fn model_exceeds_memory_message(model: &ScannedModel, error: &ExceedsBudget) -> String {
    let fix = "choose a smaller model or raise inference.edge.memory_bytes";
    format!("model {}: {error}; {fix}", model.name)
}

impl ModelCacheState {
    /// Fails with the reason if the model has just failed to load.
    fn check_load_backoff(&self, key: &LoadedModelKey) -> Result<(), BackendError> {
        match self.load_failures.get(key) {
            Some((at, reason)) if at.elapsed() < LOAD_BACKOFF => {
                Err(BackendError::Unusable(reason.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Whether the last scan found the same file, engine and settings.
    fn has_file(&self, key: &LoadedModelKey) -> bool {
        self.scanned.iter().any(|model| {
            model.header.is_ok()
                && LoadedModelKey { purpose: key.purpose, ..LoadedModelKey::for_model(model) }
                    == *key
        })
    }

    /// Drops the failures and histories of files that no longer exist.
    fn forget_models_without_files(&mut self) {
        let keys = self.load_failures.keys().chain(self.histories.keys());
        let gone: Vec<_> = keys.filter(|it| !self.has_file(it)).cloned().collect();
        for key in gone {
            self.load_failures.remove(&key);
            // Also of a model that is still in use, since a replacement file may have the same name.
            self.histories.remove(&key);
        }
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}

impl LoadedModelKey {
    fn id(&self) -> ModelId {
        ModelId(hash(self))
    }

    fn for_model(scanned_model: &ScannedModel) -> Self {
        let ScannedModel { source, fingerprint, purpose, .. } = scanned_model;
        let ModelSettings { context, kv_cache_type, threads, engine_args, .. } =
            &*scanned_model.overrides;
        Self {
            settings: hash((context, kv_cache_type, threads, engine_args)),
            name: source.display_name(),
            fingerprint: *fingerprint,
            purpose: *purpose,
            program: scanned_model.llama_settings.as_ref().map(|it| it.program.clone()),
        }
    }
}
