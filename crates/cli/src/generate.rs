//! `bizra generate`: streams an answer and optionally saves it with its proof.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bizra_api::inference::{
    GeneratedAnswer, InferenceGenerateRequest, PromptWithRoutingOptions, TextDeltaEvent,
};
use bizra_api::parameters::{GenerationParameters, StopStrings};
use bizra_os::private_file;
use bizra_terminal::error::{CliError, EXIT_INTERRUPTED};
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use clap::Args;
use rustix::fs::Access;
use serde_json::{Value, json};

use crate::client::{NodeClient, NodeSseStream};
use crate::commands::{CommandOutputStreams, text_or_stdin};
use crate::federation::serving_peer_name;
use crate::{documents, show};

/// Timeout for a complete answer, or for the start of a stream. A large model on a small machine takes minutes.
pub(super) const GENERATE_TIMEOUT: Duration = Duration::from_secs(600);

/// Arguments of `bizra generate`. Numeric values are validated by the node rather than here, since limits can differ
/// between nodes.
#[derive(Debug, Args)]
pub(super) struct GenerateArgs {
    /// Prompt; - reads standard input
    #[arg(required = true)]
    prompt: Vec<String>,
    /// System prompt
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    system: Option<String>,
    /// Apply the learned answer preferences of this subject (user name); see `bizra preferences`
    #[arg(long, value_name = "SUBJECT")]
    preferences_of: Option<String>,
    /// Add your preferences and relevant stored documents and patterns to the prompt (RAG), and list the sources
    #[arg(long)]
    memory: bool,
    /// Backend tier: edge (this node), local (a model server) or pool (another machine) [default: chosen from the
    /// prompt]
    #[arg(long)]
    tier: Option<String>,
    /// Model name, as shown by `bizra models` [default: the tier's default model]
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Maximum tokens to generate; -1 fills the context window [default: the node's setting, normally 512]
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true)]
    max_tokens: Option<i64>,
    /// Sampling temperature, 0 (greedy) to 2 [default: 0.7]
    #[arg(long, allow_negative_numbers = true)]
    temperature: Option<f64>,
    /// Nucleus sampling: keep the most likely tokens up to this cumulative probability [default: 0.95]
    #[arg(long, value_name = "PROBABILITY", allow_negative_numbers = true)]
    top_p: Option<f64>,
    /// Sample only from this many of the most likely tokens [default: 40]
    #[arg(long, value_name = "COUNT", allow_negative_numbers = true)]
    top_k: Option<i64>,
    /// Drop tokens whose probability is below this fraction of the top token's [default: 0.05]
    #[arg(long, value_name = "SHARE", allow_negative_numbers = true)]
    min_p: Option<f64>,
    /// Repetition penalty factor for the last 64 tokens [default: 1]
    #[arg(long, value_name = "FACTOR", allow_negative_numbers = true)]
    repeat_penalty: Option<f64>,
    /// Penalty for each occurrence of a token among the last 64, -2 to 2 [default: 0]
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    frequency_penalty: Option<f64>,
    /// Penalty for any token that occurs among the last 64, -2 to 2 [default: 0]
    #[arg(long, value_name = "NUMBER", allow_negative_numbers = true)]
    presence_penalty: Option<f64>,
    /// Sampling seed; -1 picks a random one
    #[arg(long, allow_negative_numbers = true)]
    seed: Option<i64>,
    /// Stop sequence; repeatable
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    stop: Vec<String>,
    /// Save the question, the answer and their proofs to this file (a bundle), which must not exist
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// Leave the question (the prompt) out of the file saved with --out
    #[arg(long, requires = "out")]
    no_question: bool,
}

/// Runs `bizra generate` and returns the exit code. Ctrl-C closes the connection, which cancels generation on the node.
///
/// # Errors
/// Fails if the node is unreachable or rejects the request, or the answer cannot be written.
pub(super) async fn run(
    args: GenerateArgs,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if let Some(out) = args.out.as_deref().filter(|out| out.symlink_metadata().is_ok()) {
        let text = format!("--out: {} already exists", out.display());
        return Err(CliError::Usage(text));
    }
    if let Some(out) = &args.out {
        let dir = out.parent().filter(|dir| !dir.as_os_str().is_empty());
        let dir = dir.unwrap_or(Path::new("."));
        rustix::fs::access(dir, Access::WRITE_OK).map_err(|error| {
            CliError::Usage(format!("--out: cannot write to {}: {error}", dir.display()))
        })?;
    }
    let body = json!(InferenceGenerateRequest {
        prompt: PromptWithRoutingOptions {
            prompt: text_or_stdin(args.prompt.join(" "))?,
            system: args.system,
            preferences_of: args.preferences_of,
            tier: args.tier,
            model: args.model,
            memory: args.memory.then_some(true),
            stream: Some(!output.is_json),
            ..PromptWithRoutingOptions::default()
        },
        generation: GenerationParameters {
            max_tokens: args.max_tokens,
            temperature: args.temperature,
            top_p: args.top_p,
            top_k: args.top_k,
            min_p: args.min_p,
            repeat_penalty: args.repeat_penalty,
            frequency_penalty: args.frequency_penalty,
            presence_penalty: args.presence_penalty,
            seed: args.seed,
            stop: (!args.stop.is_empty()).then_some(StopStrings::Several(args.stop)),
            ..GenerationParameters::default()
        },
    });
    let generation = async {
        if output.is_json {
            client.post_with_timeout(&["inference", "generate"], &body, GENERATE_TIMEOUT).await
        } else {
            print_stream(client, &body, output).await
        }
    };
    let answer = tokio::select! {
        answer = generation => answer?,
        signal = tokio::signal::ctrl_c() => {
            signal?;
            if !output.is_json {
                writeln!(output.out)?;
                output.out.flush()?;
            }
            writeln!(output.errors, "bizra: interrupted; generation cancelled")?;
            return Ok(EXIT_INTERRUPTED);
        }
    };
    if let Some(out) = args.out {
        let request = Some(&body).filter(|_| !args.no_question);
        let mut bundle = export_bundle(client, request, &answer, output).await?;
        if let (true, Some(fields)) = (args.no_question, bundle.as_object_mut()) {
            fields.remove("salt");
        }
        private_file::write_new(
            &out,
            printable::format_terminal_safe_json(&bundle, true).as_bytes(),
        )?;
    }
    if output.is_json {
        return output.print(&answer, |_| String::new());
    }
    let answer: GeneratedAnswer = client.parse(&answer)?;
    if let Some(memory) = &answer.memory {
        write!(output.errors, "{}", documents::format_retrieved_sources(&memory.sources))?;
    }
    let peer_name = serving_peer_name(client, &answer).await;
    writeln!(output.errors, "{}", show::format_generation_summary(&answer, peer_name.as_deref()))?;
    Ok(0)
}

/// Asks the node to export `response` as a bundle (the answer with its proofs), including the prompt if `request` is
/// given. If that fails, prints a warning and returns `response` itself, whose signature can still be verified.
pub(super) async fn export_bundle(
    client: &NodeClient,
    request: Option<&Value>,
    response: &Value,
    output: &mut CommandOutputStreams<'_>,
) -> Result<Value, CliError> {
    let id = response["envelope"]["id"].as_str().unwrap_or_default();
    let body = json!({ "request": request, "response": response });
    match client.post(&["pci", "envelope", id, "bundle"], &body).await {
        Ok(bundle) => Ok(bundle),
        Err(error) => {
            let error = error.to_text();
            writeln!(
                output.errors,
                "bizra: failed to export the bundle; saving the answer without its prompt and log proof: {error}"
            )?;
            Ok(response.clone())
        }
    }
}

/// Prints a generated answer as it streams in, and returns the final response.
async fn print_stream(
    client: &NodeClient,
    body: &Value,
    output: &mut CommandOutputStreams<'_>,
) -> Result<Value, CliError> {
    let mut is_line_open = false;
    let mut spinner = Some(Spinner::start("Waiting for the model"));
    let print = |chunk: &str| {
        drop(spinner.take());
        write!(output.out, "{}", printable::escape_multiline_text(chunk))?;
        is_line_open = !chunk.ends_with('\n') && (is_line_open || !chunk.is_empty());
        output.out.flush()
    };
    let outcome = stream_generation(client, body, GENERATE_TIMEOUT, print).await;
    if is_line_open {
        writeln!(output.out)?;
        output.out.flush()?;
    }
    outcome
}

/// Passes each text chunk to `on_text` and returns the final response. The stream must start within `start_timeout`.
pub(super) async fn stream_generation(
    client: &NodeClient,
    body: &Value,
    start_timeout: Duration,
    mut on_text: impl FnMut(&str) -> std::io::Result<()>,
) -> Result<Value, CliError> {
    let mut events =
        client.post_for_event_stream(&["inference", "generate"], body, start_timeout).await?;
    while let Some(event) = events.next().await? {
        let data: Value = serde_json::from_str(&event.data)
            .map_err(|_| client.protocol_error("stream event is not valid JSON".to_owned()))?;
        match event.name.as_str() {
            "token" => on_text(&client.parse::<TextDeltaEvent>(&data)?.text)?,
            "done" => return Ok(data),
            "error" => return Err(CliError::StreamInterrupted { body: data }),
            // A newer node may send more kinds.
            _ => {}
        }
    }
    Err(NodeSseStream::ended_early_error())
}
