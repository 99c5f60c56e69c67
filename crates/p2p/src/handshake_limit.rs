//! Limits inbound connections with a pending handshake, so that a flood of stalled ones cannot lock out other peers.

use std::collections::HashMap;
use std::convert::Infallible;
use std::net::{IpAddr, Ipv6Addr};
use std::task::{Context, Poll};

use libp2p::core::Endpoint;
use libp2p::core::transport::PortUse;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{
    ConnectionDenied, ConnectionId, FromSwarm, ListenFailure, NetworkBehaviour, THandler,
    THandlerInEvent, THandlerOutEvent, ToSwarm, dummy,
};
use libp2p::{Multiaddr, PeerId};

/// Maximum number of concurrent handshakes, counted separately for TCP and QUIC so that a flood of spoofed UDP packets
/// cannot block TCP connections.
const PENDING_MAX: usize = 64;

/// Maximum concurrent handshakes per transport from one IPv4 address or IPv6 /64.
const PENDING_PER_ADDRESS_MAX: usize = 8;

#[derive(Debug, thiserror::Error)]
#[error(
    "incoming peer connection rejected: too many connections have not finished their handshake"
)]
struct TooManyHandshakes;

/// Limits concurrent inbound handshakes. For each pending connection, stores whether it uses QUIC and its source IP
/// address.
#[derive(Debug, Default)]
pub(super) struct HandshakeLimiter(HashMap<ConnectionId, (bool, Option<IpAddr>)>);

fn source_ip(address: &Multiaddr) -> Option<IpAddr> {
    match address.iter().next()? {
        Protocol::Ip4(ip) => Some(ip.into()),
        Protocol::Ip6(ip) => Some(Ipv6Addr::from_bits(ip.to_bits() >> 64 << 64).into()),
        _ => None,
    }
}

impl NetworkBehaviour for HandshakeLimiter {
    type ConnectionHandler = dummy::ConnectionHandler;
    type ToSwarm = Infallible;

    fn handle_pending_inbound_connection(
        &mut self,
        id: ConnectionId,
        _: &Multiaddr,
        from: &Multiaddr,
    ) -> Result<(), ConnectionDenied> {
        let from = (super::is_quic(from), source_ip(from));
        let same_transport = self.0.values().filter(|other| other.0 == from.0).count();
        let same_source = self.0.values().filter(|other| **other == from).count();
        if same_transport >= PENDING_MAX || same_source >= PENDING_PER_ADDRESS_MAX {
            return Err(ConnectionDenied::new(TooManyHandshakes));
        }
        self.0.insert(id, from);
        Ok(())
    }

    fn handle_established_inbound_connection(
        &mut self,
        id: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: &Multiaddr,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        self.0.remove(&id);
        Ok(dummy::ConnectionHandler)
    }

    fn handle_established_outbound_connection(
        &mut self,
        _: ConnectionId,
        _: PeerId,
        _: &Multiaddr,
        _: Endpoint,
        _: PortUse,
    ) -> Result<THandler<Self>, ConnectionDenied> {
        Ok(dummy::ConnectionHandler)
    }

    fn on_swarm_event(&mut self, event: FromSwarm<'_>) {
        if let FromSwarm::ListenFailure(ListenFailure { connection_id, .. }) = event {
            self.0.remove(&connection_id);
        }
    }

    fn on_connection_handler_event(
        &mut self,
        _: PeerId,
        _: ConnectionId,
        event: THandlerOutEvent<Self>,
    ) {
        match event {}
    }

    fn poll(&mut self, _: &mut Context<'_>) -> Poll<ToSwarm<Infallible, THandlerInEvent<Self>>> {
        Poll::Pending
    }
}
