//! Tests of the records of inference requests.

use std::time::Duration;

use serde_json::{Value, json};

use crate::forwarding::{hello, with};
use crate::live::Client;
use crate::openai::mock::{Script, done, finish, script_endless_answer, text_chunk};
use crate::support::scripted::{CHAT, ScriptedNode, body, scripted_node, user};
use crate::translation::rejection;

async fn create_key(setup: &ScriptedNode, name: &str) -> String {
    let (_, key) = setup.client.post(&format!("/api/v1/keys/{name}"), &json!({})).await;
    key["secret"].as_str().unwrap().to_owned()
}

fn chat(setup: &ScriptedNode, key: &str, id: &str, body: &Value) -> reqwest::RequestBuilder {
    let request = setup.request(CHAT).bearer_auth(key).header("x-request-id", id);
    request.header("user-agent", "agent/1.2 (test)").body(body.to_string())
}

async fn list(setup: &ScriptedNode, key: &str, query: &str) -> Value {
    let (client, request) =
        setup.request(&format!("/api/v1/requests?{query}")).bearer_auth(key).build_split();
    let mut request = request.unwrap();
    *request.method_mut() = reqwest::Method::GET;
    let response = client.execute(request).await.unwrap();
    assert_eq!(response.status(), 200);
    serde_json::from_str(&response.text().await.unwrap()).unwrap()
}

/// Polls until the first record of `part` meets `condition`, and returns it.
async fn wait_for(setup: &ScriptedNode, part: &str, condition: impl Fn(&Value) -> bool) -> Value {
    let poll = async {
        loop {
            let record = list(setup, setup.client.token(), "").await[part][0].take();
            if condition(&record) {
                return record;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), poll).await.expect("such a record")
}

fn ids(page: &Value) -> Vec<&str> {
    page["ended"].as_array().unwrap().iter().map(|it| it["id"].as_str().unwrap()).collect()
}

#[tokio::test]
async fn a_failure_has_the_backends_error_but_no_text_and_only_its_account_sees_it() {
    let setup = scripted_node(false, |_| ()).await;
    let (ann, bob) = (create_key(&setup, "ann").await, create_key(&setup, "bob").await);
    let prompt = "My diagnosis is none of your business.";
    setup.mock.script(rejection(&format!("out of memory while reading '{prompt}'")));
    chat(&setup, &ann, "a", &body(CHAT, json!([user(prompt)]))).send().await.unwrap();
    let page = list(&setup, setup.client.token(), "id=a").await;
    let record = &page["ended"][0];
    assert_eq!(
        [&record["account"], &record["client"], &record["state"]],
        ["ann", "agent/1.2", "failed"]
    );
    assert!(record["attempts"][0]["error"].as_str().unwrap().contains("out of memory"), "{record}");
    assert!(!page.to_string().contains("diagnosis"), "{page}");
    let own = list(&setup, &ann, "").await;
    assert_eq!((ids(&own), &own["ended"][0]["attempts"][0]["error"]), (vec!["a"], &Value::Null));
    assert!(ids(&list(&setup, &bob, "account=ann").await).is_empty());
    setup.node.shutdown().await;
}

#[tokio::test]
async fn the_wait_for_the_first_token_is_prefill_and_does_not_lower_the_speed() {
    let setup = scripted_node(false, |_| ()).await;
    let (chunks, receiver) = tokio::sync::mpsc::channel(8);
    setup.mock.script(Script::Live(receiver));
    let response = tokio::spawn(chat(&setup, setup.client.token(), "a", &hello(CHAT)).send());
    wait_for(&setup, "running", |it| it["times"]["prefill_ms"].as_f64() > Some(300.0)).await;
    chunks.send(text_chunk("one")).await.unwrap();
    wait_for(&setup, "running", |it| it["times"]["decoding_ms"].as_f64() > Some(50.0)).await;
    for chunk in [text_chunk(" two"), finish("stop"), done()] {
        chunks.send(chunk).await.unwrap();
    }
    assert_eq!(response.await.unwrap().unwrap().status(), 200);
    let record = wait_for(&setup, "ended", |it| it["state"] == "ok").await;
    let number = |pointer: &str| record.pointer(pointer).unwrap().as_f64().unwrap();
    let decoded = number("/tokens_per_second") * number("/times/decoding_ms") / 1e3;
    assert!(decoded > 0.8 * (number("/completion_tokens") - 1.0), "{record}");
    assert!(number("/times/prefill_ms") > 300.0 && record["envelope_id"].is_string(), "{record}");
    setup.node.shutdown().await;
}

#[tokio::test]
async fn a_request_is_cancelled_by_the_owner_or_its_client_but_not_by_another_account() {
    let setup = scripted_node(false, |_| ()).await;
    let (ann, bob) = (create_key(&setup, "ann").await, create_key(&setup, "bob").await);
    setup.mock.script(Script::Hang);
    let response = tokio::spawn(chat(&setup, &ann, "a", &hello(CHAT)).send());
    wait_for(&setup, "running", |it| it["phase"] == "prefill").await;
    assert_eq!(list(&setup, &bob, "").await["running"], json!([]));
    for (key, expected) in [(&*bob, 404), (setup.client.token(), 200)] {
        let cancel = setup.request("/api/v1/requests/a/cancel").bearer_auth(key).send();
        assert_eq!(cancel.await.unwrap().status(), expected);
    }
    assert_eq!(response.await.unwrap().unwrap().status(), 400);
    let record = wait_for(&setup, "ended", |it| it["state"] == "cancelled").await;
    assert_eq!(record["attempts"][0]["outcome"], "interrupted");
    let _chunks = script_endless_answer(&setup.mock).await;
    drop(
        chat(&setup, &ann, "b", &with(hello(CHAT), json!({ "stream": true })))
            .header("x-session-id", "not-a-retry")
            .send()
            .await
            .unwrap(),
    );
    wait_for(&setup, "ended", |it| it["id"] == "b" && it["state"] == "cancelled").await;
    setup.node.shutdown().await;
}

#[tokio::test]
async fn records_are_paged_and_survive_a_restart_but_not_their_account() {
    let mut config = None;
    let setup = scripted_node(false, |it| config = Some(it.clone())).await;
    let (ann, bob) = (create_key(&setup, "ann").await, create_key(&setup, "bob").await);
    let send = async |setup: &ScriptedNode, requests: &[(&String, &str)]| {
        for (key, id) in requests {
            setup.script_ok_answer();
            assert_eq!(chat(setup, key, id, &hello(CHAT)).send().await.unwrap().status(), 200);
        }
    };
    send(&setup, &[(&ann, "a"), (&bob, "b"), (&ann, "c")]).await;
    setup.node.shutdown().await;
    drop(setup.node);
    let node = bizra_omega::node::start(config.unwrap()).await.unwrap();
    let client = Client::new(node.address(), setup.dir.path()).at_root();
    let setup = ScriptedNode { node, client, ..setup };
    send(&setup, &[(&ann, "d")]).await;
    let first = list(&setup, &ann, "limit=2").await;
    let second = list(&setup, &ann, &format!("limit=2&before={}", first["next"])).await;
    assert_eq!(
        (ids(&first), ids(&second), &second["next"]),
        (vec!["d", "c"], vec!["a"], &Value::Null)
    );
    let owner = setup.client.token();
    assert_eq!(ids(&list(&setup, owner, "account=bob&state=ok").await), ["b"]);
    let (client, request) = setup.request("/api/v1/accounts/ann").build_split();
    let mut request = request.unwrap();
    *request.method_mut() = reqwest::Method::DELETE;
    assert_eq!(client.execute(request).await.unwrap().status(), 200);
    assert_eq!(ids(&list(&setup, owner, "").await), ["b"]);
    setup.node.shutdown().await;
}

#[tokio::test]
async fn an_id_that_two_accounts_use_cancels_nothing_without_the_account() {
    let setup = scripted_node(false, |_| ()).await;
    let mut responses = Vec::new();
    for name in ["ann", "bob"] {
        setup.mock.script(Script::Hang);
        let key = create_key(&setup, name).await;
        responses.push(tokio::spawn(chat(&setup, &key, "same", &hello(CHAT)).send()));
    }
    let both_run = async {
        while list(&setup, setup.client.token(), "").await["running"][1].is_null() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(20), both_run).await.unwrap();
    for (query, expected) in [("", 409), ("?account=ann", 200), ("?account=bob", 200)] {
        let cancel = setup.request(&format!("/api/v1/requests/same/cancel{query}")).send();
        assert_eq!(cancel.await.unwrap().status(), expected);
    }
    for response in responses {
        assert_eq!(response.await.unwrap().unwrap().status(), 400);
    }
    setup.node.shutdown().await;
}
