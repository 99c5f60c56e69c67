//! Whose turn it is where requests wait: dominant resource fairness (Ghodsi et al., 2011), with each backend as a
//! resource. A client's dominant share is the most that it has lately had of any one backend, divided by its
//! priority. The client with the least goes first, so long requests buy no more time than short ones.

use std::collections::{BTreeMap, HashMap};

use crate::rate::ClientAddr;

/// What use still counts for after one more request of anybody. So a client that had the node to itself waits for
/// some twenty requests of its own size at most when another comes.
const FADE: f64 = 31.0 / 32.0;
/// After so many requests nothing is left of it.
const FORGOTTEN_AFTER: u64 = 1024;

/// What clients have lately had.
#[derive(Debug, Default)]
pub struct FairShares {
    requests: u64,
    /// The number of its last request, and what it had of each backend then.
    clients: HashMap<ClientAddr, (u64, BTreeMap<usize, f64>)>,
}

fn faded(requests: u64) -> f64 {
    FADE.powi(i32::try_from(requests).unwrap_or(i32::MAX))
}

impl FairShares {
    /// Notes that a client has given back its place. `cost` is the seconds that it held it, divided by the places
    /// of the backend and by the client's priority.
    pub fn note(&mut self, client: ClientAddr, backend: usize, cost: f64) {
        self.requests += 1;
        if self.requests.is_multiple_of(FORGOTTEN_AFTER) {
            self.clients.retain(|_, (last, _)| self.requests - *last < FORGOTTEN_AFTER);
        }
        let (last, used) = self.clients.entry(client).or_default();
        let fade = faded(self.requests - *last);
        used.values_mut().for_each(|cost| *cost *= fade);
        *used.entry(backend).or_default() += cost;
        *last = self.requests;
    }

    /// The dominant share of a client; 0 if it has had nothing.
    pub fn dominant(&self, client: ClientAddr) -> f64 {
        let Some((last, used)) = self.clients.get(&client) else { return 0.0 };
        used.values().copied().fold(0.0, f64::max) * faded(self.requests - last)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;

    use super::*;
    use crate::inference::admission::{Admission, AdmissionOutcome, AdmissionRules};

    proptest! {
        #[test]
        fn clients_that_always_wait_get_time_by_their_priority_however_long_their_requests_are(
            clients in prop::collection::vec((1.0..3.0_f64, 1..=3_u8), 2..4),
        ) {
            let mut door = Admission::new(AdmissionRules { parallel: 1, waiting_max: 8 });
            let (mut shares, mut waiting, mut had) = (FairShares::default(), HashMap::new(), vec![0.0; clients.len()]);
            let addr = |who: usize| ClientAddr::V6(who as u64);
            let mut coming: Vec<_> = [0].into_iter().chain(0..clients.len()).collect();
            for _ in 0..500 {
                for who in coming.drain(..) {
                    if let AdmissionOutcome::Waits { ticket, .. } = door.enter(addr(who), Duration::MAX) {
                        waiting.insert(ticket, who);
                    }
                }
                let who = waiting.remove(&door.leave(None, &shares).unwrap()).unwrap();
                let cost = clients[who].0 / f64::from(clients[who].1);
                shares.note(addr(who), 0, cost);
                had[who] += cost;
                coming.push(who);
            }
            had.sort_by(f64::total_cmp);
            prop_assert!(had[had.len() - 1] < 1.3 * had[0], "{had:?}");
        }
    }

    #[test]
    fn only_the_backend_that_a_client_uses_most_counts_and_old_clients_are_forgotten() {
        let (mut shares, [spread, narrow]) = (FairShares::default(), [1, 2].map(ClientAddr::V4));
        shares.note(narrow, 0, 2.0);
        (0..3).for_each(|backend| shares.note(spread, backend, 1.0));
        assert!(shares.dominant(spread) < shares.dominant(narrow));
        (0..10_000).for_each(|it| shares.note(ClientAddr::V6(it), 0, 1.0));
        assert!(shares.clients.len() <= 2048);
    }
}
