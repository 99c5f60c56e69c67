//! Anomaly detection on the metrics of a node and its clients.
//!
//! A [`Hunter`] takes [`MetricSample`]s on each tick and maintains alerts ([`AnomalyAlert`]s). It has no clock and takes
//! no action, so the same readings always give the same alerts.
//!
//! # Example
//!
//! An alert opens once an actor has been down for three ticks.
//!
//! ```
//! use bizra_hunter::{Hunter, MetricSample, MonitoredMetric};
//!
//! let mut hunter = Hunter::new(10_000, Vec::new());
//! let samples = || vec![MetricSample::new(MonitoredMetric::ActorDown, "store", 1.0)];
//! assert!(hunter.tick(0, samples()).is_empty());
//! assert!(hunter.tick(10_000, samples()).is_empty());
//!
//! let alerts = hunter.tick(20_000, samples());
//! assert_eq!(alerts[0].summary, "store is down.");
//! ```

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

mod detector;
mod metric;
mod timeline;

use std::collections::{BTreeMap, VecDeque};

pub use detector::{AnomalyCondition, CusumAnomalyDetector};
pub use metric::{AlertSeverity, MonitoredMetric};
use serde::{Deserialize, Serialize};
pub use timeline::IncidentTimelineEntry;
use utoipa::ToSchema;

/// Maximum number of time series per metric (one per backend, API key and so on). Applying the limit per metric keeps
/// one metric with many series from displacing the others.
const SERIES_MAX: usize = 5000;
/// Maximum number of open alerts per metric; more would add no information.
const OPEN_ALERTS_MAX: usize = 8;
/// Maximum number of retained alerts. Eviction order: resolved before open, then unsilenced before silenced, then
/// oldest.
const ALERTS_MAX: usize = 256;
/// Number of recent readings attached to an alert.
const EVIDENCE_MAX: usize = 16;
/// Number of sampling intervals without a reading after which the alarm of a metric's time series is cleared.
const STALE_TICKS: u64 = 30;
/// Number of sampling intervals without a reading after which a time series is dropped.
const EVICT_TICKS: u64 = 20_000;
/// Number of sampling intervals after an alert is resolved during which a recurrence reopens it without a notification.
const COOL_DOWN_TICKS: u64 = 60;
/// Alerts that start within this many sampling intervals of each other share a group id.
const GROUP_TICKS: u64 = 12;

/// One reading of a monitored metric for one subject, such as a backend's queue depth.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricSample {
    /// Metric that was measured.
    pub signal: MonitoredMetric,
    /// The actor, backend, account or member that was measured; empty for the whole node.
    pub subject: String,
    /// Display name of the measured actor, backend, account or member, if it differs from `subject`. A rename does not
    /// start a new series.
    pub name: Option<String>,
    /// Measured value, in the metric's unit.
    pub value: f64,
    /// Denominator if the metric is a ratio, such as all requests for a failure rate; otherwise 1.
    pub total: f64,
    /// Detail from the source, such as an actor's failure reason.
    pub note: Option<String>,
}

impl MetricSample {
    /// Creates a reading of a metric that is not a ratio. `subject` names what was measured, such as a backend.
    pub fn new(signal: MonitoredMetric, subject: impl Into<String>, value: f64) -> Self {
        Self { signal, subject: subject.into(), name: None, value, total: 1.0, note: None }
    }
}

/// An alert about an anomaly in a monitored metric.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = Finding)]
pub struct AnomalyAlert {
    /// Alert id.
    pub id: u32,
    /// Group id shared by alerts that started at about the same time; equals the id of the first of them.
    pub group: u32,
    /// Metric in which the anomaly was detected.
    pub signal: MonitoredMetric,
    /// Actor, backend, account or peer id that the alert is about; empty for the whole node.
    pub subject: String,
    /// Urgency of the alert.
    pub severity: AlertSeverity,
    /// Description of the anomaly when it was detected.
    pub summary: String,
    /// A possible harmless cause of the anomaly.
    // Alerts are stored, and older rows have the former name.
    #[serde(alias = "innocent")]
    pub benign_cause: String,
    /// Suggested remedy.
    pub remedy: String,
    /// Path of the dashboard view with details.
    pub link: String,
    /// Description of the rule that fired.
    pub rule: String,
    /// The readings that led to the alert, oldest first.
    pub evidence: Vec<AlertEvidenceSample>,
    /// Detection time, in Unix milliseconds.
    pub since_ms: u64,
    /// Time at which the anomaly ended or became the baseline, in Unix milliseconds; null while it lasts.
    #[schema(required)]
    pub resolved_ms: Option<u64>,
    /// Whether the alert has stayed resolved for ten minutes. Until then, a recurrence of the anomaly reopens this
    /// alert.
    pub is_closed: bool,
    /// Reason and expiry of the muting of this alert's notifications; null unless the alert is silenced.
    #[schema(required)]
    pub silenced: Option<AlertSilence>,
}

/// A timestamped metric reading, attached to an alert as evidence.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[schema(as = EvidencePoint)]
pub struct AlertEvidenceSample {
    /// Time of the reading, in Unix milliseconds.
    pub at_ms: u64,
    /// Measured value in the metric's unit: seconds, bytes, a count, or a ratio from 0 to 1.
    pub value: f32,
}

/// Muting of an acknowledged alert's notifications until a given time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Silenced)]
pub struct AlertSilence {
    /// Reason that the operator gave for muting the alert.
    pub reason: String,
    /// End of the muting in Unix milliseconds; recurrences of the alert are also muted until then.
    pub until_ms: u64,
}

#[derive(Debug, Default)]
struct MonitoredSeries {
    detector: CusumAnomalyDetector,
    recent: VecDeque<AlertEvidenceSample>,
    last_tick: u64,
    name: Option<String>,
    note: Option<String>,
}

/// Anomaly detector of one node, which tracks metric time series and raises alerts.
#[derive(Debug)]
pub struct Hunter {
    interval_ms: u64,
    ticks: u64,
    series: BTreeMap<MonitoredMetric, BTreeMap<String, MonitoredSeries>>,
    alerts: Vec<AnomalyAlert>,
    timeline: timeline::FailureTimeline,
    dropped_samples: u64,
}

impl Hunter {
    /// Creates an anomaly detector that is given readings every `interval_ms`. `saved_alerts` are the alerts saved by a
    /// previous run; the normal level of each metric is learned anew.
    pub fn new(interval_ms: u64, saved_alerts: Vec<AnomalyAlert>) -> Self {
        Self {
            interval_ms,
            ticks: 0,
            series: BTreeMap::new(),
            alerts: saved_alerts,
            timeline: timeline::FailureTimeline::default(),
            dropped_samples: 0,
        }
    }

    /// Open and past alerts, oldest first.
    pub fn open_and_past_alerts(&self) -> &[AnomalyAlert] {
        &self.alerts
    }

    /// Number of metric time series that the anomaly detector tracks.
    pub fn series_count(&self) -> usize {
        self.series.values().map(BTreeMap::len).sum()
    }

    /// Number of metric readings dropped because they were invalid or their metric already had too many time series.
    pub fn dropped_sample_count(&self) -> u64 {
        self.dropped_samples
    }

    /// Lists the failures and alerts around the most recent incident, with likely causes before their effects.
    pub fn last_incident_timeline(&self) -> Vec<IncidentTimelineEntry> {
        self.timeline.last_incident(&self.alerts, self.interval_ms)
    }

    /// Silences an alert, or its latest recurrence, and returns it; `None` if the id is unknown.
    pub fn silence(&mut self, id: u32, silence: AlertSilence) -> Option<AnomalyAlert> {
        let target = self.alerts.iter().find(|it| it.id == id)?.clone();
        let is_same =
            |it: &&mut AnomalyAlert| (it.signal, &it.subject) == (target.signal, &target.subject);
        let alert = self.alerts.iter_mut().rfind(is_same)?;
        (alert.silenced, alert.is_closed) = (Some(silence), false);
        Some(alert.clone())
    }

    /// Processes one sampling interval's readings and returns the alerts to notify about.
    ///
    /// These are the unsilenced alerts that have opened, have closed after the cool-down, or are still firing when
    /// their silence expires.
    pub fn tick(&mut self, now_ms: u64, readings: Vec<MetricSample>) -> Vec<AnomalyAlert> {
        self.ticks += 1;
        readings.into_iter().for_each(|reading| self.observe(now_ms, reading));
        for (signal, by_subject) in &mut self.series {
            by_subject.retain(|_, series| {
                if series.last_tick < self.ticks
                    && matches!(signal.anomaly_condition(), AnomalyCondition::Burst(_))
                {
                    series.detector.observe_metric_reading(signal.anomaly_condition(), 0.0, 1.0);
                } else if self.ticks - series.last_tick == STALE_TICKS {
                    series.detector.clear_alarm();
                }
                self.ticks - series.last_tick < EVICT_TICKS
            });
        }
        let mut notifications = self.update_existing_alerts(now_ms);
        notifications.extend(self.open_new_alerts(now_ms));
        notifications
    }

    fn observe(&mut self, at_ms: u64, reading: MetricSample) {
        if reading.total == 0.0 {
            return;
        }
        let by_subject = self.series.entry(reading.signal).or_default();
        let is_valid = [reading.value, reading.total].iter().all(|it| (0.0..1e30).contains(it));
        if !is_valid || by_subject.len() >= SERIES_MAX && !by_subject.contains_key(&reading.subject)
        {
            self.dropped_samples += 1;
            return;
        }
        self.timeline.record_if_failure(at_ms, self.interval_ms, &reading);
        let MetricSample { signal, subject, name, value, total, note } = reading;
        let series = by_subject.entry(subject).or_default();
        series.detector.observe_metric_reading(signal.anomaly_condition(), value, total);
        if series.recent.len() == EVIDENCE_MAX {
            series.recent.pop_front();
        }
        series.recent.push_back(AlertEvidenceSample { at_ms, value: (value / total) as f32 });
        (series.last_tick, series.name, series.note) = (self.ticks, name, note);
    }

    /// Resolves alerts whose anomaly has ended, reopens recurring ones, and unmutes those whose silence period has
    /// expired. Returns the alerts to notify about.
    fn update_existing_alerts(&mut self, now_ms: u64) -> Vec<AnomalyAlert> {
        let mut notifications = Vec::new();
        for alert in self.alerts.iter_mut().filter(|it| !it.is_closed) {
            let series = self
                .series
                .get(&alert.signal)
                .and_then(|by_subject| by_subject.get(&alert.subject));
            // After a restart, the detectors need some ticks to detect an ongoing anomaly again.
            if series.is_some_and(|it| it.detector.is_alarmed()) {
                alert.resolved_ms = None;
            } else if self.ticks > GROUP_TICKS {
                alert.resolved_ms.get_or_insert(now_ms);
            }
            let silence_expired = alert.silenced.take_if(|it| it.until_ms <= now_ms).is_some();
            let is_past_cooldown =
                |at_ms: u64| now_ms.abs_diff(at_ms) >= COOL_DOWN_TICKS * self.interval_ms;
            alert.is_closed =
                alert.silenced.is_none() && alert.resolved_ms.is_some_and(is_past_cooldown);
            if alert.is_closed || silence_expired && alert.resolved_ms.is_none() {
                notifications.push(alert.clone());
            }
        }
        notifications
    }

    fn open_new_alerts(&mut self, now_ms: u64) -> Vec<AnomalyAlert> {
        let (mut notifications, alerts) = (Vec::new(), &mut self.alerts);
        for (&signal, by_subject) in &self.series {
            for (subject, series) in by_subject.iter().filter(|(_, it)| it.detector.is_alarmed()) {
                let unclosed = || alerts.iter().filter(|it| it.signal == signal && !it.is_closed);
                let firing =
                    unclosed().filter(|it| it.silenced.is_none() && it.resolved_ms.is_none());
                if firing.count() >= OPEN_ALERTS_MAX || unclosed().any(|it| it.subject == *subject)
                {
                    continue;
                }
                let id = alerts.last().map_or(1, |last| last.id.wrapping_add(1));
                let recent_alert = alerts
                    .last()
                    .filter(|it| now_ms.abs_diff(it.since_ms) <= GROUP_TICKS * self.interval_ms);
                let alert = series.build_alert(
                    id,
                    recent_alert.map_or(id, |it| it.group),
                    signal,
                    subject,
                    now_ms,
                );
                if alerts.len() >= ALERTS_MAX {
                    let retention_rank =
                        |it: &AnomalyAlert| (it.resolved_ms.is_none(), it.silenced.is_some());
                    alerts.remove(
                        (0..alerts.len())
                            .min_by_key(|at| retention_rank(&alerts[*at]))
                            .unwrap_or(0),
                    );
                }
                alerts.push(alert.clone());
                notifications.push(alert);
            }
        }
        notifications
    }
}

impl MonitoredSeries {
    fn build_alert(
        &self,
        id: u32,
        group: u32,
        signal: MonitoredMetric,
        subject: &str,
        since_ms: u64,
    ) -> AnomalyAlert {
        let (spec, name) = (signal.alert_spec(), self.name.as_deref().unwrap_or(subject));
        let [summary, benign_cause, _] = spec.templates.map(|text| {
            let [value, baseline] =
                [self.detector.value, self.detector.baseline].map(spec.format_value);
            text.replace("{value}", &value).replace("{usual}", &baseline).replace("{subject}", name)
        });
        AnomalyAlert {
            id,
            group,
            signal,
            subject: subject.to_owned(),
            severity: spec.severity,
            summary: append_note(summary, self.note.as_deref()),
            benign_cause,
            remedy: signal.remedy(subject),
            link: format!("/#{}", spec.view),
            rule: spec.describe_rule(),
            evidence: self.recent.clone().into(),
            since_ms,
            resolved_ms: None,
            is_closed: false,
            silenced: None,
        }
    }
}

fn append_note(sentence: String, note: Option<&str>) -> String {
    note.map_or(sentence.clone(), |note| format!("{sentence} ({note:.300})"))
}
