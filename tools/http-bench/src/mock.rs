//! Mock model server with fixed delays, to put behind a gateway. It computes nothing, so that only the gateway's
//! overhead is measured.

use std::convert::Infallible;
use std::io::{self, Write as _};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::serve::ListenerExt as _;
use axum::{Json, Router};
use futures_util::stream::{self, StreamExt as _};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep_until};

/// Chunks per answer.
const CHUNKS: usize = 8;

/// Name of the only model.
pub(crate) const MODEL: &str = "mock";

/// Delays before the first chunk and between chunks.
#[derive(Clone, Copy, Debug)]
struct ChunkTiming {
    first_delay: Duration,
    interval: Duration,
}

/// Serves on any free port until killed, and prints the address to standard output. The first chunk of an answer comes
/// after `first_delay`, and each further one `interval` later.
pub(crate) fn serve(first_delay: Duration, interval: Duration) -> io::Result<()> {
    let app = Router::new()
        .route("/v1/models", get(models))
        .route("/v1/chat/completions", post(chat))
        .with_state(ChunkTiming { first_delay, interval });
    tokio::runtime::Runtime::new()?.block_on(async {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let mut out = io::stdout();
        writeln!(out, "{}", listener.local_addr()?)?;
        out.flush()?;
        // Disable Nagle's algorithm, as model servers do. Otherwise a chunk may wait 40 ms for the previous one's ACK.
        axum::serve(listener.tap_io(|it| _ = it.set_nodelay(true)), app).await
    })
}

async fn models() -> Json<Value> {
    Json(json!({ "object": "list", "data": [{ "id": MODEL, "object": "model", "created": 0 }] }))
}

async fn chat(State(timing): State<ChunkTiming>, Json(request): Json<Value>) -> Response {
    let started_at = Instant::now();
    if request["stream"] == json!(true) {
        return stream_response(timing, started_at);
    }
    sleep_until(started_at + timing.first_delay + timing.interval * (CHUNKS as u32 - 1)).await;
    let text = "some words ".repeat(CHUNKS);
    Json(json!({
        "id": "chatcmpl-1", "object": "chat.completion", "created": 0, "model": MODEL,
        "choices": [{ "index": 0, "finish_reason": "stop",
                      "message": { "role": "assistant", "content": text } }],
        "usage": usage(),
    }))
    .into_response()
}

fn usage() -> Value {
    json!({ "prompt_tokens": 4, "completion_tokens": CHUNKS * 2, "total_tokens": 4 + CHUNKS * 2 })
}

/// Streams an answer. The last chunk and the end of the stream come together, at the time a non-streamed answer would.
fn stream_response(timing: ChunkTiming, started_at: Instant) -> Response {
    let chunks = stream::iter(0..=CHUNKS).then(move |index| async move {
        let step = index.min(CHUNKS - 1) as u32;
        sleep_until(started_at + timing.first_delay + timing.interval * step).await;
        let (delta, finish) = match index {
            CHUNKS => (json!({}), json!("stop")),
            _ => (json!({ "role": "assistant", "content": "some words " }), Value::Null),
        };
        let chunk = json!({
            "id": "chatcmpl-1", "object": "chat.completion.chunk", "created": 0, "model": MODEL,
            "choices": [{ "index": 0, "delta": delta, "finish_reason": finish }],
            "usage": if index == CHUNKS { usage() } else { Value::Null },
        });
        let terminator = if index == CHUNKS { "data: [DONE]\n\n" } else { "" };
        Ok::<_, Infallible>(Bytes::from(format!("data: {chunk}\n\n{terminator}")))
    });
    ([(CONTENT_TYPE, "text/event-stream")], Body::from_stream(chunks)).into_response()
}
