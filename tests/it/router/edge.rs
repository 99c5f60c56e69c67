//! Tests of the edge backend through its actor address.

use bizra_domain::inference::request::{RawInferenceRequest, RequestLimits};
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{BackendError, GenerationResult};
use bizra_engine::generate::GenerateLimits as EngineLimits;
use bizra_omega::actors::backend::edge::EdgeBackend;
use bizra_omega::messages::addr::{Addr, Deadline};
use bizra_omega::messages::backend::BackendMsg;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use tempfile::TempDir;

use crate::router::fixture::raw_request;
use crate::support::{self, SECOND, permanent, settings};

/// Starts a supervised edge backend with the model at `path`, or with the embedded demo model.
async fn start_edge(
    path: Option<&std::path::Path>,
) -> ((RootSupervisor, TempDir), Addr<BackendMsg>) {
    let (settings, dir) = (settings(), tempfile::tempdir().unwrap());
    let mut config = crate::live::config(dir.path());
    config.inference.edge.model = path.map(Into::into);
    config.inference.edge.engine = bizra_config::EngineSelection::BuiltIn;
    let backend = EdgeBackend::from_config(&config, None, EngineLimits::default());
    let make_actor = move || backend.clone();
    let (spec, addr) =
        ChildSpec::for_actor("edge", permanent(), SECOND, 8, &settings.metrics, make_actor);
    ((support::root(&settings, vec![spec]).await, dir), addr)
}

async fn generate(
    addr: &Addr<BackendMsg>,
    raw: RawInferenceRequest,
) -> Result<GenerationResult, BackendError> {
    let request = raw.validate(&RequestLimits::default()).unwrap();
    let deadline = Deadline::after(60 * SECOND);
    addr.generate(deadline, Box::new(request), None, None, deadline).await.unwrap()
}

#[tokio::test]
async fn a_missing_model_is_reported_with_its_path_and_the_fix() {
    let path = std::path::Path::new("/nonexistent/model.gguf");
    let (_root, addr) = start_edge(Some(path)).await;
    let Err(BackendError::Unusable(reason)) = generate(&addr, raw_request(None)).await else {
        panic!("expected an Unusable error for the missing file")
    };
    assert!(reason.contains("/nonexistent/model.gguf") && reason.contains("--model"), "{reason}");
    let models = addr.models(Deadline::after(SECOND)).await.unwrap().unwrap();
    assert!(!models[0].is_available && models[0].note.is_some());
}

#[tokio::test]
async fn an_answer_is_limited_by_the_context_window() {
    let (_root, addr) = start_edge(None).await;
    let long = RawInferenceRequest {
        task: Task::from_prompt("the rain in the barn ".repeat(40)),
        ..raw_request(None)
    };
    for max_tokens in [None, Some(1024), Some(-1)] {
        let generated =
            generate(&addr, RawInferenceRequest { max_tokens, ..long.clone() }).await.unwrap();
        assert!(generated.prompt_tokens + generated.completion_tokens <= 512);
    }
    let full =
        RawInferenceRequest { task: Task::from_prompt(long.task.prompt().repeat(4)), ..long };
    assert!(matches!(generate(&addr, full).await, Err(BackendError::TooLong { .. })));
}
