//! The models of the edge backend: which there are, and which of them are in memory.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};
use std::{fs, io};

use bizra_backends::edge::built_in::BuiltInEngine;
use bizra_backends::edge::catalogue::{EngineRole, FoundModel, LocalModels};
use bizra_backends::edge::llama_server::{EngineError, LlamaServer, LlamaServerSettings};
use bizra_backends::edge::process::EngineProcess;
use bizra_backends::models::tuning::Tuning;
use bizra_backends::models::{Hold, hold};
use bizra_config::Speculation;
use bizra_domain::inference::resident::{NoMemory, Residents};
use bizra_domain::inference::{BackendError, InferenceRequest};
use bizra_engine::demo::{DEMO_NAME, DEMO_NOTE};
use bizra_engine::generate::GenerateLimits;
use bizra_engine::model::{KnownDigest, ModelSource, digest};
use bizra_engine::peek::{Peek, Stamp};
use tokio::sync::{Notify, watch};
use tracing::{info, warn};

use crate::actor::ChildProcesses;
use crate::actors::backend::edge::history::EngineHistory;
use crate::actors::backend::edge::{NAME, decides};
use crate::messages::event::Events;
use crate::messages::supervisor::ActorInfo;

/// What was seen of files counts for so long, unless their folder changes or a model is asked for that
/// was not seen.
const LOOK_PAUSE: Duration = Duration::from_secs(5);

/// Names of what is not there make it look no more often than this.
const LOOK_PAUSE_MIN: Duration = Duration::from_millis(200);

/// A model that could not be loaded is tried again after so long: memory may be free by then.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// Tokens of context in a process of its own: never less, or nothing of use would fit; and never more,
/// which is what agents fill.
const CONTEXT_MIN: usize = 4096;
const CONTEXT_MAX: usize = 64 << 10;

/// Models, in memory and not. Outlives the actor.
#[derive(Debug)]
pub(super) struct ModelCache {
    catalogue: Arc<LocalModels>,
    /// Runs files where it is installed.
    server: Option<LlamaServerSettings>,
    /// As it was at the start: a running engine cannot change it.
    tuning: Tuning,
    /// What a request may use of the built-in engine, and how many compute there at once.
    limits: GenerateLimits,
    parallel: usize,
    memory_bytes: u64,
    state: Mutex<CacheState>,
    pub(super) events: OnceLock<Events>,
    /// A use has ended.
    freed: Notify,
    /// Held while room is waited for, so that who came first is served first.
    admission_order: tokio::sync::Mutex<()>,
}

#[derive(Debug)]
struct CacheState {
    seen: Arc<[FoundModel]>,
    seen_at: Option<Instant>,
    /// The state of their folder then.
    folder: Option<Stamp>,
    residents: Residents<ModelKey>,
    loads: BTreeMap<ModelKey, watch::Sender<Load>>,
    /// Of each model that is loaded or failed to, over the restarts of its engine.
    histories: BTreeMap<ModelKey, EngineHistory>,
    /// Keeps the files of models in memory from being removed from the model store.
    holds: BTreeMap<ModelKey, Hold>,
    /// When and why models could not be loaded the last time, until they are.
    broken: BTreeMap<ModelKey, (Instant, String)>,
    digests: BTreeMap<Stamp, KnownDigest>,
}

/// A file in one state, or a model inside the program.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ModelKey {
    title: String,
    stamp: Option<Stamp>,
    /// A model may be in memory once for each role.
    role: EngineRole,
}

/// A model that is no longer needed, with what keeps its engine and its file.
struct Unloaded {
    key: ModelKey,
    _load: Option<watch::Sender<Load>>,
    _hold: Option<Hold>,
}

/// How far a model is.
#[derive(Clone, Debug)]
enum Load {
    Loading,
    Ready(LoadedModel),
    Broken(String),
}

/// A model that answers. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct LoadedModel {
    /// The process that it runs in.
    pub(super) engine: Arc<dyn EngineProcess>,
    /// `blake3:` and the hex digest of all its bytes.
    pub(super) digest: String,
}

/// What loading a model gives.
struct Loaded {
    engine: Arc<dyn EngineProcess>,
    digest: KnownDigest,
    /// Keeps its file from being removed from the model store.
    held: Option<Hold>,
}

/// Where a model stands, for those who ask.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ModelState {
    /// On disk.
    OnDisk,
    /// On its way into memory.
    Loading,
    /// In memory.
    Loaded,
    /// It cannot be loaded.
    Broken(String),
}

/// A use of a model, which keeps it in memory until it is dropped.
#[derive(Debug)]
pub(super) struct Lease {
    pub(super) model: LoadedModel,
    held: ModelUse,
}

impl Lease {
    /// Counts an answer of its engine that took so long.
    pub(super) fn count_answer(&self, time: Duration) {
        if let Some(history) = self.held.cache.state().histories.get(&self.held.key) {
            history.answered(time);
        }
    }
}

/// Ends the use when it is dropped.
#[derive(Debug)]
struct ModelUse {
    cache: Arc<ModelCache>,
    key: ModelKey,
}

impl Drop for ModelUse {
    fn drop(&mut self) {
        self.cache.state().residents.release(&self.key);
        self.cache.freed.notify_waiters();
    }
}

impl ModelCache {
    /// The models of `catalogue`, of which at most so many bytes are in memory. With `server` it runs the
    /// files.
    pub(super) fn new(
        catalogue: LocalModels,
        server: Option<LlamaServerSettings>,
        tuning: Tuning,
        memory_bytes: u64,
        limits: GenerateLimits,
        parallel: usize,
    ) -> Self {
        let catalogue = if server.is_some() { catalogue.with_server() } else { catalogue };
        let state = CacheState {
            seen: Arc::from([]),
            seen_at: None,
            folder: None,
            residents: Residents::new(memory_bytes),
            loads: BTreeMap::new(),
            histories: BTreeMap::new(),
            holds: BTreeMap::new(),
            broken: BTreeMap::new(),
            digests: BTreeMap::new(),
        };
        Self {
            catalogue: Arc::new(catalogue),
            tuning,
            server,
            limits,
            parallel,
            memory_bytes,
            state: Mutex::new(state),
            events: OnceLock::new(),
            freed: Notify::new(),
            admission_order: tokio::sync::Mutex::default(),
        }
    }

    fn state(&self) -> MutexGuard<'_, CacheState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Preloads the default model unless an engine runs, and gives those that were broken another try.
    pub(super) fn open(self: &Arc<Self>) {
        self.state().broken.clear();
        let cache = Arc::clone(self);
        tokio::spawn(async move {
            match cache.find(None).await {
                // A request came first. Loading the default now could evict the model that it asked for.
                Ok(_) if cache.has_engine() => {}
                // `load` logs its own failures.
                Ok(seen) => _ = cache.take(&seen).await,
                Err(error) => warn!(actor = NAME, %error, "no model, the node serves without"),
            }
        });
    }

    /// Whether any engine runs or is starting.
    fn has_engine(&self) -> bool {
        self.state().loads.values().any(|load| match &*load.borrow() {
            Load::Loading => true,
            Load::Ready(model) => model.engine.process().end().is_none(),
            Load::Broken(_) => false,
        })
    }

    /// All models, the default first, and where each stands.
    pub(super) async fn list(&self) -> Vec<(FoundModel, ModelState)> {
        let seen = self.look(LOOK_PAUSE).await;
        let state = self.state();
        let standing = |seen: &FoundModel| {
            let key = ModelKey::of(seen);
            match state.loads.get(&key).map(|load| load.borrow().clone()) {
                Some(Load::Ready(it)) if it.engine.process().end().is_some() => ModelState::OnDisk,
                Some(Load::Ready(_)) => ModelState::Loaded,
                Some(Load::Loading) => ModelState::Loading,
                Some(Load::Broken(reason)) => ModelState::Broken(reason),
                None => match (&seen.peek, state.broken.get(&key)) {
                    (Err(reason), _) | (_, Some((_, reason))) => ModelState::Broken(reason.clone()),
                    (Ok(peek), None) => {
                        let fits = state.residents.could_fit(self.needed_bytes(seen, peek));
                        fits.map_or_else(
                            |error| ModelState::Broken(too_large(seen, &error)),
                            |()| ModelState::OnDisk,
                        )
                    }
                },
            }
        };
        seen.iter().map(|seen| (seen.clone(), standing(seen))).collect()
    }

    /// The model of this name, or the default.
    ///
    /// # Errors
    /// When there is none, or its file cannot be used.
    pub(super) async fn find(&self, asked: Option<&str>) -> Result<FoundModel, BackendError> {
        let is_asked = |seen: &&FoundModel| asked.is_none_or(|name| seen.name == name);
        let mut seen = self.look(LOOK_PAUSE).await;
        // It may have come since.
        if seen.iter().find(is_asked).is_none_or(|seen| seen.peek.is_err()) {
            seen = self.look(LOOK_PAUSE_MIN).await;
        }
        let Some(found) = seen.iter().find(is_asked) else {
            let model = asked.unwrap_or_default().to_owned();
            let available = seen.iter().filter(|seen| seen.peek.is_ok());
            let available = available.map(|seen| seen.name.clone()).collect();
            return Err(BackendError::UnknownModel { model, available });
        };
        match &found.peek {
            Ok(_) => Ok(found.clone()),
            Err(reason) => Err(BackendError::Unusable(reason.clone())),
        }
    }

    /// The model whose bytes have this digest, if the built-in engine reads it, and the bytes of its weights. Files
    /// that were never loaded are read only if they have this name.
    pub(super) async fn find_digest(&self, name: &str, wanted: &str) -> Option<(ModelSource, u64)> {
        for seen in self.look(LOOK_PAUSE).await.iter() {
            let Some(peek) = seen.peek.as_ref().ok().filter(|peek| peek.parameters.is_some())
            else {
                continue;
            };
            let known = seen.stamp.and_then(|stamp| self.state().digests.get(&stamp).cloned());
            let has_name = seen.name == name || seen.aliases.iter().any(|alias| alias == name);
            if known.is_none() && !has_name {
                continue;
            }
            let source = seen.source.clone();
            let read = tokio::task::spawn_blocking(move || digest(&source, known.as_ref()));
            let Ok(Ok(read)) = read.await else { continue };
            let is_wanted = read.digest == wanted;
            if let Some(stamp) = read.stamp {
                self.state().digests.insert(stamp, read);
            }
            if is_wanted {
                return Some((seen.source.clone(), peek.weights_bytes));
            }
        }
        None
    }

    /// A use of a model that was found; loads it, if need be when others make room.
    ///
    /// # Errors
    /// When it cannot be loaded, or never fits.
    pub(super) async fn take(self: &Arc<Self>, seen: &FoundModel) -> Result<Lease, BackendError> {
        let key = ModelKey::of(seen);
        let mut load = {
            let _first = self.admission_order.lock().await;
            loop {
                let mut freed = std::pin::pin!(self.freed.notified());
                // From here on, a use that ends is noticed.
                freed.as_mut().enable();
                match self.begin(&key, seen) {
                    Ok(load) => break load,
                    Err(NoMemory::Now { .. }) => freed.await,
                    Err(error @ NoMemory::Never { .. }) => {
                        let reason = too_large(seen, &error);
                        let failure = (Instant::now(), reason.clone());
                        if self.state().broken.insert(key, failure).is_none() {
                            warn!(actor = NAME, reason, "a model is too large");
                        }
                        return Err(BackendError::Unusable(reason));
                    }
                }
            }
        };
        let held = ModelUse { cache: Arc::clone(self), key };
        let ended = load.wait_for(|load| !matches!(load, Load::Loading)).await;
        match ended.as_deref() {
            Ok(Load::Ready(model)) => Ok(Lease { model: model.clone(), held }),
            Ok(Load::Broken(reason)) => Err(BackendError::Unusable(reason.clone())),
            _ => Err(BackendError::Unavailable(format!("model {} was not loaded", seen.name))),
        }
    }

    /// Begins a use, and the load if there is none yet.
    fn begin(
        self: &Arc<Self>,
        key: &ModelKey,
        seen: &FoundModel,
    ) -> Result<watch::Receiver<Load>, NoMemory> {
        let mut state = self.state();
        if let Some((at, reason)) = state.broken.get(key)
            && at.elapsed() < RETRY_PAUSE
        {
            return Ok(watch::Sender::new(Load::Broken(reason.clone())).subscribe());
        }
        let bytes = seen.peek.as_ref().map_or(0, |peek| self.needed_bytes(seen, peek));
        // A process that is gone is started again, in the same room.
        if let Some(load) = state.loads.get(key)
            && matches!(&*load.borrow(), Load::Ready(model) if model.engine.process().end().is_some())
        {
            state.loads.remove(key);
        }
        let gone = state.residents.admit(key.clone(), bytes)?;
        let gone: Vec<_> = gone.into_iter().map(|key| state.unload(key)).collect();
        let (load, is_new) = match state.loads.get(key) {
            Some(load) => (load.subscribe(), false),
            None => {
                let load = watch::Sender::new(Load::Loading);
                let receiver = load.subscribe();
                state.loads.insert(key.clone(), load);
                state
                    .histories
                    .entry(key.clone())
                    .or_insert_with(|| EngineHistory::new(seen, self.events.get().cloned()))
                    .starts();
                (receiver, true)
            }
        };
        drop(state);
        for Unloaded { key, .. } in &gone {
            info!(actor = NAME, model = key.title, "model unloaded to make room");
        }
        // Gigabytes are given back here, not under the lock.
        drop(gone);
        if is_new {
            let (cache, key, seen) = (Arc::clone(self), key.clone(), seen.clone());
            tokio::spawn(async move { cache.load(key, seen).await });
        }
        Ok(load)
    }

    /// The settings for a model that llama.cpp runs.
    fn server_for(&self, seen: &FoundModel) -> Option<&LlamaServerSettings> {
        let is_file = matches!(seen.source, ModelSource::Path(_));
        self.server.as_ref().filter(|_| is_file && seen.role != EngineRole::PromptLogprobs)
    }

    /// How llama.cpp guesses ahead for a model. It cannot where there are pictures, and a decision has no text.
    fn speculation(&self, seen: &FoundModel) -> Speculation {
        let can = seen.role == EngineRole::Main && seen.projector.is_none() && !decides(seen);
        match self.server_for(seen).filter(|_| can).map_or(Speculation::None, |it| it.speculation) {
            Speculation::Auto => self.tuning.speculation(seen),
            chosen => chosen,
        }
    }

    /// Which engine of a model serves a request.
    pub(super) fn role_for(&self, seen: &FoundModel, request: &InferenceRequest) -> EngineRole {
        match request.logprobs {
            Some(wanted) if wanted.has_prompt && self.has_server(seen) => {
                EngineRole::PromptLogprobs
            }
            Some(_) if self.speculation(seen) != Speculation::None => EngineRole::Logprobs,
            _ => EngineRole::Main,
        }
    }

    /// Whether llama.cpp runs a model.
    pub(super) fn has_server(&self, seen: &FoundModel) -> bool {
        self.server_for(seen).is_some()
    }

    /// Tokens of prompt and answer that a model in llama.cpp has room for: as many as it was
    /// made for, while they take no more than a quarter of the memory for models.
    pub(super) fn context_tokens(&self, seen: &FoundModel, peek: &Peek) -> Option<usize> {
        self.server_for(seen)?;
        let left = self.memory_bytes.saturating_sub(peek.weights_bytes);
        let room = left.min(self.memory_bytes / 4) / peek.token_bytes.max(1);
        let room = usize::try_from(room).unwrap_or(usize::MAX).clamp(CONTEXT_MIN, CONTEXT_MAX);
        Some(peek.context_length.min(room))
    }

    /// Bytes that a model takes: its weights, and in llama.cpp what requests remember.
    fn needed_bytes(&self, seen: &FoundModel, peek: &Peek) -> u64 {
        let context = self.context_tokens(seen, peek).unwrap_or(0) as u64;
        let projector = seen.projector.as_ref().filter(|_| self.has_server(seen));
        let weights = peek.weights_bytes + projector.map_or(0, |projector| projector.bytes);
        weights.saturating_add(context.saturating_mul(peek.token_bytes))
    }

    /// The most memory that the process of the built-in engine may take for a model, in bytes: twice what its
    /// weights and its requests need, which is more than any did, and what the program itself takes.
    fn built_in_bytes(&self, peek: &Peek) -> u64 {
        let tokens = peek.context_length.min(self.limits.context_tokens_max) * self.parallel;
        // It remembers numbers of four bytes, where llama.cpp has two.
        let sessions = (tokens as u64).saturating_mul(peek.token_bytes).saturating_mul(2);
        peek.weights_bytes.saturating_add(sessions).saturating_mul(2).saturating_add(1 << 30)
    }

    /// Starts the engine of a model, and reads the digest meanwhile.
    async fn start(&self, seen: &FoundModel, known: Option<KnownDigest>) -> Result<Loaded, String> {
        let source = seen.source.clone();
        let reading = tokio::task::spawn_blocking(move || {
            let held = match &source {
                ModelSource::Path(path) => hold(path).ok(),
                ModelSource::Embedded { .. } => None,
            };
            digest(&source, known.as_ref()).map(|known| (known, held))
        });
        let (engine, read) = tokio::join!(self.start_engine(seen), reading);
        let engine = engine?;
        let fail =
            |reason: &dyn std::fmt::Display| format!("model {}: {reason}", seen.source.title());
        let read = read.unwrap_or_else(|panic| Err(io::Error::other(panic)));
        let (digest, held) = read.map_err(|error| fail(&error))?;
        // The digest names the weights only if nobody wrote in between.
        if let ModelSource::Path(path) = &seen.source
            && fs::metadata(path).ok().map(|metadata| Stamp::of(&metadata)) != digest.stamp
        {
            return Err(fail(&"it changed while it was read"));
        }
        Ok(Loaded { engine, digest, held })
    }

    async fn start_engine(&self, seen: &FoundModel) -> Result<Arc<dyn EngineProcess>, String> {
        let peek = seen.peek.as_ref().map_err(Clone::clone)?;
        if let (Some(settings), ModelSource::Path(path)) = (self.server_for(seen), &seen.source) {
            let context_tokens = self.context_tokens(seen, peek).unwrap_or(CONTEXT_MIN);
            let projector = seen.projector.as_ref().map(|projector| projector.path.clone());
            let speculation = self.speculation(seen);
            let settings =
                LlamaServerSettings { context_tokens, projector, speculation, ..settings.clone() };
            match LlamaServer::start(path, &settings).await {
                Err(error @ EngineError::Start { .. }) if settings.is_optional => {
                    warn!(actor = NAME, model = seen.name, %error, "the built-in engine serves");
                }
                Err(error) => return Err(format!("model {}: {error}", path.display())),
                Ok(server) => return Ok(Arc::new(server)),
            }
        }
        let started = BuiltInEngine::start(&seen.source, self.built_in_bytes(peek), self.limits);
        let engine = started.await.map_err(|error| error.to_string())?;
        Ok(Arc::new(engine))
    }

    async fn load(self: Arc<Self>, key: ModelKey, seen: FoundModel) {
        let began = Instant::now();
        let known = key.stamp.and_then(|stamp| self.state().digests.get(&stamp).cloned());
        let loaded = self.start(&seen, known).await;
        let mut state = self.state();
        match loaded {
            Ok(Loaded { engine, digest, held }) => {
                info!(
                    model = seen.name,
                    engine = engine.build(),
                    digest = digest.digest,
                    elapsed_ms = u64::try_from(began.elapsed().as_millis()).unwrap_or(u64::MAX),
                    resident_bytes = state.residents.bytes(),
                    "model loaded"
                );
                if seen.name == DEMO_NAME && key.stamp.is_none() {
                    info!("the model is {DEMO_NOTE}");
                }
                if let Some(history) = state.histories.get(&key) {
                    history.runs(engine.process());
                }
                let model = LoadedModel { engine, digest: digest.digest.clone() };
                if let Some(stamp) = digest.stamp {
                    state.digests.insert(stamp, digest);
                }
                state.broken.remove(&key);
                if let Some(held) = held {
                    state.holds.insert(key.clone(), held);
                }
                if let Some(load) = state.loads.get(&key) {
                    load.send_replace(Load::Ready(model));
                }
            }
            Err(reason) => {
                warn!(actor = NAME, model = seen.name, reason, "model not loaded");
                state.residents.remove(&key);
                if let Some(history) = state.histories.get(&key) {
                    history.did_not_start(&reason);
                }
                if let Some(load) = state.loads.remove(&key) {
                    load.send_replace(Load::Broken(reason.clone()));
                }
                state.broken.insert(key, (Instant::now(), reason));
                drop(state);
                self.freed.notify_waiters();
            }
        }
    }

    /// What there is, looked at no longer than `pause` ago.
    async fn look(&self, pause: Duration) -> Arc<[FoundModel]> {
        let known = {
            let state = self.state();
            let is_recent = state.seen_at.is_some_and(|at| at.elapsed() < pause);
            is_recent.then_some(state.folder)
        };
        let catalogue = Arc::clone(&self.catalogue);
        // The folder changes with every model that is pulled, imported or removed, which shows at once.
        let looked = tokio::task::spawn_blocking(move || {
            let folder = catalogue.folder();
            (known != Some(folder)).then(|| (folder, catalogue.look()))
        });
        let looked = looked.await;
        let mut state = self.state();
        let mut gone = Vec::new();
        if let Ok(Some((folder, seen))) = looked {
            state.seen = seen.into();
            state.seen_at = Some(Instant::now());
            state.folder = folder;
            gone = state.forget();
        }
        let seen = Arc::clone(&state.seen);
        drop(state);
        // Gigabytes are given back here, not under the lock.
        for Unloaded { key, .. } in gone {
            info!(
                actor = NAME,
                model = key.title,
                "model unloaded, as its file was removed or replaced"
            );
        }
        seen
    }
}

impl ChildProcesses for ModelCache {
    fn list(&self) -> Vec<ActorInfo> {
        let state = self.state();
        let histories = state.histories.iter();
        histories.map(|(key, it)| it.describe(state.residents.users(key), self.parallel)).collect()
    }

    fn kill(&self, name: Option<&str>) {
        let state = self.state();
        for (key, load) in &state.loads {
            let its_name = state.histories.get(key).map(|history| history.name().as_str());
            if (name.is_none() || name == its_name)
                && let Load::Ready(model) = &*load.borrow()
            {
                model.engine.process().kill("injected");
            }
        }
    }
}

/// What is said of a model that never fits.
fn too_large(seen: &FoundModel, error: &NoMemory) -> String {
    let fix = "choose a smaller model or raise inference.edge.memory_bytes";
    format!("model {}: {error}; {fix}", seen.name)
}

impl CacheState {
    /// Takes a model out of memory, which ends its engine when the answer is dropped.
    fn unload(&mut self, key: ModelKey) -> Unloaded {
        self.histories.remove(&key);
        Unloaded { _load: self.loads.remove(&key), _hold: self.holds.remove(&key), key }
    }

    /// Drops what was known of files that are no longer there, and their models unless they are in use.
    fn forget(&mut self) -> Vec<Unloaded> {
        let seen = Arc::clone(&self.seen);
        let is_there = |stamp: &Stamp| seen.iter().any(|seen| seen.stamp == Some(*stamp));
        self.digests.retain(|stamp, _| is_there(stamp));
        let is_left = |key: &ModelKey| key.stamp.is_none_or(|stamp| is_there(&stamp));
        self.broken.retain(|key, _| is_left(key));
        // Also of those still in use, whose names the files that replaced them may have.
        self.histories.retain(|key, _| is_left(key));
        let gone = self.residents.evict(|key| !is_left(key));
        gone.into_iter().map(|key| self.unload(key)).collect()
    }
}

impl ModelKey {
    fn of(seen: &FoundModel) -> Self {
        let FoundModel { source, stamp, role, .. } = seen;
        Self { title: source.title(), stamp: *stamp, role: *role }
    }
}
