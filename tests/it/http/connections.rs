//! Tests of connections and their limits, over real sockets.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::Body;
use axum::routing::get;
use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::server::{AcceptLoops, HttpServer, ServerShutdownState};
use bizra_omega::metrics::Metrics;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::http::fixture::test_app_with;

const HELLO: &[u8] = b"GET /hello HTTP/1.1\r\nHost: localhost\r\n\r\n";

/// Timeout that only a failure reaches, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(10);

struct TcpServerFixture {
    server: HttpServer,
    accept_loops: AcceptLoops,
    address: SocketAddr,
    metrics: Metrics,
    readiness: ServerShutdownState,
}

async fn start_server(app: Router, limits: HttpLimits) -> TcpServerFixture {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (metrics, readiness) = (Metrics::new(), ServerShutdownState::default());
    let server = HttpServer::new(vec![listener], app, limits, metrics.clone(), readiness.clone());
    let accept_loops = server.spawn_accept_loops();
    TcpServerFixture { server, accept_loops, address, metrics, readiness }
}

impl TcpServerFixture {
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(self.address).await.unwrap()
    }

    fn open_connections(&self) -> String {
        let text = self.metrics.encode().unwrap();
        let line = text.lines().find(|line| line.starts_with("bizra_http_connections ")).unwrap();
        line["bizra_http_connections ".len()..].to_owned()
    }

    async fn until_all_are_closed(&self) {
        let closed = async {
            while self.open_connections() != "0" {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(TIMEOUT, closed).await.expect("every connection closes");
    }
}

fn hello() -> Router {
    Router::new().route("/hello", get(async || "hello"))
}

fn limits() -> HttpLimits {
    HttpLimits {
        header_timeout: Duration::from_millis(150),
        idle_timeout: Duration::from_millis(600),
        write_timeout: Duration::from_millis(200),
        shutdown_grace: Duration::from_millis(800),
        ..HttpLimits::default()
    }
}

/// Reads until the server closes; returns the data and the elapsed time.
async fn read_to_end(stream: &mut TcpStream) -> (String, Duration) {
    let started_at = Instant::now();
    let mut response = Vec::new();
    // Closing with unread bytes resets the connection, which also ends the read.
    let _ = timeout(TIMEOUT, stream.read_to_end(&mut response)).await.expect("the server closes");
    (String::from_utf8_lossy(&response).into_owned(), started_at.elapsed())
}

/// Reads one response with a known content length.
async fn read_response(stream: &mut TcpStream) -> String {
    let mut response = Vec::new();
    let read = async {
        while !response.ends_with(b"hello") {
            if stream.read_buf(&mut response).await.unwrap() == 0 {
                break;
            }
        }
    };
    timeout(TIMEOUT, read).await.expect("the server answers");
    String::from_utf8(response).unwrap()
}

#[tokio::test]
async fn a_silent_connection_is_closed() {
    let fixture = start_server(hello(), limits()).await;
    let (response, elapsed) = read_to_end(&mut fixture.connect().await).await;
    assert_eq!(response, "");
    assert!(elapsed >= Duration::from_millis(100), "{elapsed:?}");
    fixture.until_all_are_closed().await;
}

#[tokio::test]
async fn slow_headers_are_cut_off_despite_steady_progress() {
    let fixture = start_server(hello(), limits()).await;
    let stream = fixture.connect().await;
    let (mut reader, mut writer) = stream.into_split();
    let trickle = async {
        for byte in HELLO.iter().cycle() {
            if writer.write_all(&[*byte]).await.is_err() {
                break;
            }
            sleep(Duration::from_millis(20)).await;
        }
    };
    let mut response = Vec::new();
    let started_at = Instant::now();
    tokio::select! {
        () = trickle => {}
        _ = reader.read_to_end(&mut response) => {}
    }
    assert!(started_at.elapsed() < TIMEOUT);
    assert_eq!(String::from_utf8_lossy(&response), "");
    fixture.until_all_are_closed().await;
}

#[tokio::test]
async fn an_idle_connection_is_kept_longer_than_a_silent_one_but_not_for_ever() {
    let fixture = start_server(hello(), limits()).await;
    let mut stream = fixture.connect().await;
    stream.write_all(HELLO).await.unwrap();
    assert!(read_response(&mut stream).await.starts_with("HTTP/1.1 200"));
    sleep(limits().header_timeout * 2).await;
    stream.write_all(HELLO).await.unwrap();
    assert!(read_response(&mut stream).await.starts_with("HTTP/1.1 200"));
    let (response, elapsed) = read_to_end(&mut stream).await;
    assert_eq!(response, "");
    assert!(elapsed >= limits().idle_timeout - Duration::from_millis(50), "{elapsed:?}");
}

#[tokio::test]
async fn a_slow_response_is_not_cut_off() {
    let slow = get(async || {
        sleep(Duration::from_millis(900)).await;
        "hello"
    });
    let fixture = start_server(Router::new().route("/hello", slow), limits()).await;
    let mut stream = fixture.connect().await;
    stream.write_all(HELLO).await.unwrap();
    assert!(read_response(&mut stream).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn a_client_that_does_not_read_its_answer_is_cut_off() {
    let large = get(async || vec![b'x'; 64 << 20]);
    let fixture = start_server(Router::new().route("/hello", large), limits()).await;
    let mut stream = fixture.connect().await;
    stream.write_all(HELLO).await.unwrap();
    fixture.until_all_are_closed().await;
}

#[tokio::test]
async fn over_the_cap_a_connection_waits_for_its_turn() {
    let limits = HttpLimits { connections_max: 2, ..limits() };
    let fixture = start_server(hello(), limits).await;
    let (_first, _second) = (fixture.connect().await, fixture.connect().await);
    let mut third = fixture.connect().await;
    third.write_all(HELLO).await.unwrap();
    let mut byte = [0; 1];
    let early = timeout(Duration::from_millis(50), third.peek(&mut byte)).await;
    assert!(early.is_err(), "two are served at a time");
    assert!(read_response(&mut third).await.starts_with("HTTP/1.1 200"));
}

/// Returns a router whose handler signals when it starts and returns when notified.
fn blocking_router() -> (Router, Arc<Notify>, Arc<Notify>) {
    let (entered, release) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (handler_entered, handler_release) = (entered.clone(), release.clone());
    let handler = get(async move || {
        handler_entered.notify_one();
        handler_release.notified().await;
        "hello"
    });
    (Router::new().route("/hello", handler), entered, release)
}

#[tokio::test]
async fn a_graceful_stop_lets_requests_in_flight_end() {
    let (app, entered, release) = blocking_router();
    let mut fixture = start_server(app, limits()).await;
    let mut idle = fixture.connect().await;
    let mut busy = fixture.connect().await;
    busy.write_all(HELLO).await.unwrap();
    entered.notified().await;
    let (aborted, (response, _), ()) = tokio::join!(
        fixture.server.drain(&mut fixture.accept_loops),
        read_to_end(&mut busy),
        async {
            assert_eq!(read_to_end(&mut idle).await.0, "", "an idle connection is closed at once");
            release.notify_one();
        },
    );
    assert_eq!(aborted, 0);
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("hello"), "{response}");
    assert!(fixture.readiness.is_draining());
    assert_eq!(fixture.open_connections(), "0");
}

#[tokio::test]
async fn requests_that_outlast_the_grace_period_are_cut_off() {
    let (app, entered, _release) = blocking_router();
    let mut fixture = start_server(app, limits()).await;
    let mut stream = fixture.connect().await;
    stream.write_all(HELLO).await.unwrap();
    entered.notified().await;
    let started_at = Instant::now();
    assert_eq!(fixture.server.drain(&mut fixture.accept_loops).await, 1);
    assert!(started_at.elapsed() >= limits().shutdown_grace);
    assert_eq!(read_to_end(&mut stream).await.0, "");
    assert_eq!(fixture.open_connections(), "0");
}

#[tokio::test]
async fn backlogged_connections_are_served_by_the_next_accept_loop() {
    let mut fixture = start_server(hello(), limits()).await;
    fixture.server.drain(&mut fixture.accept_loops).await;
    let mut stream = fixture.connect().await;
    stream.write_all(HELLO).await.unwrap();
    fixture.accept_loops = fixture.server.spawn_accept_loops();
    assert!(!fixture.readiness.is_draining());
    assert!(read_response(&mut stream).await.starts_with("HTTP/1.1 200"));
}

#[tokio::test]
async fn shutdown_serves_earlier_connections_and_refuses_later_ones() {
    let (app, entered, release) = blocking_router();
    let TcpServerFixture { server, accept_loops, address, .. } =
        start_server(app.route("/now", get(async || "now")), limits()).await;
    let mut busy = TcpStream::connect(address).await.unwrap();
    busy.write_all(HELLO).await.unwrap();
    entered.notified().await;
    // These wait in the listen backlog.
    drop(accept_loops);
    let mut waiting = Vec::new();
    for _ in 0..20 {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"GET /now HTTP/1.1\r\nHost: localhost\r\n\r\n").await.unwrap();
        waiting.push(stream);
    }
    let mut new_loops = server.spawn_accept_loops();
    let shutdown_task = tokio::spawn(async move { server.shutdown(&mut new_loops).await });
    for mut stream in waiting {
        assert!(read_response(&mut stream).await.starts_with("HTTP/1.1 200"));
    }
    let result = TcpStream::connect(address).await.map(drop).map_err(|error| error.kind());
    assert_eq!(result, Err(std::io::ErrorKind::ConnectionRefused));
    release.notify_one();
    assert!(read_response(&mut busy).await.starts_with("HTTP/1.1 200"));
    assert_eq!(shutdown_task.await.unwrap(), 0);
}

#[tokio::test]
async fn connections_outlive_their_accept_loop() {
    let (app, entered, release) = blocking_router();
    let TcpServerFixture { server, accept_loops, address, .. } = start_server(app, limits()).await;
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(HELLO).await.unwrap();
    entered.notified().await;
    drop(accept_loops);
    release.notify_one();
    assert!(read_response(&mut stream).await.starts_with("HTTP/1.1 200"));

    let mut new_loops = server.spawn_accept_loops();
    assert!(!new_loops.has_exited());
    assert_eq!(server.drain(&mut new_loops).await, 0, "the next incarnation drains them too");
    assert_eq!(read_to_end(&mut stream).await.0, "");
}

#[tokio::test]
async fn a_handler_is_cancelled_when_the_client_disconnects() {
    struct Dropped(Arc<Notify>);
    impl Drop for Dropped {
        fn drop(&mut self) {
            self.0.notify_one();
        }
    }
    let (entered, dropped) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (handler_entered, guard) = (entered.clone(), dropped.clone());
    let handler = get(async move || {
        let _guard = Dropped(guard.clone());
        handler_entered.notify_one();
        std::future::pending::<()>().await;
    });
    let fixture = start_server(Router::new().route("/hello", handler), limits()).await;
    let mut stream = fixture.connect().await;
    stream.write_all(HELLO).await.unwrap();
    entered.notified().await;
    drop(stream);
    timeout(Duration::from_secs(1), dropped.notified()).await.expect("the work stops");
}

#[tokio::test]
async fn a_stream_is_dropped_when_the_client_disconnects() {
    struct Dropped(Arc<Notify>);
    impl Drop for Dropped {
        fn drop(&mut self) {
            self.0.notify_one();
        }
    }
    let dropped = Arc::new(Notify::new());
    let guard = dropped.clone();
    let handler = get(async move || {
        let guard = Dropped(guard.clone());
        let chunks = futures_util::stream::unfold(guard, async |guard| {
            sleep(Duration::from_millis(5)).await;
            Some((Ok::<_, std::io::Error>("hello"), guard))
        });
        Body::from_stream(chunks)
    });
    let fixture = start_server(Router::new().route("/hello", handler), limits()).await;
    let mut stream = fixture.connect().await;
    stream.write_all(HELLO).await.unwrap();
    stream.read_exact(&mut [0; 256]).await.unwrap();
    drop(stream);
    timeout(Duration::from_secs(1), dropped.notified()).await.expect("the stream stops");
}

#[tokio::test]
async fn the_next_client_is_served_after_any_input() {
    let fixture = start_server(hello(), limits()).await;
    let long_line = format!("GET /{} HTTP/1.1\r\n\r\n", "a".repeat(100_000));
    let long_field = format!("GET / HTTP/1.1\r\nHost: a\r\nx: {}\r\n\r\n", "a".repeat(100_000));
    let many_fields = format!("GET / HTTP/1.1\r\nHost: a\r\n{}\r\n", "x: y\r\n".repeat(1_000));
    let garbage: Vec<u8> = (0..=255).cycle().take(70_000).collect();
    for bytes in [
        &b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"[..],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        b"GET / HTTP/9.9\r\n\r\n",
        b"\r\n\r\n\r\n",
        b"GET  HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
        b"POST / HTTP/1.1\r\nContent-Length: 5\r\nContent-Length: 6\r\n\r\nhello",
        b"POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffff1\r\n",
        "GET /\u{6f22} HTTP/1.1\r\n\r\n".as_bytes(),
        long_line.as_bytes(),
        long_field.as_bytes(),
        many_fields.as_bytes(),
        &garbage,
    ] {
        let mut stream = fixture.connect().await;
        let _ = stream.write_all(bytes).await;
        let (response, _) = read_to_end(&mut stream).await;
        let is_refused = response.is_empty() || response.starts_with("HTTP/1.1 4");
        assert!(is_refused, "{}: {response}", bytes[..bytes.len().min(40)].escape_ascii());
    }
    let mut stream = fixture.connect().await;
    stream.write_all(HELLO).await.unwrap();
    assert!(read_response(&mut stream).await.starts_with("HTTP/1.1 200"));
}

/// Fills every connection slot with a request whose body never ends. Asserts that another client is still served, and
/// that each stalled request gets 408.
async fn assert_served_despite_stalled_bodies(limits: HttpLimits, pause: Duration) {
    let app = test_app_with(AuthMode::Local, limits.clone());
    let fixture = start_server(app.router.clone(), limits.clone()).await;
    let mut stalled_clients = tokio::task::JoinSet::new();
    for _ in 0..limits.connections_max {
        let (mut reader, mut writer) = fixture.connect().await.into_split();
        stalled_clients.spawn(async move {
            let head = b"POST /api/v1/inference/generate HTTP/1.1\r\nHost: localhost\r\n\
                content-type: application/json\r\ncontent-length: 1000\r\n\r\n";
            writer.write_all(head).await.unwrap();
            let trickle = async {
                while writer.write_all(b" ").await.is_ok() {
                    sleep(pause).await;
                }
                std::future::pending::<()>().await;
            };
            let mut response = Vec::new();
            tokio::select! {
                () = trickle => {}
                _ = timeout(TIMEOUT, reader.read_to_end(&mut response)) => {}
            }
            String::from_utf8(response).unwrap()
        });
    }
    let mut stream = fixture.connect().await;
    stream
        .write_all(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let (response, elapsed) = read_to_end(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
    assert!(elapsed < limits.act_timeout / 2, "{elapsed:?}");
    for response in stalled_clients.join_all().await {
        assert!(response.starts_with("HTTP/1.1 408"), "{response}");
        assert!(
            response.contains("connection: close") && response.contains("REQUEST_TIMEOUT"),
            "{response}"
        );
    }
    fixture.until_all_are_closed().await;
}

#[tokio::test]
async fn stalled_bodies_do_not_starve_other_clients() {
    let limits = HttpLimits { connections_max: 8, ..limits() };
    assert_served_despite_stalled_bodies(limits, TIMEOUT).await;
}

#[tokio::test]
async fn slow_bodies_do_not_starve_other_clients() {
    let request_timeout = Duration::from_millis(300);
    let header_timeout = Duration::from_secs(5);
    let limits = HttpLimits { connections_max: 8, request_timeout, header_timeout, ..limits() };
    assert_served_despite_stalled_bodies(limits, Duration::from_millis(20)).await;
}
