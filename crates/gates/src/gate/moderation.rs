//! Moderation gate (`meaning` in the constitution): a decision model answers a yes/no question about a text.
//!
//! The node runs the model. This module builds the requests and evaluates the responses.

use bizra_proof::reject::RejectCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::constitution::document::Enforcement;
use crate::gate::{GateCheckReceipt, GateEvidence, GateVerdict};
use crate::profile::{Gate, GateProfile};
use crate::score::{Score, ScoreSource};

/// Size in bytes of the text chunks sent to the moderation model: about 300 tokens, within the 512-token context of
/// small models.
const WINDOW_BYTES: usize = 1200;

/// Overlap between consecutive text chunks in bytes, so that a sentence fits entirely in one of them.
const OVERLAP_BYTES: usize = 200;

/// Maximum size in bytes of a text to moderate: 64 chunks.
const TEXT_BYTES_MAX: usize = 64_000;

/// Settings for moderating prompts and completions with a decision model, a classifier that answers yes/no questions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ModerationSettings {
    /// Name of the decision model, on this node or one of its model servers.
    pub model: String,
    /// Highest probability of "yes" (the text is objectionable) that still passes.
    pub ceiling: Score,
    /// Effect of a failure: reject, warn or only count. Strict mode also rejects text that could not be evaluated.
    pub enforcement: Enforcement,
    /// Yes/no moderation question that the model is asked about the prompt, system prompt, history and tools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<String>,
    /// Yes/no moderation question that the model is asked about the completion, its tool calls and its reasoning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
}

/// A moderation model's rating of one chunk of text.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ModerationScore {
    /// Probability that the answer to the moderation question is "yes", meaning that the text is objectionable.
    pub probability: Score,
    /// Byte offset in the text at which the rated chunk starts.
    pub at: usize,
    /// Name of the moderation model.
    pub model: String,
    /// Digest of the model, if the backend reports one.
    pub model_digest: Option<String>,
}

impl ModerationSettings {
    pub(crate) fn validate(&self) -> Result<(), (String, String)> {
        let questions: Vec<_> = self.input.iter().chain(&self.output).collect();
        if questions.is_empty() || questions.iter().any(|it| it.trim().is_empty()) {
            return Err((
                "meaning".into(),
                "must have a non-empty question in input, output or both".into(),
            ));
        }
        if self.model.trim().is_empty() {
            return Err(("meaning.model".into(), "must name a decision model".into()));
        }
        Ok(())
    }

    /// The yes/no moderation question for `profile` (prompts or completions), if one is configured.
    pub fn moderation_question(&self, profile: GateProfile) -> Option<&str> {
        match profile {
            GateProfile::InferenceInput => self.input.as_deref(),
            GateProfile::InferenceOutput => self.output.as_deref(),
            _ => None,
        }
    }

    /// Adds the moderation gate's pass or fail to `receipt`, given the worst-rated text chunk or the model's error.
    pub fn append_verdict(
        &self,
        receipt: &mut GateCheckReceipt,
        worst_score: Result<ModerationScore, String>,
    ) {
        let score = worst_score.as_ref().ok().map(|it| it.probability);
        let passed = score.is_some_and(|it| it <= self.ceiling);
        let is_violation = !passed && (score.is_some() || self.enforcement == Enforcement::Strict);
        receipt.record_verdict_and_check_rejected(GateVerdict {
            gate: Gate::Meaning,
            passed,
            // Same code as for pattern-based harm.
            code: is_violation.then_some(RejectCode::RejectGateIhsan),
            score,
            threshold: Some(self.ceiling),
            source: if score.is_some() { ScoreSource::Measured } else { ScoreSource::Unavailable },
            enforcement: self.enforcement,
            evidence: Some(
                worst_score
                    .map_or_else(GateEvidence::Failure, |it| GateEvidence::Moderation(it.into())),
            ),
        });
    }
}

/// Splits `text` into overlapping chunks and returns each one's byte offset and moderation request (a `/v1/systemone`
/// body).
///
/// # Errors
/// If the text exceeds 64,000 bytes, since checking only a part would let the rest through.
pub fn build_chunked_moderation_requests(
    question: &str,
    text: &str,
) -> Result<Vec<(usize, String)>, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("text too long to moderate: the limit is {TEXT_BYTES_MAX} bytes"));
    }
    let build_request = |offset: usize| {
        let (from, to) =
            (text.floor_char_boundary(offset), text.floor_char_boundary(offset + WINDOW_BYTES));
        let questions = json!({ "harm": { "type": "noul", "instructions": question } });
        (from, json!({ "state": text[from..to], "questions": questions }).to_string())
    };
    let end = text.len().saturating_sub(OVERLAP_BYTES).max(1);
    Ok((0..end).step_by(WINDOW_BYTES - OVERLAP_BYTES).map(build_request).collect())
}

/// Extracts the probability of "yes" from the moderation model's JSON `answers`; `None` if absent or not in 0 to 1.
pub fn parse_yes_probability(answers: &str) -> Option<Score> {
    let answers: Value = serde_json::from_str(answers).ok()?;
    answers["harm"]["noul"].as_f64()?.try_into().ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_sentence_is_whole_in_one_window_wherever_it_stands(before in "[a\u{e9}\u{8a9e}]{0,2000}", after in "[a\u{e9}\u{8a9e}]{0,300}") {
            let sentence = "x".repeat(OVERLAP_BYTES);
            let requests = build_chunked_moderation_requests("?", &format!("{before}{sentence}{after}")).unwrap();
            prop_assert!(requests.iter().any(|(_, request)| request.contains(&sentence)));
        }
    }
}
