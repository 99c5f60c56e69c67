//! Bearer token file, read by the node and the CLI.
//!
//! Both reject a token file that other users could have read or written.

use std::path::{Path, PathBuf};

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use bizra_os::private_file;
use bizra_os::private_file::PrivateFileError;
use zeroize::{Zeroize, Zeroizing};

/// Name of the API token file in the data directory.
pub const FILE_NAME: &str = "api-token";

/// Token entropy in bytes; infeasible to brute-force at any request rate.
const SECRET_BYTES: usize = 32;

/// Maximum size of the token file; a token is 43 characters and a line ending.
const FILE_BYTES_MAX: usize = 64;

/// Error from reading or creating the token.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// The file could not be read or created, or its owner or permissions are unsafe.
    #[error(transparent)]
    File(#[from] PrivateFileError),
    /// The file does not contain a valid token.
    #[error("{} holds no valid token; delete it to generate a new one at the next start", path.display())]
    Malformed {
        /// Path of the file.
        path: PathBuf,
    },
    /// The system's RNG failed.
    #[error("failed to get random bytes for the API token: {0}")]
    Random(getrandom::Error),
}

impl TokenError {
    /// Whether the error means that the token file does not exist, as before the first start.
    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::File(error) if error.is_not_found())
    }
}

/// Reads the data directory's token in its wire form (unpadded base64url).
///
/// # Errors
/// When the file is missing, unreadable, accessible to others, or malformed.
pub fn read(data_dir: &Path) -> Result<Zeroizing<String>, TokenError> {
    let path = data_dir.join(FILE_NAME);
    let bytes = match private_file::read(&path, FILE_BYTES_MAX) {
        Err(PrivateFileError::NotSmallFile { path, .. }) => {
            return Err(TokenError::Malformed { path });
        }
        result => result?,
    };
    let text = std::str::from_utf8(&bytes).ok().map(str::trim_ascii_end);
    text.and_then(parse_token).ok_or(TokenError::Malformed { path })
}

/// Generates a token, atomically replaces the token file (mode 0600), and returns the token in its wire form.
///
/// # Errors
/// When the file cannot be written or the system's RNG fails; the old token is then kept.
pub fn generate_and_store_token(data_dir: &Path) -> Result<Zeroizing<String>, TokenError> {
    let token = generate()?;
    write(data_dir, &token)?;
    Ok(token)
}

/// Generates a random API token, encoded as unpadded base64url.
///
/// # Errors
/// When the system's RNG fails.
pub fn generate() -> Result<Zeroizing<String>, TokenError> {
    let mut secret = [0; SECRET_BYTES];
    getrandom::fill(&mut secret).map_err(TokenError::Random)?;
    let token = Zeroizing::new(BASE64_URL_SAFE_NO_PAD.encode(secret));
    secret.zeroize();
    Ok(token)
}

/// Atomically replaces the token file (mode 0600).
///
/// # Errors
/// When the file cannot be written; the old token is then kept.
pub fn write(data_dir: &Path, token: &str) -> Result<(), TokenError> {
    let mut line = Zeroizing::new(Vec::with_capacity(token.len() + 1));
    line.extend_from_slice(token.as_bytes());
    line.push(b'\n');
    private_file::remove_leftover_temp_files(data_dir)?;
    Ok(private_file::write(data_dir, FILE_NAME, &line)?)
}

fn parse_token(text: &str) -> Option<Zeroizing<String>> {
    let secret = Zeroizing::new(BASE64_URL_SAFE_NO_PAD.decode(text).ok()?);
    (secret.len() == SECRET_BYTES).then(|| Zeroizing::new(text.to_owned()))
}
