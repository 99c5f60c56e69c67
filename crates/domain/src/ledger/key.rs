//! API keys with their model allowlists and quotas. Only the digest of a key is stored.

use bizra_proof::digest::Digest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::member_account_name;
use crate::gossip::roster::{is_peer_id_or_node_id, public_key_from_peer_id};
use crate::name::is_ascii_identifier;

/// Prefix of every API key, which distinguishes a real key from the dummy value that clients send when no key is
/// needed.
pub const KEY_PREFIX: &str = "bizra-key-";
/// Maximum number of API keys per node.
pub const KEYS_MAX: usize = 4096;

/// Name of the usage ledger account of the API key with this name.
pub fn ledger_account_name(name: &str) -> String {
    format!("key:{name}")
}

/// Limits of an API key. An omitted field means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "tokens_per_day": 100_000, "requests_per_minute": 60 })))]
pub struct ApiKeyLimits {
    /// Allowed models; the first is the default for requests that name none.
    #[serde(default)]
    #[schema(max_items = 64)]
    pub models: Vec<String>,
    /// Daily budget of prompt and completion tokens, reset at midnight UTC.
    #[schema(maximum = 1_000_000_000_000_u64)]
    pub tokens_per_day: Option<u64>,
    /// Rate limit in requests per minute, which is also the burst size.
    #[schema(minimum = 1, maximum = 1_000_000)]
    pub requests_per_minute: Option<u32>,
    /// Expiry time (RFC 3339).
    #[schema(format = DateTime)]
    pub expires: Option<String>,
    /// Model that serves requests once the daily budget is exhausted, instead of a rejection.
    pub fallback_model: Option<String>,
    /// Scheduling weight in the backend queue, 1 to 10; the default is 1. Weight 3 gets about three times the time of
    /// weight 1.
    #[schema(minimum = 1, maximum = 10)]
    pub priority: Option<u8>,
    /// Peer ids or node ids of the federation members that may serve this API key's requests; null means every member
    /// that the node allows.
    #[schema(max_items = 64)]
    pub allowed_members: Option<Vec<String>>,
    /// Whether the key's requests must never go to an external backend, such as a cloud provider; they fail instead.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub never_external: bool,
    /// Whether this key's stored documents (RAG) and preferences are added to its chat requests, unless a request sets
    /// `memory` to false.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub memory: bool,
    /// Whether the key's preferences are added to the system prompt of every chat request.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub preferences: bool,
    /// Peer id of a federation member. If set, the limits apply to that member's prompts and the key cannot
    /// authenticate.
    pub member: Option<String>,
}

impl ApiKeyLimits {
    /// Whether the key has expired.
    pub fn is_expired(&self, now_ms: i64) -> bool {
        self.expires_ms().is_some_and(|end_ms| end_ms <= now_ms)
    }

    fn expires_ms(&self) -> Option<i64> {
        Some(self.expires.as_ref()?.parse::<jiff::Timestamp>().ok()?.as_millisecond())
    }

    /// Names of the models that this API key may use, including its fallback model, exactly as configured; `None` means
    /// all.
    pub fn allowed_models(&self) -> Option<Vec<String>> {
        let Self { models, fallback_model, .. } = self;
        (!models.is_empty()).then(|| models.iter().chain(fallback_model).cloned().collect())
    }
}

/// Error from managing an API key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiKeyManagementError {
    /// A field has an invalid value: the field name and the rule.
    #[error("{0} {1}")]
    Invalid(&'static str, &'static str),
    /// A key already exists for this name or member.
    #[error("an API key for this name or member already exists: {0}; change or revoke it")]
    Exists(String),
    /// No key has this name.
    #[error("API key not found; to list the keys, run: bizra keys")]
    Unknown,
    /// The node already has [`KEYS_MAX`] keys.
    #[error("this node has reached its limit of {KEYS_MAX} API keys; revoke one")]
    Full,
}

/// Stored form of an API key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredApiKey {
    /// Key name, chosen by the owner. A new key with a revoked key's name inherits its usage history.
    pub name: String,
    /// Digest of the API key's secret. The secret is too long to be recovered from it by brute force.
    pub digest: Digest,
    /// Limits of the key.
    #[serde(rename = "terms")]
    pub limits: ApiKeyLimits,
    /// Whether the key was restored from a backup and awaits confirmation: it may have been revoked since.
    #[serde(default)]
    pub is_suspended: bool,
}

impl StoredApiKey {
    /// Usage ledger account that this API key's requests are charged to.
    pub fn ledger_account(&self) -> String {
        let member = self.limits.member.as_deref().and_then(public_key_from_peer_id);
        member.map_or_else(
            || ledger_account_name(&self.name),
            |key| member_account_name(key.node_id()),
        )
    }

    pub(super) fn validate(&self) -> Result<(), ApiKeyManagementError> {
        let limits = &self.limits;
        let is_model = |name: &String| (1..=256).contains(&name.len()) && name != "auto";
        let rules = [
            (
                is_ascii_identifier(&self.name, b"_-", 64),
                "name",
                "must have 1 to 64 characters from: letters, digits, _ -",
            ),
            (
                limits.models.len() <= 64 && limits.models.iter().all(is_model),
                "models",
                "must be at most 64 model names other than auto",
            ),
            (
                limits.fallback_model.iter().all(is_model),
                "fallback_model",
                "must be a model name other than auto",
            ),
            (
                limits.tokens_per_day <= Some(1_000_000_000_000),
                "tokens_per_day",
                "must be at most 1000000000000",
            ),
            (
                limits.requests_per_minute.is_none_or(|it| (1..=1_000_000).contains(&it)),
                "requests_per_minute",
                "must be 1 to 1000000",
            ),
            (
                limits.priority.is_none_or(|it| (1..=10).contains(&it)),
                "priority",
                "must be 1 to 10",
            ),
            (
                limits.expires.is_some() == limits.expires_ms().is_some(),
                "expires",
                "must be a time such as 2027-01-31T12:00:00Z",
            ),
            (
                limits
                    .allowed_members
                    .iter()
                    .all(|ids| ids.len() <= 64 && ids.iter().all(|it| is_peer_id_or_node_id(it))),
                "allowed_members",
                "must be at most 64 peer ids or full node ids",
            ),
            (
                limits
                    .member
                    .iter()
                    .all(|it| it.len() < 64 && public_key_from_peer_id(it).is_some()),
                "member",
                "must be a peer id",
            ),
        ];
        let violation = rules.into_iter().find(|(is_valid, ..)| !is_valid);
        violation
            .map_or(Ok(()), |(_, field, rule)| Err(ApiKeyManagementError::Invalid(field, rule)))
    }
}
