//! Test fixture: a supervised backend for a model server, and request helpers.

use bizra_backends::model_server::{ModelServer, ServerKind};
use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{AnswerChunk, BackendError, GenerationResult, ModelInfo, Tier};
use bizra_omega::actors::backend::remote::{RemoteBackend, RemoteBackendSettings};
use bizra_omega::messages::addr::{Addr, Deadline};
use bizra_omega::messages::backend::BackendMsg;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use tokio::sync::mpsc;

use crate::support::{self, SECOND, permanent, settings, test_deadline};

/// Starts a backend with two slots for the server at `url`.
pub(crate) async fn start_remote_backend(
    (kind, name): (ServerKind, &str),
    url: &str,
    model: Option<&str>,
    timeouts: ServerTimeouts,
    connect_options: &ConnectOptions,
) -> (RootSupervisor, Addr<BackendMsg>) {
    let (section, tier) = match kind {
        ServerKind::Ollama => ("inference.ollama", Tier::Local),
        ServerKind::OpenAi | ServerKind::Anthropic => ("inference.openai[0]", Tier::Pool),
    };
    let server = ModelServer::new(kind, url, timeouts, connect_options).unwrap();
    let backend = RemoteBackend::new(
        server,
        RemoteBackendSettings {
            name: name.to_owned(),
            tier,
            model: model.map(str::to_owned),
            parallel: 2,
            probe_interval: SECOND,
            section: section.to_owned(),
            is_configured: false,
            is_shared: true,
        },
    );
    let settings = settings();
    let make_actor = move || backend.clone();
    let (spec, addr) =
        ChildSpec::for_actor(name, permanent(), SECOND, 64, &settings.metrics, make_actor);
    (support::root(&settings, vec![spec]).await, addr)
}

pub(crate) fn raw_request() -> RawInferenceRequest {
    RawInferenceRequest { task: Task::from_prompt("why?"), ..RawInferenceRequest::default() }
}

pub(crate) async fn call_generate(
    addr: &Addr<BackendMsg>,
    raw: RawInferenceRequest,
    chunks: Option<mpsc::Sender<AnswerChunk>>,
) -> Result<GenerationResult, BackendError> {
    call_generate_until(addr, raw, chunks, test_deadline()).await
}

/// Generates until `deadline`, and returns the answer produced by then.
pub(crate) async fn call_generate_until(
    addr: &Addr<BackendMsg>,
    raw: RawInferenceRequest,
    chunks: Option<mpsc::Sender<AnswerChunk>>,
    deadline: Deadline,
) -> Result<GenerationResult, BackendError> {
    let request = raw.validate(&RequestLimits::default()).unwrap();
    addr.generate(test_deadline(), Box::new(request), chunks, None, deadline).await.unwrap()
}

/// Receives the next text chunk, skipping all other chunks.
pub(crate) async fn next_text(chunks: &mut mpsc::Receiver<AnswerChunk>) -> Option<String> {
    loop {
        if let AnswerChunk::Text(text) = chunks.recv().await? {
            return Some(text);
        }
    }
}

pub(crate) async fn models(addr: &Addr<BackendMsg>) -> Vec<ModelInfo> {
    addr.models(test_deadline()).await.unwrap().unwrap_or_default()
}
