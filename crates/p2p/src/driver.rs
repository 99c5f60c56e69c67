//! Background task that owns and polls the libp2p swarm.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::StreamExt as _;
use libp2p::core::transport::ListenerId;
use libp2p::swarm::behaviour::ConnectionEstablished;
use libp2p::swarm::dial_opts::{DialOpts, PeerCondition};
use libp2p::swarm::{
    ConnectionClosed, ConnectionId, FromSwarm, NetworkBehaviour, NewExternalAddrCandidate,
    SwarmEvent,
};
use libp2p::{Multiaddr, PeerId, Swarm, connection_limits, dcutr, relay};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::{debug, warn};

use super::connections::ConnectionTable;
use super::handshake_limit::HandshakeLimiter;
use super::{P2pError, is_quic, is_relay_circuit_address, map_dial_error, to_quic_multiaddr};

/// Interval between attempts to bind the UDP port, which stays in use briefly after the peer-to-peer network restarts.
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// Number of failed attempts to bind the UDP port after which a warning is logged that the port is in use.
const WARN_AFTER_ATTEMPTS: u64 = 20;

#[derive(NetworkBehaviour)]
pub(super) struct Behaviour {
    pub(super) handshake_limiter: HandshakeLimiter,
    pub(super) limits: connection_limits::Behaviour,
    pub(super) streams: libp2p_stream::Behaviour,
    pub(super) relay: relay::Behaviour,
    pub(super) relay_client: relay::client::Behaviour,
    pub(super) hole_punching: dcutr::Behaviour,
}

/// Reply channel for the outcome of a dial.
type DialReply = oneshot::Sender<Result<(), P2pError>>;

#[derive(Debug)]
pub(super) enum SwarmCommand {
    /// Dials a peer unless already connected, and reports the outcome.
    Connect {
        peer: PeerId,
        addresses: Vec<Multiaddr>,
        reply: DialReply,
    },
    Disconnect(PeerId),
    /// Requests a relay reservation from a peer, at its `/p2p-circuit` address.
    ReserveRelay(PeerId, Multiaddr),
    /// Registers this node's public address, as a peer observed it, for NAT hole punching.
    AddObservedAddress(Multiaddr),
}

struct PendingDial {
    peer: PeerId,
    /// Whether the dial goes through a relay. A relayed dial does not wait for a pending direct dial, which a firewall
    /// may leave unanswered.
    is_relayed: bool,
    waiters: Vec<DialReply>,
}

impl PendingDial {
    fn finish(self, outcome: &Result<(), P2pError>) {
        self.waiters.into_iter().for_each(|it| _ = it.send(outcome.clone()));
    }
}

pub(super) struct SwarmDriver {
    swarm: Swarm<Behaviour>,
    listen_addresses: watch::Sender<Vec<Multiaddr>>,
    connections: ConnectionTable,
    /// QUIC listen addresses, each with its listener once bound.
    quic_listeners: Vec<(Multiaddr, Option<ListenerId>)>,
    relay_reservations: HashMap<PeerId, ListenerId>,
    dials: HashMap<ConnectionId, PendingDial>,
}

impl Drop for SwarmDriver {
    fn drop(&mut self) {
        // Otherwise any stream still held would keep its QUIC connection, and thus the port, open.
        for listener in self.quic_listeners.iter().filter_map(|(_, listener)| *listener) {
            self.swarm.remove_listener(listener);
        }
    }
}

impl SwarmDriver {
    /// Creates the event loop for a libp2p swarm that listens on the `tcp_addresses` addresses, and adds QUIC on the
    /// same ports.
    pub(super) fn new(
        swarm: Swarm<Behaviour>,
        tcp_addresses: &[Multiaddr],
        listen_addresses: watch::Sender<Vec<Multiaddr>>,
        connections: ConnectionTable,
    ) -> Self {
        let quic_listeners = tcp_addresses
            .iter()
            .filter_map(to_quic_multiaddr)
            .map(|address| (address, None))
            .collect();
        let mut driver = Self {
            swarm,
            listen_addresses,
            connections,
            quic_listeners,
            relay_reservations: HashMap::new(),
            dials: HashMap::new(),
        };
        driver.listen_for_quic();
        driver
    }

    fn listen_for_quic(&mut self) {
        for (address, listener) in self.quic_listeners.iter_mut().filter(|(_, it)| it.is_none()) {
            *listener = self.swarm.listen_on(address.clone()).ok();
        }
    }

    /// Runs until the command channel closes or a listener fails.
    pub(super) async fn run(mut self, mut commands: mpsc::Receiver<SwarmCommand>) {
        let (mut retry_timer, mut failures) = (tokio::time::interval(LISTEN_RETRY_INTERVAL), 0);
        loop {
            tokio::select! {
                command = commands.recv() => match command {
                    Some(command) => self.handle_command(command),
                    None => return,
                },
                event = self.swarm.select_next_some() => {
                    if let Err(error) = self.handle_event(event) {
                        // The supervisor restarts the network.
                        return warn!(%error, "p2p listener closed");
                    }
                }
                _ = retry_timer.tick(), if self.quic_listeners.iter().any(|(_, it)| it.is_none()) => {
                    self.listen_for_quic();
                    failures += 1;
                    if failures == WARN_AFTER_ATTEMPTS && let Some((address, None)) = self.quic_listeners.first() {
                        warn!(%address, "UDP port is in use; using TCP without hole punching until it is free");
                    }
                }
            }
        }
    }

    fn handle_command(&mut self, command: SwarmCommand) {
        match command {
            SwarmCommand::Connect { peer, addresses, reply } => {
                self.connect(peer, &addresses, reply)
            }
            SwarmCommand::Disconnect(peer) => _ = self.swarm.disconnect_peer_id(peer),
            SwarmCommand::ReserveRelay(relay, address) => {
                if !self.relay_reservations.contains_key(&relay)
                    && self.swarm.is_connected(&relay)
                    && let Ok(listener) = self.swarm.listen_on(address)
                {
                    self.relay_reservations.insert(relay, listener);
                }
            }
            SwarmCommand::AddObservedAddress(ref addr) => {
                let event = FromSwarm::NewExternalAddrCandidate(NewExternalAddrCandidate { addr });
                self.swarm.behaviour_mut().hole_punching.on_swarm_event(event);
            }
        }
    }

    fn connect(&mut self, peer: PeerId, addresses: &[Multiaddr], reply: DialReply) {
        if self.swarm.is_connected(&peer) {
            let _ = reply.send(Ok(()));
            return;
        }
        let is_relayed = addresses.iter().any(is_relay_circuit_address);
        if let Some(dial) =
            self.dials.values_mut().find(|it| (it.peer, it.is_relayed) == (peer, is_relayed))
        {
            return dial.waiters.push(reply);
        }
        let candidates =
            addresses.iter().filter_map(to_quic_multiaddr).chain(addresses.iter().cloned());
        let options = DialOpts::peer_id(peer)
            .addresses(candidates.collect())
            .condition(PeerCondition::Always)
            .build();
        let (id, dial) =
            (options.connection_id(), PendingDial { peer, is_relayed, waiters: vec![reply] });
        match self.swarm.dial(options) {
            Ok(()) => _ = self.dials.insert(id, dial),
            Err(error) => dial.finish(&Err(map_dial_error(&error))),
        }
    }

    fn handle_event(&mut self, event: SwarmEvent<BehaviourEvent>) -> std::io::Result<()> {
        match event {
            SwarmEvent::NewListenAddr { address, .. }
                if !is_relay_circuit_address(&address) && !is_quic(&address) =>
            {
                // A relay advertises its external addresses in reservations.
                self.swarm.add_external_address(address.clone());
                self.listen_addresses.send_modify(|addresses| addresses.push(address));
            }
            SwarmEvent::ExpiredListenAddr { address, .. } => {
                self.listen_addresses
                    .send_modify(|addresses| addresses.retain(|known| *known != address));
            }
            SwarmEvent::ListenerClosed { listener_id, reason, .. } => {
                let reservations =
                    self.relay_reservations.extract_if(|_, it| *it == listener_id).count();
                return if reservations == 0 { reason } else { Ok(()) };
            }
            SwarmEvent::ConnectionEstablished { peer_id, connection_id, endpoint, .. } => {
                self.connections.record_opened(connection_id, peer_id, endpoint);
                self.pin_streams_to_preferred_connection(peer_id);
                self.dials
                    .extract_if(|_, it| it.peer == peer_id)
                    .for_each(|(_, dial)| dial.finish(&Ok(())));
            }
            SwarmEvent::ConnectionClosed { peer_id, connection_id, endpoint, cause, .. } => {
                self.connections.record_closed(connection_id, peer_id, cause.as_ref());
                if !endpoint.is_relayed() && self.connections.is_relayed(peer_id) {
                    // Reconnecting restarts hole punching.
                    let _ = self.swarm.disconnect_peer_id(peer_id);
                } else {
                    self.pin_streams_to_preferred_connection(peer_id);
                }
            }
            SwarmEvent::OutgoingConnectionError { connection_id, error, .. } => {
                if let Some(dial) = self.dials.remove(&connection_id) {
                    debug!(peer = %dial.peer, %error, "dial failed");
                    dial.finish(&Err(map_dial_error(&error)));
                }
            }
            SwarmEvent::Behaviour(BehaviourEvent::HolePunching(outcome)) => {
                debug!(?outcome, "NAT hole punching ended")
            }
            _ => {}
        }
        Ok(())
    }

    /// Makes new streams to a peer use only its [preferred](ConnectionTable::preferred_connection) connection.
    ///
    /// libp2p-stream picks a random connection for each stream, so it is sent fake close events for the others. Really
    /// closing them would abort in-flight responses.
    fn pin_streams_to_preferred_connection(&mut self, peer_id: PeerId) {
        let preferred = self.connections.preferred_connection(peer_id).map(|(id, _)| id);
        for (connection_id, ref endpoint) in self.connections.connections_to(peer_id) {
            let event = if Some(connection_id) == preferred {
                FromSwarm::ConnectionEstablished(ConnectionEstablished {
                    peer_id,
                    connection_id,
                    endpoint,
                    failed_addresses: &[],
                    other_established: 0,
                })
            } else {
                FromSwarm::ConnectionClosed(ConnectionClosed {
                    peer_id,
                    connection_id,
                    endpoint,
                    cause: None,
                    remaining_established: 1,
                })
            };
            self.swarm.behaviour_mut().streams.on_swarm_event(event);
        }
    }
}
