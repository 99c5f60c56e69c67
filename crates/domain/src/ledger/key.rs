//! API keys, their names, and the limits that keys and accounts can have. Only the digest of a key is stored.

use std::fmt;
use std::net::IpAddr;

use bizra_proof::digest::Digest;
use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};
use utoipa::ToSchema;

use super::Usd;
use crate::gossip::roster::{is_peer_id_or_node_id, public_key_from_peer_id};
use crate::name::is_ascii_identifier;
use crate::request_record::repetition::LoopPolicy;

/// Prefix of every API key, which distinguishes a real key from the dummy value that clients send when no key is
/// needed.
pub const KEY_PREFIX: &str = "bizra-key-";
/// Prefix of the code in an invitation to an account.
pub const INVITATION_PREFIX: &str = "bizra-link-";
/// Maximum number of API keys per account.
pub const KEYS_PER_ACCOUNT_MAX: usize = 32;
/// Label of the key that is created together with an account.
pub const DEFAULT_LABEL: &str = "default";

/// Name in the usage ledger of the account with this name.
pub fn ledger_account_name(name: &str) -> String {
    format!("key:{name}")
}

/// Name of an account, such as `alice`, or of one of its keys, such as `alice:phone`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyName {
    /// Name of the account.
    pub account: String,
    /// Label of the key; `None` names the account as a whole.
    pub label: Option<String>,
}

impl KeyName {
    /// Parses `ACCOUNT` or `ACCOUNT:LABEL`.
    ///
    /// # Errors
    /// [`ApiKeyManagementError::Invalid`], unless each part has 1 to 64 letters, digits, `_` and `-`.
    pub fn parse(text: &str) -> Result<Self, ApiKeyManagementError> {
        if !text.splitn(2, ':').all(|part| is_ascii_identifier(part, b"_-", 64)) {
            return Err(ApiKeyManagementError::Invalid(
                "name",
                "must be ACCOUNT or ACCOUNT:LABEL, each with 1 to 64 characters from: letters, digits, _ -",
            ));
        }
        Ok(match text.split_once(':') {
            Some((account, label)) => Self { account: account.into(), label: Some(label.into()) },
            None => Self { account: text.into(), label: None },
        })
    }
}

impl fmt::Display for KeyName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.account)?;
        self.label.iter().try_for_each(|label| write!(f, ":{label}"))
    }
}

/// Limits of an account, or the narrower ones of one of its keys. An omitted field means no limit.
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
    /// Daily budget for cloud providers, in US dollars, reset at midnight UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<f64>, minimum = 0, maximum = 1_000_000)]
    pub usd_per_day: Option<Usd>,
    /// Budget for cloud providers per calendar month (UTC), in US dollars.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<f64>, minimum = 0, maximum = 1_000_000)]
    pub usd_per_month: Option<Usd>,
    /// Prompt and completion tokens after which a conversation gets no further turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(maximum = 1_000_000_000_000_u64)]
    pub tokens_per_conversation: Option<u64>,
    /// Cost at cloud providers, in US dollars, after which a conversation gets no further turn.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<f64>, minimum = 0, maximum = 1_000_000)]
    pub usd_per_conversation: Option<Usd>,
    /// Reaction to a conversation that is stuck; the default is `requests.on_loop`. A key can only make it stricter.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub on_loop: Option<LoopPolicy>,
    /// Rate limit in requests per minute, which is also the burst size.
    #[schema(minimum = 1, maximum = 1_000_000)]
    pub requests_per_minute: Option<u32>,
    /// Expiry time (RFC 3339).
    #[schema(format = DateTime)]
    pub expires: Option<String>,
    /// Model that serves requests once `tokens_per_day` is exhausted, instead of a rejection.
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
    /// Addresses or networks, such as `192.168.1.0/24`, whose callers use this key without sending it. Only on keys,
    /// and only the node's owner can set it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schema(max_items = 16)]
    pub networks: Vec<String>,
}

fn parse_network(text: &str) -> Option<IpNet> {
    let network = text.parse().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.ok().map(|it: IpNet| it.trunc())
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

    pub(super) fn parsed_networks(&self) -> impl Iterator<Item = IpNet> {
        self.networks.iter().filter_map(|text| parse_network(text))
    }

    /// Returns these limits with the fields of `patch` replaced; null resets a field (RFC 7396).
    pub(super) fn merged(&self, patch: &Map<String, Value>) -> Result<Self, ApiKeyManagementError> {
        let mut fields = json!(self).as_object().cloned().unwrap_or_default();
        fields.extend(patch.clone());
        fields.retain(|_, value| !value.is_null());
        Self::deserialize(Value::Object(fields)).map_err(|_| {
            ApiKeyManagementError::Invalid("limits", "has an unknown field or an invalid value")
        })
    }

    pub(super) fn validate(&self) -> Result<(), ApiKeyManagementError> {
        let is_model = |name: &String| (1..=256).contains(&name.len()) && name != "auto";
        let rules = [
            (
                self.models.len() <= 64 && self.models.iter().all(is_model),
                "models",
                "must be at most 64 model names other than auto",
            ),
            (
                self.fallback_model.iter().all(is_model),
                "fallback_model",
                "must be a model name other than auto",
            ),
            (
                self.tokens_per_day <= Some(1_000_000_000_000),
                "tokens_per_day",
                "must be at most 1000000000000",
            ),
            (
                self.tokens_per_conversation <= Some(1_000_000_000_000),
                "tokens_per_conversation",
                "must be at most 1000000000000",
            ),
            (
                self.requests_per_minute.is_none_or(|it| (1..=1_000_000).contains(&it)),
                "requests_per_minute",
                "must be 1 to 1000000",
            ),
            (self.priority.is_none_or(|it| (1..=10).contains(&it)), "priority", "must be 1 to 10"),
            (
                self.expires.is_some() == self.expires_ms().is_some(),
                "expires",
                "must be a time such as 2027-01-31T12:00:00Z",
            ),
            (
                self.allowed_members
                    .iter()
                    .all(|ids| ids.len() <= 64 && ids.iter().all(|it| is_peer_id_or_node_id(it))),
                "allowed_members",
                "must be at most 64 peer ids or full node ids",
            ),
            (
                self.member.iter().all(|it| it.len() < 64 && public_key_from_peer_id(it).is_some()),
                "member",
                "must be a peer id",
            ),
            (
                self.networks.len() <= 16 && self.parsed_networks().count() == self.networks.len(),
                "networks",
                "must be at most 16 addresses or networks, such as 192.168.1.0/24",
            ),
        ];
        let violation = rules.into_iter().find(|(is_valid, ..)| !is_valid);
        violation
            .map_or(Ok(()), |(_, field, rule)| Err(ApiKeyManagementError::Invalid(field, rule)))
    }
}

/// Error from managing an API key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiKeyManagementError {
    /// A field has an invalid value: the field name and the rule.
    #[error("{0} {1}")]
    Invalid(&'static str, &'static str),
    /// A key already exists for this name, member or network.
    #[error(
        "an API key for this name, member or network already exists: {0}; rotate, change or revoke it, or add another key as NAME:LABEL"
    )]
    Exists(String),
    /// No key has this name.
    #[error("API key not found; to list the keys, run: bizra keys")]
    Unknown,
    /// The account already has [`KEYS_PER_ACCOUNT_MAX`] keys.
    #[error("the limit of {KEYS_PER_ACCOUNT_MAX} API keys per account is reached; revoke a key")]
    Full,
    /// The caller may not make this change.
    #[error(
        "this operation requires the node's token: an API key can only manage the keys of its own account (ACCOUNT:LABEL), and only if it has no limits of its own"
    )]
    Forbidden,
    /// Another replica changed the account at the same time.
    #[error("the account was changed on another replica at the same time; retry")]
    Conflict,
}

/// One credential of an [`Account`](super::Account). It owns no data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKey {
    /// Name of the key within its account, such as `phone`.
    pub label: String,
    /// Digest of the secret. The secret is too long to be recovered from it by brute force.
    pub digest: Digest,
    /// Limits that apply in addition to those of the account.
    pub limits: ApiKeyLimits,
    /// Whether the key was restored from a backup and awaits confirmation: it may have been revoked since.
    pub is_suspended: bool,
    /// If set, the secret is the code of an invitation, which cannot authenticate, but can be exchanged once for a
    /// real secret until this time, in Unix milliseconds.
    pub invited_until_ms: Option<i64>,
}

impl ApiKey {
    /// Creates an active key without limits of its own.
    pub fn new(label: &str, digest: Digest) -> Self {
        Self {
            label: label.to_owned(),
            digest,
            limits: ApiKeyLimits::default(),
            is_suspended: false,
            invited_until_ms: None,
        }
    }

    /// Whether the key may manage its account's keys and export its data. A key with limits of its own may not, since
    /// it could give itself a key without them.
    pub fn may_manage_account(&self) -> bool {
        self.limits == ApiKeyLimits::default()
    }

    /// Whether this is an invitation that can be redeemed.
    pub fn is_open_invitation(&self, now_ms: i64) -> bool {
        !self.is_suspended && self.invited_until_ms.is_some_and(|end| now_ms < end)
    }

    /// Whether the key or its invitation has expired.
    pub fn is_expired(&self, now_ms: i64) -> bool {
        self.limits.is_expired(now_ms) || self.invited_until_ms.is_some_and(|end| end <= now_ms)
    }
}
