//! Export and import of identities, always encrypted.

use bizra_domain::passphrase::Passphrase;
use bizra_proof::id::NodeId;
use bizra_proof::identity::{IdentityInfo, NodeKey, is_valid_identity_label};
use serde_json::{Map, Value};

use super::key_file::{self, KeyFileError, KeyFileKind};
use super::{IDENTITIES_MAX, IDENTITY_SUFFIX, Keystore, KeystoreError, files};

impl Keystore {
    /// Exports the identity `id`, encrypted with `passphrase`, for [`Keystore::import`]. The keystore is unchanged.
    /// Rotation records are public and not included.
    ///
    /// # Errors
    /// [`KeystoreError`], also when there is no such identity.
    pub fn export(&self, id: NodeId, passphrase: &Passphrase) -> Result<Vec<u8>, KeystoreError> {
        // Hold the lock throughout to serialize key derivations, which take 64 MiB each.
        let key_guard = self.lock_data_key();
        let identities = self.resolve_active_identity(
            self.read_identities_with_crash_recovery(key_guard.as_ref())?,
        )?;
        let found = identities.iter().find(|identity| identity.info.node_id == id);
        let identity = found.ok_or(KeystoreError::IdentityNotFound(id))?;
        let plaintext_fields = [
            ("label", identity.info.label.clone().map_or(Value::Null, Value::String)),
            ("public_key", Value::String(identity.info.public_key.to_hex())),
        ];
        let plaintext_fields: Map<_, _> =
            plaintext_fields.map(|(field, value)| (field.to_owned(), value)).into_iter().collect();
        key_file::encrypt_key_file(
            KeyFileKind::Export,
            plaintext_fields,
            identity.key.expose_secret(),
            passphrase,
        )
    }

    /// Dry run of [`Keystore::import`]: decrypts an export and returns its node id without storing it.
    ///
    /// # Errors
    /// [`KeystoreError::Import`].
    pub fn dry_run_import(export: &[u8], passphrase: &Passphrase) -> Result<NodeId, KeystoreError> {
        let decrypted = key_file::decrypt_key_file(KeyFileKind::Export, export, passphrase)
            .map_err(KeystoreError::Import)?;
        Ok(NodeKey::from_secret(&decrypted.secret).public_key().node_id())
    }

    /// Imports the output of [`Keystore::export`]; `label` overrides the exported label. The identity is not activated
    /// unless it is the first in the keystore.
    ///
    /// # Errors
    /// [`KeystoreError`]. If the identity already exists, the keystore is unchanged.
    pub fn import(
        &self,
        export: &[u8],
        passphrase: &Passphrase,
        label: Option<String>,
    ) -> Result<IdentityInfo, KeystoreError> {
        if label.as_deref().is_some_and(|label| !is_valid_identity_label(label)) {
            return Err(KeystoreError::InvalidLabel);
        }
        let key_guard = self.lock_data_key();
        let key = key_guard.as_ref();
        let mut identities = self.read_identities_with_crash_recovery(key)?;
        let damaged = || KeystoreError::Import(KeyFileError::Damaged);
        let decrypted = key_file::decrypt_key_file(KeyFileKind::Export, export, passphrase)
            .map_err(KeystoreError::Import)?;
        let node_key = NodeKey::from_secret(&decrypted.secret);
        let public_key = *node_key.public_key();
        if decrypted.public_key != Some(public_key.to_hex()) {
            return Err(damaged());
        }
        let label = label.or(decrypted.label);
        if label.as_deref().is_some_and(|label| !is_valid_identity_label(label)) {
            return Err(damaged());
        }
        let id = public_key.node_id();
        if identities.iter().any(|identity| identity.info.node_id == id) {
            return Err(KeystoreError::Exists(id));
        }
        if identities.len() >= IDENTITIES_MAX {
            return Err(KeystoreError::Full { max: IDENTITIES_MAX });
        }
        let name = format!("{id}{IDENTITY_SUFFIX}");
        files::write_identity_file(
            &self.dir,
            &name,
            &node_key,
            label.as_deref(),
            self.require_data_key_if_encrypted(key)?,
        )?;
        identities = self.read_identities_with_crash_recovery(key)?;
        let all = self.resolve_active_identity(identities)?;
        let found = all.iter().find(|identity| identity.info.node_id == id);
        found.map(|identity| identity.info.clone()).ok_or(KeystoreError::IdentityNotFound(id))
    }
}
