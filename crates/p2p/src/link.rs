//! Other nodes that answer prompts: written by whoever looks after the members, read by whoever routes.

use std::sync::Arc;

use arc_swap::{ArcSwap, ArcSwapOption};
use bizra_domain::gossip::roster::MEMBERS_MAX;
use bizra_domain::gossip::wire::SharedModel;
use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::fit::ClaimedAnswer;
use bizra_proof::identity::PublicKey;
use tokio::sync::mpsc;

use crate::P2pNetwork;

/// Reports that wait to be read.
const REPORTS_MAX: usize = 64;

/// Answers that wait to be checked; each has up to two mebibytes, mostly some kilobytes.
const ANSWERS_MAX: usize = 32;

/// Another node that can be asked now.
#[derive(Clone, Debug)]
pub struct PeerLink {
    /// Whose signature its answers need.
    pub public_key: PublicKey,
    /// What its owner calls it.
    pub name: String,
    /// Its name in the network.
    pub peer_id: String,
    /// Where it can be reached.
    pub addresses: Vec<String>,
    /// The way to it.
    pub network: P2pNetwork,
    /// The models with which it answers.
    pub models: Vec<SharedModel>,
    /// When it last said so, in milliseconds since the Unix epoch.
    pub seen_ms: u64,
}

/// An answer that was not what its proof says, or was proven by nobody.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BadAnswer {
    /// Peer id of the member that gave it.
    pub peer_id: String,
    /// What is wrong with it.
    pub reason: String,
}

/// An answer of a member, or the part that it sent before it left. Whether the model that it names wrote it, that model can say.
#[derive(Clone, Debug)]
pub struct ProvenAnswer {
    /// Who gave it.
    pub peer_id: String,
    /// What was asked.
    pub request: InferenceRequest,
    /// What was answered.
    pub answer: ClaimedAnswer,
    /// What the model is called there.
    pub model: String,
    /// What identifies its bytes.
    pub model_digest: String,
    /// The envelope as it came; empty if the member left before it.
    pub envelope: Vec<u8>,
}

/// A place for a node in the router, which has a fixed number of them. A node keeps its place while it is
/// known, so that what was learned of it stays with it.
#[derive(Clone, Debug)]
pub struct PeerPlace {
    name: Arc<str>,
    link: Arc<ArcSwapOption<PeerLink>>,
    away: Arc<ArcSwap<Vec<String>>>,
    subscriber: Arc<ArcSwapOption<Subscriber>>,
}

#[derive(Debug)]
struct Subscriber {
    reports: mpsc::Sender<BadAnswer>,
    proven: mpsc::Sender<ProvenAnswer>,
}

impl PeerPlace {
    /// One place for each member that a node can have.
    pub fn all() -> Vec<Self> {
        let (away, subscriber) = (Arc::default(), Arc::default());
        let place = |number| Self {
            away: Arc::clone(&away),
            name: format!("peer-{number}").into(),
            link: Arc::default(),
            subscriber: Arc::clone(&subscriber),
        };
        (1..MEMBERS_MAX).map(place).collect()
    }

    /// New receivers for the reports about `places` and for their answers to check. They replace the last ones.
    pub fn subscribe(places: &[Self]) -> (mpsc::Receiver<BadAnswer>, mpsc::Receiver<ProvenAnswer>) {
        let (reports, bad) = mpsc::channel(REPORTS_MAX);
        let (proven, answers) = mpsc::channel(ANSWERS_MAX);
        if let Some(place) = places.first() {
            place.subscriber.store(Some(Arc::new(Subscriber { reports, proven })));
        }
        (bad, answers)
    }

    /// The name of the place, `peer-1` and so on.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Who can be asked there now.
    pub fn link(&self) -> Option<Arc<PeerLink>> {
        self.link.load_full()
    }

    /// Whether nobody can be asked there now.
    pub fn is_vacant(&self) -> bool {
        self.link.load().is_none()
    }

    /// Says who can be asked there from now on.
    pub fn set(&self, link: Option<PeerLink>) {
        self.link.store(link.map(Arc::new));
    }

    /// Names of the members that cannot be asked now and may have models; the same from every place.
    pub fn away(&self) -> Arc<Vec<String>> {
        self.away.load_full()
    }

    /// Says which members those are.
    pub fn set_away(&self, names: Vec<String>) {
        self.away.store(Arc::new(names));
    }

    /// Reports an answer that cannot be believed.
    pub fn report(&self, answer: BadAnswer) {
        // With so many of them waiting one more says nothing new.
        if let Some(subscriber) = &*self.subscriber.load() {
            let _ = subscriber.reports.try_send(answer);
        }
    }

    /// Offers an answer to be checked, unless enough of them wait.
    pub fn offer(&self, answer: ProvenAnswer) {
        if let Some(subscriber) = &*self.subscriber.load() {
            let _ = subscriber.proven.try_send(answer);
        }
    }
}
