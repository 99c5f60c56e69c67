//! Tests that attack every WebSocket limit.

use std::time::Duration;

use axum::http::Method;
use bizra_fixtures::soak_size;
use bizra_omega::http::limits::{HttpLimits, WebSocketLimits};
use futures_util::SinkExt;
use serde_json::json;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::protocol::frame::Frame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
use tokio_tungstenite::tungstenite::{Error, Message};

use crate::http::fixture::LOCAL;
use crate::http::ws::{
    TIMEOUT, WsTestClient, start_fixture, start_with_http_limits, start_with_ws_limits,
};
use crate::support::SECOND;

fn limits() -> WebSocketLimits {
    WebSocketLimits::default()
}

#[tokio::test]
async fn an_oversized_message_closes_its_socket_with_1009() {
    let fixture =
        start_with_ws_limits(WebSocketLimits { message_bytes_max: 4096, ..limits() }).await;
    let ping = |bytes: usize| {
        let pad = "x".repeat(bytes - json!({ "type": "ping", "pad": "" }).to_string().len());
        Message::text(json!({ "type": "ping", "pad": pad }).to_string())
    };
    let mut socket = fixture.connect_anonymous().await;
    socket.send(ping(4096)).await;
    assert_eq!(socket.recv_frame().await["type"], "pong");
    socket.send(ping(4097)).await;
    socket.assert_closed(1009).await;

    // Far larger, with most of it still in transit.
    let mut socket = fixture.connect_anonymous().await;
    let _ = socket.stream.send(ping(1 << 20)).await;
    socket.assert_closed(1009).await;

    // Fragmented into small frames.
    let mut socket = fixture.connect_anonymous().await;
    let fragment = |data, text: &str| {
        Message::Frame(Frame::message(text.to_owned(), OpCode::Data(data), false))
    };
    let _ = socket.stream.send(fragment(Data::Text, "{")).await;
    for _ in 0..5 {
        let _ = socket.stream.send(fragment(Data::Continue, &" ".repeat(1000))).await;
    }
    socket.assert_closed(1009).await;
    fixture.wait_for_metric("bizra_ws_closed_total{reason=\"too_large\"}", 3).await;
    fixture.wait_for_metric("bizra_ws_clients", 0).await;
}

#[tokio::test]
async fn a_huge_declared_frame_length_is_rejected_without_allocating() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    // A text frame header that declares 2^62 bytes, with no payload.
    let head = [&[0x81, 0xff][..], &(1_u64 << 62).to_be_bytes(), &[0; 4]].concat();
    socket.stream.get_mut().write_all(&head).await.unwrap();
    socket.assert_closed(1009).await;
}

#[tokio::test]
async fn a_protocol_violation_closes_its_socket() {
    let fixture = start_fixture().await;
    for (bytes, code) in [
        (&b"\x81\x02{}"[..], 1002),      // not masked
        (b"\xc1\x80\0\0\0\0", 1002),     // reserved bits
        (b"\x83\x80\0\0\0\0", 1002),     // unknown opcode
        (b"\x80\x80\0\0\0\0", 1002),     // continuation without a start
        (b"\x09\x80\0\0\0\0", 1002),     // fragmented ping
        (b"\x81\x81\0\0\0\0\xff", 1007), // invalid UTF-8
        (b"GET / HTTP/1.1\r\nhost: localhost\r\n\r\n", 1002),
    ] {
        let mut socket = fixture.connect_anonymous().await;
        socket.stream.get_mut().write_all(bytes).await.unwrap();
        socket.assert_closed(code).await;
    }
    fixture.wait_for_metric("bizra_ws_closed_total{reason=\"protocol\"}", 7).await;
}

#[tokio::test]
async fn sockets_are_limited_in_total_and_per_client() {
    for (sockets_max, per_client_max, status) in [(2, 9, 503), (9, 2, 429)] {
        let fixture =
            start_with_ws_limits(WebSocketLimits { sockets_max, per_client_max, ..limits() }).await;
        let mut first = fixture.connect_anonymous().await;
        let _second = fixture.connect_anonymous().await;
        match WsTestClient::try_open(fixture.address, &[]).await {
            Err(Error::Http(response)) => {
                assert_eq!(response.status().as_u16(), status);
                assert_eq!(response.headers()["retry-after"], "1");
                let body = String::from_utf8(response.body().clone().unwrap()).unwrap();
                assert!(body.contains("TOO_MANY_SOCKETS"), "{body}");
            }
            other => panic!("{:?}", other.map(|(_, response)| response)),
        }
        first.assert_open().await;
        first.send(Message::Close(None)).await;
        fixture.wait_for_metric("bizra_ws_clients", 1).await;
        fixture.connect_anonymous().await;
    }
}

#[tokio::test]
async fn sockets_count_towards_the_connection_limit() {
    let fixture =
        start_with_http_limits(HttpLimits { connections_max: 2, ..HttpLimits::default() }).await;
    let mut sockets = vec![fixture.connect_anonymous().await, fixture.connect_anonymous().await];
    // Accepted by the kernel, but not by the node until a connection slot is free.
    let waiting = tokio::spawn(WsTestClient::try_open(fixture.address, &[]));
    for socket in &mut sockets {
        socket.assert_open().await;
    }
    assert!(!waiting.is_finished());
    drop(sockets.pop());
    let (mut third, _) = timeout(TIMEOUT, waiting).await.unwrap().unwrap().unwrap();
    assert_eq!(third.recv_frame().await["type"], "welcome");
}

#[tokio::test]
async fn subscriptions_are_limited_per_socket() {
    let fixture = start_with_ws_limits(WebSocketLimits { subscriptions_max: 2, ..limits() }).await;
    let mut socket = fixture.connect_as_owner().await;
    for topic in ["actors", "envelopes", "actors", "envelopes"] {
        socket.subscribe(topic).await;
    }
    let third = json!({ "type": "subscribe", "topic": "inference" });
    assert_eq!(socket.request_error_code(third.clone()).await, "TOO_MANY_SUBSCRIPTIONS");
    socket.request(json!({ "type": "unsubscribe", "topic": "actors" })).await;
    socket.subscribe("inference").await;
    // Subscribing twice delivers each event once.
    fixture.publish("a");
    assert_eq!(socket.recv_frame().await["type"], "event");
    socket.assert_open().await;
}

#[tokio::test]
async fn calls_in_flight_are_limited_per_socket() {
    let sockets = WebSocketLimits { calls_max: 3, generations_max: 2, ..limits() };
    let fixture = start_with_ws_limits(sockets).await;
    let mut socket = fixture.connect_anonymous().await;
    let params = json!({ "prompt": "hang" });
    for id in 0..10 {
        let call = json!({
            "type": "call", "id": id, "method": "inference.generate", "params": params,
        });
        socket.send_frame(call).await;
    }
    for id in 3..10 {
        let error = socket.recv_frame().await;
        assert_eq!((&error["id"], &error["code"]), (&json!(id), &json!("TOO_MANY_CALLS")));
        assert_eq!(error["status"], 429);
    }
    for id in 10..14 {
        socket.send_frame(json!({ "type": "generate", "id": id, "prompt": "hang" })).await;
    }
    let (mut tokens, mut rejections) = (0, 0);
    for _ in 0..4 {
        match socket.recv_frame().await {
            frame if frame["type"] == "token" => tokens += 1,
            frame => {
                assert_eq!(frame["code"], "TOO_MANY_GENERATIONS");
                rejections += 1;
            }
        }
    }
    assert_eq!((tokens, rejections), (2, 2));
    // Another socket has its own limit, and cancelling frees a slot.
    assert!(fixture.connect_anonymous().await.call("GET /livez", json!(null)).await.is_ok());
    assert_eq!(socket.request(json!({ "type": "cancel", "id": 0 })).await["type"], "cancelled");
    assert!(socket.call("GET /livez", json!(null)).await.is_ok());
}

#[tokio::test]
async fn a_flood_of_calls_is_answered_one_by_one_and_others_are_served() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    let mut other = fixture.connect_anonymous().await;
    for id in 0..2000 {
        let call = json!({ "type": "call", "id": id, "method": "GET /livez" });
        socket.stream.feed(Message::text(call.to_string())).await.unwrap();
        if id % 500 == 0 {
            socket.stream.flush().await.unwrap();
            other.assert_open().await;
        }
    }
    socket.stream.flush().await.unwrap();
    for _ in 0..2000 {
        let answer = socket.recv_frame().await;
        let is_expected = answer["type"] == "result" || answer["code"] == "TOO_MANY_CALLS";
        assert!(is_expected, "{answer}");
    }
    socket.assert_open().await;
}

#[tokio::test]
async fn a_slow_reader_is_closed_without_blocking_others() {
    let send_timeout = Duration::from_millis(300);
    let sockets = WebSocketLimits { send_timeout, queue_frames_max: 8, ..limits() };
    let fixture = start_with_ws_limits(sockets).await;
    let mut socket = fixture.connect_as_owner().await;
    socket.send_frame(json!({ "type": "subscribe", "topic": "envelopes" })).await;
    // Send calls without reading, so that the responses fill every buffer.
    let sender = tokio::spawn(async move {
        let frame = json!({ "type": "ping", "id": "\u{1f600}".repeat(128) }).to_string();
        while socket.stream.send(Message::text(frame.clone())).await.is_ok() {}
        socket
    });
    // Publishing must not block meanwhile.
    for id in 0..5000 {
        fixture.publish(id);
    }
    fixture.wait_for_metric("bizra_ws_closed_total{reason=\"slow_reader\"}", 1).await;
    fixture.wait_for_metric("bizra_ws_clients", 0).await;
    fixture.wait_for_metric("bizra_http_connections", 0).await;
    fixture.wait_for_metric("bizra_http_requests_in_flight", 0).await;
    drop(sender.await);
    fixture.connect_anonymous().await.assert_open().await;
}

#[tokio::test]
async fn no_response_is_lost_with_a_queue_of_one_frame() {
    // No ping wakes the socket meanwhile.
    let (ping_interval, idle_timeout) = (100 * TIMEOUT, 200 * TIMEOUT);
    let sockets = WebSocketLimits { queue_frames_max: 1, ping_interval, idle_timeout, ..limits() };
    let fixture = start_with_ws_limits(sockets).await;
    let mut socket = fixture.connect_anonymous().await;
    for round in 0..soak_size(4, 20) {
        for id in 0..8 {
            socket.send_frame(json!({ "type": "call", "id": id, "method": "metrics" })).await;
        }
        socket.send_frame(json!({ "type": "generate", "id": "g", "prompt": "count" })).await;
        let mut finished = 0;
        while finished < 9 {
            let frame = socket.recv_frame().await;
            assert_ne!(frame["type"], "error", "{round}: {frame}");
            finished += u32::from(frame["type"] != "token");
        }
    }
}

#[tokio::test]
async fn a_silent_peer_is_pinged_and_then_closed() {
    let ping_interval = Duration::from_millis(200);
    let sockets = WebSocketLimits { ping_interval, idle_timeout: 10 * ping_interval, ..limits() };
    let fixture = start_with_ws_limits(sockets).await;

    // A client that answers pings outlives the silence timeout.
    let mut responsive = fixture.connect_anonymous().await;
    for _ in 0..12 {
        assert!(matches!(responsive.next().await, Some(Ok(Message::Ping(_)))));
    }
    drop(responsive);

    let mut idle_client = fixture.connect_anonymous().await;
    // Read the raw TCP stream, because the WebSocket library would answer pings.
    let mut received = Vec::new();
    let read = idle_client.stream.get_mut().read_to_end(&mut received);
    let _ = timeout(TIMEOUT, read).await.expect("the socket should be closed");
    let close = received.windows(2).rposition(|pair| pair[0] == 0x88).expect("a close frame");
    assert_eq!(received[close + 2..close + 4], 1008_u16.to_be_bytes());
    assert!(received.starts_with(b"\x89\x00"), "expected a ping first: {received:?}");
    fixture.wait_for_metric("bizra_ws_closed_total{reason=\"silent\"}", 1).await;
}

#[tokio::test]
async fn a_draining_server_closes_idle_sockets_and_lets_calls_finish() {
    let shutdown_grace = Duration::from_millis(300);
    let mut fixture =
        start_with_http_limits(HttpLimits { shutdown_grace, ..HttpLimits::default() }).await;
    let mut idle = fixture.connect_anonymous().await;
    let mut busy = fixture.connect_anonymous().await;
    busy.send_frame(json!({ "type": "generate", "id": 1, "prompt": "hang" })).await;
    assert_eq!(busy.recv_frame().await["type"], "token");
    let (aborted, ()) = tokio::join!(fixture.server.drain(&mut fixture.accept_loops), async {
        idle.assert_closed(1001).await;
        // The other socket may finish its calls but not start new ones.
        let new_call = json!({ "type": "call", "method": "GET /livez" });
        assert_eq!(busy.request_error_code(new_call).await, "SHUTTING_DOWN");
        // Its call outlasts the grace period and gets an error.
        let error = busy.recv_frame().await;
        assert_eq!((&error["id"], &error["code"]), (&json!(1), &json!("SHUTTING_DOWN")));
        busy.assert_closed(1001).await;
        timeout(SECOND, fixture.cancelled.notified()).await.expect("generation should stop");
    });
    assert_eq!(aborted, 0);
    assert_eq!(fixture.metric("bizra_ws_closed_total{reason=\"shutdown\"}"), 2);
    let request = fixture.app.request(Method::GET, "/readyz").body(axum::body::Body::empty());
    assert_eq!(fixture.app.send(request.unwrap(), LOCAL).await.status, 503);
}

#[tokio::test]
async fn a_socket_survives_a_thousand_invalid_frames() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    let deep = "[".repeat(5000);
    let texts = [
        "",
        "{",
        "null",
        "[]",
        "\"ping\"",
        "{}",
        "{\"type\":null}",
        "{\"type\":\"\"}",
        "{\"type\":\"ping\",\"type\":\"ping\"}",
        "{\"type\":\"ping\",\"id\":{}}",
        "{\"type\":\"ping\",\"id\":9007199254740993}",
        "{\"type\":\"subscribe\",\"topic\":[]}",
        "{\"type\":\"subscribe\",\"topic\":\"\u{1f600}\"}",
        "{\"type\":\"call\"}",
        "{\"type\":\"call\",\"method\":\"GET \\u0000\"}",
        "{\"type\":\"call\",\"method\":\"actors.stop\",\"params\":{\"name\":\"../..\"}}",
        "{\"type\":\"call\",\"method\":\"identity.sign\",\"params\":[]}",
        "{\"type\":\"call\",\"method\":\"inference.tier\",\"params\":{\"prompt\":7}}",
        "{\"type\":\"generate\",\"prompt\":\"\"}",
        "{\"type\":\"generate\",\"prompt\":\"a\",\"max_tokens\":\"all\"}",
        "{\"type\":\"cancel\",\"id\":1}",
        "\u{feff}{}",
        "NaN",
        deep.as_str(),
    ];
    for round in 0..1000 {
        let message = match round % 25 {
            24 => Message::binary(vec![u8::try_from(round % 251).unwrap(); 100]),
            index => Message::text(texts[index]),
        };
        socket.send(message).await;
        let answer = socket.recv_frame().await;
        assert_eq!(answer["type"], "error", "{answer}");
        assert!(answer["code"].is_string() && answer["message"].is_string(), "{answer}");
    }
    socket.assert_open().await;
    assert_eq!(fixture.metric("bizra_http_requests_in_flight"), 0);
}
