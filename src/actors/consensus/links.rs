//! One stream to each member and one from it. What cannot be sent is dropped: replicas repeat what matters.

use std::collections::HashMap;
use std::time::Duration;

use bizra_consensus::ReplicaMessage;
use bizra_domain::chain::SignedGenesis;
use bizra_domain::gossip::roster::{MemberCard, transport_key};
use bizra_p2p::membership::MemberView;
use bizra_p2p::{FrameStream, P2pError, P2pNetwork};
use bizra_proof::digest::Digest;
use bizra_proof::identity::PublicKey;
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::actors::consensus::{ConsensusActor, Objection};

/// Each frame is a list of [`Letter`]s and is acknowledged.
const PROTOCOL: &str = "/bizra/consensus/1";
/// Letters in a frame: so many of the largest fit.
const FRAME_LETTERS_MAX: usize = 8;
/// Letters that wait for one member.
const OUTBOX_MAX: usize = 64;
/// A stream that acknowledges nothing for so long is given up.
const ACKNOWLEDGE_WAIT: Duration = Duration::from_secs(4);
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// What members say to each other about the chain.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ChainMessage {
    /// The document that the sender signed or follows.
    Genesis(Box<SignedGenesis>),
    WantGenesis,
    Replica(Box<ReplicaMessage>),
    /// The sender's gates refuse a pattern of the receiver.
    Objection(Objection),
    /// Asks for a cosignature of the last agreed checkpoint of the log of this name.
    WantCosignature(String),
    Cosignature(String),
}

/// A message, and the founded federation that its sender follows.
pub(super) type Letter = (Option<Digest>, ChainMessage);

/// A letter that came, and what the gates say of it.
#[derive(Debug)]
pub(super) struct Arrival {
    pub(super) from: PublicKey,
    pub(super) letter: Letter,
    /// An error without an objection: they could not or need not say.
    pub(super) verdict: Result<(), Option<Objection>>,
}

/// The streams over one network. Dropped, they end.
#[derive(Debug, Default)]
pub(super) struct Links {
    outboxes: HashMap<PublicKey, Outbox>,
    accepting: Option<(P2pNetwork, AbortOnDropHandle<()>)>,
}

#[derive(Debug)]
struct Outbox {
    card: MemberCard,
    letters: mpsc::Sender<Letter>,
    _writing: AbortOnDropHandle<()>,
}

impl Links {
    /// Follows a change, and leaves the streams of those alone whom it does not concern. Streams are opened when
    /// there is something to say.
    pub(super) fn update(
        &mut self,
        actor: &ConsensusActor,
        view: &MemberView,
        arrivals: &mpsc::Sender<Arrival>,
    ) {
        if self.accepting.as_ref().map(|(network, _)| network) != view.network.as_ref() {
            *self = Self::default();
        }
        let Some(network) = &view.network else { return };
        self.accepting.get_or_insert_with(|| {
            (network.clone(), spawn(accept(actor.clone(), network.clone(), arrivals.clone())))
        });
        self.outboxes.retain(|_, outbox| view.roster.members().any(|it| it.card == outbox.card));
        for card in view.roster.members().map(|member| &member.card) {
            let Some(key) = transport_key(&card.peer_id).filter(|key| key != view.key.public_key())
            else {
                continue;
            };
            self.outboxes.entry(key).or_insert_with(|| {
                let (letters, waiting) = mpsc::channel(OUTBOX_MAX);
                Outbox {
                    card: card.clone(),
                    letters,
                    _writing: spawn(write(network.clone(), card.clone(), waiting)),
                }
            });
        }
    }

    pub(super) fn members(&self) -> Vec<PublicKey> {
        self.outboxes.keys().copied().collect()
    }

    /// Sends to one member, or to all.
    pub(super) fn send(&self, to: Option<PublicKey>, letter: &Letter) {
        for (_, outbox) in self.outboxes.iter().filter(|(key, _)| to.is_none_or(|to| to == **key)) {
            let _ = outbox.letters.try_send(letter.clone());
        }
    }
}

fn spawn(work: impl Future<Output = ()> + Send + 'static) -> AbortOnDropHandle<()> {
    AbortOnDropHandle::new(tokio::spawn(work))
}

async fn write(network: P2pNetwork, to: MemberCard, mut outbox: mpsc::Receiver<Letter>) {
    let (mut stream, mut letters) = (None::<FrameStream>, Vec::new());
    while outbox.recv_many(&mut letters, FRAME_LETTERS_MAX).await > 0 {
        let sent = async {
            if let Some(mut frames) = stream.take()
                && frames.send(&letters).await.is_ok()
                && frames.receive::<()>().await.is_ok()
            {
                return Ok(frames);
            }
            network
                .ask(&to.peer_id, &to.addresses, PROTOCOL, &letters)
                .await
                .map(|((), frames)| frames)
        };
        stream = timeout(ACKNOWLEDGE_WAIT, sent).await.ok().and_then(Result::ok);
        letters.clear();
        if stream.is_none() {
            sleep(RETRY_PAUSE).await;
        }
    }
}

async fn accept(actor: ConsensusActor, network: P2pNetwork, arrivals: mpsc::Sender<Arrival>) {
    let mut incoming = loop {
        match network.accept(PROTOCOL) {
            Ok(incoming) => break incoming,
            // That of the last incarnation has not ended yet.
            Err(_) => sleep(RETRY_PAUSE / 10).await,
        }
    };
    // A member's new stream ends its old one.
    let mut readers = HashMap::new();
    while let Some((peer_id, frames)) = incoming.next().await {
        let members: Vec<_> = actor.members().into_iter().map(|it| it.key).collect();
        readers.retain(|key, _| members.contains(key));
        if let Some(from) = transport_key(&peer_id).filter(|key| members.contains(key)) {
            let reading = read(actor.clone(), from, frames, arrivals.clone());
            readers.insert(from, spawn(async { drop(reading.await) }));
        }
    }
}

/// Readers wait in line for the driver, so one that floods it takes no more than its turn.
async fn read(
    actor: ConsensusActor,
    from: PublicKey,
    mut frames: FrameStream,
    arrivals: mpsc::Sender<Arrival>,
) -> Result<(), P2pError> {
    loop {
        let letters: Vec<Letter> = frames.receive_question().await?;
        for letter in letters.into_iter().take(FRAME_LETTERS_MAX) {
            let verdict = match &letter {
                (_, ChainMessage::Replica(message)) => {
                    actor.judge_all(from, message.transactions()).await
                }
                _ => Ok(()),
            };
            arrivals.send(Arrival { from, letter, verdict }).await.map_err(|_| P2pError::Ended)?;
        }
    }
}
