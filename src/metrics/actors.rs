//! Metrics of actors and their mailboxes.

use std::sync::atomic::AtomicU64;
use std::time::Duration;

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::{Registry, Unit};

use crate::messages::addr::CallError;
use crate::metrics::{Metrics, saturating_gauge_value};

/// Prometheus label for an actor's name. Names come from `node.rs` and configuration, never from callers.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ActorLabel {
    /// Name of the actor.
    pub actor: String,
}

/// Prometheus labels for handler time: actor and message kind.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct MessageHandlerLabels {
    /// The actor's name.
    pub actor: String,
    /// The message's kind.
    pub message: &'static str,
}

/// Prometheus labels for restarts: actor and reason.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RestartLabels {
    /// The actor's name.
    pub actor: String,
    /// Reason for the restart: `panic`, `error`, `stop`, `kill`, `frozen`, `start` or `group`.
    pub reason: &'static str,
}

#[derive(Debug)]
pub(super) struct ActorMetrics {
    busy: Family<ActorLabel, Counter>,
    timeouts: Family<ActorLabel, Counter>,
    down: Family<ActorLabel, Counter>,
    retries: Family<ActorLabel, Counter>,
    skipped: Family<ActorLabel, Counter>,
    mailbox_len: Family<ActorLabel, Gauge>,
    mailbox_capacity: Family<ActorLabel, Gauge>,
    wait_seconds: Family<ActorLabel, Histogram, fn() -> Histogram>,
    generation: Family<ActorLabel, Gauge>,
    backoff_seconds: Family<ActorLabel, Gauge<f64, AtomicU64>>,
    up: Family<ActorLabel, Gauge>,
    critical: Family<ActorLabel, Gauge>,
    handle_seconds: Family<MessageHandlerLabels, Histogram, fn() -> Histogram>,
    restarts: Family<RestartLabels, Counter>,
    missed_probes: Family<ActorLabel, Counter>,
    stuck: Family<ActorLabel, Gauge>,
}

/// Returns a histogram for the run time of actor message handlers, with buckets from 1 microsecond to 4 seconds, each
/// four times the previous one.
fn handler_time_histogram() -> Histogram {
    Histogram::new(exponential_buckets(1e-6, 4.0, 12))
}

impl ActorMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let busy = Family::default();
        registry.register("busy", "Messages rejected because the mailbox was full", busy.clone());
        let timeouts = Family::default();
        registry.register("timeouts", "Calls that timed out before the reply", timeouts.clone());
        let down = Family::default();
        registry.register("down", "Calls that failed because the actor was down", down.clone());
        let retries = Family::default();
        registry.register("retries", "Messages resent after an actor restart", retries.clone());
        let skipped = Family::default();
        registry.register("skipped", "Messages skipped as cancelled or expired", skipped.clone());
        let mailbox_len = Family::default();
        registry.register("waiting", "Messages queued or being handled", mailbox_len.clone());
        let mailbox_capacity = Family::default();
        registry.register("waiting_max", "Capacity of the mailbox", mailbox_capacity.clone());
        let wait_seconds: Family<ActorLabel, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(handler_time_histogram);
        registry.register_with_unit(
            "wait",
            "Time that sampled messages spent in the mailbox",
            Unit::Seconds,
            wait_seconds.clone(),
        );
        let generation = Family::default();
        registry.register(
            "generation",
            "Number of times the actor has started",
            generation.clone(),
        );
        let backoff_seconds = Family::default();
        registry.register_with_unit(
            "backoff",
            "Backoff before the next restart, 0 if none is pending",
            Unit::Seconds,
            backoff_seconds.clone(),
        );
        let up = Family::default();
        registry.register("up", "1 while the actor is running", up.clone());
        let critical = Family::default();
        registry.register(
            "critical",
            "1 if the node cannot run without the actor",
            critical.clone(),
        );
        let handle_seconds: Family<MessageHandlerLabels, Histogram, fn() -> Histogram> =
            Family::new_with_constructor(handler_time_histogram);
        registry.register_with_unit(
            "handle",
            "Time in the handler, per message kind",
            Unit::Seconds,
            handle_seconds.clone(),
        );
        let restarts = Family::default();
        registry.register("restarts", "Actor restarts by exit reason", restarts.clone());
        let missed_probes = Family::default();
        registry.register(
            "missed_probes",
            "Heartbeats not answered in time",
            missed_probes.clone(),
        );
        let stuck = Family::default();
        registry.register("stuck", "1 while a handler runs for more than a second", stuck.clone());
        Self {
            busy,
            timeouts,
            down,
            retries,
            skipped,
            mailbox_len,
            mailbox_capacity,
            wait_seconds,
            generation,
            backoff_seconds,
            up,
            critical,
            handle_seconds,
            restarts,
            missed_probes,
            stuck,
        }
    }
}

impl Metrics {
    /// Returns the counters for calls to one actor: failures, resends and skipped messages.
    pub fn actor_call_meter(&self, actor: &str) -> ActorCallMeter {
        let (label, actors) = (actor_label(actor), &self.0.actors);
        ActorCallMeter {
            busy: actors.busy.get_or_create_owned(&label),
            timeouts: actors.timeouts.get_or_create_owned(&label),
            down: actors.down.get_or_create_owned(&label),
            retries: actors.retries.get_or_create_owned(&label),
            skipped: actors.skipped.get_or_create_owned(&label),
        }
    }

    /// Returns the histogram of handler time for one message kind.
    pub fn handler_seconds_histogram(&self, actor: &str, message: &'static str) -> Histogram {
        let labels = MessageHandlerLabels { actor: actor.to_owned(), message };
        self.0.actors.handle_seconds.get_or_create_owned(&labels)
    }

    /// Returns the histogram of time spent in the actor's mailbox.
    pub fn mailbox_wait_histogram(&self, actor: &str) -> Histogram {
        self.0.actors.wait_seconds.get_or_create_owned(&actor_label(actor))
    }

    /// Counts a restart.
    pub fn record_restart(&self, actor: &str, reason: &'static str) {
        let labels = RestartLabels { actor: actor.to_owned(), reason };
        self.0.actors.restarts.get_or_create(&labels).inc();
    }

    /// Counts a heartbeat that was not answered.
    pub fn record_missed_heartbeat(&self, actor: &str) {
        self.0.actors.missed_probes.get_or_create(&actor_label(actor)).inc();
    }

    /// Sets whether one of the actor's handlers is stuck.
    pub(crate) fn set_actor_stuck(&self, actor: &str, is_stuck: bool) {
        self.0.actors.stuck.get_or_create(&actor_label(actor)).set(i64::from(is_stuck));
    }

    /// Sets the length and capacity of the actor's mailbox.
    pub fn set_mailbox_len(&self, actor: &str, queued: usize, capacity: usize) {
        let label = actor_label(actor);
        self.0.actors.mailbox_len.get_or_create(&label).set(saturating_gauge_value(queued));
        self.0.actors.mailbox_capacity.get_or_create(&label).set(saturating_gauge_value(capacity));
    }

    /// Sets the gauge of how often the actor has started, and clears its backoff gauge.
    pub fn set_actor_start_count(&self, actor: &str, start_count: u64) {
        let label = actor_label(actor);
        self.0.actors.generation.get_or_create(&label).set(saturating_gauge_value(start_count));
        self.0.actors.backoff_seconds.get_or_create(&label).set(0.0);
    }

    /// Sets the backoff before the actor's next restart.
    pub fn set_backoff(&self, actor: &str, backoff_ms: u64) {
        let backoff_seconds = Duration::from_millis(backoff_ms).as_secs_f64();
        self.0.actors.backoff_seconds.get_or_create(&actor_label(actor)).set(backoff_seconds);
    }

    /// Sets whether the actor is running and whether it is critical.
    pub fn set_actor_status(&self, actor: &str, is_up: bool, is_critical: bool) {
        let label = actor_label(actor);
        self.0.actors.up.get_or_create(&label).set(i64::from(is_up));
        self.0.actors.critical.get_or_create(&label).set(i64::from(is_critical));
    }
}

fn actor_label(actor: &str) -> ActorLabel {
    ActorLabel { actor: actor.to_owned() }
}

/// Counters for calls to one actor: failures, resends and skipped messages.
#[derive(Clone, Debug)]
pub struct ActorCallMeter {
    busy: Counter,
    timeouts: Counter,
    down: Counter,
    /// Messages resent after the actor restarted.
    pub(crate) retries: Counter,
    /// Messages skipped because the call was cancelled or expired.
    pub(crate) skipped: Counter,
}

impl ActorCallMeter {
    /// Counts a failed call by its kind.
    pub(crate) fn record_failure(&self, error: &CallError) {
        match error {
            CallError::Busy { .. } => self.busy.inc(),
            CallError::Timeout { .. } => self.timeouts.inc(),
            CallError::Down { .. } => self.down.inc(),
        };
    }
}
