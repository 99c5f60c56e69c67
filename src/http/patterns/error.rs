//! Mapping of pattern errors to API errors.

use bizra_domain::pattern::PatternError;
use hyper::StatusCode;

use crate::http::error::ApiError;
use crate::messages::pattern_memory::PatternMemoryError;

/// Converts a pattern error to an API error. `json_path` is the JSON path of the offending object.
pub(super) fn to_api_error(error: &PatternError, json_path: &str) -> ApiError {
    let (code, text) = (error.code(), error.to_string());
    let api_error = match error {
        PatternError::ContentSize { .. }
        | PatternError::TooManyTags { .. }
        | PatternError::InvalidTag
        | PatternError::InvalidSource
        | PatternError::InvalidEmbedder
        | PatternError::DimensionMismatch { .. }
        | PatternError::NotFinite { .. }
        | PatternError::ZeroVector
        | PatternError::TextOrEmbedding
        | PatternError::InvalidLimit
        | PatternError::InvalidSimilarity
        | PatternError::InvalidSequenceNumber
        | PatternError::TooLarge { .. }
        | PatternError::DocumentName
        | PatternError::Json(_) => ApiError::bad_request(code, text),
        PatternError::InvalidSignature => ApiError::forbidden(code, text),
        PatternError::TooManyEmbedders { .. } | PatternError::StaleFeedback { .. } => {
            ApiError::new(StatusCode::CONFLICT, code, text)
        }
        // These errors do not refer to a request field.
        PatternError::DocumentSize { .. } => return ApiError::bad_request(code, text),
        PatternError::NotFound(_) => return ApiError::new(StatusCode::NOT_FOUND, code, text),
        PatternError::Full { .. }
        | PatternError::DocumentsFull { .. }
        | PatternError::TooManySigners { .. }
        | PatternError::NotEligible { .. } => {
            return ApiError::new(StatusCode::CONFLICT, code, text);
        }
        PatternError::TooManyProposals { .. } => return ApiError::unavailable(code, text),
    };
    let field = error.field().map_or(json_path.to_owned(), |field| format!("{json_path}.{field}"));
    api_error.with_details(field)
}

impl From<PatternError> for ApiError {
    fn from(error: PatternError) -> Self {
        to_api_error(&error, "$")
    }
}

impl From<PatternMemoryError> for ApiError {
    fn from(error: PatternMemoryError) -> Self {
        match error {
            PatternMemoryError::Pattern(error) => error.into(),
            PatternMemoryError::Proposal(error) => {
                Self::new(StatusCode::CONFLICT, "NOT_PROPOSABLE", error.to_string())
            }
            PatternMemoryError::Consensus(error) => error.into(),
            PatternMemoryError::Embedding(_) => {
                Self::bad_request("TEXT_NOT_EMBEDDED", error.to_string())
            }
            PatternMemoryError::UnknownDocument(_) => {
                Self::new(StatusCode::NOT_FOUND, "DOCUMENT_UNKNOWN", error.to_string())
            }
            PatternMemoryError::UnknownShare => {
                Self::new(StatusCode::NOT_FOUND, "SHARE_UNKNOWN", error.to_string())
            }
            PatternMemoryError::SharesFull => {
                Self::new(StatusCode::CONFLICT, "SHARES_FULL", error.to_string())
            }
            PatternMemoryError::Model { model, reason } => {
                let text = format!("the model {model} failed; the node's log has the reason");
                Self::unavailable("PATTERNS_UNAVAILABLE", text).with_log_reason(reason)
            }
            PatternMemoryError::DiskFull(reason) => {
                Self::new(StatusCode::INSUFFICIENT_STORAGE, "DISK_FULL", reason)
            }
            PatternMemoryError::Unavailable(reason) => {
                let text = "pattern memory is temporarily unavailable";
                Self::unavailable("PATTERNS_UNAVAILABLE", text).with_log_reason(reason)
            }
        }
    }
}
