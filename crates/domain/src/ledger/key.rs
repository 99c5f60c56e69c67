//! API keys: who may ask which models for how much. Only the digest of a key is kept.

use bizra_proof::digest::Digest;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::member_account;
use crate::gossip::roster::{is_member_id, transport_key};
use crate::name::is_plain;

/// Before every key, so that it is never taken for the placeholder that clients send where none is needed.
pub const KEY_PREFIX: &str = "bizra-key-";
/// Keys of one node.
pub const KEYS_MAX: usize = 4096;

/// The account of the key with this name.
pub fn key_account(name: &str) -> String {
    format!("key:{name}")
}

/// What a key allows. What is left out has no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "tokens_per_day": 100_000, "requests_per_minute": 60 })))]
pub struct KeyTerms {
    /// The models that it may name; the first answers if it names none.
    #[serde(default)]
    #[schema(max_items = 64)]
    pub models: Vec<String>,
    /// Tokens of prompts and answers from one midnight (UTC) to the next.
    #[schema(maximum = 1_000_000_000_000_u64)]
    pub tokens_per_day: Option<u64>,
    /// So many may come at once, and then so many a minute.
    #[schema(minimum = 1, maximum = 1_000_000)]
    pub requests_per_minute: Option<u32>,
    /// When it ends (RFC 3339).
    #[schema(format = DateTime)]
    pub expires: Option<String>,
    /// The model that answers instead of a refusal when the tokens of the day are spent.
    pub fallback_model: Option<String>,
    /// Its weight where requests wait: with 3 it gets about three times the time of one with 1, which all others have.
    #[schema(minimum = 1, maximum = 10)]
    pub priority: Option<u8>,
    /// Peer ids or node ids of the members that may answer its prompts; null is all that the node allows.
    #[schema(max_items = 64)]
    pub allowed_members: Option<Vec<String>>,
    /// Peer id of a member of the federation. The terms then hold for its prompts, and the key opens nothing.
    pub member: Option<String>,
}

impl KeyTerms {
    /// Whether the key has expired.
    pub fn is_expired(&self, now_ms: i64) -> bool {
        self.expires_ms().is_some_and(|end_ms| end_ms <= now_ms)
    }

    fn expires_ms(&self) -> Option<i64> {
        Some(self.expires.as_ref()?.parse::<jiff::Timestamp>().ok()?.as_millisecond())
    }

    /// The models that the key may name, as its owner spelled them; `None` is all.
    pub fn allowed_models(&self) -> Option<Vec<String>> {
        let Self { models, fallback_model, .. } = self;
        (!models.is_empty()).then(|| models.iter().chain(fallback_model).cloned().collect())
    }
}

/// Why keys were not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum KeyError {
    /// The field has a value that it cannot have.
    #[error("{0} {1}")]
    Invalid(&'static str, &'static str),
    /// The name or the member has a key.
    #[error("there is a key for this already: {0}; change or revoke that")]
    Exists(String),
    /// Nobody has this name.
    #[error("there is no such key; bizra keys lists them")]
    Unknown,
    /// There is no room.
    #[error("this node has {KEYS_MAX} keys, which is the most; revoke one")]
    Full,
}

/// A key as the node keeps it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessKey {
    /// What its owner calls it. A new key of an old name goes on with that account.
    pub name: String,
    /// Of the secret, which is too long to be guessed.
    pub digest: Digest,
    /// What it allows.
    pub terms: KeyTerms,
    /// Whether it came from a backup and awaits confirmation: it may have been revoked since.
    #[serde(default)]
    pub is_suspended: bool,
}

impl AccessKey {
    /// The account that it spends from.
    pub fn account(&self) -> String {
        let member = self.terms.member.as_deref().and_then(transport_key);
        member.map_or_else(|| key_account(&self.name), |key| member_account(key.node_id()))
    }

    pub(super) fn check(&self) -> Result<(), KeyError> {
        let terms = &self.terms;
        let is_model = |name: &String| (1..=256).contains(&name.len()) && name != "auto";
        let rules = [
            (is_plain(&self.name, b"_-", 64), "name", "has 1 to 64 of: letters, digits, _ -"),
            (
                terms.models.len() <= 64 && terms.models.iter().all(is_model),
                "models",
                "are at most 64 names of models, not auto",
            ),
            (
                terms.fallback_model.iter().all(is_model),
                "fallback_model",
                "is the name of a model, not auto",
            ),
            (
                terms.tokens_per_day <= Some(1_000_000_000_000),
                "tokens_per_day",
                "is at most a million million",
            ),
            (
                terms.requests_per_minute.is_none_or(|it| (1..=1_000_000).contains(&it)),
                "requests_per_minute",
                "is 1 to a million",
            ),
            (terms.priority.is_none_or(|it| (1..=10).contains(&it)), "priority", "is 1 to 10"),
            (
                terms.expires.is_some() == terms.expires_ms().is_some(),
                "expires",
                "is a time such as 2027-01-31T12:00:00Z",
            ),
            (
                terms
                    .allowed_members
                    .iter()
                    .all(|ids| ids.len() <= 64 && ids.iter().all(|it| is_member_id(it))),
                "allowed_members",
                "are at most 64 peer ids or whole node ids",
            ),
            (
                terms.member.iter().all(|it| it.len() < 64 && transport_key(it).is_some()),
                "member",
                "is a peer id",
            ),
        ];
        let broken = rules.into_iter().find(|(holds, ..)| !holds);
        broken.map_or(Ok(()), |(_, field, rule)| Err(KeyError::Invalid(field, rule)))
    }
}
