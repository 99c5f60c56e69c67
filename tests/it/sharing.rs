//! Tests of multi-user isolation: users of one node cannot break each other's requests or read each other's data.

use std::path::Path;
use std::sync::{Arc, Mutex};

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use bizra_config::{Config, ModelServerConfig};
use bizra_omega::messages::addr::Deadline;
use bizra_omega::node::{self, Node};
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

use crate::ledger::create_key;
use crate::live::{self, Client, SECOND};

mod accounts;
mod conversations;
mod data;
mod matrix;
mod memory;
mod personal_data;
mod resumable;
mod search;

const GENERATE: &str = "/inference/generate";

#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) enum UpstreamCondition {
    #[default]
    Up,
    /// Lists its model, and answers every prompt with 500.
    FailsPrompts,
    /// Answers everything with 503.
    Down,
    /// Lists no models.
    Empty,
    /// Delays its model list.
    Starting,
}

/// An OpenAI-compatible server with one model. It echoes prompts, and fails those that start with "poison".
#[derive(Clone, Default)]
pub(crate) struct Upstream {
    model: &'static str,
    condition: watch::Sender<UpstreamCondition>,
    requests: Arc<Mutex<Vec<Value>>>,
    /// Lets it answer the prompt "held".
    release: Arc<Notify>,
    url: String,
}

impl Upstream {
    pub(crate) async fn start(model: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let upstream = Self { model, url, ..Self::default() };
        let app = Router::new()
            .route("/v1/models", get(Self::list))
            .route("/v1/chat/completions", post(Self::chat))
            .with_state(upstream.clone());
        tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
        upstream
    }

    async fn list(State(this): State<Self>) -> Response {
        let mut condition = this.condition.subscribe();
        if *condition.wait_for(|it| *it != UpstreamCondition::Starting).await.unwrap()
            == UpstreamCondition::Down
        {
            return StatusCode::SERVICE_UNAVAILABLE.into_response();
        }
        let is_empty = *condition.borrow() == UpstreamCondition::Empty;
        let models = if is_empty { json!([]) } else { json!([{ "id": this.model }]) };
        Json(json!({ "object": "list", "data": models })).into_response()
    }

    async fn chat(State(this): State<Self>, Json(request): Json<Value>) -> Response {
        let prompt = request["messages"][0]["content"].as_str().unwrap().to_owned();
        this.requests.lock().unwrap().push(request);
        if prompt == "held" {
            this.release.notified().await;
        }
        let condition = *this.condition.borrow();
        if prompt == "endless" {
            return std::future::pending().await;
        }
        if prompt == "invalid" {
            let error = json!({ "error": { "message": format!("bad field in /srv/models/a.py at {}", this.url) } });
            return (StatusCode::BAD_REQUEST, Json(error)).into_response();
        }
        if condition == UpstreamCondition::Down {
            return StatusCode::SERVICE_UNAVAILABLE.into_response();
        }
        if condition == UpstreamCondition::FailsPrompts || prompt.starts_with("poison") {
            let error = json!({ "error": { "message": "cannot read /srv/models/a.gguf" } });
            return (StatusCode::INTERNAL_SERVER_ERROR, Json(error)).into_response();
        }
        let message =
            json!({ "role": "assistant", "content": prompt.chars().take(200).collect::<String>() });
        let usage = json!({ "prompt_tokens": 23, "completion_tokens": 3, "prompt_tokens_details": { "cached_tokens": 22 } });
        Json(json!({ "choices": [{ "index": 0, "message": message, "finish_reason": "stop" }], "usage": usage })).into_response()
    }

    pub(crate) fn set(&self, condition: UpstreamCondition) {
        self.condition.send_replace(condition);
    }

    pub(crate) fn requests(&self) -> Vec<Value> {
        self.requests.lock().unwrap().clone()
    }

    pub(crate) fn config(&self) -> ModelServerConfig {
        let (name, url) = (self.model.to_owned(), self.url.clone());
        ModelServerConfig { name, url, probe_seconds: 1, ..ModelServerConfig::default() }
    }
}

/// A node in front of an [`Upstream`], with two keys.
struct Team {
    node: Node,
    dir: TempDir,
    upstream: Upstream,
    owner: Client,
    alice: Client,
    bob: Client,
}

fn config(dir: &Path, upstream: &Upstream) -> Config {
    let mut config = live::config(dir);
    config.inference.openai = vec![upstream.config()];
    config
}

impl Team {
    async fn start() -> Self {
        Self::start_with(Upstream::start("small").await, |_| {}).await
    }

    async fn start_with(upstream: Upstream, configure: impl FnOnce(&mut Config)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let mut config = config(dir.path(), &upstream);
        configure(&mut config);
        let node = node::start(config).await.unwrap();
        let owner = Client::new(node.address(), dir.path());
        let client_with_key = async |name| {
            Client::with_token(node.address(), &create_key(&owner, name, json!({})).await)
        };
        let (alice, bob) = (client_with_key("alice").await, client_with_key("bob").await);
        Self { node, dir, upstream, owner, alice, bob }
    }

    fn without_key(&self) -> Client {
        Client::with_token(self.node.address(), "none")
    }

    async fn socket(&self, headers: &[(&'static str, String)]) -> Option<Socket> {
        open_socket(self.node.address(), headers).await
    }

    fn client(&self, secret: &str) -> Client {
        Client::with_token(self.node.address(), secret)
    }
}

async fn open_socket(
    address: std::net::SocketAddr,
    headers: &[(&'static str, String)],
) -> Option<Socket> {
    let mut request = format!("ws://{address}/api/v1/ws").into_client_request().unwrap();
    for (name, value) in headers {
        request.headers_mut().insert(*name, value.parse().unwrap());
    }
    let stream = TcpStream::connect(address).await.unwrap();
    Some(tokio_tungstenite::client_async(request, stream).await.ok()?.0)
}

type Socket = WebSocketStream<TcpStream>;

fn bearer(client: &Client) -> (&'static str, String) {
    ("authorization", format!("Bearer {}", client.token()))
}

async fn try_subscribe(socket: &mut Socket, topic: &str) -> bool {
    socket.send(json!({ "type": "subscribe", "topic": topic }).to_string().into()).await.unwrap();
    loop {
        let frame = socket.next().await.unwrap().unwrap().into_data();
        let frame: Value = serde_json::from_slice(&frame).unwrap_or_default();
        if frame["type"] == "subscribed" || frame["type"] == "error" {
            return frame["type"] == "subscribed";
        }
    }
}

async fn generate(client: &Client, prompt: &str) -> (u16, Value) {
    client.post(GENERATE, &json!({ "prompt": prompt })).await
}

/// Generates an answer and returns the path of its envelope.
async fn generate_envelope(client: &Client, prompt: &str) -> String {
    let (status, answer) = generate(client, prompt).await;
    assert_eq!(status, 200, "{answer}");
    format!("/pci/envelope/{}", answer["envelope"]["id"].as_str().unwrap())
}

/// Waits until both `/health` and `/readyz` match `is_ready`; returns the `/health` response.
pub(crate) async fn until_ready(client: &Client, is_ready: bool) -> Value {
    let reached = async {
        loop {
            let (health, readyz) =
                (client.get("/health").await.1, client.get("/../../readyz").await.0);
            if health["inference_ready"] == is_ready && (readyz == 200) == is_ready {
                return health;
            }
            tokio::time::sleep(SECOND / 20).await;
        }
    };
    tokio::time::timeout(20 * SECOND, reached).await.expect("readiness follows the router")
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_requests_of_one_key_do_not_open_the_breaker() {
    let team = Team::start().await;
    // Exceed both breaker thresholds: five failures in a row, and half of twenty.
    for _ in 0..25 {
        let (status, failed) = generate(&team.alice, "poison").await;
        assert_eq!(status, 500, "{failed}");
    }
    generate_envelope(&team.bob, "Hello").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_open_breaker_shows_in_health_and_in_retry_after() {
    let team = Team::start().await;
    until_ready(&team.owner, true).await;
    team.upstream.set(UpstreamCondition::FailsPrompts);
    for _ in 0..5 {
        generate(&team.alice, "Hello").await;
    }
    let response = team.bob.try_post(GENERATE, &json!({ "prompt": "Hello" })).await.unwrap();
    let wait: u32 = response.headers()["retry-after"].to_str().unwrap().parse().unwrap();
    assert!(response.status() == 503 && (10..=40).contains(&wait), "{response:?}");
    assert_eq!(until_ready(&team.owner, false).await["status"], "degraded");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_ready_only_while_its_model_server_is() {
    let team = Team::start().await;
    until_ready(&team.owner, true).await;
    team.upstream.set(UpstreamCondition::Down);
    assert_eq!(until_ready(&team.owner, false).await["status"], "degraded");
    assert_eq!(generate(&team.alice, "Hello").await.0, 503);
    team.upstream.set(UpstreamCondition::Up);
    assert_eq!(until_ready(&team.owner, true).await["status"], "healthy");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_is_not_unknown_before_its_server_has_listed_it() {
    let upstream = Upstream::start("small").await;
    upstream.set(UpstreamCondition::Starting);
    let team = Team::start_with(upstream, |it| it.inference.openai[0].probe_timeout_ms = 200).await;
    let status_for_model =
        async |model| team.alice.post(GENERATE, &json!({ "prompt": "Hi", "model": model })).await.0;
    assert_eq!(status_for_model("small").await, 503);
    team.upstream.set(UpstreamCondition::Up);
    until_ready(&team.owner, true).await;
    assert_eq!((status_for_model("small").await, status_for_model("other").await), (200, 404));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_model_is_not_retryable_and_only_the_owner_sees_its_path() {
    let team = Team::start_with(Upstream::start("small").await, |config| {
        let path = config.node.data_dir.join("damaged.gguf");
        std::fs::write(&path, "GGUF").unwrap();
        (config.inference.edge.model, config.inference.openai) = (Some(path), Vec::new());
    })
    .await;
    let dir = team.dir.path().to_str().unwrap();
    for (client, sees_path) in [(&team.owner, true), (&team.alice, false)] {
        let response = client.try_post(GENERATE, &json!({ "prompt": "Hello" })).await.unwrap();
        assert_eq!(response.status(), 503);
        assert_eq!(response.headers().get("retry-after"), None);
        assert_eq!(response.headers()["x-should-retry"], "false");
        assert_eq!(response.text().await.unwrap().contains(dir), sees_path);
        assert_eq!(client.get("/inference/models").await.1.to_string().contains(dir), sees_path);
        let (_, unknown) =
            client.post(GENERATE, &json!({ "prompt": "Hi", "model": "other" })).await;
        assert!(
            unknown.to_string().contains("damaged") && !unknown.to_string().contains(dir),
            "{unknown}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_holder_learns_no_address_or_path() {
    let team = Team::start().await;
    let secrets = [
        &team.upstream.url["http://".len()..],
        "127.0.0.1:9",
        "/srv/models",
        team.dir.path().to_str().unwrap(),
    ];
    let leaked_secrets = async |client: &Client| {
        let mut responses = String::new();
        for (model, prompt) in
            [("small", "poison"), ("small", "invalid"), ("other", "Hello"), ("auto", "Hello")]
        {
            let messages = json!([{ "role": "user", "content": prompt }]);
            for (path, stream) in ["/v1/chat/completions", "/v1/messages", "/api/chat"]
                .map(|it| [(it, false), (it, true)])
                .concat()
            {
                let body = json!({ "model": model, "messages": messages, "max_tokens": 4, "stream": stream });
                responses += &client.post(&format!("/../..{path}"), &body).await.1.to_string();
            }
        }
        responses +=
            &client.post(GENERATE, &json!({ "prompt": "Hi", "tier": "local" })).await.1.to_string();
        for path in
            ["/health", "/../../readyz", "/inference/models", "/../../v1/models", "/../tags"]
        {
            responses += &client.get(path).await.1.to_string();
        }
        secrets.into_iter().filter(|it| responses.contains(it)).collect::<Vec<_>>()
    };
    for condition in [UpstreamCondition::Up, UpstreamCondition::Down] {
        team.upstream.set(condition);
        until_ready(&team.owner, condition == UpstreamCondition::Up).await;
        assert_eq!(leaked_secrets(&team.alice).await, [""; 0], "{condition:?}");
    }
    assert_ne!(leaked_secrets(&team.owner).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_prompt_cache_of_a_model_server_is_salted_and_not_reported_to_keys() {
    let team = Team::start().await;
    for (client, cached) in [(&team.alice, 0), (&team.bob, 0), (&team.alice, 0), (&team.owner, 22)]
    {
        let body = json!({ "model": "small", "messages": [{ "role": "user", "content": "Hi" }] });
        let (_, answer) = client.post("/../../v1/chat/completions", &body).await;
        assert_eq!(
            answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64().unwrap_or(0),
            cached,
            "{answer}"
        );
    }
    let salts: Vec<_> =
        team.upstream.requests().iter().map(|it| it["cache_salt"].clone()).collect();
    assert!(salts[0].is_string() && salts[0] == salts[2] && salts[0] != salts[1], "{salts:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_socket_is_closed_when_its_credential_stops_working() {
    let team = Team::start().await;
    let open = async |client| team.socket(&[bearer(client)]).await.unwrap();
    let (mut owner_socket, mut alice_socket, mut bob_socket) =
        (open(&team.owner).await, open(&team.alice).await, open(&team.bob).await);
    assert!(try_subscribe(&mut owner_socket, "envelopes").await);
    let close_code = async |socket: &mut Socket| loop {
        let message = tokio::time::timeout(10 * SECOND, socket.next()).await.unwrap();
        if let Message::Close(frame) = message.unwrap().unwrap() {
            return frame.unwrap().code;
        }
    };
    assert_eq!(team.owner.delete("/keys/alice").await.unwrap().0, 200);
    assert_eq!(close_code(&mut alice_socket).await, CloseCode::Policy);
    assert_eq!(team.owner.post("/token/rotate", &json!({})).await.0, 200);
    assert_eq!(close_code(&mut owner_socket).await, CloseCode::Policy);
    // The subscription is rejected, which shows that the socket is still open.
    assert!(!try_subscribe(&mut bob_socket, "actors").await);
    // Revoke a key in-process, as the Python module does.
    let (in_process_client, deadline) = (team.node.client(), Deadline::after(10 * SECOND));
    in_process_client.call("DELETE", "/api/v1/keys/bob", String::new(), deadline).await.unwrap();
    assert_eq!(close_code(&mut bob_socket).await, CloseCode::Policy);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_account_ends_keyless_access_and_the_command_says_so() {
    use bizra_config::AuthMode;

    for (mode, notice, status) in [
        (AuthMode::Local, "access without a key has ended", 401),
        (AuthMode::TrustLoopback, "still need no key", 200),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = live::config(dir.path());
        config.auth.mode = mode;
        let node = node::start(config).await.unwrap();
        let local = Client::with_token(node.address(), "none");
        assert_eq!(local.get("/status").await.0, 200);
        for (name, is_first) in [("alice", true), ("bob", false)] {
            let (code, _, stderr) = live::bizra(dir.path(), None, &["keys", "create", name]).await;
            assert_eq!((code, stderr.contains(notice)), (0, is_first), "{stderr}");
            assert_eq!(local.get("/status").await.0, status);
        }
        node.shutdown().await;
    }
}
