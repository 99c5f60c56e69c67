//! Tests of API keys on every API, and of exact usage accounting across crashes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};

use bizra_config::AuthMode;
use bizra_omega::node::{self, Node};
use bizra_proof::envelope::{EnvelopeId, EnvelopeLogPageQuery};
use bizra_store::Store;
use futures_util::future::join_all;
use futures_util::{SinkExt, StreamExt};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::live::{self, Client, Process, SECOND};
use crate::support::tiny_bert;

const DEMO: &str = "bizra-demo";
const GENERATE: &str = "/api/v1/inference/generate";

struct Gateway {
    node: Node,
    owner: Client,
    dir: TempDir,
}

async fn start_gateway(auth: AuthMode) -> Gateway {
    wait_if_near_midnight().await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    config.auth.mode = auth;
    let node = node::start(config).await.unwrap();
    Gateway { owner: Client::new(node.address(), dir.path()), node, dir }
}

/// Waits out midnight if it is near, because budgets reset then.
pub(crate) async fn wait_if_near_midnight() {
    let secs_to_midnight = 86_400 - (bizra_os::clock::now_unsigned_ms() / 1000 % 86_400) as u32;
    if secs_to_midnight < 120 {
        tokio::time::sleep(secs_to_midnight * SECOND).await;
    }
}

pub(crate) async fn create_key(owner: &Client, name: &str, limits: Value) -> String {
    let (status, created) = owner.post(&format!("/keys/{name}"), &limits).await;
    assert_eq!(status, 200, "{created}");
    created["secret"].as_str().unwrap().to_owned()
}

/// Returns the request and token counts per account.
async fn usage_by_account(owner: &Client) -> BTreeMap<String, (u64, u64)> {
    let (_, report) = owner.get("/usage?days=2").await;
    assert_eq!(report["balanced"], true, "{report}");
    let mut sums = BTreeMap::<_, (u64, u64)>::new();
    for line in report["usage"].as_array().unwrap() {
        let sum = sums.entry(line["account"].as_str().unwrap().to_owned()).or_default();
        sum.0 += line["requests"].as_u64().unwrap();
        sum.1 += line["input_tokens"].as_u64().unwrap() + line["output_tokens"].as_u64().unwrap();
    }
    sums
}

pub(crate) fn total_tokens(envelope: &Value) -> u64 {
    ["prompt_tokens", "completion_tokens"]
        .iter()
        .map(|it| envelope["payload"][it].as_u64().unwrap())
        .sum()
}

fn generate_request(extra: Value) -> Value {
    let mut body = json!({ "prompt": "Once upon a time", "max_tokens": 4 });
    body.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
    body
}

impl Gateway {
    async fn send(&self, method: &str, path: &str, key: &str, body: &Value) -> reqwest::Response {
        let client = reqwest::Client::builder().no_proxy().build().unwrap();
        let request = client
            .request(method.parse().unwrap(), format!("http://{}{path}", self.node.address()));
        let request = if path == "/v1/messages" {
            request.header("x-api-key", key)
        } else {
            request.bearer_auth(key)
        };
        request
            .header("content-type", "application/json")
            .body(body.to_string())
            .send()
            .await
            .unwrap()
    }

    async fn generate(&self, key: &str, extra: Value) -> (u16, Value) {
        Client::with_token(self.node.address(), key)
            .post("/inference/generate", &generate_request(extra))
            .await
    }

    async fn bizra(&self, args: &[&str]) -> String {
        let (code, stdout, stderr) = live::bizra(self.dir.path(), None, args).await;
        assert_eq!(code, 0, "{args:?}: {stderr}");
        stdout
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn all_choices_of_a_request_are_served_or_none_is_charged() {
    wait_if_near_midnight().await;
    let dir = tempfile::tempdir().unwrap();
    let mut config = live::config(dir.path());
    // The choices compete for one slot, without a queue.
    config.inference.edge.parallel = 1;
    config.inference.queue.waiting_max = 0;
    let node = node::start(config).await.unwrap();
    let owner = Client::new(node.address(), dir.path());
    let cases = [
        (json!({ "requests_per_minute": 1 }), 3),
        (json!({ "requests_per_minute": 1, "tokens_per_day": 100_000 }), 8),
    ];
    let poor = Client::with_token(
        node.address(),
        &create_key(&owner, "poor", json!({ "tokens_per_day": 10 })).await,
    );
    let body = generate_request(json!({ "model": DEMO, "n": 7 }));
    assert_eq!(poor.at_root().post("/v1/completions", &body).await.0, 400);
    let (_, key) = poor.get("/key").await;
    assert_eq!((&key["tokens_today"], &key["tokens_reserved"]), (&json!(0), &json!(0)));
    for (number, (limits, n)) in cases.into_iter().enumerate() {
        let key = create_key(&owner, &number.to_string(), limits.clone()).await;
        let client = Client::with_token(node.address(), &key);
        let body = generate_request(json!({ "model": DEMO, "n": n }));
        let (status, answer) = client.at_root().post("/v1/completions", &body).await;
        assert_eq!(status, 200, "{limits}: {answer}");
        assert_eq!(answer["choices"].as_array().unwrap().len(), n, "{limits}");
        let output_max = limits["tokens_per_day"].as_u64().unwrap_or(100) + n as u64;
        assert!(answer["usage"]["completion_tokens"].as_u64().unwrap() < output_max, "{answer}");

        let charged = usage_by_account(&owner).await[&format!("key:{number}")];
        assert_eq!(charged.0, n as u64, "{limits}");
        assert_eq!(client.at_root().post("/v1/completions", &body).await.0, 429, "{limits}");
        let (_, key) = client.get("/key").await;
        assert_eq!(key["tokens_today"], charged.1, "{limits}");
        assert_eq!(key["tokens_reserved"], 0, "{limits}");
    }
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_budget_is_enforced_on_every_api() {
    let gateway = start_gateway(AuthMode::Local).await;
    tiny_bert::install(gateway.dir.path(), "encoder");
    tiny_bert::install(gateway.dir.path(), "reranker");
    let (messages, options) =
        (json!([{ "role": "user", "content": "Once" }]), json!({ "num_predict": 4 }));
    let endpoints = [
        (GENERATE, generate_request(json!({}))),
        (GENERATE, generate_request(json!({ "stream": true }))),
        ("/v1/completions", generate_request(json!({ "model": DEMO }))),
        ("/v1/chat/completions", json!({ "model": DEMO, "messages": messages, "stream": true })),
        ("/v1/responses", json!({ "model": DEMO, "input": "Once" })),
        ("/v1/messages", json!({ "model": DEMO, "messages": messages, "max_tokens": 4 })),
        ("/v1/embeddings", json!({ "input": "Once upon a time" })),
        ("/api/chat", json!({ "model": DEMO, "messages": messages, "options": options })),
        ("/api/generate", json!({ "model": DEMO, "prompt": "Once", "options": options })),
        ("/api/embed", json!({ "input": "Once upon a time" })),
        ("/v1/rerank", json!({ "query": "a", "documents": ["b"] })),
    ];
    for (number, (path, body)) in endpoints.iter().enumerate() {
        let key =
            create_key(&gateway.owner, &number.to_string(), json!({ "tokens_per_day": 2 })).await;
        let answer = gateway.send("POST", path, &key, body).await;
        let (status, text) = (answer.status(), answer.text().await.unwrap());
        assert_eq!(status, 200, "{path}: {text}");
        assert_eq!(usage_by_account(&gateway.owner).await[&format!("key:{number}")].0, 1, "{path}");
        let rejected = gateway.send("POST", path, &key, body).await;
        assert_eq!(rejected.status(), 429, "{path}");
        assert!(rejected.headers()["retry-after"].to_str().unwrap().parse::<u32>().unwrap() > 5);
        assert!(rejected.text().await.unwrap().contains("T00:00:00"), "{path}");
    }

    let key = create_key(&gateway.owner, "socket", json!({ "tokens_per_day": 2 })).await;
    let mut request =
        format!("ws://{}/api/v1/ws", gateway.node.address()).into_client_request().unwrap();
    request.headers_mut().insert("x-api-key", key.parse().unwrap());
    let stream = tokio::net::TcpStream::connect(gateway.node.address()).await.unwrap();
    let (mut socket, _) = tokio_tungstenite::client_async(request, stream).await.unwrap();
    let frames = [
        (generate_request(json!({ "type": "generate", "id": 1 })), Value::Null),
        (generate_request(json!({ "type": "generate", "id": 2 })), json!("BUDGET_SPENT")),
        // Events would reveal other users' envelopes.
        (json!({ "type": "subscribe", "topic": "envelopes" }), json!("NOT_FOR_KEYS")),
    ];
    for (frame, code) in frames {
        socket.send(frame.to_string().into()).await.unwrap();
        let last = loop {
            let frame: Value =
                serde_json::from_slice(&socket.next().await.unwrap().unwrap().into_data())
                    .unwrap_or_default();
            if ["done", "error", "subscribed"].iter().any(|it| frame["type"] == *it) {
                break frame;
            }
        };
        assert_eq!(last["code"], code, "{last}");
    }
    assert!(!usage_by_account(&gateway.owner).await.contains_key("owner"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_reads_no_preferences_and_its_secret_is_not_stored() {
    let gateway = start_gateway(AuthMode::Token).await;
    let key = create_key(&gateway.owner, "alice", json!({})).await;
    assert_eq!(gateway.generate(&key, json!({ "preferences_of": "bob" })).await.0, 403);
    assert_eq!(gateway.generate(&key, json!({})).await.0, 200);
    let responses = [gateway.owner.get("/metrics").await.1, gateway.owner.get("/keys").await.1]
        .map(|it| it.to_string());
    let store =
        String::from_utf8_lossy(&std::fs::read(gateway.dir.path().join("node.redb")).unwrap())
            .into_owned();
    assert!(
        responses.iter().chain([&store]).all(|it| it.contains("alice") && !it.contains(&key[10..]))
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn changed_key_limits_apply_immediately() {
    let gateway = start_gateway(AuthMode::Local).await;
    let key = gateway
        .bizra(&["keys", "create", "ann", "--models", "large", "--expires", "30d"])
        .await
        .trim()
        .to_owned();
    assert_eq!(gateway.owner.post("/keys/ann", &json!({})).await.0, 409);
    assert_eq!(gateway.owner.post("/keys/bob", &json!({ "token_per_day": 5 })).await.0, 422);
    assert_eq!(
        gateway.generate(&key, json!({ "model": DEMO })).await.1["code"],
        "MODEL_NOT_ALLOWED"
    );
    assert_eq!(
        gateway.generate(&key, json!({})).await.1["code"],
        "UNKNOWN_MODEL",
        "the key must not fall back to a model outside its allowlist"
    );
    assert!(
        !gateway
            .send("GET", "/v1/models", &key, &json!({}))
            .await
            .text()
            .await
            .unwrap()
            .contains(DEMO)
    );
    for (method, path) in [("GET", "/v1/models/bizra-demo"), ("POST", "/api/show")] {
        let response = gateway.send(method, path, &key, &json!({ "model": DEMO })).await;
        assert_eq!(response.status(), 404, "{path} describes a model that the key may not use");
    }
    let (_, key_info) = Client::with_token(gateway.node.address(), &key).get("/key").await;
    assert_eq!(
        (&key_info["tokens_today"], &key_info["tokens_reserved"]),
        (&json!(0), &json!(0)),
        "failed requests should release their reservation"
    );

    gateway
        .bizra(&["keys", "change", "ann", "--tokens-per-day", "0", "--fallback-model", DEMO])
        .await;
    gateway.bizra(&["keys", "change", "ann", "--requests-per-minute", "1"]).await;
    assert_eq!(gateway.generate(&key, json!({ "model": "large" })).await.1["model"], DEMO);
    assert_eq!(gateway.generate(&key, json!({})).await.1["code"], "KEY_RATE_LIMITED");
    gateway.bizra(&["keys", "change", "ann", "--requests-per-minute", "none"]).await;
    assert_eq!(gateway.generate(&key, json!({})).await.0, 200);
    gateway.bizra(&["keys", "revoke", "ann"]).await;
    assert_eq!(
        gateway.generate(&key, json!({})).await.0,
        401,
        "a revoked key is rejected even on loopback"
    );
    assert!(gateway.bizra(&["usage"]).await.contains("key:ann"));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_that_disconnects_early_pays_for_what_was_sent() {
    let gateway = start_gateway(AuthMode::Local).await;
    let key = create_key(&gateway.owner, "early", json!({})).await;
    let body = generate_request(json!({ "stream": true, "max_tokens": 200, "temperature": 0 }));
    let mut answer = gateway.send("POST", GENERATE, &key, &body).await;
    while !String::from_utf8_lossy(&answer.chunk().await.unwrap().unwrap()).contains("\"text\"") {}
    drop(answer);
    let wait_for_usage = async {
        while usage_by_account(&gateway.owner).await.is_empty() {
            tokio::time::sleep(SECOND / 50).await;
        }
    };
    tokio::time::timeout(60 * SECOND, wait_for_usage).await.unwrap();
    let (requests, tokens) = usage_by_account(&gateway.owner).await["key:early"];
    assert!(requests == 1 && tokens > 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_sealed_answer_is_charged_once_with_64_callers_and_sigkill() {
    wait_if_near_midnight().await;
    let dir = tempfile::tempdir().unwrap();
    let mut process = Process::start(dir.path()).await;
    let owner = process.client();
    // The seeds identify each key's answers in the proofs.
    let keys = [
        create_key(&owner, "0", json!({})).await,
        create_key(&owner, "1", json!({ "tokens_per_day": 30 })).await,
    ];
    let mut acknowledged = Vec::new();
    for actor in ["envelope", "ledger", "inference-router"] {
        let (done, address, owner) = (AtomicU64::new(0), process.address.clone(), process.client());
        let call = async |caller: usize| {
            let seed = usize::from(caller < 4);
            let (client, mut answers) = (Client::with_token(&address, &keys[seed]), Vec::new());
            while let Ok(answer) = client
                .try_post("/inference/generate", &generate_request(json!({ "seed": seed })))
                .await
            {
                let answer: Value = serde_json::from_str(&answer.text().await.unwrap_or_default())
                    .unwrap_or_default();
                let Some(id) = answer["envelope"]["id"].as_str().and_then(EnvelopeId::from_text)
                else {
                    tokio::time::sleep(SECOND / 4).await;
                    continue;
                };
                answers.push(id);
                if done.fetch_add(1, Ordering::Relaxed) == 10 {
                    drop(owner.try_post(&format!("/actors/{actor}/stop"), &json!({})).await);
                }
            }
            answers
        };
        let (answers, ()) = tokio::join!(
            join_all((0..64).map(&call)),
            process.kill_under_load((&done, 40), 120 * SECOND, 30)
        );
        acknowledged.extend(answers.concat());
        process = Process::start(dir.path()).await;
    }
    let (recorded, (_, listed)) =
        (usage_by_account(&process.client()).await, process.client().get("/keys").await);
    process.child.kill().await.unwrap();

    let store = Store::open(dir.path(), 0).unwrap();
    let entries = store
        .list_envelopes(&EnvelopeLogPageQuery { limit: 1000, since_ms: 0, after: None })
        .unwrap();
    assert!(acknowledged.iter().all(|id| entries.iter().any(|entry| entry.id == *id)));
    let (mut sealed, mut answer_tokens_max) = (BTreeMap::<_, (u64, u64)>::new(), 0);
    for entry in entries {
        let envelope: Value =
            serde_json::from_slice(&store.find_envelope(entry.id).unwrap().unwrap()).unwrap();
        let sum =
            sealed.entry(format!("key:{}", envelope["payload"]["parameters"]["seed"])).or_default();
        (*sum, answer_tokens_max) = (
            (sum.0 + 1, sum.1 + total_tokens(&envelope)),
            answer_tokens_max.max(total_tokens(&envelope)),
        );
    }
    assert_eq!(recorded, sealed);
    assert_eq!(listed["keys"][1]["tokens_today"], recorded["key:1"].1);
    assert!(recorded["key:1"].1 < 30 + answer_tokens_max, "{recorded:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_that_each_reserve_the_whole_budget_queue_under_any_model_alias() {
    let gateway = start_gateway(AuthMode::Local).await;
    let key =
        create_key(&gateway.owner, "many", json!({ "tokens_per_day": 2000, "models": [DEMO] }))
            .await;
    let extra = json!({ "max_tokens": 2000, "stop": [" ", "e"], "model": "bizra-demo:latest" });
    for (status, answer) in join_all((0..5).map(|_| gateway.generate(&key, extra.clone()))).await {
        assert_eq!(status, 200, "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_does_not_see_a_model_whose_header_has_an_allowed_name() {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("models")).unwrap();
    let demo = concat!(env!("CARGO_MANIFEST_DIR"), "/models/bizra-demo.gguf");
    std::fs::copy(demo, dir.path().join("models/copy.gguf")).unwrap();
    // Both headers have the same name, which the second model keeps as an alias.
    let hidden = "bizra-demo-2";
    let node = live::start(dir.path()).await;
    let owner = Client::new(node.address(), dir.path());
    let key = create_key(&owner, "ann", json!({ "models": [DEMO] })).await;
    assert!(owner.get("/inference/models").await.1.to_string().contains(hidden));
    let ann = Client::with_token(node.address(), &key);
    let listed = ann.get("/inference/models").await.1.to_string();
    assert!(listed.contains(DEMO) && !listed.contains(hidden), "{listed}");
    let (status, loaded) = ann.at_root().post("/api/generate", &json!({ "model": hidden })).await;
    assert!(status >= 400, "{loaded}");
    node.shutdown().await;
}
