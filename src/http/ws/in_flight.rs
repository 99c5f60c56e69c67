//! In-flight calls and generations of a WebSocket.

use std::sync::Arc;

use axum::body::Body;
use axum::response::Response;
use bizra_api::ws::ServerMessage;
use http_body_util::{BodyExt, Limited};
use hyper::header::{CONTENT_TYPE, RETRY_AFTER};
use hyper::{Method, StatusCode};
use serde_json::{Map, Value};
use tokio::sync::mpsc;
use tokio::task;
use tokio::task::{AbortHandle, JoinError, JoinSet};

use crate::http::error::ApiError;
use crate::http::inference::GENERATE_PATH;
use crate::http::ws::client::WebSocketClientContext;
use crate::http::ws::frame::{FrameId, error_frame, http_error_frame, message_frame, server_frame};
use crate::http::ws::method::InternalHttpRequest;

/// Capacity of the channel from call tasks to the socket, in frames. When it is full, the tasks wait, which pauses their
/// text generation.
const PENDING_FRAMES_MAX: usize = 16;

/// Maximum size of one response, in bytes. Larger than any that the node produces within its limits.
const RESPONSE_BYTES_MAX: usize = 8 << 20;

/// Kind of an in-flight request: a plain call or a streamed generation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum InFlightRequestKind {
    Call,
    Generate,
}

/// A WebSocket frame that a background task produced for one in-flight call or generation.
#[derive(Debug)]
struct CallResponseFrame {
    call_number: u64,
    frame: Value,
    is_last: bool,
}

#[derive(Debug)]
struct RunningCall {
    call_number: u64,
    id: Option<FrameId>,
    kind: InFlightRequestKind,
    task: AbortHandle,
}

/// The in-flight calls and generations of one socket. Dropping it aborts them all.
#[derive(Debug)]
pub(super) struct InFlightCalls {
    client: Arc<WebSocketClientContext>,
    running: Vec<RunningCall>,
    tasks: JoinSet<()>,
    sender: mpsc::Sender<CallResponseFrame>,
    receiver: mpsc::Receiver<CallResponseFrame>,
    last_call_number: u64,
}

impl InFlightCalls {
    pub(super) fn new(client: WebSocketClientContext) -> Self {
        let (sender, receiver) = mpsc::channel(PENDING_FRAMES_MAX);
        let (running, tasks) = (Vec::new(), JoinSet::new());
        Self { client: Arc::new(client), running, tasks, sender, receiver, last_call_number: 0 }
    }

    /// Returns the client on whose behalf the calls run.
    pub(super) fn client(&self) -> &WebSocketClientContext {
        &self.client
    }

    /// Returns the number of in-flight requests of this kind.
    pub(super) fn count(&self, kind: InFlightRequestKind) -> usize {
        self.running.iter().filter(|call| call.kind == kind).count()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    /// Whether a request with this id is in flight.
    pub(super) fn contains_id(&self, id: &FrameId) -> bool {
        self.running.iter().any(|call| call.id.as_ref() == Some(id))
    }

    /// Spawns a task that sends a call to the router.
    pub(super) fn spawn_call(&mut self, id: Option<FrameId>, operation: InternalHttpRequest) {
        let client = Arc::clone(&self.client);
        self.spawn(InFlightRequestKind::Call, id, move |sender| async move {
            let response = client.dispatch(operation).await;
            let frame = response_to_frame(sender.id.as_ref(), response).await;
            sender.send_last_frame(frame).await;
        });
    }

    /// Spawns a task that streams a generation.
    pub(super) fn spawn_generation(
        &mut self,
        id: Option<FrameId>,
        mut request: Map<String, Value>,
    ) {
        request.insert("stream".into(), true.into());
        let operation = InternalHttpRequest {
            method: Method::POST,
            path: hyper::http::uri::PathAndQuery::from_static(GENERATE_PATH),
            body: Some(Value::Object(request)),
        };
        let client = Arc::clone(&self.client);
        self.spawn(InFlightRequestKind::Generate, id, move |sender| async move {
            let response = client.dispatch(operation).await;
            let last_frame = forward_stream(&sender, response).await;
            sender.send_last_frame(last_frame).await;
        });
    }

    fn spawn<F>(
        &mut self,
        kind: InFlightRequestKind,
        id: Option<FrameId>,
        make_task: impl FnOnce(CallFrameSender) -> F,
    ) where
        F: Future<Output = ()> + Send + 'static,
    {
        self.last_call_number += 1;
        let call_number = self.last_call_number;
        let sender = CallFrameSender { call_number, id: id.clone(), sender: self.sender.clone() };
        let task = self.tasks.spawn(make_task(sender));
        self.running.push(RunningCall { call_number, id, kind, task });
    }

    /// Aborts the request with this id and discards its pending frames. Returns whether there was one.
    pub(super) fn cancel(&mut self, id: &FrameId) -> bool {
        let Some(index) = self.running.iter().position(|call| call.id.as_ref() == Some(id)) else {
            return false;
        };
        self.running.swap_remove(index).task.abort();
        true
    }

    /// Aborts all requests and returns an error frame for each.
    pub(super) fn abort_all(&mut self, reason: &ApiError) -> Vec<Value> {
        self.tasks.abort_all();
        self.running.drain(..).map(|call| error_frame(call.id.as_ref(), reason)).collect()
    }

    /// Waits for the next frame from any task. Cancel-safe.
    pub(super) async fn next_response_frame(&mut self) -> Value {
        loop {
            // Reap finished tasks first, so that a steady flow of frames cannot delay that.
            while let Some(join_result) = self.tasks.try_join_next_with_id() {
                if let Some(frame) = self.error_frame_for_panic(join_result) {
                    return frame;
                }
            }
            tokio::select! {
                // Frames first: a task sends its last frame before it finishes.
                biased;
                Some(response) = self.receiver.recv() => {
                    let Some(index) = self.running_call_index(response.call_number) else { continue };
                    if response.is_last {
                        self.running.swap_remove(index);
                    }
                    return response.frame;
                }
                Some(join_result) = self.tasks.join_next_with_id(), if !self.tasks.is_empty() => {
                    if let Some(frame) = self.error_frame_for_panic(join_result) {
                        return frame;
                    }
                }
                else => std::future::pending().await,
            }
        }
    }

    /// Returns the WebSocket error frame for a call whose task panicked before sending its final frame.
    fn error_frame_for_panic(
        &mut self,
        join_result: Result<(task::Id, ()), JoinError>,
    ) -> Option<Value> {
        let join_error = join_result.err()?;
        let index = self.running.iter().position(|call| call.task.id() == join_error.id())?;
        let call = self.running.swap_remove(index);
        tracing::error!(error = %join_error, "WebSocket call task failed");
        Some(error_frame(call.id.as_ref(), &ApiError::internal(join_error.to_string())))
    }

    fn running_call_index(&self, call_number: u64) -> Option<usize> {
        self.running.iter().position(|call| call.call_number == call_number)
    }
}

/// Sender through which a call task passes frames to its socket.
#[derive(Debug)]
struct CallFrameSender {
    call_number: u64,
    id: Option<FrameId>,
    sender: mpsc::Sender<CallResponseFrame>,
}

impl CallFrameSender {
    async fn send_frame(&self, frame: Value) {
        self.send(frame, false).await;
    }

    async fn send_last_frame(&self, frame: Value) {
        self.send(frame, true).await;
    }

    async fn send(&self, frame: Value, is_last: bool) {
        // The receiver is dropped only when this task is being aborted.
        let _ = self
            .sender
            .send(CallResponseFrame { call_number: self.call_number, frame, is_last })
            .await;
    }
}

async fn response_to_frame(id: Option<&FrameId>, response: Response) -> Value {
    let (parts, body) = response.into_parts();
    let content_type = parts.headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let content_type = content_type.unwrap_or_default().to_owned();
    if content_type.starts_with("text/event-stream") {
        let message = "a call cannot stream its response; use a generate frame";
        return error_frame(id, &ApiError::bad_request("STREAM_OVER_CALL", message));
    }
    let bytes = match Limited::new(body, RESPONSE_BYTES_MAX).collect().await {
        Ok(collected) => collected.to_bytes(),
        Err(_) => {
            let message =
                format!("the response exceeds {RESPONSE_BYTES_MAX} bytes or was interrupted");
            return error_frame(id, &ApiError::internal(message));
        }
    };
    let data = if content_type.starts_with("application/json") {
        serde_json::from_slice(&bytes).unwrap_or_default()
    } else {
        Value::String(String::from_utf8_lossy(&bytes).into_owned())
    };
    if parts.status == StatusCode::OK {
        return message_frame(id, &ServerMessage::Result { data });
    }
    let mut frame = http_error_frame(id, Some(parts.status.as_u16()), data);
    let retry_after = parts.headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok());
    if let (Some(frame), Some(seconds)) =
        (frame.as_object_mut(), retry_after.and_then(|it| it.parse::<u64>().ok()))
    {
        frame.insert("retry_after".into(), seconds.into());
    }
    frame
}

/// Forwards the chunks of a streamed answer as `token` frames, and returns the final frame.
async fn forward_stream(sender: &CallFrameSender, response: Response) -> Value {
    let id = sender.id.as_ref();
    let content_type = response.headers().get(CONTENT_TYPE);
    if !content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream")) {
        return response_to_frame(id, response).await;
    }
    let mut events = SseEventReader { body: response.into_body(), buffer: Vec::new() };
    while let Some((name, data)) = events.next().await {
        match name.as_str() {
            "token" => sender.send_frame(server_frame("token", id, data)).await,
            "done" => return server_frame("done", id, data),
            _ => return http_error_frame(id, None, data),
        }
    }
    error_frame(
        id,
        &ApiError::internal("the generation stream ended without a done or error event"),
    )
}

/// Parser for the node's own server-sent events: `event: name`, `data: JSON`, an empty line.
struct SseEventReader {
    body: Body,
    buffer: Vec<u8>,
}

impl SseEventReader {
    /// Returns the next event as (name, data), or `None` if the stream ends, fails or exceeds the size limit.
    async fn next(&mut self) -> Option<(String, Value)> {
        loop {
            while let Some(end) = self.buffer.windows(2).position(|pair| pair == b"\n\n") {
                let block: Vec<u8> = self.buffer.drain(..end + 2).collect();
                // A block without both lines is a comment.
                if let Some(event) = parse_event(&block) {
                    return Some(event);
                }
            }
            if self.buffer.len() > RESPONSE_BYTES_MAX {
                return None;
            }
            let frame = self.body.frame().await?.ok()?;
            if let Ok(data) = frame.into_data() {
                self.buffer.extend_from_slice(&data);
            }
        }
    }
}

fn parse_event(block: &[u8]) -> Option<(String, Value)> {
    let block = std::str::from_utf8(block).ok()?;
    let line = |name: &str| block.lines().find_map(|line| line.strip_prefix(name));
    let data = serde_json::from_str(line("data: ")?).ok()?;
    Some((line("event: ")?.to_owned(), data))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use std::convert::Infallible;

    use super::*;

    #[tokio::test]
    async fn sse_events_are_parsed_across_chunk_boundaries() {
        let text = ": a comment\n\nevent: token\ndata: {\"text\":\"a\\n\\nb\"}\n\n:\n\nevent: done\n\
                    data: {}\n\n";
        for size in [1, 2, 3, 7, 1000] {
            let chunks: Vec<_> = text
                .as_bytes()
                .chunks(size)
                .map(|chunk| Ok::<_, Infallible>(chunk.to_vec()))
                .collect();
            let body = Body::from_stream(futures_util::stream::iter(chunks));
            let mut events = SseEventReader { body, buffer: Vec::new() };
            let mut parsed = Vec::new();
            while let Some(event) = events.next().await {
                parsed.push(event);
            }
            let expected =
                [("token".to_owned(), json!({"text": "a\n\nb"})), ("done".to_owned(), json!({}))];
            assert_eq!(parsed, expected, "{size}");
        }
    }

    fn status_request() -> InternalHttpRequest {
        InternalHttpRequest::from_method_name("status", None).unwrap()
    }

    fn in_flight_calls(api_router: axum::Router) -> InFlightCalls {
        let peer = crate::http::server::PeerAddr("127.0.0.1:1".parse().unwrap());
        InFlightCalls::new(WebSocketClientContext::new(api_router, peer, &hyper::HeaderMap::new()))
    }

    #[tokio::test]
    async fn a_panicking_call_is_reported_and_its_id_is_freed() {
        let panicking_handler = axum::routing::get(async || -> &'static str { panic!("nutmeg") });
        let mut calls =
            in_flight_calls(axum::Router::new().route("/api/v1/status", panicking_handler));
        calls.spawn_call(Some(json!(1)), status_request());
        let frame = calls.next_response_frame().await;
        assert_eq!((&frame["id"], &frame["code"]), (&json!(1), &json!("INTERNAL")));
        assert!(!frame.to_string().contains("nutmeg"), "{frame}");
        assert!(calls.is_empty() && calls.tasks.is_empty());
    }

    #[tokio::test]
    async fn finished_tasks_are_reaped_while_others_send_frames() {
        let text = axum::routing::get(async || "text");
        let mut calls = in_flight_calls(axum::Router::new().route("/api/v1/status", text));
        for id in 0..200 {
            calls.spawn_call(Some(json!(id)), status_request());
            if id >= 8 {
                assert_eq!(calls.next_response_frame().await["data"], "text");
            }
            assert!(calls.tasks.len() <= 16, "{}", calls.tasks.len());
        }
    }
}
