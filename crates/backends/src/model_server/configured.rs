//! Builds model server clients from the `[inference]` configuration.

use std::net::IpAddr;
use std::time::Duration;

use bizra_config::secrets::register_secret;
use bizra_config::{ModelServerApiKey, ServerTier};
use bizra_domain::inference::Tier;
use bizra_domain::ledger::PROVIDER_PREFIX;
use bizra_os::private_file;
use bizra_protocol::Api;
use bizra_protocol::request::SelfHostedForwarding;

use crate::model_server::catalog::ModelCatalog;
use crate::model_server::{ModelServer, ServerKind};
use crate::upstream::{ConnectOptions, ServerTimeouts};

/// Model server entry of the configuration.
#[derive(Clone, Debug)]
pub struct ConfiguredServer {
    /// API that the server implements.
    pub kind: ServerKind,
    /// Name of the model server, also used for the actor that manages it.
    pub name: String,
    /// Path of its configuration section, such as `inference.openai[0]`.
    pub section: String,
    /// Settings of this server from the configuration file.
    pub config: bizra_config::ModelServerConfig,
}

/// Invalid configuration of a model server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct ServerConfigError {
    /// Full path of the invalid configuration key.
    pub key: String,
    /// Description of the problem.
    pub reason: String,
}

impl ConfiguredServer {
    /// Lists all configured servers. The server of the `[inference.ollama]` section comes first, unless its URL is
    /// empty.
    pub fn all_from_config(config: &bizra_config::InferenceConfig) -> Vec<Self> {
        let from_section =
            |kind: ServerKind, section: &str, servers: &[bizra_config::ModelServerConfig]| {
                let to_configured =
                    |(index, server): (usize, &bizra_config::ModelServerConfig)| Self {
                        kind,
                        name: format!("{}-{}", kind.as_str(), server.name),
                        section: format!("{section}[{index}]"),
                        config: server.clone(),
                    };
                servers.iter().enumerate().map(to_configured).collect::<Vec<_>>()
            };
        let default_ollama = Self {
            kind: ServerKind::Ollama,
            name: ServerKind::Ollama.as_str().to_owned(),
            section: "inference.ollama".to_owned(),
            config: config.ollama.default_server(),
        };
        let mut configured: Vec<_> =
            Some(default_ollama).filter(|it| !it.config.url.is_empty()).into_iter().collect();
        configured.extend(from_section(
            ServerKind::Ollama,
            "inference.ollama.servers",
            &config.ollama.servers,
        ));
        configured.extend(from_section(ServerKind::OpenAi, "inference.openai", &config.openai));
        configured.extend(from_section(
            ServerKind::Anthropic,
            "inference.anthropic",
            &config.anthropic,
        ));
        configured
    }

    pub(super) fn host(&self) -> Option<String> {
        self.config.url.parse::<reqwest::Url>().ok()?.host_str().map(str::to_owned)
    }

    /// Returns the server's host name if it counts as external (such as a cloud provider), or `None` if it is internal.
    pub fn external_host(&self) -> Option<String> {
        self.config.is_external().then(|| self.host().unwrap_or_default())
    }

    /// Returns the name under which the usage ledger records the server if it acts as a provider.
    pub fn ledger_name(&self) -> String {
        let name = if self.config.name.is_empty() { &self.name } else { &self.config.name };
        format!("{PROVIDER_PREFIX}{name}")
    }

    /// Returns what the configuration says about the server's models.
    pub fn catalog(&self) -> ModelCatalog {
        ModelCatalog {
            name: self.config.name.clone(),
            patterns: self.config.models.clone(),
            is_external: self.config.is_external(),
            forwards_key: self.config.forward_key,
        }
    }

    /// Returns the API key, from its file if it has one.
    ///
    /// # Errors
    /// If the file is unusable.
    pub fn read_api_key(&self) -> Result<Option<ModelServerApiKey>, ServerConfigError> {
        let Some(path) = &self.config.api_key_file else { return Ok(self.config.api_key.clone()) };
        let error =
            |reason| ServerConfigError { key: format!("{}.api_key_file", self.section), reason };
        let bytes = private_file::read(path, bizra_config::API_KEY_BYTES_MAX + 2);
        let bytes = bytes.map_err(|it| error(it.to_string()))?;
        let key =
            std::str::from_utf8(&bytes).ok().map(str::trim_end).and_then(ModelServerApiKey::new);
        key.map(Some).ok_or_else(|| error("file contains no valid API key".to_owned()))
    }

    /// Returns the APIs in which the server gets every request as the client sent it. A self-hosted OpenAI-compatible
    /// server has none; see [`Self::self_hosted_forwarding_min`].
    pub fn forwarded_apis(&self) -> &'static [Api] {
        match self.kind {
            ServerKind::Anthropic => &[Api::Messages],
            ServerKind::OpenAi if self.external_host().is_some() => &[Api::Chat, Api::Responses],

            ServerKind::OpenAi | ServerKind::Ollama => &[],
        }
    }

    /// Returns the least [`SelfHostedForwarding`] of the chat completions that the server gets as they came; `None`
    /// unless it is self-hosted and OpenAI-compatible. Its chat template and its answers often need the repairs that
    /// translation makes.
    pub fn self_hosted_forwarding_min(&self) -> Option<SelfHostedForwarding> {
        let least = if self.config.forward_requests {
            SelfHostedForwarding::IfConfigured
        } else {
            SelfHostedForwarding::Always
        };
        (self.kind == ServerKind::OpenAi && self.external_host().is_none()).then_some(least)
    }

    /// Returns the server's routing tier. An external server is in the pool tier, whatever is configured.
    pub fn tier(&self) -> Tier {
        match self.config.tier {
            ServerTier::Local if self.external_host().is_none() => Tier::Local,
            ServerTier::Local | ServerTier::Pool => Tier::Pool,
        }
    }

    /// Whether federation members may use the server. An external one needs `share = true`, and one with
    /// `tier = "pool"` is never shared.
    pub fn is_shared_with_peers(&self) -> bool {
        self.config.tier == ServerTier::Local
            && self.config.is_shared_with_peers()
            && (self.config.share.is_some() || self.external_host().is_none())
    }

    /// Creates a client for the server, reading the configured API key and CA files. Does not connect yet.
    ///
    /// # Errors
    /// If the API key file or CA file is unusable, or the URL is invalid.
    pub fn client(&self) -> Result<ModelServer, ServerConfigError> {
        self.client_at(None)
    }

    /// Like [`Self::client`], but connects only to `address` if one is given.
    pub(super) fn client_at(
        &self,
        address: Option<IpAddr>,
    ) -> Result<ModelServer, ServerConfigError> {
        let config = &self.config;
        let config_error = |key: &str, reason: String| ServerConfigError {
            key: format!("{}.{key}", self.section),
            reason,
        };
        let timeouts = ServerTimeouts {
            connect: Duration::from_millis(config.connect_ms),
            probe: Duration::from_millis(config.probe_timeout_ms),
            first_token: Duration::from_millis(config.first_token_ms),
            between_tokens: Duration::from_millis(config.between_tokens_ms),
        };
        let api_key = self.read_api_key()?;
        if let Some(key) = &api_key {
            register_secret(key.reveal());
        }
        for (_, value) in config.headers.render("node", 1) {
            register_secret(&value);
        }
        let options = ConnectOptions {
            api_key: api_key.map(|key| key.reveal().into()),
            ca_file: config.ca_file.clone(),
            proxy: config.proxy.clone(),
            uses_proxy_variables: config.is_external()
                && address.is_none()
                && !bizra_domain::inference::egress::is_private_host(
                    &config.host().to_ascii_lowercase(),
                ),
            closes_connections: false,
            headers: config.headers.clone(),
            pinned_address: self.host().zip(address),
        };
        let key = if options.ca_file.is_some() { "ca_file" } else { "url" };
        let server = ModelServer::new(self.kind, &config.url, timeouts, &options);
        server.map_err(|error| config_error(key, error.to_string()))
    }
}
