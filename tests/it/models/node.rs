//! Tests of pulls through a node: over REST, with WebSocket progress events, and across actor restarts.

use std::time::Duration;

use bizra_config::{CliConfigOverrides, Config};
use bizra_domain::model_store::catalogue::ModelCatalogue;
use bizra_domain::model_store::pulls::PullState;
use bizra_models::hub::HubClient;
use bizra_models::lock_model_file;
use bizra_omega::actors::models::{self, ModelsActor};
use bizra_omega::messages::addr::Deadline;
use bizra_omega::messages::event::{Event, EventOrLag, ModelEvent, Topic};
use bizra_omega::node::{self, Node};
use bizra_omega::supervisor::ChildSpec;
use serde_json::{Value, json};

use crate::live::{self, Client, SECOND};
use crate::models::hub::{HubReply, MODEL, MockHub, StoreFixture, catalogue_toml, name};
use crate::support::{permanent, root, settings, until};

/// Starts a node that uses `mock` as its hub, with the demo model as the only catalogue entry.
async fn start(fixture: &StoreFixture, mock: &MockHub) -> (Node, Client) {
    start_with_ollama_port(fixture, mock, 0).await
}

/// Like `start`, with a second port for Ollama clients.
async fn start_with_ollama_port(
    fixture: &StoreFixture,
    mock: &MockHub,
    ollama_port: u16,
) -> (Node, Client) {
    let file = fixture.dir.path().join("catalogue.toml");
    std::fs::write(&file, catalogue_toml(MODEL)).unwrap();
    let home = fixture.dir.path().to_str().unwrap();
    let env = [
        ("HOME", home.to_owned()),
        ("HF_ENDPOINT", mock.url()),
        ("HF_TOKEN", "hf_token".to_owned()),
        ("BIZRA_INFERENCE__MODELS__CATALOGUE", file.to_str().unwrap().to_owned()),
    ];
    let env = env.map(|(name, text)| (name.to_owned(), text));
    let loaded = Config::load(None, env.into_iter(), &CliConfigOverrides::default()).unwrap();
    let mut config = live::config(fixture.dir.path());
    config.inference.models = loaded.inference.models;
    config.http.ollama_port = ollama_port;
    let node = node::start(config).await.unwrap();
    let client = Client::new(node.address(), fixture.dir.path());
    (node, client)
}

async fn wait_for_pull(client: &Client, id: &str) -> Value {
    let poll = async {
        loop {
            let (status, pull) = client.get(&format!("/models/pulls/{id}")).await;
            assert_eq!(status, 200, "{pull}");
            if !pull["ended_ms"].is_null() {
                return pull;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, poll).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_model_is_listed_pulled_verified_and_removed() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let (node, client) = start(&fixture, &mock).await;
    let mut events = node.handles().events.try_subscribe(Topic::Models).unwrap();
    let (status, list) = client.get("/models").await;
    assert_eq!((status, &list["models"][0]["state"]), (200, &json!("available")));
    assert_eq!(list["models"][0]["licence"], "MIT");
    assert!(list["free_bytes"].as_u64().is_some());

    let (status, pull) = client.post("/models/pull", &json!({ "name": "demo" })).await;
    assert_eq!((status, &pull["total"]), (200, &json!(MODEL.len())));
    let pull = wait_for_pull(&client, pull["id"].as_str().unwrap()).await;
    assert_eq!((&pull["state"], &pull["bytes"]), (&json!("done"), &json!(MODEL.len())), "{pull}");
    let mut states = Vec::new();
    while states.last().map(String::as_str) != Some("done") {
        let Some(EventOrLag::Event(published)) = events.next().await else { panic!() };
        let Event::Model(ModelEvent::Pull(info)) = &published.event else { continue };
        let json = serde_json::to_value(&published.event).unwrap();
        assert_eq!((&json["what"], &json["name"]), (&json!("pull"), &json!("demo")));
        assert_eq!(json["id"], info.id);
        states.push(json["state"].as_str().unwrap().to_owned());
    }
    assert_eq!(states[0], "queued");

    let (_, list) = client.get("/models").await;
    assert_eq!(list["models"][0]["state"], "installed", "{list}");
    assert_eq!(list["pulls"][0]["state"], "done");
    let (status, report) = client.post("/models/verify", &json!({})).await;
    assert_eq!((status, &report["ok"]), (200, &json!(true)), "{report}");
    assert_eq!(report["models"][0]["condition"], "ok");

    let blob = fixture.store.list_installed_models().unwrap()[0].path.clone();
    let lock = lock_model_file(&blob).unwrap();
    let (status, error) = client.post("/models/remove", &json!({ "name": "demo" })).await;
    assert_eq!((status, &error["code"]), (409, &json!("MODEL_CONFLICT")), "{error}");
    drop(lock);
    let (status, removed) = client.post("/models/remove", &json!({ "name": "demo" })).await;
    assert_eq!((status, &removed["bytes_freed"]), (200, &json!(MODEL.len())), "{removed}");
    assert!(!blob.exists());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ollama_clients_pull_through_the_ollama_port() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let ollama_address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (node, _) = start_with_ollama_port(&fixture, &mock, ollama_address.port()).await;
    let token = std::fs::read_to_string(fixture.dir.path().join("api-token")).unwrap();
    let client = reqwest::Client::builder().no_proxy().build().unwrap();
    let pull = async |model: &str, token: &str| {
        let request =
            client.post(format!("http://{ollama_address}/api/pull")).bearer_auth(token.trim());
        let answer = request.body(json!({ "model": model }).to_string()).send().await.unwrap();
        (answer.status().as_u16(), answer.text().await.unwrap())
    };
    assert_eq!(pull("demo", "wrong").await.0, 401);
    assert_eq!(pull("absent", &token).await.0, 404);
    let (status, lines) = pull("demo:latest", &token).await;
    let lines: Vec<Value> = lines.lines().map(|it| serde_json::from_str(it).unwrap()).collect();
    assert_eq!((status, &lines[0]["status"]), (200, &json!("pulling manifest")));
    assert_eq!(lines.last().unwrap(), &json!({ "status": "success" }));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_model_that_was_pulled_answers_without_a_restart() {
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, []));
    let (node, client) = start(&fixture, &mock).await;
    let prompt = json!({ "prompt": "The function", "model": "demo", "max_tokens": 2 });
    let (status, error) = client.post("/inference/generate", &prompt).await;
    assert_eq!((status, &error["code"]), (404, &json!("UNKNOWN_MODEL")), "{error}");
    let (_, pull) = client.post("/models/pull", &json!({ "name": "demo" })).await;
    let pull = wait_for_pull(&client, pull["id"].as_str().unwrap()).await;
    assert_eq!(pull["state"], "done", "{pull}");

    let (status, answer) = client.post("/inference/generate", &prompt).await;
    assert_eq!((status, &answer["model"]), (200, &json!("demo")), "{answer}");
    assert_eq!((&answer["tier"], &answer["degraded"]), (&json!("Edge"), &json!(false)));
    let (_, listed) = client.get("/inference/models").await;
    let listed = listed["models"].as_array().unwrap();
    assert!(listed.iter().any(|model| model["name"] == "demo" && model["loaded"] == true));

    // A loaded model is in use, and removing it reports that.
    let (status, error) = client.post("/models/remove", &json!({ "name": "demo" })).await;
    assert_eq!((status, &error["code"]), (409, &json!("MODEL_CONFLICT")), "{error}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_failure_has_its_status_code() {
    let mock = MockHub::serve(MODEL, [HubReply::Status(404, Vec::new())]);
    let fixture = StoreFixture::new();
    let (node, client) = start(&fixture, &mock).await;
    for (path, body, status, code) in [
        ("/models/pull", json!({ "name": "../x" }), 400, "INVALID_NAME"),
        ("/models/pull", json!({ "name": "absent" }), 404, "UNKNOWN_MODEL"),
        ("/models/pull", json!({}), 422, "INVALID_FIELD"),
        ("/models/verify", json!({ "name": "absent" }), 404, "UNKNOWN_MODEL"),
        ("/models/remove", json!({ "name": "demo" }), 404, "UNKNOWN_MODEL"),
        ("/models/pulls/pull_0_0/cancel", json!({}), 404, "UNKNOWN_MODEL"),
    ] {
        let (actual_status, answer) = client.post(path, &body).await;
        assert_eq!(
            (actual_status, &answer["code"]),
            (status, &json!(code)),
            "{path} {body}: {answer}"
        );
    }
    let (_, pull) = client.post("/models/pull", &json!({ "name": "demo" })).await;
    let pull = wait_for_pull(&client, pull["id"].as_str().unwrap()).await;
    assert_eq!(pull["state"], "failed");
    assert!(pull["reason"].as_str().unwrap().contains("has no such repository or file"), "{pull}");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pull_outlives_its_actor_and_can_be_cancelled() {
    let mock = MockHub::serve(MODEL, [1000; 8].map(HubReply::Hang));
    let fixture = StoreFixture::new();
    let (node, client) = start(&fixture, &mock).await;
    let (_, pull) = client.post("/models/pull", &json!({ "name": "demo" })).await;
    let id = pull["id"].as_str().unwrap().to_owned();
    for kind in ["panic", "kill", "error"] {
        let (status, answer) = client.post("/actors/models/stop", &json!({ "kind": kind })).await;
        assert_eq!(status, 200, "{answer}");
        // A repeated request returns the same pull.
        let (status, again) = client.post("/models/pull", &json!({ "name": "demo" })).await;
        assert_eq!((status, again["id"].as_str()), (200, Some(id.as_str())), "{again}");
    }
    let (status, cancelled) = client.post(&format!("/models/pulls/{id}/cancel"), &json!({})).await;
    assert_eq!((status, &cancelled["state"]), (200, &json!("cancelled")));
    let requests = mock.requests().len();
    // The next pull resumes where this one stopped, and shutdown cancels it.
    let (_, pull) = client.post("/models/pull", &json!({ "name": "demo" })).await;
    assert_ne!(pull["id"], id.as_str());
    let next_request = async {
        while mock.requests().len() <= requests {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, next_request).await.unwrap();
    let shutdown = tokio::time::timeout(20 * SECOND, node.shutdown());
    shutdown.await.unwrap();
    assert!(fixture.store.list_installed_models().unwrap().is_empty());
}

#[tokio::test]
async fn at_most_two_pulls_run_and_sixteen_are_pending() {
    let hangs = (0..64).map(|_| HubReply::Hang(10));
    let (fixture, mock) = (StoreFixture::new(), MockHub::serve(MODEL, hangs));
    let entries: String = (0..20)
        .map(|n| {
            let mut other = MODEL.to_vec();
            other[0] = n;
            catalogue_toml(&other).replacen("\"demo\"", &format!("\"demo{n}\""), 1)
        })
        .collect();
    let model_catalogue = ModelCatalogue::parse("test", &entries).unwrap();
    let hub = HubClient::new(&mock.url(), "", false, crate::models::hub::test_timeouts());
    let settings = settings();
    let (events, meter) = (settings.events.clone(), settings.metrics.model_pull_meter());
    let models = ModelsActor::new(fixture.store.clone(), model_catalogue, hub, events, meter);
    let make_actor = move || models.clone();
    let (spec, addr) =
        ChildSpec::for_actor(models::NAME, permanent(), SECOND, 64, &settings.metrics, make_actor);
    let _root = root(&settings, vec![spec]).await;
    let deadline = || Deadline::after(60 * SECOND);
    let pull = async |n: usize| {
        let name = name(&format!("demo{n}"));
        addr.pull(deadline(), name, None).await.unwrap()
    };
    for n in 0..16 {
        pull(n).await.unwrap();
    }
    assert!(pull(16).await.unwrap_err().to_string().contains("16 pulls are already pending"));
    let two_started = async {
        while mock.requests().len() < 2 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, two_started).await.unwrap();
    let listing = addr.list(deadline()).await.unwrap().unwrap();
    let count = |state| listing.pulls.iter().filter(|pull| pull.state == state).count();
    assert_eq!((count(PullState::Running), count(PullState::Queued)), (2, 14));
    // Cancelling a pull frees a slot for the next.
    let running = listing.pulls.iter().find(|pull| pull.state == PullState::Running).unwrap();
    let id = running.id.clone();
    addr.cancel(deadline(), id).await.unwrap().unwrap();
    let third_started = async {
        while mock.requests().len() < 3 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(60 * SECOND, third_started).await.unwrap();
    pull(16).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_download_that_hangs_is_resumed_by_a_restart() {
    let (fixture, mock) =
        (StoreFixture::new(), MockHub::serve(MODEL, [HubReply::Hang(MODEL.len() / 2)]));
    let (node, client) = start(&fixture, &mock).await;
    let (_, pull) = client.post("/models/pull", &json!({ "name": "demo" })).await;
    until(|| !mock.requests().is_empty()).await;
    client.post("/actors/models/stop", &json!({})).await;
    // Sooner than the download's own timeout.
    let pull =
        tokio::time::timeout(20 * SECOND, wait_for_pull(&client, pull["id"].as_str().unwrap()))
            .await;
    assert_eq!(pull.unwrap()["state"], "done");
    node.shutdown().await;
}
