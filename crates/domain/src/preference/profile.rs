//! Observed preferences of one subject, with a confidence per value.
//!
//! Confidence starts at 0.5. Each further observation closes a tenth of the gap to 1, and each observation of another
//! value of the setting multiplies it by 0.9. A value is active from 0.7, after six consecutive observations. The
//! first value to become active is the incumbent; a challenger replaces it only when it is active itself and leads by
//! 0.1. This hysteresis keeps a single contrary observation from switching the value.

use std::collections::BTreeMap;

use bizra_proof::envelope::format_timestamp;
use bizra_proof::json;
use bizra_proof::json::INTEGER_MAX;
use serde::{Deserialize, Serialize};

use crate::preference::choice::{PreferenceKind, PreferenceSetting, ValidatedPreference};

/// Confidence in a preference value that is observed for the first time.
pub const INITIAL_CONFIDENCE: f64 = 0.5;

/// Learning rate of a preference's confidence: each repeated observation adds `LEARNING_RATE * (1 - confidence)`.
const LEARNING_RATE: f64 = 0.1;

/// Decay factor: when a user chooses one value of a setting, the confidence in each competing value is multiplied by
/// this.
const DECAY: f64 = 0.9;

/// Confidence from which a preference value is applied to prompts.
pub const ACTIVE_CONFIDENCE_MIN: f64 = 0.7;

/// Confidence margin by which a preference value must exceed the active one to replace it.
pub const SWITCH_MARGIN: f64 = 0.1;

/// Maximum number of values tracked for one preference setting. Beyond it, the value with the lowest confidence is
/// evicted.
pub const VALUES_MAX: usize = 8;

/// Version of the storage format.
const VERSION: u32 = 1;

/// Response preferences observed for one user, with a confidence per value.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PreferenceProfile {
    settings: BTreeMap<PreferenceSetting, CandidatePreferenceValues>,
}

#[derive(Clone, Debug, Default, PartialEq)]
struct CandidatePreferenceValues {
    /// The preference value that is applied to prompts, as long as its confidence stays high enough.
    incumbent: Option<String>,
    values: BTreeMap<String, PreferenceValueStats>,
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct PreferenceValueStats {
    confidence: f64,
    observations: u64,
    observed_at_ms: i64,
}

/// A preference value with its confidence.
#[derive(Clone, Debug, PartialEq)]
pub struct PreferenceEntry {
    /// The preference setting and its value.
    pub choice: ValidatedPreference,
    /// Confidence that the user prefers this value, 0 to 1.
    pub confidence: f64,
    /// Number of times that the user was seen to choose this value.
    pub observations: u64,
    /// Time of the last observation, in Unix milliseconds.
    pub observed_at_ms: i64,
    /// Whether the value is in effect for prompts.
    pub is_active: bool,
}

impl PreferenceEntry {
    /// Time of the last observation as RFC 3339 text; empty if the clock was before 1970 or after 9999.
    pub fn observed_at(&self) -> String {
        format_timestamp(self.observed_at_ms).unwrap_or_default()
    }
}

/// Change to a user's profile that results from recording one use of a preference value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PreferenceProfileChange {
    /// The preference value was observed for the first time.
    New,
    /// The preference value had been observed before, and its confidence rose.
    Confirmed,
    /// The observed preference value became active, so it is now applied to prompts.
    Activated,
    /// The observed preference value became active, replacing the setting's previous active value.
    Switched,
}

impl PreferenceProfileChange {
    /// Serialized name of this change to a preference profile.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Confirmed => "confirmed",
            Self::Activated => "activated",
            Self::Switched => "switched",
        }
    }
}

/// Result of recording that a user chose a preference value.
#[derive(Clone, Debug, PartialEq)]
pub struct PreferenceObservationResult {
    /// Observed preference value with its updated confidence.
    pub entry: PreferenceEntry,
    /// Effect of the observed choice on the preference's value: added, confirmed, activated or switched.
    pub effect: PreferenceProfileChange,
}

/// Error: the limit on custom preferences per user, or on users with preferences, is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PreferenceLimitError {
    /// The user has the maximum number of custom preferences.
    #[error("the subject (user) has reached its limit of {max} custom preferences; delete one")]
    CustomPreferences {
        /// Maximum number of custom preferences per user.
        max: usize,
    },
    /// The maximum number of users with preferences is reached.
    #[error(
        "cannot store preferences for more than {max} subjects (users); delete one subject's preferences first"
    )]
    Subjects {
        /// Maximum number of subjects (users) with stored preferences.
        max: u64,
    },
}

/// Selection of a user's preferences to delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PreferencesToDelete {
    /// All preferences of the user.
    All,
    /// All values of this preference category.
    Kind(PreferenceKind),
    /// All values of this one preference setting.
    Setting(PreferenceSetting),
}

impl PreferencesToDelete {
    fn includes_setting(&self, setting: &PreferenceSetting) -> bool {
        match self {
            Self::All => true,
            Self::Kind(kind) => setting.kind() == *kind,
            Self::Setting(selected) => setting == selected,
        }
    }
}

impl PreferenceProfile {
    /// Records that the user chose this preference value.
    ///
    /// # Errors
    /// [`PreferenceLimitError::CustomPreferences`] if a new custom preference would exceed `custom_preferences_max`;
    /// the profile is then unchanged.
    pub fn observe_choice(
        &mut self,
        choice: &ValidatedPreference,
        at_ms: i64,
        custom_preferences_max: usize,
    ) -> Result<PreferenceObservationResult, PreferenceLimitError> {
        let setting = choice.setting();
        let is_custom = setting.kind() == PreferenceKind::Custom;
        if is_custom
            && !self.settings.contains_key(setting)
            && self.custom_preference_count() >= custom_preferences_max
        {
            return Err(PreferenceLimitError::CustomPreferences { max: custom_preferences_max });
        }
        let candidates = self.settings.entry(setting.clone()).or_default();
        let (effect, stats) = candidates.observe(choice.value(), at_ms);
        let is_active = candidates.active_value() == Some(choice.value());
        Ok(PreferenceObservationResult {
            entry: stats.to_profile_entry(choice.clone(), is_active),
            effect,
        })
    }

    /// Makes a preference value active at once, with full confidence, and forgets the setting's other values.
    ///
    /// # Errors
    /// As [`PreferenceProfile::observe_choice`].
    pub fn set_active_choice(
        &mut self,
        choice: &ValidatedPreference,
        observed_at_ms: i64,
        custom_preferences_max: usize,
    ) -> Result<PreferenceObservationResult, PreferenceLimitError> {
        let observations =
            self.observe_choice(choice, observed_at_ms, custom_preferences_max)?.entry.observations;
        let (value, stats) = (
            choice.value().to_owned(),
            PreferenceValueStats { confidence: 1.0, observations, observed_at_ms },
        );
        let candidates = CandidatePreferenceValues {
            incumbent: Some(value.clone()),
            values: [(value, stats)].into(),
        };
        self.settings.insert(choice.setting().clone(), candidates);
        let entry = stats.to_profile_entry(choice.clone(), true);
        Ok(PreferenceObservationResult { entry, effect: PreferenceProfileChange::Activated })
    }

    fn custom_preference_count(&self) -> usize {
        self.settings.keys().filter(|setting| setting.kind() == PreferenceKind::Custom).count()
    }

    /// Deletes the preference values in `selection`, and returns how many were deleted.
    pub fn remove(&mut self, selection: &PreferencesToDelete) -> usize {
        let before = self.len();
        self.settings.retain(|setting, _| !selection.includes_setting(setting));
        before - self.len()
    }

    /// Number of observed preference values, active or not.
    pub fn len(&self) -> usize {
        self.settings.values().map(|candidates| candidates.values.len()).sum()
    }

    /// Whether the profile has no values.
    pub fn is_empty(&self) -> bool {
        self.settings.is_empty()
    }

    /// All observed preference values, grouped by setting: the active one first, then by descending confidence.
    pub fn entries(&self) -> Vec<PreferenceEntry> {
        let mut entries = Vec::new();
        for (setting, candidates) in &self.settings {
            let active = candidates.active_value();
            let to_entry = |(value, stats): (&String, &PreferenceValueStats)| {
                stats.to_profile_entry(
                    ValidatedPreference::from_stored(setting, value),
                    active == Some(value),
                )
            };
            let mut setting_entries: Vec<PreferenceEntry> =
                candidates.values.iter().map(to_entry).collect();
            let key = |entry: &PreferenceEntry| (entry.is_active, entry.confidence);
            setting_entries
                .sort_by(|a, b| key(b).0.cmp(&key(a).0).then(key(b).1.total_cmp(&key(a).1)));
            entries.append(&mut setting_entries);
        }
        entries
    }

    /// The preference values that are applied to prompts, at most one per setting.
    pub fn active_entries(&self) -> Vec<PreferenceEntry> {
        let active_entry =
            |(setting, candidates): (&PreferenceSetting, &CandidatePreferenceValues)| {
                let value = candidates.active_value()?;
                Some(
                    candidates
                        .values
                        .get(value)?
                        .to_profile_entry(ValidatedPreference::from_stored(setting, value), true),
                )
            };
        self.settings.iter().filter_map(active_entry).collect()
    }

    /// Serializes the preference profile as JSON, for persistent storage.
    ///
    /// # Errors
    /// None in practice: every profile is serializable.
    pub fn to_bytes(&self) -> Result<Vec<u8>, InvalidStoredProfile> {
        let slots = self.settings.iter().map(|(setting, candidates)| StoredPreferenceSetting {
            r#type: setting.kind().as_str().to_owned(),
            key: setting.custom_name().map(str::to_owned),
            incumbent: candidates.incumbent.clone(),
            values: candidates.values.iter().map(|(value, stats)| stats.to_stored(value)).collect(),
        });
        let stored = StoredPreferenceProfile { version: VERSION, slots: slots.collect() };
        serde_json::to_vec(&stored).map_err(|error| InvalidStoredProfile(error.to_string()))
    }

    /// Parses a stored profile, validating every value again as untrusted input.
    ///
    /// # Errors
    /// [`InvalidStoredProfile`] if the bytes are not a valid profile.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, InvalidStoredProfile> {
        let value = json::parse(bytes).map_err(|error| InvalidStoredProfile(error.to_string()))?;
        let stored: StoredPreferenceProfile = serde_json::from_value(value)
            .map_err(|error| InvalidStoredProfile(error.to_string()))?;
        if stored.version != VERSION {
            return Err(InvalidStoredProfile(format!(
                "unsupported version {}, expected {VERSION}",
                stored.version
            )));
        }
        let mut profile = Self::default();
        for stored_setting in stored.slots {
            let (setting, candidates) = stored_setting.validate()?;
            if profile.settings.insert(setting, candidates).is_some() {
                return Err(InvalidStoredProfile("duplicate slot".to_owned()));
            }
        }
        Ok(profile)
    }
}

impl CandidatePreferenceValues {
    fn observe(
        &mut self,
        value: &str,
        observed_at_ms: i64,
    ) -> (PreferenceProfileChange, PreferenceValueStats) {
        let was_active = self.active_value() == Some(value);
        for (other, stats) in &mut self.values {
            if other != value {
                stats.confidence *= DECAY;
            }
        }
        let previous = self.values.get(value).copied();
        if previous.is_none() {
            self.evict_least_confident_value();
        }
        let stats = match previous {
            None => PreferenceValueStats {
                confidence: INITIAL_CONFIDENCE,
                observations: 1,
                observed_at_ms,
            },
            Some(previous) => PreferenceValueStats {
                confidence: previous.confidence + LEARNING_RATE * (1.0 - previous.confidence),
                observations: (previous.observations + 1).min(INTEGER_MAX.unsigned_abs()),
                observed_at_ms,
            },
        };
        self.values.insert(value.to_owned(), stats);
        let has_replaced = self.activate_if_confident(value, stats.confidence);
        let effect = match self.active_value() == Some(value) {
            true if has_replaced => PreferenceProfileChange::Switched,
            true if !was_active => PreferenceProfileChange::Activated,
            _ if previous.is_none() => PreferenceProfileChange::New,
            _ => PreferenceProfileChange::Confirmed,
        };
        (effect, stats)
    }

    /// Makes `value` the active preference if its confidence is high enough. Returns whether it replaced another value.
    ///
    /// Only the observed value gains confidence, so no other needs checking.
    fn activate_if_confident(&mut self, value: &str, confidence: f64) -> bool {
        if confidence < ACTIVE_CONFIDENCE_MIN || self.incumbent.as_deref() == Some(value) {
            return false;
        }
        let incumbent = self.incumbent.as_ref().and_then(|it| self.values.get(it));
        let has_replaced = match incumbent {
            Some(incumbent) if confidence - incumbent.confidence < SWITCH_MARGIN => return false,
            Some(_) => true,
            None => false,
        };
        self.incumbent = Some(value.to_owned());
        has_replaced
    }

    /// The preference value in effect, if its confidence is at least [`ACTIVE_CONFIDENCE_MIN`].
    fn active_value(&self) -> Option<&str> {
        let incumbent = self.incumbent.as_deref()?;
        let stats = self.values.get(incumbent)?;
        (stats.confidence >= ACTIVE_CONFIDENCE_MIN).then_some(incumbent)
    }

    /// Evicts the least confident value if the setting has too many, but never the one in effect.
    fn evict_least_confident_value(&mut self) {
        if self.values.len() < VALUES_MAX {
            return;
        }
        let others =
            self.values.iter().filter(|(value, _)| Some(*value) != self.incumbent.as_ref());
        let weakest = others.min_by(|(_, a), (_, b)| {
            a.confidence.total_cmp(&b.confidence).then(a.observed_at_ms.cmp(&b.observed_at_ms))
        });
        if let Some(weakest) = weakest.map(|(value, _)| value.clone()) {
            self.values.remove(&weakest);
        }
    }
}

impl PreferenceValueStats {
    fn to_profile_entry(self, choice: ValidatedPreference, is_active: bool) -> PreferenceEntry {
        let Self { confidence, observations, observed_at_ms } = self;
        PreferenceEntry { choice, confidence, observations, observed_at_ms, is_active }
    }

    fn to_stored(self, value: &str) -> StoredPreferenceValue {
        let Self { confidence, observations, observed_at_ms } = self;
        StoredPreferenceValue {
            value: value.to_owned(),
            confidence,
            observations,
            at_ms: observed_at_ms,
        }
    }
}

/// A stored preference profile is corrupt or has an unsupported version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid stored preference profile: {0}")]
pub struct InvalidStoredProfile(String);

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredPreferenceProfile {
    version: u32,
    slots: Vec<StoredPreferenceSetting>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredPreferenceSetting {
    r#type: String,
    key: Option<String>,
    incumbent: Option<String>,
    values: Vec<StoredPreferenceValue>,
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredPreferenceValue {
    value: String,
    confidence: f64,
    observations: u64,
    at_ms: i64,
}

impl StoredPreferenceSetting {
    fn validate(
        self,
    ) -> Result<(PreferenceSetting, CandidatePreferenceValues), InvalidStoredProfile> {
        let invalid = |error: &dyn std::fmt::Display| InvalidStoredProfile(error.to_string());
        let kind = PreferenceKind::parse(&self.r#type).map_err(|error| invalid(&error))?;
        let setting =
            PreferenceSetting::parse(kind, self.key.as_deref()).map_err(|error| invalid(&error))?;
        if !(1..=VALUES_MAX).contains(&self.values.len()) {
            return Err(invalid(&"a preference has no values, or too many"));
        }
        let mut candidates = CandidatePreferenceValues {
            incumbent: self.incumbent,
            ..CandidatePreferenceValues::default()
        };
        for StoredPreferenceValue { value, confidence, observations, at_ms: observed_at_ms } in
            self.values
        {
            let choice = ValidatedPreference::parse(setting.clone(), &value)
                .map_err(|error| invalid(&error))?;
            if choice.value() != value || !(0.0..=1.0).contains(&confidence) {
                return Err(invalid(&"invalid value or confidence"));
            }
            let stats = PreferenceValueStats { confidence, observations, observed_at_ms };
            if candidates.values.insert(value, stats).is_some() {
                return Err(invalid(&"duplicate value"));
            }
        }
        let is_incumbent_known =
            candidates.incumbent.as_ref().is_none_or(|it| candidates.values.contains_key(it));
        if is_incumbent_known {
            Ok((setting, candidates))
        } else {
            Err(invalid(&"the active value is not among the stored values"))
        }
    }
}
