//! Requests to the preferences actor, which learns users' response preferences.

use bizra_domain::preference::{
    PreferenceLimitError, PreferenceObservationResult, PreferenceProfile, PreferenceSubjectId,
    PreferenceSubjectPagination, PreferencesToDelete, RenderedPreferences, ValidatedPreference,
};

use crate::messages::requests::requests;

/// Error from the preferences actor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PreferencesError {
    /// The limit on users, or on one user's custom preferences, was reached.
    #[error(transparent)]
    Full(#[from] PreferenceLimitError),
    /// The disk is full.
    #[error("{0}")]
    DiskFull(String),
    /// The node's database could not be read or written.
    #[error("preferences are temporarily unavailable: {0}")]
    Unavailable(String),
}

requests! {
    /// Requests to the preferences actor.
    PreferencesMsg {
        /// Records that a user (`subject`) chose a preference value, and returns the updated confidence once it is
        /// persisted.
        observe => Observe { subject: PreferenceSubjectId, choice: ValidatedPreference }
            -> Result<PreferenceObservationResult, PreferencesError>, once;
        /// Makes a value the active preference of a user (`subject`). Replies once that is persisted.
        set => Set { subject: PreferenceSubjectId, choice: ValidatedPreference } -> Result<(), PreferencesError>;
        /// Deletes the selected preferences of a user (`subject`), and returns the number of deleted values once that
        /// is persisted.
        forget => Forget { subject: PreferenceSubjectId, selection: PreferencesToDelete }
            -> Result<usize, PreferencesError>, once;
        /// Returns the learned preferences of a user (`subject`).
        find => Find { subject: PreferenceSubjectId } -> Result<PreferenceProfile, PreferencesError>;
        /// Lists the users (subjects) by name, with their learned preferences.
        list => List { page: PreferenceSubjectPagination } -> Result<Vec<(PreferenceSubjectId, PreferenceProfile)>, PreferencesError>;
        /// Renders the preferences of a user (`subject`) as text for a model's prompt.
        render => Render { subject: PreferenceSubjectId } -> Result<RenderedPreferences, PreferencesError>;
    }
}
