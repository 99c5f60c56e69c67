//! WebSocket settings: the `[ws]` section of the configuration.

use serde::{Deserialize, Serialize};

/// WebSocket limits and timeouts (`[ws]`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct WsConfig {
    /// Maximum open WebSocket connections. Each also counts toward `http.connections_max`.
    pub sockets_max: usize,
    /// Maximum open WebSocket connections per client address.
    pub sockets_per_client_max: usize,
    /// Maximum size of a client message, in bytes, across all its frames.
    pub message_bytes_max: usize,
    /// Maximum topic subscriptions per socket.
    pub subscriptions_max: usize,
    /// Maximum in-flight API calls per socket.
    pub calls_max: usize,
    /// Maximum in-flight text generation requests per socket.
    pub generations_max: usize,
    /// Maximum frames in a socket's send queue.
    pub queue_frames_max: usize,
    /// Timeout for sending a frame to the client, in seconds.
    pub send_seconds: u64,
    /// Ping interval, in seconds.
    pub ping_seconds: u64,
    /// Idle timeout, in seconds: the maximum time without any frame from the client, including pongs.
    pub idle_seconds: u64,
}

impl Default for WsConfig {
    fn default() -> Self {
        Self {
            sockets_max: 256,
            sockets_per_client_max: 64,
            message_bytes_max: 64 << 10,
            subscriptions_max: 8,
            calls_max: 16,
            generations_max: 4,
            queue_frames_max: 256,
            send_seconds: 20,
            ping_seconds: 20,
            idle_seconds: 45,
        }
    }
}
