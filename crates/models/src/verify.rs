//! Verifies the SHA-256 of installed models.

use std::fs::File;
use std::path::Path;

use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::index::{ModelRecord, sanitize_index_text};
use bizra_domain::model_store::listing::{FileIntegrityStatus, ModelIntegrityReport};
use bizra_domain::model_store::{Blob, ModelName, PullProgress, PullStage};

use crate::partial_file::{StopFlag, finalize_sha256, hash_file};
use crate::{ModelStore, ModelStoreError, ProgressCallbackRef, repair_command};

impl ModelStore {
    /// Verifies the size and SHA-256 of the files of the model `name`, or of all installed models. Blocks while the
    /// files are read.
    ///
    /// # Errors
    /// If the model does not exist, the index cannot be read, or `stop` is set. A damaged file is reported in the
    /// result, not as an error.
    pub fn verify(
        &self,
        name: Option<&ModelName>,
        stop: &StopFlag,
        on_progress: ProgressCallbackRef<'_>,
    ) -> Result<Vec<ModelIntegrityReport>, ModelStoreError> {
        let index = self.read_index()?;
        if let Some(name) = name
            && index.find(name).is_none()
        {
            return Err(self.not_found_error(name.as_str(), &ModelCatalogue::default()));
        }
        let records = index.records().iter();
        let records =
            records.filter(|record| name.is_none_or(|name| record.name.eq_ignore_case(name)));
        let mut reports = Vec::new();
        for record in records {
            let status = self.verify_files_and_record_damage(record, stop, on_progress)?;
            let (name, repair) = (
                record.name.clone(),
                (status != FileIntegrityStatus::Ok).then(|| repair_command(record)),
            );
            reports.push(ModelIntegrityReport {
                name,
                sha256: record.sha256,
                condition: status,
                repair,
            });
        }
        Ok(reports)
    }

    /// Verifies that the model at `path` is unchanged since its installation; `digest` is the current digest of its
    /// weights.
    ///
    /// Returns the hex SHA-256 of each safetensors file that the model was converted from, if any. A path outside the
    /// model store is not checked.
    ///
    /// # Errors
    /// A description of the damage, with the command that repairs it.
    pub fn verify_installed_model_unchanged(
        &self,
        path: &Path,
        digest: &str,
    ) -> Result<Vec<String>, String> {
        let index = self.read_index().unwrap_or_default();
        let record = index.records().iter().find(|record| self.model_path(record) == path);
        // The digest does not cover the projector.
        let is_intact = |blob: Blob| {
            matches!(
                verify_file(&self.blob_path(&blob.sha256), blob, &StopFlag::default(), &|_| {}),
                Ok(FileIntegrityStatus::Ok)
            )
        };
        let Some(record) = record else { return Ok(Vec::new()) };
        if record.weights_digest() == digest && record.projector.is_none_or(is_intact) {
            return Ok(record.converted_from.iter().map(|it| it.sha256.to_hex()).collect());
        }
        let reason = match self
            .verify_files_and_record_damage(record, &StopFlag::default(), &|_| {})
            .map_err(|error| error.to_string())?
        {
            FileIntegrityStatus::Ok => {
                return Err(
                    "model verification failed: its files changed while being read".to_owned()
                );
            }
            FileIntegrityStatus::Damaged { reason } => reason,
            FileIntegrityStatus::Missing => "a file of the model is missing".to_owned(),
        };
        Err(self
            .installed_model_from_record(&ModelRecord { damage: Some(reason), ..record.clone() })
            .damage
            .unwrap_or_default())
    }

    /// Hashes all files of a model, and records in the index whether it is damaged.
    fn verify_files_and_record_damage(
        &self,
        record: &ModelRecord,
        stop: &StopFlag,
        on_progress: ProgressCallbackRef<'_>,
    ) -> Result<FileIntegrityStatus, ModelStoreError> {
        let (mut status, mut done_bytes) = (FileIntegrityStatus::Ok, 0);
        for blob in record.blobs() {
            let report = |bytes| {
                on_progress(PullProgress::new(
                    PullStage::Verifying,
                    done_bytes + bytes,
                    record.total_bytes(),
                ))
            };
            if status == FileIntegrityStatus::Ok {
                status = verify_file(&self.blob_path(&blob.sha256), blob, stop, &report)?;
            }
            done_bytes += blob.bytes;
        }
        let damage = match &status {
            FileIntegrityStatus::Damaged { reason } => Some(sanitize_index_text(reason)),
            FileIntegrityStatus::Ok | FileIntegrityStatus::Missing => None,
        };
        if let Err(error) =
            self.update_records_with_same_files(record, |it| it.damage.clone_from(&damage))
        {
            tracing::warn!(model = %record.name, %error, "failed to store the result of the model's integrity check");
        }
        Ok(status)
    }
}

/// Checks the model file at `path` against its expected size and SHA-256.
pub(crate) fn verify_file(
    path: &Path,
    Blob { sha256, bytes }: Blob,
    stop: &StopFlag,
    on_progress: &dyn Fn(u64),
) -> Result<FileIntegrityStatus, ModelStoreError> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(FileIntegrityStatus::Missing);
        }
        Err(error) => return Err(ModelStoreError::io(path, error)),
    };
    let actual_bytes = file.metadata().map_err(|error| ModelStoreError::io(path, error))?.len();
    if actual_bytes != bytes {
        let reason = format!("model file has {actual_bytes} bytes, expected {bytes}");
        return Ok(FileIntegrityStatus::Damaged { reason });
    }
    match hash_file(&mut file, stop, on_progress) {
        Ok(None) => Err(ModelStoreError::Cancelled),
        Ok(Some((hasher, _))) => {
            let actual = finalize_sha256(hasher);
            let reason = || format!("SHA-256 mismatch: got {actual}");
            let is_intact = actual == sha256;
            Ok(if is_intact {
                FileIntegrityStatus::Ok
            } else {
                FileIntegrityStatus::Damaged { reason: reason() }
            })
        }
        // A read error counts as damage too.
        Err(error) => {
            Ok(FileIntegrityStatus::Damaged { reason: format!("failed to read the file: {error}") })
        }
    }
}
