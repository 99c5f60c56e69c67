//! Embedding metrics: texts embedded for any purpose, and the latency of embedding requests.

use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::metrics::Metrics;

#[derive(Debug)]
pub(super) struct EmbeddingMetrics {
    texts: Counter,
    bytes: Counter,
    request_seconds: Histogram,
}

impl EmbeddingMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        // From 0.1 milliseconds (one short text, no model) to about 15 seconds (many texts, with a model).
        let metrics = Self {
            texts: Counter::default(),
            bytes: Counter::default(),
            request_seconds: Histogram::new(exponential_buckets(0.0001, 2.0, 18)),
        };
        registry.register("texts", "Texts that were embedded", metrics.texts.clone());
        let help = "Bytes of embedded text";
        registry.register("text_bytes", help, metrics.bytes.clone());
        let help = "Latency of requests to /v1/embeddings, including the time spent queued";
        let seconds = metrics.request_seconds.clone();
        registry.register_with_unit("request", help, Unit::Seconds, seconds);
        metrics
    }
}

impl Metrics {
    /// Records the latency of an embedding request.
    pub(crate) fn record_embedding_request(&self, elapsed: Duration) {
        self.0.embedding.request_seconds.observe(elapsed.as_secs_f64());
    }

    /// Counts an embedded text and its size in bytes.
    pub(crate) fn record_embedded_text(&self, bytes: usize) {
        let metrics = &self.0.embedding;
        metrics.texts.inc();
        metrics.bytes.inc_by(u64::try_from(bytes).unwrap_or(u64::MAX));
    }
}
