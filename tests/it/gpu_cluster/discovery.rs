//! Tests of a router over servers on several loopback addresses, with a mock resolver.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::IntoResponse;
use axum::routing::{get, post};
use axum::{Json, Router};
use bizra_backends::model_server::ServerKind;
use bizra_backends::model_server::balancer::HostResolver;
use bizra_backends::model_server::configured::ConfiguredServer;
use bizra_config::ModelServerConfig;
use bizra_domain::inference::Tier;
use bizra_domain::inference::conversation::ChatMessage;
use bizra_domain::inference::request::RawInferenceRequest;
use bizra_domain::rate::ClientIdentity;
use bizra_omega::actors::backend::remote::RemoteBackend;
use futures_util::future::join_all;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;

use crate::router::fixture::{RouterFixture, start_router};
use crate::router::mock::{backend_info, no_retry_rules};
use crate::support::{SECOND, test_deadline, until};

const NAME: &str = "openai-gpu";

fn address(server: u8) -> IpAddr {
    IpAddr::from([127, 0, 42, server])
}

/// State of the mock resolver and servers.
#[derive(Debug)]
struct MockCluster {
    /// Servers in DNS; `None` fails the lookup.
    records: Mutex<Option<Vec<u8>>>,
    lookups: AtomicUsize,
    /// Server of each request so far.
    received: Mutex<Vec<u8>>,
    /// Each answer takes one permit; closing it lets all through.
    response_permits: Semaphore,
}

impl HostResolver for MockCluster {
    fn resolve(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        assert_eq!(host, "gpu.internal");
        self.lookups.fetch_add(1, Ordering::SeqCst);
        let records = self.records.lock().unwrap().clone().ok_or(io::ErrorKind::TimedOut)?;
        Ok(records.into_iter().map(address).collect())
    }
}

/// Disables keep-alive, so that closing a listener takes its server down.
const CLOSE: [(&str, &str); 1] = [("connection", "close")];

async fn chat(
    State((mock, server)): State<(Arc<MockCluster>, u8)>,
    headers: HeaderMap,
    _body: String,
) -> impl IntoResponse {
    assert!(headers["host"].as_bytes().starts_with(b"gpu.internal:"));
    mock.received.lock().unwrap().push(server);
    if let Ok(permit) = mock.response_permits.acquire().await {
        permit.forget();
    }
    let choice = json!({ "index": 0, "message": { "content": "hello" }, "finish_reason": "stop" });
    (CLOSE, Json(json!({ "choices": [choice] })))
}

async fn serve(mock: &Arc<MockCluster>, server: u8, port: &mut u16) -> JoinHandle<()> {
    let listener = TcpListener::bind((address(server), *port)).await.unwrap();
    *port = listener.local_addr().unwrap().port();
    let app = Router::new()
        .route("/v1/models", get(|| async { (CLOSE, Json(json!({ "data": [{ "id": "m" }] }))) }))
        .route("/v1/chat/completions", post(chat))
        .with_state((mock.clone(), server));
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() })
}

/// Servers 1 to 3 with two slots each, behind a router that does not retry.
struct DiscoveryFixture {
    mock: Arc<MockCluster>,
    port: u16,
    servers: Vec<JoinHandle<()>>,
    router: RouterFixture,
}

impl DiscoveryFixture {
    async fn start(records: &[u8]) -> Self {
        let mock = Arc::new(MockCluster {
            records: Mutex::new(Some(records.to_vec())),
            lookups: AtomicUsize::new(0),
            received: Mutex::default(),
            response_permits: Semaphore::new(0),
        });
        let (mut port, mut servers) = (0, Vec::new());
        for server in 1..=3 {
            servers.push(serve(&mock, server, &mut port).await);
        }
        let config = ModelServerConfig {
            url: format!("http://gpu.internal:{port}"),
            dns_discovery: true,
            parallel: 2,
            probe_seconds: 1,
            probe_timeout_ms: 30_000,
            ..ModelServerConfig::default()
        };
        let server = ConfiguredServer {
            kind: ServerKind::OpenAi,
            name: NAME.into(),
            section: String::new(),
            config,
        };
        let backend = RemoteBackend::from_config(server, mock.clone()).unwrap();
        let backends = std::iter::once((NAME, Tier::Local, backend.concurrency_max(), backend));
        let router = start_router(backends, Default::default(), no_retry_rules()).await;
        let fixture = Self { mock, port, servers, router };
        fixture.set_dns_records(Some(records)).await;
        fixture
    }

    /// Changes the DNS records, and waits until the backend and the router have seen them.
    async fn set_dns_records(&self, records: Option<&[u8]>) {
        *self.mock.records.lock().unwrap() = records.map(<[u8]>::to_vec);
        // The second lookup begins after the probe of the first has ended.
        let before = self.mock.lookups.load(Ordering::SeqCst);
        until(|| self.mock.lookups.load(Ordering::SeqCst) >= before + 2).await;
        self.router.router.models(test_deadline()).await.unwrap();
    }

    async fn send_turn(&self, conversation: usize, is_follow_up: bool) {
        let mut messages = vec![ChatMessage::user(format!("What is {conversation} squared?"))];
        if is_follow_up {
            messages.extend([ChatMessage::assistant("hello"), ChatMessage::user("Why is that?")]);
        }
        let raw = RawInferenceRequest::from_messages(messages).unwrap();
        self.router.submit_as(ClientIdentity::V4(1), raw, None, 120 * SECOND).await.unwrap();
    }

    /// Sends one turn of 30 conversations, one at a time; returns the server of each.
    async fn route(&self, is_follow_up: bool) -> Vec<u8> {
        self.mock.response_permits.close();
        for conversation in 0..30 {
            self.send_turn(conversation, is_follow_up).await;
        }
        std::mem::take(&mut *self.mock.received.lock().unwrap())
    }

    async fn servers_in_use(&self) -> Vec<u8> {
        self.route(false).await.into_iter().collect::<BTreeSet<_>>().into_iter().collect()
    }
}

#[tokio::test]
async fn conversations_are_balanced_across_addresses_with_affinity() {
    let fixture = DiscoveryFixture::start(&[1, 2, 3]).await;
    assert_eq!(fixture.servers_in_use().await, [1, 2, 3]);
    assert_eq!(fixture.route(false).await, fixture.route(true).await);
}

#[tokio::test]
async fn addresses_follow_dns_and_are_kept_when_lookups_fail() {
    let fixture = DiscoveryFixture::start(&[1, 2]).await;
    assert_eq!(fixture.servers_in_use().await, [1, 2]);
    for records in [Some(&[2, 3][..]), None, Some(&[][..])] {
        fixture.set_dns_records(records).await;
        assert_eq!(fixture.servers_in_use().await, [2, 3], "{records:?}");
    }
}

#[tokio::test]
async fn dead_addresses_fail_no_request_and_are_used_again_when_back() {
    let mut fixture = DiscoveryFixture::start(&[1, 2, 3]).await;
    for server in fixture.servers.split_off(1) {
        server.abort();
        server.await.unwrap_err();
    }
    assert_eq!(fixture.servers_in_use().await, [1]);
    fixture.servers.push(serve(&fixture.mock, 3, &mut fixture.port).await);
    fixture.set_dns_records(Some(&[1, 2, 3])).await;
    assert_eq!(fixture.servers_in_use().await, [1, 3]);
    assert_eq!(backend_info(&fixture.router, NAME).await.concurrency_max, 4);
}

#[tokio::test]
async fn concurrency_follows_the_addresses_while_requests_are_queued() {
    let fixture = DiscoveryFixture::start(&[1]).await;
    let received = || fixture.mock.received.lock().unwrap().clone();
    let finished = AtomicUsize::new(0);
    let requests = join_all((0..8).map(|_| async {
        fixture.send_turn(0, false).await;
        finished.fetch_add(1, Ordering::SeqCst);
    }));
    let scale = async {
        until(|| received().len() == 2).await;
        fixture.set_dns_records(Some(&[1, 2, 3])).await;
        until(|| received().len() == 6).await;
        let mut servers = received();
        servers.sort_unstable();
        assert_eq!(servers, [1, 1, 2, 2, 3, 3]);

        fixture.set_dns_records(Some(&[1])).await;
        fixture.mock.response_permits.add_permits(1);
        until(|| finished.load(Ordering::SeqCst) == 1).await;
        let status = backend_info(&fixture.router, NAME).await;
        assert_eq!((status.concurrency_max, status.running, status.queued), (2, 5, 2));
        fixture.mock.response_permits.close();
    };
    tokio::join!(requests, scale);
}
