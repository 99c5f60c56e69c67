//! Reads an answer once, and says how well it fits the model that is said to have written it.

use bizra_domain::inference::fit::{AnswerFit, ClaimedAnswer, TokenFit};
use bizra_domain::inference::{BackendError, InferenceRequest};

use crate::generate::{GenerateLimits, failed, pass_failed, rejected};
use crate::model::EdgeModel;
use crate::sampler::Sampler;

/// A stop string may cut the last token, whose rest is then read as up to so many that the model never chose.
const CUT_TOKENS: usize = 2;

/// Reads `request` and `answer` as one text, and compares each token of the answer with what the model would have
/// chosen there. Takes as long as reading a prompt of that length; blocks meanwhile.
///
/// # Errors
/// [`BackendError::Rejected`] if there is nothing to check or the chat template refuses the conversation,
/// [`BackendError::TooLong`] if the texts do not fit, [`BackendError::Cancelled`] if `should_stop` says so, and
/// [`BackendError::Failed`] if the model is broken.
pub fn check(
    model: &EdgeModel,
    request: &InferenceRequest,
    answer: &ClaimedAnswer,
    limits: GenerateLimits,
    should_stop: &dyn Fn() -> bool,
) -> Result<AnswerFit, BackendError> {
    let prompt = model.prompt_tokens(request).map_err(rejected)?;
    let tokens = model.encode(&answer.text);
    let (Some(last), false) = (prompt.last(), tokens.is_empty()) else {
        return Err(rejected("there is no answer to check"));
    };
    let context = model.facts().context_length.min(limits.context_tokens_max);
    let whole = prompt.len() + tokens.len();
    if whole > context {
        return Err(BackendError::TooLong { tokens: whole, context });
    }
    let vocabulary = model.vocabulary();
    let mut sampler = Sampler::new(&request.sampling, 0);
    let said: Vec<u32> =
        prompt.iter().copied().filter(|token| !vocabulary.is_end(*token)).collect();
    sampler.note(&said);

    let mut session = model.session(whole).map_err(pass_failed)?;
    let chunk = limits.prefill_chunk_tokens;
    if let before @ [_, ..] = &prompt[..prompt.len() - 1] {
        session.pass(before, chunk, should_stop).map_err(pass_failed)?;
    }
    let mut fits: Vec<Option<TokenFit>> = Vec::with_capacity(tokens.len() + 1);
    let mut next = tokens.iter();
    let read: Vec<u32> = [*last].into_iter().chain(tokens.iter().copied()).collect();
    session
        .pass_each(&read, chunk, should_stop, &mut |logits: &[f32]| match next.next() {
            Some(token) => fits.push(sampler.judge(logits, *token)),
            // Where the answer ends, the model would have ended it.
            None if answer.is_ended => {
                let logit = |token: &u32| logits.get(*token as usize).copied().unwrap_or(f32::MIN);
                let ends = (0..).take(logits.len()).filter(|token| vocabulary.is_end(*token));
                let best = ends.max_by(|one, other| logit(one).total_cmp(&logit(other)));
                fits.extend(best.map(|end| sampler.judge(logits, end)));
            }
            None => {}
        })
        .map_err(pass_failed)?;
    if !request.stop.is_empty() {
        fits.truncate(fits.len().saturating_sub(CUT_TOKENS).max(1));
    }
    let fits: Option<Vec<TokenFit>> = fits.into_iter().collect();
    let fits = fits.ok_or_else(|| failed("the model computes no numbers; it is broken"))?;
    Ok(AnswerFit::of(&fits))
}
