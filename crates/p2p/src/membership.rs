//! The federation as gossip shows it to actors that speak protocols of their own.

use std::sync::Arc;

use bizra_domain::chain::Validator;
use bizra_domain::gossip::roster::Roster;
use bizra_proof::digest::Digest;
use bizra_proof::identity::NodeKey;
use tokio::sync::watch;

use crate::P2pNetwork;

/// Written by gossip alone; outlives every actor. `None` until the node has opened a network once.
pub type Membership = watch::Sender<Option<MemberView>>;

/// This node among the members.
#[derive(Clone, Debug)]
pub struct MemberView {
    /// Grows whenever the node joins or leaves a federation.
    pub term: u64,
    /// The key of its transport, by which members know it.
    pub key: Arc<NodeKey>,
    /// Who belongs to the federation, this node included.
    pub roster: Roster,
    /// Id of the genesis document that its invitation named.
    pub invited_to: Option<Digest>,
    /// `None` while it is closed. Drop every clone as soon as this changes: they keep the port open.
    pub network: Option<P2pNetwork>,
}

impl MemberView {
    /// The members, with their keys.
    pub fn members(&self) -> impl Iterator<Item = Validator> {
        self.roster.members().filter_map(|member| member.card.validator())
    }
}

impl PartialEq for MemberView {
    fn eq(&self, other: &Self) -> bool {
        (self.term, &self.roster, &self.network) == (other.term, &other.roster, &other.network)
    }
}
