//! Three replicas against a model of the database's lease table, in simulated time.

use bizra_proof::digest::domain_separated_digest;
use proptest::prelude::*;

use super::*;
use crate::ledger::{
    Account, ApiKeyDenial, ApiKeyLimits, DAY_MS, RequestTokenUpperBound, TokenReservation,
};

const PROMPT_TOKENS: usize = 10;

#[derive(Clone, Copy, Default)]
struct QuotaRow {
    granted: u64,
    spent: u64,
    requests: u64,
    has_waiters: bool,
}

struct SimulatedCluster {
    replicas: [ApiKeyRegistry; 3],
    table: BTreeMap<u32, [QuotaRow; 3]>,
    budget: u64,
    now_ms: i64,
}

impl SimulatedCluster {
    fn new(budget: u64, requests_per_minute: Option<u32>) -> Self {
        let limits = ApiKeyLimits {
            tokens_per_day: Some(budget),
            requests_per_minute,
            ..Default::default()
        };
        let (digest, now_ms) = (domain_separated_digest(b"secret"), 20_000 * DAY_MS);
        let key = Account::new("a", digest, limits);
        let replica = |_| {
            ApiKeyRegistry::new(vec![key.clone()], &[], now_ms)
                .with_leases(LeasedTokensByDayAndAccount::new())
        };
        let mut cluster =
            Self { replicas: std::array::from_fn(replica), table: BTreeMap::new(), budget, now_ms };
        cluster.sync_all();
        cluster
    }

    fn sync(&mut self, replica: usize, loses_response: bool) {
        let sum_of_others = |rows: &[QuotaRow; 3], field: fn(&QuotaRow) -> u64| {
            rows.iter().map(field).sum::<u64>() - field(&rows[replica])
        };
        for report in self.replicas[replica].take_quota_reports(self.now_ms, false) {
            let rows = self.table.entry(report.day).or_default();
            let free =
                self.budget.saturating_sub(sum_of_others(rows, |it| it.granted.max(it.spent)));
            let QuotaRow { granted, requests, .. } = rows[replica];
            let ceiling = free.max(granted);
            let needed = report.needed.filter(|it| *it <= ceiling);
            rows[replica] = QuotaRow {
                granted: report.lease.max(needed).unwrap_or(granted).min(ceiling),
                has_waiters: report.needed != needed,
                spent: report.spent,
                requests: requests + report.requests,
            };
        }
        if loses_response {
            return self.replicas[replica].reset_quota_sync_on_reconnect();
        }
        let updates = self.table.iter().map(|(day, rows)| QuotaUpdate {
            day: *day,
            account: "key:a".into(),
            granted: rows[replica].granted,
            spent_elsewhere: sum_of_others(rows, |it| it.spent),
            requests_elsewhere: sum_of_others(rows, |it| it.requests),
            stranded: 0,
            is_contended: rows.iter().any(|it| it.has_waiters),
        });
        self.replicas[replica].apply_quota_updates(updates.collect(), 3, self.now_ms);
    }

    fn sync_all(&mut self) {
        (0..9).for_each(|round| self.sync(round % 3, false));
    }

    fn reserve(
        &mut self,
        replica: usize,
        output_max: usize,
    ) -> Result<TokenReservation, ApiKeyDenial> {
        let client = self.replicas[replica].authenticate(b"secret", self.now_ms)?;
        let upper_bound = RequestTokenUpperBound {
            model: None,
            input_max: PROMPT_TOKENS,
            output_max,
            is_overdue: false,
        };
        self.replicas[replica].reserve(client, upper_bound, self.now_ms)
    }

    /// Answers a request, which may wait for a lease for a few syncs.
    fn spend(&mut self, replica: usize, tokens: usize) -> Result<u64, ApiKeyDenial> {
        let mut reservation = self.reserve(replica, tokens);
        for round in 0..9 {
            if reservation == Err(ApiKeyDenial::LeasePending) {
                self.sync((replica + round) % 3, false);
                reservation = self.reserve(replica, tokens);
            }
        }
        let reservation = reservation?;
        self.replicas[replica].settle_reservation(&reservation, reservation.reserved_tokens());
        Ok(reservation.reserved_tokens())
    }
}

proptest! {
    #[test]
    fn a_budget_is_spent_fully_and_overrun_by_at_most_one_prompt(
        budget in 0..2000_u64,
        steps in prop::collection::vec((0..3_usize, 0..9, prop::sample::select(vec![1, 40, 300, 32_768])), 0..300),
    ) {
        let (mut cluster, mut running, mut spent) = (SimulatedCluster::new(budget, None), Vec::new(), 0);
        for (replica, action, tokens) in steps.into_iter().chain([(0, 4, 0)]) {
            match action {
                0..4 => cluster.sync(replica, action == 0),
                4 => for (replica, reservation) in std::mem::take(&mut running) {
                    let tokens = TokenReservation::reserved_tokens(&reservation);
                    ApiKeyRegistry::settle_reservation(&mut cluster.replicas[replica], &reservation, tokens);
                    spent += tokens;
                },
                _ => running.extend(cluster.reserve(replica, tokens).map(|it| (replica, it))),
            }
        }
        // One replica can spend the rest at once, although the others held leases.
        cluster.sync_all();
        spent += cluster.spend(0, 32_768).unwrap_or(0);
        cluster.sync_all();
        prop_assert!((budget..=budget + PROMPT_TOKENS as u64).contains(&spent), "{spent} of {budget}");
        prop_assert_eq!(cluster.spend(1, 10).unwrap_err().code(), "BUDGET_SPENT");
    }
}

#[test]
fn an_unused_budget_is_not_leased_and_a_lease_does_not_shorten_an_answer() {
    let mut cluster = SimulatedCluster::new(1000, None);
    assert!(cluster.table.is_empty());
    assert_eq!(cluster.spend(2, 900), Ok(910));
}

#[test]
fn the_next_day_begins_with_a_lease_that_shortens_answers_if_the_database_is_down() {
    let mut cluster = SimulatedCluster::new(600, None);
    cluster.now_ms += DAY_MS - 60_000;
    cluster.sync_all();
    cluster.spend(0, 600).unwrap();
    cluster.sync_all();
    cluster.now_ms += 120_000;
    assert_eq!(cluster.spend(0, 32_768), Ok(100));
    assert_eq!(cluster.spend(0, 100), Err(ApiKeyDenial::LeaseUnavailable));
}

#[test]
fn the_rate_limit_holds_across_replicas_over_time() {
    let (mut cluster, mut admitted) = (SimulatedCluster::new(1 << 30, Some(6)), 0);
    for _ in 0..600 {
        admitted += (0..30).filter(|it| cluster.spend(it % 3, 1).is_ok()).count();
        cluster.sync_all();
        cluster.now_ms += 1000;
    }
    // Ten minutes, the burst, and one request per replica.
    assert!((60..=69).contains(&admitted), "{admitted}");
}
