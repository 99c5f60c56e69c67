//! Timeline of recent failures, including those too minor for an alert.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::{AnomalyAlert, MetricSample, MonitoredMetric, append_note};

const FAILURES_MAX: usize = 512;
/// Maximum gap, in sampling intervals, between failures that count as one incident.
const GAP_TICKS: u64 = 6;

/// A failure or alert in the timeline of an incident, as shown by `bizra why`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct IncidentTimelineEntry {
    /// Time of the first occurrence, in Unix milliseconds.
    pub at_ms: u64,
    /// Metric in which the failure was observed.
    pub signal: MonitoredMetric,
    /// Description of the symptom.
    pub summary: String,
}

#[derive(Debug)]
struct FailureRecord {
    first_ms: u64,
    last_ms: u64,
    /// Metric reading from the failure's first occurrence, with its value summed over all occurrences.
    reading: MetricSample,
}

/// Recent failures, ordered by last occurrence.
#[derive(Debug, Default)]
pub(crate) struct FailureTimeline(VecDeque<FailureRecord>);

/// Returns a sentence that describes the failure indicated by a metric sample; `None` if it indicates none.
fn describe_failure(
    MetricSample { signal, subject, name, value, note, .. }: &MetricSample,
) -> Option<String> {
    let subject = name.as_ref().unwrap_or(subject);
    let times = || if *value == 1.0 { "once".to_owned() } else { format!("{value} times") };
    let sentence = match signal {
        _ if *value < 1.0 => return None,
        MonitoredMetric::Restarts => format!("{subject} failed {}.", times()),
        MonitoredMetric::ActorDown => format!("{subject} was down."),
        MonitoredMetric::BackendFailures => format!("Requests to {subject} failed {}.", times()),
        MonitoredMetric::Mailbox => format!("The mailbox of {subject} was full."),
        MonitoredMetric::Shed => format!("The queue of {subject} rejected a request {}.", times()),
        MonitoredMetric::Errors => format!("Clients received an error {}.", times()),
        _ => return None,
    };
    Some(append_note(sentence, note.as_deref()))
}

impl FailureTimeline {
    pub(crate) fn record_if_failure(
        &mut self,
        now_ms: u64,
        interval_ms: u64,
        reading: &MetricSample,
    ) {
        if describe_failure(reading).is_none() {
            return;
        }
        let is_same_failure = |it: &FailureRecord| {
            (it.reading.signal, &it.reading.subject) == (reading.signal, &reading.subject)
                && now_ms.abs_diff(it.last_ms) <= GAP_TICKS * interval_ms
        };
        let (first_ms, reading) =
            match self.0.iter().rposition(is_same_failure).and_then(|at| self.0.remove(at)) {
                Some(previous) => (
                    previous.first_ms,
                    MetricSample {
                        value: previous.reading.value + reading.value,
                        ..previous.reading
                    },
                ),
                None => (now_ms, reading.clone()),
            };
        if self.0.len() == FAILURES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(FailureRecord { first_ms, last_ms: now_ms, reading });
    }

    /// Returns the timeline of the most recent incident: failures that occurred close together, and the alerts open
    /// then.
    pub(crate) fn last_incident(
        &self,
        alerts: &[AnomalyAlert],
        tick_interval_ms: u64,
    ) -> Vec<IncidentTimelineEntry> {
        let Some(end_ms) = self.0.back().map(|last| last.last_ms) else { return Vec::new() };
        let (mut start_ms, mut entries) = (end_ms, Vec::new());
        for FailureRecord { first_ms, last_ms, reading } in self.0.iter().rev() {
            if last_ms + GAP_TICKS * tick_interval_ms < start_ms {
                break;
            }
            start_ms = start_ms.min(*first_ms);
            entries.extend(describe_failure(reading).map(|summary| IncidentTimelineEntry {
                at_ms: *first_ms,
                signal: reading.signal,
                summary,
            }));
        }
        let listed_metrics: Vec<_> = entries.iter().map(|it| it.signal).collect();
        let open = alerts.iter().filter(|it| {
            it.since_ms <= end_ms && it.resolved_ms.is_none_or(|at_ms| at_ms >= start_ms)
        });
        let open = open.filter(|it| {
            it.signal < MonitoredMetric::Errors && !listed_metrics.contains(&it.signal)
        });
        entries.extend(open.map(|it| IncidentTimelineEntry {
            at_ms: it.since_ms,
            signal: it.signal,
            summary: it.summary.clone(),
        }));
        // Sort by signal first: a cause may be detected later than its effect.
        entries.sort_by_key(|it| (it.signal, it.at_ms));
        entries
    }
}
