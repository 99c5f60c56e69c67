//! Discovers local models and reads their GGUF headers without loading the weights.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::model_store::{GgufShardName, hub};
use bizra_engine::demo::DEMO;
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::model::ModelSource;
use bizra_engine::peek::{ModelHeaderInfo, inspect_in_memory_gguf, model_name_from_path};
use bizra_engine::program::inspect_model_headers;

use crate::edge::llama_server::LlamaServerSettings;
use crate::models::{engine, installed_models};

/// Maximum number of GGUF files scanned in the models directory, in name order.
const FILES_MAX: usize = 256;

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
    pub stamp: Option<FileSetFingerprint>,
    /// Metadata from the GGUF header, or the reason why the model cannot be loaded.
    pub header: Result<ModelHeaderInfo, String>,
    /// Vision projector ([`VisionProjectorFile`]) that encodes images for the model.
    pub projector: Option<VisionProjectorFile>,
    /// Kind of engine process that serves this entry: the model's main process, or a specialized one, such as for log
    /// probabilities.
    pub role: EngineProcessPurpose,
    /// llama.cpp settings, if llama.cpp runs this model.
    pub server: Option<Arc<LlamaServerSettings>>,
}

impl ScannedModel {
    /// Whether the model is loadable and supports requests of kind `kind`.
    #[must_use]
    pub fn supports(&self, kind: InferenceRequestKind) -> bool {
        self.header.as_ref().is_ok_and(|peek| peek.supported_request_kinds().contains(&kind))
    }
}

/// Purpose of an inference engine process. A model has a main process, and can have specialized ones for requests that
/// the main one would answer incorrectly or more slowly.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

/// Scanner for the model files on this machine, with a cache of their parsed headers.
#[derive(Debug)]
pub struct ModelScanner {
    /// Explicitly configured models, the default first.
    named: Vec<ModelSource>,
    data_dir: Option<PathBuf>,
    /// Directory of the embedding model that the `embedding.model` setting names.
    encoder: Option<PathBuf>,
    /// Header cache, keyed by file fingerprint and by whether llama.cpp was available.
    header_cache: Mutex<BTreeMap<(FileSetFingerprint, bool), Result<ModelHeaderInfo, String>>>,
    /// Cache of the GGUF headers of models compiled into the binary, by name. Avoids parsing them again on every scan,
    /// which is slow.
    embedded: Mutex<BTreeMap<&'static str, Result<ModelHeaderInfo, String>>>,
}

impl ModelScanner {
    /// Creates a scanner for `configured_models` (or the demo model, if there are none), the model store in `data_dir`,
    /// and the `*.gguf` files in `data_dir/models`, which need not exist.
    #[must_use]
    pub fn new(configured_models: Vec<ModelSource>, data_dir: Option<PathBuf>) -> Self {
        let named = if configured_models.is_empty() { vec![DEMO] } else { configured_models };
        let (read, embedded) = Default::default();
        Self { named, data_dir, encoder: None, header_cache: read, embedded }
    }

    /// Adds the embedding model in the directory `dir`.
    #[must_use]
    pub fn with_embedding_model_dir(self, dir: Option<PathBuf>) -> Self {
        Self { encoder: dir, ..self }
    }

    /// Evicts failed header reads from the cache, since the failure may have been transient.
    pub fn evict_failed_header_reads(&self) {
        self.header_cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|_, peek| peek.is_ok());
    }

    /// Returns a fingerprint of the model and engine directories, which changes when a file is added or removed.
    pub fn directories_fingerprint(&self) -> Option<FileSetFingerprint> {
        let data_dir = self.data_dir.as_ref()?;
        Some(FileSetFingerprint::from_metadata(
            &["models", engine::DIR_NAME]
                .iter()
                .flat_map(|it| fs::metadata(data_dir.join(it)))
                .collect::<Vec<_>>(),
        ))
    }

    /// Lists all models on this machine, reading only GGUF headers that are not cached. Blocking. Each model that
    /// llama.cpp can run gets the launch settings `llama_settings`.
    ///
    /// The first entry is the default model: the first configured one, else the newest chat model (preferring one with
    /// a chat template), else a damaged installed model (so that the user is told to repair it), else the demo.
    #[must_use]
    pub fn scan(&self, llama_settings: Option<&Arc<LlamaServerSettings>>) -> Vec<ScannedModel> {
        // An unreadable store is reported by the operations that modify it.
        let store = self
            .data_dir
            .as_deref()
            .and_then(|data_dir| installed_models(data_dir).ok())
            .unwrap_or_default();
        let stored = store.iter().map(|model| {
            let file = model.file_name.as_ref().map(|name| model_name_from_path(Path::new(name)));
            let names = [model.name.clone()].into_iter().chain(file).chain(model.aliases.clone());
            (ModelSource::Path(model.path.clone()), names.collect())
        });
        let files = self.data_dir.as_deref().map(data_dir_model_files).unwrap_or_default();
        let unnamed = |path| (ModelSource::Path(path), Vec::new());
        let named = self.named.iter().map(|source| (source.clone(), Vec::new()));
        let sources: Vec<_> = named
            .chain(self.encoder.clone().map(unnamed))
            .chain(stored)
            .chain(files.into_iter().map(unnamed))
            .collect();
        self.refresh_header_cache(
            sources.iter().map(|(source, _)| source),
            llama_settings.is_some(),
        );
        let damage = |source: &ModelSource| {
            store
                .iter()
                .find(|it| matches!(source, ModelSource::Path(path) if *path == it.path))?
                .damage
                .clone()
        };
        let mut all: Vec<ScannedModel> = Vec::new();
        for (source, names) in sources {
            let damage = damage(&source);
            let seen = self.inspect_model(source, llama_settings);
            let is_same = |other: &ScannedModel| {
                other.source == seen.source || (seen.stamp.is_some() && other.stamp == seen.stamp)
            };
            let at = all.iter().position(is_same).unwrap_or(all.len());
            if at == all.len() {
                all.push(seen);
            }
            all[at].aliases.extend(names);
            if let Some(damage) = damage {
                all[at].header = Err(damage);
            }
        }
        if let [ModelSource::Embedded { .. }] = *self.named {
            let files = || all.iter().enumerate().skip(1);
            let latest = files()
                .filter(|(_, seen)| seen.supports(InferenceRequestKind::Chat))
                .max_by_key(|(_, seen)| {
                    (
                        seen.header.as_ref().is_ok_and(|it| it.has_template),
                        seen.stamp.map(|stamp| stamp.modified()),
                    )
                });
            let default = latest
                .or_else(|| files().find(|(_, seen)| damage(&seen.source).is_some()))
                .map_or(0, |(at, _)| at);
            all[..=default].rotate_right(1);
        }
        let mut taken = BTreeSet::new();
        for seen in &mut all {
            // Names from the model store come first.
            let own = candidate_model_names(seen);
            seen.aliases.extend(own);
            let first = seen.aliases.first().cloned().unwrap_or_default();
            let numbered = (2_usize..).map(|number| format!("{first}-{number}"));
            let free =
                seen.aliases.iter().cloned().chain(numbered).find(|name| !taken.contains(name));
            seen.name = free.unwrap_or_default();
            // The path is only an alias, because the name is visible to API key holders and peers.
            if let ModelSource::Path(path) = &seen.source {
                seen.aliases.push(path.display().to_string());
            }
            taken.insert(seen.name.clone());
        }
        let present =
            |stamp: &FileSetFingerprint| all.iter().any(|seen| seen.stamp == Some(*stamp));
        let mut read = self.header_cache.lock().unwrap_or_else(PoisonError::into_inner);
        read.retain(|(stamp, _), _| present(stamp));
        all
    }

    fn inspect_model(
        &self,
        source: ModelSource,
        llama_settings: Option<&Arc<LlamaServerSettings>>,
    ) -> ScannedModel {
        let (stamp, mut peek) = match &source {
            ModelSource::Embedded { name, bytes, .. } => {
                let mut known = self.embedded.lock().unwrap_or_else(PoisonError::into_inner);
                let peek = known.entry(name).or_insert_with(|| {
                    inspect_in_memory_gguf(bytes, name)
                        .map_err(|problem| model_error_message(&source, &problem))
                });
                (None, peek.clone())
            }
            ModelSource::Path(path) => match FileSetFingerprint::for_model(path) {
                Err(problem) => (None, Err(model_error_message(&source, &problem))),
                Ok(stamp) => {
                    let read = self.header_cache.lock().unwrap_or_else(PoisonError::into_inner);
                    let changed = || {
                        Err(model_error_message(&source, &"file changed while it was being read"))
                    };
                    (
                        Some(stamp),
                        read.get(&(stamp, llama_settings.is_some()))
                            .cloned()
                            .unwrap_or_else(changed),
                    )
                }
            },
        };
        // llama.cpp scores BERT cross-encoders incorrectly, and cannot load Hugging Face directories.
        let is_own_encoder = peek
            .as_ref()
            .is_ok_and(|it| it.form.is_embedding_or_rerank() && it.needs_server.is_none());
        let llama_settings = llama_settings.filter(|_| stamp.is_some() && !is_own_encoder).cloned();
        if let (None, Ok(ModelHeaderInfo { name, needs_server: Some(reason), .. })) =
            (&llama_settings, &peek)
        {
            peek = Err(format!(
                "model {name} needs llama.cpp: run bizra engine install. The built-in engine cannot run it: {reason}"
            ));
        }
        let projector = match &source {
            ModelSource::Path(path) if llama_settings.is_some() => {
                VisionProjectorFile::find_for_model(path)
            }
            _ => None,
        };
        let (name, aliases) = (String::new(), Vec::new());
        ScannedModel {
            name,
            aliases,
            source,
            stamp,
            header: peek,
            projector,
            role: EngineProcessPurpose::Main,
            server: llama_settings,
        }
    }

    /// Reads and caches the headers of files that are new or have changed.
    fn refresh_header_cache<'s>(
        &self,
        sources: impl Iterator<Item = &'s ModelSource>,
        has_llama_server: bool,
    ) {
        let known = || self.header_cache.lock().unwrap_or_else(PoisonError::into_inner);
        let unread = sources.filter_map(|source| {
            let ModelSource::Path(path) = source else { return None };
            Some(((FileSetFingerprint::for_model(path).ok()?, has_llama_server), path.clone()))
        });
        let unread: BTreeMap<_, PathBuf> =
            unread.filter(|(stamp, _)| !known().contains_key(stamp)).collect();
        let (stamps, paths): (Vec<_>, Vec<_>) = unread.into_iter().unzip();
        let seen = inspect_model_headers(&paths, has_llama_server).into_iter().zip(paths);
        let seen = seen.map(|(seen, path)| {
            seen.map_err(|reason| model_error_message(&ModelSource::Path(path), &reason))
        });
        known().extend(stamps.into_iter().zip(seen));
    }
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
    pub(crate) fn find_for_model(model: &Path) -> Option<Self> {
        let folder = std::path::absolute(model).ok()?.parent()?.to_owned();
        let exact = folder.join(format!("mmproj-{}", model.file_name()?.to_str()?));
        let path = match &Self::list_in(&folder)[..] {
            _ if exact.is_file() => exact,
            [projector]
                if model_files_in(&folder).len() == 1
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
    pub(crate) fn list_in(folder: &Path) -> Vec<PathBuf> {
        gguf_files(folder).into_iter().filter(|path| is_projector(path)).collect()
    }
}

pub(crate) fn is_projector(path: &Path) -> bool {
    path.file_name().is_some_and(|name| hub::is_vision_projector_file(&name.to_string_lossy()))
}

/// Returns the names of a model in order of preference: the name in its header, then its file stem.
fn candidate_model_names(model: &ScannedModel) -> Vec<String> {
    let own = model.header.as_ref().map(|peek| peek.name.clone()).ok();
    match &model.source {
        ModelSource::Embedded { name, .. } => vec![(*name).to_owned()],
        ModelSource::Path(path) => own.into_iter().chain([model_name_from_path(path)]).collect(),
    }
}

/// Lists the model files in `<data_dir>/models`, sorted by name.
fn data_dir_model_files(data_dir: &Path) -> Vec<PathBuf> {
    let mut files = model_files_in(&data_dir.join("models"));
    files.truncate(FILES_MAX);
    files
}

/// Lists one file per model in a directory, skipping projectors and all shards but the first.
fn model_files_in(folder: &Path) -> Vec<PathBuf> {
    let is_later_shard =
        |path: &Path| path.to_str().and_then(GgufShardName::parse).is_some_and(|it| it.number > 1);
    gguf_files(folder)
        .into_iter()
        .filter(|path| !is_projector(path) && !is_later_shard(path))
        .collect()
}

fn gguf_files(folder: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let is_gguf = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "gguf");
    let mut files: Vec<_> = entries.map(|entry| entry.path()).filter(is_gguf).collect();
    files.sort();
    files
}

fn model_error_message(source: &ModelSource, problem: &dyn Display) -> String {
    format!("model {}: {problem}", source.display_name())
}
