//! Writer thread: group commit, disk health checks and recovery.

mod compaction;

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

use super::anchor::{self, DurableEnvelopeCount};
use super::conversations::{ConversationTables, ConversationWrite};
use super::log::EnvelopeLogTables;
use super::metadata::MetadataTable;
use super::patterns::{PatternRepairCounts, PatternTables, PatternWriteBatch, PatternWriteOutcome};
use super::preferences::{PreferenceTable, PreferenceWriteOutcome, QueuedPreferenceChoice};
use super::proposals::{EncodedProposalRecord, ProposalInsertResult, ProposalTables};
use super::replay::ReplayProtectionTables;
use super::reputations::{self, ReputationPenaltyBatch};
use super::wal::{self, WalRecord};
use super::{
    AppendOutcome, BATCH_BYTES_MAX, BATCH_MAX, HEADER_BYTES, KeyValueWriteBatch, NonceCheckResult,
    SharedStoreState, StoreError, StoreIoBackend, begin_durable_write, federation, ledger, log,
    metadata,
};

/// Interval between disk health checks.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const FILE_MOVED_MESSAGE: &str = "node.redb was moved or removed while the node was running; put it back, or stop the node and \
                     restore a backup";
const FILE_OVERWRITTEN_MESSAGE: &str = "another program wrote to node.redb while the node was running; stop the node and restore a backup";

/// Interval for pruning envelopes that exceed the log's age or size limit, and conversations that exceed the age limit.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) enum WriteOp {
    Append {
        summary: EnvelopeSummary,
        entry: Hash,
        json: Vec<u8>,
        attribution: Option<Box<PrivateAnswerMetadata>>,
    },
    Erase {
        erasure: EnvelopesToErase,
        until_ms: i64,
    },
    /// Compacts the database file by replacing it with a copy that has no free pages.
    Compact,
    Charge(LedgerEntry),
    RecordNonce {
        nonce: Nonce,
        content_hash: [u8; 32],
        expires_ms: i64,
        eviction_cutoff_ms: i64,
    },
    Penalize(ReputationPenaltyBatch),
    ResetReputation(SenderKey),
    SaveProposal {
        row: EncodedProposalRecord,
        limits: ProposalRetentionLimits,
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
    ApplyWal(SyncSender<Result<(), StoreError>>),
}

#[derive(Debug)]
pub(super) enum WriteOpResult {
    Appended(AppendOutcome),
    Erased(u64),
    NonceChecked(NonceCheckResult),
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
    pub(super) _pending_guard: PendingWriteGuard,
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
            WriteOp::ApplyWal(applied_tx) => _ = applied_tx.try_send(outcome.map(drop)),
            _ => _ = self.reply.send(outcome),
        }
    }
}

/// State of the writer thread.
pub(super) struct StoreWriter {
    shared: Arc<SharedStoreState>,
    backend: StoreIoBackend,
    /// Reason for rejecting writes: a write failed, or the file was changed externally.
    failure: Option<StoreError>,
    /// Header of the database file after the last transaction; `None` if that transaction failed.
    header: Option<[u8; HEADER_BYTES]>,
    /// Offset of the next write-ahead log record.
    wal_bytes: usize,
    /// Whether a failed write may have left unacknowledged records in the write-ahead log.
    is_wal_dirty: bool,
    /// Clock that determines the age of stored envelopes for retention, and the time of its last reading.
    retention_clock: (EnvelopeRetentionClock, Instant),
    /// Time of the last disk health check.
    checked_at: Instant,
    /// Earliest time for the next pruning of old envelopes and conversations.
    next_pruning_at: Instant,
    anchor_file: Option<File>,
    /// Write jobs deferred while the database file is compacted; bounded by the queue's capacity.
    deferred: VecDeque<WriteJob>,
    /// Earliest time for the next background compaction of the database file.
    next_compaction_at: Instant,
    /// Database replaced by the last compaction, and the time of replacement. Kept open for in-flight reads.
    replaced_db: Option<(Database, Instant)>,
}

impl StoreWriter {
    pub(super) fn new(shared: Arc<SharedStoreState>, backend: StoreIoBackend) -> Self {
        let now = Instant::now();
        let newest_ms = {
            let db = shared.db.read().unwrap_or_else(PoisonError::into_inner);
            db.as_ref().and_then(|db| log::last_envelope_append_time_ms(db).ok().flatten())
        };
        let retention_clock = (EnvelopeRetentionClock::resume_from(newest_ms), now);
        let header = (backend.read_fingerprint)().ok().map(|fingerprint| fingerprint.header);
        let anchor_file = backend.data_dir.as_deref().and_then(|dir| {
            anchor::open_envelope_count_file(dir)
                .inspect_err(|error| warn!(%error, "failed to open {} for writing", anchor::FILE))
                .ok()
        });
        let mut writer = Self {
            anchor_file,
            deferred: VecDeque::new(),
            next_compaction_at: now,
            replaced_db: None,
            shared,
            backend,
            failure: None,
            header,
            wal_bytes: 0,
            is_wal_dirty: false,
            retention_clock,
            checked_at: now,
            next_pruning_at: now,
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
            thread_generation
                .is_some_and(|generation| generation != shared.generation.load(Ordering::Acquire))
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
        if self.failure.is_none() {
            (self.header, self.is_wal_dirty) = (None, true);
            self.failure =
                Some(StoreError::ReadOnly("the database writer thread panicked".to_owned()));
        }
        self.run_maintenance();
    }

    /// Writes the number of durable envelopes to `node.anchor`. A failure only makes a later data loss harder to
    /// notice.
    fn persist_envelope_count(&self) {
        let Some(file) = &self.anchor_file else { return };
        let next_seq = self.shared.unapplied_wal_records().last().map(|it| it.seq + 1);
        let read_count = |txn: &ReadTransaction| {
            Ok(DurableEnvelopeCount {
                log_id: metadata::read_transparency_log_id(txn)?,
                envelopes: next_seq.map_or_else(|| log::appended_envelope_count(txn), Ok)?,
            })
        };
        if let Ok(Ok(anchor)) =
            catch_unwind(AssertUnwindSafe(|| self.shared.with_read_transaction(read_count)))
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
        if let Some(error) = &self.failure {
            return batch.into_iter().for_each(|job| job.respond(Err(error.clone())));
        }
        let compactions: Vec<_> =
            batch.extract_if(.., |job| matches!(job.op, WriteOp::Compact)).collect();
        self.write_batch(batch, bytes);
        if !compactions.is_empty() {
            let result = self.compact_database_file(jobs);
            compactions
                .into_iter()
                .for_each(|job| job.respond(result.clone().map(|()| WriteOpResult::Flushed)));
        }
    }

    fn write_batch(&mut self, mut batch: Vec<WriteJob>, bytes: usize) {
        let is_apply = |job: &WriteJob| matches!(job.op, WriteOp::ApplyWal(_));
        if batch.iter().any(is_apply)
            && let Err(error) = self.check_space_for_wal()
        {
            batch
                .extract_if(.., |job| is_apply(job))
                .for_each(|job| job.respond(Err(error.clone())));
        }
        if bytes > 0 {
            let write_error = self.publish_write_error();
            if let Some(error) = write_error {
                let adds_data = |job: &WriteJob| match &job.op {
                    WriteOp::Append { .. }
                    | WriteOp::SaveProposal { .. }
                    | WriteOp::ObservePreference(_) => true,
                    WriteOp::Patterns(batch) => batch.adds_patterns,
                    WriteOp::Conversation(change) => change.revision.is_some(),
                    _ => false,
                };
                let (rejected, rest): (Vec<_>, _) = batch.into_iter().partition(adds_data);
                rejected.into_iter().for_each(|job| job.respond(Err(error.clone())));
                batch = rest;
            }
        }
        if batch.is_empty() {
            return;
        }
        if self.try_append_to_wal(&batch).is_some() {
            let new_outcome = || Ok(WriteOpResult::Appended(AppendOutcome::New));
            return batch.into_iter().for_each(|job| job.respond(new_outcome()));
        }
        match self.commit_if_file_unchanged(batch.iter().map(|job| &job.op)) {
            Ok(outcomes) => {
                for (job, outcome) in batch.into_iter().zip(outcomes) {
                    job.respond(Ok(outcome));
                }
            }
            Err(error) => {
                batch.into_iter().for_each(|job| job.respond(Err(error.clone())));
            }
        }
    }

    /// Fast path: writes a batch of only new envelopes to the write-ahead log. Returns `None` for any other batch, a
    /// full log or any failure; the caller then falls back to a transaction.
    fn try_append_to_wal(&mut self, batch: &[WriteJob]) -> Option<()> {
        let appends = batch.iter().map(|job| match &job.op {
            WriteOp::Append { summary, entry, json, attribution } => {
                Some((summary, entry, json, attribution))
            }
            _ => None,
        });
        let appends = appends.collect::<Option<Vec<_>>>()?;
        let mut ids: Vec<_> =
            self.shared.unapplied_wal_records().iter().map(|it| it.summary.id).collect();
        let next_seq = self.shared.unapplied_wal_records().last().map(|it| it.seq + 1);
        // Check the uncompressed size, so that a fallback does not compress twice.
        let bytes_max = self.wal_bytes + appends.iter().map(|it| it.2.len()).sum::<usize>();
        if ids.len() + batch.len() > wal::RECORDS_MAX || bytes_max > wal::BYTES_MAX {
            return None;
        }
        self.check_file_unchanged().ok()?;
        let read_position_if_all_new = |txn: &ReadTransaction| {
            for (summary, ..) in &appends {
                if ids.contains(&summary.id) || log::sequence_number(txn, summary.id)?.is_some() {
                    return Ok(None);
                }
                ids.push(summary.id);
            }
            Ok(Some((
                metadata::read_transparency_log_id(txn)?,
                next_seq.map_or_else(|| log::appended_envelope_count(txn), Ok)?,
            )))
        };
        // redb panics on some corrupt pages.
        let (log_id, first_seq) = catch_unwind(AssertUnwindSafe(|| {
            self.shared.with_read_transaction(read_position_if_all_new)
        }))
        .ok()?
        .ok()??;
        let (now_ms, mut records, mut bytes) =
            (self.advance_retention_clock(), Vec::new(), Vec::new());
        for (seq, (summary, entry, json, attribution)) in (first_seq..).zip(appends) {
            let (attribution, encoded) =
                (attribution.as_deref().cloned(), log::encode_envelope_row(now_ms, json).ok()?);
            let record = WalRecord { seq, summary: *summary, entry: *entry, attribution, encoded };
            record.encode(&log_id, &mut bytes);
            records.push(record);
        }
        if let Err(error) = (self.backend.write_wal)(self.wal_bytes as u64, &bytes) {
            if !std::mem::replace(&mut self.is_wal_dirty, true) {
                warn!(%error, "failed to write {}; falling back to slower transactions", wal::FILE);
            }
            return None;
        }
        self.wal_bytes += bytes.len();
        self.shared.unapplied.write().unwrap_or_else(PoisonError::into_inner).extend(records);
        if let Some(file) = &self.anchor_file {
            // As in `persist_envelope_count`, without reading the tables again.
            let _ = DurableEnvelopeCount { log_id, envelopes: first_seq + batch.len() as u64 }
                .write(file);
        }
        Some(())
    }

    /// Applies the write-ahead log to the tables. On failure the records stay in the log and the error is recorded.
    fn apply_wal(&mut self) {
        if self.failure.is_none()
            && !self.shared.unapplied_wal_records().is_empty()
            && self.check_space_for_wal().is_ok()
        {
            let _ = self.commit_if_file_unchanged([&WriteOp::Flush].into_iter());
        }
    }

    /// Checks that there is disk space to copy the write-ahead log into the database: either the configured minimum is
    /// free, or a test write succeeds. This is checked in advance because redb fails all reads after a failed write.
    fn check_space_for_wal(&self) -> Result<(), StoreError> {
        self.backend.check_free_space().or_else(|error| (self.backend.probe)().map_err(|_| error))
    }

    /// Runs the periodic health check, recovery and pruning.
    fn run_maintenance(&mut self) {
        self.checked_at = Instant::now();
        match self.failure {
            Some(_) => self.try_reopen_database(),
            None => self.failure = self.check_file_unchanged().err(),
        }
        self.advance_retention_clock();
        self.publish_write_error();
        if self.shared.retention.get().is_some()
            && self.failure.is_none()
            && Instant::now() >= self.next_pruning_at
        {
            self.next_pruning_at = Instant::now() + PRUNE_INTERVAL;
            // The commit records any error in `self.failure`.
            let _ = self.commit_if_file_unchanged([&WriteOp::PruneLog].into_iter());
        }
    }

    /// Returns the error that currently prevents writing envelopes, if any, and publishes it to other threads.
    fn publish_write_error(&self) -> Option<StoreError> {
        let write_error = match &self.failure {
            Some(error) => Some(error.clone()),
            None => self.backend.check_free_space().err(),
        };
        let previous = self.shared.write_error.load();
        match (previous.as_deref(), &write_error) {
            (None, Some(refusal)) => {
                error!(%refusal, "cannot store signed answers: a write failed or disk space is low")
            }
            (Some(_), None) => info!("signed answers can be stored again"),
            _ => {}
        }
        if previous.as_deref() != write_error.as_ref() {
            self.shared.write_error.store(write_error.clone().map(Arc::new));
        }
        write_error
    }

    /// Advances the envelope log's retention clock and returns its time in Unix milliseconds. Reports a clock fault if
    /// the system clock is implausible.
    fn advance_retention_clock(&mut self) -> i64 {
        let (retention_clock, last_read_at) = &mut self.retention_clock;
        let (clock_ms, elapsed) = ((self.backend.now_ms)(), last_read_at.elapsed());
        *last_read_at = Instant::now();
        let now_ms = retention_clock.advance_toward_wall_clock(
            clock_ms,
            i64::try_from(elapsed.as_millis()).unwrap_or(i64::MAX),
        );
        let fault = retention_clock.check_wall_clock(clock_ms);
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
        let Ok(fingerprint) = (self.backend.read_fingerprint)() else {
            return Err(StoreError::ModifiedExternally(FILE_OVERWRITTEN_MESSAGE));
        };
        if !fingerprint.is_same_file {
            return Err(StoreError::ModifiedExternally(FILE_MOVED_MESSAGE));
        }
        match self.header {
            Some(header) if header != fingerprint.header => {
                Err(StoreError::ModifiedExternally(FILE_OVERWRITTEN_MESSAGE))
            }
            _ => Ok(()),
        }
    }

    fn commit_if_file_unchanged<'a>(
        &mut self,
        ops: impl Iterator<Item = &'a WriteOp> + Clone,
    ) -> Result<Vec<WriteOpResult>, StoreError> {
        let result = self.check_file_unchanged().and_then(|()| {
            let result = self.commit(ops).map_err(StoreError::ReadOnly);
            let fingerprint = (self.backend.read_fingerprint)().ok().filter(|_| result.is_ok());
            self.header = fingerprint.as_ref().map(|fingerprint| fingerprint.header);
            // A commit to a file that was unlinked meanwhile is not durable.
            if fingerprint.is_some_and(|fingerprint| !fingerprint.is_same_file) {
                Err(StoreError::ModifiedExternally(FILE_MOVED_MESSAGE))
            } else {
                result
            }
        });
        if result.is_ok() {
            self.persist_envelope_count();
        }
        result.inspect_err(|error| {
            self.failure = Some(error.clone());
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
        let applies_wal = self.shared.unapplied_wal_records().is_empty()
            || ops.clone().any(|op| {
                matches!(op, WriteOp::Append { .. } | WriteOp::ApplyWal(_) | WriteOp::Erase { .. })
            })
            || self.check_space_for_wal().is_ok();
        let write = || {
            let unapplied = self.shared.unapplied_wal_records();
            run_transaction(
                db,
                if applies_wal { &unapplied } else { &[] },
                ops,
                retention.copied(),
                now_ms,
            )
        };
        // redb panics on some corrupt pages.
        let result =
            catch_unwind(AssertUnwindSafe(write)).map_err(|_| metadata::DAMAGED_MESSAGE)?;
        let outcomes = result.map_err(|error| error.to_string())?;
        if !applies_wal {
            return Ok(outcomes);
        }
        self.shared.unapplied.write().unwrap_or_else(PoisonError::into_inner).clear();
        self.wal_bytes = 0;
        self.is_wal_dirty =
            self.is_wal_dirty && (self.backend.write_wal)(0, &wal::END_MARKER).is_err();
        Ok(outcomes)
    }

    /// Reopens the database after a write error, once the disk accepts writes again; redb is unusable until then. All
    /// committed transactions are kept, and so is the failed one if it reached the disk completely.
    fn try_reopen_database(&mut self) {
        if let Err(error) = self.check_file_unchanged() {
            self.failure = Some(error);
            return;
        }
        if (self.backend.probe)().is_err() {
            return;
        }
        // Opening may modify the header.
        self.header = None;
        {
            let mut db = self.shared.db.write().unwrap_or_else(PoisonError::into_inner);
            drop(db.take());
            match (self.backend.open)(false) {
                Ok(opened) => *db = Some(opened),
                Err(error) => return warn!(%error, "failed to reopen the store; will retry"),
            }
        }
        self.failure = None;
        // An empty transaction also writes to the disk, so it verifies the recovery.
        if self.commit_if_file_unchanged([&WriteOp::Flush].into_iter()).is_ok() {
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
        | WriteOp::Compact
        | WriteOp::Flush
        | WriteOp::ApplyWal(_) => 0,
    }
}

fn run_transaction<'a>(
    db: &Database,
    unapplied: &[WalRecord],
    ops: impl Iterator<Item = &'a WriteOp>,
    retention: Option<EnvelopeRetentionPolicy>,
    now_ms: i64,
) -> Result<Vec<WriteOpResult>, redb::Error> {
    let txn = begin_durable_write(db)?;
    wal::apply_records_to_tables(&txn, unapplied)?;
    let mut outcomes = Vec::new();
    {
        // Opening a table costs as much as writing a row.
        let (mut log, mut window, mut proposals) = (None, None, None);
        let (mut patterns, mut preferences) = (None, None);
        let (mut cutoff_ms, mut debits) = (None, Vec::new());
        if !unapplied.is_empty() {
            // The log has grown; open it so that it is pruned below.
            get_or_open_table(&mut log, || EnvelopeLogTables::open(&txn))?;
        }
        for op in ops {
            outcomes.push(match op {
                WriteOp::Charge(debit) => {
                    debits.push(debit);
                    WriteOpResult::Flushed
                }
                WriteOp::Append { summary, entry, json, attribution } => {
                    let log = get_or_open_table(&mut log, || EnvelopeLogTables::open(&txn))?;
                    let appended =
                        log.append(summary, entry, json, attribution.as_deref(), now_ms)?;
                    debits.extend(
                        attribution
                            .iter()
                            .map(|it| &it.debit)
                            .filter(|_| appended == AppendOutcome::New),
                    );
                    WriteOpResult::Appended(appended)
                }
                WriteOp::Erase { erasure, until_ms } => {
                    ConversationTables::open(&txn)?.erase(erasure, *until_ms)?;
                    let log = get_or_open_table(&mut log, || EnvelopeLogTables::open(&txn))?;
                    WriteOpResult::Erased(log.erase(erasure, *until_ms)?)
                }
                WriteOp::Conversation(change) => {
                    WriteOpResult::Conversation(ConversationTables::open(&txn)?.write(change)?)
                }
                WriteOp::RecordNonce { nonce, content_hash, expires_ms, eviction_cutoff_ms } => {
                    cutoff_ms = cutoff_ms.max(Some(*eviction_cutoff_ms));
                    let window =
                        get_or_open_table(&mut window, || ReplayProtectionTables::open(&txn))?;
                    WriteOpResult::NonceChecked(window.insert_nonce_if_new(
                        nonce,
                        content_hash,
                        *expires_ms,
                    )?)
                }
                WriteOp::Penalize(penalties) => {
                    reputations::apply_penalties(&txn, penalties)?;
                    WriteOpResult::ReputationUpdated
                }
                WriteOp::ResetReputation(sender) => {
                    reputations::delete_reputation(&txn, sender)?;
                    WriteOpResult::ReputationUpdated
                }
                WriteOp::SaveProposal { row, limits } => {
                    let proposals =
                        get_or_open_table(&mut proposals, || ProposalTables::open(&txn))?;
                    WriteOpResult::Proposal(proposals.insert(row, *limits)?)
                }
                WriteOp::ObservePreference(observation) => {
                    let preferences =
                        get_or_open_table(&mut preferences, || PreferenceTable::open(&txn))?;
                    WriteOpResult::Preference(preferences.record_choice(observation)?)
                }
                WriteOp::ForgetPreferences { subject, selection } => {
                    let preferences =
                        get_or_open_table(&mut preferences, || PreferenceTable::open(&txn))?;
                    WriteOpResult::Preference(preferences.forget(subject, selection)?)
                }
                WriteOp::Patterns(batch) => {
                    let patterns = get_or_open_table(&mut patterns, || PatternTables::open(&txn))?;
                    WriteOpResult::Patterns(patterns.write(batch)?)
                }
                WriteOp::RepairPatterns => {
                    let patterns = get_or_open_table(&mut patterns, || PatternTables::open(&txn))?;
                    WriteOpResult::Repaired(patterns.repair()?)
                }
                WriteOp::ResetReplayWindow(until_ms) => {
                    let window =
                        get_or_open_table(&mut window, || ReplayProtectionTables::open(&txn))?;
                    window.mark_nonces_incomplete_until(*until_ms)?;
                    WriteOpResult::Flushed
                }
                WriteOp::SetOwner(owner) => {
                    MetadataTable::open(&txn)?.set_owning_node_id(*owner)?;
                    WriteOpResult::Flushed
                }
                WriteOp::AcceptCopy => {
                    MetadataTable::open(&txn)?.clear_copy_and_loss_flags()?;
                    WriteOpResult::Flushed
                }
                WriteOp::PruneLog => {
                    let log = get_or_open_table(&mut log, || EnvelopeLogTables::open(&txn))?;
                    if let Some(age_ms) = retention.and_then(|it| it.age_ms_max)
                        && ConversationTables::open(&txn)?.prune(now_ms.saturating_sub(age_ms))?
                    {
                        log.request_compaction()?;
                    }
                    WriteOpResult::Flushed
                }
                WriteOp::Federation(state) => {
                    federation::write_federation_state(&txn, state)?;
                    WriteOpResult::FederationSaved
                }
                WriteOp::Rows(batch) => {
                    batch.write(&txn)?;
                    WriteOpResult::Flushed
                }
                WriteOp::Flush | WriteOp::ApplyWal(_) | WriteOp::Compact => WriteOpResult::Flushed,
            });
        }
        ledger::add_to_daily_totals(&txn, &debits)?;
        if let (Some(cutoff_ms), Some(mut window)) = (cutoff_ms, window) {
            window.evict_expired(cutoff_ms)?;
        }
        if let (Some(mut log), Some(retention)) = (log, retention) {
            log.prune(retention, now_ms)?;
        }
    }
    txn.commit()?;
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
