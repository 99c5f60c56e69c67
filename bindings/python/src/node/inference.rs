//! Inference calls of the embedded node, streaming and non-streaming.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use bizra_omega::domain::inference::request::RawInferenceRequest;
use bizra_omega::domain::inference::task::Task;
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

use super::call::{Call, IntoPythonResult};
use super::input::extract_i64;
use super::lifecycle::{RunningNodeHandle, deadline_from_timeout, timeout_error};
use super::process;
use super::results::JsonCallOutput;
use crate::error::{Error, Result, catch_panic_with_gil};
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
        let identity = self.0.handles.accounts.authenticate_blocking(secret.as_bytes());
        Ok(Self(self.0.clone(), identity.map_err(|denial| Error::from(ApiError::from(denial)))?))
    }

    /// Generates a complete answer to a prompt.
    fn generate(&self, prompt: PyGenerateArgs<'_>, timeout: Option<f64>) -> PyResult<Call> {
        let deadline = deadline_from_timeout(timeout, self.0.settings.generate_timeout)?;
        let ValidatedGenerateRequest { request_id, request } = self.prepare_request(prompt)?;
        let (addr, client) = (self.0.handles.inference.clone(), self.1);
        Ok(self.0.spawn_with_permit(&self.0.limiters.generation, deadline, async move {
            Ok(JsonCallOutput(answer_json(
                &*addr.generate(deadline, request_id, client, request, None, None).await??,
            )))
        })?)
    }

    /// Streams the answer to a prompt in chunks.
    fn stream(&self, prompt: PyGenerateArgs<'_>, timeout: Option<f64>) -> PyResult<PyAnswerStream> {
        let deadline = deadline_from_timeout(timeout, self.0.settings.generate_timeout)?;
        let ValidatedGenerateRequest { request_id, request } = self.prepare_request(prompt)?;
        let (addr, semaphore) =
            (self.0.handles.inference.clone(), Arc::clone(&self.0.limiters.generation));
        let (sender, chunks) = mpsc::channel(BUFFERED_CHUNKS_MAX);
        let (result_tx, result_rx) = oneshot::channel();
        let client = self.1;
        let generate = async move {
            let permit = tokio::time::timeout_at(deadline.instant(), semaphore.acquire()).await;
            let _permit = permit.map_err(|_| {
                timeout_error("timed out while queued behind other calls to the node")
            })?;
            Ok(answer_json(
                &*addr
                    .generate(deadline, request_id, client, request, Some(sender.clone()), None)
                    .await??,
            ))
        };
        let task = self.0.spawn_stream_producer(generate, result_tx)?;
        let receiver = AnswerStreamReceiver { chunks, result_rx: Some(result_rx) };
        Ok(PyAnswerStream { node: self.0.clone(), receiver: Arc::new(Mutex::new(receiver)), task })
    }
}

impl PyInferenceHandle {
    fn prepare_request(&self, args: PyGenerateArgs<'_>) -> PyResult<ValidatedGenerateRequest> {
        let raw = RawInferenceRequest {
            max_tokens: extract_i64("max_tokens", args.max_tokens.as_ref())?,
            seed: extract_i64("seed", args.seed.as_ref())?,
            task: Task::from_system_and_prompt(args.system, args.prompt),
            temperature: args.temperature,
            top_p: args.top_p,
            top_k: extract_i64("top_k", args.top_k.as_ref())?,
            min_p: args.min_p,
            repeat_penalty: args.repeat_penalty,
            frequency_penalty: args.frequency_penalty,
            presence_penalty: args.presence_penalty,
            stop: args.stop,
            tier: args.tier,
            model: args.model,
            ..RawInferenceRequest::default()
        };
        let limits = &self.0.settings.request_limits;
        let request =
            catch_panic_with_gil(|| Ok(Box::new(raw.validate(limits).map_err(ApiError::from)?)))?;
        Ok(ValidatedGenerateRequest { request_id: to_hex(&random_bytes::<16>()?), request })
    }
}

/// Returns the client address used for fair queueing: the whole Python process counts as one client.
pub(super) fn localhost_client_identity() -> ClientIdentity {
    IpAddr::V4(Ipv4Addr::LOCALHOST).into()
}

/// Serializes an answer in the format of the HTTP API.
fn answer_json(answer: &router::SignedAnswer) -> Value {
    let generated = &answer.generated;
    let to_ms = |time: std::time::Duration| (time.as_secs_f64() * 1e6).round() / 1e3;
    let tokens_per_second = answer.tokens_per_second.unwrap_or(0.0);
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
        "duration_ms": to_ms(answer.elapsed),
        "queue_ms": answer.times.waiting_ms(),
        "ttft_ms": to_ms(generated.time_to_first_token),
        "tokens_per_second": tokens_per_second,
        "envelope": answer.envelope.to_value(),
    })
}

/// Receiving end of a stream: the unread chunks and the final result.
struct AnswerStreamReceiver {
    chunks: mpsc::Receiver<GenerationProgress>,
    result_rx: Option<oneshot::Receiver<Result<Value>>>,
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
    node: RunningNodeHandle,
    receiver: Arc<Mutex<AnswerStreamReceiver>>,
    task: AbortHandle,
}

#[pymethods]
impl PyAnswerStream {
    /// Returns the next text chunk or, after the last one, the complete answer as a dictionary.
    fn next(&self) -> PyResult<Call> {
        // Fast path: a buffered chunk needs no task.
        if let Ok(mut receiver) = self.receiver.try_lock()
            && let Ok(GenerationProgress::Chunk(AnswerChunk::Text(text))) =
                receiver.chunks.try_recv()
        {
            return Ok(self.node.completed_call(AnswerStreamItem::Text(text))?);
        }
        let receiver = Arc::clone(&self.receiver);
        Ok(self.node.spawn(async move {
            let mut receiver = receiver.lock().await;
            while let Some(progress) = receiver.chunks.recv().await {
                if let GenerationProgress::Chunk(AnswerChunk::Text(text)) = progress {
                    return Ok(AnswerStreamItem::Text(text));
                }
            }
            let already_ended = || Error::internal("the stream has already ended");
            let result = receiver.result_rx.take().ok_or_else(already_ended)?.await;
            // The sender is dropped if the stream was cancelled or the node stopped.
            result.map_err(|_| process::node_stopped_error())?.map(AnswerStreamItem::End)
        })?)
    }

    /// Cancels the generation.
    fn close(&self) {
        if self.node.is_in_creator_process() {
            self.task.abort();
        }
    }
}

impl Drop for PyAnswerStream {
    fn drop(&mut self) {
        self.close();
        if !self.node.is_in_creator_process() {
            // After a fork, leak state shared with runtime threads, which do not exist in this process.
            std::mem::forget((Arc::clone(&self.receiver), self.task.clone()));
        }
    }
}
