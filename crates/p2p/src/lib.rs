//! Peer-to-peer transport: libp2p over QUIC, or over TCP with Noise where UDP is blocked. Peers authenticate by their
//! transport key, which is their peer id; authorization is left to the caller.
//!
//! Both transports use the same port number, so nodes advertise only their TCP addresses.
//!
//! The swarm runs in its own task; [`P2pNetwork::is_running`] reports whether it is alive.
//!
//! # Example
//!
//! Exchange a request and its response between two peers on the loopback interface.
//!
//! ```
//! # #[tokio::main]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use bizra_p2p::{P2pError, P2pNetwork};
//!
//! let host = std::net::IpAddr::from([127, 0, 0, 1]);
//! let server = P2pNetwork::start(&[1; 32], host, 0)?;
//! let client = P2pNetwork::start(&[2; 32], host, 0)?;
//! let mut incoming = server.accept_protocol_streams("/double")?;
//! let serve = async {
//!     let (_peer_id, mut stream) = incoming.next().await.ok_or(P2pError::Stopped)?;
//!     let number: u32 = stream.receive_request().await?;
//!     stream.send(&(2 * number)).await?;
//!     Ok::<_, P2pError>(stream) // Keep the stream open until the response is read.
//! };
//!
//! let (peer_id, addresses) = (server.peer_id(), server.advertised_addresses().await);
//! let request = client.request::<u32>(&peer_id, &addresses, "/double", &21);
//! let (_stream, (response, _)) = tokio::try_join!(serve, request)?;
//! assert_eq!(response, 42);
//! # Ok(()) }
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

use std::collections::HashSet;
use std::error::Error;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use bizra_domain::gossip::PeerUnavailableReason;
use bytes::Bytes;
use connections::ConnectionTable;
use discovery::MdnsPeers;
use driver::{Behaviour, SwarmCommand, SwarmDriver};
use futures_util::{SinkExt, StreamExt};
use handshake_limit::HandshakeLimiter;
use libp2p::connection_limits::{self, ConnectionLimits};
use libp2p::core::transport::TransportError;
use libp2p::identity::Keypair;
use libp2p::multiaddr::Protocol;
use libp2p::swarm::{ConnectionId, DialError};
use libp2p::{Multiaddr, PeerId, StreamProtocol, SwarmBuilder, dcutr, noise, quic, tcp, yamux};
use libp2p_stream as stream;
use relay::RelayAllowlist;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::codec::{Framed, LengthDelimitedCodec};
use tokio_util::compat::{Compat, FuturesAsyncReadCompatExt};
use tokio_util::task::AbortOnDropHandle;

mod connections;
mod discovery;
mod driver;
mod handshake_limit;
pub mod link;
pub mod membership;
mod relay;

/// Maximum frame size in bytes: the largest envelope plus message overhead.
pub const FRAME_BYTES_MAX: usize = 4 << 20;

/// Maximum number of inbound connections. Each federation peer keeps one or two open; other nodes connect only briefly.
const CONNECTIONS_MAX: u32 = 128;

/// Maximum number of connections per peer. Allows for the four that arise when two nodes dial each other at once (two
/// relayed, two direct), and for dead ones that have not yet timed out.
const CONNECTIONS_PER_PEER_MAX: u32 = 8;

/// Idle timeout for a connection without streams; members communicate more often than this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for connecting and opening a stream.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Handshake timeout, inbound and outbound.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(4);

/// Maximum attempts to open a stream to a peer. An attempt is repeated if the stream closes before the peer accepts it.
const OPEN_ATTEMPTS_MAX: u32 = 5;
/// Delay between attempts to open a stream.
const OPEN_RETRY_INTERVAL: Duration = Duration::from_millis(3);

/// Capacity of the swarm's command queue.
const COMMANDS_MAX: usize = 64;

/// Peer-to-peer transport error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum P2pError {
    /// Binding the listen port failed.
    #[error("failed to listen for peers on {address}: {reason}")]
    Listen {
        /// Listen address.
        address: String,
        /// Underlying error message.
        reason: String,
    },
    /// The peer is unreachable: failure category, and details per address.
    #[error("{1}")]
    Unreachable(PeerUnavailableReason, String),
    /// The peer or the network closed the stream.
    #[error("the connection was closed by the peer or the network")]
    Closed,
    /// A message is malformed or too large.
    #[error("invalid peer message: {0}")]
    InvalidMessage(String),
    /// The swarm task has ended; its actor is being restarted.
    #[error("this node's peer-to-peer network is restarting")]
    Stopped,
}

impl P2pError {
    /// Returns the failure category, for operator diagnostics.
    pub fn failure_kind(&self) -> PeerUnavailableReason {
        match self {
            Self::Unreachable(kind, _) => *kind,
            _ => PeerUnavailableReason::Other,
        }
    }
}

/// Handle to the libp2p swarm; cheap to clone. Dropping the last clone shuts the swarm down.
#[derive(Clone)]
pub struct P2pNetwork {
    control: stream::Control,
    commands: mpsc::Sender<SwarmCommand>,
    listen_addresses: watch::Receiver<Vec<Multiaddr>>,
    mdns_peers: MdnsPeers,
    relay_allowlist: RelayAllowlist,
    blocked: PeerBlocklist,
    connections: ConnectionTable,
    peer_id: PeerId,
    port: u16,
    /// Whether the network listens on loopback only, as in tests.
    is_loopback: bool,
    task: Arc<AbortOnDropHandle<()>>,
}

impl std::fmt::Debug for P2pNetwork {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("P2pNetwork").field("peer_id", &self.peer_id).finish_non_exhaustive()
    }
}

/// Two handles are equal if they refer to the same libp2p swarm.
impl PartialEq for P2pNetwork {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.task, &other.task)
    }
}

fn quic_settings(mut config: quic::Config) -> quic::Config {
    // Shorter than `CONNECT_TIMEOUT`, so that the caller still gets the TCP error.
    config.handshake_timeout = Duration::from_secs(2);
    // In milliseconds. A killed peer can be detected only by this timeout.
    config.max_idle_timeout = 6000;
    config.keep_alive_interval = Duration::from_secs(1);
    // Flow control windows: the unread bytes that a peer can make this node buffer.
    (config.max_stream_data, config.max_connection_data) = (512 << 10, 4 << 20);
    config
}

fn transport_keypair(secret: &[u8; 32]) -> Result<Keypair, P2pError> {
    Keypair::ed25519_from_bytes(*secret)
        .map_err(|error| P2pError::InvalidMessage(error.to_string()))
}

impl P2pNetwork {
    /// Starts the swarm, listening on `host` and `port` (0 picks a free port). `secret` is the Ed25519 transport key.
    ///
    /// # Errors
    /// [`P2pError::Listen`] if the port is taken.
    pub fn start(secret: &[u8; 32], host: IpAddr, port: u16) -> Result<Self, P2pError> {
        let listen_error = |error: &dyn std::fmt::Display| P2pError::Listen {
            address: format!("{host}, port {port}"),
            reason: error.to_string(),
        };
        // Probe first: libp2p would share a port that is in use, splitting connections between the listeners.
        let probe = TcpListener::bind((host, port)).and_then(|it| it.local_addr());
        let port = probe.map_err(|error| listen_error(&error))?.port();
        let limits = ConnectionLimits::default()
            .with_max_established_incoming(Some(CONNECTIONS_MAX))
            .with_max_established_per_peer(Some(CONNECTIONS_PER_PEER_MAX));
        let (relay_allowlist, connections) =
            (RelayAllowlist::default(), ConnectionTable::default());
        let behaviour = |key: &Keypair, relay_client| Behaviour {
            relay: relay_allowlist.relay_behaviour(key.public().to_peer_id()),
            relay_client,
            handshake_limiter: HandshakeLimiter::default(),
            hole_punching: dcutr::Behaviour::new(key.public().to_peer_id()),
            limits: connection_limits::Behaviour::new(limits),
            streams: stream::Behaviour::new(),
        };
        let tcp_config = tcp::Config::default().nodelay(true);
        let mut swarm = SwarmBuilder::with_existing_identity(transport_keypair(secret)?)
            .with_tokio()
            .with_tcp(tcp_config, noise::Config::new, yamux::Config::default)
            .map_err(|error| listen_error(&error))?
            .with_quic_config(quic_settings)
            .with_relay_client(noise::Config::new, yamux::Config::default)
            .map_err(|error| listen_error(&error))?
            .with_behaviour(behaviour)
            .map_err(|error| listen_error(&error))?
            .with_swarm_config(|config| {
                config.with_idle_connection_timeout(IDLE_TIMEOUT).with_smart_dial()
            })
            .with_connection_timeout(HANDSHAKE_TIMEOUT)
            .build();
        let mut tcp_addresses = vec![tcp_address(host, port)];
        swarm.listen_on(tcp_address(host, port)).map_err(|error| listen_error(&error))?;
        let ipv6 = tcp_address(Ipv6Addr::UNSPECIFIED.into(), port);
        // IPv6 is optional.
        if host == Ipv4Addr::UNSPECIFIED && swarm.listen_on(ipv6.clone()).is_ok() {
            tcp_addresses.push(ipv6);
        }
        let control = swarm.behaviour().streams.new_control();
        let peer_id = *swarm.local_peer_id();
        let (commands, commands_rx) = mpsc::channel(COMMANDS_MAX);
        let (addresses_tx, listen_addresses) = watch::channel(Vec::new());
        let task = tokio::spawn(
            SwarmDriver::new(swarm, &tcp_addresses, addresses_tx, connections.clone())
                .run(commands_rx),
        );
        let task = Arc::new(AbortOnDropHandle::new(task));
        let (mdns_peers, is_loopback) = (MdnsPeers::default(), host.is_loopback());
        Ok(Self {
            control,
            commands,
            listen_addresses,
            mdns_peers,
            relay_allowlist,
            blocked: PeerBlocklist::default(),
            connections,
            peer_id,
            port,
            is_loopback,
            task,
        })
    }

    /// Starts mDNS announcement and discovery, which run until the network shuts down. Call at most once.
    pub fn start_mdns(&self) {
        if !self.is_loopback {
            self.mdns_peers.start(self.peer_id, self.listen_addresses.clone());
        }
    }

    /// Returns the peer ids and advertised addresses discovered by mDNS.
    pub fn discovered_peers(&self) -> Vec<(String, Vec<String>)> {
        let format_all =
            |addresses: Vec<Multiaddr>| addresses.iter().map(format_as_ip_and_port).collect();
        self.mdns_peers
            .all()
            .into_iter()
            .map(|(peer, addresses)| (peer.to_string(), format_all(addresses)))
            .collect()
    }

    /// Returns the TCP and UDP port on which this node listens for peers.
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Whether the swarm task is running.
    pub fn is_running(&self) -> bool {
        !self.task.is_finished()
    }

    /// Returns this node's peer id.
    pub fn peer_id(&self) -> String {
        self.peer_id.to_string()
    }

    /// Returns the listen addresses to advertise, waiting briefly for them. Loopback and link-local addresses are
    /// returned only if there are no others.
    pub async fn advertised_addresses(&self) -> Vec<String> {
        let mut listen_addresses = self.listen_addresses.clone();
        let is_ready = |addresses: &Vec<Multiaddr>| {
            if self.is_loopback {
                !addresses.is_empty()
            } else {
                !addresses.iter().all(is_unroutable)
            }
        };
        // Times out on a machine without a routable address.
        let _ = tokio::time::timeout(LISTEN_TIMEOUT, listen_addresses.wait_for(is_ready)).await;
        let addresses = self.listen_addresses.borrow().clone();
        let (unroutable, routable): (Vec<_>, Vec<_>) =
            addresses.into_iter().partition(is_unroutable);
        let routes = std::fs::read_to_string("/proc/net/route").unwrap_or_default();
        let is_bridge = |name: &str| Path::new("/sys/class/net").join(name).join("bridge").exists();
        let is_on_bridge = |it: &Multiaddr| match it.iter().next() {
            Some(Protocol::Ip4(ip)) => is_container_bridge(ip, &routes, is_bridge),
            _ => false,
        };
        let routable: Vec<_> = routable.into_iter().filter(|it| !is_on_bridge(it)).collect();
        let advertised = if routable.is_empty() { unroutable } else { routable };
        advertised.iter().map(Multiaddr::to_string).collect()
    }

    /// Registers `protocol` and returns its inbound streams.
    ///
    /// # Errors
    /// [`P2pError::Stopped`] if the protocol is already registered.
    pub fn accept_protocol_streams(
        &self,
        protocol: &'static str,
    ) -> Result<IncomingFrameStreams, P2pError> {
        let streams = self.control.clone().accept(StreamProtocol::new(protocol));
        Ok(IncomingFrameStreams(streams.map_err(|_| P2pError::Stopped)?, Arc::clone(&self.blocked)))
    }

    /// Sends a request to a peer, dialing `addresses` if not connected. Returns the first response, and the stream for
    /// further ones.
    ///
    /// Only connecting has a timeout. The request is sent at most once, even if the response is lost.
    ///
    /// # Errors
    /// [`P2pError`].
    pub async fn request<A: DeserializeOwned>(
        &self,
        peer_id: &str,
        addresses: &[String],
        protocol: &'static str,
        message: &impl Serialize,
    ) -> Result<(A, FrameStream), P2pError> {
        let mut retries = 1..OPEN_ATTEMPTS_MAX;
        let mut frames = loop {
            let mut frames = self.open_peer_stream(peer_id, addresses, protocol).await?;
            match frames.receive::<()>().await {
                Ok(()) => break frames,
                // libp2p-stream drops an inbound stream, before it is accepted, when several arrive at once.
                Err(P2pError::Closed) if retries.next().is_some() => {
                    tokio::time::sleep(OPEN_RETRY_INTERVAL).await;
                }
                Err(error) => return Err(error),
            }
        };
        frames.send(message).await?;
        let response = frames.receive().await?;
        Ok((response, frames))
    }

    async fn open_peer_stream(
        &self,
        peer_id: &str,
        addresses: &[String],
        protocol: &'static str,
    ) -> Result<FrameStream, P2pError> {
        let unreachable = |reason| P2pError::Unreachable(PeerUnavailableReason::Other, reason);
        let peer: PeerId =
            peer_id.parse().map_err(|_| unreachable(format!("invalid peer id: {peer_id}")))?;
        if self.blocked.load().contains(&peer) {
            return Err(unreachable(
                "the peer is blocked on this node; undo with: bizra peers unblock".to_owned(),
            ));
        }
        let open = async {
            let advertised = addresses.iter().filter_map(|it| it.parse().ok());
            let mut addresses = self.mdns_peers.addresses_of(&peer);
            addresses.extend(advertised);
            let (reply, reply_rx) = oneshot::channel();
            let command = SwarmCommand::Connect { peer, addresses, reply };
            self.commands.send(command).await.map_err(|_| P2pError::Stopped)?;
            reply_rx.await.map_err(|_| P2pError::Stopped)??;
            let stream =
                self.control.clone().open_stream(peer, StreamProtocol::new(protocol)).await;
            stream.map(FrameStream::new).map_err(|error| unreachable(error.to_string()))
        };
        tokio::time::timeout(CONNECT_TIMEOUT, open).await.unwrap_or_else(|_| {
            if !self.connections.connections_to(peer).is_empty() {
                return Err(unreachable("the peer is connected but not responding".to_owned()));
            }
            let reason = "no response; a firewall may be dropping the connection";
            let reason = format!("{}: {reason}", addresses.join(", "));
            Err(P2pError::Unreachable(PeerUnavailableReason::NoAnswer, reason))
        })
    }

    /// Sets the peers (federation members) that may relay their connections through this node. Blocked peers are
    /// skipped.
    pub fn set_relay_allowlist<'a>(&self, peer_ids: impl Iterator<Item = &'a str>) {
        let blocked = self.blocked.load();
        self.relay_allowlist.set(
            peer_ids.filter_map(|it| it.parse().ok()).filter(|it| !blocked.contains(it)).collect(),
        );
    }

    /// Replaces the peer blocklist with `peer_ids`. New streams from and to blocked peers are refused.
    pub fn set_blocked_peers<'a>(&self, peer_ids: impl Iterator<Item = &'a String>) {
        self.blocked.store(Arc::new(peer_ids.filter_map(|it| it.parse().ok()).collect()));
    }

    /// Asks the connected peer `peer_id` to relay inbound connections to this node (a libp2p reservation). Idempotent.
    pub fn reserve_relay(&self, peer_id: &str, address: &str) {
        if let (Ok(peer), Ok(address)) =
            (peer_id.parse(), relay_circuit_address(peer_id, address).parse())
        {
            // If the queue is full, the caller's next request retries.
            let _ = self.commands.try_send(SwarmCommand::ReserveRelay(peer, address));
        }
    }

    /// Returns the connection that new streams to a peer use; `None` while there is none.
    pub fn preferred_connection(&self, peer_id: &str) -> Option<ConnectionId> {
        self.connections.preferred_connection(peer_id.parse().ok()?).map(|(id, _)| id)
    }

    /// Whether a peer is connected only through a relay.
    pub fn is_relayed(&self, peer_id: &str) -> bool {
        peer_id.parse().is_ok_and(|peer| self.connections.is_relayed(peer))
    }

    /// Returns a directly connected peer's remote multiaddress. Behind a NAT, the peer itself does not know this
    /// address.
    pub fn peer_remote_address(&self, peer_id: &str) -> Option<String> {
        Some(self.connections.direct_address(peer_id.parse().ok()?)?.to_string())
    }

    /// Adds this node's public address, as a peer observed it ([`Self::peer_remote_address`]), for NAT hole punching.
    pub fn add_observed_address(&self, address: &str) {
        // Trust only IP address and port. If observed over TCP, the UDP port is a guess; most NATs preserve it.
        if let Some(address) = address.parse().ok().as_ref().and_then(to_quic_multiaddr) {
            // If the queue is full, the next response carries the address again.
            let _ = self.commands.try_send(SwarmCommand::AddObservedAddress(address));
        }
    }

    /// Describes how the last connection to a peer ended; `None` while connected or if unknown.
    pub fn last_close_reason(&self, peer_id: &str) -> Option<&'static str> {
        self.connections.close_reason(peer_id.parse().ok()?)
    }

    /// Closes all connections to a peer, such as ones that have silently died.
    pub fn disconnect(&self, peer_id: &str) {
        if let Ok(peer) = peer_id.parse() {
            // If the queue is full, the caller's next request retries.
            let _ = self.commands.try_send(SwarmCommand::Disconnect(peer));
        }
    }
}

/// Builds the circuit address for reaching peers through the relay `peer_id` at `address`.
pub fn relay_circuit_address(peer_id: &str, address: &str) -> String {
    format!("{address}/p2p/{peer_id}/p2p-circuit")
}

/// Formats a socket address as a TCP multiaddress, the form that nodes advertise.
pub fn format_as_tcp_multiaddr(address: &SocketAddr) -> String {
    tcp_address(address.ip(), address.port()).to_string()
}

fn tcp_address(host: IpAddr, port: u16) -> Multiaddr {
    Multiaddr::from(host).with(Protocol::Tcp(port))
}

/// Converts a direct address to the QUIC address with the same IP address and port.
fn to_quic_multiaddr(address: &Multiaddr) -> Option<Multiaddr> {
    let mut parts = address.iter();
    let (ip @ (Protocol::Ip4(_) | Protocol::Ip6(_)), Protocol::Tcp(port) | Protocol::Udp(port)) =
        (parts.next()?, parts.next()?)
    else {
        return None;
    };
    (!is_relay_circuit_address(address))
        .then(|| [ip, Protocol::Udp(port), Protocol::QuicV1].into_iter().collect())
}

fn is_quic(address: &Multiaddr) -> bool {
    address.iter().any(|part| part == Protocol::QuicV1)
}

/// Whether an address is a relay circuit address.
fn is_relay_circuit_address(address: &Multiaddr) -> bool {
    address.iter().any(|part| part == Protocol::P2pCircuit)
}

/// Timeout for listen addresses to appear, which normally takes milliseconds.
const LISTEN_TIMEOUT: Duration = Duration::from_millis(500);

/// Whether an address is loopback, link-local or not an IP address.
fn is_unroutable(address: &Multiaddr) -> bool {
    match address.iter().next() {
        Some(Protocol::Ip4(ip)) => ip.is_loopback() || ip.is_link_local(),
        Some(Protocol::Ip6(ip)) => ip.is_loopback() || ip.is_unicast_link_local(),
        _ => true,
    }
}

/// Whether `ip` is on a container or VM bridge, which is unreachable from outside. A bridge that carries the default
/// route does not count. `routes` is the kernel routing table (`proc_pid_net(5)`): interface, destination, gateway,
/// flags, three more fields, mask; addresses in hexadecimal.
fn is_container_bridge(ip: Ipv4Addr, routes: &str, is_bridge: impl Fn(&str) -> bool) -> bool {
    let parse_hex = |text: &str| u32::from_str_radix(text, 16).ok().map(u32::from_be);
    let routes: Vec<(&str, u32, u32)> = routes
        .lines()
        .filter_map(|line| {
            let fields: Vec<&str> = line.split_whitespace().collect();
            Some((*fields.first()?, parse_hex(fields.get(1)?)?, parse_hex(fields.get(7)?)?))
        })
        .collect();
    let route = routes
        .iter()
        .find(|(_, destination, mask)| *mask != 0 && ip.to_bits() & mask == *destination);
    route.is_some_and(|(name, ..)| {
        is_bridge(name) && !routes.iter().any(|(other, _, mask)| other == name && *mask == 0)
    })
}

/// Converts a libp2p dial error into a `P2pError` with the root cause for each address and the most informative failure
/// category.
fn map_dial_error(error: &DialError) -> P2pError {
    let unreachable = |kind, reason: String| P2pError::Unreachable(kind, reason);
    let failures = match error {
        DialError::Transport(failures) => failures,
        DialError::WrongPeerId { address, .. } => {
            let reason = format!(
                "{}: a different node is listening at this address",
                format_as_ip_and_port(address)
            );
            return unreachable(PeerUnavailableReason::OtherNode, reason);
        }
        DialError::NoAddresses => {
            return unreachable(
                PeerUnavailableReason::Other,
                "the peer has advertised no address".to_owned(),
            );
        }
        other => return unreachable(PeerUnavailableReason::Other, other.to_string()),
    };
    let mut kinds = Vec::new();
    let describe = |(address, error): &(Multiaddr, TransportError<io::Error>)| {
        kinds.push(classify_connection_error(error));
        let mut cause: &dyn Error = error;
        while let Some(source) = cause.source() {
            cause = source;
        }
        format!("{}: {cause}", format_as_ip_and_port(address))
    };
    // QUIC failures are always timeouts; only TCP reports a cause.
    let reasons: Vec<String> =
        failures.iter().filter(|(it, _)| !is_quic(it)).map(describe).collect();
    unreachable(kinds.into_iter().min().unwrap_or(PeerUnavailableReason::Other), reasons.join("; "))
}

/// Classifies an OS error. libp2p does not always expose it as a source, so the errno is parsed from the message.
fn classify_connection_error(error: &(dyn Error + 'static)) -> PeerUnavailableReason {
    let text = error.to_string();
    let errno = text.split_once("(os error ").and_then(|(_, rest)| rest.split_once(')'));
    let os_error =
        errno.and_then(|(number, _)| number.parse().ok()).map(io::Error::from_raw_os_error);
    let kind = os_error.as_ref().or_else(|| error.downcast_ref()).map(io::Error::kind);
    match kind {
        Some(io::ErrorKind::ConnectionRefused) => PeerUnavailableReason::NothingListens,
        Some(io::ErrorKind::TimedOut) => PeerUnavailableReason::NoAnswer,
        Some(io::ErrorKind::HostUnreachable | io::ErrorKind::NetworkUnreachable) => {
            PeerUnavailableReason::NoRoute
        }
        _ => error.source().map_or(PeerUnavailableReason::Other, classify_connection_error),
    }
}

/// Formats an address as `ip:port` where possible.
fn format_as_ip_and_port(address: &Multiaddr) -> String {
    let mut parts = address.iter();
    let ip = match parts.next() {
        Some(Protocol::Ip4(ip)) => IpAddr::V4(ip),
        Some(Protocol::Ip6(ip)) => IpAddr::V6(ip),
        _ => return address.to_string(),
    };
    match parts.next() {
        Some(Protocol::Tcp(port) | Protocol::Udp(port)) => SocketAddr::new(ip, port).to_string(),
        _ => address.to_string(),
    }
}

/// Inbound streams of one protocol.
pub struct IncomingFrameStreams(stream::IncomingStreams, PeerBlocklist);

/// Peers with which no stream of any protocol is opened or accepted.
type PeerBlocklist = Arc<ArcSwap<HashSet<PeerId>>>;

impl std::fmt::Debug for IncomingFrameStreams {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("IncomingFrameStreams")
    }
}

impl IncomingFrameStreams {
    /// Returns the next inbound stream and its peer id, skipping blocked peers; `None` once the network has shut down.
    pub async fn next(&mut self) -> Option<(String, FrameStream)> {
        loop {
            let (peer, stream) = self.0.next().await?;
            if !self.1.load().contains(&peer) {
                return Some((peer.to_string(), FrameStream::new(stream)));
            }
        }
    }
}

/// Bidirectional stream of JSON frames of at most 4 MiB, each with a 4-byte length prefix. Dropping it closes the
/// stream, which the peer observes.
#[derive(Debug)]
pub struct FrameStream(Framed<Compat<libp2p::Stream>, LengthDelimitedCodec>);

impl FrameStream {
    fn new(stream: libp2p::Stream) -> Self {
        let codec = LengthDelimitedCodec::builder().max_frame_length(FRAME_BYTES_MAX).new_codec();
        Self(Framed::new(stream.compat(), codec))
    }

    /// Sends a message, waiting under backpressure.
    ///
    /// # Errors
    /// [`P2pError::Closed`]; [`P2pError::InvalidMessage`] for one that is too large.
    pub async fn send(&mut self, message: &impl Serialize) -> Result<(), P2pError> {
        let invalid = |error: &dyn std::fmt::Display| P2pError::InvalidMessage(error.to_string());
        let json = serde_json::to_vec(message).map_err(|error| invalid(&error))?;
        if json.len() > FRAME_BYTES_MAX {
            return Err(invalid(&"message too large"));
        }
        self.0.send(Bytes::from(json)).await.map_err(|_| P2pError::Closed)
    }

    /// Acknowledges an inbound stream and then reads the peer's request. The peer sends its request only after that
    /// acknowledgement.
    ///
    /// # Errors
    /// As [`FrameStream::receive`].
    pub async fn receive_request<T: DeserializeOwned>(&mut self) -> Result<T, P2pError> {
        self.send(&()).await?;
        self.receive().await
    }

    /// Receives the next message.
    ///
    /// # Errors
    /// [`P2pError::Closed`] at the end of the stream; [`P2pError::InvalidMessage`] if the frame is not a `T`.
    pub async fn receive<T: DeserializeOwned>(&mut self) -> Result<T, P2pError> {
        let frame = self.0.next().await.ok_or(P2pError::Closed)?.map_err(|_| P2pError::Closed)?;
        serde_json::from_slice(&frame).map_err(|error| P2pError::InvalidMessage(error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn container_bridge_addresses_are_not_advertised() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                      br0 00000000 0101A8C0 0003 0 0 0 00000000 0 0 0\n\
                      br0 0001A8C0 00000000 0001 0 0 0 00FFFFFF 0 0 0\n\
                      docker0 000011AC 00000000 0001 0 0 0 0000FFFF 0 0 0\n\
                      wg0 0000000A 00000000 0001 0 0 0 000000FF 0 0 0\n";
        let is_on_bridge =
            |ip: [u8; 4]| is_container_bridge(Ipv4Addr::from(ip), routes, |name| name != "wg0");
        assert!(is_on_bridge([172, 17, 0, 1]));
        for outside in [[192, 168, 1, 7], [10, 0, 0, 2], [203, 0, 113, 1]] {
            assert!(!is_on_bridge(outside), "{outside:?}");
        }
    }

    #[test]
    fn only_ip_and_port_of_an_observed_address_are_used() {
        let to_quic =
            |text: &str| to_quic_multiaddr(&text.parse().unwrap()).map(|it| it.to_string());
        assert_eq!(
            to_quic("/ip4/192.0.2.1/tcp/7/dns/example.org").unwrap(),
            "/ip4/192.0.2.1/udp/7/quic-v1"
        );
        assert_eq!(to_quic("/dns/example.org/tcp/7"), None);
    }

    #[tokio::test]
    async fn moved_peer_is_reached_at_its_mdns_address() {
        let [client, server] = [1, 2].map(|last| {
            P2pNetwork::start(&[last; 32], IpAddr::from([127, 0, 1, last]), 0).unwrap()
        });
        let mut incoming = server.accept_protocol_streams("/test").unwrap();
        let server_task = tokio::spawn(async move {
            let (_, mut frames) = incoming.next().await.unwrap();
            let request: u32 = frames.receive_request().await.unwrap();
            frames.send(&(request + 1)).await.unwrap();
            let _ = frames.receive::<()>().await;
        });
        let (peer_id, stale_addresses) = (server.peer_id(), ["/ip4/127.0.1.3/tcp/1".to_owned()]);
        let error =
            client.request::<u32>(&peer_id, &stale_addresses, "/test", &1).await.unwrap_err();
        assert_eq!(error.failure_kind(), PeerUnavailableReason::NothingListens, "{error}");
        client
            .mdns_peers
            .add(server.peer_id, server.advertised_addresses().await[0].parse().unwrap());
        assert_eq!(
            client.request::<u32>(&peer_id, &stale_addresses, "/test", &1).await.unwrap().0,
            2
        );
        assert_eq!(
            client.discovered_peers(),
            [(peer_id, vec![format!("127.0.1.2:{}", server.port())])]
        );
        server_task.await.unwrap();
    }

    /// Responds to each request with its number plus one.
    fn spawn_increment_server(network: &P2pNetwork) -> AbortOnDropHandle<()> {
        let mut incoming = network.accept_protocol_streams("/test").unwrap();
        AbortOnDropHandle::new(tokio::spawn(async move {
            while let Some((_, mut frames)) = incoming.next().await {
                let Ok(request) = frames.receive_request::<u32>().await else { continue };
                let _ = frames.send(&(request + 1)).await;
                let _ = frames.receive::<()>().await;
            }
        }))
    }

    #[tokio::test]
    async fn peers_use_relay_until_directly_connected() {
        let [one, two, relay_node, non_member] = [4, 5, 6, 7].map(|last| {
            P2pNetwork::start(&[last; 32], IpAddr::from([127, 0, 1, last]), 0).unwrap()
        });
        let (_relay_task, _server_task) =
            (spawn_increment_server(&relay_node), spawn_increment_server(&two));
        let (one_id, two_id, relay_id) = (one.peer_id(), two.peer_id(), relay_node.peer_id());
        relay_node.set_relay_allowlist([one_id.as_str(), two_id.as_str()].into_iter());
        let relay_addresses = relay_node.advertised_addresses().await;
        assert_eq!(
            two.request::<u32>(&relay_id, &relay_addresses, "/test", &1).await.unwrap().0,
            2
        );
        two.reserve_relay(&relay_id, &relay_addresses[0]);
        let circuit = [relay_circuit_address(&relay_id, &relay_addresses[0])];
        // Retry until the relay has registered the reservation.
        let mut answer = Err(P2pError::Stopped);
        for _ in 0..100 {
            answer =
                one.request::<u32>(&two_id, &circuit, "/test", &1).await.map(|(answer, _)| answer);
            if answer.is_ok() {
                break;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert_eq!(answer, Ok(2));
        assert!(one.is_relayed(&two_id) && two.is_relayed(&one_id) && !two.is_relayed(&relay_id));
        assert!(non_member.request::<u32>(&two_id, &circuit, "/test", &1).await.is_err());

        for node in [&one, &two] {
            node.add_observed_address(&node.advertised_addresses().await[0]);
        }
        one.disconnect(&two_id);
        wait_until(async || {
            one.last_close_reason(&two_id).is_some_and(|it| it.starts_with("this node"))
        })
        .await;
        let try_request = async || one.request::<u32>(&two_id, &circuit, "/test", &1).await.is_ok();
        wait_until(async || try_request().await && one.peer_remote_address(&two_id).is_some())
            .await;
        // A relayed stream would close when the relay stops.
        let mut incoming = two.accept_protocol_streams("/held").unwrap();
        let mut streams = Vec::new();
        for _ in 0..16 {
            let (outbound, inbound) =
                tokio::join!(one.open_peer_stream(&two_id, &[], "/held"), incoming.next());
            streams.push((outbound.unwrap(), inbound.unwrap().1));
        }
        drop(relay_node);
        wait_until(async || {
            one.last_close_reason(&relay_id).is_some_and(|it| it.starts_with("the other side"))
        })
        .await;
        for (outbound, inbound) in &mut streams {
            outbound.send(&7).await.unwrap();
            assert_eq!(tokio::time::timeout(IDLE_TIMEOUT, inbound.receive()).await.unwrap(), Ok(7));
        }
    }

    #[tokio::test]
    async fn requests_to_restarted_peer_avoid_its_dead_connection() {
        let start = |key| P2pNetwork::start(&[key; 32], IpAddr::from([127, 0, 1, 10]), 0).unwrap();
        let client = start(10);
        let (_serving, id, addresses) = (
            spawn_increment_server(&client),
            client.peer_id(),
            client.advertised_addresses().await,
        );
        let connect = async move || {
            let server = start(11);
            server.request::<u32>(&id, &addresses, "/test", &1).await.unwrap();
            server
        };
        let crash = connect.clone();
        let crash = move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            let runtime = runtime.unwrap();
            // A runtime that is no longer polled closes no connection, like a killed process.
            std::mem::forget((runtime.block_on(crash()), runtime));
        };
        tokio::task::spawn_blocking(crash).await.unwrap();
        let server = connect().await;
        let _server_task = spawn_increment_server(&server);
        for _ in 0..32 {
            assert_eq!(
                client.request::<u32>(&server.peer_id(), &[], "/test", &1).await.unwrap().0,
                2
            );
        }
    }

    async fn wait_until(condition: impl AsyncFn() -> bool) {
        let wait = async {
            while !condition().await {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap();
    }

    #[tokio::test]
    async fn tcp_serves_while_the_udp_port_is_taken_and_quic_once_it_is_free() {
        let host = IpAddr::from([127, 0, 1, 8]);
        let bind_udp = |_| {
            std::net::UdpSocket::bind(TcpListener::bind((host, 0)).ok()?.local_addr().ok()?).ok()
        };
        let udp_socket = (0..100).find_map(bind_udp).unwrap();
        let [server, client] = [(9, udp_socket.local_addr().unwrap().port()), (8, 0)]
            .map(|(key, port)| P2pNetwork::start(&[key; 32], host, port).unwrap());
        let (_server_task, peer_id, tcp) = (
            spawn_increment_server(&server),
            server.peer_id(),
            server.advertised_addresses().await,
        );
        client.request::<u32>(&peer_id, &tcp, "/test", &1).await.unwrap();
        assert_eq!(client.peer_remote_address(&peer_id).as_ref(), tcp.first());
        drop(udp_socket);
        wait_until(async || {
            client.disconnect(&peer_id);
            let is_answered = client.request::<u32>(&peer_id, &tcp, "/test", &1).await.is_ok();
            is_answered
                && client.peer_remote_address(&peer_id).is_some_and(|it| it.ends_with("/quic-v1"))
        })
        .await;
    }
}
