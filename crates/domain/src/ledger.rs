//! Usage ledger with double-entry bookkeeping in integers.
//!
//! Each charge debits the client and credits the serving machine, so the postings of every day sum to zero.

mod access;
mod account;
mod budget;
mod cache;
mod key;
mod lease;
mod receipt;
mod spending;
pub mod tax;

use std::ops::{Add, AddAssign, Neg};

pub use access::ClientPermissions;
pub use account::{Account, INVITATION_VALID_MS, KeyChange};
use bizra_proof::bytes::to_hex;
use bizra_proof::id::NodeId;
use bizra_proof::question::Salt;
pub use budget::{ApiKeyDenial, ApiKeyRegistry, RequestTokenUpperBound, TokenReservation};
pub use cache::{AccountLookup, AccountUpdate, PRELOADED_ACCOUNTS_MAX, Reconciliation};
pub use key::{
    ApiKey, ApiKeyLimits, ApiKeyManagementError, DEFAULT_LABEL, INVITATION_PREFIX, KEY_PREFIX,
    KEYS_PER_ACCOUNT_MAX, KeyName, ledger_account_name,
};
pub use lease::{LeasedTokensByDayAndAccount, QuotaUpdate, ReplicaUsageReport};
pub use receipt::UsageReceipt;
use serde::{Deserialize, Serialize};
pub use spending::{
    BudgetPeriod, BudgetStatus, CostEstimate, NODE_SCOPE, SpendingLimits, SpendingReservation, Usd,
    days_of_month, format_day,
};
use utoipa::ToSchema;

use crate::rate::ClientIdentity;

/// Usage ledger account of the node's owner, charged for clients without an API key.
pub const OWNER_ACCOUNT: &str = "owner";

/// Client id under which signed answers are stored for guests: local callers without a token or an API key. Their
/// usage is charged to the [`OWNER_ACCOUNT`] account.
pub const ANONYMOUS_CLIENT_ID: &str = "anonymous";

/// Name of the account that balances the double-entry usage ledger: all usage debited to a client is credited here.
pub const SUPPLY_ACCOUNT: &str = "supply";
/// Name of this machine, including its own model servers, in usage ledger entries.
pub const LOCAL_MACHINE: &str = "local";
/// Prefix of an external model server's name as a serving machine in the usage ledger.
pub const PROVIDER_PREFIX: &str = "provider:";
/// Prefix of a federation member's name in the usage ledger, both as an account and as a serving machine.
pub const MEMBER_PREFIX: &str = "member:";
/// Special value of a usage ledger entry's `day`, which marks the entry as the all-time total between this node and one
/// federation member.
pub const ALL_TIME: u32 = 0;
/// Retention period of usage ledger entries, in days.
pub const RETENTION_DAYS: u32 = 400;

const DAY_MS: i64 = 86_400_000;

/// Day number (UTC) since the Unix epoch; at least 1, because 0 is [`ALL_TIME`].
pub fn utc_days_since_epoch(now_ms: i64) -> u32 {
    u32::try_from(now_ms / DAY_MS).unwrap_or_default().max(1)
}

/// Returns the name of a federation member's account in the usage ledger. The name is based on the member's network
/// transport key, so it stays the same when the member changes its signing key.
pub fn member_account_name(transport_key_id: NodeId) -> String {
    format!("{MEMBER_PREFIX}{transport_key_id}")
}

/// Request, token and engine time counters of the usage ledger. They are negative in a credit entry.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Usage)]
pub struct UsageCounters {
    /// Requests served, completely or in part.
    pub requests: i64,
    /// Prompt tokens.
    pub input_tokens: i64,
    /// Prompt tokens served from an engine's prompt cache; a subset of `input_tokens`.
    pub cached_tokens: i64,
    /// Completion tokens.
    pub output_tokens: i64,
    /// Time spent on inference, in milliseconds.
    pub engine_ms: i64,
    /// Cost at cloud providers, in billionths of a US dollar; absent if 0. Includes what running requests have
    /// reserved from a budget.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[schema(required = false)]
    pub cost_nanousd: i64,
    /// Requests to cloud providers whose price is unknown, and so not in the cost; absent if 0.
    #[serde(default, skip_serializing_if = "is_zero")]
    #[schema(required = false)]
    pub unpriced_requests: i64,
}

fn is_zero(count: &i64) -> bool {
    *count == 0
}

impl UsageCounters {
    /// Usage of one request. Each count saturates at `u32::MAX`, so that totals do not overflow.
    pub fn for_request(
        input_tokens: usize,
        cached_tokens: usize,
        output_tokens: usize,
        engine_time: std::time::Duration,
    ) -> Self {
        let counts = [
            1,
            input_tokens as u128,
            cached_tokens.min(input_tokens) as u128,
            output_tokens as u128,
            engine_time.as_millis(),
        ];
        Self::from_counter_array(
            counts.map(|count| u32::try_from(count).unwrap_or(u32::MAX).into()),
        )
    }

    /// Tokens that count against a budget: prompt plus completion.
    pub fn total_tokens(&self) -> u64 {
        self.input_tokens.saturating_add(self.output_tokens).try_into().unwrap_or_default()
    }

    /// Whether every counter is at least that of `other`.
    pub fn is_at_least(&self, other: &Self) -> bool {
        self.to_counter_array()
            .into_iter()
            .zip(other.to_counter_array())
            .all(|(own, other)| own >= other)
    }

    /// Returns the counters that members exchange in receipts, which leave out money.
    fn to_counter_array(self) -> [i64; 5] {
        [self.requests, self.input_tokens, self.cached_tokens, self.output_tokens, self.engine_ms]
    }

    fn from_counter_array(
        [requests, input_tokens, cached_tokens, output_tokens, engine_ms]: [i64; 5],
    ) -> Self {
        Self { requests, input_tokens, cached_tokens, output_tokens, engine_ms, ..Self::default() }
    }

    fn without_cost(self) -> Self {
        Self::from_counter_array(self.to_counter_array())
    }
}

impl Add for UsageCounters {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            cost_nanousd: self.cost_nanousd.saturating_add(other.cost_nanousd),
            unpriced_requests: self.unpriced_requests.saturating_add(other.unpriced_requests),
            ..Self::from_counter_array(std::array::from_fn(|index| {
                self.to_counter_array()[index].saturating_add(other.to_counter_array()[index])
            }))
        }
    }
}

impl AddAssign for UsageCounters {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Neg for UsageCounters {
    type Output = Self;

    fn neg(self) -> Self {
        Self {
            cost_nanousd: self.cost_nanousd.saturating_neg(),
            unpriced_requests: self.unpriced_requests.saturating_neg(),
            ..Self::from_counter_array(self.to_counter_array().map(i64::saturating_neg))
        }
    }
}

/// An entry of the double-entry usage ledger: a debit, a credit or a sum of them, for one day, account, machine and
/// model.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LedgerEntry {
    /// Day on which the request started (see [`utc_days_since_epoch`]), or [`ALL_TIME`].
    pub day: u32,
    /// Account name: [`OWNER_ACCOUNT`], `key:NAME`, a [subaccount](Account::ledger_subaccount), `agent:NAME`, a
    /// [member](member_account_name), or [`SUPPLY_ACCOUNT`].
    pub account: String,
    /// Machine that served the request: [`LOCAL_MACHINE`] for this node, or the ledger name of a federation member or a
    /// provider.
    pub machine: String,
    /// Model name; empty in [`ALL_TIME`] totals.
    pub model: String,
    /// Requests, tokens and engine time of this entry; negative for a credit.
    pub usage: UsageCounters,
}

/// Returns the id that marks stored answers and cached prompts as belonging to `client`, whose usage is charged to
/// `account`.
///
/// For an API key, the id includes part of its account's [id](Account::id): an account with the name of a removed one
/// may belong to another person.
pub fn client_storage_id(client: ClientIdentity, account: &str) -> String {
    match client {
        ClientIdentity::Anonymous => ANONYMOUS_CLIENT_ID.to_owned(),
        ClientIdentity::Key(id) => format!("{account}#{}", to_hex(&id[..8])),
        _ => account.to_owned(),
    }
}

/// Returns the account that a [subaccount](Account::ledger_subaccount) belongs to; `None` for any other name.
pub fn parent_account(name: &str) -> Option<&str> {
    name.split_once('/').map(|(account, _)| account)
}

/// Extracts the usage ledger account from an owner id made by [`client_storage_id`].
pub fn account_from_client_storage_id(storage_id: &str) -> &str {
    storage_id.split_once('#').map_or(storage_id, |(account, _)| account)
}

/// Private metadata of one answer: the usage to charge, the client that may read it, and the salt of its prompt hash.
/// Stored in the same transaction as the answer's signed envelope, but not part of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrivateAnswerMetadata {
    /// Usage ledger entry that charges the answer to the client's account.
    #[serde(flatten)]
    pub debit: LedgerEntry,
    /// Id of the client that may read the envelope, made by [`client_storage_id`]. `None` in records of earlier
    /// versions.
    pub owner: Option<String>,
    /// Salt of the answer's `prompt_hash`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub salt: Option<Salt>,
    /// Conversation id, and the sequence number of this answer within that conversation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub turn: Option<(String, u64)>,
}

impl LedgerEntry {
    /// Expands this debit into double-entry form: the debit and its credit, plus the same pair for the [`ALL_TIME`]
    /// total if a federation member is involved.
    pub fn to_double_entries(&self) -> impl Iterator<Item = Self> {
        let is_member_account = self.account.starts_with(MEMBER_PREFIX);
        // What a member gets from this node's provider, it gets from this node.
        let machine =
            if self.machine.starts_with(PROVIDER_PREFIX) { LOCAL_MACHINE } else { &self.machine };
        let total = (is_member_account || machine != LOCAL_MACHINE).then(|| Self {
            day: ALL_TIME,
            machine: machine.to_owned(),
            usage: self.usage.without_cost(),
            account: if is_member_account { &self.account } else { OWNER_ACCOUNT }.to_owned(),
            model: String::new(),
        });
        let credit = |debit: &Self| Self {
            account: SUPPLY_ACCOUNT.to_owned(),
            usage: -debit.usage,
            ..debit.clone()
        };
        [self.clone()].into_iter().chain(total).flat_map(move |debit| [credit(&debit), debit])
    }
}

#[cfg(test)]
mod tests;
