//! WebSocket transport with a bounded send queue, which a slow reader cannot grow.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::{Sink, SinkExt, Stream, StreamExt};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use prometheus_client::metrics::counter::Counter;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::{Instant, timeout};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::error::ProtocolError;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Role, WebSocketConfig};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::http::limits::WebSocketLimits;
use crate::http::ws::codec::FrameEncoding;
use crate::metrics::Metrics;

/// Soft limit on the bytes in the send queue; one frame may exceed it.
const QUEUED_BYTES_MAX: usize = 1 << 20;

/// Read buffer size, in bytes. It is small because most sockets are idle, and grows as needed for a larger frame.
const READ_BUFFER_BYTES: usize = 2 * 1024;

/// Write buffer size, in bytes. Buffered frames are written once they exceed it.
const WRITE_BUFFER_BYTES: usize = 4 * 1024;

/// Timeout for the client's side of the close handshake. It is shorter than the time that the server waits for
/// connections at shutdown.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// Reason why a WebSocket closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SocketCloseReason {
    /// The client closed the socket.
    Client,
    /// The connection was lost.
    Lost,
    /// The client violated the WebSocket protocol.
    Protocol,
    /// A text frame was not valid UTF-8, which has its own close code.
    InvalidUtf8,
    /// A message exceeded the size limit.
    TooLarge,
    /// The client stopped reading.
    SlowReader,
    /// The client stopped sending frames, including pongs.
    IdleTimeout,
    /// The client's token or API key is no longer valid.
    Revoked,
    /// The node is shutting down.
    Shutdown,
}

impl SocketCloseReason {
    /// Returns the metric label; see [`crate::metrics::CloseReasonLabel`].
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Client => "client",
            Self::Lost => "lost",
            Self::Protocol | Self::InvalidUtf8 => "protocol",
            Self::TooLarge => "too_large",
            Self::SlowReader => "slow_reader",
            Self::IdleTimeout => "silent",
            Self::Revoked => "revoked",
            Self::Shutdown => "shutdown",
        }
    }

    /// Whether the client's input can no longer be parsed as frames.
    fn is_protocol_error(self) -> bool {
        matches!(self, Self::Protocol | Self::InvalidUtf8 | Self::TooLarge)
    }

    /// Returns the close frame to send (RFC 6455, section 7.4.1), or `None` if the client is gone.
    fn to_close_frame(self) -> Option<CloseFrame> {
        let (code, reason) = match self {
            Self::Client | Self::Lost => return None,
            Self::Protocol => (CloseCode::Protocol, "WebSocket protocol error"),
            Self::InvalidUtf8 => (CloseCode::Invalid, "text frame is not valid UTF-8"),
            Self::TooLarge => (CloseCode::Size, "the message is too large"),
            Self::SlowReader => (CloseCode::Policy, "the client read frames too slowly"),
            Self::IdleTimeout => (CloseCode::Policy, "pings were not answered in time"),
            Self::Revoked => (CloseCode::Policy, "the token or key is no longer valid"),
            Self::Shutdown => (CloseCode::Away, "the node is shutting down"),
        };
        Some(CloseFrame { code, reason: reason.into() })
    }
}

impl From<Error> for SocketCloseReason {
    fn from(error: Error) -> Self {
        match error {
            Error::ConnectionClosed | Error::AlreadyClosed => Self::Client,
            Error::Capacity(_) => Self::TooLarge,
            Error::Utf8(_) => Self::InvalidUtf8,
            Error::Protocol(ProtocolError::ResetWithoutClosingHandshake) => Self::Lost,
            Error::Protocol(_) => Self::Protocol,
            // The connection's write timeout expired.
            Error::Io(error) if error.kind() == io::ErrorKind::TimedOut => Self::SlowReader,
            _ => Self::Lost,
        }
    }
}

/// An open WebSocket with its codec and send queue.
pub(super) struct SocketTransport {
    socket: WebSocketStream<TokioIo<Upgraded>>,
    codec: FrameEncoding,
    queue: VecDeque<Message>,
    queued_bytes: usize,
    frames_max: usize,
    /// Time since which pending writes have been blocked.
    write_blocked_since: Option<Instant>,
    frames_in: Counter,
    frames_out: Counter,
}

impl std::fmt::Debug for SocketTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SocketTransport").field("queued", &self.queue.len()).finish_non_exhaustive()
    }
}

impl SocketTransport {
    pub(super) async fn open(
        upgraded: Upgraded,
        codec: FrameEncoding,
        limits: &WebSocketLimits,
        metrics: &Metrics,
    ) -> Self {
        let config = WebSocketConfig::default()
            .read_buffer_size(READ_BUFFER_BYTES)
            .write_buffer_size(WRITE_BUFFER_BYTES)
            .max_message_size(Some(limits.message_bytes_max))
            .max_frame_size(Some(limits.message_bytes_max));
        let stream = TokioIo::new(upgraded);
        Self {
            socket: WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await,
            codec,
            queue: VecDeque::new(),
            queued_bytes: 0,
            frames_max: limits.queue_frames_max,
            write_blocked_since: None,
            frames_in: metrics.websocket_message_counter("in"),
            frames_out: metrics.websocket_message_counter("out"),
        }
    }

    /// Returns true if the send queue is below its size limit. Otherwise, the caller should delay non-urgent frames.
    pub(super) fn has_send_queue_capacity(&self) -> bool {
        self.queue.len() < self.frames_max && self.queued_bytes < QUEUED_BYTES_MAX
    }

    /// Returns the time since which pending writes have been blocked, if they are.
    pub(super) fn write_blocked_since(&self) -> Option<Instant> {
        self.write_blocked_since
    }

    /// Enqueues a frame.
    pub(super) fn send_frame(&mut self, frame: &Value) {
        self.frames_out.inc();
        self.enqueue_message(self.codec.encode(frame));
    }

    /// Enqueues a ping.
    pub(super) fn ping(&mut self) {
        self.enqueue_message(Message::Ping(bytes::Bytes::new()));
    }

    fn enqueue_message(&mut self, message: Message) {
        self.queued_bytes += message.len();
        self.queue.push_back(message);
    }

    /// Reads the next data or control frame, while flushing the send queue. Nothing is read while the queue is full.
    /// `None` means that the queue has capacity again, or that writes became blocked or unblocked. Cancel-safe.
    pub(super) async fn flush_and_receive(&mut self) -> Result<Option<Message>, SocketCloseReason> {
        let before = (self.has_send_queue_capacity(), self.write_blocked_since);
        poll_fn(|cx| {
            if let Poll::Ready(Err(error)) = self.poll_send(cx) {
                return Poll::Ready(Err(error));
            }
            if before != (self.has_send_queue_capacity(), self.write_blocked_since) {
                return Poll::Ready(Ok(None));
            }
            if !self.has_send_queue_capacity() {
                return Poll::Pending;
            }
            let message = match ready!(Pin::new(&mut self.socket).poll_next(cx)) {
                Some(message) => message?,
                None => return Poll::Ready(Err(SocketCloseReason::Client)),
            };
            if matches!(message, Message::Text(_) | Message::Binary(_)) {
                self.frames_in.inc();
            }
            Poll::Ready(Ok(Some(message)))
        })
        .await
    }

    /// Returns the socket's codec.
    pub(super) fn codec(&self) -> FrameEncoding {
        self.codec
    }

    /// Writes queued frames. Ready once the queue is empty and flushed.
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), SocketCloseReason>> {
        loop {
            let polled = if self.queue.is_empty() {
                Pin::new(&mut self.socket).poll_flush(cx)
            } else {
                Pin::new(&mut self.socket).poll_ready(cx)
            };
            if polled.is_pending() {
                self.write_blocked_since.get_or_insert_with(Instant::now);
                return Poll::Pending;
            }
            self.write_blocked_since = None;
            ready!(polled)?;
            let Some(message) = self.queue.pop_front() else { return Poll::Ready(Ok(())) };
            self.queued_bytes -= message.len();
            Pin::new(&mut self.socket).start_send(message)?;
        }
    }

    /// Flushes the queue, sends a close frame, and briefly waits for the client's close frame. Errors are ignored, since the
    /// client may already be gone.
    pub(super) async fn close(mut self, reason: SocketCloseReason, send_timeout: Duration) {
        if matches!(reason, SocketCloseReason::Client) {
            let close_handshake = async { while let Some(Ok(_)) = self.socket.next().await {} };
            let _ = timeout(CLOSE_TIMEOUT, close_handshake).await;
        }
        let Some(frame) = reason.to_close_frame() else { return };
        if reason == SocketCloseReason::SlowReader {
            self.queue.clear();
        }
        let send_close_frame = async {
            poll_fn(|cx| self.poll_send(cx)).await.ok()?;
            self.socket.send(Message::Close(Some(frame))).await.ok()
        };
        if timeout(send_timeout.max(CLOSE_TIMEOUT), send_close_frame).await.ok().flatten().is_none()
        {
            return;
        }
        let close_handshake = async {
            while let Some(Ok(_)) = self.socket.next().await {}
            if !reason.is_protocol_error() {
                return;
            }
            // Frames can no longer be parsed. Drain the remaining input, because closing with unread bytes resets the
            // connection and the client could lose the close reason.
            let mut stream = self.socket.into_inner();
            let _ = stream.shutdown().await;
            let mut discard_buffer = [0; 1024];
            while stream.read(&mut discard_buffer).await.is_ok_and(|count| count > 0) {}
        };
        let _ = timeout(CLOSE_TIMEOUT, close_handshake).await;
    }
}
