//! In-memory pattern store with similarity search.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bizra_omega::domain::embedding::EmbedderId;
use bizra_omega::domain::pattern::feedback::PatternFeedback;
use bizra_omega::domain::pattern::index::SearchHit;
use bizra_omega::domain::pattern::snapshot::{
    NearDuplicate, QueryTextOrEmbedding, RecallFilter, RecallQuery,
};
use bizra_omega::domain::pattern::table::PatternTable;
use bizra_omega::domain::pattern::{
    PatternEmbedding, PatternError, PatternId, PatternLimits, PatternSubmitterName, PatternTags,
    StorePatternInput,
};
use pyo3::prelude::*;
use pyo3::types::{PyIterator, PyTuple};

use crate::clock::now_ms;
use crate::error::{Error, ExceptionClass, Result, catch_panic_without_gil};

/// In-memory pattern store: texts with caller-supplied embeddings, searched by cosine similarity.
///
/// Holds up to 100,000 patterns and 512 MiB; when full, it evicts the least valuable ones. Embeddings of different
/// dimensions are never compared. The class Node has a persistent pattern store that computes embeddings itself.
#[pyclass(module = "bizra", frozen)]
pub(crate) struct PatternMemory {
    submitter: PatternSubmitterName,
    inner: Mutex<PatternMemoryState>,
}

struct PatternMemoryState {
    table: PatternTable,
    /// Text of each stored pattern, by id.
    contents: HashMap<PatternId, Arc<str>>,
}

impl PatternMemory {
    /// Locks the state of the pattern memory. Call only without the GIL, so that the lock holder never waits for the GIL.
    fn lock(&self) -> MutexGuard<'_, PatternMemoryState> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PatternMemoryState {
    /// Clears the pattern store's queue of unsaved changes. This store is in memory only, so nothing is written.
    fn mark_pending_writes_persisted(&mut self) {
        let (_, revision) = self.table.take_pending_writes();
        self.table.commit(revision);
    }
}

#[pymethods]
impl PatternMemory {
    /// Creates an empty pattern store. ``node_id`` is recorded as the submitter of its patterns: 1 to 128 letters,
    /// digits and ``. _ : -``.
    #[new]
    fn new(node_id: &str) -> Result<Self> {
        let submitter =
            PatternSubmitterName::new(node_id).map_err(|error| pattern_error(&error))?;
        let table = PatternTable::new(PatternLimits::default());
        Ok(Self {
            submitter,
            inner: Mutex::new(PatternMemoryState { table, contents: HashMap::new() }),
        })
    }

    /// Stores a text and returns its pattern id, ``pat_`` and 32 hex digits.
    ///
    /// The text is 1 byte to 32 KiB, the embedding 1 to 4,096 finite numbers that are not all zero. The same text with
    /// the same tags is the same pattern; any other text is a separate pattern, however similar. Raises InvalidInput,
    /// or Unavailable if the store is full and nothing can be evicted.
    #[pyo3(signature = (content, embedding, tags=None))]
    fn learn(
        &self,
        py: Python<'_>,
        content: String,
        embedding: Vec<f64>,
        tags: Option<Vec<String>>,
    ) -> Result<String> {
        catch_panic_without_gil(py, || {
            let tags = PatternTags::new(tags.unwrap_or_default())
                .map_err(|error| pattern_error(&error))?;
            let vector = embedding_from_vector(&embedding)?;
            let new_pattern =
                StorePatternInput::new(&content, tags, self.submitter.clone(), Some(vector));
            let new_pattern = new_pattern.map_err(|error| pattern_error(&error))?;
            let mut inner = self.lock();
            let result = inner.table.insert_or_merge(&new_pattern, now_ms());
            inner.mark_pending_writes_persisted();
            let outcome = result.map_err(|error| pattern_error(&error))?;
            for evicted_id in outcome.evicted {
                inner.contents.remove(&evicted_id);
            }
            let id = outcome.pattern.id;
            inner.contents.entry(id).or_insert_with(|| Arc::clone(new_pattern.content()));
            Ok(id.to_string())
        })
    }

    /// Returns the patterns most similar to an embedding, best first: up to ``limit`` (1 to 100) that have all of the
    /// ``tags`` and a cosine similarity of at least ``min_similarity`` (default 0.5).
    ///
    /// Each result unpacks as (content, confidence, tags).
    #[pyo3(signature = (embedding, limit=5, *, min_similarity=None, tags=None))]
    fn recall(
        &self,
        py: Python<'_>,
        embedding: Vec<f64>,
        limit: usize,
        min_similarity: Option<f64>,
        tags: Option<Vec<String>>,
    ) -> Result<Vec<PatternSearchResult>> {
        catch_panic_without_gil(py, || {
            let tags = PatternTags::new(tags.unwrap_or_default())
                .map_err(|error| pattern_error(&error))?;
            let vector = embedding_from_vector(&embedding)?;
            let query_input = QueryTextOrEmbedding::Embedding(vector.clone());
            let filter = RecallFilter { tags, ..RecallFilter::default() };
            let query = RecallQuery::new(query_input, limit, min_similarity, filter);
            let query = query.map_err(|error| pattern_error(&error))?;
            let now = now_ms();
            let mut inner = self.lock();
            let hits = inner.table.snapshot().find_nearest_patterns(&query, &vector);
            let to_result =
                |(hit, similar): &(SearchHit, Vec<NearDuplicate>)| PatternSearchResult {
                    id: hit.pattern.id.to_string(),
                    similar: similar
                        .iter()
                        .map(|it| (it.id.to_string(), f64::from(it.similarity)))
                        .collect(),
                    content: inner.contents.get(&hit.pattern.id).map_or("", |it| it).to_owned(),
                    similarity: f64::from(hit.similarity),
                    confidence: hit.pattern.confidence_at(now).value(),
                    tags: hit.pattern.tags.iter().map(str::to_owned).collect(),
                };
            let results = hits.iter().map(to_result).collect();
            inner.table.record_uses(hits.iter().map(|(hit, _)| (hit.pattern.id, 1, now)));
            inner.mark_pending_writes_persisted();
            Ok(results)
        })
    }

    /// Records whether a pattern was useful and returns its new confidence, which rises by 0.05 or falls by 0.03.
    /// Raises NotFound for an unknown id.
    #[pyo3(signature = (id, positive=true))]
    fn feedback(&self, py: Python<'_>, id: &str, positive: bool) -> Result<f64> {
        catch_panic_without_gil(py, || {
            let id = parse_pattern_id(id)?;
            let now = now_ms();
            let mut inner = self.lock();
            let result = inner.table.apply_feedback(id, &PatternFeedback::unsigned(positive), now);
            inner.mark_pending_writes_persisted();
            let (pattern, _) = result.map_err(|error| pattern_error(&error))?;
            Ok(pattern.confidence_at(now).value())
        })
    }

    /// Deletes a pattern. Raises NotFound for an unknown id.
    fn forget(&self, py: Python<'_>, id: &str) -> Result<()> {
        catch_panic_without_gil(py, || {
            let id = parse_pattern_id(id)?;
            let mut inner = self.lock();
            let result = inner.table.remove(id);
            inner.mark_pending_writes_persisted();
            result.map_err(|error| pattern_error(&error))?;
            inner.contents.remove(&id);
            Ok(())
        })
    }

    /// Returns the number of patterns.
    fn pattern_count(&self, py: Python<'_>) -> Result<usize> {
        catch_panic_without_gil(py, || Ok(self.lock().contents.len()))
    }

    fn __len__(&self, py: Python<'_>) -> Result<usize> {
        self.pattern_count(py)
    }

    /// Makes the object truthy in Python, even when it holds no patterns.
    fn __bool__(&self) -> bool {
        true
    }

    fn __repr__(&self, py: Python<'_>) -> Result<String> {
        Ok(format!("PatternMemory(count={})", self.pattern_count(py)?))
    }
}

/// Converts a caller's vector to a pattern embedding. The embedding model is unknown, so all vectors of the same
/// dimension are treated as comparable.
fn embedding_from_vector(embedding: &[f64]) -> Result<PatternEmbedding> {
    let embedder = EmbedderId { name: "caller".to_owned(), version: 1, dimension: embedding.len() };
    PatternEmbedding::new(embedder, embedding).map_err(|error| pattern_error(&error))
}

fn parse_pattern_id(text: &str) -> Result<PatternId> {
    PatternId::from_text(text)
        .ok_or_else(|| Error::invalid("a pattern id must be pat_ and 32 hex digits"))
}

fn pattern_error(error: &PatternError) -> Error {
    let class = match error {
        PatternError::NotFound(_) => ExceptionClass::NotFound,
        PatternError::Full { .. } => ExceptionClass::Unavailable,
        _ => ExceptionClass::InvalidInput,
    };
    Error::new(class, error.to_string())
}

/// Result of a pattern search. Unpacks and compares as the triple (content, confidence, tags).
#[pyclass(module = "bizra", frozen, sequence)]
pub(crate) struct PatternSearchResult {
    id: String,
    content: String,
    similarity: f64,
    similar: Vec<(String, f64)>,
    confidence: f64,
    tags: Vec<String>,
}

impl PatternSearchResult {
    fn to_py_tuple<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        (&self.content, self.confidence, &self.tags).into_pyobject(py)
    }
}

#[pymethods]
impl PatternSearchResult {
    /// The id of the pattern, ``pat_`` and 32 hex digits.
    #[getter]
    fn id(&self) -> &str {
        &self.id
    }

    /// Text of the pattern.
    #[getter]
    fn content(&self) -> &str {
        &self.content
    }

    /// Cosine similarity to the query embedding, -1 to 1.
    #[getter]
    fn similarity(&self) -> f64 {
        self.similarity
    }

    /// Near-duplicates of this pattern, as pairs of id and cosine similarity. A near-duplicate has similar wording, but
    /// may have the opposite meaning. Only the best matches of the search are considered, not the whole store.
    #[getter]
    fn similar(&self) -> Vec<(String, f64)> {
        self.similar.clone()
    }

    /// Confidence that the pattern is useful, 0 to 1. Starts at 0.5 and decays towards 0.5 while the pattern is unused.
    #[getter]
    fn confidence(&self) -> f64 {
        self.confidence
    }

    /// Tags of the pattern, sorted.
    #[getter]
    fn tags(&self) -> Vec<String> {
        self.tags.clone()
    }

    fn __len__(&self) -> usize {
        3
    }

    fn __getitem__<'py>(
        &self,
        py: Python<'py>,
        index: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.to_py_tuple(py)?.as_any().get_item(index)
    }

    fn __iter__<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyIterator>> {
        self.to_py_tuple(py)?.try_iter()
    }

    fn __eq__(&self, py: Python<'_>, other: &Bound<'_, PyAny>) -> PyResult<bool> {
        match other.cast::<Self>() {
            Ok(other) => self.to_py_tuple(py)?.eq(other.get().to_py_tuple(py)?),
            Err(_) => self.to_py_tuple(py)?.eq(other),
        }
    }

    fn __repr__(&self) -> String {
        let Self { id, similarity, confidence, .. } = self;
        format!(
            "PatternSearchResult(id='{id}', similarity={similarity:.3}, confidence={confidence:.3})"
        )
    }
}
