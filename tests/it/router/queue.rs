//! Tests of backend queues: fairness, wait estimates and load shedding.

use std::sync::Arc;
use std::time::Duration;

use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::inference::{AnswerChunk, InferenceError, Tier};
use bizra_domain::rate::ClientIdentity;
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::inference_router::GenerationProgress;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::router::double::{MockBackend, Mode, info, no_retry_rules, router_over};
use crate::router::fixture::{BACKEND_PLACES, RouterFixture, model, raw};
use crate::support::{SECOND, until};

const GREEDY: ClientIdentity = ClientIdentity::V4(1);
const MODEST: ClientIdentity = ClientIdentity::V4(2);

/// Starts a router with one backend that handles one request at a time in four seconds. If `is_known`, the router has
/// already measured that latency.
async fn slow_house(waiting_max: usize, is_known: bool) -> (Arc<RouterFixture>, MockBackend) {
    let edge = MockBackend::new("edge", Tier::Edge, 1, Mode::Works(4 * SECOND));
    let mut rules = no_retry_rules();
    rules.waiting_max = waiting_max;
    let house = router_over(std::slice::from_ref(&edge), rules).await;
    if is_known {
        house.generate(None).await.unwrap();
    }
    (Arc::new(house), edge)
}

/// Spawns a request whose task returns the outcome and the elapsed time.
fn ask(
    tasks: &mut JoinSet<(ClientIdentity, Result<Duration, InferenceError>, Duration)>,
    house: &Arc<RouterFixture>,
    client: ClientIdentity,
    wait: Duration,
) {
    let house = house.clone();
    tasks.spawn(async move {
        let began = Instant::now();
        let outcome = house.ask_as(client, raw(None), None, wait).await;
        (client, outcome.map(|answer| answer.queued), began.elapsed())
    });
}

async fn queued(house: &RouterFixture, count: usize) {
    let reached = async {
        while info(house, "edge").await.queued != count {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, reached).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn requests_beyond_the_parallelism_queue_with_a_wait_estimate() {
    let (house, edge) = slow_house(8, false).await;
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        ask(&mut tasks, &house, GREEDY, 100 * SECOND);
    }
    let mut waits: Vec<_> =
        tasks.join_all().await.into_iter().map(|it| it.1.unwrap().as_secs()).collect();
    waits.sort_unstable();
    assert_eq!(waits, [0, 4, 8]);
    assert_eq!((edge.call_count(), edge.peak_concurrency()), (3, 1));
}

#[tokio::test(start_paused = true)]
async fn a_greedy_client_does_not_starve_another() {
    let (house, edge) = slow_house(8, true).await;
    let mut tasks = JoinSet::new();
    for _ in 0..40 {
        ask(&mut tasks, &house, GREEDY, 1000 * SECOND);
    }
    queued(&house, 8).await;
    for _ in 0..2 {
        ask(&mut tasks, &house, MODEST, 1000 * SECOND);
    }
    let ended = tasks.join_all().await;
    let of = |client| ended.iter().filter(move |it| it.0 == client);
    let served = |client| of(client).filter(|it| it.1.is_ok()).count();
    assert_eq!(served(MODEST), 2, "there was room for it at the greedy one's cost");
    assert_eq!(served(GREEDY), 1 + 8 - 2);
    // After the running request, the two clients alternate: greedy, modest, greedy, modest.
    for (_, _, took) in of(MODEST) {
        assert!(*took <= 20 * SECOND, "{took:?}");
    }
    for (_, outcome, _) in of(GREEDY).filter(|it| it.1.is_err()) {
        assert!(matches!(outcome, Err(InferenceError::Busy { .. })), "{outcome:?}");
    }
    assert_eq!(edge.peak_concurrency(), 1);
}

#[tokio::test(start_paused = true)]
async fn who_cannot_be_served_in_time_is_told_so_at_once() {
    let (house, edge) = slow_house(64, true).await;
    let mut tasks = JoinSet::new();
    for _ in 0..3 {
        ask(&mut tasks, &house, GREEDY, 1000 * SECOND);
    }
    queued(&house, 2).await;
    let began = Instant::now();
    let error = house.ask_as(GREEDY, raw(None), None, 15 * SECOND).await.unwrap_err();
    // One request runs and two wait: the next would start after those three, and take as long as each itself.
    assert_eq!(error, InferenceError::Busy { wait: 12 * SECOND });
    assert!(began.elapsed() < SECOND, "it is told at once");
    let metrics = house.metrics.encode().unwrap();
    assert!(metrics.contains("bizra_inference_shed_total{backend=\"edge\"} 1"), "{metrics}");
    assert!(house.ask_as(GREEDY, raw(None), None, 18 * SECOND).await.is_ok());
    assert!(tasks.join_all().await.iter().all(|it| it.1.is_ok()));
    assert_eq!(edge.call_count(), 1 + 3 + 1);
}

#[tokio::test(start_paused = true)]
async fn a_queued_streaming_client_gets_its_position() {
    let (house, _edge) = slow_house(8, false).await;
    let mut tasks = JoinSet::new();
    for _ in 0..2 {
        ask(&mut tasks, &house, GREEDY, 1000 * SECOND);
    }
    queued(&house, 1).await;
    let (sender, mut progress) = mpsc::channel(64);
    let asked = house.ask_as(GREEDY, raw(None), Some(sender), 1000 * SECOND);
    asked.await.unwrap();
    let mut told = Vec::new();
    while let Some(next) = progress.recv().await {
        told.push(next);
    }
    assert_eq!(told.pop(), Some(GenerationProgress::Chunk(AnswerChunk::Text("hello".into()))));
    let count = |ahead| told.iter().filter(|it| **it == GenerationProgress::Queued(ahead)).count();
    // Four seconds with one queued request ahead, then four more while that one runs.
    assert_eq!(
        (told.first(), told.last()),
        (Some(&GenerationProgress::Queued(1)), Some(&GenerationProgress::Queued(0)))
    );
    assert!((3..=5).contains(&count(1)) && (3..=5).contains(&count(0)), "{told:?}");
    assert!(tasks.join_all().await.iter().all(|it| it.1.is_ok()));
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_request_frees_its_slot() {
    let (house, edge) = slow_house(8, false).await;
    edge.set(Mode::Hangs);
    let mut tasks = JoinSet::new();
    for _ in 0..4 {
        ask(&mut tasks, &house, GREEDY, 1000 * SECOND);
    }
    queued(&house, 3).await;
    let began = Instant::now();
    tasks.shutdown().await;
    until(|| edge.cancelled() == 1).await;
    assert!(began.elapsed() < SECOND, "the backend hears of it within a second");
    queued(&house, 0).await;
    assert_eq!(edge.call_count(), 1, "nobody was asked for who had left");
    edge.set(Mode::Works(SECOND));
    assert_eq!(house.generate(None).await.unwrap().queued, Duration::ZERO);
    let info = info(&house, "edge").await;
    assert_eq!((info.running, info.queued, info.breaker), (0, 0, "closed"));
    assert_eq!(info.first_token_p50, Some(SECOND));
}

#[tokio::test(start_paused = true)]
async fn a_backend_too_busy_to_list_its_models_keeps_them() {
    let local = MockBackend::new(
        "local",
        Tier::Local,
        BACKEND_PLACES,
        Mode::Works(Duration::from_millis(20)),
    );
    let house = Arc::new(router_over(std::slice::from_ref(&local), no_retry_rules()).await);
    let named = || RawInferenceRequest { model: Some(model("local")), ..raw(None) };
    house.ask(named(), None, SECOND).await.unwrap();
    local.set(Mode::Hangs);
    let mut held = JoinSet::new();
    for _ in 0..BACKEND_PLACES {
        let (house, raw) = (house.clone(), named());
        held.spawn(async move { house.ask(raw, None, 20 * SECOND).await });
    }
    until(|| local.call_count() == 1 + BACKEND_PLACES).await;
    // By then the cached model list is stale, and the backend is too busy to refresh it.
    tokio::time::sleep(5 * SECOND).await;
    let error = house.ask(named(), None, SECOND).await.unwrap_err();
    assert!(matches!(error, InferenceError::Busy { .. } | InferenceError::Timeout), "{error}");
    let listed = house.router.models(Deadline::after(SECOND));
    let listed = listed.await.unwrap();
    assert_eq!(listed.iter().map(|it| &it.name).collect::<Vec<_>>(), [&model("local")]);
    assert!(listed[0].is_available, "it works, on as much as it can");
}
