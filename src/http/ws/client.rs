//! Dispatches requests to the node's own router on behalf of a WebSocket client.

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use bizra_domain::rate::ClientIdentity;
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, FORWARDED, HOST, HeaderName, ORIGIN, VIA};
use hyper::{HeaderMap, Request};
use tower::ServiceExt;

use crate::http::app::AppState;
use crate::http::error_format::ErrorFormat;
use crate::http::server::PeerAddr;
use crate::http::ws::method::InternalHttpRequest;

/// Authentication-related headers of the WebSocket handshake. They are copied into every API call made over the socket,
/// so that each call is authorized like an ordinary HTTP request.
const INHERITED_HEADERS: [HeaderName; 9] = [
    HOST,
    ORIGIN,
    AUTHORIZATION,
    HeaderName::from_static("x-api-key"),
    HeaderName::from_static("x-bizra-external"),
    FORWARDED,
    VIA,
    HeaderName::from_static("x-forwarded-for"),
    HeaderName::from_static("x-real-ip"),
];

/// Address and credentials of a WebSocket client, with the router that serves its calls.
#[derive(Clone)]
pub(super) struct WebSocketClientContext {
    api_router: Router,
    peer: PeerAddr,
    headers: HeaderMap,
}

impl WebSocketClientContext {
    /// Creates a client from the headers of its handshake.
    pub(super) fn new(api_router: Router, peer: PeerAddr, headers: &HeaderMap) -> Self {
        let mut inherited = HeaderMap::with_capacity(4);
        for name in &INHERITED_HEADERS {
            for value in headers.get_all(name) {
                inherited.append(name, value.clone());
            }
        }
        Self { api_router, peer, headers: inherited }
    }

    /// Authenticates the client again with the credentials from its WebSocket handshake; `None` if the API key is no longer
    /// valid.
    pub(super) fn reauthenticate(&self, app: &AppState) -> Option<ClientIdentity> {
        app.identify_client(Some(self.peer), &self.headers).ok()
    }

    /// Sends a WebSocket call to the node's HTTP router. Errors are returned as ordinary responses.
    pub(super) async fn dispatch(&self, operation: InternalHttpRequest) -> Response {
        let body = operation.body.map_or_else(Body::empty, |body| body.to_string().into());
        let mut request = Request::new(body);
        *request.method_mut() = operation.method;
        *request.uri_mut() = operation.path.into();
        *request.headers_mut() = self.headers.clone();
        let json = hyper::header::HeaderValue::from_static("application/json");
        request.headers_mut().insert(CONTENT_TYPE, json);
        request.extensions_mut().insert(self.peer);
        // WebSocket errors use the native format, whichever API was called.
        request.extensions_mut().insert(ErrorFormat::Native);
        let response = self.api_router.clone().oneshot(request).await;
        response.unwrap_or_else(|never: std::convert::Infallible| match never {})
    }
}

/// Debug output that leaves out the secret bearer token and the route table.
impl std::fmt::Debug for WebSocketClientContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SocketClient").field("peer", &self.peer).finish_non_exhaustive()
    }
}
