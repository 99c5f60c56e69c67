//! Stored metadata of a pattern, apart from its text and embedding.

use std::sync::Arc;

use bizra_proof::identity::PublicKey;
use serde::{Deserialize, Serialize};

use crate::embedding::EmbedderId;
use crate::federation::ProposalId;
use crate::pattern::confidence::retention_score;
use crate::pattern::document::DocumentId;
use crate::pattern::{
    Confidence, PatternError, PatternId, PatternSubmissionId, PatternSubmitterName, PatternTags,
};

/// Minimum number of signed upvotes that a pattern needs before it may be proposed to the federation's consensus.
pub const POSITIVES_MIN: u64 = 9;

/// Minimum number of distinct keys that must have signed positive feedback before a pattern is proposed.
pub const SIGNERS_MIN: usize = 3;

/// Maximum number of keys that may sign feedback on one pattern; several times the number needed to propose it.
pub const SIGNERS_MAX: usize = 32;

/// Maximum number of submitters remembered per pattern, to recognize repeated submissions. The oldest is dropped first.
pub const SUBMISSIONS_MAX: usize = 64;

/// Fixed overhead per pattern besides its content and embedding, in bytes.
const OVERHEAD_BYTES: u64 = 512;

/// A public key that signed feedback on a pattern, with a summary of that feedback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PerSignerFeedbackSummary {
    /// Public key of the signer.
    pub key: PublicKey,
    /// Sequence number of the key's last feedback.
    pub last_sequence: u64,
    /// Whether the last feedback was positive.
    pub is_last_positive: bool,
    /// Number of positive feedbacks from this key.
    pub positives: u64,
}

/// The consensus decision that accepted (elevated) a proposed pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PatternConsensusAcceptance {
    /// Id of the committed proposal.
    pub proposal: ProposalId,
    /// Height of the block, or sequence number of the decision, that accepted the pattern.
    pub height: u64,
    /// Number of validators at the time of the decision; 1 if this node decided alone.
    pub validators: u64,
    /// Time at which this node recorded the decision, in Unix milliseconds.
    pub at_ms: i64,
}

impl PatternConsensusAcceptance {
    /// Returns how the pattern was accepted: `solo` if a single validator decided, otherwise `federated`.
    pub fn consensus_mode(&self) -> &'static str {
        if self.validators == 1 { "solo" } else { "federated" }
    }
}

/// Metadata of a pattern: a short text that the node stores and recalls by similarity. Text and embedding are stored
/// separately.
#[derive(Clone, Debug, PartialEq)]
pub struct Pattern {
    /// Digest of the content, tags and embedder.
    pub id: PatternId,
    /// Sequence number among the patterns that this node has learned, from 1.
    pub sequence: u64,
    /// The embedder that produced the vector.
    pub embedder: Arc<EmbedderId>,
    /// Topic tags.
    pub tags: PatternTags,
    /// Name of the client or agent that first submitted the pattern.
    pub source: PatternSubmitterName,
    /// Size of the content, in bytes.
    pub content_bytes: u32,
    /// Creation time, in Unix milliseconds.
    pub learned_at_ms: i64,
    /// Time at which the pattern was last retrieved, submitted by a new client or voted on, in Unix milliseconds.
    pub used_at_ms: i64,
    /// Number of times that the pattern was retrieved, submitted by a new client or voted on.
    pub uses: u64,
    /// Number of clients or agents that submitted the pattern; at least 1. In data from earlier versions of the node,
    /// it includes submissions of similar texts.
    pub submitter_count: u64,
    /// Confidence in the pattern at the time of its last use, before any decay since.
    pub confidence: Confidence,
    /// Number of positive feedbacks.
    pub positives: u64,
    /// Number of negative feedbacks.
    pub negatives: u64,
    /// Keys that signed feedback.
    pub signers: Vec<PerSignerFeedbackSummary>,
    /// Whether the pattern is pinned against eviction.
    pub is_pinned: bool,
    /// The consensus decision that accepted (elevated) the pattern, if any.
    pub elevation: Option<PatternConsensusAcceptance>,
    /// Id of the pending consensus proposal for this pattern, if any.
    pub pending_proposal: Option<ProposalId>,
    /// Ids of the pattern's recent submissions, one per source, oldest first. Used for deduplication.
    pub submissions: Vec<PatternSubmissionId>,
    /// The private document that the pattern is a chunk of, if any.
    pub document: Option<Arc<DocumentId>>,
}

impl Pattern {
    /// Size of the pattern in bytes, as counted against storage limits: its content, four bytes per embedding
    /// dimension, and 512 bytes of overhead.
    pub fn quota_usage_bytes(&self) -> u64 {
        pattern_quota_usage_bytes(self.content_bytes as usize, self.embedder.dimension)
    }

    /// Returns the confidence in the pattern at `now_ms`. Confidence decays while a pattern is unused.
    pub fn confidence_at(&self, now_ms: i64) -> Confidence {
        self.confidence.decayed(now_ms.saturating_sub(self.used_at_ms))
    }

    /// Eviction score at `now_ms`; the lowest is evicted first.
    pub fn retention_score_at(&self, now_ms: i64) -> f64 {
        let unused_ms = now_ms.saturating_sub(self.used_at_ms);
        retention_score(self.confidence_at(now_ms), unused_ms, self.uses)
    }

    /// Whether the pattern is exempt from eviction: pinned, proposed to consensus, or accepted by it.
    pub fn is_exempt_from_eviction(&self) -> bool {
        self.is_pinned || self.elevation.is_some() || self.pending_proposal.is_some()
    }

    /// Returns the number of signed upvotes on the pattern, and the number of distinct keys that signed them.
    pub fn signed_upvote_and_signer_counts(&self) -> (u64, usize) {
        let upvoters = self.signers.iter().filter(|signer| signer.positives > 0);
        let sum = upvoters.clone().fold(0_u64, |sum, it| sum.saturating_add(it.positives));
        (sum, upvoters.count())
    }

    /// Whether the pattern qualifies to be proposed to consensus at `now_ms`, and has not been accepted yet.
    pub fn can_be_proposed_to_consensus(&self, now_ms: i64) -> bool {
        self.elevation.is_none() && self.check_eligible_for_proposal(now_ms).is_ok()
    }

    /// Checks that confidence and signed feedback qualify the pattern for a proposal at `now_ms`.
    ///
    /// # Errors
    /// [`PatternError::NotEligible`] with the current values.
    pub fn check_eligible_for_proposal(&self, now_ms: i64) -> Result<(), PatternError> {
        let confidence = self.confidence_at(now_ms);
        let (positives, signers) = self.signed_upvote_and_signer_counts();
        let is_candidate = confidence >= Confidence::ELEVATION_MIN
            && positives >= POSITIVES_MIN
            && signers >= SIGNERS_MIN;
        if is_candidate {
            return Ok(());
        }
        Err(PatternError::NotEligible { confidence: confidence.value(), positives, signers })
    }

    /// Records that the pattern was used `use_count` times, last at `at_ms`, and stores its confidence as decayed up to
    /// that time.
    pub fn record_use(&mut self, at_ms: i64, use_count: u64) {
        self.confidence = self.confidence_at(at_ms);
        self.used_at_ms = self.used_at_ms.max(at_ms);
        self.uses = self.uses.saturating_add(use_count);
    }

    /// Serializes the pattern for the store, as MessagePack with field names.
    ///
    /// # Errors
    /// None in practice: every field is serializable.
    pub fn to_bytes(&self) -> Result<Vec<u8>, String> {
        rmp_serde::to_vec_named(&StoredPattern::from(self)).map_err(|error| error.to_string())
    }

    /// Parses the output of [`Pattern::to_bytes`].
    ///
    /// # Errors
    /// A human-readable message if the bytes are not a valid pattern.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, String> {
        let stored: StoredPattern =
            rmp_serde::from_slice(bytes).map_err(|error| error.to_string())?;
        stored.try_into()
    }
}

/// Returns the bytes that a pattern counts toward the storage limits, given its content size and embedding dimension.
pub fn pattern_quota_usage_bytes(content_bytes: usize, dimension: usize) -> u64 {
    content_bytes as u64 + 4 * dimension as u64 + OVERHEAD_BYTES
}

/// Storage format of a pattern.
#[derive(Debug, Serialize, Deserialize)]
struct StoredPattern {
    id: [u8; 16],
    number: u64,
    embedder: (String, u32, u32),
    tags: Vec<String>,
    source: String,
    content_bytes: u32,
    learned_at_ms: i64,
    used_at_ms: i64,
    uses: u64,
    evidence: u64,
    confidence: u32,
    positives: u64,
    negatives: u64,
    signers: Vec<([u8; 32], u64, bool, u64)>,
    pinned: bool,
    elevation: Option<([u8; 32], u64, u64, i64)>,
    proposed: Option<[u8; 32]>,
    observations: Vec<[u8; 16]>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    document: Option<DocumentId>,
}

impl From<&Pattern> for StoredPattern {
    fn from(pattern: &Pattern) -> Self {
        let EmbedderId { name, version, dimension } = &*pattern.embedder;
        let encode_signer = |it: &PerSignerFeedbackSummary| {
            (*it.key.as_bytes(), it.last_sequence, it.is_last_positive, it.positives)
        };
        let encode_elevation =
            |it: &PatternConsensusAcceptance| (it.proposal.0, it.height, it.validators, it.at_ms);
        Self {
            id: pattern.id.0,
            number: pattern.sequence,
            // At most 4096.
            embedder: (name.clone(), *version, u32::try_from(*dimension).unwrap_or(u32::MAX)),
            tags: pattern.tags.iter().map(str::to_owned).collect(),
            source: pattern.source.as_str().to_owned(),
            content_bytes: pattern.content_bytes,
            learned_at_ms: pattern.learned_at_ms,
            used_at_ms: pattern.used_at_ms,
            uses: pattern.uses,
            evidence: pattern.submitter_count,
            confidence: pattern.confidence.millionths(),
            positives: pattern.positives,
            negatives: pattern.negatives,
            signers: pattern.signers.iter().map(encode_signer).collect(),
            pinned: pattern.is_pinned,
            elevation: pattern.elevation.as_ref().map(encode_elevation),
            proposed: pattern.pending_proposal.map(|proposal| proposal.0),
            observations: pattern.submissions.iter().map(|it| it.0).collect(),
            document: pattern.document.as_deref().cloned(),
        }
    }
}

impl TryFrom<StoredPattern> for Pattern {
    type Error = String;

    fn try_from(stored: StoredPattern) -> Result<Self, String> {
        let to_message = |error: PatternError| error.to_string();
        let (name, version, dimension) = stored.embedder;
        let dimension = usize::try_from(dimension).map_err(|error| error.to_string())?;
        let decode_signer =
            |(key, last_sequence, is_last_positive, positives): ([u8; 32], u64, bool, u64)| {
                let key = PublicKey::from_bytes(&key).map_err(|error| error.to_string())?;
                Ok::<_, String>(PerSignerFeedbackSummary {
                    key,
                    last_sequence,
                    is_last_positive,
                    positives,
                })
            };
        Ok(Self {
            id: PatternId(stored.id),
            sequence: stored.number,
            embedder: Arc::new(EmbedderId { name, version, dimension }),
            tags: PatternTags::new(stored.tags).map_err(to_message)?,
            source: PatternSubmitterName::new(&stored.source).map_err(to_message)?,
            content_bytes: stored.content_bytes,
            learned_at_ms: stored.learned_at_ms,
            used_at_ms: stored.used_at_ms,
            uses: stored.uses,
            submitter_count: stored.evidence,
            confidence: Confidence::from_millionths(stored.confidence),
            positives: stored.positives,
            negatives: stored.negatives,
            signers: stored.signers.into_iter().map(decode_signer).collect::<Result<_, _>>()?,
            is_pinned: stored.pinned,
            elevation: stored.elevation.map(|(proposal, height, validators, at_ms)| {
                PatternConsensusAcceptance {
                    proposal: ProposalId(proposal),
                    height,
                    validators,
                    at_ms,
                }
            }),
            pending_proposal: stored.proposed.map(ProposalId),
            submissions: stored.observations.into_iter().map(PatternSubmissionId).collect(),
            document: stored.document.map(Arc::new),
        })
    }
}
