//! Tests of streamed answers, over an inference actor that is scripted by the prompt.

use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_domain::inference::conversation::InferenceRequestKind;
use bizra_domain::inference::{
    AnswerChunk, GenerationResult, InferenceError, InferenceRequest, ModelInfo, Tier,
};
use bizra_domain::request_record::Wait;
use bizra_gates::constitution::Constitution;
use bizra_gates::gate;
use bizra_gates::gate::{GateContext, GateInput};
use bizra_gates::profile::GateProfile;
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::server::PeerAddr;
use bizra_omega::messages::addr::Reply;
use bizra_omega::messages::inference_router::{GenerationProgress, InferenceMsg, SignedAnswer};
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use bizra_proof::envelope::EnvelopeId;
use bizra_proof::reject::RejectCode;
use futures_util::StreamExt;
use serde_json::{Value, json};
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tower::ServiceExt;
use tracing::Dispatch;

use crate::http::fixture::{LOCAL, TestApp, handles, test_app_with_handles};
use crate::support::{SECOND, permanent, root, settings, unsigned_envelope};

/// Inference actor scripted by the prompt: `count`, `hang`, `busy`, `fail`, `fail later`, `refuse`, `too long`,
/// `unable`, `nothing`, `queue`, `time out`. Typed questions get a separate answer.
#[derive(Clone, Debug, Default)]
pub(crate) struct PromptScriptedActor {
    /// Notified when a hanging generation is cancelled.
    pub(crate) cancelled: Arc<Notify>,
    /// Requests received so far.
    pub(crate) requests: Arc<Mutex<Vec<InferenceRequest>>>,
}

impl Actor for PromptScriptedActor {
    type Msg = InferenceMsg;
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: InferenceMsg,
        context: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let (request_id, request, progress, reply) = match message {
            InferenceMsg::Generate { request_id, request, progress, reply, .. } => {
                (request_id, request, progress, reply)
            }
            InferenceMsg::UnlistedModel { reply, .. } => {
                reply.send(None);
                return Ok(());
            }
            InferenceMsg::Tokenize { reply, .. } => {
                reply.send(Ok(Default::default()));
                return Ok(());
            }
            InferenceMsg::KeepAlive { model, reply, .. } => {
                reply.send(Ok(model.unwrap_or_default()));
                return Ok(());
            }
            InferenceMsg::Models { reply } => {
                reply.send(vec![model(Tier::Edge), model(Tier::Local)]);
                return Ok(());
            }
            InferenceMsg::Ready { reply } => {
                reply.send(Ok(()));
                return Ok(());
            }
            InferenceMsg::Recommend { .. }
            | InferenceMsg::Backends { .. }
            | InferenceMsg::AdmitChoices { .. }
            | InferenceMsg::GenerateChoice { .. } => return Ok(()),
        };
        self.requests.lock().unwrap().push((*request).clone());
        if let Some(model) = request.model.clone().filter(|model| model != "scripted") {
            reply.send(Err(InferenceError::UnknownModel { model, tier: None, available: vec![] }));
            return Ok(());
        }
        let cancelled = self.cancelled.clone();
        context.spawn(async move {
            generate(request.task.prompt(), request_id, progress, reply, &cancelled).await
        });
        Ok(())
    }
}

async fn generate(
    prompt: &str,
    request_id: String,
    progress: Option<mpsc::Sender<GenerationProgress>>,
    mut reply: Reply<Result<Box<SignedAnswer>, InferenceError>>,
    cancelled: &Notify,
) {
    let send_progress = async |update: GenerationProgress| {
        if let Some(progress) = &progress {
            let _ = progress.send(update).await;
        }
    };
    let send_text = async |text: &str| {
        send_progress(GenerationProgress::Chunk(AnswerChunk::Text(text.to_owned()))).await
    };
    match prompt {
        "fail" => reply.send(Err(InferenceError::Unavailable("no model at /srv/m.gguf".into()))),
        "busy" => reply.send(Err(InferenceError::Busy { wait: Duration::from_millis(6100) })),
        "fail later" => {
            send_text("one").await;
            reply.send(Err(InferenceError::Failed("segment 7 of /srv/m.gguf".into())));
        }
        "queue" => {
            for ahead in [1, 0] {
                send_progress(GenerationProgress::Waiting(Wait::Queue(ahead))).await;
                tokio::time::sleep(2 * SECOND).await;
            }
            send_text("one").await;
            reply.send(Ok(Box::new(answer(request_id))));
        }
        "time out" => {
            tokio::time::sleep(3 * SECOND).await;
            reply.send(Err(InferenceError::Timeout));
        }
        "too long" => {
            reply.send(Err(InferenceError::TooLong { tokens: 9, context: 9 }));
        }
        "unable" => reply.send(Err(InferenceError::Unsupported {
            field: "grammar",
            reason: "no model here knows grammars".into(),
        })),
        prompt if prompt.starts_with("{\"state\"") => {
            let mut answer = answer(request_id);
            answer.generated.text = json!({ "q": { "type": "noul", "noul": 0.5 } }).to_string();
            reply.send(Ok(Box::new(answer)));
        }
        "refuse" => reply.send(Err(InferenceError::Refused {
            code: RejectCode::RejectGateIhsan,
            reason: "the harm is above 0.3".into(),
            receipt: Box::new(json!({ "passed": false })),
        })),
        "nothing" => {
            let mut answer = answer(request_id);
            answer.generated.text.clear();
            reply.send(Ok(Box::new(answer)));
        }
        "hang" => {
            send_text("one").await;
            reply.closed().await;
            cancelled.notify_one();
        }
        _ => {
            for text in ["one ", "\u{6f22}\n\n", "data: three"] {
                send_text(text).await;
            }
            reply.send(Ok(Box::new(answer(request_id))));
        }
    }
}

/// Returns a model that has the same name in every tier.
fn model(tier: Tier) -> ModelInfo {
    ModelInfo {
        backend_parallel: None,
        supports_tools: false,
        supports_images: false,
        request_kinds: vec![InferenceRequestKind::Chat, InferenceRequestKind::Completion],
        footprint: Default::default(),
        is_external: false,
        is_demo: false,
        aliases: Vec::new(),
        name: "hub/s:latest".into(),
        tier,
        backend: tier.as_str().to_lowercase(),
        parameters: None,
        quantization: None,
        context_length: None,
        is_available: true,
        is_loaded: true,
        last_seen_ms: 1999,
        note: None,
    }
}

pub(crate) fn envelope() -> Value {
    let gates = json!([{ "gate": "harm", "score": 0.0 }, { "gate": "snr", "score": null }]);
    json!({
        "id": "pci_01",
        "gates": { "input": { "passed": true, "gates": gates }, "system": null },
    })
}

fn answer(request_id: String) -> SignedAnswer {
    let (constitution, context) = (Constitution::default(), GateContext::default());
    let prompt = GateInput::from_plain_text("Count.");
    let receipt = gate::run(&constitution, GateProfile::InferenceInput, prompt, &context);
    SignedAnswer {
        omitted_images: 0,
        request_id,
        requested_tier: Some(Tier::Local),
        tier: Tier::Edge,
        is_degraded: true,
        attempts: vec![],
        fallbacks: vec![],
        times: Default::default(),
        tokens_per_second: Some(2000.0),
        cache_miss: None,
        hit_lowered_limit: false,
        generated: GenerationResult {
            text: "one \u{6f22}\n\ndata: three".into(),
            model: "scripted".into(),
            model_digest: Some("blake3:00".into()),
            prompt_tokens: 1,
            completion_tokens: 3,
            time_to_first_token: Duration::from_millis(1),
            duration: Duration::from_millis(2),

            ..GenerationResult::default()
        },
        elapsed: Duration::from_millis(3),
        envelope: unsigned_envelope(EnvelopeId([1; 16]), envelope()),
        salt: Some(bizra_proof::question::Salt([2; 16])),
        receipts: vec![("input", receipt)],
    }
}

pub(crate) struct ScriptedApp {
    pub(crate) app: TestApp,
    pub(crate) cancelled: Arc<Notify>,
    pub(crate) requests: Arc<Mutex<Vec<InferenceRequest>>>,
    _root: RootSupervisor,
}

pub(crate) async fn start_scripted_app(limits: HttpLimits) -> ScriptedApp {
    let settings = settings();
    let scripted = PromptScriptedActor::default();
    let (cancelled, requests) = (scripted.cancelled.clone(), scripted.requests.clone());
    let make_actor = move || scripted.clone();
    let (spec, inference) = ChildSpec::for_actor(
        "inference-router",
        permanent(),
        SECOND,
        8,
        &settings.metrics,
        make_actor,
    );
    let root = root(&settings, vec![spec]).await;
    let mut handles = handles(&settings.metrics);
    handles.inference = inference;
    let app = test_app_with_handles(handles, settings.metrics, AuthMode::Local, limits);
    ScriptedApp { app, cancelled, requests, _root: root }
}

/// Requests a stream; returns the status, the content type and the event stream.
async fn request_stream(app: &TestApp, prompt: &str) -> (u16, String, BodyDataStream) {
    let body = json!({ "prompt": prompt, "stream": true }).to_string();
    let mut request = app
        .request(Method::POST, "/api/v1/inference/generate")
        .header("x-request-id", "mine")
        // If the stream were compressed, the code below could not parse it.
        .header("accept-encoding", "gzip")
        .body(Body::from(body))
        .unwrap();
    request.extensions_mut().insert(PeerAddr(LOCAL.parse().unwrap()));
    let response = app.router.clone().oneshot(request).await.unwrap();
    let content_type = response.headers()[header::CONTENT_TYPE].to_str().unwrap().to_owned();
    (response.status().as_u16(), content_type, response.into_body().into_data_stream())
}

/// Collects the name and data of every event.
async fn collect_events(mut stream: BodyDataStream) -> Vec<(String, Value)> {
    let mut text = Vec::new();
    while let Some(chunk) = stream.next().await {
        text.extend(chunk.unwrap());
    }
    let text = String::from_utf8(text).unwrap();
    let parse_event = |block: &str| {
        let (name, data) = block.strip_prefix("event: ")?.split_once("\ndata: ")?;
        Some((name.to_owned(), serde_json::from_str(data).unwrap()))
    };
    text.split("\n\n").filter_map(parse_event).collect()
}

#[tokio::test]
async fn text_is_streamed_in_chunks_and_the_proof_comes_last() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    let (status, content_type, stream) = request_stream(&fixture.app, "count").await;
    assert_eq!((status, content_type.as_str()), (200, "text/event-stream"));
    let events = collect_events(stream).await;
    let (last, tokens) = events.split_last().unwrap();
    let text: String = tokens
        .iter()
        .map(|(name, data)| {
            assert_eq!(name, "token");
            data["text"].as_str().unwrap()
        })
        .collect();
    assert_eq!(last.0, "done");
    assert_eq!(last.1["text"], text);
    assert_eq!(last.1["request_id"], "mine");
    assert_eq!(last.1["envelope"], envelope());
    assert_eq!((&last.1["tier"], &last.1["requested_tier"]), (&json!("Edge"), &json!("Local")));
    assert_eq!((&last.1["degraded"], &last.1["tokens_per_second"]), (&json!(true), &json!(2000.0)));
}

#[tokio::test]
async fn a_failure_before_the_first_chunk_is_an_http_error() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    let (status, content_type, mut stream) = request_stream(&fixture.app, "fail").await;
    assert_eq!((status, content_type.as_str()), (503, "application/json"));
    let body = stream.next().await.unwrap().unwrap();
    let error: Value = serde_json::from_slice(&body).unwrap();
    assert_eq!(error["code"], "INFERENCE_UNAVAILABLE");
    assert_eq!(error["error"], "no model at /srv/m.gguf", "the error should name the cause");
}

#[tokio::test]
async fn a_shed_request_gets_retry_after() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    for body in ["{\"prompt\":\"busy\"}", "{\"prompt\":\"busy\",\"stream\":true}"] {
        let answer = fixture.app.post("/api/v1/inference/generate", body).await;
        answer.assert_error(503, "INFERENCE_BUSY");
        assert_eq!(
            answer.headers["retry-after"], "5",
            "Retry-After is capped because clients wait silently"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn client_timeout_headers_limit_a_non_streamed_answer() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    for (header_name, value, seconds) in [
        ("x-stainless-read-timeout", "10.0", Some(9)),
        ("x-stainless-timeout", "100", Some(98)),
        ("x-stainless-timeout", "0", None),
        ("x-stainless-read-timeout", "-1", None),
        ("x-stainless-read-timeout", "nan", None),
        ("x-stainless-read-timeout", "1e19", None),
        ("x-stainless-read-timeout", "soon", None),
    ] {
        let body = Body::from("{\"prompt\":\"hang\"}");
        let request = fixture.app.request(Method::POST, "/api/v1/inference/generate");
        let request = request.header(header_name, value).body(body).unwrap();
        let started_at = Instant::now();
        let answer = tokio::time::timeout(1000 * SECOND, fixture.app.send(request, LOCAL)).await;
        if let Ok(answer) = &answer {
            answer.assert_error(504, "TIMEOUT");
            assert_eq!(answer.headers["x-should-retry"], "false");
        }
        let elapsed_secs = answer.is_ok().then(|| started_at.elapsed().as_secs());
        assert_eq!(elapsed_secs, seconds, "{header_name}: {value}");
    }
}

#[tokio::test]
async fn streams_disable_proxy_buffering() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    let chat = json!({ "stream": true, "messages": [{ "role": "user", "content": "count" }] });
    for (path, body) in [
        ("/api/v1/inference/generate", json!({ "prompt": "count", "stream": true })),
        ("/v1/completions", json!({ "prompt": "count", "stream": true })),
        ("/v1/chat/completions", chat),
    ] {
        let answer = fixture.app.post(path, body.to_string()).await;
        assert_eq!(answer.status, 200, "{path}");
        assert_eq!(answer.headers["x-accel-buffering"], "no", "{path}");
        assert_eq!(answer.headers[header::CACHE_CONTROL], "no-cache", "{path}");
    }
}

/// Captures this thread's log output until the guard is dropped.
fn capture_logs() -> (Arc<Mutex<Vec<u8>>>, tracing::subscriber::DefaultGuard) {
    let logs = Arc::<Mutex<Vec<u8>>>::default();
    let writer = Arc::clone(&logs);
    let make_writer = move || Writer(Arc::clone(&writer));
    let subscriber = tracing_subscriber::fmt().json().with_writer(make_writer).finish();
    // With a single subscriber, tracing takes a callsite's interest from the first thread that reaches it, so another
    // test's thread could disable the callsite for this one too.
    static EXTRA_DISPATCHER: OnceLock<Dispatch> = OnceLock::new();
    EXTRA_DISPATCHER.get_or_init(|| Dispatch::new(tracing_subscriber::registry()));
    (logs, tracing::subscriber::set_default(subscriber))
}

struct Writer(Arc<Mutex<Vec<u8>>>);

impl std::io::Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_begins_within_a_second_and_is_never_silent_for_longer() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    let started_at = Instant::now();
    let (status, _, mut stream) = request_stream(&fixture.app, "queue").await;
    assert_eq!((status, started_at.elapsed().as_secs()), (200, 1));
    let (mut text, mut last) = (String::new(), Instant::now());
    while let Some(chunk) = stream.next().await {
        assert!(last.elapsed() <= SECOND + SECOND / 100, "{:?} after {text}", last.elapsed());
        text.push_str(std::str::from_utf8(&chunk.unwrap()).unwrap());
        last = Instant::now();
    }
    assert!(text.contains(": position 1 in the queue\n\n"), "{text}");
    assert!(text.contains("event: token\ndata: {\"text\":\"one\"}\n\nevent: done"), "{text}");
}

#[tokio::test(start_paused = true)]
async fn a_failure_after_the_headers_is_an_error_event_and_is_logged() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    let (logs, _guard) = capture_logs();
    let (status, _, stream) = request_stream(&fixture.app, "time out").await;
    assert_eq!(status, 200);
    let events = collect_events(stream).await;
    assert_eq!((events[0].0.as_str(), &events[0].1["code"]), ("error", &json!("TIMEOUT")));
    let logs = String::from_utf8(logs.lock().unwrap().clone()).unwrap();
    let line = logs.lines().find(|line| line.contains("\"message\":\"request\"")).unwrap();
    let fields = &serde_json::from_str::<Value>(line).unwrap()["fields"];
    assert_eq!((&fields["status"], &fields["code"]), (&json!(200), &json!("TIMEOUT")), "{line}");
}

#[tokio::test]
async fn a_late_failure_is_an_event_without_internal_details() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    let (status, _, stream) = request_stream(&fixture.app, "fail later").await;
    assert_eq!(status, 200);
    let events = collect_events(stream).await;
    assert_eq!(events[0], ("token".to_owned(), json!({ "text": "one" })));
    let (name, error) = &events[1];
    assert_eq!((name.as_str(), &error["code"]), ("error", &json!("INFERENCE_FAILED")));
    assert_eq!(error["request_id"], "mine");
    assert!(!error.to_string().contains("/srv"), "{error}");
}

#[tokio::test]
async fn generation_stops_when_the_client_disconnects() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    let (_, _, mut stream) = request_stream(&fixture.app, "hang").await;
    assert!(stream.next().await.is_some());
    drop(stream);
    tokio::time::timeout(SECOND, fixture.cancelled.notified())
        .await
        .expect("generation should stop");
    let text = fixture.app.metrics.encode().unwrap();
    assert!(text.contains("bizra_http_requests_in_flight 0"), "{text}");
}

#[tokio::test]
async fn a_stream_ends_at_its_deadline() {
    let limits =
        HttpLimits { generate_timeout: Duration::from_millis(200), ..HttpLimits::default() };
    let fixture = start_scripted_app(limits).await;
    let (status, _, stream) = request_stream(&fixture.app, "hang").await;
    assert_eq!(status, 200);
    let events = tokio::time::timeout(10 * SECOND, collect_events(stream))
        .await
        .expect("the stream should end");
    assert_eq!(events.last().unwrap().1["code"], "TIMEOUT");
    tokio::time::timeout(SECOND, fixture.cancelled.notified())
        .await
        .expect("generation should stop");
}

#[tokio::test]
async fn a_non_streaming_request_gets_the_complete_answer() {
    let fixture = start_scripted_app(HttpLimits::default()).await;
    let response = fixture.app.post("/api/v1/inference/generate", "{\"prompt\":\"count\"}").await;
    assert_eq!((response.status, &response.json["completion_tokens"]), (200, &json!(3)));
    assert_eq!(
        response.json["request_id"].as_str(),
        response.headers["x-request-id"].to_str().ok()
    );
    for key in ["attempts", "finish_reason", "duration_ms", "ttft_ms", "model", "prompt_tokens"] {
        assert!(!response.json[key].is_null(), "{key}");
    }
}
