//! Self-contained inclusion proofs (C2SP tlog-proof): entry index, audit path and checkpoint.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use super::note::NOTE_BYTES_MAX;
use super::{
    Hash, NoteError, SignedCheckpoint, UNKNOWN_ENTRY, is_valid_inclusion_proof, leaf_hash,
};
use crate::identity::PublicKey;

const FIRST_LINE: &str = "c2sp.org/tlog-proof@v1";

/// Maximum size in bytes of a serialized inclusion proof: a signed checkpoint and at most 64 hashes.
const PROOF_BYTES_MAX: usize = NOTE_BYTES_MAX + 4096;

/// Error from parsing or verifying an inclusion proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProofError {
    /// The text is not a well-formed inclusion proof.
    #[error("malformed inclusion proof (tlog-proof)")]
    Malformed,
    /// The embedded checkpoint is invalid.
    #[error("invalid inclusion proof: {0}")]
    Checkpoint(#[from] NoteError),
    /// The checkpoint's tree does not contain the entry at this index.
    #[error("the inclusion proof does not show this envelope at log index {0}")]
    NotIncluded(u64),
}

/// Proof that an entry is in a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InclusionProof {
    /// Zero-based entry index.
    pub index: u64,
    /// Audit path: sibling hashes from the leaf to the root.
    pub hashes: Vec<Hash>,
    /// Signed checkpoint (log size and Merkle root hash) that the proof leads to, in the C2SP signed-note format.
    pub checkpoint: String,
}

impl InclusionProof {
    /// Parses a tlog-proof file without verifying it.
    ///
    /// # Errors
    /// [`ProofError::Malformed`].
    pub fn from_text(text: &str) -> Result<Self, ProofError> {
        let parse = || {
            let (proof, checkpoint) = text.split_once("\n\n")?;
            let mut lines = proof.lines().peekable();
            lines.next().filter(|line| *line == FIRST_LINE)?;
            lines.next_if(|line| line.starts_with("extra "));
            let index = lines.next()?.strip_prefix("index ")?;
            let decode_hash = |line| STANDARD.decode(line).ok()?.try_into().ok();
            Some(Self {
                index: index.parse().ok().filter(|number: &u64| number.to_string() == index)?,
                hashes: lines.map(decode_hash).collect::<Option<_>>()?,
                checkpoint: checkpoint.to_owned(),
            })
        };
        if text.len() > PROOF_BYTES_MAX {
            return Err(ProofError::Malformed);
        }
        parse().ok_or(ProofError::Malformed)
    }

    /// Verifies that `entry` is in a log signed by `key`, and returns the checkpoint.
    ///
    /// # Errors
    /// [`ProofError`].
    pub fn verify(&self, entry: &Hash, key: &PublicKey) -> Result<SignedCheckpoint, ProofError> {
        let signed = SignedCheckpoint::parse_and_verify(&self.checkpoint, key)?;
        let (size, root) = (signed.checkpoint.size, &signed.checkpoint.root);
        let is_known = *entry != UNKNOWN_ENTRY;
        if !is_known
            || !is_valid_inclusion_proof(leaf_hash(entry), self.index, size, root, &self.hashes)
        {
            return Err(ProofError::NotIncluded(self.index));
        }
        Ok(signed)
    }
}

impl fmt::Display for InclusionProof {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{FIRST_LINE}\nindex {}", self.index)?;
        for hash in &self.hashes {
            writeln!(f, "{}", STANDARD.encode(hash))?;
        }
        write!(f, "\n{}", self.checkpoint)
    }
}
