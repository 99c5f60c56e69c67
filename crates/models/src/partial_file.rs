//! Partial download files: locked by one process, hashed incrementally, and rehashed when the download resumes.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bizra_domain::model_store::Sha256;
use bizra_os::private_file;
use rustix::fs::OFlags;
use sha2::Digest;

use crate::{CHUNK_BYTES, ModelStore, ModelStoreError, map_write_error, remove_if_exists};

/// Maximum length of a stored `ETag`, in bytes. A longer one is ignored.
const ETAG_BYTES_MAX: usize = 256;
/// Bytes written between two checks of free disk space.
const SPACE_CHECK_INTERVAL_BYTES: u64 = 1 << 20;
/// Maximum attempts to reopen a file that is replaced while it is being locked.
const REOPENS_MAX: usize = 16;

/// Cancellation flag for blocking work on other threads.
#[derive(Clone, Debug, Default)]
pub struct StopFlag(Arc<AtomicBool>);

impl StopFlag {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Returns a guard that sets the flag when dropped.
    pub fn drop_guard(&self) -> StopOnDrop {
        StopOnDrop(self.clone())
    }
}

/// Guard that sets a cancellation flag when dropped.
#[derive(Debug)]
pub struct StopOnDrop(StopFlag);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.0.store(true, Ordering::Relaxed);
    }
}

/// Exclusively locked file of an incomplete download or import, with its running SHA-256.
#[derive(Debug)]
pub(crate) struct PartialFile {
    store: ModelStore,
    path: PathBuf,
    /// Open file handle, which also holds the exclusive file lock.
    file: File,
    hasher: sha2::Sha256,
    bytes: u64,
    /// File size at the last check of free disk space, in bytes.
    bytes_at_space_check: u64,
    /// `ETag` of the remote file version that the downloaded bytes belong to.
    etag: Option<String>,
    /// Whether the file contains bytes from an earlier download attempt.
    pub(crate) is_resumed: bool,
}

impl PartialFile {
    /// Opens and locks the partial file for the blob `sha256`, without reading it. Returns `None` if another process
    /// holds the lock.
    pub(crate) fn open(
        store: &ModelStore,
        sha256: &Sha256,
    ) -> Result<Option<Self>, ModelStoreError> {
        store.create_dirs()?;
        let path = store.partial_path(sha256);
        Self::open_path(store, path)
    }

    /// Opens or creates the file at `path` and locks it. Returns `None` if another process holds the lock.
    pub(crate) fn open_path(
        store: &ModelStore,
        path: PathBuf,
    ) -> Result<Option<Self>, ModelStoreError> {
        let io_error = |source| ModelStoreError::io(&path, source);
        for _ in 0..REOPENS_MAX {
            let file = OpenOptions::new()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .mode(0o600)
                .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed())
                .open(&path)
                .map_err(io_error)?;
            match file.try_lock() {
                Ok(()) => {}
                Err(TryLockError::WouldBlock) => return Ok(None),
                Err(TryLockError::Error(source)) => return Err(io_error(source)),
            }
            let metadata = file.metadata().map_err(io_error)?;
            if !metadata.is_file() {
                return Err(ModelStoreError::NotAFile { path, reason: "not a regular file" });
            }
            // The previous lock holder may have moved or removed the file.
            let is_same_file = fs::symlink_metadata(&path).is_ok_and(|current| {
                (current.dev(), current.ino()) == (metadata.dev(), metadata.ino())
            });
            if is_same_file {
                let store = store.clone();
                let hasher = sha2::Sha256::new();
                let (bytes, bytes_at_space_check) = (0, 0);
                let (etag, is_resumed) = (None, false);
                let part = Self {
                    store,
                    path,
                    file,
                    hasher,
                    bytes,
                    bytes_at_space_check,
                    etag,
                    is_resumed,
                };
                return Ok(Some(part));
            }
        }
        Ok(None)
    }

    /// Hashes the existing contents so that appending can resume. A file larger than `total_bytes` bytes is truncated to
    /// zero.
    pub(crate) fn rehash_for_resume(
        &mut self,
        total_bytes: u64,
        stop: &StopFlag,
        on_progress: &dyn Fn(u64),
    ) -> Result<(), ModelStoreError> {
        let file_bytes = self.file.metadata().map_err(|error| self.map_write_error(error))?.len();
        if file_bytes > total_bytes {
            return self.reset_to_empty();
        }
        self.file.seek(SeekFrom::Start(0)).map_err(|error| self.map_write_error(error))?;
        let (hasher, bytes) = hash_file(&mut self.file, stop, on_progress)
            .map_err(|error| self.map_write_error(error))?
            .ok_or(ModelStoreError::Cancelled)?;
        (self.hasher, self.bytes, self.bytes_at_space_check) = (hasher, bytes, bytes);
        self.is_resumed = bytes > 0;
        self.etag = private_file::read(&self.etag_path(), ETAG_BYTES_MAX)
            .ok()
            .and_then(|etag| String::from_utf8(etag.to_vec()).ok())
            .filter(|etag| is_strong_etag(etag));
        Ok(())
    }

    /// Returns the number of bytes written so far.
    pub(crate) fn bytes_written(&self) -> u64 {
        self.bytes
    }

    /// Returns the strong `ETag` of the downloaded bytes, for use in `If-Range`.
    pub(crate) fn etag(&self) -> Option<&str> {
        self.etag.as_deref()
    }

    /// Stores the `ETag` of the version being downloaded. Weak tags are ignored.
    pub(crate) fn set_etag(&mut self, etag: Option<&str>) -> Result<(), ModelStoreError> {
        let etag = etag.filter(|etag| is_strong_etag(etag)).map(str::to_owned);
        if etag == self.etag {
            return Ok(());
        }
        let path = self.etag_path();
        remove_if_exists(&path)?;
        if let Some(etag) = &etag {
            // Not synced with the data, since losing it only costs the `If-Range` comparison.
            private_file::write_new(&path, etag.as_bytes())?;
        }
        self.etag = etag;
        Ok(())
    }

    /// Appends and hashes a chunk, checking free disk space periodically.
    pub(crate) fn append(&mut self, chunk: &[u8]) -> Result<(), ModelStoreError> {
        self.file.write_all(chunk).map_err(|error| self.map_write_error(error))?;
        self.hasher.update(chunk);
        self.bytes += chunk.len() as u64;
        if self.bytes - self.bytes_at_space_check >= SPACE_CHECK_INTERVAL_BYTES {
            self.bytes_at_space_check = self.bytes;
            self.store.ensure_free_space(0)?;
        }
        Ok(())
    }

    /// Truncates the file and resets the hash and `ETag`.
    pub(crate) fn reset_to_empty(&mut self) -> Result<(), ModelStoreError> {
        self.file.set_len(0).map_err(|error| self.map_write_error(error))?;
        self.file.seek(SeekFrom::Start(0)).map_err(|error| self.map_write_error(error))?;
        self.hasher = sha2::Sha256::new();
        (self.bytes, self.bytes_at_space_check, self.is_resumed) = (0, 0, false);
        self.set_etag(None)
    }

    /// Returns the SHA-256 of the contents so far.
    pub(crate) fn sha256(&self) -> Sha256 {
        finalize_sha256(self.hasher.clone())
    }

    /// Flushes the file to disk (`fsync`).
    pub(crate) fn sync(&self) -> Result<(), ModelStoreError> {
        self.file.sync_all().map_err(|error| self.map_write_error(error))
    }

    /// Returns the path of the file.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Deletes the file and its stored `ETag`.
    pub(crate) fn discard(self) -> Result<(), ModelStoreError> {
        remove_if_exists(&self.path)?;
        remove_if_exists(&self.etag_path())
    }

    /// Deletes the stored `ETag` and releases the lock, after the file has been moved into the blob directory.
    pub(crate) fn remove_etag_and_unlock(self) {
        // A leftover is small and is overwritten by the next pull.
        let _ = fs::remove_file(self.etag_path());
    }

    fn etag_path(&self) -> PathBuf {
        self.path.with_extension("etag")
    }

    fn map_write_error(&self, source: io::Error) -> ModelStoreError {
        map_write_error(&self.path, source, self.store.free_bytes(), self.store.free_bytes_min)
    }
}

/// Whether `etag` is usable in `If-Range`: a strong tag without control characters.
fn is_strong_etag(etag: &str) -> bool {
    etag.len() <= ETAG_BYTES_MAX
        && etag.len() > 2
        && etag.starts_with('"')
        && etag.ends_with('"')
        && etag.bytes().all(|byte| (0x21..0x7f).contains(&byte))
}

/// Hashes `file` from its current position to the end, and returns the hasher and the byte count; `None` if cancelled.
pub(crate) fn hash_file(
    file: &mut File,
    stop: &StopFlag,
    on_progress: &dyn Fn(u64),
) -> io::Result<Option<(sha2::Sha256, u64)>> {
    let mut hasher = sha2::Sha256::new();
    let mut buffer = vec![0; CHUNK_BYTES];
    let mut bytes = 0;
    loop {
        if stop.is_set() {
            return Ok(None);
        }
        let bytes_read = match file.read(&mut buffer) {
            Ok(0) => return Ok(Some((hasher, bytes))),
            Ok(bytes_read) => bytes_read,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            Err(error) => return Err(error),
        };
        hasher.update(&buffer[..bytes_read]);
        bytes += bytes_read as u64;
        on_progress(bytes);
    }
}

pub(crate) fn finalize_sha256(hasher: sha2::Sha256) -> Sha256 {
    Sha256::from(<[u8; 32]>::from(hasher.finalize()))
}

/// Returns 16 random hex digits for a temporary file name.
pub(crate) fn random_file_name() -> Result<String, ModelStoreError> {
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(private_file::PrivateFileError::Random)?;
    Ok(bizra_proof::bytes::to_hex(&random))
}
