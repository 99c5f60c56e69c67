//! Consensus transport: one outbound and one inbound stream per member. Messages that cannot be sent are dropped, since
//! replicas retransmit.

use std::collections::HashMap;
use std::time::Duration;

use bizra_consensus::ReplicaMessage;
use bizra_domain::chain::SignedGenesis;
use bizra_domain::gossip::roster::{SignedPeerRecord, public_key_from_peer_id};
use bizra_p2p::membership::MembershipSnapshot;
use bizra_p2p::{FrameStream, P2pError, P2pNetwork};
use bizra_proof::digest::Digest;
use bizra_proof::identity::PublicKey;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::actors::consensus::{ConsensusActor, ProposalObjection};

/// libp2p protocol id. Each frame is a list of [`ChainMessageWithFederationId`]s and is acknowledged.
const PROTOCOL: &str = "/bizra/consensus/2";
/// Maximum messages per frame, chosen so that messages of the maximum size still fit.
const FRAME_MESSAGES_MAX: usize = 8;
/// Maximum queued outbound messages per member.
const OUTBOX_MAX: usize = 64;
/// Timeout for a peer to acknowledge a frame of consensus messages, after which the stream is dropped.
const ACK_TIMEOUT: Duration = Duration::from_secs(4);
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Consensus protocol message between members.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChainMessage {
    /// Signed genesis document (the initial validator set) of the chain that the sender is founding or has joined.
    Genesis(Box<SignedGenesis>),
    WantGenesis,
    Replica(Box<ReplicaMessage>),
    /// The sender's content checks (gates) rejected a pattern (stored text) that the receiver proposed for a vote.
    Objection(ProposalObjection),
    /// Asks the receiver to cosign the last committed checkpoint of the transparency log with this name.
    WantCosignature(String),
    Cosignature(String),
}

/// Message tagged with the id of the sender's federation, if one is founded.
pub(super) type ChainMessageWithFederationId = (Option<Digest>, ChainMessage);

/// Consensus message received from another member, with its sender and the result of this node's content checks (gates)
/// on it.
#[derive(Debug)]
pub(super) struct InboundChainMessage {
    pub(super) from: PublicKey,
    pub(super) message: ChainMessageWithFederationId,
    /// Result of this node's gates (content checks) on the patterns that the message proposes. `Err(None)` means that
    /// the gates failed to run or were not needed.
    pub(super) gate_result: Result<(), Option<ProposalObjection>>,
}

/// Consensus streams to all other federation members. Dropping this closes them.
#[derive(Debug, Default)]
pub(super) struct ConsensusPeerStreams {
    outboxes: HashMap<PublicKey, MemberOutbox>,
    listener: Option<(P2pNetwork, AbortOnDropHandle<()>)>,
}

#[derive(Debug)]
struct MemberOutbox {
    peer_record: SignedPeerRecord,
    sender: mpsc::Sender<ChainMessageWithFederationId>,
    _writer_task: AbortOnDropHandle<()>,
}

impl ConsensusPeerStreams {
    /// Applies a membership change, keeping the streams of unaffected members. Streams are opened lazily on first send.
    pub(super) fn apply_membership_change(
        &mut self,
        actor: &ConsensusActor,
        membership: &MembershipSnapshot,
        inbound: &mpsc::Sender<InboundChainMessage>,
    ) {
        if self.listener.as_ref().map(|(network, _)| network) != membership.network.as_ref() {
            *self = Self::default();
        }
        let Some(network) = &membership.network else { return };
        self.listener.get_or_insert_with(|| {
            (
                network.clone(),
                spawn_abort_on_drop(accept_loop(actor.clone(), network.clone(), inbound.clone())),
            )
        });
        self.outboxes.retain(|_, outbox| {
            membership.roster.members().any(|it| it.record == outbox.peer_record)
        });
        for peer_record in membership.roster.members().map(|member| &member.record) {
            let Some(key) = public_key_from_peer_id(&peer_record.peer_id)
                .filter(|key| key != membership.key.public_key())
            else {
                continue;
            };
            self.outboxes.entry(key).or_insert_with(|| {
                let (sender, receiver) = mpsc::channel(OUTBOX_MAX);
                MemberOutbox {
                    peer_record: peer_record.clone(),
                    sender,
                    _writer_task: spawn_abort_on_drop(write_loop(
                        network.clone(),
                        peer_record.clone(),
                        receiver,
                    )),
                }
            });
        }
    }

    pub(super) fn members(&self) -> Vec<PublicKey> {
        self.outboxes.keys().copied().collect()
    }

    /// Sends a consensus message to the member `to`, or to all members if `None`.
    pub(super) fn send(&self, to: Option<PublicKey>, message: &ChainMessageWithFederationId) {
        for (_, outbox) in self.outboxes.iter().filter(|(key, _)| to.is_none_or(|to| to == **key)) {
            let _ = outbox.sender.try_send(message.clone());
        }
    }
}

fn spawn_abort_on_drop(work: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(bizra_os::task::spawn(work))
}

async fn write_loop(
    network: P2pNetwork,
    to: SignedPeerRecord,
    mut outbox: mpsc::Receiver<ChainMessageWithFederationId>,
) {
    let (mut stream, mut messages) = (None::<FrameStream>, Vec::new());
    while outbox.recv_many(&mut messages, FRAME_MESSAGES_MAX).await > 0 {
        let send = async {
            if let Some(mut frames) = stream.take()
                && frames.send(&messages).await.is_ok()
                && frames.receive::<()>().await.is_ok()
            {
                return Ok(frames);
            }
            network
                .request(&to.peer_id, &to.addresses, PROTOCOL, &messages)
                .await
                .map(|((), frames)| frames)
        };
        stream = timeout(ACK_TIMEOUT, send).await.ok().and_then(Result::ok);
        messages.clear();
        if stream.is_none() {
            sleep(RETRY_BACKOFF).await;
        }
    }
}

async fn accept_loop(
    actor: ConsensusActor,
    network: P2pNetwork,
    inbound_sender: mpsc::Sender<InboundChainMessage>,
) {
    let mut incoming = loop {
        match network.accept_protocol_streams(PROTOCOL) {
            Ok(incoming) => break incoming,
            // The listener from before an actor restart has not stopped yet.
            Err(_) => sleep(RETRY_BACKOFF / 10).await,
        }
    };
    // A member's new stream replaces its old one.
    let mut readers = HashMap::new();
    while let Some((peer_id, frames)) = incoming.next().await {
        let members: Vec<_> = actor.members_as_validators().into_iter().map(|it| it.key).collect();
        readers.retain(|key, _| members.contains(key));
        if let Some(from) = public_key_from_peer_id(&peer_id).filter(|key| members.contains(key)) {
            let reader = read_loop(actor.clone(), from, frames, inbound_sender.clone());
            readers.insert(from, spawn_abort_on_drop(async { drop(reader.await) }));
        }
    }
}

/// Reads consensus messages from one peer and forwards them to the task that runs the protocol. The readers of all
/// peers take turns on that channel, so one peer cannot starve the others.
async fn read_loop(
    actor: ConsensusActor,
    from: PublicKey,
    mut frames: FrameStream,
    inbound: mpsc::Sender<InboundChainMessage>,
) -> Result<(), P2pError> {
    loop {
        let messages: Vec<ChainMessageWithFederationId> = frames.receive_request().await?;
        for message in messages.into_iter().take(FRAME_MESSAGES_MAX) {
            let gate_result = match &message {
                (_, ChainMessage::Replica(message)) => {
                    actor.check_transactions(from, message.transactions()).await
                }
                _ => Ok(()),
            };
            inbound
                .send(InboundChainMessage { from, message, gate_result })
                .await
                .map_err(|_| P2pError::Stopped)?;
        }
    }
}
