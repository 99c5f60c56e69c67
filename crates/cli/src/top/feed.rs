//! Data feed of `bizra top`: polls the node periodically, and shortly after each related event.

use std::time::Duration;

use bizra_api::actors::ActorTree;
use bizra_api::backends::BackendStatusList;
use bizra_api::federation::PeerListResponse;
use bizra_api::health::Health;
use bizra_api::inference::DiscoveredModelList;
use bizra_api::requests::RequestPage;
use bizra_api::ws::EventFrame;
use bizra_terminal::error::CliError;
use reqwest::Method;
use serde_json::Value;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::client::{NodeClient, NodeConnectionOptions, NodeResponse};

/// Parsed response of one of the node's API endpoints that the dashboard polls.
#[derive(Debug)]
pub(super) enum PolledResponse {
    Health(Health),
    Actors(ActorTree),
    Models(DiscoveredModelList),
    Backends(BackendStatusList),
    Peers(PeerListResponse),
    Requests(RequestPage),
}

/// Polling rule for a resource: its path, the interval in seconds, the event topic that triggers an early poll, and the
/// parser of its response.
type PollRule = (
    &'static [&'static str],
    u64,
    &'static str,
    fn(&NodeClient, &Value) -> Result<PolledResponse, CliError>,
);

#[rustfmt::skip]
const POLL_RULES: [PollRule; 6] = [
    (&["health"], 2, "actors", |client, it| client.parse(it).map(PolledResponse::Health)),
    (&["actors"], 2, "actors", |client, it| client.parse(it).map(PolledResponse::Actors)),
    (&["inference", "models"], 2, "models", |client, it| client.parse(it).map(PolledResponse::Models)),
    (&["inference", "backends"], 5, "inference", |client, it| client.parse(it).map(PolledResponse::Backends)),
    (&["federation", "peers"], 10, "federation", |client, it| client.parse(it).map(PolledResponse::Peers)),
    (&["requests"], 1, "inference", |client, it| client.parse(it).map(PolledResponse::Requests)),
];

/// Event topics shown in the log view.
const TOPICS: [&str; 7] =
    ["actors", "inference", "envelopes", "federation", "consensus", "patterns", "models"];

/// Delay between an event and the poll that it triggers, which coalesces bursts of events.
const EVENT_DEBOUNCE: Duration = Duration::from_millis(250);

/// Timeout of a poll. Short, so that a hung node is noticed quickly.
const POLL_TIMEOUT: Duration = Duration::from_secs(5);

/// Delay before reconnecting to the node.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(500);

/// Update about the node, sent from the background polling task to the dashboard.
#[derive(Debug)]
pub(super) enum NodeUpdate {
    /// Connected to the node at this URL.
    Connected(String),
    /// Response to a poll, or the reason why it cannot be read, with its latency.
    Polled(Result<PolledResponse, CliError>, Duration),
    /// Event received over the WebSocket.
    Event(EventFrame),
    /// The node is unreachable or rejects this client.
    Disconnected(CliError),
}

/// Sends updates until the receiver is dropped. Reconnects when the node restarts, even at another address.
pub(super) async fn stream_node_updates(
    target: NodeConnectionOptions,
    updates: Sender<NodeUpdate>,
) {
    while !updates.is_closed() {
        let result = match target.client() {
            Ok(client) => forward_updates_until_disconnect(&client, &updates).await,
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            let _ = updates.send(NodeUpdate::Disconnected(error)).await;
        }
        sleep(RECONNECT_BACKOFF).await;
    }
}

/// Polls the node and forwards its events until a request fails or the WebSocket closes.
async fn forward_updates_until_disconnect(
    client: &NodeClient,
    updates: &Sender<NodeUpdate>,
) -> Result<(), CliError> {
    let mut socket = match timeout(POLL_TIMEOUT, client.subscribe(&TOPICS)).await {
        Ok(Ok(socket)) => Some(socket),
        // The node may be at its WebSocket limit, or a proxy may not support upgrades. Polling alone is enough.
        Ok(Err(CliError::ErrorResponse { status, .. })) if status != 401 => None,
        Ok(Err(error)) => return Err(error),
        Err(_) => None,
    };
    let _ = updates.send(NodeUpdate::Connected(client.base_url())).await;
    let mut due_times = [Instant::now(); POLL_RULES.len()];
    while !updates.is_closed() {
        let event = async {
            match &mut socket {
                Some(socket) => socket.next().await,
                None => std::future::pending().await,
            }
        };
        let next_due = due_times.iter().min().copied().unwrap_or_else(Instant::now);
        tokio::select! {
            event = event => {
                let Some(event) = event? else { return Ok(()) };
                for (due, (_, _, topic, _)) in due_times.iter_mut().zip(POLL_RULES) {
                    if event.topic == topic {
                        *due = (*due).min(Instant::now() + EVENT_DEBOUNCE);
                    }
                }
                let _ = updates.send(NodeUpdate::Event(event)).await;
            }
            () = sleep_until(next_due) => {
                for (due, rule @ (_, interval_s, ..)) in due_times.iter_mut().zip(POLL_RULES) {
                    if *due <= Instant::now() {
                        poll_resource(client, rule, updates).await?;
                        *due = Instant::now() + Duration::from_secs(interval_s);
                    }
                }
            }
        }
    }
    Ok(())
}

async fn poll_resource(
    client: &NodeClient,
    (path, _, _, parse): PollRule,
    updates: &Sender<NodeUpdate>,
) -> Result<(), CliError> {
    let started_at = Instant::now();
    let NodeResponse { status, body } = client.send(Method::GET, path, None, POLL_TIMEOUT).await?;
    let response = match (status, parse(client, &body)) {
        // A guest has no requests to see, but can use the other views.
        (401 | 403, _) if path == ["requests"] => return Ok(()),
        (401 | 403, _) => return Err(CliError::ErrorResponse { status, body }),
        // An unhealthy node responds with 503 and a normal health body.
        (200, response) | (503, response @ Ok(PolledResponse::Health(_))) => response,
        // A subsystem is down, which the health status shows. Keep the last data on screen.
        _ => return Ok(()),
    };
    let _ = updates.send(NodeUpdate::Polled(response, started_at.elapsed())).await;
    Ok(())
}
