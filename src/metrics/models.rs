//! Metrics of model pulls.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::metrics::Metrics;

/// Label: outcome of a pull.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PullOutcomeLabel {
    /// `done`, `failed` or `cancelled`.
    outcome: &'static str,
}

/// Metrics of model downloads (pulls); cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ModelPullMeter {
    in_progress: Gauge,
    finished: Family<PullOutcomeLabel, Counter>,
}

impl ModelPullMeter {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let meter = Self::default();
        registry.register("pulls_open", "Queued or running model pulls", meter.in_progress.clone());
        registry.register("pulls", "Finished model pulls by outcome", meter.finished.clone());
        meter
    }

    /// Increments the gauge of queued or running model downloads.
    pub(crate) fn record_start(&self) {
        self.in_progress.inc();
    }

    /// Counts a finished pull: `done`, `failed` or `cancelled`.
    pub(crate) fn record_end(&self, outcome: &'static str) {
        self.in_progress.dec();
        self.finished.get_or_create(&PullOutcomeLabel { outcome }).inc();
    }
}

impl Metrics {
    /// Returns the model pull metrics.
    pub fn model_pull_meter(&self) -> ModelPullMeter {
        self.0.pulls.clone()
    }
}
