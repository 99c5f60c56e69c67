//! Budgets in money, per day and per month, for a key, an account, a provider and the node.
//!
//! Each call of a provider reserves an upper bound of its cost, and settles it afterwards. A call is admitted if
//! that fits beside the other reservations in every budget. One that needs more than is left runs alone, with a shorter answer.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use bizra_proof::envelope::format_timestamp;
use jiff::ToSpan;
use jiff::civil::{Date, date};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::budget::AccountQuotaState;
use super::lease::{BudgetRest, admit, limits_of};
use super::{
    ApiKeyDenial, ApiKeyLimits, ApiKeyRegistry, DAY_MS, LedgerEntry, SUPPLY_ACCOUNT,
    parent_account, utc_days_since_epoch,
};

/// Scope of the budget that covers all spending of the node.
pub const NODE_SCOPE: &str = "node";

/// Share of a budget at which the owner is alerted, in percent.
const ALERT_PERCENT: u64 = 80;

/// The shortest answer, in tokens, that is worth sending a prompt for.
const OUTPUT_TOKENS_MIN: u64 = 256;

/// An amount of US dollars, from 0 to a million, in billionths. Serialized as a number of dollars.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "f64", into = "f64")]
pub struct Usd(pub u64);

impl TryFrom<f64> for Usd {
    type Error = &'static str;

    fn try_from(usd: f64) -> Result<Self, &'static str> {
        match (0.0..=1e6).contains(&usd) {
            true => Ok(Self((usd * 1e9).round() as u64)),
            false => Err("must be 0 to 1000000 US dollars"),
        }
    }
}

impl From<Usd> for f64 {
    fn from(usd: Usd) -> Self {
        usd.0 as Self / 1e9
    }
}

impl fmt::Display for Usd {
    /// Shows cents, and below ten cents two significant digits.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let decimals =
            self.0.checked_ilog10().map_or(2, |it| 10_u32.saturating_sub(it).clamp(2, 9));
        write!(f, "${:.*}", decimals as usize, f64::from(*self))
    }
}

/// Budgets in money; `None` is no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SpendingLimits {
    /// Budget per UTC day.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usd_per_day: Option<Usd>,
    /// Budget per calendar month in UTC.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usd_per_month: Option<Usd>,
}

impl From<&ApiKeyLimits> for SpendingLimits {
    fn from(limits: &ApiKeyLimits) -> Self {
        Self { usd_per_day: limits.usd_per_day, usd_per_month: limits.usd_per_month }
    }
}

/// Time after which a budget is renewed, in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum BudgetPeriod {
    /// A day.
    Day,
    /// A calendar month.
    Month,
}

/// A budget in money, and its use in the current period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BudgetStatus {
    /// `node`, `provider:NAME`, or an account of the usage ledger, such as `key:NAME`.
    pub scope: String,
    /// Time after which the budget is renewed.
    pub period: BudgetPeriod,
    /// Size of the budget, in billionths of a US dollar.
    pub limit_nanousd: u64,
    /// Money spent on all replicas, without running requests, in billionths of a US dollar.
    pub spent_nanousd: u64,
}

impl BudgetStatus {
    /// Whether 80 % of the budget are spent.
    pub fn is_nearly_spent(&self) -> bool {
        self.spent_nanousd.saturating_mul(100) >= self.limit_nanousd * ALERT_PERCENT
    }
}

impl fmt::Display for BudgetStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scope = if self.scope == NODE_SCOPE { "the node" } else { &self.scope };
        let period = if self.period == BudgetPeriod::Day { "today" } else { "this month" };
        let (spent, limit) = (Usd(self.spent_nanousd), Usd(self.limit_nanousd));
        write!(f, "{scope} has spent {spent} of its budget of {limit} for {period}")
    }
}

/// Possible cost of a call of a provider, in billionths of a US dollar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CostEstimate {
    /// Expected cost of the prompt.
    pub prompt_nanousd: u64,
    /// Upper bound of the cost of the prompt and of hosted tools.
    pub prompt_nanousd_max: u64,
    /// Price of one output token, rounded up.
    pub token_nanousd: u64,
    /// Maximum number of output tokens.
    pub output_max: u64,
    /// Whether the call has waited so long that a shorter answer is better than waiting on.
    pub is_overdue: bool,
}

impl CostEstimate {
    fn cost(&self, prompt_nanousd: u64, output_tokens: u64) -> u64 {
        prompt_nanousd.saturating_add(self.token_nanousd.saturating_mul(output_tokens))
    }
}

/// Money reserved for one call of a provider.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpendingReservation {
    /// Day on which the call is charged; see [`utc_days_since_epoch`].
    pub day: u32,
    /// Reserved amount; 0 if no budget applies.
    pub nanousd: u64,
    /// Set if the rest of a budget does not cover the upper bound: the number of output tokens that it does cover.
    pub output_limit: Option<u64>,
    quotas: Vec<SpendingQuota>,
}

/// The spending of one scope in one period.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SpendingQuota {
    pub(super) last_day: u32,
    period: BudgetPeriod,
    scope: String,
}

impl SpendingQuota {
    fn of_scope(scope: &str, day: u32) -> [Self; 2] {
        [(day, BudgetPeriod::Day), (*days_of_month(day).end(), BudgetPeriod::Month)]
            .map(|(last_day, period)| Self { last_day, period, scope: scope.to_owned() })
    }

    /// Returns the quotas that a charge to `account` for a call of `machine` counts toward.
    fn of_charge(account: &str, machine: &str, day: u32) -> Vec<Self> {
        let scopes = [account].into_iter().chain(parent_account(account));
        scopes.chain([machine, NODE_SCOPE]).flat_map(|it| Self::of_scope(it, day)).collect()
    }

    /// Returns the name under which replicas lease this budget.
    pub(super) fn lease_name(&self) -> String {
        let period = if self.period == BudgetPeriod::Day { "day" } else { "month" };
        format!("usd-per-{period}:{}", self.scope)
    }

    /// Returns the greatest length of its period, in days.
    pub(super) fn days(&self) -> u64 {
        if self.period == BudgetPeriod::Day { 1 } else { 31 }
    }

    fn limit(&self, limits: SpendingLimits) -> Option<u64> {
        let is_daily = self.period == BudgetPeriod::Day;
        (if is_daily { limits.usd_per_day } else { limits.usd_per_month }).map(|it| it.0)
    }
}

/// Spending in the current periods. It is counted without a budget too, since one may be set later.
#[derive(Debug, Default)]
pub(super) struct Spending {
    /// Budgets of the node and of its providers, by scope.
    configured: BTreeMap<String, SpendingLimits>,
    /// Budgets of the providers that a reload has removed.
    retired: BTreeMap<String, SpendingLimits>,
    pub(super) usage: BTreeMap<SpendingQuota, AccountQuotaState>,
    /// Size of each budget at the time of its alert.
    alerted: BTreeMap<SpendingQuota, u64>,
}

impl Spending {
    pub(super) fn restore(&mut self, entry: &LedgerEntry) {
        let cost = u64::try_from(entry.usage.cost_nanousd).unwrap_or(0);
        if cost > 0 && entry.account != SUPPLY_ACCOUNT {
            for quota in SpendingQuota::of_charge(&entry.account, &entry.machine, entry.day) {
                let usage = self.usage.entry(quota).or_default();
                usage.spent = usage.spent.saturating_add(cost);
            }
        }
    }

    /// Whether the budget of `quota` is the node's or a provider's, or was used today or yesterday.
    pub(super) fn is_in_use(&self, quota: &SpendingQuota, today: u32) -> bool {
        let was_used =
            |day| self.usage.contains_key(&SpendingQuota::of_scope(&quota.scope, day)[0]);
        self.configured.contains_key(&quota.scope)
            || was_used(today)
            || was_used(today.saturating_sub(1))
    }

    /// Forgets the month before the last. By that range only, so that a clock briefly years ahead renews no budget.
    fn forget_old_periods(&mut self, today: u32) {
        let old = today.saturating_sub(93)..today.saturating_sub(31);
        if self.usage.first_key_value().is_some_and(|(it, _)| it.last_day < old.end) {
            self.usage.retain(|it, _| !old.contains(&it.last_day));
            self.alerted.retain(|it, _| !old.contains(&it.last_day));
        }
    }
}

impl ApiKeyRegistry {
    /// Sets the budgets of the node ([`NODE_SCOPE`]) and of providers, by their name in the usage ledger. A provider
    /// that `limits` no longer names keeps its budget for the requests that are still waiting for it.
    pub fn set_spending_limits(&mut self, limits: BTreeMap<String, SpendingLimits>) {
        let Spending { configured, retired, .. } = &mut self.spending;
        retired.append(&mut std::mem::replace(configured, limits));
        retired.retain(|scope, _| !configured.contains_key(scope));
    }

    fn spending_limit(&self, quota: &SpendingQuota) -> Option<u64> {
        let scope = quota.scope.as_str();
        quota.limit(
            self.spending
                .configured
                .get(scope)
                .or(self.spending.retired.get(scope))
                .copied()
                .or_else(|| limits_of(&self.accounts, scope).map(Into::into))?,
        )
    }

    /// Returns all budgets in money that apply on `day`, with their sizes.
    pub(super) fn spending_limits(&self, day: u32) -> Vec<(SpendingQuota, u64)> {
        let mut scopes: Vec<_> = self.spending.configured.clone().into_iter().collect();
        for (name, account) in &self.accounts {
            let keys = account.keys.iter();
            let keys =
                keys.filter_map(|it| Some((account.ledger_subaccount(it)?, (&it.limits).into())));
            scopes.extend([(name.clone(), (&account.limits).into())].into_iter().chain(keys));
        }
        scopes.retain(|(_, limits)| *limits != SpendingLimits::default());
        let quotas = scopes.iter().flat_map(|(scope, limits)| {
            SpendingQuota::of_scope(scope, day).map(|it| Some((it.limit(*limits)?, it)))
        });
        quotas.flatten().map(|(limit, quota)| (quota, limit)).collect()
    }

    fn budget_status(&self, quota: &SpendingQuota, limit_nanousd: u64) -> BudgetStatus {
        let here = self.spending.usage.get(quota).map_or(0, |it| it.spent);
        let lease = self.shared.as_ref().map(|it| it.get(quota.last_day, &quota.lease_name()));
        BudgetStatus {
            scope: quota.scope.clone(),
            period: quota.period,
            limit_nanousd,
            spent_nanousd: here.saturating_add(lease.map_or(0, |it| it.spent_elsewhere)),
        }
    }

    /// Returns the budgets in money of the node, its providers and the loaded accounts, with their use.
    pub fn budget_statuses(&self, now_ms: i64) -> Vec<BudgetStatus> {
        let limits = self.spending_limits(utc_days_since_epoch(now_ms));
        limits.iter().map(|(quota, limit)| self.budget_status(quota, *limit)).collect()
    }

    /// Reserves money for a call of `model` at the provider `machine`, to be charged to the ledger account or
    /// subaccount `account`. `estimate` is `None` if the price is unknown. [`Self::settle_spending`] must follow.
    ///
    /// # Errors
    /// [`ApiKeyDenial::SpendingLimit`], [`ApiKeyDenial::UnknownPrice`], or a reason to wait.
    pub fn reserve_spending(
        &mut self,
        account: &str,
        machine: &str,
        model: &str,
        estimate: Option<CostEstimate>,
        now_ms: i64,
    ) -> Result<SpendingReservation, ApiKeyDenial> {
        let day = utc_days_since_epoch(now_ms);
        self.spending.forget_old_periods(day);
        let quotas = SpendingQuota::of_charge(account, machine, day);
        let mut reservation = SpendingReservation { day, nanousd: 0, output_limit: None, quotas };
        let (mut left_min, mut budgets, mut is_stranded) = (None::<u64>, Vec::new(), false);
        for quota in &reservation.quotas {
            let Some(limit) = self.spending_limit(quota) else { continue };
            let estimate = estimate.ok_or_else(|| ApiKeyDenial::UnknownPrice(model.to_owned()))?;
            let needed =
                estimate.cost(estimate.prompt_nanousd, estimate.output_max.min(OUTPUT_TOKENS_MIN));
            if needed == 0 {
                continue;
            }
            let status = self.budget_status(quota, limit);
            let unspent = limit.saturating_sub(status.spent_nanousd);
            if unspent < needed {
                let renews_ms = (i64::from(quota.last_day) + 1) * DAY_MS;
                return Err(ApiKeyDenial::SpendingLimit {
                    status: Box::new(status),
                    renews_at: format_timestamp(renews_ms).unwrap_or_default(),
                    wait: Duration::from_millis(renews_ms.abs_diff(now_ms)),
                });
            }
            let lease =
                self.shared.as_ref().map(|it| (it, it.get(quota.last_day, &quota.lease_name())));
            let left = unspent.saturating_sub(lease.map_or(0, |(_, it)| it.stranded));
            let usage = self.spending.usage.entry(quota.clone()).or_default();
            let rest = BudgetRest::new(left, usage, lease, now_ms);
            is_stranded |= left < needed;
            // Other accounts need the budget of the node or of a provider too.
            let takes_all = self.spending.configured.contains_key(&quota.scope)
                && estimate.cost(estimate.prompt_nanousd_max, estimate.output_max) > left;
            let limits = [rest.reduced_limit(estimate.is_overdue), takes_all.then_some(left / 2)];
            let left =
                limits.into_iter().flatten().filter(|it| *it >= needed).min().unwrap_or(left);
            left_min = Some(left_min.map_or(left, |it| it.min(left)));
            budgets.push((quota, rest));
        }
        if is_stranded {
            return Err(ApiKeyDenial::LeaseStranded);
        }
        if let Some((left, estimate)) = left_min.zip(estimate) {
            if estimate.cost(estimate.prompt_nanousd_max, estimate.output_max) > left {
                let affordable =
                    (left - estimate.prompt_nanousd).checked_div(estimate.token_nanousd);
                reservation.output_limit =
                    Some(affordable.unwrap_or(u64::MAX).min(estimate.output_max));
            }
            let output_max = reservation.output_limit.unwrap_or(estimate.output_max);
            // A reservation of all that is left already keeps out every other call, and a crash would charge it.
            reservation.nanousd = estimate.cost(estimate.prompt_nanousd_max, output_max).min(left);
        }
        admit(&budgets, reservation.nanousd, |quota, lease| {
            let usage = self.spending.usage.entry((*quota).clone()).or_default();
            usage.needed_lease = usage.needed_lease.max(lease);
        })?;
        for quota in &reservation.quotas {
            self.spending.usage.entry(quota.clone()).or_default().reserved += reservation.nanousd;
        }
        Ok(reservation)
    }

    /// Releases a reservation and charges `cost_nanousd`. Returns the budgets that have now reached 80 %, each once.
    pub fn settle_spending(
        &mut self,
        reservation: &SpendingReservation,
        cost_nanousd: u64,
    ) -> Vec<BudgetStatus> {
        let mut alerts = Vec::new();
        for quota in &reservation.quotas {
            let usage = self.spending.usage.entry(quota.clone()).or_default();
            usage.reserved = usage.reserved.saturating_sub(reservation.nanousd);
            usage.spent = usage.spent.saturating_add(cost_nanousd);
            let Some(limit) = self.spending_limit(quota) else { continue };
            let status = self.budget_status(quota, limit);
            if status.is_nearly_spent()
                && self.spending.alerted.insert(quota.clone(), limit) != Some(limit)
            {
                alerts.push(status);
            }
        }
        alerts
    }
}

fn to_date(day: u32) -> Date {
    date(1970, 1, 1).saturating_add(day.min(2_000_000).cast_signed().days())
}

/// Formats a [day number](utc_days_since_epoch) as `YYYY-MM-DD`.
pub fn format_day(day: u32) -> String {
    to_date(day).to_string()
}

/// Returns the [day numbers](utc_days_since_epoch) of the calendar month that `day` is in.
pub fn days_of_month(day: u32) -> RangeInclusive<u32> {
    let date = to_date(day);
    let first = day.saturating_sub(u32::from(date.day().unsigned_abs()) - 1);
    first..=first.saturating_add(u32::from(date.days_in_month().unsigned_abs()) - 1)
}

#[cfg(test)]
mod tests;
