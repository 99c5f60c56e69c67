//! Tests that callers do not notice restarts of the supervised HTTP actor.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use bizra_domain::restart::GroupExitReason;
use bizra_omega::actors::http::{self, HttpActor};
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::server::{HttpServer, ServerShutdownState};
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::supervisor::{ActorState, InjectableFault};
use bizra_omega::supervisor::{ChildSpec, RootSupervisor};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;

use crate::support::{SECOND, permanent, root, settings};

/// Timeout that only a failure reaches, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(30);

async fn start_supervised(app: Router) -> (RootSupervisor, SocketAddr, HttpServer) {
    let settings = settings();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let limits = HttpLimits { shutdown_grace: SECOND, ..HttpLimits::default() };
    let metrics = settings.metrics.clone();
    let server =
        HttpServer::new(vec![listener], app, limits, metrics, ServerShutdownState::default());
    let actor_server = server.clone();
    let make_actor = move || HttpActor { server: actor_server.clone() };
    let (spec, _) = ChildSpec::for_actor(
        http::NAME,
        permanent(),
        5 * SECOND,
        64,
        &settings.metrics,
        make_actor,
    );
    (root(&settings, vec![spec]).await, address, server)
}

async fn inject_fault(root: &RootSupervisor, fault: InjectableFault) {
    root.addr()
        .inject_fault(Deadline::after(TIMEOUT), http::NAME.to_owned(), fault)
        .await
        .unwrap()
        .unwrap();
}

/// Returns the actor's state and incarnation.
async fn actor_state(root: &RootSupervisor) -> Option<(ActorState, u64)> {
    let tree = root.addr().tree(Deadline::after(TIMEOUT)).await.unwrap();
    tree.first().map(|actor| (actor.state, actor.incarnation))
}

/// Sends one request over a new connection.
async fn get_hello(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"GET /hello HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    Ok(response)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_connection_is_refused_during_any_injected_fault() {
    let app = Router::new().route("/hello", get(async || "hello"));
    let (root, address, _server) = start_supervised(app).await;
    let (stop, served) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicU64::new(0)));
    let (client_stop, count) = (stop.clone(), served.clone());
    let client = tokio::spawn(async move {
        while !client_stop.load(Ordering::Relaxed) {
            let response = tokio::time::timeout(TIMEOUT, get_hello(address))
                .await
                .expect("the request should not time out");
            let response = response.expect("every connection is served");
            assert!(
                response.starts_with("HTTP/1.1 200") && response.ends_with("hello"),
                "{response}"
            );
            count.fetch_add(1, Ordering::Relaxed);
        }
    });
    for (round, fault) in (1..).zip(InjectableFault::ALL) {
        inject_fault(&root, fault).await;
        crate::support::until(|| served.load(Ordering::Relaxed) > 5 * round).await;
        let restarted = async {
            while !actor_state(&root).await.is_some_and(|(state, incarnation)| {
                state == ActorState::Running && incarnation > round
            }) {
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, restarted).await.expect("the actor should restart");
    }
    stop.store(true, Ordering::Relaxed);
    client.await.unwrap();
    assert!(get_hello(address).await.unwrap().ends_with("hello"));
    assert_eq!(root.shutdown(10 * SECOND).await.outcome, GroupExitReason::Shutdown);
}

#[tokio::test]
async fn a_request_in_flight_is_answered_although_the_actor_is_killed() {
    let (started, release) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (handler_started, handler_release) = (started.clone(), release.clone());
    let handler = get(async move || {
        handler_started.notify_one();
        handler_release.notified().await;
        "hello"
    });
    let (root, address, _server) = start_supervised(Router::new().route("/hello", handler)).await;
    let request = tokio::spawn(get_hello(address));
    started.notified().await;
    inject_fault(&root, InjectableFault::Kill).await;
    release.notify_one();
    assert!(request.await.unwrap().unwrap().ends_with("hello"));
}

#[tokio::test]
async fn shutdown_completes_in_flight_requests() {
    let (started, release) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let (handler_started, handler_release) = (started.clone(), release.clone());
    let handler = get(async move || {
        handler_started.notify_one();
        handler_release.notified().await;
        "hello"
    });
    let (root, address, _server) = start_supervised(Router::new().route("/hello", handler)).await;
    let request = tokio::spawn(get_hello(address));
    started.notified().await;
    let (exit, ()) = tokio::join!(root.shutdown(10 * SECOND), async {
        tokio::task::yield_now().await;
        release.notify_one();
    });
    assert_eq!(exit.outcome, GroupExitReason::Shutdown);
    assert!(request.await.unwrap().unwrap().ends_with("hello"));
}
