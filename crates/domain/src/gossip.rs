//! A node's view of the network: its mode and its peers.

use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::ToSchema;

use crate::gossip::roster::MemberRole;

pub mod checks;
pub mod roster;
#[cfg(test)]
mod simulation;
pub mod wire;

/// Whether a node runs standalone or as part of a federation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Mode)]
pub enum FederationMode {
    /// Standalone: the node opens no peer-to-peer socket and accepts or rejects proposals without a vote.
    Solo,
    /// The node belongs to a federation, or has invited others to one.
    Federated,
}

impl FederationMode {
    /// Serialized name of the mode.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Solo => "solo",
            Self::Federated => "federated",
        }
    }
}

/// Reason why a member cannot serve requests, for operators. Variants are ordered most informative first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PeerUnavailableReason {
    /// The host is reachable, but no node listens at the address.
    NothingListens,
    /// A different node responds at the address.
    OtherNode,
    /// No response from the address; a firewall may be dropping packets.
    NoAnswer,
    /// No route to the address.
    NoRoute,
    /// The peer is reachable but rejects this node.
    Refuses,
    /// The peer's reputation is too low.
    Distrusted,
    /// The peer is unavailable for another reason, or has not responded yet.
    Other,
}

/// A node discovered on the local network. Its claims are unverified until a connection is made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NearbyNode {
    /// libp2p peer id of the discovered node.
    pub peer_id: String,
    /// Advertised addresses.
    pub addresses: Vec<String>,
    /// Machine name if the node is a member, otherwise null.
    #[schema(required)]
    pub member: Option<String>,
}

/// Observed state of another node. Unknown values are `None`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct Peer {
    /// Node id, in hex.
    pub node_id: String,
    /// Machine name, chosen by the owner.
    pub name: String,
    /// libp2p peer id.
    #[schema(required)]
    pub peer_id: Option<String>,
    /// Role in the federation.
    pub role: MemberRole,
    /// Name of the inviting machine; null for the founder, or if that machine is no longer known.
    #[schema(required)]
    pub invited_by: Option<String>,
    /// Whether this node has blocked the peer.
    #[serde(rename = "blocked")]
    pub is_blocked: bool,
    /// Address at which the peer was reached.
    pub address: String,
    /// Liveness: `alive`, `suspect` (just failed to respond) or `dead` (failed repeatedly).
    pub state: String,
    /// Time of the last contact, in Unix milliseconds; 0 for never.
    pub last_seen: u64,
    /// Round-trip time, in milliseconds.
    #[schema(required)]
    pub rtt_ms: Option<f64>,
    /// Software version of the peer.
    #[schema(required)]
    pub agent_version: Option<String>,
    /// Reputation of the peer, 0 to 1. It drops when an answer does not match its signed envelope or the claimed model.
    /// A peer with too low a reputation gets no requests.
    #[schema(required)]
    pub score: Option<f64>,
    /// Number of the peer's answers rejected since this node started.
    pub bad_answers: u64,
    /// Number of the peer's answers spot-checked against the same model on this node.
    pub checked_answers: u64,
    /// Number of the peer's spot-checked answers that did not come from the model that they name.
    pub mismatched_answers: u64,
    /// The peer's last signed answer that did not match the model it claimed, with its proofs but without the prompt;
    /// null unless the caller has the owner's token.
    #[schema(required, value_type = Option<Object>)]
    pub evidence: Option<Value>,
    /// Offset of the peer's clock from this node's, in milliseconds; positive if it is ahead.
    #[schema(required)]
    pub clock_ahead_ms: Option<i64>,
    /// Models that the peer serves to this node.
    pub models: Vec<String>,
    /// Name under which the router lists the peer as a backend, as in a response's `attempts`; null while no requests
    /// are routed to it.
    #[schema(required)]
    pub backend: Option<String>,
    /// Reason why no requests are routed to the peer, or another note for operators.
    #[schema(required)]
    pub note: Option<String>,
    /// Machine-readable reason why no requests are routed to the peer; null while they are.
    #[schema(required)]
    pub unavailable_reason: Option<PeerUnavailableReason>,
    /// Whether the connection is relayed through another member, because there is no direct route.
    #[serde(rename = "relayed")]
    pub is_relayed: bool,
}

/// Error of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FederationError {
    /// The invitation is malformed or has expired.
    #[error("{0}; ask for a new invitation (bizra invite)")]
    Invitation(&'static str),
    /// The node is in a federation already.
    #[error("this node already belongs to a federation; run bizra federation leave first")]
    AlreadyMember,
    /// The member is a validator, which no single other member can remove.
    #[error(
        "{0} is a validator; to remove it, more than half of the validators must first run: bizra federation vote expel {0}. To block it on this node only: bizra peers block {0}"
    )]
    Validator(String),
    /// Only a federation admin may make this membership change.
    #[error(
        "only an admin can invite and remove members, and this node is an ordinary member; bizra peers lists the admins, and bizra peers block blocks a member on this node only"
    )]
    NotAdmin,
    /// The machine name is invalid.
    #[error("a machine name must have 1 to 64 printable characters")]
    InvalidName,
    /// There is no such member.
    #[error("member not found: {0}; list members with bizra peers")]
    UnknownMember(String),
    /// A request to join the federation was refused, for the given reason.
    #[error("the request to join the federation was refused: {0}")]
    JoinRefused(String),
    /// The network or another dependency is temporarily unavailable.
    #[error("{0}")]
    Unavailable(String),
}

/// A newly created invitation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct IssuedInvitation {
    /// The invitation encoded as one line, to be passed to `bizra join`.
    pub line: String,
    /// Expiry of the invitation, in Unix milliseconds.
    pub expires_ms: i64,
    /// Number of nodes that can join with the invitation.
    pub uses: u32,
}

/// Snapshot of this node's peer-to-peer network and federation state.
#[derive(Clone, Debug, PartialEq)]
pub struct P2pNetworkSnapshot {
    /// Federation mode of this node.
    pub mode: FederationMode,
    /// Whether the peer-to-peer socket is bound and listening.
    pub is_connected: bool,
    /// Configured peer-to-peer port; `is_connected` reports whether it is open.
    pub port: u16,
    /// Name of this machine; `None` for a standalone node that was never renamed.
    pub name: Option<String>,
    /// Peer id of this node, once it has one.
    pub peer_id: Option<String>,
    /// This node's role in the federation; `None` for a standalone node.
    pub role: Option<MemberRole>,
    /// Peer-to-peer listen addresses.
    pub listen_addrs: Vec<String>,
    /// Gossip rounds since the node started.
    pub round: u64,
    /// Number of peer messages rejected since the node started.
    pub rejected_messages: u64,
    /// The other members.
    pub peers: Vec<Peer>,
    /// Nodes discovered on the local network.
    pub nearby: Vec<NearbyNode>,
}

impl P2pNetworkSnapshot {
    /// Network state of a standalone node: no listener, no peers and no traffic.
    pub fn standalone(port: u16) -> Self {
        Self {
            mode: FederationMode::Solo,
            is_connected: false,
            port,
            name: None,
            peer_id: None,
            role: None,
            listen_addrs: Vec::new(),
            round: 0,
            rejected_messages: 0,
            peers: Vec::new(),
            nearby: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn standalone_snapshot_has_no_listeners_or_peers() {
        let snapshot = P2pNetworkSnapshot::standalone(7946);
        assert_eq!(
            (snapshot.mode.as_str(), snapshot.is_connected, snapshot.round),
            ("solo", false, 0)
        );
        assert!(snapshot.listen_addrs.is_empty() && snapshot.peers.is_empty());
        assert_eq!(serde_json::to_value(snapshot.mode).unwrap(), snapshot.mode.as_str());
    }
}
