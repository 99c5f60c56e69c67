//! Data feed of `bizra top`: polls the node periodically, and shortly after each related event.

use std::time::Duration;

use bizra_terminal::error::CliError;
use reqwest::Method;
use serde_json::Value;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::client::{NodeClient, NodeConnectionOptions, NodeResponse};

/// Resource of the node's API that the dashboard polls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PolledApiResource {
    Health,
    Actors,
    Models,
    Backends,
    Machines,
}

/// Polling rule for a resource: its path, the interval, and the event topic that triggers an early poll.
struct ResourcePollSchedule {
    resource: PolledApiResource,
    path: &'static [&'static str],
    interval: Duration,
    topic: &'static str,
}

const fn poll_schedule(
    subject: PolledApiResource,
    path: &'static [&'static str],
    seconds: u64,
    topic: &'static str,
) -> ResourcePollSchedule {
    ResourcePollSchedule { resource: subject, path, interval: Duration::from_secs(seconds), topic }
}

const POLL_RULES: [ResourcePollSchedule; 5] = [
    poll_schedule(PolledApiResource::Health, &["health"], 2, "actors"),
    poll_schedule(PolledApiResource::Actors, &["actors"], 2, "actors"),
    poll_schedule(PolledApiResource::Models, &["inference", "models"], 10, "models"),
    poll_schedule(PolledApiResource::Backends, &["inference", "backends"], 5, "inference"),
    poll_schedule(PolledApiResource::Machines, &["federation", "peers"], 10, "federation"),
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
    /// Response to a poll, with its latency.
    Polled(PolledApiResource, Value, Duration),
    /// Event received over the WebSocket.
    Event(Value),
    /// The node is unreachable or rejects this client.
    Disconnected(CliError),
}

/// Sends updates until the receiver is dropped. Reconnects when the node restarts, even at another address.
pub(super) async fn stream_node_updates(
    target: NodeConnectionOptions,
    updates: Sender<NodeUpdate>,
) {
    while !updates.is_closed() {
        let followed = match target.client() {
            Ok(client) => forward_updates_until_disconnect(&client, &updates).await,
            Err(error) => Err(error),
        };
        if let Err(error) = followed {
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
        Ok(Err(CliError::Refused { status, .. })) if status != 401 => None,
        Ok(Err(error)) => return Err(error),
        Err(_) => None,
    };
    let _ = updates.send(NodeUpdate::Connected(client.base_url())).await;
    let mut due = [Instant::now(); POLL_RULES.len()];
    while !updates.is_closed() {
        let event = async {
            match &mut socket {
                Some(socket) => socket.next().await,
                None => std::future::pending().await,
            }
        };
        let next = due.iter().min().copied().unwrap_or_else(Instant::now);
        tokio::select! {
            event = event => {
                let Some(event) = event? else { return Ok(()) };
                for (due, look) in due.iter_mut().zip(&POLL_RULES) {
                    if event["topic"] == look.topic {
                        *due = (*due).min(Instant::now() + EVENT_DEBOUNCE);
                    }
                }
                let _ = updates.send(NodeUpdate::Event(event)).await;
            }
            () = sleep_until(next) => {
                for (due, look) in due.iter_mut().zip(&POLL_RULES) {
                    if *due <= Instant::now() {
                        poll_resource(client, look, updates).await?;
                        *due = Instant::now() + look.interval;
                    }
                }
            }
        }
    }
    Ok(())
}

async fn poll_resource(
    client: &NodeClient,
    schedule: &ResourcePollSchedule,
    updates: &Sender<NodeUpdate>,
) -> Result<(), CliError> {
    let began = Instant::now();
    let NodeResponse { status, body } =
        client.send(Method::GET, schedule.path, None, POLL_TIMEOUT).await?;
    match status {
        401 | 403 => return Err(CliError::Refused { status, body }),
        // An unhealthy node responds with 503 and a normal health body.
        503 if schedule.resource == PolledApiResource::Health && body["status"].is_string() => {}
        200 => {}
        // A subsystem is down, which the health status shows. Keep the last data on screen.
        _ => return Ok(()),
    }
    let _ = updates.send(NodeUpdate::Polled(schedule.resource, body, began.elapsed())).await;
    Ok(())
}
