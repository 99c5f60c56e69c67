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
    request_count: u64,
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
        self.request_count += 1;
        if self.request_count.is_multiple_of(EVICT_AFTER_REQUESTS) {
            self.clients.retain(|_, (last_request, _)| {
                self.request_count - *last_request < EVICT_AFTER_REQUESTS
            });
        }
        let (last_request, usage) = self.clients.entry(client).or_default();
        let decay = decay_factor(self.request_count - *last_request);
        usage.values_mut().for_each(|cost| *cost *= decay);
        *usage.entry(backend).or_default() += cost;
        *last_request = self.request_count;
    }

    /// A client's highest recent usage of any one backend (its dominant share); 0 without recent usage.
    pub fn dominant_share(&self, client: ClientIdentity) -> f64 {
        let Some((last_request, usage)) = self.clients.get(&client) else { return 0.0 };
        usage.values().copied().fold(0.0, f64::max)
            * decay_factor(self.request_count - last_request)
    }
}

/// Client and priority of a request, for a model server that does its own fair queueing.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FairQueueClient {
    /// Client id from [`client_storage_id`](crate::ledger::client_storage_id).
    pub client_id: String,
    /// Scheduling weight, 1 to 10.
    pub priority: u8,
}

impl FairQueueClient {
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
        fn backlogged_clients_share_time_by_priority_regardless_of_request_length(
            clients in prop::collection::vec((1.0..3.0_f64, 1..=3_u8), 2..4),
        ) {
            let mut controller = AdmissionController::new(AdmissionLimits { parallel: 1, queued_max: 8 });
            let (mut usage, mut waiting, mut total_cost) = (RecentClientUsage::default(), HashMap::new(), vec![0.0; clients.len()]);
            let identity = |client: usize| ClientIdentity::V6(client as u64);
            let mut arrivals: Vec<_> = [0].into_iter().chain(0..clients.len()).collect();
            for _ in 0..500 {
                for client in arrivals.drain(..) {
                    if let AdmissionOutcome::Queued { ticket, .. } = controller.admit(identity(client), Duration::MAX) {
                        waiting.insert(ticket, client);
                    }
                }
                let client = waiting.remove(&controller.release(None, &usage).unwrap()).unwrap();
                let cost = clients[client].0 / f64::from(clients[client].1);
                usage.record_request_cost(identity(client), 0, cost);
                total_cost[client] += cost;
                arrivals.push(client);
            }
            total_cost.sort_by(f64::total_cmp);
            prop_assert!(total_cost[total_cost.len() - 1] < 1.3 * total_cost[0], "{total_cost:?}");
        }
    }

    #[test]
    fn dominant_share_uses_the_busiest_backend_and_inactive_clients_are_evicted() {
        let (mut usage, [multi_backend, single_backend]) =
            (RecentClientUsage::default(), [1, 2].map(ClientIdentity::V4));
        usage.record_request_cost(single_backend, 0, 2.0);
        (0..3).for_each(|backend| usage.record_request_cost(multi_backend, backend, 1.0));
        assert!(usage.dominant_share(multi_backend) < usage.dominant_share(single_backend));
        (0..10_000).for_each(|it| usage.record_request_cost(ClientIdentity::V6(it), 0, 1.0));
        assert!(usage.clients.len() <= 2048);
    }
}
