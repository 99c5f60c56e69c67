//! The embedded store: the log of envelopes made here with its proofs, the replay window, the standings of senders,
//! proposals with their decisions, patterns, preferences, and the members of the federation.
//!
//! One thread writes. It takes what waits, at most 256 operations, into one transaction,
//! so that many callers share the cost of one flush to disk; a lone operation waits for nobody.
//! Nothing is acknowledged before it is on disk: in a transaction or, for new envelopes, in the cheaper
//! write-ahead log, from which they move to the tables with the next transaction. After a write error the store only
//! reads until its disk takes writes again. Then the file is opened anew, from the last transaction
//! that was acknowledged: what the disk has of a later one is not known. Nothing is written to a file that was
//! moved, removed or written by another program.
//!
//! When less of the disk is free than a floor, envelopes, proposals, patterns and observations are
//! refused while nonces are still written, whose number is bounded.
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
use bizra_domain::ledger::Attribution;
use bizra_os::clock;
use bizra_os::machine::free_bytes;
use bizra_proof::envelope::log::Erasure;
use bizra_proof::envelope::{ClockFault, EnvelopeHead, EnvelopeId, LogRange, LogRetention};
use bizra_proof::replay::Nonce;
use bizra_proof::tlog::Hash;
use redb::backends::FileBackend;
use redb::{
    ConcurrencyMode, Database, DatabaseError, Durability, ReadTransaction, ReadableDatabase,
    StorageError, TableError, WriteTransaction,
};
use tokio::sync::oneshot;

mod about;
pub mod address_file;
mod anchor;
pub mod audit;
mod chain;
mod copy;
mod federation;
pub mod keystore;
mod ledger;
pub mod lock;
mod log;
pub mod passphrase_file;
mod patterns;
mod preferences;
mod proposals;
mod replay;
mod reputations;
mod revoked;
mod rows;
pub mod token_file;
mod tree;
mod wal;
mod writer;

use about::Place;
pub use anchor::FILE as ANCHOR_FILE;
pub use chain::KeptChain;
pub use copy::{repair, snapshot, snapshot_into};
pub use patterns::{LoadedPatterns, Mended, PatternBatch, Written};
pub use proposals::ProposalKept;
pub use rows::{RowBatch, RowTable};
use wal::WalRecord;
use writer::{Op, Waiting, WriteJob, WriteOutcome, Writer};

/// Name of the file in the data directory.
const FILE: &str = "node.redb";

/// Operations in one transaction: some milliseconds of work, well over what waits in practice.
const BATCH_MAX: usize = 256;

/// Bytes of envelopes and proposals in one transaction, unless a single one is larger.
const BATCH_BYTES_MAX: usize = 8 << 20;

/// Operations that wait for the writer; a few batches.
const WAITING_MAX: usize = 1024;

/// Memory for pages. The library's own default is a gibibyte.
const CACHE_BYTES: usize = 32 << 20;

/// What is written to another file to see whether the disk takes writes again: some transactions.
const PROBE_BYTES: usize = 1 << 20;

/// How long a reader waits for the write-ahead log to be applied. That takes milliseconds.
const APPLY_WAIT: Duration = Duration::from_secs(30);

/// Why the store did not do its part.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// It could not be opened.
    #[error("store {path}: {reason}")]
    Open {
        /// The file.
        path: String,
        /// What went wrong.
        reason: String,
    },
    /// It could not be read.
    #[error("store cannot be read: {0}")]
    Read(String),
    /// A write failed, this one or an earlier one; no more are accepted until the disk takes them.
    #[error("store is read-only since a write failed: {0}; it writes again when the disk does")]
    ReadOnly(String),
    /// Its file is not what this node wrote last; nothing more is written, since nobody would find it.
    #[error("store is read-only: {0}")]
    Lost(&'static str),
    /// Too much waits to be written.
    #[error("store is busy: {WAITING_MAX} operations wait already")]
    Busy,
    /// So little of the disk is free that the log may not grow.
    #[error(
        "{free} bytes of the disk are free; below {free_min} no envelope is made, no proposal taken and \
         nothing learned"
    )]
    DiskFull {
        /// Bytes that are free.
        free: u64,
        /// The floor.
        free_min: u64,
    },
    /// The file could not be rewritten after an erasure.
    #[error("store could not be rewritten, so erased text may remain in its free pages: {0}")]
    Rewrite(String),
    /// It was closed.
    #[error("store is closed")]
    Closed,
}

/// What became of an envelope that was to be logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Appended {
    /// It is in the log.
    New,
    /// Another one has its id; this one is in the log, unchanged. `None` if only its head is.
    Existing(Option<Vec<u8>>),
}

/// What became of a nonce that was to be recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NonceRecorded {
    /// It is recorded.
    New,
    /// It was recorded before.
    Seen,
}

/// The replay window as it is on disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StoredReplay {
    /// Nonces and when they expire, in milliseconds.
    pub nonces: Vec<(Nonce, i64)>,
    /// Up to which expiry nonces may have been forgotten.
    pub closed_until_ms: i64,
    /// Envelopes dated up to here may have been consumed without a trace.
    pub unknown_until_ms: i64,
}

/// What a store stands on: a file on a disk, or what tests put in its place.
struct Medium {
    /// Opens the database, the first time and after an error; with `true` it reads all of it and
    /// refuses what is damaged.
    open: Box<dyn Fn(bool) -> Result<Database, String> + Send>,
    read_wal: Box<dyn Fn() -> io::Result<Vec<u8>> + Send>,
    write_wal: Box<WriteWal>,
    /// Fails as long as the disk takes no writes.
    probe: Box<dyn Fn() -> io::Result<()> + Send>,
    /// What may still be written; `None` if that cannot be told, which stops nothing.
    free_bytes: Box<dyn Fn() -> Option<u64> + Send>,
    free_bytes_min: u64,
    /// What others may have done to the file.
    file: Box<dyn Fn() -> io::Result<FileState> + Send>,
    /// The wall clock, in milliseconds since the Unix epoch.
    now_ms: Box<dyn Fn() -> i64 + Send>,
    /// Where the file lies, if that can be told from where a copy of it would.
    place: Option<Place>,
    /// The directory, for the small files beside the store and for rewriting it; `None` in memory.
    data_dir: Option<PathBuf>,
}

/// Writes bytes at an offset, and flushes them.
type WriteWal = dyn Fn(u64, &[u8]) -> io::Result<()> + Send;

/// What shows that a file is still the one that this node writes.
#[derive(Clone, Debug, PartialEq, Eq)]
struct FileState {
    /// Its header, which each transaction changes.
    header: [u8; HEADER_BYTES],
    /// Whether its name still leads to it.
    is_in_place: bool,
}

/// The part of the file in which the library says which transaction was the last.
const HEADER_BYTES: usize = 320;

impl Medium {
    fn of(data_dir: &Path, free_bytes_min: u64) -> Result<Self, String> {
        let (path, dir) = (data_dir.join(FILE), data_dir.to_owned());
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|error| error.to_string())?;
        let place = file.metadata().ok().map(|metadata| Place::of(&metadata));
        let seen = file.try_clone().map_err(|error| error.to_string())?;
        wal::create(data_dir).map_err(|error| format!("{}: {error}", wal::FILE))?;
        Ok(Self {
            read_wal: Box::new({
                let dir = dir.clone();
                move || wal::read(&dir)
            }),
            write_wal: Box::new({
                let dir = dir.clone();
                move |offset, bytes| wal::write(&dir, offset, bytes)
            }),
            open: Box::new(move |is_checked| {
                // The same file each time, whatever has its name by then.
                let file = file.try_clone().map_err(|error| error.to_string())?;
                let file = FileBackend::new(file).map_err(|error| error.to_string())?;
                let mut builder = Database::builder();
                builder.set_concurrency_mode(ConcurrencyMode::SingleWriter);
                builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(is_checked);
                // The library panics at some pages that it cannot read.
                let opened = catch_unwind(AssertUnwindSafe(|| builder.create_with_backend(file)));
                match opened {
                    Ok(Ok(db)) => Ok(db),
                    Ok(Err(DatabaseError::Storage(StorageError::Corrupted(reason)))) => {
                        Err(format!("{}: {reason}", about::DAMAGED))
                    }
                    Ok(Err(error)) => Err(error.to_string()),
                    Err(_) => Err(about::DAMAGED.to_owned()),
                }
            }),
            probe: Box::new({
                let dir = dir.clone();
                move || probe(&dir)
            }),
            free_bytes: Box::new(move || free_bytes(&dir)),
            free_bytes_min,
            file: Box::new(move || {
                let mut header = [0; HEADER_BYTES];
                seen.read_exact_at(&mut header, 0)?;
                let (own, named) = (seen.metadata()?, fs::metadata(&path));
                let is_same =
                    |named: fs::Metadata| (named.dev(), named.ino()) == (own.dev(), own.ino());
                Ok(FileState { header, is_in_place: named.is_ok_and(is_same) })
            }),
            now_ms: Box::new(clock::now_ms),
            place,
            data_dir: Some(data_dir.to_owned()),
        })
    }

    /// Whether the log may grow.
    fn check_floor(&self) -> Result<(), StoreError> {
        match (self.free_bytes)() {
            Some(free) if free < self.free_bytes_min => {
                Err(StoreError::DiskFull { free, free_min: self.free_bytes_min })
            }
            _ => Ok(()),
        }
    }
}

/// Writes to another file of the same disk.
fn probe(dir: &Path) -> io::Result<()> {
    let path = dir.join(".probe");
    let written = File::create(&path).and_then(|mut file| {
        file.write_all(&vec![0xa5; PROBE_BYTES])?;
        file.sync_all()
    });
    // Also when it could not be written whole.
    fs::remove_file(&path).and(written)
}

/// What the store and its writer share.
#[derive(Debug, Default)]
struct Shared {
    /// When the file began its life in its place, in milliseconds since the Unix epoch.
    began_ms: i64,
    /// The same if it is a copy, and otherwise 0.
    copied_ms: AtomicI64,
    /// None once it is closed.
    db: RwLock<Option<Database>>,
    /// What the write-ahead log has and the tables lack. A record leaves when its transaction is committed.
    unapplied: RwLock<Vec<WalRecord>>,
    /// Why no envelope can be logged at present.
    refusal: ArcSwapOption<StoreError>,
    /// How long the log keeps its entries; unset is for ever.
    retention: OnceLock<LogRetention>,
    /// When another node was seen to sign with the key of this one.
    twin_ms: OnceLock<i64>,
    /// What is plainly wrong with the clock at present.
    clock_fault: ArcSwapOption<ClockFault>,
    /// As [`Store::loss`].
    loss: ArcSwapOption<String>,
    /// Whether new envelopes are logged without their JSON.
    discards_bodies: AtomicBool,
    /// Number of the thread that may write.
    generation: AtomicU64,
    /// Start of the batch that is being written.
    writing_since: Mutex<Option<Instant>>,
    /// As in [`Medium`].
    data_dir: Option<PathBuf>,
}

impl Shared {
    fn unapplied(&self) -> RwLockReadGuard<'_, Vec<WalRecord>> {
        self.unapplied.read().unwrap_or_else(PoisonError::into_inner)
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        let begun = {
            let db = self.db.read().unwrap_or_else(PoisonError::into_inner);
            db.as_ref().ok_or(StoreError::Closed)?.begin_read().map_err(redb::Error::from)
        };
        begun.and_then(|begun| read(&begun)).map_err(|error| match error {
            redb::Error::DatabaseClosed => StoreError::Closed,
            error => StoreError::Read(error.to_string()),
        })
    }
}

/// The writer and its queue. Locked by the one thread that writes; `None` once the store is closed.
type WriterSlot = Mutex<Option<(Writer, Receiver<WriteJob>)>>;

/// An open store. It is opened once and shared by everybody who uses it.
pub struct Store {
    shared: Arc<Shared>,
    queue: Mutex<Option<SyncSender<WriteJob>>>,
    writer: Arc<WriterSlot>,
    /// Operations that wait or are being written.
    waiting: Arc<AtomicU64>,
}

impl fmt::Debug for Store {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("shared", &self.shared).finish_non_exhaustive()
    }
}

/// A thread that writes for a [`Store`]. Dropped, it ends after the batch that it is writing, and further writes wait
/// for the next one.
#[derive(Debug)]
pub struct WriterThread {
    shared: Arc<Shared>,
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
        let (own, current) = (self.generation, &self.shared.generation);
        let _ = current.compare_exchange(own, own + 1, Ordering::AcqRel, Ordering::Acquire);
    }
}

impl Store {
    /// Opens or makes `node.redb` and `node.wal` (mode 0600) in the data directory. No envelope is logged while
    /// less than `free_bytes_min` of its file system is free. The first time that a store of an
    /// earlier version is opened, its log is written anew, once. A file that is a copy is read as a
    /// whole, once, and remembers that it is one: see [`Store::copied_ms`].
    ///
    /// # Errors
    /// [`StoreError::Open`] with the file's name, also if another process has it open, if it is damaged or
    /// torn, or if a later version wrote it.
    pub fn open(data_dir: &Path, free_bytes_min: u64) -> Result<Self, StoreError> {
        let path = data_dir.join(FILE);
        let fail = |reason: String| StoreError::Open { path: path.display().to_string(), reason };
        let store = Medium::of(data_dir, free_bytes_min).and_then(Self::start).map_err(fail)?;
        if let Err(error) = revoked::allocate(data_dir) {
            tracing::warn!(%error, "keys cannot be revoked while the disk is full");
        }
        // The file itself is durable only when its directory is.
        let synced = File::open(data_dir).and_then(|dir| dir.sync_all());
        synced.map_err(|error| fail(error.to_string()))?;
        Ok(store)
    }

    fn start(medium: Medium) -> Result<Self, String> {
        // Where the library panics over a page that was not looked at when it was opened.
        let opened = catch_unwind(AssertUnwindSafe(|| about::open(&medium)));
        let (db, about, unapplied) = opened.unwrap_or_else(|_| Err(about::DAMAGED.to_owned()))?;
        let shared = Arc::new(Shared {
            db: RwLock::new(Some(db)),
            unapplied: RwLock::new(unapplied),
            began_ms: about.began_ms.unwrap_or_default(),
            copied_ms: AtomicI64::new(about.copied_ms.unwrap_or_default()),
            loss: ArcSwapOption::from_pointee(about.loss),
            data_dir: medium.data_dir.clone(),
            ..Shared::default()
        });
        let (queue, jobs) = sync_channel(WAITING_MAX);
        let writer = Arc::new(Mutex::new(Some((Writer::new(Arc::clone(&shared), medium), jobs))));
        let store =
            Self { shared, queue: Mutex::new(Some(queue)), writer, waiting: Arc::default() };
        store.spawn_writer().map_err(|error| error.to_string())?;
        Ok(store)
    }

    /// Replaces the thread that writes by one that the caller supervises. No waiting write is lost, and after a panic
    /// of the last thread the file is opened anew.
    ///
    /// # Errors
    /// When the system starts no thread.
    pub fn restart_writer(&self) -> io::Result<WriterThread> {
        let (generation, thread) = self.spawn_writer()?;
        Ok(WriterThread { shared: Arc::clone(&self.shared), generation, thread })
    }

    fn spawn_writer(&self) -> io::Result<(u64, JoinHandle<()>)> {
        let generation = self.shared.generation.fetch_add(1, Ordering::AcqRel) + 1;
        let writer = Arc::clone(&self.writer);
        let thread = std::thread::Builder::new().name("store".to_owned());
        Ok((generation, thread.spawn(move || run_writer(&writer, Some(generation)))?))
    }

    /// Time for which the writer has been busy with one batch. Milliseconds, unless the disk hangs.
    pub fn writing_for(&self) -> Duration {
        let since = self.shared.writing_since.lock().unwrap_or_else(PoisonError::into_inner);
        since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Lets the log forget what is older or more than this. The first to say so is heard.
    pub fn limit_log(&self, retention: LogRetention) {
        let _ = self.shared.retention.set(retention);
    }

    /// Logs only the heads and hashes of envelopes from now on.
    pub fn discard_bodies(&self) {
        self.shared.discards_bodies.store(true, Ordering::Relaxed);
    }

    /// Whether the text of answers may be stored.
    pub fn keeps_bodies(&self) -> bool {
        !self.shared.discards_bodies.load(Ordering::Relaxed)
    }

    /// Erases envelopes and rewrites the store, so that no file holds them. Returns how many were stored. New
    /// envelopes are logged meanwhile until the write-ahead log is full; other writes wait.
    ///
    /// # Errors
    /// As [`Store::append_envelope`]. If only the rewrite failed, the envelopes cannot be fetched any more, and the
    /// rewrite is tried again in the background.
    pub async fn erase(&self, erasure: Erasure) -> Result<u64, StoreError> {
        let WriteOutcome::Erased(erased) = self.submit(Op::Erase(erasure)).await? else {
            return Err(StoreError::Closed);
        };
        self.submit(Op::Rewrite).await.map(|_| erased)
    }

    /// Logs an envelope with its head, `entry` in the transparency log, and its owner and charge, unless its id is in
    /// the log. Answers when that is on disk.
    ///
    /// # Errors
    /// [`StoreError`]; it is then not known to be on disk.
    pub async fn append_envelope(
        &self,
        head: EnvelopeHead,
        entry: Hash,
        json: Vec<u8>,
        attribution: Option<Attribution>,
    ) -> Result<Appended, StoreError> {
        let json = if self.keeps_bodies() { json } else { Vec::new() };
        match self
            .submit(Op::Append { head, entry, json, attribution: attribution.map(Box::new) })
            .await?
        {
            WriteOutcome::Appended(appended) => Ok(appended),
            _ => Err(StoreError::Closed),
        }
    }

    /// Records a nonce and the content it came with, unless it is recorded, and removes those that
    /// expire up to `closed_until_ms`. Answers when that is on disk.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn record_nonce(
        &self,
        nonce: Nonce,
        content_hash: [u8; 32],
        expires_ms: i64,
        closed_until_ms: i64,
    ) -> Result<NonceRecorded, StoreError> {
        let op = Op::Record { nonce, content_hash, expires_ms, closed_until_ms };
        match self.submit(op).await? {
            WriteOutcome::Recorded(recorded) => Ok(recorded),
            _ => Err(StoreError::Closed),
        }
    }

    /// Begins the replay window anew: what is dated up to `until_ms` may have been consumed. Answers when
    /// that is on disk.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn forget_consumed(&self, until_ms: i64) -> Result<(), StoreError> {
        self.submit(Op::ForgetUntil(until_ms)).await.map(|_| ())
    }

    /// Answers when everything submitted before is on disk.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn flush(&self) -> Result<(), StoreError> {
        self.submit(Op::Flush).await.map(|_| ())
    }

    /// Looks up a logged envelope; `None` also if only its head is kept. Reads the disk: not for a thread
    /// that must not wait.
    ///
    /// # Errors
    /// [`StoreError::Read`], also if its entry is damaged.
    pub fn find_envelope(&self, id: EnvelopeId) -> Result<Option<Vec<u8>>, StoreError> {
        if let Some(record) = self.shared.unapplied().iter().find(|it| it.head.id == id) {
            let json = log::unpacked(&record.packed);
            return json.map_err(|error| StoreError::Read(error.to_string()));
        }
        self.read(|read| log::find(read, id))
    }

    /// Looks up the account that may read a logged envelope. Reads the disk.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn envelope_owner(&self, id: EnvelopeId) -> Result<Option<String>, StoreError> {
        if let Some(record) = self.shared.unapplied().iter().find(|it| it.head.id == id) {
            return Ok(record.owner().map(str::to_owned));
        }
        self.read(|read| log::owner(read, id))
    }

    /// Looks up the head of a logged envelope. Reads the disk.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn find_head(&self, id: EnvelopeId) -> Result<Option<EnvelopeHead>, StoreError> {
        if let Some(record) = self.shared.unapplied().iter().find(|it| it.head.id == id) {
            return Ok(Some(record.head));
        }
        self.read(|read| log::head(read, id))
    }

    /// Lists a page of the log, newest first. Reads the disk, and may wait for a transaction.
    ///
    /// # Errors
    /// [`StoreError::Read`], or why the newest envelopes cannot be put into the tables.
    pub fn page(&self, page: &LogRange) -> Result<Vec<EnvelopeHead>, StoreError> {
        self.read_all(|read| log::page(read, page))
    }

    /// Whether an envelope of this id and content was consumed and has not expired. Reads the disk.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn is_consumed(&self, id: EnvelopeId, content: &[u8; 32]) -> Result<bool, StoreError> {
        self.read(|read| replay::is_consumed(read, id, content))
    }

    /// Reads the replay window, at most `nonces_max` of the nonces that live longest; if there are
    /// more, it is closed up to the expiry of the others. Reads the disk.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn load_replay(&self, nonces_max: usize) -> Result<StoredReplay, StoreError> {
        self.read(|read| replay::load(read, nonces_max))
    }

    /// Reads on a thread that may wait for the disk.
    ///
    /// # Errors
    /// Those of `read`, and [`StoreError::Read`] if it panics.
    pub async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        read: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = Arc::clone(self);
        let read = tokio::task::spawn_blocking(move || read(&store)).await;
        read.map_err(|error| StoreError::Read(error.to_string()))?
    }

    fn read<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        self.shared.read(read)
    }

    /// Reads tables that have every envelope which was acknowledged, and so may wait for a transaction. While the
    /// disk takes none this fails, rather than tell of less than there is.
    fn read_all<T>(
        &self,
        read: impl FnOnce(&ReadTransaction) -> Result<T, redb::Error>,
    ) -> Result<T, StoreError> {
        if !self.shared.unapplied().is_empty() {
            let (done, applied) = sync_channel(1);
            drop(self.enqueue(Op::Apply(done))?);
            applied.recv_timeout(APPLY_WAIT).map_err(|error| {
                StoreError::Read(format!("its newest envelopes are not in its tables: {error}"))
            })??;
        }
        self.read(read)
    }

    /// Writes what waits, then gives up the file: another may open it when this returns, whoever still
    /// holds this store. Waits for the disk. A read that goes on meanwhile ends with
    /// [`StoreError::Closed`].
    pub fn close(&self) {
        self.stop_writing();
        let db = self.shared.db.write().unwrap_or_else(PoisonError::into_inner).take();
        // Closing commits once more, and redb panics if that meets a damaged page.
        if catch_unwind(AssertUnwindSafe(|| drop(db))).is_err() {
            tracing::error!(
                file = FILE,
                reason = about::DAMAGED,
                "the store did not close cleanly"
            );
        }
    }

    /// Writes what waits and then nothing more; reading goes on. Waits for the disk.
    pub fn stop_writing(&self) {
        drop(self.queue.lock().unwrap_or_else(PoisonError::into_inner).take());
        // On this thread, since the actor may have stopped its own. After a panic, dropping the queue tells who waits.
        let _ = catch_unwind(AssertUnwindSafe(|| run_writer(&self.writer, None)));
        self.writer.lock().unwrap_or_else(PoisonError::into_inner).take();
    }

    /// Why no envelope can be logged at present: a write failed, or the disk is nearly full. At most a
    /// second old.
    pub fn refusal(&self) -> Option<Arc<StoreError>> {
        self.shared.refusal.load_full()
    }

    /// What is plainly wrong with the clock at present. At most a second old.
    pub fn clock_fault(&self) -> Option<ClockFault> {
        self.shared.clock_fault.load().as_deref().copied()
    }

    /// Operations that wait for the writer or are being written.
    pub fn waiting(&self) -> u64 {
        self.waiting.load(Ordering::Relaxed)
    }

    async fn submit(&self, op: Op) -> Result<WriteOutcome, StoreError> {
        self.enqueue(op)?.await.map_err(|_| StoreError::Closed)?
    }

    fn enqueue(
        &self,
        op: Op,
    ) -> Result<oneshot::Receiver<Result<WriteOutcome, StoreError>>, StoreError> {
        let (reply, outcome) = oneshot::channel();
        let queue = self.queue.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = queue.as_ref().ok_or(StoreError::Closed)?;
        let job = WriteJob { op, reply, _waiting: Waiting::new(&self.waiting) };
        queue.try_send(job).map_err(|error| match error {
            TrySendError::Full(_) => StoreError::Busy,
            TrySendError::Disconnected(_) => StoreError::Closed,
        })?;
        Ok(outcome)
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        self.close();
    }
}

/// Writes until `generation` is replaced or the queue is closed. The writer is dropped with the queue.
fn run_writer(writer: &WriterSlot, generation: Option<u64>) {
    let mut slot = writer.lock().unwrap_or_else(|poisoned| {
        writer.clear_poison();
        let mut slot = poisoned.into_inner();
        slot.iter_mut().for_each(|(writer, _)| writer.recover_from_panic());
        slot
    });
    slot.take_if(|(writer, jobs)| writer.run(jobs, generation).is_break());
}

/// A transaction that is on disk when it is committed.
fn durable(db: &Database) -> Result<WriteTransaction, redb::Error> {
    let mut write = db.begin_write()?;
    write.set_durability(Durability::Immediate)?;
    // A second flush now, and no walk through the whole file after a crash.
    write.set_quick_repair(true);
    Ok(write)
}

/// A table that nothing was ever written to does not exist yet.
fn unless_absent<T>(opened: Result<T, TableError>) -> Result<Option<T>, redb::Error> {
    match opened {
        Ok(table) => Ok(Some(table)),
        Err(TableError::TableDoesNotExist(_)) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests;
