//! Tests of members that run tasks for each other, and copy models if the owner allows it.

use std::net::IpAddr;

use bizra_models::ModelStore;
use bizra_omega::node;
use serde_json::json;

use super::{Machine, config};
use crate::live::{self, Client};
use crate::models::repository::MockRepository;
use crate::models::serving::{fim_model, post_ok, write_model};
use crate::support::tiny_bert;

/// Starts a desktop with two encoders and a code model, and a laptop without models whose hub also has that code model.
async fn start_desktop_and_laptop(
    last_octet: u8,
    share_model_files: bool,
) -> (Machine, Machine, MockRepository) {
    let hub = MockRepository::serve([("coder-F32.gguf", fim_model())]).await;
    let mut machines = Vec::new();
    for host in [last_octet, last_octet + 1].map(|last_octet| IpAddr::from([127, 0, 0, last_octet]))
    {
        let dir = tempfile::tempdir().unwrap();
        if machines.is_empty() {
            tiny_bert::install(dir.path(), "encoder");
            tiny_bert::install(dir.path(), "reranker");
            write_model(dir.path(), "coder.gguf", &fim_model());
            let file = dir.path().join("models/coder.gguf");
            ModelStore::new(dir.path(), 0)
                .import(&file, None, &Default::default(), true, 1, &|_| {})
                .unwrap();
        }
        let mut config = config(dir.path(), host);
        (config.gossip.share_model_files, config.inference.models.endpoint) =
            (share_model_files, hub.url.clone());
        let node = node::start(config).await.unwrap();
        machines.push(Machine { client: Client::new(node.address(), dir.path()), node, dir, host });
    }
    let (laptop, desktop) = (machines.pop().unwrap(), machines.pop().unwrap());
    assert_eq!(laptop.join(&desktop.invite(1).await).await.0, 200);
    laptop
        .wait_for_peers("its models", |peers| {
            peers.iter().any(|it| it["models"].as_array().unwrap().len() == 3)
        })
        .await;
    (desktop, laptop, hub)
}

#[tokio::test(flavor = "multi_thread")]
async fn tasks_go_to_the_member_that_has_the_model_and_its_files_stay_there() {
    let (desktop, laptop, hub) = start_desktop_and_laptop(201, false).await;
    let inputs: Vec<String> = (1..=40).map(|count| "a ".repeat(count)).collect();
    for (path, body, key) in [
        ("/api/embed", json!({ "input": inputs }), "embeddings"),
        ("/v1/rerank", json!({ "query": "a", "documents": ["b", "c"] }), "results"),
        (
            "/infill",
            json!({ "input_prefix": "a", "input_suffix": "b", "n_predict": 4, "temperature": 0 }),
            "content",
        ),
    ] {
        let expected = post_ok(&desktop.client.at_root(), path, body.clone()).await;
        assert_eq!(
            post_ok(&laptop.client.at_root(), path, body).await[key],
            expected[key],
            "{path}"
        );
    }
    let member = laptop.peers().await[0]["name"].as_str().unwrap().to_owned();
    let (code, _, stderr) =
        live::bizra(laptop.dir.path(), None, &["models", "pull", "encoder", "--from", &member])
            .await;
    assert!(code != 0 && stderr.contains("gossip.share_model_files"), "{stderr}");
    assert_eq!(
        live::bizra(laptop.dir.path(), None, &["models", "pull", "hf.co/Owner/Repo"]).await.0,
        0
    );
    assert_eq!(hub.take_downloads(), ["coder-F32.gguf"]);

    // With a model of its own, the laptop sends texts to a peer only if the request asks for it.
    let (status, error) =
        laptop.client.at_root().post("/v1/embeddings", &json!({ "input": "a" })).await;
    assert!(status == 400 && error.to_string().contains("request the model encoder"), "{error}");
    post_ok(
        &laptop.client.at_root(),
        "/v1/embeddings",
        json!({ "model": "encoder", "input": "a" }),
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_model_is_copied_from_a_member_that_allows_it() {
    let (desktop, laptop, hub) = start_desktop_and_laptop(203, true).await;
    let (code, _, stderr) =
        live::bizra(laptop.dir.path(), None, &["models", "pull", "encoder"]).await;
    let member = laptop.peers().await[0]["name"].as_str().unwrap().to_owned();
    assert!(code != 0 && stderr.contains(&format!("pull encoder --from {member}")), "{stderr}");
    for args in [
        &["models", "pull", "encoder", "--from", &member][..],
        &["models", "pull", "hf.co/Owner/Repo"],
    ] {
        let (code, stdout, stderr) = live::bizra(laptop.dir.path(), None, args).await;
        assert_eq!(code, 0, "{stdout}{stderr}");
    }
    assert!(hub.take_downloads().is_empty(), "the hub only names the digest");
    let digests = |machine: &Machine| {
        ModelStore::new(machine.dir.path(), 0)
            .list_installed_models()
            .unwrap()
            .into_iter()
            .map(|it| it.sha256)
            .collect::<Vec<_>>()
    };
    assert!(
        digests(&laptop).len() == 2
            && digests(&laptop).iter().all(|it| digests(&desktop).contains(it))
    );
}
