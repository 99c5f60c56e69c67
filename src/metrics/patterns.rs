//! Metrics of pattern memory.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::metrics::{Metrics, ProposalOutcomeLabel, saturating_gauge_value};

/// Label: reason for removing a pattern.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RemovalReasonLabel {
    /// Reason for the pattern's removal: `forgotten` (deleted on request) or `evicted` (to free space).
    reason: &'static str,
}

/// The metrics of pattern memory; cheap to clone.
#[derive(Clone, Debug)]
pub struct PatternMeter {
    stored: Gauge,
    stored_bytes: Gauge,
    inserts: Family<ProposalOutcomeLabel, Counter>,
    feedbacks: Family<ProposalOutcomeLabel, Counter>,
    removed: Family<RemovalReasonLabel, Counter>,
    elevated: Counter,
    recall_seconds: Histogram,
}

impl PatternMeter {
    /// Registers the pattern memory metrics in `registry`, which must already carry their name prefix.
    pub(super) fn register(registry: &mut Registry) -> Self {
        let meter = Self {
            stored: Gauge::default(),
            stored_bytes: Gauge::default(),
            inserts: Family::default(),
            feedbacks: Family::default(),
            removed: Family::default(),
            elevated: Counter::default(),
            // 50 microseconds to 1.6 seconds in steps of two.
            recall_seconds: Histogram::new(exponential_buckets(0.000_05, 2.0, 16)),
        };
        registry.register("stored", "Number of stored patterns", meter.stored.clone());
        let help = "Size of stored patterns, as counted against their limit";
        registry.register_with_unit("stored", help, Unit::Bytes, meter.stored_bytes.clone());
        let help = "Submitted patterns by outcome";
        registry.register("submissions", help, meter.inserts.clone());
        let help = "Pattern feedback by polarity, or by the reason it was not counted";
        registry.register("feedbacks", help, meter.feedbacks.clone());
        registry.register("removed", "Removed patterns by reason", meter.removed.clone());
        registry.register("elevated", "Patterns elevated by consensus", meter.elevated.clone());
        let help = "Duration of similarity searches, excluding queueing";
        let seconds = meter.recall_seconds.clone();
        registry.register_with_unit("recall", help, Unit::Seconds, seconds);
        meter
    }

    /// Sets the number and size of stored patterns.
    pub(crate) fn set_stored_count_and_bytes(&self, patterns: u64, bytes: u64) {
        self.stored.set(saturating_gauge_value(patterns));
        self.stored_bytes.set(saturating_gauge_value(bytes));
    }

    /// Counts a request to store a pattern, by outcome: `new`, `merged`, `known`, `refused`, or `failed` if it could
    /// not be stored.
    pub(crate) fn record_insert_outcome(&self, outcome: &'static str) {
        self.inserts.get_or_create(&ProposalOutcomeLabel { outcome }).inc();
    }

    /// Counts feedback on a pattern, by outcome: `positive`, `negative`, `repeated`, `refused` or `failed`.
    pub(crate) fn record_feedback(&self, outcome: &'static str) {
        self.feedbacks.get_or_create(&ProposalOutcomeLabel { outcome }).inc();
    }

    /// Counts a removed pattern: `forgotten` or `evicted`.
    pub(crate) fn record_removal(&self, reason: &'static str) {
        self.removed.get_or_create(&RemovalReasonLabel { reason }).inc();
    }

    /// Counts a pattern that the federation voted to elevate (endorse).
    pub(crate) fn record_pattern_elevated(&self) {
        self.elevated.inc();
    }

    /// Records the duration of a similarity search.
    pub(crate) fn record_search_duration(&self, duration: Duration) {
        self.recall_seconds.observe(duration.as_secs_f64());
    }
}

impl Metrics {
    /// Returns the pattern memory metrics.
    pub fn pattern_meter(&self) -> PatternMeter {
        self.0.patterns.clone()
    }
}
