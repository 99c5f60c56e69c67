//! Tile-backed RFC 6962 Merkle tree with inclusion and consistency proofs.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use super::{Hash, TILE_HASHES, Tile, node_hash};

/// Merkle tree over the first `size` entries of a log.
///
/// `read_tile` is called at most once per tile. Tiles may be untrusted, since proofs built from them are verified
/// independently.
#[derive(Debug)]
pub struct MerkleTree<R> {
    size: u64,
    read_tile: R,
    tiles: BTreeMap<(u8, u64), Vec<Hash>>,
}

impl<E, R: FnMut(Tile) -> Result<Vec<Hash>, E>> MerkleTree<R> {
    /// Creates a tree that loads its tiles through `read_tile`.
    pub fn new(size: u64, read_tile: R) -> Self {
        Self { size, read_tile, tiles: BTreeMap::new() }
    }

    /// Computes the root hash.
    ///
    /// # Errors
    /// If reading a tile fails.
    pub fn root(&mut self) -> Result<Hash, E> {
        if self.size == 0 {
            return Ok(Sha256::digest([]).into());
        }
        self.subtree_root(0, self.size)
    }

    /// Builds the inclusion proof for `index`: sibling hashes from the leaf up. Empty if `index` is out of range.
    ///
    /// # Errors
    /// If reading a tile fails.
    pub fn inclusion_proof(&mut self, index: u64) -> Result<Vec<Hash>, E> {
        let (mut first, mut end) = (0, self.size);
        let mut hashes = Vec::new();
        if index >= end {
            return Ok(hashes);
        }
        // From the root down.
        while end - first > 1 {
            let middle = first + left_subtree_size(end - first);
            if index < middle {
                hashes.push(self.subtree_root(middle, end)?);
                end = middle;
            } else {
                hashes.push(self.subtree_root(first, middle)?);
                first = middle;
            }
        }
        hashes.reverse();
        Ok(hashes)
    }

    /// Builds the consistency proof from the tree of `old_size` entries. Empty unless `0 < old_size < size`.
    ///
    /// # Errors
    /// If reading a tile fails.
    pub fn consistency_proof(&mut self, old_size: u64) -> Result<Vec<Hash>, E> {
        let (mut first, mut end) = (0, self.size);
        let mut hashes = Vec::new();
        if old_size == 0 || old_size >= end {
            return Ok(hashes);
        }
        // Descend to the last complete subtree of the old tree.
        while end > old_size {
            let middle = first + left_subtree_size(end - first);
            if old_size <= middle {
                hashes.push(self.subtree_root(middle, end)?);
                end = middle;
            } else {
                hashes.push(self.subtree_root(first, middle)?);
                first = middle;
            }
        }
        // The verifier already has the old root.
        if first > 0 {
            hashes.push(self.subtree_root(first, end)?);
        }
        hashes.reverse();
        Ok(hashes)
    }

    /// Root hash of the subtree over the entries `first..end`.
    fn subtree_root(&mut self, first: u64, end: u64) -> Result<Hash, E> {
        let size = end - first;
        if size.is_power_of_two() {
            return self.perfect_subtree_root(size.trailing_zeros(), first / size);
        }
        let middle = first + left_subtree_size(size);
        let left = self.subtree_root(first, middle)?;
        Ok(node_hash(&left, &self.subtree_root(middle, end)?))
    }

    /// Root hash of a perfect subtree of `2^height` entries.
    fn perfect_subtree_root(&mut self, height: u32, index: u64) -> Result<Hash, E> {
        let (level, count) = ((height / 8) as u8, 1_u64 << (height % 8));
        let first = index * count;
        let tile_key = (level, first / TILE_HASHES);
        if !self.tiles.contains_key(&tile_key) {
            let tile = Tile::at_position(self.size, tile_key.0, tile_key.1);
            let hashes = tile.map(&mut self.read_tile).transpose()?.unwrap_or_default();
            self.tiles.insert(tile_key, hashes);
        }
        let hashes = self.tiles.get(&tile_key).map(Vec::as_slice).unwrap_or_default();
        let first = (first % TILE_HASHES) as usize;
        // A truncated tile yields an arbitrary hash, which makes the proof fail verification.
        Ok(perfect_tree_root(
            hashes.get(first..first + count as usize).unwrap_or_default().to_vec(),
        ))
    }
}

/// Computes the Merkle root of `hashes`, whose length must be a power of two.
pub fn perfect_tree_root(mut hashes: Vec<Hash>) -> Hash {
    while hashes.len() > 1 {
        hashes = hashes.chunks_exact(2).map(|pair| node_hash(&pair[0], &pair[1])).collect();
    }
    hashes.first().copied().unwrap_or_default()
}

/// Size of the left subtree: the largest power of two below `size`, which must be at least 2.
fn left_subtree_size(size: u64) -> u64 {
    1 << (63 - (size - 1).leading_zeros())
}

/// Whether `proof` is a valid inclusion proof for `leaf` at `index` in the tree with this `size` and `root`.
pub fn is_valid_inclusion_proof(
    leaf: Hash,
    index: u64,
    size: u64,
    root: &Hash,
    proof: &[Hash],
) -> bool {
    fn recompute_root(leaf: Hash, index: u64, size: u64, proof: &[Hash]) -> Option<Hash> {
        if size == 1 {
            return proof.is_empty().then_some(leaf);
        }
        let (last, rest) = proof.split_last()?;
        let left = left_subtree_size(size);
        Some(match index.checked_sub(left) {
            None => node_hash(&recompute_root(leaf, index, left, rest)?, last),
            Some(index) => node_hash(last, &recompute_root(leaf, index, size - left, rest)?),
        })
    }
    index < size && recompute_root(leaf, index, size, proof).as_ref() == Some(root)
}

/// Whether `proof` is a valid consistency proof between two trees, each given as size and root.
pub fn is_valid_consistency_proof(old: (u64, &Hash), new: (u64, &Hash), proof: &[Hash]) -> bool {
    /// Recomputes the old and the new Merkle root from a consistency proof. `shared_subtree_hash` is the hash of the
    /// subtree that both trees contain, if the verifier knows it; otherwise the proof supplies it.
    fn recompute_roots(
        old_size: u64,
        new_size: u64,
        shared_subtree_hash: Option<Hash>,
        proof: &[Hash],
    ) -> Option<(Hash, Hash)> {
        if old_size == new_size {
            let shared = match (shared_subtree_hash, proof) {
                (Some(known), []) => known,
                (None, [shared]) => *shared,
                _ => return None,
            };
            return Some((shared, shared));
        }
        let (last, rest) = proof.split_last()?;
        let left = left_subtree_size(new_size);
        Some(if old_size <= left {
            let (old, new) = recompute_roots(old_size, left, shared_subtree_hash, rest)?;
            (old, node_hash(&new, last))
        } else {
            let (old, new) = recompute_roots(old_size - left, new_size - left, None, rest)?;
            (node_hash(last, &old), node_hash(last, &new))
        })
    }
    match old.0 {
        0 => proof.is_empty() && *old.1 == <[u8; 32]>::from(Sha256::digest([])),
        size if size > new.0 => false,
        size => recompute_roots(size, new.0, Some(*old.1), proof) == Some((*old.1, *new.1)),
    }
}
