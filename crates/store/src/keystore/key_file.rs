//! Passphrase-encrypted key files: the keystore's data key, identity exports and backup keys.
//!
//! Such a file is a JSON object:
//!
//! | member | value |
//! |---|---|
//! | `type` | `bizra-keystore-key`, `bizra-identity-export` or `bizra-backup-key` |
//! | `version` | 1 |
//! | `kdf` | `name` (`argon2id`), `memory_kib`, `passes`, `lanes`, `salt` (32 hex digits) |
//! | `cipher` | `xchacha20poly1305` |
//! | `nonce` | 48 hex digits |
//! | `label`, `public_key` | exports only, in plaintext: the label or null, and the public key |
//! | `ciphertext` | 96 hex digits: 32 secret bytes and their tag |
//! | `checksum` | 64 hex digits: the domain digest of the canonical form (RFC 8785) of all the others |
//!
//! The key is derived from the passphrase with argon2id (RFC 9106). The canonical form of all members except the last
//! two is the associated data, so none of them can be changed. The checksum is unkeyed and adds no security. It
//! distinguishes a truncated or corrupt file from a wrong passphrase, which the cipher cannot do.

use bizra_domain::passphrase::Passphrase;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::{bytes, json};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use zeroize::Zeroizing;

use super::KeystoreError;
use super::cipher::{CipherKey, KdfParams, NONCE_BYTES, random_bytes};

const VERSION: u32 = 1;
const CIPHER: &str = "xchacha20poly1305";

/// Error from decrypting a passphrase-encrypted file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyFileError {
    /// The file is intact, but the passphrase is wrong.
    #[error("the passphrase is wrong")]
    WrongPassphrase,
    /// The file is corrupt or truncated.
    #[error("the file was modified or truncated; restore it from a backup")]
    Damaged,
    /// The file is not of the expected type.
    #[error("the key file is not of type {0}")]
    WrongType(&'static str),
    /// The file was written by a newer version.
    #[error("the key file was written by a newer version of bizra; upgrade to read it")]
    UnsupportedVersion,
    /// A key derivation cost is too high, or too low to be safe.
    #[error("key derivation parameter {name} is {value}, but must be between {min} and {max}")]
    KdfCostOutOfRange {
        /// Parameter name.
        name: &'static str,
        /// Out-of-range value that the key file gives for the key derivation parameter.
        value: u32,
        /// Minimum allowed value.
        min: u32,
        /// Maximum allowed value of the key derivation parameter.
        max: u32,
    },
    /// Not enough memory for key derivation.
    #[error("not enough memory to derive the key from the passphrase")]
    OutOfMemory,
}

/// Kind of secret key that a passphrase-encrypted file holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyFileKind {
    /// The key that encrypts every identity of a keystore.
    DataKey,
    /// Exported secret key of one identity.
    Export,
    /// The key that encrypts one file of a backup.
    Backup,
}

impl KeyFileKind {
    fn as_str(self) -> &'static str {
        match self {
            Self::DataKey => "bizra-keystore-key",
            Self::Export => "bizra-identity-export",
            Self::Backup => "bizra-backup-key",
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct RawKeyFile {
    #[serde(rename = "type")]
    _kind: String,
    version: u32,
    kdf: KdfParams,
    cipher: String,
    nonce: String,
    label: Option<String>,
    public_key: Option<String>,
    ciphertext: String,
    #[serde(rename = "checksum")]
    _checksum: String,
}

/// Decrypted contents of a key file.
#[derive(Debug)]
pub(super) struct DecryptedKeyFile {
    pub(super) secret: Zeroizing<[u8; 32]>,
    pub(super) label: Option<String>,
    pub(super) public_key: Option<String>,
}

/// Encrypts `secret` with a passphrase into a JSON key file. The fields of `plaintext_fields` are stored in plaintext and
/// authenticated.
pub(super) fn encrypt_key_file(
    kind: KeyFileKind,
    plaintext_fields: Map<String, Value>,
    secret: &[u8; 32],
    passphrase: &Passphrase,
) -> Result<Vec<u8>, KeystoreError> {
    let kdf = KdfParams::generate()?;
    let key = kdf.derive(passphrase).map_err(KeystoreError::Import)?;
    let nonce = random_bytes::<NONCE_BYTES>()?;
    let mut file = plaintext_fields;
    for (field, value) in [
        ("type", json!(kind.as_str())),
        ("version", json!(VERSION)),
        ("kdf", json!(kdf)),
        ("cipher", json!(CIPHER)),
        ("nonce", json!(bytes::to_hex(&nonce))),
    ] {
        file.insert(field.to_owned(), value);
    }
    let damaged = |_| KeystoreError::Import(KeyFileError::Damaged);
    let mut file = Value::Object(file);
    let header = json::to_canonical_bytes(&file).map_err(damaged)?;
    let ciphertext = key.seal(&nonce, &header, secret).ok_or(KeyFileError::Damaged);
    file["ciphertext"] = json!(bytes::to_hex(&ciphertext.map_err(KeystoreError::Import)?));
    file["checksum"] = json!(checksum(&file).map_err(KeystoreError::Import)?);
    let mut text = json::to_canonical_bytes(&file).map_err(damaged)?;
    text.push(b'\n');
    Ok(text)
}

/// Decrypts a passphrase-encrypted key file, as written by [`encrypt_key_file`].
pub(super) fn decrypt_key_file(
    kind: KeyFileKind,
    text: &[u8],
    passphrase: &Passphrase,
) -> Result<DecryptedKeyFile, KeyFileError> {
    let mut file = json::parse(text).map_err(|_| KeyFileError::Damaged)?;
    if file.get("type").and_then(Value::as_str) != Some(kind.as_str()) {
        return Err(KeyFileError::WrongType(kind.as_str()));
    }
    let raw = RawKeyFile::deserialize(&file);
    let fields = file.as_object_mut().ok_or(KeyFileError::Damaged)?;
    let stored_checksum = fields.remove("checksum");
    if stored_checksum != Some(Value::String(checksum(&file)?)) {
        return Err(KeyFileError::Damaged);
    }
    // The checksum matches, so later failures are not accidental corruption.
    let raw = raw.map_err(|_| KeyFileError::UnsupportedVersion)?;
    if raw.version != VERSION || raw.cipher != CIPHER {
        return Err(KeyFileError::UnsupportedVersion);
    }
    let nonce = bytes::from_hex(&raw.nonce).map_err(|_| KeyFileError::Damaged)?;
    let ciphertext = bytes::from_hex(&raw.ciphertext).map_err(|_| KeyFileError::Damaged)?;
    if let Some(fields) = file.as_object_mut() {
        fields.remove("ciphertext");
    }
    let header = json::to_canonical_bytes(&file).map_err(|_| KeyFileError::Damaged)?;
    let key: CipherKey = raw.kdf.derive(passphrase)?;
    let secret = key.open(&nonce, &header, &ciphertext).ok_or(KeyFileError::WrongPassphrase)?;
    Ok(DecryptedKeyFile { secret, label: raw.label, public_key: raw.public_key })
}

fn checksum(file: &Value) -> Result<String, KeyFileError> {
    let bytes = json::to_canonical_bytes(file).map_err(|_| KeyFileError::Damaged)?;
    Ok(domain_separated_digest(&bytes).to_hex())
}
