//! Tests of the model CLI on a data directory, including kills and concurrent runs.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::{Value, json};

use crate::live::programs::BIZRA;
use crate::live::{Process, type_into};
use crate::models::hub::{MODEL, MockHub, Reply, StoreFixture, catalogue};

/// Builds a `bizra models` command with the demo model as the only catalogue entry.
fn bizra(place: &StoreFixture, url: &str, args: &[&str]) -> Command {
    let file = place.dir.path().join("catalogue.toml");
    std::fs::write(&file, catalogue(MODEL)).unwrap();
    let mut command = Command::new(BIZRA.as_str());
    command
        .arg("models")
        .args(args)
        .env_clear()
        .env("HOME", place.dir.path())
        .env("BIZRA_DATA_DIR", place.dir.path())
        .env("BIZRA_STORE__FREE_BYTES_MIN", "0")
        .env("BIZRA_INFERENCE__MODELS__CATALOGUE", &file)
        .env("HF_ENDPOINT", url)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

fn text(output: &Output) -> (i32, String, String) {
    let text = |bytes: &[u8]| String::from_utf8(bytes.to_vec()).unwrap();
    (output.status.code().unwrap(), text(&output.stdout), text(&output.stderr))
}

fn run(place: &StoreFixture, url: &str, args: &[&str]) -> (i32, String, String) {
    text(&bizra(place, url, args).output().unwrap())
}

fn until(condition: impl Fn() -> bool) {
    let began = Instant::now();
    while !condition() {
        assert!(began.elapsed() < Duration::from_secs(60), "it never came");
        std::thread::sleep(Duration::from_millis(5));
    }
}

fn partial_bytes(dir: &Path) -> u64 {
    let files = std::fs::read_dir(dir.join("models/partial")).into_iter().flatten().flatten();
    files.map(|file| file.metadata().map_or(0, |file| file.len())).sum()
}

#[test]
fn a_killed_pull_resumes() {
    let double = MockHub::serve(MODEL, [Reply::Hang(3_000_000)]);
    let (place, url) = (StoreFixture::new(), double.url());
    let mut killed = bizra(&place, &url, &["pull", "demo"]).spawn().unwrap();
    until(|| partial_bytes(place.dir.path()) >= 2 << 20);
    // SIGKILL: no cleanup runs.
    killed.kill().unwrap();
    killed.wait().unwrap();
    let (_, list, _) = run(&place, &url, &["list"]);
    assert!(list.contains("demo   partial "), "{list}");

    let (code, told, errors) = run(&place, &url, &["pull", "demo", "--json"]);
    assert_eq!((code, errors.as_str()), (0, ""), "{told}");
    let told: Value = serde_json::from_str(&told).unwrap();
    assert_eq!(std::fs::read(told["path"].as_str().unwrap()).unwrap(), MODEL);
    let range = double.requests()[1].header("range").unwrap().to_owned();
    let from: u64 = range["bytes=".len()..range.len() - 1].parse().unwrap();
    assert!(from >= 2 << 20, "{range}");
}

#[test]
fn of_two_processes_one_fetches_and_the_other_waits() {
    // Slow enough that the second process starts while the download is running.
    let double = MockHub::serve(MODEL, [Reply::Cut(2_000_000), Reply::Cut(1_000_000)]);
    let (place, url) = (StoreFixture::new(), double.url());
    let both = [(); 2].map(|()| bizra(&place, &url, &["pull", "demo"]).spawn().unwrap());
    for child in both {
        let (code, told, errors) = text(&child.wait_with_output().unwrap());
        assert_eq!(code, 0, "{told}{errors}");
    }
    assert_eq!(double.requests().len(), 3, "each byte was asked for once");
}

#[test]
fn the_commands_report_results_and_exit_codes() {
    let double = MockHub::serve(MODEL, [Reply::Head(401, Vec::new())]);
    let (place, url) = (StoreFixture::new(), double.url());
    let run = |args: &[&str]| run(&place, &url, args);
    let (code, list, _) = run(&["list"]);
    assert_eq!(code, 0);
    assert!(list.starts_with("MODEL") && list.contains("demo   available"), "{list}");
    let (code, _, errors) = run(&["pull", "demo"]);
    assert_eq!(code, 1);
    assert!(errors.contains("set HF_TOKEN"), "{errors}");
    let (code, _, errors) = run(&["pull", "other"]);
    assert!(code == 1 && errors.contains("or one of: demo"), "{errors}");
    assert_eq!(run(&["pull", "../x"]).0, 2);
    let (code, told, _) = run(&["pull", "demo"]);
    assert!(code == 0 && told.contains("architecture    llama"), "{told}");
    let (code, told, _) = run(&["verify"]);
    assert_eq!((code, told.as_str()), (0, "demo  ok\n"));

    let file = place.dir.path().join("Mine.gguf");
    std::fs::write(&file, MODEL).unwrap();
    let file = file.to_str().unwrap();
    let (code, told, _) = run(&["import", file, "--name", "mine", "--json"]);
    assert_eq!(code, 0, "{told}");
    let told: Value = serde_json::from_str(&told).unwrap();
    std::fs::write(told["path"].as_str().unwrap(), b"damaged").unwrap();
    let (code, told, _) = run(&["verify"]);
    assert_eq!(code, 1);
    assert!(told.contains("demo  damaged: model file has 7 bytes"), "{told}");
    assert_eq!(run(&["rm", "mine"]).0, 0);
    let (code, told, _) = run(&["rm", "demo", "--json"]);
    assert!(code == 0 && told.contains("\"removed\": true"), "{told}");
    assert_eq!(run(&["rm", "demo"]).0, 1);

    let offline = bizra(&place, &url, &["pull", "demo"]).env("HF_HUB_OFFLINE", "1").output();
    let (code, _, errors) = text(&offline.unwrap());
    assert!(code == 1 && errors.contains("offline"), "{errors}");
    let plain = run(&["--url", "http://127.0.0.1:9", "import", file]);
    assert!(plain.0 == 2 && plain.2.contains("without --url"), "{}", plain.2);
}

/// Builds a `bizra-api` command with a catalogue whose hub is at `url`.
fn node(place: &StoreFixture, url: &str, args: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_bizra-api"));
    command.args(["--port", "0", "--data-dir"]).arg(place.dir.path()).args(args).env_clear();
    command.envs(environment(place, url)).stdin(Stdio::null());
    command
}

fn environment(place: &StoreFixture, url: &str) -> [(&'static str, String); 3] {
    let file = place.dir.path().join("catalogue.toml");
    std::fs::write(&file, catalogue(MODEL)).unwrap();
    [
        ("BIZRA_STORE__FREE_BYTES_MIN", "0".to_owned()),
        ("BIZRA_INFERENCE__MODELS__CATALOGUE", file.to_str().unwrap().to_owned()),
        ("HF_ENDPOINT", url.to_owned()),
    ]
}

#[test]
fn a_node_downloads_a_model_only_after_confirmation() {
    let double = MockHub::serve(MODEL, []);
    let (place, url) = (StoreFixture::new(), double.url());
    let (code, _, errors) = text(&node(&place, &url, &["--model", "DEMO"]).output().unwrap());
    assert_eq!(code, 2, "{errors}");
    assert!(
        errors.contains("its license is MIT. To download it, add --yes or run: bizra pull demo")
    );
    let (code, shown) = type_into(node(&place, &url, &["--model", "demo"]), "[Y/n] ", "n\n");
    assert!(code == 2 && shown.contains("MB from 127.0.0.1; its license is MIT."), "{shown}");
    let (code, _, errors) = text(&node(&place, &url, &["--model", "dema"]).output().unwrap());
    assert!(
        code == 2 && errors.contains("model not found: dema; specify a repository"),
        "{errors}"
    );
    assert!(double.requests().is_empty(), "nothing was fetched");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_serves_a_model_by_all_its_names() {
    let double = MockHub::serve(MODEL, []);
    let (place, url) = (StoreFixture::new(), double.url());
    let environment = environment(&place, &url);
    let environment = environment.each_ref().map(|(name, text)| (*name, text.as_str()));
    let dir = place.dir.path();
    let node = Process::start_as(dir, &["--model", "Demo", "--yes"], &environment).await;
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
    Process::start_as(dir, &["--model", "demo.q8_0"], &environment).await;
    assert_eq!(double.requests().len(), 1);
}
