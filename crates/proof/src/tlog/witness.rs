//! Witness cosignatures (C2SP tlog-cosignature, Ed25519).
//!
//! A cosignature attests that a checkpoint is consistent with all that the witness has seen of the log.

use std::fmt;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use sha2::{Digest as _, Sha256};

use super::Checkpoint;
use crate::bytes::to_hex;
use crate::identity::{NodeKey, PublicKey, Signature, SignaturePurpose};

/// Byte that identifies a timestamped Ed25519 cosignature in the C2SP signed-note format.
const COSIGNATURE: u8 = 4;

/// Public key of a witness, a third party that cosigns a transparency log's checkpoints. Displays as `name+id+key`
/// (C2SP signed-note).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Witness(pub PublicKey);

impl Witness {
    /// Creates the cosignature line for `checkpoint`, timestamped `timestamp_s` (Unix seconds).
    pub fn cosign(key: &NodeKey, checkpoint: &Checkpoint, timestamp_s: u64) -> String {
        let witness = Self(*key.public_key());
        let signed =
            key.sign(SignaturePurpose::Cosignature, &signing_bytes(checkpoint, timestamp_s));
        let bytes = [&witness.id()[..], &timestamp_s.to_be_bytes(), &signed.signature.0].concat();
        format!("\u{2014} {} {}", witness.name(), STANDARD.encode(bytes))
    }

    /// Whether `signature_line` is this witness's valid cosignature on `checkpoint`.
    pub fn is_valid_cosignature(&self, checkpoint: &Checkpoint, signature_line: &str) -> bool {
        let verify = || {
            let (name, bytes) = signature_line.strip_prefix("\u{2014} ")?.split_once(' ')?;
            let bytes = STANDARD.decode(bytes).ok().filter(|_| name == self.name())?;
            let (at_s, signature) = bytes.strip_prefix(&self.id())?.split_first_chunk()?;
            let statement = signing_bytes(checkpoint, u64::from_be_bytes(*at_s));
            let signature = Signature(signature.try_into().ok()?);
            self.0.verify(SignaturePurpose::Cosignature, &statement, &signature).ok()
        };
        verify().is_some()
    }

    /// Name that identifies this witness in the signature lines of a checkpoint.
    pub fn name(&self) -> String {
        format!("bizra-witness/{}", self.0.node_id())
    }

    fn key_bytes_with_algorithm_prefix(&self) -> Vec<u8> {
        [&[COSIGNATURE], &self.0.as_bytes()[..]].concat()
    }

    fn id(&self) -> [u8; 4] {
        let hash = Sha256::digest(
            [self.name().as_bytes(), b"\n", &self.key_bytes_with_algorithm_prefix()].concat(),
        );
        [hash[0], hash[1], hash[2], hash[3]]
    }
}

fn signing_bytes(checkpoint: &Checkpoint, timestamp_s: u64) -> Vec<u8> {
    format!("time {timestamp_s}\n{}", checkpoint.to_text()).into_bytes()
}

impl fmt::Display for Witness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}+{}+{}",
            self.name(),
            to_hex(&self.id()),
            STANDARD.encode(self.key_bytes_with_algorithm_prefix())
        )
    }
}
