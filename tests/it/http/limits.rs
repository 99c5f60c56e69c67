//! Tests of per-client rate limits and concurrency limits, and of the responses at each limit.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::rate_limit::RequestRateLimits;
use tokio::time::advance;

use crate::http::fixture::{LOCAL, REMOTE, TestApp, TestResponse, test_app, test_app_with};

const OTHER_PEER: &str = "192.0.2.2:4000";
const SIGN: &str = "/api/v1/identity/sign";

fn limits(rates: RequestRateLimits) -> HttpLimits {
    let short = Duration::from_millis(200);
    HttpLimits { request_timeout: short, act_timeout: short, rates, ..HttpLimits::default() }
}

async fn get(app: &TestApp, path: &str, peer: &str) -> TestResponse {
    app.send(app.request(Method::GET, path).body(Body::empty()).unwrap(), peer).await
}

async fn get_with_token(app: &TestApp, token: &str, peer: &str) -> TestResponse {
    let mut request = app.request(Method::GET, "/api/v1/constitution").body(Body::empty()).unwrap();
    let value = format!("Bearer {token}").parse().unwrap();
    request.headers_mut().insert(header::AUTHORIZATION, value);
    app.send(request, peer).await
}

#[tokio::test(start_paused = true)]
async fn a_rate_limited_client_gets_retry_after() {
    let rates = RequestRateLimits { open: 2, burst_seconds: 2, ..RequestRateLimits::default() };
    let app = test_app_with(AuthMode::Local, limits(rates));
    for _ in 0..4 {
        assert_eq!(get(&app, "/livez", REMOTE).await.status, 200);
    }
    let response = get(&app, "/livez", REMOTE).await;
    response.assert_error(429, "RATE_LIMITED");
    assert_eq!(response.headers[header::RETRY_AFTER], "1");
    // Other clients, other route classes and loopback are not affected.
    assert_eq!(get(&app, "/livez", OTHER_PEER).await.status, 200);
    assert_ne!(get(&app, "/api/v1/constitution", REMOTE).await.status, 429);
    for _ in 0..100 {
        assert_eq!(get(&app, "/livez", LOCAL).await.status, 200);
    }
    advance(Duration::from_secs(1)).await;
    assert_eq!(get(&app, "/livez", REMOTE).await.status, 200);
    assert_eq!(get(&app, "/livez", REMOTE).await.status, 200);
    assert_eq!(get(&app, "/livez", REMOTE).await.status, 429);
}

#[tokio::test(start_paused = true)]
async fn paths_that_do_not_exist_and_wrong_methods_are_counted_too() {
    let rates =
        RequestRateLimits { open: 1, read: 1, burst_seconds: 3, ..RequestRateLimits::default() };
    let app = test_app_with(AuthMode::Local, limits(rates));
    for (method, path) in [(Method::GET, "/nothing"), (Method::PUT, "/api/v1/constitution")] {
        let mut last = 0;
        for _ in 0..4 {
            let request = app.request(method.clone(), path).body(Body::empty()).unwrap();
            last = app.send(request, REMOTE).await.status;
        }
        assert_eq!(last, 429, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn each_class_has_its_own_rate() {
    let rates = RequestRateLimits {
        open: 5,
        read: 4,
        act: 3,
        privileged: 2,
        burst_seconds: 1,
        ..RequestRateLimits::default()
    };
    let app = test_app_with(AuthMode::Local, limits(rates));
    for (path, rate) in
        [("/livez", 5), ("/api/v1/constitution", 4), ("/api/v1/inference/generate", 3), (SIGN, 2)]
    {
        let mut passed = 0;
        // Unauthorized or bodiless requests return immediately, so no time passes.
        for _ in 0..10 {
            let request = app.request(Method::PUT, path).body(Body::empty()).unwrap();
            passed += u32::from(app.send(request, REMOTE).await.status != 429);
        }
        assert_eq!(passed, rate, "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn wrong_tokens_are_limited_and_lock_nobody_out() {
    let rates = RequestRateLimits { bad_tokens_per_minute: 5, ..RequestRateLimits::default() };
    let app = test_app_with(AuthMode::Local, limits(rates));
    for _ in 0..5 {
        get_with_token(&app, "wrong", REMOTE).await.assert_error(401, "UNAUTHORIZED");
    }
    get_with_token(&app, "wrong", REMOTE).await.assert_error(429, "TOO_MANY_BAD_TOKENS");
    // Behind a proxy that does not forward the client address, the owner has the same address.
    let owner = get_with_token(&app, &app.token, REMOTE).await;
    assert!(![401, 429].contains(&owner.status), "{}", owner.status);
    get_with_token(&app, "wrong", OTHER_PEER).await.assert_error(401, "UNAUTHORIZED");
    // A request without a token does not count as a guess.
    let mut anonymous =
        app.request(Method::GET, "/api/v1/constitution").body(Body::empty()).unwrap();
    anonymous.headers_mut().remove(header::AUTHORIZATION);
    app.send(anonymous, REMOTE).await.assert_error(401, "UNAUTHORIZED");
    advance(Duration::from_secs(12)).await;
    get_with_token(&app, "wrong", REMOTE).await.assert_error(401, "UNAUTHORIZED");
    // A local user cannot lock the owner out.
    for _ in 0..50 {
        let mut request = app.request(Method::POST, SIGN).body(Body::empty()).unwrap();
        request.headers_mut().insert(header::AUTHORIZATION, "Bearer wrong".parse().unwrap());
        app.send(request, LOCAL).await.assert_error(401, "UNAUTHORIZED");
    }
}

#[tokio::test(start_paused = true)]
async fn loopback_is_rate_limited_if_configured_or_behind_a_proxy() {
    let rates = RequestRateLimits {
        open: 1,
        burst_seconds: 1,
        is_loopback_limited: true,
        ..RequestRateLimits::default()
    };
    let app = test_app_with(AuthMode::Local, limits(rates));
    assert_eq!(get(&app, "/livez", LOCAL).await.status, 200);
    assert_eq!(get(&app, "/livez", LOCAL).await.status, 429);

    let app = test_app_with(
        AuthMode::Local,
        limits(RequestRateLimits { is_loopback_limited: false, ..rates }),
    );
    let send_via_proxy = || {
        let request = app.request(Method::GET, "/livez").header("x-forwarded-for", "192.0.2.9");
        app.send(request.body(Body::empty()).unwrap(), LOCAL)
    };
    assert_eq!(send_via_proxy().await.status, 200);
    assert_eq!(send_via_proxy().await.status, 429);
}

#[tokio::test(start_paused = true)]
async fn excess_requests_are_shed_immediately_and_liveness_still_passes() {
    let limits = HttpLimits { requests_max: 2, ..limits(RequestRateLimits::default()) };
    let app = test_app_with(AuthMode::Local, limits);
    let send_slow_request = || app.post("/api/v1/pci/gates/check", "{\"content\":\"x\"}");
    let (first, second, (), third) = tokio::join!(
        send_slow_request(),
        send_slow_request(),
        async {
            tokio::task::yield_now().await;
            get(&app, "/api/v1/constitution", LOCAL).await.assert_error(503, "OVERLOADED");
            assert_eq!(get(&app, "/livez", LOCAL).await.status, 200);
        },
        async {
            tokio::task::yield_now().await;
            send_slow_request().await
        }
    );
    // Admitted requests wait for an actor that never starts.
    first.assert_error(504, "TIMEOUT");
    second.assert_error(504, "TIMEOUT");
    third.assert_error(503, "OVERLOADED");
    // Their slots are then free again.
    assert_ne!(send_slow_request().await.status, 503);
}

#[tokio::test(start_paused = true)]
async fn every_response_has_security_headers() {
    let app = test_app(AuthMode::Local);
    for path in ["/livez", "/nothing", "/api/v1/health", "/api/v1/constitution"] {
        let answer = get(&app, path, REMOTE).await;
        for (name, value) in [
            ("x-content-type-options", "nosniff"),
            ("referrer-policy", "no-referrer"),
            ("content-security-policy", "default-src 'none'; frame-ancestors 'none'"),
            ("cache-control", "no-store"),
        ] {
            assert_eq!(answer.headers[name], value, "{path}");
        }
        assert!(answer.headers.contains_key("x-request-id"), "{path}");
        // Some origins may read responses, so caches must vary on the origin.
        assert_eq!(answer.headers[header::VARY], "origin", "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn only_large_responses_are_compressed_and_only_on_request() {
    let app = test_app(AuthMode::Local);
    // Create enough metric series for a large response.
    for _ in 0..3 {
        for path in ["/livez", "/readyz", "/api/v1/health", "/nothing", "/api/v1/constitution"] {
            get(&app, path, LOCAL).await;
        }
    }
    for (encoding, is_supported) in [("gzip", true), ("br", false)] {
        for (path, is_large) in [("/api/v1/metrics", true), ("/livez", false)] {
            let request = app.request(Method::GET, path).header(header::ACCEPT_ENCODING, encoding);
            let answer = app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
            let is_compressed = answer.headers.contains_key(header::CONTENT_ENCODING);
            assert_eq!(is_compressed, is_supported && is_large, "{path} {encoding}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_allowed_origin_can_read_a_rate_limit_error() {
    let rates = RequestRateLimits { open: 1, burst_seconds: 1, ..RequestRateLimits::default() };
    let app = test_app_with(AuthMode::Local, limits(rates));
    let send = || {
        let request = app.request(Method::GET, "/livez");
        let request = request.header(header::ORIGIN, "https://console.example");
        app.send(request.body(Body::empty()).unwrap(), REMOTE)
    };
    assert_eq!(send().await.status, 200);
    let response = send().await;
    response.assert_error(429, "RATE_LIMITED");
    assert_eq!(response.headers[header::ACCESS_CONTROL_ALLOW_ORIGIN], "https://console.example");
    let exposed = &response.headers[header::ACCESS_CONTROL_EXPOSE_HEADERS];
    assert_eq!(exposed, "x-request-id, retry-after, x-should-retry, x-bizra-envelope");
}
