//! Keystore errors.

use std::io;
use std::path::PathBuf;

use bizra_os::private_file::PrivateFileError;
use bizra_proof::id::NodeId;
use bizra_proof::rotation::RotationError;

use super::key_file::KeyFileError;

/// Keystore error. The message names the file and, where there is one, the remedy.
#[derive(Debug, thiserror::Error)]
pub enum KeystoreError {
    /// A keystore file could not be read or written, or other users have access to it.
    #[error(transparent)]
    File(#[from] PrivateFileError),
    /// A file system operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file or directory.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// A file is truncated, corrupt, or from a newer version.
    #[error("{}: {problem}; restore it from a backup or move it away", path.display())]
    Damaged {
        /// Path of the file.
        path: PathBuf,
        /// Description of the damage to the keystore file.
        problem: &'static str,
    },
    /// An identity file uses an unknown encryption scheme.
    #[error("{}: unknown protection scheme for the secret key, written by a newer version", path.display())]
    UnknownProtection {
        /// Path of the file.
        path: PathBuf,
    },
    /// The keystore is encrypted and has not been unlocked.
    #[error(
        "the keystore {} is encrypted and no passphrase was given; set \
         BIZRA_PASSPHRASE_FILE to a file that contains it, or start from a terminal to be prompted",
        dir.display()
    )]
    Locked {
        /// Keystore directory.
        dir: PathBuf,
    },
    /// `keystore.key`, which holds the key that encrypts the identities, cannot be decrypted.
    #[error("{}: {problem}", path.display())]
    KeyFile {
        /// Path of the file.
        path: PathBuf,
        /// Reason why the encrypted key file could not be decrypted.
        problem: KeyFileError,
    },
    /// The keystore is already encrypted.
    #[error("the keystore {} is already encrypted", dir.display())]
    AlreadyEncrypted {
        /// Keystore directory.
        dir: PathBuf,
    },
    /// The keystore is not encrypted.
    #[error("the keystore {} is not encrypted", dir.display())]
    NotEncrypted {
        /// Keystore directory.
        dir: PathBuf,
    },
    /// The keystore has no identity.
    #[error("the keystore {} has no identity", dir.display())]
    Empty {
        /// Keystore directory.
        dir: PathBuf,
    },
    /// The keystore had identities, but their files are missing.
    #[error(
        "{0} names an identity whose key file is missing; restore the key file from a backup, or remove {0} to \
         start with a new identity and node id",
        active.display()
    )]
    IdentityFilesMissing {
        /// Path of the `active` file, which names the identity that signs.
        active: PathBuf,
    },
    /// A stored key rotation record, which links a retired key to its successor, is invalid.
    #[error("{}: {problem}", path.display())]
    InvalidRotationRecord {
        /// Path of the file.
        path: PathBuf,
        /// Cause of the failure.
        problem: RotationError,
    },
    /// The signed record of a key rotation could not be created.
    #[error(transparent)]
    Rotation(#[from] RotationError),
    /// The file to import is not a valid identity export, or the passphrase is wrong.
    #[error(transparent)]
    Import(KeyFileError),
    /// The keystore has no identity with this node id.
    #[error("identity {0} not found in the keystore")]
    IdentityNotFound(NodeId),
    /// The identity was retired by key rotation.
    #[error("identity {old} was rotated to {new} and can no longer sign")]
    Retired {
        /// Retired identity.
        old: NodeId,
        /// Node id of the identity that replaced the retired one.
        new: NodeId,
    },
    /// The identity already exists.
    #[error("identity {0} already exists in the keystore")]
    Exists(NodeId),
    /// The identity limit is reached.
    #[error("the keystore is full: the limit is {max} identities")]
    Full {
        /// Maximum number of identities.
        max: usize,
    },
    /// The identity's label is empty, too long or contains control characters.
    #[error("an identity label must have 1 to 64 characters and no control characters")]
    InvalidLabel,
    /// The system's RNG failed.
    #[error("failed to get random bytes from the system: {0}")]
    Random(getrandom::Error),
}

impl KeystoreError {
    /// Whether the error is only a missing or wrong passphrase.
    pub fn is_passphrase_error(&self) -> bool {
        matches!(
            self,
            Self::Locked { .. }
                | Self::KeyFile { problem: KeyFileError::WrongPassphrase, .. }
                | Self::Import(KeyFileError::WrongPassphrase)
        )
    }
}
