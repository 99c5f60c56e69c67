//! Imports a model from local files: a GGUF file with its shards and projector, or a safetensors directory.

use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use bizra_backends::edge::scanner::VisionProjectorFile;
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::{Blob, MODEL_BYTES_MAX, ModelName, PullProgress, PullStage};
use bizra_engine::files::model_files;

use crate::caches::ExternallyCachedModel;
use crate::conversion::{self, GgufConversionPlan};
use crate::index::{StagedFile, StagedModel};
use crate::inspect::inspect_model_header;
use crate::partial_file::{PartialFile, StopFlag, finalize_sha256, hash_file, random_file_name};
use crate::{CHUNK_BYTES, InstalledModel, ModelStore, ModelStoreError, ProgressCallbackRef};

/// Maximum directory entries scanned when deleting the temporary files of interrupted model imports.
const CLEANUP_ENTRIES_MAX: usize = 256;

/// Maximum number of names that are tried for the partial file of an import.
const CREATE_ATTEMPTS_MAX: usize = 8;

impl ModelStore {
    /// Copies the model at `path` into the model store, or links its files if `should_link`. A safetensors directory is
    /// converted to GGUF. `name` defaults to that of the catalogue entry with the same digest, else to the file name.
    /// Blocks while the files are read.
    ///
    /// # Errors
    /// If the file is not a usable model, the disk is too full, or no valid name can be derived.
    pub fn import(
        &self,
        path: &Path,
        name: Option<ModelName>,
        catalogue: &ModelCatalogue,
        should_link: bool,
        now_ms: u64,
        on_progress: ProgressCallbackRef<'_>,
    ) -> Result<InstalledModel, ModelStoreError> {
        let stop = StopFlag::default();
        let file_name = std::path::absolute(path)
            .ok()
            .and_then(|it| Some(it.file_name()?.to_str()?.to_owned()))
            .unwrap_or_default();
        let (mut projector, mut converted_from) = (None, Vec::new());
        let files = if path.join("config.json").is_file() {
            for weights in conversion::weight_files_in(path) {
                converted_from.push(stage_file_as_link(&weights, &stop, &|_| {})?.blob);
            }
            let conversion = GgufConversionPlan::plan(
                path,
                &file_name,
                None,
                &converted_from,
                self.detect_model_memory_budget(),
            )?;
            vec![conversion.convert_to_gguf(self, path, &stop, on_progress)?]
        } else {
            projector = VisionProjectorFile::find_for_model(path).map(|it| it.path);
            self.stage_model_files(path, projector.as_deref(), should_link, &stop, on_progress)?
        };
        let entry = files.first().and_then(|first| catalogue.find_by_digest(&first.blob.sha256));
        let name = match name
            .or_else(|| entry.map(|it| it.name.clone()))
            .map_or_else(|| ModelName::from_file_name(&file_name), Ok)
        {
            Ok(name) => name,
            Err(error) => {
                files.into_iter().for_each(StagedFile::discard);
                return Err(error.into());
            }
        };
        let (licence, source) =
            (entry.map(|it| it.licence.clone()), format!("imported from {file_name}"));
        self.install_staged(StagedModel {
            name,
            files,
            has_projector: projector.is_some(),
            converted_from,
            licence,
            source,
            file_name,
            now_ms,
        })
    }

    /// Installs a model from another application's cache by linking its files.
    pub(crate) fn link_cached_model(
        &self,
        cached: &ExternallyCachedModel,
        now_ms: u64,
        stop: &StopFlag,
        on_progress: ProgressCallbackRef<'_>,
    ) -> Result<InstalledModel, ModelStoreError> {
        self.install_staged(StagedModel {
            name: cached.name.clone(),
            files: self.stage_model_files(
                &cached.path,
                cached.projector.as_deref(),
                true,
                stop,
                on_progress,
            )?,
            has_projector: cached.projector.is_some(),
            converted_from: Vec::new(),
            licence: None,
            source: format!("linked from {}", cached.cache_name),
            file_name: cached.name.to_string(),
            now_ms,
        })
    }

    fn stage_model_files(
        &self,
        path: &Path,
        projector: Option<&Path>,
        should_link: bool,
        stop: &StopFlag,
        on_progress: ProgressCallbackRef<'_>,
    ) -> Result<Vec<StagedFile>, ModelStoreError> {
        let metadata = fs::metadata(path).map_err(|source| ModelStoreError::io(path, source))?;
        let not_a_file = |reason| ModelStoreError::NotAFile { path: path.to_owned(), reason };
        if !metadata.is_file() {
            return Err(not_a_file("not a regular file or a directory with config.json"));
        }
        if !(1..=MODEL_BYTES_MAX).contains(&metadata.len()) {
            return Err(not_a_file("file is empty or exceeds the model size limit"));
        }
        // Check the header before copying gigabytes; the copy is checked again later.
        inspect_model_header(path, self.llama_server_settings().is_some()).map_err(|reason| {
            ModelStoreError::NotAModel { what: path.display().to_string(), reason }
        })?;
        let paths: Vec<PathBuf> =
            model_files(path).into_iter().chain(projector.map(Path::to_owned)).collect();
        let total = paths.iter().flat_map(fs::metadata).map(|file| file.len()).sum();
        self.create_dirs()?;
        if !should_link {
            self.ensure_free_space(total)?;
        }
        let mut files: Vec<StagedFile> = Vec::new();
        for path in &paths {
            let done_bytes: u64 = files.iter().map(|file| file.blob.bytes).sum();
            let stage = if should_link { PullStage::Checking } else { PullStage::Copying };
            let report = |bytes| on_progress(PullProgress::new(stage, done_bytes + bytes, total));
            match if should_link {
                stage_file_as_link(path, stop, &report)
            } else {
                self.stage_copy(path, &report)
            } {
                Ok(file) => files.push(file),
                Err(error) => {
                    files.into_iter().for_each(StagedFile::discard);
                    return Err(error);
                }
            }
        }
        Ok(files)
    }

    fn stage_copy(
        &self,
        path: &Path,
        on_bytes_copied: &dyn Fn(u64),
    ) -> Result<StagedFile, ModelStoreError> {
        let io_error = |source| ModelStoreError::io(path, source);
        let mut source = File::open(path).map_err(io_error)?;
        self.stage_new_file(|part| {
            let mut buffer = vec![0; CHUNK_BYTES];
            loop {
                let bytes_read = source.read(&mut buffer).map_err(io_error)?;
                if bytes_read == 0 {
                    return part.sync();
                }
                part.append(&buffer[..bytes_read])?;
                // A file that grows while it is read must not fill the disk.
                if part.bytes_written() > MODEL_BYTES_MAX {
                    return Err(ModelStoreError::SizeExceeded(MODEL_BYTES_MAX));
                }
                on_bytes_copied(part.bytes_written());
            }
        })
    }

    /// Creates a model file, ready for installation, by letting `write_contents` write to a temporary file. The file is
    /// hashed while it is written, and removed if `write_contents` fails.
    pub(crate) fn stage_new_file(
        &self,
        write_contents: impl FnOnce(&mut PartialFile) -> Result<(), ModelStoreError>,
    ) -> Result<StagedFile, ModelStoreError> {
        self.create_dirs()?;
        self.remove_partial_import_files()?;
        let mut attempts = 0;
        let mut part = loop {
            let path = self.partial_dir().join(format!("import-{}.part", random_file_name()?));
            attempts += 1;
            // Another import may lock the new file first, and remove it as one that was interrupted.
            match PartialFile::open_path(self, path.clone())? {
                Some(part) => break part,
                None if attempts < CREATE_ATTEMPTS_MAX => {}
                None => return Err(ModelStoreError::Locked(path)),
            }
        };
        match write_contents(&mut part) {
            Ok(()) => Ok(StagedFile::from_partial(part)),
            Err(error) => {
                StagedFile::from_partial(part).discard();
                Err(error)
            }
        }
    }

    /// Removes the partial files of interrupted imports.
    fn remove_partial_import_files(&self) -> Result<(), ModelStoreError> {
        let dir = self.partial_dir();
        let entries = fs::read_dir(&dir).map_err(|source| ModelStoreError::io(&dir, source))?;
        for entry in entries.take(CLEANUP_ENTRIES_MAX).flatten() {
            let is_import = entry.file_name().to_str().is_some_and(|n| n.starts_with("import-"));
            // An unlocked file has no running import.
            if is_import && let Ok(Some(part)) = PartialFile::open_path(self, entry.path()) {
                part.discard()?;
            }
        }
        Ok(())
    }
}

/// Computes the SHA-256 of a model file outside the store, and prepares it for installation as a link, not a copy.
fn stage_file_as_link(
    path: &Path,
    stop: &StopFlag,
    on_progress: &dyn Fn(u64),
) -> Result<StagedFile, ModelStoreError> {
    let result = File::open(path).and_then(|mut file| hash_file(&mut file, stop, on_progress));
    let (hasher, bytes) = result
        .map_err(|source| ModelStoreError::io(path, source))?
        .ok_or(ModelStoreError::Cancelled)?;
    Ok(StagedFile {
        blob: Blob { sha256: finalize_sha256(hasher), bytes },
        path: path.to_owned(),
        part: None,
        is_external: true,
    })
}
