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

use crate::http::fixture::{TestApp, test_app_with};

const TIMEOUT: Duration = Duration::from_secs(20);

struct EarlyErrorFixture {
    address: SocketAddr,
    _app: TestApp,
    _accept_loops: AcceptLoops,
    _server: HttpServer,
}

async fn start_server() -> EarlyErrorFixture {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let app = test_app_with(AuthMode::Local, HttpLimits::default());
    let (router, metrics) = (app.router.clone(), app.metrics.clone());
    let server = HttpServer::new(
        vec![listener],
        router,
        HttpLimits::default(),
        metrics,
        ServerShutdownState::default(),
    );
    EarlyErrorFixture {
        address,
        _app: app,
        _accept_loops: server.spawn_accept_loops(),
        _server: server,
    }
}

/// Sends raw bytes and returns the response, which must have a content length and close the connection.
async fn send_raw(address: SocketAddr, bytes: &[u8]) -> (u16, String, Value) {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(bytes).await.unwrap();
    let mut response = Vec::new();
    timeout(TIMEOUT, stream.read_to_end(&mut response)).await.unwrap().unwrap();
    let response = String::from_utf8(response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{response:?}"));
    let status = head.split(' ').nth(1).unwrap().parse().unwrap();
    (status, head.to_owned(), serde_json::from_str(body).unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_writes_before_reading_still_gets_the_size_error() {
    let fixture = start_server().await;
    for has_content_length in [true, false] {
        let size = 3_000_000;
        let framing = match has_content_length {
            true => format!("content-length: {size}"),
            false => "transfer-encoding: chunked".to_owned(),
        };
        let mut request = format!(
            "POST /api/v1/pci/gates/check HTTP/1.1\r\nHost: localhost\r\n\
             content-type: application/json\r\n{framing}\r\n\r\n"
        )
        .into_bytes();
        if !has_content_length {
            request.extend_from_slice(format!("{size:x}\r\n").as_bytes());
        }
        request.resize(request.len() + size, b' ');
        let (status, head, json) = send_raw(fixture.address, &request).await;
        assert_eq!((status, json["code"].as_str()), (413, Some("BODY_TOO_LARGE")), "{json}");
        assert!(head.contains("connection: close"), "{head}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_never_stops_writing_is_disconnected() {
    let fixture = start_server().await;
    let stream = TcpStream::connect(fixture.address).await.unwrap();
    let (mut reader, mut writer) = stream.into_split();
    writer
        .write_all(
            b"POST /api/v1/pci/gates/check HTTP/1.1\r\nHost: localhost\r\n\
              content-type: application/json\r\ncontent-length: 99999999999\r\n\r\n",
        )
        .await
        .unwrap();
    let write_forever = async {
        let chunk = vec![b' '; 65536];
        while writer.write_all(&chunk).await.is_ok() {}
    };
    let mut response = Vec::new();
    let read = async {
        let _ = reader.read_to_end(&mut response).await;
        // The response has arrived; the writer continues until the node closes.
        std::future::pending::<()>().await;
    };
    timeout(TIMEOUT, async {
        tokio::select! { () = write_forever => {} () = read => {} }
    })
    .await
    .expect("the node should close the connection");
}
