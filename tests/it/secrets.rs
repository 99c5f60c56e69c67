//! A secret planted in the configuration appears in no error, log line, `Debug` output, response or diagnosis.

use std::os::unix::fs::PermissionsExt;

use axum::http::{HeaderMap, StatusCode, Uri};
use axum::{Json, Router};
use bizra_config::{CliConfigOverrides, Config};
use bizra_models::hub::{HubClient, HubTimeouts};
use serde_json::json;
use toml::{Table, Value};

use crate::live::{self, Client, Process};

const SECRET: &str = "hunter2";

/// URLs, valid or not, with the secret in each place that can hold one.
const URLS: [&str; 11] = [
    "http://user:hunter2@host:1",
    "https://hunter2@host",
    "user:hunter2@host:1",
    "http://user:hunter2/?#@host",
    "http://user:a@b \"\\\nhunter2@host",
    "http://host:1:user:hunter2",
    "http://host:1?key=hunter2",
    "https://host/v1#hunter2",
    "https://host/hooks/hunter2!",
    "postgres://host/db?password=hunter2",
    "host=a password=hunter2",
];

/// Keys that are absent from the defaults, as TOML with `VALUE` in place of the value.
const OPTIONAL_KEYS: [&str; 10] = [
    "inference.openai = [{ name = 'a', url = VALUE }]",
    "inference.anthropic = [{ name = 'a', url = 'http://a', proxy = VALUE }]",
    "inference.ollama.servers = [{ name = 'a', url = 'http://a', proxy = VALUE }]",
    "inference.openai = [{ name = 'a', url = 'http://a', headers = { a = VALUE } }]",
    "inference.openai = [{ name = 'a', url = 'http://a', api_key = VALUE }]",
    "inference.openai = [VALUE]",
    "agents.mcp.a = { url = VALUE }",
    "agents.mcp.a = ['server', VALUE]",
    "agents.mcp.a = VALUE",
    "inference.models.python_index = VALUE",
];

/// Returns the dotted names of all sections and keys.
fn keys(table: &Table, prefix: &str) -> Vec<String> {
    let with_children = |(key, value): (&String, &Value)| {
        let children = value.as_table().map(|it| keys(it, &format!("{prefix}{key}.")));
        children.into_iter().flatten().chain([format!("{prefix}{key}")])
    };
    table.iter().flat_map(with_children).collect()
}

#[test]
fn loading_a_configuration_shows_no_secret() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("node.toml");
    let load = |text: &str, variable: Option<(String, String)>| {
        std::fs::write(&path, text).unwrap();
        let env = [("HOME".to_owned(), "/home/somebody".to_owned())].into_iter().chain(variable);
        Config::load_with_sources(Some(&path), env, &CliConfigOverrides::default())
    };
    let all_keys = keys(&Table::try_from(Config::default()).unwrap(), "");
    let takes_url = |key: &str| {
        ["url", "endpoint", "releases", "token"].iter().any(|suffix| key.ends_with(suffix))
    };
    for (index, url) in URLS.into_iter().enumerate() {
        let value = Value::from(url).to_string();
        // Any other key may accept the text and show it, but not in an error. Two URLs are enough for those.
        for key in all_keys.iter().filter(|key| takes_url(key) || index % 10 == 0) {
            let variable = format!("BIZRA_{}", key.replace('.', "__").to_uppercase());
            for result in [
                load(&format!("{key} = {value}"), None),
                load(&format!("{key} = [{value}]"), None),
                load("", Some((variable, url.to_owned()))),
            ] {
                if takes_url(key) || result.is_err() {
                    assert!(!format!("{result:?}").contains(SECRET), "{key}: {result:?}");
                }
            }
        }
        let syntax_errors = ["a = VALUE b", "a = [VALUE", "VALUE = 1", "VALUE = 1\nVALUE = 2"];
        for text in OPTIONAL_KEYS.iter().chain(&syntax_errors) {
            for value in [value.as_str(), url] {
                let result = load(&text.replace("VALUE", value), None);
                assert!(!format!("{result:?}").contains(SECRET), "{text}: {result:?}");
            }
        }
    }
    for url in URLS {
        let hub = HubClient::new(url, SECRET, false, HubTimeouts::default());
        assert!(!format!("{hub:?}").contains(SECRET), "{hub:?}");
    }
    for (text, shown) in [
        ("inference.ollama.url = 'http://u:hunter2@box:1'", "\"http://***@box:1\" is not"),
        ("hunter.webhook_file = 'https://box/hunter2'", "not a URL"),
        ("inference.models.token = 1234", "token: is not a string"),
    ] {
        let error = load(text, None).unwrap_err().to_string();
        assert!(error.contains(shown) && !error.contains(SECRET), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_servers_fail_shows_no_secret() {
    // Rejects every request, and quotes it.
    let echo = Router::new().fallback(async |uri: Uri, headers: HeaderMap| {
        let values = ["authorization", "x-api-key", "x-tenant"].map(|name| headers.get(name));
        let message = format!("denied {uri} with {values:?}");
        (StatusCode::NOT_FOUND, Json(json!({ "error": { "message": message } })))
    });
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, echo).await.unwrap() });
    let dir = tempfile::tempdir().unwrap();
    let hook = dir.path().join("hook");
    std::fs::write(&hook, "http://u:hunter2@127.0.0.1:1/hunter2?key=hunter2").unwrap();
    std::fs::set_permissions(&hook, PermissionsExt::from_mode(0o600)).unwrap();
    // Each secret differs, so that masking one does not hide another.
    let config = format!(
        "hunter.webhook_file = {hook:?}
        agents.mcp.down = {{ url = 'http://u:hunter2-a@127.0.0.1:1/hunter2-b?key=hunter2-c' }}
        agents.mcp.echo = {{ url = 'http://{address}/hunter2-d?key=hunter2-e' }}
        agents.mcp.absent = ['/absent', '--token', 'hunter2-f']
        [inference]
        models = {{ endpoint = 'http://{address}/?key=hunter2-g', token = 'hunter2-h' }}
        anthropic = [{{ name = 'a', url = 'http://{address}', api_key = 'hunter2-i' }}]
        [[inference.openai]]
        name = 'a'
        url = 'http://{address}'
        api_key = 'hunter2-j'
        headers = {{ x-tenant = 'hunter2-k' }}"
    );
    std::fs::write(dir.path().join("node.toml"), config).unwrap();
    let mut process = Process::start_with(dir.path(), &[("BIZRA_LOG__FILTER", "debug")]).await;
    let owner = Client::new(&process.address, dir.path());
    let mut shown = String::new();
    for path in ["/inference/models", "/inference/backends", "/status", "/health", "/actors"] {
        shown += &owner.get(path).await.1.to_string();
    }
    let commands: [&[&str]; 3] =
        [&["agent", "tools"], &["models", "pull", "hf.co/a/b"], &["doctor"]];
    for args in commands {
        let (_, stdout, stderr) = live::bizra(dir.path(), None, args).await;
        shown.extend([stdout, stderr]);
    }
    assert!(shown.contains("no such repository") && !shown.contains(SECRET), "{shown}");
    process.terminate();
    process.wait_for_exit().await;
    assert!(process.log_contains("failed to list tools of MCP server"));
    assert!(!process.log_contains(SECRET));

    for (variable, url) in [
        ("OLLAMA_HOST", URLS[2]),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", URLS[6]),
        ("BIZRA_CLUSTER__POSTGRES_URL", "postgres://u:hunter2@a@127.0.0.1:1/db"),
    ] {
        let dir = tempfile::tempdir().unwrap();
        let mut command = tokio::process::Command::new(env!("CARGO_BIN_EXE_bizra-api"));
        command.args(["--port", "0"]).env_clear().env("BIZRA_DATA_DIR", dir.path());
        command.env(variable, url).stdin(std::process::Stdio::null()).kill_on_drop(true);
        let output = tokio::time::timeout(60 * live::SECOND, command.output()).await.unwrap();
        let (code, _, stderr) = live::exit_and_output(output.unwrap());
        assert!(code != 0 && !stderr.contains(SECRET), "{variable}: {stderr}");
    }
}
