//! Arguments and results of the schema's SQL functions.

use std::collections::BTreeMap;
use std::sync::Arc;

use bizra_domain::ledger::{
    Account, AccountUpdate, ApiKey, LedgerEntry, QuotaUpdate, ReplicaUsageReport,
};
use bizra_domain::personal_data::RemovedAccount;
use bizra_domain::replica::{ReplicaState, StoredEnvelope};
use bizra_proof::digest::Digest;
use bizra_proof::envelope::log::EnvelopesToErase;
use bizra_proof::envelope::{EnvelopeId, EnvelopeSummary};
use bizra_proof::identity::{IdentityInfo, PublicKey};
use bizra_proof::question::Salt;
use bizra_proof::rotation::KeyRotation;
use bizra_proof::tlog::{Hash, Tile};
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use crate::items::{Deletion, SecretsWrite};

/// Bytes in PostgreSQL's text format: `\x` and hex digits.
#[derive(Clone, Debug)]
pub struct Bytea<T>(pub T);

impl<T: AsRef<[u8]>> Serialize for Bytea<T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        format!("\\x{}", base16ct::lower::encode_string(self.0.as_ref())).serialize(serializer)
    }
}

impl<'de, T: TryFrom<Vec<u8>>> Deserialize<'de> for Bytea<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let bytes = text.strip_prefix("\\x").and_then(|it| base16ct::lower::decode_vec(it).ok());
        bytes
            .and_then(|it| it.try_into().ok())
            .map(Self)
            .ok_or_else(|| D::Error::custom("invalid bytea"))
    }
}

/// The tokens that are valid for the owner.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OwnerTokens {
    /// Increases with each rotation.
    pub version: u64,
    /// SHA-256 of each replica's token, in hex.
    pub hashes: Vec<String>,
}

/// Row of the `api_keys` table, which holds one account with all its keys.
#[derive(Debug, Serialize)]
pub struct ApiKeyRow {
    digest: Digest,
    name: String,
    account: String,
    tokens_per_day: Option<u64>,
    /// Daily budgets of the keys that have their own, by subaccount.
    key_budgets: BTreeMap<String, u64>,
    version: u64,
    /// The account as JSON text, because `jsonb` rejects NUL characters.
    record: Option<String>,
}

impl ApiKeyRow {
    /// Creates the row of an existing or a removed account.
    pub fn new(account: &Account, is_removed: bool) -> Self {
        let budget =
            |key: &ApiKey| Some((account.ledger_subaccount(key)?, key.limits.tokens_per_day?));
        Self {
            digest: account.id,
            name: account.name.clone(),
            account: account.ledger_account(),
            tokens_per_day: account.limits.tokens_per_day,
            key_budgets: account.keys.iter().filter_map(budget).collect(),
            version: account.version,
            record: (!is_removed).then(|| json!(account).to_string()),
        }
    }
}

/// First request of a replica on its sync connection.
#[derive(Debug, Serialize)]
pub struct RegisterRequest<'a> {
    /// Id of the replica's transparency log, in hex.
    pub replica: &'a str,
    /// Name for operators: the host name.
    pub name: String,
    /// Id of the cluster that the replica belonged to so far.
    pub cluster: Option<&'a str>,
    /// Time for which it accepts keys without the database, in seconds; `None` for no limit.
    pub grace_seconds: Option<u64>,
    /// Whether the database may be that of another cluster.
    pub is_joining: bool,
    /// Hash of the node's token, which becomes valid on all replicas if it joins before any rotation.
    pub token_hash: String,
    /// The accounts of a node that joins; those that the database has never had are imported.
    pub keys: Vec<ApiKeyRow>,
    /// Id of the node's oldest envelope, sent when it first joins. Used to detect a data directory copied from another
    /// replica.
    pub first_envelope: Option<Bytea<[u8; 16]>>,
}

/// Response to a [`RegisterRequest`].
#[derive(Debug, Deserialize)]
pub struct RegisterResponse {
    /// Random id of the cluster, created with the schema.
    pub cluster: String,
    /// Fencing token, valid until the replica registers again.
    pub epoch: u64,
    /// Number of changes to accounts and tokens.
    pub revision: u64,
    /// The owner's tokens.
    pub tokens: OwnerTokens,
    /// Id of the latest erasure that the replica has confirmed, or that came before it joined.
    pub last_erasure: u64,
}

/// Position up to which a replica knows the shared state. The default requests all of it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SyncCursor {
    /// Number of changes to accounts and tokens.
    pub revision: u64,
    /// Ids of the live replicas.
    pub live: Vec<String>,
    /// Oldest PostgreSQL transaction whose changes may be unknown.
    xmin: u64,
    /// Object id of a table, which changes when a dump is restored under an open connection.
    table_oid: u64,
}

/// Periodic request that reports a replica's spending and asks for leases.
#[derive(Debug, Serialize)]
pub struct SyncRequest<'a> {
    /// Id of the replica.
    pub replica: &'a str,
    /// Fencing token from [`RegisterResponse`].
    pub epoch: u64,
    /// Cursor from the previous response.
    pub cursor: &'a SyncCursor,
    /// Current UTC day on the replica, counted from the Unix epoch.
    pub day: u32,
    /// Accounts whose spending or lease has changed.
    pub reports: Vec<ReplicaUsageReport>,
    /// Whether leases may shrink. Set once the replica has persisted the smaller leases, so that a restart cannot
    /// revive the old ones.
    pub may_release: bool,
    /// Maximum number of changed accounts in the response.
    pub accounts_max: usize,
    /// Whether the replica is shutting down and releases all leases.
    pub is_stopping: bool,
    /// Whether the stopping replica has also uploaded everything, so that its data directory may be deleted.
    pub is_stopped: bool,
}

/// Changes since the cursor of a [`SyncRequest`].
#[derive(Debug, Deserialize)]
pub struct SyncResponse {
    /// Cursor for the next request.
    pub cursor: SyncCursor,
    /// [Version](OwnerTokens::version) of the owner's tokens.
    pub token_version: u64,
    /// Their hashes, if they may have changed.
    pub token_hashes: Option<Vec<String>>,
    /// Changed accounts, in the order of their changes.
    pub accounts: Vec<AccountRow>,
    /// Changed leases and totals.
    pub updates: Vec<QuotaUpdate>,
}

/// An account as the database returns it: name, id and record.
#[derive(Debug)]
pub struct AccountRow(pub AccountUpdate);

impl<'de> Deserialize<'de> for AccountRow {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let (name, id, record) = <(String, Digest, Option<String>)>::deserialize(deserializer)?;
        let account = record.as_deref().map(parse_account).transpose().map_err(D::Error::custom)?;
        Ok(Self(AccountUpdate { name, id, account }))
    }
}

/// Parses an account's record. An account with a limit from a later release is suspended on this replica, which cannot
/// enforce it.
fn parse_account(record: &str) -> serde_json::Result<Account> {
    Account::from_json(record.as_bytes()).or_else(|_| {
        let mut record: Value = serde_json::from_str(record)?;
        let Some(fields) = record.as_object_mut() else { return serde_json::from_value(record) };
        let member = fields.get("terms").map(|limits| limits["member"].clone());
        fields.insert("terms".into(), json!({ "member": member, "tokens_per_day": 0 }));
        // The database rejects a write with this version, which would discard the unknown limit.
        fields.insert("version".into(), json!(Account::READ_ONLY_VERSION));
        let keys = fields.get_mut("keys").and_then(Value::as_array_mut).into_iter().flatten();
        keys.filter_map(|key| key.get_mut("limits")).for_each(|limits| *limits = json!({}));
        let mut account: Account = serde_json::from_value(record)?;
        account.suspend_keys();
        Ok(account)
    })
}

/// Periodic request that copies a replica's new usage and envelopes to the database.
#[derive(Debug, Default, Serialize)]
pub struct UploadRequest {
    /// Id of the replica.
    pub replica: String,
    /// Id of the latest erasure that the replica had applied before it read `segment`.
    pub last_erasure: u64,
    /// The replica's daily totals that have changed.
    pub usage: Vec<LedgerEntry>,
    /// Replica whose totals these are, if this one has inherited them from a copied data directory.
    pub usage_replica: Option<String>,
    /// Whether the replica has compacted its store, so that no free page still holds text erased up to `last_erasure`.
    pub is_compacted: bool,
    /// Day up to which usage is uploaded after this request; `None` keeps the stored day.
    pub usage_day: Option<u32>,
    /// New part of the transparency log. Ignored while an erasure is pending.
    pub segment: Option<LogSegmentUpload>,
    /// Whether the replica had nothing more to upload.
    pub is_complete: bool,
    /// Records of requests. The running ones replace those of the last upload.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub records: Option<RequestRows>,
}

/// Records of inference requests.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct RequestRows {
    /// Those that have not ended.
    pub running: Vec<RequestRow>,
    /// The others.
    pub ended: Vec<RequestRow>,
}

/// Row of the `requests` table.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RequestRow {
    /// End of the request in Unix microseconds, unique for its replica; 0 while it runs.
    pub sequence: u64,
    /// Storage id of its account.
    pub owner: String,
    /// The record as JSON text, because `jsonb` rejects NUL characters.
    pub record: String,
}

/// Order to all live replicas about their requests.
#[derive(Debug, Serialize, Deserialize)]
pub struct Order {
    /// Storage id of the account that gives it; `None` for the node's owner.
    pub caller: Option<String>,
    /// Id of the requests or the conversation.
    pub id: String,
    /// The action.
    pub action: OrderAction,
}

/// Action of an [`Order`].
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OrderAction {
    /// Cancel the running requests of the account with this name.
    Cancel(String),
    /// Stop, resume or limit the conversation, as this body of the HTTP request says.
    ChangeConversation(serde_json::Value),
}

/// Part of a resumable response.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct StreamPart {
    /// Random id, which differs between responses with the same name.
    pub recording: String,
    /// Status and headers, once they are known.
    pub head: Option<String>,
    /// Id of the answer's envelope, by which it is erased.
    pub envelope: Option<String>,
    /// Position of `bytes` in the body.
    pub start: usize,
    /// Part of the body.
    #[serde(skip)]
    pub bytes: Vec<u8>,
    /// Whether nothing more will be added.
    pub is_ended: bool,
}

/// Consecutive entries of a transparency log, with what is needed to prove their inclusion.
#[derive(Debug, Serialize)]
pub struct LogSegmentUpload {
    /// Index of the first entry; must equal the size of the archived log.
    pub start: u64,
    /// Size of the log after this segment.
    pub end: u64,
    /// Signed checkpoint of size `end` (C2SP signed note).
    pub checkpoint: String,
    /// Envelopes of the entries.
    pub envelopes: Vec<EnvelopeRow>,
    /// Merkle tiles that the entries have changed.
    pub tiles: Vec<TileRow>,
    /// All signing keys of the replica.
    pub keys: Vec<SigningKeyRow>,
}

/// State of a replica's archive after an [`UploadRequest`].
#[derive(Debug, Deserialize)]
pub struct UploadResponse {
    /// Number of archived log entries.
    pub size: u64,
    /// Signed checkpoint of that size; `None` before the first segment.
    pub checkpoint: Option<String>,
    /// Day up to which usage was uploaded; 0 if none was.
    pub usage_day: u32,
    /// Oldest erasure that the replica has yet to apply.
    pub erasure: Option<PendingErasure>,
    /// Orders since the last upload with records.
    #[serde(default)]
    pub orders: Vec<Order>,
}

/// An erasure that a replica must apply to its own store.
#[derive(Debug, Deserialize)]
pub struct PendingErasure {
    /// Id, which increases with each erasure.
    pub id: u64,
    /// The request.
    #[serde(flatten)]
    pub erasure: Erasure,
    /// Time since the erasure was requested, in milliseconds. Unlike a timestamp, it needs no synchronized clocks.
    pub age_ms: i64,
}

/// A request to erase, which replicas remember in case the database loses it.
#[derive(Debug, Serialize, Deserialize)]
pub struct Erasure {
    /// Time of the request by the database's clock, in Unix microseconds. It is unique, and stays when it is written back.
    pub requested_us: u64,
    /// Envelopes to erase.
    pub selection: ErasureSelection,
}

/// Changes that a replica knows and the database may have lost. The default changes nothing.
#[derive(Debug, Default, Serialize)]
pub struct WriteBackRequest {
    /// Id of the replica's cluster. The database of another is left as it is.
    pub cluster: String,
    /// Tokens, which replace those of a lower version.
    pub tokens: OwnerTokens,
    /// Accounts to replace.
    pub accounts: Vec<AccountWriteBack>,
    /// Erasures to repeat if the database has no record of them.
    pub erasures: Vec<Erasure>,
    /// Deletions to repeat if the database has an earlier version of the item.
    pub deletions: Vec<Deletion>,
    /// Writes of the last day to repeat if the database has an earlier version of the item, or none.
    pub secrets: Vec<SecretsWrite>,
}

/// Replacement for an account in the database.
#[derive(Debug, Serialize)]
pub struct AccountWriteBack {
    /// The account as it should be.
    pub account: ApiKeyRow,
    /// Version that it replaces. Any other is left as it is.
    pub stored_version: u64,
}

/// Stored form of [`EnvelopesToErase`], or of the removal of an account.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ErasureSelection {
    /// Envelopes with these ids.
    Ids(Vec<Bytea<[u8; 16]>>),
    /// Answers for this account.
    Account(String),
    /// All envelopes.
    All,
    /// Answers, documents and preferences of this account. Untagged, so that SQL reads its `account` as that of
    /// [`Self::Account`]. A replica of an earlier release cannot parse it, and so stays pending until it is upgraded.
    #[serde(untagged)]
    RemovedAccount(RemovedAccount),
}

impl From<EnvelopesToErase> for ErasureSelection {
    fn from(selection: EnvelopesToErase) -> Self {
        match selection {
            EnvelopesToErase::Ids(ids) => Self::Ids(ids.iter().map(|id| Bytea(id.0)).collect()),
            EnvelopesToErase::Owner(account) => Self::Account(replace_nul(&account)),
            EnvelopesToErase::All => Self::All,
        }
    }
}

impl From<ErasureSelection> for EnvelopesToErase {
    fn from(selection: ErasureSelection) -> Self {
        match selection {
            ErasureSelection::Ids(ids) => {
                Self::Ids(ids.iter().map(|id| EnvelopeId(id.0)).collect())
            }
            ErasureSelection::Account(account) => Self::Owner(account),
            ErasureSelection::All => Self::All,
            ErasureSelection::RemovedAccount(removed) => Self::Owner(removed.account),
        }
    }
}

/// Replaces NUL characters, which PostgreSQL's text cannot hold.
pub(crate) fn replace_nul(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

/// Row of the `envelopes` table; see [`StoredEnvelope`].
#[derive(Debug, Serialize, Deserialize)]
pub struct EnvelopeRow {
    id: Bytea<[u8; 16]>,
    index: u64,
    at_ms: i64,
    stored_ms: i64,
    head: Bytea<[u8; EnvelopeSummary::BYTES]>,
    owner: Option<String>,
    conversation: Option<String>,
    salt: Option<Bytea<[u8; 16]>>,
    body: Option<Bytea<Vec<u8>>>,
}

impl From<StoredEnvelope> for EnvelopeRow {
    fn from(envelope: StoredEnvelope) -> Self {
        let StoredEnvelope { index, summary, stored_ms, owner, conversation, salt, compressed } =
            envelope;
        Self {
            id: Bytea(summary.id.0),
            index,
            at_ms: summary.at_ms,
            stored_ms,
            head: Bytea(summary.to_bytes()),
            owner,
            conversation,
            salt: salt.map(|it| Bytea(it.0)),
            body: compressed.map(Bytea),
        }
    }
}

impl From<EnvelopeRow> for StoredEnvelope {
    fn from(row: EnvelopeRow) -> Self {
        Self {
            index: row.index,
            summary: EnvelopeSummary::from_bytes(EnvelopeId(row.id.0), &row.head.0),
            stored_ms: row.stored_ms,
            owner: row.owner,
            conversation: row.conversation,
            salt: row.salt.map(|it| Salt(it.0)),
            compressed: row.body.map(|it| it.0),
        }
    }
}

/// Row of the `tiles` table: up to 256 adjacent hashes of a Merkle tree.
#[derive(Debug, Serialize, Deserialize)]
pub struct TileRow {
    pub(crate) level: u8,
    pub(crate) index: u64,
    pub(crate) hashes: Bytea<Vec<u8>>,
}

impl From<(Tile, Vec<Hash>)> for TileRow {
    fn from((tile, hashes): (Tile, Vec<Hash>)) -> Self {
        Self { level: tile.level, index: tile.index, hashes: Bytea(hashes.concat()) }
    }
}

/// Row of the `signing_keys` table.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SigningKeyRow {
    /// Ed25519 public key.
    pub public_key: PublicKey,
    /// Whether the replica signs with this key now.
    pub is_active: bool,
    /// Signed record of the rotation that retired the key.
    pub rotation: Option<Value>,
}

impl From<IdentityInfo> for SigningKeyRow {
    fn from(IdentityInfo { public_key, is_active, rotation, .. }: IdentityInfo) -> Self {
        Self { public_key, is_active, rotation: rotation.map(|it| it.to_json()) }
    }
}

impl From<SigningKeyRow> for IdentityInfo {
    fn from(SigningKeyRow { public_key, is_active, rotation }: SigningKeyRow) -> Self {
        let rotation = rotation.and_then(|it| KeyRotation::from_json(&it).ok()).map(Arc::new);
        Self { node_id: public_key.node_id(), public_key, label: None, is_active, rotation }
    }
}

/// A replica that has ever joined the cluster.
#[derive(Debug, Deserialize)]
pub struct ReplicaRow {
    /// Id of the replica's transparency log, in hex.
    pub log: String,
    /// Host name at the replica's latest start.
    pub name: String,
    /// Liveness of the replica.
    pub state: ReplicaState,
    /// Number of archived log entries.
    pub log_size: u64,
    /// Whether the replica's own disk may still hold erased answers.
    pub has_pending_erasure: bool,
    /// Current and earlier signing keys.
    pub keys: Vec<SigningKeyRow>,
}

/// Retention limits to apply to the database.
#[derive(Debug, Serialize)]
pub struct PruneRequest<'a> {
    /// Id of the requesting replica.
    pub replica: &'a str,
    /// The replica's clock, in Unix milliseconds.
    pub now_ms: i64,
    /// Retention of usage totals, in days.
    pub usage_days: u32,
    /// Retention of the records of requests, in days.
    pub request_days: u64,
    /// Maximum number of those records.
    pub requests_max: u64,
    /// Maximum age of conversations and of any replica's envelopes, in milliseconds.
    pub age_ms_max: Option<i64>,
    /// Time before which the replica has pruned its own envelopes, in Unix milliseconds.
    pub pruned_until_ms: Option<i64>,
}
