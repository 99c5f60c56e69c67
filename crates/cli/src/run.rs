//! `bizra run`: a conversation in the terminal, with a node that is started for it if none runs.

use std::io::{BufRead, IsTerminal, stdin};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use bizra_domain::inference::DEMO_NAME;
use bizra_domain::inference::route::is_same_model;
use bizra_domain::model_store::hub::HubReference;
use bizra_os::program::{bound_to_this_thread, find_sibling};
use bizra_terminal::error::CliError;
use bizra_terminal::fetch::{bring_model, is_pullable};
use bizra_terminal::printable;
use clap::Args;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::signal::ctrl_c;

use crate::client::NodeClient;
use crate::commands::Say;
use crate::target::{NodeTarget, running};

/// The longest that a node may take to start; its model is loaded later.
const START_WAIT: Duration = Duration::from_secs(60);

/// Pause between looks whether the node is up.
const LOOK_PAUSE: Duration = Duration::from_millis(50);

/// What `bizra run` takes.
#[derive(Debug, Args)]
pub(super) struct RunArgs {
    /// Name of a model, hf.co/OWNER/REPO, or a GGUF file; one that is not here is fetched if you agree [default: the
    /// node's]
    model: Option<String>,
    /// Instructions that go before the conversation
    #[arg(long, value_name = "TEXT")]
    system: Option<String>,
    /// Fetch the model without asking
    #[arg(long, short)]
    yes: bool,
}

/// Talks until the input ends. Returns the exit code.
///
/// # Errors
/// When no node can be had, or the terminal is gone.
pub(super) async fn run(
    args: RunArgs,
    target: &NodeTarget,
    say: &mut Say<'_>,
) -> Result<u8, CliError> {
    let data_dir = target.config()?.node.data_dir;
    let is_there = target.url.is_some() || running(&data_dir)?.is_some();
    if is_there
        && target.url.is_none()
        && let Some(model) = &args.model
        // Others are the node's own, or those of a model server.
        && is_pullable(&target.config()?, model)?
        && !is_served(&target.client()?, model).await
    {
        bring(model, target, args.yes).await?;
    }
    if is_there && let Some(file) = args.model.as_ref().filter(|model| Path::new(model).is_file()) {
        return Err(CliError::Usage(format!(
            "a node runs already; give it the file first: bizra models import {file}"
        )));
    }
    let _started = match is_there {
        true => None,
        false => Some(StartedNode::start(&args, target, &data_dir).await?),
    };
    // A node that was started for this has the model as its default.
    let model = args.model.filter(|_| is_there).unwrap_or_else(|| "auto".to_owned());
    let model = HubReference::parse(&model).map_or_else(|| model.clone(), |it| it.to_string());
    let client = match target.url {
        Some(_) => target.client()?,
        None => NodeTarget { data_dir: Some(data_dir), ..target.clone() }.client()?,
    };
    if model == "auto" && has_only_demo(&client).await {
        writeln!(
            say.errors,
            "There is no model here but the built-in demo, which knows nothing: its answers make no sense.\n\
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
                match answer(&client, &model, &messages, &mut text, say).await {
                    Err(error) if error.code() == TOO_LONG && forget_oldest(&mut messages) => {}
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
            // What was not answered is not part of the conversation.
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

/// Whether the node knows no other model than the one inside the program.
async fn has_only_demo(client: &NodeClient) -> bool {
    let models = client.get(&["inference", "models"]).await.unwrap_or_default();
    let mut models = models["models"].as_array().into_iter().flatten().peekable();
    models.peek().is_some() && models.all(|model| model["name"] == DEMO_NAME)
}

/// The code of a conversation for which the model has no room.
pub(super) const TOO_LONG: &str = "context_length_exceeded";

/// Takes the oldest question and its answer out of a conversation; false if only the last question is
/// left.
pub(super) fn forget_oldest(messages: &mut Vec<Value>) -> bool {
    let first = messages.iter().position(|message| message["role"] != "system");
    let Some(first) = first.filter(|first| first + 2 < messages.len()) else { return false };
    messages.drain(first..first + 2);
    true
}

/// Prints an answer as it comes.
async fn answer(
    client: &NodeClient,
    model: &str,
    messages: &[Value],
    text: &mut String,
    say: &mut Say<'_>,
) -> Result<(), CliError> {
    let mut answer = client.chat(model, messages).await?;
    let mut is_cut = false;
    while let Some(chunk) = answer.next().await? {
        is_cut |= chunk["choices"][0]["finish_reason"] == "length";
        let piece = chunk["choices"][0]["delta"]["content"].as_str().unwrap_or_default();
        text.push_str(piece);
        write!(say.out, "{}", printable::text(piece))?;
        say.out.flush()?;
    }
    if is_cut {
        write!(say.errors, "\n(It got too long and was cut off. To hear more, ask for it.)")?;
    }
    Ok(())
}

/// A line of the input; `None` at its end. An interrupt while nothing is asked changes nothing.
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

/// The file of a model, which is fetched if it is in the catalogue and not on this machine.
async fn bring(
    model: &str,
    target: &NodeTarget,
    is_agreed: bool,
) -> Result<Option<PathBuf>, CliError> {
    let mut config = target.config()?;
    config.inference.edge.model = Some(model.into());
    // It has a runtime of its own, which no task of another may start.
    let finding = tokio::task::spawn_blocking(move || {
        bring_model(&mut config, is_agreed).map(|()| config.inference.edge.model)
    });
    finding.await.map_err(std::io::Error::other)?
}

/// A node that ends with the conversation.
struct StartedNode(Child);

impl StartedNode {
    async fn start(args: &RunArgs, target: &NodeTarget, data_dir: &Path) -> Result<Self, CliError> {
        let model = match &args.model {
            Some(model) => bring(model, target, args.yes).await?,
            None => None,
        };

        let program = find_sibling("bizra-api").ok_or_else(|| {
            CliError::Usage(
                "bizra-api is not beside bizra or in the PATH; cargo build --release builds both"
                    .to_owned(),
            )
        })?;
        let mut command = Command::new(&program);
        command.arg("--data-dir").arg(data_dir).args(["--port", "0"]);
        if let Some(model) = model {
            command.arg("--model").arg(model);
        }
        // What fails in an answer is said in its place.
        command.env("BIZRA_LOG__FILTER", "error,bizra_omega::http=off");
        // It stops when this ends in any way: this thread is the main one, which lives as long.
        let mut command = bound_to_this_thread(command, "TERM");
        // Its own group, so that Ctrl-C stops an answer and not the node.
        command.stdin(Stdio::null()).process_group(0);
        let child = command.spawn().map_err(|error| {
            CliError::Usage(format!("{} cannot be started: {error}", program.display()))
        })?;
        let mut node = Self(child);
        let began = Instant::now();
        while began.elapsed() < START_WAIT {
            if let Some(status) = node.0.try_wait()? {
                return Err(CliError::Usage(format!("the node did not start: {status}")));
            }
            if matches!(running(data_dir), Ok(Some(_))) {
                return Ok(node);
            }
            tokio::time::sleep(LOOK_PAUSE).await;
        }
        Err(CliError::Usage(format!("the node did not start within {} s", START_WAIT.as_secs())))
    }
}

impl Drop for StartedNode {
    fn drop(&mut self) {
        // It stops in order, and is waited for, so that the next one finds the directory free.
        if let Some(id) = i32::try_from(self.0.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process(id, Signal::TERM);
        }
        let _ = self.0.wait();
    }
}

/// Whether a backend of the node has a model of this name already.
async fn is_served(client: &NodeClient, name: &str) -> bool {
    let listed = client.get(&["inference", "models"]).await.unwrap_or_default();
    let mut models = listed["models"].as_array().into_iter().flatten();
    models.any(|model| {
        model["available"] == true
            && is_same_model(model["name"].as_str().unwrap_or_default(), name)
    })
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
        assert!(forget_oldest(&mut messages));
        assert_eq!(messages, [system, last]);
        assert!(!forget_oldest(&mut messages));
    }
}
