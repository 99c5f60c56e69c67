//! Accounts, and the changes that can be made to their keys.
//!
//! An account owns a person's data, budget and prompt cache. Keys only authenticate, so they can be replaced freely.

use bizra_proof::digest::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::key::{DEFAULT_LABEL, KEYS_PER_ACCOUNT_MAX};
use super::{
    ApiKey, ApiKeyLimits, ApiKeyManagementError, DAY_MS, KeyName, OWNER_ACCOUNT, client_storage_id,
    ledger_account_name, member_account_name,
};
use crate::gossip::roster::public_key_from_peer_id;
use crate::rate::ClientIdentity;

/// Time for which an invitation is valid, in milliseconds.
pub const INVITATION_VALID_MS: i64 = 7 * DAY_MS;

/// A person or application that uses the node, or the limits of a federation member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "AccountRecord", into = "AccountRecord")]
pub struct Account {
    /// Name chosen by the node's owner. A new account with a removed one's name inherits its usage history, but no data.
    pub name: String,
    /// Permanent id: the digest of the account's first key.
    pub id: Digest,
    /// Limits that all keys share.
    pub limits: ApiKeyLimits,
    /// Keys in order of creation, at most [`KEYS_PER_ACCOUNT_MAX`]; may be empty.
    pub keys: Vec<ApiKey>,
    /// Number of changes so far, with which replicas detect concurrent ones.
    pub version: u64,
    /// The latest versions, each with a random number. Two copies that disagree on one were changed on both sides of a failover.
    pub lineage: Vec<(u64, u32)>,
}

/// Maximum length of [`Account::lineage`].
const LINEAGE_MAX: usize = 16;

/// Stored form of an account. Before accounts existed, the record was one key and had no `keys`.
#[derive(Serialize, Deserialize)]
struct AccountRecord {
    name: String,
    digest: Digest,
    terms: ApiKeyLimits,
    #[serde(default)]
    is_suspended: bool,
    keys: Option<Vec<ApiKey>>,
    #[serde(default)]
    version: u64,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    lineage: Vec<(u64, u32)>,
}

impl From<AccountRecord> for Account {
    fn from(record: AccountRecord) -> Self {
        let AccountRecord { name, digest, terms, is_suspended, keys, version, lineage } = record;
        let keys = keys
            .unwrap_or_else(|| vec![ApiKey { is_suspended, ..ApiKey::new(DEFAULT_LABEL, digest) }]);
        Self { name, id: digest, limits: terms, keys, version, lineage }
    }
}

impl From<Account> for AccountRecord {
    fn from(Account { name, id, limits, keys, version, lineage }: Account) -> Self {
        // An older replica takes the id for a key, whose secret may be revoked by now.
        Self {
            name,
            digest: id,
            terms: limits,
            is_suspended: true,
            keys: Some(keys),
            version,
            lineage,
        }
    }
}

/// Change to the account or key that a [`KeyName`] names.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyChange {
    /// Adds a key with these limits. Without a label, adds the default key, and the limits are the account's. Creates
    /// the account if needed.
    Create(Box<ApiKeyLimits>),
    /// Adds a key that awaits [`Redeem`](Self::Redeem); without a label, under an unused one. Creates the account if
    /// needed.
    Invite,
    /// Exchanges the invitation whose code has this digest for a secret.
    Redeem(Digest),
    /// Replaces the secret of a key; without a label, of the default key, which is added if it was revoked.
    Rotate,
    /// Replaces all limits.
    ReplaceLimits(Box<ApiKeyLimits>),
    /// Replaces the given limits and keeps the others; null removes one.
    MergeLimits(Map<String, Value>),
    /// Lifts the suspension of a key; without a label, of all keys.
    Confirm,
    /// Removes a key; without a label, all keys. The account and its data stay.
    Revoke,
}

impl KeyChange {
    /// Whether the change gives a key a new secret.
    pub fn issues_secret(&self) -> bool {
        matches!(self, Self::Create(_) | Self::Invite | Self::Redeem(_) | Self::Rotate)
    }
}

impl Account {
    /// Version of a replica's copy that lacks a limit from a later release, and so must never be written to the database.
    pub const READ_ONLY_VERSION: u64 = i64::MAX as u64 - 1;

    /// Creates an account with a default key, whose secret has the given digest.
    pub fn new(name: &str, digest: Digest, limits: ApiKeyLimits) -> Self {
        let keys = vec![ApiKey::new(DEFAULT_LABEL, digest)];
        Self { name: name.to_owned(), id: digest, limits, keys, version: 0, lineage: Vec::new() }
    }

    /// Parses the stored form. Not generic, so that unoptimized crates run an optimized parser.
    ///
    /// # Errors
    /// If `json` is no account, or has a limit that this version does not know.
    pub fn from_json(json: &[u8]) -> serde_json::Result<Self> {
        serde_json::from_slice(json)
    }

    /// Whether the account is found by something other than its name or a key, and so must always be loaded.
    pub fn must_be_loaded(&self) -> bool {
        self.limits.member.is_some() || self.keys.iter().any(|it| !it.limits.networks.is_empty())
    }

    /// Name of this account in the usage ledger.
    pub fn ledger_account(&self) -> String {
        let member = self.limits.member.as_deref().and_then(public_key_from_peer_id);
        member.map_or_else(
            || ledger_account_name(&self.name),
            |key| member_account_name(key.node_id()),
        )
    }

    /// Name under which the usage of `key` is recorded: `key:NAME/LABEL`, which counts toward this account too. `None`
    /// for an unlimited default key, whose usage is recorded under the account's own name.
    pub fn ledger_subaccount(&self, key: &ApiKey) -> Option<String> {
        (key.label != DEFAULT_LABEL || !key.may_manage_account())
            .then(|| format!("{}/{}", ledger_account_name(&self.name), key.label))
    }

    /// Owner id of this account's envelopes, conversations and documents.
    pub fn storage_id(&self) -> String {
        client_storage_id(self.client_identity(&self.id), &self.ledger_account())
    }

    /// Identity of the clients that use the key with this digest.
    pub(super) fn client_identity(&self, key: &Digest) -> ClientIdentity {
        let byte = |index| if index < 8 { &self.id } else { key }.as_bytes()[index];
        ClientIdentity::Key(std::array::from_fn(byte))
    }

    /// Suspends every key, because some may have been revoked since this record was copied. A federation member's limits
    /// stay active.
    pub fn suspend_keys(&mut self) {
        self.keys.iter_mut().for_each(|key| key.is_suspended = self.limits.member.is_none());
    }

    /// Whether the record has no further use: a federation member owns no data that would outlive its limits.
    pub fn is_obsolete(&self) -> bool {
        self.limits.member.is_some() && self.keys.is_empty()
    }

    /// Digests of this account's keys that are gone in `after`, a later version of it.
    pub fn revoked_digests(&self, after: Option<&Self>) -> Vec<Digest> {
        let kept = after.map_or(&[][..], |it| &it.keys);
        let digests = self.keys.iter().map(|key| key.digest);
        digests.filter(|digest| kept.iter().all(|key| key.digest != *digest)).collect()
    }

    /// Compares this account from the replicas' database with a replica's `own` copy and the keys that it has seen revoked.
    /// Returns what the database should have instead, if it has lost a change.
    ///
    /// A revoked key stays revoked, and otherwise the higher version wins. A key that only one side has is suspended until the
    /// owner has checked it: the other side may have revoked it, or the key that created it. So are all keys after changes on
    /// both sides, which cannot be ordered.
    ///
    /// `has_revoked_alone` says that the replica has revoked a key without the database. That key may have been rotated since.
    pub fn repaired(
        &self,
        own: Option<&Self>,
        is_revoked: impl Fn(&Digest) -> bool,
        has_revoked_alone: bool,
    ) -> Option<Self> {
        if self.version == Self::READ_ONLY_VERSION {
            return None;
        }
        let own = own.filter(|it| it.version != Self::READ_ONLY_VERSION).unwrap_or(self);
        let latest = if own.version > self.version { own } else { self };
        let mut repaired = latest.clone();
        repaired.keys.retain(|key| !is_revoked(&key.digest));
        // Suspensions differ after a restore of one data directory.
        let content = |account: &Self| {
            let keys = account.keys.iter().filter(|key| !is_revoked(&key.digest));
            (
                account.limits.clone(),
                Vec::from_iter(keys.map(|key| (key.digest, key.limits.clone()))),
            )
        };
        // Replicas from before accounts existed change a record without raising its version from 0.
        let is_same_version = own.version == self.version && own.version > 0;
        let conflicts = |(version, stamp): &(u64, u32)| {
            self.lineage.iter().any(|it| it.0 == *version && it.1 != *stamp)
        };
        if (is_same_version || own.lineage.iter().any(conflicts)) && content(own) != content(self) {
            repaired.suspend_keys();
        }
        if repaired == *self && !has_revoked_alone {
            return None;
        }
        for key in &mut repaired.keys {
            let is_on_both_sides = own.keys.iter().any(|it| it.digest == key.digest)
                && self.keys.iter().any(|it| it.digest == key.digest && !it.is_suspended);
            key.is_suspended |= !is_on_both_sides;
        }
        if repaired == *self {
            return None;
        }
        // A version beyond the replica's own would hide a later one that another replica still has.
        repaired.version = repaired.version.max(self.version + 1);
        Some(repaired)
    }

    pub(super) fn key(&self, label: &str) -> Option<&ApiKey> {
        self.keys.iter().find(|key| key.label == label)
    }

    fn key_mut(&mut self, label: &str) -> Result<&mut ApiKey, ApiKeyManagementError> {
        self.keys.iter_mut().find(|key| key.label == label).ok_or(ApiKeyManagementError::Unknown)
    }

    fn limits_mut(
        &mut self,
        label: Option<&str>,
    ) -> Result<&mut ApiKeyLimits, ApiKeyManagementError> {
        match label {
            Some(label) => self.key_mut(label).map(|key| &mut key.limits),
            None => Ok(&mut self.limits),
        }
    }

    /// Adds `key`, in place of a pending invitation with its label.
    fn add_key(&mut self, key: ApiKey) -> Result<(), ApiKeyManagementError> {
        self.keys.retain(|it| it.label != key.label || it.invited_until_ms.is_none());
        if self.key(&key.label).is_some() {
            return Err(ApiKeyManagementError::Exists(format!("{}:{}", self.name, key.label)));
        }
        self.keys.push(key);
        Ok(())
    }

    /// Returns the account after `change`. `before` is the account that `name` names, if it exists, and `digest` is that
    /// of a new secret.
    pub(super) fn changed(
        before: Option<&Self>,
        name: &KeyName,
        change: &KeyChange,
        digest: Digest,
        now_ms: i64,
    ) -> Result<Self, ApiKeyManagementError> {
        let mut account = match (before, change) {
            (Some(before), _) => Self { version: before.version + 1, ..before.clone() },
            (None, KeyChange::Create(_) | KeyChange::Invite) if name.account == OWNER_ACCOUNT => {
                return Err(ApiKeyManagementError::Invalid(
                    "name",
                    "owner is reserved for the node's token; choose another",
                ));
            }
            (None, KeyChange::Create(_) | KeyChange::Invite) => {
                Self { keys: Vec::new(), ..Self::new(&name.account, digest, Default::default()) }
            }
            (None, _) => return Err(ApiKeyManagementError::Unknown),
        };
        account.lineage.drain(..account.lineage.len().saturating_sub(LINEAGE_MAX - 1));
        let stamp = digest.as_bytes().first_chunk().map_or(0, |it| u32::from_le_bytes(*it));
        account.lineage.push((account.version, stamp));
        let label = name.label.as_deref();
        let is_named = |key: &ApiKey| label.is_none_or(|it| it == key.label);
        let new_key = ApiKey::new(label.unwrap_or(DEFAULT_LABEL), digest);
        match change {
            KeyChange::Create(limits) if label.is_some() => {
                account.add_key(ApiKey { limits: (**limits).clone(), ..new_key })?
            }
            KeyChange::Create(_) if !account.keys.is_empty() => {
                return Err(ApiKeyManagementError::Exists(account.name));
            }
            KeyChange::Create(limits) => {
                let networks = limits.networks.clone();
                // A person who gets a key again must not lose a limit by omission.
                let mut given = json!(limits).as_object().cloned().unwrap_or_default();
                given.retain(|name, value| match name.as_str() {
                    "networks" => false,
                    "models" => !limits.models.is_empty(),
                    _ => !value.is_null(),
                });
                account.limits = account.limits.merged(&given)?;
                let limits = ApiKeyLimits { networks, ..ApiKeyLimits::default() };
                account.add_key(ApiKey { limits, ..new_key })?
            }
            KeyChange::Invite => {
                let limits = label.and_then(|it| account.key(it)).map(|it| it.limits.clone());
                account.keys.retain(|key| key.invited_until_ms.is_none_or(|end| now_ms < end));
                let mut labels = (1..=KEYS_PER_ACCOUNT_MAX + 1).map(|it| format!("device-{it}"));
                let unused = labels.find(|it| account.key(it).is_none());
                account.add_key(ApiKey {
                    label: name.label.clone().or(unused).unwrap_or_default(),
                    limits: limits.unwrap_or_default(),
                    invited_until_ms: Some(now_ms + INVITATION_VALID_MS),
                    ..new_key
                })?
            }
            KeyChange::Redeem(invitation) => {
                let key = account.key_mut(&new_key.label)?;
                if key.digest != *invitation || !key.is_open_invitation(now_ms) {
                    return Err(ApiKeyManagementError::Unknown);
                }
                *key = ApiKey { limits: key.limits.clone(), ..new_key };
            }
            KeyChange::Rotate if label.is_none() && account.key(DEFAULT_LABEL).is_none() => {
                let mut keys = account.keys.iter_mut().filter(|it| it.invited_until_ms.is_none());
                let (Some(key), None) = (keys.next(), keys.next()) else {
                    let rule = "must be ACCOUNT:LABEL, unless the account has a default key or only one; see: bizra keys";
                    return Err(ApiKeyManagementError::Invalid("name", rule));
                };
                *key = ApiKey { limits: key.limits.clone(), ..ApiKey::new(&key.label, digest) };
            }
            KeyChange::Rotate => {
                let key = account.key_mut(&new_key.label)?;
                *key = ApiKey { limits: key.limits.clone(), ..new_key };
            }
            KeyChange::ReplaceLimits(limits) => *account.limits_mut(label)? = (**limits).clone(),
            // Removing them from the account would report success and leave the keys mapped.
            KeyChange::MergeLimits(patch) if label.is_none() && patch.contains_key("networks") => {
                let rule = "belongs to a key; run: bizra keys change NAME:LABEL --networks NETWORK";
                return Err(ApiKeyManagementError::Invalid("networks", rule));
            }
            KeyChange::MergeLimits(patch) => {
                let limits = account.limits_mut(label)?;
                *limits = limits.merged(patch)?;
            }
            _ if label.is_some_and(|it| account.key(it).is_none()) => {
                return Err(ApiKeyManagementError::Unknown);
            }
            KeyChange::Confirm => {
                account.keys.iter_mut().for_each(|key| key.is_suspended &= !is_named(key))
            }
            KeyChange::Revoke => account.keys.retain(|key| !is_named(key)),
        }
        if before.is_some_and(|it| it.limits.member != account.limits.member) {
            return Err(ApiKeyManagementError::Invalid("member", "cannot be changed"));
        }
        let stays_expired = [before, Some(&account)]
            .iter()
            .all(|it| it.is_some_and(|it| it.limits.is_expired(now_ms)));
        let rotated =
            account.keys.iter().find(|it| *change == KeyChange::Rotate && it.digest == digest);
        if change.issues_secret() && stays_expired
            || rotated.is_some_and(|it| it.is_expired(now_ms))
        {
            let rule = "has passed, so a new key would not work; run: bizra keys change NAME --expires 30d";
            return Err(ApiKeyManagementError::Invalid("expires", rule));
        }
        // A record that a stricter rule would reject must still be revocable.
        if *change != KeyChange::Revoke {
            account.validate()?;
        }
        Ok(account)
    }

    fn validate(&self) -> Result<(), ApiKeyManagementError> {
        self.limits.validate()?;
        self.keys.iter().try_for_each(|key| key.limits.validate())?;
        if self.keys.len() > KEYS_PER_ACCOUNT_MAX {
            return Err(ApiKeyManagementError::Full);
        }
        if !self.limits.networks.is_empty() {
            let rule = "belongs to a key; run: bizra keys create NAME:lan --networks NETWORK";
            return Err(ApiKeyManagementError::Invalid("networks", rule));
        }
        let is_valid_key = |key: &ApiKey| match self.limits.member {
            Some(_) => self.ledger_subaccount(key).is_none(),
            None => key.limits.member.is_none(),
        };
        if !self.keys.iter().all(is_valid_key) {
            let rule = "is a limit for a federation member, which cannot have keys";
            return Err(ApiKeyManagementError::Invalid("member", rule));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
