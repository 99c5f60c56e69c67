//! Reloading the configuration, and managing the cloud providers in it.

use bizra_domain::ledger::Usd;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Outcome of a reload.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "applied": ["inference.aliases.fast"], "started_backends": [], "needs_restart": ["http.port"] })))]
pub struct ConfigReload {
    /// Keys whose new values are now in effect.
    pub applied: Vec<String>,
    /// Backends that are new, or were replaced because their settings or key changed.
    pub started_backends: Vec<String>,
    /// Keys whose new values take effect only after a restart.
    pub needs_restart: Vec<String>,
}

/// The configured providers, and the presets for adding one.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "providers": [], "presets": [] })))]
pub struct ProviderList {
    /// The OpenAI-compatible and Anthropic-compatible servers of the configuration.
    pub providers: Vec<Provider>,
    /// Providers that need only a key.
    pub presets: Vec<ProviderPreset>,
}

/// A configured provider. Its API key is never returned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({
    "name": "anthropic", "api": "anthropic", "host": "api.anthropic.com", "external": true, "key": "stored",
    "models": ["claude-*"], "usd_per_day": null, "usd_per_month": 50,
})))]
pub struct Provider {
    /// Name; `NAME/MODEL` reaches any of its models.
    pub name: String,
    /// `openai` or `anthropic`.
    pub api: String,
    /// Host of its URL.
    pub host: String,
    /// Whether it is outside the owner's network.
    pub external: bool,
    /// Source of the API key: `stored`, `file`, `caller` or `none`.
    pub key: String,
    /// Models that it offers; empty means those that it lists.
    pub models: Vec<String>,
    /// Budget per UTC day, in US dollars.
    #[schema(value_type = Option<f64>, required)]
    pub usd_per_day: Option<Usd>,
    /// Budget per calendar month, in US dollars.
    #[schema(value_type = Option<f64>, required)]
    pub usd_per_month: Option<Usd>,
}

/// Settings of a well-known provider.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct ProviderPreset {
    /// Name of the preset, and the default name of the provider.
    pub name: String,
    /// Name for display.
    pub title: String,
    /// `openai` or `anthropic`.
    pub api: String,
    /// Base URL. `RESOURCE` in it is a placeholder, so the URL must then be given.
    pub url: String,
    /// Environment variable in which the provider's own tools expect the key.
    pub key_variable: String,
    /// Models that it offers besides those that it lists.
    #[serde(default)]
    pub models: Vec<String>,
    /// Path below the URL that needs a valid key, if the model list does not.
    pub key_check_path: Option<String>,
}

/// A provider to add, or changes to the one with this name. What is left out stays as it is.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[serde(default, deny_unknown_fields)]
#[schema(examples(json!({ "api_key": "sk-ant-api03-example", "usd_per_month": 50 })))]
pub struct ProviderSettings {
    /// Preset to start from; by default the one with the provider's name.
    pub preset: Option<String>,
    /// `openai` (the default without a preset) or `anthropic`.
    pub api: Option<String>,
    /// Base URL. That of an existing provider cannot be changed, since its key would go there.
    pub url: Option<String>,
    /// API key, which is stored in `node.toml`.
    pub api_key: Option<String>,
    /// Whether callers send their own API keys instead.
    pub forward_key: bool,
    /// Models that it offers, whatever it lists: names, or prefixes that end in `*`.
    #[schema(max_items = 256)]
    pub models: Option<Vec<String>>,
    /// Budget per UTC day, in US dollars.
    #[schema(value_type = Option<f64>, minimum = 0, maximum = 1_000_000)]
    pub usd_per_day: Option<Usd>,
    /// Budget per calendar month, in US dollars.
    #[schema(value_type = Option<f64>, minimum = 0, maximum = 1_000_000)]
    pub usd_per_month: Option<Usd>,
    /// Whether to save the provider without testing it.
    pub skip_test: bool,
}

impl std::fmt::Debug for ProviderSettings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ProviderSettings").finish_non_exhaustive()
    }
}

/// Result of a successful test of a provider.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(examples(json!({ "key_accepted": true, "models": ["claude-haiku-4-5-20251001"] })))]
pub struct ProviderTest {
    /// Whether the provider accepted the key. False if there was no way to check it, or the test was skipped.
    pub key_accepted: bool,
    /// The chat models that it offers.
    pub models: Vec<String>,
}
