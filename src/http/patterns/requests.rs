//! Request types of the pattern endpoints.

use bizra_domain::embedding::EmbedderId;
use bizra_domain::pattern::view::QueryTextOrEmbedding;
use bizra_domain::pattern::{
    CONTENT_BYTES_MAX, DIMENSIONS_MAX, EMBEDDER_CHARS_MAX, PatternDraft, PatternEmbedding,
    PatternError, PatternSubmitterName, PatternTags, RECALL_MAX, SIMILARITY_DEFAULT,
};
use bizra_proof::json::INTEGER_MAX;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::http::openapi::forms::{NO_CONTROLS, PublicKeyHex, SignatureHex, SourceText, TagText};

/// Default number of search results.
pub(super) const RECALL_DEFAULT: usize = 10;

/// Source name recorded for a pattern if the request gives none.
const SOURCE_DEFAULT: &str = "local";

/// Identity of an embedding model. Vectors of different embedders are never compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Embedder, examples(json!({ "name": "all-MiniLM-L6-v2", "version": 1, "dimension": 384 })))]
pub(in crate::http) struct EmbedderIdSchema {
    /// Embedder name, without control characters.
    #[schema(
        min_length = 1,
        extensions(("maxLength" = json!(EMBEDDER_CHARS_MAX)), ("pattern" = json!(NO_CONTROLS)))
    )]
    name: String,
    /// Embedder version. Different versions produce different vectors.
    #[schema(extensions(("maximum" = json!(u32::MAX))))]
    version: u32,
    /// Length of the embedding vectors.
    #[schema(minimum = 1, extensions(("maximum" = json!(DIMENSIONS_MAX))))]
    dimension: usize,
}

impl From<&EmbedderId> for EmbedderIdSchema {
    fn from(id: &EmbedderId) -> Self {
        Self { name: id.name.clone(), version: id.version, dimension: id.dimension }
    }
}

/// Request to store a pattern: a short text with tags and an embedding, which can later be found by similarity.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PatternLesson, examples(json!({
    "content": "Ask before you delete.", "tags": ["style"], "source": "laptop",
})))]
pub(in crate::http) struct LearnPatternRequest {
    /// Text of the pattern; must not be blank. The length limit is in UTF-8 bytes.
    #[schema(min_length = 1, pattern = r"\S", extensions(("maxLength" = json!(CONTENT_BYTES_MAX))))]
    content: String,
    /// Topic tags.
    #[serde(default)]
    #[schema(value_type = Vec<TagText>)]
    tags: Vec<String>,
    /// Name of the source that reports the pattern, such as a node id. Default: `local`.
    #[schema(value_type = Option<SourceText>)]
    source: Option<String>,
    /// Precomputed embedding from `embedder`. If absent, the node embeds the content.
    #[schema(min_items = 1)]
    embedding: Option<Vec<f64>>,
    /// Embedder that produced `embedding`. Its dimension must match the vector's length.
    embedder: Option<EmbedderIdSchema>,
}

impl LearnPatternRequest {
    pub(super) fn into_pattern_draft(self) -> Result<PatternDraft, PatternError> {
        let position = parse_embedding(self.embedding, self.embedder)?;
        let source = PatternSubmitterName::new(self.source.as_deref().unwrap_or(SOURCE_DEFAULT))?;
        PatternDraft::new(&self.content, PatternTags::new(self.tags)?, source, position)
    }
}

/// Validates an optional embedding and its embedder, which must be given together.
fn parse_embedding(
    embedding: Option<Vec<f64>>,
    embedder: Option<EmbedderIdSchema>,
) -> Result<Option<PatternEmbedding>, PatternError> {
    match (embedding, embedder) {
        (None, None) => Ok(None),
        (Some(numbers), Some(EmbedderIdSchema { name, version, dimension })) => {
            PatternEmbedding::new(EmbedderId { name, version, dimension }, &numbers).map(Some)
        }
        (Some(_), None) | (None, Some(_)) => Err(PatternError::TextOrEmbedding),
    }
}

/// Request to store several patterns (short texts with embeddings) at once.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PatternBatch, examples(json!({ "patterns": [{ "content": "Ask first." }] })))]
pub(in crate::http) struct LearnBatchRequest {
    /// Patterns to store, processed in order.
    #[schema(min_items = 1)]
    pub(super) patterns: Vec<LearnPatternRequest>,
}

/// Pattern search request: either a query text, or an embedding with its embedder.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = PatternRecallRequest, examples(json!({
    "query": "may I remove it?", "limit": 5, "tags": ["style"],
})))]
pub(in crate::http) struct PatternSearchRequest {
    /// Query text, which the node embeds.
    #[schema(min_length = 1, extensions(("maxLength" = json!(CONTENT_BYTES_MAX))))]
    pub(super) query: Option<String>,
    /// Query embedding from `embedder`.
    #[schema(min_items = 1)]
    embedding: Option<Vec<f64>>,
    /// Embedding model that produced `embedding`. Only patterns embedded by the same model are searched.
    embedder: Option<EmbedderIdSchema>,
    /// Maximum number of results.
    #[schema(
        minimum = 1,
        extensions(("maximum" = json!(RECALL_MAX))),
        default = json!(RECALL_DEFAULT)
    )]
    pub(super) limit: Option<usize>,
    /// Minimum cosine similarity of a result.
    #[schema(minimum = -1, maximum = 1, default = json!(f64::from(SIMILARITY_DEFAULT)))]
    pub(super) min_similarity: Option<f64>,
    /// Filter: only patterns with all of these tags.
    #[serde(default)]
    #[schema(value_type = Vec<TagText>)]
    pub(super) tags: Vec<String>,
    /// Filter: only patterns from this source.
    #[schema(value_type = Option<SourceText>)]
    pub(super) source: Option<String>,
    /// Filter: only patterns that a consensus vote has endorsed (true), or only those it has not (false).
    pub(super) elevated: Option<bool>,
}

impl PatternSearchRequest {
    pub(super) fn take_query(&mut self) -> Result<QueryTextOrEmbedding, PatternError> {
        let position = parse_embedding(self.embedding.take(), self.embedder.take())?;
        match (self.query.take(), position) {
            (Some(text), None) => Ok(QueryTextOrEmbedding::Text(text.into())),
            (None, Some(position)) => Ok(QueryTextOrEmbedding::Embedding(position)),
            _ => Err(PatternError::TextOrEmbedding),
        }
    }
}

/// Signature that authenticates feedback.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = FeedbackSignature)]
pub(in crate::http) struct FeedbackSignature {
    /// Public key of the signer.
    #[schema(value_type = PublicKeyHex)]
    pub(super) public_key: String,
    /// Sequence number of the feedback; must exceed that of the signer's previous feedback on this pattern.
    #[schema(minimum = 1, extensions(("maximum" = json!(INTEGER_MAX))))]
    pub(super) number: u64,
    /// Signature over the prefix `bizra-pattern-feedback-v1:` followed by the canonical JSON of the feedback's `type`,
    /// `pattern`, `positive` and `number` fields.
    #[schema(value_type = SignatureHex)]
    pub(super) signature: String,
}

/// Positive or negative feedback on a stored pattern, which raises or lowers its confidence.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternFeedback, examples(json!({ "positive": true })))]
pub(in crate::http) struct FeedbackRequest {
    /// Whether the feedback is positive.
    pub(super) positive: bool,
    /// Optional signature of the feedback. All feedback changes the pattern's confidence score, but only signed
    /// feedback counts toward the minimum needed to propose the pattern for a consensus vote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) signed: Option<FeedbackSignature>,
}

/// Request for the node to sign positive or negative feedback on a pattern with its own key.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = FeedbackSignRequest, examples(json!({ "positive": true })))]
pub(in crate::http) struct FeedbackSignRequest {
    /// Whether the feedback is positive.
    pub(super) positive: bool,
    /// Sequence number of the feedback; must exceed that of the signer's previous feedback. Default: the current time
    /// in Unix milliseconds.
    #[schema(minimum = 1, extensions(("maximum" = json!(INTEGER_MAX))))]
    pub(super) number: Option<u64>,
}
