//! Resumable responses on replicas. The one that generates a response copies it to the database, where the others read it.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::response::{IntoResponse, Response};
use bizra_cluster::protocol::StreamPart;
use bizra_domain::rate::ClientIdentity;
use bizra_proof::bytes::to_hex;
use futures_util::future::{BoxFuture, Either, select};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::{ACCOUNT_STREAMS_MAX, Recording, StreamKey, unknown_stream};
use crate::http::app::AppState;
use crate::http::error::ApiError;
use crate::http::generation::X_BIZRA_ENVELOPE;
use crate::http::request_id::random_bytes;
use crate::messages::addr::{Addr, Deadline};
use crate::messages::cluster::ClusterMsg;

/// Interval at which a response is copied and read, and so the delay of a cancellation through another replica.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of one part, in bytes.
const PART_BYTES_MAX: usize = 1 << 20;

/// Longest time for which a shutdown waits for the last part.
const FINAL_PART_TIMEOUT: Duration = Duration::from_secs(2);

/// Time for which a response that the database lacks is kept after its end. An erasure through another replica misses it.
const UNSHARED_RETENTION: Duration = Duration::from_secs(600);

/// Status and headers of a response.
type Head = (u16, Vec<(String, String)>);

/// The copy of a response in the database.
pub(super) struct SharedRecording {
    cluster: Addr<ClusterMsg>,
    /// `None` if it could not be begun.
    id: Option<String>,
}

impl SharedRecording {
    /// Begins the copy of the response `key`. Returns `None` on a single node.
    pub(super) async fn open(app: &AppState, (owner, name): &StreamKey) -> Option<Self> {
        let (cluster, id) = (app.handles.cluster.clone()?, to_hex(&random_bytes::<16>().ok()?));
        let deadline = Deadline::after(CALL_TIMEOUT);
        let opened = cluster
            .open_stream(deadline, owner.clone(), name.clone(), id.clone(), ACCOUNT_STREAMS_MAX)
            .await;
        Some(Self { cluster, id: (opened == Ok(Ok(true))).then_some(id) })
    }

    /// Runs `record` and copies what it has recorded, until the database has all or the response is deleted there.
    pub(super) async fn publish(
        self,
        record: BoxFuture<'_, ()>,
        recording: watch::Receiver<Recording>,
        drain_guard: TaskTrackerToken,
    ) {
        let Some(id) = &self.id else {
            record.await;
            drop(drain_guard);
            return sleep(UNSHARED_RETENTION).await;
        };
        let copy = pin!(self.copy(id, recording));
        let Either::Left(((), mut copy)) = select(record, copy).await else { return };
        if timeout(FINAL_PART_TIMEOUT, &mut copy).await.is_err() {
            drop(drain_guard);
            let _ = timeout(UNSHARED_RETENTION, copy).await;
        }
    }

    async fn copy(&self, id: &str, mut recording: watch::Receiver<Recording>) {
        let mut start = 0;
        loop {
            let part = Arc::new(read_part(id, &recording, start).await);
            match self.cluster.append_stream(Deadline::after(CALL_TIMEOUT), Arc::clone(&part)).await
            {
                Ok(Ok(exists)) if !exists || part.is_ended => return,
                Ok(Ok(_)) => {
                    start += part.bytes.len();
                    let has_ended =
                        async { recording.wait_for(|it| it.ended_at.is_some()).await.is_ok() };
                    let _ = timeout(POLL_INTERVAL, has_ended).await;
                }
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// Deletes the copy of a response that is not recorded after all. If that fails, the copy expires.
pub(super) async fn discard(app: &AppState, (owner, name): StreamKey) {
    if let Some(cluster) = &app.handles.cluster {
        let _ =
            cluster.delete_streams(Deadline::after(CALL_TIMEOUT), owner, Some(name), None).await;
    }
}

async fn read_part(id: &str, recording: &watch::Receiver<Recording>, start: usize) -> StreamPart {
    let (head, mut bytes, mut is_ended) = {
        let Recording { head, body, ended_at } = &*recording.borrow();
        let end = body.len().min(start + PART_BYTES_MAX);
        (
            head.clone(),
            body.get(start..end).unwrap_or_default().to_vec(),
            ended_at.is_some() && end == body.len(),
        )
    };
    let head = match head.transpose() {
        Ok(head) => head,
        Err(error) => {
            let (head, body) = error.into_response().into_parts();
            (bytes, is_ended) =
                (to_bytes(body, PART_BYTES_MAX).await.unwrap_or_default().to_vec(), true);
            Some(head)
        }
    };
    let envelope = head
        .as_ref()
        .and_then(|it| it.headers.get(X_BIZRA_ENVELOPE)?.to_str().ok())
        .map(str::to_owned);
    let head = head.map(|head| {
        let headers = head
            .headers
            .iter()
            .filter_map(|(name, value)| Some((name.to_string(), value.to_str().ok()?.to_owned())));
        serde_json::to_string::<Head>(&(head.status.as_u16(), headers.collect()))
            .unwrap_or_default()
    });
    StreamPart { recording: id.to_owned(), head, envelope, start, bytes, is_ended }
}

/// Reads the response `key` from the byte `start`, and waits until it `is_ready` or has ended.
async fn wait_for_part(
    app: &AppState,
    client: ClientIdentity,
    (owner, name): &StreamKey,
    start: usize,
    is_ready: fn(&StreamPart) -> bool,
) -> Result<StreamPart, ApiError> {
    let cluster = app.handles.cluster.as_ref().ok_or_else(unknown_stream)?;
    let wait = async {
        loop {
            let part = cluster
                .read_stream(Deadline::after(CALL_TIMEOUT), owner.clone(), name.clone(), start)
                .await??;
            match part.ok_or_else(unknown_stream)? {
                part if part.is_ended || is_ready(&part) => return Ok(part),
                _ => sleep(POLL_INTERVAL).await,
            }
        }
    };
    app.handles.accounts.run_until_revoked(client, wait).await
}

/// Returns a response of any replica from its start, and follows it until it ends or is deleted, or the key of `client` is revoked.
pub(super) async fn replay(
    app: AppState,
    client: ClientIdentity,
    key: StreamKey,
) -> Result<Response, ApiError> {
    let StreamPart { recording, head, .. } =
        wait_for_part(&app, client, &key, 0, |it| it.head.is_some()).await?;
    let (status, headers): Head =
        head.and_then(|it| serde_json::from_str(&it).ok()).ok_or_else(unknown_stream)?;
    let chunks = futures_util::stream::unfold(
        (app, key, recording, 0),
        move |(app, key, recording, sent)| async move {
            let part =
                match wait_for_part(&app, client, &key, sent, |it| !it.bytes.is_empty()).await {
                    Ok(part) => part,
                    // Breaks the connection, so that the client does not take the response for complete.
                    Err(error) if error.status().is_server_error() => {
                        return Some((
                            Err(io::Error::other("database unavailable")),
                            (app, key, recording, sent),
                        ));
                    }
                    Err(_) => return None,
                };
            let bytes =
                Some(part.bytes).filter(|it| !it.is_empty() && part.recording == recording)?;
            let sent = sent + bytes.len();
            Some((Ok(bytes), (app, key, recording, sent)))
        },
    );
    let response = headers
        .into_iter()
        .fold(Response::builder().status(status), |it, (name, value)| it.header(name, value));
    response.body(Body::from_stream(chunks)).map_err(|error| ApiError::internal(error.to_string()))
}
