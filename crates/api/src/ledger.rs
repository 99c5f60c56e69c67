//! API keys and usage: `/api/v1/keys`, `/api/v1/usage` and `/api/v1/pool/balance`.

use bizra_domain::ledger::{ApiKeyLimits, UsageCounters, UsageReceipt};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

/// Status of an API key, without its secret.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = KeyStatus)]
pub struct ApiKeyStatus {
    /// Name chosen by the node's owner.
    pub name: String,
    /// Limits and permissions of the key.
    #[serde(deserialize_with = "deserialize_limits_ignoring_unknown")]
    pub limits: ApiKeyLimits,
    /// Whether the key has expired.
    pub expired: bool,
    /// Whether the key was restored from a backup and is disabled until the owner runs `bizra keys confirm`.
    pub suspended: bool,
    /// Tokens used since midnight UTC.
    pub tokens_today: u64,
    /// Tokens reserved by the key's running requests.
    pub tokens_reserved: u64,
}

/// A newly created API key, with its secret.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct CreatedApiKey {
    /// Secret that clients send as their API key. The node does not store it. Null if the key only sets the limits of a
    /// federation peer, which needs no secret.
    #[schema(required)]
    pub secret: Option<String>,
    /// Status of the key.
    pub key: ApiKeyStatus,
}

impl std::fmt::Debug for CreatedApiKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.key.fmt(f)
    }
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
    /// True if the usage ledger's debits and credits sum to zero. False indicates a damaged database.
    pub balanced: bool,
}

/// Token usage of the calling API key.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "usage": [], "daily": [] })))]
pub struct KeyUsageReport {
    /// Token usage, with one row per combination of machine and model.
    pub usage: Vec<UsageReportRow>,
    /// Totals of each day that has usage, newest first.
    pub daily: Vec<DailyUsage>,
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
    /// Account: `owner` for requests without a key, `key:NAME`, `agent:NAME`, or `member:` followed by a federation
    /// member.
    pub account: String,
    /// Machine that served the requests: `local`, or `member:` followed by a federation member.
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

/// The API keys of a node.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = KeyList, examples(json!({ "keys": [] })))]
pub struct ApiKeyList {
    /// API keys, at most 4,096.
    pub keys: Vec<ApiKeyStatus>,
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
