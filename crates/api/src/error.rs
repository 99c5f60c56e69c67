//! The body of error responses and of `error` stream events.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::schema::RequestIdText;

/// Error response of the native API. Some endpoints add further JSON fields.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = ApiError, examples(json!({
    "error": "missing field `prompt`",
    "code": "INVALID_FIELD",
    "details": "$.prompt",
    "request_id": "5f0c9a1e7b3d4c2890ab12cd34ef5678",
})))]
pub struct ErrorBody {
    /// Human-readable error message.
    pub error: String,
    /// Stable, machine-readable error code.
    #[schema(pattern = "^[A-Z][A-Z0-9_]*$")]
    pub code: String,
    /// JSON path of the offending request field, or other details.
    pub details: Option<String>,
    /// Id of the request, as in the header x-request-id and in the node's log.
    #[schema(value_type = RequestIdText)]
    pub request_id: String,
}
