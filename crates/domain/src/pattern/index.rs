//! Exact nearest-neighbour search over pattern embeddings.
//!
//! Vectors are stored contiguously, with an int8 copy (`quantise`). A search scans the int8 codes, keeps the rows that
//! the error bound cannot exclude from the top results, and rescores those at full precision. The result equals that of
//! a brute-force scan, with a quarter of the memory traffic. Ties are ordered by id, so results are deterministic.
//!
//! Rows are stored in copy-on-write segments: cloning an index costs a pointer per segment, and changing a row copies
//! its segment if a reader still shares it. Readers hold snapshots and never block the writer. Removal swaps in the
//! last row and leaves no tombstone.

mod search;

use std::sync::Arc;

use crate::pattern::Pattern;
pub use crate::pattern::index::search::{SearchHit, VectorSearchParams};
use crate::pattern::quantise::{
    PREFIX_LEN, RowQuantizationParams, quantize_row, simd_padded_dimension,
};

/// Number of vectors per segment of the index. A segment (2 MB at 384 dimensions) is small enough to copy quickly on a
/// write, and large enough to scan efficiently. Smaller in tests, so that they cross segment boundaries.
const SEGMENT_ROWS: usize = if cfg!(test) { 64 } else { 1024 };

/// Similarity search index over the patterns (stored texts) embedded by one embedding model. Cheap to clone.
#[derive(Clone, Debug)]
pub struct VectorIndex {
    dimension: usize,
    segments: Vec<VectorIndexSegment>,
    len: usize,
}

/// A fixed-size group of index rows. Vectors and metadata change at different times, so each has its own copy-on-write
/// `Arc`.
#[derive(Clone, Debug, Default)]
struct VectorIndexSegment {
    vectors: Arc<SegmentVectors>,
    patterns: Arc<Vec<Arc<Pattern>>>,
}

/// Embedding vectors of one segment of the index, as `f32` and quantized to int8.
#[derive(Clone, Debug, Default)]
struct SegmentVectors {
    unit_vectors: Vec<f32>,
    codes: Vec<i8>,
    /// The first [`PREFIX_LEN`] int8 components of every vector, stored contiguously so that a near-duplicate search can scan
    /// them quickly.
    prefixes: Vec<i8>,
    row_params: Vec<RowQuantizationParams>,
}

/// A row removed from an index.
#[derive(Debug)]
pub struct RemovedIndexRow {
    /// Pattern that the removed row held.
    pub pattern: Arc<Pattern>,
    /// L2-normalized embedding of the removed pattern.
    pub unit_vector: Arc<[f32]>,
    /// The pattern that was moved from the last row to fill the gap; `None` if the removed row was the last.
    pub moved: Option<Arc<Pattern>>,
}

impl VectorIndex {
    /// Creates an empty index for vectors of this dimension.
    pub fn new(dimension: usize) -> Self {
        Self { dimension, segments: Vec::new(), len: 0 }
    }

    /// Number of patterns.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the index is empty.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Dimension of the vectors.
    pub fn dimension(&self) -> usize {
        self.dimension
    }

    /// Memory used by the vectors and their int8 copies, in bytes.
    pub fn memory_bytes(&self) -> u64 {
        let width = simd_padded_dimension(self.dimension);
        let row_bytes =
            4 * self.dimension + width + width.min(PREFIX_LEN) + size_of::<RowQuantizationParams>();
        self.len as u64 * row_bytes as u64
    }

    /// Iterates over all patterns in the index, in row order.
    pub fn patterns(&self) -> impl Iterator<Item = &Arc<Pattern>> {
        self.segments.iter().flat_map(|segment| segment.patterns.iter())
    }

    /// Returns the pattern at position `row` of the vector index.
    pub fn pattern(&self, row: usize) -> Option<&Arc<Pattern>> {
        self.segments.get(row / SEGMENT_ROWS)?.patterns.get(row % SEGMENT_ROWS)
    }

    /// Returns the L2-normalized embedding at position `row` of the index.
    pub fn unit_vector(&self, row: usize) -> Option<&[f32]> {
        let start = (row % SEGMENT_ROWS) * self.dimension;
        self.segments
            .get(row / SEGMENT_ROWS)?
            .vectors
            .unit_vectors
            .get(start..start + self.dimension)
    }

    /// Appends a pattern with its unit vector and returns its row; `None` if the dimension is wrong.
    pub fn push(&mut self, pattern: Arc<Pattern>, unit_vector: &[f32]) -> Option<usize> {
        if unit_vector.len() != self.dimension {
            return None;
        }
        if self.len.is_multiple_of(SEGMENT_ROWS) {
            self.segments.push(VectorIndexSegment::default());
        }
        let segment = self.segments.last_mut()?;
        let vectors = Arc::make_mut(&mut segment.vectors);
        let start = vectors.codes.len();
        let params = quantize_row(unit_vector, &mut vectors.codes);
        let row = &vectors.codes[start..];
        vectors.prefixes.extend_from_slice(&row[..row.len().min(PREFIX_LEN)]);
        vectors.unit_vectors.extend_from_slice(unit_vector);
        vectors.row_params.push(params);
        Arc::make_mut(&mut segment.patterns).push(pattern);
        self.len += 1;
        Some(self.len - 1)
    }

    /// Replaces the pattern in a row, keeping the vector. Returns the old pattern.
    pub fn replace(&mut self, row: usize, pattern: Arc<Pattern>) -> Option<Arc<Pattern>> {
        let segment = self.segments.get_mut(row / SEGMENT_ROWS)?;
        let slot = Arc::make_mut(&mut segment.patterns).get_mut(row % SEGMENT_ROWS)?;
        Some(std::mem::replace(slot, pattern))
    }

    /// Removes a row and moves the last row into its place.
    pub fn swap_remove(&mut self, row: usize) -> Option<RemovedIndexRow> {
        let pattern = Arc::clone(self.pattern(row)?);
        let unit_vector: Arc<[f32]> = self.unit_vector(row)?.into();
        let last = self.len - 1;
        let moved = self.take_last()?;
        if row != last {
            let segment = self.segments.get_mut(row / SEGMENT_ROWS)?;
            Arc::make_mut(&mut segment.vectors).overwrite_row(row % SEGMENT_ROWS, &moved);
            self.replace(row, Arc::clone(&moved.pattern));
        }
        self.len = last;
        Some(RemovedIndexRow {
            pattern,
            unit_vector,
            moved: (row != last).then_some(moved.pattern),
        })
    }

    fn take_last(&mut self) -> Option<OwnedVectorIndexEntry> {
        let segment = self.segments.last_mut()?;
        let vectors = Arc::make_mut(&mut segment.vectors);
        let params = vectors.row_params.pop()?;
        let row = vectors.row_params.len();
        let unit_vector = vectors.unit_vectors.split_off(row * self.dimension);
        let codes = vectors.codes.split_off(row * simd_padded_dimension(self.dimension));
        vectors.prefixes.truncate(row * simd_padded_dimension(self.dimension).min(PREFIX_LEN));
        let pattern = Arc::make_mut(&mut segment.patterns).pop()?;
        if row == 0 {
            self.segments.pop();
        }
        Some(OwnedVectorIndexEntry { pattern, unit_vector, codes, params })
    }
}

/// One entry taken out of the vector index: a pattern with its normalized and its quantized vector.
#[derive(Debug)]
struct OwnedVectorIndexEntry {
    pattern: Arc<Pattern>,
    unit_vector: Vec<f32>,
    codes: Vec<i8>,
    params: RowQuantizationParams,
}

impl SegmentVectors {
    fn overwrite_row(&mut self, row: usize, entry: &OwnedVectorIndexEntry) {
        let (dimension, width) = (entry.unit_vector.len(), entry.codes.len());
        self.unit_vectors[row * dimension..(row + 1) * dimension]
            .copy_from_slice(&entry.unit_vector);
        self.codes[row * width..(row + 1) * width].copy_from_slice(&entry.codes);
        let prefix_len = width.min(PREFIX_LEN);
        self.prefixes[row * prefix_len..(row + 1) * prefix_len]
            .copy_from_slice(&entry.codes[..prefix_len]);
        self.row_params[row] = entry.params;
    }
}

#[cfg(test)]
pub(crate) mod tests;
