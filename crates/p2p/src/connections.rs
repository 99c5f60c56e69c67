//! Open connections, and the close reasons of recent ones.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use libp2p::core::ConnectedPoint;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{ConnectionError, ConnectionId};
use libp2p::{Multiaddr, PeerId};

/// Maximum number of peers for which the reason why their last connection closed is kept.
const CLOSE_REASONS_MAX: usize = 64;

/// Open peer connections and the close reasons of recent ones, written by the swarm task. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub(super) struct ConnectionTable(Arc<Mutex<ConnectionTableInner>>);

#[derive(Debug, Default)]
struct ConnectionTableInner {
    open: BTreeMap<ConnectionId, (PeerId, ConnectedPoint)>,
    close_reasons: VecDeque<(PeerId, &'static str)>,
}

impl ConnectionTable {
    fn lock(&self) -> MutexGuard<'_, ConnectionTableInner> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn record_opened(&self, id: ConnectionId, peer: PeerId, endpoint: ConnectedPoint) {
        self.lock().open.insert(id, (peer, endpoint));
    }

    pub(super) fn record_closed(
        &self,
        id: ConnectionId,
        peer: PeerId,
        cause: Option<&ConnectionError>,
    ) {
        let reason = match cause {
            None | Some(ConnectionError::KeepAliveTimeout) => {
                "this node closed the last connection"
            }
            // libp2p preserves only the message of a QUIC error.
            Some(error) if error.to_string().contains("timed out") => {
                "the last connection timed out"
            }
            Some(_) => "the other side closed the last connection",
        };
        let mut table = self.lock();
        table.open.remove(&id);
        table.close_reasons.retain(|(other, _)| *other != peer);
        table.close_reasons.push_front((peer, reason));
        table.close_reasons.truncate(CLOSE_REASONS_MAX);
    }

    /// Returns the connections to a peer, oldest first.
    pub(super) fn connections_to(&self, peer: PeerId) -> Vec<(ConnectionId, ConnectedPoint)> {
        let table = self.lock();
        let matching = table.open.iter().filter(|(_, (other, _))| *other == peer);
        matching.map(|(id, (_, endpoint))| (*id, endpoint.clone())).collect()
    }

    /// Returns the connection for new streams: the newest direct one, or else the newest relayed one. The older
    /// connections of a peer that crashed and restarted stay open, and silent, until their idle timeout.
    pub(super) fn preferred_connection(
        &self,
        peer: PeerId,
    ) -> Option<(ConnectionId, ConnectedPoint)> {
        self.connections_to(peer)
            .into_iter()
            .max_by_key(|(id, endpoint)| (!endpoint.is_relayed(), *id))
    }

    /// Returns the remote address of the newest direct connection to a peer.
    pub(super) fn direct_address(&self, peer: PeerId) -> Option<Multiaddr> {
        let (_, endpoint) = self.preferred_connection(peer).filter(|(_, it)| !it.is_relayed())?;
        Some(
            endpoint
                .get_remote_address()
                .iter()
                .filter(|it| !matches!(it, Protocol::P2p(_)))
                .collect(),
        )
    }

    /// Whether a peer is connected only through a relay.
    pub(super) fn is_relayed(&self, peer: PeerId) -> bool {
        self.preferred_connection(peer).is_some_and(|(_, it)| it.is_relayed())
    }

    /// Returns the close reason of the last connection to a peer; `None` while connected.
    pub(super) fn close_reason(&self, peer: PeerId) -> Option<&'static str> {
        let reason = self.lock().close_reasons.iter().find(|(other, _)| *other == peer)?.1;
        self.connections_to(peer).is_empty().then_some(reason)
    }
}
