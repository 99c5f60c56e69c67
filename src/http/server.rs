//! HTTP server: accept loop, connection limits and graceful shutdown.
//!
//! `axum::serve` has no timeouts, so this module runs its own loop over hyper's HTTP/1 connections.

use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use axum::Router;
use axum::body::Body;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use http_body_util::{BodyExt, Limited};
use hyper::body::{Body as HttpBody, Frame, Incoming, SizeHint};
use hyper::header::{EXPECT, HOST};
use hyper::http::uri::Authority;
use hyper::server::conn::http1;
use hyper::{Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_io_timeout::TimeoutWriter;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;
use tower::ServiceExt;

use crate::http::connection_limit::{ConnectionLimitGuard, PerClientConnectionLimiter};
use crate::http::limits::HttpLimits;
use crate::http::tls::ReloadableTlsConfig;
use crate::metrics::{GaugeGuard, Metrics};

/// Backoff after an accept fails for lack of resources, usually file descriptors. An immediate retry would only burn
/// the CPU needed to free some.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(200);

/// Time that a draining server waits for the first request of a new connection, which is probably in transit.
const FIRST_REQUEST_GRACE: Duration = Duration::from_millis(250);

/// Time to send error responses for aborted requests before their connections are force-closed.
const ABORT_GRACE: Duration = Duration::from_secs(1);

/// Raw response for a client at its connection limit.
const TOO_MANY_CONNECTIONS: &[u8] = b"HTTP/1.1 503 Service Unavailable\r\nretry-after: 1\r\n\
    connection: close\r\ncontent-length: 0\r\n\r\n";

/// Time limit for reading and discarding an unread request body, so that a client that is still sending gets the
/// response. Most clients read the response only after they have sent the whole body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);
const DISCARD_BYTES_MAX: usize = 8 << 20;

/// Maximum size of hyper's buffer per connection. It exceeds the header size limit, so that oversized headers still get
/// a proper error response.
const BUFFER_BYTES_MAX: usize = 64 * 1024;

/// First byte of a TLS connection: the record type of a handshake (RFC 8446, section 5.1).
const TLS_HANDSHAKE: u8 = 22;

/// Handling of plain HTTP connections to a server that uses TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlainHttpPolicy {
    /// Plain HTTP connections are closed, because they fail the TLS handshake.
    Close,
    /// Plain HTTP is served to clients on this machine. Remote clients get a redirect to HTTPS or an error.
    ServeLoopback,
}

/// Remote address of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PeerAddr(pub SocketAddr);

/// Request extension that marks a request that arrived over TLS.
#[derive(Clone, Copy, Debug)]
pub(super) struct TlsConnectionMarker;

/// Permit for one open connection, shared with each of its requests.
#[derive(Clone, Debug)]
pub(super) struct ConnectionPermit(Arc<ConnectionPermitInner>);

#[derive(Debug)]
struct ConnectionPermitInner {
    shutdown_stage: watch::Receiver<u64>,
    connections: TaskTracker,
    _open_gauge: GaugeGuard,
    _limit_guard: ConnectionLimitGuard,
}

/// Guard for an upgraded (WebSocket) connection. Until it is dropped, the connection counts as open and a drain waits
/// for it.
#[derive(Debug)]
pub(super) struct UpgradedConnectionGuard {
    /// Shutdown signal: the first change requests a graceful close, the second forces it.
    pub(super) shutdown_stage: watch::Receiver<u64>,
    _token: TaskTrackerToken,
    _permit: ConnectionPermit,
}

impl ConnectionPermit {
    /// Converts the permit into a guard that keeps the connection counted after a protocol upgrade.
    pub(super) fn into_upgraded(self) -> UpgradedConnectionGuard {
        UpgradedConnectionGuard {
            shutdown_stage: self.0.shutdown_stage.clone(),
            _token: self.0.connections.token(),
            _permit: self,
        }
    }
}

/// Shared shutdown flags of the HTTP server. They make `/readyz` fail before the listener stops, so that load balancers
/// route elsewhere, and signal in-flight requests to abort.
#[derive(Clone, Debug, Default)]
pub struct ServerShutdownState(Arc<ServerShutdownFlags>);

#[derive(Debug, Default)]
struct ServerShutdownFlags {
    /// Set permanently once node shutdown has begun.
    is_shutting_down: AtomicBool,
    /// Set while the server drains.
    is_draining: AtomicBool,
    /// Set when in-flight requests must be aborted.
    is_aborted: watch::Sender<bool>,
    /// Connections, and the work that outlives one.
    in_flight: TaskTracker,
}

impl ServerShutdownState {
    /// Makes a drain wait until the token is dropped, as it does for a connection.
    pub(super) fn hold_drain(&self) -> TaskTrackerToken {
        self.0.in_flight.token()
    }

    /// Makes `/readyz` fail permanently, even if the server resumes accepting.
    pub fn begin_shutdown(&self) {
        self.0.is_shutting_down.store(true, Ordering::Release);
    }

    /// Makes `/readyz` fail until the server accepts connections again.
    pub fn mark_draining(&self) {
        self.0.is_draining.store(true, Ordering::Release);
    }

    /// Signals in-flight requests to abort with a shutdown error.
    fn abort_requests(&self) {
        self.0.is_aborted.send_replace(true);
    }

    /// Waits until in-flight requests must be aborted.
    pub async fn wait_for_abort(&self) {
        let mut is_aborted = self.0.is_aborted.subscribe();
        // `self` owns the sender, so the channel cannot close.
        let _ = is_aborted.wait_for(|is_aborted| *is_aborted).await;
    }

    /// Lets `/readyz` succeed again, provided the actors are up and the node is not shutting down.
    pub fn clear_drain_and_abort_flags(&self) {
        self.0.is_draining.store(false, Ordering::Release);
        self.0.is_aborted.send_replace(false);
    }

    /// Whether the server is draining or the node is shutting down.
    pub fn is_draining(&self) -> bool {
        self.0.is_shutting_down.load(Ordering::Acquire)
            || self.0.is_draining.load(Ordering::Acquire)
    }
}

/// HTTP server that owns the bound listeners and their connections. It survives restarts of the HTTP actor; cheap to clone.
#[derive(Clone)]
pub struct HttpServer(Arc<ServerInner>);

struct ServerInner {
    /// Bound listeners; emptied at node shutdown.
    listeners: Mutex<Vec<Arc<TcpListener>>>,
    router: Router,
    limits: HttpLimits,
    metrics: Metrics,
    shutdown_state: ServerShutdownState,
    permits: Arc<Semaphore>,
    per_client_limiter: PerClientConnectionLimiter,
    tls: OnceLock<(ReloadableTlsConfig, PlainHttpPolicy)>,
    connections: TaskTracker,
    /// Shutdown signal for connections: the first change of the value requests a graceful close, the second forces it.
    shutdown_stage: watch::Sender<u64>,
}

impl fmt::Debug for HttpServer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HttpServer").field("listeners", &self.0.listeners).finish_non_exhaustive()
    }
}

/// Tasks that accept TCP connections during one run of the HTTP actor. Dropping this stops them; open connections
/// continue.
#[derive(Debug)]
pub struct AcceptLoops(JoinSet<()>);

impl AcceptLoops {
    /// Whether an accept loop has exited, which never happens in normal operation.
    pub fn has_exited(&mut self) -> bool {
        self.0.try_join_next().is_some()
    }
}

impl HttpServer {
    /// Creates a server that does not accept connections yet.
    pub fn new(
        listeners: Vec<TcpListener>,
        router: Router,
        limits: HttpLimits,
        metrics: Metrics,
        shutdown_state: ServerShutdownState,
    ) -> Self {
        let permits = Arc::new(Semaphore::new(limits.connections_max));
        let per_client_limiter = PerClientConnectionLimiter::new(limits.connections_per_client_max);
        let (shutdown_stage, _) = watch::channel(0);
        let connections = shutdown_state.0.in_flight.clone();
        let listeners = listeners.into_iter().map(Arc::new).collect();
        Self(Arc::new(ServerInner {
            listeners: Mutex::new(listeners),
            router,
            limits,
            metrics,
            shutdown_state,
            permits,
            per_client_limiter,
            tls: OnceLock::new(),
            connections,
            shutdown_stage,
        }))
    }

    /// Enables TLS. Call it once, before the first [`HttpServer::spawn_accept_loops`].
    pub fn use_tls(&self, tls: ReloadableTlsConfig, plain_http_policy: PlainHttpPolicy) {
        // Later calls are ignored.
        let _ = self.0.tls.set((tls, plain_http_policy));
    }

    /// Starts the accept loops. Must be called within a Tokio runtime.
    pub fn spawn_accept_loops(&self) -> AcceptLoops {
        self.0.connections.reopen();
        self.0.shutdown_state.clear_drain_and_abort_flags();
        let mut loops = JoinSet::new();
        for listener in self.0.listeners().iter() {
            let (inner, listener) = (Arc::clone(&self.0), Arc::clone(listener));
            loops.spawn(async move { inner.run_accept_loop(&listener).await });
        }
        AcceptLoops(loops)
    }

    /// Shuts down permanently: accepts the connections in the listen backlog, closes the listeners, then runs
    /// [`HttpServer::drain`].
    pub async fn shutdown(&self, accept_loops: &mut AcceptLoops) -> usize {
        self.0.shutdown_state.mark_draining();
        accept_loops.0.shutdown().await;
        let listeners = std::mem::take(&mut *self.0.listeners());
        for listener in listeners.into_iter().filter_map(Arc::into_inner) {
            if let Err(error) = self.0.accept_backlog(listener) {
                tracing::warn!(%error, "failed to accept pending connections during shutdown");
            }
        }
        self.drain(accept_loops).await
    }

    /// Stops accepting, lets in-flight requests finish within the grace period, and closes all connections. Returns the
    /// number of connections that were force-closed.
    pub async fn drain(&self, accept_loops: &mut AcceptLoops) -> usize {
        self.0.shutdown_state.mark_draining();
        accept_loops.0.shutdown().await;
        self.0.connections.close();
        self.0.shutdown_stage.send_modify(|stage| *stage += 1);
        let (grace, notice_delay) = (self.0.limits.shutdown_grace, Duration::from_secs(1));
        let graceful_close = timeout(grace, async {
            if timeout(notice_delay, self.0.connections.wait()).await.is_err() {
                let (connections, seconds_max) = (self.0.connections.len(), grace.as_secs());
                tracing::info!(
                    connections,
                    seconds_max,
                    "waiting for running requests; a second signal stops at once"
                );
                self.0.connections.wait().await;
            }
        });
        if graceful_close.await.is_ok() {
            return 0;
        }
        self.0.shutdown_state.abort_requests();
        let close_after_abort = timeout(ABORT_GRACE, self.0.connections.wait());
        if close_after_abort.await.is_ok() {
            return 0;
        }
        let force_closed_count = self.0.connections.len();
        self.0.shutdown_stage.send_modify(|stage| *stage += 1);
        self.0.connections.wait().await;
        force_closed_count
    }
}

impl ServerInner {
    fn listeners(&self) -> MutexGuard<'_, Vec<Arc<TcpListener>>> {
        self.listeners.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Accepts all connections in the listen backlog, which closing would reset, then closes the listener.
    fn accept_backlog(&self, listener: TcpListener) -> io::Result<()> {
        let listener = listener.into_std()?;
        loop {
            match listener.accept() {
                Ok((stream, peer)) => {
                    stream.set_nonblocking(true)?;
                    let (stream, peer) = (TcpStream::from_std(stream)?, PeerAddr(peer));
                    match Arc::clone(&self.permits).try_acquire_owned() {
                        Ok(permit) => self.spawn_connection(stream, peer, permit),
                        Err(_) => self.reject_excess_connection(&stream, peer),
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                Err(error) if is_per_connection_accept_error(&error) => {}
                Err(error) => return Err(error),
            }
        }
    }

    async fn run_accept_loop(&self, listener: &TcpListener) {
        // The semaphore is never closed.
        while let Ok(permit) = Arc::clone(&self.permits).acquire_owned().await {
            match listener.accept().await {
                Ok((stream, peer)) => self.spawn_connection(stream, PeerAddr(peer), permit),
                Err(error) if is_per_connection_accept_error(&error) => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to accept connection");
                    sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    fn spawn_connection(&self, stream: TcpStream, peer: PeerAddr, permit: OwnedSemaphorePermit) {
        let Some(limit_guard) =
            self.per_client_limiter.admit(peer.0.ip(), &self.limits.proxies, permit)
        else {
            return self.reject_excess_connection(&stream, peer);
        };
        let connection_permit = ConnectionPermit(Arc::new(ConnectionPermitInner {
            shutdown_stage: self.shutdown_stage.subscribe(),
            connections: self.connections.clone(),
            _open_gauge: self.metrics.track_open_connection(),
            _limit_guard: limit_guard,
        }));
        // Responses are written in one piece, so Nagle's algorithm gains nothing.
        let _ = stream.set_nodelay(true);
        let (app, limits) = (self.router.clone(), &self.limits);
        let connection: Pin<Box<dyn Future<Output = hyper::Result<()>> + Send>> = match self
            .tls
            .get()
        {
            None => {
                Box::pin(serve_http_connection(stream, peer, None, app, limits, connection_permit))
            }
            Some((tls, plain_http_policy)) => {
                let (acceptor, plain_http_policy, limits) =
                    (tls.acceptor(), *plain_http_policy, limits.clone());
                Box::pin(async move {
                    let deadline = Instant::now() + limits.header_timeout;
                    if plain_http_policy == PlainHttpPolicy::ServeLoopback {
                        let mut first_byte = [0];
                        let Ok(Ok(1)) = timeout_at(deadline, stream.peek(&mut first_byte)).await
                        else {
                            return Ok(());
                        };
                        if first_byte != [TLS_HANDSHAKE] {
                            let app = plain_http_router(peer, app);
                            return serve_http_connection(
                                stream,
                                peer,
                                None,
                                app,
                                &limits,
                                connection_permit,
                            )
                            .await;
                        }
                    }
                    match timeout_at(deadline, acceptor.accept(stream)).await {
                        Ok(Ok(stream)) => {
                            let tls = Some(TlsConnectionMarker);
                            serve_http_connection(
                                stream,
                                peer,
                                tls,
                                app,
                                &limits,
                                connection_permit,
                            )
                            .await
                        }
                        Ok(Err(error)) => {
                            tracing::debug!(peer = %peer.0, %error, "TLS handshake failed");
                            Ok(())
                        }
                        Err(_) => Ok(()),
                    }
                })
            }
        };
        self.connections.spawn(async move {
            if let Err(error) = connection.await {
                tracing::debug!(peer = %peer.0, error = %ErrorChain(&error), "connection ended");
            }
        });
    }

    /// Rejects a connection over the limit, with a best-effort 503 on plaintext connections.
    fn reject_excess_connection(&self, stream: &TcpStream, peer: PeerAddr) {
        tracing::debug!(peer = %peer.0, "connection rejected: too many connections");
        if self.tls.get().is_none() {
            let _ = stream.try_write(TOO_MANY_CONNECTIONS);
        }
        self.metrics.record_connection_refused();
    }
}

/// Selects the router for a plain HTTP connection under [`PlainHttpPolicy::ServeLoopback`].
fn plain_http_router(peer: PeerAddr, app: Router) -> Router {
    if peer.0.ip().to_canonical().is_loopback() {
        app
    } else {
        Router::new().fallback(redirect_to_https_or_reject)
    }
}

/// Answers a plain HTTP request from another machine. A browser, which assumes `http://` for a typed address, is
/// redirected. An API client gets an error instead, since it would follow a redirect and keep sending its key in the clear.
async fn redirect_to_https_or_reject(request: Request<Body>) -> Response {
    let host = request.headers().get(HOST).and_then(|it| Authority::try_from(it.as_bytes()).ok());
    match host.filter(|_| request.uri().path() == "/") {
        Some(host) => Redirect::temporary(&format!("https://{host}/")).into_response(),
        None => {
            let error = "this node serves other machines only over TLS; use an https:// URL";
            let body = serde_json::json!({ "error": error, "code": "TLS_REQUIRED" });
            (StatusCode::BAD_REQUEST, axum::Json(body)).into_response()
        }
    }
}

/// Whether an accept error affects only one connection, whose peer disconnected while in the backlog.
fn is_per_connection_accept_error(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ConnectionAborted
            | io::ErrorKind::ConnectionRefused
            | io::ErrorKind::ConnectionReset
    )
}

fn serve_http_connection<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    stream: S,
    peer: PeerAddr,
    tls: Option<TlsConnectionMarker>,
    app: Router,
    limits: &HttpLimits,
    permit: ConnectionPermit,
) -> impl Future<Output = hyper::Result<()>> + Send + 'static + use<S> {
    let (header_timeout, idle_timeout) = (limits.header_timeout, limits.idle_timeout);
    let mut stream = TimeoutWriter::new(stream);
    stream.set_timeout(Some(limits.write_timeout));
    let mut shutdown_stage = permit.0.shutdown_stage.clone();
    let has_received_request = Arc::new(AtomicBool::new(false));
    let request_flag = Arc::clone(&has_received_request);
    let service = hyper::service::service_fn(move |request| {
        request_flag.store(true, Ordering::Release);
        app.clone().oneshot(attach_connection_info(request, peer, tls, &permit))
    });
    async move {
        let mut builder = http1::Builder::new();
        builder
            .timer(TokioTimer::new())
            .header_read_timeout(idle_timeout)
            .max_buf_size(BUFFER_BYTES_MAX);
        let io = TokioIo::new(Box::pin(stream));
        let mut connection = pin!(builder.serve_connection(io, service).with_upgrades());
        // The idle timeout applies only after the first request; until then the header timeout does.
        let first_request_timeout = async {
            sleep(header_timeout).await;
            if has_received_request.load(Ordering::Acquire) {
                std::future::pending::<()>().await;
            }
        };
        tokio::select! {
            result = connection.as_mut() => return result,
            () = first_request_timeout => return Ok(()),
            _ = shutdown_stage.changed() => {}
        }
        if !has_received_request.load(Ordering::Acquire) {
            tokio::select! {
                result = connection.as_mut() => return result,
                () = sleep(FIRST_REQUEST_GRACE) => {}
            }
        }
        connection.as_mut().graceful_shutdown();
        tokio::select! {
            result = connection => result,
            _ = shutdown_stage.changed() => Ok(()),
        }
    }
}

fn attach_connection_info(
    request: Request<Incoming>,
    peer: PeerAddr,
    tls: Option<TlsConnectionMarker>,
    permit: &ConnectionPermit,
) -> Request<Body> {
    // With `Expect: 100-continue`, the client sends no body for a rejected request, so there is none to discard.
    let expects_continue = request.headers().contains_key(EXPECT);
    let mut request = request.map(Body::new);
    if !expects_continue {
        request = request.map(|body| Body::new(DrainOnDropBody(body)));
    }
    request.extensions_mut().insert(peer);
    if let Some(tls) = tls {
        request.extensions_mut().insert(tls);
    }
    request.extensions_mut().insert(permit.clone());
    request
}

/// Request body that, if dropped early, reads and discards the rest for a limited time. Otherwise hyper would close the
/// connection while the client is still sending, and the TCP reset would lose the response.
#[derive(Debug)]
struct DrainOnDropBody(Body);

impl Drop for DrainOnDropBody {
    fn drop(&mut self) {
        let Ok(runtime) = Handle::try_current() else { return };
        if !self.0.is_end_stream() {
            let mut rest = Limited::new(std::mem::take(&mut self.0), DISCARD_BYTES_MAX);
            let discard = async move { while let Some(Ok(_)) = rest.frame().await {} };
            runtime.spawn(timeout(DISCARD_TIMEOUT, discard));
        }
    }
}

impl HttpBody for DrainOnDropBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.0).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
    }
}

/// Displays an error and its sources on one line.
struct ErrorChain<'a>(&'a dyn std::error::Error);

impl fmt::Display for ErrorChain<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)?;
        let mut source = self.0.source();
        while let Some(cause) = source {
            write!(f, ": {cause}")?;
            source = cause.source();
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn plain_http_is_served_only_to_loopback() {
        for (peer, path, status) in [
            ("127.0.0.1:1", "/v1/models", StatusCode::OK),
            ("[::ffff:127.0.0.1]:1", "/", StatusCode::OK),
            ("192.0.2.7:1", "/v1/models", StatusCode::BAD_REQUEST),
            ("192.0.2.7:1", "/", StatusCode::TEMPORARY_REDIRECT),
        ] {
            let app: Router = Router::new().fallback(|| async { StatusCode::OK });
            let app = plain_http_router(PeerAddr(peer.parse().unwrap()), app);
            let request = Request::builder().uri(path).header(HOST, "gpu.local:3001");
            let response = app.oneshot(request.body(Body::empty()).unwrap()).await.unwrap();
            assert_eq!(response.status(), status, "{peer} {path}");
        }
    }

    #[tokio::test]
    async fn exited_accept_loop_is_detected() {
        let mut loops = JoinSet::new();
        loops.spawn(std::future::pending());
        let mut accept_loops = AcceptLoops(loops);
        assert!(!accept_loops.has_exited());
        let task = accept_loops.0.spawn(async {});
        while !task.is_finished() {
            tokio::task::yield_now().await;
        }
        assert!(accept_loops.has_exited());
    }
}
