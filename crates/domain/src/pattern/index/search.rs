//! Exact top-k search: an int8 scan with error bounds, then rescoring at full precision.

use std::cmp::Ordering;
use std::collections::BinaryHeap;
use std::sync::Arc;

use super::{SEGMENT_ROWS, SegmentVectors, VectorIndex, VectorIndexSegment};
use crate::pattern::quantise::{
    PREFIX_LEN, QuantizedQuery, ROUNDING_ERROR_MAX, dot, quantized_dot, simd_padded_dimension,
};
use crate::pattern::{NEAR_DUPLICATE_SIMILARITY_MIN, Pattern};

/// Number of candidates at which a search prunes its candidate list. Without pruning, the list could grow to all rows
/// if they arrive in order of rising similarity.
const PRUNE_THRESHOLD: usize = 4096;

/// Parameters of a nearest-neighbour search.
#[derive(Clone, Copy)]
pub struct VectorSearchParams<'a> {
    /// Query as a unit vector. Shape: `[dimension]`.
    pub query: &'a [f32],
    /// Maximum number of results.
    pub limit: usize,
    /// Minimum cosine similarity.
    pub similarity_min: f32,
    /// Filter predicate, called only for rows that may be similar enough.
    pub filter: &'a dyn Fn(&Pattern) -> bool,
}

impl VectorSearchParams<'_> {
    /// Keeps the top `limit` hits that reach the minimum similarity, nearest first, with ties ordered by id.
    pub(crate) fn top_hits(&self, mut hits: Vec<SearchHit>) -> Vec<SearchHit> {
        hits.retain(|hit| hit.similarity >= self.similarity_min);
        hits.sort_unstable_by(|a, b| {
            b.similarity.total_cmp(&a.similarity).then_with(|| a.pattern.id.cmp(&b.pattern.id))
        });
        hits.truncate(self.limit);
        hits
    }
}

impl std::fmt::Debug for VectorSearchParams<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (limit, similarity_min) = (self.limit, self.similarity_min);
        f.debug_struct("VectorSearchParams")
            .field("limit", &limit)
            .field("similarity_min", &similarity_min)
            .finish_non_exhaustive()
    }
}

/// A search result.
#[derive(Clone, Debug)]
pub struct SearchHit {
    /// The stored pattern that matched the query.
    pub pattern: Arc<Pattern>,
    /// Row in the index.
    pub row: usize,
    /// Cosine similarity, -1 to 1.
    pub similarity: f32,
}

/// A vector index row that may be among the best matches of a similarity search.
struct SearchCandidate {
    row: usize,
    /// Upper bound on the row's cosine similarity to the query, allowing for quantization error.
    upper_bound: f32,
}

/// An `f32` with a reversed total order, which turns a `BinaryHeap` into a min-heap.
#[derive(PartialEq)]
struct ReverseOrdF32(f32);

impl Eq for ReverseOrdF32 {}

impl PartialOrd for ReverseOrdF32 {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ReverseOrdF32 {
    /// Compares in reverse order, so that `BinaryHeap` acts as a min-heap of the top results.
    fn cmp(&self, other: &Self) -> Ordering {
        other.0.total_cmp(&self.0)
    }
}

impl VectorIndex {
    /// Finds the nearest patterns, nearest first, with ties ordered by id. Empty if the query has the wrong dimension.
    pub fn search(&self, params: &VectorSearchParams<'_>) -> Vec<SearchHit> {
        if params.query.len() != self.dimension || params.limit == 0 {
            return Vec::new();
        }
        let query = QuantizedQuery::new(params.query);
        let arch = pulp::Arch::new();
        let mut candidates = TopKCandidates::new(params);
        let mut products = [0_i32; SEGMENT_ROWS];
        for (segment_index, segment) in self.segments.iter().enumerate() {
            let products = &mut products[..segment.vectors.row_params.len()];
            arch.dispatch(|| segment.vectors.row_dot_products(&query, self.dimension, products));
            candidates.scan_segment(&query, segment, segment_index * SEGMENT_ROWS, products);
        }
        let mut hits = candidates.into_hits(self);
        self.rescore(&mut hits, params.query);
        params.top_hits(hits)
    }

    /// Computes each hit's exact cosine similarity to `query`.
    fn rescore(&self, hits: &mut [SearchHit], query: &[f32]) {
        pulp::Arch::new().dispatch(|| {
            for hit in hits {
                if let Some(unit_vector) = self.unit_vector(hit.row) {
                    hit.similarity = dot(unit_vector, query).clamp(-1.0, 1.0);
                }
            }
        });
    }

    /// Finds the [near-duplicates](NEAR_DUPLICATE_SIMILARITY_MIN) of a vector, nearest first, with ties ordered by id.
    ///
    /// Scans only a prefix of each row and rescores the few whose prefix is close, in a fraction of the time of a full
    /// search.
    pub fn find_near_duplicates(&self, unit_vector: &[f32], limit: usize) -> Vec<SearchHit> {
        if unit_vector.len() != self.dimension {
            return Vec::new();
        }
        let params = VectorSearchParams {
            query: unit_vector,
            limit,
            similarity_min: NEAR_DUPLICATE_SIMILARITY_MIN,
            filter: &|_| true,
        };
        let query = QuantizedQuery::new(unit_vector);
        // Euclidean distance between unit vectors with this cosine, plus a rounding margin.
        let distance = libm::sqrtf(2.0 - 2.0 * NEAR_DUPLICATE_SIMILARITY_MIN) + ROUNDING_ERROR_MAX;
        let arch = pulp::Arch::new();
        let mut products = [0_i32; SEGMENT_ROWS];
        let mut best: Vec<SearchHit> = Vec::new();
        for (segment_index, segment) in self.segments.iter().enumerate() {
            let vectors = &segment.vectors;
            let products = &mut products[..vectors.row_params.len()];
            arch.dispatch(|| vectors.prefix_dot_products(&query, products));
            let rows =
                products.iter().zip(&vectors.row_params).zip(segment.patterns.iter()).enumerate();
            let candidates = rows.filter(|(_, ((prefix_dot, row_params), pattern))| {
                // Skip private document chunks: one that displaced another result would leak its existence.
                query.row_may_be_within_distance(distance, **prefix_dot, row_params)
                    && pattern.document.is_none()
            });
            best.extend(candidates.map(|(offset, (_, pattern))| {
                let (pattern, row) = (Arc::clone(pattern), segment_index * SEGMENT_ROWS + offset);
                SearchHit { pattern, row, similarity: 0.0 }
            }));
            if best.len() > limit {
                self.rescore(&mut best, unit_vector);
                best = params.top_hits(best);
            }
        }
        self.rescore(&mut best, unit_vector);
        params.top_hits(best)
    }

    /// Selects from `candidates` the [near-duplicates](NEAR_DUPLICATE_SIMILARITY_MIN) of the pattern in `row`, nearest first.
    pub fn near_duplicates_among(&self, row: usize, candidates: &[SearchHit]) -> Vec<SearchHit> {
        let Some(unit_vector) = self.unit_vector(row) else { return Vec::new() };
        let mut others: Vec<SearchHit> =
            candidates.iter().filter(|hit| hit.row != row).cloned().collect();
        self.rescore(&mut others, unit_vector);
        let limit = others.len();
        VectorSearchParams {
            query: unit_vector,
            limit,
            similarity_min: NEAR_DUPLICATE_SIMILARITY_MIN,
            filter: &|_| true,
        }
        .top_hits(others)
    }
}

impl SegmentVectors {
    #[inline(always)]
    fn row_dot_products(&self, query: &QuantizedQuery, dimension: usize, products: &mut [i32]) {
        interleaved_dot_products(
            &self.codes,
            &query.codes,
            simd_padded_dimension(dimension),
            products,
        );
    }

    /// Dot products of the query with the first [`PREFIX_LEN`] int8 components of each row.
    #[inline(always)]
    fn prefix_dot_products(&self, query: &QuantizedQuery, products: &mut [i32]) {
        let prefix = &query.codes[..query.codes.len().min(PREFIX_LEN)];
        match prefix.first_chunk::<PREFIX_LEN>() {
            // Specialized: with a constant row length the compiled loop takes a third of the time.
            Some(prefix) => fixed_width_dot_products(&self.prefixes, prefix, products),
            None => interleaved_dot_products(&self.prefixes, prefix, prefix.len(), products),
        }
    }
}

/// Dot products of the query with int8 rows of fixed length [`PREFIX_LEN`].
#[inline(always)]
fn fixed_width_dot_products(
    quantized_rows: &[i8],
    query: &[i16; PREFIX_LEN],
    products: &mut [i32],
) {
    let (rows, _) = quantized_rows.as_chunks::<PREFIX_LEN>();
    for (product, row) in products.iter_mut().zip(rows) {
        *product = quantized_dot(row, query);
    }
}

/// Dot products of the query with int8 rows of length `width`.
///
/// Interleaves four distant rows, so that a memory stall at a page boundary in one row overlaps with work on the
/// others.
#[inline(always)]
fn interleaved_dot_products(
    quantized_rows: &[i8],
    query: &[i16],
    width: usize,
    products: &mut [i32],
) {
    let quarter = products.len() / 4;
    let (quarters, rest) = products.split_at_mut(4 * quarter);
    let (first, second) = quarters.split_at_mut(2 * quarter);
    let (first, second) = (first.split_at_mut(quarter), second.split_at_mut(quarter));
    let rows = |part: usize| quantized_rows[part * quarter * width..].chunks_exact(width);
    let outputs = first.0.iter_mut().zip(first.1).zip(second.0.iter_mut().zip(second.1));
    let inputs = rows(0).zip(rows(1)).zip(rows(2).zip(rows(3)));
    for (((a, b), (c, d)), ((row_a, row_b), (row_c, row_d))) in outputs.zip(inputs) {
        *a = quantized_dot(row_a, query);
        *b = quantized_dot(row_b, query);
        *c = quantized_dot(row_c, query);
        *d = quantized_dot(row_d, query);
    }
    for (product, row) in rest.iter_mut().zip(rows(4)) {
        *product = quantized_dot(row, query);
    }
}

/// Rows seen so far in a similarity search that may still be among its top k results.
struct TopKCandidates<'a> {
    params: &'a VectorSearchParams<'a>,
    candidates: Vec<SearchCandidate>,
    /// Lower bounds on the similarities of the current top results.
    lower_bounds: BinaryHeap<ReverseOrdF32>,
    /// Length of the candidate list above which rows that can no longer reach the top k are removed.
    prune_at: usize,
}

impl<'a> TopKCandidates<'a> {
    fn new(params: &'a VectorSearchParams<'a>) -> Self {
        let lower_bounds = BinaryHeap::with_capacity(params.limit + 1);
        Self { params, candidates: Vec::new(), lower_bounds, prune_at: PRUNE_THRESHOLD }
    }

    /// Returns the similarity below which a row cannot enter the top k results: the search's minimum similarity, or the
    /// k-th highest lower bound seen so far if that is higher.
    fn similarity_threshold(&self) -> f32 {
        let is_full = self.lower_bounds.len() == self.params.limit;
        let lowest = self.lower_bounds.peek().filter(|_| is_full).map(|lowest| lowest.0);
        lowest.map_or(self.params.similarity_min, |lowest| lowest.max(self.params.similarity_min))
    }

    fn scan_segment(
        &mut self,
        query: &QuantizedQuery,
        segment: &VectorIndexSegment,
        first_row: usize,
        products: &[i32],
    ) {
        let mut threshold = self.similarity_threshold();
        for (offset, (integer_dot, row_params)) in
            products.iter().zip(&segment.vectors.row_params).enumerate()
        {
            let (product, error_bound) = (
                query.dequantize_dot_product(*integer_dot, row_params),
                query.error_bound(row_params),
            );
            if product + error_bound < threshold {
                continue;
            }
            let Some(pattern) = segment.patterns.get(offset) else { continue };
            if !(self.params.filter)(pattern) {
                continue;
            }
            self.candidates.push(SearchCandidate {
                row: first_row + offset,
                upper_bound: product + error_bound,
            });
            self.lower_bounds.push(ReverseOrdF32(product - error_bound));
            if self.lower_bounds.len() > self.params.limit {
                self.lower_bounds.pop();
            }
            threshold = self.similarity_threshold();
            if self.candidates.len() > self.prune_at {
                self.candidates.retain(|candidate| candidate.upper_bound >= threshold);
                // Back off if pruning removed little, so that it does not run after every row.
                self.prune_at = PRUNE_THRESHOLD.max(2 * self.candidates.len());
            }
        }
    }

    fn into_hits(self, index: &VectorIndex) -> Vec<SearchHit> {
        let threshold = self.similarity_threshold();
        let remaining =
            self.candidates.into_iter().filter(|candidate| candidate.upper_bound >= threshold);
        let to_hit = |SearchCandidate { row, .. }: SearchCandidate| {
            let pattern = Arc::clone(index.pattern(row)?);
            Some(SearchHit { pattern, row, similarity: 0.0 })
        };
        remaining.filter_map(to_hit).collect()
    }
}
