//! One typed method for each SQL function of the schema.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::Duration;

use bizra_domain::ledger::{AccountUpdate, ApiKeyManagementError, LedgerEntry};
use bizra_domain::replica::{ReplicaState, StoredEnvelope};
use bizra_proof::envelope::{EnvelopeId, EnvelopeLogPageQuery, EnvelopeSummary};
use bizra_proof::identity::IdentityInfo;
use bizra_proof::tlog::{InclusionProof, MerkleTree, Tile};
use serde::Deserialize;
use serde_json::json;

use crate::connection::{SHORT_TIMEOUT, TABLE_TIMEOUT};
use crate::protocol::{
    AccountRow, ApiKeyRow, Bytea, EnvelopeRow, Erasure, ErasureSelection, Order, OwnerTokens,
    PruneRequest, RegisterRequest, RegisterResponse, ReplicaRow, RequestRows, SigningKeyRow,
    SyncRequest, SyncResponse, TileRow, UploadRequest, UploadResponse, WriteBackRequest,
    replace_nul,
};
use crate::{Database, DatabaseConnection, DatabaseError};

/// Timeout for calls that read or write thousands of rows.
pub(crate) const BULK_TIMEOUT: Duration = Duration::from_secs(20);

/// Compressed bytes after which a scan of envelopes stops.
const SCAN_BYTES_MAX: usize = 2 << 20;

impl DatabaseConnection {
    /// Registers a replica. Fails if one of the keys to import has the name of a different key.
    pub async fn register(
        &self,
        request: &RegisterRequest<'_>,
    ) -> Result<RegisterResponse, DatabaseError> {
        self.call(
            "register",
            request,
            if request.keys.is_empty() { BULK_TIMEOUT } else { TABLE_TIMEOUT },
        )
        .await
    }

    /// Reports spending, changes leases, and returns what other replicas have changed.
    pub async fn sync(&self, request: &SyncRequest<'_>) -> Result<SyncResponse, DatabaseError> {
        self.call("sync", request, SHORT_TIMEOUT).await
    }

    /// Creates, changes or removes an account, unless its name is taken, it is already removed, or the stored version
    /// is not the one before that of `key`.
    pub async fn put_key(
        &self,
        key: &ApiKeyRow,
    ) -> Result<Result<(), ApiKeyManagementError>, DatabaseError> {
        #[derive(Deserialize)]
        #[serde(rename_all = "snake_case")]
        enum PutKeyOutcome {
            Stored,
            Revoked,
            Conflict,
            Exists(String),
        }
        Ok(match self.call("put_key", key, SHORT_TIMEOUT).await? {
            PutKeyOutcome::Stored => Ok(()),
            PutKeyOutcome::Revoked => Err(ApiKeyManagementError::Unknown),
            PutKeyOutcome::Conflict => Err(ApiKeyManagementError::Conflict),
            PutKeyOutcome::Exists(name) => Err(ApiKeyManagementError::Exists(name)),
        })
    }

    /// Lists up to `limit` accounts whose names come after `after`, by name.
    pub async fn scan_accounts(
        &self,
        after: &str,
        limit: usize,
    ) -> Result<Vec<AccountUpdate>, DatabaseError> {
        let rows: Vec<AccountRow> = self
            .call("scan_accounts", &json!({ "after": after, "limit": limit }), SHORT_TIMEOUT)
            .await?;
        Ok(rows.into_iter().map(|it| it.0).collect())
    }

    /// Stores those of `accounts` that the database has never had, unless their name is taken. Returns the state of each.
    pub async fn import_accounts(
        &self,
        accounts: &[ApiKeyRow],
    ) -> Result<Vec<AccountUpdate>, DatabaseError> {
        let rows: Vec<AccountRow> = self.call("import_accounts", &accounts, BULK_TIMEOUT).await?;
        Ok(rows.into_iter().map(|it| it.0).collect())
    }

    /// Revokes all tokens of the owner.
    pub async fn revoke_tokens(&self) -> Result<(), DatabaseError> {
        self.call("put_token", &(), SHORT_TIMEOUT).await
    }

    /// Adds tokens to those of their version, unless there is a later one.
    pub async fn add_tokens(&self, tokens: &OwnerTokens) -> Result<(), DatabaseError> {
        self.call::<bool>("add_tokens", tokens, SHORT_TIMEOUT).await.map(drop)
    }

    /// Applies those changes again that the database lacks, and returns a description of each. Idempotent.
    pub async fn write_back(
        &self,
        request: &WriteBackRequest,
    ) -> Result<Vec<String>, DatabaseError> {
        self.call("write_back", request, BULK_TIMEOUT).await
    }

    /// Lists the id, name and state of the replicas that may serve with keys from before `revision`.
    pub async fn list_lagging_replicas(
        &self,
        revision: u64,
    ) -> Result<Vec<(String, String, ReplicaState)>, DatabaseError> {
        self.call("list_lagging_replicas", &revision, SHORT_TIMEOUT).await
    }

    /// Stores usage and envelopes. Idempotent.
    pub async fn upload(
        &self,
        mut request: UploadRequest,
    ) -> Result<UploadResponse, DatabaseError> {
        // PostgreSQL rejects NUL in text. Model servers choose their model names, and must not be able to make every
        // upload fail.
        request.usage.iter_mut().for_each(|it| it.model = replace_nul(&it.model));
        self.call("upload", &request, BULK_TIMEOUT).await
    }

    /// Asks all replicas to upload now. Returns the number of complete uploads so far, by id of each live replica.
    pub async fn request_uploads(&self) -> Result<BTreeMap<String, u64>, DatabaseError> {
        self.call("request_uploads", &(), BULK_TIMEOUT).await
    }

    /// Erases archived envelopes, and records the erasure for the replicas. Returns the number erased.
    pub async fn erase(&self, selection: &ErasureSelection) -> Result<u64, DatabaseError> {
        self.call("erase", selection, TABLE_TIMEOUT).await
    }

    /// Deletes expired leases, usage, conversations, records and responses, and the content of up to 100,000 expired envelopes.
    pub async fn prune(&self, request: &PruneRequest<'_>) -> Result<(), DatabaseError> {
        self.call::<()>("prune", request, BULK_TIMEOUT).await?;
        self.call("prune_items", request, BULK_TIMEOUT).await
    }

    /// Lists the records of one owner or of all: those of `limit` requests that ended before `before` and contain all `parts`,
    /// with any that ended at the same time as the last. Without `before`, also the running ones.
    pub async fn list_requests(
        &self,
        owner: Option<&str>,
        parts: &[String],
        before: Option<u64>,
        limit: usize,
    ) -> Result<RequestRows, DatabaseError> {
        let before = before.map(|it| it.min(i64::MAX.cast_unsigned()));
        let request = json!({ "owner": owner, "parts": parts, "before": before, "limit": limit });
        self.call("list_requests", &request, BULK_TIMEOUT).await
    }

    /// Passes `order` to the live replicas.
    pub async fn send_order(&self, order: &Order) -> Result<(), DatabaseError> {
        self.call("send_order", order, BULK_TIMEOUT).await
    }

    /// Returns the daily usage of one account, or of all, summed over the replicas.
    pub async fn usage_between(
        &self,
        days: RangeInclusive<u32>,
        account: Option<&str>,
    ) -> Result<Vec<LedgerEntry>, DatabaseError> {
        let request = json!({ "first": days.start(), "last": days.end(), "account": account });
        self.call("usage_between", &request, BULK_TIMEOUT).await
    }

    /// Lists all replicas, including those that were scaled away.
    pub async fn list_replicas(&self) -> Result<Vec<ReplicaRow>, DatabaseError> {
        self.call("list_replicas", &(), BULK_TIMEOUT).await
    }

    /// Looks up an archived envelope.
    pub async fn find_envelope(
        &self,
        id: EnvelopeId,
    ) -> Result<Option<StoredEnvelope>, DatabaseError> {
        let row: Option<EnvelopeRow> =
            self.call("find_envelope", &Bytea(id.0), BULK_TIMEOUT).await?;
        Ok(row.map(Into::into))
    }

    /// Returns an envelope's inclusion proof in the log of the replica that signed it, and that replica's keys.
    pub async fn find_proof(
        &self,
        id: EnvelopeId,
    ) -> Result<Option<(InclusionProof, Vec<IdentityInfo>)>, DatabaseError> {
        #[derive(Deserialize)]
        struct InclusionProofRows {
            index: u64,
            size: u64,
            checkpoint: String,
            keys: Vec<SigningKeyRow>,
            tiles: Vec<TileRow>,
        }
        let parts = self.call("find_proof", &Bytea(id.0), BULK_TIMEOUT).await?;
        let Some(InclusionProofRows { index, size, checkpoint, keys, tiles }) = parts else {
            return Ok(None);
        };
        let read_tile = |tile: Tile| {
            let row = tiles.iter().find(|it| (it.level, it.index) == (tile.level, tile.index));
            row.map(|it| it.hashes.0.as_chunks().0.to_vec()).ok_or_else(|| {
                DatabaseError(format!("the archived transparency log lacks tile {}", tile.path()))
            })
        };
        let hashes = MerkleTree::new(size, read_tile).inclusion_proof(index)?;
        Ok(Some((
            InclusionProof { index, hashes, checkpoint },
            keys.into_iter().map(Into::into).collect(),
        )))
    }

    /// Lists up to `limit` answers of a conversation with the id of their replica; each replica's are newest first.
    pub async fn list_turns(
        &self,
        conversation: &str,
        limit: usize,
    ) -> Result<Vec<(String, EnvelopeId)>, DatabaseError> {
        let request = json!({ "conversation": replace_nul(conversation), "limit": limit });
        let rows: Vec<(String, Bytea<_>)> = self.call("list_turns", &request, BULK_TIMEOUT).await?;
        Ok(rows.into_iter().map(|(replica, id)| (replica, EnvelopeId(id.0))).collect())
    }

    /// Lists one page of all replicas' envelopes, newest first.
    pub async fn list_envelopes(
        &self,
        page: &EnvelopeLogPageQuery,
    ) -> Result<Vec<EnvelopeSummary>, DatabaseError> {
        let after = page.after.map(|id| Bytea(id.0));
        let request = json!({ "limit": page.limit, "since_ms": page.since_ms, "after": after });
        let rows: Vec<(Bytea<_>, Bytea<_>)> =
            self.call("list_envelopes", &request, BULK_TIMEOUT).await?;
        Ok(rows
            .into_iter()
            .map(|(id, head)| EnvelopeSummary::from_bytes(EnvelopeId(id.0), &head.0))
            .collect())
    }

    /// Reads up to `limit` envelopes, or about 2 MiB, of one account or of all. Returns each with its position in the
    /// archive, descending from below `before`.
    pub async fn scan_envelopes(
        &self,
        account: Option<&str>,
        before: u64,
        limit: usize,
    ) -> Result<Vec<(u64, StoredEnvelope)>, DatabaseError> {
        let account = account.map(replace_nul);
        let request = json!({ "account": account, "before": before, "limit": limit, "bytes_max": SCAN_BYTES_MAX });
        let rows: Vec<(u64, EnvelopeRow)> =
            self.call("scan_envelopes", &request, BULK_TIMEOUT).await?;
        Ok(rows.into_iter().map(|(position, row)| (position, row.into())).collect())
    }
}

impl Database {
    /// Returns whether the data that `replica` had of its own was imported before. If `is_done`, records that it now is.
    pub async fn mark_import(&self, replica: &str, is_done: bool) -> Result<bool, DatabaseError> {
        self.call("mark_import", &json!({ "replica": replica, "is_done": is_done }), SHORT_TIMEOUT)
            .await
    }

    /// Deletes the data that `erasure` covers besides envelopes, and that existed when it was requested. Idempotent.
    pub async fn erase_account_data(&self, erasure: &Erasure) -> Result<(), DatabaseError> {
        let (envelopes, subject) = match &erasure.selection {
            ErasureSelection::Ids(ids) => {
                (ids.iter().map(|it| EnvelopeId(it.0).to_string()).collect(), None)
            }
            ErasureSelection::RemovedAccount(removed) => (Vec::new(), removed.preference_subject()),
            ErasureSelection::Account(_) | ErasureSelection::All => (Vec::new(), None),
        };
        let request = json!({
            "selection": erasure.selection, "requested_us": erasure.requested_us, "envelopes": envelopes,
            "preference_subject": subject.as_ref().map(|it| it.as_str()),
        });
        self.call::<()>("erase_items", &request, TABLE_TIMEOUT).await?;
        self.clear_erased_answers(&envelopes).await
    }
}
