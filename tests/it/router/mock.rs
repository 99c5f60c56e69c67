//! Mock backends that can be switched at runtime to succeed, fail or hang, and that count their calls.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bizra_domain::inference::{AnswerChunk, BackendError, GenerationResult, Tier};
use bizra_gates::constitution::Constitution;
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::actors::inference_router::RoutingRules;
use bizra_omega::messages::backend::BackendMsg;
use bizra_omega::messages::inference_router::BackendInfo;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use crate::router::fixture::{RouterFixture, model, model_info, start_router};
use crate::support::SECOND;

/// Behaviour of a [`MockBackend`]; a change also applies to requests in flight.
#[derive(Clone, Debug)]
pub(crate) enum Mode {
    /// Answers after this time.
    Works(Duration),
    /// Fails with this error.
    Fails(BackendError),
    /// Never answers.
    Hangs,
}

/// Mock backend whose behaviour can be switched at runtime.
#[derive(Clone, Debug)]
pub(crate) struct MockBackend {
    pub(crate) name: &'static str,
    pub(crate) tier: Tier,
    pub(crate) parallel: usize,
    mode: Arc<watch::Sender<Mode>>,
    call_count: Arc<AtomicUsize>,
    running: Arc<AtomicUsize>,
    peak_concurrency: Arc<AtomicUsize>,
    cancelled: Arc<AtomicUsize>,
}

impl MockBackend {
    pub(crate) fn new(name: &'static str, tier: Tier, parallel: usize, mode: Mode) -> Self {
        Self {
            name,
            tier,
            parallel,
            mode: Arc::new(watch::Sender::new(mode)),
            call_count: Arc::default(),
            running: Arc::default(),
            peak_concurrency: Arc::default(),
            cancelled: Arc::default(),
        }
    }

    pub(crate) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Returns the number of calls so far.
    pub(crate) fn call_count(&self) -> usize {
        self.call_count.load(Ordering::SeqCst)
    }

    /// Returns the peak number of concurrent calls.
    pub(crate) fn peak_concurrency(&self) -> usize {
        self.peak_concurrency.load(Ordering::SeqCst)
    }

    /// Returns the number of cancelled calls.
    pub(crate) fn cancelled(&self) -> usize {
        self.cancelled.load(Ordering::SeqCst)
    }

    async fn answer(
        &self,
        chunks: Option<mpsc::Sender<AnswerChunk>>,
    ) -> Result<GenerationResult, BackendError> {
        let started_at = Instant::now();
        let mut mode = self.mode.subscribe();
        loop {
            let wait = match mode.borrow_and_update().clone() {
                Mode::Works(time) => time.saturating_sub(started_at.elapsed()),
                Mode::Fails(error) => return Err(error),
                Mode::Hangs => 3600 * SECOND,
            };
            tokio::select! {
                () = tokio::time::sleep(wait) => break,
                _ = mode.changed() => {}
            }
        }
        if let Some(chunks) = chunks {
            let _ = chunks.send(AnswerChunk::Text("hello".to_owned())).await;
        }
        Ok(GenerationResult {
            text: "hello".into(),
            model: model(self.name),
            prompt_tokens: 3,
            completion_tokens: 1,
            time_to_first_token: started_at.elapsed(),
            duration: started_at.elapsed(),

            ..GenerationResult::default()
        })
    }
}

impl Actor for MockBackend {
    type Msg = BackendMsg;
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: BackendMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let (chunks, mut reply) = match message {
            BackendMsg::Generate { chunks, reply, .. } => (chunks, reply),
            BackendMsg::KeepAlive { reply, .. } => {
                reply.send(Ok(()));
                return Ok(());
            }
            BackendMsg::Tokenize { .. } | BackendMsg::ErasePromptCache { .. } => {
                unreachable!("no test asks this backend for that")
            }
            BackendMsg::Check { reply, .. } => {
                reply.send(Err(String::new()));
                return Ok(());
            }
            BackendMsg::Models { reply } => {
                reply.send(Some(vec![model_info(self.name, self.tier, true)]));
                return Ok(());
            }
        };
        self.call_count.fetch_add(1, Ordering::SeqCst);
        let mock = self.clone();
        context.spawn(async move {
            let running = mock.running.fetch_add(1, Ordering::SeqCst) + 1;
            mock.peak_concurrency.fetch_max(running, Ordering::SeqCst);
            tokio::select! {
                outcome = mock.answer(chunks) => reply.send(outcome),
                () = reply.closed() => {
                    mock.cancelled.fetch_add(1, Ordering::SeqCst);
                }
            }
            mock.running.fetch_sub(1, Ordering::SeqCst);
        });
        Ok(())
    }
}

/// Starts a router over these mock backends.
pub(crate) async fn router_over(mocks: &[MockBackend], rules: RoutingRules) -> RouterFixture {
    let backends = mocks.iter().map(|it| (it.name, it.tier, it.parallel, it.clone()));
    start_router(backends, Constitution::default(), rules).await
}

/// Returns routing rules with retries and circuit breakers disabled.
pub(crate) fn no_retry_rules() -> RoutingRules {
    let mut rules = RoutingRules::default();
    rules.retry.retries_max = 0;
    (rules.breaker.consecutive_failures, rules.breaker.calls_min) = (u32::MAX, usize::MAX);
    rules
}

pub(crate) async fn backend_info(fixture: &RouterFixture, name: &str) -> BackendInfo {
    let deadline = bizra_omega::messages::addr::Deadline::after(SECOND);
    let infos = fixture.router.backends(deadline).await;
    infos.unwrap().into_iter().find(|info| info.name == name).unwrap()
}
