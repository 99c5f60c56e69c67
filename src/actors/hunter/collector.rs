//! Collects the anomaly detector's samples from metrics, rare events and the state of other actors. Sources that do not
//! respond are skipped.

use std::collections::BTreeMap;
use std::mem::{replace, take};
use std::time::Duration;

use bizra_domain::gossip::roster::public_key_from_peer_id;
use bizra_domain::gossip::{P2pNetworkSnapshot, Peer, PeerUnavailableReason};
use bizra_domain::ledger::member_account_name;
use bizra_hunter::{MetricSample, MonitoredMetric};
use bizra_os::{clock, process};
use futures_util::FutureExt as _;
use tokio::task::unconstrained;
use tokio::time::Instant;

use crate::actor::run_blocking;
use crate::actors::hunter::TOPICS;
use crate::actors::hunter::scrape::{ScrapedMetricValues, label_value};
use crate::messages::addr::{Addr, Deadline};
use crate::messages::consensus::{ChainStatus, ConsensusMsg};
use crate::messages::event::{
    ActorLifecycleChange, ConsensusEvent, Event, EventBus, EventOrLag, LAG_MAX, PatternEvent,
    Subscription,
};
use crate::messages::gossip::GossipMsg;
use crate::messages::ledger::{LedgerMsg, MemberBalance};
use crate::messages::request_records::RequestRecordsMsg;
use crate::messages::supervisor::{ActorInfo, ActorState, SupervisorMsg};
use crate::metrics::Metrics;

const SOURCE_TIMEOUT: Duration = Duration::from_secs(1);
/// Minimum number of tokens that a member is assumed to have served, when checking whether it uses far more inference
/// than it provides. Avoids alerts on small totals.
const CONTRIBUTED_TOKENS_MIN: u64 = 100_000;
/// Time for which a conversation counts as stuck after a turn that was, in milliseconds. A slow model needs that for the next.
const STUCK_FOR_MS: i64 = 60_000;
/// Outcome labels of backend attempts that count as failures.
const FAILURE_OUTCOMES: [&str; 4] = ["unavailable", "timeout", "failed", "open"];
/// Outcome labels of backend attempts that count as a member declining a request.
const DECLINE_OUTCOMES: [&str; 3] = ["busy", "unavailable", "open"];

/// Data sources for anomaly detection.
#[derive(Clone, Debug)]
pub struct AnomalyDataSources {
    /// Request, backend, per-client usage and disk metrics.
    pub metrics: Metrics,
    /// Event bus for actor failures, decided consensus blocks and pattern feedback.
    pub events: EventBus,
    /// Address of the supervisor, which is polled for the status of actors and engines.
    pub supervisor: Addr<SupervisorMsg>,
    /// Status of federation members.
    pub gossip: Addr<GossipMsg>,
    /// Consensus actor, queried for the status of the validators.
    pub consensus: Addr<ConsensusMsg>,
    /// Address of the usage ledger actor, which reports the tokens that each member contributed and consumed.
    pub ledger: Addr<LedgerMsg>,
    /// Source of the conversations that are stuck.
    pub requests: Addr<RequestRecordsMsg>,
}

/// Samples the node's metrics for anomaly detection, keeping the previous sample to compute deltas.
pub(super) struct MetricCollector {
    sources: AnomalyDataSources,
    subscriptions: [Subscription; TOPICS.len()],
    pub(super) missed_events: u64,
    samples: ScrapedMetricValues,
    network: Option<P2pNetworkSnapshot>,
    sampled_at: (Instant, i64),
    /// For each backend, the number of consecutive sampling intervals in which it had requests but completed none.
    stalled_samples: BTreeMap<String, f64>,
}

async fn scrape_metrics(metrics: Metrics) -> ScrapedMetricValues {
    run_blocking(move || ScrapedMetricValues::parse(&metrics.encode().unwrap_or_default())).await
}

fn format_name_with_node_id(name: &str, node_id: &str) -> Option<String> {
    Some(format!("{name} ({node_id:.8})"))
}

fn ledger_account_name(peer: &Peer) -> Option<String> {
    Some(member_account_name(public_key_from_peer_id(peer.peer_id.as_ref()?)?.node_id()))
}

impl MetricCollector {
    pub(super) async fn new(sources: AnomalyDataSources) -> Self {
        Self {
            subscriptions: TOPICS.map(|it| sources.events.subscribe(it)),
            missed_events: 0,
            samples: scrape_metrics(sources.metrics.clone()).await,
            network: None,
            sampled_at: (Instant::now(), clock::now_ms()),
            stalled_samples: BTreeMap::new(),
            sources,
        }
    }

    pub(super) async fn collect(&mut self) -> Vec<MetricSample> {
        let (sources, deadline) = (&self.sources, Deadline::after(SOURCE_TIMEOUT));
        let (samples, tree, network, chain, balances, stuck) = tokio::join!(
            scrape_metrics(sources.metrics.clone()),
            sources.supervisor.tree(deadline),
            sources.gossip.view(deadline),
            sources.consensus.status(deadline),
            sources.ledger.balances(deadline),
            sources.requests.stuck_conversations(deadline, self.sampled_at.1 - STUCK_FOR_MS),
        );
        let (readings, previous) = (self.drain_events(), replace(&mut self.samples, samples));
        let (previous_at, previous_ms) =
            replace(&mut self.sampled_at, (Instant::now(), clock::now_ms()));
        let mut builder =
            MetricReadingsBuilder { current: &self.samples, previous: &previous, readings };
        builder.add_machine_readings(
            previous_at.elapsed().as_secs_f64(),
            (self.sampled_at.1 - previous_ms) as f64 / 1000.0,
        );
        builder.add_request_readings();
        for it in stuck.unwrap_or_default() {
            let reading = builder.add_reading(MonitoredMetric::Loop, &it.id, true);
            reading.name = Some(format!("Conversation {} of {}", it.id, it.account));
            reading.note = it.repetition;
        }
        builder.add_backend_readings(&mut self.stalled_samples);
        builder.add_actor_readings(&tree.unwrap_or_default());
        chain.iter().flatten().for_each(|chain| builder.add_consensus_health_readings(chain));
        if let Ok(network) = network {
            let balances = balances.ok().and_then(Result::ok).unwrap_or_default();
            builder.add_member_readings(
                &network,
                self.network.as_ref().unwrap_or(&network),
                &balances,
            );
            self.network = Some(network);
        }
        // Members choose their own names, so only the node id identifies a series.
        for peer in self.network.iter().flat_map(|it| &it.peers) {
            let aliases =
                [ledger_account_name(peer), peer.backend.clone(), Some(peer.node_id.clone())];
            let peer_readings = builder
                .readings
                .iter_mut()
                .filter(|it| aliases.iter().flatten().any(|alias| *alias == it.subject));
            for reading in peer_readings {
                reading.subject.clone_from(&peer.node_id);
                reading.name = format_name_with_node_id(&peer.name, &peer.node_id);
            }
        }
        builder.readings
    }

    /// Drains pending events into one anomaly detector sample per time series.
    fn drain_events(&mut self) -> Vec<MetricSample> {
        let mut sums = BTreeMap::<_, MetricSample>::new();
        for subscription in &mut self.subscriptions {
            for item in std::iter::from_fn(|| unconstrained(subscription.next()).now_or_never()?)
                .take(LAG_MAX + 1)
            {
                let reading = match item {
                    EventOrLag::Event(published) => sample_from_event(published.event),
                    EventOrLag::Missed(count) => {
                        self.missed_events += count;
                        None
                    }
                };
                let Some(reading) = reading else { continue };
                let add = |sum: &mut MetricSample| {
                    sum.value += reading.value;
                    sum.total += f64::from(reading.signal == MonitoredMetric::LateRounds);
                };
                sums.entry((reading.signal, reading.subject.clone()))
                    .and_modify(add)
                    .or_insert(reading);
            }
        }
        sums.into_values().collect()
    }
}

fn sample_from_event(event: Event) -> Option<MetricSample> {
    Some(match event {
        Event::Actor(it) if it.change == ActorLifecycleChange::Failed => MetricSample {
            note: it.reason,
            ..MetricSample::new(MonitoredMetric::Restarts, it.actor.as_str(), 1.0)
        },
        Event::Consensus(ConsensusEvent::Block { round, .. }) => {
            MetricSample::new(MonitoredMetric::LateRounds, "", (round > 0).into())
        }
        Event::Pattern(PatternEvent::Feedback { id, positive: true, .. }) => {
            MetricSample::new(MonitoredMetric::FeedbackBurst, id, 1.0)
        }
        _ => return None,
    })
}

struct MetricReadingsBuilder<'a> {
    current: &'a ScrapedMetricValues,
    previous: &'a ScrapedMetricValues,
    readings: Vec<MetricSample>,
}

fn value_or_zero(sums: &BTreeMap<&str, f64>, key: &str) -> f64 {
    sums.get(key).copied().unwrap_or_default()
}

impl<'a> MetricReadingsBuilder<'a> {
    fn add_reading(
        &mut self,
        signal: MonitoredMetric,
        subject: &str,
        value: impl Into<f64>,
    ) -> &mut MetricSample {
        let index = self.readings.len();
        self.readings.push(MetricSample::new(signal, subject, value.into()));
        &mut self.readings[index]
    }

    /// Returns a counter's increase, grouped by the label `group_by_label` and limited to `outcomes` unless that is
    /// empty.
    fn counter_increase(
        &self,
        name: &str,
        group_by_label: &str,
        outcomes: &[&str],
    ) -> BTreeMap<&'a str, f64> {
        self.current.increase_since(self.previous, name, group_by_label, |it| {
            outcomes.is_empty() || outcomes.contains(&label_value(it, "outcome"))
        })
    }

    /// Adds anomaly detector samples with the mean of a histogram's new observations, grouped by the label
    /// `group_label`.
    fn add_histogram_means(
        &mut self,
        signal: MonitoredMetric,
        metric_name: &str,
        group_label: &str,
        label_filter: impl Fn(&str) -> bool,
    ) {
        let [sums, counts] = ["sum", "count"].map(|part| {
            self.current.increase_since(
                self.previous,
                &format!("{metric_name}_{part}"),
                group_label,
                &label_filter,
            )
        });
        for (subject, count) in counts.into_iter().filter(|(_, count)| *count > 0.0) {
            self.add_reading(signal, subject, value_or_zero(&sums, subject) / count);
        }
    }

    /// Adds clock, disk, file and memory readings. `monotonic_seconds` is the elapsed monotonic time, `wall_seconds`
    /// the elapsed wall-clock time.
    fn add_machine_readings(&mut self, monotonic_seconds: f64, wall_seconds: f64) {
        // Only backward jumps count: the wall clock jumps forward whenever a laptop wakes.
        self.add_reading(
            MonitoredMetric::Clock,
            "this machine",
            (monotonic_seconds - wall_seconds).max(0.0),
        );
        let value = |name| self.current.value(name);
        let (files, memory) = (
            value("process_open_fds").zip(value("process_max_fds")),
            value("process_resident_memory_bytes"),
        );
        let (is_read_only, is_pulling) =
            (value("store_writable") == Some(0.0), value("model_pulls_open") > Some(0.0));
        if let Some((free, free_min)) = value("store_free_bytes").zip(value("store_free_min_bytes"))
        {
            self.add_reading(
                MonitoredMetric::DiskFull,
                "",
                is_read_only || free < 2.0 * free_min,
            )
            .note = Some(format!("{:.0} MB are free", free / 1e6));
            let consumed_bytes = self
                .previous
                .value("store_free_bytes")
                .filter(|_| !is_pulling)
                .map_or(0.0, |previous| previous - free);
            self.add_reading(
                MonitoredMetric::DiskFilling,
                "",
                consumed_bytes.max(0.0) / free.max(1.0) * 3600.0 / monotonic_seconds,
            );
        }
        self.readings.extend(
            files.map(|(open, max)| MetricSample::new(MonitoredMetric::OpenFiles, "", open / max)),
        );
        self.readings.extend(
            memory.map(|bytes| MetricSample::new(MonitoredMetric::Memory, "The node", bytes)),
        );
    }

    fn add_request_readings(&mut self) {
        // Only POST: constant polling by pages and probes would mask errors in the other requests.
        let statuses =
            self.current.increase_since(self.previous, "http_requests_total", "status", |it| {
                label_value(it, "method") == "POST"
            });
        let errors: BTreeMap<_, _> = statuses
            .iter()
            .filter(|(status, count)| status.starts_with('5') && **count > 0.0)
            .collect();
        let reading =
            self.add_reading(MonitoredMetric::Errors, "", errors.values().copied().sum::<f64>());
        reading.total = statuses.values().sum();
        reading.note = Some(
            errors.keys().map(|status| format!("HTTP {status}")).collect::<Vec<_>>().join(", "),
        );
        let is_fast_route = |it: &str| {
            label_value(it, "method") == "GET"
                || label_value(it, "route").starts_with("/api/v1/pci/")
        };
        self.add_histogram_means(
            MonitoredMetric::Latency,
            "http_request_seconds",
            "route",
            is_fast_route,
        );

        let prompts = self.counter_increase("inference_requests_total", "outcome", &[]);
        self.add_reading(MonitoredMetric::Silence, "", prompts.values().sum::<f64>());
        self.add_reading(MonitoredMetric::Refusals, "", value_or_zero(&prompts, "refused")).total =
            prompts.values().sum();
        let abandoned = self.counter_increase("ledger_requests_total", "account", &["abandoned"]);
        let mut requests = self.counter_increase("ledger_requests_total", "account", &[]);
        requests.retain(|_, count| *count > 0.0);
        // Also track the total: a new key has no baseline yet, and many keys could each stay below their own baseline.
        if let Some((busiest, _)) = requests.iter().max_by(|a, b| a.1.total_cmp(b.1)) {
            self.add_reading(
                MonitoredMetric::Flood,
                "All callers",
                requests.values().sum::<f64>(),
            )
            .note = Some(format!("{busiest} sent the most requests"));
        }
        for (account, count) in requests {
            self.add_reading(MonitoredMetric::Flood, account, count);
            self.add_reading(
                MonitoredMetric::Abandoned,
                account,
                value_or_zero(&abandoned, account),
            )
            .total = count;
        }
    }

    fn add_backend_readings(&mut self, stalled_poll_counts: &mut BTreeMap<String, f64>) {
        self.add_histogram_means(
            MonitoredMetric::FirstToken,
            "inference_time_to_first_token_seconds",
            "backend",
            |_| true,
        );
        // Not tokens per total time, which drops with every long prompt or short answer.
        self.add_histogram_means(
            MonitoredMetric::TokenRate,
            "inference_time_per_output_token_seconds",
            "backend",
            |_| true,
        );
        for reading in self.readings.iter_mut().filter(|it| it.signal == MonitoredMetric::TokenRate)
        {
            reading.value = reading.value.max(1e-6).recip();
        }
        let [answered, failed] = [&["ok"][..], &FAILURE_OUTCOMES]
            .map(|it| self.counter_increase("inference_attempts_total", "backend", it));
        let shed = self.counter_increase("inference_shed_total", "backend", &[]);
        let [running, queued, tokens] =
            ["inference_running", "inference_queued", "inference_tokens_total"]
                .map(|it| self.current.sums_by_label(it, "backend"));
        let mut stalled = take(stalled_poll_counts);
        for (backend, running) in running {
            self.add_reading(MonitoredMetric::Shed, backend, value_or_zero(&shed, backend));
            // Skip backends that never worked: most machines have no Ollama, which is not a failure.
            if tokens.contains_key(backend) {
                self.add_reading(
                    MonitoredMetric::BackendFailures,
                    backend,
                    value_or_zero(&failed, backend),
                )
                .total = value_or_zero(&failed, backend) + value_or_zero(&answered, backend);
            }
            if running + value_or_zero(&answered, backend) > 0.0 {
                let stall_count = if value_or_zero(&answered, backend) > 0.0 {
                    0.0
                } else {
                    stalled.remove(backend).unwrap_or_default() + 1.0
                };
                stalled_poll_counts.insert(backend.to_owned(), stall_count);
                self.add_reading(MonitoredMetric::Stall, backend, stall_count);
                self.add_reading(MonitoredMetric::Queue, backend, value_or_zero(&queued, backend));
            }
        }
    }

    fn add_actor_readings(&mut self, actors: &[ActorInfo]) {
        for actor in actors {
            let name = actor.name.as_str();
            self.add_reading(
                MonitoredMetric::ActorDown,
                name,
                actor.state != ActorState::Running,
            )
            .note = actor.failures.first().map(|it| it.text.clone());
            self.add_reading(
                MonitoredMetric::Mailbox,
                name,
                actor.mailbox_len as f64 / actor.mailbox_capacity.max(1) as f64,
            );
            for engine in &actor.processes {
                let bytes = engine.pid.and_then(process::resident_bytes_of);
                self.readings.extend(bytes.map(|it| {
                    MetricSample::new(MonitoredMetric::Memory, engine.name.as_str(), it as f64)
                }));
            }
            self.add_actor_readings(&actor.children);
        }
    }

    fn add_consensus_health_readings(&mut self, chain: &ChainStatus) {
        let online_count = chain.validators.iter().filter(|it| it.height.is_some()).count();
        self.add_reading(
            MonitoredMetric::NoQuorum,
            "",
            chain.is_federated() && online_count < chain.quorum,
        );
        for it in &chain.validators {
            self.add_reading(MonitoredMetric::Equivocation, &it.node_id, it.evidence.is_some())
                .name = format_name_with_node_id(&it.name, &it.node_id);
        }
    }

    fn add_member_readings(
        &mut self,
        current: &P2pNetworkSnapshot,
        previous: &P2pNetworkSnapshot,
        balances: &[MemberBalance],
    ) {
        self.add_reading(
            MonitoredMetric::RefusedMessages,
            "",
            current.rejected_messages.saturating_sub(previous.rejected_messages) as f64,
        );
        let [attempts, declined] = [&[][..], &DECLINE_OUTCOMES]
            .map(|it| self.counter_increase("inference_attempts_total", "backend", it));
        let requests = self.counter_increase("ledger_requests_total", "account", &[]);
        for peer in &current.peers {
            let id = &peer.node_id;
            self.add_reading(MonitoredMetric::PeerUnresponsive, id, peer.state != "alive")
                .note
                .clone_from(&peer.note);
            self.add_reading(
                MonitoredMetric::Clock,
                id,
                peer.clock_ahead_ms.unwrap_or_default().unsigned_abs() as f64 / 1000.0,
            );
            // Honest members occasionally have one or two mismatches.
            let mismatch_ratio = if peer.mismatched_answers >= 3 {
                peer.mismatched_answers as f64 / peer.checked_answers as f64
            } else {
                0.0
            };
            let is_flagged = mismatch_ratio > 0.0
                && peer.unavailable_reason == Some(PeerUnavailableReason::Distrusted);
            let note = format!(
                "{} of {} spot-checked answers",
                peer.mismatched_answers, peer.checked_answers
            );
            self.add_reading(
                MonitoredMetric::ModelMismatch,
                id,
                if is_flagged { 1.0 } else { mismatch_ratio },
            )
            .note = Some(note);
            if let Some(backend) = peer.backend.as_ref().filter(|_| {
                ledger_account_name(peer).is_some_and(|it| value_or_zero(&requests, &it) > 0.0)
            }) {
                self.add_reading(
                    MonitoredMetric::Declines,
                    id,
                    value_or_zero(&declined, backend),
                )
                .total = value_or_zero(&attempts, backend);
            }
            // Members without models are expected to only consume.
            if let Some(it) =
                balances.iter().find(|it| it.node_id == peer.node_id && !peer.models.is_empty())
            {
                let consumed = it.tokens_served_to_member + it.unsigned;
                self.add_reading(
                    MonitoredMetric::TakesMore,
                    id,
                    consumed as f64 / it.tokens_served_by_member.max(CONTRIBUTED_TOKENS_MIN) as f64,
                )
                .note = Some(format!("{consumed} taken, {} given", it.tokens_served_by_member));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bizra_hunter::Hunter;

    use super::*;

    #[test]
    fn flood_alert_names_new_key_without_baseline() {
        let samples = |tick: u64| {
            let line = |account, count| {
                format!("bizra_ledger_requests_total{{account=\"{account}\"}} {count}\n")
            };
            ScrapedMetricValues::parse(
                &(line("ann", 3 * tick) + &line("new", 500 * tick.saturating_sub(50))),
            )
        };
        let mut hunter = Hunter::new(1, Vec::new());
        for tick in 1..60 {
            let (current, previous) = (&samples(tick), &samples(tick - 1));
            let mut builder = MetricReadingsBuilder { current, previous, readings: Vec::new() };
            builder.add_request_readings();
            hunter.tick(tick, builder.readings);
        }
        let [alert] = hunter.open_and_past_alerts() else {
            panic!("{:?}", hunter.open_and_past_alerts())
        };
        assert!(alert.summary.ends_with("(new sent the most requests)"), "{alert:?}");
    }
}
