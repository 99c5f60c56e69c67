//! Tests of the web UI's management views, in a locally installed browser: see `python/page_management.py`.

use std::fs;
use std::path::Path;

use bizra_config::{CliConfigOverrides, Config};
use bizra_omega::node::{self, Node};

use crate::live::{self, Client, SECOND};
use crate::models::hub::{HubReply, MODEL, MockHub, catalogue_toml};
use crate::sharing::Upstream;
use crate::{python, tools};

/// Starts a node that pulls from `hub` and whose peer-to-peer port is on loopback.
async fn start(dir: &Path, hub: &MockHub, upstream: Option<&Upstream>) -> Node {
    let file = dir.join("catalogue.toml");
    fs::write(&file, catalogue_toml(MODEL)).unwrap();
    let env = [
        ("HOME", dir.display().to_string()),
        ("HF_ENDPOINT", hub.url()),
        ("BIZRA_INFERENCE__MODELS__CATALOGUE", file.display().to_string()),
    ];
    let env = env.into_iter().map(|(name, value)| (name.to_owned(), value));
    let mut config = live::config(dir);
    config.inference.models =
        Config::load(None, env, &CliConfigOverrides::default()).unwrap().inference.models;
    config.inference.openai = upstream.iter().map(|it| it.config()).collect();
    (config.gossip.host, config.gossip.port) = ([127, 0, 0, 1].into(), 0);
    node::start(config).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_manages_the_node_and_a_key_sees_only_its_own_data() {
    let python = python::interpreter();
    let browser = tools::browser();
    // The first pull fails, the second stalls until it is cancelled, and the third resumes it.
    let hub = MockHub::serve(MODEL, [HubReply::Status(404, Vec::new()), HubReply::Hang(2_000_000)]);
    let upstream = Upstream::start("echo").await;
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let nodes = [
        start(dirs[0].path(), &hub, Some(&upstream)).await,
        start(dirs[1].path(), &hub, None).await,
    ];
    let mut script = tokio::process::Command::new(python);
    script.arg("-B").arg(python::script("page_management.py")).arg(browser);
    for (node, dir) in nodes.iter().zip(&dirs) {
        let owner = Client::new(node.address(), dir.path());
        script.arg(format!("http://{}", node.address())).arg(owner.token());
    }
    let output = script.kill_on_drop(true).output();
    let output = tokio::time::timeout(600 * SECOND, output).await.expect("the script ends");
    let (code, stdout, stderr) = live::exit_and_output(output.unwrap());
    assert_eq!(code, 0, "{stdout}{stderr}");
    for node in nodes {
        node.shutdown().await;
    }
}
