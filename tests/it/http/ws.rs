//! WebSocket test fixtures: a client, and a node with scripted actors.

mod frames;
mod limits;
mod live_node;
mod upgrade;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::header::{AUTHORIZATION, HOST};
use bizra_config::AuthMode;
use bizra_omega::actors::identity::{self, IdentityActor};
use bizra_omega::http::limits::{HttpLimits, WebSocketLimits};
use bizra_omega::http::server::{AcceptLoops, HttpServer};
use bizra_omega::messages::event::{EnvelopeEvent, Event, EventBus, Topic};
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use bizra_store::keystore::Keystore;
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::handshake::client::{Request, Response, generate_key};
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::http::fixture::{TestApp, handles, test_app_with_handles};
use crate::http::stream::PromptScriptedActor;
use crate::support::{SECOND, permanent, root, settings};

/// Timeout that only a failure reaches, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A node that runs only the identity actor and a prompt-scripted inference actor.
struct WsFixture {
    app: TestApp,
    address: SocketAddr,
    events: EventBus,
    /// Notified when a hanging generation is cancelled.
    cancelled: Arc<Notify>,
    server: HttpServer,
    accept_loops: AcceptLoops,
    _root: RootSupervisor,
    _keys: tempfile::TempDir,
}

async fn start_fixture() -> WsFixture {
    start_with_ws_limits(WebSocketLimits::default()).await
}

async fn start_with_ws_limits(sockets: WebSocketLimits) -> WsFixture {
    let shutdown_grace = Duration::from_millis(500);
    start_with_http_limits(HttpLimits { sockets, shutdown_grace, ..HttpLimits::default() }).await
}

async fn start_with_http_limits(limits: HttpLimits) -> WsFixture {
    let settings = settings();
    let metrics = settings.metrics.clone();
    let keys = tempfile::tempdir().unwrap();
    let keystore = Arc::new(Keystore::new(keys.path()));
    let scripted = PromptScriptedActor::default();
    let cancelled = scripted.cancelled.clone();
    let make_actor = move || IdentityActor { keystore: keystore.clone() };
    let (identity_child, identity) =
        ChildSpec::for_actor(identity::NAME, permanent(), SECOND, 64, &metrics, make_actor);
    let make_actor = move || scripted.clone();
    let (router_child, inference) =
        ChildSpec::for_actor("inference-router", permanent(), SECOND, 64, &metrics, make_actor);
    let root = root(&settings, vec![identity_child, router_child]).await;
    let mut handles = handles(&metrics);
    handles.identity = identity;
    handles.inference = inference;
    let events = handles.events.clone();
    events.register_published_topics([Topic::Actors, Topic::Inference, Topic::Envelopes]);
    events.register_published_topics([Topic::Federation, Topic::Consensus]);
    let app = test_app_with_handles(handles, metrics.clone(), AuthMode::Local, limits.clone());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (router, readiness) = (app.router.clone(), app.readiness.clone());
    let server = HttpServer::new(vec![listener], router, limits, metrics, readiness);
    let accept_loops = server.spawn_accept_loops();
    WsFixture { app, address, events, cancelled, server, accept_loops, _root: root, _keys: keys }
}

impl WsFixture {
    /// Opens a socket without a token.
    async fn open_socket(&self) -> WsTestClient {
        WsTestClient::open(self.address, &[]).await
    }

    /// Opens a socket without a token and reads the welcome frame.
    async fn connect_anonymous(&self) -> WsTestClient {
        let mut socket = self.open_socket().await;
        assert_eq!(socket.recv_frame().await["type"], "welcome");
        socket
    }

    /// Opens a socket with the token and reads the welcome frame.
    async fn connect_as_owner(&self) -> WsTestClient {
        let mut socket = WsTestClient::with_token(self.address, &self.app.current_token()).await;
        assert_eq!(socket.recv_frame().await["type"], "welcome");
        socket
    }

    fn metric(&self, name: &str) -> u64 {
        metric(&self.app.metrics.encode().unwrap(), name)
    }

    async fn wait_for_metric(&self, name: &str, value: u64) {
        let reached = async {
            while self.metric(name) != value {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let text = || self.app.metrics.encode().unwrap();
        timeout(TIMEOUT, reached).await.unwrap_or_else(|_| panic!("{name} {value}: {}", text()));
    }

    fn publish(&self, id: impl ToString) {
        self.events.publish(Event::Envelope(EnvelopeEvent::Created { id: id.to_string() }));
    }
}

/// Returns the value of a metric series (name with labels), or 0 if it is absent.
fn metric(text: &str, name: &str) -> u64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.map_or(0, |value| value.parse().unwrap())
}

/// WebSocket test client.
struct WsTestClient {
    stream: WebSocketStream<TcpStream>,
    is_msgpack: bool,
}

impl WsTestClient {
    async fn open(address: SocketAddr, headers: &[(&str, &str)]) -> Self {
        Self::try_open(address, headers).await.unwrap().0
    }

    async fn with_token(address: SocketAddr, token: &str) -> Self {
        Self::open(address, &[(AUTHORIZATION.as_str(), &format!("Bearer {token}"))]).await
    }

    async fn try_open(
        address: SocketAddr,
        headers: &[(&str, &str)],
    ) -> Result<(Self, Response), Error> {
        Self::handshake(TcpStream::connect(address).await.unwrap(), headers).await
    }

    /// Performs the handshake; `headers` override the default request headers.
    async fn handshake(
        stream: TcpStream,
        headers: &[(&str, &str)],
    ) -> Result<(Self, Response), Error> {
        let mut request = Request::builder().uri("ws://localhost/api/v1/ws").body(()).unwrap();
        let key = generate_key();
        let default_headers = [
            ("host", "localhost"),
            ("connection", "upgrade"),
            ("upgrade", "websocket"),
            ("sec-websocket-version", "13"),
            ("sec-websocket-key", &key),
        ];
        for (name, value) in default_headers.iter().chain(headers) {
            let name: axum::http::HeaderName = name.parse().unwrap();
            request.headers_mut().insert(name, value.parse().unwrap());
        }
        assert!(request.headers().contains_key(HOST));
        let (stream, response) = client_async(request, stream).await?;
        let protocol = response.headers().get("sec-websocket-protocol");
        let is_msgpack = protocol.is_some_and(|protocol| protocol == "bizra.msgpack");
        Ok((Self { stream, is_msgpack }, response))
    }

    async fn send_frame(&mut self, frame: Value) {
        self.send(if self.is_msgpack {
            Message::binary(rmp_serde::to_vec(&frame).unwrap())
        } else {
            Message::text(frame.to_string())
        })
        .await;
    }

    async fn send(&mut self, message: Message) {
        self.stream.send(message).await.unwrap();
    }

    /// Receives the next data frame, skipping pings and pongs.
    async fn recv_frame(&mut self) -> Value {
        loop {
            match self.next().await {
                Some(Ok(Message::Text(text))) if !self.is_msgpack => {
                    return serde_json::from_str(&text).unwrap();
                }
                Some(Ok(Message::Binary(bytes))) if self.is_msgpack => {
                    return rmp_serde::from_slice(&bytes).unwrap();
                }
                Some(Ok(Message::Ping(_) | Message::Pong(_))) => {}
                other => panic!("no frame: {other:?}"),
            }
        }
    }

    async fn next(&mut self) -> Option<Result<Message, Error>> {
        timeout(TIMEOUT, self.stream.next()).await.expect("the node should send a frame")
    }

    /// Receives the next frame that is not an event.
    async fn recv_response(&mut self) -> Value {
        loop {
            let frame = self.recv_frame().await;
            if frame["type"] != "event" {
                return frame;
            }
        }
    }

    /// Receives the next event that matches `predicate`, skipping all other frames.
    async fn recv_event(&mut self, predicate: impl Fn(&Value) -> bool) -> Value {
        loop {
            let frame = self.recv_frame().await;
            if frame["type"] == "event" && predicate(&frame) {
                return frame;
            }
        }
    }

    async fn request(&mut self, frame: Value) -> Value {
        self.send_frame(frame).await;
        self.recv_response().await
    }

    /// Calls a method; returns the response data or the error code.
    async fn call(&mut self, method: &str, params: Value) -> Result<Value, String> {
        let frame = json!({ "type": "call", "id": "call", "method": method, "params": params });
        let mut answer = self.request(frame).await;
        assert_eq!(answer["id"], "call", "{answer}");
        match answer["type"].as_str() {
            Some("result") => Ok(answer["data"].take()),
            _ => Err(answer["code"].as_str().unwrap().to_owned()),
        }
    }

    /// Sends a frame and returns the code of the resulting error.
    async fn request_error_code(&mut self, frame: Value) -> String {
        let answer = self.request(frame).await;
        assert_eq!(answer["type"], "error", "{answer}");
        assert!(answer["message"].as_str().is_some_and(|it| !it.is_empty()), "{answer}");
        answer["code"].as_str().unwrap().to_owned()
    }

    async fn subscribe(&mut self, topic: &str) {
        let answer = self.request(json!({ "type": "subscribe", "topic": topic })).await;
        assert_eq!(answer, json!({ "type": "subscribed", "topic": topic }));
    }

    /// Asserts that the socket still responds.
    async fn assert_open(&mut self) {
        let answer = self.request(json!({ "type": "ping", "id": "still there" })).await;
        assert_eq!((&answer["type"], &answer["id"]), (&json!("pong"), &json!("still there")));
    }

    /// Reads to the end; returns the close frame, if any.
    async fn read_until_closed(&mut self) -> Option<CloseFrame> {
        let mut close = None;
        while let Some(Ok(message)) = self.next().await {
            if let Message::Close(frame) = message {
                close = frame;
            }
        }
        close
    }

    async fn assert_closed(&mut self, code: u16) {
        let close = self.read_until_closed().await.expect("a close frame");
        assert_eq!(u16::from(close.code), code, "{close:?}");
        assert!(!close.reason.is_empty());
    }
}
