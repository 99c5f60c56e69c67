//! Transparency log: a publicly verifiable Merkle tree of the envelopes that a node sealed.
//!
//! Each entry is the SHA-256 of an envelope's signed bytes, so the log reveals no content and outlives the envelopes. A
//! checkpoint signed by the node commits to all entries up to a size. Inclusion and consistency proofs take a few dozen
//! hashes.
//!
//! Sources: RFC 6962, section 2.1 (tree and proofs); C2SP tlog-tiles, tlog-checkpoint, signed-note and tlog-proof
//! (serving formats).

mod note;
mod proof;
mod tile;
mod tree;
mod witness;

pub use note::{Checkpoint, LogVerifierKey, NoteError, SignedCheckpoint};
pub use proof::{InclusionProof, ProofError};
use serde_json::{Map, Value};
use sha2::{Digest as _, Sha256};
pub use tile::{TILE_HASHES, Tile};
pub use tree::{
    MerkleTree, is_valid_consistency_proof, is_valid_inclusion_proof, perfect_tree_root,
};
pub use witness::Witness;

use crate::identity::SignaturePurpose;
use crate::json::{JsonError, to_canonical_bytes};

/// A SHA-256 hash.
pub type Hash = [u8; 32];

/// Placeholder entry (all zeros) in the transparency log. Development builds stored it for envelopes that were deleted
/// before the log existed.
pub const UNKNOWN_ENTRY: Hash = [0; 32];

/// Computes an envelope's log entry: the SHA-256 of its signed bytes, including the domain separation tag.
///
/// # Errors
/// If the header has no canonical form, which cannot happen for an envelope created or verified by this crate.
pub fn envelope_entry_hash(envelope: &Value) -> Result<Hash, JsonError> {
    let fields = envelope.as_object().into_iter().flatten();
    let signed = fields.filter(|(name, _)| !matches!(name.as_str(), "payload" | "signature"));
    let header: Map<_, _> = signed.map(|(name, value)| (name.clone(), value.clone())).collect();
    Ok(SignaturePurpose::Envelope
        .sha256_of_signing_input(&to_canonical_bytes(&Value::Object(header))?))
}

/// Merkle leaf hash of an entry (RFC 6962, section 2.1).
pub fn leaf_hash(entry: &[u8]) -> Hash {
    Sha256::new().chain_update([0]).chain_update(entry).finalize().into()
}

fn node_hash(left: &Hash, right: &Hash) -> Hash {
    Sha256::new().chain_update([1]).chain_update(left).chain_update(right).finalize().into()
}

#[cfg(test)]
mod tests;
