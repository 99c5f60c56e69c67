//! Passphrases: length validation, zeroization on drop, and redaction in logs.

use std::fmt;

use zeroize::Zeroizing;

/// Minimum passphrase length in characters (NIST SP 800-63B, section 5.1.1.1). Files encrypted with a passphrase can be
/// brute-forced offline.
pub const CHARS_MIN: usize = 8;

/// Maximum passphrase length in bytes: about a page of text.
pub const BYTES_MAX: usize = 1024;

/// A passphrase. Zeroized on drop and never printed.
#[derive(Clone)]
pub struct Passphrase(Zeroizing<String>);

impl Passphrase {
    /// Validates a passphrase and keeps it verbatim.
    ///
    /// # Errors
    /// [`PassphraseError`] if it is too short or too long.
    pub fn new(text: Zeroizing<String>) -> Result<Self, PassphraseError> {
        if text.len() > BYTES_MAX {
            return Err(PassphraseError::TooLong);
        }
        if text.chars().count() < CHARS_MIN {
            return Err(PassphraseError::TooShort);
        }
        Ok(Self(text))
    }

    /// UTF-8 bytes, the input of key derivation.
    pub fn as_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }
}

impl fmt::Debug for Passphrase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Passphrase(hidden)")
    }
}

/// Validation error of a passphrase.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PassphraseError {
    /// Shorter than [`CHARS_MIN`] characters.
    #[error("a passphrase must have at least {CHARS_MIN} characters")]
    TooShort,
    /// Longer than [`BYTES_MAX`] bytes.
    #[error("a passphrase must have at most {BYTES_MAX} bytes")]
    TooLong,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn passphrase(text: &str) -> Result<Passphrase, PassphraseError> {
        Passphrase::new(Zeroizing::new(text.to_owned()))
    }

    #[test]
    fn minimum_is_in_characters_and_maximum_in_bytes() {
        assert!(passphrase("12345678").is_ok() && passphrase(&"\u{6f22}".repeat(8)).is_ok());
        assert!(passphrase(&"x".repeat(1024)).is_ok());
        assert_eq!(passphrase("1234567").unwrap_err(), PassphraseError::TooShort);
        assert_eq!(passphrase(&"\u{6f22}".repeat(7)).unwrap_err(), PassphraseError::TooShort);
        assert_eq!(passphrase(&"x".repeat(1025)).unwrap_err(), PassphraseError::TooLong);
    }

    #[test]
    fn a_passphrase_is_not_printed() {
        let text = format!("{:?}", passphrase("correct horse"));
        assert_eq!(text, "Ok(Passphrase(hidden))");
    }
}
