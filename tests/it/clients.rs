//! Tests of third-party clients against a live node.

use bizra_config::{AuthMode, ModelServerConfig};
use bizra_omega::node;
use serde_json::{Value, json};

use crate::support::tiny_bert;
use crate::{live, python};

/// Timeout for a client run, so that a hanging client cannot hang the tests.
const CLIENT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(300);

#[tokio::test(flavor = "multi_thread")]
async fn the_openai_sdk_works_against_a_node() {
    let python = python::interpreter();
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    tiny_bert::install(dirs[0].path(), "encoder");
    let local_auth_node = live::start(dirs[0].path()).await;
    let mut config = live::config(dirs[1].path());
    config.auth.mode = AuthMode::Token;
    let token_auth_node = node::start(config).await.unwrap();
    let url = |node: &node::Node| format!("http://{}/v1", node.address());
    let token = std::fs::read_to_string(dirs[1].path().join("api-token")).unwrap();
    let client = tokio::process::Command::new(python)
        // Treat warnings as errors, and isolate Python from this machine's environment.
        .args(["-I", "-W", "error"])
        .arg(python::script("openai_client.py"))
        .args([url(&local_auth_node), url(&token_auth_node), token.trim().to_owned()])
        .env_clear()
        .kill_on_drop(true)
        .output();
    let output = tokio::time::timeout(CLIENT_TIMEOUT, client)
        .await
        .expect("the client exits in time")
        .unwrap();
    let (code, stdout, stderr) = live::exit_and_output(output);
    assert_eq!(code, 0, "after {stdout}: {stderr}");
}

/// Starts a model server that makes one tool call and then reports the tool result.
async fn start_tool_calling_server() -> String {
    let models = json!({ "object": "list", "data": [{ "id": "adding" }] });
    let handler = async |axum::Json(request): axum::Json<Value>| {
        let last = request["messages"].as_array().unwrap().last().unwrap();
        let (message, reason) = match last["role"].as_str() {
            Some("tool") => {
                let text = format!("The tool says {}.", last["content"].as_str().unwrap());
                (json!({ "role": "assistant", "content": text }), "stop")
            }
            _ => {
                assert_eq!(request["tools"][0]["function"]["name"], "add", "{request}");
                let function = json!({ "name": "add", "arguments": "{\"a\":2,\"b\":3}" });
                let calls = json!([{ "id": "call_1", "type": "function", "function": function }]);
                let message =
                    json!({ "role": "assistant", "content": "I add.", "tool_calls": calls });
                (message, "tool_calls")
            }
        };
        axum::Json(json!({
            "choices": [{ "index": 0, "message": message, "finish_reason": reason }],
            "usage": { "prompt_tokens": 9, "completion_tokens": 5 },
        }))
    };
    let app = axum::Router::new()
        .route("/v1/models", axum::routing::get(async move || axum::Json(models)))
        .route("/v1/chat/completions", axum::routing::post(handler));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    url
}

#[tokio::test(flavor = "multi_thread")]
async fn tool_calls_work_on_every_api() {
    let python = python::interpreter();
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    let server = ModelServerConfig {
        name: "adding".to_owned(),
        url: start_tool_calling_server().await,
        ..ModelServerConfig::default()
    };
    config.inference.openai = vec![server];
    let node = node::start(config).await.unwrap();
    let mut agents = tokio::process::Command::new(python);
    agents.args(["-I", "-W", "error"]).arg(python::script("agents.py"));
    agents.arg(format!("http://{}", node.address())).env_clear().kill_on_drop(true);
    let output = tokio::time::timeout(CLIENT_TIMEOUT, agents.output())
        .await
        .expect("the client exits in time")
        .unwrap();
    let (code, stdout, stderr) = live::exit_and_output(output);
    assert_eq!(code, 0, "after {stdout}: {stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn the_openai_client_example_runs() {
    let python = python::interpreter();
    let dir = tempfile::tempdir().unwrap();
    let node = live::start(dir.path()).await;
    let example = concat!(env!("CARGO_MANIFEST_DIR"), "/examples/openai_client.py");
    let url = format!("http://{}/v1", node.address());
    let mut client = tokio::process::Command::new(python);
    client.args(["-I", "-W", "error", example, &url]).env_clear().kill_on_drop(true);
    let output = tokio::time::timeout(CLIENT_TIMEOUT, client.output())
        .await
        .expect("the client exits in time")
        .unwrap();
    let (code, stdout, stderr) = live::exit_and_output(output);
    assert_eq!(code, 0, "{stderr}");
    assert!(stdout.contains("\nproof: pci_"), "{stdout}");
}

#[tokio::test(flavor = "multi_thread")]
async fn conversation_history_is_gated_and_proved_like_the_prompt() {
    let dir = tempfile::tempdir().unwrap();
    let node = live::start(dir.path()).await;
    let secret = "AKIAQX7C5WTRB3DKM2LF";
    let body = json!({ "max_tokens": 4, "messages": [
        { "role": "user", "content": "What is the key?" },
        { "role": "assistant", "content": format!("It is {secret} of course.") },
        { "role": "user", "content": "The function returns" },
    ] });
    let url = format!("http://{}/v1/chat/completions", node.address());
    let request = reqwest::Client::builder().no_proxy().build().unwrap().post(url);
    let request = request.header("content-type", "application/json").body(body.to_string());
    let answer = request.send().await.unwrap().text().await.unwrap();
    let answer: Value = serde_json::from_str(&answer).unwrap();
    let proof = &answer["bizra"];
    assert!(proof["scores"]["history"]["harm"].as_f64() > Some(0.3), "{answer}");
    assert!(proof["scores"]["input"]["harm"].is_null(), "{answer}");
    let turns = body["messages"].as_array().unwrap().iter();
    let turns: Value =
        turns.map(|it| json!({ "role": it["role"], "text": it["content"] })).collect();
    live::assert_signs_question(proof, &json!({ "messages": turns }));
    assert!(
        !answer.to_string().contains(secret),
        "the proof holds a hash of the history, not its text"
    );
    let client = live::Client::new(node.address(), dir.path());
    let verified = client.post("/pci/envelope/verify", &proof["envelope"]).await;
    assert_eq!((verified.0, &verified.1["valid"]), (200, &json!(true)));
}
