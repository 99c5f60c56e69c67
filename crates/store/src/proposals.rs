//! Tables of proposals to share a pattern with the federation, and of the decisions on them. A decision's record and
//! number commit in one transaction, so numbering has no gaps or duplicates, even across crashes.

use bizra_domain::consensus::ConsensusStats;
use bizra_domain::federation::{
    ProposalId, ProposalPageRequest, ProposalRetentionLimits, RecordedProposal,
};
use bizra_domain::gossip::FederationMode;
use bizra_proof::json;
use redb::{
    ReadTransaction, ReadableTable, ReadableTableMetadata, TableDefinition, WriteTransaction,
};

use super::copy::TableCopier;
use super::writer::{WriteOp, WriteOpResult};
use super::{Store, StoreError, missing_table_as_none};

type ProposalKey = &'static [u8; 32];
type SourceNodeIdKey = &'static [u8; 16];

/// Table from proposal id to its sequence number, the node that it came from, and its serialized record.
const PROPOSALS: TableDefinition<'_, ProposalKey, (u64, SourceNodeIdKey, &[u8])> =
    TableDefinition::new("proposals");
/// Sequence number to proposal id, in arrival order.
const ORDER: TableDefinition<'_, u64, ProposalKey> = TableDefinition::new("proposal_order");
/// Index from source node and sequence number to proposal id.
const SOURCES: TableDefinition<'_, (SourceNodeIdKey, u64), ProposalKey> =
    TableDefinition::new("proposal_sources");
/// Table of the number of stored proposals per source node.
const SOURCE_COUNTS: TableDefinition<'_, SourceNodeIdKey, u64> =
    TableDefinition::new("proposal_source_counts");
/// Table from pattern id to the height (sequence number) of the latest consensus decision that accepted the pattern.
const DECIDED_PATTERNS: TableDefinition<'_, &str, u64> = TableDefinition::new("decided_patterns");
/// Table of two counters: `height` numbers the decisions on proposals that this node made without a federation, and
/// `number` numbers the stored proposals.
const COUNTERS: TableDefinition<'_, &str, u64> = TableDefinition::new("decision_chain");
const HEIGHT_KEY: &str = "height";
const SEQUENCE_KEY: &str = "number";

/// Outcome of storing a proposal.
#[derive(Clone, Debug, PartialEq)]
pub enum SaveProposalOutcome {
    /// The proposal was stored.
    New,
    /// The proposal was already stored; holds the existing record.
    Existing(Box<RecordedProposal>),
    /// The proposal was not stored, because its decision's height (number) does not directly follow the latest stored
    /// height. Holds the stored height.
    Conflict(u64),
}

/// Proposal record, encoded for the writer.
#[derive(Debug)]
pub(super) struct EncodedProposalRecord {
    id: ProposalId,
    source: [u8; 16],
    pattern_id: String,
    height: Option<u64>,
    /// Whether the proposal was decided by BFT consensus rather than by this node alone. If so, its height is the
    /// number of the deciding block, and need not be unique.
    is_federated: bool,
    pub(super) json: Vec<u8>,
}

/// Result of inserting a proposal: like `SaveProposalOutcome`, but with the existing record still serialized.
#[derive(Debug)]
pub(super) enum ProposalInsertResult {
    New,
    Existing(Vec<u8>),
    Conflict(u64),
}

impl EncodedProposalRecord {
    fn from_record(record: &RecordedProposal) -> Result<Self, StoreError> {
        let json = record.to_bytes().map_err(|error| StoreError::Read(error.to_string()))?;
        Ok(Self {
            id: record.id(),
            source: *record.proposal.source_node_id().as_bytes(),
            pattern_id: record.proposal.pattern_id().to_owned(),
            height: record.commit_height(),
            is_federated: record.federation_mode() == FederationMode::Federated,
            json,
        })
    }
}

impl Store {
    /// Stores a new proposal with its outcome, and evicts the oldest ones beyond `limits`. Returns once the write is
    /// durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`].
    pub async fn save_proposal(
        &self,
        record: &RecordedProposal,
        limits: ProposalRetentionLimits,
    ) -> Result<SaveProposalOutcome, StoreError> {
        let op = WriteOp::SaveProposal { row: EncodedProposalRecord::from_record(record)?, limits };
        match self.submit_write_and_wait(op).await? {
            WriteOpResult::Proposal(ProposalInsertResult::New) => Ok(SaveProposalOutcome::New),
            WriteOpResult::Proposal(ProposalInsertResult::Existing(json)) => {
                Ok(SaveProposalOutcome::Existing(Box::new(decode_record(&json)?)))
            }
            WriteOpResult::Proposal(ProposalInsertResult::Conflict(last_height)) => {
                Ok(SaveProposalOutcome::Conflict(last_height))
            }
            _ => Err(StoreError::Closed),
        }
    }

    /// Looks up a proposal. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`], also if the stored data is corrupt.
    pub fn find_proposal(&self, id: ProposalId) -> Result<Option<RecordedProposal>, StoreError> {
        let found = self.read(|txn| find_record_json(txn, id))?;
        found.map(|json| decode_record(&json)).transpose()
    }

    /// Lists a page of the proposals, newest first. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Store::find_proposal`].
    pub fn proposals(
        &self,
        page: &ProposalPageRequest,
    ) -> Result<Vec<RecordedProposal>, StoreError> {
        let found = self.read(|txn| read_proposal_page_json(txn, page))?;
        found.iter().map(|json| decode_record(json)).collect()
    }

    /// Returns the height of the latest consensus decision, and the number of patterns that have been decided on.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn consensus_decision_counts(&self) -> Result<ConsensusStats, StoreError> {
        self.read(|txn| {
            let counters = missing_table_as_none(txn.open_table(COUNTERS))?;
            let height = match &counters {
                Some(counters) => counters.get(HEIGHT_KEY)?.map(|height| height.value()),
                None => None,
            };
            let patterns =
                missing_table_as_none(txn.open_table(DECIDED_PATTERNS))?.map(|it| it.len());
            Ok(ConsensusStats {
                height: height.unwrap_or(0),
                patterns: patterns.transpose()?.unwrap_or(0),
            })
        })
    }
}

fn decode_record(json: &[u8]) -> Result<RecordedProposal, StoreError> {
    let damaged =
        |error: String| StoreError::Read(format!("a stored proposal is damaged: {error}"));
    let value = json::parse(json).map_err(|error| damaged(error.to_string()))?;
    RecordedProposal::from_json(&value).map_err(|error| damaged(error.to_string()))
}

fn find_record_json(txn: &ReadTransaction, id: ProposalId) -> Result<Option<Vec<u8>>, redb::Error> {
    let Some(table) = missing_table_as_none(txn.open_table(PROPOSALS))? else {
        return Ok(None);
    };
    Ok(table.get(&id.0)?.map(|row| row.value().2.to_vec()))
}

fn read_proposal_page_json(
    txn: &ReadTransaction,
    page: &ProposalPageRequest,
) -> Result<Vec<Vec<u8>>, redb::Error> {
    let Some(order) = missing_table_as_none(txn.open_table(ORDER))? else {
        return Ok(Vec::new());
    };
    let Some(table) = missing_table_as_none(txn.open_table(PROPOSALS))? else {
        return Ok(Vec::new());
    };
    let end = match page.after {
        None => u64::MAX,
        Some(after) => match table.get(&after.0)? {
            Some(row) => row.value().0,
            None => return Ok(Vec::new()),
        },
    };
    let mut records = Vec::new();
    for entry in order.range(..end)?.rev().take(page.limit) {
        let id = *entry?.1.value();
        records.extend(table.get(&id)?.map(|row| row.value().2.to_vec()));
    }
    Ok(records)
}

/// Stored proposal row: sequence number, id of the source node, and serialized record.
type StoredProposalRow = (u64, [u8; 16], Vec<u8>);

/// Proposal tables, open for writing.
pub(super) struct ProposalTables<'t> {
    proposals: redb::Table<'t, ProposalKey, (u64, SourceNodeIdKey, &'static [u8])>,
    order: redb::Table<'t, u64, ProposalKey>,
    sources: redb::Table<'t, (SourceNodeIdKey, u64), ProposalKey>,
    source_counts: redb::Table<'t, SourceNodeIdKey, u64>,
    patterns: redb::Table<'t, &'static str, u64>,
    counters: redb::Table<'t, &'static str, u64>,
}

impl<'t> ProposalTables<'t> {
    pub(super) fn open(txn: &'t WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self {
            proposals: txn.open_table(PROPOSALS)?,
            order: txn.open_table(ORDER)?,
            sources: txn.open_table(SOURCES)?,
            source_counts: txn.open_table(SOURCE_COUNTS)?,
            patterns: txn.open_table(DECIDED_PATTERNS)?,
            counters: txn.open_table(COUNTERS)?,
        })
    }

    /// Inserts a proposal unless it is already stored.
    pub(super) fn insert(
        &mut self,
        row: &EncodedProposalRecord,
        limits: ProposalRetentionLimits,
    ) -> Result<ProposalInsertResult, redb::Error> {
        if let Some((_, _, json)) = self.get(row.id)? {
            // A federation's decision replaces a local one.
            if !row.is_federated
                || decode_record(&json)
                    .is_ok_and(|it| it.federation_mode() == FederationMode::Federated)
            {
                return Ok(ProposalInsertResult::Existing(json));
            }
            self.remove(Some(row.id))?;
        }
        if let Some(height) = row.height.filter(|_| !row.is_federated) {
            let last_height = self.read_counter(HEIGHT_KEY)?;
            if height != last_height + 1 {
                return Ok(ProposalInsertResult::Conflict(last_height));
            }
            self.counters.insert(HEIGHT_KEY, height)?;
        }
        if let Some(height) = row.height {
            self.patterns.insert(row.pattern_id.as_str(), height)?;
        }
        let seq = self.read_counter(SEQUENCE_KEY)? + 1;
        self.counters.insert(SEQUENCE_KEY, seq)?;
        self.proposals.insert(&row.id.0, (seq, &row.source, row.json.as_slice()))?;
        self.order.insert(seq, &row.id.0)?;
        self.sources.insert((&row.source, seq), &row.id.0)?;
        let count = self.proposal_count_from_node(&row.source)? + 1;
        self.source_counts.insert(&row.source, count)?;
        // Each insert evicts at most one; the loops handle lowered bounds. Evict from the same source first, so that no
        // source displaces others' proposals before its own.
        while self.proposal_count_from_node(&row.source)? > limits.per_source_max
            && self.evict_oldest_proposal_from_node(&row.source)?
        {}
        while self.proposals.len()? > limits.total_max && self.evict_oldest()? {}
        Ok(ProposalInsertResult::New)
    }

    fn get(&self, id: ProposalId) -> Result<Option<StoredProposalRow>, redb::Error> {
        Ok(self.proposals.get(&id.0)?.map(|row| {
            let (seq, source, json) = row.value();
            (seq, *source, json.to_vec())
        }))
    }

    fn read_counter(&self, name: &str) -> Result<u64, redb::Error> {
        Ok(self.counters.get(name)?.map_or(0, |counter| counter.value()))
    }

    fn proposal_count_from_node(&self, source: &[u8; 16]) -> Result<u64, redb::Error> {
        Ok(self.source_counts.get(source)?.map_or(0, |count| count.value()))
    }

    /// Evicts the oldest proposal; returns whether there was one.
    fn evict_oldest(&mut self) -> Result<bool, redb::Error> {
        let oldest = self.order.first()?.map(|(_, id)| ProposalId(*id.value()));
        self.remove(oldest)
    }

    /// Evicts the oldest proposal of `source`; returns whether there was one.
    fn evict_oldest_proposal_from_node(&mut self, source: &[u8; 16]) -> Result<bool, redb::Error> {
        let oldest = self.sources.range((source, 0)..=(source, u64::MAX))?.next().transpose()?;
        let oldest = oldest.map(|(_, id)| ProposalId(*id.value()));
        self.remove(oldest)
    }

    /// Removes a proposal and its index entries; returns whether it existed.
    fn remove(&mut self, id: Option<ProposalId>) -> Result<bool, redb::Error> {
        let Some(id) = id else { return Ok(false) };
        let Some((seq, source, json)) = self.get(id)? else { return Ok(false) };
        self.proposals.remove(&id.0)?;
        self.order.remove(seq)?;
        self.sources.remove((&source, seq))?;
        match self.proposal_count_from_node(&source)? {
            0 | 1 => self.source_counts.remove(&source)?.map(drop),
            count => self.source_counts.insert(&source, count - 1)?.map(drop),
        };
        // Keep the pattern's entry if a later decision refers to it.
        if let Ok(record) = decode_record(&json)
            && let Some(height) = record.commit_height()
        {
            let pattern = record.proposal.pattern_id();
            let last_height = self.patterns.get(pattern)?.map(|last_height| last_height.value());
            if last_height == Some(height) {
                self.patterns.remove(pattern)?;
            }
        }
        Ok(true)
    }
}

pub(super) fn copy_proposal_tables(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(PROPOSALS)?;
    tables.copy(ORDER)?;
    tables.copy(SOURCES)?;
    tables.copy(SOURCE_COUNTS)?;
    tables.copy(DECIDED_PATTERNS)?;
    tables.copy(COUNTERS)
}
