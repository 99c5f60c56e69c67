//! Keeps the in-memory patterns consistent with the store. The service and its in-flight work outlive every incarnation
//! of the actor.
//!
//! Changes use group commit: the first task to lock the ledger applies all queued jobs in memory and persists them in
//! one write, while more arrive. Many jobs thus share one flush, and a lone job does not wait. Recalls read a snapshot
//! of the last durable state and never wait for a write. If the store rejects a change, the ledger is rolled back; if
//! the on-disk state is unknown, the ledger is discarded and reloaded.

mod documents;

use std::collections::{HashMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use bizra_domain::embedding::{Embed, EmbedError, ngram, validate_text_to_embed};
use bizra_domain::federation::ProposalId;
use bizra_domain::pattern::sources::RetrievalHistory;
use bizra_domain::pattern::table::PatternTable;
use bizra_domain::pattern::view::{
    PatternMemoryStats, PatternTableSnapshot, QueryTextOrEmbedding, RecallQuery,
};
use bizra_domain::pattern::{
    BATCH_MAX, PatternDraft, PatternEmbedding, PatternId, PatternLimits, PatternPagination,
    PatternWithContent,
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
const USES_MAX: usize = 16_384;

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
    pub bounds: PatternLimits,
    /// Maximum number of concurrent pattern searches and embedding computations.
    pub computing_max: usize,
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
    parts: PatternServiceDeps,
    waiting: Mutex<VecDeque<(u64, PatternWriteJob)>>,
    /// Sequence number of the most recently queued pattern write job.
    last_job: AtomicU64,
    ledger_state: AsyncMutex<PatternWriterState>,
    view: ArcSwap<PatternTableSnapshot>,
    uses: Mutex<HashMap<PatternId, (u64, i64)>>,
    source_history: Mutex<RetrievalHistory>,
    computing: Arc<Semaphore>,
    /// Semaphore that lets document uploads embed only one batch of chunks at a time, so that a search query never
    /// queues behind more than one batch.
    uploading: Semaphore,
    /// Per-account locks that make each account's document uploads run one at a time.
    uploads: Mutex<HashMap<String, Arc<AsyncMutex<()>>>>,
}

/// In-memory pattern table and write queue position, which only one writer may access at a time.
#[derive(Debug, Default)]
struct PatternWriterState {
    /// In-memory copy of the stored patterns; `None` until loaded, and whenever it may differ from the database.
    ledger: Option<PatternTable>,
    /// Sequence number of the last job taken from the queue.
    taken: u64,
}

impl PatternService {
    /// Creates an empty service. Call `reload_from_store` to load the patterns.
    pub fn new(dependencies: PatternServiceDeps) -> Self {
        let view = ArcSwap::from_pointee(PatternTableSnapshot::empty(dependencies.bounds));
        let computing = Arc::new(Semaphore::new(dependencies.computing_max.max(1)));
        Self {
            parts: dependencies,
            waiting: Mutex::default(),
            last_job: AtomicU64::new(0),
            ledger_state: AsyncMutex::default(),
            view,
            uses: Mutex::default(),
            source_history: Mutex::default(),
            computing,
            uploading: Semaphore::new(1),
            uploads: Mutex::default(),
        }
    }

    /// Reloads the patterns from the store, after the batch in flight has been written.
    ///
    /// # Errors
    /// If the store cannot be read or its content is corrupt.
    pub async fn reload_from_store(&self) -> Result<(), StoreError> {
        let mut ledger_state = self.ledger_state.lock().await;
        // Drop the old ledger first, so that up to 200 MB are not held twice.
        ledger_state.ledger = None;
        ledger_state.ledger = Some(self.load_pattern_table().await?);
        Ok(())
    }

    /// Queues a job and returns once its reply is sent. The job runs even if the caller is cancelled, since other jobs
    /// may share its batch.
    pub(super) async fn submit(self: &Arc<Self>, job: PatternWriteJob) {
        let number = {
            let mut waiting = lock_ignoring_poison(&self.waiting);
            let number = self.last_job.fetch_add(1, Ordering::Relaxed) + 1;
            waiting.push_back((number, job));
            number
        };
        let service = Arc::clone(self);
        let work = tokio::spawn(async move {
            let mut ledger_state = service.ledger_state.lock().await;
            while ledger_state.taken < number {
                service.commit_batch(&mut ledger_state).await;
            }
        });
        output_or_panic(work.await).await;
    }

    /// Persists how often each pattern was returned by searches since the last flush.
    pub(super) async fn flush_search_hit_counts(self: &Arc<Self>) {
        let uses = std::mem::take(&mut *lock_ignoring_poison(&self.uses));
        if uses.is_empty() {
            return;
        }
        let uses = uses.into_iter().map(|(id, (times, at_ms))| (id, times, at_ms)).collect();
        self.submit(PatternWriteJob::RecordUses(uses)).await;
    }

    /// Computes the missing embeddings of texts that are to be stored as patterns. Fails if any of them cannot be
    /// embedded.
    pub(super) async fn compute_missing_embeddings(
        self: &Arc<Self>,
        drafts: Vec<PatternDraft>,
    ) -> Result<Vec<PatternDraft>, PatternMemoryError> {
        if drafts.iter().all(|lesson| lesson.embedding().is_some()) {
            return Ok(drafts);
        }
        // A pattern's id depends on its embedder, so with another one a known text would be learned anew.
        let own = self.parts.embedder.id();
        let is_in_use =
            self.view.load().indexes.iter().any(|(id, it)| **id == *own && !it.is_empty());
        if own.name == ngram::NAME
            && !is_in_use
            && let Some(model) = self.choose_embedder(&self.installed_encoders().await?)
        {
            let missing = drafts.iter().filter(|it| it.embedding().is_none());
            let texts = missing.map(|it| it.content().to_string()).collect();
            let mut embeddings = model.embed_truncated(texts).await?.into_iter();
            let place = |draft: PatternDraft| match draft
                .embedding()
                .is_none()
                .then(|| embeddings.next())
            {
                Some(Some(embedding)) => draft.with_embedding(embedding),
                _ => draft,
            };
            return Ok(drafts.into_iter().map(place).collect());
        }
        let embedder = Arc::clone(&self.parts.embedder);
        self.run_blocking_limited(move || {
            let place = |lesson: PatternDraft| match lesson.embedding() {
                Some(_) => Ok(lesson),
                None => {
                    let position = embed_text(&*embedder, lesson.content())?;
                    Ok(lesson.with_embedding(position))
                }
            };
            drafts.into_iter().map(place).collect()
        })
        .await
    }

    async fn installed_encoders(&self) -> Result<InstalledEncoders, PatternMemoryError> {
        InstalledEncoders::list(self.parts.documents.edge.as_ref()).await
    }

    /// Chooses the embedding model for new texts. Prefers the configured model, then one that stored patterns already
    /// use, because embeddings of different models cannot be compared.
    fn choose_embedder<'e>(&self, encoders: &'e InstalledEncoders) -> Option<&'e InstalledEncoder> {
        let view = self.view.load();
        let in_use =
            view.indexes.iter().filter(|(_, index)| !index.is_empty()).map(|(id, _)| &**id);
        encoders.choose_embedder([self.parts.embedder.id()].into_iter().chain(in_use))
    }

    /// Finds the patterns most similar to the query. Sees only writes that have been persisted.
    pub(super) async fn recall(
        self: &Arc<Self>,
        query: RecallQuery,
    ) -> Result<Vec<PatternMatch>, PatternMemoryError> {
        let (began, service) = (Instant::now(), Arc::clone(self));
        let positions = match &query.near {
            QueryTextOrEmbedding::Text(text) => self.embed_query(text, &query).await?,
            QueryTextOrEmbedding::Embedding(position) => vec![position.clone()],
        };
        let recalled =
            self.run_blocking_limited(move || service.recall_blocking(&query, &positions)).await?;
        self.parts.meter.record_search_duration(began.elapsed());
        Ok(recalled)
    }

    /// Embeds the query text with each embedding model that the candidate patterns were stored with. If the node lacks
    /// such a model, those patterns are skipped, since clients may supply their own embeddings. If an uploaded document
    /// needs the missing model, the search fails instead.
    async fn embed_query(
        &self,
        text: &Arc<str>,
        query: &RecallQuery,
    ) -> Result<Vec<PatternEmbedding>, PatternMemoryError> {
        let (view, embedder) = (self.view.load_full(), Arc::clone(&self.parts.embedder));
        let (own_text, query) = (Arc::clone(text), query.clone());
        let with_own_embedder = move || {
            validate_text_to_embed(&own_text)
                .map_err(|error| PatternMemoryError::Embedding(error.to_string()))?;
            let (own, others): (Vec<_>, Vec<_>) = view
                .one_pattern_per_embedder(&query)
                .into_iter()
                .partition(|it| *it.embedder == *embedder.id());
            let positions = own.iter().map(|_| embed_text(&*embedder, &own_text));
            Ok((positions.collect::<Result<Vec<_>, _>>()?, others))
        };
        let (mut positions, others) = self.run_blocking_limited(with_own_embedder).await?;
        if others.is_empty() {
            return Ok(positions);
        }
        let encoders = self.installed_encoders().await?;
        for pattern in others {
            let embedded = match encoders.find_embedder(&pattern.embedder) {
                Some(model) => model.embed_truncated(vec![text.to_string()]).await?.pop(),
                None => None,
            };
            match (embedded.filter(|it| *it.embedder() == pattern.embedder), &pattern.document) {
                (Some(position), _) => positions.push(position),
                (None, Some(document)) => {
                    let (document, model) =
                        (document.name.clone(), pattern.embedder.model_name().to_owned());
                    return Err(PatternMemoryError::EmbeddingModelChanged { document, model });
                }
                (None, None) => {}
            }
        }
        Ok(positions)
    }

    fn recall_blocking(
        &self,
        query: &RecallQuery,
        query_embeddings: &[PatternEmbedding],
    ) -> Result<Vec<PatternMatch>, PatternMemoryError> {
        let view = self.view.load_full();
        let ranked = query_embeddings
            .iter()
            .flat_map(|it| view.find_nearest_patterns(query, it).into_iter().enumerate());
        let mut ranked: Vec<_> = ranked.collect();
        // Similarities of different embedders are on different scales, so their results are merged by rank.
        ranked.sort_by(|(rank, (hit, _)), (other_rank, (other, _))| {
            rank.cmp(other_rank).then(other.similarity.total_cmp(&hit.similarity))
        });
        let hits: Vec<_> = ranked.into_iter().take(query.limit).map(|(_, hit)| hit).collect();
        let ids: Vec<PatternId> = hits.iter().map(|(hit, _)| hit.pattern.id).collect();
        let texts = self.parts.store.pattern_texts(&ids).map_err(map_store_error)?;
        let recalled: Vec<PatternMatch> = hits
            .into_iter()
            .zip(texts)
            // Skip patterns that were deleted meanwhile.
            .filter_map(|((hit, similar), content)| {
                let (pattern, similarity) = (hit.pattern, hit.similarity);
                Some(PatternMatch { pattern, content: content?, similarity, similar })
            })
            .collect();
        let now_ms = (self.parts.now_ms)();
        let mut uses = lock_ignoring_poison(&self.uses);
        // Uses only decide eviction, to which documents are not subject.
        for PatternMatch { pattern, .. } in
            recalled.iter().filter(|it| it.pattern.document.is_none())
        {
            if uses.len() < USES_MAX || uses.contains_key(&pattern.id) {
                let (times, at_ms) = uses.entry(pattern.id).or_default();
                (*times, *at_ms) = (*times + 1, now_ms);
            }
        }
        Ok(recalled)
    }

    /// Looks up a pattern on disk.
    pub(super) async fn find(
        &self,
        id: PatternId,
    ) -> Result<Option<PatternWithContent>, PatternMemoryError> {
        self.parts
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
        self.parts
            .store
            .run_blocking(move |store| store.patterns(&page))
            .await
            .map_err(map_store_error)
    }

    /// Returns the number of stored patterns.
    pub(super) fn pattern_count(&self) -> u64 {
        self.view.load().held.patterns
    }

    /// Computes statistics over the stored patterns.
    pub(super) async fn stats(&self) -> Result<PatternMemoryStats, PatternMemoryError> {
        let (view, now_ms) = (self.view.load_full(), (self.parts.now_ms)());
        self.run_blocking_limited(move || Ok(view.stats(now_ms))).await
    }

    /// Returns the L2-normalized embedding of a pattern.
    pub(super) async fn embedding(&self, id: PatternId) -> Result<Vec<f32>, PatternMemoryError> {
        let ledger_state = self.ledger_state.lock().await;
        let ledger = ledger_state
            .ledger
            .as_ref()
            .ok_or_else(|| unavailable_error("patterns are being loaded"))?;
        Ok(ledger.unit_vector(id)?.to_vec())
    }

    /// Returns the patterns that were proposed for a consensus vote and still await its outcome.
    pub(super) async fn pending_proposals(&self) -> Vec<(PatternId, ProposalId)> {
        let ledger_state = self.ledger_state.lock().await;
        ledger_state.ledger.as_ref().map(PatternTable::pending_proposals).unwrap_or_default()
    }

    /// Runs `work` on the blocking pool, limited to `computing_max` concurrent calls.
    async fn run_blocking_limited<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, PatternMemoryError> + Send + 'static,
    ) -> Result<T, PatternMemoryError> {
        // The semaphore is never closed.
        let permit =
            Arc::clone(&self.computing).acquire_owned().await.map_err(unavailable_error)?;
        // The thread holds the permit, since it continues if the caller is cancelled.
        run_blocking(move || (work(), permit).0).await
    }

    /// Applies and persists one batch of queued jobs.
    async fn commit_batch(&self, writer_state: &mut PatternWriterState) {
        let mut jobs = self.take_jobs();
        let Some((last, _)) = jobs.last() else { return };
        writer_state.taken = *last;
        let mut ledger = match writer_state.ledger.take() {
            Some(ledger) => ledger,
            None => match self.load_pattern_table().await {
                Ok(ledger) => ledger,
                Err(error) => return self.fail_jobs(jobs, &map_store_error(error)),
            },
        };
        loop {
            let now_ms = (self.parts.now_ms)();
            let applied = run_blocking(move || {
                let outcomes = apply_jobs_to_table(&jobs, &mut ledger, now_ms);
                let (rows, revision) = ledger.take_pending_writes();
                let batch = (!rows.is_empty()).then(|| PatternWriteBatch::new(&rows, revision));
                (jobs, outcomes, ledger, batch, revision)
            });
            // On a panic the ledger is lost, and waiting callers see their reply channels close.
            let (done, outcomes, kept, batch, revision) = applied.await;
            ledger = kept;
            let written = match batch {
                None => {
                    self.publish_and_reply_to_jobs(done, outcomes);
                    break;
                }
                Some(Ok(batch)) => self.parts.store.write_patterns(batch).await,
                Some(Err(error)) => Err(error),
            };
            match written {
                Ok(PatternWriteOutcome::Done) => {
                    ledger.commit(revision);
                    self.publish_table_snapshot(&ledger);
                    self.publish_and_reply_to_jobs(done, outcomes);
                    break;
                }
                Ok(PatternWriteOutcome::Conflict(kept)) => {
                    warn!(kept, "in-memory patterns differ from those on disk; reloading");
                    return self.fail_jobs(done, &unavailable_error("patterns are being reloaded"));
                }
                Err(error @ StoreError::DiskFull { .. }) => {
                    ledger.rollback();
                    // Retry the jobs that do not grow the store.
                    let (growth, rest) =
                        done.into_iter().partition(|(_, job)| job.can_grow_database());
                    self.fail_jobs(growth, &map_store_error(error));
                    jobs = rest;
                    if jobs.is_empty() {
                        break;
                    }
                }
                Err(error @ (StoreError::Busy | StoreError::Closed)) => {
                    ledger.rollback();
                    self.fail_jobs(done, &map_store_error(error));
                    break;
                }
                // The on-disk state is unknown, so discard the ledger.
                Err(error) => return self.fail_jobs(done, &map_store_error(error)),
            }
        }
        writer_state.ledger = Some(ledger);
    }

    fn take_jobs(&self) -> Vec<(u64, PatternWriteJob)> {
        let mut waiting = lock_ignoring_poison(&self.waiting);
        let (mut jobs, mut lessons) = (Vec::new(), 0);
        while let Some((_, job)) = waiting.front() {
            lessons += job.count_texts_to_insert();
            if jobs.len() >= JOBS_MAX || (lessons > BATCH_MAX && !jobs.is_empty()) {
                break;
            }
            jobs.extend(waiting.pop_front());
        }
        jobs
    }

    fn publish_and_reply_to_jobs(
        &self,
        jobs: Vec<(u64, PatternWriteJob)>,
        outcomes: Vec<PatternJobOutcome>,
    ) {
        for ((_, job), outcome) in jobs.into_iter().zip(outcomes) {
            job.publish_and_reply(outcome, &self.parts.meter, &self.parts.events);
        }
    }

    fn fail_jobs(&self, jobs: Vec<(u64, PatternWriteJob)>, error: &PatternMemoryError) {
        for (_, job) in jobs {
            job.reply_with_error(error.clone(), &self.parts.meter);
        }
    }

    /// Replaces the snapshot that readers see with the persisted state of the pattern table.
    fn publish_table_snapshot(&self, table: &PatternTable) {
        let view = table.snapshot();
        self.parts.meter.set_stored_count_and_bytes(view.held.patterns, view.held.bytes);
        self.view.store(Arc::new(view));
    }

    /// Loads all patterns from disk, repairing inconsistent tables first.
    async fn load_pattern_table(&self) -> Result<PatternTable, StoreError> {
        let began = Instant::now();
        let mut loaded = self.try_load_patterns().await?;
        if !loaded.1.is_consistent {
            let mended = self.parts.store.repair_patterns().await?;
            warn!(
                removed = mended.removed,
                stray = mended.orphaned,
                completed = mended.reindexed,
                "pattern tables were inconsistent and have been repaired"
            );
            loaded = self.try_load_patterns().await?;
        }
        let (mut ledger, PatternTablesStatus { revision, .. }) = loaded;
        ledger.commit(revision);
        self.publish_table_snapshot(&ledger);
        let patterns = ledger.snapshot().held.patterns;
        if patterns > 0 {
            let elapsed_ms = began.elapsed().as_millis();
            info!(patterns, revision, elapsed_ms, "patterns loaded");
        }
        Ok(ledger)
    }

    async fn try_load_patterns(&self) -> Result<(PatternTable, PatternTablesStatus), StoreError> {
        let bounds = self.parts.bounds;
        let load = move |store: &Store| {
            let mut ledger = PatternTable::new(bounds);
            let loaded = store.load_patterns(|pattern, unit| {
                ledger.load_persisted_pattern(pattern, unit).map_err(|error| error.to_string())
            })?;
            Ok((ledger, loaded))
        };
        self.parts.store.run_blocking(load).await
    }
}

/// Embeds a text with the node's embedder.
fn embed_text(embedder: &dyn Embed, text: &str) -> Result<PatternEmbedding, PatternMemoryError> {
    let numbers = embedder.embed(text).map_err(|error| match error {
        EmbedError::Failed(_) => unavailable_error(error),
        error => PatternMemoryError::Embedding(error.to_string()),
    })?;
    // The embedder returns a vector of its own dimension, so an error here is internal.
    PatternEmbedding::from_f32(embedder.id(), &numbers).map_err(unavailable_error)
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
