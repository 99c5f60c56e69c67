//! Resource limits and timeouts of the HTTP server and its WebSockets.

use std::time::Duration;

use bizra_backends::model_server::configured::ConfiguredServer;
use bizra_config::{Config, WsConfig};
use bizra_domain::inference::request;
use bizra_protocol::Api;
use bizra_protocol::request::SelfHostedForwarding;

use crate::http::proxies::TrustedProxies;
use crate::http::rate_limit::RequestRateLimits;

/// Limits of the HTTP server. Each field documents what happens when its limit is exceeded.
#[derive(Clone, Debug, PartialEq)]
pub struct HttpLimits {
    /// Maximum open connections. Further ones wait in the kernel's accept queue until one closes; timeouts ensure that
    /// idle ones do. Default 512: half of the usual open file limit.
    pub connections_max: usize,
    /// Maximum open connections per client (an IPv4 address or an IPv6 /64). Further ones are closed immediately, with
    /// 503 where possible. Local connections are not counted. Default 64; a browser opens 6.
    pub connections_per_client_max: usize,
    /// Maximum concurrent requests, excluding health checks; further ones get 503. Default 256: room for all inference
    /// requests that can queue for the router and backends, and for an equal number of short requests.
    pub requests_max: usize,
    /// Per-client rate limits; exceeding one returns 429.
    pub rates: RequestRateLimits,
    /// Timeout from accepting a connection to the end of the first request's headers; the connection is then closed.
    /// Also the longest gap within a body (408). Default 5 s.
    pub header_timeout: Duration,
    /// Keep-alive timeout: the connection is closed unless the next request's headers arrive within this time after a
    /// response. Default 20 s, longer than the 15 s of common clients, so that the client closes first.
    pub idle_timeout: Duration,
    /// Timeout after which a client that reads none of its response is disconnected. Default 20 s.
    pub write_timeout: Duration,
    /// Maximum size of a request's headers, in bytes; larger ones get 431. Default 16 KiB.
    pub header_bytes_max: usize,
    /// Maximum size of a request body, in bytes; larger ones get 413, immediately if the length is declared. Default 1
    /// MiB. An envelope to verify may be twice as large, since its payload alone may reach the limit.
    pub body_bytes_max: usize,
    /// Maximum decompressed body size on the OpenAI, Anthropic and Ollama APIs, in bytes. Default 32 MiB, as at
    /// Anthropic.
    pub prompt_bytes_max: usize,
    /// Maximum number of JSON values in a request body; more get 413. Default 2^19, which take about 50 MB once parsed.
    pub body_values_max: usize,
    /// Maximum total bytes of in-flight bodies larger than `body_bytes_max`; further ones get 503. Default 256 MiB.
    pub large_bodies_bytes_max: usize,
    /// Timeout from a request's headers to its response (504). Also the timeout for receiving a body, on every route
    /// (408). Default 30 s.
    pub request_timeout: Duration,
    /// Response timeout for requests that use a model without generating text, such as counting tokens. Default 120 s.
    pub act_timeout: Duration,
    /// Timeout from receiving a prompt to the end of its answer. On expiry the text so far is returned, or 504 if there
    /// is none. Default one day: generation may continue as long as tokens arrive and the client waits.
    pub generate_timeout: Duration,
    /// Grace period for in-flight requests at shutdown, after which they get 503. Default 300 s, for long answers.
    pub shutdown_grace: Duration,
    /// Limits on the contents of a generation request; exceeding one returns 400.
    pub prompts: request::RequestLimits,
    /// The APIs in which some backend gets requests as the client sent them. In any other API, a request that cannot be
    /// translated is rejected at once.
    pub forwarded_apis: Vec<Api>,
    /// The least [`ConfiguredServer::self_hosted_forwarding_min`] of any server.
    pub self_hosted_forwarding_min: Option<SelfHostedForwarding>,
    /// WebSocket limits.
    pub sockets: WebSocketLimits,
    /// Reverse proxies whose forwarded client address is trusted, and whose connections are exempt from the per-client
    /// limit. Default: none.
    pub proxies: TrustedProxies,
}

impl HttpLimits {
    /// Builds the limits from the node's configuration.
    pub fn from_config(config: &Config) -> Self {
        let http = &config.http;
        Self {
            connections_max: http.connections_max,
            connections_per_client_max: http.connections_per_client_max,
            requests_max: http.requests_max,
            rates: RequestRateLimits {
                open: http.rate.open_per_second,
                read: http.rate.read_per_second,
                act: http.rate.act_per_second,
                privileged: http.rate.privileged_per_second,
                burst_seconds: http.rate.burst_seconds,
                bad_tokens_per_minute: http.rate.bad_tokens_per_minute,
                is_loopback_limited: http.rate.loopback,
            },
            header_timeout: Duration::from_secs(http.header_seconds),
            idle_timeout: Duration::from_secs(http.idle_seconds),
            body_bytes_max: http.body_bytes_max,
            prompt_bytes_max: http.prompt_bytes_max.max(http.body_bytes_max),
            large_bodies_bytes_max: http.large_bodies_bytes_max,
            request_timeout: Duration::from_secs(http.request_seconds),
            generate_timeout: http.generate_timeout(),
            shutdown_grace: config
                .supervisor
                .http_shutdown_grace_period(Duration::from_secs(http.drain_seconds)),
            prompts: config.inference.request_limits(),
            forwarded_apis: ConfiguredServer::all_from_config(&config.inference)
                .iter()
                .flat_map(ConfiguredServer::forwarded_apis)
                .copied()
                .collect(),
            self_hosted_forwarding_min: ConfiguredServer::all_from_config(&config.inference)
                .iter()
                .filter_map(ConfiguredServer::self_hosted_forwarding_min)
                .min(),
            sockets: WebSocketLimits::from_config(&config.ws),
            // Validated when the configuration was loaded.
            proxies: TrustedProxies::parse(&http.trusted_proxies).unwrap_or_default(),
            ..Self::default()
        }
    }
}

/// Selects the timeout in [`HttpLimits`] that applies to a route.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteTimeoutKind {
    /// Uses [`HttpLimits::request_timeout`], for ordinary requests.
    Request,
    /// Uses [`HttpLimits::act_timeout`], for requests that use a model without generating text.
    Act,
    /// Uses [`HttpLimits::generate_timeout`], for text generation.
    Generate,
}

impl RouteTimeoutKind {
    /// Returns the timeout that `limits` configures for this class of routes.
    pub(super) fn timeout(self, limits: &HttpLimits) -> Duration {
        match self {
            Self::Request => limits.request_timeout,
            Self::Act => limits.act_timeout,
            Self::Generate => limits.generate_timeout,
        }
    }
}

/// Limits of WebSocket connections.
#[derive(Clone, Debug, PartialEq)]
pub struct WebSocketLimits {
    /// Maximum open WebSockets; further handshakes get 503. Default 256: half of the connection limit.
    pub sockets_max: usize,
    /// Maximum open sockets per client (an IPv4 address or an IPv6 /64); further handshakes get 429. Default 64.
    pub per_client_max: usize,
    /// Maximum size of a client message, in bytes; a larger one closes the socket with code 1009. Default 64 KiB, which
    /// fits an ordinary prompt.
    pub message_bytes_max: usize,
    /// Maximum topic subscriptions per socket (`TOO_MANY_SUBSCRIPTIONS`). Default 8.
    pub subscriptions_max: usize,
    /// Maximum calls in flight per socket (`TOO_MANY_CALLS`). Default 16.
    pub calls_max: usize,
    /// Maximum generations in flight per socket (`TOO_MANY_GENERATIONS`). Default 4.
    pub generations_max: usize,
    /// Capacity of the send queue, in frames. While it is full, no client frames, responses or events are processed.
    /// Default 256.
    pub queue_frames_max: usize,
    /// Timeout after which a client that reads no frame is disconnected. Default 20 s. The connection's
    /// [`HttpLimits::write_timeout`] also applies.
    pub send_timeout: Duration,
    /// Interval between pings. Default 20 s.
    pub ping_interval: Duration,
    /// Timeout after which a client that sends no frame, not even a pong, is disconnected. Default 45 s: enough for two
    /// pings and their pongs.
    pub idle_timeout: Duration,
}

impl WebSocketLimits {
    fn from_config(ws: &WsConfig) -> Self {
        Self {
            sockets_max: ws.sockets_max,
            per_client_max: ws.sockets_per_client_max,
            message_bytes_max: ws.message_bytes_max,
            subscriptions_max: ws.subscriptions_max,
            calls_max: ws.calls_max,
            generations_max: ws.generations_max,
            queue_frames_max: ws.queue_frames_max,
            send_timeout: Duration::from_secs(ws.send_seconds),
            ping_interval: Duration::from_secs(ws.ping_seconds),
            idle_timeout: Duration::from_secs(ws.idle_seconds),
        }
    }
}

impl Default for WebSocketLimits {
    fn default() -> Self {
        Self {
            sockets_max: 256,
            per_client_max: 64,
            message_bytes_max: 64 * 1024,
            subscriptions_max: 8,
            calls_max: 16,
            generations_max: 4,
            queue_frames_max: 256,
            send_timeout: Duration::from_secs(20),
            ping_interval: Duration::from_secs(20),
            idle_timeout: Duration::from_secs(45),
        }
    }
}

impl Default for HttpLimits {
    fn default() -> Self {
        Self {
            connections_max: 512,
            connections_per_client_max: 64,
            requests_max: 256,
            rates: RequestRateLimits::default(),
            header_timeout: Duration::from_secs(5),
            idle_timeout: Duration::from_secs(20),
            write_timeout: Duration::from_secs(20),
            header_bytes_max: 16 * 1024,
            body_bytes_max: 1024 * 1024,
            prompt_bytes_max: 32 << 20,
            body_values_max: 1 << 19,
            large_bodies_bytes_max: 256 << 20,
            request_timeout: Duration::from_secs(30),
            act_timeout: Duration::from_secs(120),
            generate_timeout: Duration::from_secs(86_400),
            shutdown_grace: Duration::from_secs(300),
            prompts: request::RequestLimits::default(),
            forwarded_apis: Vec::new(),
            self_hosted_forwarding_min: None,
            sockets: WebSocketLimits::default(),
            proxies: TrustedProxies::default(),
        }
    }
}
