//! Tests of request body validation and limits.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::server::{HttpServer, ServerShutdownState};
use futures_util::{StreamExt, stream};
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep};

use crate::http::fixture::{LOCAL, test_app, test_app_with};

#[tokio::test(start_paused = true)]
async fn invalid_bodies_get_specific_errors() {
    let app = test_app(AuthMode::Local);
    let deep = format!("{{\"payload\":{}{}}}", "[".repeat(200), "]".repeat(200));
    let deep_gate = deep.replace("payload", "content");
    let large = format!("{{\"message\":\"{}\"}}", "\u{6f22}".repeat(400_000));
    let sign = "/api/v1/identity/sign";
    let verify = "/api/v1/identity/verify";
    let create = "/api/v1/pci/envelope/create";
    let gates = "/api/v1/pci/gates/check";
    let constitution = "/api/v1/constitution/check";
    let generate = "/api/v1/inference/generate";
    let tier = "/api/v1/inference/tier";
    let stop = "/api/v1/actors/identity/stop";
    for (path, body, status, code, details) in [
        (sign, "", 400, "INVALID_JSON", None),
        (sign, "{", 400, "INVALID_JSON", None),
        (sign, "{\"message\":\"a\",\"message\":\"b\"}", 400, "INVALID_JSON", None),
        (sign, "{\"message\":\"\\ud800\"}", 400, "INVALID_JSON", None),
        (sign, "{}", 422, "INVALID_FIELD", Some("$")),
        (sign, "[]", 422, "INVALID_FIELD", Some("$")),
        (sign, "{\"message\":1}", 422, "INVALID_FIELD", Some("$.message")),
        (sign, "{\"message_b64\":\"\u{e9}\"}", 400, "INVALID_BASE64", Some("$.message_b64")),
        (sign, large.as_str(), 413, "BODY_TOO_LARGE", None),
        (
            verify,
            "{\"message\":\"a\",\"signature\":\"00\"}",
            422,
            "INVALID_FIELD",
            Some("$.public_key"),
        ),
        (create, "{}", 422, "INVALID_FIELD", Some("$.payload")),
        (create, deep.as_str(), 400, "INVALID_JSON", None),
        (create, "{\"payload\":9007199254740993}", 400, "INVALID_JSON", None),
        (create, "{\"payload\":1e999}", 400, "INVALID_JSON", None),
        (create, "{\"payload\":1,\"ttl\":1.5}", 422, "INVALID_FIELD", Some("$.ttl")),
        (create, "{\"payload\":1,\"ttl\":0}", 400, "INVALID_TTL", Some("$.ttl")),
        (
            create,
            "{\"payload\":1,\"provenance\":[\"a\"]}",
            422,
            "INVALID_FIELD",
            Some("$.provenance[0]"),
        ),
        (
            create,
            "{\"payload\":1,\"audience\":\"\u{6f22}\"}",
            400,
            "INVALID_HEX",
            Some("$.audience"),
        ),
        (gates, "{}", 422, "INVALID_FIELD", Some("$")),
        (gates, deep_gate.as_str(), 400, "INVALID_JSON", None),
        (gates, "{\"content\":\"a\",\"snr_score\":1.1}", 400, "INVALID_SCORE", Some("$.snr_score")),
        (
            gates,
            "{\"content\":\"a\",\"ihsan_score\":-1}",
            400,
            "INVALID_SCORE",
            Some("$.ihsan_score"),
        ),
        (gates, "{\"content\":\"a\",\"ihsan_score\":NaN}", 400, "INVALID_JSON", None),
        (gates, "{\"content\":\"a\",\"profile\":\"x\"}", 400, "UNKNOWN_PROFILE", Some("$.profile")),
        (constitution, "{\"ihsan_score\":7}", 400, "INVALID_SCORE", Some("$.ihsan_score")),
        (constitution, "{\"has_signature\":\"no\"}", 422, "INVALID_FIELD", Some("$.has_signature")),
        (generate, "{}", 422, "INVALID_FIELD", Some("$.prompt")),
        (generate, "{\"prompt\":\"\"}", 400, "EMPTY_PROMPT", Some("$.prompt")),
        (generate, "{\"prompt\":\"a\",\"tier\":\"sky\"}", 400, "UNKNOWN_TIER", Some("$.tier")),
        (
            generate,
            "{\"prompt\":\"a\",\"max_tokens\":0}",
            400,
            "OUT_OF_RANGE",
            Some("$.max_tokens"),
        ),
        (
            generate,
            "{\"prompt\":\"a\",\"temperature\":3}",
            400,
            "OUT_OF_RANGE",
            Some("$.temperature"),
        ),
        (tier, "{\"prompt\":[]}", 422, "INVALID_FIELD", Some("$.prompt")),
        (stop, "{\"kind\":\"panic\"}", 403, "CHAOS_DISABLED", None),
        (stop, "{\"kind\":\"\u{7206}\"}", 400, "UNKNOWN_FAULT", Some("$.kind")),
    ] {
        let body = body.to_owned();
        let body_prefix: String = body.chars().take(60).collect();
        let response = app.post(path, body.clone()).await;
        response.assert_error(status, code);
        assert_eq!(response.json["details"], json!(details), "{path} {body_prefix}");
    }
}

#[tokio::test(start_paused = true)]
async fn unsupported_content_types_and_encodings_get_415() {
    let app = test_app(AuthMode::Local);
    for content_type in [None, Some("text/plain"), Some("application/x-www-form-urlencoded")] {
        let mut request = app.request(Method::POST, "/api/v1/identity/sign");
        let headers = request.headers_mut().unwrap();
        headers.remove(header::CONTENT_TYPE);
        if let Some(content_type) = content_type {
            headers.insert(header::CONTENT_TYPE, content_type.parse().unwrap());
        }
        let request = request.body(Body::from("{\"message\":\"a\"}")).unwrap();
        app.send(request, LOCAL).await.assert_error(415, "UNSUPPORTED_MEDIA_TYPE");
    }
    let compressed = app
        .request(Method::POST, "/api/v1/identity/sign")
        .header(header::CONTENT_ENCODING, "br")
        .body(Body::from("{\"message\":\"a\"}"))
        .unwrap();
    app.send(compressed, LOCAL).await.assert_error(415, "UNSUPPORTED_MEDIA_TYPE");
}

async fn send_over_tcp(limits: HttpLimits, bytes: &[u8], trickled_bytes: &[u8]) -> String {
    let app = test_app_with(AuthMode::Local, limits.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let readiness = ServerShutdownState::default();
    let metrics = app.metrics.clone();
    let server = HttpServer::new(vec![listener], app.router.clone(), limits, metrics, readiness);
    let _accept_loops = server.spawn_accept_loops();
    let (mut reader, mut writer) = TcpStream::connect(address).await.unwrap().into_split();
    writer.write_all(bytes).await.unwrap();
    let trickle = async {
        for byte in trickled_bytes.iter().cycle().take(if trickled_bytes.is_empty() {
            0
        } else {
            usize::MAX
        }) {
            if writer.write_all(&[*byte]).await.is_err() {
                break;
            }
            sleep(Duration::from_millis(10)).await;
        }
        std::future::pending::<()>().await;
    };
    let mut buffer = vec![0; 4096];
    let read = async { reader.read(&mut buffer).await.unwrap() };
    let length = tokio::select! {
        () = trickle => unreachable!("it is pending for ever"),
        length = tokio::time::timeout(Duration::from_secs(10), read) => length.expect("an answer"),
    };
    String::from_utf8_lossy(&buffer[..length]).into_owned()
}

#[tokio::test]
async fn a_declared_length_beyond_the_limit_is_refused_before_the_body_comes() {
    let head = b"POST /api/v1/identity/verify HTTP/1.1\r\nHost: localhost\r\n\
        content-type: application/json\r\ncontent-length: 3000000\r\n\r\n";
    let response = send_over_tcp(HttpLimits::default(), head, b"").await;
    assert!(
        response.starts_with("HTTP/1.1 413") && response.contains("BODY_TOO_LARGE"),
        "{response}"
    );
}

#[tokio::test]
async fn a_body_of_unknown_length_is_cut_off_at_the_limit() {
    let limits = HttpLimits { body_bytes_max: 1000, ..HttpLimits::default() };
    let head = b"POST /api/v1/identity/verify HTTP/1.1\r\nHost: localhost\r\n\
        content-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n";
    let chunk = format!("7d0\r\n{}\r\n", "a".repeat(2000));
    let response = send_over_tcp(limits, &[head, chunk.as_bytes()].concat(), b"").await;
    assert!(response.starts_with("HTTP/1.1 413"), "{response}");
}

#[tokio::test]
async fn a_slow_body_is_cut_off_at_the_request_timeout() {
    let limits =
        HttpLimits { request_timeout: Duration::from_millis(200), ..HttpLimits::default() };
    let head = b"POST /api/v1/identity/verify HTTP/1.1\r\nHost: localhost\r\n\
        content-type: application/json\r\ncontent-length: 100000\r\n\r\n";
    let response = send_over_tcp(limits, head, b"a").await;
    assert!(
        response.starts_with("HTTP/1.1 408") && response.contains("REQUEST_TIMEOUT"),
        "{response}"
    );
}

/// Returns a body that yields one byte every `pause`.
fn slow_body(text: &'static str, pause: Duration) -> Body {
    let bytes = stream::iter(text.as_bytes().chunks(1)).then(move |byte| async move {
        sleep(pause).await;
        Ok::<_, Infallible>(byte)
    });
    Body::from_stream(bytes)
}

#[tokio::test(start_paused = true)]
async fn a_silent_body_gets_the_header_timeout_and_a_slow_one_the_request_timeout() {
    let app = test_app_with(AuthMode::Local, HttpLimits::default());
    let long_body = "{\"prompt\":\"a long story, told slowly\"}";
    for path in [
        "/api/v1/inference/generate",
        "/api/v1/identity/sign",
        "/api/v1/pci/envelope/verify",
        "/api/v1/actors/identity/stop",
    ] {
        for (pause, seconds) in [(3600, 5), (4, 30)] {
            let started_at = Instant::now();
            let response = app.post(path, slow_body(long_body, Duration::from_secs(pause))).await;
            response.assert_error(408, "REQUEST_TIMEOUT");
            assert_eq!(response.headers[header::CONNECTION], "close");
            assert_eq!(started_at.elapsed().as_secs(), seconds, "{path} {pause}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_generation_timeout_starts_after_the_body_arrives() {
    let generate_timeout = Duration::from_secs(4);
    let app =
        test_app_with(AuthMode::Local, HttpLimits { generate_timeout, ..HttpLimits::default() });
    let prompt = "{\"prompt\":\"a\"}";
    let started_at = Instant::now();
    let body = slow_body(prompt, Duration::from_secs(1));
    let response = app.post("/api/v1/inference/generate", body).await;
    response.assert_error(504, "TIMEOUT");
    assert_eq!(started_at.elapsed().as_secs(), prompt.len() as u64 + generate_timeout.as_secs());
}
