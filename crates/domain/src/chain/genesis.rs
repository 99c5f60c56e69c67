//! Genesis document of a federation. Its id identifies the federation in every vote and every block.

use std::collections::{BTreeMap, BTreeSet};

use bizra_proof::digest::Digest;
use bizra_proof::envelope::format_timestamp;
use bizra_proof::identity::{PublicKey, Signature, SignaturePurpose, is_valid_identity_label};
use serde::{Deserialize, Serialize};

use super::block::TRANSACTION_BYTES_MAX;
use super::{Validator, sha256, to_canonical_json};
use crate::gossip::roster::MEMBERS_MAX;

/// Maximum validator count and block size of a federation, fixed by its genesis document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChainLimits {
    /// Maximum number of validators.
    pub validators_max: usize,
    /// Maximum size of a block body, in bytes.
    pub block_bytes_max: usize,
}

impl Default for ChainLimits {
    /// Returns the largest validator count and block size that a node supports.
    fn default() -> Self {
        Self { validators_max: MEMBERS_MAX, block_bytes_max: 256 << 10 }
    }
}

/// Founding document of a federation: its name, first validators and limits. The founders sign it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Genesis {
    /// Display name of the federation, 1 to 64 characters.
    pub name: String,
    /// Time at which the genesis document was created, in Unix milliseconds.
    pub at_ms: i64,
    /// Initial validator set: at least two.
    pub founders: Vec<Validator>,
    /// Number of founder signatures required: more than half of the founders.
    pub threshold: usize,
    /// Digest of the federation's initial constitution (gate configuration).
    pub constitution: Digest,
    /// Maximum validator count and block size, fixed for the lifetime of the federation.
    pub limits: ChainLimits,
}

/// Validation error of a genesis document.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GenesisError {
    /// The genesis document violates a validation rule, which the string describes.
    #[error("{0}")]
    Rule(&'static str),
    /// Too few founders signed.
    #[error("the genesis document has {found} valid founder signatures, {needed} required")]
    Signatures {
        /// Number of valid signatures.
        found: usize,
        /// Number of founder signatures required.
        needed: usize,
    },
}

impl Genesis {
    /// Validates the document and returns the SHA-256 of its canonical form, which founders sign with
    /// [`SignaturePurpose::Genesis`].
    ///
    /// # Errors
    /// [`GenesisError::Rule`].
    pub fn id(&self) -> Result<Digest, GenesisError> {
        let Self { founders, limits, .. } = self;
        let (count, supported) = (founders.len(), ChainLimits::default());
        let keys: BTreeSet<_> = founders.iter().flat_map(|it| [it.key, it.identity]).collect();
        let rules = [
            (count >= 2, "a federation needs at least two founders; add one with bizra invite"),
            (keys.len() == 2 * count, "founders must have distinct keys"),
            (
                is_valid_identity_label(&self.name)
                    && founders.iter().all(|it| is_valid_identity_label(&it.name)),
                "a name must have 1 to 64 characters and no control characters",
            ),
            (
                (count / 2 + 1..=count).contains(&self.threshold),
                "the signature threshold must be more than half of the founders, and at most all",
            ),
            (
                (count..=supported.validators_max).contains(&limits.validators_max)
                    && (2 * TRANSACTION_BYTES_MAX..=supported.block_bytes_max)
                        .contains(&limits.block_bytes_max),
                "validators_max or block_bytes_max is outside the supported range",
            ),
            (format_timestamp(self.at_ms).is_some(), "at_ms is not a valid timestamp"),
        ];
        if let Some((_, violation)) = rules.into_iter().find(|(is_satisfied, _)| !is_satisfied) {
            return Err(GenesisError::Rule(violation));
        }
        Ok(sha256(&to_canonical_json(self).map_err(|_| {
            GenesisError::Rule("the genesis document cannot be serialized as canonical JSON")
        })?))
    }
}

/// A genesis document with the signatures collected so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignedGenesis {
    /// The genesis document that is being signed.
    pub genesis: Genesis,
    /// Signatures, keyed by founder identity.
    pub signatures: BTreeMap<PublicKey, Signature>,
}

impl SignedGenesis {
    /// The founders with a valid signature.
    pub fn signers(&self) -> Vec<&Validator> {
        let Ok(id) = self.genesis.id() else { return Vec::new() };
        let has_signed = |Validator { identity, .. }: &&Validator| {
            let verify =
                |signature| identity.verify(SignaturePurpose::Genesis, id.as_bytes(), signature);
            self.signatures.get(identity).is_some_and(|signature| verify(signature).is_ok())
        };
        self.genesis.founders.iter().filter(has_signed).collect()
    }

    /// Merges the valid signatures from another copy of the same document.
    pub fn merge(&mut self, other: &Self) {
        if self.genesis == other.genesis {
            let signers = other.signers().into_iter().map(|founder| founder.identity);
            self.signatures.extend(signers.map(|key| (key, other.signatures[&key])));
        }
    }

    /// Verifies the document and its signature threshold, and returns the federation id.
    ///
    /// # Errors
    /// [`GenesisError`].
    pub fn verify(&self) -> Result<Digest, GenesisError> {
        let (id, found, needed) =
            (self.genesis.id()?, self.signers().len(), self.genesis.threshold);
        if found < needed { Err(GenesisError::Signatures { found, needed }) } else { Ok(id) }
    }
}
