//! Tests of TLS on the listener, over real sockets.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bizra_config::AuthMode;
use bizra_omega::http::limits::HttpLimits;
use bizra_omega::http::server::{AcceptLoops, HttpServer, ServerShutdownState};
use bizra_omega::http::tls::{ReloadableTlsConfig, TlsError};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, ProtocolVersion, RootCertStore, version};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use crate::http::fixture::{TestApp, test_app_with};

const TIMEOUT: Duration = Duration::from_secs(20);
const CA_CERT: &str = include_str!("tls/ca.pem");
const NODE_PEMS: [&str; 2] = [include_str!("tls/node.pem"), include_str!("tls/node.key")];
const OTHER_PEMS: [&str; 2] = [include_str!("tls/other.pem"), include_str!("tls/other.key")];

fn write_pems(dir: &Path, [certificate, key]: [&str; 2]) {
    std::fs::write(dir.join("cert.pem"), certificate).unwrap();
    std::fs::write(dir.join("key.pem"), key).unwrap();
    chmod(dir, 0o600);
}

fn chmod(dir: &Path, mode: u32) {
    let permissions = std::fs::Permissions::from_mode(mode);
    std::fs::set_permissions(dir.join("key.pem"), permissions).unwrap();
}

fn load(dir: &Path) -> Result<ReloadableTlsConfig, TlsError> {
    ReloadableTlsConfig::load(&dir.join("cert.pem"), &dir.join("key.pem"))
}

struct TlsListenerFixture {
    address: SocketAddr,
    tls: ReloadableTlsConfig,
    dir: tempfile::TempDir,
    server: HttpServer,
    accept_loops: AcceptLoops,
    app: TestApp,
}

async fn start_server() -> TlsListenerFixture {
    let dir = tempfile::tempdir().unwrap();
    write_pems(dir.path(), NODE_PEMS);
    let tls = load(dir.path()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let limits = HttpLimits { header_timeout: Duration::from_millis(300), ..HttpLimits::default() };
    let app = test_app_with(AuthMode::Local, limits.clone());
    let (router, metrics) = (app.router.clone(), app.metrics.clone());
    let server =
        HttpServer::new(vec![listener], router, limits, metrics, ServerShutdownState::default());
    server.use_tls(tls.clone(), bizra_omega::http::server::PlainHttpPolicy::Close);
    let accept_loops = server.spawn_accept_loops();
    TlsListenerFixture { address, tls, dir, server, accept_loops, app }
}

async fn connect(
    address: SocketAddr,
    versions: &[&'static rustls::SupportedProtocolVersion],
) -> std::io::Result<TlsStream<TcpStream>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_slice(CA_CERT.as_bytes()).unwrap()).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(versions)
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let stream = TcpStream::connect(address).await?;
    let name = ServerName::try_from("localhost").unwrap();
    TlsConnector::from(Arc::new(config)).connect(name, stream).await
}

async fn send_raw(stream: &mut TlsStream<TcpStream>, request: &[u8]) -> String {
    stream.write_all(request).await.unwrap();
    let mut response = String::new();
    let _ = timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap();
    response
}

const LIVEZ_REQUEST: &[u8] = b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

#[tokio::test]
async fn both_tls_versions_are_served_with_http_1_only() {
    let fixture = start_server().await;
    for (offered, negotiated) in
        [(&version::TLS13, ProtocolVersion::TLSv1_3), (&version::TLS12, ProtocolVersion::TLSv1_2)]
    {
        let mut stream = connect(fixture.address, &[offered]).await.unwrap();
        assert_eq!(stream.get_ref().1.protocol_version(), Some(negotiated));
        assert_eq!(stream.get_ref().1.alpn_protocol(), Some(&b"http/1.1"[..]));
        let response = send_raw(&mut stream, LIVEZ_REQUEST).await;
        assert!(response.starts_with("HTTP/1.1 200") && response.ends_with('}'), "{response}");
        let mut stream = connect(fixture.address, &[offered]).await.unwrap();
        let response = send_raw(&mut stream, b"nonsense\r\n\r\n").await;
        assert!(response.starts_with("HTTP/1.1 400"), "{response}");
    }
    let mut large = b"POST /api/v1/pci/gates/check HTTP/1.1\r\nHost: localhost\r\n\
        content-type: application/json\r\ncontent-length: 3000000\r\n\r\n"
        .to_vec();
    large.resize(large.len() + 3_000_000, b' ');
    let mut stream = connect(fixture.address, &[&version::TLS13]).await.unwrap();
    let response = send_raw(&mut stream, &large).await;
    assert!(
        response.starts_with("HTTP/1.1 413") && response.contains("BODY_TOO_LARGE"),
        "{response}"
    );
}

#[tokio::test]
async fn a_non_tls_client_is_disconnected() {
    let mut fixture = start_server().await;
    for bytes in [&b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n"[..], b"\x16\x03\x01", b""] {
        let mut stream = TcpStream::connect(fixture.address).await.unwrap();
        stream.write_all(bytes).await.unwrap();
        let mut response = Vec::new();
        // Rejected with a TLS alert, or closed by the timeout.
        let _ = timeout(TIMEOUT, stream.read_to_end(&mut response))
            .await
            .expect("the connection should be closed");
        assert!(!response.starts_with(b"HTTP"), "{}", response.escape_ascii());
    }
    let mut stream = connect(fixture.address, &[&version::TLS13]).await.unwrap();
    assert!(send_raw(&mut stream, LIVEZ_REQUEST).await.starts_with("HTTP/1.1 200"));
    // A client in the middle of its handshake does not delay shutdown.
    let _idle_connection = TcpStream::connect(fixture.address).await.unwrap();
    assert_eq!(fixture.server.drain(&mut fixture.accept_loops).await, 0);
    let text = fixture.app.metrics.encode().unwrap();
    assert!(text.contains("bizra_http_connections 0"), "{text}");
}

#[tokio::test]
async fn a_new_certificate_is_loaded_and_a_broken_one_is_not() {
    let fixture = start_server().await;
    let certificate = async || {
        let stream = connect(fixture.address, &[&version::TLS13]).await.unwrap();
        stream.get_ref().1.peer_certificates().unwrap()[0].clone()
    };
    let first = certificate().await;
    std::fs::write(fixture.dir.path().join("cert.pem"), "nothing").unwrap();
    assert!(fixture.tls.reload().is_err());
    assert_eq!(certificate().await, first);
    write_pems(fixture.dir.path(), OTHER_PEMS);
    fixture.tls.reload().unwrap();
    assert_ne!(certificate().await, first);
}

#[test]
fn unusable_tls_files_give_actionable_errors() {
    let dir = tempfile::tempdir().unwrap();
    let assert_load_fails = |fragment: &str, is_key_error: bool| {
        let error = load(dir.path()).unwrap_err();
        assert!(error.to_string().contains(fragment), "{fragment}: {error}");
        assert_eq!(error.is_key_error(), is_key_error, "{error}");
    };
    assert_load_fails("cert.pem: No such file", false);
    write_pems(dir.path(), NODE_PEMS);
    for mode in [0o644, 0o604, 0o602] {
        chmod(dir.path(), mode);
        assert_load_fails("run: chmod 600 /", true);
    }
    chmod(dir.path(), 0o640);
    assert!(load(dir.path()).is_ok());
    write_pems(dir.path(), [NODE_PEMS[0], OTHER_PEMS[1]]);
    assert_load_fails("cannot be used", false);
    write_pems(dir.path(), [NODE_PEMS[1], NODE_PEMS[1]]);
    assert_load_fails("contains no certificate", false);
    write_pems(dir.path(), [NODE_PEMS[0], NODE_PEMS[0]]);
    assert_load_fails("contains no private key", true);
    write_pems(dir.path(), [NODE_PEMS[0], "-----BEGIN PRIVATE KEY-----\nAAAA\n"]);
    assert_load_fails("contains no private key", true);
    std::fs::remove_file(dir.path().join("key.pem")).unwrap();
    assert_load_fails("key.pem: No such file", true);
    std::fs::create_dir(dir.path().join("key.pem")).unwrap();
    assert_load_fails("not a regular file", true);
}
