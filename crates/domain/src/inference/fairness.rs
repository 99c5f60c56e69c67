//! Fair queueing by dominant resource fairness (Ghodsi et al., 2011), with each backend as a resource.
//!
//! A client's dominant share is its highest recent usage of any one backend, divided by its priority. The client with
//! the smallest share goes first, so long requests get no more time than short ones.

use std::collections::{BTreeMap, HashMap};

use bizra_proof::digest::domain_separated_digest;

use crate::rate::ClientIdentity;

/// Factor by which every client's recorded usage is multiplied after each request, so that old usage fades. A
/// previously heavy user thus ranks behind a new client for at most about twenty requests of similar size.
const DECAY: f64 = 31.0 / 32.0;
/// Number of requests after which an inactive client is evicted; its usage has decayed to nothing.
const EVICT_AFTER_REQUESTS: u64 = 1024;

/// Recent backend usage per client, with exponential decay.
#[derive(Debug, Default)]
pub struct RecentClientUsage {
    requests: u64,
    /// Per client: the sequence number of its last request, and its usage of each backend at that time.
    clients: HashMap<ClientIdentity, (u64, BTreeMap<usize, f64>)>,
}

fn decay_factor(elapsed_requests: u64) -> f64 {
    DECAY.powi(i32::try_from(elapsed_requests).unwrap_or(i32::MAX))
}

impl RecentClientUsage {
    /// Records a finished request. `cost` is its running time in seconds, divided by the backend's concurrency limit
    /// and by the client's priority.
    pub fn record_request_cost(&mut self, client: ClientIdentity, backend: usize, cost: f64) {
        self.requests += 1;
        if self.requests.is_multiple_of(EVICT_AFTER_REQUESTS) {
            self.clients.retain(|_, (last, _)| self.requests - *last < EVICT_AFTER_REQUESTS);
        }
        let (last, used) = self.clients.entry(client).or_default();
        let fade = decay_factor(self.requests - *last);
        used.values_mut().for_each(|cost| *cost *= fade);
        *used.entry(backend).or_default() += cost;
        *last = self.requests;
    }

    /// A client's highest recent usage of any one backend (its dominant share); 0 without recent usage.
    pub fn dominant_share(&self, client: ClientIdentity) -> f64 {
        let Some((last, used)) = self.clients.get(&client) else { return 0.0 };
        used.values().copied().fold(0.0, f64::max) * decay_factor(self.requests - last)
    }
}

/// Client and priority of a request, for a model server that does its own fair queueing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientFlow {
    /// Client id from [`client_storage_id`](crate::ledger::client_storage_id).
    pub client_id: String,
    /// Scheduling weight, 1 to 10.
    pub priority: u8,
}

impl ClientFlow {
    /// Returns the client's pseudonym: 16 hex digits, the same on every node that has its API key.
    pub fn fairness_id(&self) -> String {
        // Unrelated to the cache salt, which must stay secret: gateways publish this id as a metric label.
        let digest = domain_separated_digest(format!("fairness\0{}", self.client_id).as_bytes());
        format!("{:.16}", digest.to_hex())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::inference::admission::{AdmissionController, AdmissionLimits, AdmissionOutcome};

    proptest! {
        #[test]
        fn clients_that_always_wait_get_time_by_their_priority_however_long_their_requests_are(
            clients in prop::collection::vec((1.0..3.0_f64, 1..=3_u8), 2..4),
        ) {
            let mut door = AdmissionController::new(AdmissionLimits { parallel: 1, waiting_max: 8 });
            let (mut shares, mut waiting, mut had) = (RecentClientUsage::default(), HashMap::new(), vec![0.0; clients.len()]);
            let addr = |who: usize| ClientIdentity::V6(who as u64);
            let mut coming: Vec<_> = [0].into_iter().chain(0..clients.len()).collect();
            for _ in 0..500 {
                for who in coming.drain(..) {
                    if let AdmissionOutcome::Queued { ticket, .. } = door.admit(addr(who), Duration::MAX) {
                        waiting.insert(ticket, who);
                    }
                }
                let who = waiting.remove(&door.release(None, &shares).unwrap()).unwrap();
                let cost = clients[who].0 / f64::from(clients[who].1);
                shares.record_request_cost(addr(who), 0, cost);
                had[who] += cost;
                coming.push(who);
            }
            had.sort_by(f64::total_cmp);
            prop_assert!(had[had.len() - 1] < 1.3 * had[0], "{had:?}");
        }
    }

    #[test]
    fn only_the_backend_that_a_client_uses_most_counts_and_old_clients_are_forgotten() {
        let (mut shares, [spread, narrow]) =
            (RecentClientUsage::default(), [1, 2].map(ClientIdentity::V4));
        shares.record_request_cost(narrow, 0, 2.0);
        (0..3).for_each(|backend| shares.record_request_cost(spread, backend, 1.0));
        assert!(shares.dominant_share(spread) < shares.dominant_share(narrow));
        (0..10_000).for_each(|it| shares.record_request_cost(ClientIdentity::V6(it), 0, 1.0));
        assert!(shares.clients.len() <= 2048);
    }
}
