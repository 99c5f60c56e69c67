//! Embedded store on redb: the log of this node's envelopes with its proofs, the replay window, sender reputations,
//! proposals and decisions, patterns, preferences, saved conversations, and federation membership.
//!
//! A single writer thread does group commit: up to 256 queued operations share one transaction and its fsync, and a
//! lone operation is written without delay. Writes are acknowledged only once durable, either in a transaction or, for
//! new envelopes, in the cheaper write-ahead log, which the next transaction applies to the tables. After a write error
//! the store is read-only until the disk accepts writes again. The file is then reopened at the last acknowledged
//! transaction; whether a later one reached the disk is unknown. Writes also stop if another program moves, removes or
//! modifies the file.
//!
//! Below a minimum of free disk space, envelopes, proposals, patterns, conversations and preference observations are
//! rejected. Nonces are still written, since their number is bounded.
//!
//! # Example
//!
//! Append an envelope, and find it after reopening the store.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use bizra_store::{AppendOutcome, Store};
//! # let draft = bizra_fixtures::sample_envelope_draft("hello".into());
//! # let envelope = bizra_fixtures::seal_with_test_key(draft);
//!
//! let dir = tempfile::tempdir()?;
//! let store = Store::open(dir.path(), 0)?;
//! let entry = bizra_proof::tlog::envelope_entry_hash(&envelope.to_value())?;
//! let outcome = store.append_envelope(envelope.summary, entry, envelope.to_bytes(), None).await?;
//! assert_eq!(outcome, AppendOutcome::New);
//! drop(store);
//!
//! let store = Store::open(dir.path(), 0)?;
//! assert_eq!(store.find_envelope(envelope.summary.id)?, Some(envelope.to_bytes()));
//! # Ok(()) }
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

use std::fmt;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, RwLock, RwLockReadGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use bizra_domain::envelope_search::{EnvelopeMatch, EnvelopeSearch};
use bizra_domain::ledger::PrivateAnswerMetadata;
use bizra_os::clock;
use bizra_os::machine::available_disk_bytes;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::envelope::{
    EnvelopeId, EnvelopeLogPageQuery, EnvelopeRetentionPolicy, EnvelopeSummary,
    ImplausibleSystemClock,
};
use bizra_proof::question::Salt;
use bizra_proof::replay::Nonce;
use bizra_proof::tlog::Hash;
use redb::backends::FileBackend;
use redb::{
    ConcurrencyMode, Database, DatabaseError, Durability, ReadTransaction, ReadableDatabase,
    StorageError, TableError, WriteTransaction,
};
use tokio::sync::oneshot;

pub mod address_file;
mod anchor;
pub mod audit;
mod chain;
mod conversations;
mod copy;
mod federation;
pub mod keystore;
mod ledger;
pub mod lock;
mod log;
mod metadata;
pub mod passphrase_file;
mod patterns;
mod preferences;
mod proposals;
mod replay;
mod replica;
mod reputations;
mod revoked;
mod rows;
pub mod token_file;
mod tree;
mod wal;
mod writer;

pub use anchor::FILE as ANCHOR_FILE;
pub use chain::PersistedConsensusState;
pub use copy::{run_crash_recovery, snapshot_store_to_dir, snapshot_store_to_file};
pub use ledger::UsageExportCache;
pub use log::export::{EnvelopeExportCache, LogSegment};
pub use log::{decode_envelope_row_json, search_cluster_envelopes};
use metadata::FileIdentity;
pub use patterns::{
    PatternRepairCounts, PatternTablesStatus, PatternWriteBatch, PatternWriteOutcome,
};
pub use proposals::SaveProposalOutcome;
pub use replica::{ReplicaClusterMembership, ReplicaRecord};
pub use revoked::RevokedKeys;
pub use rows::{KeyValueTable, KeyValueWriteBatch};
use wal::WalRecord;
use writer::{PendingWriteGuard, StoreWriter, WriteJob, WriteOp, WriteOpResult};

/// Name of the database file in the data directory.
const FILE: &str = "node.redb";

/// Maximum operations per transaction: a few milliseconds of work, well above typical queue depth.
const BATCH_MAX: usize = 256;

/// Maximum bytes of envelopes and proposals per transaction, unless a single one is larger.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// Maximum operations queued for the database writer thread: a few transactions' worth.
const QUEUED_MAX: usize = 1024;

/// Size of the database's page cache in bytes. Far below redb's default of 1 GiB, because the workload is mostly writes
/// and the operating system also caches the file.
const CACHE_BYTES: usize = 8 << 20;

/// Size of the probe file that tests whether the disk accepts writes again: a few transactions' worth.
const PROBE_BYTES: usize = 1 << 20;

/// Timeout for a reader that waits for the write-ahead log to be applied, which normally takes milliseconds.
const APPLY_TIMEOUT: Duration = Duration::from_secs(30);

/// Error from a store operation.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The store could not be opened.
    #[error("store {path}: {reason}")]
    Open {
        /// Path of the file.
        path: String,
        /// Cause of the failure.
        reason: String,
    },
    /// A read failed.
    #[error("failed to read the store: {0}")]
    Read(String),
    /// This or an earlier write failed; the store is read-only until the disk accepts writes again.
    #[error(
        "store is read-only because a write failed: {0}; it recovers once the disk accepts writes"
    )]
    ReadOnly(String),
    /// The database file was moved, removed or modified externally; writes are rejected because they would be lost.
    #[error("store is read-only: {0}")]
    ModifiedExternally(&'static str),
    /// The writer's queue is full.
    #[error("store is busy: {QUEUED_MAX} operations are already queued")]
    Busy,
    /// Free disk space is below the required minimum, so new envelopes, proposals, patterns and preferences are
    /// rejected.
    #[error(
        "low disk space: {free} bytes are free, {free_min} are required to store envelopes, proposals, \
         patterns and preferences"
    )]
    DiskFull {
        /// Free space in bytes.
        free: u64,
        /// Required free space in bytes.
        free_min: u64,
    },
    /// The database file could not be compacted after envelopes were erased, so erased text may remain in it.
    #[error("failed to compact the database, so erased text may remain in its file: {0}")]
    Compaction(String),
    /// The store is closed.
    #[error("store is closed")]
    Closed,
}

/// Outcome of appending a signed envelope to the store's log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The envelope was appended.
    New,
    /// An envelope with this id is already stored. Holds that envelope, unchanged, or `None` if only its metadata is
    /// stored.
    Existing(Option<Vec<u8>>),
}

/// Outcome of recording an envelope's nonce for replay protection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NonceCheckResult {
    /// The nonce was new and is now recorded.
    New,
    /// The nonce was already recorded.
    Seen,
}

/// Stored state for detecting an envelope that is submitted twice (a replay attack): the nonces of recently accepted
/// envelopes, and the times before which that list is incomplete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredReplayWindow {
    /// Nonces with their expiry, in Unix milliseconds.
    pub nonces: Vec<(Nonce, i64)>,
    /// Nonces that expire up to this time, in Unix milliseconds, may have been evicted; their envelopes must be
    /// rejected.
    pub eviction_cutoff_ms: i64,
    /// Time in Unix milliseconds up to which nonces may be missing from the store, so that older envelopes cannot be
    /// checked for replay.
    pub history_start_ms: i64,
}

/// Database file, disk and clock operations that the store depends on; replaceable in tests.
struct StoreIoBackend {
    /// Opens the database, at startup and after an error. An argument of `true` requests a full integrity check.
    open: Box<dyn Fn(bool) -> Result<Database, String> + Send>,
    read_wal: Box<dyn Fn() -> io::Result<Vec<u8>> + Send>,
    write_wal: Box<WalWriteFn>,
    /// Attempts a test write, to detect whether the disk accepts writes.
    probe: Box<dyn Fn() -> io::Result<()> + Send>,
    /// Free disk space in bytes; `None` if unknown, which does not block writes.
    free_bytes: Box<dyn Fn() -> Option<u64> + Send>,
    free_bytes_min: u64,
    /// Reads the database file's fingerprint, to detect changes by other programs.
    read_fingerprint: Box<dyn Fn() -> io::Result<DatabaseFileFingerprint> + Send>,
    /// The wall clock, in milliseconds since the Unix epoch.
    now_ms: Box<dyn Fn() -> i64 + Send>,
    /// Identity of the database file in the file system, if available; used to detect that the file was copied.
    file_identity: Option<FileIdentity>,
    /// Data directory, for auxiliary files such as `node.anchor` and for compaction; `None` for an in-memory store.
    data_dir: Option<PathBuf>,
}

/// Function that writes bytes at an offset of the write-ahead log, and syncs them.
type WalWriteFn = dyn Fn(u64, &[u8]) -> io::Result<()> + Send;

/// File state used to detect external modification or replacement.
#[derive(Clone, Debug, PartialEq, Eq)]
struct DatabaseFileFingerprint {
    /// File header, which every transaction changes.
    header: [u8; HEADER_BYTES],
    /// Whether the path still refers to the open file.
    is_same_file: bool,
}

/// Size of the redb header, which identifies the last committed transaction.
const HEADER_BYTES: usize = 320;

impl StoreIoBackend {
    fn on_disk(data_dir: &Path, free_bytes_min: u64) -> Result<Self, String> {
        let (path, dir) = (data_dir.join(FILE), data_dir.to_owned());
        metadata::check_format_read_only(&path)?;
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|error| error.to_string())?;
        let file_identity =
            file.metadata().ok().map(|metadata| FileIdentity::from_metadata(&metadata));
        let fingerprint_file = file.try_clone().map_err(|error| error.to_string())?;
        wal::create_file_if_missing(data_dir).map_err(|error| format!("{}: {error}", wal::FILE))?;
        Ok(Self {
            read_wal: Box::new({
                let dir = dir.clone();
                move || wal::read_wal_file(&dir)
            }),
            write_wal: Box::new({
                let dir = dir.clone();
                move |offset, bytes| wal::write_and_sync_at(&dir, offset, bytes)
            }),
            open: Box::new(move |check_integrity| {
                // Always reuse the descriptor, even if the path now refers to another file.
                let file = file.try_clone().map_err(|error| error.to_string())?;
                let file = FileBackend::new(file).map_err(|error| error.to_string())?;
                let mut builder = Database::builder();
                builder.set_concurrency_mode(ConcurrencyMode::SingleWriter);
                builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(check_integrity);
                // redb panics on some corrupt pages.
                let result = catch_unwind(AssertUnwindSafe(|| builder.create_with_backend(file)));
                match result {
                    Ok(Ok(db)) => Ok(db),
                    Ok(Err(DatabaseError::Storage(StorageError::Corrupted(reason)))) => {
                        Err(format!("{}: {reason}", metadata::DAMAGED_MESSAGE))
                    }
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(_) => Err(metadata::DAMAGED_MESSAGE.to_owned()),
                }
            }),
            probe: Box::new({
                let dir = dir.clone();
                move || probe_disk_write(&dir)
            }),
            free_bytes: Box::new(move || available_disk_bytes(&dir)),
            free_bytes_min,
            read_fingerprint: Box::new(move || {
                let mut header = [0; HEADER_BYTES];
                fingerprint_file.read_exact_at(&mut header, 0)?;
                let (open_metadata, path_metadata) =
                    (fingerprint_file.metadata()?, fs::metadata(&path));
                let is_same = |metadata: fs::Metadata| {
                    (metadata.dev(), metadata.ino()) == (open_metadata.dev(), open_metadata.ino())
                };
                Ok(DatabaseFileFingerprint {
                    header,
                    is_same_file: path_metadata.is_ok_and(is_same),
                })
            }),
            now_ms: Box::new(clock::now_ms),
            file_identity,
            data_dir: Some(data_dir.to_owned()),
        })
    }

    /// Checks that free disk space is at or above the minimum.
    fn check_free_space(&self) -> Result<(), StoreError> {
        match (self.free_bytes)() {
            Some(free) if free < self.free_bytes_min => {
                Err(StoreError::DiskFull { free, free_min: self.free_bytes_min })
            }
            _ => Ok(()),
        }
    }
}

/// Tests whether the disk accepts writes, using a temporary file.
fn probe_disk_write(dir: &Path) -> io::Result<()> {
    let path = dir.join(".probe");
    let write_result = File::create(&path).and_then(|mut file| {
        file.write_all(&vec![0xa5; PROBE_BYTES])?;
        file.sync_all()
    });
    // Remove the file even after a partial write.
    fs::remove_file(&path).and(write_result)
}

/// State shared between the store and its writer.
#[derive(Debug, Default)]
struct SharedStoreState {
    /// Time at which the database file was first opened, whether newly created or copied, in Unix milliseconds.
    first_opened_ms: i64,
    /// Time at which the database file was detected to be a copy or restored backup, in Unix milliseconds; otherwise 0.
    copy_detected_ms: AtomicI64,
    /// Database; `None` once the store is closed.
    db: RwLock<Option<Database>>,
    /// Write-ahead log records not yet in the tables. Each is removed when its transaction commits.
    unapplied: RwLock<Vec<WalRecord>>,
    /// Current reason why new envelopes cannot be stored, if any: a failed write or low disk space.
    write_error: ArcSwapOption<StoreError>,
    /// Age and size limits of the envelope log; unlimited if unset.
    retention: OnceLock<EnvelopeRetentionPolicy>,
    /// Time at which another node was seen signing with this node's key.
    duplicate_node_ms: OnceLock<i64>,
    /// Currently detected problem with the system clock: an implausible reading.
    implausible_clock_reading: ArcSwapOption<ImplausibleSystemClock>,
    /// Description of committed data that was found missing at startup; see [`Store::data_loss_message`].
    data_loss: ArcSwapOption<String>,
    /// Whether only the metadata and hashes of new envelopes are stored, without their text.
    discards_bodies: AtomicBool,
    /// Number of the current database writer thread. Changing it tells the previous thread to exit.
    generation: AtomicU64,
    /// Time at which the writer began its current batch; `None` while idle.
    writing_since: Mutex<Option<Instant>>,
    /// Data directory; see [`StoreIoBackend`].
    data_dir: Option<PathBuf>,
}

impl SharedStoreState {
    fn unapplied_wal_records(&self) -> RwLockReadGuard<'_, Vec<WalRecord>> {
        self.unapplied.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_read_transaction<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        let txn = {
            let db = self.db.read().unwrap_or_else(PoisonError::into_inner);
            db.as_ref().ok_or(StoreError::Closed)?.begin_read().map_err(redb::Error::from)
        };
        txn.and_then(|txn| read(&txn)).map_err(|error| match error {
            redb::Error::DatabaseClosed => StoreError::Closed,
            error => StoreError::Read(error.to_string()),
        })
    }
}

/// Database writer and its job queue. Locked by the one thread that writes; `None` once the store is closed.
type WriterMutex = Mutex<Option<(StoreWriter, Receiver<WriteJob>)>>;

/// Embedded database of a node (redb) with a single writer thread. Opened once and shared by all callers.
pub struct Store {
    shared: Arc<SharedStoreState>,
    queue: Mutex<Option<SyncSender<WriteJob>>>,
    writer: Arc<WriterMutex>,
    /// Number of operations queued or being written.
    pending_writes: Arc<AtomicU64>,
    /// Striped locks that serialize appends to a conversation; the hash of the conversation id selects the lock.
    conversation_locks: [tokio::sync::Mutex<()>; 32],
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("shared", &self.shared).finish_non_exhaustive()
    }
}

/// Handle to the writer thread of a [`Store`]. On drop the thread exits after its current batch, and further writes
/// queue for the next thread.
#[derive(Debug)]
pub struct WriterThread {
    shared: Arc<SharedStoreState>,
    generation: u64,
    thread: JoinHandle<()>,
}

impl WriterThread {
    /// Whether the thread has ended: by a panic, because it was replaced, or because the store was closed.
    pub fn has_ended(&self) -> bool {
        self.thread.is_finished()
    }
}

impl Drop for WriterThread {
    fn drop(&mut self) {
        let (generation, current) = (self.generation, &self.shared.generation);
        let _ = current.compare_exchange(
            generation,
            generation + 1,
            Ordering::AcqRel,
            Ordering::Acquire,
        );
    }
}

impl Store {
    /// Opens or creates `node.redb` and `node.wal` (mode 0600) in the data directory.
    ///
    /// Envelopes are rejected while the file system has less than `free_bytes_min` free. A copied file gets a one-time
    /// integrity check and is marked as a copy: see [`Store::database_copy_detected_ms`].
    ///
    /// # Errors
    /// [`StoreError::Open`] with the file's name, also if another process has it open, if it is damaged or
    /// torn, or if it has another format version.
    pub fn open(data_dir: &Path, free_bytes_min: u64) -> Result<Self, StoreError> {
        let path = data_dir.join(FILE);
        let open_error =
            |reason: String| StoreError::Open { path: path.display().to_string(), reason };
        let store = StoreIoBackend::on_disk(data_dir, free_bytes_min)
            .and_then(Self::start)
            .map_err(open_error)?;
        if let Err(error) = revoked::preallocate_revoked_keys_file(data_dir) {
            tracing::warn!(%error, "failed to preallocate the revocation file, so API keys cannot be revoked while the disk is full");
        }
        // A new file is durable only after its directory is synced.
        let synced = File::open(data_dir).and_then(|dir| dir.sync_all());
        synced.map_err(|error| open_error(error.to_string()))?;
        Ok(store)
    }

    fn start(backend: StoreIoBackend) -> Result<Self, String> {
        // redb may panic on a corrupt page that it did not check while opening.
        let result = catch_unwind(AssertUnwindSafe(|| metadata::open_database(&backend)));
        let (db, metadata, unapplied) =
            result.unwrap_or_else(|_| Err(metadata::DAMAGED_MESSAGE.to_owned()))?;
        let shared = Arc::new(SharedStoreState {
            db: RwLock::new(Some(db)),
            unapplied: RwLock::new(unapplied),
            first_opened_ms: metadata.first_opened_ms.unwrap_or_default(),
            copy_detected_ms: AtomicI64::new(metadata.copied_ms.unwrap_or_default()),
            data_loss: ArcSwapOption::from_pointee(metadata.loss),
            data_dir: backend.data_dir.clone(),
            ..SharedStoreState::default()
        });
        let (queue, jobs) = sync_channel(QUEUED_MAX);
        let writer =
            Arc::new(Mutex::new(Some((StoreWriter::new(Arc::clone(&shared), backend), jobs))));
        let store = Self {
            shared,
            queue: Mutex::new(Some(queue)),
            writer,
            pending_writes: Arc::default(),
            conversation_locks: Default::default(),
        };
        store.spawn_writer().map_err(|error| error.to_string())?;
        Ok(store)
    }

    /// Replaces the writer thread with one that the caller supervises. No queued write is lost. If the previous thread
    /// panicked, the file is reopened.
    ///
    /// # Errors
    /// I/O error if the thread cannot be spawned.
    pub fn restart_writer(&self) -> io::Result<WriterThread> {
        let (generation, thread) = self.spawn_writer()?;
        Ok(WriterThread { shared: Arc::clone(&self.shared), generation, thread })
    }

    /// Spawns a writer thread; returns its generation and handle.
    fn spawn_writer(&self) -> io::Result<(u64, JoinHandle<()>)> {
        let generation = self.shared.generation.fetch_add(1, Ordering::AcqRel) + 1;
        let writer = Arc::clone(&self.writer);
        let thread = std::thread::Builder::new().name("store".to_owned());
        Ok((generation, thread.spawn(move || run_writer(&writer, Some(generation)))?))
    }

    /// Returns how long the writer has been busy with its current batch: normally milliseconds, unless the disk hangs.
    pub fn current_write_elapsed(&self) -> Duration {
        let since = self.shared.writing_since.lock().unwrap_or_else(PoisonError::into_inner);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Sets the envelope log's retention limits by age and size. The age limit also applies to saved conversations.
    /// Only the first call takes effect.
    pub fn set_retention(&self, retention: EnvelopeRetentionPolicy) {
        let _ = self.shared.retention.set(retention);
    }

    /// Stores only the metadata and hashes of envelopes from now on, without the text of answers.
    pub fn stop_storing_envelope_bodies(&self) {
        self.shared.discards_bodies.store(true, Ordering::Relaxed);
    }

    /// Whether the text of answers may be stored.
    pub fn stores_envelope_bodies(&self) -> bool {
        !self.shared.discards_bodies.load(Ordering::Relaxed)
    }

    /// Erases the selected envelopes and compacts the database so that their bytes remain in no file. Returns the
    /// number erased. During compaction, new envelopes go to the write-ahead log until it is full; other writes wait.
    ///
    /// # Errors
    /// As [`Store::append_envelope`]. If only compaction failed, the envelopes can no longer be read, and compaction is
    /// retried in the background.
    pub async fn erase_envelopes_and_compact(
        &self,
        erasure: EnvelopesToErase,
    ) -> Result<u64, StoreError> {
        let erased = self.erase_envelopes(erasure, i64::MAX).await?;
        self.compact_database().await.map(|()| erased)
    }

    /// Erases the selected envelopes that were stored up to `stored_until_ms` (Unix milliseconds), and returns their
    /// number. Their bytes stay in free pages until the next [`Store::compact_database`].
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn erase_envelopes(
        &self,
        erasure: EnvelopesToErase,
        stored_until_ms: i64,
    ) -> Result<u64, StoreError> {
        match self
            .submit_write_and_wait(WriteOp::Erase { erasure, until_ms: stored_until_ms })
            .await?
        {
            WriteOpResult::Erased(erased) => Ok(erased),
            _ => Err(StoreError::Closed),
        }
    }

    /// Compacts the database by replacing its file with a copy of the live data, so that deleted data leaves the file.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn compact_database(&self) -> Result<(), StoreError> {
        self.submit_write_and_wait(WriteOp::Compact).await.map(drop)
    }

    /// Appends a signed envelope to the log, with its metadata (`summary`), transparency log entry and the account to
    /// charge, unless its id is already logged. Returns once the write is durable.
    ///
    /// # Errors
    /// [`StoreError`]; the envelope may then not be on disk.
    pub async fn append_envelope(
        &self,
        summary: EnvelopeSummary,
        transparency_log_entry: Hash,
        json: Vec<u8>,
        attribution: Option<PrivateAnswerMetadata>,
    ) -> Result<AppendOutcome, StoreError> {
        let (json, attribution) = match self.stores_envelope_bodies() {
            true => (json, attribution),
            false => (Vec::new(), attribution.map(|it| PrivateAnswerMetadata { salt: None, ..it })),
        };
        match self
            .submit_write_and_wait(WriteOp::Append {
                summary,
                entry: transparency_log_entry,
                json,
                attribution: attribution.map(Box::new),
            })
            .await?
        {
            WriteOpResult::Appended(outcome) => Ok(outcome),
            _ => Err(StoreError::Closed),
        }
    }

    /// Records an envelope's nonce and content hash for replay protection, unless already recorded. Also evicts the
    /// nonces that have expired by `evict_expired_until_ms`. Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn record_nonce(
        &self,
        nonce: Nonce,
        content_hash: [u8; 32],
        expires_ms: i64,
        evict_expired_until_ms: i64,
    ) -> Result<NonceCheckResult, StoreError> {
        let op = WriteOp::RecordNonce {
            nonce,
            content_hash,
            expires_ms,
            eviction_cutoff_ms: evict_expired_until_ms,
        };
        match self.submit_write_and_wait(op).await? {
            WriteOpResult::NonceChecked(outcome) => Ok(outcome),
            _ => Err(StoreError::Closed),
        }
    }

    /// Marks the stored nonces as incomplete up to `reject_envelopes_until_ms` (Unix milliseconds), so that envelopes
    /// dated up to then count as possible replay attacks. Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn reset_replay_window(
        &self,
        reject_envelopes_until_ms: i64,
    ) -> Result<(), StoreError> {
        self.submit_write_and_wait(WriteOp::ResetReplayWindow(reject_envelopes_until_ms))
            .await
            .map(|_| ())
    }

    /// Returns once all previously submitted writes are durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn flush(&self) -> Result<(), StoreError> {
        self.submit_write_and_wait(WriteOp::Flush).await.map(|_| ())
    }

    /// Looks up the JSON of a logged envelope; `None` also if only its metadata is stored. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`], also if its entry is damaged.
    pub fn find_envelope(&self, id: EnvelopeId) -> Result<Option<Vec<u8>>, StoreError> {
        if let Some(record) =
            self.shared.unapplied_wal_records().iter().find(|it| it.summary.id == id)
        {
            let json = log::decode_envelope_row_json(&record.encoded);
            return json.map_err(|error| StoreError::Read(error.to_string()));
        }
        self.read(|txn| log::find_envelope_json(txn, id))
    }

    /// Looks up the account that may read a logged envelope. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn envelope_owner(&self, id: EnvelopeId) -> Result<Option<String>, StoreError> {
        if let Some(record) =
            self.shared.unapplied_wal_records().iter().find(|it| it.summary.id == id)
        {
            return Ok(record.owner().map(str::to_owned));
        }
        self.read(|txn| log::find_envelope_owner(txn, id))
    }

    /// Looks up the salt of the `prompt_hash` in an answer's envelope; `None` once the envelope is removed. Blocks on
    /// disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn envelope_salt(&self, id: EnvelopeId) -> Result<Option<Salt>, StoreError> {
        if let Some(record) =
            self.shared.unapplied_wal_records().iter().find(|it| it.summary.id == id)
        {
            return Ok(record.attribution.as_ref().and_then(|it| it.salt));
        }
        self.read(|txn| log::find_salt(txn, id))
    }

    /// Whether `account` has ever had an answer from this node, even if it was erased since. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn has_answered(&self, account: &str) -> Result<bool, StoreError> {
        self.read_after_wal_applied(|txn| log::owns_any_envelope(txn, account))
    }

    /// Lists the latest `count` turns of a conversation with their numbers, newest first. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn conversation_turns(
        &self,
        conversation: &str,
        count: usize,
    ) -> Result<Vec<(u64, EnvelopeSummary)>, StoreError> {
        let matching_turn = |record: &wal::WalRecord| {
            let (id, turn) = record.attribution.as_ref()?.turn.as_ref()?;
            (id == conversation).then_some((*turn, record.summary))
        };
        // The write-ahead log first: a record that moves to the tables meanwhile is then seen twice, and not missed.
        let mut turns: Vec<_> =
            self.shared.unapplied_wal_records().iter().filter_map(matching_turn).collect();
        turns.extend(self.read(|txn| log::latest_conversation_turns(txn, conversation, count))?);
        turns.sort_by_key(|(turn, _)| std::cmp::Reverse(*turn));
        turns.dedup();
        turns.truncate(count);
        Ok(turns)
    }

    /// Locks a conversation, so that only one caller at a time appends a turn to it. The lock is in the store because a
    /// write can outlive the actor that began it.
    pub async fn lock_conversation(&self, conversation: &str) -> tokio::sync::MutexGuard<'_, ()> {
        let hash = blake3::hash(conversation.as_bytes()).as_bytes()[0];
        self.conversation_locks[usize::from(hash) % self.conversation_locks.len()].lock().await
    }

    /// Looks up the metadata of a logged envelope, without reading its payload. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn find_envelope_summary(
        &self,
        id: EnvelopeId,
    ) -> Result<Option<EnvelopeSummary>, StoreError> {
        if let Some(record) =
            self.shared.unapplied_wal_records().iter().find(|it| it.summary.id == id)
        {
            return Ok(Some(record.summary));
        }
        self.read(|txn| log::read_envelope_summary(txn, id))
    }

    /// Lists the metadata of one page of logged envelopes, newest first. Blocks on disk I/O, and may wait for a
    /// transaction.
    ///
    /// # Errors
    /// [`StoreError::Read`], or the error that prevents applying the write-ahead log.
    pub fn list_envelopes(
        &self,
        page: &EnvelopeLogPageQuery,
    ) -> Result<Vec<EnvelopeSummary>, StoreError> {
        self.read_after_wal_applied(|txn| log::list_envelope_summaries(txn, page))
    }

    /// Searches the stored envelopes, newest first. Returns the matches and a pagination cursor to pass as `before` in
    /// the next search, or `None` at the end of the log. Stops after scanning 8 MiB of envelopes, even without a match.
    /// Blocks on disk I/O, and may wait for a transaction.
    ///
    /// # Errors
    /// As [`Store::list_envelopes`].
    pub fn search_envelopes(
        &self,
        search: &EnvelopeSearch,
    ) -> Result<(Vec<EnvelopeMatch>, Option<u64>), StoreError> {
        self.read_after_wal_applied(|txn| log::search_envelopes(txn, search))
    }

    /// Whether an envelope with this id and content hash was already accepted, and its replay protection record has not
    /// expired. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn is_envelope_already_accepted(
        &self,
        id: EnvelopeId,
        content_hash: &[u8; 32],
    ) -> Result<bool, StoreError> {
        self.read(|txn| replay::was_envelope_accepted(txn, id, content_hash))
    }

    /// Loads the nonces used to detect replay attacks: at most `nonces_max`, latest expiry first. If some are left out,
    /// the returned cutoff `eviction_cutoff_ms` is raised so that their envelopes are still rejected. Blocks on disk
    /// I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn load_replay_window(&self, nonces_max: usize) -> Result<StoredReplayWindow, StoreError> {
        self.read(|txn| replay::load_replay_window(txn, nonces_max))
    }

    /// Runs `read` on Tokio's blocking thread pool.
    ///
    /// # Errors
    /// Those of `read`, and [`StoreError::Read`] if it panics.
    pub async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = Arc::clone(self);
        let result = bizra_os::task::spawn_blocking(move || read(&store)).await;
        result.map_err(|error| StoreError::Read(error.to_string()))?
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        self.shared.with_read_transaction(read)
    }

    /// Reads after applying the write-ahead log, so that the tables hold every acknowledged envelope. May wait for a
    /// transaction, and fails rather than return incomplete data while the disk rejects writes.
    fn read_after_wal_applied<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        if !self.shared.unapplied_wal_records().is_empty() {
            let (applied_tx, applied_rx) = sync_channel(1);
            drop(self.enqueue(WriteOp::ApplyWal(applied_tx))?);
            applied_rx.recv_timeout(APPLY_TIMEOUT).map_err(|error| {
                StoreError::Read(format!(
                    "the write-ahead log was not applied to the database before this read: {error}"
                ))
            })??;
        }
        self.read(read)
    }

    /// Finishes the queued writes and closes the database file, even if other references to the store remain. Blocks on
    /// disk I/O. Concurrent reads fail with [`StoreError::Closed`].
    pub fn close(&self) {
        self.stop_writing();
        let db = self.shared.db.write().unwrap_or_else(PoisonError::into_inner).take();
        // Closing commits once more, and redb panics if that meets a damaged page.
        if catch_unwind(AssertUnwindSafe(|| drop(db))).is_err() {
            tracing::error!(
                file = FILE,
                reason = metadata::DAMAGED_MESSAGE,
                "the store did not close cleanly"
            );
        }
    }

    /// Finishes the queued writes and rejects further ones; reads keep working. Blocks on disk I/O.
    pub fn stop_writing(&self) {
        drop(self.queue.lock().unwrap_or_else(PoisonError::into_inner).take());
        // Drain the queue on this thread, since the actor may have stopped the writer thread. After a panic, dropping
        // the queue wakes waiting callers.
        let _ = catch_unwind(AssertUnwindSafe(|| run_writer(&self.writer, None)));
        self.writer.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Returns the current reason why new envelopes cannot be stored: a failed write or low disk space. At most a
    /// second stale.
    pub fn current_write_error(&self) -> Option<Arc<StoreError>> {
        self.shared.write_error.load_full()
    }

    /// Returns the current problem with the system clock (an implausible reading), if any. At most a second stale.
    pub fn system_clock_error(&self) -> Option<ImplausibleSystemClock> {
        self.shared.implausible_clock_reading.load().as_deref().copied()
    }

    /// Number of operations queued or being written.
    pub fn pending_write_count(&self) -> u64 {
        self.pending_writes.load(Ordering::Relaxed)
    }

    async fn submit_write_and_wait(&self, op: WriteOp) -> Result<WriteOpResult, StoreError> {
        self.enqueue(op)?.await.map_err(|_| StoreError::Closed)?
    }

    fn enqueue(
        &self,
        op: WriteOp,
    ) -> Result<oneshot::Receiver<Result<WriteOpResult, StoreError>>, StoreError> {
        let (reply, reply_rx) = oneshot::channel();
        let queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = queue.as_ref().ok_or(StoreError::Closed)?;
        let job =
            WriteJob { op, reply, _pending_guard: PendingWriteGuard::new(&self.pending_writes) };
        queue.try_send(job).map_err(|error| match error {
            TrySendError::Full(_) => StoreError::Busy,
            TrySendError::Disconnected(_) => StoreError::Closed,
        })?;
        Ok(reply_rx)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.close();
    }
}

/// Runs the database writer on this thread until its queue is closed or a newer thread replaces it. `thread_generation`
/// is this thread's number. Drops the writer once the queue is closed.
fn run_writer(writer: &WriterMutex, thread_generation: Option<u64>) {
    let mut slot = writer.lock().unwrap_or_else(|poisoned| {
        writer.clear_poison();
        let mut slot = poisoned.into_inner();
        slot.iter_mut().for_each(|(writer, _)| writer.recover_from_panic());
        slot
    });
    slot.take_if(|(writer, jobs)| writer.process_write_jobs(jobs, thread_generation).is_break());
}

/// Begins a write transaction that is durable on commit.
fn begin_durable_write(db: &Database) -> Result<WriteTransaction, redb::Error> {
    let mut txn = db.begin_write()?;
    txn.set_durability(Durability::Immediate)?;
    // Costs a second fsync per commit, but avoids a full file scan after a crash.
    txn.set_quick_repair(true);
    Ok(txn)
}

/// Maps a missing table to `None`: tables are created on first write.
fn missing_table_as_none<T>(result: Result<T, TableError>) -> Result<Option<T>, redb::Error> {
    match result {
        Ok(table) => Ok(Some(table)),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests;
