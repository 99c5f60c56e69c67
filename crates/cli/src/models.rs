//! `bizra models`: manages installed models. Without `--url`, the commands use the model store in the data directory
//! directly, even while a node is running: the store supports concurrent processes.

use std::path::{Path, PathBuf};

use bizra_api::models::{
    ModelPullRequest, ModelVerificationReport, ModelVerifyRequest, RemoveModelRequest,
    RemoveModelResponse,
};
use bizra_config::Config;
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::hub::HuggingFaceModelRef;
use bizra_domain::model_store::listing::{FileIntegrityStatus, ModelStoreListing};
use bizra_domain::model_store::pulls::PullInfo;
use bizra_domain::model_store::{ModelName, PullProgress, PullStage};
use bizra_models::hub::HubClient;
use bizra_models::plan::PullPlan;
use bizra_models::{InstalledModel, ModelStore, ModelStoreError, StopFlag, load_catalogue};
use bizra_os::clock;
use bizra_terminal::download::{
    PROGRESS_INTERVAL, ProgressDisplay, format_size, offer_llama_cpp_install, pull_with_progress,
    with_progress,
};
use bizra_terminal::error::CliError;
use bizra_terminal::spinner::Spinner;
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::client::{NodeClient, NodeConnectionOptions};
use crate::commands::CommandOutputStreams;
use crate::federation::fetch_peers;
use crate::show;
use crate::target::running_node_address;

pub(crate) mod ollama_commands;

#[derive(Debug, Args)]
pub(super) struct ModelsArgs {
    #[command(subcommand)]
    pub(super) command: Option<ModelsCommand>,
}

#[derive(Debug, Subcommand)]
pub(super) enum ModelsCommand {
    /// List installed models and those that can be pulled
    List,
    /// Download or update a model; resumes an interrupted pull
    Pull(PullArgs),
    /// Import a GGUF file with its shards and vision projector, or convert a safetensors directory
    Import {
        /// GGUF file, first shard, or safetensors directory
        file: PathBuf,
        /// Model name [default: the catalogue name, otherwise the file name]
        #[arg(long, value_parser = parse_model_name_arg)]
        name: Option<ModelName>,
        /// Link the file instead of copying it; it must not be modified afterwards
        #[arg(long)]
        link: bool,
    },
    /// Verify the checksums of installed models; exit code 1 if one is damaged or missing
    Verify {
        /// Verify only this model
        #[arg(value_parser = parse_model_name_arg)]
        name: Option<ModelName>,
    },
    /// Remove a model or its partial download
    Rm {
        /// Model name
        #[arg(value_parser = parse_model_name_arg)]
        name: ModelName,
        /// Remove the model even if it is in use
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, Args)]
pub(super) struct PullArgs {
    /// Model to download: hf.co/OWNER/REPO, optionally with :QUANT; or a name from bizra models list
    #[arg(value_name = "MODEL", value_parser = parse_model_name_arg)]
    name: ModelName,
    /// Download from this federation member instead of the model hub
    #[arg(long, value_name = "MEMBER")]
    from: Option<String>,
}

/// Returns the name under which the node lists a Hugging Face model, or any other `name` unchanged.
pub(super) fn canonical_name(name: &str) -> String {
    HuggingFaceModelRef::parse(name).map_or_else(|| name.to_owned(), |it| it.to_string())
}

pub(super) fn parse_model_name_arg(text: &str) -> Result<ModelName, String> {
    // A bare OWNER/REPO can only be a Hugging Face repository.
    let has_host = text.starts_with("hf.co/") || text.starts_with("huggingface.co/");
    let hub_name = ModelName::parse(&format!("hf.co/{text}")).ok().filter(|_| !has_host);
    hub_name.map_or_else(|| ModelName::parse(text).map_err(|error| error.to_string()), Ok)
}

/// Runs a `bizra models` subcommand and returns the exit code.
pub(super) async fn run(
    command: ModelsCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if target.url.is_some() {
        return run_models_command_via_api(command, target, output).await;
    }
    let config = target.config()?;
    let (store, catalogue) = open_store(&config)?;
    match command {
        ModelsCommand::List => {
            let listing = fetch_store_listing(target).await?;
            output.print(&json!(listing), |_| format_model_table(&listing))
        }
        ModelsCommand::Pull(PullArgs { name, from }) => {
            // Only the node can reach members, and only this process has the user's HF_TOKEN.
            let has_token =
                std::env::var_os("HF_TOKEN").is_some() && name.hub_reference().is_some();
            if running_node_address(&config.node.data_dir)?.is_some()
                && (from.is_some() || !has_token && has_federation_peers(target).await)
            {
                return pull_on_node_and_print(&name, from, &target.client()?, output).await;
            }
            let hub = HubClient::from_config(&config.inference.models)?;
            let spinner = Spinner::start("Looking up the model");
            let plan = match from {
                Some(from) => PullPlan::from_peer(&hub, &name, &from).await?,
                None => PullPlan::resolve(&store, &hub, &catalogue, &name).await?,
            };
            drop(spinner);
            let installed =
                pull_with_progress(&plan, &store, &hub, output.is_json, output.errors).await?;
            print_model_and_offer_engine_install(&config, &installed, output).await
        }
        ModelsCommand::Import { file, name, link } => {
            let installed = import(file, name, link, store, catalogue, output).await?;
            print_model_and_offer_engine_install(&config, &installed, output).await
        }
        ModelsCommand::Verify { name } => {
            let stop = StopFlag::default();
            let work = move |on_progress: &(dyn Fn(PullProgress) + Send + Sync)| {
                store.verify(name.as_ref(), &stop, on_progress)
            };
            let models = run_with_progress("verify", output, work).await?;
            let ok = models.iter().all(|model| model.condition == FileIntegrityStatus::Ok);
            let report = ModelVerificationReport { ok, models };
            output.print_pass_fail_result(&json!(report), "ok", |_| {
                format_model_integrity_report(&report)
            })
        }
        ModelsCommand::Rm { name, force } => {
            output.print(&remove_model(&name, force, target).await?, show::format_key_value_lines)
        }
    }
}

fn open_store(config: &Config) -> Result<(ModelStore, ModelCatalogue), CliError> {
    let catalogue = load_catalogue(config.inference.models.catalogue.as_deref())?;
    Ok((ModelStore::from_config(config), catalogue))
}

/// Lists installed and downloadable models. Asks the node at `--url` if that is given, and otherwise reads the local
/// data directory.
async fn fetch_store_listing(
    target: &NodeConnectionOptions,
) -> Result<ModelStoreListing, CliError> {
    if target.url.is_some() {
        return target.client()?.get_as(&["models"]).await;
    }
    let (store, catalogue) = open_store(&target.config()?)?;
    let models = store.list(&catalogue)?;
    Ok(ModelStoreListing { models, free_bytes: store.free_bytes(), pulls: Vec::new() })
}

/// Removes a model from the node at `--url`, or else from the data directory. Returns a [`RemoveModelResponse`].
async fn remove_model(
    name: &ModelName,
    force: bool,
    target: &NodeConnectionOptions,
) -> Result<Value, CliError> {
    if target.url.is_some() {
        let body = RemoveModelRequest { name: name.as_str().to_owned(), force };
        return target.client()?.post(&["models", "remove"], &body).await;
    }
    let (store, catalogue) = open_store(&target.config()?)?;
    let bytes_freed = store.remove(name, &catalogue, force)?.bytes_freed;
    Ok(json!(RemoveModelResponse { name: name.clone(), removed: true, bytes_freed }))
}

async fn has_federation_peers(target: &NodeConnectionOptions) -> bool {
    let Ok(client) = target.client() else { return false };
    fetch_peers(&client).await.is_ok_and(|peers| !peers.is_empty())
}

async fn print_model_and_offer_engine_install(
    config: &Config,
    installed: &InstalledModel,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let code = output.print(&to_json(installed), show::format_key_value_lines)?;
    if !output.is_json {
        offer_llama_cpp_install(config, &installed.path, false, false, output.errors).await?;
    }
    Ok(code)
}

/// Runs a subcommand through the API of the node given by `--url`.
async fn run_models_command_via_api(
    command: ModelsCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = &target.client()?;
    match command {
        ModelsCommand::List => {
            output.print_response(client, &client.get(&["models"]).await?, format_model_table)
        }
        ModelsCommand::Pull(PullArgs { name, from }) => {
            pull_on_node_and_print(&name, from, client, output).await
        }
        ModelsCommand::Import { .. } => {
            let text = "cannot import remotely; run this on the node's machine, without --url";
            Err(CliError::Usage(text.to_owned()))
        }
        ModelsCommand::Verify { name } => {
            let body = ModelVerifyRequest { name: name.map(|name| name.as_str().to_owned()) };
            let report = client.post(&["models", "verify"], &body).await?;
            output.print_response(client, &report, format_model_integrity_report)?;
            Ok(u8::from(report["ok"] != true))
        }
        ModelsCommand::Rm { name, force } => {
            output.print(&remove_model(&name, force, target).await?, show::format_key_value_lines)
        }
    }
}

async fn pull_on_node_and_print(
    name: &ModelName,
    source_peer: Option<String>,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let pull = pull_on_node_with_progress(name, source_peer, client, output).await?;
    output.print(&pull, show::format_key_value_lines)?;
    Ok(u8::from(pull["state"] != "done"))
}

/// Starts a model download on the node and shows its progress until it ends. Returns its final [`PullInfo`], as
/// JSON. If the CLI is interrupted, the download continues on the node.
pub(super) async fn pull_on_node_with_progress(
    name: &ModelName,
    source_peer: Option<String>,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<Value, CliError> {
    let request = ModelPullRequest { name: name.as_str().to_owned(), from: source_peer };
    let mut body = client.post(&["models", "pull"], &request).await?;
    let mut display = ProgressDisplay::new(name.as_str(), output.is_json);
    while body["state"] == "queued" || body["state"] == "running" {
        // If the response does not parse (a newer node may report an unknown stage), skip the progress update and keep
        // polling.
        if let Ok(PullInfo { stage, bytes, total, reason, .. }) = client.parse(&body) {
            let stage = stage.filter(|it| !matches!(it, PullStage::Copying | PullStage::Verifying));
            let stage = stage.unwrap_or(PullStage::Waiting);
            display.show(&PullProgress { stage, bytes, total, reason }, output.errors)?;
        }
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        body = client.get(&["models", "pulls", &show::format_cell(&body["id"])]).await?;
    }
    Ok(body)
}

async fn import(
    file: PathBuf,
    name: Option<ModelName>,
    should_link: bool,
    store: ModelStore,
    catalogue: ModelCatalogue,
    output: &mut CommandOutputStreams<'_>,
) -> Result<InstalledModel, CliError> {
    let label = file.file_name().map(Path::new).unwrap_or(&file).display().to_string();
    let now_ms = clock::now_unsigned_ms();
    let work = move |on_progress: &(dyn Fn(PullProgress) + Send + Sync)| {
        store.import(&file, name, &catalogue, should_link, now_ms, on_progress)
    };
    run_with_progress(&label, output, work).await
}

/// Runs `work` on a blocking thread and displays its progress under the label `label`.
async fn run_with_progress<T: Send + 'static>(
    label: &str,
    output: &mut CommandOutputStreams<'_>,
    work: impl FnOnce(&(dyn Fn(PullProgress) + Send + Sync)) -> Result<T, ModelStoreError>
    + Send
    + 'static,
) -> Result<T, CliError> {
    let (progress_tx, progress_rx) = watch::channel(PullProgress::new(PullStage::Waiting, 0, 0));
    let task = tokio::task::spawn_blocking(move || {
        work(&move |progress| drop(progress_tx.send_replace(progress)))
    });
    let task = async { task.await.unwrap_or(Err(ModelStoreError::Panicked)) };
    with_progress(label, output.is_json, output.errors, progress_rx, task).await
}

fn to_json(installed: &InstalledModel) -> Value {
    json!({
        "name": installed.name,
        "path": installed.path,
        "sha256": installed.sha256,
        "bytes": installed.bytes,
        "architecture": installed.architecture,
        "quantization": installed.quantization,
        "parameters": installed.parameters,
        "context_length": installed.context_length,
    })
}

/// Formats installed and downloadable models as a table.
fn format_model_table(listing: &ModelStoreListing) -> String {
    let header =
        ["MODEL", "STATE", "SIZE", "FORMAT", "CONTEXT", "CAN", "TRIED", "LICENCE", "ABOUT"];
    let rows = listing.models.iter().map(|model| {
        let mut state = show::format_cell(&model.state);
        if state == "partial" {
            state = format!(
                "partial {}%",
                model.bytes_on_disk.saturating_mul(100) / model.bytes.max(1)
            );
        }
        show::row![
            model.name,
            state,
            format_size(model.bytes),
            model.quantization,
            (model.context > 0).then_some(model.context),
            model.capabilities.join(","),
            model.tried.map(show::yes_or_no),
            model.licence,
            model.description
        ]
    });
    let free = listing.free_bytes.map(|free| format!("{} free on disk\n", format_size(free)));
    show::format_rows(&header, rows)
        + &free.unwrap_or_default()
        + "Pull any other model as hf.co/OWNER/REPO[:QUANT]\n"
}

/// Formats the verification result of each model.
fn format_model_integrity_report(report: &ModelVerificationReport) -> String {
    let mut text = String::new();
    for model in &report.models {
        let (name, repair) = (show::format_cell(&model.name), show::format_cell(&model.repair));
        let line = match &model.condition {
            FileIntegrityStatus::Ok => format!("{name}  ok\n"),
            FileIntegrityStatus::Missing => format!("{name}  missing; repair it with: {repair}\n"),
            FileIntegrityStatus::Damaged { reason } => format!(
                "{name}  damaged: {}; repair it with: {repair}\n",
                show::format_cell(reason)
            ),
        };
        text.push_str(&line);
    }
    if text.is_empty() { "no model is installed\n".to_owned() } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_size_uses_decimal_units() {
        for (bytes, text) in [
            (0, "0 B"),
            (999, "999 B"),
            (1000, "1.0 KB"),
            (491_400_032, "491.4 MB"),
            (4_683_074_240, "4.68 GB"),
            (u64::MAX, "18446744073.71 GB"),
        ] {
            assert_eq!(format_size(bytes), text);
        }
    }

    #[test]
    fn model_table_shows_partial_download_percentage() {
        let listing = json!({ "free_bytes": 1_000_000_000_u64, "pulls": [], "models": [{
            "name": "a", "state": "partial", "bytes": 200, "bytes_on_disk": 50, "converted_from": [], "source": "",
            "quantization": "Q4_K_M", "context_length": 8192, "capabilities": ["tools"], "tried": false,
            "licence": "MIT", "description": "small" }] });
        let expected = "\
MODEL  STATE        SIZE   FORMAT  CONTEXT  CAN    TRIED  LICENCE  ABOUT
a      partial 25%  200 B  Q4_K_M  8192     tools  no     MIT      small
1.00 GB free on disk
Pull any other model as hf.co/OWNER/REPO[:QUANT]
";
        assert_eq!(format_model_table(&serde_json::from_value(listing).unwrap()), expected);
    }
}
