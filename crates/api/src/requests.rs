//! Records of inference requests: `/api/v1/requests`.

use bizra_domain::request_record::RequestRecord;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// A page of request records.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "running": [], "ended": [], "next": null })))]
pub struct RequestPage {
    /// The requests that have not ended, oldest first. Empty on later pages.
    pub running: Vec<RequestRecord>,
    /// Requests that have ended, the latest first.
    pub ended: Vec<RequestRecord>,
    /// Value of `before` for the next page; null on the last one.
    pub next: Option<u64>,
}

/// Result of cancelling a request.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "cancelled": 1 })))]
pub struct CancelledRequests {
    /// Number of running requests with this id.
    pub cancelled: usize,
}
