//! The `[agents]` section: sandboxed agents and MCP servers.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;

use bizra_agents::permit::AgentCapabilityGrant;
use serde::{Deserialize, Serialize};

use crate::secrets::redact_value;

/// Settings for sandboxed WebAssembly agents and for the tools offered to models.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AgentsConfig {
    /// Path of `bizra-sandbox`. `None` (an empty string) searches next to the running executable, then in the `PATH`.
    #[serde(with = "crate::empty_is_none")]
    pub sandbox: Option<PathBuf>,
    /// Maximum number of live WebAssembly agents launched on this node.
    pub agents_max: usize,
    /// Maximum number of visiting agents, those that migrated here from other federation members.
    pub visitors_max: usize,
    /// Maximum number of agents that handle an event (a turn) at the same time.
    pub parallel: usize,
    /// Timeout for an agent to handle one event (a turn), and for a tool call, in seconds.
    pub turn_seconds: u64,
    /// Time for which an agent's migration to another node is retried, in seconds.
    pub trip_seconds: u64,
    /// Upper limit on the permissions and resources of agents that migrate here from other federation members.
    pub visitors: AgentCapabilityGrant,
    /// Directories that agents can be granted read access to, by name.
    pub folders: BTreeMap<String, PathBuf>,
    /// MCP servers by name.
    pub mcp: BTreeMap<String, McpServerConfig>,
}

/// Connection settings of an MCP server: a local command (stdio) or an HTTP URL.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(
    untagged,
    deny_unknown_fields,
    expecting = "a command as a list of strings, or a table with a url"
)]
pub enum McpServerConfig {
    /// Command and arguments of a server that uses the stdio transport.
    Command(Vec<String>),
    /// Remote server, reached through MCP's Streamable HTTP transport.
    Http {
        /// The MCP endpoint.
        url: String,
        /// File with the bearer token; must not be readable by other users.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        api_key_file: Option<PathBuf>,
    },
}

impl fmt::Debug for McpServerConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // Arguments often hold tokens.
            Self::Command(command) => f.debug_tuple("Command").field(&command.first()).finish(),
            Self::Http { url, .. } => f.debug_tuple("Http").field(&redact_value(url)).finish(),
        }
    }
}

impl Default for AgentsConfig {
    /// Returns the default settings. They reject WebAssembly agents sent by other nodes, so that joining a federation
    /// does not let its members run code on this machine.
    fn default() -> Self {
        Self {
            sandbox: None,
            agents_max: 1024,
            visitors_max: 0,
            parallel: 8,
            turn_seconds: 600,
            trip_seconds: 60,
            visitors: AgentCapabilityGrant::default(),
            folders: BTreeMap::new(),
            mcp: BTreeMap::new(),
        }
    }
}
