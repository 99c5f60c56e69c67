//! What the hunter can be asked. It notices what is wrong with the node, and who takes more than they give.

use bizra_hunter::{Finding, Silenced, Symptom};
use serde::Serialize;
use utoipa::ToSchema;

use crate::messages::requests::requests;

/// What the node has noticed.
#[derive(Clone, Debug, Serialize, ToSchema)]
#[schema(examples(json!({ "findings": [], "series": 64, "dropped": 0 })))]
pub struct FindingList {
    /// The last 256, open or resolved, oldest first.
    pub findings: Vec<Finding>,
    /// How many series are watched.
    pub series: usize,
    /// Readings and events that there was no room for.
    pub dropped: u64,
}

requests! {
    /// Requests to the hunter.
    HunterMsg {
        /// The findings.
        findings => Findings {} -> FindingList;
        /// What happened around the last failure, causes first.
        why => Why {} -> Vec<Symptom>;
        /// Silences a finding; `None` if there is no such one. An error says why that is not on disk.
        silence => Silence { id: u32, silenced: Silenced } -> Result<Option<Finding>, String>;
    }
}
