//! Tests of the web UI at `/`, in a browser.

use std::path::Path;
use std::process::Stdio;

use bizra_config::{Config, HttpConfig, McpServerConfig, ModelServerConfig};
use bizra_omega::node;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Child;

use crate::live::{self, SECOND};
use crate::real_model::config_with_engine;
use crate::support::tiny_bert;
use crate::{python, tools};

/// Starts a Python server and waits for the URL that it prints. Dropping the child kills the server.
async fn serve(python: &Path, name: &str, args: &[&str]) -> (Child, String) {
    let mut server = tokio::process::Command::new(python);
    server.arg(python::script(name)).args(args).stdout(Stdio::piped()).kill_on_drop(true);
    let mut server = server.spawn().unwrap();
    let url = BufReader::new(server.stdout.take().unwrap()).lines().next_line().await.unwrap();
    (server, url.unwrap())
}

/// Runs a Python script against a node with this configuration.
async fn run(name: &str, config: Config, args: &[&str]) {
    let data_dir = config.node.data_dir.clone();
    let node = node::start(config).await.unwrap();
    run_script(name, &format!("http://{}", node.address()), &data_dir, args).await;
    node.shutdown().await;
}

/// Runs a Python script against a node for each of `configs`. Several are replicas, which get the requests in turn.
async fn run_on(name: &str, mut configs: Vec<Config>, args: &[&str]) {
    if configs.len() == 1 {
        return run(name, configs.remove(0), args).await;
    }
    let (postgres, nginx) =
        (tools::path("replicas/bin/postgres"), tools::path("replicas/bin/nginx"));
    let mut services = tokio::process::Command::new(python::interpreter());
    services
        .args(["-B", "tests/replicas/round_robin.py"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped());
    services.envs([
        ("BIZRA_TEST_POSTGRES", postgres),
        ("BIZRA_TEST_NGINX", nginx),
        ("PATH", tools::shell_path()),
    ]);
    let mut services = services.env("BIZRA_TEST_PROGRAMS", "").spawn().unwrap();
    let mut urls = BufReader::new(services.stdout.take().unwrap()).lines();
    let cluster = format!("postgres_url = {:?}", urls.next_line().await.unwrap().unwrap());
    let (data_dir, mut replicas, mut ports) =
        (configs[0].node.data_dir.clone(), Vec::new(), String::new());
    for config in configs {
        let replica = node::start(Config { cluster: toml::from_str(&cluster).unwrap(), ..config })
            .await
            .unwrap();
        ports += &format!("{} ", replica.address().port());
        replicas.push(replica);
    }
    services.stdin.as_mut().unwrap().write_all((ports + "\n").as_bytes()).await.unwrap();
    run_script(name, &urls.next_line().await.unwrap().unwrap(), &data_dir, args).await;
    for replica in replicas {
        replica.shutdown().await;
    }
    // This closes its input, which ends it.
    assert!(services.wait().await.unwrap().success());
}

async fn run_script(name: &str, url: &str, data_dir: &Path, args: &[&str]) {
    let (python, browser) = (python::interpreter(), tools::browser());
    let token = std::fs::read_to_string(data_dir.join("api-token")).unwrap();
    let mut script = tokio::process::Command::new(python);
    script.arg(python::script(name)).arg(browser);
    script.args([url, token.trim()]).args(args);
    let output = script.kill_on_drop(true).output();
    let output = tokio::time::timeout(600 * SECOND, output).await.expect("the script should end");
    let (code, stdout, stderr) = live::exit_and_output(output.unwrap());
    assert_eq!(code, 0, "{stdout}{stderr}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_page_chats_and_shows_an_actor_restart() {
    let dir = tempfile::tempdir().unwrap();
    run("page.py", live::config(dir.path()), &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn guests_chat_links_sign_in_and_people_manage_their_own_keys() {
    let dir = tempfile::tempdir().unwrap();
    run("page_accounts.py", live::config(dir.path()), &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_chat_works_for_the_owner_and_for_a_key() {
    chat(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_chat_works_on_replicas() {
    chat(3).await;
}

async fn chat(nodes: usize) {
    let (python, _) = (python::interpreter(), tools::browser());
    let (_model, model_url) = serve(&python, "scripted_model.py", &[]).await;
    // Over stdio, the SDK's imports would have to finish within the timeout of the MCP handshake.
    let (_tools, url) = serve(&python, "mcp_peer.py", &["--http"]).await;
    let dirs = Vec::from_iter((0..nodes).map(|_| tempfile::tempdir().unwrap()));
    let configs = dirs.iter().map(|dir| {
        let mut config = live::config(dir.path());
        tiny_bert::install(dir.path(), "embedder");
        config.inference.openai = vec![ModelServerConfig {
            name: "cloud".into(),
            url: model_url.clone(),
            external: Some(true),
            ..ModelServerConfig::default()
        }];
        config.agents.mcp =
            [("sdk".into(), McpServerConfig::Http { url: url.clone(), api_key_file: None })].into();
        config
    });
    run_on("chat.py", configs.collect(), &[]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_chat_reads_files_and_keeps_its_answers_on_a_phone() {
    chat_with_files(1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_and_resumed_answers_work_on_replicas() {
    chat_with_files(3).await;
}

async fn chat_with_files(nodes: usize) {
    let (python, _) = (python::interpreter(), tools::browser());
    let (_model, url) = serve(&python, "scripted_model.py", &[]).await;
    let dirs = Vec::from_iter((0..nodes).map(|_| tempfile::tempdir().unwrap()));
    let configs = dirs.iter().map(|dir| {
        let mut config = live::config(dir.path());
        config.inference.openai = vec![ModelServerConfig {
            name: "scripted".into(),
            url: url.clone(),
            ..ModelServerConfig::default()
        }];
        config
    });
    run_on("chat_files.py", configs.collect(), &[&url]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_documented_reverse_proxies_work() {
    let nginx = tools::path("replicas/bin/nginx");
    let (python, _) = (python::interpreter(), tools::browser());
    let (_model, url) = serve(&python, "scripted_model.py", &[]).await;
    let page = include_str!("../../docs/operations.md");
    let (_, section) = page.split_once("## Run behind a reverse proxy").unwrap();
    let (_, block) = section.split_once("```toml").unwrap();
    let documented: Config = toml::from_str(block.split_once("```").unwrap().0).unwrap();
    assert_eq!(documented.http.generate_seconds, 0, "a limit would cut long streams");
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    config.http = HttpConfig { port: 0, drain_seconds: 0, ..documented.http };
    config.inference.openai =
        vec![ModelServerConfig { name: "scripted".into(), url, ..ModelServerConfig::default() }];
    run("reverse_proxy.py", config, &[&nginx]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "cargo xtask screenshots runs it, which writes to docs/images"]
async fn the_readme_shows_the_page_as_it_is() {
    let dir = tempfile::tempdir().unwrap();
    let images = concat!(env!("CARGO_MANIFEST_DIR"), "/docs/images");
    run("page.py", config_with_engine(dir.path(), tools::llama_server()), &["--save", images])
        .await;
}
