//! Teacher forcing with the built-in engine, which evaluates a batch of answer tokens per forward pass.

use bizra_domain::inference::check::{ClaimedAnswer, ModelCheckEvidence, required_top_logit_count};
use bizra_domain::inference::{BackendError, InferenceRequest};
use futures_util::FutureExt;

use super::{RawAnswerText, TeacherForcing, TokenWithText, TopTokenLogits, teacher_force_answer};
use crate::generate::{GenerateLimits, backend_failed_error, bad_request_error, map_forward_error};
use crate::model::EdgeModel;
use crate::sampler::{Candidate, Sampler};
use crate::session::{ForwardPassError, InferenceSession};

/// Extra KV cache capacity, in tokens, in case the checked answer was generated with more tokens than the tokenizer
/// splits its text into.
const SPARE_TOKENS: usize = 64;

struct BuiltInTeacherForcing<'m> {
    model: &'m EdgeModel,
    session: InferenceSession<'m>,
    /// Tokens in the session's KV cache.
    cached_tokens: Vec<u32>,
    prompt: Vec<u32>,
    sampler: Sampler,
    candidate_count: usize,
    batch_tokens: usize,
    should_stop: &'m dyn Fn() -> bool,
}

impl BuiltInTeacherForcing<'_> {
    fn token_with_text(&self, id: u32) -> TokenWithText {
        TokenWithText { id, bytes: self.model.vocabulary().token_bytes(id).to_vec() }
    }
}

impl TeacherForcing for BuiltInTeacherForcing<'_> {
    type Error = BackendError;

    async fn tokenize(&mut self, text: &str) -> Result<Vec<TokenWithText>, BackendError> {
        Ok(self.model.encode(text).into_iter().map(|id| self.token_with_text(id)).collect())
    }

    async fn predict(
        &mut self,
        answer_tokens: &[u32],
        first_position: usize,
    ) -> Result<Vec<TopTokenLogits>, BackendError> {
        let tokens = [&self.prompt, answer_tokens].concat();
        // The logits at this token are the first prediction.
        let first = self.prompt.len() + first_position - 1;
        let reused =
            self.cached_tokens.iter().zip(&tokens[..first]).take_while(|(a, b)| a == b).count();
        self.session.truncate(reused);
        let to_backend_error = |error| match error {
            ForwardPassError::ContextFull { tokens, capacity } => {
                BackendError::TooLong { tokens, context: capacity }
            }
            error => map_forward_error(error),
        };
        if reused < first {
            self.session
                .forward(&tokens[reused..first], self.batch_tokens, self.should_stop)
                .map_err(to_backend_error)?;
        }
        let (mut sampler, mut predictions) = (self.sampler.clone(), Vec::new());
        sampler.accept(&tokens[..first]);
        let mut on_logits = |logits: &[f32]| {
            sampler.accept(&[tokens[first + predictions.len()]]);
            predictions.push(sampler.top_candidates(logits, self.candidate_count));
        };
        self.session
            .forward_all_logits(
                &tokens[first..],
                self.batch_tokens,
                self.should_stop,
                &mut on_logits,
            )
            .map_err(to_backend_error)?;
        self.cached_tokens = tokens;
        let with_text = |top: Vec<Candidate>| {
            top.iter().map(|it| (self.token_with_text(it.token), it.logit)).collect()
        };
        let predictions =
            predictions.into_iter().map(|it| it.map(with_text)).collect::<Option<_>>();
        predictions.ok_or_else(|| {
            backend_failed_error("the model is broken: its logits are NaN or infinite")
        })
    }
}

/// Tests statistically whether `model` generated `answer`, by comparing its tokens with the model's logits. The answer
/// must have no separate reasoning, and no tool call other than one that the request forced. Blocks for about as long
/// as a prefill of prompt and answer.
///
/// # Errors
/// [`BackendError::Rejected`] if the chat template rejects the conversation, [`BackendError::TooLong`] if prompt and
/// answer exceed the context window, [`BackendError::Cancelled`] if `should_stop` returns true, and
/// [`BackendError::Failed`] if the model is broken.
pub fn collect_model_check_evidence(
    model: &EdgeModel,
    request: &InferenceRequest,
    answer: &ClaimedAnswer,
    limits: GenerateLimits,
    should_stop: &dyn Fn() -> bool,
) -> Result<ModelCheckEvidence, BackendError> {
    let structured_request = request.required_tool_call_to_structured_output();
    let prompt = model
        .tokenize_prompt(structured_request.as_ref().unwrap_or(request))
        .map_err(bad_request_error)?;
    if prompt.is_empty() {
        return Err(bad_request_error("the prompt is empty after tokenization"));
    }
    let raw = RawAnswerText::from_text(request, answer);
    let answer_tokens: usize = raw.segments.iter().map(|it| model.encode(it).len()).sum();
    let context = model.properties().context_length.min(limits.context_tokens_max);
    let (prompt_tokens, tokens) = (prompt.len(), prompt.len() + answer_tokens);
    if tokens > context {
        return Err(BackendError::TooLong { tokens, context });
    }
    let mut checker = BuiltInTeacherForcing {
        model,
        session: model
            .new_session(tokens + answer_tokens / 4 + SPARE_TOKENS)
            .map_err(map_forward_error)?,
        cached_tokens: Vec::new(),
        prompt,
        sampler: Sampler::new(&request.sampling, 0),
        candidate_count: required_top_logit_count(&request.sampling)
            .ok_or_else(|| bad_request_error("the sampler has too many candidates"))?,
        batch_tokens: limits.prefill_chunk_tokens,
        should_stop,
    };
    // The built-in engine is synchronous, so the future is ready on its first poll.
    let evaluated = teacher_force_answer(&mut checker, request, &raw)
        .now_or_never()
        .ok_or(BackendError::Cancelled)??;
    Ok(evaluated.into_model_check_evidence(request, answer, prompt_tokens))
}
