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
use tracing::Instrument;

use crate::http::error::ApiError;
use crate::http::generation::{
    AnswerWithRequestChanges, AppliedRequestChanges, GenerationRequestContext, ResponseEncoder,
    set_envelope_header,
};
use crate::http::request_id::{RequestId, random_bytes};
use crate::http::request_log::RequestLogErrorCode;
use crate::http::server::ServerShutdownState;
use crate::messages::addr::ActorName;
use crate::messages::http::NAME;
use crate::messages::inference_router::{GenerationProgress, SealedAnswer};

/// Chunks buffered for a slow client before backpressure pauses generation.
const BUFFERED_CHUNKS_MAX: usize = 64;

/// Soft limit, in bytes, on the stream events that are batched into one socket write.
const WRITE_BYTES_MAX: usize = 32 << 10;

/// Maximum wait for the first chunk before the response headers are sent.
const HEADERS_DELAY_MAX: Duration = Duration::from_secs(1);

/// Interval between keep-alives on an idle stream.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Header that disables nginx's response buffering.
pub(super) const X_ACCEL_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// Generation task behind a stream. Aborted on drop, which happens when the client disconnects.
#[derive(Debug)]
struct GenerationTask(JoinHandle<Result<Box<SealedAnswer>, ApiError>>);

impl Drop for GenerationTask {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// State of a streaming response.
#[derive(Debug)]
struct StreamingResponseState<S> {
    /// Encoded events waiting to be sent.
    pending: String,
    progress: mpsc::Receiver<GenerationProgress>,
    work: GenerationTask,
    encoder: S,
    edits: AppliedRequestChanges,
    id: RequestId,
    readiness: ServerShutdownState,
    /// Error code for the request's log line.
    code: RequestLogErrorCode,
    /// Whether the stream's final event has been queued or sent.
    is_finished: bool,
}

/// Starts generation and returns a streaming response after the first chunk or one second.
pub(super) async fn generate_streaming_response<S: ResponseEncoder>(
    generation: GenerationRequestContext,
    request: Box<InferenceRequest>,
    edits: AppliedRequestChanges,
    mut encoder: S,
) -> Result<Response, ApiError> {
    let envelope = EnvelopeId(random_bytes()?);
    let (sender, mut progress) = mpsc::channel(BUFFERED_CHUNKS_MAX);
    let (readiness, id) = (generation.app.readiness.clone(), generation.id.clone());
    let mut work = spawn_generation(generation, request, sender, envelope);
    let first = async {
        loop {
            match progress.recv().await {
                Some(GenerationProgress::Queued(_)) => {}
                Some(GenerationProgress::Chunk(AnswerChunk::Started { model, prompt_tokens })) => {
                    encoder.record_model_and_prompt_tokens(model, prompt_tokens);
                }
                Some(GenerationProgress::Chunk(piece)) => return Some(piece),
                None => return None,
            }
        }
    };
    let first = match tokio::time::timeout(HEADERS_DELAY_MAX, first).await {
        // Generation ended before any chunk: an error, or an answer without text.
        Ok(None) => {
            let answer =
                join_generation(&mut work).await.map_err(|error| encoder.map_error(error))?;
            let begin = encoder.start(envelope);
            let end = encoder.finish(AnswerWithRequestChanges { answer: *answer, edits });
            return Ok(response_with_streaming_headers::<S>(envelope, Body::from(begin + &end)));
        }
        first => first.ok().flatten(),
    };
    let mut ready = encoder.start(envelope);
    ready.extend(first.map(|piece| encode_chunk(&mut encoder, piece)));
    if ready.is_empty() {
        // Some proxies hold back the headers until the body starts.
        ready = encoder.encode_keep_alive("");
    }
    let code = RequestLogErrorCode::default();
    let left = code.clone();
    let is_over = false;
    let running = StreamingResponseState {
        pending: ready,
        progress,
        work,
        encoder,
        edits,
        id,
        readiness,
        code,
        is_finished: is_over,
    };
    let events = futures_util::stream::unfold(running, async |mut running| {
        let events = running.next_encoded_events().await?;
        Some((Ok::<_, Infallible>(events), running))
    });
    let mut response = response_with_streaming_headers::<S>(envelope, Body::from_stream(events));
    response.extensions_mut().insert(left);
    Ok(response)
}

fn encode_chunk(encoder: &mut impl ResponseEncoder, chunk: AnswerChunk) -> String {
    match chunk {
        AnswerChunk::Started { model, prompt_tokens } => {
            encoder.record_model_and_prompt_tokens(model, prompt_tokens);
            String::new()
        }
        AnswerChunk::Producer(_) => String::new(),
        AnswerChunk::ReasoningBlock(block) => encoder.reasoning_block(block),
        AnswerChunk::Reasoning(thought) => encoder.reasoning_delta(thought),
        AnswerChunk::Text(text) => encoder.text_delta(text),
    }
}

pub(super) fn response_with_streaming_headers<S: ResponseEncoder>(
    envelope: EnvelopeId,
    body: Body,
) -> Response {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static(S::CONTENT_TYPE));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    headers.insert(X_ACCEL_BUFFERING, HeaderValue::from_static("no"));
    set_envelope_header(headers, envelope);
    response
}

fn spawn_generation(
    generation: GenerationRequestContext,
    request: Box<InferenceRequest>,
    sender: mpsc::Sender<GenerationProgress>,
    envelope: EnvelopeId,
) -> GenerationTask {
    let work = async move {
        let GenerationRequestContext { app, deadline, client, id, .. } = generation;
        // The task keeps `sender` alive, so that keep-alives continue while the answer is gated and sealed.
        let (id, progress) = (id.as_str().to_owned(), Some(sender.clone()));
        let inference = &app.handles.inference;
        let answer = inference.generate(deadline, id, client, request, progress, Some(envelope));
        Ok(answer.await??)
    };
    let work = ActorName::from(NAME).run_as_caller(work);
    GenerationTask(tokio::spawn(work.instrument(tracing::Span::current())))
}

impl<S: ResponseEncoder> StreamingResponseState<S> {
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
                () = self.readiness.wait_for_abort() => {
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
            GenerationProgress::Chunk(chunk) => encode_chunk(&mut self.encoder, chunk),
            GenerationProgress::Queued(ahead) => {
                self.encoder.encode_keep_alive(&format!("position {} in the queue", ahead + 1))
            }
        };
    }

    async fn final_events(&mut self) -> String {
        match join_generation(&mut self.work).await {
            Ok(answer) => {
                let edits = std::mem::take(&mut self.edits);
                self.encoder.finish(AnswerWithRequestChanges { answer: *answer, edits })
            }
            Err(error) => self.encode_error(error),
        }
    }

    fn encode_error(&mut self, error: ApiError) -> String {
        if let Some(inner) = error.log_only_reason() {
            let (id, code) = (&self.id, error.code());
            tracing::error!(request_id = %id, code, error = inner, "stream failed");
        }
        self.code.set(error.code());
        let error = self.encoder.map_error(error);
        self.encoder.encode_stream_error(error)
    }
}

async fn join_generation(task: &mut GenerationTask) -> Result<Box<SealedAnswer>, ApiError> {
    let ended = (&mut task.0).await;
    ended.map_err(|error| ApiError::internal(format!("generation task failed: {error}")))?
}
