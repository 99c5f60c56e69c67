//! Metrics that the anomaly detector monitors, with their detection rules and alert texts.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::AnomalyCondition;

/// Urgency of an alert.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = FindingSeverity)]
pub enum AlertSeverity {
    /// Needs attention when convenient.
    Notice,
    /// Needs attention today.
    Warning,
    /// Needs attention now.
    Critical,
}

/// Metric that the anomaly detector monitors.
///
/// Counts are per sampling interval. Metrics that tend to be causes are listed before those that are their effects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = FindingSignal)]
pub enum MonitoredMetric {
    /// 1 if free disk space is below twice the minimum that the node's database requires, or the database rejects
    /// writes.
    DiskFull,
    /// Fraction of the free disk space that would be used up in an hour.
    DiskFilling,
    /// Seconds by which the local clock stepped back, or by which a peer's clock is skewed.
    Clock,
    /// Resident bytes of the node or an engine.
    Memory,
    /// Open files as a fraction of the limit.
    OpenFiles,
    /// Failures of an actor or engine.
    Restarts,
    /// 1 if an actor is not running.
    ActorDown,
    /// 1 if a peer node of the federation is unresponsive.
    #[serde(rename = "member_away")]
    PeerUnresponsive,
    /// 1 if there is evidence that a validator double-signed.
    Equivocation,
    /// Fraction of a peer's sampled answers that failed the check of whether its claimed model generated them; 1 once
    /// the peer is flagged for this.
    #[serde(rename = "foreign_answers")]
    ModelMismatch,
    /// Rejected peer messages.
    RefusedMessages,
    /// 1 if too few validators are reachable for a quorum.
    NoQuorum,
    /// Number of consensus blocks that needed more than one voting round.
    LateRounds,
    /// 1 if a conversation has just been in a loop of tool calls, or an answer in it repeated itself.
    Loop,
    /// Number of requests from one account, monitored for sudden floods.
    Flood,
    /// Number of requests from one account whose client disconnected before receiving any text.
    Abandoned,
    /// Number of sampling intervals since a backend with pending requests last finished one.
    Stall,
    /// Fraction of failed requests to a backend that has worked before.
    BackendFailures,
    /// Generation speed of a backend in tokens per second, from the first token on.
    TokenRate,
    /// Mean time to first token of a backend, in seconds.
    FirstToken,
    /// Fill ratio of an actor's mailbox (message queue), 0 to 1.
    Mailbox,
    /// Queue depth of a backend.
    Queue,
    /// Requests shed because a backend's queue was full.
    Shed,
    /// Mean latency in seconds of an HTTP route that runs no inference.
    Latency,
    /// Prompts and answers that the gates (content checks) rejected.
    Refusals,
    /// Requests that failed with a server error.
    Errors,
    /// Number of prompts from all clients, monitored for a sudden stop of traffic.
    Silence,
    /// Ratio of the tokens that a peer consumed on this node to those that it served for this node.
    TakesMore,
    /// Fraction of this node's inference requests that a peer declined, while that peer was itself using this node
    /// (free riding).
    Declines,
    /// Number of feedback votes on one stored pattern (a remembered text), monitored for bursts.
    FeedbackBurst,
}

pub(crate) struct MetricAlertSpec {
    pub(crate) rule: AnomalyCondition,
    pub(crate) severity: AlertSeverity,
    pub(crate) format_value: fn(f64) -> String,
    /// Name of the web UI page that alerts for this metric link to.
    pub(crate) view: &'static str,
    /// Templates for the texts of this metric's alerts: summary, possible harmless cause and remedy.
    pub(crate) templates: [&'static str; 3],
}

pub(crate) fn format_number(value: f64) -> String {
    if value > 0.05 && value < 2.0 && value != 1.0 {
        format!("{value:.1}")
    } else {
        format!("{value:.0}")
    }
}

fn format_percent(value: f64) -> String {
    format!("{:.0} %", 100.0 * value)
}

fn format_seconds(value: f64) -> String {
    if value < 1.0 { format!("{:.0} ms", 1000.0 * value) } else { format!("{value:.1} s") }
}

fn format_megabytes(value: f64) -> String {
    format!("{:.0} MB", value / 1e6)
}

impl MonitoredMetric {
    /// Condition under which this metric counts as anomalous.
    pub fn anomaly_condition(self) -> AnomalyCondition {
        self.alert_spec().rule
    }

    /// Returns the suggested fix for an alert on this metric, with commands that are ready to paste into a shell.
    /// `subject` is the affected actor, backend, account or peer node id.
    pub(crate) fn remedy(self, subject: &str) -> String {
        let key = subject.strip_prefix("key:");
        let template = match self {
            // Engines are named ACTOR:MODEL. The node's own process is not an actor.
            Self::Memory if !subject.contains(':') => {
                "If usage keeps growing, restart the node before the system runs out of memory."
            }
            Self::Flood if key.is_none() => {
                "bizra usage shows who sends the requests; give that client an API key with a rate limit."
            }
            Self::Stall if subject.starts_with("peer-") => {
                "If no tokens arrive, contact the owner of that member; bizra peers --json shows its backend name."
            }
            _ => self.alert_spec().templates[2],
        };
        let text = template.replace("{key}", key.unwrap_or_default());
        text.replace("{short_id}", &format!("{subject:.8}")).replace("{id}", subject)
    }

    #[rustfmt::skip]
    pub(crate) fn alert_spec(self) -> MetricAlertSpec {
        use AnomalyCondition::{Burst, Fall, Limit, Rise, FailureRatio, Silence};
        use AlertSeverity::{Critical, Notice, Warning};
        let spec = |rule, severity, format_value: fn(f64) -> String, view, templates| MetricAlertSpec { rule, severity, format_value, view, templates };
        match self {
            Self::DiskFull => spec(Limit(1.0, 1), Critical, format_number, "health", [
                "The disk is nearly full or rejects writes, so answers cannot be sealed.",
                "Another program filled the disk temporarily.",
                "Free disk space: bizra models lists the large files. bizra health shows whether the store is writable.",
            ]),
            Self::DiskFilling => spec(Limit(0.1, 30), Warning, format_percent, "health", [
                "Free disk space is shrinking by {value} per hour.",
                "A large file is being copied.",
                "Find the process that is writing; [store] in node.toml limits the node's own log.",
            ]),
            Self::Clock => spec(Limit(30.0, 1), Warning, format_seconds, "machines", [
                "The clock of {subject} is off by {value}, which affects envelope timestamps.",
                "The clock was just corrected.",
                "Turn on time synchronization on both machines: timedatectl set-ntp true",
            ]),
            Self::Memory => spec(Rise { factor: 1.5, floor: 3e8 }, Warning, format_megabytes, "actors", [
                "{subject} uses {value} of memory; the baseline is up to {usual}.",
                "Conversations have become longer.",
                "If usage keeps growing, restart it before the system runs out of memory: bizra actors stop {id}",
            ]),
            Self::OpenFiles => spec(Limit(0.8, 3), Warning, format_percent, "health", [
                "The node uses {value} of its open file limit.",
                "Many clients keep their connections open.",
                "Raise the limit (ulimit -n), or find the client that leaks connections.",
            ]),
            Self::Restarts => spec(Burst(3.0), Warning, format_number, "actors", [
                "{subject} keeps failing: {value} recent failures.",
                "Faults are being injected for a test.",
                "bizra why shows the preceding events, and bizra actors shows the last failure.",
            ]),
            Self::ActorDown => spec(Limit(1.0, 3), Critical, format_number, "actors", [
                "{subject} is down.",
                "The actor is starting.",
                "The actor is restarted automatically; run bizra doctor to find the cause.",
            ]),
            Self::PeerUnresponsive => spec(Limit(1.0, 6), Notice, format_number, "machines", [
                "{subject} is not responding.",
                "The machine is asleep or switched off.",
                "Run bizra doctor --network to find the cause.",
            ]),
            Self::Equivocation => spec(Limit(1.0, 1), Critical, format_number, "machines", [
                "The key of {subject} signed two conflicting votes. This node no longer trusts it.",
                "The validator's disk was cloned, and both copies ran.",
                "bizra federation vote --json shows the evidence; bizra federation vote expel {id} removes the validator.",
            ]),
            Self::ModelMismatch => spec(Limit(0.2, 1), Warning, format_percent, "machines", [
                "Answers from {subject} do not match the model that it claims to run. Each mismatch lowers its reputation.",
                "A model that generates gibberish also fails the spot check.",
                "bizra peers --json shows a signed answer as evidence; contact the peer's owner.",
            ]),
            Self::RefusedMessages => spec(Burst(50.0), Warning, format_number, "machines", [
                "{value} peer messages were rejected recently; the baseline is {usual}.",
                "A removed member has not learned of its removal yet, or node versions differ.",
                "bizra peers shows which peers are losing reputation; block unknown hosts with a firewall.",
            ]),
            Self::NoQuorum => spec(Limit(1.0, 6), Warning, format_number, "machines", [
                "Too few validators are reachable for a quorum, so the federation cannot reach consensus.",
                "Some validators are asleep.",
                "bizra federation vote shows which validators are offline.",
            ]),
            Self::LateRounds => spec(FailureRatio(0.4), Notice, format_percent, "machines", [
                "Blocks often need more than one consensus round.",
                "A validator is offline or has a slow disk.",
                "bizra federation vote shows which validators are lagging.",
            ]),
            Self::Loop => spec(Limit(1.0, 1), Warning, format_number, "requests", [
                "{subject} is stuck.",
                "The task needs the same step or text many times.",
                "Stop it: bizra requests --conversation {id} --stop. To have the node do that, set requests.on_loop, or for an account --on-loop.",
            ]),
            Self::Flood => spec(Rise { factor: 4.0, floor: 30.0 }, Notice, format_number, "usage", [
                "{subject} sent {value} requests in one sampling interval; the baseline is up to {usual}.",
                "A client started a batch job.",
                "Rate-limit the API key: bizra keys change {key} --requests-per-minute 60",
            ]),
            Self::Abandoned => spec(FailureRatio(0.5), Notice, format_percent, "usage", [
                "{subject} cancels {value} of its requests before the response, which wastes inference time.",
                "The client's timeout is too short, or it requests code completions while the user types.",
                "Have the client use a longer timeout or streaming, or rate-limit its API key.",
            ]),
            Self::Stall => spec(Rise { factor: 3.0, floor: 12.0 }, Warning, format_number, "actors", [
                "{subject} has pending requests but has finished none for {value} sampling intervals.",
                "One answer is very long.",
                "If no tokens arrive, restart the backend (bizra actors stop {id}) or its model server.",
            ]),
            Self::BackendFailures => spec(FailureRatio(0.2), Warning, format_percent, "models", [
                "{subject} fails {value} of its requests; the baseline is {usual}.",
                "The backend is being upgraded.",
                "bizra doctor probes each model server and reports problems.",
            ]),
            Self::TokenRate => spec(Fall(1.4), Notice, format_number, "models", [
                "{subject} generates {value} tokens per second; the baseline is {usual} or more.",
                "A larger model is in use, or several requests are running concurrently.",
                "Check for CPU or GPU contention, thermal throttling and swapping.",
            ]),
            Self::FirstToken => spec(Rise { factor: 1.5, floor: 0.1 }, Notice, format_seconds, "models", [
                "The time to first token of {subject} is {value}; the baseline is up to {usual}.",
                "Prompts have become longer, or models are being swapped in and out.",
                "bizra usage shows who sends the prompts; check for CPU or GPU contention.",
            ]),
            Self::Mailbox => spec(Limit(0.8, 3), Warning, format_percent, "actors", [
                "The mailbox of {subject} is {value} full.",
                "A burst of requests arrived.",
                "bizra top shows which actors are waiting on which.",
            ]),
            Self::Queue => spec(Rise { factor: 3.0, floor: 4.0 }, Warning, format_number, "usage", [
                "{value} requests are queued for {subject}; the baseline is up to {usual}.",
                "A client started a batch job.",
                "Give latency-sensitive clients an API key with --priority, or add a machine: bizra invite",
            ]),
            Self::Shed => spec(Burst(10.0), Warning, format_number, "usage", [
                "The queue of {subject} was full, and {value} requests were rejected.",
                "A burst of requests arrived.",
                "bizra usage shows who sends the requests; rate-limit that API key, or add a machine.",
            ]),
            Self::Latency => spec(Rise { factor: 3.0, floor: 0.5 }, Warning, format_seconds, "actors", [
                "The latency of {subject} is {value}; the baseline is up to {usual}.",
                "A backup or another program keeps the disk busy.",
                "bizra top shows where requests wait.",
            ]),
            Self::Refusals => spec(FailureRatio(0.25), Notice, format_percent, "record", [
                "The gates reject {value} of requests; the baseline is {usual}.",
                "The constitution was made stricter.",
                "Each rejection names its gate; compare with bizra constitution show.",
            ]),
            Self::Errors => spec(FailureRatio(0.1), Critical, format_percent, "health", [
                "{value} of requests fail; the baseline is {usual}.",
                "A client keeps requesting a tier that has no backend.",
                "bizra why shows the preceding events.",
            ]),
            Self::Silence => spec(Silence(3.0), Notice, format_number, "health", [
                "Steady traffic of about {usual} prompts per sampling interval has stopped abruptly.",
                "A batch job has finished.",
                "Check that clients can still reach the node: proxy, TLS certificate, API keys.",
            ]),
            Self::TakesMore => spec(Limit(10.0, 3), Notice, format_number, "usage", [
                "{subject} has models of its own but has consumed at least {value} times as many tokens as it served.",
                "No local client requests the peer's models, or the imbalance is intended.",
                "bizra federation pool balance shows the signed totals; bizra keys create member-{short_id} --member {id} --tokens-per-day 100000 sets a budget.",
            ]),
            Self::Declines => spec(FailureRatio(0.7), Notice, format_percent, "usage", [
                "{subject} declines {value} of this node's prompts while sending its own here.",
                "The peer is busy with its own users.",
                "Contact the peer's owner, or set a budget: bizra keys create member-{short_id} --member {id} --tokens-per-day 100000",
            ]),
            Self::FeedbackBurst => spec(Burst(8.0), Notice, format_number, "health", [
                "Pattern {subject} received {value} votes within minutes. Keys are free to create, so one party may have cast them all.",
                "Feedback was imported, or the pattern is good.",
                "Review the pattern before you elevate it: bizra patterns --help",
            ]),
        }
    }
}

impl MetricAlertSpec {
    /// Describes, for humans, the condition under which this monitored metric raises an alert.
    pub(crate) fn describe_rule(&self) -> String {
        let format_value = self.format_value;
        match self.rule {
            AnomalyCondition::Rise { factor, floor } => {
                format!(
                    "above {} and above {factor} times the baseline (90th percentile)",
                    format_value(floor)
                )
            }
            AnomalyCondition::Fall(factor) => {
                format!("below the baseline (10th percentile) by a factor of {factor}")
            }
            AnomalyCondition::FailureRatio(min) => format!(
                "closer to {} or four times the baseline ratio, whichever is higher, than to the baseline, for at least 7 samples",
                format_value(min)
            ),
            AnomalyCondition::Burst(min) => {
                format!("{min} above four times the baseline count, within minutes")
            }
            AnomalyCondition::Limit(limit, samples) => {
                format!("{} or more in {samples} samples", format_value(limit))
            }
            AnomalyCondition::Silence(min) => {
                format!("zero for 6 samples, after an average of {min} or more for 60 samples")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MonitoredMetric::*;

    #[test]
    fn remedy_names_alert_subject() {
        let id = "31041fe4f249bbfdce911b96597e5d43";
        for (metric, subject, part) in [
            (Memory, "edge:qwen3.5:9b", "bizra actors stop edge:qwen3.5:9b"),
            (Memory, "The node", "restart the node"),
            (Stall, "ollama", "(bizra actors stop ollama)"),
            (Stall, "peer-3", "contact the owner"),
            (Flood, "key:alice", "bizra keys change alice --requests-per-minute 60"),
            (Flood, "All callers", "bizra usage"),
            (Equivocation, id, &format!("vote expel {id} ")),
            (TakesMore, id, &format!("create member-31041fe4 --member {id} ")),
            (Declines, id, &format!("create member-31041fe4 --member {id} ")),
        ] {
            let remedy = metric.remedy(subject);
            assert!(remedy.contains(part) && !remedy.contains('{'), "{remedy}");
        }
    }
}
