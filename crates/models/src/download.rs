//! Executes a [`PullPlan`]: downloads files, resumes after failures, and installs them only if their SHA-256 matches.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bizra_backends::upstream::root_cause_message;
use bizra_domain::model_store::index::ModelRecord;
use bizra_domain::model_store::listing::FileIntegrityStatus;
use bizra_domain::model_store::transfer::{FAILURES_MAX, StallDetector, retry_backoff};
use bizra_domain::model_store::{Blob, ModelName, PullProgress, PullStage};
use bizra_engine::convert::SIDE_FILE_BYTES_MAX;
use bizra_os::clock;
use futures_util::StreamExt;
use reqwest::Url;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

use crate::conversion::GgufConversionPlan;
use crate::hub::{HubAttemptError, HubClient, HubDownloadResponse};
use crate::index::{StagedFile, StagedModel};
use crate::listing::UnfinishedPullRecord;
use crate::partial_file::{PartialFile, StopFlag};
use crate::plan::{
    FileToDownload, HubRepositoryEntry, InstallMethod, PullPlan, add_hint_to_hub_access_error,
};
use crate::verify::verify_file;
use crate::{CHUNK_BYTES, InstalledModel, ModelStore, ModelStoreError};

/// Retry interval for the lock of a file that another process is downloading.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Shared callback that receives the progress of a model download, callable from any thread.
pub type SharedProgressCallback = Arc<dyn Fn(PullProgress) + Send + Sync>;

/// Downloader for the files of one model or llama.cpp build, which reports their combined progress.
#[derive(Clone)]
pub(crate) struct FileSetDownloader {
    store: ModelStore,
    hub: HubClient,
    name: ModelName,
    /// Combined size of the files that have finished downloading, in bytes.
    done_bytes: u64,
    total_bytes: u64,
    on_progress: SharedProgressCallback,
    stop: StopFlag,
}

/// Downloads and installs the model of `plan`. Files that exist on this machine or on a peer are not downloaded from
/// the Hugging Face Hub, and an interrupted pull is resumed. Dropping the future keeps the partial download.
///
/// # Errors
/// See [`ModelStoreError`]. Nothing is installed on error.
pub async fn pull(
    store: &ModelStore,
    hub: &HubClient,
    plan: &PullPlan,
    now_ms: u64,
    on_progress: SharedProgressCallback,
) -> Result<InstalledModel, ModelStoreError> {
    let downloader =
        FileSetDownloader::new(store, hub, &plan.name, plan.total_bytes(), on_progress);
    // Cancel the blocking tasks when this future is dropped.
    let _guard = downloader.stop.drop_guard();
    let limit = hub.timeouts().total;
    let result = timeout(limit, Box::pin(downloader.download_and_install(plan, now_ms)))
        .await
        .unwrap_or(Err(ModelStoreError::Timeout(limit.as_secs())));
    match plan.source.split_once('@') {
        Some((repository, _)) => {
            result.map_err(|error| add_hint_to_hub_access_error(error, hub, repository))
        }
        None => result,
    }
}

impl FileSetDownloader {
    pub(crate) fn new(
        store: &ModelStore,
        hub: &HubClient,
        name: &ModelName,
        total_bytes: u64,
        on_progress: SharedProgressCallback,
    ) -> Self {
        Self {
            store: store.clone(),
            hub: hub.clone(),
            name: name.clone(),
            done_bytes: 0,
            total_bytes,
            on_progress,
            stop: StopFlag::default(),
        }
    }

    async fn download_and_install(
        mut self,
        plan: &PullPlan,
        now_ms: u64,
    ) -> Result<InstalledModel, ModelStoreError> {
        let blobs: Vec<Blob> = plan.files.iter().map(|file| file.blob).collect();
        let first_sha256 = blobs.first().map(|blob| blob.sha256);
        self.run_blocking(move |this| this.store.check_installable(&this.name, first_sha256))
            .await?;
        let mut lock = self
            .wait_for_lock(|this| {
                this.store.create_dirs()?;
                PartialFile::open_path(
                    &this.store,
                    this.store.unfinished_pull_record_path(&this.name),
                )
            })
            .await?;
        let dir = lock.path().with_extension("d");
        let pending =
            UnfinishedPullRecord { name: plan.name.clone(), source: plan.source.clone(), blobs };
        // Partial files of another revision would otherwise never be removed.
        let previous_blobs = self
            .store
            .unfinished_pulls()
            .into_iter()
            .filter(|it| it.name.eq_ignore_case(&plan.name))
            .flat_map(|it| it.blobs);
        for blob in previous_blobs.filter(|blob| !pending.blobs.contains(blob)) {
            PartialFile::open(&self.store, &blob.sha256)?.map(PartialFile::discard).transpose()?;
        }
        lock.reset_to_empty()?;
        lock.append(&serde_json::to_vec(&pending).unwrap_or_default())?;
        let result = self.install(plan, &dir, now_ms).await;
        let _ = fs::remove_dir_all(&dir);
        if result.is_ok() || self.store.downloaded_bytes(&pending.blobs) == 0 {
            lock.discard()?;
        }
        result
    }

    async fn install(
        &mut self,
        plan: &PullPlan,
        dir: &Path,
        now_ms: u64,
    ) -> Result<InstalledModel, ModelStoreError> {
        let PullPlan { name, licence, source, file_name, files, method } = plan.clone();
        let mut staged = StagedModel {
            name,
            files: Vec::new(),
            has_projector: false,
            converted_from: Vec::new(),
            licence,
            source,
            file_name,
            now_ms,
        };
        match method {
            InstallMethod::Link(cached) => {
                return self
                    .run_blocking(move |this| {
                        this.store.link_cached_model(
                            &cached,
                            now_ms,
                            &this.stop,
                            &*this.on_progress,
                        )
                    })
                    .await;
            }
            InstallMethod::Gguf { has_projector, converted_from } => {
                (staged.has_projector, staged.converted_from) = (has_projector, converted_from);
                staged.files = self.stage_files(&files, 0).await?;
            }
            InstallMethod::Convert { repository, tag, weight_file_names, config_files } => {
                self.download_config_files(dir, &config_files).await?;
                staged.converted_from = files.iter().map(|file| file.blob).collect();
                let (weights, dir) = (staged.converted_from.clone(), dir.to_owned());
                let (model_name, config_dir) = (repository.clone(), dir.clone());
                let conversion = self
                    .run_blocking(move |this| {
                        GgufConversionPlan::plan(
                            &config_dir,
                            &model_name,
                            tag.as_deref(),
                            &weights,
                            this.store.detect_model_memory_budget(),
                        )
                    })
                    .await?;
                staged.file_name = format!(
                    "{}-{}.gguf",
                    repository.rsplit('/').next().unwrap_or_default(),
                    conversion.quantization
                );
                let is_same_conversion = |_: &InstalledModel, it: &ModelRecord| {
                    it.source == staged.source && it.quantization == conversion.quantization
                };
                let existing = match self.store.find_intact_model_record(is_same_conversion) {
                    Some(record) => {
                        self.run_blocking(move |this| {
                            this.find_local_copy(Blob {
                                sha256: record.sha256,
                                bytes: record.bytes,
                            })
                        })
                        .await?
                    }
                    None => None,
                };
                staged.files.push(match existing {
                    Some(converted) => converted,
                    None => {
                        let weights = self.stage_files(&files, conversion.bytes).await?;
                        self.run_blocking(move |this| {
                            this.convert_weights_to_gguf(
                                &conversion,
                                &dir,
                                &weight_file_names,
                                weights,
                            )
                        })
                        .await?
                    }
                });
            }
        }
        self.run_blocking(move |this| this.store.install_staged(staged)).await
    }

    async fn download_config_files(
        &self,
        dir: &Path,
        files: &[(HubRepositoryEntry, Url)],
    ) -> Result<(), ModelStoreError> {
        let _ = fs::remove_dir_all(dir);
        for (entry, url) in files {
            let (bytes, _) = self.hub.get_bytes(url, SIDE_FILE_BYTES_MAX as usize).await?;
            if !entry.matches_content_hash(&bytes) {
                let reason = format!(
                    "{} does not match the digest that the Hugging Face Hub lists; try again",
                    entry.path
                );
                return Err(ModelStoreError::Repository { name: self.name.to_string(), reason });
            }
            let path = dir.join(&entry.path);
            let result = fs::create_dir_all(path.parent().unwrap_or(dir))
                .and_then(|()| fs::write(&path, bytes));
            result.map_err(|source| ModelStoreError::io(&path, source))?;
        }
        Ok(())
    }

    /// Converts `weights` to GGUF and deletes the source files. The source files are kept for a retry if the conversion
    /// was cancelled or the disk was full.
    fn convert_weights_to_gguf(
        &self,
        conversion: &GgufConversionPlan,
        dir: &Path,
        weight_file_names: &[String],
        weights: Vec<StagedFile>,
    ) -> Result<StagedFile, ModelStoreError> {
        for (name, file) in weight_file_names.iter().zip(&weights) {
            let result =
                std::path::absolute(&file.path).and_then(|target| symlink(target, dir.join(name)));
            result.map_err(|source| ModelStoreError::io(dir, source))?;
        }
        let result = conversion.convert_to_gguf(&self.store, dir, &self.stop, &*self.on_progress);
        if !matches!(result, Err(ModelStoreError::Cancelled | ModelStoreError::DiskFull(_))) {
            weights.into_iter().for_each(StagedFile::discard);
        }
        result
    }

    /// Finds a local copy of each file or downloads it, ready for installation. Fails before the first download unless
    /// all files plus `extra_disk_bytes` fit on the disk.
    pub(crate) async fn stage_files(
        &mut self,
        files: &[FileToDownload],
        extra_disk_bytes: u64,
    ) -> Result<Vec<StagedFile>, ModelStoreError> {
        let mut local_copies = Vec::new();
        for FileToDownload { blob, .. } in files.iter().cloned() {
            let local_copy = self.run_blocking(move |this| this.find_local_copy(blob)).await?;
            self.done_bytes += local_copy.as_ref().map_or(0, |_| blob.bytes);
            local_copies.push(local_copy);
        }
        let missing: Vec<Blob> = files
            .iter()
            .zip(&local_copies)
            .filter(|(_, local_copy)| local_copy.is_none())
            .map(|(file, _)| file.blob)
            .collect();
        if !missing.is_empty() {
            self.store.ensure_free_space(
                missing.iter().map(|it| it.bytes).sum::<u64>()
                    - self.store.downloaded_bytes(&missing)
                    + extra_disk_bytes,
            )?;
        }
        let mut staged = Vec::new();
        for (file, local_copy) in files.iter().zip(local_copies) {
            staged.push(match local_copy {
                Some(local_copy) => local_copy,
                None => {
                    let downloaded = self.download_file(file).await?;
                    self.done_bytes += file.blob.bytes;
                    downloaded
                }
            });
        }
        Ok(staged)
    }

    /// Looks for a verified copy of the model file `blob` in the model store or in another application's cache.
    fn find_local_copy(&self, blob: Blob) -> Result<Option<StagedFile>, ModelStoreError> {
        let report = |bytes| self.report_progress(PullStage::Checking, bytes, None);
        for path in [self.store.blob_path(&blob.sha256)]
            .into_iter()
            .chain(self.store.caches.find_by_sha256(&blob.sha256))
        {
            match verify_file(&path, blob, &self.stop, &report) {
                Ok(FileIntegrityStatus::Ok) => {
                    return Ok(Some(StagedFile { blob, path, part: None, is_external: true }));
                }
                Err(error @ ModelStoreError::Cancelled) => return Err(error),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(None)
    }

    /// Retries `try_lock` until no other process is downloading the same file, and returns the locked partial file.
    async fn wait_for_lock(
        &self,
        try_lock: impl Fn(&Self) -> Result<Option<PartialFile>, ModelStoreError> + Copy + Send + 'static,
    ) -> Result<PartialFile, ModelStoreError> {
        loop {
            if let Some(part) = self.run_blocking(try_lock).await? {
                return Ok(part);
            }
            self.report_progress(PullStage::Waiting, 0, None);
            tokio::time::sleep(LOCK_RETRY_INTERVAL).await;
        }
    }

    /// Downloads a file and verifies its SHA-256.
    async fn download_file(&self, file: &FileToDownload) -> Result<StagedFile, ModelStoreError> {
        let blob = file.blob;
        let part =
            self.wait_for_lock(move |this| PartialFile::open(&this.store, &blob.sha256)).await?;
        // The pull that had the lock may have installed it.
        if self.store.blob_path(&blob.sha256).exists()
            && let Some(local_copy) =
                self.run_blocking(move |this| this.find_local_copy(blob)).await?
        {
            self.run_blocking_with_file(part, |_, part| part.discard()).await?;
            return Ok(local_copy);
        }
        let mut part = self
            .run_blocking_with_file(part, move |this, mut part| {
                part.rehash_for_resume(blob.bytes, &this.stop, &|bytes| {
                    this.report_progress(PullStage::Checking, bytes, None)
                })?;
                Ok(part)
            })
            .await?;
        part = self.copy_from_peer(part, blob).await?;
        let mut may_restart = file.url.is_some();
        loop {
            part = self.download_remaining(part, file).await?;
            let actual = part.sha256();
            if actual == blob.sha256 {
                return self
                    .run_blocking_with_file(part, |_, part| {
                        part.sync().map(|()| StagedFile::from_partial(part))
                    })
                    .await;
            }
            // A resumed download may mix versions, so restart it once. A mismatch in a single response is final.
            if part.is_resumed && may_restart {
                may_restart = false;
                part = self
                    .run_blocking_with_file(part, |_, mut part| {
                        part.reset_to_empty().map(|()| part)
                    })
                    .await?;
                continue;
            }
            self.run_blocking_with_file(part, |_, part| part.discard()).await?;
            return Err(ModelStoreError::DigestMismatch { found: actual, expected: blob.sha256 });
        }
    }

    /// Copies as much of a model file as peer nodes can provide, appending it to the partial download.
    async fn copy_from_peer(
        &self,
        mut part: PartialFile,
        blob: Blob,
    ) -> Result<PartialFile, ModelStoreError> {
        let Some(peers) = &self.hub.peers else { return Ok(part) };
        while part.bytes_written() < blob.bytes
            && let Some((peer, mut chunks)) =
                peers.stream_file_from_peer(blob.sha256, part.bytes_written()).await
        {
            let (start_offset, started_at, timeouts) =
                (part.bytes_written(), Instant::now(), self.hub.timeouts());
            let mut stall_detector =
                StallDetector::new(timeouts.rate_window, timeouts.window_bytes_min, Duration::ZERO);
            while let Ok(Some(chunk)) = timeout(timeouts.idle, chunks.next()).await
                && (1..=blob.bytes - part.bytes_written()).contains(&(chunk.len() as u64))
                && stall_detector
                    .record_and_check_throughput(chunk.len() as u64, started_at.elapsed())
            {
                part = self
                    .run_blocking_with_file(part, move |_, mut part| {
                        part.append(&chunk).map(|()| part)
                    })
                    .await?;
                // If the peer's bytes fail verification, the download restarts from the hub.
                part.is_resumed = true;
                self.report_progress(
                    PullStage::Downloading,
                    part.bytes_written(),
                    Some(format!("copying from peer {peer}")),
                );
            }
            if part.bytes_written() - start_offset < timeouts.window_bytes_min {
                break;
            }
        }
        Ok(part)
    }

    /// Downloads the rest of a partial file from the Hugging Face Hub, retrying with backoff.
    async fn download_remaining(
        &self,
        mut part: PartialFile,
        file: &FileToDownload,
    ) -> Result<PartialFile, ModelStoreError> {
        let total = file.blob.bytes;
        let mut failures = 0;
        while part.bytes_written() < total {
            let start_offset = part.bytes_written();
            let result = match &file.url {
                Some(url) if !self.hub.is_offline() => {
                    self.hub.start_download(url, start_offset, Some(total), part.etag()).await
                }
                None if !self.hub.is_offline() => {
                    Err(HubAttemptError::Fatal(ModelStoreError::Peer(format!(
                        "a file of {} is not available locally or from a peer; import it, or pull again when the peer is back online",
                        self.name
                    ))))
                }
                _ => Err(HubAttemptError::Fatal(ModelStoreError::Offline(self.name.clone()))),
            };
            let (reason, retry_after) = match result {
                Ok(response) => match self.receive_body(part, response, total).await? {
                    (received, None) => {
                        part = received;
                        continue;
                    }
                    (received, Some(reason)) => {
                        part = received;
                        (reason, None)
                    }
                },
                Err(HubAttemptError::Restart) => {
                    part = self
                        .run_blocking_with_file(part, |_, mut part| {
                            part.reset_to_empty().map(|()| part)
                        })
                        .await?;
                    (
                        "the hub cannot serve the requested range to resume the download"
                            .to_owned(),
                        None,
                    )
                }
                Err(HubAttemptError::Retry { reason, after }) => (reason, after),
                Err(HubAttemptError::Fatal(error)) => {
                    return Err(discard_empty_file_on_error(part, error));
                }
            };
            // A trickle does not count as progress, or retries would never end.
            let is_progress = part.bytes_written().saturating_sub(start_offset)
                >= self.hub.timeouts().window_bytes_min;
            failures = if is_progress { 1 } else { failures + 1 };
            let Some(backoff) = retry_backoff(
                failures,
                self.hub.timeouts().initial_backoff,
                clock::random_fraction(),
                retry_after,
            ) else {
                return Err(discard_empty_file_on_error(
                    part,
                    ModelStoreError::RetriesExhausted { tries: FAILURES_MAX, reason },
                ));
            };
            self.report_progress(PullStage::Pausing, part.bytes_written(), Some(reason));
            tokio::time::sleep(backoff).await;
            if part.bytes_written() > 0 {
                part.is_resumed = true;
            }
        }
        Ok(part)
    }

    /// Writes the response body to `part`. Also returns the reason if the body ends early; received bytes are kept.
    async fn receive_body(
        &self,
        mut part: PartialFile,
        body: HubDownloadResponse,
        total_bytes: u64,
    ) -> Result<(PartialFile, Option<String>), ModelStoreError> {
        let HubDownloadResponse { mut response, is_appended, etag } = body;
        part = self
            .run_blocking_with_file(part, move |_, mut part| {
                if !is_appended {
                    part.reset_to_empty()?;
                }
                part.set_etag(etag.as_deref())?;
                Ok(part)
            })
            .await?;
        let timeouts = *self.hub.timeouts();
        let started_at = Instant::now();
        let mut stall_detector =
            StallDetector::new(timeouts.rate_window, timeouts.window_bytes_min, Duration::ZERO);
        let mut buffer = Vec::with_capacity(CHUNK_BYTES);
        loop {
            let received_bytes = part.bytes_written() + buffer.len() as u64;
            self.report_progress(PullStage::Downloading, received_bytes, None);
            let chunk = timeout(timeouts.idle, response.chunk()).await;
            let failure = match chunk {
                Ok(Ok(Some(chunk))) => {
                    if chunk.len() as u64 > total_bytes - received_bytes {
                        self.run_blocking_with_file(part, |_, part| part.discard()).await?;
                        return Err(ModelStoreError::SizeExceeded(total_bytes));
                    }
                    buffer.extend_from_slice(&chunk);
                    let is_fast_enough = stall_detector
                        .record_and_check_throughput(chunk.len() as u64, started_at.elapsed());
                    (!is_fast_enough).then(|| "transfer too slow".to_owned())
                }
                Ok(Ok(None)) if received_bytes == total_bytes => None,
                Ok(Ok(None)) => Some("response ended early".to_owned()),
                Ok(Err(error)) => Some(root_cause_message(&error)),
                Err(_) => Some(format!("no data received for {} s", timeouts.idle.as_secs_f64())),
            };
            let is_complete = part.bytes_written() + buffer.len() as u64 == total_bytes;
            if buffer.len() >= CHUNK_BYTES || failure.is_some() || is_complete {
                let chunk = std::mem::replace(&mut buffer, Vec::with_capacity(CHUNK_BYTES));
                part = self
                    .run_blocking_with_file(part, move |_, mut part| {
                        part.append(&chunk).map(|()| part)
                    })
                    .await?;
            }
            if is_complete {
                return self.expect_eof(part, response).await.map(|part| (part, None));
            }
            if failure.is_some() {
                return Ok((part, failure));
            }
        }
    }

    /// Checks that the response has no data after the expected last byte.
    async fn expect_eof(
        &self,
        part: PartialFile,
        mut response: reqwest::Response,
    ) -> Result<PartialFile, ModelStoreError> {
        match timeout(self.hub.timeouts().idle, response.chunk()).await {
            Ok(Ok(Some(chunk))) if !chunk.is_empty() => {
                let total = part.bytes_written();
                self.run_blocking_with_file(part, |_, part| part.discard()).await?;
                Err(ModelStoreError::SizeExceeded(total))
            }
            // All bytes have arrived, so it does not matter whether the body ends cleanly.
            _ => {
                self.report_progress(PullStage::Downloading, part.bytes_written(), None);
                Ok(part)
            }
        }
    }

    /// Reports download progress: `bytes` of the current file are done. `reason` says why a retry is pending, or where
    /// the file comes from.
    fn report_progress(&self, stage: PullStage, bytes: u64, reason: Option<String>) {
        (self.on_progress)(PullProgress {
            stage,
            bytes: (self.done_bytes + bytes).min(self.total_bytes),
            total: self.total_bytes,
            reason,
        });
    }

    /// Runs `work` on Tokio's blocking thread pool.
    async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, ModelStoreError> + Send + 'static,
    ) -> Result<T, ModelStoreError> {
        let this = self.clone();
        let result = spawn_blocking(move || work(&this)).await;
        result.map_err(|_| ModelStoreError::Panicked)?
    }

    async fn run_blocking_with_file<T: Send + 'static>(
        &self,
        part: PartialFile,
        work: impl FnOnce(&Self, PartialFile) -> Result<T, ModelStoreError> + Send + 'static,
    ) -> Result<T, ModelStoreError> {
        self.run_blocking(move |this| work(this, part)).await
    }
}

/// Deletes the partial download `part` if it is empty, and passes `error` through.
fn discard_empty_file_on_error(part: PartialFile, error: ModelStoreError) -> ModelStoreError {
    if part.bytes_written() == 0 {
        StagedFile::from_partial(part).discard();
    }
    error
}
