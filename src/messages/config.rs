//! Requests to the config actor, which reloads `node.toml` and edits the providers in it.

pub use bizra_api::config::{ConfigReload, ProviderList, ProviderSettings, ProviderTest};

use crate::messages::requests::requests;

/// Reason why the configuration was not changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigChangeError {
    /// The program that embeds the node supplied its configuration.
    #[error("this node was not started from a configuration file")]
    NoFile,
    /// The file is unreadable or invalid. The message names the line.
    #[error("{0}; the node keeps its current configuration")]
    InvalidFile(String),
    /// The settings of a provider are incomplete or invalid.
    #[error("{0}")]
    InvalidProvider(String),
    /// There is no such provider.
    #[error("{0}")]
    UnknownProvider(String),
    /// The provider is unreachable, or refuses the key.
    #[error("{0}")]
    TestFailed(String),
}

requests! {
    /// Requests to the config actor. A change is in effect when its reply arrives.
    ConfigMsg {
        /// Reads the file again, and applies all of it that needs no restart, or nothing.
        reload => Reload {} -> Result<ConfigReload, ConfigChangeError>;
        /// Lists the providers that are in effect.
        providers => Providers {} -> ProviderList;
        /// Tests a new or changed provider, saves it and reloads.
        put_provider => PutProvider { name: String, settings: Box<ProviderSettings> } -> Result<ProviderTest, ConfigChangeError>;
        /// Removes a provider from the file and reloads.
        remove_provider => RemoveProvider { name: String } -> Result<ConfigReload, ConfigChangeError>, once;
        /// Tests a provider that is in effect.
        test_provider => TestProvider { name: String } -> Result<ProviderTest, ConfigChangeError>;
    }
}
