//! Actor for federation membership: maintains the roster, probes members, and serves their requests.
//!
//! A node that has neither invited nor joined anyone opens no socket. The transport key, the roster and open
//! invitations are persisted in the store. The network closes when the actor stops, and a restart reopens it with the
//! same key. If the network stops on its own, the actor fails.

use std::sync::Arc;

use bizra_config::GossipConfig;
use bizra_domain::inference::request::RequestLimits;
use bizra_models::ModelStore;
use bizra_p2p::link::PeerRoutingEntry;
use bizra_p2p::membership::MembershipWatchSender;
use bizra_store::Store;
use members::GossipService;
use tokio_util::task::AbortOnDropHandle;

use crate::actor::{Actor, ActorError, ActorMessageContext};
use crate::gate_runner::GateRunner;
use crate::messages::addr::Addr;
use crate::messages::backend::BackendMsg;
use crate::messages::event::{Event, EventBus, FederationEvent};
use crate::messages::gossip::GossipMsg;
use crate::messages::identity::IdentityMsg;
use crate::messages::inference_router::InferenceMsg;
use crate::metrics::FederationMeter;

mod members;
mod model_copy;
mod peer_inference;
mod peer_limits;
mod receipts;
mod rounds;
mod spot_checks;

/// Actor name in the supervision tree.
pub const NAME: &str = "gossip";

/// Actor that manages federation membership and the peer-to-peer network.
#[derive(Clone, Debug)]
pub struct GossipActor {
    /// Listen address and limits on work done for other members.
    pub config: GossipConfig,
    /// Identity actor, which signs this node's member card (its keys, name and addresses).
    pub identity: Addr<IdentityMsg>,
    /// Serves inference requests from other members.
    pub inference: Addr<InferenceMsg>,
    /// Limits on inference requests from other members.
    pub limits: RequestLimits,
    /// Gate runner, used to read the rules for lowering the reputation of a member that returns invalid answers.
    pub gates: GateRunner,
    /// Persists the roster (list of federation members).
    pub store: Arc<Store>,
    /// Publishes the network handle and the roster to other actors.
    pub membership: MembershipWatchSender,
    /// Slots in the inference router's backend list. Each federation member that serves models is assigned to one, so
    /// that requests can be routed to it.
    pub peer_slots: Vec<PeerRoutingEntry>,
    /// Backend that runs this node's own models. Used to test whether a peer's answer came from the model it claims.
    pub edge: Addr<BackendMsg>,
    /// Installed models, which members may be allowed to copy.
    pub models: ModelStore,
    /// Event bus for federation events.
    pub events: EventBus,
    /// Federation metrics.
    pub meter: FederationMeter,
}

/// State of the actor that manages federation membership, rebuilt on restart.
#[derive(Debug)]
pub struct GossipActorState {
    service: Arc<GossipService>,
    /// Background tasks for gossip and for spot-checking peers' answers, which run until the actor stops or restarts.
    tasks: [AbortOnDropHandle<()>; 2],
}

impl Drop for GossipActorState {
    fn drop(&mut self) {
        // Members are not monitored until the actor has restarted, so stop routing to them.
        self.service.clear_peer_routing_entries();
        self.service.network.send_replace(None);
        self.service.actor.membership.send_modify(|snapshot| {
            snapshot.iter_mut().for_each(|snapshot| snapshot.network = None)
        });
    }
}

impl Actor for GossipActor {
    type Msg = GossipMsg;
    type State = GossipActorState;

    async fn start(&self) -> Result<GossipActorState, ActorError> {
        let service = Arc::new(GossipService::from_persisted_state(self.clone()).await?);
        let snapshot = service.p2p_network_snapshot().await;
        self.events.publish(Event::Federation(FederationEvent::Started {
            mode: snapshot.mode,
            connected: snapshot.is_connected,
            peers: snapshot.peers.len(),
        }));
        let (reports, answers) = PeerRoutingEntry::subscribe_to_answer_reports(&self.peer_slots);
        let tasks = [
            bizra_os::task::spawn(Arc::clone(&service).run_gossip_loop(reports)),
            bizra_os::task::spawn(Arc::clone(&service).spot_check_peer_answers(answers)),
        ];
        Ok(GossipActorState { service, tasks: tasks.map(AbortOnDropHandle::new) })
    }

    async fn handle(
        &self,
        message: GossipMsg,
        context: ActorMessageContext,
        state: &mut GossipActorState,
    ) -> Result<(), ActorError> {
        let (service, deadline) = (Arc::clone(&state.service), context.deadline());
        match message {
            GossipMsg::View { reply } => {
                context.spawn(async move { reply.send(service.p2p_network_snapshot().await) });
            }
            GossipMsg::Invite { seconds, uses, role, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(service.invite(seconds, uses, role, deadline).await);
                })
            }
            GossipMsg::Join { invitation, reply } => context.spawn_uncancellable(async move {
                reply.send(service.join(&invitation, deadline).await);
            }),
            GossipMsg::Leave { reply } => context.spawn_uncancellable(async move {
                reply.send(service.leave().await);
            }),
            GossipMsg::Remove { node_id, reply } => context.spawn_uncancellable(async move {
                reply.send(service.remove_member(node_id).await);
            }),
            GossipMsg::Block { node_id, is_blocked, reply } => {
                context.spawn_uncancellable(async move {
                    reply.send(service.set_member_blocked(node_id, is_blocked).await);
                })
            }
            GossipMsg::Rename { name, reply } => context.spawn_uncancellable(async move {
                reply.send(service.set_display_name(name).await);
            }),
            GossipMsg::ForgetEvidence { reply } => context.spawn_uncancellable(async move {
                let update = service.update_persisted_state(|persisted| {
                    persisted.checks.values_mut().for_each(|record| record.evidence = None);
                    Ok(())
                });
                reply.send(update.await);
            }),
            GossipMsg::Forgive { node_id, reply } => context.spawn_uncancellable(async move {
                reply.send(service.reset_reputation(node_id).await);
            }),
        }
        Ok(())
    }

    async fn check_health(&self, state: &mut GossipActorState) -> Result<(), ActorError> {
        if state.tasks.iter().any(AbortOnDropHandle::is_finished) {
            return Err("peer-to-peer network stopped".into());
        }
        Ok(())
    }
}
