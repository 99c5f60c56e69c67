//! Validation of configuration values.

use std::fmt::Display;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use bizra_domain::gossip::roster::is_peer_id_or_node_id;
use bizra_domain::inference::fallback::CHAIN_MODELS_MAX;
use bizra_domain::inference::request::REPEAT_PENALTY_RANGE;
use bizra_domain::inference::route::is_same_model;
use ipnet::IpNet;

use super::{Config, McpServerConfig, ModelServerConfig, ModelSettings};

/// Configuration validation error: the dotted key of the invalid value, and the reason.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InvalidConfigValue {
    pub(super) key: String,
    pub(super) reason: String,
}

fn invalid_value_error(key: impl Into<String>, reason: impl Into<String>) -> InvalidConfigValue {
    InvalidConfigValue { key: key.into(), reason: reason.into() }
}

/// Upper limit for settings in seconds: one day. Larger values are probably in the wrong unit.
const SECONDS_MAX: u64 = 86_400;
/// Upper limit for settings in milliseconds: one hour. Larger values are probably in the wrong unit.
const MS_MAX: u64 = 3_600_000;

pub(super) fn validate(config: &Config) -> Result<(), InvalidConfigValue> {
    validate_http_config(config)?;
    validate_websocket_config(config)?;
    validate_gossip_config(config)?;
    validate_supervisor_config(config)?;
    validate_inference_config(config)?;
    validate_telemetry_config(config)?;
    check_range("requests.retention_days", config.requests.retention_days, 1..=3650)?;
    check_range("requests.records_max", config.requests.records_max, 1..=10_000_000)?;
    check_range("hunter.interval_ms", config.hunter.interval_ms, 100..=3_600_000)?;
    check_range("preferences.subjects_max", config.preferences.subjects_max, 1..=1_000_000)?;
    check_range("preferences.custom_max", config.preferences.custom_max, 0..=1024)?;
    validate_patterns_config(config)?;
    validate_agents_config(config)?;
    check_range("store.free_bytes_min", config.store.free_bytes_min, 0..=1 << 50)?;
    check_range("store.log_days_max", config.store.log_days_max, 0..=36_500)?;
    check_range("store.log_bytes_max", config.store.log_bytes_max, 0..=1 << 50)?;
    if config.node.data_dir.as_os_str().is_empty() {
        return Err(invalid_value_error("node.data_dir", "is empty"));
    }
    Ok(())
}

fn validate_http_config(config: &Config) -> Result<(), InvalidConfigValue> {
    let http = &config.http;
    check_range("http.body_bytes_max", http.body_bytes_max, 1024..=64 << 20)?;
    check_range("http.prompt_bytes_max", http.prompt_bytes_max, 1024..=64 << 20)?;
    check_range(
        "http.large_bodies_bytes_max",
        http.large_bodies_bytes_max,
        2 * http.prompt_bytes_max..=1 << 36,
    )?;
    check_range("http.connections_max", http.connections_max, 1..=65_536)?;
    let per_client = http.connections_per_client_max;
    check_range("http.connections_per_client_max", per_client, 1..=65_536)?;
    check_range("http.requests_max", http.requests_max, 1..=65_536)?;
    let drain_max = config.supervisor.shutdown_seconds.saturating_sub(1);
    check_range("http.drain_seconds", http.drain_seconds, 0..=drain_max)?;
    check_range("http.rate.burst_seconds", http.rate.burst_seconds, 1..=3600)?;
    for (key, per_second) in [
        ("http.rate.open_per_second", http.rate.open_per_second),
        ("http.rate.read_per_second", http.rate.read_per_second),
        ("http.rate.act_per_second", http.rate.act_per_second),
        ("http.rate.privileged_per_second", http.rate.privileged_per_second),
        ("http.rate.bad_tokens_per_minute", http.rate.bad_tokens_per_minute),
    ] {
        check_range(key, per_second, 0..=1_000_000)?;
    }
    check_range("http.header_seconds", http.header_seconds, 1..=SECONDS_MAX)?;
    check_range("http.idle_seconds", http.idle_seconds, 1..=SECONDS_MAX)?;
    check_range("http.request_seconds", http.request_seconds, 1..=SECONDS_MAX)?;
    check_range("http.generate_seconds", http.generate_seconds, 0..=SECONDS_MAX)?;
    for host in &http.hosts {
        if !is_dns_name_or_ip_address(host) {
            return Err(invalid_value_error(
                "http.hosts",
                format!("{host:?} is not a host name without a port"),
            ));
        }
    }
    for origin in &http.origins {
        if !is_origin(origin) {
            let reason = format!(
                "{origin:?} is not an origin such as \"https://example.org\" or \"chrome-extension://*\""
            );
            return Err(invalid_value_error("http.origins", reason));
        }
    }
    for proxy in &http.trusted_proxies {
        if proxy.parse::<IpNet>().is_err() && proxy.parse::<IpAddr>().is_err() {
            let reason =
                format!("{proxy:?} is not an IP address or network such as \"10.0.0.0/8\"");
            return Err(invalid_value_error("http.trusted_proxies", reason));
        }
    }
    Ok(())
}

fn validate_gossip_config(config: &Config) -> Result<(), InvalidConfigValue> {
    if let Some(address) =
        config.gossip.advertise.iter().find(|it| it.ip().is_unspecified() || it.port() == 0)
    {
        return Err(invalid_value_error(
            "gossip.advertise",
            format!("{address} is not a reachable address; use one such as \"203.0.113.7:7946\""),
        ));
    }
    Ok(())
}

fn validate_websocket_config(config: &Config) -> Result<(), InvalidConfigValue> {
    let ws = &config.ws;
    check_range("ws.sockets_max", ws.sockets_max, 1..=65_536)?;
    check_range("ws.sockets_per_client_max", ws.sockets_per_client_max, 1..=65_536)?;
    check_range("ws.message_bytes_max", ws.message_bytes_max, 1024..=16 << 20)?;
    check_range("ws.subscriptions_max", ws.subscriptions_max, 1..=64)?;
    check_range("ws.calls_max", ws.calls_max, 1..=1024)?;
    check_range("ws.generations_max", ws.generations_max, 1..=1024)?;
    check_range("ws.queue_frames_max", ws.queue_frames_max, 1..=65_536)?;
    check_range("ws.send_seconds", ws.send_seconds, 1..=SECONDS_MAX)?;
    check_range("ws.ping_seconds", ws.ping_seconds, 1..=SECONDS_MAX)?;
    check_range("ws.idle_seconds", ws.idle_seconds, 1..=SECONDS_MAX)?;
    if ws.idle_seconds <= ws.ping_seconds {
        let reason = format!(
            "the idle timeout is {} s, but must exceed the ping interval (ping_seconds is {})",
            ws.idle_seconds, ws.ping_seconds
        );
        return Err(invalid_value_error("ws.idle_seconds", reason));
    }
    Ok(())
}

fn validate_agents_config(config: &Config) -> Result<(), InvalidConfigValue> {
    let agents = &config.agents;
    check_range("agents.agents_max", agents.agents_max, 0..=10_000)?;
    check_range("agents.visitors_max", agents.visitors_max, 0..=1024)?;
    check_range("agents.parallel", agents.parallel, 1..=256)?;
    check_range("agents.turn_seconds", agents.turn_seconds, 1..=SECONDS_MAX)?;
    check_range("agents.trip_seconds", agents.trip_seconds, 1..=SECONDS_MAX)?;
    for (name, server) in &agents.mcp {
        let key = format!("agents.mcp.{name}");
        bizra_agents::permit::validate_agent_or_tool_name(name)
            .map_err(|error| invalid_value_error(&key, error.to_string()))?;
        match server {
            McpServerConfig::Command(command) if command.is_empty() => {
                return Err(invalid_value_error(key, "the command is empty"));
            }
            McpServerConfig::Http { url, .. }
                if !url.starts_with("http://") && !url.starts_with("https://") =>
            {
                return Err(invalid_value_error(
                    key,
                    "the url must begin with http:// or https://",
                ));
            }
            _ => {}
        }
    }
    Ok(())
}

fn validate_patterns_config(config: &Config) -> Result<(), InvalidConfigValue> {
    let patterns = &config.patterns;
    // Each pattern takes a few kilobytes of memory.
    let patterns_range = 1..=10_000_000;
    check_range("patterns.patterns_max", patterns.patterns_max, patterns_range.clone())?;
    check_range("patterns.source_patterns_max", patterns.source_patterns_max, patterns_range)?;
    let bytes_range = 1 << 20..=1 << 40;
    check_range("patterns.bytes_max", patterns.bytes_max, bytes_range.clone())?;
    check_range("patterns.source_bytes_max", patterns.source_bytes_max, bytes_range)?;
    Ok(())
}

fn validate_supervisor_config(config: &Config) -> Result<(), InvalidConfigValue> {
    let supervisor = &config.supervisor;
    check_range("supervisor.max_restarts", supervisor.max_restarts, 0..=1_000_000)?;
    check_range("supervisor.within_seconds", supervisor.within_seconds, 1..=SECONDS_MAX)?;
    check_range("supervisor.group_max_restarts", supervisor.group_max_restarts, 0..=1_000_000)?;
    check_range(
        "supervisor.group_within_seconds",
        supervisor.group_within_seconds,
        1..=SECONDS_MAX,
    )?;
    check_range("supervisor.backoff_min_ms", supervisor.backoff_min_ms, 1..=MS_MAX)?;
    check_range("supervisor.backoff_max_ms", supervisor.backoff_max_ms, 1..=MS_MAX)?;
    if supervisor.backoff_max_ms < supervisor.backoff_min_ms {
        let reason = format!(
            "the maximum backoff is {}, less than the minimum (backoff_min_ms {})",
            supervisor.backoff_max_ms, supervisor.backoff_min_ms
        );
        return Err(invalid_value_error("supervisor.backoff_max_ms", reason));
    }
    check_range("supervisor.stable_seconds", supervisor.stable_seconds, 1..=SECONDS_MAX)?;
    check_range("supervisor.retry_seconds", supervisor.retry_seconds, 1..=SECONDS_MAX)?;
    check_range("supervisor.heartbeat_ms", supervisor.heartbeat_ms, 10..=MS_MAX)?;
    check_range("supervisor.heartbeat_deadline_ms", supervisor.heartbeat_deadline_ms, 10..=MS_MAX)?;
    check_range("supervisor.start_seconds", supervisor.start_seconds, 1..=SECONDS_MAX)?;
    check_range("supervisor.stop_seconds", supervisor.stop_seconds, 1..=SECONDS_MAX)?;
    check_range("supervisor.shutdown_seconds", supervisor.shutdown_seconds, 1..=SECONDS_MAX)?;
    for (name, limits) in &supervisor.actors {
        let key = |key: &str| format!("supervisor.actors.{name}.{key}");
        if let Some(max_restarts) = limits.max_restarts {
            check_range(key("max_restarts"), max_restarts, 0..=1_000_000)?;
        }
        if let Some(within_seconds) = limits.within_seconds {
            check_range(key("within_seconds"), within_seconds, 1..=SECONDS_MAX)?;
        }
        if let Some(waiting_max) = limits.waiting_max {
            check_range(key("waiting_max"), waiting_max, 1..=1_000_000)?;
        }
        let is_duplicate =
            |other: &&String| *other != name && super::actor_names_match(other, name);
        if let Some(duplicate) = supervisor.actors.keys().find(is_duplicate) {
            let reason = format!(
                "this section configures the same actor as {duplicate:?}, since - and _ are equivalent in names"
            );
            return Err(invalid_value_error(format!("supervisor.actors.{name}"), reason));
        }
    }
    Ok(())
}

fn validate_inference_config(config: &Config) -> Result<(), InvalidConfigValue> {
    let inference = &config.inference;
    check_range("inference.prompt_chars_max", inference.prompt_chars_max, 1..=16 << 20)?;
    for (name, alias) in &inference.aliases {
        let key = format!("inference.aliases.{name}");
        let is_new_model = |(index, model): (usize, &String)| {
            is_model_pattern(model)
                && !model.ends_with('*')
                && !alias.models[..index].contains(model)
        };
        if !is_model_pattern(name)
            || !(1..=CHAIN_MODELS_MAX).contains(&alias.models.len())
            || !alias.models.iter().enumerate().all(is_new_model)
        {
            let reason = format!(
                "an alias must map a name, or a prefix ending in *, to 1 to {CHAIN_MODELS_MAX} different models"
            );
            return Err(invalid_value_error(key, reason));
        }
        // It would be passed over as unknown, and the next model would get the prompts.
        let is_alias = |model: &&String| {
            let mut others = inference.aliases.iter();
            others.any(|(name, other)| {
                is_same_model(name, model)
                    && !other.models.iter().any(|it| is_same_model(it, model))
            })
        };
        if let Some(model) = alias.models.iter().find(is_alias).filter(|_| alias.models.len() > 1) {
            let reason = format!(
                "a chain cannot contain the alias {model}; list its models, or write PROVIDER/MODEL"
            );
            return Err(invalid_value_error(key, reason));
        }
        check_range(key + ".wait_seconds", alias.wait_seconds.unwrap_or(1), 1..=SECONDS_MAX)?;
    }
    if let Some(name) = inference.prices.keys().find(|it| !is_model_pattern(it)) {
        return Err(invalid_value_error(format!("inference.prices.{name}"), PATTERN_RULE));
    }
    check_range("inference.max_tokens_max", inference.max_tokens_max, 1..=1 << 20)?;
    let default_range = 1..=inference.max_tokens_max;
    check_range("inference.max_tokens_default", inference.max_tokens_default, default_range)?;
    check_range("inference.edge.parallel", inference.edge.parallel, 0..=256)?;
    check_range("inference.edge.threads", inference.edge.threads, 0..=1024)?;
    inference
        .edge
        .model_settings
        .iter()
        .enumerate()
        .try_for_each(|(index, it)| validate_model_settings(index, it))?;
    validate_server_limits("inference.ollama", &inference.ollama.default_server())?;
    check_range("inference.pool.first_token_ms", inference.pool.first_token_ms, 100..=86_400_000)?;
    if let Some(id) =
        inference.pool.members.iter().find(|it| *it != "*" && !is_peer_id_or_node_id(it))
    {
        let reason = format!("{id:?} is not a full node id or peer id; bizra peers lists them");
        return Err(invalid_value_error("inference.pool.members", reason));
    }
    check_range("inference.queue.waiting_max", inference.queue.waiting_max, 0..=65_536)?;
    let breaker = &inference.breaker;
    check_range("inference.breaker.failed_percent", breaker.failed_percent, 1..=100)?;
    check_range("inference.breaker.calls_min", breaker.calls_min, 1..=256)?;
    check_range("inference.breaker.window_seconds", breaker.window_seconds, 1..=3600)?;
    check_range(
        "inference.breaker.consecutive_failures",
        breaker.consecutive_failures,
        1..=1_000_000,
    )?;
    check_range("inference.breaker.open_seconds", breaker.open_seconds, 1..=SECONDS_MAX)?;
    let open_max_range = breaker.open_seconds..=SECONDS_MAX;
    check_range("inference.breaker.open_seconds_max", breaker.open_seconds_max, open_max_range)?;
    let retry = &inference.retry;
    check_range("inference.retry.retries_max", retry.retries_max, 0..=10)?;
    check_range("inference.retry.backoff_base_ms", retry.backoff_base_ms, 1..=MS_MAX)?;
    check_range(
        "inference.retry.backoff_max_ms",
        retry.backoff_max_ms,
        retry.backoff_base_ms..=MS_MAX,
    )?;
    check_range("inference.retry.budget_percent", retry.budget_percent, 0..=100)?;
    check_range("inference.retry.budget_reserve", retry.budget_reserve, 0..=1000)?;
    check_range("inference.retry.continue_seconds", retry.continue_seconds, 0..=3600)?;
    if !inference.ollama.url.is_empty() && !is_plain_http_origin(&inference.ollama.url) {
        let reason = format!("{:?} is not of the form http://host:port", inference.ollama.url);
        return Err(invalid_value_error("inference.ollama.url", reason));
    }
    if inference.edge.models.len() > MODELS_MAX {
        let reason = format!(
            "the model list has more than {MODELS_MAX} files; put them in the models directory"
        );
        return Err(invalid_value_error("inference.edge.models", reason));
    }
    if inference.edge.models.iter().any(|path| path.as_os_str().is_empty()) {
        return Err(invalid_value_error("inference.edge.models", "contains an empty path"));
    }
    check_range("inference.edge.memory_bytes", inference.edge.memory_bytes, 0..=1 << 50)?;
    let days_max = inference.edge.prompt_cache.days_max;
    check_range("inference.edge.prompt_cache.days_max", days_max, 1..=365)?;
    validate_servers("inference.ollama.servers", &inference.ollama.servers)?;
    validate_servers("inference.anthropic", &inference.anthropic)?;
    // The ledger knows a provider by its name.
    let budgets = |it: &ModelServerConfig| (it.usd_per_day, it.usd_per_month);
    let differs = |a: &ModelServerConfig| {
        inference.openai.iter().any(|b| a.name == b.name && budgets(a) != budgets(b))
    };
    if let Some(index) = inference.anthropic.iter().position(differs) {
        let reason = "is also in inference.openai; both share one budget, so give them the same";
        return Err(invalid_value_error(format!("inference.anthropic[{index}].name"), reason));
    }
    validate_servers("inference.openai", &inference.openai)
}

const PATTERN_RULE: &str = "a model is given by its name, or by a prefix that ends in *";

fn is_model_pattern(text: &str) -> bool {
    (1..=256).contains(&text.len())
        && !text.strip_suffix('*').unwrap_or(text).contains(|it: char| it == '*' || it.is_control())
}

/// Command-line arguments of `llama-server` that users may not override, because the node sets them itself.
const RESERVED_ARGS: [&str; 22] = [
    "-m",
    "--model",
    "-hf",
    "--hf-repo",
    "--host",
    "--port",
    "--api-key",
    "-c",
    "--ctx-size",
    "-np",
    "--parallel",
    "--lora",
    "--lora-scaled",
    "--control-vector",
    "--no-kv-unified",
    "--no-slots",
    "--grammar",
    "--grammar-file",
    "-j",
    "--json-schema",
    "-jf",
    "--json-schema-file",
];

fn validate_model_settings(
    index: usize,
    settings: &ModelSettings,
) -> Result<(), InvalidConfigValue> {
    let key = |name: &str| format!("inference.edge.model_settings[{index}].{name}");
    if settings.name.is_empty() {
        return Err(invalid_value_error(
            key("name"),
            "is missing; use a model name from bizra models list",
        ));
    }
    for (name, value, range) in
        [("context", settings.context, 256..=1 << 24), ("threads", settings.threads, 1..=1024)]
    {
        value.map_or(Ok(()), |value| check_range(key(name), value, range))?;
    }
    for (name, value, range) in [
        ("temperature", settings.temperature, 0.0..=2.0),
        ("top_p", settings.top_p, 0.0..=1.0),
        ("min_p", settings.min_p, 0.0..=1.0),
        ("repeat_penalty", settings.repeat_penalty, REPEAT_PENALTY_RANGE),
        ("presence_penalty", settings.presence_penalty, -2.0..=2.0),
    ] {
        value.map_or(Ok(()), |value| check_range(key(name), value, range))?;
    }
    match settings
        .engine_args
        .iter()
        .find(|it| RESERVED_ARGS.contains(&it.replace('_', "-").as_str()))
    {
        Some(reserved) => Err(invalid_value_error(
            key("engine_args"),
            format!(
                "must not contain {reserved}: the node itself sets llama-server's context size, slots, address, grammar and model weights, and records them in its envelopes"
            ),
        )),
        None => Ok(()),
    }
}

/// Maximum length of `inference.edge.models`, and of a server's `models`.
const MODELS_MAX: usize = 256;

fn validate_servers(
    list_config_key: &str,
    servers: &[ModelServerConfig],
) -> Result<(), InvalidConfigValue> {
    for (index, server) in servers.iter().enumerate() {
        let key = |key: &str| format!("{list_config_key}[{index}].{key}");
        if !is_valid_server_name(&server.name) {
            let reason = "must be 1 to 32 characters of a-z, 0-9 and hyphens, beginning with a letter or digit";
            return Err(invalid_value_error(key("name"), format!("{:?} {reason}", server.name)));
        }
        if servers[..index].iter().any(|other| other.name == server.name) {
            return Err(invalid_value_error(
                key("name"),
                format!("{:?} is used twice", server.name),
            ));
        }
        if !is_server_url(&server.url) {
            let reason = "is not of the form http://host:port or https://host:port, with or \
                          without a path";
            return Err(invalid_value_error(key("url"), format!("{:?} {reason}", server.url)));
        }
        if server.api_key.is_some() && server.api_key_file.is_some() {
            return Err(invalid_value_error(
                key("api_key_file"),
                "is set together with api_key; set only one of them",
            ));
        }
        if server.ca_file.is_some() && !server.url.starts_with("https://") {
            return Err(invalid_value_error(key("ca_file"), "is set for a server without TLS"));
        }
        if let Some(proxy) = server.proxy.as_ref().filter(|proxy| !is_http_or_https_origin(proxy)) {
            return Err(invalid_value_error(
                key("proxy"),
                format!("{proxy:?} is not of the form http://host:port"),
            ));
        }
        let key_header =
            if list_config_key == "inference.anthropic" { "x-api-key" } else { "authorization" };
        let has_key = server.api_key.is_some() || server.api_key_file.is_some();
        if has_key && server.headers.names().any(|name| name == key_header) {
            let reason =
                format!("{key_header} is set together with an API key; set only one of them");
            return Err(invalid_value_error(key("headers"), reason));
        }
        if server.models.len() > MODELS_MAX || !server.models.iter().all(|it| is_model_pattern(it))
        {
            let reason = format!("must list at most {MODELS_MAX} models; {PATTERN_RULE}");
            return Err(invalid_value_error(key("models"), reason));
        }
        let has_budget = server.usd_per_day.or(server.usd_per_month).is_some();
        if server.forward_key && (has_key || has_budget) {
            let reason =
                "is set together with an API key or a budget; callers pay with their own keys";
            return Err(invalid_value_error(key("forward_key"), reason));
        }
        if server.forward_key && list_config_key == "inference.ollama.servers" {
            return Err(invalid_value_error(key("forward_key"), "is not supported for Ollama"));
        }
        if server.forward_requests && list_config_key == "inference.ollama.servers" {
            let reason =
                "is not supported for Ollama's own API; add the server under inference.openai";
            return Err(invalid_value_error(key("forward_requests"), reason));
        }
        if has_budget && !server.is_external() {
            let name = if server.usd_per_day.is_some() { "usd_per_day" } else { "usd_per_month" };
            let reason = "applies only to a provider; add external = true if this server is one";
            return Err(invalid_value_error(key(name), reason));
        }
        if server.dns_discovery && server.proxy.is_some() {
            let reason = "is set together with proxy, which resolves the host name itself";
            return Err(invalid_value_error(key("dns_discovery"), reason));
        }
        if server.dns_discovery && has_ip_address_as_host(&server.url) {
            let reason = "needs a host name in url, not an IP address";
            return Err(invalid_value_error(key("dns_discovery"), reason));
        }
        validate_server_limits(&format!("{list_config_key}[{index}]"), server)?;
    }
    Ok(())
}

/// Validates a server's concurrency limit and timeouts.
fn validate_server_limits(
    section: &str,
    server: &ModelServerConfig,
) -> Result<(), InvalidConfigValue> {
    let key = |key: &str| format!("{section}.{key}");
    check_range(key("parallel"), server.parallel, 1..=1024)?;
    check_range(key("probe_seconds"), server.probe_seconds, 1..=SECONDS_MAX)?;
    check_range(key("probe_timeout_ms"), server.probe_timeout_ms, 1..=MS_MAX)?;
    check_range(key("connect_ms"), server.connect_ms, 1..=MS_MAX)?;
    check_range(key("first_token_ms"), server.first_token_ms, 1..=MS_MAX)?;
    check_range(key("between_tokens_ms"), server.between_tokens_ms, 1..=MS_MAX)
}

/// Whether `name` is safe to use in an actor name, a metric label and a path.
fn is_valid_server_name(name: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=32).contains(&name.len()) && name.bytes().all(is_allowed) && !name.starts_with('-')
}

/// Whether `url` is an HTTP(S) origin with an optional plain path. Rejects queries, and credentials, which would appear
/// in logs.
fn is_server_url(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else { return false };
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let is_allowed = |c: u8| c.is_ascii_alphanumeric() || b"-._~/".contains(&c);
    ["http", "https"].contains(&scheme)
        && is_url_authority(authority)
        && path.bytes().all(is_allowed)
}

fn has_ip_address_as_host(url: &str) -> bool {
    let host = url.split_once("://").and_then(|(_, rest)| rest.split([':', '/']).next());
    host.is_some_and(|host| host.starts_with('[') || host.parse::<IpAddr>().is_ok())
}

fn validate_telemetry_config(config: &Config) -> Result<(), InvalidConfigValue> {
    let telemetry = &config.telemetry;
    if telemetry.service_name.is_empty() {
        return Err(invalid_value_error("telemetry.service_name", "is empty"));
    }
    let Some(endpoint) = &telemetry.endpoint else { return Ok(()) };
    if !cfg!(feature = "otlp") {
        let reason = "is set, but this build cannot export traces; rebuild with --features otlp";
        return Err(invalid_value_error("telemetry.endpoint", reason));
    }
    if !is_plain_http_origin(endpoint) {
        let reason = format!("{endpoint:?} is not of the form http://host:port");
        return Err(invalid_value_error("telemetry.endpoint", reason));
    }
    Ok(())
}

fn check_range<T: PartialOrd + Display>(
    key: impl Into<String>,
    value: T,
    range: RangeInclusive<T>,
) -> Result<(), InvalidConfigValue> {
    if range.contains(&value) {
        return Ok(());
    }
    Err(invalid_value_error(
        key,
        format!("is {value}, not within {}..={}", range.start(), range.end()),
    ))
}

/// Whether `text` is a DNS name or IP address as in a `Host` header, without a port.
fn is_dns_name_or_ip_address(text: &str) -> bool {
    let address = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
    address.parse::<IpAddr>().is_ok() || is_dns_name(text)
}

/// Whether `text` is a DNS name (RFC 1123): labels of letters, digits and hyphens.
fn is_dns_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && !label.ends_with('-')
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    text.len() <= 253 && text.split('.').all(is_label)
}

/// Whether `text` is an origin (RFC 6454) such as `https://example.org`, or `scheme://*` for a scheme other than
/// HTTP(S).
pub fn is_origin(text: &str) -> bool {
    let Some((scheme, authority)) = text.split_once("://") else { return false };
    let is_scheme = scheme.starts_with(|it: char| it.is_ascii_alphabetic())
        && scheme.chars().all(|it| it.is_ascii_alphanumeric() || "+-.".contains(it));
    // An HTTP(S) wildcard would match any web page; other schemes match only software that the user installed.
    let is_web = ["http", "https"].iter().any(|it| scheme.eq_ignore_ascii_case(it));
    is_scheme && (is_url_authority(authority) || authority == "*" && !is_web)
}

fn is_http_or_https_origin(text: &str) -> bool {
    text.strip_prefix("https://")
        .or_else(|| text.strip_prefix("http://"))
        .is_some_and(is_url_authority)
}

/// Whether `text` has the form `http://host[:port]`.
fn is_plain_http_origin(text: &str) -> bool {
    text.strip_prefix("http://").is_some_and(is_url_authority)
}

fn is_url_authority(text: &str) -> bool {
    if is_dns_name_or_ip_address(text) && (!text.contains(':') || text.starts_with('[')) {
        return true;
    }
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let is_port = port.bytes().all(|byte| byte.is_ascii_digit()) && port.parse::<u16>().is_ok();
    is_port && is_dns_name_or_ip_address(host) && (!host.contains(':') || host.starts_with('['))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn origin_is_scheme_host_and_optional_port() {
        for origin in ["http://localhost:5173", "https://example.org", "http://[::1]:80", "app://*"]
        {
            assert!(is_origin(origin), "{origin}");
        }
        for origin in ["", "*", "null", "example.org", "https://", "https://a/b", "https://a:b"] {
            assert!(!is_origin(origin), "{origin}");
        }
        for origin in
            ["http://*", "http://a:", "http://a:65536", "http://::1", "http://-a", "http://a b"]
        {
            assert!(!is_origin(origin), "{origin}");
        }
    }

    #[test]
    fn server_url_is_an_origin_with_optional_path() {
        for url in ["http://127.0.0.1:1234", "https://example.org/v1", "http://[::1]:8000/a/b/"] {
            assert!(is_server_url(url), "{url}");
        }
        for url in [
            "",
            "example.org",
            "ftp://a",
            "http://",
            "http://u:p@a",
            "http://a/?q=1",
            "http://a/#f",
        ] {
            assert!(!is_server_url(url), "{url}");
        }
    }

    #[test]
    fn server_name_allows_only_lowercase_digits_and_hyphens() {
        for name in ["a", "0", "gpu-1", &"x".repeat(32)] {
            assert!(is_valid_server_name(name), "{name}");
        }
        for name in ["", "-a", "A", "a_b", "a.b", "a b", "\u{e9}", &"x".repeat(33)] {
            assert!(!is_valid_server_name(name), "{name}");
        }
    }

    #[test]
    fn http_origin_rejects_https_and_trailing_slash() {
        assert!(is_plain_http_origin("http://127.0.0.1:11434"));
        assert!(!is_plain_http_origin("https://127.0.0.1:11434"));
        assert!(!is_plain_http_origin("http://127.0.0.1:11434/"));
    }
}
