//! The pattern memory: `/api/v1/patterns`.

use std::sync::Arc;

use bizra_domain::embedding::EmbedderId;
use bizra_domain::gossip::FederationMode;
use bizra_domain::pattern::snapshot::{NearDuplicate, PatternMemoryStats, QueryTextOrEmbedding};
use bizra_domain::pattern::table::PatternInsertReport;
use bizra_domain::pattern::{
    CONTENT_BYTES_MAX, DIMENSIONS_MAX, EMBEDDER_CHARS_MAX, Pattern, PatternConsensusAcceptance,
    PatternEmbedding, PatternError, PatternId, PatternSubmitterName, PatternTags, RECALL_MAX,
    SIMILARITY_DEFAULT, StorePatternInput,
};
use bizra_gates::score::Score;
use bizra_proof::envelope::format_timestamp;
use bizra_proof::json::INTEGER_MAX;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::federation::ProposeResponse;
use crate::schema::{
    LessonOutcomeName, NO_CONTROL_CHARS_REGEX, PatternIdText, ProposalIdText, PublicKeyHex,
    SignatureHex, SimilarityNumber, SourceText, TagText, TimeText,
};

/// Default number of search results.
pub const SEARCH_LIMIT_DEFAULT: usize = 10;

/// Submitter name recorded for a stored pattern if the request gives none.
const SOURCE_DEFAULT: &str = "local";

/// Identity of an embedding model. Vectors of different embedders are never compared.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(as = Embedder, examples(json!({ "name": "all-MiniLM-L6-v2", "version": 1, "dimension": 384 })))]
pub struct EmbeddingModelDescriptor {
    /// Embedder name, without control characters.
    #[schema(
        min_length = 1,
        extensions(("maxLength" = json!(EMBEDDER_CHARS_MAX)), ("pattern" = json!(NO_CONTROL_CHARS_REGEX)))
    )]
    pub name: String,
    /// Embedder version. Different versions produce different vectors.
    #[schema(extensions(("maximum" = json!(u32::MAX))))]
    pub version: u32,
    /// Length of the embedding vectors.
    #[schema(minimum = 1, extensions(("maximum" = json!(DIMENSIONS_MAX))))]
    pub dimension: usize,
}

impl From<&EmbedderId> for EmbeddingModelDescriptor {
    fn from(id: &EmbedderId) -> Self {
        Self { name: id.name.clone(), version: id.version, dimension: id.dimension }
    }
}

/// Request to store a pattern: a short text with tags and an embedding, which can later be found by similarity.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({
    "content": "Ask before you delete.", "tags": ["style"], "source": "laptop",
})))]
pub struct StorePatternRequest {
    /// Text of the pattern; must not be blank. The length limit is in UTF-8 bytes.
    #[schema(min_length = 1, pattern = r"\S", extensions(("maxLength" = json!(CONTENT_BYTES_MAX))))]
    pub content: String,
    /// Topic tags.
    #[serde(default)]
    #[schema(value_type = Vec<TagText>)]
    pub tags: Vec<String>,
    /// Name of the source that reports the pattern, such as a node id. Default: `local`.
    #[schema(value_type = Option<SourceText>)]
    pub source: Option<String>,
    /// Precomputed embedding from `embedder`. If absent, the node embeds the content.
    #[schema(min_items = 1)]
    pub embedding: Option<Vec<f64>>,
    /// Embedder that produced `embedding`. Its dimension must match the vector's length.
    pub embedder: Option<EmbeddingModelDescriptor>,
}

impl StorePatternRequest {
    /// Validates the request.
    ///
    /// # Errors
    /// If the content, tags, source or embedding are invalid.
    pub fn into_validated_pattern(self) -> Result<StorePatternInput, PatternError> {
        let embedding = parse_embedding(self.embedding, self.embedder)?;
        let source = PatternSubmitterName::new(self.source.as_deref().unwrap_or(SOURCE_DEFAULT))?;
        StorePatternInput::new(&self.content, PatternTags::new(self.tags)?, source, embedding)
    }
}

/// Request to store several patterns (short texts with embeddings) at once.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternBatch, examples(json!({ "patterns": [{ "content": "Ask first." }] })))]
pub struct StorePatternBatchRequest {
    /// Patterns to store, processed in order.
    #[schema(min_items = 1)]
    pub patterns: Vec<StorePatternRequest>,
}

/// Pattern search request: either a query text, or an embedding with its embedder.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternRecallRequest, examples(json!({
    "query": "may I remove it?", "limit": 5, "tags": ["style"],
})))]
pub struct PatternSearchRequest {
    /// Query text, which the node embeds.
    #[schema(min_length = 1, extensions(("maxLength" = json!(CONTENT_BYTES_MAX))))]
    pub query: Option<String>,
    /// Query embedding from `embedder`.
    #[schema(min_items = 1)]
    pub embedding: Option<Vec<f64>>,
    /// Embedding model that produced `embedding`. Only patterns embedded by the same model are searched.
    pub embedder: Option<EmbeddingModelDescriptor>,
    /// Maximum number of results.
    #[schema(
        minimum = 1,
        extensions(("maximum" = json!(RECALL_MAX))),
        default = json!(SEARCH_LIMIT_DEFAULT)
    )]
    pub limit: Option<usize>,
    /// Minimum cosine similarity of a result.
    #[schema(minimum = -1, maximum = 1, default = json!(f64::from(SIMILARITY_DEFAULT)))]
    pub min_similarity: Option<f64>,
    /// Filter: only patterns with all of these tags.
    #[serde(default)]
    #[schema(value_type = Vec<TagText>)]
    pub tags: Vec<String>,
    /// Filter: only patterns from this source.
    #[schema(value_type = Option<SourceText>)]
    pub source: Option<String>,
    /// Filter: only patterns that a consensus vote has endorsed (true), or only those it has not (false).
    pub elevated: Option<bool>,
}

impl PatternSearchRequest {
    /// Removes and returns the text or the embedding to search for.
    ///
    /// # Errors
    /// Unless the request has exactly one of them, or if the embedding is invalid.
    pub fn take_query(&mut self) -> Result<QueryTextOrEmbedding, PatternError> {
        let embedding = parse_embedding(self.embedding.take(), self.embedder.take())?;
        match (self.query.take(), embedding) {
            (Some(text), None) => Ok(QueryTextOrEmbedding::Text(text.into())),
            (None, Some(embedding)) => Ok(QueryTextOrEmbedding::Embedding(embedding)),
            _ => Err(PatternError::TextOrEmbedding),
        }
    }
}

/// Signature that proves who gave positive or negative feedback on a stored pattern.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = FeedbackSignature)]
pub struct FeedbackSignature {
    /// Public key of the signer.
    #[schema(value_type = PublicKeyHex)]
    pub public_key: String,
    /// Sequence number of the feedback; must exceed that of the signer's previous feedback on this pattern.
    #[schema(minimum = 1, extensions(("maximum" = json!(INTEGER_MAX))))]
    pub number: u64,
    /// Signature over the prefix `bizra-pattern-feedback-v1:` followed by the canonical JSON of the feedback's `type`,
    /// `pattern`, `positive` and `number` fields.
    #[schema(value_type = SignatureHex)]
    pub signature: String,
}

/// Positive or negative feedback on a stored pattern, which raises or lowers its confidence.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternFeedback, examples(json!({ "positive": true })))]
pub struct FeedbackRequest {
    /// Whether the feedback is positive.
    pub positive: bool,
    /// Optional signature of the feedback. All feedback changes the pattern's confidence score, but only signed
    /// feedback counts toward the minimum needed to propose the pattern for a consensus vote.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signed: Option<FeedbackSignature>,
}

/// Request for the node to sign positive or negative feedback on a pattern with its own key.
#[derive(Clone, Debug, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = FeedbackSignRequest, examples(json!({ "positive": true })))]
pub struct SignPatternFeedbackRequest {
    /// Whether the feedback is positive.
    pub positive: bool,
    /// Sequence number of the feedback; must exceed that of the signer's previous feedback. Default: the current time
    /// in Unix milliseconds.
    #[schema(minimum = 1, extensions(("maximum" = json!(INTEGER_MAX))))]
    pub number: Option<u64>,
}

/// Result of storing one pattern (a short text with an embedding).
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternLearned)]
pub struct StorePatternResponse {
    /// ID of the resulting pattern; null if rejected.
    #[schema(value_type = Option<PatternIdText>, required)]
    pub id: Option<String>,
    /// Whether the pattern was `new`, already submitted by this source (`known`) or by another (`merged`), or
    /// `refused`.
    #[schema(value_type = LessonOutcomeName)]
    pub outcome: String,
    /// Similar stored patterns, nearest first. A pattern with similar wording may still have the opposite meaning.
    pub similar: Vec<SimilarPattern>,
    /// Confidence score of the stored pattern, 0 to 1, which feedback raises or lowers.
    #[schema(value_type = Option<Score>, required)]
    pub confidence: Option<f64>,
    /// Number of distinct nodes or clients that have submitted this pattern.
    #[schema(required)]
    pub evidence: Option<u64>,
    /// Patterns evicted to make space for this one.
    #[schema(value_type = Vec<PatternIdText>)]
    pub evicted: Vec<String>,
    /// Error code if the text was rejected; otherwise null.
    #[schema(required)]
    pub code: Option<String>,
    /// Human-readable error message; null unless rejected.
    #[schema(required)]
    pub error: Option<String>,
}

impl StorePatternResponse {
    /// Builds the response for a pattern that was stored, with its confidence at `now_ms` (Unix milliseconds).
    pub fn from_insert_report(report: &PatternInsertReport, now_ms: i64) -> Self {
        Self {
            id: Some(report.pattern.id.to_string()),
            outcome: report.outcome.as_str().to_owned(),
            similar: to_similar_patterns(&report.near_duplicates),
            confidence: Some(report.pattern.confidence_at(now_ms).value()),
            evidence: Some(report.pattern.submitter_count),
            evicted: report.evicted.iter().map(PatternId::to_string).collect(),
            code: None,
            error: None,
        }
    }

    /// Builds the entry of a batch response for a pattern that was rejected with `error`.
    pub fn from_error(code: &str, error: &PatternError) -> Self {
        Self {
            id: None,
            outcome: "refused".to_owned(),
            similar: Vec::new(),
            confidence: None,
            evidence: None,
            evicted: Vec::new(),
            code: Some(code.to_owned()),
            error: Some(error.to_string()),
        }
    }
}

/// A pattern with a cosine similarity of at least 0.9 to another one.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = SimilarPattern)]
pub struct SimilarPattern {
    /// Pattern ID.
    #[schema(value_type = PatternIdText)]
    pub id: String,
    /// Cosine similarity of the two embeddings.
    #[schema(value_type = SimilarityNumber)]
    pub similarity: f64,
}

/// Results of storing several patterns (short texts with embeddings) at once.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternsLearned)]
pub struct StorePatternBatchResponse {
    /// One result per pattern, in request order.
    pub results: Vec<StorePatternResponse>,
}

/// Consensus decision by which the validators endorsed ("elevated") a pattern.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternElevation)]
pub struct PatternConsensusDecision {
    /// ID of the committed proposal.
    #[schema(value_type = ProposalIdText)]
    pub proposal_id: String,
    /// Consensus height (sequence number) at which the proposal was committed.
    #[schema(minimum = 1)]
    pub height: u64,
    /// Consensus mode in which the decision was made; `solo` means that this node decided alone.
    #[schema(value_type = FederationMode)]
    pub mode: String,
    /// Number of validators at the time of the decision.
    #[schema(minimum = 1)]
    pub validators: u64,
    /// Time at which this node recorded the decision.
    #[schema(value_type = TimeText)]
    pub at: Option<String>,
}

impl From<PatternConsensusAcceptance> for PatternConsensusDecision {
    fn from(acceptance: PatternConsensusAcceptance) -> Self {
        Self {
            proposal_id: acceptance.proposal.to_string(),
            height: acceptance.height,
            mode: acceptance.consensus_mode().to_owned(),
            validators: acceptance.validators,
            at: format_timestamp(acceptance.at_ms),
        }
    }
}

/// A stored pattern (a short text with tags and an embedding), with its feedback and usage counts.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = Pattern)]
pub struct PatternResponse {
    /// Pattern ID: the digest of its content, tags and embedder.
    #[schema(value_type = PatternIdText)]
    pub id: String,
    /// Text of the pattern; null in responses that omit it.
    #[schema(required)]
    pub content: Option<String>,
    /// Topic tags.
    #[schema(value_type = Vec<TagText>)]
    pub tags: Vec<String>,
    /// Name of the node or client that first submitted the pattern.
    #[schema(value_type = SourceText)]
    pub source: String,
    /// Embedder that produced the pattern's embedding.
    pub embedder: EmbeddingModelDescriptor,
    /// Current confidence score of the pattern, 0 to 1, which feedback raises or lowers.
    #[schema(value_type = Score)]
    pub confidence: f64,
    /// Number of distinct nodes or clients that have submitted this pattern.
    #[schema(minimum = 1)]
    pub evidence: u64,
    /// Count of positive feedback.
    pub positive: u64,
    /// Count of negative feedback.
    pub negative: u64,
    /// Number of positive ratings of the pattern that carried a valid signature.
    pub signed_positive: u64,
    /// Number of distinct public keys that signed positive feedback on the pattern.
    pub signers: usize,
    /// Number of times the pattern was returned by a search, submitted again or given feedback; persisted every few
    /// seconds.
    pub uses: u64,
    /// Time at which the pattern was first stored.
    #[schema(value_type = TimeText)]
    pub learned_at: Option<String>,
    /// Time at which the pattern was last used.
    #[schema(value_type = TimeText)]
    pub used_at: Option<String>,
    /// Seconds since the pattern was stored.
    pub age_seconds: u64,
    /// Whether the pattern is protected from eviction.
    pub pinned: bool,
    /// Whether the pattern has enough signed positive feedback to be proposed for a consensus vote.
    pub candidate: bool,
    /// Whether the validators have endorsed ("elevated") the pattern by a consensus vote.
    pub is_elevated: bool,
    /// Consensus decision that endorsed the pattern; null if there is none.
    #[schema(required)]
    pub elevation: Option<PatternConsensusDecision>,
}

impl PatternResponse {
    /// Converts a stored pattern to its API form, with its confidence and age at `now_ms` (Unix milliseconds).
    pub fn from_pattern(pattern: &Pattern, content: Option<String>, now_ms: i64) -> Self {
        let (signed_positive, signers) = pattern.signed_upvote_and_signer_counts();
        let age_ms = now_ms.saturating_sub(pattern.learned_at_ms).max(0);
        Self {
            id: pattern.id.to_string(),
            content,
            tags: pattern.tags.iter().map(str::to_owned).collect(),
            source: pattern.source.as_str().to_owned(),
            embedder: EmbeddingModelDescriptor::from(&*pattern.embedder),
            confidence: pattern.confidence_at(now_ms).value(),
            evidence: pattern.submitter_count,
            positive: pattern.positives,
            negative: pattern.negatives,
            signed_positive,
            signers,
            uses: pattern.uses,
            learned_at: format_timestamp(pattern.learned_at_ms),
            used_at: format_timestamp(pattern.used_at_ms),
            age_seconds: age_ms.unsigned_abs() / 1000,
            pinned: pattern.is_pinned,
            candidate: pattern.can_be_proposed_to_consensus(now_ms),
            is_elevated: pattern.elevation.is_some(),
            elevation: pattern.elevation.map(PatternConsensusDecision::from),
        }
    }
}

/// Pattern search result.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternRecalled)]
pub struct PatternSearchHit {
    /// Cosine similarity to the query.
    #[schema(value_type = SimilarityNumber)]
    pub similarity: f64,
    /// Near-duplicates of this pattern, found among the search's best matches.
    pub similar: Vec<SimilarPattern>,
    /// The matching pattern.
    #[serde(flatten)]
    pub pattern: PatternResponse,
}

impl PatternSearchHit {
    /// Creates a search result. Similarities are rounded to six decimals.
    pub fn new(pattern: PatternResponse, similarity: f32, similar: &[NearDuplicate]) -> Self {
        Self {
            similarity: round_similarity(similarity),
            similar: to_similar_patterns(similar),
            pattern,
        }
    }
}

/// Pattern search results.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternsRecalled, examples(json!({ "patterns": [] })))]
pub struct PatternSearchResponse {
    /// Results, nearest first; ties are ordered by ID.
    pub patterns: Vec<PatternSearchHit>,
}

/// A page of patterns, newest first.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternPage, examples(json!({ "patterns": [], "next": null })))]
pub struct PatternListResponse {
    /// Up to `limit` patterns.
    pub patterns: Vec<PatternResponse>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    #[schema(value_type = Option<PatternIdText>, required)]
    pub next: Option<String>,
}

/// Number of stored patterns whose vectors come from one embedding model.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternEmbedder)]
pub struct PatternCountPerEmbeddingModel {
    /// Embedding model that produced the vectors.
    pub embedder: EmbeddingModelDescriptor,
    /// Number of stored patterns embedded by this model.
    pub patterns: usize,
}

/// Size and limits of the pattern memory, the node's store of short texts with embeddings.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternStats)]
pub struct PatternStatsResponse {
    /// Number of stored patterns.
    pub patterns: u64,
    /// Maximum number of patterns. Beyond it, the least valuable ones are evicted.
    pub patterns_max: u64,
    /// Total size in bytes: per pattern, its content, 4 bytes per dimension and 512 bytes of overhead.
    pub bytes: u64,
    /// Maximum total size, in bytes.
    pub bytes_max: u64,
    /// Number of distinct sources (such as node ids) that reported the stored patterns.
    pub sources: usize,
    /// Maximum number of stored patterns from one reporting source.
    pub source_patterns_max: u64,
    /// Maximum total size of the patterns that one source (submitter) may store, in bytes.
    pub source_bytes_max: u64,
    /// Number of patterns that the validators have endorsed by a consensus vote.
    pub elevated: usize,
    /// Number of patterns that are pinned, and so protected from eviction.
    pub pinned: usize,
    /// Number of patterns with enough signed positive feedback to be proposed for a consensus vote.
    pub candidates: usize,
    /// Memory used by the vectors and their index, in bytes.
    pub index_bytes: u64,
    /// Number of stored patterns per embedding model.
    pub embedders: Vec<PatternCountPerEmbeddingModel>,
}

impl From<PatternMemoryStats> for PatternStatsResponse {
    fn from(stats: PatternMemoryStats) -> Self {
        let to_count = |(id, patterns): &(Arc<EmbedderId>, usize)| PatternCountPerEmbeddingModel {
            embedder: EmbeddingModelDescriptor::from(&**id),
            patterns: *patterns,
        };
        Self {
            patterns: stats.usage.patterns,
            patterns_max: stats.limits.patterns_max,
            bytes: stats.usage.bytes,
            bytes_max: stats.limits.bytes_max,
            sources: stats.source_count,
            source_patterns_max: stats.limits.source_patterns_max,
            source_bytes_max: stats.limits.source_bytes_max,
            elevated: stats.elevated,
            pinned: stats.pinned,
            candidates: stats.candidates,
            index_bytes: stats.index_bytes,
            embedders: stats.embedders.iter().map(to_count).collect(),
        }
    }
}

/// Result of submitting feedback.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternFeedbackCounted)]
pub struct FeedbackResponse {
    /// Whether the feedback was counted; false for a duplicate.
    pub counted: bool,
    /// Updated pattern, without its content.
    pub pattern: PatternResponse,
}

/// Confirmation that a pattern was deleted.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternForgotten)]
pub struct DeletePatternResponse {
    /// Pattern ID.
    #[schema(value_type = PatternIdText)]
    pub id: String,
    /// Confirms that the pattern was deleted; always true.
    pub forgotten: bool,
}

/// Result of proposing a pattern for elevation (endorsement by a consensus vote).
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = PatternElevated)]
pub struct ProposePatternResponse {
    /// Pattern ID.
    #[schema(value_type = PatternIdText)]
    pub id: String,
    /// Whether the validators have endorsed ("elevated") the pattern by a consensus vote.
    pub is_elevated: bool,
    /// Consensus decision that endorsed the pattern; null if there is none.
    #[schema(required)]
    pub elevation: Option<PatternConsensusDecision>,
    /// Outcome of the proposal; null if its record is no longer stored.
    #[schema(required)]
    pub proposal: Option<ProposeResponse>,
}

/// Validates an optional embedding and its embedder, which must be given together.
fn parse_embedding(
    embedding: Option<Vec<f64>>,
    embedder: Option<EmbeddingModelDescriptor>,
) -> Result<Option<PatternEmbedding>, PatternError> {
    match (embedding, embedder) {
        (None, None) => Ok(None),
        (Some(vector), Some(EmbeddingModelDescriptor { name, version, dimension })) => {
            PatternEmbedding::new(EmbedderId { name, version, dimension }, &vector).map(Some)
        }
        (Some(_), None) | (None, Some(_)) => Err(PatternError::TextOrEmbedding),
    }
}

fn to_similar_patterns(patterns: &[NearDuplicate]) -> Vec<SimilarPattern> {
    let to_similar = |it: &NearDuplicate| SimilarPattern {
        id: it.id.to_string(),
        similarity: round_similarity(it.similarity),
    };
    patterns.iter().map(to_similar).collect()
}

/// Rounds a cosine similarity to six decimals, dropping digits beyond `f32` precision.
fn round_similarity(similarity: f32) -> f64 {
    libm::round(f64::from(similarity) * 1e6) / 1e6 + 0.0
}
