//! Content-addressed model store on disk, safe for concurrent use by nodes and CLI commands.
//!
//! ```text
//! <data_dir>/models/
//!   index.json               maps names to digests; replaced atomically
//!   lock                     held while the index changes
//!   blobs/sha256/<hex>       model files, named by their SHA-256
//!   snapshots/<id>/          links to the blobs of a model with shards or a projector, named as engines expect
//!   partial/<hex>.part       partial download, locked by the downloading process
//!   partial/<id>.pull        name and files of an unfinished pull, locked while it runs
//! ```
//!
//! The store keeps no state in memory, so a restart loses nothing and changes are immediately visible to other
//! processes. Locks use `flock`, so they are released however their process exits.
//!
//! ```
//! let data_dir = tempfile::tempdir()?;
//! assert!(bizra_models::installed_models(data_dir.path())?.is_empty());
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

pub mod caches;
mod conversion;
pub mod download;
pub mod engine;
mod error;
pub mod hub;
mod import;
mod index;
pub mod inspect;
mod listing;

mod partial_file;
pub mod plan;
pub mod prices;
pub mod scanner;
pub mod tuning;
mod verify;

use std::fmt;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bizra_backends::edge::llama_server::LlamaServerSettings;
use bizra_config::{Config, EdgeConfig};
use bizra_domain::inference::memory::ModelMemoryBudget;
use bizra_domain::model_store::catalogue::{DOCUMENT_BYTES_MAX, ModelCatalogue};
use bizra_domain::model_store::hub::quantization_of;
use bizra_domain::model_store::index::ModelRecord;
use bizra_domain::model_store::listing::RemovedModel;
use bizra_domain::model_store::{
    DiskFull, GgufShardName, ModelName, PullProgress, Sha256, check_disk_space,
};
use bizra_os::machine::available_disk_bytes;
use bizra_os::private_file;
pub use error::ModelStoreError;
pub use partial_file::{StopFlag, StopOnDrop};

use crate::caches::ExternalModelCaches;

/// Name of the model store's subdirectory in the data directory.
const DIR_NAME: &str = "models";
/// Maximum attempts to take a shared lock on a model file.
const LOCK_ATTEMPTS: usize = 50;
/// Interval between attempts to lock a model file.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(2);
/// Chunk size for file I/O, in bytes. Free disk space and cancellation are checked between chunks.
const CHUNK_BYTES: usize = 1 << 20;

/// Model that is installed in the model store, the node's directory of model files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstalledModel {
    /// Name of the model in the store.
    pub name: String,
    /// Path of the GGUF file, or of its first shard. Take a [`lock_model_file`] before loading it.
    pub path: PathBuf,
    /// Original file name, if known.
    pub file_name: Option<String>,
    /// SHA-256 of the file at `path`, in hex.
    pub sha256: String,
    /// Total size of all files, in bytes.
    pub bytes: u64,
    /// Architecture from the GGUF header, such as `llama`.
    pub architecture: String,
    /// Quantization type, such as `Q4_K_M`.
    pub quantization: String,
    /// Parameter count.
    pub parameters: u64,
    /// Training context length, in tokens.
    pub context_length: u32,
    /// Hugging Face names (`hf.co/OWNER/REPO`, with or without a quantization tag) that resolve to this model.
    pub aliases: Vec<String>,
    /// Description of the corruption and the command that repairs it, if the model is damaged.
    pub damage: Option<String>,
}

type FreeBytesFn = dyn Fn(&Path) -> Option<u64> + Send + Sync;

/// Handle to the model store of a data directory. Cheap to clone.
#[derive(Clone)]
pub struct ModelStore {
    dir: PathBuf,
    /// Disk space that must remain free, in bytes.
    free_bytes_min: u64,
    free_bytes_fn: Arc<FreeBytesFn>,
    /// Engine and memory configuration; `None` means the built-in engine and no memory limit.
    edge: Option<Arc<EdgeConfig>>,
    caches: Arc<ExternalModelCaches>,
}

impl fmt::Debug for ModelStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ModelStore").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Lists the installed models, sorted by name. Takes no lock: it only reads the index and the size of each file.
///
/// # Errors
/// When the index cannot be read.
pub fn installed_models(data_dir: &Path) -> Result<Vec<InstalledModel>, ModelStoreError> {
    ModelStore::new(data_dir, 0).list_installed_models()
}

/// Shared lock that protects a model file from removal until it is dropped or the process exits.
#[derive(Debug)]
pub struct ModelFileLock {
    /// Open handle of the locked model file; closing it releases the lock.
    _file: File,
}

/// Marks the file at `path` as in use by this process, so that the model store lists it as loaded and removes it only
/// with `--force`. Works on any file; blocks for about 100 ms at most.
///
/// # Errors
/// If the file cannot be opened or locked.
pub fn lock_model_file(path: &Path) -> io::Result<ModelFileLock> {
    let file = File::open(path)?;
    // The store takes the exclusive lock briefly to test whether the file is in use. A longer lock belongs to another
    // application, so give up.
    for _ in 0..LOCK_ATTEMPTS {
        match file.try_lock_shared() {
            Ok(()) => return Ok(ModelFileLock { _file: file }),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_INTERVAL),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::ErrorKind::WouldBlock.into())
}

/// Whether any process has locked the file.
fn is_locked(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Reads the model catalogue at `path`, or the built-in one if `path` is `None`.
///
/// # Errors
/// If the file cannot be read or is not a valid catalogue.
pub fn load_catalogue(path: Option<&Path>) -> Result<ModelCatalogue, ModelStoreError> {
    let Some(path) = path else { return Ok(ModelCatalogue::built_in()?) };
    let io_error = |source| ModelStoreError::io(path, source);
    let mut text = String::new();
    let limit = DOCUMENT_BYTES_MAX as u64 + 1;
    File::open(path).map_err(io_error)?.take(limit).read_to_string(&mut text).map_err(io_error)?;
    Ok(ModelCatalogue::parse(&path.display().to_string(), &text)?)
}

impl ModelStore {
    /// Opens the model store in `data_dir`. Its writes leave at least `free_bytes_min` bytes of the disk free. Creates
    /// no directories yet.
    pub fn new(data_dir: &Path, free_bytes_min: u64) -> Self {
        let free_bytes_fn = Arc::new(available_disk_bytes);
        Self {
            dir: data_dir.join(DIR_NAME),
            free_bytes_min,
            free_bytes_fn,
            edge: None,
            caches: Arc::default(),
        }
    }

    /// Opens the model store of the node that `config` describes.
    pub fn from_config(config: &Config) -> Self {
        let store = Self::new(&config.node.data_dir, config.store.free_bytes_min);
        Self { edge: Some(Arc::new(config.inference.edge.clone())), ..store }
            .with_external_caches(ExternalModelCaches::for_current_user())
    }

    /// Adds the model caches of other applications, such as Ollama. The store then lists their models, and installs
    /// them by linking instead of downloading.
    #[must_use]
    pub fn with_external_caches(self, caches: ExternalModelCaches) -> Self {
        Self { caches: Arc::new(caches), ..self }
    }

    /// Returns the llama.cpp settings. Resolved on each call, since llama.cpp may be installed while a node runs.
    fn llama_server_settings(&self) -> Option<LlamaServerSettings> {
        LlamaServerSettings::from_config(self.edge.as_ref()?, self.dir.parent()?)
    }

    /// Returns the RAM and GPU memory available for models. Blocks while llama.cpp lists its devices.
    pub fn detect_model_memory_budget(&self) -> ModelMemoryBudget {
        let machine = bizra_os::machine::detect_resources();
        // Use total rather than free memory, since loaded models can be evicted.
        let default_ram_bytes =
            machine.memory.into_iter().chain(machine.memory_limit).map(|it| it.total / 4 * 3).min();
        let ram_bytes = self
            .edge
            .as_ref()
            .and_then(|edge| Some(edge.memory_bytes).filter(|it| *it > 0).or(default_ram_bytes));
        let gpu_bytes = self
            .llama_server_settings()
            .and_then(|settings| Some(settings.with_probed_devices()?.gpu_bytes));
        ModelMemoryBudget::new(ram_bytes.unwrap_or(u64::MAX), gpu_bytes.unwrap_or(0))
    }

    /// Replaces the function that reports free disk space, in bytes.
    #[must_use]
    pub fn with_free_disk_space_fn(
        mut self,
        free_bytes: impl Fn(&Path) -> Option<u64> + Send + Sync + 'static,
    ) -> Self {
        self.free_bytes_fn = Arc::new(free_bytes);
        self
    }

    /// Lists the installed models, including damaged ones, sorted by name.
    ///
    /// # Errors
    /// When the index cannot be read.
    pub fn list_installed_models(&self) -> Result<Vec<InstalledModel>, ModelStoreError> {
        let index = self.read_index()?;
        let to_installed_model = |record: &ModelRecord| {
            let mut model = self.installed_model_from_record(record);
            let mut earlier = index.records().iter().filter(|it| it.added_ms < record.added_ms);
            // The untagged repository name keeps resolving to the quantization that was installed first.
            if earlier.any(|it| it.repository() == record.repository()) {
                model.aliases.retain(|alias| alias.contains(':'));
            }
            model
        };
        Ok(index.records().iter().map(to_installed_model).collect())
    }

    /// Returns the record of the first undamaged model for which `is_wanted` is true.
    pub fn find_intact_model_record(
        &self,
        is_wanted: impl Fn(&InstalledModel, &ModelRecord) -> bool,
    ) -> Option<ModelRecord> {
        let index = self.read_index().ok()?;
        let is_match = |record: &&ModelRecord| {
            Some(self.installed_model_from_record(record))
                .is_some_and(|it| it.damage.is_none() && is_wanted(&it, record))
        };
        index.records().iter().find(is_match).cloned()
    }

    fn installed_model_from_record(&self, record: &ModelRecord) -> InstalledModel {
        let repository = record.repository().map(|it| format!("hf.co/{it}"));
        let tags = [
            record.file_name.as_deref().and_then(quantization_of),
            Some(record.quantization.clone()),
        ];
        let tagged = repository
            .iter()
            .flat_map(|name| tags.iter().flatten().map(move |tag| format!("{name}:{tag}")));
        let damage = record.damage.clone().or_else(|| {
            (!self.has_all_files(record))
                .then(|| "a file is missing or has the wrong size".to_owned())
        });
        InstalledModel {
            name: record.name.to_string(),
            path: self.model_path(record),
            file_name: record.file_name.clone(),
            sha256: record.sha256.to_hex(),
            bytes: record.total_bytes(),
            architecture: record.architecture.clone(),
            quantization: record.quantization.clone(),
            parameters: record.parameters,
            context_length: record.context,
            aliases: tagged.chain(repository.clone()).collect(),
            damage: damage.map(|reason| {
                format!(
                    "model {} is damaged: {reason}; repair it with: {}",
                    record.name,
                    repair_command(record)
                )
            }),
        }
    }

    fn has_all_files(&self, record: &ModelRecord) -> bool {
        record.blobs().all(|blob| {
            fs::metadata(self.blob_path(&blob.sha256))
                .is_ok_and(|file| file.is_file() && file.len() == blob.bytes)
        })
    }

    /// Returns the path from which an engine loads the model.
    fn model_path(&self, record: &ModelRecord) -> PathBuf {
        match shard_and_projector_file_names(record).first() {
            Some(first) => self.snapshots_dir().join(record.file_set_digest()).join(first),
            None => self.blob_path(&record.sha256),
        }
    }

    /// Removes a model name, its partial downloads, and its files unless another name refers to them. A model that is
    /// in use is removed only if `force`.
    ///
    /// # Errors
    /// If the model is in use, is being downloaded, or does not exist.
    pub fn remove(
        &self,
        name: &ModelName,
        catalogue: &ModelCatalogue,
        force: bool,
    ) -> Result<RemovedModel, ModelStoreError> {
        self.create_dirs()?;
        let _lock = self.lock_index()?;
        let mut index = self.read_index()?;
        let record = index.remove(name);
        if let Some(record) = &record
            && !force
            && is_locked(&self.blob_path(&record.sha256))
        {
            return Err(ModelStoreError::InUse(name.clone()));
        }
        let partials =
            self.unfinished_pulls().into_iter().filter(|it| it.name.eq_ignore_case(name));
        let partials: Vec<_> =
            partials.flat_map(|pending| self.unfinished_pull_file_paths(&pending)).collect();
        if partials.iter().any(|partial| is_locked(partial)) {
            return Err(ModelStoreError::DownloadInProgress(name.clone()));
        }
        let partials: Vec<_> = partials.into_iter().filter(|partial| partial.exists()).collect();
        if record.is_none() && partials.is_empty() {
            return Err(self.not_found_error(name.as_str(), catalogue));
        }
        let mut bytes_freed = 0;
        if record.is_some() {
            self.write_index(&index)?;
            bytes_freed += self.collect_garbage(&index)?;
        }
        for partial in partials {
            if partial.extension().is_some_and(|it| it == "part") {
                bytes_freed += fs::metadata(&partial).map_or(0, |file| file.len());
            }
            let _ = fs::remove_dir_all(partial.with_extension("d"));
            remove_if_exists(&partial)?;
            remove_if_exists(&partial.with_extension("etag"))?;
        }
        Ok(RemovedModel { bytes_freed })
    }

    /// Builds the model-not-found error for `name`, which suggests the installed and downloadable (catalogue) models.
    pub fn not_found_error(&self, name: &str, catalogue: &ModelCatalogue) -> ModelStoreError {
        let index = self.read_index().unwrap_or_default();
        let installed = index.records().iter().map(|record| record.name.to_string());
        let mut known: Vec<String> = installed
            .chain(catalogue.entries().iter().map(|entry| entry.name.to_string()))
            .collect();
        known.sort();
        known.dedup();
        ModelStoreError::NotFound { name: name.chars().take(64).collect(), known }
    }

    /// Returns the free disk space in bytes, if the OS reports it.
    pub fn free_bytes(&self) -> Option<u64> {
        // The directory does not exist until the first model is installed.
        let dir = self.dir.ancestors().find(|dir| dir.exists())?;
        (self.free_bytes_fn)(dir)
    }

    /// Checks that writing `needed_bytes` would still leave the configured minimum of disk space free.
    fn ensure_free_space(&self, needed_bytes: u64) -> Result<(), ModelStoreError> {
        Ok(check_disk_space(needed_bytes, self.free_bytes_min, self.free_bytes())?)
    }

    fn blobs_dir(&self) -> PathBuf {
        self.dir.join("blobs").join("sha256")
    }

    /// Returns the path at which the model store keeps the file with the given SHA-256.
    pub fn blob_path(&self, sha256: &Sha256) -> PathBuf {
        self.blobs_dir().join(sha256.to_hex())
    }

    fn snapshots_dir(&self) -> PathBuf {
        self.dir.join("snapshots")
    }

    fn partial_dir(&self) -> PathBuf {
        self.dir.join("partial")
    }

    fn partial_path(&self, sha256: &Sha256) -> PathBuf {
        self.partial_dir().join(format!("{}.part", sha256.to_hex()))
    }

    /// Creates the model store's directories.
    fn create_dirs(&self) -> Result<(), ModelStoreError> {
        for dir in [self.blobs_dir(), self.partial_dir()] {
            let result = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            result.map_err(|source| ModelStoreError::io(&dir, source))?;
        }
        Ok(())
    }
}

/// Returns the file names under which an engine loads a multi-file model's GGUF shards and vision projector, in that
/// order. The store creates symlinks with these names. Empty for a single-file model.
fn shard_and_projector_file_names(record: &ModelRecord) -> Vec<String> {
    let mut names: Vec<String> = match (record.shards.len(), record.projector) {
        (0, None) => return Vec::new(),
        (0, Some(_)) => vec!["weights.gguf".to_owned()],
        (extra_shards, _) => GgufShardName { stem: "weights", number: 1, count: extra_shards + 1 }
            .all_shard_names()
            .collect(),
    };
    names.extend(record.projector.map(|_| format!("mmproj-{}", names[0])));
    names
}

/// Returns the CLI command that repairs a damaged model.
fn repair_command(record: &ModelRecord) -> String {
    match record.is_imported() {
        true => format!("bizra models import FILE --name {}", record.name),
        false => format!("bizra models pull {}", record.name),
    }
}

/// Converts a write error, mapping `ENOSPC` to the store's disk-full error.
fn map_write_error(
    path: &Path,
    source: io::Error,
    free_bytes: Option<u64>,
    free_bytes_min: u64,
) -> ModelStoreError {
    if source.kind() == io::ErrorKind::StorageFull {
        let free_bytes = free_bytes.unwrap_or(0);
        return DiskFull { needed_bytes: CHUNK_BYTES as u64, free_bytes_min, free_bytes }.into();
    }
    ModelStoreError::io(path, source)
}

fn remove_if_exists(path: &Path) -> Result<(), ModelStoreError> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            Err(ModelStoreError::io(path, error))
        }
        _ => Ok(()),
    }
}

fn sync_dir(dir: &Path) -> Result<(), ModelStoreError> {
    Ok(private_file::sync_dir(dir)?)
}

/// Borrowed callback that receives the progress of a model download, import or verification.
pub type ProgressCallbackRef<'t> = &'t (dyn Fn(PullProgress) + Send + Sync);
