//! Digests of model files, kept across restarts of the node. Hashing 17 GB takes minutes on a slow disk.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};

use bizra_engine::files::{FileSetFingerprint, model_files};
use bizra_engine::model::{CachedModelDigest, LoadErrorKind, ModelSource, compute_model_digest};
use bizra_os::private_file;
use tracing::warn;

const FILE_NAME: &str = "model-digests.json";

/// Cache of model digests. All functions block.
#[derive(Debug)]
pub struct ModelDigests {
    data_dir: PathBuf,
    /// By path: the [`stamp`] of the files when they were hashed, and their digest.
    known: Mutex<BTreeMap<String, (String, String)>>,
}

/// Describes the version of a model's files. It includes the inodes' change times, which no program can set back.
fn stamp(path: &Path) -> Option<String> {
    let describe = |file: PathBuf| {
        let it = fs::metadata(file).ok()?;
        // Without the device number, which can change at a reboot.
        let times = (it.mtime(), it.mtime_nsec(), it.ctime(), it.ctime_nsec());
        Some(format!("{} {} {times:?};", it.ino(), it.size()))
    };
    model_files(path).into_iter().map(describe).collect()
}

impl ModelDigests {
    /// Reads the digests that are stored in `data_dir`; none if the file is missing or unreadable.
    pub fn read(data_dir: PathBuf) -> Self {
        let bytes = fs::read(data_dir.join(FILE_NAME)).ok();
        let known = bytes.and_then(|it| serde_json::from_slice(&it).ok()).unwrap_or_default();
        Self { data_dir, known: Mutex::new(known) }
    }

    /// Returns the digest of a model whose files have not changed since they were hashed.
    pub fn get(&self, source: &ModelSource) -> Option<CachedModelDigest> {
        let ModelSource::Path(path) = source else { return None };
        let fingerprint = Some(FileSetFingerprint::for_model(path).ok()?);
        let (hashed, digest) = self.lock().get(path.to_str()?)?.clone();
        (hashed == stamp(path)?).then_some(CachedModelDigest { fingerprint, digest })
    }

    /// Returns the digest of a model, and hashes its files if necessary.
    ///
    /// # Errors
    /// If a file cannot be read.
    pub fn get_or_compute(&self, source: &ModelSource) -> Result<CachedModelDigest, LoadErrorKind> {
        let ModelSource::Path(path) = source else { return compute_model_digest(source, None) };
        if let Some(known) = self.get(source) {
            return Ok(known);
        }
        // Before hashing, so that a change meanwhile makes the entry useless.
        let before = stamp(path);
        let computed = compute_model_digest(source, None)?;
        let mut known = self.lock();
        known.retain(|path, _| Path::new(path).exists());
        let entry = before.map(|stamp| (stamp, computed.digest.clone()));
        known.extend(path.to_str().map(str::to_owned).zip(entry));
        if let Ok(bytes) = serde_json::to_vec(&*known)
            && let Err(error) = private_file::write(&self.data_dir, FILE_NAME, &bytes)
        {
            warn!(%error, "failed to store a model's digest; it will be hashed again after a restart");
        }
        Ok(computed)
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, (String, String)>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_outlasts_a_restart_but_not_a_change_that_hides_its_time() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.gguf");
        fs::write(&path, "weights").unwrap();
        let source = ModelSource::Path(path.clone());
        let restart = || ModelDigests::read(dir.path().to_owned());
        assert!(restart().get(&source).is_none());
        let digest = restart().get_or_compute(&source).unwrap().digest;
        assert_eq!(restart().get(&source).unwrap().digest, digest);

        let (modified, hashed) = (fs::metadata(&path).unwrap().modified().unwrap(), stamp(&path));
        // File times advance in ticks of a few milliseconds.
        for _ in (0..100_000).take_while(|_| stamp(&path) == hashed) {
            fs::write(&path, "altered").unwrap();
            fs::File::open(&path).unwrap().set_modified(modified).unwrap();
        }
        assert_ne!(restart().get_or_compute(&source).unwrap().digest, digest);
    }
}
