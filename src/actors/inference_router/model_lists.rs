//! Cache of each backend's model list, also used as a fallback when a backend does not respond.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_domain::inference::ModelInfo;
use bizra_domain::inference::route::{ModelAvailability, find_model};
use futures_util::future::join_all;
use tokio::time::Instant;

use crate::actors::inference_router::pool::BackendPool;
use crate::actors::inference_router::{Backend, BackendAddr, peer};
use crate::messages::addr::{CallError, Deadline};

/// Timeout for a backend to list its models: slightly more than the two seconds that a health probe of a model server
/// may take.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum age of a backend's cached model list, so that a busy node does not query every backend for every request. A
/// model removed in the meantime is detected when it is used.
const AGE_MAX: Duration = Duration::from_secs(1);

/// Maximum age of a backend's cached model list, for requests that name no model. A model server that has just started
/// may go unnoticed for this long.
const DEFAULT_MODEL_AGE_MAX: Duration = Duration::from_secs(5);

/// Cached model lists of all backends. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct BackendModelListCache {
    pool: BackendPool,
    lists: Arc<[Mutex<CachedBackendModelList>]>,
}

#[derive(Debug, Default)]
struct CachedBackendModelList {
    refreshed_at: Option<Instant>,
    models: Vec<ModelInfo>,
    /// Whether the backend has reported its model list yet. Until it has, no model can be ruled out for it.
    is_listed: bool,
}

impl BackendModelListCache {
    pub(super) fn new(pool: BackendPool) -> Self {
        let lists = pool.backends().iter().map(|_| Mutex::default()).collect();
        Self { pool, lists }
    }

    fn mark_external(&self, backend: &Backend, mut models: Vec<ModelInfo>) -> Vec<ModelInfo> {
        let is_external = match &backend.addr {
            addr @ BackendAddr::Peer(_) => {
                addr.is_local_or_allowed_peer(&self.pool.rules().external_members)
            }
            BackendAddr::Actor(_) => {
                self.pool.server_rules(backend).is_some_and(|it| it.external_host.is_some())
            }
        };
        for model in &mut models {
            model.is_external = is_external || backend.forwards_to_cloud(&model.name);
        }
        models
    }

    /// Returns each backend's cached models that match `name`, or `None` if any list is stale. Configured aliases play
    /// no part.
    pub(super) fn find_cached_models(&self, name: &str) -> Option<Vec<Vec<ModelInfo>>> {
        let now = Instant::now();
        self.refresh_peer_model_lists(now);
        let matching_models = |cached: &Mutex<CachedBackendModelList>| {
            let cached = lock(cached);
            let is_recent = cached.refreshed_at.is_some_and(|at| now.duration_since(at) <= AGE_MAX);
            let matching =
                cached.models.iter().filter(|model| find_model([*model], name).is_some());
            is_recent.then(|| matching.cloned().collect::<Vec<_>>())
        };
        self.lists.iter().map(matching_models).collect()
    }

    /// Whether the backend at `backend_index` has listed its models.
    pub(super) fn has_listed_models(&self, backend_index: usize) -> bool {
        lock(&self.lists[backend_index]).is_listed
    }

    /// Whether a cached list has a model that runs outside the owner's network, such as a cloud model of Ollama.
    pub(super) fn has_external_model(&self) -> bool {
        self.lists.iter().any(|list| lock(list).models.iter().any(|it| it.is_external))
    }

    /// Returns the cached context length in tokens of a model of the backend at `backend_index`.
    pub(super) fn context_length(&self, backend_index: usize, model: &str) -> Option<usize> {
        find_model(&lock(&self.lists[backend_index]).models, model)?.context_length
    }

    /// Refreshes the cached model lists of federation members. This needs no network request, so it can be done every
    /// time.
    fn refresh_peer_model_lists(&self, now: Instant) {
        for (backend, cached) in self.pool.backends().iter().zip(self.lists.iter()) {
            if let BackendAddr::Peer(slot) = &backend.addr {
                *lock(cached) = CachedBackendModelList {
                    refreshed_at: Some(now),
                    models: self.mark_external(backend, peer::peer_models(slot)),
                    is_listed: true,
                };
            }
        }
    }

    /// Returns, for each backend, whether it has a model to serve a request that does not specify one.
    pub(super) async fn default_model_availability(
        &self,
        deadline: Deadline,
    ) -> Vec<ModelAvailability> {
        let now = Instant::now();
        self.refresh_peer_model_lists(now);
        let is_recent = |cached: &Mutex<CachedBackendModelList>| {
            lock(cached)
                .refreshed_at
                .is_some_and(|at| now.duration_since(at) <= DEFAULT_MODEL_AGE_MAX)
        };
        if !self.lists.iter().all(is_recent) {
            self.refresh(deadline).await;
        }
        let availability = |cached: &Mutex<CachedBackendModelList>| {
            let cached = lock(cached);
            let mut models = cached.models.iter().filter(|model| !model.is_encoder()).peekable();
            match models.peek() {
                None if !cached.is_listed => ModelAvailability::Unavailable,
                None => ModelAvailability::NoModels,
                Some(first) if first.is_demo => ModelAvailability::Demo,
                Some(_) => {
                    if models.any(|model| model.is_available) {
                        ModelAvailability::Available
                    } else {
                        ModelAvailability::Unavailable
                    }
                }
            }
        };
        self.lists.iter().map(availability).collect()
    }

    /// Like [`Self::refresh_without_aliases`], and adds each configured alias of a single model to that model.
    pub(super) async fn refresh(&self, deadline: Deadline) -> Vec<Vec<ModelInfo>> {
        let mut lists = self.refresh_without_aliases(deadline).await;
        for models in &mut lists {
            let aliases = self.pool.rules().aliases.iter().filter(|(_, it)| it.models.len() == 1);
            let targets = aliases.filter_map(|(name, alias)| {
                Some((name, find_model(&*models, &alias.models[0])?.name.clone()))
            });
            for (name, target) in targets.collect::<Vec<_>>() {
                models
                    .iter_mut()
                    .filter(|it| it.name == target)
                    .for_each(|it| it.aliases.push(name.clone()));
            }
        }
        lists
    }

    /// Queries all backends and returns their model lists in order. A backend that does not respond keeps its last
    /// list: being busy does not mean that it has no models. Also applies the concurrency limits that they report.
    pub(super) async fn refresh_without_aliases(&self, deadline: Deadline) -> Vec<Vec<ModelInfo>> {
        let deadline = deadline.capped_to_timeout(LIST_TIMEOUT);
        let backends = self.pool.backends().iter().zip(self.lists.iter()).enumerate();
        let queries = backends.map(async |(index, (backend, cached))| {
            let response = backend.addr.models(deadline).await;
            if let Ok(Some(models)) = &response
                && let Some(limit) = models.first().and_then(|it| it.backend_parallel)
            {
                self.pool.set_concurrency_limit(index, limit);
            }
            update_cached_models(
                &mut lock(cached),
                response.map(|models| models.map(|it| self.mark_external(backend, it))),
            )
        });
        join_all(queries).await
    }
}

fn update_cached_models(
    cached: &mut CachedBackendModelList,
    response: Result<Option<Vec<ModelInfo>>, CallError>,
) -> Vec<ModelInfo> {
    match response {
        Ok(models) => {
            let (refreshed_at, is_listed) = (Some(Instant::now()), models.is_some());
            *cached = CachedBackendModelList {
                refreshed_at,
                models: models.unwrap_or_default(),
                is_listed,
            };
            cached.models.clone()
        }
        Err(CallError::Busy { .. }) => cached.models.clone(),
        Err(error @ (CallError::Timeout { .. } | CallError::Down { .. })) => {
            let mut models = cached.models.clone();
            for model in &mut models {
                (model.is_available, model.is_loaded) = (false, false);
                model.note = Some(error.to_string());
            }
            models
        }
    }
}

/// Locks a cached list. Poisoning is ignored: lists are replaced whole, so a panic leaves none incomplete.
fn lock(cached_list: &Mutex<CachedBackendModelList>) -> MutexGuard<'_, CachedBackendModelList> {
    cached_list.lock().unwrap_or_else(PoisonError::into_inner)
}
