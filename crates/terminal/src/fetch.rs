//! Fetches models and shows how far that is: for `bizra models pull`, and for a node that is started
//! with the name of a model.

use std::io::{BufRead, IsTerminal, Write};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bizra_backends::models::download::pull;
use bizra_backends::models::hub::Hub;
use bizra_backends::models::{Installed, ModelStore, ModelStoreError, catalogue};
use bizra_config::Config;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::model_store::catalogue::{CatalogueEntry, ModelCatalogue};
use bizra_domain::model_store::{PullProgress, PullStage};
use bizra_os::clock;
use bizra_store::lock;
use bizra_store::lock::Holder;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use tokio::sync::watch;
use tracing::info;

use crate::error::CliError;

/// Time between two looks at how far the work is.
pub const SHOW_PAUSE: Duration = Duration::from_millis(200);
/// Time between two lines where there is no bar.
const LINE_PAUSE: Duration = Duration::from_secs(10);

/// Lets `inference.edge.model` (`--model`) be the name of a model: puts the path of its file there. A
/// model of the catalogue that is not on this machine is fetched, if `is_agreed` or the answer to a
/// question on the terminal is yes. Blocks until it is here.
///
/// # Errors
/// When there is no such model, nobody agrees, or it cannot be fetched.
pub fn find_model_of_node(config: &mut Config, is_agreed: bool) -> Result<(), CliError> {
    let is_missing = name_of_model(config).is_some() && installed_model_of_node(config).is_none();
    if is_missing && let Ok(Holder::Process(_)) = lock::holder(&config.node.data_dir) {
        let (dir, name) =
            (config.node.data_dir.display(), name_of_model(config).unwrap_or_default());
        return Err(CliError::Usage(format!(
            "a node runs on {dir} already; talk with the model there: bizra run {name}"
        )));
    }
    bring_model(config, is_agreed)
}

/// The same also for a node that runs: it sees a new model by itself.
///
/// # Errors
/// When there is no such model, nobody agrees, or it cannot be fetched.
pub fn bring_model(config: &mut Config, is_agreed: bool) -> Result<(), CliError> {
    let Some(name) = name_of_model(config) else { return Ok(()) };
    let store = ModelStore::from_config(config);
    let catalogue = catalogue(config.inference.models.catalogue.as_deref())?;
    let installed = match find_installed(&store, name)? {
        Some(installed) => installed,
        None => {
            let entry = find_entry(&catalogue, name)
                .ok_or_else(|| CliError::Usage(store.unknown(name, &catalogue).to_string()))?;
            let hub = Hub::from_config(&config.inference.models)?;
            agree(entry, &hub, is_agreed)?;
            // Before the node has a runtime, so that an interrupt ends the program here.
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let is_quiet = !std::io::stderr().is_terminal();
            let mut errors = std::io::stderr();
            runtime.block_on(fetch(entry, &store, &hub, is_quiet, &mut errors))?
        }
    };
    config.inference.edge.model = Some(installed.path);
    Ok(())
}

/// The path of the file of the model that `inference.edge.model` names, if it is on this machine.
pub fn installed_model_of_node(config: &Config) -> Option<PathBuf> {
    let name = name_of_model(config)?;
    let store = ModelStore::from_config(config);
    find_installed(&store, name).ok().flatten().map(|installed| installed.path)
}

/// What `inference.edge.model` holds, if it is no path. What is wrong with a path the engine says.
fn name_of_model(config: &Config) -> Option<&str> {
    let model = config.inference.edge.model.as_deref()?;
    let is_path = model.exists() || model.components().count() != 1;
    model.to_str().filter(|name| !is_path && !name.ends_with(".gguf"))
}

fn find_installed(store: &ModelStore, name: &str) -> Result<Option<Installed>, ModelStoreError> {
    let installed = store.installed()?;
    let by_name = installed.iter().find(|model| is_same_model(&model.name, name));
    let by_file = || installed.iter().find(|model| is_file(model.file_name.as_deref(), name));
    Ok(by_name.or_else(by_file).cloned())
}

/// Whether a model of this name could be fetched.
///
/// # Errors
/// When the catalogue cannot be read.
pub fn is_in_catalogue(config: &Config, name: &str) -> Result<bool, CliError> {
    let catalogue = catalogue(config.inference.models.catalogue.as_deref())?;
    Ok(find_entry(&catalogue, name).is_some())
}

fn find_entry<'c>(catalogue: &'c ModelCatalogue, name: &str) -> Option<&'c CatalogueEntry> {
    let mut entries = catalogue.entries().iter();
    let by_name = entries.clone().find(|entry| is_same_model(entry.name.as_str(), name));
    by_name.or_else(|| {
        entries.find(|entry| entry.files().iter().any(|file| is_file(Some(file.file_name()), name)))
    })
}

fn is_file(file_name: Option<&str>, name: &str) -> bool {
    let stem = file_name.and_then(|file_name| file_name.strip_suffix(".gguf"));
    stem.is_some_and(|stem| is_same_model(stem, name))
}

/// Asks whether a model may be fetched, unless that was said already.
fn agree(entry: &CatalogueEntry, hub: &Hub, is_agreed: bool) -> Result<(), CliError> {
    if is_agreed {
        return Ok(());
    }
    let files = entry.files().iter();
    let offers = files.map(|file| format!("{} from {}", size(file.download().0), hub.host(file)));
    let offers = offers.collect::<Vec<_>>().join(", or else ");
    let CatalogueEntry { name, licence, .. } = entry;
    let told = format!("{name} is not on this machine. It is {offers}; its licence is {licence}.");
    if !std::io::stdin().is_terminal() || !std::io::stderr().is_terminal() {
        let text = format!("{told} To fetch and serve it: bizra-api --model {name} --yes");
        return Err(CliError::Usage(text));
    }
    write!(std::io::stderr(), "{told}\nFetch it now? [Y/n] ")?;
    let mut answer = String::new();
    std::io::stdin().lock().read_line(&mut answer)?;
    // The end of the input is no answer.
    let is_yes = answer.ends_with('\n')
        && ["", "y", "yes"].contains(&answer.trim().to_ascii_lowercase().as_str());
    let refused = || CliError::Usage("the model was not fetched, so no node was started".into());
    is_yes.then_some(()).ok_or_else(refused)
}

/// Brings the model of `entry` into the store and shows how far it is.
pub async fn fetch(
    entry: &CatalogueEntry,
    store: &ModelStore,
    hub: &Hub,
    is_quiet: bool,
    errors: &mut dyn Write,
) -> Result<Installed, CliError> {
    let (news, latest) = watch::channel(PullProgress::of(PullStage::Waiting, 0, 0));
    let tell = Arc::new(move |progress| drop(news.send_replace(progress)));
    let pulling = pull(store, hub, entry, clock::shown_ms(), tell);
    show_while(entry.name.as_str(), is_quiet, errors, latest, pulling).await
}

/// Waits for `work` and shows how far it is.
pub async fn show_while<T>(
    name: &str,
    is_quiet: bool,
    errors: &mut dyn Write,
    latest: watch::Receiver<PullProgress>,
    work: impl Future<Output = Result<T, ModelStoreError>>,
) -> Result<T, CliError> {
    let mut display = ProgressDisplay::new(name, is_quiet);
    tokio::pin!(work);
    loop {
        tokio::select! {
            done = &mut work => return Ok(done?),
            () = tokio::time::sleep(SHOW_PAUSE) => {
                let progress = latest.borrow().clone();
                display.show(&progress, errors)?;
            }
        }
    }
}

/// Progress as a bar on a terminal, and elsewhere as a line now and then. The bar goes when this is
/// dropped.
#[derive(Debug)]
pub struct ProgressDisplay {
    name: String,
    is_quiet: bool,
    /// Hidden where there is no terminal.
    bar: ProgressBar,
    /// The stage, and when a line was last written.
    last: Option<(PullStage, Instant)>,
    reason: Option<String>,
}

impl ProgressDisplay {
    /// Labels the display with `name`. With `is_quiet`, progress goes to the log.
    pub fn new(name: &str, is_quiet: bool) -> Self {
        let name: String = name.chars().filter(|c| !c.is_control()).take(40).collect();
        // Hidden until there is something to show.
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::hidden());
        let template = "{prefix}: {msg} [{bar:30}] {percent}% of {decimal_total_bytes}, \
                        {decimal_bytes_per_sec}, {eta} left";
        if let Ok(style) = ProgressStyle::with_template(template) {
            bar.set_style(style.progress_chars("##."));
        }
        bar.set_prefix(name.clone());
        Self { name, is_quiet, bar, last: None, reason: None }
    }

    /// Updates the bar, or writes a line to `errors` every ten seconds.
    ///
    /// # Errors
    /// When `errors` cannot be written.
    pub fn show(
        &mut self,
        progress: &PullProgress,
        errors: &mut dyn Write,
    ) -> Result<(), CliError> {
        let PullProgress { stage, bytes, total, reason } = progress;
        if *total == 0 {
            return Ok(());
        }
        self.bar.set_length(*total);
        if self.last.is_none() && !self.is_quiet {
            self.bar.set_draw_target(ProgressDrawTarget::stderr());
        }
        if *reason != self.reason {
            self.reason.clone_from(reason);
            if let Some(reason) = reason.as_ref().filter(|_| !self.is_quiet) {
                let reason: String = reason.chars().filter(|c| !c.is_control()).take(300).collect();
                let line = format!("{}: {reason}", self.name);
                self.bar.suspend(|| writeln!(errors, "{line}"))?;
            }
        }
        let is_new_stage = self.last.is_none_or(|(last, _)| last != *stage);
        if is_new_stage {
            self.bar.set_message(word(*stage));
        }
        self.bar.set_position(*bytes);
        if is_new_stage {
            // What was here before says nothing about the pace.
            self.bar.reset_eta();
        }
        let is_due = is_new_stage || self.last.is_some_and(|(_, at)| at.elapsed() >= LINE_PAUSE);
        if is_due {
            self.last = Some((*stage, Instant::now()));
        }
        if is_due && self.bar.is_hidden() {
            let (word, percent) = (word(*stage), bytes.saturating_mul(100) / total);
            let text = format!("{}: {word} {percent}% of {}", self.name, size(*total));
            // Beside a log for programs there are no lines for people.
            match self.is_quiet {
                true => info!("{text}"),
                false => writeln!(errors, "{text}")?,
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

fn word(stage: PullStage) -> &'static str {
    match stage {
        PullStage::Waiting => "waiting",
        PullStage::Checking => "checking what is here",
        PullStage::Downloading => "downloading",
        PullStage::Pausing => "trying again",
        PullStage::Copying => "copying",
        PullStage::Verifying => "verifying",
    }
}

/// Bytes in a unit that fits.
pub fn size(bytes: u64) -> String {
    match bytes {
        b if b < 1000 => format!("{b} B"),
        b if b < 1_000_000 => format!("{:.1} KB", b as f64 / 1e3),
        b if b < 1_000_000_000 => format!("{:.1} MB", b as f64 / 1e6),
        b => format!("{:.2} GB", b as f64 / 1e9),
    }
}
