//! `bizra run`: a chat in the terminal, or the answer to one prompt. Starts a temporary node if none is running.

use std::io::{IsTerminal, stdin};
use std::path::{Path, PathBuf};

use bizra_domain::inference::DEMO_MODEL_NAME;
use bizra_domain::inference::route::is_same_model;
use bizra_terminal::download::{confirm, download_model_if_missing, is_pullable};
use bizra_terminal::error::{CliError, EXIT_INTERRUPTED};
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use clap::Args;
use conversation::InteractiveChat;
use editor::{HELP, LineEditor, split_command, strip_triple_quotes};
use jiff::Timestamp;

use crate::client::NodeClient;
use crate::commands::{CommandOutputStreams, read_text};
use crate::models::{self, canonical_name, ollama_commands};
use crate::serve::ChildNodeProcess;
use crate::target::{NodeConnectionOptions, running_node_address};

mod conversation;
mod editor;

/// Special model name that lets the node choose which model answers.
const AUTO: &str = "auto";

const EXAMPLES: &str = "\
Examples:
  bizra run smollm2-135m-instruct              chat; /help lists the commands
  bizra run \"Why is the sky blue?\"             one answer of the default model
  git diff | bizra run MODEL \"Review this.\"    standard input is put before the prompt";

/// Arguments of `bizra run`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(super) struct RunArgs {
    /// Model name, hf.co/OWNER/REPO, or GGUF file; a missing model is downloaded after confirmation [default: the
    /// node's default model]
    model: Option<String>,
    /// Prompt to answer instead of starting a chat; an empty one only loads the model
    prompt: Vec<String>,
    /// System prompt
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    system: Option<String>,
    /// Download the model without asking
    #[arg(long, short)]
    yes: bool,
    /// Do not keep the typed messages in the file chat-history of the data directory
    #[arg(long)]
    no_history: bool,
    /// Print the timings after each answer, on standard error
    #[arg(long)]
    verbose: bool,
}

/// Runs `bizra run` and returns the exit code.
///
/// # Errors
/// Fails if no node can be found or started, if it rejects a single prompt, or on a terminal I/O error.
pub(super) async fn run(
    args: RunArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let RunArgs { mut model, mut prompt, system, yes, no_history, verbose } = args;
    // The model argument is optional. Model names contain no whitespace, so an argument with whitespace starts the
    // prompt.
    let is_prompt = |it: &mut String| it.contains(char::is_whitespace) && !Path::new(it).exists();
    prompt.splice(..0, model.take_if(is_prompt));
    let is_chat = prompt.is_empty() && stdin().is_terminal();
    if is_chat && output.is_json {
        return Err(CliError::Usage("--json needs a prompt or piped input".to_owned()));
    }

    let data_dir = target.config()?.node.data_dir;
    let mut _temporary_node = None;
    if target.url.is_none() && running_node_address(&data_dir)?.is_none() {
        // The model becomes the node's default.
        let file = match model.take_if(|it| it != AUTO) {
            Some(model) => find_or_download_model(&model, target, yes).await?,
            None => None,
        };
        _temporary_node = Some(ChildNodeProcess::start(&data_dir, file).await?);
    }
    let client = target.client()?;
    if let Some(model) = &model {
        offer_download_if_missing(model, yes, target, output).await?;
    }
    let model = model.map_or(AUTO.to_owned(), |it| canonical_name(&it));
    if model == AUTO && client.models().await?.iter().all(|it| it.name == DEMO_MODEL_NAME) {
        writeln!(
            output.errors,
            "Only the built-in demo model is available, and its answers are meaningless.\n\
             For a real one: bizra run smollm2-135m-instruct. bizra doctor recommends one for this machine."
        )?;
    }
    let mut conversation = InteractiveChat::new(client, model, system);
    conversation.is_verbose = verbose;
    if is_chat {
        let editor = LineEditor::new(Some(&*data_dir).filter(|_| !no_history))?;
        return chat(conversation, editor, output).await;
    }

    let piped = if stdin().is_terminal() { String::new() } else { read_text(Path::new("-"))? };
    let prompt = format!("{}\n\n{}", piped.trim_end(), prompt.join(" "));
    let prompt = prompt.trim_matches('\n');
    if prompt.trim().is_empty() {
        let model = load_model(&conversation.client, &conversation.model).await?;
        return output.print(&serde_json::json!({ "model": model }), |_| String::new());
    }
    match conversation.ask(prompt, output).await? {
        Some(response) => output.print(response, |_| String::new()),
        None => Ok(EXIT_INTERRUPTED),
    }
}

/// Reads messages and commands until the user ends the chat.
async fn chat(
    mut conversation: InteractiveChat,
    mut editor: LineEditor,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let name = load_model(&conversation.client, &conversation.model).await?;
    writeln!(output.errors, "Chatting with {name}. /help lists the commands, Ctrl-D exits.")?;
    while let Some((same_editor, input)) = editor.read().await? {
        editor = same_editor;
        let outcome = match (split_command(&input), strip_triple_quotes(&input)) {
            (Some(("bye" | "exit" | "quit", _)), _) => break,
            (Some((name, argument)), _) => tokio::select! {
                outcome = run_slash_command(name, argument, &mut conversation, output) => outcome,
                _ = tokio::signal::ctrl_c() => Ok(()),
            },
            (None, "") => continue,
            (None, message) => conversation.ask(message, output).await.map(drop),
        };
        match outcome {
            Err(CliError::Output(error)) => return Err(error.into()),
            Err(error) => writeln!(output.errors, "bizra: {}", error.to_text())?,
            Ok(()) => {}
        }
        writeln!(output.out)?;
    }
    Ok(0)
}

/// Runs the slash command `/name argument`. Ollama's `/set system` and `/load` work too.
async fn run_slash_command(
    name: &str,
    argument: &str,
    conversation: &mut InteractiveChat,
    output: &mut CommandOutputStreams<'_>,
) -> Result<(), CliError> {
    let (name, argument) = match (name, argument.strip_prefix("system ")) {
        ("set", Some(text)) => ("system", text.trim_start()),
        _ => (name, argument),
    };
    let reply = match (name, argument) {
        ("help" | "?", _) => HELP.trim_end().to_owned(),
        ("clear", _) => {
            conversation.clear();
            "Started a new conversation.".to_owned()
        }
        ("system", "") => conversation.system.clone().unwrap_or("No system prompt.".to_owned()),
        ("system", text) => {
            let text = Some(strip_triple_quotes(text)).filter(|it| !matches!(*it, "" | "\"\""));
            conversation.system = text.map(str::to_owned);
            format!("{} the system prompt.", if text.is_some() { "Set" } else { "Removed" })
        }
        ("model" | "load", "") => {
            let models = conversation.client.models().await?;
            let usable =
                models.iter().filter(|it| it.capabilities.iter().any(|it| it == "completion"));
            let names = [AUTO].into_iter().chain(usable.map(|it| it.name.as_str()));
            let mark = |name| if is_same_model(name, &conversation.model) { '*' } else { ' ' };
            names.map(|name| format!("{} {name}", mark(name))).collect::<Vec<_>>().join("\n")
        }
        ("model" | "load", model) => {
            let model = canonical_name(model);
            let models = conversation.client.models().await?;
            if models.iter().any(|it| {
                is_same_model(&it.name, &model)
                    && !it.capabilities.iter().any(|it| it == "completion")
            }) {
                return Err(CliError::Usage(
                    "this model cannot chat; /model lists those that can".to_owned(),
                ));
            }
            let name = load_model(&conversation.client, &model).await?;
            conversation.switch_model(model);
            format!("Continuing with {name}.")
        }
        ("save", file) => {
            let default_path =
                || Timestamp::now().strftime("chat-%Y%m%d-%H%M%S.md").to_string().into();
            let file = parse_path_argument(file).unwrap_or_else(default_path);
            conversation.save(&file)?;
            format!("Saved {}.", file.display())
        }
        ("proof", file) => {
            return conversation
                .verify_last_answer(parse_path_argument(file).as_deref(), output)
                .await;
        }
        _ => return Err(CliError::Usage(format!("unknown command /{name}; /help lists them"))),
    };
    Ok(writeln!(output.out, "{}", printable::escape_multiline_text(&reply))?)
}

/// Parses the path argument of a chat slash command, expanding `~` as a shell would; `None` if it is empty.
fn parse_path_argument(text: &str) -> Option<PathBuf> {
    match text.strip_prefix("~/").zip(std::env::home_dir()) {
        Some((rest, home)) => Some(home.join(rest)),
        None => (!text.is_empty()).then(|| text.into()),
    }
}

/// Loads a model ahead of the first message, and returns its name as the node lists it, escaped for the terminal.
async fn load_model(client: &NodeClient, model: &str) -> Result<String, CliError> {
    let name = Spinner::during("Loading the model", client.load_model(model, None)).await?;
    Ok(printable::escape_line(&name))
}

/// Offers to download `model` if the running node lacks it. Does nothing if no download is known for that name; the
/// node then rejects the chat request.
async fn offer_download_if_missing(
    model: &str,
    assume_yes: bool,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<(), CliError> {
    let (client, name) = (target.client()?, canonical_name(model));
    if client.models().await?.iter().any(|it| it.available && is_same_model(&it.name, &name)) {
        return Ok(());
    }
    if Path::new(model).is_file() {
        return Err(CliError::Usage(format!(
            "a running node cannot load a file; import it first: bizra models import {model}"
        )));
    }
    if target.url.is_none() {
        if is_pullable(&target.config()?, &name)? {
            find_or_download_model(&name, target, assume_yes).await?;
        }
        return Ok(());
    }
    let catalogue_name =
        ollama_commands::find_installed_or_catalogue_model(&name, target).await.map(|it| it.name);
    let hub_name =
        models::parse_model_name_arg(&name).ok().filter(|it| it.hub_reference().is_some());
    let question = format!("The node does not have {name}. Download it there now?");
    if let Some(name) = catalogue_name.or(hub_name)
        && (assume_yes || confirm(&question)? == Some(true))
    {
        let pull = models::pull_on_node_with_progress(&name, None, &client, output).await?;
        if let Some(reason) = pull["reason"].as_str().filter(|_| pull["state"] != "done") {
            return Err(CliError::Usage(format!("the download failed: {reason}")));
        }
    }
    Ok(())
}

/// Resolves `model` to a file, downloading it first if it is in the catalogue but not installed.
async fn find_or_download_model(
    model: &str,
    target: &NodeConnectionOptions,
    assume_yes: bool,
) -> Result<Option<PathBuf>, CliError> {
    let mut config = target.config()?;
    let is_file = Path::new(model).exists() || model.ends_with(".gguf");
    config.inference.edge.model =
        Some(if is_file { model.into() } else { canonical_name(model).into() });
    // `download_model_if_missing` starts its own runtime, which is not allowed inside an async task.
    let task = tokio::task::spawn_blocking(move || {
        download_model_if_missing(&mut config, assume_yes).map(|()| config.inference.edge.model)
    });
    task.await.map_err(std::io::Error::other)?
}
