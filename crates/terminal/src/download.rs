//! Model downloads with progress display, for `bizra models pull` and for a node started with a model name.

use std::io::{BufRead, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bizra_backends::edge::llama_server::LlamaServerSettings;
use bizra_config::{Config, EngineSelection};
use bizra_domain::engine_build::LlamaCppBuild;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::hub::HuggingFaceModelRef;
use bizra_domain::model_store::{ModelName, PullProgress, PullStage, file_stem};
use bizra_models::download::pull;
use bizra_models::engine::{AvailableEngineInfo, install_llama_cpp};
use bizra_models::hub::HubClient;
use bizra_models::inspect::inspect_model_header;
use bizra_models::plan::PullPlan;
use bizra_models::{InstalledModel, ModelStore, ModelStoreError, load_catalogue};
use bizra_os::clock;
use bizra_store::lock;
use bizra_store::lock::LockHolder;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::sync::watch;
use tracing::{info, warn};

use crate::error::CliError;

/// Interval between progress updates.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between progress lines when there is no progress bar.
const LINE_INTERVAL: Duration = Duration::from_secs(10);

/// Replaces a model name in `inference.edge.model` (`--model`) with the path of its file. Downloads a missing model,
/// and llama.cpp if the model needs it, if `skips_confirmation` or the user confirms on the terminal. Blocks until
/// done.
///
/// # Errors
/// When the model is unknown, the download is declined or fails, or the model is missing and a node already runs on the
/// data directory.
pub fn ensure_startup_model(config: &mut Config, skips_confirmation: bool) -> Result<(), CliError> {
    let is_missing =
        configured_model_name(config).is_some() && installed_model_path(config).is_none();
    if is_missing && let Ok(LockHolder::Process(_)) = lock::read_lock_holder(&config.node.data_dir)
    {
        let (dir, name) =
            (config.node.data_dir.display(), configured_model_name(config).unwrap_or_default());
        return Err(CliError::Usage(format!(
            "a node is already running on {dir}; to use the model there, run: bizra run {name}"
        )));
    }
    download_model_if_missing(config, skips_confirmation)
}

/// Downloads the configured model if it is not installed. Also works while a node is running, which picks up the new
/// model by itself.
///
/// # Errors
/// When the model is unknown, or the download is declined or fails.
pub fn download_model_if_missing(config: &mut Config, assume_yes: bool) -> Result<(), CliError> {
    // Runs before the node's runtime exists, so that Ctrl-C still ends the process.
    let new_runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build();
    let (is_quiet, mut stderr) = (!std::io::stderr().is_terminal(), std::io::stderr());
    if let Some(name) = configured_model_name(config) {
        let store = ModelStore::from_config(config);
        let installed = match find_intact_installed_model(&store, name)? {
            Some(installed) => installed,
            None => new_runtime()?.block_on(async {
                let catalogue = load_catalogue(config.inference.models.catalogue.as_deref())?;
                let not_found =
                    || CliError::Usage(store.not_found_error(name, &catalogue).to_string());
                let name =
                    resolve_pullable_model(&store, &catalogue, name).ok_or_else(not_found)?;
                let hub = HubClient::from_config(&config.inference.models)?;
                let plan = PullPlan::resolve(&store, &hub, &catalogue, &name).await?;
                confirm_download(&plan, &hub, assume_yes)?;
                pull_with_progress(&plan, &store, &hub, is_quiet, &mut stderr).await
            })?,
        };
        config.inference.edge.model = Some(installed.path);
    }
    match config.inference.edge.model.as_deref().filter(|path| path.is_file()) {
        Some(path) => new_runtime()?.block_on(offer_llama_cpp_install(
            config,
            path,
            assume_yes,
            is_quiet,
            &mut stderr,
        )),
        None => Ok(()),
    }
}

/// Offers to install llama.cpp if the model at `path` requires it. Without a terminal, prints the install command.
///
/// # Errors
/// When the confirmed installation fails.
pub async fn offer_llama_cpp_install(
    config: &Config,
    path: &Path,
    assume_yes: bool,
    is_quiet: bool,
    stderr: &mut dyn Write,
) -> Result<(), CliError> {
    let edge = &config.inference.edge;
    let lacks_llama_cpp = edge.engine == EngineSelection::Auto
        && LlamaServerSettings::from_config(edge, &config.node.data_dir).is_none();
    let Some(reason) = lacks_llama_cpp
        .then(|| inspect_model_header(path, false).ok()?.built_in_unsupported_reason)
        .flatten()
    else {
        return Ok(());
    };
    let notice = format!("This model needs llama.cpp. In the built-in engine, {reason}.");
    match if assume_yes { Some(true) } else { confirm(&format!("{notice}\nInstall it now?"))? } {
        Some(true) => _ = install_llama_cpp_with_progress(config, None, is_quiet, stderr).await?,
        None if is_quiet => warn!("{notice} Install it with: bizra engine install"),
        None | Some(false) => writeln!(stderr, "{notice} Install it with: bizra engine install")?,
    }
    Ok(())
}

/// Installs llama.cpp and shows the progress.
///
/// # Errors
/// When no build can be installed.
pub async fn install_llama_cpp_with_progress(
    config: &Config,
    build: Option<LlamaCppBuild>,
    is_quiet: bool,
    stderr: &mut dyn Write,
) -> Result<AvailableEngineInfo, CliError> {
    let (progress_tx, progress_rx) = watch::channel(PullProgress::new(PullStage::Waiting, 0, 0));
    let on_progress = Arc::new(move |progress| drop(progress_tx.send_replace(progress)));
    with_progress(
        "llama.cpp",
        is_quiet,
        stderr,
        progress_rx,
        Box::pin(install_llama_cpp(config, build, on_progress)),
    )
    .await
}

/// Returns the path of the model named in `inference.edge.model`, if it is installed.
pub fn installed_model_path(config: &Config) -> Option<PathBuf> {
    let name = configured_model_name(config)?;
    let store = ModelStore::from_config(config);
    find_intact_installed_model(&store, name).ok().flatten().map(|installed| installed.path)
}

/// Returns the setting `inference.edge.model` if it is a model name; `None` if it is unset or a file path.
fn configured_model_name(config: &Config) -> Option<&str> {
    let model = config.inference.edge.model.as_deref()?;
    let is_bare_name = |name: &str| model.components().count() == 1 && !name.ends_with(".gguf");
    model.to_str().filter(|name| {
        !model.exists() && (is_bare_name(name) || HuggingFaceModelRef::parse(name).is_some())
    })
}

/// Finds an installed model by name or alias. A damaged model counts as absent, so that it is pulled again.
fn find_intact_installed_model(
    store: &ModelStore,
    name: &str,
) -> Result<Option<InstalledModel>, ModelStoreError> {
    let name = ModelName::parse(name).map_or_else(|_| name.to_owned(), |name| name.to_string());
    let mut installed = store.list_installed_models()?;
    installed.retain(|model| model.damage.is_none());
    let by_name = installed.iter().find(|model| is_same_model(&model.name, &name));
    let is_alias = |model: &&InstalledModel| {
        model
            .aliases
            .iter()
            .map(String::as_str)
            .chain(model.file_name.as_deref().map(file_stem))
            .any(|it| is_same_model(it, &name))
    };
    Ok(by_name.or_else(|| installed.iter().find(is_alias)).cloned())
}

/// Whether a model of this name could be pulled.
///
/// # Errors
/// When the catalogue cannot be read.
pub fn is_pullable(config: &Config, name: &str) -> Result<bool, CliError> {
    let catalogue = load_catalogue(config.inference.models.catalogue.as_deref())?;
    Ok(resolve_pullable_model(&ModelStore::from_config(config), &catalogue, name).is_some())
}

/// Resolves user input to the name of a model that can be installed: from the built-in catalogue, Hugging Face, or
/// another program's cache.
fn resolve_pullable_model(
    store: &ModelStore,
    catalogue: &ModelCatalogue,
    name: &str,
) -> Option<ModelName> {
    let entry = catalogue.entries().iter().find(|entry| {
        let file = entry.pinned_file().and_then(|file| file.path.rsplit('/').next());
        [entry.name.as_str()].into_iter().chain(file).any(|it| is_same_model(it, name))
    });
    let resolve_external = || {
        ModelName::parse(name).ok().filter(|it| {
            it.hub_reference().is_some() || store.find_in_external_caches(it).is_some()
        })
    };
    entry.map(|it| it.name.clone()).or_else(resolve_external)
}

/// Asks a yes/no question on the terminal; `None` if there is no terminal.
///
/// # Errors
/// When the terminal cannot be read or written.
pub fn confirm(question: &str) -> Result<Option<bool>, CliError> {
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        return Ok(None);
    }
    write!(std::io::stderr(), "{question} [Y/n] ")?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    // End of input does not count as yes.
    Ok(Some(
        answer.ends_with('\n')
            && ["", "y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str()),
    ))
}

/// Asks the user to confirm a download, unless `assume_yes` or there is nothing to download.
fn confirm_download(plan: &PullPlan, hub: &HubClient, assume_yes: bool) -> Result<(), CliError> {
    if assume_yes || plan.total_bytes() == 0 {
        return Ok(());
    }
    let (name, licence) = (&plan.name, plan.licence.as_deref().unwrap_or("not stated"));
    let notice = format!(
        "{name} is not installed. The download is {} from {}; its license is {licence}.",
        format_size(plan.total_bytes()),
        hub.host()
    );
    match confirm(&format!("{notice}\nDownload it now?"))? {
        Some(true) => Ok(()),
        Some(false) => Err(CliError::Usage("the model was not downloaded".into())),
        None => Err(CliError::Usage(format!(
            "{notice} To download it, add --yes or run: bizra pull {name}"
        ))),
    }
}

/// Downloads and installs the model described by `plan`, and shows the progress.
pub async fn pull_with_progress(
    plan: &PullPlan,
    store: &ModelStore,
    hub: &HubClient,
    is_quiet: bool,
    stderr: &mut dyn Write,
) -> Result<InstalledModel, CliError> {
    let (progress_tx, progress_rx) = watch::channel(PullProgress::new(PullStage::Waiting, 0, 0));
    let on_progress = Arc::new(move |progress| drop(progress_tx.send_replace(progress)));
    let pulling = pull(store, hub, plan, clock::now_unsigned_ms(), on_progress);
    with_progress(plan.name.as_str(), is_quiet, stderr, progress_rx, pulling).await
}

/// Awaits `work` while displaying the progress from `progress_updates`.
pub async fn with_progress<T>(
    name: &str,
    is_quiet: bool,
    stderr: &mut dyn Write,
    mut progress_updates: watch::Receiver<PullProgress>,
    work: impl Future<Output = Result<T, ModelStoreError>>,
) -> Result<T, CliError> {
    let mut display = ProgressDisplay::new(name, is_quiet);
    tokio::pin!(work);
    let mut ticker = tokio::time::interval_at(
        tokio::time::Instant::now() + PROGRESS_INTERVAL,
        PROGRESS_INTERVAL,
    );
    loop {
        let shown_reason = display.reason.clone();
        // Show a new reason immediately, since another may replace it before the next tick.
        let reason_changed = async {
            progress_updates
                .wait_for(|it| it.reason.is_some() && it.reason != shown_reason)
                .await
                .is_ok()
        };
        tokio::select! {
            biased;
            true = reason_changed => {}
            result = &mut work => return Ok(result?),
            _ = ticker.tick() => {}
        }
        let progress = progress_updates.borrow().clone();
        display.show(&progress, stderr)?;
    }
}

/// Progress display: a bar on a terminal, periodic lines elsewhere. Dropping it clears the bar.
#[derive(Debug)]
pub struct ProgressDisplay {
    name: String,
    is_quiet: bool,
    /// Progress bar; hidden if there is no terminal.
    bar: ProgressBar,
    /// Download stage of the last progress line, and the time it was written.
    last_line: Option<(PullStage, Instant)>,
    reason: Option<String>,
}

impl ProgressDisplay {
    /// Creates a download progress display labelled `name`. With `is_quiet`, progress goes to the log.
    pub fn new(name: &str, is_quiet: bool) -> Self {
        let name: String = name.chars().filter(|c| !c.is_control()).take(60).collect();
        // Hidden until there is something to show.
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
        let template = "{prefix}: {msg} [{bar:30}] {percent}% of {decimal_total_bytes}, \
                        {decimal_bytes_per_sec}, {eta} left";
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("##."));
        }
        bar.set_prefix(name.clone());
        Self { name, is_quiet, bar, last_line: None, reason: None }
    }

    /// Updates the bar, or writes a line to `output` every ten seconds.
    ///
    /// # Errors
    /// When `output` cannot be written.
    pub fn show(
        &mut self,
        progress: &PullProgress,
        output: &mut dyn Write,
    ) -> Result<(), CliError> {
        let PullProgress { stage, bytes, total, reason } = progress;
        if *reason != self.reason {
            self.reason.clone_from(reason);
            if let Some(reason) = reason.as_ref().filter(|_| !self.is_quiet) {
                let reason: String = reason.chars().filter(|c| !c.is_control()).take(300).collect();
                let line = format!("{}: {reason}", self.name);
                self.bar.suspend(|| writeln!(output, "{line}"))?;
            }
        }
        if *total == 0 {
            return Ok(());
        }
        self.bar.set_length(*total);
        if self.last_line.is_none() && !self.is_quiet {
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
        let is_new_stage = self.last_line.is_none_or(|(last_stage, _)| last_stage != *stage);
        if is_new_stage {
            self.bar.set_message(stage_label(*stage));
        }
        self.bar.set_position(*bytes);
        if is_new_stage {
            // Bytes that were already present would distort the rate.
            self.bar.reset_eta();
        }
        let is_due = is_new_stage
            || self.last_line.is_some_and(|(_, written_at)| written_at.elapsed() >= LINE_INTERVAL);
        if is_due {
            self.last_line = Some((*stage, Instant::now()));
        }
        if is_due && self.bar.is_hidden() {
            let (label, percent) = (stage_label(*stage), bytes.saturating_mul(100) / total);
            let text = format!("{}: {label} {percent}% of {}", self.name, format_size(*total));
            // Keep plain text lines out of a machine-readable log.
            match self.is_quiet {
                true => info!("{text}"),
                false => writeln!(output, "{text}")?,
            }
        }
        Ok(())
    }
}

impl Drop for ProgressDisplay {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

fn stage_label(stage: PullStage) -> &'static str {
    match stage {
        PullStage::Waiting => "waiting",
        PullStage::Checking => "checking local files",
        PullStage::Downloading => "downloading",
        PullStage::Pausing => "retrying",
        PullStage::Copying => "copying",
        PullStage::Converting => "converting to GGUF",
        PullStage::Verifying => "verifying",
    }
}

/// Formats a byte count with a decimal unit (B, KB, MB or GB).
pub fn format_size(bytes: u64) -> String {
    match bytes {
        b if b < 1000 => format!("{b} B"),
        b if b < 1_000_000 => format!("{:.1} KB", b as f64 / 1e3),
        b if b < 1_000_000_000 => format!("{:.1} MB", b as f64 / 1e6),
        b => format!("{:.2} GB", b as f64 / 1e9),
    }
}
