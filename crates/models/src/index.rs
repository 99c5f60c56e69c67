//! The model store's index file and its lock, the installation of verified (staged) files, and garbage collection.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bizra_domain::model_store::index::{
    INDEX_BYTES_MAX, ModelIndex, ModelIndexError, ModelRecord, NAMES_MAX, sanitize_index_text,
};
use bizra_domain::model_store::{Blob, ModelName, Sha256};
use bizra_os::private_file;

use crate::inspect::inspect_model_header;
use crate::partial_file::{PartialFile, random_file_name};
use crate::{
    InstalledModel, ModelStore, ModelStoreError, is_locked, remove_if_exists,
    shard_and_projector_file_names, sync_dir,
};

/// File name of the index of installed models.
const INDEX_FILE: &str = "index.json";
/// Name of the lock file that is held while the index is modified.
const LOCK_FILE: &str = "lock";
/// Timeout for acquiring the index lock. An update normally takes milliseconds.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between attempts to acquire the index lock.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum directory entries scanned by one garbage collection of unreferenced model files.
const GC_ENTRIES_MAX: usize = 4096;

/// Verified model file that is ready to be moved into the model store. If dropped instead, a downloaded file stays on
/// disk for the next pull.
#[derive(Debug)]
pub(crate) struct StagedFile {
    pub(crate) blob: Blob,
    pub(crate) path: PathBuf,
    /// The partial-download handle, if the file was downloaded; holding it keeps the file locked.
    pub(crate) part: Option<PartialFile>,
    /// Whether `path` is outside the model store's own directories, and is therefore linked instead of moved.
    pub(crate) is_external: bool,
}

impl StagedFile {
    pub(crate) fn from_partial(part: PartialFile) -> Self {
        let blob = Blob { sha256: part.sha256(), bytes: part.bytes_written() };
        Self { blob, path: part.path().to_owned(), part: Some(part), is_external: false }
    }

    /// Deletes the file if the model store wrote it; linked files are left alone.
    pub(crate) fn discard(self) {
        // Another error is already being reported, and the next pull or removal cleans up.
        let _ = self.part.map(PartialFile::discard);
    }
}

/// Staged files and metadata of a model that is ready to be installed.
#[derive(Debug)]
pub(crate) struct StagedModel {
    pub(crate) name: ModelName,
    /// The model's GGUF shards in order, then its vision projector, if any.
    pub(crate) files: Vec<StagedFile>,
    pub(crate) has_projector: bool,
    pub(crate) converted_from: Vec<Blob>,
    pub(crate) licence: Option<String>,
    pub(crate) source: String,
    pub(crate) file_name: String,
    pub(crate) now_ms: u64,
}

impl ModelStore {
    /// Reads the index of installed models from disk; an absent file yields an empty index.
    pub(crate) fn read_index(&self) -> Result<ModelIndex, ModelStoreError> {
        match private_file::read(&self.dir.join(INDEX_FILE), INDEX_BYTES_MAX) {
            Ok(bytes) => Ok(ModelIndex::parse(&bytes)?),
            Err(error) if error.is_not_found() => Ok(ModelIndex::default()),
            Err(error) => Err(error.into()),
        }
    }

    /// Acquires the exclusive lock on the index of installed models. Blocking.
    pub(crate) fn lock_index(&self) -> Result<File, ModelStoreError> {
        let path = self.dir.join(LOCK_FILE);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|source| ModelStoreError::io(&path, source))?;
        let started_at = Instant::now();
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) if started_at.elapsed() < LOCK_TIMEOUT => {
                    std::thread::sleep(LOCK_RETRY_INTERVAL);
                }
                Err(TryLockError::WouldBlock) => return Err(ModelStoreError::Locked(path)),
                Err(TryLockError::Error(source)) => return Err(ModelStoreError::io(&path, source)),
            }
        }
    }

    /// Replaces the index file atomically. The caller must hold the index lock.
    pub(crate) fn write_index(&self, index: &ModelIndex) -> Result<(), ModelStoreError> {
        private_file::remove_leftover_temp_files(&self.dir)?;
        Ok(private_file::write(&self.dir, INDEX_FILE, index.to_json().as_bytes())?)
    }

    /// Deletes the model files (blobs) and symlink directories (snapshots) that the model index does not reference, and
    /// returns the bytes freed. A blob in use is unlinked too; its space is freed when its process exits. The caller
    /// must hold the index lock.
    pub(crate) fn collect_garbage(&self, index: &ModelIndex) -> Result<u64, ModelStoreError> {
        let dir = self.blobs_dir();
        let entries = fs::read_dir(&dir).map_err(|source| ModelStoreError::io(&dir, source))?;
        let mut freed_bytes = 0;
        for entry in entries.take(GC_ENTRIES_MAX) {
            let entry = entry.map_err(|source| ModelStoreError::io(&dir, source))?;
            let name = entry.file_name();
            let sha256 = name.to_str().and_then(|name| Sha256::from_hex(name).ok());
            // Skip files that are not named by a digest; the store did not create them.
            let Some(sha256) = sha256 else { continue };
            if index.references_blob(&sha256) {
                continue;
            }
            let path = entry.path();
            if !is_locked(&path) {
                // A file with other hard links frees no space.
                freed_bytes += entry
                    .metadata()
                    .ok()
                    .filter(|it| it.is_file() && it.nlink() == 1)
                    .map_or(0, |file| file.len());
            }
            remove_if_exists(&path)?;
        }
        for entry in
            fs::read_dir(self.snapshots_dir()).into_iter().flatten().flatten().take(GC_ENTRIES_MAX)
        {
            if !index
                .records()
                .iter()
                .any(|record| entry.file_name() == record.file_set_digest().as_str())
            {
                fs::remove_dir_all(entry.path())
                    .map_err(|source| ModelStoreError::io(&entry.path(), source))?;
            }
        }
        Ok(freed_bytes)
    }

    /// Checks that a model about to be downloaded can be installed as `name`. Fails if the index is full, or if the
    /// name belongs to a different model that was imported from a local file.
    pub(crate) fn check_installable(
        &self,
        name: &ModelName,
        first_file_sha256: Option<Sha256>,
    ) -> Result<(), ModelStoreError> {
        let index = self.read_index()?;
        match index.find(name) {
            Some(existing)
                if existing.is_imported() && Some(existing.sha256) != first_file_sha256 =>
            {
                Err(ModelIndexError::NameTaken { name: name.clone(), sha256: existing.sha256 }
                    .into())
            }
            None if index.records().len() >= NAMES_MAX => Err(ModelIndexError::Full.into()),
            _ => Ok(()),
        }
    }

    /// Validates the staged files as a model, moves them into the blob directory and adds the model to the index.
    /// Invalid files are discarded. Atomic: a crash leaves only unreferenced blobs, which the next removal collects.
    pub(crate) fn install_staged(
        &self,
        staged: StagedModel,
    ) -> Result<InstalledModel, ModelStoreError> {
        let StagedModel {
            name,
            files,
            has_projector,
            converted_from,
            licence,
            source,
            file_name,
            now_ms,
        } = staged;
        let mut blobs: Vec<Blob> = files.iter().map(|file| file.blob).collect();
        let projector = blobs.pop_if(|_| has_projector);
        let Some((first, shards)) = blobs.split_first() else {
            return Err(ModelStoreError::Panicked);
        };
        let mut record = ModelRecord {
            name,
            sha256: first.sha256,
            bytes: first.bytes,
            architecture: String::new(),
            quantization: String::new(),
            parameters: 0,
            context: 0,
            licence: licence.as_deref().map(sanitize_index_text),
            source: sanitize_index_text(&source),
            file_name: Some(sanitize_index_text(&file_name)),
            added_ms: now_ms,
            shards: shards.to_vec(),
            projector,
            converted_from,

            damage: None,
        };
        let temp_dir = self.partial_dir().join(format!("import-{}.d", random_file_name()?));
        let paths: Vec<_> = files.iter().flat_map(|file| std::path::absolute(&file.path)).collect();
        let header = symlink_model_files(&temp_dir, &record, &paths)
            .map(|path| inspect_model_header(&path, self.llama_server_settings().is_some()));
        let _ = fs::remove_dir_all(&temp_dir);
        let header = match header? {
            Ok(header) => header,
            Err(reason) => {
                files.into_iter().for_each(StagedFile::discard);
                return Err(ModelStoreError::NotAModel { what: record.name.to_string(), reason });
            }
        };
        (record.architecture, record.quantization) =
            (sanitize_index_text(&header.architecture), sanitize_index_text(&header.quantization));
        (record.parameters, record.context) = (header.parameters, header.context_length);

        let _lock = self.lock_index()?;
        let mut index = self.read_index()?;
        let is_update =
            !record.is_imported() && index.find(&record.name).is_some_and(|it| !it.is_imported());
        if is_update && let Some(previous) = index.remove(&record.name) {
            record.added_ms = previous.added_ms;
        }
        if let Err(error) = index.put(record.clone()) {
            files.into_iter().for_each(StagedFile::discard);
            return Err(error.into());
        }
        index.update_records_with_same_files(&record, |it| it.damage = None);
        for file in files {
            self.move_or_link_into_blob_dir(file)?;
        }
        sync_dir(&self.blobs_dir())?;
        // Relative, so that the data directory can move.
        let blobs: Vec<_> =
            record.blobs().map(|it| format!("../../blobs/sha256/{}", it.sha256).into()).collect();
        symlink_model_files(&self.snapshots_dir().join(record.file_set_digest()), &record, &blobs)?;
        self.write_index(&index)?;
        if is_update {
            self.collect_garbage(&index)?;
        }
        Ok(self.installed_model_from_record(&record))
    }

    fn move_or_link_into_blob_dir(&self, file: StagedFile) -> Result<(), ModelStoreError> {
        let blob_path = self.blob_path(&file.blob.sha256);
        let io_error = |source| ModelStoreError::io(&blob_path, source);
        let target = fs::canonicalize(&file.path).map_err(io_error)?;
        if fs::canonicalize(&blob_path).is_ok_and(|existing| existing == target) {
            return Ok(());
        }
        if file.is_external {
            remove_if_exists(&blob_path)?;
            // A hard link survives deletion of the original, but needs the same file system and often the same owner.
            return fs::hard_link(&target, &blob_path)
                .or_else(|_| symlink(&target, &blob_path))
                .map_err(io_error);
        }
        fs::rename(&file.path, &blob_path).map_err(io_error)?;
        file.part.into_iter().for_each(PartialFile::remove_etag_and_unlock);
        Ok(())
    }

    /// Applies `change` to the index record of every installed model with the same files as `reference`, and saves the
    /// index if it changed.
    pub(crate) fn update_records_with_same_files(
        &self,
        reference: &ModelRecord,
        change: impl Fn(&mut ModelRecord),
    ) -> Result<(), ModelStoreError> {
        let _lock = self.lock_index()?;
        let before = self.read_index()?;
        let mut index = before.clone();
        index.update_records_with_same_files(reference, change);
        if index == before { Ok(()) } else { self.write_index(&index) }
    }
}

/// Symlinks a model's files into `dir` under the names that engines expect, and returns the path to load.
fn symlink_model_files(
    dir: &Path,
    record: &ModelRecord,
    targets: &[PathBuf],
) -> Result<PathBuf, ModelStoreError> {
    let io_error = |source| ModelStoreError::io(dir, source);
    let names = shard_and_projector_file_names(record);
    let Some(first) = names.first() else {
        return Ok(targets.first().cloned().unwrap_or_default());
    };
    fs::create_dir_all(dir).map_err(io_error)?;
    for (name, target) in names.iter().zip(targets) {
        remove_if_exists(&dir.join(name))?;
        symlink(target, dir.join(name)).map_err(io_error)?;
    }
    sync_dir(dir)?;
    Ok(dir.join(first))
}
