//! Test fixture: the HTTP layer as a service, over the actors that a test supplies.

use std::net::SocketAddr;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::{HeaderMap, Method, Request, Response, header};
use bizra_config::AuthMode;
use bizra_domain::embedding::Embed;
use bizra_domain::embedding::ngram::NgramEmbedder;
use bizra_omega::actor::{Actor, ActorError, ActorMessageContext};
use bizra_omega::http::app::{AppState, AppStateArgs};
use bizra_omega::http::auth::TokenAuthPolicy;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::origin::OriginAllowlist;
use bizra_omega::http::router::router;
use bizra_omega::http::server::{PeerAddr, ServerShutdownState};
use bizra_omega::http::token;
use bizra_omega::messages::addr::{ActorMessage, Addr};
use bizra_omega::messages::audit::AuditMsg;
use bizra_omega::messages::event::EventBus;
use bizra_omega::messages::handles::ActorHandles;
use bizra_omega::metrics::Metrics;
use bizra_omega::supervisor::ChildSpec;
use http_body_util::BodyExt;
use serde_json::Value;
use tower::ServiceExt;

use crate::support::{SECOND, permanent, root, settings};

pub(crate) const LOCAL: &str = "127.0.0.1:4000";
pub(crate) const REMOTE: &str = "192.0.2.1:4000";

/// HTTP router under test. By default all actors behind it are permanently down.
pub(crate) struct TestApp {
    pub(crate) router: Router,
    pub(crate) token: String,
    pub(crate) metrics: Metrics,
    pub(crate) readiness: ServerShutdownState,
    data_dir: tempfile::TempDir,
}

pub(crate) fn unserved_addr<M: ActorMessage>(name: &str, metrics: &Metrics) -> Addr<M> {
    Addr::new(name, 16, metrics.actor_call_meter(name))
}

pub(crate) fn test_app(mode: AuthMode) -> TestApp {
    test_app_with(mode, short_timeouts())
}

/// Returns limits under which a call to an actor that is down fails quickly.
pub(crate) fn short_timeouts() -> HttpLimits {
    let timeout = Duration::from_millis(200);
    HttpLimits {
        request_timeout: timeout,
        act_timeout: timeout,
        generate_timeout: timeout,
        ..HttpLimits::default()
    }
}

pub(crate) fn test_app_with(mode: AuthMode, limits: HttpLimits) -> TestApp {
    let metrics = Metrics::new();
    test_app_with_handles(handles(&metrics), metrics, mode, limits)
}

/// Audit actor stub that acknowledges every record, so that tests reach the code after auditing.
struct StubAuditActor;

impl Actor for StubAuditActor {
    type Msg = AuditMsg;
    type State = ();

    async fn start(&self) -> Result<(), ActorError> {
        Ok(())
    }

    async fn handle(
        &self,
        message: AuditMsg,
        _: ActorMessageContext,
        (): &mut (),
    ) -> Result<(), ActorError> {
        let AuditMsg::Record { reply, .. } = message;
        reply.send(Ok(1));
        Ok(())
    }
}

fn spawn_stub_audit_actor() -> Addr<AuditMsg> {
    let settings = settings();
    let make_actor = || StubAuditActor;
    let (spec, addr) =
        ChildSpec::for_actor("audit", permanent(), SECOND, 16, &settings.metrics, make_actor);
    tokio::spawn(async move {
        let _root = root(&settings, vec![spec]).await;
        std::future::pending::<()>().await;
    });
    addr
}

/// Returns actor handles of which only the audit address is served.
pub(crate) fn handles(metrics: &Metrics) -> ActorHandles {
    ActorHandles {
        supervisor: unserved_addr("supervisor", metrics),
        store: unserved_addr("store", metrics),
        identity: unserved_addr("identity", metrics),
        gate_chain: unserved_addr("gate-chain", metrics),
        envelope: unserved_addr("envelope", metrics),
        hunter: unserved_addr("hunter", metrics),
        ledger: unserved_addr("ledger", metrics),
        cluster: None,
        config: unserved_addr("config", metrics),
        accounts: Default::default(),
        audit: spawn_stub_audit_actor(),
        inference: unserved_addr("inference-router", metrics),
        edge: unserved_addr("edge", metrics),
        gossip: unserved_addr("gossip", metrics),
        consensus: unserved_addr("consensus", metrics),
        models: unserved_addr("models", metrics),
        preferences: unserved_addr("preferences", metrics),
        secrets: unserved_addr("secrets", metrics),
        request_records: unserved_addr("requests", metrics),
        request_tracker: Default::default(),
        agents: unserved_addr("agents", metrics),
        pattern_memory: unserved_addr("pattern-memory", metrics),
        events: EventBus::new(metrics.dropped_events_counter()),
    }
}

pub(crate) fn test_app_with_handles(
    handles: ActorHandles,
    metrics: Metrics,
    mode: AuthMode,
    limits: HttpLimits,
) -> TestApp {
    let data_dir = tempfile::tempdir().unwrap();
    let token = token::read_or_create_token(data_dir.path()).unwrap();
    let readiness = ServerShutdownState::default();
    let origins = ["https://console.example".to_owned()];
    let app = AppState::new(AppStateArgs {
        handles,
        metrics: metrics.clone(),
        auth: TokenAuthPolicy::new(mode, token.clone()),
        origins: OriginAllowlist::new(&["node.example".to_owned()], &origins).unwrap().into(),
        limits: limits.into(),
        readiness: readiness.clone(),
        started_at: tokio::time::Instant::now(),
        data_dir: data_dir.path().to_owned(),
        may_inject_faults: false,
        embedder: NgramEmbedder::default().id().clone(),
    });
    let token = token.expose().to_owned();
    TestApp { router: router(app), token, metrics, readiness, data_dir }
}

impl TestApp {
    pub(crate) async fn send(&self, mut request: Request<Body>, peer: &str) -> TestResponse {
        let peer: SocketAddr = peer.parse().unwrap();
        request.extensions_mut().insert(PeerAddr(peer));
        TestResponse::from_response(self.router.clone().oneshot(request).await.unwrap()).await
    }

    /// Returns the current token, which changes on rotation.
    pub(crate) fn current_token(&self) -> String {
        token::read_bearer_token(self.data_dir.path()).unwrap().expose().to_owned()
    }

    /// Posts a JSON body from loopback, with the token.
    pub(crate) async fn post(&self, path: &str, body: impl Into<Body>) -> TestResponse {
        self.send(self.request(Method::POST, path).body(body.into()).unwrap(), LOCAL).await
    }

    pub(crate) fn request(&self, method: Method, path: &str) -> axum::http::request::Builder {
        Request::builder()
            .method(method)
            .uri(path)
            .header(header::HOST, "localhost:3001")
            .header(header::CONTENT_TYPE, "application/json")
            .header(header::AUTHORIZATION, format!("Bearer {}", self.current_token()))
    }
}

pub(crate) struct TestResponse {
    pub(crate) status: u16,
    pub(crate) headers: HeaderMap,
    pub(crate) json: Value,
}

impl TestResponse {
    pub(crate) async fn from_response(response: Response<Body>) -> Self {
        let (parts, body) = response.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        let json = serde_json::from_slice(&bytes).unwrap_or(Value::Null);
        Self { status: parts.status.as_u16(), headers: parts.headers, json }
    }

    pub(crate) fn code(&self) -> &str {
        self.json["code"].as_str().unwrap_or_default()
    }

    /// Asserts an error in the format of the API that `path` belongs to. Under `/v1` the expected code is
    /// `openai_code`, elsewhere `code`.
    #[track_caller]
    pub(crate) fn assert_error_for_path(
        &self,
        path: &str,
        status: u16,
        code: &str,
        openai_code: &str,
    ) {
        let error = &self.json["error"];
        if path.starts_with("/v1/messages") {
            assert_eq!((self.status, &self.json["type"]), (status, &"error".into()));
            return assert!(error["type"].is_string() && error["message"].is_string());
        }
        if path.starts_with("/api/") && !path.starts_with("/api/v1/") {
            assert_eq!(self.status, status, "{}", self.json);
            return assert!(error.is_string());
        }
        if !["/v1/", "/v2/", "/infill", "/tokenize", "/detokenize"]
            .iter()
            .any(|it| path.starts_with(it))
        {
            return self.assert_error(status, code);
        }
        assert_eq!((self.status, &error["code"]), (status, &openai_code.into()), "{}", self.json);
        for key in ["message", "type"] {
            assert!(error[key].is_string(), "{}", self.json);
        }
        assert!(error.as_object().unwrap().contains_key("param"));
        assert!(self.headers.contains_key("x-request-id"));
    }

    /// Asserts an error in the node's native format.
    #[track_caller]
    pub(crate) fn assert_error(&self, status: u16, code: &str) {
        assert_eq!((self.status, self.code()), (status, code), "{}", self.json);
        assert!(self.json["error"].as_str().is_some_and(|error| !error.is_empty()));
        assert!(self.json["details"].is_null() || self.json["details"].is_string());
        assert_eq!(self.json["request_id"].as_str(), self.headers["x-request-id"].to_str().ok());
        assert_eq!(self.headers[header::CONTENT_TYPE], "application/json");
        assert_eq!(self.headers["x-content-type-options"], "nosniff");
        assert_eq!(self.headers[header::CACHE_CONTROL], "no-store");
        let may_retry = matches!(status, 429 | 503);
        assert_eq!(self.headers.contains_key(header::RETRY_AFTER), may_retry);
    }
}
