//! Metrics collected at scrape time: process, store and logging.

use std::fmt;
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use bizra_os::process::ProcessStats;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeLabelSet, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use prometheus_client::metrics::info::Info;
use prometheus_client::registry::{Registry, Unit};

use crate::metrics::{Metrics, saturating_gauge_value};

/// Metric labels for the node's version, operating system and CPU architecture.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct BuildLabels {
    version: &'static str,
    os: &'static str,
    arch: &'static str,
}

/// Status of the store (the node's database), for metrics and health checks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreStatus {
    /// Free bytes on the store's disk.
    pub free_bytes: Option<u64>,
    /// Minimum free disk space, in bytes, below which no new envelopes are stored.
    pub free_bytes_min: u64,
    /// Whether the node's database accepts writes.
    pub is_writable: bool,
    /// Number of operations queued for the database's writer.
    pub pending_writes: u64,
    /// Reason why the store currently accepts no new envelopes, if it does not.
    pub write_error: Option<String>,
    /// Warning for the operator, such as a stalled write, data loss or a clock fault.
    pub degraded_reason: Option<String>,
}

type ScrapeCallbackCell<T> = OnceLock<Box<dyn Fn() -> T + Send + Sync>>;

/// Callbacks that supply values at scrape time; empty until the node registers them.
#[derive(Default)]
pub(super) struct MetricScrapeCallbacks {
    process: ScrapeCallbackCell<ProcessStats>,
    store: ScrapeCallbackCell<Option<StoreStatus>>,
    log_lines_dropped: ScrapeCallbackCell<u64>,
    backends: ArcSwapOption<Box<dyn Fn() + Send + Sync>>,
}

impl MetricScrapeCallbacks {
    /// Runs the registered callback, if any, that updates the gauges of the inference backends.
    pub(super) fn refresh_backend_gauges(&self) {
        if let Some(update_gauges) = &*self.backends.load() {
            update_gauges();
        }
    }
}

impl fmt::Debug for MetricScrapeCallbacks {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MetricScrapeCallbacks").finish_non_exhaustive()
    }
}

/// Registers the standard `process_*` metrics, which have no prefix.
pub(super) fn register_process_metrics(registry: &mut Registry) -> Arc<MetricScrapeCallbacks> {
    let callbacks = Arc::new(MetricScrapeCallbacks::default());
    registry.register_collector(Box::new(ProcessCollector(Arc::clone(&callbacks))));
    callbacks
}

/// Registers the store, logging and build info metrics.
pub(super) fn register_store_log_and_version_metrics(
    registry: &mut Registry,
    callbacks: &Arc<MetricScrapeCallbacks>,
) {
    let labels = BuildLabels {
        version: env!("CARGO_PKG_VERSION"),
        os: std::env::consts::OS,
        arch: std::env::consts::ARCH,
    };
    registry.register("build", "Version, OS and architecture of this build", Info::new(labels));
    registry.register_collector(Box::new(StoreAndLogCollector(Arc::clone(callbacks))));
}

impl Metrics {
    /// Sets the source of the process metrics. Only the first call has an effect.
    pub fn set_process_stats_source(
        &self,
        read: impl Fn() -> ProcessStats + Send + Sync + 'static,
    ) {
        let _ = self.0.scrape_callbacks.process.set(Box::new(read));
    }

    /// Sets the callback that supplies the database metrics. The callback returns `None` once the database is closed.
    pub fn set_store_status_source(
        &self,
        read: impl Fn() -> Option<StoreStatus> + Send + Sync + 'static,
    ) {
        let _ = self.0.scrape_callbacks.store.set(Box::new(read));
    }

    /// Returns the status of the store, if there is one.
    pub(crate) fn store_status(&self) -> Option<StoreStatus> {
        self.0.scrape_callbacks.store.get().and_then(|read| read())
    }

    /// Sets the callback that updates the backend gauges before each scrape, replacing the previous one.
    pub(crate) fn set_backend_gauge_updater(
        &self,
        update_gauges: impl Fn() + Send + Sync + 'static,
    ) {
        self.0.scrape_callbacks.backends.store(Some(Arc::new(Box::new(update_gauges))));
    }

    /// Sets the source of the number of dropped log lines.
    pub fn set_dropped_log_lines_source(&self, dropped: impl Fn() -> u64 + Send + Sync + 'static) {
        let _ = self.0.scrape_callbacks.log_lines_dropped.set(Box::new(dropped));
    }
}

#[derive(Debug)]
struct ProcessCollector(Arc<MetricScrapeCallbacks>);

impl Collector for ProcessCollector {
    fn encode(&self, encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        match self.0.process.get() {
            Some(read) => ScrapeMetricsEncoder(encoder).encode_process_stats(&read()),
            None => Ok(()),
        }
    }
}

#[derive(Debug)]
struct StoreAndLogCollector(Arc<MetricScrapeCallbacks>);

impl Collector for StoreAndLogCollector {
    fn encode(&self, encoder: DescriptorEncoder) -> Result<(), fmt::Error> {
        let mut scrape_encoder = ScrapeMetricsEncoder(encoder);
        if let Some(status) = self.0.store.get().and_then(|read| read()) {
            scrape_encoder.encode_store_status(&status)?;
        }
        if let Some(dropped) = self.0.log_lines_dropped.get() {
            let help = "Log lines dropped because standard error was not read in time";
            scrape_encoder.encode_metric(
                "log_lines_dropped",
                help,
                None,
                &ConstCounter::new(dropped()),
            )?;
        }
        Ok(())
    }
}

struct ScrapeMetricsEncoder<'p>(DescriptorEncoder<'p>);

impl ScrapeMetricsEncoder<'_> {
    fn encode_process_stats(&mut self, stats: &ProcessStats) -> Result<(), fmt::Error> {
        let seconds = Some(Unit::Seconds);
        if let Some(cpu) = stats.cpu_seconds {
            let help = "Total user and system CPU time";
            self.encode_metric("process_cpu", help, seconds.as_ref(), &ConstCounter::new(cpu))?;
        }
        if let Some(bytes) = stats.resident_bytes {
            let help = "Resident memory size";
            self.encode_gauge("process_resident_memory", help, Some(&Unit::Bytes), bytes)?;
        }
        if let Some(open) = stats.open_fds {
            self.encode_gauge("process_open_fds", "Open file descriptors", None, open)?;
        }
        if let Some(max) = stats.max_fds {
            self.encode_gauge("process_max_fds", "Maximum open file descriptors", None, max)?;
        }
        if let Some(start) = stats.start_time_seconds {
            let help = "Start time of the process since the Unix epoch";
            self.encode_metric(
                "process_start_time",
                help,
                seconds.as_ref(),
                &ConstGauge::new(start),
            )?;
        }
        Ok(())
    }

    fn encode_store_status(&mut self, status: &StoreStatus) -> Result<(), fmt::Error> {
        let bytes = Some(Unit::Bytes);
        if let Some(free) = status.free_bytes {
            self.encode_gauge(
                "store_free",
                "Free space on the store's disk",
                bytes.as_ref(),
                free,
            )?;
        }
        let help = "Minimum free disk space required to seal envelopes";
        self.encode_gauge("store_free_min", help, bytes.as_ref(), status.free_bytes_min)?;
        let help = "1 if the store is writable, 0 if the last write failed";
        self.encode_gauge("store_writable", help, None, status.is_writable.into())?;
        self.encode_gauge(
            "store_waiting",
            "Operations waiting for the writer",
            None,
            status.pending_writes,
        )
    }

    fn encode_gauge(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        value: u64,
    ) -> Result<(), fmt::Error> {
        self.encode_metric(name, help, unit, &ConstGauge::new(saturating_gauge_value(value)))
    }

    fn encode_metric(
        &mut self,
        name: &str,
        help: &str,
        unit: Option<&Unit>,
        metric: &impl EncodeMetric,
    ) -> Result<(), fmt::Error> {
        // `Registry::register` also appends a period.
        let help = format!("{help}.");
        let encoder = self.0.encode_descriptor(name, &help, unit, metric.metric_type())?;
        metric.encode(encoder)
    }
}
