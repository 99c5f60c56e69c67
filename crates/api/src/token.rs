//! Rotation of the API token: `/api/v1/token/rotate`.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Confirmation that the new token is persisted and the old one revoked.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = TokenRotated, examples(json!({ "rotated": true })))]
pub struct RotateTokenResponse {
    /// Confirms that the token was replaced; always true.
    pub rotated: bool,
}
