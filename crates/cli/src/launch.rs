//! `bizra launch`: starts a coding agent that uses this node's models. The agent is configured through environment
//! variables and arguments only, so the user's files stay unchanged.

use std::ffi::OsString;
use std::os::unix::process::{CommandExt, parent_id};
use std::path::Path;
use std::process::{Command, Stdio};

use bizra_api::inference::DiscoveredModel;
use bizra_domain::ledger::KEY_PREFIX;
use bizra_os::program::find_executable;
use bizra_terminal::error::CliError;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::CommandOutputStreams;
use crate::secrets;
use crate::target::NodeConnectionOptions;

/// Recommended minimum context window, in tokens. Below it, coding agents have little context left for the task.
const RECOMMENDED_CONTEXT_TOKENS: u64 = 64_000;

/// Claude Code tools to disable for a model with a small context window. Their descriptions take 8,000 tokens, which
/// leaves too little of a 32,768-token context for Claude Code to work.
const CLAUDE_LARGE_TOOLS: &str = ",Agent,ListAgents,ReportFindings,ScheduleWakeup,Skill,Workflow";

/// Variable that makes `bizra launch` follow the project's private files, for as long as this process is its parent.
const WATCHED_PID_VARIABLE: &str = "LAUNCHED_BY_BIZRA_PID";

/// Arguments of `bizra launch`.
#[derive(Debug, Args)]
pub(super) struct LaunchArgs {
    /// Coding agent to launch; must be installed
    agent: CodingAgent,
    /// Model, alias or PROVIDER/MODEL; see `bizra models` [default: the first that supports tool calls, except at a provider]
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
    /// Model or alias for small tasks, such as titles and subagents (claude and opencode) [default: as --model]
    #[arg(long, value_name = "NAME")]
    small_model: Option<String>,
    /// Do not send the project's private files and secret variables to the node; see `bizra secrets`
    #[arg(long)]
    no_secrets: bool,
    /// Arguments to pass to the agent, after --
    #[arg(last = true, value_name = "ARGUMENTS")]
    arguments: Vec<OsString>,
}

/// Coding agent that `bizra launch` can start and connect to the node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum CodingAgent {
    /// Claude Code
    Claude,
    /// OpenAI's Codex CLI
    Codex,
    /// OpenCode
    Opencode,
}

/// Node connection settings for a coding agent.
struct CodingAgentConnectionSettings<'a> {
    /// Base URL, without a trailing slash.
    url: &'a str,
    token: &'a str,
    model: &'a str,
    small_model: Option<&'a str>,
    context_length: Option<u64>,
}

/// Executable, environment and arguments that launch a coding agent.
#[derive(Debug, PartialEq)]
struct LaunchCommand {
    program: &'static str,
    /// Environment variables for the node's address, credential and model. They override the user's own values, which are
    /// meant for another LLM provider.
    env: Vec<(&'static str, String)>,
    /// Environment variables that are set only if the user has not set them.
    env_defaults: Vec<(&'static str, String)>,
    arguments: Vec<String>,
}

/// Replaces this process with the coding agent (`exec`). Returns only on failure.
pub(super) async fn run(
    args: LaunchArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    if let Ok(pid) = std::env::var(WATCHED_PID_VARIABLE) {
        return secrets::watch(target, true, || parent_id().to_string() == pid, output).await;
    }
    let client = target.client()?;
    let mut models = client.models().await?;
    if args.agent == CodingAgent::Codex && args.small_model.is_some() {
        return Err(CliError::Usage(
            "codex has no setting for a second model; omit --small-model".to_owned(),
        ));
    }
    for name in args.model.iter().chain(&args.small_model) {
        if models.iter().all(|it| it.name != *name) {
            models.extend(find_unlisted_model(&client, name).await);
        }
        choose_model(&models, Some(name))?;
    }
    let model = choose_model(&models, args.model.as_deref())?;
    let (name, context_length) =
        (model.name.as_str(), model.context_length.map(|tokens| tokens as u64));
    if let Some(context_length) =
        context_length.filter(|context_length| *context_length < RECOMMENDED_CONTEXT_TOKENS)
    {
        writeln!(
            output.errors,
            "{name} has a context of {context_length} tokens; below {RECOMMENDED_CONTEXT_TOKENS} tokens, coding agents compact their history often{}",
            if args.agent == CodingAgent::Claude {
                ", and subagents and skills are turned off"
            } else {
                ""
            }
        )?;
    }
    let url = client.base_url();
    let token = client.inference_credential().await;
    if token != "none" && !token.starts_with(KEY_PREFIX) {
        writeln!(
            output.errors,
            "The agent gets the owner's token, with which it can manage this node. To give it a key instead, set BIZRA_TOKEN to one from: bizra keys create NAME"
        )?;
    }
    let small_model = args.small_model.as_deref();
    let endpoint = CodingAgentConnectionSettings {
        url: &url,
        token,
        model: name,
        small_model,
        context_length,
    };
    let LaunchCommand { program, env, env_defaults, arguments } =
        build_coding_agent_command(args.agent, &endpoint);
    let path = find_executable(Path::new(program))
        .ok_or_else(|| CliError::Usage(format!("{program} not found in PATH; install it first")))?;
    if !args.no_secrets {
        protect_secrets(&client, token == "none", output).await?;
    }
    let mut command = Command::new(path);
    let is_unset =
        |(name, _): &(&str, String)| std::env::var_os(name).is_none_or(|it| it.is_empty());
    command
        .args(arguments)
        .args(args.arguments)
        .envs(env)
        .envs(env_defaults.into_iter().filter(is_unset));
    Err(CliError::Usage(format!("cannot start {program}: {}", command.exec())))
}

/// Registers the project's secrets, and starts a process that sends their changes until the agent has ended.
async fn protect_secrets(
    client: &NodeClient,
    is_guest: bool,
    output: &mut CommandOutputStreams<'_>,
) -> Result<(), CliError> {
    if let Err(error) = secrets::protect_project(client, output).await {
        // A guest may have no token, and can register nothing.
        let advice = if is_guest {
            error.to_text()
        } else {
            "to start without that, add --no-secrets".to_owned()
        };
        writeln!(output.errors, "The project's secrets were not registered: {advice}")?;
        return if is_guest { Ok(()) } else { Err(error) };
    }
    // The agent replaces this process, so the same command runs again as its child, out of reach of Ctrl+C.
    let mut watcher = Command::new(std::env::current_exe()?);
    watcher
        .args(std::env::args_os().skip(1))
        .env(WATCHED_PID_VARIABLE, std::process::id().to_string());
    watcher
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn()?;
    Ok(())
}

/// Describes the model that an alias or a provider's unlisted name stands for. It keeps that name.
async fn find_unlisted_model(client: &NodeClient, name: &str) -> Option<DiscoveredModel> {
    let response: Value = serde_json::from_slice(&client.get_model_entry(name).await.ok()?).ok()?;
    let model: DiscoveredModel = client.parse(&response["bizra"]).ok()?;
    Some(DiscoveredModel { name: name.to_owned(), ..model })
}

/// Returns the requested model, or by default the first one that is suitable for a coding agent.
fn choose_model<'m>(
    models: &'m [DiscoveredModel],
    requested_name: Option<&str>,
) -> Result<&'m DiscoveredModel, CliError> {
    let mut models = models.iter();
    match requested_name {
        Some(name) => models.find(|model| model.name == name).ok_or_else(|| {
            CliError::Usage(format!(
                "model not available: {name} (see bizra models); if it is in the catalogue, \
                 pull it first: bizra models pull {name}"
            ))
        }),
        None => models.find(|model| can_run_coding_agent(model)).ok_or_else(|| {
            let error = "no suitable model: a coding agent needs tool call support and a context of 16,384 tokens or \
                         more. Run bizra engine install, then \
                         bizra models pull qwen3.5:9b. Or choose a model with --model";
            CliError::Usage(error.to_owned())
        }),
    }
}

/// Whether a model can drive a coding agent: it is available, supports tool calls and has a context of at least 16,384
/// tokens. An agent's system prompt alone takes 10,000. A server of the pool tier may be a cloud provider, so the user
/// has to name its models.
fn can_run_coding_agent(model: &DiscoveredModel) -> bool {
    let has_enough_context = model.context_length.is_none_or(|tokens| tokens >= 16_384);
    let is_on_pool_server = model.tier == "Pool" && !model.backend.starts_with("peer-");
    model.calls_tools
        && model.available
        && has_enough_context
        && !is_on_pool_server
        && !model.external
}

/// Returns the tokens to reserve for output: an eighth of `context_tokens`, capped at the coding agents' default of 32,000.
fn reserved_output_tokens(context_tokens: u64) -> u64 {
    (context_tokens / 8).min(32_000)
}

fn build_coding_agent_command(
    agent: CodingAgent,
    launch_settings: &CodingAgentConnectionSettings<'_>,
) -> LaunchCommand {
    let CodingAgentConnectionSettings { url, token, model, small_model, context_length } =
        *launch_settings;
    let owned = |text: &str| text.to_owned();
    match agent {
        CodingAgent::Claude => {
            let mut env = vec![
                ("ANTHROPIC_BASE_URL", owned(url)),
                ("ANTHROPIC_AUTH_TOKEN", owned(token)),
                // Also override the models that Claude Code uses for background tasks.
                ("ANTHROPIC_MODEL", owned(model)),
                ("ANTHROPIC_DEFAULT_OPUS_MODEL", owned(model)),
                ("ANTHROPIC_DEFAULT_SONNET_MODEL", owned(model)),
                ("ANTHROPIC_DEFAULT_HAIKU_MODEL", owned(small_model.unwrap_or(model))),
                // Clear the user's own key, which is meant for another provider.
                ("ANTHROPIC_API_KEY", String::new()),
            ];
            env.extend(small_model.map(|it| ("CLAUDE_CODE_SUBAGENT_MODEL", owned(it))));
            let mut env_defaults = vec![("CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC", owned("1"))];
            if let Some(context_length) = context_length {
                env_defaults.push(("CLAUDE_CODE_MAX_CONTEXT_TOKENS", context_length.to_string()));
                env_defaults.push((
                    "CLAUDE_CODE_MAX_OUTPUT_TOKENS",
                    reserved_output_tokens(context_length).to_string(),
                ));
            }
            // Web search runs on Anthropic's servers. Use `=`, or the option would take the user's prompt as another
            // tool.
            let has_small_context =
                context_length.is_some_and(|it| it < RECOMMENDED_CONTEXT_TOKENS);
            let arguments = vec![format!(
                "--disallowedTools=WebSearch{}",
                if has_small_context { CLAUDE_LARGE_TOOLS } else { "" }
            )];
            LaunchCommand { program: "claude", env, env_defaults, arguments }
        }
        CodingAgent::Codex => {
            // Codex parses the values as TOML, and a JSON string is also a valid TOML string.
            let text = |text: String| Value::from(text).to_string();
            let mut settings = vec![
                owned("model_provider=\"bizra\""),
                // Web search runs on OpenAI's servers.
                owned("web_search=\"disabled\""),
                owned("model_providers.bizra.name=\"bizra\""),
                owned("model_providers.bizra.wire_api=\"responses\""),
                owned("model_providers.bizra.env_key=\"BIZRA_TOKEN\""),
                format!("model_providers.bizra.base_url={}", text(format!("{url}/v1"))),
                format!("model={}", text(owned(model))),
            ];
            settings.extend(
                context_length
                    .map(|context_length| format!("model_context_window={context_length}")),
            );
            let arguments =
                settings.into_iter().flat_map(|setting| [owned("-c"), setting]).collect();
            let env = vec![("BIZRA_TOKEN", owned(token))];
            LaunchCommand { program: "codex", env, env_defaults: Vec::new(), arguments }
        }
        CodingAgent::Opencode => {
            let mut model_config = json!({});
            if let Some(context_length) = context_length {
                model_config = json!({ "limit": { "context": context_length, "output": reserved_output_tokens(context_length) } });
            }
            let mut config = json!({
                "model": format!("bizra/{model}"),
                "provider": { "bizra": {
                    "npm": "@ai-sdk/openai-compatible",
                    "name": "bizra",
                    "options": { "baseURL": format!("{url}/v1"), "apiKey": token },
                    "models": { (model): model_config },
                } },
            });
            if let Some(small) = small_model.filter(|it| *it != model) {
                let name = json!(format!("bizra/{small}"));
                config["provider"]["bizra"]["models"][small] = json!({});
                config["agent"] =
                    json!({ "general": { "model": name }, "explore": { "model": name } });
                config["small_model"] = name;
            }
            let env = vec![("OPENCODE_CONFIG_CONTENT", config.to_string())];
            LaunchCommand {
                program: "opencode",
                env,
                env_defaults: Vec::new(),
                arguments: Vec::new(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_model_that_calls_tools_is_chosen_unless_one_is_named() {
        let model = |name: &str, calls_tools, available| DiscoveredModel {
            name: name.to_owned(),
            calls_tools,
            available,
            ..DiscoveredModel::default()
        };
        let models = [model("a", false, true), model("b", true, false), model("c", true, true)];
        let choose =
            |requested| choose_model(&models, requested).ok().map(|model| model.name.clone());
        assert_eq!(choose(None), Some("c".into()));
        assert_eq!(choose(Some("a")), Some("a".into()));
        assert_eq!(choose(Some("d")), None);
        assert!(choose_model(&[model("a", false, true)], None).is_err());
        let cloud = DiscoveredModel {
            tier: "Pool".into(),
            backend: "anthropic-claude".into(),
            ..model("d", true, true)
        };
        assert!(choose_model(&[cloud], None).is_err());
    }

    #[test]
    fn launch_command_passes_url_token_and_model_to_every_agent() {
        for agent in CodingAgent::value_variants() {
            let endpoint = CodingAgentConnectionSettings {
                url: "http://node:1",
                token: "secret",
                model: "m \"q\"",
                small_model: None,
                context_length: Some(99_000),
            };
            let command = build_coding_agent_command(*agent, &endpoint);
            let env: String = command
                .env
                .iter()
                .chain(&command.env_defaults)
                .map(|(_, value)| value.as_str())
                .collect();
            let arguments = command.arguments.concat();
            assert!(env.contains("secret") && !arguments.contains("secret"), "{command:?}");
            let combined = format!("{env}{arguments}");
            assert!(
                combined.contains("http://node:1") && combined.contains("99000"),
                "{command:?}"
            );
            assert!(
                combined.contains("m \"q\"") || combined.contains("m \\\"q\\\""),
                "{command:?}"
            );
        }
    }
}
