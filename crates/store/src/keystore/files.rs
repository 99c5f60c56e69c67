//! Identity file format.

use std::path::Path;
use std::sync::Arc;

use bizra_os::private_file;
use bizra_proof::id::NodeId;
use bizra_proof::identity::{IdentityInfo, NodeKey, is_valid_identity_label};
use bizra_proof::{bytes, json};
use serde::{Deserialize, Serialize};
use serde_json::json;
use zeroize::Zeroizing;

use super::cipher::{CipherKey, NONCE_BYTES, SEALED_BYTES, random_bytes};
use super::{FILE_BYTES_MAX, KeystoreError, StoredIdentity};

const VERSION: u32 = 1;
/// `protection` value of an identity file whose secret key is in plaintext, protected only by the file mode.
const PROTECTION_NONE: &str = "none";
/// `protection` value of an identity file whose secret key is encrypted with the keystore's data key.
const PROTECTION_ENCRYPTED: &str = "xchacha20poly1305";

#[derive(Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile<'a> {
    version: u32,
    protection: &'a str,
    label: Option<String>,
    public_key: &'a str,
    #[serde(borrow, default, skip_serializing_if = "Option::is_none")]
    nonce: Option<&'a str>,
    /// Secret key in hex, plaintext or encrypted; borrowed from a zeroizing buffer.
    secret: &'a str,
}

/// Signing key and its metadata, as read from an identity file in the keystore.
pub(super) struct LoadedIdentity {
    pub(super) identity: StoredIdentity,
    pub(super) is_encrypted: bool,
}

/// Writes an identity to `dir/name`. The secret key is encrypted if the keystore's encryption key is given.
pub(super) fn write_identity_file(
    dir: &Path,
    name: &str,
    node_key: &NodeKey,
    label: Option<&str>,
    encryption_key: Option<&CipherKey>,
) -> Result<(), KeystoreError> {
    let path = dir.join(name);
    let damaged = |problem| KeystoreError::Damaged { path: path.clone(), problem };
    let public_key_hex = node_key.public_key().to_hex();
    let label = label.map(str::to_owned);
    let (nonce, secret) = match encryption_key {
        None => (None, Zeroizing::new(bytes::to_hex(node_key.expose_secret()))),
        Some(encryption_key) => {
            let nonce = random_bytes::<NONCE_BYTES>()?;
            let header =
                aead_associated_data(label.as_deref(), &public_key_hex).map_err(damaged)?;
            let sealed = encryption_key.seal(&nonce, &header, node_key.expose_secret());
            let sealed = sealed.ok_or_else(|| damaged("failed to encrypt the secret key"))?;
            (Some(bytes::to_hex(&nonce)), Zeroizing::new(bytes::to_hex(&sealed)))
        }
    };
    let file = IdentityFile {
        version: VERSION,
        protection: if encryption_key.is_some() { PROTECTION_ENCRYPTED } else { PROTECTION_NONE },
        label,
        public_key: &public_key_hex,
        nonce: nonce.as_deref(),
        secret: &secret,
    };
    // Preallocate the maximum: reallocation would leave copies of the secret in memory.
    let mut text = Zeroizing::new(Vec::with_capacity(FILE_BYTES_MAX));
    serde_json::to_writer(&mut *text, &file)
        .map_err(|error| KeystoreError::Io { path: path.clone(), source: error.into() })?;
    text.push(b'\n');
    Ok(private_file::write(dir, name, &text)?)
}

/// Reads the identity `id`. An encrypted file requires `encryption_key`.
pub(super) fn read_identity_file(
    path: &Path,
    id: NodeId,
    encryption_key: Option<&CipherKey>,
) -> Result<LoadedIdentity, KeystoreError> {
    let damaged = |problem| KeystoreError::Damaged { path: path.to_owned(), problem };
    let text = private_file::read(path, FILE_BYTES_MAX)?;
    let file: IdentityFile<'_> =
        serde_json::from_slice(&text).map_err(|_| damaged("not an identity file, or truncated"))?;
    if file.version != VERSION {
        return Err(damaged("unknown identity file version"));
    }
    if file.label.as_deref().is_some_and(|label| !is_valid_identity_label(label)) {
        return Err(damaged("invalid label"));
    }
    let is_encrypted = file.protection == PROTECTION_ENCRYPTED;
    let secret = match (file.protection, encryption_key) {
        (PROTECTION_NONE, _) => {
            let secret = bytes::from_hex::<32>(file.secret).map(Zeroizing::new);
            secret.map_err(|_| damaged("the secret is not 64 hex digits"))?
        }
        (PROTECTION_ENCRYPTED, Some(encryption_key)) => {
            let nonce = file.nonce.and_then(|nonce| bytes::from_hex(nonce).ok());
            let nonce = nonce.ok_or_else(|| damaged("the nonce is not 48 hex digits"))?;
            let sealed = bytes::from_hex::<SEALED_BYTES>(file.secret);
            let sealed = sealed.map_err(|_| damaged("the secret is not 96 hex digits"))?;
            let header =
                aead_associated_data(file.label.as_deref(), file.public_key).map_err(damaged)?;
            let secret = encryption_key.open(&nonce, &header, &sealed);
            secret
                .ok_or_else(|| damaged("the file was modified, or belongs to another keystore"))?
        }
        (PROTECTION_ENCRYPTED, None) => {
            return Err(damaged("the identity is encrypted, but the data key file is missing"));
        }
        _ => return Err(KeystoreError::UnknownProtection { path: path.to_owned() }),
    };
    let node_key = NodeKey::from_secret(&secret);
    let public_key = *node_key.public_key();
    if public_key.to_hex() != file.public_key {
        return Err(damaged("the secret does not match the public key"));
    }
    if public_key.node_id() != id {
        return Err(damaged("the file name does not match the identity in the file"));
    }
    let info = IdentityInfo {
        node_id: id,
        public_key,
        label: file.label,
        is_active: false,
        rotation: None,
    };
    Ok(LoadedIdentity { identity: StoredIdentity { info, key: Arc::new(node_key) }, is_encrypted })
}

/// Builds the AEAD associated data for an encrypted private key: the identity file's header, as canonical JSON.
fn aead_associated_data(label: Option<&str>, public_key: &str) -> Result<Vec<u8>, &'static str> {
    let header = json!({
        "version": VERSION,
        "protection": PROTECTION_ENCRYPTED,
        "label": label,
        "public_key": public_key,
    });
    json::to_canonical_bytes(&header).map_err(|_| "invalid label")
}
