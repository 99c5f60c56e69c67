//! Model servers in the configuration: `[[inference.openai]]`, `[[inference.anthropic]]` and `[[inference.ollama.servers]]`.

use std::fmt;
use std::path::PathBuf;

use bizra_domain::ledger::Usd;
use serde::de::{SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use zeroize::Zeroizing;

use super::{ModelServerHeaders, empty_is_none};

/// Maximum number of model servers per configured list (Ollama, OpenAI or Anthropic). Limited because the node runs one
/// actor per server.
const SERVERS_MAX: usize = 32;

/// Connection settings of one model server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelServerConfig {
    /// Name of the server. Its actor is called `openai-NAME` or `ollama-NAME`.
    pub name: String,
    /// Base URL: `http://host:port` or `https://host`, with an optional path.
    pub url: String,
    /// API key; `None` (an empty string) if the server needs none.
    #[serde(with = "api_key")]
    pub api_key: Option<ModelServerApiKey>,
    /// File with the API key, not readable by other users; `None` (an empty string) if there is none.
    #[serde(with = "empty_is_none")]
    pub api_key_file: Option<PathBuf>,
    /// Whether requests are sent with the caller's own API key instead of one of the node.
    pub forward_key: bool,
    /// Whether a self-hosted OpenAI-compatible server gets every chat completion as it came, as a provider does.
    pub forward_requests: bool,
    /// Models that the server offers, whatever it lists: names, or prefixes that end in `*`. Empty means those that
    /// it lists.
    pub models: Vec<String>,
    /// Budget per UTC day for this provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usd_per_day: Option<Usd>,
    /// Budget per calendar month for this provider.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usd_per_month: Option<Usd>,
    /// PEM file with the trusted CA certificates; `None` (an empty string) uses the system's trust store.
    #[serde(with = "empty_is_none")]
    pub ca_file: Option<PathBuf>,
    /// Proxy URL; `None` (an empty string) connects directly, or as `HTTPS_PROXY` and `NO_PROXY` say if the
    /// server is external.
    #[serde(with = "empty_is_none")]
    pub proxy: Option<String>,
    /// Extra request headers.
    pub headers: ModelServerHeaders,
    /// Whether requests are balanced over all addresses of the URL's host name, which is resolved at every probe.
    pub dns_discovery: bool,
    /// Routing tier (local or pool) of the server's models.
    pub tier: ServerTier,
    /// Whether other federation members may use this server's models; `None` means yes unless it has an API key
    /// or headers, or is external.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub share: Option<bool>,
    /// Whether the server gets only requests that name one of its models, with secrets redacted; `None` means yes unless
    /// its address is loopback or private.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub external: Option<bool>,
    /// Default model for requests that name none; `None` (an empty string) selects the first that the server lists.
    #[serde(with = "empty_is_none")]
    pub model: Option<String>,
    /// Maximum concurrent requests, per address with `dns_discovery`; further ones are queued.
    pub parallel: usize,
    /// Interval between probes of the server's health and model list, in seconds.
    pub probe_seconds: u64,
    /// Timeout of a probe, in milliseconds.
    pub probe_timeout_ms: u64,
    /// Connection timeout, in milliseconds.
    pub connect_ms: u64,
    /// Timeout for the first chunk of an answer, in milliseconds. Must cover model loading and prompt processing.
    pub first_token_ms: u64,
    /// Timeout between chunks of an answer, in milliseconds.
    pub between_tokens_ms: u64,
}

impl ModelServerConfig {
    /// Returns the host of the URL, with brackets around an IPv6 address.
    pub fn host(&self) -> &str {
        let authority = self.url.split('/').nth(2).unwrap_or_default();
        let host = authority.rsplit_once(':').filter(|(_, port)| !port.ends_with(']'));
        host.map_or(authority, |(host, _)| host)
    }

    /// Whether the server is outside the owner's network, such as a cloud provider.
    pub fn is_external(&self) -> bool {
        let host = self.host().to_ascii_lowercase();
        // A URL may spell an address as one number, which must not pass for a name in the local network.
        let is_number =
            !host.contains(['.', ':']) && (host.starts_with("0x") || host.parse::<u64>().is_ok());
        self.external
            .unwrap_or(is_number || !bizra_domain::inference::egress::is_private_host(&host))
    }

    /// Whether other federation members may use this server's models. Off by default with an API key, which usually
    /// means a paid service, and with headers, which may hold one.
    pub fn is_shared_with_peers(&self) -> bool {
        self.share.unwrap_or(
            self.api_key.is_none() && self.api_key_file.is_none() && self.headers.is_empty(),
        )
    }
}

impl Default for ModelServerConfig {
    fn default() -> Self {
        Self {
            name: String::new(),
            url: String::new(),
            api_key: None,
            api_key_file: None,
            forward_key: false,
            forward_requests: false,
            models: Vec::new(),
            usd_per_day: None,
            usd_per_month: None,
            ca_file: None,
            proxy: None,
            headers: ModelServerHeaders::default(),
            dns_discovery: false,
            tier: ServerTier::Local,
            share: None,
            external: None,
            model: None,
            parallel: 16,
            probe_seconds: 30,
            probe_timeout_ms: 2000,
            connect_ms: 2000,
            first_token_ms: 300_000,
            between_tokens_ms: 120_000,
        }
    }
}

/// Prices of a model, in US dollars per million tokens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ModelPrice {
    /// Input tokens.
    pub input: Usd,
    /// Output tokens, including reasoning.
    pub output: Usd,
    /// Input tokens read from the prompt cache; `None` means as `input`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache_read: Option<Usd>,
    /// Input tokens written to the prompt cache; `None` means as `input`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cache_write: Option<Usd>,
}

/// Routing tier of a model server, which decides when the router uses it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ServerTier {
    /// The server is an ordinary backend of this node. This is the default, but an external server is always in the
    /// pool tier.
    #[default]
    Local,
    /// The router treats the server as a remote machine, in the same tier as other federation members.
    Pool,
}

/// API key of a model server. Redacted in `Debug` output and zeroized on drop.
#[derive(Clone, PartialEq, Eq)]
pub struct ModelServerApiKey(Zeroizing<String>);

impl ModelServerApiKey {
    /// Wraps `text`, or returns `None` unless it is 1 to 4,096 visible ASCII characters, as an HTTP header needs.
    pub fn new(text: &str) -> Option<Self> {
        let is_visible_ascii = text.bytes().all(|byte| byte.is_ascii_graphic());
        let has_valid_length = (1..=API_KEY_BYTES_MAX).contains(&text.len());
        (is_visible_ascii && has_valid_length).then(|| Self(Zeroizing::new(text.to_owned())))
    }

    /// Returns the API key in plain text. Use it only for request headers.
    pub fn reveal(&self) -> &str {
        &self.0
    }
}

/// Maximum API key length, in bytes. Keys that are signed tokens can be about 2,000 bytes long.
pub const API_KEY_BYTES_MAX: usize = 4096;

impl fmt::Debug for ModelServerApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ModelServerApiKey(..)")
    }
}

/// Serde adapter for API keys. Errors never echo the value, and keys are never serialized.
mod api_key {
    use serde::de::Error;

    use super::{API_KEY_BYTES_MAX, Deserialize, Deserializer, ModelServerApiKey, Serializer};

    pub(super) fn serialize<S: Serializer>(
        _: &Option<ModelServerApiKey>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        serializer.serialize_str("")
    }

    pub(super) fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<ModelServerApiKey>, D::Error> {
        let text =
            String::deserialize(deserializer).map_err(|_| D::Error::custom("is not a string"))?;
        if text.is_empty() {
            return Ok(None);
        }
        ModelServerApiKey::new(&text).map(Some).ok_or_else(|| {
            let charset = "visible ASCII characters without spaces";
            D::Error::custom(format!("must be 1 to {API_KEY_BYTES_MAX} {charset}"))
        })
    }
}

/// Deserializes a list of servers. The error for a value that is not a list does not quote it, since it may contain an
/// API key.
pub(super) fn deserialize_server_list<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<ModelServerConfig>, D::Error> {
    struct ServerListVisitor;

    impl<'de> Visitor<'de> for ServerListVisitor {
        type Value = Vec<ModelServerConfig>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list of servers, such as [{name = \"a\", url = \"http://host:8000\"}]")
        }

        fn visit_str<E: serde::de::Error>(self, _: &str) -> Result<Self::Value, E> {
            Err(E::custom(
                "invalid type: string, expected a list of servers, such as \
                           [{name = \"a\", url = \"http://host:8000\"}]",
            ))
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Self::Value, A::Error> {
            let mut servers = Vec::new();
            while let Some(server) = items.next_element()? {
                if servers.len() == SERVERS_MAX {
                    let reason = format!("the list has more than {SERVERS_MAX} servers");
                    return Err(serde::de::Error::custom(reason));
                }
                servers.push(server);
            }
            Ok(servers)
        }
    }

    deserializer.deserialize_any(ServerListVisitor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_key_is_redacted_in_debug_and_serialized_output() {
        let server = ModelServerConfig {
            api_key: ModelServerApiKey::new("sk-secret"),
            ..ModelServerConfig::default()
        };
        assert!(!format!("{server:?}").contains("secret"));
        assert!(!toml::to_string(&server).unwrap().contains("secret"));
        assert_eq!(server.api_key.unwrap().reveal(), "sk-secret");
    }

    #[test]
    fn a_key_must_be_a_valid_header_value() {
        for text in ["", "a b", "a\n", "\u{e9}", &"x".repeat(API_KEY_BYTES_MAX + 1)] {
            assert_eq!(ModelServerApiKey::new(text), None);
        }
        assert!(ModelServerApiKey::new(&"x".repeat(API_KEY_BYTES_MAX)).is_some());
    }

    #[test]
    fn parse_error_does_not_leak_the_api_key() {
        for text in ["api_key = \"sk-1234 5\"", "api_key = 12345", "api_key = [\"sk-12345\"]"] {
            let error = toml::from_str::<ModelServerConfig>(text).unwrap_err();
            assert!(!error.message().contains("1234"), "{error}");
        }
    }
}
