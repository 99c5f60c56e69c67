//! Backend status: `/api/v1/inference/backends`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schema::TierName;

/// Status of all inference backends.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Backends)]
pub struct BackendStatusList {
    /// Backends, in configuration order.
    pub backends: Vec<BackendStatus>,
}

/// Status of a backend, as seen by the router. Values not yet measured are `null`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Backend, examples(json!({
    "name": "edge",
    "kind": "edge",
    "tier": "Edge",
    "breaker": "closed",
    "parallel": 1,
    "in_flight": 1,
    "queued": 3,
    "ttft_ms_p50": 12.5,
    "ttft_ms_p95": 40.25,
    "last_error": null,
    "last_error_seconds_ago": null,
})))]
pub struct BackendStatus {
    /// Backend name.
    pub name: String,
    /// Backend kind, such as `edge`, `ollama` or `openai`.
    pub kind: String,
    /// Tier of the backend: `edge` (this node), `local` (a model server) or `pool` (another machine).
    #[schema(value_type = TierName)]
    pub tier: String,
    /// Worst state among the backend's circuit breakers: `closed` (receives requests), `half_open` (one trial request
    /// tests for recovery) or `open` (receives no requests).
    pub breaker: String,
    /// Maximum number of concurrent requests.
    pub parallel: usize,
    /// Number of requests in flight.
    pub in_flight: usize,
    /// Number of queued requests.
    pub queued: usize,
    /// Median time to first token of recent requests, in milliseconds.
    #[schema(required, minimum = 0)]
    pub ttft_ms_p50: Option<f64>,
    /// 95th percentile of the time to first token of recent requests, in milliseconds.
    #[schema(required, minimum = 0)]
    pub ttft_ms_p95: Option<f64>,
    /// Class of the most recent error.
    #[schema(required)]
    pub last_error: Option<String>,
    /// Seconds since the most recent error.
    #[schema(required)]
    pub last_error_seconds_ago: Option<u64>,
}
