//! The `[inference.models]` section, and per-model settings.

use std::fmt;
use std::path::PathBuf;

use serde::{Deserialize, Deserializer, Serialize};

use crate::secrets::redact_value;

/// Settings for downloading models and llama.cpp (`[inference.models]`).
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelsConfig {
    /// Path of the model catalogue; `None` (an empty string) selects the built-in one.
    #[serde(with = "super::empty_is_none")]
    pub catalogue: Option<PathBuf>,
    /// Base URL of the Hugging Face Hub or a mirror: HTTPS, or HTTP on this machine.
    pub endpoint: String,
    /// Hub access token for gated models; empty means none.
    pub token: RedactedString,
    /// URL of llama.cpp's release list, in GitHub API format: HTTPS, or HTTP on this machine.
    pub engine_releases: String,
    /// Obsolete setting that is ignored. Accepted so that older configuration files still load.
    #[serde(skip_serializing)]
    pub python_index: Option<RedactedString>,
    /// Whether downloads are disabled.
    pub offline: bool,
}

impl fmt::Debug for ModelsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ModelsConfig")
            .field("catalogue", &self.catalogue)
            .field("endpoint", &redact_value(&self.endpoint))
            .field("engine_releases", &redact_value(&self.engine_releases))
            .field("offline", &self.offline)
            .finish_non_exhaustive()
    }
}

impl Default for ModelsConfig {
    fn default() -> Self {
        Self {
            catalogue: None,
            endpoint: "https://huggingface.co".to_owned(),
            token: RedactedString::default(),
            engine_releases: "https://api.github.com/repos/ggml-org/llama.cpp/releases?per_page=10"
                .to_owned(),
            python_index: None,
            offline: false,
        }
    }
}

/// `[inference.edge.prompt_cache]`: where the KV cache of a conversation goes when it has to leave its engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PromptCacheConfig {
    /// Whether conversations are saved at all.
    pub enabled: bool,
    /// Main memory, in bytes; 0 means half of the available RAM. They use no more than the loaded models leave of
    /// `inference.edge.memory_bytes`.
    pub memory_bytes: u64,
    /// Space in the data directory, in bytes; 0 writes nothing to disk.
    pub disk_bytes: u64,
    /// Bytes written to disk per UTC day.
    pub written_bytes_per_day: u64,
    /// Days after its last use at which a conversation is deleted, 1 to 365.
    pub days_max: u32,
}

impl Default for PromptCacheConfig {
    /// The daily limit is about a third of what a consumer SSD of 1 TB is rated for over five years.
    fn default() -> Self {
        Self {
            enabled: true,
            memory_bytes: 0,
            disk_bytes: 32 << 30,
            written_bytes_per_day: 100 << 30,
            days_max: 7,
        }
    }
}

/// `[[inference.edge.model_settings]]`: overrides for one model. Whatever is left out keeps its default.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelSettings {
    /// Name or alias of the model that these settings apply to.
    pub name: String,
    /// Context window in tokens, shared by all running requests; 256 to 2^24.
    pub context: Option<usize>,
    /// Number format of the KV cache in llama.cpp.
    pub kv_cache_type: Option<KvCacheType>,
    /// Compute threads, 1 to 1,024.
    pub threads: Option<usize>,
    /// Seconds after which this model is unloaded when idle; negative means never. Overrides
    /// `inference.edge.idle_seconds`.
    pub idle_seconds: Option<i64>,
    /// Additional arguments for `llama-server`.
    pub engine_args: Vec<String>,
    /// Default temperature, 0 to 2. A request's own sampling parameters take precedence.
    pub temperature: Option<f64>,
    /// Default `top_k` for sampling; 0 disables the limit.
    pub top_k: Option<u32>,
    /// Default `top_p`, 0 to 1.
    pub top_p: Option<f64>,
    /// Default `min_p`, 0 to 1.
    pub min_p: Option<f64>,
    /// Default repetition penalty, 0.1 to 10.
    pub repeat_penalty: Option<f64>,
    /// Default presence penalty, -2 to 2.
    pub presence_penalty: Option<f64>,
}

// Validation refuses NaN.
impl Eq for ModelSettings {}

/// Number format of the KV cache.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum KvCacheType {
    /// 16-bit floats.
    #[default]
    F16,
    /// 8-bit quantization: about half the size of `F16`, with little quality loss.
    Q8_0,
    /// 4-bit quantization: about a quarter of the size of `F16`.
    Q4_0,
}

impl KvCacheType {
    /// Returns llama.cpp's name for the format, and the size in bytes of a block of 32 values.
    pub const fn name_and_block_bytes(self) -> (&'static str, u64) {
        match self {
            Self::F16 => ("f16", 64),
            Self::Q8_0 => ("q8_0", 34),
            Self::Q4_0 => ("q4_0", 18),
        }
    }
}

/// Secret string that is redacted in `Debug` output and in parse errors.
#[derive(Clone, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct RedactedString(String);

impl RedactedString {
    /// Returns the secret value.
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl<'de> Deserialize<'de> for RedactedString {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer);
        text.map(Self).map_err(|_| serde::de::Error::custom("is not a string"))
    }
}

impl fmt::Debug for RedactedString {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "\"\"" } else { "\"...\"" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_not_printed() {
        let models =
            ModelsConfig { token: RedactedString("hf_secret".into()), ..ModelsConfig::default() };
        assert!(!format!("{models:?}").contains("secret"));
        assert_eq!(models.token.expose(), "hf_secret");
    }
}
