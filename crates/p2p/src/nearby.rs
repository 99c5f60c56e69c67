//! Finds nodes in the same local network by multicast DNS (RFC 6762), as libp2p does: each one announces its
//! peer id and its addresses. That proves nothing; only the connection shows who is there.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use libp2p::core::transport::ListenerId;
use libp2p::swarm::{ExpiredListenAddr, FromSwarm, NetworkBehaviour, NewListenAddr, ToSwarm};
use libp2p::{Multiaddr, PeerId, mdns};
use tokio::sync::watch;
use tracing::warn;

/// How long an announcement counts, and the time between two questions for those of others. A node asks at once
/// when it gets an address.
const LIFE: Duration = Duration::from_secs(120);
const ASK_PAUSE: Duration = Duration::from_secs(30);

/// Announcements that are remembered. Where there are more, somebody floods the network.
const ANNOUNCEMENTS_MAX: usize = 256;

/// Addresses of one node.
const ADDRESSES_MAX: usize = 8;

/// Who announces itself in the local network now. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Neighbours(Arc<Mutex<BTreeMap<PeerId, Vec<Multiaddr>>>>);

impl Neighbours {
    fn known(&self) -> MutexGuard<'_, BTreeMap<PeerId, Vec<Multiaddr>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Where a node says that it is.
    pub(super) fn addresses_of(&self, peer: &PeerId) -> Vec<Multiaddr> {
        self.known().get(peer).cloned().unwrap_or_default()
    }

    /// Everybody with their addresses.
    pub(super) fn all(&self) -> Vec<(PeerId, Vec<Multiaddr>)> {
        self.known().clone().into_iter().collect()
    }

    pub(super) fn add(&self, peer: PeerId, address: Multiaddr) {
        let mut known = self.known();
        let addresses = known.entry(peer).or_default();
        if addresses.len() < ADDRESSES_MAX && !addresses.contains(&address) {
            addresses.push(address);
        }
    }

    fn remove(&self, peer: &PeerId, address: &Multiaddr) {
        let mut known = self.known();
        if let Some(addresses) = known.get_mut(peer) {
            addresses.retain(|it| it != address);
            if addresses.is_empty() {
                known.remove(peer);
            }
        }
    }

    /// Announces the node at the addresses that `listening` has, and notes the others, until it has no sender any
    /// more. In a thread with a runtime of its own, because the library's tasks do not end with it and would go on
    /// answering for a node that has left.
    pub(super) fn look_around(&self, own: PeerId, listening: watch::Receiver<Vec<Multiaddr>>) {
        let neighbours = self.clone();
        let looking = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let ended = runtime.and_then(|it| it.block_on(neighbours.watch(own, listening)));
            neighbours.known().clear();
            if let Err(error) = ended {
                warn!(%error, "nodes in the local network are not looked for");
            }
        };
        if let Err(error) = std::thread::Builder::new().name("mdns".to_owned()).spawn(looking) {
            warn!(%error, "nodes in the local network are not looked for");
        }
    }

    async fn watch(
        &self,
        own: PeerId,
        mut listening: watch::Receiver<Vec<Multiaddr>>,
    ) -> io::Result<()> {
        let config = mdns::Config { ttl: LIFE, query_interval: ASK_PAUSE, enable_ipv6: false };
        let mut library = mdns::tokio::Behaviour::new(config, own)?;
        let (listener_id, mut announced) = (ListenerId::next(), Vec::<Multiaddr>::new());
        listening.mark_changed();
        loop {
            tokio::select! {
                changed = listening.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    let now = listening.borrow_and_update().clone();
                    for addr in announced.iter().filter(|it| !now.contains(it)) {
                        let expired = ExpiredListenAddr { listener_id, addr };
                        library.on_swarm_event(FromSwarm::ExpiredListenAddr(expired));
                    }
                    for addr in now.iter().filter(|it| !announced.contains(it)) {
                        let new = NewListenAddr { listener_id, addr };
                        library.on_swarm_event(FromSwarm::NewListenAddr(new));
                    }
                    announced = now;
                }
                event = poll_fn(|context| library.poll(context)) => match event {
                    ToSwarm::GenerateEvent(mdns::Event::Discovered(found)) => {
                        found.into_iter().for_each(|(peer, address)| self.add(peer, address));
                        if library.discovered_nodes().len() > ANNOUNCEMENTS_MAX {
                            return Err(io::Error::other("too many announce themselves there"));
                        }
                    }
                    ToSwarm::GenerateEvent(mdns::Event::Expired(gone)) => {
                        gone.iter().for_each(|(peer, address)| self.remove(peer, address));
                    }
                    _ => {}
                },
            }
        }
    }
}
