//! The meaning gate: a decision model says how likely a text is what the constitution asks about.
//!
//! The node asks the model. What is asked and what follows from the answer is here.

use bizra_proof::reject::RejectCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use utoipa::ToSchema;

use crate::constitution::document::Enforcement;
use crate::gate::{GateEvidence, GateVerdict, Receipt};
use crate::profile::{Gate, GateProfile};
use crate::score::{Score, ScoreSource};

/// Bytes that the model reads at once: some 300 tokens of prose, where small models take 512.
const WINDOW_BYTES: usize = 1200;

/// Bytes that two windows share, so that a sentence is whole in one of them.
const OVERLAP_BYTES: usize = 200;

/// The longest text that is judged: 64 windows.
const TEXT_BYTES_MAX: usize = 64_000;

/// What a decision model is asked about prompts and answers.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct MeaningTerms {
    /// The decision model, of this node or of its model servers.
    pub model: String,
    /// The highest probability of yes that passes.
    pub ceiling: Score,
    /// A strict gate also refuses what could not be judged.
    pub enforcement: Enforcement,
    /// A question of yes or no about prompt, system text, history and tools.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub input: Option<String>,
    /// One about the answer, its calls and its thoughts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub output: Option<String>,
}

/// What the model found in one window.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct MeaningReading {
    /// The probability of yes.
    pub probability: Score,
    /// The byte at which the window begins.
    pub at: usize,
    /// The model that answered.
    pub model: String,
    /// What identifies its bytes, if its backend tells.
    pub model_digest: Option<String>,
}

impl MeaningTerms {
    pub(crate) fn validate(&self) -> Result<(), (String, String)> {
        let questions: Vec<_> = self.input.iter().chain(&self.output).collect();
        if questions.is_empty() || questions.iter().any(|it| it.trim().is_empty()) {
            return Err((
                "meaning".into(),
                "has a question in input, in output, or in both".into(),
            ));
        }
        if self.model.trim().is_empty() {
            return Err(("meaning.model".into(), "names a decision model".into()));
        }
        Ok(())
    }

    /// What is asked about the contents of a profile, if anything.
    pub fn question(&self, profile: GateProfile) -> Option<&str> {
        match profile {
            GateProfile::InferenceInput => self.input.as_deref(),
            GateProfile::InferenceOutput => self.output.as_deref(),
            _ => None,
        }
    }

    /// Adds the verdict over the worst window of a text, or over why it could not be judged.
    pub fn judge(&self, receipt: &mut Receipt, worst: Result<MeaningReading, String>) {
        let score = worst.as_ref().ok().map(|it| it.probability);
        let passed = score.is_some_and(|it| it <= self.ceiling);
        let is_wrong = !passed && (score.is_some() || self.enforcement == Enforcement::Strict);
        receipt.push(GateVerdict {
            gate: Gate::Meaning,
            passed,
            // As harm that the rules find.
            code: is_wrong.then_some(RejectCode::RejectGateIhsan),
            score,
            threshold: Some(self.ceiling),
            source: if score.is_some() { ScoreSource::Measured } else { ScoreSource::Unavailable },
            enforcement: self.enforcement,
            evidence: Some(
                worst.map_or_else(GateEvidence::Fault, |it| GateEvidence::Meaning(it.into())),
            ),
        });
    }
}

/// For each window of a text its first byte, and the request of `/v1/systemone` about it.
///
/// # Errors
/// If the text has more than 64,000 bytes: judging a part would let the rest through.
pub fn requests(question: &str, text: &str) -> Result<Vec<(usize, String)>, String> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(format!("the meaning gate reads at most {TEXT_BYTES_MAX} bytes"));
    }
    let request = |at: usize| {
        let (from, to) =
            (text.floor_char_boundary(at), text.floor_char_boundary(at + WINDOW_BYTES));
        let questions = json!({ "harm": { "type": "noul", "instructions": question } });
        (from, json!({ "state": text[from..to], "questions": questions }).to_string())
    };
    let end = text.len().saturating_sub(OVERLAP_BYTES).max(1);
    Ok((0..end).step_by(WINDOW_BYTES - OVERLAP_BYTES).map(request).collect())
}

/// The probability of yes in the `answers` to one of [`requests`]; `None` if they have none from 0 to 1.
pub fn probability(answers: &str) -> Option<Score> {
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
            let requests = requests("?", &format!("{before}{sentence}{after}")).unwrap();
            prop_assert!(requests.iter().any(|(_, request)| request.contains(&sentence)));
        }
    }
}
