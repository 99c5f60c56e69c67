//! Tests of backend queues: fairness, wait estimates and load shedding.

use std::sync::Arc;
use std::time::Duration;

use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::{AnswerChunk, InferenceError, Tier};
use bizra_domain::rate::ClientIdentity;
use bizra_domain::request_record::Wait;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::inference_router::GenerationProgress;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::router::fixture::{BACKEND_MAILBOX_CAPACITY, RouterFixture, model, raw_request};
use crate::router::mock::{MockBackend, Mode, backend_info, no_retry_rules, router_over};
use crate::support::{SECOND, until};

const GREEDY: ClientIdentity = ClientIdentity::V4(1);
const MODEST: ClientIdentity = ClientIdentity::V4(2);

/// Starts a router with one backend that handles one request at a time in four seconds. If `is_warmed_up`, the router
/// has already measured that latency.
async fn slow_router(waiting_max: usize, is_warmed_up: bool) -> (Arc<RouterFixture>, MockBackend) {
    let edge = MockBackend::new("edge", Tier::Edge, 1, Mode::Works(4 * SECOND));
    let mut rules = no_retry_rules();
    rules.queued_max = waiting_max;
    let fixture = router_over(std::slice::from_ref(&edge), rules).await;
    if is_warmed_up {
        fixture.generate(None).await.unwrap();
    }
    (Arc::new(fixture), edge)
}

/// Spawns a request whose task returns the outcome and the elapsed time.
fn spawn_request(
    tasks: &mut JoinSet<(ClientIdentity, Result<Duration, InferenceError>, Duration)>,
    fixture: &Arc<RouterFixture>,
    client: ClientIdentity,
    wait: Duration,
) {
    let fixture = fixture.clone();
    tasks.spawn(async move {
        let started_at = Instant::now();
        let outcome = fixture.submit_as(client, raw_request(None), None, wait).await;
        (
            client,
            outcome.map(|answer| Duration::from_secs_f64(answer.times.waiting_ms() / 1e3)),
            started_at.elapsed(),
        )
    });
}

async fn wait_for_queue_len(fixture: &RouterFixture, count: usize) {
    let reached = async {
        while backend_info(fixture, "edge").await.queued != count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, reached).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_parallelism_queue_with_a_wait_estimate() {
    let (fixture, edge) = slow_router(8, false).await;
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        spawn_request(&mut tasks, &fixture, GREEDY, 100 * SECOND);
    }
    let mut waits: Vec<_> =
        tasks.join_all().await.into_iter().map(|it| it.1.unwrap().as_secs()).collect();
    waits.sort_unstable();
    assert_eq!(waits, [0, 4, 8]);
    assert_eq!((edge.call_count(), edge.peak_concurrency()), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn a_greedy_client_does_not_starve_another() {
    let (fixture, edge) = slow_router(8, true).await;
    let mut tasks = JoinSet::new();
    for _ in 0..40 {
        spawn_request(&mut tasks, &fixture, GREEDY, 1000 * SECOND);
    }
    wait_for_queue_len(&fixture, 8).await;
    for _ in 0..2 {
        spawn_request(&mut tasks, &fixture, MODEST, 1000 * SECOND);
    }
    let results = tasks.join_all().await;
    let results_of = |client| results.iter().filter(move |it| it.0 == client);
    let served = |client| results_of(client).filter(|it| it.1.is_ok()).count();
    assert_eq!(served(MODEST), 2, "its requests displace those of the greedy client");
    assert_eq!(served(GREEDY), 1 + 8 - 2);
    // After the running request, the two clients alternate: greedy, modest, greedy, modest.
    for (_, _, elapsed) in results_of(MODEST) {
        assert!(*elapsed <= 20 * SECOND, "{elapsed:?}");
    }
    for (_, outcome, _) in results_of(GREEDY).filter(|it| it.1.is_err()) {
        assert!(matches!(outcome, Err(InferenceError::Busy { .. })), "{outcome:?}");
    }
    assert_eq!(edge.peak_concurrency(), 1);
}

#[tokio::test(start_paused = true)]
async fn request_that_cannot_meet_its_deadline_is_shed_immediately() {
    let (fixture, edge) = slow_router(64, true).await;
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        spawn_request(&mut tasks, &fixture, GREEDY, 1000 * SECOND);
    }
    wait_for_queue_len(&fixture, 2).await;
    let started_at = Instant::now();
    let error = fixture.submit_as(GREEDY, raw_request(None), None, 15 * SECOND).await.unwrap_err();
    // One request runs and two wait: the next would start after those three, and take as long as each itself.
    assert_eq!(error, InferenceError::Busy { wait: 12 * SECOND });
    assert!(started_at.elapsed() < SECOND, "the request is shed immediately");
    let metrics = fixture.metrics.encode().unwrap();
    assert!(metrics.contains("bizra_inference_shed_total{backend=\"edge\"} 1"), "{metrics}");
    assert!(fixture.submit_as(GREEDY, raw_request(None), None, 18 * SECOND).await.is_ok());
    assert!(tasks.join_all().await.iter().all(|it| it.1.is_ok()));
    assert_eq!(edge.call_count(), 1 + 3 + 1);
}

#[tokio::test(start_paused = true)]
async fn a_queued_streaming_client_gets_its_position() {
    let (fixture, _edge) = slow_router(8, false).await;
    let mut tasks = JoinSet::new();
    for _ in 0..2 {
        spawn_request(&mut tasks, &fixture, GREEDY, 1000 * SECOND);
    }
    wait_for_queue_len(&fixture, 1).await;
    let (sender, mut progress) = mpsc::channel(64);
    let request = fixture.submit_as(GREEDY, raw_request(None), Some(sender), 1000 * SECOND);
    request.await.unwrap();
    let mut updates = Vec::new();
    while let Some(next) = progress.recv().await {
        updates.push(next);
    }
    assert_eq!(updates.pop(), Some(GenerationProgress::Chunk(AnswerChunk::Text("hello".into()))));
    let count = |ahead| {
        updates.iter().filter(|it| **it == GenerationProgress::Waiting(Wait::Queue(ahead))).count()
    };
    // Four seconds with one queued request ahead, then four more while that one runs.
    assert_eq!(
        (updates.first(), updates.last()),
        (
            Some(&GenerationProgress::Waiting(Wait::Queue(1))),
            Some(&GenerationProgress::Waiting(Wait::Queue(0)))
        )
    );
    assert!((3..=5).contains(&count(1)) && (3..=5).contains(&count(0)), "{updates:?}");
    assert!(tasks.join_all().await.iter().all(|it| it.1.is_ok()));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_request_frees_its_slot() {
    let (fixture, edge) = slow_router(8, false).await;
    edge.set(Mode::Hangs);
    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        spawn_request(&mut tasks, &fixture, GREEDY, 1000 * SECOND);
    }
    wait_for_queue_len(&fixture, 3).await;
    let started_at = Instant::now();
    tasks.shutdown().await;
    until(|| edge.cancelled() == 1).await;
    assert!(started_at.elapsed() < SECOND, "the cancellation reaches the backend within a second");
    wait_for_queue_len(&fixture, 0).await;
    assert_eq!(edge.call_count(), 1, "cancelled queued requests never reach the backend");
    edge.set(Mode::Works(SECOND));
    assert_eq!(fixture.generate(None).await.unwrap().times.waiting_ms(), 0.0);
    let info = backend_info(&fixture, "edge").await;
    assert_eq!((info.running, info.queued, info.breaker), (0, 0, "closed"));
    assert_eq!(info.first_token_p50, Some(SECOND));
}

#[tokio::test(start_paused = true)]
async fn a_backend_too_busy_to_list_its_models_keeps_them() {
    let local = MockBackend::new(
        "local",
        Tier::Local,
        BACKEND_MAILBOX_CAPACITY,
        Mode::Works(Duration::from_millis(20)),
    );
    let fixture = Arc::new(router_over(std::slice::from_ref(&local), no_retry_rules()).await);
    let named_request = || RawInferenceRequest { model: Some(model("local")), ..raw_request(None) };
    fixture.submit(named_request(), None, SECOND).await.unwrap();
    local.set(Mode::Hangs);
    let mut tasks = JoinSet::new();
    for _ in 0..BACKEND_MAILBOX_CAPACITY {
        let (fixture, raw) = (fixture.clone(), named_request());
        tasks.spawn(async move { fixture.submit(raw, None, 20 * SECOND).await });
    }
    until(|| local.call_count() == 1 + BACKEND_MAILBOX_CAPACITY).await;
    // By then the cached model list is stale, and the backend is too busy to refresh it.
    tokio::time::sleep(5 * SECOND).await;
    let error = fixture.submit(named_request(), None, SECOND).await.unwrap_err();
    assert!(matches!(error, InferenceError::Busy { .. } | InferenceError::Timeout), "{error}");
    let listed = fixture.router.models(Deadline::after(SECOND));
    let listed = listed.await.unwrap();
    assert_eq!(listed.iter().map(|it| &it.name).collect::<Vec<_>>(), [&model("local")]);
    assert!(listed[0].is_available, "a saturated backend is still available");
}
