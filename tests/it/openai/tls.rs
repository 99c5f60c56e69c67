//! Tests of the OpenAI backend over TLS, including certificate validation.

use std::path::Path;
use std::sync::Arc;

use bizra_backends::upstream::{ConnectOptions, ServerTimeouts};
use bizra_domain::inference::BackendError;
use hyper::server::conn::http1;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::openai::mock::{MockOpenAi, Script, backend, connect_options, done, finish, text_chunk};
use crate::support::remote::{call_generate, raw_request};

/// Serves the mock with a certificate for `localhost` and `127.0.0.1`; returns the port.
async fn serve(mock: &MockOpenAi, host: &str) -> u16 {
    let chain = CertificateDer::pem_slice_iter(include_bytes!("../http/tls/node.pem"));
    let chain = chain.collect::<Result<Vec<_>, _>>().unwrap();
    let key = PrivateKeyDer::from_pem_slice(include_bytes!("../http/tls/node.key")).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .unwrap();
    let acceptor = TlsAcceptor::from(Arc::new(config));
    let listener = TcpListener::bind((host, 0)).await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let app = mock.app();
    tokio::spawn(async move {
        loop {
            let (socket, _) = listener.accept().await.unwrap();
            let (acceptor, service) = (acceptor.clone(), TowerToHyperService::new(app.clone()));
            tokio::spawn(async move {
                let Ok(stream) = acceptor.accept(socket).await else { return };
                let _ = http1::Builder::new().serve_connection(TokioIo::new(stream), service).await;
            });
        }
    });
    port
}

fn options_with_ca(file: &str) -> ConnectOptions {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/it/http/tls").join(file);
    ConnectOptions { ca_file: Some(path), ..connect_options() }
}

#[tokio::test]
async fn a_certificate_from_the_configured_ca_is_trusted() {
    let mock = MockOpenAi::new(&["m"]);
    mock.script(Script::Stream(vec![text_chunk("over TLS"), finish("stop"), done()]));
    let url = format!("https://localhost:{}/v1", serve(&mock, "127.0.0.1").await);
    let (_root, addr) = backend(&url, ServerTimeouts::default(), &options_with_ca("ca.pem")).await;
    assert_eq!(call_generate(&addr, raw_request(), None).await.unwrap().text, "over TLS");
}

#[tokio::test]
async fn a_certificate_with_another_name_or_ca_is_rejected() {
    let mock = MockOpenAi::new(&["m"]);
    for (host, options) in
        [("127.0.0.2", options_with_ca("ca.pem")), ("127.0.0.1", connect_options())]
    {
        let port = serve(&mock, host).await;
        let url = format!("https://{host}:{port}");
        let (_root, addr) = backend(&url, ServerTimeouts::default(), &options).await;
        let Err(BackendError::Unavailable(reason)) =
            call_generate(&addr, raw_request(), None).await
        else {
            panic!("{host} should not be trusted")
        };
        assert!(reason.contains("certificate"), "{reason}");
    }
    assert!(mock.requests.lock().unwrap().is_empty());
}
