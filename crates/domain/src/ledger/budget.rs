//! Enforces the quotas and rate limits of API keys.
//!
//! Tokens are reserved before a request and settled after it. A request is admitted while spent plus reserved tokens
//! are below the budget, so a budget is overrun by less than one reservation.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::envelope::format_timestamp;

use super::lease::SharedQuotas;
use super::{
    ANONYMOUS_CLIENT_ID, ApiKeyLimits, ApiKeyManagementError, DAY_MS, KEYS_MAX, LedgerEntry,
    OWNER_ACCOUNT, StoredApiKey, client_storage_id, member_account_name, utc_days_since_epoch,
};
use crate::pattern::document::MemoryAccessScope;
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
}

/// Tokens reserved for one request, and the limits that apply to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenReservation {
    /// Account to charge.
    pub account: String,
    /// Day whose budget is charged; see [`utc_days_since_epoch`].
    pub day: u32,
    /// Model to use: the requested one, or the API key's default or fallback model.
    pub model: Option<String>,
    /// Maximum number of prompt tokens that the request may use.
    pub input_max: usize,
    /// Maximum completion tokens: as requested, capped at the remaining budget.
    pub output_max: usize,
    /// Scheduling weight in the backend queue, 1 to 10.
    pub priority: u8,
}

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
    /// The key is restricted to these models.
    #[error("this API key may not use the requested model; allowed models: {}", .0.join(", "))]
    ModelNotAllowed(Vec<String>),
    /// The rate limit is exceeded; retry after this delay.
    #[error("this API key has exceeded its limit of requests per minute; retry in {} s", .0.as_secs() + 1)]
    RateLimited(Duration),
    /// The rest of the API key's daily token budget is reserved by its in-flight requests.
    #[error(
        "the rest of this API key's token budget is reserved for its other requests; retry when one has finished"
    )]
    BudgetReserved,
    /// This replica has used up its share (lease) of the API key's daily token budget, and is requesting a larger one.
    #[error("the rest of this API key's token budget is in use on other replicas; retry shortly")]
    LeasePending,
    /// This replica has used up its share (lease) of the API key's daily token budget, and cannot reach the database.
    #[error(
        "this replica has used up its share of this API key's token budget, and cannot get more while PostgreSQL is unreachable; retry later"
    )]
    LeaseUnavailable,
    /// The rest of the API key's daily token budget is reserved by replicas that are unreachable.
    #[error(
        "the rest of this API key's token budget is reserved by an unreachable server replica; it is released when that replica returns, or at midnight UTC"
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
            Self::LeaseUnavailable => "CLUSTER_UNAVAILABLE",
            Self::BudgetSpent { .. } => "BUDGET_SPENT",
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
    /// Whether a request has needed more tokens than this replica's share (lease) of the budget since the last sync
    /// with the cluster database.
    pub(super) has_lease_waiters: bool,
}

/// API keys, and each account's spending for the current day.
#[derive(Debug, Default)]
pub struct ApiKeyRegistry {
    /// API keys, indexed by the name of their usage ledger account.
    pub(super) keys: BTreeMap<String, StoredApiKey>,
    /// Usage ledger account of each client that authenticates with an API key. Keys that only limit a federation member
    /// are excluded.
    accounts_by_client: HashMap<ClientIdentity, String>,
    /// Whether any client API key has existed since the node started, even one that is now revoked.
    has_had_client_keys: bool,
    day: u32,
    pub(super) today: HashMap<String, AccountQuotaState>,
    /// Day and spending that `today` replaced, for a clock that jumps to another day and is then corrected.
    previous: (u32, HashMap<String, AccountQuotaState>),
    /// Default limits for federation members that have no API key of their own.
    default_peer_limits: ApiKeyLimits,
    /// This replica's shares of the token budgets, and the other replicas' token usage; `None` unless this node is a
    /// replica.
    pub(super) shared: Option<SharedQuotas>,
}

fn client_id_from_key_digest(digest: &Digest) -> ClientIdentity {
    ClientIdentity::Key(std::array::from_fn(|index| digest.as_bytes()[index]))
}

impl ApiKeyRegistry {
    /// Restores budgets from stored API keys and today's usage ledger entries. Token reservations are not restored,
    /// since in-flight requests do not survive a restart.
    pub fn new(keys: Vec<StoredApiKey>, ledger_entries: &[LedgerEntry], now_ms: i64) -> Self {
        let mut registry = Self { day: utc_days_since_epoch(now_ms), ..Self::default() };
        keys.into_iter().for_each(|key| registry.insert(key));
        for entry in ledger_entries.iter().filter(|it| it.day == utc_days_since_epoch(now_ms)) {
            registry.today.entry(entry.account.clone()).or_default().spent +=
                entry.usage.total_tokens();
        }
        registry
    }

    /// Sets the default limits for federation members that have no API key of their own.
    #[must_use]
    pub fn with_default_peer_limits(self, limits: ApiKeyLimits) -> Self {
        Self { default_peer_limits: limits, ..self }
    }

    /// Replaces the API keys with those of `stored`. Keeps the current token usage, because it includes in-flight
    /// requests.
    pub fn replace_keys(&mut self, stored: Self) {
        (self.keys, self.accounts_by_client) = (stored.keys, stored.accounts_by_client);
        self.has_had_client_keys |= stored.has_had_client_keys;
    }

    /// Iterates over all keys.
    pub fn keys(&self) -> impl Iterator<Item = &StoredApiKey> {
        self.keys.values()
    }

    /// Looks up a key by name.
    ///
    /// # Errors
    /// [`ApiKeyManagementError::Unknown`].
    pub fn key(&self, name: &str) -> Result<&StoredApiKey, ApiKeyManagementError> {
        self.keys().find(|key| key.name == name).ok_or(ApiKeyManagementError::Unknown)
    }

    /// Returns the API key whose limits apply to a client, if any.
    pub fn key_for_client(&self, client: ClientIdentity) -> Option<&StoredApiKey> {
        self.keys.get(&self.account_of(client)?)
    }

    /// Validates a new or updated key.
    ///
    /// # Errors
    /// [`ApiKeyManagementError`].
    pub fn validate_key(&self, key: &StoredApiKey) -> Result<(), ApiKeyManagementError> {
        key.validate()?;
        let (same_name, same_account) =
            (self.key(&key.name).ok(), self.keys.get(&key.ledger_account()));
        match same_name.into_iter().chain(same_account).find(|other| other.digest != key.digest) {
            Some(other) => Err(ApiKeyManagementError::Exists(other.name.clone())),
            None if same_name.is_none() && self.keys.len() >= KEYS_MAX => {
                Err(ApiKeyManagementError::Full)
            }
            None if same_name != same_account => {
                Err(ApiKeyManagementError::Invalid("member", "cannot be changed"))
            }
            None => Ok(()),
        }
    }

    /// Adds or replaces a key that has passed [`ApiKeyRegistry::validate_key`].
    pub fn insert(&mut self, key: StoredApiKey) {
        if key.limits.member.is_none() {
            self.has_had_client_keys = true;
            self.accounts_by_client
                .insert(client_id_from_key_digest(&key.digest), key.ledger_account());
        }
        self.keys.insert(key.ledger_account(), key);
    }

    /// Revokes a key. Its in-flight requests continue and are charged.
    pub fn remove(&mut self, key: &StoredApiKey) {
        self.accounts_by_client.remove(&client_id_from_key_digest(&key.digest));
        self.keys.remove(&key.ledger_account());
    }

    /// Authenticates a client by its key secret.
    ///
    /// # Errors
    /// [`ApiKeyDenial::UnknownKey`], [`ApiKeyDenial::Expired`] or [`ApiKeyDenial::Suspended`].
    pub fn authenticate(&self, secret: &[u8], now_ms: i64) -> Result<ClientIdentity, ApiKeyDenial> {
        let client = client_id_from_key_digest(&domain_separated_digest(secret));
        let key = self.key_for_client(client).ok_or(ApiKeyDenial::UnknownKey)?;
        if key.limits.is_expired(now_ms) {
            return Err(ApiKeyDenial::Expired);
        }
        if key.is_suspended { Err(ApiKeyDenial::Suspended) } else { Ok(client) }
    }

    /// Whether `client` may read a stored signed answer. [`owner`](super::PrivateAnswerMetadata::owner) is the id of
    /// the client that the answer was generated for.
    pub fn may_read_envelope(&self, client: ClientIdentity, owner: Option<&str>) -> bool {
        match (client, owner) {
            (ClientIdentity::V4(_) | ClientIdentity::V6(_), _) => true,
            // A node without API keys has a single user, who does not always send the token. After its last key is
            // revoked, a node counts as multi-user until it restarts, since that key is usually about to be replaced.
            (ClientIdentity::Anonymous, None | Some(OWNER_ACCOUNT)) => !self.has_had_client_keys,
            (_, owner) => self
                .account_of(client)
                .is_some_and(|it| Some(&*client_storage_id(client, &it)) == owner),
        }
    }

    /// Returns the account whose documents `client` reads and writes; `None` for a revoked API key. A client that may
    /// read the node owner's signed answers uses the owner's documents.
    pub fn memory_access_scope(&self, client: ClientIdentity) -> Option<MemoryAccessScope> {
        let id = match self.may_read_envelope(client, Some(OWNER_ACCOUNT)) {
            true => OWNER_ACCOUNT.to_owned(),
            false => client_storage_id(client, &self.account_of(client)?),
        };
        Some(MemoryAccessScope { id, can_read_patterns: !client.is_api_key_or_federation_peer() })
    }

    /// Whether `id`, made by [`client_storage_id`], belongs to an API key that no longer exists.
    pub fn is_id_of_revoked_key(&self, id: &str) -> bool {
        let Some((account, _)) = id.split_once('#') else { return false };
        let id_of =
            |key: &StoredApiKey| client_storage_id(client_id_from_key_digest(&key.digest), account);
        self.keys.get(account).is_none_or(|key| id_of(key) != id)
    }

    /// Returns the [storage ids](client_storage_id) whose saved conversations `client` may use, its own first. Callers
    /// without an API key may also use the owner's or the anonymous conversations, if [`Self::may_read_envelope`]
    /// allows it. An API key's conversations are private, even from the node's owner.
    pub fn accessible_conversation_owners(&self, client: ClientIdentity) -> Vec<String> {
        let own_id = self.account_of(client).map(|account| client_storage_id(client, &account));
        let shared = [OWNER_ACCOUNT, ANONYMOUS_CLIENT_ID].into_iter().filter(|id| {
            own_id.as_deref() != Some(*id) && self.may_read_envelope(client, Some(id))
        });
        own_id.clone().into_iter().chain(shared.map(str::to_owned)).collect()
    }

    /// Tokens that an account has spent today on all replicas and has currently reserved on this one, in that order.
    pub fn spent_and_reserved_tokens(&self, account: &str, now_ms: i64) -> (u64, u64) {
        let day = utc_days_since_epoch(now_ms);
        let usage =
            self.today.get(account).filter(|_| self.day == day).copied().unwrap_or_default();
        let elsewhere = self.shared.as_ref().map_or(0, |it| it.get(day, account).spent_elsewhere);
        (usage.spent + elsewhere, usage.reserved)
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

    /// Usage ledger account that a client's requests are charged to; `None` for a revoked API key.
    pub fn account_of(&self, client: ClientIdentity) -> Option<String> {
        match client {
            ClientIdentity::Key(_) => self.accounts_by_client.get(&client).cloned(),
            ClientIdentity::Member(id) => Some(member_account_name(id)),
            ClientIdentity::Agent(name) => {
                Some(format!("agent:{}", name.trim_ascii_end().escape_ascii()))
            }
            ClientIdentity::V4(_) | ClientIdentity::V6(_) | ClientIdentity::Anonymous => {
                Some(OWNER_ACCOUNT.to_owned())
            }
        }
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
        let (account, day) =
            (self.account_of(client).ok_or(ApiKeyDenial::UnknownKey)?, self.roll_over_day(now_ms));
        let usage = self.today.entry(account.clone()).or_default();
        let RequestTokenUpperBound { model, input_max, output_max } = estimate;
        let model = model.map(str::to_owned);
        let mut reservation =
            TokenReservation { account, day, model, input_max, output_max, priority: 1 };
        let peer_limits =
            matches!(client, ClientIdentity::Member(_)).then_some(&self.default_peer_limits);
        let key = self.keys.get(&reservation.account);
        if let Some(limits) = key.map(|key| &key.limits).or(peer_limits) {
            enforce_api_key_limits(
                limits,
                key.and(self.shared.as_ref()),
                usage,
                &mut reservation,
                now_ms,
            )?;
        }
        usage.reserved += reservation.reserved_tokens();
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
        let account = self.account_of(client).ok_or(ApiKeyDenial::UnknownKey)?;
        let before = self.today.get(&account).copied().unwrap_or_default();
        match self.reserve(
            client,
            RequestTokenUpperBound { model: None, input_max: 0, output_max: 1 },
            now_ms,
        ) {
            Ok(reservation) => self.settle_reservation(&reservation, 0),
            Err(ApiKeyDenial::BudgetReserved | ApiKeyDenial::LeasePending) => {}
            Err(denial) => return Err(denial),
        }
        if let Some(usage) = self.today.get_mut(&account).filter(|_| !counts_toward_rate_limit) {
            usage.full_at_us = before.full_at_us;
            usage.unreported_requests = before.unreported_requests;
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
        if let Some(usage) = accounts.get_mut(&reservation.account) {
            usage.reserved = usage.reserved.saturating_sub(reservation.reserved_tokens());
            usage.spent += used_tokens;
        }
    }
}

/// Returns the average time between requests that a rate limit allows, in microseconds.
pub(super) fn request_interval_us(requests_per_minute: u32) -> i64 {
    MINUTE_US / i64::from(requests_per_minute.max(1))
}

/// Applies a key's limits to a reservation, and counts the request against the rate limit.
fn enforce_api_key_limits(
    limits: &ApiKeyLimits,
    shared: Option<&SharedQuotas>,
    daily_usage: &mut AccountQuotaState,
    reservation: &mut TokenReservation,
    now_ms: i64,
) -> Result<(), ApiKeyDenial> {
    match &reservation.model {
        _ if limits.is_expired(now_ms) => return Err(ApiKeyDenial::Expired),
        Some(model) if limits.allowed_models().is_some_and(|allowed| !allowed.contains(model)) => {
            return Err(ApiKeyDenial::ModelNotAllowed(limits.models.clone()));
        }
        Some(_) => {}
        None => reservation.model = limits.models.first().cloned(),
    }
    let budget = limits.tokens_per_day.unwrap_or(u64::MAX);
    let leased = limits.tokens_per_day.and(shared);
    let quota = leased.map(|it| it.get(reservation.day, &reservation.account)).unwrap_or_default();
    let unspent = budget.saturating_sub(daily_usage.spent + quota.spent_elsewhere);
    match unspent.saturating_sub(quota.stranded) {
        // No fallback for models that generate no tokens, such as embedders.
        0 if limits.fallback_model.is_some() && reservation.output_max > 0 => {
            reservation.model.clone_from(&limits.fallback_model)
        }
        0 if unspent > 0 => return Err(ApiKeyDenial::LeaseStranded),
        0 => {
            let renews_ms = (i64::from(reservation.day) + 1) * DAY_MS;
            let (renews_at, wait) = (
                format_timestamp(renews_ms).unwrap_or_default(),
                Duration::from_millis(renews_ms.abs_diff(now_ms)),
            );
            return Err(ApiKeyDenial::BudgetSpent { budget, renews_at, wait });
        }
        remaining if remaining <= daily_usage.reserved => return Err(ApiKeyDenial::BudgetReserved),
        _ if leased.is_some() && quota.granted <= daily_usage.spent + daily_usage.reserved => {
            daily_usage.has_lease_waiters = true;
            return Err(match leased.is_some_and(|it| it.is_offline(now_ms)) {
                false => ApiKeyDenial::LeasePending,
                true if quota.granted > daily_usage.spent => ApiKeyDenial::BudgetReserved,
                true => ApiKeyDenial::LeaseUnavailable,
            });
        }
        remaining => {
            reservation.output_max =
                reservation.output_max.min(remaining.try_into().unwrap_or(usize::MAX))
        }
    }
    if let Some(count) = limits.requests_per_minute {
        let now_us = now_ms.saturating_mul(1000);
        let latest_us = now_us.saturating_add(MINUTE_US);
        // Each replica can admit a full burst before it learns of the others'. A longer wait means that the clock has
        // stepped back.
        let debt_us_max = MINUTE_US * i64::from(shared.map_or(1, |it| it.replicas.max(1)));
        daily_usage.full_at_us =
            daily_usage.full_at_us.clamp(now_us, now_us.saturating_add(debt_us_max));
        let next_full_at_us = daily_usage.full_at_us.saturating_add(request_interval_us(count));
        if next_full_at_us > latest_us {
            return Err(ApiKeyDenial::RateLimited(Duration::from_micros(
                next_full_at_us.abs_diff(latest_us),
            )));
        }
        daily_usage.full_at_us = next_full_at_us;
        daily_usage.unreported_requests += 1;
    }
    reservation.priority = limits.priority.unwrap_or(1);
    Ok(())
}
