//! Who used how much: double entry in integers. Each charge debits whoever asked and credits the machine that
//! worked, so the postings of every day sum to zero.

mod budget;
mod key;
pub mod levy;
mod receipt;

use std::ops::{Add, AddAssign, Neg};

use bizra_proof::bytes::to_hex;
use bizra_proof::id::NodeId;
pub use budget::{Budgets, Demand, Denial, Reservation};
pub use key::{AccessKey, KEY_PREFIX, KEYS_MAX, KeyError, KeyTerms, key_account};
pub use receipt::UsageReceipt;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::rate::ClientAddr;

/// The account of whoever asks without a key.
pub const OWNER: &str = "owner";

/// Owner of the envelopes of local callers without token or key. Their usage is booked to [`OWNER`].
const ANONYMOUS: &str = "anonymous";

/// The account that is credited with all work.
pub const SUPPLY: &str = "supply";
/// This machine, with its model servers.
pub const LOCAL: &str = "local";
/// Before the account of another member, which is also its name as a machine.
pub const MEMBER: &str = "member:";
/// In the place of a day: the running total between this node and a member.
pub const ALL_TIME: u32 = 0;
/// Days for which postings are kept.
pub const DAYS_KEPT: u32 = 400;

const DAY_MS: i64 = 86_400_000;

/// The number of the day (UTC) since the Unix epoch.
pub fn day_of(now_ms: i64) -> u32 {
    u32::try_from(now_ms / DAY_MS).unwrap_or_default().max(1)
}

/// The account of a member, by the id of the key of its transport. That stays when its identity changes.
pub fn member_account(transport: NodeId) -> String {
    format!("{MEMBER}{transport}")
}

/// An amount of work. Credits are negative.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Usage {
    /// Answers, whole or begun.
    pub requests: i64,
    /// Tokens of prompts.
    pub input_tokens: i64,
    /// Those of them that came from an engine's cache.
    pub cached_tokens: i64,
    /// Tokens of answers.
    pub output_tokens: i64,
    /// Time of engines, in milliseconds.
    pub engine_ms: i64,
}

impl Usage {
    /// That of one request. No count is taken for more than 2^32, so that sums stay exact.
    pub fn of_request(
        input: usize,
        cached: usize,
        output: usize,
        engine: std::time::Duration,
    ) -> Self {
        let counts =
            [1, input as u128, cached.min(input) as u128, output as u128, engine.as_millis()];
        Self::from_parts(counts.map(|count| u32::try_from(count).unwrap_or(u32::MAX).into()))
    }

    /// What counts against a budget: tokens of prompts and answers.
    pub fn tokens(&self) -> u64 {
        self.input_tokens.saturating_add(self.output_tokens).try_into().unwrap_or_default()
    }

    /// Whether it is at least `other` in every respect.
    pub fn covers(&self, other: &Self) -> bool {
        self.parts().into_iter().zip(other.parts()).all(|(own, other)| own >= other)
    }

    fn parts(&self) -> [i64; 5] {
        [self.requests, self.input_tokens, self.cached_tokens, self.output_tokens, self.engine_ms]
    }

    fn from_parts(
        [requests, input_tokens, cached_tokens, output_tokens, engine_ms]: [i64; 5],
    ) -> Self {
        Self { requests, input_tokens, cached_tokens, output_tokens, engine_ms }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self::from_parts(std::array::from_fn(|at| {
            self.parts()[at].saturating_add(other.parts()[at])
        }))
    }
}

impl AddAssign for Usage {
    fn add_assign(&mut self, other: Self) {
        *self = *self + other;
    }
}

impl Neg for Usage {
    type Output = Self;

    fn neg(self) -> Self {
        Self::from_parts(self.parts().map(i64::saturating_neg))
    }
}

/// One side of a charge, or the sum of such.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Posting {
    /// On which day the work began, as [`day_of`] counts; or [`ALL_TIME`].
    pub day: u32,
    /// [`OWNER`], `key:NAME`, `agent:NAME`, a [member](member_account), or [`SUPPLY`].
    pub account: String,
    /// Who worked: [`LOCAL`] or a member.
    pub machine: String,
    /// With which model.
    pub model: String,
    /// How much.
    pub usage: Usage,
}

/// The owner of the envelopes and the prompt cache of a client that spends from `account`. A key that replaces a
/// revoked one of its name goes on with the account, and may be another person's.
pub fn owner_of(client: ClientAddr, account: &str) -> String {
    match client {
        ClientAddr::Anonymous => ANONYMOUS.to_owned(),
        ClientAddr::Key(digest) => format!("{account}#{}", to_hex(&digest[..8])),
        _ => account.to_owned(),
    }
}

/// The account in what [`owner_of`] returned.
pub fn account_of_owner(owner: &str) -> &str {
    owner.split_once('#').map_or(owner, |(account, _)| account)
}

/// The account behind an answer, stored together with its envelope.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attribution {
    /// The charge for the answer.
    #[serde(flatten)]
    pub debit: Posting,
    /// The reader of the envelope, as [`owner_of`] names it. `None` in records of earlier versions.
    pub owner: Option<String>,
}

impl Posting {
    /// This debit with its credit; and if a member is on one side, the same again for the total with that member.
    pub fn entries(&self) -> impl Iterator<Item = Self> {
        let is_given = self.account.starts_with(MEMBER);
        let total = (is_given || self.machine != LOCAL).then(|| Self {
            day: ALL_TIME,
            account: if is_given { &self.account } else { OWNER }.to_owned(),
            model: String::new(),
            ..self.clone()
        });
        let credit = |debit: &Self| Self {
            account: SUPPLY.to_owned(),
            usage: -debit.usage,
            ..debit.clone()
        };
        [self.clone()].into_iter().chain(total).flat_map(move |debit| [credit(&debit), debit])
    }
}

#[cfg(test)]
mod tests;
