//! Learns user preferences from observations and renders them as model instructions.

use std::sync::{Mutex, MutexGuard, PoisonError};

use bizra_omega::domain::preference::{
    InvalidPreference, PreferenceEntry, PreferenceKind, PreferenceLimitError, PreferenceLimits,
    PreferenceProfile, PreferenceSetting, PreferencesToDelete, ValidatedPreference,
    append_preferences, render,
};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};

use crate::clock::now_ms;
use crate::error::{Error, Result, catch_panic_without_gil};

/// In-memory tracker that learns a user's response preferences from observations.
///
/// Types are style, verbosity, code_style, language and custom. Each value has a confidence. It starts at 0.5, gains a
/// tenth of the distance to 1 with each further observation, and loses a tenth when another value is observed. A value
/// becomes active at 0.7, which takes six observations. Another value replaces it only when that one also reaches 0.7
/// and leads by 0.1.
#[pyclass(module = "bizra", frozen)]
pub(crate) struct PreferenceTracker(Mutex<PreferenceProfile>);

impl PreferenceTracker {
    /// Locks the user's preference profile. Call only without the GIL, so that the lock holder never waits for the GIL.
    fn lock(&self) -> MutexGuard<'_, PreferenceProfile> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl PreferenceTracker {
    #[new]
    fn new() -> Self {
        Self(Mutex::default())
    }

    /// Records that the user chose a value for a preference.
    ///
    /// ``key`` is the name of a custom preference; every other preference type has a single key, given as "response" or
    /// None. Custom values are short plain-text notes; the other types have a fixed vocabulary. Any other value raises
    /// InvalidInput, which lists the valid ones.
    #[pyo3(signature = (pref_type, key, value))]
    fn observe(
        &self,
        py: Python<'_>,
        pref_type: &str,
        key: Option<&str>,
        value: &str,
    ) -> Result<()> {
        catch_panic_without_gil(py, || {
            let choice =
                ValidatedPreference::parse(parse_preference_type_and_key(pref_type, key)?, value)
                    .map_err(|it| invalid_preference_error(&it))?;
            let notes_max = PreferenceLimits::default().custom_preferences_max;
            let result = self.lock().observe_choice(&choice, now_ms(), notes_max);
            result.map(drop).map_err(|error: PreferenceLimitError| {
                Error::invalid(error.to_string()).with_code("FULL")
            })
        })
    }

    /// Returns the value that the user prefers for this preference type and key, or None if no value has enough
    /// confidence.
    #[pyo3(signature = (pref_type, key=None))]
    fn get_strength(
        &self,
        py: Python<'_>,
        pref_type: &str,
        key: Option<&str>,
    ) -> Result<Option<String>> {
        catch_panic_without_gil(py, || {
            let setting = parse_preference_type_and_key(pref_type, key)?;
            let active = self.lock().active_entries();
            let found = active.into_iter().find(|entry| *entry.choice.setting() == setting);
            Ok(found.map(|entry| entry.choice.value().to_owned()))
        })
    }

    /// Returns the active preferences as instructions for the system prompt, or None if no preference is active. At
    /// most 16 preferences and 1 KiB.
    fn system_text(&self, py: Python<'_>) -> Result<Option<String>> {
        catch_panic_without_gil(py, || Ok(render::render_preferences_prompt(&self.lock()).text))
    }

    /// Returns the prompt followed by an empty line and system_text(), or the prompt alone if no preference is active.
    fn apply_to_prompt(&self, py: Python<'_>, prompt: String) -> Result<String> {
        catch_panic_without_gil(py, || {
            let text = render::render_preferences_prompt(&self.lock()).text;
            Ok(match text {
                Some(text) => {
                    append_preferences(Some(prompt.clone()), Some(&text)).unwrap_or(prompt)
                }
                None => prompt,
            })
        })
    }

    /// Returns all observed values, as dictionaries with type, key, value, confidence (0 to 1), observations and
    /// active.
    fn preferences<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyList>> {
        let entries = catch_panic_without_gil(py, || Ok(self.lock().entries()))?;
        let list = PyList::empty(py);
        for PreferenceEntry { choice, confidence, observations, is_active, .. } in entries {
            let dict = PyDict::new(py);
            dict.set_item("type", choice.setting().kind().as_str())?;
            dict.set_item("key", choice.setting().custom_name())?;
            dict.set_item("value", choice.value())?;
            dict.set_item("confidence", confidence)?;
            dict.set_item("observations", observations)?;
            dict.set_item("active", is_active)?;
            list.append(dict)?;
        }
        Ok(list)
    }

    /// Deletes the observed values of one preference key, of one preference type, or all of them. Returns the number deleted.
    #[pyo3(signature = (pref_type=None, key=None))]
    fn forget(&self, py: Python<'_>, pref_type: Option<&str>, key: Option<&str>) -> Result<usize> {
        catch_panic_without_gil(py, || {
            let selection = match (pref_type, key) {
                (None, None) => PreferencesToDelete::All,
                (None, Some(_)) => {
                    return Err(Error::invalid("the argument key requires the argument pref_type"));
                }
                (Some(name), None) => PreferencesToDelete::Kind(parse_preference_kind(name)?),
                (Some(name), key) => {
                    PreferencesToDelete::Setting(parse_preference_type_and_key(name, key)?)
                }
            };
            Ok(self.lock().remove(&selection))
        })
    }

    fn __len__(&self, py: Python<'_>) -> Result<usize> {
        catch_panic_without_gil(py, || Ok(self.lock().len()))
    }

    /// Makes the object truthy in Python, even when it holds no preferences.
    fn __bool__(&self) -> bool {
        true
    }

    fn __repr__(&self, py: Python<'_>) -> Result<String> {
        catch_panic_without_gil(py, || {
            Ok(format!("PreferenceTracker(values={})", self.lock().len()))
        })
    }
}

fn parse_preference_kind(name: &str) -> Result<PreferenceKind> {
    PreferenceKind::parse(name).map_err(|error| invalid_preference_error(&error))
}

fn parse_preference_type_and_key(type_name: &str, key: Option<&str>) -> Result<PreferenceSetting> {
    PreferenceSetting::parse(parse_preference_kind(type_name)?, key)
        .map_err(|error| invalid_preference_error(&error))
}

fn invalid_preference_error(error: &InvalidPreference) -> Error {
    Error::invalid(error.to_string())
}
