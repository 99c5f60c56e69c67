//! Requests to the gossip actor, which manages federation membership and peer connections.

use bizra_domain::gossip::roster::MemberRole;
use bizra_domain::gossip::{FederationError, IssuedInvitation, P2pNetworkSnapshot, Peer};
use bizra_proof::id::NodeId;

use crate::messages::requests::requests;

requests! {
    /// Requests to the gossip actor.
    GossipMsg {
        /// Returns this node's view of the network.
        view => View {} -> P2pNetworkSnapshot;
        /// Starts listening for peers and creates an invitation that lets up to `uses` nodes join with `role` and expires
        /// after `seconds`.
invite => Invite { seconds: u32, uses: u32, role: MemberRole } -> Result<IssuedInvitation, FederationError>, once;
        /// Joins the inviter's federation and returns its members.
        join => Join { invitation: String } -> Result<Vec<Peer>, FederationError>, once;
        /// Leaves the federation and stops listening for peers.
        leave => Leave {} -> Result<(), FederationError>;
        /// Removes a member and the members that it invited. All nodes then reject them.
        remove => Remove { node_id: NodeId } -> Result<Peer, FederationError>, once;
        /// Blocks or unblocks a member on this node alone.
block => Block { node_id: NodeId, is_blocked: bool } -> Result<Peer, FederationError>;
/// Sets the name by which members know this machine.
rename => Rename { name: String } -> Result<(), FederationError>;
/// Deletes the stored evidence against peers: their answers that failed verification.
forget_evidence => ForgetEvidence {} -> Result<(), FederationError>;
/// Clears the penalties on a member's reputation, so that it receives requests again.
        forgive => Forgive { node_id: NodeId } -> Result<Peer, FederationError>;
    }
}
