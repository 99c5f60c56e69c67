use std::time::Duration;

use bizra_proof::digest::domain_separated_digest;
use bizra_proof::identity::NodeKey;
use proptest::prelude::*;

use super::*;
use crate::rate::ClientIdentity;

const NOON_MS: i64 = 20_000 * DAY_MS + DAY_MS / 2;

fn key(name: &str, terms: ApiKeyLimits) -> StoredApiKey {
    StoredApiKey {
        name: name.to_owned(),
        digest: domain_separated_digest(name.as_bytes()),
        terms,
        is_suspended: false,
    }
}

fn with(terms: ApiKeyLimits) -> (ApiKeyRegistry, ClientIdentity) {
    let budgets = ApiKeyRegistry::new(vec![key("a", terms)], &[], NOON_MS);
    let client = budgets.authenticate(b"a", NOON_MS).unwrap();
    (budgets, client)
}

const SMALL: RequestTokenUpperBound<'_> =
    RequestTokenUpperBound { model: None, input_max: 1, output_max: 1 };

proptest! {
    #![proptest_config(ProptestConfig::with_cases(10_000))]

    /// The reference model is a list of stored postings and a list of open reservations.
    #[test]
    fn budgets_agree_with_a_plain_model_through_crashes_and_midnights(
        budget in 0..300_u64,
        steps in prop::collection::vec((0..20_u8, 0..2_usize, 1..60_usize), 0..40),
    ) {
        let keys = ["a", "b"].map(|it| key(it, ApiKeyLimits { tokens_per_day: Some(budget), ..ApiKeyLimits::default() }));
        let (mut disk, mut open, mut now_ms) = (Vec::<LedgerEntry>::new(), Vec::<TokenReservation>::new(), NOON_MS);
        let mut budgets = ApiKeyRegistry::new(keys.to_vec(), &disk, now_ms);
        for (step, who, amount) in steps {
            let own = (keys[who].ledger_account(), utc_days_since_epoch(now_ms));
            let spent: u64 = disk.iter().filter(|it| (&it.account, it.day) == (&own.0, own.1)).map(|it| it.usage.total_tokens()).sum();
            let reserved: u64 = open.iter().filter(|it| (&it.account, it.day) == (&own.0, own.1)).map(TokenReservation::reserved_tokens).sum();
            prop_assert_eq!(budgets.spent_and_reserved_tokens(&own.0, now_ms), (spent, reserved));
            prop_assert!(spent < budget + 2 * 60);
            match step {
                0 => (budgets, open) = (ApiKeyRegistry::new(keys.to_vec(), &disk, now_ms), Vec::new()),
                1 => now_ms += DAY_MS,
                2..10 if !open.is_empty() => {
                    let it = open.remove(amount % open.len());
                    let usage = UsageCounters::for_request(it.input_max, 0, it.output_max.min(amount), Duration::ZERO);
                    let usage = if step == 2 { UsageCounters::default() } else { usage };
                    budgets.settle_reservation(&it, usage.total_tokens());
                    let machine = [LOCAL, "member:1"][who].to_owned();
                    disk.extend(LedgerEntry { day: it.day, account: it.account, machine, model: "m".into(), usage }.to_double_entries());
                }
                _ => {
                    let client = budgets.authenticate(keys[who].name.as_bytes(), now_ms).unwrap();
                    let made = budgets.reserve(client, RequestTokenUpperBound { input_max: amount, output_max: amount, ..SMALL }, now_ms);
                    prop_assert_eq!(made.is_ok(), spent + reserved < budget);
                    open.extend(made);
                }
            }
        }
        prop_assert_eq!(disk.iter().fold(UsageCounters::default(), |sum, it| sum + it.usage), UsageCounters::default());
    }

    #[test]
    fn levies_make_and_lose_nothing_and_put_nobody_in_debt(accounts in prop::collection::vec(any::<(i64, u64)>(), 0..8)) {
        let changes = levy::yearly_tax_transfers(&accounts);
        prop_assert_eq!(changes.iter().sum::<i128>(), 0);
        prop_assert!(accounts.iter().zip(changes).all(|(it, change)| i128::from(it.0.max(0)) + change >= 0));
    }
}

#[test]
fn levies_are_a_fortieth_above_the_nisab_and_seven_in_a_hundred_of_the_assessment() {
    assert_eq!(
        levy::yearly_tax_transfers(&[(1_000_400, 0), (900, 100), (-5, 100), (-5, 0)]),
        [-10, -7, 9, 8]
    );
}

#[test]
fn requests_come_back_evenly_also_after_the_clock_was_put_back() {
    let (mut budgets, client) =
        with(ApiKeyLimits { requests_per_minute: Some(2), ..ApiKeyLimits::default() });
    let mut at = |s: i64| budgets.reserve(client, SMALL, NOON_MS + 1000 * s).err();
    let wait = |s| Some(ApiKeyDenial::Rate(Duration::from_secs(s)));
    assert_eq!(
        [0, 0, 10, 30, 30, -3600, -3570].map(&mut at),
        [None, None, wait(20), None, wait(30), wait(30), None]
    );
}

#[test]
fn a_key_ends_at_its_time_and_with_its_revocation_also_for_who_was_let_in() {
    let terms = ApiKeyLimits {
        expires: bizra_proof::envelope::format_timestamp(NOON_MS + 1),
        ..ApiKeyLimits::default()
    };
    let (mut budgets, client) = with(terms.clone());
    assert_eq!(budgets.reserve(client, SMALL, NOON_MS + 1), Err(ApiKeyDenial::Expired));
    budgets.remove(&key("a", terms));
    budgets.insert(StoredApiKey { digest: [1; 32].into(), ..key("a", ApiKeyLimits::default()) });
    assert_eq!(budgets.reserve(client, SMALL, NOON_MS), Err(ApiKeyDenial::Key));
}

#[test]
fn no_count_wraps_and_no_short_work_is_rounded_away() {
    let most = UsageCounters::for_request(usize::MAX, usize::MAX, usize::MAX, Duration::MAX);
    assert_eq!(most + most + -most, most);
    assert_eq!(
        UsageCounters::for_request(1, 9, 0, Duration::from_millis(1)).to_counter_array(),
        [1, 1, 1, 0, 1]
    );
}

#[test]
fn nobody_claims_takes_back_or_deals_with_themselves_by_a_receipt() {
    let [provider, consumer, third] = [1, 2, 3].map(|it| NodeKey::from_secret(&[it; 32]));
    let (usage, none) =
        (UsageCounters::for_request(5, 0, 5, Duration::ZERO), UsageCounters::default());
    let by = |key, usage| UsageReceipt::sign_as_consumer(key, *provider.public_key(), usage);
    assert!(!by(&consumer, usage).is_valid());
    let whole = by(&consumer, usage).countersign(&provider, usage).unwrap();
    assert!(
        !UsageReceipt {
            provider: whole.consumer,
            consumer: whole.provider,
            consumer_signature: whole.provider_signature.unwrap(),
            provider_signature: Some(whole.consumer_signature),
            usage
        }
        .is_valid()
    );
    let refused = [
        UsageReceipt { usage: usage + usage, ..whole.clone() }.countersign(&provider, none),
        UsageReceipt { consumer: whole.consumer, ..by(&provider, usage) }
            .countersign(&provider, none),
        by(&provider, usage).countersign(&provider, none),
        by(&consumer, -usage).countersign(&provider, -usage),
        whole.clone().countersign(&provider, usage + usage),
        whole.countersign(&third, none),
    ];
    assert_eq!(refused.map(|it| it.is_some()), [false; 6]);
}

#[test]
fn a_clock_that_jumps_ahead_and_back_renews_no_budget() {
    let (mut budgets, client) =
        with(ApiKeyLimits { tokens_per_day: Some(2), ..Default::default() });
    let running = budgets.reserve(client, SMALL, NOON_MS).unwrap();
    budgets.reserve(client, SMALL, NOON_MS + 4 * DAY_MS).unwrap();
    budgets.settle_reservation(&running, 2);
    assert_eq!(budgets.reserve(client, SMALL, NOON_MS).unwrap_err().code(), "BUDGET_SPENT");
}
