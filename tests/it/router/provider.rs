//! Tests that a cloud provider beside a local server gets only the requests that name its models.

use axum::Router;
use axum::routing::post;
use bizra_config::{ModelServerApiKey, ModelServerConfig};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::continuation::Stream;
use crate::live::Client;
use crate::openai::mock::{MockOpenAi, Script, chat, done, finish, reset, text_chunk};
use crate::support::scripted::{CHAT, scripted_node, user};

fn answer(text: &str) -> Script {
    Script::Stream(vec![text_chunk(text), finish("stop"), done()])
}

fn request(model: Option<&str>, tier: Option<&str>, text: &str) -> Value {
    let mut body = json!({ "messages": [user(text)] });
    if let Some(model) = model {
        body["model"] = model.into();
    }
    if let Some(tier) = tier {
        body["bizra"] = json!({ "tier": tier });
    }
    body
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_provider_gets_only_requests_that_name_its_models() {
    // The local server has `m` too.
    let provider = MockOpenAi::new(&["big", "m", "big-embed", "gpt-x"]);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let embeddings = Router::new().route("/v1/embeddings", post(chat)).with_state(provider.clone());
    let app = provider.app().merge(embeddings);
    tokio::spawn(async move { axum::serve(listener, app).await.unwrap() });
    let setup = scripted_node(false, |config| {
        config.inference.openai.push(ModelServerConfig {
            name: "cloud".into(),
            url,
            api_key: ModelServerApiKey::new("sk-right"),
            external: Some(true),
            model: Some("big".into()),
            ..ModelServerConfig::default()
        });
        config.inference.aliases =
            [("smart".into(), "big".into()), ("gpt-*".into(), "removed".into())].into();
        config.inference.pool.overflow = true;
        config.inference.retry.retries_max = 0;
    })
    .await;
    let client = &setup.client;
    let provider_calls = || provider.requests.lock().unwrap().len();
    let local_calls = || setup.mock.requests.lock().unwrap().len();

    let long = format!("Explain why {}", "the sea is salty and ".repeat(400));
    for (model, tier) in
        [(None, None), (Some("auto"), None), (Some("m"), None), (None, Some("pool"))]
    {
        for text in ["Hello.", long.as_str()] {
            let (response, _) = setup.round_trip(CHAT, &request(model, tier, text)).await;
            assert_eq!(response["bizra"]["tier"], "Local", "{model:?} {tier:?}");
        }
    }
    let (status, error) = client.post("/v1/embeddings", &json!({ "input": "Hello." })).await;
    assert!(status == 400 && error.to_string().contains("request the model big-embed"), "{error}");

    // A tier is an upper limit.
    let calls_before = local_calls();
    for (model, tier, expected) in [(None, "edge", 503), (Some("big"), "local", 404)] {
        let (status, error) = client.post(CHAT, &request(model, Some(tier), &long)).await;
        assert_eq!((status, local_calls()), (expected, calls_before), "{error}");
    }

    // An alias hides the provider's model even while its own target is missing.
    let (status, error) = client.post(CHAT, &request(Some("gpt-x"), None, "Hello.")).await;
    assert!(status == 404 && error.to_string().contains("not found: removed"), "{error}");

    // The default model of a key is not named by the request.
    let (_, key) = client.post("/api/v1/keys/ann", &json!({ "models": ["big"] })).await;
    let ann = Client::with_token(setup.node.address(), key["secret"].as_str().unwrap()).at_root();
    let (status, error) = ann.post(CHAT, &request(None, None, "Hello.")).await;
    assert!(status == 400 && error.to_string().contains("name its model"), "{error}");

    // The local server is overloaded, finds the prompt too long, or fails in the middle of a stream.
    let too_long =
        "This model's maximum context length is 4096 tokens. However, you requested 9000 tokens.";
    for model in [None, Some("m")] {
        for (failure, message) in [(503, "overloaded"), (400, too_long)] {
            let body = json!({ "error": { "message": message } }).to_string();
            setup.mock.script(Script::Answer(failure, &[], body));
            let (status, error) = client.post(CHAT, &request(model, None, "Hello.")).await;
            assert_eq!(status, failure, "{error}");
        }
    }
    let (upstream, chunks) = mpsc::channel(4);
    upstream.send(text_chunk("One,")).await.unwrap();
    setup.mock.script(Script::Live(chunks));
    setup.mock.script(answer("One, two"));
    let mut stream = Stream::open(client, &json!({ "model": "m", "temperature": 0 })).await;
    stream.read("One,".len()).await;
    upstream.send(reset()).await.unwrap();
    assert_eq!(stream.end().await.unwrap()["payload"]["tier"], "Local");
    assert_eq!(provider_calls(), 0);

    for (model, tier) in [("big", None), ("smart", None), ("m", Some("pool"))] {
        provider.script(answer("ok"));
        let (status, response) = client.post(CHAT, &request(Some(model), tier, "Hello.")).await;
        assert_eq!((status, &response["bizra"]["tier"]), (200, &json!("Pool")), "{response}");
    }
    assert_eq!(provider_calls(), 3);
    setup.node.shutdown().await;
}
