//! Discovers local models and reads their GGUF headers without loading the weights.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use bizra_backends::edge::llama_server::{ENGINE_DIR_NAME, LlamaServerSettings};
use bizra_backends::edge::scanner::{
    EngineProcessPurpose, ScannedModel, VisionProjectorFile, model_files_in,
};
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_engine::demo::DEMO;
use bizra_engine::files::FileSetFingerprint;
use bizra_engine::inspect::{ModelHeaderInfo, inspect_in_memory_gguf, model_name_from_path};
use bizra_engine::model::ModelSource;
use bizra_engine::program::inspect_models_in_subprocess;

use crate::installed_models;

/// Maximum number of GGUF files scanned in the models directory, in name order.
const FILES_MAX: usize = 256;

/// Scanner for the model files on this machine, with a cache of their parsed headers.
#[derive(Debug)]
pub struct ModelScanner {
    /// Explicitly configured models, the default first.
    configured: Vec<ModelSource>,
    data_dir: Option<PathBuf>,
    /// Directory of the embedding model that the `embedding.model` setting names.
    embedding_model_dir: Option<PathBuf>,
    /// Header cache, keyed by file fingerprint and by whether llama.cpp was available.
    header_cache: Mutex<BTreeMap<(FileSetFingerprint, bool), Result<ModelHeaderInfo, String>>>,
    /// Cache of the GGUF headers of models compiled into the binary, by name. Avoids parsing them again on every scan,
    /// which is slow.
    embedded_header_cache: Mutex<BTreeMap<&'static str, Result<ModelHeaderInfo, String>>>,
}

impl ModelScanner {
    /// Creates a scanner for `configured_models` (or the demo model, if there are none), the model store in `data_dir`,
    /// and the `*.gguf` files in `data_dir/models`, which need not exist.
    #[must_use]
    pub fn new(configured_models: Vec<ModelSource>, data_dir: Option<PathBuf>) -> Self {
        let configured = if configured_models.is_empty() { vec![DEMO] } else { configured_models };
        let (header_cache, embedded_header_cache) = Default::default();
        Self {
            configured,
            data_dir,
            embedding_model_dir: None,
            header_cache,
            embedded_header_cache,
        }
    }

    /// Adds the embedding model in the directory `dir`.
    #[must_use]
    pub fn with_embedding_model_dir(self, dir: Option<PathBuf>) -> Self {
        Self { embedding_model_dir: dir, ..self }
    }

    /// Evicts failed header reads from the cache, since the failure may have been transient.
    pub fn evict_failed_header_reads(&self) {
        self.header_cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .retain(|_, header| header.is_ok());
    }

    /// Returns a fingerprint of the model and engine directories, which changes when a file is added or removed.
    pub fn directories_fingerprint(&self) -> Option<FileSetFingerprint> {
        let data_dir = self.data_dir.as_ref()?;
        Some(FileSetFingerprint::from_metadata(
            &["models", ENGINE_DIR_NAME]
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
        let installed = self
            .data_dir
            .as_deref()
            .and_then(|data_dir| installed_models(data_dir).ok())
            .unwrap_or_default();
        let installed_sources = installed.iter().map(|model| {
            let file = model.file_name.as_ref().map(|name| model_name_from_path(Path::new(name)));
            let names = [model.name.clone()].into_iter().chain(file).chain(model.aliases.clone());
            (ModelSource::Path(model.path.clone()), names.collect())
        });
        let files = self.data_dir.as_deref().map(data_dir_model_files).unwrap_or_default();
        let without_aliases = |path| (ModelSource::Path(path), Vec::new());
        let configured = self.configured.iter().map(|source| (source.clone(), Vec::new()));
        let sources: Vec<_> = configured
            .chain(self.embedding_model_dir.clone().map(without_aliases))
            .chain(installed_sources)
            .chain(files.into_iter().map(without_aliases))
            .collect();
        self.refresh_header_cache(
            sources.iter().map(|(source, _)| source),
            llama_settings.is_some(),
        );
        let find_damage = |source: &ModelSource| {
            installed
                .iter()
                .find(|it| matches!(source, ModelSource::Path(path) if *path == it.path))?
                .damage
                .clone()
        };
        let mut models: Vec<ScannedModel> = Vec::new();
        for (source, names) in sources {
            let damage = find_damage(&source);
            let model = self.inspect_model(source, llama_settings);
            let is_same = |other: &ScannedModel| {
                other.source == model.source
                    || (model.fingerprint.is_some() && other.fingerprint == model.fingerprint)
            };
            let index = models.iter().position(is_same).unwrap_or(models.len());
            if index == models.len() {
                models.push(model);
            }
            models[index].aliases.extend(names);
            if let Some(damage) = damage {
                models[index].header = Err(damage);
            }
        }
        if let [ModelSource::Embedded { .. }] = *self.configured {
            let file_models = || models.iter().enumerate().skip(1);
            let latest = file_models()
                .filter(|(_, model)| model.supports(InferenceRequestKind::Chat))
                .max_by_key(|(_, model)| {
                    (
                        model.header.as_ref().is_ok_and(|it| it.has_template),
                        model.fingerprint.map(|fingerprint| fingerprint.modified()),
                    )
                });
            let default = latest
                .or_else(|| file_models().find(|(_, model)| find_damage(&model.source).is_some()))
                .map_or(0, |(index, _)| index);
            models[..=default].rotate_right(1);
        }
        let mut used_names = BTreeSet::new();
        for model in &mut models {
            // Names from the model store come first.
            let candidate_names = candidate_model_names(model);
            model.aliases.extend(candidate_names);
            let base_name = model.aliases.first().cloned().unwrap_or_default();
            let numbered = (2_usize..).map(|number| format!("{base_name}-{number}"));
            let unused_name = model
                .aliases
                .iter()
                .cloned()
                .chain(numbered)
                .find(|name| !used_names.contains(name));
            model.name = unused_name.unwrap_or_default();
            // The path is only an alias, because the name is visible to API key holders and peers.
            if let ModelSource::Path(path) = &model.source {
                model.aliases.push(path.display().to_string());
            }
            used_names.insert(model.name.clone());
        }
        let is_present = |fingerprint: &FileSetFingerprint| {
            models.iter().any(|model| model.fingerprint == Some(*fingerprint))
        };
        let mut cache = self.header_cache.lock().unwrap_or_else(PoisonError::into_inner);
        cache.retain(|(fingerprint, _), _| is_present(fingerprint));
        models
    }

    fn inspect_model(
        &self,
        source: ModelSource,
        llama_settings: Option<&Arc<LlamaServerSettings>>,
    ) -> ScannedModel {
        let (fingerprint, mut header) = match &source {
            ModelSource::Embedded { name, bytes, .. } => {
                let mut cache =
                    self.embedded_header_cache.lock().unwrap_or_else(PoisonError::into_inner);
                let header = cache.entry(name).or_insert_with(|| {
                    inspect_in_memory_gguf(bytes, name)
                        .map_err(|error| model_error_message(&source, &error))
                });
                (None, header.clone())
            }
            ModelSource::Path(path) => match FileSetFingerprint::for_model(path) {
                Err(error) => (None, Err(model_error_message(&source, &error))),
                Ok(fingerprint) => {
                    let cache = self.header_cache.lock().unwrap_or_else(PoisonError::into_inner);
                    let file_changed_error = || {
                        Err(model_error_message(&source, &"file changed while it was being read"))
                    };
                    (
                        Some(fingerprint),
                        cache
                            .get(&(fingerprint, llama_settings.is_some()))
                            .cloned()
                            .unwrap_or_else(file_changed_error),
                    )
                }
            },
        };
        // llama.cpp scores BERT cross-encoders incorrectly, and cannot load Hugging Face directories.
        let is_built_in_encoder = header
            .as_ref()
            .is_ok_and(|it| it.kind.is_embedding_or_rerank() && it.needs_server.is_none());
        let llama_settings =
            llama_settings.filter(|_| fingerprint.is_some() && !is_built_in_encoder).cloned();
        if let (None, Ok(ModelHeaderInfo { name, needs_server: Some(reason), .. })) =
            (&llama_settings, &header)
        {
            header = Err(format!(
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
            fingerprint,
            header,
            projector,
            purpose: EngineProcessPurpose::Main,
            llama_settings,
            overrides: Arc::default(),
        }
    }

    /// Reads and caches the headers of files that are new or have changed.
    fn refresh_header_cache<'s>(
        &self,
        sources: impl Iterator<Item = &'s ModelSource>,
        has_llama_server: bool,
    ) {
        let lock_cache = || self.header_cache.lock().unwrap_or_else(PoisonError::into_inner);
        let uncached = sources.filter_map(|source| {
            let ModelSource::Path(path) = source else { return None };
            Some(((FileSetFingerprint::for_model(path).ok()?, has_llama_server), path.clone()))
        });
        let uncached: BTreeMap<_, PathBuf> =
            uncached.filter(|(key, _)| !lock_cache().contains_key(key)).collect();
        let (keys, paths): (Vec<_>, Vec<_>) = uncached.into_iter().unzip();
        let parsed = inspect_models_in_subprocess(&paths, has_llama_server).into_iter().zip(paths);
        let parsed = parsed.map(|(parsed, path)| {
            parsed.map_err(|reason| model_error_message(&ModelSource::Path(path), &reason))
        });
        lock_cache().extend(keys.into_iter().zip(parsed));
    }
}

/// Returns the names of a model in order of preference: the name in its header, then its file stem.
fn candidate_model_names(model: &ScannedModel) -> Vec<String> {
    let header_name = model.header.as_ref().map(|header| header.name.clone()).ok();
    match &model.source {
        ModelSource::Embedded { name, .. } => vec![(*name).to_owned()],
        ModelSource::Path(path) => {
            header_name.into_iter().chain([model_name_from_path(path)]).collect()
        }
    }
}

/// Lists the model files in `<data_dir>/models`, sorted by name.
fn data_dir_model_files(data_dir: &Path) -> Vec<PathBuf> {
    let mut files = model_files_in(&data_dir.join("models"));
    files.truncate(FILES_MAX);
    files
}

fn model_error_message(source: &ModelSource, error: &dyn Display) -> String {
    format!("model {}: {error}", source.display_name())
}
