//! Snapshot of the federation's members, which the gossip actor publishes to other actors that talk to peers.

use std::sync::Arc;

use bizra_domain::chain::Validator;
use bizra_domain::gossip::roster::Roster;
use bizra_proof::digest::Digest;
use bizra_proof::identity::NodeKey;
use tokio::sync::watch;

use crate::P2pNetwork;

/// Watch channel on which the gossip actor publishes the current federation members. Survives actor restarts. Holds
/// `None` until the node first starts its peer-to-peer network.
pub type MembershipWatchSender = watch::Sender<Option<MembershipSnapshot>>;

/// Snapshot of this node's federation membership: its key, the member list and the network handle.
#[derive(Clone, Debug)]
pub struct MembershipSnapshot {
    /// Counter that increases whenever the node joins or leaves a federation.
    pub epoch: u64,
    /// Transport key, which identifies this node to members.
    pub key: Arc<NodeKey>,
    /// Members of the federation, including this node.
    pub roster: Roster,
    /// Id of the federation's genesis (founding) document, as named in the invitation that this node joined with.
    pub invited_genesis_id: Option<Digest>,
    /// Handle to the peer-to-peer network; `None` while it is stopped. Drop all clones of a handle as soon as a new
    /// snapshot replaces it, because they keep the listen port open.
    pub network: Option<P2pNetwork>,
}

impl MembershipSnapshot {
    /// Returns each federation member's identity and public key as a `Validator`, the form that consensus uses.
    pub fn member_validators(&self) -> impl Iterator<Item = Validator> {
        self.roster.members().filter_map(|member| member.record.to_validator())
    }
}

impl PartialEq for MembershipSnapshot {
    fn eq(&self, other: &Self) -> bool {
        (self.epoch, &self.roster, &self.network) == (other.epoch, &other.roster, &other.network)
    }
}
