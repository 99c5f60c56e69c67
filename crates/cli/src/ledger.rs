//! `bizra keys`, `bizra usage` and `bizra federation pool`: API keys, quotas and usage accounting.

use bizra_api::ledger::{
    ApiKeyList, ApiKeyStatus, CreatedApiKey, MemberBalance, MemberUsageBalances, UsageReport,
    UsageReportRow,
};
use bizra_domain::ledger::tax::yearly_tax_transfers;
use bizra_domain::ledger::{
    ApiKeyLimits, ApiKeyManagementError, DEFAULT_LABEL, UsageCounters, Usd, ledger_account_name,
    parent_account,
};
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use clap::{Args, Subcommand};
use jiff::tz::TimeZone;
use jiff::{Span, Timestamp, civil};
use serde_json::{Value, json};

use crate::client::{NodeClient, NodeConnectionOptions};
use crate::commands::{CommandOutputStreams, json_object_omitting_none};
use crate::federation::{fetch_peers, resolve_member, resolve_peer};
use crate::providers::{format_budgets, parse_usd};
use crate::{show, sign_in};

#[derive(Debug, Subcommand)]
pub(super) enum KeysCommand {
    /// Create an API key and print it; it is not shown again. The first account ends access without a key
    Create {
        /// An account (alice), which is created with these limits, or a further key of one (alice:phone), with
        /// narrower limits. Letters, digits, _ and -
        name: String,
        #[command(flatten)]
        limits: KeyLimitsArgs,
        /// Apply the limits to requests from this federation member (name or node id) instead of creating a secret API
        /// key
        #[arg(long, value_name = "NODE")]
        member: Option<String>,
    },
    /// Print a link and a QR code that sign a phone or browser in to an account, once, within 7 days
    Invite {
        /// Account, which is created if needed, or ACCOUNT:LABEL to name the device's key
        name: String,
        /// Address of the web UI as the device reaches it [default: the node's address on the network]
        #[arg(long, value_name = "URL")]
        link_url: Option<String>,
    },
    /// Replace the secret of an API key and print the new one; data, limits and usage stay
    Rotate {
        /// ACCOUNT for its first key, or ACCOUNT:LABEL
        name: String,
    },
    /// List the accounts and their API keys, with limits and today's usage
    List,
    /// Print an account's keys, limits and usage over the last 30 days
    Show {
        /// Account
        name: String,
    },
    /// Change the given limits of an account or key; the value none removes a limit
    Change {
        /// ACCOUNT or ACCOUNT:LABEL
        name: String,
        #[command(flatten)]
        limits: KeyLimitsArgs,
    },
    /// Re-enable API keys that were suspended after restoring a backup
    Confirm {
        /// ACCOUNT:LABEL, or ACCOUNT for all its keys
        #[arg(required = true)]
        names: Vec<String>,
    },
    /// Revoke API keys and end their running requests; no data is deleted
    Revoke {
        /// ACCOUNT:LABEL, or ACCOUNT for all its keys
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
    /// Daily budget for cloud providers, in US dollars
    #[arg(long, value_name = "USD", value_parser = parse_usd_or_none)]
    usd_per_day: Option<Value>,
    /// Budget for cloud providers per calendar month, in US dollars
    #[arg(long, value_name = "USD", value_parser = parse_usd_or_none)]
    usd_per_month: Option<Value>,
    /// Input and output tokens after which a conversation gets no further turn
    #[arg(long, value_name = "N", value_parser = parse_number_or_none)]
    tokens_per_conversation: Option<Value>,
    /// Cost at cloud providers, in US dollars, after which a conversation gets no further turn
    #[arg(long, value_name = "USD", value_parser = parse_usd_or_none)]
    usd_per_conversation: Option<Value>,
    /// Reaction to an agent that is in a loop [default: requests.on_loop in node.toml]
    #[arg(long, value_name = "POLICY", value_parser = ["report", "next_model", "stop", "default"])]
    on_loop: Option<String>,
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
    /// Addresses or networks whose callers use this key without sending it, for programs such as the ollama CLI;
    /// comma-separated
    #[arg(long, value_name = "NETWORKS", value_delimiter = ',')]
    networks: Option<Vec<String>>,
}

const NONE: &str = "none";

pub(super) fn parse_number_or_none(text: &str) -> Result<Value, &'static str> {
    if text == NONE {
        Ok(Value::Null)
    } else {
        text.parse::<u64>().map(Into::into).map_err(|_| "expected a whole number or none")
    }
}

pub(super) fn parse_usd_or_none(text: &str) -> Result<Value, &'static str> {
    if text == NONE { Ok(Value::Null) } else { parse_usd(text).map(|it| json!(it)) }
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
    /// Returns the given options as JSON, and warns about models that the node does not know.
    async fn into_json(
        self,
        client: &NodeClient,
        output: &mut CommandOutputStreams<'_>,
    ) -> Result<Value, CliError> {
        for model in
            self.models.iter().flatten().chain(&self.fallback_model).filter(|it| *it != NONE)
        {
            if let Err(CliError::ErrorResponse { status: 404, .. }) =
                client.get_model_entry(model).await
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
        if self.networks.iter().flatten().any(|it| it != NONE) {
            writeln!(
                output.errors,
                "Everybody who calls from these addresses acts as this account, also through a proxy or tunnel that runs there."
            )?;
        }
        let list =
            |items: Vec<String>| items.into_iter().filter(|it| it != NONE).collect::<Value>();
        Ok(json_object_omitting_none([
            ("models", self.models.map(list)),
            ("networks", self.networks.map(list)),
            ("tokens_per_day", self.tokens_per_day),
            ("usd_per_day", self.usd_per_day),
            ("usd_per_month", self.usd_per_month),
            ("tokens_per_conversation", self.tokens_per_conversation),
            ("usd_per_conversation", self.usd_per_conversation),
            ("on_loop", self.on_loop.map(|it| (it != "default").then_some(it).into())),
            ("requests_per_minute", self.requests_per_minute),
            ("expires", self.expires),
            ("fallback_model", self.fallback_model.map(|it| (it != NONE).then_some(it).into())),
            ("priority", self.priority),
            ("allowed_members", allowed_members),
            ("never_external", self.never_external.map(Value::from)),
            ("memory", self.memory.map(Value::from)),
            ("preferences", self.preferences.map(Value::from)),
        ]))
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
    target: &NodeConnectionOptions,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    let client = &target.client()?;
    match command {
        KeysCommand::List => {
            let (mut keys, mut query) = (Vec::new(), Vec::new());
            loop {
                let page = client.get_with_query(&["keys"], &query).await?;
                keys.extend(page["keys"].as_array().into_iter().flatten().cloned());
                match page["next"].as_str() {
                    Some(next) => query = vec![("from", next.to_owned())],
                    None if query.is_empty() => return output.print_response(client, &page, format_key_list),
                    None => return output.print_response(client, &json!({ "keys": keys }), format_key_list),
                }
            }
        }
        KeysCommand::Create { name, limits, member } => {
            let mut limits = limits.into_json(client, output).await?;
            if let Some(member) = member {
                limits["member"] =
                    json!(resolve_peer(&member, &fetch_peers(client).await?)?.peer_id);
            }
            let is_returning = !name.contains(':') && find_account(client, &name).await.is_ok();
            let response = client.post(&["keys", &name], &limits).await?;
            if is_returning {
                writeln!(
                    output.errors,
                    "The account {name} already existed, so this key reads its data. For another person, first run: bizra accounts remove {name}"
                )?;
            }
            explain_keyless_access(&response, client, output).await?;
            print_secret(&response, client, output)
        }
        KeysCommand::Invite { name, link_url } => {
            sign_in::invite(&name, link_url, target, output).await
        }
        KeysCommand::Rotate { name } => {
            let response = client.post(&["keys", &name, "rotate"], &json!({})).await?;
            if response["key"]["keys"].as_array().is_some_and(|keys| keys.len() > 1) {
                let account = show::format_cell(&response["key"]["name"].as_str());
                writeln!(
                    output.errors,
                    "The account's other keys stay valid. If this one was stolen, check them: bizra keys show {account}"
                )?;
            }
            print_secret(&response, client, output)
        }
        KeysCommand::Show { name } => {
            let name = name.split(':').next().unwrap_or_default();
            let key = find_account(client, name).await?;
            let response = client.get_with_query(&["usage"], &[("days", "30".to_owned())]).await?;
            let account = ledger_account_name(name);
            let is_own = |it: &str| parent_account(it).unwrap_or(it) == account;
            let rows = response["usage"].as_array().into_iter().flatten();
            let usage: Vec<_> = rows.filter(|it| it["account"].as_str().is_some_and(is_own)).collect();
            output.print_response(
                client,
                &json!({ "key": key, "usage": usage }),
                |it: &KeyWithUsage| {
                    format!("{}\n{}", format_key(&it.key), format_usage_table(&it.usage))
                },
            )
        }
        KeysCommand::Change { name, limits } => {
            let limits = limits.into_json(client, output).await?;
            let response = client.post(&["keys", &name, "change"], &limits).await?;
            output.print_response(client, &response, format_key)
        }
        KeysCommand::Confirm { names } => {
            let mut keys = Vec::new();
            for name in names {
                keys.push(client.post(&["keys", &name, "confirm"], &json!({})).await?);
            }
            output.print_response(client, &json!({ "keys": keys }), format_key_list)
        }
        KeysCommand::Revoke { name } => {
            output.print(&client.delete(&["keys", &name]).await?, |account| {
                let pending = account["pending_replicas"].as_array().into_iter().flatten();
                let pending = Vec::from_iter(pending.filter_map(Value::as_str)).join(", ");
                if !pending.is_empty() {
                    return format!(
                        "{name} is revoked on this replica. These have not confirmed it: {}.\n\
                         They accept the key until they reach PostgreSQL or their grace period ends. To end that sooner, revoke it on each.\n",
                        printable::escape_line(&pending)
                    );
                }
                if name.contains(':') || !account["limits"]["member"].is_null() {
                    return format!("{name} is revoked.\n");
                }
                format!(
                    "All keys of {name} are revoked. The data stays: `bizra keys create {name}` gives access again, and `bizra accounts remove {name}` deletes it.\n"
                )
            })
        }
    }
}

/// Returns an account as raw JSON, which preserves fields that only a newer node knows.
pub(super) async fn find_account(client: &NodeClient, name: &str) -> Result<Value, CliError> {
    let query = [("from", name.to_owned()), ("limit", "1".to_owned())];
    let response = client.get_with_query(&["keys"], &query).await?;
    let account = response["keys"].as_array().into_iter().flatten().find(|it| it["name"] == name);
    account.cloned().ok_or_else(|| CliError::Usage(ApiKeyManagementError::Unknown.to_string()))
}

/// If `response` reports the node's first account, says what that means for callers without a key.
pub(super) async fn explain_keyless_access(
    response: &Value,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<(), CliError> {
    if response["is_first_account"] != true {
        return Ok(());
    }
    let text = match client.inference_credential().await == NONE {
        true => {
            "This is the first account. Programs on this machine still need no key, because of --networks or auth.mode = \"trust-loopback\"."
        }
        false => {
            "This is the first account, so access without a key has ended, also on this machine. The bizra command keeps working, and `bizra open` signs you in to the web UI. For programs that cannot send a key, see --networks."
        }
    };
    Ok(writeln!(output.errors, "{text}")?)
}

fn print_secret(
    response: &Value,
    client: &NodeClient,
    output: &mut CommandOutputStreams<'_>,
) -> Result<u8, CliError> {
    // Read the secret separately: it is sent only once, and must be shown even if the rest does not parse.
    let secret = response["secret"].as_str();
    if secret.is_none() || output.is_json {
        return output.print_response(client, response, |it: &CreatedApiKey| format_key(&it.key));
    }
    writeln!(output.errors, "Give this to the client as its API key. It is not shown again.")?;
    output.print(response, |_| show::format_cell(&secret) + "\n")
}

fn format_key(key: &ApiKeyStatus) -> String {
    format_key_table(std::slice::from_ref(key))
}

fn format_conversation_limits(limits: &ApiKeyLimits) -> String {
    let parts = [
        limits.tokens_per_conversation.map(|it| format!("{it} tokens")),
        limits.usd_per_conversation.map(|it| it.to_string()),
        limits.on_loop.map(|it| format!("on loop: {}", show::format_cell(&it))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

fn format_key_list(list: &ApiKeyList) -> String {
    format_key_table(&list.keys)
}

fn first_state(states: [(bool, &str); 3]) -> Option<&str> {
    states.into_iter().find_map(|(applies, name)| applies.then_some(name))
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
        "NETWORKS",
        "CLOUD BUDGET",
        "PER CONVERSATION",
    ];
    let row = |name: String, tokens_today: u64, limits: &ApiKeyLimits, state: Option<&str>| {
        let cells = show::row![
            name,
            tokens_today,
            limits.tokens_per_day,
            limits.requests_per_minute,
            limits.priority,
            state.or(limits.expires.as_deref()),
            limits.models,
            limits.fallback_model,
            limits.networks,
            format_budgets(limits.usd_per_day, limits.usd_per_month),
            format_conversation_limits(limits)
        ];
        cells.into_iter().map(|cell| if cell.is_empty() { "-".to_owned() } else { cell }).collect()
    };
    let mut rows = Vec::new();
    for account in keys {
        let state = first_state([
            (account.keys.is_empty(), "revoked"),
            (account.expired, "expired"),
            (account.suspended, "suspended"),
        ]);
        rows.push(row(account.name.clone(), account.tokens_today, &account.limits, state));
        // A lone default key would only repeat its account's row.
        if let [key] = &account.keys[..]
            && key.label == DEFAULT_LABEL
            && key.limits == ApiKeyLimits::default()
        {
            continue;
        }
        rows.extend(account.keys.iter().map(|key| {
            let state = first_state([
                (key.expired, "expired"),
                (key.suspended, "suspended"),
                (key.invited, "invited"),
            ]);
            row(format!("{}:{}", account.name, key.label), key.tokens_today, &key.limits, state)
        }));
    }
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
        format_usage_table(&it.usage)
            + &format_spending(it)
            + if it.balanced { "" } else { warning }
    })?;
    Ok(u8::from(body["balanced"] != true))
}

fn format_cost(usage: &UsageCounters) -> String {
    let cost = Usd(usage.cost_nanousd.unsigned_abs());
    match (cost.0, usage.unpriced_requests) {
        (0, 0) => "-".to_owned(),
        (0, _) => "unknown".to_owned(),
        (_, 0) => cost.to_string(),
        _ => format!("{cost} + unknown"),
    }
}

/// Formats the cost of each day as a bar chart, and the budgets; empty for a node without either.
fn format_spending(report: &UsageReport) -> String {
    const BAR_WIDTH: i64 = 40;
    let total = report.daily.iter().fold(UsageCounters::default(), |sum, it| sum + it.usage);
    let mut text = String::new();
    let peak = report.daily.iter().map(|it| it.usage.cost_nanousd).max().unwrap_or(0);
    if peak > 0 {
        let today = Timestamp::now().to_zoned(TimeZone::UTC).date();
        let days = report.daily.iter().rev().map(|it| {
            let date = today.saturating_sub(Span::new().days(it.days_ago.min(400)));
            let width = it.usage.cost_nanousd.clamp(0, peak).saturating_mul(BAR_WIDTH) / peak;
            vec![date.to_string(), format_cost(&it.usage), "\u{2588}".repeat(width as usize)]
        });
        let sum = vec!["total".to_owned(), format_cost(&total), String::new()];
        text += &format!("\n{}", show::format_rows(&["DAY (UTC)", "COST", ""], days.chain([sum])));
    }
    if total.unpriced_requests > 0 {
        text += "\nAn unknown cost is of a model without a price; add it under [inference.prices] in node.toml.\n";
    }
    for (index, budget) in report.budgets.iter().enumerate() {
        let warning = if budget.is_nearly_spent() { " (80 % or more)" } else { "" };
        let line = bizra_terminal::printable::escape_line(&budget.to_string());
        text += &format!("{}Budget: {line}{warning}\n", if index == 0 { "\n" } else { "" });
    }
    text
}

fn format_usage_table(usage: &[UsageReportRow]) -> String {
    let header = [
        "ACCOUNT",
        "MACHINE",
        "MODEL",
        "REQUESTS",
        "TOKENS IN",
        "CACHED",
        "OUT",
        "ENGINE MS",
        "COST",
    ];
    let rows = usage.iter().map(|it| {
        show::row![
            it.account,
            it.machine,
            it.model,
            it.usage.requests,
            it.usage.input_tokens,
            it.usage.cached_tokens,
            it.usage.output_tokens,
            it.usage.engine_ms,
            format_cost(&it.usage)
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
