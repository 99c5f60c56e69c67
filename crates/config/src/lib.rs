//! Node configuration: one plain struct per section.
//!
//! Environment variables override the file, and command line flags override both. The result is then validated. A
//! reload reads the file again, with the environment and the flags of the start. `config/node.toml` documents every key.
//!
//! # Example
//!
//! Load a configuration in which a flag overrides an environment variable.
//!
//! ```
//! use bizra_config::{Config, CliConfigOverrides};
//!
//! let env = [("BIZRA_HTTP__PORT", "4000"), ("BIZRA_LOG__FILTER", "debug")];
//! let env = env.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
//! let flags = CliConfigOverrides { port: Some(5000), data_dir: Some("/nonexistent".into()), ..CliConfigOverrides::default() };
//!
//! // The data directory has no `node.toml`, so all other keys keep their defaults.
//! let config = Config::load(None, env, &flags)?;
//! assert_eq!(config.http.port, 5000);
//! assert_eq!(config.log.filter, "debug");
//! # Ok::<(), bizra_config::ConfigError>(())
//! ```
#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::expect_used))]

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use bizra_domain::inference::fallback::Alias;
use bizra_domain::inference::request::RequestLimits;
use bizra_domain::ledger::{ApiKeyLimits, SpendingLimits};
use bizra_proof::envelope::EnvelopeRetentionPolicy;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

mod agents;
mod cluster;
pub mod edit;
mod embedding;
mod environment;
mod headers;
mod http;
mod hunter;
mod load;
mod models;
mod patterns;
mod preferences;
mod redaction;
mod reload;
mod renamed;
mod requests;
mod routing;
pub mod secrets;
mod servers;
mod telemetry;
mod validate;
mod ws;

pub use agents::{AgentsConfig, McpServerConfig};
pub use cluster::ClusterConfig;
pub use embedding::EmbeddingConfig;
pub use headers::ModelServerHeaders;
pub use http::{HttpConfig, RateLimitConfig};
pub use hunter::HunterConfig;
pub use load::{CliConfigOverrides, ConfigError, ConfigSource, ConfigValueSources, ValueSource};
pub use models::{KvCacheType, ModelSettings, ModelsConfig, PromptCacheConfig, RedactedString};
pub use patterns::PatternsConfig;
pub use preferences::PreferencesConfig;
pub use redaction::{RedactionConfig, RedactionMode};
pub use renamed::RENAMED_KEYS;
pub use requests::RequestsConfig;
pub use routing::{BreakerConfig, PoolConfig, QueueConfig, RetryConfig};
pub use servers::{
    API_KEY_BYTES_MAX, ModelPrice, ModelServerApiKey, ModelServerConfig, ServerTier,
};
pub use telemetry::{RatioMillionths, TelemetryConfig};
pub use validate::is_origin;
pub use ws::WsConfig;

/// Complete node configuration, with one field per section of `node.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// Data directory and keystore passphrase.
    pub node: NodeConfig,
    /// The HTTP server.
    pub http: HttpConfig,
    /// WebSocket settings.
    pub ws: WsConfig,
    /// Authentication.
    pub auth: AuthConfig,
    /// Logging.
    pub log: LoggingConfig,
    /// Trace export.
    pub telemetry: TelemetryConfig,
    /// Actor supervision and restarts.
    pub supervisor: SupervisorConfig,
    /// Fault injection.
    pub chaos: ChaosConfig,
    /// Content checks (gates) and the policy file (constitution) that they enforce.
    pub gates: GatesConfig,
    /// Persistent storage.
    pub store: StoreConfig,
    /// Database shared with other replicas.
    pub cluster: ClusterConfig,
    /// The `[inference]` section: backends, routing and request limits.
    pub inference: InferenceConfig,
    /// Settings for computing text embeddings.
    pub embedding: EmbeddingConfig,
    /// Capacity limits of the store of texts that are retrieved by similarity (pattern memory).
    pub patterns: PatternsConfig,
    /// Limits on the stored per-user preferences for how models should answer.
    pub preferences: PreferencesConfig,
    /// Records of inference requests.
    pub requests: RequestsConfig,
    /// Anomaly detection.
    pub hunter: HunterConfig,
    /// Sandboxed agents, and tools for models.
    pub agents: AgentsConfig,
    /// Peer-to-peer networking.
    pub gossip: GossipConfig,
}

/// Data directory and keystore settings (`[node]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// Directory for signing keys, the API token and stored data; default `~/.bizra`. A leading `~` is expanded on load.
    pub data_dir: PathBuf,
    /// File with the passphrase of an encrypted keystore; `None` (an empty string) if there is none.
    #[serde(with = "empty_is_none")]
    pub passphrase_file: Option<PathBuf>,
}

impl Default for NodeConfig {
    fn default() -> Self {
        Self { data_dir: PathBuf::from("~/.bizra"), passphrase_file: None }
    }
}

/// Authentication settings (`[auth]`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuthConfig {
    /// Policy for which requests need the bearer token.
    pub mode: AuthMode,
}

/// Policy for which requests need the bearer token.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AuthMode {
    /// There are no guests: every caller needs the token or an API key.
    Token,
    /// Until the node has an account, loopback callers without credentials are guests, who can run inference.
    #[default]
    Local,
    /// Every loopback caller acts as the owner, even one behind a proxy or tunnel on this machine.
    TrustLoopback,
}

/// Logging settings (`[log]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LoggingConfig {
    /// Format of log lines: text or JSON.
    pub format: LogFormat,
    /// Log filter, in `RUST_LOG` syntax.
    pub filter: String,
}

impl Default for LoggingConfig {
    fn default() -> Self {
        Self { format: LogFormat::Auto, filter: "info".to_owned() }
    }
}

/// Output format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// Logs as text if the output is a terminal, and as JSON otherwise.
    #[default]
    Auto,
    /// One line of text per event.
    Text,
    /// One JSON object per event.
    Json,
}

/// Restart limits, backoff and timeouts of actor supervision (`[supervisor]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SupervisorConfig {
    /// Maximum restarts of one actor within [`SupervisorConfig::within_seconds`] before it counts as failed.
    pub max_restarts: u32,
    /// Window for `max_restarts`, in seconds.
    pub within_seconds: u64,
    /// Maximum restarts of all actors under one supervisor within [`SupervisorConfig::group_within_seconds`].
    pub group_max_restarts: u32,
    /// Window for `group_max_restarts`, in seconds.
    pub group_within_seconds: u64,
    /// Initial restart backoff for an actor that failed right after starting, in milliseconds.
    pub backoff_min_ms: u64,
    /// Maximum restart backoff, in milliseconds.
    pub backoff_max_ms: u64,
    /// Time without a failure after which the backoff resets, in seconds.
    pub stable_seconds: u64,
    /// Interval between start attempts once an actor's restart budget is exhausted, in seconds.
    pub retry_seconds: u64,
    /// Heartbeat interval, in milliseconds.
    pub heartbeat_ms: u64,
    /// Heartbeat timeout after which an actor counts as frozen, in milliseconds.
    pub heartbeat_deadline_ms: u64,
    /// Timeout for an actor to start, in seconds.
    pub start_seconds: u64,
    /// Grace period for an actor to stop before it is killed, in seconds.
    pub stop_seconds: u64,
    /// Timeout for the whole node to shut down, in seconds. The default gives running answers five minutes.
    pub shutdown_seconds: u64,
    /// Restart and mailbox overrides by actor name; see [`SupervisorConfig::actor_overrides`].
    pub actors: BTreeMap<String, ActorConfigOverride>,
}

impl Default for SupervisorConfig {
    fn default() -> Self {
        Self {
            max_restarts: 5,
            within_seconds: 10,
            group_max_restarts: 20,
            group_within_seconds: 60,
            backoff_min_ms: 10,
            backoff_max_ms: 10_000,
            stable_seconds: 30,
            retry_seconds: 30,
            heartbeat_ms: 1000,
            heartbeat_deadline_ms: 2000,
            start_seconds: 30,
            stop_seconds: 5,
            shutdown_seconds: 312,
            actors: BTreeMap::new(),
        }
    }
}

impl SupervisorConfig {
    /// Returns the time that in-flight HTTP requests get to finish at shutdown, at least one second. This is the
    /// shutdown timeout minus `drain_period` (during which connections are still accepted) and the time to stop the
    /// other actors.
    pub fn http_shutdown_grace_period(&self, drain_period: Duration) -> Duration {
        let reserved_seconds = 2 * self.stop_seconds + 1 + drain_period.as_secs();
        Duration::from_secs(self.shutdown_seconds.saturating_sub(reserved_seconds).max(1))
    }

    /// Returns the overrides for the named actor; all `None` if there are none.
    ///
    /// Hyphens and underscores are equivalent, because environment variable names cannot contain hyphens.
    pub fn actor_overrides(&self, name: &str) -> ActorConfigOverride {
        let entry = self.actors.iter().find(|(key, _)| actor_names_match(key, name));
        entry.map(|(_, limits)| *limits).unwrap_or_default()
    }

    /// Returns the first name under `supervisor.actors` that is not in `known_actor_names`.
    pub fn find_unknown_actor<S: AsRef<str>>(&self, known_actor_names: &[S]) -> Option<&str> {
        let is_known =
            |key: &str| known_actor_names.iter().any(|name| actor_names_match(key, name.as_ref()));
        self.actors.keys().map(String::as_str).find(|key| !is_known(key))
    }
}

/// Whether two actor names are equal, treating hyphens and underscores as the same.
fn actor_names_match(a: &str, b: &str) -> bool {
    let normalize = |byte: u8| if byte == b'-' { b'_' } else { byte };
    a.bytes().map(normalize).eq(b.bytes().map(normalize))
}

/// Per-actor overrides (`[supervisor.actors.<name>]`).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ActorConfigOverride {
    /// Overrides [`SupervisorConfig::max_restarts`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_restarts: Option<u32>,
    /// Overrides [`SupervisorConfig::within_seconds`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub within_seconds: Option<u64>,
    /// Overrides the actor's default mailbox capacity.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub waiting_max: Option<usize>,
}

/// Fault injection settings (`[chaos]`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ChaosConfig {
    /// Allows injecting faults into actors for testing, such as panics or freezes. If `false`, only the fault kind
    /// `error` is allowed, which restarts an actor.
    pub enabled: bool,
}

/// Gate settings (`[gates]`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GatesConfig {
    /// Path of the constitution, the policy file that the gates enforce; `None` (an empty string) selects the built-in
    /// one.
    #[serde(with = "empty_is_none")]
    pub constitution: Option<PathBuf>,
}

/// Storage and retention settings (`[store]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreConfig {
    /// Minimum free disk space, in bytes. Below it, the node stops signing and storing envelopes.
    pub free_bytes_min: u64,
    /// Time for which signed envelopes, and saved conversations after their last change, are kept, in days; 0 means forever.
    pub log_days_max: u32,
    /// Maximum size of the envelope log, in bytes; 0 means unlimited.
    pub log_bytes_max: u64,
    /// Whether stored envelopes include the answer text. If `false`, only hashes are stored.
    pub keep_answer_text: bool,
}

impl StoreConfig {
    /// Returns the retention limits of the envelope log; `None` if it is unlimited.
    pub fn retention(&self) -> Option<EnvelopeRetentionPolicy> {
        let age_ms_max = i64::from(self.log_days_max) * 86_400_000;
        let retention = EnvelopeRetentionPolicy {
            age_ms_max: Some(age_ms_max).filter(|age| *age > 0),
            bytes_max: Some(self.log_bytes_max).filter(|bytes| *bytes > 0),
        };
        (retention != EnvelopeRetentionPolicy::default()).then_some(retention)
    }
}

impl Default for StoreConfig {
    /// Returns the default storage settings: keep all envelopes with their answer text, and require 256 MiB of free
    /// disk space, far more than one database transaction needs.
    fn default() -> Self {
        Self {
            free_bytes_min: 256 << 20,
            log_days_max: 0,
            log_bytes_max: 0,
            keep_answer_text: true,
        }
    }
}

/// Inference settings (`[inference]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct InferenceConfig {
    /// Maximum prompt length in characters, including the system prompt and earlier messages.
    pub prompt_chars_max: usize,
    /// Output token limit for requests that do not set one.
    pub max_tokens_default: usize,
    /// Maximum output tokens per request. A request's higher limit is clamped to this value.
    pub max_tokens_max: usize,
    /// Model aliases, each with its model or fallback chain. An alias that ends in `*` matches a prefix.
    pub aliases: BTreeMap<String, Alias>,
    /// Prices that replace those of the built-in table, by `MODEL`, `PROVIDER/MODEL` or a prefix that ends in `*`.
    pub prices: BTreeMap<String, ModelPrice>,
    /// Budgets for all spending at providers.
    pub budget: SpendingLimits,
    /// Rules for sending prompts to other machines.
    pub pool: PoolConfig,
    /// Request queue of each backend.
    pub queue: QueueConfig,
    /// Circuit breaker settings.
    pub breaker: BreakerConfig,
    /// Retry settings.
    pub retry: RetryConfig,
    /// Settings for the models that the node runs itself (the edge tier).
    pub edge: EdgeConfig,
    /// The Ollama servers.
    pub ollama: OllamaConfig,
    /// OpenAI-compatible servers.
    #[serde(deserialize_with = "servers::deserialize_server_list")]
    pub openai: Vec<ModelServerConfig>,
    /// Anthropic-compatible servers.
    #[serde(deserialize_with = "servers::deserialize_server_list")]
    pub anthropic: Vec<ModelServerConfig>,
    /// Treatment of secrets in requests to external backends.
    pub redaction: RedactionConfig,
    /// Model downloads.
    pub models: ModelsConfig,
}

impl InferenceConfig {
    /// Returns the limits that apply to every inference request.
    pub fn request_limits(&self) -> RequestLimits {
        RequestLimits {
            prompt_chars_max: self.prompt_chars_max,
            max_tokens_max: self.max_tokens_max,
            max_tokens_default: self.max_tokens_default,
        }
    }
}

impl Default for InferenceConfig {
    fn default() -> Self {
        Self {
            prompt_chars_max: RequestLimits::default().prompt_chars_max,
            aliases: BTreeMap::new(),
            prices: BTreeMap::new(),
            budget: SpendingLimits::default(),
            max_tokens_default: 512,
            max_tokens_max: 32_768,
            pool: PoolConfig::default(),
            queue: QueueConfig::default(),
            breaker: BreakerConfig::default(),
            retry: RetryConfig::default(),
            edge: EdgeConfig::default(),
            ollama: OllamaConfig::default(),
            openai: Vec::new(),
            anthropic: Vec::new(),
            redaction: RedactionConfig::default(),
            models: ModelsConfig::default(),
        }
    }
}

/// Settings for models that the node runs itself (`[inference.edge]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EdgeConfig {
    /// Default GGUF file for requests that name no model. `None` (an empty string) selects the first of `models`, or
    /// else the embedded demo model.
    #[serde(with = "empty_is_none")]
    pub model: Option<PathBuf>,
    /// Additional GGUF files, besides those in the `models` subdirectory of the data directory.
    pub models: Vec<PathBuf>,
    /// Inference engine that runs the models.
    pub engine: EngineSelection,
    /// Path of llama.cpp's server. `None` (an empty string) selects the installed one, or `llama-server` in the `PATH`.
    #[serde(with = "empty_is_none")]
    pub llama_server: Option<PathBuf>,
    /// Memory budget for loaded models and their contexts, in bytes; 0 means most of the available RAM.
    pub memory_bytes: u64,
    /// Maximum concurrent requests per model; further ones are queued. 0 selects the default: 4 for llama.cpp's server,
    /// and 1 for the built-in engine, where a single request already uses all CPU cores.
    pub parallel: usize,
    /// Threads per request; 0 means all cores.
    pub threads: usize,
    /// Speculative decoding mode of llama.cpp.
    pub speculation: SpeculativeDecoding,
    /// Seconds after which an idle model is unloaded; negative means never.
    pub idle_seconds: i64,
    /// Per-model overrides.
    pub model_settings: Vec<ModelSettings>,
    /// Limits for the conversations that are kept outside of the engines.
    pub prompt_cache: PromptCacheConfig,
}

impl Default for EdgeConfig {
    fn default() -> Self {
        Self {
            model: None,
            models: Vec::new(),
            engine: EngineSelection::default(),
            llama_server: None,
            memory_bytes: 0,
            parallel: 0,
            threads: 0,
            speculation: SpeculativeDecoding::default(),
            idle_seconds: 300,
            model_settings: Vec::new(),
            prompt_cache: PromptCacheConfig::default(),
        }
    }
}

/// Speculative decoding mode: the engine drafts the next tokens, and the model verifies them in one pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SpeculativeDecoding {
    /// Speculative decoding is enabled only for models on which `bizra engine tune` measured a speedup.
    #[default]
    Auto,
    /// No speculative decoding.
    None,
    /// N-gram lookup without a draft model: if the last 24 tokens occurred earlier, the tokens that followed them there
    /// are used as the draft.
    NgramMod,
}

/// Inference engine for the models that the node runs itself (the edge tier).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EngineSelection {
    /// Uses llama.cpp's server if it is installed, except for requests on which the built-in engine was measured to be
    /// faster.
    #[default]
    Auto,
    /// The built-in engine, with one process per model.
    BuiltIn,
    /// llama.cpp's server, with one process per model.
    LlamaServer,
}

/// Settings for Ollama servers (`[inference.ollama]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct OllamaConfig {
    /// Base URL of the default server: `http://host:port`, without a trailing slash. Empty if there is none.
    pub url: String,
    /// Interval between probes of the server's health and model list, in seconds.
    pub probe_seconds: u64,
    /// Timeout of a probe, in milliseconds.
    pub probe_timeout_ms: u64,
    /// Default model for requests that name none; `None` (an empty string) selects the first that the server lists.
    #[serde(with = "empty_is_none")]
    pub model: Option<String>,
    /// Maximum concurrent requests; further ones are queued.
    pub parallel: usize,
    /// Connection timeout, in milliseconds.
    pub connect_ms: u64,
    /// Timeout for the first chunk of an answer, in milliseconds.
    pub first_token_ms: u64,
    /// Timeout between chunks of an answer, in milliseconds.
    pub between_tokens_ms: u64,
    /// Whether this server is external; see [`ModelServerConfig::external`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<bool>,
    /// Additional Ollama servers.
    #[serde(deserialize_with = "servers::deserialize_server_list")]
    pub servers: Vec<ModelServerConfig>,
}

impl Default for OllamaConfig {
    fn default() -> Self {
        let defaults = ModelServerConfig::default();
        Self {
            url: "http://127.0.0.1:11434".to_owned(),
            probe_seconds: defaults.probe_seconds,
            probe_timeout_ms: defaults.probe_timeout_ms,
            model: None,
            parallel: defaults.parallel,
            connect_ms: defaults.connect_ms,
            first_token_ms: defaults.first_token_ms,
            between_tokens_ms: defaults.between_tokens_ms,
            external: None,
            servers: Vec::new(),
        }
    }
}

impl OllamaConfig {
    /// Returns the default Ollama server as a `ModelServerConfig` with an empty name.
    pub fn default_server(&self) -> ModelServerConfig {
        ModelServerConfig {
            url: self.url.clone(),
            probe_seconds: self.probe_seconds,
            probe_timeout_ms: self.probe_timeout_ms,
            model: self.model.clone(),
            parallel: self.parallel,
            connect_ms: self.connect_ms,
            first_token_ms: self.first_token_ms,
            between_tokens_ms: self.between_tokens_ms,
            external: self.external,
            ..ModelServerConfig::default()
        }
    }
}

/// Peer-to-peer and federation settings (`[gossip]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GossipConfig {
    /// Address to listen on for peers.
    #[serde(deserialize_with = "deserialize_host")]
    pub host: IpAddr,
    /// Peer-to-peer listen port; 0 picks an unused one. Open only while the node is in a federation or has issued an invitation.
    pub port: u16,
    /// External addresses that the node cannot discover itself, such as that of a port-forwarding router.
    pub advertise: Vec<std::net::SocketAddr>,
    /// Maximum concurrent inference requests served for other federation members; 0 serves none.
    pub parallel: usize,
    /// Daily LLM token limit for each federation member without its own API key; 0 means unlimited.
    pub member_tokens_per_day: u64,
    /// Requests per minute for each federation member without its own API key; 0 means unlimited.
    pub member_requests_per_minute: u32,
    /// Whether the node announces itself by mDNS, so that members on the local network find it at a new address.
    pub mdns: bool,
    /// Maximum percentage of time that this node spends checking whether other members' answers came from the model
    /// that they claim; 0 disables the checks.
    pub check_percent: u32,
    /// Minimum interval, in seconds, between requests to the federation's validators to cosign the current state
    /// (checkpoint) of this node's transparency log.
    pub witness_seconds: u64,
    /// Whether members may copy the files of installed models.
    pub share_model_files: bool,
}

impl GossipConfig {
    /// Returns the rate limit and token budget for federation members without their own API key.
    pub fn default_member_limits(&self) -> ApiKeyLimits {
        ApiKeyLimits {
            tokens_per_day: Some(self.member_tokens_per_day).filter(|it| *it > 0),
            requests_per_minute: Some(self.member_requests_per_minute).filter(|it| *it > 0),
            ..ApiKeyLimits::default()
        }
    }
}

impl Default for GossipConfig {
    fn default() -> Self {
        Self {
            host: IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            port: 7946,
            advertise: Vec::new(),
            parallel: 2,
            member_tokens_per_day: 5_000_000,
            member_requests_per_minute: 60,
            mdns: true,
            check_percent: 5,
            witness_seconds: 60,
            share_model_files: false,
        }
    }
}

/// Parses a listen address: an IP address or `localhost`.
///
/// # Errors
/// When the text is neither an IP address nor `localhost`.
pub fn parse_host(text: &str) -> Result<IpAddr, String> {
    if text == "localhost" {
        return Ok(IpAddr::V4(Ipv4Addr::LOCALHOST));
    }
    text.parse().map_err(|_| format!("{text:?} is neither an IP address nor localhost"))
}

fn deserialize_host<'de, D: Deserializer<'de>>(deserializer: D) -> Result<IpAddr, D::Error> {
    parse_host(&String::deserialize(deserializer)?).map_err(serde::de::Error::custom)
}

/// Serde adapter that represents `None` as an empty string, since TOML has no null.
mod empty_is_none {
    use super::{Deserialize, Deserializer, Serialize, Serializer};

    pub(super) fn serialize<T: Serialize, S: Serializer>(
        value: &Option<T>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        match value {
            Some(value) => value.serialize(serializer),
            None => serializer.serialize_str(""),
        }
    }

    pub(super) fn deserialize<'de, T: From<String>, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<T>, D::Error> {
        let text = String::deserialize(deserializer)?;
        Ok((!text.is_empty()).then(|| text.into()))
    }
}
