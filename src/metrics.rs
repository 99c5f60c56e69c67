//! Prometheus metrics of the node. There is one [`Metrics`] per node, since tests run several nodes.
//!
//! Each subsystem has a file with its metric families and their recording methods, and adds two lines to
//! [`Metrics::new`]. Label values never come from client input.

use std::sync::Arc;

use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

mod actors;
mod embedding;
mod events;
mod federation;
mod gates;
mod http;
mod inference;
mod ledger;
mod models;
mod patterns;
mod preferences;
mod process;
mod prompt_cache;
mod proofs;
mod routing;
mod sockets;

pub use actors::{ActorCallMeter, ActorLabel, MessageHandlerLabels, RestartLabels};
pub use federation::{FederationMeter, PeerModelCheckResultLabel, ProposalOutcomeLabel};
pub use gates::{GateLabels, GateMeter};
pub use http::{HttpLabels, HttpResponseLabels};
pub(crate) use inference::GenerationStats;
pub use inference::{
    BackendAttemptLabels, BackendLabel, InferenceMeter, InferenceOutcomeLabel, TokenLabels,
};
pub use ledger::UsageLedgerMeter;
pub use models::ModelPullMeter;
pub use patterns::PatternMeter;
pub use preferences::{PreferenceMeter, PreferenceUpdateOutcomeLabel};
pub use process::StoreStatus;
pub use prompt_cache::PromptCacheMeter;
pub use proofs::{
    AuditMeter, AuditOutcomeLabel, EnvelopeMeter, EnvelopeRejectionLabels,
    EnvelopeVerificationModeLabel, SealFailureLabel,
};
pub use routing::RoutingMeter;
pub use sockets::{CloseReasonLabel, DirectionLabel};

/// Handles to every metric; cheap to clone.
#[derive(Clone, Debug)]
pub struct Metrics(Arc<MetricsInner>);

#[derive(Debug)]
struct MetricsInner {
    registry: Registry,
    actors: actors::ActorMetrics,
    embedding: embedding::EmbeddingMetrics,
    events: events::EventMetrics,
    federation: FederationMeter,
    gates: gates::GateMetrics,
    http: http::HttpMetrics,
    inference: inference::InferenceMetrics,
    ledger: UsageLedgerMeter,
    patterns: PatternMeter,
    pulls: ModelPullMeter,
    prompt_cache: PromptCacheMeter,
    preferences: PreferenceMeter,
    proofs: proofs::EnvelopeAndAuditMetrics,
    routing: RoutingMeter,
    sockets: sockets::SocketMetrics,
    /// Callbacks that supply process, store and log metrics at each scrape.
    scrape_callbacks: Arc<process::MetricScrapeCallbacks>,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Creates an independent registry with all metrics at zero.
    pub fn new() -> Self {
        let mut root_registry = Registry::default();
        let scrape_callbacks = process::register_process_metrics(&mut root_registry);
        // The prefix avoids clashes with other services that export names such as `http_requests`.
        let registry = root_registry.sub_registry_with_prefix("bizra");
        let actors = actors::ActorMetrics::register(registry.sub_registry_with_prefix("actor"));
        let gates = gates::GateMetrics::register(registry.sub_registry_with_prefix("gate"));
        let events = events::EventMetrics::register(registry.sub_registry_with_prefix("events"));
        let embedding =
            embedding::EmbeddingMetrics::register(registry.sub_registry_with_prefix("embedding"));
        let federation = federation::register(registry);
        let http = http::HttpMetrics::register(registry.sub_registry_with_prefix("http"));
        let inference =
            inference::InferenceMetrics::register(registry.sub_registry_with_prefix("inference"));
        let ledger = UsageLedgerMeter::register(registry.sub_registry_with_prefix("ledger"));
        let patterns = PatternMeter::register(registry.sub_registry_with_prefix("pattern"));
        let preferences = preferences::register(registry);
        let proofs = proofs::EnvelopeAndAuditMetrics::register(registry);
        let pulls = ModelPullMeter::register(registry.sub_registry_with_prefix("model"));
        let prompt_cache =
            PromptCacheMeter::register(registry.sub_registry_with_prefix("prompt_cache"));
        let routing = RoutingMeter::register(registry.sub_registry_with_prefix("inference"));
        let sockets = sockets::SocketMetrics::register(registry.sub_registry_with_prefix("ws"));
        process::register_store_log_and_version_metrics(registry, &scrape_callbacks);
        Self(Arc::new(MetricsInner {
            registry: root_registry,
            actors,
            embedding,
            events,
            federation,
            gates,
            http,
            inference,
            ledger,
            patterns,
            pulls,
            prompt_cache,
            preferences,
            proofs,
            routing,
            sockets,
            scrape_callbacks,
        }))
    }

    /// Encodes all metrics in the OpenMetrics text format.
    ///
    /// # Errors
    /// Only if the text cannot be written to memory.
    pub fn encode(&self) -> Result<String, std::fmt::Error> {
        self.0.scrape_callbacks.refresh_backend_gauges();
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.0.registry)?;
        Ok(text)
    }
}

/// Guard that increments a gauge on creation and decrements it on drop.
#[derive(Debug)]
pub struct GaugeGuard(Gauge);

impl GaugeGuard {
    fn new(gauge: &Gauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Converts a count to a gauge value, saturating at `i64::MAX`.
fn saturating_gauge_value(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}
