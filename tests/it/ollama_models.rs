//! Tests of Ollama's other endpoints: loaded models, embeddings and pulls.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bizra_backends::ollama::OllamaServer;
use bizra_backends::ollama::pull::OllamaPullEvent;
use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
use bizra_domain::inference::answer::ServerError;
use bizra_domain::inference::task::{EmbedOrRerankInput, EncoderOutputVector};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// Bytes of a streamed body, or a connection error.
type Chunk = Result<Bytes, std::io::Error>;

/// Mock server that gives every request the same response and records the last request.
#[derive(Clone, Default)]
struct FixedReplyOllama {
    loaded: Arc<Mutex<Option<Value>>>,
    answer: Arc<Mutex<Option<Answer>>>,
    last_request: Arc<Mutex<Value>>,
}

enum Answer {
    Json(u16, Value),
    Stream(mpsc::Receiver<Chunk>),
}

async fn answer(State(mock): State<FixedReplyOllama>, body: Bytes) -> Response {
    *mock.last_request.lock().unwrap() = serde_json::from_slice(&body).unwrap();
    let answer = mock.answer.lock().unwrap().take().expect("a response for every request");
    match answer {
        Answer::Json(status, body) => {
            (StatusCode::from_u16(status).unwrap(), axum::Json(body)).into_response()
        }
        Answer::Stream(chunks) => Body::from_stream(ReceiverStream::new(chunks)).into_response(),
    }
}

async fn tags() -> axum::Json<Value> {
    let model = |name: &str| json!({ "name": name, "modified_at": "2026-01-01T00:00:00Z", "size": 1, "digest": "ab" });
    axum::Json(json!({ "models": [model("a:latest"), model("b:latest")] }))
}

async fn loaded(State(mock): State<FixedReplyOllama>) -> Response {
    match mock.loaded.lock().unwrap().clone() {
        Some(loaded) => axum::Json(loaded).into_response(),
        None => StatusCode::NOT_FOUND.into_response(),
    }
}

impl FixedReplyOllama {
    async fn serve(&self) -> OllamaServer {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let app = Router::new()
            .route("/api/tags", get(tags))
            .route("/api/ps", get(loaded))
            .route("/api/embed", post(answer))
            .route("/api/pull", post(answer))
            .with_state(self.clone());
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        let timeouts =
            ServerTimeouts { first_token: Duration::from_millis(300), ..ServerTimeouts::default() };
        OllamaServer::new(&url, timeouts, &ConnectOptions::default()).unwrap()
    }

    fn set_answer(&self, answer: Answer) {
        *self.answer.lock().unwrap() = Some(answer);
    }

    /// Streams these lines as one chunk and then ends.
    async fn set_stream(&self, lines: &[Value]) {
        let (sender, chunks) = mpsc::channel(1);
        let text: String = lines.iter().map(|line| format!("{line}\n")).collect();
        sender.send(Ok(text.into())).await.unwrap();
        self.set_answer(Answer::Stream(chunks));
    }
}

#[tokio::test]
async fn loaded_models_come_from_the_server_and_old_servers_report_none() {
    let mock = FixedReplyOllama::default();
    let server = mock.serve().await;
    let is_loaded = async |known: &[_]| {
        let models = server.models(known).await.unwrap();
        (models.iter().map(|model| model.is_loaded).collect::<Vec<_>>(), models)
    };
    let (before, models) = is_loaded(&[]).await;
    assert_eq!(before, [false, false]);
    *mock.loaded.lock().unwrap() = Some(json!({ "models": [{ "name": "b:latest" }] }));
    assert_eq!(is_loaded(&models).await.0, [false, true], "cached models should be refreshed too");
    *mock.loaded.lock().unwrap() = Some(json!("nonsense"));
    assert_eq!(is_loaded(&models).await.0, [false, false]);
}

#[tokio::test]
async fn embeddings_are_normalized_and_validated() {
    let mock = FixedReplyOllama::default();
    let server = mock.serve().await;
    let task = EmbedOrRerankInput {
        query: None,
        inputs: vec!["one".to_owned(), "two".to_owned()],
        truncate: true,
    };
    let embed = async || server.embed("m", &task, Default::default()).await;
    mock.set_answer(Answer::Json(
        200,
        json!({ "embeddings": [[3.0, 4.0], [0.0, -1.0]], "prompt_eval_count": 4 }),
    ));
    let embedded = embed().await.unwrap();
    assert_eq!(
        embedded.vectors,
        [EncoderOutputVector(vec![0.6, 0.8]), EncoderOutputVector(vec![0.0, -1.0])]
    );
    assert_eq!(embedded.prompt_tokens, Some(4));
    for invalid in
        [json!([[1.0]]), json!([[1.0], [1.0, 0.0]]), json!([[], []]), json!([[1.0], ["a"]])]
    {
        mock.set_answer(Answer::Json(200, json!({ "embeddings": invalid })));
        assert!(matches!(embed().await, Err(ServerError::InvalidResponse(_))), "{invalid}");
    }
    mock.set_answer(Answer::Json(404, json!({ "error": "model \"m\" not found" })));
    assert_eq!(embed().await, Err(ServerError::UnknownModel("m".into())));
}

#[tokio::test]
async fn a_model_is_pulled_with_its_progress() {
    let mock = FixedReplyOllama::default();
    let server = mock.serve().await;
    let file =
        |done| json!({ "status": "pulling ab", "digest": "ab", "total": 9, "completed": done });
    let lines =
        [json!({ "status": "pulling manifest" }), file(3), file(9), json!({ "status": "success" })];
    mock.set_stream(&lines).await;
    let mut pull = server.pull("m").await.unwrap();
    let mut events = Vec::new();
    while let Some(progress) = pull.next().await.unwrap() {
        events.push(progress);
    }
    let file =
        |done_bytes| OllamaPullEvent::Layer { digest: "ab".into(), done_bytes, total_bytes: 9 };
    let manifest = OllamaPullEvent::Status("pulling manifest".into());
    assert_eq!(events, [manifest, file(3), file(9), OllamaPullEvent::Done]);
    assert_eq!(*mock.last_request.lock().unwrap(), json!({ "model": "m", "stream": true }));
}

#[tokio::test]
async fn an_unsuccessful_pull_is_an_error() {
    let mock = FixedReplyOllama::default();
    let server = mock.serve().await;
    let manifest_line = json!({ "status": "pulling manifest" });
    let pull_to_end = async |server: &OllamaServer| {
        let mut pull = server.pull("m").await?;
        while pull.next().await?.is_some() {}
        Ok::<_, ServerError>(())
    };

    mock.set_stream(&[manifest_line.clone(), json!({ "error": "no space left" })]).await;
    assert_eq!(pull_to_end(&server).await, Err(ServerError::Failed("no space left".into())));
    mock.set_stream(std::slice::from_ref(&manifest_line)).await;
    assert!(
        matches!(pull_to_end(&server).await, Err(ServerError::InvalidResponse(_))),
        "no last line"
    );
    mock.set_stream(&[json!([])]).await;
    assert!(matches!(pull_to_end(&server).await, Err(ServerError::InvalidResponse(_))));
    mock.set_answer(Answer::Json(500, json!({ "error": "pull model manifest: not found" })));
    assert!(matches!(pull_to_end(&server).await, Err(ServerError::Failed(_))));

    let (sender, chunks) = mpsc::channel(4);
    mock.set_answer(Answer::Stream(chunks));
    sender.send(Ok(format!("{manifest_line}\n").into())).await.unwrap();
    assert!(
        matches!(pull_to_end(&server).await, Err(ServerError::Stalled(_))),
        "a silent stream should time out"
    );
    tokio::time::timeout(Duration::from_secs(1), sender.closed())
        .await
        .expect("the connection should be closed");

    let (sender, chunks) = mpsc::channel(4);
    mock.set_answer(Answer::Stream(chunks));
    sender.send(Err(std::io::ErrorKind::ConnectionReset.into())).await.unwrap();
    assert!(pull_to_end(&server).await.is_err());
}
