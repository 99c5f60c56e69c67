//! The `[requests]` configuration section: records of inference requests, and conversations that are stuck.

use bizra_domain::request_record::repetition::LoopPolicy;
use serde::{Deserialize, Serialize};

/// Settings for the records of inference requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RequestsConfig {
    /// Days for which a record or an idle conversation is kept, 1 to 3,650.
    pub retention_days: u64,
    /// Maximum number of records, each of which takes about 1 kB; 1 to 10 million.
    pub records_max: u64,
    /// Reaction to a loop, for the owner and for accounts that have none of their own.
    pub on_loop: LoopPolicy,
}

impl Default for RequestsConfig {
    fn default() -> Self {
        Self { retention_days: 30, records_max: 100_000, on_loop: LoopPolicy::Report }
    }
}
