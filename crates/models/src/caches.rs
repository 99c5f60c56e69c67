//! Read-only access to the local model caches of Ollama, LM Studio and Hugging Face (`huggingface_hub`).

use std::path::{Path, PathBuf};
use std::{env, fs};

use bizra_backends::edge::scanner::{VisionProjectorFile, is_projector};
use bizra_domain::model_store::{GgufShardName, ModelName, Sha256};
use bizra_engine::files::model_files;
use serde_json::Value;

/// Maximum directory entries scanned in one application's model cache.
const FILES_MAX: usize = 4096;
/// Maximum directory depth scanned in a model cache.
const DEPTH_MAX: usize = 5;

/// Size limit of an Ollama manifest, in bytes.
const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// Root directories of other applications' model caches. They need not exist.
#[derive(Clone, Debug, Default)]
pub struct ExternalModelCaches {
    /// Ollama stores: directories that contain `manifests` and `blobs`.
    pub ollama: Vec<PathBuf>,
    /// LM Studio model directories, which contain `PUBLISHER/REPO/*.gguf`.
    pub lm_studio: Vec<PathBuf>,
    /// Hugging Face Hub caches, which contain `models--OWNER--REPO`.
    pub hub: Vec<PathBuf>,
}

/// GGUF model found in another application's cache.
#[derive(Clone, Debug)]
pub struct ExternallyCachedModel {
    /// Ollama's model name, or a name derived from the file name.
    pub name: ModelName,
    /// Human-readable name of the cache in which the model was found, such as `the Hugging Face cache`.
    pub cache_name: &'static str,
    /// Path of the GGUF file, or of its first shard.
    pub path: PathBuf,
    /// Path of the vision projector, if any.
    pub projector: Option<PathBuf>,
    /// Total size of all files, in bytes.
    pub bytes: u64,
}

impl ExternalModelCaches {
    /// Returns the current user's default cache directories, honoring `OLLAMA_MODELS`, `HF_HUB_CACHE`, `HF_HOME` and
    /// `XDG_CACHE_HOME`.
    #[must_use]
    pub fn for_current_user() -> Self {
        let env_path =
            |name: &str| env::var_os(name).filter(|it| !it.is_empty()).map(PathBuf::from);
        let home_path = |path: &str| Some(env_path("HOME")?.join(path));
        let cache = env_path("XDG_CACHE_HOME").or_else(|| home_path(".cache"));
        let hub_home = env_path("HF_HOME").or_else(|| Some(cache?.join("huggingface")));
        // Ollama's Linux installer runs it as a dedicated user.
        let ollama = home_path(".ollama/models")
            .into_iter()
            .chain(["/usr/share/ollama/.ollama/models".into()]);
        Self {
            ollama: env_path("OLLAMA_MODELS").map_or_else(|| ollama.collect(), |it| vec![it]),
            lm_studio: [".lmstudio/models", ".cache/lm-studio/models"]
                .into_iter()
                .filter_map(home_path)
                .collect(),
            hub: env_path("HF_HUB_CACHE")
                .or_else(|| Some(hub_home?.join("hub")))
                .into_iter()
                .collect(),
        }
    }

    /// Lists the cached models whose files are all present. Blocks on directory I/O.
    #[must_use]
    pub fn models(&self) -> Vec<ExternallyCachedModel> {
        let mut models = Vec::new();
        for root in &self.ollama {
            models.extend(
                walk_files(&root.join("manifests"))
                    .iter()
                    .filter_map(|it| model_from_ollama_manifest(root, it)),
            );
        }
        for (roots, cache_name) in
            [(&self.lm_studio, "LM Studio's folder"), (&self.hub, "the Hugging Face cache")]
        {
            models.extend(
                roots
                    .iter()
                    .flat_map(|root| walk_files(root))
                    .filter_map(|path| model_from_file(path, cache_name)),
            );
        }
        models
    }

    /// Returns the files in other applications' caches that are named after this SHA-256. Their contents are not
    /// verified.
    pub(crate) fn find_by_sha256(&self, sha256: &Sha256) -> Vec<PathBuf> {
        let ollama = self.ollama.iter().map(|root| root.join(format!("blobs/sha256-{sha256}")));
        let repositories =
            self.hub.iter().filter_map(|root| fs::read_dir(root).ok()).flatten().flatten();
        let hub = repositories.take(FILES_MAX).map(|it| it.path().join(format!("blobs/{sha256}")));
        ollama.chain(hub).filter(|path| path.is_file()).collect()
    }
}

fn cached_model(
    name: ModelName,
    cache_name: &'static str,
    path: PathBuf,
    projector: Option<PathBuf>,
) -> Option<ExternallyCachedModel> {
    let sizes = model_files(&path)
        .into_iter()
        .chain(projector.clone())
        .map(|it| Some(fs::metadata(it).ok()?.len()));
    Some(ExternallyCachedModel {
        bytes: sizes.sum::<Option<u64>>()?,
        name,
        cache_name,
        path,
        projector,
    })
}

fn model_from_file(path: PathBuf, cache_name: &'static str) -> Option<ExternallyCachedModel> {
    let name = path.file_name()?.to_str().filter(|it| it.ends_with(".gguf"))?;
    if is_projector(&path) || GgufShardName::parse(name).is_some_and(|shard| shard.number > 1) {
        return None;
    }
    // A directory holds one repository, so any projector in it belongs to this model.
    let projector = VisionProjectorFile::list_in(path.parent()?).into_iter().next();
    cached_model(ModelName::from_file_name(name).ok()?, cache_name, path, projector)
}

/// Reads the Ollama model described by the manifest at `manifests/HOST/OWNER/NAME/TAG`.
fn model_from_ollama_manifest(root: &Path, path: &Path) -> Option<ExternallyCachedModel> {
    fs::metadata(path).ok().filter(|it| it.len() <= MANIFEST_BYTES_MAX)?;
    let manifest: Value = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    let layer_path = |kind: &str| {
        let kind = format!("application/vnd.ollama.image.{kind}");
        let layer = manifest["layers"].as_array()?.iter().find(|it| it["mediaType"] == kind)?;
        let sha256 = Sha256::from_prefixed_hex(layer["digest"].as_str()?)?;
        Some(root.join(format!("blobs/sha256-{sha256}")))
    };
    let mut segments = path.iter().rev().map(|it| it.to_str());
    let (tag, name, owner) = (segments.next()??, segments.next()??, segments.next()??);
    let owner = match (segments.next()??, owner) {
        ("hf.co" | "huggingface.co", _) => format!("hf.co/{owner}/"),
        (_, "library") => String::new(),
        // Only Hugging Face names may contain slashes.
        _ => format!("{owner}-"),
    };
    cached_model(
        ModelName::parse(&format!("{owner}{name}:{tag}")).ok()?,
        "Ollama's store",
        layer_path("model")?,
        layer_path("projector"),
    )
}

/// Lists the files under `root` recursively, sorted.
fn walk_files(root: &Path) -> Vec<PathBuf> {
    let (mut files, mut pending_dirs, mut remaining) =
        (Vec::new(), vec![(root.to_owned(), 0)], FILES_MAX);
    while let Some((dir, depth)) = pending_dirs.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten().take(remaining) {
            remaining -= 1;
            // Hugging Face snapshots already link to the blobs, and datasets contain no models.
            let is_skipped = entry
                .file_name()
                .to_str()
                .is_some_and(|it| it == "blobs" || it.starts_with("datasets--"));
            match entry.path() {
                path if path.is_file() => files.push(path),
                path if depth < DEPTH_MAX && !is_skipped => pending_dirs.push((path, depth + 1)),
                _ => {}
            }
        }
    }
    files.sort();
    files
}
