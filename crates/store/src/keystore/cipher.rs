//! Symmetric encryption of secret keys: XChaCha20-Poly1305, with argon2id key derivation for passphrases.

use std::fmt;

use argon2::{Algorithm, Argon2, Block, Params, Version};
use bizra_domain::passphrase::Passphrase;
use bizra_proof::bytes;
use chacha20poly1305::aead::{AeadInOut, KeyInit};
use chacha20poly1305::{Tag, XChaCha20Poly1305};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, Zeroizing};

use super::KeystoreError;
use super::key_file::KeyFileError;

/// Size of an encrypted secret key in bytes: ciphertext and tag.
pub(super) const SEALED_BYTES: usize = 48;
/// Nonce size in bytes; large enough for random nonces.
pub(super) const NONCE_BYTES: usize = 24;
pub(super) const TAG_BYTES: usize = 16;
const SALT_BYTES: usize = 16;

/// argon2id cost parameters: the second recommended option of RFC 9106, section 4. A file may specify higher costs, up
/// to limits that prevent resource exhaustion.
const MEMORY_KIB: u32 = 64 << 10;
const MEMORY_KIB_MAX: u32 = 1 << 20;
const PASSES: u32 = 3;
const PASSES_MAX: u32 = 10;
const LANES: u32 = 4;
const LANES_MAX: u32 = 16;

/// Key derivation parameters, as stored in a file header.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KdfParams {
    name: String,
    memory_kib: u32,
    passes: u32,
    lanes: u32,
    salt: String,
}

impl KdfParams {
    /// Returns the default argon2id cost parameters with a new random salt.
    pub(super) fn generate() -> Result<Self, KeystoreError> {
        let salt = random_bytes::<SALT_BYTES>()?;
        Ok(Self {
            name: "argon2id".to_owned(),
            memory_kib: MEMORY_KIB,
            passes: PASSES,
            lanes: LANES,
            salt: bytes::to_hex(&salt),
        })
    }

    /// Derives an encryption key from `passphrase` with argon2id. Takes about 100 ms and 64 MiB, or more if the key file's
    /// header specifies higher costs.
    pub(super) fn derive(&self, passphrase: &Passphrase) -> Result<CipherKey, KeyFileError> {
        if self.name != "argon2id" {
            return Err(KeyFileError::UnsupportedVersion);
        }
        for (name, value, min, max) in [
            ("memory_kib", self.memory_kib, MEMORY_KIB, MEMORY_KIB_MAX),
            ("passes", self.passes, PASSES, PASSES_MAX),
            ("lanes", self.lanes, 1, LANES_MAX),
        ] {
            if !(min..=max).contains(&value) {
                return Err(KeyFileError::KdfCostOutOfRange { name, value, min, max });
            }
        }
        let salt = bytes::from_hex::<SALT_BYTES>(&self.salt).map_err(|_| KeyFileError::Damaged)?;
        let params = Params::new(self.memory_kib, self.passes, self.lanes, Some(32));
        let params = params.map_err(|_| KeyFileError::Damaged)?;
        let count = params.block_count();
        // Allocate the memory here: the library does not zeroize its own, and aborts if allocation fails.
        let mut blocks = Vec::new();
        blocks.try_reserve_exact(count).map_err(|_| KeyFileError::OutOfMemory)?;
        blocks.resize(count, Block::new());
        let mut key = CipherKey(Zeroizing::new([0; 32]));
        let argon2 = Argon2::new(Algorithm::Argon2id, Version::V0x13, params);
        let result = argon2.hash_password_into_with_memory(
            passphrase.as_bytes(),
            &salt,
            &mut *key.0,
            blocks.as_mut_slice(),
        );
        blocks.zeroize();
        result.map(|()| key).map_err(|_| KeyFileError::Damaged)
    }
}

/// Symmetric key. Zeroized on drop and redacted in `Debug` output.
#[derive(Clone)]
pub(super) struct CipherKey(Zeroizing<[u8; 32]>);

impl CipherKey {
    /// Generates a random key.
    pub(super) fn random() -> Result<Self, KeystoreError> {
        let mut key = Zeroizing::new([0; 32]);
        getrandom::fill(&mut *key).map_err(KeystoreError::Random)?;
        Ok(Self(key))
    }

    pub(super) fn from_bytes(bytes: Zeroizing<[u8; 32]>) -> Self {
        Self(bytes)
    }

    pub(super) fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Encrypts a secret, with `header` as associated data.
    pub(super) fn seal(
        &self,
        nonce: &[u8; NONCE_BYTES],
        header: &[u8],
        secret: &[u8; 32],
    ) -> Option<[u8; SEALED_BYTES]> {
        let mut sealed = [0; SEALED_BYTES];
        let (text, tag) = sealed.split_at_mut(SEALED_BYTES - TAG_BYTES);
        text.copy_from_slice(secret);
        // Fails only for plaintexts of many gigabytes.
        match self.cipher().encrypt_inout_detached(nonce.into(), header, (&mut *text).into()) {
            Ok(computed_tag) => tag.copy_from_slice(&computed_tag),
            Err(_) => {
                sealed.zeroize();
                return None;
            }
        }
        Some(sealed)
    }

    /// Decrypts a secret; `None` if the key is wrong or the ciphertext, nonce or header was modified.
    pub(super) fn open(
        &self,
        nonce: &[u8; NONCE_BYTES],
        header: &[u8],
        sealed: &[u8; SEALED_BYTES],
    ) -> Option<Zeroizing<[u8; 32]>> {
        let (text, tag) = sealed.split_at(SEALED_BYTES - TAG_BYTES);
        let mut secret = Zeroizing::new([0; 32]);
        secret.copy_from_slice(text);
        let tag = Tag::try_from(tag).ok()?;
        let buffer = (&mut secret[..]).into();
        self.cipher().decrypt_inout_detached(nonce.into(), header, buffer, &tag).ok()?;
        Some(secret)
    }

    pub(super) fn cipher(&self) -> XChaCha20Poly1305 {
        XChaCha20Poly1305::new((&*self.0).into())
    }
}

impl fmt::Debug for CipherKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CipherKey(hidden)")
    }
}

/// Returns random bytes for non-secret values such as salts and nonces.
pub(super) fn random_bytes<const N: usize>() -> Result<[u8; N], KeystoreError> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(KeystoreError::Random)?;
    Ok(bytes)
}
