//! Accumulates one streamed answer, starting from the request's prefix and across preemptions. The rules are in
//! [`bizra_domain::inference::continuation`].

use std::borrow::Cow;
use std::mem::{replace, take};
use std::pin::pin;
use std::time::{Duration, Instant};

use bizra_backends::model_server::ServerStream;
use bizra_domain::inference::answer::{GenerationEndEvent, GenerationEvent, ServerError};
use bizra_domain::inference::continuation::{
    AlreadySentTextFilter, AnswerOffset, AnswerPrefix, ModelAndEngineId, RegeneratedTextMismatch,
};
use bizra_domain::inference::{
    AnswerChunk, FinishReason, InferenceRequest, PROGRESS_INTERVAL, estimate,
};
use bizra_domain::request_record::repetition::{REPETITION_CHECK_BYTES, ends_in_repetition};
use bizra_domain::request_record::{Phase, RequestEvent, Wait};
use tokio::sync::mpsc;
use tokio::time::{sleep_until, timeout_at};

use crate::actors::backend::{AnswerInterruption, BackendAnswer};
use crate::messages::addr::Deadline;

/// Maximum number of times that one answer is resumed after a full KV cache interrupted it. Each resumption reserves
/// more KV cache, so few are needed.
const PREEMPTIONS_MAX: u32 = 64;

/// Number of consecutive identical tokens after which Ollama ends a stream without a final frame.
const OLLAMA_REPEATS_MAX: usize = 30;

/// Maximum number of tokens ending in whitespace that are buffered before streaming. They are held back because an
/// interrupted answer resumes badly from trailing whitespace.
pub(super) const BUFFERED_TOKENS_MAX: usize = 8;

/// Answer in progress, with the state needed to resume it after an interruption.
#[derive(Debug)]
pub(super) struct PartialAnswer<'r> {
    request: &'r InferenceRequest,
    chunks: Option<&'r mpsc::Sender<AnswerChunk>>,
    started_at: Instant,
    /// Answer text so far: the prefix that the request asked to continue, plus all chunks forwarded since.
    sent: AnswerPrefix,
    /// Buffered chunks that end in whitespace, released by the next chunk that does not. The streamed text must not end
    /// in whitespace, because a model that resumes from it would tokenize it differently and continue badly.
    buffered_chunks: Vec<AnswerChunk>,
    buffered_chunks_max: usize,
    /// Whether the caller has received an event of a provider.
    has_sent_event: bool,
    /// Whether this attempt continues an answer, whose opening events the caller already has.
    is_continuation: bool,
    /// Number of already generated answer tokens that this attempt appends to its prompt, to resume the answer.
    prefilled_tokens: usize,
    text_overlap: AlreadySentTextFilter,
    reasoning_overlap: AlreadySentTextFilter,
    prompt_tokens: Option<usize>,
    /// Prompt tokens that the first attempt found in the cache, and whether another attempt has begun since.
    first_cached_tokens: Option<(usize, bool)>,
    /// Places at which this backend resumed the answer, not counting the request's prefix.
    resumed_at: Vec<AnswerOffset>,
    time_to_first_token: Option<Duration>,
    preemptions: u32,
    /// Model and engine of the current attempt. Not reported to the caller until the backend has accepted the request.
    producer: Option<ModelAndEngineId>,
    /// Whether a server has refused to continue from the partial answer (assistant prefill).
    is_prefill_refused: bool,
}

impl<'r> PartialAnswer<'r> {
    /// Creates an accumulator for a streamed answer. Up to `buffered_chunks_max` consecutive chunks that end in
    /// whitespace are delayed, because a model resumes badly from trailing whitespace. Pass 0 unless the server sends
    /// one token per chunk.
    pub(super) fn new(
        request: &'r InferenceRequest,
        chunks: Option<&'r mpsc::Sender<AnswerChunk>>,
        started_at: Instant,
        buffered_chunks_max: usize,
    ) -> Self {
        Self {
            request,
            chunks,
            started_at,
            sent: request.prefix.as_deref().cloned().unwrap_or_default(),
            buffered_chunks: Vec::new(),
            buffered_chunks_max,
            has_sent_event: false,
            is_continuation: false,
            prefilled_tokens: 0,
            text_overlap: AlreadySentTextFilter::default(),
            reasoning_overlap: AlreadySentTextFilter::default(),
            prompt_tokens: None,
            first_cached_tokens: None,
            resumed_at: Vec::new(),
            time_to_first_token: None,
            preemptions: 0,
            producer: None,
            is_prefill_refused: false,
        }
    }

    /// Whether text has already been streamed to the caller.
    pub(super) fn has_streamed(&self) -> bool {
        self.chunks.is_some() && !self.sent.is_empty() || self.has_sent_event
    }

    /// Whether the server has generated any token.
    pub(super) fn has_first_token(&self) -> bool {
        self.time_to_first_token.is_some()
    }

    /// Counts an interruption of the answer by a full KV cache, and returns whether the answer may still be resumed.
    pub(super) fn try_consume_preemption_retry(&mut self) -> bool {
        self.preemptions += 1;
        self.preemptions <= PREEMPTIONS_MAX
    }

    /// Records that the server refused to continue from the partial answer, and returns whether regenerating it from
    /// the start can still be tried.
    pub(super) fn try_fall_back_to_regeneration(&mut self) -> bool {
        self.prefilled_tokens > 0 && !replace(&mut self.is_prefill_refused, true)
    }

    /// Discards the generated text. Only valid if none of it was streamed.
    pub(super) fn discard_generated_text(&mut self) {
        self.sent = self.request.prefix.as_deref().cloned().unwrap_or_default();
        self.time_to_first_token = None;
        self.resumed_at.clear();
    }

    /// Builds the request that generates the remaining part of the answer, and records `producer` as the model and
    /// engine that will serve it.
    pub(super) fn build_continuation_request(
        &mut self,
        producer: ModelAndEngineId,
        can_resume_from_prefix: impl Fn(&InferenceRequest, &AnswerPrefix) -> bool,
    ) -> Result<Cow<'r, InferenceRequest>, AnswerInterruption> {
        let cannot_continue = |reason: &str| {
            AnswerInterruption::Server(ServerError::CannotContinue(reason.to_owned()))
        };
        let request = self.request;
        if request.prefix.as_ref().is_some_and(|it| it.model_digest != producer.model_digest) {
            return Err(cannot_continue(
                "the model digest differs from that of the interrupted answer",
            ));
        }
        // Regenerate structured output that was not streamed: older engines restart the schema after a prefill.
        let should_keep_prefix = self.chunks.is_some() || request.expects_plain_text_output();
        let is_prefill = !self.sent.is_empty()
            && should_keep_prefix
            && !self.is_prefill_refused
            && can_resume_from_prefix(request, &self.sent);
        if !is_prefill && self.chunks.is_none() {
            self.discard_generated_text();
        }
        if !is_prefill && !self.sent.is_empty() && !request.is_deterministic() {
            let answer_kind = match (request.logprobs, &request.format) {
                (Some(_), _) => "an answer with logprobs",
                (_, Some(_)) => "this structured output",
                _ => "a chat",
            };
            return Err(cannot_continue(&format!(
                "resuming {answer_kind} means regenerating it, which requires temperature 0 or a seed"
            )));
        }
        self.buffered_chunks.clear();
        self.is_continuation = !self.sent.is_empty();
        self.producer = Some(producer);
        self.first_cached_tokens.iter_mut().for_each(|(_, is_repeated)| *is_repeated = true);
        let AnswerPrefix { text, reasoning, tokens, .. } = &self.sent;
        let given = request.prefix.as_deref();
        let place = AnswerOffset {
            text_bytes: text.len() - given.map_or(0, |it| it.text.len()),
            reasoning_bytes: reasoning.len() - given.map_or(0, |it| it.reasoning.len()),
        };
        if is_prefill && place != self.resumed_at.last().copied().unwrap_or_default() {
            self.resumed_at.push(place);
        }
        self.prefilled_tokens = if is_prefill { (*tokens).max(1) } else { 0 };
        // Some chat templates trim trailing whitespace from a prefill, so leave it out and let the model regenerate it.
        let (prefill, whitespace) = text.split_at(text.trim_end().len());
        (self.text_overlap, self.reasoning_overlap) = match is_prefill {
            true => (
                AlreadySentTextFilter::drop_if_repeated(whitespace),
                AlreadySentTextFilter::default(),
            ),
            false => (
                AlreadySentTextFilter::require_repeat_of(text),
                AlreadySentTextFilter::require_repeat_of(reasoning),
            ),
        };
        if self.sent.is_empty() {
            return Ok(Cow::Borrowed(request));
        }
        let prefix = is_prefill
            .then(|| Box::new(AnswerPrefix { text: prefill.to_owned(), ..self.sent.clone() }));
        Ok(Cow::Owned(InferenceRequest { prefix, ..request.clone() }))
    }

    /// Awaits the answer of `model` and forwards each chunk. At the deadline, returns the text received so far.
    pub(super) async fn receive_and_forward_chunks(
        &mut self,
        answer: impl Future<Output = Result<ServerStream, ServerError>>,
        model: &str,
        deadline: Deadline,
    ) -> Result<BackendAnswer, AnswerInterruption> {
        if self.prefilled_tokens > 0 && self.prefilled_tokens >= self.request.max_tokens {
            self.send_model_info_chunk().await?;
            return self.finish(GenerationEndEvent::new(FinishReason::Length)).await;
        }
        if self.request.original.is_some() {
            self.send_chunk_to_caller(AnswerChunk::Forwarding).await?;
        }
        let mut stream = match timeout_at(deadline.instant(), answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => return self.finish_truncated_or_fail(error, 0).await,
            Err(_) => return self.finish_at_deadline().await,
        };
        self.send_model_info_chunk().await?;
        let (mut last_text, mut repeats, mut last_progress_at) =
            (String::new(), 0, None::<Instant>);
        let mut is_decoding = false;
        let mut expiry = pin!(sleep_until(deadline.instant()));
        loop {
            let event = tokio::select! {
                biased;
                event = stream.next() => event,
                () = &mut expiry => return self.finish_at_deadline().await,
            };
            let event = match event {
                Ok(event) => event,
                Err(error) => return self.finish_truncated_or_fail(error, repeats).await,
            };
            let is_token = matches!(
                event,
                GenerationEvent::Text(_)
                    | GenerationEvent::Reasoning(_)
                    | GenerationEvent::ToolCallToken
                    | GenerationEvent::WithheldToken
            );
            if is_token && !replace(&mut is_decoding, true) {
                self.time_to_first_token.get_or_insert_with(|| self.started_at.elapsed());
                self.request.observer.enter(Phase::Decoding);
            }
            if let GenerationEvent::Text(text) | GenerationEvent::Reasoning(text) = &event {
                repeats = if text.trim() == last_text { repeats + 1 } else { 1 };
                text.trim().clone_into(&mut last_text);
            }
            let chunk = match event {
                GenerationEvent::Prefix(tokens) => {
                    (self.prefilled_tokens, self.sent.tokens) = (tokens, tokens);
                    continue;
                }
                GenerationEvent::Prompt { tokens, processed } => {
                    self.request
                        .observer
                        .report(RequestEvent::Waiting(Wait::Prefill { tokens, processed }));
                    self.first_cached_tokens.get_or_insert((processed, false));
                    self.prompt_tokens.get_or_insert(tokens.saturating_sub(self.prefilled_tokens));
                    self.send_chunk_to_caller(self.build_started_chunk(model)).await?;
                    continue;
                }
                GenerationEvent::Forwarded(_) if self.is_continuation => None,
                GenerationEvent::Forwarded(event) => {
                    self.has_sent_event = true;
                    Some(AnswerChunk::Event(event))
                }
                GenerationEvent::ToolCallToken | GenerationEvent::WithheldToken => None,
                GenerationEvent::Reasoning(reasoning) => {
                    let reasoning = self.reasoning_overlap.strip_already_sent(reasoning)?;
                    (!reasoning.is_empty()).then_some(AnswerChunk::Reasoning(reasoning))
                }
                GenerationEvent::Text(text) => {
                    self.reasoning_overlap.finish()?;
                    let text = self.text_overlap.strip_already_sent(text)?;
                    (!text.is_empty()).then_some(AnswerChunk::Text(text))
                }
                GenerationEvent::End(end) => {
                    self.reasoning_overlap.finish().and(self.text_overlap.finish())?;
                    return self.finish(*end).await;
                }
            };
            match chunk {
                Some(chunk) => self.send_or_buffer_chunk(chunk).await?,
                None if last_progress_at.is_some_and(|it| it.elapsed() < PROGRESS_INTERVAL) => {}
                None => {
                    last_progress_at = Some(Instant::now());
                    self.send_chunk_to_caller(self.build_started_chunk(model)).await?;
                }
            }
        }
    }

    /// Tells the caller which model and engine are answering. Call only after the server has accepted the request, so
    /// that a failed connection attempt is not counted as an interrupted answer.
    async fn send_model_info_chunk(&mut self) -> Result<(), AnswerInterruption> {
        let Some(producer) = self.producer.take() else { return Ok(()) };
        self.send_chunk_to_caller(AnswerChunk::Producer(producer)).await
    }

    async fn send_or_buffer_chunk(&mut self, chunk: AnswerChunk) -> Result<(), AnswerInterruption> {
        let ends_in_whitespace = matches!(&chunk, AnswerChunk::Text(it) | AnswerChunk::Reasoning(it) if it.ends_with(char::is_whitespace));
        if ends_in_whitespace && self.buffered_chunks.len() < self.buffered_chunks_max {
            self.buffered_chunks.push(chunk);
            return Ok(());
        }
        self.send_buffered_chunks(Some(chunk)).await
    }

    /// Sends all buffered answer chunks to the caller, and then `following_chunk` if there is one.
    async fn send_buffered_chunks(
        &mut self,
        following_chunk: Option<AnswerChunk>,
    ) -> Result<(), AnswerInterruption> {
        for chunk in take(&mut self.buffered_chunks).into_iter().chain(following_chunk) {
            self.sent.push(&chunk);
            if let AnswerChunk::Text(added) | AnswerChunk::Reasoning(added) = &chunk {
                let is_text = matches!(chunk, AnswerChunk::Text(_));
                let whole = if is_text { &self.sent.text } else { &self.sent.reasoning };
                // An answer that comes in one piece is complete, and ending it would save nothing.
                if whole.len() > added.len()
                    && whole.len() % REPETITION_CHECK_BYTES < added.len()
                    && ends_in_repetition(whole)
                {
                    self.request.observer.report(RequestEvent::Repetition);
                }
            }
            self.send_chunk_to_caller(chunk).await?;
        }
        Ok(())
    }

    /// Sends a chunk to the caller. Waiting here applies backpressure to the server.
    async fn send_chunk_to_caller(&self, chunk: AnswerChunk) -> Result<(), AnswerInterruption> {
        let Some(sender) = self.chunks else { return Ok(()) };
        sender.send(chunk).await.map_err(|_| AnswerInterruption::Cancelled)
    }

    fn build_started_chunk(&self, model: &str) -> AnswerChunk {
        let prompt_tokens =
            self.prompt_tokens.unwrap_or_else(|| estimate::estimate_prompt_tokens(self.request));
        AnswerChunk::Started { model: model.to_owned(), prompt_tokens }
    }

    /// Handles a server error during streaming. Finishes the answer as truncated if the error only means that the
    /// context is full or that the server cut off a repetition (`repeated_chunks` identical chunks); otherwise returns
    /// the error.
    async fn finish_truncated_or_fail(
        &mut self,
        error: ServerError,
        repeated_chunks: usize,
    ) -> Result<BackendAnswer, AnswerInterruption> {
        let is_truncated = match error {
            // Only a model server (`buffered_chunks_max` is 0) cuts off repetitions; if an engine's stream breaks, it
            // has crashed.
            ServerError::Disconnected(_) | ServerError::InvalidResponse(_) => {
                repeated_chunks >= OLLAMA_REPEATS_MAX
                    && self.buffered_chunks_max == 0
                    && !self.has_sent_event
            }
            ServerError::TooLong { .. } => {
                self.prefilled_tokens > 0 && self.request.prefix.is_none()
            }
            _ => false,
        };
        if !is_truncated {
            return Err(AnswerInterruption::Server(error));
        }
        self.finish(GenerationEndEvent::new(FinishReason::Length)).await
    }

    /// Finishes the answer with the text received so far, or fails with `TimedOut` if there is none. It also fails
    /// after a provider's events, which only the provider can bring to an end.
    async fn finish_at_deadline(&mut self) -> Result<BackendAnswer, AnswerInterruption> {
        if self.has_sent_event
            || self.sent.text.is_empty()
                && !self.buffered_chunks.iter().any(|it| matches!(it, AnswerChunk::Text(_)))
        {
            return Err(AnswerInterruption::TimedOut);
        }
        self.finish(GenerationEndEvent::new(FinishReason::Timeout)).await
    }

    async fn finish(
        &mut self,
        mut end: GenerationEndEvent,
    ) -> Result<BackendAnswer, AnswerInterruption> {
        self.send_buffered_chunks(None).await?;
        // The cache hit of a later attempt is the request's own earlier work.
        match self.first_cached_tokens {
            _ if self.request.prefix.is_some() => end.cached_tokens = None,
            Some((tokens, true)) => end.cached_tokens = Some(tokens),
            _ if self.preemptions > 0 => end.cached_tokens = None,
            _ => {}
        }
        if self.prefilled_tokens > 0 || !self.resumed_at.is_empty() {
            let prompt_tokens =
                end.prompt_tokens.map(|it| it.saturating_sub(self.prefilled_tokens));
            end.prompt_tokens = self.prompt_tokens.or(prompt_tokens);
            end.completion_tokens =
                end.completion_tokens.map(|it| it.saturating_add(self.prefilled_tokens));
        }
        let AnswerPrefix { mut text, mut reasoning, tokens, .. } = take(&mut self.sent);
        if let Some(forwarded) = &mut end.forwarded {
            text.push_str(&forwarded.withheld_text);
            forwarded.withheld.take_if(|_| self.is_continuation);
        }
        let estimated_tokens =
            estimate::estimate_answer_tokens(&format!("{reasoning}{text}"), tokens)
                + estimate::estimate_tool_call_tokens(&end.tool_calls);
        if let Some(prefix) = &self.request.prefix {
            text.drain(..prefix.text.len());
            reasoning.drain(..prefix.reasoning.len());
        }
        let duration = self.started_at.elapsed();
        let time_to_first_token = self.time_to_first_token.unwrap_or(duration);
        let resumed_at = take(&mut self.resumed_at);
        Ok(BackendAnswer {
            text,
            reasoning,
            estimated_tokens,
            end,
            resumed_at,
            time_to_first_token,
            duration,
        })
    }
}

impl From<RegeneratedTextMismatch> for AnswerInterruption {
    fn from(error: RegeneratedTextMismatch) -> Self {
        Self::Server(ServerError::CannotContinue(error.to_string()))
    }
}
