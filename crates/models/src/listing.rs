//! Lists installed models, unfinished pulls, models in other applications' caches, and the catalogue.

use std::fs;
use std::path::PathBuf;

use bizra_domain::model_store::catalogue::{CatalogueEntry, ModelCatalogue};
use bizra_domain::model_store::index::ModelRecord;
use bizra_domain::model_store::listing::ListedModel;
use bizra_domain::model_store::{Blob, ModelInstallState, ModelName};
use bizra_proof::digest::domain_separated_digest;
use serde::{Deserialize, Serialize};

use crate::{ModelStore, ModelStoreError, is_locked};

/// Maximum entries scanned in the `partial` directory, which holds unfinished downloads.
const PARTIALS_MAX: usize = 4096;

/// Record of an unfinished model download, stored as a `.pull` file: the model's name, source and files.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct UnfinishedPullRecord {
    pub(crate) name: ModelName,
    pub(crate) source: String,
    pub(crate) blobs: Vec<Blob>,
}

impl ModelStore {
    /// Returns the path of the `.pull` file that records an unfinished download of the model `name`.
    pub(crate) fn unfinished_pull_record_path(&self, name: &ModelName) -> PathBuf {
        let id = domain_separated_digest(name.as_str().to_ascii_lowercase().as_bytes());
        self.partial_dir().join(format!("{}.pull", id.to_hex()))
    }

    /// Returns all files of an unfinished model download: the partial files, then the `.pull` file that lists them.
    pub(crate) fn unfinished_pull_file_paths(
        &self,
        pending: &UnfinishedPullRecord,
    ) -> Vec<PathBuf> {
        pending
            .blobs
            .iter()
            .map(|blob| self.partial_path(&blob.sha256))
            .chain([self.unfinished_pull_record_path(&pending.name)])
            .collect()
    }

    pub(crate) fn unfinished_pulls(&self) -> Vec<UnfinishedPullRecord> {
        let paths = fs::read_dir(self.partial_dir())
            .into_iter()
            .flatten()
            .flatten()
            .take(PARTIALS_MAX)
            .map(|it| it.path());
        let pulls = paths.filter(|path| path.extension().is_some_and(|it| it == "pull"));
        pulls.filter_map(|path| serde_json::from_slice(&fs::read(path).ok()?).ok()).collect()
    }

    /// Returns the bytes of `blobs` that earlier pulls have already downloaded.
    pub(crate) fn downloaded_bytes(&self, blobs: &[Blob]) -> u64 {
        blobs
            .iter()
            .map(|blob| {
                fs::metadata(self.partial_path(&blob.sha256))
                    .map_or(0, |part| part.len().min(blob.bytes))
            })
            .sum()
    }

    /// Lists installed models sorted by name, then unfinished pulls, models in other applications' caches, and the rest
    /// of `catalogue`.
    ///
    /// # Errors
    /// When the index cannot be read.
    pub fn list(&self, catalogue: &ModelCatalogue) -> Result<Vec<ListedModel>, ModelStoreError> {
        let index = self.read_index()?;
        let mut models: Vec<_> =
            index.records().iter().map(|it| self.listed_model_from_record(it, catalogue)).collect();
        let pending = self.unfinished_pulls().into_iter().map(
            |UnfinishedPullRecord { name, source, blobs }| ListedModel {
                bytes_on_disk: self.downloaded_bytes(&blobs),
                bytes: blobs.iter().map(|blob| blob.bytes).sum(),
                source,
                ..listed_model_from_catalogue(
                    &name,
                    ModelInstallState::Partial,
                    catalogue.find(&name),
                )
            },
        );
        let cached = self.caches.models().into_iter().map(|it| ListedModel {
            bytes: it.bytes,
            bytes_on_disk: it.bytes,
            description: Some(format!("in {}; pulling links it instead of copying", it.cache_name)),
            source: it.cache_name.to_owned(),
            ..listed_model_from_catalogue(&it.name, ModelInstallState::Cached, None)
        });
        let available = catalogue.entries().iter().map(|entry| {
            listed_model_from_catalogue(&entry.name, ModelInstallState::Available, Some(entry))
        });
        for model in pending.filter(|it| it.bytes_on_disk > 0).chain(cached).chain(available) {
            if !models.iter().any(|existing| existing.name.eq_ignore_case(&model.name)) {
                models.push(model);
            }
        }
        Ok(models)
    }

    fn listed_model_from_record(
        &self,
        record: &ModelRecord,
        catalogue: &ModelCatalogue,
    ) -> ListedModel {
        let install_state = match self.has_all_files(record) {
            false => ModelInstallState::Missing,
            true if record.damage.is_some() => ModelInstallState::Damaged,
            true if is_locked(&self.blob_path(&record.sha256)) => ModelInstallState::Loaded,
            true => ModelInstallState::Installed,
        };
        // A catalogue name may have been given to a different model.
        let matches_record = |entry: &&CatalogueEntry| match entry.pinned_file() {
            Some(file) => file.sha256 == record.sha256,
            None => {
                entry.hub.as_ref().and_then(|name| Some(name.hub_reference()?.repository))
                    == record.repository()
            }
        };
        ListedModel {
            bytes: record.total_bytes(),
            bytes_on_disk: record
                .blobs()
                .map(|it| fs::metadata(self.blob_path(&it.sha256)).map_or(0, |file| file.len()))
                .sum(),
            sha256: Some(record.sha256),
            converted_from: record.converted_from.iter().map(|blob| blob.sha256).collect(),
            quantization: record.quantization.clone(),
            parameters: Some(record.parameters),
            context: record.context,
            licence: record.licence.clone(),
            source: record.source.clone(),
            ..listed_model_from_catalogue(
                &record.name,
                install_state,
                catalogue.find(&record.name).filter(matches_record),
            )
        }
    }
}

/// Builds a model list entry using only what the catalogue of downloadable models says about `name`.
fn listed_model_from_catalogue(
    name: &ModelName,
    install_state: ModelInstallState,
    entry: Option<&CatalogueEntry>,
) -> ListedModel {
    let pinned = entry.and_then(CatalogueEntry::pinned_file);
    ListedModel {
        name: name.clone(),
        state: install_state,
        bytes: entry.map_or(0, CatalogueEntry::download_bytes),
        bytes_on_disk: 0,
        sha256: pinned.map(|file| file.sha256),
        converted_from: Vec::new(),
        capabilities: entry.map(|it| it.capabilities.clone()).unwrap_or_default(),
        tried: entry.map(|it| it.tried),
        quantization: pinned.map(|file| file.quantization.clone()).unwrap_or_default(),
        parameters: None,
        context: entry.map_or(0, |it| it.context),
        licence: entry.map(|it| it.licence.clone()),
        memory_bytes: pinned.map(|file| file.memory_bytes),
        description: entry.map(|it| it.description.clone()),
        source: entry.map(CatalogueEntry::download_source).unwrap_or_default(),
    }
}
