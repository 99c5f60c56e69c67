//! What the router takes from the configuration. A reload replaces it as a whole.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bizra_backends::model_server::catalog::ModelCatalog;
use bizra_backends::model_server::configured::ConfiguredServer;
use bizra_backends::prices::{PriceList, PriceTable};
use bizra_config::RedactionConfig;
use bizra_domain::inference::fallback::Alias;
use bizra_domain::inference::{breaker, retry};
use bizra_protocol::Api;
use bizra_protocol::request::SelfHostedForwarding;

use crate::actors::inference_router::Backend;

/// Backends and rules. A request ends with the setup that it began with.
#[derive(Debug, Default)]
pub struct RoutingSetup {
    /// The backends, lowest tier first.
    pub backends: Vec<Backend>,
    /// The rules.
    pub rules: RoutingRules,
    /// Guards that keep the backends' actors running. So a backend that a reload removes stops after its last request.
    pub guards: Vec<Arc<dyn std::fmt::Debug + Send + Sync>>,
}

/// The router's view of one model server.
#[derive(Clone, Debug)]
pub struct ServerRules {
    /// Host of the server, if it is external.
    pub external_host: Option<String>,
    /// The APIs in which it gets requests as the client sent them.
    pub forwarded_apis: &'static [Api],
    /// See [`ConfiguredServer::self_hosted_forwarding_min`].
    pub self_hosted_forwarding_min: Option<SelfHostedForwarding>,
    /// The models that it offers besides those that it lists.
    pub catalog: ModelCatalog,
    /// Name of the server in the usage ledger, for requests that it sends outside the owner's network.
    pub ledger_name: String,
    /// Prices of those requests.
    pub prices: PriceList,
}

/// Routing, retry, circuit breaker and redaction settings of the router.
#[derive(Clone, Debug)]
pub struct RoutingRules {
    /// Whether requests may overflow to other federation members (the pool tier) even if the client did not ask for
    /// that tier.
    pub overflow: bool,
    /// Peer ids or node ids of the members that may serve requests; `*` means all.
    pub members: Vec<String>,
    /// Timeout for a member that makes no progress.
    pub member_timeout: Duration,
    /// Maximum number of queued requests per backend.
    pub queued_max: usize,
    /// Circuit breaker thresholds.
    pub breaker: breaker::CircuitBreakerPolicy,
    /// Retry limits and backoff.
    pub retry: retry::RetryPolicy,
    /// Retry budget, as a percentage of requests.
    pub retry_percent: u32,
    /// Number of retries that the budget can save up for bursts.
    pub retry_reserve: u32,
    /// Time that an interrupted stream waits for a backend to continue it. Zero disables continuation.
    pub continue_timeout: Duration,
    /// Model aliases, each with its model or fallback chain.
    pub aliases: BTreeMap<String, Alias>,
    /// The model servers, by backend name.
    pub servers: BTreeMap<String, ServerRules>,
    /// Peer ids or node ids of the members that count as external, so that secrets are redacted from their requests;
    /// `*` means all.
    pub external_members: Vec<String>,
    /// Redaction of secrets in requests to external backends.
    pub redaction: RedactionConfig,
}

impl Default for RoutingRules {
    fn default() -> Self {
        Self::from_config(&bizra_config::InferenceConfig::default(), None)
    }
}

impl RoutingRules {
    /// Builds the rules from the `inference` configuration section, and the downloaded price `table`.
    pub fn from_config(config: &bizra_config::InferenceConfig, table: Option<&PriceTable>) -> Self {
        let (breaker, retry) = (&config.breaker, &config.retry);
        let server_rules = |server: &ConfiguredServer| {
            let rules = ServerRules {
                external_host: server.external_host(),
                forwarded_apis: server.forwarded_apis(),
                self_hosted_forwarding_min: server.self_hosted_forwarding_min(),
                catalog: server.catalog(),
                ledger_name: server.ledger_name(),
                prices: PriceList {
                    provider: server.config.name.clone(),
                    url: server.config.url.clone(),
                    overrides: config.prices.clone(),
                    table: table.cloned(),
                },
            };
            (server.name.clone(), rules)
        };
        Self {
            overflow: config.pool.overflow,
            members: config.pool.members.clone(),
            member_timeout: Duration::from_millis(config.pool.first_token_ms),
            queued_max: config.queue.waiting_max,
            breaker: breaker::CircuitBreakerPolicy {
                failure_rate_percent: breaker.failed_percent,
                calls_min: breaker.calls_min,
                window: Duration::from_secs(breaker.window_seconds),
                consecutive_failures: breaker.consecutive_failures,
                open_duration: Duration::from_secs(breaker.open_seconds),
                open_duration_max: Duration::from_secs(breaker.open_seconds_max),
            },
            retry: retry::RetryPolicy {
                retries_max: retry.retries_max,
                backoff_base: Duration::from_millis(retry.backoff_base_ms),
                backoff_max: Duration::from_millis(retry.backoff_max_ms),
            },
            retry_percent: retry.budget_percent,
            retry_reserve: retry.budget_reserve,
            continue_timeout: Duration::from_secs(retry.continue_seconds),
            aliases: config.aliases.clone(),
            servers: ConfiguredServer::all_from_config(config).iter().map(server_rules).collect(),
            external_members: config.pool.external.clone(),
            redaction: config.redaction.clone(),
        }
    }
}
