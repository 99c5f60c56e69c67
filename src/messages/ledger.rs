//! Requests to the ledger actor, which manages API keys and reports usage.

pub use bizra_api::ledger::{
    ApiKeyList, ApiKeyStatus, CreatedApiKey, DailyUsage, KeyUsageReport, LabeledKeyStatus,
    MemberBalance, UsageReport, UsageReportRow,
};
use bizra_domain::ledger::{ApiKeyManagementError, KeyChange, KeyName};
use bizra_domain::rate::ClientIdentity;

use crate::messages::accounts::PendingUsageCharge;
use crate::messages::cluster::ClusterError;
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
    /// The database that replicas share could not be read or written.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
}

impl UsageLedgerError {
    /// Returns the machine-readable error code, the same on every API.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Key(ApiKeyManagementError::Invalid(..)) => "INVALID_KEY_TERMS",
            Self::Key(ApiKeyManagementError::Exists(_)) => "KEY_EXISTS",
            Self::Key(ApiKeyManagementError::Unknown) => "KEY_UNKNOWN",
            Self::Key(ApiKeyManagementError::Full) => "TOO_MANY_KEYS",
            Self::Key(ApiKeyManagementError::Forbidden) => "NOT_FOR_KEYS",
            Self::Key(ApiKeyManagementError::Conflict) => "KEY_CONFLICT",
            Self::Unavailable(_) => "LEDGER_UNAVAILABLE",
            Self::Cluster(_) => ClusterError::CODE,
        }
    }
}

requests! {
    /// Requests to the ledger actor, which manages API keys and usage accounting. Changes are persisted before the reply.
    LedgerMsg {
        /// Makes `change` to an account or key on behalf of `caller`, atomically. The reply has a secret, or the code of an
        /// invitation, if the change issues one.
        change_key => ChangeKey { caller: ClientIdentity, name: KeyName, change: KeyChange } -> Result<CreatedApiKey, UsageLedgerError>, once if change.issues_secret() || *change == KeyChange::Revoke;
        /// Removes an account with its keys. Its usage is kept, and the caller must delete its data.
        remove_account => RemoveAccount { name: String } -> Result<(), UsageLedgerError>, once;
        /// Lists up to `limit` accounts with their keys, from the name `first`.
        keys => Keys { first: String, limit: usize } -> Result<ApiKeyList, UsageLedgerError>;
        /// Charges the token usage of a request that produced no signed envelope.
        pay => Pay { charge: PendingUsageCharge } -> Result<(), UsageLedgerError>, once;
        /// Reports the usage of the last `days` days, including today.
        usage => Usage { days: u32 } -> Result<UsageReport, UsageLedgerError>;
        /// Like `usage`, as CSV with one line for each day, account, machine and model.
        usage_csv => UsageCsv { days: u32 } -> Result<String, UsageLedgerError>;
        /// Reports the usage of one account in the last `days` days, including today.
        account_usage => AccountUsage { account: String, days: u32 } -> Result<KeyUsageReport, UsageLedgerError>;
        /// Returns the tokens served to and by each federation peer.
        balances => Balances {} -> Result<Vec<MemberBalance>, UsageLedgerError>;
    }
}
