//! Hashes installed models again.

use std::fs::File;
use std::path::Path;

use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::index::{ModelRecord, clean};
use bizra_domain::model_store::listing::{FileCondition, VerifiedModel};
use bizra_domain::model_store::{Blob, ModelName, PullProgress, PullStage};

use crate::models::part::{StopFlag, finish, hash};
use crate::models::{ModelStore, ModelStoreError, Tell, repair};

impl ModelStore {
    /// Hashes the file of each installed model, or of the one that is named. Blocks for as long as
    /// reading them takes.
    ///
    /// # Errors
    /// When there is no such model, the index cannot be read, or `stop` says so. A damaged file is
    /// no error.
    pub fn verify(
        &self,
        name: Option<&ModelName>,
        stop: &StopFlag,
        tell: Tell<'_>,
    ) -> Result<Vec<VerifiedModel>, ModelStoreError> {
        let index = self.index()?;
        if let Some(name) = name
            && index.find(name).is_none()
        {
            return Err(self.unknown(name.as_str(), &ModelCatalogue::default()));
        }
        let records = index.records().iter();
        let records = records.filter(|record| name.is_none_or(|name| record.name.is_same(name)));
        let mut verified = Vec::new();
        for record in records {
            let condition = self.check(record, stop, tell)?;
            let (name, repair) =
                (record.name.clone(), (condition != FileCondition::Ok).then(|| repair(record)));
            verified.push(VerifiedModel { name, sha256: record.sha256, condition, repair });
        }
        Ok(verified)
    }

    /// Confirms that the model at `path`, whose bytes have the BLAKE3 `digest`, is what was installed. Hashes the weights
    /// with SHA-256 only if that digest is new. Any path outside the store passes.
    ///
    /// # Errors
    /// The fault, with the command that repairs it.
    pub fn confirm(&self, path: &Path, digest: &str) -> Result<(), String> {
        let index = self.index().unwrap_or_default();
        let record = index.records().iter().find(|record| self.path(record) == path);
        // The digest does not cover the projector.
        let is_sound = |blob: Blob| {
            matches!(
                condition(&self.blob(&blob.sha256), blob, &StopFlag::default(), &|_| {}),
                Ok(FileCondition::Ok)
            )
        };
        let is_known = |it: &ModelRecord| {
            it.digest.as_deref() == Some(digest) && it.projector.is_none_or(is_sound)
        };
        let Some(record) = record.filter(|it| !is_known(it)) else {
            return Ok(());
        };
        let reason = match self
            .check(record, &StopFlag::default(), &|_| {})
            .map_err(|error| error.to_string())?
        {
            FileCondition::Ok => {
                // Only saves the next check.
                let _ = self.annotate(record, |it| it.digest = Some(digest.to_owned()));
                return Ok(());
            }
            FileCondition::Damaged { reason } => reason,
            FileCondition::Missing => "a file is missing".to_owned(),
        };
        Err(self
            .describe(&ModelRecord { damage: Some(reason), ..record.clone() })
            .damage
            .unwrap_or_default())
    }

    /// Hashes all files of a model, and notes in the index whether it is damaged.
    fn check(
        &self,
        record: &ModelRecord,
        stop: &StopFlag,
        tell: Tell<'_>,
    ) -> Result<FileCondition, ModelStoreError> {
        let (mut found, mut done) = (FileCondition::Ok, 0);
        for blob in record.blobs() {
            let told = |bytes| {
                tell(PullProgress::of(PullStage::Verifying, done + bytes, record.total_bytes()))
            };
            if found == FileCondition::Ok {
                found = condition(&self.blob(&blob.sha256), blob, stop, &told)?;
            }
            done += blob.bytes;
        }
        let damage = match &found {
            FileCondition::Damaged { reason } => Some(clean(reason)),
            FileCondition::Ok | FileCondition::Missing => None,
        };
        if let Err(error) = self.annotate(record, |it| it.damage.clone_from(&damage)) {
            tracing::warn!(model = %record.name, %error, "the result of a check was not stored");
        }
        Ok(found)
    }
}

/// Whether the file at `path` is what it is called.
pub(super) fn condition(
    path: &Path,
    Blob { sha256, bytes }: Blob,
    stop: &StopFlag,
    tell: &dyn Fn(u64),
) -> Result<FileCondition, ModelStoreError> {
    let mut file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            return Ok(FileCondition::Missing);
        }
        Err(error) => return Err(ModelStoreError::io(path, error)),
    };
    let found = file.metadata().map_err(|error| ModelStoreError::io(path, error))?.len();
    if found != bytes {
        let reason = format!("it has {found} bytes where {bytes} were installed");
        return Ok(FileCondition::Damaged { reason });
    }
    match hash(&mut file, stop, tell) {
        Ok(None) => Err(ModelStoreError::Cancelled),
        Ok(Some((hasher, _))) => {
            let found = finish(hasher);
            let reason = || format!("its SHA-256 is {found}");
            let is_sound = found == sha256;
            Ok(if is_sound {
                FileCondition::Ok
            } else {
                FileCondition::Damaged { reason: reason() }
            })
        }
        // A disk that cannot read it back is damage too.
        Err(error) => Ok(FileCondition::Damaged { reason: format!("it cannot be read: {error}") }),
    }
}
