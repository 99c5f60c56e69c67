//! A local model as `bizra_models::scanner` found it, and the files that belong to it.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::model_store::{GgufShardName, hub};
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::inspect::ModelHeaderInfo;
use bizra_engine::model::ModelSource;

use crate::edge::llama_server::LlamaServerSettings;

/// Model found on this machine, whether or not it can be loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScannedModel {
    /// Unique name under which the model is listed.
    pub name: String,
    /// All names by which the model can be requested. Other models may share them.
    pub aliases: Vec<String>,
    /// File path or embedded bytes of the model.
    pub source: ModelSource,
    /// Fingerprint of the model's files; `None` if the model is embedded in the binary or a file is missing.
    pub fingerprint: Option<FileSetFingerprint>,
    /// Metadata from the GGUF header, or the reason why the model cannot be loaded.
    pub header: Result<ModelHeaderInfo, String>,
    /// Vision projector ([`VisionProjectorFile`]) that encodes images for the model.
    pub projector: Option<VisionProjectorFile>,
    /// Kind of engine process that serves this entry: the model's main process, or a specialized one, such as for log
    /// probabilities.
    pub purpose: EngineProcessPurpose,
    /// llama.cpp settings, if llama.cpp runs this model.
    pub llama_settings: Option<Arc<LlamaServerSettings>>,
    /// The model's entry in `inference.edge.model_settings` when it was scanned, which the scanner leaves at the default.
    pub overrides: Arc<bizra_config::ModelSettings>,
}

impl ScannedModel {
    /// Whether the model is loadable and supports requests of this `kind`.
    #[must_use]
    pub fn supports(&self, kind: InferenceRequestKind) -> bool {
        self.header.as_ref().is_ok_and(|header| header.supported_request_kinds().contains(&kind))
    }
}

/// Purpose of an inference engine process. A model runs in its main process, or else in a specialized one if the main one
/// would answer a request incorrectly or more slowly. It is never loaded twice.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EngineProcessPurpose {
    /// Default engine process of a model, used for every request that does not need a specialized one.
    Main,
    /// A llama.cpp process with speculative decoding disabled, for requests that ask for log probabilities. With
    /// speculation, which is a per-process setting, llama.cpp reports probability 1 for drafted tokens.
    Logprobs,
    /// Built-in engine, used when it is faster than llama.cpp, and for prompt log probabilities, which llama.cpp does
    /// not return.
    BuiltIn,
}

/// Vision projector (`mmproj`) of a multimodal model, stored in a separate GGUF file next to the model.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct VisionProjectorFile {
    /// Path of the projector file.
    pub path: PathBuf,
    /// File size in bytes.
    pub bytes: u64,
}

impl VisionProjectorFile {
    /// Finds the projector of `model`: `mmproj-m.gguf` for `m.gguf`, or the only `*mmproj*.gguf` in a directory with no
    /// other model.
    pub fn find_for_model(model: &Path) -> Option<Self> {
        let dir = std::path::absolute(model).ok()?.parent()?.to_owned();
        let exact = dir.join(format!("mmproj-{}", model.file_name()?.to_str()?));
        let path = match &Self::list_in(&dir)[..] {
            _ if exact.is_file() => exact,
            [projector]
                if model_files_in(&dir).len() == 1
                    && model.extension().is_some_and(|it| it == "gguf") =>
            {
                projector.clone()
            }
            _ => return None,
        };
        let bytes = fs::metadata(&path).ok()?.len();
        Some(Self { path, bytes })
    }

    /// Lists the projector files in a directory, sorted by name.
    pub fn list_in(dir: &Path) -> Vec<PathBuf> {
        gguf_files(dir).into_iter().filter(|path| is_projector(path)).collect()
    }
}

/// Whether the name of a file marks it as a vision projector.
pub fn is_projector(path: &Path) -> bool {
    path.file_name().is_some_and(|name| hub::is_vision_projector_file(&name.to_string_lossy()))
}

/// Lists one file per model in a directory, skipping projectors and all shards but the first.
pub fn model_files_in(dir: &Path) -> Vec<PathBuf> {
    let is_later_shard =
        |path: &Path| path.to_str().and_then(GgufShardName::parse).is_some_and(|it| it.number > 1);
    gguf_files(dir)
        .into_iter()
        .filter(|path| !is_projector(path) && !is_later_shard(path))
        .collect()
}

fn gguf_files(dir: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let is_gguf = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "gguf");
    let mut files: Vec<_> = entries.map(|entry| entry.path()).filter(is_gguf).collect();
    files.sort();
    files
}
