//! Checks whether a model generated an answer. The model reads the answer (teacher forcing), the answer's tokens are
//! recovered from its text, and the sampler is replayed against the logits at each position. See ADR 0024.

mod built_in;
mod likelihood;
mod recovery;

use std::ops::Range;

use bizra_domain::inference::InferenceRequest;
use bizra_domain::inference::check::{
    ClaimedAnswer, ModelCheckEvidence, risks_non_canonical_tokenization,
};
pub use built_in::collect_model_check_evidence;
pub use recovery::SENTINEL;

use crate::check::likelihood::{TokenWithCandidates, could_sample_token, log_likelihood_ratio};
use crate::check::recovery::{InferredAnswerToken, recover_generated_tokens};
use crate::constraint::UnconstrainedJsonStringDetector;
use crate::sampler::Candidate;

/// A token with its text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TokenWithText {
    /// Token id.
    pub id: u32,
    /// Text of the token as UTF-8 bytes, which may end inside a character. Empty for a predicted control token.
    pub bytes: Vec<u8>,
}

/// The model's most likely next tokens at one position, each with its logit (after logit bias and repetition
/// penalties), in descending order.
pub type TopTokenLogits = Vec<(TokenWithText, f32)>;

/// Model interface for teacher forcing: feeds an existing answer to a model that has already processed the prompt, and
/// returns the next-token logits at each position of that answer.
pub trait TeacherForcing {
    /// Error of the inference engine that runs the model.
    type Error;

    /// Returns the tokenizer's own (canonical) tokenization of `text`, without a BOS token.
    fn tokenize(
        &mut self,
        text: &str,
    ) -> impl Future<Output = Result<Vec<TokenWithText>, Self::Error>>;

    /// Returns the top next-token logits after each of the prefixes `answer_tokens[..first_position]`,
    /// `answer_tokens[..first_position + 1]` and so on, up to the whole `answer_tokens`. May stop early, but returns at
    /// least one entry.
    fn predict(
        &mut self,
        answer_tokens: &[u32],
        first_position: usize,
    ) -> impl Future<Output = Result<Vec<TopTokenLogits>, Self::Error>>;
}

/// Raw model output to verify: the answer's text, including any chat template markup around its reasoning and tool
/// calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RawAnswerText {
    /// The answer's text, split into parts that are tokenized separately: one part per token if the generating engine
    /// reported its tokens, otherwise a single part.
    segments: Vec<String>,
    /// Whether `segments` are the tokens that the generating engine reported, so that no search for them is needed.
    is_tokenized: bool,
    /// Byte ranges of the answer text that were reconstructed with the chat template, and so may differ from the
    /// model's actual output.
    reconstructed_ranges: Vec<Range<usize>>,
    end: AnswerEndKind,
}

/// Kind of ending of an answer's text, which determines how its last tokens are checked against the model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum AnswerEndKind {
    /// The answer ends with a complete token, because generation reached a length limit.
    #[default]
    LengthLimit,
    /// The model ended the answer with an end-of-generation (EOS) token, so that token is checked too.
    EndToken,
    /// The answer may end in the middle of a token, cut off at a stop sequence or an incomplete UTF-8 character.
    MidToken,
    /// The generated text ends at this byte offset; the rest was added by the chat template.
    AtOffset(usize),
    /// The answer contains U+FFFD in place of invalid UTF-8. The original bytes are lost, so only the text before it
    /// can be checked.
    Undecodable,
}

impl RawAnswerText {
    /// Reconstructs the model's raw output from `answer`, to check which model generated it. For an answer with
    /// reasoning, or with tool calls that the request did not force, use [`Self::from_rendered`].
    pub fn from_text(request: &InferenceRequest, answer: &ClaimedAnswer) -> Self {
        if request.uses_constrained_decoding() {
            return Self {
                segments: answer.token_texts.clone(),
                is_tokenized: true,
                ..Self::default()
            };
        }
        let (text, rest) =
            answer.text.split_once(char::REPLACEMENT_CHARACTER).unwrap_or((&answer.text, ""));
        let end = match answer.is_finished {
            _ if !rest.is_empty() => AnswerEndKind::Undecodable,
            _ if text.len() < answer.text.len() => AnswerEndKind::MidToken,
            true if request.stop.is_empty() => AnswerEndKind::EndToken,
            true => AnswerEndKind::MidToken,
            false => AnswerEndKind::LengthLimit,
        };
        Self { segments: vec![text.to_owned()], end, ..Self::default() }
    }

    /// Builds the text to verify from an answer with reasoning or tool calls. `chat_template_output` is that answer as
    /// formatted by the chat template, without the prompt. Returns `None` if the template omitted part of the answer.
    pub fn from_rendered(chat_template_output: &str, answer: &ClaimedAnswer) -> Option<Self> {
        let (mut reconstructed_ranges, mut end) = (Vec::new(), 0);
        for verbatim in
            [answer.reasoning.trim(), answer.text.trim()].into_iter().filter(|it| !it.is_empty())
        {
            let start = end + chat_template_output[end..].find(verbatim)?;
            // The last token before markup may include whitespace that the server trimmed.
            let exact_end =
                start + verbatim.trim_end_matches(|it: char| !it.is_whitespace()).trim_end().len();
            reconstructed_ranges.extend([end..start + 1, exact_end..start + verbatim.len()]);
            end = start + verbatim.len();
        }
        reconstructed_ranges.push(end..usize::MAX);
        if let Some(call) = answer.tool_calls.last() {
            let mut words = [&call.name, &call.arguments]
                .into_iter()
                .flat_map(|it| it.split(|it: char| !it.is_alphanumeric()));
            let last_word = words.rfind(|it| !it.is_empty())?;
            end += chat_template_output[end..].rfind(last_word)? + last_word.len();
        }
        Some(Self {
            segments: vec![chat_template_output.to_owned()],
            is_tokenized: false,
            reconstructed_ranges,
            end: AnswerEndKind::AtOffset(end),
        })
    }
}

/// Result of running a model over an existing answer (teacher forcing): the answer's tokens, each with the model's top
/// logits at its position.
#[derive(Clone, Debug)]
pub struct AnswerTokensWithLogits {
    tokens: Vec<InferredAnswerToken>,
    is_complete: bool,
}

/// Runs `model` over the existing answer `answer_text` to `request` (teacher forcing). Returns the tokens that the
/// answer was most likely generated as, each with the model's top logits at its position.
///
/// # Errors
/// If `model` fails to tokenize the answer or to compute its logits.
pub async fn teacher_force_answer<M: TeacherForcing>(
    model: &mut M,
    request: &InferenceRequest,
    answer_text: &RawAnswerText,
) -> Result<AnswerTokensWithLogits, M::Error> {
    let (tokens, is_complete) =
        recover_generated_tokens(model, answer_text, &request.sampling).await?;
    Ok(AnswerTokensWithLogits { tokens, is_complete })
}

impl AnswerTokensWithLogits {
    /// Computes the statistical evidence on whether the model generated `answer`. `prompt_tokens` is the prompt's
    /// length as tokenized for this check. Takes about 0.3 ms per token.
    pub fn into_model_check_evidence(
        self,
        request: &InferenceRequest,
        answer: &ClaimedAnswer,
        prompt_tokens: usize,
    ) -> ModelCheckEvidence {
        let structured_request = request.required_tool_call_to_structured_output();
        let format = structured_request.as_ref().unwrap_or(request).format.as_deref();
        let mut detector = format.and_then(UnconstrainedJsonStringDetector::new);
        if let (Some(detector), Some(prefix)) = (&mut detector, &request.prefix) {
            detector.consume_bytes(prefix.text.as_bytes());
        }
        let score = |it: InferredAnswerToken| {
            let is_unconstrained = detector.as_mut().is_some_and(|detector| {
                let is_unconstrained = detector.accepts_all_as_string_content(
                    it.plausible.iter().map(|token| &token.bytes[..]),
                );
                detector.consume_bytes(&it.token.bytes);
                is_unconstrained
            });
            TokenWithCandidates {
                token: it.token.id,
                candidates: it.candidates,
                is_constrained: format.is_some() && !is_unconstrained,
            }
        };
        let scored: Vec<TokenWithCandidates> = self.tokens.into_iter().map(score).collect();
        let unconstrained_tokens = || scored.iter().filter(|it| !it.is_constrained);
        let (log_likelihood_ratio, discrepancy) = log_likelihood_ratio(&scored, &request.sampling);
        // A request without tools cannot yield tool calls, so each one counts as an impossible token.
        let invented_calls = if request.tools.is_none() { answer.tool_calls.len() } else { 0 };
        ModelCheckEvidence {
            tokens: unconstrained_tokens().count() + invented_calls,
            impossible_tokens: invented_calls
                + unconstrained_tokens()
                    .filter(|it| !could_sample_token(it.token, &it.candidates, &request.sampling))
                    .count(),
            log_likelihood_ratio,
            discrepancy,
            is_complete: self.is_complete,
            has_ambiguous_tokens: risks_non_canonical_tokenization(&request.sampling),
            // For a continued answer the counts differ: the generating engine does not count the prefix as prompt
            // tokens.
            has_same_prompt: request.prefix.is_some()
                || answer.prompt_tokens.is_none_or(|it| it == prompt_tokens),
        }
    }
}

fn to_sampler_candidate((token, logit): &(TokenWithText, f32)) -> Candidate {
    Candidate { token: token.id, logit: *logit }
}
