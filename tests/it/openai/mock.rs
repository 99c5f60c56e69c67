//! Test fixtures: a mock OpenAI server, and a backend that uses it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bizra_backends::model_server::ServerKind;
use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
use bizra_omega::messages::addr::Addr;
use bizra_omega::messages::backend::BackendMsg;
use bizra_omega::supervisor::RootSupervisor;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::support::remote::start_remote_backend;

pub(crate) const NAME: &str = "openai-double";

/// Bytes of a streamed body, or a connection error.
pub(crate) type Chunk = Result<Bytes, std::io::Error>;

type Replier = dyn FnOnce(&Value) -> Vec<Chunk> + Send;

/// Scripted response of the mock to the next request.
pub(crate) enum Script {
    /// Answers with this status, these headers and this body.
    Answer(u16, &'static [(&'static str, &'static str)], String),
    /// Streams these chunks, then ends.
    Stream(Vec<Chunk>),
    /// Streams chunks from the channel until it closes.
    Live(mpsc::Receiver<Chunk>),
    /// Streams the chunks that this function computes from the request.
    Reply(Box<Replier>),
    /// Never answers.
    Hang,
}

/// Mock OpenAI server, with its scripted state and the requests it received.
#[derive(Clone, Default)]
pub(crate) struct MockOpenAi {
    pub(crate) models: Arc<Mutex<Value>>,
    pub(crate) scripts: Arc<Mutex<Vec<Script>>>,
    pub(crate) requests: Arc<Mutex<Vec<(Value, HeaderMap)>>>,
    pub(crate) has_responses_api: Arc<AtomicBool>,
}

pub(crate) fn event(object: &Value) -> Chunk {
    Ok(format!("data: {object}\n\n").into())
}

pub(crate) fn text_chunk(text: &str) -> Chunk {
    event(&json!({ "choices": [{ "index": 0, "delta": { "content": text } }] }))
}

pub(crate) fn finish(reason: &str) -> Chunk {
    event(&json!({ "choices": [{ "index": 0, "delta": {}, "finish_reason": reason }] }))
}

pub(crate) fn usage() -> Chunk {
    event(&json!({ "choices": [], "usage": { "prompt_tokens": 11, "completion_tokens": 5 } }))
}

pub(crate) fn line(text: &'static str) -> Chunk {
    Ok(Bytes::from_static(text.as_bytes()))
}

pub(crate) fn done() -> Chunk {
    line("data: [DONE]\n\n")
}

pub(crate) fn reset() -> Chunk {
    Err(std::io::ErrorKind::ConnectionReset.into())
}

pub(crate) async fn list_models(State(mock): State<MockOpenAi>, headers: HeaderMap) -> Response {
    let has = |name: &str, key: &str| headers.get(name).is_some_and(|it| it == key);
    if !has("authorization", "Bearer sk-right") && !has("x-api-key", "sk-right") {
        let error_body = json!({ "error": { "message": "Incorrect API key provided" } });
        return (StatusCode::UNAUTHORIZED, axum::Json(error_body)).into_response();
    }
    axum::Json(mock.models.lock().unwrap().clone()).into_response()
}

pub(crate) async fn chat(
    State(mock): State<MockOpenAi>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let body: Value = serde_json::from_slice(&body).unwrap();
    mock.requests.lock().unwrap().push((body.clone(), headers));
    let script = mock.scripts.lock().unwrap().pop().expect("a script for every request");
    let sse_headers = [("content-type", "text/event-stream; charset=utf-8")];
    match script {
        Script::Answer(status, headers, body) => {
            let mut answer = (StatusCode::from_u16(status).unwrap(), body).into_response();
            for (name, value) in headers {
                answer.headers_mut().insert(*name, value.parse().unwrap());
            }
            answer
        }
        Script::Stream(chunks) => {
            (sse_headers, Body::from_stream(tokio_stream::iter(chunks))).into_response()
        }
        Script::Reply(reply) => {
            (sse_headers, Body::from_stream(tokio_stream::iter(reply(&body)))).into_response()
        }
        Script::Live(chunks) => {
            (sse_headers, Body::from_stream(ReceiverStream::new(chunks))).into_response()
        }
        Script::Hang => std::future::pending().await,
    }
}

async fn responses(State(mock): State<MockOpenAi>, headers: HeaderMap, body: Bytes) -> Response {
    if !mock.has_responses_api.load(Ordering::Relaxed) {
        return StatusCode::NOT_FOUND.into_response();
    }
    chat(State(mock), headers, body).await
}

/// Renders a chat template that leaves the last message open.
async fn render(axum::Json(body): axum::Json<Value>) -> axum::Json<Value> {
    axum::Json(json!({ "prompt": body["messages"].as_array().unwrap().last().unwrap()["content"] }))
}

impl MockOpenAi {
    pub(crate) fn new(models: &[&str]) -> Self {
        let mock = Self::default();
        mock.set_models(models);
        mock
    }

    pub(crate) fn set_models(&self, models: &[&str]) {
        let model = |name: &&str| json!({ "id": name, "object": "model", "max_model_len": 4096 });
        let models: Vec<_> = models.iter().map(model).collect();
        *self.models.lock().unwrap() = json!({ "object": "list", "data": models });
    }

    pub(crate) fn script(&self, script: Script) {
        self.scripts.lock().unwrap().insert(0, script);
    }

    pub(crate) fn app(&self) -> Router {
        Router::new()
            .route("/v1/models", get(list_models))
            .route("/v1/chat/completions", post(chat))
            .route("/v1/messages", post(chat))
            .route("/v1/responses", post(responses))
            .route("/v1/systemone", post(chat))
            .route("/apply-template", post(render))
            .layer(axum::extract::DefaultBodyLimit::disable())
            .with_state(self.clone())
    }

    pub(crate) async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let app = self.app();
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        url
    }

    pub(crate) fn request_at(&self, index: usize) -> Value {
        self.requests.lock().unwrap()[index].0.clone()
    }
}

pub(crate) fn connect_options() -> ConnectOptions {
    ConnectOptions { api_key: Some("sk-right".into()), ..ConnectOptions::default() }
}

pub(crate) async fn backend(
    url: &str,
    timeouts: ServerTimeouts,
    options: &ConnectOptions,
) -> (RootSupervisor, Addr<BackendMsg>) {
    start_remote_backend((ServerKind::OpenAi, NAME), url, None, timeouts, options).await
}

pub(crate) async fn start(mock: &MockOpenAi) -> (RootSupervisor, Addr<BackendMsg>) {
    backend(&mock.serve().await, ServerTimeouts::default(), &connect_options()).await
}

/// Scripts an endless answer; the returned sender closes when the client disconnects.
pub(crate) async fn script_endless_answer(mock: &MockOpenAi) -> mpsc::Sender<Chunk> {
    let (sender, chunks) = mpsc::channel(4);
    sender.send(text_chunk("half")).await.unwrap();
    mock.script(Script::Live(chunks));
    sender
}
