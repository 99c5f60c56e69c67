//! Immutable snapshot of pattern memory for recall. Readers never block the writer.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::embedding::EmbedderId;
use crate::pattern::document::{DocumentId, DocumentSummary, MemoryAccessScope};
use crate::pattern::index::{SearchHit, VectorIndex, VectorSearchParams};
use crate::pattern::{
    NEAR_DUPLICATES_MAX, Pattern, PatternEmbedding, PatternError, PatternId, PatternLimits,
    PatternSubmitterName, PatternTags, RECALL_MAX, SIMILARITY_DEFAULT,
};

/// Node-wide limit on stored document chunks, as a multiple of the per-account quota. Bounds the memory that their
/// embeddings use.
const FULL_ACCOUNTS_MAX: usize = 16;

/// A validated similarity search over stored patterns.
#[derive(Clone, Debug, PartialEq)]
pub struct RecallQuery {
    /// Query text, which the node embeds, or a query embedding.
    pub target: QueryTextOrEmbedding,
    /// Maximum number of results.
    pub limit: usize,
    similarity_min: f32,
    /// Restricts the patterns that are searched.
    pub filter: RecallFilter,
}

/// Target of a similarity search.
#[derive(Clone, Debug, PartialEq)]
pub enum QueryTextOrEmbedding {
    /// A text to embed with the node's embedder.
    Text(Arc<str>),
    /// A precomputed embedding.
    Embedding(PatternEmbedding),
}

/// Metadata filter of a pattern similarity search.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecallFilter {
    /// Tags that must all be present.
    pub tags: PatternTags,
    /// If set, matches only patterns from the submitter with this name.
    pub source: Option<PatternSubmitterName>,
    /// If set, matches only patterns that consensus has (or has not) accepted.
    pub is_elevated: Option<bool>,
    /// Restricts the search to the documents and patterns that this account may read. If `None`, all private documents
    /// are excluded.
    pub account: Option<MemoryAccessScope>,
    /// Folders of other accounts that `account` may read.
    pub shared_folders: Vec<DocumentId>,
    /// If not empty, matches only the chunks of these documents. Otherwise matches no attachment of a conversation.
    pub documents: Vec<DocumentId>,
}

impl RecallFilter {
    /// Whether the account may read a pattern, or a chunk of `document`.
    pub fn may_read(&self, document: Option<&DocumentId>) -> bool {
        match (&self.account, document) {
            (Some(account), Some(document)) => {
                account.id == document.account
                    || self.shared_folders.iter().any(|it| document.is_in(it))
            }
            (Some(account), None) => account.can_read_patterns,
            (None, document) => document.is_none(),
        }
    }

    /// Whether a pattern matches the filter.
    pub fn matches(&self, pattern: &Pattern) -> bool {
        let document = pattern.document.as_deref();
        let is_wanted = || match self.documents.as_slice() {
            [] => document.is_none_or(|it| it.attachment_name().is_none()),
            documents => document.is_some_and(|it| documents.contains(it)),
        };
        self.may_read(document)
            && is_wanted()
            && self.is_elevated.is_none_or(|wanted| wanted == pattern.elevation.is_some())
            && self.source.as_ref().is_none_or(|source| *source == pattern.source)
            && pattern.tags.contains_all(&self.tags)
    }
}

impl RecallQuery {
    /// Creates a query for up to `limit` patterns with at least this cosine similarity (default 0.5).
    ///
    /// # Errors
    /// [`PatternError`] unless `limit` is 1 to [`RECALL_MAX`] and the similarity is -1 to 1.
    pub fn new(
        target: QueryTextOrEmbedding,
        limit: usize,
        similarity_min: Option<f64>,
        filter: RecallFilter,
    ) -> Result<Self, PatternError> {
        if !(1..=RECALL_MAX).contains(&limit) {
            return Err(PatternError::InvalidLimit);
        }
        let similarity_min = similarity_min.unwrap_or(f64::from(SIMILARITY_DEFAULT));
        if !(-1.0..=1.0).contains(&similarity_min) {
            return Err(PatternError::InvalidSimilarity);
        }
        #[expect(clippy::cast_possible_truncation, reason = "-1 to 1")]
        let similarity_min = similarity_min as f32;
        Ok(Self { target, limit, similarity_min, filter })
    }
}

/// A stored pattern whose embedding is almost identical to another's. It may be a paraphrase, or a contradiction in
/// similar words.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NearDuplicate {
    /// Id of the near-duplicate.
    pub id: PatternId,
    /// Cosine similarity, [`NEAR_DUPLICATE_SIMILARITY_MIN`](super::NEAR_DUPLICATE_SIMILARITY_MIN) to 1.
    pub similarity: f32,
}

/// Converts the first [`NEAR_DUPLICATES_MAX`] search hits to pattern ids with their cosine similarities.
fn to_near_duplicates(hits: Vec<SearchHit>) -> Vec<NearDuplicate> {
    let hits = hits.into_iter().take(NEAR_DUPLICATES_MAX);
    hits.map(|hit| NearDuplicate { id: hit.pattern.id, similarity: hit.similarity }).collect()
}

/// Snapshot of all patterns, without their contents. Cheap to clone.
#[derive(Clone, Debug)]
pub struct PatternTableSnapshot {
    /// One vector index per embedder.
    pub indexes: Vec<(Arc<EmbedderId>, VectorIndex)>,
    /// Total count and size of the patterns, without the chunks of documents.
    pub usage: PatternCountAndSize,
    /// Number of stored document chunks, by account id.
    pub account_chunks: BTreeMap<String, usize>,
    /// Number of distinct clients and agents that submitted patterns.
    pub source_count: usize,
    /// Capacity limits.
    pub limits: PatternLimits,
    /// Number of write batches persisted so far, for checking that this snapshot matches the patterns on disk.
    pub revision: u64,
}

/// Count and total size of patterns, as measured by [`Pattern::quota_usage_bytes`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PatternCountAndSize {
    /// Number of patterns.
    pub patterns: u64,
    /// Total size, in bytes.
    pub bytes: u64,
}

impl PatternTableSnapshot {
    /// Creates a snapshot without any patterns.
    pub fn empty(limits: PatternLimits) -> Self {
        Self {
            indexes: Vec::new(),
            usage: PatternCountAndSize::default(),
            account_chunks: BTreeMap::new(),
            source_count: 0,
            limits,
            revision: 0,
        }
    }

    /// The vector index of the patterns that `embedder` embedded, if there is one.
    pub fn index_for_embedder(&self, embedder: &EmbedderId) -> Option<&VectorIndex> {
        self.indexes.iter().find(|(id, _)| **id == *embedder).map(|(_, index)| index)
    }

    /// Finds the patterns nearest to `query_embedding`, nearest first, each with its near-duplicates.
    ///
    /// A near-duplicate may be a corrected version of a hit; they are looked for among the hits and a few runners-up.
    /// Only patterns embedded by the same model as the query are returned.
    pub fn find_nearest_patterns(
        &self,
        query: &RecallQuery,
        query_embedding: &PatternEmbedding,
    ) -> Vec<(SearchHit, Vec<NearDuplicate>)> {
        let Some(index) = self.index_for_embedder(query_embedding.embedder()) else {
            return Vec::new();
        };
        let hits = index.search(&VectorSearchParams {
            query: query_embedding.unit_vector(),
            limit: query.limit + NEAR_DUPLICATES_MAX,
            similarity_min: query.similarity_min,
            filter: &|pattern| query.filter.matches(pattern),
        });
        let top_hits = hits.iter().take(query.limit);
        top_hits
            .map(|hit| {
                (hit.clone(), to_near_duplicates(index.near_duplicates_among(hit.row, &hits)))
            })
            .collect()
    }

    /// Finds the near-duplicates of `embedding`, nearest first, excluding `excluded_id`.
    pub fn find_near_duplicates(
        &self,
        embedding: &PatternEmbedding,
        excluded_id: PatternId,
    ) -> Vec<NearDuplicate> {
        let Some(index) = self.index_for_embedder(embedding.embedder()) else { return Vec::new() };
        let mut hits = index.find_near_duplicates(embedding.unit_vector(), NEAR_DUPLICATES_MAX + 1);
        hits.retain(|hit| hit.pattern.id != excluded_id);
        to_near_duplicates(hits)
    }

    /// Iterates over all patterns that are not chunks of documents.
    pub fn patterns(&self) -> impl Iterator<Item = &Arc<Pattern>> {
        self.patterns_and_chunks().filter(|it| it.document.is_none())
    }

    /// Iterates over all patterns and the chunks of all documents.
    pub fn patterns_and_chunks(&self) -> impl Iterator<Item = &Arc<Pattern>> {
        self.indexes.iter().flat_map(|(_, index)| index.patterns())
    }

    /// Returns the embedders of the patterns that pass `filter`.
    pub fn embedders(&self, filter: &RecallFilter) -> Vec<Arc<EmbedderId>> {
        let indexes = self.indexes.iter().filter(|it| it.1.patterns().any(|it| filter.matches(it)));
        indexes.map(|it| Arc::clone(&it.0)).collect()
    }

    /// Iterates over the chunks of an account's documents.
    fn document_chunks_of_account(
        &self,
        account: &str,
    ) -> impl Iterator<Item = (&DocumentId, &Pattern)> {
        self.patterns_and_chunks()
            .filter_map(|it| Some((it.document.as_deref()?, &**it)))
            .filter(move |(it, _)| it.account == account)
    }

    /// Lists an account's documents by name.
    pub fn documents(&self, account: &str) -> Vec<DocumentSummary> {
        let mut by_name = BTreeMap::new();
        for (document, chunk) in self.document_chunks_of_account(account) {
            let summary = by_name.entry(&document.name).or_insert_with(|| DocumentSummary {
                name: document.name.clone(),
                chunks: 0,
                bytes: 0,
                embedder: Arc::clone(&chunk.embedder),
                added_at_ms: chunk.learned_at_ms,
            });
            summary.chunks += 1;
            summary.bytes += u64::from(chunk.content_bytes);
        }
        by_name.into_values().collect()
    }

    /// Returns the chunks of each of `documents`, in the order of its text; none for a document that does not exist.
    pub fn document_chunks(&self, documents: &[DocumentId]) -> Vec<Vec<Arc<Pattern>>> {
        let mut chunks = vec![Vec::new(); documents.len()];
        for chunk in self.patterns_and_chunks() {
            if let Some(at) =
                chunk.document.as_deref().and_then(|id| documents.iter().position(|it| it == id))
            {
                chunks[at].push(Arc::clone(chunk));
            }
        }
        chunks.iter_mut().for_each(|it| it.sort_unstable_by_key(|it| it.sequence));
        chunks
    }

    /// Checks that storing `document` as `chunks` chunks stays within the account's quota (`account_chunks_max`) and
    /// the node-wide limit, which is sixteen times that quota. Returns the most chunks that it may have.
    ///
    /// # Errors
    /// [`PatternError::DocumentsFull`].
    pub fn check_document_quota(
        &self,
        document: &DocumentId,
        chunks: usize,
        account_chunks_max: usize,
    ) -> Result<usize, PatternError> {
        let replaced = self
            .document_chunks_of_account(&document.account)
            .filter(|(it, _)| it.name == document.name)
            .count();
        let account_used = self.account_chunks.get(&document.account).map_or(0, |it| it - replaced);
        let total_used = self.account_chunks.values().sum::<usize>() - replaced;
        let free = account_chunks_max
            .saturating_sub(account_used)
            .min(account_chunks_max.saturating_mul(FULL_ACCOUNTS_MAX).saturating_sub(total_used));
        if chunks > free {
            Err(PatternError::DocumentsFull { free, max: account_chunks_max })
        } else {
            Ok(free)
        }
    }

    /// Computes statistics at `now_ms`.
    pub fn stats(&self, now_ms: i64) -> PatternMemoryStats {
        // Chunks are left out, or the statistics would show other accounts' uploads.
        let visible = self.indexes.iter().filter_map(|(id, index)| {
            let count = index.patterns().filter(|it| it.document.is_none()).count();
            (count > 0 || index.is_empty()).then_some((id, index, count))
        });
        let visible: Vec<_> = visible.collect();
        let mut stats = PatternMemoryStats {
            usage: self.usage,
            source_count: self.source_count,
            limits: self.limits,
            embedders: visible.iter().map(|(id, _, count)| (Arc::clone(id), *count)).collect(),
            index_bytes: visible
                .iter()
                .map(|(_, it, count)| it.memory_bytes() * *count as u64 / it.len().max(1) as u64)
                .sum(),
            elevated: 0,
            pinned: 0,
            candidates: 0,
        };
        for pattern in self.patterns() {
            stats.elevated += usize::from(pattern.elevation.is_some());
            stats.pinned += usize::from(pattern.is_pinned);
            stats.candidates += usize::from(pattern.can_be_proposed_to_consensus(now_ms));
        }
        stats
    }
}

/// Statistics of pattern memory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PatternMemoryStats {
    /// Total count and size of the patterns.
    pub usage: PatternCountAndSize,
    /// Number of distinct clients and agents that submitted patterns.
    pub source_count: usize,
    /// Capacity limits.
    pub limits: PatternLimits,
    /// Number of patterns per embedder.
    pub embedders: Vec<(Arc<EmbedderId>, usize)>,
    /// Memory used by the vectors and their int8 copies, in bytes.
    pub index_bytes: u64,
    /// Number of patterns that consensus has accepted (elevated).
    pub elevated: usize,
    /// Number of pinned patterns.
    pub pinned: usize,
    /// Number of patterns that currently qualify to be proposed to consensus.
    pub candidates: usize,
}
