//! Lifecycle of one request in `llama-server`, from admission to the release of its slot. The scheduling policy is in
//! [`bizra_domain::inference::kv_cache`].

use std::time::Duration;

use bizra_domain::inference::answer::{GenerationEvent, ServerError};
use bizra_domain::inference::kv_cache::{
    KvAllocationRequest, KvScheduler, SequenceId, SlotAssignment,
};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{POLL_INTERVAL, wait_until_unresponsive};
use crate::edge::process::{ChildProcess, KillHandle, LIVENESS_TIMEOUT};
use crate::openai::{OpenAiServer, OpenAiStream};

/// Time allowed for `llama-server` to notice that a cancelled request's connection has closed. It polls once a second.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(5);

/// KV cache scheduler of one `llama-server`, in a watch channel. Receivers wake when a request is admitted or
/// preempted.
pub(super) type SharedKvScheduler = watch::Sender<KvScheduler>;

/// A request's registration in the KV cache scheduler. Dropping it frees the request's slot and cache reservation.
#[derive(Debug)]
struct KvCacheSlotLease {
    scheduler: SharedKvScheduler,
    id: SequenceId,
}

impl Drop for KvCacheSlotLease {
    fn drop(&mut self) {
        self.scheduler.send_modify(|it| it.release(self.id));
    }
}

/// In-flight request to `llama-server`. If dropped while running, it keeps its KV cache reservation until the server
/// has cancelled it, and kills a server that does not respond.
#[derive(Debug)]
pub(super) struct InFlightLlamaRequest {
    scheduler: SharedKvScheduler,
    server: OpenAiServer,
    kill_handle: KillHandle,
    /// This request's reserved server slot and KV cache space. `None` while the request is queued, and for classifier,
    /// embedding and rerank requests, which need no reservation.
    lease: Option<KvCacheSlotLease>,
    is_running: bool,
}

impl InFlightLlamaRequest {
    pub(super) fn new(
        scheduler: &SharedKvScheduler,
        server: &OpenAiServer,
        process: &ChildProcess,
    ) -> Self {
        let (scheduler, server) = (scheduler.clone(), server.clone());
        Self {
            scheduler,
            server,
            kill_handle: process.kill_handle(),
            lease: None,
            is_running: false,
        }
    }

    /// Waits until `llama-server` has an unused request slot and enough KV cache space.
    pub(super) async fn wait_for_slot(
        &mut self,
        request: KvAllocationRequest,
    ) -> Result<SlotAssignment, ServerError> {
        let mut id = None;
        self.scheduler.send_modify(|it| id = Some(it.enqueue(request)));
        self.lease = id.map(|id| KvCacheSlotLease { scheduler: self.scheduler.clone(), id });
        let find_assignment = |scheduler: &KvScheduler| scheduler.assignment(id?);
        let mut changes = self.scheduler.subscribe();
        let admitted = changes.wait_for(|it| find_assignment(it).is_some()).await;
        admitted.ok().and_then(|it| find_assignment(&it)).ok_or(ServerError::Preempted)
    }

    /// Sends the request and reads the response in a background task, buffering up to `buffered_events_max` events.
    /// This keeps the KV cache accounting current when the client reads slowly, since `llama-server` does not pause for
    /// it.
    pub(super) async fn send_and_buffer_stream(
        mut self,
        send: impl Future<Output = Result<OpenAiStream, ServerError>>,
        buffered_events_max: usize,
    ) -> Result<LlamaServerStream, ServerError> {
        self.is_running = true;
        let mut stream = send.await.inspect_err(|error| self.release_slot_after_error(error))?;
        let (sender, events) = mpsc::channel(buffered_events_max.max(1));
        let reader = tokio::spawn(async move {
            loop {
                let event = self.next(&mut stream).await;
                let is_last = matches!(event, Ok(GenerationEvent::End(_)) | Err(_));
                if sender.send(event).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(LlamaServerStream {
            prefix_tokens: None,
            events,
            _reader: AbortOnDropHandle::new(reader),
        })
    }

    async fn next(&mut self, stream: &mut OpenAiStream) -> Result<GenerationEvent, ServerError> {
        let (id, mut changes) = (self.lease.as_ref().map(|it| it.id), self.scheduler.subscribe());
        let preempted = async {
            changes
                .wait_for(|it| id.is_some_and(|id| it.is_preempted_or_cancelled(id)))
                .await
                .is_ok()
        };
        let event = tokio::select! {
        biased;
        true = preempted => return Err(ServerError::Preempted),
        event = stream.next() => event,
        () = wait_until_unresponsive(&self.server) => Err(ServerError::Stalled(LIVENESS_TIMEOUT)),
        };
        match (&event, id) {
            (Err(error), _) => self.release_slot_after_error(error),
            // The node matched a stop string, so the server has yet to notice that the connection is closed.
            (Ok(GenerationEvent::End(end)), _) if end.stop_sequence.is_some() => {}
            (Ok(GenerationEvent::End(_)), _) => (self.is_running, self.lease) = (false, None),
            (Ok(GenerationEvent::Prompt(tokens)), Some(id)) => {
                _ = self.scheduler.send_if_modified(|it| it.set_prompt_tokens(id, *tokens))
            }
            (Ok(_), Some(id)) => {
                _ = self.scheduler.send_if_modified(|it| it.record_generated_token(id))
            }
            (Ok(_), None) => {}
        }
        event
    }

    fn release_slot_after_error(&mut self, error: &ServerError) {
        self.is_running = false;
        if let Some(lease) = self.lease.take()
            && *error == ServerError::Preempted
        {
            // The reservation was too small. Each such overflow enlarges the request's next reservation.
            self.scheduler.send_modify(|it| it.mark_preempted(lease.id));
        }
    }
}

impl Drop for InFlightLlamaRequest {
    fn drop(&mut self) {
        if !self.is_running {
            return;
        }
        let (server, lease) = (self.server.clone(), self.lease.take());
        let slot = lease.as_ref().and_then(|lease| {
            self.scheduler.send_modify(|it| it.cancel(lease.id));
            Some(self.scheduler.borrow().assignment(lease.id)?.slot)
        });
        self.kill_handle.clone().spawn_abort_watchdog(async move {
            let _lease = lease;
            let mut deadline = None;
            // Unlike `health`, this endpoint is served by the inference thread.
            while let Ok(slots) = server.request_json("slots", None).await
                && slot.is_some_and(|slot| slots[slot]["is_processing"] == true)
                && Instant::now() < *deadline.get_or_insert(Instant::now() + CANCEL_TIMEOUT)
            {
                sleep(POLL_INTERVAL).await;
            }
        });
    }
}

/// Streaming response from `llama-server`. Dropping it cancels the request.
#[derive(Debug)]
pub struct LlamaServerStream {
    /// Token count of the partial answer that this stream continues; emitted as the first event.
    prefix_tokens: Option<usize>,
    events: mpsc::Receiver<Result<GenerationEvent, ServerError>>,
    _reader: AbortOnDropHandle<()>,
}

impl LlamaServerStream {
    /// Marks the stream as the continuation of an interrupted answer that already has `tokens` tokens.
    pub(super) fn with_answer_prefix_token_count(self, tokens: usize) -> Self {
        Self { prefix_tokens: Some(tokens).filter(|it| *it > 0), ..self }
    }

    /// Returns the next event of the stream. [`GenerationEvent::End`] is the last.
    ///
    /// # Errors
    /// As [`OpenAiStream::next`], and [`ServerError::Preempted`].
    pub async fn next(&mut self) -> Result<GenerationEvent, ServerError> {
        if let Some(tokens) = self.prefix_tokens.take() {
            return Ok(GenerationEvent::Prefix(tokens));
        }
        let already_ended =
            || Err(ServerError::InvalidResponse("response stream already ended".to_owned()));
        self.events.recv().await.unwrap_or_else(already_ended)
    }
}
