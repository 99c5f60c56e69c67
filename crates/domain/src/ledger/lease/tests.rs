//! Three replicas against a model of the database's lease table, in simulated time.

use bizra_proof::digest::domain_separated_digest;
use proptest::prelude::*;

use super::*;
use crate::ledger::{
    Account, ApiKeyDenial, ApiKeyLimits, DAY_MS, RequestTokenUpperBound, TokenReservation,
};

#[derive(Clone, Copy, Default)]
struct QuotaRow {
    granted: u64,
    spent: u64,
    requests: u64,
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
            rows[replica] = QuotaRow {
                granted: report.lease.unwrap_or(granted).min(free.max(granted)),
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
        let upper_bound = RequestTokenUpperBound { model: None, input_max: 0, output_max };
        self.replicas[replica].reserve(client, upper_bound, self.now_ms)
    }

    fn spend(&mut self, replica: usize, tokens: usize) -> Result<u64, ApiKeyDenial> {
        let reservation = self.reserve(replica, tokens)?;
        self.replicas[replica].settle_reservation(&reservation, reservation.reserved_tokens());
        Ok(reservation.reserved_tokens())
    }
}

proptest! {
    #[test]
    fn a_budget_is_spent_fully_and_overrun_by_less_than_one_reservation_per_replica(
        budget in 0..600_u64,
        steps in prop::collection::vec((0..3_usize, 0..9), 0..300),
    ) {
        let (mut cluster, mut running, mut spent) = (SimulatedCluster::new(budget, None), Vec::new(), 0);
        for (replica, action) in steps.into_iter().chain([(0, 2)]) {
            match action {
                0 | 1 => cluster.sync(replica, action == 0),
                2 => for (replica, reservation) in std::mem::take(&mut running) {
                    let tokens = TokenReservation::reserved_tokens(&reservation);
                    ApiKeyRegistry::settle_reservation(&mut cluster.replicas[replica], &reservation, tokens);
                    spent += tokens;
                },
                _ => running.extend(cluster.reserve(replica, 10).map(|it| (replica, it))),
            }
        }
        // One replica can spend the rest, although the others held leases.
        for _ in 0..100 {
            spent += cluster.spend(0, 10).unwrap_or(0);
            cluster.sync(0, false);
            spent += cluster.spend(0, 10).unwrap_or(0);
            cluster.sync_all();
        }
        prop_assert!((budget..budget + 30).contains(&spent), "{spent} of {budget}");
        prop_assert_eq!(cluster.spend(1, 10).unwrap_err().code(), "BUDGET_SPENT");
    }
}

#[test]
fn a_lease_does_not_shorten_an_answer() {
    assert_eq!(SimulatedCluster::new(1000, None).spend(2, 900), Ok(900));
}

#[test]
fn the_next_day_begins_with_a_lease_even_if_the_database_is_down() {
    let mut cluster = SimulatedCluster::new(600, None);
    cluster.now_ms += DAY_MS - 60_000;
    cluster.spend(0, 600).unwrap();
    cluster.sync_all();
    cluster.now_ms += 120_000;
    assert_eq!(cluster.spend(0, 100), Ok(100));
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
