//! Tests of the WebSocket upgrade: access control and handshake validation.

use axum::body::Body;
use axum::http::{Method, header};
use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Error;

use crate::http::fixture::{LOCAL, REMOTE, test_app};
use crate::http::ws::{TIMEOUT, WsFixture, WsTestClient, start_fixture, start_with_http_limits};

/// Returns the status and error code of a handshake response.
async fn handshake_status(fixture: &WsFixture, headers: &[(&str, &str)]) -> (u16, String) {
    match WsTestClient::try_open(fixture.address, headers).await {
        Ok((_, response)) => (response.status().as_u16(), String::new()),
        Err(Error::Http(response)) => {
            let json: Value =
                serde_json::from_slice(response.body().as_deref().unwrap_or_default()).unwrap();
            assert!(json["error"].is_string() && json["request_id"].is_string(), "{json}");
            (response.status().as_u16(), json["code"].as_str().unwrap().to_owned())
        }
        Err(error) => panic!("{error}"),
    }
}

#[tokio::test]
async fn host_origin_and_token_are_checked_before_a_socket_opens() {
    let fixture = start_fixture().await;
    let token = format!("Bearer {}", fixture.app.token);
    let bearer = format!("bizra.bearer.{}, bizra.json", fixture.app.token);
    let hosts = [
        ("localhost:3001", None),
        ("node.example", None),
        ("evil.example", Some("HOST_FORBIDDEN")),
        ("127.0.0.1.evil.example", Some("HOST_FORBIDDEN")),
    ];
    let origins = [
        (None, None),
        (Some("https://console.example"), None),
        (Some("https://evil.example"), Some("ORIGIN_FORBIDDEN")),
        (Some("null"), Some("ORIGIN_FORBIDDEN")),
    ];
    let tokens: [(&[(&str, &str)], bool); 8] = [
        (&[], true),
        (&[("authorization", &token)], true),
        (&[("sec-websocket-protocol", &bearer)], true),
        // A proxied request comes from a remote client, which needs the token.
        (&[("x-forwarded-for", "192.0.2.1")], false),
        (&[("x-forwarded-for", "192.0.2.1"), ("authorization", &token)], true),
        (&[("x-forwarded-for", "192.0.2.1"), ("sec-websocket-protocol", &bearer)], true),
        (&[("via", "1.1 a"), ("authorization", "Bearer wrong")], false),
        (&[("via", "1.1 a"), ("sec-websocket-protocol", "bizra.bearer.wrong, bizra.json")], false),
    ];
    for (name, host_error) in hosts {
        for (origin, origin_error) in origins {
            for (headers, is_authorized) in tokens {
                let mut all_headers = vec![("host", name)];
                all_headers.extend(origin.map(|origin| ("origin", origin)));
                all_headers.extend(headers);
                // Local programs use `localhost`; any other name implies a proxy.
                let is_authorized =
                    is_authorized && (name != "node.example" || !headers.is_empty());
                let expected = match host_error.or(origin_error) {
                    Some(code) => (403, code.to_owned()),
                    None if is_authorized => (101, String::new()),
                    None => (401, "UNAUTHORIZED".to_owned()),
                };
                assert_eq!(
                    handshake_status(&fixture, &all_headers).await,
                    expected,
                    "{all_headers:?}"
                );
            }
        }
    }
}

#[tokio::test]
async fn a_token_given_in_two_places_is_refused_where_one_is_needed() {
    let fixture = start_fixture().await;
    let token = format!("Bearer {}", fixture.app.token);
    let bearer = format!("bizra.bearer.{}", fixture.app.token);
    let twice = format!("{bearer}, {bearer}, bizra.json");
    for headers in [
        [("authorization", token.as_str()), ("sec-websocket-protocol", bearer.as_str())],
        [("accept", "*/*"), ("sec-websocket-protocol", &twice)],
    ] {
        let all_headers = [&headers[..], &[("via", "1.1 a")]].concat();
        assert_eq!(handshake_status(&fixture, &all_headers).await.0, 401);
    }
}

#[tokio::test]
async fn an_invalid_handshake_gets_a_specific_error() {
    let fixture = start_fixture().await;
    for (header_name, value, code, expected) in [
        ("upgrade", "h2c", 426, "UPGRADE_REQUIRED"),
        ("upgrade", "", 426, "UPGRADE_REQUIRED"),
        ("sec-websocket-version", "8", 426, "UNSUPPORTED_VERSION"),
        ("sec-websocket-version", "", 426, "UNSUPPORTED_VERSION"),
        ("connection", "keep-alive", 400, "INVALID_HANDSHAKE"),
    ] {
        assert_eq!(
            raw_handshake(&fixture, header_name, value).await,
            (code, expected.to_owned()),
            "{header_name} {value}"
        );
    }
    for key in ["", "a", "AAAA", "dGhlIHNhbXBsZSBub25jZQ", "dGhlIHNhbXBsZSBub25jZSE=", "\u{e9}"] {
        let expected = (400, "INVALID_HANDSHAKE".to_owned());
        assert_eq!(raw_handshake(&fixture, "sec-websocket-key", key).await, expected, "{key}");
    }
    assert_eq!(fixture.metric("bizra_ws_clients"), 0);
}

/// Sends a raw handshake with one header overridden.
async fn raw_handshake(fixture: &WsFixture, header_name: &str, value: &str) -> (u16, String) {
    let default_headers = [
        ("host", "localhost"),
        ("connection", "upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];
    let mut head = "GET /api/v1/ws HTTP/1.1\r\n".to_owned();
    for (name, default_value) in default_headers {
        head += &format!("{name}: {}\r\n", if name == header_name { value } else { default_value });
    }
    // Without an upgrade the connection would stay open for the next request.
    let mut stream = TcpStream::connect(fixture.address).await.unwrap();
    stream.write_all(format!("{head}\r\n").as_bytes()).await.unwrap();
    let mut response = Vec::new();
    let read_response = async {
        while !response.ends_with(b"}") {
            assert!(stream.read_buf(&mut response).await.unwrap() > 0);
        }
    };
    timeout(TIMEOUT, read_response).await.expect("an answer");
    let response = String::from_utf8(response).unwrap();
    let (_, body) = response.split_once("\r\n\r\n").unwrap();
    let json: Value = serde_json::from_str(body).unwrap();
    (response[9..12].parse().unwrap(), json["code"].as_str().unwrap().to_owned())
}

#[tokio::test]
async fn a_request_without_an_upgradable_connection_is_rejected() {
    let app = test_app(AuthMode::Local);
    for peer in [LOCAL, REMOTE] {
        let request = app
            .request(Method::GET, "/api/v1/ws")
            .header(header::CONNECTION, "keep-alive, Upgrade")
            .header(header::UPGRADE, "WebSocket")
            .header(header::SEC_WEBSOCKET_VERSION, "13")
            .header(header::SEC_WEBSOCKET_KEY, "dGhlIHNhbXBsZSBub25jZQ==");
        let answer = app.send(request.body(Body::empty()).unwrap(), peer).await;
        answer.assert_error(400, "INVALID_HANDSHAKE");
    }
    let plain = app.request(Method::GET, "/api/v1/ws").body(Body::empty()).unwrap();
    let answer = app.send(plain, LOCAL).await;
    answer.assert_error(426, "UPGRADE_REQUIRED");
    assert_eq!(answer.headers[header::UPGRADE], "websocket");
}

#[tokio::test]
async fn a_slow_handshake_is_cut_off() {
    let header_timeout = std::time::Duration::from_millis(200);
    let fixture =
        start_with_http_limits(HttpLimits { header_timeout, ..HttpLimits::default() }).await;
    let (mut reader, mut writer) = TcpStream::connect(fixture.address).await.unwrap().into_split();
    let write_slowly = async {
        for byte in b"GET /api/v1/ws HTTP/1.1\r\nupgrade: websocket\r\nx: ".iter().cycle() {
            if writer.write_all(&[*byte]).await.is_err() {
                break;
            }
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
        std::future::pending::<()>().await;
    };
    let mut response = Vec::new();
    tokio::select! {
        () = write_slowly => {}
        ended = timeout(TIMEOUT, reader.read_to_end(&mut response)) => {
            let _ = ended.expect("the connection should be closed");
        }
    }
    assert_eq!(String::from_utf8_lossy(&response), "");
    fixture.wait_for_metric("bizra_http_connections", 0).await;
}

#[tokio::test]
async fn an_open_socket_outlives_the_request_timeouts() {
    let header_timeout = std::time::Duration::from_millis(100);
    let (idle_timeout, request_timeout) = (header_timeout, header_timeout);
    let act_timeout = header_timeout;
    let limits = HttpLimits {
        header_timeout,
        idle_timeout,
        request_timeout,
        act_timeout,
        ..HttpLimits::default()
    };
    let fixture = start_with_http_limits(limits).await;
    let mut socket = fixture.connect_anonymous().await;
    // By now, a plain connection that was silent for as long has been closed.
    let mut idle_connection = TcpStream::connect(fixture.address).await.unwrap();
    let _ = timeout(TIMEOUT, idle_connection.read(&mut [0; 1]))
        .await
        .expect("the connection should be closed");
    tokio::time::sleep(5 * header_timeout).await;
    socket.assert_open().await;
    assert_eq!(fixture.metric("bizra_http_connections"), 1, "it still counts as a connection");
}

/// Waits until the log file contains `needle`, and returns its contents.
async fn wait_for_log(path: &std::path::Path, needle: &str) -> String {
    let reached = async {
        loop {
            let log = std::fs::read_to_string(path).unwrap();
            if log.contains(needle) {
                return log;
            }
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, reached).await.unwrap_or_else(|_| panic!("{needle} is not logged"))
}

#[tokio::test]
async fn the_token_is_neither_echoed_nor_logged() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    // Use a separate process, because the log filter is global per process.
    let _node = tokio::process::Command::new(env!("CARGO_BIN_EXE_bizra-api"))
        .args(["--port", "0", "--log-format", "json", "--data-dir"])
        .arg(dir.path())
        .env_clear()
        .env("RUST_LOG", "trace")
        .env("BIZRA_INFERENCE__OLLAMA__URL", "http://127.0.0.1:9")
        .stderr(std::fs::File::create(&path).unwrap())
        .kill_on_drop(true)
        .spawn()
        .unwrap();
    let log = wait_for_log(&path, "the node is up").await;
    let line = log.lines().find(|line| line.contains("the node is up")).unwrap();
    let line: Value = serde_json::from_str(line).unwrap();
    let address = line["fields"]["address"].as_str().unwrap().parse().unwrap();
    let token = std::fs::read_to_string(dir.path().join("api-token")).unwrap();
    let token = token.trim();

    let bearer = format!("bizra.bearer.{token}, bizra.msgpack");
    let headers = [("sec-websocket-protocol", bearer.as_str())];
    let (mut socket, response) = WsTestClient::try_open(address, &headers).await.unwrap();
    assert_eq!(response.headers()["sec-websocket-protocol"], "bizra.msgpack");
    socket.recv_frame().await;
    socket.call("identity.sign", json!({ "message": "a" })).await.unwrap();
    drop(socket);
    let log = wait_for_log(&path, "socket closed").await;
    assert!(log.contains("/api/v1/ws"), "{log}");
    assert!(!log.contains(token), "the token is in the log");
}
