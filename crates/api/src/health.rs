//! Health report and probes: `/api/v1/health`, `/livez` and `/readyz`.

use std::collections::BTreeMap;

use bizra_proof::json::JsonText;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schema::ActorStateName;

/// Health report of the node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({
    "status": "healthy",
    "version": "0.1.0",
    "uptime_seconds": 12.5,
    "requests_served": 3,
    "requests_failed": 0,
    "actors": { "identity": "running" },
    "inference_ready": true,
    "reason": null,
})))]
pub struct Health {
    /// `healthy`, or `degraded` if a component is not working. `unhealthy` comes with status 503.
    #[schema(pattern = "^(healthy|degraded|unhealthy)$")]
    pub status: String,
    /// The node's version.
    pub version: String,
    /// Seconds since the node started.
    #[schema(minimum = 0)]
    pub uptime_seconds: f64,
    /// Requests served since the node started.
    pub requests_served: u64,
    /// Requests that failed with a 5xx status since the node started.
    pub requests_failed: u64,
    /// State of each actor, by name. This field, `status` and `inference_ready` are cached for up to 100 ms.
    #[schema(value_type = BTreeMap<String, ActorStateName>)]
    pub actors: JsonText,
    /// Whether the node can serve inference requests now.
    pub inference_ready: bool,
    /// Reason why the node is unhealthy. Null if the only problem is an unavailable actor or backend, and for remote
    /// callers without the owner's API token.
    #[schema(required)]
    pub reason: Option<String>,
}

impl Health {
    /// Returns the state of each actor, by name.
    pub fn actor_states(&self) -> BTreeMap<String, String> {
        serde_json::from_str(self.actors.as_str()).unwrap_or_default()
    }
}

/// Response of a liveness or readiness probe.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Signal, examples(json!({ "status": "alive" })))]
pub struct ProbeResponse {
    /// `alive` or `ready`, depending on the probe.
    pub status: String,
}
