//! The keystore: one file per identity and a pointer to the active one.
//!
//! ```text
//! <data_dir>/identities/         mode 0700
//!     <node id>.json             mode 0600, one identity
//!     <node id>.rotation         mode 0600, the rotation record that retired it
//!     active                     mode 0600, the node id of the identity that signs
//!     keystore.key               mode 0600, the data key, if the keystore is encrypted
//! ```
//!
//! An identity file is a JSON object: `version` (1), `protection`, `label` (text or null), `public_key` (64 hex digits)
//! and `secret`. With protection `none` the secret is 64 hex digits, protected only by the file mode. With
//! `xchacha20poly1305` there is also a `nonce` (48 hex digits); the secret is 96 hex digits, encrypted with the data
//! key, and its tag also authenticates the other fields (see [`Keystore::encrypt`]). Files are written atomically, and
//! an identity never overwrites another. See [`rotation`](bizra_proof::rotation) for the format of rotation records.

use std::fs::{self, DirBuilder};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use arc_swap::ArcSwap;
use bizra_os::private_file;
use bizra_os::private_file::{check_permissions, remove_leftover_temp_files, sync_dir};
use bizra_proof::id::NodeId;
use bizra_proof::identity::{IdentityInfo, NodeKey, is_valid_identity_label};
use zeroize::Zeroizing;

mod cipher;
pub mod encrypted_file;
pub mod encryption;
mod error;
mod files;
pub mod key_file;
mod rotate;
mod transfer;

use cipher::CipherKey;
pub use error::KeystoreError;
pub use key_file::KeyFileError;

/// Maximum identities per keystore; a user typically has a few.
pub const IDENTITIES_MAX: usize = 64;

/// Maximum size of a keystore file or export, in bytes. Fits any encoding of an identity and bounds memory use.
pub const FILE_BYTES_MAX: usize = 4096;

const ACTIVE_FILE: &str = "active";
const IDENTITY_SUFFIX: &str = ".json";

/// Signing identity of a node, as loaded from the keystore: its secret key and public metadata.
#[derive(Clone, Debug)]
pub struct StoredIdentity {
    /// Public metadata: node id, public key, label and whether the identity is active.
    pub info: IdentityInfo,
    /// Secret signing key.
    pub key: Arc<NodeKey>,
}

/// On-disk store of the node's signing keys (identities), with an in-memory cache. All callers share one instance.
#[derive(Debug)]
pub struct Keystore {
    dir: PathBuf,
    cache: ArcSwap<Vec<StoredIdentity>>,
    /// Key that encrypts the identity files, once an encrypted keystore is unlocked. The mutex is also held during disk
    /// access, until `cache` is updated.
    data_key: Mutex<Option<CipherKey>>,
}

impl Keystore {
    /// Creates a handle for `<data_dir>/identities` without accessing the disk.
    pub fn new(data_dir: &Path) -> Self {
        Self {
            dir: data_dir.join("identities"),
            cache: ArcSwap::default(),
            data_key: Mutex::default(),
        }
    }

    /// Returns the cached identities, the active one first; empty before the first [`Keystore::load_or_generate`]. No
    /// disk I/O.
    pub fn identities(&self) -> Arc<Vec<StoredIdentity>> {
        self.cache.load_full()
    }

    /// Reads all identities: the active one first, the rest by id. Generates the first identity if the keystore is
    /// empty.
    ///
    /// # Errors
    /// [`KeystoreError`]: a keystore is read in full or not at all.
    pub fn load_or_generate(&self) -> Result<Arc<Vec<StoredIdentity>>, KeystoreError> {
        let key_guard = self.lock_data_key();
        let key = key_guard.as_ref();
        let mut identities = self.read_identities_with_crash_recovery(key)?;
        if identities.is_empty() {
            self.ensure_no_lost_identities()?;
            let first = self.create_identity(None, key)?;
            self.write_active_id(first.info.node_id)?;
            identities.push(first);
        }
        self.resolve_active_identity(identities)
    }

    /// Reads the stored identities. Unlike [`Keystore::load_or_generate`], does not initialize an empty or missing
    /// keystore.
    ///
    /// # Errors
    /// As [`Keystore::load_or_generate`].
    pub fn read_identities(&self) -> Result<Arc<Vec<StoredIdentity>>, KeystoreError> {
        let key_guard = self.lock_data_key();
        if !self.dir.exists() {
            return Ok(Arc::default());
        }
        let identities = self.read_identities_with_crash_recovery(key_guard.as_ref())?;
        if identities.is_empty() {
            self.ensure_no_lost_identities()?;
            return Ok(Arc::default());
        }
        self.resolve_active_identity(identities)
    }

    /// Generates and stores an identity, and returns its public metadata. It becomes active if `activate` is set or it
    /// is the first.
    ///
    /// # Errors
    /// [`KeystoreError`]; existing identities are unchanged.
    pub fn generate_identity(
        &self,
        label: Option<String>,
        activate: bool,
    ) -> Result<IdentityInfo, KeystoreError> {
        if label.as_deref().is_some_and(|label| !is_valid_identity_label(label)) {
            return Err(KeystoreError::InvalidLabel);
        }
        let key_guard = self.lock_data_key();
        let key = key_guard.as_ref();
        let mut identities = self.read_identities_with_crash_recovery(key)?;
        if identities.is_empty() {
            self.ensure_no_lost_identities()?;
        }
        if identities.len() >= IDENTITIES_MAX {
            return Err(KeystoreError::Full { max: IDENTITIES_MAX });
        }
        let identity = self.create_identity(label, key)?;
        let mut info = identity.info.clone();
        info.is_active = activate || identities.is_empty();
        if info.is_active {
            self.write_active_id(info.node_id)?;
        }
        identities.push(identity);
        self.resolve_active_identity(identities)?;
        Ok(info)
    }

    /// Makes `id` the active signing identity. An identity retired by rotation cannot be activated.
    ///
    /// # Errors
    /// [`KeystoreError`]; the previous identity then stays active.
    pub fn activate(&self, id: NodeId) -> Result<IdentityInfo, KeystoreError> {
        let key_guard = self.lock_data_key();
        let identities = self.resolve_active_identity(
            self.read_identities_with_crash_recovery(key_guard.as_ref())?,
        )?;
        let found = identities.iter().find(|identity| identity.info.node_id == id);
        let identity = found.ok_or(KeystoreError::IdentityNotFound(id))?;
        if let Some(rotation) = &identity.info.rotation {
            let new = rotation.new_key().node_id();
            return Err(KeystoreError::Retired { old: id, new });
        }
        self.write_active_id(id)?;
        self.sort_and_cache_identities(Vec::clone(&identities), id);
        Ok(IdentityInfo { is_active: true, ..identity.info.clone() })
    }

    fn lock_data_key(&self) -> MutexGuard<'_, Option<CipherKey>> {
        self.data_key.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn empty_keystore_error(&self) -> KeystoreError {
        KeystoreError::Empty { dir: self.dir.clone() }
    }

    /// Cleans up after any interrupted write, then reads all signing keys (identities) and their key rotation records.
    /// Does not mark any of them as active.
    fn read_identities_with_crash_recovery(
        &self,
        encryption_key: Option<&CipherKey>,
    ) -> Result<Vec<StoredIdentity>, KeystoreError> {
        self.create_dir_and_remove_temp_files()?;
        let encryption_key = self.require_data_key_if_encrypted(encryption_key)?;
        let records = rotate::read_rotation_records(&self.dir)?;
        rotate::recover_interrupted_rotation(&self.dir, &records)?;
        let mut identities = self.read_identity_files(encryption_key)?;
        for StoredIdentity { info, .. } in &mut identities {
            let record = records.get(&info.node_id);
            info.rotation = record.filter(|it| *it.old_key() == info.public_key).cloned();
        }
        Ok(identities)
    }

    /// Creates the directory if needed, and removes temporary files left by a crash.
    fn create_dir_and_remove_temp_files(&self) -> Result<(), KeystoreError> {
        let io_error = |source| KeystoreError::Io { path: self.dir.clone(), source };
        if !self.dir.exists() {
            DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).map_err(io_error)?;
            if let Some(parent) = self.dir.parent() {
                sync_dir(parent)?;
            }
        }
        check_permissions(&self.dir, &fs::metadata(&self.dir).map_err(io_error)?)?;
        Ok(remove_leftover_temp_files(&self.dir)?)
    }

    fn read_identity_files(
        &self,
        encryption_key: Option<&CipherKey>,
    ) -> Result<Vec<StoredIdentity>, KeystoreError> {
        let ids = rotate::node_ids_from_file_names(&self.dir, IDENTITY_SUFFIX)?;
        if ids.len() > IDENTITIES_MAX {
            return Err(KeystoreError::Full { max: IDENTITIES_MAX });
        }
        let mut identities = Vec::with_capacity(ids.len());
        for id in ids {
            let name = format!("{id}{IDENTITY_SUFFIX}");
            let files::LoadedIdentity { identity, is_encrypted } =
                files::read_identity_file(&self.dir.join(&name), id, encryption_key)?;
            if encryption_key.is_some() && !is_encrypted {
                // Left in plaintext by a crash during encryption or decryption of the keystore.
                let label = identity.info.label.as_deref();
                files::write_identity_file(&self.dir, &name, &identity.key, label, encryption_key)?;
            }
            identities.push(identity);
        }
        Ok(identities)
    }

    /// Fails if the keystore is empty because its key files were lost. Generating a new key in that case would silently
    /// change the node id.
    fn ensure_no_lost_identities(&self) -> Result<(), KeystoreError> {
        let active = self.dir.join(ACTIVE_FILE);
        let had_identities = active.exists() || !self.cache.load().is_empty();
        if had_identities { Err(KeystoreError::IdentityFilesMissing { active }) } else { Ok(()) }
    }

    /// Determines which of `identities` is the current signing key, from the `active` file and any key rotations.
    /// Caches and returns the identities, with that one first.
    fn resolve_active_identity(
        &self,
        identities: Vec<StoredIdentity>,
    ) -> Result<Arc<Vec<StoredIdentity>>, KeystoreError> {
        if identities.is_empty() {
            return Err(self.empty_keystore_error());
        }
        let path = self.dir.join(ACTIVE_FILE);
        let pointer = match private_file::read(&path, FILE_BYTES_MAX) {
            Ok(bytes) => {
                let id = std::str::from_utf8(&bytes).ok();
                id.and_then(|id| NodeId::from_hex(id.trim_end_matches('\n')).ok())
            }
            // A crash came between writing the first identity and its pointer; that identity must be the active one.
            Err(error) if error.is_not_found() && identities.len() == 1 => None,
            Err(error) => return Err(error.into()),
        };
        let is_new = pointer.is_none() && identities.len() == 1 && !path.exists();
        let selected_id =
            if is_new { identities.first().map(|it| it.info.node_id) } else { pointer };
        let active = selected_id.and_then(|id| latest_successor_id(id, &identities));
        let Some(active) = active else {
            let problem = "the file does not name an identity of this keystore";
            return Err(KeystoreError::Damaged { path, problem });
        };
        if pointer != Some(active) {
            self.write_active_id(active)?;
        }
        Ok(self.sort_and_cache_identities(identities, active))
    }

    /// Sorts the identities (active first, then by id) and updates the cache.
    fn sort_and_cache_identities(
        &self,
        mut identities: Vec<StoredIdentity>,
        active: NodeId,
    ) -> Arc<Vec<StoredIdentity>> {
        for identity in &mut identities {
            identity.info.is_active = identity.info.node_id == active;
        }
        identities.sort_by_key(|identity| (!identity.info.is_active, identity.info.node_id));
        let identities = Arc::new(identities);
        self.cache.store(Arc::clone(&identities));
        identities
    }

    fn write_active_id(&self, id: NodeId) -> Result<(), KeystoreError> {
        Ok(private_file::write(&self.dir, ACTIVE_FILE, format!("{id}\n").as_bytes())?)
    }

    fn create_identity(
        &self,
        label: Option<String>,
        encryption_key: Option<&CipherKey>,
    ) -> Result<StoredIdentity, KeystoreError> {
        let node_key = generate_node_key()?;
        let public_key = *node_key.public_key();
        let node_id = public_key.node_id();
        let name = format!("{node_id}{IDENTITY_SUFFIX}");
        if self.dir.join(&name).exists() {
            // A node id collision between random keys means the system's RNG is broken.
            return Err(KeystoreError::Exists(node_id));
        }
        files::write_identity_file(
            &self.dir,
            &name,
            &node_key,
            label.as_deref(),
            self.require_data_key_if_encrypted(encryption_key)?,
        )?;
        let info = IdentityInfo { node_id, public_key, label, is_active: false, rotation: None };
        Ok(StoredIdentity { info, key: Arc::new(node_key) })
    }
}

/// Follows rotation records from `id` to its latest successor, or returns `id` if it was never rotated.
fn latest_successor_id(id: NodeId, identities: &[StoredIdentity]) -> Option<NodeId> {
    let mut id = id;
    // Each key is a successor at most once, so the number of identities bounds the chain.
    for _ in 0..=identities.len() {
        let identity = identities.iter().find(|identity| identity.info.node_id == id)?;
        match &identity.info.rotation {
            Some(rotation) => id = rotation.new_key().node_id(),
            None => return Some(id),
        }
    }
    None
}

/// Generates a key from the system's RNG.
fn generate_node_key() -> Result<NodeKey, KeystoreError> {
    let mut secret = Zeroizing::new([0; 32]);
    getrandom::fill(&mut *secret).map_err(KeystoreError::Random)?;
    Ok(NodeKey::from_secret(&secret))
}

#[cfg(test)]
mod tests;
