//! What `bizra top` knows of its node: it looks from time to time, and soon after each event.

use std::time::Duration;

use bizra_terminal::error::CliError;
use reqwest::Method;
use serde_json::Value;
use tokio::sync::mpsc::Sender;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::client::{NodeClient, NodeResponse, NodeTarget};

/// What is looked at.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Subject {
    Health,
    Actors,
    Models,
    Backends,
    Machines,
}

/// A thing to look at: where it is, how often, and after which events.
struct Look {
    subject: Subject,
    path: &'static [&'static str],
    every: Duration,
    topic: &'static str,
}

const fn look(
    subject: Subject,
    path: &'static [&'static str],
    seconds: u64,
    topic: &'static str,
) -> Look {
    Look { subject, path, every: Duration::from_secs(seconds), topic }
}

const LOOKS: [Look; 5] = [
    look(Subject::Health, &["health"], 2, "actors"),
    look(Subject::Actors, &["actors"], 2, "actors"),
    look(Subject::Models, &["inference", "models"], 10, "models"),
    look(Subject::Backends, &["inference", "backends"], 5, "inference"),
    look(Subject::Machines, &["federation", "peers"], 10, "federation"),
];

/// What the log shows.
const TOPICS: [&str; 7] =
    ["actors", "inference", "envelopes", "federation", "consensus", "patterns", "models"];

/// Time between an event and the look at what it changed. Many may come at once, and nobody reads quicker.
const EVENT_PAUSE: Duration = Duration::from_millis(250);

/// Time for an answer: who watches a node wants to know soon that it hangs.
const LOOK_WAIT: Duration = Duration::from_secs(5);

/// Pause before a node that is gone is looked for again.
const RETRY_PAUSE: Duration = Duration::from_millis(500);

/// What became known.
#[derive(Debug)]
pub(super) enum News {
    /// A node was found; this is its address.
    Found(String),
    /// It answered after so long.
    Seen(Subject, Value, Duration),
    /// Something happened in it.
    Event(Value),
    /// It does not answer, or not to this caller.
    Gone(CliError),
}

/// Follows the node until nobody listens, also when it goes and comes back elsewhere.
pub(super) async fn follow(target: NodeTarget, news: Sender<News>) {
    while !news.is_closed() {
        let followed = match target.client() {
            Ok(client) => watch(&client, &news).await,
            Err(error) => Err(error),
        };
        if let Err(error) = followed {
            let _ = news.send(News::Gone(error)).await;
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// Looks at one node until it or its socket ends.
async fn watch(client: &NodeClient, news: &Sender<News>) -> Result<(), CliError> {
    let mut socket = match timeout(LOOK_WAIT, client.subscribe(&TOPICS)).await {
        Ok(Ok(socket)) => Some(socket),
        // There may be too many sockets, or a proxy that knows none: looking is enough.
        Ok(Err(CliError::Refused { status, .. })) if status != 401 => None,
        Ok(Err(error)) => return Err(error),
        Err(_) => None,
    };
    let _ = news.send(News::Found(client.shown())).await;
    let mut due = [Instant::now(); LOOKS.len()];
    while !news.is_closed() {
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
                for (due, look) in due.iter_mut().zip(&LOOKS) {
                    if event["topic"] == look.topic {
                        *due = (*due).min(Instant::now() + EVENT_PAUSE);
                    }
                }
                let _ = news.send(News::Event(event)).await;
            }
            () = sleep_until(next) => {
                for (due, look) in due.iter_mut().zip(&LOOKS) {
                    if *due <= Instant::now() {
                        see(client, look, news).await?;
                        *due = Instant::now() + look.every;
                    }
                }
            }
        }
    }
    Ok(())
}

async fn see(client: &NodeClient, look: &Look, news: &Sender<News>) -> Result<(), CliError> {
    let began = Instant::now();
    let NodeResponse { status, body } =
        client.send(Method::GET, look.path, None, LOOK_WAIT).await?;
    match status {
        401 | 403 => return Err(CliError::Refused { status, body }),
        // A node that cannot serve says why with the keys of one that can.
        503 if look.subject == Subject::Health && body["status"].is_string() => {}
        200 => {}
        // One part of the node does not answer, which its health tells. The last picture stays.
        _ => return Ok(()),
    }
    let _ = news.send(News::Seen(look.subject, body, began.elapsed())).await;
    Ok(())
}
