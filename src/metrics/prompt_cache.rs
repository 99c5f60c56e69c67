//! Metrics of the saved KV cache states of the node's own engines.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::metrics::Metrics;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OperationLabels {
    /// `save`, `restore`, `erase`, `spill` or `unload`.
    operation: &'static str,
    /// `ok` or `failed`.
    outcome: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct StorageLabel {
    /// `memory` or `disk`.
    storage: &'static str,
}

/// Metrics of the prompt cache; cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct PromptCacheMeter {
    operations: Family<OperationLabels, Counter>,
    bytes: Family<StorageLabel, Gauge>,
    written_today: Gauge,
    dropped: Counter,
}

impl PromptCacheMeter {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let meter = Self::default();
        // So that a rate is defined before the first failure.
        for operation in ["save", "restore", "erase", "spill", "unload"] {
            for outcome in ["ok", "failed"] {
                drop(meter.operations.get_or_create(&OperationLabels { operation, outcome }));
            }
        }
        meter.record_usage([0; 3], 0);
        let Self { operations, bytes, written_today, dropped } = meter.clone();
        registry.register("operations", "Operations on slots and saved states", operations);
        registry.register("bytes", "Size of the saved states", bytes);
        registry.register(
            "written_today_bytes",
            "Bytes written to disk this UTC day",
            written_today,
        );
        registry.register("dropped", "Conversations that could not be kept", dropped);
        meter
    }

    pub(crate) fn record_operation(&self, operation: &'static str, is_ok: bool) {
        let outcome = if is_ok { "ok" } else { "failed" };
        self.operations.get_or_create(&OperationLabels { operation, outcome }).inc();
    }

    /// Sets the bytes in memory, on disk and written today, and counts `newly_dropped` conversations.
    pub(crate) fn record_usage(&self, [memory, disk, written]: [u64; 3], newly_dropped: u64) {
        let gauge_value = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        for (storage, bytes) in [("memory", memory), ("disk", disk)] {
            self.bytes.get_or_create(&StorageLabel { storage }).set(gauge_value(bytes));
        }
        self.written_today.set(gauge_value(written));
        self.dropped.inc_by(newly_dropped);
    }
}

impl Metrics {
    /// Returns the prompt cache metrics.
    pub fn prompt_cache_meter(&self) -> PromptCacheMeter {
        self.0.prompt_cache.clone()
    }
}
