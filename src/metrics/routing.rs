//! Metrics of request routing across backends. Backend names come from the configuration, never from clients.

use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::metrics::{BackendLabel, Metrics, saturating_gauge_value};

/// Labels: backend and circuit breaker state.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CircuitBreakerLabels {
    /// The backend's name.
    backend: String,
    /// `closed`, `half_open` or `open`.
    state: &'static str,
}

/// Routing metrics: queues, circuit breakers and retries; cheap to clone.
#[derive(Clone, Debug)]
pub struct RoutingMeter {
    breaker: Family<CircuitBreakerLabels, Gauge>,
    running: Family<BackendLabel, Gauge>,
    queued: Family<BackendLabel, Gauge>,
    shed: Family<BackendLabel, Counter>,
    retries: Family<BackendLabel, Counter>,
    retries_refused: Family<BackendLabel, Counter>,
    queue_seconds: Family<BackendLabel, Histogram, fn() -> Histogram>,
}

/// Returns a histogram for time in a backend's queue, from 1 millisecond to a minute by a factor of two.
fn queue_time_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 17))
}

impl Metrics {
    /// Returns the routing metrics.
    pub fn routing_meter(&self) -> RoutingMeter {
        self.0.routing.clone()
    }
}

impl RoutingMeter {
    /// Registers the routing metrics in `registry`, which supplies their name prefix.
    pub(super) fn register(registry: &mut Registry) -> Self {
        let meter = Self {
            breaker: Family::default(),
            running: Family::default(),
            queued: Family::default(),
            shed: Family::default(),
            retries: Family::default(),
            retries_refused: Family::default(),
            queue_seconds: Family::new_with_constructor(queue_time_histogram),
        };
        registry.register("breaker", "1 for the current breaker state", meter.breaker.clone());
        registry.register("running", "Requests running on a backend", meter.running.clone());
        registry.register("queued", "Requests queued for a backend", meter.queued.clone());
        registry.register("shed", "Requests rejected by load shedding", meter.shed.clone());
        registry.register("retries", "Retried backend calls", meter.retries.clone());
        registry.register(
            "retries_refused",
            "Retries denied because the retry budget was exhausted",
            meter.retries_refused.clone(),
        );
        let queue = meter.queue_seconds.clone();
        registry.register_with_unit("queue", "Time in the queue", Unit::Seconds, queue);
        meter
    }

    /// Initializes a backend's series to zero, since Prometheus computes no rate for a series' first sample.
    pub fn init_backend_series(&self, backend: &str) {
        let label = backend_label(backend);
        for counter in [&self.shed, &self.retries, &self.retries_refused] {
            drop(counter.get_or_create(&label));
        }
        drop(self.queue_seconds.get_or_create(&label));
    }

    /// Sets a backend's circuit breaker state. `all_states` lists all possible states.
    pub fn set_circuit_breaker_state(
        &self,
        backend: &str,
        state: &str,
        all_states: [&'static str; 3],
    ) {
        for candidate in all_states {
            let labels = CircuitBreakerLabels { backend: backend.to_owned(), state: candidate };
            self.breaker.get_or_create(&labels).set(i64::from(candidate == state));
        }
    }

    /// Sets the number of running and queued requests of a backend.
    pub fn set_running_and_queued_counts(&self, backend: &str, running: usize, queued: usize) {
        self.running.get_or_create(&backend_label(backend)).set(saturating_gauge_value(running));
        self.queued.get_or_create(&backend_label(backend)).set(saturating_gauge_value(queued));
    }

    /// Counts a request shed because the queue was full or its deadline could not be met.
    pub fn record_load_shed(&self, backend: &str) {
        self.shed.get_or_create(&backend_label(backend)).inc();
    }

    /// Counts a retry of a backend request, as either performed or denied by the retry budget.
    pub fn record_retry(&self, backend: &str, is_within_retry_budget: bool) {
        let counter = if is_within_retry_budget { &self.retries } else { &self.retries_refused };
        counter.get_or_create(&backend_label(backend)).inc();
    }

    /// Records the time that a request was queued for a backend.
    pub fn record_queue_time(&self, backend: &str, queue_time: Duration) {
        self.queue_seconds.get_or_create(&backend_label(backend)).observe(queue_time.as_secs_f64());
    }
}

fn backend_label(backend: &str) -> BackendLabel {
    BackendLabel { backend: backend.to_owned() }
}
