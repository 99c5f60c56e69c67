//! The connections that there are, and how the last ones ended.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use libp2p::core::ConnectedPoint;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{ConnectionError, ConnectionId};
use libp2p::{Multiaddr, PeerId};

/// Peers of which it is remembered how their last connection ended.
const ENDINGS_MAX: usize = 64;

/// Written by the swarm's task. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct Paths(Arc<Mutex<KnownPaths>>);

#[derive(Debug, Default)]
struct KnownPaths {
    open: BTreeMap<ConnectionId, (PeerId, ConnectedPoint)>,
    endings: VecDeque<(PeerId, &'static str)>,
}

impl Paths {
    fn known(&self) -> MutexGuard<'_, KnownPaths> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn opened(&self, id: ConnectionId, peer: PeerId, endpoint: ConnectedPoint) {
        self.known().open.insert(id, (peer, endpoint));
    }

    pub(super) fn closed(&self, id: ConnectionId, peer: PeerId, cause: Option<&ConnectionError>) {
        let ending = match cause {
            None | Some(ConnectionError::KeepAliveTimeout) => {
                "this node closed the last connection"
            }
            // libp2p keeps nothing of QUIC's error but its text.
            Some(error) if error.to_string().contains("timed out") => {
                "the last connection fell silent"
            }
            Some(_) => "the other side closed the last connection",
        };
        let mut known = self.known();
        known.open.remove(&id);
        known.endings.retain(|(other, _)| *other != peer);
        known.endings.push_front((peer, ending));
        known.endings.truncate(ENDINGS_MAX);
    }

    /// The connections to a peer, the oldest first.
    pub(super) fn of(&self, peer: PeerId) -> Vec<(ConnectionId, ConnectedPoint)> {
        let known = self.known();
        let own = known.open.iter().filter(|(_, (other, _))| *other == peer);
        own.map(|(id, (_, endpoint))| (*id, endpoint.clone())).collect()
    }

    /// The far end of the newest direct connection to a peer.
    pub(super) fn direct(&self, peer: PeerId) -> Option<Multiaddr> {
        let (_, endpoint) = self.of(peer).into_iter().rfind(|(_, it)| !it.is_relayed())?;
        Some(
            endpoint
                .get_remote_address()
                .iter()
                .filter(|it| !matches!(it, Protocol::P2p(_)))
                .collect(),
        )
    }

    /// Whether there is no other connection to a peer than through another member.
    pub(super) fn is_relayed(&self, peer: PeerId) -> bool {
        let all = self.of(peer);
        !all.is_empty() && all.iter().all(|(_, it)| it.is_relayed())
    }

    /// Who ended the last connection to a peer, while there is none.
    pub(super) fn ending(&self, peer: PeerId) -> Option<&'static str> {
        let ending = self.known().endings.iter().find(|(other, _)| *other == peer)?.1;
        self.of(peer).is_empty().then_some(ending)
    }
}
