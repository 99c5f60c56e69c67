//! Tests of failover, retries and circuit breakers, as seen by callers and by the failing backends.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bizra_domain::inference::{BackendError, InferenceError, Tier, TimeoutStage};
use bizra_omega::actors::inference_router::NAME;
use bizra_omega::messages::event::{Event, EventOrLag, InferenceEvent, Topic};
use bizra_omega::messages::supervisor::InjectableFault;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::router::fixture::{outcomes, raw_request};
use crate::router::mock::{MockBackend, Mode, backend_info, no_retry_rules, router_over};
use crate::support::{SECOND, inject_fault, until};

const QUICK: Mode = Mode::Works(Duration::from_millis(20));

fn connection_refused() -> Mode {
    Mode::Fails(BackendError::Unreachable("connection refused".into()))
}

fn overloaded(retry_after_s: Option<u64>) -> Mode {
    let retry_after = retry_after_s.map(Duration::from_secs);
    Mode::Fails(BackendError::RetryableStatus { backend: "a".into(), status: 503, retry_after })
}

#[tokio::test(start_paused = true)]
async fn no_request_fails_when_one_of_two_equal_backends_is_killed_under_load() {
    let [a, b] = ["a", "b"].map(|name| MockBackend::new(name, Tier::Local, 8, QUICK));
    let fixture = Arc::new(router_over(&[a.clone(), b.clone()], rules_with_breaker()).await);
    let done = Arc::new(AtomicUsize::new(0));
    let mut workers = JoinSet::new();
    for _ in 0..16 {
        let (fixture, done) = (fixture.clone(), done.clone());
        workers.spawn(async move {
            for _ in 0..25 {
                let answer = fixture.generate(Some("local")).await.expect("no request fails");
                assert!(!answer.is_degraded);
                done.fetch_add(1, Ordering::SeqCst);
            }
        });
    }
    until(|| done.load(Ordering::SeqCst) >= 100).await;
    let (share_of_a, share_of_b) = (a.call_count(), b.call_count());
    assert!(share_of_a.abs_diff(share_of_b) <= 20, "{share_of_a} and {share_of_b}");
    a.set(connection_refused());
    while let Some(worker) = workers.join_next().await {
        worker.unwrap();
    }
    assert_eq!(done.load(Ordering::SeqCst), 400);
    // The requests in flight, plus a few more until the breaker opened.
    assert!(a.call_count() <= share_of_a + 8 + 16, "{} after {share_of_a}", a.call_count());
    assert_eq!(backend_info(&fixture, "a").await.breaker, "open");
    assert_eq!(backend_info(&fixture, "a").await.last_error.unwrap().class, "unavailable");
}

fn rules_with_breaker() -> bizra_omega::actors::inference_router::RoutingRules {
    let mut rules = no_retry_rules();
    rules.breaker = Default::default();
    rules
}

#[tokio::test(start_paused = true)]
async fn an_open_breaker_allows_exactly_one_probe() {
    let local = MockBackend::new("local", Tier::Local, 8, connection_refused());
    let edge = MockBackend::new("edge", Tier::Edge, 8, QUICK);
    let fixture = Arc::new(router_over(&[edge, local.clone()], rules_with_breaker()).await);
    let mut events = fixture.events.subscribe(Topic::Inference);
    let generate_many = async |count: usize| {
        let mut tasks = JoinSet::new();
        for _ in 0..count {
            let fixture = fixture.clone();
            tasks.spawn(async move { fixture.generate(Some("local")).await.unwrap() });
        }
        tasks.join_all().await
    };
    for _ in 0..5 {
        assert_eq!(outcomes(&generate_many(1).await[0])[0].2, "unavailable");
    }
    assert_eq!(local.call_count(), 6, "five requests and the canary");
    for answer in generate_many(20).await {
        let expected = [(Tier::Local, "local", "open"), (Tier::Edge, "edge", "ok")];
        assert_eq!(outcomes(&answer), expected);
        assert!(answer.is_degraded);
    }
    assert_eq!(local.call_count(), 6, "an open breaker lets no request through");
    // After 30 seconds the breaker is half-open: one of many requests is the probe, and it is slow.
    tokio::time::sleep(30 * SECOND).await;
    // A scrape shows the state change even though no request was made.
    let scraped = fixture.metrics.encode().unwrap();
    let series = "bizra_inference_breaker{backend=\"local\",state=\"half_open\"} 1";
    assert!(scraped.contains(series), "{scraped}");
    local.set(Mode::Hangs);
    let probe = tokio::spawn({
        let fixture = fixture.clone();
        async move { fixture.generate(Some("local")).await }
    });
    until(|| local.call_count() == 7).await;
    assert_eq!(backend_info(&fixture, "local").await.breaker, "half_open");
    generate_many(20).await;
    assert_eq!(local.call_count(), 7, "there is one probe");
    local.set(connection_refused());
    probe.await.unwrap().unwrap();
    assert_eq!(backend_info(&fixture, "local").await.breaker, "open");
    // The breaker now stays open twice as long.
    tokio::time::sleep(59 * SECOND).await;
    local.set(QUICK);
    generate_many(5).await;
    assert_eq!(local.call_count(), 8, "only one canary request followed the failed probe");
    tokio::time::sleep(SECOND).await;
    assert_eq!(generate_many(1).await[0].tier, Tier::Local);
    assert!(generate_many(5).await.iter().all(|answer| answer.tier == Tier::Local));
    assert_eq!(backend_info(&fixture, "local").await.breaker, "closed");

    let mut changes = Vec::new();
    while changes.len() < 3 {
        let Some(EventOrLag::Event(published)) = events.next().await else {
            panic!("expected an event without lag")
        };
        match published.event {
            Event::Inference(InferenceEvent::BreakerOpened { backend, seconds }) => {
                changes.push((backend, Some(seconds)));
            }
            Event::Inference(InferenceEvent::BreakerClosed { backend }) => {
                changes.push((backend, None));
            }
            _ => {}
        }
    }
    let local = |seconds| ("local".to_owned(), seconds);
    assert_eq!(changes, [local(Some(30)), local(Some(60)), local(None)]);
}

#[tokio::test(start_paused = true)]
async fn a_backend_is_not_blamed_for_request_caller_or_node_errors() {
    let rejected = BackendError::Rejected { backend: "a".into(), status: 400, reason: "no".into() };
    let timeout = BackendError::Timeout { backend: "a".into(), stage: TimeoutStage::Total };
    for error in
        [rejected, timeout, BackendError::Cancelled, BackendError::Unavailable("no".into())]
    {
        let a = MockBackend::new("a", Tier::Edge, 8, Mode::Fails(error.clone()));
        let fixture = router_over(std::slice::from_ref(&a), rules_with_breaker()).await;
        for _ in 0..30 {
            fixture.generate(None).await.unwrap_err();
        }
        assert_eq!(a.call_count(), 30, "{error}");
        assert_eq!(backend_info(&fixture, "a").await.breaker, "closed", "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_caller_sees_request_errors_but_not_internal_ones() {
    for (status, is_client_error) in [(400, true), (422, true), (401, false), (404, false)] {
        let error = BackendError::Rejected { backend: "a".into(), status, reason: "no".into() };
        let a = MockBackend::new("a", Tier::Edge, 8, Mode::Fails(error));
        let error = router_over(&[a], no_retry_rules()).await.generate(None).await.unwrap_err();
        assert_eq!(error == InferenceError::Rejected("no".into()), is_client_error, "{error}");
    }
}

#[tokio::test(start_paused = true)]
async fn in_an_outage_retries_are_a_tenth_of_the_requests() {
    let mut rules = no_retry_rules();
    rules.retry = Default::default();
    let a = MockBackend::new("a", Tier::Edge, 64, overloaded(None));
    let fixture = Arc::new(router_over(std::slice::from_ref(&a), rules).await);
    let mut tasks = JoinSet::new();
    for number in 0..500 {
        let fixture = fixture.clone();
        tasks.spawn(async move {
            tokio::time::sleep(Duration::from_millis(number)).await;
            fixture.generate(None).await.unwrap_err()
        });
    }
    for error in tasks.join_all().await {
        assert!(matches!(error, InferenceError::Busy { .. }), "{error:?}");
    }
    // The initial retry budget, plus a tenth of the requests.
    let extra = a.call_count() - 500;
    assert!((50..=60).contains(&extra), "{extra}");
}

#[tokio::test(start_paused = true)]
async fn a_transient_failure_is_retried_and_retry_after_is_honoured() {
    let mut rules = no_retry_rules();
    rules.retry = Default::default();
    let a = MockBackend::new("a", Tier::Edge, 8, overloaded(Some(3)));
    let fixture = Arc::new(router_over(std::slice::from_ref(&a), rules).await);
    let started_at = Instant::now();
    let request = tokio::spawn({
        let fixture = fixture.clone();
        async move { fixture.generate(None).await }
    });
    until(|| a.call_count() == 1).await;
    a.set(QUICK);
    let answer = request.await.unwrap().unwrap();
    assert!(started_at.elapsed() >= 3 * SECOND && started_at.elapsed() < 4 * SECOND);
    let expected = [(Tier::Edge, "a", "busy"), (Tier::Edge, "a", "ok")];
    assert_eq!(outcomes(&answer), expected);
    // No retry if the requested delay exceeds the maximum or the caller's deadline.
    for (retry_after_s, wait) in [(60, 100 * SECOND), (4, 3 * SECOND)] {
        a.set(overloaded(Some(retry_after_s)));
        let before = a.call_count();
        let error = fixture.submit(raw_request(None), None, wait).await.unwrap_err();
        assert_eq!(error, InferenceError::Busy { wait: Duration::from_secs(retry_after_s) });
        assert_eq!(a.call_count(), before + 1);
    }
}

#[tokio::test(start_paused = true)]
async fn a_first_token_timeout_is_not_retried() {
    let mut rules = no_retry_rules();
    rules.retry = Default::default();
    let first_token_timeout =
        || BackendError::Timeout { backend: "local".into(), stage: TimeoutStage::FirstToken };
    let local = MockBackend::new("local", Tier::Local, 8, Mode::Fails(first_token_timeout()));
    let edge = MockBackend::new("edge", Tier::Edge, 8, QUICK);
    let fixture = router_over(&[edge.clone(), local.clone()], rules).await;
    assert!(fixture.generate(Some("local")).await.unwrap().is_degraded);
    assert_eq!(local.call_count(), 1);
    edge.set(Mode::Fails(first_token_timeout()));
    assert_eq!(fixture.generate(Some("local")).await.unwrap_err(), InferenceError::Timeout);
    assert_eq!((local.call_count(), edge.call_count()), (2, 2));
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_the_router_closes_its_breakers() {
    let local = MockBackend::new("local", Tier::Local, 8, connection_refused());
    let edge = MockBackend::new("edge", Tier::Edge, 8, QUICK);
    let fixture = router_over(&[edge, local.clone()], rules_with_breaker()).await;
    for _ in 0..5 {
        fixture.generate(Some("local")).await.unwrap();
    }
    for _ in 0..2 {
        let answer = fixture.generate(Some("local")).await.unwrap();
        assert_eq!(outcomes(&answer)[0], (Tier::Local, "local", "open"));
    }
    assert_eq!(local.call_count(), 6, "five requests and the canary");
    let metrics = fixture.metrics.encode().unwrap();
    for line in [
        "bizra_inference_attempts_total{backend=\"local\",outcome=\"unavailable\"} 5",
        "bizra_inference_attempts_total{backend=\"local\",outcome=\"open\"} 2",
        "bizra_inference_attempts_total{backend=\"edge\",outcome=\"ok\"} 7",
        "bizra_inference_breaker{backend=\"local\",state=\"open\"} 1",
        "bizra_inference_breaker{backend=\"edge\",state=\"closed\"} 1",
        "bizra_inference_queued{backend=\"edge\"} 0",
        "bizra_inference_tokens_total{backend=\"edge\",direction=\"output\"} 7",
        "bizra_inference_time_to_first_token_seconds_count{backend=\"edge\"} 7",
    ] {
        assert!(metrics.contains(line), "{line} in {metrics}");
    }
    inject_fault(&fixture.root, NAME, InjectableFault::Error).await;
    let answer = fixture.generate(Some("local")).await.unwrap();
    assert_eq!(outcomes(&answer)[0], (Tier::Local, "local", "unavailable"));
    let closed = "bizra_inference_breaker{backend=\"local\",state=\"closed\"} 1";
    assert!(fixture.metrics.encode().unwrap().contains(closed));
}
