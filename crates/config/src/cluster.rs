//! The `[cluster]` configuration section: replicas that share a PostgreSQL database.

use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::RedactedString;

/// Database that makes this node a replica of a cluster. Without a URL, the node stands alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterConfig {
    /// Connection URL, such as `postgres://USER:PASSWORD@HOST/DATABASE`; empty if there is none.
    pub postgres_url: RedactedString,
    /// File that contains the connection URL, instead of `postgres_url`.
    #[serde(with = "super::empty_is_none")]
    pub postgres_url_file: Option<PathBuf>,
    /// PEM file with the certificate authority of the database server; `None` uses the system's roots.
    #[serde(with = "super::empty_is_none")]
    pub postgres_ca_file: Option<PathBuf>,
    /// Whether a replica may leave its cluster at startup: to run alone, or to join an empty or different database.
    pub may_leave: bool,
    /// Time for which a replica accepts API keys without reaching the database, in seconds; 0 for no limit.
    pub grace_seconds: u32,
}

impl ClusterConfig {
    /// Returns [`grace_seconds`](Self::grace_seconds), unless there is no limit.
    pub fn grace_period(&self) -> Option<Duration> {
        (self.grace_seconds > 0).then(|| Duration::from_secs(self.grace_seconds.into()))
    }
}

impl Default for ClusterConfig {
    fn default() -> Self {
        Self {
            postgres_url: RedactedString::default(),
            postgres_url_file: None,
            postgres_ca_file: None,
            may_leave: false,
            grace_seconds: 900,
        }
    }
}
