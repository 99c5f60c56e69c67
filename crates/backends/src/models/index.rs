//! The index file of a store, its lock, and how a file gets its name.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use bizra_domain::model_store::index::{
    INDEX_BYTES_MAX, IndexError, ModelIndex, ModelRecord, NAMES_MAX, clean,
};
use bizra_domain::model_store::{Blob, ModelName, Sha256};
use bizra_os::private_file;

use crate::models::inspect::inspect;
use crate::models::part::{PartialFile, random_name};
use crate::models::{
    Installed, ModelStore, ModelStoreError, is_held, remove_if_there, snapshot_names, sync_dir,
};

/// The index's file.
const FILE: &str = "index.json";
/// Held while the index changes.
const LOCK: &str = "lock";
/// How long to wait for another process that changes the index: it takes milliseconds.
const LOCK_WAIT: Duration = Duration::from_secs(10);
/// Time between two tries to get the lock.
const LOCK_PAUSE: Duration = Duration::from_millis(10);
/// Files looked at when those without a name are removed.
const BLOBS_MAX: usize = 4096;

/// A verified file that is ready to become a blob. Dropping it keeps a download for the next pull.
#[derive(Debug)]
pub(super) struct Staged {
    pub(super) blob: Blob,
    pub(super) path: PathBuf,
    /// Holds the lock of a download.
    pub(super) part: Option<PartialFile>,
    /// Whether `path` belongs to somebody else, and is linked instead of moved.
    pub(super) is_foreign: bool,
}

impl Staged {
    pub(super) fn of_part(part: PartialFile) -> Self {
        let blob = Blob { sha256: part.sha256(), bytes: part.bytes() };
        Self { blob, path: part.path().to_owned(), part: Some(part), is_foreign: false }
    }

    /// Removes the file, if it is a download.
    pub(super) fn discard(self) {
        // Another error is being reported, and the next pull or removal gets to it.
        let _ = self.part.map(PartialFile::discard);
    }
}

/// A model that is about to be installed.
#[derive(Debug)]
pub(super) struct Arrival {
    pub(super) name: ModelName,
    /// The shards in order, then the projector.
    pub(super) files: Vec<Staged>,
    pub(super) has_projector: bool,
    pub(super) converted_from: Vec<Blob>,
    pub(super) licence: Option<String>,
    pub(super) source: String,
    pub(super) file_name: String,
    pub(super) now_ms: u64,
}

impl ModelStore {
    /// The index as it is now; an empty one if there is none.
    pub(super) fn index(&self) -> Result<ModelIndex, ModelStoreError> {
        match private_file::read(&self.dir.join(FILE), INDEX_BYTES_MAX) {
            Ok(bytes) => Ok(ModelIndex::parse(&bytes)?),
            Err(error) if error.is_absent() => Ok(ModelIndex::default()),
            Err(error) => Err(error.into()),
        }
    }

    /// Waits until nobody else changes the index. Blocks.
    pub(super) fn lock(&self) -> Result<File, ModelStoreError> {
        let path = self.dir.join(LOCK);
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)
            .map_err(|source| ModelStoreError::io(&path, source))?;
        let began = Instant::now();
        loop {
            match file.try_lock() {
                Ok(()) => return Ok(file),
                Err(TryLockError::WouldBlock) if began.elapsed() < LOCK_WAIT => {
                    std::thread::sleep(LOCK_PAUSE);
                }
                Err(TryLockError::WouldBlock) => return Err(ModelStoreError::Locked(path)),
                Err(TryLockError::Error(source)) => return Err(ModelStoreError::io(&path, source)),
            }
        }
    }

    /// Puts the index in place. Whoever calls holds the lock.
    pub(super) fn write_index(&self, index: &ModelIndex) -> Result<(), ModelStoreError> {
        private_file::remove_temporary(&self.dir)?;
        Ok(private_file::write(&self.dir, FILE, index.to_json().as_bytes())?)
    }

    /// Removes files that no name points to, and says how many bytes that freed. One that a process
    /// uses goes too: its bytes stay until that process ends. Whoever calls holds the lock.
    pub(super) fn collect(&self, index: &ModelIndex) -> Result<u64, ModelStoreError> {
        let dir = self.blobs();
        let entries = fs::read_dir(&dir).map_err(|source| ModelStoreError::io(&dir, source))?;
        let mut freed = 0;
        for entry in entries.take(BLOBS_MAX) {
            let entry = entry.map_err(|source| ModelStoreError::io(&dir, source))?;
            let name = entry.file_name();
            let sha256 = name.to_str().and_then(|name| Sha256::from_hex(name).ok());
            // What is not called by a digest is not ours.
            let Some(sha256) = sha256 else { continue };
            if index.holds(&sha256) {
                continue;
            }
            let path = entry.path();
            if !is_held(&path) {
                // Bytes that another program links to stay on the disk.
                freed += entry
                    .metadata()
                    .ok()
                    .filter(|it| it.is_file() && it.nlink() == 1)
                    .map_or(0, |file| file.len());
            }
            remove_if_there(&path)?;
        }
        for entry in fs::read_dir(self.snapshots()).into_iter().flatten().flatten().take(BLOBS_MAX)
        {
            if !index
                .records()
                .iter()
                .any(|record| entry.file_name() == record.content_id().as_str())
            {
                fs::remove_dir_all(entry.path())
                    .map_err(|source| ModelStoreError::io(&entry.path(), source))?;
            }
        }
        Ok(freed)
    }

    /// Refuses a pull that could not be installed, before any of it is fetched. A pull replaces an earlier pull.
    pub(super) fn expect(
        &self,
        name: &ModelName,
        first: Option<Sha256>,
    ) -> Result<(), ModelStoreError> {
        let index = self.index()?;
        match index.find(name) {
            Some(known) if known.is_imported() && Some(known.sha256) != first => {
                Err(IndexError::Taken { name: name.clone(), sha256: known.sha256 }.into())
            }
            None if index.records().len() >= NAMES_MAX => Err(IndexError::Full.into()),
            _ => Ok(()),
        }
    }

    /// Checks that the files are a model, moves them to their places and names them. Files that are no model are
    /// discarded. All or nothing: a crash in between leaves blobs without a name, which the next removal collects.
    pub(super) fn take_in(&self, arrival: Arrival) -> Result<Installed, ModelStoreError> {
        let Arrival {
            name,
            files,
            has_projector,
            converted_from,
            licence,
            source,
            file_name,
            now_ms,
        } = arrival;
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
            licence: licence.as_deref().map(clean),
            source: clean(&source),
            file_name: Some(clean(&file_name)),
            added_ms: now_ms,
            shards: shards.to_vec(),
            projector,
            converted_from,
            digest: None,
            damage: None,
        };
        let trial = self.partials().join(format!("import-{}.d", random_name()?));
        let paths: Vec<_> = files.iter().flat_map(|file| std::path::absolute(&file.path)).collect();
        let facts = link_snapshot(&trial, &record, &paths)
            .map(|path| inspect(&path, self.server().is_some()));
        let _ = fs::remove_dir_all(&trial);
        let facts = match facts? {
            Ok(facts) => facts,
            Err(reason) => {
                files.into_iter().for_each(Staged::discard);
                return Err(ModelStoreError::NotAModel { what: record.name.to_string(), reason });
            }
        };
        (record.architecture, record.quantization) =
            (clean(&facts.architecture), clean(&facts.quantization));
        (record.parameters, record.context) = (facts.parameters, facts.context);

        let _lock = self.lock()?;
        let mut index = self.index()?;
        let is_update =
            !record.is_imported() && index.find(&record.name).is_some_and(|it| !it.is_imported());
        if is_update && let Some(earlier) = index.remove(&record.name) {
            record.added_ms = earlier.added_ms;
        }
        if let Err(error) = index.put(record.clone()) {
            files.into_iter().for_each(Staged::discard);
            return Err(error.into());
        }
        index.update(&record, |same| same.damage = None);
        for file in files {
            self.place(file)?;
        }
        sync_dir(&self.blobs())?;
        // Relative, so that the data directory can move.
        let blobs: Vec<_> =
            record.blobs().map(|it| format!("../../blobs/sha256/{}", it.sha256).into()).collect();
        link_snapshot(&self.snapshots().join(record.content_id()), &record, &blobs)?;
        self.write_index(&index)?;
        if is_update {
            self.collect(&index)?;
        }
        Ok(self.describe(&record))
    }

    fn place(&self, file: Staged) -> Result<(), ModelStoreError> {
        let blob = self.blob(&file.blob.sha256);
        let fail = |source| ModelStoreError::io(&blob, source);
        let target = fs::canonicalize(&file.path).map_err(fail)?;
        if fs::canonicalize(&blob).is_ok_and(|known| known == target) {
            return Ok(());
        }
        if file.is_foreign {
            remove_if_there(&blob)?;
            // A hard link outlives the other program's copy, but needs the same file system and often the same owner.
            return fs::hard_link(&target, &blob)
                .or_else(|_| symlink(&target, &blob))
                .map_err(fail);
        }
        fs::rename(&file.path, &blob).map_err(fail)?;
        file.part.into_iter().for_each(PartialFile::leave);
        Ok(())
    }

    /// Changes the records with the content of `like`, if that changes anything.
    pub(super) fn annotate(
        &self,
        like: &ModelRecord,
        change: impl Fn(&mut ModelRecord),
    ) -> Result<(), ModelStoreError> {
        let _lock = self.lock()?;
        let before = self.index()?;
        let mut index = before.clone();
        index.update(like, change);
        if index == before { Ok(()) } else { self.write_index(&index) }
    }
}

/// Links the files of a model into `folder` under the names that engines expect, and returns the path to give them.
fn link_snapshot(
    folder: &Path,
    record: &ModelRecord,
    targets: &[PathBuf],
) -> Result<PathBuf, ModelStoreError> {
    let fail = |source| ModelStoreError::io(folder, source);
    let names = snapshot_names(record);
    let Some(first) = names.first() else {
        return Ok(targets.first().cloned().unwrap_or_default());
    };
    fs::create_dir_all(folder).map_err(fail)?;
    for (name, target) in names.iter().zip(targets) {
        remove_if_there(&folder.join(name))?;
        symlink(target, folder.join(name)).map_err(fail)?;
    }
    sync_dir(folder)?;
    Ok(folder.join(first))
}
