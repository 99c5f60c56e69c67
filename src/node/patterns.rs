//! Construction of the pattern memory service.

use std::sync::Arc;
use std::thread::available_parallelism;

use bizra_config::Config;
use bizra_domain::embedding::Embed;
use bizra_domain::pattern::PatternLimits;
use bizra_os::clock;
use bizra_store::Store;

use crate::actors::pattern_memory::{
    DocumentIndexingDependencies, PatternService, PatternServiceDeps,
};
use crate::messages::event::EventBus;
use crate::metrics::Metrics;

/// Creates the pattern service. It survives restarts of its actor, so the in-memory index and the database stay consistent.
pub(super) fn build_pattern_service(
    config: &Config,
    store: &Arc<Store>,
    embedder: &Arc<dyn Embed>,
    documents: DocumentIndexingDependencies,
    events: &EventBus,
    metrics: &Metrics,
) -> Arc<PatternService> {
    let limits = &config.patterns;
    Arc::new(PatternService::new(PatternServiceDeps {
        store: Arc::clone(store),
        embedder: Arc::clone(embedder),
        documents,
        limits: PatternLimits {
            patterns_max: limits.patterns_max,
            bytes_max: limits.bytes_max,
            source_patterns_max: limits.source_patterns_max,
            source_bytes_max: limits.source_bytes_max,
        },
        concurrency_max: available_parallelism().map_or(1, usize::from),
        now_ms: clock::now_ms,
        events: events.clone(),
        meter: metrics.pattern_meter(),
    }))
}
