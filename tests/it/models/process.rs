//! Tests of the model CLI on a data directory, including kills and concurrent runs.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::live::programs::BIZRA;
use crate::live::{Process, run_interactive};
use crate::models::hub::{HubReply, MODEL, MockHub, StoreFixture, catalogue_toml};

/// Builds a `bizra models` command with the demo model as the only catalogue entry.
fn bizra(fixture: &StoreFixture, url: &str, args: &[&str]) -> Command {
    let file = fixture.dir.path().join("catalogue.toml");
    std::fs::write(&file, catalogue_toml(MODEL)).unwrap();
    let mut command = Command::new(BIZRA.as_str());
    command
        .arg("models")
        .args(args)
        .env_clear()
        .env("HOME", fixture.dir.path())
        .env("BIZRA_DATA_DIR", fixture.dir.path())
        .env("BIZRA_STORE__FREE_BYTES_MIN", "0")
        .env("BIZRA_INFERENCE__MODELS__CATALOGUE", &file)
        .env("HF_ENDPOINT", url)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn decode_output(output: &Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

fn run(fixture: &StoreFixture, url: &str, args: &[&str]) -> (i32, String, String) {
    decode_output(&bizra(fixture, url, args).output().unwrap())
}

fn until(condition: impl Fn() -> bool) {
    let started_at = Instant::now();
    while !condition() {
        assert!(
            started_at.elapsed() < Duration::from_secs(60),
            "timed out waiting for the condition"
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn partial_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("models/partial")).into_iter().flatten().flatten();
    files.map(|file| file.metadata().map_or(0, |file| file.len())).sum()
}

#[test]
fn a_killed_pull_resumes() {
    let mock = MockHub::serve(MODEL, [HubReply::Hang(3_000_000)]);
    let (fixture, url) = (StoreFixture::new(), mock.url());
    let mut killed = bizra(&fixture, &url, &["pull", "demo"]).spawn().unwrap();
    until(|| partial_bytes(fixture.dir.path()) >= 2 << 20);
    // SIGKILL: no cleanup runs.
    killed.kill().unwrap();
    killed.wait().unwrap();
    let (_, list, _) = run(&fixture, &url, &["list"]);
    assert!(list.contains("demo   partial "), "{list}");

    let (code, stdout, stderr) = run(&fixture, &url, &["pull", "demo", "--json"]);
    assert_eq!((code, stderr.as_str()), (0, ""), "{stdout}");
    let result: Value = serde_json::from_str(&stdout).unwrap();
    assert_eq!(std::fs::read(result["path"].as_str().unwrap()).unwrap(), MODEL);
    let range = mock.requests()[1].header("range").unwrap().to_owned();
    let offset: u64 = range["bytes=".len()..range.len() - 1].parse().unwrap();
    assert!(offset >= 2 << 20, "{range}");
}

#[test]
fn two_processes_pulling_one_model_download_it_once() {
    // Slow enough that the second process starts while the download is running.
    let mock =
        MockHub::serve(MODEL, [HubReply::Truncated(2_000_000), HubReply::Truncated(1_000_000)]);
    let (fixture, url) = (StoreFixture::new(), mock.url());
    let children = [(); 2].map(|()| bizra(&fixture, &url, &["pull", "demo"]).spawn().unwrap());
    for child in children {
        let (code, stdout, stderr) = decode_output(&child.wait_with_output().unwrap());
        assert_eq!(code, 0, "{stdout}{stderr}");
    }
    assert_eq!(mock.requests().len(), 3, "each byte should be downloaded once");
}

#[test]
fn the_commands_report_results_and_exit_codes() {
    let mock = MockHub::serve(MODEL, [HubReply::Status(401, Vec::new())]);
    let (fixture, url) = (StoreFixture::new(), mock.url());
    let run = |args: &[&str]| run(&fixture, &url, args);
    let (code, list, _) = run(&["list"]);
    assert_eq!(code, 0);
    assert!(list.starts_with("MODEL") && list.contains("demo   available"), "{list}");
    let (code, _, stderr) = run(&["pull", "demo"]);
    assert_eq!(code, 1);
    assert!(stderr.contains("set HF_TOKEN"), "{stderr}");
    let (code, _, stderr) = run(&["pull", "other"]);
    assert!(code == 1 && stderr.contains("or one of: demo"), "{stderr}");
    assert_eq!(run(&["pull", "../x"]).0, 2);
    let (code, stdout, _) = run(&["pull", "demo"]);
    assert!(code == 0 && stdout.contains("architecture    llama"), "{stdout}");
    let (code, stdout, _) = run(&["verify"]);
    assert_eq!((code, stdout.as_str()), (0, "demo  ok\n"));

    let file = fixture.dir.path().join("Mine.gguf");
    std::fs::write(&file, MODEL).unwrap();
    let file = file.to_str().unwrap();
    let (code, stdout, _) = run(&["import", file, "--name", "mine", "--json"]);
    assert_eq!(code, 0, "{stdout}");
    let result: Value = serde_json::from_str(&stdout).unwrap();
    std::fs::write(result["path"].as_str().unwrap(), b"damaged").unwrap();
    let (code, stdout, _) = run(&["verify"]);
    assert_eq!(code, 1);
    assert!(stdout.contains("demo  damaged: model file has 7 bytes"), "{stdout}");
    assert_eq!(run(&["rm", "mine"]).0, 0);
    let (code, stdout, _) = run(&["rm", "demo", "--json"]);
    assert!(code == 0 && stdout.contains("\"removed\": true"), "{stdout}");
    assert_eq!(run(&["rm", "demo"]).0, 1);

    let offline = bizra(&fixture, &url, &["pull", "demo"]).env("HF_HUB_OFFLINE", "1").output();
    let (code, _, stderr) = decode_output(&offline.unwrap());
    assert!(code == 1 && stderr.contains("offline"), "{stderr}");
    let remote_import = run(&["--url", "http://127.0.0.1:9", "import", file]);
    assert!(
        remote_import.0 == 2 && remote_import.2.contains("without --url"),
        "{}",
        remote_import.2
    );
}

/// Builds a `bizra-api` command with a catalogue whose hub is at `url`.
fn node_command(fixture: &StoreFixture, url: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bizra-api"));
    command.args(["--port", "0", "--data-dir"]).arg(fixture.dir.path()).args(args).env_clear();
    command.envs(environment(fixture, url)).stdin(Stdio::null());
    command
}

fn environment(fixture: &StoreFixture, url: &str) -> [(&'static str, String); 3] {
    let file = fixture.dir.path().join("catalogue.toml");
    std::fs::write(&file, catalogue_toml(MODEL)).unwrap();
    [
        ("BIZRA_STORE__FREE_BYTES_MIN", "0".to_owned()),
        ("BIZRA_INFERENCE__MODELS__CATALOGUE", file.to_str().unwrap().to_owned()),
        ("HF_ENDPOINT", url.to_owned()),
    ]
}

#[test]
fn a_node_downloads_a_model_only_after_confirmation() {
    let mock = MockHub::serve(MODEL, []);
    let (fixture, url) = (StoreFixture::new(), mock.url());
    let (code, _, stderr) =
        decode_output(&node_command(&fixture, &url, &["--model", "DEMO"]).output().unwrap());
    assert_eq!(code, 2, "{stderr}");
    assert!(
        stderr.contains("its license is MIT. To download it, add --yes or run: bizra pull demo")
    );
    let (code, output) =
        run_interactive(node_command(&fixture, &url, &["--model", "demo"]), "[Y/n] ", "n\n");
    assert!(code == 2 && output.contains("MB from 127.0.0.1; its license is MIT."), "{output}");
    let (code, _, stderr) =
        decode_output(&node_command(&fixture, &url, &["--model", "dema"]).output().unwrap());
    assert!(
        code == 2 && stderr.contains("model not found: dema; specify a repository"),
        "{stderr}"
    );
    assert!(mock.requests().is_empty(), "nothing should be downloaded");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_a_model_by_all_its_names() {
    let mock = MockHub::serve(MODEL, []);
    let (fixture, url) = (StoreFixture::new(), mock.url());
    let environment = environment(&fixture, &url);
    let environment = environment.each_ref().map(|(name, text)| (*name, text.as_str()));
    let dir = fixture.dir.path();
    let node = Process::start_with_args(dir, &["--model", "Demo", "--yes"], &environment).await;
    let client = node.client();
    let (_, models) = client.get("/../../v1/models").await;
    let ids: Vec<_> = models["data"].as_array().unwrap().iter().map(|model| &model["id"]).collect();
    assert_eq!(ids[..2], ["auto", "demo"], "one name for each model: {ids:?}");
    // The catalogue name, the file name and the embedded name, in any spelling.
    for name in ["demo", "DEMO", "Demo.Q8_0", "demo-q8_0", "bizra-demo", "Bizra Demo"] {
        let body = json!({ "prompt": "The function returns", "max_tokens": 2, "model": name });
        let (status, answer) = client.post("/inference/generate", &body).await;
        assert_eq!((status, &answer["model"]), (200, &json!("demo")), "{name}: {answer}");
        let (status, answer) = client.post("/../../v1/completions", &body).await;
        assert_eq!((status, &answer["model"]), (200, &json!("demo")), "{name}: {answer}");
        let (status, model) =
            client.get(&format!("/../../v1/models/{name}").replace(' ', "%20")).await;
        assert_eq!((status, &model["id"]), (200, &json!("demo")), "{name}: {model}");
    }
    drop(node);
    // The model is installed now, so there is no confirmation prompt.
    Process::start_with_args(dir, &["--model", "demo.q8_0"], &environment).await;
    assert_eq!(mock.requests().len(), 1);
}
