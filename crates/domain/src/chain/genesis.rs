//! The document that founds a federation. Its id names the federation in every vote and every block.

use std::collections::{BTreeMap, BTreeSet};

use bizra_proof::digest::Digest;
use bizra_proof::envelope::timestamp_text;
use bizra_proof::identity::{KeyUse, PublicKey, Signature, is_label};
use serde::{Deserialize, Serialize};

use super::block::TRANSACTION_BYTES_MAX;
use super::{Validator, canonical, sha256};
use crate::gossip::roster::MEMBERS_MAX;

/// What a federation never goes beyond.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ChainLimits {
    /// Members that vote.
    pub validators_max: usize,
    /// Bytes of the body of a block.
    pub block_bytes_max: usize,
}

impl Default for ChainLimits {
    /// The most that a node can take.
    fn default() -> Self {
        Self { validators_max: MEMBERS_MAX, block_bytes_max: 256 << 10 }
    }
}

/// What founders sign.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Genesis {
    /// What people call the federation.
    pub name: String,
    /// When this was drafted, in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The first validators: at least two.
    pub founders: Vec<Validator>,
    /// How many of them must sign: more than half.
    pub threshold: usize,
    /// Digest of the first constitution.
    pub constitution: Digest,
    /// They hold for good.
    pub limits: ChainLimits,
}

/// Why a genesis document founds nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GenesisError {
    /// It breaks this rule.
    #[error("{0}")]
    Rule(&'static str),
    /// Too few signed it.
    #[error("{found} founders have signed it as it is, and it takes {needed}")]
    Signatures {
        /// Signatures that hold.
        found: usize,
        /// Its threshold.
        needed: usize,
    },
}

impl Genesis {
    /// The SHA-256 of its canonical form, which founders sign with [`KeyUse::Genesis`].
    ///
    /// # Errors
    /// [`GenesisError::Rule`].
    pub fn id(&self) -> Result<Digest, GenesisError> {
        let Self { founders, limits, .. } = self;
        let (count, most) = (founders.len(), ChainLimits::default());
        let keys: BTreeSet<_> = founders.iter().flat_map(|it| [it.key, it.identity]).collect();
        let rules = [
            (count >= 2, "a federation has at least two founders; bizra invite brings another"),
            (keys.len() == 2 * count, "each founder has keys of its own"),
            (
                is_label(&self.name) && founders.iter().all(|it| is_label(&it.name)),
                "a name has 1 to 64 characters and no control characters",
            ),
            (
                (count / 2 + 1..=count).contains(&self.threshold),
                "the threshold is more than half of the founders, and at most all",
            ),
            (
                (count..=most.validators_max).contains(&limits.validators_max)
                    && (2 * TRANSACTION_BYTES_MAX..=most.block_bytes_max)
                        .contains(&limits.block_bytes_max),
                "its limits are none that a node can keep",
            ),
            (timestamp_text(self.at_ms).is_some(), "at_ms is no time"),
        ];
        if let Some((_, broken)) = rules.into_iter().find(|(holds, _)| !holds) {
            return Err(GenesisError::Rule(broken));
        }
        Ok(sha256(&canonical(self).map_err(|_| GenesisError::Rule("it has no canonical form"))?))
    }
}

/// A genesis document with the signatures that it has so far.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct SignedGenesis {
    /// The document.
    pub genesis: Genesis,
    /// By the identity of the founder.
    pub signatures: BTreeMap<PublicKey, Signature>,
}

impl SignedGenesis {
    /// The founders whose signatures hold.
    pub fn signers(&self) -> Vec<&Validator> {
        let Ok(id) = self.genesis.id() else { return Vec::new() };
        let has_signed = |Validator { identity, .. }: &&Validator| {
            let holds = |signature| identity.verify(KeyUse::Genesis, id.as_bytes(), signature);
            self.signatures.get(identity).is_some_and(|signature| holds(signature).is_ok())
        };
        self.genesis.founders.iter().filter(has_signed).collect()
    }

    /// Takes over the signatures that hold from another copy of the same document.
    pub fn merge(&mut self, other: &Self) {
        if self.genesis == other.genesis {
            let signed = other.signers().into_iter().map(|founder| founder.identity);
            self.signatures.extend(signed.map(|key| (key, other.signatures[&key])));
        }
    }

    /// Checks that it founds a federation, and tells its id.
    ///
    /// # Errors
    /// [`GenesisError`].
    pub fn verify(&self) -> Result<Digest, GenesisError> {
        let (id, found, needed) =
            (self.genesis.id()?, self.signers().len(), self.genesis.threshold);
        if found < needed { Err(GenesisError::Signatures { found, needed }) } else { Ok(id) }
    }
}
