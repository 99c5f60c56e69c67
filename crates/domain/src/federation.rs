//! Proposals: patterns submitted to the federation for a vote.
//!
//! Proposals are content-addressed, so the id does not depend on who submits one or how often. The id covers the
//! content by its hash, so content that the gates rejected can be discarded and the rest still verified.

pub mod record;

use std::fmt;

use bizra_gates::harm;
use bizra_gates::score::{Score, ScoreError};
use bizra_proof::bytes::HexError;
use bizra_proof::digest::{Digest, domain_separated_digest};
use bizra_proof::id::NodeId;
use bizra_proof::json::JsonError;
use bizra_proof::{bytes, json};
use serde_json::{Map, Value, json};

pub use crate::federation::record::{ProposalOutcome, ProposalRecordError, RecordedProposal};
use crate::name::is_ascii_identifier;

/// Value of the `type` field in the JSON that is hashed for a proposal's id.
const PROPOSAL_TYPE: &str = "bizra-proposal-v1";

/// Prefix of a proposal id.
const ID_PREFIX: &str = "prop_";

/// Maximum length of a pattern id, in characters.
pub const PATTERN_ID_CHARS_MAX: usize = 128;

/// Maximum embedding dimension, chosen to fit the largest common embedding models.
pub const DIMENSIONS_MAX: usize = 4096;

/// Maximum magnitude of an embedding component. Typical values are around 1; the limit keeps derived values far from
/// `f64` overflow.
pub const EMBEDDING_VALUE_MAX: f64 = 1e6;

/// Maximum size of a proposed pattern's text, in bytes; a pattern is a few sentences.
pub const CONTENT_BYTES_MAX: usize = 16 << 10;

/// Maximum size of a proposal (canonical form plus content), in bytes; fits one gossip message.
pub const PROPOSAL_BYTES_MAX: usize = 64 << 10;

/// Minimum confidence, in percent, at which a pattern may be proposed to the federation.
const CONFIDENCE_PERCENT_MIN: u8 = 95;

/// Minimum confidence at which a pattern may be proposed to the federation: 0.95.
pub fn proposal_confidence_min() -> Score {
    Score::try_from(f64::from(CONFIDENCE_PERCENT_MIN) / 100.0).unwrap_or(Score::ONE)
}

/// Id of a pattern proposal: the digest of its canonical JSON. Formatted as `prop_` and 64 lower-case hex digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ProposalId(pub [u8; 32]);

impl ProposalId {
    /// Parses `prop_` and 64 lower-case hex digits; `None` for anything else.
    pub fn from_text(text: &str) -> Option<Self> {
        bytes::from_hex(text.strip_prefix(ID_PREFIX)?).ok().map(Self)
    }
}

impl fmt::Display for ProposalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ID_PREFIX}{}", bytes::to_hex(&self.0))
    }
}

impl fmt::Debug for ProposalId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// Unvalidated fields of a proposal that the federation adopt a pattern (a learned text).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProposalDraft {
    /// Pattern id: 1 to 128 of letters, digits, `.`, `_`, `:` and `-`.
    pub pattern_id: String,
    /// Embedding of the pattern: 1 to 4096 components.
    pub pattern_embedding: Vec<f64>,
    /// Id of the node that observed the pattern, in hex.
    pub source_node: String,
    /// The proposing node's confidence in the pattern, 0.95 to 1.
    pub confidence: f64,
    /// Text of the pattern, at most 16 KiB.
    pub content: Option<String>,
}

/// A validated, immutable proposal that the federation adopt a pattern (a learned text with its embedding).
#[derive(Clone, Debug, PartialEq)]
pub struct PatternProposal {
    id: ProposalId,
    pattern_id: String,
    embedding: Vec<f64>,
    source: NodeId,
    confidence: Score,
    content: Option<String>,
    content_hash: Option<Digest>,
    signing_bytes: Vec<u8>,
}

/// Validation error of a proposal.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum ProposalError {
    /// The pattern id is malformed.
    #[error(
        "pattern_id must have 1 to {PATTERN_ID_CHARS_MAX} characters from: letters, digits, . _ : -"
    )]
    PatternId,
    /// The embedding is empty or too long.
    #[error("pattern_embedding has {found} numbers; expected 1 to {DIMENSIONS_MAX}")]
    Dimensions {
        /// Number of dimensions of the submitted embedding.
        found: usize,
    },
    /// An embedding component is not finite or out of range.
    #[error("pattern_embedding[{index}] is not a number between -1e6 and 1e6")]
    Embedding {
        /// Index of the invalid embedding component.
        index: usize,
    },
    /// The proposal's `source_node` is not a valid node id.
    #[error("source_node is not a node id: {0}")]
    Source(HexError),
    /// The confidence is not a valid score.
    #[error("confidence: {0}")]
    Confidence(ScoreError),
    /// The confidence is below the minimum for a proposal, [`proposal_confidence_min`].
    #[error("the pattern's confidence {found} is below the minimum of {min} for a proposal",
        found = .0.value(), min = proposal_confidence_min().value())]
    LowConfidence(Score),
    /// The proposed pattern's text is too long.
    #[error("the proposal's content has {found} bytes; the limit is {CONTENT_BYTES_MAX}")]
    Content {
        /// Size of the proposal's content, in bytes.
        found: usize,
    },
    /// The proposal as a whole is too large.
    #[error("the proposal has {found} bytes; the limit is {PROPOSAL_BYTES_MAX}")]
    TooLarge {
        /// Size of the proposal's canonical JSON plus its pattern text, in bytes.
        found: usize,
    },
    /// The proposal cannot be serialized as canonical JSON (RFC 8785).
    #[error("the proposal cannot be serialized as canonical JSON: {0}")]
    Json(#[from] JsonError),
}

impl ProposalError {
    /// Name of the invalid request field.
    pub fn field(&self) -> Option<&'static str> {
        match self {
            Self::PatternId => Some("pattern_id"),
            Self::Dimensions { .. } | Self::Embedding { .. } => Some("pattern_embedding"),
            Self::Source(_) => Some("source_node"),
            Self::Confidence(_) | Self::LowConfidence(_) => Some("confidence"),
            Self::Content { .. } => Some("content"),
            Self::TooLarge { .. } | Self::Json(_) => None,
        }
    }

    /// Machine-readable error code, the same in every API.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::PatternId => "INVALID_PATTERN_ID",
            Self::Dimensions { .. } | Self::Embedding { .. } => "INVALID_EMBEDDING",
            Self::Source(_) => "INVALID_NODE_ID",
            Self::Confidence(_) => "INVALID_SCORE",
            Self::Content { .. } => "CONTENT_TOO_LONG",
            Self::TooLarge { .. } => "PROPOSAL_TOO_LARGE",
            Self::Json(_) => "INVALID_JSON",
            Self::LowConfidence(_) => "CONFIDENCE_TOO_LOW",
        }
    }
}

impl PatternProposal {
    /// Creates a proposal by validating `draft`, cheapest checks first.
    ///
    /// # Errors
    /// [`ProposalError`] for the first rule violation.
    pub fn new(draft: ProposalDraft) -> Result<Self, ProposalError> {
        let ProposalDraft { content, .. } = &draft;
        let found = content.as_ref().map_or(0, String::len);
        if found > CONTENT_BYTES_MAX {
            return Err(ProposalError::Content { found });
        }
        let hash = content.as_ref().map(|content| domain_separated_digest(content.as_bytes()));
        Self::from_draft_and_content_hash(draft, hash)
    }

    fn from_draft_and_content_hash(
        draft: ProposalDraft,
        content_hash: Option<Digest>,
    ) -> Result<Self, ProposalError> {
        let ProposalDraft { pattern_id, pattern_embedding, source_node, confidence, content } =
            draft;
        if !is_pattern_id(&pattern_id) {
            return Err(ProposalError::PatternId);
        }
        let source = NodeId::from_hex(&source_node).map_err(ProposalError::Source)?;
        let confidence = Score::try_from(confidence).map_err(ProposalError::Confidence)?;
        let embedding = validate_embedding(pattern_embedding)?;
        if confidence < proposal_confidence_min() {
            return Err(ProposalError::LowConfidence(confidence));
        }
        let signing_bytes = json::to_canonical_bytes(&json!({
            "type": PROPOSAL_TYPE,
            "pattern_id": pattern_id,
            "pattern_embedding": embedding,
            "source_node": source.to_hex(),
            "confidence": confidence,
            "content_hash": content_hash.map(|hash| hash.to_hex()),
        }))?;
        let found = signing_bytes.len() + content.as_ref().map_or(0, String::len);
        if found > PROPOSAL_BYTES_MAX {
            return Err(ProposalError::TooLarge { found });
        }
        let id = ProposalId(*domain_separated_digest(&signing_bytes).as_bytes());
        Ok(Self {
            id,
            pattern_id,
            embedding,
            source,
            confidence,
            content,
            content_hash,
            signing_bytes,
        })
    }

    /// Proposal id: the digest of the proposal's canonical JSON.
    pub fn id(&self) -> ProposalId {
        self.id
    }

    /// Id of the proposed pattern.
    pub fn pattern_id(&self) -> &str {
        &self.pattern_id
    }

    /// Id of the node where the pattern originated, as claimed by the proposer.
    pub fn source_node_id(&self) -> NodeId {
        self.source
    }

    /// The bytes that the proposer signs: the proposal as canonical JSON (RFC 8785), with the content replaced by its
    /// hash.
    pub fn signing_bytes(&self) -> &[u8] {
        &self.signing_bytes
    }

    /// Returns the pattern's id and text as JSON, for the content checks (gates) to scan. Omits the embedding, whose
    /// numbers could be mistaken for credit card numbers.
    pub fn to_gate_input_json(&self) -> Result<Vec<u8>, JsonError> {
        json::to_canonical_bytes(&json!({ "pattern_id": self.pattern_id, "content": self.content }))
    }

    /// Returns `true` if the pattern id contains harmful content, such as a secret or personal data. The id is checked
    /// separately because it is stored even if the proposal is rejected.
    pub fn pattern_id_fails_harm_scan(&self) -> bool {
        harm::scan_for_harm(&self.pattern_id).overall_score() > Score::ZERO
    }

    /// Removes the pattern's text from the proposal, keeping only its hash.
    #[must_use]
    pub fn without_content(self) -> Self {
        Self { content: None, ..self }
    }

    /// Serializes the proposal as a JSON object, including the content hash.
    pub fn to_json(&self) -> Value {
        json!({
            "pattern_id": self.pattern_id,
            "pattern_embedding": self.embedding,
            "source_node": self.source.to_hex(),
            "confidence": self.confidence,
            "content": self.content,
            "content_hash": self.content_hash.map(|hash| hash.to_hex()),
        })
    }

    /// Parses the output of [`PatternProposal::to_json`], with the validation of [`PatternProposal::new`].
    ///
    /// # Errors
    /// A human-readable message if the value is not a valid proposal.
    pub fn from_json(value: &Value) -> Result<Self, String> {
        let fields = value.as_object().ok_or("a pattern proposal must be a JSON object")?;
        let string_field = |name: &str| optional_string_field(fields, name);
        let numbers = fields.get("pattern_embedding").and_then(Value::as_array);
        let numbers = numbers.ok_or("the proposal has no pattern_embedding array")?;
        let numbers: Option<Vec<f64>> = numbers.iter().map(Value::as_f64).collect();
        let draft = ProposalDraft {
            pattern_id: string_field("pattern_id")?
                .ok_or("the proposal has no pattern_id field")?,
            pattern_embedding: numbers.ok_or("pattern_embedding must contain only numbers")?,
            source_node: string_field("source_node")?
                .ok_or("the proposal has no source_node field")?,
            confidence: fields
                .get("confidence")
                .and_then(Value::as_f64)
                .ok_or("the proposal has no numeric confidence field")?,
            content: string_field("content")?,
        };
        let hash = string_field("content_hash")?.map(|hash| Digest::from_hex(&hash)).transpose();
        let hash = hash.map_err(|error| format!("content_hash: {error}"))?;
        let is_content_omitted = draft.content.is_none();
        let proposal = if is_content_omitted {
            Self::from_draft_and_content_hash(draft, hash)
        } else {
            Self::new(draft)
        };
        let proposal = proposal.map_err(|error| error.to_string())?;
        if proposal.content_hash != hash {
            return Err("the proposal's content_hash does not match the content".to_owned());
        }
        Ok(proposal)
    }
}

/// Reads a JSON string field that may be absent or null.
fn optional_string_field(
    json_object: &Map<String, Value>,
    name: &str,
) -> Result<Option<String>, String> {
    match json_object.get(name) {
        None | Some(Value::Null) => Ok(None),
        Some(Value::String(text)) => Ok(Some(text.clone())),
        Some(_) => Err(format!("proposal field {name} must be a string")),
    }
}

/// Whether `text` has only letters, digits and `._:-`, so that it is safe in paths and logs.
fn is_pattern_id(text: &str) -> bool {
    is_ascii_identifier(text, b"._:-", PATTERN_ID_CHARS_MAX)
}

fn validate_embedding(mut embedding: Vec<f64>) -> Result<Vec<f64>, ProposalError> {
    let found = embedding.len();
    if !(1..=DIMENSIONS_MAX).contains(&found) {
        return Err(ProposalError::Dimensions { found });
    }
    for (index, value) in embedding.iter_mut().enumerate() {
        if !value.is_finite() || value.abs() > EMBEDDING_VALUE_MAX {
            return Err(ProposalError::Embedding { index });
        }
        // Normalizes negative zero, which has no canonical form of its own.
        *value += 0.0;
    }
    Ok(embedding)
}

/// Retention limits for proposals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposalRetentionLimits {
    /// Maximum stored proposals; the oldest are deleted first. At the default limit they take half a gigabyte at worst,
    /// and typically some dozens of megabytes.
    pub total_max: u64,
    /// Maximum stored proposals per source node; by default a quarter of the total, so that one source cannot evict all
    /// others.
    pub per_source_max: u64,
}

impl Default for ProposalRetentionLimits {
    fn default() -> Self {
        Self { total_max: 4096, per_source_max: 1024 }
    }
}

/// Page size and cursor for listing proposals, newest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProposalPageRequest {
    /// Page size, at most [`PAGE_MAX`].
    pub limit: usize,
    /// Cursor: the last id of the previous page. The page is empty if that proposal is no longer stored.
    pub after: Option<ProposalId>,
}

/// Maximum number of proposals per page. A full page is a few hundred kilobytes, or a few megabytes at worst.
pub const PAGE_MAX: usize = 100;

#[cfg(test)]
pub(crate) mod tests;
