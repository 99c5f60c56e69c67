//! Encryption at rest: unlocking, encrypting and decrypting a keystore.
//!
//! Identities are encrypted with a random data key, which is wrapped with the passphrase in `keystore.key`. A keystore
//! is encrypted exactly when that file exists. It is written before the first identity is encrypted and removed after
//! the last one is decrypted, and the next read encrypts any identity that a crash left in plaintext. An interrupted
//! conversion therefore leaves an encrypted keystore that its passphrase unlocks.
//!
//! Changing the passphrase rewraps the same data key. An old copy of `keystore.key` and its passphrase still decrypt
//! the identities; only new keys prevent that.

use std::fs;
use std::path::{Path, PathBuf};

use bizra_domain::passphrase::Passphrase;
use bizra_os::private_file;
use serde_json::Map;

use super::cipher::CipherKey;
use super::key_file::{self, KeyFileKind};
use super::rotate::{ROTATION_SUFFIX, node_ids_from_file_names};
use super::{
    ACTIVE_FILE, FILE_BYTES_MAX, IDENTITY_SUFFIX, Keystore, KeystoreError, StoredIdentity, files,
};

/// Name of the file that holds the keystore's data key (which encrypts the identities), itself encrypted with the
/// passphrase.
const KEY_FILE: &str = "keystore.key";

impl Keystore {
    /// Whether the keystore requires a passphrase.
    ///
    /// # Errors
    /// When the directory cannot be accessed.
    pub fn is_encrypted(&self) -> Result<bool, KeystoreError> {
        let path = self.wrapped_data_key_path();
        match fs::symlink_metadata(&path) {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(source) => Err(KeystoreError::Io { path, source }),
        }
    }

    /// Unlocks an encrypted keystore for the lifetime of `self`; does nothing if it is not encrypted. Takes about 100
    /// ms and 64 MiB.
    ///
    /// # Errors
    /// [`KeystoreError::KeyFile`], which distinguishes a wrong passphrase from a corrupt file.
    pub fn unlock(&self, passphrase: &Passphrase) -> Result<(), KeystoreError> {
        let mut key_guard = self.lock_data_key();
        if !self.is_encrypted()? {
            return Ok(());
        }
        let path = self.wrapped_data_key_path();
        let text = private_file::read(&path, FILE_BYTES_MAX)?;
        let decrypted = key_file::decrypt_key_file(KeyFileKind::DataKey, &text, passphrase)
            .map_err(|problem| KeystoreError::KeyFile { path, problem })?;
        *key_guard = Some(CipherKey::from_bytes(decrypted.secret));
        Ok(())
    }

    /// Enables encryption at rest: encrypts every identity's secret key, protected by `passphrase`.
    ///
    /// # Errors
    /// [`KeystoreError`], also when it is encrypted already.
    pub fn encrypt(&self, passphrase: &Passphrase) -> Result<(), KeystoreError> {
        let mut key_guard = self.lock_data_key();
        if self.is_encrypted()? {
            return Err(KeystoreError::AlreadyEncrypted { dir: self.dir.clone() });
        }
        let identities = self.read_identities_with_crash_recovery(None)?;
        let key = CipherKey::random()?;
        self.write_data_key(&key, passphrase)?;
        let key = key_guard.insert(key);
        self.write_identities(&identities, Some(key))
    }

    /// Rewrites every identity in plaintext, protected only by its file mode.
    ///
    /// # Errors
    /// [`KeystoreError`], also when it is not encrypted or not unlocked.
    pub fn decrypt(&self) -> Result<(), KeystoreError> {
        let mut key_guard = self.lock_data_key();
        if !self.is_encrypted()? {
            return Err(KeystoreError::NotEncrypted { dir: self.dir.clone() });
        }
        let identities = self.read_identities_with_crash_recovery(key_guard.as_ref())?;
        self.write_identities(&identities, None)?;
        let path = self.wrapped_data_key_path();
        fs::remove_file(&path).map_err(|source| KeystoreError::Io { path, source })?;
        private_file::sync_dir(&self.dir)?;
        *key_guard = None;
        Ok(())
    }

    /// Changes the keystore's passphrase by re-encrypting the key that encrypts the identities.
    ///
    /// # Errors
    /// [`KeystoreError`], also if the keystore is not encrypted or not unlocked; the old passphrase then stays valid.
    pub fn change_passphrase(&self, passphrase: &Passphrase) -> Result<(), KeystoreError> {
        let key_guard = self.lock_data_key();
        match self.require_data_key_if_encrypted(key_guard.as_ref())? {
            Some(key) => self.write_data_key(key, passphrase),
            None => Err(KeystoreError::NotEncrypted { dir: self.dir.clone() }),
        }
    }

    /// Writes an encrypted copy of this keystore to another data directory. Safe while a node is running.
    ///
    /// An encrypted keystore is copied unchanged. For a plaintext one, `passphrase` is called to encrypt the copy.
    ///
    /// # Errors
    /// [`KeystoreError`], or that of `passphrase`.
    pub fn copy_to<E: From<KeystoreError>>(
        &self,
        data_dir: &Path,
        passphrase: impl FnOnce() -> Result<Passphrase, E>,
    ) -> Result<(), E> {
        let copy = Self::new(data_dir);
        copy.create_dir_and_remove_temp_files()?;
        if self.is_encrypted()? {
            return Ok(self.copy_files(&copy, |name| !private_file::is_temp_file_name(name))?);
        }
        // Copy the `active` file first, so that the identity it names is among those read below.
        self.copy_files(&copy, |name| name == ACTIVE_FILE)?;
        self.copy_files(&copy, |name| name.ends_with(ROTATION_SUFFIX))?;
        let read_identity = |id| {
            files::read_identity_file(&self.dir.join(format!("{id}{IDENTITY_SUFFIX}")), id, None)
        };
        let identities =
            node_ids_from_file_names(&self.dir, IDENTITY_SUFFIX)?.into_iter().map(read_identity);
        let identities = identities.map(|loaded| Ok(loaded?.identity));
        let identities = identities.collect::<Result<Vec<_>, KeystoreError>>()?;
        let key = CipherKey::random()?;
        copy.write_data_key(&key, &passphrase()?)?;
        Ok(copy.write_identities(&identities, Some(&key))?)
    }

    fn copy_files(
        &self,
        destination: &Self,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Result<(), KeystoreError> {
        let io_error = |source| KeystoreError::Io { path: self.dir.clone(), source };
        for entry in fs::read_dir(&self.dir).map_err(io_error)? {
            let name = entry.map_err(io_error)?.file_name();
            if let Some(name) = name.to_str().filter(|name| is_wanted(name)) {
                let content = private_file::read(&self.dir.join(name), FILE_BYTES_MAX)?;
                private_file::write(&destination.dir, name, &content)?;
            }
        }
        Ok(())
    }

    /// Returns the data key, which encrypts the identity files; `None` for a plaintext keystore.
    pub(super) fn require_data_key_if_encrypted<'k>(
        &self,
        key: Option<&'k CipherKey>,
    ) -> Result<Option<&'k CipherKey>, KeystoreError> {
        match (self.is_encrypted()?, key) {
            (false, _) => Ok(None),
            (true, Some(key)) => Ok(Some(key)),
            (true, None) => Err(KeystoreError::Locked { dir: self.dir.clone() }),
        }
    }

    fn wrapped_data_key_path(&self) -> PathBuf {
        self.dir.join(KEY_FILE)
    }

    fn write_data_key(
        &self,
        key: &CipherKey,
        passphrase: &Passphrase,
    ) -> Result<(), KeystoreError> {
        let text = key_file::encrypt_key_file(
            KeyFileKind::DataKey,
            Map::new(),
            key.as_bytes(),
            passphrase,
        )?;
        Ok(private_file::write(&self.dir, KEY_FILE, &text)?)
    }

    fn write_identities(
        &self,
        identities: &[StoredIdentity],
        key: Option<&CipherKey>,
    ) -> Result<(), KeystoreError> {
        identities.iter().try_for_each(|identity| {
            let name = format!("{}{IDENTITY_SUFFIX}", identity.info.node_id);
            files::write_identity_file(
                &self.dir,
                &name,
                &identity.key,
                identity.info.label.as_deref(),
                key,
            )
        })
    }
}
