//! Finds the patterns nearest to a vector, exactly.
//!
//! Vectors lie one behind another, each also in a byte a number (`quantise`). A search reads
//! the bytes of all of them, keeps those that can be among the best as the bound on the error says,
//! and compares these in full. So the answer is that of a plain scan, with a quarter of the memory
//! read. What is equally near comes in the order of ids, so that an answer depends on nothing else.
//!
//! Rows are held in segments that copies of an index share: a copy costs a pointer a segment, and
//! changing one row copies its segment if somebody still reads it. Readers have a copy and are never
//! waited for. A removed row is overwritten by the last one, and nothing of it is left.

mod search;

use std::sync::Arc;

use crate::pattern::Pattern;
pub use crate::pattern::index::search::{Hit, Search};
use crate::pattern::quantise::{HEAD, RowScale, encode, width};

/// Rows of a segment: two megabytes at 384 dimensions, which are copied in less than half a millisecond,
/// and long enough for the memory to be read ahead. Tests cross from one to the next more often.
const SEGMENT_ROWS: usize = if cfg!(test) { 64 } else { 1024 };

/// The patterns of one embedder. Cheap to clone.
#[derive(Clone, Debug)]
pub struct VectorIndex {
    dimension: usize,
    segments: Vec<IndexSegment>,
    len: usize,
}

/// Numbers and patterns change at different times, so that neither is copied for the other.
#[derive(Clone, Debug, Default)]
struct IndexSegment {
    block: Arc<IndexBlock>,
    patterns: Arc<Vec<Arc<Pattern>>>,
}

/// The numbers of a segment.
#[derive(Clone, Debug, Default)]
struct IndexBlock {
    units: Vec<f32>,
    codes: Vec<i8>,
    /// The first [`HEAD`] codes of each row once more, so that they are read one behind another.
    heads: Vec<i8>,
    marks: Vec<RowScale>,
}

/// What was taken out of an index.
#[derive(Debug)]
pub struct RemovedRows {
    /// The pattern.
    pub pattern: Arc<Pattern>,
    /// Its vector.
    pub unit: Arc<[f32]>,
    /// The pattern that has its row now, if it was not the last.
    pub moved: Option<Arc<Pattern>>,
}

impl VectorIndex {
    /// An index of vectors of this dimension.
    pub fn new(dimension: usize) -> Self {
        Self { dimension, segments: Vec::new(), len: 0 }
    }

    /// How many patterns it has.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether it has none.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Numbers of each vector.
    pub fn dimension(&self) -> usize {
        self.dimension
    }

    /// Bytes that the vectors and their codes take.
    pub fn bytes(&self) -> u64 {
        let width = width(self.dimension);
        let row = 4 * self.dimension + width + width.min(HEAD) + size_of::<RowScale>();
        self.len as u64 * row as u64
    }

    /// Every pattern, row by row.
    pub fn patterns(&self) -> impl Iterator<Item = &Arc<Pattern>> {
        self.segments.iter().flat_map(|segment| segment.patterns.iter())
    }

    /// The pattern in a row.
    pub fn pattern(&self, row: usize) -> Option<&Arc<Pattern>> {
        self.segments.get(row / SEGMENT_ROWS)?.patterns.get(row % SEGMENT_ROWS)
    }

    /// The vector in a row.
    pub fn unit(&self, row: usize) -> Option<&[f32]> {
        let start = (row % SEGMENT_ROWS) * self.dimension;
        self.segments.get(row / SEGMENT_ROWS)?.block.units.get(start..start + self.dimension)
    }

    /// Adds a pattern at a vector of length 1; tells its row. A vector of another dimension is not
    /// taken.
    pub fn push(&mut self, pattern: Arc<Pattern>, unit: &[f32]) -> Option<usize> {
        if unit.len() != self.dimension {
            return None;
        }
        if self.len.is_multiple_of(SEGMENT_ROWS) {
            self.segments.push(IndexSegment::default());
        }
        let segment = self.segments.last_mut()?;
        let block = Arc::make_mut(&mut segment.block);
        let start = block.codes.len();
        let mark = encode(unit, &mut block.codes);
        let row = &block.codes[start..];
        block.heads.extend_from_slice(&row[..row.len().min(HEAD)]);
        block.units.extend_from_slice(unit);
        block.marks.push(mark);
        Arc::make_mut(&mut segment.patterns).push(pattern);
        self.len += 1;
        Some(self.len - 1)
    }

    /// Puts a pattern in the place of the one in a row, at the same vector.
    pub fn replace(&mut self, row: usize, pattern: Arc<Pattern>) -> Option<Arc<Pattern>> {
        let segment = self.segments.get_mut(row / SEGMENT_ROWS)?;
        let place = Arc::make_mut(&mut segment.patterns).get_mut(row % SEGMENT_ROWS)?;
        Some(std::mem::replace(place, pattern))
    }

    /// Takes a row out; the last one takes its place.
    pub fn swap_remove(&mut self, row: usize) -> Option<RemovedRows> {
        let pattern = Arc::clone(self.pattern(row)?);
        let unit: Arc<[f32]> = self.unit(row)?.into();
        let last = self.len - 1;
        let moved = self.take_last()?;
        if row != last {
            let segment = self.segments.get_mut(row / SEGMENT_ROWS)?;
            Arc::make_mut(&mut segment.block).overwrite(row % SEGMENT_ROWS, &moved);
            self.replace(row, Arc::clone(&moved.pattern));
        }
        self.len = last;
        Some(RemovedRows { pattern, unit, moved: (row != last).then_some(moved.pattern) })
    }

    fn take_last(&mut self) -> Option<VectorRow> {
        let segment = self.segments.last_mut()?;
        let block = Arc::make_mut(&mut segment.block);
        let mark = block.marks.pop()?;
        let row = block.marks.len();
        let units = block.units.split_off(row * self.dimension);
        let codes = block.codes.split_off(row * width(self.dimension));
        block.heads.truncate(row * width(self.dimension).min(HEAD));
        let pattern = Arc::make_mut(&mut segment.patterns).pop()?;
        if row == 0 {
            self.segments.pop();
        }
        Some(VectorRow { pattern, units, codes, mark })
    }
}

/// One row, taken out.
#[derive(Debug)]
struct VectorRow {
    pattern: Arc<Pattern>,
    units: Vec<f32>,
    codes: Vec<i8>,
    mark: RowScale,
}

impl IndexBlock {
    fn overwrite(&mut self, row: usize, with: &VectorRow) {
        let (units, codes) = (with.units.len(), with.codes.len());
        self.units[row * units..(row + 1) * units].copy_from_slice(&with.units);
        self.codes[row * codes..(row + 1) * codes].copy_from_slice(&with.codes);
        let head = codes.min(HEAD);
        self.heads[row * head..(row + 1) * head].copy_from_slice(&with.codes[..head]);
        self.marks[row] = with.mark;
    }
}

#[cfg(test)]
pub(crate) mod tests;
