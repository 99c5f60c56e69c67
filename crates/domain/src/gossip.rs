//! What a node knows of others: its mode, and its peers.

use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

use crate::gossip::roster::MemberRole;

pub mod checks;
pub mod roster;
#[cfg(test)]
mod simulation;
pub mod wire;

/// How a node takes part in a federation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = Mode)]
pub enum GossipMode {
    /// Alone: it opens no socket to others and decides by itself.
    Solo,
    /// It belongs to a federation, or has invited others to one.
    Federated,
}

impl GossipMode {
    /// Its name on the wire.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Solo => "solo",
            Self::Federated => "federated",
        }
    }
}

/// Why a member cannot be asked: what an operator would have to mend. The most telling comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum PeerTrouble {
    /// The machine is there, and no node listens at its address.
    NothingListens,
    /// Another node answers at its address.
    OtherNode,
    /// Nothing comes back from its address; a firewall may drop what is sent.
    NoAnswer,
    /// There is no way to its address.
    NoRoute,
    /// It answers and refuses this node.
    Refuses,
    /// There is too little trust in its answers.
    Distrusted,
    /// Something else, or it has not answered yet.
    Other,
}

/// A node that announces itself in the local network. Whether it is what it says, only a connection shows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, ToSchema)]
pub struct NearbyNode {
    /// Its name in the network.
    pub peer_id: String,
    /// Where it says that it is.
    pub addresses: Vec<String>,
    /// What its owner calls the machine if it is a member; null for others.
    #[schema(required)]
    pub member: Option<String>,
}

/// Another node, as it was seen. What is not known of it is `None`.
#[derive(Clone, Debug, PartialEq, Serialize, ToSchema)]
pub struct Peer {
    /// Its node id, in hex.
    pub node_id: String,
    /// What its owner calls the machine.
    pub name: String,
    /// Its name in the network.
    #[schema(required)]
    pub peer_id: Option<String>,
    /// Its rights.
    pub role: MemberRole,
    /// Name of the machine that invited it; null for the founder, or if that machine is forgotten.
    #[schema(required)]
    pub invited_by: Option<String>,
    /// Whether this node refuses to speak with it.
    #[serde(rename = "blocked")]
    pub is_blocked: bool,
    /// Where it was reached.
    pub address: String,
    /// `alive`, `suspect` (it did not answer just now) or `dead` (nor did it before).
    pub state: &'static str,
    /// When it was last heard of, in milliseconds since the Unix epoch; 0 for never.
    pub last_seen: u64,
    /// The time to it and back, in milliseconds.
    #[schema(required)]
    pub rtt_ms: Option<f64>,
    /// What it runs.
    #[schema(required)]
    pub agent_version: Option<String>,
    /// The trust in it, 0 to 1. Answers that are not what their proof says, or not of the model that they name,
    /// lower it; with too little it is not asked.
    #[schema(required)]
    pub score: Option<f64>,
    /// Answers of it that were not believed since this node started.
    pub bad_answers: u64,
    /// Answers of it that the same model was shown here, to say whether they are its own.
    pub checked_answers: u64,
    /// Those that are not.
    pub foreign_answers: u64,
    /// The envelope of the last one of these, which that member signed; null without the token.
    #[schema(required, value_type = Option<Object>)]
    pub evidence: Option<Value>,
    /// How far its clock is ahead of this node's, in milliseconds.
    #[schema(required)]
    pub clock_ahead_ms: Option<i64>,
    /// The models with which it answers this node.
    pub models: Vec<String>,
    /// The name under which prompts are sent to it, as in `attempts`; null while it is not asked.
    #[schema(required)]
    pub backend: Option<String>,
    /// Why it is not asked, or what else an operator should know.
    #[schema(required)]
    pub note: Option<String>,
    /// The same for programs; null while it is asked.
    #[schema(required)]
    pub trouble: Option<PeerTrouble>,
    /// Whether the way to it leads through another member, because there is no direct one.
    #[serde(rename = "relayed")]
    pub is_relayed: bool,
}

/// Why a change of the federation was not made.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FederationError {
    /// The line is none that `bizra invite` prints, or it has expired.
    #[error("{0}; ask for a new one: bizra invite")]
    Invitation(&'static str),
    /// The node is in a federation already.
    #[error("this node belongs to a federation already; bizra leave ends that")]
    Member,
    /// The member has a vote, which no single other one can take away.
    #[error(
        "{0} is a validator; first more than half of them must run: bizra vote expel {0}. This node alone can shut it out at once: bizra peers block {0}"
    )]
    Validator(String),
    /// The change needs an admin.
    #[error(
        "only an admin invites and removes, and this node joined as an ordinary member; bizra peers shows the admins, and bizra peers block shuts a member out of this node alone"
    )]
    NotAdmin,
    /// The name cannot be that of a machine.
    #[error("a machine's name has 1 to 64 printable characters")]
    Name,
    /// There is no such member.
    #[error("no member {0}; bizra peers lists them")]
    Unknown(String),
    /// The other node does not take this one in.
    #[error("the other node refuses: {0}")]
    Refused(String),
    /// The network or something else that is needed does not work now.
    #[error("{0}")]
    Unavailable(String),
}

/// An invitation that was just made.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MadeInvitation {
    /// What to give to `bizra join`.
    pub line: String,
    /// Until when it admits, in milliseconds since the Unix epoch.
    pub expires_ms: i64,
    /// How many nodes it admits.
    pub uses: u32,
}

/// What there is to know of the network.
#[derive(Clone, Debug, PartialEq)]
pub struct NetworkView {
    /// How this node takes part.
    pub mode: GossipMode,
    /// Whether a socket to others is bound and listens.
    pub is_connected: bool,
    /// The port for others, as configured. Whether it is open, `is_connected` says.
    pub port: u16,
    /// The node's name in the network, once it has one.
    pub peer_id: Option<String>,
    /// Its rights among the members; `None` while it is alone.
    pub role: Option<MemberRole>,
    /// Where it listens to others.
    pub listen_addrs: Vec<String>,
    /// Rounds of gossip since the node started.
    pub round: u64,
    /// Messages of other nodes that were refused since the node started.
    pub refused: u64,
    /// The other members.
    pub peers: Vec<Peer>,
    /// Who announces itself in the local network.
    pub nearby: Vec<NearbyNode>,
}

impl NetworkView {
    /// That of a node that is alone: nothing is open, nobody is known, and nothing is exchanged.
    pub fn solo(port: u16) -> Self {
        Self {
            mode: GossipMode::Solo,
            is_connected: false,
            port,
            peer_id: None,
            role: None,
            listen_addrs: Vec::new(),
            round: 0,
            refused: 0,
            peers: Vec::new(),
            nearby: Vec::new(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_alone_claims_nothing() {
        let view = NetworkView::solo(7946);
        assert_eq!((view.mode.as_str(), view.is_connected, view.round), ("solo", false, 0));
        assert!(view.listen_addrs.is_empty() && view.peers.is_empty());
        assert_eq!(serde_json::to_value(view.mode).unwrap(), view.mode.as_str());
    }
}
