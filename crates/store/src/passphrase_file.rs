//! Passphrase file, read by the node and the CLI.

use std::path::{Path, PathBuf};

use bizra_domain::passphrase::{BYTES_MAX, Passphrase, PassphraseError};
use bizra_os::private_file;
use bizra_os::private_file::PrivateFileError;
use zeroize::Zeroizing;

/// Error from reading a passphrase file.
#[derive(Debug, thiserror::Error)]
pub enum PassphraseFileError {
    /// The passphrase file cannot be read, or other users can read it too.
    #[error(transparent)]
    File(#[from] PrivateFileError),
    /// The content is not a valid passphrase.
    #[error("{}: {problem}", path.display())]
    Content {
        /// Path of the file.
        path: PathBuf,
        /// Validation error.
        problem: PassphraseError,
    },
    /// The content is not UTF-8.
    #[error("{}: the passphrase is not valid UTF-8", path.display())]
    NotUtf8 {
        /// Path of the file.
        path: PathBuf,
    },
}

/// Reads the whole file as a passphrase, stripping one trailing line ending.
///
/// # Errors
/// [`PassphraseFileError`].
pub fn read(path: &Path) -> Result<Passphrase, PassphraseFileError> {
    let bytes = private_file::read(path, BYTES_MAX + 2)?;
    let text = std::str::from_utf8(&bytes)
        .map_err(|_| PassphraseFileError::NotUtf8 { path: path.to_owned() })?;
    let text = text.strip_suffix('\n').unwrap_or(text);
    let text = text.strip_suffix('\r').unwrap_or(text);
    Passphrase::new(Zeroizing::new(text.to_owned()))
        .map_err(|problem| PassphraseFileError::Content { path: path.to_owned(), problem })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_trailing_line_ending_is_stripped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p");
        for (content, passphrase) in [
            ("correct horse", "correct horse"),
            ("correct horse\n", "correct horse"),
            ("correct horse\r\n", "correct horse"),
            (" correct horse \n\n", " correct horse \n"),
        ] {
            private_file::write(dir.path(), "p", content.as_bytes()).unwrap();
            assert_eq!(read(&path).unwrap().as_bytes(), passphrase.as_bytes());
        }
    }

    #[test]
    fn invalid_passphrase_is_rejected_with_the_file_path() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("p");
        for (content, problem) in [
            (&b""[..], ": a passphrase must have at least 8 characters"),
            (b"short\n", ": a passphrase must have at least 8 characters"),
            (b"\xff\xfe\xfd\xfc\xfb\xfa\xf9\xf8", ": the passphrase is not valid UTF-8"),
            (&[b'x'; 1025], ": a passphrase must have at most 1024 bytes"),
            (&[b'x'; 2000], " is not a regular file of at most 1026 bytes"),
        ] {
            private_file::write(dir.path(), "p", content).unwrap();
            let text = read(&path).unwrap_err().to_string();
            assert_eq!(text, format!("{}{problem}", path.display()));
        }
    }
}
