//! Anomaly alerts: `/api/v1/findings` and `/api/v1/why`.

use bizra_hunter::{AnomalyAlert, IncidentTimelineEntry};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Events that occurred shortly before or after the node's most recent failure, to help find the cause.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "timeline": [] })))]
pub struct LastFailureTimeline {
    /// Events close in time to the failure, likely causes first; empty if nothing has failed.
    pub timeline: Vec<IncidentTimelineEntry>,
}

/// Request to silence a finding (an anomaly alert) for a period.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "reason": "the laptop is on holiday", "hours": 168 })))]
pub struct SilenceRequest {
    /// Reason for silencing the alert, shown to anyone who reads it later.
    #[schema(min_length = 1, max_length = 300)]
    pub reason: String,
    /// Duration in hours. Default: 24. Use 0 to end a silence.
    #[schema(maximum = 65_535)]
    pub hours: Option<u16>,
}

/// Alerts raised by anomaly detection.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "findings": [], "series": 64, "dropped": 0 })))]
pub struct FindingList {
    /// The last 256 alerts, open or resolved, oldest first.
    pub findings: Vec<AnomalyAlert>,
    /// Number of monitored time series.
    pub series: usize,
    /// Number of metric samples and events that the anomaly detector dropped because of its capacity limits.
    pub dropped: u64,
}
