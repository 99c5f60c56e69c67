//! `bizra launch`: starts a coding agent that uses this node's models. The agent is configured through environment
//! variables and arguments only, so the user's files stay unchanged.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use bizra_api::inference::DiscoveredModel;
use bizra_os::program::find_executable;
use bizra_terminal::error::CliError;
use clap::{Args, ValueEnum};
use serde_json::{Value, json};

use crate::commands::CommandOutputStreams;
use crate::target::NodeConnectionOptions;

/// Recommended minimum context window, in tokens. Below it, coding agents have little context left for the task.
const RECOMMENDED_CONTEXT_TOKENS: u64 = 64_000;

/// Claude Code tools to disable for a model with a small context window. Their descriptions take 8,000 tokens, which
/// leaves too little of a 32,768-token context for Claude Code to work.
const CLAUDE_LARGE_TOOLS: &str = ",Agent,ListAgents,ReportFindings,ScheduleWakeup,Skill,Workflow";

/// Arguments of `bizra launch`.
#[derive(Debug, Args)]
pub(super) struct LaunchArgs {
    /// Coding agent to launch; must be installed
    agent: CodingAgent,
    /// Model name, as shown by `bizra models` [default: the first that supports tool calls]
    #[arg(long, value_name = "NAME")]
    model: Option<String>,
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
    context: Option<u64>,
}

/// Executable, environment and arguments that launch a coding agent.
#[derive(Debug, PartialEq)]
struct LaunchCommand {
    program: &'static str,
    /// Environment variables for the node's address, credential and model. They override the user's own values, which are
    /// meant for another LLM provider.
    variables: Vec<(&'static str, String)>,
    /// Environment variables that are set only if the user has not set them.
    defaults: Vec<(&'static str, String)>,
    arguments: Vec<String>,
}

/// Replaces this process with the coding agent (`exec`). Returns only on failure.
pub(super) async fn run(
    args: LaunchArgs,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = target.client()?;
    let models = client.models().await?;
    let model = choose_model(&models, args.model.as_deref())?;
    let (name, context) = (model.name.as_str(), model.context_length.map(|tokens| tokens as u64));
    if let Some(context) = context.filter(|context| *context < RECOMMENDED_CONTEXT_TOKENS) {
        writeln!(
            output.errors,
            "{name} has a context of {context} tokens; below {RECOMMENDED_CONTEXT_TOKENS} agents compact often{}",
            if args.agent == CodingAgent::Claude {
                ", and subagents and skills are turned off"
            } else {
                ""
            }
        )?;
    }
    let url = client.base_url();
    let token = client.inference_credential().await;
    let endpoint = CodingAgentConnectionSettings { url: &url, token, model: name, context };
    let LaunchCommand { program, variables, defaults, arguments } =
        build_coding_agent_command(args.agent, &endpoint);
    let path = find_executable(Path::new(program))
        .ok_or_else(|| CliError::Usage(format!("{program} not found in PATH; install it first")))?;
    let mut command = Command::new(path);
    let is_unset =
        |(name, _): &(&str, String)| std::env::var_os(name).is_none_or(|it| it.is_empty());
    command
        .args(arguments)
        .args(args.arguments)
        .envs(variables)
        .envs(defaults.into_iter().filter(is_unset));
    Err(CliError::Output(command.exec()))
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
/// tokens. An agent's system prompt alone takes 10,000.
fn can_run_coding_agent(model: &DiscoveredModel) -> bool {
    let has_room = model.context_length.is_none_or(|tokens| tokens >= 16_384);
    model.calls_tools && model.available && has_room
}

/// Returns the tokens to reserve for output: an eighth of `context_tokens`, capped at the coding agents' default of 32,000.
fn reserved_output_tokens(context_tokens: u64) -> u64 {
    (context_tokens / 8).min(32_000)
}

fn build_coding_agent_command(
    agent: CodingAgent,
    launch_settings: &CodingAgentConnectionSettings<'_>,
) -> LaunchCommand {
    let CodingAgentConnectionSettings { url, token, model, context } = *launch_settings;
    let own = |text: &str| text.to_owned();
    match agent {
        CodingAgent::Claude => {
            let variables = vec![
                ("ANTHROPIC_BASE_URL", own(url)),
                ("ANTHROPIC_AUTH_TOKEN", own(token)),
                // Also covers the models that it uses for background tasks.
                ("ANTHROPIC_MODEL", own(model)),
                ("ANTHROPIC_DEFAULT_OPUS_MODEL", own(model)),
                ("ANTHROPIC_DEFAULT_SONNET_MODEL", own(model)),
                ("ANTHROPIC_DEFAULT_HAIKU_MODEL", own(model)),
                // Clear the user's own key, which is meant for another provider.
                ("ANTHROPIC_API_KEY", String::new()),
            ];
            let mut defaults = vec![("CLAUDE_CODE_DISABLE_NONESSENTIAL_TRAFFIC", own("1"))];
            if let Some(context) = context {
                defaults.push(("CLAUDE_CODE_MAX_CONTEXT_TOKENS", context.to_string()));
                defaults.push((
                    "CLAUDE_CODE_MAX_OUTPUT_TOKENS",
                    reserved_output_tokens(context).to_string(),
                ));
            }
            // Web search runs on Anthropic's servers. Use `=`, or the option would take the user's prompt as another
            // tool.
            let is_small = context.is_some_and(|it| it < RECOMMENDED_CONTEXT_TOKENS);
            let arguments = vec![format!(
                "--disallowedTools=WebSearch{}",
                if is_small { CLAUDE_LARGE_TOOLS } else { "" }
            )];
            LaunchCommand { program: "claude", variables, defaults, arguments }
        }
        CodingAgent::Codex => {
            // Values are TOML, in which JSON strings are strings.
            let text = |text: String| Value::from(text).to_string();
            let mut settings = vec![
                own("model_provider=\"bizra\""),
                // Web search runs on OpenAI's servers.
                own("web_search=\"disabled\""),
                own("model_providers.bizra.name=\"bizra\""),
                own("model_providers.bizra.wire_api=\"responses\""),
                own("model_providers.bizra.env_key=\"BIZRA_TOKEN\""),
                format!("model_providers.bizra.base_url={}", text(format!("{url}/v1"))),
                format!("model={}", text(own(model))),
            ];
            settings.extend(context.map(|context| format!("model_context_window={context}")));
            let arguments = settings.into_iter().flat_map(|setting| [own("-c"), setting]).collect();
            let variables = vec![("BIZRA_TOKEN", own(token))];
            LaunchCommand { program: "codex", variables, defaults: Vec::new(), arguments }
        }
        CodingAgent::Opencode => {
            let mut limit = json!({});
            if let Some(context) = context {
                limit = json!({ "limit": { "context": context, "output": reserved_output_tokens(context) } });
            }
            let config = json!({
                "model": format!("bizra/{model}"),
                "provider": { "bizra": {
                    "npm": "@ai-sdk/openai-compatible",
                    "name": "bizra",
                    "options": { "baseURL": format!("{url}/v1"), "apiKey": token },
                    "models": { (model): limit },
                } },
            });
            let variables = vec![("OPENCODE_CONFIG_CONTENT", config.to_string())];
            LaunchCommand {
                program: "opencode",
                variables,
                defaults: Vec::new(),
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
        let chosen = |asked| choose_model(&models, asked).ok().map(|model| model.name.clone());
        assert_eq!(chosen(None), Some("c".into()));
        assert_eq!(chosen(Some("a")), Some("a".into()));
        assert_eq!(chosen(Some("d")), None);
        assert!(choose_model(&[model("a", false, true)], None).is_err());
    }

    #[test]
    fn every_agent_is_told_address_token_and_model() {
        for agent in CodingAgent::value_variants() {
            let endpoint = CodingAgentConnectionSettings {
                url: "http://node:1",
                token: "secret",
                model: "m \"q\"",
                context: Some(99_000),
            };
            let told = build_coding_agent_command(*agent, &endpoint);
            let variables: String = told
                .variables
                .iter()
                .chain(&told.defaults)
                .map(|(_, value)| value.as_str())
                .collect();
            let arguments = told.arguments.concat();
            assert!(variables.contains("secret") && !arguments.contains("secret"), "{told:?}");
            let all = format!("{variables}{arguments}");
            assert!(all.contains("http://node:1") && all.contains("99000"), "{told:?}");
            assert!(all.contains("m \"q\"") || all.contains("m \\\"q\\\""), "{told:?}");
        }
    }
}
