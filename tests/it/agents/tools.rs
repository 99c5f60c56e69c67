//! Agents and MCP servers as tools, for models and for MCP clients.

use std::process::Stdio;

use super::*;
use crate::openai::mock::{
    MockOpenAi, Script, done, event, finish, script_endless_answer, text_chunk,
};
use crate::python;
use bizra_config::McpServerConfig;
use bizra_mcp::client::McpServer;
use tokio::io::{AsyncBufReadExt, BufReader};

const CHAT: &str = "/../../v1/chat/completions";
const ECHO: &str = "bizra__parrot__echo";

fn tool_call_script(name: &str, arguments: &str) -> Script {
    let function = json!({ "name": name, "arguments": arguments });
    let call = json!({ "index": 0, "id": "c1", "type": "function", "function": function });
    let call = event(&json!({ "choices": [{ "index": 0, "delta": { "tool_calls": [call] } }] }));
    Script::Stream(vec![call, finish("tool_calls"), done()])
}

#[tokio::test(flavor = "multi_thread")]
async fn the_node_runs_and_seals_a_models_tool_calls() {
    let model = MockOpenAi::new(&["caller"]);
    let server = json!({ "name": "double", "url": model.serve().await, "api_key": "sk-right" });
    let node = start_agent_node(|config| {
        config.inference.openai = vec![serde_json::from_value(server).unwrap()];
        let marker_file = config.node.data_dir.join("started").display().to_string();
        config.agents.mcp =
            [("unnamed".into(), McpServerConfig::Command(vec!["touch".into(), marker_file]))]
                .into();
    })
    .await;
    run_agent(&node, "parrot", "storage", json!({})).await;
    run_agent(&node, "other", "storage", json!({})).await;
    let chat_body = |tool: &str, stream: bool| {
        json!({
            "model": "caller", "messages": [{ "role": "user", "content": "Use the tool." }],
            "tools": [{ "type": "function", "function": { "name": tool } }], "stream": stream,
        })
    };
    let chat = async |tool: &str, stream: bool| {
        let answer = node.try_post(CHAT, &chat_body(tool, stream)).await.unwrap();
        let envelope_ids = answer.headers().get("x-bizra-tool-envelopes");
        (
            envelope_ids.map_or("", |it| it.to_str().unwrap()).to_owned(),
            answer.text().await.unwrap(),
        )
    };
    for (count, stream) in [(1, false), (8, true)] {
        model.requests.lock().unwrap().clear();
        (0..count).for_each(|_| model.script(tool_call_script(ECHO, "{\"a\":1}")));
        model.script(Script::Stream(vec![text_chunk("It is one."), finish("stop"), done()]));
        let (envelope_ids, answer) = chat(ECHO, stream).await;
        assert!(
            answer.contains("\"content\":\"It is one.\"") && answer.contains("[DONE]") == stream,
            "{answer}"
        );
        assert_eq!(model.request_at(0)["tools"][0]["function"]["description"], "Repeats.");
        let last = model.request_at(count);
        assert_eq!(
            last["messages"][2 * count],
            json!({ "role": "tool", "tool_call_id": "c1", "content": "{\"a\":1}" })
        );
        assert_eq!(last["tools"].is_null(), count == 8, "tools are withheld after eight calls");
        assert_eq!(envelope_ids.split(", ").count(), count);
        let (_, envelope) = node.get(&format!("/pci/envelope/{}", &envelope_ids[..36])).await;
        let envelope = envelope.get("envelope").unwrap_or(&envelope);
        assert!(
            envelope["payload"]["tool"] == "parrot__echo" && envelope["provenance"][0].is_object(),
            "{envelope}"
        );
    }
    model.script(tool_call_script(ECHO, "{\"a\":"));
    assert_eq!(chat(ECHO, false).await.0, "", "a call that was cut off is not run");
    model.script(tool_call_script("bizra__other__echo", "{}"));
    assert_eq!(chat(ECHO, false).await.0, "", "a tool that the request does not name is not run");
    assert!(chat("bizra__nobody__echo", false).await.1.contains("no such tool"));

    let guest = Client::with_token(node.node.address(), "none");
    for path in [CHAT, "/mcp", "/agents/parrot/send"] {
        assert_eq!(guest.post(path, &chat_body(ECHO, false)).await.0, 401, "{path}");
    }
    assert!(
        !node.dir.path().join("started").exists(),
        "a server that no request names is not started"
    );

    let key = post(&node, "/keys/ann", json!({})).await["secret"].take();
    let key_client = Client::with_token(node.node.address(), key.as_str().unwrap());
    for path in [CHAT, "/mcp", "/agents/parrot/send"] {
        let (_, error) = key_client.post(path, &chat_body(ECHO, false)).await;
        assert!(error.to_string().contains("NOT_FOR_KEYS"), "{path}: {error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mcp_sdk_works_as_client_and_server_of_the_node() {
    let python = python::interpreter();
    let script = python::script("mcp_peer.py");
    let server = [&python, &script].map(|path| path.display().to_string()).to_vec();
    let mut web = tokio::process::Command::new(&python);
    let mut web =
        web.arg(&script).arg("--http").stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let url =
        BufReader::new(web.stdout.take().unwrap()).lines().next_line().await.unwrap().unwrap();
    let servers = [
        ("sdk".into(), McpServerConfig::Command(server)),
        ("web".into(), McpServerConfig::Http { url, api_key_file: None }),
        ("absent".into(), McpServerConfig::Command(vec!["/absent".into()])),
    ];
    let node = start_agent_node(|config| config.agents.mcp = servers.into()).await;
    run_agent(&node, "parrot", "storage", json!({})).await;
    let url = format!("http://{}/api/v1/mcp", node.node.address());
    let mut check = tokio::process::Command::new(python);
    let output = check.arg(script).arg(url).arg(node.token()).env_clear().output();
    let (code, _, stderr) = live::exit_and_output(output.await.unwrap());
    assert_eq!(code, 0, "{stderr}");
}

#[tokio::test(flavor = "multi_thread")]
async fn mcp_works_over_plain_http_and_a_disconnect_cancels_the_call() {
    let model = MockOpenAi::new(&["m"]);
    let server = json!({ "name": "double", "url": model.serve().await, "api_key": "sk-right" });
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    config.inference.openai = vec![serde_json::from_value(server).unwrap()];
    let node = node::start(config).await.unwrap();
    let client = Client::new(node.address(), dir.path());
    let request = |method: &str, params: Value| json!({ "jsonrpc": "2.0", "id": "a", "method": method, "params": params });

    for (requested, negotiated) in [
        ("2025-03-26", "2025-03-26"),
        ("2025-06-18", "2025-06-18"),
        ("2025-11-25", "2025-11-25"),
        ("2099-01-01", "2025-11-25"),
    ] {
        let info = json!({ "name": "test", "version": "1" });
        let params =
            json!({ "protocolVersion": requested, "capabilities": {}, "clientInfo": info });
        let response = post(&client, "/mcp", request("initialize", params)).await;
        assert_eq!(response["result"]["protocolVersion"], negotiated, "{response}");
    }
    for (body, status) in [
        (json!({ "jsonrpc": "2.0", "method": "notifications/initialized" }), 202),
        (request("ping", json!([])), 422),
        (request("ping", json!({ "padding": "x".repeat(2 << 20) })), 413),
    ] {
        assert_eq!(client.post("/mcp", &body).await.0, status);
    }
    for (method, code) in [("tools/call", -32602), ("initialize", -32602), ("other", -32601)] {
        let response = post(&client, "/mcp", request(method, json!({ "name": "a__b" }))).await;
        assert_eq!((&response["id"], &response["error"]["code"]), (&json!("a"), &json!(code)));
    }

    let upstream = script_endless_answer(&model).await;
    let arguments = json!({ "prompt": "Once upon a time", "model": "m" });
    let call = request("tools/call", json!({ "name": "generate", "arguments": arguments }));
    tokio::select! {
        response = client.post("/mcp", &call) => panic!("{response:?}"),
        // The whole channel is free once the model server has sent its first chunk.
        permits = upstream.reserve_many(upstream.max_capacity()) => drop(permits.unwrap()),
    }
    let closed = tokio::time::timeout(Duration::from_secs(10), upstream.closed());
    closed.await.expect("the generation is cancelled");
}

#[tokio::test]
async fn an_mcp_server_that_starts_slowly_is_connected() {
    let python = python::interpreter();
    let dir = tempfile::tempdir().unwrap();
    // The first process reads its input only after the client has given up on the first handshake and sent the second.
    let script = r#"mkdir "$0" || exec "$@"; { head -n 2 > "$0/input"; cat "$0/input" -; } | "$@""#;
    let paths = [dir.path().join("started"), python, python::script("mcp_peer.py")];
    let mut command = ["sh", "-c", script].map(String::from).to_vec();
    command.extend(paths.map(|it| it.display().to_string()));
    let server = McpServer::new(McpServerConfig::Command(command));
    assert_eq!(server.call("add", &json!({ "a": 40, "b": 2 })).await.unwrap(), "42");
}
