//! Members-only relay that forwards encrypted traffic between peers that cannot connect directly: circuit relay v2
//! (<https://github.com/libp2p/specs/blob/master/relay/circuit-v2.md>).

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use bizra_domain::gossip::roster::MEMBERS_MAX;
use libp2p::relay::{Behaviour, Config, RateLimiter, Status};
use libp2p::{Multiaddr, PeerId};

/// Maximum concurrent relay circuits: two per pair of members, since both may dial each other simultaneously.
const CIRCUITS_MAX: usize = MEMBERS_MAX * MEMBERS_MAX;
const CIRCUITS_PER_PEER_MAX: usize = 2 * MEMBERS_MAX;

/// Maximum lifetime of a relayed connection (libp2p circuit). A circuit must be reopened after this time, or after
/// [`CIRCUIT_BYTES_MAX`] bytes in one direction.
const CIRCUIT_DURATION_MAX: Duration = Duration::from_secs(3600);
const CIRCUIT_BYTES_MAX: u64 = 256 << 20;

/// Allowlist of the peers that may use this relay. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct RelayAllowlist(Arc<ArcSwap<HashSet<PeerId>>>);

impl RelayAllowlist {
    pub(super) fn set(&self, members: HashSet<PeerId>) {
        self.0.store(Arc::new(members));
    }

    /// Builds the relay behaviour, restricted to the allowlist.
    pub(super) fn relay_behaviour(&self, local_peer_id: PeerId) -> Behaviour {
        let members_only = || {
            let allowlist = self.clone();
            let is_allowed =
                move |peer: PeerId, _: &Multiaddr, _: Instant| allowlist.0.load().contains(&peer);
            vec![Box::new(is_allowed) as Box<dyn RateLimiter>]
        };
        let mut relay = Behaviour::new(
            local_peer_id,
            Config {
                // A killed member's reservation lingers alongside its new one.
                max_reservations: 2 * MEMBERS_MAX,
                max_reservations_per_peer: 1,
                reservation_duration: CIRCUIT_DURATION_MAX,
                reservation_rate_limiters: members_only(),
                max_circuits: CIRCUITS_MAX,
                max_circuits_per_peer: CIRCUITS_PER_PEER_MAX,
                max_circuit_duration: CIRCUIT_DURATION_MAX,
                max_circuit_bytes: CIRCUIT_BYTES_MAX,
                circuit_src_rate_limiters: members_only(),
            },
        );
        relay.set_status(Some(Status::Enable));
        relay
    }
}
