//! Response types of the pattern endpoints.

use std::sync::Arc;

use bizra_domain::embedding::EmbedderId;
use bizra_domain::gossip::FederationMode;
use bizra_domain::pattern::table::PatternInsertReport;
use bizra_domain::pattern::view::{NearDuplicate, PatternMemoryStats};
use bizra_domain::pattern::{Pattern, PatternConsensusAcceptance, PatternError, PatternId};
use bizra_gates::score::Score;
use bizra_proof::envelope::format_timestamp;
use serde::Serialize;
use utoipa::ToSchema;

use super::requests::EmbedderIdSchema;
use crate::http::federation::ProposeResponse;
use crate::http::openapi::forms::{
    LessonOutcomeName, PatternIdText, ProposalIdText, SimilarityNumber, SourceText, TagText,
    TimeText,
};
use crate::messages::pattern_memory::PatternMatch;

/// Result of storing one pattern (a short text with an embedding).
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternLearned)]
pub(in crate::http) struct LearnResponse {
    /// ID of the resulting pattern; null if rejected.
    #[schema(value_type = Option<PatternIdText>, required)]
    id: Option<String>,
    /// Whether the pattern was new, a duplicate, merged into a similar one, or refused.
    #[schema(value_type = LessonOutcomeName)]
    outcome: &'static str,
    /// Similar stored patterns, nearest first. A pattern with similar wording may still have the opposite meaning.
    similar: Vec<SimilarPattern>,
    /// Confidence score of the stored pattern, 0 to 1, which feedback raises or lowers.
    #[schema(value_type = Option<Score>, required)]
    confidence: Option<f64>,
    /// Number of sources that have reported the pattern.
    #[schema(required)]
    evidence: Option<u64>,
    /// Patterns evicted to make space for this one.
    #[schema(value_type = Vec<PatternIdText>)]
    evicted: Vec<String>,
    /// Error code if the text was rejected; otherwise null.
    #[schema(required)]
    code: Option<&'static str>,
    /// Human-readable error message; null unless rejected.
    #[schema(required)]
    error: Option<String>,
}

impl LearnResponse {
    pub(super) fn from_insert_report(learned: &PatternInsertReport, now_ms: i64) -> Self {
        Self {
            id: Some(learned.pattern.id.to_string()),
            outcome: learned.learning.as_str(),
            similar: to_similar_patterns(&learned.similar),
            confidence: Some(learned.pattern.confidence_at(now_ms).value()),
            evidence: Some(learned.pattern.evidence),
            evicted: learned.evicted.iter().map(PatternId::to_string).collect(),
            code: None,
            error: None,
        }
    }

    pub(super) fn refused(code: &'static str, error: &PatternError) -> Self {
        Self {
            id: None,
            outcome: "refused",
            similar: Vec::new(),
            confidence: None,
            evidence: None,
            evicted: Vec::new(),
            code: Some(code),
            error: Some(error.to_string()),
        }
    }
}

/// A pattern with a cosine similarity of at least 0.9 to another one.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = SimilarPattern)]
pub(in crate::http) struct SimilarPattern {
    /// Pattern ID.
    #[schema(value_type = PatternIdText)]
    id: String,
    /// Cosine similarity of the two embeddings.
    #[schema(value_type = SimilarityNumber)]
    similarity: f64,
}

fn to_similar_patterns(patterns: &[NearDuplicate]) -> Vec<SimilarPattern> {
    let similar = |it: &NearDuplicate| SimilarPattern {
        id: it.id.to_string(),
        similarity: round_similarity(it.similarity),
    };
    patterns.iter().map(similar).collect()
}

/// Results of learning a batch of patterns.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternsLearned)]
pub(in crate::http) struct LearnBatchResponse {
    /// One result per pattern, in request order.
    pub(super) results: Vec<LearnResponse>,
}

/// Consensus decision by which the validators endorsed ("elevated") a pattern.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternElevation)]
pub(in crate::http) struct PatternConsensusDecision {
    /// ID of the committed proposal.
    #[schema(value_type = ProposalIdText)]
    proposal_id: String,
    /// Consensus height (sequence number) at which the proposal was committed.
    #[schema(minimum = 1)]
    height: u64,
    /// Consensus mode in which the decision was made; `solo` means that this node decided alone.
    #[schema(value_type = FederationMode)]
    mode: &'static str,
    /// Number of validators at the time of the decision.
    #[schema(minimum = 1)]
    validators: u64,
    /// Time at which this node recorded the decision.
    #[schema(value_type = TimeText)]
    at: Option<String>,
}

impl From<PatternConsensusAcceptance> for PatternConsensusDecision {
    fn from(it: PatternConsensusAcceptance) -> Self {
        Self {
            proposal_id: it.proposal.to_string(),
            height: it.height,
            mode: it.consensus_mode(),
            validators: it.validators,
            at: format_timestamp(it.at_ms),
        }
    }
}

/// A stored pattern (a short text with tags and an embedding), with its feedback and usage counts.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Pattern)]
pub(in crate::http) struct PatternResponse {
    /// Pattern ID: the digest of its content, tags and embedder.
    #[schema(value_type = PatternIdText)]
    id: String,
    /// Text of the pattern; null in responses that omit it.
    #[schema(required)]
    content: Option<String>,
    /// Topic tags.
    #[schema(value_type = Vec<TagText>)]
    tags: Vec<String>,
    /// Source that first reported the pattern.
    #[schema(value_type = SourceText)]
    source: String,
    /// Embedder that produced the pattern's embedding.
    embedder: EmbedderIdSchema,
    /// Current confidence score of the pattern, 0 to 1, which feedback raises or lowers.
    #[schema(value_type = Score)]
    confidence: f64,
    /// Number of sources that have reported the pattern.
    #[schema(minimum = 1)]
    evidence: u64,
    /// Count of positive feedback.
    positive: u64,
    /// Count of negative feedback.
    negative: u64,
    /// Count of signed positive feedback.
    signed_positive: u64,
    /// Number of distinct public keys that signed positive feedback on the pattern.
    signers: usize,
    /// Number of times the pattern was returned by a search, submitted again or given feedback; persisted every few
    /// seconds.
    uses: u64,
    /// Time at which the pattern was learned.
    #[schema(value_type = TimeText)]
    learned_at: Option<String>,
    /// Time at which the pattern was last used.
    #[schema(value_type = TimeText)]
    used_at: Option<String>,
    /// Seconds since the pattern was stored.
    age_seconds: u64,
    /// Whether the pattern is protected from eviction.
    pinned: bool,
    /// Whether the pattern has enough signed positive feedback to be proposed for a consensus vote.
    candidate: bool,
    /// Whether the validators have endorsed ("elevated") the pattern by a consensus vote.
    is_elevated: bool,
    /// Consensus decision that endorsed the pattern; null if there is none.
    #[schema(required)]
    elevation: Option<PatternConsensusDecision>,
}

impl PatternResponse {
    pub(super) fn from_pattern(pattern: &Pattern, content: Option<String>, now_ms: i64) -> Self {
        let (signed_positive, signers) = pattern.signed_upvote_and_signer_counts();
        let age_ms = now_ms.saturating_sub(pattern.learned_at_ms).max(0);
        Self {
            id: pattern.id.to_string(),
            content,
            tags: pattern.tags.iter().map(str::to_owned).collect(),
            source: pattern.source.as_str().to_owned(),
            embedder: EmbedderIdSchema::from(&*pattern.embedder),
            confidence: pattern.confidence_at(now_ms).value(),
            evidence: pattern.evidence,
            positive: pattern.positives,
            negative: pattern.negatives,
            signed_positive,
            signers,
            uses: pattern.uses,
            learned_at: format_timestamp(pattern.learned_at_ms),
            used_at: format_timestamp(pattern.used_at_ms),
            age_seconds: age_ms.unsigned_abs() / 1000,
            pinned: pattern.is_pinned,
            candidate: pattern.is_proposable(now_ms),
            is_elevated: pattern.elevation.is_some(),
            elevation: pattern.elevation.map(PatternConsensusDecision::from),
        }
    }
}

/// Pattern search result.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternRecalled)]
pub(in crate::http) struct PatternSearchHit {
    /// Cosine similarity to the query.
    #[schema(value_type = SimilarityNumber)]
    similarity: f64,
    /// Near-duplicates of this pattern, found among the search's best matches.
    similar: Vec<SimilarPattern>,
    #[serde(flatten)]
    pattern: PatternResponse,
}

impl PatternSearchHit {
    pub(super) fn from_match(recalled: PatternMatch, now_ms: i64) -> Self {
        let pattern =
            PatternResponse::from_pattern(&recalled.pattern, Some(recalled.content), now_ms);
        let similar = to_similar_patterns(&recalled.similar);
        Self { similarity: round_similarity(recalled.similarity), similar, pattern }
    }
}

/// Pattern search results.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternsRecalled, examples(json!({ "patterns": [] })))]
pub(in crate::http) struct PatternSearchResponse {
    /// Results, nearest first; ties are ordered by ID.
    pub(super) patterns: Vec<PatternSearchHit>,
}

/// A page of patterns, newest first.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternPage, examples(json!({ "patterns": [], "next": null })))]
pub(in crate::http) struct PatternListResponse {
    /// Up to `limit` patterns.
    pub(super) patterns: Vec<PatternResponse>,
    /// Cursor to pass as `after` for the next page; null on the last page.
    #[schema(value_type = Option<PatternIdText>, required)]
    pub(super) next: Option<String>,
}

/// Number of stored patterns whose vectors come from one embedding model.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternEmbedder)]
pub(in crate::http) struct PatternCountForEmbedder {
    /// Embedding model that produced the vectors.
    embedder: EmbedderIdSchema,
    /// Number of stored patterns embedded by this model.
    patterns: usize,
}

/// Size and limits of the pattern memory, the node's store of short texts with embeddings.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternStats)]
pub(in crate::http) struct PatternStatsResponse {
    /// Number of stored patterns.
    patterns: u64,
    /// Maximum number of patterns. Beyond it, the least valuable ones are evicted.
    patterns_max: u64,
    /// Total size in bytes: per pattern, its content, 4 bytes per dimension and 512 bytes of overhead.
    bytes: u64,
    /// Maximum total size, in bytes.
    bytes_max: u64,
    /// Number of distinct sources (such as node ids) that reported the stored patterns.
    sources: usize,
    /// Maximum number of stored patterns from one reporting source.
    source_patterns_max: u64,
    /// Maximum total size of the patterns that one source (submitter) may store, in bytes.
    source_bytes_max: u64,
    /// Number of patterns that the validators have endorsed by a consensus vote.
    elevated: usize,
    /// Number of patterns that are pinned, and so protected from eviction.
    pinned: usize,
    /// Number of patterns with enough signed positive feedback to be proposed for a consensus vote.
    candidates: usize,
    /// Memory used by the vectors and their index, in bytes.
    index_bytes: u64,
    /// Number of stored patterns per embedding model.
    embedders: Vec<PatternCountForEmbedder>,
}

impl From<PatternMemoryStats> for PatternStatsResponse {
    fn from(it: PatternMemoryStats) -> Self {
        let embedder = |(id, patterns): &(Arc<EmbedderId>, usize)| PatternCountForEmbedder {
            embedder: EmbedderIdSchema::from(&**id),
            patterns: *patterns,
        };
        Self {
            patterns: it.held.patterns,
            patterns_max: it.bounds.patterns_max,
            bytes: it.held.bytes,
            bytes_max: it.bounds.bytes_max,
            sources: it.sources,
            source_patterns_max: it.bounds.source_patterns_max,
            source_bytes_max: it.bounds.source_bytes_max,
            elevated: it.elevated,
            pinned: it.pinned,
            candidates: it.candidates,
            index_bytes: it.index_bytes,
            embedders: it.embedders.iter().map(embedder).collect(),
        }
    }
}

/// Result of submitting feedback.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternFeedbackCounted)]
pub(in crate::http) struct FeedbackResponse {
    /// Whether the feedback was counted; false for a duplicate.
    pub(super) counted: bool,
    /// Updated pattern, without its content.
    pub(super) pattern: PatternResponse,
}

/// Confirmation that a pattern was deleted.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternForgotten)]
pub(in crate::http) struct DeletePatternResponse {
    /// Pattern ID.
    #[schema(value_type = PatternIdText)]
    pub(super) id: String,
    /// Confirms that the pattern was deleted; always true.
    pub(super) forgotten: bool,
}

/// Result of proposing a pattern for elevation (endorsement by a consensus vote).
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PatternElevated)]
pub(in crate::http) struct ProposePatternResponse {
    /// Pattern ID.
    #[schema(value_type = PatternIdText)]
    pub(super) id: String,
    /// Whether the validators have endorsed ("elevated") the pattern by a consensus vote.
    pub(super) is_elevated: bool,
    /// Consensus decision that endorsed the pattern; null if there is none.
    #[schema(required)]
    pub(super) elevation: Option<PatternConsensusDecision>,
    /// Outcome of the proposal; null if its record is no longer stored.
    #[schema(required)]
    pub(super) proposal: Option<ProposeResponse>,
}

/// Rounds a cosine similarity to six decimals, dropping digits beyond `f32` precision.
fn round_similarity(similarity: f32) -> f64 {
    libm::round(f64::from(similarity) * 1e6) / 1e6 + 0.0
}
