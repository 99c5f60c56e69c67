//! Replaces `node.redb` by a fresh copy, as SQLite's `VACUUM` does. redb copies on write and never clears the pages
//! that it frees, so a removed envelope stays readable in the file until then.

use std::fs::{self, File};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::mpsc::Receiver;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};
use std::{slice, thread};

use tracing::{info, warn};

use super::{HEALTH_CHECK_INTERVAL, StoreWriter, WriteJob, WriteOp, WriteOpResult};
use crate::{
    AppendOutcome, FILE, QUEUED_MAX, StoreError, StoreIoBackend, copy, log, metadata, wal,
};

/// File name of the compacted database copy until it is complete.
const NEW_FILE: &str = "node.redb.new";

/// Delay between background compactions, as a multiple of the last one's duration, so that they take at most 0.1 % of
/// the time.
const DELAY_FACTOR: u32 = 1000;

/// Backoff after a failed compaction of the database file.
const RETRY_BACKOFF: Duration = Duration::from_secs(60);

/// Time that in-flight reads get to finish on the old database file after a compaction has replaced it.
const REPLACED_DB_GRACE_PERIOD: Duration = Duration::from_secs(30);

/// Maximum size in bytes of a database file that is compacted at shutdown, so that shutdown stays fast.
const SHUTDOWN_COMPACTION_BYTES_MAX: u64 = 32 << 20;

/// Interval for polling whether the compacted copy of the database is complete.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

impl StoreWriter {
    /// Compacts the database file if it may still hold pruned or erased envelopes and the delay since the last
    /// compaction has passed.
    pub(super) fn compact_database_if_due(&mut self, jobs: &Receiver<WriteJob>) {
        self.replaced_db
            .take_if(|(_, replaced_at)| replaced_at.elapsed() >= REPLACED_DB_GRACE_PERIOD);
        if Instant::now() >= self.next_compaction_at {
            self.next_compaction_at = Instant::now() + HEALTH_CHECK_INTERVAL;
            self.compact_if_erased_data_remains(jobs);
        }
    }

    pub(super) fn compact_before_closing(&mut self, jobs: &Receiver<WriteJob>) {
        let db_metadata =
            self.backend.data_dir.as_ref().and_then(|dir| fs::metadata(dir.join(FILE)).ok());
        if db_metadata.is_some_and(|db_metadata| db_metadata.len() <= SHUTDOWN_COMPACTION_BYTES_MAX)
        {
            self.compact_if_erased_data_remains(jobs);
        }
    }

    fn compact_if_erased_data_remains(&mut self, jobs: &Receiver<WriteJob>) {
        // redb panics on some corrupt pages.
        let needs_compaction = catch_unwind(AssertUnwindSafe(|| {
            self.shared.with_read_transaction(log::free_pages_may_hold_erased_data)
        }));
        if matches!(needs_compaction, Ok(Ok(true)))
            && let Err(error) = self.compact_database_file(jobs)
        {
            warn!(%error, "failed to compact the store, so removed envelopes may remain in {FILE}");
        }
    }

    /// Replaces the database file with a compacted copy and clears the write-ahead log. While the copy is being made,
    /// new envelopes go to the write-ahead log.
    pub(super) fn compact_database_file(
        &mut self,
        jobs: &Receiver<WriteJob>,
    ) -> Result<(), StoreError> {
        let Some(dir) = self.backend.data_dir.clone() else { return Ok(()) };
        // The duration grows with the file size and must not be reported as a stalled disk.
        self.set_write_start_time(None);
        let started_at = Instant::now();
        self.next_compaction_at = started_at + RETRY_BACKOFF;
        self.failure.clone().map_or(Ok(()), Err)?;
        let new_path = dir.join(NEW_FILE);
        // Remove any partial copy left by a crash.
        let _ = fs::remove_file(&new_path);
        let needed = fs::metadata(dir.join(FILE)).map_err(compaction_error)?.len();
        let free_min = needed.saturating_add(self.backend.free_bytes_min);
        if let Some(free) = (self.backend.free_bytes)().filter(|free| *free < free_min) {
            return Err(StoreError::DiskFull { free, free_min });
        }
        self.commit_if_file_unchanged([&WriteOp::Flush].into_iter())?;
        if !self.shared.unapplied_wal_records().is_empty() {
            return Err(compaction_error("the write-ahead log cannot be applied"));
        }
        let length = (self.backend.read_wal)().map_err(compaction_error)?.len();
        (self.backend.write_wal)(0, &vec![0; length.max(wal::END_MARKER.len())])
            .map_err(compaction_error)?;
        self.copy_db_while_accepting_appends(&new_path, jobs)
            .and_then(|()| self.replace_database_file(&dir, &new_path))
            .inspect_err(|_| _ = fs::remove_file(&new_path))?;
        self.next_compaction_at = Instant::now() + started_at.elapsed() * DELAY_FACTOR;
        info!(
            elapsed_ms = started_at.elapsed().as_millis(),
            "the store was rewritten to purge removed envelopes from disk"
        );
        Ok(())
    }

    fn copy_db_while_accepting_appends(
        &mut self,
        to: &Path,
        jobs: &Receiver<WriteJob>,
    ) -> Result<(), StoreError> {
        let shared = Arc::clone(&self.shared);
        thread::scope(|scope| {
            let copy_thread = scope
                .spawn(|| shared.with_read_transaction(|txn| copy::write_compacted_copy(txn, to)));
            while !copy_thread.is_finished() {
                let job =
                    (self.deferred.len() < QUEUED_MAX).then(|| jobs.try_recv().ok()).flatten();
                match job {
                    None => thread::sleep(POLL_INTERVAL),
                    Some(job) if self.try_append_to_wal(slice::from_ref(&job)).is_some() => {
                        job.respond(Ok(WriteOpResult::Appended(AppendOutcome::New)));
                    }
                    Some(job) => self.deferred.push_back(job),
                }
            }
            copy_thread
                .join()
                .map_err(|_| compaction_error(metadata::DAMAGED_MESSAGE))?
                .map_err(compaction_error)
        })
    }

    fn replace_database_file(&mut self, dir: &Path, new_path: &Path) -> Result<(), StoreError> {
        self.check_file_unchanged()?;
        fs::rename(new_path, dir.join(FILE)).map_err(compaction_error)?;
        // If a step fails from here on, `check_file_unchanged` stops all writes to the old file.
        File::open(dir).and_then(|dir| dir.sync_all()).map_err(compaction_error)?;
        let backend =
            StoreIoBackend::on_disk(dir, self.backend.free_bytes_min).map_err(compaction_error)?;
        let db = (backend.open)(false).map_err(compaction_error)?;
        let old = self.shared.db.write().unwrap_or_else(PoisonError::into_inner).replace(db);
        self.replaced_db = old.map(|old| (old, Instant::now()));
        self.header = (backend.read_fingerprint)().ok().map(|fingerprint| fingerprint.header);
        self.backend = backend;
        Ok(())
    }
}

fn compaction_error(error: impl ToString) -> StoreError {
    StoreError::Compaction(error.to_string())
}
