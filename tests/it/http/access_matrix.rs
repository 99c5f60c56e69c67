//! Tests the response to every combination of host, origin, method, token and client address.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::rate_limit::RequestRateLimits;

use crate::http::fixture::{LOCAL, REMOTE, test_app, test_app_with};

const BEHIND_PROXY: &str = "behind a proxy";

/// `Host` values with their expected status: the node's own, foreign (as in DNS rebinding), and malformed.
const HOSTS: [(Option<&str>, u16); 7] = [
    (Some("localhost:3001"), 200),
    (Some("127.0.0.1"), 200),
    (Some("node.example"), 200),
    (Some("evil.example:3001"), 403),
    (Some("127.0.0.1.evil.example"), 403),
    (Some("a b"), 400),
    (None, 400),
];

const ORIGINS: [(Option<&str>, bool); 6] = [
    (None, true),
    (Some("own"), true),
    (Some("https://console.example"), true),
    (Some("https://evil.example"), false),
    (Some("https://console.example.evil.example"), false),
    (Some("null"), false),
];

/// One path per access class, with its method and the status that an admitted caller gets. The actors are down, and
/// bodies are empty.
const PATHS: [(&str, &str, Method, u16); 6] = [
    ("open", "/livez", Method::GET, 200),
    ("read", "/api/v1/metrics", Method::GET, 200),
    ("act", "/api/v1/inference/generate", Method::POST, 400),
    ("privileged", "/api/v1/identity/sign", Method::POST, 400),
    ("privileged", "/api/v1/token/rotate", Method::POST, 200),
    ("none", "/nothing", Method::GET, 404),
];

const TOKENS: [(Option<&str>, bool); 4] =
    [(None, false), (Some("right"), true), (Some("wrong"), false), (Some("Basic x"), false)];

fn is_authorized(class: &str, location: &str, has_token: bool) -> bool {
    match class {
        "open" | "none" => true,
        "privileged" => has_token,
        _ => has_token || location == LOCAL,
    }
}

#[tokio::test(start_paused = true)]
async fn every_combination_gets_the_expected_status_and_headers() {
    let unlimited = RequestRateLimits {
        open: 0,
        read: 0,
        act: 0,
        privileged: 0,
        bad_tokens_per_minute: 0,
        ..RequestRateLimits::default()
    };
    let short = Duration::from_millis(200);
    let limits = HttpLimits { request_timeout: short, act_timeout: short, ..HttpLimits::default() };
    let limits = HttpLimits { generate_timeout: short, rates: unlimited, ..limits };
    let app = test_app_with(AuthMode::Local, limits);
    let mut case_count = 0;
    for (token, has_token) in TOKENS {
        for location in [LOCAL, REMOTE, BEHIND_PROXY] {
            for (class, path, allowed_method, authorized_status) in &PATHS {
                for (host, host_status) in HOSTS {
                    for (origin, is_allowed) in ORIGINS {
                        for method in [Method::GET, Method::POST, Method::DELETE, Method::OPTIONS] {
                            let token = match token {
                                // Read it each time, because rotation replaces it.
                                Some("right") => Some(format!("Bearer {}", app.current_token())),
                                Some("wrong") => Some("Bearer wrong".to_owned()),
                                other => other.map(str::to_owned),
                            };
                            let mut request =
                                app.request(method.clone(), path).body(Body::empty()).unwrap();
                            let headers = request.headers_mut();
                            headers.remove(header::HOST);
                            headers.remove(header::AUTHORIZATION);
                            if let Some(host) = host {
                                headers.insert(header::HOST, host.parse().unwrap());
                            }
                            if let Some(token) = token {
                                headers.insert(header::AUTHORIZATION, token.parse().unwrap());
                            }
                            let same_origin = format!("http://{}", host.unwrap_or_default());
                            let origin =
                                origin.map(|it| if it == "own" { &same_origin } else { it });
                            if let Some(origin) = origin {
                                headers.insert(header::ORIGIN, origin.parse().unwrap());
                            }
                            let peer = if location == REMOTE { REMOTE } else { LOCAL };
                            if location == BEHIND_PROXY {
                                headers.insert("x-forwarded-for", "127.0.0.1".parse().unwrap());
                            }
                            // Local programs use `localhost`; a loopback request with the public name came through a
                            // proxy.
                            let location = match host {
                                Some("node.example") if location == LOCAL => BEHIND_PROXY,
                                _ => location,
                            };
                            let expected = if host_status != 200 {
                                host_status
                            } else if !is_allowed {
                                403
                            } else if *class == "none" {
                                404
                            } else if !is_authorized(class, location, has_token) {
                                401
                            } else if method != *allowed_method {
                                405
                            } else {
                                *authorized_status
                            };
                            let answer = app.send(request, peer).await;
                            let case = format!(
                                "{method} {path}, host {host:?}, origin {origin:?}, \
                                 token {has_token}, {location}"
                            );
                            assert_eq!(answer.status, expected, "{case}: {}", answer.json);
                            assert!(answer.headers.contains_key("x-request-id"), "{case}");
                            if expected != 200 {
                                let code = answer.code().to_owned();
                                answer.assert_error(expected, &code);
                                assert!(!code.is_empty(), "{case}");
                            }
                            let allow_origin =
                                answer.headers.get(header::ACCESS_CONTROL_ALLOW_ORIGIN).cloned();
                            let is_configured_origin = origin == Some("https://console.example");
                            let expected_allow_origin = (host_status == 200
                                && is_configured_origin)
                                .then(|| "https://console.example".parse().unwrap());
                            assert_eq!(allow_origin, expected_allow_origin, "{case}");
                            let credentials = "access-control-allow-credentials";
                            assert!(!answer.headers.contains_key(credentials), "{case}");
                            case_count += 1;
                        }
                    }
                }
            }
        }
    }
    assert_eq!(case_count, 4 * 3 * 6 * 7 * 6 * 4);
}

/// A browser sends a CORS preflight for any request that a form could not send.
#[tokio::test(start_paused = true)]
async fn only_a_configured_origin_gets_cors_headers() {
    let app = test_app(AuthMode::Local);
    for (class, path, ..) in &PATHS {
        for (origin, is_configured) in
            [("https://console.example", true), ("http://localhost:3001", false)]
        {
            for peer in [LOCAL, REMOTE] {
                let request = app
                    .request(Method::OPTIONS, path)
                    .header(header::ORIGIN, origin)
                    .header("access-control-request-method", "POST")
                    .header("access-control-request-headers", "x-api-key, anthropic-version");
                let answer = app.send(request.body(Body::empty()).unwrap(), peer).await;
                let allow_headers = answer.headers.get("access-control-allow-headers");
                assert_eq!(allow_headers.is_some(), is_configured, "{class} {path} {origin}");
                if is_configured {
                    assert_eq!(answer.status, 200);
                    assert_eq!(answer.headers["access-control-allow-methods"], "GET, POST, DELETE");
                    assert_eq!(allow_headers.unwrap(), "x-api-key, anthropic-version");
                    assert_eq!(answer.headers["access-control-max-age"], "600");
                    let vary: Vec<_> = answer.headers.get_all(header::VARY).iter().collect();
                    assert_eq!(
                        vary,
                        ["access-control-request-method, access-control-request-headers", "origin"]
                    );
                }
            }
        }
    }
}
