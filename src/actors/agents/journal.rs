//! Write-through journal that keeps the in-memory agent state consistent with its rows in the store.

use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bizra_agents::agent::AgentError;
use bizra_agents::registry::{
    AgentHostingLimits, AgentRegistry, AgentRegistryChanges, AgentReply, PersistedAgentEntry,
};
use bizra_config::AgentsConfig;
use bizra_store::{KeyValueTable, KeyValueWriteBatch, Store, StoreError};
use tokio::sync::{Mutex, Notify, broadcast};

use super::sandboxes::SandboxedComponent;
use super::{TICK, unavailable_error};
use crate::actor::{output_or_panic, run_blocking};

/// Capacity of the channel that broadcasts agents' replies: one entry for each caller that can be waiting for a reply.
const REPLIES_MAX: usize = 512;

#[derive(Debug)]
struct CachedAgentRegistry {
    registry: AgentRegistry,
    /// Whether the cache may differ from the disk, because a write failed but may still have been persisted.
    is_stale: bool,
}

/// Agent registry, persisted in the store and cached in memory, with notifications of changes and replies.
#[derive(Debug)]
pub(super) struct AgentJournal {
    limits: AgentHostingLimits,
    store: Arc<Store>,
    cache: Arc<Mutex<CachedAgentRegistry>>,
    changed: Notify,
    replies: broadcast::Sender<Arc<(u64, AgentReply)>>,
}

fn map_store_error(error: &StoreError) -> AgentError {
    match error {
        StoreError::DiskFull { .. } => AgentError::DiskFull(error.to_string()),
        _ => unavailable_error(error),
    }
}

impl AgentJournal {
    pub(super) fn new(config: &AgentsConfig, store: Arc<Store>) -> Self {
        let limits = AgentHostingLimits {
            agents_max: config.agents_max,
            visiting_agents_max: config.visitors_max,
            visiting_agent_grant: config.visitors.clone(),
            migration_timeout_ms: config.trip_seconds.saturating_mul(1000),
        };
        let cache = Arc::new(Mutex::new(CachedAgentRegistry {
            registry: AgentRegistry::new(limits.clone()),
            is_stale: false,
        }));
        Self {
            limits,
            store,
            cache,
            changed: Notify::new(),
            replies: broadcast::Sender::new(REPLIES_MAX),
        }
    }

    /// Reloads the agent state from disk, once the last write from before the actor's restart has completed.
    pub(super) async fn reload_from_disk(&self) -> Result<(), AgentError> {
        let mut cache = self.cache.lock().await;
        cache.registry = self.load_registry_from_store().await?;
        Ok(())
    }

    async fn load_registry_from_store(&self) -> Result<AgentRegistry, AgentError> {
        let (store, mut registry) =
            (Arc::clone(&self.store), AgentRegistry::new(self.limits.clone()));
        let rows = run_blocking(move || {
            store.rows_with_prefix::<(String, Option<PersistedAgentEntry>)>(
                KeyValueTable::Agents,
                "",
            )
        });
        registry.apply_persisted_entries(rows.await.map_err(unavailable_error)?);
        Ok(registry)
    }

    pub(super) async fn with_registry<T>(&self, read: impl FnOnce(&AgentRegistry) -> T) -> T {
        read(&self.cache.lock().await.registry)
    }

    /// Reads the WebAssembly component with this digest. Components are stored only while an agent needs them.
    pub(super) async fn read_component(&self, digest: &str) -> Result<Option<Vec<u8>>, AgentError> {
        let (store, digest) = (Arc::clone(&self.store), digest.to_owned());
        run_blocking(move || {
            let text: Option<String> =
                store.read_row(KeyValueTable::AgentCode, &digest).map_err(unavailable_error)?;
            text.map(|text| STANDARD.decode(text).map_err(unavailable_error)).transpose()
        })
        .await
    }

    /// Fails if the disk is nearly full or not writable.
    pub(super) fn check_writable(&self) -> Result<(), AgentError> {
        self.store.current_write_error().map_or(Ok(()), |error| Err(map_store_error(&error)))
    }

    /// Applies `transition` to the agent registry and waits until the change is on disk. Also stores the WebAssembly
    /// `component` if an agent now uses it.
    pub(super) async fn apply_and_persist(
        self: &Arc<Self>,
        component: Option<&SandboxedComponent>,
        transition: impl FnOnce(&AgentRegistry) -> Result<AgentRegistryChanges, AgentError>,
    ) -> Result<(), AgentError> {
        let mut cache = Arc::clone(&self.cache).lock_owned().await;
        if cache.is_stale {
            // The on-disk state is certain only after another write has succeeded.
            let mut noop_batch = KeyValueWriteBatch::default();
            noop_batch.remove(KeyValueTable::Agents, "");
            self.store.write_rows(noop_batch).await.map_err(|error| map_store_error(&error))?;
            *cache = CachedAgentRegistry {
                registry: self.load_registry_from_store().await?,
                is_stale: false,
            };
        }
        let changes = transition(&cache.registry)?;
        if changes.rows.is_empty() {
            return Ok(());
        }
        let (batch, journal) =
            (agent_changes_to_write_batch(&cache.registry, &changes, component), Arc::clone(self));
        // Spawned, so that memory stays consistent with the disk even if the caller is cancelled.
        let write_task = bizra_os::task::spawn(async move {
            cache.is_stale = true;
            journal.store.write_rows(batch).await.map_err(|error| map_store_error(&error))?;
            cache.registry.apply_persisted_entries(changes.rows);
            cache.is_stale = false;
            journal.changed.notify_one();
            changes.replies.into_iter().for_each(|reply| _ = journal.replies.send(reply.into()));
            Ok(())
        });
        output_or_panic(write_task.await).await
    }

    /// Retries the write until it succeeds, for results of work that must not be repeated. The store logs its own
    /// failures.
    pub(super) async fn apply_and_persist_with_retry(
        self: &Arc<Self>,
        transition: impl Fn(&AgentRegistry) -> AgentRegistryChanges,
    ) {
        while self.apply_and_persist(None, |registry| Ok(transition(registry))).await.is_err() {
            tokio::time::sleep(TICK).await;
        }
    }

    pub(super) async fn wait_for_change(&self) {
        self.changed.notified().await;
    }

    pub(super) fn subscribe_replies(&self) -> broadcast::Receiver<Arc<(u64, AgentReply)>> {
        self.replies.subscribe()
    }
}

fn agent_changes_to_write_batch(
    registry: &AgentRegistry,
    changes: &AgentRegistryChanges,
    component: Option<&SandboxedComponent>,
) -> KeyValueWriteBatch {
    let (mut batch, no_changes) = (KeyValueWriteBatch::default(), AgentRegistryChanges::default());
    for (key, row) in &changes.rows {
        match row {
            Some(row) => batch.put(KeyValueTable::Agents, key, &(key, row)),
            None => batch.remove(KeyValueTable::Agents, key),
        }
    }
    let (before, after) =
        (registry.wasm_digests_in_use(&no_changes), registry.wasm_digests_in_use(changes));
    before.difference(&after).for_each(|digest| batch.remove(KeyValueTable::AgentCode, *digest));
    if let Some(component) = component
        .filter(|it| after.contains(it.digest.as_str()) && !before.contains(it.digest.as_str()))
    {
        batch.put(KeyValueTable::AgentCode, &component.digest, &STANDARD.encode(&component.bytes));
    }
    batch
}
