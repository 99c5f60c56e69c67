//! `bizra engine`: lists inference engines, and installs and tunes llama.cpp.

use bizra_config::{Config, EngineSelection};
use bizra_domain::engine_build::LlamaCppBuild;
use bizra_models::engine::{AvailableEngineInfo, list_engines};
use bizra_models::tuning::tune_speculative_decoding;
use bizra_terminal::download::{format_size, install_llama_cpp_with_progress};
use bizra_terminal::error::CliError;
use bizra_terminal::spinner::Spinner;
use clap::Subcommand;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use serde_json::{Value, json};

use crate::client::NodeConnectionOptions;
use crate::commands::CommandOutputStreams;
use crate::show;

#[derive(Clone, Debug, Subcommand)]
pub(super) enum EngineCommand {
    /// List the installed engines and their builds, and show which one the node uses
    List,
    /// Install or update llama.cpp for this machine's GPU; it runs every GGUF model, with tool calls and images
    Install {
        /// Build variant of llama.cpp [default: try those that suit this machine, and keep the first that starts]
        #[arg(long, value_parser = PossibleValuesParser::new(LlamaCppBuild::ALL.map(LlamaCppBuild::as_str)).map(parse_llama_cpp_build))]
        build: Option<LlamaCppBuild>,
    },
    /// Benchmark speculative decoding on a code editing task, and enable it for the model if it is faster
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
            let engines = list_engines(&config);
            let engines_json: Value = engines.iter().map(to_json).collect();
            output.print(&json!({ "engines": engines_json }), |_| format_engines(&engines))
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
    let mut print_status = |line: &str| {
        if !output.is_json {
            let _ = writeln!(output.errors, "{line}");
        }
    };
    print_status(
        "Rewriting three files with and without speculative decoding. Keep the machine idle meanwhile.",
    );
    let mut spinner = Some(Spinner::start("Measuring"));
    let result = tune_speculative_decoding(config, name, |ratio| {
        drop(spinner.take());
        print_status(&format!("  {ratio:.2} times as fast"));
        spinner = Some(Spinner::start("Measuring"));
    })
    .await;
    drop(spinner);
    let benchmark = result.map_err(|error| CliError::Usage(error.to_string()))?;
    print_status(
        "The result applies from the node's next start if inference.edge.speculation is auto.",
    );
    output.print(&json!(benchmark), show::format_key_value_lines)
}

fn describe_devices(engine: &AvailableEngineInfo) -> String {
    let gpus = engine.gpus.iter();
    let gpus = gpus.map(|gpu| format!("{} ({})", gpu.name, format_size(gpu.memory.unwrap_or(0))));
    if engine.gpus.is_empty() { "CPU".to_owned() } else { gpus.collect::<Vec<_>>().join(", ") }
}

fn to_json(engine: &AvailableEngineInfo) -> Value {
    let AvailableEngineInfo { name, version, path, is_used, .. } = engine;
    json!({
        "name": name, "build": version.as_ref().ok(), "error": version.as_ref().err(), "path": path,
        "device": describe_devices(engine), "used": is_used,
    })
}

fn format_engines(engines: &[AvailableEngineInfo]) -> String {
    let rows = engines.iter().map(|it| {
        let (state, version) = match &it.version {
            Ok(version) => (if it.is_used { "used" } else { "works" }, version),
            Err(error) => ("broken", error),
        };
        show::row![it.name, state, version, describe_devices(it), it.path]
    });
    let table = show::format_rows(&["ENGINE", "STATE", "BUILD", "DEVICE", "PROGRAM"], rows);
    let hint =
        "\nbizra engine install adds llama.cpp, which uses the GPU and runs every GGUF model\n";
    // The built-in engine is always listed.
    table + if engines.len() < 2 { hint } else { "" }
}
