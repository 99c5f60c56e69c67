//! Selection of the stored data that belongs to a person.

use serde::{Deserialize, Serialize};

use crate::ledger::account_from_client_storage_id;
use crate::preference::PreferenceSubjectId;

/// Whether `selector` covers data that is stored under the [storage id](crate::ledger::client_storage_id) `owner`.
///
/// A storage id covers only itself. A ledger account covers every storage id that it has ever had.
///
/// ```
/// use bizra_domain::personal_data::selects_owner;
///
/// assert!(selects_owner("key:alice", "key:alice#01") && selects_owner("key:alice#01", "key:alice#01"));
/// assert!(!selects_owner("key:al", "key:alice#01") && !selects_owner("key:alice#02", "key:alice#01"));
/// ```
pub fn selects_owner(selector: &str, owner: &str) -> bool {
    owner == selector || account_from_client_storage_id(owner) == selector
}

/// The names under which the data of an account that is being removed is stored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemovedAccount {
    /// Ledger account, such as `key:alice`. Also covers the data of earlier keys of the same name.
    pub account: String,
    /// Storage id of the account; `None` if only the data of a key that was revoked before accounts existed is left.
    pub storage_id: Option<String>,
    /// Name of the account; `None` if it only holds the limits of a federation member.
    pub name: Option<String>,
}

impl RemovedAccount {
    /// Subject of the account's preferences; `None` for a federation member, which has none.
    pub fn preference_subject(&self) -> Option<PreferenceSubjectId> {
        self.name.as_deref().map(|name| PreferenceSubjectId::from_api_key_name(Some(name)))
    }
}
