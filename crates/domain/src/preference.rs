//! Response preferences of users, learned from observations.
//!
//! [`choice`] defines the allowed values: closed vocabularies for style, verbosity, code style and language, and short,
//! restricted notes. To prevent prompt injection, a prompt gets only fixed sentences and at most a few plain, quoted
//! words of caller text. [`profile`] tracks confidence, and [`render`] formats preferences for the system prompt.

use std::fmt::{self, Display, Formatter};

use crate::ledger::OWNER_ACCOUNT;
use crate::name::is_ascii_identifier;

pub mod choice;
pub mod profile;
pub mod render;

#[cfg(test)]
mod tests;

pub use choice::{InvalidPreference, PreferenceKind, PreferenceSetting, ValidatedPreference};
pub use profile::{
    InvalidStoredProfile, PreferenceEntry, PreferenceLimitError, PreferenceObservationResult,
    PreferenceProfile, PreferenceProfileChange, PreferencesToDelete,
};
pub use render::{RenderedPreferences, append_preferences};

/// Maximum length of a preference subject (user id), in characters.
pub const SUBJECT_CHARS_MAX: usize = 64;

/// User id that preferences are stored under: a caller-chosen name for a person or a program. It never reaches a
/// prompt.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PreferenceSubjectId(String);

/// An invalid preference subject (user id).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a subject (user id) must have 1 to {SUBJECT_CHARS_MAX} characters from: letters, digits, . _ - and begin \
     with a letter or digit"
)]
pub struct InvalidSubjectId;

impl PreferenceSubjectId {
    /// Parses a preference subject (user id).
    ///
    /// # Errors
    /// [`InvalidSubjectId`] if the name is malformed.
    pub fn parse(name: &str) -> Result<Self, InvalidSubjectId> {
        let is_valid = is_ascii_identifier(name, b"._-", SUBJECT_CHARS_MAX)
            && name.starts_with(|first: char| first.is_ascii_alphanumeric());
        if is_valid { Ok(Self(name.to_owned())) } else { Err(InvalidSubjectId) }
    }

    /// Returns the user id under which the preferences of the API key `name` are stored, or `owner` if there is no key.
    ///
    /// The id is normally the key's name. A name that is `owner` or is not a valid id gets the prefix `key.`, which
    /// cannot collide with another key's name.
    pub fn from_api_key_name(name: Option<&str>) -> Self {
        let Some(name) = name else { return Self(OWNER_ACCOUNT.to_owned()) };
        let prefixed = || Self(format!("key.{name}").chars().take(SUBJECT_CHARS_MAX).collect());
        Self::parse(name).ok().filter(|_| name != OWNER_ACCOUNT).unwrap_or_else(prefixed)
    }

    /// The user id as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl Display for PreferenceSubjectId {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Storage limits for preferences.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreferenceLimits {
    /// Maximum number of subjects (users) with stored preferences.
    pub subjects_max: u64,
    /// Maximum number of custom (free-text) preferences per user. Built-in ones, such as language, do not count.
    pub custom_preferences_max: usize,
}

impl Default for PreferenceLimits {
    /// Returns limits that suit a household, a team or a small service. When they are reached, the stored preferences
    /// take tens of megabytes.
    fn default() -> Self {
        Self { subjects_max: 4096, custom_preferences_max: 32 }
    }
}

/// Page size and cursor for listing preference subjects (user ids), ordered by name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreferenceSubjectPagination {
    /// Page size.
    pub limit: usize,
    /// Cursor: only user ids after this one are listed.
    pub after: Option<PreferenceSubjectId>,
}

/// Maximum number of preference subjects (user ids) per page.
pub const PAGE_MAX: usize = 100;
