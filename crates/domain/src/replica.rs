//! Types shared by a replica's own store and the database of its service.

use bizra_proof::envelope::EnvelopeSummary;
use bizra_proof::question::Salt;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Liveness of a replica, as the shared database sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ReplicaState {
    /// The replica has synced within the last 10 s.
    Live,
    /// The replica has shut down gracefully.
    Stopped,
    /// The replica has crashed or is cut off from the database. It keeps its budget leases until midnight UTC.
    Unreachable,
}

/// An entry of the envelope log in its stored form, with its private metadata.
#[derive(Clone, Debug)]
pub struct StoredEnvelope {
    /// Index in the transparency log of the replica that signed it.
    pub index: u64,
    /// Id, time, hashes and signer.
    pub head: EnvelopeSummary,
    /// Time from which retention counts, in Unix milliseconds.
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
