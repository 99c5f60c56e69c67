//! One request in llama.cpp's server, from admission to the release of its slot. The rules are in
//! [`bizra_domain::inference::kv_cache`].

use std::time::Duration;

use bizra_domain::inference::answer::{AnswerPart, ServerError};
use bizra_domain::inference::kv_cache::{KvScheduler, SequenceId, SequenceRequest, SlotAssignment};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

use super::{LOOK_PAUSE, frozen};
use crate::edge::process::{Killer, LIFE_WAIT, Process};
use crate::openai::{OpenAiServer, OpenAiStream};

/// Limit for a responsive server to notice a closed connection. It polls once a second.
const CANCEL_WAIT: Duration = Duration::from_secs(5);

/// The scheduler of one server. Receivers wake when a sequence is admitted or preempted.
pub(super) type Scheduler = watch::Sender<KvScheduler>;

/// A place in the scheduler, released on drop.
#[derive(Debug)]
struct Lease {
    scheduler: Scheduler,
    id: SequenceId,
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.scheduler.send_modify(|it| it.release(self.id));
    }
}

/// A request to the server. Dropped while it runs, it keeps its tokens until the server has cancelled it, and kills
/// a server that does not respond.
#[derive(Debug)]
pub(super) struct Sequence {
    scheduler: Scheduler,
    server: OpenAiServer,
    killer: Killer,
    /// `None` before admission, and for typed questions, which the server schedules itself.
    lease: Option<Lease>,
    is_running: bool,
}

impl Sequence {
    pub(super) fn new(scheduler: &Scheduler, server: &OpenAiServer, process: &Process) -> Self {
        let (scheduler, server) = (scheduler.clone(), server.clone());
        Self { scheduler, server, killer: process.killer(), lease: None, is_running: false }
    }

    /// Waits for a slot and for room in the cache.
    pub(super) async fn admit(
        &mut self,
        request: SequenceRequest,
    ) -> Result<SlotAssignment, ServerError> {
        let mut id = None;
        self.scheduler.send_modify(|it| id = Some(it.enqueue(request)));
        self.lease = id.map(|id| Lease { scheduler: self.scheduler.clone(), id });
        let assignment = |scheduler: &KvScheduler| scheduler.assignment(id?);
        let mut changes = self.scheduler.subscribe();
        let admitted = changes.wait_for(|it| assignment(it).is_some()).await;
        admitted.ok().and_then(|it| assignment(&it)).ok_or(ServerError::Preempted)
    }

    /// Sends the request and reads up to `parts_max` parts ahead. The server generates whether or not anybody reads,
    /// so a slow client must not keep tokens from being counted.
    pub(super) async fn run(
        mut self,
        send: impl Future<Output = Result<OpenAiStream, ServerError>>,
        parts_max: usize,
    ) -> Result<LlamaServerAnswer, ServerError> {
        self.is_running = true;
        let mut stream = send.await.inspect_err(|error| self.fail(error))?;
        let (sender, parts) = mpsc::channel(parts_max.max(1));
        let reader = tokio::spawn(async move {
            loop {
                let part = self.next(&mut stream).await;
                let is_last = matches!(part, Ok(AnswerPart::End(_)) | Err(_));
                if sender.send(part).await.is_err() || is_last {
                    return;
                }
            }
        });
        Ok(LlamaServerAnswer {
            prefix_tokens: None,
            parts,
            _reader: AbortOnDropHandle::new(reader),
        })
    }

    async fn next(&mut self, stream: &mut OpenAiStream) -> Result<AnswerPart, ServerError> {
        let (id, mut changes) = (self.lease.as_ref().map(|it| it.id), self.scheduler.subscribe());
        let preempted =
            async { changes.wait_for(|it| id.is_some_and(|id| it.is_stopping(id))).await.is_ok() };
        let part = tokio::select! {
        biased;
        true = preempted => return Err(ServerError::Preempted),
        part = stream.next() => part,
        () = frozen(&self.server) => Err(ServerError::Stalled(LIFE_WAIT)),
        };
        match (&part, id) {
            (Err(error), _) => self.fail(error),
            // The node matched a stop string, so the server has yet to notice that the connection is closed.
            (Ok(AnswerPart::End(end)), _) if end.stop_sequence.is_some() => {}
            (Ok(AnswerPart::End(_)), _) => (self.is_running, self.lease) = (false, None),
            (Ok(AnswerPart::Prompt(tokens)), Some(id)) => {
                _ = self.scheduler.send_if_modified(|it| it.set_prompt_tokens(id, *tokens))
            }
            (Ok(_), Some(id)) => _ = self.scheduler.send_if_modified(|it| it.add_token(id)),
            (Ok(_), None) => {}
        }
        part
    }

    fn fail(&mut self, error: &ServerError) {
        self.is_running = false;
        if let Some(lease) = self.lease.take()
            && *error == ServerError::Preempted
        {
            // The count was too low. Each such overflow makes the request's next reservation larger.
            self.scheduler.send_modify(|it| it.mark_preempted(lease.id));
        }
    }
}

impl Drop for Sequence {
    fn drop(&mut self) {
        if !self.is_running {
            return;
        }
        let (server, lease) = (self.server.clone(), self.lease.take());
        let slot = lease.as_ref().and_then(|lease| {
            self.scheduler.send_modify(|it| it.cancel(lease.id));
            Some(self.scheduler.borrow().assignment(lease.id)?.slot)
        });
        self.killer.clone().kill_unless(async move {
            let _lease = lease;
            let mut until = None;
            // Unlike `health`, this is answered by the thread that computes.
            while let Ok(slots) = server.call("slots", None).await
                && slot.is_some_and(|slot| slots[slot]["is_processing"] == true)
                && Instant::now() < *until.get_or_insert(Instant::now() + CANCEL_WAIT)
            {
                sleep(LOOK_PAUSE).await;
            }
        });
    }
}

/// An answer on its way. Dropping it cancels the request.
#[derive(Debug)]
pub struct LlamaServerAnswer {
    /// Reported before anything else.
    prefix_tokens: Option<usize>,
    parts: mpsc::Receiver<Result<AnswerPart, ServerError>>,
    _reader: AbortOnDropHandle<()>,
}

impl LlamaServerAnswer {
    /// The same, which continues a prefix of so many tokens.
    pub(super) fn after_prefix(self, tokens: usize) -> Self {
        Self { prefix_tokens: Some(tokens).filter(|it| *it > 0), ..self }
    }

    /// The next part. Nothing follows [`AnswerPart::End`].
    ///
    /// # Errors
    /// As [`OpenAiStream::next`], and [`ServerError::Preempted`].
    pub async fn next(&mut self) -> Result<AnswerPart, ServerError> {
        if let Some(tokens) = self.prefix_tokens.take() {
            return Ok(AnswerPart::Prefix(tokens));
        }
        let ended = || Err(ServerError::Unreadable("nothing after the end".to_owned()));
        self.parts.recv().await.unwrap_or_else(ended)
    }
}
