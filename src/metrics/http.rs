//! Metrics of connections and requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};

use crate::metrics::{GaugeGuard, Metrics};

/// Labels: HTTP method and route. Both values come from the router's fixed lists.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct HttpLabels {
    /// HTTP method, or `other` for an unknown one.
    pub method: &'static str,
    /// The matched route pattern, or `none`.
    pub route: &'static str,
}

/// Labels: HTTP method, route and response status.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct HttpResponseLabels {
    /// HTTP method, or `other` for an unrecognized one.
    pub method: &'static str,
    /// The matched route pattern, or `none`.
    pub route: &'static str,
    /// The status code, or 499 if the client disconnected before the response.
    pub status: u32,
}

#[derive(Debug)]
pub(super) struct HttpMetrics {
    requests: Family<HttpResponseLabels, Counter>,
    request_seconds: Family<HttpLabels, Histogram, fn() -> Histogram>,
    in_flight: Gauge,
    connections: Gauge,
    connections_refused: Counter,
    /// Total number of finished requests, counted separately because a Prometheus `Family` exposes no sum.
    requests_served: AtomicU64,
    /// Requests with a 5xx status.
    requests_failed: AtomicU64,
}

/// Returns a histogram for request latency, from 1 millisecond (a signature check) to 2 minutes (a long answer).
fn request_latency_histogram() -> Histogram {
    Histogram::new([
        0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0,
        120.0,
    ])
}

impl HttpMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let requests = Family::default();
        registry.register("requests", "Requests by route and status", requests.clone());
        let request_seconds: Family<HttpLabels, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(request_latency_histogram);
        registry.register_with_unit(
            "request",
            "Time from the request headers to the last byte of the response",
            Unit::Seconds,
            request_seconds.clone(),
        );
        let in_flight = Gauge::default();
        registry.register("requests_in_flight", "Requests being served", in_flight.clone());
        let connections = Gauge::default();
        registry.register("connections", "Open connections", connections.clone());
        let connections_refused = Counter::default();
        registry.register(
            "connections_refused",
            "Connections closed because of the per-client limit",
            connections_refused.clone(),
        );
        Self {
            requests,
            request_seconds,
            in_flight,
            connections,
            connections_refused,
            requests_served: AtomicU64::new(0),
            requests_failed: AtomicU64::new(0),
        }
    }
}

impl Metrics {
    /// Counts a connection as open until the guard is dropped.
    pub fn track_open_connection(&self) -> GaugeGuard {
        GaugeGuard::new(&self.0.http.connections)
    }

    /// Counts a connection rejected by the per-client limit.
    pub fn record_connection_refused(&self) {
        self.0.http.connections_refused.inc();
    }

    /// Counts a request as in flight until the guard is dropped.
    pub fn track_in_flight_request(&self) -> GaugeGuard {
        GaugeGuard::new(&self.0.http.in_flight)
    }

    /// Records a request that completed or was cancelled by the client.
    pub fn record_request_ended(&self, labels: &HttpLabels, status: u16, elapsed: Duration) {
        let HttpLabels { method, route } = *labels;
        let (response_labels, http) =
            (HttpResponseLabels { method, route, status: status.into() }, &self.0.http);
        http.requests.get_or_create(&response_labels).inc();
        http.request_seconds.get_or_create(labels).observe(elapsed.as_secs_f64());
        http.requests_served.fetch_add(1, Ordering::Relaxed);
        if status >= 500 {
            http.requests_failed.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Returns the number of finished requests.
    pub fn requests_served(&self) -> u64 {
        self.0.http.requests_served.load(Ordering::Relaxed)
    }

    /// Returns the number of requests that ended with a 5xx status.
    pub fn server_error_count(&self) -> u64 {
        self.0.http.requests_failed.load(Ordering::Relaxed)
    }
}
