//! Authentication of API keys, and the rules for what a client may read and change.

use std::net::IpAddr;

use bizra_proof::digest::{Digest, domain_separated_digest};

use super::{
    ANONYMOUS_CLIENT_ID, Account, ApiKey, ApiKeyDenial, ApiKeyLimits, ApiKeyManagementError,
    ApiKeyRegistry, KeyChange, KeyName, MEMBER_PREFIX, OWNER_ACCOUNT, client_storage_id,
    ledger_account_name, member_account_name,
};
use crate::pattern::document::MemoryAccessScope;
use crate::rate::ClientIdentity;
use crate::request_record::conversations::{ConversationRules, lower_limit};
use crate::request_record::repetition::LoopPolicy;

/// What the limits of a client's account and key together allow. The default is that of a client without limits.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientPermissions {
    /// Allowed models, including fallback models, named as in the limits; `None` means all.
    pub allowed_models: Option<Vec<String>>,
    /// Federation members that may serve the client; `None` means all.
    pub allowed_members: Option<Vec<String>>,
    /// Whether requests must not go to an external backend.
    pub never_external: bool,
    /// Whether documents and preferences are added to chat requests by default.
    pub memory: bool,
    /// Whether preferences are added to every chat request.
    pub preferences: bool,
}

/// Intersection of two allowlists, where `None` allows everything.
fn intersection(first: Option<Vec<String>>, second: Option<Vec<String>>) -> Option<Vec<String>> {
    match (first, second) {
        (Some(first), Some(second)) => {
            Some(first.into_iter().filter(|it| second.contains(it)).collect())
        }
        (first, second) => first.or(second),
    }
}

impl ApiKeyRegistry {
    /// Iterates over the loaded accounts.
    pub fn accounts(&self) -> impl Iterator<Item = &Account> {
        self.accounts.values()
    }

    /// Looks up a loaded account by name.
    ///
    /// # Errors
    /// [`ApiKeyManagementError::Unknown`].
    pub fn account(&self, name: &str) -> Result<&Account, ApiKeyManagementError> {
        let members = self.accounts.range(MEMBER_PREFIX.to_owned()..).map(|it| it.1);
        let mut candidates =
            self.accounts.get(&ledger_account_name(name)).into_iter().chain(members);
        candidates.find(|it| it.name == name).ok_or(ApiKeyManagementError::Unknown)
    }

    /// Loads or replaces an account. Its former keys stop working.
    pub(super) fn insert(&mut self, account: Account) {
        self.remove(&account);
        let name = account.ledger_account();
        if account.limits.member.is_none() {
            self.has_had_accounts = true;
            for key in &account.keys {
                self.clients.insert(key.digest, name.clone());
                self.networks.extend(key.limits.parsed_networks().map(|it| (it, key.digest)));
            }
            self.names.insert(account.client_identity(&account.id).without_key(), name.clone());
        }
        if !account.is_obsolete() {
            self.accounts.insert(name, account);
        }
    }

    /// Removes an account with its keys.
    pub(super) fn remove(&mut self, account: &Account) {
        let Some(stored) = self.accounts.remove(&account.ledger_account()) else { return };
        self.names.remove(&stored.client_identity(&stored.id).without_key());
        for key in stored.keys {
            self.clients.remove(&key.digest);
            self.networks.retain(|(_, digest)| *digest != key.digest);
        }
    }

    /// Whether callers without a credential may be served as guests. The first account ends that, at least until a
    /// restart: if it is removed, it is usually about to be replaced.
    pub fn admits_guests(&self) -> bool {
        !self.has_had_accounts
    }

    /// Ends the access of guests, because accounts may have been lost.
    pub fn refuse_guests(&mut self) {
        self.has_had_accounts = true;
    }

    /// Returns the account whose limits apply to a client; `None` if it has none, or its key is revoked.
    pub fn account_for_client(&self, client: ClientIdentity) -> Option<&Account> {
        match client {
            ClientIdentity::Member(id) => self.accounts.get(&member_account_name(id)),
            _ => self.key_for_client(client).map(|(account, _)| account),
        }
    }

    /// Returns the key that authenticated a client, with its account; `None` if there was none, or it is revoked.
    pub fn key_for_client(&self, client: ClientIdentity) -> Option<(&Account, &ApiKey)> {
        let account = self.accounts.get(self.names.get(&client.without_key())?)?;
        let key = account.keys.iter().find(|it| account.client_identity(&it.digest) == client)?;
        Some((account, key))
    }

    fn key_by_digest(&self, digest: &Digest) -> Option<(&Account, &ApiKey)> {
        let account = self.accounts.get(self.clients.get(digest)?)?;
        Some((account, account.keys.iter().find(|key| key.digest == *digest)?))
    }

    /// Usage ledger account that a client's requests are charged to; `None` for a revoked API key.
    pub fn account_of(&self, client: ClientIdentity) -> Option<String> {
        match client {
            ClientIdentity::Key(_) => self.account_for_client(client).map(Account::ledger_account),
            ClientIdentity::Member(id) => Some(member_account_name(id)),
            ClientIdentity::Agent(name) => {
                Some(format!("agent:{}", name.trim_ascii_end().escape_ascii()))
            }
            ClientIdentity::V4(_) | ClientIdentity::V6(_) | ClientIdentity::Anonymous => {
                Some(OWNER_ACCOUNT.to_owned())
            }
        }
    }

    /// Returns what a client may do. A revoked key may use no model and no other machine.
    pub fn permissions(&self, client: ClientIdentity) -> ClientPermissions {
        let Some(Account { limits, .. }) = self.account_for_client(client) else {
            let is_revoked = matches!(client, ClientIdentity::Key(_));
            return ClientPermissions {
                allowed_models: is_revoked.then(Vec::new),
                allowed_members: is_revoked.then(Vec::new),
                never_external: is_revoked,
                ..ClientPermissions::default()
            };
        };
        let unlimited = ApiKeyLimits::default();
        let own = self.key_for_client(client).map_or(&unlimited, |(_, key)| &key.limits);
        let mut own_models = own.allowed_models();
        own_models.iter_mut().for_each(|it| it.extend(limits.fallback_model.clone()));
        ClientPermissions {
            allowed_models: intersection(own_models, limits.allowed_models()),
            allowed_members: intersection(
                own.allowed_members.clone(),
                limits.allowed_members.clone(),
            ),
            never_external: limits.never_external || own.never_external,
            memory: limits.memory || own.memory,
            preferences: limits.preferences || own.preferences,
        }
    }

    /// Returns the limits on each conversation of a client. `on_loop` applies unless its account has a policy.
    pub fn conversation_rules(
        &self,
        client: ClientIdentity,
        on_loop: LoopPolicy,
    ) -> ConversationRules {
        let unlimited = ApiKeyLimits::default();
        let account = self.account_for_client(client).map_or(&unlimited, |it| &it.limits);
        let key = self.key_for_client(client).map_or(&unlimited, |(_, key)| &key.limits);
        ConversationRules {
            on_loop: account.on_loop.unwrap_or(on_loop).max(key.on_loop.unwrap_or_default()),
            tokens_max: lower_limit(account.tokens_per_conversation, key.tokens_per_conversation),
            usd_max: lower_limit(account.usd_per_conversation, key.usd_per_conversation),
        }
    }

    /// Authenticates a client by its key secret.
    ///
    /// # Errors
    /// [`ApiKeyDenial::UnknownKey`], [`ApiKeyDenial::Expired`], [`ApiKeyDenial::Suspended`] or [`ApiKeyDenial::GracePeriodOver`].
    pub fn authenticate(&self, secret: &[u8], now_ms: i64) -> Result<ClientIdentity, ApiKeyDenial> {
        self.authenticate_digest(&domain_separated_digest(secret), now_ms)
    }

    /// Authenticates a client as the key with the narrowest [network](ApiKeyLimits::networks) that contains `address`;
    /// `None` if there is no such key.
    pub fn authenticate_address(
        &self,
        address: IpAddr,
        now_ms: i64,
    ) -> Option<Result<ClientIdentity, ApiKeyDenial>> {
        let matching = self.networks.iter().filter(|(it, _)| it.contains(&address.to_canonical()));
        let (_, digest) = matching.max_by_key(|(network, _)| network.prefix_len())?;
        Some(self.authenticate_digest(digest, now_ms))
    }

    fn authenticate_digest(
        &self,
        digest: &Digest,
        now_ms: i64,
    ) -> Result<ClientIdentity, ApiKeyDenial> {
        self.check_grace_period(now_ms)?;
        let (account, key) = self.key_by_digest(digest).ok_or(ApiKeyDenial::UnknownKey)?;
        if key.invited_until_ms.is_some() {
            Err(ApiKeyDenial::UnknownKey)
        } else if account.limits.is_expired(now_ms) || key.is_expired(now_ms) {
            Err(ApiKeyDenial::Expired)
        } else if key.is_suspended {
            Err(ApiKeyDenial::Suspended)
        } else {
            Ok(account.client_identity(digest))
        }
    }

    /// Returns the name of the key whose invitation code has this digest, if it can be redeemed.
    pub fn find_invitation(&self, digest: &Digest, now_ms: i64) -> Option<KeyName> {
        let (account, key) = self.key_by_digest(digest)?;
        let name = KeyName { account: account.name.clone(), label: Some(key.label.clone()) };
        (key.is_open_invitation(now_ms) && !account.limits.is_expired(now_ms)).then_some(name)
    }

    /// Whether `client` may manage the keys and export the data of the account called `name`.
    pub fn may_manage_account(&self, client: ClientIdentity, name: &str) -> bool {
        let is_own =
            |(account, key): (&Account, &ApiKey)| account.name == name && key.may_manage_account();
        client.is_owner() || self.key_for_client(client).is_some_and(is_own)
    }

    /// Returns the account, which must be loaded if it exists, as it is after `caller` makes `change`. `digest` is that of a new
    /// secret, for the changes that [issue one](KeyChange::issues_secret).
    ///
    /// # Errors
    /// [`ApiKeyManagementError`].
    pub fn plan_change(
        &self,
        caller: ClientIdentity,
        name: &KeyName,
        change: &KeyChange,
        digest: Digest,
        now_ms: i64,
    ) -> Result<Account, ApiKeyManagementError> {
        let is_allowed = match change {
            // The code is the credential.
            KeyChange::Redeem(_) => true,
            _ if caller.is_owner() => true,
            KeyChange::Confirm => false,
            _ => name.label.is_some() && self.may_manage_account(caller, &name.account),
        };
        if !is_allowed {
            return Err(ApiKeyManagementError::Forbidden);
        }
        let before = self.account(&name.account).ok();
        let after = Account::changed(before, name, change, digest, now_ms)?;
        for key in &after.keys {
            let old_key = before.and_then(|it| it.key(&key.label));
            if key.limits.networks == old_key.map_or(&[][..], |it| &it.limits.networks) {
                continue;
            }
            if !caller.is_owner() {
                return Err(ApiKeyManagementError::Forbidden);
            }
            let taken = self.networks.iter().find(|(network, digest)| {
                *digest != key.digest && key.limits.parsed_networks().any(|it| it == *network)
            });
            if let Some((account, other)) = taken.and_then(|(_, it)| self.key_by_digest(it)) {
                let name = format!("{}:{}", account.name, other.label);
                return Err(ApiKeyManagementError::Exists(name));
            }
        }
        if let Some(other) = self.accounts.get(&after.ledger_account()).filter(|_| before.is_none())
        {
            return Err(ApiKeyManagementError::Exists(other.name.clone()));
        }
        Ok(after)
    }

    /// Returns the id that marks stored data as the client's; `None` for a revoked API key.
    pub fn storage_id(&self, client: ClientIdentity) -> Option<String> {
        self.account_of(client).map(|account| client_storage_id(client, &account))
    }

    /// Whether `client` may read a stored signed answer. [`owner`](super::PrivateAnswerMetadata::owner) is the id of
    /// the client that the answer was generated for.
    pub fn may_read_envelope(&self, client: ClientIdentity, owner: Option<&str>) -> bool {
        client.is_owner() || self.storage_id(client).is_some_and(|id| Some(&*id) == owner)
    }

    /// Returns the account whose documents `client` reads and writes; `None` for a guest or a revoked API key.
    pub fn memory_access_scope(&self, client: ClientIdentity) -> Option<MemoryAccessScope> {
        let id = self.storage_id(client).filter(|_| client != ClientIdentity::Anonymous)?;
        Some(MemoryAccessScope { id, can_read_patterns: !client.is_api_key_or_federation_peer() })
    }

    /// Whether `id`, made by [`client_storage_id`], belongs to an account that no longer exists. An account of that name
    /// must be loaded, if there is one.
    pub fn is_id_of_removed_account(&self, id: &str) -> bool {
        let Some((account, _)) = id.split_once('#') else { return false };
        self.accounts.get(account).is_none_or(|account| account.storage_id() != id)
    }

    /// Returns the [storage ids](client_storage_id) whose saved conversations `client` may use, its own first. A guest
    /// has none. The node's owner also has those that earlier versions saved for local callers without a token.
    pub fn accessible_conversation_owners(&self, client: ClientIdentity) -> Vec<String> {
        let own_id = self.storage_id(client).filter(|_| client != ClientIdentity::Anonymous);
        let inherited = client.is_owner().then(|| ANONYMOUS_CLIENT_ID.to_owned());
        own_id.into_iter().chain(inherited).collect()
    }
}
