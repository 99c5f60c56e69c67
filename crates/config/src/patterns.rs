//! The `[patterns]` section.

use serde::{Deserialize, Serialize};

/// Capacity limits for stored patterns (texts retrieved by similarity). When a limit is exceeded, the lowest-scoring
/// patterns are evicted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PatternsConfig {
    /// Maximum number of patterns.
    pub patterns_max: u64,
    /// Maximum total size in bytes. A pattern counts as its content, 4 bytes per embedding dimension, and 512 bytes of
    /// overhead.
    pub bytes_max: u64,
    /// Maximum number of patterns with the same source (origin label).
    pub source_patterns_max: u64,
    /// Maximum total bytes of the patterns with the same source (origin label).
    pub source_bytes_max: u64,
    /// Maximum number of document chunks per account. Chunks do not count against the other limits.
    pub account_chunks_max: usize,
}

impl Default for PatternsConfig {
    /// Returns the default capacity limits for stored patterns. Patterns with the same origin label may fill at most
    /// half of the capacity. Each pattern takes about 2 KB of memory with a 384-dimensional embedding.
    fn default() -> Self {
        Self {
            patterns_max: 100_000,
            bytes_max: 512 << 20,
            source_patterns_max: 50_000,
            source_bytes_max: 256 << 20,
            account_chunks_max: 20_000,
        }
    }
}
