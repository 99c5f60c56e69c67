//! Identity of the node and state of its subsystems: `/api/v1/status`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::actors::LastFailure;
use crate::schema::{ActorStateName, DigestHex, NodeIdHex, PublicKeyHex};

/// Node status. Unavailable values are `null`.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Status)]
pub struct NodeStatus {
    /// The node's version.
    #[schema(example = "0.1.0")]
    pub version: String,
    /// Id of this node, derived from its active signing key.
    #[schema(value_type = Option<NodeIdHex>, required)]
    pub node_id: Option<String>,
    /// Public key of the active identity.
    #[schema(value_type = Option<PublicKeyHex>, required)]
    pub public_key: Option<String>,
    /// Whole seconds since the node started. Duplicates `uptime_seconds`, because clients use both field names.
    pub uptime_secs: u64,
    /// Seconds since the node started.
    #[schema(minimum = 0)]
    pub uptime_seconds: f64,
    /// Requests served since startup. Alias of `requests_served`.
    pub total_requests: u64,
    /// Requests served since startup.
    pub requests_served: u64,
    /// Whether a signing key is available.
    pub identity_initialized: bool,
    /// Whether inference requests can be served now.
    pub inference_ready: bool,
    /// Whether the node's peer-to-peer socket for the federation is open.
    pub federation_connected: bool,
    /// Version of the constitution (the gate policy file) in force.
    #[schema(required, example = "1.0.0")]
    pub constitution_version: Option<String>,
    /// Digest of the constitution (the gate policy file) in force.
    #[schema(value_type = Option<DigestHex>, required)]
    pub constitution_digest: Option<String>,
    /// Free space on the file system of the data directory, in bytes.
    #[schema(required)]
    pub data_dir_free_bytes: Option<u64>,
    /// Actor status by actor name.
    pub supervision: BTreeMap<String, SupervisedActorStatus>,
}

/// Status of one supervised actor.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Supervised)]
pub struct SupervisedActorStatus {
    /// Lifecycle state.
    #[schema(value_type = ActorStateName)]
    pub state: String,
    /// Number of restarts.
    pub restarts: u64,
    /// Messages waiting or being handled.
    pub queue_depth: usize,
    /// Most recent failure; null if the actor never failed.
    #[schema(required)]
    pub last_failure: Option<LastFailure>,
}
