//! Accounts, API keys and usage: `/api/v1/keys`, `/api/v1/session`, `/api/v1/sign-in`, `/api/v1/usage` and
//! `/api/v1/pool/balance`.

use bizra_domain::ledger::{ApiKeyLimits, BudgetStatus, UsageCounters, UsageReceipt};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

/// Status of an account and its API keys, without their secrets.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = KeyStatus)]
pub struct ApiKeyStatus {
    /// Name chosen by the node's owner.
    pub name: String,
    /// Limits and permissions that all keys of the account share.
    #[serde(deserialize_with = "deserialize_limits_ignoring_unknown")]
    pub limits: ApiKeyLimits,
    /// Whether the account has expired.
    pub expired: bool,
    /// Whether a key was restored from a backup and is disabled until the owner runs `bizra keys confirm`.
    pub suspended: bool,
    /// Tokens used since midnight UTC.
    pub tokens_today: u64,
    /// Tokens reserved by the account's running requests.
    pub tokens_reserved: u64,
    /// Keys of the account, at most 32; empty if all are revoked.
    #[serde(default)]
    pub keys: Vec<LabeledKeyStatus>,
    /// After a revocation, the replicas that have not confirmed it. They accept the key until they reach the database or their
    /// grace period ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_replicas: Vec<String>,
}

/// Status of one key of an account.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct LabeledKeyStatus {
    /// Name of the key within its account; the first is `default`.
    pub label: String,
    /// Limits that apply in addition to those of the account.
    #[serde(deserialize_with = "deserialize_limits_ignoring_unknown")]
    pub limits: ApiKeyLimits,
    /// Whether the key or its invitation has expired.
    pub expired: bool,
    /// Whether the key was restored from a backup and is disabled until the owner runs `bizra keys confirm`.
    pub suspended: bool,
    /// Whether the key is an invitation that nobody has accepted yet.
    pub invited: bool,
    /// Tokens that this key has used since midnight UTC.
    pub tokens_today: u64,
}

/// The caller, as the node sees it.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct Session {
    /// Kind of caller.
    pub role: SessionRole,
    /// Account of the caller's API key.
    #[schema(required)]
    pub account: Option<ApiKeyStatus>,
    /// Label of the caller's API key.
    #[schema(required)]
    pub key: Option<String>,
    /// Whether the caller may manage keys: the owner all, and an API key without limits of its own those of its account.
    pub may_manage_keys: bool,
}

/// Kind of caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SessionRole {
    /// Has the node's token.
    Owner,
    /// Has an API key, or calls from a network that is mapped to one.
    Account,
    /// Calls from the node's machine without credentials, while the node has no accounts.
    Guest,
}

/// Request for a one-time sign-in link.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "url": "https://ai.example.com/" })))]
pub struct SignInLinkRequest {
    /// Address of the web UI, as the recipient reaches it: `http` or `https`, without a fragment.
    #[schema(max_length = 512)]
    pub url: String,
}

/// A link that signs its first user in to the web UI.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct SignInLink {
    /// The requested URL, followed by `#sign-in=CODE`.
    pub link: String,
    /// Expiry time (RFC 3339).
    #[schema(format = DateTime)]
    pub expires: String,
    /// The link as a QR code: rows of modules, `1` for dark and `0` for light, without the quiet zone.
    pub qr: Vec<String>,
    /// Whether this created the node's first account, which ends access without a key.
    pub is_first_account: bool,
}

/// Request to exchange the code of a sign-in link.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "code": "bizra-link-00" })))]
pub struct SignInRequest {
    /// The part of the link after `#sign-in=`.
    pub code: String,
}

/// Credential that the code of a sign-in link was exchanged for.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct SignInResponse {
    /// An API key, or the node's token if the link was the owner's.
    pub secret: String,
}

/// Implements `Debug` without the fields, which hold a secret.
macro_rules! opaque_debug {
    ($($name:ident),*) => {$(
        impl std::fmt::Debug for $name {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.debug_struct(stringify!($name)).finish_non_exhaustive()
            }
        }
    )*};
}

opaque_debug!(CreatedApiKey, SignInLink, SignInRequest, SignInResponse);

/// An account with the secret of its new or rotated key.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct CreatedApiKey {
    /// Secret that clients send as their API key. The node does not store it. Null if the key only sets the limits of a
    /// federation peer, which needs no secret.
    #[schema(required)]
    pub secret: Option<String>,
    /// Status of the account.
    pub key: ApiKeyStatus,
    /// Whether this created the node's first account, which ends access without a key.
    #[serde(default)]
    pub is_first_account: bool,
}

/// Token usage by account, machine and model.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "usage": [], "daily": [], "balanced": true })))]
pub struct UsageReport {
    /// Token usage, with one row per combination of account, machine and model.
    pub usage: Vec<UsageReportRow>,
    /// Totals of each day that has usage, newest first.
    #[serde(default)]
    pub daily: Vec<DailyUsage>,
    /// Budgets in money, with their use in the current day or month.
    #[serde(default)]
    pub budgets: Vec<BudgetStatus>,
    /// True if the usage ledger's debits and credits sum to zero. False indicates a damaged database.
    pub balanced: bool,
}

/// Token usage of the caller's account.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "usage": [], "daily": [] })))]
pub struct KeyUsageReport {
    /// Token usage, with one row per combination of key, machine and model.
    pub usage: Vec<UsageReportRow>,
    /// Totals of each day that has usage, newest first.
    pub daily: Vec<DailyUsage>,
    /// Budgets in money, with their use in the current day or month.
    #[serde(default)]
    pub budgets: Vec<BudgetStatus>,
}

/// Usage on one UTC day.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DailyUsage {
    /// Number of days before today; 0 is today.
    pub days_ago: u32,
    /// Usage totals.
    #[serde(flatten)]
    pub usage: UsageCounters,
}

/// Usage of one model on one machine by one account.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = UsageLine)]
pub struct UsageReportRow {
    /// Account: `owner` for requests without a key, `key:NAME`, `key:NAME/LABEL` for a further key of that
    /// account, `agent:NAME`, or `member:` followed by a federation member.
    pub account: String,
    /// Machine that served the requests: `local`, `provider:NAME`, or `member:` followed by a federation member.
    pub machine: String,
    /// The model that answered.
    pub model: String,
    /// Usage totals.
    #[serde(flatten)]
    pub usage: UsageCounters,
}

/// Number of LLM tokens that this node and one other federation member have each processed for the other.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct MemberBalance {
    /// Name of the member's machine, chosen by that machine's owner.
    pub name: String,
    /// Node id of the member, in hex.
    pub node_id: String,
    /// Tokens that the peer served to this node, according to usage receipts signed by both nodes.
    pub tokens_served_by_member: u64,
    /// Tokens that this node served to the peer, according to usage receipts signed by both nodes.
    pub tokens_served_to_member: u64,
    /// Tokens that this node generated for the peer and that are not in a signed usage receipt yet, because the answers
    /// were very recent or were interrupted.
    pub unsigned: u64,
    /// Usage receipts: the token totals that both nodes have signed.
    #[schema(value_type = Vec<Object>)]
    pub receipts: Vec<UsageReceipt>,
}

/// The accounts of a node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = KeyList, examples(json!({ "keys": [] })))]
pub struct ApiKeyList {
    /// Accounts with their keys, by name.
    pub keys: Vec<ApiKeyStatus>,
    /// Value of `from` for the next page; omitted on the last one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub next: Option<String>,
}

/// Tokens of inference that this node and each other federation member have served for each other.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PoolBalance, examples(json!({ "members": [] })))]
pub struct MemberUsageBalances {
    /// Tokens served to and received from each other member.
    pub members: Vec<MemberBalance>,
}

/// Deserializes an API key's limits, ignoring fields that this version does not know. Use it only for responses: in a
/// request, an unknown limit must be an error, since the node would not enforce it.
fn deserialize_limits_ignoring_unknown<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<ApiKeyLimits, D::Error> {
    let mut limits = Map::<String, Value>::deserialize(deserializer)?;
    limits.retain(|name, value| ApiKeyLimits::deserialize(json!({ name: value })).is_ok());
    ApiKeyLimits::deserialize(Value::Object(limits)).map_err(serde::de::Error::custom)
}
