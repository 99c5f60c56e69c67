//! Metrics of WebSockets.

use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::metrics::{GaugeGuard, Metrics};

/// Label: direction of a WebSocket frame.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DirectionLabel {
    /// `in` from a client, `out` to one.
    pub direction: &'static str,
}

/// Label: reason for closing a WebSocket.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct CloseReasonLabel {
    /// Close reason: `client`, `lost`, `protocol`, `too_large`, `slow_reader`, `silent`, `revoked` or `shutdown`.
    pub reason: &'static str,
}

#[derive(Debug)]
pub(super) struct SocketMetrics {
    clients: Gauge,
    frames: Family<DirectionLabel, Counter>,
    closed: Family<CloseReasonLabel, Counter>,
}

impl SocketMetrics {
    pub(super) fn register(registry: &mut Registry) -> Self {
        let clients = Gauge::default();
        registry.register("clients", "Open WebSockets", clients.clone());
        let frames = Family::default();
        registry.register(
            "frames",
            "WebSocket messages by direction, excluding pings",
            frames.clone(),
        );
        let closed = Family::default();
        registry.register("closed", "WebSockets closed, by reason", closed.clone());
        Self { clients, frames, closed }
    }
}

impl Metrics {
    /// Counts a WebSocket as open until the guard is dropped.
    pub fn track_open_websocket(&self) -> GaugeGuard {
        GaugeGuard::new(&self.0.sockets.clients)
    }

    /// Returns the counter of WebSocket messages for the direction `in` or `out`.
    pub fn websocket_message_counter(&self, direction: &'static str) -> Counter {
        self.0.sockets.frames.get_or_create_owned(&DirectionLabel { direction })
    }

    /// Counts a closed WebSocket; for the reasons see [`CloseReasonLabel`].
    pub fn record_socket_closed(&self, reason: &'static str) {
        self.0.sockets.closed.get_or_create(&CloseReasonLabel { reason }).inc();
    }
}
