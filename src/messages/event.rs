//! Event bus on which actors publish events to subscribers. Calls go down the actor tree; events go up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bizra_domain::gossip::FederationMode;
use bizra_domain::model_store::ModelName;
use bizra_domain::model_store::listing::ModelIntegrityReport;
use bizra_domain::model_store::pulls::PullInfo;
use bizra_gates::score::Score;
use bizra_os::clock;
use prometheus_client::metrics::counter::Counter;
use serde::{Serialize, Serializer};
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;

use crate::messages::addr::ActorName;

/// Maximum number of unread events per topic before a subscriber loses the oldest. The buffer takes a few hundred kilobytes,
/// and covers one second at one event per millisecond.
pub const LAG_MAX: usize = 1024;

/// Category of events that can be subscribed to. Events within a topic are ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Topic {
    /// Actor starts, failures and restarts.
    Actors,
    /// Text generation requests.
    Inference,
    /// Envelopes sealed, verified and rejected.
    Envelopes,
    /// Peers joining, leaving, connecting and disconnecting.
    Federation,
    /// Proposals and decisions.
    Consensus,
    /// Changes to the stored patterns (texts recalled by similarity).
    Patterns,
    /// Model pulls, verifications and removals.
    Models,
    /// Alerts of the anomaly detector (`hunter`).
    Findings,
}

impl Topic {
    /// All topics with their wire names. A new topic needs an entry here, an arm in [`Event::topic`], and a call of
    /// [`EventBus::register_published_topics`] where its publisher is created.
    pub const ALL: [(Self, &'static str); 8] = [
        (Self::Actors, "actors"),
        (Self::Inference, "inference"),
        (Self::Envelopes, "envelopes"),
        (Self::Federation, "federation"),
        (Self::Consensus, "consensus"),
        (Self::Patterns, "patterns"),
        (Self::Models, "models"),
        (Self::Findings, "findings"),
    ];

    /// Parses a topic from its wire name.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().find(|(_, known)| *known == name).map(|(topic, _)| *topic)
    }

    /// Returns the topic's name as used in the API.
    pub fn as_str(self) -> &'static str {
        Self::ALL[self as usize].1
    }
}

/// Event published by the node. Subscribers receive it as JSON.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum Event {
    /// An actor changed its state.
    Actor(ActorEvent),
    /// A generation began or ended.
    Inference(InferenceEvent),
    /// An envelope was sealed or verified.
    Envelope(EnvelopeEvent),
    /// Federation membership or connectivity changed.
    Federation(FederationEvent),
    /// A proposal was made or decided.
    Consensus(ConsensusEvent),
    /// A model was pulled, verified or removed.
    Model(ModelEvent),
    /// A pattern was learned, changed or removed.
    Pattern(PatternEvent),
    /// An alert opened or was resolved.
    Finding(AnomalyAlertEvent),
}

impl Event {
    /// Returns the event's topic.
    pub fn topic(&self) -> Topic {
        match self {
            Self::Actor(_) => Topic::Actors,
            Self::Inference(_) => Topic::Inference,
            Self::Envelope(_) => Topic::Envelopes,
            Self::Federation(_) => Topic::Federation,
            Self::Consensus(_) => Topic::Consensus,
            Self::Model(_) => Topic::Models,
            Self::Pattern(_) => Topic::Patterns,
            Self::Finding(_) => Topic::Findings,
        }
    }
}

/// Lifecycle transition of an actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum ActorLifecycleChange {
    /// The actor started for the first time.
    Started,
    /// The actor stopped on request.
    Stopped,
    /// The actor exited unexpectedly or failed to start.
    Failed,
    /// The actor started again after an exit.
    Restarted,
}

impl ActorLifecycleChange {
    /// Returns the name used on the wire and in logs.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Started => "started",
            Self::Stopped => "stopped",
            Self::Failed => "failed",
            Self::Restarted => "restarted",
        }
    }
}

/// Lifecycle event of an actor.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ActorEvent {
    /// Name of the actor.
    #[serde(rename = "name", serialize_with = "serialize_actor_name")]
    pub actor: ActorName,
    /// Lifecycle transition.
    #[serde(rename = "what")]
    pub change: ActorLifecycleChange,
    /// Start count of the affected actor instance; 1 for the first start.
    pub incarnation: u64,
    /// Failure reason, if the actor failed.
    pub reason: Option<String>,
}

/// Event about an inference request or backend. Never includes the prompt or the generated text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum InferenceEvent {
    /// The inference router began to process a request.
    Began {
        /// Request id, the same as in the response.
        request_id: String,
    },
    /// The request completed.
    Finished {
        /// Request id.
        request_id: String,
        /// Backend tier that answered: `edge`, `local` or `pool`.
        tier: &'static str,
        /// The model that answered.
        model: String,
        /// Latency from arrival at the router to the sealed answer, in milliseconds.
        ms: u64,
        /// Tokens generated.
        tokens: usize,
    },
    /// The gates refused the prompt or the answer.
    Refused {
        /// Request id.
        request_id: String,
        /// Reject code of the first gate that refused.
        code: &'static str,
    },
    /// A backend's circuit breaker opened after too many failures.
    BreakerOpened {
        /// Name of the backend.
        backend: String,
        /// Time for which the breaker stays open, in seconds.
        seconds: u64,
    },
    /// A backend recovered, and its circuit breaker closed.
    BreakerClosed {
        /// Name of the backend.
        backend: String,
    },
    /// The request failed.
    Failed {
        /// Request id.
        request_id: String,
        /// Error code: `unavailable`, `pool_unavailable`, `busy`, `too_long`, `unknown_model`, `timeout`, `cancelled`
        /// (by the client) or `failed`.
        code: &'static str,
    },
}

/// Event about an envelope. Never includes the payload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum EnvelopeEvent {
    /// An envelope was sealed by this node and persisted.
    Made {
        /// Envelope id.
        id: String,
    },
    /// An envelope passed verification.
    Verified {
        /// Envelope id.
        id: String,
        /// Whether the envelope's nonce was also recorded, so that a replay is rejected.
        consumed: bool,
    },
    /// An envelope failed verification.
    Refused {
        /// Machine-readable reason why the envelope was rejected.
        code: &'static str,
    },
}

/// Event about federation membership or connectivity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum FederationEvent {
    /// The gossip actor, which manages peer connections, started.
    Began {
        /// Mode in which the node takes part in the peer-to-peer network.
        mode: FederationMode,
        /// Whether the peer-to-peer socket is open.
        connected: bool,
        /// Number of known peers.
        peers: usize,
    },
    /// A node joined the federation.
    Joined {
        /// Node id of the member.
        node_id: String,
        /// Name of the member's machine, chosen by that machine's owner.
        name: String,
    },
    /// A node left the federation, or was removed from it.
    Left {
        /// Node id of the member.
        node_id: String,
        /// Name of the member's machine, chosen by that machine's owner.
        name: String,
    },
    /// A member is reachable again.
    Reached {
        /// Node id of the member.
        node_id: String,
        /// Name of the member's machine, chosen by that machine's owner.
        name: String,
    },
    /// A member became unreachable.
    Lost {
        /// Node id of the member.
        node_id: String,
        /// Name of the member's machine, chosen by that machine's owner.
        name: String,
        /// Cause of the disconnection.
        reason: String,
    },
    /// A member returned an answer that failed verification.
    BadAnswer {
        /// Node id of the member.
        node_id: String,
        /// Reason why the answer was rejected.
        reason: String,
    },
}

/// Event about a proposal or block. Never includes a proposal's content or embedding.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum ConsensusEvent {
    /// The federation's validators committed a consensus block.
    Block {
        /// Block height.
        height: u64,
        /// Consensus round in which the block was decided; 0 unless a validator was slow, offline or voted against the
        /// block.
        round: u32,
    },
    /// A validator signed two conflicting votes for one step.
    Equivocated {
        /// Node id of the validator.
        node_id: String,
        /// Display name of the validator that signed conflicting votes.
        name: String,
    },
    /// A proposal passed the gates, was persisted, and is put to the vote.
    Proposal {
        /// Proposal id.
        proposal_id: String,
        /// Id of the pattern (stored text) that is proposed.
        pattern_id: String,
    },
    /// A proposal was committed, was rejected, or expired.
    Decided {
        /// Proposal id.
        proposal_id: String,
        /// `committed`, `rejected` or `expired`.
        status: &'static str,
        /// Consensus height (sequence number) at which the proposal was committed; `None` if it was not.
        height: Option<u64>,
    },
}

/// Event about a model on disk.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum ModelEvent {
    /// Progress of a pull: sent on each change, and once a second while downloading.
    Pull(PullInfo),
    /// A model's files were checked against their digests.
    Verified(ModelIntegrityReport),
    /// A model was removed.
    Removed {
        /// Name of the model.
        name: ModelName,
    },
}

/// Event about a pattern. Never includes its content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "what", rename_all = "snake_case")]
pub enum PatternEvent {
    /// A new pattern was learned.
    Learned {
        /// Pattern id.
        id: String,
        /// Name of the node or client that submitted the pattern.
        source: String,
    },
    /// Another source submitted the same pattern, which adds evidence for it.
    Merged {
        /// Pattern id.
        id: String,
        /// Number of sources that have submitted the pattern.
        evidence: u64,
    },
    /// A pattern received feedback.
    Feedback {
        /// Pattern id.
        id: String,
        /// Whether the feedback was positive.
        positive: bool,
        /// Updated confidence in the pattern.
        confidence: Score,
    },
    /// A pattern was deleted on request.
    Forgotten {
        /// Pattern id.
        id: String,
    },
    /// A pattern was evicted to free space.
    Evicted {
        /// Pattern id.
        id: String,
    },
    /// The federation voted to elevate (endorse) a pattern.
    Elevated {
        /// Pattern id.
        id: String,
        /// Id of the committed proposal.
        proposal_id: String,
        /// Consensus height (sequence number) at which the proposal was committed.
        height: u64,
        /// Consensus mode of the decision: `solo` if this node decided alone.
        mode: &'static str,
    },
}

/// Event about an alert of the anomaly detector.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct AnomalyAlertEvent {
    /// Change of the alert: `found` when it opens, `resolved` when it ends.
    pub what: &'static str,
    /// Alert id.
    pub id: u32,
    /// Id shared by alerts that started at about the same time; it is the id of the first of them.
    pub group: u32,
    /// Severity of the alert.
    pub severity: bizra_hunter::AlertSeverity,
    /// Description of the problem.
    pub summary: String,
}

/// An event as the subscribers of its topic receive it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicEvent {
    /// Sequence number within the topic: gapless, from 1 at node start.
    pub seq: u64,
    /// Time of the event, in Unix milliseconds.
    pub at_ms: u64,
    /// Event payload.
    pub event: Event,
}

/// Event bus of a node; outlives every actor. Publishing never waits for a subscriber.
#[derive(Clone, Debug)]
pub struct EventBus(Arc<EventBusInner>);

#[derive(Debug)]
struct EventBusInner {
    topics: Box<[TopicChannel]>,
    missed: Counter,
}

/// Broadcast channel of one topic.
#[derive(Debug)]
struct TopicChannel {
    sender: broadcast::Sender<TopicEvent>,
    /// Mutable state of the channel. Locked during a send, so that events arrive in the order of their sequence
    /// numbers.
    state: Mutex<TopicChannelState>,
    has_publisher: AtomicBool,
}

#[derive(Debug, Default)]
struct TopicChannelState {
    /// Sequence number of the last event.
    last: u64,
    /// True if the topic may have subscribers. Cached here because asking the broadcast channel would take a second
    /// lock.
    has_subscribers: bool,
}

impl TopicChannel {
    fn state(&self) -> MutexGuard<'_, TopicChannelState> {
        // The state is consistent even if a holder of the lock panicked.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EventBus {
    /// Creates an event bus that counts the events dropped for slow subscribers in `missed`.
    pub fn new(missed: Counter) -> Self {
        let channel = |_| TopicChannel {
            sender: broadcast::channel(LAG_MAX).0,
            state: Mutex::default(),
            has_publisher: AtomicBool::new(false),
        };
        Self(Arc::new(EventBusInner { topics: Topic::ALL.iter().map(channel).collect(), missed }))
    }

    /// Publishes an event with the current time.
    pub fn publish(&self, event: Event) {
        self.send(clock::now_unsigned_ms, event);
    }

    /// Publishes an event that happened at `at_ms` (Unix milliseconds).
    pub fn publish_at(&self, at_ms: u64, event: Event) {
        self.send(|| at_ms, event);
    }

    /// Sends an event to its topic's subscribers. Calls `at_ms` for the timestamp only if needed: most events have no
    /// subscriber, and then the clock is not read.
    fn send(&self, at_ms: impl FnOnce() -> u64, event: Event) {
        let channel = self.channel(event.topic());
        let mut state = channel.state();
        state.last += 1;
        if state.has_subscribers {
            let told = TopicEvent { seq: state.last, at_ms: at_ms(), event };
            state.has_subscribers = channel.sender.send(told).is_ok();
        }
    }

    /// Records that this node publishes events on `topics`, so that clients may subscribe to them.
    pub fn register_published_topics(&self, topics: impl IntoIterator<Item = Topic>) {
        for topic in topics {
            self.channel(topic).has_publisher.store(true, Ordering::Release);
        }
    }

    /// Subscribes to future events of a topic, whether or not it has a publisher yet.
    pub fn subscribe(&self, topic: Topic) -> Subscription {
        let receiver = self.channel(topic).sender.subscribe();
        // Set after subscribing, or an event in between would find no receiver and clear the flag.
        self.channel(topic).state().has_subscribers = true;
        Subscription { receiver, missed: self.0.missed.clone() }
    }

    /// Subscribes to future events of a topic, or returns `None` if it has no publisher.
    pub fn try_subscribe(&self, topic: Topic) -> Option<Subscription> {
        self.has_publisher(topic).then(|| self.subscribe(topic))
    }

    /// Returns the topics that have a publisher.
    pub fn topics_with_publisher(&self) -> impl Iterator<Item = Topic> {
        Topic::ALL.iter().map(|(topic, _)| *topic).filter(|topic| self.has_publisher(*topic))
    }

    fn has_publisher(&self, topic: Topic) -> bool {
        self.channel(topic).has_publisher.load(Ordering::Acquire)
    }

    fn channel(&self, topic: Topic) -> &TopicChannel {
        &self.0.topics[topic as usize]
    }
}

/// Item that an event subscriber receives: an event, or the number of events that it missed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EventOrLag {
    /// The next event.
    Event(TopicEvent),
    /// Number of events lost because the subscriber lagged. The next item is the oldest retained event.
    Missed(u64),
}

/// Subscription to one topic. Buffers at most [`LAG_MAX`] events and never blocks a publisher.
#[derive(Debug)]
pub struct Subscription {
    receiver: broadcast::Receiver<TopicEvent>,
    missed: Counter,
}

impl Subscription {
    /// Waits for the next item; `None` once the node has shut down. Cancel safe.
    pub async fn next(&mut self) -> Option<EventOrLag> {
        match self.receiver.recv().await {
            Ok(told) => Some(EventOrLag::Event(told)),
            Err(RecvError::Lagged(missed)) => {
                self.missed.inc_by(missed);
                Some(EventOrLag::Missed(missed))
            }
            Err(RecvError::Closed) => None,
        }
    }
}

fn serialize_actor_name<S: Serializer>(name: &ActorName, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(name.as_str())
}

#[cfg(test)]
mod tests;
