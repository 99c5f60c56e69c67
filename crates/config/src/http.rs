//! The `[http]` section: the HTTP server and its per-client limits.

use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{deserialize_host, empty_is_none};

/// HTTP server settings (`[http]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HttpConfig {
    /// Address to listen on; `localhost` is read as 127.0.0.1.
    #[serde(deserialize_with = "deserialize_host")]
    pub host: IpAddr,
    /// Whether to serve the local network. If set, a loopback `host` is replaced by 0.0.0.0, this machine's host names
    /// are accepted in the `Host` header, and TLS uses a self-signed certificate unless `tls_cert` is set.
    pub lan: bool,
    /// Port to listen on; 0 lets the system choose.
    pub port: u16,
    /// Additional port for clients that expect Ollama on 11434; 0 disables it.
    pub ollama_port: u16,
    /// Maximum request body size, in bytes.
    pub body_bytes_max: usize,
    /// Maximum request body size on the OpenAI, Anthropic and Ollama APIs, in bytes after decompression.
    pub prompt_bytes_max: usize,
    /// Memory budget, in bytes, shared by all in-flight requests whose bodies exceed `body_bytes_max`. A single client
    /// may use at most half of this budget.
    pub large_bodies_bytes_max: usize,
    /// Maximum open connections.
    pub connections_max: usize,
    /// Maximum open connections per client. Clients on this machine are exempt.
    pub connections_per_client_max: usize,
    /// Maximum concurrent requests.
    pub requests_max: usize,
    /// Timeout for the headers of a connection's first request, in seconds.
    pub header_seconds: u64,
    /// Keep-alive timeout, in seconds: from a response to the end of the next request's headers.
    pub idle_seconds: u64,
    /// Timeout for a whole request, including its body, in seconds.
    pub request_seconds: u64,
    /// Timeout for generating an answer, in seconds; with 0, generation continues for up to a day, as long as tokens
    /// arrive and the client stays connected.
    pub generate_seconds: u64,
    /// Time for which the node still accepts connections after shutdown begins, in seconds.
    pub drain_seconds: u64,
    /// PEM file with the certificate chain; `None` (an empty string) disables TLS.
    #[serde(with = "empty_is_none")]
    pub tls_cert: Option<PathBuf>,
    /// PEM file with the certificate's private key.
    #[serde(with = "empty_is_none")]
    pub tls_key: Option<PathBuf>,
    /// Whether to serve other machines without TLS.
    pub insecure: bool,
    /// Allowed `Host` header names, in addition to `localhost` and IP addresses.
    pub hosts: Vec<String>,
    /// Web origins allowed to call the node (CORS).
    pub origins: Vec<String>,
    /// Addresses and networks of proxies whose `X-Forwarded-For` or `Forwarded` header is trusted.
    pub trusted_proxies: Vec<String>,
    /// Per-client rate limits.
    pub rate: RateLimitConfig,
}

impl Default for HttpConfig {
    fn default() -> Self {
        Self {
            host: IpAddr::V4(Ipv4Addr::LOCALHOST),
            lan: false,
            port: 3001,
            ollama_port: 0,
            body_bytes_max: 1 << 20,
            prompt_bytes_max: 32 << 20,
            large_bodies_bytes_max: 256 << 20,
            connections_max: 512,
            connections_per_client_max: 64,
            requests_max: 256,
            header_seconds: 5,
            idle_seconds: 75,
            request_seconds: 30,
            generate_seconds: 0,
            drain_seconds: 1,
            tls_cert: None,
            tls_key: None,
            insecure: false,
            hosts: Vec::new(),
            origins: Vec::new(),
            trusted_proxies: Vec::new(),
            rate: RateLimitConfig::default(),
        }
    }
}

impl HttpConfig {
    /// Returns the address to listen on: `host`, or 0.0.0.0 instead of a loopback address if `lan` is set.
    pub fn listen_ip(&self) -> IpAddr {
        match self.lan && self.host.to_canonical().is_loopback() {
            true => Ipv4Addr::UNSPECIFIED.into(),
            false => self.host,
        }
    }

    /// Returns the generation timeout: one day if none is configured, since every call needs a deadline.
    pub fn generate_timeout(&self) -> Duration {
        match self.generate_seconds {
            0 => Duration::from_secs(86_400),
            seconds => Duration::from_secs(seconds),
        }
    }
}

/// Per-client rate limits (`[http.rate]`); 0 means unlimited.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RateLimitConfig {
    /// Requests per second to public endpoints.
    pub open_per_second: u32,
    /// Requests per second to read-only endpoints.
    pub read_per_second: u32,
    /// Requests per second to endpoints that do work, such as text generation.
    pub act_per_second: u32,
    /// Requests per second to endpoints that use the node's signing keys.
    pub privileged_per_second: u32,
    /// Burst allowance, in seconds: a client may send its per-second limit times this many requests at once.
    pub burst_seconds: u32,
    /// Requests with an invalid API token allowed per client and minute; further ones get HTTP 429.
    pub bad_tokens_per_minute: u32,
    /// Whether the rate limits also apply to clients on this machine.
    pub loopback: bool,
}

impl Default for RateLimitConfig {
    fn default() -> Self {
        Self {
            open_per_second: 50,
            read_per_second: 50,
            act_per_second: 20,
            privileged_per_second: 10,
            burst_seconds: 4,
            bad_tokens_per_minute: 10,
            loopback: false,
        }
    }
}
