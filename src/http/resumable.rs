//! Responses that go on without their client, who can read them again from the start.
//!
//! A disconnect normally cancels a generation. A phone disconnects whenever it is locked, so the web UI names its request with
//! `x-bizra-stream-id`. A task then reads the response into memory, and every client reads that copy.

mod shared;

use std::collections::HashMap;
use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::rejection::PathRejection;
use axum::extract::{FromRequestParts, Path, State};
use axum::response::Response;
use bizra_api::conversations::DeleteStreamResponse;
use bizra_domain::ledger::{ApiKeyDenial, account_from_client_storage_id};
use bizra_domain::rate::ClientIdentity;
use bizra_proof::envelope::log::EnvelopesToErase;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use hyper::StatusCode;
use hyper::http::{request, response};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument;
use utoipa_axum::routes;

use self::shared::SharedRecording;
use crate::http::app::{AppState, IdentifiedClient, RequestDeadline};
use crate::http::error::ApiError;
use crate::http::generation::X_BIZRA_ENVELOPE;
use crate::http::router::{
    AccessClass, CALLER, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group,
};
use crate::http::server::ServerShutdownState;

/// Time for which a response is kept after its end: a night with a locked phone.
const RETENTION: Duration = Duration::from_secs(24 * 3600);

/// Maximum size of one response, in bytes: the events of about 130,000 tokens. A longer one is cancelled.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

/// Maximum total size of the responses that have ended, in bytes. The oldest are dropped first.
const ENDED_BYTES_MAX: usize = 64 << 20;

/// Maximum number of responses of all accounts, and of one. Beyond that, one that has ended makes room. If none has, a request
/// is served, but cannot be resumed.
const STREAMS_MAX: usize = 256;
const ACCOUNT_STREAMS_MAX: usize = 16;

/// Maximum number of responses that are still being recorded.
const RUNNING_STREAMS_MAX: usize = 32;

/// Maximum bytes that are copied for a reader at once.
const READ_BYTES_MAX: usize = 32 << 10;

pub(super) fn routes() -> Vec<RouteGroup> {
    let routes = [routes!(resume_stream, delete_stream)];
    vec![
        route_group(AccessClass::Act, RateLimitClass::Act, RouteTimeoutKind::Generate, routes)
            .allow_api_keys()
            .allow_guests(),
    ]
}

/// The part of a response that has arrived.
#[derive(Debug, Default)]
struct Recording {
    head: Option<Result<response::Parts, ApiError>>,
    body: Vec<u8>,
    ended_at: Option<Instant>,
}

#[derive(Debug)]
struct Stream {
    recording: watch::Receiver<Recording>,
    /// Dropping it cancels the generation.
    _recorder: AbortOnDropHandle<()>,
}

/// The storage id of an account, and the id that its client chose.
type StreamKey = (String, String);

/// The resumable responses of all accounts.
#[derive(Debug, Default)]
pub(super) struct ResumableStreams(Arc<Mutex<HashMap<StreamKey, Stream>>>);

impl ResumableStreams {
    fn lock(&self) -> MutexGuard<'_, HashMap<StreamKey, Stream>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Drops the responses that have ended and that `erasure` covers.
    pub(super) fn forget_ended(&self, erasure: &EnvelopesToErase) {
        self.lock().retain(|(account, _), stream| {
            let recording = stream.recording.borrow();
            let head = recording.head.as_ref().and_then(|it| it.as_ref().ok());
            let envelope = head.and_then(|it| it.headers.get(X_BIZRA_ENVELOPE));
            let is_erased = match erasure {
                EnvelopesToErase::Ids(ids) => {
                    envelope.is_some_and(|it| ids.iter().any(|id| *it == id.to_string()))
                }
                EnvelopesToErase::Owner(owner) => owner == account_from_client_storage_id(account),
                EnvelopesToErase::All => true,
            };
            !is_erased || recording.ended_at.is_none()
        });
    }

    /// Cancels and drops the responses of a saved conversation of `account`.
    pub(super) fn forget_conversation(&self, account: &str, conversation: &str) {
        self.lock().retain(|(owner, id), _| {
            owner != account || id.split_once('.').is_none_or(|it| it.0 != conversation)
        });
    }

    /// Starts to record `response`, in place of any with the same key. Returns it if there is no room.
    fn record(
        &self,
        key: StreamKey,
        response: PendingResponse,
        shutdown: ServerShutdownState,
        shared: Option<SharedRecording>,
    ) -> Result<watch::Receiver<Recording>, PendingResponse> {
        let mut streams = self.lock();
        let running =
            streams.values().filter(|it| it.recording.borrow().ended_at.is_none()).count();
        if running >= RUNNING_STREAMS_MAX || !make_room(&mut streams, &key.0) {
            return Err(response);
        }
        let (sender, recording) = watch::channel(Recording::default());
        let (all, own_key) = (Arc::downgrade(&self.0), key.clone());
        // Otherwise the router would be stopped under it, and nothing would be charged.
        let drain_guard = shutdown.hold_drain();
        let receiver = recording.clone();
        let recorder = async move {
            let record = async move {
                tokio::select! {
                    biased;
                    () = copy_response(response, &sender) => {}
                    () = shutdown.wait_for_abort() => {}
                }
                sender.send_modify(|it| it.ended_at = Some(Instant::now()));
            };
            match shared {
                Some(shared) => shared.publish(Box::pin(record), receiver, drain_guard).await,
                None => {
                    record.await;
                    drop(drain_guard);
                    tokio::time::sleep(RETENTION).await;
                }
            }
            if let Some(all) = all.upgrade() {
                Self(all).lock().remove(&own_key);
            }
        };
        let recorder = CALLER.clone().run_as_caller(recorder).in_current_span();
        let _recorder = AbortOnDropHandle::new(bizra_os::task::spawn(recorder));
        streams.insert(key, Stream { recording: recording.clone(), _recorder });
        Ok(recording)
    }
}

/// Drops the oldest responses that have ended until the limits allow a new one of `account`, and returns whether they do.
fn make_room(streams: &mut HashMap<StreamKey, Stream>, account: &str) -> bool {
    loop {
        let is_account_full =
            streams.keys().filter(|it| it.0 == account).count() >= ACCOUNT_STREAMS_MAX;
        let ended = streams.iter().filter_map(|(key, stream)| {
            let recording = stream.recording.borrow();
            Some((recording.ended_at?, key, recording.body.len()))
        });
        let is_full = streams.len() >= STREAMS_MAX
            || ended.clone().map(|it| it.2).sum::<usize>() > ENDED_BYTES_MAX;
        if !is_account_full && !is_full {
            return true;
        }
        let Some(oldest) = ended.filter(|it| !is_account_full || it.1.0 == account).min() else {
            return false;
        };
        let oldest = oldest.1.clone();
        streams.remove(&oldest);
    }
}

type PendingResponse = BoxFuture<'static, Result<Response, ApiError>>;

async fn copy_response(response: PendingResponse, recording: &watch::Sender<Recording>) {
    let (head, body) = match response.await {
        Ok(response) => response.into_parts(),
        Err(error) => return recording.send_modify(|it| it.head = Some(Err(error))),
    };
    recording.send_modify(|it| it.head = Some(Ok(head)));
    let mut body = body.into_data_stream();
    while let Some(Ok(bytes)) = body.next().await
        && recording.borrow().body.len() + bytes.len() <= RESPONSE_BYTES_MAX
    {
        recording.send_modify(|it| it.body.extend_from_slice(&bytes));
    }
}

/// Returns a response from its start, and follows it until it ends or is deleted, or the key of `client` is revoked.
async fn replay(
    app: AppState,
    client: ClientIdentity,
    mut recording: watch::Receiver<Recording>,
) -> Result<Response, ApiError> {
    let head = recording.wait_for(|it| it.head.is_some()).await.ok().and_then(|it| it.head.clone());
    let head = head.ok_or_else(unknown_stream)??;
    let chunks = futures_util::stream::unfold(
        (app, recording, 0),
        move |(app, mut recording, sent)| async move {
            let read = async {
                let recorded = recording.wait_for(|it| it.body.len() > sent).await.ok();
                let bytes = recorded.map(|it| {
                    Bytes::copy_from_slice(&it.body[sent..it.body.len().min(sent + READ_BYTES_MAX)])
                });
                Ok::<_, ApiKeyDenial>(bytes)
            };
            let bytes = app.handles.accounts.run_until_revoked(client, read).await.ok()??;
            let sent = sent + bytes.len();
            Some((Ok::<_, Infallible>(bytes), (app, recording, sent)))
        },
    );
    Ok(Response::from_parts(head, Body::from_stream(chunks)))
}

fn unknown_stream() -> ApiError {
    let error = "stream not found: it was deleted or has expired, or the node was restarted";
    ApiError::new(StatusCode::NOT_FOUND, "STREAM_UNKNOWN", error)
}

fn stream_key(app: &AppState, client: ClientIdentity, id: &str) -> Result<StreamKey, ApiError> {
    // All guests are one account, so only the id keeps them apart.
    if !(16..=128).contains(&id.len())
        || !id.bytes().all(|it| it.is_ascii_alphanumeric() || b"_.-".contains(&it))
    {
        return Err(ApiError::bad_request(
            "INVALID_FIELD",
            "a stream id must be random, and have 16 to 128 letters, digits, `_`, `.` or `-`",
        ));
    }
    let account = app
        .handles
        .accounts
        .lock_key_registry()
        .storage_id(client)
        .ok_or(ApiKeyDenial::UnknownKey)?;
    Ok((account, id.to_owned()))
}

/// Extractor for the header `x-bizra-stream-id`, with which a client makes a response resumable.
#[derive(Debug)]
pub(super) struct StreamName(Option<(AppState, ClientIdentity, StreamKey)>);

impl FromRequestParts<AppState> for StreamName {
    type Rejection = ApiError;

    async fn from_request_parts(
        parts: &mut request::Parts,
        app: &AppState,
    ) -> Result<Self, ApiError> {
        let Ok(IdentifiedClient(client)) = IdentifiedClient::from_request_parts(parts, app).await;
        let Some(id) = parts.headers.get("x-bizra-stream-id") else { return Ok(Self(None)) };
        Ok(Self(Some((
            app.clone(),
            client,
            stream_key(app, client, id.to_str().unwrap_or_default())?,
        ))))
    }
}

impl StreamName {
    /// Returns `response`. If it `is_stream` and the client has named it, it goes on when the client disconnects.
    pub(super) async fn respond(
        self,
        is_stream: bool,
        response: impl Future<Output = Result<Response, ApiError>> + Send + 'static,
    ) -> Result<Response, ApiError> {
        let response = Box::pin(response);
        let Some((app, client, key)) = self.0.filter(|_| is_stream) else { return response.await };
        let shared = SharedRecording::open(&app, &key).await;
        match app.resumable_streams().record(key.clone(), response, app.readiness.clone(), shared) {
            Ok(recording) => replay(app, client, recording).await,
            Err(response) => {
                shared::discard(&app, key).await;
                response.await
            }
        }
    }
}

/// Resumes a chat completion.
///
/// A streamed request to `/v1/chat/completions` with the header `x-bizra-stream-id` goes on if its client disconnects. This returns its
/// response from the start, and follows it to its end. The node keeps a response in memory for a day, unless it restarts or
/// needs the room: an account has up to 16. Replicas keep it in their database.
#[utoipa::path(
    get,
    path = "/api/v1/streams/{id}",
    params(("id" = String, Path, pattern = "^[A-Za-z0-9_.-]{16,128}$", description = "The request's `x-bizra-stream-id`.", example = "5f0c9a1e7b3d4c28a6e1f09b")),
    responses(
        (status = 200, description = "The response of the chat completion.", content((String = "text/event-stream"))),
        (status = 404, description = "Stream not found (`STREAM_UNKNOWN`)."),
    ),
)]
async fn resume_stream(
    State(app): State<AppState>,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
) -> Result<Response, ApiError> {
    let key = stream_key(&app, client, &id?.0)?;
    let recording = app.resumable_streams().lock().get(&key).map(|it| it.recording.clone());
    match recording {
        Some(recording) => replay(app, client, recording).await,
        None => shared::replay(app, client, key).await,
    }
}

/// Cancels a resumable chat completion, and deletes its response.
#[utoipa::path(
    delete,
    path = "/api/v1/streams/{id}",
    params(("id" = String, Path, pattern = "^[A-Za-z0-9_.-]{16,128}$", description = "The request's `x-bizra-stream-id`.", example = "5f0c9a1e7b3d4c28a6e1f09b")),
    responses((status = 200, body = DeleteStreamResponse)),
)]
async fn delete_stream(
    State(app): State<AppState>,
    RequestDeadline(deadline): RequestDeadline,
    IdentifiedClient(client): IdentifiedClient,
    id: Result<Path<String>, PathRejection>,
) -> Result<Json<DeleteStreamResponse>, ApiError> {
    let key = stream_key(&app, client, &id?.0)?;
    let mut deleted = app.resumable_streams().lock().remove(&key).is_some();
    if let Some(cluster) = &app.handles.cluster {
        deleted |= cluster.delete_streams(deadline, key.0, Some(key.1), None).await??;
    }
    Ok(Json(DeleteStreamResponse { deleted }))
}
