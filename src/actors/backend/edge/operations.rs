//! Carries out the scheduler's operations, one at a time: saving, restoring and deleting states, and unloading models.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bizra_backends::edge::state_store::{DIR_NAME, StateStore, StoredStates};
use bizra_gateway::{CacheUsage, Operation, Outcome, Scheduler};
use bizra_os::{clock, machine};
use tokio::time::timeout;
use tracing::warn;

use crate::actors::backend::edge::NAME;
use crate::actors::backend::edge::cache::ModelCache;

/// Interval at which the scheduler is told the time and the free disk space while nothing happens.
const TICK_INTERVAL: Duration = Duration::from_secs(60);

/// Disk space that saved states leave free beyond `store.free_bytes_min`, for what the store and others write between
/// two ticks.
const DISK_MARGIN_BYTES: u64 = 1 << 30;

impl ModelCache {
    /// Loads the index of the states on disk, and then carries out operations. Never returns.
    pub(super) async fn run_operations(self: Arc<Self>) {
        self.open_state_store().await;
        let mut reported = CacheUsage::default();
        loop {
            let next = |it: &Scheduler| {
                let (operation, deleted) = (it.operation(), it.deleted_states());
                (operation.is_some() || !deleted.is_empty() || it.cache_usage() != reported)
                    .then(|| (operation.cloned(), deleted.to_vec()))
            };
            let next = timeout(TICK_INTERVAL, self.scheduler.wait_for(next)).await;
            let (operation, deleted) = next.unwrap_or_default();
            let deleted_count = deleted.len();
            if deleted_count > 0
                && let Err(error) = self.shared.states.run(move |it| it.delete(&deleted)).await
            {
                warn!(actor = NAME, %error, "failed to delete a conversation from {DIR_NAME}");
            }
            let spare_disk_bytes = self.spare_disk_bytes().await;
            self.scheduler.update(|it| it.tick(clock::now_ms(), spare_disk_bytes));
            let outcome = match &operation {
                Some(Operation::Unload(model)) => {
                    self.unload(*model).await;
                    Some(Outcome::Done)
                }
                Some(operation) => {
                    Some(self.scheduler.operate(operation, &self.shared.states).await)
                }
                None => None,
            };
            let usage = self.scheduler.update(|it| {
                it.finish_operation(deleted_count, outcome);
                it.cache_usage()
            });
            if let Some(operation) = operation {
                self.meter.record_operation(operation.name(), outcome != Some(Outcome::Failed));
            }
            let CacheUsage { memory_bytes, disk_bytes, written_bytes_today, dropped } = usage;
            self.meter.record_usage(
                [memory_bytes, disk_bytes, written_bytes_today],
                dropped - reported.dropped,
            );
            if written_bytes_today > reported.written_bytes_today {
                // At worst, a restart renews the daily limit.
                let _ = self
                    .shared
                    .states
                    .run(move |it| it.record_written_bytes(written_bytes_today))
                    .await;
            }
            reported = usage;
        }
    }

    /// Opens the store even if the prompt cache is disabled, so that what it holds from before is deleted. llama.cpp also
    /// erases slots only if it has a directory.
    async fn open_state_store(&self) {
        let dir = self.shared.data_dir.join(DIR_NAME);
        let opened = self.shared.states.replace(move |store| {
            // The states in memory end with the incarnation that had their index.
            *store = None;
            let (opened, stored) = StateStore::open(dir)?;
            *store = Some(opened);
            Ok(stored)
        });
        let stored = opened.await.unwrap_or_else(|error| {
            warn!(actor = NAME, %error, "cannot open {DIR_NAME}; conversations will not be saved");
            StoredStates::default()
        });
        let spare_disk_bytes = self.spare_disk_bytes().await;
        self.scheduler.update(|it| {
            it.load_states(stored.states, stored.written_bytes, clock::now_ms());
            it.tick(clock::now_ms(), spare_disk_bytes);
        });
        // Only this function sets it.
        let _ = self.states_indexed.set(());
    }

    /// Returns the directory in which engines save states; `None` if it is unusable.
    pub(super) async fn state_dir(&self) -> Option<PathBuf> {
        self.states_indexed.wait().await;
        self.shared.states.run(|it| it.create_dir()).await.ok()
    }

    /// Free disk space beyond what the store needs, in bytes.
    async fn spare_disk_bytes(&self) -> i64 {
        let free =
            self.shared.states.run(|it| Ok(machine::available_disk_bytes(&it.create_dir()?))).await;
        let reserve = self.settings().store.free_bytes_min.saturating_add(DISK_MARGIN_BYTES);
        free.ok().flatten().map_or(0, |free| free.checked_signed_diff(reserve).unwrap_or(0))
    }

    /// Deletes the cached conversations of `account`, or of all accounts. Those in memory and on disk are gone when it
    /// returns, and the engines' slots are emptied as soon as they are idle.
    ///
    /// # Errors
    /// The reason why a file may be left.
    pub(super) async fn erase_conversations(&self, account: Option<&str>) -> Result<(), String> {
        self.states_indexed.wait().await;
        self.scheduler.update(|it| it.erase(account));
        self.scheduler.wait_for(|it| it.deleted_states().is_empty().then_some(())).await;
        let dir = self.shared.data_dir.join(DIR_NAME);
        let deleted = self.shared.states.replace(move |store| match store {
            Some(store) => store.delete(&[]),
            // Without an index, nobody's files can be told apart.
            None if dir.is_dir() => std::fs::remove_dir_all(dir),
            None => Ok(()),
        });
        deleted.await.map_err(|error| {
            format!("cannot delete from {DIR_NAME} in the data directory: {error}")
        })
    }

    /// Writes the conversations in slots and in memory to disk, the latest first.
    pub(super) async fn save_conversations(&self) {
        self.scheduler.update(Scheduler::close);
        self.scheduler.wait_for(|it| it.is_closed().then_some(())).await;
    }
}
