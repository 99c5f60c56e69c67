//! Tests of the edge backend with several models: listing, loading and eviction.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bizra_config::{EdgeConfig, EngineSelection};
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{AnswerChunk, BackendError, GenerationResult, ModelInfo, request};
use bizra_domain::model_store::ModelName;
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_engine::demo::DEMO_MODEL_NAME;
use bizra_engine::generate::GenerateLimits;
use bizra_engine::model::ModelSource;
use bizra_models::scanner::ModelScanner;
use bizra_models::{ModelStore, ModelStoreError};
use bizra_omega::actors::backend::edge::{EdgeBackend, NAME};
use bizra_omega::messages::addr::{Addr, Deadline};
use bizra_omega::messages::backend::BackendMsg;
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use candle_core::quantized::gguf_file::Value;
use tempfile::TempDir;
use tokio::sync::mpsc;

use crate::support;
use crate::support::remote::next_text;
use crate::support::tiny_gguf::{CONTEXT, TinyGguf};
use crate::support::{SECOND, inject_fault, permanent, settings};

/// A data directory with a model directory.
struct ModelDirFixture(TempDir);

impl ModelDirFixture {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(dir.path().join("models")).unwrap();
        Self(dir)
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join("models").join(file)
    }

    /// Writes a model called `name` to `file`.
    fn write_model(&self, file: &str, name: &str) -> PathBuf {
        let tiny = TinyGguf::new("llama").with("general.name", Value::String(name.into()));
        std::fs::write(self.path(file), tiny.bytes()).unwrap();
        self.path(file)
    }
}

/// Returns the size of one tiny model's weights, in bytes.
fn weights_bytes() -> u64 {
    let bytes = TinyGguf::new("llama").bytes();
    let header = bizra_engine::gguf::GgufHeader::read(&*bytes, bytes.len() as u64);
    header.unwrap().tensors.values().map(|tensor| tensor.bytes).sum()
}

fn backend(edge: EdgeConfig, data_dir: &Path) -> EdgeBackend {
    let mut config = crate::live::config(data_dir);
    config.inference.edge = edge;
    EdgeBackend::from_config(&config, None, GenerateLimits::default())
}

async fn start_backend(
    models: &[PathBuf],
    data_dir: &Path,
    memory_bytes: u64,
) -> (RootSupervisor, Addr<BackendMsg>) {
    let settings = settings();
    let config = EdgeConfig {
        models: models.to_vec(),
        engine: EngineSelection::BuiltIn,
        memory_bytes,
        parallel: 2,
        ..EdgeConfig::default()
    };
    let backend = backend(config, data_dir);
    let make_actor = move || backend.clone();
    let (spec, addr) =
        ChildSpec::for_actor(NAME, permanent(), SECOND, 64, &settings.metrics, make_actor);
    (support::root(&settings, vec![spec]).await, addr)
}

async fn generate_with(
    addr: &Addr<BackendMsg>,
    model: Option<&str>,
    max_tokens: i64,
    chunks: Option<mpsc::Sender<AnswerChunk>>,
) -> Result<GenerationResult, BackendError> {
    let raw = RawInferenceRequest {
        task: Task::from_prompt("the rain"),
        max_tokens: Some(max_tokens),
        temperature: Some(0.0),
        model: model.map(str::to_owned),
        ..RawInferenceRequest::default()
    };
    let request = raw.validate(&request::RequestLimits::default()).unwrap();
    let deadline = Deadline::after(60 * SECOND);
    addr.generate(deadline, Box::new(request), chunks, None, deadline).await.unwrap()
}

async fn generate(
    addr: &Addr<BackendMsg>,
    model: Option<&str>,
) -> Result<GenerationResult, BackendError> {
    generate_with(addr, model, 3, None).await
}

async fn models(addr: &Addr<BackendMsg>) -> Vec<ModelInfo> {
    addr.models(Deadline::after(60 * SECOND)).await.unwrap().unwrap()
}

/// Returns the sorted names of the loaded models.
async fn loaded(addr: &Addr<BackendMsg>) -> Vec<String> {
    let models = models(addr).await.into_iter().filter(|model| model.is_loaded);
    let mut names: Vec<_> = models.map(|model| model.name).collect();
    names.sort();
    names
}

#[tokio::test]
async fn every_file_is_listed_with_its_metadata_and_loaded_on_demand() {
    let dir = ModelDirFixture::new();
    dir.write_model("a.gguf", "alpha");
    dir.write_model("b.gguf", "beta");
    dir.write_model("c.gguf", "beta");
    dir.write_model("not-a-model.bin", "bin");
    std::fs::write(dir.path("broken.gguf"), b"GGUF").unwrap();
    let (_root, addr) = start_backend(&[], dir.0.path(), u64::MAX).await;
    assert_eq!(
        generate(&addr, None).await.unwrap().model,
        "beta",
        "the latest, as none is configured"
    );

    let listed = models(&addr).await;
    let names: Vec<_> = listed.iter().map(|model| model.name.as_str()).collect();

    // Two files have the same embedded name: the second is named after its file.
    assert_eq!(names, ["beta", DEMO_MODEL_NAME, "alpha", "b", "broken"]);
    let alpha = &listed[2];
    assert!(alpha.is_available && !alpha.is_loaded, "its header was read, nothing else");
    assert_eq!((alpha.context_length, alpha.quantization.as_deref()), (Some(128), Some("F32")));
    assert_eq!(CONTEXT, 128);
    assert!(alpha.parameters.is_some() && alpha.note.is_none());
    assert!(!listed[4].is_available && listed[4].note.as_ref().is_some_and(|n| n.contains("ends")));

    for name in ["alpha", "b", DEMO_MODEL_NAME] {
        let generated = generate(&addr, Some(name)).await.unwrap();
        assert_eq!(generated.model, name);
        assert!(generated.model_digest.unwrap().starts_with("sha256:"));
    }
    assert_eq!(loaded(&addr).await, ["alpha", "b", "beta", DEMO_MODEL_NAME]);
    let aliases = |index: usize| &listed[index].aliases;
    assert!(aliases(2).contains(&"a".to_owned()) && aliases(3).contains(&"beta".to_owned()));
    let available = ["beta", DEMO_MODEL_NAME, "alpha", "b"].map(str::to_owned).to_vec();
    let unknown = BackendError::UnknownModel { model: "gamma".into(), available };
    assert_eq!(generate(&addr, Some("gamma")).await, Err(unknown));
    let Err(BackendError::Unusable(reason)) = generate(&addr, Some("broken")).await else {
        panic!("a corrupt model should be unusable")
    };
    assert!(reason.contains("broken.gguf"), "{reason}");
}

#[tokio::test]
async fn a_stored_model_keeps_its_store_name_and_is_not_removed_while_loaded() {
    let dir = ModelDirFixture::new();
    let tiny = TinyGguf::new("llama").with("general.name", Value::String("of its own".into()));
    let file = dir.0.path().join("file.gguf");
    std::fs::write(&file, tiny.bytes()).unwrap();
    let (store, catalogue) = (ModelStore::new(dir.0.path(), 0), ModelCatalogue::default());
    let name = ModelName::parse("stored").unwrap();
    let stored = store.import(&file, Some(name.clone()), &catalogue, false, 1, &|_| {}).unwrap();
    let second = ModelName::parse("second").unwrap();
    store.import(&file, Some(second), &catalogue, false, 1, &|_| {}).unwrap();
    // Also configuring it by path does not list it twice.
    let (_root, addr) = start_backend(&[stored.path], dir.0.path(), u64::MAX).await;
    let listed = models(&addr).await;
    assert_eq!(listed.len(), 1, "{listed:?}");
    assert_eq!(listed[0].name, "second");
    for alias in ["stored", "file", "of its own"] {
        assert!(listed[0].aliases.iter().any(|name| name == alias), "{alias}: {listed:?}");
    }
    assert_eq!(generate(&addr, Some("second")).await.unwrap().model, "second");
    let removed = store.remove(&name, &catalogue, false);
    assert!(matches!(removed, Err(ModelStoreError::InUse(_))), "{removed:?}");
}

#[tokio::test]
async fn an_import_accepts_only_runnable_models_and_explains_rejections() {
    let dir = ModelDirFixture::new();
    let (store, catalogue) = (ModelStore::new(dir.0.path(), 0), ModelCatalogue::default());
    let import = |name: &str, key: &'static str, value: &str| {
        let file = dir.0.path().join("other.gguf");
        let tiny = TinyGguf::new("llama").with(key, Value::String(value.into()));
        std::fs::write(&file, tiny.bytes()).unwrap();
        let name = ModelName::parse(name).unwrap();
        store.import(&file, Some(name), &catalogue, false, 1, &|_| {})
    };
    let foreign = import("foreign", "tokenizer.ggml.pre", "tapir").unwrap();
    let listed = ModelScanner::new(vec![ModelSource::Path(foreign.path)], None).scan(None);
    let error = listed[0].header.clone().unwrap_err();
    assert!(
        error.contains("run bizra engine install")
            && error.contains("the pre-tokenizer tapir is not supported"),
        "{error}"
    );
    let error = import("broken", "llama.block_count", "two").unwrap_err();
    assert!(error.to_string().contains("llama.block_count is not an integer"), "{error}");
    store.remove(&ModelName::parse("foreign").unwrap(), &catalogue, false).unwrap();
    // This template fails only on some messages; the other one can never render a chat.
    let strict_template =
        "{% if messages[0].content == 'no' %}{{ raise_exception('not this') }}{% endif %}a";
    import("strict", "tokenizer.chat_template", strict_template).unwrap();
    import("silent", "tokenizer.chat_template", "{% if").unwrap();
    let (_root, addr) = start_backend(&[], dir.0.path(), u64::MAX).await;
    assert!(generate(&addr, Some("strict")).await.is_ok());
    let error = generate(&addr, Some("silent")).await.unwrap_err();
    assert!(matches!(&error, BackendError::Rejected { status: 400, .. }), "{error}");
    let listed = models(&addr).await;
    let silent = listed.iter().find(|model| model.name == "silent").unwrap();
    assert!(silent.is_available && silent.note.as_ref().unwrap().contains("not chat"));
}

#[tokio::test]
async fn the_first_configured_file_is_the_default_and_the_demo_is_not_listed() {
    let dir = ModelDirFixture::new();
    let (a, b) = (dir.write_model("a.gguf", "alpha"), dir.write_model("b.gguf", "beta"));
    let (_root, addr) = start_backend(&[b, a], dir.0.path(), u64::MAX).await;
    assert_eq!(generate(&addr, None).await.unwrap().model, "beta");
    let names: Vec<_> = models(&addr).await.into_iter().map(|model| model.name).collect();
    assert_eq!(names, ["beta", "alpha"], "no file twice");
}

#[tokio::test]
async fn a_new_file_is_discovered_and_a_changed_file_is_reloaded() {
    let dir = ModelDirFixture::new();
    let (_root, addr) = start_backend(&[], dir.0.path(), u64::MAX).await;
    assert!(matches!(generate(&addr, Some("late")).await, Err(BackendError::UnknownModel { .. })));
    dir.write_model("late.gguf", "late");
    let found = async {
        loop {
            if let Ok(generated) = generate(&addr, Some("late")).await {
                break generated.model_digest;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let before = tokio::time::timeout(60 * SECOND, found).await.unwrap();

    let other = TinyGguf::new("qwen2").with("general.name", Value::String("late".into()));
    std::fs::write(dir.path("new"), other.bytes()).unwrap();
    std::fs::rename(dir.path("new"), dir.path("late.gguf")).unwrap();
    let changed = async {
        while generate(&addr, Some("late")).await.unwrap().model_digest == before {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, changed).await.unwrap();
}

#[tokio::test]
async fn the_least_recently_used_model_is_evicted() {
    let dir = ModelDirFixture::new();
    let a = dir.write_model("a.gguf", "a");
    dir.write_model("b.gguf", "b");
    dir.write_model("c.gguf", "c");
    let (root, addr) = start_backend(&[a], dir.0.path(), 2 * weights_bytes()).await;
    let first = generate(&addr, None).await.unwrap();
    generate(&addr, Some("b")).await.unwrap();
    assert_eq!(loaded(&addr).await, ["a", "b"]);
    generate(&addr, Some("a")).await.unwrap();
    generate(&addr, Some("c")).await.unwrap();
    assert_eq!(loaded(&addr).await, ["a", "c"]);
    // Engines end with the actor.
    inject_fault(&root, NAME, InjectableFault::Panic).await;
    assert!(!loaded(&addr).await.contains(&"c".to_owned()));
    generate(&addr, Some("b")).await.unwrap();
    let again = generate(&addr, Some("a")).await.unwrap();
    assert_eq!((again.text, again.model_digest), (first.text, first.model_digest));
}

#[tokio::test]
async fn a_client_that_stops_reading_holds_no_model_and_loses_no_text() {
    let dir = ModelDirFixture::new();
    let a = dir.write_model("a.gguf", "a");
    dir.write_model("b.gguf", "b");
    let (_root, addr) = start_backend(&[a], dir.0.path(), weights_bytes()).await;
    let (sender, mut chunks) = mpsc::channel(1);
    let long = tokio::spawn({
        let addr = addr.clone();
        async move { generate_with(&addr, None, 100, Some(sender)).await }
    });
    assert!(next_text(&mut chunks).await.is_some(), "generation should have started");
    assert_eq!(generate(&addr, Some("b")).await.unwrap().model, "b");
    assert_eq!(loaded(&addr).await, ["b"]);
    while next_text(&mut chunks).await.is_some() {}
    let text = long.await.unwrap().unwrap().text;
    assert_eq!(text, generate_with(&addr, None, 100, None).await.unwrap().text);
}

#[tokio::test]
async fn a_model_that_can_never_fit_is_rejected_with_the_sizes() {
    let dir = ModelDirFixture::new();
    let a = dir.write_model("a.gguf", "a");
    let (_root, addr) = start_backend(&[a], dir.0.path(), weights_bytes() - 1).await;
    dir.write_model("b.gguf", "b");
    let listed = models(&addr).await;
    assert!(
        listed.iter().all(|model| !model.is_available),
        "unrequested models should be unavailable too: {listed:?}"
    );
    let Err(BackendError::Unusable(reason)) = generate(&addr, None).await else {
        panic!("an oversized model should be unusable")
    };
    for part in
        [weights_bytes().to_string(), (weights_bytes() - 1).to_string(), "memory_bytes".to_owned()]
    {
        assert!(reason.contains(&part), "{reason}");
    }
}

#[tokio::test]
async fn auto_falls_back_to_the_built_in_engine_if_llama_cpp_does_not_start() {
    let dir = ModelDirFixture::new();
    let a = dir.write_model("a.gguf", "a");
    for is_optional in [true, false] {
        let engine = if is_optional { EngineSelection::Auto } else { EngineSelection::LlamaServer };
        let config = EdgeConfig {
            model: Some(a.clone()),
            engine,
            llama_server: Some("/absent/llama-server".into()),
            ..EdgeConfig::default()
        };
        let backend = backend(config, dir.0.path());
        let settings = settings();
        let make_actor = move || backend.clone();
        let (spec, addr) =
            ChildSpec::for_actor(NAME, permanent(), SECOND, 64, &settings.metrics, make_actor);
        let _root = support::root(&settings, vec![spec]).await;
        match generate(&addr, None).await {
            Ok(_) => assert!(is_optional),
            Err(error) => assert!(!is_optional && error.to_string().contains("cannot be started")),
        }
    }
}

#[test]
fn every_engine_rejects_a_truncated_file() {
    let dir = ModelDirFixture::new();
    let contents = TinyGguf::new("llama").bytes();
    for bytes in [contents.len() - 100, 200] {
        std::fs::write(dir.path("a.gguf"), &contents[..bytes]).unwrap();
        let sources = vec![ModelSource::Path(dir.path("a.gguf"))];
        let scanned = ModelScanner::new(sources, None).scan(Some(&Default::default()));
        let reason = scanned[0].header.as_ref().unwrap_err();
        assert!(reason.contains("download it again"), "{reason}");
    }
}

#[tokio::test]
async fn many_requests_for_more_models_than_fit_are_all_answered() {
    let dir = ModelDirFixture::new();
    let names = ["a", "b", "c", "d"];
    for name in names {
        dir.write_model(&format!("{name}.gguf"), name);
    }
    let a = dir.path("a.gguf");
    let (_root, addr) = start_backend(&[a], dir.0.path(), 2 * weights_bytes()).await;
    let tasks: Vec<_> = (0..24)
        .map(|n| {
            let (addr, name) = (addr.clone(), names[n * 7 % 4]);
            tokio::spawn(async move { (name, generate(&addr, Some(name)).await) })
        })
        .collect();
    for task in tasks {
        let (name, answer) = task.await.unwrap();
        assert_eq!(answer.unwrap().model, name);
    }
    assert!(loaded(&addr).await.len() <= 2);
}
