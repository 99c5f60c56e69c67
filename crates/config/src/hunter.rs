//! `[hunter]`

use serde::{Deserialize, Serialize};

/// How the node watches itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HunterConfig {
    /// Time between two looks.
    pub every_ms: u64,
    /// A file with the URL that findings are posted to. Such URLs are secrets, and the configuration is shown.
    #[serde(with = "super::empty_is_none")]
    pub webhook_file: Option<std::path::PathBuf>,
}

impl Default for HunterConfig {
    fn default() -> Self {
        Self { every_ms: 10_000, webhook_file: None }
    }
}
