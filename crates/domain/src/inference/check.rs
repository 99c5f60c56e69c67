//! Inputs and verdicts of the check whether a model generated an answer. The statistics are in `bizra_engine::check`.

use serde::{Deserialize, Serialize};

use crate::inference::conversation::InferenceRequestKind;
use crate::inference::tools::{StructuredOutputFormat, ToolCall};
use crate::inference::{
    FinishReason, GenerationResult, InferenceRequest, MIN_P_DEFAULT, SamplingParams, TOP_P_DEFAULT,
};

/// Log-likelihood ratio (odds of 20 to 1) from which an answer is judged not to come from the claimed model. Measured
/// error rates are in `docs/models.md`.
pub const REFUSAL_LOG_RATIO: f64 = 3.0;

/// Maximum number of most likely tokens considered per position when checking whether a model generated an answer.
pub const CANDIDATES_MAX: usize = 256;

/// Smallest `min_p` that leaves at most [`CANDIDATES_MAX`] candidates.
const MIN_P_MIN: f64 = 1.0 / CANDIDATES_MAX as f64;

/// An answer that a model is claimed to have generated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClaimedAnswer {
    /// Text of the answer.
    pub text: String,
    /// Reasoning before the text, if the engine returned it separately.
    pub reasoning: String,
    /// Tool calls after the text.
    pub calls: Vec<ToolCall>,
    /// Text of each token of structured output or a forced tool call. Constrained decoding can force a non-canonical
    /// tokenization, which tokenizing the text again would not reproduce.
    pub token_texts: Vec<String>,
    /// Whether the model or a stop sequence ended the answer, as opposed to a token or time limit.
    pub is_ended: bool,
    /// Number of prompt tokens that the backend reported with the answer; `None` if the count was only estimated.
    pub prompt_tokens: Option<usize>,
}

impl From<&GenerationResult> for ClaimedAnswer {
    fn from(result: &GenerationResult) -> Self {
        Self {
            text: result.text.clone(),
            reasoning: result.reasoning.clone(),
            calls: result.calls.clone(),
            token_texts: result.token_texts.clone(),
            is_ended: matches!(result.finish_reason, FinishReason::Stop | FinishReason::ToolCalls),
            prompt_tokens: (!result.is_estimated).then_some(result.prompt_tokens),
        }
    }
}

/// Whether `token_texts` spell exactly the `text`, or the one forced tool call in `calls`.
pub fn token_texts_match(token_texts: &[String], text: &str, calls: &[ToolCall]) -> bool {
    let spelled = token_texts.concat();
    match calls {
        [] => spelled == text,
        [call] => ToolCall::parse_constrained_output(&spelled).is_some_and(|it| {
            text.is_empty() && (&it.name, &it.arguments) == (&call.name, &call.arguments)
        }),
        _ => false,
    }
}

/// Returns the number of top logits needed per position to check whether a model generated an answer; `None` if
/// `sampling` may select a token outside the top [`CANDIDATES_MAX`].
pub fn top_logits_needed_for_check(sampling: &SamplingParams) -> Option<usize> {
    let SamplingParams { top_k, min_p, .. } = sampling.clone().with_engine_defaults();
    // A few more than `top_k`, since rounding decides which are the last.
    match top_k.unwrap_or(1) as usize {
        _ if sampling.temperature == Some(0.0) => Some(16),
        top_k @ 1..=248 => Some(top_k + 8),
        _ => min_p.is_some_and(|it| it >= MIN_P_MIN).then_some(CANDIDATES_MAX),
    }
}

/// Whether `sampling` makes non-canonical tokenizations likely, so that an answer's tokens cannot be recovered from its text.
pub fn allows_unusual_tokens(sampling: &SamplingParams) -> bool {
    let exceeds = |value: Option<f64>, neutral: f64, limit: f64| {
        value.is_some_and(|it| (it - neutral).abs() > limit)
    };
    let is_flat = sampling.min_p.is_some_and(|it| it < MIN_P_DEFAULT)
        && sampling.temperature != Some(0.0)
        && (sampling.temperature > Some(1.0) || sampling.top_p > Some(TOP_P_DEFAULT));
    is_flat
        || !sampling.logit_bias.is_empty()
        || exceeds(sampling.frequency_penalty, 0.0, 0.5)
        || exceeds(sampling.presence_penalty, 0.0, 1.5)
        || exceeds(sampling.repeat_penalty, 1.0, 0.35)
}

impl InferenceRequest {
    /// Whether a grammar constrains the whole answer: structured output, or a forced tool call.
    pub fn is_constrained(&self) -> bool {
        self.format.is_some() || self.tools.as_ref().is_some_and(|it| it.must_call)
    }
}

impl ClaimedAnswer {
    /// Returns the reason why this answer to `request` cannot be checked against its claimed model; `None` if it can be checked.
    pub fn uncheckable_reason(&self, request: &InferenceRequest) -> Option<&'static str> {
        let is_constrained = request.is_constrained();
        Some(
            if !matches!(
                request.form,
                InferenceRequestKind::Chat | InferenceRequestKind::Completion
            ) {
                "only chats and text completions can be checked"
            } else if request.has_images() {
                "answers to images cannot be checked"
            } else if matches!(request.format.as_deref(), Some(StructuredOutputFormat::Grammar(_)))
            {
                "answers that follow a GBNF grammar cannot be checked"
            } else if top_logits_needed_for_check(&request.sampling).is_none() {
                "the sampler could choose among too many tokens; set top_k to at most 248, or min_p to at least 0.004"
            } else if is_constrained && !self.reasoning.is_empty() {
                "structured output after reasoning cannot be checked"
            } else if is_constrained
                && !token_texts_match(&self.token_texts, &self.text, &self.calls)
            {
                "the tokens of this structured output were not recorded"
            } else {
                return None;
            },
        )
    }
}

/// Aspect in which the actual generation of an answer differs from what its backend claimed: weights, temperature or seed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GenerationDiscrepancy {
    /// The answer came from a different model or quantization than claimed.
    Weights,
    /// The answer was sampled at a different temperature than claimed.
    Temperature,
    /// The answer was sampled with a different seed than claimed.
    Seed,
}

/// Statistical evidence on whether one answer was generated by the claimed model with the claimed sampling parameters.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct ModelCheckEvidence {
    /// Number of answer tokens that were tested against the model, excluding those that a JSON schema may have forced.
    pub tokens: usize,
    /// Number of tested tokens that the claimed model cannot have sampled with the claimed parameters.
    pub impossible_tokens: usize,
    /// Log-likelihood ratio (natural log) of the answer: positive values are evidence that it was not generated with the
    /// claimed model and parameters. The values of different answers can be summed.
    pub log_likelihood_ratio: f64,
    /// Most likely deviation from the claimed model and parameters, assuming that the answer was not generated as claimed.
    pub discrepancy: GenerationDiscrepancy,
    /// Whether the answer was tested against the model up to its last token.
    pub is_complete: bool,
    /// Whether the checking engine counts as many prompt tokens as were reported with the answer; also true if none were
    /// reported.
    pub has_same_prompt: bool,
    /// Whether the sampling parameters make non-canonical tokenizations so likely that a mismatch with the model proves nothing.
    pub has_ambiguous_tokens: bool,
}

/// Verdict on whether a model generated an answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModelCheckVerdict {
    /// The answer is consistent with the claimed model. For a short answer, this is only weak evidence.
    Accepted,
    /// The claimed model did not generate the answer with the claimed sampling parameters.
    Refused,
    /// The answer can be neither attributed to the claimed model nor ruled out; holds the reason.
    CannotCheck(&'static str),
}

impl ModelCheckEvidence {
    /// Returns the evidence that this answer was not generated as claimed, as a log-likelihood ratio. One impossible
    /// token puts the value above the refusal threshold, and the value is never negative for a partly tested answer.
    pub fn weight(&self) -> f64 {
        let least = match self {
            Self { impossible_tokens: 1.., .. } => REFUSAL_LOG_RATIO + 1.0,
            Self { is_complete: false, .. } => 0.0,
            _ => f64::NEG_INFINITY,
        };
        self.log_likelihood_ratio.max(least)
    }

    /// Decides whether the claimed model generated the answer, from the evidence of this one answer alone.
    pub fn verdict(&self) -> ModelCheckVerdict {
        let is_refuted = self.weight() >= REFUSAL_LOG_RATIO;
        match self {
            Self { has_ambiguous_tokens: true, .. } if is_refuted => {
                ModelCheckVerdict::CannotCheck(
                    "the answer does not fit, but with this logit bias, penalty or flat sampling its tokens cannot be recovered",
                )
            }
            _ if is_refuted && self.has_same_prompt => ModelCheckVerdict::Refused,
            _ if is_refuted => ModelCheckVerdict::CannotCheck(
                "the answer does not fit, but this engine renders the prompt differently than the writer did",
            ),
            Self { tokens: 0, is_complete: true, .. } => {
                ModelCheckVerdict::CannotCheck("the model could choose none of the tokens freely")
            }
            Self { is_complete: false, .. } => ModelCheckVerdict::CannotCheck(
                "the tokens of a part of the answer cannot be recovered from its text",
            ),
            _ => ModelCheckVerdict::Accepted,
        }
    }
}
