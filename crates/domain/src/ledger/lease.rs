//! Budgets, in tokens and in money, that replicas share through leases (the escrow method: O'Neil, 1986).
//!
//! A lease is an upper bound on one replica's spending for one account and day. The database keeps the sum of the leases
//! within the budget, and a replica admits a request only while it is below its lease. So a budget is overrun by less than
//! one reservation per replica, whichever replicas crash or are cut off.

use std::collections::{BTreeMap, HashMap};

use serde::{Deserialize, Serialize};

use super::budget::{AccountQuotaState, request_interval_us};
use super::{ApiKeyDenial, ApiKeyLimits, ApiKeyRegistry, utc_days_since_epoch};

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
}

impl SharedQuotas {
    pub(super) fn get(&self, day: u32, account: &str) -> Quota {
        self.days.get(&day).and_then(|it| it.get(account)).copied().unwrap_or_default()
    }

    /// Checks that `usage` is below its lease, and otherwise asks for a larger one.
    pub(super) fn check_lease(
        &self,
        lease: Quota,
        usage: &mut AccountQuotaState,
        now_ms: i64,
    ) -> Result<(), ApiKeyDenial> {
        if lease.granted > usage.spent.saturating_add(usage.reserved) {
            return Ok(());
        }
        usage.has_lease_waiters = true;
        Err(match now_ms.abs_diff(self.synced_ms) > OFFLINE_AFTER_MS {
            false => ApiKeyDenial::LeasePending,
            true if lease.granted > usage.spent => ApiKeyDenial::BudgetReserved,
            true => ApiKeyDenial::LeaseUnavailable,
        })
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
        let has_waiters = std::mem::take(&mut usage.has_lease_waiters);
        let lease = budget.and_then(|budget| {
            quota.desired_lease_tokens(
                budget,
                days_in_period,
                committed,
                self.replicas,
                has_waiters,
            )
        });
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
    fn desired_lease_tokens(
        &self,
        budget: u64,
        days_in_period: u64,
        spent_and_reserved: u64,
        replicas: u32,
        has_waiting_requests: bool,
    ) -> Option<u64> {
        let remaining =
            budget.saturating_sub(self.spent_elsewhere + self.stranded + spent_and_reserved);
        let slice = match has_waiting_requests {
            true => remaining.div_ceil(2),
            false => remaining / (2 * u64::from(replicas.max(1))),
        };
        // A replica that is lost strands its share until the period ends.
        let slice = slice.min(budget.div_ceil(days_in_period));
        let unused = self.granted.saturating_sub(spent_and_reserved);
        let is_adequate = self.is_confirmed && (slice.div_ceil(2)..=2 * slice).contains(&unused);
        (!is_adequate).then_some(spent_and_reserved + slice)
    }
}

/// The limits of an account or key that replicas must share.
struct SharedLimits {
    tokens_per_day: Option<u64>,
    requests_per_minute: Option<u32>,
}

impl ApiKeyRegistry {
    /// Returns the limits of every account and subaccount, by its name in the usage ledger.
    fn limits_by_quota(&self) -> BTreeMap<String, SharedLimits> {
        let quotas = self.accounts.iter().flat_map(|(name, account)| {
            let keys = account.keys.iter();
            let keys = keys.filter_map(|key| Some((account.ledger_subaccount(key)?, &key.limits)));
            keys.chain([(name.clone(), &account.limits)])
        });
        let shared = |&ApiKeyLimits { tokens_per_day, requests_per_minute, .. }: &ApiKeyLimits| {
            SharedLimits { tokens_per_day, requests_per_minute }
        };
        quotas.map(|(name, limits)| (name, shared(limits))).collect()
    }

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
        let all_limits = self.limits_by_quota();
        let days = today..=utc_days_since_epoch(now_ms + PREFETCH_MS);
        let spending = self.spending.usage.keys().filter(|it| it.last_day >= today);
        let mut spending: BTreeMap<_, _> = spending.map(|it| (it.clone(), None)).collect();
        let budgets = days.clone().flat_map(|day| self.spending_limits(day));
        spending.extend(budgets.map(|(quota, limit)| (quota, Some(limit))));
        let Some(shared) = &mut self.shared else { return reports };
        shared.days.retain(|day, _| *day >= today);
        if is_stopping {
            shared.days.clear();
            shared.lease_version += 1;
        }
        for day in days {
            for (account, limits) in &all_limits {
                let usage = self.today.get_mut(account).filter(|_| day == today);
                let budget = limits.tokens_per_day.filter(|_| !is_stopping);
                reports.extend(shared.take_report(day, account, budget, 1, usage));
            }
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
        reports
    }

    /// Stores the token allowances and the other replicas' usage that the cluster database returned. `replicas` is the
    /// number of live replicas.
    pub fn apply_quota_updates(&mut self, updates: Vec<QuotaUpdate>, replicas: u32, now_ms: i64) {
        let all_limits = if updates.is_empty() { BTreeMap::new() } else { self.limits_by_quota() };
        let Some(shared) = &mut self.shared else { return };
        for update in updates {
            let QuotaUpdate {
                day,
                account,
                granted,
                spent_elsewhere,
                requests_elsewhere,
                stranded,
            } = update;
            let before = shared.get(day, &account);
            let requests = requests_elsewhere.saturating_sub(before.requests_elsewhere);
            if requests > 0
                && !shared.is_reconnecting
                && let Some(limit) = all_limits.get(&account).and_then(|it| it.requests_per_minute)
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
                is_confirmed: true,
                ..before
            };
            shared.days.entry(day).or_default().insert(account, quota);
        }
        (shared.replicas, shared.synced_ms, shared.is_reconnecting) = (replicas, now_ms, false);
    }
}

#[cfg(test)]
mod tests;
