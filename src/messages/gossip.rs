//! What the gossip actor can be asked. It knows the other nodes.

use bizra_domain::gossip::roster::MemberRole;
use bizra_domain::gossip::{FederationError, MadeInvitation, NetworkView, Peer};
use bizra_proof::id::NodeId;

use crate::messages::requests::requests;

requests! {
    /// Requests to the gossip actor.
    GossipMsg {
        /// The network as this node sees it.
        view => View {} -> NetworkView;
        /// Opens the node to others and makes an invitation that admits `uses` of them within
        /// `seconds`, with this role.
invite => Invite { seconds: u32, uses: u32, role: MemberRole } -> Result<MadeInvitation, FederationError>, once;
        /// Joins the federation of whoever made the invitation; tells who belongs to it.
        join => Join { line: String } -> Result<Vec<Peer>, FederationError>, once;
        /// Leaves the federation and closes the node to others.
        leave => Leave {} -> Result<(), FederationError>;
        /// Removes another member and those it invited, which are then refused everywhere.
        remove => Remove { node_id: NodeId } -> Result<Peer, FederationError>, once;
        /// Blocks or unblocks a member on this node alone.
block => Block { node_id: NodeId, is_blocked: bool } -> Result<Peer, FederationError>;
/// Sets the name by which members know this machine.
rename => Rename { name: String } -> Result<(), FederationError>;
/// Drops the answers that are kept as evidence against members.
forget_evidence => ForgetEvidence {} -> Result<(), FederationError>;
/// Forgets what lowered the trust in a member, which is asked again.
        forgive => Forgive { node_id: NodeId } -> Result<Peer, FederationError>;
    }
}
