//! Checkpoints: a log's size and root hash in a signed note (C2SP tlog-checkpoint, signed-note).

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use super::Hash;
use crate::identity::{LOG_TAG, PublicKey, Signature, SignaturePurpose, SignatureWithSigner};

/// Maximum size in bytes of a C2SP signed note; fits a checkpoint with a few dozen cosignatures.
pub(super) const NOTE_BYTES_MAX: usize = 64 << 10;

/// Byte that identifies Ed25519 as the signature algorithm in the C2SP signed-note format.
const ED25519: u8 = 1;

/// Error from parsing or verifying a signed checkpoint of the transparency log, or from parsing the log's public key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoteError {
    /// The signed checkpoint or the log key cannot be parsed.
    #[error("malformed signed checkpoint or log key")]
    Malformed,
    /// No valid signature by the expected key.
    #[error("the checkpoint has no valid signature by the expected key")]
    Signature,
}

/// Snapshot of a transparency log: its size and Merkle root hash at one point in time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// Transparency log id: 128 random bits, generated when the node's database is created. A copy of the database gets
    /// a new id.
    pub log_id: [u8; 16],
    /// Number of entries.
    pub size: u64,
    /// Merkle root hash.
    pub root: Hash,
}

impl Checkpoint {
    /// First line of the checkpoint's text form (the "origin"), which names both the log and its signing key.
    pub fn origin(&self) -> String {
        format_checkpoint_origin_line(&self.log_id)
    }

    /// Bytes to sign with [`SignaturePurpose::Log`]: the checkpoint's text without its fixed prefix, which signing adds
    /// back.
    pub fn signing_bytes(&self) -> Vec<u8> {
        self.to_text().split_off(LOG_TAG.len()).into_bytes()
    }

    /// Combines the checkpoint and a signature over [`Checkpoint::signing_bytes`] into a C2SP signed note.
    pub fn attach_signature(self, signed: &SignatureWithSigner) -> SignedCheckpoint {
        let key = LogVerifierKey { log_id: self.log_id, key: signed.public_key };
        let signature = [&key.id()[..], &signed.signature.0].concat();
        let (text, origin) = (self.to_text(), self.origin());
        let note = format!("{text}\n\u{2014} {origin} {}\n", STANDARD.encode(signature));
        SignedCheckpoint { checkpoint: self, key: signed.public_key, note }
    }

    /// Parses the checkpoint in a C2SP signed note without verifying signatures.
    pub fn from_note(note: &str) -> Option<Self> {
        Self::from_text(note.get(..=note.find("\n\n")?)?)
    }

    pub(super) fn to_text(&self) -> String {
        format!("{}\n{}\n{}\n", self.origin(), self.size, STANDARD.encode(self.root))
    }

    fn from_text(text: &str) -> Option<Self> {
        let mut lines = text.lines();
        let log_id = log_id_from_origin(lines.next()?)?;
        let size = lines.next()?.parse().ok()?;
        let root = STANDARD.decode(lines.next()?).ok()?.try_into().ok()?;
        let checkpoint = Self { log_id, size, root };
        (checkpoint.to_text() == text).then_some(checkpoint)
    }
}

fn format_checkpoint_origin_line(log_id: &[u8; 16]) -> String {
    format!("{}{}", String::from_utf8_lossy(LOG_TAG), crate::bytes::to_hex(log_id))
}

fn log_id_from_origin(origin: &str) -> Option<[u8; 16]> {
    let log = origin.as_bytes().strip_prefix(LOG_TAG)?;
    crate::bytes::from_hex(std::str::from_utf8(log).ok()?).ok()
}

/// A checkpoint with a valid signature.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SignedCheckpoint {
    /// The checkpoint body.
    pub checkpoint: Checkpoint,
    /// Signer's public key.
    pub key: PublicKey,
    /// The checkpoint with its signatures as text, in the C2SP signed-note format.
    pub note: String,
}

impl SignedCheckpoint {
    /// Parses a checkpoint in the C2SP signed-note format and verifies the signature by `key`. Other signatures are
    /// ignored.
    ///
    /// # Errors
    /// [`NoteError`].
    pub fn parse_and_verify(note: &str, key: &PublicKey) -> Result<Self, NoteError> {
        let (text, signatures) = note.rsplit_once("\n\n").ok_or(NoteError::Malformed)?;
        let text = format!("{text}\n");
        let checkpoint = Checkpoint::from_text(&text).ok_or(NoteError::Malformed)?;
        if note.len() > NOTE_BYTES_MAX || !note.ends_with('\n') {
            return Err(NoteError::Malformed);
        }
        let (origin, id) =
            (checkpoint.origin(), LogVerifierKey { log_id: checkpoint.log_id, key: *key }.id());
        let signature = signatures.lines().find_map(|line| {
            let (name, signature) = line.strip_prefix("\u{2014} ")?.split_once(' ')?;
            let signature = STANDARD.decode(signature).ok().filter(|_| name == origin)?;
            <[u8; 64]>::try_from(signature.strip_prefix(&id)?).ok()
        });
        let signature = Signature(signature.ok_or(NoteError::Signature)?);
        let result = key.verify(SignaturePurpose::Log, &checkpoint.signing_bytes(), &signature);
        result.map_err(|_| NoteError::Signature)?;
        Ok(Self { checkpoint, key: *key, note: note.to_owned() })
    }
}

/// Id and public key of a transparency log, for verifying its checkpoints. Displays in the signed-note format
/// `name+id+key`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogVerifierKey {
    /// Log id.
    pub log_id: [u8; 16],
    /// Public key of the node that signs the log's checkpoints.
    pub key: PublicKey,
}

impl LogVerifierKey {
    /// Parses a log key in the signed-note format `name+id+key`.
    ///
    /// # Errors
    /// [`NoteError::Malformed`] for anything else.
    pub fn from_text(text: &str) -> Result<Self, NoteError> {
        let parse = || {
            let (name, key) = text.split_once('+')?;
            let key = STANDARD.decode(key.split_once('+')?.1).ok()?;
            let key = PublicKey::from_bytes(key.strip_prefix(&[ED25519])?.try_into().ok()?).ok()?;
            Some(Self { log_id: log_id_from_origin(name)?, key })
        };
        parse().filter(|key| key.to_string() == text).ok_or(NoteError::Malformed)
    }

    fn id(&self) -> [u8; 4] {
        key_id(&format_checkpoint_origin_line(&self.log_id), self.key.as_bytes())
    }
}

impl fmt::Display for LogVerifierKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = [&[ED25519], &self.key.as_bytes()[..]].concat();
        let (name, id) =
            (format_checkpoint_origin_line(&self.log_id), crate::bytes::to_hex(&self.id()));
        write!(f, "{name}+{id}+{}", STANDARD.encode(key))
    }
}

/// Computes the four-byte key id (C2SP signed-note) that precedes a signature, so that verifiers can find the one by a
/// known key.
pub(super) fn key_id(name: &str, key: &[u8; 32]) -> [u8; 4] {
    let hash = Sha256::new().chain_update(name).chain_update([b'\n', ED25519]).chain_update(key);
    let mut id = [0; 4];
    id.copy_from_slice(&hash.finalize()[..4]);
    id
}
