//! Rotation of the API token: `/api/v1/token/rotate`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Confirmation that the new token is persisted and the old one revoked.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = TokenRotated, examples(json!({ "rotated": true })))]
pub struct RotateTokenResponse {
    /// Confirms that the token was replaced; always true.
    pub rotated: bool,
    /// Replicas that have not confirmed it, and accept the old tokens until they reach the database or their grace period ends.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub pending_replicas: Vec<String>,
}
