//! `bizra providers` and `bizra reload`. Without a running node, providers are saved in the data directory's `node.toml`.

use std::io::{IsTerminal, Read};
use std::time::Duration;

use bizra_api::config::{ConfigReload, ProviderList, ProviderSettings, ProviderTest};
use bizra_backends::prices::{self};
use bizra_backends::providers::{self, ProviderSetupError};
use bizra_domain::ledger::Usd;
use bizra_models::prices::download_price_table;
use bizra_terminal::error::CliError;
use bizra_terminal::passphrase::prompt_for_secret;
use bizra_terminal::printable::escape_line;
use clap::{Args, Subcommand};
use serde_json::json;

use crate::client::{NodeClient, NodeConnectionOptions};
use crate::commands::CommandOutputStreams;
use crate::show;

/// Timeout for a change, which waits for the provider.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug, Subcommand)]
pub(super) enum ProvidersCommand {
    /// Test a provider and add it, or change its key, models or budgets
    ///
    /// The key of a new provider is taken from its usual environment variable, such as OPENAI_API_KEY, or asked for.
    /// It is stored in node.toml, and never shown again.
    Add(AddArgs),
    /// List the providers
    #[command(visible_alias = "ls")]
    List,
    /// Check that a provider is reachable and accepts its key; exit code 1 if not
    Test {
        /// Provider, as shown by bizra providers
        name: String,
    },
    /// Remove a provider and its key; running requests finish
    Rm {
        /// Provider, as shown by bizra providers
        name: String,
    },
    /// Download the current price table into the data directory, and apply it
    ///
    /// The built-in table is as old as this program, and the node never downloads one by itself.
    UpdatePrices {
        /// URL or file of a table in the format of genai-prices
        #[arg(long, value_name = "SOURCE", default_value = prices::TABLE_URL)]
        from: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct AddArgs {
    /// A preset (openai, anthropic, gemini, openrouter, mistral, deepseek, groq, azure), or any name with --base-url or
    /// --preset
    name: String,
    /// Preset for a provider with another name
    #[arg(long)]
    preset: Option<String>,
    /// Base URL [default: that of the preset]
    #[arg(long, value_name = "URL")]
    base_url: Option<String>,
    /// API that the provider implements [default: that of the preset, or openai]
    #[arg(long, value_parser = ["openai", "anthropic"])]
    api: Option<String>,
    /// Read the API key from standard input, or ask for it; also replaces the key of an existing provider
    #[arg(long)]
    key_stdin: bool,
    /// Store no key; each caller sends its own
    #[arg(long, conflicts_with = "key_stdin")]
    forward_key: bool,
    /// Models to offer, whatever the provider lists: comma-separated names, or prefixes that end in *
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    models: Option<Vec<String>>,
    /// Budget per day (UTC), in US dollars
    #[arg(long, value_name = "USD", value_parser = parse_usd)]
    usd_per_day: Option<Usd>,
    /// Budget per calendar month, in US dollars
    #[arg(long, value_name = "USD", value_parser = parse_usd)]
    usd_per_month: Option<Usd>,
    /// Save the provider without testing it
    #[arg(long)]
    no_test: bool,
}

/// Parses an amount of US dollars, such as `2.50`.
pub(super) fn parse_usd(text: &str) -> Result<Usd, &'static str> {
    text.parse::<f64>().map_err(|_| "expected a number of US dollars, such as 2.50")?.try_into()
}

impl AddArgs {
    fn into_settings(
        self,
        is_new: bool,
        output: &mut CommandOutputStreams<'_>,
    ) -> Result<ProviderSettings, CliError> {
        let preset = providers::presets()
            .iter()
            .find(|it| it.name == *self.preset.as_ref().unwrap_or(&self.name));
        let needs_key =
            is_new && !self.forward_key && (preset.is_some() || self.base_url.is_some());
        // The provider's own key must not go to another URL by accident.
        let variable = preset
            .filter(|it| self.base_url.is_none() || it.url.contains("RESOURCE"))
            .map(|it| &it.key_variable);
        let in_variable =
            variable.and_then(|it| Some((it, std::env::var(it).ok().filter(|it| !it.is_empty())?)));
        let api_key = match in_variable {
            _ if !needs_key && !self.key_stdin => None,
            Some((variable, key)) if !self.key_stdin => {
                writeln!(output.errors, "Using the API key in {variable}.")?;
                Some(key)
            }
            _ => Some(read_key(&self.name)?),
        };
        if api_key.as_ref().is_some_and(|it| it.trim().is_empty()) && (preset.is_some() || !is_new)
        {
            return Err(CliError::Usage(
                "no API key was given; pass it on standard input, or use --forward-key".to_owned(),
            ));
        }
        Ok(ProviderSettings {
            preset: self.preset,
            api: self.api,
            url: self.base_url,
            api_key,
            forward_key: self.forward_key,
            models: self.models,
            usd_per_day: self.usd_per_day,
            usd_per_month: self.usd_per_month,
            skip_test: self.no_test,
        })
    }
}

fn read_key(provider: &str) -> Result<String, CliError> {
    if std::io::stdin().is_terminal() {
        return Ok(
            prompt_for_secret(&format!("API key for {}", escape_line(provider)))?.to_string()
        );
    }
    let mut key = String::new();
    std::io::stdin().take(2 * bizra_config::API_KEY_BYTES_MAX as u64).read_to_string(&mut key)?;
    Ok(key)
}

fn to_cli_error(error: ProviderSetupError) -> CliError {
    match error {
        ProviderSetupError::Config(error) => error.into(),
        ProviderSetupError::TestFailed(error) => {
            CliError::Failed { body: json!({ "error": error, "code": "PROVIDER_TEST_FAILED" }) }
        }
        error => CliError::Usage(error.to_string()),
    }
}

pub(super) async fn run(
    command: ProvidersCommand,
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = match target.client() {
        Err(CliError::NotRunning(_)) => None,
        client => Some(client?),
    };
    let list = match &client {
        Some(client) => client.get_as(&["providers"]).await?,
        None => providers::list(&target.config()?),
    };
    let post = async |client: &NodeClient, path: &[&str], body| {
        client.parse::<ProviderTest>(&client.post_with_timeout(path, &body, CHANGE_TIMEOUT).await?)
    };
    match command {
        ProvidersCommand::List => output.print(&json!(list), |_| format_providers(&list)),
        ProvidersCommand::Add(args) => {
            let name = args.name.clone();
            let settings =
                args.into_settings(list.providers.iter().all(|it| it.name != name), output)?;
            let outcome = match &client {
                Some(client) => post(client, &["providers", &name], json!(settings)).await?,
                None => {
                    // Creates the directory, and keeps a node from starting with the old file.
                    let _lock =
                        bizra_store::lock::DirLock::acquire(&target.config()?.node.data_dir)?;
                    providers::put(&target.config_source(), &name, settings)
                        .await
                        .map_err(to_cli_error)?
                }
            };
            let example = outcome
                .models
                .first()
                .map_or_else(|| format!("{name}/MODEL"), |it| escape_line(it));
            output.print(&json!(outcome), |_| {
                format!("Saved {name}. {}It gets only requests that name its models: bizra run {example}\n", format_test(&outcome))
            })
        }
        ProvidersCommand::UpdatePrices { from } => {
            let data_dir = target.config()?.node.data_dir;
            let _lock = client
                .is_none()
                .then(|| bizra_store::lock::DirLock::acquire(&data_dir))
                .transpose()?;
            let table = download_price_table(&from, &data_dir).await.map_err(|error| {
                CliError::Failed { body: json!({ "error": error, "code": "PRICE_UPDATE_FAILED" }) }
            })?;
            if let Some(client) = &client {
                client.post_with_timeout(&["config", "reload"], &json!({}), CHANGE_TIMEOUT).await?;
            }
            let (models, dir) = (table.model_count(), data_dir.display());
            output.print(&json!({ "models": models }), |_| {
                format!("Saved the prices of {models} models in {dir}.\n")
            })
        }
        ProvidersCommand::Test { name } => {
            let outcome = match &client {
                Some(client) => post(client, &["providers", &name, "test"], json!({})).await?,
                None => providers::test(&target.config()?, &name).await.map_err(to_cli_error)?,
            };
            output.print(&json!(outcome), |_| {
                format!("{name} is reachable. {}", format_test(&outcome))
            })
        }
        ProvidersCommand::Rm { name } => {
            let outcome = match &client {
                Some(client) => {
                    client.delete_with_timeout(&["providers", &name], CHANGE_TIMEOUT).await?
                }
                None => {
                    providers::remove(&target.config_source(), &name).map_err(to_cli_error)?;
                    json!(ConfigReload::default())
                }
            };
            let models = match &client {
                Some(client) => client.models().await.unwrap_or_default(),
                None => Vec::new(),
            };
            // OpenRouter names its models after their makers.
            let heir =
                models.iter().find(|it| it.external && it.name.starts_with(&format!("{name}/")));
            let warning = heir.map(|it| {
                format!(
                    "Names such as {} now go to {}.\n",
                    escape_line(&it.name),
                    escape_line(&it.backend)
                )
            });
            output.print(&outcome, |_| {
                format!(
                    "Removed {name}. Its key stays valid until you revoke it at the provider.\n{}",
                    warning.unwrap_or_default()
                )
            })
        }
    }
}

fn format_test(outcome: &ProviderTest) -> String {
    match (outcome.key_accepted, outcome.models.len()) {
        (false, _) => "No key was tested.\n".to_owned(),
        (true, 1) => "It accepts the key, and offers 1 chat model.\n".to_owned(),
        (true, count) => format!("It accepts the key, and offers {count} chat models.\n"),
    }
}

/// Formats budgets in money, such as `$5.00/day, $50.00/month`; empty if there are none.
pub(super) fn format_budgets(per_day: Option<Usd>, per_month: Option<Usd>) -> String {
    let budgets =
        [per_day.map(|it| format!("{it}/day")), per_month.map(|it| format!("{it}/month"))];
    budgets.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn format_providers(list: &ProviderList) -> String {
    if list.providers.is_empty() {
        let presets: Vec<_> = list.presets.iter().map(|it| escape_line(&it.name)).collect();
        return format!("No providers. Add one with: bizra providers add {}\n", presets.join("|"));
    }
    let rows = list.providers.iter().map(|it| {
        let models =
            if it.models.is_empty() { "as listed".to_owned() } else { it.models.join(",") };
        show::row![
            it.name,
            it.api,
            it.host,
            it.key,
            models,
            format_budgets(it.usd_per_day, it.usd_per_month)
        ]
    });
    show::format_rows(&["NAME", "API", "HOST", "KEY", "MODELS", "BUDGET"], rows)
}

/// Runs `bizra reload`.
pub(super) async fn reload(
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let response =
        client.post_with_timeout(&["config", "reload"], &json!({}), CHANGE_TIMEOUT).await?;
    output.print_response(client, &response, |it: &ConfigReload| {
        let lists = [
            ("Applied", &it.applied),
            ("Started", &it.started_backends),
            ("Needs a restart", &it.needs_restart),
        ];
        let lines = lists.into_iter().filter(|(_, names)| !names.is_empty());
        let text: String = lines
            .map(|(label, names)| format!("{label}: {}\n", escape_line(&names.join(", "))))
            .collect();
        if text.is_empty() { "Reloaded; no setting has changed.\n".to_owned() } else { text }
    })
}
