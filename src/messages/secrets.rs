//! Requests to the secrets actor, which knows each account's secrets by their fingerprints.

use std::ops::Range;
use std::sync::Arc;

use bizra_api::secrets::{ForgetSecretsRequest, RegisterSecretsRequest, SecretList};
use bizra_domain::inference::InferenceRequest;
use bizra_domain::ledger::OWNER_ACCOUNT;
use bizra_domain::secrets::Redaction;
use bizra_gates::redaction::RedactionError;

use crate::messages::accounts::ClientAccounts;
use crate::messages::requests::requests;

/// The account that secrets belong to, by its storage id.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct SecretsOwner(pub String);

impl SecretsOwner {
    /// Whether this is the node's owner, who may have the node read files.
    pub fn is_node_owner(&self) -> bool {
        self.0 == OWNER_ACCOUNT
    }

    /// Returns the account's cache salt, which is empty for the node's owner.
    pub fn scope(&self) -> String {
        if self.is_node_owner() {
            String::new()
        } else {
            ClientAccounts::cache_salt_of_storage_id(&self.0)
        }
    }
}

/// A text of an answer, with the byte ranges of the secrets that were restored in it.
#[derive(Clone)]
pub struct RestoredText(pub String, pub Vec<Range<usize>>);

impl std::fmt::Debug for RestoredText {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RestoredText(..)")
    }
}

/// Error from the secrets actor.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SecretsError {
    /// The request has too many secrets.
    #[error(transparent)]
    Redaction(#[from] RedactionError),
    /// The fingerprints could not be read or written.
    #[error("{0}")]
    Unavailable(String),
    /// The disk is full.
    #[error("{0}")]
    DiskFull(String),
    /// No file or variable has this name.
    #[error("not registered: {0}; to list the private files, run: bizra secrets")]
    Unknown(String),
}

requests! {
    /// Requests to the secrets actor.
    SecretsMsg {
        /// Returns `request` with its secrets replaced, for the host `destination`. Replies once it is recorded as sent.
        redact => Redact { owner: SecretsOwner, destination: String, request: Arc<InferenceRequest> }
            -> Result<(Box<InferenceRequest>, Redaction), SecretsError>;
        /// Remembers the secrets in a request that stays on this node.
        observe => Observe { owner: SecretsOwner, request: Arc<InferenceRequest> } -> Result<(), SecretsError>;
        /// Records that the redacted request with this sequence number has not reached its destination.
        record_unsent => RecordUnsent { owner: SecretsOwner, sequence: u64 } -> Result<(), SecretsError>;
        /// Remembers the secrets that were restored in an answer.
        remember_restored => RememberRestored { owner: SecretsOwner, restored: Vec<RestoredText> } -> Result<(), SecretsError>;
        /// Registers private files and variables, and returns all of the account's once they are stored.
        register => Register { owner: SecretsOwner, request: Arc<RegisterSecretsRequest> } -> Result<SecretList, SecretsError>;
        /// Lists the account's private files and variables.
        list => List { owner: SecretsOwner } -> Result<SecretList, SecretsError>;
        /// Forgets the selected secrets, or none if a name is unknown, and returns the rest.
        forget => Forget { owner: SecretsOwner, selection: ForgetSecretsRequest } -> Result<SecretList, SecretsError>, once;
        /// Applies other replicas' changes to the accounts that are in memory.
        refresh => Refresh {} -> Result<(), SecretsError>;
        /// Deletes everything of the account with this name in the ledger, and of earlier accounts of that name.
        erase_account => EraseAccount { account: String } -> Result<(), SecretsError>;
    }
}
