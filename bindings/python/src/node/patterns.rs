//! Pattern memory calls of the embedded node: storage, semantic search and feedback.

use bizra_omega::domain::embedding::EmbedderId;
use bizra_omega::domain::pattern::feedback::{PatternFeedback, feedback_signing_bytes};
use bizra_omega::domain::pattern::table::PatternInsertReport;
use bizra_omega::domain::pattern::view::{
    NearDuplicate, PatternMemoryStats, QueryTextOrEmbedding, RecallFilter, RecallQuery,
};
use bizra_omega::domain::pattern::{
    BATCH_MAX, PAGE_MAX, Pattern, PatternConsensusAcceptance, PatternDraft, PatternEmbedding,
    PatternError, PatternId, PatternPagination, PatternSubmitterName, PatternTags,
};
use bizra_omega::messages::pattern_memory::PatternMemoryError;
use bizra_omega::proof::bytes::from_hex;
use bizra_omega::proof::identity::{PublicKey, Signature, SignaturePurpose};
use bytes::Bytes;
use pyo3::prelude::*;
use serde_json::{Value, json};

use super::answers::JsonCallOutput;
use super::call::Call;
use super::failure::{invalid_argument, not_found};
use super::federation::proposal_outcome;
use super::input::{check_batch_size, parse_page_limit};
use super::running::{RunningNodeHandle, deadline_from_timeout};
use crate::clock::now_ms;
use crate::error::{Error, ExceptionClass, Result};

/// Handle to the pattern-memory actor. Internal: `bizra.Node.patterns` wraps it.
#[pyclass(frozen, name = "PatternsPort", module = "bizra._native")]
pub(crate) struct PyPatternMemoryHandle(pub(super) RunningNodeHandle);

/// Python arguments for storing one pattern (a text with tags), extracted from a dictionary that must have all of these
/// keys.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct LearnPatternArgs {
    content: String,
    tags: Vec<String>,
    source: String,
    embedding: Option<Vec<f64>>,
    embedder: Option<(String, u32, usize)>,
}

/// Pattern search query, extracted from a dictionary that must have all of these keys.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct RecallQueryArgs {
    text: Option<String>,
    embedding: Option<Vec<f64>>,
    embedder: Option<(String, u32, usize)>,
    limit: usize,
    min_similarity: Option<f64>,
    tags: Vec<String>,
    source: Option<String>,
    elevated: Option<bool>,
}

#[pymethods]
impl PyPatternMemoryHandle {
    /// Stores a batch of patterns (texts with tags and embeddings).
    fn learn(&self, lessons: Vec<LearnPatternArgs>, timeout: Option<f64>) -> PyResult<Call> {
        check_batch_size("lessons", lessons.len(), BATCH_MAX)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            let lessons =
                lessons.into_iter().map(LearnPatternArgs::validate).collect::<Result<Vec<_>>>()?;
            let learned = addr.learn(until, lessons).await??;
            let now = now_ms();
            Ok(JsonCallOutput(
                learned.iter().map(|learned| learn_result_json(learned, now)).collect(),
            ))
        })?)
    }

    /// Finds the patterns most similar to a text or an embedding.
    fn recall(&self, asked: RecallQueryArgs, timeout: Option<f64>) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            let query = Box::new(asked.validate()?);
            let recalled = addr.recall(until, query).await??;
            let now = now_ms();
            let told = recalled.into_iter().map(|it| {
                let mut told = pattern_json(&it.pattern, Some(it.content), now);
                told["similarity"] = json!(round_similarity(it.similarity));
                told["similar"] = near_duplicates_json(&it.similar);
                told
            });
            Ok(JsonCallOutput(told.collect()))
        })?)
    }

    /// Looks up a pattern; None if it is not stored.
    fn get(&self, id: &str, timeout: Option<f64>) -> PyResult<Call> {
        let id = parse_pattern_id("id", id)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            let found = addr.find(until, id).await??;
            let now = now_ms();
            let told = found.map(|found| pattern_json(&found.pattern, Some(found.content), now));
            Ok(JsonCallOutput(told.unwrap_or(Value::Null)))
        })?)
    }

    /// Lists patterns, newest first.
    fn list(&self, limit: i64, after: Option<&str>, timeout: Option<f64>) -> PyResult<Call> {
        let limit = parse_page_limit(limit, PAGE_MAX)?;
        let after = after.map(|after| parse_pattern_id("after", after)).transpose()?;
        let page = PatternPagination { limit, after };
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            let listed = addr.list(until, page).await??;
            let now = now_ms();
            let told =
                listed.into_iter().map(|it| pattern_json(&it.pattern, Some(it.content), now));
            Ok(JsonCallOutput(told.collect()))
        })?)
    }

    /// Returns counts, sizes and limits of the pattern memory.
    fn stats(&self, timeout: Option<f64>) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            let figures = addr.stats(until).await??;
            Ok(JsonCallOutput(stats_json(&figures)))
        })?)
    }

    /// Signs positive or negative feedback on a pattern with the node's key, for submission to this or any other node.
    fn sign_feedback(&self, id: &str, positive: bool, timeout: Option<f64>) -> PyResult<Call> {
        let id = parse_pattern_id("id", id)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.identity.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.identity, until, async move {
            // The timestamp serves as this key's increasing sequence number.
            let number = u64::try_from(now_ms()).unwrap_or_default();
            let message = Bytes::from(feedback_signing_bytes(id, positive, number)?);
            let signed =
                addr.sign(until, SignaturePurpose::Feedback, vec![message.clone()]).await??.pop();
            let signed = signed
                .ok_or_else(|| Error::internal("the identity actor returned no signature"))?;
            Ok(JsonCallOutput(json!([
                signed.public_key.to_hex(),
                number,
                signed.signature.to_hex()
            ])))
        })?)
    }

    /// Records feedback on a pattern. `signed` is (public key, sequence number, signature), or None if unsigned.
    fn feedback(
        &self,
        id: &str,
        positive: bool,
        signed: Option<(String, u64, String)>,
        timeout: Option<f64>,
    ) -> PyResult<Call> {
        let id = parse_pattern_id("id", id)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            let opinion = match signed {
                None => PatternFeedback::unsigned(positive),
                Some(signed) => verify_feedback(id, positive, &signed)?,
            };
            let changed = addr.feedback(until, id, opinion).await??;
            Ok(JsonCallOutput(pattern_json(&changed.pattern, None, now_ms())))
        })?)
    }

    /// Pins a pattern, which protects it from eviction, or unpins it.
    fn pin(&self, id: &str, is_pinned: bool, timeout: Option<f64>) -> PyResult<Call> {
        let id = parse_pattern_id("id", id)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            let changed = addr.pin(until, id, is_pinned).await??;
            Ok(JsonCallOutput(pattern_json(&changed.pattern, None, now_ms())))
        })?)
    }

    /// Deletes a pattern and all associated data.
    fn forget(&self, id: &str, timeout: Option<f64>) -> PyResult<Call> {
        let id = parse_pattern_id("id", id)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            addr.forget(until, id).await??;
            Ok(())
        })?)
    }

    /// Asks the federation to vote on elevating (endorsing) a stored pattern.
    fn elevate(&self, id: &str, timeout: Option<f64>) -> PyResult<Call> {
        let id = parse_pattern_id("id", id)?;
        let until = deadline_from_timeout(timeout, self.0.settings.call_timeout)?;
        let addr = self.0.handles.pattern_memory.clone();
        Ok(self.0.spawn_with_permit(&self.0.limiters.patterns, until, async move {
            let elevated = addr.elevate(until, id).await??;
            if let Some(record) = &elevated.record {
                // A gate rejection raises an exception, as for proposals.
                proposal_outcome(record)?;
            }
            Ok(JsonCallOutput(pattern_json(&elevated.pattern, None, now_ms())))
        })?)
    }
}

impl LearnPatternArgs {
    fn validate(self) -> Result<PatternDraft> {
        let position = parse_embedding(self.embedding, self.embedder)?;
        Ok(PatternDraft::new(
            &self.content,
            PatternTags::new(self.tags)?,
            PatternSubmitterName::new(&self.source)?,
            position,
        )?)
    }
}

impl RecallQueryArgs {
    fn validate(self) -> Result<RecallQuery> {
        let near = match (self.text, parse_embedding(self.embedding, self.embedder)?) {
            (Some(text), None) => QueryTextOrEmbedding::Text(text.into()),
            (None, Some(position)) => QueryTextOrEmbedding::Embedding(position),
            _ => return Err(PatternError::TextOrEmbedding.into()),
        };
        let filter = RecallFilter {
            tags: PatternTags::new(self.tags)?,
            source: self.source.as_deref().map(PatternSubmitterName::new).transpose()?,
            is_elevated: self.elevated,
        };
        Ok(RecallQuery::new(near, self.limit, self.min_similarity, filter)?)
    }
}

/// Verifies the signature of signed feedback on a pattern.
fn verify_feedback(
    id: PatternId,
    positive: bool,
    signed: &(String, u64, String),
) -> Result<PatternFeedback> {
    let (public_key, number, signature) = signed;
    let form = |error: String| invalid_argument("signed", "INVALID_HEX", error);
    let signature = Signature::from_hex(signature).map_err(|error| form(error.to_string()))?;
    let key = from_hex::<32>(public_key).map_err(|error| form(error.to_string()))?;
    let key = PublicKey::from_bytes(&key).map_err(|_| PatternError::Signature)?;
    Ok(PatternFeedback::verify_signed(id, positive, *number, key, &signature)?)
}

fn parse_embedding(
    embedding: Option<Vec<f64>>,
    embedder: Option<(String, u32, usize)>,
) -> Result<Option<PatternEmbedding>> {
    match (embedding, embedder) {
        (None, None) => Ok(None),
        (Some(numbers), Some((name, version, dimension))) => {
            Ok(Some(PatternEmbedding::new(EmbedderId { name, version, dimension }, &numbers)?))
        }
        (Some(_), None) | (None, Some(_)) => Err(PatternError::TextOrEmbedding.into()),
    }
}

/// Serializes the result of storing one pattern as JSON.
fn learn_result_json(learned: &Result<PatternInsertReport, PatternError>, now_ms: i64) -> Value {
    let learned = match learned {
        Ok(learned) => learned,
        Err(error) => return json!({ "outcome": "refused", "error": error.to_string() }),
    };
    let evicted = learned.evicted.iter().map(PatternId::to_string);
    json!({
        "id": learned.pattern.id.to_string(),
        "outcome": learned.learning.as_str(),
        "similar": near_duplicates_json(&learned.similar),
        "confidence": learned.pattern.confidence_at(now_ms).value(),
        "evidence": learned.pattern.evidence,
        "evicted": evicted.collect::<Vec<_>>(),
        "error": null,
    })
}

fn near_duplicates_json(patterns: &[NearDuplicate]) -> Value {
    patterns.iter().map(|it| json!([it.id.to_string(), round_similarity(it.similarity)])).collect()
}

/// Serializes a pattern in the format of the HTTP API.
fn pattern_json(pattern: &Pattern, content: Option<String>, now_ms: i64) -> Value {
    let (signed_positive, signers) = pattern.signed_upvote_and_signer_counts();
    let age_ms = now_ms.saturating_sub(pattern.learned_at_ms).max(0);
    json!({
        "id": pattern.id.to_string(),
        "content": content,
        "tags": pattern.tags.iter().collect::<Vec<_>>(),
        "source": pattern.source.as_str(),
        "embedder": embedder_json(&pattern.embedder),
        "confidence": pattern.confidence_at(now_ms).value(),
        "evidence": pattern.evidence,
        "positive": pattern.positives,
        "negative": pattern.negatives,
        "signed_positive": signed_positive,
        "signers": signers,
        "uses": pattern.uses,
        "age_seconds": age_ms.unsigned_abs() / 1000,
        "pinned": pattern.is_pinned,
        "candidate": pattern.is_proposable(now_ms),
        "is_elevated": pattern.elevation.is_some(),
        "elevation": pattern.elevation.as_ref().map(pattern_endorsement_json),
    })
}

fn embedder_json(id: &EmbedderId) -> Value {
    json!([id.name, id.version, id.dimension])
}

fn pattern_endorsement_json(elevation: &PatternConsensusAcceptance) -> Value {
    json!({
        "proposal_id": elevation.proposal.to_string(),
        "height": elevation.height,
        "mode": elevation.consensus_mode(),
        "validators": elevation.validators,
    })
}

fn stats_json(figures: &PatternMemoryStats) -> Value {
    let embedders = figures
        .embedders
        .iter()
        .map(|(id, patterns)| json!({ "embedder": embedder_json(id), "patterns": patterns }));
    json!({
        "patterns": figures.held.patterns,
        "patterns_max": figures.bounds.patterns_max,
        "bytes": figures.held.bytes,
        "bytes_max": figures.bounds.bytes_max,
        "sources": figures.sources,
        "source_patterns_max": figures.bounds.source_patterns_max,
        "source_bytes_max": figures.bounds.source_bytes_max,
        "elevated": figures.elevated,
        "pinned": figures.pinned,
        "candidates": figures.candidates,
        "index_bytes": figures.index_bytes,
        "embedders": embedders.collect::<Value>(),
    })
}

/// Rounds a cosine similarity to six decimals, dropping the digits beyond `f32` precision.
fn round_similarity(similarity: f32) -> f64 {
    (f64::from(similarity) * 1e6).round() / 1e6 + 0.0
}

fn parse_pattern_id(argument: &str, text: &str) -> Result<PatternId> {
    let form = "a pattern id must be pat_ and 32 lower-case hex digits";
    PatternId::from_text(text).ok_or_else(|| invalid_argument(argument, "INVALID_HEX", form))
}

impl From<PatternError> for Error {
    fn from(error: PatternError) -> Self {
        let (code, message) = (error.code(), error.to_string());
        let family = match error {
            PatternError::Unknown(_) => return not_found(code, message),
            PatternError::Signature => Some(ExceptionClass::Forbidden),
            PatternError::Embedders { .. }
            | PatternError::Full { .. }
            | PatternError::Signers { .. }
            | PatternError::Waiting { .. } => Some(ExceptionClass::Unavailable),
            PatternError::Stale { .. }
            | PatternError::NoCandidate { .. }
            | PatternError::Content { .. }
            | PatternError::Tags { .. }
            | PatternError::Tag
            | PatternError::Source
            | PatternError::Embedder
            | PatternError::Dimension { .. }
            | PatternError::Number { .. }
            | PatternError::Zero
            | PatternError::TextOrEmbedding
            | PatternError::Limit
            | PatternError::Similarity
            | PatternError::FeedbackNumber
            | PatternError::TooLarge { .. }
            | PatternError::Json(_) => None,
        };
        if let Some(family) = family {
            return Error::new(family, message).with_code(code);
        }
        match error.field() {
            Some(argument) => invalid_argument(argument, code, message),
            None => Error::invalid(message).with_code(code),
        }
    }
}

impl From<PatternMemoryError> for Error {
    fn from(error: PatternMemoryError) -> Self {
        let message = error.to_string();
        match error {
            PatternMemoryError::Pattern(error) => error.into(),
            PatternMemoryError::Proposal(_) => Error::invalid(message).with_code("NOT_PROPOSABLE"),
            PatternMemoryError::Consensus(error) => error.into(),
            PatternMemoryError::Embedding(_) => {
                Error::invalid(message).with_code("TEXT_NOT_EMBEDDED")
            }
            PatternMemoryError::DiskFull(_) => Error::unavailable(message).with_code("DISK_FULL"),
            PatternMemoryError::Unavailable(_) => {
                Error::unavailable(message).with_code("PATTERNS_UNAVAILABLE")
            }
        }
    }
}
