//! Node discovery: resolves the address, certificate and API token of the node to connect to.
//!
//! `--url` takes precedence. Otherwise the address and certificate come from the data directory, where the lock holder
//! records them. If the directory is not locked, no connection is attempted: any local process could listen on the
//! node's port and read the prompt.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bizra_config::secrets::redact_value;
use bizra_config::{CliConfigOverrides, Config, ConfigSource, ConfigValueSources};
use bizra_store::address_file::RunningNodeAddress;
use bizra_store::lock::LockHolder;
use bizra_store::{address_file, lock, token_file};
use bizra_terminal::error::CliError;
use reqwest::Url;
use zeroize::Zeroizing;

use crate::client::NodeClient;
use crate::trust::TlsTrustPolicy;

/// Global options that select a node and its credentials.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeConnectionOptions {
    /// Node URL, from `--url`.
    pub url: Option<String>,
    /// Data directory, from `--data-dir`.
    pub data_dir: Option<PathBuf>,
    /// API token or key, from `--token`.
    pub token: Option<String>,
    /// PEM file with trusted certificates, from `--ca`.
    pub ca: Option<PathBuf>,
}

/// Resolved URL of a node, with the trust policy for its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
struct NodeAddress {
    url: Url,
    trust: TlsTrustPolicy,
}

impl NodeConnectionOptions {
    /// Loads the configuration that the node itself would use.
    ///
    /// # Errors
    /// Fails if the configuration is unreadable or invalid.
    pub(crate) fn config(&self) -> Result<Config, CliError> {
        Ok(self.config_with_sources()?.0)
    }

    /// Loads the configuration together with the source of each value.
    ///
    /// # Errors
    /// Fails if the configuration is unreadable or invalid.
    pub(super) fn config_with_sources(&self) -> Result<(Config, ConfigValueSources), CliError> {
        Ok(self.config_source().load()?)
    }

    /// Returns the file and the environment from which the node itself would load its configuration.
    pub(super) fn config_source(&self) -> ConfigSource {
        let flags =
            CliConfigOverrides { data_dir: self.data_dir.clone(), ..CliConfigOverrides::default() };
        ConfigSource::new(None, bizra_terminal::args::env_vars_lossy(), &flags)
    }

    /// Returns the data directory. A running node stays reachable while its file has an error.
    fn data_dir(&self) -> Result<PathBuf, CliError> {
        self.config().map(|it| it.node.data_dir).or_else(|error| {
            let without_file = self.config_source().load_text(String::new()).ok();
            let dir = without_file.map(|(it, _)| it.node.data_dir);
            dir.filter(|it| matches!(running_node_address(it), Ok(Some(_)))).ok_or(error)
        })
    }

    /// Returns the API token from `--token`, or else from the data directory.
    ///
    /// # Errors
    /// Fails if no token was given and the token file is missing, invalid or accessible to other users.
    pub(crate) fn token(&self) -> Result<String, CliError> {
        match &self.token {
            Some(token) => Ok(token.clone()),
            None => Ok(read_token(&self.data_dir()?)?.to_string()),
        }
    }

    /// Creates a client for the node. The token is optional, since most endpoints need none from loopback.
    ///
    /// # Errors
    /// Fails if the URL or configuration is invalid, no node is running, or no trusted certificate can be loaded.
    pub(crate) fn client(&self) -> Result<NodeClient, CliError> {
        let address = self.resolve_address()?;
        let (token, token_error) = match self.token() {
            Ok(token) => (Some(token), None),
            Err(CliError::Token(error)) => (None, Some(error)),
            Err(CliError::NoToken(_) | CliError::Config(_)) => (None, None),
            Err(error) => return Err(error),
        };
        NodeClient::new(address.url, &address.trust, token, token_error)
    }

    fn resolve_address(&self) -> Result<NodeAddress, CliError> {
        let configured_trust =
            || self.ca.clone().map_or(TlsTrustPolicy::System, TlsTrustPolicy::File);
        if let Some(url) = &self.url {
            return Ok(NodeAddress { url: parse_url(url)?, trust: configured_trust() });
        }
        let data_dir = self.data_dir()?;
        let address = running_node_address(&data_dir)?.ok_or(CliError::NotRunning(data_dir))?;
        let trust = address.certificate.map_or_else(configured_trust, TlsTrustPolicy::Pinned);
        Ok(NodeAddress { url: parse_url(&address.url)?, trust })
    }
}

/// Returns the address published by the node that is running on `data_dir`, if any.
///
/// # Errors
/// Fails if the data directory's lock cannot be inspected, or other users could have written the address file.
pub(super) fn running_node_address(
    data_dir: &Path,
) -> Result<Option<RunningNodeAddress>, CliError> {
    match lock::read_lock_holder(data_dir)? {
        LockHolder::None => Ok(None),
        LockHolder::Process(pid) => Ok(address_file::read_address_file(data_dir, pid)?),
    }
}

fn parse_url(text: &str) -> Result<Url, CliError> {
    // Also accept the base URLs that API clients are configured with.
    let root = ["/api/v1", "/v1"]
        .iter()
        .find_map(|suffix| text.trim_end_matches('/').strip_suffix(suffix));
    match root.unwrap_or(text).parse::<Url>() {
        Ok(url) if matches!(url.scheme(), "http" | "https") && url.has_host() => Ok(url),
        _ => {
            let form = "http://host:port or https://host:port";
            Err(CliError::Usage(format!(
                "--url {:?} is not of the form {form}",
                redact_value(text)
            )))
        }
    }
}

fn read_token(data_dir: &Path) -> Result<Zeroizing<String>, CliError> {
    token_file::read(data_dir).map_err(|error| match error.is_not_found() {
        true => CliError::NoToken(error),
        false => CliError::Token(Arc::new(error)),
    })
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::net::SocketAddr;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn an_invalid_url_is_rejected_with_exit_code_2() {
        let target = |url: &str| NodeConnectionOptions {
            url: Some(url.to_owned()),
            ..NodeConnectionOptions::default()
        };
        for url in ["", "localhost:3001", "ftp://localhost", "/path", "http://"] {
            let error = target(url).client().unwrap_err();
            assert_eq!(error.exit_code(), 2, "{url}");
            assert!(error.to_string().contains(url), "{error}");
        }
        assert!(target("http://localhost:3001/prefix/").client().is_ok());
    }

    #[test]
    fn token_is_read_without_trailing_newline() {
        let dir = tempfile::tempdir().unwrap();
        let write_token = |text: &str| {
            let path = dir.path().join(token_file::FILE_NAME);
            std::fs::write(&path, text).unwrap();
            std::fs::set_permissions(path, Permissions::from_mode(0o600)).unwrap();
        };
        assert!(matches!(read_token(dir.path()), Err(CliError::NoToken(_))));
        write_token("\n");
        assert!(matches!(read_token(dir.path()), Err(CliError::Token(_))));
        let token = "A".repeat(43);
        write_token(&format!("{token}\n"));
        assert_eq!(*read_token(dir.path()).unwrap(), token);
    }

    #[test]
    fn an_address_file_without_a_lock_holder_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(running_node_address(&dir.path().join("absent")).unwrap(), None);
        let address: SocketAddr = "127.0.0.1:9".parse().unwrap();
        let guard = address_file::AddressFileGuard::new(dir.path(), address);
        guard.write_url_and_fingerprint(None);
        assert_eq!(running_node_address(dir.path()).unwrap(), None, "the address file is stale");
        let _lock = lock::DirLock::acquire(dir.path()).unwrap();
        assert_eq!(
            running_node_address(dir.path()).unwrap(),
            Some(RunningNodeAddress::for_current_process(address, None))
        );
    }
}
