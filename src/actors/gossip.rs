//! Looks after the federation: who belongs to it, how each member is, and what others may ask of this node.
//!
//! A node that has invited nobody and joined nobody is alone and opens no socket. What must survive (the key of
//! the transport, the roster, open invitations) is in the store. The network ends with the incarnation, and the
//! next one opens it again with the same key; if the network ends by itself, so does the actor.

use std::sync::Arc;

use bizra_backends::models::ModelStore;
use bizra_config::GossipConfig;
use bizra_domain::inference::request::RequestLimits;
use bizra_p2p::link::PeerPlace;
use bizra_p2p::membership::Membership;
use bizra_store::Store;
use members::Federation;
use tokio_util::task::AbortOnDropHandle;

use crate::actor::{Actor, Failure, MessageContext};
use crate::gate_runner::GateRunner;
use crate::messages::addr::Addr;
use crate::messages::backend::BackendMsg;
use crate::messages::event::{Event, Events, FederationEvent};
use crate::messages::gossip::GossipMsg;
use crate::messages::identity::IdentityMsg;
use crate::messages::inference_router::InferenceMsg;
use crate::metrics::FederationMeter;

mod checks;
mod copy;
mod exchange;
mod members;
mod receipts;
mod visitors;
mod work;

/// The actor's name.
pub const NAME: &str = "gossip";

/// The gossip actor.
#[derive(Clone, Debug)]
pub struct GossipActor {
    /// Where it listens, and how much it does for others.
    pub config: GossipConfig,
    /// Signs what the node says of itself.
    pub identity: Addr<IdentityMsg>,
    /// Answers prompts of other members.
    pub inference: Addr<InferenceMsg>,
    /// What such a prompt may ask for.
    pub limits: RequestLimits,
    /// Says what a bad answer costs.
    pub gates: GateRunner,
    /// Keeps the roster.
    pub store: Arc<Store>,
    /// Where other actors find the network and the members.
    pub membership: Membership,
    /// Where the router finds members that answer prompts.
    pub places: Vec<PeerPlace>,
    /// Has the models that check answers.
    pub edge: Addr<BackendMsg>,
    /// The installed models, which members may be allowed to copy.
    pub models: ModelStore,
    /// Where it tells of what it sees.
    pub events: Events,
    /// Counts what it sees.
    pub meter: FederationMeter,
}

/// What one incarnation has.
#[derive(Debug)]
pub struct GossipState {
    federation: Arc<Federation>,
    /// Speak with others and check their answers for as long as the incarnation lives.
    tasks: [AbortOnDropHandle<()>; 2],
}

impl Drop for GossipState {
    fn drop(&mut self) {
        // Nobody looks after the members until the next incarnation does.
        self.federation.vacate();
        self.federation.network.send_replace(None);
        self.federation
            .actor
            .membership
            .send_modify(|view| view.iter_mut().for_each(|view| view.network = None));
    }
}

impl Actor for GossipActor {
    type Msg = GossipMsg;
    type State = GossipState;

    async fn start(&self) -> Result<GossipState, Failure> {
        let federation = Arc::new(Federation::load(self.clone()).await?);
        let view = federation.view().await;
        self.events.publish(Event::Federation(FederationEvent::Began {
            mode: view.mode,
            connected: view.is_connected,
            peers: view.peers.len(),
        }));
        let (reports, answers) = PeerPlace::subscribe(&self.places);
        let tasks = [
            tokio::spawn(Arc::clone(&federation).run(reports)),
            tokio::spawn(Arc::clone(&federation).check_answers(answers)),
        ];
        Ok(GossipState { federation, tasks: tasks.map(AbortOnDropHandle::new) })
    }

    async fn handle(
        &self,
        message: GossipMsg,
        context: MessageContext,
        state: &mut GossipState,
    ) -> Result<(), Failure> {
        let (federation, deadline) = (Arc::clone(&state.federation), context.deadline());
        match message {
            GossipMsg::View { reply } => {
                context.spawn(async move { reply.send(federation.view().await) });
            }
            GossipMsg::Invite { seconds, uses, role, reply } => context.spawn_durable(async move {
                reply.send(federation.invite(seconds, uses, role, deadline).await);
            }),
            GossipMsg::Join { line, reply } => context.spawn_durable(async move {
                reply.send(federation.join(&line, deadline).await);
            }),
            GossipMsg::Leave { reply } => context.spawn_durable(async move {
                reply.send(federation.leave().await);
            }),
            GossipMsg::Remove { node_id, reply } => context.spawn_durable(async move {
                reply.send(federation.remove(node_id).await);
            }),
            GossipMsg::Block { node_id, is_blocked, reply } => context.spawn_durable(async move {
                reply.send(federation.block(node_id, is_blocked).await);
            }),
            GossipMsg::Rename { name, reply } => context.spawn_durable(async move {
                reply.send(federation.rename(name).await);
            }),
            GossipMsg::ForgetEvidence { reply } => context.spawn_durable(async move {
                let forgotten = federation.change(|kept| {
                    kept.checks.values_mut().for_each(|record| record.evidence = None);
                    Ok(())
                });
                reply.send(forgotten.await);
            }),
            GossipMsg::Forgive { node_id, reply } => context.spawn_durable(async move {
                reply.send(federation.forgive(node_id).await);
            }),
        }
        Ok(())
    }

    async fn check(&self, state: &mut GossipState) -> Result<(), Failure> {
        if state.tasks.iter().any(AbortOnDropHandle::is_finished) {
            return Err("the network to other nodes ended".into());
        }
        Ok(())
    }
}
