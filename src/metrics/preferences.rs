//! Metrics of preferences: observed, deleted, and rendered into prompts.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::metrics::{Metrics, saturating_gauge_value};

/// Prometheus label for the effect that an observed user choice had on the stored preferences.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct PreferenceUpdateOutcomeLabel {
    /// Effect of the observed choice: `new`, `confirmed`, `activated`, `switched`, or `full` if a capacity limit
    /// rejected it.
    pub effect: &'static str,
}

/// Handle for recording metrics about user preferences; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct PreferenceMeter {
    subjects: Gauge,
    observations: Family<PreferenceUpdateOutcomeLabel, Counter>,
    deleted: Counter,
    rendered: Counter,
    omitted: Counter,
}

pub(super) fn register(registry: &mut Registry) -> PreferenceMeter {
    let meter = PreferenceMeter::default();
    let registry = registry.sub_registry_with_prefix("preference");
    registry.register("subjects", "Subjects that have preferences", meter.subjects.clone());
    let help = "Preference observations by effect";
    registry.register("observations", help, meter.observations.clone());
    registry.register("forgotten", "Deleted preference values", meter.deleted.clone());
    registry.register(
        "rendered",
        "Preferences that were rendered for a model",
        meter.rendered.clone(),
    );
    let help = "Active preferences omitted from rendering for lack of space";
    registry.register("omitted", help, meter.omitted.clone());
    meter
}

impl Metrics {
    /// Returns the preference metrics.
    pub fn preference_meter(&self) -> PreferenceMeter {
        self.0.preferences.clone()
    }
}

impl PreferenceMeter {
    /// Sets the number of users (subjects) that have stored preferences.
    pub(crate) fn set_user_count(&self, count: u64) {
        self.subjects.set(saturating_gauge_value(count));
    }

    /// Counts an observed user choice by its effect on the stored preferences; see [`PreferenceUpdateOutcomeLabel`].
    pub(crate) fn record_observation(&self, effect: &'static str) {
        self.observations.get_or_create(&PreferenceUpdateOutcomeLabel { effect }).inc();
    }

    /// Counts deleted preference values.
    pub(crate) fn record_deleted_values(&self, count: usize) {
        self.deleted.inc_by(u64::try_from(count).unwrap_or(u64::MAX));
    }

    /// Counts the preferences that were written into a model's prompt, and those omitted for lack of space.
    pub(crate) fn record_preferences_in_prompt(&self, included: usize, omitted: usize) {
        self.rendered.inc_by(u64::try_from(included).unwrap_or(u64::MAX));
        self.omitted.inc_by(u64::try_from(omitted).unwrap_or(u64::MAX));
    }
}
