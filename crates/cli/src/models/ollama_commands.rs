//! `bizra list`, `ps`, `show`, `stop MODEL` and `rm`, which behave like the Ollama commands of the same names.

use std::time::{Duration, Instant};

use bizra_api::inference::{DiscoveredModel, DiscoveredModelList};
use bizra_domain::inference::Tier;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::model_store::ModelInstallState;
use bizra_domain::model_store::listing::ListedModel;
use bizra_os::clock;
use bizra_terminal::download::format_size;
use bizra_terminal::error::CliError;
use serde_json::json;

use super::{canonical_name, fetch_store_listing, remove_model};
use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;
use crate::show::{self, format_cell};

/// Time for which `stop` and `rm` wait for an unloaded model's engine to exit.
const UNLOAD_TIMEOUT: Duration = Duration::from_secs(3);
const UNLOAD_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the models of all the node's backends or, if no node is running, the installed ones.
async fn fetch_models(target: &NodeConnectionOptions) -> Result<Vec<DiscoveredModel>, CliError> {
    match target.client() {
        Err(CliError::NotRunning(_)) => {
            let stored = fetch_store_listing(target).await?.models;
            Ok(stored
                .iter()
                .filter(|it| is_installed(it))
                .map(listed_to_discovered_model)
                .collect())
        }
        client => client?.models().await,
    }
}

fn is_installed(model: &ListedModel) -> bool {
    use ModelInstallState::{Available, Cached, Partial};
    !matches!(model.state, Available | Cached | Partial)
}

fn listed_to_discovered_model(model: &ListedModel) -> DiscoveredModel {
    use ModelInstallState::{Installed, Loaded};
    let available = matches!(model.state, Installed | Loaded);
    DiscoveredModel {
        name: model.name.to_string(),
        tier: Tier::Edge.as_str().to_owned(),
        backend: "edge".to_owned(),
        parameters: model.parameters,
        quantization: Some(model.quantization.clone()).filter(|it| !it.is_empty()),
        context_length: usize::try_from(model.context).ok().filter(|tokens| *tokens > 0),
        file_bytes: model.bytes,
        available,
        capabilities: model.capabilities.clone(),
        ..DiscoveredModel::default()
    }
}

/// Runs `bizra list`.
pub(crate) async fn list(
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let list = DiscoveredModelList { models: fetch_models(target).await? };
    let rows = list.models.iter().map(|it| {
        let state = show::model_state(it);
        let parameters = it.parameters.map(format_parameter_count);
        show::row![
            it.name,
            format_size_if_known(it.file_bytes),
            parameters,
            it.quantization,
            show::format_backend(it),
            state
        ]
    });
    let header = ["NAME", "SIZE", "PARAMETERS", "QUANTIZATION", "BACKEND", "STATE"];
    output.print(&json!(list), |_| show::format_rows(&header, rows))?;
    if list.models.is_empty() && !output.is_json {
        writeln!(output.errors, "No model is installed. bizra doctor recommends one to pull.")?;
    }
    Ok(0)
}

/// Runs `bizra ps`.
pub(crate) async fn list_loaded(
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let mut list = DiscoveredModelList { models: target.client()?.models().await? };
    list.models.retain(|it| it.loaded);
    let rows = list.models.iter().map(|it| {
        let processor = match it.gpu_bytes.saturating_mul(100).checked_div(it.memory_bytes) {
            None => String::new(),
            Some(0) => "100% CPU".to_owned(),
            Some(100..) => "100% GPU".to_owned(),
            Some(gpu) => format!("{}%/{gpu}% CPU/GPU", 100 - gpu),
        };
        let remaining_s = it.expires.map(|at| at.saturating_sub(clock::now_unsigned_ms()) / 1000);
        let until = remaining_s.map_or("forever".to_owned(), |seconds| {
            format!("{} from now", show::format_seconds(seconds as f64))
        });
        show::row![
            it.name,
            format_size_if_known(it.memory_bytes),
            processor,
            it.context_length,
            it.backend,
            until
        ]
    });
    let header = ["NAME", "SIZE", "PROCESSOR", "CONTEXT", "BACKEND", "UNTIL"];
    output.print(&json!(list), |_| show::format_rows(&header, rows))
}

/// Runs `bizra show`, for a model that the node serves, that is installed, or that is in the catalogue.
pub(crate) async fn show_model(
    name: &str,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let name = canonical_name(name);
    let served = fetch_models(target).await?.into_iter().find(|it| is_same_model(&it.name, &name));
    let stored = find_installed_or_catalogue_model(&name, target).await;
    let Some(model) = served.or_else(|| stored.as_ref().map(listed_to_discovered_model)) else {
        return Err(unknown_model_error(&format!("model not found: {name}")));
    };
    let stored = stored.as_ref();
    let state = match stored {
        Some(it) if !is_installed(it) => format!("not installed; bizra pull {}", it.name),
        _ => show::model_state(&model).to_owned(),
    };
    let details = json!({
        "name": model.name,
        "description": stored.and_then(|it| it.description.as_ref()),
        "state": state,
        "backend": model.backend,
        "parameters": model.parameters.map(format_parameter_count),
        "quantization": model.quantization,
        "context length": model.context_length,
        "size": format_size_if_known(model.file_bytes),
        "capabilities": model.capabilities,
        "license": stored.and_then(|it| it.licence.as_ref()),
        "source": stored.map(|it| &it.source),
        "sha256": stored.and_then(|it| it.sha256.as_ref()),
        "note": model.note,
    });
    output.print(&json!({ "model": model, "store": stored }), |_| {
        show::format_key_value_lines(&details)
    })
}

/// Looks a model up among the installed models and in the download catalogue. Errors count as not found, because a
/// client with only an API key is not allowed to list either.
pub(crate) async fn find_installed_or_catalogue_model(
    name: &str,
    target: &NodeConnectionOptions,
) -> Option<ListedModel> {
    let models = fetch_store_listing(target).await.ok()?.models;
    let exact = models.iter().find(|it| it.name.as_str() == name);
    exact.or_else(|| models.iter().find(|it| is_same_model(it.name.as_str(), name))).cloned()
}

fn unknown_model_error(reason: &str) -> CliError {
    let error = format!("{reason}; see bizra list");
    CliError::ErrorResponse {
        status: 404,
        body: json!({ "error": error, "code": "UNKNOWN_MODEL" }),
    }
}

/// Runs `bizra stop MODEL...`.
pub(crate) async fn stop_models(
    names: &[String],
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let (mut text, mut stopped) = (String::new(), Vec::new());
    for name in names {
        let (name, is_loaded) = unload(&canonical_name(name), target).await?;
        let state =
            if is_loaded { "will be unloaded when its requests finish" } else { "is unloaded" };
        text += &format!("{} {state}.\n", format_cell(&name));
        stopped.push(json!({ "name": name, "loaded": is_loaded }));
    }
    output.print(&json!({ "models": stopped }), |_| text)
}

/// Unloads a model. Returns the model's name as the node lists it, and whether requests in progress still keep it
/// loaded.
async fn unload(name: &str, target: &NodeConnectionOptions) -> Result<(String, bool), CliError> {
    let (client, started_at) = (target.client()?, Instant::now());
    let name = client.load_model(name, Some(0)).await?;
    loop {
        let is_loaded = client.models().await?.iter().any(|it| it.name == name && it.loaded);
        if !is_loaded || started_at.elapsed() > UNLOAD_TIMEOUT {
            return Ok((name, is_loaded));
        }
        tokio::time::sleep(UNLOAD_POLL_INTERVAL).await;
    }
}

/// Runs `bizra rm`: unloads each model and deletes its files. Stops at the first failure.
pub(crate) async fn remove_models(
    names: &[String],
    force: bool,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let mut removed = Vec::new();
    for name in names {
        let name = canonical_name(name);
        if name == bizra_domain::inference::DEMO_MODEL_NAME {
            return Err(CliError::Usage(format!(
                "{name} is built into the node and cannot be deleted"
            )));
        }
        let mut stored = find_installed_or_catalogue_model(&name, target).await;
        let is_in_use = |it: &ListedModel| it.state == ModelInstallState::Loaded;
        // If another process holds the model, the removal reports that.
        if stored.as_ref().is_some_and(is_in_use) && unload(&name, target).await.is_ok() {
            let started_at = Instant::now();
            while stored.as_ref().is_some_and(is_in_use) && started_at.elapsed() < UNLOAD_TIMEOUT {
                tokio::time::sleep(UNLOAD_POLL_INTERVAL).await;
                stored = find_installed_or_catalogue_model(&name, target).await;
            }
        }
        let name = match stored.map(|it| (it.state, it.name)) {
            Some((ModelInstallState::Available | ModelInstallState::Cached, _)) | None => {
                // Reports why the store cannot be listed, if that is the cause.
                fetch_store_listing(target).await?;
                return Err(unknown_model_error(&format!("{name} is not an installed model")));
            }
            Some((_, name)) => name,
        };
        let response = remove_model(&name, force, target).await?;
        if !output.is_json {
            writeln!(output.out, "Deleted {}.", format_cell(&name))?;
        }
        removed.push(response);
    }
    output.print(&json!({ "models": removed }), |_| String::new())
}

/// Formats a size in bytes; `None` if it is unknown (0).
fn format_size_if_known(bytes: u64) -> Option<String> {
    (bytes > 0).then(|| format_size(bytes))
}

/// Formats a parameter count, such as `135M` or `7.6B`.
fn format_parameter_count(count: u64) -> String {
    match count {
        ..999_500_000 => format!("{:.0}M", count as f64 / 1e6),
        _ => format!("{:.1}B", count as f64 / 1e9),
    }
}
