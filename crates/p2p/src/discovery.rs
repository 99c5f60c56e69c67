//! Local peer discovery by libp2p's multicast DNS (RFC 6762). Each node announces its peer id and addresses.
//! Announcements are unauthenticated; only a connection verifies a peer's identity.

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

/// TTL of an mDNS announcement, and the interval between mDNS queries. A node also queries as soon as it gets an
/// address.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(120);
const QUERY_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of mDNS announcements tracked. More than this indicates a flood and stops discovery.
const ANNOUNCEMENTS_MAX: usize = 256;

/// Maximum number of addresses kept for each peer that mDNS discovers.
const ADDRESSES_MAX: usize = 8;

/// Peers currently discovered by mDNS. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct MdnsPeers(Arc<Mutex<BTreeMap<PeerId, Vec<Multiaddr>>>>);

impl MdnsPeers {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<PeerId, Vec<Multiaddr>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a peer's advertised addresses.
    pub(super) fn addresses_of(&self, peer: &PeerId) -> Vec<Multiaddr> {
        self.lock().get(peer).cloned().unwrap_or_default()
    }

    /// Returns all discovered peers with their addresses.
    pub(super) fn all(&self) -> Vec<(PeerId, Vec<Multiaddr>)> {
        self.lock().clone().into_iter().collect()
    }

    pub(super) fn add(&self, peer: PeerId, address: Multiaddr) {
        let mut peers = self.lock();
        let addresses = peers.entry(peer).or_default();
        if addresses.len() < ADDRESSES_MAX && !addresses.contains(&address) {
            addresses.push(address);
        }
    }

    fn remove(&self, peer: &PeerId, address: &Multiaddr) {
        let mut peers = self.lock();
        if let Some(addresses) = peers.get_mut(peer) {
            addresses.retain(|it| it != address);
            if addresses.is_empty() {
                peers.remove(peer);
            }
        }
    }

    /// Announces `listen_addresses` by mDNS and records discovered peers, until the sender of that watch channel is
    /// dropped.
    ///
    /// Uses a dedicated thread and runtime, because libp2p's mDNS tasks outlive their `Behaviour` and would keep
    /// answering queries after the node has left the network.
    pub(super) fn start(
        &self,
        local_peer_id: PeerId,
        listen_addresses: watch::Receiver<Vec<Multiaddr>>,
    ) {
        let peers = self.clone();
        let discover = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let result = runtime
                .and_then(|it| it.block_on(peers.run_discovery(local_peer_id, listen_addresses)));
            peers.lock().clear();
            if let Err(error) = result {
                warn!(%error, "mDNS discovery stopped");
            }
        };
        if let Err(error) = std::thread::Builder::new().name("mdns".to_owned()).spawn(discover) {
            warn!(%error, "failed to start mDNS discovery");
        }
    }

    async fn run_discovery(
        &self,
        local_peer_id: PeerId,
        mut listen_addresses: watch::Receiver<Vec<Multiaddr>>,
    ) -> io::Result<()> {
        let config = mdns::Config {
            ttl: ANNOUNCEMENT_TTL,
            query_interval: QUERY_INTERVAL,
            enable_ipv6: false,
        };
        let mut behaviour = mdns::tokio::Behaviour::new(config, local_peer_id)?;
        let (listener_id, mut announced) = (ListenerId::next(), Vec::<Multiaddr>::new());
        listen_addresses.mark_changed();
        loop {
            tokio::select! {
                changed = listen_addresses.changed() => {
                    if changed.is_err() {
                        return Ok(());
                    }
                    let current = listen_addresses.borrow_and_update().clone();
                    for addr in announced.iter().filter(|it| !current.contains(it)) {
                        let expired = ExpiredListenAddr { listener_id, addr };
                        behaviour.on_swarm_event(FromSwarm::ExpiredListenAddr(expired));
                    }
                    for addr in current.iter().filter(|it| !announced.contains(it)) {
                        let new = NewListenAddr { listener_id, addr };
                        behaviour.on_swarm_event(FromSwarm::NewListenAddr(new));
                    }
                    announced = current;
                }
                event = poll_fn(|context| behaviour.poll(context)) => match event {
                    ToSwarm::GenerateEvent(mdns::Event::Discovered(found)) => {
                        found.into_iter().for_each(|(peer, address)| self.add(peer, address));
                        if behaviour.discovered_nodes().len() > ANNOUNCEMENTS_MAX {
                            return Err(io::Error::other("too many mDNS announcements from the local network"));
                        }
                    }
                    ToSwarm::GenerateEvent(mdns::Event::Expired(expired)) => {
                        expired.iter().for_each(|(peer, address)| self.remove(peer, address));
                    }
                    _ => {}
                },
            }
        }
    }
}
