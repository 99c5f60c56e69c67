//! The lock on a data directory: one node owns it at a time.

use std::fs::{DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Seek, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Name of the lock file. The file outlives the node; only the lock on it matters.
const FILE: &str = "lock";

/// Maximum attempts to lock the data directory. Retries are needed because [`read_lock_holder`] takes the lock briefly, which
/// must not keep a node from starting.
const ATTEMPTS_MAX: u32 = 20;
/// Delay between attempts to lock the data directory.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// Error from locking a data directory.
#[derive(Debug, thiserror::Error)]
pub enum LockError {
    /// Another process holds the lock.
    #[error(
        "data directory {} is in use by {}; use the running node (bizra health), stop it, or choose another \
         directory (--data-dir)",
        dir.display(),
        describe_holder(*pid)
    )]
    Held {
        /// Data directory.
        dir: PathBuf,
        /// Process id of the holder, if recorded.
        pid: Option<u32>,
    },
    /// The directory or lock file could not be created or locked.
    #[error("failed to create or lock data directory {}: {source}", dir.display())]
    Io {
        /// Data directory.
        dir: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
}

fn describe_holder(pid: Option<u32>) -> String {
    pid.map_or_else(|| "another process".to_owned(), |pid| format!("process {pid}"))
}

/// Exclusive lock on a data directory, released on drop or when the process exits for any reason.
#[derive(Debug)]
pub struct DirLock {
    /// Lock file; closing it releases the lock.
    _file: File,
}

impl DirLock {
    /// Creates the directory if needed (mode 0700) and locks it. Fails after brief retries if the lock is held.
    ///
    /// # Errors
    /// [`LockError::Held`] if another process, or another part of this one, has it.
    pub fn acquire(dir: &Path) -> Result<Self, LockError> {
        let io_error = |source| LockError::Io { dir: dir.to_owned(), source };
        DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(io_error)?;
        let mut file = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(dir.join(FILE))
            .map_err(io_error)?;
        let mut attempts = 1;
        loop {
            match file.try_lock() {
                Ok(()) => break,
                Err(TryLockError::WouldBlock) if attempts < ATTEMPTS_MAX => {
                    attempts += 1;
                    std::thread::sleep(RETRY_INTERVAL);
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(LockError::Held { dir: dir.to_owned(), pid: read_pid(&mut file) });
                }
                Err(TryLockError::Error(source)) => return Err(io_error(source)),
            }
        }
        file.set_len(0).map_err(io_error)?;
        file.rewind().map_err(io_error)?;
        writeln!(file, "{}", std::process::id()).map_err(io_error)?;
        Ok(Self { _file: file })
    }
}

/// Current holder of a data directory lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LockHolder {
    /// The directory is not locked.
    None,
    /// A process holds the lock. Its id is `None` if it has not written it yet.
    Process(Option<u32>),
}

/// Returns the holder of the directory's lock without modifying anything.
///
/// # Errors
/// When the lock file exists but cannot be read.
pub fn read_lock_holder(dir: &Path) -> Result<LockHolder, LockError> {
    let io_error = |source| LockError::Io { dir: dir.to_owned(), source };
    let mut file = match File::open(dir.join(FILE)) {
        Err(error) if is_not_found(&error) => return Ok(LockHolder::None),
        opened => opened.map_err(io_error)?,
    };
    // A shared lock, so that concurrent probes do not mistake each other for a node.
    match file.try_lock_shared() {
        Ok(()) => Ok(LockHolder::None),
        Err(TryLockError::WouldBlock) => Ok(LockHolder::Process(read_pid(&mut file))),
        Err(TryLockError::Error(source)) => Err(io_error(source)),
    }
}

fn is_not_found(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

/// Reads the holder's process id. The file may be briefly empty or hold garbage.
fn read_pid(file: &mut File) -> Option<u32> {
    let mut text = String::new();
    file.take(16).read_to_string(&mut text).ok()?;
    text.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_has_one_owner_at_a_time() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("new/data");
        let lock = DirLock::acquire(&dir).unwrap();
        let error = DirLock::acquire(&dir).unwrap_err();
        let pid = std::process::id();
        assert!(matches!(&error, LockError::Held { pid: Some(holder), .. } if *holder == pid));
        let text = error.to_string();
        assert!(text.contains(&pid.to_string()) && text.contains("new/data"), "{text}");
        drop(lock);
        DirLock::acquire(&dir).unwrap();
    }

    #[test]
    fn probing_the_holder_does_not_block_acquiring() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("data");
        assert_eq!(read_lock_holder(&dir).unwrap(), LockHolder::None);
        assert!(!dir.exists());
        let lock = DirLock::acquire(&dir).unwrap();
        assert_eq!(read_lock_holder(&dir).unwrap(), LockHolder::Process(Some(std::process::id())));
        drop(lock);
        assert_eq!(read_lock_holder(&dir).unwrap(), LockHolder::None);
        // Acquire the lock while another thread probes it continuously.
        let stop = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            let prober = scope.spawn(|| {
                while !stop.load(std::sync::atomic::Ordering::Relaxed) {
                    read_lock_holder(&dir).unwrap();
                    std::thread::sleep(Duration::from_millis(1));
                }
            });
            let results = (0..30).map(|_| DirLock::acquire(&dir).map(drop)).collect::<Vec<_>>();
            stop.store(true, std::sync::atomic::Ordering::Relaxed);
            prober.join().unwrap();
            results.into_iter().for_each(Result::unwrap);
        });
    }

    #[test]
    fn a_stale_lock_file_is_overwritten() {
        let root = tempfile::tempdir().unwrap();
        std::fs::write(root.path().join(FILE), "4294967295 and more than a pid").unwrap();
        DirLock::acquire(root.path()).unwrap();
        let text = std::fs::read_to_string(root.path().join(FILE)).unwrap();
        assert_eq!(text, format!("{}\n", std::process::id()));
    }

    #[test]
    fn the_error_names_a_directory_that_cannot_be_created() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join("file");
        std::fs::write(&file, "").unwrap();
        let error = DirLock::acquire(&file.join("data")).unwrap_err();
        assert!(matches!(error, LockError::Io { .. }), "{error}");
        assert!(error.to_string().contains("file/data"));
    }
}
