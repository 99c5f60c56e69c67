use bizra_proof::digest::domain_separated_digest;
use proptest::prelude::*;

use super::*;
use crate::ledger::{Account, UsageCounters};

/// Noon on 2027-01-30.
const NOW_MS: i64 = 20_848 * DAY_MS + DAY_MS / 2;

const ESTIMATE: CostEstimate = CostEstimate {
    prompt_nanousd: 100,
    prompt_nanousd_max: 200,
    token_nanousd: 1,
    output_max: 800,
    is_overdue: false,
};

fn registry(scope: &str, limits: SpendingLimits, entries: &[LedgerEntry]) -> ApiKeyRegistry {
    let SpendingLimits { usd_per_day, usd_per_month } = limits;
    let mut account = Account::new("ann", domain_separated_digest(b"ann"), ApiKeyLimits::default());
    let own = ApiKeyLimits { usd_per_day, usd_per_month, ..ApiKeyLimits::default() };
    match scope {
        "key:ann" => account.limits = own,
        "key:ann/default" => account.keys[0].limits = own,
        _ => {}
    }
    let mut registry = ApiKeyRegistry::new(vec![account], entries, NOW_MS);
    if !scope.starts_with("key:") {
        registry.set_spending_limits([(scope.to_owned(), limits)].into());
    }
    registry
}

fn reserve(
    registry: &mut ApiKeyRegistry,
    now_ms: i64,
) -> Result<SpendingReservation, ApiKeyDenial> {
    registry.reserve_spending("key:ann/default", "provider:a", "m", Some(ESTIMATE), now_ms)
}

proptest! {
    #[test]
    fn reservations_and_charges_stay_within_a_budget(
        scope in prop::sample::select(vec!["node", "provider:a", "key:ann", "key:ann/default"]),
        limit in 0..20_000_u64,
        steps in prop::collection::vec((any::<bool>(), 0..=100_u64), 0..200),
    ) {
        let limits = SpendingLimits { usd_per_day: Some(Usd(limit)), usd_per_month: None };
        let (mut registry, mut running, mut spent) = (registry(scope, limits, &[]), Vec::new(), 0);
        let mut alerts = 0;
        for (starts, percent) in steps {
            if starts {
                running.extend(reserve(&mut registry, NOW_MS));
            } else if let Some(reservation) = running.pop() {
                let cost = reservation.nanousd * percent / 100;
                alerts += registry.settle_spending(&reservation, cost).len();
                spent += cost;
            }
            let reserved: u64 = running.iter().map(|it| it.nanousd).sum();
            prop_assert!(spent + reserved <= limit);
        }
        prop_assert_eq!(registry.budget_statuses(NOW_MS)[0].spent_nanousd, spent);
        prop_assert_eq!(alerts, usize::from(spent > 0 && spent * 100 >= limit * 80));
    }
}

#[test]
fn a_month_counts_its_earlier_days_and_ends_with_the_calendar() {
    let entry = |day, cost_nanousd| LedgerEntry {
        day,
        account: "key:ann/phone".into(),
        machine: "provider:b".into(),
        model: "m".into(),
        usage: UsageCounters { cost_nanousd, ..UsageCounters::default() },
    };
    assert_eq!([20_818, 20_819].map(format_day), ["2026-12-31", "2027-01-01"]);
    let limits = SpendingLimits { usd_per_day: None, usd_per_month: Some(Usd(5000)) };
    let mut registry = registry("key:ann", limits, &[entry(20_818, 9000), entry(20_819, 4400)]);

    let tight = reserve(&mut registry, NOW_MS).unwrap();
    assert_eq!((tight.output_limit, tight.nanousd), (Some(500), 600));
    assert_eq!(reserve(&mut registry, NOW_MS), Err(ApiKeyDenial::BudgetReserved));
    registry.settle_spending(&tight, 300);
    let error = reserve(&mut registry, NOW_MS + DAY_MS).unwrap_err().to_string();
    assert!(error.contains("key:ann has spent") && error.contains("2027-02-01T00"), "{error}");
    assert_eq!(reserve(&mut registry, NOW_MS + 2 * DAY_MS).unwrap().output_limit, None);
}

#[test]
fn an_unknown_price_is_refused_only_under_a_budget() {
    let limits = SpendingLimits { usd_per_day: Some(Usd(5000)), usd_per_month: None };
    let mut registry = registry("provider:a", limits, &[]);
    let mut reserve = |machine| registry.reserve_spending("owner", machine, "m", None, NOW_MS);
    assert_eq!(reserve("provider:a"), Err(ApiKeyDenial::UnknownPrice("m".into())));
    assert_eq!(reserve("provider:b").unwrap().nanousd, 0);
}

#[test]
fn small_amounts_keep_two_digits() {
    let shown =
        [0, 1, 1_234_000, 50_000_000, 120_000_000, 12_345_000_000].map(|it| Usd(it).to_string());
    assert_eq!(shown, ["$0.00", "$0.000000001", "$0.0012", "$0.050", "$0.12", "$12.35"]);
}

#[test]
fn one_call_leaves_half_of_a_budget_that_accounts_share() {
    let mut registry =
        registry("node", SpendingLimits { usd_per_day: Some(Usd(900)), usd_per_month: None }, &[]);
    assert_eq!(
        [0; 2].map(|_| reserve(&mut registry, NOW_MS).unwrap().output_limit),
        [Some(350); 2]
    );
}
