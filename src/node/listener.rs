//! HTTP listener setup: sockets, API token, TLS certificate and address file. An embedded node has none of these.

use std::net::SocketAddr;

use bizra_config::{AuthMode, Config};
use bizra_domain::embedding::EmbedderId;
use bizra_os::clock;
use bizra_store::address_file::{AddressFileGuard, local_client_url};
use sha2::{Digest, Sha256};
use tokio::net::TcpListener;
use tokio::time::Instant;
use tracing::{error, info, warn};

use crate::actors::http;
use crate::http::app::{AppState, AppStateArgs};
use crate::http::auth::TokenAuthPolicy;
use crate::http::limits::HttpLimits;
use crate::http::origin::OriginAllowlist;
use crate::http::router::router;
use crate::http::server::{HttpServer, PlainHttpPolicy, ServerShutdownState};
use crate::http::tls::ReloadableTlsConfig;
use crate::http::{sign_in, token};
use crate::messages::handles::ActorHandles;
use crate::metrics::Metrics;
use crate::node::StartError;
use crate::node::child_specs::ChildSpecBuilder;
use crate::node::lan::{LanAddresses, LanCertificate};
use crate::node::reload::HttpSettings;
use crate::supervisor::ChildSpec;

/// Bound HTTP sockets that do not accept connections yet.
#[derive(Debug)]
pub(super) struct BoundListener {
    listener: TcpListener,
    /// Optional listener on `http.ollama_port`, for Ollama clients.
    ollama_listener: Option<TcpListener>,
    address: SocketAddr,
    tls: Option<ReloadableTlsConfig>,
    lan: Option<LanAddresses>,
    self_signed: Option<LanCertificate>,
    pub(super) auth: TokenAuthPolicy,
    pub(super) settings: HttpSettings,
}

impl BoundListener {
    /// Loads the API token and binds the sockets. With `http.lan` and without `tls`, uses a self-signed certificate. The
    /// caller must hold the data directory lock.
    pub(super) async fn bind(
        config: &Config,
        mut tls: Option<ReloadableTlsConfig>,
    ) -> Result<Self, StartError> {
        let token = token::read_or_create_token(&config.node.data_dir)?;
        let lan = config.http.lan.then(|| LanAddresses::detect(&config.http));
        let lan_hosts = lan.as_ref().map(|it| it.hosts.clone()).unwrap_or_default();
        let origins = OriginAllowlist::new(&config.http.hosts, &config.http.origins)?
            .with_tls_hosts(lan_hosts);
        let self_signed = lan.as_ref().filter(|_| tls.is_none());
        let self_signed = self_signed.map(|it| LanCertificate::new(&config.node.data_dir, it));
        if let Some(certificate) = &self_signed {
            certificate.renew_if_needed(clock::now_unsigned_ms() / 1000)?;
            tls = Some(certificate.load()?);
        }
        let bind = async |port| {
            let address = SocketAddr::new(config.http.listen_ip(), port);
            let bound = TcpListener::bind(address).await;
            bound.map_err(|source| StartError::Bind { address, source })
        };
        let listener = bind(config.http.port).await?;
        let ollama_listener = match config.http.ollama_port {
            0 => None,
            port => Some(bind(port).await?),
        };
        let address = SocketAddr::new(config.http.listen_ip(), config.http.port);
        let address = listener.local_addr().unwrap_or(address);
        Ok(Self {
            listener,
            ollama_listener,
            address,
            tls,
            lan,
            self_signed,
            auth: TokenAuthPolicy::new(config.auth.mode, token),
            settings: HttpSettings { origins: origins.into(), ..HttpSettings::default() },
        })
    }

    /// Returns the child spec of the HTTP actor, and the node's handle to the listener.
    pub(super) fn into_child_spec(
        self,
        spec_builder: &ChildSpecBuilder,
        config: &Config,
        handles: &ActorHandles,
        metrics: &Metrics,
        started_at: Instant,
        embedder: EmbedderId,
    ) -> (ChildSpec, RunningListener) {
        let Self { listener, ollama_listener, address, tls, lan, self_signed, auth, settings } =
            self;
        let data_dir = config.node.data_dir.clone();
        let mut address_file = AddressFileGuard::new(&data_dir, address);
        let lan_ip = lan.as_ref().and_then(|it| it.addresses.first());
        address_file.network_url =
            lan_ip.map(|ip| local_client_url((*ip, address.port()).into(), true));
        let readiness = ServerShutdownState::default();
        let limits = HttpLimits::from_config(config);
        let app = AppState::new(AppStateArgs {
            handles: handles.clone(),
            metrics: metrics.clone(),
            auth: auth.clone(),
            origins: settings.origins,
            limits: settings.limits,
            readiness: readiness.clone(),
            started_at,
            data_dir,
            may_inject_faults: config.chaos.enabled,
            embedder,
        });
        let server = HttpServer::new(
            [listener].into_iter().chain(ollama_listener).collect(),
            router(app),
            limits,
            metrics.clone(),
            readiness.clone(),
        );
        if let Some(tls) = &tls {
            let plain_http_policy = match lan {
                Some(_) => PlainHttpPolicy::ServeLoopback,
                None => PlainHttpPolicy::Close,
            };
            server.use_tls(tls.clone(), plain_http_policy);
        }
        let (child, _) =
            spec_builder.actor_spec(http::NAME, move || http::HttpActor { server: server.clone() });
        (child, RunningListener { address_file, address, auth, readiness, tls, lan, self_signed })
    }
}

/// Handle to the HTTP listener of a running node.
#[derive(Debug)]
pub(super) struct RunningListener {
    /// File from which local clients read the node's address; removed before the data directory lock is released.
    address_file: AddressFileGuard,
    pub(super) address: SocketAddr,
    auth: TokenAuthPolicy,
    readiness: ServerShutdownState,
    tls: Option<ReloadableTlsConfig>,
    /// Names of this machine, if `http.lan` is set.
    lan: Option<LanAddresses>,
    self_signed: Option<LanCertificate>,
}

impl RunningListener {
    /// Writes the address file that local clients use to find the node.
    pub(super) fn write_address_file(&self) {
        self.address_file.write_url_and_fingerprint(
            self.tls_config_for_local_clients().map(ReloadableTlsConfig::fingerprint),
        );
    }

    /// Returns the TLS settings for clients on this machine; `None` if they use plain HTTP, so that they need not trust
    /// a self-signed certificate.
    fn tls_config_for_local_clients(&self) -> Option<&ReloadableTlsConfig> {
        self.tls.as_ref().filter(|_| self.lan.is_none() || !self.address.ip().is_unspecified())
    }

    /// Returns a new link that signs the owner in to the web UI; `None` if the random generator fails.
    pub(super) fn owner_sign_in_link(&self) -> Option<String> {
        let url = local_client_url(self.address, self.tls_config_for_local_clients().is_some());
        Some(sign_in::link_with_code(&(url + "/"), &self.auth.issue_sign_in_code().ok()?))
    }

    /// Returns (label, text) pairs for the startup summary that tell a user how to connect.
    pub(super) fn startup_banner_rows(&self) -> Vec<(&'static str, String)> {
        let url = local_client_url(self.address, self.tls_config_for_local_clients().is_some());
        let mut lines = vec![("Web UI", url.clone()), ("OpenAI API", url + "/v1")];
        let Some((lan, tls)) = self.lan.as_ref().zip(self.tls.as_ref()) else { return lines };
        let port = self.address.port();
        let by_address = lan.addresses.iter().map(|ip| SocketAddr::new(*ip, port).to_string());
        let by_name = lan.hosts.first().map(|host| format!("{host}:{port}"));
        lines.extend(by_address.chain(by_name).map(|it| ("Network", format!("https://{it}"))));
        lines.extend(
            self.self_signed.as_ref().map(|it| ("Certificate", it.path().display().to_string())),
        );
        // As browsers and `openssl x509 -fingerprint -sha256` show it.
        let digest = Sha256::digest(tls.certificate());
        let hex_bytes: Vec<_> = digest.iter().map(|byte| format!("{byte:02X}")).collect();
        lines.push(("SHA-256", hex_bytes.join(":")));
        lines
    }

    /// Renews the self-signed certificate, if there is one and it nears its expiry.
    pub(super) fn renew_certificate_if_needed(&self) {
        let now_s = clock::now_unsigned_ms() / 1000;
        match self.self_signed.as_ref().map(|it| it.renew_if_needed(now_s)) {
            Some(Ok(true)) => self.reload_tls(),
            Some(Err(error)) => error!(%error, "failed to renew the TLS certificate"),
            Some(Ok(false)) | None => {}
        }
    }

    /// Logs the node's id and address at startup.
    pub(super) fn log_start(&self, config: &Config, node: &str) {
        let (data_dir, tls) = (config.node.data_dir.display(), self.tls.is_some());
        info!(address = %self.address, tls, node, %data_dir, "the node is up");
        if config.auth.mode == AuthMode::TrustLoopback {
            warn!(
                "auth.mode is trust-loopback: every user of this machine, and of any proxy or tunnel to it, acts as the owner"
            );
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

/// Loads the TLS settings. Returns `None` if no certificate is needed: on loopback, or with `http.insecure` or `http.lan`.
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
        _ if http.lan || http.insecure || http.host.to_canonical().is_loopback() => Ok(None),
        _ => Err(StartError::TlsRequired(http.host)),
    }
}
