//! Node assembly: the actors, their start order and their dependencies.
//!
//! Only resources that must survive an actor restart (the data directory lock, the store, the listener) are created
//! here. Each actor creates everything else itself whenever it starts.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bizra_cluster::{ConnectionSettings, Database};
use bizra_config::Config;
use bizra_domain::embedding::ngram::NgramEmbedder;
use bizra_domain::embedding::{Embed, EmbedderId};
use bizra_domain::federation::ProposalRetentionLimits;
use bizra_domain::inference::Tier;
use bizra_domain::passphrase::Passphrase;
use bizra_engine::generate::GenerateLimits;
use bizra_gates::constitution::Constitution;
use bizra_models::ModelStore;
use bizra_os::machine::available_disk_bytes;
use bizra_os::{clock, process};
use bizra_p2p::link::PeerRoutingEntry;
use bizra_p2p::membership::MembershipWatchSender;
use bizra_proof::envelope::ImplausibleSystemClock;
use bizra_proof::replay::ReplayWindowLimits;
use bizra_store::audit::{AuditLog, AuditLogRotationLimits};
use bizra_store::keystore::Keystore;
use bizra_store::lock::DirLock;
use bizra_store::{Store, StoreError, address_file};
use child_specs::ChildSpecBuilder;
use embedder::{EmbeddingModel, NodeEmbedder};
use futures_util::future::BoxFuture;
use listener::{BoundListener, RunningListener};
use reload::{HttpSettings, PreparedConfig, ReloadableParts};
pub use start_error::StartError;
use tokio::time::Instant;
use tracing::{info, warn};

pub use crate::actors::config::ConfigFile;
use crate::actors::config::{self as config_actor, ConfigActor};
use crate::actors::inference_router::{self, Backend, BackendAddr, InferenceRouterActor};
use crate::actors::{
    agents, audit, backend, cluster, consensus, envelope, gate_chain, gossip, hunter, identity,
    ledger, models, pattern_memory, preferences, request_records, secrets, store,
};
use crate::adapters::constitution_file::read;
use crate::adapters::webhook::Webhook;
use crate::gate_runner::GateRunner;
use crate::http::app::AppState;
use crate::http::auth::TokenAuthPolicy;
pub use crate::http::error::ApiError;
pub use crate::http::in_process::InProcessClient;
use crate::logging;
use crate::messages::addr::Deadline;
use crate::messages::event::{EventBus, Topic};
use crate::messages::gate_chain::ConstitutionReloadError;
use crate::messages::handles::ActorHandles;
use crate::messages::request_records::RequestTracker;
use crate::metrics::{Metrics, StoreStatus};
use crate::reloadable::Reloadable;
use crate::supervisor::{ChildSet, ChildSpec, RootSupervisor, RootSupervisorExit};

mod accounts;
mod child_specs;
mod embedder;
mod keys;
mod lan;
mod listener;
mod patterns;
mod redaction;
mod reload;
mod start_error;

/// Timeout of the actor calls made for the startup log and for reloads.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for a reload of the configuration, which waits for new model servers.
const RELOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Duration after which the health check reports a store write as stuck. Restarting an actor cannot unblock such a write.
const WRITE_STALL_THRESHOLD: Duration = Duration::from_secs(5);

/// Maximum concurrent inference requests sent to one peer. The peer may also reject requests beyond its own limit.
const PEER_CONCURRENCY_MAX: usize = 4;

/// A running node with its HTTP server. Dropping it stops it abruptly; see [`Node::shutdown`].
#[derive(Debug)]
pub struct Node {
    /// HTTP listener. Declared first, so that its address file is removed before the data directory lock is released.
    http_listener: RunningListener,
    embedded: InProcessNode,
    /// Time for which the node still accepts connections after shutdown begins.
    drain_period: Duration,
}

/// A running node that is reachable only in-process, through its actor addresses: it has no listener, API token or
/// address file. Dropping it stops it abruptly; see [`InProcessNode::shutdown`].
#[derive(Debug)]
pub struct InProcessNode {
    root: RootSupervisor,
    /// Actor addresses and the other handler state for in-process API calls.
    app: AppState,
    shutdown_timeout: Duration,
    store: StoreCloseGuard,
    /// Lock on the data directory, held until the store is closed.
    _lock: DirLock,
}

/// Guard that closes the node's database when dropped. Otherwise, writes still pending after the database actor has
/// stopped would keep it open forever.
#[derive(Debug)]
struct StoreCloseGuard(Arc<Store>);

impl Drop for StoreCloseGuard {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Starts a node: locks its data directory, binds its address and starts its actors. The passphrase of an encrypted
/// keystore is read from `node.passphrase_file`.
///
/// # Errors
/// See [`StartError`]; nothing is left running.
pub async fn start(config: Config) -> Result<Node, StartError> {
    start_with_passphrase(config, None, None).await
}

/// Starts a node like [`start`], with a keystore passphrase that the user entered. With `file`, the configuration can
/// be reloaded.
///
/// # Errors
/// As [`start`].
// Boxed and not inlined, here and below: an `async fn` is compiled anew, with every actor, in each crate that awaits it.
#[inline(never)]
pub fn start_with_passphrase(
    config: Config,
    passphrase: Option<Passphrase>,
    file: Option<ConfigFile>,
) -> BoxFuture<'static, Result<Node, StartError>> {
    Box::pin(async move {
        let started_at = Instant::now();
        let drain_period = Duration::from_secs(config.http.drain_seconds);
        let tls = listener::load_tls(&config)?;
        let resources = NodeStartupResources::acquire(&config, passphrase).await?;
        let bound_listener = BoundListener::bind(&config, tls).await?;
        let auth = Some(bound_listener.auth.clone());
        let http = bound_listener.settings.clone();
        let build_http_actor =
            |specs: &ChildSpecBuilder, handles: &ActorHandles, metrics: &Metrics, embedder| {
                let (child, running_listener) = bound_listener
                    .into_child_spec(specs, &config, handles, metrics, started_at, embedder);
                (Some(child), running_listener)
            };
        let (embedded, http_listener) =
            start_actors(&config, file, resources, drain_period, auth, http, build_http_actor)
                .await?;
        http_listener.write_address_file();
        http_listener.log_start(&config, &embedded.node_id().await);
        Ok(Node { http_listener, embedded, drain_period })
    })
}

/// Starts a node embedded in another program: like [`start`], but without a listener or an HTTP actor.
///
/// # Errors
/// As [`start`].
#[inline(never)]
pub fn start_in_process(config: Config) -> BoxFuture<'static, Result<InProcessNode, StartError>> {
    Box::pin(async move {
        let resources = NodeStartupResources::acquire(&config, None).await?;
        let (embedded, ()) = start_actors(
            &config,
            None,
            resources,
            Duration::ZERO,
            None,
            HttpSettings::default(),
            |_, _, _, _| (None, ()),
        )
        .await?;
        let (node, data_dir) = (embedded.node_id().await, config.node.data_dir.display());
        info!(node, %data_dir, "the embedded node is up");
        Ok(embedded)
    })
}

/// Resources acquired before the actors start: the data directory lock, the store, and data loaded from disk.
#[derive(Debug)]
struct NodeStartupResources {
    lock: DirLock,
    store: Arc<Store>,
    keystore: Arc<Keystore>,
    constitution: Constitution,
    prepared: PreparedConfig,
    embedder: Option<EmbeddingModel>,
    database: Option<Database>,
}

impl NodeStartupResources {
    async fn acquire(config: &Config, passphrase: Option<Passphrase>) -> Result<Self, StartError> {
        let settings = ConnectionSettings::from_config(&config.cluster);
        let database = settings
            .map_err(|(key, reason)| StartError::Cluster { key, reason })?
            .map(Database::new);
        let data_dir = &config.node.data_dir;
        let lock = DirLock::acquire(data_dir)?;
        address_file::remove(data_dir);
        let prepared = PreparedConfig::new(config).await?;
        let known = child_specs::actor_names(prepared.server_names());
        if let Some(name) = config.supervisor.find_unknown_actor(&known) {
            return Err(StartError::UnknownActor { name: name.to_owned(), known });
        }
        let store = Arc::new(Store::open(data_dir, config.store.free_bytes_min)?);
        if let Some(retention) = config.store.retention() {
            store.set_retention(retention);
        }
        if !config.store.keep_answer_text {
            store.stop_storing_envelope_bodies();
        }
        let keystore = keys::open_keystore(&config.node, passphrase, &store).await?;
        let constitution_path = config.gates.constitution.as_deref();
        let constitution = constitution_path.map_or_else(|| Ok(Constitution::default()), read)?;
        let embedder = EmbeddingModel::from_config(&config.embedding).await?;
        Ok(Self { lock, store, keystore, constitution, prepared, embedder, database })
    }
}

/// Creates and starts the node's actors.
///
/// `build_http_actor` returns the child spec of the HTTP actor (`None` for a node without a listener), and a value that
/// this function returns together with the node. The HTTP actor starts last.
async fn start_actors<T>(
    config: &Config,
    file: Option<ConfigFile>,
    resources: NodeStartupResources,
    drain_timeout: Duration,
    auth: Option<TokenAuthPolicy>,
    http: HttpSettings,
    build_http_actor: impl FnOnce(
        &ChildSpecBuilder,
        &ActorHandles,
        &Metrics,
        EmbedderId,
    ) -> (Option<ChildSpec>, T),
) -> Result<(InProcessNode, T), StartError> {
    let NodeStartupResources { lock, store, keystore, constitution, prepared, embedder, database } =
        resources;
    let (data_dir, constitution_path) =
        (config.node.data_dir.clone(), config.gates.constitution.clone());

    let metrics = build_metrics(config, &store);
    let events = EventBus::new(metrics.dropped_events_counter());
    events.register_published_topics([
        Topic::Actors,
        Topic::Inference,
        Topic::Envelopes,
        Topic::Findings,
    ]);
    events.register_published_topics([
        Topic::Federation,
        Topic::Consensus,
        Topic::Models,
        Topic::Patterns,
    ]);
    let specs = ChildSpecBuilder::new(&config.supervisor, drain_timeout, &metrics, &events);
    let supervisor = RootSupervisor::create_addr(&metrics);

    let store_actor = store::StoreActor { store: Arc::clone(&store), database: database.clone() };
    let (store_child, store_addr) = specs.actor_spec(store::NAME, move || store_actor.clone());
    let (identity_child, identity) = specs.actor_spec(identity::NAME, move || {
        identity::IdentityActor { keystore: Arc::clone(&keystore) }
    });

    let gates = GateRunner::new(constitution, &metrics);
    let gate_chain_actor = gate_chain::GateChainActor {
        gates: gates.clone(),
        constitution_path,
        store: Arc::clone(&store),
        now_ms: clock::now_ms,
    };
    let (gate_chain_child, gate_chain) =
        specs.actor_spec(gate_chain::NAME, move || gate_chain_actor.clone());

    let (envelope_identity, envelope_gates, envelope_store) =
        (identity.clone(), gate_chain.clone(), Arc::clone(&store));
    let envelope_database = database.clone();
    let (envelope_events, envelope_meter) = (events.clone(), metrics.envelope_meter());
    let (envelope_child, envelope) =
        specs.actor_spec(envelope::NAME, move || envelope::EnvelopeActor {
            identity: envelope_identity.clone(),
            gates: envelope_gates.clone(),
            store: Arc::clone(&envelope_store),
            database: envelope_database.clone(),
            limits: ReplayWindowLimits::default(),
            now_ms: clock::now_ms,
            events: envelope_events.clone(),
            meter: envelope_meter.clone(),
        });

    let membership = MembershipWatchSender::default();
    let webhook = config.hunter.webhook_file.as_deref().map(Webhook::from_file).transpose();
    let webhook = webhook.map_err(StartError::Webhook)?;
    let (replica, leases) = match (&database, store.cluster_membership()?) {
        (Some(_), _) => Some(store.init_cluster_replica().await?).unzip(),
        (None, Some(_)) if !config.cluster.may_leave => {
            return Err(StartError::ReplicaWithoutDatabase);
        }
        (None, Some(membership)) => {
            store.adopt_document_copies(&membership.cluster).await?;
            (None, None)
        }
        (None, None) => (None, None),
    };
    let mut key_registry = store
        .load_api_key_registry(clock::now_ms())?
        .with_default_peer_limits(config.gossip.default_member_limits());
    if let Some(leases) = leases {
        key_registry = key_registry.with_leases(leases);
    }
    let accounts = accounts::build(key_registry, &store, &metrics, &events, webhook.clone());
    if store.data_loss_message().is_some() {
        accounts.lock_key_registry().refuse_guests();
    }

    let (embedding_model, limits) = (config.embedding.model.clone(), GenerateLimits::default());
    let edge_backend = backend::edge::EdgeBackend::from_config(config, embedding_model, limits)
        .with_observers(&events, &metrics);
    let edge_load = edge_backend.subscribe_to_load();
    let parallel = *edge_load.parallel.borrow();
    // Requests wait inside this actor, for generation and for encoders.
    let in_flight_max = parallel + 2 * config.inference.queue.waiting_max;
    let edge_actor = edge_backend.clone();
    let (edge_child, edge) =
        specs.concurrent_actor_spec(backend::edge::NAME, in_flight_max, move || edge_actor.clone());

    let embedder: Arc<dyn Embed> = Arc::new(NodeEmbedder {
        model: embedder,
        edge: edge.clone(),
        ngrams: NgramEmbedder::default(),
        runtime: tokio::runtime::Handle::current(),
        metrics: metrics.clone(),
    });

    let (kind, addr) = (backend::edge::NAME, edge.clone().into());
    let mut backends = vec![Backend { kind, tier: Tier::Edge, parallel, is_shared: true, addr }];
    let peer_slots = PeerRoutingEntry::empty_routing_table();
    for slot in peer_slots.clone() {
        let (kind, tier, addr) = ("peer", Tier::Pool, BackendAddr::Peer(slot));
        backends.push(Backend {
            kind,
            tier,
            parallel: PEER_CONCURRENCY_MAX,
            is_shared: false,
            addr,
        });
    }

    let redactor = Arc::clone(&prepared.redaction.redactor);
    let redaction = Reloadable::from(prepared.redaction.clone());
    let secrets_actor = secrets::SecretsActor {
        store: Arc::clone(&store),
        setup: redaction.clone(),
        database: database.clone(),
    };
    let (secrets_child, secrets) = specs.actor_spec(secrets::NAME, move || secrets_actor.clone());

    let tracker = RequestTracker::new(config.requests.on_loop);
    let records_actor = request_records::RequestRecordsActor {
        store: Arc::clone(&store),
        tracker: tracker.clone(),
        config: config.requests,
        is_replica: replica.is_some(),
    };
    let (records_child, request_records) =
        specs.actor_spec(request_records::NAME, move || records_actor.clone());

    let routing = Reloadable::default();
    let router_actor = InferenceRouterActor::new(
        gate_chain.clone(),
        envelope.clone(),
        routing.clone(),
        &metrics,
        Some(events.clone()),
    )
    .with_first_backend_queue(edge_load)
    .with_secrets(secrets.clone())
    .with_tracker(tracker.clone())
    .with_store_and_accounts(&store, &accounts);
    let (router_child, inference) =
        specs.actor_spec(inference_router::NAME, move || router_actor.clone());
    let mut parts = ReloadableParts {
        specs: specs.clone(),
        children: ChildSet::from(vec![edge_child]),
        store: Arc::clone(&store),
        accounts: accounts.clone(),
        edge: edge_backend,
        permanent_backends: backends,
        servers: Vec::new(),
        routing,
        redaction,
        router: inference.clone(),
        http: http.clone(),
    };
    parts.start(config, prepared);
    parts.children.push(router_child);
    let inference_child = specs.supervisor_spec(child_specs::INFERENCE, parts.children.clone());
    let reloader = ConfigActor {
        file: file.map(Arc::new),
        running: config.clone().into(),
        node: Arc::new(tokio::sync::Mutex::new(parts)),
    };
    let (config_child, config_addr) =
        specs.actor_spec(config_actor::NAME, move || reloader.clone());

    let gossip_actor = gossip::GossipActor {
        models: ModelStore::from_config(config),
        membership: membership.clone(),
        config: config.gossip.clone(),
        identity: identity.clone(),
        inference: inference.clone(),
        limits: config.inference.request_limits(),
        gates: gates.clone(),
        store: Arc::clone(&store),
        peer_slots: peer_slots.clone(),
        edge: edge.clone(),
        events: events.clone(),
        meter: metrics.federation_meter(),
    };
    let (gossip_child, gossip) = specs.actor_spec(gossip::NAME, move || gossip_actor.clone());

    let witness_interval = Duration::from_secs(config.gossip.witness_seconds);
    let consensus_actor = consensus::ConsensusActor {
        shared: consensus::ConsensusSharedState::new(
            membership.clone(),
            data_dir.clone(),
            witness_interval,
        ),
        identity: identity.clone(),
        gates,
        store: Arc::clone(&store),
        retention: ProposalRetentionLimits::default(),
        now_ms: clock::now_ms,
        events: events.clone(),
        meter: metrics.federation_meter(),
    };
    let (consensus_child, consensus) =
        specs.actor_spec(consensus::NAME, move || consensus_actor.clone());
    let documents = pattern_memory::DocumentIndexingDependencies {
        edge: Some(edge.clone()),
        accounts: accounts.clone(),
        database: database.clone(),
        account_chunks_max: config.patterns.account_chunks_max,
    };
    let memory_actor = pattern_memory::PatternMemoryActor {
        service: patterns::build_pattern_service(
            config, &store, &embedder, documents, &events, &metrics,
        ),
        identity: identity.clone(),
        consensus: consensus.clone(),
        now_ms: clock::now_ms,
    };
    let (memory_child, pattern_memory) =
        specs.actor_spec(pattern_memory::NAME, move || memory_actor.clone());

    let cluster_actor =
        database.clone().zip(replica).map(|(database, replica)| cluster::ClusterActor {
            database,
            grace: config.cluster.grace_period(),
            replica,
            store: Arc::clone(&store),
            data_dir: data_dir.clone(),
            accounts: accounts.clone(),
            set_tokens: Arc::new(move |token, hashes| {
                auth.iter().for_each(|it| it.set_cluster_tokens(token, hashes.clone()))
            }),
            identity: identity.clone(),
            gossip: gossip.clone(),
            pattern_memory: pattern_memory.clone(),
            edge: edge.clone(),
            secrets: secrets.clone(),
            request_records: request_records.clone(),
            tracker: tracker.clone(),
            requests: config.requests,
            webhook: webhook.clone(),
            envelope_age_ms_max: config.store.retention().and_then(|it| it.age_ms_max),
        });
    if let Some(actor) = &cluster_actor {
        Box::pin(actor.prepare(config.cluster.may_leave, &redactor))
            .await
            .map_err(|error| StartError::JoinCluster(error.into_cause()))?;
    }
    let (cluster_child, cluster) =
        cluster_actor.map(|actor| specs.actor_spec(cluster::NAME, move || actor.clone())).unzip();
    let ledger_actor = ledger::LedgerActor {
        accounts: accounts.clone(),
        store: Arc::clone(&store),
        membership: membership.clone(),
        cluster: cluster.clone(),
        write_lock: Arc::default(),
    };
    let (ledger_child, ledger) = specs.actor_spec(ledger::NAME, move || ledger_actor.clone());

    let models_actor = models::ModelsActor::from_config(
        config,
        peer_slots,
        events.clone(),
        metrics.model_pull_meter(),
    )?;
    let (models_child, models) = specs.actor_spec(models::NAME, move || models_actor.clone());
    let preferences_actor =
        preferences::PreferencesActor::from_config(&config.preferences, &store, database, &metrics);
    let (preferences_child, preferences) =
        specs.actor_spec(preferences::NAME, move || preferences_actor.clone());

    let hunter_actor = hunter::HunterActor {
        sources: hunter::AnomalyDataSources {
            metrics: metrics.clone(),
            events: events.clone(),
            supervisor: supervisor.clone(),
            gossip: gossip.clone(),
            consensus: consensus.clone(),
            ledger: ledger.clone(),
            requests: request_records.clone(),
        },
        interval_ms: config.hunter.interval_ms,
        store: Arc::clone(&store),
        webhook,
    };
    let (hunter_child, hunter) = specs.actor_spec(hunter::NAME, move || hunter_actor.clone());

    let agent_dependencies = agents::AgentDependencies {
        identity: identity.clone(),
        gate_chain: gate_chain.clone(),
        envelope: envelope.clone(),
        inference: inference.clone(),
        pattern_memory: pattern_memory.clone(),
        membership,
    };
    let agents_actor = agents::AgentsActor::new(config, &store, agent_dependencies);
    let (agents_child, agents) = specs.actor_spec(agents::NAME, move || agents_actor.clone());

    let audit_log =
        Arc::new(AuditLog::new(&data_dir, AuditLogRotationLimits::default(), clock::now_ms));
    // Started once here, since restarting the actor would not repair a damaged audit log.
    audit_log.start()?;
    let meter = metrics.audit_meter();
    let (audit_child, audit) = specs.actor_spec(audit::NAME, move || audit::AuditActor {
        log: Arc::clone(&audit_log),
        meter: meter.clone(),
    });

    let handles = ActorHandles {
        supervisor: supervisor.clone(),
        store: store_addr,
        identity,
        gate_chain,
        envelope,
        audit,
        config: config_addr,
        hunter,
        ledger,
        cluster,
        accounts,
        inference,
        edge,
        gossip,
        consensus,
        models,
        preferences,
        secrets,
        request_records,
        request_tracker: tracker,
        agents,
        pattern_memory,
        events: events.clone(),
    };
    let mut children = vec![store_child, identity_child, gate_chain_child, envelope_child];
    // Actors stop in reverse order, so the cluster actor stops after all that spend tokens, and its last usage upload
    // is complete.
    children.extend(cluster_child);
    children.extend([
        ledger_child,
        secrets_child,
        records_child,
        inference_child,
        gossip_child,
        consensus_child,
        memory_child,
        models_child,
        preferences_child,
        hunter_child,
        agents_child,
        config_child,
        audit_child,
    ]);
    let (http_child, http_output) =
        build_http_actor(&specs, &handles, &metrics, embedder.id().clone());
    children.extend(http_child);
    let app = InProcessClient::build_app_state(
        config,
        http.in_process_limits,
        handles,
        metrics.clone(),
        embedder.id().clone(),
    );
    let settings = specs.supervisor_settings();
    let root =
        RootSupervisor::start(supervisor, settings, children).await.map_err(StartError::Actors)?;
    let shutdown_timeout =
        Duration::from_secs(config.supervisor.shutdown_seconds).saturating_sub(drain_timeout);
    Ok((
        InProcessNode { root, app, shutdown_timeout, store: StoreCloseGuard(store), _lock: lock },
        http_output,
    ))
}

impl Node {
    /// Returns the address that the HTTP server listens on.
    pub fn address(&self) -> SocketAddr {
        self.http_listener.address
    }

    /// Returns (label, text) pairs for the startup summary that tell a user how to connect: URLs and, with `http.lan`,
    /// the certificate's fingerprint.
    pub fn startup_banner_rows(&self) -> Vec<(&'static str, String)> {
        self.http_listener.startup_banner_rows()
    }

    /// Returns a new link that signs its first user in to the web UI as the owner, within 15 minutes. Keep it out of logs.
    pub fn owner_sign_in_link(&self) -> Option<String> {
        self.http_listener.owner_sign_in_link()
    }

    /// Renews the self-signed certificate of `http.lan` if it nears its expiry. Call it at least once a day.
    pub fn renew_certificate_if_needed(&self) {
        self.http_listener.renew_certificate_if_needed();
    }

    /// Returns the node's database. An actor sees data written directly through this handle only after the actor restarts.
    pub fn store(&self) -> &Arc<Store> {
        &self.embedded.store.0
    }

    /// Returns the actor addresses for use outside the supervision tree.
    pub fn handles(&self) -> &ActorHandles {
        self.embedded.handles()
    }

    /// Creates a client that calls the API without a socket.
    pub fn client(&self) -> InProcessClient {
        self.embedded.client()
    }

    /// Waits until the node exits, which happens when a critical actor exhausts its restart budget.
    pub async fn wait_for_exit(&self) -> RootSupervisorExit {
        self.embedded.wait_for_exit().await
    }

    /// Shuts down gracefully: fails the readiness check, waits for the drain period, stops the actors in reverse start
    /// order and closes the store. Actors still running after the configured timeout are killed.
    pub async fn shutdown(&self) -> RootSupervisorExit {
        self.http_listener.mark_not_ready();
        tokio::select! {
            () = tokio::time::sleep(self.drain_period) => {}
            // The node has already exited, so there is nothing to drain.
            _ = self.embedded.wait_for_exit() => {}
        }
        self.embedded.shutdown().await
    }

    /// Reloads the configuration, the TLS certificate and key, for new connections, and the constitution, if they come
    /// from files. On failure, logs the error and keeps the previous version.
    pub async fn reload(&self) {
        self.http_listener.reload_tls();
        // The actor logs the outcome.
        if let Err(error) = self.handles().config.reload(Deadline::after(RELOAD_TIMEOUT)).await {
            warn!(%error, "failed to reload the configuration");
        }
        let deadline = Deadline::after(CALL_TIMEOUT);
        match self.handles().gate_chain.reload(deadline).await {
            Ok(Ok(_) | Err(ConstitutionReloadError::BuiltIn)) => {}
            Ok(Err(error)) => {
                warn!(%error, "failed to reload the constitution, keeping the current one")
            }
            Err(error) => warn!(%error, "failed to reload the constitution"),
        }
    }
}

impl InProcessNode {
    /// Returns the actor addresses for use outside the supervision tree.
    pub fn handles(&self) -> &ActorHandles {
        &self.app.handles
    }

    /// Creates a client that calls the API without a socket. This builds a router, so reuse the client.
    pub fn client(&self) -> InProcessClient {
        InProcessClient::new(self.app.clone())
    }

    /// Waits until the node exits, which happens when a critical actor exhausts its restart budget.
    pub async fn wait_for_exit(&self) -> RootSupervisorExit {
        self.root.wait_for_exit().await
    }

    /// Stops the actors in reverse start order, then closes the store. Actors still running after the configured
    /// timeout are killed.
    pub async fn shutdown(&self) -> RootSupervisorExit {
        let exit = self.root.shutdown(self.shutdown_timeout).await;
        let store = Arc::clone(&self.store.0);
        if bizra_os::task::spawn_blocking(move || store.close()).await.is_err() {
            warn!("failed to close the store");
        }
        exit
    }

    /// Returns the node id for the startup log; empty if the identity actor does not reply.
    async fn node_id(&self) -> String {
        let deadline = Deadline::after(CALL_TIMEOUT);
        let active = self.handles().identity.active(deadline).await;
        active.map(|identity| identity.node_id.to_string()).unwrap_or_default()
    }
}

/// Creates the metrics and registers the sources that are read at each scrape.
fn build_metrics(config: &Config, store: &Arc<Store>) -> Metrics {
    let metrics = Metrics::new();
    metrics.set_process_stats_source(process::stats);
    metrics.set_dropped_log_lines_source(logging::lines_dropped);
    let (dir, free_bytes_min) = (config.node.data_dir.clone(), config.store.free_bytes_min);
    // A scrape must not keep the store open.
    let store = Arc::downgrade(store);
    metrics.set_store_status_source(move || {
        let store = store.upgrade()?;
        let write_error = store.current_write_error();
        Some(StoreStatus {
            free_bytes: available_disk_bytes(&dir),
            free_bytes_min,
            is_writable: !matches!(
                write_error.as_deref(),
                Some(StoreError::ReadOnly(_) | StoreError::ModifiedExternally(_))
            ),
            pending_writes: store.pending_write_count(),
            write_error: write_error.map(|write_error| write_error.to_string()),
            degraded_reason: store_degraded_reason(&store),
        })
    });
    metrics
}

/// Returns the most urgent database problem for which the health check reports `degraded`, if any.
fn store_degraded_reason(store: &Store) -> Option<String> {
    if store.current_write_elapsed() > WRITE_STALL_THRESHOLD {
        let seconds = store.current_write_elapsed().as_secs();
        return Some(format!(
            "the store has been busy with one write for {seconds} s; check the disk"
        ));
    }
    if let Some(loss) = store.data_loss_message() {
        return Some(format!(
            "{loss}. Restore a backup, or stop the node and accept the loss: bizra restore --accept"
        ));
    }
    let reason = match (store.duplicate_node_detected_ms(), store.database_copy_detected_ms()) {
        (Some(_), _) => "another node signs with this node's private key; stop one of them",
        (None, Some(_)) => {
            "this node's database is a copy, so consensus is disabled and API keys revoked after the copy was made are still accepted; see: bizra restore --help"
        }
        (None, None) => ImplausibleSystemClock::as_str(store.system_clock_error()?),
    };
    Some(reason.to_owned())
}
