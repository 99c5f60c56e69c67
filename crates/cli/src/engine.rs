//! `bizra engine`: lists inference engines, and installs and tunes llama.cpp.

use bizra_backends::models::engine::{AvailableEngineInfo, list_engines};
use bizra_backends::models::tuning::tune_speculative_decoding;
use bizra_config::{Config, EngineSelection};
use bizra_domain::engine_build::LlamaCppBuild;
use bizra_terminal::error::CliError;
use bizra_terminal::fetch::{format_size, install_llama_cpp_with_progress};
use bizra_terminal::spinner::Spinner;
use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::{Value, json};

use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;
use crate::show;
use crate::show::format_table;

#[derive(Clone, Debug, Subcommand)]
pub(super) enum EngineCommand {
    /// List the installed engines and their builds, and show which one the node uses
    List,
    /// Install or update llama.cpp for this machine's GPU; it runs every GGUF model, with tool calls and images
    Install {
        /// Build variant [default: the first one for this machine that starts]
        #[arg(long, value_parser = PossibleValuesParser::new(LlamaCppBuild::ALL.map(LlamaCppBuild::as_str)).map(parse_llama_cpp_build))]
        build: Option<LlamaCppBuild>,
    },
    /// Benchmark speculative decoding on file rewrites, and enable it for the model if it is faster
    Tune {
        /// Model name, as shown by bizra models [default: the node's default model]
        model: Option<String>,
    },
}

fn parse_llama_cpp_build(name: String) -> LlamaCppBuild {
    LlamaCppBuild::ALL
        .into_iter()
        .find(|build| build.as_str() == name)
        .unwrap_or(LlamaCppBuild::Cpu)
}

/// Runs a `bizra engine` subcommand. Needs no running node.
pub(super) async fn run(
    command: EngineCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let config = target.config()?;
    match command {
        EngineCommand::List => {
            let engines: Vec<Value> = list_engines(&config).iter().map(to_json).collect();
            output.print(&json!({ "engines": engines }), format_engines)
        }
        EngineCommand::Tune { model } => {
            run_speculative_decoding_tuning(model.as_deref(), &config, output).await
        }
        EngineCommand::Install { build } => {
            let engine =
                install_llama_cpp_with_progress(&config, build, output.is_json, output.errors)
                    .await?;
            let edge = &config.inference.edge;
            if !output.is_json
                && (edge.llama_server.is_some() || edge.engine == EngineSelection::BuiltIn)
            {
                writeln!(
                    output.errors,
                    "This engine is not used while inference.edge.llama_server or inference.edge.engine selects another one."
                )?;
            }
            output.print(&to_json(&engine), show::format_key_value_lines)
        }
    }
}

async fn run_speculative_decoding_tuning(
    name: Option<&str>,
    config: &Config,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let mut tell = |line: &str| {
        if !output.is_json {
            let _ = writeln!(output.errors, "{line}");
        }
    };
    tell(
        "Rewriting three files with and without speculative decoding. Keep the machine idle meanwhile.",
    );
    let mut spinner = Some(Spinner::start("Measuring"));
    let tuned = tune_speculative_decoding(config, name, |ratio| {
        drop(spinner.take());
        tell(&format!("  {ratio:.2} times as fast"));
        spinner = Some(Spinner::start("Measuring"));
    })
    .await;
    drop(spinner);
    let tuned = tuned.map_err(|error| CliError::Usage(error.to_string()))?;
    tell("The result applies from the node's next start if inference.edge.speculation is auto.");
    output.print(&json!(tuned), show::format_key_value_lines)
}

fn to_json(engine: &AvailableEngineInfo) -> Value {
    let AvailableEngineInfo { name, build, path, gpus, is_used } = engine;
    let gpus: Vec<_> = gpus
        .iter()
        .map(|gpu| format!("{} ({})", gpu.name, format_size(gpu.memory.unwrap_or(0))))
        .collect();
    json!({
        "name": name,
        "build": build.as_ref().ok(),
        "error": build.as_ref().err(),
        "path": path, "device": if gpus.is_empty() { "CPU".to_owned() } else { gpus.join(", ") },
        "used": is_used,
    })
}

fn format_engines(response: &Value) -> String {
    let mut rows =
        vec![["ENGINE", "STATE", "BUILD", "DEVICE", "PROGRAM"].map(str::to_owned).to_vec()];
    for engine in response["engines"].as_array().into_iter().flatten() {
        let state = match (engine["error"].is_null(), engine["used"] == true) {
            (false, _) => "broken",
            (true, true) => "used",
            (true, false) => "works",
        };
        let build = if engine["build"].is_null() { &engine["error"] } else { &engine["build"] };
        let [name, build, device, path] =
            [&engine["name"], build, &engine["device"], &engine["path"]]
                .map(show::format_json_for_terminal);
        rows.push(vec![name, state.to_owned(), build, device, path]);
    }
    // The built-in engine is always listed.
    let hint = match rows.len() {
        ..=2 => {
            "\nbizra engine install adds llama.cpp, which uses the GPU and runs every GGUF model\n"
        }
        _ => "",
    };
    format_table(&rows) + hint
}
