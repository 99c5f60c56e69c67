//! `bizra agent`: manages agents, sandboxed WebAssembly programs that can migrate between federation members.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bizra_agents::permit::{AgentCapabilityGrant, validate_agent_or_tool_name};
use bizra_agents::turn::CODE_BYTES_MAX;
use bizra_api::agents::{
    AgentDetails, AgentList, AgentMessage, AgentMessageResponse, AgentSummary,
};
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use clap::{Subcommand, ValueEnum};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::NodeConnectionOptions;
use crate::commands::{CommandOutputStreams, read_text};
use crate::show;

/// Timeout for requests that compile an agent or wait for its reply.
const AGENT_TIMEOUT: Duration = Duration::from_secs(3600);

/// Poll interval of `bizra agent run --wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(super) enum AgentCommand {
    /// Create an agent project from a template (offline)
    New {
        /// Directory to create; its name becomes the agent name
        dir: PathBuf,
        /// Project template
        #[arg(long, value_enum, default_value = "rust")]
        template: AgentTemplate,
    },
    /// Start an agent with the permissions requested in its agent.toml; review that file first
    Run {
        /// Directory that contains agent.toml
        dir: PathBuf,
        /// Input text for the agent's start event
        input: Option<String>,
        /// Override the name in agent.toml
        #[arg(long)]
        name: Option<String>,
        /// Wait for the agent to finish and print its result; exit code 1 if there is no result
        #[arg(long)]
        wait: bool,
    },
    /// Send a message to an agent and print its reply
    Send {
        /// Agent name or id
        agent: String,
        /// Message text
        text: String,
    },
    /// List agents with their state, destination and resource usage
    Ps,
    /// Print the log and the result of an agent
    Logs {
        /// Agent name or id
        agent: String,
    },
    /// Terminate an agent
    Kill {
        /// Agent name or id
        agent: String,
    },
    /// List the tools of agents and MCP servers, with the names to use in requests
    Tools,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum AgentTemplate {
    /// Example agent in Rust that counts the words in messages and tool calls
    Rust,
    /// Example agent in Python that counts words
    Python,
    /// Agent that moves to the node that has a directory, and summarises its files there
    Summarise,
    /// Prompts the models of several nodes and compares their answers
    Compare,
    /// Polls an RSS or Atom feed and adds new entries to pattern memory
    Watch,
}

/// Manifest of an agent project (`agent.toml`): the agent's name, its WebAssembly file and its requested permissions.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct AgentManifest {
    name: String,
    code: PathBuf,
    grant: Option<AgentCapabilityGrant>,
    tools: Option<Vec<Value>>,
}

/// Runs a `bizra agent` subcommand and returns the exit code.
///
/// # Errors
/// Fails if a file cannot be read or written, or the node is unreachable or rejects the request.
pub(super) async fn run(
    command: AgentCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        AgentCommand::New { dir, template } => {
            let next_steps = format!(
                "cd {}\n{}\nbizra agent run .",
                dir.display(),
                create_project(&dir, template)?
            );
            output.print(&json!({ "next": next_steps }), |_| {
                format!("agent created; next steps:\n{}", printable_text(&next_steps))
            })
        }
        AgentCommand::Run { dir, input, name, wait } => {
            let (body, client) = (build_launch_request(&dir, name, input)?, target.client()?);
            let request = client.post_with_timeout(&["agents", "run"], &body, AGENT_TIMEOUT);
            let label =
                "Compiling and starting the agent; a large one takes minutes the first time";
            let mut agent = Spinner::during(label, request).await?;
            if !wait {
                return output
                    .print_response(&client, &agent, |it: &AgentSummary| printable_text(&it.id));
            }
            let id = show::format_cell(&agent["id"]);
            let spinner = Spinner::start(&format!("Running; see bizra agent logs {id}"));
            while agent["exit_result"]["envelope"].is_null() {
                tokio::time::sleep(POLL_INTERVAL).await;
                agent = client.get(&["agents", &id, "logs"]).await?;
            }
            drop(spinner);
            output.print_response(&client, &agent, format_exit_result)?;
            Ok(u8::from(agent["state"] != "done"))
        }
        AgentCommand::Send { agent, text } => {
            let (client, path) = (target.client()?, ["agents", &agent, "send"]);
            let message = AgentMessage { text };
            let request = client.post_with_timeout(&path, &message, AGENT_TIMEOUT);
            let response = Spinner::during("Waiting for the agent's reply", request).await?;
            output.print_response(&client, &response, |it: &AgentMessageResponse| {
                it.reply.as_deref().map(printable_text).unwrap_or_default()
            })
        }
        AgentCommand::Ps => {
            let client = target.client()?;
            output.print_response(&client, &client.get(&["agents"]).await?, format_agent_table)
        }
        AgentCommand::Logs { agent } => {
            let client = target.client()?;
            let details = client.get(&["agents", &agent, "logs"]).await?;
            output.print_response(&client, &details, |it: &AgentDetails| {
                let result = (it.summary.state == "done").then(|| format_exit_result(it));
                it.log.iter().map(|line| printable_text(line)).chain(result).collect()
            })
        }
        AgentCommand::Kill { agent } => {
            let client = target.client()?;
            let response = client.post(&["agents", &agent, "kill"], &json!({})).await?;
            output.print_response(&client, &response, format_exit_result)
        }
        AgentCommand::Tools => {
            let body = json!({ "jsonrpc": "2.0", "id": 1, "method": "tools/list" });
            let response =
                target.client()?.post_with_timeout(&["mcp"], &body, AGENT_TIMEOUT).await?;
            let tools = response["result"]["tools"].as_array().into_iter().flatten().filter_map(|tool| {
                let name = tool["name"].as_str().filter(|name| name.contains("__"))?;
                Some(json!({ "name": format!("bizra__{name}"), "description": tool["description"] }))
            });
            output.print(&tools.collect(), |it| {
                show::format_json_array_as_table(
                    it,
                    &["TOOL", "DESCRIPTION"],
                    &["name", "description"],
                )
            })
        }
    }
}

fn format_agent_table(list: &AgentList) -> String {
    let header = ["ID", "NAME", "STATE", "TO", "VISITOR", "FUEL", "TOKENS", "TRIPS"];
    let rows = list.agents.iter().map(|it| {
        show::row![
            it.id,
            it.name,
            it.state,
            it.destination,
            it.is_visitor,
            it.usage.fuel,
            it.usage.tokens,
            it.usage.trips
        ]
    });
    show::format_rows(&header, rows)
}

fn format_exit_result(agent: &AgentDetails) -> String {
    agent.exit_result.as_ref().map(|it| printable_text(&it.text)).unwrap_or_default()
}

fn printable_text(text: &str) -> String {
    printable::escape_multiline_text(text.trim_end()) + "\n"
}

fn path_error(path: &Path, reason: impl Display) -> CliError {
    CliError::Usage(format!("{}: {reason}", path.display()))
}

fn build_launch_request(
    dir: &Path,
    name: Option<String>,
    input: Option<String>,
) -> Result<Value, CliError> {
    let path = dir.join("agent.toml");
    let manifest: AgentManifest =
        toml::from_str(&read_text(&path)?).map_err(|error| path_error(&path, error))?;
    let path = dir.join(manifest.code);
    let metadata = fs::metadata(&path)
        .map_err(|error| path_error(&path, format!("{error}; build the agent first")))?;
    if !metadata.is_file() || metadata.len() > CODE_BYTES_MAX as u64 {
        return Err(path_error(
            &path,
            format!("must be a regular file of at most {CODE_BYTES_MAX} bytes"),
        ));
    }
    let code = STANDARD.encode(fs::read(&path).map_err(|error| path_error(&path, error))?);
    Ok(json!({
        "name": name.unwrap_or(manifest.name), "code_b64": code, "grant": manifest.grant,
        "tools": manifest.tools, "input": input,
    }))
}

/// Writes a template into `dir` and returns the shell commands that build it.
fn create_project(dir: &Path, template: AgentTemplate) -> Result<&'static str, CliError> {
    let name = dir.file_name().unwrap_or_default().to_string_lossy();
    validate_agent_or_tool_name(&name).map_err(|error| path_error(dir, error))?;
    let (source, manifest) = match template {
        AgentTemplate::Rust => (include_str!("agent/rust.rs"), include_str!("agent/count.toml")),
        AgentTemplate::Python => {
            (include_str!("agent/python.py"), include_str!("agent/count.toml"))
        }
        AgentTemplate::Summarise => {
            (include_str!("agent/summarise.rs"), include_str!("agent/summarise.toml"))
        }
        AgentTemplate::Compare => {
            (include_str!("agent/compare.rs"), include_str!("agent/compare.toml"))
        }
        AgentTemplate::Watch => (include_str!("agent/watch.rs"), include_str!("agent/watch.toml")),
    };
    let extra_dependencies =
        if template == AgentTemplate::Watch { "roxmltree = \"0.21\"\n" } else { "" };
    let cargo_toml = [include_str!("agent/Cargo.toml.in"), extra_dependencies].concat();
    let (wasm_path, build_commands, mut files) = match template {
        AgentTemplate::Python => (
            "agent.wasm",
            "pip install 'componentize-py==0.25.*'\n\
             componentize-py -d wit -w app componentize --stub-wasi app -o agent.wasm",
            vec![("app.py", source), ("wit/app.wit", include_str!("agent/python.wit"))],
        ),
        _ => (
            "target/wasm32-unknown-unknown/release/agent.wasm",
            "rustup target add wasm32-unknown-unknown\ncargo build --release",
            vec![
                ("src/lib.rs", source),
                ("Cargo.toml", &cargo_toml),
                (".cargo/config.toml", include_str!("agent/cargo-config.toml")),
            ],
        ),
    };
    let manifest = format!("name = \"{name}\"\ncode = \"{wasm_path}\"\n\n{manifest}");
    files.extend([("agent.toml", manifest.as_str()), ("wit/agent.wit", bizra_agents::WIT)]);
    fs::create_dir(dir).map_err(|error| path_error(dir, error))?;
    for (path, text) in files {
        let path = dir.join(path);
        let result =
            fs::create_dir_all(path.parent().unwrap_or(dir)).and_then(|()| fs::write(&path, text));
        result.map_err(|error| path_error(&path, error))?;
    }
    Ok(build_commands)
}
