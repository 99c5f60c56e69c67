//! What the preferences actor can be asked. It learns how people like to be answered.

use bizra_domain::preference::{
    Full, Observed, PreferenceChoice, PreferenceProfile, RenderedPreferences, Selection, Subject,
    SubjectPage,
};

use crate::messages::requests::requests;

/// Why nothing was learned, forgotten or told.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PreferencesError {
    /// There is as much as may be.
    #[error(transparent)]
    Full(#[from] Full),
    /// The disk has no room.
    #[error("{0}")]
    DiskFull(String),
    /// The store did not do its part.
    #[error("preferences cannot be dealt with at present: {0}")]
    Unavailable(String),
}

requests! {
    /// Requests to the preferences actor.
    PreferencesMsg {
        /// Takes in that a subject chose a value; answers how sure the node is of it now, when that
        /// is on disk.
        observe => Observe { subject: Subject, choice: PreferenceChoice }
            -> Result<Observed, PreferencesError>, once;
        /// Forgets the selected part of what is known of a subject; answers how many values that
        /// were, when that is on disk.
        forget => Forget { subject: Subject, selection: Selection }
            -> Result<usize, PreferencesError>, once;
        /// What is known of a subject.
        find => Find { subject: Subject } -> Result<PreferenceProfile, PreferencesError>;
        /// Lists the subjects by name, with what is known of them.
        list => List { page: SubjectPage } -> Result<Vec<(Subject, PreferenceProfile)>, PreferencesError>;
        /// The text by which a model learns a subject's preferences.
        render => Render { subject: Subject } -> Result<RenderedPreferences, PreferencesError>;
    }
}
