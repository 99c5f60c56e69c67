//! Errors of pattern memory.

use bizra_proof::json::JsonError;

use crate::pattern::{
    CONTENT_BYTES_MAX, Confidence, DIMENSIONS_MAX, EMBEDDER_CHARS_MAX, PatternId, RECALL_MAX,
    SOURCE_CHARS_MAX, TAG_CHARS_MAX, TAGS_MAX, document, record,
};

/// Error from learning, recalling or updating a pattern.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum PatternError {
    /// The content is empty or too long.
    #[error("pattern content has {found} bytes; expected 1 to {CONTENT_BYTES_MAX}")]
    ContentSize {
        /// Actual size, in bytes.
        found: usize,
    },
    /// Too many tags.
    #[error("the pattern has {found} tags; the limit is {TAGS_MAX}")]
    TooManyTags {
        /// Actual number of tags.
        found: usize,
    },
    /// A tag is empty, too long, or has control characters.
    #[error("a tag must have 1 to {TAG_CHARS_MAX} characters and no control characters")]
    InvalidTag,
    /// The source name is malformed.
    #[error(
        "pattern source must have 1 to {SOURCE_CHARS_MAX} characters from: letters, digits, . _ : -"
    )]
    InvalidSource,
    /// The embedder's name or dimension is invalid.
    #[error(
        "embedder must have a name of 1 to {EMBEDDER_CHARS_MAX} characters and a dimension of 1 to \
         {DIMENSIONS_MAX}"
    )]
    InvalidEmbedder,
    /// The embedding's dimension differs from its embedder's.
    #[error("embedding has {found} numbers, but its embedder has dimension {expected}")]
    DimensionMismatch {
        /// Actual dimension.
        found: usize,
        /// Expected dimension.
        expected: usize,
    },
    /// An embedding component is not finite.
    #[error("embedding[{at}] is not a finite number")]
    NotFinite {
        /// Index of the non-finite value in the embedding.
        at: usize,
    },
    /// The embedding is the zero vector and cannot be normalized.
    #[error("the embedding is the zero vector and cannot be normalized")]
    ZeroVector,
    /// Neither a text nor an embedding was given, or both.
    #[error(
        "specify either a text, or an embedding and the id of its embedding model, but not both"
    )]
    TextOrEmbedding,
    /// The result limit is out of range.
    #[error("the result limit must be 1 to {RECALL_MAX}")]
    InvalidLimit,
    /// The minimum similarity is out of range.
    #[error("min_similarity must be a number between -1 and 1")]
    InvalidSimilarity,
    /// The stored patterns already use the maximum number of different embedding models.
    #[error("the stored patterns already use the maximum of {max} different embedding models")]
    TooManyEmbedders {
        /// Maximum number of distinct embedding models.
        max: usize,
    },
    /// There is no such pattern.
    #[error("pattern not found: {0}")]
    NotFound(PatternId),
    /// Pattern memory is at capacity and no pattern can be evicted.
    #[error(
        "pattern memory is full and nothing can be evicted: {what} are pinned, proposed or elevated (accepted by consensus)"
    )]
    Full {
        /// Wording for the error message: "all patterns" or "the patterns of this source".
        what: &'static str,
    },
    /// A single pattern is larger than the total or per-source storage limit.
    #[error("pattern is too large: {bytes} bytes; the storage limit for {what} is {max} bytes")]
    TooLarge {
        /// Size of the pattern, in bytes.
        bytes: u64,
        /// The limit, in bytes.
        max: u64,
        /// The patterns that the limit applies to: all, or those of one source.
        what: &'static str,
    },
    /// The sequence number of a signed feedback is not above the last one that its signing key used for this pattern.
    #[error(
        "the feedback's sequence number must be higher than {last}, the last one this signing key used for this pattern"
    )]
    StaleFeedback {
        /// Sequence number of the previous feedback that this key signed for the pattern.
        last: u64,
    },
    /// The pattern already has signed feedback from the maximum number of distinct signing keys.
    #[error("this pattern already has feedback from {max} signers, which is the limit")]
    TooManySigners {
        /// Maximum number of signers that may give feedback on one pattern.
        max: usize,
    },
    /// The feedback signature is invalid.
    #[error("the feedback's signature does not match the given public key")]
    InvalidSignature,
    /// The sequence number of a signed feedback is out of range.
    #[error("the feedback's sequence number must be a positive integer below 2^53")]
    InvalidSequenceNumber,
    /// The pattern has too little confidence or signed feedback to be proposed for a consensus vote.
    #[error(
        "the pattern cannot be proposed yet: it has confidence {confidence} and {positives} positive ratings from \
         {signers} signing keys, but needs confidence {sure} and {least} positive ratings from {keys} keys",
        least = record::POSITIVES_MIN,
        keys = record::SIGNERS_MIN,
        sure = Confidence::ELEVATION_MIN.value()
    )]
    NotEligible {
        /// Current confidence score of the pattern, 0 to 1.
        confidence: f64,
        /// Number of positive ratings of the pattern that are signed.
        positives: u64,
        /// Number of distinct keys that signed positive feedback on the pattern.
        signers: usize,
    },
    /// Too many proposed patterns await a consensus decision.
    #[error("too many pattern proposals are waiting for a consensus decision; the limit is {max}")]
    TooManyProposals {
        /// Maximum number of proposed patterns that may await a consensus decision.
        max: usize,
    },
    /// The name of a document is invalid.
    #[error(
        "a document name must have 1 to {} characters and no control characters, and must not be . or ..",
        document::NAME_CHARS_MAX
    )]
    DocumentName,
    /// The text of a document is blank or too long.
    #[error("the document has {found} bytes of text; expected 1 to {}", document::TEXT_BYTES_MAX)]
    DocumentSize {
        /// Actual size, in bytes.
        found: usize,
    },
    /// A document does not fit its account's quota.
    #[error(
        "the document needs more than the {free} chunks that are free of this account's quota of {max}; delete a document, or \
         raise patterns.account_chunks_max"
    )]
    DocumentsFull {
        /// Number of chunks that the account may still add.
        free: usize,
        /// Maximum number of chunks per account.
        max: usize,
    },
    /// The pattern cannot be serialized as canonical JSON (RFC 8785).
    #[error("pattern cannot be serialized as canonical JSON: {0}")]
    Json(#[from] JsonError),
}

impl PatternError {
    /// Name of the invalid request field.
    pub fn field(&self) -> Option<&'static str> {
        match self {
            Self::ContentSize { .. } => Some("content"),
            Self::TooManyTags { .. } | Self::InvalidTag => Some("tags"),
            Self::InvalidSource => Some("source"),
            Self::InvalidEmbedder | Self::TooManyEmbedders { .. } => Some("embedder"),
            Self::DimensionMismatch { .. } | Self::NotFinite { .. } | Self::ZeroVector => {
                Some("embedding")
            }
            Self::InvalidLimit => Some("limit"),
            Self::InvalidSimilarity => Some("min_similarity"),
            Self::InvalidSignature => Some("signed.signature"),
            Self::InvalidSequenceNumber | Self::StaleFeedback { .. } => Some("signed.number"),
            Self::DocumentName => Some("name"),
            Self::TextOrEmbedding
            | Self::DocumentSize { .. }
            | Self::DocumentsFull { .. }
            | Self::NotFound(_)
            | Self::Full { .. }
            | Self::TooLarge { .. }
            | Self::TooManySigners { .. }
            | Self::NotEligible { .. }
            | Self::TooManyProposals { .. }
            | Self::Json(_) => None,
        }
    }

    /// Machine-readable error code, the same in every API.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::ContentSize { .. } => "INVALID_CONTENT",
            Self::TooManyTags { .. } | Self::InvalidTag => "INVALID_TAGS",
            Self::InvalidSource => "INVALID_SOURCE",
            Self::InvalidEmbedder => "INVALID_EMBEDDER",
            Self::DimensionMismatch { .. } | Self::NotFinite { .. } | Self::ZeroVector => {
                "INVALID_EMBEDDING"
            }
            Self::TextOrEmbedding => "TEXT_OR_EMBEDDING",
            Self::InvalidLimit | Self::InvalidSimilarity | Self::InvalidSequenceNumber => {
                "OUT_OF_RANGE"
            }
            Self::TooLarge { .. } => "PATTERN_TOO_LARGE",
            Self::DocumentName | Self::DocumentSize { .. } => "INVALID_DOCUMENT",
            Self::DocumentsFull { .. } => "DOCUMENTS_FULL",
            Self::Json(_) => "INVALID_JSON",
            Self::InvalidSignature => "FEEDBACK_SIGNATURE",
            Self::NotFound(_) => "PATTERN_UNKNOWN",
            Self::TooManyEmbedders { .. } => "EMBEDDERS_FULL",
            Self::Full { .. } => "PATTERNS_FULL",
            Self::StaleFeedback { .. } => "FEEDBACK_STALE",
            Self::TooManySigners { .. } => "SIGNERS_FULL",
            Self::NotEligible { .. } => "NOT_A_CANDIDATE",
            Self::TooManyProposals { .. } => "PROPOSALS_WAITING",
        }
    }
}
