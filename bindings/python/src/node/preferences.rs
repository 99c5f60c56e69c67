//! Preference calls of the embedded node. A subject is the user whose preferences are learned.

use bizra_omega::domain::preference::{
    InvalidPreference, PAGE_MAX, PreferenceKind, PreferenceSetting, PreferenceSubjectId,
    PreferenceSubjectPagination, PreferenceWithConfidence, PreferencesToDelete,
    ValidatedPreference, append_preferences,
};
use bizra_omega::messages::preferences::PreferencesError;
use pyo3::prelude::*;
use serde_json::{Value, json};

use super::answers::JsonCallOutput;
use super::call::Call;
use super::failure::invalid_argument;
use super::input::parse_page_limit;
use super::running::{RunningNodeHandle, deadline_from_timeout};
use crate::error::{Error, ExceptionClass, Result};

/// Handle to the preferences actor. Internal: `bizra.Node.preferences` wraps it.
#[pyclass(frozen, name = "PreferencesPort", module = "bizra._native")]
pub(crate) struct PyPreferencesHandle(pub(super) RunningNodeHandle);

#[pymethods]
impl PyPreferencesHandle {
    /// Records that a user (`subject`) chose a value for a preference, such as the response style.
    fn observe(
        &self,
        subject: String,
        kind: String,
        value: String,
        key: Option<String>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.preferences.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.preferences, until, async move {
            let subject = parse_subject("subject", &subject)?;
            let slot = PreferenceSetting::parse(PreferenceKind::parse(&kind)?, key.as_deref())?;
            let choice = ValidatedPreference::parse(slot, &value)?;
            let observed = addr.observe(until, subject.clone(), choice).await??;
            let mut told = preference_entry_json(&observed.entry);
            told["subject"] = json!(subject.as_str());
            told["effect"] = json!(observed.effect.as_str());
            Ok(JsonCallOutput(told))
        })?)
    }

    /// Deletes all or some of the preferences of a user (`subject`).
    fn forget(
        &self,
        subject: String,
        kind: Option<String>,
        key: Option<String>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.preferences.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.preferences, until, async move {
            let subject = parse_subject("subject", &subject)?;
            let selection = parse_forget_scope(kind.as_deref(), key.as_deref())?;
            Ok(JsonCallOutput(json!(addr.forget(until, subject, selection).await??)))
        })?)
    }

    /// Lists the preferences of a user (`subject`).
    fn list(&self, subject: String, timeout: Option<f64>) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.preferences.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.preferences, until, async move {
            let subject = parse_subject("subject", &subject)?;
            let profile = addr.find(until, subject).await??;
            Ok(JsonCallOutput(profile.entries().iter().map(preference_entry_json).collect()))
        })?)
    }

    /// Lists the users (subjects) that have preferences, sorted by name.
    fn subjects(&self, limit: i64, after: Option<String>, timeout: Option<f64>) -> PyResult<Call> {
        let limit = parse_page_limit(limit, PAGE_MAX)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.preferences.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.preferences, until, async move {
            let after = after.map(|after| parse_subject("after", &after)).transpose()?;
            let page = PreferenceSubjectPagination { limit, after };
            let found = addr.list(until, page).await??;
            let subject = |(subject, profile): &(PreferenceSubjectId, _)| {
                user_preferences_json(subject, profile)
            };
            Ok(JsonCallOutput(found.iter().map(subject).collect()))
        })?)
    }

    /// Returns the system prompt with the preferences of a user (`subject`) appended.
    fn apply(
        &self,
        subject: String,
        system: Option<String>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.preferences.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.preferences, until, async move {
            let subject = parse_subject("subject", &subject)?;
            let rendered = addr.render(until, subject).await??;
            Ok(JsonCallOutput(json!(append_preferences(system, rendered.text.as_deref()))))
        })?)
    }
}

fn user_preferences_json(
    subject: &PreferenceSubjectId,
    profile: &bizra_omega::domain::preference::PreferenceProfile,
) -> Value {
    json!({
        "subject": subject.as_str(),
        "values": profile.len(),
        "active": profile.active_entries().len(),
    })
}

/// Serializes a preference value and its confidence in the format of the HTTP API.
fn preference_entry_json(entry: &PreferenceWithConfidence) -> Value {
    let slot = entry.choice.setting();
    json!({
        "type": slot.kind().as_str(),
        "key": slot.key(),
        "value": entry.choice.value(),
        "confidence": entry.confidence,
        "observations": entry.observations,
        "active": entry.is_active,
        "observed_at": entry.observed_at(),
    })
}

fn parse_forget_scope(kind: Option<&str>, key: Option<&str>) -> Result<PreferencesToDelete> {
    Ok(match (kind.map(PreferenceKind::parse).transpose()?, key) {
        (None, None) => PreferencesToDelete::All,
        (None, Some(_)) => {
            let message = "the `key` argument requires the `type` argument";
            return Err(invalid_argument("type", "INVALID_PREFERENCE", message));
        }
        (Some(kind), None) => PreferencesToDelete::Kind(kind),
        (Some(kind), Some(key)) => {
            PreferencesToDelete::Slot(PreferenceSetting::parse(kind, Some(key))?)
        }
    })
}

/// Parses the name of a user whose preferences are learned; `argument` appears in the error details.
pub(super) fn parse_subject(argument: &str, name: &str) -> Result<PreferenceSubjectId> {
    PreferenceSubjectId::parse(name)
        .map_err(|error| invalid_argument(argument, "INVALID_SUBJECT", error.to_string()))
}

impl From<InvalidPreference> for Error {
    fn from(error: InvalidPreference) -> Self {
        let details = json!({ "argument": error.field() });
        let message = error.to_string();
        match error {
            InvalidPreference::Harmful { .. } => {
                Error::new(ExceptionClass::Forbidden, message).with_code("PREFERENCE_REFUSED")
            }
            _ => Error::invalid(message).with_code("INVALID_PREFERENCE"),
        }
        .with_details(details)
    }
}

impl From<PreferencesError> for Error {
    fn from(error: PreferencesError) -> Self {
        let message = error.to_string();
        let code = match error {
            PreferencesError::Full(_) => "PREFERENCES_FULL",
            PreferencesError::DiskFull(_) => "DISK_FULL",
            PreferencesError::Unavailable(_) => "PREFERENCES_UNAVAILABLE",
        };
        Error::unavailable(message).with_code(code)
    }
}
