//! Tests of pulling by `hf.co/OWNER/REPO`, linking other programs' caches, and installing llama.cpp, against mock APIs.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{Arc, Mutex};

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use bizra_backends::edge::llama_server::installed_executable;
use bizra_domain::engine_build::LlamaCppBuild;
use bizra_domain::model_store::ModelInstallState;
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_models::caches::ExternalModelCaches;
use bizra_models::download::pull;
use bizra_models::hub::HubClient;
use bizra_models::plan::PullPlan;
use bizra_models::{InstalledModel, ModelStore, ModelStoreError, engine};
use serde_json::{Value, json};

use crate::live::{self, Client};
use crate::models::hub::{MODEL, name, sha256, test_timeouts};
use crate::support::tiny_bert;
use crate::support::tiny_gguf::{TinyGguf, split};

const REVISION: &str = "0123456789abcdef0123456789abcdef01234567";

/// Mock of the repository `Owner/Repo`. Serves files by their last path segment and lists two per page.
#[derive(Clone, Default)]
pub(crate) struct MockRepository {
    pub(crate) url: String,
    files: Arc<Mutex<BTreeMap<String, Vec<u8>>>>,
    /// Files whose downloaded bytes do not match the listing.
    tampered: Arc<Mutex<Vec<String>>>,
    downloads: Arc<Mutex<Vec<String>>>,
}

impl MockRepository {
    pub(crate) async fn serve(
        files: impl IntoIterator<Item = (impl Into<String>, Vec<u8>)>,
    ) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let this =
            Self { url: format!("http://{}", listener.local_addr().unwrap()), ..Self::default() };
        files.into_iter().for_each(|(path, bytes)| this.put(path, bytes));
        let app = axum::Router::new().fallback(Self::handle).with_state(this.clone());
        tokio::spawn(axum::serve(listener, app).into_future());
        this
    }

    fn put(&self, path: impl Into<String>, bytes: Vec<u8>) {
        self.files.lock().unwrap().insert(path.into(), bytes);
    }

    pub(crate) fn take_downloads(&self) -> Vec<String> {
        std::mem::take(&mut self.downloads.lock().unwrap())
    }

    async fn handle(State(this): State<Self>, request: Request) -> Response {
        let (files, path) = (this.files.lock().unwrap(), request.uri().path());
        if path == "/api/models/Owner/Repo/revision/main" {
            return axum::Json(json!({ "sha": REVISION, "cardData": { "license": "mit" } }))
                .into_response();
        }
        if path == format!("/api/models/Owner/Repo/tree/{REVISION}") {
            let from = request
                .uri()
                .query()
                .and_then(|it| it.strip_prefix("from=")?.parse().ok())
                .unwrap_or(0);
            let entry = |(path, bytes): (&String, &Vec<u8>)| json!({ "path": path, "size": bytes.len(), "lfs": { "oid": sha256(bytes) } });
            let next = (from + 2 < files.len())
                .then(|| [("link", format!("<{path}?from={}>; rel=\"next\"", from + 2))]);
            return (
                next,
                axum::Json(files.iter().skip(from).take(2).map(entry).collect::<Value>()),
            )
                .into_response();
        }
        let name = path
            .strip_prefix(&format!("/Owner/Repo/resolve/{REVISION}/"))
            .or(path.strip_prefix("/files/"));
        let Some((name, bytes)) = name.and_then(|name| files.get_key_value(name)) else {
            return StatusCode::UNAUTHORIZED.into_response();
        };
        this.downloads.lock().unwrap().push(name.clone());
        let mut bytes = bytes.clone();
        bytes[0] ^= u8::from(this.tampered.lock().unwrap().contains(name));
        bytes.into_response()
    }

    async fn pull(
        &self,
        store: &ModelStore,
        text: &str,
    ) -> Result<InstalledModel, ModelStoreError> {
        let hub = HubClient::new(&self.url, "", false, test_timeouts()).unwrap();
        let plan = PullPlan::resolve(store, &hub, &ModelCatalogue::default(), &name(text)).await?;
        pull(store, &hub, &plan, bizra_os::clock::now_unsigned_ms(), Arc::new(|_| {})).await
    }
}

fn blob_count(dir: &Path) -> usize {
    fs::read_dir(dir.join("models/blobs/sha256")).unwrap().count()
}

#[tokio::test(flavor = "multi_thread")]
async fn shards_and_projector_are_one_model_that_is_repaired_updated_and_removed() {
    let [first, second] = split(MODEL);
    let shards = ["Q8_0/m-Q8_0-00001-of-00002.gguf", "Q8_0/m-Q8_0-00002-of-00002.gguf"];
    let files = [
        (shards[0], first),
        (shards[1], second.clone()),
        ("m-Q4_K_M.gguf", TinyGguf::new("llama").bytes()),
        ("mmproj-F16.gguf", TinyGguf::new("clip").bytes()),
    ];
    let (hub, dir) = (MockRepository::serve(files).await, tempfile::tempdir().unwrap());
    let store = ModelStore::new(dir.path(), 0);
    let installed = hub.pull(&store, "https://huggingface.co/Owner/Repo:q8_0").await.unwrap();
    assert_eq!(hub.take_downloads(), [shards[0], shards[1], "mmproj-F16.gguf"]);
    let listed = &store.list(&ModelCatalogue::default()).unwrap()[0];
    assert_eq!(
        (listed.source.as_str(), listed.licence.as_deref()),
        (&*format!("Owner/Repo@{REVISION}/{}", shards[0]), Some("mit"))
    );
    assert!(installed.path.with_file_name("mmproj-weights-00001-of-00002.gguf").is_file());

    let node = live::start(dir.path()).await;
    let client = Client::new(node.address(), dir.path());
    let generate = async |model: &str| {
        client
            .post(
                "/inference/generate",
                &json!({ "model": model, "prompt": "Once", "max_tokens": 8, "temperature": 0 }),
            )
            .await
    };
    let (status, answer) = generate("hf.co/owner/repo").await;
    assert_eq!(status, 200, "{answer}");
    assert_eq!(answer["text"], generate("bizra-demo").await.1["text"], "both shards are read");

    let projector = installed.path.with_file_name("mmproj-weights-00001-of-00002.gguf");
    let (intact, digest) = (
        fs::read(&projector).unwrap(),
        store.find_intact_model_record(|_, _| true).unwrap().weights_digest(),
    );
    fs::write(&projector, vec![0; intact.len()]).unwrap();
    assert!(
        store.verify_installed_model_unchanged(&installed.path, &digest).is_err(),
        "the projector is checked on every load"
    );
    fs::write(&projector, intact).unwrap();
    let verified = store.verify(Some(&name("hf.co/owner/repo:q8_0")), &Default::default(), &|_| {});
    assert_eq!(verified.unwrap().len(), 1);

    // Keep the size and modification time, as with disk corruption.
    let blob = store.blob_path(&sha256(&second));
    let (mut changed, time) = (second.clone(), fs::metadata(&blob).unwrap().modified().unwrap());
    changed[second.len() / 2] ^= 1;
    fs::write(&blob, &changed).unwrap();
    fs::File::options().write(true).open(&blob).unwrap().set_modified(time).unwrap();
    assert_eq!(client.post("/models/verify", &json!({})).await.1["ok"], false);
    let (status, error) = generate("hf.co/Owner/Repo:Q8_0").await;
    assert!(
        status == 503 && error.to_string().contains("bizra models pull hf.co/Owner/Repo:q8_0"),
        "{error}"
    );
    assert_eq!(client.at_root().get("/readyz").await.0, 503);
    hub.pull(&store, "hf.co/Owner/Repo:Q8_0").await.unwrap();
    assert_eq!(hub.take_downloads(), [shards[1]]);
    assert_eq!(generate("hf.co/Owner/Repo:Q8_0").await.0, 200);
    node.shutdown().await;

    hub.put(shards[1], changed);
    hub.pull(&store, "hf.co/Owner/Repo:Q8_0").await.unwrap();
    assert_eq!(
        (hub.take_downloads().len(), blob_count(dir.path())),
        (1, 3),
        "an update replaces what changed"
    );
    store.remove(&name("hf.co/owner/repo:q8_0"), &ModelCatalogue::default(), true).unwrap();
    assert_eq!(
        (
            blob_count(dir.path()),
            fs::read_dir(dir.path().join("models/snapshots")).unwrap().count()
        ),
        (0, 0)
    );
}

#[tokio::test]
async fn another_quantization_does_not_take_the_name_of_the_repository() {
    let files = [("m-Q8_0.gguf", MODEL.to_vec()), ("m-F32.gguf", TinyGguf::new("llama").bytes())];
    let (hub, dir) = (MockRepository::serve(files).await, tempfile::tempdir().unwrap());
    let store = ModelStore::new(dir.path(), 0);
    for tag in ["Q8_0", "F32", "Q8_0"] {
        hub.pull(&store, &format!("hf.co/Owner/Repo:{tag}")).await.unwrap();
    }
    let mut named = store.list_installed_models().unwrap();
    named.retain(|it| it.aliases.iter().any(|alias| alias == "hf.co/Owner/Repo"));
    assert!(matches!(&named[..], [first] if first.name.ends_with("Q8_0")), "{named:?}");
}

#[tokio::test]
async fn a_pull_that_cannot_succeed_says_what_to_do_and_downloads_no_weights() {
    let (hub, dir) = (
        MockRepository::serve([("m-Q4_K_M.gguf", MODEL.to_vec())]).await,
        tempfile::tempdir().unwrap(),
    );
    let store = ModelStore::new(dir.path(), 0);
    let full = store.clone().with_free_disk_space_fn(|_| Some(1000));
    let mut small = live::config(dir.path());
    small.inference.edge.memory_bytes = 1000;
    for (store, name, advice) in [
        (&store, "hf.co/Owner/Gated", "accept the license if asked, and set HF_TOKEN"),
        (&store, "hf.co/Owner/Repo:Q2_K", "available: Q4_K_M"),
        (&full, "hf.co/Owner/Repo", "bizra models rm"),
        (&ModelStore::from_config(&small), "hf.co/Owner/Repo", "add :Q4_K_M"),
    ] {
        let error = hub.pull(store, name).await.unwrap_err().to_string();
        assert!(error.contains(advice), "{error}");
    }
    assert!(hub.take_downloads().is_empty());
    let other = MockRepository::serve(tiny_bert::files(false)).await;
    other.put("config.json", br#"{"model_type": "gemma3"}"#.to_vec());
    assert!(
        other
            .pull(&store, "hf.co/Owner/Repo")
            .await
            .unwrap_err()
            .to_string()
            .contains("Pull a GGUF version")
    );
    assert!(!other.take_downloads().contains(&"model.safetensors".to_owned()));
    assert_eq!(fs::read_dir(dir.path().join("models/partial")).unwrap().count(), 0);
}

#[tokio::test]
async fn safetensors_are_verified_converted_once_and_named_by_both_digests() {
    let files = tiny_bert::files(false);
    let (hub, dir) = (MockRepository::serve(files.clone()).await, tempfile::tempdir().unwrap());
    let store = ModelStore::new(dir.path(), 0);
    for (file, error) in
        [("tokenizer.json", "does not match the digest"), ("model.safetensors", "was discarded")]
    {
        *hub.tampered.lock().unwrap() = vec![file.to_owned()];
        assert!(
            hub.pull(&store, "hf.co/Owner/Repo").await.unwrap_err().to_string().contains(error),
            "{file}"
        );
    }
    hub.tampered.lock().unwrap().clear();
    let installed = hub.pull(&store, "hf.co/Owner/Repo").await.unwrap();
    let listed = &store.list(&ModelCatalogue::default()).unwrap()[0];
    assert_eq!(listed.converted_from, [sha256(&files["model.safetensors"])]);
    assert_eq!(listed.sha256, Some(sha256(&fs::read(&installed.path).unwrap())));
    assert_eq!(
        (blob_count(dir.path()), fs::read_dir(dir.path().join("models/partial")).unwrap().count()),
        (1, 0)
    );
    hub.take_downloads();
    assert_eq!(hub.pull(&store, "hf.co/Owner/Repo").await.unwrap(), installed);
    assert!(!hub.take_downloads().contains(&"model.safetensors".to_owned()));
    assert_eq!(hub.pull(&store, "hf.co/Owner/Repo:Q8_0").await.unwrap().quantization, "Q8_0");
}

#[tokio::test]
async fn models_of_other_programs_are_offered_and_linked() {
    let dir = tempfile::tempdir().unwrap();
    let put = |path: String, bytes: &[u8]| {
        let path = dir.path().join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, bytes).unwrap();
        fs::metadata(path).unwrap().ino()
    };
    let (lm_studio_model, hub_model) =
        (TinyGguf::new("qwen2").bytes(), TinyGguf::new("qwen3").bytes());
    let manifest = json!({ "layers": [{ "mediaType": "application/vnd.ollama.image.model", "digest": format!("sha256:{}", sha256(MODEL)) }] });
    put(
        "ollama/manifests/registry.ollama.ai/library/story/1b".into(),
        manifest.to_string().as_bytes(),
    );
    let expected = [
        ("story:1b", put(format!("ollama/blobs/sha256-{}", sha256(MODEL)), MODEL)),
        ("tiny-f32", put("studio/someone/Tiny-GGUF/Tiny-F32.gguf".into(), &lm_studio_model)),
        (
            "hf.co/Owner/Repo",
            put(format!("hub/models--Owner--Repo/blobs/{}", sha256(&hub_model)), &hub_model),
        ),
    ];
    let root = |name: &str| vec![dir.path().join(name)];
    let store = ModelStore::new(dir.path(), 0).with_external_caches(ExternalModelCaches {
        ollama: root("ollama"),
        lm_studio: root("studio"),
        hub: root("hub"),
    });
    let offered = store.list(&ModelCatalogue::default()).unwrap();
    assert_eq!(
        offered.iter().map(|it| (it.name.as_str(), it.state)).collect::<Vec<_>>(),
        [("story:1b", ModelInstallState::Cached), ("tiny-f32", ModelInstallState::Cached)]
    );
    let hub = MockRepository::serve([("m-F32.gguf", hub_model)]).await;
    for (text, inode) in expected {
        assert_eq!(
            fs::metadata(hub.pull(&store, text).await.unwrap().path).unwrap().ino(),
            inode,
            "{text}"
        );
        assert_eq!(
            store.remove(&name(text), &ModelCatalogue::default(), false).unwrap().bytes_freed,
            0
        );
    }
    assert!(hub.take_downloads().is_empty());
    assert_eq!(
        store.list(&ModelCatalogue::default()).unwrap(),
        offered,
        "the other programs' files must remain"
    );
}

/// Serves a release whose `llama-server` is this shell script.
pub(crate) async fn serve_release(script: &str) -> MockRepository {
    let mut archive =
        tar::Builder::new(flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast()));
    let (mut header, script) = (tar::Header::new_gnu(), format!("#!/bin/sh\n{script}\n"));
    header.set_size(script.len() as u64);
    header.set_mode(0o755);
    archive.append_data(&mut header, "llama-b7/llama-server", script.as_bytes()).unwrap();
    let archive = archive.into_inner().unwrap().finish().unwrap();
    let server = MockRepository::serve([("archive", archive.clone())]).await;
    let asset = |variant| {
        json!({
            "name": format!("llama-b7-bin-{variant}.tar.gz"), "size": archive.len(),
            "digest": format!("sha256:{}", sha256(&archive)), "browser_download_url": format!("{}/files/archive", server.url),
        })
    };
    let assets = [
        "ubuntu-x64",
        "ubuntu-arm64",
        "ubuntu-vulkan-x64",
        "ubuntu-vulkan-arm64",
        "macos-arm64",
        "macos-x64",
    ]
    .map(asset);
    server.put(
        "releases",
        json!([{ "tag_name": "b8", "assets": [] }, { "tag_name": "b7", "assets": assets }])
            .to_string()
            .into_bytes(),
    );
    server
}

#[tokio::test(flavor = "multi_thread")]
async fn an_engine_is_installed_only_if_its_digest_matches_and_it_starts() {
    let dir = tempfile::tempdir().unwrap();
    let install = async |server: &MockRepository, build| {
        let mut config = live::config(dir.path());
        config.inference.models.engine_releases = format!("{}/files/releases", server.url);
        engine::install_llama_cpp(&config, Some(build), Arc::new(|_| {}))
            .await
            .map_err(|error| error.to_string())
    };
    let good = serve_release("echo 'version: 7 (abc)' >&2").await;
    let first = install(&good, LlamaCppBuild::Cpu).await.unwrap();
    assert_eq!(first.version.as_deref(), Ok("7 (abc)"));
    let in_use = installed_executable(dir.path()).unwrap();
    if cfg!(target_os = "linux") {
        assert!(install(&good, LlamaCppBuild::Vulkan).await.unwrap_err().contains("no GPU found"));
    }
    let broken_release = serve_release("echo 'GLIBC_2.99 not found' >&2; exit 1").await;
    assert!(install(&broken_release, LlamaCppBuild::Cpu).await.unwrap_err().contains("GLIBC_2.99"));
    good.tampered.lock().unwrap().push("archive".to_owned());
    assert!(install(&good, LlamaCppBuild::Cpu).await.unwrap_err().contains("was discarded"));
    assert_eq!(installed_executable(dir.path()), Some(in_use.clone()));
    let gpu = serve_release(
        "echo 'version: 8'; echo 'Available devices:'; echo '  CUDA0: A (2048 MiB, 1 MiB free)'",
    )
    .await;
    assert_eq!(install(&gpu, LlamaCppBuild::Cpu).await.unwrap().gpus[0].memory, Some(2 << 30));
    assert!(!in_use.exists() && installed_executable(dir.path()).is_some());
}
