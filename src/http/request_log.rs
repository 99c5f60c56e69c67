//! Outermost middleware: assigns request IDs, applies admission checks, records metrics and logs, and renders error
//! responses.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use http_body_util::BodyExt;
use hyper::header::{
    CACHE_CONTROL, CONNECTION, CONTENT_LENGTH, CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue,
    REFERRER_POLICY, X_CONTENT_TYPE_OPTIONS,
};
use hyper::{HeaderMap, Method, StatusCode};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use tracing::{Instrument, Span};

use crate::http::app::AppState;
use crate::http::error::ApiError;
use crate::http::error_format::ErrorFormat;
use crate::http::origin::AllowedOrigin;
use crate::http::request_id::{RequestId, X_REQUEST_ID};
use crate::http::router::{AccessClass, RateLimitClass, matched_route};
use crate::http::server::{PeerAddr, TlsConnectionMarker};
use crate::metrics::{GaugeGuard, HttpLabels, Metrics};
use crate::trace;

/// Status for a client that disconnected before the response (nginx's 499); used only in logs and metrics.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// Default Content Security Policy, which forbids all subresources, scripts and framing. HTML pages set their own.
const DEFAULT_CSP: HeaderValue =
    HeaderValue::from_static("default-src 'none'; frame-ancestors 'none'");

/// Shared, write-once slot for the error code in a request's log line. Lets a streaming response report an error that
/// occurs after the HTTP status was sent.
#[derive(Clone, Debug, Default)]
pub(super) struct LoggedErrorCodeCell(Arc<OnceLock<&'static str>>);

impl LoggedErrorCodeCell {
    /// Sets the error code for the request's log line, unless one is already set.
    pub(super) fn set(&self, code: &'static str) {
        let _ = self.0.set(code);
    }
}

/// Middleware that gives each request an id, a tracing span and a concurrency permit, and records its metrics up to the
/// last byte of the response.
pub(super) async fn track_request(
    State(app): State<AppState>,
    mut request: Request,
    next: Next,
) -> Response {
    app.limits.get().proxies.apply_forwarded_client_address(&mut request);
    let id = RequestId::from_headers_or_random(request.headers());
    request.extensions_mut().insert(id.clone());
    let route = matched_route(&request);
    // Unknown paths are treated as open routes.
    let (class, rate) = route.map_or((AccessClass::Open, RateLimitClass::Open), |route| {
        (route.class, route.rate_limit_class)
    });
    let is_probe = route.is_some_and(|route| route.is_probe);
    // Label with the route pattern, never the path, to bound metric cardinality.
    let route = route.map_or("none", |route| route.path.as_str());
    let labels = HttpLabels { method: method_label(request.method()), route };
    let span = if is_probe {
        Span::none()
    } else {
        trace::request_span(id.as_str(), labels.method, route, request.headers())
    };
    let mut log_guard =
        RequestLogGuard::begin(&app.metrics, labels, id.clone(), span.clone(), is_probe);
    let error_format = ErrorFormat::for_request(&request);

    let response_future = async {
        // The permit is held until the last byte of the response.
        log_guard.permit = app.try_acquire_request_permit(class)?;
        Ok(validate_and_dispatch_request(&app, rate, request, next).await)
    };
    // The panic hook has already logged the panic message.
    let mut response = AssertUnwindSafe(response_future)
        .catch_unwind()
        .instrument(span)
        .await
        .unwrap_or_else(|_| Err(ApiError::internal("an HTTP request handler panicked")))
        .unwrap_or_else(IntoResponse::into_response);

    log_guard.error_code =
        response.extensions_mut().remove::<LoggedErrorCodeCell>().unwrap_or_default();
    if let Some(code) = rewrite_error_response(&mut response, &id, error_format) {
        log_guard.error_code.set(code);
    }
    let status = response.status();
    let headers = response.headers_mut();
    headers.insert(X_REQUEST_ID, id.to_header());
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    headers.insert(REFERRER_POLICY, HeaderValue::from_static("no-referrer"));
    headers.entry(CONTENT_SECURITY_POLICY).or_insert(DEFAULT_CSP);
    headers.entry(CACHE_CONTROL).or_insert(HeaderValue::from_static("no-store"));
    let has_unread_body =
        matches!(status, StatusCode::REQUEST_TIMEOUT | StatusCode::PAYLOAD_TOO_LARGE);
    // Close the connection rather than wait for the rest of an unread body, and when draining.
    if has_unread_body || (app.readiness.is_draining() && status != StatusCode::SWITCHING_PROTOCOLS)
    {
        headers.insert(CONNECTION, HeaderValue::from_static("close"));
    }
    log_guard.status = status.as_u16();
    // The body owns the guard, which logs the request once the body is fully sent or dropped.
    response.map(|body| {
        Body::new(body.map_err(move |error| {
            let _log_guard = &log_guard;
            error
        }))
    })
}

/// Checks `Host`, `Origin`, header size and rate limit, then answers a CORS preflight or runs the handler.
async fn validate_and_dispatch_request(
    app: &AppState,
    rate: RateLimitClass,
    request: Request,
    next: Next,
) -> Response {
    let headers = request.headers();
    let is_tls = request.extensions().get::<TlsConnectionMarker>().is_some();
    let origin = app.origins.get().check_host(request.uri(), headers, is_tls).and_then(|host| {
        let origin = app.origins.get().check_origin(&host, headers)?;
        check_header_size(headers, app.limits.get().header_bytes_max)?;
        Ok(origin)
    });
    let origin = match origin {
        Ok(origin) => origin,
        Err(error) => return error.into_response(),
    };
    let peer = request.extensions().get::<PeerAddr>().copied();
    let mut response = match app.rate_limiter().enforce_rate_limit(rate, peer, headers) {
        Err(error) => error.into_response(),
        Ok(()) => match cors_preflight_response(&origin, &request) {
            Some(preflight) => preflight,
            None => next.run(request).await,
        },
    };
    origin.add_cors_headers(response.headers_mut());
    response
}

fn cors_preflight_response(origin: &AllowedOrigin, request: &Request) -> Option<Response> {
    let is_preflight = request.method() == Method::OPTIONS
        && request.headers().contains_key("access-control-request-method");
    let (status, headers) =
        origin.preflight_response(request.headers()).filter(|_| is_preflight)?;
    Some((status, headers, axum::Json(serde_json::json!({}))).into_response())
}

fn check_header_size(headers: &HeaderMap, bytes_max: usize) -> Result<(), ApiError> {
    let bytes: usize = headers.iter().map(|(name, value)| name.as_str().len() + value.len()).sum();
    if bytes <= bytes_max {
        return Ok(());
    }
    Err(ApiError::new(
        StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
        "HEADERS_TOO_LARGE",
        format!("request headers exceed {bytes_max} bytes"),
    ))
}

/// Response extension that marks an error body as prescribed by another protocol (such as JSON-RPC), so that the
/// middleware does not rewrite it.
#[derive(Clone, Copy, Debug)]
pub(super) struct PreserveErrorBody;

/// Replaces the status and body of a handler or framework error with those of `error_format`, and returns the error
/// code. Returns `None` and changes nothing if the response is not an error or is marked [`PreserveErrorBody`].
fn rewrite_error_response(
    response: &mut Response,
    id: &RequestId,
    error_format: ErrorFormat,
) -> Option<&'static str> {
    let status = response.status();
    let error = match response.extensions_mut().remove::<ApiError>() {
        Some(error) => error,
        None if response.extensions().get::<PreserveErrorBody>().is_some() => return None,
        None if status.is_client_error() || status.is_server_error() => {
            ApiError::from_status(status)
        }
        None => return None,
    };
    if let Some(reason) = error.log_only_reason() {
        tracing::error!(request_id = %id, code = error.code(), error = reason, "request failed");
    }
    let (status, json) = error_format.render(&error, id.as_str());
    *response.status_mut() = status;
    *response.body_mut() = Body::from(json.to_string());
    let headers = response.headers_mut();
    headers.remove(CONTENT_LENGTH);
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    Some(error.code())
}

/// Maps a method to a metric label from a fixed set.
fn method_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::DELETE => "DELETE",
        Method::OPTIONS => "OPTIONS",
        _ => "other",
    }
}

/// In-flight request, counted and logged on drop: after the last response byte or when the client disconnects.
#[derive(Debug)]
struct RequestLogGuard {
    metrics: Metrics,
    labels: HttpLabels,
    id: RequestId,
    started_at: Instant,
    status: u16,
    logs_failures_only: bool,
    error_code: LoggedErrorCodeCell,
    permit: Option<OwnedSemaphorePermit>,
    /// Request span, held here because the body may outlast the response headers.
    span: Span,
    _in_flight: GaugeGuard,
}

impl RequestLogGuard {
    fn begin(
        metrics: &Metrics,
        labels: HttpLabels,
        id: RequestId,
        span: Span,
        logs_failures_only: bool,
    ) -> Self {
        Self {
            metrics: metrics.clone(),
            labels,
            id,
            started_at: Instant::now(),
            status: CLIENT_CLOSED_REQUEST,
            logs_failures_only,
            error_code: LoggedErrorCodeCell::default(),
            permit: None,
            span,
            _in_flight: metrics.track_in_flight_request(),
        }
    }
}

impl Drop for RequestLogGuard {
    fn drop(&mut self) {
        let elapsed = self.started_at.elapsed();
        self.metrics.record_request_ended(&self.labels, self.status, elapsed);
        trace::record_response(&self.span, self.status);
        if self.status == 200 && self.logs_failures_only {
            return;
        }
        tracing::info!(
            method = self.labels.method,
            route = self.labels.route,
            status = self.status,
            code = self.error_code.0.get(),
            elapsed_ms = duration_to_rounded_ms(elapsed),
            request_id = %self.id,
            "request"
        );
    }
}

/// Converts to milliseconds, rounded to the microsecond.
fn duration_to_rounded_ms(elapsed: Duration) -> f64 {
    (elapsed.as_secs_f64() * 1e6).round() / 1e3
}

#[cfg(test)]
mod tests {

    use axum::Router;
    use axum::middleware::from_fn_with_state;
    use axum::routing::get;
    use bizra_config::AuthMode;
    use bizra_domain::embedding::Embed;
    use bizra_domain::embedding::ngram::NgramEmbedder;
    use http_body_util::BodyExt;
    use serde_json::Value;
    use tower::ServiceExt;

    use super::*;
    use crate::http::app::AppStateArgs;
    use crate::http::auth::{BearerToken, TokenAuthPolicy};
    use crate::http::limits::HttpLimits;
    use crate::http::origin::OriginAllowlist;
    use crate::http::server::ServerShutdownState;
    use crate::messages::addr::{ActorMessage, Addr};
    use crate::messages::event::EventBus;
    use crate::messages::handles::ActorHandles;

    fn app() -> AppState {
        fn unbound_addr<M: ActorMessage>(metrics: &Metrics) -> Addr<M> {
            Addr::new("nobody", 1, metrics.actor_call_meter("nobody"))
        }
        let metrics = Metrics::new();
        AppState::new(AppStateArgs {
            handles: ActorHandles {
                supervisor: unbound_addr(&metrics),
                store: unbound_addr(&metrics),
                identity: unbound_addr(&metrics),
                gate_chain: unbound_addr(&metrics),
                envelope: unbound_addr(&metrics),
                audit: unbound_addr(&metrics),
                config: unbound_addr(&metrics),
                hunter: unbound_addr(&metrics),
                ledger: unbound_addr(&metrics),
                cluster: None,
                accounts: Default::default(),
                inference: unbound_addr(&metrics),
                edge: unbound_addr(&metrics),
                gossip: unbound_addr(&metrics),
                consensus: unbound_addr(&metrics),
                models: unbound_addr(&metrics),
                preferences: unbound_addr(&metrics),
                secrets: unbound_addr(&metrics),
                request_records: unbound_addr(&metrics),
                request_tracker: Default::default(),
                agents: unbound_addr(&metrics),
                pattern_memory: unbound_addr(&metrics),
                events: EventBus::new(metrics.dropped_events_counter()),
            },
            metrics,
            auth: TokenAuthPolicy::new(AuthMode::Local, BearerToken::new(String::from("x").into())),
            origins: OriginAllowlist::default().into(),
            limits: HttpLimits::default().into(),
            readiness: ServerShutdownState::default(),
            started_at: Instant::now(),
            data_dir: "/".into(),
            may_inject_faults: false,
            embedder: NgramEmbedder::default().id().clone(),
        })
    }

    async fn get_root(app: &AppState, routes: Router<AppState>) -> (u16, HeaderMap, Value) {
        let layer = from_fn_with_state(app.clone(), track_request);
        let service = routes.layer(layer).with_state(app.clone());
        let request = Request::get("/").header("host", "localhost").body(Body::empty()).unwrap();
        let (parts, body) = service.oneshot(request).await.unwrap().into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        (parts.status.as_u16(), parts.headers, serde_json::from_slice(&bytes).unwrap())
    }

    #[tokio::test]
    async fn handler_panic_returns_500_without_the_panic_message() {
        let app = app();
        let panicking_handler = get(async || -> &'static str { panic!("the secret is nutmeg") });
        let (status, _, json) = get_root(&app, Router::new().route("/", panicking_handler)).await;
        assert_eq!((status, &json["code"]), (500, &Value::from("INTERNAL")));
        assert!(!json.to_string().contains("nutmeg"), "{json}");
        let text = app.metrics.encode().unwrap();
        assert!(text.contains("bizra_http_requests_in_flight 0"), "{text}");
        assert!(text.contains("status=\"500\"} 1"), "{text}");
    }

    #[tokio::test]
    async fn framework_errors_use_the_api_error_format() {
        let app = app();
        for status in [400, 404, 405, 418, 500, 502] {
            let status = StatusCode::from_u16(status).unwrap();
            let plain_text_handler = get(async move || (status, "inner text"));
            let (actual_status, headers, json) =
                get_root(&app, Router::new().route("/", plain_text_handler)).await;
            assert_eq!(actual_status, status.as_u16());
            assert_eq!(headers[CONTENT_TYPE], "application/json");
            assert!(json["code"].is_string() && json["request_id"].is_string());
            assert!(!json.to_string().contains("inner text"), "{json}");
        }
    }

    #[tokio::test]
    async fn client_disconnect_is_counted_as_499() {
        let app = app();
        let layer = from_fn_with_state(app.clone(), track_request);
        let hanging_handler = get(async || std::future::pending::<()>().await);
        let service =
            Router::new().route("/", hanging_handler).layer(layer).with_state(app.clone());
        let request = Request::get("/").header("host", "localhost").body(Body::empty()).unwrap();
        let result =
            tokio::time::timeout(Duration::from_millis(20), service.oneshot(request)).await;
        assert!(result.is_err());
        let text = app.metrics.encode().unwrap();
        assert!(text.contains("status=\"499\"} 1"), "{text}");
    }
}
