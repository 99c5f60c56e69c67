//! Tests of every WebSocket frame type and its response.

use bizra_omega::http::limits::{HttpLimits, WebSocketLimits};
use bizra_omega::messages::event::{EnvelopeEvent, Event};
use serde_json::{Value, json};
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::Message;

use crate::http::ws::{WsTestClient, start_fixture, start_with_http_limits, start_with_ws_limits};
use crate::support::SECOND;

#[tokio::test]
async fn the_first_frame_is_a_welcome() {
    let fixture = start_fixture().await;
    let welcome = fixture.open_socket().await.recv_frame().await;
    assert_eq!(welcome["type"], "welcome");
    assert_eq!(welcome["version"], env!("CARGO_PKG_VERSION"));
    assert_eq!(welcome["node_id"].as_str().unwrap().len(), 32);
    let topics = json!(["actors", "inference", "envelopes", "federation", "consensus"]);
    assert_eq!(welcome["topics"], topics);
}

#[tokio::test]
async fn ping_and_status_responses_echo_the_id() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    let pong = socket.request(json!({ "type": "ping" })).await;
    assert!(pong["timestamp"].as_u64().unwrap() > 1_600_000_000_000, "{pong}");
    assert!(pong.get("id").is_none());
    for id in [json!("a"), json!(7), json!(-1), json!("\u{6f22}")] {
        let pong = socket.request(json!({ "type": "ping", "id": id })).await;
        assert_eq!((&pong["type"], &pong["id"]), (&json!("pong"), &id));
    }
    let status = socket.request(json!({ "type": "status", "id": 1 })).await;
    for key in ["uptime_secs", "uptime_seconds", "requests"] {
        assert!(status[key].is_number(), "{status}");
    }
}

#[tokio::test]
async fn an_unknown_type_is_an_error_and_the_socket_stays_open() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    for kind in ["", "Ping", "welcome", "\u{6f22}"] {
        let frame = json!({ "type": kind, "id": 1 });
        let answer = socket.request(frame).await;
        assert_eq!(answer["code"], "UNKNOWN_TYPE");
        assert_eq!((&answer["type"], &answer["id"]), (&json!("error"), &json!(1)));
    }
    socket.assert_open().await;
}

#[tokio::test]
async fn events_have_a_sequence_number_and_timestamp() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_as_owner().await;
    fixture.publish("before");
    socket.subscribe("envelopes").await;
    fixture.publish("a");
    fixture.events.publish(Event::Envelope(EnvelopeEvent::Refused { code: "RejectReplay" }));
    let first = socket.recv_frame().await;
    assert_eq!((&first["type"], &first["topic"]), (&json!("event"), &json!("envelopes")));
    assert_eq!(
        (&first["seq"], &first["data"]),
        (&json!(2), &json!({ "what": "created", "id": "a" }))
    );
    assert!(first["at"].as_u64().unwrap() > 1_600_000_000_000);
    let second = socket.recv_frame().await;
    assert_eq!(second["seq"], 3);
    assert_eq!(second["data"], json!({ "what": "refused", "code": "RejectReplay" }));

    let answer =
        socket.request(json!({ "type": "unsubscribe", "topic": "envelopes", "id": 1 })).await;
    assert_eq!(answer, json!({ "type": "unsubscribed", "topic": "envelopes", "id": 1 }));
    fixture.publish("not told");
    socket.assert_open().await;
}

#[tokio::test]
async fn a_topic_without_a_publisher_is_refused() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_as_owner().await;
    for (topic, code) in
        [("patterns", "TOPIC_UNAVAILABLE"), ("weather", "UNKNOWN_TOPIC"), ("", "UNKNOWN_TOPIC")]
    {
        assert_eq!(
            socket.request_error_code(json!({ "type": "subscribe", "topic": topic })).await,
            code
        );
    }
    let unknown = json!({ "type": "unsubscribe", "topic": "weather" });
    assert_eq!(socket.request_error_code(unknown).await, "UNKNOWN_TOPIC");
}

#[tokio::test]
async fn a_slow_subscriber_loses_the_oldest_events_and_gets_their_count() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_as_owner().await;
    socket.subscribe("envelopes").await;
    socket.subscribe("actors").await;
    // Publish without yielding, so that the socket's task cannot run meanwhile.
    for id in 0..1500 {
        fixture.publish(id);
    }
    let lagged = socket.recv_frame().await;
    let expected = json!({ "type": "lagged", "topic": "envelopes", "missed": 1500 - 1024 });
    assert_eq!(lagged, expected);
    for seq in 477..=1500 {
        let event = socket.recv_frame().await;
        assert_eq!(
            (&event["seq"], &event["data"]["id"]),
            (&json!(seq), &json!((seq - 1).to_string()))
        );
    }
    assert_eq!(fixture.metric("bizra_events_missed_total"), 476);
    socket.assert_open().await;
}

#[tokio::test]
async fn a_call_is_answered_as_over_http() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    let generate = json!({ "prompt": "count" });
    for method in ["inference.generate", "POST /inference/generate"] {
        let answer = socket.call(method, generate.clone()).await.unwrap();
        assert_eq!(answer["completion_tokens"], 3);
        assert_eq!(answer["envelope"], crate::http::stream::envelope());
    }
    let text = socket.call("metrics", Value::Null).await.unwrap();
    assert!(text.as_str().unwrap().contains("bizra_ws_clients 1"), "{text}");

    let frame = json!({
        "type": "call", "id": 9, "method": "inference.generate", "params": { "prompt": 1 },
    });
    let answer = socket.request(frame).await;
    let expected = json!({
        "type": "error", "id": 9, "code": "INVALID_FIELD", "status": 422, "details": "$.prompt",
        "message": answer["message"], "request_id": answer["request_id"],
    });
    assert_eq!(answer, expected);
    let frame = json!({
        "type": "call", "method": "inference.generate", "params": { "prompt": "fail" },
    });
    let answer = socket.request(frame).await;
    assert_eq!(
        (&answer["code"], &answer["status"]),
        (&json!("INFERENCE_UNAVAILABLE"), &json!(503))
    );
    assert_eq!(answer["retry_after"], 1);
}

#[tokio::test]
async fn openai_endpoints_are_callable_and_use_the_socket_error_format() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    let method = "POST /v1/chat/completions";
    let request = json!({ "messages": [{ "role": "user", "content": "count" }] });
    let answer = socket.call(method, request).await.unwrap();
    assert_eq!(answer["object"], "chat.completion");
    let frame = json!({ "type": "call", "method": method, "params": { "messages": [] } });
    let error = socket.request(frame).await;
    assert_eq!((&error["code"], &error["status"]), (&json!("INVALID_FIELD"), &json!(400)));
    assert_eq!((&error["details"], error["message"].is_string()), (&json!("$.messages"), true));
    let messages = json!([{ "role": "user", "content": "count" }]);
    let params = json!({ "messages": messages, "stream": true });
    let streamed =
        socket.request(json!({ "type": "call", "method": method, "params": params })).await;
    assert_eq!(streamed["code"], "STREAM_OVER_CALL");
}

#[tokio::test]
async fn an_unknown_method_is_an_error() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    for (method, code) in [
        ("", "UNKNOWN_METHOD"),
        ("inference", "UNKNOWN_METHOD"),
        ("PATCH /status", "UNKNOWN_METHOD"),
        ("DELETE /status", "METHOD_NOT_ALLOWED"),
        ("GET /nothing", "NOT_FOUND"),
        ("GET /ws", "NOT_FOUND"),
        ("GET /../livez", "NOT_FOUND"),
        ("POST /status", "METHOD_NOT_ALLOWED"),
    ] {
        assert_eq!(socket.call(method, Value::Null).await.unwrap_err(), code, "{method}");
    }
    let stream = json!({ "prompt": "count", "stream": true });
    let result = socket.call("inference.generate", stream).await;
    assert_eq!(result.unwrap_err(), "STREAM_OVER_CALL");
    assert!(socket.call("GET /livez", Value::Null).await.is_ok());
}

#[tokio::test]
async fn generated_text_comes_in_chunks_and_the_proof_comes_last() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    socket.send_frame(json!({ "type": "generate", "id": "g", "prompt": "count" })).await;
    let mut text = String::new();
    let done = loop {
        let frame = socket.recv_frame().await;
        assert_eq!(frame["id"], "g");
        match frame["type"].as_str() {
            Some("token") => text += frame["text"].as_str().unwrap(),
            _ => break frame,
        }
    };
    assert_eq!(done["type"], "done");
    assert_eq!(
        (&done["text"], &done["envelope"]),
        (&json!(text), &crate::http::stream::envelope())
    );
    assert_eq!(text, "one \u{6f22}\n\ndata: three");

    for (prompt, code, tokens) in [
        (json!("fail"), "INFERENCE_UNAVAILABLE", 0),
        (json!("fail later"), "INFERENCE_FAILED", 1),
        (json!(""), "EMPTY_PROMPT", 0),
        (json!(null), "INVALID_FIELD", 0),
    ] {
        socket.send_frame(json!({ "type": "generate", "id": 2, "prompt": prompt })).await;
        for _ in 0..tokens {
            assert_eq!(socket.recv_frame().await["type"], "token");
        }
        let failed = socket.recv_frame().await;
        assert_eq!((&failed["type"], &failed["id"]), (&json!("error"), &json!(2)));
        assert_eq!(failed["code"], code);
        assert!(!failed.to_string().contains("segment 7"), "{failed}");
    }
    // The id can be reused once the call has finished.
    socket.assert_open().await;
}

#[tokio::test]
async fn cancel_stops_the_call_and_its_frames() {
    let fixture = start_fixture().await;
    let mut socket = fixture.connect_anonymous().await;
    socket.send_frame(json!({ "type": "generate", "id": 5, "prompt": "hang" })).await;
    assert_eq!(socket.recv_frame().await["type"], "token");
    let again = json!({ "type": "generate", "id": 5, "prompt": "count" });
    assert_eq!(socket.request_error_code(again).await, "DUPLICATE_ID");
    let answer = socket.request(json!({ "type": "cancel", "id": 5 })).await;
    assert_eq!(answer, json!({ "type": "cancelled", "id": 5 }));
    timeout(SECOND, fixture.cancelled.notified())
        .await
        .expect("generation should stop within a second");
    assert_eq!(socket.request_error_code(json!({ "type": "cancel", "id": 5 })).await, "UNKNOWN_ID");
    assert_eq!(socket.request_error_code(json!({ "type": "cancel" })).await, "INVALID_FRAME");

    let params = json!({ "prompt": "hang" });
    let call = json!({ "type": "call", "id": 5, "method": "inference.generate", "params": params });
    socket.send_frame(call).await;
    let answer = socket.request(json!({ "type": "cancel", "id": 5 })).await;
    assert_eq!(answer["type"], "cancelled");
    socket.assert_open().await;
}

#[tokio::test]
async fn closing_the_socket_in_any_way_stops_its_calls_within_a_second() {
    let fixture = start_fixture().await;
    for close_method in ["close frame", "end of the connection"] {
        let mut socket = fixture.connect_anonymous().await;
        socket.send_frame(json!({ "type": "generate", "prompt": "hang" })).await;
        assert_eq!(socket.recv_frame().await["type"], "token");
        if close_method == "close frame" {
            socket.send(Message::Close(None)).await;
        }
        drop(socket);
        timeout(SECOND, fixture.cancelled.notified()).await.expect(close_method);
    }
    fixture.wait_for_metric("bizra_ws_clients", 0).await;
    fixture.wait_for_metric("bizra_http_connections", 0).await;
    assert_eq!(fixture.metric("bizra_ws_closed_total{reason=\"client\"}"), 1);
    assert_eq!(fixture.metric("bizra_ws_closed_total{reason=\"lost\"}"), 1);
}

#[tokio::test]
async fn msgpack_subprotocol_works_over_binary_frames() {
    let fixture = start_fixture().await;
    let bearer = format!("Bearer {}", fixture.app.current_token());
    let headers = [
        ("sec-websocket-protocol", "bizra.json, bizra.msgpack"),
        ("authorization", bearer.as_str()),
    ];
    let (mut socket, response) = WsTestClient::try_open(fixture.address, &headers).await.unwrap();
    assert_eq!(response.headers()["sec-websocket-protocol"], "bizra.msgpack");
    assert!(socket.is_msgpack);
    assert_eq!(socket.recv_frame().await["type"], "welcome");
    socket.assert_open().await;
    socket.subscribe("envelopes").await;
    fixture.publish("\u{6f22}");
    assert_eq!(socket.recv_frame().await["data"]["id"], "\u{6f22}");
    let answer = socket.call("inference.generate", json!({ "prompt": "count" })).await.unwrap();
    assert_eq!(answer["tokens_per_second"], 2000.0);
    socket.send_frame(json!({ "type": "generate", "prompt": "count" })).await;
    assert_eq!(socket.recv_frame().await["text"], "one ");

    let mut socket = WsTestClient::open(fixture.address, &headers).await;
    socket.recv_frame().await;
    for (message, code) in [
        (Message::text("{\"type\":\"ping\"}"), "WRONG_FRAME_KIND"),
        (Message::binary(vec![0xc1]), "INVALID_MSGPACK"),
        (Message::binary(vec![]), "INVALID_MSGPACK"),
        (Message::binary(vec![0xdd, 0xff, 0xff, 0xff, 0xff]), "INVALID_MSGPACK"),
        (Message::binary(vec![0x90]), "INVALID_FRAME"),
    ] {
        socket.send(message).await;
        assert_eq!(socket.recv_frame().await["code"], code);
    }
    socket.assert_open().await;
}

#[tokio::test]
async fn a_generation_ends_at_its_deadline() {
    let generate_timeout = std::time::Duration::from_millis(200);
    let fixture =
        start_with_http_limits(HttpLimits { generate_timeout, ..HttpLimits::default() }).await;
    let mut socket = fixture.connect_anonymous().await;
    socket.send_frame(json!({ "type": "generate", "prompt": "hang" })).await;
    assert_eq!(socket.recv_frame().await["type"], "token");
    assert_eq!(socket.recv_frame().await["code"], "TIMEOUT");
    timeout(SECOND, fixture.cancelled.notified()).await.expect("generation should stop");
    socket.assert_open().await;
}

#[tokio::test]
async fn fragmented_messages_are_reassembled() {
    use tokio_tungstenite::tungstenite::protocol::frame::Frame;
    use tokio_tungstenite::tungstenite::protocol::frame::coding::{Data, OpCode};
    let fixture = start_with_ws_limits(WebSocketLimits::default()).await;
    let mut socket = fixture.connect_anonymous().await;
    let frame = |text: &'static str, data, is_last| {
        Message::Frame(Frame::message(text.as_bytes(), OpCode::Data(data), is_last))
    };
    socket.send(frame("{\"type\":", Data::Text, false)).await;
    socket.send(Message::Ping(vec![1].into())).await;
    socket.send(frame("\"ping\"}", Data::Continue, true)).await;
    assert_eq!(socket.recv_frame().await["type"], "pong");
}

#[tokio::test]
async fn authorization_is_checked_on_each_call() {
    let fixture = start_fixture().await;
    let mut anonymous = fixture.connect_anonymous().await;
    let mut owner = WsTestClient::with_token(fixture.address, &fixture.app.token).await;
    owner.recv_frame().await;
    let bearer = format!("bizra.bearer.{}, bizra.json", fixture.app.token);
    let headers = [("sec-websocket-protocol", bearer.as_str())];
    let (mut browser, response) = WsTestClient::try_open(fixture.address, &headers).await.unwrap();
    assert_eq!(response.headers()["sec-websocket-protocol"], "bizra.json");
    browser.recv_frame().await;
    for method in ["identity.sign", "POST /identity/sign"] {
        let params = json!({ "message": "a" });
        let result = anonymous.call(method, params.clone()).await;
        assert_eq!(result.unwrap_err(), "UNAUTHORIZED");
        let signed = owner.call(method, params.clone()).await.unwrap();
        assert_eq!(signed["signature"].as_str().unwrap().len(), 128);
        assert_eq!(browser.call(method, params).await.unwrap(), signed);
    }
}
