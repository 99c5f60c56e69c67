//! The replicas of a cluster and their public keys: `/log/replicas`.

use bizra_domain::replica::ReplicaState;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// All replicas (nodes that share one database) of a cluster, including those that have since been removed.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "replicas": [] })))]
pub struct ReplicaList {
    /// The replicas, ordered by host name.
    pub replicas: Vec<ReplicaInfo>,
}

/// Status and public keys of one replica, a node that shares a database with the other nodes of its cluster.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReplicaInfo {
    /// Id of the replica's transparency log: 32 hex digits.
    pub log: String,
    /// Host name; null if the request came from another machine without the owner's API token.
    #[schema(required)]
    pub name: Option<String>,
    /// Liveness of the replica.
    pub state: ReplicaState,
    /// Number of the replica's envelopes in the shared database.
    pub log_size: u64,
    /// Whether envelopes that were erased from the cluster have yet to be deleted from this replica's disk.
    pub erasure_pending: bool,
    /// Current and earlier Ed25519 public keys of the replica, in hex.
    pub public_keys: Vec<String>,
    /// Public key that verifies the checkpoints of the replica's transparency log (C2SP signed-note format); null until
    /// the replica first uploads its log to the shared database.
    #[schema(required)]
    pub log_key: Option<String>,
}
