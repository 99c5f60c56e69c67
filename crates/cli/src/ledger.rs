//! `bizra keys`, `bizra usage` and `bizra federation pool`: API keys, quotas and usage accounting.

use bizra_api::ledger::{
    ApiKeyList, ApiKeyStatus, CreatedApiKey, MemberBalance, MemberUsageBalances, UsageReport,
    UsageReportRow,
};
use bizra_domain::ledger::ApiKeyManagementError;
use bizra_domain::ledger::tax::yearly_tax_transfers;
use bizra_terminal::error::CliError;
use clap::{Args, Subcommand};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, civil};
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::commands::{CommandOutputStreams, json_object_omitting_none};
use crate::federation::{fetch_peers, resolve_member, resolve_peer};
use crate::show;

#[derive(Debug, Subcommand)]
pub(super) enum KeysCommand {
    /// Create an API key and print it; it is not shown again
    Create {
        /// Key name: letters, digits, _ and -
        name: String,
        #[command(flatten)]
        limits: KeyLimitsArgs,
        /// Apply the limits to requests from this federation member (name or node id) instead of creating a secret API
        /// key
        #[arg(long, value_name = "NODE")]
        member: Option<String>,
    },
    /// List the API keys with their limits and today's usage
    List,
    /// Print an API key's limits and its usage over the last 30 days
    Show {
        /// Key name
        name: String,
    },
    /// Change the given limits of an API key; the value none removes a limit
    Change {
        /// Key name
        name: String,
        #[command(flatten)]
        limits: KeyLimitsArgs,
    },
    /// Re-enable API keys that were suspended after restoring a backup
    Confirm {
        /// Key names
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Revoke an API key immediately, and delete its documents and preferences; its usage is kept
    Revoke {
        /// Key name
        name: String,
    },
}

#[derive(Debug, Args)]
pub(super) struct KeyLimitsArgs {
    /// Allowed models, comma-separated; the first is the key's default model [default: all]
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    models: Option<Vec<String>>,
    /// Daily quota of input and output tokens, reset at midnight UTC
    #[arg(long, value_name = "N", value_parser = parse_number_or_none)]
    tokens_per_day: Option<Value>,
    /// Rate limit in requests per minute; also the burst size
    #[arg(long, value_name = "N", value_parser = parse_number_or_none)]
    requests_per_minute: Option<Value>,
    /// Expiry: a duration (30d, 12h), a date (2027-01-31, at 00:00 UTC) or a time (2027-01-31T12:00:00Z)
    #[arg(long, value_name = "TIME", value_parser = parse_expiry)]
    expires: Option<Value>,
    /// Model to use once the daily quota is exhausted [default: reject the request]
    #[arg(long, value_name = "NAME")]
    fallback_model: Option<String>,
    /// Scheduling weight in the backend queue, 1 to 10 [default: 1]
    #[arg(long, value_name = "N", value_parser = parse_number_or_none)]
    priority: Option<Value>,
    /// Members that may serve this key's requests: comma-separated names or node ids, all, or none [default: all]
    #[arg(long, value_name = "NODES", value_delimiter = ',')]
    allowed_members: Option<Vec<String>>,
    /// Fail requests instead of sending them to an external backend [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    never_external: Option<bool>,
    /// Add this key's preferences and relevant stored documents to every chat prompt (RAG) [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    memory: Option<bool>,
    /// Add the answer preferences stored for this key to every chat's system prompt [default: false]
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", require_equals = true)]
    preferences: Option<bool>,
}

const NONE: &str = "none";

fn parse_number_or_none(text: &str) -> Result<Value, &'static str> {
    if text == NONE {
        Ok(Value::Null)
    } else {
        text.parse::<u64>().map(Into::into).map_err(|_| "expected a whole number or none")
    }
}

fn parse_expiry(text: &str) -> Result<Value, &'static str> {
    if text == NONE {
        return Ok(Value::Null);
    }
    let parse_date = || text.parse::<civil::DateTime>()?.to_zoned(TimeZone::UTC);
    let parse_duration =
        || Timestamp::now().to_zoned(TimeZone::UTC).checked_add(text.parse::<Span>()?);
    let expires_at = text
        .parse::<Timestamp>()
        .or_else(|_| parse_date().or_else(|_| parse_duration()).map(|it| it.timestamp()));
    match expires_at {
        Ok(expires_at) if expires_at > Timestamp::now() => Ok(format!("{expires_at:.0}").into()),
        Ok(_) => Err("the expiry time is in the past"),
        Err(_) => Err(
            "expected a duration (30d), a date (2027-01-31), a time (2027-01-31T12:00:00Z), or 'none' for no expiry",
        ),
    }
}

impl KeyLimitsArgs {
    /// Merges the given command-line options into `limits`, an API key's limits as JSON, and warns about models that the
    /// node does not know.
    async fn merge_into(
        self,
        mut limits: Value,
        client: &NodeClient,
        output: &mut CommandOutputStreams<'_>,
    ) -> Result<Value, CliError> {
        for model in
            self.models.iter().flatten().chain(&self.fallback_model).filter(|it| *it != NONE)
        {
            if let Err(CliError::ErrorResponse { status: 404, .. }) =
                client.get_bytes(&format!("v1/models/{model}")).await
            {
                writeln!(
                    output.errors,
                    "Model {model} is currently not available on the node; see bizra models."
                )?;
            }
        }
        let allowed_members = match self.allowed_members.as_deref() {
            None => None,
            Some([word]) if word == "all" => Some(Value::Null),
            Some([word]) if word == NONE => Some(json!([])),
            Some(nodes) => {
                let peers = fetch_peers(client).await?;
                let peer_ids =
                    nodes.iter().map(|node| Ok(json!(resolve_peer(node, &peers)?.peer_id)));
                Some(peer_ids.collect::<Result<Value, CliError>>()?)
            }
        };
        let overrides = json_object_omitting_none([
            (
                "models",
                self.models.map(|models| models.into_iter().filter(|it| it != NONE).collect()),
            ),
            ("tokens_per_day", self.tokens_per_day),
            ("requests_per_minute", self.requests_per_minute),
            ("expires", self.expires),
            ("fallback_model", self.fallback_model.map(|it| (it != NONE).then_some(it).into())),
            ("priority", self.priority),
            ("allowed_members", allowed_members),
            ("never_external", self.never_external.map(Value::from)),
            ("memory", self.memory.map(Value::from)),
            ("preferences", self.preferences.map(Value::from)),
        ]);
        if let (Some(fields), Value::Object(overrides)) = (limits.as_object_mut(), overrides) {
            fields.extend(overrides);
        }
        Ok(limits)
    }
}

/// Result of `bizra keys show`.
#[derive(Debug, serde::Deserialize)]
struct KeyWithUsage {
    key: ApiKeyStatus,
    usage: Vec<UsageReportRow>,
}

pub(super) async fn run_api_keys_command(
    command: KeysCommand,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    // Keep the key as raw JSON, so that `change` preserves limits that only a newer node knows.
    let find_key = async |name: &str| {
        let response = client.get(&["keys"]).await?;
        let key = response["keys"].as_array().into_iter().flatten().find(|key| key["name"] == name);
        key.cloned().ok_or_else(|| CliError::Usage(ApiKeyManagementError::Unknown.to_string()))
    };
    match command {
        KeysCommand::List => {
            output.print_response(client, &client.get(&["keys"]).await?, format_key_list)
        }
        KeysCommand::Create { name, limits, member } => {
            let mut limits = limits.merge_into(json!({}), client, output).await?;
            if let Some(member) = member {
                limits["member"] =
                    json!(resolve_peer(&member, &fetch_peers(client).await?)?.peer_id);
            }
            let response = client.post(&["keys", &name], &limits).await?;
            // Read the secret separately: it is sent only once, and must be shown even if the rest does not parse.
            let secret = response["secret"].as_str();
            if secret.is_some() && client.inference_credential().await == NONE {
                writeln!(
                    output.errors,
                    "Programs on this machine need no key, so local clients can bypass a key's limits. To require one, set auth.mode = \"token\" in node.toml (or BIZRA_AUTH__MODE=token) and restart the node."
                )?;
            }
            if secret.is_none() || output.is_json {
                return output
                    .print_response(client, &response, |it: &CreatedApiKey| format_key(&it.key));
            }
            writeln!(
                output.errors,
                "Give this to the client as its API key. It is not shown again."
            )?;
            output.print(&response, |_| show::format_cell(&secret) + "\n")
        }
        KeysCommand::Show { name } => {
            let key = find_key(&name).await?;
            let response = client.get_with_query(&["usage"], &[("days", "30".to_owned())]).await?;
            let rows = response["usage"].as_array().into_iter().flatten();
            let usage: Vec<_> = rows.filter(|it| it["account"] == format!("key:{name}")).collect();
            output.print_response(
                client,
                &json!({ "key": key, "usage": usage }),
                |it: &KeyWithUsage| {
                    format!("{}\n{}", format_key(&it.key), format_usage_table(&it.usage))
                },
            )
        }
        KeysCommand::Change { name, limits } => {
            let limits =
                limits.merge_into(find_key(&name).await?["limits"].clone(), client, output).await?;
            let response = client.post(&["keys", &name, "limits"], &limits).await?;
            output.print_response(client, &response, format_key)
        }
        KeysCommand::Confirm { names } => {
            let mut keys = Vec::new();
            for name in names {
                keys.push(client.post(&["keys", &name, "confirm"], &json!({})).await?);
            }
            output.print_response(client, &json!({ "keys": keys }), format_key_list)
        }
        KeysCommand::Revoke { name } => output
            .print(&client.delete(&["keys", &name]).await?, |_| format!("{name} is revoked.\n")),
    }
}

fn format_key(key: &ApiKeyStatus) -> String {
    format_key_table(std::slice::from_ref(key))
}

fn format_key_list(list: &ApiKeyList) -> String {
    format_key_table(&list.keys)
}

fn format_key_table(keys: &[ApiKeyStatus]) -> String {
    if keys.is_empty() {
        return "No API keys. Create one with: bizra keys create NAME\n".to_owned();
    }
    let header = [
        "NAME",
        "TOKENS TODAY",
        "BUDGET",
        "REQUESTS/MIN",
        "PRIORITY",
        "EXPIRES",
        "MODELS",
        "FALLBACK",
    ];
    let rows = keys.iter().map(|key| {
        let limits = &key.limits;
        let expires = match (key.expired, key.suspended) {
            (true, _) => Some("expired"),
            (_, true) => Some("suspended"),
            _ => limits.expires.as_deref(),
        };
        let cells = show::row![
            key.name,
            key.tokens_today,
            limits.tokens_per_day,
            limits.requests_per_minute,
            limits.priority,
            expires,
            limits.models,
            limits.fallback_model
        ];
        cells.into_iter().map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).collect()
    });
    show::format_rows(&header, rows)
}

pub(super) async fn print_usage_report(
    days: u32,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let body = client.get_with_query(&["usage"], &[("days", days.to_string())]).await?;
    output.print_response(client, &body, |it: &UsageReport| {
        let warning = "The ledger does not balance: the store is corrupt.\n";
        format_usage_table(&it.usage) + if it.balanced { "" } else { warning }
    })?;
    Ok(u8::from(body["balanced"] != true))
}

fn format_usage_table(usage: &[UsageReportRow]) -> String {
    let header =
        ["ACCOUNT", "MACHINE", "MODEL", "REQUESTS", "TOKENS IN", "CACHED", "OUT", "ENGINE MS"];
    let rows = usage.iter().map(|it| {
        show::row![
            it.account,
            it.machine,
            it.model,
            it.usage.requests,
            it.usage.input_tokens,
            it.usage.cached_tokens,
            it.usage.output_tokens,
            it.usage.engine_ms
        ]
    });
    show::format_rows(&header, rows)
}

#[derive(Debug, Subcommand)]
pub(super) enum PoolCommand {
    /// Print the LLM tokens that each member has served to and consumed from this node, according to receipts signed by both
    Balance,
    /// Simulate one year of zakat (a wealth levy) and Harberger tax (a tax on self-assessed value) on the members'
    /// token balances; changes nothing
    Levies {
        /// Value in tokens that a member declares for itself, on which the simulated Harberger tax is charged;
        /// repeatable
        #[arg(long, value_name = "NODE=TOKENS")]
        assess: Vec<String>,
    },
}

pub(super) async fn run_pool_command(
    command: PoolCommand,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let balance = client.get(&["pool", "balance"]).await?;
    let PoolCommand::Levies { assess } = command else {
        return output.print_response(client, &balance, |balances: &MemberUsageBalances| {
            let rows = balances.members.iter().map(|it| {
                show::row![
                    it.name,
                    it.tokens_served_by_member,
                    it.tokens_served_to_member,
                    it.unsigned,
                    it.node_id
                ]
            });
            show::format_rows(
                &["NAME", "TOKENS FROM PEER", "TOKENS TO PEER", "UNSIGNED TO PEER", "NODE ID"],
                rows,
            )
        });
    };
    let MemberUsageBalances { members } = client.parse(&balance)?;
    let to_i64 = |tokens: u64| i64::try_from(tokens).unwrap_or_default();
    let net_balance = |it: &MemberBalance| {
        to_i64(it.tokens_served_by_member).saturating_sub(to_i64(it.tokens_served_to_member))
    };
    let mut accounts: Vec<(i64, u64)> = members.iter().map(|it| (net_balance(it), 0)).collect();
    for text in assess {
        let parts =
            text.rsplit_once('=').and_then(|(node, tokens)| Some((node, tokens.parse().ok()?)));
        let (node, tokens) =
            parts.ok_or_else(|| CliError::Usage("--assess expects NODE=TOKENS".to_owned()))?;
        let id = &resolve_member(node, &members, |it| (&it.name, &it.node_id))?.node_id;
        accounts
            .iter_mut()
            .zip(&members)
            .filter(|(_, it)| it.node_id == *id)
            .for_each(|(account, _)| account.1 = tokens);
    }
    accounts.push((members.iter().map(net_balance).fold(0, i64::saturating_sub), 0));
    let names = members.iter().map(|it| it.name.as_str()).chain(["this node"]);
    let lines = names.zip(&accounts).zip(yearly_tax_transfers(&accounts));
    let lines = lines.map(|((name, account), change)| json!({ "name": name, "balance": account.0, "change": i64::try_from(change).ok() }));
    output.print(&json!({ "levies": lines.collect::<Value>() }), |it| {
        show::format_json_array_as_table(
            &it["levies"],
            &["NAME", "BALANCE", "CHANGE"],
            &["name", "balance", "change"],
        )
    })
}
