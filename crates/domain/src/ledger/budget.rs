//! Enforces the quotas and rate limits of accounts and their keys.
//!
//! Tokens are reserved before a request and settled after it. A request is admitted if its reservation fits beside the
//! others. One that needs more than is left runs alone, so a budget is overrun by at most one prompt.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bizra_proof::digest::Digest;
use bizra_proof::envelope::format_timestamp;
use ipnet::IpNet;

use super::cache::AccountCache;
use super::lease::{BudgetRest, SharedQuotas, admit};
use super::spending::Spending;
use super::{
    Account, ApiKeyLimits, BudgetStatus, DAY_MS, LedgerEntry, parent_account, utc_days_since_epoch,
};
use crate::rate::ClientIdentity;

const MINUTE_US: i64 = 60_000_000;

/// Upper bound on the usage of a request.
#[derive(Clone, Copy, Debug)]
pub struct RequestTokenUpperBound<'a> {
    /// Requested model.
    pub model: Option<&'a str>,
    /// Maximum prompt tokens.
    pub input_max: usize,
    /// Maximum completion tokens.
    pub output_max: usize,
    /// Whether the request has waited so long that a shorter answer is better than waiting on.
    pub is_overdue: bool,
}

/// Tokens reserved for one request, and the limits that apply to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenReservation {
    /// Account to charge.
    pub account: String,
    /// [Subaccount](Account::ledger_subaccount) of the client's key, which is charged too.
    pub subaccount: Option<String>,
    /// Day whose budget is charged; see [`utc_days_since_epoch`].
    pub day: u32,
    /// Model to use: the requested one, or the API key's default or fallback model.
    pub model: Option<String>,
    /// Maximum number of prompt tokens that the request may use.
    pub input_max: usize,
    /// Maximum completion tokens: as requested, capped at the remaining budget.
    pub output_max: usize,
    /// Tokens left of the tightest daily budget before this request; `u64::MAX` without a budget.
    pub budget_left: u64,
    /// Whether an answer without a limit could exceed the rest of a budget.
    pub is_budget_tight: bool,
    /// Scheduling weight in the backend queue, 1 to 10.
    pub priority: u8,
}

/// Length, in tokens, of the longest answer that current providers generate for a request without a limit.
const UNLIMITED_ANSWER_TOKENS: u64 = 131_072;

impl TokenReservation {
    pub(super) fn reserved_tokens(&self) -> u64 {
        u32::try_from(self.input_max.saturating_add(self.output_max)).unwrap_or(u32::MAX).into()
    }
}

/// Reason for denying a request made with an API key.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApiKeyDenial {
    /// The API key is unknown or revoked. The two cases look the same, because revoked keys are deleted.
    #[error("this API key is unknown or revoked; ask the owner of the node for another")]
    UnknownKey,
    /// The key's expiry time has passed.
    #[error("this API key has expired; ask the owner of the node to extend it")]
    Expired,
    /// The API key was restored from a backup, and the node's owner has not yet confirmed that it is still valid.
    #[error(
        "this API key is suspended because the node was restored from a backup; the node's owner can run: bizra keys confirm"
    )]
    Suspended,
    /// This replica has been without its database for longer than its grace period.
    #[error(
        "this replica has not reached PostgreSQL for too long to know which credentials were revoked; retry later"
    )]
    GracePeriodOver,
    /// The account could not be read from the store.
    #[error("the API keys cannot be read; the node's owner can run: bizra health")]
    Unreadable,
    /// The key is restricted to these models.
    #[error("this API key may not use the requested model; allowed models: {}", .0.join(", "))]
    ModelNotAllowed(Vec<String>),
    /// The rate limit is exceeded; retry after this delay.
    #[error("this API key has exceeded its limit of requests per minute; retry in {} s", .0.as_secs() + 1)]
    RateLimited(Duration),
    /// The rest of a budget is reserved by in-flight requests.
    #[error("the rest of the budget is reserved for other requests; retry when one has finished")]
    BudgetReserved,
    /// This replica has used up its share (lease) of a budget, and is requesting a larger one.
    #[error("the rest of the budget is in use on other replicas; retry shortly")]
    LeasePending,
    /// This replica has used up its share (lease) of a budget, and cannot reach the database.
    #[error(
        "this replica has used up its share of the budget, and cannot get more while PostgreSQL is unreachable; retry later"
    )]
    LeaseUnavailable,
    /// The rest of a budget is reserved by replicas that are unreachable.
    #[error(
        "the rest of the budget is reserved by an unreachable server replica; it is released when that replica returns, or when the budget is renewed"
    )]
    LeaseStranded,
    /// The daily budget is exhausted.
    #[error(
        "this API key has spent its {budget} tokens for today; they are renewed at {renews_at}"
    )]
    BudgetSpent {
        /// Daily budget, in tokens.
        budget: u64,
        /// Reset time of the budget (RFC 3339).
        renews_at: String,
        /// Time until the daily token budget is reset.
        wait: Duration,
    },
    /// The rest of a budget in money does not cover the request.
    #[error("{status}, which leaves too little for this request; it is renewed at {renews_at}")]
    SpendingLimit {
        /// The budget.
        status: Box<BudgetStatus>,
        /// Reset time of the budget (RFC 3339).
        renews_at: String,
        /// Time until then.
        wait: Duration,
    },
    /// A budget in money applies, and the price of this model is unknown.
    #[error(
        "a budget applies, and the price of {0} is unknown; the node's owner can run bizra providers update-prices, or add it to node.toml in dollars per million tokens and run bizra reload: [inference.prices] \"{0}\" = {{ input = 1.0, output = 4.0 }}"
    )]
    UnknownPrice(String),
}

impl ApiKeyDenial {
    /// Machine-readable error code, the same in every API.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::UnknownKey | Self::Expired => "UNAUTHORIZED",
            Self::Suspended => "KEY_SUSPENDED",
            Self::ModelNotAllowed(_) => "MODEL_NOT_ALLOWED",
            Self::RateLimited(_) => "KEY_RATE_LIMITED",
            Self::BudgetReserved | Self::LeasePending | Self::LeaseStranded => "BUDGET_RESERVED",
            Self::LeaseUnavailable | Self::GracePeriodOver => "CLUSTER_UNAVAILABLE",
            Self::Unreadable => "STORE_UNAVAILABLE",
            Self::BudgetSpent { .. } | Self::SpendingLimit { .. } => "BUDGET_SPENT",
            Self::UnknownPrice(_) => "PRICE_UNKNOWN",
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AccountQuotaState {
    pub(super) spent: u64,
    pub(super) reserved: u64,
    /// Rate limiter state: the time, in Unix microseconds, at which the account may again send a full burst of requests
    /// (generic cell rate algorithm, ITU-T I.371).
    pub(super) full_at_us: i64,
    /// Number of requests that were counted against the rate limit here, but not yet reported to the other replicas.
    pub(super) unreported_requests: u64,
    /// Size of the lease that the requests which have waited since the last sync need; 0 if there were none.
    pub(super) needed_lease: u64,
}

/// The accounts that are in use, with their API keys and their spending for the current day.
#[derive(Debug, Default)]
pub struct ApiKeyRegistry {
    /// Loaded accounts by their name in the usage ledger.
    pub(super) accounts: BTreeMap<String, Account>,
    /// Their relation to the accounts in the store.
    pub(super) cache: AccountCache,
    /// Index into `accounts` by [`ClientIdentity::without_key`]. Like the next two, it omits federation members.
    pub(super) names: HashMap<ClientIdentity, String>,
    /// Index into `accounts` by the digest of each key.
    pub(super) clients: HashMap<Digest, String>,
    /// Networks that are mapped to a key, with its digest.
    pub(super) networks: Vec<(IpNet, Digest)>,
    /// Whether a client's account has existed since the node started, even one that is now removed.
    pub(super) has_had_accounts: bool,
    day: u32,
    pub(super) today: HashMap<String, AccountQuotaState>,
    /// Day and spending that `today` replaced, for a clock that jumps to another day and is then corrected.
    pub(super) previous: (u32, HashMap<String, AccountQuotaState>),
    /// Default limits for federation members that have no API key of their own.
    default_peer_limits: ApiKeyLimits,
    /// This replica's shares of the token budgets, and the other replicas' token usage; `None` unless this node is a
    /// replica.
    pub(super) shared: Option<SharedQuotas>,
    /// Money spent at providers.
    pub(super) spending: Spending,
}

impl ApiKeyRegistry {
    /// Restores budgets from stored accounts and this month's usage ledger entries. Token reservations are not restored,
    /// since in-flight requests do not survive a restart.
    pub fn new(accounts: Vec<Account>, ledger_entries: &[LedgerEntry], now_ms: i64) -> Self {
        let mut registry = Self { day: utc_days_since_epoch(now_ms), ..Self::default() };
        accounts.into_iter().for_each(|account| registry.insert(account));
        ledger_entries.iter().for_each(|entry| registry.spending.restore(entry));
        for entry in ledger_entries.iter().filter(|it| it.day == utc_days_since_epoch(now_ms)) {
            for name in parent_account(&entry.account).into_iter().chain([&*entry.account]) {
                registry.today.entry(name.to_owned()).or_default().spent +=
                    entry.usage.total_tokens();
            }
        }
        registry
    }

    /// Sets the default limits for federation members that have no API key of their own.
    #[must_use]
    pub fn with_default_peer_limits(self, limits: ApiKeyLimits) -> Self {
        Self { default_peer_limits: limits, ..self }
    }

    /// Tokens that an account has spent today on all replicas and has currently reserved on this one, in that order.
    pub fn spent_and_reserved_tokens(&self, account: &str, now_ms: i64) -> (u64, u64) {
        let day = utc_days_since_epoch(now_ms);
        let usage =
            self.today.get(account).filter(|_| self.day == day).copied().unwrap_or_default();
        let elsewhere = self.shared.as_ref().map_or(0, |it| it.get(day, account).spent_elsewhere);
        (usage.spent + elsewhere, usage.reserved)
    }

    /// Returns the tokens that the keys of the ledger account `account` have spent today under names of their own,
    /// including keys that have been revoked since.
    pub fn spent_by_subaccounts(&self, account: &str, now_ms: i64) -> u64 {
        let names = self.today.keys().filter(|it| super::parent_account(it) == Some(account));
        names.map(|it| self.spent_and_reserved_tokens(it, now_ms).0).sum()
    }

    /// Resets the daily token usage if a new UTC day has begun, and returns the current day number.
    pub(super) fn roll_over_day(&mut self, now_ms: i64) -> u32 {
        let day = utc_days_since_epoch(now_ms);
        if day != self.day {
            let ended = (self.day, std::mem::take(&mut self.today));
            let (previous_day, usage) = std::mem::replace(&mut self.previous, ended);
            (self.day, self.today) =
                (day, if previous_day == day { usage } else { HashMap::new() });
        }
        day
    }

    /// Reserves tokens for a request; [`ApiKeyRegistry::settle_reservation`] must follow.
    ///
    /// # Errors
    /// [`ApiKeyDenial`]; a denied request counts against neither the rate limit nor the token budget.
    pub fn reserve(
        &mut self,
        client: ClientIdentity,
        estimate: RequestTokenUpperBound<'_>,
        now_ms: i64,
    ) -> Result<TokenReservation, ApiKeyDenial> {
        self.reserve_and_count(client, estimate, true, now_ms)
    }

    fn reserve_and_count(
        &mut self,
        client: ClientIdentity,
        RequestTokenUpperBound { model, input_max, output_max, is_overdue }: RequestTokenUpperBound<
            '_,
        >,
        counts_toward_rate_limit: bool,
        now_ms: i64,
    ) -> Result<TokenReservation, ApiKeyDenial> {
        let account = self.account_of(client).ok_or(ApiKeyDenial::UnknownKey)?;
        let day = self.roll_over_day(now_ms);
        let key_quota = self
            .key_for_client(client)
            .and_then(|(account, key)| Some((account.ledger_subaccount(key)?, key.limits.clone())));
        let stored_limits = self.accounts.get(&account).map(|it| &it.limits);
        let shared = stored_limits.and(self.shared.as_ref());
        let peer_limits =
            matches!(client, ClientIdentity::Member(_)).then_some(&self.default_peer_limits);
        let account_limits = stored_limits.or(peer_limits);
        let priority = account_limits.and_then(|it| it.priority).unwrap_or(1);
        let key_priority = key_quota.as_ref().and_then(|(_, limits)| limits.priority);
        let mut reservation = TokenReservation {
            account: account.clone(),
            subaccount: key_quota.as_ref().map(|(name, _)| name.clone()),
            day,
            model: model.map(str::to_owned),
            input_max,
            output_max,
            budget_left: u64::MAX,
            is_budget_tight: false,
            priority: key_priority.map_or(priority, |it| it.min(priority)),
        };
        // The account comes last, so that it also checks the key's default or fallback model.
        let key_quota = key_quota.as_ref().map(|(name, limits)| (name, Some(limits)));
        let (mut admitted, mut budgets) = (Vec::new(), Vec::new());
        for (name, limits) in key_quota.into_iter().chain([(&account, account_limits)]) {
            let usage = self.today.entry(name.clone()).or_default();
            let mut full_at_us = None;
            if let Some(limits) = limits {
                let rest = apply_limits(
                    limits,
                    shared,
                    name,
                    usage,
                    &mut reservation,
                    is_overdue,
                    now_ms,
                )?;
                budgets.extend(rest.map(|it| (name, it)));
                full_at_us = check_rate_limit(limits, shared, usage, now_ms)?;
            }
            admitted.push((name, full_at_us));
        }
        admit(&budgets, reservation.reserved_tokens(), |name, lease| {
            let usage = self.today.entry((*name).clone()).or_default();
            usage.needed_lease = usage.needed_lease.max(lease);
        })?;
        for (name, full_at_us) in admitted {
            let Some(usage) = self.today.get_mut(name) else { continue };
            usage.reserved += reservation.reserved_tokens();
            if let Some(full_at_us) = full_at_us.filter(|_| counts_toward_rate_limit) {
                usage.full_at_us = full_at_us;
                usage.unreported_requests += 1;
            }
        }
        Ok(reservation)
    }

    /// Applies a key's rate limit and budget to work that uses no tokens, such as a search. Set
    /// `counts_toward_rate_limit` to `false` if the work is part of a request that will be counted later.
    ///
    /// # Errors
    /// [`ApiKeyDenial`].
    pub fn check_limits_for_zero_token_request(
        &mut self,
        client: ClientIdentity,
        counts_toward_rate_limit: bool,
        now_ms: i64,
    ) -> Result<(), ApiKeyDenial> {
        let estimate =
            RequestTokenUpperBound { model: None, input_max: 0, output_max: 1, is_overdue: false };
        match self.reserve_and_count(client, estimate, counts_toward_rate_limit, now_ms) {
            Ok(reservation) => self.settle_reservation(&reservation, 0),
            Err(ApiKeyDenial::BudgetReserved | ApiKeyDenial::LeasePending) => {}
            Err(denial) => return Err(denial),
        }
        Ok(())
    }

    /// Releases a reservation and charges `used_tokens`, which is 0 if the request failed.
    pub fn settle_reservation(&mut self, reservation: &TokenReservation, used_tokens: u64) {
        let accounts = match reservation.day {
            day if day == self.day => &mut self.today,
            day if day == self.previous.0 => &mut self.previous.1,
            _ => return,
        };
        for name in reservation.subaccount.iter().chain([&reservation.account]) {
            let Some(usage) = accounts.get_mut(name) else { continue };
            usage.reserved = usage.reserved.saturating_sub(reservation.reserved_tokens());
            usage.spent += used_tokens;
        }
    }
}

/// Returns the average time between requests that a rate limit allows, in microseconds.
pub(super) fn request_interval_us(requests_per_minute: u32) -> i64 {
    MINUTE_US / i64::from(requests_per_minute.max(1))
}

/// Applies the expiry, allowed models and daily budget of the account or subaccount `name` to a reservation. Returns the
/// rest of that budget, if the request is charged to one.
fn apply_limits(
    limits: &ApiKeyLimits,
    shared: Option<&SharedQuotas>,
    name: &str,
    daily_usage: &AccountQuotaState,
    reservation: &mut TokenReservation,
    is_overdue: bool,
    now_ms: i64,
) -> Result<Option<BudgetRest>, ApiKeyDenial> {
    match &reservation.model {
        _ if limits.is_expired(now_ms) => return Err(ApiKeyDenial::Expired),
        Some(model) if limits.allowed_models().is_some_and(|allowed| !allowed.contains(model)) => {
            return Err(ApiKeyDenial::ModelNotAllowed(limits.models.clone()));
        }
        Some(_) => {}
        None => reservation.model = limits.models.first().cloned(),
    }
    let Some(budget) = limits.tokens_per_day else { return Ok(None) };
    let quota = shared.map(|it| it.get(reservation.day, name)).unwrap_or_default();
    let unspent = budget.saturating_sub(daily_usage.spent + quota.spent_elsewhere);
    match unspent.saturating_sub(quota.stranded) {
        // No fallback for models that generate no tokens, such as embedders.
        0 if limits.fallback_model.is_some() && reservation.output_max > 0 => {
            reservation.model.clone_from(&limits.fallback_model);
            Ok(None)
        }
        0 if unspent > 0 => Err(ApiKeyDenial::LeaseStranded),
        0 => {
            let renews_ms = (i64::from(reservation.day) + 1) * DAY_MS;
            let (renews_at, wait) = (
                format_timestamp(renews_ms).unwrap_or_default(),
                Duration::from_millis(renews_ms.abs_diff(now_ms)),
            );
            Err(ApiKeyDenial::BudgetSpent { budget, renews_at, wait })
        }
        left => {
            let rest = BudgetRest::new(left, daily_usage, shared.map(|it| (it, quota)), now_ms);
            let input = reservation.input_max as u64;
            let reduced = rest.reduced_limit(is_overdue).and_then(|it| it.checked_sub(input));
            let output = reduced.filter(|it| *it > 0).unwrap_or(left);
            reservation.budget_left = reservation.budget_left.min(left);
            reservation.is_budget_tight |= output.saturating_sub(daily_usage.reserved)
                < UNLIMITED_ANSWER_TOKENS.saturating_add(input);
            reservation.output_max =
                reservation.output_max.min(output.try_into().unwrap_or(usize::MAX));
            Ok(Some(rest))
        }
    }
}

/// Returns the rate limiter's state after one more request, without counting it; `None` if there is no rate limit.
fn check_rate_limit(
    limits: &ApiKeyLimits,
    shared: Option<&SharedQuotas>,
    daily_usage: &mut AccountQuotaState,
    now_ms: i64,
) -> Result<Option<i64>, ApiKeyDenial> {
    let Some(count) = limits.requests_per_minute else { return Ok(None) };
    let now_us = now_ms.saturating_mul(1000);
    let latest_us = now_us.saturating_add(MINUTE_US);
    // Each replica can admit a full burst before it learns of the others'. A longer wait means that the clock has
    // stepped back.
    let debt_us_max = MINUTE_US * i64::from(shared.map_or(1, |it| it.replicas.max(1)));
    daily_usage.full_at_us =
        daily_usage.full_at_us.clamp(now_us, now_us.saturating_add(debt_us_max));
    let next_full_at_us = daily_usage.full_at_us.saturating_add(request_interval_us(count));
    if next_full_at_us > latest_us {
        let wait = Duration::from_micros(next_full_at_us.abs_diff(latest_us));
        return Err(ApiKeyDenial::RateLimited(wait));
    }
    Ok(Some(next_full_at_us))
}
