//! The `[hunter]` configuration section: anomaly detection and alerts.

use serde::{Deserialize, Serialize};

/// Anomaly detection settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HunterConfig {
    /// Interval at which the anomaly detector samples the node's metrics, in milliseconds.
    pub interval_ms: u64,
    /// File that contains the URL of the webhook for anomaly alerts. The URL is a secret, so it is kept out of the
    /// configuration file.
    #[serde(with = "super::empty_is_none")]
    pub webhook_file: Option<std::path::PathBuf>,
}

impl Default for HunterConfig {
    fn default() -> Self {
        Self { interval_ms: 10_000, webhook_file: None }
    }
}
