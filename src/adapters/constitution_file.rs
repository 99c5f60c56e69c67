//! Loads the constitution from a file.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use bizra_gates::constitution::{Constitution, ConstitutionError, DOCUMENT_BYTES_MAX};

/// Error loading a constitution file.
#[derive(Debug, thiserror::Error)]
pub enum ConstitutionFileError {
    /// The file cannot be read.
    #[error("{}: {source}", path.display())]
    Read {
        /// Path of the file.
        path: PathBuf,
        /// Underlying I/O error.
        source: io::Error,
    },
    /// The file's content is invalid.
    #[error(transparent)]
    Document(#[from] ConstitutionError),
}

/// Reads and validates the constitution at `path`, up to the maximum document size.
///
/// # Errors
/// [`ConstitutionFileError`], which includes the path.
pub fn read(path: &Path) -> Result<Constitution, ConstitutionFileError> {
    let fail = |source| ConstitutionFileError::Read { path: path.to_owned(), source };
    let mut text = String::new();
    // Read one byte past the limit, so that the parser can detect an oversized file.
    let limit = DOCUMENT_BYTES_MAX as u64 + 1;
    File::open(path).map_err(fail)?.take(limit).read_to_string(&mut text).map_err(fail)?;
    Ok(Constitution::parse(&path.display().to_string(), &text)?)
}

#[cfg(test)]
mod tests {
    use bizra_gates::constitution::DEFAULT_TOML;

    use super::*;

    #[test]
    fn reads_valid_file_and_reports_invalid_ones() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("site.toml");
        let read_error = || read(&path).unwrap_err().to_string();
        assert!(read_error().contains("site.toml"), "{}", read_error());
        std::fs::write(&path, DEFAULT_TOML).unwrap();
        assert_eq!(read(&path).unwrap(), Constitution::default());
        std::fs::write(&path, [DEFAULT_TOML.as_bytes(), b"\xff"].concat()).unwrap();
        assert!(read_error().contains("UTF-8"), "{}", read_error());
        std::fs::write(&path, vec![b'#'; 1 << 20]).unwrap();
        assert!(read_error().contains("at most"), "{}", read_error());
        assert!(read(dir.path()).is_err(), "reading a directory must fail");
    }
}
