//! Tables of patterns (short texts with embeddings, recalled by similarity). Each batch of changes commits atomically
//! with its revision number. A batch that does not follow the latest revision is rejected, so memory and disk cannot
//! silently diverge.
//!
//! Stores from earlier versions also have an unused table `pattern_observations`.

mod repair;

use std::sync::Arc;

use bizra_domain::pattern::table::PendingPatternWrite;
use bizra_domain::pattern::{Pattern, PatternId, PatternPagination, PatternWithContent};
use redb::{
    ReadTransaction, ReadableTable, ReadableTableMetadata, StorageError, TableDefinition,
    WriteTransaction,
};
pub use repair::PatternRepairCounts;

use super::copy::TableCopier;
use super::writer::{WriteOp, WriteOpResult};
use super::{Store, StoreError, missing_table_as_none};

type PatternKey = &'static [u8; 16];

/// Table from the id of a pattern (a text recalled by similarity) to its serialized metadata.
const PATTERNS: TableDefinition<'_, PatternKey, &[u8]> = TableDefinition::new("patterns");
/// Table from pattern id to text. Read only for search results, so stored apart from the frequently updated metadata.
const TEXTS: TableDefinition<'_, PatternKey, &str> = TableDefinition::new("pattern_texts");
/// Pattern id to embedding: little-endian `f32`.
const VECTORS: TableDefinition<'_, PatternKey, &[u8]> = TableDefinition::new("pattern_vectors");
/// Table from sequence number to pattern id, in insertion order.
const ORDER: TableDefinition<'_, u64, PatternKey> = TableDefinition::new("pattern_order");
/// Table that holds the revision number, which increases with each batch of pattern changes.
const STATE: TableDefinition<'_, &str, u64> = TableDefinition::new("pattern_state");
const REVISION_KEY: &str = "revision";

/// Revision and consistency of the pattern tables, as found when loading them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PatternTablesStatus {
    /// Revision number of the last stored batch of pattern changes.
    pub revision: u64,
    /// Whether the tables are consistent: no incomplete patterns and no orphaned rows.
    pub is_consistent: bool,
}

/// Outcome of writing a batch of pattern changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatternWriteOutcome {
    /// The batch is durable.
    Done,
    /// The batch was not written, because its revision number does not directly follow the stored one. Holds the stored
    /// number.
    Conflict(u64),
}

/// Batch of changes to the stored patterns (texts with embeddings), serialized for the writer thread.
#[derive(Debug)]
pub struct PatternWriteBatch {
    rows: Vec<EncodedPatternChange>,
    revision: u64,
    /// Whether the batch adds any pattern.
    pub(super) adds_patterns: bool,
    pub(super) bytes: usize,
}

#[derive(Debug)]
enum EncodedPatternChange {
    Put { id: PatternId, metadata: Vec<u8>, added: Option<(u64, Arc<str>, Vec<u8>)> },
    Remove { id: PatternId, seq: u64 },
}

impl PatternWriteBatch {
    /// Encodes the changes that lead from the previous revision to `revision`.
    ///
    /// # Errors
    /// [`StoreError::Read`] if a pattern cannot be serialized, which is not expected to happen.
    pub fn new(rows: &[PendingPatternWrite], revision: u64) -> Result<Self, StoreError> {
        let adds_patterns = rows.iter().any(|row| matches!(row, PendingPatternWrite::Add { .. }));
        let rows: Vec<_> = rows.iter().map(encode_pattern_write).collect::<Result<_, _>>()?;
        let bytes = rows.iter().map(EncodedPatternChange::size_bytes).sum();
        Ok(Self { rows, revision, adds_patterns, bytes })
    }
}

impl EncodedPatternChange {
    fn size_bytes(&self) -> usize {
        match self {
            Self::Put { metadata, added, .. } => {
                metadata.len()
                    + added.as_ref().map_or(0, |(_, text, embedding)| text.len() + embedding.len())
            }
            Self::Remove { .. } => 0,
        }
    }
}

fn encode_pattern_write(row: &PendingPatternWrite) -> Result<EncodedPatternChange, StoreError> {
    let encode_metadata = |pattern: &Pattern| pattern.to_bytes().map_err(StoreError::Read);
    Ok(match row {
        PendingPatternWrite::Add { pattern, content, unit_vector: embedding } => {
            let embedding = embedding.iter().flat_map(|number| number.to_le_bytes()).collect();
            let added = Some((pattern.sequence, Arc::clone(content), embedding));
            EncodedPatternChange::Put { id: pattern.id, metadata: encode_metadata(pattern)?, added }
        }
        PendingPatternWrite::Update(pattern) => EncodedPatternChange::Put {
            id: pattern.id,
            metadata: encode_metadata(pattern)?,
            added: None,
        },
        PendingPatternWrite::Remove(pattern) => {
            EncodedPatternChange::Remove { id: pattern.id, seq: pattern.sequence }
        }
    })
}

impl Store {
    /// Writes a batch of changes to the stored patterns. Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn write_patterns(
        &self,
        batch: PatternWriteBatch,
    ) -> Result<PatternWriteOutcome, StoreError> {
        match self.submit_write_and_wait(WriteOp::Patterns(batch)).await? {
            WriteOpResult::Patterns(outcome) => Ok(outcome),
            _ => Err(StoreError::Closed),
        }
    }

    /// Repairs the pattern tables: removes orphaned rows and incomplete patterns, and rebuilds missing index entries.
    /// Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn repair_patterns(&self) -> Result<PatternRepairCounts, StoreError> {
        match self.submit_write_and_wait(WriteOp::RepairPatterns).await? {
            WriteOpResult::Repaired(counts) => Ok(counts),
            _ => Err(StoreError::Closed),
        }
    }

    /// Passes every pattern and its embedding to `on_pattern`. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`], also if a stored pattern is corrupt or `on_pattern` fails.
    pub fn load_patterns(
        &self,
        mut on_pattern: impl FnMut(Pattern, &[f32]) -> Result<(), String>,
    ) -> Result<PatternTablesStatus, StoreError> {
        let loaded = self.read(|txn| {
            let revision = read_pattern_table_revision(txn)?;
            let Some(patterns) = missing_table_as_none(txn.open_table(PATTERNS))? else {
                return Ok(Ok(PatternTablesStatus { revision, is_consistent: true }));
            };
            let (vectors, texts) = (txn.open_table(VECTORS)?, txn.open_table(TEXTS)?);
            let (order, count) = (txn.open_table(ORDER)?, patterns.len()?);
            let mut is_consistent = [vectors.len()?, texts.len()?, order.len()?] == [count; 3];
            let mut embedding = Vec::new();
            for entry in patterns.iter()? {
                let (id, metadata) = entry?;
                let pattern = match decode_pattern(metadata.value()) {
                    Ok(pattern) => pattern,
                    Err(error) => return Ok(Err(error)),
                };
                let vector = vectors.get(id.value())?;
                let bytes = vector.as_ref().map_or(&[][..], |vector| vector.value());
                let (components, _) = bytes.as_chunks::<4>();
                embedding.clear();
                embedding.extend(components.iter().map(|number| f32::from_le_bytes(*number)));
                if embedding.len() != pattern.embedder.dimension || pattern.id.0 != *id.value() {
                    is_consistent = false;
                    continue;
                }
                if let Err(error) = on_pattern(pattern, &embedding) {
                    return Ok(Err(StoreError::Read(error)));
                }
            }
            Ok(Ok(PatternTablesStatus { revision, is_consistent }))
        });
        loaded?
    }

    /// Returns the latest revision number of the patterns. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn pattern_revision(&self) -> Result<u64, StoreError> {
        self.read(read_pattern_table_revision)
    }

    /// Looks up a pattern and its text. Chunks of uploaded documents are stored as patterns too, but are private, so
    /// they yield `None`. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`], also if the stored data is corrupt.
    pub fn find_pattern(&self, id: PatternId) -> Result<Option<PatternWithContent>, StoreError> {
        self.read(|txn| read_patterns(txn, [Ok(id)], 1))?.map(|found| found.into_iter().next())
    }

    /// Returns the texts of `ids` in order, with `None` for missing patterns. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn pattern_texts(&self, ids: &[PatternId]) -> Result<Vec<Option<String>>, StoreError> {
        self.read(|txn| {
            let Some(texts) = missing_table_as_none(txn.open_table(TEXTS))? else {
                return Ok(vec![None; ids.len()]);
            };
            let read_text =
                |id: &PatternId| Ok(texts.get(&id.0)?.map(|text| text.value().to_owned()));
            ids.iter().map(read_text).collect()
        })
    }

    /// Lists a page of the patterns, newest first. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Store::find_pattern`].
    pub fn patterns(
        &self,
        page: &PatternPagination,
    ) -> Result<Vec<PatternWithContent>, StoreError> {
        self.read(|txn| {
            let Some(order) = missing_table_as_none(txn.open_table(ORDER))? else {
                return Ok(Ok(Vec::new()));
            };
            let end = match page.after {
                None => u64::MAX,
                Some(after) => match read_patterns(txn, [Ok(after)], 1)? {
                    Ok(found) => match found.first() {
                        Some(found) => found.pattern.sequence,
                        None => return Ok(Ok(Vec::new())),
                    },
                    Err(error) => return Ok(Err(error)),
                },
            };
            let newest = order.range(..end)?.rev();
            read_patterns(txn, newest.map(|entry| Ok(PatternId(*entry?.1.value()))), page.limit)
        })?
    }
}

fn read_pattern_table_revision(txn: &ReadTransaction) -> Result<u64, redb::Error> {
    Ok(match missing_table_as_none(txn.open_table(STATE))? {
        Some(state) => state.get(REVISION_KEY)?.map_or(0, |revision| revision.value()),
        None => 0,
    })
}

fn decode_pattern(bytes: &[u8]) -> Result<Pattern, StoreError> {
    let damaged = |error| StoreError::Read(format!("a stored pattern is damaged: {error}"));
    Pattern::from_bytes(bytes).map_err(damaged)
}

type ReadPatternsResult = Result<Result<Vec<PatternWithContent>, StoreError>, redb::Error>;

/// Reads up to `limit` of the patterns `ids`. Skips ids that do not exist or belong to a private uploaded document.
fn read_patterns(
    txn: &ReadTransaction,
    ids: impl IntoIterator<Item = Result<PatternId, StorageError>>,
    limit: usize,
) -> ReadPatternsResult {
    let Some(patterns) = missing_table_as_none(txn.open_table(PATTERNS))? else {
        return Ok(Ok(Vec::new()));
    };
    let texts = txn.open_table(TEXTS)?;
    let mut found = Vec::new();
    for id in ids {
        if found.len() == limit {
            break;
        }
        let id = id?;
        let (Some(metadata), Some(text)) = (patterns.get(&id.0)?, texts.get(&id.0)?) else {
            continue;
        };
        match decode_pattern(metadata.value()) {
            Ok(pattern) if pattern.document.is_some() => {}
            Ok(pattern) => found.push(PatternWithContent {
                pattern: Arc::new(pattern),
                content: text.value().to_owned(),
            }),
            Err(error) => return Ok(Err(error)),
        }
    }
    Ok(Ok(found))
}

/// Pattern tables, open for writing.
pub(super) struct PatternTables<'t> {
    patterns: redb::Table<'t, PatternKey, &'static [u8]>,
    texts: redb::Table<'t, PatternKey, &'static str>,
    vectors: redb::Table<'t, PatternKey, &'static [u8]>,
    order: redb::Table<'t, u64, PatternKey>,
    state: redb::Table<'t, &'static str, u64>,
}

impl<'t> PatternTables<'t> {
    pub(super) fn open(txn: &'t WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self {
            patterns: txn.open_table(PATTERNS)?,
            texts: txn.open_table(TEXTS)?,
            vectors: txn.open_table(VECTORS)?,
            order: txn.open_table(ORDER)?,
            state: txn.open_table(STATE)?,
        })
    }

    /// Writes a batch of pattern changes, provided that it directly follows the stored revision number.
    pub(super) fn write(
        &mut self,
        batch: &PatternWriteBatch,
    ) -> Result<PatternWriteOutcome, redb::Error> {
        let stored_revision = self.state.get(REVISION_KEY)?.map_or(0, |revision| revision.value());
        if batch.revision != stored_revision + 1 {
            return Ok(PatternWriteOutcome::Conflict(stored_revision));
        }
        for row in &batch.rows {
            match row {
                EncodedPatternChange::Put { id, metadata, added } => {
                    self.patterns.insert(&id.0, metadata.as_slice())?;
                    if let Some((seq, text, embedding)) = added {
                        self.texts.insert(&id.0, &**text)?;
                        self.vectors.insert(&id.0, embedding.as_slice())?;
                        self.order.insert(seq, &id.0)?;
                    }
                }
                EncodedPatternChange::Remove { id, seq } => self.remove(*id, *seq)?,
            }
        }
        self.state.insert(REVISION_KEY, batch.revision)?;
        Ok(PatternWriteOutcome::Done)
    }

    fn remove(&mut self, id: PatternId, sequence_number: u64) -> Result<(), redb::Error> {
        self.patterns.remove(&id.0)?;
        self.texts.remove(&id.0)?;
        self.vectors.remove(&id.0)?;
        self.order.remove(sequence_number)?;
        Ok(())
    }
}

pub(super) fn copy_pattern_tables(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(PATTERNS)?;
    tables.copy(TEXTS)?;
    tables.copy(VECTORS)?;
    tables.copy(ORDER)?;
    tables.copy(STATE)
}
