//! Inference backend actors: one module per kind, with a shared message enum.

pub mod edge;
mod partial;
pub mod remote;

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::time::Duration;

use bizra_domain::inference::answer::{GenerationEndEvent, ServerError};
use bizra_domain::inference::continuation::AnswerOffset;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::request::MODEL_CHARS_MAX;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::inference::tools::ToolCall;
use bizra_domain::inference::{
    AnswerChunk, BackendError, GenerationResult, InferenceRequest, TimeoutStage, estimate,
};
use bizra_proof::bytes::to_hex;
use futures_util::FutureExt;
use tokio::sync::mpsc;

use crate::messages::addr::{Deadline, Reply};

/// Error text for a request with typed questions (classification) to a model that cannot answer them.
const DECISIONS_UNSUPPORTED: &str = "does not support typed questions; use a decision model, such as ggml-org/Julia-1-GGUF in \
                            llama.cpp, or nimble in Ollama 0.35";

/// Returns the error for a model that does not support requests of type `kind`.
fn unsupported_request_error(model: &str, kind: InferenceRequestKind) -> BackendError {
    let (field, reason) = match kind {
        InferenceRequestKind::Chat | InferenceRequestKind::Completion => {
            ("model", "does not generate text; use a chat model")
        }
        InferenceRequestKind::Decision => ("questions", DECISIONS_UNSUPPORTED),
        InferenceRequestKind::Infill => (
            "suffix",
            "was not trained to fill in the middle; use a code model, such as qwen2.5-coder:1.5b",
        ),
        InferenceRequestKind::Embedding => {
            ("model", "does not support embeddings; use an embedding model, such as all-minilm")
        }
        InferenceRequestKind::Rerank => {
            ("model", "does not rank documents; use a rerank model, such as ms-marco-minilm")
        }
    };
    BackendError::Unsupported { field, reason: format!("{model} {reason}") }
}

/// Returns the error for a backend that cannot continue an interrupted answer.
fn continuation_unsupported_error(error: &ServerError) -> BackendError {
    BackendError::Unsupported { field: "prefix", reason: error.to_string() }
}

/// Waits until the caller disconnects or the deadline passes, and returns the matching error.
async fn wait_for_cancel_or_deadline(
    backend: &str,
    reply: &mut Reply<Result<GenerationResult, BackendError>>,
    chunks: Option<&mpsc::Sender<AnswerChunk>>,
    deadline: Deadline,
) -> BackendError {
    let stream_closed = async {
        match chunks {
            Some(sender) => sender.closed().await,
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = reply.closed() => BackendError::Cancelled,
        () = stream_closed => BackendError::Cancelled,
        () = tokio::time::sleep_until(deadline.instant()) => {
            BackendError::Timeout { backend: backend.to_owned(), stage: TimeoutStage::Total }
        }
    }
}

/// Runs `work` and replies with its result, unless the request is cancelled first. A panic is sent as an error reply
/// and then resumed.
async fn run_generation_and_reply(
    backend: &str,
    mut reply: Reply<Result<GenerationResult, BackendError>>,
    chunk_sender: Option<mpsc::Sender<AnswerChunk>>,
    deadline: Deadline,
    work: impl Future<Output = Result<GenerationResult, BackendError>>,
) {
    let result = tokio::select! {
        biased;
        error = wait_for_cancel_or_deadline(backend, &mut reply, chunk_sender.as_ref(), deadline) => Ok(Err(error)),
        result = AssertUnwindSafe(work).catch_unwind() => result,
    };
    // Close the stream before replying, so that the receiver knows that no more text follows the reply.
    drop(chunk_sender);
    match result {
        Ok(outcome) => reply.send(outcome),
        Err(panic) => {
            // Reply with an error, so that the request is not retried once the actor has restarted.
            let reason = "the engine panicked; see the log for details".to_owned();
            reply.send(Err(BackendError::Failed { backend: backend.to_owned(), reason }));
            resume_unwind(panic);
        }
    }
}

/// Completed answer from an engine or model server, with the usage that it reported.
#[derive(Debug)]
struct BackendAnswer {
    text: String,
    reasoning: String,
    /// Estimated token count of the whole answer, including any text generated before it was resumed. Used if the
    /// server reports no count.
    estimated_tokens: usize,
    end: GenerationEndEvent,
    /// Places in `text` and `reasoning` at which generation was resumed.
    resumed_at: Vec<AnswerOffset>,
    time_to_first_token: Duration,
    duration: Duration,
}

/// Reason why an answer did not complete.
#[derive(Debug)]
enum AnswerInterruption {
    /// The caller cancelled the request.
    Cancelled,
    /// The deadline passed before any output arrived.
    TimedOut,
    /// The server failed.
    Server(ServerError),
}

/// Sends the first stream chunk, with the model name and the estimated prompt length.
async fn send_started_chunk(
    model: &str,
    request: &InferenceRequest,
    chunks: Option<&mpsc::Sender<AnswerChunk>>,
) -> Result<(), BackendError> {
    let Some(sender) = chunks else { return Ok(()) };
    let prompt_tokens = estimate::estimate_prompt_tokens(request);
    let chunk = AnswerChunk::Started { model: model.to_owned(), prompt_tokens };
    sender.send(chunk).await.map_err(|_| BackendError::Cancelled)
}

/// Assigns random ids to tool calls that have none of their own, since tool results refer to calls by id.
fn assign_missing_tool_call_ids(calls: &mut [ToolCall]) {
    let mut ids = HashSet::new();
    for call in calls.iter_mut().filter(|call| call.id.is_empty() || !ids.insert(call.id.clone())) {
        let mut random_bytes = [0; 12];
        // If the RNG fails, a non-unique id is better than none.
        let _ = getrandom::fill(&mut random_bytes);
        call.id = format!("call_{}", to_hex(&random_bytes));
    }
}

impl BackendAnswer {
    /// Converts to the router's result type. Token counts that the server did not report are estimated.
    fn into_generation_result(
        self,
        request: &InferenceRequest,
        model: String,
        model_digest: Option<String>,
        engine: Option<String>,
    ) -> GenerationResult {
        let GenerationEndEvent {
            prompt_tokens,
            cached_tokens,
            completion_tokens,
            usage_details,
            finish_reason,
            mut tool_calls,
            mut logprobs,
            stop_sequence,
            vectors,
            token_texts,
            model: served_model,
            forwarded,
            omitted_parameters,
            reasoning_items: _,
        } = self.end;
        if forwarded.as_ref().is_none_or(|it| it.withheld.is_none()) {
            assign_missing_tool_call_ids(&mut tool_calls);
        }
        // The server may have been asked for more top logprobs than the client requested.
        let top = request.logprobs.map_or(0, |options| options.top as usize);
        logprobs.iter_mut().for_each(|token| token.top.truncate(top));
        // Some gateways report zeros instead of no usage.
        let prompt_tokens = prompt_tokens.filter(|it| *it > 0 || !request.is_outbound);
        let has_output =
            !self.text.is_empty() || !self.reasoning.is_empty() || !tool_calls.is_empty();
        let completion_tokens =
            completion_tokens.filter(|it| *it > 0 || !request.is_outbound || !has_output);
        GenerationResult {
            is_estimated: prompt_tokens.is_none() || completion_tokens.is_none(),
            prompt_tokens: prompt_tokens
                .unwrap_or_else(|| estimate::estimate_prompt_tokens(request)),
            cached_tokens,
            completion_tokens: completion_tokens
                .unwrap_or(self.estimated_tokens.min(request.max_tokens)),
            usage_details,
            cost: None,
            text: self.text,
            reasoning: self.reasoning,
            forwarded,
            omitted_parameters,
            carried_parameters: Vec::new(),
            carried_states: 0,
            reasoning_state: None,
            resumed_at: self.resumed_at,
            sent_sha256: None,
            stop_sequence,
            tool_calls,
            logprobs,
            vectors,
            token_texts,
            sampling: None,
            // Ignored for the node's own engines, which report the file path as the model name.
            served_model: served_model
                .filter(|it| engine.is_none() && !it.is_empty() && !is_same_model(it, &model))
                .map(|it| format!("{it:.MODEL_CHARS_MAX$}")),
            converted_from: Vec::new(),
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
