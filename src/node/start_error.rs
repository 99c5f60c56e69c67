//! Startup errors, and the configuration key at fault for each.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use bizra_backends::model_server::configured::ServerConfigError;
use bizra_models::ModelStoreError;
use bizra_proof::id::NodeId;
use bizra_store::StoreError;
use bizra_store::audit::AuditError;
use bizra_store::keystore::KeystoreError;
use bizra_store::lock::LockError;
use bizra_store::passphrase_file::PassphraseFileError;
use bizra_store::token_file::TokenError;

use crate::actor::ActorError;
use crate::adapters::constitution_file::ConstitutionFileError;
use crate::http::origin::OriginError;
use crate::http::tls::TlsError;

/// Error starting a node.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory is in use or cannot be used.
    #[error(transparent)]
    Lock(#[from] LockError),
    /// The node's database cannot be opened.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The file with the URL of the alert webhook (`hunter.webhook_file`) cannot be used.
    #[error("hunter.webhook_file: {0}")]
    Webhook(String),
    /// The settings of the shared database (`[cluster]`) cannot be used.
    #[error("{key}: {reason}")]
    Cluster {
        /// Configuration key at fault.
        key: &'static str,
        /// Cause, without the password.
        reason: String,
    },
    /// The node could not become a replica at its first start with a shared database.
    #[error(
        "cannot register this node as a replica in the PostgreSQL database configured in [cluster]: {0}"
    )]
    JoinCluster(String),
    /// The data directory belongs to a replica, but no shared database is configured.
    #[error(
        "this data directory belongs to a replica, but cluster.postgres_url is not set, so the node would miss revocations; \
         set it, or set cluster.may_leave = true to run the node alone"
    )]
    ReplicaWithoutDatabase,
    /// The audit log cannot be used.
    #[error(transparent)]
    Audit(#[from] AuditError),
    /// The API token cannot be read or created.
    #[error(transparent)]
    Token(#[from] TokenError),
    /// The keystore cannot be read.
    #[error(transparent)]
    Keystore(#[from] KeystoreError),
    /// The store records a node identity whose keys are missing.
    #[error(
        "the keys of node {node} are missing from {dir}/identities, so this node would lose its identity; \
         restore them from a backup, import them (bizra --data-dir {dir} identity import FILE), or create a \
         new identity (bizra --data-dir {dir} identity generate)",
        dir = data_dir.display()
    )]
    KeysMissing {
        /// Node id recorded in the store.
        node: NodeId,
        /// Data directory that held the keys.
        data_dir: PathBuf,
    },
    /// The passphrase of the keystore cannot be read.
    #[error("cannot load the passphrase: {0}")]
    Passphrase(#[from] PassphraseFileError),
    /// The constitution's file cannot be read or is not valid.
    #[error("gates.constitution: {0}")]
    Constitution(#[from] ConstitutionFileError),
    /// The catalogue of models cannot be read or is not valid.
    #[error("inference.models.catalogue: {0}")]
    Catalogue(#[from] ModelStoreError),
    /// The configured directory contains no usable embedding model.
    #[error("embedding.model: {0}")]
    Embedding(String),
    /// A setting of `inference.redaction` cannot be used, or the redaction key file cannot be written.
    #[error("{0}")]
    Redaction(String),
    /// The downloaded price table cannot be used.
    #[error("{0}")]
    PriceTable(String),
    /// A configured host or origin is invalid.
    #[error("{key}: {0}", key = config_key_for_origin_error(.0))]
    Origin(#[from] OriginError),
    /// The configuration names an actor that does not exist.
    #[error("supervisor.actors.{name}: no such actor; known actors: {}", known.join(", "))]
    UnknownActor {
        /// Configured actor name that matches no actor.
        name: String,
        /// Names of all actors.
        known: Vec<String>,
    },
    /// The HTTP listen address is in use or does not belong to this machine.
    #[error("cannot listen on {address}: {source}; choose another with --host and --port")]
    Bind {
        /// Address that the node tried to listen on.
        address: SocketAddr,
        /// Underlying I/O error.
        source: std::io::Error,
    },
    /// The certificate or its key cannot be used.
    #[error("{key}: {0}", key = tls_config_key(.0))]
    Tls(#[from] TlsError),
    /// The self-signed certificate of `http.lan` cannot be created.
    #[error("cannot create a TLS certificate for the local network: {0}")]
    LanCertificate(String),
    /// A certificate without its key, or a key without its certificate.
    #[error("{has}: is set without {lacks}; TLS requires both")]
    IncompleteTls {
        /// Configuration key that is set.
        has: &'static str,
        /// Configuration key that is missing.
        lacks: &'static str,
    },
    /// The HTTP listen address is not loopback and TLS is off, so bearer tokens would be sent in cleartext.
    #[error(
        "http.host: {0} can be reached by other machines, and without TLS an eavesdropper can \
         read the API token; add --lan for a self-signed certificate, or --tls-cert FILE and --tls-key \
         FILE, or add --insecure (http.insecure = true) if access is restricted by other means, such as a TLS reverse proxy or \
         a container network"
    )]
    TlsRequired(IpAddr),
    /// A model server cannot be used as it is configured.
    #[error(transparent)]
    Server(#[from] ServerConfigError),
    /// The actors failed to start.
    #[error("{0}")]
    Actors(ActorError),
}

impl StartError {
    /// Returns the configuration key at fault, if this is a configuration error.
    pub fn config_key(&self) -> Option<String> {
        match self {
            Self::Constitution(_) => Some("gates.constitution".into()),
            Self::Catalogue(_) => Some("inference.models.catalogue".into()),
            Self::Redaction(_) => Some("inference.redaction".into()),
            Self::Embedding(_) => Some("embedding.model".into()),
            Self::Origin(error) => Some(config_key_for_origin_error(error).into()),
            Self::UnknownActor { name, .. } => Some(format!("supervisor.actors.{name}")),
            Self::Tls(error) => Some(tls_config_key(error).into()),
            Self::IncompleteTls { has, .. } => Some((*has).into()),
            Self::Cluster { key, .. } => Some((*key).into()),
            Self::Webhook(_) => Some("hunter.webhook_file".into()),
            Self::TlsRequired(_) => Some("http.host".into()),
            Self::Server(error) => Some(error.key.clone()),
            Self::Passphrase(_) => Some("node.passphrase_file".into()),
            Self::Keystore(_)
            | Self::KeysMissing { .. }
            | Self::Lock(_)
            | Self::PriceTable(_)
            | Self::Store(_)
            | Self::JoinCluster(_)
            | Self::ReplicaWithoutDatabase
            | Self::Audit(_)
            | Self::Token(_)
            | Self::LanCertificate(_)
            | Self::Bind { .. }
            | Self::Actors(_) => None,
        }
    }

    /// Returns the message, preceded by the place in `sources` of the setting at fault.
    pub fn with_source(&self, sources: &bizra_config::ConfigValueSources) -> String {
        match self.config_key() {
            Some(key) => format!("{}: {self}", sources.source_of(&key)),
            None => self.to_string(),
        }
    }

    /// Whether the error is caused by user input: the configuration or the passphrase.
    pub fn is_usage_error(&self) -> bool {
        self.config_key().is_some()
            || matches!(self, Self::Keystore(error) if error.is_passphrase_error())
    }
}

fn tls_config_key(error: &TlsError) -> &'static str {
    if error.is_key_error() { "http.tls_key" } else { "http.tls_cert" }
}

fn config_key_for_origin_error(error: &OriginError) -> &'static str {
    match error {
        OriginError::Host(_) => "http.hosts",
        OriginError::Origin(_) => "http.origins",
    }
}
