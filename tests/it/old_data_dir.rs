//! Tests that a data directory written by commit 3f3f64db opens with all its data.
//!
//! The archive has the directory of a node that was killed with `SIGKILL`, and `expected.json`, with parts of that
//! node's responses. Its keys were generated for this test. Never regenerate it with a later build.

use std::path::Path;

use bizra_omega::node;
use bizra_proof::envelope::{VerifyOptions, verify};
use bizra_store::Store;
use flate2::read::GzDecoder;
use serde_json::{Value, json};

use crate::live::{self, Client};

const ARCHIVE: &[u8] = include_bytes!("../fixtures/data-dir-3f3f64db.tar.gz");

/// Unpacks the data directory into `dir`, and returns `expected.json`.
fn unpack(dir: &Path) -> Value {
    tar::Archive::new(GzDecoder::new(ARCHIVE)).unpack(dir).unwrap();
    // Without its recorded inode, the store opens as the original and not as a copy.
    let db = redb::Database::open(dir.join("node.redb")).unwrap();
    let txn = db.begin_write().unwrap();
    let metadata = redb::TableDefinition::<&str, &str>::new("about");
    txn.open_table(metadata).unwrap().remove("place").unwrap().unwrap();
    txn.commit().unwrap();
    serde_json::from_slice(&std::fs::read(dir.join("expected.json")).unwrap()).unwrap()
}

async fn start(dir: &Path) -> (node::Node, Client) {
    let mut config = live::config(dir);
    config.gossip.host = [127, 0, 0, 1].into();
    config.gossip.port = 0;
    let node = node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir);
    (node, client)
}

#[tokio::test(flavor = "multi_thread")]
async fn all_data_is_read_and_its_proofs_verify() {
    let dir = tempfile::tempdir().unwrap();
    let expected = unpack(dir.path());
    let (node, owner) = start(dir.path()).await;
    assert_eq!(node.store().data_loss_message(), None);
    let old_key = Client::with_token(node.address(), expected["api_key"].as_str().unwrap());
    let check_responses = async |alice: &Client| {
        for response in expected["responses"].as_array().unwrap() {
            let text = |name: &str| response[name].as_str().unwrap();
            let client = if text("client") == "alice" { alice } else { &owner };
            let (_, body) = client.get(text("path")).await;
            let value = body.pointer(text("pointer"));
            assert_eq!(value, Some(&response["value"]), "{response}: {body}");
        }
    };
    check_responses(&old_key).await;
    let (_, rotated) = owner.post("/keys/alice/rotate", &json!({})).await;
    let alice = Client::with_token(node.address(), rotated["secret"].as_str().unwrap());
    check_responses(&alice).await;
    assert_eq!(owner.get("/keys").await.1["keys"][0]["limits"]["tokens_per_day"], 100_000);
    let (_, found) = alice.post("/memory/search", &json!({ "query": "boiler" })).await;
    assert_eq!(found["sources"][0]["text"], "The boiler is serviced in May.", "{found}");

    let bundle = &expected["bundle"];
    let path = format!("/pci/envelope/{}/bundle", bundle["envelope"]["id"].as_str().unwrap());
    let (_, exported) = owner.post(&path, &json!({})).await;
    assert!(exported["log_proof"].is_string(), "{exported}");
    assert_eq!(exported["key_rotations"], bundle["key_rotations"]);
    let now_ms = expected["at_ms"].as_i64().unwrap();
    for bundle in [bundle, &exported] {
        assert!(
            verify(bundle.to_string().as_bytes(), now_ms, &VerifyOptions::default()).is_valid()
        );
    }
    assert_eq!(owner.create_envelope(json!("new")).await.0, 200);
    node.shutdown().await;
}

/// Commit 3f3f64db kept the roster entries of earlier builds as they were.
#[tokio::test(flavor = "multi_thread")]
async fn a_stored_member_without_a_role_stays_an_admin() {
    let dir = tempfile::tempdir().unwrap();
    unpack(dir.path());
    let store = Store::open(dir.path(), 0).unwrap();
    let mut state: Value =
        serde_json::from_slice(&store.federation_state().unwrap().unwrap()).unwrap();
    for entry in state["roster"].as_object_mut().unwrap().values_mut() {
        entry.as_object_mut().unwrap().retain(|key, _| key != "role" && key != "signature");
    }
    store.save_federation_state(state.to_string().into()).await.unwrap();
    drop(store);
    let (node, owner) = start(dir.path()).await;
    assert_eq!(owner.get("/federation/peers").await.1["peers"][0]["role"], "admin");
    assert_eq!(owner.post("/federation/invitations", &json!({})).await.0, 200);
    node.shutdown().await;
}
