//! Driver of the [`Scheduler`]: lets requests wait for its decisions, reports their progress, and carries out its
//! operations on engines and saved states.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use bizra_domain::inference::answer::{GenerationEvent, ServerError};
use bizra_domain::request_record::{Observer, Phase};
use bizra_gateway::{
    EngineId, EngineSpec, ExceedsBudget, ModelId, Operation, Outcome, Progress, RequestId, RunId,
    SavedState, Scheduler, Start, Status, Submission,
};
use bizra_os::task::{spawn, spawn_blocking};
use tokio::sync::{mpsc, watch};
use tracing::warn;

use crate::edge::process::{EngineProcess, PreparedRequest, SlotAction};
use crate::edge::state_store::StateStore;
use crate::model_server::ServerStream;

/// Time for an engine to exit after it was killed or cut off its answer. It has to free gigabytes of memory, possibly on
/// a busy machine.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for an engine to exit after it refused a request. Short, because a refusal rarely means a crash.
const EXIT_TIMEOUT_SHORT: Duration = Duration::from_millis(200);

/// Handle to the scheduler of one backend. Cheap to clone. A lock guards it, since every token is reported.
#[derive(Clone, Debug)]
pub struct SharedScheduler {
    scheduler: watch::Sender<Scheduler>,
    engines: Arc<Mutex<BTreeMap<EngineId, Arc<dyn EngineProcess>>>>,
    /// Receives the number of waiting requests.
    queued: watch::Sender<usize>,
}

/// An engine process that the scheduler knows.
#[derive(Clone, Debug)]
pub struct ScheduledEngine {
    id: EngineId,
    /// The process.
    pub process: Arc<dyn EngineProcess>,
}

impl SharedScheduler {
    /// Wraps `scheduler`, and keeps `queued` at its number of waiting requests.
    pub fn new(scheduler: Scheduler, queued: watch::Sender<usize>) -> Self {
        Self { scheduler: watch::Sender::new(scheduler), engines: Arc::default(), queued }
    }

    /// Reads the scheduler.
    pub fn read<T>(&self, read: impl FnOnce(&Scheduler) -> T) -> T {
        read(&self.scheduler.borrow())
    }

    /// Changes the scheduler, and wakes those who wait for it if that has changed a decision.
    pub fn update<T: Default>(&self, change: impl FnOnce(&mut Scheduler) -> T) -> T {
        let mut result = T::default();
        self.scheduler.send_if_modified(|scheduler| {
            let revision = scheduler.revision();
            result = change(scheduler);
            let is_modified = scheduler.revision() != revision;
            if is_modified {
                self.queued.send_replace(scheduler.queued_count());
            }
            is_modified
        });
        result
    }

    /// Waits until `find` returns something.
    pub async fn wait_for<T>(&self, mut find: impl FnMut(&Scheduler) -> Option<T>) -> T {
        let mut changes = self.scheduler.subscribe();
        loop {
            if let Some(found) = find(&changes.borrow_and_update()) {
                return found;
            }
            // This handle is a sender, so the channel stays open.
            let _ = changes.changed().await;
        }
    }

    /// Adds a request.
    ///
    /// # Errors
    /// If its model can never be loaded.
    pub fn submit(&self, submission: Submission) -> Result<Ticket, ExceedsBudget> {
        let mut submitted = Ok(RequestId::default());
        self.update(|it| submitted = it.submit(submission));
        Ok(Ticket { scheduler: self.clone(), id: submitted?, last_run: Mutex::default() })
    }

    /// Adds the engine process of `model`, until it exits. `None` if the model has no memory.
    pub fn attach(
        &self,
        model: ModelId,
        spec: EngineSpec,
        process: Arc<dyn EngineProcess>,
    ) -> Option<ScheduledEngine> {
        let mut engines = self.engines();
        let id = self.update(|it| it.attach_engine(model, spec))?;
        engines.insert(id, Arc::clone(&process));
        let (this, exit) = (self.clone(), process.process().wait_for_exit());
        spawn(async move {
            exit.await;
            this.detach(id);
        });
        Some(ScheduledEngine { id, process })
    }

    fn detach(&self, engine: EngineId) {
        self.engines().remove(&engine);
        self.update(|it| it.detach_engine(engine));
    }

    fn engines(&self) -> MutexGuard<'_, BTreeMap<EngineId, Arc<dyn EngineProcess>>> {
        self.engines.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Carries out an operation other than [`Operation::Unload`], which is left to the owner of the models.
    pub async fn operate(&self, operation: &Operation, store: &SharedStateStore) -> Outcome {
        let engine = match operation {
            Operation::Save { engine, .. }
            | Operation::Restore { engine, .. }
            | Operation::Erase { engine, .. } => *engine,
            Operation::Spill(state) => {
                let state = state.clone();
                let spilled = store.run(move |it| it.spill(&state)).await;
                return spilled.map_or_else(|error| failed(operation, &error), |()| Outcome::Done);
            }
            Operation::Unload(_) => return Outcome::Done,
        };
        let Some(process) = self.engines().get(&engine).cloned() else {
            return Outcome::EngineExited;
        };
        match operate_on_slot(&*process, operation, store).await {
            Ok(outcome) => outcome,
            Err(SlotError::Store(error)) => failed(operation, &error),
            // An engine that cannot erase makes space by itself.
            Err(SlotError::Engine(ServerError::Failed(_)))
                if matches!(operation, Operation::Erase { .. }) =>
            {
                Outcome::Failed
            }
            Err(SlotError::Engine(error)) => match exit_reason_after(&*process, &error).await {
                Some(_) => {
                    self.detach(engine);
                    match operation {
                        // The state may be the cause, and would then stop every engine that follows.
                        Operation::Restore { .. } => failed(operation, &error),
                        _ => Outcome::EngineExited,
                    }
                }
                None => failed(operation, &error),
            },
        }
    }

    /// Starts a request in its slot, and passes its events to `events` until it ends or must stop.
    async fn run(
        self,
        engine: ScheduledEngine,
        prepared: PreparedRequest,
        start: Start,
        events: mpsc::Sender<Result<GenerationEvent, ServerError>>,
        started: tokio::sync::oneshot::Sender<Result<(), ServerError>>,
    ) {
        let run = start.run;
        let stop = || self.wait_for(|it| it.is_stopping(run).then_some(ServerError::Paused));
        let (is_encoding, can_resume_reasoning) =
            (prepared.prompt.length == 0, prepared.can_resume_reasoning);
        let stream = tokio::select! {
            stream = (prepared.start)(start.slot, start.may_reuse_cache) => stream,
            // A generation that is dropped before the engine has accepted it could still reach its slot, after the slot
            // was given to another account.
            error = stop(), if is_encoding => Err(error),
        };
        let (mut stream, _) = match stream {
            Ok(stream) => (stream, started.send(Ok(()))),
            Err(error) => {
                let _ = started.send(Err(error.clone()));
                return self.end_run(&engine, start, Some(error)).await;
            }
        };
        let mut stop = std::pin::pin!(stop());
        let error = loop {
            let event = tokio::select! {
                biased;
                error = &mut stop => break error,
                event = stream.next() => event,
            };
            let progress = match &event {
                Err(error) => break error.clone(),
                // After a stop string that the node matched, the engine has yet to notice the closed connection.
                Ok(GenerationEvent::End(end)) => {
                    let is_running = end.stop_sequence.is_some();
                    if is_encoding {
                        let tokens = end.prompt_tokens.unwrap_or(0);
                        self.update(|it| it.record(run, Progress::Encoded(tokens)));
                    }
                    drop(stream);
                    if !is_running {
                        // Before the client can send its next turn.
                        self.update(|it| it.end_run(run));
                    }
                    let _ = events.send(event).await;
                    return self
                        .end_run(&engine, start, is_running.then_some(ServerError::Paused))
                        .await;
                }
                Ok(GenerationEvent::Prompt { tokens, processed }) => {
                    Some(Progress::Prefill { length: *tokens, processed: *processed })
                }
                Ok(GenerationEvent::Text(_) | GenerationEvent::WithheldToken) => {
                    Some(Progress::Token)
                }
                Ok(GenerationEvent::Reasoning(_)) if can_resume_reasoning => Some(Progress::Token),
                Ok(GenerationEvent::Reasoning(_) | GenerationEvent::ToolCallToken) => {
                    Some(Progress::UnresumableToken)
                }
                Ok(GenerationEvent::Prefix(_) | GenerationEvent::Forwarded(_)) => None,
            };
            // Under one lock: a run that was stopped as a prefill must not pass on a first token.
            let is_stopping = self.update(|it| {
                let is_stopping = it.is_stopping(run);
                progress.into_iter().for_each(|progress| it.record(run, progress));
                is_stopping
            });
            if is_stopping || events.send(event).await.is_err() {
                break ServerError::Paused;
            }
        };
        drop(stream);
        if error == ServerError::Preempted {
            self.update(|it| it.record(run, Progress::Overflow));
        }
        let _ = events.send(Err(error.clone())).await;
        self.end_run(&engine, start, Some(error)).await;
    }

    /// Frees a slot once the engine has stopped working on it, or has exited.
    async fn end_run(&self, engine: &ScheduledEngine, start: Start, error: Option<ServerError>) {
        self.update(|it| it.stop_run(start.run));
        match error {
            Some(ServerError::Paused) => engine.process.wait_until_idle(start.slot).await,
            None | Some(ServerError::Preempted) => {}
            Some(ServerError::TooLong { .. } | ServerError::Rejected { .. }) => {}
            // Otherwise the next request would be sent to an engine that is dead, and be blamed for it.
            Some(error) => _ = exit_reason_after(&*engine.process, &error).await,
        }
        if engine.process.process().exit_reason().is_some() {
            self.detach(engine.id);
        }
        self.update(|it| it.end_run(start.run));
    }
}

/// Returns the reason why an engine exited, if `error` turns out to mean that. Kills an engine that is stuck.
pub async fn exit_reason_after(engine: &dyn EngineProcess, error: &ServerError) -> Option<String> {
    let timeout = match error {
        ServerError::ResponseTimeout(_) | ServerError::Stalled(_) => {
            // It would block the next request too.
            engine.process().kill(&error.to_string());
            EXIT_TIMEOUT
        }
        ServerError::Unreachable(_) | ServerError::Disconnected(_) => EXIT_TIMEOUT,
        _ => EXIT_TIMEOUT_SHORT,
    };
    engine.process().wait_for_exit_timeout(timeout).await
}

enum SlotError {
    Store(io::Error),
    Engine(ServerError),
}

async fn operate_on_slot(
    engine: &dyn EngineProcess,
    operation: &Operation,
    store: &SharedStateStore,
) -> Result<Outcome, SlotError> {
    let act =
        async |slot, action| engine.act_on_slot(slot, action).await.map_err(SlotError::Engine);
    match operation.clone() {
        Operation::Save { slot, state, .. } => {
            let created = state.clone();
            let name = store.run(move |it| it.create(&created)).await.map_err(SlotError::Store)?;
            let tokens = act(slot, SlotAction::Save(name)).await?;
            let bytes = store.run(move |it| it.commit(&state, tokens)).await;
            return Ok(Outcome::Saved { tokens, bytes: bytes.map_err(SlotError::Store)? });
        }
        Operation::Restore { slot, state: SavedState { id, .. }, .. } => {
            let name = store.run(move |it| it.verify(id)).await.map_err(SlotError::Store)?;
            act(slot, SlotAction::Restore(name)).await?;
        }
        Operation::Erase { slot, .. } => _ = act(slot, SlotAction::Erase).await?,
        Operation::Spill(_) | Operation::Unload(_) => {}
    }
    Ok(Outcome::Done)
}

fn failed(operation: &Operation, error: &dyn std::fmt::Display) -> Outcome {
    warn!(
        operation = operation.name(),
        %error,
        "a prompt cache operation failed; the conversation will be computed again"
    );
    Outcome::Failed
}

/// A [`StateStore`] for use from async code; empty until one is opened. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct SharedStateStore(Arc<Mutex<Option<StateStore>>>);

impl SharedStateStore {
    /// Runs `work` on a blocking thread, with the place of the store.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn replace<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Option<StateStore>) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let store = Arc::clone(&self.0);
        spawn_blocking(move || work(&mut store.lock().unwrap_or_else(PoisonError::into_inner)))
            .await?
    }

    /// Runs `work` on a blocking thread, with the store.
    ///
    /// # Errors
    /// If no store is open, and those of `work`.
    pub async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut StateStore) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        self.replace(|store| work(store.as_mut().ok_or(io::ErrorKind::NotFound)?)).await
    }
}

/// A request's place in the scheduler. Dropping it cancels the request.
#[derive(Debug)]
pub struct Ticket {
    scheduler: SharedScheduler,
    id: RequestId,
    /// The latest run that a task has taken over, and so will end.
    last_run: Mutex<Option<RunId>>,
}

/// Error: the queue is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QueueFull;

impl Ticket {
    /// Number of requests ahead of this one; `None` unless it waits.
    pub fn position(&self) -> Option<usize> {
        self.scheduler.read(|it| it.position(self.id))
    }

    /// Waits until the request's model has memory, for the first time or after an interruption.
    ///
    /// # Errors
    /// If the request was rejected.
    pub async fn wait_for_memory(&self) -> Result<(), QueueFull> {
        self.leave_slot(Scheduler::requeue);
        let decision = |it: &Scheduler| match it.status(self.id) {
            Status::Waiting => None,
            Status::Rejected => Some(Err(QueueFull)),
            _ => Some(Ok(())),
        };
        self.scheduler.wait_for(decision).await
    }

    /// Queues a prepared request, and waits for a slot of `engine`. Tells `observer` while its KV cache is restored.
    ///
    /// # Errors
    /// [`ServerError::Paused`] if it lost its place: call [`wait_for_memory`](Self::wait_for_memory) again.
    pub async fn wait_for_slot(
        &self,
        engine: &ScheduledEngine,
        prepared: &PreparedRequest,
        observer: &Observer,
    ) -> Result<Start, ServerError> {
        self.scheduler.update(|it| it.enqueue(self.id, engine.id, prepared.prompt.clone()));
        let decision = |it: &Scheduler| match it.status(self.id) {
            Status::Queued => {
                observer.enter(if it.is_restoring(self.id) {
                    Phase::Restoring
                } else {
                    Phase::Queued
                });
                None
            }
            Status::Running(start) => Some(Ok(start)),
            _ => Some(Err(ServerError::Paused)),
        };
        self.scheduler.wait_for(decision).await
    }

    /// Starts the request in the slot of `start`. A task reads the answer as fast as the engine generates it, so that a
    /// slow client holds no slot. The stream ends with [`ServerError::Paused`] if the scheduler stops the run.
    ///
    /// # Errors
    /// Those of the engine before its answer begins.
    pub async fn run(
        &self,
        engine: &ScheduledEngine,
        prepared: PreparedRequest,
        start: Start,
    ) -> Result<ServerStream, ServerError> {
        // There is at most one event per token and per prefill batch.
        let (sender, events) = mpsc::channel(2 * engine.process.context_tokens() + 8);
        let (started, has_started) = tokio::sync::oneshot::channel();
        *self.last_run.lock().unwrap_or_else(PoisonError::into_inner) = Some(start.run);
        spawn(self.scheduler.clone().run(engine.clone(), prepared, start, sender, started));
        has_started
            .await
            .unwrap_or_else(|_| Err(ServerError::Failed("the run ended".to_owned())))?;
        Ok(ServerStream::Scheduled(events))
    }

    /// Applies `leave` to the request, and ends a run that it was granted but has not begun.
    fn leave_slot(&self, leave: fn(&mut Scheduler, RequestId)) {
        let last_run = *self.last_run.lock().unwrap_or_else(PoisonError::into_inner);
        self.scheduler.update(|scheduler| {
            let status = scheduler.status(self.id);
            leave(scheduler, self.id);
            if let Status::Running(start) = status
                && last_run != Some(start.run)
            {
                scheduler.end_run(start.run);
            }
        });
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.leave_slot(Scheduler::release);
    }
}
