//! Atomic rotation of the active key.
//!
//! The new identity is written as `<node id>.pending`, then the rotation record as `<old node id>.rotation`. The record
//! is the commit point: once it exists, the next read of the keystore renames and activates the new identity. A pending
//! identity without a record is deleted.

use std::collections::HashMap;
use std::fs;
use std::path::Path;
use std::sync::Arc;

use bizra_os::private_file;
use bizra_proof::id::NodeId;
use bizra_proof::identity::{IdentityInfo, KeyRotationOutcome, is_valid_identity_label};
use bizra_proof::rotation::KeyRotation;

use super::{
    FILE_BYTES_MAX, IDENTITIES_MAX, IDENTITY_SUFFIX, Keystore, KeystoreError, StoredIdentity,
    files, generate_node_key,
};

/// File suffix of a new identity whose key rotation is not yet committed.
const PENDING_SUFFIX: &str = ".pending";
/// File suffix of a rotation record, which is named after the old node id.
pub(super) const ROTATION_SUFFIX: &str = ".rotation";

/// Key rotation records, by the node id of the retired key.
pub(super) type RotationRecords = HashMap<NodeId, Arc<KeyRotation>>;

impl Keystore {
    /// Replaces the active key with a new one at `at_ms` (Unix milliseconds) and retires the old key. `label` defaults
    /// to the old identity's label.
    ///
    /// # Errors
    /// [`KeystoreError`]. The rotation is atomic even on failure, and the state on disk determines the active key.
    pub fn rotate(
        &self,
        label: Option<String>,
        at_ms: i64,
    ) -> Result<KeyRotationOutcome, KeystoreError> {
        if label.as_deref().is_some_and(|label| !is_valid_identity_label(label)) {
            return Err(KeystoreError::InvalidLabel);
        }
        let key_guard = self.lock_data_key();
        let key = key_guard.as_ref();
        let identities =
            self.resolve_active_identity(self.read_identities_with_crash_recovery(key)?)?;
        let old = identities.first().ok_or_else(|| self.empty_keystore_error())?;
        if identities.len() >= IDENTITIES_MAX {
            return Err(KeystoreError::Full { max: IDENTITIES_MAX });
        }
        let new = generate_node_key()?;
        let rotation = Arc::new(KeyRotation::sign(&old.key, &new, at_ms)?);
        let label = label.or_else(|| old.info.label.clone());
        let public_key = *new.public_key();
        let node_id = public_key.node_id();
        let pending_name = format!("{node_id}{PENDING_SUFFIX}");
        files::write_identity_file(
            &self.dir,
            &pending_name,
            &new,
            label.as_deref(),
            self.require_data_key_if_encrypted(key)?,
        )?;
        let record_name = format!("{}{ROTATION_SUFFIX}", old.info.node_id);
        let commit_result = private_file::write(&self.dir, &record_name, &rotation.to_bytes()?);
        // Also runs if the record was not written, to roll back the pending identity.
        let identities = match self
            .read_identities_with_crash_recovery(key)
            .and_then(|all| self.resolve_active_identity(all))
        {
            Ok(identities) => identities,
            // The rotation is committed; the next read finishes it.
            Err(error) if commit_result.is_ok() => {
                let info =
                    IdentityInfo { node_id, public_key, label, is_active: true, rotation: None };
                let mut all = Vec::clone(&identities);
                all[0].info.rotation = Some(rotation);
                all.push(StoredIdentity { info, key: Arc::new(new) });
                self.sort_and_cache_identities(all, node_id);
                return Err(error);
            }
            Err(error) => return Err(error),
        };
        commit_result?;
        let new = identities.first().ok_or_else(|| self.empty_keystore_error())?;
        Ok(KeyRotationOutcome { new: new.info.clone(), rotation })
    }
}

/// Reads and verifies all rotation records.
pub(super) fn read_rotation_records(dir: &Path) -> Result<RotationRecords, KeystoreError> {
    let mut records = RotationRecords::new();
    for id in node_ids_from_file_names(dir, ROTATION_SUFFIX)? {
        if records.len() == IDENTITIES_MAX {
            return Err(KeystoreError::Full { max: IDENTITIES_MAX });
        }
        let path = dir.join(format!("{id}{ROTATION_SUFFIX}"));
        let text = private_file::read(&path, FILE_BYTES_MAX)?;
        let record = KeyRotation::parse(&text).map_err(|problem| {
            KeystoreError::InvalidRotationRecord { path: path.clone(), problem }
        })?;
        if record.old_key().node_id() != id {
            let problem = "the file name does not match the old key of the rotation record";
            return Err(KeystoreError::Damaged { path, problem });
        }
        records.insert(id, Arc::new(record));
    }
    Ok(records)
}

/// Completes or rolls back an interrupted rotation.
pub(super) fn recover_interrupted_rotation(
    dir: &Path,
    records: &RotationRecords,
) -> Result<(), KeystoreError> {
    for id in node_ids_from_file_names(dir, PENDING_SUFFIX)? {
        let path = dir.join(format!("{id}{PENDING_SUFFIX}"));
        let is_committed = records.values().any(|record| record.new_key().node_id() == id);
        let result = if is_committed {
            fs::rename(&path, dir.join(format!("{id}{IDENTITY_SUFFIX}")))
        } else {
            fs::remove_file(&path)
        };
        result.map_err(|source| KeystoreError::Io { path, source })?;
        private_file::sync_dir(dir)?;
    }
    Ok(())
}

/// Lists the node ids of the files whose names end in `suffix`.
pub(super) fn node_ids_from_file_names(
    dir: &Path,
    suffix: &str,
) -> Result<Vec<NodeId>, KeystoreError> {
    let io_error = |source| KeystoreError::Io { path: dir.to_owned(), source };
    let mut ids = Vec::new();
    for entry in fs::read_dir(dir).map_err(io_error)? {
        let name = entry.map_err(io_error)?.file_name();
        let stem = name.to_str().and_then(|name| name.strip_suffix(suffix));
        ids.extend(stem.and_then(|stem| NodeId::from_hex(stem).ok()));
    }
    Ok(ids)
}
