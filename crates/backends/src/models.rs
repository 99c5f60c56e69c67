//! Models on disk: a store that any process may use at any time, a node as well as a command.
//!
//! ```text
//! <data_dir>/models/
//!   index.json               names, each with the digest it points to; replaced whole
//!   lock                     held while the index changes
//!   blobs/sha256/<hex>       files, called by what they hash to
//!   snapshots/<id>/          links to the blobs of a model with shards or a projector, named as engines expect
//!   partial/<hex>.part       a file on its way, locked by whoever brings it
//!   partial/<id>.pull        name and files of an unfinished pull, locked while it runs
//! ```
//!
//! Nothing here is held in memory, so a restart loses nothing, and what one process does the next one
//! sees at once. Locks are the system's (`flock`): they end with their process, however it ends.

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

mod part;
pub mod plan;
pub mod tuning;
mod verify;

use std::fmt;
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bizra_config::{Config, EdgeConfig};
use bizra_domain::inference::memory::ModelMemory;
use bizra_domain::model_store::catalogue::{DOCUMENT_BYTES_MAX, ModelCatalogue};
use bizra_domain::model_store::hub::quantization_of;
use bizra_domain::model_store::index::ModelRecord;
use bizra_domain::model_store::listing::RemovedModel;
use bizra_domain::model_store::{DiskFull, ModelName, PullProgress, Sha256, Shard, room};
use bizra_os::machine::free_bytes;
use bizra_os::private_file;
pub use error::ModelStoreError;
pub use part::{StopFlag, StopOnDrop};

use crate::edge::llama_server::LlamaServerSettings;
use crate::models::caches::Caches;

/// The store's folder in the data directory.
const FOLDER: &str = "models";
/// Tries to hold a file, and the pause between two.
const HOLD_TRIES: usize = 50;
const HOLD_PAUSE: Duration = Duration::from_millis(2);
/// Bytes written between two looks at the free space, and read between two looks whether to stop.
const STRIDE: usize = 1 << 20;

/// A model that is here.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Installed {
    /// What it is called.
    pub name: String,
    /// Its file. Whoever loads it takes a [`hold`] first.
    pub path: PathBuf,
    /// What the file was called where it came from, if that is known.
    pub file_name: Option<String>,
    /// What the file hashes to, in hex.
    pub sha256: String,
    /// Size of all files.
    pub bytes: u64,
    /// As its header states it, such as `llama`.
    pub architecture: String,
    /// The number format of its weights.
    pub quantization: String,
    /// Number of its weights.
    pub parameters: u64,
    /// Tokens of context that it was made for.
    pub context: u32,
    /// Names on the hub that mean this model.
    pub aliases: Vec<String>,
    /// The fault in its files, with the command that repairs it.
    pub damage: Option<String>,
}

type FreeBytes = dyn Fn(&Path) -> Option<u64> + Send + Sync;

/// The store of a data directory; cheap to clone.
#[derive(Clone)]
pub struct ModelStore {
    dir: PathBuf,
    /// Bytes that stay free on the disk.
    floor: u64,
    free: Arc<FreeBytes>,
    /// Says which engine and how much memory there is; `None` is the built-in engine and no limit.
    edge: Option<Arc<EdgeConfig>>,
    caches: Arc<Caches>,
}

impl fmt::Debug for ModelStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ModelStore").field("dir", &self.dir).finish_non_exhaustive()
    }
}

/// Every installed model, by name. Reads one small file, and asks for the size
/// of each model; nobody has to wait for it.
///
/// # Errors
/// When the index cannot be read.
pub fn installed(data_dir: &Path) -> Result<Vec<Installed>, ModelStoreError> {
    ModelStore::new(data_dir, 0).installed()
}

/// Keeps the file of a model from being removed, until it is dropped or the process ends.
#[derive(Debug)]
pub struct Hold {
    /// Closing it gives the lock back.
    _file: File,
}

/// Says that this process uses the file at `path`, so that the store lists it as loaded and does not
/// remove it unless told to by force. May be called on any file; blocks for an instant at most.
///
/// # Errors
/// When it cannot be opened or locked.
pub fn hold(path: &Path) -> io::Result<Hold> {
    let file = File::open(path)?;
    // The store takes the lock for an instant when it looks whether it is free. Who keeps it for
    // longer is none of ours, and is not waited for.
    for _ in 0..HOLD_TRIES {
        match file.try_lock_shared() {
            Ok(()) => return Ok(Hold { _file: file }),
            Err(TryLockError::WouldBlock) => std::thread::sleep(HOLD_PAUSE),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Err(io::ErrorKind::WouldBlock.into())
}

/// Whether a process holds the file.
fn is_held(path: &Path) -> bool {
    File::open(path).is_ok_and(|file| matches!(file.try_lock(), Err(TryLockError::WouldBlock)))
}

/// Reads the catalogue at `path`, or the built-in one.
///
/// # Errors
/// When it cannot be read, or is none.
pub fn catalogue(path: Option<&Path>) -> Result<ModelCatalogue, ModelStoreError> {
    let Some(path) = path else { return Ok(ModelCatalogue::built_in()?) };
    let fail = |source| ModelStoreError::io(path, source);
    let mut text = String::new();
    let limit = DOCUMENT_BYTES_MAX as u64 + 1;
    File::open(path).map_err(fail)?.take(limit).read_to_string(&mut text).map_err(fail)?;
    Ok(ModelCatalogue::parse(&path.display().to_string(), &text)?)
}

impl ModelStore {
    /// The store in `data_dir`, which leaves `free_bytes_min` of the disk free. Makes nothing yet.
    pub fn new(data_dir: &Path, free_bytes_min: u64) -> Self {
        let free = Arc::new(free_bytes);
        Self {
            dir: data_dir.join(FOLDER),
            floor: free_bytes_min,
            free,
            edge: None,
            caches: Arc::default(),
        }
    }

    /// The store of a node with this configuration.
    pub fn from_config(config: &Config) -> Self {
        let store = Self::new(&config.node.data_dir, config.store.free_bytes_min);
        Self { edge: Some(Arc::new(config.inference.edge.clone())), ..store }
            .with_caches(Caches::of_user())
    }

    /// The same, which offers and links the models in `caches`.
    #[must_use]
    pub fn with_caches(self, caches: Caches) -> Self {
        Self { caches: Arc::new(caches), ..self }
    }

    /// Looked up each time, since llama.cpp may be installed while a node runs.
    fn server(&self) -> Option<LlamaServerSettings> {
        LlamaServerSettings::from_config(self.edge.as_ref()?, self.dir.parent()?)
    }

    /// Memory for models on this machine. Blocks while llama.cpp lists its devices.
    pub fn memory(&self) -> ModelMemory {
        let machine = bizra_os::machine::read();
        // Not what is free now: loaded models make room.
        let all = machine.memory.into_iter().chain(machine.limit).map(|it| it.total / 4 * 3).min();
        let ram_bytes = self
            .edge
            .as_ref()
            .and_then(|edge| Some(edge.memory_bytes).filter(|it| *it > 0).or(all));
        let gpu_bytes = self.server().and_then(|server| engine::gpu_bytes(&server.program));
        ModelMemory::new(ram_bytes.unwrap_or(u64::MAX), gpu_bytes.unwrap_or(0))
    }

    /// The same, told by `free` how much of the disk is free.
    #[must_use]
    pub fn with_free_bytes(
        mut self,
        free: impl Fn(&Path) -> Option<u64> + Send + Sync + 'static,
    ) -> Self {
        self.free = Arc::new(free);
        self
    }

    /// Every installed model by name, damaged ones included.
    ///
    /// # Errors
    /// When the index cannot be read.
    pub fn installed(&self) -> Result<Vec<Installed>, ModelStoreError> {
        let index = self.index()?;
        let described = |record: &ModelRecord| {
            let mut model = self.describe(record);
            let mut earlier = index.records().iter().filter(|it| it.added_ms < record.added_ms);
            // A later quantization does not change what the repository's name means.
            if earlier.any(|it| it.repository() == record.repository()) {
                model.aliases.retain(|alias| alias.contains(':'));
            }
            model
        };
        Ok(index.records().iter().map(described).collect())
    }

    /// The record of the first undamaged model that `is_wanted`.
    pub fn find(
        &self,
        is_wanted: impl Fn(&Installed, &ModelRecord) -> bool,
    ) -> Option<ModelRecord> {
        let index = self.index().ok()?;
        let is_it = |record: &&ModelRecord| {
            Some(self.describe(record))
                .is_some_and(|it| it.damage.is_none() && is_wanted(&it, record))
        };
        index.records().iter().find(is_it).cloned()
    }

    fn describe(&self, record: &ModelRecord) -> Installed {
        let repository = record.repository().map(|it| format!("hf.co/{it}"));
        let tags = [
            record.file_name.as_deref().and_then(quantization_of),
            Some(record.quantization.clone()),
        ];
        let tagged = repository
            .iter()
            .flat_map(|name| tags.iter().flatten().map(move |tag| format!("{name}:{tag}")));
        let damage = record.damage.clone().or_else(|| {
            (!self.is_whole(record)).then(|| "a file is missing or has another size".to_owned())
        });
        Installed {
            name: record.name.to_string(),
            path: self.path(record),
            file_name: record.file_name.clone(),
            sha256: record.sha256.to_hex(),
            bytes: record.total_bytes(),
            architecture: record.architecture.clone(),
            quantization: record.quantization.clone(),
            parameters: record.parameters,
            context: record.context,
            aliases: tagged.chain(repository.clone()).collect(),
            damage: damage.map(|reason| {
                format!(
                    "model {} is damaged: {reason}; repair it with: {}",
                    record.name,
                    repair(record)
                )
            }),
        }
    }

    fn is_whole(&self, record: &ModelRecord) -> bool {
        record.blobs().all(|blob| {
            fs::metadata(self.blob(&blob.sha256))
                .is_ok_and(|file| file.is_file() && file.len() == blob.bytes)
        })
    }

    /// The file that an engine is given.
    fn path(&self, record: &ModelRecord) -> PathBuf {
        match snapshot_names(record).first() {
            Some(first) => self.snapshots().join(record.content_id()).join(first),
            None => self.blob(&record.sha256),
        }
    }

    /// Takes a name away, and its file if no other name points to it; also what a pull of it left.
    /// A file that a process uses is kept, unless `is_forced`.
    ///
    /// # Errors
    /// When it is in use, on its way, or not there at all.
    pub fn remove(
        &self,
        name: &ModelName,
        catalogue: &ModelCatalogue,
        is_forced: bool,
    ) -> Result<RemovedModel, ModelStoreError> {
        self.make()?;
        let _lock = self.lock()?;
        let mut index = self.index()?;
        let record = index.remove(name);
        if let Some(record) = &record
            && !is_forced
            && is_held(&self.blob(&record.sha256))
        {
            return Err(ModelStoreError::InUse(name.clone()));
        }
        let partials = self.pending().into_iter().filter(|it| it.name.is_same(name));
        let partials: Vec<_> = partials.flat_map(|pending| self.pending_paths(&pending)).collect();
        if partials.iter().any(|partial| is_held(partial)) {
            return Err(ModelStoreError::Coming(name.clone()));
        }
        let partials: Vec<_> = partials.into_iter().filter(|partial| partial.exists()).collect();
        if record.is_none() && partials.is_empty() {
            return Err(self.unknown(name.as_str(), catalogue));
        }
        let mut bytes_freed = 0;
        if record.is_some() {
            self.write_index(&index)?;
            bytes_freed += self.collect(&index)?;
        }
        for partial in partials {
            if partial.extension().is_some_and(|it| it == "part") {
                bytes_freed += fs::metadata(&partial).map_or(0, |file| file.len());
            }
            let _ = fs::remove_dir_all(partial.with_extension("d"));
            remove_if_there(&partial)?;
            remove_if_there(&partial.with_extension("etag"))?;
        }
        Ok(RemovedModel { bytes_freed })
    }

    /// That there is no model of this name, and which there are.
    pub fn unknown(&self, name: &str, catalogue: &ModelCatalogue) -> ModelStoreError {
        let index = self.index().unwrap_or_default();
        let here = index.records().iter().map(|record| record.name.to_string());
        let mut known: Vec<String> =
            here.chain(catalogue.entries().iter().map(|entry| entry.name.to_string())).collect();
        known.sort();
        known.dedup();
        ModelStoreError::Unknown { name: name.chars().take(64).collect(), known }
    }

    /// Bytes that are free on the disk, if the system tells.
    pub fn free_bytes(&self) -> Option<u64> {
        // Before the first model the folder is not there yet.
        let dir = self.dir.ancestors().find(|dir| dir.exists())?;
        (self.free)(dir)
    }

    /// Whether `needed` bytes more fit on the disk.
    fn room(&self, needed: u64) -> Result<(), ModelStoreError> {
        Ok(room(needed, self.floor, self.free_bytes())?)
    }

    fn blobs(&self) -> PathBuf {
        self.dir.join("blobs").join("sha256")
    }

    /// The path of a file by its digest.
    pub fn blob(&self, sha256: &Sha256) -> PathBuf {
        self.blobs().join(sha256.to_hex())
    }

    fn snapshots(&self) -> PathBuf {
        self.dir.join("snapshots")
    }

    fn partials(&self) -> PathBuf {
        self.dir.join("partial")
    }

    fn partial(&self, sha256: &Sha256) -> PathBuf {
        self.partials().join(format!("{}.part", sha256.to_hex()))
    }

    /// Makes the folders.
    fn make(&self) -> Result<(), ModelStoreError> {
        for dir in [self.blobs(), self.partials()] {
            let made = DirBuilder::new().recursive(true).mode(0o700).create(&dir);
            made.map_err(|source| ModelStoreError::io(&dir, source))?;
        }
        Ok(())
    }
}

/// File names in the snapshot of a model, in the order of its blobs; none for a model in one file.
fn snapshot_names(record: &ModelRecord) -> Vec<String> {
    let mut names: Vec<String> = match (record.shards.len(), record.projector) {
        (0, None) => return Vec::new(),
        (0, Some(_)) => vec!["weights.gguf".to_owned()],
        (further, _) => Shard { stem: "weights", number: 1, count: further + 1 }.names().collect(),
    };
    names.extend(record.projector.map(|_| format!("mmproj-{}", names[0])));
    names
}

/// The command that repairs a damaged model.
fn repair(record: &ModelRecord) -> String {
    match record.is_imported() {
        true => format!("bizra models import FILE --name {}", record.name),
        false => format!("bizra models pull {}", record.name),
    }
}

/// What a full disk says in its own words becomes ours.
fn write_error(path: &Path, source: io::Error, free: Option<u64>, floor: u64) -> ModelStoreError {
    if source.kind() == io::ErrorKind::StorageFull {
        let free = free.unwrap_or(0);
        return DiskFull { needed: STRIDE as u64, floor, free }.into();
    }
    ModelStoreError::io(path, source)
}

fn remove_if_there(path: &Path) -> Result<(), ModelStoreError> {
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

/// Hears of progress.
pub type Tell<'t> = &'t (dyn Fn(PullProgress) + Send + Sync);
