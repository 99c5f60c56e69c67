//! `bizra run`: interactive chat in the terminal. Starts a temporary node if none is running.

use std::io::{BufRead, IsTerminal, stdin};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bizra_api::inference::{DiscoveredModel, DiscoveredModelList};
use bizra_domain::inference::DEMO_NAME;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::model_store::hub::HuggingFaceModelRef;
use bizra_os::program::{find_sibling_binary, with_parent_death_signal};
use bizra_terminal::error::CliError;
use bizra_terminal::fetch::{download_model_if_missing, is_pullable};
use bizra_terminal::printable;
use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::signal::ctrl_c;

use crate::client::NodeClient;
use crate::commands::CommandOutputStreams;
use crate::target::{NodeConnectionOptions, running_node_address};

/// Timeout for node startup, which does not include loading the model.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Interval for polling whether the node has started.
const START_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Arguments of `bizra run`.
#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// Model name, hf.co/OWNER/REPO, or GGUF file; a missing model is downloaded after confirmation [default: the
    /// node's default model]
    model: Option<String>,
    /// System prompt
    #[arg(long, value_name = "TEXT")]
    system: Option<String>,
    /// Download the model without asking
    #[arg(long, short)]
    yes: bool,
}

/// Runs the interactive chat of `bizra run` until standard input ends, and returns the exit code.
///
/// # Errors
/// Fails if no node can be found or started, or on a terminal I/O error.
pub(super) async fn run(
    args: RunArgs,
    target: &NodeConnectionOptions,
    say: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let data_dir = target.config()?.node.data_dir;
    let is_there = target.url.is_some() || running_node_address(&data_dir)?.is_some();
    if is_there
        && target.url.is_none()
        && let Some(model) = &args.model
        // Other names refer to the node's own models or to those of a model server.
        && is_pullable(&target.config()?, model)?
        && !is_model_served(&target.client()?, model).await
    {
        find_or_download_model(model, target, args.yes).await?;
    }
    if is_there && let Some(file) = args.model.as_ref().filter(|model| Path::new(model).is_file()) {
        return Err(CliError::Usage(format!(
            "a node is already running, so --model cannot take a file; import the file first: bizra models import {file}"
        )));
    }
    let _started = match is_there {
        true => None,
        false => Some(ChildNode::start(&args, target, &data_dir).await?),
    };
    // A node started by this command already has the model as its default.
    let model = args.model.filter(|_| is_there).unwrap_or_else(|| "auto".to_owned());
    let model =
        HuggingFaceModelRef::parse(&model).map_or_else(|| model.clone(), |it| it.to_string());
    let client = match target.url {
        Some(_) => target.client()?,
        None => NodeConnectionOptions { data_dir: Some(data_dir), ..target.clone() }.client()?,
    };
    if model == "auto" && has_only_demo_model(&client).await {
        writeln!(
            say.errors,
            "Only the built-in demo model is available, and its answers are meaningless.\n\
             For a real one: bizra run smollm2-135m-instruct. bizra doctor recommends one for this machine."
        )?;
    }
    let mut messages = Vec::new();
    messages.extend(args.system.map(|text| json!({ "role": "system", "content": text })));
    let is_terminal = stdin().is_terminal();
    if is_terminal {
        writeln!(say.errors, "Ctrl-C stops an answer, Ctrl-D or /bye ends the conversation.")?;
    }
    loop {
        if is_terminal {
            write!(say.out, "> ")?;
            say.out.flush()?;
        }
        let Some(line) = read_line().await? else { break };
        match line.trim() {
            "" => continue,
            "/bye" | "/exit" | "/quit" => break,
            "/help" | "/?" => {
                writeln!(say.errors, "Type a message. Ctrl-C stops an answer, /bye ends.")?;
                continue;
            }
            _ => {}
        }
        messages.push(json!({ "role": "user", "content": line.trim_end() }));
        let mut text = String::new();
        let answering = async {
            loop {
                match stream_answer(&client, &model, &messages, &mut text, say).await {
                    Err(error)
                        if error.code() == CONTEXT_LENGTH_EXCEEDED
                            && drop_oldest_message_pair(&mut messages) => {}
                    answered => return answered,
                }
            }
        };
        let answered = tokio::select! {
            answered = answering => answered,
            interrupted = ctrl_c() => interrupted.map_err(CliError::from),
        };
        writeln!(say.out)?;
        say.out.flush()?;
        if let Err(error) = answered {
            writeln!(say.errors, "bizra: {}", error.to_text())?;
            // Drop the unanswered message from the history.
            messages.pop();
            if !is_terminal {
                return Ok(error.exit_code());
            }
            continue;
        }
        messages.push(json!({ "role": "assistant", "content": text }));
    }
    Ok(0)
}

/// Whether the built-in demo model is the node's only model.
async fn has_only_demo_model(client: &NodeClient) -> bool {
    let models = fetch_models(client).await;
    !models.is_empty() && models.iter().all(|model| model.name == DEMO_NAME)
}

/// Fetches the models of all backends; none if the request fails.
async fn fetch_models(client: &NodeClient) -> Vec<DiscoveredModel> {
    let listed = client.get_as::<DiscoveredModelList>(&["inference", "models"]).await;
    listed.map(|it| it.models).unwrap_or_default()
}

/// Error code for a conversation that exceeds the context window.
pub(super) const CONTEXT_LENGTH_EXCEEDED: &str = "context_length_exceeded";

/// Removes the oldest user message and its answer. Returns `false` if only the last user message is left.
pub(super) fn drop_oldest_message_pair(messages: &mut Vec<Value>) -> bool {
    let first = messages.iter().position(|message| message["role"] != "system");
    let Some(first) = first.filter(|first| first + 2 < messages.len()) else { return false };
    messages.drain(first..first + 2);
    true
}

/// Streams an answer to the terminal and appends it to `text`.
async fn stream_answer(
    client: &NodeClient,
    model: &str,
    messages: &[Value],
    text: &mut String,
    say: &mut CommandOutputStreams<'_>,
) -> Result<(), CliError> {
    let mut answer = client.chat(model, messages).await?;
    let mut is_cut = false;
    while let Some(chunk) = answer.next().await? {
        is_cut |= chunk["choices"][0]["finish_reason"] == "length";
        let piece = chunk["choices"][0]["delta"]["content"].as_str().unwrap_or_default();
        text.push_str(piece);
        write!(say.out, "{}", printable::escape_multiline_text(piece))?;
        say.out.flush()?;
    }
    if is_cut {
        write!(say.errors, "\n(Truncated at the token limit. Ask the model to continue.)")?;
    }
    Ok(())
}

/// Reads a line from standard input, or returns `None` at EOF. Ctrl-C is ignored while waiting.
async fn read_line() -> Result<Option<String>, CliError> {
    let reading = tokio::task::spawn_blocking(|| {
        let mut line = String::new();
        stdin().lock().read_line(&mut line).map(|bytes| (bytes > 0).then_some(line))
    });
    tokio::pin!(reading);
    loop {
        tokio::select! {
            line = &mut reading => return Ok(line.map_err(std::io::Error::other)??),
            _ = ctrl_c() => {}
        }
    }
}

/// Resolves `model` to a file, downloading it first if it is in the catalogue but not installed.
async fn find_or_download_model(
    model: &str,
    target: &NodeConnectionOptions,
    assume_yes: bool,
) -> Result<Option<PathBuf>, CliError> {
    let mut config = target.config()?;
    config.inference.edge.model = Some(model.into());
    // `download_model_if_missing` starts its own runtime, which is not allowed inside an async task.
    let finding = tokio::task::spawn_blocking(move || {
        download_model_if_missing(&mut config, assume_yes).map(|()| config.inference.edge.model)
    });
    finding.await.map_err(std::io::Error::other)?
}

/// Child node process that is stopped on drop.
struct ChildNode(Child);

impl ChildNode {
    async fn start(
        args: &RunArgs,
        target: &NodeConnectionOptions,
        data_dir: &Path,
    ) -> Result<Self, CliError> {
        let model = match &args.model {
            Some(model) => find_or_download_model(model, target, args.yes).await?,
            None => None,
        };

        let program = find_sibling_binary("bizra-api").ok_or_else(|| {
            CliError::Usage(
                "bizra-api not found next to bizra or in PATH; cargo build --release builds both"
                    .to_owned(),
            )
        })?;
        let mut command = Command::new(&program);
        command.arg("--data-dir").arg(data_dir).args(["--port", "0"]);
        if let Some(model) = model {
            command.arg("--model").arg(model);
        }
        // Request errors are printed in the chat, so the node need not log them.
        command.env("BIZRA_LOG__FILTER", "error,bizra_omega::http=off");
        // The node gets SIGTERM when this thread exits. It is the main thread, so that covers any exit of the process.
        let mut command = with_parent_death_signal(command, "TERM");
        // Its own group, so that Ctrl-C stops an answer and not the node.
        command.stdin(Stdio::null()).process_group(0);
        let child = command.spawn().map_err(|error| {
            CliError::Usage(format!("failed to start {}: {error}", program.display()))
        })?;
        let mut node = Self(child);
        let began = Instant::now();
        while began.elapsed() < START_TIMEOUT {
            if let Some(status) = node.0.try_wait()? {
                return Err(CliError::Usage(format!("the node exited during startup: {status}")));
            }
            if matches!(running_node_address(data_dir), Ok(Some(_))) {
                return Ok(node);
            }
            tokio::time::sleep(START_POLL_INTERVAL).await;
        }
        Err(CliError::Usage(format!("the node did not start within {} s", START_TIMEOUT.as_secs())))
    }
}

impl Drop for ChildNode {
    fn drop(&mut self) {
        // Shut down gracefully and wait, so that the next node finds the data directory unlocked.
        if let Some(id) = i32::try_from(self.0.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(id, Signal::TERM);
        }
        let _ = self.0.wait();
    }
}

/// Whether one of the node's backends already serves a model with this name.
async fn is_model_served(client: &NodeClient, name: &str) -> bool {
    fetch_models(client).await.iter().any(|it| it.available && is_same_model(&it.name, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_is_forgotten_first_and_the_question_never() {
        let message = |role: &str, text: &str| json!({ "role": role, "content": text });
        let (system, last) = (message("system", "s"), message("user", "last"));
        let mut messages = vec![system.clone(), message("user", "a"), message("assistant", "b")];
        messages.push(last.clone());
        assert!(drop_oldest_message_pair(&mut messages));
        assert_eq!(messages, [system, last]);
        assert!(!drop_oldest_message_pair(&mut messages));
    }
}
