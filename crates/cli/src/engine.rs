//! `bizra engine`: what computes with the models of this machine, and how llama.cpp gets here.

use std::sync::Arc;

use bizra_backends::models::engine::{ListedEngine, install, list};
use bizra_backends::models::tuning::tune;
use bizra_config::Config;
use bizra_domain::model_store::{PullProgress, PullStage};
use bizra_terminal::error::CliError;
use bizra_terminal::fetch::show_while;
use clap::Subcommand;
use serde_json::{Value, json};
use tokio::sync::watch;

use crate::client::NodeTarget;
use crate::commands::Say;
use crate::show;
use crate::show::table;
use crate::target::running;

#[derive(Clone, Debug, Subcommand)]
pub(super) enum EngineCommand {
    /// List the engines of this machine, their builds, and which one a node uses
    List,
    /// Bring llama.cpp to this machine, which runs every GGUF model, several times as fast; needs Python 3.10
    Install,
    /// Measure whether guessing ahead makes a model rewrite files faster on this machine, and use it if so
    Tune {
        /// The model, as bizra models prints it [default: the one that answers by default]
        model: Option<String>,
    },
}

/// Carries out a command; needs no node.
pub(super) async fn run(
    command: EngineCommand,
    target: &NodeTarget,
    say: &mut Say<'_>,
) -> Result<u8, CliError> {
    let config = target.config()?;
    match command {
        EngineCommand::List => {
            let engines: Vec<Value> = list(&config).iter().map(to_json).collect();
            say.answer(&json!({ "engines": engines }), listed)
        }
        EngineCommand::Tune { model } => run_tune(model.as_deref(), &config, say).await,
        EngineCommand::Install => {
            let (news, latest) = watch::channel(PullProgress::of(PullStage::Waiting, 0, 0));
            let tell = Arc::new(move |progress| drop(news.send_replace(progress)));
            let work = install(&config, tell);
            let engine = show_while("llama.cpp", say.is_json, say.errors, latest, work).await?;
            if !say.is_json && running(&config.node.data_dir)?.is_some() {
                writeln!(say.errors, "The node that runs uses it when it is started again.")?;
            }
            say.answer(&to_json(&engine), show::fields)
        }
    }
}

async fn run_tune(name: Option<&str>, config: &Config, say: &mut Say<'_>) -> Result<u8, CliError> {
    let mut tell = |line: &str| {
        if !say.is_json {
            let _ = writeln!(say.errors, "{line}");
        }
    };
    tell(
        "The model rewrites three files with and without guessing. Leave the machine alone meanwhile.",
    );
    let tuned = tune(config, name, |ratio| tell(&format!("  {ratio:.2} times as fast"))).await;
    let tuned = tuned.map_err(|error| CliError::Usage(error.to_string()))?;
    tell("A node follows this from its next start, if inference.edge.speculation is auto.");
    say.answer(&json!(tuned), show::fields)
}

fn to_json(engine: &ListedEngine) -> Value {
    let ListedEngine { name, build, path, is_used } = engine;
    json!({
        "name": name,
        "build": build.as_ref().ok(),
        "error": build.as_ref().err(),
        "path": path,
        "used": is_used,
    })
}

fn listed(answer: &Value) -> String {
    let mut rows = vec![["ENGINE", "STATE", "BUILD", "PROGRAM"].map(str::to_owned).to_vec()];
    for engine in answer["engines"].as_array().into_iter().flatten() {
        let state = match (engine["error"].is_null(), engine["used"] == true) {
            (false, _) => "broken",
            (true, true) => "used",
            (true, false) => "works",
        };
        let build = if engine["build"].is_null() { &engine["error"] } else { &engine["build"] };
        let [name, build, path] = [&engine["name"], build, &engine["path"]].map(show::plain);
        rows.push(vec![name, state.to_owned(), build, path]);
    }
    // One is always there.
    let hint = match rows.len() {
        ..=2 => {
            "\nbizra engine install brings llama.cpp, which runs every GGUF model, several times as fast\n"
        }
        _ => "",
    };
    table(&rows) + hint
}
