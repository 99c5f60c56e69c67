//! Requests to the anomaly detector (the `hunter` actor), which also flags peers that use more inference than they
//! serve.

use bizra_hunter::{AlertSilence, AnomalyAlert, IncidentTimelineEntry};
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::requests::requests;

/// Alerts raised by anomaly detection.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(examples(json!({ "findings": [], "series": 64, "dropped": 0 })))]
pub struct FindingList {
    /// The last 256 alerts, open or resolved, oldest first.
    pub findings: Vec<AnomalyAlert>,
    /// Number of monitored time series.
    pub series: usize,
    /// Number of metric samples and events that the anomaly detector dropped because of its capacity limits.
    pub dropped: u64,
}

requests! {
    /// Requests to the anomaly detector (the `hunter` actor).
    HunterMsg {
        /// Lists the alerts.
        findings => Findings {} -> FindingList;
        /// Returns the events close in time to the node's most recent failure, likely causes first.
        why => Why {} -> Vec<IncidentTimelineEntry>;
        /// Silences an alert; `None` if it does not exist. An error means that the silence was not persisted.
        silence => Silence { id: u32, silenced: AlertSilence } -> Result<Option<AnomalyAlert>, String>;
    }
}
