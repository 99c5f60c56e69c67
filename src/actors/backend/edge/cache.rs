//! Model cache of the edge backend: discovers model files, and loads and evicts models.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_backends::edge::built_in::BuiltInEngine;
use bizra_backends::edge::llama_server::{LlamaServer, LlamaServerError, LlamaServerSettings};
use bizra_backends::edge::process::EngineProcess;
use bizra_backends::edge::scanner::{EngineProcessPurpose, ModelScanner, ScannedModel};
use bizra_backends::models::tuning::{EngineBreakEvenTable, measure_prefill_and_decode_times};
use bizra_backends::models::{ModelFileLock, ModelStore, engine, lock_model_file};
use bizra_config::SpeculativeDecoding;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::resident::{MemoryBudgetError, ResidentModels};
use bizra_domain::inference::route::is_same_model;
use bizra_domain::inference::tools::StructuredOutputFormat;
use bizra_domain::inference::{BackendError, InferenceRequest, KeepAlive, estimate};
use bizra_engine::demo::{DEMO_MODEL_NAME, DEMO_NOTE};
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::model::{CachedModelDigest, ModelSource, compute_model_digest};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::actor::{ChildProcesses, run_blocking};
use crate::actors::backend::edge::NAME;
use crate::actors::backend::edge::history::EngineProcessHistory;
use crate::actors::backend::edge::settings::EdgeSettings;
use crate::messages::event::EventBus;
use crate::messages::supervisor::ActorInfo;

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

/// Settings and cached metadata (file headers, hashes, GPU probes) of the models that the node runs itself. Kept across
/// actor restarts, since recomputing it is slow; only cached errors are cleared.
#[derive(Debug)]
pub(super) struct EdgeSharedState {
    scanner: ModelScanner,
    data_dir: Option<PathBuf>,
    settings: EdgeSettings,
    /// Launch settings and probed GPUs of the most recently found `llama-server`. The lock is held during the GPU
    /// probe.
    gpu_probe: Mutex<Option<CachedLlamaGpuProbe>>,
    /// Maximum number of concurrent requests. Grows when llama.cpp is installed.
    pub(super) parallel: watch::Sender<usize>,
    digests: Mutex<BTreeMap<FileSetFingerprint, CachedModelDigest>>,
    break_even_lengths: Mutex<EngineBreakEvenTable>,
    was_opened: AtomicBool,
}

impl EdgeSharedState {
    /// Creates the shared state for the models that `scanner` finds. `data_dir` holds benchmark results and the
    /// installed llama.cpp.
    pub(super) fn new(
        scanner: ModelScanner,
        data_dir: Option<PathBuf>,
        settings: EdgeSettings,
    ) -> Self {
        let server = LlamaServerSettings::from_config(
            &settings.config,
            &data_dir.clone().unwrap_or_default(),
        );
        Self {
            scanner,
            gpu_probe: Mutex::default(),
            parallel: watch::Sender::new(settings.concurrency_limit(server.as_ref())),
            digests: Mutex::default(),
            break_even_lengths: Mutex::new(
                data_dir.as_deref().map(EngineBreakEvenTable::read).unwrap_or_default(),
            ),
            was_opened: AtomicBool::new(false),
            data_dir,
            settings,
        }
    }
}

/// Cache of the available and loaded models, rebuilt each time the actor starts.
#[derive(Debug)]
pub(super) struct ModelCache {
    shared: Arc<EdgeSharedState>,
    /// Semaphore that limits concurrent generation requests to `parallel`.
    pub(super) generation_slots: Semaphore,
    parallel: AtomicUsize,
    /// Permits for embedding and rerank requests.
    pub(super) encoder_slots: Semaphore,
    /// Cancelled when the owning actor instance stops.
    shutdown: CancellationToken,
    /// Held while a model's engines are benchmarked.
    benchmark_lock: tokio::sync::Mutex<()>,
    state: Mutex<ModelCacheState>,
    events: Option<EventBus>,
    /// Notified when memory may have become free: a model's use or load ends, or its keep-alive changes.
    memory_freed: Notify,
    /// Held while waiting for memory, so that requests are admitted in FIFO order.
    admission_lock: tokio::sync::Mutex<()>,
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
    /// Fingerprint (inode, size, modification time) of the model directory at the last scan.
    dir_fingerprint: Option<FileSetFingerprint>,
    residents: ResidentModels<LoadedModelKey>,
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
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LoadedModelKey {
    name: String,
    fingerprint: Option<FileSetFingerprint>,
    /// Purpose of the engine process. A model may be in memory once for each purpose.
    purpose: EngineProcessPurpose,
    /// Path of the llama.cpp binary at load time.
    program: Option<PathBuf>,
}

/// Evicted model. Dropping it stops the engine and releases the file.
struct EvictedModel {
    key: LoadedModelKey,
    _load: Option<watch::Sender<ModelLoadState>>,
    _file_lock: Option<ModelFileLock>,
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
    pub(super) engine: Arc<dyn EngineProcess>,
    /// Hash of the model, which identifies it in signed answers.
    pub(super) digest: String,
    /// Hex SHA-256 of each safetensors file that the model was converted from.
    pub(super) converted_from: Vec<String>,
}

/// Result of a successful model load.
struct ModelLoadOutput {
    engine: Arc<dyn EngineProcess>,
    digest: CachedModelDigest,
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
    /// In memory, with the remaining keep-alive. `None` means indefinitely.
    Loaded(Option<Duration>),
    /// Cannot be loaded, with the reason.
    Unusable(String),
}

/// Lease that keeps a model loaded until it is dropped.
#[derive(Debug)]
pub(super) struct ModelLease {
    pub(super) model: LoadedModel,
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

/// Guard that decrements the model's use count on drop.
#[derive(Debug)]
struct ModelUseGuard {
    cache: Arc<ModelCache>,
    key: LoadedModelKey,
}

impl Drop for ModelUseGuard {
    fn drop(&mut self) {
        let mut state = self.cache.state();
        state.residents.release(&self.key);
        state
            .keep_alives
            .entry(self.key.clone())
            .and_modify(|(last_used, _)| *last_used = Instant::now());
        drop(state);
        self.cache.memory_freed.notify_waiters();
    }
}

impl ModelCache {
    /// Creates an empty cache, which preloads the default model and unloads idle models until it is closed.
    pub(super) fn open(shared: Arc<EdgeSharedState>, events: Option<EventBus>) -> Arc<Self> {
        shared.scanner.evict_failed_header_reads();
        let state = ModelCacheState {
            scanned: Arc::from([]),
            scanned_at: None,
            dir_fingerprint: None,
            residents: ResidentModels::new(shared.settings.ram_bytes),
            loads: BTreeMap::new(),
            histories: BTreeMap::new(),
            file_locks: BTreeMap::new(),
            load_failures: BTreeMap::new(),
            keep_alives: BTreeMap::new(),
        };
        let parallel = *shared.parallel.borrow();
        let cache = Arc::new(Self {
            shared,
            generation_slots: Semaphore::new(parallel),
            parallel: AtomicUsize::new(parallel),
            encoder_slots: Semaphore::new(parallel),
            shutdown: CancellationToken::new(),
            benchmark_lock: tokio::sync::Mutex::default(),
            state: Mutex::new(state),
            events,
            memory_freed: Notify::new(),
            admission_lock: tokio::sync::Mutex::default(),
        });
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
                model.engine.process().kill("edge actor stopped");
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
        let configured = LlamaServerSettings::from_config(
            &self.settings().config,
            &self.shared.data_dir.clone().unwrap_or_default(),
        )?;
        let mut cached_probe = lock(&self.shared.gpu_probe);
        cached_probe.take_if(|it| {
            it.configured != configured || it.retry_at.is_some_and(|at| at < Instant::now())
        });
        let probe = cached_probe.get_or_insert_with(|| {
            let probed = engine::gpu_memory_bytes(&configured.program);
            let gpu_bytes = probed.unwrap_or(0);
            info!(actor = NAME, program = %configured.program.display(), gpu_bytes, "llama.cpp found");
            self.shared.parallel.send_if_modified(|parallel| {
                let before = std::mem::replace(parallel, configured.parallel.max(*parallel));
                before != *parallel
            });
            CachedLlamaGpuProbe {
                configured: configured.clone(),
                with_gpus: Arc::new(LlamaServerSettings { gpu_bytes, ..configured }),
                retry_at: probed.is_none().then(|| Instant::now() + PROBE_BACKOFF),
            }
        });
        let parallel = *self.shared.parallel.borrow();
        self.generation_slots
            .add_permits(parallel.saturating_sub(self.parallel.swap(parallel, Ordering::Relaxed)));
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
        for name in self
            .settings()
            .unmatched_model_settings_names(&self.rescan_models_if_stale(SCAN_INTERVAL).await)
        {
            warn!(actor = NAME, name, "inference.edge.model_settings names an unknown model");
        }
        match self.find_model_or_default(None).await {
            // A request came first. Loading the default now could evict the model that it asked for.
            Ok(_) if self.has_running_or_starting_engine() => {}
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
            ModelLoadState::Ready(model) => model.engine.process().exit_reason().is_none(),
            ModelLoadState::Failed(_) => false,
        })
    }

    /// Unloads models as their keep-alive expires. Never returns.
    async fn keep_alive_expiry_loop(self: Arc<Self>) {
        loop {
            let mut changed = std::pin::pin!(self.memory_freed.notified());
            changed.as_mut().enable();
            match self.unload_expired() {
                Some(next) => _ = timeout_at(next, changed).await,
                None => changed.await,
            }
        }
    }

    /// Unloads models whose keep-alive has expired, and returns the next expiry.
    fn unload_expired(&self) -> Option<Instant> {
        let (mut state, now) = (self.state(), Instant::now());
        let expiries: BTreeMap<LoadedModelKey, Instant> = state
            .keep_alives
            .keys()
            .filter_map(|key| Some((key.clone(), state.idle_unload_time(key)?)))
            .collect();
        let evicted = state.residents.evict(|key| expiries.get(key).is_some_and(|at| *at <= now));
        let evicted: Vec<_> = evicted.into_iter().map(|key| state.unload(key)).collect();
        drop(state);
        for EvictedModel { key, .. } in evicted {
            info!(actor = NAME, model = key.name, "idle model unloaded");
        }
        expiries.into_values().filter(|at| *at > now).min()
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
            self.set_keep_alive(&model, KeepAlive::For(0));
            return Ok(());
        }
        if self.break_even_prompt_tokens(&model).await > 0 {
            model.purpose = EngineProcessPurpose::BuiltIn;
        }
        self.acquire(&model, keep_alive).await.map(drop)
    }

    /// Sets the keep-alive (idle time before unloading) of all engine processes of a model.
    fn set_keep_alive(&self, model: &ScannedModel, keep_alive: KeepAlive) {
        let name = model.source.display_name();
        self.state()
            .keep_alives
            .iter_mut()
            .filter(|(key, _)| key.name == name)
            .for_each(|(_, (_, current))| *current = keep_alive);
        self.unload_expired();
        self.memory_freed.notify_waiters();
    }

    /// Lists all models with their status, the default first.
    pub(super) async fn list(self: &Arc<Self>) -> Vec<(ScannedModel, ModelLoadStatus)> {
        let models = self.rescan_models_if_stale(SCAN_INTERVAL).await;
        let state = self.state();
        let load_status = |key: LoadedModelKey| match &*state.loads.get(&key)?.borrow() {
            ModelLoadState::Ready(it) if it.engine.process().exit_reason().is_some() => {
                Some(ModelLoadStatus::OnDisk)
            }
            ModelLoadState::Ready(_) => {
                Some(ModelLoadStatus::Loaded(match state.keep_alives.get(&key)? {
                    (_, KeepAlive::Forever) => None,
                    (_, KeepAlive::For(ms)) => Some(
                        state
                            .idle_unload_time(&key)
                            .map_or(Duration::from_millis(*ms), |at| at - Instant::now()),
                    ),
                }))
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
                    match state
                        .residents
                        .check_fits_budget(self.settings().budgeted_ram_bytes(model))
                    {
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
            let cached_digest = model
                .fingerprint
                .and_then(|fingerprint| lock(&self.shared.digests).get(&fingerprint).cloned());
            let has_name = model.name == name || model.aliases.iter().any(|alias| alias == name);
            if cached_digest.is_none() && !has_name {
                continue;
            }
            let source = model.source.clone();
            let digest_task = bizra_os::task::spawn_blocking(move || {
                compute_model_digest(&source, cached_digest.as_ref())
            });
            let Ok(Ok(computed)) = digest_task.await else { continue };
            let is_match = computed.digest == digest;
            if let Some(fingerprint) = computed.fingerprint {
                lock(&self.shared.digests).insert(fingerprint, computed);
            }
            if is_match {
                return Some(model.clone());
            }
        }
        None
    }

    /// Acquires a lease on a model, loading it if needed and waiting for memory to become free. As in Ollama,
    /// `keep_alive` applies until the model is unloaded or another request sets it.
    ///
    /// # Errors
    /// If the model cannot be loaded or exceeds the memory budget.
    pub(super) async fn acquire(
        self: &Arc<Self>,
        scanned_model: &ScannedModel,
        keep_alive: Option<KeepAlive>,
    ) -> Result<ModelLease, BackendError> {
        let key = LoadedModelKey::for_model(scanned_model);
        let mut load = {
            let _admission_guard = self.admission_lock.lock().await;
            loop {
                let mut freed = std::pin::pin!(self.memory_freed.notified());
                // Register before checking, so that no release is missed.
                freed.as_mut().enable();
                match self.try_reserve_memory_and_start_load(&key, scanned_model) {
                    Ok(load) => break load,
                    Err(MemoryBudgetError::BudgetInUse { .. }) => freed.await,
                    Err(error @ MemoryBudgetError::ExceedsBudget { .. }) => {
                        let reason = model_exceeds_memory_message(scanned_model, &error);
                        let failure = (Instant::now(), reason.clone());
                        if self.state().load_failures.insert(key, failure).is_none() {
                            warn!(actor = NAME, reason, "model is too large for the memory budget");
                        }
                        return Err(BackendError::Unusable(reason));
                    }
                }
            }
        };
        let guard = ModelUseGuard { cache: Arc::clone(self), key };
        if let Some(keep_alive) = keep_alive {
            self.set_keep_alive(scanned_model, keep_alive);
        }
        let load_state = load.wait_for(|load| !matches!(load, ModelLoadState::Loading)).await;
        match load_state.as_deref() {
            Ok(ModelLoadState::Ready(model)) => Ok(ModelLease { model: model.clone(), guard }),
            Ok(ModelLoadState::Failed(reason)) => Err(BackendError::Unusable(reason.clone())),
            _ => Err(BackendError::Unavailable(format!(
                "loading of model {} was interrupted",
                scanned_model.name
            ))),
        }
    }

    /// Reserves memory for the model, increments its use count and starts loading it if needed.
    fn try_reserve_memory_and_start_load(
        self: &Arc<Self>,
        key: &LoadedModelKey,
        scanned_model: &ScannedModel,
    ) -> Result<watch::Receiver<ModelLoadState>, MemoryBudgetError> {
        let mut state = self.state();
        if let Some((failed_at, reason)) = state.load_failures.get(key)
            && failed_at.elapsed() < LOAD_BACKOFF
        {
            return Ok(watch::Sender::new(ModelLoadState::Failed(reason.clone())).subscribe());
        }
        let bytes = self.settings().budgeted_ram_bytes(scanned_model);
        // Restart an exited process within its existing memory reservation.
        if let Some(load) = state.loads.get(key)
            && matches!(&*load.borrow(), ModelLoadState::Ready(model) if model.engine.process().exit_reason().is_some())
        {
            state.loads.remove(key);
        }
        let evicted = state.residents.insert_evicting_idle(key.clone(), bytes)?;
        let evicted: Vec<_> = evicted.into_iter().map(|key| state.unload(key)).collect();
        state
            .keep_alives
            .entry(key.clone())
            .or_insert_with(|| (Instant::now(), self.settings().keep_alive(scanned_model)));
        let (load, is_new) = match state.loads.get(key) {
            Some(load) => (load.subscribe(), false),
            None => {
                let load = watch::Sender::new(ModelLoadState::Loading);
                let receiver = load.subscribe();
                state.loads.insert(key.clone(), load);
                state
                    .histories
                    .entry(key.clone())
                    .or_insert_with(|| {
                        EngineProcessHistory::new(scanned_model, self.events.clone())
                    })
                    .record_starting();
                (receiver, true)
            }
        };
        drop(state);
        for EvictedModel { key, .. } in &evicted {
            info!(actor = NAME, model = key.name, "model unloaded to free memory");
        }
        // Freeing gigabytes is slow, so do it outside the lock.
        drop(evicted);
        if is_new {
            let (cache, key, model) = (Arc::clone(self), key.clone(), scanned_model.clone());
            self.spawn(cache.load(key, model));
        }
        Ok(load)
    }

    /// Selects which of the model's engines serves `request`.
    pub(super) async fn select_engine_for_request(
        self: &Arc<Self>,
        model: &ScannedModel,
        request: &InferenceRequest,
    ) -> EngineProcessPurpose {
        let needs_server = request.tools.is_some()
            || request.has_images()
            || matches!(request.format.as_deref(), Some(StructuredOutputFormat::Grammar(_)));
        let prompt_tokens = estimate::estimate_prompt_tokens(request);
        match request.logprobs {
            Some(options) if options.has_prompt && model.llama_settings.is_some() => {
                EngineProcessPurpose::BuiltIn
            }
            Some(_)
                if self.settings().speculative_decoding_mode(model)
                    != SpeculativeDecoding::None =>
            {
                EngineProcessPurpose::Logprobs
            }
            _ if needs_server
                || !self.settings().fits_built_in_engine_context_window(
                    model,
                    prompt_tokens + request.max_tokens,
                ) =>
            {
                EngineProcessPurpose::Main
            }
            _ if prompt_tokens < self.break_even_prompt_tokens(model).await => {
                EngineProcessPurpose::BuiltIn
            }
            _ => EngineProcessPurpose::Main,
        }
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
        self.generation_slots.available_permits() < self.parallel.load(Ordering::Relaxed)
    }

    /// Benchmarks the built-in engine against llama.cpp, and returns the prompt length in tokens below which the
    /// built-in engine is faster. Leaves the faster engine loaded.
    async fn benchmark_engines(self: Arc<Self>, scanned_model: ScannedModel) -> usize {
        let _benchmark_guard = self.benchmark_lock.lock().await;
        if let Some(tokens) = lock(&self.shared.break_even_lengths).get(&scanned_model) {
            return tokens;
        }
        let built_in_model =
            ScannedModel { purpose: EngineProcessPurpose::BuiltIn, ..scanned_model.clone() };
        let benchmark = async |model: &ScannedModel| {
            let measurement = async {
                measure_prefill_and_decode_times(
                    &*self.acquire(model, None).await.ok()?.model.engine,
                )
                .await
                .ok()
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
        let slower =
            LoadedModelKey::for_model(if tokens > 0 { &scanned_model } else { &built_in_model });
        lock(&self.shared.break_even_lengths).insert(&scanned_model, tokens);
        let mut state = self.state();
        let evicted = state.residents.evict(|key| *key == slower);
        let _evicted: Vec<_> = evicted.into_iter().map(|key| state.unload(key)).collect();
        drop(state);
        // A failed benchmark, or one disturbed by other requests, is not persisted.
        let is_reliable = measured.is_some() && !was_busy && !is_busy;
        if let Some(data_dir) = self.shared.data_dir.as_ref().filter(|_| is_reliable)
            && let Err(error) = EngineBreakEvenTable::store(data_dir, &scanned_model, tokens)
        {
            warn!(actor = NAME, %error, "failed to store engine benchmark results");
        }
        tokens
    }

    /// Starts a model's engine while hashing its file and verifying the digest against the model store.
    async fn start_and_verify_model(
        &self,
        scanned_model: &ScannedModel,
        cached_digest: Option<CachedModelDigest>,
    ) -> Result<ModelLoadOutput, String> {
        let (source, store) = (
            scanned_model.source.clone(),
            self.shared.data_dir.as_ref().map(|it| ModelStore::new(it, 0)),
        );
        let format_error = |reason: &dyn std::fmt::Display| {
            format!("model {}: {reason}", scanned_model.source.display_name())
        };
        let digest_task = run_blocking(move || {
            let computed = compute_model_digest(&source, cached_digest.as_ref())
                .map_err(|error| format!("model {}: {error}", source.display_name()))?;
            let ModelSource::Path(path) = &source else { return Ok((computed, Vec::new(), None)) };
            let converted_from = store.map_or(Ok(Vec::new()), |store| {
                store.verify_installed_model_unchanged(path, &computed.digest)
            })?;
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
        Ok(ModelLoadOutput { engine, digest, converted_from, file_lock })
    }

    async fn start_engine(
        &self,
        scanned_model: &ScannedModel,
    ) -> Result<Arc<dyn EngineProcess>, String> {
        let header = scanned_model.header.as_ref().map_err(Clone::clone)?;
        if let (Some(settings), ModelSource::Path(path)) =
            (self.settings().llama_server_settings(scanned_model, header), &scanned_model.source)
        {
            match LlamaServer::start(path, &settings).await {
                Err(error @ LlamaServerError::Start { .. })
                    if settings.falls_back_to_built_in && header.needs_server.is_none() =>
                {
                    warn!(actor = NAME, model = scanned_model.name, %error, "failed to start llama.cpp; using the built-in engine");
                }
                Err(error) => return Err(format!("model {}: {error}", path.display())),
                Ok(server) => return Ok(Arc::new(server)),
            }
        }
        let startup = BuiltInEngine::start(
            &scanned_model.source,
            self.settings().built_in_engine_settings(scanned_model, header),
        );
        Ok(Arc::new(startup.await.map_err(|error| error.to_string())?))
    }

    async fn load(self: Arc<Self>, key: LoadedModelKey, scanned_model: ScannedModel) {
        let started_at = Instant::now();
        let cached_digest = key
            .fingerprint
            .and_then(|fingerprint| lock(&self.shared.digests).get(&fingerprint).cloned());
        let loaded = self.start_and_verify_model(&scanned_model, cached_digest).await;
        let mut state = self.state();
        match loaded {
            Ok(ModelLoadOutput { engine, digest, converted_from, file_lock }) => {
                info!(
                    model = scanned_model.name,
                    engine = engine.build_id(),
                    digest = digest.digest,
                    elapsed_ms =
                        u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX),
                    resident_bytes = state.residents.total_bytes(),
                    "model loaded"
                );
                if scanned_model.name == DEMO_MODEL_NAME && key.fingerprint.is_none() {
                    info!("the model is {DEMO_NOTE}");
                }
                if let Some(history) = state.histories.get(&key) {
                    history.record_running(engine.process());
                }
                let model = LoadedModel { engine, digest: digest.digest.clone(), converted_from };
                if let Some(fingerprint) = digest.fingerprint {
                    lock(&self.shared.digests).insert(fingerprint, digest);
                }
                state.load_failures.remove(&key);
                // The entry is missing if the model was evicted while it was loading.
                if let Some(load) = state.loads.get(&key) {
                    load.send_replace(ModelLoadState::Ready(model));
                    state.file_locks.extend(file_lock.map(|file_lock| (key.clone(), file_lock)));
                    state
                        .keep_alives
                        .entry(key)
                        .and_modify(|(last_used, _)| *last_used = Instant::now());
                }
            }
            Err(reason) => {
                warn!(actor = NAME, model = scanned_model.name, reason, "failed to load model");
                state.residents.remove(&key);
                state.keep_alives.remove(&key);
                if let Some(history) = state.histories.get(&key) {
                    history.record_start_failure(&reason);
                }
                if let Some(load) = state.loads.remove(&key) {
                    load.send_replace(ModelLoadState::Failed(reason.clone()));
                }
                state.load_failures.insert(key, (Instant::now(), reason));
            }
        }
        drop(state);
        self.memory_freed.notify_waiters();
    }

    /// Returns the available models, rescanning if the last scan is older than `max_age` or the directory changed.
    async fn rescan_models_if_stale(self: &Arc<Self>, max_age: Duration) -> Arc<[ScannedModel]> {
        let cached_fingerprint = {
            let state = self.state();
            let is_recent = state.scanned_at.is_some_and(|at| at.elapsed() < max_age);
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
        let mut evicted = Vec::new();
        if let Ok(Some((dir_fingerprint, models))) = scan_result {
            state.scanned = models.into();
            state.scanned_at = Some(Instant::now());
            state.dir_fingerprint = dir_fingerprint;
            evicted = state.evict_models_without_files();
            let still_exists = |fingerprint: &FileSetFingerprint| {
                state.scanned.iter().any(|model| model.fingerprint == Some(*fingerprint))
            };
            lock(&self.shared.digests).retain(|fingerprint, _| still_exists(fingerprint));
        }
        let models = Arc::clone(&state.scanned);
        drop(state);
        // Freeing gigabytes is slow, so do it outside the lock.
        for EvictedModel { key, .. } in evicted {
            info!(
                actor = NAME,
                model = key.name,
                "model unloaded because its file or its engine was removed or replaced"
            );
        }
        models
    }
}

impl ChildProcesses for ModelCache {
    fn list(&self) -> Vec<ActorInfo> {
        let state = self.state();
        let histories = state.histories.iter();
        histories
            .map(|(key, it)| {
                it.to_actor_info(
                    state.residents.reference_count(key),
                    self.parallel.load(Ordering::Relaxed),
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
                model.engine.process().kill("injected");
            }
        }
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Formats the error for a model that exceeds the memory budget.
fn model_exceeds_memory_message(model: &ScannedModel, error: &MemoryBudgetError) -> String {
    let fix = "choose a smaller model or raise inference.edge.memory_bytes";
    format!("model {}: {error}; {fix}", model.name)
}

impl ModelCacheState {
    /// Removes a model from the cache. Its engine stops when the returned value is dropped.
    fn unload(&mut self, key: LoadedModelKey) -> EvictedModel {
        self.keep_alives.remove(&key);
        self.histories.remove(&key);
        EvictedModel {
            _load: self.loads.remove(&key),
            _file_lock: self.file_locks.remove(&key),
            key,
        }
    }

    /// Returns when an idle model will be unloaded, or `None` if it is in use, loading or kept indefinitely.
    fn idle_unload_time(&self, key: &LoadedModelKey) -> Option<Instant> {
        let is_loading = self
            .loads
            .get(key)
            .is_some_and(|load| matches!(*load.borrow(), ModelLoadState::Loading));
        match self.keep_alives.get(key)? {
            (last_used, KeepAlive::For(ms))
                if !is_loading && self.residents.reference_count(key) == 0 =>
            {
                Some(*last_used + Duration::from_millis(*ms))
            }
            _ => None,
        }
    }

    /// Drops cached state of files that no longer exist, and evicts their models unless they are in use.
    fn evict_models_without_files(&mut self) -> Vec<EvictedModel> {
        let models = Arc::clone(&self.scanned);
        let still_exists = |key: &LoadedModelKey| {
            models.iter().any(|model| {
                model.header.is_ok()
                    && LoadedModelKey { purpose: key.purpose, ..LoadedModelKey::for_model(model) }
                        == *key
            })
        };
        self.load_failures.retain(|key, _| still_exists(key));
        // Includes models still in use, since a replacement file may have the same name.
        self.histories.retain(|key, _| still_exists(key));
        let evicted = self.residents.evict(|key| !still_exists(key));
        evicted.into_iter().map(|key| self.unload(key)).collect()
    }
}

impl LoadedModelKey {
    fn for_model(scanned_model: &ScannedModel) -> Self {
        let ScannedModel { source, fingerprint, purpose, .. } = scanned_model;
        Self {
            name: source.display_name(),
            fingerprint: *fingerprint,
            purpose: *purpose,
            program: scanned_model.llama_settings.as_ref().map(|it| it.program.clone()),
        }
    }
}
