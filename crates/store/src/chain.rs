//! What a node keeps of the chain of its federation.

use bizra_consensus::WalEntry;
use bizra_domain::chain::{ChainState, DecidedBlock, Equivocation, SignedGenesis};
use bizra_proof::digest::Digest;
use serde::{Deserialize, Serialize};

use super::{RowBatch, RowTable, Store, StoreError};

const STATE: &str = "state";
const WAL: &str = "wal/";
/// Bytes after which a page of blocks ends: some dozens of ordinary ones, checked within milliseconds.
const PAGE_BYTES: usize = 64 << 10;

/// All but the blocks and the write-ahead log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct KeptChain {
    /// The membership term (`MemberView::term`) that this belongs to.
    pub term: u64,
    /// The document that founded the federation, or the draft that this node signed.
    pub genesis: Option<SignedGenesis>,
    /// `None` until it is founded.
    pub state: Option<ChainState>,
    /// The first against each validator.
    pub evidence: Vec<Equivocation>,
    /// The last checkpoint of the own log that enough others cosigned.
    pub witnessed: Option<String>,
}

fn block_key(federation: Digest, height: u64) -> String {
    format!("{federation}/{height:020}")
}

impl RowBatch {
    /// Keeps the state of the chain.
    pub fn put_chain(&mut self, kept: &KeptChain) {
        self.put(RowTable::Chain, STATE, kept);
    }

    /// Keeps a block for good.
    pub fn put_block(&mut self, block: &DecidedBlock) {
        let header = &block.certificate.header;
        self.put(RowTable::Blocks, block_key(header.federation, header.height), block);
    }

    /// Adds to a write-ahead log that has `before` entries.
    pub fn append_wal(&mut self, before: usize, entries: &[WalEntry]) {
        self.put(RowTable::Chain, format!("{WAL}{before:020}"), &entries);
    }

    /// Empties the write-ahead log.
    pub fn clear_wal(&mut self) {
        self.remove_prefix(RowTable::Chain, WAL);
    }
}

impl Store {
    /// The state of the chain. Reads the disk, as do the next two.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn chain(&self) -> Result<KeptChain, StoreError> {
        Ok(self.row(RowTable::Chain, STATE)?.unwrap_or_default())
    }

    /// The write-ahead log of the next height.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn wal(&self) -> Result<Vec<WalEntry>, StoreError> {
        Ok(self.rows::<Vec<WalEntry>>(RowTable::Chain, WAL)?.concat())
    }

    /// A page of blocks from the height `first` on.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn blocks(&self, federation: Digest, first: u64) -> Result<Vec<DecidedBlock>, StoreError> {
        self.rows_from(
            RowTable::Blocks,
            &federation.to_hex(),
            &block_key(federation, first),
            PAGE_BYTES,
        )
    }
}
