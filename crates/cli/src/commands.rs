//! Command dispatch, and helpers for input and output.

use std::io::{Read, Write};
use std::path::Path;
use std::sync::Arc;

use bizra_api::actors::InjectFaultRequest;
use bizra_api::envelope::EraseEnvelopesRequest;
use bizra_api::gates::GatesCheckRequest;
use bizra_domain::fault::InjectableFault;
use bizra_domain::secrets::AccountSecrets;
use bizra_proof::json;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::args::{
    ActorsArgs, ActorsCommand, AuditCommand, BizraArgs, ChaosArgs, Command, CommonArgs,
    ConstitutionCommand, EnvelopeCommand, GatesCommand, PeersCommand, TransparencyLogCommand,
};
use crate::chaos::ChaosPlan;
use crate::client::{NodeClient, NodeConnectionOptions};
use crate::envelope::{EnvelopeVerifyOptions, InclusionProofInputs};
use crate::models::{ModelsArgs, ModelsCommand, ollama_commands};
use crate::{
    accounts, agent, audit, backup, chaos, constitution, doctor, documents, engine, envelope,
    federation, findings, generate, identity, launch, ledger, manual, models, patterns,
    preferences, providers, replay, requests, run as conversation, secrets, serve, show, sign_in,
    tlog, token, top,
};

/// Maximum size of an input file or standard input, in bytes. The node itself accepts 1 MiB by default.
const INPUT_BYTES_MAX: u64 = 64 << 20;

/// Runs the command and returns the exit code.
///
/// # Errors
/// Returns the command's error; [`CliError::exit_code`] maps it to an exit code.
pub(crate) async fn run(
    args: BizraArgs,
    out: &mut dyn Write,
    errors: &mut dyn Write,
) -> Result<u8, CliError> {
    let CommonArgs { url, ca, data_dir, token, json } = args.common;
    let target = NodeConnectionOptions { url, data_dir, token, ca };
    let mut output = CommandOutputStreams { out, errors, is_json: json };
    // The dashboard owns the whole screen.
    let _no_progress = (json || matches!(args.command, Command::Top)).then(Spinner::hidden);
    match dispatch(args.command, &target, &mut output).await {
        // The output is broken, so the error cannot be printed there.
        Err(CliError::Output(error)) => Err(CliError::Output(error)),
        // With `--json`, errors go to stdout in place of the result.
        Err(error) if json => {
            output.print(&error.to_json(), show::format_key_value_lines)?;
            Ok(error.exit_code())
        }
        outcome => outcome,
    }
}

async fn dispatch(
    command: Command,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        Command::Serve(_) => serve::exec_server(),
        Command::Run(args) => conversation::run(args, target, output).await,
        Command::Pull(args) => models::run(ModelsCommand::Pull(args), target, output).await,
        Command::List => ollama_commands::list(target, output).await,
        Command::Ps => ollama_commands::list_loaded(target, output).await,
        Command::Show { model } => ollama_commands::show_model(&model, target, output).await,
        Command::Stop { node: true, .. } => serve::stop_node(target, output).await,
        Command::Stop { models, .. } if models.is_empty() => {
            let text = "name the model to unload (bizra ps lists them), or shut down the node with: bizra stop --node";
            Err(CliError::Usage(text.to_owned()))
        }
        Command::Stop { models, .. } => ollama_commands::stop_models(&models, target, output).await,
        Command::Rm { models, force } => {
            ollama_commands::remove_models(&models, force, target, output).await
        }
        Command::Envelope(command) => run_envelope_command(command, target, output).await,
        Command::Log(TransparencyLogCommand::Check { file, log_key }) => {
            let key = log_key.as_deref().map(envelope::parse_log_key).transpose()?;
            tlog::check_log_consistency(&file, key, &target.client()?, output).await
        }
        Command::Token(args) => token::run_token_command(args, target, output).await,
        Command::Audit(AuditCommand::Verify { file }) => {
            let data_dir = target.config()?.node.data_dir;
            audit::verify(file.as_deref(), &data_dir, output.out, output.is_json)
        }
        Command::Audit(AuditCommand::Show { limit }) => {
            let limit = usize::try_from(limit).unwrap_or(usize::MAX);
            audit::print_last_records(
                limit,
                &target.config()?.node.data_dir,
                output.out,
                output.is_json,
            )
        }
        Command::Keys { command } => {
            ledger::run_api_keys_command(
                command.unwrap_or(ledger::KeysCommand::List),
                target,
                output,
            )
            .await
        }
        Command::Open => sign_in::open(target, output).await,
        Command::Accounts(command) => accounts::run(command, &target.client()?, output).await,
        Command::Providers { command } => {
            providers::run(command.unwrap_or(providers::ProvidersCommand::List), target, output)
                .await
        }
        Command::Secrets { command } => {
            secrets::run(command.unwrap_or(secrets::SecretsCommand::List), target, output).await
        }
        Command::Reload => providers::reload(&target.client()?, output).await,
        Command::Usage { days, csv: true } => {
            let query = [("days", days.to_string())];
            target
                .client()?
                .download(&["usage", "csv"], &query, |it| output.out.write_all(it))
                .await
                .map(|()| 0)
        }
        Command::Usage { days, .. } => {
            ledger::print_usage_report(days, &target.client()?, output).await
        }
        Command::Status => {
            let status = target.client()?.get(&["status"]).await?;
            output.print(&status, show::format_key_value_lines)
        }
        Command::Health => run_health(&target.client()?, output).await,
        Command::Actors(args) => run_actors(args, &target.client()?, output).await,
        Command::Findings(args) => findings::run(args, &target.client()?, output).await,
        Command::Requests(args) => requests::run(args, &target.client()?, output).await,
        Command::Why => findings::print_failure_timeline(&target.client()?, output).await,
        Command::Top => top::run_dashboard(target, output).await,
        Command::Generate(args) => generate::run(args, &target.client()?, output).await,
        Command::Launch(args) => launch::run(args, target, output).await,
        Command::Models(ModelsArgs { command: Some(command) }) => {
            models::run(command, target, output).await
        }
        Command::Models(ModelsArgs { command: None }) => {
            let client = target.client()?;
            output.print_response(
                &client,
                &client.get(&["inference", "models"]).await?,
                show::format_models,
            )
        }
        Command::CheckEndpoint(args) => crate::check_endpoint::run(args, target, output).await,
        Command::Engine(command) => engine::run(command, target, output).await,
        Command::Gates(command) => run_gates(command, target, output).await,
        Command::Constitution(command) => run_constitution(command, target, output).await,
        Command::Identity(command) => identity::run_identity_command(command, target, output).await,
        Command::Documents(command) => documents::run(command, &target.client()?, output).await,
        Command::Patterns(command) => patterns::run(command, &target.client()?, output).await,
        Command::Federation(command) => federation::run(command, target, output).await,
        Command::Invite(args) => federation::invite(args, &target.client()?, output).await,
        Command::Join { invitation } => {
            federation::join(&invitation.join(" "), &target.client()?, output).await
        }
        Command::Peers { command: None } => federation::list_peers(&target.client()?, output).await,
        Command::Peers { command: Some(PeersCommand::Block { node }) } => {
            federation::set_member_blocked(&node, true, &target.client()?, output).await
        }
        Command::Peers { command: Some(PeersCommand::Unblock { node }) } => {
            federation::set_member_blocked(&node, false, &target.client()?, output).await
        }
        Command::Agent(command) => agent::run(command, target, output).await,
        Command::Preferences(command) => {
            preferences::run_preferences_command(command, target, output).await
        }
        Command::Chaos(args) => run_chaos_command(args, target, output).await,
        Command::Backup(args) => backup::backup(&args, target, output),
        Command::Restore(args) => backup::restore(&args, target, output).await,
        Command::Doctor(args) => doctor::run(&args, target, output).await,
        Command::Completions(args) => manual::print_completions(&args, output),
        Command::Man(args) => manual::output_man_pages(args, output),
    }
}

/// Output streams of a command: `out` for results, `errors` for diagnostics.
pub(super) struct CommandOutputStreams<'a> {
    pub(super) out: &'a mut dyn Write,
    pub(super) errors: &'a mut dyn Write,
    pub(super) is_json: bool,
}

impl CommandOutputStreams<'_> {
    /// Prints the command's `result` as JSON with `--json`, otherwise formatted by `format_text`. Returns exit code 0.
    pub(super) fn print(
        &mut self,
        result: &Value,
        format_text: impl FnOnce(&Value) -> String,
    ) -> Result<u8, CliError> {
        let text = if self.is_json {
            printable::format_terminal_safe_json(result, true)
        } else {
            format_text(result)
        };
        self.out.write_all(text.as_bytes())?;
        self.out.flush()?;
        Ok(0)
    }

    /// Prints a response of the node: unchanged with `--json`, otherwise parsed and formatted by `format_text`. Returns
    /// exit code 0.
    pub(super) fn print_response<T: DeserializeOwned>(
        &mut self,
        client: &NodeClient,
        body: &Value,
        format_text: impl FnOnce(&T) -> String,
    ) -> Result<u8, CliError> {
        let text = if self.is_json { String::new() } else { format_text(&client.parse(body)?) };
        self.print(body, |_| text)
    }

    /// Prints a JSON result and returns exit code 0 if its boolean field `success_field` is `true`, otherwise 1.
    pub(super) fn print_pass_fail_result(
        &mut self,
        result: &Value,
        success_field: &str,
        format_text: impl FnOnce(&Value) -> String,
    ) -> Result<u8, CliError> {
        self.print(result, format_text)?;
        Ok(u8::from(result[success_field] != Value::Bool(true)))
    }
}

async fn run_envelope_command(
    command: EnvelopeCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match command {
        EnvelopeCommand::Verify { file, at, fresh, signer, proof, log_key, witnesses } => {
            let at = match at.as_deref().map(str::parse::<Timestamp>) {
                None => Timestamp::now(),
                Some(Ok(at)) => at,
                Some(Err(error)) => {
                    let reason =
                        format!("--at: {error}; expected a time such as 2026-01-31T12:00:00Z");
                    return Err(CliError::Usage(reason));
                }
            };
            let signer = signer.as_deref().map(envelope::parse_signer).transpose()?;
            let log = InclusionProofInputs::read(
                proof.as_deref(),
                log_key.as_deref(),
                witnesses.as_deref(),
            )?;
            let (mut input, at_ms) = (open_input(&file)?, at.as_millisecond());
            let options =
                EnvelopeVerifyOptions { requires_fresh: fresh, signer, log, omits_texts: false };
            Ok(envelope::verify(&mut *input, output.out, at_ms, &options, output.is_json)?)
        }
        EnvelopeCommand::Inspect { file } => {
            Ok(envelope::inspect(&mut *open_input(&file)?, output.out, output.is_json)?)
        }
        EnvelopeCommand::Replay(args) => {
            replay::run(args, replay::ProvenanceCheckMethod::Regenerate, target, output).await
        }
        EnvelopeCommand::Check(args) => {
            replay::run(args, replay::ProvenanceCheckMethod::LikelihoodRatio, target, output).await
        }
        EnvelopeCommand::Find { id } => {
            let response = target.client()?.get(&["pci", "envelope", &id]).await?;
            output.print(&response, show::format_key_value_lines)
        }
        EnvelopeCommand::Export(args) => envelope::export(args, &target.client()?, output).await,
        EnvelopeCommand::Erase { ids, key, all } => {
            let body = EraseEnvelopesRequest {
                ids: (!ids.is_empty()).then_some(ids),
                key,
                all: all.then_some(true),
            };
            let client = target.client()?;
            let request =
                client.post_with_timeout(&["pci", "envelopes", "erase"], &body, ERASE_TIMEOUT);
            let response =
                Spinner::during("Erasing answers and rewriting the database", request).await?;
            output.print(&response, show::format_key_value_lines)
        }
        EnvelopeCommand::Log { limit, since, after } => {
            let mut query = vec![("limit", limit.to_string())];
            query.extend(since.map(|since| ("since", since)));
            query.extend(after.map(|after| ("after", after)));
            let client = target.client()?;
            let page = client.get_with_query(&["pci", "envelopes"], &query).await?;
            output.print_response(&client, &page, show::format_envelope_log)
        }
    }
}

/// Timeout for erasing stored answers, which rewrites the node's whole database.
pub(super) const ERASE_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3600);

async fn run_health(
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    match client.get(&["health"]).await {
        Ok(health) => output.print_response(client, &health, show::format_health),
        // A 503 response still names the unhealthy actor.
        Err(CliError::ErrorResponse { status: 503, body }) if body["status"].is_string() => {
            output.print_response(client, &body, show::format_health)?;
            Ok(1)
        }
        Err(error) => Err(error),
    }
}

async fn run_actors(
    args: ActorsArgs,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if let Some(ActorsCommand::Stop { name, kind }) = args.command {
        let body = InjectFaultRequest { kind: kind.map(|kind| kind.as_str().to_owned()) };
        let response = client.post(&["actors", &name, "stop"], &body).await?;
        return output.print(&response, show::format_key_value_lines);
    }
    output.print_response(client, &client.get(&["actors"]).await?, show::format_actor_tree)
}

async fn run_constitution(
    command: ConstitutionCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if let ConstitutionCommand::Check { file } = command {
        let (mut input, origin) = (open_input(&file)?, file.display().to_string());
        return Ok(constitution::validate_and_print(
            &mut *input,
            &origin,
            output.out,
            output.is_json,
        )?);
    }
    let client = target.client()?;
    let policy = match command {
        ConstitutionCommand::Reload => client.post(&["constitution", "reload"], &json!({})).await?,
        _ => client.get(&["constitution"]).await?,
    };
    output.print_response(&client, &policy, show::format_constitution)
}

async fn run_gates(
    command: GatesCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let (content, snr, ihsan, content_type, profile, sources) = match command {
        GatesCommand::Redact { file } => {
            return print_with_secrets_redacted(&read_text(&file)?, target, output);
        }
        GatesCommand::Check { content, snr, ihsan, content_type, profile, sources } => {
            (content, snr, ihsan, content_type, profile, sources)
        }
    };
    // The `check` profile rejects content without an Ihsan score.
    let profile = profile.or(ihsan.is_none().then(|| "inference-output".to_owned()));
    let sources = sources.iter().map(|path| read_text(path)).collect::<Result<Vec<_>, _>>()?;
    let body = GatesCheckRequest {
        content: Some(text_or_stdin(content)?),
        snr_score: snr,
        ihsan_score: ihsan,
        content_type,
        profile,
        sources: (!sources.is_empty()).then_some(sources),
        ..GatesCheckRequest::default()
    };
    let client = target.client()?;
    let response = client.post(&["pci", "gates", "check"], &body).await?;
    output.print_response(&client, &response, show::format_gate_results)?;
    Ok(u8::from(response["passed"] != true))
}

/// Prints `text` with secrets replaced by placeholders. The placeholders differ from those of a running node, which
/// derives them from a secret key, and also knows private files.
fn print_with_secrets_redacted(
    text: &str,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let redactor =
        target.config()?.inference.redaction.redactor([0; 32]).map_err(CliError::Usage)?;
    let redaction = AccountSecrets::new(Arc::new(redactor), "", Vec::new()).preview(text);
    let (redacted, counts) = redaction.map_err(|error| CliError::Usage(error.to_string()))?;
    output.print(&json!({ "text": redacted, "redacted": counts }), |_| {
        bizra_terminal::printable::escape_multiline_text(&redacted).to_string()
    })?;
    if !output.is_json {
        let counts: Vec<_> = counts.iter().map(|(kind, count)| format!("{count} {kind}")).collect();
        writeln!(
            output.errors,
            "redacted: {}",
            if counts.is_empty() { "nothing".to_owned() } else { counts.join(", ") }
        )?;
    }
    Ok(0)
}

async fn run_chaos_command(
    args: ChaosArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = target.client()?;
    let all_but_freeze = vec![
        InjectableFault::Panic,
        InjectableFault::Error,
        InjectableFault::Stop,
        InjectableFault::Kill,
    ];
    // 32 bits vary enough between runs and are easy to retype.
    let random_seed = u64::from(getrandom::u32().unwrap_or_default());
    let plan = ChaosPlan {
        duration: args.duration,
        interval: args.every,
        actors: args.actor,
        kinds: if args.kind.is_empty() { all_but_freeze } else { args.kind },
        seed: args.seed.unwrap_or(random_seed),
    };
    let report = chaos::run_chaos_test(&plan, &client, output.errors).await?;
    output.print(&report.to_json(), |_| report.to_text())?;
    Ok(u8::from(!report.passed()))
}

/// Builds a JSON object, omitting fields that are `None`.
pub(super) fn json_object_omitting_none<const N: usize>(
    fields: [(&str, Option<Value>); N],
) -> Value {
    let present = fields.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)));
    Value::Object(present.collect::<Map<String, Value>>())
}

/// Returns `text`, or the contents of standard input if it is `-`.
pub(super) fn text_or_stdin(text: String) -> Result<String, CliError> {
    if text == "-" { read_text(Path::new("-")) } else { Ok(text) }
}

fn input_name(path: &Path) -> String {
    if path.as_os_str() == "-" { "standard input".into() } else { path.display().to_string() }
}

pub(super) fn read_text(path: &Path) -> Result<String, CliError> {
    String::from_utf8(read_bytes(path)?)
        .map_err(|_| CliError::Usage(format!("{} is not UTF-8", input_name(path))))
}

/// Reads a file, or standard input for `-`.
pub(super) fn read_bytes(path: &Path) -> Result<Vec<u8>, CliError> {
    let (name, mut bytes) = (input_name(path), Vec::new());
    let result = open_input(path)?.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes);
    result.map_err(|error| CliError::Usage(format!("{name}: {error}")))?;
    if bytes.len() as u64 > INPUT_BYTES_MAX {
        return Err(CliError::Usage(format!("{name} is larger than {INPUT_BYTES_MAX} bytes")));
    }
    Ok(bytes)
}

/// Reads a file, or standard input for `-`, with the strict JSON parser.
pub(super) fn read_json(path: &Path) -> Result<Value, CliError> {
    let text = read_text(path)?;
    json::parse(text.as_bytes())
        .map_err(|error| CliError::Usage(format!("{}: {error}", path.display())))
}

pub(super) fn open_input(path: &Path) -> Result<Box<dyn Read>, CliError> {
    if path.as_os_str() == "-" {
        return Ok(Box::new(std::io::stdin().lock()));
    }
    match std::fs::File::open(path) {
        Ok(file) => Ok(Box::new(file)),
        Err(error) => Err(CliError::Usage(format!("{}: {error}", path.display()))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_fields_are_omitted() {
        let body = json_object_omitting_none([("a", Some(json!(1))), ("b", None)]);
        assert_eq!(body, json!({ "a": 1 }));
    }
}
