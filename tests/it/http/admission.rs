//! Tests of access control on every route.

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_omega::http::auth::AccessClass;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::rate_limit::RequestRateLimits;
use bizra_omega::http::router::{Route, routes};

use crate::http::fixture::{LOCAL, REMOTE, short_timeouts, test_app, test_app_with};

/// Returns a concrete path that matches the route.
fn path_of(route: &Route) -> String {
    let parts = route.path.split('/').map(|part| if part.starts_with('{') { "x" } else { part });
    parts.collect::<Vec<_>>().join("/")
}

#[tokio::test(start_paused = true)]
async fn every_route_enforces_its_access_class() {
    for mode in [AuthMode::Token, AuthMode::Local, AuthMode::TrustLoopback] {
        // Together the requests would exceed the rate limits.
        let rates = RequestRateLimits { read: 0, act: 0, privileged: 0, ..Default::default() };
        let app = test_app_with(mode, HttpLimits { rates, ..short_timeouts() });
        for route in routes() {
            let path = &path_of(route);
            let is_documentation = path.starts_with("/docs") || path == "/openapi.json";
            let reveals_token = path.ends_with("/token/rotate") || path.ends_with("/sign-in/link");
            for peer in [LOCAL, REMOTE] {
                for has_token in [false, true] {
                    // An empty body is rejected after authorization, without reaching any actor.
                    let mut request = app
                        .request(route.method.clone(), path)
                        .header(header::CONTENT_LENGTH, "0")
                        .body(Body::empty())
                        .unwrap();
                    if !has_token {
                        request.headers_mut().remove(header::AUTHORIZATION);
                    }
                    let response = app.send(request, peer).await;
                    let is_authorized = has_token
                        || match (route.class, mode, peer == LOCAL) {
                            (AccessClass::Open, _, _) => true,
                            (AccessClass::Read, _, _) if is_documentation => true,
                            (_, AuthMode::TrustLoopback, is_local) => is_local && !reveals_token,
                            (AccessClass::Read | AccessClass::Act, AuthMode::Local, is_local) => {
                                is_local && route.audience.guests
                            }
                            (_, AuthMode::Local | AuthMode::Token, _) => false,
                        };
                    let context = format!("{path} {mode:?} {peer} {has_token}: {}", response.json);
                    assert_eq!(response.status != 401, is_authorized, "{context}");
                    if !is_authorized {
                        response.assert_error_for_path(
                            path,
                            401,
                            "UNAUTHORIZED",
                            "invalid_api_key",
                        );
                        assert_eq!(
                            response.headers[header::WWW_AUTHENTICATE],
                            "Bearer realm=\"bizra\""
                        );
                    }
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_foreign_host_or_origin_is_rejected_on_every_route() {
    let app = test_app(AuthMode::TrustLoopback);
    let hosts = [
        ("localhost:3001", true),
        ("[::1]", true),
        ("node.example", true),
        ("evil.example", false),
    ];
    let origins = [
        (None, true),
        (Some("same"), true),
        (Some("https://console.example"), true),
        (Some("https://evil.example"), false),
        (Some("null"), false),
    ];
    let mut paths: Vec<String> = routes().iter().map(path_of).collect();
    paths.extend(["/", "/none", "/api/v1/none"].map(String::from));
    for (host, is_known) in hosts {
        for (origin, is_allowed) in origins {
            for path in &paths {
                for method in [Method::GET, Method::POST, Method::OPTIONS] {
                    let mut request = app.request(method, path);
                    let headers = request.headers_mut().unwrap();
                    headers.insert(header::HOST, host.parse().unwrap());
                    if let Some(origin) = origin {
                        let same_origin = format!("http://{host}");
                        let origin = if origin == "same" { same_origin.as_str() } else { origin };
                        headers.insert(header::ORIGIN, origin.parse().unwrap());
                    }
                    // Only admission is tested, so no body or actors are needed.
                    headers.remove(header::CONTENT_TYPE);
                    let response = app.send(request.body(Body::empty()).unwrap(), LOCAL).await;
                    let is_refused = response.status == 403;
                    assert_eq!(is_refused, !(is_known && is_allowed), "{host} {origin:?} {path}");
                    if !is_known {
                        response.assert_error_for_path(
                            path,
                            403,
                            "HOST_FORBIDDEN",
                            "HOST_FORBIDDEN",
                        );
                    } else if !is_allowed {
                        response.assert_error_for_path(
                            path,
                            403,
                            "ORIGIN_FORBIDDEN",
                            "ORIGIN_FORBIDDEN",
                        );
                    }
                    let may_read =
                        response.headers.contains_key(header::ACCESS_CONTROL_ALLOW_ORIGIN);
                    assert_eq!(may_read, is_known && origin == Some("https://console.example"));
                }
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_without_a_host_is_malformed() {
    let app = test_app(AuthMode::Local);
    let mut request = app.request(Method::GET, "/livez").body(Body::empty()).unwrap();
    request.headers_mut().remove(header::HOST);
    app.send(request, LOCAL).await.assert_error(400, "INVALID_HOST");
}

#[tokio::test(start_paused = true)]
async fn a_configured_origin_passes_cors_preflight() {
    let app = test_app(AuthMode::Local);
    let request = app
        .request(Method::OPTIONS, "/api/v1/inference/generate")
        .header(header::ORIGIN, "https://console.example")
        .header("access-control-request-method", "POST")
        .body(Body::empty())
        .unwrap();
    let response = app.send(request, REMOTE).await;
    assert_eq!(response.status, 200);
    assert_eq!(response.headers[header::ACCESS_CONTROL_ALLOW_ORIGIN], "https://console.example");
    assert_eq!(response.headers[header::ACCESS_CONTROL_ALLOW_METHODS], "GET, POST, DELETE");
    assert!(!response.headers.contains_key("access-control-allow-credentials"));
}

#[tokio::test(start_paused = true)]
async fn an_unknown_path_returns_a_json_error() {
    let app = test_app(AuthMode::Local);
    for path in [
        "/api/v1",
        "/api/v1/",
        "/api/v1/health/",
        "/api/v1/nothing",
        "/api/v1/federation",
        "/openapi.yaml",
        "/v2/chat/completions",
        "/%00",
        "/%F0%9F%98%80",
        "/api/v1/../../etc/passwd",
    ] {
        let request = app.request(Method::GET, path).body(Body::empty()).unwrap();
        app.send(request, LOCAL).await.assert_error(404, "NOT_FOUND");
    }
}

#[tokio::test]
async fn extra_slashes_redirect_to_the_normalized_path() {
    let app = test_app(AuthMode::Local);
    for path in ["/v1/models/?a=b", "//v1/models?a=b", "/v1//models//?a=b"] {
        let request = app.request(Method::GET, path).body(Body::empty()).unwrap();
        let response = app.send(request, LOCAL).await;
        assert_eq!(response.status, 308, "{path}");
        assert_eq!(response.headers["location"], "/v1/models?a=b", "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_wrong_method_is_rejected_with_the_allowed_ones() {
    for route in routes() {
        // Use a fresh app each time: together the requests would exceed the rate limit.
        let app = test_app(AuthMode::Local);
        let path = path_of(route);
        let methods = routes().iter().filter(|other| other.path == route.path);
        let methods = methods.map(|other| match other.method.as_str() {
            "GET" => "GET,HEAD",
            method => method,
        });
        let allowed = methods.collect::<Vec<_>>().join(",");
        let others = [Method::PUT, Method::DELETE, Method::PATCH, Method::OPTIONS];
        for method in others.into_iter().filter(|it| !allowed.contains(it.as_str())) {
            let request = app.request(method, &path).body(Body::empty()).unwrap();
            let response = app.send(request, REMOTE).await;
            response.assert_error_for_path(&path, 405, "METHOD_NOT_ALLOWED", "METHOD_NOT_ALLOWED");
            assert_eq!(response.headers[header::ALLOW], allowed, "{path}");
        }
    }
}
