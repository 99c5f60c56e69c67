//! Hybrid search in what an account may read: by meaning, by keywords, and by the files that the question names.

use std::cmp::Ordering;
use std::collections::{BTreeSet, HashMap};
use std::hash::{Hash, Hasher};
use std::num::NonZeroUsize;
use std::sync::Arc;

use bizra_documents::keywords::{KeywordHit, KeywordIndex};
use bizra_documents::ranking::{
    Baseline, RankedChunk, SIMILARITY_MIN, SimilarChunks, baseline_texts, fuse, interleave,
    may_name_a_file, named_documents, spread, without_names,
};
use bizra_domain::embedding::EmbedderId;
use bizra_domain::pattern::document::{DocumentId, DocumentSelection, MemoryAccessScope};
use bizra_domain::pattern::index::VectorSearchParams;
use bizra_domain::pattern::snapshot::RecallFilter;
use bizra_domain::pattern::sources::{
    RERANK_CANDIDATES, RetrievalQuery, RetrievedPassage, RetrievedPromptContext, SEARCH_CANDIDATES,
    SOURCES_PER_NAMED_SEARCH, SOURCES_PER_TURN, outer_parts,
};
use bizra_domain::pattern::{Pattern, PatternEmbedding};
use lru::LruCache;
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;
use tracing::warn;

use super::{PatternService, lock_ignoring_poison, map_store_error};
use crate::messages::pattern_memory::{PassageSearchResult, PatternMemoryError};

/// Largest gap to the best reranker score, in logits, at which a search result is still kept. Has no effect on
/// rerankers that return probabilities, whose scores differ by at most 1.
const RERANK_GAP_MAX: f32 = 10.0;

/// Number of texts that are read at once for the keyword index.
const TEXTS_PER_READ: usize = 256;

/// Number of accounts whose keyword index is kept, and of embedders whose baseline is.
const CACHED_MAX: NonZeroUsize = NonZeroUsize::new(64).unwrap();

/// A chunk or a pattern, compared by its id.
#[derive(Clone, Debug)]
struct Passage(Arc<Pattern>);

impl PartialEq for Passage {
    fn eq(&self, other: &Self) -> bool {
        self.0.id == other.0.id
    }
}

impl Eq for Passage {}

impl PartialOrd for Passage {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Passage {
    fn cmp(&self, other: &Self) -> Ordering {
        self.0.id.cmp(&other.0.id)
    }
}

impl Hash for Passage {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.id.hash(state);
    }
}

/// Data that searches derive, and keep for the next.
#[derive(Debug)]
pub(super) struct SearchCaches {
    /// By account id.
    keywords: LruCache<String, Arc<AsyncMutex<AccountKeywords>>>,
    /// Embeddings of the [`baseline_texts`].
    baselines: LruCache<Arc<EmbedderId>, Arc<[PatternEmbedding]>>,
}

impl Default for SearchCaches {
    fn default() -> Self {
        Self { keywords: LruCache::sparse(CACHED_MAX), baselines: LruCache::sparse(CACHED_MAX) }
    }
}

/// The keyword index of what one account may read, so that no other text affects its statistics.
#[derive(Debug, Default)]
struct AccountKeywords {
    index: KeywordIndex<Passage>,
    /// The revision of the snapshot that it matches, and what the account could read then.
    contents: Option<(u64, RecallFilter)>,
}

impl PatternService {
    /// Finds the `limit` passages that are most relevant to `text`. If it names documents, all are from those.
    pub(crate) async fn search_passages(
        self: &Arc<Self>,
        account: MemoryAccessScope,
        text: &str,
        limit: usize,
    ) -> Result<PassageSearchResult, PatternMemoryError> {
        let readable = self.readable_by(account).await?;
        let documents = self.documents_named_in(&outer_parts(text).join("\n"), &readable).await?;
        self.search(RecallFilter { documents, ..readable }, text, limit).await
    }

    /// Selects the passages to insert into a chat prompt (retrieval-augmented generation): those retrieved for earlier
    /// turns, plus those for the last user message.
    pub(crate) async fn retrieve_prompt_context(
        self: &Arc<Self>,
        account: MemoryAccessScope,
        query: &RetrievalQuery,
    ) -> Result<RetrievedPromptContext, PatternMemoryError> {
        let own = |name: &String| DocumentId { account: account.id.clone(), name: name.clone() };
        let mut documents = Vec::from_iter(query.documents.iter().map(own));
        let readable = self.readable_by(account).await?;
        let (mut context, mut needs_search) =
            lock_ignoring_poison(&self.retrieval_history).previously_retrieved_context(query);
        // A share may have ended since. And the record may be of another conversation that has the same user messages.
        context.sources.retain(|source| {
            let origin = source.origin.as_deref();
            let is_searched =
                query.searches_all && origin.is_none_or(|it| it.attachment_name().is_none());
            origin.is_some_and(|it| documents.contains(it))
                || (is_searched && readable.may_read(origin))
        });
        needs_search |= documents
            .iter()
            .any(|id| context.sources.iter().all(|it| it.origin.as_deref() != Some(id)));
        context.sources = self.with_texts(std::mem::take(&mut context.sources)).await?;
        if !needs_search {
            return Ok(context);
        }
        let mut others = Vec::new();
        if query.searches_all {
            match self.documents_named_in(&query.naming_text, &readable).await? {
                named if !named.is_empty() => documents.extend(named),
                _ => {
                    others =
                        self.search(readable.clone(), &query.text, SOURCES_PER_TURN).await?.sources
                }
            }
        }
        documents.sort();
        documents.dedup();
        let mut sources =
            self.read_or_search(RecallFilter { documents, ..readable }, query).await?;
        sources.extend(others);
        context.extend(query, sources);
        lock_ignoring_poison(&self.retrieval_history).record(query, context.clone());
        Ok(context)
    }

    /// Returns all chunks of `filter.documents` if they fit into the prompt, and otherwise the most relevant.
    async fn read_or_search(
        self: &Arc<Self>,
        filter: RecallFilter,
        query: &RetrievalQuery,
    ) -> Result<Vec<RetrievedPassage>, PatternMemoryError> {
        if filter.documents.is_empty() {
            return Ok(Vec::new());
        }
        let chunks = self.chunks_by_document(&filter).await?;
        if let Some((document, _)) = filter.documents.iter().zip(&chunks).find(|it| it.1.is_empty())
        {
            return Err(PatternMemoryError::UnknownDocument(document.name.clone()));
        }
        if query.may_fit(chunks.iter().map(Vec::len).sum()) {
            let all = chunks.iter().flatten().map(|it| to_source(it, 1.0, &filter));
            let all = self.with_texts(all.collect()).await?;
            if query.fits(all.iter()) {
                return Ok(all);
            }
        }
        let limit = SOURCES_PER_NAMED_SEARCH.max(chunks.len());
        Ok(self.search(filter, &query.text, limit).await?.sources)
    }

    /// Returns the chunks of each of `filter.documents`, in the order of its text.
    async fn chunks_by_document(
        &self,
        filter: &RecallFilter,
    ) -> Result<Vec<Vec<Arc<Pattern>>>, PatternMemoryError> {
        let (snapshot, documents) = (self.snapshot.load_full(), filter.documents.clone());
        self.run_blocking_limited(move || Ok(snapshot.document_chunks(&documents))).await
    }

    /// Returns up to [`SEARCH_CANDIDATES`] of the documents that pass `filter` and that `text` names.
    async fn documents_named_in(
        &self,
        text: &str,
        filter: &RecallFilter,
    ) -> Result<Vec<DocumentId>, PatternMemoryError> {
        if !may_name_a_file(text) {
            return Ok(Vec::new());
        }
        let (snapshot, text, filter) = (self.snapshot.load_full(), text.to_owned(), filter.clone());
        self.run_blocking_limited(move || {
            let chunks = snapshot.patterns_and_chunks().filter(|it| filter.matches(it));
            let all: BTreeSet<_> = chunks.filter_map(|it| it.document.as_deref()).collect();
            let named = BTreeSet::from_iter(named_documents(
                &text,
                all.iter().map(|it| it.name.clone()).collect(),
            ));
            Ok(all
                .into_iter()
                .filter(|it| named.contains(&it.name))
                .take(SEARCH_CANDIDATES)
                .cloned()
                .collect())
        })
        .await
    }

    /// Reads the texts of `sources`, and leaves out those that were deleted meanwhile.
    async fn with_texts(
        &self,
        sources: Vec<RetrievedPassage>,
    ) -> Result<Vec<RetrievedPassage>, PatternMemoryError> {
        let ids = Vec::from_iter(sources.iter().map(|it| it.pattern));
        let texts = self.deps.store.run_blocking(move |store| store.pattern_texts(&ids)).await;
        let sources = sources.into_iter().zip(texts.map_err(map_store_error)?);
        Ok(sources.filter_map(|(it, text)| Some(RetrievedPassage { text: text?, ..it })).collect())
    }

    /// Finds the `limit` passages that pass `filter` and are most relevant to `text`, reranked if a reranker is installed.
    ///
    /// Documents that the filter names take turns. Where they have too few matches, as for "Summarize this", they give chunks
    /// from all their parts.
    async fn search(
        self: &Arc<Self>,
        filter: RecallFilter,
        text: &str,
        limit: usize,
    ) -> Result<PassageSearchResult, PatternMemoryError> {
        let (started_at, is_named) = (Instant::now(), !filter.documents.is_empty());
        let text = without_names(text, filter.documents.iter().map(|it| it.name.as_str()));
        let by_document = |it: &RankedChunk<Passage>| it.id.0.document.clone();
        let mut ranked = Vec::new();
        if !text.is_empty() {
            let candidates = limit.max(SEARCH_CANDIDATES);
            let ((similar, embedders), keywords) = tokio::try_join!(
                self.search_vectors(&filter, &text, candidates),
                self.search_keywords(&filter, &text, candidates),
            )?;
            ranked = fuse(&similar, &keywords, |it| embedders.contains(&it.0.embedder));
            self.deps.meter.record_search_duration(started_at.elapsed());
        }
        if is_named {
            ranked = interleave(ranked, by_document);
        }
        ranked.truncate(limit.max(RERANK_CANDIDATES));
        let rerank_model = self.rerank(&text, &mut ranked, &filter).await?;
        if is_named {
            let chunks = self.chunks_by_document(&filter).await?;
            let count = (limit.saturating_sub(ranked.len()) / chunks.len()).max(1);
            let samples =
                chunks.iter().flat_map(|it| spread(it, count)).map(|it| Passage(Arc::clone(it)));
            let samples = samples.filter(|id| ranked.iter().all(|it| it.id != *id));
            let samples = Vec::from_iter(samples.map(|id| RankedChunk {
                id,
                score: 0.0,
                has_identifier: false,
            }));
            ranked.extend(samples);
            ranked = interleave(ranked, by_document);
        }
        ranked.truncate(limit);
        self.count_hits(ranked.iter().map(|it| &*it.id.0));
        let sources = ranked.iter().map(|it| to_source(&it.id.0, it.score, &filter));
        let mut sources = self.with_texts(sources.collect()).await?;
        (1..).zip(&mut sources).for_each(|(number, it)| it.number = number);
        Ok(PassageSearchResult { sources, rerank_model })
    }

    /// Orders `ranked` by the scores of the installed reranker, and returns its name; `None` if there is none or it failed.
    async fn rerank(
        &self,
        text: &str,
        ranked: &mut Vec<RankedChunk<Passage>>,
        filter: &RecallFilter,
    ) -> Result<Option<String>, PatternMemoryError> {
        if ranked.is_empty() {
            return Ok(None);
        }
        let encoders = self.installed_encoders().await?;
        let Some(reranker) = encoders.reranker() else { return Ok(None) };
        let sources = self
            .with_texts(ranked.iter().map(|it| to_source(&it.id.0, 0.0, filter)).collect())
            .await?;
        let (ids, texts): (Vec<_>, _) = sources.into_iter().map(|it| (it.pattern, it.text)).unzip();
        let scores: HashMap<_, _> = match reranker.rerank(text, texts).await {
            Ok(scores) => ids.into_iter().zip(scores).collect(),
            Err(error) => {
                warn!(%error, "reranking failed; ordering sources by meaning and keywords");
                return Ok(None);
            }
        };
        let best = scores.values().copied().fold(f32::MIN, f32::max);
        ranked.retain_mut(|it| {
            it.score = scores.get(&it.id.0.id).copied().unwrap_or(f32::MIN);
            it.has_identifier || best - it.score <= RERANK_GAP_MAX
        });
        // A reranker hardly tells one number from another either.
        ranked.sort_by(|a, b| {
            b.has_identifier.cmp(&a.has_identifier).then(b.score.total_cmp(&a.score))
        });
        Ok(Some(reranker.model.name.clone()))
    }

    /// Returns the `limit` passages that are most similar to `text`, and the embedders whose vectors could be compared.
    async fn search_vectors(
        &self,
        filter: &RecallFilter,
        text: &str,
        limit: usize,
    ) -> Result<(SimilarChunks<Passage>, Vec<Arc<EmbedderId>>), PatternMemoryError> {
        let mut queries = Vec::new();
        let embed = async {
            for embedding in self.embed_query(text, filter).await? {
                queries.push((self.baseline(&embedding).await?, embedding));
            }
            Ok(())
        };
        match embed.await {
            Err(error @ PatternMemoryError::Model { .. }) => {
                warn!(%error, "embedding failed; searching by keywords only")
            }
            result => result?,
        }
        // In a document that the user has pointed to, a weak match is better than none.
        let similarity_min =
            if filter.documents.is_empty() { SIMILARITY_MIN } else { SIMILARITY_MIN / 2.0 };
        let (snapshot, filter) = (self.snapshot.load_full(), filter.clone());
        self.run_blocking_limited(move || {
            let mut chunks = Vec::new();
            for (baseline, query) in &queries {
                let Some(index) = snapshot.index_for_embedder(query.embedder()) else { continue };
                let hits = index.search(&VectorSearchParams {
                    query: query.unit_vector(),
                    limit,
                    similarity_min: baseline.cosine(similarity_min),
                    filter: &|it| filter.matches(it),
                });
                chunks.extend(
                    hits.into_iter()
                        .map(|it| (Passage(it.pattern), baseline.rescale(it.similarity))),
                );
            }
            let similar =
                SimilarChunks { is_cut_off: chunks.len() >= limit, chunks, similarity_min };
            Ok((similar, queries.iter().map(|it| Arc::clone(it.1.embedder())).collect()))
        })
        .await
    }

    async fn baseline(&self, query: &PatternEmbedding) -> Result<Baseline, PatternMemoryError> {
        let embedder = query.embedder();
        let cached = lock_ignoring_poison(&self.search_caches).baselines.get(embedder).cloned();
        let unrelated = match cached {
            Some(embeddings) => embeddings,
            None => self
                .embed_with(embedder, baseline_texts().map(str::to_owned).collect())
                .await?
                .into(),
        };
        // Empty if the model has just been removed.
        if !unrelated.is_empty() {
            let baselines = &mut lock_ignoring_poison(&self.search_caches).baselines;
            baselines.put(Arc::clone(embedder), Arc::clone(&unrelated));
        }
        let cosine = |it: &PatternEmbedding| {
            it.unit_vector().iter().zip(&**query.unit_vector()).map(|(a, b)| a * b).sum()
        };
        Ok(Baseline::new(unrelated.iter().map(cosine).collect()))
    }

    /// Brings the account's keyword index up to date, and searches it.
    async fn search_keywords(
        self: &Arc<Self>,
        filter: &RecallFilter,
        text: &str,
        limit: usize,
    ) -> Result<Vec<KeywordHit<Passage>>, PatternMemoryError> {
        let account = filter.account.as_ref().map(|it| it.id.clone()).unwrap_or_default();
        let keywords = Arc::clone(
            lock_ignoring_poison(&self.search_caches).keywords.get_or_insert(account, Arc::default),
        );
        // Before the permit, so that searches that wait for one account's index hold up no other account.
        let mut keywords = keywords.lock_owned().await;
        let (service, filter, text) = (Arc::clone(self), filter.clone(), text.to_owned());
        self.run_blocking_limited(move || {
            let snapshot = service.snapshot.load_full();
            let contents =
                Some((snapshot.revision, RecallFilter { documents: Vec::new(), ..filter.clone() }));
            if keywords.contents != contents {
                let readable = snapshot
                    .patterns_and_chunks()
                    .filter(|it| filter.may_read(it.document.as_deref()));
                let missing = keywords.index.retain(readable.cloned().map(Passage).collect());
                for batch in missing.chunks(TEXTS_PER_READ) {
                    let ids = Vec::from_iter(batch.iter().map(|it| it.0.id));
                    let texts = service.deps.store.pattern_texts(&ids).map_err(map_store_error)?;
                    for (passage, text) in
                        batch.iter().zip(texts).filter_map(|it| Some((it.0, it.1?)))
                    {
                        let name = passage.0.document.as_deref().map_or("", display_name);
                        keywords.index.insert(passage.clone(), &format!("{name} {text}"));
                    }
                }
                keywords.contents = contents;
            }
            Ok(keywords.index.search(&text, limit, |it| filter.matches(&it.0)))
        })
        .await
    }

    /// Removes deleted documents from the keyword indexes of all accounts, without waiting for their next search.
    pub(super) async fn remove_from_keyword_indexes(
        &self,
        selection: DocumentSelection,
    ) -> Result<(), PatternMemoryError> {
        let indexes = Vec::from_iter(
            lock_ignoring_poison(&self.search_caches).keywords.iter().map(|it| Arc::clone(it.1)),
        );
        for keywords in indexes {
            let (mut keywords, selection) = (keywords.lock_owned().await, selection.clone());
            self.run_blocking_limited(move || {
                let is_deleted =
                    |it: &Passage| it.0.document.as_ref().is_some_and(|it| selection.contains(it));
                if keywords.index.remove(is_deleted) {
                    // The document may have been added again since.
                    keywords.contents = None;
                }
                Ok(())
            })
            .await?;
        }
        Ok(())
    }
}

fn display_name(document: &DocumentId) -> &str {
    document.attachment_name().unwrap_or(&document.name)
}

/// Returns a passage without its text and its number.
fn to_source(pattern: &Pattern, score: f32, filter: &RecallFilter) -> RetrievedPassage {
    let document = pattern.document.as_deref();
    let owner = document.map(|it| &it.account);
    RetrievedPassage {
        number: 0,
        turn: 0,
        pattern: pattern.id,
        origin: pattern.document.clone(),
        document: document.map(|it| display_name(it).to_owned()),
        page: pattern.page(),
        shared_by: owner.filter(|_| owner != filter.account.as_ref().map(|it| &it.id)).cloned(),
        score,
        text: String::new(),
    }
}
