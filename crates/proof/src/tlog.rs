//! The transparency log: what a node sealed, as a Merkle tree that anybody can check.
//!
//! Each entry is the SHA-256 of what was signed of an envelope, so that the log gives nothing away and
//! outlives the envelopes. A checkpoint, signed by the node, stands for all entries up to a size. That an
//! entry is among them, and that one checkpoint continues another, is proven by a few dozen hashes.
//!
//! Sources: RFC 6962, section 2.1 (tree and proofs); C2SP tlog-tiles, tlog-checkpoint, signed-note and
//! tlog-proof (the forms in which they are served).

mod note;
mod proof;
mod tile;
mod tree;
mod witness;

pub use note::{Checkpoint, LogKey, NoteError, SignedCheckpoint};
pub use proof::{InclusionProof, ProofError};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};
pub use tile::{TILE_HASHES, Tile};
pub use tree::{Tree, full_root, is_consistent, is_included};
pub use witness::Witness;

use crate::identity::KeyUse;
use crate::json::{JsonError, canonical};

/// A SHA-256.
pub type Hash = [u8; 32];

/// Stands in the log for an envelope that was removed before its node kept one.
pub const UNKNOWN_ENTRY: Hash = [0; 32];

/// The log's entry for an envelope: the SHA-256 of the bytes that its signature covers, with their tag.
///
/// # Errors
/// None for an envelope that was made or verified here: what has no canonical form is refused before.
pub fn entry_of(envelope: &Value) -> Result<Hash, JsonError> {
    let fields = envelope.as_object().into_iter().flatten();
    let signed = fields.filter(|(name, _)| !matches!(name.as_str(), "payload" | "signature"));
    let header: Map<_, _> = signed.map(|(name, value)| (name.clone(), value.clone())).collect();
    Ok(KeyUse::Envelope.signed_sha256(&canonical(&Value::Object(header))?))
}

/// The hash of an entry in the tree.
pub fn leaf_hash(entry: &[u8]) -> Hash {
    Sha256::new().chain_update([0]).chain_update(entry).finalize().into()
}

fn node_hash(left: &Hash, right: &Hash) -> Hash {
    Sha256::new().chain_update([1]).chain_update(left).chain_update(right).finalize().into()
}

#[cfg(test)]
mod tests;
