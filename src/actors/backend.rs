//! Actors that generate text: one file per kind, one message enum for all.

pub mod edge;
pub mod remote;

use std::mem::take;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::{Duration, Instant};

use bizra_backends::model_server::ServerAnswer;
use bizra_domain::inference::answer::{AnswerEnd, AnswerPart, ServerError};
use bizra_domain::inference::conversation::Form;
use bizra_domain::inference::tools::ToolCall;
use bizra_domain::inference::{
    AnswerPiece, BackendError, FinishReason, Generated, InferenceRequest, PROGRESS_INTERVAL,
    WaitStage, estimate,
};
use bizra_proof::bytes::to_hex;
use futures_util::FutureExt;
use tokio::sync::mpsc;
use tokio::time::timeout_at;

use crate::messages::addr::{Deadline, Reply};

/// What is said of a model that was asked typed questions and takes none.
const NO_DECISIONS: &str = "answers no typed questions: that takes a decision model, such as ggml-org/Julia-1-GGUF in \
                            llama.cpp, or nimble in Ollama 0.35";

/// The error for a model that does not serve requests of `form`.
fn wrong_form(model: &str, form: Form) -> BackendError {
    let (field, reason) = match form {
        Form::Chat | Form::Completion => ("model", "does not generate text; name a chat model"),
        Form::Decision => ("questions", NO_DECISIONS),
        Form::Infill => (
            "suffix",
            "was not trained to fill in the middle; name a code model, such as qwen2.5-coder:1.5b",
        ),
        Form::Embedding => {
            ("model", "gives no embeddings; name an embedding model, such as all-minilm")
        }
        Form::Rerank => {
            ("model", "does not rank documents; name a rerank model, such as ms-marco-minilm")
        }
    };
    BackendError::Unable { field, reason: format!("{model} {reason}") }
}

/// Waits until nobody wants the answer any more, and says why.
async fn until_unwanted(
    backend: &str,
    reply: &mut Reply<Result<Generated, BackendError>>,
    pieces: Option<&mpsc::Sender<AnswerPiece>>,
    deadline: Deadline,
) -> BackendError {
    let listener_left = async {
        match pieces {
            Some(pieces) => pieces.closed().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = reply.closed() => BackendError::Cancelled,
        () = listener_left => BackendError::Cancelled,
        () = tokio::time::sleep_until(deadline.instant()) => {
            BackendError::Timeout { backend: backend.to_owned(), stage: WaitStage::Total }
        }
    }
}

/// Does `work` and answers with its outcome, unless nobody wants it before. A panic in it is an answer
/// too, and goes on.
async fn answer(
    backend: &str,
    mut reply: Reply<Result<Generated, BackendError>>,
    pieces: Option<mpsc::Sender<AnswerPiece>>,
    deadline: Deadline,
    work: impl Future<Output = Result<Generated, BackendError>>,
) {
    let ended = tokio::select! {
        biased;
        error = until_unwanted(backend, &mut reply, pieces.as_ref(), deadline) => Ok(Err(error)),
        ended = AssertUnwindSafe(work).catch_unwind() => ended,
    };
    // Before the answer, so that whoever listens knows that no more text follows it.
    drop(pieces);
    match ended {
        Ok(outcome) => reply.send(outcome),
        Err(panic) => {
            // Told as what it is, so that the next incarnation is not asked the same.
            let reason = "the engine panicked; the log says where".to_owned();
            reply.send(Err(BackendError::Failed { backend: backend.to_owned(), reason }));
            resume_unwind(panic);
        }
    }
}

/// An answer of a server, with the server's own numbers.
#[derive(Debug)]
struct Received {
    text: String,
    thoughts: String,
    /// Pieces of both.
    count: usize,
    end: AnswerEnd,
    time_to_first_token: Duration,
    duration: Duration,
}

/// Why an answer did not become whole.
#[derive(Debug)]
enum Broken {
    /// Nobody wants it any more.
    Unwanted,
    /// The time was over before any of it came.
    Late,
    /// The server failed.
    Server {
        error: ServerError,
        /// Whether a piece was handed on.
        was_shown: bool,
    },
}

/// Says which model is asked, and about how long the prompt is.
async fn begin(
    model: &str,
    request: &InferenceRequest,
    pieces: Option<&mpsc::Sender<AnswerPiece>>,
) -> Result<(), BackendError> {
    let Some(pieces) = pieces else { return Ok(()) };
    let prompt_tokens = estimate::prompt_tokens(request);
    let begun = AnswerPiece::Begun { model: model.to_owned(), prompt_tokens };
    pieces.send(begun).await.map_err(|_| BackendError::Cancelled)
}

/// Interruptions of one answer by a full KV cache. Each is followed by a larger reservation, so few occur.
const PREEMPTIONS_MAX: u32 = 64;

/// Identical tokens in a row after which Ollama ends a stream without a last frame.
const REPEATS_CUT: usize = 30;

/// The answer to one request so far, across preemptions.
#[derive(Debug)]
struct Partial<'r> {
    request: &'r InferenceRequest,
    pieces: Option<&'r mpsc::Sender<AnswerPiece>>,
    began: Instant,
    text: String,
    thoughts: String,
    /// Pieces of both, about one token each.
    count: usize,
    /// Those of them that came before the last preemption.
    kept: usize,
    /// Trailing whitespace of the text that the continuation may repeat.
    overlap: String,
    prompt_tokens: Option<usize>,
    time_to_first_token: Option<Duration>,
    preemptions: u32,
}

impl<'r> Partial<'r> {
    fn new(
        request: &'r InferenceRequest,
        pieces: Option<&'r mpsc::Sender<AnswerPiece>>,
        began: Instant,
    ) -> Self {
        Self {
            request,
            pieces,
            began,
            text: String::new(),
            thoughts: String::new(),
            count: 0,
            kept: 0,
            overlap: String::new(),
            prompt_tokens: None,
            time_to_first_token: None,
            preemptions: 0,
        }
    }

    /// Awaits an answer of `model` and hands on each piece. At the deadline the text so far is the answer.
    async fn receive(
        &mut self,
        answer: impl Future<Output = Result<ServerAnswer, ServerError>>,
        model: &str,
        deadline: Deadline,
    ) -> Result<Received, Broken> {
        let mut answer = match timeout_at(deadline.instant(), answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(error)) => return self.failed(error, 0),
            Err(_) => return self.timed_out(),
        };
        let (mut last, mut repeats, mut progress_at) = (String::new(), 0, Instant::now());
        loop {
            let part = match timeout_at(deadline.instant(), answer.next()).await {
                Ok(Ok(part)) => part,
                Ok(Err(error)) => return self.failed(error, repeats),
                Err(_) => return self.timed_out(),
            };
            if let AnswerPart::Text(text) | AnswerPart::Thought(text) = &part {
                self.time_to_first_token.get_or_insert_with(|| self.began.elapsed());
                self.count += 1;
                repeats = if text.trim() == last { repeats + 1 } else { 1 };
                text.trim().clone_into(&mut last);
            }
            let piece = match part {
                AnswerPart::Prompt(tokens) => {
                    self.prompt_tokens.get_or_insert(tokens);
                    self.begun(model)
                }
                AnswerPart::CallToken if progress_at.elapsed() < PROGRESS_INTERVAL => continue,
                AnswerPart::CallToken => {
                    progress_at = Instant::now();
                    self.begun(model)
                }
                AnswerPart::Thought(thought) => {
                    self.thoughts.push_str(&thought);
                    AnswerPiece::Thought(thought)
                }
                AnswerPart::Text(text) => {
                    let Some(text) = self.without_overlap(text) else { continue };
                    self.text.push_str(&text);
                    AnswerPiece::Text(text)
                }
                AnswerPart::End(end) => return Ok(self.end(end)),
            };
            // The next piece is taken from the server when this one was taken from here.
            if let Some(pieces) = self.pieces
                && pieces.send(piece).await.is_err()
            {
                return Err(Broken::Unwanted);
            }
        }
    }

    /// The request that resumes the answer after a preemption; `None` if it cannot be resumed.
    fn resume(&mut self) -> Option<InferenceRequest> {
        self.preemptions += 1;
        if self.preemptions > PREEMPTIONS_MAX {
            return None;
        }
        // Reasoning cannot be prefilled, so an answer that nobody has seen is better made anew.
        if self.pieces.is_none() && !(self.request.is_continuable() && self.thoughts.is_empty()) {
            (self.text, self.thoughts, self.count) = Default::default();
        }
        // Chat templates trim a prefill, and a lone space is tokenized badly.
        let prefill = self.text.trim_end();
        let mut next = self.request.continued(prefill)?;
        if !prefill.is_empty() && !self.thoughts.is_empty() {
            next.reasoning_effort = Some("none");
        }
        next.max_tokens = next.max_tokens.saturating_sub(self.count);
        (self.overlap, self.kept) = (self.text[prefill.len()..].to_owned(), self.count);
        Some(next)
    }

    /// `text` without the whitespace that was sent before the preemption; `None` if nothing is left.
    fn without_overlap(&mut self, mut text: String) -> Option<String> {
        let same = text.chars().zip(self.overlap.chars()).take_while(|(a, b)| a == b);
        let bytes: usize = same.map(|(letter, _)| letter.len_utf8()).sum();
        text.drain(..bytes);
        self.overlap.drain(..if text.is_empty() { bytes } else { self.overlap.len() });
        Some(text).filter(|text| !text.is_empty())
    }

    fn begun(&self, model: &str) -> AnswerPiece {
        let prompt_tokens =
            self.prompt_tokens.unwrap_or_else(|| estimate::prompt_tokens(self.request));
        AnswerPiece::Begun { model: model.to_owned(), prompt_tokens }
    }

    /// The outcome of a server's error that came after `repeats` identical pieces.
    fn failed(&mut self, error: ServerError, repeats: usize) -> Result<Received, Broken> {
        let is_cut = match error {
            ServerError::BrokenOff(_) | ServerError::Unreadable(_) => repeats >= REPEATS_CUT,
            ServerError::Preempted => self.count >= self.request.max_tokens,
            ServerError::TooLong { .. } => self.kept > 0,
            _ => false,
        };
        if is_cut {
            return Ok(self.end(AnswerEnd::new(FinishReason::Length)));
        }
        Err(Broken::Server { error, was_shown: self.pieces.is_some() && self.count > 0 })
    }

    fn timed_out(&mut self) -> Result<Received, Broken> {
        if self.text.is_empty() {
            Err(Broken::Late)
        } else {
            Ok(self.end(AnswerEnd::new(FinishReason::Timeout)))
        }
    }

    fn end(&mut self, mut end: AnswerEnd) -> Received {
        if self.preemptions > 0 {
            // The request found its own prompt there.
            end.cached_tokens = None;
        }
        if self.kept > 0 {
            // To the server, the kept tokens were part of the prompt.
            let prompt_tokens = end.prompt_tokens.map(|tokens| tokens.saturating_sub(self.kept));
            end.prompt_tokens = self.prompt_tokens.or(prompt_tokens);
            end.completion_tokens =
                end.completion_tokens.map(|tokens| tokens.saturating_add(self.kept));
        }
        let duration = self.began.elapsed();
        Received {
            text: take(&mut self.text),
            thoughts: take(&mut self.thoughts),
            count: self.count,
            end,
            time_to_first_token: self.time_to_first_token.unwrap_or(duration),
            duration,
        }
    }
}

/// Gives ids to calls that have none: results name the call that they are of.
fn name_calls(calls: &mut [ToolCall]) {
    for call in calls.iter_mut().filter(|call| call.id.is_empty()) {
        let mut drawn = [0; 12];
        // Without randomness it has an id that others have too, which beats none.
        let _ = getrandom::fill(&mut drawn);
        call.id = format!("call_{}", to_hex(&drawn));
    }
}

impl Received {
    /// As the router takes it. Counts that the server did not give are estimated.
    fn into_generated(
        self,
        request: &InferenceRequest,
        model: String,
        model_digest: Option<String>,
        engine: Option<String>,
    ) -> Generated {
        let AnswerEnd {
            prompt_tokens,
            cached_tokens,
            completion_tokens,
            finish_reason,
            mut calls,
            mut logprobs,
            stop_sequence,
            vectors,
        } = self.end;
        name_calls(&mut calls);
        // More may have been asked for than was wanted.
        let top = request.logprobs.map_or(0, |wanted| wanted.top as usize);
        logprobs.iter_mut().for_each(|token| token.top.truncate(top));
        Generated {
            is_estimated: prompt_tokens.is_none() || completion_tokens.is_none(),
            prompt_tokens: prompt_tokens.unwrap_or_else(|| estimate::prompt_tokens(request)),
            cached_tokens,
            completion_tokens: completion_tokens.unwrap_or_else(|| {
                estimate::answer_tokens(&self.text, self.count).min(request.max_tokens)
            }),
            text: self.text,
            thoughts: self.thoughts,
            stop_sequence,
            calls,
            logprobs,
            vectors,
            sampling: None,
            model,
            model_digest,
            engine,
            finish_reason,
            parent: None,
            time_to_first_token: self.time_to_first_token,
            duration: self.duration,
        }
    }
}
