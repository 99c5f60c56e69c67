//! The Merkle tree of RFC 6962, read by tiles, and its proofs.

use std::collections::BTreeMap;

use sha2::{Digest as _, Sha256};

use super::{Hash, TILE_HASHES, Tile, node_hash};

/// The first `size` entries of a log. `read` fetches tiles, each once; what it fetches need not be true:
/// proofs that are made of it are checked without it.
#[derive(Debug)]
pub struct Tree<R> {
    size: u64,
    read: R,
    tiles: BTreeMap<(u8, u64), Vec<Hash>>,
}

impl<E, R: FnMut(Tile) -> Result<Vec<Hash>, E>> Tree<R> {
    /// A tree whose tiles `read` fetches.
    pub fn new(size: u64, read: R) -> Self {
        Self { size, read, tiles: BTreeMap::new() }
    }

    /// The hash over all entries.
    ///
    /// # Errors
    /// Those of reading.
    pub fn root(&mut self) -> Result<Hash, E> {
        if self.size == 0 {
            return Ok(Sha256::digest([]).into());
        }
        self.range(0, self.size)
    }

    /// Proves that the entry at `index` is in the tree: the hashes of its neighbours, from the leaf up.
    /// Empty if it is not.
    ///
    /// # Errors
    /// Those of reading.
    pub fn inclusion(&mut self, index: u64) -> Result<Vec<Hash>, E> {
        let (mut first, mut end) = (0, self.size);
        let mut hashes = Vec::new();
        if index >= end {
            return Ok(hashes);
        }
        // From the root down.
        while end - first > 1 {
            let middle = first + left_size(end - first);
            if index < middle {
                hashes.push(self.range(middle, end)?);
                end = middle;
            } else {
                hashes.push(self.range(first, middle)?);
                first = middle;
            }
        }
        hashes.reverse();
        Ok(hashes)
    }

    /// Proves that the tree begins with the one that had the first `old_size` entries. Empty if there is
    /// nothing to prove.
    ///
    /// # Errors
    /// Those of reading.
    pub fn consistency(&mut self, old_size: u64) -> Result<Vec<Hash>, E> {
        let (mut first, mut end) = (0, self.size);
        let mut hashes = Vec::new();
        if old_size == 0 || old_size >= end {
            return Ok(hashes);
        }
        // Down to the last whole part of the old tree.
        while end > old_size {
            let middle = first + left_size(end - first);
            if old_size <= middle {
                hashes.push(self.range(middle, end)?);
                end = middle;
            } else {
                hashes.push(self.range(first, middle)?);
                first = middle;
            }
        }
        // The old root itself is known to whoever asks.
        if first > 0 {
            hashes.push(self.range(first, end)?);
        }
        hashes.reverse();
        Ok(hashes)
    }

    /// The hash over the entries from `first` up to `end`, which are a subtree of a tree.
    fn range(&mut self, first: u64, end: u64) -> Result<Hash, E> {
        let size = end - first;
        if size.is_power_of_two() {
            return self.full(size.trailing_zeros(), first / size);
        }
        let middle = first + left_size(size);
        let left = self.range(first, middle)?;
        Ok(node_hash(&left, &self.range(middle, end)?))
    }

    /// The hash over a full subtree of `2^height` entries.
    fn full(&mut self, height: u32, index: u64) -> Result<Hash, E> {
        let (level, count) = ((height / 8) as u8, 1_u64 << (height % 8));
        let first = index * count;
        let place = (level, first / TILE_HASHES);
        if !self.tiles.contains_key(&place) {
            let tile = Tile::of(self.size, place.0, place.1);
            let hashes = tile.map(&mut self.read).transpose()?.unwrap_or_default();
            self.tiles.insert(place, hashes);
        }
        let hashes = self.tiles.get(&place).map(Vec::as_slice).unwrap_or_default();
        let first = (first % TILE_HASHES) as usize;
        // Of a tile that is too short any hash is as good as another: no proof with it holds.
        Ok(full_root(hashes.get(first..first + count as usize).unwrap_or_default().to_vec()))
    }
}

/// The hash over neighbouring hashes, of which there are a power of two: over a full tile it is the hash that
/// stands for it in the level above.
pub fn full_root(mut hashes: Vec<Hash>) -> Hash {
    while hashes.len() > 1 {
        hashes = hashes.chunks_exact(2).map(|pair| node_hash(&pair[0], &pair[1])).collect();
    }
    hashes.first().copied().unwrap_or_default()
}

/// Entries in the left part of a tree of `size`, which is at least 2: the largest power of two below it.
fn left_size(size: u64) -> u64 {
    1 << (63 - (size - 1).leading_zeros())
}

/// Whether `proof` shows that the entry at `index` of a tree with `size` entries and this root has the hash
/// `leaf`.
pub fn is_included(leaf: Hash, index: u64, size: u64, root: &Hash, proof: &[Hash]) -> bool {
    fn climb(leaf: Hash, index: u64, size: u64, proof: &[Hash]) -> Option<Hash> {
        if size == 1 {
            return proof.is_empty().then_some(leaf);
        }
        let (last, rest) = proof.split_last()?;
        let left = left_size(size);
        Some(match index.checked_sub(left) {
            None => node_hash(&climb(leaf, index, left, rest)?, last),
            Some(index) => node_hash(last, &climb(leaf, index, size - left, rest)?),
        })
    }
    index < size && climb(leaf, index, size, proof).as_ref() == Some(root)
}

/// Whether `proof` shows that a tree begins with an older one. Each is given as its size and root.
pub fn is_consistent(old: (u64, &Hash), new: (u64, &Hash), proof: &[Hash]) -> bool {
    /// The roots of both trees, of which `known` is the hash of the part that they share, if it is known.
    fn climb(old: u64, new: u64, known: Option<Hash>, proof: &[Hash]) -> Option<(Hash, Hash)> {
        if old == new {
            let shared = match (known, proof) {
                (Some(known), []) => known,
                (None, [shared]) => *shared,
                _ => return None,
            };
            return Some((shared, shared));
        }
        let (last, rest) = proof.split_last()?;
        let left = left_size(new);
        Some(if old <= left {
            let (old, new) = climb(old, left, known, rest)?;
            (old, node_hash(&new, last))
        } else {
            let (old, new) = climb(old - left, new - left, None, rest)?;
            (node_hash(last, &old), node_hash(last, &new))
        })
    }
    match old.0 {
        0 => proof.is_empty() && *old.1 == <[u8; 32]>::from(Sha256::digest([])),
        size if size > new.0 => false,
        size => climb(size, new.0, Some(*old.1), proof) == Some((*old.1, *new.1)),
    }
}
