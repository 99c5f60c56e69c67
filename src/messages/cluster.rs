//! Requests to the cluster actor, which connects a replica to the PostgreSQL database of its cluster.

use std::ops::RangeInclusive;

use bizra_api::envelope::{EnvelopeSearchPage, EraseEnvelopesResponse};
use bizra_api::replicas::ReplicaList;
use bizra_domain::envelope_search::EnvelopeSearch;
use bizra_domain::ledger::{Account, ApiKeyManagementError, LedgerEntry};
use bizra_domain::personal_data::RemovedAccount;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::envelope::{EnvelopeId, EnvelopeLogPageQuery, EnvelopeSummary, LoggedEnvelope};
use bizra_proof::identity::IdentityInfo;
use bizra_proof::tlog::InclusionProof;

use crate::messages::addr::CallError;
use crate::messages::requests::requests;

/// Failure to read or write the state that replicas share, with its cause.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    /// The database, the local store or another actor failed. A retry may succeed.
    #[error("cannot sync with PostgreSQL: {0}")]
    Unavailable(String),
    /// The local transparency log contradicts the uploaded one. The replica must exit: it could
    /// spend a budget lease twice, and would sign conflicting checkpoints.
    #[error(
        "PostgreSQL has envelopes of this replica that its data directory lacks, so the volume was \
         cloned or rolled back; start the replica with an empty data directory, or from `bizra restore`"
    )]
    LogDiverged,
}

impl ClusterError {
    /// Machine-readable error code, the same on every API.
    pub const CODE: &str = "CLUSTER_UNAVAILABLE";

    pub(crate) fn new(cause: impl ToString) -> Self {
        Self::Unavailable(cause.to_string())
    }

    /// Returns the message without its "cannot sync" prefix, for callers that add their own.
    pub(crate) fn into_cause(self) -> String {
        match self {
            Self::Unavailable(cause) => cause,
            Self::LogDiverged => self.to_string(),
        }
    }
}

impl From<CallError> for ClusterError {
    fn from(error: CallError) -> Self {
        Self::new(error)
    }
}

requests! {
    /// Requests to the cluster actor. A read of envelopes or usage first waits up to 2 s for the live replicas to upload
    /// their pending records to the database.
    ClusterMsg {
        /// Returns the outcome of the latest sync and upload, without calling the database.
        status => Status {} -> Result<(), ClusterError>;
        /// Brings this replica's API keys up to date.
        sync => Sync {} -> Result<(), ClusterError>;
        /// Creates, changes or removes an account for all replicas. Replies once the change is in force on this one.
        put_key => PutKey { account: Box<Account>, is_removed: bool } -> Result<Result<(), ApiKeyManagementError>, ClusterError>, once if *is_removed;
        /// Waits up to 2 s for the replicas to confirm the changes to API keys so far, and names those that have not.
        lagging_replicas => Lagging {} -> Result<Vec<String>, ClusterError>;
        /// Replaces the owner's token on all replicas.
        rotate_token => RotateToken {} -> Result<(), ClusterError>;
        /// Returns the daily usage of one account, or of all, summed over the replicas.
        usage => Usage { days: RangeInclusive<u32>, account: Option<String> } -> Result<Vec<LedgerEntry>, ClusterError>;
        /// Lists the replicas with their public keys.
        replicas => Replicas {} -> Result<ReplicaList, ClusterError>;
        /// Looks up an envelope of any replica.
        find => Find { id: EnvelopeId } -> Result<Option<LoggedEnvelope>, ClusterError>;
        /// Returns the inclusion proof of an envelope that `find` has found, and the keys of its replica.
        prove => Prove { id: EnvelopeId } -> Result<Option<(InclusionProof, Vec<IdentityInfo>)>, ClusterError>;
        /// Lists up to `count` answers of a conversation with the id of their replica; each replica's are newest first.
        turns => Turns { conversation: String, count: usize } -> Result<Vec<(String, EnvelopeId)>, ClusterError>;
        /// Lists the envelopes of all replicas, newest first.
        log => Log { page: EnvelopeLogPageQuery } -> Result<Vec<EnvelopeSummary>, ClusterError>;
        /// Searches the envelopes of all replicas, with a limit on the work per call.
        search => Search { search: EnvelopeSearch } -> Result<EnvelopeSearchPage, ClusterError>;
        /// Erases envelopes from the database, and makes every replica erase its own copies.
        erase => Erase { erasure: EnvelopesToErase } -> Result<EraseEnvelopesResponse, ClusterError>, once;
        /// Like `erase` for an account whose keys are revoked, and also makes every replica delete its documents and preferences.
        erase_account => EraseAccount { removed: RemovedAccount } -> Result<EraseEnvelopesResponse, ClusterError>, once;
    }
}
