//! Tests of a node embedded in another program and reached only through its actor addresses.

use bizra_omega::messages::addr::{CallError, Deadline};
use bizra_omega::messages::handles::ActorHandles;
use bizra_omega::node::{self, StartError};
use bizra_proof::identity::{SignaturePurpose, SignatureVerificationInput, SignatureWithSigner};
use bytes::Bytes;

use crate::live;

fn call_deadline() -> Deadline {
    Deadline::after(30 * live::SECOND)
}

async fn sign(
    handles: &ActorHandles,
    message: &'static [u8],
) -> Result<SignatureWithSigner, CallError> {
    let signed = handles
        .identity
        .sign(call_deadline(), SignaturePurpose::Message, vec![Bytes::from_static(message)])
        .await?;
    Ok(signed.unwrap().pop().unwrap())
}

async fn actors(handles: &ActorHandles) -> Vec<String> {
    let tree = handles.supervisor.tree(call_deadline()).await.unwrap();
    tree.iter().map(|info| info.name.to_string()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_embedded_node_is_unreachable_from_outside() {
    let dir = tempfile::tempdir().unwrap();
    // Neither a port in use nor an address file left by a killed node prevents the start.
    let occupied_port = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    std::fs::write(dir.path().join("address"), "{}").unwrap();
    let mut config = live::config(dir.path());
    config.http.port = occupied_port.local_addr().unwrap().port();
    config.http.host = "0.0.0.0".parse().unwrap();
    let embedded = node::start_in_process(config).await.unwrap();
    for file in ["address", "api-token"] {
        assert!(!dir.path().join(file).exists(), "{file}");
    }
    let names = actors(embedded.handles()).await;
    assert!(names.contains(&"identity".to_owned()) && !names.contains(&"http".to_owned()));
    let signed = sign(embedded.handles(), b"hello").await.unwrap();
    let unverified = SignatureVerificationInput {
        message: Bytes::from_static(b"hello"),
        signature: signed.signature.to_hex(),
        public_key: signed.public_key.to_hex(),
    };
    assert_eq!(
        embedded.handles().identity.verify(call_deadline(), vec![unverified]).await.unwrap(),
        [Ok(())]
    );
    // Privileged endpoints need no token, and errors arrive as values.
    let client = embedded.client();
    let call =
        |path| client.call("POST", path, r#"{"label":"second"}"#.to_owned(), call_deadline());
    assert_eq!(call("/api/v1/identity/generate").await.unwrap()["label"], "second");
    assert_eq!(call("/api/v1/actors/nobody/stop").await.unwrap_err().code(), "ACTOR_UNKNOWN");
    assert_eq!(call("/nowhere").await.unwrap_err().code(), "NOT_FOUND");
    embedded.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_directory_has_one_node_and_keeps_its_keys() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let first = node::start_in_process(live::config(dirs[0].path())).await.unwrap();
    let other = node::start_in_process(live::config(dirs[1].path())).await.unwrap();
    let key = sign(first.handles(), b"a").await.unwrap().public_key;
    assert_ne!(sign(other.handles(), b"a").await.unwrap().public_key, key);
    let second = node::start_in_process(live::config(dirs[0].path())).await;
    assert!(matches!(second, Err(StartError::Lock(_))), "{second:?}");

    // Calls to a stopped node's addresses fail immediately.
    let handles = first.handles().clone();
    first.shutdown().await;
    drop(first);
    let error = sign(&handles, b"a").await.unwrap_err();
    assert!(matches!(error, CallError::Down { .. }), "{error}");
    assert!(sign(other.handles(), b"a").await.is_ok());

    let restarted = node::start_in_process(live::config(dirs[0].path())).await.unwrap();
    assert_eq!(sign(restarted.handles(), b"a").await.unwrap().public_key, key);
    restarted.shutdown().await;
    other.shutdown().await;
}
