//! Streaming responses. A [`ResponseEncoder`] defines the wire format of text, end and error events.
//!
//! Response headers are sent with the first chunk, or after one second without one. An earlier failure becomes an HTTP
//! error status, a later one an error event. An idle stream sends a keep-alive every second, so that proxies do not
//! time out during long reasoning.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bizra_domain::inference::{AnswerChunk, InferenceRequest};
use bizra_proof::envelope::EnvelopeId;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderName, HeaderValue};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument;

use crate::http::error::ApiError;
use crate::http::generation::{
    AnswerWithRequestChanges, AppliedRequestChanges, GenerationRequestContext, ResponseEncoder,
    set_envelope_header,
};
use crate::http::request_id::{RequestId, random_bytes};
use crate::http::request_log::LoggedErrorCodeCell;
use crate::http::server::ServerShutdownState;
use crate::messages::addr::ActorName;
use crate::messages::http::NAME;
use crate::messages::inference_router::{GenerationProgress, SignedAnswer};

/// Chunks buffered for a slow client before backpressure pauses generation.
const BUFFERED_CHUNKS_MAX: usize = 64;

/// Soft limit, in bytes, on the stream events that are batched into one socket write.
const WRITE_BYTES_MAX: usize = 32 << 10;

/// Maximum wait for the first chunk before the response headers are sent.
const HEADERS_DELAY_MAX: Duration = Duration::from_secs(1);

/// Like [`HEADERS_DELAY_MAX`], for a request that is forwarded. A provider may take seconds to refuse it, and only a
/// status with its headers tells a client when to retry. Proxies wait at least twice as long.
const FORWARDED_HEADERS_DELAY_MAX: Duration = Duration::from_secs(15);

/// Interval between keep-alives on an idle stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Header that disables nginx's response buffering.
pub(super) const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Generation task behind a stream. Aborted on drop, which happens when the client disconnects.
#[derive(Debug)]
struct GenerationTask(JoinHandle<Result<Box<SignedAnswer>, ApiError>>);

impl Drop for GenerationTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// State of a streaming response.
struct StreamingResponseState {
    /// Encoded events waiting to be sent.
    pending: String,
    progress: mpsc::Receiver<GenerationProgress>,
    task: GenerationTask,
    encoder: Box<dyn ResponseEncoder>,
    request_changes: AppliedRequestChanges,
    request_id: RequestId,
    shutdown_state: ServerShutdownState,
    /// Error code for the request's log line.
    error_code: LoggedErrorCodeCell,
    /// Whether the stream's final event has been queued or sent.
    is_finished: bool,
}

/// Starts generation and returns a streaming response after the first chunk or one second.
pub(super) async fn generate_streaming_response(
    generation: GenerationRequestContext,
    request: Box<InferenceRequest>,
    request_changes: AppliedRequestChanges,
    mut encoder: Box<dyn ResponseEncoder>,
) -> Result<Response, ApiError> {
    let envelope_id = EnvelopeId(random_bytes()?);
    let (sender, mut progress) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    let (shutdown_state, request_id) =
        (generation.app.readiness.clone(), generation.request_id.clone());
    let mut task = spawn_generation(generation, request, sender, envelope_id);
    let content_type = encoder.content_type();
    let started_at = Instant::now();
    let mut headers_at = started_at + HEADERS_DELAY_MAX;
    let first_chunk = loop {
        match timeout_at(headers_at, progress.recv()).await {
            Ok(Some(GenerationProgress::Waiting(_))) => {}
            Ok(Some(GenerationProgress::Chunk(AnswerChunk::Started { model, prompt_tokens }))) => {
                encoder.record_model_and_prompt_tokens(model, prompt_tokens);
            }
            Ok(Some(GenerationProgress::Chunk(AnswerChunk::Forwarding))) => {
                encoder.record_forwarding();
                headers_at = started_at + FORWARDED_HEADERS_DELAY_MAX;
            }
            Ok(Some(GenerationProgress::Chunk(chunk))) => break Ok(Some(chunk)),
            Ok(None) => break Ok(None),
            Err(elapsed) => break Err(elapsed),
        }
    };
    let first_chunk = match first_chunk {
        // Generation ended before any chunk: an error, or an answer without text.
        Ok(None) => {
            let answer =
                join_generation(&mut task).await.map_err(|error| encoder.map_error(error))?;
            let start_events = encoder.start(envelope_id);
            let final_events =
                encoder.finish(AnswerWithRequestChanges { answer: *answer, request_changes });
            return Ok(response_with_streaming_headers(
                content_type,
                envelope_id,
                Body::from(start_events + &final_events),
            ));
        }
        first_chunk => first_chunk.ok().flatten(),
    };
    let mut pending = encoder.start(envelope_id);
    pending.extend(first_chunk.map(|chunk| encode_chunk(&mut *encoder, chunk)));
    if pending.is_empty() {
        // Some proxies hold back the headers until the body starts.
        pending = encoder.encode_keep_alive("");
    }
    let error_code = LoggedErrorCodeCell::default();
    let error_code_for_log = error_code.clone();
    let is_finished = false;
    let state = StreamingResponseState {
        pending,
        progress,
        task,
        encoder,
        request_changes,
        request_id,
        shutdown_state,
        error_code,
        is_finished,
    };
    let events = futures_util::stream::unfold(state, async |mut state| {
        let events = state.next_encoded_events().await?;
        Some((Ok::<_, Infallible>(events), state))
    });
    let mut response =
        response_with_streaming_headers(content_type, envelope_id, Body::from_stream(events));
    response.extensions_mut().insert(error_code_for_log);
    Ok(response)
}

fn encode_chunk(encoder: &mut dyn ResponseEncoder, chunk: AnswerChunk) -> String {
    match chunk {
        AnswerChunk::Started { model, prompt_tokens } => {
            encoder.record_model_and_prompt_tokens(model, prompt_tokens);
            String::new()
        }
        AnswerChunk::Producer(_) => String::new(),
        AnswerChunk::Forwarding => {
            encoder.record_forwarding();
            String::new()
        }
        AnswerChunk::Event(event) => encoder.provider_event(*event),
        AnswerChunk::Reasoning(reasoning) => encoder.reasoning_delta(reasoning),
        AnswerChunk::Text(text) => encoder.text_delta(text),
    }
}

pub(super) fn response_with_streaming_headers(
    content_type: &'static str,
    envelope_id: EnvelopeId,
    body: Body,
) -> Response {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    set_envelope_header(headers, envelope_id);
    response
}

fn spawn_generation(
    generation: GenerationRequestContext,
    request: Box<InferenceRequest>,
    sender: mpsc::Sender<GenerationProgress>,
    envelope_id: EnvelopeId,
) -> GenerationTask {
    let work = async move {
        let GenerationRequestContext { app, deadline, client, request_id, .. } = generation;
        // The task keeps `sender` alive, so that keep-alives continue while the answer is gated and sealed.
        let (id, progress) = (request_id.as_str().to_owned(), Some(sender.clone()));
        let inference = &app.handles.inference;
        let answer = inference.generate(deadline, id, client, request, progress, Some(envelope_id));
        Ok(answer.await??)
    };
    let work = ActorName::from(NAME).run_as_caller(work);
    GenerationTask(bizra_os::task::spawn(work.instrument(tracing::Span::current())))
}

impl StreamingResponseState {
    /// Waits for the next stream event, and batches it with any others that are already available. Returns `None` at
    /// the end of the stream.
    async fn next_encoded_events(&mut self) -> Option<String> {
        // Created outside the loop, so that chunks which the encoder omits cannot postpone the keep-alive.
        let mut keep_alive = std::pin::pin!(tokio::time::sleep(KEEP_ALIVE_INTERVAL));
        while self.pending.is_empty() && !self.is_finished {
            tokio::select! {
                progress = self.progress.recv() => match progress {
                    Some(progress) => self.encode_progress(progress),
                    None => {
                        self.is_finished = true;
                        self.pending = self.final_events().await;
                    }
                },
                () = self.shutdown_state.wait_for_abort() => {
                    self.is_finished = true;
                    self.pending = self.encode_error(ApiError::shutting_down());
                }
                () = &mut keep_alive => self.pending = self.encoder.encode_keep_alive(""),
            }
        }
        while !self.is_finished
            && self.pending.len() < WRITE_BYTES_MAX
            && let Ok(progress) = self.progress.try_recv()
        {
            self.encode_progress(progress);
        }
        let events = std::mem::take(&mut self.pending);
        (!events.is_empty()).then_some(events)
    }

    fn encode_progress(&mut self, progress: GenerationProgress) {
        self.pending += &match progress {
            GenerationProgress::Chunk(chunk) => encode_chunk(&mut *self.encoder, chunk),
            GenerationProgress::Waiting(wait) => self.encoder.encode_keep_alive(&wait.to_string()),
        };
    }

    async fn final_events(&mut self) -> String {
        match join_generation(&mut self.task).await {
            Ok(answer) => {
                let request_changes = std::mem::take(&mut self.request_changes);
                self.encoder.finish(AnswerWithRequestChanges { answer: *answer, request_changes })
            }
            Err(error) => self.encode_error(error),
        }
    }

    fn encode_error(&mut self, error: ApiError) -> String {
        if let Some(reason) = error.log_only_reason() {
            let (id, code) = (&self.request_id, error.code());
            tracing::error!(request_id = %id, code, error = reason, "stream failed");
        }
        self.error_code.set(error.code());
        let error = self.encoder.map_error(error);
        self.encoder.encode_stream_error(error, self.request_id.as_str())
    }
}

async fn join_generation(task: &mut GenerationTask) -> Result<Box<SignedAnswer>, ApiError> {
    let result = (&mut task.0).await;
    result.map_err(|error| ApiError::internal(format!("generation task failed: {error}")))?
}
