//! Transparency log (Merkle tree) of this node's envelopes. Entries are written in the same transaction and order as
//! their envelopes, and are never removed.
//!
//! A signed checkpoint must never be contradicted. The node signs only durable state, so a crash rolls nothing back. A
//! copy of a store may be stale or run alongside the original, so it continues as a separate log, with a random id
//! assigned when the copy is first opened.

use bizra_proof::envelope::EnvelopeId;
use bizra_proof::tlog::{
    Checkpoint, Hash, InclusionProof, MerkleTree, TILE_HASHES, Tile, UNKNOWN_ENTRY, leaf_hash,
    perfect_tree_root,
};
use redb::{ReadTransaction, ReadableTable, TableDefinition, WriteTransaction};

use super::copy::TableCopier;
use super::{Store, StoreError, log, metadata, missing_table_as_none};

/// Merkle tree table, from level and index to hash. Level 0 holds the log entries; each hash of a higher level is the
/// root of 256 adjacent hashes of the level below.
const TREE: TableDefinition<'_, (u8, u64), &Hash> = TableDefinition::new("log_tree");

/// Merkle tree table, open for writing.
pub(super) struct MerkleTreeTable<'t>(redb::Table<'t, (u8, u64), &'static Hash>);

impl<'t> MerkleTreeTable<'t> {
    pub(super) fn open(txn: &'t WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self(txn.open_table(TREE)?))
    }

    /// Appends a leaf to the Merkle tree; `index` must be the current number of leaves.
    pub(super) fn append_leaf(&mut self, index: u64, entry: &Hash) -> Result<(), redb::Error> {
        self.0.insert((0, index), entry)?;
        let (mut level, mut count) = (0, index + 1);
        while count.is_multiple_of(TILE_HASHES) {
            count /= TILE_HASHES;
            let tile = Tile { level, index: count - 1, width: TILE_HASHES };
            let hash = perfect_tree_root(read_tile_hashes(&self.0, tile)?);
            level += 1;
            self.0.insert((level, count - 1), &hash)?;
        }
        Ok(())
    }
}

fn leaf_count(table: &impl ReadableTable<(u8, u64), &'static Hash>) -> Result<u64, redb::Error> {
    let last = table.range((0_u8, 0_u64)..(1, 0))?.next_back().transpose()?;
    Ok(last.map_or(0, |(key, _)| key.value().1 + 1))
}

/// Reads the stored hashes of a tile (up to 256 adjacent Merkle tree nodes). At level 0 these are log entries, not leaf
/// hashes.
fn read_tile_rows(
    table: &impl ReadableTable<(u8, u64), &'static Hash>,
    tile: Tile,
) -> Result<Vec<Hash>, redb::Error> {
    let first = tile.index * TILE_HASHES;
    let rows = table.range((tile.level, first)..(tile.level, first + tile.width))?;
    rows.map(|row| Ok(*row?.1.value())).collect()
}

fn read_tile_hashes(
    table: &impl ReadableTable<(u8, u64), &'static Hash>,
    tile: Tile,
) -> Result<Vec<Hash>, redb::Error> {
    let mut hashes = read_tile_rows(table, tile)?;
    if tile.level == 0 {
        hashes.iter_mut().for_each(|entry| *entry = leaf_hash(entry));
    }
    Ok(hashes)
}

/// Computes the checkpoint of the first `entry_count_max` log entries, or of all if there are fewer.
pub(super) fn checkpoint_at(
    txn: &ReadTransaction,
    entry_count_max: u64,
) -> Result<Checkpoint, redb::Error> {
    let table = missing_table_as_none(txn.open_table(TREE))?;
    let size = table.as_ref().map_or(Ok(0), leaf_count)?.min(entry_count_max);
    let read_tile = |tile| table.as_ref().map_or(Ok(Vec::new()), |it| read_tile_hashes(it, tile));
    let root = MerkleTree::new(size, read_tile).root()?;
    Ok(Checkpoint { log_id: metadata::read_transparency_log_id(txn)?, size, root })
}

/// Reads the blocks of Merkle tree hashes (tiles) that changed when the transparency log grew from `old_size` to `size`
/// entries.
pub(super) fn changed_tiles(
    txn: &ReadTransaction,
    old_size: u64,
    size: u64,
) -> Result<Vec<(Tile, Vec<Hash>)>, redb::Error> {
    let (mut tiles, mut level, mut old_hash_count, mut hash_count) =
        (Vec::new(), 0, old_size, size);
    while old_hash_count < hash_count {
        let table = txn.open_table(TREE)?;
        for tile in (old_hash_count / TILE_HASHES..)
            .map_while(|index| Tile::at_position(size, level, index))
        {
            tiles.push((tile, read_tile_hashes(&table, tile)?));
        }
        (level, old_hash_count, hash_count) =
            (level + 1, old_hash_count / TILE_HASHES, hash_count / TILE_HASHES);
    }
    Ok(tiles)
}

impl Store {
    /// Returns the current checkpoint (size and Merkle root) of the transparency log, covering only durable entries.
    /// Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Store::list_envelopes`].
    pub fn checkpoint(&self) -> Result<Checkpoint, StoreError> {
        self.checkpoint_at(u64::MAX)
    }

    /// Like [`Store::checkpoint`], but covers only the first `entry_count_max` entries.
    ///
    /// # Errors
    /// As [`Store::list_envelopes`].
    pub fn checkpoint_at(&self, entry_count_max: u64) -> Result<Checkpoint, StoreError> {
        self.read_after_wal_applied(|txn| checkpoint_at(txn, entry_count_max))
    }

    /// Returns the hashes of a tile (up to 256 adjacent nodes of the transparency log's Merkle tree), or its log
    /// entries if `read_entries`; `None` if the tile extends beyond the log. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Store::list_envelopes`].
    pub fn read_merkle_tile(
        &self,
        tile: Tile,
        read_entries: bool,
    ) -> Result<Option<Vec<Hash>>, StoreError> {
        let find = |txn: &ReadTransaction| {
            let Some(table) = missing_table_as_none(txn.open_table(TREE))? else {
                return Ok(None);
            };
            let exists = Tile::at_position(leaf_count(&table)?, tile.level, tile.index)
                .is_some_and(|current| tile.width <= current.width);
            if !exists {
                return Ok(None);
            }
            Ok(Some(if read_entries {
                read_tile_rows(&table, tile)?
            } else {
                read_tile_hashes(&table, tile)?
            }))
        };
        match self.read(find)? {
            None => self.read_after_wal_applied(find),
            found => Ok(found),
        }
    }

    /// Builds a consistency proof from tree size `old_size` to tree size `new_size`. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn prove_consistency(&self, old_size: u64, new_size: u64) -> Result<Vec<Hash>, StoreError> {
        self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(TREE))? else {
                return Ok(Vec::new());
            };
            MerkleTree::new(new_size, |tile| read_tile_hashes(&table, tile))
                .consistency_proof(old_size)
        })
    }

    /// Builds an inclusion proof against the latest checkpoint cosigned by witnesses; `None` if that does not cover
    /// `index`. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn prove_inclusion_in_cosigned_checkpoint(
        &self,
        index: u64,
    ) -> Result<Option<InclusionProof>, StoreError> {
        let checkpoint = self.consensus_state()?.witnessed.unwrap_or_default();
        let Some(witnessed) = Checkpoint::from_note(&checkpoint).filter(|it| index < it.size)
        else {
            return Ok(None);
        };
        self.read(|txn| {
            let table = txn.open_table(TREE)?;
            let mut tree = MerkleTree::new(witnessed.size, |tile| read_tile_hashes(&table, tile));
            // A restored store may have diverged from the witnessed log.
            let root_matches = tree.root()? == witnessed.root;
            Ok(root_matches.then_some(InclusionProof {
                index,
                hashes: tree.inclusion_proof(index)?,
                checkpoint,
            }))
        })
    }

    /// Builds an inclusion proof for an envelope: its leaf index, audit path and checkpoint. Returns `None` if it is
    /// not in the log. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Store::list_envelopes`].
    pub fn prove_inclusion(
        &self,
        id: EnvelopeId,
    ) -> Result<Option<(u64, Vec<Hash>, Checkpoint)>, StoreError> {
        self.read_after_wal_applied(|txn| {
            let Some(index) = log::sequence_number(txn, id)? else { return Ok(None) };
            let table = txn.open_table(TREE)?;
            if table.get((0, index))?.is_none_or(|entry| *entry.value() == UNKNOWN_ENTRY) {
                return Ok(None);
            }
            let checkpoint = checkpoint_at(txn, u64::MAX)?;
            let mut tree = MerkleTree::new(checkpoint.size, |tile| read_tile_hashes(&table, tile));
            Ok(Some((index, tree.inclusion_proof(index)?, checkpoint)))
        })
    }
}

pub(super) fn copy_tree_table(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(TREE)
}
