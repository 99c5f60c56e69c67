//! Event loop of one WebSocket connection, from the welcome frame to the close.

use std::time::Duration;

use bizra_api::ws::{EventFrame, ServerMessage};
use bizra_domain::rate::ClientIdentity;
use bizra_os::clock;
use futures_util::future::select_all;
use serde_json::Value;
use tokio::time::Instant;
use tokio_tungstenite::tungstenite::Message;

use crate::http::app::AppState;
use crate::http::auth::Audience;
use crate::http::error::ApiError;
use crate::http::server::UpgradedConnectionGuard;
use crate::http::ws::frame::{ClientFrame, FrameCommand, FrameId, error_frame, message_frame};
use crate::http::ws::in_flight::{InFlightCalls, InFlightRequestKind};
use crate::http::ws::method::InternalHttpRequest;
use crate::http::ws::transport::{SocketCloseReason, SocketTransport};
use crate::messages::addr::Deadline;
use crate::messages::event::{EventOrLag, Subscription, Topic};

/// Timeout for looking up the node id to send in a WebSocket's first (`welcome`) frame. On timeout, `null` is sent.
const NODE_ID_TIMEOUT: Duration = Duration::from_secs(1);

/// A subscription and its topic.
type TopicSubscription = (Topic, Subscription);

/// State of one open WebSocket: transport, in-flight calls and subscriptions.
#[derive(Debug)]
pub(super) struct SocketSession {
    app: AppState,
    transport: SocketTransport,
    in_flight: InFlightCalls,
    subscriptions: Vec<TopicSubscription>,
    connection: UpgradedConnectionGuard,
    /// Identity of the client, as authenticated during the WebSocket handshake. The socket closes when its credentials are
    /// revoked.
    caller: ClientIdentity,
    /// Whether the node is shutting down: in-flight calls may finish, and new ones are rejected.
    is_draining: bool,
    /// Time of the last frame received from the client.
    last_received: Instant,
    /// Time of the last ping sent.
    last_ping: Instant,
}

impl SocketSession {
    pub(super) fn new(
        app: AppState,
        transport: SocketTransport,
        in_flight: InFlightCalls,
        connection: UpgradedConnectionGuard,
        caller: ClientIdentity,
    ) -> Self {
        let (last_received, last_ping) = (Instant::now(), Instant::now());
        let (subscriptions, is_draining) = (Vec::new(), false);
        Self {
            app,
            transport,
            in_flight,
            subscriptions,
            connection,
            caller,
            is_draining,
            last_received,
            last_ping,
        }
    }

    /// Serves the WebSocket until it closes, and returns the reason for closing.
    pub(super) async fn serve_and_close(mut self) -> SocketCloseReason {
        self.send_welcome().await;
        let close_reason = self.run_event_loop().await;
        let Self { app, transport, in_flight, mut connection, .. } = self;
        // Abort in-flight calls, since nothing will read their results.
        drop(in_flight);
        let send_timeout = match close_reason {
            SocketCloseReason::Shutdown => app.limits.get().sockets.send_timeout,
            _ => Duration::ZERO,
        };
        tokio::select! {
            () = transport.close(close_reason, send_timeout) => {}
            // During shutdown, the second signal cuts the close handshake short.
            _ = connection.shutdown_stage.changed(), if close_reason == SocketCloseReason::Shutdown => {}
        }
        close_reason
    }

    async fn send_welcome(&mut self) {
        let deadline = Deadline::after(NODE_ID_TIMEOUT);
        let identity = self.app.handles.identity.active(deadline).await.ok();
        let topics: Vec<_> = self
            .app
            .handles
            .events
            .topics_with_publisher()
            .map(|it| it.as_str().to_owned())
            .collect();
        let welcome = ServerMessage::Welcome {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            node_id: identity.map(|identity| identity.node_id.to_hex()),
            topics,
        };
        self.transport.send_frame(&message_frame(None, &welcome));
    }

    async fn run_event_loop(&mut self) -> SocketCloseReason {
        let mut revocations = self.app.handles.accounts.subscribe_to_revocations();
        revocations.mark_changed();
        loop {
            if self.is_draining && self.in_flight.is_empty() {
                return SocketCloseReason::Shutdown;
            }
            let can_send = self.transport.has_send_queue_capacity();
            let shutdown_state = self.app.readiness.clone();
            let next_tick = self.next_tick_at();
            tokio::select! {
                stage_change = self.connection.shutdown_stage.changed() => {
                    if self.is_draining || stage_change.is_err() {
                        return SocketCloseReason::Shutdown;
                    }
                    self.is_draining = true;
                }
                Ok(()) = revocations.changed() => {
                    if self.is_credential_revoked() {
                        return SocketCloseReason::Revoked;
                    }
                }
                () = shutdown_state.wait_for_abort(), if self.is_draining => {
                    for frame in self.in_flight.abort_all(&ApiError::shutting_down()) {
                        self.transport.send_frame(&frame);
                    }
                }
                message = self.transport.flush_and_receive() => match message {
                    Ok(Some(Message::Close(_))) => return SocketCloseReason::Client,
                    Ok(Some(message)) => self.handle_message(&message),
                    // The send queue's state changed; re-evaluate the other branches.
                    Ok(None) => {}
                    Err(close_reason) => return close_reason,
                },
                frame = self.in_flight.next_response_frame(), if can_send => self.transport.send_frame(&frame),
                event = next_event(&mut self.subscriptions), if can_send => self.send_event(event),
                () = tokio::time::sleep_until(next_tick) => {
                    if let Some(close_reason) = self.check_timers_and_credentials() {
                        return close_reason;
                    }
                }
            }
        }
    }

    fn is_credential_revoked(&self) -> bool {
        self.in_flight.client().reauthenticate(&self.app) != Some(self.caller)
    }

    /// Returns the time at which the next ping or timeout check is due.
    fn next_tick_at(&self) -> Instant {
        let limits = &self.app.limits.get().sockets;
        let ping_at = self.last_ping + limits.ping_interval;
        let idle_deadline = self.last_received + limits.idle_timeout;
        let send_deadline = self
            .transport
            .write_blocked_since()
            .map_or(idle_deadline, |since| since + limits.send_timeout);
        ping_at.min(idle_deadline).min(send_deadline)
    }

    /// Checks timeouts and credentials, and sends a ping if one is due. Returns the close reason if the socket must
    /// close.
    fn check_timers_and_credentials(&mut self) -> Option<SocketCloseReason> {
        let limits = &self.app.limits.get().sockets;
        let now = Instant::now();
        if self
            .transport
            .write_blocked_since()
            .is_some_and(|since| now >= since + limits.send_timeout)
        {
            return Some(SocketCloseReason::SlowReader);
        }
        if now >= self.last_received + limits.idle_timeout {
            return Some(SocketCloseReason::IdleTimeout);
        }
        // API key expiry sends no revocation event, so it has to be polled.
        if self.is_credential_revoked() {
            return Some(SocketCloseReason::Revoked);
        }
        if now >= self.last_ping + limits.ping_interval {
            self.last_ping = now;
            self.transport.ping();
        }
        None
    }

    fn handle_message(&mut self, message: &Message) {
        self.last_received = Instant::now();
        // The WebSocket library responds to pings itself.
        if !matches!(message, Message::Text(_) | Message::Binary(_)) {
            return;
        }
        let frame = self.transport.codec().decode_frame(message).map_err(|error| (None, error));
        let response = match frame.and_then(ClientFrame::from_json_value) {
            Ok(ClientFrame { id, command }) => {
                let result = self.handle_command(id.clone(), command);
                result.unwrap_or_else(|error| Some(error_frame(id.as_ref(), &error)))
            }
            Err((id, error)) => Some(error_frame(id.as_ref(), &error)),
        };
        if let Some(frame) = response {
            self.transport.send_frame(&frame);
        }
    }

    /// Executes a client command. Returns the response frame if it is available immediately.
    fn handle_command(
        &mut self,
        id: Option<FrameId>,
        command: FrameCommand,
    ) -> Result<Option<Value>, ApiError> {
        let response_id = id.as_ref();
        let message = match command {
            FrameCommand::Ping => ServerMessage::Pong { timestamp: clock::now_unsigned_ms() },
            FrameCommand::Status => self.status(),
            FrameCommand::Subscribe(topic) => {
                self.subscribe(&topic)?;
                ServerMessage::Subscribed { topic }
            }
            FrameCommand::Unsubscribe(topic) => {
                let topic = parse_topic(&topic)?;
                self.subscriptions.retain(|(subscribed, _)| *subscribed != topic);
                ServerMessage::Unsubscribed { topic: topic.as_str().to_owned() }
            }
            FrameCommand::Call { method, params } => {
                self.check_can_start_call(InFlightRequestKind::Call, response_id)?;
                let operation = InternalHttpRequest::from_method_name(&method, params)?;
                self.in_flight.spawn_call(id, operation);
                return Ok(None);
            }
            FrameCommand::Generate(request) => {
                self.check_can_start_call(InFlightRequestKind::Generate, response_id)?;
                self.in_flight.spawn_generation(id, request);
                return Ok(None);
            }
            FrameCommand::Cancel(target) => {
                if !self.in_flight.cancel(&target) {
                    let error = "no call or generation with this id is in flight";
                    return Err(ApiError::bad_request("UNKNOWN_ID", error).with_details("$.id"));
                }
                ServerMessage::Cancelled
            }
        };
        Ok(Some(message_frame(response_id, &message)))
    }

    fn status(&self) -> ServerMessage {
        let uptime = self.app.started_at.elapsed();
        ServerMessage::Status {
            uptime_secs: uptime.as_secs(),
            uptime_seconds: uptime.as_secs_f64(),
            requests: self.app.metrics.requests_served(),
        }
    }

    fn subscribe(&mut self, name: &str) -> Result<(), ApiError> {
        let topic = parse_topic(name)?;
        if self.subscriptions.iter().any(|(subscribed, _)| *subscribed == topic) {
            return Ok(());
        }
        let max = self.app.limits.get().sockets.subscriptions_max;
        if self.subscriptions.len() >= max {
            let error = format!("too many subscriptions on this socket (limit {max})");
            return Err(ApiError::bad_request("TOO_MANY_SUBSCRIPTIONS", error));
        }
        // Other events describe the requests and texts of the owner and other callers.
        let guests =
            matches!(topic, Topic::Actors | Topic::Models | Topic::Federation | Topic::Findings);
        Audience { guests, ..Audience::default() }.authorize(self.caller)?;
        let Some(events) = self.app.handles.events.try_subscribe(topic) else {
            let error =
                "cannot subscribe: no subsystem of this node publishes events on this topic";
            return Err(ApiError::bad_request("TOPIC_UNAVAILABLE", error).with_details("$.topic"));
        };
        self.subscriptions.push((topic, events));
        Ok(())
    }

    /// Checks that a new call or generation may start with this id.
    fn check_can_start_call(
        &self,
        kind: InFlightRequestKind,
        id: Option<&FrameId>,
    ) -> Result<(), ApiError> {
        if self.is_draining {
            return Err(ApiError::shutting_down());
        }
        if id.is_some_and(|id| self.in_flight.contains_id(id)) {
            let error = "a call or generation with this id is already in flight";
            return Err(ApiError::bad_request("DUPLICATE_ID", error).with_details("$.id"));
        }
        let limits = &self.app.limits.get().sockets;
        let (max, code, noun) = match kind {
            InFlightRequestKind::Call => (limits.calls_max, "TOO_MANY_CALLS", "calls"),
            InFlightRequestKind::Generate => {
                (limits.generations_max, "TOO_MANY_GENERATIONS", "generations")
            }
        };
        if self.in_flight.count(kind) >= max {
            let error = format!("too many {noun} in flight on this socket (limit {max})");
            return Err(ApiError::too_many_requests(code, error, ApiError::SHORT_RETRY_DELAY));
        }
        Ok(())
    }

    fn send_event(&mut self, (topic, event_or_lag): (Topic, EventOrLag)) {
        let topic = topic.as_str().to_owned();
        let message = match event_or_lag {
            EventOrLag::Event(published) => {
                let data = serde_json::to_value(&published.event).unwrap_or_default();
                ServerMessage::Event(EventFrame {
                    topic,
                    seq: published.seq,
                    at: published.at_ms,
                    data,
                })
            }
            EventOrLag::Missed(missed) => ServerMessage::Lagged { topic, missed },
        };
        self.transport.send_frame(&message_frame(None, &message));
    }
}

/// Waits for the next event on any subscribed topic, or for the count of events that were missed.
async fn next_event(subscriptions: &mut [TopicSubscription]) -> (Topic, EventOrLag) {
    if subscriptions.is_empty() {
        return std::future::pending().await;
    }
    let pending_events = subscriptions.iter_mut().map(|(_, events)| Box::pin(events.next()));
    let (received, index, _) = select_all(pending_events).await;
    let topic = subscriptions[index].0;
    // Rotate the topics, so that a busy one cannot starve the others.
    subscriptions[index..].rotate_left(1);
    match received {
        Some(event) => (topic, event),
        // The node's channels outlive all sockets.
        None => std::future::pending().await,
    }
}

fn parse_topic(name: &str) -> Result<Topic, ApiError> {
    Topic::from_name(name).ok_or_else(|| {
        let topic_names: Vec<_> = Topic::ALL.iter().map(|(_, name)| *name).collect();
        let error = format!("unknown topic; expected one of: {}", topic_names.join(", "));
        ApiError::bad_request("UNKNOWN_TOPIC", error).with_details("$.topic")
    })
}
