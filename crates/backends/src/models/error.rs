//! Why something was not done with a model.

use std::io;
use std::path::{Path, PathBuf};

use bizra_domain::model_store::catalogue::CatalogueError;
use bizra_domain::model_store::index::IndexError;
use bizra_domain::model_store::transfer::TransferError;
use bizra_domain::model_store::{DiskFull, ModelName, NameError, Sha256};
use bizra_os::private_file::PrivateFileError;

/// Why something was not done with a model.
#[derive(Debug, thiserror::Error)]
pub enum ModelStoreError {
    /// A file or folder could not be used.
    #[error("{}: {source}", path.display())]
    Io {
        /// Which one.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// A private file could not be used.
    #[error(transparent)]
    File(#[from] PrivateFileError),
    /// The index is of no use, or has no room.
    #[error(transparent)]
    Index(#[from] IndexError),
    /// A text is no name.
    #[error(transparent)]
    Name(#[from] NameError),
    /// The catalogue cannot be used.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// There is no model of this name, neither here nor in the catalogue.
    #[error("there is no model {name}; name a repository as hf.co/OWNER/REPO, or one of: {}", known.join(", "))]
    Unknown {
        /// The name.
        name: String,
        /// Every name that there is.
        known: Vec<String>,
    },
    /// A process uses the file.
    #[error(
        "{0} is in use; stop who uses it, or remove it with --force, and a node gives up its memory when no answer needs it"
    )]
    InUse(ModelName),
    /// Another process brings it.
    #[error("{0} is being brought here by a process; cancel that first")]
    Coming(ModelName),
    /// Another process changes the index and does not end.
    #[error("{} is locked by another process", .0.display())]
    Locked(PathBuf),
    /// The disk is too full.
    #[error("{0}")]
    NoRoom(#[from] DiskFull),
    /// It is no file that can be a model.
    #[error("{}: {reason}", path.display())]
    NotAFile {
        /// Which one.
        path: PathBuf,
        /// Why not.
        reason: &'static str,
    },
    /// The engine cannot use the file.
    #[error("{what} is no model that the engine can run: {reason}")]
    NotAModel {
        /// The file or the model.
        what: String,
        /// Why not.
        reason: String,
    },
    /// A download does not have its digest.
    #[error("what came has SHA-256 {found} where {expected} was announced; it was thrown away")]
    Digest {
        /// What it hashes to.
        found: Sha256,
        /// What it should.
        expected: Sha256,
    },
    /// More came than the file has.
    #[error("more than the {0} bytes of the file came; it was thrown away")]
    TooMuch(u64),
    /// The hub refuses.
    #[error("{0}")]
    Refused(#[from] TransferError),
    /// It failed again and again.
    #[error(
        "given up after {tries} tries without progress; the last: {reason}; another source can be \
             set with HF_ENDPOINT, and a file from elsewhere be added with: bizra models import FILE"
    )]
    Exhausted {
        /// Tries in a row.
        tries: u32,
        /// What the last came to.
        reason: String,
    },
    /// A server does not answer.
    #[error(
        "{host} cannot be reached: {reason}; check the network, or name a mirror with HF_ENDPOINT"
    )]
    Unreachable {
        /// The server.
        host: String,
        /// The last failure.
        reason: String,
    },
    /// A repository has nothing that can be pulled, or may not be read.
    #[error("{name}: {reason}")]
    Repository {
        /// The name on the hub.
        name: String,
        /// The cause, and what to do.
        reason: String,
    },
    /// No member provides a model.
    #[error("{0}")]
    Member(String),
    /// llama.cpp cannot be brought; says why.
    #[error("llama.cpp is not installed: {0}")]
    Engine(String),
    /// It took too long as a whole.
    #[error("given up after {} h; what came is kept, and another pull goes on from there", .0 / 3600)]
    TooSlow(u64),
    /// The hub's address, or one it points to, cannot be used.
    #[error("{0}")]
    Address(String),
    /// The node is not to use the network.
    #[error(
        "{0} is not here, and inference.models.offline (or HF_HUB_OFFLINE) is set, so nothing is \
         fetched; bring its file with: bizra models import FILE"
    )]
    Offline(ModelName),
    /// Whoever asked for it no longer wants it.
    #[error("cancelled; what came is kept, and another pull goes on from there")]
    Cancelled,
    /// A panic of ours.
    #[error("the work ended without a result; the log says where")]
    Panicked,
}

impl ModelStoreError {
    pub(super) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }
}
