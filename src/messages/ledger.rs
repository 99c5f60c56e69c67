//! What the ledger actor can be asked: keys, and who used how much.

use bizra_domain::ledger::{KeyError, KeyTerms, Usage, UsageReceipt};
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::accounts::Bill;
use crate::messages::requests::requests;

/// Why the ledger did not do its part.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LedgerError {
    /// The request is at fault.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The store is.
    #[error("the ledger cannot be used at present: {0}")]
    Unavailable(String),
}

impl LedgerError {
    /// The code by which programs tell it from others, the same at every door.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Key(KeyError::Invalid(..)) => "INVALID_KEY_TERMS",
            Self::Key(KeyError::Exists(_)) => "KEY_EXISTS",
            Self::Key(KeyError::Unknown) => "KEY_UNKNOWN",
            Self::Key(KeyError::Full) => "TOO_MANY_KEYS",
            Self::Unavailable(_) => "LEDGER_UNAVAILABLE",
        }
    }
}

/// A key, without its secret.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct KeyStatus {
    /// What its owner calls it.
    pub name: String,
    /// What it allows.
    pub terms: KeyTerms,
    /// Whether its time is over.
    pub expired: bool,
    /// Whether it came from a backup and is refused until it is confirmed.
    pub suspended: bool,
    /// Tokens that it has spent since midnight (UTC).
    pub tokens_today: u64,
    /// Tokens that its running requests may still take.
    pub tokens_reserved: u64,
}

/// A key that was just made.
#[derive(Clone, Serialize, ToSchema)]
pub struct MadeKey {
    /// What clients show as their API key. The node does not keep it. Null for the terms of a member.
    #[schema(required)]
    pub secret: Option<String>,
    /// The rest.
    pub key: KeyStatus,
}

impl std::fmt::Debug for MadeKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.key.fmt(f)
    }
}

/// Who used how much.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(examples(json!({ "usage": [], "balanced": true })))]
pub struct UsageReport {
    /// One line for each account, machine and model.
    pub usage: Vec<UsageLine>,
    /// Whether debits and credits sum to zero, as they do unless the store is damaged.
    pub balanced: bool,
}

/// What one account had of one model on one machine.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct UsageLine {
    /// `owner` for whoever asked without a key, `key:NAME`, `agent:NAME`, or `member:` and a machine of the federation.
    pub account: String,
    /// `local`, or `member:` and a machine.
    pub machine: String,
    /// The model that answered.
    pub model: String,
    /// How much.
    #[serde(flatten)]
    pub usage: Usage,
}

/// What this node and another member have done for each other, in tokens.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MemberBalance {
    /// What its owner calls the machine.
    pub name: String,
    /// Its node id, in hex.
    pub node_id: String,
    /// What it has given to this node, as both have signed.
    pub gave: u64,
    /// What it has taken from this node, as both have signed.
    pub took: u64,
    /// What it has taken beyond that by this node's books alone: the last seconds, and answers that broke off.
    pub unsigned: u64,
    /// The signed totals.
    #[schema(value_type = Vec<Object>)]
    pub receipts: Vec<UsageReceipt>,
}

requests! {
    /// Requests to the ledger actor. Changes are answered when they are on disk.
    LedgerMsg {
        /// Makes a key.
        create_key => CreateKey { name: String, terms: KeyTerms } -> Result<MadeKey, LedgerError>, once;
        /// Replaces the terms of a key.
        change_key => ChangeKey { name: String, terms: KeyTerms } -> Result<KeyStatus, LedgerError>;
        /// Lets a key that came from a backup work again.
confirm_key => ConfirmKey { name: String } -> Result<KeyStatus, LedgerError>;
/// Revokes a key. What it used stays in the books.
        revoke_key => RevokeKey { name: String } -> Result<KeyStatus, LedgerError>, once;
        /// Every key.
        keys => Keys {} -> Vec<KeyStatus>;
        /// Books work that has no envelope.
        pay => Pay { bill: Bill } -> Result<(), LedgerError>, once;
        /// The use of so many days, today included.
        usage => Usage { days: u32 } -> Result<UsageReport, LedgerError>;
        /// The balance with each other member.
        balances => Balances {} -> Result<Vec<MemberBalance>, LedgerError>;
    }
}
