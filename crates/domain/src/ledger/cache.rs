//! Keeps the loaded accounts consistent with those in the store, and on a replica with those in the database.
//!
//! The store has every account. Beyond the first [`PRELOADED_ACCOUNTS_MAX`], one is loaded at its first use and then stays.

use std::collections::{BTreeMap, HashMap};
use std::ops::Bound;

use bizra_proof::digest::{Digest, domain_separated_digest};

use super::{Account, ApiKeyDenial, ApiKeyRegistry};

/// Number of accounts that are loaded without being used. Their keys can be revoked even while the store is unreadable.
pub const PRELOADED_ACCOUNTS_MAX: usize = 1024;

/// Way to find an account.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AccountLookup {
    /// By its name.
    Name(String),
    /// By the digest of a key or of an invitation code.
    Key(Digest),
}

impl AccountLookup {
    /// Returns the lookup for the secret of a key or for an invitation code.
    pub fn of_secret(secret: &[u8]) -> Self {
        Self::Key(domain_separated_digest(secret))
    }
}

/// The state of an account in the replicas' database.
#[derive(Clone, Debug)]
pub struct AccountUpdate {
    /// Name of the account.
    pub name: String,
    /// [Id](Account::id) of the account.
    pub id: Digest,
    /// The account; `None` if it was removed.
    pub account: Option<Account>,
}

/// Outcome of [`ApiKeyRegistry::reconcile`].
#[derive(Debug, Default)]
pub struct Reconciliation {
    /// Accounts to write back, each with the version that it replaces.
    pub repairs: Vec<(Account, u64)>,
    /// Accounts that were replaced or removed, each with the same account as it is now.
    pub replaced: Vec<(Account, Option<Account>)>,
    /// Names of the accounts whose [revocation](ApiKeyRegistry::record_unconfirmed_revocation) the database now has.
    pub confirmed: Vec<String>,
}

#[derive(Debug, Default)]
pub(super) struct AccountCache {
    /// Whether the store may have an account that is not loaded.
    is_partial: bool,
    /// Changes from the database that the store may lack, by name; `None` is a removal.
    unsaved: BTreeMap<String, Option<Account>>,
    /// Incremented whenever an earlier read of the store may have become stale.
    generation: u64,
    /// Keys that were revoked without the database, by the name of their account.
    unconfirmed: BTreeMap<String, Vec<Digest>>,
    /// End of a replica's grace period, in Unix milliseconds.
    trusted_until_ms: Option<i64>,
}

impl ApiKeyRegistry {
    /// Records that the store has more accounts than were given to [`Self::new`].
    pub fn expect_more_accounts(&mut self) {
        (self.cache.is_partial, self.has_had_accounts) = (true, true);
    }

    /// Whether the store may have an account that is not loaded.
    pub fn is_partial(&self) -> bool {
        self.cache.is_partial
    }

    /// Whether the account is not loaded, although the store may have it.
    pub fn needs_load(&self, lookup: &AccountLookup) -> bool {
        self.cache.is_partial && !self.is_loaded(lookup)
    }

    /// Whether the account is loaded.
    pub fn is_loaded(&self, lookup: &AccountLookup) -> bool {
        match lookup {
            AccountLookup::Name(name) => self.account(name).is_ok(),
            AccountLookup::Key(digest) => self.clients.contains_key(digest),
        }
    }

    /// Returns a number that must be the same before and after a read of the store, or the result may be stale.
    pub fn generation(&self) -> u64 {
        self.cache.generation
    }

    /// Loads the account for `lookup`, if there is one. `stored` is what the store has for it in this
    /// [generation](Self::generation).
    pub fn load(&mut self, lookup: &AccountLookup, stored: Option<Account>) {
        let unsaved = match lookup {
            AccountLookup::Name(name) => self.cache.unsaved.get(name).and_then(Option::as_ref),
            AccountLookup::Key(digest) => {
                let mut accounts = self.cache.unsaved.values().flatten();
                accounts.find(|it| it.keys.iter().any(|key| key.digest == *digest))
            }
        };
        let stored = stored.filter(|it| !self.cache.unsaved.contains_key(&it.name));
        if let Some(account) = unsaved.cloned().or(stored)
            && self.account(&account.name).is_err()
        {
            self.insert(account);
        }
    }

    /// Puts a change of the account `name` in force; `None` removes it. Call it once the store has the change.
    pub fn apply(&mut self, name: &str, account: Option<Account>) {
        let account = account.filter(|it| !it.is_obsolete());
        self.cache.generation += 1;
        if let Some(unsaved) = self.cache.unsaved.get_mut(name) {
            unsaved.clone_from(&account);
        }
        let loaded = self.account(name).ok().cloned();
        loaded.iter().for_each(|it| self.remove(it));
        let Some(account) = account else { return };
        self.has_had_accounts |= account.limits.member.is_none();
        if loaded.is_some()
            || account.must_be_loaded()
            || self.accounts.len() < PRELOADED_ACCOUNTS_MAX
        {
            self.insert(account);
        } else {
            self.cache.is_partial = true;
        }
    }

    /// Brings a page of `stored` accounts up to date. It has the names from `first`, up to `last` if there are more.
    pub fn update_page(
        &self,
        first: &str,
        last: Option<&str>,
        stored: Vec<Account>,
    ) -> Vec<Account> {
        let range = (Bound::Included(first), last.map_or(Bound::Unbounded, Bound::Included));
        let mut page =
            BTreeMap::from_iter(stored.into_iter().map(|it| (it.name.clone(), Some(it))));
        page.extend(self.cache.unsaved.range::<str, _>(range).map(|it| (it.0.clone(), None)));
        page.into_iter().filter_map(|(name, stored)| self.latest(&name, stored.as_ref())).collect()
    }

    fn latest(&self, name: &str, stored: Option<&Account>) -> Option<Account> {
        let unloaded = || self.cache.unsaved.get(name).map_or(stored, Option::as_ref);
        self.account(name).ok().or_else(unloaded).cloned()
    }

    /// Puts `updates` in force, except those that lack something that this replica knows. `stored` has the store's accounts of
    /// these names.
    pub fn reconcile(
        &mut self,
        updates: Vec<AccountUpdate>,
        stored: &HashMap<String, Account>,
        is_revoked: &dyn Fn(&Digest) -> bool,
    ) -> Reconciliation {
        let mut result = Reconciliation::default();
        for AccountUpdate { name, id, account } in updates {
            let before = self.latest(&name, stored.get(&name));
            let own = before.as_ref().filter(|it| it.id == id);
            let unconfirmed = self.cache.unconfirmed.get(&name);
            let is_revoked =
                |key: &Digest| is_revoked(key) || unconfirmed.is_some_and(|it| it.contains(key));
            if let Some(account) = &account
                && let Some(repaired) = account.repaired(own, is_revoked, unconfirmed.is_some())
            {
                // The replica's own copy stays in force until the repaired one arrives.
                result.repairs.push((repaired, account.version));
                continue;
            }
            // The removal of an earlier account of this name.
            if account.is_none() && own.is_none() && before.is_some() {
                continue;
            }
            result.confirmed.extend(self.cache.unconfirmed.remove(&name).map(|_| name.clone()));
            if before != account {
                let successor = |it: &Account| account.clone().filter(|_| it.id == id);
                result.replaced.extend(before.map(|it| (it.clone(), successor(&it))));
                self.cache.unsaved.insert(name.clone(), None);
                self.apply(&name, account);
            }
        }
        result
    }

    /// Returns the changes from the database that the store may lack, by name; `None` is a removal.
    pub fn unsaved_accounts(&self) -> &BTreeMap<String, Option<Account>> {
        &self.cache.unsaved
    }

    /// Records that the store has `saved`, a copy of the [unsaved accounts](Self::unsaved_accounts).
    pub fn mark_accounts_saved(&mut self, saved: &BTreeMap<String, Option<Account>>) {
        self.cache.generation += 1;
        self.cache.unsaved.retain(|name, account| saved.get(name) != Some(account));
    }

    /// Records that this replica has revoked keys of the account `name` without the database.
    pub fn record_unconfirmed_revocation(&mut self, name: String, digests: Vec<Digest>) {
        self.cache.unconfirmed.entry(name).or_default().extend(digests);
    }

    /// Lists the names of the accounts with such a revocation.
    pub fn unconfirmed_revocations(&self) -> Vec<String> {
        self.cache.unconfirmed.keys().cloned().collect()
    }

    /// Sets the time until which a replica accepts credentials without hearing from its database, in Unix milliseconds.
    pub fn trust_until(&mut self, until_ms: i64) {
        self.cache.trusted_until_ms = Some(until_ms);
    }

    /// Checks that the accounts are recent enough to be trusted.
    ///
    /// # Errors
    /// [`ApiKeyDenial::GracePeriodOver`].
    pub fn check_grace_period(&self, now_ms: i64) -> Result<(), ApiKeyDenial> {
        let is_over = self.cache.trusted_until_ms.is_some_and(|it| now_ms > it);
        if is_over { Err(ApiKeyDenial::GracePeriodOver) } else { Ok(()) }
    }
}
