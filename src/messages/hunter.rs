//! Requests to the anomaly detector (the `hunter` actor), which also flags peers that use more inference than they
//! serve.

pub use bizra_api::findings::FindingList;
use bizra_hunter::{AlertSilence, AnomalyAlert, IncidentTimelineEntry};

use crate::messages::requests::requests;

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
