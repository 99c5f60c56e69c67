//! Metrics of text generation.

use std::sync::Arc;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::metrics::Metrics;

/// Prometheus label for a backend's name. Names come from `node.rs` and configuration, never from callers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct BackendLabel {
    /// Name of the backend.
    pub backend: String,
}

/// Labels: backend and outcome of one attempt.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct BackendAttemptLabels {
    /// The backend's name.
    pub backend: String,
    /// Outcome of the attempt: `ok`, `unavailable`, `busy`, `open` (circuit breaker), `timeout`, `cancelled` or `failed`.
    pub outcome: &'static str,
}

/// Label: outcome of an inference request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct InferenceOutcomeLabel {
    /// `ok`, `unavailable`, `pool_unavailable`, `busy`, `too_long`, `rejected`, `unknown_model`,
    /// `refused`, `timeout`, `stopped`, `cancelled` or `failed`.
    pub outcome: &'static str,
}

/// Labels: backend and token direction.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct TokenLabels {
    /// The backend's name.
    pub backend: String,
    /// `input` for prompt tokens, `output` for generated tokens.
    pub direction: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PhaseLabel {
    phase: &'static str,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct CacheMissLabel {
    reason: &'static str,
}

#[derive(Clone, Debug)]
pub(super) struct InferenceMetrics {
    phase_seconds: Family<PhaseLabel, Histogram, fn() -> Histogram>,
    cache_misses: Family<CacheMissLabel, Counter>,
    repetitions: Counter,
    requests: Family<InferenceOutcomeLabel, Counter>,
    attempts: Family<BackendAttemptLabels, Counter>,
    first_token_seconds: Family<BackendLabel, Histogram, fn() -> Histogram>,
    tokens_per_second: Family<BackendLabel, Histogram, fn() -> Histogram>,
    output_token_seconds: Family<BackendLabel, Histogram, fn() -> Histogram>,
    interruptions: Family<InferenceOutcomeLabel, Counter>,
    tokens: Family<TokenLabels, Counter>,
}

/// Returns a histogram for time to first token, from 4 milliseconds (a small model, a short prompt) to 2 minutes (a
/// model that must be loaded).
fn first_token_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.004, 2.0, 16))
}

/// Returns a histogram for generation speed, 1 to 4096 tokens per second: from a large model on a CPU to a small one on
/// an accelerator.
fn token_rate_histogram() -> Histogram {
    Histogram::new(exponential_buckets(1.0, 2.0, 13))
}

impl InferenceMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let requests = Family::default();
        registry.register("requests", "Inference requests by outcome", requests.clone());
        let attempts = Family::default();
        registry.register("attempts", "Attempts by backend and outcome", attempts.clone());
        let first_token_seconds: Family<BackendLabel, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(first_token_histogram);
        registry.register_with_unit(
            "time_to_first_token",
            "Time from a request's arrival at the backend to its first token",
            Unit::Seconds,
            first_token_seconds.clone(),
        );
        let tokens_per_second: Family<BackendLabel, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(token_rate_histogram);
        registry.register(
            "tokens_per_second",
            "Output tokens per second after the first token, per answer",
            tokens_per_second.clone(),
        );
        // A quarter of a millisecond to two seconds.
        let output_token_seconds: Family<BackendLabel, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(|| Histogram::new(exponential_buckets(0.000_25, 2.0, 14)));
        registry.register_with_unit(
            "time_per_output_token",
            "Mean time per output token after the first, per answer",
            Unit::Seconds,
            output_token_seconds.clone(),
        );
        let interruptions = Family::default();
        let help = "Interrupted streams by outcome: continued or lost";
        registry.register("interruptions", help, interruptions.clone());
        let tokens = Family::default();
        registry.register("tokens", "Input and output tokens", tokens.clone());
        let phase_seconds: Family<PhaseLabel, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(first_token_histogram);
        let help = "Time of a request in each phase that it entered";
        registry.register_with_unit("phase", help, Unit::Seconds, phase_seconds.clone());
        let cache_misses = Family::default();
        let help = "Turns that did not reuse the prompt cache of the turn before, by reason";
        registry.register("cache_misses", help, cache_misses.clone());
        let repetitions = Counter::default();
        let help = "Requests that were in a loop of tool calls, or whose answer repeated itself";
        registry.register("repetitions", help, repetitions.clone());
        Self {
            phase_seconds,
            cache_misses,
            repetitions,
            requests,
            attempts,
            first_token_seconds,
            tokens_per_second,
            output_token_seconds,
            interruptions,
            tokens,
        }
    }
}

impl Metrics {
    /// Returns the text generation metrics.
    pub fn inference_meter(&self) -> InferenceMeter {
        InferenceMeter(Arc::new(self.0.inference.clone()))
    }
}

/// Text generation metrics; cheap to clone.
#[derive(Clone, Debug)]
pub struct InferenceMeter(Arc<InferenceMetrics>);

impl InferenceMeter {
    /// Counts a finished request; for the outcomes see [`InferenceOutcomeLabel`].
    pub(crate) fn record_request(
        &self,
        outcome: &'static str,
        cache_miss: Option<&'static str>,
        is_stuck: bool,
    ) {
        self.0.requests.get_or_create(&InferenceOutcomeLabel { outcome }).inc();
        if let Some(reason) = cache_miss {
            self.0.cache_misses.get_or_create(&CacheMissLabel { reason }).inc();
        }
        self.0.repetitions.inc_by(is_stuck.into());
    }

    /// Records the time of a finished request in one phase.
    pub(crate) fn record_phase(&self, phase: &'static str, seconds: f64) {
        self.0.phase_seconds.get_or_create(&PhaseLabel { phase }).observe(seconds);
    }

    /// Counts a streamed answer that a failure interrupted; `outcome` is `continued` if it was resumed, otherwise
    /// `lost`.
    pub(crate) fn record_stream_interruption(&self, outcome: &'static str) {
        self.0.interruptions.get_or_create(&InferenceOutcomeLabel { outcome }).inc();
    }

    /// Counts an attempt on a backend; for the outcomes see [`BackendAttemptLabels`].
    pub(crate) fn record_attempt(&self, backend: &str, outcome: &'static str) {
        let labels = BackendAttemptLabels { backend: backend.to_owned(), outcome };
        self.0.attempts.get_or_create(&labels).inc();
    }

    /// Records the token counts and timings of an answer.
    pub(crate) fn record_generation(&self, backend: &str, stats: &GenerationStats) {
        let label = BackendLabel { backend: backend.to_owned() };
        let ttft_seconds = stats.time_to_first_token.as_secs_f64();
        self.0.first_token_seconds.get_or_create(&label).observe(ttft_seconds);
        let seconds = stats.duration.as_secs_f64();
        if seconds > ttft_seconds && stats.output_tokens > 1 {
            let rate = (stats.output_tokens - 1) as f64 / (seconds - ttft_seconds);
            self.0.tokens_per_second.get_or_create(&label).observe(rate);
            let seconds_per_token = (seconds - ttft_seconds) / (stats.output_tokens - 1) as f64;
            self.0.output_token_seconds.get_or_create(&label).observe(seconds_per_token);
        }
        for (direction, count) in [("input", stats.input_tokens), ("output", stats.output_tokens)] {
            let labels = TokenLabels { backend: backend.to_owned(), direction };
            self.0.tokens.get_or_create(&labels).inc_by(count);
        }
    }
}

/// Token counts and timings of one generated answer.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GenerationStats {
    pub(crate) input_tokens: u64,
    pub(crate) output_tokens: u64,
    pub(crate) time_to_first_token: Duration,
    pub(crate) duration: Duration,
}
