//! Installs `llama-server` into the data directory: the official llama.cpp release for this machine's GPU, or else
//! conda-forge's build.
//!
//! ```text
//! <data_dir>/engine/
//!   llama-server     symlink to the active executable; replaced atomically
//!   <build>-<id>/    an unpacked release, or a conda environment
//! ```

use std::env::consts::{ARCH, OS};
use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use bizra_backends::edge::llama_server::{
    ENGINE_DIR_NAME, LlamaServerSettings, PROGRAM, command_output, query_version,
};
use bizra_backends::upstream::sanitize_message;
use bizra_config::Config;
use bizra_domain::engine_build::{LlamaCppBuild, parse_llama_server_gpu_list};
use bizra_domain::hardware::Gpu;
use bizra_domain::model_store::{Blob, ModelName, PullProgress, PullStage, Sha256};
use bizra_engine::build_id;
use bizra_os::machine;
use bizra_os::program::find_executable;
use serde::Deserialize;
use tokio::task::spawn_blocking;

use crate::download::{FileSetDownloader, SharedProgressCallback};
use crate::hub::{HubClient, parse_secure_url};
use crate::partial_file::{PartialFile, random_file_name};
use crate::plan::FileToDownload;
use crate::{ModelStore, ModelStoreError};

/// Size limit of GitHub's list of llama.cpp releases, in bytes.
const RELEASES_BYTES_MAX: usize = 16 << 20;
/// Size limit of an unpacked llama.cpp archive, in bytes. CUDA's libraries are about 1 GB.
const UNPACKED_BYTES_MAX: u64 = 8 << 30;

/// Channel URL and archive name of micromamba, the package manager that installs conda-forge's llama.cpp build.
const MICROMAMBA: [&str; 2] =
    ["https://conda.anaconda.org/conda-forge", "micromamba-2.9.0-0.tar.bz2"];
/// Micromamba archives: CPU architecture, conda platform, size in bytes and SHA-256.
const MICROMAMBA_BUILDS: [(&str, &str, u64, &str); 2] = [
    (
        "x86_64",
        "linux-64",
        6_988_090,
        "8761c382127e6363bd9e0a2451aa3ef90d071a79133f736e2f759a3bf13040dd",
    ),
    (
        "aarch64",
        "linux-aarch64",
        8_375_287,
        "e705ffeed90ce0659eb546e4b1e1028c9eaf0bc9cc854867b19ac5ce0ba5852f",
    ),
];

/// Timeout for installing conda-forge's llama.cpp build, which is about 1 GB with CUDA.
const CONDA_TIMEOUT: Duration = Duration::from_secs(2 * 3600);

/// Inference engine available on this machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AvailableEngineInfo {
    /// `llama.cpp` or `built-in`.
    pub name: &'static str,
    /// Version of the engine, or the reason why the engine fails to start.
    pub version: Result<String, String>,
    /// Path of the executable; `None` for the built-in engine.
    pub path: Option<PathBuf>,
    /// GPUs that the engine uses.
    pub gpus: Vec<Gpu>,
    /// Whether the node uses this engine to run model files.
    pub is_used: bool,
}

/// Release object of GitHub's REST API.
#[derive(Debug, Deserialize)]
struct GitHubRelease {
    tag_name: String,
    assets: Vec<ReleaseAsset>,
}

#[derive(Debug, Deserialize)]
struct ReleaseAsset {
    name: String,
    size: u64,
    /// Checksum of the release file: `sha256:` followed by the hex digest.
    digest: Option<String>,
    browser_download_url: String,
}

/// Lists the GPUs that `program` would use; `None` if `--list-devices` fails.
fn list_gpus(program: &Path) -> Option<Vec<Gpu>> {
    command_output(program, "--list-devices")
        .ok()
        .map(|output| parse_llama_server_gpu_list(&output))
}

fn probe_llama_server(program: PathBuf) -> AvailableEngineInfo {
    let version = query_version(&program);
    AvailableEngineInfo {
        name: "llama.cpp",
        is_used: version.is_ok(),
        version,
        gpus: list_gpus(&program).unwrap_or_default(),
        path: Some(program),
    }
}

/// Lists the engines of a node with this configuration, llama.cpp first. Blocks while querying llama.cpp's version and
/// devices.
#[must_use]
pub fn list_engines(config: &Config) -> Vec<AvailableEngineInfo> {
    let builtin = AvailableEngineInfo {
        name: "built-in",
        version: Ok(build_id::engine_id().to_owned()),
        path: None,
        gpus: Vec::new(),
        is_used: true,
    };
    let settings = LlamaServerSettings::from_config(&config.inference.edge, &config.node.data_dir);
    let Some(LlamaServerSettings { program, falls_back_to_built_in, .. }) = settings else {
        return vec![builtin];
    };
    let mut server = probe_llama_server(find_executable(&program).unwrap_or(program));
    server.is_used |= !falls_back_to_built_in;
    let builtin = AvailableEngineInfo { is_used: !server.is_used, ..builtin };
    vec![server, builtin]
}

/// Installs llama.cpp: tries its build variants (such as CUDA, Vulkan or CPU) in order, and keeps the first that starts
/// on this machine. With `requested_build`, tries only that variant. Skipped builds are reported as progress, with the
/// reason.
///
/// # Errors
/// If no build can be downloaded and started. An earlier installation then stays active.
pub async fn install_llama_cpp(
    config: &Config,
    requested_build: Option<LlamaCppBuild>,
    on_progress: SharedProgressCallback,
) -> Result<AvailableEngineInfo, ModelStoreError> {
    let name = ModelName::parse("llama.cpp")?;
    let hub = HubClient::from_config(&config.inference.models)?;
    if hub.is_offline() {
        return Err(ModelStoreError::EngineInstall(
            "downloads are disabled because inference.models.offline (or HF_HUB_OFFLINE) is set"
                .to_owned(),
        ));
    }
    let root = std::path::absolute(config.node.data_dir.join(ENGINE_DIR_NAME))
        .map_err(|source| ModelStoreError::io(&config.node.data_dir, source))?;
    let store = ModelStore::from_config(config);
    store.create_dirs()?;
    let lock_path = store.unfinished_pull_record_path(&name);
    let lock = PartialFile::open_path(&store, lock_path)?
        .ok_or_else(|| ModelStoreError::DownloadInProgress(name.clone()))?;
    let installer = LlamaCppInstaller { store, hub, name, on_progress };
    let gpus = machine::detect_resources().gpus.unwrap_or_default();
    let builds = requested_build.map_or_else(
        || LlamaCppBuild::candidates_for_platform(OS, ARCH, &gpus, Path::new("/opt/rocm").is_dir()),
        |it| vec![it],
    );
    let releases = match requested_build {
        Some(LlamaCppBuild::CondaForge) => Ok(Vec::new()),
        _ => installer.fetch_releases(&config.inference.models.engine_releases).await,
    };
    let mut failures = Vec::new();
    for build in builds {
        let dir = root.join(format!("{}-{}", build.as_str(), random_file_name()?));
        match installer.try_install(build, &releases, &dir).await {
            Ok(engine) => {
                activate_installation(&root, &dir, &engine)
                    .map_err(|source| ModelStoreError::io(&root, source))?;
                lock.discard()?;
                return Ok(engine);
            }
            Err(reason) => {
                let _ = fs::remove_dir_all(&dir);
                failures.push(format!("{}: {reason}", build.as_str()));
                installer.report_status(format!("skipped {}: {reason}", build.as_str())).await;
            }
        }
    }
    lock.discard()?;
    let advice =
        "install it manually, and add llama-server to PATH or set inference.edge.llama_server";
    Err(ModelStoreError::EngineInstall(format!("{}; {advice}", failures.join("; "))))
}

/// Makes a newly installed `llama-server` the active one by updating the symlink, and removes earlier installations.
/// Running processes keep their open files.
fn activate_installation(
    engines_dir: &Path,
    install_dir: &Path,
    engine: &AvailableEngineInfo,
) -> io::Result<()> {
    let program = engine
        .path
        .as_deref()
        .and_then(|path| path.strip_prefix(engines_dir).ok())
        .unwrap_or(install_dir);
    let temp_link = install_dir.with_extension("link");
    symlink(program, &temp_link)?;
    fs::rename(&temp_link, engines_dir.join(PROGRAM))?;
    for entry in fs::read_dir(engines_dir)?
        .flatten()
        .filter(|it| it.file_name() != PROGRAM && it.path() != install_dir)
    {
        let path = entry.path();
        if let Err(error) = fs::remove_dir_all(&path).or_else(|_| fs::remove_file(&path)) {
            tracing::warn!(path = %path.display(), %error, "failed to remove an old engine installation");
        }
    }
    Ok(())
}

struct LlamaCppInstaller {
    store: ModelStore,
    hub: HubClient,
    name: ModelName,
    on_progress: SharedProgressCallback,
}

impl LlamaCppInstaller {
    async fn report_status(&self, text: String) {
        (self.on_progress)(PullProgress {
            reason: Some(text),
            ..PullProgress::new(PullStage::Waiting, 0, 0)
        });
        tokio::task::yield_now().await;
    }

    async fn fetch_releases(&self, url: &str) -> Result<Vec<GitHubRelease>, String> {
        let url =
            parse_secure_url(url).ok_or("inference.models.engine_releases is not an https URL")?;
        let (bytes, _) =
            self.hub.get_bytes(&url, RELEASES_BYTES_MAX).await.map_err(|error| match error {
                ModelStoreError::Unreachable { host, reason } => {
                    format!("{host} cannot be reached: {reason}")
                }
                error => format!("failed to download the release list: {error}"),
            })?;
        serde_json::from_slice(&bytes).map_err(|error| format!("invalid release list: {error}"))
    }

    async fn try_install(
        &self,
        build: LlamaCppBuild,
        releases: &Result<Vec<GitHubRelease>, String>,
        install_dir: &Path,
    ) -> Result<AvailableEngineInfo, String> {
        let program = match build {
            LlamaCppBuild::CondaForge => self.install_from_conda_forge(install_dir).await?,
            _ => {
                self.download_and_unpack(
                    &release_archives(build, releases.as_ref()?)?,
                    install_dir,
                )
                .await?;
                install_dir.join(PROGRAM)
            }
        };
        let engine = spawn_blocking(move || probe_llama_server(program))
            .await
            .map_err(|error| error.to_string())?;
        match &engine.version {
            Err(reason) => {
                Err(format!("llama-server failed to start: {}", sanitize_message(reason)))
            }
            Ok(_) if build.needs_gpu() && engine.gpus.is_empty() => {
                Err("no GPU found; check the driver".to_owned())
            }
            Ok(_) => Ok(engine),
        }
    }

    /// Downloads archives, checks their digests, and unpacks all into `dir`.
    async fn download_and_unpack(
        &self,
        files: &[FileToDownload],
        dir: &Path,
    ) -> Result<(), String> {
        let total = files.iter().map(|file| file.blob.bytes).sum();
        let mut downloader = FileSetDownloader::new(
            &self.store,
            &self.hub,
            &self.name,
            total,
            Arc::clone(&self.on_progress),
        );
        let archives =
            downloader.stage_files(files, 3 * total).await.map_err(|error| error.to_string())?;
        let dir = dir.to_owned();
        let task = spawn_blocking(move || {
            let result = archives.iter().try_for_each(|archive| unpack(&archive.path, &dir));
            archives.into_iter().for_each(|archive| archive.discard());
            result
        });
        task.await
            .map_err(io::Error::other)
            .flatten()
            .map_err(|error| format!("failed to unpack the archive: {error}"))
    }

    /// Installs conda-forge's llama.cpp package with micromamba, which verifies the digests that the channel lists.
    async fn install_from_conda_forge(&self, dir: &Path) -> Result<PathBuf, String> {
        let scratch = dir.with_extension("mamba");
        let result = async {
            let micromamba =
                match MICROMAMBA_BUILDS.iter().find(|(arch, ..)| OS == "linux" && *arch == ARCH) {
                    Some((_, platform, bytes, sha256)) => {
                        let blob = Blob {
                            sha256: Sha256::from_hex(sha256).map_err(|it| it.to_string())?,
                            bytes: *bytes,
                        };
                        let url = parse_secure_url(&format!(
                            "{}/{platform}/{}",
                            MICROMAMBA[0], MICROMAMBA[1]
                        ));
                        self.download_and_unpack(&[FileToDownload { blob, url }], &scratch).await?;
                        scratch.join("micromamba")
                    }
                    None => find_executable(Path::new("micromamba"))
                        .ok_or("micromamba not found in PATH")?,
                };
            self.report_status(
                "installing conda-forge's build with micromamba; this takes a few minutes"
                    .to_owned(),
            )
            .await;
            let mut command = tokio::process::Command::new(micromamba);
            command.args([
                "create",
                "--yes",
                "--quiet",
                "--override-channels",
                "--channel",
                "conda-forge",
                "llama.cpp",
            ]);
            command.arg("--prefix").arg(dir).arg("--root-prefix").arg(&scratch);
            // micromamba would register the environment in the user's home.
            command.env("HOME", &scratch).env("CONDA_PKGS_DIRS", scratch.join("pkgs"));
            // micromamba has its own CA bundle, whereas this binary uses the system's.
            command.envs(std::env::var_os("SSL_CERT_FILE").map(|file| ("MAMBA_SSL_VERIFY", file)));
            let output = tokio::time::timeout(
                CONDA_TIMEOUT,
                command.stdin(Stdio::null()).kill_on_drop(true).output(),
            )
            .await;
            let output =
                output.map_err(|_| "micromamba timed out")?.map_err(|error| error.to_string())?;
            match output.status.success() {
                true => Ok(dir.join("bin").join(PROGRAM)),
                false => Err(format!(
                    "the micromamba package manager failed to install llama.cpp: {}",
                    sanitize_message(String::from_utf8_lossy(&output.stderr).trim())
                )),
            }
        }
        .await;
        let _ = fs::remove_dir_all(&scratch);
        result
    }
}

/// Returns the archives to download for the llama.cpp variant `build`, from the newest GitHub release that has them.
/// The latest release may not, since its files are uploaded after it is published.
fn release_archives(
    build: LlamaCppBuild,
    releases: &[GitHubRelease],
) -> Result<Vec<FileToDownload>, String> {
    for GitHubRelease { tag_name, assets } in releases {
        let names: Vec<&str> = assets.iter().map(|asset| asset.name.as_str()).collect();
        let wanted = build.select_assets(OS, ARCH, tag_name, &names);
        let to_download = |asset: &ReleaseAsset| {
            let sha256 = asset.digest.as_deref().and_then(Sha256::from_prefixed_hex);
            let blob = Blob {
                sha256: sha256.ok_or_else(|| {
                    format!("release file {} has no SHA-256", sanitize_message(&asset.name))
                })?,
                bytes: asset.size.min(UNPACKED_BYTES_MAX),
            };
            Ok(FileToDownload {
                blob,
                url: Some(
                    parse_secure_url(&asset.browser_download_url)
                        .ok_or("a release file's download URL is not https")?,
                ),
            })
        };
        if !wanted.is_empty() {
            return assets
                .iter()
                .filter(|asset| wanted.contains(&asset.name.as_str()))
                .map(to_download)
                .collect();
        }
    }
    Err(format!(
        "no recent llama.cpp release has a binary of the requested build for {OS} on {ARCH}"
    ))
}

/// Unpacks a `.tar.gz` or `.tar.bz2` into one flat directory, so that the executable finds its libraries. Directory
/// components are stripped, which also prevents path traversal.
fn unpack(archive: &Path, target_dir: &Path) -> io::Result<()> {
    fs::create_dir_all(target_dir)?;
    let mut magic = [0; 2];
    File::open(archive)?.read_exact(&mut magic)?;
    let file = File::open(archive)?;
    let reader: Box<dyn Read> = match &magic {
        b"BZ" => Box::new(bzip2::read::BzDecoder::new(file)),
        _ => Box::new(flate2::read::GzDecoder::new(file)),
    };
    for entry in tar::Archive::new(reader.take(UNPACKED_BYTES_MAX)).entries()? {
        let mut entry = entry?;
        let Some(path) = entry.path()?.file_name().map(|name| target_dir.join(name)) else {
            continue;
        };
        let link = entry.link_name()?.and_then(|target| Some(target.file_name()?.to_owned()));
        match link {
            _ if path.symlink_metadata().is_ok() => {}
            Some(target) => symlink(target, path)?,
            None if entry.header().entry_type().is_file() => _ = entry.unpack(path)?,
            None => {}
        }
    }
    Ok(())
}
