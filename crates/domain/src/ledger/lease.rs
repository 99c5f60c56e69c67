//! Budgets, in tokens and in money, that replicas share through leases (the escrow method: O'Neil, 1986).
//!
//! A lease is an upper bound on one replica's spending for one account and day. The database keeps the sum of the leases
//! within the budget, and a replica admits a request only if its lease covers the reservation, or all that is left of the
//! budget. So a budget is overrun by at most one prompt, whichever replicas crash or are cut off.
//!
//! A replica leases a budget from its first use, somewhat ahead of demand. While another one needs more than is free, it
//! keeps only what it has spent or reserved.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::budget::{AccountQuotaState, request_interval_us};
use super::{Account, ApiKeyDenial, ApiKeyLimits, ApiKeyRegistry, utc_days_since_epoch};

/// Time before midnight UTC from which the next day's budgets are leased too, in milliseconds.
const PREFETCH_MS: i64 = 3_600_000;

/// Time without a sync, in milliseconds, after which the cluster database counts as unreachable. Requests that exceed
/// this replica's share of a token budget then fail instead of waiting.
const OFFLINE_AFTER_MS: u64 = 5000;

/// Tokens that one replica may spend from each shared daily budget (its leases), by day and account.
pub type LeasedTokensByDayAndAccount = BTreeMap<u32, BTreeMap<String, u64>>;

/// Usage of one account on one day, as a replica reports it to the cluster database.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplicaUsageReport {
    /// Day number; see [`utc_days_since_epoch`].
    pub day: u32,
    /// Usage ledger account.
    pub account: String,
    /// Tokens that the replica has spent on that day.
    pub spent: u64,
    /// Number of requests that the replica has counted against the account's rate limit since its last report.
    pub requests: u64,
    /// Share (lease) of the daily token budget that the replica requests, including `spent`; `None` keeps the current
    /// one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lease: Option<u64>,
    /// Lease that a waiting request needs. It is granted only whole, since replicas that each held a part would wait for
    /// each other.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub needed: Option<u64>,
    /// Size of a budget in money, which the database does not store. The other amounts are then in billionths of a
    /// US dollar too, and `day` is the last of the budget's period.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub budget: Option<u64>,
}

/// The cluster database's reply to a replica for one account and day: the tokens that it may spend, and the other
/// replicas' usage.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct QuotaUpdate {
    /// Day number; see [`utc_days_since_epoch`].
    pub day: u32,
    /// Usage ledger account.
    pub account: String,
    /// Tokens of the daily budget that this replica may spend (its lease).
    pub granted: u64,
    /// Tokens that the other replicas have spent on that day.
    pub spent_elsewhere: u64,
    /// Number of requests that the other replicas have counted against the account's rate limit on that day.
    pub requests_elsewhere: u64,
    /// Tokens leased to unreachable replicas, which may or may not have spent them.
    pub stranded: u64,
    /// Whether a request on any live replica waits for more than is free.
    pub is_contended: bool,
}

/// A replica's local copy of one account's shared token budget state for one day; see [`QuotaUpdate`] for the counters.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Quota {
    pub(super) granted: u64,
    pub(super) spent_elsewhere: u64,
    pub(super) stranded: u64,
    requests_elsewhere: u64,
    /// Tokens spent on this replica, as last reported to the cluster database.
    reported: u64,
    /// Whether the cluster database has confirmed this replica's token allowance (`granted`) since it last connected.
    is_confirmed: bool,
    is_contended: bool,
    /// Whether the last report named a waiting request.
    has_waiters: bool,
    /// The latest [`SharedQuotas::round`] in which this quota was in use.
    round: u64,
}

/// The part of one budget that one request may use.
#[derive(Clone, Copy, Debug)]
pub(super) struct BudgetRest {
    /// The amount that is neither spent nor stranded.
    left: u64,
    usage: AccountQuotaState,
    /// This replica's lease; `None` on a single node.
    granted: Option<u64>,
    is_offline: bool,
}

impl BudgetRest {
    pub(super) fn new(
        left: u64,
        usage: &AccountQuotaState,
        lease: Option<(&SharedQuotas, Quota)>,
        now_ms: i64,
    ) -> Self {
        let is_offline = lease.is_some_and(|it| now_ms.abs_diff(it.0.synced_ms) > OFFLINE_AFTER_MS);
        Self { left, usage: *usage, granted: lease.map(|it| it.1.granted), is_offline }
    }

    /// Returns the amount that a request's answer should be shortened to fit, if that is less than what is left: the rest of a
    /// lease that cannot grow, or, if the request `is_overdue`, what is free but at least half.
    pub(super) fn reduced_limit(&self, is_overdue: bool) -> Option<u64> {
        let unspent =
            self.granted.map_or(self.left, |it| it.saturating_sub(self.usage.spent).min(self.left));
        let share = unspent.saturating_sub(self.usage.reserved).max(self.left / 2);
        self.offline_limit().or((is_overdue && share < self.left).then_some(share))
    }

    /// Returns the unspent part of the lease, if it is less than the budget's and cannot grow.
    fn offline_limit(&self) -> Option<u64> {
        let unspent = self.granted?.saturating_sub(self.usage.spent);
        (self.is_offline && unspent < self.left).then_some(unspent)
    }

    fn share_of(&self, amount: u64) -> u64 {
        amount.min(self.left).max(1)
    }

    fn needed_lease(&self, amount: u64) -> u64 {
        self.usage.spent.saturating_add(self.usage.reserved).saturating_add(self.share_of(amount))
    }
}

/// Checks that `amount` can be reserved from each of `budgets`. If a lease is too small, passes the sizes that the request
/// needs to `request_lease`.
///
/// Callers list budgets from the narrowest to the widest. Leases are acquired in that order, which rules out a deadlock.
pub(super) fn admit<K>(
    budgets: &[(K, BudgetRest)],
    amount: u64,
    mut request_lease: impl FnMut(&K, u64),
) -> Result<(), ApiKeyDenial> {
    let mut rests = budgets.iter().map(|it| &it.1);
    if rests.clone().any(|it| it.usage.reserved.saturating_add(it.share_of(amount)) > it.left) {
        return Err(ApiKeyDenial::BudgetReserved);
    }
    let is_too_small =
        |rest: &BudgetRest| rest.granted.is_some_and(|it| it < rest.needed_lease(amount));
    let Some(index) = rests.position(is_too_small) else { return Ok(()) };
    budgets[..=index].iter().for_each(|(key, rest)| request_lease(key, rest.needed_lease(amount)));
    let rest = &budgets[index].1;
    Err(match rest.offline_limit() {
        _ if !rest.is_offline => ApiKeyDenial::LeasePending,
        Some(limit) if limit < rest.share_of(amount) => ApiKeyDenial::LeaseUnavailable,
        _ => ApiKeyDenial::BudgetReserved,
    })
}

/// A replica's view of the budgets and rate limits that it shares with the others.
#[derive(Debug, Default)]
pub(super) struct SharedQuotas {
    days: BTreeMap<u32, HashMap<String, Quota>>,
    /// Number of live replicas at the last sync.
    pub(super) replicas: u32,
    synced_ms: i64,
    /// Whether the replica has yet to complete its first sync since it connected to the cluster database.
    is_reconnecting: bool,
    /// Version number that is incremented whenever this replica's share (lease) of any token budget changes.
    lease_version: u64,
    /// Number of times that reports were taken.
    round: u64,
    is_any_contended: bool,
}

impl SharedQuotas {
    pub(super) fn get(&self, day: u32, account: &str) -> Quota {
        self.days.get(&day).and_then(|it| it.get(account)).copied().unwrap_or_default()
    }

    /// Returns what has changed of one quota, if anything. With a `budget`, also adjusts its lease.
    fn take_report(
        &mut self,
        day: u32,
        account: &str,
        budget: Option<u64>,
        days_in_period: u64,
        usage: Option<&mut AccountQuotaState>,
    ) -> Option<ReplicaUsageReport> {
        let quotas = self.days.entry(day).or_default();
        let quota = match quotas.get_mut(account) {
            Some(quota) => quota,
            None => quotas.entry(account.to_owned()).or_default(),
        };
        let mut no_usage = AccountQuotaState::default();
        let usage = usage.unwrap_or(&mut no_usage);
        let (spent, committed) = (usage.spent, usage.spent + usage.reserved);
        let requests = std::mem::take(&mut usage.unreported_requests);
        let needed = Some(std::mem::take(&mut usage.needed_lease)).filter(|it| *it > 0);
        // The database must hear that a wait has ended.
        quota.is_confirmed &= !std::mem::replace(&mut quota.has_waiters, needed.is_some());
        quota.round = self.round;
        let lease = match budget {
            Some(it) => quota.desired_lease(it, days_in_period, committed, self.replicas, needed),
            None => (quota.granted > committed).then_some(committed),
        };
        if let Some(smaller) = lease.filter(|it| *it < quota.granted) {
            quota.granted = smaller;
            self.lease_version += 1;
        }
        let has_changed = std::mem::replace(&mut quota.reported, spent) != spent;
        (lease.is_some() || requests > 0 || has_changed).then(|| ReplicaUsageReport {
            day,
            account: account.to_owned(),
            spent,
            requests,
            lease,
            needed: lease.and(needed),
            budget: None,
        })
    }
}

impl Quota {
    /// Returns the share (lease) of the daily token `budget` that this replica should request; `None` if its current
    /// share is about right.
    ///
    /// Together the replicas lease only about half of the remaining budget, which leaves the rest for any that become
    /// busy. The shares shrink as the budget runs out.
    fn desired_lease(
        &self,
        budget: u64,
        days_in_period: u64,
        spent_and_reserved: u64,
        replicas: u32,
        needed: Option<u64>,
    ) -> Option<u64> {
        let remaining =
            budget.saturating_sub(self.spent_elsewhere + self.stranded + spent_and_reserved);
        let slice = match needed {
            _ if self.is_contended => 0,
            Some(_) => remaining.div_ceil(2),
            None => remaining / (2 * u64::from(replicas.max(1))),
        };
        // A replica that is lost strands its share until the period ends.
        let slice = slice.min(budget.div_ceil(days_in_period));
        if let Some(needed) = needed {
            // Kept for a request that waits for a wider budget.
            let kept = if self.granted >= needed { needed } else { 0 };
            return Some(kept.max(spent_and_reserved + slice));
        }
        let unused = self.granted.saturating_sub(spent_and_reserved);
        let is_adequate = self.is_confirmed && (slice.div_ceil(2)..=2 * slice).contains(&unused);
        (!is_adequate).then_some(spent_and_reserved + slice)
    }
}

/// Returns the limits of the account or subaccount with this name in the usage ledger.
pub(super) fn limits_of<'a>(
    accounts: &'a BTreeMap<String, Account>,
    name: &str,
) -> Option<&'a ApiKeyLimits> {
    match name.split_once('/') {
        Some((account, label)) => Some(&accounts.get(account)?.key(label)?.limits),
        None => Some(&accounts.get(name)?.limits),
    }
}

impl ApiKeyRegistry {
    /// Enables cluster mode, in which API keys can spend only this replica's shares (`leases`) of their daily token
    /// budgets.
    #[must_use]
    pub fn with_leases(mut self, leases: LeasedTokensByDayAndAccount) -> Self {
        let quota = |(account, granted)| (account, Quota { granted, ..Quota::default() });
        let days = leases
            .into_iter()
            .map(|(day, accounts)| (day, accounts.into_iter().map(quota).collect()));
        self.shared = Some(SharedQuotas { days: days.collect(), ..SharedQuotas::default() });
        self
    }

    /// Returns a version number and this replica's shares (leases) of the token budgets; `None` if they have not
    /// changed since `known_version`.
    pub fn leases_if_changed(
        &self,
        known_version: Option<u64>,
    ) -> Option<(u64, LeasedTokensByDayAndAccount)> {
        let shared = self.shared.as_ref().filter(|it| Some(it.lease_version) != known_version)?;
        let days = shared.days.iter().map(|(day, quotas)| {
            let held = quotas.iter().filter(|(_, it)| it.granted > 0);
            (*day, held.map(|(account, it)| (account.clone(), it.granted)).collect())
        });
        Some((shared.lease_version, days.collect()))
    }

    /// Forgets what was reported to the cluster database, so that the next [reports](Self::take_quota_reports) resend
    /// all token usage. Called on reconnecting, because earlier reports may have been lost.
    pub fn reset_quota_sync_on_reconnect(&mut self) {
        let Some(shared) = &mut self.shared else { return };
        shared.is_reconnecting = true;
        for quota in shared.days.values_mut().flat_map(HashMap::values_mut) {
            (quota.reported, quota.is_confirmed) = (0, false);
        }
        // Reported at once, the requests of a whole outage would look like a burst.
        self.today.values_mut().for_each(|it| it.unreported_requests = 0);
    }

    /// Returns the changes to report to the database. A lease that a report releases ends immediately;
    /// `is_stopping` releases all of them.
    pub fn take_quota_reports(
        &mut self,
        now_ms: i64,
        is_stopping: bool,
    ) -> Vec<ReplicaUsageReport> {
        let today = self.roll_over_day(now_ms);
        let mut reports = Vec::new();
        let days = today..=utc_days_since_epoch(now_ms + PREFETCH_MS);
        let spending = self.spending.usage.keys().filter(|it| it.last_day >= today);
        let mut spending: BTreeMap<_, _> = spending.map(|it| (it.clone(), None)).collect();
        let budgets = days.clone().flat_map(|day| self.spending_limits(day));
        let budgets = budgets.filter(|(quota, _)| self.spending.is_in_use(quota, today));
        spending.extend(budgets.map(|(quota, limit)| (quota, Some(limit))));
        let Some(shared) = &mut self.shared else { return reports };
        shared.days.retain(|day, _| *day >= today);
        if is_stopping {
            shared.days.clear();
            shared.lease_version += 1;
        }
        shared.round += 1;
        let mut report_tokens = |day, name: &str, usage: Option<&mut AccountQuotaState>| {
            let Some(limits) = limits_of(&self.accounts, name) else { return };
            let budget = limits.tokens_per_day.filter(|_| !is_stopping);
            reports.extend(shared.take_report(day, name, budget, 1, usage));
        };
        for (name, usage) in &mut self.today {
            report_tokens(today, name, Some(usage));
            days.clone().skip(1).for_each(|day| report_tokens(day, name, None));
        }
        let yesterday = self.previous.1.keys().filter(|_| self.previous.0 + 1 == today);
        for name in yesterday.filter(|it| !self.today.contains_key(*it)) {
            report_tokens(today, name, None);
        }
        for (quota, budget) in spending {
            let (usage, budget) =
                (self.spending.usage.get_mut(&quota), budget.filter(|_| !is_stopping));
            let report = shared.take_report(
                quota.last_day,
                &quota.lease_name(),
                budget,
                quota.days(),
                usage,
            );
            reports.extend(report.map(|it| ReplicaUsageReport { budget, ..it }));
        }
        let held = shared.days.iter().flat_map(|(day, it)| it.iter().map(move |it| (*day, it)));
        let idle = held.filter(|(_, (_, quota))| quota.granted > 0 && quota.round != shared.round);
        for (day, name) in Vec::from_iter(idle.map(|(day, (name, _))| (day, name.clone()))) {
            reports.extend(shared.take_report(day, &name, None, 1, None));
        }
        reports
    }

    /// Stores the token allowances and the other replicas' usage that the cluster database returned. `replicas` is the
    /// number of live replicas.
    pub fn apply_quota_updates(&mut self, updates: Vec<QuotaUpdate>, replicas: u32, now_ms: i64) {
        let Some(shared) = &mut self.shared else { return };
        for update in updates {
            let QuotaUpdate {
                day,
                account,
                granted,
                spent_elsewhere,
                requests_elsewhere,
                stranded,
                is_contended,
            } = update;
            let before = shared.get(day, &account);
            let requests = requests_elsewhere.saturating_sub(before.requests_elsewhere);
            if requests > 0
                && !shared.is_reconnecting
                && let Some(limit) =
                    limits_of(&self.accounts, &account).and_then(|it| it.requests_per_minute)
            {
                let cost_us = request_interval_us(limit).saturating_mul(requests.cast_signed());
                let usage = self.today.entry(account.clone()).or_default();
                usage.full_at_us = usage.full_at_us.max(now_ms * 1000).saturating_add(cost_us);
            }
            shared.lease_version += u64::from(granted != before.granted);
            let quota = Quota {
                granted,
                spent_elsewhere,
                requests_elsewhere,
                stranded,
                is_contended,
                is_confirmed: true,
                ..before
            };
            shared.days.entry(day).or_default().insert(account, quota);
        }
        (shared.replicas, shared.synced_ms, shared.is_reconnecting) = (replicas, now_ms, false);
        shared.is_any_contended =
            shared.days.values().flat_map(HashMap::values).any(|it| it.is_contended);
    }

    /// Whether a request on some replica waits for a lease, so that what becomes free should be released at once.
    pub fn has_contended_leases(&self) -> bool {
        self.shared.as_ref().is_some_and(|it| it.is_any_contended)
    }
}

#[cfg(test)]
mod tests;
