use std::time::Duration;

use bizra_proof::digest::domain_separated_digest;
use bizra_proof::identity::NodeKey;
use proptest::prelude::*;

use super::*;
use crate::rate::ClientIdentity;

const NOON_MS: i64 = 20_000 * DAY_MS + DAY_MS / 2;

fn key(name: &str, limits: ApiKeyLimits) -> Account {
    Account::new(name, domain_separated_digest(name.as_bytes()), limits)
}

fn registry_with_key(limits: ApiKeyLimits) -> (ApiKeyRegistry, ClientIdentity) {
    let registry = ApiKeyRegistry::new(vec![key("a", limits)], &[], NOON_MS);
    let client = registry.authenticate(b"a", NOON_MS).unwrap();
    (registry, client)
}

const SMALL_REQUEST: RequestTokenUpperBound<'_> =
    RequestTokenUpperBound { model: None, input_max: 1, output_max: 1, is_overdue: false };

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    /// The reference model is a list of stored ledger entries and a list of open reservations.
    #[test]
    fn budgets_match_a_reference_model_across_restarts_and_day_rollovers(
        budget in 0..300_u64,
        steps in prop::collection::vec((0..20_u8, 0..2_usize, 1..60_usize), 0..40),
    ) {
        let keys = ["a", "b"].map(|it| key(it, ApiKeyLimits { tokens_per_day: Some(budget), ..ApiKeyLimits::default() }));
        let (mut stored, mut reservations, mut now_ms) = (Vec::<LedgerEntry>::new(), Vec::<TokenReservation>::new(), NOON_MS);
        let mut registry = ApiKeyRegistry::new(keys.to_vec(), &stored, now_ms);
        for (step, key_index, amount) in steps {
            let account_day = (keys[key_index].ledger_account(), utc_days_since_epoch(now_ms));
            let spent: u64 = stored.iter().filter(|it| (&it.account, it.day) == (&account_day.0, account_day.1)).map(|it| it.usage.total_tokens()).sum();
            let reserved: u64 = reservations.iter().filter(|it| (&it.account, it.day) == (&account_day.0, account_day.1)).map(TokenReservation::reserved_tokens).sum();
            prop_assert_eq!(registry.spent_and_reserved_tokens(&account_day.0, now_ms), (spent, reserved));
            prop_assert!(spent < budget + 60, "at most one prompt more");
            match step {
                0 => (registry, reservations) = (ApiKeyRegistry::new(keys.to_vec(), &stored, now_ms), Vec::new()),
                1 => now_ms += DAY_MS,
                2..10 if !reservations.is_empty() => {
                    let reservation = reservations.remove(amount % reservations.len());
                    let usage = UsageCounters::for_request(reservation.input_max, 0, reservation.output_max.min(amount), Duration::ZERO);
                    let usage = if step == 2 { UsageCounters::default() } else { usage };
                    registry.settle_reservation(&reservation, usage.total_tokens());
                    let machine = [LOCAL_MACHINE, "member:1"][key_index].to_owned();
                    stored.extend(LedgerEntry { day: reservation.day, account: reservation.account, machine, model: "m".into(), usage }.to_double_entries());
                }
                _ => {
                    let client = registry.authenticate(keys[key_index].name.as_bytes(), now_ms).unwrap();
                    let result = registry.reserve(client, RequestTokenUpperBound { input_max: amount, output_max: amount, ..SMALL_REQUEST }, now_ms);
                    prop_assert_eq!(result.is_ok(), spent < budget && (reserved == 0 || spent + reserved + 2 * amount as u64 <= budget));
                    reservations.extend(result);
                }
            }
        }
        prop_assert_eq!(stored.iter().fold(UsageCounters::default(), |sum, it| sum + it.usage), UsageCounters::default());
    }

    #[test]
    fn tax_transfers_sum_to_zero_and_cause_no_debt(accounts in prop::collection::vec(any::<(i64, u64)>(), 0..8)) {
        let changes = tax::yearly_tax_transfers(&accounts);
        prop_assert_eq!(changes.iter().sum::<i128>(), 0);
        prop_assert!(accounts.iter().zip(changes).all(|(it, change)| i128::from(it.0.max(0)) + change >= 0));
    }
}

#[test]
fn zakat_and_harberger_tax_use_the_documented_rates() {
    assert_eq!(
        tax::yearly_tax_transfers(&[(1_000_400, 0), (900, 100), (-5, 100), (-5, 0)]),
        [-10, -7, 9, 8]
    );
}

#[test]
fn rate_limit_refills_evenly_and_survives_a_backward_clock_step() {
    let (mut registry, client) =
        registry_with_key(ApiKeyLimits { requests_per_minute: Some(2), ..ApiKeyLimits::default() });
    let mut reserve_at = |s: i64| registry.reserve(client, SMALL_REQUEST, NOON_MS + 1000 * s).err();
    let rate_limited = |s| Some(ApiKeyDenial::RateLimited(Duration::from_secs(s)));
    assert_eq!(
        [0, 0, 10, 30, 30, -3600, -3570].map(&mut reserve_at),
        [None, None, rate_limited(20), None, rate_limited(30), rate_limited(30), None]
    );
}

#[test]
fn expiry_and_revocation_apply_to_authenticated_clients() {
    let limits = ApiKeyLimits {
        expires: bizra_proof::envelope::format_timestamp(NOON_MS + 1),
        ..ApiKeyLimits::default()
    };
    let (mut registry, client) = registry_with_key(limits.clone());
    assert_eq!(registry.reserve(client, SMALL_REQUEST, NOON_MS + 1), Err(ApiKeyDenial::Expired));
    registry.remove(&key("a", limits));
    registry.insert(Account::new("a", [1; 32].into(), ApiKeyLimits::default()));
    assert_eq!(registry.reserve(client, SMALL_REQUEST, NOON_MS), Err(ApiKeyDenial::UnknownKey));
}

#[test]
fn usage_counters_do_not_overflow_or_round_to_zero() {
    let max = UsageCounters::for_request(usize::MAX, usize::MAX, usize::MAX, Duration::MAX);
    assert_eq!(max + max + -max, max);
    assert_eq!(
        UsageCounters::for_request(1, 9, 0, Duration::from_millis(1)).to_counter_array(),
        [1, 1, 1, 0, 1]
    );
}

#[test]
fn forged_decreasing_and_self_issued_receipts_are_rejected() {
    let [provider, consumer, third] = [1, 2, 3].map(|it| NodeKey::from_secret(&[it; 32]));
    let (usage, zero) =
        (UsageCounters::for_request(5, 0, 5, Duration::ZERO), UsageCounters::default());
    let signed_by = |key, usage| UsageReceipt::sign_as_consumer(key, *provider.public_key(), usage);
    assert!(!signed_by(&consumer, usage).is_valid());
    let countersigned = signed_by(&consumer, usage).countersign(&provider, usage).unwrap();
    assert!(
        !UsageReceipt {
            provider: countersigned.consumer,
            consumer: countersigned.provider,
            consumer_signature: countersigned.provider_signature.unwrap(),
            provider_signature: Some(countersigned.consumer_signature),
            usage
        }
        .is_valid()
    );
    let invalid = [
        UsageReceipt { usage: usage + usage, ..countersigned.clone() }.countersign(&provider, zero),
        UsageReceipt { consumer: countersigned.consumer, ..signed_by(&provider, usage) }
            .countersign(&provider, zero),
        signed_by(&provider, usage).countersign(&provider, zero),
        signed_by(&consumer, -usage).countersign(&provider, -usage),
        countersigned.clone().countersign(&provider, usage + usage),
        countersigned.countersign(&third, zero),
    ];
    assert_eq!(invalid.map(|it| it.is_some()), [false; 6]);
}

#[test]
fn a_clock_that_jumps_ahead_and_back_renews_no_budget() {
    let (mut registry, client) =
        registry_with_key(ApiKeyLimits { tokens_per_day: Some(2), ..Default::default() });
    let running = registry.reserve(client, SMALL_REQUEST, NOON_MS).unwrap();
    registry.reserve(client, SMALL_REQUEST, NOON_MS + 4 * DAY_MS).unwrap();
    registry.settle_reservation(&running, 2);
    assert_eq!(
        registry.reserve(client, SMALL_REQUEST, NOON_MS).unwrap_err().code(),
        "BUDGET_SPENT"
    );
}

#[test]
fn an_overdue_request_takes_what_is_free_if_that_is_half_of_the_budget() {
    let (mut registry, client) =
        registry_with_key(ApiKeyLimits { tokens_per_day: Some(1000), ..Default::default() });
    let mut reserve = |output_max, is_overdue| {
        let request = RequestTokenUpperBound { output_max, is_overdue, ..SMALL_REQUEST };
        registry.reserve(client, request, NOON_MS).ok().map(|it| it.output_max)
    };
    let outputs =
        [(99, false), (5000, false), (5000, true), (5000, true)].map(|it| reserve(it.0, it.1));
    assert_eq!(outputs, [Some(99), None, Some(899), None]);
}
