//! Tests of the envelope search, and of the usage report of a key.

use super::*;

const SEARCH_ALL: &str = "/pci/envelopes/search";
const SEARCH_OWN: &str = "/key/envelopes";

/// Returns the previews on one page of a search, with null for an erased envelope, and the cursor.
async fn search(client: &Client, path: &str) -> (Value, Value) {
    let (status, page) = client.get(path).await;
    assert_eq!(status, 200, "{page}");
    let matches = page["matches"].as_array().unwrap().iter();
    (matches.map(|it| it["envelope"]["preview"].clone()).collect(), page["next"].clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_finds_only_its_own_envelopes_and_usage() {
    let team = Team::start().await;
    // One name is a prefix of the other.
    let secret = create_key(&team.owner, "alice2", json!({})).await;
    let alice2 = Client::with_token(team.node.address(), &secret);
    let mut paths = Vec::new();
    for (client, text) in [
        (&team.alice, "Red apples"),
        (&alice2, "Green apples"),
        (&team.owner, "Old apples"),
        (&team.alice, "Pears"),
    ] {
        paths.push(generate_envelope(client, text).await);
    }
    let (_, page) = team.owner.get(&format!("{SEARCH_ALL}?q=APPLES+red")).await;
    let (_, head) = team.owner.get(&paths[0]).await;
    let envelope = json!({ "id": head["id"], "at": head["at"], "kind": "chat", "model": "small", "preview": "Red apples" });
    assert_eq!(page["matches"][0]["envelope"], envelope);
    assert_eq!(page["matches"][0]["account"], "key:alice");
    let response_id = head["id"].as_str().unwrap().replace("pci_", "chatcmpl-");
    for text in [response_id.as_str(), "alice+apples"] {
        assert_eq!(
            search(&team.owner, &format!("{SEARCH_ALL}?q={text}")).await.0,
            json!(["Red apples"])
        );
    }
    let alice_previews = json!(["Pears", "Red apples"]);
    assert_eq!(
        search(&team.owner, &format!("{SEARCH_ALL}?account=key:alice")).await.0,
        alice_previews
    );
    assert_eq!(search(&team.owner, SEARCH_ALL).await.0.as_array().unwrap().len(), 4);

    for query in ["", "?account=key:alice2", "?q=small"] {
        assert_eq!(
            search(&team.alice, &format!("{SEARCH_OWN}{query}")).await.0,
            alice_previews,
            "{query}"
        );
    }
    assert_eq!(search(&team.alice, &format!("{SEARCH_OWN}?q=green")).await.0, json!([]));
    assert_eq!(search(&team.bob, SEARCH_OWN).await, (json!([]), Value::Null));
    let (first, next) = search(&team.alice, &format!("{SEARCH_OWN}?limit=1")).await;
    let second = search(&team.alice, &format!("{SEARCH_OWN}?limit=1&before={next}")).await;
    assert_eq!((first, second), (json!(["Pears"]), (json!(["Red apples"]), Value::Null)));

    let (_, report) = team.alice.get("/key/usage?days=30").await;
    assert_eq!(report["usage"].as_array().unwrap().len(), 1, "{report}");
    assert_eq!(report["usage"][0]["account"], "key:alice");
    let requests = |report: &Value| -> i64 {
        report["daily"].as_array().unwrap().iter().filter_map(|it| it["requests"].as_i64()).sum()
    };
    assert_eq!(requests(&report), 2);
    assert_eq!(requests(&team.owner.get("/usage?days=30").await.1), 4);
    assert_eq!(
        team.bob.get("/key/usage").await.1,
        json!({ "usage": [], "daily": [], "budgets": [] })
    );
    for path in [SEARCH_OWN, "/key/usage"] {
        assert_eq!(team.owner.get(path).await.0, 404, "{path}");
        assert_eq!(team.without_key().get(path).await.0, 401, "{path}");
    }

    assert_eq!(team.owner.delete("/accounts/alice").await.unwrap().0, 200);
    let successor =
        Client::with_token(team.node.address(), &create_key(&team.owner, "alice", json!({})).await);
    assert_eq!(search(&successor, SEARCH_OWN).await.0, json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn text_that_was_erased_or_never_stored_is_not_found() {
    for keeps_text in [true, false] {
        let upstream = Upstream::start("small").await;
        let team = Team::start_with(upstream, |it| it.store.keep_answer_text = keeps_text).await;
        generate_envelope(&team.alice, "Swordfish").await;
        if keeps_text {
            let erased = team.owner.post("/pci/envelopes/erase", &json!({ "key": "alice" })).await;
            assert_eq!(erased.1["erased"], 1);
        }
        for (client, path) in [(&team.owner, SEARCH_ALL), (&team.alice, SEARCH_OWN)] {
            assert_eq!(search(client, path).await.0, json!([null]));
            assert_eq!(search(client, &format!("{path}?q=sword")).await.0, json!([]));
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_search_stops_and_continues_at_its_cursor() {
    let team = Team::start().await;
    generate_envelope(&team.alice, "Needle").await;
    let filler = json!({ "payload": "x".repeat(1_000_000) });
    for _ in 0..9 {
        assert_eq!(team.owner.post("/pci/envelope/create", &filler).await.0, 200);
    }
    let (found, next) = search(&team.owner, &format!("{SEARCH_ALL}?q=needle")).await;
    assert_eq!((found, next.is_u64()), (json!([]), true));
    let rest = search(&team.owner, &format!("{SEARCH_ALL}?q=needle&before={next}")).await;
    assert_eq!(rest, (json!(["Needle"]), Value::Null));

    for query in
        ["limit=0".to_owned(), format!("before={}", 1_u64 << 53), format!("q={}", "a".repeat(201))]
    {
        assert_eq!(team.owner.get(&format!("{SEARCH_ALL}?{query}")).await.0, 400, "{query}");
    }
}
