//! Requests to the cluster actor, which connects a replica to the PostgreSQL database of its cluster.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use bizra_api::envelope::{EnvelopeSearchPage, EraseEnvelopesResponse};
use bizra_api::replicas::ReplicaList;
use bizra_api::requests::{ConversationChangeRequest, RequestPage};
use bizra_cluster::protocol::StreamPart;
use bizra_domain::envelope_search::EnvelopeSearch;
use bizra_domain::ledger::{Account, ApiKeyManagementError, LedgerEntry};
use bizra_domain::personal_data::RemovedAccount;
use bizra_domain::request_record::RequestFilter;
use bizra_domain::request_record::conversations::ConversationSummary;
use bizra_proof::digest::Digest;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::envelope::{EnvelopeId, EnvelopeLogPageQuery, EnvelopeSummary, LoggedEnvelope};
use bizra_proof::identity::IdentityInfo;
use bizra_proof::tlog::InclusionProof;

use crate::messages::addr::CallError;
use crate::messages::request_records::RecordScope;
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
        /// Replaces the tokens of all replicas.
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
        /// Lists the running requests of all replicas, and about `limit` that ended before the cursor `before`.
        requests => Requests { scope: RecordScope, filter: Box<RequestFilter>, before: Option<u64>, limit: usize } -> Result<RequestPage, ClusterError>;
        /// Has the replicas cancel the running requests with this id, and returns their number; `None` if they are of several accounts.
        cancel_requests => CancelRequests { scope: RecordScope, id: String, account: Option<String> } -> Result<Option<usize>, ClusterError>;
        /// Has the live replicas that know a conversation change it. Returns the totals of its latest records, if it has any.
        change_conversation => ChangeConversation { scope: RecordScope, id: String, change: ConversationChangeRequest } -> Result<Option<ConversationSummary>, ClusterError>;
        /// Makes the code with this digest sign the owner in on any replica, once.
        put_sign_in_code => PutSignInCode { digest: Digest, lifetime: Duration } -> Result<(), ClusterError>;
        /// Uses up such a code, and returns whether it was valid.
        redeem_sign_in_code => RedeemSignInCode { digest: Digest } -> Result<bool, ClusterError>, once;
        /// Begins to share a resumable response of `owner`, who keeps `streams_max`. Returns `false` if the node stores no text.
        open_stream => OpenStream { owner: String, id: String, recording: String, streams_max: usize } -> Result<bool, ClusterError>;
        /// Adds to a shared response. Returns `false` if it was deleted.
        append_stream => AppendStream { part: Arc<StreamPart> } -> Result<bool, ClusterError>;
        /// Reads a part of a shared response, from the byte `start`.
        read_stream => ReadStream { owner: String, id: String, start: usize } -> Result<Option<StreamPart>, ClusterError>;
        /// Deletes the shared response `id`, or those of a saved `conversation`. Returns whether there was any.
        delete_streams => DeleteStreams { owner: String, id: Option<String>, conversation: Option<String> } -> Result<bool, ClusterError>;
    }
}
