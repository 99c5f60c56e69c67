//! Test fixture: a node in front of a scripted model server, and requests to it in each API.

use bizra_config::{Config, ModelServerApiKey, ModelServerConfig};
use bizra_omega::node::{self, Node};
use reqwest::header::{AUTHORIZATION, HeaderMap};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::live::{self, Client};
use crate::openai::mock::{Chunk, MockOpenAi, Script, done, event, finish, text_chunk};

pub(crate) const CHAT: &str = "/v1/chat/completions";
pub(crate) const RESPONSES: &str = "/v1/responses";
pub(crate) const MESSAGES: &str = "/v1/messages";
pub(crate) const OLLAMA: &str = "/api/chat";

/// A node whose only model, `m`, is served by a scripted server.
pub(crate) struct ScriptedNode {
    pub(crate) node: Node,
    pub(crate) dir: TempDir,
    pub(crate) client: Client,
    pub(crate) mock: MockOpenAi,
}

pub(crate) async fn scripted_node(
    has_vision: bool,
    configure: impl FnOnce(&mut Config),
) -> ScriptedNode {
    let (dir, mock) = (tempfile::tempdir().unwrap(), MockOpenAi::new(&["m"]));
    mock.models.lock().unwrap()["data"][0]["type"] = if has_vision { "vlm" } else { "llm" }.into();
    let mut config = live::config(dir.path());
    let (url, api_key) = (mock.serve().await, ModelServerApiKey::new("sk-right"));
    config.inference.openai =
        vec![ModelServerConfig { name: "double".into(), url, api_key, ..Default::default() }];
    config.supervisor.heartbeat_deadline_ms = 30_000;
    configure(&mut config);
    let node = node::start(config).await.unwrap();
    ScriptedNode { client: Client::new(node.address(), dir.path()).at_root(), node, dir, mock }
}

/// Builds a request with these messages for the API at `path`.
pub(crate) fn body(path: &str, messages: Value) -> Value {
    json!({ "model": "m", "stream": false, (if path == RESPONSES { "input" } else { "messages" }): messages })
}

pub(crate) fn user(content: impl Into<Value>) -> Value {
    json!({ "role": "user", "content": content.into() })
}

pub(crate) fn delta(delta: Value) -> Chunk {
    event(&json!({ "choices": [{ "delta": delta }] }))
}

impl ScriptedNode {
    pub(crate) fn script_ok_answer(&self) {
        self.mock.script(Script::Stream(vec![text_chunk("ok"), finish("stop"), done()]));
    }

    /// Sends a request; returns the response and the request that the model server received.
    pub(crate) async fn round_trip(&self, path: &str, body: &Value) -> (Value, Value) {
        self.script_ok_answer();
        let (status, response) = self.client.post(path, body).await;
        assert_eq!(status, 200, "{path} {body}: {response}");
        (response, self.mock.requests.lock().unwrap().last().unwrap().0.clone())
    }

    /// Starts a POST request, which has the node's token unless the caller sets another.
    pub(crate) fn request(&self, path: &str) -> reqwest::RequestBuilder {
        let mut headers = HeaderMap::new();
        headers.insert(AUTHORIZATION, format!("Bearer {}", self.client.token()).parse().unwrap());
        let http = reqwest::Client::builder().no_proxy().default_headers(headers).build().unwrap();
        http.post(format!("http://{}{path}", self.node.address()))
            .header("content-type", "application/json")
    }
}
