//! Types shared by a replica's own store and the database of its cluster.

use bizra_proof::envelope::EnvelopeSummary;
use bizra_proof::question::Salt;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Liveness of a replica (one node of a cluster), according to the cluster's shared database.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// The replica has synced within the last 10 s.
    Live,
    /// The replica has shut down gracefully.
    Stopped,
    /// The replica has crashed or cannot reach the database. The shares of API key budgets reserved for it stay
    /// reserved until midnight UTC.
    Unreachable,
}

/// A signed record (envelope) as it is stored, with metadata that is not published, such as its owner and salt.
#[derive(Clone, Debug)]
pub struct StoredEnvelope {
    /// Index in the transparency log of the replica that signed it.
    pub index: u64,
    /// Summary of the envelope: its id, timestamp, hashes and signer.
    pub summary: EnvelopeSummary,
    /// Start of the envelope's retention period, in Unix milliseconds.
    pub stored_ms: i64,
    /// [Storage id](crate::ledger::client_storage_id) of the client that may read the answer.
    pub owner: Option<String>,
    /// Id of the conversation that the answer belongs to.
    pub conversation: Option<String>,
    /// Salt of the answer's `prompt_hash`.
    pub salt: Option<Salt>,
    /// The envelope as the store compresses it; `None` if it was erased, pruned or never stored.
    pub compressed: Option<Vec<u8>>,
}
