//! Table of learned preferences per subject (a person or program). Each observed choice is a read-modify-write in one
//! writer transaction, so concurrent updates and crashes lose none.

use bizra_domain::preference::{
    PreferenceLimitError, PreferenceLimits, PreferenceObservationResult, PreferenceProfile,
    PreferenceSubjectId, PreferenceSubjectPagination, PreferencesToDelete, ValidatedPreference,
};
use redb::{ReadableTable, ReadableTableMetadata, StorageError, TableDefinition, WriteTransaction};

use super::copy::TableCopier;
use super::writer::{WriteOp, WriteOpResult};
use super::{Store, StoreError, missing_table_as_none};

/// Table from subject (the name of a person or program) to its serialized preferences.
const PREFERENCES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("preferences");

/// Choice made by a person or program, queued for the writer thread to add to their preferences.
#[derive(Debug)]
pub(super) struct QueuedPreferenceChoice {
    subject: PreferenceSubjectId,
    choice: ValidatedPreference,
    at_ms: i64,
    limits: PreferenceLimits,
    /// Whether the user set this preference explicitly, as opposed to it being learned from an observed choice.
    is_explicit: bool,
}

/// Outcome of a preference update.
#[derive(Debug)]
pub(super) enum PreferenceWriteOutcome {
    Observed(Box<PreferenceObservationResult>),
    LimitReached(PreferenceLimitError),
    Forgotten(usize),
    /// The stored preferences of the subject (a person or program) are corrupt.
    Damaged(String),
}

impl Store {
    /// Records that a subject (a person or program) chose a value, updating its preferences. Returns once the write is
    /// durable.
    ///
    /// # Errors
    /// As [`Store::append_envelope`], and [`StoreError::Read`] if the stored profile is corrupt. The inner error means
    /// that a limit in `limits` is reached. Nothing changes in either case.
    pub async fn observe_preference(
        &self,
        subject: PreferenceSubjectId,
        choice: ValidatedPreference,
        at_ms: i64,
        limits: PreferenceLimits,
    ) -> Result<Result<PreferenceObservationResult, PreferenceLimitError>, StoreError> {
        self.write_preference_choice(QueuedPreferenceChoice {
            subject,
            choice,
            at_ms,
            limits,
            is_explicit: false,
        })
        .await
    }

    /// Explicitly sets a preference of a subject (a person or program). Returns once the write is durable.
    ///
    /// # Errors
    /// As [`Store::observe_preference`].
    pub async fn set_preference(
        &self,
        subject: PreferenceSubjectId,
        choice: ValidatedPreference,
        at_ms: i64,
        limits: PreferenceLimits,
    ) -> Result<Result<PreferenceObservationResult, PreferenceLimitError>, StoreError> {
        self.write_preference_choice(QueuedPreferenceChoice {
            subject,
            choice,
            at_ms,
            limits,
            is_explicit: true,
        })
        .await
    }

    async fn write_preference_choice(
        &self,
        choice: QueuedPreferenceChoice,
    ) -> Result<Result<PreferenceObservationResult, PreferenceLimitError>, StoreError> {
        match self.submit_write_and_wait(WriteOp::ObservePreference(Box::new(choice))).await? {
            WriteOpResult::Preference(PreferenceWriteOutcome::Observed(observed)) => {
                Ok(Ok(*observed))
            }
            WriteOpResult::Preference(PreferenceWriteOutcome::LimitReached(error)) => {
                Ok(Err(error))
            }
            WriteOpResult::Preference(PreferenceWriteOutcome::Damaged(reason)) => {
                Err(corrupt_profile_error(&reason))
            }
            _ => Err(StoreError::Closed),
        }
    }

    /// Deletes the selected preferences of a subject (a person or program), and returns the number of values removed
    /// once the write is durable. Selecting all also deletes a corrupt profile.
    ///
    /// # Errors
    /// As [`Store::observe_preference`].
    pub async fn forget_preferences(
        &self,
        subject: PreferenceSubjectId,
        selection: PreferencesToDelete,
    ) -> Result<usize, StoreError> {
        match self.submit_write_and_wait(WriteOp::ForgetPreferences { subject, selection }).await? {
            WriteOpResult::Preference(PreferenceWriteOutcome::Forgotten(count)) => Ok(count),
            WriteOpResult::Preference(PreferenceWriteOutcome::Damaged(reason)) => {
                Err(corrupt_profile_error(&reason))
            }
            _ => Err(StoreError::Closed),
        }
    }

    /// Reads the preferences of a subject (a person or program); empty if it is unknown. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`], also if the stored data is corrupt.
    pub fn read_preference_profile(
        &self,
        subject: &PreferenceSubjectId,
    ) -> Result<PreferenceProfile, StoreError> {
        let stored = self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(PREFERENCES))? else {
                return Ok(None);
            };
            Ok(table.get(subject.as_str())?.map(|profile| profile.value().to_vec()))
        })?;
        stored.map_or_else(|| Ok(PreferenceProfile::default()), |profile| decode_profile(&profile))
    }

    /// Lists a page of subjects (people or programs) with their preferences, by name. Blocks on disk I/O.
    ///
    /// # Errors
    /// As [`Store::read_preference_profile`].
    pub fn preference_subjects(
        &self,
        page: &PreferenceSubjectPagination,
    ) -> Result<Vec<(PreferenceSubjectId, PreferenceProfile)>, StoreError> {
        let rows = self.read(|txn| {
            let Some(table) = missing_table_as_none(txn.open_table(PREFERENCES))? else {
                return Ok(Vec::new());
            };
            let after = page.after.as_ref().map_or("", PreferenceSubjectId::as_str);
            let entries = table.range(after..)?.filter(|entry| {
                // The cursor is exclusive.
                !entry.as_ref().is_ok_and(|(subject, _)| subject.value() == after)
            });
            let to_owned_row = |entry: Result<_, StorageError>| {
                let (subject, profile): (
                    redb::AccessGuard<'_, &str>,
                    redb::AccessGuard<'_, &[u8]>,
                ) = entry?;
                Ok((subject.value().to_owned(), profile.value().to_vec()))
            };
            entries.take(page.limit).map(to_owned_row).collect::<Result<Vec<_>, redb::Error>>()
        })?;
        let decode_row = |(subject, profile): (String, Vec<u8>)| {
            let subject = PreferenceSubjectId::parse(&subject)
                .map_err(|error| corrupt_profile_error(&error.to_string()))?;
            Ok((subject, decode_profile(&profile)?))
        };
        rows.into_iter().map(decode_row).collect()
    }

    /// Counts the subjects (people or programs) that have stored preferences. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`StoreError::Read`].
    pub fn preference_subject_count(&self) -> Result<u64, StoreError> {
        self.read(|txn| match missing_table_as_none(txn.open_table(PREFERENCES))? {
            Some(table) => Ok(table.len()?),
            None => Ok(0),
        })
    }
}

fn corrupt_profile_error(reason: &str) -> StoreError {
    StoreError::Read(format!("stored preferences are damaged: {reason}"))
}

fn decode_profile(profile: &[u8]) -> Result<PreferenceProfile, StoreError> {
    PreferenceProfile::from_bytes(profile)
        .map_err(|error| corrupt_profile_error(&error.to_string()))
}

/// Preference table, open for writing.
pub(super) struct PreferenceTable<'t> {
    table: redb::Table<'t, &'static str, &'static [u8]>,
}

impl<'t> PreferenceTable<'t> {
    pub(super) fn open(txn: &'t WriteTransaction) -> Result<Self, redb::Error> {
        Ok(Self { table: txn.open_table(PREFERENCES)? })
    }

    pub(super) fn record_choice(
        &mut self,
        observation: &QueuedPreferenceChoice,
    ) -> Result<PreferenceWriteOutcome, redb::Error> {
        let QueuedPreferenceChoice { subject, choice, at_ms, limits, is_explicit } = observation;
        let stored = self.get(subject)?;
        if stored.is_none() && self.table.len()? >= limits.subjects_max {
            return Ok(PreferenceWriteOutcome::LimitReached(PreferenceLimitError::Subjects {
                max: limits.subjects_max,
            }));
        }
        let profile = stored.map_or_else(
            || Ok(PreferenceProfile::default()),
            |it| PreferenceProfile::from_bytes(&it),
        );
        let mut profile = match profile {
            Ok(profile) => profile,
            Err(error) => return Ok(PreferenceWriteOutcome::Damaged(error.to_string())),
        };
        let update = if *is_explicit {
            PreferenceProfile::set_active_choice
        } else {
            PreferenceProfile::observe_choice
        };
        match update(&mut profile, choice, *at_ms, limits.custom_preferences_max) {
            Err(error) => Ok(PreferenceWriteOutcome::LimitReached(error)),
            Ok(observed) => self.store_or_delete_profile(
                subject,
                &profile,
                PreferenceWriteOutcome::Observed(Box::new(observed)),
            ),
        }
    }

    pub(super) fn forget(
        &mut self,
        subject: &PreferenceSubjectId,
        selection: &PreferencesToDelete,
    ) -> Result<PreferenceWriteOutcome, redb::Error> {
        let Some(stored) = self.get(subject)? else {
            return Ok(PreferenceWriteOutcome::Forgotten(0));
        };
        let mut profile = match PreferenceProfile::from_bytes(&stored) {
            Ok(profile) => profile,
            Err(_) if *selection == PreferencesToDelete::All => PreferenceProfile::default(),
            Err(error) => return Ok(PreferenceWriteOutcome::Damaged(error.to_string())),
        };
        let count = profile.remove(selection);
        self.store_or_delete_profile(subject, &profile, PreferenceWriteOutcome::Forgotten(count))
    }

    fn get(&self, subject: &PreferenceSubjectId) -> Result<Option<Vec<u8>>, redb::Error> {
        Ok(self.table.get(subject.as_str())?.map(|profile| profile.value().to_vec()))
    }

    /// Stores a user's preference profile, or deletes it if it is empty. On success, returns the caller's `success_outcome`
    /// unchanged.
    fn store_or_delete_profile(
        &mut self,
        subject: &PreferenceSubjectId,
        profile: &PreferenceProfile,
        success_outcome: PreferenceWriteOutcome,
    ) -> Result<PreferenceWriteOutcome, redb::Error> {
        if profile.is_empty() {
            self.table.remove(subject.as_str())?;
            return Ok(success_outcome);
        }
        match profile.to_bytes() {
            Ok(bytes) => {
                self.table.insert(subject.as_str(), bytes.as_slice())?;
                Ok(success_outcome)
            }
            Err(error) => Ok(PreferenceWriteOutcome::Damaged(error.to_string())),
        }
    }
}

pub(super) fn copy_preference_table(tables: &mut TableCopier<'_>) -> Result<(), redb::Error> {
    tables.copy(PREFERENCES)
}
