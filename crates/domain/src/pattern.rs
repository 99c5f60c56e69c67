//! Pattern memory: short texts that the node has learned, each with an embedding for similarity search.
//!
//! A pattern's id is the digest of its content, tags and embedder, so learning is idempotent across callers.
//! Deduplication is by exact text only: "allowed" and "not allowed" are neighbours for every embedder but mean the
//! opposite. This module does no I/O and reads no clock: [`table::PatternTable`] decides what to store and evict, and
//! returns the changes as rows for the caller to persist.

pub mod confidence;
pub mod document;
mod error;
pub mod feedback;
pub mod index;
mod quantise;
pub mod record;
pub mod snapshot;
pub mod sources;
pub mod table;

use std::fmt;
use std::sync::Arc;

use bizra_proof::digest::domain_separated_digest;
use bizra_proof::{bytes, json};
use icu_normalizer::ComposingNormalizerBorrowed;
use serde_json::json;

use crate::embedding::EmbedderId;
use crate::name::is_ascii_identifier;
pub use crate::pattern::confidence::Confidence;
use crate::pattern::document::DocumentId;
pub use crate::pattern::error::PatternError;
pub use crate::pattern::record::{Pattern, PatternConsensusAcceptance, PerSignerFeedbackSummary};

/// Prefix of a pattern id.
const ID_PREFIX: &str = "pat_";

/// Value of the `type` field in the JSON that is hashed for a pattern's id.
const TYPE: &str = "bizra-pattern-v1";

/// Maximum content size, in bytes: a few pages of text.
pub const CONTENT_BYTES_MAX: usize = 32 << 10;

/// Maximum number of tags per pattern.
pub const TAGS_MAX: usize = 16;

/// Maximum length of a tag, in characters.
pub const TAG_CHARS_MAX: usize = 64;

/// Maximum length of a source name (the client or agent that submitted a pattern), in characters.
pub const SOURCE_CHARS_MAX: usize = 128;

/// Maximum embedding dimension, chosen to fit the largest common embedding models.
pub const DIMENSIONS_MAX: usize = 4096;

/// Maximum length of an embedder name, in characters.
pub const EMBEDDER_CHARS_MAX: usize = 128;

/// Maximum number of patterns stored in one batch. Limited because each needs a similarity search over all patterns.
pub const BATCH_MAX: usize = 256;

/// Maximum number of results of a pattern similarity search (recall).
pub const RECALL_MAX: usize = 100;

/// Default minimum cosine similarity of a pattern search result.
pub const SIMILARITY_DEFAULT: f32 = 0.5;

/// Cosine similarity from which two patterns are reported as near-duplicates.
///
/// Near-duplicates are only reported, not merged: nearly the same words can have the opposite meaning.
pub const NEAR_DUPLICATE_SIMILARITY_MIN: f32 = 0.9;

/// Maximum number of near-duplicates reported per pattern.
pub const NEAR_DUPLICATES_MAX: usize = 5;

/// Pattern id: the first 16 bytes of the digest of content, tags and embedder. Formatted as `pat_` and 32 hex digits.
#[derive(Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PatternId(pub [u8; 16]);

impl PatternId {
    /// Parses `pat_` and 32 lower-case hex digits; `None` for anything else.
    pub fn from_text(text: &str) -> Option<Self> {
        bytes::from_hex(text.strip_prefix(ID_PREFIX)?).ok().map(Self)
    }
}

impl fmt::Display for PatternId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{ID_PREFIX}{}", bytes::to_hex(&self.0))
    }
}

impl fmt::Debug for PatternId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// An L2-normalized embedding, with the id of its embedder.
#[derive(Clone, Debug, PartialEq)]
pub struct PatternEmbedding {
    embedder: Arc<EmbedderId>,
    unit_vector: Arc<[f32]>,
}

impl PatternEmbedding {
    /// Validates and L2-normalizes a vector produced by `embedder`.
    ///
    /// # Errors
    /// [`PatternError`] if the embedder id is invalid, or the vector has the wrong dimension, is not finite or is zero.
    pub fn new(embedder: EmbedderId, components: &[f64]) -> Result<Self, PatternError> {
        let has_valid_name = (1..=EMBEDDER_CHARS_MAX).contains(&embedder.name.chars().count())
            && !embedder.name.chars().any(char::is_control);
        if !has_valid_name || !(1..=DIMENSIONS_MAX).contains(&embedder.dimension) {
            return Err(PatternError::InvalidEmbedder);
        }
        if components.len() != embedder.dimension {
            let expected = embedder.dimension;
            return Err(PatternError::DimensionMismatch { found: components.len(), expected });
        }
        if let Some(at) = components.iter().position(|number| !number.is_finite()) {
            return Err(PatternError::NotFinite { at });
        }
        // Scale by the largest magnitude first, so that the squares neither overflow nor underflow.
        let largest = components.iter().fold(0.0_f64, |largest, number| largest.max(number.abs()));
        if largest == 0.0 {
            return Err(PatternError::ZeroVector);
        }
        let scaled = components.iter().map(|number| number / largest);
        let norm = libm::sqrt(scaled.clone().map(|number| number * number).sum());
        #[expect(clippy::cast_possible_truncation, reason = "components are within -1..=1")]
        let unit_vector = scaled.map(|number| (number / norm) as f32).collect();
        Ok(Self { embedder: Arc::new(embedder), unit_vector })
    }

    /// Validates and L2-normalizes the `f32` output of a local embedder.
    ///
    /// # Errors
    /// As [`PatternEmbedding::new`].
    pub fn from_f32(embedder: &EmbedderId, components: &[f32]) -> Result<Self, PatternError> {
        let components: Vec<f64> = components.iter().map(|number| f64::from(*number)).collect();
        Self::new(embedder.clone(), &components)
    }

    /// The embedder that produced the vector.
    pub fn embedder(&self) -> &Arc<EmbedderId> {
        &self.embedder
    }

    /// The unit vector. Shape: `[dimension]`.
    pub fn unit_vector(&self) -> &Arc<[f32]> {
        &self.unit_vector
    }
}

/// A sorted set of tags.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PatternTags(Box<[Box<str>]>);

impl PatternTags {
    /// Validates, sorts and deduplicates tags.
    ///
    /// # Errors
    /// [`PatternError`] for too many tags or an invalid one.
    pub fn new(tags: Vec<String>) -> Result<Self, PatternError> {
        if tags.len() > TAGS_MAX {
            return Err(PatternError::TooManyTags { found: tags.len() });
        }
        let is_valid_tag = |tag: &String| {
            let is_short = tag.len() <= 4 * TAG_CHARS_MAX && tag.chars().count() <= TAG_CHARS_MAX;
            !tag.is_empty() && is_short && !tag.chars().any(char::is_control)
        };
        if !tags.iter().all(is_valid_tag) {
            return Err(PatternError::InvalidTag);
        }
        let mut tags: Vec<Box<str>> = tags.into_iter().map(String::into_boxed_str).collect();
        tags.sort_unstable();
        tags.dedup();
        Ok(Self(tags.into()))
    }

    /// Iterates over the tags in sorted order.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|tag| &**tag)
    }

    /// Whether this set contains all of `others`.
    pub fn contains_all(&self, others: &Self) -> bool {
        others.0.iter().all(|tag| self.0.binary_search(tag).is_ok())
    }
}

/// Name of the client or agent that submitted a pattern, safe to use in paths and logs.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PatternSubmitterName(Arc<str>);

impl PatternSubmitterName {
    /// Validates a source name.
    ///
    /// # Errors
    /// [`PatternError::InvalidSource`] for other than 1 to [`SOURCE_CHARS_MAX`] letters, digits, `.`, `_`,
    /// `:` and `-`.
    pub fn new(text: &str) -> Result<Self, PatternError> {
        if is_ascii_identifier(text, b"._:-", SOURCE_CHARS_MAX) {
            Ok(Self(text.into()))
        } else {
            Err(PatternError::InvalidSource)
        }
    }

    /// The name as a string.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

/// A validated request to store a pattern: its text, tags, source and optional embedding.
#[derive(Clone, Debug, PartialEq)]
pub struct StorePatternInput {
    content: Arc<str>,
    tags: PatternTags,
    source: PatternSubmitterName,
    embedding: Option<PatternEmbedding>,
    document: Option<Arc<DocumentId>>,
}

impl StorePatternInput {
    /// Creates a pattern to be stored, normalizing `content` with [`normalize_unicode_and_line_ends`]. If `embedding`
    /// is `None`, the node computes one.
    ///
    /// # Errors
    /// [`PatternError::ContentSize`].
    pub fn new(
        content: &str,
        tags: PatternTags,
        source: PatternSubmitterName,
        embedding: Option<PatternEmbedding>,
    ) -> Result<Self, PatternError> {
        let content = normalize_unicode_and_line_ends(content);
        let found = content.len();
        if !(1..=CONTENT_BYTES_MAX).contains(&found) {
            return Err(PatternError::ContentSize { found });
        }
        Ok(Self { content: content.into(), tags, source, embedding, document: None })
    }

    /// Normalized text of the pattern.
    pub fn content(&self) -> &Arc<str> {
        &self.content
    }

    /// Topic tags.
    pub fn tags(&self) -> &PatternTags {
        &self.tags
    }

    /// Embedding, if known.
    pub fn embedding(&self) -> Option<&PatternEmbedding> {
        self.embedding.as_ref()
    }

    /// Sets the embedding.
    #[must_use]
    pub fn with_embedding(self, embedding: PatternEmbedding) -> Self {
        Self { embedding: Some(embedding), ..self }
    }

    /// Computes the pattern's id for the embedding model `embedder`, and a submission id that detects repeated
    /// submissions of the pattern by the same source.
    ///
    /// # Errors
    /// None in practice: strings and integers always have a canonical form.
    pub fn pattern_and_submission_ids(
        &self,
        embedder: &EmbedderId,
    ) -> Result<(PatternId, PatternSubmissionId), PatternError> {
        let mut fields = json!({
            "type": TYPE,
            "content": &*self.content,
            "tags": self.tags.iter().collect::<Vec<_>>(),
            "embedder": { "name": embedder.name, "version": embedder.version,
                "dimension": embedder.dimension },
        });
        if let Some(document) = &self.document {
            // Equal texts of two documents or accounts must not merge.
            fields["document"] = json!([document.account, document.name]);
        }
        let id = PatternId(truncated_digest(&json::to_canonical_bytes(&fields)?));
        let submission_bytes = [&id.0[..], self.source.as_str().as_bytes()].concat();
        Ok((id, PatternSubmissionId(truncated_digest(&submission_bytes))))
    }
}

/// Normalizes a text: Unicode NFC, LF line endings, and no whitespace at line ends or around the whole.
///
/// Other whitespace is kept, because it can be significant, as in the indentation of code.
pub fn normalize_unicode_and_line_ends(text: &str) -> String {
    let composed = ComposingNormalizerBorrowed::new_nfc().normalize(text.trim());
    let lines: Vec<&str> = composed.lines().map(str::trim_end).collect();
    lines.join("\n")
}

/// Id of one submission: a pattern together with the client or agent that submitted it. Used to avoid counting the same
/// submitter twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PatternSubmissionId(pub [u8; 16]);

fn truncated_digest(bytes: &[u8]) -> [u8; 16] {
    let mut prefix = [0; 16];
    prefix.copy_from_slice(&domain_separated_digest(bytes).as_bytes()[..16]);
    prefix
}

/// Metadata of a stored pattern together with its text.
#[derive(Clone, Debug, PartialEq)]
pub struct PatternWithContent {
    /// Pattern metadata.
    pub pattern: Arc<Pattern>,
    /// Text of the pattern.
    pub content: String,
}

/// Page size and cursor for listing patterns, newest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PatternPagination {
    /// Page size, at most [`PAGE_MAX`].
    pub limit: usize,
    /// Cursor: the last id of the previous page. The page is empty if that pattern is no longer stored.
    pub after: Option<PatternId>,
}

/// Maximum number of patterns per page of a listing; a page is then at most 3 MB.
pub const PAGE_MAX: usize = 100;

/// Limits on the number and total size of stored patterns, overall and per submitting source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PatternLimits {
    /// Maximum number of stored patterns. Each takes two kilobytes of memory at 384 dimensions.
    pub patterns_max: u64,
    /// Maximum total size, as counted by [`Pattern::quota_usage_bytes`].
    pub bytes_max: u64,
    /// Maximum number of patterns per submitting source, so that one source cannot evict all others.
    pub source_patterns_max: u64,
    /// Maximum total size of the patterns of one submitting source, in bytes.
    pub source_bytes_max: u64,
}

impl Default for PatternLimits {
    fn default() -> Self {
        Self {
            patterns_max: 100_000,
            bytes_max: 512 << 20,
            source_patterns_max: 50_000,
            source_bytes_max: 256 << 20,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
