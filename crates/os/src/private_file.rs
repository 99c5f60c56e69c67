//! Small owner-only files with atomic writes: keys, the API token, passphrases. The node and the CLI apply the same
//! permission checks.
//!
//! A file may also be group-readable if it is owned by root or has no write permission, as with Kubernetes and Docker
//! secrets. Symlinks are followed, and the checks apply to the target.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use bizra_proof::bytes;
use rustix::fs::OFlags;
use zeroize::Zeroizing;

/// Name prefix of temporary files, by which leftovers from a crash are recognized.
const TEMP_PREFIX: &str = ".tmp-";

/// Error from reading or writing a private file. The message names the file and, where there is one, the remedy.
#[derive(Debug, thiserror::Error)]
pub enum PrivateFileError {
    /// An I/O operation failed.
    #[error("{}: {source}", path.display())]
    Io {
        /// Path of the file or directory.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// The path for a new file already exists.
    #[error("{} already exists; choose another name or remove it", path.display())]
    Exists {
        /// Path that already exists.
        path: PathBuf,
    },
    /// The permissions grant access to other users.
    #[error(
        "{0} is accessible to other users (mode {mode:04o}); run: chmod {remedy:o} {0}{mounted}",
        path.display(),
        remedy = if *is_dir { 0o700 } else { 0o600 },
        mounted = if *is_dir { "" } else { ", or mount it with mode 0440" }
    )]
    InsecureMode {
        /// Path of the file or directory.
        path: PathBuf,
        /// Permission bits.
        mode: u32,
        /// Whether the path is a directory.
        is_dir: bool,
    },
    /// The owner is neither the current user nor root.
    #[error(
        "{} is owned by user {uid}, but must be owned by the current user or root",
        path.display()
    )]
    WrongOwner {
        /// Path of the file or directory.
        path: PathBuf,
        /// User id of the owner.
        uid: u32,
    },
    /// The path is not a regular file, or exceeds the size limit.
    #[error("{} is not a regular file of at most {bytes_max} bytes", path.display())]
    NotSmallFile {
        /// Path of the file.
        path: PathBuf,
        /// Size limit in bytes.
        bytes_max: usize,
    },
    /// The system's RNG failed to provide a temporary name.
    #[error("failed to get random bytes from the system: {0}")]
    Random(getrandom::Error),
}

impl PrivateFileError {
    /// Whether the error means that the file does not exist.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::Io { source, .. } if source.kind() == io::ErrorKind::NotFound)
    }
}

/// Reads a private file of at most `bytes_max` bytes. Fails if other users have access to the file.
///
/// # Errors
/// [`PrivateFileError`].
pub fn read(path: &Path, bytes_max: usize) -> Result<Zeroizing<Vec<u8>>, PrivateFileError> {
    let io_error = |source| PrivateFileError::Io { path: path.to_owned(), source };
    // Do not block if the path is a FIFO.
    let flags = OFlags::NONBLOCK.bits().cast_signed();
    let file = OpenOptions::new().read(true).custom_flags(flags).open(path).map_err(io_error)?;
    let metadata = file.metadata().map_err(io_error)?;
    check_permissions(path, &metadata)?;
    let not_small = || PrivateFileError::NotSmallFile { path: path.to_owned(), bytes_max };
    if !metadata.is_file() {
        return Err(not_small());
    }
    // Preallocate the maximum: reallocation would leave copies of the secret in memory.
    let mut bytes = Zeroizing::new(Vec::with_capacity(bytes_max + 2));
    file.take(bytes_max as u64 + 1).read_to_end(&mut bytes).map_err(io_error)?;
    if bytes.len() > bytes_max {
        return Err(not_small());
    }
    Ok(bytes)
}

/// Checks that a path is owned by the current user or root and is inaccessible to others. Group read access is allowed
/// for a file that has no write permission bits, or that root owns while the current user is not root.
///
/// # Errors
/// [`PrivateFileError::WrongOwner`] or [`PrivateFileError::InsecureMode`].
pub fn check_permissions(path: &Path, metadata: &fs::Metadata) -> Result<(), PrivateFileError> {
    let (uid, current_uid) = (metadata.uid(), rustix::process::geteuid().as_raw());
    if uid != current_uid && uid != 0 {
        return Err(PrivateFileError::WrongOwner { path: path.to_owned(), uid });
    }
    let (mode, is_dir) = (metadata.mode() & 0o7777, metadata.is_dir());
    let allows_group_read = !is_dir && (uid != current_uid || mode & 0o222 == 0);
    if mode & if allows_group_read { 0o037 } else { 0o077 } != 0 {
        return Err(PrivateFileError::InsecureMode { path: path.to_owned(), mode, is_dir });
    }
    Ok(())
}

/// Writes a file atomically (mode 0600): a crash leaves either the previous state or the new file.
///
/// # Errors
/// When the file could not be written; the previous file is then intact.
pub fn write(dir: &Path, name: &str, content: &[u8]) -> Result<(), PrivateFileError> {
    let mut random = [0; 8];
    getrandom::fill(&mut random).map_err(PrivateFileError::Random)?;
    let temp_path = dir.join(format!("{TEMP_PREFIX}{}", bytes::to_hex(&random)));
    let result =
        write_synced(&temp_path, content).and_then(|()| fs::rename(&temp_path, dir.join(name)));
    if let Err(source) = result {
        // Report the original error; the next use retries the cleanup.
        let _ = fs::remove_file(&temp_path);
        return Err(PrivateFileError::Io { path: dir.join(name), source });
    }
    sync_dir(dir)
}

/// Creates a new file (mode 0600); never overwrites.
///
/// # Errors
/// When the path exists or the write fails; a partial file is removed.
pub fn write_new(path: &Path, content: &[u8]) -> Result<(), PrivateFileError> {
    let io_error = |source| PrivateFileError::Io { path: path.to_owned(), source };
    let mut file = create_owner_only(path).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => PrivateFileError::Exists { path: path.to_owned() },
        _ => io_error(error),
    })?;
    if let Err(source) = file.write_all(content).and_then(|()| file.sync_all()) {
        // A partial file is useless; report the original error.
        let _ = fs::remove_file(path);
        return Err(io_error(source));
    }
    match path.parent() {
        Some(dir) if !dir.as_os_str().is_empty() => sync_dir(dir),
        _ => sync_dir(Path::new(".")),
    }
}

fn write_synced(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut file = create_owner_only(path)?;
    file.write_all(content)?;
    file.sync_all()
}

fn create_owner_only(path: &Path) -> io::Result<File> {
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)
}

/// Whether `name` is that of a temporary file, in progress or left by a crash.
pub fn is_temp_file_name(name: &str) -> bool {
    name.starts_with(TEMP_PREFIX)
}

/// Removes temporary files that a crash during [`write()`] left in `dir`.
///
/// # Errors
/// When the directory cannot be read or changed.
pub fn remove_leftover_temp_files(dir: &Path) -> Result<(), PrivateFileError> {
    let io_error = |source| PrivateFileError::Io { path: dir.to_owned(), source };
    for entry in fs::read_dir(dir).map_err(io_error)? {
        let name = entry.map_err(io_error)?.file_name();
        if name.to_str().is_some_and(is_temp_file_name) {
            let path = dir.join(name);
            fs::remove_file(&path).map_err(|source| PrivateFileError::Io { path, source })?;
        }
    }
    Ok(())
}

/// Syncs a directory, which makes renames and removals in it durable.
///
/// # Errors
/// When the directory could not be synced.
pub fn sync_dir(dir: &Path) -> Result<(), PrivateFileError> {
    let result = File::open(dir).and_then(|dir| dir.sync_all());
    result.map_err(|source| PrivateFileError::Io { path: dir.to_owned(), source })
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    fn set_mode(path: &Path, mode: u32) {
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    fn read_error(path: &Path) -> String {
        read(path, 16).unwrap_err().to_string()
    }

    #[test]
    fn written_file_is_owner_only_and_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        write(dir.path(), "a", b"one").unwrap();
        write(dir.path(), "a", b"two").unwrap();
        let path = dir.path().join("a");
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o600);
        assert_eq!(*read(&path, 3).unwrap(), b"two");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1);
    }

    #[test]
    fn write_new_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        write_new(&path, b"one").unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o600);
        let error = write_new(&path, b"two").unwrap_err().to_string();
        assert!(error.ends_with("already exists; choose another name or remove it"), "{error}");
        assert_eq!(*read(&path, 3).unwrap(), b"one");
        // Does not write through a symlink either.
        let link = dir.path().join("link");
        symlink(dir.path().join("b"), &link).unwrap();
        assert!(write_new(&link, b"x").is_err() && !dir.path().join("b").exists());
    }

    #[test]
    fn read_errors_describe_the_problem() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a");
        let display_path = path.display();
        assert_eq!(
            read_error(&path),
            format!("{display_path}: No such file or directory (os error 2)")
        );
        assert!(read(&path, 16).unwrap_err().is_not_found());
        write(dir.path(), "a", &[b'x'; 17]).unwrap();
        assert_eq!(
            read_error(&path),
            format!("{display_path} is not a regular file of at most 16 bytes")
        );
        for mode in [0o640, 0o604, 0o620, 0o602, 0o610, 0o666] {
            set_mode(&path, mode);
            let text = format!(
                "{display_path} is accessible to other users (mode {mode:04o}); run: chmod 600 {display_path}, or"
            );
            assert!(read_error(&path).starts_with(&text), "{}", read_error(&path));
        }
        let subdir = dir.path().join("folder");
        fs::create_dir(&subdir).unwrap();
        set_mode(&subdir, 0o755);
        assert!(read_error(&subdir).contains("chmod 700"));
        set_mode(&subdir, 0o700);
        assert!(read_error(&subdir).contains("is not a regular file"));
    }

    /// As the kubelet mounts a secret with `defaultMode: 0440`.
    #[test]
    fn a_mounted_secret_is_read_through_its_links() {
        let dir = tempfile::tempdir().unwrap();
        let version = dir.path().join("..2026_01_31");
        fs::create_dir(&version).unwrap();
        fs::write(version.join("token"), "x").unwrap();
        symlink("..2026_01_31", dir.path().join("..data")).unwrap();
        let path = dir.path().join("token");
        symlink("..data/token", &path).unwrap();
        for (mode, is_accepted) in [(0o440, true), (0o400, true), (0o444, false), (0o460, false)] {
            set_mode(&version.join("token"), mode);
            assert_eq!(read(&path, 16).is_ok(), is_accepted, "{mode:o}");
        }
    }

    #[test]
    fn a_pipe_is_refused_without_waiting_for_its_writer() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pipe");
        let mode = rustix::fs::Mode::RUSR | rustix::fs::Mode::WUSR;
        rustix::fs::mkfifoat(rustix::fs::CWD, &path, mode).unwrap();
        assert!(read_error(&path).contains("is not a regular file"));
    }
}
