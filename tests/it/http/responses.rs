//! Tests of the properties common to all responses, and of responses when no actor is running.

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;

use crate::http::fixture::{LOCAL, REMOTE, test_app, test_app_with};

#[tokio::test(start_paused = true)]
async fn an_unavailable_actor_causes_a_504() {
    let app = test_app(AuthMode::Local);
    let response = app.post("/api/v1/identity/sign", "{\"message\":\"a\"}").await;
    response.assert_error(504, "TIMEOUT");
    let response = app.post("/api/v1/inference/generate", "{\"prompt\":\"a\"}").await;
    response.assert_error(504, "TIMEOUT");
    let response =
        app.post("/api/v1/inference/generate", "{\"prompt\":\"a\",\"stream\":true}").await;
    response.assert_error(504, "TIMEOUT");
}

#[tokio::test(start_paused = true)]
async fn health_is_reported_when_all_actors_are_down() {
    let app = test_app(AuthMode::Local);
    let get = |path: &str| app.request(Method::GET, path).body(Body::empty()).unwrap();
    let health = app.send(get("/api/v1/health"), REMOTE).await;
    health.assert_error(503, "UNHEALTHY");
    assert_eq!(health.json["status"], "unhealthy");
    assert!(health.json["uptime_seconds"].is_number() && health.json["actors"].is_object());
    app.send(get("/readyz"), REMOTE).await.assert_error(503, "NOT_READY");
    assert_eq!(app.send(get("/livez"), REMOTE).await.status, 200);
    assert_eq!(app.send(get("/api/v1/status"), LOCAL).await.json["identity_initialized"], false);
}

#[tokio::test(start_paused = true)]
async fn a_valid_request_id_is_echoed() {
    let app = test_app(AuthMode::Local);
    for (request_id, is_echoed) in [("trace-1.A_b", true), ("a b", false), ("{}", false)] {
        let request = app.request(Method::GET, "/livez").header("x-request-id", request_id);
        let response = app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
        assert_eq!(response.headers["x-request-id"] == request_id, is_echoed, "{request_id}");
    }
}

#[tokio::test(start_paused = true)]
async fn oversized_headers_get_a_json_error() {
    let app = test_app(AuthMode::Local);
    let request = app.request(Method::GET, "/livez").header("x-large", "a".repeat(20_000));
    let response = app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
    response.assert_error(431, "HEADERS_TOO_LARGE");
}

#[tokio::test(start_paused = true)]
async fn requests_are_counted_by_pattern_and_status() {
    let app = test_app(AuthMode::Local);
    let get = |path: &str| app.request(Method::GET, path).body(Body::empty()).unwrap();
    app.send(get("/livez"), LOCAL).await;
    app.send(get("/livez?x=1"), LOCAL).await;
    app.send(get("/nothing/a"), LOCAL).await;
    app.post("/api/v1/actors/anything/stop", "{\"kind\":\"kill\"}").await;
    let text = app.metrics.encode().unwrap();
    for line in [
        "bizra_http_requests_total{method=\"GET\",route=\"/livez\",status=\"200\"} 2",
        "bizra_http_requests_total{method=\"GET\",route=\"none\",status=\"404\"} 1",
        "bizra_http_requests_total{method=\"POST\",route=\"/api/v1/actors/{name}/stop\",status=\"403\"} 1",
        "bizra_http_request_seconds_count{method=\"GET\",route=\"/livez\"} 2",
        "bizra_http_requests_in_flight 0",
    ] {
        assert!(text.lines().any(|actual| actual == line), "{line} in {text}");
    }
    assert_eq!(app.metrics.requests_served(), 4);
}

#[tokio::test(start_paused = true)]
async fn the_metrics_format_follows_the_accept_header() {
    let app = test_app_with(AuthMode::Local, HttpLimits::default());
    for (accept, content_type) in [
        ("*/*", "text/plain; version=0.0.4; charset=utf-8"),
        (
            "application/openmetrics-text",
            "application/openmetrics-text; version=1.0.0; charset=utf-8",
        ),
    ] {
        let request = app.request(Method::GET, "/api/v1/metrics").header(header::ACCEPT, accept);
        let response = app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
        assert_eq!(
            (response.status, &response.headers[header::CONTENT_TYPE]),
            (200, &content_type.parse().unwrap())
        );
    }
}
