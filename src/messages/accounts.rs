//! Reservation and charging of budgets, in tokens and in money, during a request.
//!
//! The budgets are behind a lock instead of the ledger actor's mailbox: a reservation must last as long as its request,
//! which survives actor restarts, and must be released when the request is dropped.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_domain::inference::ModelInfo;
use bizra_domain::inference::route::{find_model, is_same_model};
use bizra_domain::inference::{InferenceError, InferenceRequest};
use bizra_domain::ledger::{
    Account, AccountLookup, ApiKey, ApiKeyDenial, ApiKeyRegistry, BudgetStatus, ClientPermissions,
    CostEstimate, LedgerEntry, PrivateAnswerMetadata, RequestTokenUpperBound, SpendingReservation,
    TokenReservation, UsageCounters, client_storage_id,
};
use bizra_domain::rate::ClientIdentity;
use bizra_os::clock;
use bizra_proof::digest::domain_separated_digest;
use bizra_proof::question::Salt;
use futures_util::future::BoxFuture;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use crate::messages::ledger::{ApiKeyStatus, LabeledKeyStatus};
use crate::metrics::UsageLedgerMeter;

/// Maximum number of requests per client that may queue while the client's token budget is fully reserved.
const BUDGET_WAITERS_MAX: usize = 32;

/// Maximum time that a request waits for a larger budget lease. Long answers on other replicas may hold the budget that
/// long.
const LEASE_WAIT_MAX: Duration = Duration::from_secs(600);

/// Initial part of the wait for a lease, during which this replica syncs at its highest rate.
const LEASE_WAIT_URGENT: Duration = Duration::from_secs(1);

/// Wait after which a request that needs most of a budget settles for half. Smaller ones could keep it out for ever.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);

/// Longest wait for the sync that shows whether another replica has just created an account or a key.
const SYNC_WAIT_MAX: Duration = Duration::from_secs(2);

/// Function that reads an account from the store. It blocks.
pub type FindAccountFn = dyn Fn(&AccountLookup) -> Result<Option<Account>, String> + Send + Sync;

/// Shared handle to the node's API keys and token budgets; cheap to clone.
#[derive(Clone)]
pub struct ClientAccounts(Arc<ClientAccountsInner>);

struct ClientAccountsInner {
    key_registry: Mutex<ApiKeyRegistry>,
    budget_released: Notify,
    sync_requested: Arc<Notify>,
    /// Number of syncs with the replicas' database that have begun.
    syncs_begun: AtomicU64,
    /// Number of the last sync that has ended; `None` if it failed, and on a single node.
    last_sync: watch::Sender<Option<u64>>,
    find_account: Box<FindAccountFn>,
    /// Number of requests per client that wait for token budget: each waiting request holds one clone of the `Arc`.
    waiters: Mutex<HashMap<ClientIdentity, Arc<()>>>,
    /// Signals that an API key or the owner's token has been revoked.
    revocations: watch::Sender<()>,
    meter: UsageLedgerMeter,
    write_ledger_entry: Box<dyn Fn(LedgerEntry) -> LedgerWrite + Send + Sync>,
    send_alert: Box<dyn Fn(BudgetStatus) + Send + Sync>,
}

/// A queued write to the usage ledger, which resolves once it is durable. Dropping it does not cancel the write.
pub type LedgerWrite = BoxFuture<'static, Result<(), String>>;

impl fmt::Debug for ClientAccounts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClientAccounts")
    }
}

impl Default for ClientAccounts {
    /// Creates an instance without API keys that records no usage.
    fn default() -> Self {
        Self::new(
            ApiKeyRegistry::default(),
            UsageLedgerMeter::default(),
            Box::new(|_| Ok(None)),
            |_| Box::pin(async { Ok(()) }),
            drop,
        )
    }
}

impl ClientAccounts {
    /// Creates the registry of API keys and budgets. `write_ledger_entry` records money, and the tokens of an answer
    /// that never got a signed envelope. `send_alert` gets each budget that reaches 80 %. Neither may block.
    pub fn new(
        key_registry: ApiKeyRegistry,
        meter: UsageLedgerMeter,
        find_account: Box<FindAccountFn>,
        write_ledger_entry: impl Fn(LedgerEntry) -> LedgerWrite + Send + Sync + 'static,
        send_alert: impl Fn(BudgetStatus) + Send + Sync + 'static,
    ) -> Self {
        Self(Arc::new(ClientAccountsInner {
            key_registry: Mutex::new(key_registry),
            budget_released: Notify::new(),
            sync_requested: Arc::default(),
            syncs_begun: AtomicU64::default(),
            last_sync: watch::Sender::new(None),
            find_account,
            waiters: Mutex::default(),
            revocations: watch::Sender::new(()),
            meter,
            write_ledger_entry: Box::new(write_ledger_entry),
            send_alert: Box::new(send_alert),
        }))
    }

    pub(crate) fn lock_key_registry(&self) -> MutexGuard<'_, ApiKeyRegistry> {
        self.0.key_registry.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Loads an account from the store unless it is loaded, and returns whether it exists. May block on disk I/O.
    ///
    /// # Errors
    /// [`ApiKeyDenial::Unreadable`].
    pub(crate) fn load_blocking(&self, lookup: &AccountLookup) -> Result<bool, ApiKeyDenial> {
        let mut registry = self.lock_key_registry();
        while registry.needs_load(lookup) {
            let generation = registry.generation();
            drop(registry);
            let stored = (self.0.find_account)(lookup).map_err(|error| {
                tracing::warn!(error, "failed to load an account");
                ApiKeyDenial::Unreadable
            })?;
            registry = self.lock_key_registry();
            if registry.generation() == generation {
                registry.load(lookup, stored);
                break;
            }
        }
        Ok(registry.is_loaded(lookup))
    }

    /// Like [`Self::authenticate`], after loading the key's account. May block on disk I/O.
    ///
    /// # Errors
    /// [`ApiKeyDenial`].
    pub fn authenticate_blocking(&self, secret: &[u8]) -> Result<ClientIdentity, ApiKeyDenial> {
        self.load_blocking(&AccountLookup::of_secret(secret))?;
        self.authenticate(secret)
    }

    /// Like [`Self::load_blocking`], on a blocking thread if it has to read.
    pub(crate) async fn load_from_store(
        &self,
        lookup: &AccountLookup,
    ) -> Result<bool, ApiKeyDenial> {
        {
            let registry = self.lock_key_registry();
            if !registry.needs_load(lookup) {
                return Ok(registry.is_loaded(lookup));
            }
        }
        let (accounts, lookup) = (self.clone(), lookup.clone());
        let load = bizra_os::task::spawn_blocking(move || accounts.load_blocking(&lookup));
        load.await.unwrap_or(Err(ApiKeyDenial::Unreadable))
    }

    /// Loads an account if it exists. If a replica does not know it, it waits for a sync first.
    pub(crate) async fn load(&self, lookup: &AccountLookup) -> Result<(), ApiKeyDenial> {
        if self.load_from_store(lookup).await? || self.0.last_sync.borrow().is_none() {
            return Ok(());
        }
        let (begun, mut syncs) =
            (self.0.syncs_begun.load(Ordering::Acquire), self.0.last_sync.subscribe());
        self.0.sync_requested.notify_one();
        let synced =
            async { syncs.wait_for(|it| it.is_none_or(|number| number > begun)).await.is_ok() };
        let _ = tokio::time::timeout(SYNC_WAIT_MAX, synced).await;
        self.load_from_store(lookup).await.map(drop)
    }

    /// [Loads](Self::load) and returns the account with this name.
    pub(crate) async fn find(&self, name: &str) -> Result<Option<Account>, ApiKeyDenial> {
        self.load(&AccountLookup::Name(name.to_owned())).await?;
        Ok(self.lock_key_registry().account(name).ok().cloned())
    }

    /// Returns the client that this API key secret belongs to, if its account is loaded.
    ///
    /// # Errors
    /// [`ApiKeyDenial`].
    pub fn authenticate(&self, secret: &[u8]) -> Result<ClientIdentity, ApiKeyDenial> {
        self.lock_key_registry().authenticate(secret, clock::now_ms())
    }

    /// Puts a stored change of the account `name` in force; `None` removes it.
    pub(crate) fn apply(&self, name: &str, account: Option<Account>) {
        let account = account.filter(|it| !it.is_obsolete());
        let mut registry = self.lock_key_registry();
        let removed = registry.account(name).ok().filter(|_| account.is_none()).cloned();
        registry.apply(name, account);
        drop(registry);
        self.on_accounts_changed(removed.iter());
    }

    /// Ends the requests and WebSockets of the keys that are gone, and drops the metrics of the `removed` accounts.
    pub(crate) fn on_accounts_changed<'a>(&self, removed: impl Iterator<Item = &'a Account>) {
        removed.for_each(|it| self.0.meter.remove_account(&it.ledger_account()));
        self.notify_revocation();
        // A budget may have grown.
        self.wake_budget_waiters();
    }

    /// Runs `work`, and drops it as soon as the API key of `client` is revoked or rotated.
    ///
    /// # Errors
    /// The error of `work`, or [`ApiKeyDenial::UnknownKey`].
    pub(crate) async fn run_until_revoked<T, E: From<ApiKeyDenial>>(
        &self,
        client: ClientIdentity,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<T, E> {
        if !matches!(client, ClientIdentity::Key(_)) {
            return work.await;
        }
        let mut revocations = self.subscribe_to_revocations();
        let is_revoked = || self.lock_key_registry().key_for_client(client).is_none();
        let revoked = async { while !is_revoked() && revocations.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            () = revoked => Err(ApiKeyDenial::UnknownKey.into()),
            result = work => result,
        }
    }

    /// Returns the notifier that makes this replica synchronize its API keys and budget shares with the shared database
    /// immediately, instead of at the next interval.
    pub(crate) fn cluster_sync_notifier(&self) -> &Arc<Notify> {
        &self.0.sync_requested
    }

    /// Records that a sync with the replicas' database begins, and returns its number.
    pub(crate) fn begin_sync(&self) -> u64 {
        self.0.syncs_begun.fetch_add(1, Ordering::AcqRel) + 1
    }

    /// Records that the sync with this number has ended; `None` if it has failed.
    pub(crate) fn end_sync(&self, number: Option<u64>) {
        self.0.last_sync.send_replace(number);
        // A failure may also end a wait for a lease.
        self.wake_budget_waiters();
    }

    fn on_budget_released(&self) {
        self.wake_budget_waiters();
        if self.lock_key_registry().has_contended_leases() {
            self.0.sync_requested.notify_one();
        }
    }

    /// Makes the requests that wait for token budget try again.
    pub(crate) fn wake_budget_waiters(&self) {
        self.0.budget_released.notify_waiters();
    }

    /// Makes running requests and open WebSockets check their credentials again.
    pub(crate) fn notify_revocation(&self) {
        self.0.revocations.send_replace(());
    }

    /// Returns a receiver that is notified on each [`notify_revocation`](Self::notify_revocation).
    pub(crate) fn subscribe_to_revocations(&self) -> watch::Receiver<()> {
        self.0.revocations.subscribe()
    }

    /// Returns the salt that isolates a client's prompt cache from other clients' ([`InferenceRequest::cache_salt`]);
    /// `None` for the node's owner.
    pub fn cache_salt(&self, client: ClientIdentity) -> Option<String> {
        if client.is_owner() {
            return None;
        }
        let id = self.lock_key_registry().storage_id(client).unwrap_or_default();
        Some(Self::cache_salt_of_storage_id(&id))
    }

    /// Returns the [`cache_salt`](Self::cache_salt) of the account with this storage id.
    pub fn cache_salt_of_storage_id(storage_id: &str) -> String {
        // Hashed, because it is sent to model servers.
        domain_separated_digest(storage_id.as_bytes()).to_hex()
    }

    /// Returns the status of an account and its keys, including their usage today.
    pub(crate) fn account_status(&self, account: &Account) -> ApiKeyStatus {
        let now_ms = clock::now_ms();
        let registry = self.lock_key_registry();
        let (tokens_today, tokens_reserved) =
            registry.spent_and_reserved_tokens(&account.ledger_account(), now_ms);
        let own_tokens = |key: &ApiKey| {
            let subaccount = account.ledger_subaccount(key)?;
            Some(registry.spent_and_reserved_tokens(&subaccount, now_ms).0)
        };
        let key_status = |key: &ApiKey| LabeledKeyStatus {
            label: key.label.clone(),
            limits: key.limits.clone(),
            expired: key.is_expired(now_ms),
            suspended: key.is_suspended,
            invited: key.invited_until_ms.is_some(),
            tokens_today: own_tokens(key).unwrap_or_else(|| {
                if tokens_today == 0 {
                    return 0;
                }
                // Only the first sum has revoked keys, and only the second has keys that other replicas alone served.
                let all_keys = registry.spent_by_subaccounts(&account.ledger_account(), now_ms);
                tokens_today
                    .saturating_sub(all_keys.max(account.keys.iter().filter_map(own_tokens).sum()))
            }),
        };
        ApiKeyStatus {
            name: account.name.clone(),
            limits: account.limits.clone(),
            expired: account.limits.is_expired(now_ms),
            suspended: account.keys.iter().any(|key| key.is_suspended),
            tokens_today,
            tokens_reserved,
            keys: account.keys.iter().map(key_status).collect(),
            pending_replicas: Vec::new(),
        }
    }

    /// Returns what the limits of a client's account and key allow.
    pub fn permissions(&self, client: ClientIdentity) -> ClientPermissions {
        self.lock_key_registry().permissions(client)
    }

    /// Returns the models that a client may use; `None` means all.
    pub fn allowed_models(&self, client: ClientIdentity) -> Option<Vec<String>> {
        self.permissions(client).allowed_models
    }

    /// Returns the federation peers that may serve a client's requests; `None` means all.
    pub fn allowed_peers(&self, client: ClientIdentity) -> Option<Vec<String>> {
        self.permissions(client).allowed_members
    }

    /// Removes the models that `client` may not use. An allowlist entry is matched against model aliases only if no model
    /// has it as its own name, because a fine-tune often has its base model's name as an alias, from its GGUF header.
    pub fn retain_allowed_models(&self, client: ClientIdentity, models: &mut Vec<ModelInfo>) {
        let Some(allowed) = self.allowed_models(client) else { return };
        let is_listed = |name: &&String| models.iter().any(|it| is_same_model(&it.name, name));
        let (names, aliases): (Vec<_>, Vec<_>) = allowed.iter().partition(is_listed);
        models.retain(|model| {
            names.iter().any(|name| is_same_model(&model.name, name))
                || aliases.iter().any(|alias| find_model([model], alias).is_some())
        });
    }

    /// Reserves tokens until the returned hold is dropped. If the client's other requests have reserved the remaining
    /// budget, waits for them, since most use far less than they reserve. In a cluster, also waits for this replica to
    /// obtain a larger share (lease) of the budget.
    ///
    /// # Errors
    /// [`ApiKeyDenial`].
    pub async fn reserve_token_budget(
        &self,
        client: ClientIdentity,
        usage_max: RequestTokenUpperBound<'_>,
    ) -> Result<Arc<TokenBudgetHold>, ApiKeyDenial> {
        let reserve = |is_overdue| {
            self.lock_key_registry().reserve(
                client,
                RequestTokenUpperBound { is_overdue, ..usage_max },
                clock::now_ms(),
            )
        };
        let reservation = self.wait_for_budget(client, reserve).await.inspect_err(|_| {
            self.lock_key_registry()
                .account_of(client)
                .inspect(|account| self.0.meter.record_request(account, "denied"));
        })?;
        Ok(Arc::new(TokenBudgetHold {
            accounts: self.clone(),
            client,
            reservation,
            state: Mutex::default(),
        }))
    }

    /// Calls `reserve` until it succeeds, or fails for a reason that waiting does not remove. Its argument is whether the
    /// request is overdue.
    async fn wait_for_budget<T>(
        &self,
        client: ClientIdentity,
        mut reserve: impl FnMut(bool) -> Result<T, ApiKeyDenial>,
    ) -> Result<T, ApiKeyDenial> {
        let (mut waiter_guard, mut lease_requested_at) = (None, None);
        let started_at = Instant::now();
        loop {
            let budget_released = self.0.budget_released.notified();
            let result = reserve(started_at.elapsed() >= OVERDUE_AFTER);
            let may_wait = match result {
                Err(ApiKeyDenial::LeasePending) => {
                    let waited = lease_requested_at.get_or_insert_with(Instant::now).elapsed();
                    if waited < LEASE_WAIT_URGENT {
                        self.0.sync_requested.notify_one();
                    }
                    waited < LEASE_WAIT_MAX
                }
                _ => matches!(result, Err(ApiKeyDenial::BudgetReserved)),
            };
            if may_wait
                && Arc::strong_count(
                    waiter_guard.get_or_insert_with(|| self.new_waiter_guard(client)),
                ) <= BUDGET_WAITERS_MAX + 1
            {
                budget_released.await;
                continue;
            }
            return result;
        }
    }

    /// Returns a guard that counts the request as waiting for `client`'s budget until it is dropped. Its strong count
    /// is the number of that client's waiting requests, plus one.
    fn new_waiter_guard(&self, client: ClientIdentity) -> Arc<()> {
        let mut waiters = self.0.waiters.lock().unwrap_or_else(PoisonError::into_inner);
        waiters.retain(|_, guard| Arc::strong_count(guard) > 1);
        Arc::clone(waiters.entry(client.without_key()).or_default())
    }
}

/// Reservation of tokens from a client's budget for one request. If dropped before the request is billed, it charges
/// the tokens used so far and releases the rest.
#[derive(Debug)]
pub struct TokenBudgetHold {
    accounts: ClientAccounts,
    /// Client that made the request.
    pub client: ClientIdentity,
    /// Reserved budget of the request.
    pub reservation: TokenReservation,
    state: Mutex<ReservationBillingState>,
}

#[derive(Debug, Default)]
struct ReservationBillingState {
    pending_debit: Option<LedgerEntry>,
    is_charged: bool,
    has_failed: bool,
    has_sent_output: bool,
}

impl TokenBudgetHold {
    /// Returns the federation peers that may serve the request; `None` means all.
    pub fn allowed_peers(&self) -> Option<Vec<String>> {
        self.accounts.allowed_peers(self.client)
    }

    fn state(&self) -> MutexGuard<'_, ReservationBillingState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Creates a pending charge to the client's account for the tokens (`usage`) that this request used. `machine` and
    /// `model` name the machine and the model that served the request.
    pub fn create_usage_charge(
        self: &Arc<Self>,
        machine: &str,
        model: &str,
        usage: UsageCounters,
    ) -> PendingUsageCharge {
        let TokenReservation { day, account, subaccount, .. } = &self.reservation;
        let account = subaccount.as_ref().unwrap_or(account);
        // Truncated, because a peer chooses the name of its model.
        let (machine, model) = (machine.to_owned(), format!("{model:.128}"));
        PendingUsageCharge {
            debit: LedgerEntry { day: *day, account: account.clone(), machine, model, usage },
            conversation: None,
            salt: None,
            hold: Arc::clone(self),
        }
    }

    /// Reserves money for one call of `model` at the provider `machine`, and waits as for tokens. `estimate` is called
    /// only if a budget applies; it returns `None` if the price is unknown.
    ///
    /// The reservation is written to the ledger before this returns, so that a crash cannot lose a charge.
    ///
    /// # Errors
    /// [`InferenceError::Denied`], or [`InferenceError::Unavailable`] if the ledger cannot be written.
    pub async fn reserve_spending(
        &self,
        machine: &str,
        model: &str,
        estimate: impl Fn() -> Option<CostEstimate>,
    ) -> Result<SpendingHold, InferenceError> {
        let TokenReservation { account, subaccount, .. } = &self.reservation;
        let account = subaccount.as_ref().unwrap_or(account);
        let reserve_with = |estimate| {
            let mut registry = self.accounts.lock_key_registry();
            registry.reserve_spending(account, machine, model, estimate, clock::now_ms())
        };
        let reservation = match reserve_with(None) {
            Err(ApiKeyDenial::UnknownPrice(_)) => {
                let estimate = estimate();
                let reserve =
                    |is_overdue| reserve_with(estimate.map(|it| CostEstimate { is_overdue, ..it }));
                self.accounts.wait_for_budget(self.client, reserve).await
            }
            reservation => reservation,
        }?;
        let mut hold = SpendingHold {
            accounts: self.accounts.clone(),
            entry: LedgerEntry {
                day: reservation.day,
                account: account.clone(),
                machine: machine.to_owned(),
                model: format!("{model:.128}"),
                usage: UsageCounters::default(),
            },
            prepaid_nanousd: reservation.nanousd.cast_signed(),
            reservation: Some(reservation),
        };
        let prepayment =
            UsageCounters { cost_nanousd: hold.prepaid_nanousd, ..UsageCounters::default() };
        if let Some(write) = hold.write(prepayment)
            && let Err(error) = write.await
        {
            hold.prepaid_nanousd = 0;
            return Err(InferenceError::Unavailable(format!(
                "cannot reserve from the budget: {error}"
            )));
        }
        Ok(hold)
    }

    /// Returns a copy of this token reservation that charges no tokens to the client. Used for extra model calls that the
    /// node itself makes for the request, which are still queued under the client's identity, and cost it what a
    /// provider charges.
    pub fn clone_without_billing(&self) -> Arc<Self> {
        Arc::new(Self {
            accounts: self.accounts.clone(),
            client: self.client,
            reservation: self.reservation.clone(),
            // Nothing is settled or written for a request that counts as charged.
            state: Mutex::new(ReservationBillingState { is_charged: true, ..Default::default() }),
        })
    }

    /// Divides this unused hold into `count` holds (at least 1), which are charged and released separately.
    pub fn split(&self, count: usize) -> Vec<Arc<Self>> {
        // The parts take over the reservation, so dropping this hold must not release it.
        self.state().is_charged = true;
        let part = |index| {
            // These shares add up to exactly `total`.
            let share = |total: usize| total.saturating_add(index) / count;
            let reservation = TokenReservation {
                input_max: share(self.reservation.input_max),
                output_max: share(self.reservation.output_max),
                ..self.reservation.clone()
            };
            let accounts = self.accounts.clone();
            Arc::new(Self { accounts, client: self.client, reservation, state: Mutex::default() })
        };
        (0..count).map(part).collect()
    }

    /// Whether a model has done billable work for the request.
    pub fn has_billable_usage(&self) -> bool {
        self.state().pending_debit.is_some()
    }

    /// Records that output has reached the client, which now owes `usage` even if the request fails. Updates the charge
    /// of [`PendingUsageCharge::charge_on_drop`].
    pub fn record_output_sent(&self, usage: UsageCounters) {
        let mut state = self.state();
        state.has_sent_output = true;
        state.pending_debit.iter_mut().for_each(|debit| debit.usage = usage);
    }

    /// Records that the request failed through no fault of the client. It is then billed only if text was sent.
    pub fn mark_request_failed(&self) {
        self.state().has_failed = true;
    }

    fn settle_reservation(&self, usage: UsageCounters, outcome: &'static str) {
        let (meter, account) = (&self.accounts.0.meter, &self.reservation.account);
        self.accounts
            .lock_key_registry()
            .settle_reservation(&self.reservation, usage.total_tokens());
        self.accounts.on_budget_released();
        meter.record_request(account, outcome);
        meter.record_tokens(account, usage.total_tokens());
    }
}

impl Drop for TokenBudgetHold {
    fn drop(&mut self) {
        let ReservationBillingState { pending_debit, is_charged, has_failed, has_sent_output } =
            std::mem::take(&mut *self.state());
        match pending_debit.filter(|_| has_sent_output || !has_failed) {
            _ if is_charged => {}
            Some(debit) => {
                let usage = debit.usage;
                drop((self.accounts.0.write_ledger_entry)(debit));
                self.settle_reservation(
                    usage,
                    if usage.output_tokens > 0 { "begun" } else { "abandoned" },
                );
            }
            None => self.settle_reservation(
                UsageCounters::default(),
                if has_failed { "failed" } else { "abandoned" },
            ),
        }
    }
}

/// Money reserved for one call of a provider. Dropping it charges what was added, and releases the rest.
#[derive(Debug)]
pub struct SpendingHold {
    accounts: ClientAccounts,
    /// `None` once it is settled.
    reservation: Option<SpendingReservation>,
    /// The charges so far.
    entry: LedgerEntry,
    /// The amount that the ledger holds for this call.
    prepaid_nanousd: i64,
}

impl SpendingHold {
    /// Returns the number of output tokens that the budgets cover, if that is fewer than the estimate's.
    pub fn output_limit(&self) -> Option<u64> {
        self.reservation.as_ref()?.output_limit
    }

    /// Adds what the provider charges, in billionths of a US dollar; `None` if the price is unknown.
    pub fn add_cost(&mut self, nanousd: Option<u64>) {
        self.entry.usage += UsageCounters {
            cost_nanousd: nanousd.map_or(0, u64::cast_signed),
            unpriced_requests: nanousd.is_none().into(),
            ..UsageCounters::default()
        };
    }

    /// Replaces the reservation by the charges. Returns the write to the ledger, if one is needed.
    pub fn settle(&mut self) -> Option<LedgerWrite> {
        let (reservation, usage) = (self.reservation.take()?, self.entry.usage);
        // Queued first, so that no call is admitted on money that the ledger still holds.
        let write = self.write(UsageCounters {
            cost_nanousd: usage.cost_nanousd - self.prepaid_nanousd,
            ..usage
        });
        let cost = usage.cost_nanousd.cast_unsigned();
        let alerts = self.accounts.lock_key_registry().settle_spending(&reservation, cost);
        self.accounts.on_budget_released();
        alerts.into_iter().for_each(&self.accounts.0.send_alert);
        write
    }

    fn write(&self, usage: UsageCounters) -> Option<LedgerWrite> {
        let entry = || LedgerEntry { usage, ..self.entry.clone() };
        (usage != UsageCounters::default()).then(|| (self.accounts.0.write_ledger_entry)(entry()))
    }
}

impl Drop for SpendingHold {
    fn drop(&mut self) {
        drop(self.settle());
    }
}

/// Token usage of a request that has not been charged to the client's account yet. Keeps the request's budget
/// reservation alive until the charge is persisted, which prevents double billing.
#[derive(Clone, Debug)]
pub struct PendingUsageCharge {
    /// Usage ledger entry that debits the client's account.
    pub debit: LedgerEntry,
    /// Id of the conversation that the billed answer continues, if any.
    pub conversation: Option<String>,
    salt: Option<Salt>,
    hold: Arc<TokenBudgetHold>,
}

impl PendingUsageCharge {
    /// Makes this the request's fallback charge: if the request ends without a persisted charge, for example because
    /// the client disconnected, this usage is billed when its token reservation is dropped.
    pub fn charge_on_drop(self) {
        self.hold.state().pending_debit = Some(self.debit);
    }

    /// Attaches the prompt hash salt and the conversation id of `request` to this charge, to be stored with the answer.
    #[must_use]
    pub fn with_request_metadata(self, request: &InferenceRequest) -> Self {
        // The hash includes the client id, so that a client cannot add a turn to another client's conversation.
        let hash = |session: &String| {
            domain_separated_digest(
                format!("{}\0{session}", self.requesting_client_id()).as_bytes(),
            )
        };
        let conversation =
            request.session_id.as_ref().map(|it| format!("{:.32}", hash(it).to_hex()));
        Self { conversation, salt: request.salt, ..self }
    }

    fn requesting_client_id(&self) -> String {
        client_storage_id(self.hold.client, &self.hold.reservation.account)
    }

    /// Returns the metadata to store with a signed answer: the client that it belongs to, the usage charge, the prompt
    /// hash salt, and its position (`conversation_turn`) in the conversation.
    pub fn to_answer_metadata(&self, conversation_turn: Option<u64>) -> PrivateAnswerMetadata {
        PrivateAnswerMetadata {
            owner: Some(self.requesting_client_id()),
            debit: self.debit.clone(),
            salt: self.salt,
            turn: self.conversation.clone().zip(conversation_turn),
        }
    }

    /// Records that the charge is persisted, and replaces the reserved tokens in the budget by those actually used.
    pub fn mark_charge_persisted(&self) {
        if !std::mem::replace(&mut self.hold.state().is_charged, true) {
            self.hold.settle_reservation(self.debit.usage, "answered");
        }
    }
}
