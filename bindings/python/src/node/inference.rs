//! Inference calls of the embedded node, streaming and non-streaming.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use bizra_omega::domain::inference::request::RawInferenceRequest;
use bizra_omega::domain::inference::{AnswerChunk, InferenceRequest, Tier};
use bizra_omega::domain::rate::ClientIdentity;
use bizra_omega::messages::inference_router::{self as router, GenerationProgress};
use bizra_omega::node::ApiError;
use bizra_omega::proof::answer::BackendAttemptSummary;
use bizra_omega::proof::bytes::to_hex;
use pyo3::IntoPyObjectExt;
use pyo3::prelude::*;
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc, oneshot};
use tokio::task::AbortHandle;

use super::answers::JsonCallOutput;
use super::call::{Call, IntoPythonResult};
use super::input::extract_i64;
use super::process;
use super::running::{RunningNodeHandle, deadline_from_timeout, timeout_error};
use crate::error::{Error, Result, run_catching_panic};
use crate::input::random_bytes;

/// Maximum answer chunks buffered for a slow reader before backpressure stalls generation; the same as in the HTTP API.
const BUFFERED_CHUNKS_MAX: usize = 64;

/// Handle to the inference router. Internal: `bizra.Node.inference` wraps it.
#[pyclass(frozen, name = "InferencePort", module = "bizra._native")]
pub(crate) struct PyInferenceHandle(pub(super) RunningNodeHandle, pub(super) ClientIdentity);

/// Prompt and generation options, extracted from a dictionary that must have all of these keys.
#[derive(FromPyObject)]
#[pyo3(from_item_all)]
struct PyGenerateArgs<'py> {
    prompt: String,
    system: Option<String>,
    max_tokens: Option<Bound<'py, PyAny>>,
    temperature: Option<f64>,
    top_p: Option<f64>,
    top_k: Option<Bound<'py, PyAny>>,
    min_p: Option<f64>,
    repeat_penalty: Option<f64>,
    frequency_penalty: Option<f64>,
    presence_penalty: Option<f64>,
    seed: Option<Bound<'py, PyAny>>,
    stop: Vec<String>,
    tier: Option<String>,
    model: Option<String>,
}

/// Validated inference request with its id.
struct ValidatedGenerateRequest {
    request_id: String,
    request: Box<InferenceRequest>,
}

#[pymethods]
impl PyInferenceHandle {
    /// Returns a copy of this handle whose requests are authenticated with the given API key.
    fn with_key(&self, secret: &str) -> PyResult<Self> {
        let holder = self.0.handles.accounts.authenticate(secret.as_bytes());
        Ok(Self(self.0.clone(), holder.map_err(|denial| Error::from(ApiError::from(denial)))?))
    }

    /// Generates a complete answer to a prompt.
    fn generate(&self, prompt: PyGenerateArgs<'_>, timeout: Option<f64>) -> PyResult<Call> {
        let until = deadline_from_timeout(timeout, self.0.settings.generate_timeout)?;
        let ValidatedGenerateRequest { request_id, request } = self.prepare_request(prompt)?;
        let (addr, client) = (self.0.handles.inference.clone(), self.1);
        Ok(self.0.spawn_with_permit(&self.0.limiters.prompts, until, async move {
            Ok(JsonCallOutput(answer_json(
                &*addr.generate(until, request_id, client, request, None, None).await??,
            )))
        })?)
    }

    /// Streams the answer to a prompt in chunks.
    fn stream(&self, prompt: PyGenerateArgs<'_>, timeout: Option<f64>) -> PyResult<PyAnswerStream> {
        let until = deadline_from_timeout(timeout, self.0.settings.generate_timeout)?;
        let ValidatedGenerateRequest { request_id, request } = self.prepare_request(prompt)?;
        let (addr, lane) = (self.0.handles.inference.clone(), Arc::clone(&self.0.limiters.prompts));
        let (sender, pieces) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        let (end, ended) = oneshot::channel();
        let client = self.1;
        let generate = async move {
            let place = tokio::time::timeout_at(until.instant(), lane.acquire()).await;
            let _place = place.map_err(|_| {
                timeout_error("timed out while queued behind other calls to the node")
            })?;
            Ok(answer_json(
                &*addr
                    .generate(until, request_id, client, request, Some(sender.clone()), None)
                    .await??,
            ))
        };
        let work = self.0.spawn_stream_producer(generate, end)?;
        let tail = AnswerStreamReceiver { pieces, ended: Some(ended) };
        Ok(PyAnswerStream { running: self.0.clone(), tail: Arc::new(Mutex::new(tail)), work })
    }
}

impl PyInferenceHandle {
    fn prepare_request(&self, prompt: PyGenerateArgs<'_>) -> PyResult<ValidatedGenerateRequest> {
        let raw = RawInferenceRequest {
            max_tokens: extract_i64("max_tokens", prompt.max_tokens.as_ref())?,
            seed: extract_i64("seed", prompt.seed.as_ref())?,
            prompt: prompt.prompt,
            system: prompt.system,
            temperature: prompt.temperature,
            top_p: prompt.top_p,
            top_k: extract_i64("top_k", prompt.top_k.as_ref())?,
            min_p: prompt.min_p,
            repeat_penalty: prompt.repeat_penalty,
            frequency_penalty: prompt.frequency_penalty,
            presence_penalty: prompt.presence_penalty,
            stop: prompt.stop,
            tier: prompt.tier,
            model: prompt.model,
            ..RawInferenceRequest::default()
        };
        let limits = &self.0.settings.request_limits;
        let request =
            run_catching_panic(|| Ok(Box::new(raw.validate(limits).map_err(ApiError::from)?)))?;
        Ok(ValidatedGenerateRequest { request_id: to_hex(&random_bytes::<16>()?), request })
    }
}

/// Returns the client address used for fair queueing: the whole Python process counts as one client.
pub(super) fn localhost_client_identity() -> ClientIdentity {
    IpAddr::V4(Ipv4Addr::LOCALHOST).into()
}

/// Serializes an answer in the format of the HTTP API.
fn answer_json(answer: &router::SealedAnswer) -> Value {
    let generated = &answer.generated;
    let milliseconds = |time: std::time::Duration| (time.as_secs_f64() * 1e6).round() / 1e3;
    let tokens_per_second = generated.tokens_per_second().unwrap_or(0.0);
    json!({
        "request_id": answer.request_id,
        "text": generated.text,
        "model": generated.model,
        "tier": answer.tier.as_str(),
        "requested_tier": answer.requested_tier.map(Tier::as_str),
        "degraded": answer.is_degraded,
        "attempts": answer.attempts.iter().map(BackendAttemptSummary::from).collect::<Vec<_>>(),
        "served_model": generated.served_model,
        "salt": answer.salt,
        "prompt_tokens": generated.prompt_tokens,
        "completion_tokens": generated.completion_tokens,
        "tokens_estimated": generated.is_estimated,
        "finish_reason": generated.finish_reason.as_str(),
        "duration_ms": milliseconds(answer.elapsed),
        "queue_ms": milliseconds(answer.queued),
        "ttft_ms": milliseconds(generated.time_to_first_token),
        "tokens_per_second": (tokens_per_second * 1e3).round() / 1e3,
        "envelope": answer.envelope.to_value(),
    })
}

/// Receiving end of a stream: the unread chunks and the final result.
struct AnswerStreamReceiver {
    pieces: mpsc::Receiver<GenerationProgress>,
    ended: Option<oneshot::Receiver<Result<Value>>>,
}

/// Stream item: a text chunk, or the complete answer at the end.
enum AnswerStreamItem {
    Text(String),
    End(Value),
}

impl IntoPythonResult for AnswerStreamItem {
    fn into_python(self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        match self {
            Self::Text(text) => text.into_py_any(py),
            Self::End(answer) => JsonCallOutput(answer).into_python(py),
        }
    }
}

/// Stream of a model's answer, internal to the Python package. Dropping it cancels the generation.
#[pyclass(frozen, name = "StreamPort", module = "bizra._native")]
pub(crate) struct PyAnswerStream {
    running: RunningNodeHandle,
    tail: Arc<Mutex<AnswerStreamReceiver>>,
    work: AbortHandle,
}

#[pymethods]
impl PyAnswerStream {
    /// Returns the next text chunk or, after the last one, the complete answer as a dictionary.
    fn next(&self) -> PyResult<Call> {
        // Fast path: a buffered chunk needs no task.
        if let Ok(mut tail) = self.tail.try_lock()
            && let Ok(GenerationProgress::Chunk(AnswerChunk::Text(text))) = tail.pieces.try_recv()
        {
            return Ok(self.running.completed_call(AnswerStreamItem::Text(text))?);
        }
        let tail = Arc::clone(&self.tail);
        Ok(self.running.spawn(async move {
            let mut tail = tail.lock().await;
            while let Some(progress) = tail.pieces.recv().await {
                if let GenerationProgress::Chunk(AnswerChunk::Text(text)) = progress {
                    return Ok(AnswerStreamItem::Text(text));
                }
            }
            let over = || Error::internal("the stream has already ended");
            let ended = tail.ended.take().ok_or_else(over)?.await;
            // Cancelled, or the node stopped.
            ended.map_err(|_| process::node_stopped_error())?.map(AnswerStreamItem::End)
        })?)
    }

    /// Cancels the generation.
    fn close(&self) {
        if self.running.is_in_process_that_started_node() {
            self.work.abort();
        }
    }
}

impl Drop for PyAnswerStream {
    fn drop(&mut self) {
        self.close();
        if !self.running.is_in_process_that_started_node() {
            // After a fork, leak state shared with runtime threads, which do not exist in this process.
            std::mem::forget((Arc::clone(&self.tail), self.work.clone()));
        }
    }
}
