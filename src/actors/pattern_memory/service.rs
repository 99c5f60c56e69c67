//! Keeps the in-memory patterns consistent with the store. The service and its in-flight work survive restarts of the
//! actor.
//!
//! Changes use group commit: the first task to lock the pattern table applies all queued jobs in memory and persists
//! them in one write, while more arrive. Many jobs thus share one flush, and a lone job does not wait. Searches read a
//! snapshot of the last durable state and never wait for a write. If the store rejects a change, the table is rolled
//! back; if the on-disk state is unknown, the table is discarded and reloaded.

mod copies;
mod documents;
mod reindex;
mod search;
mod shares;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use bizra_domain::embedding::{Embed, EmbedError, EmbedderId, ngram, validate_text_to_embed};
use bizra_domain::federation::ProposalId;
use bizra_domain::pattern::document::FolderShare;
use bizra_domain::pattern::snapshot::{
    PatternMemoryStats, PatternTableSnapshot, QueryTextOrEmbedding, RecallFilter, RecallQuery,
};
use bizra_domain::pattern::sources::RetrievalHistory;
use bizra_domain::pattern::table::PatternTable;
use bizra_domain::pattern::{
    BATCH_MAX, Pattern, PatternEmbedding, PatternId, PatternLimits, PatternPagination,
    PatternWithContent, StorePatternInput,
};
use bizra_store::{PatternTablesStatus, PatternWriteBatch, PatternWriteOutcome, Store, StoreError};
pub use documents::DocumentIndexingDependencies;
use tokio::sync::{Mutex as AsyncMutex, Semaphore};
use tokio::time::Instant;
use tracing::{info, warn};

use super::encoders::{InstalledEncoder, InstalledEncoders};
use super::job::{PatternJobOutcome, PatternWriteJob, apply_jobs_to_table};
use crate::actor::{output_or_panic, run_blocking};
use crate::messages::event::EventBus;
use crate::messages::pattern_memory::{PatternMatch, PatternMemoryError};
use crate::metrics::PatternMeter;

/// Maximum number of patterns whose search hit counts are buffered between two writes to disk. Hits on further patterns
/// are not counted.
const PENDING_HITS_MAX: usize = 16_384;

/// Maximum write jobs per batch. Bounded because each new text is compared with all patterns, which takes up to 0.5 ms.
const JOBS_MAX: usize = BATCH_MAX;

/// Dependencies and limits of a `PatternService`.
#[derive(Clone, Debug)]
pub struct PatternServiceDeps {
    /// Persists the patterns.
    pub store: Arc<Store>,
    /// Default embedder for texts submitted without an embedding. If this is the built-in n-gram embedder and no stored
    /// pattern uses it yet, an installed embedding model is used instead.
    pub embedder: Arc<dyn Embed>,
    /// Dependencies and limits for indexing and searching uploaded documents.
    pub documents: DocumentIndexingDependencies,
    /// Capacity limits for stored patterns.
    pub limits: PatternLimits,
    /// Maximum number of concurrent pattern searches and embedding computations.
    pub concurrency_max: usize,
    /// The wall clock, in milliseconds since the Unix epoch: [`bizra_os::clock::now_ms`] outside tests.
    pub now_ms: fn() -> i64,
    /// Event bus for pattern events.
    pub events: EventBus,
    /// Pattern metrics.
    pub meter: PatternMeter,
}

/// Searchable in-memory copy of the patterns (short texts with embeddings) in the database. One instance is kept across
/// actor restarts, because two would conflict when writing; [`PatternService::reload_from_store`] refreshes it.
#[derive(Debug)]
pub struct PatternService {
    deps: PatternServiceDeps,
    write_queue: Mutex<VecDeque<(u64, PatternWriteJob)>>,
    /// Sequence number of the most recently queued pattern write job.
    last_queued_seq: AtomicU64,
    writer_state: AsyncMutex<PatternWriterState>,
    snapshot: ArcSwap<PatternTableSnapshot>,
    /// Search hits not yet persisted: per pattern, the count and the time of the last hit in Unix milliseconds.
    pending_hits: Mutex<HashMap<PatternId, (u64, i64)>>,
    retrieval_history: Mutex<RetrievalHistory>,
    search_caches: Mutex<search::SearchCaches>,
    reindexing: Mutex<reindex::ReindexState>,
    /// Empty on a replica, which reads them from the database each time.
    shares: ArcSwap<Vec<FolderShare>>,
    /// On a replica, the state of its copies of each account's documents.
    copies: Mutex<HashMap<String, Arc<AsyncMutex<copies::CopyState>>>>,
    /// Held while `shares` is changed.
    shares_writer: AsyncMutex<()>,
    compute_permits: Arc<Semaphore>,
    /// Semaphore that lets document uploads embed only one batch of chunks at a time, so that a search query never
    /// queues behind more than one batch.
    upload_permits: Semaphore,
    /// Per-account locks that make each account's document uploads run one at a time.
    upload_locks: Mutex<HashMap<String, Arc<AsyncMutex<()>>>>,
}

/// In-memory pattern table and write queue position, which only one writer may access at a time.
#[derive(Debug, Default)]
struct PatternWriterState {
    /// In-memory copy of the stored patterns; `None` until loaded, and whenever it may differ from the database.
    table: Option<PatternTable>,
    /// Sequence number of the last job taken from the queue.
    last_dequeued_seq: u64,
}

impl PatternService {
    /// Creates an empty service. Call `reload_from_store` to load the patterns.
    pub fn new(dependencies: PatternServiceDeps) -> Self {
        let snapshot = ArcSwap::from_pointee(PatternTableSnapshot::empty(dependencies.limits));
        let compute_permits = Arc::new(Semaphore::new(dependencies.concurrency_max.max(1)));
        Self {
            deps: dependencies,
            write_queue: Mutex::default(),
            last_queued_seq: AtomicU64::new(0),
            writer_state: AsyncMutex::default(),
            snapshot,
            pending_hits: Mutex::default(),
            retrieval_history: Mutex::default(),
            search_caches: Mutex::default(),
            reindexing: Mutex::default(),
            shares: ArcSwap::default(),
            copies: Mutex::default(),
            shares_writer: AsyncMutex::default(),
            compute_permits,
            upload_permits: Semaphore::new(1),
            upload_locks: Mutex::default(),
        }
    }

    /// Reloads the patterns from the store, after the batch in flight has been written.
    ///
    /// # Errors
    /// If the store cannot be read or its content is corrupt.
    pub async fn reload_from_store(&self) -> Result<(), StoreError> {
        let mut writer_state = self.writer_state.lock().await;
        // Drop the old table first, so that up to 200 MB are not held twice.
        writer_state.table = None;
        writer_state.table = Some(self.load_pattern_table().await?);
        self.load_shares().await
    }

    /// Queues a job and returns once its reply is sent. The job runs even if the caller is cancelled, since other jobs
    /// may share its batch.
    pub(super) async fn submit(self: &Arc<Self>, job: PatternWriteJob) {
        let seq = {
            let mut queue = lock_ignoring_poison(&self.write_queue);
            let seq = self.last_queued_seq.fetch_add(1, Ordering::Relaxed) + 1;
            queue.push_back((seq, job));
            seq
        };
        let service = Arc::clone(self);
        let task = bizra_os::task::spawn(async move {
            let mut writer_state = service.writer_state.lock().await;
            while writer_state.last_dequeued_seq < seq {
                service.commit_batch(&mut writer_state).await;
            }
        });
        output_or_panic(task.await).await;
    }

    /// Persists how often each pattern was returned by searches since the last flush.
    pub(super) async fn flush_search_hit_counts(self: &Arc<Self>) {
        let pending_hits = std::mem::take(&mut *lock_ignoring_poison(&self.pending_hits));
        if pending_hits.is_empty() {
            return;
        }
        let pending_hits =
            pending_hits.into_iter().map(|(id, (count, at_ms))| (id, count, at_ms)).collect();
        self.submit(PatternWriteJob::RecordUses(pending_hits)).await;
    }

    /// Computes the missing embeddings of texts that are to be stored as patterns. Fails if any of them cannot be
    /// embedded.
    pub(super) async fn compute_missing_embeddings(
        self: &Arc<Self>,
        inputs: Vec<StorePatternInput>,
    ) -> Result<Vec<StorePatternInput>, PatternMemoryError> {
        if inputs.iter().all(|draft| draft.embedding().is_some()) {
            return Ok(inputs);
        }
        // A pattern's id depends on its embedder, so switching embedders would store a known text a second time.
        let default_embedder = self.deps.embedder.id();
        let is_in_use = self
            .snapshot
            .load()
            .indexes
            .iter()
            .any(|(id, it)| **id == *default_embedder && !it.is_empty());
        if default_embedder.name == ngram::NAME
            && !is_in_use
            && let Some(model) = self.choose_embedder(&self.installed_encoders().await?)
        {
            let missing = inputs.iter().filter(|it| it.embedding().is_none());
            let texts = missing.map(|it| it.content().to_string()).collect();
            let mut embeddings = model.embed_truncated(texts).await?.into_iter();
            let fill_embedding = |draft: StorePatternInput| match draft
                .embedding()
                .is_none()
                .then(|| embeddings.next())
            {
                Some(Some(embedding)) => draft.with_embedding(embedding),
                _ => draft,
            };
            return Ok(inputs.into_iter().map(fill_embedding).collect());
        }
        let embedder = Arc::clone(&self.deps.embedder);
        self.run_blocking_limited(move || {
            let fill_embedding = |draft: StorePatternInput| match draft.embedding() {
                Some(_) => Ok(draft),
                None => {
                    let embedding = embed_text(&*embedder, draft.content())?;
                    Ok(draft.with_embedding(embedding))
                }
            };
            inputs.into_iter().map(fill_embedding).collect()
        })
        .await
    }

    async fn installed_encoders(&self) -> Result<InstalledEncoders, PatternMemoryError> {
        InstalledEncoders::list(self.deps.documents.edge.as_ref()).await
    }

    /// Chooses the embedding model for new texts. Prefers the configured model, then one that stored patterns already
    /// use, because embeddings of different models cannot be compared.
    fn choose_embedder<'e>(&self, encoders: &'e InstalledEncoders) -> Option<&'e InstalledEncoder> {
        let snapshot = self.snapshot.load();
        let in_use =
            snapshot.indexes.iter().filter(|(_, index)| !index.is_empty()).map(|(id, _)| &**id);
        encoders.choose_embedder([self.deps.embedder.id()].into_iter().chain(in_use))
    }

    /// Finds the patterns most similar to the query. Sees only writes that have been persisted.
    pub(super) async fn search_patterns(
        self: &Arc<Self>,
        query: RecallQuery,
    ) -> Result<Vec<PatternMatch>, PatternMemoryError> {
        let (started_at, service) = (Instant::now(), Arc::clone(self));
        let embeddings = match &query.target {
            QueryTextOrEmbedding::Text(text) => self.embed_query(text, &query.filter).await?,
            QueryTextOrEmbedding::Embedding(embedding) => vec![embedding.clone()],
        };
        let matches = self
            .run_blocking_limited(move || service.search_patterns_blocking(&query, &embeddings))
            .await?;
        self.deps.meter.record_search_duration(started_at.elapsed());
        Ok(matches)
    }

    /// Embeds the query text with each embedding model that the patterns which pass `filter` were stored with. A model that the
    /// node lacks is skipped: clients may supply their own embeddings, and documents may not be reindexed yet.
    async fn embed_query(
        &self,
        text: &str,
        filter: &RecallFilter,
    ) -> Result<Vec<PatternEmbedding>, PatternMemoryError> {
        validate_text_to_embed(text)
            .map_err(|error| PatternMemoryError::Embedding(error.to_string()))?;
        let (snapshot, filter) = (self.snapshot.load_full(), filter.clone());
        let mut embeddings = Vec::new();
        for embedder in self.run_blocking_limited(move || Ok(snapshot.embedders(&filter))).await? {
            embeddings.extend(self.embed_with(&embedder, vec![text.to_owned()]).await?);
        }
        Ok(embeddings)
    }

    /// Embeds `texts` with exactly `embedder`. Returns nothing if the node lacks that model.
    async fn embed_with(
        &self,
        embedder: &EmbedderId,
        texts: Vec<String>,
    ) -> Result<Vec<PatternEmbedding>, PatternMemoryError> {
        if embedder == self.deps.embedder.id() {
            let embedder = Arc::clone(&self.deps.embedder);
            let embed = move || texts.iter().map(|it| embed_text(&*embedder, it)).collect();
            return self.run_blocking_limited(embed).await;
        }
        let encoders = self.installed_encoders().await?;
        let Some(model) = encoders.find_embedder(embedder) else { return Ok(Vec::new()) };
        let mut embeddings = model.embed_truncated(texts).await?;
        self.record_embedder(embeddings.first());
        embeddings.retain(|it| **it.embedder() == *embedder);
        Ok(embeddings)
    }

    fn search_patterns_blocking(
        &self,
        query: &RecallQuery,
        query_embeddings: &[PatternEmbedding],
    ) -> Result<Vec<PatternMatch>, PatternMemoryError> {
        let snapshot = self.snapshot.load_full();
        let ranked = query_embeddings
            .iter()
            .flat_map(|it| snapshot.find_nearest_patterns(query, it).into_iter().enumerate());
        let mut ranked: Vec<_> = ranked.collect();
        // Similarities of different embedders are on different scales, so their results are merged by rank.
        ranked.sort_by(|(rank, (hit, _)), (other_rank, (other, _))| {
            rank.cmp(other_rank).then(other.similarity.total_cmp(&hit.similarity))
        });
        let hits: Vec<_> = ranked.into_iter().take(query.limit).map(|(_, hit)| hit).collect();
        let ids: Vec<PatternId> = hits.iter().map(|(hit, _)| hit.pattern.id).collect();
        let texts = self.deps.store.pattern_texts(&ids).map_err(map_store_error)?;
        let matches: Vec<PatternMatch> = hits
            .into_iter()
            .zip(texts)
            // Skip patterns that were deleted meanwhile.
            .filter_map(|((hit, near_duplicates), content)| {
                let (pattern, similarity) = (hit.pattern, hit.similarity);
                Some(PatternMatch { pattern, content: content?, similarity, near_duplicates })
            })
            .collect();
        self.count_hits(matches.iter().map(|it| &*it.pattern));
        Ok(matches)
    }

    fn count_hits<'p>(&self, patterns: impl Iterator<Item = &'p Pattern>) {
        let now_ms = (self.deps.now_ms)();
        let mut pending_hits = lock_ignoring_poison(&self.pending_hits);
        // Hit counts only affect eviction, and documents are never evicted.
        for pattern in patterns.filter(|it| it.document.is_none()) {
            if pending_hits.len() < PENDING_HITS_MAX || pending_hits.contains_key(&pattern.id) {
                let (count, at_ms) = pending_hits.entry(pattern.id).or_default();
                (*count, *at_ms) = (*count + 1, now_ms);
            }
        }
    }

    /// Looks up a pattern on disk.
    pub(super) async fn find(
        &self,
        id: PatternId,
    ) -> Result<Option<PatternWithContent>, PatternMemoryError> {
        self.deps
            .store
            .run_blocking(move |store| store.find_pattern(id))
            .await
            .map_err(map_store_error)
    }

    /// Lists patterns on disk.
    pub(super) async fn list(
        &self,
        page: PatternPagination,
    ) -> Result<Vec<PatternWithContent>, PatternMemoryError> {
        self.deps
            .store
            .run_blocking(move |store| store.patterns(&page))
            .await
            .map_err(map_store_error)
    }

    /// Returns the number of stored patterns.
    pub(super) fn pattern_count(&self) -> u64 {
        self.snapshot.load().usage.patterns
    }

    /// Computes statistics over the stored patterns.
    pub(super) async fn stats(&self) -> Result<PatternMemoryStats, PatternMemoryError> {
        let (snapshot, now_ms) = (self.snapshot.load_full(), (self.deps.now_ms)());
        self.run_blocking_limited(move || Ok(snapshot.stats(now_ms))).await
    }

    /// Returns the L2-normalized embedding of a pattern.
    pub(super) async fn embedding(&self, id: PatternId) -> Result<Vec<f32>, PatternMemoryError> {
        let writer_state = self.writer_state.lock().await;
        let table = writer_state
            .table
            .as_ref()
            .ok_or_else(|| unavailable_error("patterns are being loaded"))?;
        Ok(table.unit_vector(id)?.to_vec())
    }

    /// Returns the patterns that were proposed for a consensus vote and still await its outcome.
    pub(super) async fn pending_proposals(&self) -> Vec<(PatternId, ProposalId)> {
        let writer_state = self.writer_state.lock().await;
        writer_state.table.as_ref().map(PatternTable::pending_proposals).unwrap_or_default()
    }

    /// Runs `work` on the blocking pool, limited to `concurrency_max` concurrent calls.
    async fn run_blocking_limited<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, PatternMemoryError> + Send + 'static,
    ) -> Result<T, PatternMemoryError> {
        // The semaphore is never closed.
        let permit =
            Arc::clone(&self.compute_permits).acquire_owned().await.map_err(unavailable_error)?;
        // The thread holds the permit, since it continues if the caller is cancelled.
        run_blocking(move || (work(), permit).0).await
    }

    /// Applies and persists one batch of queued jobs.
    async fn commit_batch(&self, writer_state: &mut PatternWriterState) {
        let mut jobs = self.take_jobs();
        let Some((last_seq, _)) = jobs.last() else { return };
        writer_state.last_dequeued_seq = *last_seq;
        let mut table = match writer_state.table.take() {
            Some(table) => table,
            None => match self.load_pattern_table().await {
                Ok(table) => table,
                Err(error) => return self.fail_jobs(jobs, &map_store_error(error)),
            },
        };
        loop {
            let now_ms = (self.deps.now_ms)();
            let apply_task = run_blocking(move || {
                let outcomes = apply_jobs_to_table(&jobs, &mut table, now_ms);
                let (rows, revision) = table.take_pending_writes();
                let batch = (!rows.is_empty()).then(|| PatternWriteBatch::new(&rows, revision));
                (jobs, outcomes, table, batch, revision)
            });
            // On a panic the table is lost, and waiting callers see their reply channels close.
            let (applied_jobs, outcomes, updated_table, batch, revision) = apply_task.await;
            table = updated_table;
            let write_result = match batch {
                None => {
                    self.report_job_outcomes(applied_jobs, outcomes);
                    break;
                }
                Some(Ok(batch)) => self.deps.store.write_patterns(batch).await,
                Some(Err(error)) => Err(error),
            };
            match write_result {
                Ok(PatternWriteOutcome::Done) => {
                    table.commit(revision);
                    self.publish_table_snapshot(&table);
                    self.report_job_outcomes(applied_jobs, outcomes);
                    break;
                }
                Ok(PatternWriteOutcome::Conflict(stored_revision)) => {
                    warn!(
                        stored_revision,
                        "in-memory patterns differ from those on disk; reloading"
                    );
                    return self.fail_jobs(
                        applied_jobs,
                        &unavailable_error("patterns are being reloaded"),
                    );
                }
                Err(error @ StoreError::DiskFull { .. }) => {
                    table.rollback();
                    // Retry the jobs that do not grow the store.
                    let (growing_jobs, rest) =
                        applied_jobs.into_iter().partition(|(_, job)| job.can_grow_database());
                    self.fail_jobs(growing_jobs, &map_store_error(error));
                    jobs = rest;
                    if jobs.is_empty() {
                        break;
                    }
                }
                Err(error @ (StoreError::Busy | StoreError::Closed)) => {
                    table.rollback();
                    self.fail_jobs(applied_jobs, &map_store_error(error));
                    break;
                }
                // The on-disk state is unknown, so discard the table.
                Err(error) => return self.fail_jobs(applied_jobs, &map_store_error(error)),
            }
        }
        writer_state.table = Some(table);
    }

    fn take_jobs(&self) -> Vec<(u64, PatternWriteJob)> {
        let mut queue = lock_ignoring_poison(&self.write_queue);
        let (mut jobs, mut text_count) = (Vec::new(), 0);
        while let Some((_, job)) = queue.front() {
            text_count += job.count_texts_to_insert();
            if jobs.len() >= JOBS_MAX || (text_count > BATCH_MAX && !jobs.is_empty()) {
                break;
            }
            jobs.extend(queue.pop_front());
        }
        jobs
    }

    fn report_job_outcomes(
        &self,
        jobs: Vec<(u64, PatternWriteJob)>,
        outcomes: Vec<PatternJobOutcome>,
    ) {
        for ((_, job), outcome) in jobs.into_iter().zip(outcomes) {
            job.report_outcome(outcome, &self.deps.meter, &self.deps.events);
        }
    }

    fn fail_jobs(&self, jobs: Vec<(u64, PatternWriteJob)>, error: &PatternMemoryError) {
        for (_, job) in jobs {
            job.reply_with_error(error.clone(), &self.deps.meter);
        }
    }

    /// Replaces the snapshot that readers see with the persisted state of the pattern table.
    fn publish_table_snapshot(&self, table: &PatternTable) {
        let snapshot = table.snapshot();
        self.deps.meter.set_stored_count_and_bytes(snapshot.usage.patterns, snapshot.usage.bytes);
        self.snapshot.store(Arc::new(snapshot));
    }

    /// Loads all patterns from disk, repairing inconsistent tables first.
    async fn load_pattern_table(&self) -> Result<PatternTable, StoreError> {
        let started_at = Instant::now();
        let mut loaded = self.try_load_patterns().await?;
        if !loaded.1.is_consistent {
            let repair = self.deps.store.repair_patterns().await?;
            warn!(
                removed = repair.removed,
                stray = repair.orphaned,
                completed = repair.reindexed,
                "pattern tables were inconsistent and have been repaired"
            );
            loaded = self.try_load_patterns().await?;
        }
        let (mut table, PatternTablesStatus { revision, .. }) = loaded;
        table.commit(revision);
        self.publish_table_snapshot(&table);
        let patterns = table.snapshot().usage.patterns;
        if patterns > 0 {
            let elapsed_ms = started_at.elapsed().as_millis();
            info!(patterns, revision, elapsed_ms, "patterns loaded");
        }
        Ok(table)
    }

    async fn try_load_patterns(&self) -> Result<(PatternTable, PatternTablesStatus), StoreError> {
        let limits = self.deps.limits;
        let load = move |store: &Store| {
            let mut table = PatternTable::new(limits);
            let status = store.load_patterns(|pattern, unit_vector| {
                table
                    .load_persisted_pattern(pattern, unit_vector)
                    .map_err(|error| error.to_string())
            })?;
            Ok((table, status))
        };
        self.deps.store.run_blocking(load).await
    }
}

/// Embeds a text with the node's embedder.
fn embed_text(embedder: &dyn Embed, text: &str) -> Result<PatternEmbedding, PatternMemoryError> {
    let vector = embedder.embed(text).map_err(|error| match error {
        EmbedError::Failed(_) => unavailable_error(error),
        error => PatternMemoryError::Embedding(error.to_string()),
    })?;
    // The embedder returns a vector of its own dimension, so an error here is internal.
    PatternEmbedding::from_f32(embedder.id(), &vector).map_err(unavailable_error)
}

pub(super) fn map_store_error(error: StoreError) -> PatternMemoryError {
    match error {
        StoreError::DiskFull { .. } => PatternMemoryError::DiskFull(error.to_string()),
        error => unavailable_error(error),
    }
}

pub(super) fn unavailable_error(error: impl std::fmt::Display) -> PatternMemoryError {
    PatternMemoryError::Unavailable(error.to_string())
}

/// Locks a mutex and ignores poisoning: the guarded data stays consistent after a panic.
fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
