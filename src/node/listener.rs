//! HTTP listener setup: sockets, API token, TLS certificate and address file. An embedded node has none of these.

use std::net::SocketAddr;

use bizra_config::{AuthMode, Config};
use bizra_domain::embedding::EmbedderId;
use bizra_store::address_file::ListenAddressFileGuard;
use tokio::net::TcpListener;
use tokio::time::Instant;
use tracing::{error, info, warn};

use crate::actors::http;
use crate::http::app::{AppState, AppStateArgs};
use crate::http::auth::{BearerToken, TokenAuthPolicy};
use crate::http::limits::HttpLimits;
use crate::http::origin::OriginAllowlist;
use crate::http::router::router;
use crate::http::server::{HttpServer, ServerShutdownState};
use crate::http::tls::ReloadableTlsConfig;
use crate::http::token;
use crate::messages::handles::ActorHandles;
use crate::metrics::Metrics;
use crate::node::StartError;
use crate::node::plan::ChildSpecBuilder;
use crate::supervisor::ChildSpec;

/// Bound HTTP sockets that do not accept connections yet.
#[derive(Debug)]
pub(super) struct BoundListener {
    listener: TcpListener,
    /// Optional listener on `http.ollama_port`, for Ollama clients.
    ollama_listener: Option<TcpListener>,
    address: SocketAddr,
    tls: Option<ReloadableTlsConfig>,
    token: BearerToken,
    origins: OriginAllowlist,
}

impl BoundListener {
    /// Loads the API token and binds the sockets. The caller must hold the data directory lock.
    pub(super) async fn bind(
        config: &Config,
        tls: Option<ReloadableTlsConfig>,
    ) -> Result<Self, StartError> {
        let token = token::read_or_create_token(&config.node.data_dir)?;
        let origins = OriginAllowlist::new(&config.http.hosts, &config.http.origins)?;
        let bind = async |port| {
            let address = SocketAddr::new(config.http.host, port);
            let bound = TcpListener::bind(address).await;
            bound.map_err(|source| StartError::Bind { address, source })
        };
        let listener = bind(config.http.port).await?;
        let second = match config.http.ollama_port {
            0 => None,
            port => Some(bind(port).await?),
        };
        let address = SocketAddr::new(config.http.host, config.http.port);
        let address = listener.local_addr().unwrap_or(address);
        Ok(Self { listener, ollama_listener: second, address, tls, token, origins })
    }

    /// Returns the child spec of the HTTP actor, and the node's handle to the listener.
    pub(super) fn into_child_spec(
        self,
        plan: &ChildSpecBuilder<'_>,
        config: &Config,
        handles: &ActorHandles,
        metrics: &Metrics,
        started: Instant,
        embedder: EmbedderId,
    ) -> (ChildSpec, RunningListener) {
        let Self { listener, ollama_listener: second, address, tls, token, origins } = self;
        let data_dir = config.node.data_dir.clone();
        let address_file = ListenAddressFileGuard::new(&data_dir, address);
        let readiness = ServerShutdownState::default();
        let limits = HttpLimits::from_config(config);
        let app = AppState::new(AppStateArgs {
            handles: handles.clone(),
            metrics: metrics.clone(),
            auth: TokenAuthPolicy::new(config.auth.mode, token),
            origins,
            limits: limits.clone(),
            readiness: readiness.clone(),
            started,
            data_dir,
            may_inject_faults: config.chaos.enabled,
            embedder,
        });
        let server = HttpServer::new(
            [listener].into_iter().chain(second).collect(),
            router(app),
            limits,
            metrics.clone(),
            readiness.clone(),
        );
        if let Some(tls) = &tls {
            server.use_tls(tls.clone());
        }
        let (child, _) =
            plan.actor_spec(http::NAME, move || http::HttpActor { server: server.clone() });
        (child, RunningListener { address_file, address, readiness, tls })
    }
}

/// Handle to the HTTP listener of a running node.
#[derive(Debug)]
pub(super) struct RunningListener {
    /// File from which local clients read the node's address; removed before the data directory lock is released.
    address_file: ListenAddressFileGuard,
    pub(super) address: SocketAddr,
    readiness: ServerShutdownState,
    tls: Option<ReloadableTlsConfig>,
}

impl RunningListener {
    /// Writes the address file that local clients use to find the node.
    pub(super) fn write_address_file(&self) {
        self.address_file
            .write_url_and_fingerprint(self.tls.as_ref().map(ReloadableTlsConfig::fingerprint));
    }

    /// Logs the node's id, address and usage hints at startup.
    pub(super) fn log_start(&self, config: &Config, node: &str) {
        let (data_dir, tls) = (config.node.data_dir.display(), self.tls.is_some());
        info!(address = %self.address, tls, node, %data_dir, "the node is up");
        let scheme = if tls { "https" } else { "http" };
        if self.address.ip().is_unspecified() {
            // The wildcard address is not an allowed `Host`.
            let host = config.http.hosts.first().map_or("localhost", String::as_str);
            info!("chat in a browser: {scheme}://{host}:{}", self.address.port());
        } else {
            info!("chat in a browser: {scheme}://{}", self.address);
        }
        info!("send a prompt with: bizra --data-dir {data_dir} generate \"What is gravity?\"");
        if config.auth.mode == AuthMode::TrustLoopback {
            warn!("auth.mode is trust-loopback: every user of this machine can sign as this node");
        }
    }

    /// Fails the readiness check, so that load balancers stop sending requests.
    pub(super) fn mark_not_ready(&self) {
        self.readiness.begin_shutdown();
    }

    /// Reloads the TLS certificate for new connections.
    pub(super) fn reload_tls(&self) {
        match self.tls.as_ref().map(ReloadableTlsConfig::reload) {
            Some(Ok(())) => {
                self.write_address_file();
                info!("reloaded the TLS certificate");
            }
            Some(Err(error)) => {
                error!(%error, "failed to reload the TLS certificate, keeping the old one")
            }
            None => {}
        }
    }
}

/// Loads the TLS settings. Returns `None` if plain HTTP is allowed: on loopback, or with `http.insecure`.
pub(super) fn load_tls(config: &Config) -> Result<Option<ReloadableTlsConfig>, StartError> {
    let http = &config.http;
    match (&http.tls_cert, &http.tls_key) {
        (Some(certificate), Some(key)) => Ok(Some(ReloadableTlsConfig::load(certificate, key)?)),
        (Some(_), None) => {
            Err(StartError::IncompleteTls { has: "http.tls_cert", lacks: "http.tls_key" })
        }
        (None, Some(_)) => {
            Err(StartError::IncompleteTls { has: "http.tls_key", lacks: "http.tls_cert" })
        }
        _ if http.insecure || http.host.to_canonical().is_loopback() => Ok(None),
        _ => Err(StartError::TlsRequired(http.host)),
    }
}
