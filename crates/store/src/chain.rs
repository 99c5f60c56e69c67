//! Persistence of the federation's chain: state, blocks and consensus write-ahead log.

use bizra_consensus::WalEntry;
use bizra_domain::chain::{BlockchainState, CommittedBlock, Equivocation, SignedGenesis};
use bizra_proof::digest::Digest;
use serde::{Deserialize, Serialize};

use super::{KeyValueTable, KeyValueWriteBatch, Store, StoreError};

const STATE_KEY: &str = "state";
const WAL_KEY_PREFIX: &str = "wal/";
/// Approximate maximum bytes of consensus blocks returned by one database read: a few dozen typical blocks.
const PAGE_BYTES: usize = 64 << 10;

/// Stored consensus state of the federation, excluding blocks and the write-ahead log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct PersistedConsensusState {
    /// Number of times that this node had joined or left a federation when this state was saved. A mismatch with the
    /// current count shows that the state is from an earlier membership.
    pub term: u64,
    /// Genesis (founding) document of the federation, or the draft of it that this node signed.
    pub genesis: Option<SignedGenesis>,
    /// State after the latest decided block; `None` until the federation is founded.
    pub state: Option<BlockchainState>,
    /// Proof of conflicting votes (equivocation); only the first is kept for each validator.
    pub evidence: Vec<Equivocation>,
    /// Latest checkpoint of this node's transparency log that enough witnesses cosigned.
    pub witnessed: Option<String>,
}

fn block_key(federation: Digest, height: u64) -> String {
    format!("{federation}/{height:020}")
}

impl KeyValueWriteBatch {
    /// Adds a write of the consensus state to the batch.
    pub fn put_consensus_state(&mut self, chain: &PersistedConsensusState) {
        self.put(KeyValueTable::Chain, STATE_KEY, chain);
    }

    /// Adds a write of a decided consensus block to the batch. Blocks are kept forever.
    pub fn put_block(&mut self, block: &CommittedBlock) {
        let header = &block.certificate.header;
        self.put(KeyValueTable::Blocks, block_key(header.federation, header.height), block);
    }

    /// Appends to the consensus write-ahead log, which has `existing_count` entries so far.
    pub fn append_consensus_wal(&mut self, existing_count: usize, entries: &[WalEntry]) {
        self.put(KeyValueTable::Chain, format!("{WAL_KEY_PREFIX}{existing_count:020}"), &entries);
    }

    /// Adds the removal of all consensus write-ahead log entries to the batch.
    pub fn clear_consensus_wal(&mut self) {
        self.remove_prefix(KeyValueTable::Chain, WAL_KEY_PREFIX);
    }
}

impl Store {
    /// Reads the stored consensus state. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn consensus_state(&self) -> Result<PersistedConsensusState, StoreError> {
        Ok(self.read_row(KeyValueTable::Chain, STATE_KEY)?.unwrap_or_default())
    }

    /// Reads the consensus write-ahead log for the block being decided. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn consensus_wal(&self) -> Result<Vec<WalEntry>, StoreError> {
        Ok(self.rows_with_prefix::<Vec<WalEntry>>(KeyValueTable::Chain, WAL_KEY_PREFIX)?.concat())
    }

    /// Reads about 64 KiB of decided consensus blocks, starting at height `first_height`. Does blocking disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn read_committed_block_page(
        &self,
        federation: Digest,
        first_height: u64,
    ) -> Result<Vec<CommittedBlock>, StoreError> {
        self.read_row_page(
            KeyValueTable::Blocks,
            &federation.to_hex(),
            &block_key(federation, first_height),
            PAGE_BYTES,
        )
    }
}
