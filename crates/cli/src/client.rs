//! HTTP and WebSocket client for the node's API.

use std::sync::Arc;
use std::time::Duration;

use bizra_api::inference::{DiscoveredModel, DiscoveredModelList};
use bizra_api::ws::{ClientMessage, EventFrame, ServerMessage};
use bizra_domain::ledger::KEY_PREFIX;
use bizra_domain::sse::{SseEvent, SseParser};
use bizra_store::token_file::TokenError;
use bizra_terminal::error::CliError;
use bizra_terminal::printable;
use bizra_terminal::spinner::Spinner;
use futures_util::{SinkExt, StreamExt};
use reqwest::{Method, RequestBuilder, Response, StatusCode, Upgraded, Url};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::handshake::client::generate_key;
use tokio_tungstenite::tungstenite::protocol::Role;

pub(crate) use self::chat::{
    CONTEXT_LENGTH_EXCEEDED, ChatRequestMessage, drop_oldest_message_pair,
};
pub(crate) use crate::target::NodeConnectionOptions;
use crate::trust;
use crate::trust::TlsTrustPolicy;

mod chat;

/// Connect timeout. Short, because the node is on this machine or nearby.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Default request timeout, slightly above the node's own default of 30 s.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(35);
/// Timeout for a request that may have to load a large model first.
const LOAD_TIMEOUT: Duration = Duration::from_secs(900);
/// Maximum size of a response body, in bytes. A page of 1,000 envelope log entries takes a few megabytes.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Maximum size of a server-sent event, in bytes: an answer with its envelope, plus headroom.
const EVENT_BYTES_MAX: usize = 16 << 20;
/// Idle timeout of an event stream. The node sends something at least every ten seconds.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// HTTP and WebSocket client for the API of one node; cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct NodeClient {
    url: Url,
    token: Option<String>,
    /// Error from reading the stored API token. Reported only if the node responds with 401.
    token_error: Option<Arc<TokenError>>,
    http: reqwest::Client,
}

/// Stream of server-sent events from the node.
#[derive(Debug)]
pub(super) struct NodeSseStream {
    response: Response,
    parser: SseParser,
    client: NodeClient,
}

#[derive(Debug)]
enum SseItem {
    Event(SseEvent),
    Comment(String),
}

/// WebSocket subscription to the node's events.
#[derive(Debug)]
pub(super) struct NodeEventWebSocket {
    socket: WebSocketStream<Upgraded>,
    client: NodeClient,
}

/// Status and JSON body of a response.
#[derive(Debug)]
pub(crate) struct NodeResponse {
    /// The HTTP status.
    pub status: u16,
    /// The JSON body.
    pub body: Value,
}

impl NodeClient {
    /// Creates a client for the node at `url`. `token_error` is the error from reading the token, if any.
    ///
    /// # Errors
    /// Fails if the URL is HTTPS and no trusted certificate can be loaded.
    pub(super) fn new(
        url: Url,
        trust: &TlsTrustPolicy,
        token: Option<String>,
        token_error: Option<Arc<TokenError>>,
    ) -> Result<Self, CliError> {
        // No proxy: the node is on this machine or near it, and the token must not go elsewhere.
        let mut http = reqwest::Client::builder()
            .no_proxy()
            .redirect(reqwest::redirect::Policy::none())
            .connect_timeout(CONNECT_TIMEOUT);
        if url.scheme() == "https" {
            http = http.https_only(true).use_preconfigured_tls(trust.rustls_client_config()?);
        }
        let http = http.build().map_err(|error| CliError::Usage(error.to_string()))?;
        Ok(Self { url, token, token_error, http })
    }

    /// Sends a GET request to `path`, given as segments below `/api/v1`.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(crate) async fn get(&self, path: &[&str]) -> Result<Value, CliError> {
        self.get_with_query(path, &[]).await
    }

    /// Sends a GET request and parses the response.
    ///
    /// # Errors
    /// Fails if the node is unreachable, the status is not 200, or the body is not a `T`.
    pub(crate) async fn get_as<T: DeserializeOwned>(&self, path: &[&str]) -> Result<T, CliError> {
        self.parse(&self.get(path).await?)
    }

    /// Parses a response body of this node.
    ///
    /// # Errors
    /// Fails if `body` is not a `T`.
    pub(crate) fn parse<T: DeserializeOwned>(&self, body: &Value) -> Result<T, CliError> {
        T::deserialize(body).map_err(|error| {
            // The error may quote the response.
            let error = printable::escape_line(&error.to_string());
            self.protocol_error(format!(
                "{error}; the versions of the node and of bizra may differ"
            ))
        })
    }

    /// Sends a GET request with query parameters.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(crate) async fn get_with_query(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<Value, CliError> {
        let url = self.api_url(path, query);
        require_ok(self.send_to_url(Method::GET, url, None, REQUEST_TIMEOUT).await?)
    }

    /// Sends a POST request without a body.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(crate) async fn post_with_query(
        &self,
        path: &[&str],
        query: &[(&str, String)],
    ) -> Result<Value, CliError> {
        let url = self.api_url(path, query);
        require_ok(self.send_to_url(Method::POST, url, None, REQUEST_TIMEOUT).await?)
    }

    /// Returns the raw body of a GET request to `path`, which is relative to the base URL, not to `/api/v1`.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(super) async fn get_bytes(&self, path: &str) -> Result<Vec<u8>, CliError> {
        self.get_url(self.root_url(path)).await
    }

    /// Returns the entry of `/v1/models` for a name, which may contain slashes.
    ///
    /// # Errors
    /// As [`Self::get_bytes`].
    pub(crate) async fn get_model_entry(&self, name: &str) -> Result<Vec<u8>, CliError> {
        let mut url = self.root_url("v1/models");
        url.path_segments_mut().into_iter().for_each(|mut it| _ = it.push(name));
        self.get_url(url).await
    }

    async fn get_url(&self, url: Url) -> Result<Vec<u8>, CliError> {
        let request = self.build_request(Method::GET, url, None);
        let mut response = self.execute(request.timeout(REQUEST_TIMEOUT)).await?;
        if response.status() == StatusCode::OK {
            return self.read_body(&mut response).await;
        }
        require_ok(self.read_response(response).await?).map(|_| Vec::new())
    }

    /// Sends a POST request with a JSON body.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(crate) async fn post(
        &self,
        path: &[&str],
        body: &impl Serialize,
    ) -> Result<Value, CliError> {
        self.post_with_timeout(path, body, REQUEST_TIMEOUT).await
    }

    /// Sends a POST request with a JSON body and the timeout `timeout`.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(crate) async fn post_with_timeout(
        &self,
        path: &[&str],
        body: &impl Serialize,
        timeout: Duration,
    ) -> Result<Value, CliError> {
        require_ok(self.send(Method::POST, path, Some(&json!(body)), timeout).await?)
    }

    /// Sends a DELETE request.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(crate) async fn delete(&self, path: &[&str]) -> Result<Value, CliError> {
        self.delete_with_timeout(path, REQUEST_TIMEOUT).await
    }

    /// Sends a DELETE request with the timeout `timeout`.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(crate) async fn delete_with_timeout(
        &self,
        path: &[&str],
        timeout: Duration,
    ) -> Result<Value, CliError> {
        require_ok(self.send(Method::DELETE, path, None, timeout).await?)
    }

    /// Sends a GET request, and passes the body, which may have any size, to `write` as it arrives.
    ///
    /// # Errors
    /// Fails if the node is unreachable, the status is not 200, the download stalls or breaks, or `write` fails.
    pub(crate) async fn download(
        &self,
        path: &[&str],
        query: &[(&str, String)],
        mut write: impl FnMut(&[u8]) -> std::io::Result<()>,
    ) -> Result<(), CliError> {
        let request = self.build_request(Method::GET, self.api_url(path, query), None);
        let mut response = self.open_stream(request, REQUEST_TIMEOUT).await?;
        loop {
            match tokio::time::timeout(STREAM_IDLE_TIMEOUT, response.chunk()).await {
                Ok(Ok(Some(chunk))) => write(&chunk)?,
                Ok(Ok(None)) => return Ok(()),
                Ok(Err(_)) | Err(_) => {
                    let reason = "the download was interrupted; see the node's log, and try again";
                    return Err(self.protocol_error(reason.to_owned()));
                }
            }
        }
    }

    /// Sends a request and returns the response regardless of its status.
    ///
    /// # Errors
    /// Fails if the node is unreachable, the body is not JSON, or the node requires the API token and the token cannot be read.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &[&str],
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<NodeResponse, CliError> {
        self.send_to_url(method, self.api_url(path, &[]), body, timeout).await
    }

    /// Returns the URL of `path` below the base URL, for endpoints outside `/api/v1`, such as the OpenAI- and
    /// Ollama-compatible ones.
    fn root_url(&self, path: &str) -> Url {
        let mut url = self.url.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(path.split('/'));
        }
        url
    }

    fn api_url(&self, path: &[&str], query: &[(&str, String)]) -> Url {
        let mut url = self.url.clone();
        if let Ok(mut segments) = url.path_segments_mut() {
            segments.pop_if_empty().extend(["api", "v1"]).extend(path);
        }
        if !query.is_empty() {
            url.query_pairs_mut().extend_pairs(query);
        }
        url
    }

    async fn send_to_url(
        &self,
        method: Method,
        url: Url,
        body: Option<&Value>,
        timeout: Duration,
    ) -> Result<NodeResponse, CliError> {
        let request = self.build_request(method, url, body).timeout(timeout);
        let response = self.execute(request).await?;
        self.read_response(response).await
    }

    fn build_request(&self, method: Method, url: Url, body: Option<&Value>) -> RequestBuilder {
        let mut request = self.http.request(method, url);
        if let Some(token) = &self.token {
            request = request.bearer_auth(token);
        }
        if let Some(body) = body {
            request = request.header("content-type", "application/json").body(body.to_string());
        }
        request
    }

    /// Sends a request and returns once the response headers arrive.
    async fn execute(&self, request: RequestBuilder) -> Result<Response, CliError> {
        let _spinner = Spinner::start("Waiting for the node");
        let response = request.send().await.map_err(|error| self.transport_error(&error))?;
        match &self.token_error {
            Some(error) if response.status() == StatusCode::UNAUTHORIZED => {
                Err(CliError::Token(Arc::clone(error)))
            }
            _ => Ok(response),
        }
    }

    /// Reads the response body and parses it as JSON.
    async fn read_response(&self, mut response: Response) -> Result<NodeResponse, CliError> {
        let status = response.status().as_u16();
        let bytes = self.read_body(&mut response).await?;
        match serde_json::from_slice(&bytes) {
            Ok(body) => Ok(NodeResponse { status, body }),
            Err(error) => {
                Err(self.protocol_error(format!("HTTP {status} with invalid JSON: {error}")))
            }
        }
    }

    async fn read_body(&self, response: &mut Response) -> Result<Vec<u8>, CliError> {
        let mut bytes = Vec::new();
        while let Some(chunk) =
            response.chunk().await.map_err(|error| self.transport_error(&error))?
        {
            bytes.extend_from_slice(&chunk);
            if bytes.len() > RESPONSE_BYTES_MAX {
                return Err(
                    self.protocol_error(format!("response exceeds {RESPONSE_BYTES_MAX} bytes"))
                );
            }
        }
        Ok(bytes)
    }

    /// Posts `body` and returns the event stream, which must start within `start_timeout`.
    ///
    /// Dropping the stream cancels the request on the node.
    ///
    /// # Errors
    /// Fails if the node is unreachable or the status is not 200.
    pub(super) async fn post_for_event_stream(
        &self,
        path: &[&str],
        body: &Value,
        start_timeout: Duration,
    ) -> Result<NodeSseStream, CliError> {
        self.open_event_stream(self.api_url(path, &[]), body, start_timeout).await
    }

    /// Fetches the models of all backends.
    ///
    /// # Errors
    /// Same as [`get_as`](Self::get_as).
    pub(super) async fn models(&self) -> Result<Vec<DiscoveredModel>, CliError> {
        Ok(self.get_as::<DiscoveredModelList>(&["inference", "models"]).await?.models)
    }

    /// Loads a model and returns its listed name. `keep_alive_s` is the idle time in seconds after which the model is
    /// unloaded: `None` uses the node's default, and 0 unloads it now.
    ///
    /// # Errors
    /// Fails if the node is unreachable, or does not have the model or cannot load it.
    pub(super) async fn load_model(
        &self,
        model: &str,
        keep_alive_s: Option<u32>,
    ) -> Result<String, CliError> {
        #[derive(Deserialize)]
        struct LoadModelResponse {
            model: String,
        }
        let body = json!({ "model": model, "keep_alive": keep_alive_s });
        let url = self.root_url("api/generate");
        let response = self.send_to_url(Method::POST, url, Some(&body), LOAD_TIMEOUT).await?;
        Ok(self.parse::<LoadModelResponse>(&require_ok(response)?)?.model)
    }

    /// Opens a WebSocket and subscribes to the events of `topics`.
    ///
    /// # Errors
    /// Fails if the node is unreachable or rejects the upgrade.
    pub(super) async fn subscribe(&self, topics: &[&str]) -> Result<NodeEventWebSocket, CliError> {
        let request = self.build_request(Method::GET, self.api_url(&["ws"], &[]), None);
        let request = request
            .header("connection", "upgrade")
            .header("upgrade", "websocket")
            .header("sec-websocket-version", "13")
            .header("sec-websocket-key", generate_key())
            .header("sec-websocket-protocol", "bizra.json");
        let response = self.execute(request).await?;
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            let NodeResponse { status, body } = self.read_response(response).await?;
            return Err(CliError::ErrorResponse { status, body });
        }
        let stream = response.upgrade().await.map_err(|error| self.transport_error(&error))?;
        let mut socket = WebSocketStream::from_raw_socket(stream, Role::Client, None).await;
        for topic in topics {
            let frame = json!(ClientMessage::Subscribe { topic: (*topic).to_owned() }).to_string();
            let result = socket.send(Message::text(frame)).await;
            result.map_err(|error| self.protocol_error(error.to_string()))?;
        }
        Ok(NodeEventWebSocket { socket, client: self.clone() })
    }

    async fn open_event_stream(
        &self,
        url: Url,
        body: &Value,
        response_timeout: Duration,
    ) -> Result<NodeSseStream, CliError> {
        let request = self.build_request(Method::POST, url, Some(body));
        Ok(NodeSseStream {
            response: self.open_stream(request, response_timeout).await?,
            parser: SseParser::new(EVENT_BYTES_MAX),
            client: self.clone(),
        })
    }

    /// Sends a request, and returns its response once the headers have arrived with the status 200.
    async fn open_stream(
        &self,
        request: RequestBuilder,
        response_timeout: Duration,
    ) -> Result<Response, CliError> {
        let Ok(response) = tokio::time::timeout(response_timeout, self.execute(request)).await
        else {
            let reason = "the request timed out".to_owned();
            return Err(CliError::Unreachable { url: self.base_url(), reason });
        };
        let response = response?;
        if response.status() != StatusCode::OK {
            let error_response =
                tokio::time::timeout(STREAM_IDLE_TIMEOUT, self.read_response(response)).await;
            let timeout_error = || self.protocol_error("timed out reading the response".to_owned());
            let NodeResponse { status, body } = error_response.map_err(|_| timeout_error())??;
            return Err(CliError::ErrorResponse { status, body });
        }
        Ok(response)
    }

    /// Returns the bearer credential that a launched program, such as a coding agent, should use for inference
    /// requests.
    ///
    /// If this client has an API key, returns that key, so that usage is charged to it. The more privileged API token
    /// is returned only if the node requires authentication. Otherwise returns the placeholder `"none"`.
    pub(super) async fn inference_credential(&self) -> &str {
        if let Some(key) = self.token.as_deref().filter(|it| it.starts_with(KEY_PREFIX)) {
            return key;
        }
        let anonymous = Self { token: None, token_error: None, ..self.clone() };
        let allows_anonymous = anonymous.get(&["inference", "models"]).await.is_ok();
        self.token.as_deref().filter(|_| !allows_anonymous).unwrap_or("none")
    }

    /// Returns the node's base URL without a trailing slash.
    pub(super) fn base_url(&self) -> String {
        // Without userinfo and query, because errors quote it.
        let origin = self.url.origin().ascii_serialization();
        origin + self.url.path().trim_end_matches('/')
    }

    pub(super) fn protocol_error(&self, reason: String) -> CliError {
        CliError::UnexpectedResponse { url: self.base_url(), reason }
    }

    fn transport_error(&self, error: &reqwest::Error) -> CliError {
        if let Some(reason) = trust::describe_certificate_error(error) {
            return CliError::UntrustedCertificate { url: self.base_url(), reason };
        }
        let mut reason = "connection closed".to_owned();
        if error.is_timeout() {
            reason = "the request timed out".to_owned();
        }
        // The root cause comes from the OS and is the most specific.
        let mut cause = std::error::Error::source(error);
        while let Some(inner) = cause {
            reason = inner.to_string();
            cause = inner.source();
        }
        if self.url.scheme() == "http" && reason.contains("invalid HTTP version") {
            reason.push_str("; if the node uses TLS, use an https:// URL");
        } else if reason.contains("InvalidContentType") {
            reason = "the server does not use TLS; use an http:// URL".to_owned();
        }
        CliError::Unreachable { url: self.base_url(), reason }
    }
}

impl NodeSseStream {
    /// Returns the error to report when a streamed answer ends without its final event.
    pub(super) fn ended_early_error() -> CliError {
        let error = "the stream ended before the signed envelope arrived, so the answer is unsigned and may be incomplete";
        CliError::StreamInterrupted { body: json!({ "error": error, "code": "STREAM_ENDED" }) }
    }

    /// Returns the next event, or `None` at the end of the stream.
    ///
    /// # Errors
    /// Fails if the stream times out, breaks, or contains a malformed event.
    pub(super) async fn next(&mut self) -> Result<Option<SseEvent>, CliError> {
        loop {
            match self.next_event_or_comment().await? {
                Some(SseItem::Comment(_)) => {}
                Some(SseItem::Event(event)) => return Ok(Some(event)),
                None => return Ok(None),
            }
        }
    }

    async fn next_event_or_comment(&mut self) -> Result<Option<SseItem>, CliError> {
        loop {
            let event = self.parser.next_event();
            let event = event.map_err(|error| self.client.protocol_error(error.to_string()))?;
            // A comment before an event is out of date.
            let comment = self.parser.take_comment().map(SseItem::Comment);
            if let Some(item) = event.map(SseItem::Event).or(comment) {
                return Ok(Some(item));
            }
            let chunk = tokio::time::timeout(STREAM_IDLE_TIMEOUT, self.response.chunk()).await;
            let Ok(chunk) = chunk else {
                return Err(self
                    .client
                    .protocol_error("timed out waiting for the next stream event".into()));
            };
            let Some(bytes) = chunk.map_err(|error| self.client.transport_error(&error))? else {
                return Ok(None);
            };
            self.parser
                .push(&bytes)
                .map_err(|error| self.client.protocol_error(error.to_string()))?;
        }
    }
}

impl NodeEventWebSocket {
    /// Returns the next event, or `None` once the node has closed the socket.
    ///
    /// # Errors
    /// Fails if the connection breaks.
    pub(super) async fn next(&mut self) -> Result<Option<EventFrame>, CliError> {
        while let Some(message) = self.socket.next().await {
            let message = message.map_err(|error| self.client.protocol_error(error.to_string()))?;
            let Message::Text(text) = message else { continue };
            if let Ok(ServerMessage::Event(event)) = serde_json::from_str(&text) {
                return Ok(Some(event));
            }
        }
        Ok(None)
    }
}

fn require_ok(response: NodeResponse) -> Result<Value, CliError> {
    if response.status == StatusCode::OK.as_u16() {
        return Ok(response.body);
    }
    Err(CliError::ErrorResponse { status: response.status, body: response.body })
}

#[cfg(test)]
mod tests {
    use std::fs::Permissions;
    use std::io::{Read, Write};
    use std::os::unix::fs::PermissionsExt;
    use std::path::Path;

    use super::*;

    fn target(url: &str) -> NodeConnectionOptions {
        NodeConnectionOptions {
            url: Some(url.to_owned()),
            token: Some("t".to_owned()),
            ..NodeConnectionOptions::default()
        }
    }

    fn write_token(dir: &Path, text: &str, mode: u32) {
        let path = dir.join(bizra_store::token_file::FILE_NAME);
        std::fs::write(&path, text).unwrap();
        std::fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
    }

    #[tokio::test]
    async fn a_world_readable_token_is_not_sent_and_is_reported_on_401() {
        let dir = tempfile::tempdir().unwrap();
        write_token(dir.path(), &"A".repeat(43), 0o644);
        for (status, should_succeed) in [("200 OK", true), ("401 Unauthorized", false)] {
            let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
            let url = format!("http://{}", listener.local_addr().unwrap());
            let node = std::thread::spawn(move || {
                let (mut stream, _) = listener.accept().unwrap();
                let mut request = Vec::new();
                while !request.ends_with(b"\r\n\r\n") {
                    let mut byte = [0];
                    stream.read_exact(&mut byte).unwrap();
                    request.push(byte[0]);
                }
                let response = format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\n{{}}");
                stream.write_all(response.as_bytes()).unwrap();
                String::from_utf8(request).unwrap().to_ascii_lowercase()
            });
            let data_dir = Some(dir.path().to_owned());
            let client = NodeConnectionOptions {
                url: Some(url),
                data_dir,
                ..NodeConnectionOptions::default()
            }
            .client()
            .unwrap();
            let result = client.get(&["health"]).await;
            assert!(!node.join().unwrap().contains("authorization"));
            assert_eq!(result.is_ok(), should_succeed, "{status}");
            if let Err(error) = result {
                assert_eq!(error.exit_code(), 1);
                assert!(error.to_string().contains("chmod 600"), "{error}");
            }
        }
    }

    #[test]
    fn unexpected_response_schema_is_reported_as_version_mismatch() {
        let client = target("http://127.0.0.1:1").client().unwrap();
        for body in
            [json!(null), json!([1]), json!({ "results": 3 }), json!({ "profile": "\u{1b}" })]
        {
            let error = client.parse::<bizra_api::gates::GatesCheckResponse>(&body).unwrap_err();
            let text = error.to_string();
            assert!(text.contains("may differ") && !text.contains('\u{1b}'), "{text}");
        }
    }

    #[tokio::test]
    async fn an_unreachable_node_is_reported_with_exit_code_3() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        drop(listener);
        let error = target(&url).client().unwrap().get(&["health"]).await.unwrap_err();
        assert_eq!(error.exit_code(), 3);
        assert!(error.to_string().contains(&format!("cannot reach a node at {url} (")), "{error}");
    }
}
