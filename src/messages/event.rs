//! Event bus on which actors publish events to subscribers. Calls go down the actor tree; events go up.

pub use bizra_api::events::{ActorLifecycleChange, FederationEvent, ModelEvent};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use bizra_api::events;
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
        Self::ALL.iter().find(|(_, topic_name)| *topic_name == name).map(|(topic, _)| *topic)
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

/// Event for an actor's start, failure or restart: [`events::ActorEvent`] with the node's actor name type.
pub type ActorEvent = events::ActorEvent<ActorName>;

/// Event for the start or end of a generation: [`events::InferenceEvent`] with static strings.
pub type InferenceEvent = events::InferenceEvent<&'static str>;

/// Event for a signed, verified or rejected envelope: [`events::EnvelopeEvent`] with static strings.
pub type EnvelopeEvent = events::EnvelopeEvent<&'static str>;

/// Event for a submitted or decided proposal: [`events::ConsensusEvent`] with static strings.
pub type ConsensusEvent = events::ConsensusEvent<&'static str>;

/// Event for a change to a stored pattern: [`events::PatternEvent`] with static strings.
pub type PatternEvent = events::PatternEvent<&'static str>;

/// Event for an opened or resolved alert: [`events::AnomalyAlertEvent`] with static strings.
pub type AnomalyAlertEvent = events::AnomalyAlertEvent<&'static str>;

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
    dropped_events: Counter,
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
    last_seq: u64,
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
    /// Creates an event bus that counts the events dropped for slow subscribers in `dropped_events_counter`.
    pub fn new(dropped_events_counter: Counter) -> Self {
        let channel = |_| TopicChannel {
            sender: broadcast::channel(LAG_MAX).0,
            state: Mutex::default(),
            has_publisher: AtomicBool::new(false),
        };
        Self(Arc::new(EventBusInner {
            topics: Topic::ALL.iter().map(channel).collect(),
            dropped_events: dropped_events_counter,
        }))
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
        state.last_seq += 1;
        if state.has_subscribers {
            let topic_event = TopicEvent { seq: state.last_seq, at_ms: at_ms(), event };
            state.has_subscribers = channel.sender.send(topic_event).is_ok();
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
        Subscription { receiver, dropped_events: self.0.dropped_events.clone() }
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
    dropped_events: Counter,
}

impl Subscription {
    /// Waits for the next item; `None` once the node has shut down. Cancel safe.
    pub async fn next(&mut self) -> Option<EventOrLag> {
        match self.receiver.recv().await {
            Ok(topic_event) => Some(EventOrLag::Event(topic_event)),
            Err(RecvError::Lagged(missed)) => {
                self.dropped_events.inc_by(missed);
                Some(EventOrLag::Missed(missed))
            }
            Err(RecvError::Closed) => None,
        }
    }
}

impl Serialize for ActorName {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.as_str())
    }
}

#[cfg(test)]
mod tests;
