//! Writer thread: group commit, disk health checks and recovery.

mod rewrite;

use std::collections::VecDeque;
use std::fs::File;
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender};
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

use bizra_domain::conversation::{ConversationError, ConversationSummary};
use bizra_domain::federation::ProposalRetentionLimits;
use bizra_domain::ledger::{LedgerEntry, PrivateAnswerMetadata};
use bizra_domain::preference::{PreferenceSubjectId, PreferencesToDelete};
use bizra_gates::trust::SenderKey;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::envelope::{EnvelopeRetentionClock, EnvelopeRetentionPolicy, EnvelopeSummary};
use bizra_proof::id::NodeId;
use bizra_proof::replay::Nonce;
use bizra_proof::tlog::Hash;
use redb::{Database, ReadTransaction};
use tokio::sync::oneshot;
use tracing::{error, info, warn};

use super::about::MetadataTable;
use super::anchor::{self, DurableEnvelopeCount};
use super::conversations::{ConversationTables, ConversationWrite};
use super::log::EnvelopeLogTables;
use super::patterns::{PatternRepairCounts, PatternTables, PatternWriteBatch, PatternWriteOutcome};
use super::preferences::{PreferenceTable, PreferenceWriteOutcome, QueuedPreferenceChoice};
use super::proposals::{EncodedProposalRecord, ProposalInsertResult, ProposalTables};
use super::replay::ReplayProtectionTables;
use super::reputations::{self, ReputationPenaltyBatch};
use super::wal::{self, WalRecord};
use super::{
    AppendOutcome, BATCH_BYTES_MAX, BATCH_MAX, HEADER_BYTES, KeyValueWriteBatch, NonceCheckResult,
    SharedStoreState, StoreError, StoreIoBackend, about, begin_durable_write, federation, ledger,
    log,
};

/// Interval between disk health checks.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const MOVED: &str = "node.redb was moved or removed while the node was running; put it back, or stop the node and \
                     restore a backup";
const OVERWRITTEN: &str = "another program wrote to node.redb while the node was running; stop the node and restore a backup";

/// Interval for pruning envelopes that exceed the log's age or size limit.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) enum WriteOp {
    Append {
        head: EnvelopeSummary,
        entry: Hash,
        json: Vec<u8>,
        attribution: Option<Box<PrivateAnswerMetadata>>,
    },
    Erase {
        erasure: EnvelopesToErase,
        until_ms: i64,
    },
    /// Compacts the database file by replacing it with a copy that has no free pages.
    Rewrite,
    Charge(LedgerEntry),
    RecordNonce {
        nonce: Nonce,
        content_hash: [u8; 32],
        expires_ms: i64,
        closed_until_ms: i64,
    },
    Penalize(ReputationPenaltyBatch),
    ResetReputation(SenderKey),
    SaveProposal {
        row: EncodedProposalRecord,
        bounds: ProposalRetentionLimits,
    },
    ObservePreference(Box<QueuedPreferenceChoice>),
    ForgetPreferences {
        subject: PreferenceSubjectId,
        selection: PreferencesToDelete,
    },
    Patterns(PatternWriteBatch),
    RepairPatterns,
    /// Resets replay protection. Envelopes dated up to this time (Unix milliseconds) are then treated as possible
    /// replays.
    ResetReplayWindow(i64),
    SetOwner(NodeId),
    AcceptCopy,
    PruneLog,
    Federation(Vec<u8>),
    Conversation(Box<ConversationWrite>),
    Rows(KeyValueWriteBatch),
    Flush,
    /// Applies the write-ahead log to the tables, and replies on a blocking channel, for a reader that cannot await.
    Apply(SyncSender<Result<(), StoreError>>),
}

#[derive(Debug)]
pub(super) enum WriteOpResult {
    Appended(AppendOutcome),
    Erased(u64),
    Recorded(NonceCheckResult),
    ReputationUpdated,
    Proposal(ProposalInsertResult),
    Preference(PreferenceWriteOutcome),
    Patterns(PatternWriteOutcome),
    Repaired(PatternRepairCounts),
    FederationSaved,
    Conversation(Result<ConversationSummary, ConversationError>),
    Flushed,
}

#[derive(Debug)]
pub(super) struct WriteJob {
    pub(super) op: WriteOp,
    pub(super) reply: oneshot::Sender<Result<WriteOpResult, StoreError>>,
    pub(super) _waiting: PendingWriteGuard,
}

/// Guard that counts an operation while it is queued or being written.
#[derive(Debug)]
pub(super) struct PendingWriteGuard(Arc<AtomicU64>);

impl PendingWriteGuard {
    pub(super) fn new(count: &Arc<AtomicU64>) -> Self {
        count.fetch_add(1, Ordering::Relaxed);
        Self(Arc::clone(count))
    }
}

impl Drop for PendingWriteGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl WriteJob {
    /// Sends the write's result to its caller. The caller may be gone; the write stands regardless.
    fn respond(self, outcome: Result<WriteOpResult, StoreError>) {
        match self.op {
            WriteOp::Apply(done) => _ = done.try_send(outcome.map(drop)),
            _ => _ = self.reply.send(outcome),
        }
    }
}

/// State of the writer thread.
pub(super) struct StoreWriter {
    shared: Arc<SharedStoreState>,
    medium: StoreIoBackend,
    /// Reason for rejecting writes: a write failed, or the file was changed externally.
    broken: Option<StoreError>,
    /// Header of the database file after the last transaction; `None` if that transaction failed.
    header: Option<[u8; HEADER_BYTES]>,
    /// Offset of the next write-ahead log record.
    wal_bytes: usize,
    /// Whether a failed write may have left unacknowledged records in the write-ahead log.
    is_wal_dirty: bool,
    /// Clock that determines the age of stored envelopes for retention, and the time of its last reading.
    log_clock: (EnvelopeRetentionClock, Instant),
    /// Time of the last disk health check.
    checked_at: Instant,
    /// Time at which old envelopes were last pruned.
    pruned_at: Instant,
    anchor: Option<File>,
    /// Write jobs deferred while the database file is compacted; bounded by the queue's capacity.
    deferred: VecDeque<WriteJob>,
    /// Earliest time for the next background compaction of the database file.
    rewrite_at: Instant,
    /// Database replaced by the last compaction, and the time of replacement. Kept open for in-flight reads.
    retired: Option<(Database, Instant)>,
}

impl StoreWriter {
    pub(super) fn new(shared: Arc<SharedStoreState>, backend: StoreIoBackend) -> Self {
        let now = Instant::now();
        let newest_ms = {
            let db = shared.db.read().unwrap_or_else(PoisonError::into_inner);
            db.as_ref().and_then(|db| log::last_envelope_append_time_ms(db).ok().flatten())
        };
        let log_clock = (EnvelopeRetentionClock::resume_from(newest_ms), now);
        let header = (backend.file)().ok().map(|file| file.header);
        let anchor = backend.data_dir.as_deref().and_then(|dir| {
            anchor::open_envelope_count_file(dir)
                .inspect_err(|error| warn!(%error, "failed to open {} for writing", anchor::FILE))
                .ok()
        });
        let mut writer = Self {
            anchor,
            deferred: VecDeque::new(),
            rewrite_at: now,
            retired: None,
            shared,
            medium: backend,
            broken: None,
            header,
            wal_bytes: 0,
            is_wal_dirty: false,
            log_clock,
            checked_at: now,
            pruned_at: now,
        };
        let envelopes = writer.shared.unapplied_wal_records().len();
        if envelopes > 0 {
            info!(envelopes, "recovering unapplied envelopes from {}", wal::FILE);
            // Mark the log as full, so that the recovered records are not overwritten.
            writer.wal_bytes = wal::BYTES_MAX;
        }
        writer.apply_wal();
        writer.persist_envelope_count();
        writer.advance_retention_clock();
        writer.publish_write_error();
        writer
    }

    /// Processes queued writes until a newer writer thread replaces this one, whose number is `thread_generation`.
    /// Returns `Break` when the queue is closed.
    pub(super) fn process_write_jobs(
        &mut self,
        jobs: &Receiver<WriteJob>,
        thread_generation: Option<u64>,
    ) -> ControlFlow<()> {
        let shared = Arc::clone(&self.shared);
        let is_replaced = || {
            thread_generation.is_some_and(|own| own != shared.generation.load(Ordering::Acquire))
        };
        while !is_replaced() {
            self.set_write_start_time(None);
            let next = self
                .deferred
                .pop_front()
                .map_or_else(|| jobs.recv_timeout(HEALTH_CHECK_INTERVAL), Ok);
            self.set_write_start_time(Some(Instant::now()));
            match next {
                Ok(first) if is_replaced() => self.deferred.push_front(first),
                Ok(first) => self.process_batch(first, jobs),
                Err(RecvTimeoutError::Timeout) => {
                    self.apply_wal();
                    self.run_maintenance();
                }
                Err(RecvTimeoutError::Disconnected) => {
                    self.apply_wal();
                    self.compact_before_closing(jobs);
                    return ControlFlow::Break(());
                }
            }
            self.compact_database_if_due(jobs);
        }
        self.set_write_start_time(None);
        ControlFlow::Continue(())
    }

    fn set_write_start_time(&self, started_at: Option<Instant>) {
        *self.shared.writing_since.lock().unwrap_or_else(PoisonError::into_inner) = started_at;
    }

    /// Recovers from a panic of the writer thread as from a failed write: the batch being written may or may not be on
    /// disk.
    pub(super) fn recover_from_panic(&mut self) {
        if self.broken.is_none() {
            (self.header, self.is_wal_dirty) = (None, true);
            self.broken =
                Some(StoreError::ReadOnly("the database writer thread panicked".to_owned()));
        }
        self.run_maintenance();
    }

    /// Writes the number of durable envelopes to `node.anchor`. A failure only makes a later data loss harder to
    /// notice.
    fn persist_envelope_count(&self) {
        let Some(file) = &self.anchor else { return };
        let next = self.shared.unapplied_wal_records().last().map(|it| it.number + 1);
        let current = |read: &ReadTransaction| {
            Ok(DurableEnvelopeCount {
                log: about::read_transparency_log_id(read)?,
                envelopes: next.map_or_else(|| log::appended_envelope_count(read), Ok)?,
            })
        };
        if let Ok(Ok(anchor)) =
            catch_unwind(AssertUnwindSafe(|| self.shared.with_read_transaction(current)))
        {
            let _ = anchor.write(file);
        }
    }

    fn process_batch(&mut self, first: WriteJob, jobs: &Receiver<WriteJob>) {
        let mut bytes = op_size_bytes(&first.op);
        let mut batch = vec![first];
        while batch.len() < BATCH_MAX
            && bytes < BATCH_BYTES_MAX
            && let Some(job) = self.deferred.pop_front().or_else(|| jobs.try_recv().ok())
        {
            bytes += op_size_bytes(&job.op);
            batch.push(job);
        }
        if self.checked_at.elapsed() >= HEALTH_CHECK_INTERVAL {
            self.run_maintenance();
        }
        if let Some(refused) = &self.broken {
            return batch.into_iter().for_each(|job| job.respond(Err(refused.clone())));
        }
        let rewrites: Vec<_> =
            batch.extract_if(.., |job| matches!(job.op, WriteOp::Rewrite)).collect();
        self.write_batch(batch, bytes);
        if !rewrites.is_empty() {
            let rewritten = self.compact_database_file(jobs);
            rewrites
                .into_iter()
                .for_each(|job| job.respond(rewritten.clone().map(|()| WriteOpResult::Flushed)));
        }
    }

    fn write_batch(&mut self, mut batch: Vec<WriteJob>, bytes: usize) {
        let is_apply = |job: &WriteJob| matches!(job.op, WriteOp::Apply(_));
        if batch.iter().any(is_apply)
            && let Err(full) = self.check_space_for_wal()
        {
            batch
                .extract_if(.., |job| is_apply(job))
                .for_each(|job| job.respond(Err(full.clone())));
        }
        if bytes > 0 {
            let refusal = self.publish_write_error();
            if let Some(full) = refusal {
                let is_growth = |job: &WriteJob| match &job.op {
                    WriteOp::Append { .. }
                    | WriteOp::SaveProposal { .. }
                    | WriteOp::ObservePreference(_) => true,
                    WriteOp::Patterns(batch) => batch.adds_patterns,
                    WriteOp::Conversation(change) => change.revision.is_some(),
                    _ => false,
                };
                let (refused, rest): (Vec<_>, _) = batch.into_iter().partition(is_growth);
                refused.into_iter().for_each(|job| job.respond(Err(full.clone())));
                batch = rest;
            }
        }
        if batch.is_empty() {
            return;
        }
        if self.try_append_to_wal(&batch).is_some() {
            let new = || Ok(WriteOpResult::Appended(AppendOutcome::New));
            return batch.into_iter().for_each(|job| job.respond(new()));
        }
        match self.commit_unless_file_modified_externally(batch.iter().map(|job| &job.op)) {
            Ok(outcomes) => {
                for (job, outcome) in batch.into_iter().zip(outcomes) {
                    job.respond(Ok(outcome));
                }
            }
            Err(refused) => {
                batch.into_iter().for_each(|job| job.respond(Err(refused.clone())));
            }
        }
    }

    /// Fast path: writes a batch of only new envelopes to the write-ahead log. Returns `None` for any other batch, a
    /// full log or any failure; the caller then falls back to a transaction.
    fn try_append_to_wal(&mut self, batch: &[WriteJob]) -> Option<()> {
        let appends = batch.iter().map(|job| match &job.op {
            WriteOp::Append { head, entry, json, attribution } => {
                Some((head, entry, json, attribution))
            }
            _ => None,
        });
        let appends = appends.collect::<Option<Vec<_>>>()?;
        let mut ids: Vec<_> =
            self.shared.unapplied_wal_records().iter().map(|it| it.head.id).collect();
        let next = self.shared.unapplied_wal_records().last().map(|it| it.number + 1);
        // Check the uncompressed size, so that a fallback does not compress twice.
        let bytes_max = self.wal_bytes + appends.iter().map(|it| it.2.len()).sum::<usize>();
        if ids.len() + batch.len() > wal::RECORDS_MAX || bytes_max > wal::BYTES_MAX {
            return None;
        }
        self.check_file_unchanged().ok()?;
        let look = |read: &ReadTransaction| {
            for (head, ..) in &appends {
                if ids.contains(&head.id) || log::sequence_number(read, head.id)?.is_some() {
                    return Ok(None);
                }
                ids.push(head.id);
            }
            Ok(Some((
                about::read_transparency_log_id(read)?,
                next.map_or_else(|| log::appended_envelope_count(read), Ok)?,
            )))
        };
        // redb panics on some corrupt pages.
        let (name, first) =
            catch_unwind(AssertUnwindSafe(|| self.shared.with_read_transaction(look)))
                .ok()?
                .ok()??;
        let (now_ms, mut records, mut bytes) =
            (self.advance_retention_clock(), Vec::new(), Vec::new());
        for (number, (head, entry, json, attribution)) in (first..).zip(appends) {
            let (attribution, packed) =
                (attribution.as_deref().cloned(), log::encode_envelope_row(now_ms, json).ok()?);
            let record = WalRecord { number, head: *head, entry: *entry, attribution, packed };
            record.encode(&name, &mut bytes);
            records.push(record);
        }
        if let Err(error) = (self.medium.write_wal)(self.wal_bytes as u64, &bytes) {
            if !std::mem::replace(&mut self.is_wal_dirty, true) {
                warn!(%error, "failed to write {}; falling back to slower transactions", wal::FILE);
            }
            return None;
        }
        self.wal_bytes += bytes.len();
        self.shared.unapplied.write().unwrap_or_else(PoisonError::into_inner).extend(records);
        if let Some(file) = &self.anchor {
            // As in `persist_envelope_count`, without reading the tables again.
            let _ = DurableEnvelopeCount { log: name, envelopes: first + batch.len() as u64 }
                .write(file);
        }
        Some(())
    }

    /// Applies the write-ahead log to the tables. On failure the records stay in the log and the error is recorded.
    fn apply_wal(&mut self) {
        if self.broken.is_none()
            && !self.shared.unapplied_wal_records().is_empty()
            && self.check_space_for_wal().is_ok()
        {
            let _ = self.commit_unless_file_modified_externally([&WriteOp::Flush].into_iter());
        }
    }

    /// Checks that there is disk space to copy the write-ahead log into the database: either the configured minimum is
    /// free, or a test write succeeds. This is checked in advance because redb fails all reads after a failed write.
    fn check_space_for_wal(&self) -> Result<(), StoreError> {
        self.medium.check_free_space().or_else(|full| (self.medium.probe)().map_err(|_| full))
    }

    /// Runs the periodic health check, recovery and pruning.
    fn run_maintenance(&mut self) {
        self.checked_at = Instant::now();
        match self.broken {
            Some(_) => self.try_reopen_database(),
            None => self.broken = self.check_file_unchanged().err(),
        }
        self.advance_retention_clock();
        self.publish_write_error();
        if self.shared.retention.get().is_some()
            && self.broken.is_none()
            && self.pruned_at.elapsed() >= PRUNE_INTERVAL
        {
            self.pruned_at = Instant::now();
            // `write` records any failure in `broken`.
            let _ = self.commit_unless_file_modified_externally([&WriteOp::PruneLog].into_iter());
        }
    }

    /// Returns the error that currently prevents writing envelopes, if any, and publishes it to other threads.
    fn publish_write_error(&self) -> Option<StoreError> {
        let refusal = match &self.broken {
            Some(refusal) => Some(refusal.clone()),
            None => self.medium.check_free_space().err(),
        };
        let before = self.shared.write_error.load();
        match (before.as_deref(), &refusal) {
            (None, Some(refusal)) => {
                error!(%refusal, "cannot store signed answers: a write failed or disk space is low")
            }
            (Some(_), None) => info!("signed answers can be stored again"),
            _ => {}
        }
        if before.as_deref() != refusal.as_ref() {
            self.shared.write_error.store(refusal.clone().map(Arc::new));
        }
        refusal
    }

    /// Advances the envelope log's retention clock and returns its time in Unix milliseconds. Reports a clock fault if
    /// the system clock is implausible.
    fn advance_retention_clock(&mut self) -> i64 {
        let (log_clock, read) = &mut self.log_clock;
        let (clock_ms, passed) = ((self.medium.now_ms)(), read.elapsed());
        *read = Instant::now();
        let now_ms = log_clock.advance_toward_wall_clock(
            clock_ms,
            i64::try_from(passed.as_millis()).unwrap_or(i64::MAX),
        );
        let fault = log_clock.check_wall_clock(clock_ms);
        if self.shared.implausible_clock_reading.load().as_deref().copied() != fault {
            if let Some(fault) = fault {
                warn!(clock_ms, "{}", fault.as_str());
            }
            self.shared.implausible_clock_reading.store(fault.map(Arc::new));
        }
        now_ms
    }

    /// Checks that the database file was not moved or modified by another program.
    fn check_file_unchanged(&self) -> Result<(), StoreError> {
        // An unreadable header counts as an external modification.
        let Ok(file) = (self.medium.file)() else {
            return Err(StoreError::ModifiedExternally(OVERWRITTEN));
        };
        if !file.is_in_place {
            return Err(StoreError::ModifiedExternally(MOVED));
        }
        match self.header {
            Some(header) if header != file.header => {
                Err(StoreError::ModifiedExternally(OVERWRITTEN))
            }
            _ => Ok(()),
        }
    }

    fn commit_unless_file_modified_externally<'a>(
        &mut self,
        ops: impl Iterator<Item = &'a WriteOp> + Clone,
    ) -> Result<Vec<WriteOpResult>, StoreError> {
        let written = self.check_file_unchanged().and_then(|()| {
            let written = self.commit(ops).map_err(StoreError::ReadOnly);
            let file = (self.medium.file)().ok().filter(|_| written.is_ok());
            self.header = file.as_ref().map(|file| file.header);
            // A commit to a file that was unlinked meanwhile is not durable.
            if file.is_some_and(|file| !file.is_in_place) {
                Err(StoreError::ModifiedExternally(MOVED))
            } else {
                written
            }
        });
        if written.is_ok() {
            self.persist_envelope_count();
        }
        written.inspect_err(|refusal| {
            self.broken = Some(refusal.clone());
            self.checked_at = Instant::now();
            self.publish_write_error();
        })
    }

    fn commit<'a>(
        &mut self,
        ops: impl Iterator<Item = &'a WriteOp> + Clone,
    ) -> Result<Vec<WriteOpResult>, String> {
        let now_ms = self.advance_retention_clock();
        let db = self.shared.db.read().unwrap_or_else(PoisonError::into_inner);
        let retention = self.shared.retention.get();
        let db = db.as_ref().ok_or("failed to reopen the database file")?;
        let applies = self.shared.unapplied_wal_records().is_empty()
            || ops.clone().any(|op| {
                matches!(op, WriteOp::Append { .. } | WriteOp::Apply(_) | WriteOp::Erase { .. })
            })
            || self.check_space_for_wal().is_ok();
        let write = || {
            let unapplied = self.shared.unapplied_wal_records();
            run_transaction(
                db,
                if applies { &unapplied } else { &[] },
                ops,
                retention.copied(),
                now_ms,
            )
        };
        // redb panics on some corrupt pages.
        let written = catch_unwind(AssertUnwindSafe(write)).map_err(|_| about::DAMAGED)?;
        let outcomes = written.map_err(|error| error.to_string())?;
        if !applies {
            return Ok(outcomes);
        }
        self.shared.unapplied.write().unwrap_or_else(PoisonError::into_inner).clear();
        self.wal_bytes = 0;
        self.is_wal_dirty = self.is_wal_dirty && (self.medium.write_wal)(0, &wal::END).is_err();
        Ok(outcomes)
    }

    /// Reopens the database after a write error, once the disk accepts writes again; redb is unusable until then. All
    /// committed transactions are kept, and so is the failed one if it reached the disk completely.
    fn try_reopen_database(&mut self) {
        if let Err(refusal) = self.check_file_unchanged() {
            self.broken = Some(refusal);
            return;
        }
        if (self.medium.probe)().is_err() {
            return;
        }
        // Opening may modify the header.
        self.header = None;
        {
            let mut db = self.shared.db.write().unwrap_or_else(PoisonError::into_inner);
            drop(db.take());
            match (self.medium.open)(false) {
                Ok(opened) => *db = Some(opened),
                Err(error) => return warn!(%error, "failed to reopen the store; will retry"),
            }
        }
        self.broken = None;
        // An empty transaction also writes to the disk, so it verifies the recovery.
        if self.commit_unless_file_modified_externally([&WriteOp::Flush].into_iter()).is_ok() {
            info!("the store is writable again");
        }
    }
}

/// Approximate size of a preference profile, in bytes.
const PROFILE_BYTES: usize = 1024;

fn op_size_bytes(op: &WriteOp) -> usize {
    match op {
        WriteOp::Append { json, .. } => json.len().max(1),
        WriteOp::SaveProposal { row, .. } => row.json.len(),
        WriteOp::ObservePreference(_) => PROFILE_BYTES,
        WriteOp::Patterns(batch) => batch.bytes,
        WriteOp::Federation(state) => state.len(),
        WriteOp::Conversation(change) => change.revision.as_ref().map_or(0, |it| it.1.len()),
        WriteOp::Rows(batch) => batch.size_bytes(),
        WriteOp::RecordNonce { .. }
        | WriteOp::Charge(_)
        | WriteOp::Penalize(_)
        | WriteOp::ResetReputation(_)
        | WriteOp::RepairPatterns
        | WriteOp::ForgetPreferences { .. }
        | WriteOp::ResetReplayWindow(_)
        | WriteOp::SetOwner(_)
        | WriteOp::AcceptCopy
        | WriteOp::PruneLog
        | WriteOp::Erase { .. }
        | WriteOp::Rewrite
        | WriteOp::Flush
        | WriteOp::Apply(_) => 0,
    }
}

fn run_transaction<'a>(
    db: &Database,
    unapplied: &[WalRecord],
    ops: impl Iterator<Item = &'a WriteOp>,
    retention: Option<EnvelopeRetentionPolicy>,
    now_ms: i64,
) -> Result<Vec<WriteOpResult>, redb::Error> {
    let write = begin_durable_write(db)?;
    wal::apply_records_to_tables(&write, unapplied)?;
    let mut outcomes = Vec::new();
    {
        // Opening a table costs as much as writing a row.
        let (mut log, mut window, mut proposals) = (None, None, None);
        let (mut patterns, mut preferences) = (None, None);
        let (mut closed, mut debits) = (None, Vec::new());
        if !unapplied.is_empty() {
            // The log has grown; open it so that it is pruned below.
            get_or_open_table(&mut log, || EnvelopeLogTables::open(&write))?;
        }
        for op in ops {
            outcomes.push(match op {
                WriteOp::Charge(debit) => {
                    debits.push(debit);
                    WriteOpResult::Flushed
                }
                WriteOp::Append { head, entry, json, attribution } => {
                    let log = get_or_open_table(&mut log, || EnvelopeLogTables::open(&write))?;
                    let appended = log.append(head, entry, json, attribution.as_deref(), now_ms)?;
                    debits.extend(
                        attribution
                            .iter()
                            .map(|it| &it.debit)
                            .filter(|_| appended == AppendOutcome::New),
                    );
                    WriteOpResult::Appended(appended)
                }
                WriteOp::Erase { erasure, until_ms } => {
                    ConversationTables::open(&write)?.erase(erasure)?;
                    let log = get_or_open_table(&mut log, || EnvelopeLogTables::open(&write))?;
                    WriteOpResult::Erased(log.erase(erasure, *until_ms)?)
                }
                WriteOp::Conversation(change) => {
                    WriteOpResult::Conversation(ConversationTables::open(&write)?.write(change)?)
                }
                WriteOp::RecordNonce { nonce, content_hash, expires_ms, closed_until_ms } => {
                    closed = closed.max(Some(*closed_until_ms));
                    let window =
                        get_or_open_table(&mut window, || ReplayProtectionTables::open(&write))?;
                    WriteOpResult::Recorded(window.insert_nonce_if_new(
                        nonce,
                        content_hash,
                        *expires_ms,
                    )?)
                }
                WriteOp::Penalize(punishment) => {
                    reputations::lower_sender_reputation(&write, punishment)?;
                    WriteOpResult::ReputationUpdated
                }
                WriteOp::ResetReputation(sender) => {
                    reputations::delete_reputation(&write, sender)?;
                    WriteOpResult::ReputationUpdated
                }
                WriteOp::SaveProposal { row, bounds } => {
                    let proposals =
                        get_or_open_table(&mut proposals, || ProposalTables::open(&write))?;
                    WriteOpResult::Proposal(proposals.insert(row, *bounds)?)
                }
                WriteOp::ObservePreference(observation) => {
                    let preferences =
                        get_or_open_table(&mut preferences, || PreferenceTable::open(&write))?;
                    WriteOpResult::Preference(preferences.record_choice(observation)?)
                }
                WriteOp::ForgetPreferences { subject, selection } => {
                    let preferences =
                        get_or_open_table(&mut preferences, || PreferenceTable::open(&write))?;
                    WriteOpResult::Preference(preferences.forget(subject, selection)?)
                }
                WriteOp::Patterns(batch) => {
                    let patterns =
                        get_or_open_table(&mut patterns, || PatternTables::open(&write))?;
                    WriteOpResult::Patterns(patterns.write(batch)?)
                }
                WriteOp::RepairPatterns => {
                    let patterns =
                        get_or_open_table(&mut patterns, || PatternTables::open(&write))?;
                    WriteOpResult::Repaired(patterns.repair()?)
                }
                WriteOp::ResetReplayWindow(until_ms) => {
                    let window =
                        get_or_open_table(&mut window, || ReplayProtectionTables::open(&write))?;
                    window.mark_nonces_incomplete_until(*until_ms)?;
                    WriteOpResult::Flushed
                }
                WriteOp::SetOwner(owner) => {
                    MetadataTable::open(&write)?.set_owning_node_id(*owner)?;
                    WriteOpResult::Flushed
                }
                WriteOp::AcceptCopy => {
                    MetadataTable::open(&write)?.clear_db_copy_and_data_loss_flags()?;
                    WriteOpResult::Flushed
                }
                WriteOp::PruneLog => {
                    get_or_open_table(&mut log, || EnvelopeLogTables::open(&write))?;
                    WriteOpResult::Flushed
                }
                WriteOp::Federation(state) => {
                    federation::write_federation_state(&write, state)?;
                    WriteOpResult::FederationSaved
                }
                WriteOp::Rows(batch) => {
                    batch.write(&write)?;
                    WriteOpResult::Flushed
                }
                WriteOp::Flush | WriteOp::Apply(_) | WriteOp::Rewrite => WriteOpResult::Flushed,
            });
        }
        ledger::add_to_daily_totals(&write, &debits)?;
        if let (Some(closed), Some(mut window)) = (closed, window) {
            window.evict_expired(closed)?;
        }
        if let (Some(mut log), Some(retention)) = (log, retention) {
            log.prune(retention, now_ms)?;
        }
    }
    write.commit()?;
    Ok(outcomes)
}

fn get_or_open_table<T>(
    table: &mut Option<T>,
    open: impl FnOnce() -> Result<T, redb::Error>,
) -> Result<&mut T, redb::Error> {
    match table {
        Some(table) => Ok(table),
        None => Ok(table.insert(open()?)),
    }
}
