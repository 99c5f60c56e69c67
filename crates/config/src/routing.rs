//! Routing settings: the `pool`, `queue`, `breaker` and `retry` sections of `[inference]`.

use serde::{Deserialize, Serialize};

/// Rules for sending prompts to other machines (`[inference.pool]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PoolConfig {
    /// Allows routing a request to another machine even though the client did not ask for that. Applies if the prompt
    /// is complex, or if this node's own backends are at capacity or down.
    pub overflow: bool,
    /// Peer ids or node ids of the members that may answer prompts; `*` is every member.
    pub members: Vec<String>,
    /// Federation members that must not see secrets, by peer id or node id; `*` is every member. They get only requests
    /// that name one of their models, with secrets redacted.
    pub external: Vec<String>,
    /// Maximum time to wait for a federation member to make progress on a request, both before and after its first
    /// token, in milliseconds.
    pub first_token_ms: u64,
}

impl Default for PoolConfig {
    fn default() -> Self {
        Self {
            overflow: false,
            members: vec!["*".to_owned()],
            external: Vec::new(),
            first_token_ms: 60_000,
        }
    }
}

/// Queueing of requests for backends at capacity (`[inference.queue]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct QueueConfig {
    /// Maximum queued requests per backend.
    pub waiting_max: usize,
}

impl Default for QueueConfig {
    fn default() -> Self {
        Self { waiting_max: 64 }
    }
}

/// Circuit breaker settings (`[inference.breaker]`). Each model of a backend has its own breaker.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BreakerConfig {
    /// Failure rate within the window that opens the breaker, in percent.
    pub failed_percent: u32,
    /// Minimum backend calls within the sliding window before the failure rate can open the breaker.
    pub calls_min: usize,
    /// Length of the sliding window over which the failure rate is measured, in seconds.
    pub window_seconds: u64,
    /// Consecutive failures that open the breaker regardless of the rate.
    pub consecutive_failures: u32,
    /// Initial time for which the breaker stays open, in seconds. Doubles each time the backend still fails.
    pub open_seconds: u64,
    /// Maximum time for which the breaker stays open, in seconds.
    pub open_seconds_max: u64,
}

impl Default for BreakerConfig {
    fn default() -> Self {
        Self {
            failed_percent: 50,
            calls_min: 20,
            window_seconds: 30,
            consecutive_failures: 5,
            open_seconds: 30,
            open_seconds_max: 300,
        }
    }
}

/// Retry settings for failed backend calls (`[inference.retry]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RetryConfig {
    /// Maximum retries per request and tier.
    pub retries_max: u32,
    /// Base of the exponential backoff with full jitter, in milliseconds.
    pub backoff_base_ms: u64,
    /// Maximum backoff, in milliseconds. Also limits the delay that a server may request.
    pub backoff_max_ms: u64,
    /// Retry budget: retries allowed per 100 requests.
    pub budget_percent: u32,
    /// Maximum unused retries that accumulate in the retry budget.
    pub budget_reserve: u32,
    /// Seconds for which an interrupted stream waits for a backend that can continue it; 0 disables continuation.
    pub continue_seconds: u64,
}

impl Default for RetryConfig {
    fn default() -> Self {
        Self {
            retries_max: 2,
            backoff_base_ms: 100,
            backoff_max_ms: 5000,
            budget_percent: 10,
            budget_reserve: 10,
            continue_seconds: 10,
        }
    }
}
