//! Test fixture: a router with its dependencies, and scripted backends.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{
    AnswerChunk, BackendError, GenerationResult, InferenceError, ModelInfo, Tier,
};
use bizra_domain::rate::ClientIdentity;
use bizra_gates::constitution::Constitution;
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::actors::inference_router::{self, Backend, InferenceRouterActor, RoutingRules};
use bizra_omega::gate_runner::GateRunner;
use bizra_omega::messages::addr::{Addr, CallError, Deadline};
use bizra_omega::messages::backend::BackendMsg;
use bizra_omega::messages::envelope::EnvelopeMsg;
use bizra_omega::messages::event::EventBus;
use bizra_omega::messages::inference_router::{GenerationProgress, InferenceMsg, SignedAnswer};
use bizra_omega::metrics::Metrics;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use bizra_proof::envelope::EnvelopeDraft;
use bizra_store::Store;
use serde_json::json;
use tokio::sync::mpsc;

use crate::support::{self, SECOND, permanent, settings, unsigned_envelope};

/// Scripted response of a backend to the next request.
#[derive(Clone, Debug)]
pub(crate) enum BackendStep {
    /// Streams these chunks and answers with their concatenation.
    Answer(&'static [&'static str]),
    /// Streams these chunks, then fails.
    Fail(&'static [&'static str], BackendError),
    /// Never answers.
    Hang,
    /// Crashes while handling the request.
    Die,
}

/// Backend that follows a script.
#[derive(Clone, Debug)]
pub(crate) struct ScriptedBackend {
    name: &'static str,
    tier: Tier,
    steps: Arc<Mutex<VecDeque<BackendStep>>>,
}

impl ScriptedBackend {
    pub(crate) fn new(name: &'static str, tier: Tier, steps: &[BackendStep]) -> Self {
        Self { name, tier, steps: Arc::new(Mutex::new(steps.iter().cloned().collect())) }
    }

    pub(crate) fn remaining_steps(&self) -> usize {
        self.steps.lock().unwrap().len()
    }
}

impl Actor for ScriptedBackend {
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
        match message {
            BackendMsg::KeepAlive { reply, .. } => reply.send(Ok(())),
            BackendMsg::Models { reply } => {
                reply.send(Some(vec![model_info(
                    self.name,
                    self.tier,
                    self.remaining_steps() > 0,
                )]));
            }
            BackendMsg::Tokenize { .. } | BackendMsg::ErasePromptCache { .. } => {
                unreachable!("no test asks this backend for that")
            }
            BackendMsg::Check { reply, .. } => reply.send(Err(String::new())),
            BackendMsg::Generate { chunks: chunk_sender, mut reply, .. } => {
                let step =
                    self.steps.lock().unwrap().pop_front().expect("one scripted step per request");
                let model = model(self.name);
                let (chunks, failure) = match step {
                    BackendStep::Die => panic!("scripted crash"),
                    BackendStep::Hang => {
                        context.spawn(async move { reply.closed().await });
                        return Ok(());
                    }
                    BackendStep::Answer(chunks) => (chunks, None),
                    BackendStep::Fail(chunks, error) => (chunks, Some(error)),
                };
                context.spawn(async move {
                    if let Some(chunk_sender) = &chunk_sender {
                        for chunk in chunks {
                            let chunk = AnswerChunk::Text((*chunk).to_owned());
                            let _ = chunk_sender.send(chunk).await;
                        }
                    }
                    let result = GenerationResult {
                        text: chunks.concat(),
                        model,
                        model_digest: Some("blake3:00".into()),
                        prompt_tokens: 3,
                        completion_tokens: chunks.len(),

                        ..GenerationResult::default()
                    };
                    reply.send(failure.map_or(Ok(result), Err));
                });
            }
        }
        Ok(())
    }
}

/// Envelope actor stub that records the drafts it receives.
#[derive(Clone, Debug, Default)]
pub(crate) struct StubEnvelopeActor {
    drafts: Arc<Mutex<Vec<EnvelopeDraft>>>,
}

impl Actor for StubEnvelopeActor {
    type Msg = EnvelopeMsg;
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: EnvelopeMsg,
        _: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let (draft, reply) = match message {
            EnvelopeMsg::Create { draft, reply, .. } => (draft, reply),
            other => panic!("{other:?}"),
        };
        let json = json!({ "payload": draft.payload, "gates": draft.gates });
        let sealed = unsigned_envelope(draft.id, json);
        self.drafts.lock().unwrap().push(*draft);
        reply.send(Ok(sealed));
        Ok(())
    }
}

/// Mailbox capacity of each actor: more than any test sends.
const MAILBOX_CAPACITY: usize = 1024;

/// Mailbox capacity of a backend: smaller than the router's, as in a node.
pub(crate) const BACKEND_MAILBOX_CAPACITY: usize = 64;

/// A router with its backends and dependencies.
pub(crate) struct RouterFixture {
    _dir: tempfile::TempDir,
    pub(crate) root: RootSupervisor,
    pub(crate) router: Addr<InferenceMsg>,
    pub(crate) drafts: Arc<Mutex<Vec<EnvelopeDraft>>>,
    pub(crate) events: EventBus,
    pub(crate) metrics: Metrics,
}

pub(crate) async fn router_fixture(backends: &[ScriptedBackend]) -> RouterFixture {
    router_with_constitution(backends, Constitution::default()).await
}

pub(crate) async fn router_with_constitution(
    backends: &[ScriptedBackend],
    constitution: Constitution,
) -> RouterFixture {
    let backends = backends.iter().map(|it| (it.name, it.tier, 8, it.clone()));
    start_router(backends, constitution, RoutingRules::default()).await
}

/// Starts a router over these backends, each given as name, tier, parallelism and actor.
pub(crate) async fn start_router<A>(
    backends: impl Iterator<Item = (&'static str, Tier, usize, A)>,
    constitution: Constitution,
    rules: RoutingRules,
) -> RouterFixture
where
    A: Actor<Msg = BackendMsg> + Clone,
{
    let settings = settings();
    let mut children = Vec::new();
    let mut router_backends = Vec::new();
    let (metrics, events) = (&settings.metrics, settings.events.clone());
    for (name, tier, parallel, backend) in backends {
        let make_actor = move || backend.clone();
        let capacity = BACKEND_MAILBOX_CAPACITY;
        let (spec, addr) =
            ChildSpec::for_actor(name, permanent(), SECOND, capacity, metrics, make_actor);
        children.push(spec);
        router_backends.push(Backend {
            kind: "scripted",
            tier,
            parallel,
            is_shared: true,
            addr: addr.into(),
        });
    }
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(Store::open(dir.path(), 0).unwrap());
    let chain = support::gate_chain_actor(&GateRunner::new(constitution, metrics), &store);
    let make_actor = move || chain.clone();
    let (spec, gates) =
        ChildSpec::for_actor("gate-chain", permanent(), SECOND, 2048, metrics, make_actor);
    children.push(spec);
    let envelope_actor = StubEnvelopeActor::default();
    let drafts = envelope_actor.drafts.clone();
    let make_actor = move || envelope_actor.clone();
    let (spec, envelope) = ChildSpec::for_actor(
        "envelope",
        permanent(),
        SECOND,
        MAILBOX_CAPACITY,
        metrics,
        make_actor,
    );
    children.push(spec);
    let router = InferenceRouterActor::new(
        gates,
        envelope,
        inference_router::RoutingSetup { backends: router_backends, rules, ..Default::default() }
            .into(),
        metrics,
        Some(events.clone()),
    );
    let make_actor = move || router.clone();
    let name = inference_router::NAME;
    let (spec, router) =
        ChildSpec::for_actor(name, permanent(), SECOND, MAILBOX_CAPACITY, metrics, make_actor);
    children.push(spec);
    let metrics = settings.metrics.clone();
    let root = support::root(&settings, children).await;
    RouterFixture { root, router, drafts, events, metrics, _dir: dir }
}

/// Returns the name of a backend's model.
pub(crate) fn model(backend: &str) -> String {
    format!("{backend}-model")
}

/// Returns the listing entry of a backend's model.
pub(crate) fn model_info(backend: &str, tier: Tier, is_available: bool) -> ModelInfo {
    ModelInfo {
        backend_parallel: None,
        supports_tools: false,
        supports_images: false,
        request_kinds: vec![InferenceRequestKind::Chat, InferenceRequestKind::Completion],
        footprint: Default::default(),
        is_external: false,
        is_demo: false,
        aliases: Vec::new(),
        name: model(backend),
        tier,
        backend: backend.into(),
        parameters: None,
        quantization: None,
        context_length: None,
        is_available,
        is_loaded: true,
        last_seen_ms: 1,
        note: None,
    }
}

pub(crate) fn raw_request(tier: Option<&str>) -> RawInferenceRequest {
    let tier = tier.map(str::to_owned);
    RawInferenceRequest {
        task: Task::from_system_and_prompt(Some("be brief".into()), "why?"),
        tier,
        ..Default::default()
    }
}

impl RouterFixture {
    pub(crate) async fn submit(
        &self,
        raw: RawInferenceRequest,
        progress: Option<mpsc::Sender<GenerationProgress>>,
        timeout: Duration,
    ) -> Result<SignedAnswer, InferenceError> {
        self.submit_as(ClientIdentity::V4(1), raw, progress, timeout).await
    }

    pub(crate) async fn submit_as(
        &self,
        client: ClientIdentity,
        raw: RawInferenceRequest,
        progress: Option<mpsc::Sender<GenerationProgress>>,
        timeout: Duration,
    ) -> Result<SignedAnswer, InferenceError> {
        let request = Box::new(raw.validate(&RequestLimits::default()).unwrap());
        let id = "request-1".to_owned();
        let answer = self
            .router
            .generate(Deadline::after(timeout), id, client, request, progress, None)
            .await;
        match answer {
            // The call's deadline and the router's timeout expire at the same moment.
            Err(CallError::Timeout { .. }) => Err(InferenceError::Timeout),
            answer => answer.unwrap().map(|answer| *answer),
        }
    }

    pub(crate) async fn generate(
        &self,
        tier: Option<&str>,
    ) -> Result<SignedAnswer, InferenceError> {
        self.submit(raw_request(tier), None, 20 * SECOND).await
    }
}

pub(crate) fn outcomes(answer: &SignedAnswer) -> Vec<(Tier, &str, &str)> {
    answer
        .attempts
        .iter()
        .map(|attempt| (attempt.tier, attempt.backend.as_str(), attempt.outcome))
        .collect()
}

pub(crate) fn unavailable_error() -> BackendError {
    BackendError::Unavailable("nobody is there".into())
}

pub(crate) fn busy() -> BackendError {
    BackendError::Busy { backend: "local".into() }
}

pub(crate) const HELLO: BackendStep = BackendStep::Answer(&["hel", "lo"]);
