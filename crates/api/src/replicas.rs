//! The replicas of a service and their public keys: `/log/replicas`.

use bizra_domain::replica::ReplicaState;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Every replica that has ever belonged to a service, including those that were scaled away.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "replicas": [] })))]
pub struct ReplicaList {
    /// The replicas, ordered by host name.
    pub replicas: Vec<ReplicaInfo>,
}

/// One replica of a service.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ReplicaInfo {
    /// Id of the replica's transparency log: 32 hex digits.
    pub log: String,
    /// Host name; null for a remote caller without the token.
    #[schema(required)]
    pub name: Option<String>,
    /// Liveness of the replica.
    pub state: ReplicaState,
    /// Number of the replica's envelopes in the shared database.
    pub log_size: u64,
    /// Whether the replica has yet to apply an erasure to its own disk.
    pub erasure_pending: bool,
    /// Current and earlier Ed25519 public keys of the replica, in hex.
    pub public_keys: Vec<String>,
    /// Key that verifies the replica's checkpoints (C2SP signed-note format); null before its first upload.
    #[schema(required)]
    pub log_key: Option<String>,
}
