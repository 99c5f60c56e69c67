//! Tests of the Ollama backend against a mock of its HTTP API with scripted faults.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use bizra_backends::model_server::ServerKind;
use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
use bizra_domain::inference::conversation::ChatMessage;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::task::Task;
use bizra_domain::inference::{BackendError, FinishReason};
use bizra_omega::messages::addr::Addr;
use bizra_omega::messages::backend::BackendMsg;
use bizra_omega::messages::supervisor::InjectableFault;
use bizra_omega::supervisor::RootSupervisor;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;

use crate::support::remote::{call_generate, models, next_text, raw_request, start_remote_backend};
use crate::support::{SECOND, inject_fault};

const NAME: &str = "ollama";

/// Bytes of a streamed body, or a connection error.
type Chunk = Result<Bytes, std::io::Error>;

/// Scripted response of the mock to the next request.
enum Script {
    /// Answers with this status and body.
    Answer(u16, String),
    /// Streams these chunks, then ends.
    Stream(Vec<Chunk>),
    /// Streams chunks from the channel until it closes.
    Live(mpsc::Receiver<Chunk>),
    /// Never answers.
    Hang,
}

/// Mock Ollama server, with its scripted state and the requests it received.
#[derive(Clone, Default)]
struct MockOllama {
    tags: Arc<Mutex<Value>>,
    scripts: Arc<Mutex<Vec<Script>>>,
    requests: Arc<Mutex<Vec<Value>>>,
    show_calls: Arc<AtomicUsize>,
}

fn frame(text: &str) -> Chunk {
    let message = json!({"role": "assistant", "content": text});
    let frame = json!({"model": "m", "created_at": "", "message": message, "done": false});
    Ok(format!("{frame}\n").into())
}

fn final_frame() -> Chunk {
    let frame = json!({
        "model": "m", "created_at": "", "message": {"role": "assistant", "content": ""},
        "done": true, "done_reason": "stop", "prompt_eval_count": 11, "eval_count": 5,
    });
    Ok(format!("{frame}\n").into())
}

async fn tags(State(mock): State<MockOllama>) -> Response {
    axum::Json(mock.tags.lock().unwrap().clone()).into_response()
}

async fn show(State(mock): State<MockOllama>, body: Bytes) -> Response {
    mock.show_calls.fetch_add(1, Ordering::SeqCst);
    let request: Value = serde_json::from_slice(&body).unwrap();
    let capability = if request["name"] == "embedder:latest" { "embedding" } else { "completion" };
    axum::Json(json!({
        "capabilities": [capability],
        "model_info": {"general.parameter_count": 3_212_749_888_u64, "llama.context_length": 8192},
    }))
    .into_response()
}

async fn chat(State(mock): State<MockOllama>, body: Bytes) -> Response {
    mock.requests.lock().unwrap().push(serde_json::from_slice(&body).unwrap());
    let script = mock.scripts.lock().unwrap().pop().expect("a script for every request");
    match script {
        Script::Answer(status, body) => {
            (StatusCode::from_u16(status).unwrap(), body).into_response()
        }
        Script::Stream(chunks) => Body::from_stream(tokio_stream::iter(chunks)).into_response(),
        Script::Live(chunks) => Body::from_stream(ReceiverStream::new(chunks)).into_response(),
        Script::Hang => std::future::pending().await,
    }
}

impl MockOllama {
    fn new(models: &[&str]) -> Self {
        let mock = Self::default();
        mock.set_models(models);
        mock
    }

    fn set_models(&self, models: &[&str]) {
        let model = |name: &&str| {
            json!({
                "name": name, "modified_at": "2026-01-01T00:00:00Z", "size": 1,
                "digest": "0123abcd", "details": {"quantization_level": "Q4_K_M"},
            })
        };
        let models: Vec<_> = models.iter().map(model).collect();
        *self.tags.lock().unwrap() = json!({ "models": models });
    }

    fn script(&self, script: Script) {
        self.scripts.lock().unwrap().insert(0, script);
    }

    async fn serve(&self) -> String {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let app = Router::new()
            .route("/api/tags", get(tags))
            .route("/api/show", post(show))
            .route("/api/chat", post(chat))
            .route("/api/generate", post(chat))
            .with_state(self.clone());
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        url
    }
}

async fn backend(
    url: &str,
    model: Option<&str>,
    timeouts: ServerTimeouts,
) -> (RootSupervisor, Addr<BackendMsg>) {
    start_remote_backend(
        (ServerKind::Ollama, NAME),
        url,
        model,
        timeouts,
        &ConnectOptions::default(),
    )
    .await
}

async fn start(mock: &MockOllama) -> (RootSupervisor, Addr<BackendMsg>) {
    backend(&mock.serve().await, None, ServerTimeouts::default()).await
}

#[tokio::test]
async fn an_answer_is_streamed_with_the_servers_own_usage() {
    let mock = MockOllama::new(&["llama3.2:latest"]);
    // A character is split between two chunks.
    let smile = "na\u{ef}ve \u{1f600}";
    let bytes = frame(smile).unwrap();
    let split_at = bytes.len() - 12;
    let chunks = vec![
        Ok(bytes.slice(..split_at)),
        Ok(bytes.slice(split_at..)),
        frame(" end"),
        final_frame(),
    ];
    mock.script(Script::Stream(chunks));
    let (_root, addr) = start(&mock).await;

    let (sender, mut receiver) = mpsc::channel(8);
    let generated = call_generate(&addr, raw_request(), Some(sender)).await.unwrap();
    assert_eq!(generated.text, format!("{smile} end"));
    assert_eq!(generated.model, "llama3.2:latest");
    assert_eq!(generated.model_digest.as_deref(), Some("0123abcd"));
    assert_eq!((generated.prompt_tokens, generated.completion_tokens), (11, 5));
    assert_eq!(generated.finish_reason, FinishReason::Stop);
    assert!(generated.time_to_first_token <= generated.duration);
    let mut streamed = String::new();
    while let Some(text) = next_text(&mut receiver).await {
        streamed.push_str(&text);
    }
    assert_eq!(streamed, generated.text);
}

#[tokio::test]
async fn all_request_parameters_are_forwarded() {
    let mock = MockOllama::new(&["m:latest"]);
    mock.script(Script::Stream(vec![final_frame()]));
    let (_root, addr) = start(&mock).await;
    let raw = RawInferenceRequest {
        max_tokens: Some(7),
        temperature: Some(0.5),
        top_p: Some(0.25),
        min_p: Some(0.5),
        repeat_penalty: Some(1.5),
        frequency_penalty: Some(-0.5),
        seed: Some((1 << 53) - 1),
        stop: vec!["\n".into()],
        model: Some("m".into()),
        task: Task::Chat(vec![
            ChatMessage::system("be brief"),
            ChatMessage::user("what?"),
            ChatMessage::assistant("that."),
            ChatMessage::user("why?"),
        ]),
        ..raw_request()
    };
    call_generate(&addr, raw, None).await.unwrap();
    let request = mock.requests.lock().unwrap()[0].clone();
    assert_eq!(request["model"], "m:latest");
    assert_eq!(request["stream"], true);
    assert_eq!(request["truncate"], false);
    let message = |index: usize| {
        (&request["messages"][index]["role"], &request["messages"][index]["content"])
    };
    assert_eq!(message(0), (&json!("system"), &json!("be brief")));
    assert_eq!(message(1), (&json!("user"), &json!("what?")));
    assert_eq!(message(2), (&json!("assistant"), &json!("that.")));
    assert_eq!(message(3), (&json!("user"), &json!("why?")));
    let expected = json!({
        "num_predict": 7, "temperature": 0.5, "top_p": 0.25, "min_p": 0.5, "repeat_penalty": 1.5,
        "frequency_penalty": -0.5,
        "seed": 9_007_199_254_740_991_u64, "stop": ["\n"],
    });
    assert_eq!(request["options"], expected);
}

#[tokio::test]
async fn a_non_reasoning_model_gets_no_reasoning_effort() {
    let mock = MockOllama::new(&["m:latest"]);
    let error_body = json!({ "error": "\"m:latest\" does not support thinking" });
    mock.script(Script::Answer(400, error_body.to_string()));
    mock.script(Script::Stream(vec![final_frame()]));
    let (_root, addr) = start(&mock).await;
    let raw = RawInferenceRequest { reasoning_effort: Some("xhigh".into()), ..raw_request() };
    call_generate(&addr, raw, None).await.unwrap();
    let requests = mock.requests.lock().unwrap();
    assert_eq!((&requests[0]["think"], requests[1].get("think")), (&json!("high"), None));
}

#[tokio::test]
async fn a_completion_is_sent_raw_without_a_template() {
    let mock = MockOllama::new(&["m:latest"]);
    let frame = |text: &str, is_last: bool| {
        let frame = json!({"model": "m", "response": text, "done": is_last, "eval_count": 2});
        Ok::<_, std::io::Error>(Bytes::from(format!("{frame}\n")))
    };
    mock.script(Script::Stream(vec![frame(" upon", false), frame(" a", true)]));
    let (_root, addr) = start(&mock).await;
    let raw = RawInferenceRequest { task: Task::Completion("Once".into()), ..raw_request() };
    let generated = call_generate(&addr, raw, None).await.unwrap();
    assert_eq!(generated.text, " upon a");
    let request = mock.requests.lock().unwrap()[0].clone();
    assert_eq!((&request["raw"], &request["prompt"]), (&json!(true), &json!("Once")));
    assert_eq!((&request["stream"], &request["truncate"]), (&json!(true), &json!(false)));
    assert!(request.get("messages").is_none() && request["options"]["num_predict"].is_u64());
}

#[tokio::test]
async fn models_are_what_the_server_reports_and_embedders_do_not_chat() {
    let mock = MockOllama::new(&["embedder:latest", "llama3.2:3b"]);
    mock.script(Script::Stream(vec![final_frame()]));
    let (_root, addr) = start(&mock).await;
    let listed = models(&addr).await;
    assert_eq!(listed.len(), 2);
    assert_eq!(listed[0].capabilities(), ["embedding"]);
    assert!(listed[1].is_available);
    assert_eq!(listed[1].parameters, Some(3_212_749_888));
    assert_eq!(listed[1].context_length, Some(8192));
    assert_eq!(listed[1].quantization.as_deref(), Some("Q4_K_M"));
    assert!(listed[1].last_seen_ms > 0);
    assert_eq!(call_generate(&addr, raw_request(), None).await.unwrap().model, "llama3.2:3b");
}

#[tokio::test]
async fn a_cloud_model_gets_no_request_that_was_not_redacted() {
    let mock = MockOllama::new(&["big:120b-cloud", "small:3b"]);
    mock.script(Script::Stream(vec![final_frame()]));
    let (_root, addr) = start(&mock).await;
    assert_eq!(call_generate(&addr, raw_request(), None).await.unwrap().model, "small:3b");
    let result = call_generate(
        &addr,
        RawInferenceRequest { model: Some("big:120b-cloud".into()), ..raw_request() },
        None,
    )
    .await;
    assert!(matches!(result, Err(BackendError::UnknownModel { .. })), "{result:?}");
}

#[tokio::test]
async fn an_unknown_model_is_refused_and_the_known_are_listed() {
    let mock = MockOllama::new(&["a:latest", "b:latest"]);
    let (_root, addr) = start(&mock).await;
    let error = call_generate(
        &addr,
        RawInferenceRequest { model: Some("c".into()), ..raw_request() },
        None,
    )
    .await;
    let available = vec!["a:latest".to_owned(), "b:latest".to_owned()];
    assert_eq!(error, Err(BackendError::UnknownModel { model: "c".into(), available }));
}

#[tokio::test]
async fn a_missing_model_error_names_the_config_key_and_the_fix() {
    let cases: [(&[&str], _, _); 2] = [
        (&["a:latest"], Some("b"), "no model b (inference.ollama.model)"),
        (&[], None, "pull one"),
    ];
    for (models, configured, part) in cases {
        let url = MockOllama::new(models).serve().await;
        let (_root, addr) = backend(&url, configured, ServerTimeouts::default()).await;
        let Err(BackendError::Unavailable(reason)) =
            call_generate(&addr, raw_request(), None).await
        else {
            panic!("expected Unavailable for a missing model")
        };
        assert!(reason.contains(part), "{reason}");
    }
}

#[tokio::test]
async fn an_unreachable_server_is_reported_with_its_address_and_the_fix() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    drop(listener);
    let (_root, addr) = backend(&url, None, ServerTimeouts::default()).await;
    assert_eq!(models(&addr).await, []);
    let Err(BackendError::Unavailable(reason)) = call_generate(&addr, raw_request(), None).await
    else {
        panic!("expected Unavailable for an unreachable server")
    };
    assert!(reason.contains(&url) && reason.contains("OLLAMA_HOST"), "{reason}");
}

#[tokio::test]
async fn a_silent_server_is_absent_after_the_probe_timeout() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let timeouts = ServerTimeouts { probe: Duration::from_millis(50), ..ServerTimeouts::default() };
    let (_root, addr) = backend(&url, None, timeouts).await;
    assert!(matches!(
        call_generate(&addr, raw_request(), None).await,
        Err(BackendError::Unavailable(_))
    ));
}

#[tokio::test]
async fn a_non_ollama_server_counts_as_absent() {
    let app = Router::new().fallback(|| async { "<html>welcome</html>" });
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    let (_root, addr) = backend(&url, None, ServerTimeouts::default()).await;
    assert!(matches!(
        call_generate(&addr, raw_request(), None).await,
        Err(BackendError::Unavailable(_))
    ));
}

#[tokio::test]
async fn a_late_starting_server_is_discovered_and_model_details_are_cached() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    drop(listener);
    let (_root, addr) =
        backend(&format!("http://{address}"), None, ServerTimeouts::default()).await;
    assert_eq!(models(&addr).await, []);

    let mock = MockOllama::new(&["a:latest"]);
    let app = Router::new()
        .route("/api/tags", get(tags))
        .route("/api/show", post(show))
        .with_state(mock.clone());
    let listener = TcpListener::bind(address).await.unwrap();
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    let found = async {
        while models(&addr).await.is_empty() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        mock.set_models(&["a:latest", "b:latest"]);
        while models(&addr).await.len() < 2 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(30 * SECOND, found).await.unwrap();
    assert_eq!(mock.show_calls.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn server_errors_are_classified() {
    let cases = [
        (503, "{\"error\":\"server busy\"}", "retryable 503 None"),
        (429, "", "retryable 429 None"),
        (404, "{\"error\":\"model not found\"}", "unknown"),
        (500, "{\"error\":\"out of\\nmemory\"}", "failed: out of memory"),
        (400, "<html>", "rejected 400: status 400"),
        (502, "", "retryable 502 None"),
    ];
    let mock = MockOllama::new(&["a:latest"]);
    let (_root, addr) = start(&mock).await;
    for (status, body, expected) in cases {
        mock.script(Script::Answer(status, body.into()));
        let actual = match call_generate(&addr, raw_request(), None).await {
            Err(BackendError::RetryableStatus { status, retry_after, .. }) => {
                format!("retryable {status} {retry_after:?}")
            }
            Err(BackendError::UnknownModel { .. }) => "unknown".to_owned(),
            Err(BackendError::Rejected { status, reason, .. }) => {
                format!("rejected {status}: {reason}")
            }
            Err(BackendError::Failed { reason, .. }) => {
                reason.replace("the server returned an error", "failed")
            }
            other => panic!("{status}: {other:?}"),
        };
        assert_eq!(actual, expected, "{status}");
    }
}

#[tokio::test]
async fn an_answer_aborted_for_repetition_finishes_with_length() {
    let mock = MockOllama::new(&["a:latest"]);
    let (_root, addr) = start(&mock).await;
    mock.script(Script::Stream((0..31).map(|_| frame(" ha")).collect()));
    let answer = call_generate(&addr, raw_request(), None).await.unwrap();
    assert_eq!((answer.text, answer.finish_reason), (" ha".repeat(31), FinishReason::Length));
}

#[tokio::test]
async fn a_broken_stream_is_an_error() {
    let reset = || Err(std::io::ErrorKind::ConnectionReset.into());
    let line = |text: &'static str| Ok(Bytes::from_static(text.as_bytes()));
    let mock = MockOllama::new(&["a:latest"]);
    let (_root, addr) = start(&mock).await;
    let cases: [(Vec<Chunk>, &str); 4] = [
        (vec![frame("half"), line("{\"error\":\"out of memory\"}\n")], "out of memory"),
        (vec![frame("half")], "without its final frame"),
        (vec![frame("half"), line("gibberish\n")], "invalid frame"),
        (vec![frame("half"), line("{\"message\":{\"content\":\"cut")], "invalid frame"),
    ];
    for (chunks, expected) in cases {
        mock.script(Script::Stream(chunks));
        let Err(BackendError::Failed { reason, .. } | BackendError::Disconnected { reason, .. }) =
            call_generate(&addr, raw_request(), None).await
        else {
            panic!("{expected}")
        };
        assert!(reason.contains(expected), "{expected}: {reason}");
    }
    mock.script(Script::Stream(vec![reset()]));
    let error = call_generate(&addr, raw_request(), None).await;
    assert!(matches!(error, Err(BackendError::Unreachable(_))), "another backend may be tried");

    let upstream = script_endless_answer(&mock).await;
    let (sender, mut receiver) = mpsc::channel(4);
    let task = tokio::spawn(async move { call_generate(&addr, raw_request(), Some(sender)).await });
    assert_eq!(next_text(&mut receiver).await.as_deref(), Some("half"));
    upstream.send(reset()).await.unwrap();
    let error = task.await.unwrap();
    assert!(
        matches!(error, Err(BackendError::Disconnected { .. })),
        "a reset after the first token is a disconnect"
    );
}

#[tokio::test]
async fn a_stalled_server_times_out() {
    let mock = MockOllama::new(&["a:latest"]);
    let timeouts = ServerTimeouts {
        first_token: Duration::from_millis(100),
        between_tokens: Duration::from_millis(100),
        ..ServerTimeouts::default()
    };
    let (_root, addr) = backend(&mock.serve().await, None, timeouts).await;
    mock.script(Script::Hang);
    assert!(matches!(
        call_generate(&addr, raw_request(), None).await,
        Err(BackendError::Timeout { .. })
    ));
    let (sender, chunks) = mpsc::channel(4);
    sender.send(frame("half")).await.unwrap();
    mock.script(Script::Live(chunks));
    assert!(matches!(
        call_generate(&addr, raw_request(), None).await,
        Err(BackendError::Timeout { .. })
    ));
}

/// Scripts an endless answer; the returned sender closes when the client disconnects.
async fn script_endless_answer(mock: &MockOllama) -> mpsc::Sender<Chunk> {
    let (sender, chunks) = mpsc::channel(4);
    sender.send(frame("half")).await.unwrap();
    mock.script(Script::Live(chunks));
    sender
}

#[tokio::test]
async fn a_caller_disconnect_closes_the_upstream_request() {
    let mock = MockOllama::new(&["a:latest"]);
    let (_root, addr) = start(&mock).await;

    let upstream = script_endless_answer(&mock).await;
    let (sender, mut receiver) = mpsc::channel(4);
    let task = tokio::spawn({
        let addr = addr.clone();
        async move { call_generate(&addr, raw_request(), Some(sender)).await }
    });
    assert_eq!(next_text(&mut receiver).await.as_deref(), Some("half"));
    task.abort();
    tokio::time::timeout(SECOND, upstream.closed()).await.expect("the connection is closed");

    let upstream = script_endless_answer(&mock).await;
    let (sender, mut receiver) = mpsc::channel(4);
    let (result_tx, result_rx) = oneshot::channel();
    tokio::spawn(async move {
        let _ = result_tx.send(call_generate(&addr, raw_request(), Some(sender)).await);
    });
    assert_eq!(next_text(&mut receiver).await.as_deref(), Some("half"));
    drop(receiver);
    tokio::time::timeout(SECOND, upstream.closed()).await.expect("the connection is closed");
    assert_eq!(result_rx.await.unwrap(), Err(BackendError::Cancelled));
}

#[tokio::test]
async fn a_restart_clears_the_cached_server_state() {
    let mock = MockOllama::new(&["a:latest"]);
    let (root, addr) = start(&mock).await;
    let before = models(&addr).await;
    inject_fault(&root, NAME, InjectableFault::Error).await;
    assert_eq!(models(&addr).await[0].name, before[0].name);
    assert_eq!(mock.show_calls.load(Ordering::SeqCst), 2, "the model is described again");
}
