//! Resolves a model name to the files that a pull needs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

use bizra_domain::model_store::catalogue::{
    CatalogueEntry, DownloadSource, ModelCatalogue, ModelFile,
};
use bizra_domain::model_store::hub::{
    HuggingFaceModelRef, base_name, choose_variant, find_projector, gguf_variants,
};
use bizra_domain::model_store::index::{ModelRecord, sanitize_index_text};
use bizra_domain::model_store::transfer::PermanentDownloadError;
use bizra_domain::model_store::{Blob, MODEL_BYTES_MAX, ModelName, SHARDS_MAX, Sha256};
use bizra_engine::convert::{SIDE_FILE_BYTES_MAX, SIDE_FILES, is_weight_file};
use bizra_proof::bytes::to_hex;
use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::BoxStream;
use reqwest::Url;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::task::spawn_blocking;

use crate::caches::ExternallyCachedModel;
use crate::hub::{HubClient, join_url};
use crate::{ModelStore, ModelStoreError};

/// Size limit of one Hugging Face Hub API response, in bytes.
const PAGE_BYTES_MAX: usize = 16 << 20;
/// Maximum pages read of a repository's file listing (1,000 files each).
const PAGES_MAX: usize = 20;

/// Source that copies model files from peer nodes instead of downloading them from the Hugging Face Hub.
pub trait PeerModelSource: Debug + Send + Sync {
    /// Finds a peer that allows copying the model `name`, and returns the peer's name and its record of the model.
    /// `only_peer` restricts the search to one peer.
    fn find_peer_with_model<'m>(
        &'m self,
        name: &'m ModelName,
        only_peer: Option<&'m str>,
    ) -> BoxFuture<'m, Result<(String, ModelRecord), String>>;

    /// Returns the name of a peer that has the model file with this SHA-256, and a stream of its bytes from `offset`.
    /// The stream ends early on any failure.
    fn stream_file_from_peer(
        &self,
        sha256: Sha256,
        offset: u64,
    ) -> BoxFuture<'_, Option<(String, BoxStream<'static, Vec<u8>>)>>;
}

/// One file of a download: its expected size and SHA-256, and its URL.
#[derive(Clone, Debug)]
pub(crate) struct FileToDownload {
    pub(crate) blob: Blob,
    /// Download URL; `None` if the file is available only on this machine or from a peer.
    pub(crate) url: Option<Url>,
}

/// Method of installing a pulled model: use its GGUF files, convert it from safetensors, or link it from a cache.
#[derive(Clone, Debug)]
pub(crate) enum InstallMethod {
    /// Install the downloaded GGUF files as they are: the model's shards, then its vision projector, if any.
    Gguf { has_projector: bool, converted_from: Vec<Blob> },
    /// Convert safetensors weights to GGUF. `config_files` includes the tokenizer files.
    Convert {
        repository: String,
        tag: Option<String>,
        weight_file_names: Vec<String>,
        config_files: Vec<(HubRepositoryEntry, Url)>,
    },
    /// There are no files to download; the model is linked from another application's cache.
    Link(ExternallyCachedModel),
}

/// Plan for downloading (pulling) a model: its files and their sources.
#[derive(Clone, Debug)]
pub struct PullPlan {
    /// Name under which the model is installed.
    pub name: ModelName,
    /// SPDX identifier or name of the license, if the publisher states one.
    pub licence: Option<String>,
    pub(crate) source: String,
    pub(crate) file_name: String,
    pub(crate) files: Vec<FileToDownload>,
    pub(crate) method: InstallMethod,
}

/// File or directory in a Hugging Face repository, as the hub's tree API lists it.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct HubRepositoryEntry {
    pub(crate) path: String,
    #[serde(default)]
    size: u64,
    /// Git object id.
    #[serde(default)]
    oid: String,
    /// Git LFS metadata of a large file; `oid` is its SHA-256.
    #[serde(default)]
    lfs: Value,
}

impl HubRepositoryEntry {
    /// Whether `bytes` match the entry's LFS SHA-256 or, for a small file, its Git object id.
    pub(crate) fn matches_content_hash(&self, bytes: &[u8]) -> bool {
        use sha1::Digest as _;

        match self.lfs["oid"].as_str() {
            Some(sha256) => bizra_proof::digest::sha256_hex(bytes) == sha256,
            None => {
                to_hex(
                    &sha1::Sha1::new_with_prefix(format!("blob {}\0", bytes.len()))
                        .chain_update(bytes)
                        .finalize(),
                ) == self.oid
            }
        }
    }
}

impl PullPlan {
    /// Returns the total size of the files in bytes, including those that are already available locally.
    #[must_use]
    pub fn total_bytes(&self) -> u64 {
        self.files.iter().map(|file| file.blob.bytes).sum()
    }

    /// Builds the download plan for the exact model file that a catalogue entry specifies.
    fn from_catalogue_entry(hub: &HubClient, entry: &CatalogueEntry, file: &ModelFile) -> Self {
        let DownloadSource::Hub { repository, revision } = &file.from;
        let url = join_url(&hub.endpoint, &[repository, "resolve", revision, &file.path]);
        Self {
            name: entry.name.clone(),
            licence: Some(entry.licence.clone()),
            source: entry.download_source(),
            file_name: base_name(&file.path).to_owned(),
            files: vec![FileToDownload {
                blob: Blob { sha256: file.sha256, bytes: file.bytes },
                url: Some(url),
            }],
            method: InstallMethod::Gguf { has_projector: false, converted_from: Vec::new() },
        }
    }

    fn from_model_record(name: &ModelName, record: ModelRecord) -> Self {
        Self {
            name: name.clone(),
            files: record.blobs().map(|blob| FileToDownload { blob, url: None }).collect(),
            licence: record.licence,
            source: record.source,
            file_name: record.file_name.unwrap_or_default(),
            method: InstallMethod::Gguf {
                has_projector: record.projector.is_some(),
                converted_from: record.converted_from,
            },
        }
    }

    /// Builds the plan for copying a model from the peer `peer_name`, which is trusted to map `name` to the right files.
    ///
    /// # Errors
    /// If the peer does not have the model or does not allow copying.
    pub async fn from_peer(
        hub: &HubClient,
        name: &ModelName,
        peer_name: &str,
    ) -> Result<Self, ModelStoreError> {
        let peers = hub.peers.as_ref().ok_or_else(|| {
            ModelStoreError::Peer(
                "copying from a peer requires a running node; start bizra-api".to_owned(),
            )
        })?;
        let (peer, record) = peers
            .find_peer_with_model(name, Some(peer_name))
            .await
            .map_err(ModelStoreError::Peer)?;
        if !record.is_valid() {
            return Err(ModelStoreError::Peer(format!(
                "peer {peer} sent an invalid description of model {name}"
            )));
        }
        Self {
            source: format!("copied from the member {peer}"),
            ..Self::from_model_record(name, record)
        }
        .validated()
    }

    /// Determines which files to download for the model `name`, using the catalogue, the hub, other applications'
    /// caches or the installed models.
    ///
    /// # Errors
    /// If the name is unknown, the hub denies access or is unreachable, or no quantization fits in memory.
    pub async fn resolve(
        store: &ModelStore,
        hub: &HubClient,
        catalogue: &ModelCatalogue,
        name: &ModelName,
    ) -> Result<Self, ModelStoreError> {
        let entry = catalogue.find(name);
        if let Some((entry, file)) = entry.and_then(|entry| Some((entry, entry.pinned_file()?))) {
            return Ok(Self::from_catalogue_entry(hub, entry, file));
        }
        let (owned_store, owned_name) = (store.clone(), name.clone());
        let lookup = spawn_blocking(move || {
            Ok::<_, ModelStoreError>((
                owned_store.read_index()?.find(&owned_name).cloned(),
                owned_store.find_in_external_caches(&owned_name),
            ))
        });
        let (installed, cached) = lookup.await.map_err(|_| ModelStoreError::Panicked)??;
        let reference = entry.and_then(|it| it.hub.as_ref()).unwrap_or(name).hub_reference();
        // Ollama's files for some architectures run only in Ollama, so prefer the hub unless offline.
        match (reference, cached, installed) {
            (Some(reference), ..) if !hub.is_offline() => {
                Self::from_repository(store, hub, name, reference).await
            }
            (_, Some(cached), _) => Ok(Self {
                name: name.clone(),
                licence: None,
                source: cached.cache_name.to_owned(),
                file_name: String::new(),
                files: Vec::new(),
                method: InstallMethod::Link(cached),
            }),
            (_, _, Some(record)) => Ok(Self::from_model_record(name, record)),
            (Some(_), ..) => Err(ModelStoreError::Offline(name.clone())),
            // A peer is trusted to resolve a name only if the user names that peer.
            (None, ..) => Err(
                match OptionFuture::from(
                    hub.peers.as_ref().map(|it| it.find_peer_with_model(name, None)),
                )
                .await
                {
                    Some(Ok((peer, _))) => ModelStoreError::Peer(format!(
                        "only a peer has {name}; to trust its files: bizra models pull {name} --from {peer}"
                    )),
                    _ => store.not_found_error(name.as_str(), catalogue),
                },
            ),
        }
    }

    async fn from_repository(
        store: &ModelStore,
        hub: &HubClient,
        name: &ModelName,
        reference: HuggingFaceModelRef<'_>,
    ) -> Result<Self, ModelStoreError> {
        let HuggingFaceModelRef { repository, tag } = reference;
        let repository_error =
            |reason: String| ModelStoreError::Repository { name: reference.to_string(), reason };
        let listing = list_repository(hub, repository)
            .await
            .map_err(|error| add_hint_to_hub_access_error(error, hub, repository))?;
        let RepositoryListing { revision, licence, entries } = &listing;
        let file_url =
            |path: &str| join_url(&hub.endpoint, &[repository, "resolve", revision, path]);
        let plan_file = |path: &str| {
            let entry = &entries[path];
            match entry.lfs["oid"].as_str().map(Sha256::from_hex) {
                Some(Ok(sha256)) => Ok(FileToDownload {
                    blob: Blob { sha256, bytes: entry.size },
                    url: Some(file_url(path)),
                }),
                // The hub masks the digests of a gated repository.
                Some(Err(_)) => Err(add_hint_to_hub_access_error(
                    PermanentDownloadError::TokenMissing(403).into(),
                    hub,
                    repository,
                )),
                None => Err(repository_error(format!(
                    "the hub lists no SHA-256 digest for {}",
                    sanitize_index_text(path)
                ))),
            }
        };
        let sizes: BTreeMap<&str, u64> =
            entries.values().map(|it| (it.path.as_str(), it.size)).collect();
        let variants = gguf_variants(&sizes);
        let weights: Vec<&str> =
            sizes.keys().copied().filter(|path| is_weight_file(path)).collect();
        let (paths, method) = if !variants.is_empty() {
            let store = store.clone();
            let memory = spawn_blocking(move || store.detect_model_memory_budget())
                .await
                .map_err(|_| ModelStoreError::Panicked)?;
            let chosen = choose_variant(&variants, tag, &[], memory)
                .map_err(|error| repository_error(sanitize_index_text(&error.to_string())))?;
            let projector = find_projector(&sizes);
            let method = InstallMethod::Gguf {
                has_projector: projector.is_some(),
                converted_from: Vec::new(),
            };
            (chosen.paths.iter().map(String::as_str).chain(projector).collect(), method)
        } else if !weights.is_empty() && sizes.contains_key("config.json") {
            let config_files = SIDE_FILES
                .iter()
                .filter_map(|path| entries.get(*path))
                .filter(|it| it.size <= SIDE_FILE_BYTES_MAX);
            let method = InstallMethod::Convert {
                repository: format!("hf.co/{repository}"),
                tag: tag.map(str::to_owned),
                weight_file_names: weights.iter().map(|it| (*it).to_owned()).collect(),
                config_files: config_files.map(|it| (it.clone(), file_url(&it.path))).collect(),
            };
            (weights, method)
        } else {
            return Err(repository_error(
                "repository has neither a GGUF model nor model.safetensors with config.json"
                    .to_owned(),
            ));
        };
        Self {
            name: name.clone(),
            licence: licence.clone(),
            source: format!("{repository}@{revision}/{}", paths[0]),
            file_name: base_name(paths[0]).to_owned(),
            files: paths.iter().map(|path| plan_file(path)).collect::<Result<_, _>>()?,
            method,
        }
        .validated()
    }

    /// Validates the sizes and number of the plan's files. Rejects a file listed twice, whose second download would
    /// wait forever for the file lock of the first.
    fn validated(self) -> Result<Self, ModelStoreError> {
        let valid =
            self.files.iter().filter(|file| (1..=MODEL_BYTES_MAX).contains(&file.blob.bytes));
        let distinct: BTreeSet<_> = valid.map(|file| file.blob.sha256).collect();
        if distinct.len() == self.files.len() && distinct.len() <= SHARDS_MAX {
            return Ok(self);
        }
        let reason = "invalid model file list: too many files, or a file is empty, too large or listed twice"
            .to_owned();
        Err(ModelStoreError::Repository { name: self.name.to_string(), reason })
    }
}

impl ModelStore {
    /// Finds the model `name` in other applications' caches. Blocks on directory I/O.
    pub fn find_in_external_caches(&self, name: &ModelName) -> Option<ExternallyCachedModel> {
        self.caches.models().into_iter().find(|it| it.name.eq_ignore_case(name))
    }
}

/// File listing and license of a repository's latest revision.
struct RepositoryListing {
    /// Commit id, 40 hex digits.
    revision: String,
    licence: Option<String>,
    entries: BTreeMap<String, HubRepositoryEntry>,
}

async fn list_repository(
    hub: &HubClient,
    repository: &str,
) -> Result<RepositoryListing, ModelStoreError> {
    let invalid_response = || {
        ModelStoreError::Address(format!(
            "{} did not return a valid Hugging Face API response",
            hub.host()
        ))
    };
    async fn fetch_json_page<T: DeserializeOwned>(
        hub: &HubClient,
        url: &Url,
    ) -> Result<Option<(T, Option<Url>)>, ModelStoreError> {
        let (bytes, next) = hub.get_bytes(url, PAGE_BYTES_MAX).await?;
        Ok(serde_json::from_slice(&bytes).ok().map(|page| (page, next)))
    }
    let (info, _): (Value, _) = fetch_json_page(
        hub,
        &join_url(&hub.endpoint, &["api/models", repository, "revision/main"]),
    )
    .await?
    .ok_or_else(invalid_response)?;
    let is_commit =
        |sha: &&str| sha.len() == 40 && sha.bytes().all(|byte| byte.is_ascii_hexdigit());
    let revision = info["sha"].as_str().filter(is_commit).ok_or_else(invalid_response)?.to_owned();
    let card = &info["cardData"];
    let licence =
        card["license_name"].as_str().or(card["license"].as_str()).map(sanitize_index_text);
    let mut url = join_url(&hub.endpoint, &["api/models", repository, "tree", &revision]);
    url.set_query(Some("recursive=true"));
    let mut entries = BTreeMap::new();
    for _ in 0..PAGES_MAX {
        let (page, next): (Vec<HubRepositoryEntry>, _) =
            fetch_json_page(hub, &url).await?.ok_or_else(invalid_response)?;
        entries.extend(page.into_iter().map(|entry| (entry.path.clone(), entry)));
        let Some(next) = next else { break };
        url = next;
    }
    Ok(RepositoryListing { revision, licence, entries })
}

/// Adds advice to an access error from the hub, which responds alike for gated, private and nonexistent repositories.
pub(crate) fn add_hint_to_hub_access_error(
    error: ModelStoreError,
    hub: &HubClient,
    repository: &str,
) -> ModelStoreError {
    let mut page_url = join_url(&hub.endpoint, &[repository]);
    // A mirror's URL may hold a token.
    page_url.set_query(None);
    page_url.set_fragment(None);
    let reason = match error {
        ModelStoreError::Transfer(PermanentDownloadError::TokenMissing(status)) => format!(
            "access denied (HTTP {status}): the repository is gated, private or misspelled. Open {page_url}, accept the license if asked, and set HF_TOKEN to a token from your account's settings"
        ),
        ModelStoreError::Transfer(PermanentDownloadError::TokenRejected(status)) => format!(
            "the hub rejected this HF_TOKEN (HTTP {status}). Open {page_url} with the token's account and accept the license; also check the name, and that the token may read gated repositories"
        ),
        ModelStoreError::Transfer(PermanentDownloadError::NotFound(status)) => {
            format!("the hub has no such repository or file (HTTP {status}); check {page_url}")
        }
        error => return error,
    };
    ModelStoreError::Repository { name: format!("hf.co/{repository}"), reason }
}
