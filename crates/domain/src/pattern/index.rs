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
use crate::pattern::quantise::{HEAD, RowQuantizationParams, quantize_row, simd_padded_dimension};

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
    block: Arc<SegmentVectors>,
    patterns: Arc<Vec<Arc<Pattern>>>,
}

/// Embedding vectors of one segment of the index, as `f32` and quantized to int8.
#[derive(Clone, Debug, Default)]
struct SegmentVectors {
    units: Vec<f32>,
    codes: Vec<i8>,
    /// The first [`HEAD`] int8 components of every vector, stored contiguously so that a near-duplicate search can scan
    /// them quickly.
    heads: Vec<i8>,
    scales: Vec<RowQuantizationParams>,
}

/// A row removed from an index.
#[derive(Debug)]
pub struct RemovedIndexRow {
    /// Pattern that the removed row held.
    pub pattern: Arc<Pattern>,
    /// L2-normalized embedding of the removed pattern.
    pub unit: Arc<[f32]>,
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
        let row = 4 * self.dimension + width + width.min(HEAD) + size_of::<RowQuantizationParams>();
        self.len as u64 * row as u64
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
        self.segments.get(row / SEGMENT_ROWS)?.block.units.get(start..start + self.dimension)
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
        let block = Arc::make_mut(&mut segment.block);
        let start = block.codes.len();
        let mark = quantize_row(unit_vector, &mut block.codes);
        let row = &block.codes[start..];
        block.heads.extend_from_slice(&row[..row.len().min(HEAD)]);
        block.units.extend_from_slice(unit_vector);
        block.scales.push(mark);
        Arc::make_mut(&mut segment.patterns).push(pattern);
        self.len += 1;
        Some(self.len - 1)
    }

    /// Replaces the pattern in a row, keeping the vector. Returns the old pattern.
    pub fn replace(&mut self, row: usize, pattern: Arc<Pattern>) -> Option<Arc<Pattern>> {
        let segment = self.segments.get_mut(row / SEGMENT_ROWS)?;
        let place = Arc::make_mut(&mut segment.patterns).get_mut(row % SEGMENT_ROWS)?;
        Some(std::mem::replace(place, pattern))
    }

    /// Removes a row and moves the last row into its place.
    pub fn swap_remove(&mut self, row: usize) -> Option<RemovedIndexRow> {
        let pattern = Arc::clone(self.pattern(row)?);
        let unit: Arc<[f32]> = self.unit_vector(row)?.into();
        let last = self.len - 1;
        let moved = self.take_last()?;
        if row != last {
            let segment = self.segments.get_mut(row / SEGMENT_ROWS)?;
            Arc::make_mut(&mut segment.block).overwrite_row(row % SEGMENT_ROWS, &moved);
            self.replace(row, Arc::clone(&moved.pattern));
        }
        self.len = last;
        Some(RemovedIndexRow { pattern, unit, moved: (row != last).then_some(moved.pattern) })
    }

    fn take_last(&mut self) -> Option<OwnedVectorIndexEntry> {
        let segment = self.segments.last_mut()?;
        let block = Arc::make_mut(&mut segment.block);
        let mark = block.scales.pop()?;
        let row = block.scales.len();
        let units = block.units.split_off(row * self.dimension);
        let codes = block.codes.split_off(row * simd_padded_dimension(self.dimension));
        block.heads.truncate(row * simd_padded_dimension(self.dimension).min(HEAD));
        let pattern = Arc::make_mut(&mut segment.patterns).pop()?;
        if row == 0 {
            self.segments.pop();
        }
        Some(OwnedVectorIndexEntry { pattern, units, codes, mark })
    }
}

/// One entry taken out of the vector index: a pattern with its normalized and its quantized vector.
#[derive(Debug)]
struct OwnedVectorIndexEntry {
    pattern: Arc<Pattern>,
    units: Vec<f32>,
    codes: Vec<i8>,
    mark: RowQuantizationParams,
}

impl SegmentVectors {
    fn overwrite_row(&mut self, row: usize, entry: &OwnedVectorIndexEntry) {
        let (units, codes) = (entry.units.len(), entry.codes.len());
        self.units[row * units..(row + 1) * units].copy_from_slice(&entry.units);
        self.codes[row * codes..(row + 1) * codes].copy_from_slice(&entry.codes);
        let head = codes.min(HEAD);
        self.heads[row * head..(row + 1) * head].copy_from_slice(&entry.codes[..head]);
        self.scales[row] = entry.mark;
    }
}

#[cfg(test)]
pub(crate) mod tests;
