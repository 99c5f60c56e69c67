//! Audit log files: `audit.log`, its rotated archives, and the anchor file, which records the log's extent to detect
//! truncation.
//!
//! A single writer thread does group commit: up to 256 queued records share one write and one fsync, and a lone record
//! is written without delay. Records are acknowledged only once durable. After a failed write the file is read again
//! and unacknowledged data is truncated before the next write. If acknowledged records are missing, all further appends
//! fail.
//!
//! A full file is rotated, and the hash chain continues in a new file. Only the newest archives are kept; the anchor
//! records where the oldest one begins.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Mutex, PoisonError};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bizra_proof::audit::{AuditChainError, AuditEvent};
use files::AuditFile;
use tokio::sync::oneshot;

mod files;

/// Maximum number of audit records per disk write.
const BATCH_MAX: usize = 256;

/// Maximum number of audit records that may wait for the writer thread: a few batches.
const QUEUED_MAX: usize = 1024;

/// Minimum delay after a failed write before the audit log's files are reopened.
const RETRY_BACKOFF: Duration = Duration::from_millis(500);

/// Error from opening or appending to the audit log.
#[derive(Debug, thiserror::Error)]
pub enum AuditError {
    /// A file could not be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// Existing records of the audit log were modified or removed.
    #[error(
        "{}:{line}: {problem}; inspect it with `bizra audit verify`; to start a new audit log, move every \
         audit file elsewhere",
        path.display()
    )]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Line number.
        line: u64,
        /// Hash chain or format error found on that line.
        problem: AuditChainError,
    },
    /// The log is truncated.
    #[error(
        "{}: truncated: the audit log ends with record {found}, but record {expected} was written; inspect it with `bizra audit \
         verify`; to start a new audit log, move every audit file elsewhere",
        path.display()
    )]
    Truncated {
        /// Path of the file.
        path: PathBuf,
        /// Sequence number of the last record found.
        found: u64,
        /// Sequence number of the last record known to be written.
        expected: u64,
    },
    /// Audit records exist, but the anchor file, which detects their truncation, is missing.
    #[error(
        "{}: this file, which records where the audit log ends, is missing, so deleted records cannot be \
         detected; to start a new audit log, move every audit file elsewhere",
        path.display()
    )]
    AnchorMissing {
        /// Path of the missing anchor file, which records the first and last position of the audit log.
        path: PathBuf,
    },
    /// Another process modified or removed the file.
    #[error("{}: this audit log file was modified by another process", path.display())]
    ModifiedExternally {
        /// Path of the file.
        path: PathBuf,
    },
    /// This write failed, or an earlier one did and the retry delay has not elapsed.
    #[error("failed to write the audit log: {0}")]
    WriteFailed(String),
    /// The writer's queue is full.
    #[error("audit queue is full: {QUEUED_MAX} records are pending")]
    Busy,
    /// The writer thread is not running.
    #[error("the audit writer is not running")]
    WriterStopped,
}

/// Rotation limits of the audit log.
#[derive(Clone, Copy, Debug)]
pub struct AuditLogRotationLimits {
    /// Maximum file size in bytes before rotation. Default 8 MiB, about 25,000 records: the file is read in full at
    /// startup, in a fraction of a second.
    pub file_bytes_max: u64,
    /// Number of rotated files kept. With the default of 15, the log takes at most 128 MiB.
    pub archives_max: usize,
}

impl Default for AuditLogRotationLimits {
    fn default() -> Self {
        Self { file_bytes_max: 8 << 20, archives_max: 15 }
    }
}

struct AuditAppendRequest {
    event: AuditEvent,
    reply: oneshot::Sender<Result<u64, AuditError>>,
}

#[derive(Debug)]
struct AuditWriter {
    queue: SyncSender<AuditAppendRequest>,
    thread: JoinHandle<()>,
}

/// Audit log of a data directory. One instance is shared across restarts of its actor.
#[derive(Debug)]
pub struct AuditLog {
    dir: PathBuf,
    limits: AuditLogRotationLimits,
    now_ms: fn() -> i64,
    writer: Mutex<Option<AuditWriter>>,
}

impl AuditLog {
    /// Creates a handle for the log in `dir` without opening it. `now_ms` is the wall clock.
    pub fn new(dir: &Path, limits: AuditLogRotationLimits, now_ms: fn() -> i64) -> Self {
        Self { dir: dir.to_owned(), limits, now_ms, writer: Mutex::new(None) }
    }

    /// Opens the audit log's files and starts the writer thread, unless that thread is already running. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`AuditError`] if the files are inaccessible or damaged.
    pub fn start(&self) -> Result<(), AuditError> {
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        if writer.as_ref().is_some_and(|writer| !writer.thread.is_finished()) {
            return Ok(());
        }
        let log = AuditFile::open(&self.dir, self.limits, self.now_ms)?;
        let (queue, jobs) = sync_channel(QUEUED_MAX);
        let thread = std::thread::Builder::new()
            .name("audit".to_owned())
            .spawn(move || run_writer(log, &jobs))
            .map_err(|source| AuditError::Io { path: self.dir.clone(), source })?;
        *writer = Some(AuditWriter { queue, thread });
        Ok(())
    }

    /// Appends the record of an event, and returns its sequence number once it is durable.
    ///
    /// # Errors
    /// [`AuditError`]; the event is then not recorded.
    pub async fn append(&self, event: AuditEvent) -> Result<u64, AuditError> {
        let (reply, reply_rx) = oneshot::channel();
        {
            let writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
            let writer = writer.as_ref().ok_or(AuditError::WriterStopped)?;
            writer.queue.try_send(AuditAppendRequest { event, reply }).map_err(
                |error| match error {
                    TrySendError::Full(_) => AuditError::Busy,
                    TrySendError::Disconnected(_) => AuditError::WriterStopped,
                },
            )?;
        }
        reply_rx.await.map_err(|_| AuditError::WriterStopped)?
    }

    /// Whether the writer thread is not running. Between `start` and `close`, only a panic ends it.
    pub fn has_writer_exited(&self) -> bool {
        let writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        writer.as_ref().is_none_or(|writer| writer.thread.is_finished())
    }

    /// Drains the queue and stops the writer thread. Blocks on disk I/O.
    pub fn close(&self) {
        let writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(AuditWriter { queue, thread }) = writer {
            drop(queue);
            // After a panic, waiting callers have already received an error.
            let _ = thread.join();
        }
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        self.close();
    }
}

fn run_writer(mut log: AuditFile, jobs: &Receiver<AuditAppendRequest>) {
    let mut last_failure: Option<(Instant, String)> = None;
    while let Ok(first) = jobs.recv() {
        let mut batch = vec![first];
        while batch.len() < BATCH_MAX
            && let Ok(job) = jobs.try_recv()
        {
            batch.push(job);
        }
        let outcome = match &last_failure {
            Some((failed_at, reason)) if failed_at.elapsed() < RETRY_BACKOFF => {
                Err(AuditError::WriteFailed(reason.clone()))
            }
            Some(_) => log.reopen().and_then(|()| write_batch(&mut log, &batch)),
            None => write_batch(&mut log, &batch),
        };
        match outcome {
            Ok(mut seq) => {
                last_failure = None;
                for job in batch {
                    // The caller may be gone; the record stays.
                    let _ = job.reply.send(Ok(seq));
                    seq += 1;
                }
            }
            Err(error) => {
                let reason = if let AuditError::WriteFailed(reason) = error {
                    reason
                } else {
                    last_failure = Some((Instant::now(), error.to_string()));
                    error.to_string()
                };
                for job in batch {
                    let _ = job.reply.send(Err(AuditError::WriteFailed(reason.clone())));
                }
            }
        }
    }
}

/// Writes the batch and returns the sequence number of its first record.
fn write_batch(log: &mut AuditFile, batch: &[AuditAppendRequest]) -> Result<u64, AuditError> {
    let events: Vec<AuditEvent> = batch.iter().map(|job| job.event.clone()).collect();
    log.append(&events)
}

#[cfg(test)]
mod tests;
