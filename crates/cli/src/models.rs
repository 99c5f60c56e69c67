//! `bizra models`: manages installed models. Without `--url`, the commands use the model store in the data directory
//! directly, even while a node is running: the store supports concurrent processes.

use std::path::{Path, PathBuf};

use bizra_backends::models::hub::HubClient;
use bizra_backends::models::plan::PullPlan;
use bizra_backends::models::{
    InstalledModel, ModelStore, ModelStoreError, StopFlag, load_catalogue,
};
use bizra_config::Config;
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::listing::{FileIntegrityStatus, ModelStoreListing};
use bizra_domain::model_store::{ModelName, PullProgress, PullStage};
use bizra_os::clock;
use bizra_terminal::error::CliError;
use bizra_terminal::fetch::{
    PROGRESS_INTERVAL, ProgressDisplay, format_size, offer_llama_cpp_install, pull_with_progress,
    with_progress,
};
use clap::{Args, Subcommand};
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::client::{NodeClient, NodeConnectionOptions};
use crate::commands::CommandOutputStreams;
use crate::show;
use crate::show::format_table;
use crate::target::running_node_address;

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
    Pull {
        /// hf.co/OWNER/REPO, optionally with :QUANT; or a name from bizra models list
        #[arg(value_parser = parse_model_name_arg)]
        name: ModelName,
        /// Download from this federation member instead of the model hub
        #[arg(long, value_name = "MEMBER")]
        from: Option<String>,
    },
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

fn parse_model_name_arg(text: &str) -> Result<ModelName, String> {
    // A bare OWNER/REPO can only be a Hugging Face repository.
    let has_host = text.starts_with("hf.co/") || text.starts_with("huggingface.co/");
    let short = ModelName::parse(&format!("hf.co/{text}")).ok().filter(|_| !has_host);
    short.map_or_else(|| ModelName::parse(text).map_err(|error| error.to_string()), Ok)
}

/// Runs a `bizra models` subcommand and returns the exit code.
pub(super) async fn run(
    command: ModelsCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if target.url.is_some() {
        return run_models_command_via_api(command, &target.client()?, output).await;
    }
    let config = target.config()?;
    let store = ModelStore::from_config(&config);
    let catalogue = load_catalogue(config.inference.models.catalogue.as_deref())?;
    match command {
        ModelsCommand::List => {
            let models = store.list(&catalogue)?;
            let listing =
                ModelStoreListing { models, free_bytes: store.free_bytes(), pulls: Vec::new() };
            output.print(&json!(listing), format_model_table)
        }
        ModelsCommand::Pull { name, from } => {
            // Only the node can reach members, and only this process has the user's HF_TOKEN.
            let has_token =
                std::env::var_os("HF_TOKEN").is_some() && name.hub_reference().is_some();
            if running_node_address(&config.node.data_dir)?.is_some()
                && (from.is_some() || !has_token && has_federation_peers(target).await)
            {
                return pull_on_node(&name, from, &target.client()?, output).await;
            }
            let hub = HubClient::from_config(&config.inference.models)?;
            let plan = match from {
                Some(from) => PullPlan::from_peer(&hub, &name, &from).await?,
                None => PullPlan::resolve(&store, &hub, &catalogue, &name).await?,
            };
            let installed =
                pull_with_progress(&plan, &store, &hub, output.is_json, output.errors).await?;
            print_model_and_offer_llama_cpp(&config, &installed, output).await
        }
        ModelsCommand::Import { file, name, link } => {
            let installed = import(file, name, link, store, catalogue, output).await?;
            print_model_and_offer_llama_cpp(&config, &installed, output).await
        }
        ModelsCommand::Verify { name } => {
            let stop = StopFlag::default();
            let work = move |tell: &(dyn Fn(PullProgress) + Send + Sync)| {
                store.verify(name.as_ref(), &stop, tell)
            };
            let models = run_with_progress("verify", output, work).await?;
            let ok = models.iter().all(|found| found.condition == FileIntegrityStatus::Ok);
            output.print_pass_fail_result(
                &json!({ "ok": ok, "models": models }),
                "ok",
                format_model_integrity_report,
            )
        }
        ModelsCommand::Rm { name, force } => {
            let removed = store.remove(&name, &catalogue, force)?;
            let bytes_freed = removed.bytes_freed;
            let answer = json!({ "name": name, "removed": true, "bytes_freed": bytes_freed });
            output.print(&answer, show::format_key_value_lines)
        }
    }
}

async fn has_federation_peers(target: &NodeConnectionOptions) -> bool {
    let Ok(client) = target.client() else { return false };
    let peers = client.get(&["federation", "peers"]).await.unwrap_or_default();
    peers["peers"].as_array().is_some_and(|peers| !peers.is_empty())
}

async fn print_model_and_offer_llama_cpp(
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
    client: &NodeClient,
    say: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        ModelsCommand::List => say.print(&client.get(&["models"]).await?, format_model_table),
        ModelsCommand::Pull { name, from } => pull_on_node(&name, from, client, say).await,
        ModelsCommand::Import { .. } => {
            let text = "cannot import remotely; run this on the node's machine, without --url";
            Err(CliError::Usage(text.to_owned()))
        }
        ModelsCommand::Verify { name } => {
            let body = name.map_or(json!({}), |name| json!({ "name": name }));
            let found = client.post(&["models", "verify"], &body).await?;
            say.print_pass_fail_result(&found, "ok", format_model_integrity_report)
        }
        ModelsCommand::Rm { name, force } => {
            let body = json!({ "name": name, "force": force });
            say.print(
                &client.post(&["models", "remove"], &body).await?,
                show::format_key_value_lines,
            )
        }
    }
}

/// Starts a model download on the node and shows its progress until it ends. If the CLI is interrupted, the download
/// continues on the node.
async fn pull_on_node(
    name: &ModelName,
    from: Option<String>,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let mut pulling =
        client.post(&["models", "pull"], &json!({ "name": name, "from": from })).await?;
    let mut display = ProgressDisplay::new(name.as_str(), output.is_json);
    while matches!(pulling["state"].as_str(), Some("queued" | "running")) {
        let number = |key: &str| pulling[key].as_u64().unwrap_or_default();
        let reason = pulling["reason"].as_str().map(str::to_owned);
        let stage = match pulling["stage"].as_str() {
            Some("checking") => PullStage::Checking,
            Some("downloading") => PullStage::Downloading,
            Some("pausing") => PullStage::Pausing,
            Some("converting") => PullStage::Converting,
            _ => PullStage::Waiting,
        };
        let progress =
            PullProgress { reason, ..PullProgress::new(stage, number("bytes"), number("total")) };
        display.show(&progress, output.errors)?;
        tokio::time::sleep(PROGRESS_INTERVAL).await;
        let id = pulling["id"].as_str().unwrap_or_default().to_owned();
        pulling = client.get(&["models", "pulls", &id]).await?;
    }
    drop(display);
    let is_done = pulling["state"] == "done";
    output.print(&pulling, show::format_key_value_lines)?;
    Ok(u8::from(!is_done))
}

async fn import(
    file: PathBuf,
    name: Option<ModelName>,
    should_link: bool,
    store: ModelStore,
    catalogue: ModelCatalogue,
    output: &mut CommandOutputStreams<'_>,
) -> Result<InstalledModel, CliError> {
    let called = file.file_name().map(Path::new).unwrap_or(&file).display().to_string();
    let now_ms = clock::now_unsigned_ms();
    let work = move |tell: &(dyn Fn(PullProgress) + Send + Sync)| {
        store.import(&file, name, &catalogue, should_link, now_ms, tell)
    };
    run_with_progress(&called, output, work).await
}

/// Runs `work` on a blocking thread and displays its progress under the label `label`.
async fn run_with_progress<T: Send + 'static>(
    label: &str,
    output: &mut CommandOutputStreams<'_>,
    work: impl FnOnce(&(dyn Fn(PullProgress) + Send + Sync)) -> Result<T, ModelStoreError>
    + Send
    + 'static,
) -> Result<T, CliError> {
    let (told, heard) = watch::channel(PullProgress::new(PullStage::Waiting, 0, 0));
    let working = tokio::task::spawn_blocking(move || {
        work(&move |progress| drop(told.send_replace(progress)))
    });
    let working = async { working.await.unwrap_or(Err(ModelStoreError::Panicked)) };
    with_progress(label, output.is_json, output.errors, heard, working).await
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
        "context_length": installed.context,
    })
}

/// Formats installed and downloadable models as a table.
fn format_model_table(response: &Value) -> String {
    let header =
        ["MODEL", "STATE", "SIZE", "FORMAT", "CONTEXT", "CAN", "TRIED", "LICENCE", "ABOUT"];
    let mut rows = vec![header.map(str::to_owned).to_vec()];
    let plain = |value: &Value| show::format_json_for_terminal(value);
    for model in response["models"].as_array().into_iter().flatten() {
        let bytes = |key: &str| model[key].as_u64();
        let mut state = plain(&model["state"]);
        if let (true, Some(here), Some(all)) =
            (state == "partial", bytes("bytes_here"), bytes("bytes"))
        {
            state = format!("partial {}%", here.saturating_mul(100) / all.max(1));
        }
        rows.push(vec![
            plain(&model["name"]),
            state,
            bytes("bytes").map(format_size).unwrap_or_default(),
            plain(&model["quantization"]),
            bytes("context_length")
                .filter(|tokens| *tokens > 0)
                .map(|it| it.to_string())
                .unwrap_or_default(),
            model["capabilities"]
                .as_array()
                .into_iter()
                .flatten()
                .map(plain)
                .collect::<Vec<_>>()
                .join(","),
            model["tried"]
                .as_bool()
                .map_or("", |is_tried| if is_tried { "yes" } else { "no" })
                .to_owned(),
            plain(&model["licence"]),
            plain(&model["description"]),
        ]);
    }
    let free =
        response["free_bytes"].as_u64().map(|free| format!("{} free on disk\n", format_size(free)));
    format_table(&rows)
        + &free.unwrap_or_default()
        + "Pull any other model as hf.co/OWNER/REPO[:QUANT]\n"
}

/// Formats the verification result of each model.
fn format_model_integrity_report(response: &Value) -> String {
    let mut text = String::new();
    for found in response["models"].as_array().into_iter().flatten() {
        let name = show::format_json_for_terminal(&found["name"]);
        let repair = show::format_json_for_terminal(&found["repair"]);
        let line = match found["condition"].as_str() {
            Some("ok") => format!("{name}  ok\n"),
            Some("missing") => format!("{name}  missing; repair it with: {repair}\n"),
            _ => format!(
                "{name}  damaged: {}; repair it with: {repair}\n",
                show::format_json_for_terminal(&found["reason"])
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
    fn sizes_are_readable() {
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
    fn an_answer_of_another_shape_is_shown_without_panicking() {
        for answer in [json!(null), json!({"models": [7]}), json!({"models": [{"name": "\u{1b}"}]})]
        {
            assert!(
                !format_model_table(&answer).contains('\u{1b}')
                    && !format_model_integrity_report(&answer).contains('\u{1b}')
            );
        }
    }

    #[test]
    fn a_partial_model_says_how_far_it_is() {
        let answer = json!({ "free_bytes": 1_000_000_000_u64, "models": [{
            "name": "a", "state": "partial", "bytes": 200, "bytes_here": 50,
            "quantization": "Q4_K_M", "context_length": 8192, "capabilities": ["tools"], "tried": false,
            "licence": "MIT", "description": "small" }] });
        let expected = "\
MODEL  STATE        SIZE   FORMAT  CONTEXT  CAN    TRIED  LICENCE  ABOUT
a      partial 25%  200 B  Q4_K_M  8192     tools  no     MIT      small
1.00 GB free on disk
Pull any other model as hf.co/OWNER/REPO[:QUANT]
";
        assert_eq!(format_model_table(&answer), expected);
    }
}
