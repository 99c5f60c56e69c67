//! Error type of the model store.

use std::io;
use std::path::{Path, PathBuf};

use bizra_domain::model_store::catalogue::CatalogueError;
use bizra_domain::model_store::index::ModelIndexError;
use bizra_domain::model_store::transfer::PermanentDownloadError;
use bizra_domain::model_store::{DiskFull, ModelName, ModelNameError, Sha256};
use bizra_os::private_file::PrivateFileError;

/// Error from a model store operation, such as pull, import, verify or remove.
#[derive(Debug, thiserror::Error)]
pub enum ModelStoreError {
    /// I/O error on a file or directory.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file or directory.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// An owner-only file could not be read or written.
    #[error(transparent)]
    File(#[from] PrivateFileError),
    /// The model store's index of installed models is corrupt or full, or the model name is taken.
    #[error(transparent)]
    Index(#[from] ModelIndexError),
    /// Invalid model name.
    #[error(transparent)]
    Name(#[from] ModelNameError),
    /// Invalid model catalogue.
    #[error(transparent)]
    Catalogue(#[from] CatalogueError),
    /// No installed or catalogue model has this name.
    #[error("model not found: {name}; specify a repository as hf.co/OWNER/REPO, or one of: {}", known.join(", "))]
    NotFound {
        /// Requested name.
        name: String,
        /// Names of all installed and downloadable (catalogue) models.
        known: Vec<String>,
    },
    /// A process has the model loaded.
    #[error(
        "model {0} is in use; stop the process that uses it, or remove it with --force (a running node unloads it after its current requests)"
    )]
    InUse(ModelName),
    /// Another process is downloading the model.
    #[error("model {0} is being downloaded by another process; cancel that download first")]
    DownloadInProgress(ModelName),
    /// Another process holds a lock file of the model store and did not release it in time.
    #[error("model store file {} is locked by another process", .0.display())]
    Locked(PathBuf),
    /// Not enough free disk space.
    #[error("{0}")]
    DiskFull(#[from] DiskFull),
    /// The path is not a regular file of acceptable size.
    #[error("{}: {reason}", path.display())]
    NotAFile {
        /// Rejected path.
        path: PathBuf,
        /// Reason why the path cannot be used as a model file.
        reason: &'static str,
    },
    /// The engine cannot load the file.
    #[error("{what} is not a model that the engine can run: {reason}")]
    NotAModel {
        /// Path or name of the model.
        what: String,
        /// Description of the problem.
        reason: String,
    },
    /// A downloaded file failed SHA-256 verification.
    #[error("SHA-256 mismatch: got {found}, expected {expected}; the download was discarded")]
    DigestMismatch {
        /// Actual digest.
        found: Sha256,
        /// Expected digest.
        expected: Sha256,
    },
    /// More bytes were received than the expected size.
    #[error("model download received more than the expected {0} bytes; the file was discarded")]
    SizeExceeded(u64),
    /// The Hugging Face Hub rejected the request, or sent an unusable response.
    #[error("{0}")]
    Transfer(#[from] PermanentDownloadError),
    /// All download retries failed.
    #[error(
        "download failed after {tries} attempts without progress; last error: {reason}; set a mirror \
             with HF_ENDPOINT, or add a local file with: bizra models import FILE"
    )]
    RetriesExhausted {
        /// Number of consecutive failed attempts.
        tries: u32,
        /// Error of the last attempt.
        reason: String,
    },
    /// The download server is unreachable.
    #[error(
        "{host} cannot be reached: {reason}; check the network, or set a mirror with HF_ENDPOINT"
    )]
    Unreachable {
        /// Host name of the server.
        host: String,
        /// Error of the last connection attempt.
        reason: String,
    },
    /// The repository has no usable model, or access to it is denied.
    #[error("{name}: {reason}")]
    Repository {
        /// Name of the repository or model.
        name: String,
        /// Reason why the repository cannot be used, with advice for the user.
        reason: String,
    },
    /// The model could not be copied from a peer.
    #[error("{0}")]
    Peer(String),
    /// Installing llama.cpp failed, for the given reason.
    #[error("failed to install llama.cpp: {0}")]
    EngineInstall(String),
    /// The pull exceeded its overall timeout, given in seconds.
    #[error("download timed out after {} h; pull again to resume", .0 / 3600)]
    Timeout(u64),
    /// The Hugging Face Hub's URL, a redirect target, the access token or the TLS setup is unusable.
    #[error("{0}")]
    Address(String),
    /// The model would have to be downloaded, but offline mode is enabled.
    #[error(
        "{0} is not installed and cannot be downloaded, because inference.models.offline (or \
         HF_HUB_OFFLINE) is set; add a local file with: bizra models import FILE"
    )]
    Offline(ModelName),
    /// The caller cancelled the operation.
    #[error("model download, import or verification cancelled; run the command again to continue")]
    Cancelled,
    /// A background task panicked.
    #[error("internal error: a background task of the model store panicked; see the log")]
    Panicked,
}

impl ModelStoreError {
    pub(crate) fn io(path: &Path, source: io::Error) -> Self {
        Self::Io { path: path.to_owned(), source }
    }
}
