//! WebSocket opening handshake (RFC 6455, section 4.2).

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::{Next, from_fn};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Router};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use hyper::header::{
    AUTHORIZATION, CONNECTION, HeaderName, HeaderValue, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use hyper::upgrade::OnUpgrade;
use hyper::{HeaderMap, Method, StatusCode};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tracing::Instrument;
use utoipa_axum::routes;
use zeroize::Zeroizing;

use crate::http::app::AppState;
use crate::http::error::ApiError;
use crate::http::limits::WebSocketLimits;
use crate::http::request_id::RequestId;
use crate::http::router::{AccessClass, RateLimitClass, RouteGroup, RouteTimeoutKind, route_group};
use crate::http::server::{ConnectionPermit, PeerAddr};
use crate::http::ws::client::WebSocketClientContext;
use crate::http::ws::codec::FrameEncoding;
use crate::http::ws::in_flight::InFlightCalls;
use crate::http::ws::limiter::WebSocketConnectionLimiter;
use crate::http::ws::session::SocketSession;
use crate::http::ws::transport::SocketTransport;

/// Prefix of the pseudo-subprotocol that carries the bearer token, because browsers cannot set WebSocket headers.
const BEARER_PREFIX: &str = "bizra.bearer.";

pub(in crate::http) fn routes() -> Vec<RouteGroup> {
    vec![
        route_group(
            AccessClass::Act,
            RateLimitClass::Act,
            RouteTimeoutKind::Act,
            [routes!(open_websocket)],
        )
        .allow_guests()
        .allow_api_keys(),
    ]
}

/// State shared by all WebSocket handshakes.
#[derive(Clone, Debug)]
struct WebSocketHandshakeState {
    api_router: Router,
    limiter: Arc<WebSocketConnectionLimiter>,
}

/// Opens a WebSocket.
///
/// Performs a WebSocket handshake (RFC 6455, version 13); OpenAPI cannot describe the frames. Each text frame holds one
/// JSON object; with the subprotocol `bizra.msgpack`, each binary frame holds one MessagePack map.
///
/// The server first sends `{"type": "welcome"}`. The client sends `ping`, `status`, `subscribe` and `unsubscribe` with
/// `topic`, `call` with `method` and `params`, `generate` with the fields of a generation request, and `cancel`.
/// Responses echo the frame's `id`. Every operation in this document can be called by its operationId, or as in `"POST
/// /inference/tier"`. Browsers send the token as the subprotocol `bizra.bearer.<token>`, together with `bizra.json`.
#[utoipa::path(
    get,
    path = "/api/v1/ws",
    responses(
        (status = 101, description = "The connection was upgraded to a WebSocket."),
        (status = 426, description = "The request is not a version 13 WebSocket handshake."),
    ),
)]
async fn open_websocket(
    State(app): State<AppState>,
    Extension(handshake): Extension<WebSocketHandshakeState>,
    id: RequestId,
    request: Request,
) -> Response {
    upgrade(app, &handshake, &id, request).unwrap_or_else(handshake_error_response)
}

/// Adds the middleware that lets the WebSocket `routes` dispatch calls to the HTTP handlers in `api_router`.
pub(in crate::http) fn add_websocket_middleware(
    routes: Router<AppState>,
    api_router: Router,
    limits: &WebSocketLimits,
) -> Router<AppState> {
    let state =
        WebSocketHandshakeState { api_router, limiter: WebSocketConnectionLimiter::new(limits) };
    // Authentication runs after the token has been extracted from the subprotocols.
    routes.route_layer(Extension(state)).route_layer(from_fn(extract_subprotocol_token))
}

/// Middleware that moves a token from the subprotocol list into `Authorization`, before authentication. A token in both
/// places counts as a duplicate header and is rejected.
async fn extract_subprotocol_token(mut request: Request, next: Next) -> Response {
    let headers = request.headers_mut();
    let offered = offered_subprotocols(headers);
    let (tokens, others): (Vec<&str>, Vec<&str>) = offered
        .iter()
        .map(String::as_str)
        .partition(|protocol| protocol.starts_with(BEARER_PREFIX));
    if !tokens.is_empty() {
        for token in tokens {
            let value = Zeroizing::new(format!("Bearer {}", &token[BEARER_PREFIX.len()..]));
            if let Ok(mut value) = HeaderValue::from_str(&value) {
                value.set_sensitive(true);
                headers.append(AUTHORIZATION, value);
            }
        }
        let others = HeaderValue::from_str(&others.join(", "));
        headers.remove(SEC_WEBSOCKET_PROTOCOL);
        if let Ok(others) = others {
            headers.insert(SEC_WEBSOCKET_PROTOCOL, others);
        }
    }
    next.run(request).await
}

/// Returns the subprotocols that the client offers, across all `Sec-WebSocket-Protocol` headers.
fn offered_subprotocols(headers: &HeaderMap) -> Vec<String> {
    headers
        .get_all(SEC_WEBSOCKET_PROTOCOL)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|value| value.split(','))
        .map(|protocol| protocol.trim().to_owned())
        .filter(|protocol| !protocol.is_empty())
        .collect()
}

/// Builds the handshake response and spawns the task that serves the socket after the upgrade.
fn upgrade(
    app: AppState,
    handshake: &WebSocketHandshakeState,
    id: &RequestId,
    mut request: Request,
) -> Result<Response, ApiError> {
    let accept = validate_handshake(request.method(), request.headers())?;
    let extensions = request.extensions_mut();
    let on_upgrade = extensions.remove::<OnUpgrade>();
    let connection_permit = extensions.remove::<ConnectionPermit>();
    let peer = extensions.get::<PeerAddr>().copied();
    let (Some(on_upgrade), Some(connection_permit), Some(peer)) =
        (on_upgrade, connection_permit, peer)
    else {
        return Err(bad_handshake_error("this connection cannot be upgraded to a WebSocket"));
    };
    if app.readiness.is_draining() {
        return Err(ApiError::shutting_down());
    }
    let socket_permit = handshake.limiter.try_acquire(peer.0.ip())?;
    let connection = connection_permit.into_upgraded();
    let open_gauge = app.metrics.track_open_websocket();
    let offered = offered_subprotocols(request.headers());
    let subprotocol =
        FrameEncoding::ALL.into_iter().find(|(_, name)| offered.iter().any(|it| it == name));
    let caller = app.identify_client(Some(peer), request.headers())?;
    let client = WebSocketClientContext::new(handshake.api_router.clone(), peer, request.headers());

    let span = tracing::info_span!("socket", request_id = %id);
    let codec = subprotocol.map_or(FrameEncoding::Json, |(codec, _)| codec);
    let session = async move {
        // Fails if the connection closes before the response is sent.
        let Ok(upgraded) = on_upgrade.await else { return };
        let metrics = app.metrics.clone();
        let transport =
            SocketTransport::open(upgraded, codec, &app.limits.get().sockets, &metrics).await;
        let close_reason =
            SocketSession::new(app, transport, InFlightCalls::new(client), connection, caller)
                .serve_and_close()
                .await;
        metrics.record_socket_closed(close_reason.as_str());
        tracing::info!(peer = %peer.0, reason = close_reason.as_str(), "socket closed");
        drop((socket_permit, open_gauge));
    };
    bizra_os::task::spawn(session.instrument(span));

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    if let Some((_, name)) = subprotocol {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static(name));
    }
    Ok(response)
}

/// Converts an error into a response. A 426 gets the headers that name the required upgrade (RFC 9110, section 15.5.22;
/// RFC 6455, section 4.2.2).
fn handshake_error_response(error: ApiError) -> Response {
    if error.status() != StatusCode::UPGRADE_REQUIRED {
        return error.into_response();
    }
    let headers = [(CONNECTION, "upgrade"), (UPGRADE, "websocket"), (SEC_WEBSOCKET_VERSION, "13")];
    (headers, error).into_response()
}

/// Validates the handshake and returns the `Sec-WebSocket-Accept` value.
fn validate_handshake(method: &Method, headers: &HeaderMap) -> Result<HeaderValue, ApiError> {
    let upgrade_required = |code, error| ApiError::new(StatusCode::UPGRADE_REQUIRED, code, error);
    if *method != Method::GET || !header_contains(headers, &UPGRADE, "websocket") {
        return Err(upgrade_required("UPGRADE_REQUIRED", "this path requires a WebSocket upgrade"));
    }
    let version = headers.get(SEC_WEBSOCKET_VERSION).map(HeaderValue::as_bytes);
    if version != Some(b"13") {
        let error = "unsupported WebSocket version; expected 13";
        return Err(upgrade_required("UNSUPPORTED_VERSION", error));
    }
    if !header_contains(headers, &CONNECTION, "upgrade") {
        return Err(bad_handshake_error("the connection header must include upgrade"));
    }
    let mut keys = headers.get_all(SEC_WEBSOCKET_KEY).iter();
    let (Some(key), None) = (keys.next(), keys.next()) else {
        return Err(bad_handshake_error("the handshake must have exactly one sec-websocket-key"));
    };
    let decoded = BASE64_STANDARD.decode(key.as_bytes());
    if !decoded.is_ok_and(|decoded| decoded.len() == 16) {
        return Err(bad_handshake_error("sec-websocket-key is not 16 bytes in base64"));
    }
    HeaderValue::from_str(&derive_accept_key(key.as_bytes()))
        .map_err(|error| ApiError::internal(error.to_string()))
}

fn bad_handshake_error(error: &'static str) -> ApiError {
    ApiError::bad_request("INVALID_HANDSHAKE", error)
}

/// Whether a comma-separated header contains `token`, ignoring case.
fn header_contains(headers: &HeaderMap, name: &HeaderName, token: &str) -> bool {
    let texts = headers.get_all(name).iter().filter_map(|value| value.to_str().ok());
    texts.flat_map(|text| text.split(',')).any(|it| it.trim().eq_ignore_ascii_case(token))
}
