//! Autoregressive generation loop of the built-in engine.

use std::ops::ControlFlow;
use std::time::Instant;

use bizra_domain::inference::extra::IGNORE_EOS;
use bizra_domain::inference::logprobs::{LOGPROB_MIN, TokenLogprobs};
use bizra_domain::inference::tools::ToolCall;
use bizra_domain::inference::{BackendError, FinishReason, GenerationResult, InferenceRequest};
use bizra_domain::text_stream::TextStreamDecoder;
use serde::{Deserialize, Serialize};

use crate::build_id;
use crate::model::EdgeModel;
use crate::sampler::Sampler;
use crate::session::ForwardPassError;
use crate::slot::SlotCache;
use crate::vocabulary::Vocabulary;

/// Backend name that the built-in engine reports in errors and in a request's routing history.
pub const BACKEND: &str = "edge";

/// Per-request limits of the built-in engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GenerateLimits {
    /// Cap on the context window (prompt plus answer), in tokens. Bounds the size of the KV cache.
    pub context_tokens_max: usize,
    /// Prompt tokens per prefill batch. Larger batches are faster until they overflow the CPU caches, and need more
    /// memory for attention scores.
    pub prefill_chunk_tokens: usize,
}

impl Default for GenerateLimits {
    /// Returns a context of 8,192 tokens and prefill batches of 256. That KV cache takes about 200 MiB for a 0.5B model
    /// and 2 GiB for a 7B model.
    fn default() -> Self {
        Self { context_tokens_max: 8192, prefill_chunk_tokens: 256 }
    }
}

/// Generates the answer to `request`. Blocks until the model stops, a stop string matches, `max_tokens` is reached or
/// the context is full.
///
/// `on_text` receives each chunk of text as soon as it is final; the chunks concatenate to [`GenerationResult::text`].
/// `should_stop` signals cancellation or a timeout, and is polled as described at
/// [`InferenceSession::forward`](crate::session::InferenceSession::forward). The seed is the request's, otherwise
/// random.
///
/// # Errors
/// [`BackendError::TooLong`] if the prompt fills the context window, [`BackendError::Cancelled`] if `should_stop` or
/// `on_text` cancels, [`BackendError::Rejected`] if there is nothing to generate or the chat template rejects the
/// conversation, and [`BackendError::Failed`] if the model is broken.
pub fn generate(
    model: &EdgeModel,
    request: &InferenceRequest,
    limits: GenerateLimits,
    on_text: &mut dyn FnMut(&str) -> ControlFlow<()>,
    should_stop: &dyn Fn() -> bool,
) -> Result<GenerationResult, BackendError> {
    let slot = &mut SlotCache::default();
    generate_in_slot(model, request, limits, slot, &mut |_, _| {}, on_text, should_stop)
}

/// Generates like [`generate`], and to the same bits, but reuses and updates the prompt cache of `slot`. `on_prefill`
/// receives the length of the prompt and the number of its tokens that are in the KV cache, first those that were reused.
pub(crate) fn generate_in_slot(
    model: &EdgeModel,
    request: &InferenceRequest,
    limits: GenerateLimits,
    slot: &mut SlotCache,
    on_prefill: &mut dyn FnMut(usize, usize),
    on_text: &mut dyn FnMut(&str) -> ControlFlow<()>,
    should_stop: &dyn Fn() -> bool,
) -> Result<GenerationResult, BackendError> {
    let started_at = Instant::now();
    let structured_request = request.required_tool_call_to_structured_output();
    let is_forced_tool_call = structured_request.is_some();
    let request = structured_request.as_ref().unwrap_or(request);
    // The text of a forced tool call is not streamed.
    let mut discard = |_: &str| ControlFlow::Continue(());
    let on_text: &mut dyn FnMut(&str) -> ControlFlow<()> =
        if is_forced_tool_call { &mut discard } else { on_text };
    let is_single_message = request.messages().count() == 1;
    if request.task.prompt().trim().is_empty() && is_single_message {
        return Err(bad_request_error("the prompt is empty"));
    }
    // A forced tool call returns no text, and so no log probabilities.
    let logprob_options = request.logprobs.filter(|_| !is_forced_tool_call);
    let wants_prompt_logprobs = logprob_options.is_some_and(|options| options.has_prompt);
    if request.max_tokens == 0 && !wants_prompt_logprobs {
        return Err(bad_request_error("max_tokens is 0"));
    }
    let prompt = model.tokenize_prompt(request).map_err(bad_request_error)?;
    if prompt.is_empty() {
        return Err(bad_request_error("the prompt is empty after tokenization"));
    }
    let context = model.properties().context_length.min(limits.context_tokens_max);
    let free_tokens = context.saturating_sub(prompt.len());
    if free_tokens == 0 {
        return Err(BackendError::TooLong { tokens: prompt.len(), context });
    }
    let max_tokens = request
        .max_tokens
        .saturating_sub(model.count_resumed_answer_tokens(request, prompt.len()))
        .min(free_tokens);
    let constraint = request.format.as_ref().map(|format| model.compile_constraint(format));
    let mut constraint = constraint.transpose().map_err(bad_request_error)?;
    if let (Some(constraint), Some(prefix)) = (&mut constraint, &request.prefix) {
        constraint.accept_text(&prefix.text).map_err(bad_request_error)?;
    }
    let seed = match request.sampling.seed {
        Some(seed) => seed,
        None => getrandom::u64().map_err(backend_failed_error)?,
    };
    let vocabulary = model.vocabulary();
    let mut sampling = request.sampling.clone();
    // A constraint allows nothing but the end once it is complete.
    if request.extra.values().get(IGNORE_EOS).is_some_and(|it| *it == true) && constraint.is_none()
    {
        let end_tokens = vocabulary.end_of_generation_tokens().iter();
        sampling.logit_bias.extend(end_tokens.map(|token| (*token, f64::NEG_INFINITY)));
    }
    let mut sampler = Sampler::new(&sampling, seed);
    sampler.accept(&prompt);
    let mut session = model.new_session(prompt.len() + max_tokens).map_err(map_forward_error)?;
    let mut answer = AnswerTextAccumulator {
        decoder: TextStreamDecoder::new(&request.stop),
        text: String::new(),
        on_text,
    };

    let compute_logprobs = |logits: &[f32], token: u32| {
        logprob_options
            .map(|options| token_logprobs(vocabulary, logits, token, options.top as usize))
    };
    let mut logprobs = Vec::new();
    let mut cached_tokens = 0;
    let mut input = if wants_prompt_logprobs {
        on_prefill(prompt.len(), 0);
        let skipped =
            usize::from(vocabulary.starts_with_auto_added_bos(&prompt, request.task.prompt()));
        if let (0, Some(first)) = (skipped, prompt.first()) {
            // The first token has no context, and so no log probability.
            let bytes = vocabulary.token_bytes(*first).to_vec();
            logprobs.push(TokenLogprobs { bytes, logprob: None, top: Vec::new() });
        }
        // The last prompt token is processed by the first decode step.
        let (leading, last) = prompt.split_at(prompt.len() - 1);
        let mut next_tokens = prompt[1..].iter();
        let mut on_logits = |logits: &[f32]| {
            logprobs.extend(next_tokens.next().and_then(|token| compute_logprobs(logits, *token)));
        };
        if !leading.is_empty() {
            let chunk_tokens = limits.prefill_chunk_tokens;
            session
                .forward_all_logits(leading, chunk_tokens, should_stop, &mut on_logits)
                .map_err(map_forward_error)?;
        }
        last
    } else {
        let (batch_tokens, on_progress) =
            (limits.prefill_chunk_tokens, &mut |processed| on_prefill(prompt.len(), processed));
        cached_tokens = slot
            .prefill(&mut session, &prompt, batch_tokens, on_progress, should_stop)
            .map_err(map_forward_error)?;
        &prompt[session.cached_token_count()..]
    };
    let mut generated_logprobs = Vec::new();
    let (mut token_texts, mut unfinished_character) = (Vec::new(), Vec::new());
    let mut token;
    let mut completion_tokens = 0;
    let mut time_to_first_token = None;
    let mut finish_reason = FinishReason::Length;
    while completion_tokens < max_tokens {
        let logits = session
            .forward(input, limits.prefill_chunk_tokens, should_stop)
            .map_err(map_forward_error)?;
        let mut sampled = sampler.sample(&logits);
        if let Some(constraint) = &mut constraint {
            let mut masked_logits = logits.clone();
            constraint.mask_logits(&mut masked_logits).map_err(bad_request_error)?;
            // As llama.cpp does, resample with the mask only if the grammar rejects the first sample.
            if sampled.is_some_and(|it| masked_logits[it as usize] == f32::NEG_INFINITY) {
                sampled = sampler.sample(&masked_logits);
            }
        }
        token = [sampled.ok_or_else(|| {
            backend_failed_error("the model is broken: its logits are NaN or infinite")
        })?];
        time_to_first_token.get_or_insert_with(|| started_at.elapsed());
        // The end-of-generation token counts too, as in llama.cpp.
        completion_tokens += 1;
        if model.vocabulary().is_end_of_generation(token[0]) {
            finish_reason = FinishReason::Stop;
            break;
        }
        sampler.accept(&token);
        generated_logprobs.extend(compute_logprobs(&logits, token[0]));
        if let Some(constraint) = &mut constraint {
            constraint.accept_token(token[0]).map_err(bad_request_error)?;
            unfinished_character.extend_from_slice(vocabulary.token_bytes(token[0]));
            if let Ok(text) = std::str::from_utf8(&unfinished_character) {
                token_texts.push(text.to_owned());
                unfinished_character.clear();
            }
        }
        if answer.push_and_detect_stop_string(model.vocabulary().token_bytes(token[0]))? {
            finish_reason = FinishReason::Stop;
            break;
        }
        input = &token;
    }
    let (text, stop_sequence) = answer.finish()?;
    let is_stopped = stop_sequence.is_some();
    let duration = started_at.elapsed();
    let finish_reason = if is_stopped { FinishReason::Stop } else { finish_reason };
    if is_stopped {
        truncate_logprobs(&mut generated_logprobs, text.len());
    }
    logprobs.extend(generated_logprobs);
    let call = ToolCall::parse_constrained_output(&text).filter(|_| is_forced_tool_call);
    Ok(GenerationResult {
        token_texts,
        finish_reason: if call.is_some() && finish_reason == FinishReason::Stop {
            FinishReason::ToolCalls
        } else {
            finish_reason
        },

        text: if is_forced_tool_call { String::new() } else { text },
        tool_calls: call.into_iter().collect(),

        stop_sequence,
        logprobs,
        model: model.properties().name.clone(),

        prompt_tokens: prompt.len(),
        cached_tokens: Some(cached_tokens),
        completion_tokens,

        engine: Some(build_id::engine_id().to_owned()),
        time_to_first_token: time_to_first_token.unwrap_or(duration),
        duration,
        ..GenerationResult::default()
    })
}

/// Computes the log probabilities of `token` and of the `top_count` most likely tokens, by log-softmax over `logits`
/// (`[vocab_size]`).
fn token_logprobs(
    vocabulary: &Vocabulary,
    logits: &[f32],
    token: u32,
    top_count: usize,
) -> TokenLogprobs {
    let logit_max = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
    let sum: f64 = logits.iter().map(|logit| f64::from(logit - logit_max).exp()).sum();
    let log_sum_exp = f64::from(logit_max) + sum.ln();
    let logprob = |token: u32| {
        let logit = logits.get(token as usize).copied().unwrap_or(f32::NEG_INFINITY);
        // Rounding may push the result slightly above 0.
        (f64::from(logit) - log_sum_exp).clamp(LOGPROB_MIN, 0.0) + 0.0
    };
    let mut likeliest: Vec<(u32, f32)> = (0..).zip(logits.iter().copied()).collect();
    let rank = |a: &(u32, f32), b: &(u32, f32)| b.1.total_cmp(&a.1).then(a.0.cmp(&b.0));
    if (1..likeliest.len()).contains(&top_count) {
        likeliest.select_nth_unstable_by(top_count - 1, rank);
    }
    likeliest.truncate(top_count);
    likeliest.sort_unstable_by(rank);
    let bytes = |token: u32| vocabulary.token_bytes(token).to_vec();
    let top = likeliest.into_iter().map(|(token, _)| (bytes(token), logprob(token)));
    TokenLogprobs { bytes: bytes(token), logprob: Some(logprob(token)), top: top.collect() }
}

/// Removes the log probabilities of tokens that start after the answer's text, which has `text_len_bytes` bytes. Those
/// tokens belong to the stop string.
fn truncate_logprobs(tokens: &mut Vec<TokenLogprobs>, text_len_bytes: usize) {
    let mut token_start: usize = tokens.iter().map(|token| token.bytes.len()).sum();
    while let Some(last) = tokens.last() {
        token_start -= last.bytes.len();
        if token_start < text_len_bytes {
            break;
        }
        tokens.pop();
    }
}

/// Accumulated answer text, with its stop string matcher and streaming callback.
struct AnswerTextAccumulator<'f> {
    decoder: TextStreamDecoder,
    text: String,
    on_text: &'f mut dyn FnMut(&str) -> ControlFlow<()>,
}

impl AnswerTextAccumulator<'_> {
    /// Appends a token's bytes, and returns whether a stop string matched.
    fn push_and_detect_stop_string(&mut self, bytes: &[u8]) -> Result<bool, BackendError> {
        let decoded = self.decoder.push(bytes);
        self.emit(&decoded.text)?;
        Ok(decoded.stopped_by.is_some())
    }

    fn emit(&mut self, text: &str) -> Result<(), BackendError> {
        self.text.push_str(text);
        if !text.is_empty() && (self.on_text)(text).is_break() {
            return Err(BackendError::Cancelled);
        }
        Ok(())
    }

    /// Returns the whole text, and the stop string that ended it, if any.
    fn finish(mut self) -> Result<(String, Option<String>), BackendError> {
        let last = std::mem::replace(&mut self.decoder, TextStreamDecoder::new(&[])).finish();
        self.emit(&last.text)?;
        Ok((self.text, last.stopped_by))
    }
}

/// Builds the error for an invalid request (status 400).
pub(super) fn bad_request_error(reason: impl ToString) -> BackendError {
    BackendError::Rejected { backend: BACKEND.to_owned(), status: 400, reason: reason.to_string() }
}

pub(super) fn backend_failed_error(reason: impl ToString) -> BackendError {
    BackendError::Failed { backend: BACKEND.to_owned(), reason: reason.to_string() }
}

pub(super) fn map_forward_error(error: ForwardPassError) -> BackendError {
    match error {
        ForwardPassError::Cancelled => BackendError::Cancelled,
        other => backend_failed_error(other),
    }
}
