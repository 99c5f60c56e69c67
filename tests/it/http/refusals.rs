//! Tests of error responses to clients that write their whole request before reading.

use std::net::SocketAddr;
use std::time::Duration;

use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::server::{AcceptLoops, HttpServer, ServerShutdownState};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::http::door::{TestApp, test_app_with};

const PATIENCE: Duration = Duration::from_secs(20);

struct Running {
    address: SocketAddr,
    _door: TestApp,
    _accepting: AcceptLoops,
    _server: HttpServer,
}

async fn run() -> Running {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let door = test_app_with(AuthMode::Local, HttpLimits::default());
    let (router, metrics) = (door.router.clone(), door.metrics.clone());
    let server = HttpServer::new(
        vec![listener],
        router,
        HttpLimits::default(),
        metrics,
        ServerShutdownState::default(),
    );
    Running { address, _door: door, _accepting: server.spawn_accept_loops(), _server: server }
}

/// Sends raw bytes and returns the response, which must have a content length and close the connection.
async fn told(address: SocketAddr, bytes: &[u8]) -> (u16, String, Value) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut said = Vec::new();
    timeout(PATIENCE, stream.read_to_end(&mut said)).await.unwrap().unwrap();
    let said = String::from_utf8(said).unwrap();
    let (head, body) = said.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{said:?}"));
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_owned(), serde_json::from_str(body).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_writes_before_reading_still_gets_the_size_error() {
    let running = run().await;
    for declared in [true, false] {
        let size = 3_000_000;
        let framing = match declared {
            true => format!("content-length: {size}"),
            false => "transfer-encoding: chunked".to_owned(),
        };
        let mut request = format!(
            "POST /api/v1/pci/gates/check HTTP/1.1\r\nHost: localhost\r\n\
             content-type: application/json\r\n{framing}\r\n\r\n"
        )
        .into_bytes();
        if !declared {
            request.extend_from_slice(format!("{size:x}\r\n").as_bytes());
        }
        request.resize(request.len() + size, b' ');
        let (status, head, json) = told(running.address, &request).await;
        assert_eq!((status, json["code"].as_str()), (413, Some("BODY_TOO_LARGE")), "{json}");
        assert!(head.contains("connection: close"), "{head}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_never_stops_writing_is_disconnected() {
    let running = run().await;
    let stream = TcpStream::connect(running.address).await.unwrap();
    let (mut reader, mut writer) = stream.into_split();
    writer
        .write_all(
            b"POST /api/v1/pci/gates/check HTTP/1.1\r\nHost: localhost\r\n\
              content-type: application/json\r\ncontent-length: 99999999999\r\n\r\n",
        )
        .await
        .unwrap();
    let endless = async {
        let piece = vec![b' '; 65536];
        while writer.write_all(&piece).await.is_ok() {}
    };
    let mut said = Vec::new();
    let read = async {
        let _ = reader.read_to_end(&mut said).await;
        // The response has arrived; the writer continues until the node closes.
        std::future::pending::<()>().await;
    };
    timeout(PATIENCE, async {
        tokio::select! { () = endless => {} () = read => {} }
    })
    .await
    .expect("the node closes");
}
