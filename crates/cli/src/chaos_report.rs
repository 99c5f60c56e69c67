//! Report of a fault injection run, as tables and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Value, json};

use crate::show::format_table;

/// Latencies and failures of one endpoint that was probed throughout a fault injection run.
#[derive(Clone, Debug)]
pub(crate) struct EndpointProbeStats {
    /// Endpoint name.
    pub name: &'static str,
    /// Latency of each request.
    latencies: Vec<Duration>,
    /// Failure counts by reason.
    failures: BTreeMap<String, u64>,
}

impl EndpointProbeStats {
    /// Creates empty latency and failure statistics for the endpoint `name`.
    pub(crate) fn new(name: &'static str) -> Self {
        Self { name, latencies: Vec::new(), failures: BTreeMap::new() }
    }

    /// Records one request with its latency and, if it failed, the reason.
    pub(crate) fn record_request(&mut self, latency: Duration, failure: Option<String>) {
        self.latencies.push(latency);
        if let Some(reason) = failure {
            *self.failures.entry(reason).or_default() += 1;
        }
    }

    fn failure_count(&self) -> u64 {
        self.failures.values().sum()
    }
}

/// Counts of streams that a fault interrupted mid-answer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct InterruptedStreamCounts {
    /// Streams that had already produced text when their backend or the router failed.
    pub interrupted: u64,
    /// Number of interrupted streams that resumed and completed with a signed answer equal to the streamed text.
    pub continued: u64,
}

/// One injected fault and the actor's recovery time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct InjectedFault {
    /// Actor name.
    pub actor: String,
    /// Name of the injected fault, such as `panic`, `kill` or `freeze`.
    pub kind: &'static str,
    /// Time until the actor was running again; `None` if it did not recover.
    pub recovery_time: Option<Duration>,
}

/// Results of a fault injection run.
#[derive(Clone, Debug)]
pub(crate) struct ChaosReport {
    /// Seed for the random choice of actors and fault kinds.
    pub seed: u64,
    /// Duration of the fault injection run.
    pub elapsed: Duration,
    /// Results for each probed endpoint.
    pub probes: Vec<EndpointProbeStats>,
    /// Counts of streamed answers that faults interrupted, and of those that resumed.
    pub streams: InterruptedStreamCounts,
    /// Injected faults.
    pub faults: Vec<InjectedFault>,
    /// Actor restarts counted by the node; `None` if it was unreachable at the end of the run.
    pub restarts: Option<u64>,
}

/// Fault count and recovery times for one actor and fault kind.
struct FaultRecoveryStats<'a> {
    actor: &'a str,
    kind: &'a str,
    faults: usize,
    recovery_times: Vec<Duration>,
}

impl ChaosReport {
    /// Whether no request failed, every actor recovered, and the node was reachable at the end.
    pub(crate) fn passed(&self) -> bool {
        self.restarts.is_some()
            && self.probes.iter().all(|probe| probe.failures.is_empty())
            && self.faults.iter().all(|it| it.recovery_time.is_some())
    }

    fn fault_summaries(&self) -> Vec<FaultRecoveryStats<'_>> {
        let mut by_kind: BTreeMap<(&str, &str), FaultRecoveryStats<'_>> = BTreeMap::new();
        for InjectedFault { actor, kind, recovery_time } in &self.faults {
            let empty = FaultRecoveryStats { actor, kind, faults: 0, recovery_times: Vec::new() };
            let summary = by_kind.entry((actor, kind)).or_insert(empty);
            summary.faults += 1;
            summary.recovery_times.extend(*recovery_time);
        }
        by_kind.into_values().collect()
    }

    /// Returns the report as JSON. Latencies and recovery times are in milliseconds.
    pub(crate) fn to_json(&self) -> Value {
        let probes: Vec<Value> = self
            .probes
            .iter()
            .map(|probe| {
                json!({
                    "endpoint": probe.name,
                    "requests": probe.latencies.len(),
                    "failures": probe.failure_count(),
                    "reasons": probe.failures,
                    "ms": latency_quantiles_json(&probe.latencies),
                })
            })
            .collect();
        let faults: Vec<Value> = self
            .fault_summaries()
            .iter()
            .map(|summary| {
                json!({
                    "actor": summary.actor,
                    "kind": summary.kind,
                    "faults": summary.faults,
                    "recovered": summary.recovery_times.len(),
                    "recovery_ms": latency_quantiles_json(&summary.recovery_times),
                })
            })
            .collect();
        json!({
            "seed": self.seed,
            "seconds": self.elapsed.as_secs_f64(),
            "clean": self.passed(),
            "restarts": self.restarts,
            "probes": probes,
            "streams": { "interrupted": self.streams.interrupted, "continued": self.streams.continued },
            "faults": faults,
        })
    }

    /// Formats the report as two tables, for requests and for faults.
    pub(crate) fn to_text(&self) -> String {
        let header = ["REQUESTS TO", "COUNT", "FAILED", "P50", "P99", "MAX", "REASONS"];
        let mut probes = vec![header.map(str::to_owned).to_vec()];
        for probe in &self.probes {
            let reasons = probe.failures.iter().map(|(reason, count)| format!("{reason} {count}"));
            let mut row = vec![probe.name.to_owned()];
            row.extend([probe.latencies.len().to_string(), probe.failure_count().to_string()]);
            row.extend(format_latency_quantile_cells(&probe.latencies));
            row.push(reasons.collect::<Vec<_>>().join(", "));
            probes.push(row);
        }
        let header = ["ACTOR", "KIND", "FAULTS", "RECOVERED", "P50", "P99", "MAX"];
        let mut faults = vec![header.map(str::to_owned).to_vec()];
        for summary in self.fault_summaries() {
            let mut row = vec![summary.actor.to_owned(), summary.kind.to_owned()];
            row.extend([summary.faults.to_string(), summary.recovery_times.len().to_string()]);
            row.extend(format_latency_quantile_cells(&summary.recovery_times));
            faults.push(row);
        }
        let mut text = format!("{}\n{}\n", format_table(&probes), format_table(&faults));
        let InterruptedStreamCounts { interrupted, continued } = self.streams;
        let _ = writeln!(
            text,
            "{interrupted} streams interrupted in mid-answer, {continued} continued"
        );
        let restarts = match self.restarts {
            Some(restarts) => format!("{restarts} restarts counted"),
            None => "restarts unknown (node unreachable)".to_owned(),
        };
        let _ = writeln!(
            text,
            "{} faults injected, {restarts}, in {:.1} s (seed {})",
            self.faults.len(),
            self.elapsed.as_secs_f64(),
            self.seed
        );
        text
    }
}

/// Returns the nearest-rank percentile of `sorted`.
fn percentile(sorted: &[Duration], percent: usize) -> Option<Duration> {
    let rank = (sorted.len() * percent).div_ceil(100);
    sorted.get(rank.saturating_sub(1)).copied()
}

/// Returns the median, 99th percentile and maximum.
fn p50_p99_max(latencies: &[Duration]) -> [Option<Duration>; 3] {
    let mut sorted = latencies.to_vec();
    sorted.sort_unstable();
    [50, 99, 100].map(|percent| percentile(&sorted, percent))
}

fn latency_quantiles_json(times: &[Duration]) -> Value {
    // To the microsecond: further digits are noise.
    let to_ms = |time: Duration| time.as_micros() as f64 / 1000.0;
    let [p50, p99, max] = p50_p99_max(times).map(|time| time.map(to_ms));
    json!({ "p50": p50, "p99": p99, "max": max })
}

fn format_latency_quantile_cells(latencies: &[Duration]) -> [String; 3] {
    let format_ms = |time: Duration| format!("{:.1}ms", time.as_secs_f64() * 1000.0);
    p50_p99_max(latencies).map(|time| time.map(format_ms).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn report(failure: Option<&str>, recovery_time: Option<Duration>) -> ChaosReport {
        let mut probe = EndpointProbeStats::new("health");
        probe.record_request(ms(3), None);
        probe.record_request(ms(1), failure.map(str::to_owned));
        let fault = |recovery_time| InjectedFault {
            actor: "identity".to_owned(),
            kind: "kill",
            recovery_time,
        };
        ChaosReport {
            seed: 7,
            elapsed: ms(1500),
            probes: vec![probe],
            streams: InterruptedStreamCounts { interrupted: 3, continued: 2 },
            faults: vec![fault(recovery_time), fault(Some(ms(4)))],
            restarts: Some(2),
        }
    }

    #[test]
    fn percentiles_use_the_nearest_rank() {
        let times: Vec<Duration> = (1..=200).map(ms).collect();
        assert_eq!(p50_p99_max(&times), [Some(ms(100)), Some(ms(198)), Some(ms(200))]);
        assert_eq!(p50_p99_max(&[ms(5)]), [Some(ms(5)); 3]);
        assert_eq!(p50_p99_max(&[]), [None; 3]);
    }

    #[test]
    fn report_passes_only_if_no_request_failed_and_all_actors_recovered() {
        assert!(report(None, Some(ms(2))).passed());
        assert!(!report(Some("DOWN"), Some(ms(2))).passed());
        assert!(!report(None, None).passed());
        let node_down = ChaosReport { restarts: None, ..report(None, Some(ms(2))) };
        assert!(!node_down.passed());
        assert!(node_down.to_text().contains("injected, restarts unknown (node unreachable), in"));
        assert_eq!(node_down.to_json()["restarts"], Value::Null);
    }

    #[test]
    fn text_report_lists_probes_faults_and_totals() {
        let expected = "\
REQUESTS TO  COUNT  FAILED  P50    P99    MAX    REASONS
health       2      1       1.0ms  3.0ms  3.0ms  DOWN 1

ACTOR     KIND  FAULTS  RECOVERED  P50    P99    MAX
identity  kill  2       1          4.0ms  4.0ms  4.0ms

3 streams interrupted in mid-answer, 2 continued
2 faults injected, 2 restarts counted, in 1.5 s (seed 7)
";
        assert_eq!(report(Some("DOWN"), None).to_text(), expected);
    }

    #[test]
    fn json_report_lists_probes_and_faults() {
        let json = report(Some("DOWN"), None).to_json();
        assert_eq!(json["clean"], false);
        assert_eq!(json["probes"][0]["reasons"], json!({ "DOWN": 1 }));
        assert_eq!(json["faults"][0]["recovery_ms"]["max"], 4.0);
        assert_eq!(
            (&json["faults"][0]["faults"], &json["faults"][0]["recovered"]),
            (&json!(2), &json!(1))
        );
    }
}
