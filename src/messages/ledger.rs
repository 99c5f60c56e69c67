//! Requests to the ledger actor, which manages API keys and reports usage.

use bizra_domain::ledger::{ApiKeyLimits, ApiKeyManagementError, UsageCounters, UsageReceipt};
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::accounts::PendingUsageCharge;
use crate::messages::requests::requests;

/// Error from the ledger actor, which manages API keys and usage accounting.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UsageLedgerError {
    /// The request to create, change or revoke an API key is invalid.
    #[error(transparent)]
    Key(#[from] ApiKeyManagementError),
    /// The node's database could not be read or written.
    #[error("the API key and usage ledger is temporarily unavailable: {0}")]
    Unavailable(String),
}

impl UsageLedgerError {
    /// Returns the machine-readable error code, the same on every API.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Key(ApiKeyManagementError::Invalid(..)) => "INVALID_KEY_TERMS",
            Self::Key(ApiKeyManagementError::Exists(_)) => "KEY_EXISTS",
            Self::Key(ApiKeyManagementError::Unknown) => "KEY_UNKNOWN",
            Self::Key(ApiKeyManagementError::Full) => "TOO_MANY_KEYS",
            Self::Unavailable(_) => "LEDGER_UNAVAILABLE",
        }
    }
}

/// Status of an API key, without its secret.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(as = KeyStatus)]
pub struct ApiKeyStatus {
    /// Name chosen by the node's owner.
    pub name: String,
    /// Limits and permissions of the key.
    pub terms: ApiKeyLimits,
    /// Whether the key has expired.
    pub expired: bool,
    /// Whether the key was restored from a backup and is rejected until confirmed.
    pub suspended: bool,
    /// Tokens used since midnight UTC.
    pub tokens_today: u64,
    /// Tokens reserved by the key's running requests.
    pub tokens_reserved: u64,
}

/// A newly created API key, with its secret.
#[derive(Clone, Serialize, ToSchema)]
#[schema(as = MadeKey)]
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
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(examples(json!({ "usage": [], "balanced": true })))]
pub struct UsageReport {
    /// One line for each account, machine and model.
    pub usage: Vec<UsageReportRow>,
    /// True if the usage ledger's debits and credits sum to zero. False indicates a damaged database.
    pub balanced: bool,
}

/// Usage of one model on one machine by one account.
#[derive(Clone, Debug, Serialize, ToSchema)]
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

/// Tokens served between this node and another member, in each direction.
#[derive(Clone, Debug, Serialize, ToSchema)]
pub struct MemberBalance {
    /// Name of the member's machine, chosen by that machine's owner.
    pub name: String,
    /// Node id of the member, in hex.
    pub node_id: String,
    /// Tokens that the peer served to this node, according to usage receipts signed by both nodes.
    pub gave: u64,
    /// Tokens that this node served to the peer, according to usage receipts signed by both nodes.
    pub took: u64,
    /// Tokens that this node generated for the peer and that are not in a signed usage receipt yet, because the answers
    /// were very recent or were interrupted.
    pub unsigned: u64,
    /// Usage receipts: the token totals that both nodes have signed.
    #[schema(value_type = Vec<Object>)]
    pub receipts: Vec<UsageReceipt>,
}

requests! {
    /// Requests to the ledger actor, which manages API keys and usage accounting. Changes are persisted before the reply.
    LedgerMsg {
        /// Creates an API key.
        create_key => CreateKey { name: String, terms: ApiKeyLimits } -> Result<CreatedApiKey, UsageLedgerError>, once;
        /// Replaces the limits and permissions of an API key.
        change_key => ChangeKey { name: String, terms: ApiKeyLimits } -> Result<ApiKeyStatus, UsageLedgerError>;
        /// Re-enables an API key that was suspended because it was restored from a backup.
confirm_key => ConfirmKey { name: String } -> Result<ApiKeyStatus, UsageLedgerError>;
/// Revokes an API key. The records of its past usage are kept.
        revoke_key => RevokeKey { name: String } -> Result<ApiKeyStatus, UsageLedgerError>, once;
        /// Lists all API keys.
        keys => Keys {} -> Vec<ApiKeyStatus>;
        /// Charges the token usage of a request that produced no signed envelope.
        pay => Pay { bill: PendingUsageCharge } -> Result<(), UsageLedgerError>, once;
        /// Reports the usage of the last `days` days, including today.
        usage => Usage { days: u32 } -> Result<UsageReport, UsageLedgerError>;
        /// Returns the tokens served to and by each federation peer.
        balances => Balances {} -> Result<Vec<MemberBalance>, UsageLedgerError>;
    }
}
