//! Records of inference requests: `/api/v1/requests`.

use bizra_domain::ledger::Usd;
use bizra_domain::request_record::RequestRecord;
use bizra_domain::request_record::conversations::{ConversationChange, ConversationSummary};
use serde::{Deserialize, Deserializer, Serialize};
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

/// Conversations with their totals.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = RequestConversationList, examples(json!({ "conversations": [] })))]
pub struct ConversationSummaryList {
    /// The latest first.
    pub conversations: Vec<ConversationSummary>,
}

/// Request to stop, resume or limit a conversation. An omitted field keeps its value.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "is_stopped": true })))]
pub struct ConversationChangeRequest {
    /// True cancels its running requests and refuses further ones.
    pub is_stopped: Option<bool>,
    /// Prompt and completion tokens, counted from its start, after which it gets no further turn; null for no limit.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<u64>, maximum = 1_000_000_000_000_u64)]
    pub tokens_max: Option<Option<u64>>,
    /// The same for its cost at providers, in US dollars.
    #[serde(default, deserialize_with = "present", skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<f64>, minimum = 0, maximum = 1_000_000)]
    pub usd_max: Option<Option<Usd>>,
}

/// Tells a field that is null from one that is absent.
fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    value: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(value).map(Some)
}

impl From<ConversationChangeRequest> for ConversationChange {
    fn from(request: ConversationChangeRequest) -> Self {
        let ConversationChangeRequest { is_stopped, tokens_max, usd_max } = request;
        Self { is_stopped, tokens_max, usd_max }
    }
}
