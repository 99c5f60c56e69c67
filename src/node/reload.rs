//! The parts of a node that a reload changes: model servers, routing, budgets, model settings and HTTP limits.
//!
//! The start goes through the same two steps as a reload. [`PreparedConfig::new`] does all that can fail, and
//! [`ReloadableParts`] then applies the result.

use std::sync::Arc;
use std::time::Duration;

use bizra_backends::model_server::balancer::SystemResolver;
use bizra_backends::model_server::configured::ConfiguredServer;
use bizra_backends::prices::PriceTable;
use bizra_config::{
    Config, ConfigValueSources, InferenceConfig, ModelServerApiKey, ModelServerConfig,
};
use bizra_domain::ledger::{NODE_SCOPE, SpendingLimits};
use bizra_store::Store;
use futures_util::future::{BoxFuture, join_all};
use tracing::warn;

use crate::actor::run_blocking;
use crate::actors::backend::edge::EdgeBackend;
use crate::actors::backend::remote::RemoteBackend;
use crate::actors::config::Reconfigure;
use crate::actors::inference_router::{Backend, BackendAddr, RoutingRules, RoutingSetup};
use crate::actors::secrets::RedactionSetup;
use crate::http::in_process::InProcessClient;
use crate::http::limits::HttpLimits;
use crate::http::origin::OriginAllowlist;
use crate::messages::accounts::ClientAccounts;
use crate::messages::addr::{Addr, Deadline};
use crate::messages::inference_router::InferenceMsg;
use crate::node::child_specs::ChildSpecBuilder;
use crate::node::{StartError, redaction};
use crate::reloadable::Reloadable;
use crate::supervisor::{ChildGuard, ChildSet};

/// Time that a new model server gets to list its models before requests can reach it.
const FIRST_PROBE_TIMEOUT: Duration = Duration::from_secs(6);

/// All that a model server's actor is made from. The actor is replaced when any of it changes.
#[derive(Debug, PartialEq)]
struct ServerIdentity {
    name: String,
    config: ModelServerConfig,
    api_key: Option<ModelServerApiKey>,
    ca_certificates: Option<Vec<u8>>,
}

/// A configuration whose files have been read.
#[derive(Debug)]
pub(super) struct PreparedConfig {
    servers: Vec<(ServerIdentity, RemoteBackend)>,
    pub(super) redaction: RedactionSetup,
    prices: Option<PriceTable>,
}

impl PreparedConfig {
    /// Reads the key, certificate, rule and price files of `config`. May write the redaction key, so the caller must hold the
    /// data directory's lock.
    pub(super) async fn new(config: &Config) -> Result<Self, StartError> {
        let prepare = |server: ConfiguredServer| {
            let identity = ServerIdentity {
                name: server.name.clone(),
                config: ModelServerConfig {
                    usd_per_day: None,
                    usd_per_month: None,
                    ..server.config.clone()
                },
                api_key: server.read_api_key()?,
                ca_certificates: server
                    .config
                    .ca_file
                    .as_ref()
                    .and_then(|it| std::fs::read(it).ok()),
            };
            Ok::<_, StartError>((
                identity,
                RemoteBackend::from_config(server, Arc::new(SystemResolver))?,
            ))
        };
        let servers =
            ConfiguredServer::all_from_config(&inference_config_without_self_urls(config));
        let servers =
            run_blocking(move || servers.into_iter().map(prepare).collect::<Result<_, _>>())
                .await?;
        let data_dir = config.node.data_dir.clone();
        let prices = run_blocking(move || PriceTable::load(&data_dir))
            .await
            .map_err(StartError::PriceTable)?;
        let redactor = Arc::new(redaction::build_redactor(config).await?);
        Ok(Self {
            servers,
            prices,
            redaction: RedactionSetup { redactor, mode: config.inference.redaction.mode },
        })
    }

    /// Returns the names of the model servers' actors.
    pub(super) fn server_names(&self) -> impl Iterator<Item = &str> {
        self.servers.iter().map(|(identity, _)| identity.name.as_str())
    }
}

/// A model server whose actor runs.
#[derive(Debug)]
pub(super) struct RunningServer {
    identity: ServerIdentity,
    backend: Backend,
    _guard: ChildGuard,
}

/// The HTTP settings that a reload replaces.
#[derive(Clone, Debug, Default)]
pub(super) struct HttpSettings {
    pub(super) limits: Reloadable<HttpLimits>,
    pub(super) in_process_limits: Reloadable<HttpLimits>,
    pub(super) origins: Reloadable<OriginAllowlist>,
}

/// Handles to everything that a reload changes.
#[derive(Debug)]
pub(super) struct ReloadableParts {
    pub(super) specs: ChildSpecBuilder,
    /// The children of the supervisor `inference`.
    pub(super) children: ChildSet,
    pub(super) store: Arc<Store>,
    pub(super) accounts: ClientAccounts,
    pub(super) edge: EdgeBackend,
    /// The backends that every setup has: the node's own models, then the federation's members.
    pub(super) permanent_backends: Vec<Backend>,
    pub(super) servers: Vec<Arc<RunningServer>>,
    pub(super) routing: Reloadable<RoutingSetup>,
    pub(super) redaction: Reloadable<RedactionSetup>,
    pub(super) router: Addr<InferenceMsg>,
    pub(super) http: HttpSettings,
}

impl ReloadableParts {
    /// Applies the configuration with which the node starts.
    pub(super) fn start(&mut self, config: &Config, prepared: PreparedConfig) {
        self.start_servers(config, prepared.servers);
        self.publish(config, prepared.redaction, prepared.prices.as_ref());
    }

    /// Keeps the servers that have not changed, and starts the others, which it returns.
    fn start_servers(
        &mut self,
        config: &Config,
        servers: Vec<(ServerIdentity, RemoteBackend)>,
    ) -> Vec<Arc<RunningServer>> {
        let (previous, mut started) = (std::mem::take(&mut self.servers), Vec::new());
        for (identity, server) in servers {
            if let Some(running) = previous.iter().find(|it| it.identity == identity) {
                self.servers.push(Arc::clone(running));
                continue;
            }
            let server = server.with_store(&self.store);
            let (kind, tier, parallel) =
                (server.server_kind(), server.tier(), server.concurrency_max());
            let is_shared = server.is_shared_with_peers();
            // The router's queues start anew with each reload, so the requests from before may all be here too.
            let in_flight_max = parallel + config.http.requests_max;
            let (child, addr) =
                self.specs
                    .concurrent_actor_spec(&identity.name, in_flight_max, move || server.clone());
            let backend = Backend { kind, tier, parallel, is_shared, addr: addr.into() };
            let running = Arc::new(RunningServer {
                identity,
                backend,
                _guard: self.children.push_guarded(child),
            });
            started.push(Arc::clone(&running));
            self.servers.push(running);
        }
        started
    }

    /// Makes new requests use `config` and the current servers.
    fn publish(&self, config: &Config, redaction: RedactionSetup, prices: Option<&PriceTable>) {
        let providers = ConfiguredServer::all_from_config(&config.inference);
        let budgets = providers.iter().map(|it| {
            let ModelServerConfig { usd_per_day, usd_per_month, .. } = it.config;
            (it.ledger_name(), SpendingLimits { usd_per_day, usd_per_month })
        });
        let budgets = budgets.chain([(NODE_SCOPE.to_owned(), config.inference.budget)]).collect();
        self.accounts.lock_key_registry().set_spending_limits(budgets);
        self.accounts.wake_budget_waiters();

        self.redaction.set(redaction);
        let mut backends = self.permanent_backends.clone();
        backends.splice(1..1, self.servers.iter().map(|it| it.backend.clone()));
        self.routing.set(RoutingSetup {
            backends,
            rules: RoutingRules::from_config(&config.inference, prices),
            guards: self.servers.iter().map(|it| Arc::clone(it) as _).collect(),
        });
        self.edge.set_model_settings(&config.inference.edge);
        self.http.limits.set(HttpLimits::from_config(config));
        self.http.in_process_limits.set(InProcessClient::limits(config));
    }

    async fn reload(&mut self, config: &Config) -> Result<Vec<String>, StartError> {
        let origins = self.http.origins.get().replaced(&config.http.hosts, &config.http.origins)?;
        let prepared = PreparedConfig::new(config).await?;
        let started = self.start_servers(config, prepared.servers);
        // Otherwise every request would wait for their model lists. One that stays silent is served as at a start.
        let deadline = Deadline::after(FIRST_PROBE_TIMEOUT);
        let mut probes = Vec::new();
        for server in &started {
            if let BackendAddr::Actor(addr) = &server.backend.addr {
                probes.push(addr.models(deadline));
            }
        }
        join_all(probes).await;
        self.publish(config, prepared.redaction, prepared.prices.as_ref());
        self.http.origins.set(origins);
        // An idle router would keep the old setup, and with it the removed servers, until its next request.
        let _ = self.router.backends(Deadline::after(super::CALL_TIMEOUT)).await;
        Ok(started.iter().map(|it| it.identity.name.clone()).collect())
    }
}

impl Reconfigure for ReloadableParts {
    fn apply<'a>(
        &'a mut self,
        config: &'a Config,
        sources: &'a ConfigValueSources,
    ) -> BoxFuture<'a, Result<Vec<String>, String>> {
        Box::pin(
            async move { self.reload(config).await.map_err(|error| error.with_source(sources)) },
        )
    }
}

/// Returns the inference configuration without Ollama URLs that point at this node. Users may set `OLLAMA_HOST` to
/// direct clients to the node, which would then call itself.
fn inference_config_without_self_urls(config: &Config) -> InferenceConfig {
    let mut inference = config.inference.clone();
    let local_hosts = ["localhost", "127.0.0.1", "0.0.0.0", "[::1]"];
    let points_to_self = |url: &str, port: u16| {
        let url = url.trim_end_matches('/');
        local_hosts.iter().any(|host| url.ends_with(&format!("{host}:{port}")))
    };
    if points_to_self(&inference.ollama.url, config.http.port) {
        let default = InferenceConfig::default().ollama.url;
        let url = &inference.ollama.url;
        warn!(
            url,
            "inference.ollama.url (OLLAMA_HOST) points to this node; using {default} for Ollama"
        );
        inference.ollama.url = default;
    }
    if points_to_self(&inference.ollama.url, config.http.ollama_port) {
        // The node itself listens on Ollama's port.
        inference.ollama.url.clear();
    }
    inference
}
